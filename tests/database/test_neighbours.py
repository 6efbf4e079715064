"""One slow request does not delay others: long work runs off the event loop, with the same result."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
from tests.database.world import InProcessCluster

pytestmark = pytest.mark.real_time

ELEMENTS = 20_000
INDEXES = 16
LONG = {"filter": {"$nor": [{"a.b": -1 - k} for k in range(10)], "_id": {"$nin": list(range(50))}}}
"""A slow query, which checks many conditions against many array elements."""


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        for database in ("busy", "small"):
            await world.create(database)
        body = orjson.dumps({"_id": "long", "a": [{"b": k} for k in range(ELEMENTS)]})
        await world.database("n1").create_document(world.request(), "busy", "c", "long", body)
        await world.database("n1").create_document(world.request(), "busy", "c", "short", b'{"_id":"short","a":[1]}')
        yield world


async def count_concurrent_writes(world: InProcessCluster, work: asyncio.Task[Any]) -> int:
    """Write to the other database until `work` is done, and return how many writes were acknowledged meanwhile."""
    count = 0
    while not work.done():
        await world.database("n1").create_document(world.request(), "small", "c", f"d{count}", b'{"_id":"d%d"}' % count)
        count += not work.done()
    return count


@pytest.mark.extended
async def test_a_slow_write_is_applied_off_the_event_loop_on_every_node(world: InProcessCluster) -> None:
    database = world.database("n1")
    for number in range(INDEXES):
        await database.create_index(world.request(), "busy", "many", {"fields": {f"f{number}": 1}})
    items = [(k, orjson.dumps({"_id": k} | {f"f{number}": k for number in range(INDEXES)})) for k in range(1000)]
    bulk = asyncio.create_task(database.create_documents(world.request(), "busy", "many", items, atomic=True))
    assert await count_concurrent_writes(world, bulk) > 0
    assert all(outcome.is_ok for outcome in await bulk)
    await world.wait_until(
        "every node has worked it out", lambda: all(world.node(id).metrics.entries_beside.value for id in world.ids)
    )
    counted = await database.run_query(
        world.request(),
        "busy",
        "many",
        answers.make_count_work(requests.parse_count({"filter": {"f3": 7}}).query),
        max_time_ms=None,
    )
    assert counted.members == {"count": 1}


async def run_count(world: InProcessCluster, body: dict[str, Any], make_work: Any = answers.make_count_work) -> Any:
    work = PreparedRead.from_request(requests.parse_count(body), make_work)
    return (await world.database("n1").run_query(world.request(), "busy", "c", work, max_time_ms=None)).members["count"]


async def test_a_slow_query_runs_in_a_thread_and_a_quick_one_on_the_event_loop(world: InProcessCluster) -> None:
    slices = world.node("n1").metrics.query_slices
    assert await run_count(world, {"filter": {"_id": "short", "a": 1}}) == 1
    assert slices.value == 0
    is_in_thread, is_written = threading.Event(), threading.Event()

    def count_after_write(query: Any, *arguments: Any) -> Any:
        """Hold the thread, which could otherwise finish before a write on a busy machine."""
        for step in answers.make_count_work(query)(*arguments):
            if threading.current_thread() is not threading.main_thread():
                is_in_thread.set()
                assert is_written.wait(60)
            yield step

    long = asyncio.create_task(run_count(world, LONG, lambda query: partial(count_after_write, query)))
    await world.wait_until("the query is in a thread", is_in_thread.is_set)
    await world.database("n1").create_document(world.request(), "small", "c", "d", b'{"_id":"d"}')
    assert not long.done()
    is_written.set()
    assert await long == 2
    assert slices.value > 0


async def test_a_quick_query_moves_to_a_thread_when_it_reaches_a_large_document(world: InProcessCluster) -> None:
    slices = world.node("n1").metrics.query_slices
    assert await run_count(world, {"filter": {"a.b": 5}}) == 1
    assert slices.value > 0


async def test_a_query_cancelled_while_in_a_thread_releases_its_snapshot(world: InProcessCluster) -> None:
    slices = world.node("n1").metrics.query_slices
    query = asyncio.create_task(run_count(world, LONG))
    await world.wait_until("it has begun", lambda: slices.value)
    query.cancel()
    await asyncio.wait([query])
    assert query.cancelled()
    assert await run_count(world, {"filter": {"a.b": 5}}) == 1
