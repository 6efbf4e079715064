"""Buffers the writes of a transaction. Those that may be rejected are first tried on a private copy of the state.

The trial run lets the command that causes a duplicate key or a schema violation report it, as clients expect.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, Final, NamedTuple, TypeVar

from orjson import dumps

from raftdoc.database.chunk_access import READ_AND_WRITE
from raftdoc.database.database import Database
from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.transaction_snapshots import Snapshot
from raftdoc.database.updates.updates import restrict_spec_to_rights
from raftdoc.document.path import MISSING, is_object
from raftdoc.document.pieces import decode_json
from raftdoc.errors import (
    AccessDenied,
    Compacted,
    Conflict,
    DuplicateKey,
    InvalidCursor,
    InvalidRequest,
    NotFound,
    RaftdocError,
    TooLarge,
)
from raftdoc.gateway.protocol.failures import snapshot_too_old_error
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import is_ordered_by_default
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.changes import (
    BufferedStatement,
    FoundDocuments,
    build_plans,
    compute_statements,
    has_same_matches,
    make_shared_search,
    may_store_time,
)
from raftdoc.gateway.transactions.first_committer import (
    check_holder,
    check_new_ids,
    check_reads_before_duplicate,
    protect_documents,
    taken_key_error,
)
from raftdoc.gateway.transactions.open_transactions import (
    OpenTransaction,
    TransactionRegistry,
    UncheckedAccesses,
    translate_pending_write_errors,
    write_conflict_error,
)
from raftdoc.gateway.transactions.other_shards import find_first_duplicate, list_spanning_indexes
from raftdoc.gateway.transactions.pending import TransactionQueryState, TransactionReader
from raftdoc.gateway.transactions.unique_values import (
    EMPTY_UNIQUE_DELTA,
    UniqueIndexSet,
    UniqueValueDelta,
    fetch_unique_indexes,
    split_unique_value,
)
from raftdoc.gateway.transactions.write_conflicts import (
    check_conflicts,
    make_driver_liveness_check,
    record_unheld,
    take_holds,
)
from raftdoc.gateway.transactions.write_set import BufferedWrite, WriteSet
from raftdoc.ids import GroupId
from raftdoc.levels import Feature
from raftdoc.limits import LIST_BYTES_MAX, LIST_LIMIT_MAX, MIB
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES, has_too_many_parts
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.routing.requests import Request
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

T = TypeVar("T")

INLINE_PARSE_VALUES_MAX: Final = 256
"""A statement with more fields and array elements than this is parsed in a thread."""
BATCH_STATEMENTS_MAX: Final = 32
"""How many statements of a bulk share one search. Each tests all documents that the search has found."""
BATCH_BYTES_MAX: Final = 8 * LARGE_DOCUMENT_BYTES
"""The size of the documents that a shared search may find, or that are compared on the event loop: about 1 ms."""
CHUNK_WRITES: Final = 500
"""A statement's writes are buffered and tried in chunks of this size, yielding to the loop in between."""
UNTRIED_WRITES_MAX: Final = 64
"""More writes than this always get a trial, which can leave the event loop while it looks up their keys."""
STATEMENTS_PER_CONFLICT_CHECK: Final = 256
"""A command checks for conflicts after this many statements, and at its end.

Each check may take round trips to a leader.
"""
HELD_VALUES_MAX: Final = 4096
"""The maximum number of unique values per chunk that a transaction holds.

Arrays can produce far more values. Conflicts on those are left to the commit.
"""


class TransactionWriteBuffer:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, transactions: TransactionRegistry
    ) -> None:
        self._database = database
        self._parser = parser
        self._transactions = transactions
        self._pending = TransactionReader(database, transactions, settings.document_bytes_max)
        self._settings = settings

    async def buffer_inserts(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, items: Mapping[int, BulkItem]
    ) -> dict[int, RaftdocError]:
        """Buffer inserts. If one fails, return a dict that maps its position to its error; otherwise {}."""
        await self._begin_statement(transaction, command)
        LARGE_LIMITS.check_counts(0, len(transaction.writes) + len(items))
        writes = map(BufferedWrite.for_insert, items.values())
        refused = await self._buffer_writes(transaction, command, collection, writes)
        return {} if refused is None else {[*items][refused.position]: refused.error}

    async def buffer_change(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, wanted: UpdateSpec
    ) -> FilterUpdateResult:
        """Buffer an update or a delete of the documents that match now, and return its result.

        Some of the `following` statements are buffered with it. One that would fail is left to the next call.

        Raises:
            RaftdocError: the write would fail.
        """
        await self._begin_statement(transaction, command)
        if wanted.following and transaction.unchecked and transaction.unchecked.statement_count > 1:
            await yield_to_others()
        plans = await self._build_plans(transaction, command, collection, wanted)
        if self._database.level >= Feature.STATEMENT_TIMES and any(map(may_store_time, (wanted, *wanted.following))):
            transaction.record_time(plans[0].now_ms)
        computed: list[BufferedStatement] = []
        if len(plans) > 1:
            # An error of the shared search may belong to any of the statements.
            with suppress(InvalidRequest):
                computed = await self._compute(transaction, command, collection, plans)
        computed = computed or await self._compute(transaction, command, collection, plans[:1])
        writes = [write for statement in computed for write in statement.writes]
        if (refused := await self._buffer_writes(transaction, command, collection, writes)) is not None:
            ends = accumulate([len(statement.writes) for statement in computed])
            if not (computed := computed[: bisect_right([*ends], refused.position)]):
                raise refused.error
        first, *following = [statement.result for statement in computed]
        first.following = following
        return first

    async def _build_plans(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, wanted: UpdateSpec
    ) -> list[UpdatePlan]:
        specs, database = [wanted, *wanted.following[: BATCH_STATEMENTS_MAX - 1]], self._database
        if wanted.uses_default_collation and (
            default := await self._pending.default_collation(transaction, command, collection)
        ):
            specs = [replace(wanted, collation=default)]
        if command.request.caller is not None:
            offered, specs = specs, [await self._restrict_to_rights(command, collection, specs[0])]
            with suppress(AccessDenied, InvalidRequest):
                for spec in offered[1:]:
                    specs.append(await self._restrict_to_rights(command, collection, spec))
        parse = partial(build_plans, specs, command.request.now_ms or database.wall_ms(), database.now_ns())
        parts = [part for spec in specs for part in (spec.filter, spec.update, spec.array_filters, spec.projection)]
        return await self._run_parser(parse, [*filter(None, parts)])

    async def _restrict_to_rights(self, command: MongoCommand, collection: str, wanted: UpdateSpec) -> UpdateSpec:
        permitted = await self._database.chunk_access.for_filter(
            command.request, command.database, collection, wanted.filter, READ_AND_WRITE
        )
        return restrict_spec_to_rights(permitted, command.database, collection, wanted)

    async def _compute(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, plans: Sequence[UpdatePlan]
    ) -> list[BufferedStatement]:
        """Find the documents of statements, and compute the effects of the first ones. See `compute_statements`."""
        found = await self._find_by_keys(transaction, command, collection, plans)
        if found is None:
            found = await self._search(transaction, command, collection, plans)
        largest = max([plan.estimated_growth_bytes for plan in plans]) + max(map(len, found), default=0)
        is_cheap = all(plan.is_change_cheap if plan.only_id_key else plan.is_entirely_cheap for plan in plans)
        budget = QueryBudget(on_loop=largest <= LARGE_DOCUMENT_BYTES and is_cheap)
        request = command.request
        return await self._database.finish_steps(
            compute_statements(plans, found, transaction),
            budget,
            request.deadline_ns,
            cancellation=request.cancellation,
        )

    async def _find_by_keys(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, plans: Sequence[UpdatePlan]
    ) -> FoundDocuments | None:
        """Return the documents of statements that each name an id or a unique key, or None if a search is needed."""
        found, request, byte_count = FoundDocuments(), None, 0
        found.by_statement = matches = list[list[bytes]]()
        for plan in plans:
            spec, filter = plan.spec, None if plan.only_id_key else plan.filter
            if filter is None:
                id = spec.single_target_id
            elif plan.is_filter_cheap:
                takes_any = not spec.multi and plan.sort is None
                id = self._pending.find_key(transaction, collection, filter, takes_any=takes_any)
            else:
                return None
            if id is None:
                return None
            # A read of a snapshot records nothing in its request.
            request = request if request and transaction.snapshot else command.build_step_request()
            if (texts := await self._pending.find_by_id(transaction, request, collection, id, filter)) is None:
                return None
            found += texts
            matches.append(texts)
            if len(plans) > 1 and (byte_count := byte_count + sum(map(len, texts))) > BATCH_BYTES_MAX:
                raise TooLarge("what a batch of statements reads", limit=BATCH_BYTES_MAX)
            if not transaction.snapshot:
                _record_read_indexes(transaction, request)
        return found

    async def _begin_statement(self, transaction: OpenTransaction, command: MongoCommand) -> None:
        """Start a statement, periodically checking for conflicts. The dispatcher does the final check."""
        transaction.check_database(command.database)
        if (phase := transaction.read_phase) is not None:
            transaction.read_phase = None
            try:
                self._database.transaction_snapshots.end_phase(phase)
            except Conflict as conflict:
                raise write_conflict_error(conflict) from None
        if transaction.unchecked is not None and transaction.unchecked.statement_count >= STATEMENTS_PER_CONFLICT_CHECK:
            await check_conflicts(self._database, transaction, command)
            command.request = command.request._replace(barriers={})
        if transaction.unchecked is None:
            transaction.unchecked = UncheckedAccesses()
            if command.request.barriers is None:
                command.request = command.request._replace(barriers={})
        transaction.unchecked.statement_count += 1

    def _run_parser(self, parse: Callable[[], T], asked: object) -> Awaitable[T]:
        return self._database.aside_if_large(0, parse, is_brief=not has_too_many_parts(asked, INLINE_PARSE_VALUES_MAX))

    async def _search(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, plans: Sequence[UpdatePlan]
    ) -> FoundDocuments:
        """Return the targets of one statement, or all matches of several, as the transaction sees them.

        Raises:
            TooLarge: the documents exceed the limits of a transaction, or of a shared search.
        """
        takes_all = plans[0].spec.multi or len(plans) > 1
        count_max, bytes_max = LARGE_LIMITS.write_count, LARGE_LIMITS.work_bytes
        if len(plans) > 1:
            count_max, bytes_max = 2 * len(plans), BATCH_BYTES_MAX
        body = _build_search_body(plans, min(count_max + 1, LIST_LIMIT_MAX) if takes_all else 1)
        parse = partial(requests.parse_find, body, bytes_max=min(bytes_max, LIST_BYTES_MAX), is_last_page=not takes_all)
        read = await self._run_parser(parse, body)
        written, caller = transaction.written.get(collection), command.request.caller
        is_unfiltered = transaction.snapshot is not None and not (caller and caller.rights.has_filters)
        # If the snapshot alone has the right matches, only their versions have to be replaced.
        if not (written and is_unfiltered and all(has_same_matches(plan, written.changed_fields) for plan in plans)):
            written = None
            if pending := await self._pending.prepare_read(transaction, command, collection, body):
                read = replace(read, pending=pending)
        found = FoundDocuments()
        to_latest: Callable[[Sequence[bytes]], list[bytes]] = list if written is None else written.get_updated_versions
        search = TransactionQueryState(read, None if takes_all else 1)
        while True:
            request, work = command.build_step_request(), PreparedRead.from_request(read, answers.make_find_work)
            if len(plans) > 1 and not found:
                # This work leaves the event loop by itself if it has to test the whole disjunction.
                shared, brief = make_shared_search(plans, read.query), replace(read.query, is_known_brief=True)
                work = replace(work, work=shared, query=brief)
            try:
                page = await self._pending.query(transaction, request, collection, search, work)
            except NotFound:
                break
            except InvalidCursor:
                raise write_conflict_error(Conflict(f"another collection has got the name {collection}")) from None
            found += to_latest(page.documents)
            if isinstance(page.documents, FoundDocuments):
                found.by_statement = [*map(to_latest, page.documents.by_statement)]
            if len(found) > count_max or sum(map(len, found)) > bytes_max:
                unit = f"documents, or {bytes_max // MIB} MiB of them"
                raise TooLarge("what a transaction changes", limit=count_max, unit=unit)
            if page.after is None or not takes_all:
                break
            read = replace(read, query=requests.resume_query_after(read.query, page.after))
        if not transaction.snapshot:
            _record_read_indexes(transaction, request)
        return found

    async def _buffer_writes(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, writes: Iterable[BufferedWrite]
    ) -> _RejectedWrite | None:
        """Buffer writes up to the first one that fails, given the writes before it. Return that one, or None."""
        count = 0
        for chunk in _split_into_chunks(writes):
            if count:
                await yield_to_others()
                command.request.check_not_cancelled()
            refused = await self._buffer_chunk(transaction, command, collection, chunk)
            if refused is not None:
                return refused._replace(position=count + refused.position)
            count += len(chunk)
        return None

    async def _buffer_chunk(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, writes: Sequence[BufferedWrite]
    ) -> _RejectedWrite | None:
        transaction.check_capacity(writes)
        transaction.has_driver = make_driver_liveness_check(self._database, self._settings, command.session)
        written = transaction.written.get(collection)
        if written is None:
            written = transaction.written[collection] = WriteSet(collection)
            transaction.keeps_order.setdefault(collection, is_ordered_by_default(command, collection))
        changed = self._find_changed_keys(transaction, command, collection, writes)
        moves = [EMPTY_UNIQUE_DELTA] * len(writes)
        if changed is None or changed:
            written.unique = written.unique or await fetch_unique_indexes(
                self._database,
                command,
                collection,
                self._find_shard_for_indexes(transaction, command, collection, writes[0]),
            )
            moves = await self._compute_unique_value_moves(command, written.unique, writes, changed)
        await self._hold_documents(transaction, command, collection, writes, moves)
        if transaction.snapshot and not transaction.is_over:
            first = [write for write in writes if write.key not in written.documents]
            await protect_documents(self._database, self._transactions, transaction, command, collection, first)
        refused = None
        if changed is None or not await self._takes_only_free_keys(transaction, command, written, writes, moves):
            refused, moves = await self._find_rejected_write(transaction, command, written, writes, moves)
        if refused is not None:
            writes, moves = writes[: refused.position], moves[: refused.position]
        await check_new_ids(transaction, command, written, writes)
        self._transactions.buffer_writes(transaction, written, writes, moves)
        return refused

    async def _find_rejected_write(
        self,
        transaction: OpenTransaction,
        command: MongoCommand,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
        moves: list[UniqueValueDelta],
    ) -> tuple[_RejectedWrite | None, list[UniqueValueDelta]]:
        """Return the first write that fails, if any, and the moves, which a new unique index may have changed."""
        refused = await self._run_trial(transaction, command, written, writes, moves)
        if refused is not None and isinstance(refused.error, DuplicateKey) and written.documents:
            # The unique index may be new. In that case the trial may have omitted the earlier write that releases the
            # value, so reload the indexes and retry.
            unique = await fetch_unique_indexes(
                self._database,
                command,
                written.collection,
                self._find_shard(command, written.collection, writes[refused.position]),
            )
            await self._database.aside_if_large(0, written.set_unique_indexes, unique, is_brief=False)
            moves = await self._compute_unique_value_moves(command, unique, writes, None)
            refused = await self._run_trial(transaction, command, written, writes, moves)
        if refused is not None and transaction.snapshot and isinstance(refused.error, DuplicateKey):
            then = await self._run_trial(transaction, command, written, writes, moves, transaction.snapshot.roughly_at)
            if then is None or then.position != refused.position:
                raise taken_key_error(written.collection)
        tried = len(writes) if refused is None else refused.position
        if duplicate := await find_first_duplicate(self._database, command, written, writes[:tried], moves[:tried]):
            await check_holder(self._database, transaction, command, written, duplicate)
            refused = _RejectedWrite(duplicate.position, duplicate.error)
        if refused is not None and isinstance(refused.error, DuplicateKey):
            await check_reads_before_duplicate(transaction, command, written.collection)
        return refused, moves

    async def _takes_only_free_keys(
        self,
        transaction: OpenTransaction,
        command: MongoCommand,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
    ) -> bool:
        """Return whether the new ids and new unique values are known to be unused. If not, a trial decides."""
        inserted = {write.key: write.after for write in writes if write.before is None and write.after}
        values = [value for move in moves for value in move.taken]
        if not inserted and not values:
            return True
        if len(set(values)) < len(values) or written.find_prerequisite_writes(writes, moves):
            return False
        checks, known = self._database.precommit_checks, written.unique.indexes if written.unique else ()
        request, keys = command.build_step_request(), [*map(split_unique_value, values)]
        if transaction.record is not None and transaction.record.parts:
            shard, *others = {self._find_shard(command, written.collection, write) for write in writes}
            request = request._replace(shard=shard)
            if others or not list_spanning_indexes(self._database, command, written).isdisjoint(dict(keys)):
                return False
        return await checks.are_keys_free(request, transaction.database, written.collection, inserted, keys, known)

    def _find_changed_keys(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, writes: Sequence[BufferedWrite]
    ) -> set[str] | None:
        """Return the indexed fields that the writes change, if they can only fail as duplicates. Otherwise return None.

        That holds for small documents, if no schema or grant applies, and all new index keys consist of scalars.
        """
        caller, sizes = command.request.caller, [write.byte_count for write in writes]
        if len(writes) > UNTRIED_WRITES_MAX or (caller and caller.rights.has_filters):
            return None
        if max(sizes) > LARGE_DOCUMENT_BYTES or sum(sizes) > BATCH_BYTES_MAX:
            return None
        request, id = command.build_step_request(), writes[0].item.id
        if transaction.record is not None and transaction.record.parts:
            request = request._replace(shard=self._find_shard_for_indexes(transaction, command, collection, writes[0]))
        # Nothing has read the shard of a new document, so a follower may not know the newest index.
        needs_leader = request.shard is not None and not all(each.before for each in writes)
        checks = self._database.precommit_checks
        indexes = checks.constrained_fields(request, command.database, collection, id, needs_leader=needs_leader)
        shard_key = request.shard and self._database.shard_key_of(command.database, collection)
        if indexes is None:
            return None
        _record_read_indexes(transaction, request)
        names, all_changed = set[str]().union(*indexes), set[str]()
        for _, _, before, after, fields in writes:
            if len(after or b"") > self._settings.document_bytes_max:
                return None
            if not (changed := names if fields is None else names.intersection(fields)):
                continue
            new = decode_json(after) if after else {}
            changed = _find_changed_fields(decode_json(before), new, changed) if before and after else changed
            values = [new.get(name) for index in indexes if not changed.isdisjoint(index) for name in index]
            if list in map(type, values) or any(map(is_object, values)) or (before and after and shard_key in changed):
                return None
            all_changed |= changed
        return all_changed

    def _find_shard(self, command: MongoCommand, collection: str, write: BufferedWrite) -> GroupId | None:
        return self._database.find_shard(command.database, collection, write.key, write.before or write.after)

    def _find_shard_for_indexes(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, write: BufferedWrite
    ) -> GroupId | None:
        """Return the shard of a write, or one that knows the same indexes and needs no RPC."""
        shard, checks = self._find_shard(command, collection, write), self._database.precommit_checks
        # Without a snapshot, the statement also has to learn how far the shard is, to check the earlier reads.
        led = transaction.snapshot and shard and checks.find_led_shard(command.database, collection, shard)
        return led.group if led else shard

    async def _hold_documents(
        self,
        transaction: OpenTransaction,
        command: MongoCommand,
        collection: str,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
    ) -> None:
        """Hold the documents of new writes, or defer that to a later statement of the command."""
        if (unchecked := transaction.unchecked) is None:
            return
        values = [value for move in moves for value in move.taken][:HELD_VALUES_MAX]
        unheld_count = record_unheld(self._database, transaction, collection, writes, values)
        if unchecked.statement_count == 1 or unheld_count >= CHUNK_WRITES:
            # Take the holds before the trial, so that the trial sees what their previous holder committed.
            await take_holds(self._database, transaction, command)

    async def _compute_unique_value_moves(
        self, command: MongoCommand, unique: UniqueIndexSet, writes: Sequence[BufferedWrite], changed: Set[str] | None
    ) -> list[UniqueValueDelta]:
        def compute_moves() -> list[UniqueValueDelta]:
            return [unique.compute_delta(write.before, write.after, changed) for write in writes]

        if changed is not None:
            return compute_moves()
        byte_count = sum([write.byte_count for write in writes]) * len(unique.indexes)
        return await self._parser.run(compute_moves, byte_count, command.request.deadline_ns)

    async def _run_trial(
        self,
        transaction: OpenTransaction,
        command: MongoCommand,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
        at: Snapshot = (),
    ) -> _RejectedWrite | None:
        """Try writes on a private copy of the current state or of a snapshot. Return the first failure, or None."""
        collection, earlier = written.collection, written.find_prerequisite_writes(writes, moves)
        pending = await self._pending.encode_writes(
            earlier + [TransactionWrite(collection, each.item) for each in writes], transaction, keeps_order=False
        )
        request, ids = command.build_step_request(), [write.item.id for write in writes]
        request, try_here = request._replace(at=at, needs_token=False), self._database.precommit_checks.dry_run_locally
        try:
            with translate_pending_write_errors(len(earlier)):
                if at or not await try_here(request, command.database, collection, ids, pending):
                    # In a sharded database, this queries only the shards of these documents.
                    read = replace(requests.parse_get_many({"ids": ids, "projection": {"_id": 1}}), pending=pending)
                    asked = PreparedRead.from_request(read, answers.make_get_many_work)
                    if at and transaction.snapshot is not None:
                        await transaction.snapshot.run_covered(request, collection, asked, is_rough=True)
                    else:
                        await self._database.run_query(request, command.database, collection, asked, max_time_ms=None)
        except Compacted as error:
            raise snapshot_too_old_error(error, is_in_transaction=True) from None
        except RaftdocError as error:
            if isinstance(error, NotFound) and error.what == "database":
                # The database was dropped. The retried transaction will create it again.
                raise write_conflict_error(error) from None
            position = rejected_write_position(error)
            if position is None:
                raise
            error.pointer = None
            return _RejectedWrite(position - len(earlier), error)
        _record_read_indexes(transaction, request)
        return None


class _RejectedWrite(NamedTuple):
    position: int
    """The position of the failed write among the writes that are being added."""
    error: RaftdocError


def _build_search_body(plans: Sequence[UpdatePlan], limit: int) -> dict[str, Any]:
    body = plans[0].to_find_body() | {"limit": limit}
    if len(plans) > 1:
        body["filter"] = {"$or": [plan.normal_filter for plan in plans]}
    return body


def _record_read_indexes(transaction: OpenTransaction, request: Request) -> None:
    if transaction.unchecked is not None:
        transaction.unchecked.reached.update(request.report.indexes)


def _find_changed_fields(before: dict[str, Any], after: dict[str, Any], names: Iterable[str]) -> set[str]:
    changed = set()
    for name in names:
        old, new = before.get(name, MISSING), after.get(name, MISSING)
        # Python's equality does not distinguish 1 from true.
        if old != new or type(old) is not type(new) or (type(old) in (dict, list) and dumps(old) != dumps(new)):
            changed.add(name)
    return changed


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
