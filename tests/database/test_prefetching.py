"""On a slow disk, threads wait for the documents of reads and writes, and the event loop does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import orjson
import pytest

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.node.prefetching import SHARED_JOB_KEYS_MAX, Prefetcher
from raftdoc.query.reads.prepared import prepare_read
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.routing.fast_path import maybe_await
from raftdoc.statemachine import commands
from raftdoc.statemachine.disk_reads import ENTRY_KEYS_MAX, INLINE_MISSES_MAX, list_keys_read_by
from raftdoc.statemachine.documents import update_steps
from raftdoc.storage.engine import UncachedKeys
from raftdoc.telemetry.metrics import Counter
from tests.conformance.database import InProcessDatabase
from tests.storage.slow_disk import SlowDiskEngine

from .world import InProcessCluster

pytestmark = pytest.mark.real_time

COUNT = 200
LOOP_WAITS_MAX = 6 + INLINE_MISSES_MAX
"""The reads that measure the disk, and those of the few keys that are not documents."""


def hold_next_prefetch(world: InProcessCluster) -> asyncio.Future[None]:
    """Make the next prefetch last until the returned future is resolved."""
    executors, held = world.node("n1").executors, asyncio.get_running_loop().create_future()
    prefetch = executors.prefetch

    def hold(_uncached: Any) -> Any:
        executors.prefetch = prefetch
        return held

    executors.prefetch = hold
    return held


async def wait_until_prefetch_is_held(world: InProcessCluster) -> None:
    """Wait until a request has taken the hold. Otherwise the prefetch of a later write could start first."""
    executors = world.node("n1").executors
    await world.wait_until("a prefetch is held", lambda: executors.prefetch.__name__ != "hold")


@asynccontextmanager
async def cold_cluster(node_count: int, **options: Any) -> AsyncIterator[tuple[InProcessCluster, Any, list[Any]]]:
    """Yield a cluster whose documents are not cached, its leader's database, and the engines of its nodes."""
    cluster = InProcessCluster(node_count)
    for member in cluster.members.values():
        member.engine = SlowDiskEngine()
    engines: list[Any] = [member.engine for member in cluster.members.values()]
    async with cluster as world:
        await world.create("shop")
        leader = world.database(await world.wait_for_leader("shop"))
        await leader.create_collection(world.request(), "shop", "c", options)
        await leader.create_index(world.request(), "shop", "c", {"fields": {"user": 1}})
        items = [(n, orjson.dumps({"_id": n, "user": n % 4, "n": 0})) for n in range(COUNT)]
        await leader.create_documents(world.request(), "shop", "c", items, atomic=False)
        await wait_until_applied_everywhere(world)
        for engine in engines:
            engine.evict_all()
        yield world, leader, engines


async def detect_slow_disk(world: InProcessCluster, leader: Any) -> None:
    """Read the first five documents. A node prefetches only after it has timed some slow reads."""
    await asyncio.gather(*[maybe_await(leader.get_document(world.request(), "shop", "c", n)) for n in range(5)])


async def wait_until_applied_everywhere(world: InProcessCluster) -> None:
    replicas = [process.directory.database_replica("shop") for process in world.processes.values()]
    await world.wait_until("all have applied", lambda: len({each.machine.applied_index for each in replicas}) == 1)


async def test_reads_by_id_wait_in_threads_on_leaders_and_followers() -> None:
    async with cold_cluster(3) as (world, _, engines):
        for id in world.ids:
            reads = [maybe_await(world.database(id).get_document(world.request(), "shop", "c", n)) for n in range(50)]
            assert [orjson.loads(each.body)["_id"] for each in await asyncio.gather(*reads)] == [*range(50)]
        assert all(each.loop_wait_count <= LOOP_WAITS_MAX < each.thread_wait_count for each in engines)


@pytest.mark.parametrize(
    ("options", "kind", "body"),
    [
        ({}, "find", {"filter": {"user": 1}}),
        ({}, "find", {"filter": {"_id": {"$in": [*range(1, COUNT, 4)]}}}),
        ({}, "get_many", {"ids": [*range(1, COUNT, 4)]}),
        ({}, "aggregate", {"pipeline": [{"$match": {"user": 1}}, {"$sort": {"n": 1, "_id": 1}}]}),
        ({"insertion_order": True}, "find", {"filter": {"user": 1}}),
    ],
)
async def test_the_documents_of_a_query_are_read_in_threads(options: Any, kind: str, body: Any) -> None:
    async with cold_cluster(1, **options) as (world, leader, (engine,)):
        work = prepare_read((kind, body, None, None))
        found = await leader.run_query(world.request(), "shop", "c", work, max_time_ms=None)
        assert [orjson.loads(each)["_id"] for each in found.documents] == [*range(1, COUNT, 4)]
        assert engine.loop_wait_count <= LOOP_WAITS_MAX < engine.thread_wait_count


@pytest.mark.parametrize("options", [{}, {"insertion_order": True}], ids=["named keys", "keys that apply finds"])
async def test_no_replica_waits_on_its_event_loop_for_the_keys_of_a_write(options: Any) -> None:
    async with cold_cluster(3, **options) as (world, leader, engines):
        deletions = [leader.delete_document(world.request(), "shop", "c", n, if_match=None) for n in range(100)]
        assert all(outcome.is_ok for outcome in await asyncio.gather(*deletions))
        await wait_until_applied_everywhere(world)
        assert all(each.loop_wait_count <= 2 * LOOP_WAITS_MAX < each.thread_wait_count for each in engines)


@pytest.mark.parametrize("filters", [[{"_id": n} for n in range(50)], [{"user": 1}]], ids=["by id", "by index"])
async def test_updates_wait_for_their_documents_in_threads(filters: list[Any]) -> None:
    async with cold_cluster(3) as (world, leader, engines):
        specs = [UpdateSpec(filter=each, update={"$inc": {"n": 1}}, multi="user" in each) for each in filters]
        results = await asyncio.gather(*[leader.change_documents(world.request(), "shop", "c", spec) for spec in specs])
        assert sum(result.modified for result in results) == 50
        await wait_until_applied_everywhere(world)
        assert all(each.loop_wait_count <= LOOP_WAITS_MAX < each.thread_wait_count for each in engines)


async def test_an_update_that_waits_for_its_document_delays_no_read() -> None:
    async with cold_cluster(1) as (world, leader, _):
        await detect_slow_disk(world, leader)
        held, spec = hold_next_prefetch(world), UpdateSpec(filter={"_id": 7}, update={"$inc": {"n": 1}})
        update = asyncio.ensure_future(leader.change_documents(world.request(), "shop", "c", spec))
        await wait_until_prefetch_is_held(world)
        core = world.processes["n1"].directory.database_replica("shop").core
        await world.wait_until("all entries are committed", lambda: core.first_uncommitted_entry() is None)
        assert await maybe_await(leader.get_document(world.request(), "shop", "c", 0)) is not None
        assert not update.done()
        held.set_result(None)
        assert (await update).modified == 1


async def test_a_read_that_waits_for_an_entry_is_answered_before_the_writes_of_that_entry() -> None:
    async with cold_cluster(1) as (world, leader, _):
        await detect_slow_disk(world, leader)
        replica, held = world.processes["n1"].directory.database_replica("shop"), hold_next_prefetch(world)
        calls = [leader.delete_document(world.request(), "shop", "c", n, if_match=None) for n in range(10, 20)]
        deletions = [*map(asyncio.ensure_future, calls)]
        await world.wait_until("the entry is committed", lambda: replica.to_apply)

        async def count_writes_answered_before_read() -> int:
            await leader.get_document(world.request(), "shop", "c", 0)
            return sum(each.done() for each in deletions)

        read = asyncio.ensure_future(count_writes_answered_before_read())
        await world.wait_until("the read waits", lambda: replica.reads.applying)
        held.set_result(None)
        assert await read == 0
        assert all(outcome.is_ok for outcome in await asyncio.gather(*deletions))


async def test_a_read_sees_a_write_that_completes_during_its_prefetch() -> None:
    async with cold_cluster(1) as (world, leader, _):
        await detect_slow_disk(world, leader)
        held = hold_next_prefetch(world)
        read = asyncio.ensure_future(leader.get_document(world.request(), "shop", "c", 7))
        await wait_until_prefetch_is_held(world)
        await leader.delete_document(world.request(), "shop", "c", 7, if_match=None)
        held.set_result(None)
        assert await read is None


async def test_a_query_keeps_its_snapshot_while_writes_continue_during_its_prefetch() -> None:
    async with cold_cluster(1) as (world, leader, _):
        held, work = hold_next_prefetch(world), prepare_read(("find", {"filter": {"user": 1}}, None, None))
        query = asyncio.ensure_future(leader.query_fast_path(world.request(), "shop", "c", work, max_time_ms=None))
        await wait_until_prefetch_is_held(world)
        await leader.delete_document(world.request(), "shop", "c", 5, if_match=None)
        assert not query.done()
        held.set_result(None)
        assert len((await query).documents) == COUNT // 4


async def test_entries_are_applied_in_order_if_a_later_prefetch_ends_first() -> None:
    async with cold_cluster(1) as (world, leader, _):
        await detect_slow_disk(world, leader)
        replica, held = world.processes["n1"].directory.database_replica("shop"), hold_next_prefetch(world)
        applied_index, deletions = replica.machine.applied_index, []
        for n in 7, 8:
            deletions.append(
                asyncio.ensure_future(leader.delete_document(world.request(), "shop", "c", n, if_match=None))
            )
            await world.wait_until("it is committed", lambda: len(replica.to_apply) == len(deletions))
        await world.wait_until("the second prefetch ends", lambda: len(replica.prefetching) == 1)
        assert replica.machine.applied_index == applied_index
        held.set_result(None)
        assert all(outcome.is_ok for outcome in await asyncio.gather(*deletions))


@pytest.mark.parametrize(
    ("write_count", "text_bytes", "key_count"), [(1000, 1, ENTRY_KEYS_MAX), (100, MIB, 4), (20_000, 1, 0)]
)
def test_the_keys_that_are_listed_for_an_entry_are_limited(write_count: int, text_bytes: int, key_count: int) -> None:
    database = InProcessDatabase()
    database.insert("c", [{"_id": 0, "text": "x" * text_bytes}])
    writes = [("c", update_steps.delete_step(id_key(number))) for number in range(write_count)]
    entry = Entry(2, 1, EntryKind.COMMANDS, 0, commands.encode_batch([commands.transaction([], writes)]))
    state = database.machine._state
    assert len(list_keys_read_by([entry], state.keys, state.collections)) == key_count


def test_a_batch_of_documents_stays_small_if_the_collection_has_large_ones() -> None:
    database = InProcessDatabase()
    database.insert("c", [{"_id": n, "text": "x" * (0 if n < 20 else MIB)} for n in range(24)])
    with closing(database.machine.open_reader()) as reader:
        documents, keys = reader.collection("c"), [*map(id_key, range(24))]
        assert [len(documents.get_first(keys[start:])) for start in (0, 2, 20)] == [1, 1, 1]


async def test_the_prefetches_of_a_busy_event_loop_share_jobs() -> None:
    engine, jobs = SlowDiskEngine(), []
    engine.get_many = jobs.append
    with closing(Prefetcher(asyncio.get_running_loop(), Counter())) as prefetcher:
        await asyncio.gather(*[prefetcher.prefetch(UncachedKeys(engine, [b"%02d" % n])) for n in range(12)])
    assert sorted(map(len, jobs)) == [1, 11 - SHARED_JOB_KEYS_MAX, SHARED_JOB_KEYS_MAX]
    assert sorted(key for job in jobs for key in job) == [b"%02d" % n for n in range(12)]
