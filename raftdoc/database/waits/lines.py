"""Lines in the wait table for writers that compete for the first document that matches a filter.

Workers that take jobs from a collection all want the same document. If each of them retried independently, every job
would cost as many searches and commands as there are workers, and some workers would starve until their deadline. So
writers that have lost a race take turns. The first attempt does not queue, so an uncontended writer never waits. But a
writer joins the line immediately if it finds a document that another writer is changing, or that the head of the line
wants. Otherwise newcomers could keep winning. A turn ends with its lease, although its writer may continue. Otherwise a
writer whose filter scans the whole collection would block writers that find their documents immediately.

The changes of one large document, and the shards of an update of many large documents, take turns in the same way.
The key of such a line names no document, so it delays no command.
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
    """One kind of line, and the state of this node's writers in those lines."""

    def __init__(self, waits: Waits, kind: bytes, reason: str = RIVALS_REASON, lease_ns: int = STALL_NS) -> None:
        """`reason` is added to the error message of a writer that is still waiting at its deadline."""
        self._waits = waits
        self._prefix = b"\0\0%b\0" % kind
        self._reason = reason
        self._lease_ns = lease_ns
        self._counts = Counter[ContentionKey]()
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
        """Return whether a writer of this node is in a line."""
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
        """Wait for this writer's turn, in the table of `shard` or of the primary shard. Raises like `Waits.wait`."""
        database, collection, key = subject
        group = shard or self._waits.find_primary(database)
        writer = self._waits.create_writer(database, lease_ns=self._lease_ns)
        self._counts[subject] += 1
        try:
            await self._waits.wait(writer, request, {group: [(collection, self._prefix + key)]}, self._reason)
            if holder is not None:
                self._holders[subject] = holder
            yield
        finally:
            if self._holders.get(subject) is holder:
                self._holders.pop(subject, None)
            self._counts[subject] -= 1
            if not self._counts[subject]:
                del self._counts[subject]
            self._waits.release(writer)
