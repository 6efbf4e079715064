"""A sharded database through the gateway: sharding is transparent to clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import Random
from string import ascii_letters
from typing import Any

import pytest
import pytest_asyncio
from bson.int64 import Int64
from gridfs import AsyncGridFS
from gridfs.errors import FileExists
from pymongo import AsyncMongoClient, DeleteOne, UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError, OperationFailure

from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.writes import sharded_chunks
from raftdoc.ids import NodeId
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

COUNT = 40
RETRIED = {"lsid": {"id": b"0123456789abcdef"}, "txnNumber": Int64(1)}


@pytest_asyncio.fixture
async def spread(world: InProcessCluster, client: Any) -> Any:
    await world.database("n1").create_database(world.request(), "spread", {"parts": 3})
    return client.spread.orders


async def test_ordered_insert_across_shards_stops_at_the_first_duplicate(spread: Any) -> None:
    await spread.insert_many([{"_id": number} for number in range(COUNT)])
    with pytest.raises(BulkWriteError) as refused:
        await spread.insert_many([{"_id": COUNT + number} for number in range(COUNT)] + [{"_id": 3}, {"_id": 999}])
    (error,) = refused.value.details["writeErrors"]
    assert (error["index"], error["code"], error["keyValue"]) == (COUNT, 11000, {"_id": 3})
    assert await spread.distinct("_id") == [*range(2 * COUNT)]


async def test_an_insert_in_a_transaction_ends_at_its_first_duplicate(client: Any, spread: Any) -> None:
    documents = [{"_id": number} for number in range(COUNT)]
    await spread.insert_many(documents)
    for first in range(6):
        async with client.start_session() as session:
            await session.start_transaction()
            with pytest.raises(BulkWriteError) as refused:
                await spread.insert_many([{"_id": -1}, *documents[first:]], session=session)
        (error,) = refused.value.details["writeErrors"]
        assert (error["keyValue"], refused.value.details["nInserted"]) == ({"_id": first}, 1)


async def test_retry_of_a_rejected_insert_returns_the_same_response(spread: Any) -> None:
    await spread.insert_one({"_id": 20})
    command = {"insert": "orders", "documents": [{"_id": number} for number in range(COUNT)], **RETRIED}
    answers = [await spread.database.command(command) for _ in range(2)]
    for answer in answers:
        assert answer["n"] == 20
        assert [error["index"] for error in answer["writeErrors"]] == [20]
    assert await spread.count_documents({}) == 21


async def test_ordered_bulk_across_shards_is_applied_in_order(spread: Any) -> None:
    await spread.insert_many([{"_id": number, "n": 0} for number in range(COUNT)])
    changes = [UpdateOne({"_id": number}, {"$inc": {"n": 1}}) for number in range(COUNT)]
    done = await spread.bulk_write([*changes, DeleteOne({"_id": 1}), DeleteOne({"_id": 2})])
    assert (done.modified_count, done.deleted_count) == (COUNT, 2)
    assert await spread.count_documents({"n": 1}) == COUNT - 2


async def test_a_collection_of_several_shards_is_renamed_with_its_indexes(spread: Any) -> None:
    await spread.create_index("n", unique=True)
    await spread.insert_many([{"n": number} for number in range(COUNT)])
    await spread.database.old.insert_one({"n": -1})
    with pytest.raises(OperationFailure) as refused:
        await spread.rename("old")
    assert refused.value.code == 48
    await spread.rename("old", dropTarget=True)
    assert await spread.database.list_collection_names() == ["old"]
    assert sorted(await spread.database.old.distinct("n")) == [*range(COUNT)]
    with pytest.raises(DuplicateKeyError):
        await spread.database.old.insert_one({"n": 3})
    await spread.insert_one({"n": 3})


@pytest.mark.extended
async def test_sharded_collection_can_be_converted_to_capped(spread: Any) -> None:
    await spread.insert_many([{"_id": number, "text": "x" * 1000} for number in range(COUNT)])
    await spread.database.command({"cloneCollectionAsCapped": "orders", "toCollection": "last", "size": 4096})
    for size in (8192, 2048):
        await spread.database.command({"convertToCapped": "orders", "size": size})
    assert sorted(await spread.database.list_collection_names()) == ["last", "orders"]
    assert [each["_id"] async for each in spread.database.last.find()] == [36, 37, 38, 39]
    assert [each["_id"] async for each in spread.find()] == [38, 39]


@pytest.mark.extended
async def test_a_statement_of_a_transaction_reports_its_duplicate_in_any_shard(client: Any, spread: Any) -> None:
    await spread.create_index("n", unique=True)
    await spread.insert_many([{"_id": number, "n": number} for number in range(6)])
    async with client.start_session() as session:
        for number in range(7):
            await session.start_transaction()
            await spread.insert_one({"_id": "other", "n": 6}, session=session)
            with pytest.raises(DuplicateKeyError) as refused:
                await spread.insert_one({"_id": 10 + number, "n": number}, session=session)
            assert refused.value.details["keyValue"] == {"n": number}
            await session.abort_transaction()
        async with await session.start_transaction():
            await spread.delete_many({}, session=session)
            await spread.insert_many([{"_id": 10 + number, "n": number} for number in range(6)], session=session)
    assert await spread.distinct("_id") == [*range(10, 16)]


@pytest.mark.extended
async def test_a_merge_and_an_out_end_at_a_duplicate_in_another_shard(spread: Any) -> None:
    await spread.insert_many([{"_id": number, "n": number} for number in range(6)])
    await spread.database.target.create_index("n", unique=True)
    await spread.database.target.insert_many([{"_id": 10 + number, "n": number} for number in range(6)])
    for number in range(6):
        with pytest.raises(DuplicateKeyError):
            await spread.aggregate([{"$match": {"_id": number}}, {"$merge": "target"}])
    with pytest.raises(DuplicateKeyError):
        await spread.aggregate([{"$set": {"n": 1}}, {"$out": "target"}])
    await spread.aggregate([{"$unset": "_id"}, {"$set": {"seen": 1}}, {"$merge": {"into": "target", "on": "n"}}])
    assert await spread.database.target.count_documents({"seen": 1}) == 6
    await spread.aggregate([{"$out": "target"}])
    assert await spread.database.target.distinct("_id") == [*range(6)]


@pytest.mark.extended
async def test_concurrent_upserts_of_one_unique_value_create_one_document(spread: Any) -> None:
    await spread.create_index("name", unique=True)
    await asyncio.gather(*[spread.update_one({"name": "ada"}, {"$inc": {"n": 1}}, upsert=True) for _ in range(6)])
    assert [each["n"] async for each in spread.find()] == [6]


async def test_a_unique_index_holds_over_all_shards(world: InProcessCluster, spread: Any) -> None:
    await spread.insert_many([{"_id": number, "email": number % (COUNT - 1)} for number in range(COUNT)])
    with pytest.raises(DuplicateKeyError):
        await spread.create_index("email", unique=True)
    assert [*await spread.index_information()] == ["_id_"]
    await spread.delete_one({"_id": 0})
    await spread.create_index("email", unique=True)
    for number in range(4):
        with pytest.raises(DuplicateKeyError) as refused:
            await spread.insert_one({"email": number})
        assert refused.value.details["keyValue"] == {"email": number}
    await spread.database.users.create_index("email", unique=True)
    assert not (await world.database("n1").collection_info(world.request(), "spread", "users")).options


async def test_databases_are_listed_though_one_has_a_shard_without_a_leader() -> None:
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "spread", {"parts": 6})
        server = GatewayServer(
            world.database("n1"), GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append
        )
        await server.start("127.0.0.1", 0)
        async with AsyncMongoClient[Any]("127.0.0.1", server.port) as client:
            await client.spread.create_collection("orders")
            lost, _ = await world.break_shard_quorums("spread")
            left = [each for id in world.processes for each in world.node(id).replicas.values() if each.group in lost]
            await world.wait_until("a part has no leader", lambda: not any(each.is_leader for each in left))
            listed = await client.admin.command("listDatabases", maxTimeMS=60_000)
        await server.close(drain_s=5)
    # An application may drop a database that is reported as empty, so `empty` requires confirmation by all shard
    # leaders.
    assert listed["databases"] == [{"name": "spread", "sizeOnDisk": 0, "empty": False}]


async def test_node_with_a_full_disk_does_not_list_stale_database_sizes() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await world.database("n3").list_databases(world.request())
        full, member = world.node("n3"), world.members["n3"]
        member.files.capacity_bytes = 0
        await world.wait_until("it is full", lambda: full.health.is_disk_full)
        await world.wait_until("another leads", lambda: world.agreed_leader("shop") in ("n1", "n2"))
        await world.database("n1").create_document(world.request(), "shop", "orders", "a", b'{"_id":"a"}')
        server = GatewayServer(world.database("n3"), GatewaySettings(), Registry(), Random(1), member.fatal.append)
        await server.start("127.0.0.1", 0)
        async with AsyncMongoClient[Any]("127.0.0.1", server.port) as client:
            with pytest.raises(OperationFailure, match="the disk of this node is full"):
                await client.admin.command("listDatabases")
        await server.close(drain_s=5)


async def test_change_stream_reports_every_change_and_resumes_after_any_event(spread: Any) -> None:
    async with await spread.watch() as stream:
        await spread.insert_many([{"_id": number} for number in range(COUNT)])
        events = []
        async with asyncio.timeout(60):
            while len(events) < COUNT:
                events.append(await stream.next())
    assert sorted(event["documentKey"]["_id"] for event in events) == [*range(COUNT)]
    async with await spread.watch(resume_after=events[COUNT // 2]["_id"]) as stream, asyncio.timeout(60):
        later = [await stream.next() for _ in range(COUNT // 2 - 1)]
    known = [event["documentKey"] for event in events[: COUNT // 2 + 1]]
    assert not any(event["documentKey"] in known for event in later)


async def test_transactions_read_and_write_in_all_shards(client: Any, spread: Any) -> None:
    await spread.insert_many([{"_id": number, "n": number % 3} for number in range(COUNT)])
    carts = spread.database.carts
    async with client.start_session() as session, await session.start_transaction():
        assert await carts.find_one({"_id": 1}, session=session) is None
        await carts.insert_many([{"_id": number} for number in range(9)], session=session)
        assert await carts.distinct("_id", session=session) == [*range(9)]
        assert (await spread.update_many({"n": 1}, {"$set": {"n": 5}}, session=session)).modified_count == 13
        assert (await spread.delete_one({"_id": 3}, session=session)).deleted_count == 1
        assert await spread.count_documents({"n": 5}, session=session) == 13
        assert await spread.find_one({"_id": 4}, session=session) == {"_id": 4, "n": 5}
        assert await spread.count_documents({}) == COUNT
        assert await carts.count_documents({}) == 0
    assert await spread.count_documents({"n": 5}) == 13
    assert await spread.count_documents({}) == COUNT - 1
    assert await carts.count_documents({}) == 9


async def test_a_duplicate_in_any_shard_is_reported_by_its_own_command(client: Any, spread: Any) -> None:
    await spread.insert_many([{"_id": number} for number in range(COUNT)])
    for taken in range(5):
        async with client.start_session() as session:
            await session.start_transaction()
            await spread.insert_one({"_id": COUNT + taken}, session=session)
            with pytest.raises(DuplicateKeyError) as refused:
                await spread.insert_one({"_id": taken}, session=session)
            assert (refused.value.details or {})["keyValue"] == {"_id": taken}
    assert await spread.count_documents({}) == COUNT


@pytest.mark.parametrize("filter", [{"_id": 1}, {"_id": 1, "name": {"$regex": "a"}}, {"n": {"$gte": 9}}], ids=str)
@pytest.mark.usefixtures("serializable")
async def test_a_transaction_whose_reads_have_changed_is_retried(client: Any, spread: Any, filter: Any) -> None:
    await spread.insert_many([{"_id": number, "name": "a", "n": 0} for number in range(COUNT)])
    runs = []

    async def copy(session: Any) -> None:
        found = await spread.find_one(filter, session=session)
        runs.append(found)
        if len(runs) == 1:
            await spread.update_one({"_id": 1}, {"$set": {"n": 9}})
        await spread.update_one({"_id": 2}, {"$set": {"n": -1, "seen": found}}, session=session)

    async with client.start_session() as session:
        await session.with_transaction(copy)
    assert len(runs) == 2
    assert (await spread.find_one({"_id": 2}))["seen"] == {"_id": 1, "name": "a", "n": 9}


async def test_bank_total_is_preserved_under_concurrent_transfers_and_a_node_failure() -> None:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 3})
        server = GatewayServer(
            world.database("n1"), GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append
        )
        await server.start("127.0.0.1", 0)
        async with AsyncMongoClient[Any]("127.0.0.1", server.port) as client:
            accounts = client.bank.accounts
            await accounts.insert_many([{"_id": number, "sum": 100} for number in range(6)])
            moved = asyncio.Event()

            async def run_transfers(worker: int) -> None:
                async def transfer(session: Any) -> None:
                    source, target = ({"_id": (worker + step) % 4} for step in (0, 1))
                    left = (await accounts.find_one(source, session=session))["sum"] - 7
                    await accounts.update_one(source, {"$set": {"sum": left}}, session=session)
                    await accounts.update_one(target, {"$inc": {"sum": 7}}, session=session)

                async with client.start_session() as session:
                    for _ in range(3):
                        await session.with_transaction(transfer)
                        moved.set()

            async def stop_node() -> None:
                await moved.wait()
                await world.stop(NodeId("n2"))

            await asyncio.gather(stop_node(), *map(run_transfers, range(4)))
            assert [each["sum"] async for each in accounts.find({})] == [100] * 6
        await server.close(drain_s=5)


async def test_find_by_an_invalid_id_returns_nothing(spread: Any) -> None:
    await spread.insert_one({"_id": 1})
    assert await spread.find_one({"_id": ""}) is None


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("command", ["find", "hint", "aggregate", "delete"])
async def test_query_error_in_a_transaction_is_not_reported_as_a_conflict(
    world: InProcessCluster, client: Any, command: str
) -> None:
    await world.database("n1").create_database(world.request(), "wide", {"parts": 8})
    orders = client.wide.orders
    await orders.insert_many([{"_id": number, "n": 0} for number in range(COUNT)])
    by_zero = {"$divide": [1, "$n"]}
    async with client.start_session() as session:
        ask = {
            "find": lambda: orders.find_one({"$expr": by_zero}, session=session),
            "hint": lambda: orders.find_one({}, hint="missing", session=session),
            "aggregate": lambda: orders.aggregate([{"$set": {"share": by_zero}}], session=session),
            "delete": lambda: orders.delete_many({"$expr": by_zero}, session=session),
        }[command]
        await session.start_transaction()
        with pytest.raises(OperationFailure) as refused:
            await ask()
    assert refused.value.code == 2
    assert not refused.value.has_error_label("TransientTransactionError")


@pytest.mark.parametrize("bucket", ["fs", "pictures"])
async def test_a_second_file_with_the_same_id_leaves_the_first_one_readable(spread: Any, bucket: str) -> None:
    files = AsyncGridFS(spread.database, bucket)
    await files.put(b"first", _id=7, chunk_size=2)
    with pytest.raises(FileExists):
        await files.put(b"second", _id=7, chunk_size=2)
    assert await (await files.get(7)).read() == b"first"


@pytest_asyncio.fixture
async def with_spread_chunks(world: InProcessCluster, spread: Any) -> Any:
    """A database whose GridFS chunks are sharded, because its first file was uploaded over HTTP."""

    async def content() -> AsyncIterator[bytes]:
        yield b"logo"

    # Below cluster version 3, the chunks collection gets this non-unique index.
    await spread.database.fs.chunks.create_index([("files_id", 1), ("n", 1)])
    await world.database("n1").files.write(world.request(), "spread", "logo", content(), media_type="image/png")
    return spread.database


async def test_sharded_gridfs_chunks_reject_a_second_file_with_the_same_id(with_spread_chunks: Any) -> None:
    files = AsyncGridFS(with_spread_chunks)
    await files.put(b"first", _id=7, chunk_size=2)
    logo = await with_spread_chunks.fs.files.find_one({"filename": "logo"})
    for id, content in ((7, b"first"), (logo["_id"], b"logo")):
        with pytest.raises(FileExists):
            await files.put(b"a longer one", _id=id, chunk_size=2)
        assert await (await files.get(id)).read() == content
        await files.delete(id)
        await files.put(b"again", _id=id)
        assert await (await files.get(id)).read() == b"again"


@pytest.mark.parametrize(("is_ordered", "count"), [(True, 1), (False, 2)])
async def test_retried_insert_of_sharded_gridfs_chunks_returns_the_same_response(
    with_spread_chunks: Any, is_ordered: bool, count: int
) -> None:
    await with_spread_chunks.fs.chunks.insert_one({"files_id": 1, "n": 0})
    chunks = [{"_id": file, "files_id": file, "n": 0} for file in range(3)]
    async with with_spread_chunks.client.start_session() as session:
        command = {"insert": "fs.chunks", "documents": chunks, "ordered": is_ordered, "txnNumber": Int64(99)}
        for _ in range(2):
            answer = await with_spread_chunks.command(command, session=session)
            assert (answer["n"], [error["index"] for error in answer["writeErrors"]]) == (count, [1])
    assert await with_spread_chunks.fs.chunks.count_documents({"_id": {"$lt": 3}}) == count


@pytest.mark.parametrize("is_ordered", [True, False])
@pytest.mark.parametrize("was_taken", [True, False])
async def test_retry_returns_the_original_response_after_sharded_gridfs_chunks_changed(
    with_spread_chunks: Any, is_ordered: bool, was_taken: bool
) -> None:
    stored, other = with_spread_chunks.fs.chunks, {"files_id": 1, "n": 1}
    if was_taken:
        await stored.insert_one(other)
    chunks = [{"_id": id, "files_id": id // 2, "n": id % 2} for id in range(6)]
    command = {"insert": "fs.chunks", "documents": chunks, "ordered": is_ordered, "txnNumber": Int64(99)}
    async with with_spread_chunks.client.start_session() as session:
        first = await with_spread_chunks.command(command, session=session)
        await stored.delete_many({"files_id": 1})
        if not was_taken:
            await stored.insert_one(other)
        before = await stored.distinct("_id")
        again = await with_spread_chunks.command(command, session=session)
    assert (again["n"], again.get("writeErrors")) == (first["n"], first.get("writeErrors"))
    assert all(error["keyValue"] == {"files_id": 1, "n": 1} for error in again.get("writeErrors", ()))
    assert await stored.distinct("_id") == before


@pytest.mark.parametrize("field", ["files_id", "_id"])
async def test_sharded_gridfs_chunks_can_have_ids_with_many_fields(with_spread_chunks: Any, field: str) -> None:
    chunks = [{"files_id": 1, "n": n, field: dict.fromkeys(ascii_letters[:30], n)} for n in range(100)]
    await with_spread_chunks.fs.chunks.insert_many(chunks)
    with pytest.raises(DuplicateKeyError):
        await with_spread_chunks.fs.chunks.insert_one(chunks[-1] | {"_id": "other"})


async def test_unsharded_gridfs_with_a_non_unique_chunk_index_rejects_a_duplicate_file_id(
    world: InProcessCluster, client: Any
) -> None:
    """Restoring sharded chunks into an unsharded database keeps their non-unique index."""
    await client.joined.fs.chunks.create_index([("files_id", 1), ("n", 1)])
    files = AsyncGridFS(client.joined)
    await files.put(b"first", _id=7, chunk_size=2)
    with pytest.raises(FileExists):
        await files.put(b"second", _id=7, chunk_size=2)
    assert await (await files.get(7)).read() == b"first"


async def test_invalid_unique_index_does_not_create_its_collection(spread: Any) -> None:
    with pytest.raises(OperationFailure):
        await spread.create_index("email", unique=True, partialFilterExpression={"email": {"$typo": 1}})
    assert await spread.database.list_collection_names() == []


async def test_nested_lookup_filter_fails_only_on_joined_documents(spread: Any) -> None:
    await spread.insert_many([{"_id": number} for number in range(4)])
    inner = [{"$match": {"$expr": {"$eq": [{"$divide": [2, "$_id"]}, 1]}}}]
    join = {"$lookup": {"from": "orders", "localField": "_id", "foreignField": "_id", "pipeline": inner, "as": "j"}}
    stages = [{"$match": {"_id": {"$gte": 2}}}, join]
    joined = [{"_id": 2, "j": [{"_id": 2}]}, {"_id": 3, "j": []}]
    assert await (await spread.aggregate([{"$facet": {"f": stages}}])).to_list() == [{"f": joined}]
    union = [{"$limit": 1}, {"$unionWith": {"coll": "orders", "pipeline": stages}}]
    assert await (await spread.aggregate(union)).to_list() == [{"_id": 0}, *joined]
    with pytest.raises(OperationFailure, match=r"at /pipeline/0/\$facet/f/0/\$lookup/pipeline/0/\$match"):
        await spread.aggregate([{"$facet": {"f": [join]}}])


@pytest.mark.parametrize("chunk_bytes", [100, 100_000], ids=["a part refuses", "the merge refuses"])
async def test_nested_lookup_too_large_to_read_in_full_reports_its_filter_error(
    spread: Any, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    await spread.insert_many([{"_id": number, "text": "x" * 100} for number in range(COUNT)])
    monkeypatch.setattr("raftdoc.query.sharded.rows.PIPELINE_BYTES_MAX", 1000)
    monkeypatch.setattr("raftdoc.query.sharded.rows.CHUNK_BYTES", chunk_bytes)
    inner = [{"$match": {"$expr": {"$eq": [{"$divide": [2, "$_id"]}, 1]}}}]
    join = {"from": "orders", "pipeline": inner, "as": "j"}
    pipeline, by_id = (
        [{"$match": {"_id": 2}}, {"$facet": {"f": [{"$lookup": join | fields}, {"$project": {"j._id": 1}}]}}]
        for fields in ({}, {"localField": "_id", "foreignField": "_id"})
    )
    assert await (await spread.aggregate(by_id)).to_list() == [{"f": [{"_id": 2, "j": [{"_id": 2}]}]}]
    with pytest.raises(OperationFailure, match=r"division by zero, in the \$match of a join .* \(at /pipeline\)"):
        await spread.aggregate(pipeline)
    await spread.delete_one({"_id": 0})
    assert await (await spread.aggregate(pipeline)).to_list() == [{"f": [{"_id": 2, "j": [{"_id": 2}]}]}]


async def test_other_requests_run_between_the_checks_of_sharded_gridfs_chunks(
    with_spread_chunks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = list[str]()

    async def find_without_waiting(*_: Any) -> tuple[list[Any], bool]:
        events.append("check")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return [], False

    monkeypatch.setattr(sharded_chunks, "find_first_page", find_without_waiting)
    monkeypatch.setattr(sharded_chunks, "IDS_PER_QUERY", 1)
    await with_spread_chunks.fs.chunks.insert_many([{"files_id": id, "n": 0} for id in range(3)])
    assert events == ["check", "other"] * 3


@pytest.mark.extended
async def test_a_transaction_with_many_writes_needs_only_the_shards_of_its_documents() -> None:
    async with InProcessCluster(5) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "spread", {"parts": 6})
        server = GatewayServer(database, GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append)
        await server.start("127.0.0.1", 0)
        async with AsyncMongoClient[Any]("127.0.0.1", server.port) as client, client.start_session() as session:
            orders = await client.spread.create_collection("orders")
            await session.with_transaction(lambda _: orders.insert_one({}, session=session))
            lost, _ = await world.break_shard_quorums("spread")
            left = [each for id in world.processes for each in world.node(id).replicas.values() if each.group in lost]
            await world.wait_until("a part has no leader", lambda: not any(each.is_leader for each in left))
            ids = [
                id
                for id in range(200)
                if database._placements.document_placement("spread", "orders", id).group not in lost
            ]
            assert len(ids) > 4
            async with await session.start_transaction():
                await orders.insert_many([{"_id": id} for id in ids], session=session)
            assert len(await orders.find({"_id": {"$in": ids}}).to_list()) == len(ids)
        await server.close(drain_s=5)
