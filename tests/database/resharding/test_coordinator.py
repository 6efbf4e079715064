"""The decisions of a split's coordinator: when it freezes writes, retries, reports a stall, or cancels the split."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, count, pairwise
from typing import Any

import msgpack
import pytest

from raftdoc.database import rpcs
from raftdoc.database.resharding.coordinator import (
    FAILED_SWITCHES_MAX,
    FREEZE_MS,
    FUTILE_HOLDS_MAX,
    GROUP_UNAVAILABLE_MESSAGE,
)
from raftdoc.database.resharding.copying import (
    BACKPRESSURE_DELAY_MS,
    IDLE_BACKPRESSURE_DELAY_MS,
    STEP_TIMEOUT_MS,
)
from raftdoc.database.resharding.obstacles import SplitCannotSucceed
from raftdoc.errors import NoLeader, TooLarge
from raftdoc.ids import CATALOG_GROUP, Index
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.retention import load_log
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.resharding import export, schema
from raftdoc.statemachine.resharding.state import NOT_IN_SPLIT, SplitStage
from raftdoc.statemachine.resharding.survey import INCOMPLETE, GroupSurvey
from tests.database.resharding.rig import SplitHarness
from tests.database.virtual_time import let_pass
from tests.statemachine.catalog.test_membership import G1, create_database_command
from tests.statemachine.catalog.test_splits import begin_split_command
from tests.statemachine.histories import KEYS
from tests.statemachine.resharding.groups import put

HOLD, LET_GO = rpcs.HOLD_WRITES.name, rpcs.RELEASE_PINS.name
CANCEL = commands.advance_split(G1, 0, "cancelled", "by the user")
RETRIED = "the switch is tried again: "


def on_nth_call(act: Callable[[], object], number: int = 0) -> Callable[[int], object]:
    """Return a hook that acts only before the call with this number."""
    numbers = count()
    return lambda _: next(numbers) == number and act()


def raise_error(error: Exception) -> None:
    raise error


def gaps_ms(times_ms: list[int]) -> list[int]:
    return [later - earlier for earlier, later in pairwise(times_ms)]


def report_index_state(state: str) -> Callable[[int, GroupSurvey], GroupSurvey]:
    """Return a hook with which the surveys of a new shard report an index in this state."""

    def edit_survey(group: int, survey: GroupSurvey) -> GroupSurvey:
        indexes = (("by_n", state, ""),) if group == 2 else ()
        return survey._replace(holdings=tuple(each._replace(indexes=indexes) for each in survey.holdings))

    return edit_survey


def simulate_fast_writer(rig: SplitHarness, monkeypatch: pytest.MonkeyPatch, latency_s: float = 0.1) -> None:
    """Simulate a client that ignores holds and writes twice as much as the copy reads."""
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
    rig.latency_s, rig.before["export"] = latency_s, lambda _: rig.groups[1].run(put("a"), put("a", n=1))


async def test_an_idle_database_is_frozen_once_after_two_complete_rounds() -> None:
    rig = SplitHarness()
    rig.groups[1].run_one(commands.set_changes(ChangesAction.KEEP, keep_ms=90_000))
    await rig.split()
    steps = "THAW PLACE_KEYS SET_CHANGES survey export survey export survey STEP_SPLIT"
    steps += " FREEZE survey export STEP_SPLIT RETIRE END_SPLIT"
    assert rig.call_names(CATALOG_GROUP, 1) == steps.split()
    assert rig.call_names(2).count("RESHAPE") == 2
    frozen_ms, switched_ms = rig.call_times_ms("STEP_SPLIT", CATALOG_GROUP)
    for call in rig.calls:
        is_frozen = frozen_ms < call.time_ms < switched_ms
        assert call.timeout_ms == pytest.approx(FREEZE_MS if is_frozen else STEP_TIMEOUT_MS, abs=100)
    ends, starts = ([rig.groups[group].machine.applied_index for group in each] for each in ([1], [2, 3]))
    assert rig.shop.record.resharding.layouts[0][:5] == ((), (*ends,), (*starts,), 1001, 90_000)
    assert sum(rig.groups[group].machine.collection("orders").document_count for group in (2, 3)) == 1


async def test_a_retired_layout_takes_the_max_end_time_and_retention_of_its_groups() -> None:
    rig = SplitHarness()
    await rig.split()
    for group, keep_ms in ((2, 90_000), (3, 80_000)):
        rig.groups[group].run_one(commands.set_changes(ChangesAction.KEEP, keep_ms=keep_ms))
    rig.log_time_ms = 5000
    await rig.split()
    assert [layout[3:5] for layout in rig.shop.record.resharding.layouts] == [(1001, 0), (5003, 90_000)]


@pytest.mark.parametrize("flag", ["is_leader", "is_current"])
async def test_only_the_catalog_leader_drives_a_split_using_a_single_task(flag: str) -> None:
    rig = SplitHarness()
    setattr(rig, flag, False)
    rig.start_split()
    assert not rig.tasks
    setattr(rig, flag, True)
    rig.coordinator.poll()
    rig.coordinator.poll()
    assert len(rig.tasks) == 1
    rig.before["export"] = on_nth_call(lambda: setattr(rig, flag, False))
    await rig.wait_for_tasks()
    assert (rig.call_names(CATALOG_GROUP), rig.call_names(1).count("export")) == ([], 1)
    setattr(rig, flag, True)
    rig.coordinator.poll()
    await rig.wait_for_tasks()
    assert rig.shop.record.parts == (2, 3)


async def test_automatic_splits_are_considered_every_ten_seconds_and_other_splits_start_immediately() -> None:
    rig = SplitHarness()
    for pause_s, is_auto, grown_count in ((0, False, 0), (10, True, 1), (9.9, True, 1), (0.1, None, 2)):
        if is_auto is not None:
            rig.shop.run_one(commands.set_auto_split(G1, is_auto=is_auto))
        await let_pass(pause_s)
        rig.coordinator.poll()
        await rig.wait_for_tasks()
        assert rig.call_names(1) == ["grow"] * grown_count
    await rig.split()
    assert rig.shop.record.parts == (2, 3)


async def test_a_new_coordinator_thaws_a_frozen_split_and_verifies_it_again() -> None:
    rig = SplitHarness()
    rig.shop.split_until("frozen")
    rig.groups[1].run_one(commands.freeze(rig.shop.ticket))
    rig.coordinator.poll()
    await rig.wait_for_tasks()
    assert (rig.call_names(CATALOG_GROUP, 1)[:2], rig.shop.record.parts) == (["STEP_SPLIT", "THAW"], (2, 3))


@pytest.mark.parametrize(("call", "number"), [("export", 0), ("survey", 6), ("STEP_SPLIT", 0), ("export", 2)])
async def test_a_split_that_a_user_cancels_leaves_no_trace_in_the_old_group(call: str, number: int) -> None:
    rig = SplitHarness()
    rig.before[call] = on_nth_call(lambda: rig.shop.run_one(CANCEL), number)
    await rig.split()
    history, old = rig.shop.record.resharding, rig.groups[1]
    assert (history.split, history.note, rig.coordinator.metrics.abandoned.value) == (None, "by the user", 0)
    assert (old.machine.split_participation.stage, load_log(old.engine, KEYS)) == (SplitStage.SERVING, None)
    assert len(rig.notes) == {"survey": 0, "STEP_SPLIT": 1}.get(call, number)


async def test_a_coordinator_does_not_touch_a_split_that_replaced_its_own() -> None:
    rig = SplitHarness()

    def replace_split() -> None:
        for command in (CANCEL, commands.end_split(G1, 1), begin_split_command()):
            assert rig.shop.run_one(command).is_ok
        raise TooLarge("a step", limit=1)

    rig.before["export"] = on_nth_call(replace_split)
    await rig.split()
    assert (rig.shop.record.resharding.split[:2], rig.call_names(CATALOG_GROUP)) == (((4, 5), "copying"), [])


async def test_a_split_is_cancelled_if_its_change_log_was_switched_off() -> None:
    rig = SplitHarness()
    rig.before["export"] = on_nth_call(lambda: rig.groups[1].run_one(commands.set_changes(ChangesAction.STOP)))
    await rig.split()
    assert "missed changes" in rig.shop.record.resharding.note
    assert (rig.shop.record.resharding.has_failed, rig.coordinator.metrics.abandoned.value) == (True, 1)


async def test_each_failed_switch_doubles_the_freeze_and_the_backoff_until_the_split_is_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftdoc.database.resharding.coordinator.LOCKS_POLL_S", 0.2)
    rig, reason = SplitHarness(), "it waits for transactions to end"
    rig.after["survey"] = lambda group, survey: survey._replace(has_locks=group == 1)
    await rig.split()
    freezes, thaws, starts = map(rig.call_times_ms, ("FREEZE", "THAW", "SET_CHANGES"))
    assert [(thaw - freeze) // 1000 for freeze, thaw in zip(freezes, thaws[1:], strict=False)] == [1, 2, 4, 4, 4, 4]
    assert [(start - thaw) // 100 for thaw, start in zip(thaws, starts, strict=False)] == [0, 2, 4, 8, 16, 32]
    stalls = [
        f"stalled: the switch has failed {number} times: {reason}" for number in range(2, FAILED_SWITCHES_MAX + 1)
    ]
    assert [note for note in rig.notes if note.startswith("stalled")] == stalls
    # After a failure, writes are held for the last round before the freeze.
    retry = ["export", "export", "FREEZE"]
    calls = [name for name in rig.call_names(1) if name in (HOLD, LET_GO, *retry)]
    assert calls == retry + ["export", HOLD, "export", "FREEZE", LET_GO] * (FAILED_SWITCHES_MAX - 1)
    assert len(rig.call_names(1)) < 200


async def test_the_switch_waits_for_the_locks_of_every_old_group() -> None:
    rig = SplitHarness()
    await rig.split()
    surveys = count()

    def report_locks(group: int, survey: GroupSurvey) -> GroupSurvey:
        return survey._replace(
            has_locks=group == 3 and survey.participation.stage == SplitStage.FROZEN and next(surveys) < 3
        )

    rig.after["survey"] = report_locks
    await rig.split()
    assert (next(surveys), any(rig.notes), rig.shop.record.parts) == (4, False, (4, 5))


async def test_the_switch_is_retried_if_one_old_group_has_the_ticket_of_another_coordinator() -> None:
    rig = SplitHarness()
    await rig.split()
    ticket = rig.shop.ticket + 2

    def report_foreign_ticket(group: int, survey: GroupSurvey) -> GroupSurvey:
        is_overtaken = group == 3 and survey.participation.ticket == ticket
        return survey._replace(participation=survey.participation._replace(ticket=99)) if is_overtaken else survey

    rig.after["survey"] = report_foreign_ticket
    await rig.split()
    assert [note for note in rig.notes if note] == [RETRIED + "another coordinator has taken over"]


@pytest.mark.parametrize(
    ("change", "note"),
    [
        (
            lambda _, survey: survey._replace(is_settled=False),
            "it waits for a change of a collection to reach all shards",
        ),
        (report_index_state("building"), "it waits for the build of the index by_n of orders"),
    ],
    ids=["schema", "index"],
)
async def test_an_obstacle_is_reported_once_and_polled_without_freezing_writes(change: Any, note: str) -> None:
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcdefgh"))
    rig.after["survey"] = change
    rig.start_split()
    await let_pass(2)
    assert (rig.notes, "FREEZE" in rig.call_names(1)) == ([note], False)
    assert {gap_ms // 100 for gap_ms in gaps_ms(rig.call_times_ms("export"))} == {5}
    rig.after.clear()
    rig.groups[1].run(*[put(id, n=1) for id in "bcdefgh"])
    await rig.wait_for_tasks()
    assert rig.shop.record.parts == (2, 3)


async def test_duplicates_in_a_new_shard_delay_only_the_switch_itself() -> None:
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcdefgh"))
    rig.after["survey"] = report_index_state(INCOMPLETE)
    await rig.split()
    assert rig.notes[:2] == ["", RETRIED + "the unique index by_n of orders has duplicates"]
    assert rig.shop.record.resharding.has_failed


async def test_errors_are_retried_with_a_backoff_and_reported_once_when_they_persist() -> None:
    rig, numbers = SplitHarness(), count()
    rig.latency_s, rig.before["THAW"] = 0.9, lambda _: raise_error(NoLeader(f"attempt {next(numbers)}"))
    rig.start_split()
    await let_pass(40)
    assert rig.notes == [f"stalled: {GROUP_UNAVAILABLE_MESSAGE}: attempt 30"]
    assert {gap_ms // 100 for gap_ms in gaps_ms(rig.call_times_ms("THAW")[:30])} == {10}
    stalled = rig.coordinator.metrics.stalled["unavailable"]
    assert stalled.value == 1
    rig.is_leader = False
    await rig.wait_for_tasks()
    assert stalled.value == 0


async def test_a_step_with_a_new_collection_is_resent_after_a_schema_update() -> None:
    rig = SplitHarness()
    rig.before["export"] = on_nth_call(lambda: rig.groups[1].run_one(put("a", "users")))
    await rig.split()
    assert rig.call_names(2)[1:7] == ["FILL", "RESHAPE", "survey", "COPY_IN", "RESHAPE", "COPY_IN"]
    assert rig.call_names(1).count("export") == 3


async def test_the_copy_resumes_with_the_new_shard_that_is_furthest_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    rig, numbers = SplitHarness(), count()
    rig.groups[1].run(*map(put, "bcdefgh"))

    def drop_some_steps(group: int) -> None:
        if group == 3 and next(numbers) in (1, 3, 6):
            rig.groups[1].run(*[put(id, n=len(rig.calls)) for id in "abcdefgh"])
            raise NoLeader("lost")

    rig.before["COPY_IN"] = drop_some_steps
    await rig.split()
    assert (rig.shop.record.parts, any(rig.notes)) == ((2, 3), False)


@pytest.mark.parametrize(("has_writes", "latency_s", "rest_ms"), [(False, 0.1, 0), (True, 0.1, 200), (True, 0.4, 500)])
async def test_the_scan_sleeps_between_rounds_only_while_clients_write(
    has_writes: bool, latency_s: float, rest_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcd"))
    rig.latency_s = latency_s
    if has_writes:
        rig.before["export"] = lambda _: rig.groups[1].run_one(put("a", n=len(rig.calls)))
    await rig.split()
    assert gaps_ms(rig.call_times_ms("export")[:3]) == pytest.approx([2000 * latency_s + rest_ms] * 2, abs=20)


@pytest.mark.parametrize("reason_to_wait", [None, "scan", "schema"])
async def test_backpressure_starts_sooner_if_only_the_backlog_delays_the_switch(
    reason_to_wait: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = SplitHarness()
    simulate_fast_writer(rig, monkeypatch)
    if reason_to_wait == "scan":
        monkeypatch.setattr(export, "STEP_BYTES", 1)
        rig.groups[1].run(*[put(f"b{number}") for number in range(70)])
    rig.after["survey"] = lambda _, survey: survey._replace(is_settled=reason_to_wait != "schema")
    rig.before[HOLD] = lambda _: setattr(rig, "is_leader", False)
    await rig.split()
    (held_ms,), (_,) = rig.call_times_ms(HOLD), rig.call_times_ms(LET_GO)
    assert (
        0
        <= held_ms - rig.calls[0].time_ms - (IDLE_BACKPRESSURE_DELAY_MS if reason_to_wait else BACKPRESSURE_DELAY_MS)
        < 600
    )


async def test_futile_holds_are_reported_and_then_cancel_the_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.database.resharding.copying.CATCH_UP_MS", 60_000)
    rig, holds = SplitHarness(), []
    simulate_fast_writer(rig, monkeypatch)
    rig.before["STEP_SPLIT"] = lambda _: holds.append(len(rig.call_times_ms(LET_GO)))
    await rig.split()
    assert rig.notes == ["stalled: clients write faster than the changes can be copied, even with backpressure"] * 2
    assert (holds, rig.shop.record.resharding.has_failed) == ([2, FUTILE_HOLDS_MAX], True)
    assert len(rig.call_times_ms(HOLD)) == len(rig.call_times_ms(LET_GO))


async def test_the_databases_are_read_again_only_after_a_change_or_while_one_is_being_split() -> None:
    rig, reads = SplitHarness(), []
    rig.shop.run_one(create_database_command("other", "n1"))
    rig.resharded.add("other")
    rig.database_record = lambda name: reads.append(name) or rig.catalog.databases[name]
    for _ in range(3):
        rig.coordinator.poll()
        await rig.wait_for_tasks()
    assert reads == ["other", "shop"]
    rig.before["THAW"] = on_nth_call(lambda: setattr(rig, "is_leader", False))
    await rig.split()
    rig.is_leader = True
    rig.coordinator.poll()
    await rig.wait_for_tasks()
    assert rig.shop.record.parts == (3, 4)


async def test_a_split_is_no_longer_driven_once_its_database_is_being_dropped() -> None:
    rig = SplitHarness()
    rig.before["export"] = on_nth_call(lambda: rig.shop.run_one(commands.drop_database("shop")))
    await rig.split()
    assert rig.call_names(CATALOG_GROUP) == []


@pytest.mark.parametrize("error", [SplitCannotSucceed("it differs"), TooLarge("a step", limit=1)])
async def test_an_error_message_is_logged_only_if_it_contains_no_user_data(
    error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    rig = SplitHarness()
    rig.before["export"] = lambda _: raise_error(error)
    await rig.split()
    assert [record.args[-1] for record in caplog.records] == [
        "it differs" if isinstance(error, SplitCannotSucceed) else error
    ]
    assert rig.shop.record.resharding.note == str(error)


async def test_the_attempt_after_a_failed_switch_succeeds() -> None:
    rig = SplitHarness()
    rig.before["FREEZE"] = on_nth_call(lambda: raise_error(NoLeader("an election")))
    await rig.split()
    assert (rig.notes[1], rig.shop.record.parts) == (RETRIED + "an election", (2, 3))


@pytest.mark.parametrize("trouble", ["error", "obstacle"])
async def test_held_writes_are_released_before_the_coordinator_waits(trouble: str) -> None:
    rig = SplitHarness()
    rig.before["FREEZE"] = on_nth_call(lambda: raise_error(NoLeader("an election")))

    def on_hold() -> None:
        rig.before["export"] = on_nth_call(lambda: trouble == "error" and raise_error(NoLeader("another election")))
        rig.after["survey"] = lambda _, survey: survey._replace(is_settled=bool(rig.call_times_ms(LET_GO)))

    rig.before[HOLD] = on_nth_call(on_hold)
    await rig.split()
    assert rig.call_times_ms(LET_GO)[0] - rig.call_times_ms(HOLD)[0] < 50
    assert rig.call_names(1)[rig.call_names(1).index(LET_GO) : rig.call_names(1).index("RETIRE")].count("export") == 3


async def test_an_obstacle_does_not_slow_down_a_copy_that_has_work_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    monkeypatch.setattr("raftdoc.database.resharding.copying.CATCH_UP_MS", 1)
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcd"))
    rig.after["survey"] = lambda _, survey: survey._replace(is_settled=len(rig.call_times_ms("export")) > 3)
    await rig.split()
    assert max(gaps_ms(rig.call_times_ms("export"))) < 100


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_mismatch_at_the_switch_is_an_error_unless_the_groups_may_have_thawed(
    is_cancelled: bool,
) -> None:
    rig = SplitHarness()

    def damage() -> None:
        rig.after["survey"] = lambda group, survey: survey._replace(holdings=(), scope=None) if group > 1 else survey
        if is_cancelled:
            rig.shop.run_one(CANCEL)

    rig.before["FREEZE"] = on_nth_call(damage)
    await rig.split()
    assert ("differs from the original" in rig.shop.record.resharding.note) != is_cancelled
    assert (rig.shop.record.resharding.has_failed, rig.coordinator.metrics.abandoned.value) == (True, not is_cancelled)


async def test_a_coordinator_starts_over_when_the_ticket_has_changed_during_its_copy() -> None:
    rig = SplitHarness()
    steps = commands.advance_split(G1, 1, "frozen"), commands.advance_split(G1, 2, "copying")
    rig.before["export"] = on_nth_call(lambda: [*map(rig.shop.run_one, steps)])
    await rig.split()
    assert (rig.call_names(1)[4:7], len(rig.notes)) == (["export", "survey", "THAW"], 2)


async def test_a_deposed_coordinator_does_not_cancel_a_split() -> None:
    rig = SplitHarness()
    rig.before["export"] = lambda _: setattr(rig, "is_leader", False) or raise_error(SplitCannotSucceed("it differs"))
    await rig.split()
    assert rig.shop.record.resharding.split.state == "copying"


async def test_nothing_is_copied_while_one_new_shard_does_not_accept_copies() -> None:
    rig = SplitHarness()
    rig.after["survey"] = lambda group, survey: survey._replace(participation=NOT_IN_SPLIT) if group == 3 else survey
    rig.start_split()
    await let_pass(0.3)
    rig.is_leader = False
    await rig.wait_for_tasks()
    assert "export" not in rig.call_names(1)


async def test_later_surveys_and_schema_updates_cover_only_what_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema, "UPDATE_COLLECTIONS_MAX", 1)
    rig, scopes, next_ids = SplitHarness(), [], []
    rig.groups[1].run(put("a", "users"), put("a", "notes"))
    rig.after["survey"] = lambda group, survey: (group == 1 and scopes.append(survey.scope)) or survey
    rig.before["export"] = on_nth_call(lambda: rig.groups[1].run_one(put("b")))
    rig.before["RESHAPE"] = lambda group: (
        group == 2 and next_ids.append(rig.groups[2].machine.split_participation.next_collection_id)
    )
    await rig.split()
    assert (scopes, next_ids) == ([None, ("orders",), (), ()], [0, 0, 0, 4])
    assert rig.shop.record.parts == (2, 3)


async def test_a_schema_update_of_another_coordinator_forces_a_complete_update() -> None:
    rig = SplitHarness()

    def interfere() -> None:
        as_of = rig.groups[1].machine.applied_index
        assert rig.groups[2].run_one(commands.update_shard_schema(1, as_of, None, 0, [], [], [])).is_ok

    rig.before["export"] = on_nth_call(interfere)
    await rig.split()
    assert (rig.notes[1], rig.shop.record.parts) == (RETRIED + "group 2 finds a command of the split outdated", (2, 3))


@pytest.mark.parametrize(("state", "update_count"), [("failed", 2), ("building", 1)])
async def test_a_collection_is_sent_again_if_its_index_has_failed_only_in_a_new_shard(
    state: str, update_count: int
) -> None:
    rig = SplitHarness()
    rig.after["survey"] = report_index_state(state)
    rig.start_split()
    await let_pass(0.3)
    rig.is_leader = False
    await rig.wait_for_tasks()
    assert rig.call_names(2).count("RESHAPE") == update_count


async def test_the_switch_waits_until_every_old_group_is_settled_and_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcdefgh"))
    await rig.split()
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    rig.groups[3].run(*[put(f"x{number}") for number in range(12)])
    document_count = rig.groups[3].machine.collection("orders").document_count
    rig.calls.clear()
    rig.after["survey"] = lambda group, survey: survey._replace(is_settled=group != 3 or any(rig.notes))
    await rig.split()
    calls = rig.call_names(3)
    assert [note for note in rig.notes if note] == ["it waits for a change of a collection to reach all shards"]
    assert calls[: calls.index("survey", 3)].count("export") == document_count + 1
    assert calls[calls.index("FREEZE") :].count("export") == 1


async def test_remaining_changes_of_every_old_shard_are_copied_during_the_freeze(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
    rig = SplitHarness()
    await rig.split()
    rig.before["FREEZE"] = on_nth_call(lambda: rig.groups[3].run(*[put(f"x{number}") for number in range(12)]))
    await rig.split()
    assert (any(rig.notes), rig.shop.record.parts) == (False, (4, 5))


async def test_one_busy_shard_is_enough_for_backpressure(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = SplitHarness()
    await rig.split()
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
    rig.latency_s = 0.1
    rig.before["export"] = lambda group: group == 3 and rig.groups[3].run(*[put(f"x{number}") for number in range(8)])
    rig.before[HOLD] = lambda _: setattr(rig, "is_leader", False)
    rig.calls.clear()
    await rig.split()
    assert rig.call_times_ms(HOLD)[0] - rig.calls[0].time_ms < BACKPRESSURE_DELAY_MS + 1000


@pytest.mark.parametrize(("call", "number"), [("export", 1), ("STEP_SPLIT", 0)])
async def test_a_step_that_a_shard_rejects_is_repeated_from_that_shards_cursor(call: str, number: int) -> None:
    rig = SplitHarness()

    def rewind() -> None:
        cursor = rig.groups[3].machine.split_participation.cursors[0]
        share = msgpack.packb(([], [], [], []))
        rig.groups[3].run_one(commands.store_copied_documents(0, cursor, cursor._replace(watermark=b""), share))
        rig.groups[1].run_one(put("b"))

    rig.before[call] = on_nth_call(rewind, number)
    await rig.split()
    assert (any(rig.notes), rig.shop.record.parts, rig.call_names(1).count("THAW")) == (False, (2, 3), 1)


async def test_a_long_scan_that_follows_the_log_is_neither_stalled_nor_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2)
    rig, numbers = SplitHarness(), count()
    rig.groups[1].run(*[put(f"b{number}") for number in range(30)])
    # Every other round leaves a backlog.
    rig.latency_s, rig.before["export"] = 1, lambda _: next(numbers) % 2 and rig.groups[1].run(*[put("a")] * 3)
    rig.before["survey"] = lambda _: setattr(rig, "is_leader", len(rig.call_times_ms("export")) < 30)
    await rig.split()
    assert (rig.notes, rig.call_times_ms(HOLD)) == ([], [])


async def test_a_hold_ends_when_the_log_is_drained_although_the_scan_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    monkeypatch.setattr("raftdoc.database.resharding.copying.IDLE_BACKPRESSURE_DELAY_MS", 0)
    rig = SplitHarness()
    rig.groups[1].run(*map(put, "bcdefgh"))
    rig.before["export"] = on_nth_call(lambda: rig.groups[1].run(put("a"), put("a")), 1)
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
    await rig.split()
    assert rig.call_names(1)[5:10] == ["export", HOLD, "export", LET_GO, "export"]


async def test_writes_are_not_held_while_the_copy_gains_on_a_long_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2)
    rig = SplitHarness()
    # After a burst, the client writes half as much as the copy reads.
    writes = chain([[put("a")] * 40], [[put("a")]] * 40)
    rig.latency_s = 0.1
    rig.before["export"] = lambda _: (batch := next(writes, None)) and rig.groups[1].run(*batch)
    await rig.split()
    exports_ms = rig.call_times_ms("export")
    assert exports_ms[30] - exports_ms[0] > 2 * BACKPRESSURE_DELAY_MS
    assert min(rig.call_times_ms(HOLD), default=exports_ms[-1]) > exports_ms[30]
    assert rig.shop.record.parts == (2, 3)


async def test_the_first_survey_of_a_coordinator_covers_all_collections() -> None:
    rig, scopes = SplitHarness(), []
    # An earlier coordinator has made the group track its modifications.
    rig.groups[1].run_one(commands.set_changes(ChangesAction.BORROW))
    rig.groups[1].machine.splits.survey_source(since=Index(0))
    rig.after["survey"] = lambda group, survey: (group == 1 and scopes.append(survey.scope)) or survey
    await rig.split()
    assert (scopes[0], rig.groups[2].machine.collection("orders") is not None) == (None, True)
