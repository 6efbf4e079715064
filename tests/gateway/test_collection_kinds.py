"""Capped collections, views, validators and time series, as a driver sees them, with one shard and with three."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from datetime import datetime
from typing import Any

import pytest
import pytest_asyncio
from bson import Timestamp
from pymongo import AsyncMongoClient, CursorType
from pymongo.errors import OperationFailure

from raftdoc.access.grants import Grant, Verb
from raftdoc.gateway.server import GatewayServer
from raftdoc.statemachine.database_machine import DatabaseMachine
from tests.database.world import InProcessCluster

from .drivers import collect_ids
from .users import PASSWORD, add_user

IDS = [5, "b", 9, 1, "a", 7]


@pytest_asyncio.fixture(params=[1, pytest.param(3, marks=pytest.mark.extended)])
async def shop(world: InProcessCluster, client: Any, request: pytest.FixtureRequest) -> Any:
    if request.param > 1:
        await world.database("n1").create_database(world.request(), "shop", {"parts": request.param})
    return client.shop


async def expect_error_code(call: Awaitable[object]) -> int | None:
    with pytest.raises(OperationFailure) as refused:
        await call
    return refused.value.code


async def test_a_capped_collection_keeps_its_newest_documents_in_insertion_order(shop: Any) -> None:
    log = await shop.create_collection("log", capped=True, size=4096, max=5)
    await log.create_index("n")
    await log.insert_many([{"_id": id, "n": -position} for position, id in enumerate(IDS)])
    await log.update_one({"_id": 9}, {"$set": {"seen": True}})
    assert await collect_ids(log.find(batch_size=2)) == await collect_ids(log.aggregate([])) == IDS[1:]
    assert await collect_ids(log.find().sort("$natural", -1).limit(2)) == [7, "a"]
    assert await collect_ids(log.find({"n": {"$gt": -3}}).sort("n")) == [9, "b"]
    await shop.command("collMod", "log", cappedMax=2)
    await log.insert_one({"_id": 0})
    assert await collect_ids(log.find()) == [7, 0]
    assert await log.options() == {"capped": True, "size": 4096, "max": 2}


async def test_a_tailable_cursor_waits_for_inserts_until_its_position_is_evicted(shop: Any) -> None:
    log = await shop.create_collection("log", capped=True, size=4096, max=3)
    await log.insert_one({"_id": 9})
    cursor = log.find({"skipped": None}, cursor_type=CursorType.TAILABLE_AWAIT).max_await_time_ms(20_000)
    assert await cursor.next() == {"_id": 9}
    waiting = asyncio.ensure_future(cursor.next())
    await log.insert_one({"_id": 5, "skipped": True})
    assert not waiting.done()
    await log.insert_one({"_id": 1})
    assert await waiting == {"_id": 1}
    await log.insert_many([{} for _ in range(5)])
    more = {"getMore": cursor.cursor_id, "collection": "log"}
    assert await expect_error_code(shop.command(more, session=cursor._session)) == 136


async def test_a_transaction_evicts_old_documents_from_a_capped_collection(client: Any, shop: Any) -> None:
    log = await shop.create_collection("log", capped=True, size=4096, max=2)
    await log.insert_many([{"_id": id} for id in IDS])
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_many([{"_id": id} for id in IDS], session=session)
        await log.insert_one({"_id": 0}, session=session)
    assert await collect_ids(log.find()) == [7, 0]


async def test_a_transaction_can_use_a_document_until_its_commit_evicts_it(client: Any, shop: Any) -> None:
    log = await shop.create_collection("log", capped=True, size=4096, max=2)
    await log.insert_many([{"_id": 1}, {"_id": 2}])
    async with client.start_session() as session, await session.start_transaction():
        await log.insert_many([{"_id": 3}, {"_id": 4}], session=session)
        assert await collect_ids(log.find(session=session)) == [1, 2, 3, 4]
        assert (await log.update_one({"_id": 1}, {"$set": {"seen": True}}, session=session)).modified_count == 1
        assert (await log.delete_one({"_id": 3}, session=session)).deleted_count == 1
    assert await collect_ids(log.find()) == [2, 4]


async def test_only_a_capped_collection_can_be_tailed(shop: Any) -> None:
    await shop.orders.insert_one({})
    assert await expect_error_code(shop.orders.find(cursor_type=CursorType.TAILABLE).next()) == 2


async def test_a_collection_is_cloned_or_converted_to_a_capped_one(client: Any) -> None:
    shop = client.shop
    for id in IDS:
        await shop.orders.insert_one({"_id": id, "text": "x" * 1000})
    await shop.command("cloneCollectionAsCapped", "orders", toCollection="newest", size=3500)
    await shop.command("convertToCapped", "orders", size=100_000)
    await shop.orders.rename("all")
    assert (await collect_ids(shop.newest.find()), await collect_ids(shop.all.find())) == (IDS[3:], IDS)


async def test_find_by_id_returns_all_documents_of_a_view_that_have_the_id(shop: Any) -> None:
    await shop.orders.insert_one({"_id": 1, "line": ["pen", "ink"]})
    lines = await shop.create_collection("lines", viewOn="orders", pipeline=[{"$unwind": "$line"}])
    expected = [{"_id": 1, "line": "pen"}, {"_id": 1, "line": "ink"}]
    assert await lines.find({"_id": 1}).to_list() == expected
    async with shop.client.start_session() as session, await session.start_transaction():
        assert await lines.find({"_id": 1}, session=session).to_list() == expected


async def test_a_view_is_read_like_a_collection_also_through_views_and_joins(shop: Any) -> None:
    await shop.orders.insert_many([{"_id": n, "next": n + 1, "secret": 1} for n in range(6)])
    await shop.create_collection("open", viewOn="orders", pipeline=[{"$unset": "secret"}])
    low = await shop.create_collection("low", viewOn="open", pipeline=[{"$match": {"_id": {"$lt": 3}}}])
    assert await collect_ids(low.find({"secret": None}, batch_size=1).sort("_id", -1)) == [2, 1, 0]
    assert await low.find_one({"_id": 1}) == {"_id": 1, "next": 2}
    assert (await low.estimated_document_count(), await low.distinct("next")) == (3, [1, 2, 3])
    one = {"$match": {"_id": 0}}
    lookup = {"from": "low", "localField": "next", "foreignField": "_id", "as": "found"}
    graph = {"from": "low", "startWith": "$next", "connectFromField": "next", "connectToField": "_id", "as": "found"}
    for stage, wanted in (({"$lookup": lookup}, [1]), ({"$graphLookup": graph}, [1, 2])):
        (joined,) = await (await shop.orders.aggregate([one, stage])).to_list()
        assert sorted(joined["found"], key=str) == [{"_id": id, "next": id + 1} for id in wanted]
    assert sorted(await collect_ids(shop.orders.aggregate([one, {"$unionWith": "low"}]))) == [0, 0, 1, 2]
    await shop.command("collMod", "low", viewOn="orders", pipeline=[one])
    assert await low.find().to_list() == [{"_id": 0, "next": 1, "secret": 1}]
    assert sorted(await shop.list_collection_names(filter={"type": "view"})) == ["low", "open"]


@pytest.mark.parametrize("keeps_order", [False, True])
async def test_natural_order_of_a_view_is_the_direction_in_which_its_source_is_read(
    shop: Any, keeps_order: bool
) -> None:
    await shop.command("create", "orders", insertionOrder=keeps_order)
    await shop.orders.insert_many([{"_id": n} for n in (3, 1, 2, 5, 4)])
    await shop.create_collection("open", viewOn="orders", pipeline=[{"$match": {"_id": {"$ne": 2}}}])
    view = await shop.create_collection("renamed", viewOn="open", pipeline=[{"$set": {"n": "$_id"}}])
    backwards, some = [4, 5, 1] if keeps_order else [5, 4, 1], {"n": {"$ne": 3}}
    assert await collect_ids(view.find(some).sort("$natural", 1)) == backwards[::-1]
    assert await collect_ids(view.find(some, batch_size=1).sort("$natural", -1)) == backwards
    assert await collect_ids(view.find(some).hint([("$natural", -1)]).skip(1).limit(1)) == backwards[1:2]
    assert await collect_ids(view.aggregate([{"$match": some}], hint={"$natural": -1})) == backwards


async def test_a_view_is_read_only_and_cannot_be_cyclic(shop: Any) -> None:
    await shop.orders.insert_one({"_id": 1})
    view = await shop.create_collection("view", viewOn="orders")
    await shop.create_collection("outer", viewOn="view")
    for call in (view.insert_one({}), view.delete_one({"_id": 1}), view.create_index("n"), view.index_information()):
        assert await expect_error_code(call) == 166
    assert await expect_error_code(view.watch()) == 166
    assert (
        await expect_error_code(shop.command("collMod", "view", viewOn="orders", pipeline=[{"$unionWith": "outer"}]))
        == 5
    )
    await view.drop()
    assert (await collect_ids(shop.outer.find()), await collect_ids(shop.orders.find())) == ([], [1])


async def test_a_transaction_sees_its_own_writes_through_a_view(client: Any, shop: Any) -> None:
    await shop.orders.insert_one({"_id": 1, "n": 1})
    view = await shop.create_collection("view", viewOn="orders", pipeline=[{"$match": {"n": 1}}])
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_one({"_id": 2, "n": 1}, session=session)
        assert sorted(await collect_ids(view.find(session=session))) == [1, 2]


async def test_views_and_validation_bypass_give_a_user_no_extra_rights(
    world: InProcessCluster, gateway: GatewayServer, shop: Any
) -> None:
    await shop.create_collection("orders", validator={"a": {"$exists": True}})
    for name in ("orders", "secrets"):
        await shop[name].insert_many([{"_id": 1, "a": 1}, {"_id": 2, "a": 2}])
        await shop.create_collection(f"all_{name}", viewOn=name, pipeline=[{"$set": {"a": 1}}])
    grants = [Grant("shop", name, {Verb.READ: None}) for name in ("all_orders", "all_secrets")]
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=(*grants, Grant("shop", "orders", {Verb.READ: {"a": 1}, Verb.WRITE: None})))
    async with AsyncMongoClient[Any]("127.0.0.1", gateway.port, username="bob", password=PASSWORD) as bob:
        assert await collect_ids(bob.shop.all_orders.find()) == [1]
        assert await collect_ids(bob.shop.orders.aggregate([{"$unionWith": "all_orders"}])) == [1, 1]
        assert await expect_error_code(bob.shop.all_secrets.find_one()) == 13
        assert await expect_error_code(bob.shop.orders.aggregate([{"$unionWith": "all_secrets"}])) == 13
        assert await expect_error_code(bob.shop.orders.insert_one({}, bypass_document_validation=True)) == 13


async def test_a_validator_applies_unless_bypassed_or_the_document_was_already_invalid(shop: Any) -> None:
    validator = {"$expr": {"$lte": ["$low", "$high"]}, "$or": [{"$jsonSchema": {"required": ["low"]}}]}
    spans = await shop.create_collection("spans", validator=validator, validationLevel="moderate")
    await spans.insert_one({"_id": 1, "low": 1, "high": 2})
    assert await expect_error_code(spans.insert_one({"high": 2})) == 121
    assert await expect_error_code(spans.update_one({"_id": 1}, {"$inc": {"low": 5}})) == 121
    await spans.update_one({"_id": 1}, {"$inc": {"low": 5}}, bypass_document_validation=True)
    await spans.update_one({"_id": 1}, {"$inc": {"low": 5}})
    assert await spans.find().to_list() == [{"_id": 1, "low": 11, "high": 2}]
    assert (await spans.options())["validator"] == validator


async def test_a_nondeterministic_validator_is_rejected(client: Any) -> None:
    for expression in ({"$rand": {}}, {"$hour": {"date": "$at", "timezone": "Europe/Rome"}}, {"$sin": "$n"}):
        assert (
            await expect_error_code(client.shop.create_collection("c", validator={"$expr": {"$gt": [expression, 0]}}))
            == 2
        )
    assert await expect_error_code(client.shop.create_collection("c", validator={"s": {"$regex": r"(a)\1"}})) == 2


async def test_a_time_series_requires_its_time_field_and_expires_by_it(world: InProcessCluster, shop: Any) -> None:
    series = await shop.create_collection("series", timeseries={"timeField": "at", "metaField": "of"})
    assert await expect_error_code(series.insert_one({"at": "today"})) == 2
    await series.insert_many([{"_id": 1, "at": datetime(1960, 1, 1)}, {"_id": 2, "at": datetime(2200, 1, 1)}])
    await shop.command("collMod", "series", expireAfterSeconds=60)
    assert (await series.options())["expireAfterSeconds"] == 60
    assert [*await series.index_information()] == ["of_1_at_1"]
    machines = [each.machine for each in world.node("n1").replicas.values()]
    shards = [each for each in machines if isinstance(each, DatabaseMachine)]
    await world.wait_until("one expires", lambda: sum([c.document_count for m in shards for c in m.collections()]) == 1)
    assert await collect_ids(series.find()) == [2]


async def test_every_write_to_a_time_series_sorts_the_fields_of_its_meta_field(shop: Any) -> None:
    for _ in range(2):
        series = await shop.create_collection(
            "series", timeseries={"timeField": "at", "metaField": "of"}, check_exists=False
        )
    fixed = {"mark": Timestamp(5, 1)}
    sent, stored = {"z": [{"y": 1, "x": 2}], **fixed}, {**fixed, "z": [{"x": 2, "y": 1}]}
    reading = {"at": datetime(2200, 1, 1), "of": sent, "other": sent}
    await series.insert_one({"_id": 1, **reading})
    await series.insert_many([{"_id": id, **reading} for id in (2, 3, 4)])
    assert (await series.replace_one({"_id": 2}, reading)).modified_count == 0
    await series.update_one({"_id": 3}, [{"$set": {"of": {"$literal": sent}}}])
    for id in (4, 5):
        returned = await series.find_one_and_update({"_id": id}, {"$set": reading}, upsert=True, return_document=True)
        assert repr(returned["of"]) == repr(stored)
    async with shop.client.start_session() as session, await session.start_transaction():
        await series.insert_many([{"_id": id, **reading} for id in range(6, 10)], session=session)
        assert len(await series.distinct("of", session=session)) == 1
    assert await series.count_documents({"of": stored, "other": sent}) == 9


async def test_a_time_series_without_sorted_meta_keeps_its_order_when_it_is_created_again(
    world: InProcessCluster, shop: Any
) -> None:
    await shop.orders.insert_one({})
    options: dict[str, object] = {"time_series": {"time_field": "at", "meta_field": "of"}}
    for given in (options | {"sorted_meta": False}, options):
        await world.database("n1").create_collection(world.request(), "shop", "series", given)
    await shop.series.insert_one({"at": datetime(2200, 1, 1), "of": {"b": 1, "a": 1}})
    assert [*(await shop.series.find_one())["of"]] == ["b", "a"]


async def test_a_meta_field_that_is_the_shard_key_must_be_written_in_order(world: InProcessCluster, shop: Any) -> None:
    await shop.orders.insert_one({})
    options: dict[str, object] = {"time_series": {"time_field": "at", "meta_field": "of"}, "shard_key": "of"}
    await world.database("n1").create_collection(world.request(), "shop", "series", options)
    await shop.series.insert_one({"at": datetime(2200, 1, 1), "of": {"a": 1, "b": 1}})
    with pytest.raises(OperationFailure, match="order of their names"):
        await shop.series.insert_one({"at": datetime(2200, 1, 1), "of": {"b": 1, "a": 1}})


async def test_a_validator_follows_the_default_collation_in_every_shard(shop: Any) -> None:
    collation = {"locale": "en", "strength": 2}
    users = await shop.create_collection("users", collation=collation, validator={"role": "user"})
    await users.insert_many([{"_id": id, "role": "User"} for id in IDS])
    assert await expect_error_code(users.insert_one({"role": "admin"})) == 121
    await users.aggregate([{"$set": {"role": "USER"}}, {"$out": "users"}])
    assert await users.distinct("role") == ["USER"]


async def test_out_creates_a_time_series_and_does_not_replace_other_collection_kinds(shop: Any) -> None:
    def run_out(name: str, **options: Any) -> Any:
        return shop.orders.aggregate([{"$out": {"db": "shop", "coll": name, **options}}])

    await shop.orders.insert_one({"_id": 1, "at": datetime(2020, 1, 1)})
    await shop.create_collection("log", capped=True, size=4096)
    await shop.create_collection("view", viewOn="orders")
    for _ in range(2):
        await run_out("series", timeseries={"timeField": "at"})
    assert (await collect_ids(shop.series.find()), (await shop.series.options())["timeseries"]["timeField"]) == (
        [1],
        "at",
    )
    assert await expect_error_code(run_out("series", timeseries={"timeField": "other"})) == 7406103
    assert (await expect_error_code(run_out("log")), await expect_error_code(run_out("view"))) == (17152, 166)


async def test_a_null_field_of_a_lookup_in_a_view_counts_as_missing(client: Any) -> None:
    await client.shop.orders.insert_one({"_id": 1})
    join = {"from": "orders", "localField": "_id", "foreignField": "_id", "as": "same", "through": None}
    view = await client.shop.create_collection("view", viewOn="orders", pipeline=[{"$lookup": join}])
    assert await view.find().to_list() == [{"_id": 1, "same": [{"_id": 1}]}]
