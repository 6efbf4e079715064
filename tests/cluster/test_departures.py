"""Tests for replicas that are removed from a node at the worst moment and return without their state."""

from __future__ import annotations

import asyncio

import orjson
import pytest

from raftdoc.cluster.members import replica_scheduler
from raftdoc.database.changes.batches import EventBatch
from raftdoc.database.changes.feeds import FeedService
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition, encode_token
from raftdoc.database.statements.plan import MatchedDocument, UpdateSpec
from raftdoc.database.updates.search import CommandLimits, UpdateTargetSearch
from raftdoc.errors import NotFound, NotHosted, NotLeader, RaftdocError
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId, Term
from raftdoc.node.replica import Replica
from raftdoc.statemachine import commands
from raftdoc.storage.keyspace import group_range
from raftdoc.wire.messages import GroupCall
from tests.database.world import InProcessCluster

DB, COLLECTION = "shop", "orders"
N3 = NodeId("n3")


async def put(world: InProcessCluster, id: str) -> None:
    body = b'{"_id":"%s"}' % id.encode()
    await world.database("n1").put_document(
        world.request(), DB, COLLECTION, id, body, if_match=None, if_none_match=False
    )


async def fill(world: InProcessCluster, count: int) -> None:
    items = [(f"{n:04}", orjson.dumps({"_id": f"{n:04}", "n": n, "changes": 0})) for n in range(count)]
    await world.database("n1").create_documents(world.request(), DB, COLLECTION, items, atomic=False)


def replica_at(world: InProcessCluster, node: NodeId) -> Replica | None:
    return world.processes[node].directory.database_replica(DB)


def leader_count(world: InProcessCluster) -> int:
    """Return the number of database groups that have a leader."""
    replicas = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
    return sum(replica.is_leader and replica.group != CATALOG_GROUP for replica in replicas)


async def drain(world: InProcessCluster, node: NodeId) -> Replica:
    """Drain a node, and return the replica that it hosted before."""
    replica = replica_at(world, node)
    assert replica is not None
    await world.database("n1").drain_member(world.request(), node, undo=False)
    log = world.processes[node].log
    await world.wait_until("it has no replica", lambda: replica.group not in log.groups)
    return replica


async def lose_state(world: InProcessCluster) -> None:
    """Drain n3, and wait until the state of all its database replicas is deleted."""
    engine, behind = world.members[N3].engine, group_range(CATALOG_GROUP)[1]
    await world.database("n1").drain_member(world.request(), N3, undo=False)
    await world.wait_until("it has no replica", lambda: set(world.node("n3").replicas) == {CATALOG_GROUP})
    await world.wait_until("no state is left", lambda: not any(engine.scan(behind, b"\xff" * 9)))


async def undo_drain(world: InProcessCluster, node: NodeId) -> Replica:
    await world.database("n1").drain_member(world.request(), node, undo=True)
    await world.wait_until("it has a replica again", lambda: replica_at(world, node) is not None)
    replica = replica_at(world, node)
    assert replica is not None
    return replica


async def test_replica_applies_nothing_after_the_catalog_drops_it_in_the_same_turn() -> None:
    async with InProcessCluster(count=1) as world:
        await world.create()
        replica, router = replica_at(world, NodeId("n1")), world.router("n1")
        assert replica is not None
        applied_index = replica.machine.applied_index
        deadline_ns = world.request().deadline_ns
        writes = [
            asyncio.ensure_future(router.write(CATALOG_GROUP, command, deadline_ns, has_key=True))
            for command in (commands.drop_database(DB), commands.forget_database(DB, replica.group))
        ]
        last = asyncio.ensure_future(put(world, "last"))
        await asyncio.gather(*writes)
        with pytest.raises(RaftdocError):
            await last
        assert replica.group not in world.node("n1").replicas
        assert replica.machine.applied_index == applied_index


async def test_write_to_the_group_of_a_dropped_database_raises_database_not_found() -> None:
    async with InProcessCluster(count=1) as world:
        await world.create()
        replica, router = replica_at(world, NodeId("n1")), world.router("n1")
        await world.database("n1").drop_database(world.request(), DB)
        with pytest.raises(NotFound) as missing:
            await router.write(replica.group, commands.sweep(1), world.request().deadline_ns, has_key=True)
        assert missing.value.code == "database_not_found"
        with pytest.raises(NotFound) as missing:
            await router.wait_for_replica(GroupId(999), world.request().deadline_ns)
        assert missing.value.code == "group_not_found"


async def test_removed_replica_rejects_reads_and_appends_nothing_to_the_log() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "a")
        node, replica = world.node("n3"), await drain(world, N3)
        with pytest.raises(NotLeader):
            node.read_barrier(replica, world.request().deadline_ns)
        node.schedule_replica(replica)
        replica.core.tick(1 << 62)
        await put(world, "b")
        assert replica.group not in world.processes[N3].log.groups


async def test_read_waiting_for_min_index_moves_to_another_node_when_the_replica_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica_scheduler, "IDLE_INTERVAL_S", 0.01)
    monkeypatch.setattr(replica_scheduler, "BUSY_INTERVAL_S", 0.01)
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "a")
        replica = replica_at(world, N3)
        assert replica is not None
        request = world.request(timeout_ms=60_000)
        # Wait for an index after the log entries that the move itself appends.
        request = request._replace(min_index=((replica.group, Index(replica.machine.applied_index + 10)),))
        read = asyncio.ensure_future(world.database(N3).get_document(request, DB, COLLECTION, "b"))
        await drain(world, N3)
        for _ in range(10):
            await put(world, "b")
        assert await read is not None


async def test_returning_replica_keeps_the_term_and_vote_floor_of_its_predecessor() -> None:
    async with InProcessCluster() as world:
        await world.create()
        for number in range(20):
            await put(world, f"a{number}")
        before = await drain(world, N3)
        left = world.processes[N3].log.departed_groups[before.group]
        assert left.hard_state.term == before.core.term
        assert left.hard_state.vote == before.core.vote
        assert left.floor > (Term(0), Index(20))
        await world.kill(N3)
        await world.start(N3)
        assert world.processes[N3].log.departed_groups[before.group].floor == left.floor
        after = await undo_drain(world, N3)
        assert after.core.term >= before.core.term
        log = world.processes[N3].log
        await world.wait_until("it is in the log", lambda: before.group in log.groups)
        assert log.groups[before.group].floor == left.floor


async def test_raft_state_of_a_removed_replica_is_deleted_when_the_database_is_dropped() -> None:
    async with InProcessCluster() as world:
        await world.create()
        replica = await drain(world, N3)
        await world.database("n1").drop_database(world.request(), DB)
        await world.wait_until("nothing is left", lambda: world.processes[N3].log.group(replica.group) is None)


async def test_staleness_of_a_replica_is_cleared_when_it_leaves_the_node() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "a")
        node = world.node("n3")
        before = replica_at(world, N3)
        assert before is not None
        await world.wait_until("it is known how old", lambda: node.staleness.staleness_ms(before, node.clock.now_ns()))
        await drain(world, N3)
        assert node.staleness.staleness_ms(before, node.clock.now_ns()) is None


@pytest.mark.extended
async def test_group_without_a_quorum_does_not_block_moves_of_other_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    # Only the dead nodes could take the replica, so it would wait for their restart.
    monkeypatch.setattr(replica_scheduler, "SUSPECT_NS", replica_scheduler.ALIVE_GRACE_NS)
    async with InProcessCluster(count=5) as world:
        for name in ("lost", DB):
            await world.database("n1").create_database(world.request(), name, {})
        await world.wait_until("both are led", lambda: leader_count(world) == 2)
        databases = world.processes[NodeId("n1")].directory.catalog.databases
        lost, kept = set(databases["lost"].replicas), set(databases[DB].replicas)
        (leaving,) = lost & kept
        for node in lost - kept:
            await world.kill(node)
        command = commands.set_node_state(leaving, "leaving")
        await world.router(leaving).write(CATALOG_GROUP, command, world.request().deadline_ns, has_key=True)
        catalog = world.processes[leaving].directory
        await world.wait_until(
            "the other group has moved", lambda: leaving not in catalog.catalog.databases[DB].replicas, timeout_s=20
        )


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("fault", ["dead", "slow"])
async def test_node_can_join_while_all_hosts_of_a_moving_group_are_unresponsive(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Querying three unresponsive hosts takes longer than a liveness signal stays valid."""
    async with InProcessCluster(count=7) as world:
        for name in ("first", DB):
            await world.database("n1").create_database(world.request(), name, {})
        await world.wait_until("both are led", lambda: leader_count(world) == 2)
        catalog = world.processes[NodeId("n1")].directory.catalog
        lost = catalog.groups[catalog.databases[DB].group]
        for node in lost.replicas:
            if fault == "dead":
                await world.kill(node)
            else:
                monkeypatch.setitem(world.node(node).handlers, GroupCall, lambda *_: None)
        command = commands.place_group(lost.group, lost.generation, [NodeId("n1"), *lost.replicas[1:]])
        await world.router("n1").write(CATALOG_GROUP, command, world.request().deadline_ns, has_key=True)
        await world.join("n8")
        assert world.membership_state("n8") == "member"


async def test_multi_update_misses_no_document_when_its_replica_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    find_ids, lookups = UpdateTargetSearch._find_ids, []

    async def lose_state_after_lookup(search: UpdateTargetSearch) -> object:
        lookups.append(await find_ids(search))
        if len(lookups) == 1:
            await lose_state(world)
        return lookups[-1]

    async with InProcessCluster() as world:
        await world.create()
        await fill(world, 200)
        monkeypatch.setattr(UpdateTargetSearch, "_find_ids", lose_state_after_lookup)
        wanted = UpdateSpec(filter={"n": {"$gte": 150}}, update={"$inc": {"changes": 1}}, multi=True)
        changed = await world.database("n3").change_documents(world.request(timeout_ms=20_000), DB, COLLECTION, wanted)
        assert changed.modified == 50


async def test_multi_update_changes_no_document_twice_when_a_shard_replica_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    next_batch, has_left = UpdateTargetSearch.next_batch, False

    async def lose_state_after_first(
        search: UpdateTargetSearch, after: bytes | None, bounds: CommandLimits
    ) -> tuple[list[MatchedDocument], bytes | None]:
        nonlocal has_left
        if after is not None and not has_left:
            has_left = True
            await lose_state(world)
        return await next_batch(search, after, bounds)

    async with InProcessCluster() as world:
        await world.database("n1").create_database(world.request(), DB, {"parts": 2})
        await fill(world, 600)
        monkeypatch.setattr(UpdateTargetSearch, "next_batch", lose_state_after_first)
        wanted = UpdateSpec(filter={}, update={"$inc": {"changes": 1}}, multi=True)
        with pytest.raises(RaftdocError) as stopped:
            await world.database("n3").change_documents(world.request(timeout_ms=20_000), DB, COLLECTION, wanted)
        assert (stopped.value.outcome, "documents were already changed" in stopped.value.detail) == ("unknown", True)
        again = UpdateSpec(filter={"changes": {"$gt": 1}}, update={"$set": {"changes": 1}}, multi=True)
        twice = await world.database("n1").change_documents(world.request(), DB, COLLECTION, again)
        assert twice.matched == 0


async def test_feed_misses_no_change_when_its_replica_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    read, errors = FeedService._read_from_log, list[type[RaftdocError]]()

    async def lose_state_after_first(
        feeds: FeedService, replica: Replica, scope: FeedScope, reached: FeedPosition, deadline_ns: int
    ) -> EventBatch:
        await lose_state(world)
        with pytest.raises(RaftdocError) as refused:
            await read(feeds, replica, scope, reached, deadline_ns)
        errors.append(refused.type)
        monkeypatch.undo()
        # The feed has to notice by itself that the replica has left.
        return EventBatch((), reached)

    async with InProcessCluster() as world:
        await world.create()
        scope = FeedScope(FeedScopeParameters(COLLECTION))
        told = await world.database("n3").follow_feed(world.request(), DB, scope, "now", wait_ms=0)
        await put(world, "a")
        await world.database("n3").list_collections(world.request(), DB)  # ensures that n3 has applied the change
        token = encode_token(told.epoch, scope.name, told.batch.reached)
        monkeypatch.setattr(FeedService, "_read_from_log", lose_state_after_first)
        request = world.request(timeout_ms=20_000)
        told = await world.database("n3").follow_feed(request, DB, scope, token, wait_ms=20_000)
        assert [event.id for event in told.batch.events] == [b'"a"']
        assert errors == [NotHosted]
