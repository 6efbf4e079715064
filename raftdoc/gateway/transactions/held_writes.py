"""Buffers the writes of a transaction. Those that may be rejected are first tried on a private copy of the state.

The trial run lets the command that causes a duplicate key or a schema violation report it, as clients expect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

import orjson

from raftdoc.database.chunk_access import READ_AND_WRITE
from raftdoc.database.database import Database
from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.database.transaction_snapshots import Snapshot
from raftdoc.database.transactions.spec import TransactionWrite
from raftdoc.database.updates.plan import UpdatePlan, UpdateSpec
from raftdoc.database.updates.results import FilterUpdateResult
from raftdoc.database.updates.updates import restrict_spec_to_rights
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import encode_json, id_key, with_id
from raftdoc.document.path import is_object
from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import timestamp_from_ms
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import Compacted, Conflict, DuplicateKey, InvalidCursor, NotFound, RaftdocError, TooLarge
from raftdoc.gateway.protocol.failures import snapshot_too_old_error
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import is_ordered_by_default
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.first_committer import check_holder, check_new_ids, protect_documents, taken_key_error
from raftdoc.gateway.transactions.open_transactions import (
    OpenTransaction,
    TransactionRegistry,
    UncheckedAccesses,
    translate_pending_write_errors,
    write_conflict_error,
)
from raftdoc.gateway.transactions.other_shards import find_first_duplicate
from raftdoc.gateway.transactions.pending import TransactionQueryState, TransactionReader
from raftdoc.gateway.transactions.unique_values import (
    EMPTY_UNIQUE_DELTA,
    UniqueIndexSet,
    UniqueValueDelta,
    fetch_unique_indexes,
    split_unique_value,
)
from raftdoc.gateway.transactions.write_conflicts import (
    acquire_write_intents,
    check_conflicts,
    make_driver_liveness_check,
)
from raftdoc.gateway.transactions.write_set import BufferedWrite, WriteSet
from raftdoc.limits import KIB, LIST_LIMIT_MAX, MIB
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES, has_too_many_parts
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest
from raftdoc.query.updates.numbers import TIMESTAMP_TYPE_SPEC
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import EncodedChange, ReturnDocument

T = TypeVar("T")

INLINE_PARSE_VALUES_MAX: Final = 256
"""A statement with more fields and array elements than this is parsed in a thread."""
CURRENT_DATE: Final = "$currentDate"
REPEATED_UPDATE_BYTES_MAX: Final = 512
"""The largest filter and update that a multi-document update repeats in each buffered write.

Above this size, the new documents are buffered instead. Otherwise a list of a thousand ids would be sent and parsed a
thousand times.
"""
PRECOMPUTED_BYTES_MAX: Final = 1 * KIB
"""An update of one document up to this size buffers the new document, so no replica parses the update."""
PRECOMPUTED_WRITES_MAX: Final = 1000
"""After this many writes, updates are buffered instead of new documents, to keep the commit small."""
CHUNK_WRITES: Final = 500
"""A statement's writes are buffered and tried in chunks of this size, yielding to the loop in between."""
UNTRIED_WRITES_MAX: Final = 64
"""More writes than this always get a trial, which can leave the event loop while it looks up their keys."""
STATEMENTS_PER_CONFLICT_CHECK: Final = 256
"""A command checks for conflicts after this many statements, and at its end.

Each check may take round trips to a leader.
"""
INTENT_VALUES_MAX: Final = 4096
"""The maximum number of unique values per chunk for which write intents are taken.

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
        transaction.limits.check_counts(0, len(transaction.writes) + len(items))
        writes = (BufferedWrite(item, None, item.step[2]) for item in items.values())
        refused = await self._buffer_writes(transaction, command, collection, writes)
        return {} if refused is None else {[*items][refused.position]: refused.error}

    async def buffer_change(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, wanted: UpdateSpec
    ) -> FilterUpdateResult:
        """Buffer an update or a delete of the documents that match now, and return its result.

        Raises:
            RaftdocError: the write would fail.
        """
        await self._begin_statement(transaction, command)
        if wanted.uses_default_collation and (
            default := await self._pending.default_collation(transaction, command, collection)
        ):
            wanted = replace(wanted, collation=default)
        if command.request.caller is not None:
            wanted = await self._restrict_to_rights(command, collection, wanted)
        database = self._database
        parse = partial(_build_plan, wanted, database.wall_ms(), database.level, seed=database.now_ns())
        plan = await self._run_parser(parse, [wanted.filter, wanted.update, wanted.array_filters, wanted.projection])
        request = command.build_step_request()
        found = await self._pending.find_target(transaction, request, collection, plan)
        if found is None:
            found = await self._find_targets(transaction, command, request, collection, plan.spec)
        if not transaction.snapshot:
            _record_read_indexes(transaction, request)
        largest = plan.estimated_growth_bytes + max(map(len, found), default=0)
        budget = QueryBudget(on_loop=plan.is_entirely_cheap and largest <= LARGE_DOCUMENT_BYTES)
        changed, writes = await self._database.finish_steps(
            _compute_changes(plan, found, transaction), budget, request.deadline_ns, cancellation=request.cancellation
        )
        if (refused := await self._buffer_writes(transaction, command, collection, iter(writes))) is not None:
            raise refused.error
        return changed

    async def _restrict_to_rights(self, command: MongoCommand, collection: str, wanted: UpdateSpec) -> UpdateSpec:
        permitted = await self._database.chunk_access.for_filter(
            command.request, command.database, collection, wanted.filter, READ_AND_WRITE
        )
        return restrict_spec_to_rights(permitted, command.database, collection, wanted, self._database.level)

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
            command.request.barriers = {}
        if transaction.unchecked is None:
            transaction.unchecked, command.request.barriers = UncheckedAccesses(), command.request.barriers or {}
        transaction.unchecked.statement_count += 1

    def _run_parser(self, parse: Callable[[], T], asked: object) -> Awaitable[T]:
        return self._database.aside_if_large(0, parse, is_brief=not has_too_many_parts(asked, INLINE_PARSE_VALUES_MAX))

    async def _find_targets(
        self, transaction: OpenTransaction, command: MongoCommand, request: Request, collection: str, wanted: UpdateSpec
    ) -> list[bytes]:
        """Return the target documents, as the transaction sees them.

        Raises:
            TooLarge: the documents exceed the limits of a transaction.
        """
        body = {**wanted.to_find_body(), "limit": LIST_LIMIT_MAX if wanted.multi else 1}
        if b'"_id"' in encode_json(wanted.grant_conditions):
            # Send the grants separately, so that their condition on `_id` does not decide which document is first.
            body |= {"filter": wanted.own_filter, "exact_filter": wanted.grant_conditions}
        read = await self._run_parser(partial(requests.parse_find, body), body)
        if pending := await self._pending.prepare_read(transaction, command, collection, body):
            read = replace(read, pending=pending)
        found: list[bytes] = []
        search = TransactionQueryState(read, None if wanted.multi else 1)
        while (page := await self._read_page(transaction, request, collection, search, read)) is not None:
            found += page.documents
            limits = transaction.limits
            if len(found) > limits.write_count or sum(map(len, found)) > limits.work_bytes:
                unit = f"documents, or {limits.work_bytes // MIB} MiB of them"
                raise TooLarge("what a transaction changes", limit=limits.write_count, unit=unit)
            if page.after is None or not wanted.multi:
                break
            read, request = (
                replace(read, query=requests.resume_query_after(read.query, page.after)),
                command.build_step_request(),
            )
        return found

    async def _read_page(
        self,
        transaction: OpenTransaction,
        request: Request,
        collection: str,
        search: TransactionQueryState,
        read: ReadRequest[FindQuery],
    ) -> answers.FindResult | None:
        """Return the next page of a search, or None if the collection does not exist."""
        asked = PreparedRead.from_request(read, answers.make_find_work)
        try:
            return await self._pending.query(transaction, request, collection, search, asked)
        except NotFound:
            return None
        except InvalidCursor:
            raise write_conflict_error(Conflict(f"another collection has got the name {collection}")) from None

    async def _buffer_writes(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, writes: Iterator[BufferedWrite]
    ) -> _RejectedWrite | None:
        """Buffer writes. Return the first one that fails, given the writes before it, or None."""
        count = 0
        while chunk := [*islice(writes, CHUNK_WRITES)]:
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
        self._transactions.buffer_writes(transaction, collection, writes)
        transaction.has_driver = make_driver_liveness_check(self._database, self._settings, command.session)
        written = transaction.written.get(collection)
        if written is None:
            written = transaction.written[collection] = WriteSet(collection)
            transaction.keeps_order.setdefault(collection, is_ordered_by_default(command, collection))
        effect, indexed = self._find_effect(transaction, command, collection, writes)
        written.limit_unchanged_fields(indexed if effect == _Effect.NO_KEYS else ())
        moves = [EMPTY_UNIQUE_DELTA] * len(writes)
        if effect != _Effect.NO_KEYS:
            written.unique = written.unique or await fetch_unique_indexes(self._database, command, collection)
            moves = await self._compute_unique_value_moves(command, written.unique, writes)
        await self._take_intents(transaction, command, collection, writes, moves)
        if transaction.snapshot and not transaction.is_over:
            first = {key: write for write in writes if (key := write.key) not in written.documents}
            await protect_documents(self._database, self._transactions, transaction, command, collection, first)
        if effect != _Effect.ANY and self._takes_only_free_keys(transaction, written, writes, moves):
            # Nothing can reject the writes, so they need no trial.
            await check_new_ids(transaction, command, written, writes)
            self._transactions.make_writes_visible(transaction, written, writes, moves)
            return None
        refused = await self._run_trial(transaction, command, written, writes, moves)
        if refused is not None and isinstance(refused.error, DuplicateKey) and written.documents:
            # The unique index may be new. In that case the trial may have omitted the earlier write that releases the
            # value, so reload the indexes and retry.
            unique = await fetch_unique_indexes(self._database, command, collection)
            await self._database.aside_if_large(0, written.set_unique_indexes, unique, is_brief=False)
            moves = await self._compute_unique_value_moves(command, unique, writes)
            refused = await self._run_trial(transaction, command, written, writes, moves)
        if refused is None:
            await check_new_ids(transaction, command, written, writes)
        elif transaction.snapshot and isinstance(refused.error, DuplicateKey):
            then = await self._run_trial(transaction, command, written, writes, moves, transaction.snapshot.roughly_at)
            if then is None or then.position != refused.position:
                raise taken_key_error(collection)
        tried = len(writes) if refused is None else refused.position
        if duplicate := await find_first_duplicate(self._database, command, written, writes[:tried], moves[:tried]):
            await check_holder(self._database, transaction, command, written, duplicate)
            return _RejectedWrite(duplicate.position, duplicate.error)
        if refused is None:
            self._transactions.make_writes_visible(transaction, written, writes, moves)
        return refused

    def _takes_only_free_keys(
        self,
        transaction: OpenTransaction,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
    ) -> bool:
        """Return whether the new ids and new unique values are known to be unused. If not, a trial decides."""
        new_ids = [write.key for write in writes if write.before is None]
        values = [value for move in moves for value in move.taken]
        if not new_ids and not values:
            return True
        has_duplicates = len({*new_ids, *values}) < len(new_ids) + len(values)
        if has_duplicates or written.find_prerequisite_writes(writes, moves):
            return False
        checks, known = self._database.precommit_checks, written.unique.indexes if written.unique else ()
        keys = map(split_unique_value, values)
        return checks.are_keys_free(transaction.database, written.collection, new_ids, keys, known)

    def _find_effect(
        self, transaction: OpenTransaction, command: MongoCommand, collection: str, writes: Sequence[BufferedWrite]
    ) -> tuple[_Effect, Sequence[str]]:
        """Return the extent of the writes' changes, and the indexed fields that were compared."""
        caller, bytes_max = command.request.caller, self._settings.document_bytes_max
        if len(writes) > UNTRIED_WRITES_MAX or (caller and caller.rights.has_filters):
            return _Effect.ANY, ()
        if sum([len(before or b"") + len(after or b"") for _, before, after in writes]) > LARGE_DOCUMENT_BYTES:
            return _Effect.ANY, ()
        if transaction.record is not None and transaction.record.parts and not all(each.before for each in writes):
            # Nothing has read the shard of a new document, so its local replica may not know the newest index.
            return _Effect.ANY, ()
        request, id = command.build_step_request(), writes[0].item.id
        names = self._database.precommit_checks.constrained_fields(request, command.database, collection, id)
        if names is None:
            return _Effect.ANY, ()
        _record_read_indexes(transaction, request)
        effect = _Effect.NO_KEYS
        for _, before, after in writes:
            if len(after or b"") > bytes_max:
                return _Effect.ANY, ()
            fields = _select_fields(after, names) if after and names else {}
            # Compare JSON, which distinguishes 1 from true.
            if not names or (before and after and orjson.dumps(fields) == orjson.dumps(_select_fields(before, names))):
                continue
            if any(isinstance(value, list) or is_object(value) for value in fields.values()):
                return _Effect.ANY, ()
            effect = _Effect.PLAIN_KEYS
        return effect, names

    async def _take_intents(
        self,
        transaction: OpenTransaction,
        command: MongoCommand,
        collection: str,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
    ) -> None:
        """Take write intents for new writes, or defer that to a later statement of the command."""
        if (unchecked := transaction.unchecked) is None:
            return
        keys = unchecked.keys.setdefault(collection, [])
        keys += [write.key for write in writes]
        keys += [value for move in moves for value in move.taken][:INTENT_VALUES_MAX]
        if unchecked.statement_count == 1 or len(keys) >= CHUNK_WRITES:
            # Take the intents before the trial, so that the trial sees what their previous holder committed.
            await acquire_write_intents(self._database, transaction, command)

    async def _compute_unique_value_moves(
        self, command: MongoCommand, unique: UniqueIndexSet, writes: Sequence[BufferedWrite]
    ) -> list[UniqueValueDelta]:
        def compute_moves() -> list[UniqueValueDelta]:
            return [unique.compute_delta(write.before, write.after) for write in writes]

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
            earlier + [TransactionWrite(collection, each.item) for each in writes]
        )
        request, ids = command.build_step_request(), [write.item.id for write in writes]
        request.at, try_here = at, self._database.precommit_checks.dry_run_locally
        try:
            with translate_pending_write_errors(len(earlier)):
                if at or not await try_here(request, command.database, collection, ids, pending):
                    # In a sharded database, this queries only the shards of these documents.
                    read = replace(requests.parse_get_many({"ids": ids, "projection": {"_id": 1}}), pending=pending)
                    asked = PreparedRead.from_request(read, answers.make_get_many_work)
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


class _Effect(Enum):
    """The extent of a write's change, which decides whether it can be rejected."""

    NO_KEYS = auto()
    """The document is small, and no schema, grant or index is affected. So only a new id can be a duplicate."""
    PLAIN_KEYS = auto()
    """The write also removes index keys, or adds keys of scalars. These can only fail as duplicates."""
    ANY = auto()


class _RejectedWrite(NamedTuple):
    position: int
    """The position of the failed write among the writes that are being added."""
    error: RaftdocError


def _record_read_indexes(transaction: OpenTransaction, request: Request) -> None:
    if transaction.unchecked is not None:
        transaction.unchecked.reached.update(request.indexes)


def _select_fields(text: bytes, names: Iterable[str]) -> dict[str, Any]:
    document = decode_json(text)
    return {name: document[name] for name in names if name in document}


def _build_plan(wanted: UpdateSpec, now_ms: int, level: int, *, seed: int) -> UpdatePlan:
    """Build the plan of a change, with `$currentDate` replaced by a `$set` of the current date.

    The commit may evaluate the change again, and would otherwise use a different date.

    Raises:
        InvalidQuery: the change is not valid.
    """
    plan = UpdatePlan(wanted, now_ms, seed, level)
    if not isinstance(wanted.update, dict) or CURRENT_DATE not in wanted.update:
        return plan
    update: dict[str, Any] = dict(wanted.update)
    dates = {
        path: timestamp_from_ms(now_ms) if form == TIMESTAMP_TYPE_SPEC else plan.context.now
        for path, form in update.pop(CURRENT_DATE).items()
    }
    update["$set"] = update.get("$set", {}) | dates
    return UpdatePlan(replace(wanted, update=update), now_ms, seed, level)


def _compute_changes(
    plan: UpdatePlan, found: list[bytes], transaction: OpenTransaction
) -> answers.ReadSteps[tuple[FilterUpdateResult, list[BufferedWrite]]]:
    """Compute the new documents, and the writes that produce them.

    Raises:
        TooLarge: the new documents exceed the limits of a transaction.
    """
    wanted, changed, writes = plan.spec, FilterUpdateResult(matched=len(found)), list[BufferedWrite]()
    change, limits = _choose_change_to_buffer(plan, found, len(transaction.writes)), transaction.limits
    bytes_max = limits.byte_count if change is None else limits.work_bytes
    shown, document, byte_count = b"null", None, 0
    for before in found:
        document = decode_json(before)
        id, after = id_from_stored_value(document["_id"]), b"null"
        if wanted.is_delete:
            writes.append(BufferedWrite(BulkItem(id, update_steps.delete_step(id_key(id)), None, 0), before, None))
        elif (after := with_id(plan.update_document(document), id)) != before:
            step = plan.build_result_step(id_key(id), after) if change is None else update_steps.update_step(id_key(id))
            writes.append(
                BufferedWrite(
                    BulkItem(id, step, change, len(after) if change is None else _change_byte_count(change)),
                    before,
                    after,
                )
            )
            byte_count += len(after)
            if byte_count > bytes_max:
                raise TooLarge("a transaction", limit=bytes_max)
        shown = after if wanted.answer == ReturnDocument.AFTER else before
        plan.count_and_should_yield()
        yield None
    changed.modified = len(writes)
    if not found and wanted.upsert:
        id, made = plan.build_upsert_document()
        changed.upserted_id = id
        writes.append(BufferedWrite(BulkItem(id, update_steps.insert_step(id, made), None, len(made)), None, made))
        shown = made if wanted.answer == ReturnDocument.AFTER else b"null"
    if wanted.answer != ReturnDocument.NONE and shown != b"null":
        changed.document = plan.project(shown, before=document)
    yield changed, writes


def _choose_change_to_buffer(plan: UpdatePlan, found: Sequence[bytes], held_count: int) -> EncodedChange | None:
    """Return the change that the commit applies to each document, or None to buffer the new documents."""
    if (
        plan.spec.is_delete
        or not found
        or (len(found) == 1 and len(found[0]) <= PRECOMPUTED_BYTES_MAX and held_count < PRECOMPUTED_WRITES_MAX)
    ):
        return None
    change = next(iter(plan.encoded_changes()), None)
    if len(found) > 1 and change is not None and _change_byte_count(change) > REPEATED_UPDATE_BYTES_MAX:
        return None
    return change


def _change_byte_count(change: EncodedChange) -> int:
    return sum([len(text or b"") for text in change[1:]])
