"""The groups of a node share the frames to a peer and the writes to the log, and followers apply in batches."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.ids import REVISION_ORDINAL_BITS, NodeId
from raftdoc.node.admission import RequestAdmission
from raftdoc.node.replica import Replica
from raftdoc.raft.messages import AppendEntries, ReadIndexRequest
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.log.log import SharedLog
from raftdoc.transport.memory import MemoryHub
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

NEVER_NS = 1 << 62
N1 = NodeId("n1")


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        yield world


async def create_groups(world: InProcessCluster) -> list[Replica]:
    """Return the replicas that n1 has of nine databases, once each node leads several of them."""
    for name in "abcdefghi":
        await world.create(name)
    await let_pass(0.5)
    return [replica for group, replica in world.node(N1).replicas.items() if group]


def record_frames(monkeypatch: pytest.MonkeyPatch, kind: type) -> list[tuple[NodeId, int]]:
    """Record the receiver and the number of such messages for each frame that has any, apart from heartbeats."""
    frames, deliver = [], MemoryHub.schedule_delivery

    def record(hub: MemoryHub, sender: Any, receiver: NodeId, items: list[Any]) -> None:
        if count := sum(type(message) is kind and bool(getattr(message, "entries", True)) for _, message in items):
            frames.append((receiver, count))
        deliver(hub, sender, receiver, items)

    monkeypatch.setattr(MemoryHub, "schedule_delivery", record)
    return frames


async def test_concurrent_reads_of_many_groups_send_one_frame_to_each_leader(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    followers = [replica for replica in await create_groups(world) if not replica.is_leader]
    frames = record_frames(monkeypatch, ReadIndexRequest)
    await asyncio.gather(*[world.node(N1).read_barrier(replica, NEVER_NS) for replica in 5 * followers])
    assert sorted(frames) == sorted(Counter(replica.core.leader for replica in followers).items())
    assert len(frames) < len(followers)


async def test_entries_of_many_groups_share_a_frame_to_each_peer_and_a_write_to_the_log(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leaders = [replica for replica in await create_groups(world) if replica.is_leader]
    frames, record_counts, append = record_frames(monkeypatch, AppendEntries), [], SharedLog.append

    def count_records(log: SharedLog, records: list[Any]) -> Any:
        record_counts.append(len(records))
        return append(log, records)

    monkeypatch.setattr(SharedLog, "append", count_records)
    # An entry of this size goes to all followers immediately.
    command = commands.put("c", "a", b'{"_id":"a","pad":"%b"}' % (b"x" * 20_000))
    await asyncio.gather(*[world.node(N1).propose_locally(replica, command, NEVER_NS) for replica in leaders])
    await let_pass(0.1)
    assert len(leaders) > 1
    assert sorted(frames) == [("n2", len(leaders)), ("n3", len(leaders))]
    assert record_counts == 3 * [len(leaders)]


def set_saturation(monkeypatch: pytest.MonkeyPatch, is_saturated: bool) -> None:
    tick = RequestAdmission.tick
    monkeypatch.setattr(RequestAdmission, "tick", lambda own, now_ns, _: tick(own, now_ns, is_saturated * NEVER_NS))


async def propose_while_disks_are_stuck(
    world: InProcessCluster, pad_bytes: int, round_trip_ns: int = 0
) -> tuple[Replica, list[asyncio.Future[Outcome]]]:
    """Propose five commands in separate cycles, while no node completes a write to its log."""
    await world.create("shop")
    await let_pass(0.3)
    node = world.node(await world.wait_for_leader("shop"))
    (leader,) = [replica for group, replica in node.replicas.items() if group]
    for process in world.processes.values():
        process.persister.is_stuck = True
    outcomes = []
    for number in range(5):
        command = commands.put("c", number, b'{"_id":%d,"pad":"%b"}' % (number, b"x" * pad_bytes))
        leader.proposals.round_trip_ns = round_trip_ns
        outcomes.append(node.propose_locally(leader, command, NEVER_NS))
        await let_pass(0.005)
    return leader, outcomes


@pytest.mark.parametrize(
    ("is_saturated", "pad_bytes", "round_trip_ns", "entry_count"),
    [(True, 0, 0, 2), (False, 0, 0, 5), (True, 20_000, 0, 5), (True, 0, 1_000_000, 5)],
)
async def test_saturated_leader_batches_commands_until_a_small_local_entry_is_committed(
    world: InProcessCluster,
    monkeypatch: pytest.MonkeyPatch,
    is_saturated: bool,
    pad_bytes: int,
    round_trip_ns: int,
    entry_count: int,
) -> None:
    set_saturation(monkeypatch, is_saturated)
    _, futures = await propose_while_disks_are_stuck(world, pad_bytes, round_trip_ns)
    for process in world.processes.values():
        process.persister.resume_writes()
    outcomes = await asyncio.gather(*futures)
    assert all(outcome.is_ok for outcome in outcomes)
    assert len({outcome.revision >> REVISION_ORDINAL_BITS for outcome in outcomes}) == entry_count


async def test_commands_that_wait_for_a_commit_start_no_cycles_and_are_proposed_when_saturation_ends(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_saturation(monkeypatch, True)
    leader, futures = await propose_while_disks_are_stuck(world, 0)
    node = world.node(leader.core.node)
    assert len(leader.proposals.queued) == 4
    assert not node.run_cycle()
    monkeypatch.setattr(RequestAdmission, "tick", lambda *_: None)
    node.admission.saturated_ticks = 0
    await let_pass(0.03)
    assert not leader.proposals.queued
    for process in world.processes.values():
        process.persister.resume_writes()
    assert all(outcome.is_ok for outcome in await asyncio.gather(*futures))


@pytest.mark.parametrize(("is_saturated", "has_stale_reads"), [(False, False), (True, False), (True, True)])
async def test_follower_of_a_saturated_node_applies_larger_batches_and_stores_every_outcome(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_saturated: bool, has_stale_reads: bool
) -> None:
    await world.create("shop")
    leader = await world.wait_for_leader("shop")
    followers = [world.processes[id].directory.database_replica("shop") for id in world.ids if id != leader]
    machines = [database_machine(replica) for replica in followers if replica is not None]
    apply, batch_counts = DatabaseMachine.apply, Counter[DatabaseMachine]()

    def count_batch(machine: DatabaseMachine, *arguments: Any) -> Any:
        batch_counts[machine] += 1
        return apply(machine, *arguments)

    set_saturation(monkeypatch, is_saturated)
    await let_pass(0.3)
    for node in world.ids if has_stale_reads else ():
        await world.database(node).list_collections(world.request()._replace(consistency="stale"), "shop")
    monkeypatch.setattr(DatabaseMachine, "apply", count_batch)

    async def insert(number: int) -> None:
        await let_pass(number * 0.025)
        request, body = world.request(key=f"key{number}"), b'{"_id":%d}' % number
        await world.database(leader).create_document(request, "shop", "c", number, body)

    await asyncio.gather(*map(insert, range(20)))
    await let_pass(0.3)
    for machine in machines:
        assert (batch_counts[machine] <= 8) == (is_saturated and not has_stale_reads)
        assert all(machine.request_outcome(f"key{number}") for number in range(20))
