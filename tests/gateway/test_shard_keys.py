"""Drivers and the Python client on a collection with a shard key."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio
from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError, OperationFailure

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.limits import SHORT_QUERY_VALUES_MAX
from raftdoc.query.filters.portable import TRIED_CONDITIONS_MAX
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

TENANTS = "abcdef"


@pytest_asyncio.fixture
async def own(world: InProcessCluster) -> AsyncIterator[AsyncClient]:
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    async with AsyncClient([f"http://127.0.0.1:{server.port}"]) as own:
        yield own
    await server.close(drain_s=5)


@pytest_asyncio.fixture(params=[1, 4], ids=["unsharded", "sharded"])
async def tickets(request: pytest.FixtureRequest, own: AsyncClient, client: Any) -> Any:
    desk = await own.create_database("desk", {"parts": request.param})
    await desk.create_collection("tickets", {"shard_key": "tenant"})
    await client.desk.tickets.insert_many([{"_id": id, "tenant": each, "n": 0} for id, each in enumerate(TENANTS)])
    return client.desk.tickets


async def test_driver_writes_reach_the_documents(tickets: Any) -> None:
    writes = [UpdateOne({"tenant": each}, {"$inc": {"n": 1}}) for each in TENANTS]
    writes += [UpdateOne({"_id": id}, {"$inc": {"n": 1}}) for id in range(8)]
    for ordered in (True, False):
        assert (await tickets.bulk_write(writes, ordered=ordered)).modified_count == 12
    more = [ReplaceOne({"_id": id}, {"tenant": "g"}, upsert=True) for id in (10, 11)]
    more += [UpdateOne({"_id": id, "tenant": "h"}, {"$set": {"n": 1}}, upsert=True) for id in (12, 13)]
    with pytest.raises(BulkWriteError) as error:
        await tickets.bulk_write([InsertOne({"_id": 0, "tenant": "b"}), DeleteOne({"_id": 1}), *more], ordered=False)
    assert [each["code"] for each in error.value.details["writeErrors"]] == [11000]
    assert await tickets.distinct("_id", {"n": 4}) == [0, 2, 3, 4, 5]
    assert [await tickets.count_documents({"tenant": each}) for each in "bgh"] == [0, 2, 2]
    assert await tickets.find_one({"_id": 12}) == {"_id": 12, "tenant": "h", "n": 1}
    await tickets.aggregate([{"$set": {"n": 9}}, {"$merge": "tickets"}])
    assert await tickets.count_documents({"n": 9}) == 9


async def test_transaction_sees_its_writes_and_commits_them(tickets: Any, client: Any) -> None:
    async def work(session: Any) -> None:
        for id, tenant in enumerate(TENANTS[:3]):
            await tickets.update_one({"tenant": tenant}, {"$inc": {"n": 1}}, session=session)
            await tickets.update_one({"_id": id}, {"$inc": {"n": 1}}, session=session)
            assert await tickets.find_one({"_id": id + 10}, session=session) is None
            await tickets.insert_one({"_id": id + 10, "tenant": tenant, "n": 2}, session=session)
            assert await tickets.count_documents({"tenant": tenant, "n": 2}, session=session) == 2
        await tickets.delete_one({"_id": 11}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(work)
    assert await tickets.distinct("_id", {"n": 2}) == [0, 1, 2, 10, 12]


async def test_transaction_gets_each_error_at_its_statement(tickets: Any, client: Any) -> None:
    statements = [(11000, "update_one", {"_id": 0}, {"$set": {"tenant": "b"}}), (2, "insert_one", {"tenant": []})]
    statements += [(2, "insert_one", {"tenant": "long" * 1000})]
    statements += [(11000, "insert_one", {"_id": 0, "tenant": tenant}) for tenant in TENANTS]
    await tickets.insert_one({"tenant": "a", "number": 1})
    await tickets.create_index(["tenant", "number"], unique=True)
    statements += [(11000, "insert_one", {"tenant": "a", "number": 1})]
    for code, method, *arguments in statements:
        async with client.start_session() as session:
            await session.start_transaction()
            with pytest.raises(OperationFailure) as error:
                await getattr(tickets, method)(*arguments, session=session)
            assert error.value.code == code


@pytest.mark.parametrize("rival", [{"_id": 9, "tenant": each} for each in "abc"] + [{"tenant": "a", "number": 1}])
async def test_later_of_two_transactions_with_one_new_key_has_a_conflict(tickets: Any, client: Any, rival: Any) -> None:
    await tickets.create_index(["tenant", "number"], unique=True)
    async with client.start_session() as first, client.start_session() as second:
        await first.start_transaction()
        await tickets.insert_one({"_id": 9, "tenant": "a", "number": 1}, session=first)

        async def insert_and_commit() -> None:
            await second.start_transaction()
            await tickets.insert_one({"number": 2, **rival}, session=second)
            assert rival["tenant"] != "a"
            await first.commit_transaction()
            await second.commit_transaction()

        with pytest.raises(OperationFailure) as error:
            await insert_and_commit()
    assert error.value.has_error_label("TransientTransactionError")


@pytest.mark.parametrize("tenant", ["b", "c", "d"])
async def test_retried_loser_of_two_inserts_of_one_id_gets_a_duplicate_and_writes_nothing(
    tickets: Any, client: Any, tenant: str
) -> None:
    """Its conflict comes at the insert if one shard has both values, and otherwise at the commit."""
    async with client.start_session() as first, client.start_session() as second:
        await first.start_transaction()
        await tickets.insert_one({"_id": 9, "tenant": "a"}, session=first)

        async def insert(session: Any) -> None:
            try:
                await tickets.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session)
                await tickets.insert_one({"_id": 9, "tenant": tenant}, session=session)
            finally:
                if first.in_transaction:
                    await first.commit_transaction()

        with pytest.raises(DuplicateKeyError):
            await second.with_transaction(insert)
    found = await tickets.find({"_id": {"$in": [1, 9]}}, sort=[("_id", 1)]).to_list()
    assert found == [{"_id": 1, "tenant": "b", "n": 0}, {"_id": 9, "tenant": "a"}]


async def test_insert_of_an_id_that_was_deleted_since_the_snapshot_has_a_conflict(tickets: Any, client: Any) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        assert await tickets.find_one({"tenant": "a"}, session=session)
        await tickets.delete_one({"_id": 0})
        with pytest.raises(OperationFailure) as error:
            await tickets.insert_one({"_id": 0, "tenant": "a"}, session=session)
    assert error.value.has_error_label("TransientTransactionError")


async def test_transaction_sees_the_documents_that_it_moves(tickets: Any, client: Any) -> None:
    async def work(session: Any) -> None:
        await tickets.delete_one({"_id": 0}, session=session)
        await tickets.insert_one({"_id": 0, "tenant": "f"}, session=session)
        await tickets.update_many({"tenant": {"$lt": "f"}}, {"$set": {"tenant": "f"}}, session=session)
        assert [await tickets.count_documents({"tenant": each}, session=session) for each in "bf"] == [0, 6]

    async with client.start_session() as session:
        await session.with_transaction(work)
    assert await tickets.count_documents({"tenant": "f"}) == await tickets.count_documents({}) == 6


async def test_stream_reports_a_move_as_an_update_under_the_old_value(tickets: Any) -> None:
    async with await tickets.watch() as stream:
        await tickets.update_one({"_id": 0}, {"$set": {"tenant": "b"}})
        await tickets.delete_one({"_id": 0})
        events = [await stream.next() for _ in range(2)]
    assert [(each["operationType"], each["documentKey"]) for each in events] == [
        ("update", {"tenant": "a", "_id": 0}),
        ("delete", {"tenant": "b", "_id": 0}),
    ]


@pytest.mark.parametrize("count", [1, pytest.param(3000, marks=pytest.mark.extended)])
async def test_out_replaces_a_keyed_collection(tickets: Any, count: int) -> None:
    ids = [{"$limit": 1}, {"$project": {"id": {"$range": [0, 4 * count]}}}, {"$unwind": "$id"}]
    await tickets.aggregate([*ids, {"$project": {"_id": "$id", "tenant": {"$mod": ["$id", 4]}}}, {"$out": "tickets"}])
    assert (await tickets.count_documents({"tenant": 3}), await tickets.count_documents({})) == (count, 4 * count)
    assert await tickets.find_one(3) == {"_id": 3, "tenant": 3}


@pytest.mark.usefixtures("tickets")
async def test_python_client_reads_and_writes_by_id(own: AsyncClient) -> None:
    desk = own.database("desk")

    async def work(transaction: Any) -> None:
        await transaction["tickets"].update_many({"tenant": "a"}, {"$inc": {"n": 1}})
        transaction["tickets"].insert_one({"_id": 10, "tenant": "b", "n": 1})
        assert len([each async for each in transaction["tickets"].find({"n": 1})]) == 2

    await desk.transaction(work)
    assert await desk["tickets"].get(10) == {"_id": 10, "tenant": "b", "n": 1}
    assert await desk["tickets"].get(11) is None
    assert [each["_id"] for each in await desk["tickets"].get_many([10, 0, 11])] == [10, 0]


async def test_python_client_gets_the_generated_id_that_was_stored(tickets: Any, own: AsyncClient) -> None:
    for tenant in TENANTS:
        created = await own.database("desk")["tickets"].insert_one({"tenant": tenant, "n": 7})
        assert await tickets.find_one({"_id": created.inserted_id}) == {
            "_id": created.inserted_id,
            "tenant": tenant,
            "n": 7,
        }


@pytest.mark.usefixtures("tickets")
async def test_python_transaction_commits_after_an_update_by_id_and_a_query_by_value(own: AsyncClient) -> None:
    runs = []

    async def work(transaction: Any) -> None:
        transaction["tickets"].update_one({"_id": 0}, {"$inc": {"n": 1}})
        runs.append([each["_id"] async for each in transaction["tickets"].find({"tenant": "a", "n": 1})])
        # The first commit may conflict, because the change log is off.
        assert runs in ([[0]], [[0], [0]])

    await own.database("desk").transaction(work)


async def test_replacement_is_upserted_by_its_id_and_value(tickets: Any, client: Any) -> None:
    await tickets.replace_one({"_id": 10, "tenant": "a"}, {"tenant": "a"}, upsert=True)
    await tickets.replace_one({"tenant": "x"}, {"_id": 11, "tenant": "x"}, upsert=True)
    await tickets.find_one_and_replace({"_id": 12, "tenant": "b"}, {"tenant": "b"}, upsert=True)
    await tickets.bulk_write([ReplaceOne({"_id": id, "tenant": "c"}, {"tenant": "c"}, upsert=True) for id in (13, 14)])
    async with client.start_session() as session, await session.start_transaction():
        await tickets.replace_one({"_id": 15, "tenant": "d"}, {"tenant": "d"}, upsert=True, session=session)
    assert [(await tickets.find_one(id))["tenant"] for id in range(10, 16)] == [*"axbccd"]


@pytest.mark.parametrize("tickets", [4], indirect=True)
async def test_python_transaction_upserts_without_a_value(tickets: Any, own: AsyncClient) -> None:
    async def upsert(id: int, transaction: Any) -> None:
        transaction["tickets"].update_one({"_id": id}, {"$inc": {"n": 1}}, upsert=True)
        await transaction["tickets"].count_documents({})

    await own.database("desk").transaction(partial(upsert, 0))
    for id in range(10, 14):
        await own.database("desk").transaction(partial(upsert, id))
    assert await tickets.count_documents({"tenant": None, "n": 1}) == 4


@pytest.mark.parametrize("tickets", [4], indirect=True)
async def test_transaction_commits_although_its_check_cannot_have_the_whole_filter(
    tickets: Any, own: AsyncClient
) -> None:
    async def work(filter: dict[str, Any], runs: list[None], transaction: Any) -> None:
        runs.append(None)
        # The first commit may conflict, because the change log is off.
        assert len(runs) <= 2, [*filter]
        assert await transaction["tickets"].count_documents(filter) == 1
        transaction["tickets"].update_one({"_id": 1}, {"$inc": {"n": 1}})

    too_large = {f"f{n}": None for n in range(TRIED_CONDITIONS_MAX)} | {"n": {"$nin": ["x"] * SHORT_QUERY_VALUES_MAX}}
    for filter in ({"tenant": {"$eq": "a", "$regex": "^a"}}, {**too_large, "tenant": "a"}):
        await own.database("desk").transaction(partial(work, filter, []))


async def test_keyed_collection_does_not_move_to_another_database(tickets: Any, client: Any) -> None:
    with pytest.raises(OperationFailure, match="cannot move to another database"):
        await client.admin.command("renameCollection", "desk.tickets", to="other.tickets")


@pytest.mark.parametrize("typed", [False, True])
async def test_uuid_in_both_forms_is_one_value_of_the_key(own: AsyncClient, typed: bool) -> None:
    desk = await own.create_database("desk", {"parts": 4})
    await desk.create_collection("days", {"shard_key": "tenant"})
    days = desk["days"].with_options(typed=typed)
    for tenant in [UUID(int=number) for number in range(8)]:
        await days.insert_many([{"tenant": str(tenant), "day": 0}, {"tenant": tenant, "day": 0}])
        for _ in range(2):
            await days.update_one({"tenant": tenant, "day": 1}, {"$inc": {"n": 1}}, upsert=True)
        assert (await days.update_many({"tenant": tenant}, {"$inc": {"n": 1}})).modified_count == 3
        assert sorted([each["n"] async for each in days.find({"tenant": tenant})]) == [1, 1, 3]
        assert len((await days.find({"tenant": tenant}).explain())["parts"]) == 1

        async def work(transaction: Any, tenant: UUID = tenant) -> None:
            transaction["days"].update_one({"_id": tenant.int, "tenant": tenant}, {"$inc": {"n": 1}}, upsert=True)

        await desk.with_options(typed=typed).transaction(work)
