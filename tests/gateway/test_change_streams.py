"""Change streams deliver every change once and in order, and can resume from any token."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from typing import Any

import bson
import pytest
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc.access.grants import parse_grants
from raftdoc.database.changes import batches
from raftdoc.database.changes.feeds import FeedService
from raftdoc.database.database import Database
from raftdoc.errors import NoLeader
from raftdoc.gateway.change_streams import streams as change_streams
from raftdoc.gateway.change_streams.differences import diff_documents
from raftdoc.gateway.server import GatewayServer
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from tests.database.world import InProcessCluster
from tests.gateway.wire import WireClient

from .users import PASSWORD, add_user


async def read_events(stream: Any, count: int) -> list[Any]:
    async with asyncio.timeout(60):
        return [await stream.next() for _ in range(count)]


async def test_every_kind_of_change_is_reported(orders: Any) -> None:
    async with await orders.watch() as stream:
        await orders.insert_one({"_id": 1, "qty": 1, "note": "x"})
        await orders.update_one({"_id": 1}, {"$set": {"qty": 2}, "$unset": {"note": 1}})
        await orders.replace_one({"_id": 1}, {"qty": 3})
        await orders.delete_one({"_id": 1})
        events = await read_events(stream, 4)
    assert [event["operationType"] for event in events] == ["insert", "update", "replace", "delete"]
    assert {event["documentKey"]["_id"] for event in events} == {1}
    assert [event.get("fullDocument") for event in events] == [
        {"_id": 1, "qty": 1, "note": "x"},
        None,
        {"_id": 1, "qty": 3},
        None,
    ]
    assert events[1]["updateDescription"] == {
        "updatedFields": {"qty": 2},
        "removedFields": ["note"],
        "truncatedArrays": [],
    }
    assert events[0]["ns"] == {"db": "shop", "coll": "orders"}


@pytest.mark.parametrize("parts", [1, 2])
async def test_only_events_of_a_transaction_have_its_session_and_number(
    world: InProcessCluster, client: Any, orders: Any, parts: int
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    async with await orders.watch() as stream, client.start_session() as session:
        await orders.insert_one({"_id": "alone"}, session=session)
        assert "lsid" not in await stream.next()
        numbers = []
        for count in (8, 1):
            async with await session.start_transaction():
                await orders.insert_many([{"_id": count + id} for id in range(count)], session=session)
            events = await read_events(stream, count)
            assert [event["lsid"] for event in events] == [session.session_id] * count
            numbers += {event["txnNumber"] for event in events}
        assert numbers == [numbers[0], numbers[0] + 1]
        await orders.delete_one({"_id": "alone"})
        assert "lsid" not in await stream.next()


async def test_first_stream_has_a_write_that_directly_follows_the_enabling_of_the_log(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"_id": "before"})
    ensure_change_log = FeedService._ensure_change_log

    async def enable_and_insert(*arguments: Any) -> Any:
        log = await ensure_change_log(*arguments)
        monkeypatch.undo()
        await orders.insert_one({"_id": "while opening"})
        return log

    monkeypatch.setattr(FeedService, "_ensure_change_log", enable_and_insert)
    async with await orders.watch() as stream:
        await orders.insert_one({"_id": "after"})
        assert (await stream.next())["documentKey"] == {"_id": "while opening"}


async def test_a_comparison_with_the_old_document_finds_each_change_of_an_object(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "address": {"city": "Ulm"}})
    pipeline = [{"$match": {"$expr": {"$ne": ["$fullDocument.address", "$fullDocumentBeforeChange.address"]}}}]
    async with await orders.watch(pipeline, full_document="required", full_document_before_change="required") as stream:
        for fields in ({"address": {"city": "Bonn"}}, {"qty": 1}, {"address.city": "Kiel"}):
            await orders.update_one({"_id": 1}, {"$set": fields})
        events = await read_events(stream, 2)
    assert [event["fullDocument"]["address"]["city"] for event in events] == ["Bonn", "Kiel"]


async def test_resuming_a_stream_does_not_recreate_a_dropped_database(client: Any, orders: Any) -> None:
    async with await orders.watch() as stream:
        token = stream.resume_token
    await client.drop_database("shop")
    with pytest.raises(OperationFailure) as refused:
        await orders.watch(resume_after=token)
    assert refused.value.code == 286
    assert await client.list_database_names() == []


async def test_a_field_name_that_is_invalid_in_bson_is_omitted_from_events(
    world: InProcessCluster, orders: Any
) -> None:
    """Otherwise the stream would fail at that event, and again on every resume."""
    async with await orders.watch(max_await_time_ms=10) as stream:
        assert await stream.try_next() is None
        body = b'{"_id":1,"a\\u0000":1,"b":[{"\\u0000":1,"c":"\\u0000"}]}'
        await world.database("n1").create_document(world.request(), "shop", "orders", 1, body)
        await orders.insert_one({"_id": 2})
        events = await read_events(stream, 2)
    assert [event["fullDocument"] for event in events] == [{"_id": 1, "b": [{"c": "\0"}]}, {"_id": 2}]


async def test_a_stream_resumes_after_any_token(orders: Any) -> None:
    async with await orders.watch(max_await_time_ms=10) as stream:
        assert await stream.try_next() is None
        before = stream.resume_token
        await orders.insert_many([{"_id": number} for number in range(5)])
        (first, _) = await read_events(stream, 2)
        tokens = {0: before, 1: first["_id"], 2: stream.resume_token}
    for count, token in tokens.items():
        async with await orders.watch(resume_after=token, batch_size=2) as stream:
            assert [event["documentKey"]["_id"] for event in await read_events(stream, 5 - count)] == [*range(count, 5)]


async def test_events_of_one_large_write_come_in_size_limited_batches(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Drivers reject a response over 48 MB, and a retry would get the same response."""
    monkeypatch.setattr(change_streams, "BATCH_BYTES", 1)
    shop = orders.database
    stream = await shop.command("aggregate", "orders", pipeline=[{"$changeStream": {}}], cursor={})
    await orders.insert_many([{"_id": number} for number in range(3)])
    found: list[int] = []
    while len(found) < 3:
        answer = await shop.command("getMore", stream["cursor"]["id"], collection="orders")
        batch = [event["documentKey"]["_id"] for event in answer["cursor"]["nextBatch"]]
        assert len(batch) <= 1
        found += batch
    assert found == [0, 1, 2]


async def test_a_driver_resumes_automatically_after_a_brief_loss_of_the_leader(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow, failures = Database.follow_feed, [NoLeader("the group has no leader now")]

    async def fail_once(*arguments: Any, **options: Any) -> Any:
        if failures:
            raise failures.pop()
        return await follow(*arguments, **options)

    async with await orders.watch() as stream:
        await orders.insert_one({"_id": 1})
        await read_events(stream, 1)
        monkeypatch.setattr(Database, "follow_feed", fail_once)
        await orders.insert_one({"_id": 2})
        (event,) = await read_events(stream, 1)
    assert (event["documentKey"]["_id"], failures) == (2, [])


async def _token_then_disable_pre_images(world: InProcessCluster, orders: Any) -> Any:
    await orders.insert_one({"_id": 1, "note": "x"})
    async with await orders.watch() as stream:
        token = stream.resume_token
    await world.database("n1").enable_change_log(world.request(), "shop", old=False, keep_ms=None)
    return token


async def test_a_stream_ends_at_an_update_whose_removed_fields_it_cannot_know(
    world: InProcessCluster, orders: Any
) -> None:
    token = await _token_then_disable_pre_images(world, orders)
    await orders.replace_one({"_id": 1}, {"note": "y"})
    await orders.update_one({"_id": 1}, {"$unset": {"note": 1}})
    async with await orders.watch(resume_after=token, full_document_before_change="whenAvailable") as stream:
        (event,) = await read_events(stream, 1)
        assert (event["operationType"], event["fullDocumentBeforeChange"]) == ("replace", None)
        with pytest.raises(OperationFailure, match="the document before") as refusal:
            await read_events(stream, 1)
    assert refusal.value.code == 286


async def test_a_stream_that_requires_pre_images_fails_at_a_change_without_one(
    world: InProcessCluster, orders: Any
) -> None:
    token = await _token_then_disable_pre_images(world, orders)
    await orders.delete_one({"_id": 1})
    with pytest.raises(OperationFailure, match="the document before"):
        await orders.watch(resume_after=token, full_document_before_change="required")


async def test_a_drop_event_has_no_pre_image(orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    async with await orders.watch(full_document_before_change="required") as stream:
        await orders.drop()
        (event,) = await read_events(stream, 1)
    assert event["operationType"] == "drop"
    assert "fullDocumentBeforeChange" not in event


async def test_a_pipeline_filters_and_projects_events(client: Any) -> None:
    pipeline = [{"$match": {"operationType": "update"}}, {"$project": {"fullDocument": 1, "ns": 1}}]
    async with await client.shop.watch(pipeline, full_document="updateLookup") as stream:
        await client.shop.orders.insert_one({"_id": 1, "qty": 1})
        await client.shop.items.insert_one({"_id": 2})
        await client.shop.orders.update_one({"_id": 1}, {"$inc": {"qty": 1}})
        (event,) = await read_events(stream, 1)
    assert (event["fullDocument"], event["ns"]["coll"]) == ({"_id": 1, "qty": 2}, "orders")
    assert "operationType" not in event


async def test_a_stream_needs_no_options_for_its_cursor(client: Any, orders: Any) -> None:
    await orders.insert_one({})
    opened = await client.shop.command({"aggregate": "orders", "pipeline": [{"$changeStream": {}}]})
    assert opened["cursor"]["id"]


async def test_a_dropped_collection_ends_its_stream(orders: Any) -> None:
    await orders.insert_one({})
    async with await orders.watch() as stream:
        await orders.drop()
        assert [event["operationType"] for event in await read_events(stream, 2)] == ["drop", "invalidate"]
        assert not stream.alive


async def test_drop_and_invalidate_events_go_through_the_pipeline(orders: Any) -> None:
    async with (
        await orders.watch([{"$match": {"operationType": "insert"}}]) as inserts,
        await orders.watch([{"$project": {"kind": "$operationType"}}]) as kinds,
        await orders.watch([{"$match": {"operationType": "invalidate"}}]) as ends,
    ):
        await orders.insert_one({"_id": 1})
        await orders.drop()
        await orders.insert_one({"_id": 2})
        assert [event["operationType"] async for event in inserts] == ["insert"]
        assert [event["kind"] async for event in kinds] == ["insert", "drop", "invalidate"]
        assert [list(event) async for event in ends] == [["_id", "operationType", "clusterTime", "wallTime"]]
    async with await orders.watch(start_after=inserts.resume_token) as later:
        assert [event["fullDocument"] for event in await read_events(later, 1)] == [{"_id": 2}]


@pytest.mark.parametrize(
    "stage", [{"$replaceWith": "$fullDocument"}, {"$set": {"_id": "$documentKey._id"}}, {"$unset": "_id"}]
)
async def test_a_pipeline_must_keep_the_token_of_an_event(orders: Any, stage: dict[str, Any]) -> None:
    async with await orders.watch([stage]) as stream:
        await orders.insert_one({"_id": 1})
        with pytest.raises(OperationFailure, match="resume token") as refused:
            await read_events(stream, 1)
    assert refused.value.code == 280
    async with await orders.watch(resume_after=stream.resume_token) as again:
        assert [event["fullDocument"] for event in await read_events(again, 1)] == [{"_id": 1}]


async def test_invalid_stream_options_are_rejected(orders: Any) -> None:
    for number, options in (
        (260, {"resume_after": {"_data": "made up"}}),
        (260, {"resume_after": {}}),
        (7182800, {"pipeline": [{"$changeStreamSplitLargeEvent": {"a": 1}}]}),
        (7182802, {"pipeline": [{"$changeStreamSplitLargeEvent": {}}, {"$match": {}}]}),
        (2, {"pipeline": [{"$group": {"_id": None}}]}),
    ):
        with pytest.raises(OperationFailure) as refused:
            await orders.watch(**options)
        assert refused.value.code == number


async def test_the_filter_of_a_stream_follows_its_collation(orders: Any) -> None:
    # PyMongo's `watch` accepts a collation but does not send it.
    pipeline = [{"$changeStream": {}}, {"$match": {"fullDocument.name": "ADA"}}]
    async with await orders.aggregate(pipeline, collation={"locale": "en", "strength": 2}) as stream:
        for name in ("bob", "Ada", "ADA"):
            await orders.insert_one({"name": name})
        assert [event["fullDocument"]["name"] for event in await read_events(stream, 1)] == ["Ada"]


async def test_a_stream_applies_the_row_filter_and_ends_when_access_is_revoked(
    client: Any, orders: Any, world: InProcessCluster
) -> None:
    await orders.insert_one({"_id": 0, "customer": "bob"})
    grants = parse_grants([{"database": "shop", "verbs": {"read": {"filter": {"customer": "$user.name"}}}}])
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=grants)
    host, port = await client.address
    async with (
        AsyncMongoClient(host, port, username="ada", password=PASSWORD) as ada,
        AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob,
        await bob.shop.orders.watch() as stream,
    ):
        await ada.shop.orders.insert_many([{"_id": 1, "customer": "eve"}, {"_id": 2, "customer": "bob"}])
        assert [event["documentKey"]["_id"] for event in await read_events(stream, 1)] == [2]
        await add_user(world, "bob", password=None)
        with pytest.raises(OperationFailure):
            await read_events(stream, 1)


async def test_a_waiting_reader_gets_nothing_after_its_right_is_revoked(
    client: Any, orders: Any, world: InProcessCluster
) -> None:
    await orders.insert_one({"_id": 0})
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "read@shop")
    host, port = await client.address
    replica = world.processes[NodeId("n1")].directory.database_replica("shop")
    assert replica is not None
    async with (
        AsyncMongoClient(host, port, username="ada", password=PASSWORD) as ada,
        AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob,
        await bob.shop.orders.watch(max_await_time_ms=20_000) as stream,
    ):
        waiting = asyncio.create_task(read_events(stream, 1))
        await world.wait_until("he waits", lambda: bool(replica.reads.applying))
        await add_user(world, "bob", password=None)
        await ada.shop.orders.insert_one({"_id": 1})
        with pytest.raises(OperationFailure):
            await waiting


def test_an_update_description_lists_updated_and_removed_paths() -> None:
    before = {"a": 1, "b": {"c": 1, "d": 2}, "e": [1], "f": {"$oid": "0" * 24}, "g": 1, "h": [0]}
    after = {"a": 1.0, "b": {"c": 1, "x": 2}, "e": [1, 2], "f": {"$oid": "1" * 24}, "g": True, "h": [False]}
    updated, removed = diff_documents(before, after)
    assert updated == {"a": 1.0, "b.x": 2, "e": [1, 2], "f": {"$oid": "1" * 24}, "g": True, "h": [False]}
    assert removed == ["b.d"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {"example.com": 1}),
        ({"example.com": 1}, {"example.com": 2}),
        ({"example.com": {"n": 1}}, {"example.com": {"n": 2}}),
        ({"example.com": 1, "n": 1}, {"n": 1}),
        ({"": 1}, {"": 2}),
        ({"x": 1, "y": 2}, {"y": 2, "x": 1}),
        ({"y": 2}, {"x": 1, "y": 2}),
        ({}, {"y": 2, "x": 1}),
        ({"n": 1}, {"n": 1, "10": 1, "9": 1}),
    ],
)
def test_an_object_is_reported_whole_if_its_paths_would_not_reproduce_it(old: Any, new: Any) -> None:
    assert diff_documents({"a": {"b": old}}, {"a": {"b": new}}) == ({"a.b": new}, [])


def test_new_fields_in_update_order_are_reported_by_their_paths() -> None:
    after = {"a": {"z": 1, "9": 2, "10": 3, "b": 4}}
    assert diff_documents({"a": {"z": 1}}, after) == ({"a.9": 2, "a.10": 3, "a.b": 4}, [])


def test_an_unchanged_dotted_field_name_does_not_affect_the_paths() -> None:
    assert diff_documents({"a": {"x.y": 1, "n": 1}}, {"a": {"x.y": 1, "n": 2}}) == ({"a.n": 2}, [])


async def test_a_stream_on_a_node_that_has_lost_the_leader_gets_a_resumable_error(
    gateway: GatewayServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the reader would get no events for ten minutes, although other nodes have changes."""

    def raise_no_leader(*_: object) -> None:
        raise NoLeader("this node has lost the leader")

    wire = await WireClient.open(gateway.port)
    opened = await wire.command(aggregate="orders", pipeline=[{"$changeStream": {}}], cursor={})
    monkeypatch.setattr(FeedService, "_check_leader_contact", raise_no_leader)
    asking = wire.command(getMore=bson.Int64(opened["cursor"]["id"]), collection="orders", maxTimeMS=1)
    answer = await asyncio.wait_for(asking, 10)
    assert (answer["codeName"], answer["errorLabels"]) == ("HostUnreachable", ["ResumableChangeStreamError"])
    await wire.close()


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_resumed_stream_waits_for_a_leader_until_its_deadline(
    gateway: GatewayServer, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    """A driver tries to resume only once. If that attempt fails, the stream ends."""
    refusals_left = 1000

    def check_contact(*_: object) -> None:
        nonlocal refusals_left
        refusals_left -= 1
        if refusals_left >= 0:
            raise NoLeader("this node has lost the leader")

    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    wire = await WireClient.open(gateway.port)
    opened = await wire.command(aggregate="orders", pipeline=[{"$changeStream": {}}], cursor={})
    pipeline = [{"$changeStream": {"resumeAfter": opened["cursor"]["postBatchResumeToken"]}}]
    monkeypatch.setattr(FeedService, "_check_leader_contact", check_contact)
    late = await wire.command(aggregate="orders", pipeline=pipeline, cursor={}, maxTimeMS=20)
    refusals_left = parts + 1
    resumed = await wire.command(aggregate="orders", pipeline=pipeline, cursor={})
    assert (late["ok"], resumed["ok"]) == (0, 1), resumed
    await wire.close()


@pytest.mark.parametrize("parts", [1, 2])
async def test_closing_a_stream_ends_its_wait(
    world: InProcessCluster, gateway: GatewayServer, client: Any, parts: int
) -> None:
    await world.database("n1").create_database(world.request(), "store", {"parts": parts})
    wire = await WireClient.open(gateway.port)
    id = (await wire.command("store", aggregate="goods", pipeline=[{"$changeStream": {}}], cursor={}))["cursor"]["id"]
    more = {"getMore": id, "collection": "goods", "maxTimeMS": 600_000}
    waiting = asyncio.ensure_future(wire.command("store", **more))
    while not await (await client.admin.aggregate([{"$currentOp": {}}, {"$match": {"ns": "store.goods"}}])).to_list():
        assert not waiting.done()
    await client.store.command("killCursors", "goods", cursors=[id, id])
    await client.store.goods.insert_one({"_id": "too late"})
    cursor = (await waiting)["cursor"]
    assert (cursor["nextBatch"], cursor["id"]) == ([], id)
    assert (await wire.command("store", **more))["codeName"] == "CursorNotFound"
    await wire.close()


async def test_the_history_lost_error_gives_advice_that_a_driver_can_follow(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with await orders.watch() as stream:
        token = stream.resume_token
    await orders.insert_one({"_id": 1})
    monkeypatch.setattr("raftdoc.statemachine.changes.log.ChangeView.first_position", 1 << 60)
    with pytest.raises(OperationFailure, match="no longer kept: begin again, without a token") as refusal:
        await read_events(await orders.watch(resume_after=token), 1)
    assert refusal.value.code == 286
    assert "snapshot" not in str(refusal.value)


async def test_no_empty_batch_follows_a_full_one_while_an_event_waits(gateway: GatewayServer, orders: Any) -> None:
    wire = await WireClient.open(gateway.port)
    opened = (await wire.command(aggregate="orders", pipeline=[{"$changeStream": {}}], cursor={}))["cursor"]
    for number in range(2):
        await orders.insert_one({"_id": number})
        more = await wire.command(getMore=opened["id"], collection="orders", batchSize=1, maxTimeMS=60_000)
        assert [event["documentKey"] for event in more["cursor"]["nextBatch"]] == [{"_id": number}]
    await wire.close()


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 2])
async def test_a_batch_continues_past_events_that_the_pipeline_filters_out(
    gateway: GatewayServer, world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    """Otherwise a job that stops at the first empty batch would never reach its event."""
    monkeypatch.setattr(change_streams, "DEFAULT_AWAIT_MS", 60_000)
    monkeypatch.setattr(change_streams, "FIRST_CATCH_UP_MS_MAX", 60_000)
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    wire = await WireClient.open(gateway.port)
    deletions = {"$match": {"operationType": "delete"}}
    opened = (await wire.command(aggregate="orders", pipeline=[{"$changeStream": {}}, deletions], cursor={}))["cursor"]
    for number in range(4):
        await orders.replace_one({"_id": 1}, {"text": str(number) * 600_000}, upsert=True)
    await orders.delete_one({"_id": 1})
    more = await wire.command(getMore=opened["id"], collection="orders")
    pipeline = [{"$changeStream": {"resumeAfter": opened["postBatchResumeToken"]}}, deletions]
    resumed = await wire.command(aggregate="orders", pipeline=pipeline, cursor={})
    await wire.close()
    assert (len(more["cursor"]["nextBatch"]), len(resumed["cursor"]["firstBatch"])) == (1, 1)


def slow_down_feed_reads(monkeypatch: pytest.MonkeyPatch, database: Database, orders: Any = None) -> list[Any]:
    """Make each feed read cover one write and take 250 ms of simulated time. Return the list of reads.

    If `orders` is given, a document is inserted into it after each read.
    """
    reads: list[Any] = []
    follow, start_ns = database.follow_feed, database.now_ns()

    async def follow_slowly(*arguments: Any, wait_ms: int) -> Any:
        reads.append(await follow(*arguments, wait_ms=wait_ms))
        if orders is not None:
            await orders.insert_one({})
        return reads[-1]

    # This gives the first batch time for four reads.
    monkeypatch.setattr(change_streams, "FIRST_CATCH_UP_MS_MAX", 1000)
    monkeypatch.setattr(batches, "EXAMINED_COUNT_MAX", 1)
    monkeypatch.setattr(database, "follow_feed", follow_slowly)
    monkeypatch.setattr(database, "now_ns", lambda: start_ns + len(reads) * 250 * NS_PER_MS)
    return reads


async def open_deletions_stream(wire: WireClient, token: Any = None, **fields: Any) -> Any:
    pipeline = [{"$changeStream": {"resumeAfter": token}}, {"$match": {"operationType": "delete"}}]
    return (await wire.command(aggregate="orders", pipeline=pipeline, cursor={}, **fields))["cursor"]


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("left_out", ["orders", "others"])
async def test_the_await_time_does_not_limit_catching_up_on_existing_changes(
    gateway: GatewayServer,
    world: InProcessCluster,
    orders: Any,
    monkeypatch: pytest.MonkeyPatch,
    parts: int,
    left_out: str,
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    for name in ("orders", "others"):
        await orders.database[name].insert_one({"_id": 1})
    wire = await WireClient.open(gateway.port)
    opened = await open_deletions_stream(wire)
    for number in range(2):
        await orders.database[left_out].replace_one({"_id": 1}, {"qty": number})
    await orders.delete_one({"_id": 1})
    slow_down_feed_reads(monkeypatch, world.database("n1"))
    more = await wire.command(getMore=opened["id"], collection="orders", maxTimeMS=1)
    resumed = await open_deletions_stream(wire, opened["postBatchResumeToken"])
    await wire.close()
    assert (len(more["cursor"]["nextBatch"]), len(resumed["firstBatch"])) == (1, 1)


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("backlog", "timeout_ms", "read_counts"), [(1, 0, (1, 1)), (2, 0, (2, 2)), (20, 0, (4, 16)), (20, 9000, (4, 12))]
)
async def test_a_batch_does_not_chase_a_writer_and_returns_before_the_driver_times_out(
    gateway: GatewayServer,
    world: InProcessCluster,
    orders: Any,
    monkeypatch: pytest.MonkeyPatch,
    backlog: int,
    timeout_ms: int,
    read_counts: tuple[int, int],
) -> None:
    monkeypatch.setattr(change_streams, "CATCH_UP_MS_MAX", 4000)
    await orders.insert_one({})
    wire = await WireClient.open(gateway.port)
    token = (await open_deletions_stream(wire))["postBatchResumeToken"]
    for _ in range(backlog):
        await orders.insert_one({})
    reads = slow_down_feed_reads(monkeypatch, world.database("n1"), orders)
    resumed = await open_deletions_stream(wire, token, maxTimeMS=timeout_ms)
    first_count = len(reads)
    more = await wire.command(getMore=resumed["id"], collection="orders", maxTimeMS=1)
    await wire.close()
    assert (first_count, len(reads) - first_count, more["cursor"]["nextBatch"]) == (*read_counts, [])


MATCHES: list[dict[str, Any]] = [
    {"fullDocument.team": "a"},
    {"fullDocument.team": {"$in": ["b", 1.0]}, "operationType": "update"},
    {"fullDocument.team": None},
    {"fullDocument.of.team": "a"},
    {"documentKey._id": 2},
    {"fullDocument.team": "a", "fullDocumentBeforeChange.team": "b"},
    {"fullDocument.team": "a", "fullDocumentBeforeChange.of.team": "b"},
    {"$or": [{"fullDocument.team": "a"}, {"fullDocumentBeforeChange.team": "b"}]},
    {"$or": [{"fullDocument.team": "a"}, {"operationType": "delete"}]},
    {"$nor": [{"fullDocument.team": "a"}]},
]


async def test_leading_match_selects_the_same_events_as_a_later_one(orders: Any) -> None:
    random, teams = Random(1), ["a", "A", "b", 1, None, ["a", "b"]]
    images = {"full_document": "updateLookup", "full_document_before_change": "required"}
    async with await orders.watch(**images) as stream:
        start = stream.resume_token
    for _ in range(60):
        id, fields = (
            {"_id": random.randrange(4)},
            {"team": random.choice(teams), "of": [{"team": random.choice(teams)}]},
        )
        await random.choice(
            [
                partial(orders.delete_one, id),
                partial(orders.replace_one, id, fields, upsert=True),
                *[partial(orders.update_one, id, {"$set": fields}, upsert=True)] * 2,
            ]
        )()

    async def read(pipeline: list[Any], **options: Any) -> list[Any]:
        async with await orders.watch(pipeline, resume_after=start, max_await_time_ms=1, **images, **options) as found:
            events = []
            while (event := await found.try_next()) is not None:
                events.append({**event, "_id": None})
            return events

    caseless = {"collation": {"locale": "en", "strength": 2}}
    for match, options in [*[(each, {}) for each in MATCHES], (MATCHES[0], caseless)]:
        expected = await read([{"$unset": "nothing"}, {"$match": match}], **options)
        assert expected, match
        assert await read([{"$match": match}], **options) == expected, match
