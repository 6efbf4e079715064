"""With history, every interface reads the documents of a past time, or says why it cannot."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from bson.timestamp import Timestamp
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc.access.grants import parse_grants
from raftdoc.api.server import HttpServer
from raftdoc.cli.main import main
from raftdoc.client import errors
from raftdoc.client.blocking import Client
from raftdoc.client.database import AsyncDatabase
from raftdoc.gateway.request.operation_times import time_to_timestamp
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.levels import Feature
from raftdoc.statemachine.changes import past
from raftdoc.statemachine.operation_time import last_operation_time_at
from raftdoc.telemetry.metrics import Registry
from raftdoc.tools.shell.literals import BadLine
from raftdoc.tools.shell.session import ShellSession, run_line, split_command
from tests.database.world import InProcessCluster
from tests.gateway.users import add_user

from .conftest import Api
from .test_history import connect_as

IDS = [f"d{number}" for number in range(8)]
TENANTS = ["ada", "bob", "eve", "joe"]
ORDERS = "/v1/dbs/shop/collections/orders"
JOIN = {"$lookup": {"from": "notes", "localField": "_id", "foreignField": "_id", "as": "notes"}}
SNAPSHOT_TOO_OLD = 239
Model = dict[str, dict[str, dict[str, Any]]]


@pytest_asyncio.fixture
async def world(request: pytest.FixtureRequest, tmp_path: Any) -> AsyncIterator[InProcessCluster]:
    size = getattr(request, "param", 1)
    old = InProcessCluster(1, old=["n1"], old_level=Feature.HISTORY - 1) if size == "old" else None
    searching = InProcessCluster(1, segments=tmp_path / "derived") if size == "search" else None
    async with old or searching or InProcessCluster(size) as world:
        yield world


@asynccontextmanager
async def connect_driver(world: InProcessCluster) -> AsyncIterator[Any]:
    fatal = world.members["n1"].fatal.append
    gateway = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), fatal)
    await gateway.start("127.0.0.1", 0)
    async with AsyncMongoClient[Any]("127.0.0.1", gateway.port) as driver:
        yield driver.shop
    await gateway.close(drain_s=5)


async def mark_time(world: InProcessCluster) -> datetime:
    """Return a millisecond that follows all writes so far, and precedes all later ones."""
    now_ms = world.node("n1").time_ms
    time_ms = now_ms() + 2
    await world.wait_until("the time has passed", lambda: now_ms() > time_ms + 1)
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)


def read_concern(time: datetime | Timestamp) -> dict[str, Any]:
    if isinstance(time, datetime):
        time = time_to_timestamp(last_operation_time_at(round(time.timestamp() * 1000)))
    return {"readConcern": {"level": "snapshot", "atClusterTime": time}}


async def split(world: InProcessCluster, shop: AsyncDatabase, parts: int) -> None:
    await shop.split(parts)
    await world.wait_until("the split", lambda: len(world.database("n1").record_of("shop").parts) == parts)


async def write_at_random(shop: AsyncDatabase, model: Model, random: Random, step: int) -> None:
    """Commit one write or several. A put can move its document to another shard."""
    lines = []
    for id in random.sample(IDS, random.choice([1, 1, 2, 4])):
        name = random.choice(["orders", "orders", "notes"])
        if id in model[name] and random.random() < 0.3:
            del model[name][id]
            lines.append({"collection": name, "delete": {"_id": id}})
        else:
            model[name][id] = document = {"_id": id, "tenant": random.choice(TENANTS), "n": step}
            lines.append({"collection": name, "replace": {"_id": id, "document": document, "upsert": True}})
    if len(lines) == 1 and id in model[name]:
        await shop[name].put(id, model[name][id])
    else:
        await shop.commit(lines)


async def check_reads(shop: AsyncDatabase, api: Api, driver: Any, at: datetime, model: Model, random: Random) -> None:
    orders, id, tenant = shop["orders"], random.choice(IDS), random.choice(TENANTS)
    stored = [model["orders"][id] for id in sorted(model["orders"])]
    owned = [each for each in stored if each["tenant"] == tenant]
    joined = [each | {"notes": [*filter(None, [model["notes"].get(each["_id"])])]} for each in stored]
    assert await orders.get(id, at=at) == await orders.find_one({"_id": id}, at=at) == model["orders"].get(id)
    assert await orders.find({"tenant": tenant}, sort="_id", at=at).to_list() == owned
    assert await orders.count_documents(at=at) == len(stored)
    assert await orders.distinct("n", {"n": {"$gte": 0}}, hint="by_n", at=at) == sorted({each["n"] for each in stored})
    assert await orders.aggregate([{"$sort": {"_id": 1}}, JOIN], at=at) == joined

    text, found, cursor = at.isoformat().replace("+00:00", "Z"), [], ""
    response = await api("GET", f"{ORDERS}/docs/{id}?at={text}")
    assert (None if response.status == 404 else response.json()) == model["orders"].get(id)
    while cursor is not None:
        page = (await api("GET", f"{ORDERS}/docs?at={text}&limit=4{cursor}")).json()
        found, cursor = found + page["documents"], page["cursor"] and f"&cursor={page['cursor']}"
    assert found == stored

    pages = await driver.cursor_command("find", "orders", sort={"_id": 1}, batchSize=3, **read_concern(at))
    assert await pages.to_list() == stored
    pipeline = [{"$match": {"_id": id}}, JOIN]
    pages = await driver.cursor_command("aggregate", "orders", pipeline=pipeline, cursor={}, **read_concern(at))
    assert await pages.to_list() == [each for each in joined if each["_id"] == id]


@pytest.mark.parametrize(
    ("world", "seed", "steps_per_layout"),
    [(1, 0, 3), pytest.param(4, 1, 3, marks=pytest.mark.extended)]
    + [pytest.param(size, seed, 8, marks=pytest.mark.long) for seed, size in enumerate([1, 3, 4, 4], 2)],
    indirect=["world"],
)
async def test_reads_at_each_past_time_agree_with_a_model(
    world: InProcessCluster,
    server: HttpServer,
    api: Api,
    seed: int,
    steps_per_layout: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An even seed begins without shards, and an odd one gets its shard key from a split."""
    monkeypatch.setattr(past, "PAGE_DOCUMENTS", 3)
    random, model, states = Random(seed), {"orders": {}, "notes": {}}, []
    async with connect_as(server) as client, connect_driver(world) as driver:
        shop = await client.create_database("shop", {"parts": 1 + seed % 2})
        await shop.create_collection("orders", None if seed % 2 else {"shard_key": "tenant"})
        await shop.create_collection("notes")
        await write_at_random(shop, model, random, 0)
        await shop.keep_changes(history=True)
        for step in range(1, 3 * steps_per_layout + 1):
            states.append((await mark_time(world), {name: dict(each) for name, each in model.items()}))
            await write_at_random(shop, model, random, step)
            if step == 2:
                await shop["orders"].create_index("n", name="by_n")
            if step in (steps_per_layout, 2 * steps_per_layout):
                await check_reads(shop, api, driver, *random.choice(states), random)
                if step > steps_per_layout and seed % 2:
                    assert (await api("PATCH", ORDERS, {"shard_key": "tenant"})).status == 200
                await split(world, shop, 3 if step == steps_per_layout else 4)
        for at, state in states:
            await check_reads(shop, api, driver, at, state, random)


@pytest.mark.parametrize("parts", [1, 2])
async def test_read_that_cannot_be_right_is_rejected(
    world: InProcessCluster, server: HttpServer, api: Api, parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect_as(server) as client, connect_driver(world) as driver:
        shop = await client.create_database("shop", {"parts": parts})
        orders, early = shop["orders"], await mark_time(world)
        for name in ("orders", "dropped", "recreated", "renamed", "replaced"):
            await shop[name].insert_many([{"_id": id, "tags": [id]} for id in IDS])
        with pytest.raises(errors.Conflict, match="keeps no history"):
            await orders.get("d0", at=early)
        await shop.keep_changes(history=True)
        with pytest.raises(errors.RaftdocError, match="the earliest time is") as too_early:
            await orders.get("d0", at=early)
        assert await orders.count_documents(at=too_early.value.detail.split()[-1]) == len(IDS)
        with pytest.raises(OperationFailure, match="the earliest time is") as too_old:
            await driver.command("find", "orders", **read_concern(early))
        assert too_old.value.code == SNAPSHOT_TOO_OLD
        with pytest.raises(errors.InvalidUse, match="time zone"):
            await orders.get("d0", at=early.replace(tzinfo=None))
        for text in ("9999-12-31T23:59:59Z", "1969-01-01T00:00:00Z", "2026-12-19T22:15:00", "yesterday", "", 5):
            assert (await api("POST", f"{ORDERS}/count", {"at": text})).status == 400
        assert (await api("POST", f"{ORDERS}/count", {"at": early.isoformat(), "pending": []})).status == 400

        at = await mark_time(world)
        await shop["dropped"].drop()
        await shop["recreated"].drop()
        await shop["recreated"].put("d0", {})
        await shop["renamed"].rename("replaced", drop_target=True)
        await shop["replaced"].rename("new")
        await orders.update_many({}, {"$set": {"tags": "none"}})
        for is_split in (False, True):
            if is_split:
                await split(world, shop, 3)
            for name in ("dropped", "recreated", "renamed", "new", "replaced"):
                with pytest.raises(errors.RaftdocError, match="dropped, replaced or renamed"):
                    await shop[name].get("d0", at=at)
                with pytest.raises(OperationFailure, match="dropped, replaced or renamed"):
                    await driver.command("find", name, **read_concern(at))
                with pytest.raises(errors.RaftdocError, match="dropped, replaced or renamed"):
                    await orders.aggregate([{"$lookup": JOIN["$lookup"] | {"from": name}}], at=at)
            with monkeypatch.context() as patch:
                patch.setattr(past, "REWOUND_DOCUMENTS_MAX", 1)
                with pytest.raises(errors.RaftdocError, match="too much has changed"):
                    await orders.count_documents(at=at)
                assert await orders.find_one({"_id": "d0"}, at=at) == {"_id": "d0", "tags": ["d0"]}
        await api("PATCH", ORDERS, {"shard_key": "tags"})
        await split(world, shop, 4)
        with pytest.raises(errors.RaftdocError, match="had an array"):
            await orders.count_documents({"tags": "d0"}, at=at)

        await client.drop_database("shop")
        await (await client.create_database("shop")).keep_changes(history=True)
        with pytest.raises(errors.RaftdocError, match="the earliest time is"):
            await orders.get("d0", at=at)


@pytest.mark.parametrize("world", ["old"], indirect=True)
async def test_time_is_rejected_below_the_cluster_version_of_history(shop: Api) -> None:
    assert (await shop("POST", f"{ORDERS}/count", {"at": "2020-01-01T00:00:00Z"})).status == 409


@pytest.mark.parametrize("parts", [1, 2])
async def test_later_indexes_and_evictions_do_not_change_the_past(
    world: InProcessCluster, server: HttpServer, parts: int
) -> None:
    async with connect_as(server) as client, connect_driver(world) as driver:
        shop = await client.create_database("shop", {"parts": parts})
        await shop.keep_changes(history=True)
        await driver.create_collection("log", capped=True, size=9999, max=2)
        await driver.log.insert_many([{"_id": "z"}, {"_id": "a"}])
        twins = [{"_id": id, "code": 1} for id in IDS]
        written = (await driver.command("insert", "orders", documents=twins))["operationTime"]
        at = await mark_time(world)
        await driver.log.insert_many([{"_id": "m"}, {"_id": "b"}])
        await shop["orders"].update_many({}, [{"$set": {"code": "$_id"}}])
        await shop["orders"].create_index("code", unique=True)
        await shop["later"].put("a", {})
        assert await shop["log"].find(at=at).to_list() == [{"_id": "z"}, {"_id": "a"}]
        assert await shop["orders"].find({"code": 1}, sort="_id", at=at).to_list() == twins
        assert await shop["later"].count_documents(at=at) == 0
        found = await driver.command("find", "orders", filter={"code": 1}, sort={"_id": 1}, **read_concern(written))
        assert (found["cursor"]["firstBatch"], found["cursor"]["atClusterTime"]) == (twins, written)


@pytest.mark.parametrize("parts", [1, 2])
async def test_present_row_filter_applies_to_the_past(world: InProcessCluster, server: HttpServer, parts: int) -> None:
    own = {"database": "shop", "collection": "orders", "verbs": {"read": {"filter": {"tenant": "bob"}}}}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([own]))
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        shop, orders = await ada.create_database("shop", {"parts": parts}), bob["shop"]["orders"]
        await shop.keep_changes(history=True)
        await shop["orders"].insert_many([{"_id": tenant, "tenant": tenant} for tenant in TENANTS])
        await shop["notes"].put("bob", {})
        at = await mark_time(world)
        await shop["orders"].update_many({}, {"$set": {"tenant": "bob"}})
        await split(world, shop, 3)
        mine = [{"_id": "bob", "tenant": "bob"}]
        assert await orders.find(at=at).to_list() == await orders.get_many(TENANTS, at=at) == mine
        assert await orders.aggregate([{"$unionWith": "orders"}], at=at) == mine * 2
        with pytest.raises(errors.AccessDenied):
            await orders.aggregate([JOIN], at=at)


@pytest.mark.parametrize("parts", [1, pytest.param(2, marks=pytest.mark.extended)])
async def test_fields_in_a_joined_collection_stay_hidden_in_the_past(
    world: InProcessCluster, server: HttpServer, parts: int
) -> None:
    grants = [{"database": "shop", "collection": name, "verbs": ["read"]} for name in ("orders", "joined")]
    grants += [{"database": "shop", "collection": "notes", "verbs": {"read": {"filter": {"tenant": "bob"}}}}]
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants(grants))
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        shop = await ada.create_database("shop", {"parts": parts})
        await shop.keep_changes(history=True)
        await shop["orders"].insert_many([{"_id": "ada"}, {"_id": "bob"}])
        await shop["notes"].insert_many([{"_id": tenant, "tenant": tenant, "card": 7} for tenant in ("ada", "bob")])
        pipeline = [{"$sort": {"_id": 1}}, JOIN, {"$project": {"cards": "$notes.card"}}]
        await shop.create_collection("joined", {"view_on": "orders", "pipeline": pipeline})
        at = await mark_time(world)
        await shop["notes"].update_many({}, {"$set": {"tenant": "bob", "card": 0}})
        expected = [{"_id": "ada", "cards": []}, {"_id": "bob", "cards": [7]}]
        assert await bob["shop"]["orders"].aggregate(pipeline, at=at) == expected
        assert await bob["shop"]["joined"].find(at=at).to_list() == expected


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("world", ["search"], indirect=True)
async def test_later_indexes_of_every_kind_find_the_old_documents(
    world: InProcessCluster, server: HttpServer, parts: int
) -> None:
    def build_order(id: str, n: int) -> dict[str, Any]:
        where = {"type": "Point", "coordinates": [n, 0]}
        return {"_id": id, "n": n, "text": ["ink", "pen"][n], "where": where, "taste": [1 - n, n]}

    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": parts})
        orders = shop["orders"]
        await shop.keep_changes(history=True)
        await orders.insert_many([build_order("a", 0), build_order("b", 1)])
        at = await mark_time(world)
        for id, n in (("a", 1), ("b", 0)):
            await orders.put(id, build_order(id, n))
        await orders.create_index("n", name="low", partial={"n": 0})
        await orders.create_index("n", unique=True)
        await orders.create_index({"text": "text"})
        await orders.create_index({"where": "2dsphere"})
        vectors = {"fields": {"taste": "vector"}, "vectors": {"taste": {"dimensions": 2}}}
        await orders.create_indexes([vectors])
        near = {"where": {"$near": {"$geometry": build_order("", 0)["where"], "$maxDistance": 10}}}
        for time, id in ((at, "a"), (None, "b"), (at, "a")):
            expected = [build_order(id, 0)]
            assert await orders.find({"n": 0}, hint="low", at=time).to_list() == expected
            assert await orders.find({"n": 0}, at=time).to_list() == expected
            assert await orders.find({"_id": id, "n": 0}, at=time).to_list() == expected
            assert await orders.search("ink", at=time).to_list() == expected
            assert await orders.find(near, at=time).to_list() == expected
            assert await orders.nearest("taste", [1, 0], limit=1, at=time) == expected


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 2])
async def test_time_before_a_restore_is_rejected_for_what_it_has_replaced(
    world: InProcessCluster, server: HttpServer, tmp_path: Any, parts: int
) -> None:
    async def run_backup(action: str, *options: str) -> None:
        arguments = ["backup", action, "shop", str(tmp_path), "--url", f"http://127.0.0.1:{server.port}", *options]
        assert await asyncio.to_thread(main, arguments) == 0

    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": parts})
        await shop.keep_changes(history=True)
        for name in ("orders", "notes"):
            await shop[name].put("a", {"n": 1})
        await run_backup("create")
        await shop["orders"].put("a", {"n": 2})
        at = await mark_time(world)
        await run_backup("restore", "--collection", "orders", "--replace")
        with pytest.raises(errors.RaftdocError, match="dropped, replaced or renamed"):
            await shop["orders"].get("a", at=at)
        assert await shop["notes"].get("a", at=at) == {"_id": "a", "n": 1}

        await client.drop_database("shop")
        await run_backup("restore")
        with pytest.raises(errors.RaftdocError, match="the earliest time is") as too_early:
            await shop["notes"].get("a", at=at)
        assert await shop["orders"].get("a", at=too_early.value.detail.split()[-1]) == {"_id": "a", "n": 1}


async def test_shell_and_export_read_the_past(world: InProcessCluster, server: HttpServer, tmp_path: Any) -> None:
    url, file = f"http://127.0.0.1:{server.port}", tmp_path / "orders.ndjson"
    async with connect_as(server) as client:
        shop = await client.create_database("shop")
        await shop.keep_changes(history=True)
        await shop["orders"].put("a", {"n": 1})
        at = (await mark_time(world)).isoformat()
        await shop["orders"].delete("a")

    def use_tools() -> None:
        with Client([url]) as client:
            session = ShellSession(client, "shop")
            lines = f"at {at}", "get orders a", "find orders n = 1", "count orders", "distinct orders n"
            outputs = [run_line(session, split_command(line)) for line in lines]
            assert outputs[1:] == ['{\n  "_id": "a",\n  "n": 1\n}', '{"_id":"a","n":1}', "1", "1"]
            for line in ("delete orders a", "at 2026-12-19"):
                with pytest.raises(BadLine, match="now"):
                    run_line(session, split_command(line))
            assert [run_line(session, split_command(line)) for line in ("at now", "count orders")][1] == "0"
        assert main(["export", "--url", url, "shop", "orders", str(file), "--at", at]) == 0

    await asyncio.to_thread(use_tools)
    assert file.read_text() == '{"_id":"a","n":1}\n'
