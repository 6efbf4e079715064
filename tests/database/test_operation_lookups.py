"""The id of an operation or a group means the same on every node."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.ids import NodeId
from tests.database.world import InProcessCluster


async def create_with_operations(world: InProcessCluster, name: str, parts: int, count: int) -> list[str]:
    """Create a database, and return the operation ids of an index build and of an update in it."""
    database = world.database("n1")
    await database.create_database(world.request(key=name), name, {"parts": parts})
    for id in map(str, range(count)):
        await database.create_document(world.request(key=id), name, "orders", id, b'{"_id":"%s"}' % id.encode())
    _, index = await database.create_index(world.request(key="index"), name, "orders", {"fields": {"n": 1}})
    wanted = UpdateSpec(filter={}, update={"$set": {"n": 1}}, multi=True)
    await database.change_documents(world.request(key="all"), name, "orders", wanted)
    return [index.operation, f"update-{database.primary_shard_of(name)}-all"]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("missed", ["creation", "rename", "successor"])
async def test_a_node_with_an_old_catalog_finds_the_operations_of_a_database(missed: str, parts: int) -> None:
    async with InProcessCluster() as world:
        ids = []
        if missed != "creation":
            ids = await create_with_operations(world, "shop", parts, 3)
            await world.database("n3").list_collections(world.request(), "shop")
        for other in world.ids[:2]:
            world.hub.cut(NodeId("n3"), other)
        if missed == "creation":
            ids = await create_with_operations(world, "shop", parts, 3)
        else:
            await world.database("n1").rename_database(world.request(key="rename"), "shop", "earlier")
        if missed == "successor":
            await create_with_operations(world, "next", parts, 1)
            await world.database("n1").rename_database(world.request(key="succeed"), "next", "shop")
        asking = asyncio.gather(*[world.database("n3").get_operation(world.request(), id) for id in ids])
        await asyncio.sleep(0)
        world.hub.heal()
        assert [found.total for found in await asking] == [3, 3]


async def test_a_node_with_an_old_catalog_transfers_the_leadership_of_a_new_group() -> None:
    async with InProcessCluster() as world:
        for other in world.ids[:2]:
            world.hub.cut(NodeId("n3"), other)
        await create_with_operations(world, "shop", 1, 1)
        read = world.request()
        await world.database("n1").list_collections(read, "shop")
        assert read.report.group is not None
        transfer = world.database("n3").transfer_leader(
            read.report.group, read.report.leader, world.request().deadline_ns
        )
        asking = asyncio.ensure_future(transfer)
        await asyncio.sleep(0)
        world.hub.heal()
        await asking
