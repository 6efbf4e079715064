"""A query that saw a buffered update of its transaction conflicts with other writes to that document.

This holds both with a MongoDB driver and with the Python client.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import Grant, Verb
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidRequest
from raftdoc.client.options import CallOptions
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.telemetry.metrics import Registry
from tests.database.world import DEADLINE_S, InProcessCluster
from tests.support.long import long_case

from .users import PASSWORD, add_user

TAKE = {"$inc": {"qty": -3}}
SHORT = {"qty": {"$lt": 0}}
OTHERS = "abcdef"
FILTERS: list[dict[str, Any]] = [
    SHORT,
    {"_id": "ink", **SHORT},
    {"$and": [{"_id": {"$in": ["ink"]}}, SHORT]},
    {"$and": [{"_id": "ink"}], "_id": {"$in": ["ink", *OTHERS]}, **SHORT},
    {"$or": [{"_id": "ink", **SHORT}]},
    {"$expr": {"$eq": ["$_id", "ink"]}, **SHORT},
    {"$nor": [{"qty": {"$gte": 0}}], "name": {"$not": {"$regex": "x"}}, "$comment": "short"},
]


@pytest_asyncio.fixture(params=[{}, {"parts": 3}], ids=["one part", "three parts"])
async def shop(request: Any, world: InProcessCluster) -> AsyncIterator[AsyncDatabase]:
    await world.database("n1").create_database(world.request(), "shop", request.param)
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    # This timeout covers all attempts of a transaction.
    async with AsyncClient([f"http://127.0.0.1:{server.port}"], call_options=CallOptions(timeout_s=DEADLINE_S)) as own:
        # Without pre-images in the change log, the first attempt would always be rejected.
        await own["shop"].keep_changes(old=True)
        await own["shop"]["stock"].insert_many([{"_id": id, "qty": 5} for id in ("ink", "pen", *OTHERS)])
        yield own["shop"]
    await server.close(drain_s=5)


async def collect_counts_per_attempt(shop: AsyncDatabase, filter: dict[str, Any], taken_meanwhile: str) -> list[int]:
    counts: list[int] = []

    async def buy(txn: AsyncTransaction) -> None:
        for id in ("ink", *OTHERS):
            txn["stock"].update_one({"_id": id}, TAKE)
        counts.append(await txn["stock"].count_documents(filter))
        if len(counts) == 1:
            await shop["stock"].update_one({"_id": taken_meanwhile}, TAKE)

    await shop.transaction(buy)
    return counts


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("filter", FILTERS)
async def test_concurrent_write_to_an_updated_document_retries_the_transaction(
    shop: AsyncDatabase, filter: Any
) -> None:
    """The stored `qty` goes from 5 to 2, so the stored document never matches the filter."""
    assert await collect_counts_per_attempt(shop, filter, "ink") == [0, 1]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("filter", FILTERS)
async def test_concurrent_write_to_another_document_causes_no_retry(shop: AsyncDatabase, filter: Any) -> None:
    assert await collect_counts_per_attempt(shop, filter, "pen") == [0]


async def test_conflict_is_detected_when_the_ids_exceed_the_read_check_budget(
    shop: AsyncDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.read_sets.id_lists.ID_LIST_BYTES_MAX", 0)
    assert await collect_counts_per_attempt(shop, {"$or": [SHORT, {"qty": 99}]}, "ink") == [0, 1]


async def test_concurrent_write_to_an_updated_document_retries_a_driver_transaction(
    shop: AsyncDatabase, client: Any
) -> None:
    stock, counts = client.shop.stock, list[int]()

    async def buy(session: Any) -> None:
        await stock.update_one({"_id": "ink"}, TAKE, session=session)
        counts.append(await stock.count_documents(SHORT, session=session))
        if len(counts) == 1:
            await stock.update_one({"_id": "ink"}, TAKE)

    async with client.start_session() as session:
        await session.with_transaction(buy)
    assert counts == [0, 1]


def nested_filter(depth: int) -> dict[str, Any]:
    return {"$or": [nested_filter(depth - 1)], "name": None} if depth else SHORT


@pytest.mark.extended
@pytest.mark.parametrize(
    ("count", "filter"),
    [
        (350, {**SHORT, "name": None, "price": None}),
        (1100, SHORT),
        (1, {"$or": [{"qty": -number} for number in range(400)]}),
        (1, nested_filter(30)),
    ],
    ids=["three conditions", "many ids", "long filter", "deep filter"],
)
async def test_read_checks_stay_within_the_filter_size_limits(shop: AsyncDatabase, count: int, filter: Any) -> None:
    """Another client changes the last updated document in the first attempt, and an unrelated one in every attempt."""
    ids, counts = [{"$oid": f"{number:024x}"} for number in range(count)], list[int]()
    await shop["stock"].insert_many([{"_id": id, "qty": 5} for id in ids])

    async def buy(txn: AsyncTransaction) -> None:
        for id in ids:
            txn["stock"].update_one({"_id": id}, TAKE)
        counts.append(await txn["stock"].count_documents(filter))
        await shop["stock"].update_one({"_id": "pen"}, {"$inc": {"qty": 1}})
        if len(counts) == 1:
            await shop["stock"].update_one({"_id": ids[-1]}, TAKE)

    await shop.transaction(buy)
    assert counts == [0, 1]


@pytest.mark.extended
@pytest.mark.parametrize("shop", [long_case({}), {"parts": 3}], ids=["one part", "three parts"], indirect=True)
async def test_queries_between_many_updates_do_not_conflict_with_unrelated_writes(shop: AsyncDatabase) -> None:
    runs: list[None] = []

    async def fill(txn: AsyncTransaction) -> None:
        assert not runs
        runs.append(None)
        for number in range(60):
            txn["stock"].update_one({"_id": f"{number:0200}"}, TAKE, upsert=True)
            await txn["stock"].count_documents(SHORT)
        await shop["stock"].update_one({"_id": "pen"}, TAKE)

    await shop.transaction(fill)


async def test_query_that_failed_on_a_document_conflicts_with_a_write_to_it(shop: AsyncDatabase) -> None:
    await shop["stock"].put("ink", {"qty": 0})

    async def report(txn: AsyncTransaction) -> str:
        txn["stock"].put("pen", {"qty": 1})
        try:
            await txn["stock"].aggregate([{"$set": {"share": {"$divide": [1, "$qty"]}}}])
        except InvalidRequest:
            await shop["stock"].put("ink", {"qty": 5})
            return "sold out"
        return "in stock"

    assert await shop.transaction(report) == "in stock"


async def test_invalid_query_adds_no_read_check(shop: AsyncDatabase) -> None:
    async def buy(txn: AsyncTransaction) -> None:
        txn["stock"].update_one({"_id": "ink"}, TAKE)
        with pytest.raises(InvalidRequest):
            await txn["stock"].count_documents({"$and": 1})
        with pytest.raises(InvalidRequest):
            await txn["stock"].find_one(SHORT, hint="missing")

    await shop.transaction(buy)
    assert await shop["stock"].get("ink") == {"_id": "ink", "qty": 2}


async def test_get_after_a_buffered_upsert_ignores_a_concurrently_created_and_deleted_document(
    shop: AsyncDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`get` sends two requests. Another client creates the document between them, and then deletes it."""

    async def get_many(collection: Any, ids: Any) -> Any:
        monkeypatch.undo()
        await shop["stock"].put("nib", {"qty": 5})
        found = await collection.get_many(ids)
        await shop["stock"].delete("nib")
        return found

    async def buy(txn: AsyncTransaction) -> Any:
        txn["stock"].update_one({"_id": "nib"}, TAKE, upsert=True)
        return await txn["stock"].get("nib")

    monkeypatch.setattr("raftdoc.client.collection.AsyncCollection.get_many", get_many)
    assert await shop.transaction(buy) == await shop["stock"].get("nib") == {"_id": "nib", "qty": -3}


async def buy_without_retry(shop: AsyncDatabase, filter: dict[str, Any]) -> None:
    counts: list[int] = []

    async def buy(txn: AsyncTransaction) -> None:
        assert not counts, "the commit was refused although nobody else wrote"
        counts.append(await txn["stock"].count_documents(filter))
        for id in ("ink", *OTHERS):
            txn["stock"].update_one({"_id": id}, TAKE)
        counts.append(await txn["stock"].count_documents({**filter, **SHORT}))

    await shop.transaction(buy)


@pytest.mark.usual_cases(1)
async def test_commit_checks_only_the_shards_that_a_query_read(shop: AsyncDatabase) -> None:
    for condition in (
        {"$in": ["ink"], "$regex": "I", "$options": "i"},
        {"$eq": "ink", "$not": {"$regex": "x"}},
        {"$in": []},
        {"$gt": None},
        {"$gte": "ink", "$lte": "ink"},
        {"$exists": False},
        re.compile("^ink$"),
        {"$all": ["ink", re.compile("^i")]},
        {"$exists": False, "$regex": "i"},
        {"$elemMatch": {"$eq": "ink", "$regex": "i"}},
    ):
        await buy_without_retry(shop, {"_id": condition})


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("row_filter", [{"_id": {"$in": ["ink", *OTHERS]}}, {"name": None} | dict.fromkeys("stuvwxyz")])
async def test_grant_filter_does_not_extend_read_checks_to_other_shards(
    shop: AsyncDatabase, world: InProcessCluster, row_filter: Any
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=(Grant("shop", "stock", {Verb.READ: row_filter, Verb.WRITE: row_filter}),))
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    async with AsyncClient([f"http://127.0.0.1:{server.port}"], user="bob", password=PASSWORD) as bob:
        assert await collect_counts_per_attempt(bob["shop"], SHORT, "ink") == [0, 1]
        for id in ("ink", "pen", {"$in": ["ink"] * 9}):
            await buy_without_retry(bob["shop"], {"_id": id})
    await server.close(drain_s=5)


async def test_documents_stage_pipeline_conflicts_only_with_writes_to_joined_documents(shop: AsyncDatabase) -> None:
    given = {"$documents": [{"sku": "ink"}]}
    join = {"$lookup": {"from": "stock", "localField": "sku", "foreignField": "_id", "as": "found"}}
    seen: list[Any] = []

    async def report(txn: AsyncTransaction) -> None:
        assert len(seen) < 2
        await txn["stock"].aggregate([given])
        (line,) = await txn["stock"].aggregate([given, join])
        seen.append(line["found"][0]["qty"])
        txn["stock"].put("pen", {"qty": 1})
        if len(seen) == 1:
            await shop["stock"].update_one({"_id": "ink"}, TAKE)

    await shop.transaction(report)
    assert seen == [5, 2]


async def test_filter_too_large_for_a_read_check_is_partially_checked(shop: AsyncDatabase, client: Any) -> None:
    stock = client.shop.stock
    filter = {"_id": {"$regex": "ink"}} | {f"f{number}": None for number in range(1024)}
    async with client.start_session() as session:
        await session.start_transaction()
        assert (await stock.update_one(filter, TAKE, session=session)).modified_count == 1
        await session.commit_transaction()
    assert await shop["stock"].get("ink") == {"_id": "ink", "qty": 2}
