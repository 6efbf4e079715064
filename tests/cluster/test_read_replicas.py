"""Read replicas in whole clusters: they come and go online, serve reads locally, and never hold up the voters."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftdoc.errors import StalenessNotMet
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from tests.database.broken_requests import ORDERS, Client, HttpCall
from tests.database.regions import ROUND_TRIP_S, RegionalCluster
from tests.database.virtual_time import let_pass
from tests.gateway.users import add_user

LOCAL_S = 0.005
N4, N5 = NodeId("n4"), NodeId("n5")
VOTERS = ("n1", "n2", "n3")
STALE: dict[str, Any] = {"consistency": "stale"}


async def assert_local_read(world: RegionalCluster, on: str, expected: int, **terms: Any) -> None:
    value, took_s = await world.get("a", on=on, **STALE, **terms)
    assert (value, took_s < LOCAL_S) == (expected, True), took_s


async def test_stale_and_session_reads_stay_in_the_region_also_when_the_group_is_quiescent() -> None:
    async with RegionalCluster(["ap", "ap"], quiesce_after_ms=300) as world:
        await world.create_shop({"ap": 1})
        (reader,) = world.records()[0].read_replicas
        (neighbour,) = {N4, N5} - {reader}
        token = (await world.put("a", 1)).report.indexes
        assert (await world.get("a", on=reader))[0] == 1, "a linearizable read"
        for on in (reader, neighbour):
            for terms in ({}, {"min_index": token}, {"max_staleness_ms": 400}):
                await world.wait_for_quiescence([*VOTERS, reader])
                await let_pass(0.6)
                await assert_local_read(world, on, 1, **terms)
                await assert_local_read(world, on, 1, **terms)
                await let_pass(ROUND_TRIP_S * 2)
        token = (await world.put("a", 2)).report.indexes
        assert (await world.get("a", on=neighbour, **STALE, min_index=token))[0] == 2


@pytest.mark.extended
@pytest.mark.parametrize("shard_count", [1, 2])
async def test_a_read_replica_serves_a_users_queries_searches_reports_and_feeds_by_itself(
    tmp_path: Path, shard_count: int
) -> None:
    async with RegionalCluster(["ap"], segments=tmp_path, has_columns=True) as world:
        await world.create_shop({"ap": 1}, parts=shard_count)
        await world.database("n1").create_index(world.request(), "shop", "orders", {"fields": {"p": "search"}})
        await add_user(world, "ada", "root")
        client, loop = Client(world, N4), asyncio.get_running_loop()
        feed = await client.send(HttpCall("GET", f"{ORDERS}/changes"), Accept="application/json", Raftdoc_Timeout="1s")
        await Client(world, "n1").send(HttpCall("PUT", f"{ORDERS}/docs/a", {"v": 1, "p": "cafe"}))
        since = f"{ORDERS}/changes?since={feed.json()['token']}"
        changes = (await client.send(HttpCall("GET", since), Accept="application/json")).json()["changes"]
        assert [change["_id"] for change in changes] == ["a"]
        await let_pass(1)

        for other in VOTERS:
            world.hub.cut(N4, NodeId(other))
        search = {"$search": {"text": {"query": "cafe", "path": "p"}}}
        for call in (
            HttpCall("GET", f"{ORDERS}/docs/a"),
            HttpCall("POST", f"{ORDERS}/query", {"filter": {"v": 1}}),
            HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [{"$group": {"_id": "$p", "n": {"$sum": "$v"}}}]}),
            HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [search]}),
        ):
            started_s = loop.time()
            response = await client.send(call, Raftdoc_Consistency="stale")
            assert (response.status, b"cafe" in response.body) == (200, True), (call, response.body)
            assert loop.time() - started_s < ROUND_TRIP_S, call


async def test_the_age_of_a_quiescent_read_replica_grows_when_it_misses_a_write() -> None:
    async with RegionalCluster(["ap"], quiesce_after_ms=300) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        await world.wait_for_quiescence([*VOTERS, N4])
        leader = world.node("n1").replicas[world.group].core.leader
        assert leader is not None
        world.cut_without_relay(leader, N4)
        await world.put("a", 2)
        await world.wait_for_quiescence(VOTERS)
        await let_pass(0.6)
        with pytest.raises(StalenessNotMet):
            await world.get("a", on=N4, **STALE, max_staleness_ms=400)
        world.hub.heal()
        assert (await world.get("a", on=N4))[0] == 2


async def test_every_node_reports_the_read_replicas_of_a_group() -> None:
    async with RegionalCluster(["ap", "ap"]) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        (reader,) = world.records()[0].read_replicas
        for node in ("n1", N4, N5):
            view = (await Client(world, node).send(HttpCall("GET", "/v1/cluster"))).json()
            assert [group.get("read_replicas") for group in view["groups"]] == [None, [reader]]


async def test_a_quiescent_leader_is_unparked_as_soon_as_its_read_replicas_change() -> None:
    async with RegionalCluster(["ap"], quiesce_after_ms=300) as world:
        await world.create_shop({})
        await world.wait_for_quiescence(VOTERS)
        (node,) = [node for node in map(world.node, VOTERS) if node.replicas[world.group].is_leader]
        node.set_read_replicas(node.replicas[world.group], frozenset([N4]))
        assert world.group in node.awake_replicas


async def test_read_replicas_are_added_replaced_promoted_and_removed_online() -> None:
    async with RegionalCluster(["ap", "ap"]) as world:
        await world.create_shop({})
        await world.put("a", 1)
        await world.change_placement(read_replicas={"ap": 1})
        await world.wait_for_read_replicas(1)
        (first,) = world.records()[0].read_replicas
        (second,) = {N4, N5} - {first}

        await world.database("n1").drain_member(world.request(), first, undo=False)

        def is_replaced() -> bool:
            assert world.serves(first, world.group) or world.serves(second, world.group)
            return world.group not in world.node(first).replicas

        await world.wait_until("the drained node has no replica", is_replaced)
        await assert_local_read(world, second, 1)
        configuration = world.node(second).replicas[world.group].core.configuration
        assert (configuration.voters, configuration.learners) == (VOTERS, (second,))

        replica = world.node(second).replicas[world.group]
        await world.change_placement(regions=["eu", "ap"], replicas=4, read_replicas=None)
        await world.wait_for_read_replicas(0)
        assert second in world.records()[0].replicas

        await world.change_placement(regions=["eu"], replicas=3, read_replicas={"ap": 1})
        await world.wait_for_read_replicas(1)
        assert world.records()[0].replicas == VOTERS
        assert world.node(second).is_hosting(replica), "neither change copies the data again"

        await world.change_placement(read_replicas=None)
        await world.wait_until("the copy is deleted", lambda: world.group not in world.node(second).replicas)
        assert (await world.get("a", on=second, **STALE))[0] == 1


@pytest.mark.extended
async def test_read_replicas_are_no_part_of_a_quorum() -> None:
    async with RegionalCluster(["ap", "ap"]) as world:
        await world.create_shop({"ap": 2})
        await world.put("a", 1)
        leader = world.node("n1").replicas[world.group].core.leader
        assert leader is not None
        assert (await world.get("a", on=N4))[0] == 1
        for voter in {*VOTERS} - {leader}:
            await world.kill(NodeId(voter))
        await let_pass(1)
        assert [id for id in world.processes if world.node(id).replicas[1].is_leader] == []
        await assert_local_read(world, N4, 1)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("fault", ["dead", "stuck", "full"])
async def test_a_broken_read_replica_holds_up_neither_writes_nor_quiescence_nor_a_move(fault: str) -> None:
    async with RegionalCluster(["ap", "eu"], quiesce_after_ms=300) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        voters = world.records()[0].replicas
        if fault == "dead":
            await world.kill(N4)
        elif fault == "stuck":
            world.processes[N4].persister.is_stuck = True
        else:
            world.members[N4].files.capacity_bytes = 0
            await world.wait_until("the disk is full", lambda: world.node(N4).health.is_disk_full)
        started_s = asyncio.get_running_loop().time()
        await world.put("a", 2)
        assert asyncio.get_running_loop().time() - started_s < ROUND_TRIP_S / 2
        await world.wait_for_quiescence(voters)
        await let_pass(1)
        assert all(world.node(id).replicas[world.group].core.is_quiescent for id in voters)
        drained = max(voters)
        await world.database("n1").drain_member(world.request(), drained, undo=False)
        await world.wait_until("the voter has moved", lambda: drained not in world.records()[0].replicas)

        if fault == "dead":
            await world.start(N4)
        world.processes[N4].persister.resume_writes()
        world.members[N4].files.capacity_bytes = 1 << 40
        await world.wait_for_read_replicas(1)
        assert (await world.get("a", on=N4))[0] == 2


@pytest.mark.extended
async def test_a_diverged_read_replica_stops_and_the_voters_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.node.replica.DIGEST_INTERVAL_ENTRIES", 8)
    async with RegionalCluster(["ap"]) as world:
        await world.create_shop({"ap": 1})
        machine = type(world.node(N4).replicas[world.group].machine)
        diverged, digest = world.node(N4).replicas[world.group].machine, machine.digest
        monkeypatch.setattr(
            machine, "digest", lambda self: digest(self) | ({"orders": "0"} if self is diverged else {})
        )
        for value in range(20):
            await world.put("a", value)
        await world.wait_until("the read replica stops", lambda: world.members[N4].fatal, timeout_s=5)
        await world.kill(N4)
        assert "differs from that of a majority in orders" in str(world.members[N4].fatal.pop())


async def test_a_session_read_on_a_lagging_replica_is_served_by_the_leader() -> None:
    async with RegionalCluster(["ap"]) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        await world.get("a", on=N4)
        world.processes[N4].persister.is_stuck = True
        token = (await world.put("a", 2)).report.indexes
        assert (await world.get("a", on=N4, **STALE, min_index=token))[0] == 2
        await assert_local_read(world, N4, 1)


@pytest.mark.extended
async def test_a_read_replica_that_missed_the_truncated_log_returns_by_a_snapshot() -> None:
    async with RegionalCluster(["ap"], flush_bytes=MIB // 4, log_bytes_max=2 * MIB) as world:
        await world.create_shop({"ap": 1})
        last_index = world.node(N4).replicas[world.group].core.last_index
        await world.kill(N4)
        value, log = 0, world.node("n1").replicas[world.group].core.log
        while log.compacted_index <= last_index + 1 or value < 40:
            value += 1
            assert value < 200, "the dead read replica holds back the log"
            await world.put("a", value, padding=200_000)
            await let_pass(0.02)
        await world.start(N4)
        assert (await world.get("a", on=N4))[0] == value
        assert world.serves(N4, world.group)


@pytest.mark.extended
async def test_the_read_replica_of_a_removed_node_is_created_again() -> None:
    async with RegionalCluster(["ap", "ap"]) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        (lost,) = world.records()[0].read_replicas
        await world.kill(lost)
        await world.remove(lost, via="n1")
        await world.wait_for_read_replicas(1, but=lost)
        await assert_local_read(world, world.records()[0].read_replicas[0], 1)


@pytest.mark.extended
async def test_the_new_shards_of_a_split_get_read_replicas() -> None:
    async with RegionalCluster(["ap"]) as world:
        await world.create_shop({"ap": 1})
        await world.put("a", 1)
        await world.database("n1").set_shard_count(world.request(), "shop", 2)
        await world.wait_until("the split has ended", lambda: len(world.records()) == 3)
        await world.wait_for_read_replicas(1)
        await let_pass(0.3)
        await assert_local_read(world, N4, 1)
