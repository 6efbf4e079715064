"""A join or a limit narrows a transaction's read set, so only changes to those documents conflict."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any, NamedTuple

import pytest

from raftdoc.client.client import AsyncClient
from raftdoc.client.transaction_reads import WRITES_BEFORE_PROBE_MIN
from raftdoc.database.read_set import QueryReadSet
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.joined_reads import IN_LIST_VALUES_MAX, RECORDED_BYTES_MAX, JoinedReads
from raftdoc.query.reads.answers import make_aggregate_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .test_serial_order import FAILED, CollectionCall, own, read_all_documents, run_step, run_transaction

pytestmark = pytest.mark.usefixtures("serializable")

__all__ = ["own"]

SEED_COUNT = 40
"""Increase this for a longer search."""
FIRST = {"$match": {"_id": 1}}
SAME = {"$expr": {"$and": [{"$eq": ["$lent", False]}, {"$eq": ["$$shelf", "$shelf"]}]}}
BY_FIELDS = {"from": "books", "localField": "_id", "foreignField": "shelf", "as": "found"}
BY_VARIABLE = {"from": "books", "let": {"shelf": "$_id"}, "as": "found"}
GRAPH = {"from": "books", "startWith": 10, "connectFromField": "next", "connectToField": "_id", "as": "found"}
NEWEST = {"sort": [("year", -1)], "limit": 1}
BOOKS = [{"_id": 10, "shelf": 1, "lent": False, "year": 5, "next": 9}, {"_id": 11, "shelf": 2, "year": 3}]
NEAR = {"_id": 9, "shelf": 1, "lent": False, "year": 6}
FAR = {"_id": "other", "shelf": 2, "lent": False, "year": 4}


def pipeline(*stages: Any, on: str = "shelves") -> CollectionCall:
    return CollectionCall(on, "aggregate", [[*stages]], {})


READS = {
    "fields": pipeline(FIRST, {"$lookup": BY_FIELDS}),
    "fields and stages": pipeline(
        FIRST, {"$lookup": BY_FIELDS | {"pipeline": [{"$sort": {"year": 1}}, {"$limit": 5}]}}
    ),
    "variables": pipeline(FIRST, {"$lookup": BY_VARIABLE | {"pipeline": [{"$match": SAME}]}}),
    "uncorrelated": pipeline({"$lookup": {"from": "books", "pipeline": [{"$match": {"shelf": 1}}], "as": "found"}}),
    "in a facet": pipeline(FIRST, {"$facet": {"all": [{"$lookup": BY_FIELDS}]}}),
    "union": pipeline({"$unionWith": {"coll": "books", "pipeline": [{"$match": {"shelf": 1}}]}}),
    "graph": pipeline(FIRST, {"$graphLookup": GRAPH}),
    "limit before a join": pipeline({"$lookup": BY_FIELDS}, {"$limit": 1}),
    "find_one": CollectionCall("books", "find_one", [{}], {}),
    "all there are": CollectionCall("books", "find", [{}], {"limit": 2}),
    "sorted": CollectionCall("books", "find", [{}], NEWEST),
    "sorted by a hidden field": CollectionCall("books", "find", [{}, {"shelf": 1}], NEWEST),
    "sorted pipeline": pipeline({"$sort": {"year": -1}}, {"$limit": 1}, {"$project": {"_id": 0}}, on="books"),
}


async def count_attempts(own: AsyncClient, driver: Any, read: CollectionCall, inserted: dict[str, Any]) -> int:
    """Return the number of attempts of a transaction when a book is inserted between its read and commit."""
    runs = []

    async def transaction_body(database: Any, **session: Any) -> None:
        runs.append(await run_step(database, read, **session))
        await run_step(
            database,
            CollectionCall("stock", "replace_one", [{"_id": "a/1"}, {"n": len(runs)}], {"upsert": True}),
            **session,
        )
        if len(runs) == 1:
            await own["shop"]["books"].insert_one(inserted)

    if driver is None:
        await own["shop"].transaction(transaction_body)
    else:
        async with driver.start_session() as session:
            await session.with_transaction(lambda session: transaction_body(driver.shop, session=session))
    await own["shop"]["books"].delete_one({"_id": inserted["_id"]})
    return len(runs)


@pytest.mark.extended
@pytest.mark.parametrize("own", [{}, long_case({"parts": 3})], ids=["one part", "three parts"], indirect=True)
async def test_only_writes_to_joined_documents_or_within_the_limit_conflict(own: AsyncClient, client: Any) -> None:
    await own["shop"]["shelves"].insert_many([{"_id": 1}, {"_id": 2}])
    await own["shop"]["books"].insert_many(BOOKS)
    for name, read in READS.items():
        for driver in (None, client):
            assert [await count_attempts(own, driver, read, book) for book in (FAR, NEAR)] == [1, 2], (name, driver)
    for read in (
        CollectionCall("books", "find_one_and_update", [{}, {"$inc": {"n": 1}}], {"sort": [("year", -1)]}),
        CollectionCall("books", "count_documents", [{}], {"limit": 1}),
        CollectionCall("books", "find", [{}], {"limit": 2, "batch_size": 1}),
    ):
        assert [await count_attempts(own, client, read, book) for book in (FAR, NEAR)] == [1, 2], read


@pytest.mark.extended
async def test_reading_a_second_page_widens_the_read_set(own: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.client.cursor.PAGE_DOCUMENTS", 1)
    monkeypatch.setattr("raftdoc.client.cursor.QUERY_BYTES_PER_DOCUMENT", 1000)
    await own["shop"]["books"].insert_many(BOOKS)
    assert await count_attempts(own, None, CollectionCall("books", "find", [{}], {}), FAR) == 2


@pytest.mark.extended
async def test_limit_in_natural_order_conflicts_with_every_insert(own: AsyncClient, client: Any) -> None:
    await client.shop.create_collection("books", capped=True, size=10_000)
    await own["shop"]["books"].insert_many(BOOKS)
    newest = CollectionCall("books", "find", [{}], {"sort": [("$natural", -1)], "limit": 1})
    assert [await count_attempts(own, driver, newest, NEAR) for driver in (None, client)] == [2, 2]


@pytest.mark.extended
async def test_the_first_transaction_of_a_node_can_begin_with_a_view(own: AsyncClient, client: Any) -> None:
    await client.shop.books.insert_many(BOOKS)
    await client.shop.command("create", "first", viewOn="books", pipeline=[{"$match": {"shelf": 1}}])
    read = CollectionCall("first", "find", [{}], {})
    assert [await count_attempts(own, client, read, inserted) for inserted in (FAR, NEAR)] == [1, 2]


@pytest.mark.extended
async def test_query_overriding_the_default_collation_sees_many_buffered_writes(own: AsyncClient, client: Any) -> None:
    await client.shop.create_collection("books", collation={"locale": "en", "strength": 2})
    await client.shop.books.insert_many([{"_id": id, "title": "A"} for id in range(WRITES_BEFORE_PROBE_MIN)])

    async def lend(txn: Any) -> int:
        for id in range(WRITES_BEFORE_PROBE_MIN):
            txn["books"].update_one({"_id": id}, {"$set": {"lent": True}})
        found = txn["books"].find({"title": {"$ne": "a"}}, collation={"locale": "simple"})
        return sum(["lent" in each for each in await found.to_list()])

    assert await own["shop"].transaction(lend) == WRITES_BEFORE_PROBE_MIN


# Comparison with the same function run serially on a twin database --------------------------------


def random_document(random: Random) -> dict[str, Any]:
    values: list[Any] = [0, 1, 2, 3, 1.0, None, "a", [0, 3], []]
    return {name: random.choice(values) for name in ("to", "key") if random.random() < 0.9}


def random_join(random: Random, depth: int = 0) -> dict[str, Any]:
    other = random.choice(["left", "right"])
    rest: list[Any] = random.choice([[], [{"$match": {"to": {"$ne": 1}}}], [{"$sort": {"to": -1}}, {"$limit": 1}]])
    rest += [random_join(random, 1)] if not depth and random.random() < 0.3 else []
    key = random.choice(["key", "_id"])
    test = random.choice([{"$eq": [f"${key}", "$$to"]}, {"$in": [f"${key}", ["$$to", 2]]}, {"$lt": ["$key", "$$to"]}])
    search = {"startWith": "$to", "connectFromField": "to", "connectToField": key, "maxDepth": random.randrange(3)}
    by_variable = {"let": {"to": "$to"}, "pipeline": [{"$match": {"$expr": test}}, *rest]}
    return random.choice(
        [
            {"$lookup": {"from": other, "as": "found", "localField": "to", "foreignField": key, "pipeline": rest}},
            {"$lookup": {"from": other, "as": "found", **by_variable}},
            {"$graphLookup": {"from": other, "as": "found", **search}},
            {"$unionWith": {"coll": other, "pipeline": [{"$match": {"key": random.randrange(3)}}, *rest]}},
        ]
    )


def random_read(random: Random) -> CollectionCall:
    filter = random.choice([{}, {}, {"to": {"$ne": 2}}, {"_id": {"$in": [1, 2, 4]}}])
    sort = {name: random.choice([1, -1]) for name in random.sample(["to", "key", "_id"], random.randrange(3))}
    skip, limit = random.choice([0, 0, 1]), random.randint(1, 2)
    head = [{"$match": filter}, *([{"$sort": sort}] if sort else []), {"$skip": skip}, {"$limit": limit}]
    options = {"sort": [*sort.items()] or None, "skip": skip, "limit": limit}
    find = CollectionCall("left", "find", [filter, random.choice([None, {"key": 1}, {"_id": 0}])], options)
    return random.choice([find, pipeline(*head, random_join(random), on="left")])


def random_write(random: Random) -> CollectionCall:
    name, named = random.choice(["left", "right"]), {"_id": random.randrange(6)}
    update = {"$set": {random.choice(["to", "key"]): random.randrange(4)}}
    steps = [
        CollectionCall(name, "replace_one", [named, random_document(random)], {"upsert": True}),
        CollectionCall(name, "update_one", [named, update], {"upsert": True}),
    ]
    return random.choice(steps)


async def run_seed_and_compare(own: AsyncClient, driver: Any, seed: int) -> None:
    random = Random(seed)
    steps = [*[random_write(random) for _ in range(random.randint(1, 2))], random_read(random)]
    random.shuffle(steps)
    others = [
        random_write(random),
        CollectionCall(random.choice(["left", "right"]), "delete_one", [{"_id": seed % 6}], {}),
    ]
    seen = await run_transaction(own, driver, "shop", steps, [*[[] for _ in steps[1:]], others[: random.randint(1, 2)]])
    assert seen != FAILED, (seed, steps)
    assert seen == await run_transaction(own, driver, "twin", steps, []), (seed, steps, others)
    for name in ("left", "right"):
        assert await read_all_documents(own["shop"][name]) == await read_all_documents(own["twin"][name]), (
            seed,
            steps,
            others,
        )


@pytest.mark.extended
@pytest.mark.parametrize("own", [long_case({}), {"parts": 3}], ids=["one part", "three parts"], indirect=True)
async def test_transaction_with_a_narrowed_read_set_matches_serial_execution(own: AsyncClient, client: Any) -> None:
    for name in ("left", "right"):
        documents = [{"_id": id, **random_document(Random(f"{name}{id}"))} for id in range(5)]
        for database in ("shop", "twin"):
            await own[database][name].insert_many(documents)
    for seed in range(SEED_COUNT):
        await run_seed_and_compare(own, client if seed % 2 else None, seed)


@pytest.mark.extended
async def test_node_without_a_replica_receives_the_read_set_of_a_join() -> None:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        record = world.database("n1").record_of("shop")
        assert record is not None
        (name,) = set(world.members) - set(
            world.database("n1").components.placements.group_placement(record.group).hosts
        )
        database = world.database(name)
        await database.put_document(
            world.request(), "shop", "shelves", 1, b'{"_id":1}', if_match=None, if_none_match=False
        )
        read, request = parse_aggregate({"pipeline": [{"$lookup": BY_FIELDS}]}), world.request()
        read_set = QueryReadSet(database, request, "shop", "shelves", read)
        work = PreparedRead.from_request(read, make_aggregate_work)
        answer = await database.run_query(read_set.request, "shop", "shelves", work, max_time_ms=None)
        assert await read_set.compute(answer) == [("shelves", {}), ("books", {"shelf": {"$in": [1]}})]


class InMemoryCollections(NamedTuple):
    """Collections in memory, without indexes."""

    by_name: dict[str, dict[int, Any]]

    def documents(self, collection: str) -> list[Any]:
        return [document for _, document in sorted(self.by_name[collection].items())]

    def get_finder(self, collection: str) -> None:
        return None


def test_no_change_outside_the_read_set_of_a_join_changes_its_result() -> None:
    random, spared_count = Random(1), 0
    for _ in range(150):
        stored = {name: {id: {"_id": id, **random_document(random)} for id in range(4)} for name in ("left", "right")}
        stages, inputs = [random_join(random)], [random_document(random) for _ in range(random.randint(1, 2))]
        join, reads = parse_pipeline(stages, ""), JoinedReads()
        result = [
            *filter(
                None,
                join.run(
                    inputs,
                    EvaluationContext(reader=InMemoryCollections(stored), budget=QueryBudget(joined_reads=reads)),
                ),
            )
        ]
        checks = [(name, parse_filter(extract_portable_conditions(each) or {})) for name, each in reads.filters()]
        for name, id in product(stored, range(5)):
            new = {"_id": id, **random_document(random)}
            versions = [new, stored[name].get(id, new)]
            if not any(check.matches(each) for of, check in checks if of == name for each in versions):
                changed = InMemoryCollections(stored | {name: stored[name] | {id: new}})
                assert [*filter(None, join.run(inputs, EvaluationContext(reader=changed)))] == result, (
                    stages,
                    inputs,
                    new,
                )
                spared_count += any(of == name for of, _ in checks)
    assert spared_count > 100


def test_values_that_no_filter_can_list_widen_the_read_set() -> None:
    reads = JoinedReads()
    reads.add("a", b"[]", {"key": [*range(IN_LIST_VALUES_MAX + 1)], "kind": [None]})
    reads.add("b", b'[{"lent":false}]', {"key": [{"$gt": 1}]})
    reads.add("c", b"[]", {"key": ["x" * RECORDED_BYTES_MAX]})
    reads.add_whole_collection("a")
    reads.add_whole_collection("d")
    lists = [[*range(IN_LIST_VALUES_MAX)], [IN_LIST_VALUES_MAX]]
    divided = [("a", {"$and": [{"kind": {"$in": [None]}}, {"key": {"$in": each}}]}) for each in lists]
    assert reads.filters() == [*divided, ("b", {"lent": False}), ("c", {}), ("d", {})]
