"""Updates and deletes by filter in a sharded database: each shard changes its own documents exactly once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.descriptions import UNFINISHED_OUTCOME_CODE
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.updates.cross_shard import CrossShardUpdate
from raftdoc.database.updates.many_documents import MultiUpdate
from raftdoc.errors import KeyReused, NoLeader, NotFound, RaftdocError, UpdateRefused
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from tests.database.world import InProcessCluster

SHARD_COUNT = 4
COUNT = 60


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        items = [(f"o{n}", orjson.dumps({"_id": f"o{n}", "n": n, "text": "x" if n % 5 else 0})) for n in range(COUNT)]
        await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
        yield world


async def change(world: InProcessCluster, node: str, key: str | None = None, **wanted: Any) -> Any:
    request = world.request(key=key, print_of=repr(wanted).encode()[-16:])
    return await world.database(node).change_documents(request, "shop", "orders", UpdateSpec(multi=True, **wanted))


async def stored_numbers(world: InProcessCluster) -> list[int]:
    asked = PreparedRead.from_request(parse_find({"sort": {"n": 1}, "limit": 1000}), make_find_work)
    found = await world.database("n2").run_query(world.request(), "shop", "orders", asked, max_time_ms=None)
    return [orjson.loads(document)["n"] for document in found.documents]


async def test_matching_documents_are_changed_in_every_shard(world: InProcessCluster) -> None:
    changed = await change(world, "n3", filter={"n": {"$gte": 30}}, update={"$inc": {"n": 1000}})
    assert (changed.matched, changed.modified, changed.replayed) == (30, 30, False)
    assert await stored_numbers(world) == [*range(30), *range(1030, 1060)]
    deleted = await change(world, "n4", filter={"n": {"$lt": 20}}, is_delete=True)
    assert deleted.modified == 20
    nothing = await change(world, "n1", filter={"n": -1}, update={"$set": {"n": 0}})
    assert (nothing.matched, nothing.modified) == (0, 0)
    with pytest.raises(NotFound, match="collection"):
        await world.database("n1").change_documents(
            world.request(), "shop", "none", UpdateSpec(multi=True, filter={}, is_delete=True)
        )


async def test_a_retry_with_the_same_key_changes_nothing_more(world: InProcessCluster) -> None:
    wanted = {"filter": {"n": {"$lt": 40}}, "update": {"$inc": {"n": 100}}}
    first = await change(world, "n1", "k", **wanted)
    again = await change(world, "n2", "k", **wanted)
    assert (again.matched, again.modified, again.replayed) == (first.matched, first.modified, True) == (40, 40, True)
    assert await stored_numbers(world) == [*range(40, 60), *range(100, 140)]
    request_status = await world.database("n3").get_request_status(world.request(), "shop", "k")
    assert (request_status.is_finished, request_status.done) == (True, 40)
    progress = await world.database("n4").get_operation(world.request(), first.operation)
    assert (progress.state, progress.done) == ("done", 40)
    with pytest.raises(KeyReused):
        await change(world, "n2", "k", filter={}, update={"$inc": {"n": 7}})


async def test_an_operation_is_not_found_by_a_prefix_of_its_id(world: InProcessCluster) -> None:
    changed = await change(world, "n1", "k", filter={}, update={"$inc": {"n": 1}})
    with pytest.raises(NotFound, match="operation"):
        await world.database("n4").get_operation(world.request(), changed.operation.removesuffix("-k"))


async def test_an_update_stays_in_its_database_if_another_takes_the_name_midway(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, send = world.database("n1"), MultiUpdate._send_chunk
    await database.create_database(world.request(), "other", {})
    items = [(f"o{n}", orjson.dumps({"_id": f"o{n}", "n": -1})) for n in range(COUNT)]
    await database.create_documents(world.request(), "other", "orders", items, atomic=False)
    all_have_searched, is_renamed = asyncio.Barrier(SHARD_COUNT), asyncio.Event()

    async def rename_then_send(task: MultiUpdate, *arguments: Any) -> Any:
        if not is_renamed.is_set():
            if await all_have_searched.wait() == 0:
                await database.rename_database(world.request(), "shop", "old")
                await database.rename_database(world.request(), "other", "shop")
                is_renamed.set()
            await is_renamed.wait()
        return await send(task, *arguments)

    monkeypatch.setattr(MultiUpdate, "_send_chunk", rename_then_send)
    changed = await change(world, "n1", filter={}, update={"$inc": {"n": 1}})
    assert changed.modified == COUNT
    assert await stored_numbers(world) == [-1] * COUNT


async def test_rejected_documents_are_counted_across_all_shards(world: InProcessCluster) -> None:
    changed = await change(world, "n1", filter={}, update={"$inc": {"text": 1}})
    assert (changed.matched, changed.modified, changed.refused) == (60, 12, 48)
    assert [each.id for each in changed.errors] == sorted([f"o{n}" for n in range(COUNT) if n % 5])[:16]
    with pytest.raises(UpdateRefused):
        await change(world, "n1", filter={"text": "x"}, update={"$inc": {"text": 1}})


async def test_a_multi_upsert_inserts_once_if_no_shard_has_a_match(world: InProcessCluster) -> None:
    wanted = {"filter": {"n": -5}, "update": {"$inc": {"n": 1}}, "upsert": True, "new_id": "new"}
    first, again = await change(world, "n1", "k", **wanted), await change(world, "n2", "k", **wanted)
    assert (first.upserted_id, again.upserted_id, again.replayed) == ("new", "new", True)
    changed = await change(world, "n3", filter={"n": {"$lt": 9}}, update={"$set": {"n": 0}}, upsert=True, new_id="no")
    assert (changed.matched, changed.upserted_id) == (10, None)


@pytest.mark.extended
async def test_the_status_of_a_multi_upsert_includes_its_insert(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def status(key: str) -> tuple[str, str, int | None]:
        found = await world.database("n3").get_request_status(world.request(), "shop", key)
        return found.key, found.outcome.code, found.done

    async def raise_no_leader(*_: object) -> None:
        raise NoLeader("the node is lost between the two steps")

    wanted = {"filter": {"n": -5}, "update": {"$inc": {"n": 1}}, "upsert": True, "new_id": "new"}
    with monkeypatch.context() as patch:
        patch.setattr(CrossShardUpdate, "prepare", raise_no_leader)
        with pytest.raises(RaftdocError):
            await change(world, "n1", "insert", **wanted)
    assert await status("insert") == ("insert", UNFINISHED_OUTCOME_CODE, 0)
    await change(world, "n2", "insert", **wanted)
    assert await status("insert") == ("insert", "ok", 1)
    await change(world, "n1", "same", filter={"n": 3}, update={"$set": {"n": 3}}, upsert=True, new_id="no")
    assert await status("same") == ("same", "ok", 0)
    with pytest.raises(UpdateRefused):
        await change(world, "n1", "refused", filter={"n": 3}, update={"$inc": {"text": 1}}, upsert=True, new_id="no")
    assert (await status("refused"))[1] == UpdateRefused.code
    await world.database("n1").drop_collection(world.request(), "shop", "orders")
    await change(world, "n1", "first", **wanted)
    assert await status("first") == ("first", "ok", 1)


async def test_an_atomic_update_by_filter_changes_all_shards_or_none(world: InProcessCluster) -> None:
    await change(world, "n1", filter={"n": 59}, update={"$set": {"other": "text"}})
    with pytest.raises(UpdateRefused):
        await change(world, "n1", filter={}, update={"$inc": {"n": 1, "other": 1}}, atomic=True)
    assert await stored_numbers(world) == [*range(60)]
    assert (await change(world, "n1", filter={}, update={"$inc": {"n": 1}}, atomic=True)).modified == 60
    assert await stored_numbers(world) == [*range(1, 61)]
