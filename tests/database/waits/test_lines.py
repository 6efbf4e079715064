"""Writers that contend for the same document take turns, and no writer blocks the others for long."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from raftdoc.database.waits.lines import TurnHolder, WriterLines
from raftdoc.errors import DeadlineExceeded
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

JOBS = "shop", "jobs", b""


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create()
        await world.wait_for_leader()
        yield world


def get_lines(world: InProcessCluster, node: str = "n1") -> WriterLines:
    return WriterLines(world.database(node).waits, b"test")


async def test_a_writer_whose_search_takes_long_gives_its_turn_to_the_next(world: InProcessCluster) -> None:
    order, is_over = list[str](), asyncio.Event()

    async def search_long() -> None:
        async with get_lines(world).take_turn(world.request(), JOBS):
            order.append("long")
            await is_over.wait()
        order.append("long is done")

    async def take_turn(node: str) -> None:
        async with get_lines(world, node).take_turn(world.request(), JOBS):
            order.append(node)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(search_long())
        others = []
        for node in ("n3", "n2"):
            await let_pass(0.1)
            others.append(tasks.create_task(take_turn(node)))
        assert order == ["long"]
        await asyncio.wait(others)
        is_over.set()
    assert order == ["long", "n3", "n2", "long is done"]
    await take_turn("n1")


async def test_a_cancelled_writer_passes_its_turn_to_the_next(world: InProcessCluster) -> None:
    writers, is_over = get_lines(world), asyncio.Event()

    async def take_turn() -> None:
        async with writers.take_turn(world.request(timeout_ms=300), JOBS):
            await is_over.wait()

    holder, waiting, last = [asyncio.create_task(take_turn()) for _ in range(3)]
    await let_pass(0.02)
    waiting.cancel()
    holder.cancel()
    await asyncio.wait([holder, waiting])
    is_over.set()
    await last


async def test_a_writer_that_times_out_in_the_line_reports_not_applied(world: InProcessCluster) -> None:
    writers = get_lines(world)
    async with writers.take_turn(world.request(), JOBS):
        with pytest.raises(DeadlineExceeded) as late:
            async with writers.take_turn(world.request(timeout_ms=0), JOBS):
                raise AssertionError("it is another's turn")
        assert late.value.outcome == "not_applied"


async def test_newcomers_see_the_queue_while_a_turn_passes_to_the_next_writer(world: InProcessCluster) -> None:
    lines, wanted, is_queue_visible = get_lines(world), {"state": "new"}, list[bool]()

    async def take_job() -> None:
        async with lines.take_turn(world.request(), JOBS, TurnHolder(wanted, bool)):
            await let_pass(0.001)
        is_queue_visible.append(lines.has_queue_with_filter("shop", "jobs", wanted))

    await asyncio.gather(take_job(), take_job(), take_job())
    assert is_queue_visible == [True, True, False]
