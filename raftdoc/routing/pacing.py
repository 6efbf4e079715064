"""Lets other requests run while a node goes through many documents, writes of a command, or readers of feeds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from heapq import heappop, heappush
from itertools import count
from typing import Final, TypeVar

from raftdoc.limits import KIB, NS_PER_MS

T = TypeVar("T")

STEP_TIMEOUT_MS: Final = 5000
"""The timeout of one step of background work. The next round tries it again."""
SLICE_BYTES: Final = 64 * KIB
"""The bytes of documents that are parsed before other tasks get their turn: some milliseconds."""
SLICE_COUNT: Final = 500
"""The same where only their ids or their outcomes are looked at."""
TURN_NS: Final = 5 * NS_PER_MS
"""The time that the tasks of a `Throttle` have together in one turn of the loop."""
WOKEN_MAX: Final = 64
"""How many waiting tasks a `Throttle` wakes in one turn."""


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, with a pause for others now and then."""
    for position, item in enumerate(items, 1):
        yield item
        if not position % SLICE_COUNT:
            await asyncio.sleep(0)


class Throttle:
    """Spreads work over turns of the loop when many tasks begin it at once. They keep their order."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._tickets = count()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._until_ns: int | None = None
        """When the time of this turn ends. None: no task has begun in it."""
        self._has_queue = False
        """Tasks wait, or were woken and have not run yet."""
        self._is_scheduled = False

    async def wait(self) -> None:
        """Return as soon as a turn of the loop has time left."""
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
            self._until_ns = now_ns + TURN_NS
            self._schedule()
        return now_ns < self._until_ns

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        self._until_ns, self._is_scheduled = None, False
        self._has_queue = bool(self._waiting)
        for _ in range(min(WOKEN_MAX, len(self._waiting))):
            _, woken = heappop(self._waiting)
            if not woken.cancelled():
                woken.set_result(None)
        if self._has_queue:
            self._schedule()
