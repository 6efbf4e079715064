"""Changes all documents that a search finds: in chunks that a retry can continue, or in one atomic command."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any, Final

from raftdoc.auth.permissions import redact_reason
from raftdoc.database.bulks.earlier_chunks import RECORDS_PER_YIELD
from raftdoc.database.statements.plan import MatchedDocument
from raftdoc.database.statements.progress import (
    ResumeState,
    encode_progress,
    find_keys_to_reread,
    operation_id,
    resume_state_of,
)
from raftdoc.database.statements.results import (
    ERRORS_REPORTED_MAX,
    FilterUpdateResult,
    RejectedUpdate,
    add_changed_count,
    build_all_rejected_error,
)
from raftdoc.database.updates.search import CollectionReplaced, CommandLimits, FirstMatchChanged
from raftdoc.database.updates.task import IMPOSSIBLE_REVISION, UpdateTask, step_or_raise
from raftdoc.database.waits.lines import WriterLines
from raftdoc.database.writes.bulk import chunk_key
from raftdoc.document import DocumentId, check_id, decode_key, id_key
from raftdoc.document.json_writer import encode_json
from raftdoc.errors import DuplicateKey, InvalidRequest, NotFound, PreconditionFailed, RaftdocError, Resharded, TooLarge
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, COMMAND_BYTES_MAX, MIB, NS_PER_S
from raftdoc.node.tenants import yield_to_others
from raftdoc.routing.outcomes import error_from_code
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    STALE_MATCH_CODES,
    STEPS_MAX,
    BulkMode,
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
ATOMIC_LOSSES_MAX: Final = 2
"""One loss finds the busy documents, and the next reserves them. After more, the whole collection is reserved."""


class MultiUpdate:
    def __init__(self, task: UpdateTask) -> None:
        self._task = task
        self._database = task.database
        self._collection = task.collection
        self._plan = task.plan
        self._search = task.search
        self._shares: WriterLines | None = None
        self._changed = FilterUpdateResult()
        self._reached = ResumeState(), list[bytes]()
        """The progress of a chunked change, and the id keys of the documents that have to be read again."""
        self._found: dict[bytes, MatchedDocument] = {}
        """The documents of the current chunk, by id key."""

    async def change_in_chunks(self, shares: WriterLines | None) -> FilterUpdateResult:
        """Change all matching documents in chunks. If `shares` is given, each new chunk waits for its turn there."""
        self._shares = shares
        changed = self._changed
        try:
            await self._process_all_chunks()
        except RaftdocError as failure:
            error = (
                Resharded(encode_progress([self._current_progress()]))
                if self._task.is_interrupted_by_split(failure)
                else failure
            )
            error.changed_before = changed.modified
            if not self._plan.spec.is_share:
                add_changed_count(error, self._task.request.idempotency)
            elif changed.modified and self._task.request.idempotency is None:
                # Safety: without a key, another node that continued this share would change documents twice.
                error.outcome = "unknown"
            if error is failure:
                raise
            raise error from failure
        if self._plan.spec.is_share or self._plan.spec.covered:
            return changed
        if changed.refused and not changed.modified:
            raise build_all_rejected_error(changed, self._task.request.idempotency)
        if self._task.request.idempotency is not None and self._task.request.report.group is not None:
            changed.operation = operation_id(self._task.request.report.group, self._task.request.idempotency.key)
        return changed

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
                self._task.reservation.release()
                # Large documents are also postponed to the next chunk, but their number decreases, so that is not
                # contention.
                self._task.is_overtaken = 0 < tried_count <= len(left)
            if not self._plan.spec.upsert or changed.matched or changed.upserted_id is not None:
                return
            resume, left = self._reached = await self._upsert()

    async def _change_chunk(
        self, before: ResumeState, left: list[bytes], turn: AsyncExitStack
    ) -> tuple[ResumeState, list[bytes]]:
        """Execute one chunk. Return the overall progress, and the id keys of the documents to read again."""
        unread: list[bytes] = []
        is_guarded = bool(left) and self._task.is_overtaken and self._plan.can_be_guarded
        try:
            # Recorded chunks skip the queue. Otherwise a retry could run out of time before it reached new chunks.
            if self._shares is not None and self._get_recorded_chunk_outcome() is None:
                subject = self._database, self._collection, b""
                await turn.enter_async_context(self._shares.take_turn(self._task.request, subject))
            if left:
                if self._task.is_overtaken and not is_guarded:
                    await self._task.reservation.reserve(await self._search.find_group(), left)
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
            may_restart = self._plan.spec.collection_id is None and not self._changed.matched
            if isinstance(error, CollectionReplaced) and may_restart:
                self._search.restart()
                return ResumeState(), []
            await self._task.raise_unless_decided(error)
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
        mode = BulkMode.UNTIL_REJECTED if self._plan.spec.stops_at_rejection else BulkMode.UNORDERED
        outcome = await self._task.write_command(self._build_chunk_command(steps, resume, key, mode))
        reached = self._count_chunk_results(outcome, refused)
        # Read the recorded chunks locally. A retry that searched and sent each one again would run out of time before
        # it reached new chunks.
        while outcome.replayed and (recorded := self._get_recorded_chunk_outcome()) is not None:
            # Safety: a lagging node may have older records, from an earlier request with this key.
            # The last chunk always goes through the log, so that the response's index covers all chunks.
            if recorded.time_ms < outcome.time_ms or reached[0].is_last or resume_state_of(recorded).is_last:
                break
            reached = self._count_chunk_results(recorded, [])
            self._task.number += 1
            if self._task.number % RECORDS_PER_YIELD == 0:
                await yield_to_others()
        return reached

    def _get_recorded_chunk_outcome(self) -> Outcome | None:
        """Return an earlier attempt's outcome for the next chunk, if this node has it and it has all fields."""
        key = chunk_key(self._task.request.idempotency, self._task.number)
        outcome = None if key is None else self._search.get_recorded_outcome(key)
        if outcome is None or not is_chunk(outcome):
            return None
        # A record of release 0.1.0 lacks the documents that were rejected before the chunk was sent. Only a search
        # finds them.
        return None if resume_state_of(outcome).matched is None else outcome

    def _build_chunk_command(
        self,
        steps: list[WriteStep],
        resume: ResumeState,
        key: Idempotency | None,
        mode: BulkMode,
        search: SearchCheck | None = None,
    ) -> bytes:
        return commands.write_many(
            self._collection,
            steps,
            self._plan.changes_used_by(steps),
            mode=mode,
            resume=resume.encode(),
            bytes_max=self._plan.spec.bytes_max,
            search=search,
            idempotency=key,
        )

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
            if after is not None or not self._task.should_create_collection(error):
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
                refused.append(RejectedUpdate(each.id, step))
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
        created, modified = StepFlag.CREATED, StepFlag.MODIFIED
        # The steps after a rejected one may have no results.
        for key, result in zip(resume.keys, results, strict=False):
            if result.code in STALE_MATCH_CODES:
                continue
            if result.code != "ok":
                self._count_rejected(
                    [RejectedUpdate(self._id_for_key(key), self._build_error(result.code, result.reason))]
                )
            elif result.flags & created:
                changed.upserted_id = resume.upserted_id
            else:
                changed.matched += 1
                changed.modified += bool(result.flags & modified)
        return resume, find_keys_to_reread(resume, results)

    def _id_for_key(self, key: bytes) -> DocumentId:
        """Return an id as it appears in its document, if known. A key does not distinguish 1 from 1.0."""
        found = self._found.get(key)
        return check_id(decode_key(key)[0]) if found is None else found.id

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
        redacted = redact_reason(self._task.request, self._database, self._collection, code, reason)
        return error_from_code(code, {"collection": self._collection}, redacted)

    async def _upsert(self) -> tuple[ResumeState, list[bytes]]:
        """Insert the upserted document.

        If its id exists, that is a rejection, unless the filter matches that document.
        """
        if not await self._is_still_unmatched():
            self._search.restart()
            return ResumeState(), []
        number, key = self._task.number, self._next_chunk_key()
        try:
            step, id_ = await self._search.build_upsert_step()
        except InvalidRequest as error:
            if key is None:
                raise
            # Record the error, because the previous chunk recorded that an insert is pending. Another attempt may have
            # been decided first.
            return self._count_chunk_results(
                await self._task.write_command(
                    commands.record_rejection(error.code, error_to_reason(error), idempotency=key)
                ),
                [],
            )
        resume = self._build_resume_state(None, [id_key(id_)], (), is_last=True)
        resume = resume._replace(upserted=encode_json(id_), upserts=False)
        try:
            command = self._build_chunk_command([step], resume, key, BulkMode.ATOMIC, self._task.prepare_write(step))
            outcome = await self._task.write_command(command)
        except (PreconditionFailed, DuplicateKey) as error:
            self._task.reservation.release()
            try:
                is_in_the_way = await self._task.is_blocked_by_match(error, id_)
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
                self._task.number, self._task.keeps_losing = number, True
                self._search.restart()
                return ResumeState(), []
        else:
            return self._count_chunk_results(outcome, [])
        resume, left = await self._send_chunk([step], resume, key, [])
        if left:
            await self._task.check_upsert_retryable(id_)
        return resume, left

    async def _is_still_unmatched(self) -> bool:
        """Return whether a multi-document upsert may insert. Its chunks were not read from one snapshot."""
        if not self._plan.can_check_search or self._plan.spec.covered:
            return True
        try:
            is_unmatched = await self._task.find_first() is None
        except FirstMatchChanged:
            is_unmatched = False
        except RaftdocError as error:
            await self._task.raise_unless_decided(error)
            return True
        if not is_unmatched:
            self._task.reservation.release()
        return is_unmatched

    async def change_atomically(self) -> FilterUpdateResult:
        """Change all matching documents in one command, or none of them."""
        steps: list[WriteStep] = []
        busy: list[bytes] = []
        lost_count = 0
        while True:
            new_id: DocumentId | None = None
            self._search.check = None
            revisions = {step[1]: step[2] for step in steps}
            try:
                if lost_count > ATOMIC_LOSSES_MAX:
                    await self._task.reservation.reserve_collection([await self._search.find_group()])
                elif busy:
                    await self._task.reservation.reserve(await self._search.find_group(), busy)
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
                await self._task.raise_unless_decided(error)
                steps = []
            changed = [step[1] for step in steps if revisions.get(step[1], step[2]) != step[2]]
            busy = [*dict.fromkeys(changed + busy)]
            search = self._task.prepare_write(steps[0]) if steps else None
            resume = ResumeState(None, True, (), None if new_id is None else encode_json(new_id))
            command = self._build_chunk_command(steps, resume, self._task.request.idempotency, BulkMode.ATOMIC, search)
            try:
                outcome = await self._task.write_command(command)
            except NotFound as error:
                if error.what != "document":
                    raise
            except (PreconditionFailed, DuplicateKey) as error:
                is_refused = isinstance(error, DuplicateKey) and error.index is not None
                if is_refused if new_id is None else not await self._task.is_blocked_by_match(error, new_id):
                    raise
            else:
                return self._count_atomic_results(outcome)
            # A concurrent write intervened. Nothing was applied or recorded, so retry.
            self._task.is_overtaken = self._task.keeps_losing = True
            lost_count += 1
            self._search.restart()

    async def _build_atomic_steps(self) -> list[WriteStep]:
        try:
            found, after = await self._search.next_batch(None, ATOMIC_LIMITS)
        except NotFound as error:
            if not self._task.should_create_collection(error):
                raise
            return []
        if after is not None:
            raise TooLarge("an atomic update", limit=ATOMIC_STEPS_MAX, unit="documents, or 8 MiB")
        steps = [step_or_raise(step) for step in await self._search.build_steps(found, COMMAND_BYTES_MAX)]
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
                changed.upserted_id = resume.upserted_id
            else:
                changed.matched += 1
                changed.modified += bool(result.flags & StepFlag.MODIFIED)
        return changed

    def _next_chunk_key(self) -> Idempotency | None:
        key = chunk_key(self._task.request.idempotency, self._task.number)
        self._task.number += 1
        return key


def _build_postponed_step(key: bytes) -> WriteStep:
    """Return a step that is recorded as missed, so that the next chunk takes this document, even in a retry."""
    return update_steps.replace_step(key, b"", expected=IMPOSSIBLE_REVISION)
