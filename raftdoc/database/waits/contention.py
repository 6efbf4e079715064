"""FIFO queues for writers that compete for the first document that matches a filter.

Workers that take jobs from a collection all want the same document. If each of them retried independently, every job
would cost as many searches and commands as there are workers, and some workers would starve until their deadline. So
writers that have lost a race take turns. The first attempt does not queue, so an uncontended writer never waits. But a
writer joins the queue immediately if it finds a document that another writer is changing, or that the head of the queue
wants. Otherwise newcomers could keep winning. A turn expires after a while, although its writer may continue. Otherwise
a writer whose filter scans the whole collection would block writers that find their documents immediately.

In an update of many large documents, the shards also take turns in such a queue, one chunk at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.database.statements.plan import MatchedDocument
from raftdoc.database.wait_queues import WaitQueues, wait_for_event
from raftdoc.document import JsonValue
from raftdoc.errors import DeadlineExceeded
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES

TURN_TIMEOUT_S: Final = 1.0
CONCURRENT_CHANGE_MESSAGE: Final = "other writes changed what this request had found, so it tried again: "
WRITER_QUEUE_TIMEOUT_MESSAGE: Final = (
    "the deadline passed while other writers changed the documents that the filter matches"
)
SHARD_CHANGE_TIMEOUT_MESSAGE: Final = (
    "the deadline passed while the shards changed their large documents one after the other"
)

ContentionKey: TypeAlias = tuple[str, str, bytes]
"""Database, collection and id key. An empty key stands for whichever document a filter finds."""


class TurnHolder(NamedTuple):
    """Describes the writer that has a turn, so that newcomers can tell whether they compete with it."""

    filter: JsonValue
    wants: Callable[[dict[str, Any]], bool]


def add_contention_cause(error: DeadlineExceeded) -> None:
    """Add contention as the cause to a writer's timeout error.

    The error would otherwise blame only what the last attempt was waiting for.
    """
    # The leader may have added it already.
    error.detail = CONCURRENT_CHANGE_MESSAGE + error.detail.removeprefix(CONCURRENT_CHANGE_MESSAGE)


class ContentionQueues:
    """The contention queues of one node.

    A writer that has lost a race on another node is forwarded to the leader (`UpdateService`), so that all writers
    queue there.
    """

    def __init__(
        self, now_ns: Callable[[], int], late_detail: str = WRITER_QUEUE_TIMEOUT_MESSAGE, turn_s: float | None = None
    ) -> None:
        """`turn_s` is the maximum duration of a turn. It defaults to TURN_TIMEOUT_S."""
        self._turn_s = turn_s
        self._late_detail = late_detail
        self._now_ns = now_ns
        self._queues = WaitQueues()
        self._holders: dict[ContentionKey, TurnHolder] = {}
        self.writing: set[ContentionKey] = set()
        """The documents that writers have found and are writing, until the first of their commands returns."""

    def is_wanted_by_holder(self, subject: ContentionKey, found: MatchedDocument) -> bool:
        """Return whether a writer that holds a turn wants a document. A large document is not inspected."""
        if subject in self._holders:
            return True
        holder = self._holders.get((*subject[:2], b""))
        return holder is not None and found.size <= LARGE_DOCUMENT_BYTES and holder.wants(found.document)

    def has_holder_with_filter(self, database: str, collection: str, filter: JsonValue) -> bool:
        holder = self._holders.get((database, collection, b""))
        return holder is not None and holder.filter == filter

    def is_busy(self, subject: ContentionKey) -> bool:
        """Return whether a writer would have to wait for its turn."""
        return self._queues.first(subject) is not None

    @asynccontextmanager
    async def take_turn(
        self,
        database: str,
        collection: str,
        deadline_ns: int,
        *,
        key: bytes = b"",
        holder: TurnHolder | None = None,
    ) -> AsyncIterator[None]:
        """Wait for this writer's turn, in the order of arrival.

        A writer that identifies its document by `key` waits only for other writers with the same key.

        Raises:
            DeadlineExceeded: the deadline passed while waiting. Nothing was applied.
        """
        subject = database, collection, key
        place = self._queues.join([subject])

        def release_turn() -> None:
            if place.keys and place.has_turn.is_set():
                self._holders.pop(subject, None)
            self._queues.leave(place)

        timer = None
        try:
            if not await wait_for_event(place.has_turn, deadline_ns - self._now_ns()):
                raise DeadlineExceeded(self._late_detail, outcome="not_applied")
            if holder is not None:
                self._holders[subject] = holder
            timer = asyncio.get_running_loop().call_later(self._turn_s or TURN_TIMEOUT_S, release_turn)
            yield
        finally:
            if timer is not None:
                timer.cancel()
            release_turn()
