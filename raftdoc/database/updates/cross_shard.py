"""Updates of a single document that is selected by a filter, in sharded databases.

The document may be in any group, and a retry may find a different document in another group. So the primary shard
records under the request's key which document was changed, or that none matched, as it does for a transaction. This
node first searches for the document. If another write changes it before the commit, nothing is recorded, and the search
is repeated. If that keeps happening, the document is reserved. The commit also validates the search if the write
depends on more than that document (`updates.shard_search`), and then the whole collection is reserved.

An update that leaves its document matching, such as a counter's, needs no two-phase commit (`updates.targets`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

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
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.database.updates.shard_search import ShardedMatch, ShardedSearch
from raftdoc.database.updates.sharded import ShardedUpdates
from raftdoc.database.updates.targets import TARGETS_MAX, LostTargets, step_key
from raftdoc.database.updates.task import is_collection_not_found
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.waits.lines import WriterLines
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


class _InOneGroup(Exception):
    """Raised when this node learns, during an attempt, that the change concerns only a single group."""


class _Decision(NamedTuple):
    """What one attempt will commit.

    If it has no writes, the primary shard only records the id of the matching document, or that nothing matched.
    """

    target_id: DocumentId | None = None
    checks: Sequence[TransactionCheck] = ()
    writes: Sequence[TransactionWrite] = ()
    undecided: frozenset[str] = SEARCH_AGAIN_CODES
    """The rejection codes that are not recorded under the idempotency key."""
    response: bytes | None = None
    stored_response: bytes | None = None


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
        """`sharded` runs the updates that need no search of all shards for a first match.

        `status_elsewhere` looks up the status of the request with a given idempotency key.
        """
        self.services = services
        self.primary = primary
        self.transactions = transactions
        self.search = search
        self.queries = queries
        self.shared_searches = SharedSearches(reads.now_ns)
        self.lines = WriterLines(updates.waits, b"across")
        self._placements = services.placements
        self._updates = updates
        self._reads = reads
        self._sharded = sharded
        self._status_elsewhere = status_elsewhere

    async def change(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, lost: LostTargets | None = None
    ) -> FilterUpdateResult:
        """Update, replace or delete the first matching document, in whichever shard it is.

        This method may also just find the document without changing it. The result then has only a `target_id`, and the
        caller must change the document with that id. If the document no longer matches by then, the caller calls this
        method again, and passes in `lost` how often that has happened.

        Raises:
            UpdateRefused: the change cannot be applied to the document. Nothing was written.
            AnswerForgotten: an earlier attempt applied the change, but its document was too large to be recorded.
        """
        if spec.multi and spec.upsert and spec.single_target_id is None:
            await self.primary.refresh_collection(request, database, collection, creates=False)
            if self.spans_shards(database, collection, spec):
                return await self._change_many_or_insert(request, database, collection, spec)
            if spec.covered and (inserted := await self._find_earlier_insert(request, database, collection, spec)):
                return inserted
        if spec.multi or spec.single_target_id is not None:
            return await self._sharded.change(request, database, collection, spec)
        return await self._change_first(request, database, collection, spec, lost, may_target=True)

    async def _change_first(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        lost: LostTargets | None,
        *,
        may_target: bool,
    ) -> FilterUpdateResult:
        while True:
            if not self.spans_shards(database, collection, spec):
                try:
                    return await self._sharded.change(request, database, collection, spec)
                except OnePartOnly:
                    # The collection may have been recreated, and this node has just learned its new distribution.
                    if not self.spans_shards(database, collection, spec):
                        raise
            plan = await self._updates.build_plan(request, database, collection, spec)
            loop = UpdateLoop(self._updates.waits, request, database, collection)
            with self._mark_unknown_on_interrupt(request, database), suppress(_InOneGroup):
                update = CrossShardUpdate(self, loop, plan, lost)
                outcome = await update.change(may_target=may_target and _can_target(request, spec, plan))
                redacted = redact_outcome(request, database, collection, outcome)
                check_outcome(redacted, {"collection": collection})
                return await build_single_result(self.queries, redacted, plan)

    def spans_shards(self, database: str, collection: str, spec: UpdateSpec) -> bool:
        is_sharded = len(self._placements.shard_groups(database, collection)) > 1
        return is_sharded and not is_keyed_change(spec, self._placements.shard_key(database, collection))

    async def _change_many_or_insert(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change all matching documents. If none matches, upsert a single document under a derived key."""
        try:
            changed = await self._sharded.change(request, database, collection, spec)
        except NotFound as error:
            if error.what != "collection":
                raise
            changed = FilterUpdateResult()
        key = request.idempotency
        if changed.modified or changed.upserted_id is not None or (changed.matched and key is None):
            return changed
        # The insert runs under a derived idempotency key. Give that key the time at which the original key was first
        # recorded (`begun_ms`), so that the insert's idempotency record expires together with the shards' records.
        key = key and key._replace(key=_upsert_key(key.key), begun_ms=request.report.key_begun_ms or key.begun_ms)
        with request.merging(request.fork()._replace(idempotency=key, is_key_fresh=False)) as step:
            if not changed.matched:
                upsert = spec._replace(multi=False, atomic=False)
                return await self._change_first(step, database, collection, upsert, None, may_target=False)
            # The shards' records do not show that no insert is needed, so commit an empty transaction as a record for
            # `get_status`.
            await self.transactions.commit(step, database, [], [], bytes_max=spec.bytes_max, answer=None)
            return changed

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
            plan = await self._updates.build_plan(request, database, collection, spec._replace(multi=False))
            return await build_single_result(self.queries, check_outcome(outcome, {"collection": collection}), plan)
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


class CrossShardUpdate:
    """Searches all shards for the first match, and changes it. The result is the outcome in the primary shard."""

    def __init__(
        self, service: ShardedSingleUpdates, loop: UpdateLoop, plan: UpdatePlan, lost: LostTargets | None
    ) -> None:
        self._service = service
        self._placements = service.services.placements
        self._loop = loop
        self._database = loop.database
        self._collection = loop.collection
        self._plan = plan
        self._lost = lost
        self._ticket = ""
        self._duplicate_count = 0
        """How often a unique index has rejected the upsert's insert.

        The upsert is then retried, because the document that it collided with may match the filter.
        """
        self._is_match_reused = False
        self._shared: SharedSearch | None = None
        """Set if the update may continue by the id that it finds. Only the first attempt shares its search."""

    async def change(self, *, may_target: bool) -> Outcome:
        """Attempt the change. If a concurrent write gets in first, queue behind the competing writers and try again."""
        loop, plan, subject = self._loop, self._plan, (self._database, self._collection, b"")
        if self._lost is not None and self._lost.total >= TARGETS_MAX:
            # This update has repeatedly chosen a document by id, and each time another writer changed the document
            # first. That would happen again. So start as if one attempt had already lost to a concurrent write, which
            # makes the first attempt lock its document.
            loop.lost_count = 1
        elif may_target:
            # Concurrent updates with the same user and filter share one search. The filter already includes the
            # conditions of the user's grants.
            #
            # `_lost` is set if the update is searching again because its first document stopped matching. Only such a
            # repeated search locks the collection against other writers, so it is not shared with a first search.
            key = *subject, self._loop.request.user, encode_json(plan.spec.filter), self._lost is None
            self._shared = SharedSearch(key)
        # A sorted write would probably want the same document as the writers in the queue.
        is_late = loop.lost_count or (plan.has_sort and self._service.lines.is_busy(subject))
        try:
            outcome = None if is_late else await loop.attempt(self)
        finally:
            self._share_result()
        if outcome is not None:
            return outcome
        return await loop.run_in_turn(self, self._service.lines.take_turn(self._loop.request, subject))

    def _check_spans_shards(self) -> None:
        if not self._service.spans_shards(self._database, self._collection, self._plan.spec):
            raise _InOneGroup

    async def prepare(self) -> _Decision:
        request, plan, lost_count = self._loop.request, self._plan, self._loop.lost_count
        self._is_match_reused = False
        if lost_count > 1:
            last = PreconditionFailed("each document that it found had changed")
            await self._service.services.router.back_off(lost_count - 1, request.deadline_ns, last)
        self._check_spans_shards()
        plan.spec.check_not_rejected()
        if self._shared is not None and not lost_count:
            target_id = await self._service.shared_searches.find_target(self._shared, request.deadline_ns)
            if target_id is not None:
                return _Decision(target_id)
        if (match := await self._search_shards()) is None:
            raise LostRace
        if match.found is not None or plan.spec.upsert:
            return await self._compute(match)
        self._share_result()
        return _Decision(checks=self._build_search_checks(match))

    async def _search_shards(self) -> ShardedMatch | None:
        """Search, and reserve what the earlier attempts have lost a race for. Return None to start over."""
        plan, search, lost_count = self._plan, self._service.search, self._loop.lost_count
        shards = self._placements.shard_groups(self._database, self._collection)
        groups, distribution = [*shards], self._placements.distribution(self._database, self._collection)
        if not plan.spec.upsert and plan.spec.collation is None:
            groups = [groups[number] for number in target_shards(plan.filter, to_query_shards(shards, distribution))]
        self._ticket = self._ticket or self._service.services.router.new_idempotency_key(groups[0]).key
        arguments = self._loop.request, self._database, self._collection, plan, groups, self._ticket, distribution
        reservation = self._loop.reservation if lost_count else self._lost and self._lost.hold
        try:
            if len(groups) == len(shards) and not reservation and (match := await search.find_by_claim(*arguments)):
                return match
            match = await search.find_first(*arguments, may_reuse=not lost_count)
            self._is_match_reused = match is not None and match.is_reused
            if match is None or reservation is None:
                return match
            document = None if match.found is None else (match.group, match.found.key)
            is_reserved = await reservation.reserve_after_loss(
                groups, match.read_sets, document, keeps_losing=lost_count > 1, has_moved=self._lost is not None
            )
            return await search.find_first(*arguments) if is_reserved else match
        except Moved as moved:
            self._placements.update_distribution(self._database, self._collection, moved)
            return None

    async def _compute(self, match: ShardedMatch) -> _Decision:
        """Compute what to commit: the change to the document that the search found, or the insert of an upsert."""
        plan, found, run = self._plan, match.found, self._service.queries.run_in_thread_if_large
        before, revision = (None, None) if found is None else (found.body, found.revision)
        size = plan.estimated_growth_bytes + len(before or b"")
        effect = await run(size, plan.compute_effect, before, is_brief=plan.is_entirely_cheap)
        id, after = effect.id, effect.after or JSON_NULL
        is_relevant = (match.is_unique or self._shared is not None) and len(after) <= LARGE_DOCUMENT_BYTES
        stays_matching = is_relevant and plan.competes_for(decode_json(after))
        # If the update took the document out of the filter, all but one of its writers would have to search again.
        target_id = id if stays_matching and self._shared is not None else None
        # If an upsert inserts, the others wait for its document instead of racing to insert their own.
        if found is not None:
            self._share_result(target_id)
            if target_id is not None:
                return _Decision(target_id)
        elif self._loop.lost_count:
            # An id is rarely taken, and the commit would find out. So look only if an attempt has failed.
            await self._check_upsert_id_free(id)
        responses = await run(max(size, len(after)), _build_responses, plan, effect, is_brief=plan.is_entirely_cheap)
        # Safety: leave the cross-shard path if this node has meanwhile learned that the collection is stored in a
        # single group. If we committed from here, a conflict with a concurrent write would be recorded as the request's
        # final outcome, instead of being retried.
        self._check_spans_shards()
        # A unique index rejects the new document if another match appears, so the other shards need no locks.
        is_guarded_by_index = match.is_unique and stays_matching and not self._loop.lost_count
        if match.is_unclaimed and not is_guarded_by_index:
            # The next attempt searches all shards, for their read sets.
            raise LostRace
        checks = [] if is_guarded_by_index else self._build_search_checks(match)
        undecided = SEARCH_AGAIN_CODES if checks else STALE_MATCH_CODES
        if found is None and self._duplicate_count < UPSERT_RETRIES_MAX:
            undecided |= {DuplicateKey.code}
        item = BulkItem(id, plan.build_effect_step(effect, revision), None, len(after))
        return _Decision(target_id, checks, [TransactionWrite(self._collection, item)], undecided, *responses)

    def _build_search_checks(self, match: ShardedMatch) -> list[TransactionCheck]:
        if not match.read_sets:
            return []
        check = search_check(self._plan.build_search_condition(match.found), match.read_sets)
        return [TransactionCheck(self._collection, None, check)]

    async def _check_upsert_id_free(self, id: DocumentId) -> None:
        """Raise DuplicateKey if a document has the id of the upsert, and does not match the filter."""
        dispatcher, plan = self._service.services.dispatcher, self._plan
        # Use an internal request: a document that the caller may not read also occupies the id.
        own = dispatcher.internal_subrequest(self._loop.request)
        try:
            stored = await dispatcher.dispatch(rpcs.GET, own, self._database, self._collection, id)
        except NotFound:
            return
        writable = grant_filter_of(self._loop.request, Verb.WRITE, self._database, self._collection)
        if stored is not None and await self._service.queries.run_in_thread_if_large(
            len(stored.body), _is_upsert_duplicate, plan, stored, writable, is_brief=plan.is_filter_cheap
        ):
            raise error_from_code(DuplicateKey.code, {"collection": self._collection, "document": format_id(id)})

    def _share_result(self, target_id: DocumentId | None = None) -> None:
        """Give a target to the requests that share the search, or without one, finish the search."""
        if self._shared is not None and target_id is not None:
            self._shared.share(target_id)
        elif self._shared is not None:
            self._service.shared_searches.finish(self._shared)

    async def commit(self, decision: _Decision) -> Outcome:
        try:
            if not decision.checks and not decision.writes:
                return await self._record(None if decision.target_id is None else encode_target(decision.target_id))
            outcome = await self._service.transactions.commit(
                self._loop.request._replace(is_per_document=True),
                self._database,
                decision.checks,
                decision.writes,
                bytes_max=self._plan.spec.bytes_max,
                answer=decision.stored_response,
                undecided=decision.undecided,
            )
        except REJECTION_ERRORS as error:
            return await self.reject(error)
        is_duplicate = outcome.code == DuplicateKey.code and outcome.code in decision.undecided and not outcome.replayed
        self._duplicate_count += is_duplicate
        if is_duplicate or outcome.code in SEARCH_AGAIN_CODES:
            raise LostRace
        if not outcome.is_ok or outcome.replayed or not decision.writes:
            return outcome
        self._share_result(decision.target_id)
        return outcome._replace(data={**outcome.data, "answer": decision.response})

    async def reject(self, error: RaftdocError) -> Outcome:
        request = self._loop.request
        if not isinstance(error, REJECTION_ERRORS):
            raise error
        if self._is_match_reused:
            # Safety: nothing has validated the document that rejects the change.
            raise LostRace
        if is_collection_not_found(error) and request.idempotency is not None and request.has_fresh_key:
            # Before recording that the collection is missing, search the shards for an earlier attempt of this request.
            # If the collection had a shard key, such an attempt may have applied the change in a shard before the drop.
            primary = (await self._placements.fetch_record(self._database, deadline_ns=request.deadline_ns)).group
            await self._service.primary.reject_if_applied_elsewhere(request, self._database, primary)
        # An earlier attempt may have succeeded on another document, or before the collection was dropped.
        return await self._record(error)

    async def _record(self, result: RaftdocError | bytes | None) -> Outcome:
        """Record in the primary shard a result without writes: an error, a match's encoded id, or None for no match."""
        request, database, collection = self._loop.request, self._database, self._collection
        if request.idempotency is None and not isinstance(result, RaftdocError):
            return Outcome(OK, data={"results": ()} if result is None else {"results": (), "answer": result})
        self._check_spans_shards()
        # Safety: if a split has placed the collection since the search, another attempt may have run in the shard of
        # the filter's value. So the primary shard checks which shard key this attempt has assumed.
        shard_key = self._placements.shard_key(database, collection)
        request = request._replace(routes=() if shard_key is None else (Route(collection, shard_key, {}),))
        if isinstance(result, RaftdocError):
            outcome = await self._service.transactions.record_rejection(request, database, result, collection)
        else:
            outcome = await self._service.transactions.record_answer(request, database, collection, result)
        if outcome.code == Moved.code and outcome.data != RESHARDED:
            self._placements.update_distribution(database, collection, Distribution(*outcome.data).to_moved())
        elif outcome.code not in SEARCH_AGAIN_CODES:
            return outcome
        raise LostRace


def _can_target(request: Request, spec: UpdateSpec, plan: UpdatePlan) -> bool:
    """Return whether an update can run by id, with its filter as a guard.

    A caller-chosen key is excluded, because its result must be replayed even after the distribution changes.
    """
    is_plain = isinstance(spec.filter, dict) and "_id" not in spec.filter and spec.collation is None
    is_guardable = is_plain and plan.can_be_guarded and plan.is_filter_cheap and not spec.is_delete
    has_callers_key = request.idempotency is not None and not request.has_fresh_key
    return is_guardable and not has_callers_key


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
