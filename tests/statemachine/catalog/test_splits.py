"""The catalog's record of a split: its states, its tickets, and the retired shard layouts."""

from __future__ import annotations

from itertools import product

import pytest

from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog import splits
from raftdoc.statemachine.catalog.layouts import PastLayout, ReshardingState, RunningSplit
from raftdoc.statemachine.catalog.records import LOST_SHARDS_FIELD, RESTORING_OPTION, DatabaseRecord
from raftdoc.statemachine.commands.resharding import queue_split
from tests.statemachine.catalog.test_membership import G1, MembershipCatalog, create_database_command

N1 = NodeId("n1")
PATHS = {"copying": [], "frozen": ["frozen"], "switching": ["frozen", "switching"], "cancelled": ["cancelled"]}
"""The steps that lead from the start of a split to each state."""


def begin_split_command(count: int = 2, *, layout: int = 0, groups_max: int = 100, reason: str = "") -> bytes:
    return commands.begin_split(G1, layout, [((N1,), N1)] * count, groups_max, reason)


class SplitCatalog(MembershipCatalog):
    def __init__(self) -> None:
        super().__init__("n1")
        self.run_one(create_database_command("shop", "n1"))

    @property
    def record(self) -> DatabaseRecord:
        return self.machine.databases["shop"]

    @property
    def ticket(self) -> int:
        return self.record.resharding.ticket

    def split_until(self, state: str, reason: str = "") -> SplitCatalog:
        assert self.run_one(begin_split_command(layout=self.record.layout, reason=reason)).created
        for step in PATHS[state]:
            assert self.run_for_code(commands.advance_split(G1, self.ticket, step)) == "ok"
        return self

    def split(self, reason: str = "") -> None:
        self.split_until("switching", reason)
        command = commands.end_split(G1, self.ticket, [Index(7)], [Index(8), Index(9)], ended_ms=900, keep_ms=50)
        assert self.run_for_code(command) == "ok"


def test_a_split_changes_its_state_only_along_the_allowed_steps_and_with_its_ticket() -> None:
    allowed = {"copying": "copying frozen cancelled", "frozen": " ".join(PATHS)}
    for state, wanted, sender in product(PATHS, PATHS, ["coordinator", "deposed", "user"]):
        shop = SplitCatalog().split_until(state)
        before = shop.record.resharding
        ticket = {"coordinator": before.ticket, "deposed": before.ticket + 1, "user": 0}[sender]
        outcome = shop.run_one(commands.advance_split(G1, ticket, wanted, "why"))
        may_send = sender == "coordinator" or (sender, wanted) == ("user", "cancelled")
        if may_send and wanted in allowed.get(state, state):
            ticket = before.ticket + (wanted == "frozen")
            assert (outcome.code, outcome.data) == ("ok", ticket)
            assert shop.record.resharding == ReshardingState(
                False, ticket, before.split._replace(state=wanted), note="why"
            )
        else:
            assert (outcome.code, shop.record.resharding) == ("conflict", before)


def test_a_split_ends_only_with_its_ticket_after_the_switch_or_a_cancellation() -> None:
    for state, has_ends, offset in product(PATHS, [False, True], [0, 1]):
        shop = SplitCatalog().split_until(state)
        outcome = shop.run_one(commands.end_split(G1, shop.ticket + offset, [Index(7)] * has_ends))
        assert outcome.is_ok == (not offset and state == ("switching" if has_ends else "cancelled"))
        history = shop.record.resharding
        assert (history.split is None, history.has_failed) == (outcome.is_ok, outcome.is_ok and not has_ends)
        assert sorted(shop.machine.groups) == ([1] if history.has_failed else [1, 2, 3])


def test_commands_conflict_without_a_split_and_find_only_the_primary_shard_of_an_open_database() -> None:
    shop = SplitCatalog()
    assert (
        shop.run_for_code(commands.advance_split(G1, 0, "cancelled"))
        == shop.run_for_code(commands.end_split(G1, 0))
        == "conflict"
    )
    shop.split_until("copying")
    shop.run_one(
        commands.create_database("new", {"parts": 2}, replicas=[N1], preferred_leader=N1, parts=[([N1], N1)] * 2)
    )
    for group in (GroupId(2), shop.machine.databases["new"].group, GroupId(99)):
        assert shop.run_for_code(commands.set_auto_split(group, is_auto=True)) == "database_not_found"


def test_beginning_a_split_again_succeeds_only_for_the_same_running_split() -> None:
    for state, count in product(PATHS, [2, 3]):
        shop = SplitCatalog().split_until(state)
        before, outcome = shop.record, shop.run_one(begin_split_command(count))
        assert (outcome.is_ok, outcome.created, shop.record) == (count == 2 and state != "cancelled", False, before)


def test_a_split_is_rejected_for_a_stale_layout_too_many_groups_or_a_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splits, "GROUPS_MAX", 3)
    shop = SplitCatalog()
    rejected = begin_split_command(layout=1), begin_split_command(3), begin_split_command(groups_max=2)
    assert [*map(shop.run_for_code, rejected)] == ["conflict", "limit_reached", "limit_reached"]
    assert shop.run_one(begin_split_command(groups_max=3)).created
    restoring = MembershipCatalog("n1")
    restoring.run_one(commands.create_database("shop", {RESTORING_OPTION: {}}, replicas=[N1], preferred_leader=N1))
    assert restoring.run_for_code(begin_split_command()) == "conflict"


@pytest.mark.parametrize(("is_auto", "reason"), [*product([False, True], ["", "too large"])])
def test_only_an_automatic_split_leaves_automatic_splits_on(is_auto: bool, reason: str) -> None:
    shop = SplitCatalog()
    shop.run_one(commands.set_auto_split(G1, is_auto=is_auto))
    history = shop.split_until("copying", reason).record.resharding
    assert history == ReshardingState(is_auto and bool(reason), 1, RunningSplit((2, 3), "copying", 1000, reason))


def test_a_queued_split_stays_until_it_begins_or_is_withdrawn_in_time() -> None:
    shop = SplitCatalog()
    shop.run_one(queue_split(G1, 0, 4))
    assert shop.split_until("copying").record.resharding.queued_count == 0
    for withdrawal, left in (
        (queue_split(G1, 0, 0), 4),
        (queue_split(G1, 1, 0), 0),
        (commands.advance_split(G1, 1, "cancelled"), 4),
        (commands.advance_split(G1, 0, "cancelled"), 0),
    ):
        shop.run_one(queue_split(G1, 0, 4))
        shop.run_one(withdrawal)
        assert shop.record.resharding.queued_count == left


def test_a_retired_layout_is_archived_once_and_forgotten_once() -> None:
    shop = SplitCatalog()
    shop.split()
    shop.split("too large")
    first, second = (PastLayout(parts, (7,), (8, 9), 900, 50) for parts in ((), (2, 3)))
    assert shop.record.resharding == ReshardingState(False, 4, None, (first, second), "too large", 1000)
    assert (shop.record.parts, shop.record.options) == ((4, 5), {"parts": 2})
    for expires_ms in (5000, 6000):
        assert shop.run_for_code(commands.archive_layout(G1, 1, expires_ms)) == "ok"
        assert shop.run_for_code(commands.forget_layout(G1, 1)) == "ok"
        assert shop.record.resharding.layouts == (first, second._replace(is_forgotten=True, archive_expires_ms=5000))
        assert sorted(shop.machine.groups) == [1, 4, 5]


@pytest.mark.parametrize("state", ["copying", "switching"])
def test_only_a_recovery_can_close_a_database_that_is_being_split(state: str) -> None:
    catalog = SplitCatalog().split_until(state)
    assert catalog.run_one(commands.record_restore_progress(catalog.record.name, {})).code == "conflict"
    assert catalog.run_one(commands.record_restore_progress(catalog.record.name, {LOST_SHARDS_FIELD: True})).is_ok
    assert catalog.record.options[RESTORING_OPTION] == {LOST_SHARDS_FIELD: True}
