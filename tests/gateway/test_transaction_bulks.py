"""In a transaction, the statements of a bulk share one search and one check, and behave as if sent one by one."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from pymongo import UpdateOne
from pymongo.asynchronous.client_session import TransactionOptions
from pymongo.read_concern import ReadConcern

from raftdoc.database.reads.queries import QueryRunner
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count


def draw_statement(random: Random, number: int) -> dict[str, Any]:
    id, value = random.randrange(16), random.randrange(16)
    pair = {"g": id % 4, "k": id // 4}
    filters = [{"_id": id}, {"_id": id, "n": 0}, {"u": id}, pair, {"$and": [pair, {"n": {"$lt": 2}}]}, {"free": id}]
    rare_filters = [{"g": id % 4}, {"$expr": {"$lt": ["$u", 2]}}]
    updates = [{"$inc": {"n": 1}}, {"$set": {"k": value // 4}}, {"$set": {"free": value}}, {"$set": {"n": 0}}]
    rare_updates = [{"$set": {"u": value}}, {"$push": {"n": 1}}, [{"$set": {"free": "$n"}}]]
    filter = random.choice(rare_filters if random.random() < 0.1 else filters)
    update = random.choice(rare_updates if random.random() < 0.05 else updates)
    if random.random() < 0.7 or isinstance(update, list) or "$expr" in filter:
        return {"q": filter, "u": update, "multi": random.random() < 0.05}
    new = {name: 100 + number for name in ("_id", "u") if name not in filter and name not in update.get("$set", ())}
    return {"q": filter, "u": {**update, "$setOnInsert": new}, "upsert": True}


async def run_until_error(session: Any, collection: Any, commands: list[list[dict[str, Any]]]) -> Any:
    """Return the counts and the upserted ids of the statements, and then the first error or else the documents."""
    matched = modified = position = 0
    upserted = []
    await session.start_transaction()
    for statements in commands:
        response = await collection.database.command("update", collection.name, updates=statements, session=session)
        matched, modified = matched + response["n"], modified + response["nModified"]
        upserted += [(position + each["index"], each["_id"]) for each in response.get("upserted", ())]
        for error in response.get("writeErrors", ()):
            await session.abort_transaction()
            return matched, modified, upserted, position + error["index"], error["code"]
        position += len(statements)
    seen = await collection.find(session=session).to_list()
    await session.commit_transaction()
    assert await collection.find().to_list() == seen
    return matched, modified, upserted, seen


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
async def test_bulk_has_the_results_of_its_statements_sent_one_by_one(
    world: InProcessCluster, client: Any, parts: int, isolation: str
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    documents = [{"_id": id, "u": id, "g": id % 4, "k": id // 4, "n": 0, "free": id} for id in range(13)]
    concern = ReadConcern("linearizable" if isolation == "serializable" else None)
    async with client.start_session(default_transaction_options=TransactionOptions(concern)) as session:
        for seed in range(scale_example_count(6)):
            random, together, alone = Random(seed), client.shop[f"together{seed}"], client.shop[f"alone{seed}"]
            for collection in (together, alone):
                await collection.create_index("u", unique=True)
                await collection.create_index([("g", 1), ("k", 1)])
                await collection.insert_many(documents)
            statements = [draw_statement(random, number) for number in range(24)]
            expected = await run_until_error(session, alone, [[each] for each in statements])
            bulks = [statements[:6], statements[6:12], statements[12:]]
            assert await run_until_error(session, together, bulks) == expected, (seed, statements)


@pytest.mark.parametrize("seed", range(scale_example_count(4)))
async def test_statements_in_a_transaction_see_earlier_updates_as_they_would_outside(client: Any, seed: int) -> None:
    random, inside, outside = Random(seed), client.shop.inside, client.shop.outside
    for collection in (inside, outside):
        await collection.create_index([("g", 1), ("n", 1)])
        await collection.insert_many([{"_id": id, "g": id % 3, "n": 0, "k": id} for id in range(6)])
    async with client.start_session() as session, await session.start_transaction():
        # Each field is first only read, and later also changed.
        for field in "nnnnnkkkgg":
            filter = random.choice([{"g": random.randrange(3)}, {"n": random.randrange(2)}, {"k": random.randrange(6)}])
            sort, update = random.choice([None, [("k", -1)], [("n", 1), ("_id", 1)]]), {"$inc": {field: 2}}
            found = await inside.find_one_and_update(filter, update, sort=sort, session=session)
            assert found == await outside.find_one_and_update(filter, update, sort=sort)
            read = {random.choice("gnk"): random.randrange(6)}
            assert await inside.find(read, session=session).to_list() == await outside.find(read).to_list()


@pytest.mark.parametrize(("field", "query_count"), [("_id", 0), ("code", 0), ("title", 1), ("unindexed", 1)])
async def test_bulk_runs_at_most_one_query(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, field: str, query_count: int
) -> None:
    await orders.create_index("code", unique=True)
    await orders.create_index("title")
    await orders.insert_many([dict.fromkeys(["_id", "code", "title", "unindexed"], n) for n in range(50)])
    queries, run = [], QueryRunner.run

    def record_query(*arguments: Any, **options: Any) -> Any:
        queries.append(arguments)
        return run(*arguments, **options)

    monkeypatch.setattr(QueryRunner, "run", record_query)
    async with client.start_session() as session, await session.start_transaction():
        updates = [UpdateOne({field: n}, {"$inc": {"n": 1}}) for n in range(20)]
        assert (await orders.bulk_write(updates, session=session)).modified_count == 20
    assert len(queries) == query_count
