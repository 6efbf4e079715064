"""A node whose disk is full keeps nobody from using the others."""

from __future__ import annotations

import asyncio

import pytest
from world import World

from raftdoc.database.outcomes import applied
from raftdoc.errors import DiskFull, Unavailable
from raftdoc.ids import CATALOG_GROUP, NodeId


@pytest.fixture(autouse=True)
def _disks_are_looked_at_in_every_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.node.health.DISK_CHECK_INTERVAL_NS", 0)


async def fill(world: World, id: NodeId) -> None:
    world.members[id].files.capacity_bytes = 0
    await world.until("it is known to be full", lambda: world.node(id).health.is_disk_full)


async def test_a_full_node_that_lacks_writes_refuses_reads_at_once_and_is_not_ready() -> None:
    async with World() as world:
        await world.create()
        leader = await world.leader()
        leads_catalog = world.node(leader).replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id not in (leader, leads_catalog))
        database, had = world.database(full), world.members[full].files.capacity_bytes
        assert await database.collections(world.request(), "shop") == []
        await fill(world, full)
        assert await database.collections(world.request(), "shop") == []

        write, session = world.request(), world.request()
        await database.put_document(write, "shop", "orders", "a", b"{}", if_match=None, if_none_match=False)
        session.consistency, session.min_index = "stale", write.indexes
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await database.collections(session, "shop")
        with pytest.raises(Unavailable, match="the disk of this node is full"):
            await database.collections(world.request(), "shop")
        await world.until("it is not ready", lambda: "the disk of this node is full" in database.readiness())

        world.members[full].files.capacity_bytes = had
        await world.until("it is ready", lambda: not database.readiness())
        assert len(await database.collections(world.request(), "shop")) == 1


async def test_what_one_request_has_done_does_not_change_the_error_of_another() -> None:
    async with World() as world:
        await world.create()
        leads_catalog = world.node("n1").replicas[CATALOG_GROUP].core.leader
        full = next(id for id in world.ids if id != leads_catalog)
        database = world.database(full)
        await database.databases(world.request())
        await fill(world, full)
        # The first has created its database when it reads again, in one round with those that have not begun.
        first = asyncio.ensure_future(database.create_database(world.request(), "first", {}))
        others = []
        while not first.done():
            others.append(asyncio.ensure_future(database.databases(world.request())))
            await asyncio.sleep(0)
        answers = await asyncio.gather(first, *others, return_exceptions=True)
        outcomes = [answer.outcome for answer in answers if isinstance(answer, Unavailable)]
        assert (outcomes[0], set(outcomes[1:])) == ("applied", {"not_applied"})


async def test_writes_that_are_refused_together_have_outcomes_of_their_own() -> None:
    async with World(count=1) as world:
        await world.create()
        await fill(world, world.ids[0])

        async def write() -> None:
            await world.database("n1").delete_document(world.request(), "shop", "orders", "a", if_match=None)

        async def last_step() -> None:
            with applied():
                await write()

        errors = await asyncio.gather(write(), last_step(), return_exceptions=True)
        assert [error.outcome for error in errors if isinstance(error, DiskFull)] == ["not_applied", "applied"]


async def test_a_full_node_that_was_elected_again_hands_over_to_a_node_with_room() -> None:
    async with World(count=2) as world:
        cores = {id: world.node(id).replicas[CATALOG_GROUP].core for id in world.ids}
        full, other = sorted(world.ids, key=lambda id: cores[id].leader != id)
        had, term = world.members[other].files.capacity_bytes, cores[full].term
        await fill(world, other)
        # So it refuses to take over, and does not campaign: the leader steps down, and is elected again.
        world.node(other).is_draining = True
        await fill(world, full)
        await world.until("it leads again", lambda: cores[full].leader == full and cores[full].term > term)
        world.node(other).is_draining = False
        world.members[other].files.capacity_bytes = had

        def has_handed_over() -> bool:
            world.node(other).tell_loads([full])
            return cores[other].leader == other

        await world.until("the node with room leads", has_handed_over, timeout_s=5)
