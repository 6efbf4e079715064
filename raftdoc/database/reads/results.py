"""Retains the query results that this node has computed, until their readers have fetched all pages.

    answer = results.retain_remainder(request, answer)           on the computing node: a bookmark replaces the rest
    page = await results.read_page(request, bookmark, paging)    on any node
    results.close(bookmark)

A result reflects the state from which it was computed, and holds no snapshot. It belongs to one caller, with the rights
that the caller had then. It is not replicated. If it is lost, a find can continue from its last key, but a pipeline
cannot continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine, Set
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from raftdoc.access.caller import check_same_rights
from raftdoc.access.issuers import limit_for
from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.pinned_snapshots import PinnedState, try_get_plain_state
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.errors import AccessDenied, InvalidCursor, OverBudget, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import MIB, NS_PER_MS, NS_PER_S
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.query.context import QueryBudget
from raftdoc.query.reads.answers import FindResult, ReadStats, ReadWork
from raftdoc.query.reads.paging import NO_LIMIT, PageBookmark, Paging, RemainingRows, read_page
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.routing.fast_path import MaybeAwaitable, start_eagerly
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.attempts import should_try_next_node
from raftdoc.statemachine.database_machine import DatabaseMachine

ResultT = TypeVar("ResultT")

RESULTS_MAX: Final = 20_000
RENEW_INTERVAL_S: Final = 30
"""A reader that is still consuming an earlier page fetches more after this long, so that the result does not expire."""
IDLE_S_MAX: Final = 600 + RENEW_INTERVAL_S
LINGER_S: Final = 30
"""How long a result is retained after its last page was read, because a retry may request that page again."""
EVICTABLE_AFTER_S: Final = 10
"""If space is short, the result of a find is evicted after this long without a read."""
SWEEP_INTERVAL_S: Final = 5
CLOSE_TIMEOUT_S: Final = 5
STREAMING_PAGE_SIZE: Final = Paging(NO_LIMIT, 4 * MIB)
"""The page size for streaming a whole result to an internal consumer."""


@dataclass(slots=True)
class _RetainedResult:
    rest: RemainingRows
    request: Request
    """Records the caller, and the state from which the result was computed."""
    index_name: str | None
    kept_ns: int
    read_ns: int
    until_ns: int
    is_read_through: bool = False
    reader_count: int = 0
    """The number of page reads in progress. A thread may be using the file, so the last reader closes it."""


class QueryResultStore:
    def __init__(self, services: NodeServices, reads: DocumentReads, queries: QueryRunner) -> None:
        self._reads = reads
        self._me = services.node.node
        self._now_ns = services.node.clock.now_ns
        self._dispatcher = services.dispatcher
        self._queries = queries
        self._random = services.random
        self._kept: dict[int, _RetainedResult] = {}
        self._counts = SharedBudget()
        self._sweep: asyncio.TimerHandle | None = None
        self._closing: set[asyncio.Future[None]] = set()

    def __len__(self) -> int:
        return len(self._kept)

    # On the node that reads the result ------------------------------------------------------------

    async def read_page(self, request: Request, bookmark: PageBookmark, paging: Paging) -> FindResult:
        """Return the page that starts at a bookmark. Its `rest` is the next bookmark, or None at the end.

        Raises:
            InvalidCursor: the result is no longer available.
            AccessDenied: the result belongs to another caller, or the caller's rights have changed.
        """
        node, result, offset = bookmark
        try:
            return await self._dispatcher.dispatch_to_node(node, rpcs.RESULT_PAGE, request, result, offset, *paging[:2])
        except RaftdocError as error:
            if not should_try_next_node(error):
                raise
            raise InvalidCursor(
                f"node {node} has the result of the query, and is lost or cannot be reached: send the query again"
            ) from error

    async def try_read_page(self, request: Request, bookmark: PageBookmark, paging: Paging) -> FindResult | None:
        """Like `read_page`, but return None if the result is unavailable.

        The caller then reruns the find from its last key.
        """
        try:
            return await self.read_page(request, bookmark, paging)
        except (InvalidCursor, AccessDenied):
            return None

    async def iter_pages(self, request: Request, first: FindResult) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents of a whole result page by page, then close it. Raises the same errors as `read_page`."""
        page = first
        try:
            yield page.documents
            while isinstance(page.rest, PageBookmark):
                request.check_not_cancelled()
                page = await self.read_page(request.subrequest(), page.rest, STREAMING_PAGE_SIZE)
                yield page.documents
        finally:
            self.close(first.rest)

    def close(self, bookmark: RemainingRows | PageBookmark | None) -> None:
        """Release the result that a bookmark refers to, if any. A remote node is notified in the background."""
        if not isinstance(bookmark, PageBookmark):
            return
        if bookmark.node == self._me:
            self._evict(bookmark.result)
            return
        task = asyncio.ensure_future(self._close_remote(bookmark))
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def _close_remote(self, bookmark: PageBookmark) -> None:
        request = self._dispatcher.internal_request(self._now_ns() + CLOSE_TIMEOUT_S * NS_PER_S)
        # If the RPC fails, the result expires on its own.
        with suppress(RaftdocError):
            await self._dispatcher.dispatch_to_node(bookmark.node, rpcs.CLOSE_RESULT, request, bookmark.result)

    def pop_unread(self, bookmark: PageBookmark) -> RemainingRows | None:
        """Remove and return an unread result if this node has it. The caller must close its file."""
        kept = self._pop(bookmark.result) if bookmark.node == self._me else None
        return None if kept is None else kept.rest

    # On the node that retains the result ----------------------------------------------------------

    def query_fast_path(
        self, request: Request, database: str, collection: str, work: PreparedRead[ResultT], max_time_ms: int | None
    ) -> MaybeAwaitable[ResultT] | None:
        """Fast path of a query that is cheap enough for the event loop, on a leader with a lease.

        It skips the lookup of a node, a view and a collation, and runs the query's first slice without a task. Return
        None if the fast path does not apply. It also serves a snapshot that is pinned in an unsharded database.
        """
        if work.value.pending is not None or not work.can_run_inline:
            return None
        pinned = None
        if request.at and not (
            pinned := try_get_plain_state(request.at, [collection, *getattr(work.query, "joined", ())])
        ):
            return None
        if (machine := self._reads.try_get_leader_machine(request, database, collection, work)) is None:
            return None
        if pinned is not None:
            if pinned.replica.machine is not machine:
                return None
            request.report.indexes = ((pinned.replica.group, pinned.source.applied_index),)
        request.report.last_read = collection, work.value.body.get("pipeline")
        run: Any = self._queries.run if work.paging is None else self._run_and_retain
        return start_eagerly(
            run(request, database, collection, work, max_time_ms=max_time_ms, machine=pinned or machine)
        )

    def query_for_peer(self, request: Request, *arguments: Any) -> MaybeAwaitable[Any]:
        """Like `query_here`. On the fast path, the response leaves in the cycle in which the query has arrived."""
        started = self.query_fast_path(request, *arguments)
        return self.query_here(request, *arguments) if started is None else started

    def query_here(
        self, request: Request, database: str, collection: str, work: ReadWork[ResultT], max_time_ms: int | None
    ) -> Coroutine[Any, None, ResultT | FindResult]:
        """Run a query on the local replica. If the query is paged, retain the documents after the first page."""
        if isinstance(work, PreparedRead) and work.paging is not None:
            return self._run_and_retain(request, database, collection, work, max_time_ms=max_time_ms)
        return self._queries.run(request, database, collection, work, max_time_ms=max_time_ms)

    async def _run_and_retain(
        self,
        request: Request,
        database: str,
        collection: str,
        work: PreparedRead[FindResult],
        *,
        max_time_ms: int | None,
        machine: DatabaseMachine | PinnedState | None = None,
    ) -> FindResult:
        self.evict_if_full()
        answer = await self._queries.run(request, database, collection, work, max_time_ms=max_time_ms, machine=machine)
        return self.retain_remainder(request, answer)

    def retain_remainder(self, request: Request, answer: FindResult) -> FindResult:
        """Retain the rest of a response, taking ownership of its file. Return the response with a bookmark instead.

        Raises:
            OverBudget: the node retains too many results, and this one is from a pipeline.
        """
        if not isinstance(answer.rest, RemainingRows):
            return answer
        if answer.after is not None and not self._admits(request.user):
            # A find needs no retained result: it can continue from its last key.
            self._queries.close_files([answer.rest.spool.file])
            return answer._replace(rest=None)
        return answer._replace(rest=self.add_rows(request, answer.rest, answer.stats.index_name))

    def add_rows(
        self, request: Request, rest: RemainingRows, index_name: str | None = None, until_ns: int | None = None
    ) -> PageBookmark:
        """Retain rows for a request's caller. They are evicted at `until_ns` if they have not been read.

        Raises:
            OverBudget: the node retains too many results.
        """
        if not self._admits(request.user):
            self._queries.close_files([rest.spool.file])
            raise OverBudget(f"this node is at its limit of {RESULTS_MAX} results that are read in pages")
        state = Request(0, request.report._replace(work=None, last_read=None), caller=request.caller)
        # Use a random id, so that a bookmark from before a restart cannot refer to another result.
        result, now_ns = self._random.getrandbits(63), self._now_ns()
        self._kept[result] = _RetainedResult(
            rest, state, index_name, now_ns, now_ns, until_ns or now_ns + IDLE_S_MAX * NS_PER_S
        )
        self._counts.take(request.user, 1)
        self._schedule_sweep()
        return PageBookmark(self._me, result, 0)

    def _admits(self, user: str) -> bool:
        return self._counts.admits_user(user, 1, limit_for(user, RESULTS_MAX))

    def evict_if_full(self) -> None:
        """If space is short, evict the results that no reader depends on.

        Call this before a query that may need much space.
        """
        if len(self._kept) < RESULTS_MAX and not (self._kept and self._queries.spill.is_low_on_space()):
            return
        unused_ns = self._now_ns() - EVICTABLE_AFTER_S * NS_PER_S
        for result, kept in list(self._kept.items()):
            if kept.is_read_through or (kept.rest.epoch is not None and kept.read_ns < unused_ns):
                self._evict(result)

    def evict_files_of(self, groups: Set[GroupId]) -> None:
        """Evict the results that were read from these groups, and are in temporary files."""
        for result, kept in list(self._kept.items()):
            read = {kept.request.report.group, *dict(kept.request.report.indexes)}
            if kept.rest.spool.file.is_on_disk and not groups.isdisjoint(read):
                self._evict(result)

    def stop(self) -> None:
        """Release all results, because the node is stopping."""
        for pending in (self._sweep, *self._closing):
            if pending is not None:
                pending.cancel()
        for kept in map(self._pop, list(self._kept)):
            if kept is not None and not kept.reader_count:
                kept.rest.spool.file.close()

    async def read_page_here(
        self, request: Request, result: int, offset: int, limit: int, bytes_max: int
    ) -> FindResult:
        kept = self._kept.get(result)
        if kept is None or offset >= len(kept.rest.spool):
            raise InvalidCursor(
                f"node {self._me} no longer has the result of the query: it was not read for {IDLE_S_MAX} s, was read "
                "to its end, or the node has restarted. Send the query again"
            )
        check_same_rights(request.caller, kept.request.caller)
        rest, budget = kept.rest, QueryBudget(on_loop=not kept.rest.spool.file.is_on_disk)
        kept.reader_count += 1
        try:
            with closing(read_page(rest, offset, Paging(limit, bytes_max))) as steps:
                documents, after = await self._queries.run_steps(steps, budget, request.deadline_ns)
        finally:
            kept.reader_count -= 1
            if result not in self._kept and not kept.reader_count:
                self._queries.close_files([rest.spool.file])
        offset += len(documents)
        self._record_read(request, kept, is_last=offset == len(rest.spool))
        stats = ReadStats(0, 0, kept.index_name)
        if offset == len(rest.spool) and rest.is_end:
            return FindResult(documents, None, stats)
        return FindResult(documents, after, stats, PageBookmark(self._me, result, offset))

    def _record_read(self, request: Request, kept: _RetainedResult, *, is_last: bool) -> None:
        """Extend a retained result's lifetime, and report to the request the log indexes at which it was computed."""
        kept.read_ns, kept.is_read_through = self._now_ns(), is_last
        kept.until_ns = kept.read_ns + (LINGER_S if is_last else IDLE_S_MAX) * NS_PER_S
        state = kept.request.report
        # Safety: a transaction checks for changes since this state. If the result was read from several states, use the
        # oldest.
        request.report.group, request.report.indexes = state.group, state.oldest or state.indexes
        if state.staleness_ms is not None:
            request.report.staleness_ms = state.staleness_ms + (kept.read_ns - kept.kept_ns) // NS_PER_MS

    async def close_here(self, _request: Request, result: int) -> None:
        self._evict(result)

    def _pop(self, result: int) -> _RetainedResult | None:
        kept = self._kept.pop(result, None)
        if kept is not None:
            self._counts.release(kept.request.user, 1)
        return kept

    def _evict(self, result: int) -> None:
        kept = self._pop(result)
        if kept is not None and not kept.reader_count:
            self._queries.close_files([kept.rest.spool.file])

    def _schedule_sweep(self) -> None:
        if self._sweep is None and self._kept:
            self._sweep = asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._evict_expired)

    def _evict_expired(self) -> None:
        self._sweep, now_ns = None, self._now_ns()
        for result in [result for result, kept in self._kept.items() if kept.until_ns <= now_ns]:
            self._evict(result)
        # Writes may have filled the disk in the meantime.
        self.evict_if_full()
        self._schedule_sweep()
