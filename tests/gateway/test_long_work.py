"""Long-running work is kept off the event loop, where it would stop a leader from sending heartbeats."""

from __future__ import annotations

import asyncio
import threading
from itertools import groupby
from typing import Any

import pytest
from bson import Code, ObjectId
from pymongo import DeleteMany
from pymongo.errors import OperationFailure

from raftdoc.database.transaction_snapshots import TransactionSnapshots
from raftdoc.database.transactions import cross_shard
from raftdoc.gateway.change_streams import streams as change_streams
from raftdoc.gateway.codec import encoding
from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX
from raftdoc.gateway.commands import bulk_writes, reads
from raftdoc.gateway.request import command
from raftdoc.gateway.writes import inserts, statements
from raftdoc.gateway.writes.statements import StatementRunner
from raftdoc.query.context import EvaluationContext
from raftdoc.query.stages import joins
from raftdoc.routing import pacing
from tests.database.world import InProcessCluster

from .test_change_streams import read_events

LARGE = {"_id": 1, "text": "x" * INLINE_CONVERSION_BYTES_MAX}


def track_loop_or_thread(monkeypatch: pytest.MonkeyPatch, name: str, *owners: object) -> set[str]:
    """Patch a function, and return a set that records where it runs: "loop" or "thread"."""
    places: set[str] = set()
    loop_thread, function = threading.get_ident(), getattr(owners[0], name)

    def record_call(*arguments: Any, **options: Any) -> Any:
        places.add("loop" if threading.get_ident() == loop_thread else "thread")
        return function(*arguments, **options)

    for owner in owners:
        monkeypatch.setattr(owner, name, record_call)
    return places


@pytest.mark.parametrize(
    ("written", "pipeline", "place"),
    [
        ([{"_id": 1}], [{"$match": {"operationType": "insert"}}], "loop"),
        ([{"_id": 1}], [{"$set": {"n": {"$range": [0, 9]}}}], "thread"),
        ([LARGE], [], "thread"),
        ([{"_id": number} for number in range(300)], [], "thread"),
    ],
    ids=["small", "long-pipeline", "large", "many"],
)
async def test_change_events_are_converted_on_the_loop_only_if_few_and_small(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, written: list[Any], pipeline: list[Any], place: str
) -> None:
    places = track_loop_or_thread(monkeypatch, "json_to_bson", change_streams)
    async with await orders.watch(pipeline) as stream, client.start_session() as session:
        async with await session.start_transaction():
            await orders.insert_many(written, session=session)
        assert [event["fullDocument"] for event in await read_events(stream, len(written))] == written
    assert places == {place}


async def test_event_that_bson_cannot_encode_is_rejected(orders: Any) -> None:
    made = {"$arrayToObject": [[{"k": "$fullDocument.name", "v": 1}]]}
    async with await orders.watch([{"$set": {"made": made}}]) as stream:
        await orders.insert_one({"name": "a\0"})
        with pytest.raises(OperationFailure):
            await read_events(stream, 1)


@pytest.mark.parametrize("method", ["find_one", "find_one_and_delete"])
@pytest.mark.parametrize(("document", "place"), [({"_id": 1}, "loop"), (LARGE, "thread")], ids=["small", "large"])
async def test_document_is_converted_on_the_loop_only_if_small(
    orders: Any, monkeypatch: pytest.MonkeyPatch, method: str, document: Any, place: str
) -> None:
    await orders.insert_one(document)
    places = track_loop_or_thread(monkeypatch, "_decode_documents", encoding)
    assert await getattr(orders, method)({"_id": 1}) == document
    assert places == {place}


@pytest.mark.parametrize(("count", "place"), [(2, "loop"), (3000, "thread")], ids=["few", "many"])
async def test_filter_is_converted_on_the_loop_only_if_short(
    orders: Any, monkeypatch: pytest.MonkeyPatch, count: int, place: str
) -> None:
    ids = [ObjectId() for _ in range(count)]
    await orders.insert_one({"_id": ids[-1]})
    places = track_loop_or_thread(monkeypatch, "bson_to_json", command)
    assert await orders.find({"_id": {"$in": ids}}).to_list() == [{"_id": ids[-1]}]
    with pytest.raises(OperationFailure, match=f"scope cannot be stored.*/n/\\$in/{count * 2}"):
        await orders.find_one({"n": {"$in": [0.5] * count * 2 + [Code("f()", {"x": 1})]}})
    assert places == {place}


async def test_a_long_pipeline_without_collections_runs_in_a_thread(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    places = track_loop_or_thread(monkeypatch, "next_random_bits", EvaluationContext)
    cursor = await client.empty.aggregate(
        [{"$documents": [{"n": 2}]}, {"$match": {"$expr": {"$lt": [{"$rand": {}}, "$n"]}}}]
    )
    assert await cursor.to_list() == [{"n": 2}]
    assert places == {"thread"}


@pytest.mark.parametrize(("count", "place"), [(2, "loop"), (100, "thread")], ids=["few", "many"])
async def test_distinct_values_are_converted_on_the_loop_only_if_few(
    orders: Any, monkeypatch: pytest.MonkeyPatch, count: int, place: str
) -> None:
    values = [{"n": number, "_id": ObjectId()} for number in range(count)]
    await orders.insert_one({"values": values})
    places = track_loop_or_thread(monkeypatch, "encode_values", reads)
    # Compare with repr(), because the order of the fields matters too.
    assert repr(await orders.distinct("values")) == repr(values)
    assert places == {place}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("read_count", "place"), [(2, "loop"), (20, "thread")])
@pytest.mark.usefixtures("serializable")
async def test_read_checks_are_routed_to_shards_on_the_loop_only_if_few(
    world: InProcessCluster, client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, read_count: int, place: str
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
    await orders.insert_one({"_id": 1})
    places = track_loop_or_thread(monkeypatch, "parse_filter", cross_shard)
    async with client.start_session() as session, await session.start_transaction():
        for start in range(read_count):
            await orders.find_one({"_id": {"$in": [*range(start, 300)]}}, session=session)
        await orders.insert_one({"_id": 2}, session=session)
    assert places == {place}


@pytest.mark.usefixtures("serializable")
async def test_long_filters_on_shards_are_not_validated_again_for_writes_to_other_collections(
    world: InProcessCluster, client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
    await orders.insert_one({"_id": 1})
    refreshes = track_loop_or_thread(monkeypatch, "refresh", TransactionSnapshots)
    async with client.start_session() as session, await session.start_transaction():
        for start in range(3):
            await orders.find_one({"_id": {"$in": [*range(start, 300)]}}, session=session)
            await orders.database.others.insert_many([{} for _ in range(10)])
    assert not refreshes


def track_calls_and_yields(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[str]:
    """Patch a function, and return a list that records each call and each time that other work runs."""
    function, events = getattr(owner, name), list[str]()

    def record_call(*arguments: Any, **options: Any) -> Any:
        events.append("call")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, record_call)
    return events


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("database", "collection", "in_transaction"),
    [
        ("shop", "orders", False),
        ("shop", "orders", True),
        ("shop", "missing", False),
        ("missing", "orders", False),
        ("spread", "orders", True),
    ],
)
async def test_other_requests_run_between_statements_that_write_nothing(
    world: InProcessCluster,
    client: Any,
    monkeypatch: pytest.MonkeyPatch,
    database: str,
    collection: str,
    in_transaction: bool,
) -> None:
    await world.database("n1").create_database(world.request(), "spread", {"parts": 2})
    for name in ("shop", "spread"):
        await client[name].orders.insert_one({"_id": 1})
    events = track_calls_and_yields(monkeypatch, StatementRunner, "run_update_or_delete")
    async with client.start_session() as session:
        if in_transaction:
            await session.start_transaction()
        await client[database][collection].bulk_write([DeleteMany({"qty": 1})] * 100, session=session)
    assert events.count("call") == 100
    assert max(len([*run]) for _, run in groupby(events)) <= 20


async def test_other_requests_run_between_rejected_statements(orders: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await orders.insert_one({"_id": 1})
    events = track_calls_and_yields(monkeypatch, StatementRunner, "run_update_or_delete")
    updates = [{"q": {}, "u": {"$inc": {"qty": "1"}}}] * 100
    answer = await orders.database.command("update", "orders", updates=updates, ordered=False)
    assert len(answer["writeErrors"]) == events.count("call") == 100
    assert max(len([*run]) for _, run in groupby(events)) <= 20


async def test_other_requests_run_between_the_short_reads_of_one_task(world: InProcessCluster, orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    events = list[str]()
    for _ in range(100):
        events.append("read")
        asyncio.get_running_loop().call_soon(events.append, "other")
        await world.database("n1").collection_info(world.request(), "shop", "orders")
    assert max(len([*run]) for _, run in groupby(events)) <= 20


@pytest.mark.usual_cases(4)
@pytest.mark.parametrize(
    ("command", "owner", "name"),
    [
        ("insert", inserts, "error_from_code"),
        ("insert", inserts, "encode_json"),
        ("insert", statements, "build_write_error"),
        ("update", statements, "error_from_code"),
        ("update", statements, "build_write_error"),
        ("bulkWrite", bulk_writes, "check_known_fields"),
        ("bulkWrite", statements, "build_write_error"),
    ],
)
async def test_other_requests_run_between_the_many_errors_of_a_command(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, command: str, owner: object, name: str
) -> None:
    await orders.insert_one({"_id": 1, "qty": "many"})
    monkeypatch.setattr(pacing, "ITEMS_PER_YIELD", 10)
    events = track_calls_and_yields(monkeypatch, owner, name)
    if command == "bulkWrite":
        ops = [{"insert": 0, "document": {"_id": 1}}] * 100
        answer = await client.admin.command(command, ops=ops, nsInfo=[{"ns": orders.full_name}], ordered=False)
        positions = [line["idx"] for line in answer["cursor"]["firstBatch"] if not line["ok"]]
    else:
        update = {"q": {"_id": 1}, "u": {"$inc": {"qty": 1}}}
        writes = {"documents": [{"_id": 1}] * 100} if command == "insert" else {"updates": [update] * 100}
        answer = await orders.database.command(command, "orders", ordered=False, **writes)
        positions = [error["index"] for error in answer["writeErrors"]]
    assert positions == [*range(100)]
    assert events.count("call") >= 100
    assert max(len([*run]) for _, run in groupby(events)) <= 20


JOIN_BY_FIELDS = {"from": "notes", "as": "notes", "localField": "_id", "foreignField": "order"}


@pytest.mark.parametrize(
    ("note_count", "join", "place"),
    [
        (3, JOIN_BY_FIELDS, "loop"),
        (100, JOIN_BY_FIELDS, "thread"),
        (20, JOIN_BY_FIELDS | {"pipeline": [{"$lookup": {"from": "notes", "as": "all", "pipeline": []}}]}, "thread"),
    ],
    ids=["few", "many", "repeated"],
)
async def test_a_join_stays_on_the_loop_only_while_its_result_is_small(
    orders: Any, monkeypatch: pytest.MonkeyPatch, note_count: int, join: dict[str, Any], place: str
) -> None:
    await orders.insert_one({"_id": 1})
    await orders.database.notes.create_index("order")
    await orders.database.notes.insert_many([{"order": 1, "text": "x" * 1000} for _ in range(note_count)])
    places = track_loop_or_thread(monkeypatch, "with_value", joins)
    (joined,) = await (await orders.aggregate([{"$lookup": join}])).to_list()
    assert (len(joined["notes"]), "thread" if "thread" in places else "loop") == (note_count, place)
