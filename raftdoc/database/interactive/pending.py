"""Lets the reads of a transaction see its buffered writes.

Each read is sent together with the writes that can affect it. See `write_set`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, Final, TypeVar

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.interactive.aborts import (
    SnapshotLost,
    WriteConflict,
    translate_pending_write_errors,
    translate_snapshot_errors,
)
from raftdoc.database.interactive.runs import enable_change_log_for_query
from raftdoc.database.interactive.transaction import InteractiveTransaction
from raftdoc.database.interactive.write_set import WriteSet, find_insert_positions
from raftdoc.database.read_set import QueryReadSet, find_read_projection
from raftdoc.database.statements.commits import TransactionRead, TransactionWrite
from raftdoc.database.statements.plan import find_fixed_id
from raftdoc.database.store import DocumentStore
from raftdoc.database.transactions.transactions import encode_transaction
from raftdoc.document import DocumentId, JsonValue, can_be_id, id_key
from raftdoc.document.path import MISSING
from raftdoc.document.pieces import decode_json
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import Compacted, DefaultCollation, InvalidQuery, IsView, NotFound, QueryOverBudget
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.context import QueryBudget
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES, SPEC_PARTS_MAX, can_run_inline, has_too_many_parts
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest
from raftdoc.read_sets.dependencies import ReadSetEntry, derive_read_set, own_collection_filter, uses_synonyms
from raftdoc.read_sets.equalities import required_keys
from raftdoc.read_sets.projections import ReadProjection
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await
from raftdoc.routing.requests import Request
from raftdoc.statemachine.draft import DraftOrder
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

T = TypeVar("T")

INLINE_ENCODE_DOCUMENTS_MAX: Final = 64
"""Above this many documents, the writes are encoded in a thread."""
BRANCHES_MAX: Final = 32
"""The buffered documents are searched for each branch of an `$or` separately, up to this many."""
INLINE_STEPS_MAX: Final = 64
"""The fast path of a query indexes or tests at most this many buffered documents, in under a millisecond."""
COMPARISONS_MAX: Final = 500_000
"""The maximum number of comparisons that one filter may make in the arrays of buffered documents.

The remaining documents are sent unfiltered with the query, which may be able to use an index.
"""


class VisibleDocument(FrozenRecord, frozen=True):
    """A document as a transaction sees it."""

    text: bytes | None
    revision: int | None = None
    """The revision of the stored document, 0 if it is absent, or None if the commit need not check it."""
    key: bytes = b""
    """The id key, if there is a revision."""


class TransactionQueryState(Record):
    """The state of one query across all its pages."""

    read: ReadRequest[Any]
    limit: int | None = None
    """The maximum number of documents that a find or a count uses."""
    reads: list[ReadSetEntry] | None = None
    """The query's read set, which is computed with its first page."""
    projection: ReadProjection | None = None
    """The fields to which the first of `reads` is limited."""
    write_count: int = 0
    """The number of writes that the transaction had when `read` was prepared."""


class TransactionReader:
    """Runs the reads of one transaction. `bytes_max` limits the size of a document."""

    def __init__(self, database: DocumentStore, bytes_max: int, transaction: InteractiveTransaction) -> None:
        self._transaction = transaction
        self._database = database
        self._snapshots = database.transaction_snapshots
        self.bytes_max = bytes_max

    async def default_collation(self, request: Request, collection: str) -> JsonValue:
        """Return a collection's default collation, or None.

        A read must state its collation explicitly, because its read set depends on it.
        """
        transaction = self._transaction
        if collection not in transaction.collations:
            found = await self._database.collations.get_default(request, transaction.database, collection)
            transaction.collations[collection] = found
        return transaction.collations[collection]

    def find_key(self, collection: str, filter: Filter, *, takes_any: bool) -> DocumentId | None:
        """Return the id of the document that a filter selects by `_id` or by a unique index. Otherwise return None.

        The caller can then read by id, which is cheaper than a query and needs no change log.

        A unique index is used only if the caller needs just one match, no matter which (`takes_any`). The index may be
        dropped, and the filter may then match more documents than the one returned here.
        """
        if not _is_decided_by_document(filter):
            return None
        if (named := find_fixed_id(filter)) is not MISSING and can_be_id(named):
            return id_from_stored_value(named)
        if not takes_any:
            return None
        return self._database.precommit_checks.guess_id(self._transaction.database, collection, filter)

    async def find_by_id(
        self, request: Request, collection: str, id: DocumentId, filter: Filter | None = None
    ) -> list[bytes] | None:
        """Return a document in a list if it exists and matches, and record the read. None means: run a query."""
        transaction = self._transaction
        if (phase := transaction.read_phase) is not None:
            request = await self._snapshots.begin_read(phase, request, transaction.database)
            if phase.is_frozen:
                return None
        if (got := await self._get_by_id(request, collection, id, filter)) is None:
            return None
        text = got.text
        is_match = filter is None
        if filter is not None and text is not None:
            is_match = await self._database.aside_if_large(len(text), filter.matches_json, text)
        if not is_match:
            # If a unique index has supplied the id, the transaction may see another document with that key.
            named = MISSING if filter is None else find_fixed_id(filter)
            if got.revision is None and named is not MISSING and can_be_id(named):
                return []
            # The check of a query holds for as long as the document does not match, even if it changes.
            request.report.indexes = request.report.oldest = ()
            return None
        if got.revision is not None:
            since = request.report.oldest or request.report.indexes
            read = transaction.record_revision(collection, id, got.key, got.revision, since)
            if phase is not None and not await self._snapshots.finish_read(
                phase, request, transaction.database, [read], transaction.reads
            ):
                return None
        return [] if text is None else [text]

    async def _get_by_id(
        self, request: Request, collection: str, id: DocumentId, filter: Filter | None
    ) -> VisibleDocument | None:
        transaction = self._transaction
        if request.caller is not None and request.caller.rights.may_hide(transaction.database, collection):
            return None
        grant_filter_of(request, Verb.READ, transaction.database, collection)
        key, written = id_key(id), transaction.written.get(collection)
        held = None if written is None else written.documents.get(key)
        if held is not None:
            return VisibleDocument(held.text)
        if transaction.snapshot is not None:
            with translate_snapshot_errors():
                texts = await transaction.snapshot.get(request, collection, id, key, filter)
            return None if texts is None else VisibleDocument(texts[0] if texts else None)
        try:
            found = await maybe_await(self._database.get_document(request, transaction.database, collection, id))
            is_there = True
        except NotFound as error:
            found, is_there = None, error.what == "collection"
        if not is_there or not transaction.is_read_from_own_database(request):
            # Safety: the commit check cannot distinguish a document missing from another database from one missing from
            # its own.
            request.report.indexes = request.report.oldest = ()
            return None
        return VisibleDocument(None, 0, key) if found is None else VisibleDocument(found.body, found.revision, key)

    def start_query(self, request: Request, collection: str, work: PreparedRead[T]) -> MaybeAwaitable[T] | None:
        """Fast path of `prepare_read` and `query`, if no buffered write affects the read. Otherwise return None."""
        transaction = self._transaction
        body, written = work.value.body, transaction.written
        # Safety: without an `at`, the query would read the present.
        if transaction.snapshot is None or not (at := transaction.snapshot.at) or uses_synonyms(body.get("pipeline")):
            return None
        if not written.keys().isdisjoint(getattr(work.query, "joined", ())):
            return None
        if collection in written and not _is_surely_unaffected(written[collection], own_collection_filter(body)):
            return None
        request = request._replace(at=at)
        return self._database.query_fast_path(request, transaction.database, collection, work, max_time_ms=None)

    async def query(self, request: Request, collection: str, search: TransactionQueryState, work: PreparedRead[T]) -> T:
        """Return a page of a search, and record its read set for the commit, even if the query fails."""
        transaction = self._transaction
        if transaction.snapshot is not None:
            with translate_snapshot_errors(), translate_pending_write_errors():
                return await transaction.snapshot.query(request, collection, work)
        phase, latest = transaction.read_phase, list[TransactionRead]()
        if phase is None:
            return await self._query_and_record(request, collection, search, work, latest)
        request = await self._snapshots.begin_read(phase, request, transaction.database)
        try:
            answer = await self._query_and_record(request, collection, search, work, latest)
        except NotFound as error:
            if error.what == "database":
                # No snapshot explains this result, so the commit has to validate the reads.
                phase.snapshot, phase.is_frozen, phase.wants_snapshot = (), False, False
            if await self._snapshots.finish_read(phase, request, transaction.database, latest, transaction.reads):
                raise
        else:
            if await self._snapshots.finish_read(phase, request, transaction.database, latest, transaction.reads):
                return answer
            if isinstance(answer, FindResult):
                self._database.results.close(answer.rest)
        # The snapshot has been frozen, so read from it.
        return await self.query(request, collection, search, work)

    async def _query_and_record(
        self,
        request: Request,
        collection: str,
        search: TransactionQueryState,
        work: PreparedRead[T],
        recorded: list[TransactionRead],
    ) -> T:
        transaction = self._transaction
        database, read_set = transaction.database, None
        pipeline = search.read.body.get("pipeline")
        if search.reads is None and (transaction.uses_precise_read_sets or uses_synonyms(pipeline)):
            read_set = QueryReadSet(self._database, request, database, collection, search.read)
            request = read_set.request
        try:
            with translate_pending_write_errors():
                started = self._database.query_fast_path(request, database, collection, work, max_time_ms=None)
                if started is None:
                    started = self._database.run_as_given(request, database, collection, work, max_time_ms=None)
                answer = await maybe_await(started)
                if read_set is not None:
                    search.reads = await read_set.compute(answer, search.limit)
                    search.projection = find_read_projection(search.read)
            return answer
        except IsView:
            # The caller reads the view's underlying collections instead.
            search.reads = []
            raise
        except Compacted as error:
            raise SnapshotLost(error.detail) from None
        except DefaultCollation:
            raise WriteConflict(f"another collection has got the name {collection}") from None
        finally:
            reads = derive_read_set(collection, search.read.body) if search.reads is None else search.reads
            for number, (name, filter) in enumerate(reads):
                projection = None if number else search.projection
                recorded.append(transaction.record_read(name, filter, request, projection))

    async def prepare_read(self, request: Request, collection: str, body: Mapping[str, Any]) -> bytes | None:
        """Prepare for a validated read request, and return the encoded writes for its `pending` field.

        Return None if no buffered write can affect the read.
        """
        transaction = self._transaction
        is_outdated = transaction.read_phase is not None and transaction.read_phase.is_outdated
        if transaction.needs_change_log and transaction.snapshot is None and not is_outdated:
            await enable_change_log_for_query(self._database, transaction, request, collection)
        if transaction.writes and uses_synonyms(body.get("pipeline")):
            return await self.encode_writes(transaction.writes)
        writes: list[TransactionWrite] = []
        # If a collection is also joined, the join's entry comes last and wins, so all its documents are included.
        for name, filter in dict(derive_read_set(collection, body)).items() if transaction.written else ():
            written = transaction.written.get(name)
            if written and (keys := await self._find_relevant_keys(written, filter, request.deadline_ns)):
                writes += await self._database.aside_if_large(
                    0, written.build_final_writes, keys, is_brief=len(keys) <= INLINE_ENCODE_DOCUMENTS_MAX
                )
        if not writes:
            return None
        byte_count = sum([write.item.byte_count for write in writes])
        if len(writes) > len(transaction.writes) or byte_count > LARGE_LIMITS.byte_count:
            # These derived writes may exceed the limits of a command. The original writes are known to fit.
            writes = transaction.writes
        return await self.encode_writes(writes)

    async def prepare_page(self, request: Request, collection: str, search: TransactionQueryState) -> bytes | None:
        """Return the `pending` field for the next page of a cursor, which includes the writes since its first page."""
        if len(self._transaction.writes) == search.write_count:
            return search.read.pending
        # Safety: the limit may now end the query after the last document that the read set covers.
        search.reads = search.limit = None
        return await self.prepare_read(request, collection, search.read.body)

    async def encode_writes(self, writes: list[TransactionWrite], *, keeps_order: bool = True) -> bytes:
        """Encode the uncommitted writes that are sent along with a read.

        With `keeps_order`, include the order of the inserts, so that the read returns new documents in that order.
        """
        transaction = self._transaction
        # Take the write sets now, because the transaction drops them if it expires during the encoding.
        written, times_ms = transaction.written if keeps_order else {}, transaction.times_ms
        ordered = [name for name in written if transaction.keeps_order[name]]

        def encode() -> bytes:
            positions = [*find_insert_positions(written, writes)] if written else []
            order = DraftOrder(ordered, positions, times_ms).encode() if written or times_ms else None
            return encode_transaction([], writes, bytes_max=self.bytes_max, answer=order)

        return await self._database.aside_if_large(0, encode, is_brief=len(writes) <= INLINE_ENCODE_DOCUMENTS_MAX)

    async def _find_relevant_keys(
        self, written: WriteSet, filter: dict[str, Any], deadline_ns: int
    ) -> Collection[bytes]:
        """Return the keys of the buffered documents that may match a filter, before or after their writes.

        Safety: another client may have changed a stored document since it was read. In that case the commit fails
        anyway, so it does not matter what the read returns.
        """
        if not filter:
            return written.documents
        budget = QueryBudget(on_loop=written.bytes_max <= LARGE_DOCUMENT_BYTES)
        return await self._database.finish_steps(_match_keys_in_steps(written, filter, budget), budget, deadline_ns)


def _is_decided_by_document(filter: Filter) -> bool:
    """Return whether a filter can be tested without a query: it needs no index and no context."""
    return filter.text is None and filter.spatial is None and not filter.uses_expressions


def _is_surely_unaffected(written: WriteSet, filter: dict[str, Any] | None) -> bool:
    """Return whether a brief search shows that no buffered document matches a filter."""
    budget = QueryBudget(on_loop=written.bytes_max <= LARGE_DOCUMENT_BYTES)
    if not filter or not budget.on_loop:
        return False
    for keys in islice(_match_keys_in_steps(written, filter, budget), INLINE_STEPS_MAX):
        if keys is not None or not budget.on_loop:
            return keys == []
    return False


def _match_keys_in_steps(
    written: WriteSet, whole: dict[str, Any], budget: QueryBudget
) -> Iterator[Collection[bytes] | None]:
    """Yield None between steps, and finally the keys of the documents that may match a filter, in write order."""
    if has_too_many_parts(whole, BRANCHES_MAX * SPEC_PARTS_MAX):
        yield from budget.leave_event_loop()
    whole, kept, tests_left = normalize_filter(whole), set[bytes](), COMPARISONS_MAX
    # Each branch on its own is more selective, and may be brief although the whole filter is not.
    for filter in whole["$or"] if whole.keys() == {"$or"} and len(whole["$or"]) <= BRANCHES_MAX else [whole]:
        if not (keys := (yield from written.find_candidate_keys(required_keys(filter)))):
            continue
        if not (is_short := can_run_inline(filter)) or written.bytes_max * len(keys) > LARGE_DOCUMENT_BYTES:
            yield from budget.leave_event_loop()
        # For a complex filter, test only its portable part. Its other conditions may be slow, or depend on more than
        # the document.
        try:
            parsed = prepare_filter(filter) if is_short else None
            if parsed is None or not _is_decided_by_document(parsed):
                parsed = prepare_filter(extract_portable_conditions(filter) or {})
            for key in keys:
                document = written.documents[key]
                for text in [text for text in (document.stored, document.text) if text is not None]:
                    may_match, test_count = parsed.match_with_cost(decode_json(text)) if tests_left > 0 else (True, 0)
                    tests_left -= test_count
                    if may_match:
                        kept.add(key)
                        break
                yield None
        except (InvalidQuery, QueryOverBudget):
            # Keep all candidates. The query reports this error if it hits it too.
            kept.update(keys)
    yield sorted(kept, key=lambda key: written.documents[key].position)
