"""Queues for writers that compete for the first document that matches a filter. Such a queue is called a *line*.

Workers that take jobs from a collection all want the same document. If each of them retried independently, every job
would cost as many searches and commands as there are workers, and some workers would starve until their deadline. So
writers that have lost a race take turns. The first attempt does not queue, so an uncontended writer never waits. But a
writer queues immediately if it finds a document that another writer is changing, or that the first writer in the queue
wants. Otherwise newcomers could keep winning.

A turn has a time limit, after which the next writer starts even if the previous one is still running. Otherwise a
writer whose filter scans the whole collection would block writers that find their documents immediately.

Two other kinds of work take turns in the same way: concurrent changes of one large document, and the shards that run an
update of many large documents. Each queue is kept in the wait table under a key that is not a document id. So it delays
only the writers that join it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.database.statements.plan import MatchedDocument
from raftdoc.database.waits.leader import STALL_NS
from raftdoc.database.waits.writers import Waits
from raftdoc.document import JsonValue
from raftdoc.ids import GroupId
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.routing.requests import Request

RIVALS_REASON: Final = "other writers changed the documents that the filter matches"

ContentionKey: TypeAlias = tuple[str, str, bytes]
"""Database, collection and id key. An empty key stands for whichever document a filter finds."""


class TurnHolder(NamedTuple):
    """Describes the writer that has a turn, so that newcomers can tell whether they compete with it."""

    filter: JsonValue
    wants: Callable[[dict[str, Any]], bool]


class WriterLines:
    """Queues in which writers take turns, one per `ContentionKey`. Tracks which of this node's writers are in them."""

    def __init__(self, waits: Waits, kind: bytes, reason: str = RIVALS_REASON, lease_ns: int = STALL_NS) -> None:
        """`reason` is added to the error message of a writer that is still waiting at its deadline."""
        self._waits = waits
        self._prefix = b"\0\0%b\0" % kind
        self._reason = reason
        self._lease_ns = lease_ns
        self._counts = Counter[ContentionKey]()
        self._holders: dict[ContentionKey, TurnHolder] = {}
        self._filters: dict[ContentionKey, JsonValue] = {}
        """For each queue, the filter of the writer that most recently reached the front.

        The entry remains until this node has no writers left in the queue. `_holders` is not enough, because it has no
        entry between one writer's turn and the next. A new writer with the same filter could use that gap to overtake
        the waiting writers.
        """
        self.writing: set[ContentionKey] = set()
        """The documents that writers have found and are writing, until the first of their commands returns."""

    def is_wanted_by_holder(self, subject: ContentionKey, found: MatchedDocument) -> bool:
        """Return whether a writer that holds a turn wants a document. A large document is not inspected."""
        if subject in self._holders:
            return True
        holder = self._holders.get((*subject[:2], b""))
        return holder is not None and found.size <= LARGE_DOCUMENT_BYTES and holder.wants(found.document)

    def has_queue_with_filter(self, database: str, collection: str, filter: JsonValue) -> bool:
        subject = database, collection, b""
        return subject in self._filters and self._filters[subject] == filter

    def is_busy(self, subject: ContentionKey) -> bool:
        """Return whether a writer on this node is waiting for its turn on `subject`, or has the turn."""
        return subject in self._counts

    @asynccontextmanager
    async def take_turn(
        self,
        request: Request,
        subject: ContentionKey,
        holder: TurnHolder | None = None,
        *,
        shard: GroupId | None = None,
    ) -> AsyncIterator[None]:
        """Wait for this writer's turn on `subject`, and keep the turn until the `async with` block ends.

        The leader of `shard` keeps the queue. The default is the primary shard. Raises the same errors as `Waits.wait`.
        """
        database, collection, key = subject
        group = shard or self._waits.find_primary(database)
        writer = self._waits.create_writer(database, lease_ns=self._lease_ns)
        self._counts[subject] += 1
        try:
            await self._waits.wait(writer, request, {group: [(collection, self._prefix + key)]}, self._reason)
            if holder is not None:
                self._holders[subject], self._filters[subject] = holder, holder.filter
            yield
        finally:
            if self._holders.get(subject) is holder:
                self._holders.pop(subject, None)
            self._counts[subject] -= 1
            if not self._counts[subject]:
                del self._counts[subject]
                self._filters.pop(subject, None)
            self._waits.release(writer)
