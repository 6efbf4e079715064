"""Tailable cursors, which stay open at the end of a capped collection and can wait for inserts."""

from __future__ import annotations

from typing import Final

from raftdoc.errors import InvalidCursor
from raftdoc.gateway.commands.batches import CursorDependencies, FindPageReader
from raftdoc.gateway.protocol.failures import QUERY_PLAN_KILLED, CommandRefused
from raftdoc.gateway.reads.cursors import CursorBatch
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import LIST_LIMIT_MAX, NS_PER_MS
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.paging import NO_LIMIT
from raftdoc.query.reads.requests import ReadRequest, resume_query_after

DEFAULT_AWAIT_MS: Final = 1000
"""How long a `getMore` without `maxTimeMS` waits."""
STOP_CHECK_INTERVAL_NS: Final = 250 * NS_PER_MS
"""How often a waiting cursor checks whether its client has disconnected or its node is stopping."""


class TailableBatchSource:
    def __init__(
        self,
        sources: CursorDependencies,
        run: FindPageReader,
        request: ReadRequest[FindQuery],
        limit: int,
        *,
        waits: bool,
    ) -> None:
        """If `waits` is true, a `getMore` that finds nothing waits for an insert."""
        self._database, self._converter, _ = sources
        self._run = run
        self._request = request
        self._left = limit or NO_LIMIT
        self._waits = waits

    async def fetch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        database, query = self._database, self._request.query
        command.is_feed = self._waits and command.name == "getMore"
        wait_ms = command.get_integer("maxTimeMS", 0) or DEFAULT_AWAIT_MS if command.is_feed else 0
        until_ns = database.now_ns() + wait_ms * NS_PER_MS
        query = query._replace(limit=min(size or LIST_LIMIT_MAX, self._left, LIST_LIMIT_MAX))
        while True:
            page = await self._read_page(command, query)
            if page is None:
                return CursorBatch([], is_last=True)
            now_ns, session = database.now_ns(), command.session
            is_leaving = session.is_gone or not session.may_wait or database.is_stopping
            if page.documents or page.after is None or now_ns >= until_ns or is_leaving:
                break
            query = resume_query_after(query, page.after)
            await database.await_change(command.request, min(until_ns, now_ns + STOP_CHECK_INTERVAL_NS))
            command.restart_timeout(database.now_ns())
            # The caller's privileges may have changed during the wait.
            await database.lookups.renew(command)
        documents = await self._converter.convert(page.documents, command.request.deadline_ns)
        self._left -= len(page.documents)
        if page.after is not None:
            self._request = self._request._replace(query=resume_query_after(query, page.after))
        return CursorBatch(documents, is_last=page.after is None or not self._left)

    async def _read_page(self, command: MongoCommand, query: FindQuery) -> FindResult | None:
        """Return the next page, or None if the collection did not exist when the cursor was opened."""
        command.request.report.indexes = command.request.report.oldest = ()
        try:
            page = await self._run(command, self._request._replace(query=query), None)
        except InvalidCursor:
            # The collection was replaced by another one with the same name.
            page = None
        if page is None and query.after is not None:
            raise CommandRefused("the collection of the cursor was dropped", QUERY_PLAN_KILLED)
        return page
