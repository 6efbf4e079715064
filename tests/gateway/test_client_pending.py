"""In a transaction, the Python client sends with each read only the buffered writes that can affect it."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftdoc.client import transaction_reads
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.transaction import AsyncTransaction
from tests.support.long import long_case

from .test_held_updates import TAKE, shop
from .test_pending import counts

__all__ = ["counts", "shop"]


@pytest.fixture(autouse=True)
def _narrowing_from_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_reads, "SEND_ALL_WRITES_MAX", 0)
    monkeypatch.setattr(transaction_reads, "WRITES_BEFORE_PROBE_MIN", 0)


def random_write(random: Random, id: int) -> tuple[str, list[Any], dict[str, Any]]:
    value, path = random.randrange(3), random.choice(["a", "b", "c.d"])
    update = random.choice(
        [
            {"$set": {path: value}},
            {"$inc": {path: 1}},
            {"$unset": {path: 1}},
            {"$rename": {"a": "b"}},
            {"$set": {"c": {}}},
        ]
    )
    if random.random() < 0.2:
        return "put", [id, {"a": value, "c": {"d": 1}}], {}
    return "update_one", [{"_id": id}, update], {"upsert": True}


def random_filter(random: Random) -> dict[str, Any]:
    value = random.randrange(3)
    conditions = [value, value, {"$in": [value, 2]}, {"$gt": value}, None]
    return {
        path: random.choice(conditions) for path in random.sample(["a", "b", "c.d", "e", "_id"], random.randint(1, 2))
    }


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, long_case(1), long_case(2)])
async def test_each_read_returns_what_it_would_without_a_transaction(shop: AsyncDatabase, seed: int) -> None:
    for name in ("plain", "held"):
        await shop[name].insert_many([{"_id": id, "a": id % 3, "e": id % 2} for id in range(8)])

    async def compare(txn: AsyncTransaction) -> None:
        random, plain, held = Random(seed), shop["plain"], txn["held"]
        for step in range(30):
            id = random.randrange(12)
            name, arguments, options = random_write(random, id)
            getattr(held, name)(*arguments, **options)
            await getattr(plain, name)(*arguments, **options)
            if random.random() < 0.1:
                held.delete_one({"_id": id})
                await plain.delete(id)
            for filter in (random_filter(random), random_filter(random)):
                assert await held.distinct("_id", filter) == await plain.distinct("_id", filter), (step, filter)

    await shop.transaction(compare)


async def test_a_query_by_a_part_of_the_id_sees_every_kind_of_new_document(shop: AsyncDatabase) -> None:
    ids = [{"city": "Ulm", "number": number} for number in range(3)]

    async def build(txn: AsyncTransaction) -> Any:
        houses = txn["houses"]
        houses.insert_one({"_id": {"city": "Bonn", "number": 0}})
        houses.insert_one({"_id": ids[0]})
        houses.put(ids[1], {"floors": 2})
        houses.update_one({"_id": ids[2]}, {"$set": {"floors": 3}}, upsert=True)
        return await houses.distinct("_id", {"_id.city": "Ulm"})

    assert await shop.transaction(build) == ids


async def test_alternating_queries_and_writes_do_not_resend_earlier_writes(
    shop: AsyncDatabase, counts: list[int]
) -> None:
    await shop["users"].insert_many([{"_id": n, "email": n} for n in range(0, 20, 2)])

    async def migrate(txn: AsyncTransaction) -> None:
        for n in [*range(20), 5, 6]:
            if (user := await txn["users"].find_one({"email": n})) is None:
                txn["users"].insert_one({"_id": n, "email": n})
            else:
                txn["users"].update_one({"_id": user["_id"]}, {"$inc": {"seen": 1}})

    await shop.transaction(migrate)
    assert max(counts) <= 2
    assert await shop["users"].count_documents({"seen": 1}) == 10


async def test_a_concurrent_write_that_moves_a_document_into_a_filter_reruns_the_transaction(
    shop: AsyncDatabase,
) -> None:
    seen: list[int] = []

    async def buy(txn: AsyncTransaction) -> None:
        txn["stock"].update_one({"_id": "ink"}, TAKE)
        seen.append(await txn["stock"].count_documents({"shelf": 1, "qty": {"$lt": 3}}))
        if len(seen) == 1:
            await shop["stock"].update_one({"_id": "ink"}, {"$set": {"shelf": 1}})

    await shop.transaction(buy)
    assert seen == [0, 1]


async def test_a_unique_value_freed_earlier_in_the_transaction_is_not_a_duplicate(shop: AsyncDatabase) -> None:
    await shop.create_collection("users", {"whole": True})
    await shop["users"].create_index({"email": 1}, unique=True)
    await shop["users"].insert_many([{"_id": n, "email": n} for n in range(2)])

    async def move(txn: AsyncTransaction) -> Any:
        txn["users"].delete_one({"_id": 0})
        txn["users"].update_one({"_id": 1}, {"$set": {"email": 0}})
        return await txn["users"].get(1)

    assert await shop.transaction(move) == {"_id": 1, "email": 0}
