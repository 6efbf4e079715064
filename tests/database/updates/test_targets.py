"""An update by filter in a sharded collection runs by the id that it has found, and is still applied exactly once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import find_first_page
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates import shard_search
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.statemachine.claims.view import ClaimsView
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from raftdoc.statemachine.outcome import Outcome
from tests.database.transactions.test_turns import Shop
from tests.database.world import InProcessCluster

ADD = {"$inc": {"n": 1}}
DRIVER_KEY = f"m:{'0' * 32}:7"


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        yield world


@pytest.fixture
def searches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of shards that each search has queried."""
    counts, find_first = list[int](), ShardedSearch.find_first
    monkeypatch.setattr(
        ShardedSearch,
        "find_first",
        lambda *args, **options: counts.append(len(args[5])) or find_first(*args, **options),
    )
    return counts


async def change(world: InProcessCluster, key: str | None = None, on: str = "n1", **spec: Any) -> FilterUpdateResult:
    request = world.request(key=key)._replace(is_key_fresh=key is not None)
    return await world.database(on).change_documents(request, "shop", "pages", UpdateSpec(**{"update": ADD} | spec))


async def put(world: InProcessCluster, id: Any, name: str) -> None:
    await change(world, filter={"_id": id}, update={"name": name, "n": 0}, upsert=True)


async def counts(world: InProcessCluster) -> dict[Any, int]:
    documents, _ = await find_first_page(world.database("n1"), world.request(), "shop", "pages", {})
    return {document["_id"]: document["n"] for document in documents}


@pytest.mark.parametrize("has_keys", [False, True])
async def test_concurrent_upserts_of_one_value_search_once(
    world: InProcessCluster, searches: list[int], has_keys: bool
) -> None:
    await put(world, 0, "other")
    spec = {"filter": {"name": "home"}, "upsert": True, "answer": ReturnDocument.AFTER}
    results = await asyncio.gather(
        *(change(world, f"k{n}" if has_keys else None, new_id=n, **spec) for n in range(1, 9))
    )
    assert sorted(orjson.loads(result.document or b"")["n"] for result in results) == [*range(1, 9)]
    assert (await counts(world), searches) == ({0: 0, 1: 8}, [4])


async def create_unique_index(world: InProcessCluster) -> None:
    await Shop(world).connect().send(createIndexes="pages", indexes=[{"key": {"name": 1}, "name": "n", "unique": True}])


async def test_write_by_a_unique_value_searches_at_most_one_shard(world: InProcessCluster, searches: list[int]) -> None:
    await create_unique_index(world)
    for id in range(6):
        await change(world, filter={"name": id}, upsert=True, new_id=id)
    assert not (await change(world, filter={"name": "missing"})).matched
    assert not searches
    for id in range(6):
        assert (await change(world, on="n2", filter={"name": id, "n": {"$gt": 0}}, upsert=bool(id % 2))).modified
    assert (await change(world, on="n3", filter={"name": 5}, update=None, is_delete=True)).matched
    assert (await counts(world), searches) == (dict.fromkeys(range(5), 2), [1] * 7)


async def test_write_by_a_unique_value_is_not_misled_by_an_outdated_claim(world: InProcessCluster) -> None:
    await create_unique_index(world)
    for id in range(6):
        await put(world, id, "home")
        assert (await change(world, filter={"name": "home"}, update={"$set": {"name": id}, **ADD})).modified
        assert not (await change(world, filter={"name": "home"})).matched
    await change(world, filter={"name": "new"}, update={"$set": {"name": "moved"}, **ADD}, upsert=True, new_id=6)
    assert await counts(world) == dict.fromkeys(range(7), 1)


async def test_missing_claim_proves_nothing_while_a_shard_builds_the_index(
    world: InProcessCluster, searches: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_unique_index(world)
    directory, find = world.database("n1").components.directory, ClaimsView.find_claim
    building = directory.claims_view(directory.database_record("shop").parts[-1]).collections["pages"].prefix
    monkeypatch.setattr(
        ClaimsView,
        "find_claim",
        lambda view, *args: None if view.collections["pages"].prefix == building else find(view, *args),
    )
    for name in range(3):
        await change(world, filter={"name": name})
    assert searches == [4] * 3


@pytest.mark.parametrize("key", ["key", DRIVER_KEY])
@pytest.mark.parametrize("first_target", ["matches", "is stale"])
async def test_retry_changes_no_other_document_after_the_value_has_moved(
    world: InProcessCluster, key: str, first_target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def move_and_record(*args: Any) -> Outcome:
        monkeypatch.undo()
        await put(world, 1, "old")
        await put(world, 2, "home")
        return await CrossShardTransactions.record_answer(*args)

    await put(world, 1, "home")
    if first_target == "is stale":
        monkeypatch.setattr(CrossShardTransactions, "record_answer", move_and_record)
    first = await change(world, key, filter={"name": "home"})
    status = await world.database("n2").get_request_status(world.request(), "shop", key)
    assert (first.modified, first.replayed, status.key, status.outcome.revision) == (1, False, key, first.revision)
    for id in range(1, 6):
        await put(world, id, "home")
        for on in ("n1", "n2"):
            retry = await change(world, key, on, filter={"name": "home"})
            assert (retry.revision, retry.replayed) == (first.revision, True)
        assert not any((await counts(world)).values()) or (first_target, id) == ("is stale", 1)
        await put(world, id, "old")


async def test_retry_of_an_upsert_whose_collection_was_dropped_is_not_applied_again(
    world: InProcessCluster,
) -> None:
    spec = {"filter": {"name": "home"}, "upsert": True, "new_id": 1}
    await change(world, **spec)
    await world.database("n1").drop_collection(world.request(), "shop", "pages")
    for on in ("n1", "n1", "n2"):
        assert (await change(world, "key", on, **spec)).upserted_id == 1
    assert await counts(world) == {1: 1}


async def test_retry_after_a_split_replays_the_write_by_id(world: InProcessCluster) -> None:
    await put(world, 1, "home")
    first = await change(world, "key", filter={"name": "home"})
    await world.database("n1").components.splits.set_shard_count(world.request(), "shop", 6)
    await world.wait_until("it is split", lambda: len(world.database("n1").record_of("shop").parts) == 6)
    retry = await change(world, "key", filter={"name": "home"})
    assert (retry.revision, retry.replayed, await counts(world)) == (first.revision, True, {1: 1})


async def test_search_for_listed_ids_queries_only_their_shards(world: InProcessCluster, searches: list[int]) -> None:
    await put(world, 1, "home")
    assert (await change(world, filter={"_id": {"$in": [1, 2]}}, sort={"n": 1})).modified == 1
    assert max(searches) <= 2


async def test_consecutive_sorted_writes_search_only_the_shards_that_have_changed(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def take_job() -> int:
        spec = {"filter": {"name": "new"}, "update": {"$set": {"name": "run"}}, "sort": {"_id": 1}}
        return int(orjson.loads((await change(world, answer=ReturnDocument.AFTER, **spec)).document or b"")["_id"])

    for id in range(1, 13):
        await put(world, id, "new")
    searched, find = list[object](), shard_search.find_first_match
    monkeypatch.setattr(
        shard_search, "find_first_match", lambda *args, **options: searched.append(1) or find(*args, **options)
    )
    assert [await take_job() for _ in range(8)] == [*range(1, 9)]
    assert len(searched) == 4 + 7
    await change(world, on="n2", filter={"_id": 0}, update={"name": "new"}, upsert=True)
    assert [await take_job() for _ in range(2)] == [0, 9]


@pytest.mark.parametrize("key", ["key", DRIVER_KEY])
@pytest.mark.parametrize(("before", "after"), [({}, {"whole": True}), ({}, {"near": "/"}), ({"near": "/"}, {})])
async def test_retry_is_replayed_after_the_collection_was_recreated_with_another_distribution(
    world: InProcessCluster, key: str, before: dict[str, Any], after: dict[str, Any]
) -> None:
    database, ids = world.database("n1"), [f"a/{number}" for number in range(3)]

    async def create(options: dict[str, Any]) -> None:
        await database.create_collection(world.request(), "shop", "pages", options)
        for number, id in enumerate(ids):
            await put(world, id, f"page{number}")

    async def change_all(on: str) -> list[int]:
        results = [await change(world, f"{key}{n}", on, filter={"name": f"page{n}"}) for n in range(len(ids))]
        return [result.revision for result in results]

    await create(before)
    revisions = await change_all("n1")
    await database.drop_collection(world.request(), "shop", "pages")
    assert await change_all("n2") == revisions
    await create(after)
    assert await change_all("n1") == await change_all("n3") == revisions
    assert not (await change(world, filter={"n": 1})).matched


async def test_update_whose_database_is_replaced_after_it_has_its_target_is_applied_once(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, record_answer = world.database("n1"), CrossShardTransactions.record_answer

    async def record_and_replace(*args: Any) -> Outcome:
        outcome = await record_answer(*args)
        await database.drop_database(world.request(), "shop")
        await database.create_database(world.request(), "shop", {})
        await put(world, 1, "home")
        return outcome

    await put(world, 1, "home")
    monkeypatch.setattr(CrossShardTransactions, "record_answer", record_and_replace)
    for _ in range(2):
        await change(world, "key", filter={"name": "home"})
    assert await counts(world) == {1: 1}


@pytest.mark.parametrize("key", [None, "key", DRIVER_KEY])
async def test_update_finishes_while_workers_take_each_document_that_it_finds(
    world: InProcessCluster, key: str | None
) -> None:
    async def take_job() -> None:
        while not marking.done():
            assert (await change(world, filter={"name": "new"}, update={"$set": {"name": "run"}})).modified

    await asyncio.gather(*(put(world, id, "new") for id in range(40)))
    marking = asyncio.ensure_future(change(world, key, "n2", filter={"name": "new"}))
    await asyncio.gather(marking, *(take_job() for _ in range(4)))
    assert sum((await counts(world)).values()) == 1
