"""Changes the first document that a search finds, and searches again if a concurrent write gets there first."""

from __future__ import annotations

from typing import Any

from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.plan import MatchedDocument
from raftdoc.database.statements.results import FilterUpdateResult, build_single_result
from raftdoc.database.updates.long_changes import DocumentModification, ExpensiveUpdates
from raftdoc.database.updates.loop import LostRace
from raftdoc.database.updates.task import IMPOSSIBLE_REVISION, UpdateTask, is_collection_not_found, step_or_raise
from raftdoc.database.waits.lines import TurnHolder, WriterLines
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import DuplicateKey, InvalidRequest, NotFound, PreconditionFailed, RaftdocError
from raftdoc.limits import COMMAND_BYTES_MAX
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_steps import BulkMode, DocumentSelection, WriteStep, error_to_reason


class FirstMatchUpdate:
    """Finds and changes the first matching document within one Raft group."""

    def __init__(
        self, task: UpdateTask, long_changes: ExpensiveUpdates, queries: QueryRunner, contention: WriterLines
    ) -> None:
        self._task = task
        self._loop = task.loop
        self._database = task.loop.database
        self._collection = task.loop.collection
        self._plan = task.plan
        self._search = task.search
        self._long_changes = long_changes
        self._queries = queries
        self._contention = contention
        self._has_lost_guard = False

    async def try_without_turn(self) -> FilterUpdateResult | None:
        """Change the first matching document. Return None if other writers compete for it."""
        # A search would only find the document that the head of the queue is about to take.
        is_late = self._plan.has_sort and self._contention.has_queue_with_filter(
            self._database, self._collection, self._plan.spec.filter
        )
        changed = None if is_late else await self._loop.attempt(self)
        return await self._loop.attempt(self) if changed is None and self._plan.can_be_guarded else changed

    async def change_in_turn(self) -> FilterUpdateResult:
        id = self._plan.spec.single_target_id
        subject = self._database, self._collection, b"" if id is None else id_key(id)
        holder = TurnHolder(self._plan.spec.filter, self._competes_for)
        turn = self._contention.take_turn(self._loop.request, subject, holder, shard=self._loop.request.shard)
        return await self._loop.run_in_turn(self, turn)

    def _competes_for(self, document: dict[str, Any]) -> bool:
        # Concurrent writers of one counter never lose their guard. If they made each other queue, the queue would never
        # drain.
        return (self._has_lost_guard or not self._plan.can_be_guarded) and self._plan.competes_for(document)

    async def prepare(self) -> tuple[WriteStep | None, DocumentId | None]:
        """Return the write step (None if there is nothing to write), and the new document's id for an insert."""
        self._plan.spec.check_not_rejected()
        found, step, new_id = await self._task.find_first(), None, None
        if found is not None:
            step = await self._build_step(found)
        elif self._plan.spec.upsert:
            step, new_id = await self._search.build_upsert_step()
        await self._search.check_projection(found)
        return step, new_id

    async def _build_step(self, found: MatchedDocument) -> WriteStep:
        """Return the step for a match. Raise LostRace if another writer is changing or awaiting the document."""
        subject = self._database, self._collection, found.key
        if not self._loop.has_turn and self._contention.is_wanted_by_holder(subject, found):
            raise LostRace
        is_written = subject in self._contention.writing
        if (is_written or self._loop.lost_count) and self._task.may_use_guard:
            return self._plan.build_guarded_step(found.key)
        if is_written and not self._loop.has_turn:
            raise LostRace
        (step,) = await self._search.build_steps([found], COMMAND_BYTES_MAX)
        return step_or_raise(step)

    async def commit(self, prepared: tuple[WriteStep | None, DocumentId | None]) -> FilterUpdateResult:
        step, new_id = prepared
        try:
            if step is not None:
                return await (self._modify_found(step) if new_id is None else self._insert_upserted(step, new_id))
            self._loop.reservation.release()
            if (named := self._plan.spec.named) is None:
                return await self._record_no_match()
            # The caller addressed a document by id, and that document does not exist. Record this result in the log,
            # with a deletion that expects no document. The call then raises NotFound.
            return await self._modify(update_steps.delete_step(id_key(named), expected=0), aim=DocumentSelection.ABSENT)
        except DuplicateKey as error:
            if new_id is None or error.replayed or not self._should_record_rejections:
                raise
            self._loop.reservation.release()
            reason = None if error.index is None else {**error_to_reason(error), "index": error.index}
            return await self._record_rejection(error, reason)
        except PreconditionFailed:
            # The search has already checked the caller's preconditions, so this failure means a concurrent write.
            raise LostRace from None

    async def _modify_found(self, step: WriteStep) -> FilterUpdateResult:
        subject = self._database, self._collection, step[1]
        self._contention.writing.add(subject)
        try:
            return await self._modify(step, self._task.prepare_write(step))
        except NotFound as error:
            if error.what != "document" or error.replayed:
                raise
            self._has_lost_guard = True
            raise LostRace from None
        finally:
            self._contention.writing.discard(subject)

    async def _insert_upserted(self, step: WriteStep, id_: DocumentId) -> FilterUpdateResult:
        try:
            return await self._modify(step, self._task.prepare_write(step))
        except (PreconditionFailed, DuplicateKey) as error:
            if error.replayed or not await self._task.is_blocked_by_match(error, id_):
                raise
            raise LostRace from None

    async def _modify(
        self, step: WriteStep, search: SearchCheck | None = None, *, aim: DocumentSelection = DocumentSelection.FOUND
    ) -> FilterUpdateResult:
        modification = DocumentModification.from_plan(self._collection, self._plan, step, aim, search)
        outcome = await self._long_changes.modify(self._loop.request, self._database, modification)
        return await build_single_result(self._queries, outcome, self._plan)

    async def reject(self, error: RaftdocError) -> FilterUpdateResult:
        if is_collection_not_found(error) and self._loop.request.idempotency is not None:
            return await self._record_no_collection()
        if isinstance(error, InvalidRequest) and self._should_record_rejections:
            return await self._record_rejection(error, error_to_reason(error))
        await self._task.raise_unless_decided(error)
        return await self._record_no_match()

    async def _record_no_collection(self) -> FilterUpdateResult:
        """Record in the log that the collection does not exist.

        A retry then gets the same result. Otherwise, if a later statement of the same driver command has created the
        collection, the retry could change the documents in it.

        Raises:
            NotFound: the collection is missing.
            Moved: another group of a sharded database has to record the missing collection.
            LostRace: the collection exists by now.
        """
        key = self._search.routing_key or id_key("")
        try:
            return await self._modify(update_steps.delete_step(key, expected=IMPOSSIBLE_REVISION))
        except PreconditionFailed:
            raise LostRace from None

    @property
    def _should_record_rejections(self) -> bool:
        return self._plan.spec.is_refusal_final and self._loop.request.idempotency is not None

    async def _record_rejection(self, error: RaftdocError, reason: dict[str, Any] | None) -> FilterUpdateResult:
        """Record a rejection under the request's key. If another attempt was decided first, return its result.

        Raises:
            RaftdocError: `error`, if no other attempt was decided. It is recorded, so a delayed attempt has no effect.
        """
        try:
            outcome = await self._task.record_rejection(error.code, reason)
        except RaftdocError as recorded:
            if recorded.replayed or recorded.code != error.code:
                raise
            # Raise the original error, because the record truncates long messages.
            raise error from None
        return await build_single_result(self._queries, outcome, self._plan)

    async def _record_no_match(self) -> FilterUpdateResult:
        """Report that no document matched. With an idempotency key, this is recorded like any other outcome."""
        key = self._loop.request.idempotency
        if key is None:
            return FilterUpdateResult(replayed=False)
        command = commands.write_many(self._collection, [], mode=BulkMode.UNORDERED, idempotency=key)
        # The outcome may be a replay of an earlier attempt that found a document.
        return await build_single_result(self._queries, await self._task.write_command(command), self._plan)
