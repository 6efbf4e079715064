"""A text search on any node sees every acknowledged write, also after restarts and snapshots and across shards."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import orjson
import pytest

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.updates.many_documents import CHUNK_LIMITS
from raftdoc.errors import InvalidQuery, LibraryMissing, Unavailable
from raftdoc.ids import NodeId
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.storage.segments import SEAL_FILE
from tests.database.world import InProcessCluster

SCORE = {"$meta": "textScore"}


def text_filter(search):
    return {"$text": {"$search": search}}


async def run_query(world, node, kind, body, collection="places"):
    parse, work = READ_KINDS[kind]
    read = PreparedRead.from_request(parse(body), work)
    answer = await world.database(node).run_query(world.request(), "shop", collection, read, max_time_ms=None)
    return [*map(orjson.loads, answer.documents)]


async def search_ids(world, node, search):
    return [
        each["_id"] for each in await run_query(world, node, "find", {"filter": text_filter(search), "limit": 1000})
    ]


async def create_indexed_collection(world, options, count=40):
    database = world.database("n1")
    await database.create_database(world.request(), "shop", options)
    await database.create_index(world.request(), "shop", "places", {"fields": {"t": "text"}})
    documents = [(n, orjson.dumps({"_id": n, "t": f"cafe w{n} " + "x " * (n % 7)})) for n in range(count)]
    await database.create_documents(world.request(), "shop", "places", documents, atomic=False)


async def update(world, node, filter, change, **options):
    spec = UpdateSpec(filter=filter, update=change)._replace(**options)
    return await world.database(node).change_documents(world.request(), "shop", "places", spec)


def search_index_on(world, node):
    (collection,) = (
        world.processes[NodeId(node)].directory.database_replica("shop").machine.index_work.search_indexed_collections()
    )
    (index,) = collection.derived.indexes.values()
    return index, collection.derived.mark


async def wait_until_indexed(world, node):
    await search_ids(world, node, "cafe")
    await world.wait_until("no lag", lambda: (each := search_index_on(world, node))[0].lag(each[1]) == 0)


@pytest.mark.parametrize("options", [{}, pytest.param({"parts": 3}, marks=pytest.mark.extended)])
async def test_a_search_on_any_node_sees_the_write_before_it(tmp_path, options):
    async with InProcessCluster(4, segments=tmp_path) as world:
        await create_indexed_collection(world, options)
        for n, node in enumerate(world.ids):
            await update(world, node, text_filter(f"w{n}"), {"$set": {"t": "station"}})
            assert await search_ids(world, world.ids[n - 1], "stations") == [*range(n + 1)]
        await update(world, "n2", text_filter("station w9"), {"$set": {"t": "bakery"}}, multi=True)
        assert await search_ids(world, "n3", "bakery station") == [0, 1, 2, 3, 9]
        await update(world, "n4", text_filter("cafe"), {"$set": {"t": "best"}}, sort={"s": SCORE})
        assert await search_ids(world, "n1", "best") == [7]
        best = [
            {"$match": text_filter("cafe")},
            {"$project": {"s": SCORE}},
            {"$sort": {"s": -1, "_id": 1}},
            {"$limit": 2},
        ]
        expected = [{"_id": 14, "s": 0.75}, {"_id": 21, "s": 0.75}]
        assert await run_query(world, "n2", "aggregate", {"pipeline": best}) == expected
        body = {"filter": text_filter("cafe"), "sort": {"s": SCORE}, "projection": {"t": 0}, "skip": 3, "limit": 2}
        assert await run_query(world, "n3", "find", body) == [{"_id": 35}, {"_id": 8}]
        join = [{"$limit": 1}, {"$lookup": {"from": "places", "pipeline": best, "as": "best"}}]
        assert (await run_query(world, "n4", "aggregate", {"pipeline": join}))[0]["best"] == expected
        await world.database("n1").create_index(world.request(), "shop", "places", {"fields": {"t": "search"}})
        search = {"$search": {"autocomplete": {"query": "bes", "path": "t"}}}
        for pipeline in ([search], [{"$rankFusion": {"input": {"pipelines": {"words": [search]}}}}]):
            assert await run_query(world, "n2", "aggregate", {"pipeline": pipeline}) == [{"_id": 7, "t": "best"}]


@pytest.mark.parametrize("options", [{}, pytest.param({"parts": 3}, marks=pytest.mark.extended)])
@pytest.mark.parametrize("change", [{"$inc": {"n": 1}}, {"$inc": {"n": 1}, "$set": {"t": "tea"}}])
async def test_a_retried_update_of_many_matches_changes_each_once(tmp_path, monkeypatch, options, change):
    monkeypatch.setattr("raftdoc.database.updates.many_documents.CHUNK_LIMITS", CHUNK_LIMITS._replace(documents=3))
    spec = UpdateSpec(filter=text_filter("cafe -w5"), update=change, multi=True)
    async with InProcessCluster(3, segments=tmp_path) as world:

        def attempt(node):
            request = world.request()._replace(idempotency=Idempotency("k", bytes(16)))
            return world.database(node).change_documents(request, "shop", "places", spec)

        async def count_with_value(n):
            return len(await run_query(world, "n2", "find", {"filter": {"n": n}, "limit": 100}))

        await create_indexed_collection(world, options)
        first = asyncio.ensure_future(attempt("n1"))
        while not (changed_count := await count_with_value(1)):
            pass
        first.cancel()
        assert changed_count < 39
        assert [(await attempt(node)).modified for node in ("n3", "n2")] == [39, 39]
        assert (await count_with_value(1), await count_with_value(2)) == (39, 0)


async def test_a_restarted_node_keeps_its_segments(tmp_path):
    async with InProcessCluster(3, segments=tmp_path) as world:
        await create_indexed_collection(world, {})
        await wait_until_indexed(world, "n3")
        (status,) = await world.database("n3").list_indexes(world.request(), "shop", "places")
        assert (status.derived.lag, status.derived.byte_count > 0, status.derived.failure) == (0, True, "")
        before = {each.segment.folder for each in search_index_on(world, "n3")[0].generation.segments}
        await world.kill(NodeId("n3"))
        await update(world, "n1", {"_id": 5}, {"$set": {"t": "station"}})
        await world.start(NodeId("n3"))
        assert await search_ids(world, "n3", "station w5 w6") == [5, 6]
        generation = search_index_on(world, "n3")[0].generation
        assert sum(each.live_count for each in generation.segments if each.segment.folder in before) >= 39


@pytest.mark.extended
async def test_a_search_sees_documents_from_an_installed_snapshot(tmp_path):
    async with InProcessCluster(3, segments=tmp_path) as world:
        await create_indexed_collection(world, {})
        await wait_until_indexed(world, "n3")
        incarnation = world.processes[NodeId("n3")].directory.database_replica("shop").incarnation
        await world.stop(NodeId("n3"))
        await update(world, "n1", text_filter("w5 w6"), {"$set": {"t": "station"}}, multi=True)
        await world.wait_for_leader()
        for node in ("n1", "n2"):
            await search_ids(world, node, "station")
            replica = world.processes[NodeId(node)].directory.database_replica("shop")
            replica.core.compact(replica.machine.applied_index)
        await world.start(NodeId("n3"))
        assert await search_ids(world, "n3", "station") == [5, 6]
        assert await search_ids(world, "n3", "w5 w7") == [7]
        assert world.processes[NodeId("n3")].directory.database_replica("shop").incarnation != incarnation


async def test_an_index_is_rejected_while_a_node_lacks_its_library(tmp_path):
    world = InProcessCluster(3, segments=tmp_path)
    world.members[NodeId("n2")].segments = None
    async with world:
        with pytest.raises(LibraryMissing, match=r"missing on n2\. .* pip install .*tantivy"):
            await create_indexed_collection(world, {})


async def test_a_full_disk_during_a_build_is_reported_and_hides_no_document(tmp_path, monkeypatch):
    monkeypatch.setattr("raftdoc.database.search_indexes.worker.RETRY_AFTER_NS", 0)
    async with InProcessCluster(1, segments=tmp_path) as world:
        await create_indexed_collection(world, {})
        await wait_until_indexed(world, "n1")
        index, _ = search_index_on(world, "n1")
        with monkeypatch.context() as full:
            full.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=-1))
            await update(world, "n1", text_filter("w5"), {"$set": {"t": "station"}})
            await world.wait_until("the build fails", lambda: index.failure)
            (status,) = await world.database("n1").list_indexes(world.request(), "shop", "places")
            assert "the disk has only its reserve left" in status.derived.failure
            assert await search_ids(world, "n1", "station w5 w6") == [5, 6]
        await world.wait_until("the build succeeds", lambda: not index.failure)
        assert await search_ids(world, "n1", "station w5 w6") == [5, 6]


@pytest.mark.extended
async def test_a_node_without_the_search_library_accepts_writes_and_explains_the_fix(tmp_path):
    async with InProcessCluster(1, segments=tmp_path) as world:
        await create_indexed_collection(world, {})
        await world.stop(NodeId("n1"))
        world.members[NodeId("n1")].segments = None
        await world.start(NodeId("n1"))
        assert (await update(world, "n1", {"_id": 5}, {"$set": {"t": "station"}})).modified == 1
        with pytest.raises(Unavailable, match="install the extra `search`"):
            await search_ids(world, "n1", "station")


@pytest.mark.extended
async def test_a_node_rebuilds_damaged_segment_files(tmp_path):
    async with InProcessCluster(1, segments=tmp_path) as world:
        await create_indexed_collection(world, {})
        await wait_until_indexed(world, "n1")
        await world.stop(NodeId("n1"))
        files = [path for path in tmp_path.rglob("*") if path.is_file() and path.name != SEAL_FILE]
        assert files
        for path in files:
            path.write_bytes(bytes(path.stat().st_size))
        await world.start(NodeId("n1"))
        await wait_until_indexed(world, "n1")
        assert await search_ids(world, "n1", "cafe") == [*range(40)]


async def test_a_find_cannot_search_a_view(tmp_path):
    async with InProcessCluster(1, segments=tmp_path) as world:
        await create_indexed_collection(world, {}, 2)
        view = {"view_on": "places", "pipeline": [{"$match": text_filter("w1")}]}
        await world.database("n1").create_collection(world.request(), "shop", "view", view)
        assert [each["_id"] for each in await run_query(world, "n1", "find", {}, "view")] == [1]
        with pytest.raises(InvalidQuery, match="a view has none"):
            await run_query(world, "n1", "find", {"filter": text_filter("cafe")}, "view")
