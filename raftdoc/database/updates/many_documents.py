"""Changes all documents that a search finds: in chunks that a retry can continue, or in one atomic command."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple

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
from raftdoc.database.updates.loop import LostRace
from raftdoc.database.updates.search import Batch, CollectionReplaced, CommandLimits
from raftdoc.database.updates.task import IMPOSSIBLE_REVISION, UpdateTask, step_or_raise
from raftdoc.database.waits.lines import WriterLines
from raftdoc.database.writes.bulk import chunk_key
from raftdoc.document import DocumentId, decode_id_key, id_key
from raftdoc.document.json_writer import encode_json
from raftdoc.errors import DuplicateKey, InvalidRequest, NotFound, PreconditionFailed, RaftdocError, Resharded, TooLarge
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, COMMAND_BYTES_MAX, MIB, NS_PER_S
from raftdoc.node.tenants import yield_to_others
from raftdoc.routing.outcomes import error_from_code
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    STALE_MATCH_CODES,
    STEPS_MAX,
    BulkMode,
    WriteStep,
    decode_results,
    error_to_reason,
)
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import OK, Idempotency, Outcome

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


class _Chunk(NamedTuple):
    """The part of a multi-document update that is sent as one command."""

    steps: list[WriteStep]
    new_id: DocumentId | None = None
    """The id of the new document, if the chunk's only step is the insert of an upsert."""
    refused: Sequence[RejectedUpdate] = ()
    """The documents to which the update could not be applied when this node computed it. They have no steps."""
    after: bytes | None = None
    is_last: bool = True
    """`after` is the id key after which the update continues. `is_last` is True if no documents remain."""


class MultiUpdate:
    """Changes all matching documents in chunks. Each attempt writes one chunk, or inserts an upsert's document."""

    def __init__(self, task: UpdateTask, shares: WriterLines | None) -> None:
        """Each chunk first waits in the queue `shares`, if given, so that shards send large chunks one at a time."""
        self._task = task
        self._loop = task.loop
        self._plan = task.plan
        self._search = task.search
        self._shares = shares
        self._turn = AsyncExitStack()
        self._changed = FilterUpdateResult()
        self._resume = ResumeState()
        self._left: list[bytes] = []
        """The id keys of the documents that have to be read again."""
        self._found: dict[bytes, MatchedDocument] = {}
        """The documents of the current chunk, by id key."""

    async def change(self) -> FilterUpdateResult:
        changed, is_upsert, request = self._changed, self._plan.spec.upsert, self._loop.request
        try:
            async with self._turn:
                while not self._is_search_done or (is_upsert and not changed.matched and changed.upserted_id is None):
                    await self._loop.attempt(self)
        except RaftdocError as failure:
            error = failure
            if self._task.is_interrupted_by_split(failure):
                progress = self._build_resume_state(self._resume.after, self._left, (), is_last=self._resume.is_last)
                error = Resharded(encode_progress([progress]))
            error.changed_before = changed.modified
            if not self._plan.spec.is_share:
                add_changed_count(error, request.idempotency)
            elif changed.modified and request.idempotency is None:
                # Safety: without a key, another node that continued this share would change documents twice.
                error.outcome = "unknown"
            if error is failure:
                raise
            raise error from failure
        if self._plan.spec.is_share or self._plan.spec.covered:
            return changed
        if changed.refused and not changed.modified:
            raise build_all_rejected_error(changed, request.idempotency)
        if request.idempotency is not None and request.report.group is not None:
            changed.operation = operation_id(request.report.group, request.idempotency.key)
        return changed

    @property
    def _is_search_done(self) -> bool:
        return self._resume.is_last and not self._left

    def _restart(self) -> None:
        self._search.restart()
        self._resume, self._left = ResumeState(), []

    async def prepare(self) -> _Chunk:
        await self._turn.aclose()
        self._found = {}
        if self._is_search_done:
            try:
                step, new_id = await self._task.prepare_insert()
            except LostRace:
                self._restart()
                raise
            return _Chunk([step], new_id)
        # Recorded chunks skip the queue. Otherwise a retry could run out of time before it reached new chunks.
        if self._shares is not None and self._get_recorded_chunk_outcome() is None:
            subject = self._loop.database, self._loop.collection, b""
            await self._turn.enter_async_context(self._shares.take_turn(self._loop.request, subject))
        if not self._left:
            found, after = await self._find_next_batch()
            return await self._build_chunk(found, after, is_last=after is None)
        is_guarded = self._loop.lost_count > 0 and self._plan.can_be_guarded
        if self._loop.lost_count and not is_guarded:
            await self._loop.reservation.reserve(await self._search.find_group(), self._left)
        found, unread = await self._search.reread_matches(self._left, CHUNK_RESULT_BYTES)
        chunk = await self._build_chunk(found, self._resume.after, is_last=self._resume.is_last, is_guarded=is_guarded)
        chunk.steps.extend(map(_build_postponed_step, unread))
        return chunk

    async def _find_next_batch(self) -> Batch:
        if self._plan.spec.stops_at_rejection and self._changed.refused:
            return [], None
        # For a recorded chunk, do not spend time searching. The log ignores what is found, and the next match may be
        # far away by now.
        bounds = CHUNK_LIMITS if self._get_recorded_chunk_outcome() is None else CHUNK_LIMITS._replace(search_ns=0)
        return await self._task.next_batch(self._resume.after, bounds)

    async def _build_chunk(
        self, found: list[MatchedDocument], after: bytes | None, *, is_last: bool, is_guarded: bool = False
    ) -> _Chunk:
        steps, refused = [], []
        made: list[WriteStep | RaftdocError]
        if is_guarded:
            made = [self._plan.build_guarded_step(each.key) for each in found]
        else:
            made = await self._search.build_steps(found, CHUNK_RESULT_BYTES)
        made += [_build_postponed_step(each.key) for each in found[len(made) :]]
        for each, step in zip(found, made, strict=True):
            if isinstance(step, RaftdocError):
                refused.append(RejectedUpdate(each.id, step))
                if self._plan.spec.stops_at_rejection:
                    break
            else:
                steps.append(step)
                self._found[each.key] = each
        return _Chunk(steps, None, refused, after, is_last)

    async def reject(self, error: RaftdocError) -> None:
        if (
            isinstance(error, CollectionReplaced)
            and self._plan.spec.collection_id is None
            and not self._changed.matched
        ):
            self._restart()
        elif self._is_search_done and isinstance(error, InvalidRequest) and (key := self._next_chunk_key()):
            # Record the error, because the previous chunk recorded that an insert is pending. Another attempt may have
            # been decided first.
            command = commands.record_rejection(error.code, error_to_reason(error), idempotency=key)
            self._count_chunk_results(await self._task.write_command(command))
        else:
            await self._task.raise_unless_decided(error)
            await self.commit(_Chunk([]))

    async def commit(self, chunk: _Chunk) -> None:
        steps, new_id, refused, after, is_last = chunk
        if new_id is not None:
            await self._upsert(steps[0], new_id)
            return
        if not steps:
            await self._turn.aclose()
        key, tried_count = self._next_chunk_key(), len(self._left)
        resume = self._build_resume_state(after, [step[1] for step in steps], refused, is_last=is_last)
        if steps or key is not None:
            await self._send_chunk(steps, resume, key, refused)
        else:
            self._count_rejected(refused)
            self._resume, self._left = resume, []
        # Large documents are also postponed to the next chunk, but their number decreases, so that is not contention.
        if 0 < tried_count <= len(self._left):
            raise LostRace
        self._loop.lost_count = 0

    async def _upsert(self, step: WriteStep, id_: DocumentId) -> None:
        """Insert the upsert's document. A duplicate id is an error, unless the filter matches that document."""
        number, key = self._task.number, self._next_chunk_key()
        resume = self._build_resume_state(None, [id_key(id_)], (), is_last=True)
        resume = resume._replace(upserted=encode_json(id_), upserts=False)
        try:
            outcome = await self._task.write_many([step], resume, key, BulkMode.ATOMIC, self._task.prepare_write(step))
        except (PreconditionFailed, DuplicateKey) as error:
            self._loop.reservation.release()
            try:
                is_in_the_way = await self._task.is_blocked_by_match(error, id_)
            except DuplicateKey as taken:
                if key is None:
                    raise
                # Record the rejection, because the previous chunk recorded that an insert is pending.
                refused = [RejectedUpdate(id_, taken)]
                await self._send_chunk([], self._build_resume_state(None, [], refused, is_last=True), key, refused)
                return
            if is_in_the_way:
                # Nothing was recorded under the key, so reuse it for whatever the new search finds.
                self._task.number, self._loop.keeps_losing = number, True
                self._restart()
                raise LostRace from None
        else:
            self._count_chunk_results(outcome)
            return
        await self._send_chunk([step], resume, key, [])
        if self._left:
            await self._task.check_upsert_retryable(id_)

    async def _send_chunk(
        self, steps: list[WriteStep], resume: ResumeState, key: Idempotency | None, refused: Sequence[RejectedUpdate]
    ) -> None:
        mode = BulkMode.UNTIL_REJECTED if self._plan.spec.stops_at_rejection else BulkMode.UNORDERED
        outcome = await self._task.write_many(steps, resume, key, mode)
        self._count_chunk_results(outcome, refused)
        # Read the recorded chunks locally. A retry that searched and sent each one again would run out of time before
        # it reached new chunks.
        while outcome.replayed and (recorded := self._get_recorded_chunk_outcome()) is not None:
            # Safety: a lagging node may have older records, from an earlier request with this key.
            # The last chunk always goes through the log, so that the response's index covers all chunks.
            if recorded.time_ms < outcome.time_ms or self._resume.is_last or resume_state_of(recorded).is_last:
                break
            self._count_chunk_results(recorded)
            self._task.number += 1
            if self._task.number % RECORDS_PER_YIELD == 0:
                await yield_to_others()

    def _next_chunk_key(self) -> Idempotency | None:
        key = chunk_key(self._loop.request.idempotency, self._task.number)
        self._task.number += 1
        return key

    def _get_recorded_chunk_outcome(self) -> Outcome | None:
        """Return an earlier attempt's outcome for the next chunk, if this node has it and it has all fields."""
        key = chunk_key(self._loop.request.idempotency, self._task.number)
        outcome = None if key is None else self._search.get_recorded_outcome(key)
        if outcome is None or not is_chunk(outcome):
            return None
        # A record of release 0.1.0 lacks the documents that were rejected before the chunk was sent. Only a search
        # finds them.
        return None if resume_state_of(outcome).matched is None else outcome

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

    def _count_chunk_results(self, outcome: Outcome, refused: Sequence[RejectedUpdate] = ()) -> None:
        """Advance past a chunk. Count its results, and the documents that were rejected before it was sent."""
        changed, resume = self._changed, resume_state_of(outcome)
        changed.merge_outcome(outcome)
        if outcome.replayed and resume.matched is not None:
            self._adopt_recorded_counts(resume)
        else:
            self._count_rejected(refused)
        results, new_id = decode_results(outcome.data["results"]), resume.upserted_id
        # The steps after a rejected one may have no results.
        for key, result in zip(resume.keys, results, strict=False):
            if result.code == OK:
                changed.count_step(result, new_id)
            elif result.code not in STALE_MATCH_CODES:
                error = self._build_error(result.code, result.reason)
                self._count_rejected([RejectedUpdate(self._id_for_key(key), error)])
        self._resume, self._left = resume, find_keys_to_reread(resume, results)

    def _id_for_key(self, key: bytes) -> DocumentId:
        """Return an id as it appears in its document, if known. A key does not distinguish 1 from 1.0."""
        found = self._found.get(key)
        return decode_id_key(key) if found is None else found.id

    def _adopt_recorded_counts(self, recorded: ResumeState) -> None:
        """Adopt the first attempt's counts before this chunk, as it may have seen different documents."""
        changed = self._changed
        assert recorded.matched is not None
        if recorded.epoch != self._search.epoch:
            self._search.restart(recorded.epoch)
        changed.matched, changed.modified, changed.refused = recorded.matched, recorded.modified, recorded.refused
        if recorded.refusal is not None and not changed.errors:
            key, code, reason = recorded.refusal
            changed.errors.append(RejectedUpdate(decode_id_key(key), self._build_error(code, reason)))

    def _count_rejected(self, refused: Sequence[RejectedUpdate]) -> None:
        changed = self._changed
        changed.matched += len(refused)
        changed.refused += len(refused)
        changed.errors += refused[: max(0, ERRORS_REPORTED_MAX - len(changed.errors))]

    def _build_error(self, code: str, reason: dict[str, Any] | None) -> RaftdocError:
        redacted = redact_reason(self._loop.request, self._loop.database, self._loop.collection, code, reason)
        return error_from_code(code, {"collection": self._loop.collection}, redacted)


class AtomicUpdate:
    """The `UpdateMethod` that changes all matches in one command, or none of them."""

    def __init__(self, task: UpdateTask) -> None:
        self._task = task
        self._revisions: dict[bytes, int | None] = {}
        """The revisions that the previous attempt expected, by id key."""
        self._busy: list[bytes] = []
        """The id keys of the documents that have changed between two attempts."""

    async def prepare(self) -> _Chunk:
        loop, search = self._task.loop, self._task.search
        search.restart()
        search.check, loop.keeps_losing = None, loop.lost_count > 0
        if loop.lost_count > ATOMIC_LOSSES_MAX:
            await loop.reservation.reserve_collection([await search.find_group()])
        elif self._busy:
            await loop.reservation.reserve(await search.find_group(), self._busy)
        found, after = await self._task.next_batch(None, ATOMIC_LIMITS)
        if after is not None:
            raise TooLarge("an atomic update", limit=ATOMIC_STEPS_MAX, unit="documents, or 8 MiB")
        steps = [step_or_raise(step) for step in await search.build_steps(found, COMMAND_BYTES_MAX)]
        if len(steps) < len(found):
            raise TooLarge("what is to be written at once", limit=COMMAND_BYTES_MAX)
        changed = [step[1] for step in steps if self._revisions.get(step[1], step[2]) != step[2]]
        self._busy, self._revisions = [*dict.fromkeys(changed + self._busy)], {step[1]: step[2] for step in steps}
        if steps or not self._task.plan.spec.upsert:
            return _Chunk(steps)
        step, new_id = await self._task.prepare_insert()
        return _Chunk([step], new_id)

    async def reject(self, error: RaftdocError) -> FilterUpdateResult:
        if isinstance(error, CollectionReplaced):
            raise LostRace
        await self._task.raise_unless_decided(error)
        return await self.commit(_Chunk([]))

    async def commit(self, chunk: _Chunk) -> FilterUpdateResult:
        task, steps, new_id = self._task, chunk.steps, chunk.new_id
        search = task.prepare_write(steps[0]) if steps else None
        resume = ResumeState(None, True, (), None if new_id is None else encode_json(new_id))
        try:
            outcome = await task.write_many(steps, resume, task.loop.request.idempotency, BulkMode.ATOMIC, search)
        except NotFound as error:
            if error.what != "document":
                raise
            raise LostRace from None
        except (PreconditionFailed, DuplicateKey) as error:
            is_refused = isinstance(error, DuplicateKey) and error.index is not None
            if is_refused if new_id is None else not await task.is_blocked_by_match(error, new_id):
                raise
            raise LostRace from None
        changed, new_id = FilterUpdateResult(), resume_state_of(outcome).upserted_id
        changed.merge_outcome(outcome)
        for result in decode_results(outcome.data["results"]):
            changed.count_step(result, new_id)
        return changed


def _build_postponed_step(key: bytes) -> WriteStep:
    """Return a step that is recorded as missed, so that the next chunk takes this document, even in a retry."""
    return update_steps.replace_step(key, b"", expected=IMPOSSIBLE_REVISION)
