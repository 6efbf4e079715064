"""Collections that keep their insertion order, as a driver sees them, with one shard and with three."""

from __future__ import annotations

from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import CursorType, DeleteOne, UpdateOne
from pymongo.errors import OperationFailure

from raftdoc.database.outputs import replacing
from raftdoc.database.reads import earlier_states
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.query.plans import insertion_order
from tests.database.resharding.shop import NAME, ShopFixture
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .drivers import collect_ids, run_gateway

IDS = ["m3", "z1", "a9", "k2", "b7", "y4"]
ORDERED = GatewaySettings(mongo_insertion_order=True)
WRITE_CONFLICT = 112


@pytest.fixture
def settings() -> GatewaySettings:
    return ORDERED


@pytest_asyncio.fixture
async def gateway(world: InProcessCluster, settings: GatewaySettings) -> AsyncIterator[GatewayServer]:
    async with run_gateway(world, "n1", settings) as server:
        yield server


@pytest_asyncio.fixture(params=[1, pytest.param(3, marks=pytest.mark.extended)])
async def shop(world: InProcessCluster, client: Any, request: pytest.FixtureRequest) -> Any:
    if request.param > 1:
        await world.database("n1").create_database(world.request(), "shop", {"parts": request.param})
    return client.shop


async def fill(collection: Any, **options: Any) -> None:
    await collection.insert_many([{"_id": id, "n": n, "kind": "job"} for n, id in enumerate(IDS)], **options)


async def test_reads_and_single_writes_follow_the_insertion_order(shop: Any) -> None:
    jobs = shop.jobs
    await fill(jobs)
    await jobs.create_index("kind")
    await jobs.replace_one({"_id": "z1"}, {"kind": "job"})
    assert await collect_ids(jobs.find(batch_size=2)) == await collect_ids(jobs.find({"kind": "job"})) == IDS
    assert await collect_ids(jobs.find().sort("$natural", -1)) == IDS[::-1]
    assert await collect_ids(jobs.find().hint([("_id", 1)])) == sorted(IDS)
    for condition in ({"$gt": ""}, {"$in": IDS}):
        assert await collect_ids(jobs.find({"_id": condition}, batch_size=2)) == sorted(IDS)
        assert await collect_ids(jobs.find({"_id": condition}).hint([("$natural", 1)])) == IDS
    group = await (await jobs.aggregate([{"$group": {"_id": "$kind", "ids": {"$push": "$_id"}}}])).next()
    assert group["ids"] == IDS
    assert (await jobs.find_one_and_delete({"kind": "job"}))["_id"] == "m3"
    await jobs.bulk_write([DeleteOne({"kind": "job"}), DeleteOne({"kind": "job"})])
    await jobs.insert_one({"_id": "m3"})
    await jobs.rename("renamed")
    assert await collect_ids(shop.renamed.find()) == [*IDS[3:], "m3"]
    with pytest.raises(OperationFailure, match="capped"):
        await shop.renamed.find(cursor_type=CursorType.TAILABLE).next()


async def test_statements_of_a_bulk_with_a_condition_on_the_id_take_the_lowest_id(shop: Any) -> None:
    await fill(shop.jobs)
    await shop.jobs.bulk_write([DeleteOne({"_id": {"$gt": ""}}), DeleteOne({}), DeleteOne({"_id": {"$gt": ""}})])
    assert await collect_ids(shop.jobs.find()) == ["z1", "k2", "y4"]


async def test_distinct_under_a_collation_returns_the_spelling_of_the_oldest_document(shop: Any) -> None:
    await shop.teas.insert_many([{"_id": 2, "name": "Assam"}, {"_id": 1, "name": "ASSAM"}])
    assert await shop.teas.distinct("name", collation={"locale": "en", "strength": 2}) == ["Assam"]


async def test_cursor_of_a_transaction_keeps_its_position_when_another_client_inserts(client: Any, shop: Any) -> None:
    await shop.jobs.insert_one({"kind": "done"})
    async with client.start_session() as session, await session.start_transaction():
        await fill(shop.jobs, session=session)
        cursor = shop.jobs.find({"kind": "job"}, batch_size=2, session=session)
        assert [each["_id"] for each in await cursor.to_list(2)] == IDS[:2]
        await shop.jobs.insert_one({"kind": "done"})
        assert await collect_ids(cursor) == IDS[2:]


async def test_cursor_ends_when_its_transaction_empties_a_new_collection(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await fill(shop.jobs, session=session)
        cursor = shop.jobs.find(batch_size=2, session=session)
        await cursor.to_list(2)
        await shop.jobs.delete_many({}, session=session)
        assert await collect_ids(cursor) == []


@pytest.mark.parametrize(("settings", "is_ordered"), [(GatewaySettings(), True), (ORDERED, False)])
async def test_transaction_reads_a_collection_in_the_order_that_it_creates_it_with(
    client: Any, shop: Any, is_ordered: bool
) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.command("create", "jobs", insertionOrder=is_ordered, session=session)
        await fill(shop.jobs, session=session)
        assert await collect_ids(shop.jobs.find(session=session)) == (IDS if is_ordered else sorted(IDS))


@pytest.mark.parametrize("settings", [GatewaySettings(mongo_insertion_order=True, mongo_isolation="serializable")])
async def test_first_match_in_a_new_collection_conflicts_with_an_older_document(client: Any, shop: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await shop.jobs.insert_one({"_id": "a"}, session=session)
        assert await shop.jobs.find_one({}, session=session) == {"_id": "a"}
        await shop.jobs.insert_one({"_id": "z"})
        with pytest.raises(OperationFailure, match="WriteConflict"):
            await session.commit_transaction()


@pytest.mark.extended
@pytest.mark.parametrize("shop", [long_case(1), 3], indirect=True)
async def test_large_writes_keep_the_order_of_the_remaining_documents(shop: Any) -> None:
    ids = Random(1).sample(range(10**6), 5000)
    await shop.c.insert_many([{"_id": id, "odd": id % 2} for id in ids], ordered=False)
    assert (await shop.c.update_many({}, {"$inc": {"n": 1}})).modified_count == len(ids)
    await shop.c.delete_many({"odd": 1})
    assert await collect_ids(shop.c.find({"n": 1})) == [id for id in ids if not id % 2]


async def test_index_and_scan_take_turns_without_changing_the_order(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(insertion_order, "SLICE_DOCUMENTS", 4)
    monkeypatch.setattr(insertion_order, "SORTED_DOCUMENTS_MAX", 20)
    ids = Random(1).sample(range(1000), 200)
    await shop.c.create_index("n")
    await shop.c.insert_many([{"_id": id, "n": n} for n, id in enumerate(ids)])
    for start, stop in ((0, 3), (0, 10), (2, 18), (190, 200), (150, 200)):
        filter = {"n": {"$gte": start, "$lt": stop}}
        assert await collect_ids(shop.c.find(filter, batch_size=7)) == ids[start:stop]
        assert await collect_ids(shop.c.find(filter, batch_size=7).sort("$natural", -1)) == ids[start:stop][::-1]
    explained = await shop.c.find({"n": {"$gte": 190}}).limit(1).explain()
    assert explained["executionStats"]["totalDocsExamined"] < 30


async def test_join_lists_the_foreign_documents_in_insertion_order(shop: Any) -> None:
    await fill(shop.jobs)
    await shop.kinds.insert_one({"_id": "job"})
    join = {"$lookup": {"from": "jobs", "localField": "_id", "foreignField": "kind", "as": "jobs"}}
    for _ in ("without an index", "with an index"):
        joined = await (await shop.kinds.aggregate([join])).next()
        assert [each["_id"] for each in joined["jobs"]] == IDS
        await shop.jobs.create_index("kind")


async def test_every_way_to_create_a_collection_gives_it_the_order(client: Any, shop: Any) -> None:
    await shop.create_collection("created")
    await shop.command("create", "created")
    await shop.indexed.create_index("n", unique=True)
    for id in IDS:
        await shop.upserted.update_one({"_id": id}, {"$set": {"n": 1}}, upsert=True)
    await shop.bulk.bulk_write([UpdateOne({"_id": id}, {"$set": {"n": 1}}, upsert=True) for id in IDS])

    async def read_and_fill(session: Any) -> None:
        assert await shop.committed.find_one({"n": 1}, session=session) is None
        await fill(shop.committed, session=session)

    async with client.start_session() as session:
        await session.with_transaction(read_and_fill)
    await fill(shop.created)
    await fill(shop.indexed)
    await shop.created.aggregate([{"$merge": "merged"}])
    await shop.created.aggregate([{"$merge": {"into": "absent", "whenNotMatched": "discard"}}])
    await shop.absent.update_one({}, {"$set": {"n": 1}})
    names = await shop.list_collection_names()
    assert sorted(names) == ["bulk", "committed", "created", "indexed", "merged", "upserted"]
    assert {name: await collect_ids(shop[name].find()) for name in names} == dict.fromkeys(names, IDS)


@pytest.mark.parametrize("settings", [GatewaySettings(), ORDERED])
async def test_option_of_create_overrides_the_setting(shop: Any, settings: GatewaySettings) -> None:
    await shop.create_collection("on", insertionOrder=True)
    await shop.create_collection("off", insertionOrder=False)
    for name, is_ordered in (("on", True), ("off", False), ("default", settings.mongo_insertion_order)):
        await fill(shop[name])
        assert await collect_ids(shop[name].find()) == (IDS if is_ordered else sorted(IDS))
        assert (await shop.command("collStats", name)).get("insertionOrder", False) == is_ordered
    with pytest.raises(OperationFailure, match="already exists"):
        await shop.command("create", "off", insertionOrder=True)


@pytest.mark.parametrize("settings", [GatewaySettings()])
@pytest.mark.parametrize("is_in_steps", [False, True])
async def test_sorted_out_keeps_its_order_even_if_it_replaces_the_same_ids(
    shop: Any, monkeypatch: pytest.MonkeyPatch, is_in_steps: bool
) -> None:
    if is_in_steps:
        monkeypatch.setattr(replacing, "ATOMIC_STEPS_MAX", 3)
    await fill(shop.c)
    await shop.c.aggregate([{"$sort": {"n": -1}}, {"$out": "o"}])
    assert await collect_ids(shop.o.find()) == IDS[::-1]
    await shop.c.aggregate([{"$sort": {"n": 1}}, {"$skip": 1}, {"$out": "o"}])
    assert await collect_ids(shop.o.find()) == IDS[1:]
    await shop.o.aggregate([{"$sort": {"n": -1}}, {"$out": "o"}])
    assert await collect_ids(shop.o.find()) == IDS[:0:-1]
    await shop.o.aggregate([{"$out": "unsorted"}])
    assert await collect_ids(shop.unsorted.find()) == sorted(IDS[1:])


@pytest.mark.parametrize("settings", [GatewaySettings(mongo_insertion_order=True, mongo_isolation="serializable")])
async def test_transaction_conflicts_only_with_writes_that_its_query_matches(client: Any, shop: Any) -> None:
    await shop.jobs.insert_many([{"_id": "z", "kind": "done"}, {"_id": "a", "kind": "job"}])
    async with client.start_session() as session:
        async with await session.start_transaction():
            await shop.jobs.find_one({"kind": "job"}, session=session)
            await shop.jobs.insert_one({"_id": "other"})
            await fill(shop.jobs, session=session)
            assert await collect_ids(shop.jobs.find({"kind": "job"}, session=session)) == ["a", *IDS]
        await session.start_transaction()
        assert (await shop.jobs.find_one({"kind": "job"}, session=session))["_id"] == "a"
        await shop.log.insert_one({}, session=session)
        # This document has a higher id, but would now be found first.
        await shop.jobs.update_one({"_id": "z"}, {"$set": {"kind": "job"}})
        with pytest.raises(OperationFailure) as error:
            await session.commit_transaction()
    assert error.value.code == WRITE_CONFLICT


@pytest.mark.parametrize("settings", [GatewaySettings(mongo_insertion_order=True, mongo_isolation="snapshot")])
async def test_snapshot_has_deleted_documents_at_their_old_positions(
    client: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(earlier_states, "STATES_MAX", 0)
    await fill(shop.c)
    async with client.start_session() as session, await session.start_transaction():
        await shop.c.find_one(session=session)
        await shop.c.update_one({"_id": "z1"}, {"$set": {"n": 9}})
        await shop.c.delete_one({"_id": "m3"})
        await shop.c.delete_many({"n": {"$lt": 9}})
        await shop.c.insert_many([{"_id": "new"}, {"_id": "m3"}])
        assert await collect_ids(shop.c.find(session=session)) == IDS


@pytest.mark.extended
async def test_split_keeps_the_order(world: InProcessCluster, client: Any) -> None:
    shop = ShopFixture(world)
    await shop.create(1)
    await fill(client[NAME].jobs)
    await shop.split(3)
    await client[NAME].jobs.insert_one({"_id": "a"})
    assert await collect_ids(client[NAME].jobs.find()) == [*IDS, "a"]
