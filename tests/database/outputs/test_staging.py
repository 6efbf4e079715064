"""The staging collections that a large `$out` of an earlier release has left."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.database.store import find_first_page
from raftdoc.errors import UnfinishedOutput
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


async def test_out_into_its_source_is_rejected_until_the_saved_result_is_finished(world: InProcessCluster) -> None:
    with pytest.raises(UnfinishedOutput, match=SAVED):
        await write(world, OUT, [], source="stock")
    assert await read_collections(world) == {"stock": PARTIAL, SAVED: RESULT}
    await write(world, OUT, RESULT, source=SAVED, key="k")
    assert await read_collections(world) == {"stock": RESULT}
    await write(world, OUT, [], source="stock")


async def test_another_out_keeps_the_saved_result(world: InProcessCluster) -> None:
    await write(world, OUT, [])
    assert await read_collections(world) == {"stock": [], SAVED: RESULT}


async def test_incomplete_saved_result_neither_replaces_nor_blocks_the_target(world: InProcessCluster) -> None:
    await write(world, {"$out": SAVED}, RESULT[:1])
    with pytest.raises(UnfinishedOutput, match="1 of the 2"):
        await write(world, OUT, RESULT[:1], source=SAVED)
    assert await read_collections(world) == {"stock": PARTIAL, SAVED: RESULT[:1]}
    await write(world, OUT, [], source="stock")


async def test_saved_result_cannot_be_finished_with_another_write_filter(world: InProcessCluster) -> None:
    rights = Rights("bob", [Grant("shop", "stock", {Verb.READ: None, Verb.WRITE: {"n": "new"}})])
    request = world.request()._replace(caller=Caller(Identity("bob", "password"), rights, 0))
    with pytest.raises(UnfinishedOutput, match="finish it as the user"):
        await write(world, OUT, RESULT, source=SAVED, request=request)
    assert await read_collections(world) == {"stock": PARTIAL, SAVED: RESULT}


@pytest.mark.parametrize(("pattern", "is_granted"), [("stock", True), ("*k", True), ("stock.*", False), ("*1", False)])
def test_a_staging_collection_has_the_grants_of_its_target(pattern: str, is_granted: bool) -> None:
    rights, name = (
        Rights("bob", [Grant("shop", pattern, {Verb.READ: None})]),
        StagingName("stock", 6, UNRESTRICTED_SCOPE).format_name(1),
    )
    for each in (name, StagingName(name, 6, UNRESTRICTED_SCOPE).format_name(1)):
        assert rights.is_allowed(Verb.READ, "shop", each) == rights.can_see("shop", each) == is_granted
