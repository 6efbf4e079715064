"""The search of an update finds every match, whether it scans ranges of ids or looks ids up."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.database.updates import search
from raftdoc.database.updates.loop import UpdateLoop
from raftdoc.database.updates.many_documents import CHUNK_BYTES, CHUNK_LIMITS
from raftdoc.database.updates.search import CommandLimits, UpdateTargetSearch
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.query.filters.filter import parse_filter
from tests.database.world import InProcessCluster

SET_FLAG = {"$set": {"flag": True}}
IDS: list[Any] = [*range(-20, 40), *[f"s{n:02}" for n in range(40)], *[{"$oid": f"{n * 32:024x}"} for n in range(40)]]
FILTERS: list[Any] = [
    {"_id": {"$gte": 0}},
    {"_id": {"$gt": -3, "$lte": 17}, "n": {"$ne": 20}},
    {"_id": {"$gt": "s09", "$lt": "s30"}},
    {"_id": {"$gte": "s1"}},
    {"_id": {"$gte": IDS[108]}},
    {"_id": {"$lt": IDS[120]}},
    {"$or": [{"_id": {"$lt": -10}}, {"_id": {"$gte": 30}}]},
    {"n": {"$gte": 115}},
]


async def load_documents(world: InProcessCluster, documents: list[dict[str, Any]]) -> None:
    await world.create()
    database = world.database("n1")
    await database.create_index(world.request(), "shop", "c", {"fields": {"n": 1}})
    items = [(document["_id"], orjson.dumps(document)) for document in documents]
    await database.create_documents(world.request(), "shop", "c", items, atomic=False)


def start_search(world: InProcessCluster, filter: Any, update: Any = SET_FLAG) -> UpdateTargetSearch:
    database, plan = world.database("n1"), UpdatePlan(UpdateSpec(filter=filter, update=update, multi=True), 0)
    return UpdateTargetSearch(
        database._queries, database._reads, UpdateLoop(database.waits, world.request(), "shop", "c"), plan
    )


@pytest.mark.parametrize(
    "limits", [{"RANGE_DOCUMENTS_MIN": 1}, {"IDS_BYTES_MAX": 200}, {"IDS_PER_SORT_STEP": 3}], ids=str
)
async def test_every_match_is_found_once_and_in_order(monkeypatch: pytest.MonkeyPatch, limits: dict[str, int]) -> None:
    for name, value in (limits | {"STEPS_MAX": 4}).items():
        monkeypatch.setattr(search, name, value)
    documents = [{"_id": id, "n": len(IDS) - n} for n, id in enumerate(IDS)]
    async with InProcessCluster(1) as world:
        await load_documents(world, documents)
        for filter in FILTERS:
            running = start_search(world, filter)
            found, after = await running.next_batch(None, CommandLimits(6, MIB, MIB))
            while after is not None:
                batch, after = await running.next_batch(after, CommandLimits(6, MIB, MIB))
                found += batch
            matching = [id_key(each["_id"]) for each in documents if parse_filter(filter).matches(each)]
            assert [each.key for each in found] == matching, filter


async def test_range_with_too_many_ids_does_not_scan_the_rest_of_the_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "IDS_BYTES_MAX", 200)
    async with InProcessCluster(1) as world:
        await load_documents(world, [{"_id": id} for id in range(500)])
        running = start_search(world, {"_id": {"$gte": 200, "$lt": 230}})
        found, after = await running.next_batch(None, CHUNK_LIMITS)
        assert (len(found), after) == (30, None)
        assert running._counters.documents_examined <= 2 * 30


@pytest.mark.parametrize(
    ("update", "is_larger"), [(SET_FLAG, True), ({"$push": {"vector": 1}}, False), ([SET_FLAG], False)], ids=str
)
async def test_chunk_has_more_wide_documents_only_if_they_are_spliced(update: Any, is_larger: bool) -> None:
    async with InProcessCluster(1) as world:
        await load_documents(world, [{"_id": id, "vector": [0.25] * 6000} for id in range(40)])
        found, _ = await start_search(world, {}, update).next_batch(None, CHUNK_LIMITS)
        byte_count = sum([each.size for each in found])
        assert (byte_count > CHUNK_BYTES, byte_count <= 2 * CHUNK_BYTES) == (is_larger, True)
