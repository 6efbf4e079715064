"""A node with a full disk does not prevent clients from using the other nodes."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.access.caller import Identity
from raftdoc.auth.accounts import UserChange
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import DiskFull, QuorumAtRisk, Unavailable
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.outcomes import mark_errors_applied
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster


@pytest.fixture(autouse=True)
def _disks_are_looked_at_in_every_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.node.health.DISK_CHECK_INTERVAL_NS", 0)


async def fill_disk(world: InProcessCluster, id: NodeId) -> None:
    world.members[id].files.capacity_bytes = 0
    await world.wait_until("it is known to be full", lambda: world.node(id).health.is_disk_full)


async def test_lagging_full_node_rejects_reads_immediately_and_is_not_ready() -> None:
    async with InProcessCluster() as world:
        await world.create()
        leader = await world.wait_for_leader()
        leads_catalog = world.node(leader).replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id not in (leader, leads_catalog))
        database, had = world.database(full), world.members[full].files.capacity_bytes
        assert await database.list_collections(world.request(), "shop") == []
        await fill_disk(world, full)
        assert await database.list_collections(world.request(), "shop") == []

        write, session = world.request(), world.request()
        await database.put_document(write, "shop", "orders", "a", b"{}", if_match=None, if_none_match=False)
        session = session._replace(consistency="stale", min_index=write.report.indexes)
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await database.list_collections(session, "shop")
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await database.list_collections(world.request(), "shop")
        await world.wait_until("it is not ready", lambda: "the disk of this node is full" in database.unready_reasons())

        world.members[full].files.capacity_bytes = had
        await world.wait_until("it is ready", lambda: not database.unready_reasons())
        assert len(await database.list_collections(world.request(), "shop")) == 1


async def test_full_node_missing_an_access_change_rejects_writes_before_the_deadline() -> None:
    async with InProcessCluster() as world:
        await world.create()
        leader = await world.wait_for_leader()
        leads_catalog = world.node(leader).replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id not in (leader, leads_catalog))
        await world.database(full).list_collections(world.request(), "shop")
        await fill_disk(world, full)
        ada = UserChange(password="correct horse", roles=("root",))
        await world.database(leader).accounts.set_user(world.request(), "ada", ada, must_exist=False)
        with pytest.raises(Unavailable, match="the disk of this node is full") as caught:
            await world.database(full).delete_document(world.request(), "shop", "orders", "a", if_match=None)
        assert caught.value.outcome == "not_applied"


async def test_full_node_missing_an_access_change_is_reported_as_full_not_gone() -> None:
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id != leader)
        await world.database(full).list_databases(world.request())
        await fill_disk(world, full)
        ada = UserChange(password="correct horse", roles=("root",))
        await world.database(leader).accounts.set_user(world.request(), "ada", ada, must_exist=False)
        request, diagnostics = world.request(), world.database(leader).diagnostics
        callers = CallerResolver(world.processes[leader].directory, world.node(leader).clock.wall_ms)
        request = request._replace(caller=callers.resolve(Identity("ada", "certificate")))

        health = await diagnostics.health.evaluate(request)
        codes = {finding.code for finding in health.findings if finding.node == full}
        assert codes & {"disk_full", "node_gone"} == {"disk_full"}
        assert (await diagnostics.fetch_history(request, 0, only=None)).unreachable == ()
        # The full node has not applied ada's account, so it cannot check which requests she may see.
        assert (await diagnostics.slow.list_requests(request, only=None)).unreachable == (full,)
        assert (await diagnostics.activity.list_requests(request, only=None)).unreachable == (full,)


async def test_requests_sharing_a_failed_read_round_report_their_own_outcomes() -> None:
    async with InProcessCluster() as world:
        await world.create()
        leads_catalog = world.node("n1").replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id != leads_catalog)
        database = world.database(full)
        await database.list_databases(world.request())
        await fill_disk(world, full)
        # The first request reads again after it has created its database. That read shares a round with requests that
        # have not changed anything yet.
        first = asyncio.ensure_future(database.create_database(world.request(), "first", {}))
        others = []
        while not first.done():
            others.append(asyncio.ensure_future(database.list_databases(world.request())))
            await asyncio.sleep(0)
        answers = await asyncio.gather(first, *others, return_exceptions=True)
        outcomes = [answer.outcome for answer in answers if isinstance(answer, Unavailable)]
        assert (outcomes[0], set(outcomes[1:])) == ("applied", {"not_applied"})


async def test_writes_rejected_in_one_batch_report_their_own_outcomes() -> None:
    async with InProcessCluster(count=1) as world:
        await world.create()
        await fill_disk(world, world.ids[0])

        async def write() -> None:
            await world.database("n1").delete_document(world.request(), "shop", "orders", "a", if_match=None)

        async def last_step() -> None:
            with mark_errors_applied():
                await write()

        errors = await asyncio.gather(write(), last_step(), return_exceptions=True)
        assert [error.outcome for error in errors if isinstance(error, DiskFull)] == ["not_applied", "applied"]


async def test_reelected_full_leader_transfers_leadership_once_a_quorum_has_space() -> None:
    async with InProcessCluster() as world:
        # Let the bootstrap entries replicate first: followers with full disks could not accept them.
        await let_pass(2)
        cores = {id: world.node(id).replicas[CATALOG_GROUP].core for id in world.ids}
        full, other, last = sorted(world.ids, key=lambda id: cores[id].leader != id)
        had, term = world.members[other].files.capacity_bytes, cores[full].term
        await world.wait_until("all have the whole log", lambda: len({core.last_index for core in cores.values()}) == 1)
        for id in (other, last):
            await fill_disk(world, id)
            # A draining node neither accepts a transfer nor campaigns, so the leader steps down and is re-elected.
            world.node(id).is_draining = True
        await fill_disk(world, full)
        await world.wait_until("it leads again", lambda: cores[full].leader == full and cores[full].term > term)
        for id in (other, last):
            world.node(id).is_draining = False

        def has_handed_over() -> bool:
            for id in (last, other):
                world.node(id).report_loads([full])
            return cores[other].leader in (other, last)

        told, loads = world.node(full).staleness, world.node(full).loads
        await world.wait_until(
            "it has caught up", lambda: told.applied_index(other, CATALOG_GROUP) == cores[full].last_index
        )
        await world.wait_until("it is known to be full", lambda: has_handed_over() or not loads.free_bytes(other))
        world.members[other].files.capacity_bytes = had
        await world.wait_until("it is known to have room", lambda: has_handed_over() or loads.free_bytes(other))
        # If a node with free space led now, it would append the write, but no other node could replicate it.
        with pytest.raises(DiskFull):
            await world.database(full).create_database(world.request(timeout_ms=1000), "shop", {})

        world.members[last].files.capacity_bytes = had
        await world.wait_until("a node with room leads", has_handed_over, timeout_s=5)


@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["whole", "parts"])
async def test_full_node_reports_unknown_outcome_when_retrying_an_update_it_has_seen(
    options: dict[str, object],
) -> None:
    async with InProcessCluster() as world:
        healthy, full = world.database("n1"), world.database("n3")
        wanted = UpdateSpec(filter={}, update={"$inc": {"n": 1}})

        async def put(ids: range) -> None:
            items = [(id, b'{"_id":%d}' % id) for id in ids]
            await healthy.create_documents(world.request(), "shop", "orders", items, atomic=False)

        await healthy.create_database(world.request(), "shop", options)
        await put(range(8))
        await full.change_documents(world.request(key="k"), "shop", "orders", wanted)
        await full.get_request_status(world.request(), "shop", "k")
        await fill_disk(world, NodeId("n3"))
        replicas = [replica for id in world.ids for replica in world.node(id).replicas.values()]
        await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        await put(range(8, 16))
        with pytest.raises(Unavailable) as caught:
            await full.change_documents(world.request(key="k"), "shop", "orders", wanted)
        assert caught.value.outcome == "unknown"


async def test_member_removal_is_rejected_if_the_quorum_would_need_a_full_node() -> None:
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        full, other = (id for id in world.ids if id != leader)
        await fill_disk(world, full)
        await world.wait_until("the leader knows it", lambda: not world.node(leader).can_lead(full))
        with pytest.raises(QuorumAtRisk, match=f"full disk do not count: {full}"):
            await world.database(leader).remove_member(world.request(), other)
        await world.remove(full, via=leader)


async def test_member_removal_is_rejected_if_the_quorum_would_need_a_hung_disk() -> None:
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        hung, other = (id for id in world.ids if id != leader)
        world.processes[hung].persister.is_stuck = True
        await world.database(leader).drain_member(world.request(), other, undo=True)
        await world.wait_until("the leader knows it", lambda: not world.node(leader).can_lead(hung))
        with pytest.raises(QuorumAtRisk, match=f"do not count: {hung}"):
            await world.database(leader).remove_member(world.request(), other)
        world.processes[hung].persister.resume_writes()


@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["whole", "parts"])
async def test_lagging_full_node_rejects_change_feed_reads(options: dict[str, object]) -> None:
    async with InProcessCluster() as world:
        healthy, full, scope = world.database("n1"), world.database("n3"), FeedScope(FeedScopeParameters("orders"))
        await healthy.create_database(world.request(), "shop", options)
        await healthy.put_document(world.request(), "shop", "orders", "a", b"{}", if_match=None, if_none_match=False)
        told = await full.follow_feed(world.request(), "shop", scope, "now", wait_ms=0)
        token = encode_token(told.epoch, scope.name, told.batch.reached)
        await fill_disk(world, NodeId("n3"))
        replicas = [replica for id in world.ids for replica in world.node(id).replicas.values()]
        await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        write = world.request()
        await healthy.delete_document(write, "shop", "orders", "a", if_match=None)
        applied_index = world.node("n3").staleness.applied_index
        await world.wait_until(
            "it hears of the write",
            lambda: all(
                (applied_index(id, group) or 0) >= at for id in world.ids[:2] for group, at in write.report.indexes
            ),
        )
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await full.follow_feed(world.request(), "shop", scope, token, wait_ms=0)


async def test_lagging_node_of_unknown_staleness_does_not_return_an_empty_feed_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftdoc.database.changes.feeds.STALENESS_MS_MAX", 0)
    async with InProcessCluster() as world:
        await world.create()
        leader, scope = await world.wait_for_leader(), FeedScope(FeedScopeParameters("orders"))
        hung = next(id for id in world.ids if id != leader)
        told = await world.database(hung).follow_feed(world.request(), "shop", scope, "now", wait_ms=0)
        token = encode_token(told.epoch, scope.name, told.batch.reached)
        world.processes[hung].persister.is_stuck = True
        write, staleness = world.request(), world.node(hung).staleness
        await world.database(leader).put_document(
            write, "shop", "orders", "a", b"{}", if_match=None, if_none_match=False
        )
        replica = world.node(hung).replicas[write.report.indexes[0][0]]
        await world.wait_until(
            "it stays behind", lambda: staleness.lag_lower_bound_ms(replica, world.node(hung).clock.now_ns())
        )
        staleness.forget_group(replica.group)
        await world.wait_until(
            "it hears that again", lambda: staleness.lag_lower_bound_ms(replica, world.node(hung).clock.now_ns())
        )
        told = await world.database(hung).follow_feed(world.request(), "shop", scope, token, wait_ms=3000)
        assert [event.operation for event in told.batch.events] == ["insert"]
        world.processes[hung].persister.resume_writes()


async def test_full_node_returns_a_new_token_once_the_other_nodes_have_stored_it() -> None:
    async with InProcessCluster() as world:
        leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id != leader)
        accounts, ada = world.database(full).accounts, UserChange(password="correct horse", roles=("root",))
        await accounts.set_user(world.request(), "ada", ada, must_exist=False)
        await fill_disk(world, full)
        request = world.request()._replace(
            caller=CallerResolver(world.processes[full].directory, world.node(full).clock.wall_ms).node_caller()
        )
        token, change = await accounts.add_token(request, "web", "ada", roles=None, expires_ms=None)
        assert token is not None
        assert full in change.pending
