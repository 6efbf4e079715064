"""The commands of administrators report real figures, and only to users who may see them."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import AsyncIterator, Iterator
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from bson import Binary, Code, MaxKey, MinKey
from pymongo.errors import OperationFailure

from raftdoc.access.grants import Grant, Verb
from raftdoc.cluster.diagnostics.nodes import Topic
from raftdoc.cluster.diagnostics.storage import VERIFY_TOPIC, ReplicaCheck, summarize_checks
from raftdoc.errors import DeadlineExceeded, Unavailable
from raftdoc.gateway.monitoring.sessions import SESSIONS_MAX
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.storage.keyspace import KeyKind, parse_head
from raftdoc.telemetry.log import configure, end_startup
from raftdoc.telemetry.log_output import BUFFERED_LINES_MAX
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

from .test_accounts import log_in
from .test_monitoring import fetch_first_batch
from .users import add_user
from .wire import WireClient

DOCUMENTS = [{"_id": number, "a": number, "tags": ["x", "y"]} for number in range(6)]
INDEXES = [{"key": {"a": 1}, "name": "a_1", "unique": True}, {"key": {"tags": 1}, "name": "tags_1"}]


async def fill(wire: WireClient) -> None:
    assert (await wire.command(insert="orders", documents=DOCUMENTS))["n"] == len(DOCUMENTS)
    assert (await wire.command(createIndexes="orders", indexes=INDEXES))["ok"]


@pytest_asyncio.fixture
async def wire(gateway: GatewayServer) -> AsyncIterator[WireClient]:
    wire = await WireClient.open(gateway.port)
    await fill(wire)
    yield wire
    await wire.close()


async def test_index_stats_count_the_queries_of_each_index(world: InProcessCluster, wire: WireClient) -> None:
    async def list_unused() -> list[str]:
        rows, _ = await world.database("n1").diagnostics.indexes.list(world.request(), "shop")
        return [row["name"] for row in rows if row["unused"]]

    assert await list_unused() == ["tags_1"]
    for _ in range(2):
        await wire.command(find="orders", filter={"tags": "z"})
    rows = await fetch_first_batch(wire, aggregate="orders", pipeline=[{"$indexStats": {}}], cursor={})
    assert [row["spec"] for row in rows] == await fetch_first_batch(wire, listIndexes="orders")
    assert {row["name"]: row["accesses"]["ops"] for row in rows[1:]} == {"a_1": 0, "tags_1": 2}
    assert await list_unused() == []
    assert await fetch_first_batch(wire, aggregate="none", pipeline=[{"$indexStats": {}}], cursor={}) == []


async def test_a_hidden_index_keeps_its_statistics(wire: WireClient) -> None:
    async def read_statistics():
        rows = await fetch_first_batch(wire, aggregate="orders", pipeline=[{"$indexStats": {}}], cursor={})
        sizes = (await wire.command(collStats="orders"))["indexSizes"]
        return [row["name"] for row in rows], sizes, (await wire.command(dbStats=1))["indexSize"]

    before = await read_statistics()
    assert before[1]["tags_1"] > 0
    assert (await wire.command(collMod="orders", index={"name": "tags_1", "hidden": True}))["ok"]
    assert await read_statistics() == before


async def test_top_counts_the_commands_of_each_collection(wire: WireClient) -> None:
    await wire.command(find="orders")
    await wire.command(delete="orders", deletes=[{"q": {"_id": 1}, "limit": 1}])
    totals = (await wire.command("admin", top=1))["totals"]["shop.orders"]
    counts = {"total": 4, "readLock": 1, "writeLock": 2, "queries": 1, "insert": 1, "remove": 1, "commands": 1}
    assert {kind: each["count"] for kind, each in totals.items() if each["count"]} == counts


@pytest.mark.parametrize(("kind", "name"), [(KeyKind.DOCUMENT, "orders"), (KeyKind.INDEX, "orders#a_1")])
async def test_validate_finds_a_lost_key(world: InProcessCluster, wire: WireClient, kind: KeyKind, name: str) -> None:
    sound = await wire.command(validate="orders", full=True)
    assert (sound["valid"], sound["nrecords"]) == (True, 6)
    assert sound["keysPerIndex"] == {"_id_": 6, "a_1": 6, "tags_1": 12}
    engine = world.members["n1"].engine
    key, value = next(pair for pair in engine.scan(b"", b"\xff") if parse_head(pair[0]).kind == kind)
    engine.write({key: None})
    damaged = await wire.command(validate="orders")
    engine.write({key: value})
    (error,) = damaged["errors"]
    assert not damaged["valid"]
    assert f"the stored data of {name} does not match" in error


async def test_validate_fails_if_no_replica_of_a_shard_finishes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(4) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "orders", {})

        def time_out(*_arguments: Any) -> None:
            raise DeadlineExceeded("orders was not verified in time", outcome="not_applied")

        record = database.record_of("shop")
        assert record is not None
        for node in record.replicas:
            monkeypatch.setitem(world.database(node).diagnostics.nodes.topics, VERIFY_TOPIC, Topic(time_out))
        with pytest.raises(Unavailable, match="no replica of group"):
            await database.diagnostics.storage.verify(world.request(), "shop", "orders")


def test_only_replicas_at_the_same_index_are_compared() -> None:
    def check(node: str, index: int, digest: str) -> tuple[NodeId, ReplicaCheck]:
        return NodeId(node), ReplicaCheck(GroupId(1), Index(index), {"orders": digest}, [], index, {})

    found = summarize_checks([check("n1", 8, "a"), check("n2", 7, "b"), check("n3", 8, "c")], ())
    assert (found.errors, found.document_count) == (["group 1: nodes n1 and n3 differ in orders"], 8)


async def test_the_commands_cover_all_nodes_and_shards() -> None:
    async with InProcessCluster(3) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        gateway = GatewayServer(database, GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append)
        await gateway.start("127.0.0.1", 0)
        wire = await WireClient.open(gateway.port)
        await fill(wire)

        def count_replicas_with_orders() -> int:
            record = database.record_of("shop")
            replicas = [world.node(id).replicas.get(group) for id in world.ids for group in record.groups]
            return sum(each is not None and each.machine.has_collation("orders") is not None for each in replicas)

        await world.wait_until("the followers have the collection too", lambda: count_replicas_with_orders() == 9)
        found = await wire.command(validate="orders")
        assert (found["valid"], found["nrecords"], found["replicasChecked"]) == (True, 6, 9)
        assert (await wire.command(compact="orders")).keys() >= {"bytesFreed"}
        assert (await wire.command("admin", connPoolStats=1))["totalInUse"] == 4
        members = (await wire.command("admin", replSetGetStatus=1))["members"]
        assert sorted(member["stateStr"] for member in members) == ["PRIMARY", "SECONDARY", "SECONDARY"]

        shards = (await wire.command("admin", listShards=1))["shards"]
        (shop,) = (await wire.command("config", find="databases"))["cursor"]["firstBatch"]
        low, high = (await wire.command("config", find="chunks", filter={"ns": "shop.orders"}))["cursor"]["firstBatch"]
        assert [shop["primary"], low["shard"], high["shard"]] == [shard["_id"] for shard in shards]
        bounds = [chunk[end]["_id"] for chunk in (low, high) for end in ("min", "max")]
        assert bounds == [MinKey(), 0, 0, MaxKey()]

        await world.stop("n3")
        found = await wire.command(validate="orders")
        assert (found["valid"], found["replicasChecked"], len(found["warnings"])) == (True, 6, 1)
        rows = await fetch_first_batch(wire, aggregate="orders", pipeline=[{"$indexStats": {}}], cursor={})
        assert ["accesses" in row for row in rows] == [False] * 3
        await wire.close()
        await gateway.close(drain_s=5)


async def test_a_stored_collection_in_config_is_not_hidden(client: Any) -> None:
    assert await client.config.settings.find().to_list() == [
        {"_id": "autosplit", "enabled": False},
        {"_id": "balancer", "stopped": True},
    ]
    await client.config.settings.insert_one({"_id": "theme"})
    assert await client.config.settings.find().to_list() == [{"_id": "theme"}]


async def test_data_size_equals_the_size_in_the_collection_stats(wire: WireClient) -> None:
    found, stats = await wire.command("admin", dataSize="shop.orders"), await wire.command(collStats="orders")
    assert (found["size"], found["numObjects"]) == (stats["size"], 6)
    assert (await wire.command(dataSize="shop.none"))["numObjects"] == 0


async def test_a_session_is_listed_until_it_is_ended(client: Any) -> None:
    async def list_ids() -> list[Any]:
        rows = await (await client.config.system.sessions.aggregate([{"$listSessions": {}}])).to_list()
        return [row["_id"]["id"] for row in rows]

    async with client.start_session() as session:
        async with await session.start_transaction():
            await client.shop.orders.insert_one({}, session=session)
        assert session.session_id["id"] in await list_ids()
        await client.admin.command("endSessions", [session.session_id])
        assert session.session_id["id"] not in await list_ids()
    counts = (await client.admin.command("serverStatus"))["transactions"]
    assert counts == {"currentOpen": 0, "totalStarted": 1, "totalCommitted": 1}


async def test_a_user_with_a_row_filter_learns_no_figure(
    world: InProcessCluster, gateway: GatewayServer, wire: WireClient
) -> None:
    await add_user(world, "ada", "root")
    some = Grant("shop", "*", {Verb.READ: {"a": 1}, Verb.WRITE: None, Verb.SCHEMA: None})
    await add_user(world, "bob", "read@config", "owner@store", grants=(some,))
    await add_user(world, "eve", "monitor")
    bob, eve = await log_in(gateway, "bob"), await log_in(gateway, "eve")
    commands: list[dict[str, Any]] = [
        {"validate": "orders"},
        {"compact": "orders"},
        {"dataSize": "shop.orders"},
        {"renameCollection": "shop.orders", "to": "store.orders"},
        *(
            {"aggregate": "orders", "pipeline": [{stage: {}}], "cursor": {}}
            for stage in ("$indexStats", "$planCacheStats")
        ),
        {"aggregate": 1, "pipeline": [{"$listLocalSessions": {"allUsers": True}}], "cursor": {}},
    ]
    for command in commands:
        assert [(await user.command(**command))["code"] for user in (bob, eve)] == [13, 13], command
    for name in ("top", "setParameter", "connPoolStats", "listShards"):
        assert (await bob.command("admin", **{name: 1}))["code"] == 13
    assert (await bob.command("config", find="version"))["cursor"]["firstBatch"] == []
    assert (await eve.command("config", find="version"))["cursor"]["firstBatch"] != []
    assert (await eve.command("config", find="databases"))["cursor"]["firstBatch"] == []
    assert (await eve.command("admin", top=1))["totals"].keys() == {"note"}
    await bob.close()
    await eve.close()


@pytest.mark.parametrize(
    ("stage", "alternative"),
    [
        ({"$match": {"$where": "true"}}, r"\$expr"),
        ({"$set": {"a": {"$function": {"body": "", "args": [], "lang": "js"}}}}, r"\$map"),
        ({"$group": {"_id": 1, "a": {"$accumulator": {"lang": "js"}}}}, r"\$push"),
    ],
)
async def test_the_error_for_javascript_names_an_alternative(orders: Any, stage: Any, alternative: str) -> None:
    with pytest.raises(OperationFailure, match=f"no JavaScript.*{alternative}"):
        await orders.aggregate([stage])


async def test_the_error_for_map_reduce_names_an_alternative(wire: WireClient) -> None:
    answer = await wire.command(mapReduce="orders", map=Code("function () {}"), reduce=Code("function () {}"))
    assert "use aggregate" in answer["errmsg"]


@pytest.mark.parametrize("stage", ["$indexStats", "$planCacheStats"])
async def test_a_view_without_stages_reports_on_its_collection(
    world: InProcessCluster, gateway: GatewayServer, wire: WireClient, stage: str
) -> None:
    views: list[Any] = [("all", "orders", []), ("same", "all", []), ("some", "orders", [{"$match": {"a": 1}}])]
    for name, source, pipeline in views:
        assert (await wire.command(create=name, viewOn=source, pipeline=pipeline))["ok"]
    report: dict[str, Any] = {"pipeline": [{stage: {}}, {"$project": {"name": 1}}], "cursor": {}}
    expected = await fetch_first_batch(wire, aggregate="orders", **report)
    assert await fetch_first_batch(wire, aggregate="same", **report) == expected
    assert (await wire.command(aggregate="some", **report))["code"] == 40602
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "monitor", grants=(Grant("shop", "all", {Verb.READ: None}),))
    bob = await log_in(gateway, "bob")
    assert (await bob.command(aggregate="all", **report))["code"] == 13
    await bob.close()


@pytest.fixture
def log() -> Iterator[logging.Logger]:
    """Configure logging as a node does, and restore the previous configuration afterwards."""
    root = logging.getLogger("raftdoc")
    handlers, level, propagate = root.handlers, root.level, root.propagate
    configure(io.StringIO())
    yield logging.getLogger("raftdoc.server")
    root.handlers, root.propagate = handlers, propagate
    root.setLevel(level)


async def test_get_log_returns_the_last_lines_and_the_startup_warnings(wire: WireClient, log: logging.Logger) -> None:
    log.info("opened")
    log.warning("disk is slow took_ms=%d", 7)
    end_startup()
    for number in range(BUFFERED_LINES_MAX):
        log.warning("later number=%d", number)
    log.error("long name=%s", "x" * 10_000)
    assert (await wire.command("admin", getLog="*"))["names"] == ["global", "startupWarnings"]
    (warning,) = map(json.loads, (await wire.command("admin", getLog="startupWarnings"))["log"])
    assert (warning["s"], warning["msg"], warning["attr"]) == ("W", "disk is slow", {"took_ms": 7})
    response = await wire.command("admin", getLog="global")
    assert response["totalLinesWritten"] >= BUFFERED_LINES_MAX + 3
    assert len(response["log"]) == BUFFERED_LINES_MAX
    last = [line for line in map(json.loads, response["log"]) if line["c"] == "SERVER"][-1]
    assert (last["msg"], last["truncated"], "attr" in last) == ("long", True, False)
    assert [(await wire.command("admin", getLog=name))["code"] for name in ("other", 1)] == [96, 14]


@pytest.mark.usefixtures("log")
async def test_only_a_monitor_who_may_read_everything_reads_the_log(
    world: InProcessCluster, gateway: GatewayServer
) -> None:
    await add_user(world, "ada", "root")
    filtered = (Grant("*", "*", {Verb.READ: {"a": 1}}),)
    for roles, grants, code in [
        (["monitor", "read"], (), None),
        (["read"], (), 13),
        (["monitor", "read@admin", "read@s*"], (), 13),
        (["monitor"], filtered, 13),
    ]:
        await add_user(world, "bob", *roles, grants=grants)
        bob = await log_in(gateway, "bob")
        for name in ("global", "startupWarnings"):
            assert (await bob.command("admin", getLog=name)).get("code") == code, roles
        await bob.close()


async def test_only_the_log_level_can_be_set(wire: WireClient, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftdoc")
    assert (await wire.command("admin", setParameter=1, logLevel=1, notablescan=True))["code"] == 72
    answer = await wire.command("admin", setParameter=1, logComponentVerbosity={"verbosity": 2})
    assert (answer["was"], logging.getLogger("raftdoc").level) == ({"verbosity": 0}, logging.DEBUG)
    assert (await wire.command("admin", getParameter=1, logLevel=1))["logLevel"] == 1


@pytest.mark.extended
async def test_the_oldest_sessions_are_evicted_from_the_listing(wire: WireClient) -> None:
    ids = [Binary(number.to_bytes(16, "big"), 4) for number in range(SESSIONS_MAX + 1)]
    for each in ids:
        await wire.command(find="orders", filter={"_id": 1}, lsid={"id": each})
    pipeline = [{"$listLocalSessions": {}}, {"$group": {"_id": 1, "n": {"$sum": 1}, "first": {"$first": "$_id.id"}}}]
    (row,) = await fetch_first_batch(wire, aggregate=1, pipeline=pipeline, cursor={})
    assert (row["n"], row["first"]) == (SESSIONS_MAX, ids[1])
