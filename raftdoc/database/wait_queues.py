"""One queue for each contended key, in which the oldest contender goes first.

A contender joins the queues of all its keys at once, and gets its turn when it is first in all of them. It holds
nothing while it waits, and all queues have the same order, so contenders cannot wait for each other in a cycle.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeAlias

from raftdoc.limits import NS_PER_S

Age: TypeAlias = tuple[int, ...]
"""When a contender began. The lowest value is the oldest, and equal values are served in the order of arrival."""


@dataclass(slots=True, eq=False)
class QueuePlace:
    age: Age
    keys: dict[Hashable, None]
    has_turn: asyncio.Event = field(default_factory=asyncio.Event)


class WaitQueues:
    def __init__(self) -> None:
        self._queues: dict[Hashable, list[QueuePlace]] = {}
        """For each key: the place that has the turn, if any, and then the waiting places by age."""

    def __bool__(self) -> bool:
        return bool(self._queues)

    def first(self, key: Hashable) -> QueuePlace | None:
        return self._queues[key][0] if key in self._queues else None

    def join(self, keys: Iterable[Hashable], age: Age = ()) -> QueuePlace:
        """Take a place in the queues of these keys. Call `leave` later, whether or not it gets its turn."""
        place = QueuePlace(age, dict.fromkeys(keys))
        for key in place.keys:
            queue = self._queues.setdefault(key, [])
            insort(queue, place, lo=int(bool(queue) and queue[0].has_turn.is_set()), key=lambda each: each.age)
        self._grant_if_first(place)
        return place

    def leave(self, place: QueuePlace) -> None:
        """Give up a place, and its turn if it has one. Leaving twice is harmless."""
        keys, place.keys = place.keys, {}
        for key in keys:
            self._queues[key].remove(place)
            if not self._queues[key]:
                del self._queues[key]
        for following in filter(None, map(self.first, keys)):
            self._grant_if_first(following)

    def _grant_if_first(self, place: QueuePlace) -> None:
        if all(self._queues[key][0] is place for key in place.keys):
            place.has_turn.set()


async def wait_for_event(event: asyncio.Event, timeout_ns: int) -> bool:
    """Wait until an event is set or the timeout expires. Return whether it is set."""
    if not event.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ns / NS_PER_S):
                await event.wait()
    return event.is_set()
