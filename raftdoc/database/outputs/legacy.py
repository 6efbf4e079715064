"""Writes a large `$out` into its target in several steps, which is not atomic. See `Feature.ATOMIC_OUTPUTS`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from math import inf
from typing import Any, Final, TypeVar

from raftdoc.auth.permissions import should_validate_schema
from raftdoc.database.outputs.merging import OutputDocument
from raftdoc.database.outputs.progress import STARTED_SORT_KEY, OutputProgress
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.outputs.staging import StagingCollection
from raftdoc.database.outputs.target import OutTarget, build_delete
from raftdoc.database.outputs.unique_values import UniqueValueTracker
from raftdoc.database.store import DocumentStore
from raftdoc.database.transactions.spec import TransactionWrite
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import DocumentId, encode_json, format_id, id_key
from raftdoc.errors import (
    Conflict,
    DuplicateKey,
    InvalidDocument,
    InvalidRequest,
    NotFound,
    SchemaViolation,
    TooLarge,
)
from raftdoc.limits import NS_PER_MS
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.collections.options import keeps_insertion_order
from raftdoc.query.validation.rules import VALIDATION_OFF, CollectionRules
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.pacing import BYTES_PER_YIELD, iter_cooperatively
from raftdoc.statemachine.documents.update_steps import NOT_FOUND_CODE, BulkMode
from raftdoc.statemachine.documents.validation import VIOLATION_TEXT_MAX, validation_rules_of
from raftdoc.statemachine.outcome import CollectionInfo

T = TypeVar("T")

STEP_WRITES_MAX: Final = 1000
"""The maximum number of writes per step when several steps are needed. Larger steps would delay other writes."""
WRITES_PER_BULK: Final = 4000
"""The number of writes in one bulk request."""
VALIDATION_SLICE_NS: Final = 100 * NS_PER_MS
"""Validation is sliced by time and not by count, so that the lease is renewed in time: one document can take about 200
ms.
"""


class StepwiseReplacement:
    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._bytes_max = bytes_max
        self._target = OutTarget(store, progress, output)

    async def run(self, made: OutputDocuments, staging: StagingCollection) -> None:
        """Write the new documents, then delete the others. The caller must hold the lease.

        Repeating this is harmless, unless the pipeline reads the target collection.

        Raises:
            NotFound: the database was dropped partway through, together with the documents written so far.
            Conflict: the collection was dropped or renamed partway through.
        """
        info, ids = await self._target.get_info(), await self._target.list_ids(self._target.writable, inf)
        old = {id_key(id): id async for id in iter_cooperatively(ids)}
        if info is not None and old:
            await self._validate_documents(made, info)
        if self._output.is_fed_back:
            # If there are no old documents, the steps destroy nothing, so the result need not be saved.
            await staging.save(made if old else None)
        if info is None:
            # The first document creates the collection.
            await self._write_in_keyed_steps([each.build_put() for each in await made.read_after(b"", 1)], "")
            info = await self._target.get_info()
        is_ordered, blocked = info is not None and keeps_insertion_order(info.options), list[DocumentId]()
        async for batch in made.iter_batches():
            again = [each.id async for each in iter_cooperatively(batch) if old.pop(id_key(each.id), each) is not each]
            # A replaced document would keep its old position in the insertion order, so it is deleted first.
            await self._delete(again if is_ordered else ())
            blocked += [item.id for item in await self._put(batch, DuplicateKey.code)]
        await self._delete(old.values())
        if blocked:
            # Old documents had unique values of these new ones. Only their own old versions can still have them.
            await self._delete(blocked)
            async for batch in made.iter_batches():
                await self._delete([each.id for each in batch] if is_ordered else ())
                await self._put(batch, "")
        if self._progress.can_continue and _id_of(await self._target.get_info()) != _id_of(info):
            advice = "A second run would read only that part" if self._output.is_fed_back else "Run the pipeline again"
            raise Conflict(
                f"{self._output.collection} was dropped or renamed while $out wrote to it, and may have only a part "
                f"of the result. {advice}",
                outcome="unknown",
            )
        await self._progress.commit_final_step()

    async def _put(self, batch: list[OutputDocument], passed: str) -> list[BulkItem]:
        return await self._write_in_keyed_steps([each.build_put() async for each in iter_cooperatively(batch)], passed)

    async def _delete(self, ids: Iterable[DocumentId]) -> None:
        await self._write_in_keyed_steps([build_delete(id) async for id in iter_cooperatively(ids)], NOT_FOUND_CODE)

    async def _validate_documents(self, made: OutputDocuments, info: CollectionInfo) -> None:
        """Check that the collection would accept all new documents.

        Raises:
            SchemaViolation, NotIndexable, DuplicateKey: the collection would reject a document.
        """
        store, progress, database = self._store, self._progress, self._output.database
        is_bypassed = not should_validate_schema(progress.build_step_request(), database, info.name)
        options = info.options | {"validation": VALIDATION_OFF} if is_bypassed else info.options
        await check_schema(progress, options, made, store)
        indexes = await store.list_indexes(progress.build_internal_request(), database, info.name)
        unique = UniqueValueTracker([status.info.definition for status in indexes], store.level)
        if not unique.has_index:
            return
        async for batch in made.iter_batches():
            async for each in _iter_in_time_slices(progress, batch, lambda each: len(each.text)):
                await store.aside_if_large(len(each.text), partial(unique.add, each))
        if self._target.writable is not None:
            async for page in self._target.iter_pages({"filter": {"$nor": [self._target.writable]}}):
                async for text in _iter_in_time_slices(progress, page, len):
                    await store.aside_if_large(len(text), partial(unique.check_kept, text))

    async def _write_in_keyed_steps(self, items: list[BulkItem], passed: str) -> list[BulkItem]:
        """Like `_write_bulk`, but in keyed steps, so that no write is applied after another attempt has completed."""
        if not self._progress.has_idempotency_key:
            return await self._write_bulk(items, passed)
        left, start, count = list[BulkItem](), 0, STEP_WRITES_MAX
        while self._progress.can_continue and (some := items[start : start + count]):
            try:
                writes = [TransactionWrite(self._output.collection, item) for item in some]
                if not await self._progress.commit_step(writes, STARTED_SORT_KEY):
                    continue
            except (DuplicateKey, InvalidRequest, NotFound) as error:
                # Safety: not every rejection uses up its step key, and other attempts stop scanning at the first unused
                # key. So check whether this key was used.
                await self._progress.refresh_including_last_step()
                if isinstance(error, TooLarge) and len(some) > 1:
                    count = len(some) // 2
                    continue
                while self._progress.can_continue and not await self._progress.commit_step([], STARTED_SORT_KEY):
                    # Commit an empty step first, because only steps tell other attempts that this one is writing.
                    pass
                if self._progress.can_continue:
                    # Fall back to a bulk write, because a transaction reports only the first rejected write.
                    left += await self._write_bulk(some, passed)
            start += len(some)
        return left

    async def _write_bulk(self, items: list[BulkItem], passed: str) -> list[BulkItem]:
        """Apply independent writes. Return those rejected with the code `passed`, and raise on any other rejection."""
        left = []
        for start in range(0, len(items), WRITES_PER_BULK):
            some = items[start : start + WRITES_PER_BULK]
            await self._progress.renew_lease_if_due()
            with self._progress.unkeyed_write_request() as subrequest:
                bulk = await self._store.write_bulk(
                    subrequest,
                    self._output.database,
                    self._output.collection,
                    some,
                    mode=BulkMode.UNORDERED,
                    bytes_max=self._bytes_max,
                )
            self._progress.written += sum(result.code == "ok" for result in bulk.results)
            for item, result in zip(some, bulk.results, strict=True):
                if result.code == passed:
                    left.append(item)
                elif result.code != "ok":
                    names = {"collection": self._output.collection, "document": format_id(item.id)}
                    raise error_from_code(result.code, names, result.reason)
        return left


def _id_of(info: CollectionInfo | None) -> int | None:
    return None if info is None else info.id


async def _iter_in_time_slices(
    progress: OutputProgress, items: Iterable[T], size: Callable[[T], int]
) -> AsyncIterator[T]:
    """Yield documents for the caller to parse. Periodically yield to the event loop and renew the lease."""
    byte_count = 0
    async for item in iter_cooperatively(items):
        yield item
        byte_count += size(item)
        if byte_count >= BYTES_PER_YIELD:
            byte_count = 0
            await progress.renew_lease_if_due()
            await yield_to_others()


async def check_schema(
    progress: OutputProgress, options: dict[str, Any], made: OutputDocuments, store: DocumentStore
) -> None:
    """Raise SchemaViolation if a collection with these options would reject one of the documents.

    The whole result is validated up front, because a rejection partway through would not undo the earlier steps.
    """
    rules = validation_rules_of(encode_json(options))
    if rules is None or not (_rejects_violations(rules) or rules.time_field):
        return
    async for batch in made.iter_batches():
        left = iter(batch)
        while await asyncio.to_thread(_validate_slice, rules, left, store.now_ns, store.wall_ms()):
            await progress.renew_lease_if_due()
        if batch[-1].sort_key != made.last_sort_key:
            await progress.renew_lease_if_due()


def _rejects_violations(rules: CollectionRules) -> bool:
    return rules.validation != VALIDATION_OFF and not rules.is_warning


def _validate_slice(
    rules: CollectionRules, made: Iterator[OutputDocument], now_ns: Callable[[], int], now_ms: int
) -> bool:
    """Validate documents for one time slice. Return whether any may remain."""
    until_ns = now_ns() + VALIDATION_SLICE_NS
    for each in made:
        if rules.is_time_field_missing(each.text):
            raise InvalidDocument(f"document {format_id(each.id)} of the result has no date in {rules.time_field}")
        if _rejects_violations(rules) and (fault := rules.find_violation(each.text, now_ms)) is not None:
            error = SchemaViolation(
                f"document {format_id(each.id)} of the result: {fault.message[:VIOLATION_TEXT_MAX]}"
            )
            error.rule = fault.rule
            raise error
        if now_ns() >= until_ns:
            return True
    return False
