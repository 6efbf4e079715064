"""A change stream of the cluster reports every database that its reader may see, and resumes after any token."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc.access.grants import parse_grants
from raftdoc.gateway.change_streams import cluster, fragments, streams
from raftdoc.gateway.change_streams.tokens import parse_resume_token
from tests.database.world import InProcessCluster

from .test_change_streams import read_events
from .users import PASSWORD, add_user


def summarize(events: list[Any]) -> dict[str, list[tuple[str, Any]]]:
    """Return the operations and ids of each database, in their order."""
    found: dict[str, list[tuple[str, Any]]] = {}
    for event in events:
        found.setdefault(event["ns"]["db"], []).append(
            (event["operationType"], event.get("documentKey", {}).get("_id"))
        )
    return found


async def test_stream_has_the_whole_history_of_later_databases_and_resumes_after_each_event(
    world: InProcessCluster, client: Any
) -> None:
    await client.old.log.insert_one({"_id": 0})
    async with await client.watch() as stream:
        tokens = [stream.resume_token]
    await world.database("n1").create_database(world.request(), "sharded", {"parts": 2})
    names = ("old", "new", "sharded")
    for name in (*names, "admin"):
        await client[name].log.insert_one({"_id": 1})
        await client[name].log.update_one({"_id": 1}, {"$set": {"n": 1}})
        await client[name].log.delete_one({"_id": 1})
    events = []
    for _ in range(9):
        async with await client.watch(resume_after=tokens[-1]) as stream:
            events += await read_events(stream, 1)
        tokens.append(events[-1]["_id"])
    assert summarize(events) == {name: [("insert", 1), ("update", 1), ("delete", 1)] for name in names}
    async with await client.watch(resume_after=tokens[-1], max_await_time_ms=1) as stream:
        assert await stream.try_next() is None
    async with await client.watch(start_at_operation_time=events[0]["clusterTime"]) as stream:
        assert summarize(await read_events(stream, 9)) == summarize(events)


async def test_waiting_stream_wakes_for_concurrent_first_writes_and_outlives_a_drop(client: Any) -> None:
    async with await client.watch(max_await_time_ms=300_000) as stream:
        for _ in range(2):
            writes = [client.shop.log.insert_one({"_id": id}) for id in range(4)]
            events, *_ = await asyncio.gather(read_events(stream, 4), *writes)
            assert sorted(summarize(events)["shop"]) == [("insert", id) for id in range(4)]
            (event,), _ = await asyncio.gather(read_events(stream, 1), client.drop_database("shop"))
            assert (event["operationType"], event["ns"]) == ("dropDatabase", {"db": "shop"})


@pytest.mark.parametrize(
    ("steps", "reported"),
    [
        ("a>c", "a>c"),
        ("a>c c>d", "a>d"),
        ("b>c a>b", "b>c a>b"),
        ("a>c b>a c>b", "b>renaming-0 a>b renaming-0>a"),
    ],
    ids=["once", "twice", "chain", "swap"],
)
async def test_stream_reports_each_rename_in_a_repeatable_order_and_continues_after_its_invalidate(
    world: InProcessCluster, client: Any, steps: str, reported: str
) -> None:
    names = {name: name for name in "ab"}
    for name in names:
        await client[name].log.insert_one({})
    async with await client.watch() as stream:
        token = stream.resume_token
    for name in names:
        await client[name].log.insert_one({"_id": name})
    for old, new in (step.split(">") for step in steps.split()):
        await world.database("n1").rename_database(world.request(), old, new)
        names[new] = names.pop(old)
    for old, new in (step.split(">") for step in reported.split()):
        async with await client.watch(start_after=token) as stream:
            rename, invalidate = [event async for event in stream]
        assert (rename["operationType"], rename["ns"], rename["to"]) == ("renameDatabase", {"db": old}, {"db": new})
        assert invalidate["operationType"] == "invalidate"
        token = invalidate["_id"]
    async with await client.watch(start_after=token) as stream:
        assert summarize(await read_events(stream, 2)) == {name: [("insert", id)] for name, id in names.items()}


async def test_waiting_stream_wakes_for_a_rename(world: InProcessCluster, client: Any) -> None:
    await client.shop.log.insert_one({})
    async with await client.watch(max_await_time_ms=300_000) as stream:
        rename = world.database("n1").rename_database(world.request(), "shop", "store")
        events, _ = await asyncio.gather(read_events(stream, 2), rename)
    assert [event["operationType"] for event in events] == ["renameDatabase", "invalidate"]


async def test_stream_fails_instead_of_skipping_changes_that_were_not_logged(
    world: InProcessCluster, client: Any
) -> None:
    async with await client.watch() as stream:
        await client.shop.log.insert_one({})
        await world.database("n1").disable_change_log(world.request(), "shop")
        with pytest.raises(OperationFailure, match="in the database shop") as error:
            await read_events(stream, 1)
    assert error.value.code == 286


async def test_stream_states_its_limit_of_databases(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "DATABASES_MAX", 1)
    for name in "ab":
        await client[name].log.insert_one({})
    with pytest.raises(OperationFailure, match="at most 1 databases"):
        await client.watch()


async def test_stream_applies_the_grants_of_each_collection(world: InProcessCluster, client: Any) -> None:
    host, port = await client.address
    grants = [
        {"database": "shop", "collection": "orders", "verbs": {"read": {"filter": {"customer": "$user.name"}}}},
        {"database": "news", "verbs": {"read": {}}},
    ]
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants(grants))
    await add_user(world, "eve")
    async with (
        AsyncMongoClient(host, port, username="ada", password=PASSWORD) as ada,
        AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob,
        AsyncMongoClient(host, port, username="eve", password=PASSWORD) as eve,
        await bob.watch(full_document="updateLookup", full_document_before_change="whenAvailable") as stream,
        await ada.watch() as everything,
    ):
        for hidden in (ada.secret.orders, ada.shop.salaries):
            await hidden.insert_one({"_id": 0, "customer": "bob"})
        await ada.shop.orders.insert_one({"_id": 1, "customer": "amy"})
        for change in ({"customer": "bob"}, {"n": 1}, {"customer": "amy"}, {"n": 2}):
            await ada.shop.orders.update_one({"_id": 1}, {"$set": change})
        await ada.news.posts.insert_one({"_id": 2})
        events = await read_events(stream, 4)
        assert summarize(events) == {"shop": [("insert", 1), ("update", 1), ("delete", 1)], "news": [("insert", 2)]}
        assert "amy" not in repr([{**event, "_id": None} for event in events])
        await add_user(world, "bob", grants=parse_grants(grants[1:]))
        for denied in (eve.watch, stream.next, lambda: bob.watch(resume_after=everything.resume_token)):
            with pytest.raises(OperationFailure) as error:
                await denied()
            assert error.value.code == 13


async def test_large_event_is_split_and_resumes_after_each_fragment(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (fragments, streams):
        monkeypatch.setattr(module, "FRAGMENT_BYTES_MAX", 3000)
    await orders.insert_one({"_id": 1})
    for source in (client, orders):
        options = {"pipeline": [{"$changeStreamSplitLargeEvent": {}}], "full_document": "updateLookup"}
        async with await source.watch(**options) as stream:
            await orders.update_one({"_id": 1}, {"$set": {"note": "x" * 2000}})
            await orders.replace_one({"_id": 1}, {})
            events = await read_events(stream, 3)
        assert [each.get("splitEvent") for each in events] == [{"fragment": 1, "of": 2}, {"fragment": 2, "of": 2}, None]
        whole = events[0] | events[1]
        assert whole["fullDocument"]["note"] == whole["updateDescription"]["updatedFields"]["note"] == "x" * 2000
        for position in (0, 1):
            async with await source.watch(**options, resume_after=events[position]["_id"]) as stream:
                assert await read_events(stream, 1) == [events[position + 1]]


async def test_right_to_write_does_not_add_a_database_to_the_stream_or_remove_it(
    world: InProcessCluster, client: Any
) -> None:
    host, port = await client.address
    for name in ("inbox", "outbox"):
        await client[name].log.insert_one({})
    reads = {"database": "news", "verbs": ["read"]}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([reads, {"database": "inbox", "verbs": ["write"]}]))
    async with (
        AsyncMongoClient(host, port, username="ada", password=PASSWORD) as ada,
        AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob,
        await bob.watch() as stream,
    ):
        grants = parse_grants([reads, {"database": "outbox", "verbs": ["write"]}])
        await add_user(world, "bob", password=None, grants=grants)
        await ada.news.posts.insert_one({"_id": 1})
        assert summarize(await read_events(stream, 1)) == {"news": [("insert", 1)]}


async def test_token_has_its_time_and_moves_between_scopes(client: Any) -> None:
    scopes = client.shop.log, client.shop, client
    for name in ("shop", "other"):
        await client[name].log.insert_one({"_id": "first"})
    opened = [await scope.watch() for scope in scopes]
    for id in range(3):
        await client.shop.log.insert_one({"_id": id})
    await client.other.log.insert_one({"_id": "later"})
    for stream in opened:
        async with stream:
            event, _ = await read_events(stream, 2)
        time = event["clusterTime"]
        assert event["_id"]["_data"].startswith(f"82{time.time:08X}{time.inc:08X}")
        for scope in scopes:
            async with await scope.watch(resume_after=event["_id"]) as resumed:
                found: dict[str, list[Any]] = {"shop": [], "other": []}
                while len(found["shop"]) < 2 or (scope is client and "later" not in found["other"]):
                    (each,) = await read_events(resumed, 1)
                    found[each["ns"]["db"]].append(each["documentKey"]["_id"])
            assert found["shop"] == [1, 2]


async def test_token_of_cluster_version_6_resumes_and_a_damaged_one_is_rejected(client: Any) -> None:
    async with await client.shop.watch() as stream:
        await client.shop.log.insert_many([{"_id": 1}, {"_id": 2}])
        first, second = await read_events(stream, 2)
    old = parse_resume_token(first["_id"])._replace(database="").encode()
    async with await client.shop.watch(resume_after=old) as stream:
        assert await read_events(stream, 1) == [second]
    data = first["_id"]["_data"]
    for source, damaged in ((client.shop, data[:-2]), (client.shop, data[:18] + "01"), (client.other, data)):
        with pytest.raises(OperationFailure) as rejected:
            await source.watch(resume_after={"_data": damaged})
        assert rejected.value.code == 260
