"""Writers that contend for the same document take turns, and no writer blocks the others for long."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.database.waits import contention
from raftdoc.database.waits.contention import ContentionQueues
from raftdoc.errors import DeadlineExceeded
from raftdoc.limits import NS_PER_S

LATE_NS = 60 * NS_PER_S


async def test_a_writer_whose_search_takes_long_gives_its_turn_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "TURN_TIMEOUT_S", 0.01)
    writers, order, is_over = ContentionQueues(lambda: 0), list[str](), asyncio.Event()

    async def search_long() -> None:
        async with writers.take_turn("shop", "jobs", LATE_NS):
            order.append("long")
            await is_over.wait()
        order.append("long is done")

    async def take_turn(name: str) -> None:
        async with writers.take_turn("shop", "jobs", LATE_NS):
            order.append(name)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(search_long())
        others = [tasks.create_task(take_turn(name)) for name in ("a", "b")]
        await asyncio.wait(others)
        is_over.set()
    assert order == ["long", "a", "b", "long is done"]
    await take_turn("after all")


async def test_a_cancelled_writer_passes_its_turn_to_the_next() -> None:
    writers, is_over = ContentionQueues(lambda: 0), asyncio.Event()

    async def take_turn() -> None:
        async with writers.take_turn("shop", "jobs", LATE_NS):
            await is_over.wait()

    holder, waiting, last = [asyncio.create_task(take_turn()) for _ in range(3)]
    await asyncio.sleep(0)
    waiting.cancel()
    holder.cancel()
    await asyncio.wait([holder, waiting])
    is_over.set()
    await last


async def test_a_writer_that_times_out_in_the_queue_reports_not_applied() -> None:
    writers = ContentionQueues(lambda: 0)
    async with writers.take_turn("shop", "jobs", LATE_NS):
        with pytest.raises(DeadlineExceeded) as late:
            async with writers.take_turn("shop", "jobs", 0):
                raise AssertionError("it is another's turn")
        assert late.value.outcome == "not_applied"
