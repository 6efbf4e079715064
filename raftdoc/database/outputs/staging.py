"""The staging collections of `$out`: their names, their writes, and the results that cluster versions before 5 save.

There, a multi-step `$out` that reads its own target saves its result first, because the steps destroy the pipeline's
input. The node never finishes from a saved result automatically, which could undo hours of later writes, and never
discards another request's, which may be the only complete one.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName, parse_staging_name
from raftdoc.auth.permissions import grant_filter_of, write_filter_digest
from raftdoc.database.outputs.progress import COMPLETED_SORT_KEY, STARTED_SORT_KEY, OutputProgress
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.store import DocumentStore
from raftdoc.database.transactions.spec import TransactionWrite
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import format_id
from raftdoc.errors import InvalidName, RaftdocError, TooLarge, UnfinishedOutput, suppress_missing
from raftdoc.levels import Feature
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, COLLECTION_NAME_BYTES_MAX, LIST_BYTES_MAX, NS_PER_S
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.routing.outcomes import error_from_code, mark_errors_not_applied
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import BulkMode

log = logging.getLogger("raftdoc.database")

DROP_TIMEOUT_NS_MIN: Final = NS_PER_S
"""The minimum time allowed for dropping a staging collection, even after the request's deadline."""


class StagingCollection:
    """The staging collection of one attempt."""

    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._bytes_max = bytes_max
        self._own: str | None = None

    async def check_source(self, document_count: int) -> None:
        """Check that the pipeline has not read the partial result of an earlier `$out`. The caller must hold the lease.

        Raises:
            UnfinishedOutput: the pipeline may have read a partial result.
        """
        if self._output.finishes is not None:
            self._check_document_count(self._output.finishes, document_count)
            return
        target, scope = self._output.collection, self._write_grant_scope()
        request = self._progress.build_internal_request()
        for info in await self._store.list_collections(request, self._output.database):
            staged = parse_staging_name(info.name)
            if staged is None or staged.epoch or staged.target != target:
                continue
            # Only overlapping scopes count, so that one tenant does not block the others.
            overlaps = staged.scope == scope or UNRESTRICTED_SCOPE in (staged.scope, scope)
            if not overlaps or await self._count_documents(info.name) != staged.document_count:
                continue
            # This raises if another attempt of the same request has started to change the target.
            await self._progress.refresh()
            if info.name not in self._progress.announced:
                raise UnfinishedOutput(
                    f"an earlier $out may have left {target} with old and new documents. Its result is saved in "
                    f"{info.name}: $out from there into {target}, or drop it to keep {target} as it is"
                )

    def build_name(self, *, document_count: int = 0, epoch: int = 0) -> str:
        """Return a name for a new staging collection. Raises InvalidName if it would be too long."""
        staged = StagingName(self._output.collection, document_count, self._write_grant_scope(), epoch)
        # Safety: each try of a switch needs its own name, because the drop of the previous collection may have failed.
        name = staged.format_name(
            self._store.components.random.getrandbits(32) if epoch else self._progress.lease.attempt
        )
        if len(name.encode()) > COLLECTION_NAME_BYTES_MAX:
            raise InvalidName(
                f"a large $out writes its result to a staging collection first, and the name {name} is too long for "
                "that. Write to a collection with a shorter name, and rename it"
            )
        return name

    async def save(self, made: OutputDocuments | None) -> None:
        """Save the result, and record for other attempts that the target will now change.

        The caller must hold the lease.

        Raises:
            InvalidName: the target's name is too long to append the staging suffix.
            TooLarge: the result is too large for this cluster version.
            OutcomeUnknown: another attempt started to change the target first.
        """
        if not made:
            await self._progress.record_checkpoint(STARTED_SORT_KEY)
            return
        name = self.build_name(document_count=len(made))
        if made.byte_count > LIST_BYTES_MAX and self._store.level < Feature.RETAINED_RESULTS:
            # No pipeline could read it back.
            raise TooLarge("the result, with the ids that its documents get,", limit=LIST_BYTES_MAX)
        await self._progress.register_staging(name)
        if self._progress.sort_key == COMPLETED_SORT_KEY:
            return
        self._own = name
        # Safety: hold back the last document. A user can finish from a complete saved result, so it must not be
        # complete while a retry would still run the pipeline.
        last: BulkItem | None = None
        with mark_errors_not_applied():
            async for batch in made.iter_batches():
                items = [each.build_put() async for each in iter_cooperatively(batch)]
                if self._progress.has_idempotency_key and batch[-1].sort_key == made.last_sort_key:
                    last = items.pop()
                if items:
                    await self.write(self._progress.build_step_request(), name, items)
        self._progress.saved = name
        if last is not None:
            await self._write_last_document(name, last)

    async def drop_all(self) -> None:
        """Drop the staging collections of all attempts. Call this once the target has the whole result."""
        for saved in dict.fromkeys([self._own, *self._progress.announced, self._output.finishes]):
            await self.drop(saved)
        self._progress.saved = None

    async def drop_after_error(self, error: RaftdocError) -> None:
        """Drop this attempt's staging collection if the attempt has certainly not changed the target."""
        progress = self._progress
        if progress.saved == self._own:
            if progress.written or error.outcome != "not_applied":
                return
            progress.saved = None
        await self.drop(self._own)

    def _check_document_count(self, name: str, document_count: int) -> None:
        staged = parse_staging_name(name)
        assert staged is not None
        if document_count != staged.document_count:
            raise UnfinishedOutput(
                f"you can read {document_count} of the {staged.document_count} documents of {name}: its $out has not "
                "saved them all, or is finished already, or your rights hide some"
            )
        if staged.scope != self._write_grant_scope():
            raise UnfinishedOutput(
                f"{name} replaces other documents of {staged.target} than those that you may write: finish it as the "
                "user who sent the $out"
            )

    def _write_grant_scope(self) -> str:
        return write_filter_digest(
            grant_filter_of(
                self._progress.build_step_request(), Verb.WRITE, self._output.database, self._output.collection
            )
        )

    async def _count_documents(self, name: str) -> int:
        request = self._progress.build_internal_request()
        work = PreparedRead.from_request(
            requests.parse_count(self._store.collations.with_binary_collation({})),
            answers.make_count_work,
        )
        with suppress_missing("collection"):
            answer = await self._store.run_query(request, self._output.database, name, work, max_time_ms=None)
            return int(answer.members["count"])
        return 0

    async def _write_last_document(self, name: str, last: BulkItem) -> None:
        """Write the last staged document, but not before other attempts know that the target may change."""
        if last.byte_count <= ATOMIC_BATCH_BYTES_MAX:
            await self._progress.record_staging_saved(TransactionWrite(name, last))
            return
        await self._progress.record_checkpoint(STARTED_SORT_KEY)
        if self._progress.sort_key != COMPLETED_SORT_KEY:
            await self.write(self._progress.build_step_request(), name, [last])

    async def write(self, request: Request, name: str, items: Sequence[BulkItem]) -> None:
        """Write documents to a staging collection, and raise if one of them is rejected."""
        await self._progress.renew_lease_if_due()
        bulk = await self._store.write_bulk(
            request, self._output.database, name, items, mode=BulkMode.UNORDERED, bytes_max=self._bytes_max
        )
        for item, result in zip(items, bulk.results, strict=True):
            if result.code != "ok":
                names = {"collection": self._output.collection, "document": format_id(item.id)}
                raise error_from_code(result.code, names, result.reason)

    async def drop(self, saved: str | None) -> None:
        """Drop a staging collection if it exists."""
        if saved is None:
            return
        # Use an internal request: `$out` does not require the right to drop collections, and a cancellation must not
        # prevent the drop.
        request = self._store.build_internal_request(self._progress.build_step_request())
        request.deadline_ns = max(request.deadline_ns, self._store.now_ns() + DROP_TIMEOUT_NS_MIN)
        try:
            with suppress_missing("collection"):
                await self._store.drop_collection(request, self._output.database, saved)
        except RaftdocError as error:
            # Only log this error. The response has to report the state of the target, which this failure does not
            # affect.
            log.warning(
                "$out could not drop a staging collection that it no longer needs database=%s collection=%s reason=%s",
                self._output.database,
                saved,
                error.code,
            )
