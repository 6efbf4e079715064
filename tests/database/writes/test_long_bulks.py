"""A bulk can have 100,000 lines. Other requests run while a node divides and encodes them."""

from __future__ import annotations

import asyncio
from itertools import groupby
from typing import Any

import pytest

from raftdoc.database.statements.items import BulkItem
from raftdoc.database.writes import bulk
from raftdoc.errors import Moved
from raftdoc.routing import pacing, placement
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from tests.database.world import InProcessCluster

IDS = list(range(100))


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "ITEMS_PER_YIELD", 10)
    monkeypatch.setattr(bulk, "CHUNK_DOCUMENTS", 1)


@pytest.mark.parametrize(("owner", "name"), [(placement, "hash_of"), (commands, "create_many")])
async def test_other_requests_run_between_the_lines_of_a_bulk(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str
) -> None:
    function, events = getattr(owner, name), list[str]()

    def record_call(*arguments: Any, **options: Any) -> Any:
        events.append("call")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return function(*arguments, **options)

    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        monkeypatch.setattr(owner, name, record_call)
        items = [(id, b'{"_id":%d}' % id) for id in IDS]
        outcomes = await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
    assert [outcome.code for outcome in outcomes] == ["ok"] * len(IDS)
    assert events.count("call") >= len(IDS)
    assert max(len([*run]) for _, run in groupby(events)) <= 2 * bulk.CHUNKS_IN_FLIGHT


async def test_a_bulk_is_divided_consistently_if_routing_changes_midway() -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        known = database._placements
        before = await known.partition_ids("shop", "orders", IDS)
        asyncio.get_running_loop().call_soon(known.update_distribution, "shop", "orders", Moved(is_whole=True))
        assert await known.partition_ids("shop", "orders", IDS) == before
        assert list((await known.partition_ids("shop", "orders", IDS)).values()) == [IDS]


@pytest.mark.parametrize("repeated", [(5, b'{"_id":5}'), (6, b'{"_id":6,"sku":5}')])
async def test_a_later_chunk_with_a_duplicate_key_does_not_overtake_a_waiting_one(
    monkeypatch: pytest.MonkeyPatch, repeated: tuple[int, bytes]
) -> None:
    # Each full chunk is slow to index because of its arrays, but the last chunk is fast.
    monkeypatch.setattr(bulk, "CHUNK_DOCUMENTS", 2)
    items = [(id, b'{"_id":%d,"sku":%d,"tags":[%b0]}' % (id, id, b"0," * 2000)) for id in range(6)]
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {})
        await database.create_index(world.request(), "shop", "orders", {"fields": {"tags": 1}})
        await database.create_index(world.request(), "shop", "orders", {"fields": {"sku": 1}, "unique": True})
        items.append(repeated)
        outcomes = await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
    assert [outcome.code for outcome in outcomes] == ["ok"] * 6 + ["duplicate_key"]


async def test_a_single_line_overtakes_the_chunks_of_another_request() -> None:
    items = [(id, b'{"_id":%d,"tags":[%b0]}' % (id, b"0," * 2000)) for id in range(6)]
    line = BulkItem(9, update_steps.insert_step(9, b'{"_id":9}'), None, 9)
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {})
        await database.create_index(world.request(), "shop", "orders", {"fields": {"tags": 1}})
        outcomes, single = await asyncio.gather(
            database.create_documents(world.request(), "shop", "orders", items, atomic=False),
            database.write_bulk(world.request(), "shop", "orders", [line], mode=BulkMode.UNORDERED, bytes_max=100),
        )
    assert 0 < single.results[0].revision < outcomes[-1].revision
