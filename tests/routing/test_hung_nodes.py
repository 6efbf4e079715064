"""A hung node stays connected but never responds. No other node chooses it or waits for it."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest

from raftdoc.cluster.members import replica_scheduler, status
from raftdoc.errors import NoLeader, OutcomeUnknown, QuorumAtRisk
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.proposals import Proposal
from raftdoc.statemachine import commands
from tests.database.world import InProcessCluster

DB = "shop"


def hang_node(monkeypatch: pytest.MonkeyPatch, world: InProcessCluster, id: NodeId) -> None:
    """Make a node drop all messages, and make the others treat it as silent for several seconds."""
    monkeypatch.setattr(world.node(id), "inbox", deque(maxlen=0))
    for other in set(world.ids) - {id}:
        monkeypatch.setattr(world.node(other).staleness, "silent_peers", lambda: {id})


async def test_hung_node_gets_no_new_database_and_blocks_no_catalog_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "PROPAGATION_WAIT_MS_MAX", 60_000)
    async with InProcessCluster(4) as world:
        created = (await world.database("n1").create_database(world.request(), DB, {}))[-1]
        (hung,) = set(world.ids) - set(created.replicas)
        hang_node(monkeypatch, world, hung)
        database = world.database("n1")
        assert hung not in (await database.create_database(world.request(), "other", {}))[-1].replicas
        async with asyncio.timeout(10):
            await database.drop_database(world.request(timeout_ms=60_000), "other")


async def test_read_fails_over_from_a_hung_node_and_no_write_is_sent_to_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(4) as world:
        created = (await world.database("n1").create_database(world.request(), DB, {}))[-1]
        (outsider,) = set(world.ids) - set(created.replicas)
        node, database = world.node(outsider), world.database(outsider)
        leader = world.node(created.replicas[0]).replicas[created.group].core.leader
        hung = max(set(created.replicas) - {leader})
        monkeypatch.setattr(world.processes[outsider].leaders, "best_guess", lambda _: hung)
        monkeypatch.setattr(world.node(hung), "inbox", deque(maxlen=0))
        read = asyncio.ensure_future(database.compute_checksums(world.request(), DB))
        await world.wait_until("the read waits", lambda: database._dispatcher._client._waiting)
        hang_node(monkeypatch, world, hung)
        assert await read == {}
        waiter = asyncio.get_running_loop().create_future()
        with pytest.raises(NoLeader, match="does not answer"):
            node.forward(
                hung, created.group, Proposal(commands.assign_shard_role(None), waiter, world.request().deadline_ns)
            )


@pytest.mark.parametrize("has_replica", [True, False])
@pytest.mark.parametrize("has_key", [True, False])
async def test_write_stops_waiting_for_a_hung_node_when_another_node_leads(
    monkeypatch: pytest.MonkeyPatch, *, has_replica: bool, has_key: bool
) -> None:
    async with InProcessCluster(4) as world:
        created = (await world.database("n1").create_database(world.request(), DB, {}))[-1]
        for id in world.ids:
            await world.database(id).compute_checksums(world.request(), DB)
        leader = next(id for id in created.replicas if world.node(id).replicas[created.group].is_leader)
        asked = next(id for id in world.ids if id != leader and (id in created.replicas) == has_replica)
        world.processes[asked].leaders.record_hint(created.group, leader)
        monkeypatch.setattr(world.node(leader), "inbox", deque(maxlen=0))
        deadline_ns = world.request(timeout_ms=600_000).deadline_ns
        write = asyncio.ensure_future(
            world.router(asked).write(created.group, commands.assign_shard_role(None), deadline_ns, has_key=has_key)
        )
        await world.wait_until("the write waits", lambda: world.node(asked).forwarding._sent)
        hang_node(monkeypatch, world, leader)
        await world.wait_until("the write ends", write.done)
        assert write.exception() is None if has_key else isinstance(write.exception(), OutcomeUnknown)


async def test_write_leaves_a_leader_in_a_lost_region_before_that_counts_as_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(localities=["eu", "uk", "us"]) as world:
        group = (await world.database("n1").create_database(world.request(), DB, {}))[-1].group
        for id in world.ids:
            await world.database(id).compute_checksums(world.request(), DB)
        leader = next(id for id in world.ids if world.node(id).replicas[group].is_leader)
        asked = next(id for id in world.ids if id != leader)
        monkeypatch.setattr(world.node(leader), "inbox", deque(maxlen=0))
        monkeypatch.setattr(world.node(asked).staleness, "silent_peers", set)
        deadline_ns = world.request().deadline_ns
        assert (await world.router(asked).write(group, commands.sweep(1), deadline_ns, has_key=True)).is_ok


async def test_write_rpc_waits_for_a_hung_node_only_while_no_other_node_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(4) as world:
        created = (await world.database("n1").create_database(world.request(), DB, {}))[-1]
        outsider, hung = max(set(world.ids) - set(created.replicas)), created.replicas[0]
        monkeypatch.setattr(world.node(hung), "inbox", deque(maxlen=0))
        caller = world.database(outsider)._dispatcher._client
        deadline_ns = world.request(timeout_ms=600_000).deadline_ns
        unled, led = (
            asyncio.ensure_future(caller.call(hung, group, b"", deadline_ns, is_write=True))
            for group in (GroupId(created.group + 1), created.group)
        )
        hang_node(monkeypatch, world, hung)
        await world.wait_until("the write ends", led.done)
        assert isinstance(led.exception(), OutcomeUnknown)
        assert not unled.done()
        unled.cancel()


async def test_replica_scheduler_plans_no_move_to_a_hung_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_scheduler, "ALIVE_GRACE_NS", 50 * NS_PER_MS)
    monkeypatch.setattr(replica_scheduler, "IDLE_INTERVAL_S", 0.01)
    dead: list[list[NodeId]] = []
    monkeypatch.setattr(
        replica_scheduler,
        "plan_all_moves",
        lambda view: dead.append([n.id for n in view.members() if not n.is_alive]) or [],
    )
    async with InProcessCluster() as world:
        await world.wait_until("there was a round", lambda: dead)
        hung = max(id for id in world.ids if not world.node(id).replicas[CATALOG_GROUP].is_leader)
        hang_node(monkeypatch, world, hung)
        await world.wait_until("it does not count as alive", lambda: dead[-1] == [hung], timeout_s=5)


async def test_no_node_is_removed_whose_vote_is_needed_while_another_one_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        assert leader is not None
        hung, needed = sorted(set(world.ids) - {leader})
        hang_node(monkeypatch, world, hung)
        with pytest.raises(QuorumAtRisk):
            await world.database(leader).remove_member(world.request(), needed)
        assert (await world.database(leader).remove_member(world.request(), hung)).state == "leaving"
