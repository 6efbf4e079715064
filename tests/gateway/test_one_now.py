"""`$$NOW` has the same value in all shards, batches and stages of a request."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import nullcontext
from datetime import timedelta
from itertools import count
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import ClientSession
from pymongo import DeleteOne, UpdateMany, UpdateOne
from pymongo.errors import OperationFailure, WriteError

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.database.rpcs import GET
from raftdoc.node.node import Node
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.rpc.encoding import decode_call, encode_call
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

STAMP = {"$set": {"at": "$$NOW"}}


@pytest_asyncio.fixture(params=[1, 3])
async def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    """A node whose clock returns a different time on every call."""
    ticks, time_ms = count(), Node.time_ms
    monkeypatch.setattr(Node, "time_ms", lambda node: time_ms(node) + next(ticks))
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": request.param})
        items = [(id, b'{"_id":%d}' % id) for id in range(12)]
        await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
        yield world


async def test_update_many_uses_the_same_now_for_all_documents(orders: Any) -> None:
    assert (await orders.update_many({}, [STAMP])).modified_count == 12
    assert len(await orders.distinct("at")) == 1


async def test_all_batches_of_a_find_use_the_same_now(orders: Any) -> None:
    found = await orders.find({}, {"at": "$$NOW", "let": "$$t"}, batch_size=5, let={"t": "$$NOW"}).to_list()
    assert len({each[name] for each in found for name in ("at", "let")}) == 1


async def test_merge_uses_the_same_now_for_new_and_matched_documents(orders: Any) -> None:
    merge = {"$merge": {"into": "orders", "whenMatched": [STAMP]}}
    await orders.aggregate([{"$set": {"_id": {"$add": ["$_id", 6]}}}, STAMP, merge])
    assert await orders.count_documents({"at": {"$exists": True}}) == 12
    assert len(await orders.distinct("at")) == 1


@pytest.mark.parametrize("is_in_transaction", [False, True])
async def test_all_statements_of_a_command_use_the_same_now(client: Any, orders: Any, is_in_transaction: bool) -> None:
    is_now = {"$expr": {"$eq": ["$at", "$$NOW"]}}
    namespace = orders.full_name
    operations = [
        UpdateOne({"_id": 0}, [STAMP], namespace=namespace),
        UpdateOne({"at": None}, [STAMP], namespace=namespace),
        DeleteOne(is_now, namespace=namespace),
        UpdateMany({"at": None, "$expr": {"$eq": ["$$t", "$$NOW"]}}, [STAMP], namespace=namespace),
    ]
    async with (
        client.start_session() as session,
        await session.start_transaction() if is_in_transaction else nullcontext(),
    ):
        await client.bulk_write(operations, let={"t": "$$NOW"}, session=session)
    assert await orders.count_documents({"at": {"$ne": None}}) == await orders.count_documents({}) == 11
    assert len(await orders.distinct("at")) == 1
    await orders.bulk_write([UpdateOne({"_id": id}, [STAMP]) for id in range(12)])
    assert len(await orders.distinct("at")) == 1


@pytest.mark.parametrize("sort", [None, {"n": 1}])
async def test_all_pages_of_an_http_query_use_the_same_now(world: InProcessCluster, sort: Any) -> None:
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.port}/v1/dbs/shop/collections/orders/query"
    body, times = {"projection": {"at": "$$NOW"}, "sort": sort, "limit": 4}, []
    async with ClientSession() as http:
        for _ in range(3):
            async with http.post(url, json=body) as response:
                page = await response.json()
            times += [each["at"] for each in page["documents"]]
            body["cursor"] = page["cursor"]
    await server.close(drain_s=5)
    assert times == times[:1] * 12


def test_request_time_is_forwarded_to_other_nodes() -> None:
    call = encode_call(GET, "shop", ("orders", "a"), Request(0, RequestReport(), now_ms=7))
    assert decode_call(call, {GET.name: GET}, 0).request.now_ms == 7


@pytest.mark.parametrize("is_unique", [False, True])
@pytest.mark.parametrize("stamp", [[STAMP], {"$currentDate": {"at": True}}], ids=["now", "current_date"])
async def test_a_validator_sees_the_time_that_an_update_stores(client: Any, stamp: Any, is_unique: bool) -> None:
    posts = await client.shop.create_collection("posts", validator={"$expr": {"$eq": ["$at", "$$NOW"]}})
    await posts.create_index("n", unique=is_unique)
    for filter_ in ({"_id": 1, "n": 1}, {"n": 2}, {"n": 3, "wide": [0] * 50_000}):
        assert (await posts.update_one(filter_, stamp, upsert=True)).upserted_id is not None
    async for post in posts.find({}, {"_id": 1}):
        await posts.update_one(post, stamp)
    await posts.update_one({"n": 2}, stamp)
    await posts.update_many({}, stamp)
    await posts.find_one_and_update({}, stamp, sort={"n": 1})
    await posts.bulk_write([UpdateOne({"_id": 1}, stamp), UpdateOne({"n": 2}, stamp), UpdateMany({}, stamp)])
    await posts.aggregate([STAMP, {"$merge": "posts"}])
    await posts.aggregate([STAMP, {"$out": "posts"}])
    earlier = (await posts.find_one({"_id": 1}))["at"] - timedelta(hours=1)
    with pytest.raises(WriteError, match="validat"):
        await posts.update_one({"_id": 1}, [{"$set": {"at": earlier, "seen": "$$NOW"}}])


async def insert_and_commit(collection: Any, document: Any, session: Any) -> None:
    await collection.insert_one(document, session=session)
    await session.commit_transaction()


@pytest.mark.parametrize("stamp", [[STAMP], {"$currentDate": {"at": True}}], ids=["now", "current_date"])
async def test_a_validator_sees_the_time_of_each_statement_of_a_transaction(client: Any, stamp: Any) -> None:
    posts = await client.shop.create_collection("posts", validator={"$expr": {"$eq": ["$at", "$$NOW"]}})
    async with client.start_session() as session:
        async with await session.start_transaction():
            for id in range(3):
                await posts.update_one({"_id": id}, stamp, upsert=True, session=session)
        times = await posts.distinct("at")
        assert len(times) == 3
        await session.start_transaction()
        await posts.update_one({"_id": 3}, stamp, upsert=True, session=session)
        with pytest.raises(OperationFailure, match="validat") as rejected:
            await insert_and_commit(posts, {"at": min(times) - timedelta(hours=1)}, session)
        assert not rejected.value.has_error_label("TransientTransactionError")
