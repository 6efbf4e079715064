"""Log size and restart time are bounded: the state is flushed and the log is then truncated (P8)."""

from __future__ import annotations

import pytest

from raftdoc.errors import DiskFull, StateCorrupt
from raftdoc.limits import FLUSH_DELETION_WEIGHT, FLUSH_PRECOMPUTED_DIVISOR, KIB, MIB, NS_PER_S
from raftdoc.node.maintenance import COMPACTION_FREE_BYTES_MIN, LINGER_S_MIN, StorageMaintenance
from raftdoc.node.replica import Replica
from raftdoc.storage.memory import MemoryEngine
from tests.database.world import CACHE_BYTES_MAX, InProcessCluster, SteadyClock

DB, COLLECTION = "shop", "orders"


class FullEngine(MemoryEngine):
    flush_count = 0

    def flush(self) -> None:
        self.flush_count += 1
        raise DiskFull("no space left")


class LargeEngine(MemoryEngine):
    def statistics(self) -> dict[str, int]:
        return {"sst_bytes": 1000 * MIB}


async def put_many(world: InProcessCluster, first: int, stop: int) -> None:
    items = [(f"d{n}", b'{"_id":"d%d","pad":"%b"}' % (n, b"x" * 400)) for n in range(first, stop)]
    await world.database("n1").create_documents(world.request(), DB, COLLECTION, items, atomic=False)


def replicas(world: InProcessCluster) -> list[Replica]:
    return replicas_of(world, DB)


def replicas_of(world: InProcessCluster, database: str) -> list[Replica]:
    found = [process.directory.database_replica(database) for process in world.processes.values()]
    assert all(found)
    return [replica for replica in found if replica is not None]


async def write_until_truncated(world: InProcessCluster) -> int:
    """Write until every replica has truncated its log, and return the number of documents.

    A flush truncates only the entries that every member is known to have. Newer entries wait for the next flush.
    """
    count = 0
    while not all(replica.core.log.compacted_index > 0 for replica in replicas(world)):
        await put_many(world, count, count + 1000)
        count += 1000
    return count


async def test_p8_log_is_truncated_only_where_durably_applied_and_fully_replicated() -> None:
    async with InProcessCluster(flush_bytes=256 * KIB) as world:
        await world.create()
        await write_until_truncated(world)
        for replica in replicas(world):
            assert replica.core.log.compacted_index <= replica.durable_applied_index
            assert replica.core.log.compacted_index <= replica.matched_everywhere
        await world.wait_until(
            "segments are released", lambda: all(p.log.segment_count <= 4 for p in world.processes.values())
        )


async def test_p8_log_is_retained_for_a_member_that_is_down() -> None:
    async with InProcessCluster(flush_bytes=256 * KIB) as world:
        await world.create()
        leader = await world.wait_for_leader(DB)
        away = next(id for id in world.ids if id != leader)
        await put_many(world, 0, 10)
        lagging = world.processes[away].directory.database_replica(DB)
        assert lagging is not None
        reached = lagging.core.last_index
        await world.stop(away)
        on = next(iter(world.processes))
        items = [(f"e{n}", b'{"_id":"e%d","pad":"%b"}' % (n, b"x" * 400)) for n in range(4000)]
        await world.database(on).create_documents(world.request(), DB, COLLECTION, items, atomic=False)
        for replica in replicas(world):
            assert replica.core.log.compacted_index <= reached
        await world.start(away)
        await world.wait_until(
            "the member has caught up",
            lambda: len({r.machine.applied_index for r in replicas(world)}) == 1 and len(replicas(world)) == 3,
        )


@pytest.mark.extended
async def test_a_restart_continues_from_a_truncated_log() -> None:
    async with InProcessCluster(flush_bytes=128 * KIB) as world:
        await world.create()
        count = await write_until_truncated(world)
        for id in list(world.ids):
            await world.stop(id)
        for id in world.ids:
            await world.start(id)
        await put_many(world, count, count + 500)
        info = await world.database("n2").collection_info(world.request(), DB, COLLECTION)
        assert info.document_count == count + 500


async def test_shutdown_succeeds_even_if_the_state_cannot_be_flushed() -> None:
    """Unflushed state is still in the log, so a full disk must not prevent a shutdown."""
    async with InProcessCluster(1) as world:
        process = world.processes[world.ids[0]]
        await StorageMaintenance(
            process.node, process.log, FullEngine(), world.members[world.ids[0]].fatal.append
        ).close()


async def test_corruption_found_by_a_flush_stops_the_node() -> None:
    class DamagedEngine(MemoryEngine):
        def flush(self) -> None:
            raise StateCorrupt("block checksum mismatch")

    async with InProcessCluster(1) as world:
        process = world.processes[world.ids[0]]
        fatal: list[BaseException] = []
        worker = StorageMaintenance(process.node, process.log, DamagedEngine(), fatal.append, flush_keys=0)
        worker.tick()
        await worker.close(is_flushing=False)
        assert [type(error) for error in fatal] == [StateCorrupt]


async def test_log_caches_of_all_groups_share_one_memory_limit() -> None:
    async with InProcessCluster() as world:
        names = [f"d{number}" for number in range(6)]
        for name in names:
            await world.create(name)
        away = next(id for id in world.ids if id != "n1")
        await world.stop(away)
        items = [(f"d{n}", b'{"_id":"d%d","pad":"%b"}' % (n, b"x" * 4000)) for n in range(200)]
        for name in names:
            await world.database("n1").create_documents(world.request(), name, COLLECTION, items, atomic=False)
        logs = [replica.core.log for replica in world.node("n1").replicas.values()]
        assert sum(log.last_index - log.compacted_index for log in logs) > 6 * 3
        await world.wait_until("they fit", lambda: sum(log.cached_bytes for log in logs) <= CACHE_BYTES_MAX)
        await world.start(away)
        await world.wait_until(
            "who was away has all of it",
            lambda: {r.machine.applied_index for r in replicas_of(world, names[0])} == {logs[1].last_index},
        )


async def test_phase_staggers_the_flushes_of_nodes_with_the_same_writes() -> None:
    async with InProcessCluster(1) as world:
        process, member = world.processes[world.ids[0]], world.members[world.ids[0]]
        await world.create()
        flushes = process.node.metrics.flushes
        for bound in ("flush_bytes", "flush_keys"):
            await put_many(world, 0, 50)
            applied_bytes = sum(replica.applied_bytes for replica in process.node.replicas.values())
            bounds = {"flush_bytes": 2 * applied_bytes, "flush_keys": 2 * member.engine.unflushed_key_count()}
            flushes.value = 0
            for phase, expected in ((0.4, 0), (0.6, 1)):
                worker = StorageMaintenance(
                    process.node, process.log, member.engine, member.fatal.append, phase=phase, **{bound: bounds[bound]}
                )
                worker.tick()
                await worker.close(is_flushing=False)
                assert flushes.value == expected


async def test_precomputed_index_entries_count_less_towards_the_flush_threshold() -> None:
    async with InProcessCluster(1) as world:
        process, flushes = world.processes[world.ids[0]], world.node("n1").metrics.flushes
        engine, fatal = MemoryEngine(), world.members[world.ids[0]].fatal.append
        engine.precomputed_key_count = 5 * FLUSH_PRECOMPUTED_DIVISOR
        engine.write({b"key%d" % number: b"value" for number in range(engine.precomputed_key_count + 2)})
        for bound, expected in ((8, 0), (7, 1)):
            flushes.value = 0
            worker = StorageMaintenance(process.node, process.log, engine, fatal, flush_keys=bound)
            worker.tick()
            await worker.close(is_flushing=False)
            assert flushes.value == expected


async def test_deletions_count_more_than_writes_towards_the_flush_threshold() -> None:
    async with InProcessCluster(1) as world:
        process, flushes = world.processes[world.ids[0]], world.node("n1").metrics.flushes
        for last, expected in (({b"new": b"value"}, 0), ({b"key0": None}, 1)):
            engine = MemoryEngine()
            engine.write({b"key%d" % number: b"value" for number in range(9)})
            engine.write(last)
            flushes.value, bound = 0, 9 + FLUSH_DELETION_WEIGHT
            fatal = world.members[world.ids[0]].fatal.append
            worker = StorageMaintenance(process.node, process.log, engine, fatal, flush_keys=bound)
            worker.tick()
            await worker.close(is_flushing=False)
            assert flushes.value == expected


@pytest.mark.parametrize("deleted", ["documents", "collection", "database"])
@pytest.mark.parametrize(("size", "has_room", "expected"), [(KIB, True, 0), (40 * KIB, True, 1), (40 * KIB, False, 0)])
async def test_deleting_many_bytes_triggers_a_flush_if_there_is_space_to_compact(
    deleted: str, size: int, has_room: bool, expected: int
) -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        process, member, database = world.processes[world.ids[0]], world.members[world.ids[0]], world.database("n1")
        items = [(f"d{n}", b'{"_id":"d%d","pad":"%b"}' % (n, b"x" * size)) for n in range(3)]
        await database.create_documents(world.request(), DB, COLLECTION, items, atomic=False)
        # Reset the counter as a restart or a flush would, so that these writes do not trigger a flush.
        process.node.metrics.applied_bytes.value = 0
        stored = [key for key, value in member.engine.scan(b"", b"\xff") if b'"pad"' in value]
        if deleted == "documents":
            for id, _ in items:
                await database.delete_document(world.request(), DB, COLLECTION, id, if_match=None)
        elif deleted == "collection":
            await database.drop_collection(world.request(), DB, COLLECTION)
        else:
            await database.drop_database(world.request(), DB)
        await world.wait_until("the documents are gone", lambda: not any(member.engine.get_many(stored)))
        if not has_room:
            member.files.capacity_bytes = COMPACTION_FREE_BYTES_MIN
        flushes = process.node.metrics.flushes
        flushes.value = 0
        worker = StorageMaintenance(
            process.node, process.log, member.engine, member.fatal.append, flush_bytes=100 * KIB
        )
        for _ in range(2):
            worker.tick()
            await world.wait_until("the flush has ended", lambda: worker._running is None)
        await worker.close(is_flushing=False)
        assert flushes.value == expected


async def test_flushes_triggered_by_deletions_are_rate_limited_for_a_large_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        process, engine = world.processes[world.ids[0]], LargeEngine()
        flushes, start_ns = process.node.metrics.flushes, process.node.clock.now_ns()
        flushes.value = 0
        worker = StorageMaintenance(process.node, process.log, engine, world.members[world.ids[0]].fatal.append)
        for at_s, freed_mib, expected in [(0, 40, 1), (10, 40, 1), (20, 210, 2), (30, 40, 2), (300, 0, 3), (900, 1, 3)]:
            engine.freed_bytes += freed_mib * MIB
            with monkeypatch.context() as patch:
                patch.setattr(SteadyClock, "now_ns", lambda _, at_s=at_s: start_ns + at_s * NS_PER_S)
                worker.tick()
            await world.wait_until("the flush has ended", lambda: worker._running is None)
            assert flushes.value == expected, at_s
        await worker.close(is_flushing=False)


@pytest.mark.parametrize(
    ("engine_type", "deletion_count", "freed_bytes", "has_room", "expected_s"),
    [
        (MemoryEngine, 1000, 0, True, 2),
        (MemoryEngine, 1, MIB, True, 2),
        (MemoryEngine, 999, MIB - 1, True, None),
        (LargeEngine, 1000, 0, True, 900),
        (LargeEngine, 1000, 0, False, None),
    ],
)
async def test_quiet_node_flushes_many_deletions_once_after_a_delay_that_grows_with_the_state(
    monkeypatch: pytest.MonkeyPatch,
    engine_type: type[MemoryEngine],
    deletion_count: int,
    freed_bytes: int,
    has_room: bool,
    expected_s: int | None,
) -> None:
    async with InProcessCluster(1) as world:
        process, member, engine = world.processes[world.ids[0]], world.members[world.ids[0]], engine_type()
        if not has_room:
            member.files.capacity_bytes = COMPACTION_FREE_BYTES_MIN
        worker = StorageMaintenance(process.node, process.log, engine, member.fatal.append, phase=0.5)
        engine.write(dict.fromkeys(b"key%d" % number for number in range(deletion_count)))
        engine.freed_bytes = freed_bytes
        flushes, start_ns, flushed_at_s = process.node.metrics.flushes, process.node.clock.now_ns(), []
        for at_s in (0, 1, 2, 899, 900, 10_000, 20_000):
            flushes.value = 0
            with monkeypatch.context() as patch:
                patch.setattr(SteadyClock, "now_ns", lambda _, at_s=at_s: start_ns + at_s * NS_PER_S)
                worker.tick()
            await world.wait_until("the flush has ended", lambda: worker._running is None)
            flushed_at_s += [at_s] * int(flushes.value)
        await worker.close(is_flushing=False)
        assert flushed_at_s == ([] if expected_s is None else [expected_s])


@pytest.mark.parametrize(
    ("deleted", "is_compacted"), [("one", False), ("half", True), ("collection", True), ("database", True)]
)
async def test_quiet_node_compacts_a_range_once_after_it_has_lost_much_data(
    monkeypatch: pytest.MonkeyPatch, deleted: str, is_compacted: bool
) -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        engine, database, compacted = world.members[world.ids[0]].engine, world.database("n1"), []
        monkeypatch.setattr(engine, "compact", compacted.append)
        for id in "abcdef":
            body = b'{"_id":"%b","pad":"%b"}' % (id.encode(), b"x" * MIB)
            await database.create_documents(world.request(), DB, COLLECTION, [(id, body)], atomic=False)
        stored = [key for key, value in engine.scan(b"", b"\xff") if len(value) > MIB]
        if deleted == "collection":
            await database.drop_collection(world.request(), DB, COLLECTION)
        elif deleted == "database":
            await database.drop_database(world.request(), DB)
        for id in {"one": "a", "half": "ace"}.get(deleted, ""):
            await database.delete_document(world.request(), DB, COLLECTION, id, if_match=None)
        await world.wait_until("the deletions are flushed", lambda: world.node("n1").metrics.flushes.value)
        until_ns = world.node("n1").clock.now_ns() + 3 * LINGER_S_MIN * NS_PER_S
        await world.wait_until("some delays have passed", lambda: world.node("n1").clock.now_ns() > until_ns)
        assert [[start <= stored[0] <= stored[-1] < stop for start, stop in each] for each in compacted] == (
            [[True]] if is_compacted else []
        )


async def test_stopping_node_does_not_wait_for_the_compactions_of_the_remaining_ranges(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        engine, node, compacted = world.members[world.ids[0]].engine, world.node("n1"), []

        def compact(ranges: list[tuple[bytes, bytes]]) -> None:
            compacted.extend(ranges)
            node.is_closed = True

        monkeypatch.setattr(engine, "compact", compact)
        for prefix in (b"a", b"b", b"c"):
            engine.shrunk_ranges.record(prefix, freed_bytes=MIB, remaining_bytes=0)
        await world.wait_until("a compaction has begun", lambda: compacted)
    assert compacted == [(b"a", b"b")]


async def test_flush_that_hits_a_full_disk_is_retried_after_another_flush_keys_writes() -> None:
    async with InProcessCluster(1) as world:
        process, engine = world.processes[world.ids[0]], FullEngine()
        worker = StorageMaintenance(
            process.node, process.log, engine, world.members[world.ids[0]].fatal.append, flush_keys=8
        )
        for write_count, expected in ((8, 1), (7, 1), (1, 2)):
            for number in range(write_count):
                engine.write({b"key%d" % number: b"value"})
            for _ in range(3):
                worker.tick()
                # Flushes run on one thread, so any flush that the tick started finishes before this one.
                with pytest.raises(DiskFull):
                    await worker.flush()
                engine.flush_count -= 1
            assert engine.flush_count == expected
        await worker.close()
