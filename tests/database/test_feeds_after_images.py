"""All disks are put back from images: other changes get the positions that readers have passed already."""

from __future__ import annotations

from copy import deepcopy

import pytest
from test_part_feeds import Feed, put, shown
from world import World

from raftdoc.errors import DatabaseReplaced
from raftdoc.ids import NodeId

pytestmark = pytest.mark.parametrize("parts", [1, 4])


async def restart(world: World, images: dict | None = None) -> dict:
    """Stop all nodes, and start them again, from these images if there are any. Return images of their disks."""
    for id in world.ids:
        await world.stop(id)
    taken = {id: deepcopy((member.files, member.engine)) for id, member in world.members.items()}
    for id in world.ids:
        world.members[id].files, world.members[id].engine = deepcopy((images or taken)[id])
        await world.start(id)
    await world.until("all are ready", lambda: not any(world.database(id).readiness() for id in world.ids))
    return taken


async def shop(world: World, parts: int) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    await write(world, 1)


async def write(world: World, count: int) -> None:
    for number in range(count):
        await put(world, "n1", "a", world.node("n1").clock.now_ns() % 10**12 + number)


async def read(feed: Feed, node: NodeId, count: int) -> None:
    """Read so many changes, and keep the token of the last one."""
    for _ in range(count):
        assert shown(await feed.next(node, most=1)) == [("replace", "a")]


@pytest.mark.parametrize("new_count", [0, 2, 12], ids=["no writes", "fewer writes", "more writes"])
async def test_every_node_refuses_a_token_of_lost_changes_and_takes_an_earlier_one(parts: int, new_count: int) -> None:
    async with World(3) as world:
        await shop(world, parts)
        early = Feed(world)
        await early.next("n1", 0)
        await write(world, 1)
        await read(early, world.ids[0], 1)
        images = await restart(world)
        await write(world, 6)
        within, at_end = Feed(world, since=early.since), Feed(world)
        await read(within, world.ids[0], 5)
        await at_end.next("n1", 0)

        await restart(world, images)
        await write(world, new_count)
        for node in world.ids:
            for late in (within, at_end):
                with pytest.raises(DatabaseReplaced, match="has lost"):
                    await late.next(node, 1000)
            await read(Feed(world, since=early.since), node, new_count)


async def test_a_snapshot_of_lost_documents_does_not_go_on_in_a_change_log_that_began_later(parts: int) -> None:
    async with World(1) as world:
        await shop(world, parts)
        images = await restart(world)
        await write(world, 6)
        within, behind = Feed(world, since="documents"), Feed(world, since="documents")
        assert shown(await within.next("n1", most=1)) == [("insert", "a")]
        await behind.until("n1", "ready")

        await restart(world, images)
        await Feed(world).next("n1", 0)
        await write(world, 20)
        for feed in (within, behind):
            with pytest.raises(DatabaseReplaced, match="has lost"):
                await feed.next("n1")
