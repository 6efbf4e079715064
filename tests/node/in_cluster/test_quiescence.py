"""Quiescent groups in a cluster support everything that groups with regular heartbeats do."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.errors import StalenessNotMet
from raftdoc.ids import NodeId
from raftdoc.limits import QUIESCE_AFTER_MS
from raftdoc.node.patrol import QUIESCENT_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.routing.requests import Request
from tests.database.leader_world import DB, create, put
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

N1, N2, N3 = map(NodeId, ("n1", "n2", "n3"))
MANY = 2 * QUIESCENT_PER_ROUND


def replicas(world: InProcessCluster, database: str = DB) -> list[Replica]:
    found = [process.directory.database_replica(database) for process in world.processes.values()]
    return [replica for replica in found if replica is not None]


async def until_quiescent(world: InProcessCluster) -> None:
    def all_quiescent() -> bool:
        nodes = [process.node for process in world.processes.values()]
        return all(node.quiescent.quiescent_count == len(node.replicas) - 1 for node in nodes)

    await world.wait_until("all groups but the catalog are quiescent", all_quiescent)


async def prepare(world: InProcessCluster) -> None:
    """Create a database led by n3 with one document. Wait until it is quiescent and its lease has expired."""
    await create(world)
    await until_quiescent(world)
    await let_pass(0.5)


async def get(world: InProcessCluster, on: NodeId, request: Request) -> object:
    return await world.database(on).components.reads.get_later(request, DB, "c", "a")


def stale_request(world: InProcessCluster, limit_ms: int | None) -> Request:
    return world.request()._replace(consistency="stale", max_staleness_ms=limit_ms)


async def test_request_wakes_a_quiescent_group_without_an_election() -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        terms = [replica.core.term for replica in replicas(world)]
        assert not world.database(N1).unready_reasons()
        for on in (N1, N3):
            assert (await put(world, on)).is_ok
            await until_quiescent(world)
            assert await get(world, on, world.request()) is not None
            await until_quiescent(world)
        assert [replica.core.term for replica in replicas(world)] == terms


@pytest.mark.extended
@pytest.mark.parametrize("on", [N1, N3])
async def test_stale_read_meets_its_bound_unless_the_node_is_partitioned(on: NodeId) -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        request = stale_request(world, 100)
        assert await get(world, on, request) is not None
        assert request.report.staleness_ms <= 100
        await until_quiescent(world)
        await let_pass(0.5)
        for other in {N1, N2, N3} - {on}:
            world.hub.cut(on, other)
        with pytest.raises(StalenessNotMet):
            await get(world, on, stale_request(world, 100))
        assert await get(world, on, stale_request(world, None)) is not None


@pytest.mark.extended
async def test_unbounded_stale_read_wakes_the_group_so_later_reads_report_less_staleness() -> None:
    async with InProcessCluster(3, quiesce_after_ms=1000) as world:
        await prepare(world)
        first, second = stale_request(world, None), stale_request(world, None)
        await get(world, N1, first)
        await let_pass(0.4)
        await get(world, N1, second)
        assert second.report.staleness_ms < 300 < first.report.staleness_ms


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["death", "mute", "deaf", "drain", "stall"])
async def test_quiescent_group_replaces_a_failed_leader_without_any_request(fault: str) -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        first, second, _ = replicas(world)
        if fault == "death":
            await world.kill(N3)
        elif fault == "stall":
            world.processes[N3].persister.is_stuck = True
            await world.database(N1).create_database(world.request(), "other", {})
        elif fault == "drain":
            world.node(N3).is_draining = True
        else:
            for other in (N1, N2):
                world.hub.cut_one_way(*((N3, other) if fault == "mute" else (other, N3)))
        await world.wait_until("there is a new leader", lambda: first.is_leader or second.is_leader, timeout_s=5)
        await world.wait_until("they are quiescent again", lambda: first.is_parked and second.is_parked, timeout_s=10)


@pytest.mark.extended
async def test_a_follower_that_was_down_catches_up_without_an_election() -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        await world.kill(N1)
        await put(world, N3)
        await until_quiescent(world)
        leader = replicas(world)[-1]
        term = leader.core.term
        await world.start(N1)
        await until_quiescent(world)
        assert {replica.machine.applied_index for replica in replicas(world)} == {leader.core.last_index}
        assert leader.core.term == term


@pytest.mark.extended
async def test_flush_truncates_the_log_of_a_quiescent_group_without_waking_it() -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        follower = replicas(world)[0]
        woke_ns, world.node(N1).flushes_wanted = follower.woke_ns, 1
        await world.wait_until("it is truncated", lambda: follower.core.log.compacted_index == follower.core.last_index)
        assert (follower.is_parked, follower.woke_ns) == (True, woke_ns)


@pytest.mark.extended
async def test_many_quiescent_groups_expire_documents_and_survive_a_crash_and_restart() -> None:
    async with InProcessCluster(3, quiesce_after_ms=QUIESCE_AFTER_MS // 10) as world:
        database, names = world.database(N1), [f"t{number}" for number in range(MANY + 4)]
        for start in range(0, len(names), 20):
            batch = names[start : start + 20]
            await asyncio.gather(*[database.create_database(world.request(), name, {}) for name in batch])
        led_counts = [sum(each.is_leader for each in world.node(id).replicas.values()) for id in world.ids]
        assert min(led_counts) > MANY // 5, led_counts
        await database.create_index(world.request(), "t7", "c", {"fields": {"t": 1}, "expire_after_s": 3})
        body = b'{"_id":1,"t":{"$date":{"$numberLong":"%d"}}}' % world.node(N1).clock.wall_ms()
        await database.put_document(world.request(), "t7", "c", 1, body, if_match=None, if_none_match=False)
        await until_quiescent(world)
        expiring = replicas(world, "t7")
        assert all(replica.machine.document_bytes for replica in expiring)
        await world.wait_until(
            "it has expired", lambda: not any(replica.machine.document_bytes for replica in expiring)
        )
        await until_quiescent(world)

        await world.kill(N3)
        await world.wait_until("all have a leader", lambda: all(map(world.agreed_leader, names)), timeout_s=5)
        await until_quiescent(world)
        await world.start(N3)
        await world.wait_until("they wait in turn", lambda: world.node(N3).quiescent.leaderless)
        assert len(world.database(N3).unready_reasons()) < QUIESCENT_PER_ROUND
        await world.wait_until("it is ready", lambda: not world.database(N3).unready_reasons(), timeout_s=5)
        assert all(map(world.agreed_leader, names))
        await until_quiescent(world)


@pytest.mark.extended
async def test_follower_partitioned_from_a_new_leader_stops_serving_change_feeds() -> None:
    async with InProcessCluster(3, quiesce_after_ms=100) as world:
        await prepare(world)
        follower, heir, leader = replicas(world)
        world.cut_without_relay(N1, N2)
        await let_pass(3)
        await until_quiescent(world)
        leader.core.transfer_leadership(N2, world.node(N3).clock.now_ns())
        world.node(N3).schedule_replica(leader)
        await world.wait_until("it has handed over", lambda: heir.is_leader)
        assert (await put(world, N2)).is_ok
        feeds = world.database(N1).components.feeds
        await world.wait_until("feeds go elsewhere", lambda: feeds.staleness_reason(follower), timeout_s=15)
