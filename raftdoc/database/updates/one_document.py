"""Changes the first document that a search finds, and searches again if a concurrent write gets there first."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.plan import MatchedDocument
from raftdoc.database.statements.results import FilterUpdateResult, build_single_result
from raftdoc.database.updates.long_changes import DocumentModification, ExpensiveUpdates
from raftdoc.database.updates.search import FirstMatchChanged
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
    def __init__(
        self, task: UpdateTask, long_changes: ExpensiveUpdates, queries: QueryRunner, contention: WriterLines
    ) -> None:
        self._task = task
        self._database = task.database
        self._collection = task.collection
        self._plan = task.plan
        self._search = task.search
        self._long_changes = long_changes
        self._queries = queries
        self._contention = contention
        self._has_lost_guard = False

    async def change(self, change_elsewhere: Callable[[], Awaitable[FilterUpdateResult | None]]) -> FilterUpdateResult:
        """Change the first matching document.

        If this task loses a race, it calls `change_elsewhere`, which may run the change on the leader, or returns None.
        """
        # A search would only find the document that the head of the queue is about to take.
        is_late = self._plan.has_sort and self._contention.has_holder_with_filter(
            self._database, self._collection, self._plan.spec.filter
        )
        changed = None if is_late else await self._change_first()
        self._task.is_overtaken = changed is None
        if changed is None and self._plan.can_be_guarded:
            changed = await self._change_first()
        return changed or await change_elsewhere() or await self._change_after_queueing()

    async def _change_after_queueing(self) -> FilterUpdateResult:
        id = self._plan.spec.single_target_id
        subject = self._database, self._collection, b"" if id is None else id_key(id)
        holder = TurnHolder(self._plan.spec.filter, self._competes_for)
        async with self._contention.take_turn(self._task.request, subject, holder, shard=self._task.request.shard):
            self._task.has_turn = True
            while (changed := await self._change_first()) is None:
                self._task.keeps_losing = True
            return changed

    def _competes_for(self, document: dict[str, Any]) -> bool:
        # Concurrent writers of one counter never lose their guard. If they made each other queue, the queue would never
        # drain.
        return (self._has_lost_guard or not self._plan.can_be_guarded) and self._plan.competes_for(document)

    async def _change_first(self) -> FilterUpdateResult | None:
        """Change the first matching document. Return None if another write changed it first, or is about to."""
        try:
            self._plan.spec.check_not_rejected()
            found = await self._task.find_first()
            step = None if found is None else await self._build_step(found)
            made = await self._search.build_upsert_step() if found is None and self._plan.spec.upsert else None
            await self._search.check_projection(found)
        except FirstMatchChanged:
            return None
        except RaftdocError as error:
            self._task.reservation.release()
            if is_collection_not_found(error) and self._task.request.idempotency is not None:
                return await self._record_no_collection()
            if isinstance(error, InvalidRequest) and self._should_record_rejections:
                return await self._record_rejection(error, error_to_reason(error))
            await self._task.raise_unless_decided(error)
            return await self._record_no_match()
        try:
            if step is not None:
                return await self._modify_found(step)
            if made is not None:
                return await self._insert_upserted(*made)
            self._task.reservation.release()
            named = self._plan.spec.named
            return await (self._record_no_match() if named is None else self._record_document_missing(named))
        except DuplicateKey as error:
            if made is None or error.replayed or not self._should_record_rejections:
                raise
            self._task.reservation.release()
            reason = None if error.index is None else {**error_to_reason(error), "index": error.index}
            return await self._record_rejection(error, reason)
        except PreconditionFailed:
            # This was a lost race, because the search has already checked the caller's preconditions.
            return None

    async def _build_step(self, found: MatchedDocument) -> WriteStep:
        """Return the step for a single-document change.

        Raises:
            FirstMatchChanged: another writer is changing the document, or has been waiting for it.
        """
        subject = self._database, self._collection, found.key
        if not self._task.has_turn and self._contention.is_wanted_by_holder(subject, found):
            raise FirstMatchChanged
        is_written = subject in self._contention.writing
        if (is_written or self._task.is_overtaken) and self._task.may_use_guard:
            return self._plan.build_guarded_step(found.key)
        if is_written and not self._task.has_turn:
            raise FirstMatchChanged
        (step,) = await self._search.build_steps([found], COMMAND_BYTES_MAX)
        return step_or_raise(step)

    async def _modify_found(self, step: WriteStep) -> FilterUpdateResult | None:
        """Execute the step for a found document. Return None if its guard no longer matches."""
        subject = self._database, self._collection, step[1]
        self._contention.writing.add(subject)
        try:
            return await self._modify(step, aim=DocumentSelection.FOUND, search=self._task.prepare_write(step))
        except NotFound as error:
            if error.what != "document" or error.replayed:
                raise
            self._has_lost_guard = True
            return None
        finally:
            self._contention.writing.discard(subject)

    async def _insert_upserted(self, step: WriteStep, id_: DocumentId) -> FilterUpdateResult | None:
        """Create the document of an upsert whose filter matched nothing.

        Return None if another write created it first.
        """
        try:
            return await self._modify(step, aim=DocumentSelection.FOUND, search=self._task.prepare_write(step))
        except (PreconditionFailed, DuplicateKey) as error:
            if error.replayed or not await self._task.is_blocked_by_match(error, id_):
                raise
            return None

    async def _modify(
        self, step: WriteStep, *, aim: DocumentSelection, search: SearchCheck | None = None
    ) -> FilterUpdateResult:
        modification = DocumentModification.from_plan(self._collection, self._plan, step, aim, search)
        outcome = await self._long_changes.modify(self._task.request, self._database, modification)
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
        return self._plan.spec.is_refusal_final and self._task.request.idempotency is not None

    async def _record_rejection(self, error: RaftdocError, reason: dict[str, Any] | None) -> FilterUpdateResult:
        """Record a rejection under the request's key. If another attempt was decided first, return its result.

        Raises:
            RaftdocError: `error`, if no other attempt was decided. It is recorded, so a delayed attempt has no effect.
        """
        key, routing_key = self._task.request.idempotency, self._search.routing_key
        assert key is not None
        about = None if routing_key is None else (self._collection, routing_key)
        try:
            outcome = await self._task.write_command(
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
        key = self._task.request.idempotency
        if key is None:
            return FilterUpdateResult(replayed=False)
        command = commands.write_many(self._collection, [], mode=BulkMode.UNORDERED, idempotency=key)
        # The outcome may be a replay of an earlier attempt that found a document.
        return await build_single_result(self._queries, await self._task.write_command(command), self._plan)
