"""Updates of a single document that is selected by a filter, in sharded databases.

The document may be in any group, and a retry may find a different document in another group. So the primary shard
records under the request's key which document was changed, or that none matched, as it does for a transaction. This
node first searches for the document. If another write changes it before the commit, nothing is recorded, and the search
is repeated. If that keeps happening, the document is reserved. The commit also validates the search if the write
depends on more than that document (`updates.shard_search`), and then the whole collection is reserved.

An update that leaves its document matching, such as a counter's, needs no two-phase commit (`updates.targets`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of, redact_outcome
from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.descriptions import RequestStatus
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.request_status import INTERNAL_RESULT_PREFIX
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import DocumentEffect, UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import (
    DOCUMENT_EVICTED_FIELD,
    FilterUpdateResult,
    build_single_result,
    encode_target,
    find_target_id,
)
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates.keyed import is_keyed_change
from raftdoc.database.updates.shard_search import ShardedMatch, ShardedSearch
from raftdoc.database.updates.sharded import ShardedUpdates
from raftdoc.database.updates.targets import TARGETS_MAX, step_key
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.waits.lines import WriterLines, add_contention_cause
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.database.waits.shared_searches import SharedSearch, SharedSearches
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, JsonValue, encode_json, format_id, id_to_json_value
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
    RaftdocError,
    Unavailable,
    suppress_missing,
)
from raftdoc.limits import TRANSACTION_ANSWER_BYTES_MAX
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.sharded.targets import target_shards
from raftdoc.routing.outcomes import COLLECTION_NOT_FOUND, check_outcome, error_from_code
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.documents.guards import parse_grant_filter
from raftdoc.statemachine.documents.update_steps import STALE_MATCH_CODES, ReturnDocument
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.outcome import OK, Outcome, StoredDocument
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.shards.service import RESHARDED, Distribution
from raftdoc.statemachine.transactions.checks import search_check
from raftdoc.statemachine.transactions.handlers import CONFLICT
from raftdoc.statemachine.transactions.locks import BUSY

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
    """The state that the attempts at one change share."""

    reservation: DocumentReservation
    failed_count: int = 0
    duplicate_count: int = 0
    """How often a unique index has rejected the upsert. It is retried, because the filter may match that document."""
    ticket: str = ""
    is_match_reused: bool = False
    shared: SharedSearch | None = None
    """Set if the update may continue by the id that it finds. Only the first attempt shares its search."""


class ShardedSingleUpdates:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        transactions: CrossShardTransactions,
        updates: UpdateService,
        search: ShardedSearch,
        reads: DocumentReads,
        queries: QueryRunner,
        sharded: ShardedUpdates,
        status_elsewhere: Callable[[Request, str, str], Awaitable[RequestStatus]],
    ) -> None:
        """`sharded` handles all other kinds of change. `status_elsewhere` looks up the status of one key."""
        self._dispatcher = services.dispatcher
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._primary = primary
        self._transactions = transactions
        self._updates = updates
        self._search = search
        self._shared = SharedSearches(reads.now_ns)
        self._reads = reads
        self._queries = queries
        self._sharded = sharded
        self._status_elsewhere = status_elsewhere
        self._contention = WriterLines(updates.waits, b"across")

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Update, replace or delete the first matching document, in whichever shard it is, or return its id.

        Raises:
            UpdateRefused: the change cannot be applied to the document. Nothing was written.
            AnswerForgotten: an earlier attempt applied the change, but its document was too large to be recorded.
        """
        if spec.multi and spec.upsert and not spec.atomic and spec.single_target_id is None:
            await self._primary.refresh_collection(request, database, collection, creates=False)
            if self._spans_shards(database, collection, spec):
                return await self._change_many_or_insert(request, database, collection, spec)
            if spec.covered and (inserted := await self._find_earlier_insert(request, database, collection, spec)):
                return inserted
        if spec.multi or spec.single_target_id is not None:
            return await self._sharded.change(request, database, collection, spec)
        may_target = request.lost_targets < TARGETS_MAX
        return await self._change_first(request, database, collection, spec, may_target=may_target)

    async def _change_first(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, *, may_target: bool
    ) -> FilterUpdateResult:
        while True:
            if not self._spans_shards(database, collection, spec):
                try:
                    return await self._sharded.change(request, database, collection, spec)
                except OnePartOnly:
                    # The collection may have been recreated, and this node has just learned its new distribution.
                    if not self._spans_shards(database, collection, spec):
                        raise
            request = self._updates.with_fixed_time(request, spec)
            plan = await self._updates.build_plan(request, database, collection, spec)
            attempts = _Attempts(self._updates.create_reservation(request, database, collection))
            # An update that has lost all its targets would lose an attempt without a reservation too.
            attempts.failed_count = int(request.lost_targets >= TARGETS_MAX)
            if may_target and _can_target(request, spec, plan):
                # The plan's filter includes the caller's row filters.
                attempts.shared = SharedSearch((database, collection, request.user, encode_json(plan.spec.filter)))
            with self._mark_unknown_on_interrupt(request, database):
                outcome = await self._attempt_until_decided(request, database, collection, plan, attempts)
                if outcome is not None:
                    redacted = redact_outcome(request, database, collection, outcome)
                    check_outcome(redacted, {"collection": collection})
                    return await build_single_result(self._queries, redacted, plan)

    def _spans_shards(self, database: str, collection: str, spec: UpdateSpec) -> bool:
        is_sharded = len(self._placements.shard_groups(database, collection)) > 1
        return is_sharded and not is_keyed_change(spec, self._placements.shard_key(database, collection))

    async def _attempt_until_decided(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, attempts: _Attempts
    ) -> Outcome | None:
        """Attempt a change, in turns with its competitors. Return None if the collection no longer spans shards."""
        take_turn = partial(self._contention.take_turn, request, (database, collection, b""))
        has_turn = False
        async with AsyncExitStack() as turn:
            while self._spans_shards(database, collection, plan.spec):
                # A sorted write would probably want the same document as the writers in the queue.
                is_late = plan.has_sort and self._contention.is_busy((database, collection, b""))
                if not has_turn and (attempts.failed_count or is_late):
                    has_turn = True
                    await turn.enter_async_context(take_turn())
                try:
                    outcome = await self._attempt_change(request, database, collection, plan, attempts)
                except REJECTION_ERRORS as error:
                    if attempts.is_match_reused:
                        # Safety: nothing has validated the document that rejects the change.
                        attempts.is_match_reused, attempts.failed_count = False, 1
                        continue
                    await self._check_not_applied_before_drop(request, database, error)
                    # An earlier attempt may have succeeded on another document, or before the collection was dropped.
                    reject = partial(
                        self._transactions.record_rejection, database=database, error=error, collection=collection
                    )
                    outcome = await self._record_in_primary(
                        attempts.reservation.request, database, collection, plan.spec, reject
                    )
                except DeadlineExceeded as error:
                    if attempts.failed_count:
                        add_contention_cause(error)
                    raise
                finally:
                    attempts.reservation.release()
                    self._share_result(attempts)
                if outcome.code not in SEARCH_AGAIN_CODES:
                    return outcome
                await self._sleep_backoff(request, attempts.failed_count)
                attempts.failed_count += 1
        return None

    async def _check_not_applied_before_drop(self, request: Request, database: str, rejection: RaftdocError) -> None:
        """Raise KeyExpired if the collection is gone, and the shard of a value of its key has executed the change."""
        is_gone = isinstance(rejection, NotFound) and rejection.what == "collection"
        has_fresh_key = request.idempotency is not None and request.has_fresh_key
        if is_gone and has_fresh_key:
            primary = (await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group
            await self._primary.reject_if_applied_elsewhere(request, database, primary)

    async def _change_many_or_insert(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change all matching documents. If none matches, upsert a single document under a derived key."""
        request = request._replace(now_ms=request.now_ms or self._reads.wall_ms())
        try:
            changed = await self._sharded.change(request, database, collection, spec)
        except NotFound as error:
            if error.what != "collection":
                raise
            changed = FilterUpdateResult()
        key = request.idempotency
        if changed.modified or changed.upserted_id is not None or (changed.matched and key is None):
            return changed
        # The record of the insert expires together with those of the shards.
        key = key and key._replace(key=_upsert_key(key.key), begun_ms=request.report.key_begun_ms or key.begun_ms)
        step = request.fork()._replace(idempotency=key, is_key_fresh=False)
        try:
            if not changed.matched:
                upsert = replace(spec, multi=False)
                return await self._change_first(step, database, collection, upsert, may_target=False)
            # The shards' records do not show that no insert is needed, so commit an empty transaction as a record for
            # `get_status`.
            await self._transactions.commit(step, database, [], [], bytes_max=spec.bytes_max, answer=None)
            return changed
        finally:
            request.report.merge(step.report)

    async def _find_earlier_insert(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult | None:
        """Return the result of the upsert in `_change_many_or_insert`, if that ran before a split placed by a key.

        The shard of the filter's value, which now runs the rest of the change, would insert again.
        """
        if request.idempotency is None:
            return None
        with suppress_missing("request"):
            status = await self._status_elsewhere(request, database, _upsert_key(request.idempotency.key))
            outcome = redact_outcome(request, database, collection, status.outcome._replace(replayed=True))
            plan = await self._updates.build_plan(request, database, collection, replace(spec, multi=False))
            return await build_single_result(self._queries, check_outcome(outcome, {"collection": collection}), plan)
        return None

    async def get_status(self, request: Request, database: str, key: str) -> RequestStatus:
        """Return a request's status: that of its last step, or of the insert of a multi-document upsert."""
        found, number = await self._status_elsewhere(request, database, key), 0
        while find_target_id(found.outcome) is not None:
            number += 2
            found = await self._status_elsewhere(request, database, step_key(key, number - 1))
            if found.outcome.code == COLLECTION_NOT_FOUND or (found.outcome.is_ok and found.total == 0):
                found = await self._status_elsewhere(request, database, step_key(key, number))
            found = found._replace(key=key)
        lacks_one = not found.is_finished and (found.done, found.total) == (0, 1)
        if not lacks_one and found.outcome.code != COLLECTION_NOT_FOUND:
            return found
        with suppress_missing("request"):
            return (await self._status_elsewhere(request, database, _upsert_key(key)))._replace(key=key)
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
        plan.spec.check_not_rejected()
        shared = None if attempts.failed_count else attempts.shared
        if shared is not None and (id := await self._shared.find_target(shared, request.deadline_ns)) is not None:
            return await self._record_answer(request, database, collection, plan.spec, id)
        match = await self._search_shards(request, database, collection, plan, attempts)
        request = attempts.reservation.request
        if match is None:
            return Outcome(PreconditionFailed.code)
        if match.found is not None or plan.spec.upsert:
            return await self._write_match(request, database, collection, plan, attempts, match)
        self._share_result(attempts)
        if not match.read_sets:
            return await self._record_answer(request, database, collection, plan.spec, None)
        checks = _build_search_checks(collection, plan, match)
        return await self._transactions.commit(
            request, database, checks, [], bytes_max=plan.spec.bytes_max, answer=None, undecided=SEARCH_AGAIN_CODES
        )

    async def _write_match(
        self,
        request: Request,
        database: str,
        collection: str,
        plan: UpdatePlan,
        attempts: _Attempts,
        match: ShardedMatch,
    ) -> Outcome:
        """Change the document that a search has found, or insert the document of an upsert."""
        found = match.found
        size = plan.estimated_growth_bytes + (0 if found is None else found.size)
        effect = await self._queries.run_in_thread_if_large(
            size, plan.compute_effect, None if found is None else found.body, is_brief=plan.is_entirely_cheap
        )
        step = plan.build_effect_step(effect, None if found is None else found.revision)
        id, after = effect.id, effect.after or JSON_NULL
        is_relevant = (match.is_unique or attempts.shared is not None) and len(after) <= LARGE_DOCUMENT_BYTES
        stays_matching = is_relevant and plan.competes_for(decode_json(after))
        # If the update took the document out of the filter, all but one of its writers would have to search again.
        target_id = id if stays_matching and attempts.shared is not None else None
        # If an upsert inserts, the others wait for its document instead of racing to insert their own.
        if found is not None:
            self._share_result(attempts, target_id)
            if target_id is not None:
                return await self._record_answer(request, database, collection, plan.spec, id)
        # An id is rarely taken, and the commit would find out. So look only if an attempt has failed.
        if found is None and attempts.failed_count:
            await self._check_upsert_id_free(request, database, collection, plan, id)
        answer, remembered = await self._queries.run_in_thread_if_large(
            max(size, len(after)), _build_responses, plan, effect, is_brief=plan.is_entirely_cheap
        )
        if not self._spans_shards(database, collection, plan.spec):
            # Safety: this node has just learned that the collection is in a single group, so start over. In a
            # transaction, the primary shard would record a rejection under the key if another write changed the
            # document or took a unique value first.
            return Outcome(PreconditionFailed.code)
        # A unique index rejects the new document if another match appears, so the other shards need no locks.
        is_guarded_by_index = match.is_unique and stays_matching and not attempts.failed_count
        if match.is_unclaimed and not is_guarded_by_index:
            # The next attempt searches all shards, for their read sets.
            return Outcome(PreconditionFailed.code)
        checks = [] if is_guarded_by_index else _build_search_checks(collection, plan, match)
        looks_again = found is None and attempts.duplicate_count < UPSERT_RETRIES_MAX
        undecided = (SEARCH_AGAIN_CODES if checks else STALE_MATCH_CODES) | (
            {DuplicateKey.code} if looks_again else set()
        )
        writes = [TransactionWrite(collection, BulkItem(id, step, None, len(after)))]
        outcome = await self._transactions.commit(
            request, database, checks, writes, bytes_max=plan.spec.bytes_max, answer=remembered, undecided=undecided
        )
        if looks_again and outcome.code == DuplicateKey.code and not outcome.replayed:
            attempts.duplicate_count += 1
            return Outcome(PreconditionFailed.code)
        if not outcome.is_ok or outcome.replayed:
            return outcome
        self._share_result(attempts, target_id)
        return outcome._replace(data={**outcome.data, "answer": answer})

    def _share_result(self, attempts: _Attempts, target_id: DocumentId | None = None) -> None:
        """Give a target to the requests that share the search, or without one, finish the search."""
        if attempts.shared is not None and target_id is not None:
            attempts.shared.share(target_id)
        elif attempts.shared is not None:
            self._shared.finish(attempts.shared)

    async def _record_answer(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, target: DocumentId | None
    ) -> Outcome:
        """Record under the request's key that nothing matched, or the id by which it continues (`updates.targets`)."""
        answer = None if target is None else encode_target(target)
        if request.idempotency is None:
            return Outcome(OK, data={"results": ()} if answer is None else {"results": (), "answer": answer})
        record = partial(self._transactions.record_answer, database=database, collection=collection, answer=answer)
        return await self._record_in_primary(request, database, collection, spec, record)

    async def _record_in_primary(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        record: Callable[[Request], Awaitable[Outcome]],
    ) -> Outcome:
        """Call `record`, which stores an outcome that involves no other shard."""
        if not self._spans_shards(database, collection, spec):
            return Outcome(PreconditionFailed.code)
        # Safety: if a split has placed the collection since the search, another attempt may have run in the shard of
        # the filter's value. So the primary shard checks which shard key this attempt has assumed.
        shard_key = self._placements.shard_key(database, collection)
        routes = () if shard_key is None else (Route(collection, shard_key, {}),)
        outcome = await record(request._replace(routes=routes))
        if outcome.code != Moved.code or outcome.data == RESHARDED:
            return outcome
        self._placements.update_distribution(database, collection, Distribution(*outcome.data).to_moved())
        return Outcome(PreconditionFailed.code)

    async def _search_shards(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, attempts: _Attempts
    ) -> ShardedMatch | None:
        """Search, and reserve what the earlier attempts have lost a race for. Return None to start over."""
        shards = self._placements.shard_groups(database, collection)
        groups, distribution = [*shards], self._placements.distribution(database, collection)
        if not plan.spec.upsert and plan.spec.collation is None:
            groups = [groups[number] for number in target_shards(plan.filter, to_query_shards(shards, distribution))]
        attempts.ticket = attempts.ticket or self._router.new_idempotency_key(groups[0]).key
        search = partial(
            self._search.find_first, request, database, collection, plan, groups, attempts.ticket, distribution
        )
        try:
            if len(groups) == len(shards) and not attempts.failed_count:
                find = self._search.find_by_claim
                if match := await find(request, database, collection, plan, groups, attempts.ticket, distribution):
                    return match
            match = await search(may_reuse=not attempts.failed_count)
            attempts.is_match_reused = match is not None and match.is_reused
            if match is None or not attempts.failed_count:
                return match
            document = None if match.found is None else (match.group, match.found.key)
            is_reserved = await attempts.reservation.reserve_after_loss(
                groups, match.read_sets, document, keeps_losing=attempts.failed_count > 1
            )
            return await search() if is_reserved else match
        except Moved as moved:
            self._placements.update_distribution(database, collection, moved)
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


def _can_target(request: Request, spec: UpdateSpec, plan: UpdatePlan) -> bool:
    """Return whether an update can run by id, with its filter as a guard.

    A caller-chosen key is excluded, because its result must be replayed even after the distribution changes.
    """
    is_plain = isinstance(spec.filter, dict) and "_id" not in spec.filter and spec.collation is None
    is_guardable = is_plain and plan.can_be_guarded and plan.is_filter_cheap and not spec.is_delete
    has_callers_key = request.idempotency is not None and not request.has_fresh_key
    return is_guardable and not has_callers_key


def _build_search_checks(collection: str, plan: UpdatePlan, match: ShardedMatch) -> list[TransactionCheck]:
    if not match.read_sets:
        return []
    return [TransactionCheck(collection, None, search_check(plan.build_search_condition(match.found), match.read_sets))]


def _upsert_key(key: str) -> str:
    """Return the key of an upsert's insert. It is the same even if the rest of the request runs under a derived key."""
    return f"{key.partition(DERIVED_KEY_SEPARATOR)[0]}{DERIVED_KEY_SEPARATOR}upsert"


def _is_upsert_duplicate(plan: UpdatePlan, stored: StoredDocument, writable: JsonValue) -> bool:
    """Return whether the existing document with an upsert's id makes the upsert a duplicate."""
    document = decode_json(stored.body)
    # If the caller may not write that document, the state machine rejects the upsert, as in an unsharded database.
    may_write = writable is None or parse_grant_filter(encode_json(writable)).matches(document)
    return may_write and not plan.matches(document)


def _build_responses(plan: UpdatePlan, effect: DocumentEffect) -> tuple[bytes, bytes]:
    """Return the full response to a change, and the possibly shortened version to store under its idempotency key."""
    kept: dict[str, JsonValue] = {"id": id_to_json_value(effect.id)} if effect.before is None else {}
    if plan.spec.answer is not ReturnDocument.NONE:
        kept["document"] = decode_json(plan.build_returned_document(effect))
    answer = INTERNAL_RESULT_PREFIX + encode_json(kept)
    if len(answer) <= TRANSACTION_ANSWER_BYTES_MAX:
        return answer, answer
    del kept["document"]
    return answer, INTERNAL_RESULT_PREFIX + encode_json({**kept, DOCUMENT_EVICTED_FIELD: True})
