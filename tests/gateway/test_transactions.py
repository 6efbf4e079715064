"""Driver transactions: atomic, isolated, and applied exactly once."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from random import Random
from typing import Any
from uuid import UUID

import bson
import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient, DeleteOne, InsertOne, UpdateOne
from pymongo.errors import BulkWriteError, ClientBulkWriteException, DuplicateKeyError, OperationFailure

from raftdoc.access.grants import Grant, Verb, parse_grants
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.database.interactive import transaction as transaction_state
from raftdoc.database.interactive import write_conflicts
from raftdoc.errors import DeadlineExceeded, DiskFull, KeyReused, OutcomeUnknown, OverBudget, RaftdocError
from raftdoc.gateway.commands.commits import CommitCommands
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions import open_transactions as transactions
from raftdoc.limits import MIB, NS_PER_MS, REQUEST_TIMEOUT_MS
from raftdoc.node.parser import InputParser
from raftdoc.statemachine.commands.ops import decode
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.transactions import transaction_limits
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .users import PASSWORD, add_user
from .wire import WireClient

SESSION = {"id": bson.Binary(UUID(int=7).bytes, 4)}
TRANSIENT = "TransientTransactionError"
MANY = 32


def patch_transaction_limits(monkeypatch: pytest.MonkeyPatch, **limits: int) -> None:
    """Lower the limits in every module that has imported them."""
    usual = transaction_limits.LARGE_LIMITS
    for name, module in [*sys.modules.items()]:
        if name.startswith("raftdoc.") and vars(module).get("LARGE_LIMITS") is usual:
            monkeypatch.setattr(module, "LARGE_LIMITS", usual._replace(**limits))


@pytest_asyncio.fixture
async def shop(client: Any) -> Any:
    await client.shop.stock.insert_many([{"_id": "ink", "qty": 3}, {"_id": "pen", "qty": 5}])
    return client.shop


async def test_a_transaction_sees_its_own_writes_and_nobody_else_does(client: Any, shop: Any) -> None:
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_one({"_id": 1, "sku": "ink"}, session=session)
        assert (await shop.stock.update_one({"_id": "ink"}, {"$inc": {"qty": -1}}, session=session)).modified_count == 1
        assert await shop.stock.find_one({"_id": "ink"}, session=session) == {"_id": "ink", "qty": 2}
        assert await shop.orders.count_documents({}, session=session) == 1
        assert await shop.orders.count_documents({}) == 0
    assert await shop.orders.find({}).to_list() == [{"_id": 1, "sku": "ink"}]
    assert await shop.stock.find_one({"_id": "ink"}) == {"_id": "ink", "qty": 2}


@pytest.mark.parametrize("end", ["commit_transaction", "abort_transaction"])
async def test_a_cursor_ends_with_its_transaction(client: Any, shop: Any, end: str) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.stock.insert_one({"_id": "red", "qty": 9}, session=session)
        whole, cut = [shop.stock.find({}, batch_size=1, session=session) for _ in range(2)]
        assert [each["_id"] async for each in whole] == ["ink", "pen", "red"]
        await cut.next()
        await getattr(session, end)()
        with pytest.raises(OperationFailure) as refused:
            await cut.to_list()
        assert refused.value.code == 43


@pytest.mark.parametrize("is_pipeline", [False, True])
async def test_a_cursor_from_before_a_transaction_cannot_be_read_in_it(
    client: Any, shop: Any, is_pipeline: bool
) -> None:
    async with client.start_session() as session:
        if is_pipeline:
            cursor = await shop.stock.aggregate([], batchSize=1, session=session)
        else:
            cursor = shop.stock.find({}, batch_size=1, session=session)
        await cursor.next()
        await session.start_transaction()
        await shop.stock.update_one({"_id": "pen"}, {"$inc": {"qty": -1}}, session=session)
        with pytest.raises(OperationFailure, match="opened outside") as refused:
            await cursor.to_list()
        assert refused.value.code == 50739
        with pytest.raises(OperationFailure, match="an error has ended the transaction"):
            await session.commit_transaction()


async def test_write_whose_result_cannot_be_encoded_in_a_transaction_is_not_reported_as_applied(
    world: InProcessCluster, client: Any, shop: Any
) -> None:
    """The returned document was written over HTTP, and cannot be represented in BSON."""
    await world.database("n1").create_document(world.request(), "shop", "stock", 1, b'{"_id":1,"a\\u0000":1}')
    async with client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match=r"^the document with the _id 1 "):
            await shop.stock.find_one_and_delete({"_id": 1}, session=session)
    assert await shop.stock.count_documents({"_id": 1}) == 1


async def test_current_date_returned_in_a_transaction_equals_the_stored_one(
    world: InProcessCluster, client: Any, shop: Any
) -> None:
    wall_ms = world.database("n1").wall_ms
    change = {"$currentDate": {"at": True, "log.at": {"$type": "date"}}, "$set": {"qty": 1}}
    async with client.start_session() as session, await session.start_transaction():
        told = await shop.stock.find_one_and_update({"_id": "ink"}, change, return_document=True, session=session)
        told_ms = wall_ms()
        await world.wait_until("the clock has moved", lambda: wall_ms() > told_ms)
        assert await shop.stock.find_one({"_id": "ink"}, session=session) == told
    assert await shop.stock.find_one({"_id": "ink"}) == told == {**told, "qty": 1, "log": {"at": told["at"]}}


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_pipeline_over_a_missing_collection_sees_the_writes_in_those_that_it_joins(
    world: InProcessCluster, client: Any, shop: Any, parts: int
) -> None:
    await recreate_shop(world, client, parts)
    pipeline = [{"$unionWith": "missing_too"}, {"$unionWith": "orders"}]
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_one({"_id": 1}, session=session)
        assert await (await shop.missing.aggregate(pipeline, session=session)).to_list() == [{"_id": 1}]


@pytest.mark.parametrize(("parts", "id"), [(1, 0), *[(3, id) for id in range(6)]])
@pytest.mark.usefixtures("serializable")
async def test_a_pipeline_over_a_missing_collection_conflicts_with_writes_to_those_that_it_joins(
    world: InProcessCluster, client: Any, shop: Any, parts: int, id: int
) -> None:
    await recreate_shop(world, client, parts)
    await shop.orders.insert_many([{"_id": each, "n": 0} for each in range(6)])
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": "own"}, session=session)
        joined = await shop.missing.aggregate([{"$unionWith": "orders"}], session=session)
        assert len(await joined.to_list()) == 7
        await shop.orders.update_one({"_id": id}, {"$inc": {"n": 1}})
        with pytest.raises(OperationFailure, match="WriteConflict"):
            await session.commit_transaction()


async def test_a_pipeline_over_a_missing_collection_ignores_the_default_collation_of_a_joined_one(
    client: Any, shop: Any
) -> None:
    names = await shop.create_collection("names", collation={"locale": "en", "strength": 1})
    await names.insert_many([{"_id": 1, "name": "ink"}, {"_id": 2, "name": "INK"}])
    pipeline = [{"$unionWith": "names"}, {"$match": {"name": "ink"}}]
    async with client.start_session() as session, await session.start_transaction():
        assert await (await shop.missing.aggregate(pipeline, session=session)).to_list() == [{"_id": 1, "name": "ink"}]


async def test_a_pipeline_over_a_missing_collection_needs_the_right_to_read_those_that_it_joins(
    world: InProcessCluster, gateway: GatewayServer, shop: Any
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=(Grant("shop", "missing", {Verb.READ: None}),))
    join = {"$lookup": {"from": "orders", "pipeline": [], "as": "found"}}
    bob: Any = AsyncMongoClient("127.0.0.1", gateway.port, username="bob", password=PASSWORD)
    async with bob, bob.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match=r"needs the right read in shop\.orders"):
            await bob.shop.missing.aggregate([join], session=session)


async def test_every_write_can_be_in_a_transaction(client: Any, shop: Any) -> None:
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_many([{"_id": number, "n": number} for number in range(5)], session=session)
        more = [{"$set": {"n": {"$add": ["$n", 1]}}}]
        many = await shop.orders.update_many({"n": {"$gte": 2}}, more, session=session)
        assert (many.matched_count, many.modified_count) == (3, 3)
        same = await shop.orders.update_one({"_id": 0}, {"$set": {"n": 0}}, session=session)
        assert (same.matched_count, same.modified_count) == (1, 0)
        assert (await shop.orders.delete_one({"n": 1}, session=session)).deleted_count == 1
        made = await shop.orders.update_one({"name": "x"}, {"$set": {"n": 9}}, upsert=True, session=session)
        after = await shop.orders.find_one_and_update(
            {"_id": 4}, {"$inc": {"n": 1}}, return_document=True, session=session
        )
        assert after == {"_id": 4, "n": 6}
        assert await shop.orders.find_one_and_delete({"_id": 3}, session=session) == {"_id": 3, "n": 4}
        assert await shop.orders.distinct("n", session=session) == [0, 3, 6, 9]
    assert await shop.orders.find({}).to_list() == [
        {"_id": 0, "n": 0},
        {"_id": 2, "n": 3},
        {"_id": 4, "n": 6},
        {"_id": made.upserted_id, "name": "x", "n": 9},
    ]


async def test_each_upsert_in_a_transaction_creates_a_separate_document(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        for name in ("ada", "bob"):
            await shop.people.update_one({"name": name}, {"$inc": {"n": 1}}, upsert=True, session=session)
            await shop.people.find_one_and_update({"name": name * 2}, {"$inc": {"n": 1}}, upsert=True, session=session)
        await session.commit_transaction()
    assert sorted(await shop.people.distinct("name")) == ["ada", "adaada", "bob", "bobbob"]


async def test_a_bulk_can_be_in_a_transaction(client: Any, shop: Any) -> None:
    orders = {"namespace": "shop.orders"}
    async with client.start_session() as session, await session.start_transaction():
        await client.bulk_write([InsertOne({"_id": 1}, **orders), DeleteOne({"_id": 1}, **orders)], session=session)
        await client.bulk_write([InsertOne({"_id": 2}, **orders)], session=session)
        assert await shop.orders.count_documents({}) == 0
    assert await shop.orders.find({}).to_list() == [{"_id": 2}]
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": 3}, session=session)
        with pytest.raises(ClientBulkWriteException):
            await client.bulk_write([InsertOne({}, namespace="bank.accounts")], session=session)


async def test_a_transaction_changes_only_what_its_user_may_write(
    client: Any, shop: Any, world: InProcessCluster
) -> None:
    await shop.orders.insert_many([{"_id": 1, "of": "bob"}, {"_id": 2, "of": "eve"}])
    verbs = {"read": {}, "write": {"filter": {"of": "$user.name"}}}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "verbs": verbs}]))
    host, port = await client.address
    async with AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob:
        orders = bob.shop.orders
        async with bob.start_session() as session, await session.start_transaction():
            assert (await orders.update_many({}, {"$set": {"seen": 1}}, session=session)).matched_count == 1
            await orders.update_one({"_id": 3}, {"$set": {"seen": 1}}, upsert=True, session=session)
        assert await orders.find({}).to_list() == [
            {"_id": 1, "of": "bob", "seen": 1},
            {"_id": 2, "of": "eve"},
            {"_id": 3, "of": "bob", "seen": 1},
        ]


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_user_with_a_filter_needs_no_right_to_write_what_the_transaction_only_reads(
    client: Any, shop: Any, world: InProcessCluster, parts: int
) -> None:
    await recreate_shop(world, client, parts)
    await shop.stock.insert_one({"_id": "ink"})
    own = {"filter": {"of": "$user.name"}}
    grants = [
        {"database": "shop", "collection": "stock", "verbs": {"read": {}}},
        {"database": "shop", "collection": "orders", "verbs": {"read": own, "write": own}},
    ]
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants(grants))
    host, port = await client.address
    async with AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob:
        async with bob.start_session() as session, await session.start_transaction():
            assert await bob.shop.stock.find({}, session=session).to_list() == [{"_id": "ink"}]
            await bob.shop.orders.insert_one({"_id": 1, "of": "bob"}, session=session)
        assert await bob.shop.orders.distinct("_id") == [1]


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_user_with_a_filter_can_upsert_by_its_field(client: Any, world: InProcessCluster, parts: int) -> None:
    await recreate_shop(world, client, parts)
    own = {"filter": {"of": "$user.name"}}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "verbs": {"read": own, "write": own}}]))
    host, port = await client.address
    async with AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob:
        orders, dated = bob.shop.orders, {"$currentDate": {"at": True}}
        await orders.update_one({"of": "bob", "sku": "ink"}, dated, upsert=True)
        async with bob.start_session() as session, await session.start_transaction():
            await orders.update_one({"of": "bob", "sku": "pen"}, dated, upsert=True, session=session)
        assert sorted(await orders.distinct("sku")) == ["ink", "pen"]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 3])
async def test_grant_filter_does_not_affect_the_positional_operator(
    client: Any, world: InProcessCluster, parts: int
) -> None:
    await recreate_shop(world, client, parts)
    own = {"filter": {"team": {"$elemMatch": {"user": "$user.name"}}}}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "verbs": {"read": own, "write": own}}]))
    host, port = await client.address
    async with AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob:
        orders, pay = bob.shop.orders, {"$inc": {"team.$.paid": 1}}
        await orders.insert_one({"_id": 1, "team": [{"user": "bob"}, {"user": "eve"}]})
        for eve in ({"_id": 1, "team.user": "eve"}, {"team": {"$elemMatch": {"user": "eve"}}}):
            await orders.update_one(eve, pay)
            await orders.bulk_write([UpdateOne(eve, pay), UpdateOne(eve, pay)])
            async with bob.start_session() as session, await session.start_transaction():
                await orders.update_one(eve, pay, session=session)
                await orders.update_one(eve, pay, session=session)
        assert await orders.find_one(eve, {"team.$": 1}) == {"_id": 1, "team": [{"user": "eve", "paid": 10}]}


async def test_an_aborted_transaction_leaves_nothing(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": 1}, session=session)
        await session.abort_transaction()
    assert await shop.orders.count_documents({}) == 0


@pytest.mark.usefixtures("serializable")
async def test_commit_fails_with_a_write_conflict_if_a_read_document_changed(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        ink = await shop.stock.find_one({"_id": "ink"}, session=session)
        await shop.stock.update_one({"_id": "pen"}, {"$set": {"qty": ink["qty"]}}, session=session)
        await shop.stock.update_one({"_id": "ink"}, {"$set": {"qty": 0}})
        with pytest.raises(OperationFailure) as refused:
            await session.commit_transaction()
        assert refused.value.code == 112
        assert refused.value.has_error_label(TRANSIENT)
    assert await shop.stock.find_one({"_id": "pen"}) == {"_id": "pen", "qty": 5}


@pytest.mark.usefixtures("serializable")
async def test_update_identical_to_a_concurrent_one_still_conflicts_at_commit(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit must detect this conflict itself, because a write checks only some of the earlier reads."""
    monkeypatch.setattr(write_conflicts, "RECHECKED_FILTER_BYTES_MAX", 0)
    async with client.start_session() as session:
        await session.start_transaction()
        ink = await shop.stock.find_one({"_id": "ink"}, session=session)
        await shop.stock.update_one({"_id": "ink"}, {"$inc": {"qty": 1}})
        more = {"$set": {"qty": ink["qty"] + 1}}
        assert (await shop.stock.update_one({"_id": "ink"}, more, session=session)).modified_count == 0
        with pytest.raises(OperationFailure) as refused:
            await session.commit_transaction()
        assert refused.value.has_error_label(TRANSIENT)


async def test_with_transaction_retries_until_it_commits(client: Any, shop: Any) -> None:
    runs = []

    async def buy(session: Any) -> None:
        ink = await shop.stock.find_one({"_id": "ink"}, session=session)
        runs.append(ink["qty"])
        if len(runs) < 3:
            await shop.stock.update_one({"_id": "ink"}, {"$inc": {"qty": 10}})
        await shop.stock.update_one({"_id": "ink"}, {"$set": {"qty": ink["qty"] - 1}}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(buy)
    assert runs == [3, 13, 23]
    assert await shop.stock.find_one({"_id": "ink"}) == {"_id": "ink", "qty": 22}


async def test_concurrent_commands_of_a_transaction_run_sequentially(client: Any, shop: Any) -> None:
    more = [{"$set": {"qty": {"$add": ["$qty", 1]}}}]
    async with client.start_session() as session, await session.start_transaction():
        await shop.stock.find_one({"_id": "ink"}, session=session)
        await asyncio.gather(
            *[shop.stock.update_one({"_id": "ink"}, more, session=session) for _ in range(10)],
            *[shop.people.update_one({"name": "ada"}, {"$inc": {"n": 1}}, upsert=True, session=session) for _ in "abc"],
        )
    assert await shop.stock.find_one({"_id": "ink"}) == {"_id": "ink", "qty": 13}
    assert await shop.people.find({}, {"_id": 0}).to_list() == [{"name": "ada", "n": 3}]


@pytest.mark.parametrize("then", ["read", "insert", "update"])
async def test_a_transaction_whose_write_has_become_invalid_is_retried(client: Any, shop: Any, then: str) -> None:
    run_count = 0

    async def transaction_body(session: Any) -> None:
        nonlocal run_count
        run_count += 1
        await shop.orders.insert_one({"_id": run_count}, session=session)
        if run_count == 1:
            await shop.orders.insert_one({"_id": 1, "of": "another"})
        if then == "read":
            await shop.stock.find_one({"qty": 3}, session=session)
        elif then == "insert":
            await shop.stock.insert_one({"_id": "red"}, session=session)
        else:
            await shop.stock.update_one({"_id": "ink"}, {"$inc": {"qty": 1}}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(transaction_body)
    assert await shop.orders.find({}).to_list() == [{"_id": 1, "of": "another"}, {"_id": 2}]


async def test_error_caused_by_a_stale_read_retries_the_transaction(client: Any, shop: Any) -> None:
    run_count = 0

    async def transaction_body(session: Any) -> None:
        nonlocal run_count
        run_count += 1
        known = await shop.people.find_one({"_id": "ada"}, session=session)
        if run_count == 1:
            await shop.people.insert_one({"_id": "ada"})
        if known is None:
            await shop.people.insert_one({"_id": "ada"}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(transaction_body)
    assert run_count == 2


async def test_an_error_ends_a_transaction(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": 1}, session=session)
        with pytest.raises(DuplicateKeyError) as refused:
            await shop.stock.insert_one({"_id": "ink"}, session=session)
        assert (refused.value.details or {})["keyValue"] == {"_id": "ink"}
        with pytest.raises(OperationFailure) as ended:
            await shop.orders.insert_one({"_id": 2}, session=session)
        assert ended.value.code == 251
    assert await shop.orders.count_documents({}) == 0


@pytest.mark.parametrize("goes_on", [False, True])
async def test_transaction_that_suppresses_an_error_is_not_retried(client: Any, shop: Any, goes_on: bool) -> None:
    run_count = 0

    async def transaction_body(session: Any) -> None:
        nonlocal run_count
        run_count += 1
        assert run_count == 1
        with suppress(DuplicateKeyError):
            await shop.stock.insert_one({"_id": "ink"}, session=session)
        if goes_on:
            await shop.orders.insert_one({"_id": 2}, session=session)

    async with client.start_session() as session:
        with pytest.raises(OperationFailure, match="ended the transaction: E11000 duplicate key") as refused:
            await session.with_transaction(transaction_body)
    assert refused.value.code == 251
    assert await shop.orders.count_documents({}) == 0


async def test_an_error_in_a_bulk_ends_a_transaction(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(ClientBulkWriteException):
            await client.bulk_write([InsertOne({"_id": "ink"}, namespace="shop.stock")], session=session)
        with pytest.raises(OperationFailure) as ended:
            await shop.orders.insert_one({"_id": 2}, session=session)
        assert ended.value.code == 251


@pytest.mark.parametrize("is_of_client", [False, True])
async def test_an_unordered_bulk_of_a_transaction_ends_with_its_first_error(
    client: Any, shop: Any, is_of_client: bool
) -> None:
    run_count = 0
    # An upsert that would create a second document with this _id, followed by another write.
    refused, behind = ({"_id": "ink", "qty": 99}, {"$set": {"a": 1}}, True), ({"_id": "pen"}, {"$inc": {"qty": 1}})

    async def transaction_body(session: Any) -> None:
        nonlocal run_count
        run_count += 1
        assert run_count == 1
        if is_of_client:
            writes = [UpdateOne(*each, namespace="shop.stock") for each in (refused, behind)]
            await client.bulk_write(writes, ordered=False, session=session)
        else:
            await shop.stock.bulk_write([UpdateOne(*refused), UpdateOne(*behind)], ordered=False, session=session)

    async with client.start_session() as session:
        with pytest.raises((BulkWriteError, ClientBulkWriteException)) as found:
            await session.with_transaction(transaction_body)
    errors = found.value.write_errors if is_of_client else found.value.details["writeErrors"]
    assert [(error.get("idx", error.get("index")), error["code"]) for error in errors] == [(0, 11000)]
    assert await shop.stock.find_one({"_id": "pen"}) == {"_id": "pen", "qty": 5}


@pytest.mark.usefixtures("serializable")
async def test_a_transaction_that_is_too_large_is_not_tried_again(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_transaction_limits(monkeypatch, check_count=10)
    async with client.start_session() as session:
        await session.start_transaction()
        for number in range(10):
            await shop.stock.find_one({"_id": number}, session=session)
        with pytest.raises(OperationFailure) as refused:
            await shop.stock.find_one({"_id": 10}, session=session)
        assert refused.value.code == 10334
        assert not refused.value.has_error_label(TRANSIENT)


@pytest_asyncio.fixture
async def long_one(client: Any, shop: Any) -> AsyncIterator[Any]:
    """The session of an open transaction that has made many single-document writes."""
    await shop.stock.create_index("qty")
    await shop.users.create_index("email", unique=True)
    async with client.start_session() as session:
        await session.start_transaction()
        for number in range(MANY):
            await shop.stock.insert_one({"_id": number, "qty": number}, session=session)
        yield session


async def test_commands_of_a_long_transaction_do_not_replay_all_its_writes(
    shop: Any, long_one: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, do = [], Draft.apply_command

    def record_write_count(draft: Draft, command: bytes) -> Outcome:
        counts.append(len(decode(command).writes))
        return do(draft, command)

    monkeypatch.setattr(Draft, "apply_command", record_write_count)
    await shop.stock.insert_one({"_id": MANY, "qty": 0}, session=long_one)
    await shop.stock.update_one({"_id": MANY}, {"$inc": {"qty": 7}}, session=long_one)
    assert await shop.stock.find_one({"_id": MANY}, session=long_one) == {"_id": MANY, "qty": 7}
    await shop.stock.update_one({"_id": MANY}, {"$set": {"qty": [7]}}, session=long_one)
    await shop.stock.delete_one({"_id": MANY}, session=long_one)
    # Only the array needs a trial.
    assert counts == [2]
    assert await shop.stock.count_documents({"qty": {"$lt": 3}}, session=long_one) == 3
    await long_one.commit_transaction()
    assert await shop.stock.count_documents({}) == MANY + 2


async def test_long_transaction_reports_a_duplicate_id_immediately(shop: Any, long_one: Any) -> None:
    with pytest.raises(BulkWriteError) as refused:
        await shop.stock.insert_many([{"_id": MANY}, {"_id": 1}], session=long_one)
    (error,) = refused.value.details["writeErrors"]
    assert (error["index"], error["code"], error["keyValue"]) == (1, 11000, {"_id": 1})


async def test_long_transaction_enforces_uniqueness_among_its_own_writes(shop: Any, long_one: Any) -> None:
    await shop.users.insert_one({"_id": 1, "email": "ada"}, session=long_one)
    await shop.users.delete_one({"_id": 1}, session=long_one)
    await shop.users.insert_one({"_id": 2, "email": "ada"}, session=long_one)
    assert await shop.users.find_one({"_id": 2}, session=long_one) == {"_id": 2, "email": "ada"}
    with pytest.raises(DuplicateKeyError):
        await shop.users.insert_one({"_id": 3, "email": "ada"}, session=long_one)


async def test_write_over_the_count_limit_is_rejected_before_the_commit(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_transaction_limits(monkeypatch, write_count=3)
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.stock.insert_many([{"_id": number} for number in range(3)], session=session)
        with pytest.raises(OperationFailure, match="3 writes") as refused:
            await shop.stock.insert_one({"_id": 3}, session=session)
    assert not refused.value.has_error_label(TRANSIENT)


async def test_transaction_exceeding_the_collection_limit_is_not_retried(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": 1}, session=session)
        monkeypatch.setattr("raftdoc.statemachine.database_slice.COLLECTIONS_MAX", 1)
        with pytest.raises(OperationFailure, match="10000 collections") as refused:
            await session.commit_transaction()
        assert not refused.value.has_error_label(TRANSIENT)


async def test_collections_and_indexes_can_be_made_in_a_transaction(client: Any) -> None:
    async with client.start_session() as session:
        async with await session.start_transaction():
            bills = await client.shop.create_collection("bills", session=session)
            await bills.create_index("number", unique=True, session=session)
            await bills.insert_one({"number": 1}, session=session)
            await client.shop.notes.create_index("text", session=session)
            await client.shop.notes.insert_one({"text": "a"}, session=session)
            assert await client.shop.list_collection_names() == []
        assert [*(await bills.index_information())] == ["_id_", "number_1"]
        await session.start_transaction()
        await client.shop.create_collection("more", session=session)
        with pytest.raises(DuplicateKeyError):
            await bills.insert_one({"number": 1}, session=session)
        await session.abort_transaction()
        await session.start_transaction()
        await bills.create_index("number", unique=True, session=session)
        with pytest.raises(OperationFailure, match="Cannot create new indexes on existing collection") as refused:
            await bills.create_index("customer", session=session)
        assert refused.value.code == 263
    assert await client.shop.list_collection_names() == ["bills", "notes"]
    assert await bills.count_documents({}) == await client.shop.notes.count_documents({}) == 1


@pytest.mark.parametrize("has_failed", [False, True])
async def test_create_index_in_a_transaction_does_not_accept_a_different_or_failed_index(
    world: InProcessCluster, client: Any, orders: Any, has_failed: bool
) -> None:
    await orders.insert_many([{"n": 1}, {"n": 1}])
    database = world.database("n1")
    await database.create_index(world.request(), "shop", "orders", {"fields": {"n": 1}, "unique": has_failed})
    for _ in range(1000):
        if (await database.get_index(world.request(), "shop", "orders", "n_1")).info.definition.state != "building":
            break
        await asyncio.sleep(0.01)
    async with client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure) as refused:
            await orders.create_index("n", unique=True, session=session)
    assert refused.value.code == (263 if has_failed else 86)


async def test_transaction_can_fix_a_document_that_a_building_unique_index_would_reject(
    world: InProcessCluster, client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(IndexDriver, "_start_group_task", lambda *_: None)
    await orders.insert_many([{"_id": id, "a": [1, 2], "b": [3, 4]} for id in (1, 2)])
    index = {"fields": {"a": 1, "b": 1}, "unique": True}
    await world.database("n1").create_index(world.request(), "shop", "orders", index)
    async with client.start_session() as session, await session.start_transaction():
        await orders.update_one({"_id": 1}, {"$set": {"a": 1, "b": 3}}, session=session)
        await orders.delete_one({"_id": 2}, session=session)
    assert await orders.find().to_list() == [{"_id": 1, "a": 1, "b": 3}]


async def test_transaction_that_expires_during_its_commit_is_not_reported_as_committed(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    make = CommitCommands._run_deferred_schema_changes

    async def expire_during_commit(commits: CommitCommands, *arguments: Any) -> None:
        await make(commits, *arguments)
        monkeypatch.setattr(transaction_state, "LIFETIME_S_MAX", -1)
        commits._transactions.evict_expired()

    monkeypatch.setattr(CommitCommands, "_run_deferred_schema_changes", expire_during_commit)
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.create_collection("orders", session=session)
        await shop.orders.insert_one({"_id": 1}, session=session)
        with pytest.raises(OperationFailure) as refused:
            await session.commit_transaction()
        assert refused.value.has_error_label(TRANSIENT)


@pytest.mark.parametrize("write", [InsertOne({}), UpdateOne({}, {"$inc": {"qty": 1}}), DeleteOne({})])
async def test_write_is_not_applied_standalone_if_its_transaction_expires_during_parsing(
    client: Any, shop: Any, gateway: GatewayServer, monkeypatch: pytest.MonkeyPatch, write: Any
) -> None:
    before, run = await shop.stock.find({}).to_list(), InputParser.run

    async def expire_then_parse(*arguments: Any, **options: Any) -> Any:
        gateway._dispatcher.transactions.evict_expired()
        return await run(*arguments, **options)

    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({"_id": 1}, session=session)
        monkeypatch.setattr(transaction_state, "LIFETIME_S_MAX", -1)
        monkeypatch.setattr(InputParser, "run", expire_then_parse)
        with pytest.raises(OperationFailure) as refused:
            await shop.stock.bulk_write([write], session=session)
        assert refused.value.has_error_label(TRANSIENT)
    assert await shop.stock.find({}).to_list() == before


@pytest.mark.parametrize("is_created", [False, True])
async def test_new_transaction_succeeds_after_its_database_was_dropped(client: Any, is_created: bool) -> None:
    async with client.start_session() as session:
        for _ in range(2):
            await client.drop_database("shop")
            if is_created:
                await client.shop.stock.insert_one({})
            async with await session.start_transaction():
                await client.shop.orders.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True, session=session)
    assert await client.shop.orders.find({}).to_list() == [{"_id": 1, "n": 1}]


@pytest.mark.parametrize("is_created", [False, True])
@pytest.mark.usefixtures("serializable")
async def test_transaction_is_retried_if_its_database_is_dropped_concurrently(client: Any, is_created: bool) -> None:
    run_count = 0

    async def transaction_body(session: Any) -> None:
        nonlocal run_count
        run_count += 1
        assert run_count <= 2
        await client.shop.stock.find_one({}, session=session)
        if run_count == 1:
            await client.drop_database("shop")
        await client.shop.orders.find_one({}, session=session)
        if run_count == 1 and is_created:
            await client.shop.orders.insert_one({"_id": 0})
        await client.shop.orders.insert_one({"_id": run_count}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(transaction_body)
    assert await client.shop.orders.distinct("_id") == ([0, 2] if is_created else [2])


async def test_command_not_allowed_in_a_transaction_is_rejected_without_aborting_it(client: Any, shop: Any) -> None:
    async with client.start_session() as session, await session.start_transaction():
        await shop.orders.insert_one({}, session=session)
        with pytest.raises(OperationFailure) as refused:
            await shop.command("listIndexes", "stock", session=session)
        assert refused.value.code == 263
    assert await shop.orders.count_documents({}) == 1


def bulk_insert_command(namespace: str) -> dict[str, Any]:
    return {"bulkWrite": 1, "ops": [{"insert": 0, "document": {}}], "nsInfo": [{"ns": namespace}]}


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("database", "command", "code", "reason"),
    [
        ("shop", {"aggregate": "stock", "pipeline": [{"$out": "copies"}], "cursor": {}}, 263, "out"),
        ("shop", {"aggregate": "stock", "pipeline": [{"$merge": "copies"}], "cursor": {}}, 263, "merge"),
        ("bank", {"insert": "accounts", "documents": [{}]}, 20, "one database"),
        ("admin", bulk_insert_command("bank.accounts"), 20, "one database"),
        ("shop", {"insert": "a$b", "documents": [{}]}, 73, "Invalid namespace"),
        ("admin", bulk_insert_command("shop.a$b"), 73, "Invalid namespace"),
    ],
)
async def test_write_not_allowed_in_a_transaction_aborts_it(
    client: Any, shop: Any, database: str, command: dict[str, Any], code: int, reason: str
) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.orders.insert_one({}, session=session)
        with pytest.raises(OperationFailure, match=reason) as refused:
            await client[database].command(command, session=session)
        assert refused.value.code == code
        with pytest.raises(OperationFailure, match=f"ended the transaction: .*{reason}"):
            await session.commit_transaction()
    assert await shop.list_collection_names() == ["stock"]
    assert "bank" not in await client.list_database_names()


async def test_a_transaction_that_begins_with_an_out_is_not_tried_again(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure):
            await shop.stock.aggregate([{"$out": "copies"}], session=session)
        with pytest.raises(OperationFailure) as ended:
            await session.commit_transaction()
    assert not ended.value.has_error_label(TRANSIENT)


async def test_a_transaction_continues_when_its_session_closes_a_cursor_of_another_database(
    client: Any, shop: Any
) -> None:
    await client.bank.accounts.insert_many([{}, {}, {}])
    async with client.start_session() as session:
        cursor = client.bank.accounts.find({}, batch_size=2, session=session)
        await cursor.next()
        async with await session.start_transaction():
            await shop.orders.insert_one({}, session=session)
            await cursor.close()
    assert await shop.orders.count_documents({}) == 1


@pytest_asyncio.fixture
async def wires(
    world: InProcessCluster, gateway: GatewayServer, shop: Any
) -> AsyncIterator[tuple[WireClient, WireClient]]:
    """Connections to two gateway servers that share the same database."""
    other = GatewayServer(
        world.database("n1"), GatewaySettings(), Registry(), Random(2), world.members["n1"].fatal.append
    )
    await other.start("127.0.0.1", 0)
    wires = await WireClient.open(gateway.port), await WireClient.open(other.port)
    yield wires
    for wire in wires:
        await wire.close()
    await other.close(drain_s=5)


async def begin_order_transaction(wire: WireClient, *, has_token: bool) -> dict[str, Any]:
    """Start a transaction that inserts an order, and return its commit command.

    Drivers include the recovery token in the commit only when they talk to routers.
    """
    named = {"lsid": SESSION, "txnNumber": bson.Int64(1), "autocommit": False}
    begun = await wire.command(insert="orders", documents=[{"_id": 1}], startTransaction=True, **named)
    assert begun["ok"], begun
    return {"commitTransaction": 1, **({"recoveryToken": begun["recoveryToken"]} if has_token else {}), **named}


async def recreate_shop(world: InProcessCluster, client: Any, parts: int) -> None:
    """Drop the database `shop`, and create it again with the given number of shards."""
    await client.drop_database("shop")
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("has_token", [True, False], ids=["router", "replica set"])
async def test_commit_retried_on_any_node_is_applied_once(
    world: InProcessCluster, wires: tuple[WireClient, WireClient], client: Any, shop: Any, has_token: bool, parts: int
) -> None:
    await recreate_shop(world, client, parts)
    first, second = wires
    await client.bank.accounts.insert_one({})
    commit = await begin_order_transaction(first, has_token=has_token)
    for wire in (first, first, second):
        assert (await wire.command("admin", **commit))["ok"]
    assert await shop.orders.count_documents({}) == 1


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("has_token", [True, False], ids=["router", "replica set"])
async def test_commit_reported_as_lost_by_another_node_is_never_applied(
    world: InProcessCluster, wires: tuple[WireClient, WireClient], client: Any, shop: Any, has_token: bool, parts: int
) -> None:
    await recreate_shop(world, client, parts)
    first, second = wires
    commit = await begin_order_transaction(first, has_token=has_token)
    for wire in (second, second, first):
        refused = await wire.command("admin", **commit)
        assert refused.get("errorLabels") == [TRANSIENT], refused
    assert await shop.orders.count_documents({}) == 0


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("has_token", [True, False], ids=["router", "replica set"])
@pytest.mark.parametrize("is_done", [True, False])
async def test_commit_retry_finds_its_renamed_database_though_the_old_name_is_reused(
    world: InProcessCluster,
    wires: tuple[WireClient, WireClient],
    client: Any,
    has_token: bool,
    parts: int,
    is_done: bool,
) -> None:
    await recreate_shop(world, client, parts)
    one, other = wires
    commit = await begin_order_transaction(one, has_token=has_token)
    if is_done:
        assert (await one.command("admin", **commit))["ok"]
    await world.database("n1").rename_database(world.request(), "shop", "away")
    await client.shop.notes.insert_one({})
    assert (await other.command("admin", **commit)).get("code") == (None if is_done else 251)
    await client.drop_database("shop")
    await world.database("n1").rename_database(world.request(), "away", "shop")
    assert (await one.command("admin", **commit))["ok"] == is_done
    assert await client.shop.orders.count_documents({}) == is_done


def inject_timeouts(
    monkeypatch: pytest.MonkeyPatch, world: InProcessCluster, method: str, name: str | None
) -> list[int]:
    """Make calls of `method` for the database `name` (or without a name, if None) exceed their deadline.

    Return a list that records how long each call would have waited.
    """
    database, waits_ms = world.database("n1"), []
    call = getattr(database, method)

    async def time_out(request: Any, *arguments: Any, **options: Any) -> Any:
        if next(iter(arguments), None) != name:
            return await call(request, *arguments, **options)
        waits_ms.append((request.deadline_ns - database.now_ns()) // NS_PER_MS)
        raise DeadlineExceeded("there is no leader")

    monkeypatch.setattr(database, method, time_out)
    return waits_ms


@pytest.mark.parametrize("is_done", [True, False])
async def test_a_database_without_a_leader_does_not_hide_the_commit_of_another(
    world: InProcessCluster,
    wires: tuple[WireClient, WireClient],
    client: Any,
    monkeypatch: pytest.MonkeyPatch,
    is_done: bool,
) -> None:
    one, other = wires
    await client.bank.accounts.insert_one({})
    commit = await begin_order_transaction(one, has_token=False)
    if is_done:
        assert (await one.command("admin", **commit))["ok"]
    inject_timeouts(monkeypatch, world, "commit_transaction", "bank")
    assert (await other.command("admin", **commit)).get("code") == (None if is_done else 89)


@pytest.mark.parametrize(
    ("method", "name"), [("list_records", None), ("commit_transaction", "shop"), ("get_request_status", "shop")]
)
async def test_node_that_cannot_resolve_a_commit_in_time_returns_a_retryable_error(
    world: InProcessCluster,
    wires: tuple[WireClient, WireClient],
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    name: str | None,
) -> None:
    one, other = wires
    commit = await begin_order_transaction(one, has_token=False)
    assert (await one.command("admin", **commit))["ok"]
    waits_ms = inject_timeouts(monkeypatch, world, method, name)
    assert (await other.command("admin", **commit))["code"] == 89
    assert max(waits_ms) <= REQUEST_TIMEOUT_MS


def starting_insert(id: int, number: int = 1) -> dict[str, Any]:
    """Return an insert command with `startTransaction`."""
    return {"insert": "orders", "documents": [{"_id": id}], "startTransaction": True, **transaction_fields(number)}


def transaction_fields(number: int) -> dict[str, Any]:
    return {"lsid": SESSION, "txnNumber": bson.Int64(number), "autocommit": False}


async def test_repeated_start_transaction_joins_the_same_transaction(
    wires: tuple[WireClient, WireClient], shop: Any
) -> None:
    """The Node.js driver sets it on every command until it gets a response, for example with `Promise.all`."""
    wire, _ = wires
    for id in (1, 2):
        assert (await wire.command(**starting_insert(id)))["n"] == 1
    assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["ok"]
    assert await shop.orders.distinct("_id") == [1, 2]


async def test_aborted_transaction_cannot_be_restarted_with_the_same_number(
    wires: tuple[WireClient, WireClient], shop: Any
) -> None:
    wire, _ = wires
    assert (await wire.command(**starting_insert(1)))["ok"]
    assert (await wire.command("admin", abortTransaction=1, **transaction_fields(1)))["ok"]
    assert (await wire.command(**starting_insert(2))).get("errorLabels") == [TRANSIENT]
    assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["errorLabels"] == [TRANSIENT]
    assert await shop.orders.count_documents({}) == 0


async def test_a_late_command_does_not_end_the_next_transaction_of_its_session(
    wires: tuple[WireClient, WireClient], shop: Any
) -> None:
    wire, _ = wires
    assert (await wire.command(**starting_insert(2, number=2)))["ok"]
    assert (await wire.command(**starting_insert(1))).get("code") == 251
    assert (await wire.command("admin", commitTransaction=1, **transaction_fields(2)))["ok"]
    assert await shop.orders.distinct("_id") == [2]


def drop_first_response(
    monkeypatch: pytest.MonkeyPatch, world: InProcessCluster, method: str, then: list[RaftdocError]
) -> None:
    """Make the next call of `method` take effect but lose its response. Later calls raise the errors in `then`."""
    database = world.database("n1")
    call, errors = getattr(database, method), [OutcomeUnknown("the leader has changed"), *then]

    async def call_with_errors(*arguments: Any, **options: Any) -> Any:
        if not errors:
            return await call(*arguments, **options)
        if errors[0].outcome == "unknown":
            await call(*arguments, **options)
        raise errors.pop(0)

    monkeypatch.setattr(database, method, call_with_errors)


@pytest.mark.parametrize("error", [DiskFull, OverBudget])
async def test_applied_commit_keeps_being_retried_when_its_retries_are_rejected(
    world: InProcessCluster, client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch, error: type[RaftdocError]
) -> None:
    async def transaction_body(session: Any) -> None:
        await shop.orders.insert_one({}, session=session)
        drop_first_response(monkeypatch, world, "commit_transaction", [error("not now"), error("not now")])

    async with client.start_session() as session:
        await session.with_transaction(transaction_body)
    assert await shop.orders.count_documents({}) == 1


@pytest.mark.parametrize("error", [DiskFull, OverBudget])
async def test_applied_write_reports_an_unknown_outcome_when_its_retry_is_rejected(
    world: InProcessCluster, shop: Any, monkeypatch: pytest.MonkeyPatch, error: type[RaftdocError]
) -> None:
    drop_first_response(monkeypatch, world, "change_documents", [error("not now"), error("not now")])
    with pytest.raises(OperationFailure) as failed:
        await shop.stock.find_one_and_update({"_id": "ink"}, {"$inc": {"qty": 1}})
    assert failed.value.code == 89
    assert await shop.stock.count_documents({"qty": 4}) == 1


async def test_write_is_rejected_after_a_commit_with_unknown_outcome(
    world: InProcessCluster, wires: tuple[WireClient, WireClient], shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The application did not await the write. A retried commit gets the first attempt's outcome, without it."""
    wire, _ = wires
    commit = {"commitTransaction": 1, **transaction_fields(1)}
    sale = {"q": {"_id": "ink"}, "u": {"$inc": {"qty": -1}}}
    assert (await wire.command(update="stock", updates=[sale], startTransaction=True, **transaction_fields(1)))[
        "n"
    ] == 1
    drop_first_response(monkeypatch, world, "commit_transaction", [])
    assert (await wire.command("admin", **commit))["code"] == 89
    assert (await wire.command(insert="orders", documents=[{"_id": 2}], **transaction_fields(1))).get("code") == 251
    assert (await wire.command("admin", **commit))["ok"]
    assert (await shop.stock.distinct("qty"), await shop.orders.distinct("_id")) == ([2, 5], [])


@pytest.mark.parametrize("is_answer_lost", [False, True])
async def test_abort_after_a_commit_reports_transaction_committed(
    world: InProcessCluster,
    wires: tuple[WireClient, WireClient],
    shop: Any,
    monkeypatch: pytest.MonkeyPatch,
    is_answer_lost: bool,
) -> None:
    wire, _ = wires
    assert (await wire.command(**starting_insert(1)))["ok"]
    if is_answer_lost:
        drop_first_response(monkeypatch, world, "commit_transaction", [])
    assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["ok"] != is_answer_lost
    assert (await wire.command("admin", abortTransaction=1, **transaction_fields(1))).get("code") == 256
    assert await shop.orders.distinct("_id") == [1]


async def test_abort_prevents_an_in_flight_commit_from_being_applied(
    world: InProcessCluster, wires: tuple[WireClient, WireClient], shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (wire, _), database, late = wires, world.database("n1"), []
    commit = database.commit_transaction

    async def delay_commit(*arguments: Any, **options: Any) -> None:
        late.append(commit(*arguments, **options))
        raise OutcomeUnknown("the leader has changed")

    assert (await wire.command(**starting_insert(1)))["ok"]
    with monkeypatch.context() as patch:
        patch.setattr(database, "commit_transaction", delay_commit)
        assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["code"] == 89
    assert (await wire.command("admin", abortTransaction=1, **transaction_fields(1)))["ok"]
    with pytest.raises(KeyReused):
        await late[0]
    assert await shop.orders.count_documents({}) == 0


async def test_write_with_an_invalid_session_id_or_txn_number_is_rejected(
    wires: tuple[WireClient, WireClient], shop: Any
) -> None:
    wire, _ = wires
    for fields in ({"lsid": SESSION, "txnNumber": 1.0}, {"txnNumber": 1}, {"lsid": {"id": "a"}, "txnNumber": 1}):
        assert (await wire.command(insert="orders", documents=[{}], **fields)).get("code") == 14
    assert await shop.orders.count_documents({}) == 0


@pytest.mark.parametrize("end", ["commitTransaction", "abortTransaction"])
async def test_only_open_transactions_count_toward_the_transaction_limit(
    wires: tuple[WireClient, WireClient], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    wire, _ = wires
    monkeypatch.setattr(transactions, "TRANSACTIONS_MAX", 1)
    other = starting_insert(2) | {"lsid": {"id": bson.Binary(UUID(int=8).bytes, 4)}}
    assert (await wire.command(**starting_insert(1)))["ok"]
    refused = await wire.command(**other)
    assert refused["code"] == 462
    assert "limit of 1 open transactions" in refused["errmsg"]
    assert (await wire.command("admin", **{end: 1}, **transaction_fields(1)))["ok"]
    assert (await wire.command(**other))["ok"]
    assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["ok"] == (
        end == "commitTransaction"
    )


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_transaction_that_began_on_two_nodes_is_committed_by_neither(
    world: InProcessCluster, wires: tuple[WireClient, WireClient], client: Any, shop: Any, parts: int
) -> None:
    """The Node.js driver does this with `Promise.all` if a load balancer spreads its connections."""
    await recreate_shop(world, client, parts)
    one, other = wires
    for wire in wires:
        await wire.command(hello=1, client={"driver": {"name": "nodejs|Mongoose"}})
    assert (await one.command(**starting_insert(1)))["ok"]
    assert (await other.command(**starting_insert(2))).get("errorLabels") == [TRANSIENT]
    for wire in wires:
        assert (await wire.command("admin", commitTransaction=1, **transaction_fields(1)))["errorLabels"] == [TRANSIENT]
    for id in (3, 4):
        assert (await other.command(**starting_insert(id, number=2)))["ok"]
    assert (await other.command("admin", commitTransaction=1, **transaction_fields(2)))["ok"]
    assert await shop.orders.distinct("_id") == [3, 4]


async def identify_as_mongoose(
    wires: tuple[WireClient, WireClient], version: str = "8.24.15"
) -> tuple[WireClient, WireClient]:
    for wire in wires:
        await wire.command(hello=1, client={"driver": {"name": "nodejs|Mongoose", "version": f"6.20.0|{version}"}})
    return wires


@pytest.mark.parametrize(("version", "is_interrupted"), [("8.24.15", True), ("9.2.0", True), ("9.12.2", False)])
@pytest.mark.parametrize(("parts", "cause"), [(1, "conflict"), (3, "conflict"), (1, "lost node")])
async def test_old_mongoose_gets_one_error_in_the_attempt_after_a_rejected_commit(
    world: InProcessCluster,
    wires: tuple[WireClient, WireClient],
    client: Any,
    shop: Any,
    parts: int,
    cause: str,
    version: str,
    is_interrupted: bool,
) -> None:
    """Old Mongoose versions save their documents again only after an error inside the transaction's function."""
    await recreate_shop(world, client, parts)
    one, other = await identify_as_mongoose(wires, version)
    assert (await one.command(**starting_insert(1)))["ok"]
    await shop.orders.insert_one({"_id": 1})
    refusing, next_ = (one, other) if cause == "conflict" else (other, one)
    assert (await refusing.command("admin", commitTransaction=1, **transaction_fields(1)))["errorLabels"] == [TRANSIENT]
    assert (await next_.command(**starting_insert(2, number=2))).get("errorLabels") == (
        [TRANSIENT] if is_interrupted else None
    )
    await next_.command("admin", abortTransaction=1, **transaction_fields(2))
    for number in (3, 4):
        assert (await next_.command(**starting_insert(number, number=number)))["ok"]
        assert (await next_.command("admin", commitTransaction=1, **transaction_fields(number)))["ok"]
    assert await shop.orders.distinct("_id") == [1, 3, 4]


async def test_old_mongoose_gets_no_transient_error_until_its_next_attempt_is_fenced(
    wires: tuple[WireClient, WireClient], shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: object) -> None:
        raise DeadlineExceeded("no answer")

    one, other = await identify_as_mongoose(wires)
    assert (await one.command(**starting_insert(1)))["ok"]
    await shop.orders.insert_one({"_id": 1})
    with monkeypatch.context() as patch:
        patch.setattr(CommitCommands, "_record_assignment", time_out)
        labels = (await one.command("admin", commitTransaction=1, **transaction_fields(1)))["errorLabels"]
    assert "RetryableWriteError" in labels
    assert TRANSIENT not in labels
    assert (await one.command("admin", commitTransaction=1, **transaction_fields(1)))["errorLabels"] == [TRANSIENT]
    assert "Mongoose" in (await other.command(**starting_insert(2, number=2)))["errmsg"]


async def test_error_for_a_few_oversized_documents_also_names_the_byte_limit(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_transaction_limits(monkeypatch, work_bytes=2 * MIB)
    await shop.scans.insert_many([{"image": "x" * 1_000_000} for _ in range(3)])
    async with client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match="100000 documents, or 2 MiB of them"):
            await shop.scans.delete_many({}, session=session)


@pytest.mark.extended
@pytest.mark.parametrize("parts", [long_case(1), 3])
async def test_a_migration_may_be_larger_than_an_atomic_bulk(client: Any, world: InProcessCluster, parts: int) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    documents, count = client.shop.documents, transaction_limits.SMALL_LIMITS.write_count + 1
    await documents.insert_many([{"_id": number, "v": 1} for number in range(count)])
    lines = [UpdateOne({"_id": -number}, {"$set": {"v": 3}}, upsert=True) for number in range(1, 1002)]
    async with client.start_session() as session, await session.start_transaction():
        assert (await documents.update_many({}, {"$set": {"v": 2}}, session=session)).modified_count == count
        assert (await documents.bulk_write(lines, session=session)).upserted_count == len(lines)
    assert [await documents.count_documents({"v": v}) for v in (1, 2, 3)] == [0, count, len(lines)]


async def test_one_command_may_change_documents_up_to_the_write_limit(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_transaction_limits(monkeypatch, write_count=3)
    # Use many documents, because a query scans only a little beyond a full page.
    await shop.scans.insert_many([{"_id": number, "n": number} for number in range(3000)])
    async with client.start_session() as session:
        for too_many in ({"$lt": 4}, {"$gte": 2996}):
            await session.start_transaction()
            with pytest.raises(OperationFailure, match="limit of 3 documents"):
                await shop.scans.delete_many({"n": too_many}, session=session)
            await session.abort_transaction()
        await session.with_transaction(lambda _: shop.scans.delete_many({"n": {"$lt": 3}}, session=session))
    assert await shop.scans.count_documents({}) == 2997


@pytest.mark.parametrize("end", ["commit_transaction", "abort_transaction"])
@pytest.mark.parametrize("method", ["find_one", "delete_one"])
@pytest.mark.usefixtures("serializable")
async def test_transaction_filters_count_against_the_memory_budget_until_it_ends(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, method: str, end: str
) -> None:
    monkeypatch.setattr(transaction_state, "HELD_BYTES_MAX", 1000)
    read, filter_ = getattr(orders, method), {"note": "x" * 600}
    async with client.start_session() as one, client.start_session() as other:
        for holder, late in (one, other), (other, one):
            await holder.start_transaction()
            await read(filter_, session=holder)
            await late.start_transaction()
            with pytest.raises(OperationFailure, match=r"transactions .* 1000 bytes") as refused:
                await read(filter_, session=late)
            assert refused.value.code == 462
            await late.abort_transaction()
            await getattr(holder, end)()


@pytest.mark.parametrize("end", ["commit_transaction", "abort_transaction"])
async def test_deferred_command_counts_against_the_memory_budget_until_the_transaction_ends(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(transaction_state, "HELD_BYTES_MAX", 3000)
    async with client.start_session() as one, client.start_session() as other:
        for name, holder, late in ("a", one, other), ("b", other, one):
            create = {"create": name, "comment": "x" * 2000}
            await holder.start_transaction()
            await orders.database.command(create, session=holder)
            await late.start_transaction()
            with pytest.raises(OperationFailure, match=r"transactions .* 3000 bytes"):
                await orders.database.command(create, session=late)
            await late.abort_transaction()
            await getattr(holder, end)()


@pytest.mark.parametrize("ends_with_commit", [True, False])
async def test_change_of_own_grants_aborts_a_transaction(
    world: InProcessCluster, gateway: GatewayServer, orders: Any, ends_with_commit: bool
) -> None:
    await orders.insert_many([{"_id": 1, "qty": 1}, {"_id": 2, "qty": 2}])
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=(Grant("shop", "orders", {Verb.READ: None, Verb.WRITE: None}),))
    bob: Any = AsyncMongoClient("127.0.0.1", gateway.port, username="bob", password=PASSWORD)
    async with bob, bob.start_session() as session:
        await session.start_transaction()
        await bob.shop.orders.find({}, session=session).to_list()
        await add_user(world, "eve", "root")
        await bob.shop.orders.insert_one({"_id": 3}, session=session)
        narrowed = Grant("shop", "orders", {Verb.READ: {"qty": 1}, Verb.WRITE: None})
        await add_user(world, "bob", password=None, grants=(narrowed,))
        with pytest.raises(OperationFailure, match="grants have changed") as conflict:
            await (session.commit_transaction() if ends_with_commit else bob.shop.orders.find_one(session=session))
    assert conflict.value.has_error_label("TransientTransactionError")
