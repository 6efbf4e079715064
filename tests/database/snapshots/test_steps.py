"""Tests for the individual steps of a consistent snapshot: how long writes are held and states are pinned."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database import rpcs
from raftdoc.database.snapshots.coordinator import (
    HOLD_MS,
    HOLD_MS_MAX,
    REQUESTS_PER_SNAPSHOT_MAX,
    SNAPSHOT_DELAY_S,
    SNAPSHOT_DELAY_S_MAX,
)
from raftdoc.database.snapshots.pins import PIN_LIFETIME_MS_MAX, SnapshotPins
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import DeadlineExceeded, InvalidRequest, NoLeader, NotLeader, Unavailable
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import TRANSACTION_MS
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import ConsistentSnapshot, Request, SnapshotPin
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.transactions import checks
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

IN_FIRST_SHARD = next(key for key in map(id_key, range(99)) if shard_of(hash_of(key), 2) == 0)


class Bank:
    """A database with two shards, as one node sees it."""

    def __init__(self, world: InProcessCluster, node: str = "n1") -> None:
        self.world, self.node, self.snapshots = world, world.node(node), world.database(node).components.snapshots
        record = world.processes[NodeId(node)].directory.catalog.databases["bank"]
        self.primary, self.shard = record.group, record.parts[0]
        self.groups = record.group, *record.parts

    def shard_request(self, timeout_ms: int = 5000) -> Request:
        return self.world.request(timeout_ms=timeout_ms).for_shard(self.shard)

    def is_held(self, group: GroupId | None = None) -> bool:
        return self.node.replicas[group or self.shard].proposals.hold is not None

    async def write(self, command: bytes) -> None:
        outcome = await self.world.router("n1").write(
            self.shard, command, self.shard_request().deadline_ns, has_key=True
        )
        assert outcome.is_ok, outcome

    async def lock(self) -> bytes:
        """Prepare a transaction that holds its lock for 16 s, and return the command that aborts it."""
        id = commands.build_transaction_id(self.world.database("n1").wall_ms() + TRANSACTION_MS, bytes(7), 4)
        await self.write(
            commands.prepare(
                id, commands.ParticipantShare([("c", checks.revision_check(IN_FIRST_SHARD, 0))], numbers=([0], []))
            )
        )
        return commands.finish(id, is_committed=False)

    async def take(self, timeout_ms: int = 5000) -> ConsistentSnapshot:
        return await self.snapshots.take(self.world.request(timeout_ms=timeout_ms), "bank")


async def open_bank(world: InProcessCluster) -> Bank:
    await world.database("n1").create_database(world.request(), "bank", {"parts": 2})
    await world.database("n1").create_collection(world.request(), "bank", "c", {})
    return Bank(world)


@pytest_asyncio.fixture
async def bank() -> AsyncIterator[Bank]:
    async with InProcessCluster(1) as world:
        yield await open_bank(world)


def now_s() -> float:
    return asyncio.get_running_loop().time()


class FakeReader:
    closed_count = 0

    def close(self) -> None:
        self.closed_count += 1


def pin_fake_state(bank: Bank, pins: SnapshotPins, pin: SnapshotPin, keep_ms: int = 100) -> tuple[FakeReader, Request]:
    reader: Any = FakeReader()
    machine = SimpleNamespace(applied_index=1, open_reader=lambda: reader, draft_source=lambda: (None, FakeReader()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdoc.database.snapshots.pins.database_machine", lambda _: machine)
        pins.pin_state(pin, bank.node.replicas[bank.shard], keep_ms)
    return reader, bank.shard_request()._replace(snapshot=ConsistentSnapshot(pin))


async def test_pinned_state_has_one_reader_at_a_time_and_is_closed_once_after_last_use(bank: Bank) -> None:
    pins = bank.snapshots.pins
    reader, request = pin_fake_state(bank, pins, SnapshotPin("a", 0))
    with pins.open_reader(request, bank.shard) as given:
        assert (given, request.report.group, request.report.leader) == (reader, bank.shard, "n1")
        with pytest.raises(NoLeader), pins.open_reader(request, bank.shard):
            pass
    with pins.open_reader(request, bank.shard):
        pins.release_pin(SnapshotPin("a", 0))
        assert reader.closed_count == 0
    with pytest.raises(NoLeader), pins.open_reader(request, bank.shard):
        pass
    await let_pass(0.2)
    assert (reader.closed_count, len(pins)) == (1, 0)
    assert not asyncio.get_running_loop().errors


async def test_pin_is_released_by_its_request_its_snapshot_a_timeout_or_node_shutdown(bank: Bank) -> None:
    pins = bank.snapshots.pins
    terms = [
        (SnapshotPin("a", 0), 9000),
        (SnapshotPin("a", 1), 9000),
        (SnapshotPin("b", 0), 100),
        (SnapshotPin("b", 1), 9000),
    ]
    readers = [pin_fake_state(bank, pins, *each)[0] for each in terms]
    for step in (
        lambda: bank.snapshots.holds.release_pins(bank.shard_request(), "bank", "a", 0),
        lambda: bank.snapshots.holds.release_pins(bank.shard_request(), "bank", "a", None),
        lambda: let_pass(0.11),
        lambda: bank.world.stop(NodeId("n1")),
    ):
        assert [reader.closed_count for reader in readers] == [0] * len(pins)
        await step()
        assert readers.pop(0).closed_count == 1


async def test_released_pin_leaves_no_engine_snapshot_open_and_nothing_in_memory(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    pins, pin, opened = bank.snapshots.pins, SnapshotPin("a", 0), [FakeReader(), FakeReader()]
    machine = SimpleNamespace(applied_index=1, open_reader=lambda: opened[0], draft_source=lambda: (None, opened[1]))
    monkeypatch.setattr("raftdoc.database.snapshots.pins.database_machine", lambda _: machine)
    pins.pin_state(pin, bank.node.replicas[bank.shard], 100)
    pins.release_pin(pin)
    assert ([each.closed_count for each in opened], pins._kept) == ([1, 1], {})


async def test_pin_duration_is_capped_at_the_maximum(bank: Bank) -> None:
    reader, _ = pin_fake_state(bank, bank.snapshots.pins, SnapshotPin("a", 0), 2 * PIN_LIFETIME_MS_MAX)
    asyncio.get_running_loop().advance_time(PIN_LIFETIME_MS_MAX * 1_000_000)
    await let_pass(0.01)
    assert reader.closed_count == 1


async def test_pinned_state_of_a_removed_replica_cannot_be_read(bank: Bank) -> None:
    _, request = pin_fake_state(bank, bank.snapshots.pins, SnapshotPin("a", 0), 60_000)
    await bank.world.database("n1").drop_database(bank.world.request(), "bank")
    await bank.world.wait_until("the replica has gone", lambda: bank.shard not in bank.node.replicas)
    with pytest.raises(NoLeader), bank.snapshots.pins.open_reader(request, bank.shard):
        pass
    with pytest.raises(NotLeader):
        await bank.snapshots.holds.hold(bank.shard_request(), "bank", "a", 100)


@pytest.mark.parametrize("ending", ["pin", "give up", "time"])
async def test_a_write_waits_until_the_hold_of_its_group_ends(bank: Bank, ending: str) -> None:
    holds = bank.snapshots.holds
    await holds.hold(bank.shard_request(), "bank", "trial", 0)
    assert not bank.is_held()
    with pytest.raises(Unavailable):
        await holds.pin(bank.shard_request(), "bank", "trial", 1, 100)
    await holds.hold(bank.shard_request(), "bank", "earlier", 20)
    await holds.hold(bank.shard_request(), "bank", "a", 100)
    writing = asyncio.ensure_future(bank.write(commands.sweep(1)))
    await holds.release_pins(bank.shard_request(), "bank", "earlier", None)
    await holds.release_pins(bank.shard_request(), "bank", "a", 0)
    await let_pass(0.05)
    assert not writing.done()
    last_index = bank.node.replicas[bank.shard].core.last_index
    if ending == "pin":
        before = bank.node.replicas[bank.shard].machine.applied_index
        assert await holds.pin(bank.shard_request(), "bank", "a", 2, 100) == (bank.shard, "n1", before)
        assert len(bank.snapshots.pins) == 2
    else:
        await (let_pass(0.05) if ending == "time" else holds.release_pins(bank.shard_request(), "bank", "a", None))
    assert not bank.is_held()
    # The write does not wait for the next heartbeat.
    replica = bank.node.replicas[bank.shard]
    for _ in range(4):
        await asyncio.sleep(0)
    assert replica.core.last_index > last_index
    await writing


async def test_hold_returns_only_when_all_entries_are_applied_and_no_lock_is_left(bank: Bank) -> None:
    holds, replica = bank.snapshots.holds, bank.node.replicas[bank.shard]
    finish = await bank.lock()
    late = asyncio.ensure_future(holds.hold(bank.shard_request(), "bank", "late", 10))
    await let_pass(0.02)
    holding = asyncio.ensure_future(holds.hold(bank.shard_request(), "bank", "a", 100))
    await let_pass(0.02)
    assert not holding.done()
    await bank.write(finish)
    await holding
    with pytest.raises(Unavailable, match="could not be held"):
        await late
    await holds.release_pins(bank.shard_request(), "bank", "a", None)

    persister = bank.world.processes[NodeId("n1")].persister
    persister.is_stuck = True
    writing = asyncio.ensure_future(bank.write(commands.sweep(1)))
    await bank.world.wait_until(
        "the write is in the log", lambda: replica.core.last_index > replica.machine.applied_index
    )
    holding = asyncio.ensure_future(holds.hold(bank.shard_request(), "bank", "b", 100))
    await let_pass(0.02)
    assert not holding.done()
    persister.resume_writes()
    await asyncio.gather(writing, holding)


async def test_hold_fails_on_a_follower_and_on_a_leader_without_a_quorum() -> None:
    async with InProcessCluster(3, leases=False) as world:
        bank = await open_bank(world)
        await bank.take()
        leader = bank.node.replicas[bank.shard].core.leader
        follower = next(id for id in world.ids if id != leader)
        with pytest.raises(NotLeader) as refused:
            await Bank(world, follower).snapshots.holds.hold(bank.shard_request(), "bank", "a", 100)
        assert refused.value.leader == leader
        for other in set(world.ids) - {leader}:
            world.hub.cut(leader, other)
        with pytest.raises((Unavailable, DeadlineExceeded)):
            await Bank(world, leader).snapshots.holds.hold(bank.shard_request(50), "bank", "a", 0)


async def test_snapshot_sharing_is_limited_and_writes_get_a_pause_between_snapshots(bank: Bank) -> None:
    begun_s = now_s()
    taken = await asyncio.gather(*[bank.take(1000 + 50 * number) for number in range(REQUESTS_PER_SNAPSHOT_MAX + 1)])
    assert SNAPSHOT_DELAY_S <= now_s() - begun_s < 2 * SNAPSHOT_DELAY_S
    assert [cut.pin.ticket for cut in taken] == [*range(REQUESTS_PER_SNAPSHOT_MAX), 0]
    assert (len({cut.pin.snapshot for cut in taken}), bank.snapshots.taken_count) == (2, 2)
    assert [place.group for place in taken[0].pinned] == list(bank.groups)
    bank.snapshots.release_pins(bank.world.request(), "bank", taken[-1])
    # The states of a snapshot stay pinned until the latest deadline of its requests.
    for seconds, count in ((0.05, REQUESTS_PER_SNAPSHOT_MAX), (1.5, REQUESTS_PER_SNAPSHOT_MAX), (1, 0)):
        await let_pass(seconds)
        assert len(bank.snapshots.pins) == count * len(bank.groups)


async def test_lock_that_outlasts_a_hold_stalls_the_writes_only_once(bank: Bank) -> None:
    finish = await bank.lock()
    taking = asyncio.ensure_future(bank.take(30_000))
    await let_pass(HOLD_MS / 1000 + 0.05)
    for _ in range(30):
        assert not any(map(bank.is_held, bank.groups))
        await let_pass(0.1)
    await bank.write(finish)
    await taking


async def test_hold_time_and_backoff_double_after_each_failed_attempt(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold_writes = bank.snapshots._hold_writes

    async def skip_checks(request: Any, database: str, groups: Any, wait_ms: int, name: str, *terms: int) -> Any:
        """Let each hold meet the lock, as if another transaction had just taken it."""
        return terms[0] and await hold_writes(request, database, groups, wait_ms, name, *terms)

    monkeypatch.setattr(bank.snapshots, "_hold_writes", skip_checks)
    finish, times_s = await bank.lock(), []
    taking = asyncio.ensure_future(bank.take(30_000))
    for is_held in (True, False) * 4:
        await bank.world.wait_until("the hold changes", lambda is_held=is_held: bank.is_held(bank.primary) == is_held)
        times_s.append(now_s())
    holds_s = [min(HOLD_MS * 2**count, HOLD_MS_MAX) / 1000 for count in range(4)]
    pauses_s = [min(SNAPSHOT_DELAY_S * 2**count, SNAPSHOT_DELAY_S_MAX) for count in range(1, 4)]
    spans_s = [later - earlier for earlier, later in pairwise(times_s)]
    assert (spans_s[::2], spans_s[1::2]) == (pytest.approx(holds_s, abs=0.04), pytest.approx(pauses_s, abs=0.04))
    await bank.write(finish)
    await taking
    begun_s = now_s()
    await bank.take()
    assert now_s() - begun_s == pytest.approx(SNAPSHOT_DELAY_S, abs=0.04)


async def test_writes_continue_as_soon_as_no_request_waits_for_the_snapshot(bank: Bank) -> None:
    await bank.lock()
    with pytest.raises(DeadlineExceeded, match="consistent snapshot of all shards"):
        await bank.take(HOLD_MS // 5)
    await let_pass(0.02)
    assert not any(map(bank.is_held, bank.groups))
    with pytest.raises(DeadlineExceeded) as raised:
        await bank.take(3 * HOLD_MS)
    assert "others were waiting" not in raised.value.detail


@pytest.mark.parametrize("error", [None, InvalidRequest("not valid")])
async def test_read_that_lost_its_pins_is_retried_and_reports_only_the_last_snapshot(
    bank: Bank, error: Exception | None
) -> None:
    request, seen = bank.world.request(), []

    async def act(asked: Request) -> str:
        seen.append(asked.snapshot.pin)
        with bank.snapshots.pins.open_reader(asked, bank.primary if len(seen) == 1 else bank.shard):
            if len(seen) == 1 or error:
                raise NoLeader("the state has gone") if len(seen) == 1 else error
            return "read"

    assert await asyncio.gather(bank.snapshots.run_with_snapshot(request, "bank", act), return_exceptions=True) == [
        error or "read"
    ]
    assert (len(set(seen)), [group for group, _ in request.report.indexes]) == (2, [bank.shard])
    await let_pass(0.02)
    assert len(bank.snapshots.pins) == 0


async def test_follower_takes_no_snapshot_and_retries_use_increasing_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A follower's snapshot names could collide with the leader's."""
    at_leader, back_off, attempts = RpcDispatcher.dispatch_to_leader, Router.back_off, []

    async def back_off_and_record(self: Router, attempt: int, *arguments: Any, **options: Any) -> None:
        attempts.append(attempt)
        await back_off(self, attempt, *arguments, **options)

    async def route_to_follower(self: RpcDispatcher, group: GroupId, *arguments: Any) -> Any:
        # Only the call that requests a snapshot has the database as its last argument.
        if len(attempts) < 3 and arguments[-1] == "bank":
            return await self.dispatch_to_replica(follower, group, *arguments)
        return await at_leader(self, group, *arguments)

    async def act(asked: Request) -> None:
        if len(attempts) < 6:
            raise NoLeader("the state has gone")

    async with InProcessCluster(3) as world:
        bank = await open_bank(world)
        await bank.take()
        follower = next(id for id in world.ids if id != bank.node.replicas[bank.primary].core.leader)
        bank = Bank(world, follower)
        monkeypatch.setattr(Router, "back_off", back_off_and_record)
        monkeypatch.setattr(RpcDispatcher, "dispatch_to_leader", route_to_follower)
        await bank.snapshots.run_with_snapshot(world.request(), "bank", act)
        assert (attempts, bank.snapshots.taken_count) == ([0, 1, 2, 0, 1, 2], 0)
        await let_pass(0.1)
        # Only the first snapshot is still pinned, because nothing has released it.
        assert sum(len(Bank(world, id).snapshots.pins) for id in world.ids) == len(bank.groups)


@pytest.mark.parametrize("event", ["another leader", "another term", "removal"])
async def test_pin_fails_unless_the_replica_was_leader_throughout_the_hold(
    monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    async with InProcessCluster(3) as world:
        bank = await open_bank(world)
        await bank.take()
        bank = Bank(world, bank.node.replicas[bank.shard].core.leader)
        replica, kept_count = bank.node.replicas[bank.shard], len(bank.snapshots.pins)
        own, other = bank.node.node, next(id for id in world.ids if id != bank.node.node)

        async def hand_over(source: str, target: str) -> None:
            node = world.node(source)
            node.replicas[bank.shard].core.transfer_leadership(target, node.clock.now_ns())
            node.schedule_replica(node.replicas[bank.shard])
            await world.wait_until("it leads", lambda: world.node(target).replicas[bank.shard].is_leader)

        async def barrier(*_: object) -> None:
            """Simulate that the quorum has responded, but `event` happens before the waiting task resumes."""
            monkeypatch.undo()
            if event == "removal":
                bank.node.remove_replica(bank.shard, NoLeader("removed"), is_gone=False)
                return
            await hand_over(own, other)
            if event == "another term":
                await hand_over(other, own)
                assert replica.is_leader

        await bank.snapshots.holds.hold(bank.shard_request(), "bank", "a", 5000)
        monkeypatch.setattr(type(bank.node), "read_barrier", barrier)
        with pytest.raises(NotLeader):
            await bank.snapshots.holds.pin(bank.shard_request(), "bank", "a", 1, 1000)
        assert len(bank.snapshots.pins) == kept_count


async def test_request_that_times_out_does_not_abort_a_shared_snapshot_attempt(bank: Bank) -> None:
    finish = await bank.lock()
    patient = asyncio.ensure_future(bank.take(HOLD_MS))
    with pytest.raises(DeadlineExceeded):
        await bank.take(HOLD_MS // 5)
    await bank.write(finish)
    # The request that timed out had the first ticket of this attempt.
    assert (await patient).pin.ticket == 1


async def test_cancelled_snapshot_immediately_releases_the_holds_on_other_nodes() -> None:
    async with InProcessCluster(3) as world:
        bank = await open_bank(world)
        await bank.take()
        leaders = {group: Bank(world, bank.node.replicas[group].core.leader) for group in bank.groups}
        assert len({leader.node for leader in leaders.values()}) > 1
        await bank.lock()
        await let_pass(SNAPSHOT_DELAY_S)
        taking = asyncio.ensure_future(leaders[bank.primary].take())
        await world.wait_until("all are held", lambda: all(each.is_held(group) for group, each in leaders.items()))
        taking.cancel()
        await let_pass(HOLD_MS / 4000)
        assert not any(each.is_held(group) for group, each in leaders.items())


async def test_hold_time_adapts_to_slow_nodes_and_is_reused_for_the_next_snapshot(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask, round_s = RpcDispatcher.dispatch_to_leader, 0.45

    async def call_with_delay(*arguments: Any) -> Any:
        await let_pass(round_s)
        return await ask(*arguments)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_leader", call_with_delay)
    await bank.take(5_000)
    begun_s = now_s()
    await bank.take(5_000)
    assert now_s() - begun_s < 5 * round_s


async def test_a_read_backs_off_while_the_shards_have_different_collections(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_off, attempts, reads = Router.back_off, [], []

    async def back_off_and_record(self: Router, attempt: int, *arguments: Any) -> None:
        attempts.append(attempt)
        await back_off(self, attempt, *arguments)

    async def is_settled(*_: object) -> bool:
        return len(reads) > 3

    async def act(request: Request) -> None:
        reads.append(request)
        with monkeypatch.context() as patch:
            patch.setattr(RpcDispatcher, "dispatch_to_replica", is_settled)
            await bank.snapshots.check_collections_agree(request, "bank")

    monkeypatch.setattr(Router, "back_off", back_off_and_record)
    await bank.snapshots.run_with_snapshot(bank.world.request(), "bank", act)
    assert attempts == [0, 1, 2]


def fail_calls(monkeypatch: pytest.MonkeyPatch, errors: dict[tuple[GroupId, str], Exception]) -> None:
    """Make the next call of an RPC to the leader of a group raise an error. The error is then removed from `errors`."""
    dispatch = RpcDispatcher.dispatch_to_leader

    async def dispatch_or_fail(self: RpcDispatcher, group: GroupId, kind: Any, *arguments: Any) -> Any:
        if (group, kind.name) in errors:
            raise errors.pop((group, kind.name))
        return await dispatch(self, group, kind, *arguments)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_leader", dispatch_or_fail)


async def test_coordinator_retries_a_failed_attempt_unless_the_primary_shard_has_another_leader(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, errors = bank.world.request().for_shard(bank.primary), dict[tuple[GroupId, str], Exception]()
    fail_calls(monkeypatch, errors)
    for group, error in ((bank.shard, NotLeader(bank.shard, None)), (bank.primary, NoLeader("an election"))):
        errors[group, rpcs.HOLD_WRITES.name] = error
        await bank.snapshots.take_here(request, "bank")
        assert not errors
    errors[bank.primary, rpcs.HOLD_WRITES.name] = NotLeader(bank.primary, NodeId("n2"))
    with pytest.raises(NotLeader):
        await bank.snapshots.take_here(request, "bank")


async def test_group_that_is_unreachable_for_the_release_of_its_hold_causes_no_background_error(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: dict[tuple[GroupId, str], Exception] = {
        (bank.shard, kind.name): NoLeader("an election") for kind in (rpcs.HOLD_WRITES, rpcs.RELEASE_PINS)
    }
    fail_calls(monkeypatch, errors)
    await bank.take()
    assert (errors, asyncio.get_running_loop().errors) == ({}, [])


async def test_node_that_is_unreachable_for_the_release_of_its_pins_causes_no_background_error(bank: Bank) -> None:
    snapshot = await bank.take()
    pinned = snapshot.pinned[0]._replace(node=NodeId("gone")), *snapshot.pinned[1:]
    bank.snapshots.release_pins(bank.world.request(), "bank", ConsistentSnapshot(snapshot.pin, pinned))
    await let_pass(0.02)
    assert (len(bank.snapshots.pins), asyncio.get_running_loop().errors) == (0, [])


async def test_snapshot_is_not_taken_with_a_placement_of_another_layout(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a split, such a placement lists shards that no longer have the documents."""
    placements = bank.snapshots._placements
    record = await placements.fetch_record("bank", deadline_ns=bank.world.request().deadline_ns)
    records = [SimpleNamespace(group=record.group, parts=record.parts[:1], layout=record.layout + 1), record]

    async def fetch_record(*_: object, **__: object) -> Any:
        return records.pop(0)

    monkeypatch.setattr(bank.snapshots, "_placements", SimpleNamespace(fetch_record=fetch_record))
    snapshot = await bank.snapshots.take_here(bank.world.request().for_shard(bank.primary), "bank")
    assert tuple(each.group for each in snapshot.pinned) == bank.groups


async def test_read_of_each_group_takes_a_new_snapshot_if_the_shards_had_different_collections(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first snapshot has the collection `new` only in the primary shard."""
    database, take, propagate = bank.world.database("n1"), bank.snapshots.take, PrimaryShard.propagate_to_shards
    request, is_taken = bank.world.request()._replace(consistency="snapshot"), asyncio.Event()

    async def propagate_after_snapshot(*arguments: Any) -> None:
        await is_taken.wait()
        await propagate(*arguments)

    async def take_and_propagate(*arguments: Any) -> ConsistentSnapshot:
        snapshot = await take(*arguments)
        is_taken.set()
        await database.components.primary.propagate_to_shards(database.record_of("bank"), request.deadline_ns)
        return snapshot

    monkeypatch.setattr(PrimaryShard, "propagate_to_shards", propagate_after_snapshot)
    monkeypatch.setattr(bank.snapshots, "take", take_and_propagate)
    create = commands.create_collection("new")
    await bank.world.router("n1").write(bank.primary, create, request.deadline_ns, has_key=True)
    found = await bank.snapshots.read_each_group(rpcs.COLLECTIONS, request, "bank", None)
    assert [[info.name for info in infos] for infos in found] == [["c", "new"]] * len(bank.groups)
