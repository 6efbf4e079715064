"""Updates of many documents that run over all shards in id order: when they do, and what that costs."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from raftdoc.database import rpcs
from raftdoc.database.updates import all_shards
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.routing.dispatcher import RpcDispatcher
from tests.database.shards.keyed import (
    INCREMENT,
    KEYED,
    Desk,
    FeedMirror,
    check_digests,
    find_values,
    pause_after,
    run_step,
    with_fresh_key,
)
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

PIPELINE: Any = [{"$set": {"n": {"$add": ["$n", 1]}}}]
UNIQUE: dict[str, Any] = {"name": "u", "fields": {"u": 1}, "unique": True, "sparse": True}


def count_rpcs(monkeypatch: pytest.MonkeyPatch) -> Counter[object]:
    """Count the RPCs that are sent to single groups from now on, by kind."""
    counts, dispatch = Counter[object](), RpcDispatcher.dispatch_to_group

    def count(self: RpcDispatcher, group: Any, rpc: Any, *arguments: Any, **options: Any) -> Any:
        counts[rpc] += 1
        return dispatch(self, group, rpc, *arguments, **options)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", count)
    return counts


async def create_with_index(world: InProcessCluster, index: dict[str, Any]) -> Desk:
    desk = await Desk(world).create(4, {})
    await desk.store.create_index(*desk.target, index)
    await let_pass(1)
    await desk.insert_many(dict.fromkeys(range(20), 0), n=0)
    return desk


@pytest.mark.parametrize("index", [UNIQUE, {"name": "u", "fields": {"n": 1}, "unique": True, "partial": {"u": 1}}])
async def test_lowest_id_gets_a_unique_value_that_all_matches_want(index: dict[str, Any]) -> None:
    async with InProcessCluster(1) as world:
        desk = await create_with_index(world, index)
        for first in range(4):
            changed = await desk.change({"_id": {"$gte": first, "$lt": first + 6}}, {"$set": {"u": 1}}, multi=True)
            assert (changed.modified, changed.refused) == (1, 5)
            assert [each["_id"] for each in await desk.find({"u": 1})] == [first]
            await desk.delete(first)


async def test_update_of_other_fields_is_left_to_the_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(1) as world:
        desk, counts = await create_with_index(world, UNIQUE), count_rpcs(monkeypatch)
        assert (await desk.change({}, INCREMENT, multi=True)).modified == 20
        assert counts[CHANGE_BY_FILTER] == 4


@pytest.mark.parametrize("has_index_first", [True, False])
async def test_retry_is_replayed_although_a_unique_index_has_come_or_gone(has_index_first: bool) -> None:
    async with InProcessCluster(1) as world:
        desk, attempt = await create_with_index(world, UNIQUE), with_fresh_key(world)
        update: Any = [*PIPELINE, {"$set": {"u": "$_id"}}]
        for has_index in (has_index_first, not has_index_first):
            if has_index:
                await desk.store.create_index(*desk.target, UNIQUE)
            else:
                await desk.store.drop_index(*desk.target, "u")
            await let_pass(1)
            assert (await Desk(world, request=attempt()).change({}, update, multi=True)).modified == 20
        assert {each["n"] for each in await desk.find({})} == {1}


@pytest.mark.parametrize("update", [INCREMENT, PIPELINE])
async def test_update_looks_up_no_id_and_reads_whole_chunks(monkeypatch: pytest.MonkeyPatch, update: Any) -> None:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4)
        await desk.insert_many({id: id for id in range(700)}, n=0)
        counts = count_rpcs(monkeypatch)
        assert (await desk.change({}, update, multi=True)).modified == 700
        assert counts[rpcs.GET] == counts[rpcs.LOOK_UP_BINDINGS] == 0
        assert counts[rpcs.COLLECTION] == 3, "one for each chunk, whose size doubles"
        assert counts[rpcs.GET_MANY] == (12 if update is PIPELINE else 0)


@pytest.mark.parametrize("update", [INCREMENT, PIPELINE])
async def test_update_follows_documents_that_change_after_they_were_listed(
    monkeypatch: pytest.MonkeyPatch, update: Any
) -> None:
    async with InProcessCluster(1) as world:
        desk, (old, new) = await Desk(world).create(4), [next(find_values(4, shard)) for shard in range(2)]
        await desk.insert_many(dict.fromkeys(range(5), old), n=0, kind=1)

        async def interfere() -> None:
            await desk.change({"_id": 1}, {"$set": {"tenant": new}})
            await desk.delete(2)
            await desk.change({"_id": 3}, {"$set": {"kind": 2}})

        pause_after(monkeypatch, all_shards._Search, "_list_next_matches", interfere)
        assert (await desk.change({"kind": 1}, update, multi=True)).matched == 3
        assert {each["_id"]: each["n"] for each in await desk.find({})} == {0: 1, 1: 1, 3: 0, 4: 1}


async def run_large_updates(shard_count: int) -> list[object]:
    """Return the results of updates whose chunks are applied as batches, except where a document rejects them."""
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(shard_count, KEYED | {"validator": {"n": {"$lt": 9}}})
        await desk.store.create_index(*desk.target, {"name": "n", "fields": {"n": 1}})
        await let_pass(1)
        await desk.insert_many({id: id % 23 for id in range(400)}, n=0)
        await desk.change({"_id": {"$in": [150, 151, 390]}}, {"$set": {"n": 8}}, multi=True)
        feed, results = await FeedMirror.open(desk), list[object]()

        async def change(filter: Any, update: Any = None, **spec: Any) -> None:
            results.append(await run_step(lambda desk: desk.change(filter, update, multi=True, **spec), desk))
            results.append(await desk.find({"n": {"$gte": 0}}, sort={"_id": 1}))

        await change({}, INCREMENT)
        await change({}, PIPELINE, stops_at_rejection=True)
        await desk.store.set_collection_options(*desk.target, {"validator": None})
        await change({}, INCREMENT)
        await change({"_id": {"$lt": 300}}, PIPELINE)
        await change({"_id": {"$gte": 300}}, {"$inc": {"tenant": 1}})
        await change({"n": {"$lt": 9}})
        results.append(await feed.read_events())
        check_digests(world)
        return results


@pytest.mark.extended
async def test_large_updates_have_the_same_results_and_events_with_shards() -> None:
    assert await run_large_updates(4) == await run_large_updates(1)
