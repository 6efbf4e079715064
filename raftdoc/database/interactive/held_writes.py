"""Runs a write statement in a transaction: finds its documents, computes their new versions, and buffers the writes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, chain
from operator import attrgetter
from typing import Final

from raftdoc.database.chunk_access import READ_AND_WRITE
from raftdoc.database.interactive.aborts import WriteConflict
from raftdoc.database.interactive.changes import (
    BufferedStatement,
    FoundDocuments,
    build_plans,
    compute_statements,
    make_shared_search,
)
from raftdoc.database.interactive.pending import TransactionQueryState, TransactionReader
from raftdoc.database.interactive.runs import renew_snapshot
from raftdoc.database.interactive.transaction import InteractiveTransaction, UncheckedAccesses, drop_read_barriers
from raftdoc.database.interactive.write_checks import RejectedWrite, WriteChecks
from raftdoc.database.interactive.write_conflicts import check_conflicts
from raftdoc.database.interactive.write_set import BufferedWrite, WriteSet
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec, is_slow_to_parse
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import DocumentStore, check_document_writable
from raftdoc.database.updates.updates import restrict_spec_to_rights
from raftdoc.errors import AccessDenied, DuplicateKey, InvalidCursor, InvalidRequest, NotFound, RaftdocError, TooLarge
from raftdoc.levels import Feature
from raftdoc.limits import LIST_BYTES_MAX, LIST_LIMIT_MAX, MIB
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest
from raftdoc.routing.requests import Request
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

BATCH_STATEMENTS_MAX: Final = 32
"""How many statements of a bulk share one search. Each tests all documents that the search has found."""
BATCH_BYTES_MAX: Final = 8 * LARGE_DOCUMENT_BYTES
"""The size limit for the documents that one query fetches for a batch of statements.

The statements' filters are evaluated on these documents on the event loop, which takes about 1 ms at this size.
"""
CHUNK_WRITES: Final = 500
"""A statement's writes are validated and buffered in chunks of this size, yielding to the event loop in between."""
STATEMENTS_PER_CONFLICT_CHECK: Final = 256
"""A command checks for conflicts after this many statements, and at its end.

Each check may take round trips to a leader.
"""


class StatementBuffer:
    """Buffers the writes of one statement. `bytes_max` limits the size of a document."""

    def __init__(
        self,
        database: DocumentStore,
        parser: InputParser,
        bytes_max: int,
        transaction: InteractiveTransaction,
        request: Request,
        collection: str,
    ) -> None:
        self._database, self._transaction, self._request, self._collection = database, transaction, request, collection
        self._pending = TransactionReader(database, bytes_max, transaction)
        self._checks = partial(WriteChecks, database, parser, self._pending, transaction, request)

    async def buffer_inserts(self, items: Mapping[int, BulkItem]) -> dict[int, RaftdocError]:
        """Buffer inserts. If one fails, return a dict that maps its position to its error; otherwise {}."""
        await self._begin_statement()
        LARGE_LIMITS.check_counts(0, len(self._transaction.writes) + len(items))
        writes = map(BufferedWrite.for_insert, items.values())
        rejected = await self._buffer_writes(writes)
        return {} if rejected is None else {[*items][rejected.position]: rejected.error}

    async def buffer_change(self, wanted: UpdateSpec) -> FilterUpdateResult:
        """Buffer an update or a delete of the documents that match now, and return its result.

        Some of the `following` statements are buffered with it. One that would fail is left to the next call.

        Raises:
            RaftdocError: the write would fail.
        """
        transaction = self._transaction
        is_first_statement = transaction.is_snapshot_unused
        await self._begin_statement()
        if wanted.following and (unchecked := transaction.unchecked) and unchecked.statement_count > 1:
            await yield_to_others()
        try:
            return await self._compute_and_buffer(wanted)
        except WriteConflict:
            if not (is_first_statement and transaction.failed_checks) or transaction.writes:
                raise
        # A document has changed since the snapshot, but the client has not seen any data from that snapshot yet. So
        # retry the statement on a new snapshot. The transaction keeps the locks that it has just taken.
        await renew_snapshot(self._database, transaction, self._request)
        return await self._compute_and_buffer(wanted)

    async def _compute_and_buffer(self, wanted: UpdateSpec) -> FilterUpdateResult:
        plans = await self._build_plans(wanted)
        may_store_time = wanted.may_store_time or any(map(attrgetter("may_store_time"), wanted.following))
        if may_store_time and self._database.level >= Feature.STATEMENT_TIMES:
            self._transaction.record_time(plans[0].now_ms)
        computed: list[BufferedStatement] = []
        if len(plans) > 1:
            # An error of the shared search may belong to any of the statements.
            with suppress(InvalidRequest):
                computed = await self._compute(plans)
        computed = computed or await self._compute(plans[:1])
        if self._request.caller is not None:
            await self._drop_denied_statements([wanted, *wanted.following], computed)
        writes = [write for statement in computed for write in statement.writes]
        if (rejected := await self._buffer_writes(writes)) is not None:
            ends = accumulate([len(statement.writes) for statement in computed])
            if not (valid_count := bisect_right([*ends], rejected.position)):
                if isinstance(rejected.error, DuplicateKey) and (id := computed[0].result.upserted_id) is not None:
                    names = self._transaction.database, self._collection
                    await check_document_writable(self._database, self._request, *names, id)
                raise rejected.error
            del computed[valid_count:]
        first, *following = [statement.result for statement in computed]
        first.following = following
        return first

    async def _drop_denied_statements(self, specs: Sequence[UpdateSpec], computed: list[BufferedStatement]) -> None:
        """Cut off `computed` at the first statement that is denied although it writes nothing.

        Such a statement selects a document by id and leaves it unchanged, but the caller has no right to write that
        document.

        Raises:
            AccessDenied: the first statement is such a statement.
        """
        names = self._transaction.database, self._collection
        for position, (spec, statement) in enumerate(zip(specs, computed, strict=False)):
            if statement.result.matched and not statement.writes and (id := spec.single_target_id) is not None:
                try:
                    await check_document_writable(self._database, self._request, *names, id)
                except AccessDenied:
                    if not position:
                        raise
                    del computed[position:]
                    return

    async def _build_plans(self, wanted: UpdateSpec) -> list[UpdatePlan]:
        specs, database = [wanted, *wanted.following[: BATCH_STATEMENTS_MAX - 1]], self._database
        if wanted.uses_default_collation and (
            default := await self._pending.default_collation(self._request, self._collection)
        ):
            specs = [wanted._replace(collation=default)]
        if self._request.caller is not None:
            offered, specs = specs, [await self._restrict_to_rights(specs[0])]
            with suppress(AccessDenied, InvalidRequest):
                for spec in offered[1:]:
                    specs.append(await self._restrict_to_rights(spec))
        now_ms = self._request.now_ms or database.wall_ms()
        if is_slow_to_parse(specs):
            return await database.aside_if_large(0, build_plans, specs, now_ms, database.now_ns(), is_brief=False)
        return build_plans(specs, now_ms, database.now_ns())

    async def _restrict_to_rights(self, wanted: UpdateSpec) -> UpdateSpec:
        names = self._transaction.database, self._collection
        permitted = await self._database.chunk_access.for_filter(self._request, *names, wanted.filter, READ_AND_WRITE)
        return restrict_spec_to_rights(permitted, *names, wanted)

    async def _compute(self, plans: Sequence[UpdatePlan]) -> list[BufferedStatement]:
        """Find the documents of statements, and compute the effects of the first ones. See `compute_statements`."""
        found = await self._find_by_keys(plans)
        if found is None:
            found = await self._search(plans)
        on_loop, room = True, LARGE_DOCUMENT_BYTES - max(map(len, found), default=0)
        for plan in plans:
            is_cheap = plan.is_change_cheap if plan.only_id_key else plan.is_entirely_cheap
            on_loop &= is_cheap and plan.estimated_growth_bytes <= room
        steps, request = compute_statements(plans, found, len(self._transaction.writes)), self._request
        if on_loop and len(plans) == 1 and len(found) <= 1:
            # Fast path: a single document takes one step, so it needs no time slicing.
            return next(filter(None, steps))
        budget = QueryBudget(on_loop=on_loop)
        return await self._database.finish_steps(steps, budget, request.deadline_ns, cancellation=request.cancellation)

    async def _find_by_keys(self, plans: Sequence[UpdatePlan]) -> FoundDocuments | None:
        """Return the documents of statements that each name an id or a unique key, or None if a search is needed."""
        transaction, collection = self._transaction, self._collection
        matches: list[list[bytes]] = []
        byte_count = 0
        for plan in plans:
            spec, filter = plan.spec, None if plan.only_id_key else plan.filter
            if filter is None:
                id = spec.single_target_id
            elif plan.is_filter_cheap:
                takes_any = not spec.multi and plan.sort is None
                id = self._pending.find_key(collection, filter, takes_any=takes_any)
            else:
                return None
            if id is None:
                return None
            request = self._create_read_request()
            if (texts := await self._pending.find_by_id(request, collection, id, filter)) is None:
                return None
            matches.append(texts)
            if len(plans) > 1 and (byte_count := byte_count + sum(map(len, texts))) > BATCH_BYTES_MAX:
                raise TooLarge("what a batch of statements reads", limit=BATCH_BYTES_MAX)
            if not transaction.snapshot:
                transaction.record_reached(request.report.indexes)
        found = FoundDocuments(chain.from_iterable(matches))
        found.by_statement = matches
        return found

    def _create_read_request(self) -> Request:
        """Return the request to use for one read.

        If the transaction has no snapshot, each read gets its own subrequest, which records the log indexes at which
        that read was served.
        """
        return self._request if self._transaction.snapshot else self._request.subrequest()

    async def _begin_statement(self) -> None:
        """Start a statement, periodically checking for conflicts. The dispatcher does the final check."""
        transaction, request = self._transaction, self._request
        transaction.is_snapshot_unused = False
        if (phase := transaction.read_phase) is not None:
            transaction.read_phase = None
            if phase.is_outdated:
                raise WriteConflict("documents that the transaction has read have changed since")
        if transaction.unchecked is not None and transaction.unchecked.statement_count >= STATEMENTS_PER_CONFLICT_CHECK:
            await check_conflicts(self._database, transaction, request)
            drop_read_barriers(request)
        if transaction.unchecked is None:
            transaction.unchecked = UncheckedAccesses()
        transaction.unchecked.statement_count += 1

    async def _build_read(self, plans: Sequence[UpdatePlan], limit: int, bytes_max: int) -> ReadRequest[FindQuery]:
        """Return the request for the first page of the documents that match any of the `plans`."""
        limit, bytes_max = min(limit, LIST_LIMIT_MAX), min(bytes_max, LIST_BYTES_MAX)
        body = plans[0].to_find_body() | {"limit": limit}
        if len(plans) > 1:
            body["filter"] = {"$or": [plan.normal_filter for plan in plans]}
        elif (query := plans[0].to_find_query(limit, bytes_max)) is not None:
            return ReadRequest(query, kind="find", body=body)
        parse = partial(requests.parse_find, body, bytes_max=bytes_max, is_last_page=limit == 1)
        return await self._database.aside_if_large(
            0, parse, is_brief=not is_slow_to_parse([plan.spec for plan in plans])
        )

    async def _search(self, plans: Sequence[UpdatePlan]) -> FoundDocuments:
        """Return the targets of one statement, or all matches of several, as the transaction sees them.

        Raises:
            TooLarge: the documents exceed the limits of a transaction, or of a shared search.
        """
        transaction, collection = self._transaction, self._collection
        takes_all = plans[0].spec.multi or len(plans) > 1
        count_max, bytes_max = LARGE_LIMITS.write_count, LARGE_LIMITS.work_bytes
        if len(plans) > 1:
            count_max, bytes_max = 2 * len(plans), BATCH_BYTES_MAX
        read = await self._build_read(plans, count_max + 1 if takes_all else 1, bytes_max)
        written, caller = transaction.written.get(collection), self._request.caller
        is_unfiltered = transaction.snapshot is not None and not (caller and caller.rights.has_filters)
        # If the snapshot alone has the right matches, only their versions have to be replaced.
        if not (written and is_unfiltered and all(plan.has_same_matches(written.changed_fields) for plan in plans)):
            written = None
            if pending := await self._pending.prepare_read(self._request, collection, read.body):
                read = read._replace(pending=pending)
        found = FoundDocuments()
        to_latest: Callable[[Sequence[bytes]], list[bytes]] = list if written is None else written.get_updated_versions
        search = TransactionQueryState(read, None if takes_all else 1)
        while True:
            request, work = self._create_read_request(), PreparedRead.from_request(read, answers.make_find_work)
            if len(plans) > 1 and not found:
                # This work leaves the event loop by itself if it has to test the whole disjunction.
                shared, brief = make_shared_search(plans, read.query), read.query._replace(is_known_brief=True)
                work = work._replace(work=shared, query=brief, may_read_time=True)
            try:
                page = await self._pending.query(request, collection, search, work)
            except NotFound:
                break
            except InvalidCursor:
                raise WriteConflict(f"another collection has got the name {collection}") from None
            found += to_latest(page.documents)
            if isinstance(page.documents, FoundDocuments):
                found.by_statement = [*map(to_latest, page.documents.by_statement)]
            if len(found) > count_max or sum(map(len, found)) > bytes_max:
                unit = f"documents, or {bytes_max // MIB} MiB of them"
                raise TooLarge("what a transaction changes", limit=count_max, unit=unit)
            if page.after is None or not takes_all:
                break
            read = read._replace(query=requests.resume_query_after(read.query, page.after))
        if not transaction.snapshot:
            transaction.record_reached(request.report.indexes)
        return found

    async def _buffer_writes(self, writes: Iterable[BufferedWrite]) -> RejectedWrite | None:
        """Buffer writes up to the first one that fails, given the writes before it. Return that one, or None."""
        transaction, collection, count = self._transaction, self._collection, 0
        for chunk in _split_into_chunks(writes):
            if count:
                await yield_to_others()
                self._request.check_not_cancelled()
            transaction.check_open()
            transaction.check_capacity(chunk)
            transaction.wrote_ns = self._database.now_ns()
            if (written := transaction.written.get(collection)) is None:
                written = transaction.written[collection] = WriteSet(collection)
            checks = self._checks(written, chunk)
            rejected = await checks.run()
            transaction.buffer_writes(written, checks.writes, checks.moves)
            if rejected is not None:
                return rejected._replace(position=count + rejected.position)
            count += len(chunk)
        return None


def _split_into_chunks(writes: Iterable[BufferedWrite]) -> Iterator[list[BufferedWrite]]:
    """Yield the writes in chunks, each with at most one write of any document."""
    chunk: dict[bytes, BufferedWrite] = {}
    for write in writes:
        if write.key in chunk or len(chunk) == CHUNK_WRITES:
            yield [*chunk.values()]
            chunk = {}
        chunk[write.key] = write
    if chunk:
        yield [*chunk.values()]
