"""The staging collections that a large `$out` of an earlier release has left."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.database.store import find_first_page
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import write

OUT = {"$out": "stock"}
PARTIAL = [{"_id": 0, "n": "new"}, {"_id": 1, "n": "old"}]
RESULT = [{"_id": 0, "n": "new"}, {"_id": 1, "n": "new"}]
SAVED = StagingName("stock", len(RESULT), UNRESTRICTED_SCOPE).format_name(1)


@pytest_asyncio.fixture(params=[1, 2])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    """A database in which an `$out` saved its result, and was interrupted while it wrote to its target."""
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": request.param})
        await write(world, OUT, PARTIAL)
        await write(world, {"$out": SAVED}, RESULT)
        yield world


async def read_collections(world: InProcessCluster) -> dict[str, list[dict[str, Any]]]:
    database, query = world.database("n1"), {"sort": {"_id": 1}}
    return {
        info.name: (await find_first_page(database, world.request(), "shop", info.name, query))[0]
        for info in await database.list_collections(world.request(), "shop")
    }


async def test_saved_result_can_be_copied_into_its_target(world: InProcessCluster) -> None:
    await write(world, OUT, RESULT, source=SAVED, key="k")
    assert await read_collections(world) == {"stock": RESULT, SAVED: RESULT}


async def test_another_out_keeps_the_saved_result(world: InProcessCluster) -> None:
    await write(world, OUT, [])
    assert await read_collections(world) == {"stock": [], SAVED: RESULT}


@pytest.mark.parametrize(("pattern", "is_granted"), [("stock", True), ("*k", True), ("stock.*", False), ("*1", False)])
def test_a_staging_collection_has_the_grants_of_its_target(pattern: str, is_granted: bool) -> None:
    rights, name = (
        Rights("bob", [Grant("shop", pattern, {Verb.READ: None})]),
        StagingName("stock", 6, UNRESTRICTED_SCOPE).format_name(1),
    )
    for each in (name, StagingName(name, 6, UNRESTRICTED_SCOPE).format_name(1)):
        assert rights.is_allowed(Verb.READ, "shop", each) == rights.can_see("shop", each) == is_granted
