"""Tests for multi-updates of documents that are large, or that the update makes large."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.updates.many_documents import CHUNK_RESULT_BYTES
from raftdoc.database.updates.search import UpdateTargetSearch
from raftdoc.errors import TooLarge
from raftdoc.limits import MIB
from tests.database.world import InProcessCluster

COUNT = 100


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        items = [(id, orjson.dumps({"_id": id, "n": 0, "text": "x" * 1000, "rows": [{}] * 100})) for id in range(COUNT)]
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        yield world


async def change(world: InProcessCluster, update: Any, key: str | None = None, **wanted: Any) -> FilterUpdateResult:
    request = world.request(key=key, timeout_ms=120_000)
    asked = UpdateSpec(**{"filter": {}, **wanted}, update=update, multi=True, bytes_max=MIB)
    return await world.database("n1").change_documents(request, "shop", "c", asked)


def growing_update(times: int) -> list[Any]:
    """Return an update that adds `times` * 100 kB to a document."""
    return [{"$set": {"rows.text": {"$concat": ["$text"] * times}, "n": {"$add": ["$n", 1]}}}]


@contextmanager
def assert_peak_memory_below(byte_count: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < byte_count
    finally:
        tracemalloc.stop()


@pytest.mark.extended
async def test_results_too_large_for_one_command_are_split_across_several(world: InProcessCluster) -> None:
    for is_retry in (False, True):
        changed = await change(world, growing_update(2), key="once")
        assert (changed.matched, changed.modified, changed.replayed) == (COUNT, COUNT, is_retry)
    assert (await change(world, {"$set": {"n": 1}}, filter={"n": 1})).matched == COUNT


async def test_an_oversized_atomic_update_is_rejected_before_computing_all_results(world: InProcessCluster) -> None:
    with assert_peak_memory_below(70 * MIB), pytest.raises(TooLarge):
        await change(world, growing_update(10), atomic=True)
    assert (await change(world, {"$set": {"n": 0}}, filter={"n": 0})).matched == COUNT


@pytest.mark.extended
async def test_rejected_results_do_not_stay_in_memory(world: InProcessCluster) -> None:
    with assert_peak_memory_below(70 * MIB), pytest.raises(TooLarge):
        await change(world, growing_update(20))


async def test_large_documents_that_an_index_has_found_are_not_read_again_for_each_chunk(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = range(COUNT, COUNT + 40)
    items = [(id, orjson.dumps({"_id": id, "text": "x" * 150_000})) for id in ids]
    await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
    judged, matches = [], UpdatePlan.matches

    def record_match(plan: UpdatePlan, document: Any, **options: Any) -> bool:
        judged.append(document["_id"])
        return matches(plan, document, **options)

    monkeypatch.setattr(UpdatePlan, "matches", record_match)
    changed = await change(world, {"$inc": {"n": 1}}, filter={"_id": {"$gte": COUNT}})
    assert (changed.matched, changed.modified) == (len(ids), len(ids))
    # The document that does not fit into a chunk is read again for the next one.
    assert len(judged) <= 2 * len(ids)


@pytest.mark.extended
async def test_documents_enlarged_by_a_concurrent_update_are_reread_in_small_batches(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    held_bytes: list[int] = []
    steps = UpdateTargetSearch.build_steps

    async def enlarge_documents_first(search: UpdateTargetSearch, found: list[MatchedDocument], bytes_max: int) -> Any:
        held_bytes.append(sum(each.size for each in found))
        if len(held_bytes) == 1:
            await change(world, {"$set": {"text": "x" * 60_000}}, atomic=True)
            await change(world, {"$set": {"n": -1}}, filter={"_id": {"$lt": 40}})
        return await steps(search, found, bytes_max)

    monkeypatch.setattr(UpdateTargetSearch, "build_steps", enlarge_documents_first)
    for is_retry in (False, True):
        changed = await change(world, {"$inc": {"n": 1}}, key="once", filter={"n": {"$gte": 0}})
        assert (changed.matched, changed.modified, changed.replayed) == (60, 60, is_retry)
    assert max(held_bytes) < CHUNK_RESULT_BYTES + 70_000
    assert (await change(world, {"$set": {"n": 1}}, filter={"n": 1})).matched == 60


@pytest.mark.extended
@pytest.mark.parametrize("multi", [False, True])
async def test_a_command_with_the_precomputed_document_omits_the_update(world: InProcessCluster, multi: bool) -> None:
    for letter in "ab":
        update: Any = {"$set": {"text": letter * 9 * MIB}}
        wanted = UpdateSpec(filter={"_id": {"$lt": 1}}, update=update, multi=multi, bytes_max=16 * MIB)
        changed = await world.database("n1").change_documents(world.request(timeout_ms=120_000), "shop", "c", wanted)
        assert changed.modified == 1


def test_pipeline_that_can_grow_exponentially_is_not_computed_on_the_event_loop() -> None:
    triple = {"$set": {"a": ["$a"] * 3}}
    plans = [UpdatePlan(UpdateSpec(filter={}, update=[triple] * count), 0) for count in (1, 8)]
    assert [plan.is_change_cheap for plan in plans] == [True, False]
