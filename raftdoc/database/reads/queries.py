"""Runs queries: one read barrier, one snapshot, then time slices that alternate with other queries.

A brief query starts on the event loop. If it finishes within its first slice, it never waits.
Otherwise it joins a FIFO queue, from which one slice runs per event loop iteration. So a point read waits for at most
one slice, however many scans are running. A query whose individual steps may take longer than a slice runs in a thread
from the start. A brief query moves to a thread at its first large document. The slices of a heavy tenant wait
for its rounds instead: see `node.fairness`. A query that is about to read from a slow disk pauses for a prefetch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from traceback import clear_frames
from typing import Any, Final, TypeVar, TypeVarTuple

from raftdoc.auth.permissions import PermittedDocuments, row_filter_of
from raftdoc.cluster.diagnostics.index_uses import IndexUsageTracker
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.columns import ColumnarLibraryLoader
from raftdoc.database.reads.documents import DocumentReads, check_position_visible
from raftdoc.database.reads.earlier_states import RecentStateCache
from raftdoc.database.reads.memory_breaker import MemoryCircuitBreaker, may_use_much_memory
from raftdoc.database.reads.past import PastReads
from raftdoc.database.reads.pinned_snapshots import PINNED_BY_PREVIOUS_RELEASE, PinnedState
from raftdoc.database.reads.sole_shard import confine_joins, find_permitted_shard
from raftdoc.document import JsonValue, check_id, decode_id_key, format_id, id_key
from raftdoc.document.tagged import date_value
from raftdoc.errors import Compacted, DeadlineExceeded, DefaultCollation, DuplicateKey, Fatal, OnePartOnly, RaftdocError
from raftdoc.ids import GroupId, Index
from raftdoc.limits import GET_MANY_IDS_MAX, NS_PER_MS, NS_PER_US, SCAN_SLICE_MS
from raftdoc.node.tenants import charge_current_tenant, current_backlog
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.named import extract_listed_ids
from raftdoc.query.plans.cache import PlanCache, PlanReuse
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES, can_run_inline
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, ReadSteps, ReadWork
from raftdoc.query.reads.paging import RemainingRows
from raftdoc.query.reads.prepared import PreparedRead, ReadSpec, needs_default_collation
from raftdoc.query.reads.requests import GetManyQuery
from raftdoc.query.sharded.share import ShardResponse
from raftdoc.query.spill import RequestSpillFiles, SpillFile, SpillStore
from raftdoc.read_sets.dependencies import joined_collections, uses_synonyms
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.directory import database_machine
from raftdoc.routing.outcomes import error_for_item, error_from_code
from raftdoc.routing.requests import PastTime, RecentSnapshot, Request
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.changes.rewind import OldDocuments, WantedDocuments, select_old_documents
from raftdoc.statemachine.changes.undo import INLINE_RECORDS_MAX
from raftdoc.statemachine.commands import bulk_size, finish
from raftdoc.statemachine.commands.ops import decode
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.reader import DatabaseReader

ResultT = TypeVar("ResultT")
Ts = TypeVarTuple("Ts")
T = TypeVar("T")

SLICE_NS: Final = SCAN_SLICE_MS * NS_PER_MS
LONE_FIRST_SLICE_FACTOR: Final = 5
"""A first slice is this much longer if no other query is waiting. That is enough for a page of a hundred documents,
which then needs no task.
"""
ITERATION_OVERRUN_NS_MAX: Final = 20 * NS_PER_MS
"""How much the longer first slices may add to one event loop iteration, in which hundreds of queries can arrive."""
THREAD_SLICE_NS: Final = 20 * NS_PER_MS
"""The length of a slice in a thread. It can be longer, because only other queries wait for it."""
HEAVY_THREAD_SLICE_NS: Final = 4 * NS_PER_MS
"""The same for a heavy tenant. While its slice runs, every system call of the loop has to wait for the GIL."""
SEARCH_INDEX_POLL_S: Final = 0.01
"""How often a query polls whether the search index that it is waiting for has caught up."""
TRIAL_WRITE_MARKER: Final = b'"trial"'
"""Marks pending writes, as their `answer`, as a trial: if the last write has a duplicate key, the read ignores all of
them instead of failing.
"""


class QueryRunner:
    def __init__(
        self,
        services: NodeServices,
        reads: DocumentReads,
        index_uses: IndexUsageTracker,
        breaker: MemoryCircuitBreaker,
        spill: SpillStore,
        columns: ColumnarLibraryLoader,
    ) -> None:
        self.columns = columns
        self.spill = spill
        self.earlier_states = RecentStateCache(services.node)
        self.past = PastReads(services, self.run_steps)
        self._breaker = breaker
        self._directory = services.directory
        self._reads = reads
        self._replicas = services.node.replicas
        self._tenants = services.node.tenants
        self.index_uses = index_uses
        self._now_ns = services.node.clock.now_ns
        self._wall_ms = services.node.time_ms
        self._slice_lock = asyncio.Lock()
        self._overrun_ns = 0
        """The time by which the first slices of this event loop iteration have exceeded a slice."""
        self._beside = services.node.executors
        self._plan_cache = PlanCache(services.node.metrics.plans_reused, services.node.metrics.plans_chosen)
        self._fail = services.node.fail
        self._slices_beside = services.node.metrics.query_slices

    async def run(
        self,
        request: Request,
        database: str,
        collection: str,
        work: ReadWork[ResultT],
        *,
        max_time_ms: int | None,
        body: JsonValue = None,
        takes_default: bool = False,
        can_restart: bool = False,
        machine: DatabaseMachine | PinnedState | None = None,
    ) -> ResultT:
        """Run `work` against the current state of a collection, and return its result.

        The work reads one snapshot throughout. Cancellation stops the work at its next pause point. If the result has a
        `RemainingRows`, the caller must retain or close the temporary file of those rows.

        Two arguments are only for work that is not a `PreparedRead`. `body` is the request body, which decides whether
        the work is cheap enough to start on the event loop. `can_restart` means that the work has no side effects, so
        it may try a cached plan, and start again if that plan is slow.

        The fast path passes the `machine` from `DocumentReads.try_get_leader_machine`, and needs no task until the
        query first suspends.

        Raises:
            NotFound: the database or the collection does not exist.
            DeadlineExceeded: the request's deadline or `max_time_ms` passed.
            DefaultCollation: the collection has a default collation, and the read specifies none. Work other than a
                `PreparedRead` requests this check with `takes_default`.
            InvalidQuery, InvalidCursor: raised by the work.
        """
        started_ns, deadline_ns = self._now_ns(), request.deadline_ns
        deadline_ns = deadline_ns if max_time_ms is None else min(deadline_ns, started_ns + max_time_ms * NS_PER_MS)
        read, start, needs_time = (
            (work.value, work.work, work.may_read_time) if type(work) is PreparedRead else (None, work, True)
        )
        if machine is None:
            permitted, row_filter = await self._resolve_rights(request, database, collection, read, body)
            is_brief = permitted is request and _can_run_inline(work, body)
            reader = await self._open_reader(request, database, collection, work)
        else:
            permitted = request
            row_filter = None if request.caller is None else row_filter_of(request, database, collection)
            is_brief, reader = True, machine.open_reader(is_deferred=True)
        spill, route = RequestSpillFiles(self.spill, request.user), request.route
        budget = request.report.work = QueryBudget(on_loop=is_brief, spill=spill, joined_reads=request.joined_reads)
        now = date_value(request.now_ms or self._wall_ms()) if needs_time or row_filter is not None else None
        # The time is good enough as a seed: the random numbers have to be uniform, not unpredictable.
        context = EvaluationContext(now, {}, started_ns, reader, None, budget, [])
        try:
            if request.caller is not None:
                context.reader = PermittedDocuments(reader, permitted, database)
            budget.can_hold_much = read is not None and may_use_much_memory(read.kind, read.body)
            documents = reader.collection(collection, row_filter, taken_for=route and route.distribution)
            if documents.has_collation and (takes_default if read is None else needs_default_collation(*read[:2])):
                raise DefaultCollation.for_name(collection)
            how = partial(start, documents, context), read, budget, can_restart
            steps: ReadSteps[ResultT] = (
                self._start_read(*how)
                if route is None
                else self._start_in_shard(request, reader, collection, partial(self._start_read, *how))
            )
            answer = None
            try:
                answer = await self.run_steps(steps, budget, deadline_ns, request.cancellation, reader)
            finally:
                steps.close()
                self._record_usage(request, request.report.group, documents, budget, answer)
            if spill.files and isinstance(answer, FindResult) and isinstance(answer.rest, RemainingRows):
                spill.detach(answer.rest.spool.file)
            return answer
        except Fatal as error:
            # Safety: stop the node here. The caller may report the error for a single statement, and the node would
            # keep running.
            self._fail(error)
            raise
        except RaftdocError as error:
            # Otherwise the stages' frames would keep their data alive until the response is written.
            clear_frames(error.__traceback__)
            raise
        finally:
            reader.close()
            if context.held or spill.files:
                self._release(context, spill)

    async def _resolve_rights(
        self, request: Request, database: str, collection: str, read: ReadSpec | None, body: JsonValue
    ) -> tuple[Request, Filter | None]:
        """Return the request to run the query with, and the filter that limits it to the documents the caller may read.

        If the query reads the chunks of stored files, the returned request also lists the files that the caller may
        read.
        """
        if request.caller is None:
            return request, None
        asked, pending = ({"filter": body}, None) if read is None else (read.body, read.pending)
        permitted = await self._reads.chunk_access.for_query(request, database, collection, asked, [pending])
        if permitted is request:
            return request, row_filter_of(request, database, collection)
        # After a lookup of files, the row filter can be long.
        return permitted, await self.run_in_thread(row_filter_of, permitted, database, collection)

    def _release(self, context: EvaluationContext, spill: RequestSpillFiles) -> None:
        # Freeing takes less time than building did, so a short query's data needs no thread.
        if context.held and not _is_in_first_slice(context.budget):
            self._free_in_background(context.held)
        self.close_files(spill.files)

    def _start_in_shard(
        self,
        request: Request,
        reader: DatabaseReader,
        collection: str,
        start: Callable[[], ReadSteps[ResultT]],
    ) -> ReadSteps[ResultT]:
        """Start a query that this shard runs alone. Raise OnePartOnly if it turns out to need other shards."""
        route, shard = request.route, request.shard
        assert route is not None, collection
        assert shard is not None, collection
        reader.check_readable(collection)
        if route.collection_id and route.collection_id != reader.collection_ids()[collection]:
            raise OnePartOnly(f"{collection} was replaced after the shard was chosen")
        if not (route.joins_in_shard or route.is_by_rights):
            return start()
        record = self._directory.owning_database(shard)
        # Safety: this node may know newer rights than the one that has chosen the shard.
        if record is None or (
            route.is_by_rights and find_permitted_shard(request, record, collection, route.distribution) != shard
        ):
            raise OnePartOnly(f"the caller may read documents of {collection} in other shards")
        return confine_joins(start, request, reader, record) if route.joins_in_shard else start()

    def _start_read(
        self,
        start: Callable[[], ReadSteps[ResultT]],
        read: ReadSpec | None,
        budget: QueryBudget,
        can_restart: bool = False,
    ) -> ReadSteps[ResultT]:
        """Call `start`, after giving `budget` access to the columnar library and the node's plan cache.

        If a cached plan turns out to do too much work, `start` is called again with a new plan. Such a restart is
        allowed only for a read request (`read` is not None), or if `can_restart` is set.
        """
        budget.columns = self.columns.columns
        if read is None and not can_restart:
            budget.plans = PlanReuse(self._plan_cache, allows_trials=False)
        elif read is None or "max_docs_examined" not in read.body:
            # A read with `max_docs_examined` bypasses the plan cache, because a cached plan must not affect whether the
            # read exceeds that limit. An explain must describe a fresh plan, so the last argument (`only_looks`) makes
            # it always run the planner.
            reuse = budget.plans = PlanReuse(self._plan_cache, True, read is not None and read.kind == "explain")
            return reuse.replan_if_misjudged(start, budget)
        return start()

    async def run_share(
        self,
        request: Request,
        group: GroupId,
        documents: DocumentReader,
        start: Callable[[], ReadSteps[ResultT]],
        read: ReadSpec,
        budget: QueryBudget,
    ) -> ResultT:
        """Run one shard's part of a query, and record its usage. The caller opens and closes the reader."""
        share = None
        try:
            with closing(self._start_read(start, read, budget)) as steps:
                share = await self.run_steps(steps, budget, request.deadline_ns, request.cancellation)
                return share
        finally:
            self._record_usage(request, group, documents, budget, share)

    def _record_usage(
        self, request: Request, group: GroupId | None, documents: DocumentReader, budget: QueryBudget, result: object
    ) -> None:
        """Record a query's run time, examined documents and index use. `result` is None if the query failed."""
        if group is None:
            return
        if (replica := self._replicas.get(group)) is not None:
            replica.served_us += budget.spent_ns // NS_PER_US
        if budget.costs is not None:
            count = budget.costs.documents_examined
        else:
            # A read by ids has no plan and so no `budget.costs`. Take the count from its result instead.
            count = result.stats.documents_examined if isinstance(result, FindResult | ShardResponse) else 0
        self._tenants.count_documents(group, request.caller, count + budget.joined_count)
        if result is not None:
            self.index_uses.record_query(group, documents, budget)

    async def _open_reader(
        self, request: Request, database: str, collection: str, work: ReadWork[Any]
    ) -> DatabaseReader:
        """Return a reader for the state that a query sees. The caller must close it, and pin it before an `await`."""
        pending = work.value.pending if isinstance(work, PreparedRead) else None
        numbers = None if request.route is None else request.route.pending_numbers
        if request.at:
            assert isinstance(work, PreparedRead), work
            wanted = documents_needed_by(request, collection, work.value.body, work.query)
            with_synonyms = uses_synonyms(work.value.body.get("pipeline"))
            return await self.open_snapshot_reader(
                request, database, wanted, pending, numbers, with_synonyms=with_synonyms
            )
        if pending is None:
            return await self._reads.pin_view(request, database, _open_unpinned)
        command = await self._reads.chunk_access.authorize_pending(request, database, pending)
        draft = await self._reads.pin_view(request, database, DatabaseMachine.open_draft)
        return await self.apply_pending_writes(draft, pending, command, numbers)

    @contextmanager
    def open_spill(self, user: str) -> Iterator[RequestSpillFiles]:
        """Yield the temporary files of one request, and close them when the block exits."""
        spill = RequestSpillFiles(self.spill, user)
        try:
            yield spill
        finally:
            self.close_files(spill.files)

    def close_files(self, files: list[SpillFile]) -> None:
        """Close temporary files and clear the list.

        Files on disk are closed in a thread, as the OS frees every page.
        """
        while files:
            file = files.pop()
            if not file.is_on_disk:
                file.close()
                continue
            with suppress(RuntimeError):  # The node is shutting down.
                self._beside.run_query(file.close)

    def _free_in_background(self, held: list[Any]) -> None:
        """Free a query's intermediate data in a thread, without waiting. Other threads can run between the objects."""
        with suppress(RuntimeError):  # The node is shutting down.
            self._beside.run_query(free_incrementally, held)

    async def open_snapshot_reader(
        self,
        request: Request,
        database: str,
        wanted: WantedDocuments,
        pending: bytes | None,
        numbers: Sequence[int] | None = None,
        *,
        with_synonyms: bool = False,
    ) -> DatabaseReader:
        """Return a reader that sees the wanted documents as of the request's snapshot. See also `apply_pending_writes`.

        `with_synonyms` adds the synonym collections of their search indexes.

        Raises:
            Compacted: that state can no longer be reconstructed.
        """
        command = (
            b"" if pending is None else await self._reads.chunk_access.authorize_pending(request, database, pending)
        )
        if pending is not None:
            # Rewind the written collections completely, because any of their documents may have the unique value of a
            # write.
            wanted = {**wanted, **dict.fromkeys(bulk_size(pending)[0])}
        replica, index = await self._reads.wait_for_snapshot(request, database)
        if with_synonyms:
            wanted = {**wanted, **dict.fromkeys(database_machine(replica).synonym_collections_of(wanted))}
        old = select_old = None
        if isinstance(at := request.at, RecentSnapshot):
            source = self.earlier_states.find_source(at, replica, wanted)
            records = source.list_undo_records(index)
            select_old = partial(select_old_documents, records, wanted, at.commits)
            old = select_old() if len(records) <= INLINE_RECORDS_MAX else None
            commits = [
                id
                for id, locks in source.prepared.items()
                if id in at.commits and any(name in wanted for name, _ in locks.documents)
            ]
            if old == {} and not commits and pending is None:
                return source.open_reader()
            draft = source.open_draft()
        elif isinstance(at, PastTime):
            (draft, old), commits = await self.past.open_draft(request, replica, at.time, wanted), []
        elif PINNED_BY_PREVIOUS_RELEASE in at:
            raise Compacted(0, 0, "the snapshot is pinned on another node")
        else:
            check_position_visible(request, database, replica, entry_end_position(index))
            draft, commits = self.earlier_states.create_draft(replica, index, wanted), []
        try:
            if not isinstance(at, RecentSnapshot | PastTime) and draft.is_renaming_to(wanted):
                raise Compacted(0, 0, "a collection was being renamed at the snapshot")
            if old is None and select_old is not None:
                old = await self.run_in_thread(select_old)
            await self._rewind(draft, index, wanted, old)
            for id in commits:
                await self.apply_to_draft(draft, finish(id, is_committed=True))
        except BaseException:
            draft.close()
            raise
        if pending is not None:
            return await self.apply_pending_writes(draft, pending, command, numbers)
        # Safety: mark the reader as provisional only if the draft was rewound with the change log. A provisional reader
        # does not report the collection's epoch, which later pages and the merge of shard results need in order to
        # notice that the collection was replaced.
        return draft.reader(is_provisional=old is None and draft.applied_index != index)

    async def _rewind(self, draft: Draft, index: Index, wanted: WantedDocuments, old: OldDocuments | None) -> None:
        """Restore the `old` documents in a draft. If `old` is None, rewind to `index` with the change log."""
        if old is None and not draft.rewind_inline(index, wanted):
            await self.run_in_thread(draft.rewind, index, wanted)
        elif old and not draft.restore_inline(old):
            await self.run_in_thread(draft.restore, old)

    async def apply_pending_writes(
        self, draft: Draft, pending: bytes, command: bytes, numbers: Sequence[int] | None = None
    ) -> DatabaseReader:
        """Apply a transaction's pending writes to a private draft, by running `command`, and return a reader for it.

        In a shard, `numbers` maps this shard's writes to their positions among the writes of all shards.

        Raises:
            RaftdocError: a write is rejected, with the same error as the transaction would get.
        """
        try:
            draft.creates_collections = numbers is not None
            outcome = await self.apply_to_draft(draft, command)
            if not outcome.is_ok and not _is_failed_trial(pending, outcome):
                raise _pending_writes_error(pending, outcome, numbers)
            return draft.reader()
        except BaseException:
            draft.close()
            raise

    async def apply_to_draft(self, draft: Draft, command: bytes) -> Outcome:
        """Return the outcome that a command would have. It is computed in a thread unless the command is brief."""
        outcome = draft.apply_inline(command)
        return await self.run_in_thread(draft.apply_command, command) if outcome is None else outcome

    def run_in_thread(self, work: Callable[[*Ts], T], *args: *Ts) -> Awaitable[T]:
        """Run `work` in a thread and return its result. No other code may use its objects in the meantime."""
        self._slices_beside.value += 1
        return wait_despite_cancellation(self._beside.run_query(work, *args))

    async def run_in_thread_if_large(
        self, byte_count: int, work: Callable[[*Ts], T], *args: *Ts, is_brief: bool = True
    ) -> T:
        """Run `work` and return its result. Use a thread if `byte_count`, the size of its document, is large.

        Work that is not brief, such as a user's expression, runs in a thread regardless of size.
        """
        return work(*args) if is_brief and byte_count <= LARGE_DOCUMENT_BYTES else await self.run_in_thread(work, *args)

    async def run_steps(
        self,
        steps: Iterator[ResultT | None],
        budget: QueryBudget,
        deadline_ns: int,
        cancellation: Cancellation | None = None,
        reader: DatabaseReader | None = None,
    ) -> ResultT:
        """Run the steps until they yield a result: inline if they are brief, otherwise in time slices.

        If a write needs the result, `cancellation` is that write's cancellation. `reader` may be a deferred reader,
        which has no engine snapshot yet. This method pins it before the first `await`.

        Raises:
            DeadlineExceeded: the deadline passed.
            QueryOverBudget: the node is running out of memory.
            Cancelled: the write was cancelled.
        """
        if (answer := self._run_first_slice(steps, budget, deadline_ns)) is not None:
            return answer
        if reader is not None:
            reader.pin()
            # Suspend once before taking any lock. If the query was started eagerly, it resumes only when its caller
            # awaits it, and a lock taken now would block other queries until then.
            await asyncio.sleep(0)
        return await self._run_remaining_slices(steps, budget, deadline_ns, cancellation)

    def _run_first_slice(
        self, steps: Iterator[ResultT | None], budget: QueryBudget, deadline_ns: int
    ) -> ResultT | None:
        """Run a query's first time slice inline. Return the result, or None if the query needs more slices.

        Nothing runs if the query needs a thread, or if its tenant has used up its time credit.
        """
        backlog, before_ns = current_backlog(), budget.spent_ns
        if not budget.on_loop or (backlog is not None and backlog.credit_ns <= 0):
            return None
        answer = self._run_slice(steps, budget, deadline_ns, SLICE_NS, is_first=True)
        if answer is None and backlog is None and self._may_extend_first_slice(budget):
            more_ns = LONE_FIRST_SLICE_FACTOR * SLICE_NS - (budget.spent_ns - before_ns)
            answer = self._run_slice(steps, budget, deadline_ns, more_ns, is_first=True) if more_ns > 0 else None
        if (overrun_ns := budget.spent_ns - before_ns - SLICE_NS) > 0:
            if not self._overrun_ns:
                asyncio.get_running_loop().call_soon(self._reset_overrun)
            self._overrun_ns += overrun_ns
        return answer

    def _may_extend_first_slice(self, budget: QueryBudget) -> bool:
        """Return whether a query has paused only because its time was up, and no other query is waiting."""
        has_only_run_out = budget.on_loop and not budget.is_waiting and not budget.uncached
        return has_only_run_out and not self._slice_lock.locked() and self._overrun_ns < ITERATION_OVERRUN_NS_MAX

    def _reset_overrun(self) -> None:
        self._overrun_ns = 0

    async def _run_remaining_slices(
        self, steps: Iterator[ResultT | None], budget: QueryBudget, deadline_ns: int, cancellation: Cancellation | None
    ) -> ResultT:
        answer: ResultT | None = None
        while answer is None:
            if cancellation is not None:
                cancellation.raise_if_cancelled()
            if budget.is_waiting:
                budget.is_waiting = False
                await asyncio.sleep(SEARCH_INDEX_POLL_S)
            uncached, budget.uncached = budget.uncached, None
            if uncached is not None:
                await self._beside.prefetch(uncached)
            backlog = current_backlog()
            if not budget.on_loop:
                self._slices_beside.value += 1
                slice_ns = THREAD_SLICE_NS if backlog is None else HEAVY_THREAD_SLICE_NS
                answer = await wait_despite_cancellation(
                    self._beside.run_query(self._run_slice, steps, budget, deadline_ns, slice_ns)
                )
            elif backlog is not None:
                # A query that has not started is probably short, so several of them may share a round.
                await backlog.wait(SLICE_NS if budget.spent_ns else SLICE_NS // 4)
                answer = self._run_slice(steps, budget, deadline_ns, SLICE_NS)
            elif uncached is not None and _is_in_first_slice(budget):
                # The prefetch has only interrupted the first slice, so the query does not queue behind long ones yet.
                answer = self._run_slice(steps, budget, deadline_ns, SLICE_NS, is_first=True)
            else:
                async with self._slice_lock:
                    # Hold the lock for one event loop iteration, so that only one slice runs per iteration.
                    await asyncio.sleep(0)
                    answer = self._run_slice(steps, budget, deadline_ns, SLICE_NS)
        return answer

    def _run_slice(
        self,
        steps: Iterator[ResultT | None],
        budget: QueryBudget,
        deadline_ns: int,
        slice_ns: int,
        *,
        is_first: bool = False,
    ) -> ResultT | None:
        """Run until there is a result, the slice has ended, or the next step is too slow for the event loop.

        Raises:
            DeadlineExceeded: the deadline passed.
            QueryOverBudget: the node is running out of memory.
        """
        begins_on_loop = budget.on_loop
        started_ns = self._now_ns()
        # Most brief queries end in their first slice. It is too short to take much memory, so it is not measured.
        if not is_first:
            self._breaker.check(budget, started_ns)
        stop_ns = started_ns + slice_ns
        try:
            for step in steps:
                if step is not None:
                    return step
                now_ns = self._now_ns()
                if now_ns >= deadline_ns:
                    raise DeadlineExceeded("the query took longer than its deadline allows")
                if now_ns >= stop_ns or budget.on_loop is not begins_on_loop or budget.is_waiting or budget.uncached:
                    return None
        finally:
            spent_ns = self._now_ns() - started_ns
            budget.spent_ns += spent_ns
            if begins_on_loop:
                charge_current_tenant(spent_ns)
        raise AssertionError("work ended without an answer")


def _open_unpinned(machine: DatabaseMachine) -> DatabaseReader:
    """Open a reader for `pin_view`, and defer its engine snapshot if possible.

    If the group has prepared transactions, `pin_view` may await their outcomes, so the snapshot is taken immediately.
    """
    return machine.open_reader(is_deferred=not machine.has_locks)


def _can_run_inline(work: ReadWork[Any], body: JsonValue) -> bool:
    return work.can_run_inline if isinstance(work, PreparedRead) else can_run_inline(body)


def _is_in_first_slice(budget: QueryBudget) -> bool:
    """Return whether a query has run on the event loop, and for no longer than the longest first slice."""
    return budget.on_loop and budget.spent_ns < LONE_FIRST_SLICE_FACTOR * SLICE_NS


def documents_needed_by(request: Request, collection: str, body: Mapping[str, Any], query: object) -> WantedDocuments:
    """Return the documents that a query may read."""
    if isinstance(query, GetManyQuery):
        return {collection: frozenset(query.keys)}
    stages, id_keys = body.get("pipeline"), None
    # If the filter of a read at a past time lists ids, restore the old versions of only those documents. (A recent
    # snapshot has too few changes for this to pay off.) There are two exceptions. A collation could match other ids. A
    # hint could name a unique index, in which restoring only some documents could cause duplicates.
    if isinstance(request.at, PastTime) and body.get("collation") is None and body.get("hint") is None:
        ids = extract_listed_ids(stages[0].get("$match") if stages else body.get("filter"), "_id", GET_MANY_IDS_MAX)
        id_keys = None if ids is None else {id_key(check_id(id)) for id in ids}
    return {collection: id_keys} | dict.fromkeys(joined_collections(stages))


def free_incrementally(held: list[Any]) -> None:
    """Free a query's intermediate data one object at a time, each group before its documents."""
    held.reverse()
    while held:
        held.pop()


def _is_failed_trial(pending: bytes, outcome: Outcome) -> bool:
    fields = decode(pending)
    if fields.answer != TRIAL_WRITE_MARKER or outcome.code != DuplicateKey.code:
        return False
    return bool(outcome.data["position"] == len(fields.writes) - 1)


def rejected_write_position(error: RaftdocError) -> int | None:
    """Return the position of the pending write that an error rejects, or None if the error is about something else."""
    position = (error.pointer or "").removeprefix("/pending/").partition("/")[0]
    return int(position) if position.isdecimal() else None


def _pending_writes_error(pending: bytes, outcome: Outcome, numbers: Sequence[int] | None) -> RaftdocError:
    """Return the error for a read whose pending writes cannot be applied."""
    position = outcome.data.get("position") if isinstance(outcome.data, dict) else None
    if position is None:
        return error_from_code(outcome.code, {}, outcome.data)
    fields = decode(pending)
    collection, step = fields.writes[position]
    names = {"collection": fields.collections[collection], "document": format_id(decode_id_key(step[1]))}
    position = position if numbers is None else numbers[position]
    error = error_for_item(outcome, "pending write", position, names)
    error.pointer = f"/pending/{position}"
    return error
