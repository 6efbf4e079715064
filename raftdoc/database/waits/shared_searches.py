"""Lets concurrent updates with the same filter share one search of the shards, as the writers of a counter do.

A search serves only the requests that arrived before it started. The result of an earlier search may be outdated:
another document may have become the first match since. Requests that arrive during a search share the next one, which
starts once the first request has recorded its target. So the busier a filter is, the more requests share a search.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

from raftdoc.document import DocumentId
from raftdoc.routing.pacing import wait_for_event


@dataclass(slots=True, eq=False)
class SharedSearch:
    key: Hashable
    has_started: bool = False
    has_result: asyncio.Event = field(default_factory=asyncio.Event)
    is_finished: asyncio.Event = field(default_factory=asyncio.Event)
    target_id: DocumentId | None = None
    """The first match, or None if each request has to search by itself."""

    def share(self, target_id: DocumentId) -> None:
        if not self.has_result.is_set():
            self.target_id = target_id
            self.has_result.set()


class SharedSearches:
    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._searches: dict[Hashable, SharedSearch] = {}

    async def find_target(self, search: SharedSearch, deadline_ns: int) -> DocumentId | None:
        """Return the result of an equal search, or None if the caller has to search. Call `finish` in either case."""
        # Leave the caller time to search by itself.
        end_ns = (self._now_ns() + deadline_ns) // 2
        while (other := self._searches.setdefault(search.key, search)) is not search:
            if not other.has_started:
                await wait_for_event(other.has_result, end_ns - self._now_ns())
                return other.target_id
            if not await wait_for_event(other.is_finished, end_ns - self._now_ns()):
                return None
        # Let the other requests of this iteration of the event loop join.
        await asyncio.sleep(0)
        search.has_started = True
        return None

    def finish(self, search: SharedSearch) -> None:
        """Let the next search start. Without a target so far, the requests that wait for this one search alone."""
        if self._searches.get(search.key) is search:
            del self._searches[search.key]
            search.has_result.set()
            search.is_finished.set()
