"""Libraries put all ids of a result into one `$in`, so it accepts as many ObjectIds as it does numbers."""

from __future__ import annotations

from typing import Any

import pytest
import pytest_asyncio
from bson import ObjectId
from pymongo.errors import OperationFailure

from raftdoc.limits import FILTER_VALUES_MAX
from tests.database.world import InProcessCluster
from tests.support.long import long_case

OTHER, *IDS = (ObjectId(f"{number:024x}") for number in range(FILTER_VALUES_MAX + 1000))
STORED = [IDS[0], IDS[2000], IDS[-1]]
LISTED = {"_id": {"$in": IDS}}


@pytest_asyncio.fixture(params=[{}, {"parts": 3}], ids=["one part", "three parts"])
async def orders(request: Any, world: InProcessCluster, client: Any) -> Any:
    await world.database("n1").create_database(world.request(), "shop", request.param)
    await client.shop.orders.insert_many([{"_id": id, "refs": [OTHER, id]} for id in (OTHER, *STORED)])
    return client.shop.orders


@pytest.mark.usual_cases(1)
async def test_reads_with_a_long_id_list_find_the_listed_documents(orders: Any) -> None:
    assert [each["_id"] async for each in orders.find(LISTED, batch_size=2).sort("_id")] == STORED
    assert await orders.count_documents(LISTED) == 3
    assert await orders.distinct("_id", {"_id": {"$nin": IDS}}) == [OTHER]


@pytest.mark.usual_cases(1)
async def test_writes_with_a_long_id_list_change_only_the_listed_documents(orders: Any) -> None:
    for id, count in (OTHER, 0), (IDS[0], 1):
        done = await orders.update_one({"_id": id, "refs": {"$in": IDS}}, {"$set": {"refs.$": 7}})
        assert done.modified_count == count
    assert (await orders.update_many(LISTED, {"$inc": {"n": 1}})).modified_count == 3
    assert await orders.find_one(IDS[0]) == {"_id": IDS[0], "refs": [OTHER, 7], "n": 1}
    assert (await orders.delete_many(LISTED)).deleted_count == 3
    assert await orders.find().to_list() == [{"_id": OTHER, "refs": [OTHER, OTHER]}]


@pytest.mark.extended
@pytest.mark.parametrize("orders", [{}, long_case({"parts": 3})], ids=["one part", "three parts"], indirect=True)
async def test_an_update_takes_many_branches_cases_and_paths(orders: Any) -> None:
    cases = [{"case": {"$eq": ["$_id", id]}, "then": {"$literal": number}} for number, id in enumerate(IDS)]
    branches = {"$or": [{"_id": id, "refs": OTHER} for id in IDS]}
    await orders.update_many(branches, [{"$set": {"n": {"$switch": {"branches": cases, "default": None}}}}])
    assert await orders.distinct("n") == [0, 2000, len(IDS) - 1]
    paths = {f"counts.{number}": number for number in range(2000)}
    after = await orders.find_one_and_update({"_id": OTHER}, {"$inc": paths}, return_document=True)
    assert list(after["counts"].values()) == list(range(2000))


async def test_a_long_update_of_many_documents_takes_few_commits(world: InProcessCluster, client: Any) -> None:
    await client.shop.rows.insert_many([{"_id": id} for id in IDS[:100]])
    (*_, replica) = world.node("n1").replicas.values()
    before = replica.machine.applied_index
    cases = [{"case": {"$eq": ["$_id", id]}, "then": number} for number, id in enumerate(IDS[:2000])]
    done = await client.shop.rows.update_many({}, [{"$set": {"n": {"$switch": {"branches": cases}}}}])
    assert (done.modified_count, replica.machine.applied_index - before) == (100, 1)


@pytest.mark.parametrize("is_disturbed", [False, True])
@pytest.mark.usefixtures("serializable")
async def test_commit_detects_a_conflict_on_a_long_id_list(orders: Any, client: Any, is_disturbed: bool) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        assert (await orders.delete_many(LISTED, session=session)).deleted_count == 3
        if is_disturbed:
            await orders.insert_one({"_id": IDS[3000]})
            with pytest.raises(OperationFailure) as refused:
                await session.commit_transaction()
            assert refused.value.has_error_label("TransientTransactionError")
        else:
            await session.commit_transaction()
    assert await orders.count_documents({}) == (5 if is_disturbed else 1)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("filter", "update", "refs"),
    [
        ({"_id": {"$in": IDS[:1000]}}, {"$push": {"refs": 7}}, [OTHER, IDS[1], 7]),
        ({"refs": {"$in": IDS[:1000]}}, {"$set": {"refs.$": 7}}, [OTHER, 7]),
        ({}, {"$pull": {"refs": {"$in": IDS[:1000]}}}, [OTHER]),
    ],
    ids=["ids", "position", "pull"],
)
async def test_a_transaction_does_not_repeat_a_list_for_each_document(
    orders: Any, client: Any, filter: Any, update: Any, refs: Any
) -> None:
    await orders.insert_many([{"_id": id, "refs": [OTHER, IDS[1]]} for id in IDS[1:600]])
    async with client.start_session() as session:
        await session.start_transaction()
        assert (await orders.update_many(filter, update, session=session)).modified_count == 600
        await session.commit_transaction()
    assert await orders.count_documents({"_id": {"$ne": IDS[0], "$gt": OTHER}, "refs": {"$eq": refs}}) == 599


async def test_a_transaction_with_a_long_update_overwrites_no_other_write(orders: Any, client: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await orders.update_many({"_id": {"$in": IDS[::40]}}, {"$inc": {"n": 1}}, session=session)
        await orders.update_one({"_id": IDS[0]}, {"$inc": {"n": 10}})
        with pytest.raises(OperationFailure) as refused:
            await session.commit_transaction()
    assert refused.value.has_error_label("TransientTransactionError")
    assert await orders.distinct("n") == [10]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("count", [FILTER_VALUES_MAX, FILTER_VALUES_MAX + 1])
@pytest.mark.usefixtures("serializable")
async def test_a_transaction_can_check_a_list_of_ids_that_are_all_in_one_shard(
    world: InProcessCluster, client: Any, count: int
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
    await world.database("n1").create_collection(world.request(), "shop", "orders", {"near": "/"})
    orders, listed = client.shop.orders, {"_id": {"$in": [f"ada/{number}" for number in range(count)]}}
    async with client.start_session() as session:
        async with await session.start_transaction():
            assert await orders.count_documents(listed, session=session) == 0
            await orders.insert_one({"_id": "ada/0"}, session=session)
        await session.start_transaction()
        assert await orders.count_documents(listed, session=session) == 1
        await orders.insert_one({"_id": "bob/0"}, session=session)
        await orders.insert_one({"_id": "ada/1"})
        with pytest.raises(OperationFailure, match="WriteConflict"):
            await session.commit_transaction()
