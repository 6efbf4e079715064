"""Continues an update or deletion by filter that is interrupted when a split switches to the new shards.

Each old group processes its documents in id order, so its `ResumeState` says which documents it has handled. The new
shards run the same statement, and skip those documents. Where the progress is kept depends on the idempotency key:

- Without a key, the old groups return their progress in the error that interrupts the statement.
- With a key, the progress is in their idempotency records, where a retry finds it too. The rest of the statement runs
  under a key that is derived from the original one.
- A statement that runs in one id order over all shards (`all_shards`) keeps its original key. Its records are in the
  primary shard, which no split replaces.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager

from raftdoc.auth.permissions import redact_outcome, redact_reason
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.progress import (
    ProcessedRange,
    ResumeState,
    decode_progress,
    find_keys_to_reread,
    operation_id,
    resume_state_of,
)
from raftdoc.database.statements.results import (
    FilterUpdateResult,
    RejectedUpdate,
    add_changed_count,
    build_all_rejected_error,
    build_single_result,
)
from raftdoc.database.updates.all_shards import AllShardUpdates, is_chunk_of_all_shards
from raftdoc.database.updates.cross_shard import ShardedSingleUpdates
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.updates.targets import TARGETS_MAX, LostTargets, build_shared_ticket, step_key
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.database.writes.predecessors import PreSplitAttempt, PreSplitKeyLookup, remainder_key
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import decode_id_key, id_to_json_value
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.errors import TRANSIENT_ERRORS, RaftdocError, Resharded, suppress_missing
from raftdoc.ids import GroupId
from raftdoc.routing.outcomes import COLLECTION_NOT_FOUND, error_from_code, outcome_to_error
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.update_steps import STALE_MATCH_CODES, StepFlag, decode_results
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.shards.service import distribution_in_layout, is_key_registration


class SplitAwareUpdates:
    """The entry point of all changes by filter.

    A change that no split affects goes to the RPC `CHANGE_BY_FILTER` unchanged.
    """

    def __init__(
        self,
        services: NodeServices,
        predecessors: PreSplitKeyLookup,
        primary: PrimaryShard,
        writes: CommandWriter,
        updates: UpdateService,
        single_updates: ShardedSingleUpdates,
        all_shards: AllShardUpdates,
        queries: QueryRunner,
    ) -> None:
        self._placements = services.placements
        self._retries = services.retries
        self._dispatcher = services.dispatcher
        self._predecessors = predecessors
        self._primary = primary
        self._writes = writes
        self._updates = updates
        self._single_updates = single_updates
        self._all_shards = all_shards
        self._queries = queries

    def change(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> Awaitable[FilterUpdateResult]:
        """Run an update or a deletion: see `UpdateService.change`."""
        if spec.is_delete:
            request = request._replace(is_deletion=True)
        # All shards, and the attempts before and after a split, must use the same `$$NOW`.
        request = self._updates.with_fixed_time(request, spec)
        if spec.multi:
            return self._change_many(request, database, collection, spec)
        run = self._run_with_targets if isinstance(spec.filter, dict) and "_id" not in spec.filter else self._run_step
        # Safety: bind all steps to one database. A later one with this name would not have the target.
        return self._retries.run_bound(run, request, database, collection, spec)

    async def _run_with_targets(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Run a single-document update. If its first step only finds the document's id, go on to update by that id.

        If the document no longer matches by then, search again. `updates.targets` explains why this is safe to retry.
        """
        changed = await self._run_step(request, database, collection, spec)
        if changed.target_id is None:
            return changed
        assert isinstance(spec.filter, dict), collection
        is_retry, lost_count = changed.replayed and request.idempotency is not None, 0
        alone, shared = spec._replace(following=()), build_shared_ticket(request.user, spec.filter)
        hold = DocumentReservation(self._updates.waits, request._replace(hold_ticket=shared), database, collection)
        ticket = request.hold_ticket
        try:
            while changed.target_id is not None:
                by_id = alone._replace(filter={"_id": id_to_json_value(changed.target_id), **spec.filter}, upsert=False)
                changed = FilterUpdateResult()
                with suppress_missing("collection"), _begin_step(request, 2 * lost_count + 1, ticket, is_retry) as step:
                    changed = await self._run_step(step, database, collection, by_id, is_retry=is_retry)
                hold.release()
                if changed.matched:
                    break
                lost_count += 1
                lost = LostTargets(lost_count, hold)
                ticket = shared if lost_count < TARGETS_MAX else request.hold_ticket
                with _begin_step(request, 2 * lost_count, ticket, is_retry) as step:
                    changed = await self._run_step(step, database, collection, alone, lost=lost)
        finally:
            hold.release()
        return changed

    async def _run_step(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        *,
        is_retry: bool = False,
        lost: LostTargets | None = None,
    ) -> FilterUpdateResult:
        request, earlier = await self._predecessors.prepare_write(request, database)
        # Replay a targeted update from any group, because a recreated collection may map the id to another one.
        if is_retry and earlier is None and (found := await self._primary.find_outcomes(request, database)):
            return await self._replay_earlier_result(request, database, collection, spec, next(iter(found)))
        if earlier is None and lost is not None:
            # `lost` is set if the update is searching again because the document that it chose has stopped matching.
            # That happens only in a sharded database, so skip the dispatcher, and call the handler for sharded
            # databases directly.
            return await self._single_updates.change(request, database, collection, spec, lost)
        if earlier is None and spec.multi and await self._is_registered_before_key(request, database, collection):
            # An earlier attempt registered the idempotency key before a split, but no old shard has a record of the
            # update. So run the whole update in the new shards.
            changed = FilterUpdateResult(operation=await self._find_operation_id(request, database))
            return await self._resume_in_new_shards(request, database, collection, spec, [ResumeState()], changed, 0)
        if earlier is None:
            return await self._dispatcher.dispatch_once(CHANGE_BY_FILTER, request, database, collection, spec)
        if spec.multi:
            return await self._continue_earlier_attempt(request, database, collection, spec, earlier)
        return await self._replay_earlier_result(request, database, collection, spec, earlier.group)

    async def _change_many(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Run a multi-document change, and continue it in the new shards if a split interrupts it."""
        known = None

        def attempt_in_layout(bound: Request, database: str) -> Awaitable[FilterUpdateResult]:
            nonlocal known
            known = bound.bound_to
            return self._run_step(bound, database, collection, spec)

        try:
            return await self._retries.run_bound(attempt_in_layout, request, database)
        except Resharded as interruption:
            if not interruption.progress:
                raise
            shares = decode_progress(interruption.progress)
        request = request.extended_for_size(request.report.extended_for_bytes)
        try:
            await self._placements.wait_for_split_record(database, known, request.deadline_ns)
            if request.idempotency is not None:
                return (await self.change(request, database, collection, spec))._replace(replayed=False)
        except RaftdocError as error:
            error.changed_before = max(error.changed_before, sum([share.modified for share in shares]))
            error.outcome = "unknown"
            raise
        changed, layout = FilterUpdateResult(replayed=False), 0 if known is None else known.layout
        return await self._resume_in_new_shards(request, database, collection, spec, shares, changed, layout)

    async def _continue_earlier_attempt(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, earlier: PreSplitAttempt
    ) -> FilterUpdateResult:
        """Finish a multi-document change of which an attempt from before a split has left records."""
        if earlier.is_on_primary and (
            _has_only_inserted(spec, earlier) or await self._is_still_on_primary(request, database, collection)
        ):
            return await self._dispatcher.dispatch_once(CHANGE_BY_FILTER, request, database, collection, spec)
        assert request.idempotency is not None
        if not spec.atomic and is_chunk_of_all_shards(earlier.status.outcome):
            # Safety: continue under the earlier attempt's idempotency keys, not under derived ones. That attempt may
            # still be running, and only sharing its keys prevents a chunk from being applied twice.
            changed = await self._all_shards.change(request, database, collection, spec)
            if changed.matched or not spec.upsert:
                return changed
            done = [ResumeState(is_last=True)]
            return await self._resume_in_new_shards(request, database, collection, spec, done, changed, earlier.layout)
        changed, shares = FilterUpdateResult(), []
        for group in earlier.groups if spec.single_target_id is None else [earlier.group]:
            status = earlier.statuses.get(group)
            if status is not None and not is_chunk(status.outcome):
                outcome = redact_outcome(request, database, collection, status.outcome._replace(replayed=True))
                raise outcome_to_error(outcome, {"database": database, "collection": collection})
            shares.append(ResumeState() if status is None else _progress_after_chunk(status.outcome, changed))
        if not spec.atomic:
            changed.operation = await self._find_operation_id(request, database)
        if not spec.upsert:
            # Safety: the progress is that in one collection. In a successor, the rest would change only some documents.
            spec = spec._replace(collection_id=spec.collection_id or earlier.collection_id)
        return await self._resume_in_new_shards(request, database, collection, spec, shares, changed, earlier.layout)

    async def _find_operation_id(self, request: Request, database: str) -> str:
        assert request.idempotency is not None
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        return operation_id(record.group, request.idempotency.key)

    async def _is_registered_before_key(self, request: Request, database: str, collection: str) -> bool:
        """Return whether a split gave the collection a shard key after an earlier attempt of this update had begun.

        This applies only if that attempt registered its idempotency key in the primary shard, and did nothing else.

        With a shard key, the update must record its progress in the primary shard. The registration already occupies
        the original idempotency key there, so the update needs a derived idempotency key.
        """
        key = request.idempotency
        if key is None or not self._placements.has_free_ids or not self._predecessors.may_predate_split(database, key):
            return False
        status = await self._primary.get_key_status(request, database)
        if status is None or not is_key_registration(registration := status.outcome.data):
            return False
        # Safety: if an attempt has already begun under the derived idempotency key, keep using that key, even if the
        # database has been split again since.
        rest = request._replace(idempotency=key._replace(key=remainder_key(key.key, 0)))
        if await self._primary.get_key_status(rest, database) is not None:
            return True
        if not await self._primary.is_registered_for(request, database, collection):
            return False
        distribution = self._placements.distribution(database, collection)
        is_placed_since = distribution.shard_key is not None and registration.get("near") != distribution.rule
        return is_placed_since and not await self._primary.find_outcomes(request, database)

    async def _is_still_on_primary(self, request: Request, database: str, collection: str) -> bool:
        """Return whether the primary shard still has the documents. Another attempt may then still be running there."""
        await self._primary.refresh_collection(request, database, collection, creates=False)
        return self._placements.distribution(database, collection).is_whole

    async def _replay_earlier_result(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, group: GroupId
    ) -> FilterUpdateResult:
        """Return the result of an earlier attempt's single-document change.

        This sends a command, because a large document is returned only through the log.
        """
        assert request.idempotency is not None
        plan = await self._updates.build_plan(request, database, collection, spec)
        with request.merging(request.for_shard(group)) as step:
            command = commands.look_up_outcome(request.idempotency)
            outcome = await self._writes.write(step, database, command, collection=collection, document=spec.named)
        return await build_single_result(self._queries, outcome, plan)

    async def _resume_in_new_shards(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        shares: Sequence[ResumeState],
        changed: FilterUpdateResult,
        layout: int,
    ) -> FilterUpdateResult:
        """Add the old groups' counts to `changed`, and have the new shards do the rest."""
        for share in shares:
            changed.matched += share.matched or 0
            changed.modified += share.modified
            changed.refused += share.refused
            if share.refusal is not None:
                key, code, reason = share.refusal
                error = error_from_code(
                    code, {"collection": collection}, redact_reason(request, database, collection, code, reason)
                )
                changed.errors.append(RejectedUpdate(decode_id_key(key), error))
        upserts = spec.upsert and not changed.matched and changed.upserted_id is None
        if upserts or any(share.keys or not share.is_last for share in shares):
            rest = spec._replace(upsert=upserts)
            try:
                changed.add(await self._change_remainder(request, database, collection, rest, shares, layout))
            except RaftdocError as error:
                error.changed_before += changed.modified
                add_changed_count(error, request.idempotency)
                raise
        if changed.refused and not changed.modified:
            raise build_all_rejected_error(changed, request.idempotency)
        return changed

    async def _change_remainder(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        shares: Sequence[ResumeState],
        layout: int,
    ) -> FilterUpdateResult:
        info = await self._primary.refresh_collection(request, database, collection, creates=False)
        rule = None if info is None else distribution_in_layout(info.options, layout).rule
        covered = [
            ProcessedRange(span.lo, span.hi - 1, rule, share.after, share.is_last, share.keys)
            for span, share in zip(shard_hash_ranges(len(shares)), shares, strict=True)
        ]
        key = request.idempotency and request.idempotency._replace(key=remainder_key(request.idempotency.key, layout))
        with request.merging(request.fork()._replace(idempotency=key, layout=None)) as step:
            return await self.change(step, database, collection, spec._replace(covered=(*spec.covered, *covered)))


@contextmanager
def _begin_step(request: Request, number: int, ticket: str, is_retry: bool) -> Iterator[Request]:
    """Yield the request for step `number` of an update that alternates between finding an id and writing by that id.

    Each step has its own idempotency key. `is_retry` means that an earlier attempt may have run the step.
    """
    key = request.idempotency
    step = request.fork()._replace(idempotency=key and key._replace(key=step_key(key.key, number)), hold_ticket=ticket)
    try:
        yield step
    except TRANSIENT_ERRORS as error:
        if is_retry and not isinstance(error, ROUTING_ERRORS):
            error.outcome = "unknown"
        raise
    finally:
        request.report.merge(step.report)


def _has_only_inserted(spec: UpdateSpec, earlier: PreSplitAttempt) -> bool:
    """Return whether a multi-document upsert found no collection.

    The primary shard then replays that and the insert.
    """
    return (
        spec.upsert
        and not spec.atomic
        and spec.single_target_id is None
        and earlier.status.outcome.code == COLLECTION_NOT_FOUND
    )


def _progress_after_chunk(outcome: Outcome, changed: FilterUpdateResult) -> ResumeState:
    """Return the progress of a change after a recorded chunk.

    In the result, `keys` has the documents that have to be read again.
    """
    resume, results = resume_state_of(outcome), decode_results(outcome.data["results"])
    changed.merge_outcome(outcome._replace(replayed=True))
    matched, modified, refused, refusal = resume.matched or 0, resume.modified, resume.refused, resume.refusal
    for number, result in enumerate(results):
        if result.code in STALE_MATCH_CODES:
            continue
        if result.code == OK and result.flags & StepFlag.CREATED:
            changed.upserted_id = resume.upserted_id
            continue
        matched, modified = matched + 1, modified + bool(result.flags & StepFlag.MODIFIED)
        if result.code != OK:
            refused, refusal = refused + 1, refusal or (resume.keys[number], result.code, result.reason or {})
    left = tuple(find_keys_to_reread(resume, results)) if resume.keys else ()
    return resume._replace(keys=left, matched=matched, modified=modified, refused=refused, refusal=refusal)
