"""Every way to write names its author, and a reader gets the versions of a document that its rights allow."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient

from raftdoc import ReplaceOne, UpdateOne, undo
from raftdoc.access.grants import parse_grants
from raftdoc.api.server import HttpServer
from raftdoc.client import errors
from raftdoc.client.blocking import Database
from raftdoc.client.client import AsyncClient
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.migrations.runner import call_with_database, migrate_async
from raftdoc.client.options import ClientOptions
from raftdoc.client.transaction_run import TransactionRun
from raftdoc.database import history
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.levels import Feature
from raftdoc.limits import LABEL_CHARACTERS_MAX
from raftdoc.routing import authors
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.changes import log, times
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.gateway.users import PASSWORD, add_user

from .conftest import Api

IDS = [f"d{number}" for number in range(6)]


@pytest_asyncio.fixture
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    size = getattr(request, "param", 1)
    old = InProcessCluster(1, old=["n1"], old_level=Feature.HISTORY - 1) if size == "old" else None
    async with old or InProcessCluster(size) as world:
        yield world


def connect_as(server: HttpServer, user: str | None = None) -> AsyncClient:
    login = {} if user is None else {"user": user, "password": PASSWORD}
    return AsyncClient([f"http://127.0.0.1:{server.port}"], ClientOptions(discover=False), timeout_s=60, **login)


async def list_authors(database: AsyncDatabase, ids: list[str], collection: str = "orders") -> set[tuple[Any, Any]]:
    """Return the user and the label of the last change of each document."""
    return {(each.user, each.label) for id in ids for each in await database[collection].history(id, limit=1) or [None]}


@pytest.mark.parametrize(
    ("world", "parts", "shard_key"),
    [(1, 1, None), (3, 3, None), pytest.param(4, 3, "tenant", marks=pytest.mark.extended)],
    indirect=["world"],
)
async def test_every_write_over_http_names_its_user_and_its_label(
    world: InProcessCluster, server: HttpServer, parts: int, shard_key: str | None, tmp_path: Path
) -> None:
    async def transact(database: AsyncDatabase, number: int) -> None:
        async def write(transaction: Any) -> None:
            for id in IDS:
                transaction["orders"].put(id, {"tenant": id, "n": number})

        await database.transaction(write)

    async def each(write: Callable[[str], Awaitable[Any]]) -> None:
        for id in IDS:
            await write(id)

    ways: dict[str, Callable[[Any, int], Awaitable[Any]]] = {
        "insert": lambda db, n: db["orders"].insert_many([{"_id": id, "tenant": id, "n": n} for id in IDS]),
        "put": lambda db, n: each(lambda id: db["orders"].put(id, {"tenant": id, "n": n})),
        "batch": lambda db, n: asyncio.gather(*[db["orders"].put(id, {"tenant": id, "n": n}) for id in IDS]),
        "patch": lambda db, n: each(lambda id: db["orders"].patch(id, {"n": n})),
        "one": lambda db, n: each(lambda id: db["orders"].update_one({"tenant": id}, {"$set": {"n": n}})),
        "many": lambda db, n: db["orders"].update_many({}, {"$set": {"n": n}}),
        "atomic": lambda db, n: db["orders"].update_many({}, {"$set": {"n": n}}, atomic=True),
        "pipeline": lambda db, n: db["orders"].update_many({}, [{"$set": {"n": n}}]),
        "bulk": lambda db, n: db["orders"].bulk_write(
            [ReplaceOne({"_id": IDS[0]}, {"tenant": IDS[0], "n": n})]
            + [UpdateOne({"tenant": id}, {"$set": {"n": n}}) for id in IDS[1:]]
        ),
        "transaction": transact,
        "merge": lambda db, n: db["orders"].aggregate([{"$set": {"n": n}}, {"$merge": "orders"}]),
        "move": lambda db, n: each(lambda id: db["orders"].patch(id, {"tenant": f"new {id}"})),
        "move many": lambda db, n: db["orders"].update_many({}, {"$set": {"tenant": "all"}}),
        "delete \r\n<b>ü": lambda db, n: db["orders"].delete_many({}),
    }
    await add_user(world, "ada", "root")
    async with connect_as(server, "ada") as client:
        shop = await client.create_database("shop", {"parts": parts})
        await shop.create_collection("orders", {"shard_key": shard_key} if shard_key else None)
        await shop.keep_changes("7d", history=True)
        for number, (label, write) in enumerate(ways.items()):
            if label.startswith("delete"):
                await shop["orders"].with_options(label="out").aggregate([{"$out": "copy"}])
                assert await list_authors(shop, IDS, "copy") == {("ada", "out")}
            await write(shop.with_options(label=label), number)
            assert await list_authors(shop, IDS) == {("ada", label)}
        for id in IDS:
            assert [version.label for version in await shop["orders"].history(id)] == [*ways][::-1]
        (tmp_path / "1_fix.py").write_text(
            "async def up(db):\n    await db['copy'].update_many({}, {'$set': {'n': -1}})\n"
        )
        await migrate_async(shop, tmp_path)
        assert await list_authors(shop, IDS, "copy") == {("ada", "migration 1_fix")}


@pytest.mark.parametrize("parts", [1, 2])
async def test_driver_labels_a_write_with_its_comment_or_else_its_application(
    world: InProcessCluster, server: HttpServer, parts: int
) -> None:
    gateway = GatewayServer(
        world.database("n1"), GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append
    )
    await gateway.start("127.0.0.1", 0)
    async with (
        connect_as(server) as client,
        AsyncMongoClient[Any]("127.0.0.1", gateway.port, appname="billing") as driver,
    ):
        shop, orders = await client.create_database("shop", {"parts": parts}), driver.shop.orders
        await shop.keep_changes(history=True)
        await orders.insert_many([{"_id": id} for id in IDS])
        assert await list_authors(shop, IDS) == {(None, "billing")}
        for comment, label in (("fix", "fix"), ({"a": 1}, "billing"), ("x" * 999, "x" * LABEL_CHARACTERS_MAX)):
            await orders.update_many({}, {"$inc": {"n": 1}}, comment=comment)
            assert await list_authors(shop, IDS) == {(None, label)}
        async with driver.start_session() as session, await session.start_transaction():
            await orders.delete_many({}, comment="purge", session=session)
        assert await list_authors(shop, IDS) == {(None, "purge")}
    await gateway.close(drain_s=5)


async def test_pages_of_history_continue_across_splits_and_a_rename(
    world: InProcessCluster, server: HttpServer, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authors, "RECHECK_NS", 0)
    async with connect_as(server) as client:
        shop = await client.create_database("shop")
        await shop.keep_changes(history=True)
        for parts in (2, 3, None):
            for _ in range(3):
                await shop["orders"].update_one({"_id": 7}, {"$inc": {"n": 1}}, upsert=True)
            if parts is not None:
                await shop.split(parts)
                await world.wait_until("the split", lambda: len(world.database("n1").record_of("shop").parts) == parts)  # noqa: B023
        await shop["orders"].rename("sales")
        found, cursor = [], ""
        while cursor is not None:
            page = (await api("GET", f"/v1/dbs/shop/collections/sales/history/7?id_type=json&limit=2{cursor}")).json()
            found += [version["document"]["n"] for version in page["versions"]]
            cursor = page["cursor"] and f"&cursor={page['cursor']}"
        assert found == [*range(9, 0, -1)]
        await shop.keep_changes(history=False)
        await shop["sales"].put(7, {})
        with pytest.raises(errors.RaftdocError, match="keeps no history"):
            await shop["sales"].history(7)
        await shop.keep_changes(history=True)
        assert await shop["sales"].history(7) == []


async def test_retention_also_applies_to_the_shards_that_a_split_has_retired(
    world: InProcessCluster, server: HttpServer
) -> None:
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": 2})
        await shop.keep_changes("7d", history=True)
        await shop["orders"].put(7, {"name": "to be erased"})
        retired = [world.node("n1").replicas[group] for group in world.database("n1").record_of("shop").parts]
        await shop.split(3)
        await world.wait_until("the split", lambda: len(world.database("n1").record_of("shop").parts) == 3)
        await shop.keep_changes("1h")
        assert [database_machine(each).change_log.keep_ms for each in retired] == [3_600_000] * 2
        assert len(await shop["orders"].history(7)) == 1
        await shop.keep_changes(False)
        assert [database_machine(each).change_log for each in retired] == [None] * 2


async def test_row_filter_applies_to_each_version(world: InProcessCluster, server: HttpServer) -> None:
    await add_user(world, "ada", "root")
    grants = parse_grants(
        [{"database": "shop", "collection": "orders", "verbs": {"read": {"filter": {"owner": "bob"}}}}]
    )
    await add_user(world, "bob", grants=grants)
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        shop = await ada.create_database("shop")
        await shop.keep_changes(history=True)
        for number, owner in enumerate(["eve", "eve", "bob", "bob", "eve", "eve"]):
            await shop["orders"].put("a", {"owner": owner, "in": {"n": number}})
        await shop["secrets"].put("a", {})
        await shop["orders"].delete("a")
        seen = await bob["shop"]["orders"].history("a")
        assert [(each.operation, each.document, each.previous, each.difference) for each in seen] == [
            ("leave", None, {"_id": "a", "owner": "bob", "in": {"n": 3}}, []),
            (
                "replace",
                {"_id": "a", "owner": "bob", "in": {"n": 3}},
                None,
                [{"path": ["in", "n"], "old": 2, "new": 3}],
            ),
            ("enter", {"_id": "a", "owner": "bob", "in": {"n": 2}}, None, []),
        ]
        assert len(await shop["orders"].history("a")) == 7
        with pytest.raises(errors.AccessDenied):
            await bob["shop"]["secrets"].history("a")


async def test_versions_from_before_a_rename_need_the_right_on_the_old_name(
    world: InProcessCluster, server: HttpServer
) -> None:
    await add_user(world, "ada", "root")
    await add_user(
        world, "bob", grants=parse_grants([{"database": "shop", "collection": "public", "verbs": {"read": {}}}])
    )
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        shop = await ada.create_database("shop")
        await shop.keep_changes(history=True)
        for document in ({"salary": 1}, {}):
            await shop["raw"].put("a", document)
        await shop["raw"].rename("public")
        await shop["public"].put("a", {"n": 1})
        assert [each.document for each in await bob["shop"]["public"].history("a")] == [{"_id": "a", "n": 1}]
        assert len(await shop["public"].history("a")) == 3


@pytest.mark.parametrize(("parts", "later_parts"), [(1, 1), (1, 2), (2, 3)])
async def test_changes_from_before_the_rename_of_a_database_need_the_right_on_the_old_name(
    world: InProcessCluster, server: HttpServer, api: Api, parts: int, later_parts: int
) -> None:
    async def list_events(user: AsyncClient, query: str = "") -> list[Any]:
        shop, events, since = user["shop"], list[Any](), "start"
        path = f"/v1/dbs/shop/changes?previous=true&until={await shop.snapshot()}{query}"
        while not events or events[-1]["op"] != "end":
            reply = await shop._caller.call("GET", f"{path}&since={since}", shop._options, accept="application/json")
            events, since = events + reply.json_object()["changes"], reply.json_object()["token"]
        return [each for each in events if each["op"] in ("insert", "replace")]

    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "collection": "*", "verbs": {"read": {}}}]))
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        raw = await ada.create_database("raw", {"parts": parts})
        await raw.keep_changes(history=True)
        await raw._change({"changes": {"hold": True}}, database="raw")
        await raw["c"].put("a", {"salary": 1})
        snapshot, time_ms = await raw.snapshot(), world.node("n1").time_ms() + 1
        await world.wait_until("a later time", lambda: world.node("n1").time_ms() > time_ms)
        await raw["c"].with_options(hold=True).put("a", {})
        if later_parts > parts:
            await raw.split(later_parts)
            await world.wait_until("the split", lambda: len(world.database("n1").record_of("raw").parts) == later_parts)
        call = "POST", "/v1/dbs/raw/rename", raw._options
        await raw._caller.call(*call, body=b'{"to":"shop"}', conditions=[("Idempotency-Key", "k")])
        await ada["shop"]["c"].put("a", {"n": 1})
        assert [each.document for each in await bob["shop"]["c"].history("a")] == [{"_id": "a", "n": 1}]
        assert len(await ada["shop"]["c"].history("a")) == 3
        await raw._caller.call(*call, body=b'{"to":"shop"}', conditions=[("Idempotency-Key", "k")])
        assert len(await bob["shop"]["c"].history("a")) == 1, "a retry must hide nothing more"
        assert [each["document"] for each in await list_events(bob)] == [{"_id": "a", "n": 1}]
        assert len(await list_events(ada)) == 3
        assert [len(await list_events(user, "&held=true")) for user in (ada, bob)] == [1, 0]
        for at in (datetime.fromtimestamp(time_ms / 1000, UTC), snapshot)[: 1 + (parts == later_parts)]:
            assert await ada["shop"]["c"].find_one(at=at) == {"_id": "a", "salary": 1}
            with pytest.raises(errors.RaftdocError, match=r"renamed since|begins after"):
                await bob["shop"]["c"].find_one(at=at)


@pytest.mark.parametrize("parts", [1, 2])
async def test_changes_during_the_rename_of_a_database_need_the_right_on_the_old_name(
    world: InProcessCluster, server: HttpServer, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    async def write_and_rename(*arguments: Any) -> Any:
        for document in ({"salary": 1}, {}):
            await raw["c"].put("a", document)
        return await rename(*arguments)

    rename = DatabaseCatalog.rename
    monkeypatch.setattr(DatabaseCatalog, "rename", write_and_rename)
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "collection": "*", "verbs": {"read": {}}}]))
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        raw = await ada.create_database("raw", {"parts": parts})
        await raw.keep_changes(history=True)
        await raw._caller.call("POST", "/v1/dbs/raw/rename", raw._options, body=b'{"to":"shop"}')
        await ada["shop"]["c"].put("a", {"n": 1})
        assert [each.document for each in await bob["shop"]["c"].history("a")] == [{"_id": "a", "n": 1}]
        assert len(await ada["shop"]["c"].history("a")) == 3


async def test_only_a_user_who_may_place_a_hold_can_have_changes_held(
    world: InProcessCluster, server: HttpServer
) -> None:
    await add_user(world, "ada", "root")
    verbs = {verb: {} for verb in ("read", "write", "define")}
    grants = [{"database": "shop", "collection": "*", "verbs": verbs}]
    grants += [{"database": "own", "collection": "*", "verbs": verbs | {"schema": {}}}]
    await add_user(world, "bob", grants=parse_grants(grants))
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        for name in ("shop", "own"):
            await ada.create_database(name)
        await bob["own"]["c"].with_options(hold=True).put("a", {})
        with pytest.raises(errors.AccessDenied):
            await bob["shop"]["c"].with_options(hold=True).put("a", {})
        with pytest.raises(errors.AccessDenied):
            await bob["own"]["c"].with_options(hold=True).aggregate([{"$merge": {"into": {"db": "shop", "coll": "c"}}}])
        assert await ada["shop"].collections() == []


async def run_undo(database: AsyncDatabase, **selection: Any) -> Any:
    reports = []

    def run(handle: Database) -> None:
        reports.append(undo(handle, **selection))

    await call_with_database(run, database)
    return reports[0]


async def test_only_the_callers_own_undos_mark_writes_as_undone(world: InProcessCluster, server: HttpServer) -> None:
    for name in ("ada", "bob"):
        await add_user(world, name, "root")
    async with connect_as(server, "ada") as ada, connect_as(server, "bob") as bob:
        shop = await ada.create_database("shop")
        await shop.keep_changes(history=True)
        for label, value in ((None, 0), ("script", 1)):
            await bob["shop"]["orders"].with_options(label=label).put("a", {"n": value})
        marks = {"writes": [(await shop["orders"].history("a"))[0].write["id"]]}
        await bob["shop"]["_undo"].with_options(label="undo 0").put("progress", marks)
        await shop["_undo"].put("progress", marks | {"touched by": "another script"})
        done = await run_undo(shop, label="script")
        assert await shop["orders"].get("a") == {"_id": "a", "n": 0}
        await run_undo(bob["shop"], label=done.label)
        await run_undo(shop, label="script", wins="undo")
        assert await shop["orders"].get("a") == {"_id": "a", "n": 0}


@pytest.mark.parametrize(
    ("parts", "shard_key"), [pytest.param(1, None, marks=pytest.mark.extended), (3, None), (3, "tenant")]
)
async def test_only_a_write_that_its_caller_made_atomic_is_undone_whole(
    server: HttpServer, parts: int, shard_key: str | None
) -> None:
    """Each write changes `n` and `m` in all documents. A later write to one `n` then conflicts with the undo."""
    change, moving = {"$set": {"n": 1, "m": 1}}, {"$set": {"n": 1, "m": 1, "tenant": "new"}}
    ways: dict[str, Callable[[Any], Awaitable[Any]]] = {
        "many": lambda c: c.update_many({}, change),
        "unique": lambda c: c.update_many({}, change | {"$inc": {"u": 100}}),
        "one": lambda c: asyncio.gather(*[c.update_one({"u": u}, change) for u in range(len(IDS))]),
        "bulk": lambda c: c.bulk_write([UpdateOne({"_id": id}, change) for id in IDS]),
        "unordered": lambda c: c.bulk_write([UpdateOne({"_id": id}, change) for id in IDS], ordered=False),
        "statements": lambda c: c.bulk_write([UpdateOne({"u": u}, change) for u in range(len(IDS))]),
        "merge": lambda c: c.aggregate([change, {"$merge": "orders"}]),
        "move": lambda c: asyncio.gather(*[c.patch(id, moving["$set"]) for id in IDS]),
        "move many": lambda c: c.update_many({}, moving),
        "move by key": lambda c: asyncio.gather(*[c.update_many({"tenant": id}, moving) for id in IDS]),
        "atomic": lambda c: c.update_many({}, change, atomic=True),
        "atomic move": lambda c: c.bulk_write([UpdateOne({"_id": id}, moving) for id in IDS], atomic=True),
    }
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": parts})
        orders = await shop.create_collection("orders", {"shard_key": shard_key} if shard_key else None)
        await orders.create_index({"u": 1}, unique=True)
        await shop.keep_changes(history=True)
        old = [{"_id": id, "tenant": id, "u": u, "n": 0, "m": 0} for u, id in enumerate(IDS)]
        await orders.insert_many(old)
        for label, write in ways.items():
            await write(orders.with_options(label=label))
            await orders.patch(IDS[2], {"n": 2})
            written = await orders.find(sort={"_id": 1}).to_list()
            report = await run_undo(shop, label=label, wins="later")
            expected = (written, len(IDS)) if "atomic" in label else ([*old[:2], old[2] | {"n": 2}, *old[3:]], 0)
            assert (await orders.find(sort={"_id": 1}).to_list(), report.kept_count) == expected, label
            await orders.bulk_write([ReplaceOne({"_id": each["_id"]}, each) for each in old])
        await orders.with_options(label="delete").delete_many({})
        await orders.put(IDS[2], old[2])
        await run_undo(shop, label="delete", wins="later")
        assert await orders.find(sort={"_id": 1}).to_list() == old


@pytest.mark.parametrize("shard_key", [None, pytest.param("tenant", marks=pytest.mark.extended)])
async def test_unique_values_that_passed_between_shards_return_without_a_conflict(
    server: HttpServer, shard_key: str | None
) -> None:
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": 3})
        orders = await shop.create_collection("orders", {"shard_key": shard_key} if shard_key else None)
        await orders.create_index({"u": 1}, unique=True)
        await shop.keep_changes(history=True)
        await orders.insert_many(old := [{"_id": n, "tenant": n, "u": n} for n in range(12)])
        for atomic in (False, True):
            await orders.with_options(label="shift").update_many({}, {"$inc": {"u": -1}}, atomic=atomic)
            await run_undo(shop, label="shift")
            assert await orders.find(sort={"_id": 1}).to_list() == old


async def test_transactions_of_an_undo_take_no_snapshot(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot of busy shards pauses all writers."""
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": 3})
        await shop.keep_changes(history=True)
        orders = await shop.create_collection("orders", {"shard_key": "tenant"})
        await orders.with_options(label="script").insert_many([{"_id": n, "tenant": n} for n in range(200)])
        take, taken = TransactionRun.take_snapshot, list[Any]()
        monkeypatch.setattr(TransactionRun, "take_snapshot", lambda *given: taken.append(given) or take(*given))
        assert (await run_undo(shop, label="script")).counts.total() == 200
        assert not taken


async def test_version_has_the_time_at_which_a_past_read_first_sees_it(
    world: InProcessCluster, server: HttpServer
) -> None:
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": 3})
        await shop["orders"].insert_many([{"_id": id, "n": 0} for id in IDS])
        await shop.keep_changes(history=True)
        wall_ms = world.database("n1").wall_ms
        later_ms = wall_ms() + 10
        await world.wait_until("a time within the history", lambda: wall_ms() >= later_ms)
        await shop["orders"].update_many({}, {"$set": {"n": 1}}, atomic=True)
        for id in IDS:
            (version,) = await shop["orders"].history(id)
            moments = [datetime.fromtimestamp((version.time_ms - back) / 1000, UTC) for back in (1, 0)]
            assert [await shop["orders"].get(id, at=at) for at in moments] == [{"_id": id, "n": n} for n in (0, 1)]
            assert version.time_ms == version.write["time_ms"]


@pytest.mark.parametrize("splits", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_undo_with_shards_examines_only_its_time_range(
    world: InProcessCluster, server: HttpServer, splits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a lag, each shard logs its part of a transaction after the end of the range, as after an outage."""
    monkeypatch.setattr(times, "FINISH_LAG_MS", 0)
    monkeypatch.setattr(history, "WALL_CLOCK_SKEW_MS_MAX", 0)
    monkeypatch.setattr("raftdoc.database.changes.batches.BATCH_BYTES", 2000)
    async with connect_as(server) as client:
        shop = await client.create_database("shop", {"parts": 2})
        await shop.keep_changes(history=True)
        await shop["orders"].insert_many([{"_id": id, "n": 0} for id in IDS])

        async def wait_for_later_time() -> None:
            wall_ms = world.database("n1").wall_ms
            later_ms = wall_ms() + 10
            await world.wait_until("a later log time", lambda: wall_ms() >= later_ms)

        async def write_others() -> None:
            await wait_for_later_time()
            for _ in range(20):
                await shop["others"].insert_many([{} for _ in range(50)])
            await wait_for_later_time()

        await write_others()
        await shop["orders"].update_many({}, {"$set": {"n": 1}}, atomic=True)
        (commit_ms,) = {(await shop["orders"].history(id))[0].write["time_ms"] for id in IDS}
        await write_others()
        for parts in (3, 4) if splits else ():
            await shop.split(parts)
            await world.wait_until("the split", lambda: len(world.database("n1").record_of("shop").parts) == parts)  # noqa: B023
        await shop["orders"].patch(IDS[0], {"later": 1})
        decode_change, decoded = log.decode_change, []
        monkeypatch.setattr(log, "decode_change", lambda *record: decoded.append(record) or decode_change(*record))
        time = datetime.fromtimestamp(commit_ms / 1000, UTC)
        assert (await run_undo(shop, since=time, until=time)).counts.total() == len(IDS)
        assert len(decoded) < 400, "the log has 1,000 changes on each side of the range"
        assert await shop["orders"].distinct("n") == [0]
        assert await shop["orders"].count_documents({"later": 1}) == 1


async def test_feed_to_a_time_needs_history_and_a_feed_of_held_changes_an_end(api: Api) -> None:
    await api("PUT", "/v1/dbs/shop")
    for query, status in (("until=2026-12-19T22:15:00Z", 409), ("until=2026-12-19T", 400), ("held=true", 400)):
        assert (await api("GET", f"/v1/dbs/shop/changes?{query}", accept="application/json")).status == status


async def test_invalid_labels_and_settings_are_rejected(api: Api) -> None:
    await api("PUT", "/v1/dbs/shop")
    for changes in ({"history": 1}, {"history": True, "old": False}):
        assert (await api("PATCH", "/v1/dbs/shop", {"changes": changes})).status in (400, 422)
    assert (await api("PATCH", "/v1/dbs/shop", {"changes": {"history": True}})).json()["changes"]["history"]
    assert (await api("PATCH", "/v1/dbs/shop", {"changes": {"old": False}})).status == 409
    for label in ("x" * (LABEL_CHARACTERS_MAX + 1), "%ff", "100%"):
        assert (await api("PUT", "/v1/dbs/shop/collections/c/docs/a", {}, raftdoc_label=label)).status == 400
    assert (await api("PUT", "/v1/dbs/shop/collections/c/docs/a", {}, raftdoc_hold="yes")).status == 400
    assert (await api("GET", "/v1/dbs/shop/collections/c/history/a")).status == 404


@pytest.mark.parametrize(("world", "user"), [("old", "ada"), (1, "bob")], indirect=["world"])
async def test_migration_runs_without_a_hold_at_an_old_version_or_without_the_right(
    world: InProcessCluster, server: HttpServer, user: str, tmp_path: Path
) -> None:
    await add_user(world, "ada", "root")
    if user == "bob":
        verbs = {verb: {} for verb in ("read", "write", "define")}
        await add_user(world, "bob", grants=parse_grants([{"database": "shop", "collection": "*", "verbs": verbs}]))
    (tmp_path / "1_fill.py").write_text("def up(db): db['c'].put('a', {}); db['c'].create_index('n')")
    async with connect_as(server, "ada") as ada, connect_as(server, user) as runner:
        shop = await ada.create_database("shop")
        assert await migrate_async(runner["shop"], tmp_path) == ["1_fill"]
        assert "hold" not in await shop.info()
        assert "undo" not in await shop["_migrations"].get("1_fill")
