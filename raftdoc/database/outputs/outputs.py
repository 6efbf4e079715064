"""Writes the result of a pipeline to a collection."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

from raftdoc.auth.permissions import check_may_hold, grant_filter_of
from raftdoc.database.chunk_access import READ_AND_WRITE
from raftdoc.database.outputs.merging import MergeExecutor, OutputDocument, required_verbs
from raftdoc.database.outputs.progress import COMPLETED_SORT_KEY, OutputProgress, OutputResult
from raftdoc.database.outputs.replacing import OutStageExecutor
from raftdoc.database.outputs.results import SORT_KEY_ROUND_SLICE, OutputDocuments
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.store import DocumentStore, ensure_collection
from raftdoc.document import DocumentId
from raftdoc.errors import (
    DuplicateKey,
    InvalidCursor,
    InvalidRequest,
    NotFound,
    PreconditionFailed,
    RaftdocError,
    TooLarge,
)
from raftdoc.limits import MIB
from raftdoc.query.collections.views import view_from_options
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.spill import RequestSpillFiles
from raftdoc.routing.outcomes import mark_errors_not_applied
from raftdoc.routing.requests import Request

PipelineRunner = Callable[[Request], Awaitable[FindResult | Sequence[bytes]]]
"""A function that runs the aggregation pipeline. Its `Request` determines `$$NOW` and the database to read.

It returns either all result documents, or the first page of them with a bookmark for the next page, if there is one.
"""

MERGE_STEP_DOCUMENTS_MAX: Final = 1000
"""The maximum number of documents in one step of a $merge. Larger steps would delay other writes and make conflicts
more expensive.
"""
MERGE_STEP_BYTES_MAX: Final = MIB


class PipelineOutputWriter:
    def __init__(self, store: DocumentStore) -> None:
        self._store = store

    async def check_allowed(self, request: Request, output: OutputStage) -> None:
        """Check that the output is allowed, before the pipeline runs.

        Raises:
            AccessDenied: the caller may not write to the target collection.
            Unfinished: the database is being restored.
        """
        for verb in required_verbs(output):
            grant_filter_of(request, verb, output.database, output.collection)
        check_may_hold(request, output.database)
        await self._store.check_not_restoring(request.subrequest(), output.database)

    async def find_earlier_result(
        self, request: Request, output: OutputStage, *, bytes_max: int
    ) -> OutputResult | None:
        """Return the result of an earlier request with the same idempotency key, or None if no such request completed.

        Raises:
            KeyReused: the key belongs to another request.
        """
        return await OutputProgress(self._store, request, output, bytes_max).find_earlier_result()

    async def write(
        self,
        request: Request,
        output: OutputStage,
        pipeline: PipelineRunner,
        *,
        new_id: Callable[[int], DocumentId],
        bytes_max: int,
    ) -> OutputResult:
        """Run the pipeline and write its documents. `new_id` generates a missing id from the document's position.

        Raises:
            DuplicateKey, UpdateRefused: a document exists or is missing, and the stage says to fail in that case.
            RaftdocError: the pipeline or a write failed. The error's outcome says whether other writes were applied.
        """
        # Fix the time now: the pipeline, `whenMatched` and the target's validator must see the same `$$NOW`.
        request = request._replace(now_ms=request.now_ms or self._store.wall_ms())
        while True:
            # Safety: bind the request, so that data read from one database cannot replace documents in a later database
            # with the same name.
            try:
                request = await self._store.bind_to_database(request, output.database)
            except NotFound as error:
                # Run the pipeline so that its errors are reported first, because the gateway responds to this error by
                # creating the database.
                self._close_result(await pipeline(request))
                error.pointer = output.pointer
                raise
            bound = request.bound_to
            progress = OutputProgress(self._store, request, output, bytes_max)
            try:
                if output.name == "$out" and not output.is_fed_back and await self._is_read_by_view(request, output):
                    output = replace(output, is_fed_back=True)
                with self._store.open_spill(request.user) as spill:
                    return await self._write(progress, request, output, pipeline, spill, new_id, bytes_max)
            except NotFound as error:
                named = self._store.record_of(output.database)
                if error.outcome != "not_applied" or progress.has_begun or bound is None or named is None:
                    raise
                if (named.group, named.renamed_at) == (bound.group, bound.renamed_at):
                    raise

    async def _write(
        self,
        progress: OutputProgress,
        request: Request,
        output: OutputStage,
        pipeline: PipelineRunner,
        spill: RequestSpillFiles,
        new_id: Callable[[int], DocumentId],
        bytes_max: int,
    ) -> OutputResult:
        is_reading, renamed_at = False, self._last_rename_index(request)

        async def produce_documents() -> OutputDocuments:
            nonlocal is_reading
            while True:
                is_reading = True
                documents = await pipeline(request)
                if self._last_rename_index(request) != renamed_at:
                    # Safety: the database was renamed. Even if it has its name back, the pipeline may have read another
                    # database, or none.
                    self._close_result(documents)
                    raise NotFound("database", output.database)
                is_reading = False
                made = OutputDocuments(self._store, request, output, spill)
                # The node that holds the result may have failed. Nothing has been written yet, so run the pipeline
                # again.
                with suppress(InvalidCursor):
                    async with aclosing(self._iter_pages(request, documents)) as pages:
                        async for page in pages:
                            await made.add(page, new_id, bytes_max)
                    await made.sort_documents()
                    if output.orders_new_target and (output.name == "$out" or (made and output.creates_missing_target)):
                        await self._create_ordered_target(request, output)
                    return made

        try:
            if output.name == "$merge":
                permitted = await self._store.chunk_access.for_filter(
                    request, output.database, output.collection, None, READ_AND_WRITE
                )
                await self._execute_merge(
                    progress, await produce_documents(), MergeExecutor(self._store, permitted, output, bytes_max)
                )
            else:
                await OutStageExecutor(self._store, progress, output, bytes_max).run(produce_documents)
            return await progress.mark_complete()
        except RaftdocError as error:
            if not is_reading and not (error.pointer or "").startswith(output.pointer):
                # The pointer refers to an internal write that the client's request does not contain, so point to the
                # stage instead.
                error.pointer = output.pointer
            if progress.written and error.outcome == "not_applied":
                error.outcome = "unknown"
                error.detail += f"; at least {progress.written} writes were already done"
                if output.is_fed_back:
                    error.detail += f", and the pipeline reads {output.collection}: it cannot be continued"
                elif request.idempotency is not None and error.code != "database_not_found":
                    error.detail += ": send the same request with the same key, and it continues from there"
            raise

    async def _is_read_by_view(self, request: Request, output: OutputStage) -> bool:
        """Return whether the pipeline reads its target through views."""
        names = [*output.sources]
        # This loop also visits the names that it appends.
        for name in names:
            own = self._store.build_internal_request(request)
            for info in await self._store.list_collections(own, output.database, name):
                if (view := view_from_options(info.options)) is not None:
                    names += [each for each in view.source_names if each not in names]
        return output.collection in names

    async def _create_ordered_target(self, request: Request, output: OutputStage) -> None:
        """Create the target with an insertion order. An existing collection stays as it is."""
        options: dict[str, object] = {"insertion_order": True}
        with mark_errors_not_applied():
            if not await self._store.list_collections(request.subrequest(), output.database, output.collection):
                await ensure_collection(self._store, request.subrequest(), output.database, output.collection, options)

    def _iter_pages(
        self, request: Request, result: FindResult | Sequence[bytes]
    ) -> AsyncGenerator[Sequence[bytes], None]:
        if not isinstance(result, FindResult):
            return _yield_single_page(result)
        return (
            _yield_single_page(result.documents)
            if result.rest is None
            else self._store.results.iter_pages(request, result)
        )

    def _close_result(self, result: FindResult | Sequence[bytes]) -> None:
        if isinstance(result, FindResult) and result.rest is not None:
            self._store.results.close(result.rest)

    def _last_rename_index(self, request: Request) -> int | None:
        return None if request.bound_to is None else self._store.last_rename_index(request.bound_to.group)

    async def _execute_merge(self, progress: OutputProgress, made: OutputDocuments, merging: MergeExecutor) -> None:
        await progress.refresh()
        await merging.check_unique_index()
        count = count_max = MERGE_STEP_DOCUMENTS_MAX
        while some := await made.read_after(progress.sort_key, count, MERGE_STEP_BYTES_MAX):
            try:
                step, writes = await merging.plan_transaction(_take_step_prefix(some))
            except (DuplicateKey, InvalidRequest):
                # Safety: the error may be caused by another attempt's writes for these same documents. Check its
                # progress first.
                await progress.refresh()
                if progress.sort_key < some[0].sort_key:
                    raise
                continue
            if not writes:
                await progress.skip_to(step[-1].sort_key)
                continue
            try:
                await progress.commit_step(
                    writes, COMPLETED_SORT_KEY if step[-1].sort_key == made.last_sort_key else step[-1].sort_key
                )
            except TooLarge:
                # The size limit also counts the existing documents and the index entries.
                # Safety: not every rejection uses up its step key, and other attempts stop scanning at the first unused
                # key. So check whether this key was used.
                await progress.refresh_including_last_step()
                if progress.sort_key < some[0].sort_key:
                    if len(step) == 1:
                        raise
                    count = count_max = len(step) // 2
            except (PreconditionFailed, NotFound, DuplicateKey) as error:
                if not await _is_concurrent_change_error(error, merging, step, writes):
                    raise
                # Another writer changed one of the documents after it was read. A smaller step makes that less likely.
                count = max(1, len(step) // 2)
            else:
                count = min(2 * count, count_max)


async def _yield_single_page(documents: Sequence[bytes]) -> AsyncGenerator[Sequence[bytes], None]:
    yield documents


def _take_step_prefix(made: Sequence[OutputDocument]) -> Sequence[OutputDocument]:
    """Return the longest prefix that fits in one step.

    It stays within one round, so no two documents match the same one.
    """
    byte_count = 0
    for position, each in enumerate(made):
        byte_count += len(each.text)
        if each.sort_key[SORT_KEY_ROUND_SLICE] != made[0].sort_key[SORT_KEY_ROUND_SLICE] or (
            position and byte_count > MERGE_STEP_BYTES_MAX
        ):
            return made[:position]
    return made


async def _is_concurrent_change_error(
    error: RaftdocError, merging: MergeExecutor, step: Sequence[OutputDocument], writes: Sequence[TransactionWrite]
) -> bool:
    """Return whether a step may have failed only because a document was changed after it was read."""
    if not isinstance(error, DuplicateKey):
        return not isinstance(error, NotFound) or error.what == "document"
    # An earlier write of the same step may have created the counterpart.
    return (len(step) > 1 and error.index in (None, merging.index)) or await merging.is_insert_failure_outdated(
        error, step, writes
    )
