"""Yield points that let other requests run while a node processes many documents, writes or feed readers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from typing import Final, TypeVar

from raftdoc.limits import KIB, NS_PER_MS, NS_PER_S
from raftdoc.node.tenants import yield_to_others
from raftdoc.transport.tasks import ensure_task

T = TypeVar("T")

STEP_TIMEOUT_MS: Final = 5000
"""The timeout of one step of background work. The next round retries it."""
BYTES_PER_YIELD: Final = 64 * KIB
"""How many bytes of documents are parsed before yielding to other tasks. This takes a few milliseconds."""
ITEMS_PER_YIELD: Final = 500
"""How many items are processed before yielding, when only their ids or outcomes are examined."""
ITERATION_BUDGET_NS: Final = 5 * NS_PER_MS
"""The total time that the tasks of a `Throttle` may use in one iteration of the event loop."""
WAKEUPS_PER_ITERATION_MAX: Final = 64
"""Maximum number of waiting tasks that a `Throttle` wakes in one iteration."""


async def iter_cooperatively(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, letting other tasks run after every ITEMS_PER_YIELD of them."""
    for position, item in enumerate(items, 1):
        yield item
        if not position % ITEMS_PER_YIELD:
            await yield_to_others()


class Throttle:
    """Spreads work over iterations of the event loop when many tasks start it at once. Tasks keep their order."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._tickets = count()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._until_ns: int | None = None
        """When this iteration's time budget ends, or None if no task has started in it."""
        self._has_queue = False
        """True if tasks are waiting, or were woken and have not run yet."""
        self._is_scheduled = False

    async def wait(self) -> None:
        """Return as soon as an iteration of the event loop has time left."""
        ticket, is_next = next(self._tickets), not self._has_queue
        while not (is_next and self._has_time()):
            woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heappush(self._waiting, (ticket, woken))
            self._has_queue = True
            await woken
            is_next = True

    def _has_time(self) -> bool:
        now_ns = self._now_ns()
        if self._until_ns is None:
            self._until_ns = now_ns + ITERATION_BUDGET_NS
            self._schedule_next_iteration()
        return now_ns < self._until_ns

    def _schedule_next_iteration(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_iteration)

    def _begin_iteration(self) -> None:
        self._until_ns, self._is_scheduled = None, False
        self._has_queue = bool(self._waiting)
        for _ in range(min(WAKEUPS_PER_ITERATION_MAX, len(self._waiting))):
            _, woken = heappop(self._waiting)
            if not woken.cancelled():
                woken.set_result(None)
        if self._has_queue:
            self._schedule_next_iteration()


async def wait_for_event(event: asyncio.Event, timeout_ns: int) -> bool:
    """Wait until an event is set or the timeout expires. Return whether it is set."""
    if not event.is_set():
        await ensure_task()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ns / NS_PER_S):
                await event.wait()
    return event.is_set()
