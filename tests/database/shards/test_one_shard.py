"""A request that concerns one shard asks no other, so its cost does not depend on the number of shards."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
from bson import Int64

from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.errors import TransactionConflict
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.statemachine.transactions.checks import unchanged_check
from tests.database.shards.costs import SHARD_COUNTS, Cost, MeteredDatabase, metered_database
from tests.database.shards.test_queries import run_query

NAMES = ["ada", "bob", "cy", "dee", "eve", "fay", "gus", "hal"]
COLLECTIONS = {"users": {}, "orders": {"near": "/"}, "sizes": {"whole": True}, "colours": {"whole": True}}
DOCUMENTS: dict[str, list[dict[str, Any]]] = {
    "users": [{"_id": name, "email": f"{name}@example.com"} for name in NAMES],
    "orders": [{"_id": f"{name}/{n}", "user": name, "friend": NAMES[n]} for name in NAMES for n in range(len(NAMES))],
    "sizes": [{"_id": n, "colour": n % 2} for n in range(4)],
    "colours": [{"_id": 0}, {"_id": 1}],
}


@asynccontextmanager
async def loaded_shop(shard_count: int, node_count: int = 1) -> AsyncIterator[MeteredDatabase]:
    """The same documents in the sharded database `shop`, and in the unsharded database `one`."""
    async with metered_database(shard_count, COLLECTIONS, node_count) as shop:
        for database in ("shop", "one"):
            index = {"key": {"email": 1}, "name": "email", "unique": True}
            await shop.run(database, createIndexes="users", indexes=[index])
            for name, documents in DOCUMENTS.items():
                await shop.run(database, insert=name, documents=documents)
        yield shop


def join(collection: str, match: dict[str, Any], other: str, field: str, *rest: Any) -> dict[str, Any]:
    lookup = {"from": other, "localField": field, "foreignField": "_id", "as": "joined"}
    return {"aggregate": collection, "pipeline": [{"$match": match}, {"$lookup": lookup}, *rest], "cursor": {}}


ORDERS_OF_ADA = {"_id": {"$in": [f"ada/{n}" for n in range(len(NAMES))]}}
WHOLE_QUERY = {"shard_query": 1}
BY_CLAIM = {"find_claim": 1, "shard_query": 1}
READS: list[tuple[dict[str, Any], dict[str, int]]] = [
    # On the leader, a brief read takes the fast path, as it does without shards.
    ({"find": "users", "filter": {"_id": "ada"}, "projection": {"email": 1}}, {}),
    ({"find": "orders", "filter": ORDERS_OF_ADA, "sort": {"friend": -1}, "skip": 1, "limit": 3}, {}),
    ({"distinct": "orders", "key": "friend", "query": ORDERS_OF_ADA}, {}),
    ({"find": "orders", "filter": {"_id": {"$gte": "bob/", "$lt": "bob0"}}}, {}),
    ({"count": "orders", "query": {"_id": {"$regex": "^bob/[1-3]"}}}, WHOLE_QUERY),
    ({"count": "orders", "query": {"_id": {"$regex": r"^bob\/"}}}, {}),
    ({"count": "sizes", "query": {"colour": 1}}, {}),
    (join("sizes", {}, "colours", "colour"), WHOLE_QUERY),
    (join("orders", ORDERS_OF_ADA, "users", "user"), WHOLE_QUERY),
    ({"find": "users", "filter": {"email": "bob@example.com"}}, {}),
    ({"find": "users", "filter": {"email": "bob@example.com"}, "projection": {"_id": 1}}, BY_CLAIM),
    ({"find": "users", "filter": {"email": "nobody@example.com"}}, BY_CLAIM),
    ({"count": "users", "query": {"email": "bob@example.com", "banned": True}}, BY_CLAIM),
]


def without_times(result: Any) -> Any:
    return result if isinstance(result, list) else (result.get("n"), result.get("values"))


@pytest.mark.parametrize("shard_count", SHARD_COUNTS)
async def test_read_of_one_shard_asks_no_other(shard_count: int) -> None:
    async with loaded_shop(shard_count) as shop:
        for command, rpcs in READS:
            assert await shop.measure(partial(shop.run, **command)) == Cost(rpcs), command
            assert without_times(await shop.run(**command)) == without_times(await shop.run("one", **command))


async def test_every_node_returns_the_results_of_an_unsharded_database() -> None:
    # The division fails in a shard that takes the friends that it lacks for missing.
    divide = {"$set": {"share": {"$divide": [1, {"$size": "$joined"}]}}}
    ranges = [
        {"$gte": "ada/", "$lt": "bob0"},
        {"$gt": "ada/"},
        {"$lt": "bob0"},
        {"$regex": "^ada/|^bob/"},
        {"$regex": "^ADA/|bob", "$options": "i"},
    ]
    leaving = [
        *({"find": "orders", "filter": {"_id": each}} for each in ranges),
        join("orders", ORDERS_OF_ADA, "users", "friend"),
        join("orders", ORDERS_OF_ADA, "users", "friend", divide),
        join("orders", ORDERS_OF_ADA, "colours", "user"),
        join("orders", ORDERS_OF_ADA, "missing", "user"),
        join("sizes", {}, "users", "colour"),
    ]
    async with loaded_shop(4, 4) as shop:
        for command in [command for command, _ in READS] + leaving:
            expected = without_times(await shop.run("one", **command))
            for node in shop.world.ids:
                assert without_times(await shop.run("shop", node, **command)) == expected, (node, command)


async def test_token_of_a_read_by_a_prefix_of_ids_covers_all_shards() -> None:
    async with loaded_shop(4) as shop:
        database, request = shop.world.database("n1"), shop.world.request()
        read = PreparedRead.from_request(parse_find({"filter": {"_id": {"$regex": "^ada/"}}}), make_find_work)
        assert database.query_fast_path(request, "shop", "orders", read, None) is None
        await database.run_query(request, "shop", "orders", read, max_time_ms=None)
        assert {*dict(request.report.indexes)} == {*shop.record.parts}


async def test_token_of_a_read_by_claim_covers_all_shards() -> None:
    async with loaded_shop(4) as shop:
        world, database = shop.world, shop.world.database("n1")
        for name in NAMES:
            filter, request = {"email": f"new-{name}"}, world.request()
            assert not (
                await run_query(world, "n1", "shop", "users/find", {"filter": filter}, request=request)
            ).documents
            checks = [TransactionCheck("users", None, unchanged_check(filter, request.report.oldest))]
            await database.commit_transaction(world.request(), "shop", checks, [], bytes_max=0)
            await shop.run(insert="users", documents=[{"_id": f"new-{name}", **filter}])
            with pytest.raises(TransactionConflict):
                await database.commit_transaction(world.request(), "shop", checks, [], bytes_max=0)


@pytest.mark.parametrize("shard_count", SHARD_COUNTS)
async def test_update_of_many_ids_asks_only_their_shards(shard_count: int) -> None:
    async with loaded_shop(shard_count) as shop:

        async def update() -> None:
            statement = {"q": ORDERS_OF_ADA, "u": {"$inc": {"n": Int64(1)}}, "multi": True}
            assert (await shop.run(update="orders", updates=[statement]))["nModified"] == len(NAMES)

        # A node that has not learnt the option `near` yet would choose other shards.
        shop.world.database("n1").components.placements._distributions.clear()
        assert await shop.measure(update) == Cost({"collection": 1, "change": 1}, shard_entries=1)
