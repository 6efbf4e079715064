"""A node whose catalog lags because of its disk gives no wrong results, and rejects requests before they time out."""

from __future__ import annotations

import sys

import pytest

from raftdoc.auth.accounts import UserChange
from raftdoc.auth.authenticator import Credential
from raftdoc.errors import NoLeader, Unavailable
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.routing.callers import CallerResolver
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster


@pytest.fixture(autouse=True)
def _disks_are_looked_at_in_every_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.node.health.DISK_CHECK_INTERVAL_NS", 0)


async def fill_disk_of_n3(world: InProcessCluster) -> None:
    # Wait for the last entries of the cluster bootstrap. If the node lacked one, it would reject a change before
    # starting it.
    await let_pass(2)
    await world.database("n3").list_databases(world.request())
    world.members[NodeId("n3")].files.capacity_bytes = 0
    await world.wait_until("it is known to be full", lambda: world.node("n3").health.is_disk_full)
    replicas = [replica for id in world.ids for replica in world.node(id).replicas.values()]
    await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))


async def recreate_shop_without_n3(world: InProcessCluster) -> None:
    await world.database("n3").list_collections(world.request(), "shop")
    await fill_disk_of_n3(world)
    await world.database("n1").drop_database(world.request(), "shop")
    await world.database("n1").create_database(world.request(), "shop", {})
    old = [replica for group, replica in world.node("n3").replicas.items() if group != CATALOG_GROUP]
    await world.wait_until("it misses the leader", lambda: all(replica.core.leader is None for replica in old))


async def test_full_disk_node_that_missed_a_drop_rejects_reads_before_their_deadline() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await recreate_shop_without_n3(world)
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await world.database("n3").list_collections(world.request(), "shop")


async def test_full_disk_node_reports_a_started_member_removal_as_applied() -> None:
    async with InProcessCluster() as world:
        await fill_disk_of_n3(world)
        with pytest.raises(Unavailable) as caught:
            await world.database("n3").remove_member(world.request(), NodeId("n3"))
        await world.wait_until("it leaves", lambda: world.membership_state("n3", on="n1") != "member")
        assert caught.value.outcome == "applied"


@pytest.mark.parametrize("volume", ["log", "state"])
async def test_node_with_a_hung_disk_returns_the_token_that_the_others_stored(
    volume: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.auth.accounts.DISK_CHECK_INTERVAL_MS", 50)
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        hung = next(id for id in world.ids if id != leader)
        accounts, ada = world.database(hung).accounts, UserChange(password="correct horse", roles=("root",))
        await accounts.set_user(world.request(), "ada", ada, must_exist=False)
        world.processes[hung].persister.is_stuck = volume == "log"
        world.members[hung].engine.busy_writes = sys.maxsize if volume == "state" else 0
        request = world.request()._replace(
            caller=CallerResolver(world.processes[hung].directory, world.node(hung).clock.wall_ms).node_caller()
        )
        try:
            token, change = await accounts.add_token(request, "web", "ada", roles=None, expires_ms=None)
        finally:
            world.processes[hung].persister.resume_writes()
            world.members[hung].engine.busy_writes = 0
        assert token is not None
        assert hung in change.pending


async def test_full_disk_node_reports_a_started_join_as_applied() -> None:
    async with InProcessCluster() as world:
        await fill_disk_of_n3(world)
        with pytest.raises(Unavailable) as caught:
            await world.join("n4", via="n3")
        assert caught.value.outcome == "applied"


async def test_stale_indexes_of_a_dropped_database_on_a_full_disk_node_are_not_listed() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await world.database("n1").create_index(world.request(), "shop", "orders", {"fields": {"n": 1}})
        await recreate_shop_without_n3(world)
        for id in world.ids:
            assert await world.database(id).diagnostics.indexes.list(world.request(), None) == ([], ())


async def test_full_disk_node_does_not_report_a_possibly_missed_token_as_invalid() -> None:
    async with InProcessCluster() as world:
        accounts, gate = world.database("n1").accounts, world.database("n3").access
        ada = UserChange(password="correct horse", roles=("root",))
        await accounts.set_user(world.request(), "ada", ada, must_exist=False)
        await fill_disk_of_n3(world)
        request = world.request()
        await gate.refresh_access_state(request.deadline_ns)
        request = request._replace(
            caller=CallerResolver(world.processes[NodeId("n3")].directory, world.node("n3").clock.wall_ms).node_caller()
        )
        token, _ = await world.database("n3").accounts.add_token(request, "web", "ada", roles=None, expires_ms=None)
        assert token is not None
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            gate.authenticate(Credential(secret=token), "127.0.0.1", request.deadline_ns)


async def test_node_that_cannot_authenticate_users_reports_its_full_disk_as_the_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster() as world:
        gate = world.database("n3").access
        await fill_disk_of_n3(world)
        await world.database("n1").create_database(world.request(), "other", {})
        monkeypatch.setattr(gate, "_grace_ms", 1000)
        await let_pass(2)
        with pytest.raises(NoLeader, match="this node has a full disk"):
            gate.is_access_state_fresh()
