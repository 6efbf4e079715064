"""Tests for when the leader of a shard checks for surplus unique-value claims, and which ones it removes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftdoc.database.indexes import claims
from raftdoc.database.indexes.claims import BATCHES_PER_ROUND, SURPLUS_CHECK_INTERVAL_NS, ClaimMaintainer
from raftdoc.document import id_key
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.routing.claims import ClaimShardAccess
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.claims import ClaimUpdate
from raftdoc.statemachine.commands.ops import Op, decode
from raftdoc.statemachine.outcome import Outcome
from tests.database.fake_services import fake_services
from tests.statemachine.claims.test_handlers import key_of, make_primary_and_shard, run_with_permits, user
from tests.statemachine.claims.test_permits import ADA, TABLE, TICKET
from tests.statemachine.histories import MachineRunner

SURPLUS_MIN, EXPIRED_MS = 4, 60_001


class FakeLeader:
    """A fake node that leads group 2, one of two shards. The test sets the total number of index entries."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, stale_count: int) -> None:
        monkeypatch.setattr(claims, "SURPLUS_CLAIMS_MIN", SURPLUS_MIN)
        monkeypatch.setattr(claims, "KEYS_PER_COMMAND", 2)
        self.primary, self.shard = make_primary_and_shard()
        self.clock, self.group, self.is_leader = self, 2, True
        self.time_ns, self.time_ms, self.entry_count, self.state = 5, EXPIRED_MS, 0, "ready"
        self.record: Any = SimpleNamespace(name="shop", group=1, parts=(2, 3))
        self.sent: list[tuple[int, Op | str]] = []
        self.listed_count = self.command_count = 0
        self.keeper = ClaimMaintainer(fake_services(self), self, self._request, self._list_indexes)
        run_with_permits(self.shard, commands.put("users", "ada", user("ada", "x")))
        takes = [
            ClaimUpdate(key_of(self.shard, "x"), ADA),
            *[ClaimUpdate(bytes([each] * 16), id_key(each)) for each in range(stale_count)],
        ]
        self.shard.run_one(commands.take_claims(TABLE, TICKET, takes))
        assert not self.has_work

    @property
    def has_work(self) -> bool:
        return self.keeper.has_work(self.shard.machine)

    async def work(self, pause_ns: int = SURPLUS_CHECK_INTERVAL_NS) -> int:
        """Run one round after a pause, and return the number of claims that are left."""
        self.time_ns += pause_ns
        await self.keeper.run_maintenance(self, self.shard.machine)
        return self.shard.machine.claims.tables()[0].claim_count

    def now_ns(self) -> int:
        return self.time_ns

    def wall_ms(self) -> int:
        return self.time_ms

    def owning_database(self, group: int) -> Any:
        return self.record

    def claim_shard_access(self, group: int, deadline_ns: int) -> ClaimShardAccess:
        return ClaimShardAccess(lambda _: group, self._ask)

    async def write(self, group: int, command: bytes, deadline_ns: int, *, has_key: bool) -> None:
        assert has_key, "the router repeats a command with an unknown outcome only if that is declared safe"
        self.sent.append((group, decode(command).op))

    async def propagate_to_shards(self, record: Any, deadline_ns: int) -> None:
        self.sent.append((record.group, "settle"))

    async def _ask(self, group: int, command: bytes) -> Outcome:
        self.command_count += 1
        return self.shard.run_one(command)

    def _request(self, deadline_ns: int) -> None:
        assert deadline_ns > self.time_ns

    async def _list_indexes(self, *_: object) -> list[Any]:
        self.listed_count += 1
        indexes = [(2, "ready", 10**6), (TABLE.table_id, self.state, self.entry_count)]
        infos = [(SimpleNamespace(id=id, state=state), count) for id, state, count in indexes]
        return [SimpleNamespace(info=SimpleNamespace(definition=each, entry_count=count)) for each, count in infos]


@pytest.mark.parametrize(
    ("claim_count", "changes", "left", "listed_count"),
    [
        (SURPLUS_MIN, {}, SURPLUS_MIN, 0),
        (SURPLUS_MIN + 1, {}, 1, 1),
        (SURPLUS_MIN + 9, {"entry_count": 12}, SURPLUS_MIN + 9, 1),
        (SURPLUS_MIN + 10, {"entry_count": 12}, 1, 1),
        (9, {"state": "building"}, 9, 1),
        (9, {"time_ms": EXPIRED_MS - 1}, 9, 1),
        (9, {"is_leader": False}, 9, 1),
        (9, {"record": None}, 9, 0),
        (9, {"group": 4}, 9, 0),
    ],
)
async def test_expired_claims_are_removed_once_a_shard_has_a_surplus(
    monkeypatch: pytest.MonkeyPatch, claim_count: int, changes: dict[str, Any], left: int, listed_count: int
) -> None:
    leader = FakeLeader(monkeypatch, claim_count - 1)
    vars(leader).update(changes)
    assert (await leader.work(), leader.listed_count) == (left, listed_count)
    assert (leader.command_count > 0) == (left < claim_count)


async def test_long_cleanup_continues_in_the_next_round_and_is_rechecked_later(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = FakeLeader(monkeypatch, 2 * BATCHES_PER_ROUND + 9)
    assert await leader.work(SURPLUS_CHECK_INTERVAL_NS - 1) == 2 * BATCHES_PER_ROUND + 10
    assert (await leader.work(1), leader.has_work) == (10, True)
    assert (await leader.work(), leader.listed_count, leader.has_work) == (1, 1, False)
    leader.time_ns += SURPLUS_CHECK_INTERVAL_NS
    assert leader.has_work


async def test_claim_table_without_a_surplus_is_not_rechecked_until_it_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = FakeLeader(monkeypatch, 9)
    leader.entry_count = 100
    await leader.work()
    leader.time_ns += SURPLUS_CHECK_INTERVAL_NS
    assert not leader.has_work
    # A new document adds both a claim and an index entry, so their difference stays the same.
    leader.shard.run_one(commands.take_claims(TABLE, TICKET, [ClaimUpdate(key_of(leader.shard, "y"), id_key("bob"))]))
    run_with_permits(leader.shard, commands.put("users", "bob", user("bob", "y")))
    assert leader.has_work
    assert (await leader.work(0), leader.listed_count) == (11, 1)
    leader.shard.run_one(commands.delete("users", "bob"))
    leader.time_ns += SURPLUS_CHECK_INTERVAL_NS - 1
    assert not leader.has_work
    assert (await leader.work(1), leader.listed_count) == (11, 2)


async def test_a_surplus_whose_tickets_are_still_valid_is_looked_at_again(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = FakeLeader(monkeypatch, 2 * BATCHES_PER_ROUND - 4)
    leader.time_ms = 0
    await leader.work()
    assert not leader.has_work
    leader.time_ns += SURPLUS_CHECK_INTERVAL_NS
    assert leader.has_work


@pytest.mark.parametrize("document_count", [1, SURPLUS_MIN + 1])
async def test_a_table_without_a_surplus_does_not_block_the_cleanup_of_later_tables(
    monkeypatch: pytest.MonkeyPatch, document_count: int
) -> None:
    leader = FakeLeader(monkeypatch, 9)
    primary, shard = leader.primary, leader.shard
    primary.run_one(commands.create_index("admins", parse_index_definition({"fields": {"email": 1}, "unique": True})))
    shard.run_one(
        commands.align_collections(primary.machine.applied_index, primary.machine.alignment.unsettled_collections())
    )
    for id in map(str, range(document_count)):
        body = user(id, id)
        ((table, (holding,)),) = shard.machine.claims.claims_for_new_documents([("admins", id_key(id), body)]).items()
        shard.run_one(commands.take_claims(table, TICKET, [ClaimUpdate(*holding)]))
        assert run_with_permits(shard, commands.put("admins", id, body)).is_ok
    await leader.work()
    assert [table.claim_count for table in shard.machine.claims.tables()] == [document_count, 1]


async def test_a_shard_whose_index_is_dropped_has_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = FakeLeader(monkeypatch, 9)
    leader.shard = MachineRunner()
    leader.time_ns += SURPLUS_CHECK_INTERVAL_NS
    await leader.keeper.run_maintenance(leader, leader.shard.machine)
    assert (leader.has_work, leader.listed_count) == (False, 0)


async def test_a_leader_builds_a_unique_index_and_reports_its_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    leader, (primary, shard) = FakeLeader(monkeypatch, 0), make_primary_and_shard()
    leader.shard = shard
    for id in ("ada", "bob"):
        assert run_with_permits(shard, commands.put("users", id, user(id, id))).is_ok
    # Both documents lack the field, which makes them duplicates.
    primary.run_one(commands.create_index("users", parse_index_definition({"fields": {"name": 1}, "unique": True})))
    shard.run_one(
        commands.align_collections(primary.machine.applied_index, primary.machine.alignment.unsettled_collections())
    )
    (build,) = shard.machine.index_work.index_builds()
    await leader.keeper.run_build_step(leader, shard.machine, build)
    assert not leader.has_work
    run_with_permits(shard, commands.build_index(*build.ref, build.built_to, None))
    assert leader.has_work
    assert [table.of.definition.state for table in shard.machine.claims.failed_tables()] == ["failed"]
    await leader.work(0)
    assert leader.sent == [(2, Op.BUILD_INDEX), (1, Op.FAIL_INDEX), (1, "settle")]
    assert [*shard.machine.claims.claims_for_new_documents([("users", b"new", user("new", "z"))])] == [TABLE]
