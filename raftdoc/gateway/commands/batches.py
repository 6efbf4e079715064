"""Produces the cursor batches of finds and pipelines. If a `fetch` fails, the next one returns the same batch.

A driver takes about as long to decode a large batch as the node takes to produce it. So the node prefetches the next
batch in the meantime. It uses the prefetched batch only if a fresh read would give the same result, because a batch
must reflect the writes that preceded its `getMore`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from raftdoc.access.caller import Caller, check_same_rights, has_same_rights
from raftdoc.database.database import Database
from raftdoc.database.reads.results import RENEW_INTERVAL_S
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.errors import InvalidCursor, NotFound, RaftdocError
from raftdoc.gateway.codec.converter import BsonBatchConverter
from raftdoc.gateway.codec.encoding import DocumentArray
from raftdoc.gateway.protocol.failures import CURSOR_NOT_FOUND, QUERY_PLAN_KILLED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import BATCH_BYTES, FIRST_PAGE_SIZE, CursorBatch, CursorRegistry
from raftdoc.gateway.reads.finds import find_paging
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import KIB, LIST_LIMIT_MAX, NS_PER_S
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.paging import NO_LIMIT, PageBookmark, Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await
from raftdoc.routing.requests import PastTime, RecentSnapshot, Request

PREFETCH_BYTES_RANGE: Final = range(64 * KIB, 2 * BATCH_BYTES)
"""The next batch is prefetched if the size of the current batch is in this range."""
PREFETCH_MEMORY_BYTES: Final = 4 * BATCH_BYTES
"""The estimated memory of a prefetched batch, which is held both as JSON and as BSON."""

FindPageReader = Callable[[MongoCommand, ReadRequest[FindQuery], Paging | None], Awaitable[FindResult | None]]
"""Reads one page of a find. Returns None if the collection does not exist."""


class CursorDependencies(NamedTuple):
    database: Database
    converter: BsonBatchConverter
    cursors: CursorRegistry


class _PreparedBatch(NamedTuple):
    page: FindResult
    documents: DocumentArray


class _Prefetch(NamedTuple):
    """A batch that is being prefetched, and that the driver has not requested yet."""

    task: asyncio.Future[_PreparedBatch | None]
    request: Request
    wanted: int


class FindBatchSource:
    """Produces the batches of a find, by continuing the query or by paging through a stored result."""

    def __init__(
        self,
        sources: CursorDependencies,
        run: FindPageReader,
        names: tuple[str, str],
        request: ReadRequest[FindQuery],
        limit: int,
        *,
        is_single: bool,
        started: MaybeAwaitable[FindResult | None] = None,
    ) -> None:
        """`names` is (database name, collection name).

        `started` is the first page, if the caller has already begun to read it.
        """
        self._started = started
        self._database, self._converter, self._cursors = sources
        self._run = run
        self._names = names
        self._request = request
        self.held_bytes = len(request.pending or b"")
        """The memory for the transaction's pending writes, of which each cursor holds its own copy."""
        self._left = limit or NO_LIMIT
        """How many documents the limit still allows."""
        self._is_single = is_single
        self._now_ms: int | None = None
        """The `$$NOW` of the first batch, reused for all batches.

        If the value advanced, a filter that uses it could miss documents between batches.
        """
        self._at: Snapshot | RecentSnapshot | PastTime = ()
        """The snapshot of the first batch, if it has one."""
        self._bookmark: PageBookmark | None = None
        self._ahead: _Prefetch | None = None
        self._reads_ahead = True
        """Set to False once a prefetched batch has been wasted."""

    async def fetch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        is_first = self._request.query.after is None
        self._now_ms = self._now_ms or command.request.now_ms or self._database.wall_ms()
        self._at = self._at or command.request.at
        command.request = request = command.request._replace(now_ms=self._now_ms, at=self._at)
        wanted = self._next_batch_size(size)
        prepared = None if self._ahead is None else await self._take_prefetched(self._ahead, request, wanted)
        prepared = prepared or await self._prepare_batch(command, wanted)
        if prepared is None:
            return CursorBatch([], is_last=True)
        page, documents = prepared
        self._left -= len(page.documents)
        if isinstance(page.rest, PageBookmark):
            self._bookmark = page.rest
        if page.after is None or self._left == 0 or self._is_single:
            return CursorBatch(documents, True, self.held_bytes)
        self._request = self._request._replace(query=requests.resume_query_after(self._request.query, page.after))
        if is_first or not self._can_prefetch(command, page):
            return CursorBatch(documents, False, self.held_bytes)
        ahead = command.with_request(command.request.fork())
        task = self._cursors.start_background_task(self._prefetch_batch(ahead, self._next_batch_size(size)))
        self._ahead = _Prefetch(task, ahead.request, self._next_batch_size(size))
        return CursorBatch(documents, False, PREFETCH_MEMORY_BYTES, let_go=self._cancel_prefetch)

    def close(self) -> None:
        if self._ahead is not None:
            self._cancel_prefetch()
        self._release_stored_result()

    def _next_batch_size(self, size: int | None) -> int:
        return min(size or LIST_LIMIT_MAX, self._left, LIST_LIMIT_MAX)

    async def _prepare_batch(self, command: MongoCommand, wanted: int) -> _PreparedBatch | None:
        """Read and encode the next batch without advancing the cursor.

        Return None if the collection does not exist.
        """
        page = await self._read_page(command, wanted)
        if page is None:
            return None
        try:
            return _PreparedBatch(page, await self._converter.convert(page.documents, command.request.deadline_ns))
        except BaseException:
            self._discard_page(page)
            raise

    def _discard_page(self, page: FindResult) -> None:
        """Release the stored result that was computed for a batch that will not be sent."""
        if self._bookmark is None:
            self._database.results.close(page.rest)

    def _release_stored_result(self) -> None:
        if self._bookmark is not None:
            self._database.results.close(self._bookmark)
            self._bookmark = None

    def _can_prefetch(self, command: MongoCommand, page: FindResult) -> bool:
        if (
            not self._reads_ahead
            or command.is_in_transaction
            or sum(map(len, page.documents)) not in PREFETCH_BYTES_RANGE
        ):
            return False
        # With several shards, no single read can show whether any of them has changed.
        record = self._database.record_of(self._names[0])
        return self._bookmark is not None or (record is not None and not record.parts)

    async def _prefetch_batch(self, command: MongoCommand, wanted: int) -> _PreparedBatch | None:
        try:
            return await self._prepare_batch(command, wanted)
        except RaftdocError:
            # The `getMore` tries again, and reports the error if it persists.
            return None

    async def _take_prefetched(self, ahead: _Prefetch, request: Request, wanted: int) -> _PreparedBatch | None:
        """Return the prefetched batch if it equals what `request` would read now, otherwise None."""
        try:
            if wanted == ahead.wanted and has_same_rights(request.caller, ahead.request.caller):
                prepared = await ahead.task
                if prepared is not None and await self._would_read_same_state(request, ahead.request):
                    self._ahead = None
                    return prepared
            return None
        finally:
            self._cancel_prefetch()

    async def _would_read_same_state(self, request: Request, earlier: Request) -> bool:
        """Return whether `request` would read the same state as `earlier`. A stored result never changes."""
        if self._bookmark is not None:
            request.report.group, request.report.indexes = earlier.report.group, earlier.report.indexes
            return True
        nothing = PreparedRead.from_request(requests.parse_get_many({"ids": []}), answers.make_get_many_work)
        try:
            await self._database.run_query(request, *self._names, nothing, max_time_ms=None)
        except NotFound:
            return False
        return bool(request.report.indexes) and request.report.indexes == earlier.report.indexes

    def _cancel_prefetch(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead is None:
            return
        self._reads_ahead = False
        task = ahead.task
        if not task.done():
            task.cancel()
        elif not task.cancelled() and task.exception() is None and (prepared := task.result()) is not None:
            self._discard_page(prepared.page)

    async def _read_page(self, command: MongoCommand, wanted: int) -> FindResult | None:
        if (started := self._started) is not None:
            self._started = None
            return await maybe_await(started)
        if self._bookmark is not None:
            kept = await self._database.results.try_read_page(
                command.request, self._bookmark, Paging(wanted, BATCH_BYTES)
            )
            if kept is not None:
                return kept
            self._release_stored_result()
        request, query = self._request, self._request.query
        if query.limit != wanted:
            request = request._replace(query=query._replace(limit=wanted))
        try:
            page = await self._run(command, request, find_paging(request.query, self._left, is_single=self._is_single))
        except InvalidCursor:
            # The collection was replaced by another one with the same name.
            page = None
        if page is None and query.after is not None:
            # Fail, because simply ending the cursor would look as if the client had read all documents.
            raise CommandRefused(f"collection dropped: {'.'.join(self._names)}", QUERY_PLAN_KILLED)
        return page


async def open_pipeline_cursor(
    sources: CursorDependencies,
    command: MongoCommand,
    collection: str,
    first: MaybeAwaitable[FindResult],
    size: int | None,
) -> Body:
    """Open a cursor on the result of a pipeline, given its first page. Return the response with the first batch."""
    made = PipelineBatchSource(sources, await maybe_await(first), command.request.caller)
    return await sources.cursors.open(
        command, command.namespace(collection), made.fetch, size, held_bytes=made.held_bytes, close=made.close
    )


class PipelineBatchSource:
    """Produces the batches of a pipeline: from the first page in memory, then from the stored result."""

    def __init__(self, sources: CursorDependencies, first: FindResult, reader: Caller | None) -> None:
        """`reader` is the caller that opened the cursor, with its privileges at that time."""
        self._database, self._converter, _ = sources
        self._reader = reader
        self._first = first
        self._documents = first.documents
        self._next = first.rest
        self._read_ns = self._database.now_ns()

    @property
    def held_bytes(self) -> int:
        return sum(map(len, self._documents))

    async def fetch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        if self._reader is not None:
            check_same_rights(command.request.caller, self._reader)
        if len(self._documents) < (size or 1) and self.held_bytes < BATCH_BYTES:
            await self._fill_buffer(command, FIRST_PAGE_SIZE)
        elif self._database.now_ns() - self._read_ns >= RENEW_INTERVAL_S * NS_PER_S:
            # Renew the stored result. A driver that reads small batches may take hours for one page, and the result
            # would expire in the meantime.
            await self._fill_buffer(command, Paging(1, 1))
        stop = byte_count = 0
        end = len(self._documents) if size is None else min(len(self._documents), size)
        while stop < end and byte_count < BATCH_BYTES:
            byte_count += len(self._documents[stop])
            stop += 1
        batch = await self._converter.convert(self._documents[:stop], command.request.deadline_ns)
        del self._documents[:stop]
        return CursorBatch(batch, not self._documents and self._next is None, self.held_bytes)

    def close(self) -> None:
        if self._first.rest is not None:
            self._database.results.close(self._first.rest)

    async def _fill_buffer(self, command: MongoCommand, paging: Paging) -> None:
        if not isinstance(self._next, PageBookmark):
            return
        try:
            page = await self._database.results.read_page(command.request, self._next, paging)
        except InvalidCursor as error:
            raise CommandRefused(error.detail, CURSOR_NOT_FOUND) from None
        self._documents += page.documents
        self._next, self._read_ns = page.rest, self._database.now_ns()
