"""Updates of a single document that is selected by a filter, in sharded databases.

The document may be in any group, and a retry may find a different document in another group. So the primary shard
records under the request's key which document was changed, or that none matched, as it does for a transaction. This
node first searches for the document. If another write changes it before the commit, nothing is recorded, and the search
is repeated. If that keeps happening, the document is reserved. The commit also validates the search if the write
depends on more than that document (`updates.shard_search`), and then the whole collection is reserved.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeAlias

import orjson

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of, redact_outcome
from raftdoc.database import rpcs
from raftdoc.database.descriptions import RequestStatus
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.request_status import INTERNAL_RESULT_PREFIX
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.transactions.spec import TransactionCheck, TransactionWrite
from raftdoc.database.updates.contention import ContentionQueues, add_contention_cause
from raftdoc.database.updates.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.updates.reservation import DocumentReservation
from raftdoc.database.updates.results import DOCUMENT_EVICTED_FIELD, FilterUpdateResult, build_single_result
from raftdoc.database.updates.shard_search import ShardedMatch, ShardedSearch
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, JsonValue, check_id, encode_json, format_id, id_key, id_to_json_value
from raftdoc.document.document import id_json
from raftdoc.document.pieces import decode_json
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    DuplicateKey,
    InvalidRequest,
    Moved,
    NotFound,
    OnePartOnly,
    PreconditionFailed,
    Unavailable,
)
from raftdoc.limits import TRANSACTION_ANSWER_BYTES_MAX
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.outcomes import COLLECTION_NOT_FOUND, error_from_code
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.documents.guards import parse_grant_filter
from raftdoc.statemachine.documents.update_steps import STALE_MATCH_CODES, ReturnDocument
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.outcome import OK, Outcome, StoredDocument
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.transactions.checks import search_check
from raftdoc.statemachine.transactions.handlers import CONFLICT
from raftdoc.statemachine.transactions.locks import BUSY

UpdateRunner: TypeAlias = Callable[[Request, str, str, UpdateSpec], Awaitable[FilterUpdateResult]]

JSON_NULL: Final = b"null"
REJECTION_ERRORS: Final = (InvalidRequest, DuplicateKey, NotFound)
"""The errors with which a found or upserted document rejects the change, and the error for a missing collection."""
UPSERT_RETRIES_MAX: Final = 2
"""How many times an upsert searches again after a duplicate key. The second retry covers a document that was deleted in
the meantime.
"""


SEARCH_AGAIN_CODES: Final = STALE_MATCH_CODES | {CONFLICT, LOCKED, BUSY}
"""The outcomes of an attempt that decide nothing. A search does not wait for locks, because it could starve."""


@dataclass(slots=True)
class _Attempts:
    """What the attempts at one change have in common."""

    reservation: DocumentReservation
    failed_count: int = 0
    duplicate_count: int = 0
    """How often a unique index has rejected the upsert. It is retried, because the filter may match that document."""
    ticket: str = ""


class ShardedSingleUpdates:
    def __init__(
        self,
        dispatcher: RpcDispatcher,
        router: Router,
        placements: PlacementResolver,
        primary: PrimaryShard,
        transactions: CrossShardTransactions,
        updates: UpdateService,
        search: ShardedSearch,
        reads: DocumentReads,
        queries: QueryRunner,
        change_elsewhere: UpdateRunner,
        status_elsewhere: Callable[[Request, str, str], Awaitable[RequestStatus]],
    ) -> None:
        """`change_elsewhere` handles all other kinds of change. `status_elsewhere` looks up the status of one key."""
        self._dispatcher = dispatcher
        self._router = router
        self._placements = placements
        self._primary = primary
        self._transactions = transactions
        self._updates = updates
        self._search = search
        self._reads = reads
        self._queries = queries
        self._change_elsewhere = change_elsewhere
        self._status_elsewhere = status_elsewhere
        self._contention = ContentionQueues(reads.now_ns)

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Update, replace or delete the first matching document, in whichever shard it is.

        Raises:
            UpdateRefused: the change cannot be applied to the document. Nothing was written.
            AnswerForgotten: an earlier attempt applied the change, but its document was too large to be recorded.
        """
        if spec.multi and spec.upsert and not spec.atomic and spec.single_target_id is None:
            info = await self._primary.refresh_collection(request, database, collection, creates=False)
            if info is None or not info.options.get("whole"):
                return await self._change_many_or_insert(request, database, collection, spec)
        plan: UpdatePlan | None = None
        is_elsewhere = spec.multi or spec.single_target_id is not None
        attempts, has_turn = _Attempts(self._updates.create_reservation(request, database, collection)), False
        async with AsyncExitStack() as turn:
            while True:
                if is_elsewhere or len(self._placements.shard_placements(database, collection)) < 2:
                    try:
                        return await self._change_elsewhere(request, database, collection, spec)
                    except OnePartOnly:
                        # The collection may have been recreated, and this node has just learned its new distribution.
                        if is_elsewhere or len(self._placements.shard_placements(database, collection)) < 2:
                            raise
                plan = plan or await self._updates.build_plan(request, database, collection, spec)
                with self._mark_unknown_on_interrupt(request, database):
                    attempt = attempts.failed_count
                    # A sorted write would probably want the same document as the writers in the queue.
                    is_late = plan.has_sort and self._contention.is_busy((database, collection, b""))
                    if not has_turn and (attempt or is_late):
                        has_turn = True
                        await turn.enter_async_context(
                            self._contention.take_turn(database, collection, request.deadline_ns)
                        )
                    try:
                        outcome = await self._attempt_change(request, database, collection, plan, attempts)
                    except REJECTION_ERRORS as error:
                        # An earlier attempt may have succeeded on another document, or before the collection was
                        # dropped.
                        outcome = await self._transactions.record_rejection(request, database, error)
                    except DeadlineExceeded as error:
                        if attempt:
                            add_contention_cause(error)
                        raise
                    finally:
                        attempts.reservation.release()
                    if outcome.code not in SEARCH_AGAIN_CODES:
                        redacted = redact_outcome(request, database, collection, outcome)
                        return await _outcome_to_result(self._queries, redacted, collection, plan)
                    await self._sleep_backoff(request, attempt)
                attempts.failed_count += 1

    async def _change_many_or_insert(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change all matching documents. If none matches, upsert a single document under a derived key."""
        try:
            changed = await self._change_elsewhere(request, database, collection, spec)
        except NotFound as error:
            if error.what != "collection":
                raise
            changed = FilterUpdateResult()
        key = request.idempotency
        if changed.modified or changed.upserted_id is not None or (changed.matched and key is None):
            return changed
        step = replace(request, idempotency=key and key._replace(key=_upsert_key(key.key)), is_key_fresh=False)
        try:
            if not changed.matched:
                return await self.change(step, database, collection, replace(spec, multi=False))
            # The shards' records do not show that no insert is needed, so commit an empty transaction as a record for
            # `get_status`.
            await self._transactions.commit(step, database, [], [], bytes_max=spec.bytes_max, answer=None)
            return changed
        finally:
            request.merge_metadata(step)

    async def get_status(self, request: Request, database: str, key: str) -> RequestStatus:
        """Return a request's status. For a multi-document upsert that changed nothing, use the status of its insert."""
        found = await self._status_elsewhere(request, database, key)
        lacks_one = not found.is_finished and (found.done, found.total) == (0, 1)
        if not lacks_one and found.outcome.code != COLLECTION_NOT_FOUND:
            return found
        try:
            return (await self._status_elsewhere(request, database, _upsert_key(key)))._replace(key=key)
        except NotFound as error:
            if error.what != "request":
                raise
            return found

    async def _sleep_backoff(self, request: Request, attempt: int) -> None:
        """Back off before the next attempt, unless it is the first retry.

        Raises:
            DeadlineExceeded: there is no time left for another attempt.
        """
        if attempt:
            last = PreconditionFailed("other writes have changed each document that was found")
            await self._router.back_off(attempt, request.deadline_ns, last)

    @contextmanager
    def _mark_unknown_on_interrupt(self, request: Request, database: str) -> Iterator[None]:
        """Set an interrupted attempt's outcome to unknown if an earlier one may have applied the write."""
        try:
            yield
        except (DeadlineExceeded, Cancelled, Unavailable) as error:
            if isinstance(error, Unavailable) and error.code != Unavailable.code:
                # Of the Unavailable errors, only a full node's rejection is treated like a deadline. Compare the code,
                # because the error may come from a peer, which sends only the code and not the class.
                raise
            key, primary = request.idempotency, self._placements.primary_placement(database)
            if error.outcome == "not_applied" and key is not None and primary is not None:
                on_primary = request.for_shard(primary.group)
                if self._reads.has_local_outcome(on_primary, database, key.key) is not False:
                    error.outcome = "unknown"
            raise

    async def _attempt_change(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, attempts: _Attempts
    ) -> Outcome:
        """Try to change the currently matching document. With a code in SEARCH_AGAIN_CODES, nothing was recorded."""
        spec, reservation = plan.spec, attempts.reservation
        spec.check_not_rejected()
        if plan.can_check_search:
            match = await self._search_shards(request, database, collection, plan, attempts)
        else:
            match = ShardedMatch(await self._query_first_match(request, database, collection, plan, reservation), {})
        if match is None:
            return Outcome(PreconditionFailed.code)
        found, read_sets, _ = match
        checks, undecided = list[TransactionCheck](), STALE_MATCH_CODES
        if read_sets:
            check = search_check(plan.build_search_condition(found), read_sets)
            checks, undecided = [TransactionCheck(collection, None, check)], SEARCH_AGAIN_CODES
        commit = partial(self._transactions.commit, request, database, bytes_max=spec.bytes_max)
        if found is None and not spec.upsert:
            if request.idempotency is None and not checks:
                return Outcome(OK, data={"results": ()})
            await reservation.admit_search(read_sets)
            return await commit(checks, [], answer=None, undecided=undecided if checks else ())
        size = plan.estimated_growth_bytes + (0 if found is None else found.size)
        step, id, after = await self._queries.run_in_thread_if_large(
            size, plan.compute_replacement, found, is_brief=plan.is_entirely_cheap
        )
        # An id is rarely taken, and the commit would find out. So look only if an attempt has failed.
        if found is None and attempts.failed_count:
            await self._check_upsert_id_free(request, database, collection, plan, id)
        answer, remembered = await self._queries.run_in_thread_if_large(
            max(size, len(after)), _build_responses, plan, found, id, after, is_brief=plan.is_entirely_cheap
        )
        if len(self._placements.shard_placements(database, collection)) < 2:
            # Safety: this node has just learned that the collection is in a single group, so start over. In a
            # transaction, the primary shard would record a rejection under the key if another write changed the
            # document or took a unique value first.
            return Outcome(PreconditionFailed.code)
        write = TransactionWrite(collection, BulkItem(id, step, None, len(after)))
        is_small = len(after) <= LARGE_DOCUMENT_BYTES
        if match.is_unique and not attempts.failed_count and is_small and plan.competes_for(decode_json(after)):
            # The index rejects this document if another match appears, so the other shards need no locks.
            checks, undecided = [], STALE_MATCH_CODES
        await (reservation.admit_search(read_sets) if checks else reservation.admit([step]))
        looks_again = found is None and attempts.duplicate_count < UPSERT_RETRIES_MAX
        outcome = await commit(
            checks, [write], answer=remembered, undecided={*undecided, DuplicateKey.code} if looks_again else undecided
        )
        if looks_again and outcome.code == DuplicateKey.code and not outcome.replayed:
            attempts.duplicate_count += 1
            return Outcome(PreconditionFailed.code)
        if not outcome.is_ok or outcome.replayed:
            return outcome
        return outcome._replace(data={**outcome.data, "answer": answer})

    async def _search_shards(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, attempts: _Attempts
    ) -> ShardedMatch | None:
        """Search, and reserve what the earlier attempts have lost a race for. Return None to start over."""
        groups = [placement.group for placement in self._placements.shard_placements(database, collection)]
        attempts.ticket = attempts.ticket or self._router.new_idempotency_key(groups[0]).key
        search = partial(self._search.find_first, request, database, collection, plan, groups, attempts.ticket)
        try:
            match = await search()
            if match is None or not attempts.failed_count:
                return match
            if match.read_sets and (attempts.failed_count > 1 or match.needs_unchanged_collection):
                await attempts.reservation.reserve_collection(groups)
                return await search()
            if match.found is not None:
                group = self._placements.build_locator(database, collection)(check_id(match.found.document["_id"]))
                if await attempts.reservation.reserve_if_contended(group, match.found.key):
                    return await search()
            return match
        except Moved as moved:
            self._placements.update_distribution(database, collection, moved)
            return None

    async def _query_first_match(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, reservation: DocumentReservation
    ) -> MatchedDocument | None:
        """Return the first matching document with its revision, or None. Used below `Feature.SEARCH_CHECKS`."""
        body = {**plan.spec.to_find_body(), "limit": 1}
        subrequest = PreparedRead.from_request(
            await self._queries.run_in_thread_if_large(0, parse_find, body, is_brief=plan.is_filter_cheap),
            make_find_work,
        )
        reading = replace(request, idempotency=None)
        attempt = 0
        try:
            while True:
                answer = await self._dispatcher.dispatch(rpcs.QUERY, reading, database, collection, subrequest, None)
                # Merge the indexes, because an earlier attempt may have changed a document in any of these shards.
                request.merge_metadata(reading)
                if not answer.documents:
                    return None
                queried = answer.documents[0]
                id = await self._queries.run_in_thread_if_large(len(queried), _id_of, queried)
                await reservation.reserve_if_contended(
                    self._placements.build_locator(database, collection)(id), id_key(id)
                )
                stored = await self._dispatcher.dispatch(rpcs.GET, reading, database, collection, id)
                # Refresh the plan's current time: the query may have matched a time-dependent filter that became true
                # after planning.
                plan.set_now(self._reads.wall_ms())
                if stored is not None:
                    found = await self._queries.run_in_thread_if_large(
                        len(stored.body), _recheck_match, plan, id, stored, queried, is_brief=plan.is_filter_cheap
                    )
                    if found is not None:
                        return found
                reservation.release()
                await self._sleep_backoff(request, attempt)
                attempt += 1
        except NotFound as error:
            # Safety: do not upsert if the database is missing. It may get its name back, and have a matching document.
            if not plan.spec.upsert or error.what == "database":
                request.merge_metadata(reading)
                raise
            return None

    async def _check_upsert_id_free(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, id: DocumentId
    ) -> None:
        """Check that an upsert can create its document.

        Raises:
            DuplicateKey: a document with this id exists, and does not match the filter.
        """
        # Use an internal request: a document that the caller may not read also occupies the id.
        own = self._dispatcher.internal_subrequest(request)
        try:
            stored = await self._dispatcher.dispatch(rpcs.GET, own, database, collection, id)
        except NotFound:
            return
        if stored is None:
            return
        writable = grant_filter_of(request, Verb.WRITE, database, collection)
        if await self._queries.run_in_thread_if_large(
            len(stored.body), _is_upsert_duplicate, plan, stored, writable, is_brief=plan.is_filter_cheap
        ):
            raise error_from_code(DuplicateKey.code, {"collection": collection, "document": format_id(id)})


def _upsert_key(key: str) -> str:
    """Return the key of an upsert's insert. It is the same even if the rest of the request runs under a derived key."""
    return f"{key.partition(DERIVED_KEY_SEPARATOR)[0]}{DERIVED_KEY_SEPARATOR}upsert"


def _id_of(document: bytes) -> DocumentId:
    return check_id(orjson.loads(id_json(document)))


def _recheck_match(plan: UpdatePlan, id: DocumentId, stored: StoredDocument, queried: bytes) -> MatchedDocument | None:
    """Return a document if it still matches and has not moved back in the sort order, or else None.

    `queried` is the version that the query returned.
    """
    document = decode_json(stored.body)
    if not plan.matches(document, was_found=stored.body == queried):
        return None
    if stored.body != queried and plan.may_sort_later(document, queried):
        return None
    return MatchedDocument(id_key(id), stored.revision, document, len(stored.body))


def _is_upsert_duplicate(plan: UpdatePlan, stored: StoredDocument, writable: JsonValue) -> bool:
    """Return whether the existing document with an upsert's id makes the upsert a duplicate."""
    document = decode_json(stored.body)
    # If the caller may not write that document, the state machine rejects the upsert, as in an unsharded database.
    may_write = writable is None or parse_grant_filter(encode_json(writable)).matches(document)
    return may_write and not plan.matches(document)


def _build_responses(
    plan: UpdatePlan, found: MatchedDocument | None, id: DocumentId, after: bytes
) -> tuple[bytes, bytes]:
    """Return the full response to a change, and the possibly shortened version to store under its idempotency key."""
    kept: dict[str, JsonValue] = {"id": id_to_json_value(id)} if found is None else {}
    if plan.spec.answer is not ReturnDocument.NONE:
        before = JSON_NULL if found is None else encode_json(found.document)
        shown = before if plan.spec.answer is ReturnDocument.BEFORE else after
        kept["document"] = decode_json(plan.project(shown, before=None if found is None else found.document))
    answer = INTERNAL_RESULT_PREFIX + encode_json(kept)
    if len(answer) <= TRANSACTION_ANSWER_BYTES_MAX:
        return answer, answer
    del kept["document"]
    return answer, INTERNAL_RESULT_PREFIX + encode_json({**kept, DOCUMENT_EVICTED_FIELD: True})


async def _outcome_to_result(
    queries: QueryRunner, outcome: Outcome, collection: str, plan: UpdatePlan
) -> FilterUpdateResult:
    """Convert an outcome, which may be from an earlier attempt, to the result of the change.

    Raises:
        RaftdocError: the change was rejected.
    """
    if not outcome.is_ok:
        error = error_from_code(outcome.code, {"collection": collection}, outcome.data)
        error.replayed = outcome.replayed
        raise error
    return await build_single_result(queries, outcome, plan)
