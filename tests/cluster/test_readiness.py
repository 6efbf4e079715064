"""A node without a replica is ready only while it can serve, but a database that is down does not stop all nodes."""

from __future__ import annotations

from functools import partial

from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.placement import PlacementPolicy
from tests.database.world import InProcessCluster

N4 = NodeId("n4")


async def test_node_is_not_ready_while_it_can_serve_no_database() -> None:
    async with InProcessCluster(4, localities=("eu", "us", "us", "uk")) as world:
        database, node = world.database(N4), world.node(N4)
        await database.create_database(world.request(), "shop", {}, PlacementPolicy(replicas=1, regions=("eu",)))
        group = world.processes[N4].directory.catalog.databases["shop"].group
        await world.wait_until("it is ready", lambda: not database.node_unready_reasons())
        await world.kill(NodeId("n1"))
        reasons = [f"this node reaches no leader of group {group}"]
        await world.wait_until("it is not ready", lambda: database.node_unready_reasons() == reasons)
        await database.create_database(world.request(), "other", {}, PlacementPolicy(replicas=1, regions=("us",)))
        await world.wait_until("it serves the other database", lambda: not database.node_unready_reasons())
        assert list(node.replicas) == [CATALOG_GROUP]


async def test_node_that_cannot_relay_is_not_ready_while_it_is_cut_from_a_live_leader() -> None:
    localities = ("us", "eu", "eu", "uk", "eu")
    async with InProcessCluster(5, localities=localities, old=("n4",), old_level=4) as world:
        database = world.database(N4)
        await database.create_database(world.request(), "shop", {}, PlacementPolicy(regions=("eu",)))
        await database.create_database(world.request(), "other", {}, PlacementPolicy(replicas=1, regions=("uk",)))
        process = world.processes[N4]
        find_leader = partial(process.leaders.leader_for_display, process.directory.catalog.databases["shop"].group)
        await world.wait_until("it knows the leader", find_leader)
        leader = find_leader()
        assert database.catalog_leader()[0] != leader
        await world.wait_until("it is ready", lambda: not database.node_unready_reasons())
        world.hub.cut(N4, leader)
        await world.wait_until("it is not ready", database.node_unready_reasons)
        assert database.unready_reasons() == []
        world.hub.heal()
        await world.wait_until("it is ready again", lambda: not database.node_unready_reasons())
