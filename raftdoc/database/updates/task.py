"""One running update or deletion by filter: the commands that it sends, and how it interprets their outcomes.

The result of each command is derived only from its outcome, never from what this attempt meant to send. Under an
idempotency key, the outcome may be from an earlier attempt, which found different documents.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final

import orjson

from raftdoc.auth.permissions import redact_reason
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.updates.contention import ContentionQueues
from raftdoc.database.updates.first_match import FirstMatch
from raftdoc.database.updates.long_changes import DocumentModification, ExpensiveUpdates
from raftdoc.database.updates.plan import MatchedDocument, UpdatePlan
from raftdoc.database.updates.progress import (
    ResumeState,
    encode_progress,
    find_keys_to_reread,
    operation_id,
    resume_state_of,
)
from raftdoc.database.updates.reservation import DocumentReservation
from raftdoc.database.updates.results import (
    ERRORS_REPORTED_MAX,
    FilterUpdateResult,
    RejectedUpdate,
    add_changed_count,
    build_all_rejected_error,
    build_single_result,
)
from raftdoc.database.updates.search import CollectionReplaced, CommandLimits, FirstMatchChanged, UpdateTargetSearch
from raftdoc.database.writes.bulk import chunk_key
from raftdoc.database.writes.earlier_chunks import RECORDS_PER_YIELD
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, check_id, decode_key, format_id, id_key
from raftdoc.document.json_writer import encode_json
from raftdoc.document.value import id_from_stored_value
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
    Resharded,
    TooLarge,
)
from raftdoc.levels import Feature
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, COMMAND_BYTES_MAX, MIB, NS_PER_S
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck, SearchReadSet
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    STALE_MATCH_CODES,
    STEPS_MAX,
    BulkMode,
    DocumentSelection,
    EncodedChange,
    StepFlag,
    WriteStep,
    decode_results,
    error_to_reason,
)
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import Idempotency, Outcome

CHUNK_BYTES: Final = 256 * 1024
CHUNK_RESULT_BYTES: Final = 2 * MIB
"""The maximum total size of the new documents that this node computes for a chunk. The state machine would not accept
more in one command.
"""
CHUNK_KEY_BYTES: Final = 16 * 1024
CHUNK_SEARCH_NS: Final = 5 * NS_PER_S
"""A chunk is sent after this long even if nothing was found. A busy database evicts a key within a minute, and accepts
the next chunk's key only while it still has the previous one.
"""
CHUNK_DELETED_ENTRIES: Final = 8192
"""A full chunk with 64 indexes deletes this many entries, so only indexed arrays make chunks smaller."""
CHUNK_LIMITS: Final = CommandLimits(
    STEPS_MAX, CHUNK_BYTES, CHUNK_KEY_BYTES, CHUNK_SEARCH_NS, CHUNK_DELETED_ENTRIES, discounts_copied_bytes=True
)
"""The limits of a chunk. Its entry is applied without a pause, and its recorded outcome lists the keys."""
ATOMIC_LIMITS: Final = CommandLimits(ATOMIC_STEPS_MAX, ATOMIC_BATCH_BYTES_MAX, ATOMIC_BATCH_BYTES_MAX)
IMPOSSIBLE_REVISION: Final = 1
"""A revision that no document has, so a step that expects it changes nothing."""


class UpdateTask:
    """A running update."""

    def __init__(
        self,
        writes: CommandWriter,
        long_changes: ExpensiveUpdates,
        queries: QueryRunner,
        contention: ContentionQueues,
        reservation: DocumentReservation,
        search: UpdateTargetSearch,
        request: Request,
        database: str,
        collection: str,
        plan: UpdatePlan,
    ) -> None:
        self._writes = writes
        self._long_changes = long_changes
        self._queries = queries
        self._contention = contention
        self._reservation = reservation
        self._shares: ContentionQueues | None = None
        self._request = request
        self._database = database
        self._collection = collection
        self._plan = plan
        self._search = search
        self._number = 0
        """The number of the next command, from which its idempotency key is derived."""
        self._changed = FilterUpdateResult()
        self._reached = ResumeState(), list[bytes]()
        """The progress of a chunked change, and the id keys of the documents that have to be read again."""
        self._found: dict[bytes, MatchedDocument] = {}
        """The documents of the current chunk, by id key."""
        self.is_overtaken = False
        """True while the task is retrying because another write has changed a document that it found."""
        self._has_turn = self._has_lost_guard = False
        self._keeps_losing = False
        """True once a search was invalidated although no other writer in the queue can have been the cause."""

    # One document ---------------------------------------------------------------------------------

    async def change_one(
        self, change_elsewhere: Callable[[], Awaitable[FilterUpdateResult | None]]
    ) -> FilterUpdateResult:
        """Change the first matching document.

        If this task loses a race, it calls `change_elsewhere`, which may run the change on the leader, or returns None.
        """
        step = self._plan.build_by_id_step()
        if step is not None:
            return await self._modify(step, aim=DocumentSelection.FILTERED)
        changed = await self._change_first()
        self.is_overtaken = changed is None
        if changed is None and self._plan.can_be_guarded:
            changed = await self._change_first()
        return changed or await change_elsewhere() or await self._change_after_queueing()

    async def _change_after_queueing(self) -> FilterUpdateResult:
        id = self._plan.spec.single_target_id
        async with self._contention.take_turn(
            self._database,
            self._collection,
            self._request.deadline_ns,
            key=b"" if id is None else id_key(id),
            wants=self._competes_for,
        ):
            self._has_turn = True
            while (changed := await self._change_first()) is None:
                self._keeps_losing = True
            return changed

    def _competes_for(self, document: dict[str, Any]) -> bool:
        # Concurrent writers of one counter never lose their guard. If they made each other queue, the queue would never
        # drain.
        return (self._has_lost_guard or not self._plan.can_be_guarded) and self._plan.competes_for(document)

    async def _change_first(self) -> FilterUpdateResult | None:
        """Change the first matching document. Return None if another write changed it first, or is about to."""
        try:
            self._plan.spec.check_not_rejected()
            found = await self._find_first()
            step = None if found is None else await self._build_step(found)
            made = await self._search.build_upsert_step() if found is None and self._plan.spec.upsert else None
            await self._search.check_projection(found)
        except FirstMatchChanged:
            return None
        except RaftdocError as error:
            self._reservation.release()
            if _is_collection_not_found(error) and self._request.idempotency is not None:
                return await self._record_no_collection()
            if isinstance(error, InvalidRequest) and self._should_record_rejections:
                return await self._record_rejection(error, error_to_reason(error))
            await self._raise_unless_decided(error)
            return await self._record_no_match()
        try:
            if step is not None:
                return await self._modify_found(step)
            if made is not None:
                return await self._insert_upserted(*made)
            self._reservation.release()
            named = self._plan.spec.named
            return await (self._record_no_match() if named is None else self._record_document_missing(named))
        except DuplicateKey as error:
            if made is None or error.replayed or not self._should_record_rejections:
                raise
            self._reservation.release()
            reason = None if error.index is None else {**error_to_reason(error), "index": error.index}
            return await self._record_rejection(error, reason)
        except PreconditionFailed:
            # This was a lost race, because the search has already checked the caller's preconditions.
            return None

    async def _modify_found(self, step: WriteStep) -> FilterUpdateResult | None:
        """Execute the step for a found document. Return None if its guard no longer matches."""
        subject = self._database, self._collection, step[1]
        self._contention.writing.add(subject)
        try:
            return await self._modify(step, aim=DocumentSelection.FOUND, search=await self._admit(step))
        except NotFound as error:
            if error.what != "document" or error.replayed:
                raise
            self._has_lost_guard = True
            return None
        finally:
            self._contention.writing.discard(subject)

    async def _reserve(self, first: FirstMatch) -> bool:
        """Have the leader hold back the writes that would probably defeat this attempt. Return whether it does."""
        group = await self._search.find_group()
        if first.read_set is not None and (self._keeps_losing or first.read_set.searched is None):
            await self._reservation.reserve_collection([group])
            return True
        if first.key is None or self._plan.can_be_guarded:
            return False
        return await self._reservation.reserve_if_contended(group, first.key)

    async def _admit(self, step: WriteStep) -> SearchCheck | None:
        """Let the command with a step pass this task's reservation, and return the check that it has to carry."""
        check = self._search.check
        if check is not None:
            await self._reservation.admit_search(check.read_set)
        elif step[2] is None:
            # The leader could not recognize a step without a revision, and no other write can defeat it.
            self._reservation.release()
        else:
            await self._reservation.admit([step])
        return check

    async def _insert_upserted(self, step: WriteStep, id_: DocumentId) -> FilterUpdateResult | None:
        """Create the document of an upsert whose filter matched nothing.

        Return None if another write created it first.
        """
        try:
            return await self._modify(step, aim=DocumentSelection.FOUND, search=await self._admit(step))
        except (PreconditionFailed, DuplicateKey) as error:
            if error.replayed or not await self._is_blocked_by_match(error, id_):
                raise
            return None

    async def _find_first(self) -> MatchedDocument | None:
        self._reservation.release()
        try:
            return await self._search.find_first(self._reserve if self._has_turn or self._keeps_losing else None)
        except NotFound as error:
            if not self._should_create_collection(error):
                raise
            if self._plan.can_check_search:
                self._search.check = SearchCheck(None, SearchReadSet())
            return None

    def _should_create_collection(self, error: NotFound) -> bool:
        """Return whether an upsert continues after its search has failed with this error.

        Safety: not if the database is gone, because the write would go to a new database with the same name, which was
        never searched.
        """
        return self._plan.spec.upsert and _is_collection_not_found(error) and not isinstance(error, CollectionReplaced)

    async def _modify(
        self, step: WriteStep, *, aim: DocumentSelection, search: SearchCheck | None = None
    ) -> FilterUpdateResult:
        spec = self._plan.spec
        document = spec.named
        if spec.upsert:
            document = check_id(decode_key(step[1])[0])
        modification = DocumentModification(
            self._collection, document, step, self._changes_used_by([step]), spec.answer, spec.bytes_max, aim, search
        )
        outcome = await self._long_changes.modify(self._request, self._database, modification)
        return await build_single_result(self._queries, outcome, self._plan)

    async def _record_document_missing(self, named: DocumentId) -> FilterUpdateResult:
        """Record in the log that the document which the caller addressed by id does not exist.

        Raises:
            NotFound: always.
        """
        return await self._modify(update_steps.delete_step(id_key(named), expected=0), aim=DocumentSelection.ABSENT)

    async def _record_no_collection(self) -> FilterUpdateResult | None:
        """Record in the log that the collection does not exist. Return None if it exists by now.

        A retry then gets the same result. Otherwise it could change documents that the caller has created since, with
        the next statement of the same command.

        Raises:
            NotFound: the collection is missing.
            Moved: another group of a sharded database has to record that.
        """
        key = self._search.routing_key or id_key("")
        try:
            return await self._modify(
                update_steps.delete_step(key, expected=IMPOSSIBLE_REVISION), aim=DocumentSelection.FOUND
            )
        except PreconditionFailed:
            return None

    @property
    def _should_record_rejections(self) -> bool:
        return (
            self._plan.spec.is_refusal_final
            and self._request.idempotency is not None
            and self._writes.level >= Feature.RECORDED_ERRORS
        )

    async def _record_rejection(self, error: RaftdocError, reason: dict[str, Any] | None) -> FilterUpdateResult:
        """Record a rejection under the request's key. If another attempt was decided first, return its result.

        Raises:
            RaftdocError: `error`, if no other attempt was decided. It is recorded, so a delayed attempt has no effect.
        """
        key, routing_key = self._request.idempotency, self._search.routing_key
        assert key is not None
        about = None if routing_key is None else (self._collection, routing_key)
        try:
            outcome = await self._write_command(
                commands.record_rejection(error.code, reason, about=about, idempotency=key)
            )
        except RaftdocError as recorded:
            if recorded.replayed or recorded.code != error.code:
                raise
            # Raise the original error, because the record truncates long messages.
            raise error from None
        return await build_single_result(self._queries, outcome, self._plan)

    async def _record_no_match(self) -> FilterUpdateResult:
        """Report that no document matched. With an idempotency key, this is recorded like any other outcome."""
        key = self._request.idempotency
        if key is None:
            self._changed.replayed = False
            return self._changed
        command = commands.write_many(self._collection, [], mode=BulkMode.UNORDERED, idempotency=key)
        # The outcome may be a replay of an earlier attempt that found a document.
        return await build_single_result(self._queries, await self._write_command(command), self._plan)

    # Many documents -------------------------------------------------------------------------------

    async def change_in_chunks(self, shares: ContentionQueues | None) -> FilterUpdateResult:
        """Change all matching documents in chunks. If `shares` is given, each new chunk waits for its turn there."""
        self._shares = shares
        changed = self._changed
        try:
            await self._process_all_chunks()
        except RaftdocError as failure:
            error = (
                Resharded(encode_progress([self._current_progress()]))
                if self._is_interrupted_by_split(failure)
                else failure
            )
            error.changed_before = changed.modified
            if not self._plan.spec.is_share:
                add_changed_count(error, self._request.idempotency)
            elif changed.modified and self._request.idempotency is None:
                # Safety: without a key, another node that continued this share would change documents twice.
                error.outcome = "unknown"
            if error is failure:
                raise
            raise error from failure
        if self._plan.spec.is_share or self._plan.spec.covered:
            return changed
        if changed.refused and not changed.modified:
            raise build_all_rejected_error(changed, self._request.idempotency)
        if self._request.idempotency is not None and self._request.group is not None:
            changed.operation = operation_id(self._request.group, self._request.idempotency.key)
        return changed

    def _is_interrupted_by_split(self, error: RaftdocError) -> bool:
        """Return whether an error means that a split has moved the documents out of this group."""
        is_undivided = self._request.shard is None or self._request.is_undivided
        is_refusal = isinstance(error, Resharded) or (is_undivided and isinstance(error, Moved | OnePartOnly))
        return is_refusal and error.outcome == "not_applied"

    def _current_progress(self) -> ResumeState:
        resume, left = self._reached
        return self._build_resume_state(resume.after, left, (), is_last=resume.is_last)

    async def _process_all_chunks(self) -> None:
        """Change all matching documents in chunks. If none matches and the request is an upsert, create one."""
        changed = self._changed
        resume, left = ResumeState(), list[bytes]()
        while True:
            while left or not resume.is_last:
                tried_count = len(left)
                async with AsyncExitStack() as turn:
                    resume, left = self._reached = await self._change_chunk(resume, left, turn)
                self._reservation.release()
                # Large documents are also postponed to the next chunk, but their number decreases, so that is not
                # contention.
                self.is_overtaken = 0 < tried_count <= len(left)
            if not self._plan.spec.upsert or changed.matched or changed.upserted_id is not None:
                return
            resume, left = self._reached = await self._upsert()

    async def _change_chunk(
        self, before: ResumeState, left: list[bytes], turn: AsyncExitStack
    ) -> tuple[ResumeState, list[bytes]]:
        """Execute one chunk. Return the overall progress, and the id keys of the documents to read again."""
        unread: list[bytes] = []
        is_guarded = bool(left) and self.is_overtaken and self._plan.can_be_guarded
        try:
            # Recorded chunks skip the queue. Otherwise a retry could run out of time before it reached new chunks.
            if self._shares is not None and self._get_recorded_chunk_outcome() is None:
                deadline_ns = self._request.deadline_ns
                await turn.enter_async_context(self._shares.take_turn(self._database, self._collection, deadline_ns))
            if left:
                if self.is_overtaken and not is_guarded:
                    await self._reservation.reserve(await self._search.find_group(), left)
                found, unread = await self._search.reread_matches(left, CHUNK_RESULT_BYTES)
                after, is_last = before.after, before.is_last
            else:
                is_stopped = self._plan.spec.stops_at_rejection and self._changed.refused
                found, after = ([], None) if is_stopped else await self._find_next_batch(before.after)
                is_last = after is None
            if is_guarded:
                steps, kept, refused = (
                    [self._plan.build_guarded_step(each.key) for each in found],
                    found,
                    list[RejectedUpdate](),
                )
            else:
                steps, kept, refused = await self._build_chunk_steps(found)
            steps += map(_build_postponed_step, unread)
        except RaftdocError as error:
            if isinstance(error, CollectionReplaced) and not self._changed.matched:
                self._search.restart()
                return ResumeState(), []
            await self._raise_unless_decided(error)
            steps, kept, refused, after, is_last = [], [], [], None, True
        if not steps:
            await turn.aclose()
        key = self._next_chunk_key()
        self._found = {each.key: each for each in kept}
        resume = self._build_resume_state(after, [step[1] for step in steps], refused, is_last=is_last)
        if not steps and key is None:
            self._count_rejected(refused)
            return resume, []
        return await self._send_chunk(steps, resume, key, refused)

    async def _send_chunk(
        self, steps: list[WriteStep], resume: ResumeState, key: Idempotency | None, refused: list[RejectedUpdate]
    ) -> tuple[ResumeState, list[bytes]]:
        await self._reservation.admit(steps)
        mode = BulkMode.UNTIL_REJECTED if self._plan.spec.stops_at_rejection else BulkMode.UNORDERED
        outcome = await self._write_command(self._build_chunk_command(steps, resume, key, mode))
        reached = self._count_chunk_results(outcome, refused)
        # Read the recorded chunks locally. A retry that searched and sent each one again would run out of time before
        # it reached new chunks.
        while outcome.replayed and (recorded := self._get_recorded_chunk_outcome()) is not None:
            # Safety: a lagging node may have older records, from an earlier request with this key.
            # The last chunk always goes through the log, so that the response's index covers all chunks.
            if recorded.time_ms < outcome.time_ms or reached[0].is_last or resume_state_of(recorded).is_last:
                break
            reached = self._count_chunk_results(recorded, [])
            self._number += 1
            if self._number % RECORDS_PER_YIELD == 0:
                await yield_to_others()
        return reached

    def _get_recorded_chunk_outcome(self) -> Outcome | None:
        """Return an earlier attempt's outcome for the next chunk, if this node has it and it has all fields."""
        key = chunk_key(self._request.idempotency, self._number)
        outcome = None if key is None else self._search.get_recorded_outcome(key)
        if outcome is None or not is_chunk(outcome):
            return None
        # At cluster version 1, the record lacks the documents that were rejected before the chunk was sent. Only a
        # search finds them.
        return None if resume_state_of(outcome).matched is None else outcome

    def _build_chunk_command(
        self,
        steps: list[WriteStep],
        resume: ResumeState,
        key: Idempotency | None,
        mode: BulkMode,
        search: SearchCheck | None = None,
    ) -> bytes:
        level = self._writes.level
        command = commands.write_many(
            self._collection,
            [update_steps.convert_for_version(level, step) for step in steps],
            self._changes_used_by(steps),
            mode=mode,
            resume=resume.encode(level),
            bytes_max=self._plan.spec.bytes_max,
            search=search,
            idempotency=key,
        )
        return commands.require_version(min(level, Feature.BULK_PROGRESS), command)

    def _build_resume_state(
        self, after: bytes | None, keys: list[bytes], refused: Sequence[RejectedUpdate], *, is_last: bool
    ) -> ResumeState:
        """Return the resume state for a chunk, counting `refused`, the documents that were rejected on this node."""
        changed = self._changed
        first = next(iter([*changed.errors, *refused]), None)
        return ResumeState(
            after,
            is_last,
            tuple(keys),
            modified=changed.modified,
            total=self._search.total,
            matched=changed.matched + len(refused),
            refused=changed.refused + len(refused),
            refusal=None if first is None else (id_key(first.id), first.error.code, error_to_reason(first.error)),
            upserts=self._plan.spec.upsert,
            epoch=self._search.epoch,
        )

    async def _find_next_batch(self, after: bytes | None) -> tuple[list[MatchedDocument], bytes | None]:
        # For a recorded chunk, do not spend time searching. The log ignores what is found, and the next match may be
        # far away by now.
        bounds = CHUNK_LIMITS if self._get_recorded_chunk_outcome() is None else CHUNK_LIMITS._replace(search_ns=0)
        try:
            return await self._search.next_batch(after, bounds)
        except NotFound as error:
            if after is not None or not self._should_create_collection(error):
                raise
            return [], None

    async def _build_chunk_steps(
        self, found: list[MatchedDocument]
    ) -> tuple[list[WriteStep], list[MatchedDocument], list[RejectedUpdate]]:
        """Return the steps of a chunk, their documents, and the documents that were rejected on this node."""
        steps, kept, refused = [], [], []
        made = await self._search.build_steps(found, CHUNK_RESULT_BYTES)
        made += [_build_postponed_step(each.key) for each in found[len(made) :]]
        for each, step in zip(found, made, strict=True):
            if isinstance(step, RaftdocError):
                refused.append(RejectedUpdate(check_id(each.document["_id"]), step))
                if self._plan.spec.stops_at_rejection:
                    break
            else:
                steps.append(step)
                kept.append(each)
        return steps, kept, refused

    def _count_chunk_results(
        self, outcome: Outcome, refused: Sequence[RejectedUpdate]
    ) -> tuple[ResumeState, list[bytes]]:
        """Count the results of a chunk, and the documents that were rejected before it was sent.

        Return the overall progress, and the id keys of the documents that changed concurrently.
        """
        changed, resume = self._changed, resume_state_of(outcome)
        changed.merge_outcome(outcome)
        if outcome.replayed and resume.matched is not None:
            self._adopt_recorded_counts(resume)
        else:
            self._count_rejected(refused)
        results = decode_results(outcome.data["results"])
        # Plain integers are ten times as fast as the flags.
        created, modified = int(StepFlag.CREATED), int(StepFlag.MODIFIED)
        # The steps after a rejected one may have no results.
        for key, result in zip(resume.keys, results, strict=False):
            if result.code in STALE_MATCH_CODES:
                continue
            if result.code != "ok":
                self._count_rejected(
                    [RejectedUpdate(self._id_for_key(key), self._build_error(result.code, result.reason))]
                )
            elif result.flags & created:
                changed.upserted_id = (
                    None if resume.upserted is None else id_from_stored_value(orjson.loads(resume.upserted))
                )
            else:
                changed.matched += 1
                changed.modified += bool(result.flags & modified)
        return resume, find_keys_to_reread(resume, results)

    def _id_for_key(self, key: bytes) -> DocumentId:
        """Return an id as it appears in its document, if known. A key does not distinguish 1 from 1.0."""
        found = self._found.get(key)
        return check_id(decode_key(key)[0] if found is None else found.document["_id"])

    def _adopt_recorded_counts(self, recorded: ResumeState) -> None:
        """Adopt the first attempt's counts before this chunk, as it may have seen different documents."""
        changed = self._changed
        assert recorded.matched is not None
        if recorded.epoch != self._search.epoch:
            self._search.restart(recorded.epoch)
        changed.matched, changed.modified, changed.refused = recorded.matched, recorded.modified, recorded.refused
        if recorded.refusal is not None and not changed.errors:
            key, code, reason = recorded.refusal
            changed.errors.append(RejectedUpdate(check_id(decode_key(key)[0]), self._build_error(code, reason)))

    def _count_rejected(self, refused: Sequence[RejectedUpdate]) -> None:
        changed = self._changed
        changed.matched += len(refused)
        changed.refused += len(refused)
        changed.errors += refused[: max(0, ERRORS_REPORTED_MAX - len(changed.errors))]

    def _build_error(self, code: str, reason: dict[str, Any] | None) -> RaftdocError:
        redacted = redact_reason(self._request, self._database, self._collection, code, reason)
        return error_from_code(code, {"collection": self._collection}, redacted)

    async def _upsert(self) -> tuple[ResumeState, list[bytes]]:
        """Insert the upserted document.

        If its id exists, that is a rejection, unless the filter matches that document.
        """
        if not await self._is_still_unmatched():
            self._search.restart()
            return ResumeState(), []
        number, key = self._number, self._next_chunk_key()
        try:
            step, id_ = await self._search.build_upsert_step()
        except InvalidRequest as error:
            if key is None or self._writes.level < Feature.RECORDED_ERRORS:
                raise
            # Record the error, because the previous chunk recorded that an insert is pending. Another attempt may have
            # been decided first.
            return self._count_chunk_results(
                await self._write_command(
                    commands.record_rejection(error.code, error_to_reason(error), idempotency=key)
                ),
                [],
            )
        resume = self._build_resume_state(None, [id_key(id_)], (), is_last=True)
        resume = resume._replace(upserted=encode_json(id_), upserts=False)
        if self._writes.level >= Feature.UPSERT_RETRIES:
            try:
                command = self._build_chunk_command([step], resume, key, BulkMode.ATOMIC, await self._admit(step))
                outcome = await self._write_command(command)
            except (PreconditionFailed, DuplicateKey) as error:
                self._reservation.release()
                try:
                    is_in_the_way = await self._is_blocked_by_match(error, id_)
                except DuplicateKey as taken:
                    if key is None:
                        raise
                    # Record the rejection, because the previous chunk recorded that an insert is pending.
                    refused = [RejectedUpdate(id_, taken)]
                    return await self._send_chunk(
                        [], self._build_resume_state(None, [], refused, is_last=True), key, refused
                    )
                if is_in_the_way:
                    # Nothing was recorded under the key, so reuse it for whatever the new search finds.
                    self._number, self._keeps_losing = number, True
                    self._search.restart()
                    return ResumeState(), []
            else:
                return self._count_chunk_results(outcome, [])
        resume, left = await self._send_chunk([step], resume, key, [])
        if left:
            await self._check_upsert_retryable(id_)
        return resume, left

    async def _is_still_unmatched(self) -> bool:
        """Return whether a multi-document upsert may insert. Its chunks were not read from one snapshot."""
        if not self._plan.can_check_search or self._plan.spec.covered:
            return True
        try:
            is_unmatched = await self._find_first() is None
        except FirstMatchChanged:
            is_unmatched = False
        except RaftdocError as error:
            await self._raise_unless_decided(error)
            return True
        if not is_unmatched:
            self._reservation.release()
        return is_unmatched

    async def _is_blocked_by_match(self, error: PreconditionFailed | DuplicateKey, id_: DocumentId) -> bool:
        """Return whether an upsert failed because of a document that the filter matches, or matched earlier.

        In that case the search is repeated. If a non-matching document holds the key in a unique index, the upsert is
        rejected.

        Raises:
            DuplicateKey: see `_check_upsert_retryable`.
        """
        if isinstance(error, DuplicateKey) and error.index is not None:
            return error.holder is not None and not await self._search.exists_without_matching(
                error.holder, error.index
            )
        await self._check_upsert_retryable(id_)
        return True

    async def _check_upsert_retryable(self, id_: DocumentId) -> None:
        """Check that an upsert may be retried.

        Raises:
            DuplicateKey: a document with the new id exists, and does not match the filter.
        """
        if await self._search.exists_without_matching(id_key(id_)):
            raise error_from_code(DuplicateKey.code, {"collection": self._collection, "document": format_id(id_)})

    async def change_atomically(self) -> FilterUpdateResult:
        """Change all matching documents in one command, or none of them."""
        steps: list[WriteStep] = []
        busy: list[bytes] = []
        while True:
            new_id: DocumentId | None = None
            self._search.check = None
            revisions = {step[1]: step[2] for step in steps}
            try:
                if busy:
                    await self._reservation.reserve(await self._search.find_group(), busy)
                steps = await self._build_atomic_steps()
                if not steps and self._plan.spec.upsert:
                    if not await self._is_still_unmatched():
                        self._search.restart()
                        continue
                    step, new_id = await self._search.build_upsert_step()
                    steps = [step]
            except CollectionReplaced:
                self._search.restart()
                continue
            except RaftdocError as error:
                await self._raise_unless_decided(error)
                steps = []
            changed = [step[1] for step in steps if revisions.get(step[1], step[2]) != step[2]]
            busy = [*dict.fromkeys(changed + busy)]
            search = await self._admit(steps[0]) if steps else None
            resume = ResumeState(None, True, (), None if new_id is None else encode_json(new_id))
            command = self._build_chunk_command(steps, resume, self._request.idempotency, BulkMode.ATOMIC, search)
            try:
                outcome = await self._write_command(command)
            except NotFound as error:
                if error.what != "document":
                    raise
            except (PreconditionFailed, DuplicateKey) as error:
                is_refused = isinstance(error, DuplicateKey) and error.index is not None
                if is_refused if new_id is None else not await self._is_blocked_by_match(error, new_id):
                    raise
            else:
                return self._count_atomic_results(outcome)
            # A concurrent write intervened. Nothing was applied or recorded, so retry.
            self.is_overtaken = self._keeps_losing = True
            self._reservation.release()
            self._search.restart()

    async def _build_atomic_steps(self) -> list[WriteStep]:
        try:
            found, after = await self._search.next_batch(None, ATOMIC_LIMITS)
        except NotFound as error:
            if not self._should_create_collection(error):
                raise
            return []
        if after is not None:
            raise TooLarge("an atomic update", limit=ATOMIC_STEPS_MAX, unit="documents, or 8 MiB")
        steps = [_step_or_raise(step) for step in await self._search.build_steps(found, COMMAND_BYTES_MAX)]
        if len(steps) < len(found):
            raise TooLarge("what is to be written at once", limit=COMMAND_BYTES_MAX)
        return steps

    def _count_atomic_results(self, outcome: Outcome) -> FilterUpdateResult:
        changed = self._changed
        changed.merge_outcome(outcome)
        resume = resume_state_of(outcome)
        for result in decode_results(outcome.data["results"]):
            if result.flags & StepFlag.CREATED:
                assert resume.upserted is not None
                changed.upserted_id = id_from_stored_value(orjson.loads(resume.upserted))
            else:
                changed.matched += 1
                changed.modified += bool(result.flags & StepFlag.MODIFIED)
        return changed

    # Shared helpers -------------------------------------------------------------------------------

    async def _raise_unless_decided(self, error: RaftdocError) -> None:
        """Raise an error from the search or the computation, unless an earlier attempt has already been decided.

        If one has, any command under its key replays its outcome, regardless of what has happened to the documents
        since. If the collection is missing from the start, record that under the key. Otherwise a delayed attempt could
        change documents that the caller has created since.

        Raises:
            RaftdocError: `error`, because nothing was decided, or there is no time left to fetch the outcome.
        """
        key = chunk_key(self._request.idempotency, self._number)
        # Not for a share: a shard may merely lag behind the primary shard, which decides for all shares whether the
        # collection is missing.
        is_first = self._number == 0 and not self._plan.spec.is_share
        if (
            key is not None
            and is_first
            and _is_collection_not_found(error)
            and self._writes.level >= Feature.RECORDED_ERRORS
        ):
            routing_key = self._search.routing_key
            about = None if routing_key is None else (self._collection, routing_key)
            await self._write_command(commands.record_rejection(error.code, about=about, idempotency=key))
            return
        is_gone = isinstance(error, NotFound) and error.what == "database"
        if (
            key is None
            or is_gone
            or self._is_interrupted_by_split(error)
            or not await self._search.has_recorded_outcome(key.key)
        ):
            raise error
        if isinstance(error, DeadlineExceeded | Cancelled):
            error.outcome = "unknown"
            raise error

    async def _build_step(self, found: MatchedDocument) -> WriteStep:
        """Return the step for a single-document change.

        Raises:
            FirstMatchChanged: another writer is changing the document, or has been waiting for it.
        """
        subject = self._database, self._collection, found.key
        document = found.decode_whole() if found.size <= LARGE_DOCUMENT_BYTES else None
        if not self._has_turn and self._contention.is_wanted_by_holder(subject, document):
            raise FirstMatchChanged
        is_written = subject in self._contention.writing
        if (is_written or self.is_overtaken) and self._plan.can_be_guarded:
            return self._plan.build_guarded_step(found.key)
        if is_written and not self._has_turn:
            raise FirstMatchChanged
        (step,) = await self._search.build_steps([found], COMMAND_BYTES_MAX)
        return _step_or_raise(step)

    def _changes_used_by(self, steps: Sequence[WriteStep]) -> list[EncodedChange]:
        """Return only the changes that these steps need.

        A large new document and its update may not fit in one command together.
        """
        using = [step for step in steps if update_steps.change_position_of(step) is not None]
        if not using:
            return []
        return (
            self._plan.encoded_changes()
            if any(step[2] is None for step in using)
            else self._plan.revision_checked_changes
        )

    def _next_chunk_key(self) -> Idempotency | None:
        key = chunk_key(self._request.idempotency, self._number)
        self._number += 1
        return key

    def _write_command(self, command: bytes) -> Awaitable[Outcome]:
        named = self._plan.spec.named
        return self._writes.write(
            self._request,
            self._database,
            command,
            collection=self._collection,
            document=named,
        )


def _is_collection_not_found(error: RaftdocError) -> bool:
    return isinstance(error, NotFound) and error.what == "collection"


def _build_postponed_step(key: bytes) -> WriteStep:
    """Return a step that is recorded as missed, so that the next chunk takes this document, even in a retry."""
    return update_steps.replace_step(key, b"", expected=IMPOSSIBLE_REVISION)


def _step_or_raise(step: WriteStep | RaftdocError) -> WriteStep:
    """Return a step, or raise the error that prevented it."""
    if isinstance(step, RaftdocError):
        raise step
    return step
