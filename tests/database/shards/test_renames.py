"""A collection that spans shards gets another name: reads and feeds see that as one step."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.changes.scope import Scope, Subject
from raftdoc.database.changes.token import Joint
from raftdoc.database.store import find
from raftdoc.errors import NotFound
from tests.database.world import World

COUNT = 12


@pytest_asyncio.fixture
async def world() -> AsyncIterator[World]:
    async with World(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
        yield world


async def fill(world: World, name: str) -> None:
    items = [(f"a/{n}", orjson.dumps({"_id": f"a/{n}", "of": name})) for n in range(COUNT)]
    await world.database("n1").create_documents(world.request(), "shop", name, items, atomic=False)


async def origins(world: World, name: str) -> list[str]:
    found, _ = await find(world.database("n2"), world.request(), "shop", name, {})
    return [each["of"] for each in found]


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"near": "/"}, {"whole": True}])
async def test_a_reader_sees_all_of_the_old_collection_or_all_of_the_new(world: World, options: dict) -> None:
    await world.database("n1").create_collection(world.request(), "shop", "new", options)
    await fill(world, "new")
    await fill(world, "live")
    rename = world.database("n1").rename_collection(world.request(), "shop", "new", "live", drop_target=True)
    renaming, seen = asyncio.ensure_future(rename), set[tuple[str, ...]]()
    while not renaming.done():
        seen.add(tuple(await origins(world, "live")))
    assert renaming.result()[1].document_count == COUNT
    assert seen | {tuple(await origins(world, "live"))} == {("live",) * COUNT, ("new",) * COUNT}
    with pytest.raises(NotFound, match="collection"):
        await world.database("n3").collection_info(world.request(), "shop", "new")
    await fill(world, "new")
    assert await origins(world, "new") == ["new"] * COUNT


@pytest.mark.extended
async def test_a_feed_reports_a_rename_once_between_the_changes_of_both_names(world: World) -> None:
    database, scope = world.database("n1"), Scope(Subject())
    since = (await database.follow(world.request(), "shop", scope, "now", wait_ms=0)).batch.reached
    await fill(world, "orders")
    await database.rename_collection(world.request(), "shop", "orders", "archive")
    await database.delete_document(world.request(), "shop", "archive", "a/1", if_match=None)
    await fill(world, "orders")
    events: list[tuple[str, str]] = []
    while len(events) < 2 * COUNT + 2:
        assert isinstance(since, Joint)
        batch = (await database.follow(world.request(), "shop", scope, since, wait_ms=100)).batch
        events, since = events + [(each.operation, each.collection) for each in batch.events], batch.reached
    assert events[: COUNT + 1] == [("insert", "orders")] * COUNT + [("rename", "orders")]
    assert sorted(events[COUNT + 1 :]) == [("delete", "archive")] + [("insert", "orders")] * COUNT
