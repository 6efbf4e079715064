"""Bulks that run as transactions: mainly atomic and ordered ones across several shards.

An ordered bulk is executed in chunks, each of which is a transaction. If an item is rejected, nothing in its chunk is
applied. The items before it are then committed as one transaction, and the next transaction starts with the rejected
item. A rejection is final only for the first item of a transaction. Each transaction records its results under an
idempotency key, so a retry gets the same results. An unordered bulk, which gets here only in a collection with a shard
key, continues after a rejected item.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from raftdoc.auth.permissions import redact_outcome
from raftdoc.database.bulks.earlier_chunks import RecordedChunks, ReplayLookup
from raftdoc.database.bulks.kinds import OperationBulk
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.writes.bulk import (
    build_bulk_summary,
    check_fits_atomic_command,
    chunk_key,
    count_steps_before_deferral,
    follow_up_key,
    split_into_chunks,
)
from raftdoc.document import DocumentId
from raftdoc.errors import ERROR_CLASSES_BY_CODE, KeyExpired, Moved, PreconditionFailed, RaftdocError
from raftdoc.limits import MIB
from raftdoc.routing.outcomes import (
    COLLECTION_NOT_FOUND,
    RECREATED_UNSHARDED_MESSAGE,
    check_items_outcome,
    check_outcome,
    earliest_time_ms,
)
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.documents.update_steps import (
    DEFERRED,
    NOT_FOUND_CODE,
    BulkMode,
    StepKind,
    StepResult,
    decode_results,
)
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.transactions.transaction_limits import SMALL_LIMITS

REJECTION_CODES: Final = frozenset(ERROR_CLASSES_BY_CODE) | {NOT_FOUND_CODE, COLLECTION_NOT_FOUND}
"""All error codes, because no rejection of an item is final until the items before it have been committed."""
STORED_BYTES_MAX: Final = 4 * MIB
"""The limit on the estimated size of the stored documents that one transaction changes. Short items can refer to large
documents, and a transaction that takes too long would be aborted on every attempt.
"""


class CrossShardBulks:
    def __init__(
        self,
        transactions: CrossShardTransactions,
        router: Router,
        find_replay: ReplayLookup,
        count_fitting: Callable[[Request, str, str, Sequence[DocumentId], int], Awaitable[int]],
    ) -> None:
        self._count_fitting = count_fitting
        self._find_replay = find_replay
        self._transactions = transactions
        self._router = router

    async def write(self, request: Request, bulk: OperationBulk) -> BulkResult[StepResult]:
        """Write the items and return their results: see `GroupBulks.write`.

        Raises:
            RaftdocError: an atomic bulk was rejected, or the first chunk of an ordered bulk failed.
        """
        database, collection, items, mode = bulk.database, bulk.collection, bulk.items, bulk.mode
        if mode == BulkMode.ATOMIC:
            return await self._write_atomically(request, bulk)
        chunks = split_into_chunks(items, bulk.byte_counts(items))
        whole = build_bulk_summary(len(chunks), len(items), mode)
        earlier = RecordedChunks(request, database, collection)
        if request.idempotency is not None:
            on_primary = await self._transactions.address_to_primary(request, database)
            await earlier.load(self._find_replay, on_primary, len(chunks))
        results: list[StepResult] = []
        is_replayed, time_ms = True, 0
        for position, chunk in enumerate(chunks):
            key, left, number = chunk_key(request.idempotency, position, whole), chunk, 0
            while left:
                subrequest = request.fork()._replace(idempotency=key, is_per_document=True)
                try:
                    request.check_not_cancelled()
                    send = partial(self._write_chunk, subrequest, bulk, left)
                    outcome = await earlier.replay_or_send(key, send)
                except RaftdocError as error:
                    if not results:
                        raise
                    failed = bulk.build_failed_results(
                        error, len(left) if mode.is_ordered else len(items) - len(results)
                    )
                    return BulkResult(results + failed, False, time_ms)
                request.report.merge(subrequest.report)
                step_results = decode_results(outcome.data["results"])
                done = count_steps_before_deferral(step_results)
                results += step_results[:done]
                is_replayed, time_ms = is_replayed and outcome.replayed, earliest_time_ms(time_ms, outcome.time_ms)
                if mode.is_ordered and not mode.should_continue(results[-1].code):
                    return BulkResult(results, is_replayed, time_ms)
                number += 1
                key, left = follow_up_key(request.idempotency, position, number), [] if done is None else left[done:]
        return BulkResult(results, is_replayed, time_ms)

    async def _write_atomically(self, request: Request, bulk: OperationBulk) -> BulkResult[StepResult]:
        database, collection, items, bytes_max = bulk.database, bulk.collection, bulk.items, bulk.bytes_max
        check_fits_atomic_command([item.byte_count for item in items])
        SMALL_LIMITS.check_counts(0, len(items))
        writes = [TransactionWrite(collection, item) for item in items]
        outcome = await self._transactions.commit(request, database, [], writes, bytes_max=bytes_max, answer=None)
        outcome = redact_outcome(request, database, collection, outcome)
        check_items_outcome(outcome, {"database": database, "collection": collection}, [item.id for item in items])
        return BulkResult(decode_results(outcome.data["results"]), outcome.replayed, outcome.time_ms)

    async def _write_chunk(self, request: Request, bulk: OperationBulk, chunk: Sequence[BulkItem]) -> Outcome:
        """Commit the items of a chunk up to the first rejected one, and return the outcome with their results.

        Unless the rejected item is the first of the chunk, its result is `over_budget`, and the next transaction starts
        with it. The same applies to the first item that exceeds STORED_BYTES_MAX.
        """
        database, collection = bulk.database, bulk.collection
        # Safety: another attempt may compute a different count, so the key's record stores how many items were applied.
        count = await self._count_fitting_items(request, database, collection, chunk)
        writes = [TransactionWrite(collection, item) for item in chunk[: count + 1]]
        skipped = [DEFERRED] if count < len(chunk) else []
        moved_count = 0
        while True:
            outcome = await self._transactions.commit(
                request,
                database,
                [],
                writes,
                bytes_max=bulk.bytes_max,
                answer=None,
                undecided=REJECTION_CODES,
                skipped=skipped,
                skips_missing=bulk.mode != BulkMode.ORDERED,
            )
            outcome = redact_outcome(request, database, collection, outcome)
            if outcome.is_ok:
                return outcome
            if "position" not in (outcome.data or ()):
                # The rejection is not about one item. Either the key or the caller was rejected, or a document was sent
                # to the wrong group. In the latter case, this node has learned by now where the document belongs.
                if outcome.code != PreconditionFailed.code:
                    check_outcome(outcome, {"database": database, "collection": collection})
                if moved_count:
                    # The shards have not yet caught up with the primary shard's version of the collection.
                    await self._router.back_off(moved_count, request.deadline_ns, Moved())
                moved_count += 1
                continue
            if outcome.replayed:
                # Unlike other shards, the primary shard records the rejection of an item, so every retry would replay
                # it.
                raise KeyExpired(RECREATED_UNSHARDED_MESSAGE)
            reason = dict(outcome.data)
            position = reason.pop("position")
            # Safety: the locks have been released, so the preceding items may have a different effect when they are
            # committed. So defer the rejected item.
            skipped = [DEFERRED if position else StepResult(outcome.code, 0, 0, reason or None)]
            if not position and not bulk.mode.is_ordered and len(chunk) > 1:
                skipped.append(DEFERRED)
            del writes[position + len(skipped) :]

    async def _count_fitting_items(
        self, request: Request, database: str, collection: str, chunk: Sequence[BulkItem]
    ) -> int:
        """Return how many items fit in the next transaction. At least one change to a stored document always fits."""
        stored = [position for position, item in enumerate(chunk) if item.step[0] != StepKind.INSERT]
        if len(stored) < 2:
            return len(chunk)
        ids = [chunk[position].id for position in stored]
        count = await self._count_fitting(request, database, collection, ids, STORED_BYTES_MAX)
        return stored[count] if count < len(stored) else len(chunk)
