"""Drivers can manage search indexes and run vector searches as in Atlas, including across shards."""

from __future__ import annotations

import pytest
import pytest_asyncio
from bson.binary import Binary, BinaryVectorDtype
from bson.int64 import Int64
from pymongo.errors import OperationFailure
from pymongo.operations import SearchIndexModel

from tests.database.world import InProcessCluster
from tests.query.test_geometry import line, polygon


@pytest_asyncio.fixture
async def world(tmp_path):
    async with InProcessCluster(1, segments=tmp_path) as world:
        yield world


def vector_index_definition(similarity="euclidean"):
    vector = {"type": "vector", "path": "v", "numDimensions": 2, "similarity": similarity}
    return {"fields": [vector, {"type": "filter", "path": "odd"}]}


def vector_search_stage(vector, limit=3, **members):
    return {"$vectorSearch": {"index": "near", "path": "v", "queryVector": vector, "limit": limit, **members}}


async def aggregate_ids(collection, *stages, **options):
    return [each["_id"] async for each in await collection.aggregate([*stages], **options)]


@pytest_asyncio.fixture(params=[{}, pytest.param({"parts": 3}, marks=pytest.mark.extended)])
async def points(request, world, orders):
    await world.database("n1").create_database(world.request(), "shop", request.param)
    await orders.insert_many([{"_id": n, "v": [n, 1], "odd": n % 2, "t": f"w{n}"} for n in range(30)])
    assert (
        await orders.create_search_index(SearchIndexModel(vector_index_definition(), "near", "vectorSearch")) == "near"
    )
    return orders


async def test_search_indexes_are_managed_only_by_search_index_commands(points):
    await points.drop_indexes()
    assert [*await points.index_information()] == ["_id_"]
    assert await aggregate_ids(
        points, vector_search_stage(Binary.from_vector([7.1, 1], BinaryVectorDtype.FLOAT32))
    ) == [7, 8, 6]
    (listed,) = await (await points.list_search_indexes("near")).to_list()
    assert (listed["status"], listed["queryable"], listed["latestDefinition"]) == (
        "READY",
        True,
        vector_index_definition(),
    )
    assert await (await points.list_search_indexes("other")).to_list() == []
    with pytest.raises(OperationFailure, match="exists with other"):
        await points.create_search_index(SearchIndexModel(vector_index_definition("cosine"), "near", "vectorSearch"))

    await points.update_search_index("near", vector_index_definition("dotProduct"))
    assert await aggregate_ids(points, vector_search_stage([1, 0], filter={"odd": 0})) == [28, 26, 24]
    with pytest.raises(OperationFailure, match="similarity must be"):
        await points.update_search_index("near", vector_index_definition("other"))
    await points.drop_search_index("near")
    with pytest.raises(OperationFailure, match="no vector index"):
        await aggregate_ids(points, vector_search_stage([1, 0]))
    with pytest.raises(OperationFailure, match="no search index"):
        await points.database.command("dropSearchIndex", "orders", id=listed["id"])


async def test_rank_fusion_combines_text_and_vector_results(points):
    await points.create_index([("t", "text")])
    words = [{"$match": {"$text": {"$search": "w8 w20"}}}, {"$sort": {"s": {"$meta": "textScore"}}}]
    fusion = {"$rankFusion": {"input": {"pipelines": {"words": words, "near": [vector_search_stage([7.1, 1])]}}}}
    assert await aggregate_ids(points, fusion) == [8, 7, 20, 6]
    with pytest.raises(OperationFailure, match="must have 2 elements"):
        await aggregate_ids(points, {"$rankFusion": {"input": {"pipelines": {"near": [vector_search_stage([1])]}}}})
    for first in (fusion, vector_search_stage([8, 1], 1)):
        union = {"$unionWith": {"coll": "orders", "pipeline": [first, {"$limit": 1}]}}
        found = await points.aggregate([vector_search_stage([0, 1], 1), union, {"$unset": ["v", "odd", "t"]}])
        assert await found.to_list() == [{"_id": 0}, {"_id": 8}]
        assert await aggregate_ids(points.database.missing, first) == []
    explained = await points.database.command(
        "explain", {"aggregate": "orders", "pipeline": [vector_search_stage([0, 1])], "cursor": {}}
    )
    assert explained["executionStats"]["nReturned"] == 3


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.usefixtures("serializable")
async def test_vector_search_in_a_transaction_sees_own_writes_and_conflicts_with_a_nearer_insert(
    client, points, is_fused
):
    first = vector_search_stage([99, 1], 2)
    stage = {"$rankFusion": {"input": {"pipelines": {"near": [first]}}}} if is_fused else first
    async with client.start_session() as session:
        await session.start_transaction()
        await points.insert_one({"_id": "own", "v": [50, 1]}, session=session)
        assert await aggregate_ids(points, stage, session=session) == ["own", 29]
        await points.insert_one({"_id": "other", "v": [99, 1]})
        with pytest.raises(OperationFailure) as refusal:
            await session.commit_transaction()
    assert refusal.value.has_error_label("TransientTransactionError")


@pytest.mark.extended
@pytest.mark.parametrize(
    "stage", [{"$search": {"text": {"query": "tea", "path": "t"}}}, {"$geoNear": {"near": [-9, 0], "maxDistance": 2}}]
)
@pytest.mark.usefixtures("serializable")
async def test_text_and_geo_search_in_a_transaction_see_own_writes_and_conflict_with_a_new_match(client, points, stage):
    await points.create_search_index(SearchIndexModel({"mappings": {"dynamic": True}}))
    await points.create_index([("v", "2d")])
    match = {"t": "tea", "v": [-9, 1]}
    async with client.start_session() as session:
        await session.start_transaction()
        await points.insert_one({"_id": "own", **match}, session=session)
        assert (await aggregate_ids(points, stage, session=session), await aggregate_ids(points, stage)) == (
            ["own"],
            [],
        )
        await points.insert_one({"_id": "other", **match})
        with pytest.raises(OperationFailure) as refusal:
            await session.commit_transaction()
    assert refusal.value.has_error_label("TransientTransactionError")


async def test_an_index_needs_its_collection_and_a_known_type(orders):
    with pytest.raises(OperationFailure, match="does not exist"):
        await orders.create_search_index(SearchIndexModel(vector_index_definition(), "near", "vectorSearch"))
    with pytest.raises(OperationFailure, match="type of a search index"):
        await orders.create_search_index(SearchIndexModel(vector_index_definition(), "near", "other"))


async def test_each_kind_of_index_takes_the_default_collation_as_in_mongodb(orders):
    places = await orders.database.create_collection("places", collation={"locale": "en", "strength": 2})
    await places.insert_many([{"_id": n, "v": [n, 1], "odd": "nY"[n % 2], "t": "cafe"} for n in range(4)])
    await places.create_search_index(SearchIndexModel(vector_index_definition(), "near", "vectorSearch"))
    await places.create_search_index(SearchIndexModel({"mappings": {"dynamic": True}}))
    assert await aggregate_ids(places, vector_search_stage([0, 1], filter={"odd": "y"})) == [1, 3]
    assert await aggregate_ids(places, {"$search": {"text": {"query": "cafe", "path": "t"}}}) == [0, 1, 2, 3]
    await places.create_index([("v", "2dsphere")])
    assert (await places.index_information())["v_2dsphere"]["collation"]["locale"] == "en"
    for key in (("t", "text"), ("v", "2d")):
        with pytest.raises(OperationFailure, match="collation simple"):
            await places.create_index([key])
        await places.create_index([key], collation={"locale": "simple"})


@pytest.mark.parametrize("kind", ["2dsphere", "2d"])
async def test_write_hinting_a_geospatial_index_skips_documents_without_geometry(orders, kind):
    shapes = [[180, -90], {"x": -180, "y": 0}]
    if kind == "2dsphere":
        shapes += [line([170, 0], [-170, 0]), polygon([[170, -5], [-170, -5], [180, 5]])]
    await orders.insert_many([{"_id": n, "at": at} for n, at in enumerate([None, [], *shapes])] + [{"_id": 9}])
    name = await orders.create_index([("at", kind)])
    assert (await orders.update_many({}, {"$set": {"seen": 1}}, hint=name)).matched_count == len(shapes)
    assert await orders.find_one_and_delete({"_id": 9}, hint=name) is None
    near = {"at": {"$nearSphere": [180, -80]}}
    assert (await orders.find_one_and_update(near, {"$set": {"seen": 2}}, hint=name))["_id"] == 2
    await orders.delete_many({}, hint=name)
    assert await orders.distinct("_id") == [0, 1, 9]


async def test_a_write_cannot_hint_a_text_index(orders):
    await orders.insert_one({"_id": 1})
    with pytest.raises(OperationFailure, match="only a search can read"):
        await orders.delete_many({}, hint=await orders.create_index([("t", "text")]))
    assert await orders.count_documents({}) == 1


async def test_a_view_can_begin_with_a_search_but_a_find_cannot_search_a_view(orders):
    await orders.insert_many([{"_id": 1, "t": "cafe"}, {"_id": 2}])
    await orders.create_index([("t", "text")])
    cafes = {"$text": {"$search": "cafe"}}
    view = await orders.database.create_collection("cafes", viewOn="orders", pipeline=[{"$match": cafes}])
    assert await view.distinct("_id") == [1]
    for read in (view.find_one(cafes), view.distinct("t", cafes)):
        with pytest.raises(OperationFailure, match="a view has none") as refusal:
            await read
        assert refusal.value.code == 27


@pytest.mark.usefixtures("serializable")
async def test_a_driver_searches_with_synonyms_n_grams_and_facets(orders):
    words = orders.database["words"]
    await words.insert_one({"mappingType": "equivalent", "synonyms": ["sofa", "couch"]})
    sofa = {"text": {"query": "sofa", "path": "t", "synonyms": "shop"}}
    assert await (await orders.aggregate([{"$searchMeta": sofa}])).to_list() == [{"count": {"lowerBound": 0}}]
    await orders.insert_many(
        [{"_id": n, "t": "blue couch", "size": size} for n, size in enumerate(["25", "2.5", "25"])]
    )
    fields = {"t": [{"type": "string"}, {"type": "autocomplete", "tokenization": "nGram"}], "size": {"type": "token"}}
    synonyms = [{"name": "shop", "analyzer": "lucene.standard", "source": {"collection": "words"}}]
    await orders.create_search_index({"definition": {"mappings": {"fields": fields}, "synonyms": synonyms}})
    inside = {"$search": {"autocomplete": {"query": "ouc", "path": "t"}}}
    assert await aggregate_ids(orders, inside) == [0, 1, 2]
    facet = {"operator": sofa, "facets": {"sizes": {"type": "string", "path": "size"}}}
    (meta,) = await (await orders.aggregate([{"$searchMeta": {"facet": facet, "count": {"type": "total"}}}])).to_list()
    buckets = [{"_id": "25", "count": 2}, {"_id": "2.5", "count": 1}]
    assert meta == {"count": {"total": 3}, "facet": {"sizes": {"buckets": buckets}}}
    assert type(meta["count"]["total"]) is type(meta["facet"]["sizes"]["buckets"][0]["count"]) is Int64

    async with orders.database.client.start_session() as session:
        await session.start_transaction()
        assert await aggregate_ids(orders, {"$search": sofa}, session=session) == [0, 1, 2]
        await orders.insert_one({"_id": 3}, session=session)
        await words.delete_many({})
        with pytest.raises(OperationFailure) as conflict:
            await session.commit_transaction()
        assert conflict.value.has_error_label("TransientTransactionError")

    await orders.update_search_index("default", {"mappings": {"dynamic": True}})
    assert await aggregate_ids(orders, inside) == []
    with pytest.raises(OperationFailure, match="no synonym mapping"):
        await aggregate_ids(orders, {"$search": sofa})


@pytest.mark.parametrize("options", [{}, pytest.param({"parts": 3}, marks=pytest.mark.extended)])
@pytest.mark.usefixtures("serializable")
async def test_synonyms_belong_to_a_transaction_with_wide_read_sets(world, orders, monkeypatch, options):
    monkeypatch.setattr("raftdoc.database.interactive.transaction.NARROW_READ_SET_BYTES_MAX", 0)
    await world.database("n1").create_database(world.request(), "shop", options)
    words, sofa = orders.database["words"], {"$search": {"text": {"query": "sofa", "path": "t", "synonyms": "s"}}}
    await orders.insert_many([{"_id": 1, "t": "couch"}, {"_id": 2, "t": "settee"}])
    await words.insert_one({"_id": 1, "mappingType": "equivalent", "synonyms": ["sofa", "couch"]})
    synonyms = [{"name": "s", "analyzer": "lucene.standard", "source": {"collection": "words"}}]
    await orders.create_search_index({"definition": {"mappings": {"dynamic": True}, "synonyms": synonyms}})
    async with orders.database.client.start_session() as session:
        await session.start_transaction()
        await words.insert_one({"mappingType": "equivalent", "synonyms": ["sofa", "settee"]}, session=session)
        assert await aggregate_ids(orders, sofa, session=session) == [1, 2]
        await words.delete_one({"_id": 1})
        with pytest.raises(OperationFailure) as conflict:
            await session.commit_transaction()
        assert conflict.value.has_error_label("TransientTransactionError")
