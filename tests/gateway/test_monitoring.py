"""serverStatus, $collStats and the profiler report activity, but only to users who are allowed to see it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from bson import ObjectId

from raftdoc.access.grants import Grant, Verb
from raftdoc.gateway.monitoring.profiler import ENTRIES_MAX
from raftdoc.gateway.server import GatewayServer
from tests.database.world import InProcessCluster

from .test_accounts import log_in
from .users import add_user
from .wire import WireClient

STATS = [{"$collStats": {"latencyStats": {}, "storageStats": {}, "count": {}}}]


@pytest_asyncio.fixture
async def wire(gateway: GatewayServer) -> AsyncIterator[WireClient]:
    wire = await WireClient.open(gateway.port)
    await wire.command(insert="orders", documents=[{"_id": number, "a": number} for number in range(3)])
    await wire.command(createIndexes="orders", indexes=[{"key": {"a": 1}, "name": "a_1"}])
    yield wire
    await wire.close()


async def fetch_first_batch(wire: WireClient, **command: Any) -> list[Any]:
    answer = await wire.command(**command)
    assert answer["ok"], answer
    return list(answer["cursor"]["firstBatch"])


async def test_the_server_status_counts_commands_and_connections(wire: WireClient) -> None:
    await wire.command(find="orders", batchSize=1)
    await wire.command(find="orders", filter={"$nonsense": 1})
    status = await wire.command("admin", serverStatus=1, mem=0, wiredTiger=1)
    assert status["opcounters"] == {"query": 2, "insert": 3, "update": 0, "delete": 0, "getmore": 0, "command": 1}
    assert (status["connections"]["current"], status["connections"]["totalCreated"]) == (1, 1)
    assert (status["network"]["numRequests"], status["asserts"]["user"]) == (4, 1)
    assert status["metrics"]["cursor"]["open"]["total"] == 1
    assert status.keys().isdisjoint({"mem", "wiredTiger", "repl"})
    assert (await wire.command("admin", replSetInitiate=1))["code"] == 76


async def test_top_evicts_the_least_recently_used_name(wire: WireClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.gateway.monitoring.usage.NAMESPACES_MAX", 3)
    for name in ("missing1", "missing2", "orders", "missing3", "new"):
        await wire.command(find=name)
    totals = (await wire.command("admin", top=1))["totals"]
    assert {name.partition(".")[2] for name in totals} - {""} == {"orders", "missing3", "new"}


async def test_collection_latency_stats_require_the_monitor_permission(
    world: InProcessCluster, gateway: GatewayServer, wire: WireClient
) -> None:
    (stats,) = await fetch_first_batch(wire, aggregate="orders", pipeline=STATS, cursor={})
    assert {kind: each["ops"] for kind, each in stats["latencyStats"].items()} == {
        "reads": 0,
        "writes": 1,
        "commands": 1,
    }
    sizes = stats["storageStats"]
    assert sizes["totalSize"] - sizes["size"] == sizes["totalIndexSize"] == sizes["indexSizes"]["a_1"] > 0
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "owner")
    bob = await log_in(gateway, "bob")
    (stats,) = await fetch_first_batch(bob, aggregate="orders", pipeline=STATS, cursor={})
    await bob.close()
    assert (stats["count"], "latencyStats" in stats, "indexSizes" in stats["storageStats"]) == (3, False, False)


async def test_profiler_records_the_commands_selected_by_its_level(world: InProcessCluster, wire: WireClient) -> None:
    slow, wanted = world.database("n1").diagnostics.slow, {"a": {"$in": [1, ObjectId()]}}
    assert (await wire.command(profile=1, slowms=600_000))["was"] == 0
    await wire.command(count="orders")
    assert (await wire.command(profile=2))["was"] == 1
    await wire.command(find="orders", filter=wanted, comment="why")
    await wire.command("bank", find="accounts")
    await wire.command(delete="orders", deletes=[{"q": {"a": 2}, "limit": 1}])
    await wire.command(profile=0)
    await wire.command(count="orders")
    deleted, found = await fetch_first_batch(wire, find="system.profile", sort={"$natural": -1})
    assert (deleted["op"], found["op"], found["ns"]) == ("remove", "query", "shop.orders")
    assert found["command"] == {"find": "orders", "filter": wanted, "comment": "why"}
    assert (await wire.command(count="system.profile", query={"op": "query"}))["n"] == 1
    assert (await wire.command(aggregate="system.profile", pipeline=[{"$out": "copy"}], cursor={}))["code"] == 115
    await wire.command(drop="system.profile")
    assert await fetch_first_batch(wire, find="system.profile") == []
    assert slow.threshold_ms == (await wire.command(profile=-1))["slowms"] == 600_000


async def test_a_full_profile_of_long_and_deep_queries_can_be_read(wire: WireClient) -> None:
    await wire.command(profile=2)
    for _ in range(ENTRIES_MAX):
        await wire.command(find="none", filter={"_id": 1, "a": [*range(400)]})
    deep: Any = 1
    for _ in range(110):
        deep = {"a": deep}
        await wire.command(find="none", filter=deep)
    assert len(await fetch_first_batch(wire, find="system.profile")) == ENTRIES_MAX


async def test_profiler_requires_the_same_permissions_as_the_slow_log(
    world: InProcessCluster, gateway: GatewayServer, wire: WireClient
) -> None:
    await wire.command(profile=2)
    for collection in ("orders", "wages"):
        await wire.command(find=collection, filter={"a": "secret"})
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "owner")
    await add_user(world, "eve", "monitor", grants=(Grant("shop", "orders", {Verb.READ: {"a": 1}}),))
    bob, eve = await log_in(gateway, "bob"), await log_in(gateway, "eve")
    (seen,) = await fetch_first_batch(eve, find="system.profile")
    assert (seen["command"], "docsExamined" in seen) == ({"find": "orders"}, False)
    assert (await eve.command(profile=-1))["was"] == 2
    for command in ({"profile": 0}, {"profile": -1, "slowms": 1}, {"drop": "system.profile"}):
        assert (await eve.command(**command))["code"] == 13
    for command in ({"profile": -1}, {"find": "system.profile"}, {"serverStatus": 1}, {"replSetGetStatus": 1}):
        assert (await bob.command(**command))["code"] == 13
    await bob.close()
    await eve.close()
