"""A member behind the truncated log catches up from a snapshot, despite concurrent writes and faults."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from raftdoc.cluster.members import status
from raftdoc.errors import StateCorrupt
from raftdoc.ids import BootId, GroupId, Incarnation, NodeId, Term
from raftdoc.limits import DOCUMENT_BYTES_CEILING, KIB, MIB
from raftdoc.node.replica import Replica
from raftdoc.node.snapshot_receiver import IncomingSnapshot, SnapshotReceiveStage
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.staging import STATE_META_NAME
from raftdoc.storage.engine import EngineBusy, KeyChanges
from raftdoc.storage.keyspace import GroupKeys, group_range
from raftdoc.storage.memory import MemoryEngine
from raftdoc.wire.messages import SnapshotBegin, SnapshotChunk, SnapshotEnd
from tests.database.world import InProcessCluster

DB, COLLECTION = "shop", "orders"
FIRST_COPY = GroupKeys(GroupId(1), Incarnation(1))


async def put(world: InProcessCluster, first: int, stop: int, *, pad_bytes: int = 400) -> None:
    on = next(iter(world.processes))
    items = [(f"d{n}", b'{"_id":"d%d","pad":"%b"}' % (n, b"x" * pad_bytes)) for n in range(first, stop)]
    await world.database(on).create_documents(world.request(), DB, COLLECTION, items, atomic=False)


def replica_on(world: InProcessCluster, id: NodeId) -> Replica | None:
    process = world.processes.get(id)
    return None if process is None else process.directory.database_replica(DB)


def replicas(world: InProcessCluster) -> list[Replica]:
    found = [replica_on(world, id) for id in world.processes]
    return [replica for replica in found if replica is not None]


async def follower(world: InProcessCluster) -> NodeId:
    leader = await world.wait_for_leader(DB)
    return next(id for id in world.ids if id != leader)


def replicas_agree(world: InProcessCluster) -> bool:
    """Return whether all members are running and have the same applied index and digest."""
    there = replicas(world)
    states = {(replica.machine.applied_index, str(replica.machine.digest())) for replica in there}
    return len(there) == len(world.ids) and len(states) == 1


def stored_state_matches_digest(world: InProcessCluster, id: NodeId) -> bool:
    replica = replica_on(world, id)
    assert replica is not None
    keys = GroupKeys(replica.group, replica.incarnation)
    return recompute_digest(world.members[id].engine, keys) == replica.machine.digest()


def stored_incarnations(world: InProcessCluster, id: NodeId, group: GroupId) -> set[int]:
    return {int.from_bytes(key[4:8], "big") for key, _ in world.members[id].engine.scan(*group_range(group))}


def incoming(world: InProcessCluster, id: NodeId) -> IncomingSnapshot | None:
    process, replica = world.processes.get(id), replica_on(world, id)
    return None if process is None or replica is None else process.snapshots.receiver.streams.get(replica.group)


def world_with_small_log() -> InProcessCluster:
    return InProcessCluster(flush_bytes=256 * KIB, log_bytes_max=2 * MIB)


async def leave_behind(world: InProcessCluster) -> NodeId:
    """Stop a follower, write until the log is truncated past its last index, and return its id."""
    await world.create()
    await put(world, 0, 500)
    away = await follower(world)
    await world.wait_until("all have it", lambda: replicas_agree(world))
    reached = replicas(world)[0].core.last_index
    await world.stop(away)
    first = 500
    while not all(replica.core.log.compacted_index > reached for replica in replicas(world)):
        # The log is limited in bytes, and a few large documents fill it faster than many small ones.
        await put(world, first, first + 100, pad_bytes=4400)
        first += 100
        assert first < 4400, "the log is kept for ever"
    return away


async def test_member_behind_the_compacted_log_catches_up_while_writes_continue() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        first = 100_000
        while replica_on(world, away) is None or not incoming(world, away):
            await put(world, first, first + 50)
            first += 50
        await put(world, first, first + 200)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        replica = replica_on(world, away)
        assert replica is not None
        assert replica.incarnation > 1, "it came by the log"
        assert stored_state_matches_digest(world, away)
        await put(world, first + 200, first + 300)
        await world.wait_until("the log goes on from there", lambda: replicas_agree(world))


@pytest.mark.extended
async def test_snapshot_transfers_a_document_of_the_maximum_size() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        # A character takes six bytes in JSON, and one in BSON.
        body = b'{"_id":"long","s":"%b"}' % (b"\\u0001" * (DOCUMENT_BYTES_CEILING // 6 - 2))
        database = world.database(await world.wait_for_leader(DB))
        await database.create_document(world.request(timeout_ms=60_000), DB, COLLECTION, "long", body)
        await world.start(away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        replica = replica_on(world, away)
        assert replica is not None
        assert replica.incarnation > 1, "it came by the log"
        assert stored_state_matches_digest(world, away)


async def test_old_incarnation_is_removed_in_the_background() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        replica = replica_on(world, away)
        assert replica is not None
        live = {replica.incarnation}
        await world.wait_until(
            "only the live one is left", lambda: stored_incarnations(world, away, replica.group) == live
        )


@pytest.mark.extended
async def test_installed_snapshot_survives_a_power_loss_on_all_nodes() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        expected = replicas(world)[0].machine.digest()
        for id in world.ids:
            await world.kill(id)
        for id in world.ids:
            await world.start(id)
        await world.wait_until("all are there", lambda: replicas_agree(world))
        assert {**replicas(world)[0].machine.digest(), "$meta": ""} == {**expected, "$meta": ""}
        assert all(stored_state_matches_digest(world, id) for id in world.ids)


async def test_node_that_waits_for_a_snapshot_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rolling restart moves on to the next node as soon as this one reports that it is ready."""
    monkeypatch.setattr(status, "READY_LAG_ENTRIES_MAX", 0)
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        process = await world.start(away)
        process.node.register_handler(SnapshotBegin, lambda *_: None)
        lack = re.compile(r"group 1 has \d+ entries to apply")
        await world.wait_until("it hears", lambda: any(map(lack.fullmatch, process.database.unready_reasons())))
        await world.wait_until("nothing else is missing", lambda: len(process.database.unready_reasons()) == 1)
        receiver, clock = process.snapshots.receiver, process.node.clock
        process.node.register_handler(SnapshotBegin, lambda *offer: receiver.on_begin(*offer, clock.now_ns()))
        await world.wait_until("it is ready", lambda: not process.database.unready_reasons())


def has_written(count: int) -> Callable[[IncomingSnapshot], bool]:
    return lambda stream: stream.chunk_count >= count


def is_installing(stream: IncomingSnapshot | None) -> bool:
    return stream is not None and stream.stage is SnapshotReceiveStage.INSTALLING


STEPS: dict[str, Callable[[IncomingSnapshot], bool]] = {
    "accepted": has_written(0),
    "first chunk": has_written(1),
    "third chunk": has_written(3),
    "flushing": lambda stream: stream.stage is not SnapshotReceiveStage.RECEIVING,
    "record on its way": is_installing,
}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("step", STEPS)
async def test_crash_at_every_step_of_an_install_leaves_the_old_state_or_the_new(step: str) -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until(step, lambda: (stream := incoming(world, away)) is not None and STEPS[step](stream))
        await world.kill(away)
        await world.start(away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert stored_state_matches_digest(world, away)
        replica = replica_on(world, away)
        assert replica is not None
        live = {replica.incarnation}
        await world.wait_until("nothing is left over", lambda: stored_incarnations(world, away, replica.group) == live)


async def test_state_rolled_back_to_the_middle_of_a_snapshot_is_rejected_as_corrupt() -> None:
    """RocksDB silently opens an earlier flush if its MANIFEST is truncated or has a wrong length."""
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("a part is there", lambda: (stream := incoming(world, away)) and stream.chunk_count)
        earlier = MemoryEngine()
        earlier.write(dict(world.members[away].engine.scan(b"", b"\xff")))
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        await world.stop(away)
        world.members[away].engine = earlier
        with pytest.raises(StateCorrupt, match="group 1: the state was applied up to index 0"):
            await world.start(away)


async def test_readded_replica_does_not_reuse_leftover_data_of_the_removed_one() -> None:
    """The state is rolled back to a flush taken while the old replica's data was being removed."""
    async with InProcessCluster() as world:
        away, group, earlier = NodeId("n3"), GroupId(1), MemoryEngine()
        engine = world.members[away].engine
        await world.create()
        await put(world, 0, 600)
        await world.wait_until("all have it", lambda: replicas_agree(world))
        await world.database("n1").drain_member(world.request(), away, undo=False)
        await world.wait_until("a part is removed", lambda: not engine.get(FIRST_COPY.meta_key(STATE_META_NAME)))
        assert stored_incarnations(world, away, group)
        earlier.write(dict(engine.scan(b"", b"\xff")))
        await world.wait_until("all is removed", lambda: not stored_incarnations(world, away, group))
        await world.stop(away)
        await world.start(away)
        await world.database("n1").drain_member(world.request(), away, undo=True)
        await world.wait_until("it is back", lambda: replicas_agree(world))
        await world.stop(away)
        world.members[away].engine = earlier
        await world.start(away)
        await world.wait_until(
            "it has applied the log",
            lambda: len({r.machine.applied_index for r in replicas(world)}) == 1 and replica_on(world, away),
        )
        assert replicas_agree(world)
        assert stored_state_matches_digest(world, away)


async def test_state_with_data_but_no_applied_index_is_rejected_despite_a_complete_log() -> None:
    async with InProcessCluster(1) as world:
        (id,) = world.ids
        await world.create()
        await put(world, 0, 1)
        await world.stop(id)
        world.members[id].engine.write({FIRST_COPY.meta_key(STATE_META_NAME): None})
        with pytest.raises(StateCorrupt, match="group 1: the state has only a part"):
            await world.start(id)


async def test_write_of_a_snapshots_applied_index_is_retried_if_the_engine_is_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        engine = world.members[away].engine
        write, refusals = engine.write, [EngineBusy("busy")]

        def fail_once(changes: KeyChanges) -> None:
            if refusals and (stream := incoming(world, away)) and stream.keys.meta_key(STATE_META_NAME) in changes:
                raise refusals.pop()
            write(changes)

        monkeypatch.setattr(engine, "write", fail_once)
        await world.start(away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert not refusals
        assert stored_state_matches_digest(world, away)


async def test_crash_before_the_install_record_is_durable_leaves_the_old_state() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        process = await world.start(away)
        await world.wait_until("it comes", lambda: incoming(world, away) is not None)
        before = replica_on(world, away)
        assert before is not None
        applied, incarnation = before.machine.applied_index, before.incarnation
        # Block the disk only at the install step. Before that, the node must be able to persist votes, because the
        # leader may change and start another stream.
        process.persister.sticks_when = lambda: is_installing(incoming(world, away))
        await world.wait_until("the record waits", lambda: process.persister.is_stuck)
        assert before.machine.applied_index == applied
        await world.kill(away)
        # Restart the node with the others stopped, so that any state it has comes from its own disk.
        for id in [id for id in world.ids if id != away]:
            await world.stop(id)
        await world.start(away)
        after = replica_on(world, away)
        assert after is not None
        assert (after.machine.applied_index, after.incarnation) == (applied, incarnation)


@pytest.mark.extended
async def test_leader_change_during_a_snapshot_starts_a_new_stream() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("chunks come", lambda: (s := incoming(world, away)) is not None and s.chunk_count >= 1)
        stream = incoming(world, away)
        assert stream is not None
        await world.stop(stream.sender)
        await world.wait_until("the rest has a leader", lambda: world.agreed_leader(DB) is not None)
        await world.start(stream.sender)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert stored_state_matches_digest(world, away)


async def test_snapshot_stream_resumes_after_a_broken_link() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("chunks come", lambda: (s := incoming(world, away)) is not None and s.chunk_count >= 2)
        stream = incoming(world, away)
        assert stream is not None
        incarnation = stream.keys.incarnation
        world.hub.cut(stream.sender, away)
        written = stream.chunk_count
        world.hub.heal()
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        replica = replica_on(world, away)
        assert replica is not None
        # The stream restarts only if the leader has changed.
        assert replica.incarnation == incarnation or replica.core.term > stream.meta.term
        assert stream.chunk_count >= written


async def test_snapshot_writes_are_retried_while_the_engine_is_busy() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("it comes", lambda: incoming(world, away) is not None)
        world.members[away].engine.busy_writes = 5
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert stored_state_matches_digest(world, away)


async def start_with_chunk_filter(
    world: InProcessCluster, away: NodeId, how: Callable[[SnapshotChunk], list[SnapshotChunk]]
) -> None:
    """Start the stopped member, and pass every snapshot chunk that it receives through `how`."""
    process = await world.start(away)
    receiver, clock = process.snapshots.receiver, process.node.clock

    def deliver(peer: NodeId, group: GroupId, chunk: SnapshotChunk) -> None:
        for made in how(chunk):
            receiver.on_chunk(peer, group, made, clock.now_ns())

    process.node.register_handler(SnapshotChunk, deliver)


async def test_corrupt_and_truncated_chunks_are_requested_again() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        spoiled: list[int] = []

        def damage(chunk: SnapshotChunk) -> list[SnapshotChunk]:
            if chunk.sequence in (1, 4) and spoiled.count(chunk.sequence) < 2:
                spoiled.append(chunk.sequence)
                data = chunk.data[:-9] if len(spoiled) % 2 else chunk.data[:-20] + b"?" + chunk.data[-19:]
                return [chunk._replace(data=data)]
            return [chunk]

        await start_with_chunk_filter(world, away, damage)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert sorted(spoiled) == [1, 1, 4, 4]
        assert stored_state_matches_digest(world, away)


async def test_snapshot_survives_lost_duplicated_and_reordered_chunks() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        seen: list[SnapshotChunk] = []

        def mix(chunk: SnapshotChunk) -> list[SnapshotChunk]:
            seen.append(chunk)
            if len(seen) in (2, 5):
                return []
            return [chunk, seen[-2], chunk] if len(seen) % 3 == 0 else [chunk]

        await start_with_chunk_filter(world, away, mix)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert stored_state_matches_digest(world, away)


@pytest.mark.extended
async def test_stream_with_persistent_checksum_errors_is_aborted_and_a_new_one_succeeds() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        streams: set[int] = set()

        def damage_first_stream(chunk: SnapshotChunk) -> list[SnapshotChunk]:
            streams.add(chunk.stream)
            return [chunk._replace(checksum=chunk.checksum ^ 1) if len(streams) == 1 else chunk]

        await start_with_chunk_filter(world, away, damage_first_stream)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert len(streams) > 1
        replica = replica_on(world, away)
        assert replica is not None
        live = {replica.incarnation}
        await world.wait_until("nothing is left over", lambda: stored_incarnations(world, away, replica.group) == live)


@pytest.mark.extended
async def test_snapshot_with_a_wrong_digest_is_never_installed() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        process = await world.start(away)
        receiver, clock = process.snapshots.receiver, process.node.clock
        streams: set[int] = set()

        def corrupt_first_digest(peer: NodeId, group: GroupId, end: SnapshotEnd) -> None:
            streams.add(end.stream)
            wrong = end._replace(digest=(*end.digest, ("forged", "00/0/0")))
            receiver.on_end(peer, group, wrong if len(streams) == 1 else end, clock.now_ns())

        process.node.register_handler(SnapshotEnd, corrupt_first_digest)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert len(streams) > 1


@pytest.mark.extended
async def test_full_disk_aborts_the_stream_and_a_new_one_starts_when_space_is_freed() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("chunks come", lambda: (s := incoming(world, away)) is not None and s.chunk_count >= 1)
        files, engine = world.members[away].files, world.members[away].engine
        had, files.capacity_bytes = files.capacity_bytes, 0
        # Imitate RocksDB, which rejects writes while it cannot flush.
        engine.busy_writes = 1 << 30
        await world.wait_until("it is given up", lambda: incoming(world, away) is None and not replicas_agree(world))
        replica = replica_on(world, away)
        assert replica is not None
        live = {replica.incarnation}
        engine.busy_writes = 0
        await world.wait_until("its bytes go", lambda: stored_incarnations(world, away, replica.group) == live)
        files.capacity_bytes = had
        await world.wait_until("the digests agree", lambda: replicas_agree(world), 30)


@pytest.mark.extended
async def test_stream_from_an_older_term_is_rejected_and_the_current_one_continues() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        process = await world.start(away)
        await world.wait_until("it comes", lambda: incoming(world, away) is not None)
        stream = incoming(world, away)
        assert stream is not None
        other = next(id for id in world.ids if id not in (away, stream.sender))
        meta = stream.meta
        stale = SnapshotBegin(1, Term(0), meta.index, meta.index_term, meta.configuration, 0, 1, BootId(1))
        process.snapshots.receiver.on_begin(other, stream.replica.group, stale, process.node.clock.now_ns())
        assert incoming(world, away) is stream
        await world.wait_until("the digests agree", lambda: replicas_agree(world))


@pytest.mark.extended
async def test_second_stream_of_the_same_leader_replaces_the_first() -> None:
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        process = await world.start(away)
        await world.wait_until(
            "it comes", lambda: (s := incoming(world, away)) is not None and s.stage is SnapshotReceiveStage.RECEIVING
        )
        first = incoming(world, away)
        assert first is not None
        leader = world.processes[first.sender]
        replica = leader.directory.database_replica(DB)
        assert replica is not None
        leader.snapshots.queue_snapshots(replica, [away])
        await world.wait_until("another comes, or all is done", lambda: incoming(world, away) is not first)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert process.snapshots.receiver.streams == {}
        assert stored_state_matches_digest(world, away)


@pytest.mark.extended
async def test_chunks_of_a_stream_unknown_to_the_receiver_restart_that_stream() -> None:
    """This happens after the receiver restarts. The sender reuses the snapshot that it has pinned."""
    async with world_with_small_log() as world:
        away = await leave_behind(world)
        await world.start(away)
        await world.wait_until("chunks come", lambda: (s := incoming(world, away)) is not None and s.chunk_count >= 2)
        stream = incoming(world, away)
        assert stream is not None
        id, meta = stream.id, stream.meta
        await world.kill(away)
        await world.start(away)
        await world.wait_until("it comes again", lambda: incoming(world, away) is not None or replicas_agree(world))
        again = incoming(world, away)
        await world.wait_until("the digests agree", lambda: replicas_agree(world))
        assert again is None or again.id == id or (again.meta.term, again.meta.index) > (meta.term, meta.index)
