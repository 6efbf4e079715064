"""Counts, facets and synonyms see every acknowledged write on any node, with and without shards."""

from __future__ import annotations

import orjson
import pytest

from raftdoc.database.reads.earlier_states import RecentStateCache
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from tests.database.search_indexes.test_text_search import run_query, update
from tests.database.world import InProcessCluster
from tests.search.test_facets import long

LAYOUTS = pytest.mark.parametrize("options", [{}, {"parts": 3}])


async def insert(world, collection, documents):
    encoded = [(each["_id"], orjson.dumps(each)) for each in documents]
    await world.database("n1").create_documents(world.request(), "shop", collection, encoded, atomic=False)


async def create_places(world, options, index, documents):
    await world.database("n1").create_database(world.request(), "shop", options)
    await world.database("n1").create_index(world.request(), "shop", "places", {"fields": {"$**": "search"}, **index})
    await insert(world, "places", documents)


async def aggregate(world, node, *stages):
    return await run_query(world, node, "aggregate", {"pipeline": [*stages]})


@LAYOUTS
async def test_facets_on_any_node_count_the_matches_of_all_shards(tmp_path, options):
    async with InProcessCluster(4, segments=tmp_path) as world:
        await create_places(world, options, {}, [{"_id": n, "t": "cafe", "town": f"t{n % 20}"} for n in range(40)])
        facets = {"towns": {"type": "string", "path": "town", "numBuckets": 2}}
        search = {"facet": {"operator": {"text": {"query": "cafe", "path": "t"}}, "facets": facets}}
        for n, node in enumerate(world.ids):
            await update(world, node, {"_id": 20 + n}, {"$set": {"town": "t9"}})
            buckets = [{"_id": "t9", "count": long(3 + n)}, {"_id": "t10" if n else "t1", "count": long(2)}]
            meta = {"count": {"lowerBound": long(40)}, "facet": {"towns": {"buckets": buckets}}}
            assert await aggregate(world, world.ids[n - 1], {"$searchMeta": search}) == [meta]
        ranking = await aggregate(world, "n1", {"$search": search})
        page = {"page": [{"$skip": 2}, {"$limit": 3}], "meta": [{"$replaceWith": "$$SEARCH_META"}, {"$limit": 1}]}
        with_meta = [{"$search": search}, {"$facet": page}]
        assert await aggregate(world, "n2", *with_meta) == [{"page": ranking[2:5], "meta": [meta]}]
        last = [{"$search": search}, {"$match": {"_id": 39}}, {"$limit": 1}, {"$replaceWith": "$$SEARCH_META"}]
        unions = [{"$unionWith": {"coll": "places", "pipeline": each}} for each in ([{"$searchMeta": search}], last)]
        assert await aggregate(world, "n3", *last, *unions) == [meta] * 3
        assert await aggregate(world, "n4", {"$searchMeta": search}, {"$count": "n"}) == [{"n": 1}]


@LAYOUTS
async def test_a_search_on_any_node_sees_the_synonym_written_before_it(tmp_path, options):
    async with InProcessCluster(4, segments=tmp_path) as world:
        await create_places(world, options, {"synonyms": {"s": "words"}}, [{"_id": n, "t": f"w{n}"} for n in range(9)])
        search = {"text": {"query": "cafe", "path": "t", "synonyms": "s"}}
        assert await aggregate(world, "n1", {"$search": search}) == []
        for n, node in enumerate(world.ids):
            await insert(world, "words", [{"_id": n, "mappingType": "equivalent", "synonyms": ["cafe", f"w{n}"]}])
            assert sorted(each["_id"] for each in await aggregate(world, node, {"$search": search})) == [*range(n + 1)]
        meta = {"count": {"lowerBound": long(4)}}
        assert await aggregate(world, "n2", {"$searchMeta": search}) == [meta]
        assert await aggregate(world, "n3", {"$search": search}, {"$replaceWith": "$$SEARCH_META"}) == [meta] * 4
        fused = {"$rankFusion": {"input": {"pipelines": {"words": [{"$search": search}, {"$limit": 3}]}}}}
        assert await aggregate(world, "n4", fused, {"$count": "n"}) == [{"n": 3}]
        view = {"view_on": "places", "pipeline": [{"$search": search}]}
        await world.database("n1").create_collection(world.request(), "shop", "cafes", view)
        assert len(await run_query(world, "n2", "find", {}, "cafes")) == 4


@LAYOUTS
async def test_a_snapshot_read_uses_the_synonyms_of_its_snapshot(tmp_path, monkeypatch, options):
    # A cached state would still have the old synonyms, without any rewinding.
    monkeypatch.setattr(RecentStateCache, "cache_current_state", lambda *_: None)
    async with InProcessCluster(1, segments=tmp_path) as world:
        await create_places(world, options, {"synonyms": {"s": "words"}}, [{"_id": n, "t": f"w{n}"} for n in range(2)])
        await insert(world, "words", [{"_id": 0, "mappingType": "equivalent", "synonyms": ["cafe", "w0"]}])
        database, request = world.database("n1"), world.request()
        request = request._replace(at=(await database.history.take_snapshot(world.request(), "shop")).indexes)
        await insert(world, "words", [{"_id": 1, "mappingType": "equivalent", "synonyms": ["cafe", "w1"]}])
        parse, work = READ_KINDS["aggregate"]
        stage = {"$search": {"text": {"query": "cafe", "path": "t", "synonyms": "s"}}}
        read = PreparedRead.from_request(parse({"pipeline": [stage]}), work)
        answer = await database.run_query(request, "shop", "places", read, max_time_ms=None)
        assert [*map(orjson.loads, answer.documents)] == [{"_id": 0, "t": "w0"}]
