"""Everyday driver commands, run against a real node."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

import bson
import pytest
from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne
from pymongo.errors import (
    BulkWriteError,
    ClientBulkWriteException,
    DuplicateKeyError,
    OperationFailure,
    WriteConcernError,
    WriteError,
)
from pymongo.write_concern import WriteConcern

from raftdoc.database.database import Database
from raftdoc.errors import NoLeader
from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX
from raftdoc.gateway.commands.explains import ExplainCommands
from raftdoc.gateway.options.ignored import IGNORED_OPTIONS
from raftdoc.gateway.options.unsupported import UNSUPPORTED_OPTIONS, UnsupportedOptionGroup
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster


def error_code(refused: pytest.ExceptionInfo[OperationFailure]) -> int | None:
    return refused.value.code


async def test_a_document_round_trips_unchanged(orders: Any) -> None:
    document = {"total": 9.5, "at": datetime(2024, 5, 1, 12), "price": bson.Decimal128("19.90"), "lines": [{"qty": 2}]}
    made = await orders.insert_one(document)
    assert await orders.find_one({"_id": made.inserted_id}) == document
    assert await orders.find_one({"lines.qty": 2}, {"_id": 0, "total": 1}) == {"total": 9.5}
    assert await orders.find_one({"_id": "nobody"}) is None


async def test_http_clients_see_the_same_document(orders: Any, world: InProcessCluster) -> None:
    await orders.insert_one({"_id": 1, "at": datetime(2024, 5, 1, 12, tzinfo=UTC)})
    (stored,) = (await world.database("n1").list_documents(world.request(), "shop", "orders", after=None, limit=2))[0]
    assert stored.body == b'{"_id":1,"at":{"$date":"2024-05-01T12:00:00Z"}}'


async def test_a_field_name_that_is_invalid_in_bson_is_reported(orders: Any, world: InProcessCluster) -> None:
    await orders.insert_one({"_id": 1})
    body = b'{"_id":2,"a\\u0000b":1}'
    await world.database("n1").create_document(world.request(), "shop", "orders", 2, body)
    with pytest.raises(OperationFailure, match="BSON"):
        await orders.find_one({"_id": 2})
    assert await orders.find_one({"_id": 1}) == {"_id": 1}


@pytest.mark.parametrize("length", [1, INLINE_CONVERSION_BYTES_MAX], ids=["short", "long"])
async def test_a_document_that_is_invalid_in_bson_is_reported_and_closes_its_cursor(
    orders: Any, world: InProcessCluster, length: int
) -> None:
    """If the cursor continued, it would skip the batch that contains the document."""
    await orders.insert_many([{"_id": 1}, {"_id": 3}])
    body = b'{"_id":2,"list":[{"a\\u0000b":"%b"}]}' % (b"x" * length)
    await world.database("n1").create_document(world.request(), "shop", "orders", 2, body)
    async with orders.database.client.start_session() as session:
        cursor = (await orders.database.command("find", "orders", batchSize=1, session=session))["cursor"]
        more = {"getMore": cursor["id"], "collection": "orders", "batchSize": 1}
        with pytest.raises(OperationFailure) as refused:
            await orders.database.command(more, session=session)
        assert re.match(r"the document with the _id 2 .* name 'a\\x00b'", str(refused.value))
        with pytest.raises(OperationFailure, match="not found"):
            await orders.database.command(more, session=session)


async def test_large_results_are_returned_completely(orders: Any) -> None:
    documents = [{"_id": number, "text": "x" * 50_000, "numbers": [*range(100)]} for number in range(100)]
    await orders.insert_many(documents)
    assert await orders.find({}).to_list() == documents


async def test_a_missing_database_or_collection_behaves_as_empty(client: Any) -> None:
    nothing = client.nowhere.nothing
    assert await nothing.find({}).to_list() == []
    assert await nothing.count_documents({}) == await nothing.estimated_document_count() == 0
    assert await nothing.distinct("a") == []
    assert await (await nothing.aggregate([{"$match": {"a": 1}}, {"$limit": 2}])).to_list() == []
    assert (await nothing.update_one({"a": 1}, {"$set": {"a": 2}})).matched_count == 0
    assert (await nothing.delete_many({})).deleted_count == 0
    assert await nothing.find_one_and_delete({"a": 1}) is None
    assert await client.nowhere.list_collection_names() == []
    assert await client.list_database_names() == []


async def test_a_pipeline_can_run_without_a_source_collection(client: Any, orders: Any) -> None:
    own = [{"$documents": [{"a": 1}, {"a": 2}]}, {"$match": {"a": 2}}]
    join = {"$unionWith": "orders"}
    for _ in range(2):
        assert await (await client.shop.aggregate(own)).to_list() == [{"a": 2}]
        assert await (await client.shop.nothing.aggregate([{"$facet": {"f": [{"$count": "n"}]}}])).to_list() == [
            {"f": []}
        ]
        found = await orders.find({}).to_list()
        assert await (await client.shop.nothing.aggregate([{"$match": {"b": 1}}, join])).to_list() == found
        await orders.insert_one({})


@pytest.mark.parametrize(
    "first", [{"$match": {"$text": {"$search": "ink"}}}, {"$search": {"text": {"query": "ink", "path": "name"}}}]
)
async def test_a_search_in_a_missing_collection_finds_nothing(client: Any, orders: Any, first: Any) -> None:
    await orders.insert_one({"_id": 1})
    assert await (await client.shop.nothing.aggregate([first])).to_list() == []
    assert await (await client.shop.nothing.aggregate([first, {"$unionWith": "orders"}])).to_list() == [{"_id": 1}]


async def test_a_pipeline_without_input_joins_a_view_whose_source_is_missing(client: Any, orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    await client.shop.command("create", "all", viewOn="drafts", pipeline=[{"$unionWith": "orders"}])
    assert await (await client.shop.nothing.aggregate([{"$unionWith": "all"}])).to_list() == [{"_id": 1}]


async def test_a_joined_view_produces_documents_although_its_source_is_missing(client: Any, orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    await client.shop.command("create", "totals", viewOn="drafts", pipeline=[{"$facet": {"all": []}}])
    assert await (await client.shop.nothing.aggregate([{"$unionWith": "totals"}])).to_list() == [{"all": []}]


async def test_a_view_keeps_its_collation_while_its_source_is_missing(client: Any, orders: Any) -> None:
    await orders.insert_one({"_id": "A"})
    stages = [{"$unionWith": "orders"}, {"$match": {"_id": "a"}}]
    await client.shop.command(
        "create", "all", viewOn="drafts", pipeline=stages, collation={"locale": "en", "strength": 1}
    )
    assert await client.shop.all.find().to_list() == [{"_id": "A"}]


async def test_a_literal_document_is_not_mistaken_for_a_join(client: Any) -> None:
    await client.shop.command("create", "all", viewOn="orders", pipeline=[], collation={"locale": "en"})
    documents = [{"stage": {"$unionWith": "all"}}]
    assert await (await client.shop.aggregate([{"$documents": {"$literal": documents}}])).to_list() == documents


@pytest.mark.parametrize("has_database", [False, True])
async def test_search_metadata_of_a_missing_collection_can_precede_a_join(
    client: Any, orders: Any, has_database: bool
) -> None:
    joined = [{"_id": 1}] if has_database else []
    for document in joined:
        await orders.insert_one(document)
    pipeline = [{"$searchMeta": {"text": {"query": "ink", "path": "name"}}}, {"$unionWith": "orders"}]
    assert await (await client.shop.nothing.aggregate(pipeline)).to_list() == [{"count": {"lowerBound": 0}}, *joined]


async def test_a_group_by_true_is_not_mistaken_for_a_count(orders: Any) -> None:
    """In Python, `True == 1`."""
    await orders.insert_one({})
    (group,) = await (await orders.aggregate([{"$match": {}}, {"$group": {"_id": True, "n": {"$sum": 1}}}])).to_list()
    assert group["_id"] is True


async def test_a_cursor_fetches_batch_after_batch(orders: Any) -> None:
    await orders.insert_many([{"_id": number, "even": number % 2 == 0} for number in range(500)])
    assert [each["_id"] async for each in orders.find({}, batch_size=7)] == [*range(500)]
    assert [each["_id"] async for each in orders.find({"even": True}).sort("_id", -1).skip(3).limit(5)] == [
        492, 490, 488, 486, 484,
    ]  # fmt: skip
    assert len(await orders.find({}).limit(250).to_list()) == 250
    pipeline = [{"$match": {"even": True}}, {"$set": {"half": {"$divide": ["$_id", 2]}}}]
    assert [each["half"] async for each in await orders.aggregate(pipeline, batchSize=9)] == [*range(250)]


async def test_a_cursor_ends_when_it_is_closed(client: Any, orders: Any) -> None:
    await orders.insert_many([{"_id": number} for number in range(9)])
    cursor = orders.find({}, batch_size=2)
    await cursor.next()
    id = cursor.cursor_id
    await cursor.close()
    with pytest.raises(OperationFailure) as refused:
        await client.shop.command("getMore", bson.Int64(id), collection="orders")
    assert error_code(refused) == 43


@pytest.mark.parametrize("is_there_again", [False, True])
async def test_a_cursor_fails_if_its_collection_is_dropped(orders: Any, is_there_again: bool) -> None:
    documents = [{"_id": number} for number in range(9)]
    await orders.insert_many(documents)
    cursor = orders.find({}, batch_size=2)
    await cursor.next()
    await orders.drop()
    if is_there_again:
        await orders.insert_many(documents)
    with pytest.raises(OperationFailure) as refused:
        await cursor.to_list()
    assert error_code(refused) == 175


async def test_updates_report_matched_modified_and_upserted_documents(orders: Any) -> None:
    await orders.insert_many([{"_id": number, "qty": number} for number in range(5)])
    one = await orders.update_one({"_id": 1}, {"$inc": {"qty": 1}})
    many = await orders.update_many({"qty": {"$lte": 2}}, {"$set": {"qty": 2}})
    assert (one.matched_count, one.modified_count, many.matched_count, many.modified_count) == (1, 1, 3, 1)
    made = await orders.update_one({"name": "tea"}, {"$set": {"qty": 9}}, upsert=True)
    assert await orders.find_one({"_id": made.upserted_id}) == {"_id": made.upserted_id, "name": "tea", "qty": 9}
    assert (await orders.replace_one({"_id": 1}, {"new": True})).modified_count == 1
    assert (await orders.delete_one({"qty": {"$gt": 2}})).deleted_count == 1
    assert (await orders.delete_many({})).deleted_count == 5


async def test_a_pipeline_upsert_creates_its_collection(client: Any) -> None:
    pipeline = [{"$set": {"n": {"$add": [{"$ifNull": ["$n", 0]}, 1]}}}]
    for number, filter in enumerate([{"_id": 1}, {"name": "ada"}]):
        collection = client.shop[f"new{number}"]
        done = await collection.update_one(filter, pipeline, upsert=True)
        assert done.did_upsert
        assert await collection.count_documents({**filter, "n": 1}) == 1
        newer = client.shop[f"newer{number}"]
        made = await newer.find_one_and_update(filter, pipeline, upsert=True, return_document=True)
        assert made["n"] == 1
        assert made == await newer.find_one()


async def test_a_pipeline_sees_no_id_in_a_new_document_unless_the_filter_has_one(orders: Any) -> None:
    pipeline = [{"$set": {"visits": {"$cond": ["$_id", {"$add": ["$visits", 1]}, 1]}, "was": "$$ROOT"}}]
    done = await orders.update_one({"name": "ada"}, pipeline, upsert=True)
    assert await orders.find_one() == {"_id": done.upserted_id, "name": "ada", "visits": 1, "was": {"name": "ada"}}
    named = await orders.find_one_and_update({"_id": 7}, pipeline, upsert=True, return_document=True)
    assert named == {"_id": 7, "visits": None, "was": {"_id": 7}}


async def test_find_and_modify_returns_the_document_before_or_after(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "qty": 1, "name": "tea"})
    assert await orders.find_one_and_update({"_id": 1}, {"$inc": {"qty": 1}}, projection={"qty": 1}) == {
        "_id": 1,
        "qty": 1,
    }
    after = await orders.find_one_and_update({"_id": 1}, {"$inc": {"qty": 1}}, return_document=True)
    assert after == {"_id": 1, "qty": 3, "name": "tea"}
    assert await orders.find_one_and_replace({"_id": 2}, {"a": 1}, upsert=True) is None
    assert await orders.find_one_and_delete({"_id": 2}) == {"_id": 2, "a": 1}


async def test_find_and_modify_rejects_a_query_that_is_not_an_object(orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    queries: list[Any] = [0, "", False, []]
    for query in queries:
        with pytest.raises(OperationFailure):
            await orders.database.command("findAndModify", "orders", query=query, remove=True)
    assert (await orders.database.command("findAndModify", "orders", query=None, remove=True))["value"] == {"_id": 1}


async def test_an_ordered_bulk_stops_at_an_error_and_an_unordered_one_continues(orders: Any) -> None:
    writes = [InsertOne({"_id": 1}), InsertOne({"_id": 1}), InsertOne({"_id": 2})]
    with pytest.raises(BulkWriteError) as refused:
        await orders.bulk_write(writes)
    told = refused.value.details
    assert (told["nInserted"], [error["index"] for error in told["writeErrors"]]) == (1, [1])
    with pytest.raises(BulkWriteError) as refused:
        await orders.bulk_write(writes, ordered=False)
    told = refused.value.details
    assert (told["nInserted"], [error["index"] for error in told["writeErrors"]]) == (1, [0, 1])
    mixed = await orders.bulk_write(
        [
            UpdateOne({"_id": 1}, {"$set": {"a": 1}}),
            UpdateOne({"_id": 3}, {"$set": {"a": 1}}, upsert=True),
            ReplaceOne({"_id": 2}, {"b": 1}),
            DeleteOne({"_id": 1}),
        ]
    )
    assert mixed.bulk_api_result | {"writeErrors": []} == {
        "writeErrors": [],
        "writeConcernErrors": [],
        "nInserted": 0,
        "nUpserted": 1,
        "nMatched": 2,
        "nModified": 2,
        "nRemoved": 1,
        "upserted": [{"index": 1, "_id": 3}],
    }


@pytest.mark.parametrize("is_of_client", [False, True])
async def test_a_bulk_interrupted_by_leader_loss_reports_what_was_applied(
    client: Any, orders: Any, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_of_client: bool
) -> None:
    await orders.insert_many([{"_id": 1, "qty": 0}, {"_id": 2, "qty": 0}])

    async def fail(*_: Any, **__: Any) -> None:
        raise NoLeader("the group has no leader now")

    monkeypatch.setattr(world.database("n1"), "write_bulk", fail)
    named = {"namespace": "shop.orders"} if is_of_client else {}
    # Drivers do not retry a bulk that contains an UpdateMany.
    more = {"$inc": {"qty": 1}}
    many = UpdateMany({}, more, **named)
    rest = [InsertOne({"_id": id}, **named) if is_of_client else UpdateOne({"_id": id}, more) for id in (1, 2)]
    with pytest.raises((BulkWriteError, ClientBulkWriteException)) as failed:
        await (client.bulk_write if is_of_client else orders.bulk_write)([many, *rest])
    error = failed.value
    if isinstance(error, BulkWriteError):
        assert (error.details["nModified"], error.details["writeErrors"][0]["index"]) == (2, 1)
    else:
        assert (error.partial_result.modified_count, error.write_errors[0]["idx"]) == (2, 1)
    assert [document["qty"] async for document in orders.find({})] == [1, 1]


async def test_a_client_bulk_can_span_collections(client: Any) -> None:
    orders, items = {"namespace": "shop.orders"}, {"namespace": "archive.items"}
    writes = [
        *(InsertOne({"_id": number}, **orders) for number in range(3)),
        *(UpdateOne({"_id": number}, {"$set": {"a": number}}, **orders) for number in range(4)),
        UpdateOne({"_id": 9}, {"$set": {"a": 9}}, upsert=True, **items),
        DeleteOne({"_id": 0}, **orders),
        InsertOne({"_id": 9}, **items),
        InsertOne({"_id": 10}, **items),
    ]
    with pytest.raises(ClientBulkWriteException) as refused:
        await client.bulk_write(writes, verbose_results=True)
    done = refused.value.partial_result
    assert (done.inserted_count, done.matched_count, done.modified_count) == (3, 3, 3)
    assert (done.upserted_count, done.deleted_count) == (1, 1)
    assert [error["idx"] for error in refused.value.write_errors] == [9]
    assert await client.shop.orders.find({}).to_list() == [{"_id": 1, "a": 1}, {"_id": 2, "a": 2}]
    assert await client.archive.items.find({}).to_list() == [{"_id": 9, "a": 9}]


@pytest.mark.extended
async def test_a_bulk_of_thousands_of_updates_is_applied_correctly(orders: Any) -> None:
    await orders.insert_many([{"_id": number, "qty": number} for number in range(0, 2000, 2)])
    done = await orders.bulk_write([UpdateOne({"_id": number}, {"$inc": {"qty": 1}}) for number in range(2000)])
    assert (done.matched_count, done.modified_count) == (1000, 1000)
    assert await orders.count_documents({"$expr": {"$eq": ["$qty", {"$add": ["$_id", 1]}]}}) == 1000


async def test_a_duplicate_key_error_reports_the_key_pattern_and_value(orders: Any) -> None:
    await orders.create_index("name", unique=True)
    await orders.insert_one({"_id": 1, "name": "tea"})
    with pytest.raises(DuplicateKeyError) as refused:
        await orders.insert_one({"_id": 1})
    assert (refused.value.details or {})["keyValue"] == {"_id": 1}
    with pytest.raises(DuplicateKeyError) as refused:
        await orders.insert_one({"_id": 2, "name": "tea"})
    assert (refused.value.details or {})["keyPattern"] == {"name": 1}
    with pytest.raises(DuplicateKeyError) as refused:
        await orders.find_one_and_update({"_id": 2}, {"$set": {"name": "tea"}}, upsert=True)
    assert (refused.value.details or {})["keyValue"] == {"name": "tea"}


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_an_upsert_reports_which_key_is_a_duplicate(client: Any, orders: Any, in_transaction: bool) -> None:
    await orders.create_index("name", unique=True)
    await orders.insert_one({"_id": 1, "name": "tea", "revision": 2})
    for filter, field in (({"_id": 1, "revision": 1}, "_id"), ({"name": "tea", "revision": 1}, "name")):
        async with client.start_session() as session:
            if in_transaction:
                await session.start_transaction()
            with pytest.raises(DuplicateKeyError) as refused:
                await orders.update_one(filter, {"$set": {"revision": 3}}, upsert=True, session=session)
        assert (refused.value.details or {})["keyPattern"] == {field: 1}
        assert (refused.value.details or {})["keyValue"] == {field: filter[field]}


@pytest.mark.parametrize(
    ("filter", "update", "key"),
    [
        ({"_id": 0, "n": 1}, {"$set": {"n": 2}}, {"_id": 0}),
        ({"n": 1}, {"$setOnInsert": {"_id": 0}}, {"_id": 0}),
        ({"n": 1}, {"$set": {"_id": 0}}, {"_id": 0}),
        ({"_id": 5}, {"$set": {"name": "tea"}}, {"name": "tea"}),
    ],
)
async def test_each_kind_of_upsert_reports_the_duplicate_value(orders: Any, filter: Any, update: Any, key: Any) -> None:
    await orders.create_index("name", unique=True)
    await orders.insert_one({"_id": 0, "name": "tea"})
    for upsert in (orders.update_one, orders.update_many, orders.find_one_and_update):
        with pytest.raises(DuplicateKeyError) as refused:
            await upsert(filter, update, upsert=True)
        assert (refused.value.details or {})["keyValue"] == key
    (fields,) = update.values()
    writes = [UpdateOne(filter, update, upsert=True)] * 2 + [ReplaceOne(filter, fields, upsert=True)]
    with pytest.raises(BulkWriteError) as failed:
        await orders.bulk_write(writes, ordered=False)
    assert [error["keyValue"] for error in failed.value.details["writeErrors"]] == [key] * 3


async def test_an_upsert_does_not_blame_its_id_for_a_long_key(orders: Any) -> None:
    await orders.create_index("name", unique=True)
    await orders.insert_one({"_id": 0, "name": "tea" * 200})
    for upsert in (orders.update_one, orders.update_many, orders.find_one_and_update):
        with pytest.raises(DuplicateKeyError) as refused:
            await upsert({"_id": 5, "n": {"$ne": 1}}, [{"$set": {"name": "tea" * 200}}], upsert=True)
        assert "_id" not in (refused.value.details or {}).get("keyPattern", {})


async def test_indexes_are_ready_when_create_index_returns(orders: Any) -> None:
    await orders.insert_many([{"_id": number, "a": number} for number in range(300)])
    assert await orders.create_index([("a", 1), ("b", -1)]) == "a_1_b_-1"
    assert await orders.create_index("at", expireAfterSeconds=60, name="old") == "old"
    assert await orders.index_information() == {
        "_id_": {"v": 2, "key": [("_id", 1)]},
        "a_1_b_-1": {"v": 2, "key": [("a", 1), ("b", -1)]},
        "old": {"v": 2, "key": [("at", 1)], "expireAfterSeconds": 60},
    }
    assert await orders.find_one({"a": 7}, hint=[("a", 1), ("b", -1)]) == {"_id": 7, "a": 7}
    with pytest.raises(OperationFailure) as refused:
        await orders.find_one({"a": 7}, hint=[("z", 1)])
    assert error_code(refused) == 2
    await orders.drop_index("old")
    await orders.drop_indexes()
    assert [*await orders.index_information()] == ["_id_"]


async def test_a_unique_index_over_duplicates_is_rejected(orders: Any) -> None:
    await orders.insert_many([{"_id": 1, "a": 1}, {"_id": 2, "a": 1}])
    with pytest.raises(DuplicateKeyError):
        await orders.create_index("a", unique=True)
    assert [*await orders.index_information()] == ["_id_"]


@pytest.mark.parametrize(
    "partial",
    [
        {"a": {"$type": "long"}},
        {"a": {"$type": 18}},
        {"a": {"$gt": 0, "$type": ["string", "long"]}},
        {"$and": [{"$or": [{"a": {"$type": "long"}}, {"b": "long"}]}]},
    ],
)
async def test_a_partial_unique_index_on_longs_includes_small_longs(orders: Any, partial: Any) -> None:
    for _ in range(2):
        await orders.create_index("a", unique=True, partialFilterExpression=partial)
    await orders.insert_many([{"a": None}, {"a": None}, {"a": 1.5}, {"a": 1.5}])
    for number in (5, 1 << 40):
        await orders.insert_one({"a": bson.Int64(number)})
        with pytest.raises(DuplicateKeyError):
            await orders.insert_one({"a": bson.Int64(number)})


async def test_a_plan_names_its_index(client: Any, orders: Any) -> None:
    await orders.insert_many([{"a": number} for number in range(20)])
    await orders.create_index("a")
    plan = await orders.find({"a": 3}).explain()
    assert plan["queryPlanner"]["winningPlan"]["inputStage"]["indexName"] == "a_1"
    assert plan["executionStats"]["nReturned"] == 1
    assert (await client.shop.nothing.find().explain())["queryPlanner"]["winningPlan"] == {"stage": "EOF"}
    with pytest.raises(OperationFailure) as refused:
        await client.shop.command("explain", {"insert": "orders", "documents": []})
    assert error_code(refused) == 115


async def test_explain_covers_the_whole_command_not_only_its_first_batch(client: Any, orders: Any) -> None:
    await orders.insert_many([{"_id": number, "a": number % 3} for number in range(300)])

    async def explain_counts(**command: Any) -> tuple[int, int]:
        stats = (await client.shop.command("explain", command))["executionStats"]
        return stats["nReturned"], stats["totalDocsExamined"]

    # A full batch examines one extra document to find out whether it is the last batch.
    assert await explain_counts(find="orders") == (300, 301)
    assert await explain_counts(find="orders", limit=20_000, skip=50) == (250, 251)
    assert await explain_counts(find="orders", limit=150) == (150, 152)
    assert await explain_counts(find="orders", limit=5) == (5, 6)
    assert await explain_counts(count="orders") == (300, 0)
    assert await explain_counts(count="orders", query={"a": {"$gt": 0}}) == (200, 300)
    assert await explain_counts(count="orders", skip=298, limit=5) == (2, 0)
    assert await explain_counts(distinct="orders", key="a") == (3, 300)


async def test_query_planner_verbosity_does_not_run_the_whole_command(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({})
    monkeypatch.delattr(ExplainCommands, "_run_to_completion")
    told = await client.shop.command("explain", {"find": "orders"}, verbosity="queryPlanner")
    assert (told["queryPlanner"]["winningPlan"]["stage"], "executionStats" in told) == ("COLLSCAN", False)


async def test_the_sizes_of_a_collection_can_have_a_scale(client: Any, orders: Any) -> None:
    await orders.insert_one({"text": "x" * 2500})
    stats = await client.shop.command("collStats", "orders", scale=1024)
    assert [stats[name] for name in ("count", "size", "storageSize", "totalSize")] == [1, 2, 2, 2]
    assert stats["avgObjSize"] > 2500
    (of_stage,) = await (await orders.aggregate([{"$collStats": {"storageStats": {"scale": 1024}}}])).to_list()
    assert of_stage["storageStats"].items() <= stats.items()


async def test_a_filter_inside_the_first_stage_is_rejected_not_ignored(client: Any, orders: Any) -> None:
    await orders.insert_one({})
    for place, name in ((orders, "$collStats"), (orders, "$changeStream"), (client.admin, "$currentOp")):
        with pytest.raises(OperationFailure) as refused:
            await place.aggregate([{name: {}, "$match": {"a": 1}}])
        assert error_code(refused) == 40323


async def test_older_clients_can_count_through_coll_stats(client: Any, orders: Any) -> None:
    await orders.insert_many([{}, {}])
    count = [{"$collStats": {"count": {}}}, {"$group": {"_id": 1, "n": {"$sum": "$count"}}}]
    assert await (await orders.aggregate(count)).to_list() == [{"_id": 1, "n": 2}]
    for name in ("collStats", "collstats"):
        assert (await client.shop.command(name, "orders"))["count"] == 2
    with pytest.raises(OperationFailure) as refused:
        await client.shop.nothing.aggregate(count)
    assert error_code(refused) == 26


async def test_databases_and_collections_are_listed_and_dropped(client: Any) -> None:
    await client.shop.orders.insert_one({"a": 1})
    await client.shop.create_collection("items")
    assert await client.list_database_names() == ["shop"]
    assert await client.shop.list_collection_names() == ["items", "orders"]
    assert await client.shop.list_collection_names(filter={"name": "items"}) == ["items"]
    await client.shop.drop_collection("items")
    assert await client.shop.list_collection_names() == ["orders"]
    await client.drop_database("shop")
    assert await client.list_database_names() == []


async def test_list_databases_succeeds_if_one_is_dropped_concurrently(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("bank", "shop"):
        await client[name].orders.insert_one({"a": 1})
    collections = Database.list_collections

    async def drop_first(database: Database, request: Request, name: str) -> Any:
        if name == "bank":
            await database.drop_database(database.build_internal_request(request), name)
        return await collections(database, request, name)

    monkeypatch.setattr(Database, "list_collections", drop_first)
    assert [info["name"] for info in await (await client.list_databases()).to_list()] == ["shop"]


async def test_the_total_size_is_that_of_the_databases_that_are_listed(client: Any) -> None:
    for name in ("bank", "shop"):
        await client[name].orders.insert_one({"_id": 1})
    listed = await client.admin.command("listDatabases", filter={"name": "shop"})
    assert [info["sizeOnDisk"] for info in listed["databases"]] == [listed["totalSize"]]


async def test_the_filter_of_older_drivers_excludes_system_collections(client: Any) -> None:
    for name in ("items", "system.items"):
        await client.shop.create_collection(name, check_exists=False)
    without = {"name": {"$regex": r"^(?!system\.)"}}
    assert await client.shop.list_collection_names(filter=without) == ["items"]


async def test_a_write_concern_above_the_node_count_is_an_error(orders: Any) -> None:
    assert (await orders.with_options(write_concern=WriteConcern(1)).insert_one({"_id": 1})).acknowledged
    with pytest.raises(WriteConcernError) as refused:
        await orders.with_options(write_concern=WriteConcern(2)).insert_one({"_id": 2})
    assert refused.value.code == 100
    assert await orders.count_documents({}) == 2


async def test_the_natural_order_is_id_order(orders: Any) -> None:
    await orders.insert_many([{"_id": number} for number in range(3)])
    assert await orders.find().sort("$natural", -1).to_list() == [{"_id": 2}, {"_id": 1}, {"_id": 0}]


async def test_a_schema_rejects_an_invalid_document(client: Any) -> None:
    rules = {"$jsonSchema": {"required": ["qty"], "properties": {"qty": {"bsonType": "int", "minimum": 1}}}}
    items = await client.shop.create_collection("items", validator=rules)
    await items.insert_one({"qty": 1})
    with pytest.raises(WriteError) as refused:
        await items.insert_one({"qty": 0})
    assert refused.value.code == 121
    await client.shop.command("collMod", "items", validator=rules, validationAction="warn")
    await items.insert_one({"qty": 0})
    options = (await items.options()) | {"validator": rules}
    assert options == {"validator": rules, "validationLevel": "strict", "validationAction": "warn"}
    await client.shop.command("collMod", "items", validator={})
    assert await items.options() == {}


async def test_a_schema_round_trips_with_its_bson_types(client: Any) -> None:
    rules = {"$jsonSchema": {"properties": {"owner": {"enum": [bson.ObjectId(b"0123456789ab")]}}}}
    items = await client.shop.create_collection("items", validator=rules)
    assert (await items.options())["validator"] == rules
    assert (await client.shop.command("create", "items", validator=rules))["ok"]


@pytest.mark.usual_cases(6)
@pytest.mark.parametrize("absent", UNSUPPORTED_OPTIONS, ids=lambda absent: absent.options[0])
async def test_an_unsupported_option_is_rejected_with_a_reason(
    client: Any, orders: Any, absent: UnsupportedOptionGroup
) -> None:
    await orders.insert_one({"_id": 1})
    needed = {
        "aggregate": {"pipeline": [], "cursor": {}},
        "createUser": {"pwd": "correct horse", "roles": [{"role": "root", "db": "admin"}]},
        "updateUser": {"pwd": "correct horse"},
        "createRole": {"privileges": [], "roles": []},
        "updateRole": {"privileges": [], "roles": []},
        "profile": {"profile": 0},
        "dataSize": {"dataSize": "shop.orders"},
    }.get(absent.command, {})
    if absent.command == "updateRole":
        await client.shop.command("createRole", "orders", **needed)
    reason = absent.reason.replace("`", "")
    for option in absent.options:
        body = {absent.command: "orders", **needed, option: 1}
        with pytest.raises(OperationFailure, match=re.escape(f"{option}: {reason[:20]}")) as refused:
            await client.shop.command(body)
        assert refused.value.code == 72
        response = await client.shop.command(body | {option: {} if option == "filter" else False}, check=False)
        # Creating a user to update would lock the cluster, so updateUser is expected to fail with UserNotFound.
        assert (response["ok"], response.get("code")) == ((0, 11) if absent.command == "updateUser" else (1, None))


@pytest.mark.parametrize(
    "command",
    [
        {"find": "orders", "limit": float("nan")},
        {"find": "orders", "batchSize": float("-inf")},
        {"aggregate": "orders", "pipeline": [], "cursor": 1},
        {"aggregate": "orders", "pipeline": [{"$changeStream": {"fullDocument": []}}]},
        {"bulkWrite": 1, "ops": [{"insert": 0, "document": {}}], "nsInfo": [{"ns": "shop.orders"}], "cursor": "x"},
        {"insert": "orders", "documents": [{}], "writeConcern": {"w": float("nan")}},
        {"create": "items", "validationAction": {}},
        {"explain": {}},
        {"getMore": bson.Int64(1), "autocommit": False, "txnNumber": bson.Int64(1), "startTransaction": True},
    ],
    ids="-".join,
)
async def test_an_option_of_the_wrong_type_fails_only_its_command(client: Any, command: Any) -> None:
    with pytest.raises(OperationFailure):
        await client.shop.command(command)


async def test_an_unsupported_command_is_rejected_with_an_alternative(client: Any) -> None:
    with pytest.raises(OperationFailure, match="'mapReduce'; use aggregate"):
        await client.shop.command("mapReduce", "orders")


@pytest.mark.usual_cases(6)
@pytest.mark.parametrize("name", sorted(IGNORED_OPTIONS))
async def test_an_option_that_changes_nothing_is_accepted(client: Any, orders: Any, name: str) -> None:
    await orders.insert_one({"_id": 1})
    command = next(iter(IGNORED_OPTIONS[name].commands), "count")
    arguments = {"explain": {"count": "orders"}, "listCollections": 1, "listDatabases": 1, "dbStats": 1}
    arguments |= {"create": "items", "renameCollection": "shop.orders", "shardCollection": "shop.orders"}
    more = {
        "aggregate": {"pipeline": [], "cursor": {}},
        "createIndexes": {"indexes": [{"key": {"a": 1}, "name": "a"}]},
        "insert": {"documents": [{}]},
        "renameCollection": {"to": "shop.items"},
        "shardCollection": {"key": {"_id": "hashed"}},
    }
    values = {
        "changeStreamPreAndPostImages": {"enabled": True},
        "idIndex": {"key": {"_id": 1}, "name": "_id_"},
        "indexOptionDefaults": {"storageEngine": {"wiredTiger": {}}},
        "storageEngine": {"wiredTiger": {}},
    }
    database = client.admin if command in ("listDatabases", "renameCollection", "shardCollection") else client.shop
    body = {command: arguments.get(command, "orders"), **more.get(command, {}), name: values.get(name, True)}
    assert (await database.command(body))["ok"] == 1


@pytest.mark.usual_cases(6)
@pytest.mark.parametrize(
    ("name", "fields", "number"),
    [
        ("mapReduce", {}, 59),
        ("find", {"nonsense": 1}, 40415),
        ("find", {"filter": {"$nonsense": 1}}, 2),
        ("find", {"collation": {"locale": "de", "strength": 7}}, 2),
        ("find", {"collation": {"locale": "de", "numericOrdering": 1}}, 14),
        ("createIndexes", {"indexes": [{"key": {"a": 1}, "name": "a", "collation": {"locale": "xx"}}]}, 2),
        ("find", {"limit": -1}, 2),
        ("find", {"limit": "1"}, 14),
        ("find", {"tailable": True, "readConcern": {"level": "snapshot"}}, 72),
        ("count", {"readConcern": {"level": "snapshot"}}, 72),
        ("find", {"bypassDocumentValidation": True, "fields": {}}, 40415),
        ("insert", {"documents": [{}], "writeConcern": {"w": "two-sites"}}, 79),
        ("create", {"capped": True}, 72),
        ("create", {"size": 4096}, 72),
        ("collMod", {}, 26),
        ("insert", {}, 40414),
        ("bulkWrite", {"ops": [{"insert": 1, "document": {}}], "nsInfo": [{"ns": "shop.orders"}]}, 2),
        ("bulkWrite", {"ops": [{"upsert": 0}], "nsInfo": [{"ns": "shop.orders"}]}, 40415),
        ("bulkWrite", {"ops": [{}], "nsInfo": [{"ns": "shop.orders"}]}, 2),
        ("bulkWrite", {"ops": [], "nsInfo": [{"ns": "shop"}]}, 73),
        ("aggregate", {"pipeline": 1, "cursor": {}}, 14),
        ("aggregate", {"pipeline": [{"$nonsense": 1}], "cursor": {}}, 40324),
        ("aggregate", {"pipeline": [{"$sort": {"$natural": 1}}], "cursor": {}}, 16410),
        ("findAndModify", {}, 9),
        ("createIndexes", {"indexes": [{"key": {"a": "geoHaystack"}, "name": "a"}]}, 67),
        ("createIndexes", {"indexes": [{"key": {"$**": 1}, "name": "a", "unique": True}]}, 67),
        ("createIndexes", {"indexes": [{"key": {"a": None}, "name": "a"}]}, 67),
    ],
)
async def test_a_failing_command_has_the_mongodb_error_code(
    client: Any, name: str, fields: dict[str, Any], number: int
) -> None:
    with pytest.raises(OperationFailure) as refused:
        await client.shop.command(name, "orders", **fields)
    assert error_code(refused) == number


@pytest.mark.parametrize(
    ("database", "collection"), [("shop", "x" * 251), ("shop", "$x"), ("shop", ""), ("a\n", "orders")]
)
async def test_an_invalid_name_has_the_invalid_namespace_code(client: Any, database: str, collection: str) -> None:
    for command in ({"find": collection}, {"insert": collection, "documents": [{}]}):
        with pytest.raises(OperationFailure) as refused:
            await client[database].command(command)
        assert error_code(refused) == 73


async def test_documents_that_cannot_be_stored_are_identified_in_the_error(orders: Any) -> None:
    scoped = bson.Code("f()", {"x": 1})
    with pytest.raises(WriteError, match=r"with a scope cannot be stored \(at /a/0\)"):
        await orders.insert_one({"a": [scoped]})
    with pytest.raises(BulkWriteError) as refused:
        await orders.insert_many([{"_id": 1}, {"_id": 2, "a": scoped}, {"_id": 3}])
    assert (refused.value.details["nInserted"], refused.value.details["writeErrors"][0]["index"]) == (1, 1)
    with pytest.raises(BulkWriteError) as refused:
        await orders.insert_many([{"_id": 1}, {"_id": 2, "a": scoped}, {"_id": 3}], ordered=False)
    assert refused.value.details["nInserted"] == 1
    assert [error["index"] for error in refused.value.details["writeErrors"]] == [0, 1]


async def test_a_locked_cluster_rejects_unauthenticated_commands(
    client: Any, orders: Any, world: InProcessCluster
) -> None:
    from raftdoc.auth.accounts import UserChange

    await orders.insert_one({"a": 1})
    change = UserChange(password="correct horse", roles=("root",))
    await world.database("n1").accounts.set_user(world.request(), "ada", change, must_exist=False)
    await client.admin.command("ping")
    for command in (
        {"find": "orders"},
        {"insert": "orders", "documents": [{}]},
        {"listCollections": 1},
        {"drop": "orders"},
    ):
        with pytest.raises(OperationFailure) as refused:
            await client.shop.command(command)
        assert error_code(refused) == 13


async def test_writes_to_a_database_being_restored_are_rejected(client: Any, world: InProcessCluster) -> None:
    await world.create("shop")
    await world.database("n1").record_restore(world.request(), "shop", {"of": "it"}, None)
    bulk = {"bulkWrite": 1, "ops": [{"insert": 0, "document": {"_id": 1}}], "nsInfo": [{"ns": "shop.orders"}]}
    rename = {"renameCollection": "shop.orders", "to": "shop.x"}
    for database, command in ((client.shop, {"drop": "orders"}), (client.admin, bulk), (client.admin, rename)):
        with pytest.raises(OperationFailure, match="does not have all its documents yet"):
            await database.command(command)


async def test_an_update_many_that_fails_on_one_document_reports_what_it_changed(client: Any, orders: Any) -> None:
    await orders.insert_many([{"_id": 1, "qty": 0}, {"_id": 2, "qty": "none"}, {"_id": 3, "qty": 0}])
    more, told = {"$inc": {"qty": 1}}, "1 documents did not take the update, 1 were changed"
    with pytest.raises(WriteError, match=told):
        await orders.update_many({}, more)
    with pytest.raises(ClientBulkWriteException) as failed:
        await client.bulk_write([UpdateMany({}, more, namespace="shop.orders")])
    (error,) = failed.value.write_errors
    assert (error["code"], error["n"], error["nModified"]) == (14, 2, 1)
    assert told in error["errmsg"]
    assert [document["qty"] async for document in orders.find({})] == [2, "none", 0]
