"""$out: replaces the documents of a collection atomically, by one transaction or else by `switching`.

The commit checks that the target has not changed since the `$out` read it, and otherwise the `$out` starts again. A
switch skips that check if it depends on nothing in the target, so such an `$out` falls back to it and always ends.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raftdoc.database.outputs.progress import COMPLETED_SORT_KEY, OutputProgress
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.outputs.staging import StagingCollection
from raftdoc.database.outputs.switching import CollectionSwitch, Watch
from raftdoc.database.outputs.target import OutTarget
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import DocumentStore, ensure_collection
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import (
    AccessDenied,
    DuplicateKey,
    InvalidRequest,
    Locked,
    NotFound,
    TooLarge,
    TransactionConflict,
    UnfinishedOutput,
)
from raftdoc.ids import GroupId
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX
from raftdoc.query.collections.options import keeps_insertion_order
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX
from raftdoc.statemachine.transactions.checks import unchanged_check
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

DocumentProducer = Callable[[], Awaitable[OutputDocuments]]

CONFLICTS_MAX: Final = 10
"""How often an `$out` starts again before it gives up. Each time can run the whole pipeline."""
CONFLICTS_BEFORE_HOLD: Final = 2
"""After this many conflicts, the leaders briefly hold back other writes. The first one often has another cause: the
target had to be created, or the change log turned on.
"""


class OutStageExecutor:
    """One attempt to execute an `$out`."""

    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._target = OutTarget(store, progress, output)
        self._staging = StagingCollection(store, progress, output, bytes_max)
        self._switch = CollectionSwitch(store, progress, output, bytes_max)
        self._has_filter = self._target.writable is not None
        self._depends_on_target = output.is_fed_back or self._target.may_have_hidden or self._has_filter
        self._made: OutputDocuments | None = None
        self._is_large = False
        """Whether the `$out` has turned out not to fit in a transaction."""
        self._clears = False
        """Whether the transaction deletes all old documents first, including those that it writes again."""

    async def run(self, make: DocumentProducer) -> None:
        """Run the pipeline, and replace the documents of the collection with its result."""
        progress = self._progress
        self._made = None if self._output.reads_under_lease else await make()
        await progress.refresh()
        if progress.sort_key != COMPLETED_SORT_KEY:
            async with progress.hold_lease():
                await self._run_under_lease(make)
                # Safety: drop a saved result while holding the lease. The next holder would take it as a sign of an
                # interrupted request.
                await self._staging.drop(self._output.finishes)
        else:
            await self._staging.drop(self._output.finishes)
        if progress.has_switched:
            await self._switch.finish()

    async def _run_under_lease(self, make: DocumentProducer) -> None:
        progress, output, conflict_count = self._progress, self._output, 0
        request, groups = progress.request, list[GroupId]()
        reservation = DocumentReservation(self._store.waits, request, output.database, output.collection)
        # Safety: another attempt may have a different result, so restart whenever another attempt has committed a step.
        while await progress.begin():
            try:
                if conflict_count >= CONFLICTS_BEFORE_HOLD:
                    await reservation.reserve_collection(groups)
                    progress.request = reservation.request
                watches = await self._switch.watch_target()
                groups = list(watches)
                if (made := await self._prepare_result(make)) is not None:
                    progress.has_begun = True
                    await self._replace(made, watches)
            except TransactionConflict:
                await progress.refresh()
                conflict_count += 1
                self._is_large |= conflict_count > CONFLICTS_BEFORE_HOLD and not self._depends_on_target
                if conflict_count >= CONFLICTS_MAX and progress.can_continue:
                    raise TransactionConflict(
                        f"{output.collection} kept changing while this $out depended on it, and was not replaced: "
                        "stop its other writers, or use $merge"
                    ) from None
            finally:
                reservation.release()

    async def _prepare_result(self, make: DocumentProducer) -> OutputDocuments | None:
        """Return the documents to write, or None if another attempt, which shares the lease, has gone ahead."""
        try:
            if self._made is None or self._output.is_fed_back:
                self._made = await self._produce(make)
            await self._target.check_nothing_hidden()
        except (InvalidRequest, NotFound, DuplicateKey, UnfinishedOutput, AccessDenied):
            # The error may be caused by that attempt's writes.
            await self._progress.refresh()
            if self._progress.sort_key != COMPLETED_SORT_KEY:
                raise
        return self._made if self._progress.can_continue else None

    async def _produce(self, make: DocumentProducer) -> OutputDocuments:
        """Run a pipeline that has to read under the lease."""
        made = await self._progress.lease.renew_during(make())
        await self._staging.check_source(len(made))
        await self._progress.refresh()
        return made

    async def _replace(self, made: OutputDocuments, watches: Mapping[GroupId, Watch]) -> None:
        """Try once to replace the documents. The progress then says whether that has completed the request."""
        info = await self._target.get_info()
        if info is not None and not any(each.number for each in watches.values()):
            # The target was created too late to be watched.
            return
        is_ordered = info is not None and keeps_insertion_order(info.options)
        count_max, bytes_max = ATOMIC_STEPS_MAX, ATOMIC_BATCH_BYTES_MAX
        if self._has_filter:
            # A switch would have to copy the documents of all other users, and conflict with their writes.
            count_max, bytes_max = LARGE_LIMITS.write_count, LARGE_LIMITS.byte_count
        if not self._is_large and len(made) <= count_max and made.byte_count <= bytes_max:
            old = await self._target.list_ids(self._target.writable, count_max)
            # A replaced document would keep its old position in the insertion order, so it is deleted first.
            items = await _plan_writes(made, old, clears=self._clears or is_ordered)
            if len(items) <= count_max:
                if items or info is not None or await self._create_target():
                    await self._commit_transaction(items, watches if items or info is not None else None)
                return
        await self._switch.run(made, watches if self._depends_on_target else None)

    async def _create_target(self) -> bool:
        """Create the collection. Return False if another client has concurrently created it with different options."""
        with self._progress.unkeyed_write_request() as subrequest:
            return await ensure_collection(self._store, subrequest, self._output.database, self._output.collection, {})

    async def _commit_transaction(self, items: list[BulkItem], watches: Mapping[GroupId, Watch] | None) -> None:
        name, checks = self._output.collection, []
        if watches is not None:
            since = [(group, {"index": each.entry, "watch": each.number}) for group, each in watches.items()]
            checks.append(TransactionCheck(name, None, unchanged_check(self._target.writable, since)))
        try:
            writes = [TransactionWrite(name, item) for item in items]
            await self._progress.commit_step(writes, COMPLETED_SORT_KEY, checks=checks)
        except TooLarge:
            # Only the state machine knows the sizes of the old documents and of the index entries.
            await self._progress.refresh_including_last_step()
            self._is_large = True
        except Locked as error:
            if error.outcome != "not_applied":
                raise
            # The check covers the whole collection, so the transaction does not wait for the locks of others.
            await self._progress.refresh_including_last_step()
            raise TransactionConflict(error.detail) from error
        except NotFound as error:
            if error.what != "document":
                raise
        except DuplicateKey as error:
            if self._clears or error.index is None:
                raise
            # A unique value may be moving between two documents that both exist before and after.
            self._clears = True


async def _plan_writes(made: OutputDocuments, old: list[DocumentId], *, clears: bool) -> list[BulkItem]:
    """Return the deletions of old documents, followed by the writes of all new ones."""
    puts = [each.build_put() async for batch in made.iter_batches() async for each in iter_cooperatively(batch)]
    kept = set() if clears else {id_key(item.id) async for item in iter_cooperatively(puts)}
    return [BulkItem.for_delete(id) async for id in iter_cooperatively(old) if id_key(id) not in kept] + puts
