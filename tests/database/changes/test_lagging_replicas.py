"""A lagging replica does not hide changes from the feed readers on its node."""

from __future__ import annotations

import pytest

from raftdoc.database.changes.batches import FeedBatch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.errors import DeadlineExceeded, Unavailable
from raftdoc.ids import NodeId
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

SCOPE = FeedScope(FeedScopeParameters("orders"))
LONG_S = 1


@pytest.fixture(autouse=True)
def _patience_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.database.changes.feeds.STALENESS_MS_MAX", 500)


async def follow(world: InProcessCluster, node: str, since: FeedStart) -> FeedBatch:
    return await world.database(node).follow_feed(world.request(timeout_ms=500), "shop", SCOPE, since, wait_ms=0)


async def store_first_document(world: InProcessCluster, options: dict[str, object]) -> tuple[NodeId, NodeId, bytes]:
    """Store a document. Return the leader and a follower of its group, and a feed token for after the write."""
    database = world.database("n1")
    await database.create_database(world.request(), "shop", options)
    for write in (world.request(), world.request()):
        await database.put_document(write, "shop", "orders", "a", b"{}", if_match=None, if_none_match=False)
    told = await follow(world, "n1", "now")
    await let_pass(LONG_S)
    leader = world.node("n1").replicas[write.report.indexes[-1][0]].core.leader
    assert leader is not None
    return leader, max(set(world.ids) - {leader}), encode_token(told.epoch, SCOPE.name, told.batch.reached)


async def delete(world: InProcessCluster, node: str) -> None:
    await world.database(node).delete_document(world.request(), "shop", "orders", "a", if_match=None)
    await let_pass(LONG_S)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["whole", "parts"])
@pytest.mark.parametrize("reads", ["lease", "readindex"])
@pytest.mark.parametrize("fault", ["log", "engine", "link"])
async def test_feed_falls_back_to_other_replicas_when_the_local_one_lags(
    options: dict[str, object], reads: str, fault: str
) -> None:
    async with InProcessCluster(leases=reads == "lease") as world:
        leader, behind, token = await store_first_document(world, options)
        world.processes[behind].persister.is_stuck = fault == "log"
        world.members[behind].engine.busy_writes = 10**9 if fault == "engine" else 0
        if fault == "link":
            world.cut_without_relay(leader, behind)
        try:
            await delete(world, leader)
            told = await follow(world, behind, token)
        finally:
            world.processes[behind].persister.resume_writes()
            world.members[behind].engine.busy_writes = 0
        assert ([event.operation for event in told.batch.events], told.missing) == (["delete"], ())


async def test_feed_on_a_node_unable_to_send_since_startup_raises_instead_of_being_empty() -> None:
    async with InProcessCluster() as world:
        leader, mute, token = await store_first_document(world, {})
        await world.stop(mute)
        await delete(world, leader)
        for id in world.processes:
            world.hub.cut_one_way(mute, id)
        await world.start(mute)
        await let_pass(LONG_S)
        with pytest.raises(DeadlineExceeded, match="ask another"):
            await follow(world, mute, token)


async def test_feeds_continue_after_leases_were_switched_off_node_by_node() -> None:
    async with InProcessCluster() as world:
        leader, _, token = await store_first_document(world, {})
        world._leases = False
        for id in sorted(world.ids, key=lambda id: id == leader):
            await world.stop(id)
            await world.start(id)
            await let_pass(LONG_S)
        await let_pass(LONG_S)
        await world.stop(leader)
        await let_pass(LONG_S)
        for id in world.processes:
            assert not (await follow(world, id, token)).batch.events


async def test_shard_whose_leader_cannot_be_reached_is_not_reported_as_leaderless() -> None:
    async with InProcessCluster(leases=False) as world:
        leader, mute, token = await store_first_document(world, {"parts": 2})
        for id in world.ids:
            world.hub.cut_one_way(mute, id)
        await let_pass(LONG_S)
        await delete(world, leader)
        with pytest.raises(Unavailable, match="stays behind"):
            await follow(world, mute, token)
