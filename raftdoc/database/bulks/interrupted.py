"""Bulks that a split's switch interrupts: the old groups have applied some chunks, and the new shards apply the rest.

A retry has to arrive at the same rest. So a bulk with an idempotency key is first sent to the old groups again, divided
as it was then. They replay the results of what they applied, and always reject the rest. That rest is executed as a new
bulk with a derived key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any, Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.kinds import Bulk, OperationBulk
from raftdoc.database.bulks.one_group import GroupBulks
from raftdoc.database.bulks.sharded import ShardedBulks, list_bulk_id_uses
from raftdoc.database.statements.items import BulkResult, R
from raftdoc.database.writes.predecessors import PreSplitAttempt, PreSplitKeyLookup, remainder_key
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of_place, shard_of
from raftdoc.errors import ERROR_CLASSES_BY_CODE, Cancelled, Moved, OnePartOnly, RaftdocError, Resharded
from raftdoc.ids import GroupId
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.fingerprints import USER_HASH_OFFSET, Fingerprint
from raftdoc.routing.outcomes import earliest_time_ms
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import BulkMode, StepResult
from raftdoc.statemachine.shards.service import Distribution, distribution_in_layout
from raftdoc.statemachine.transactions.decide import is_commit_decision

INTERRUPTED_CODES: Final = frozenset({Resharded.code})
PRIMARY_INTERRUPTED_CODES: Final = INTERRUPTED_CODES | {Moved.code, OnePartOnly.code}
"""The codes with which a formerly unsharded group rejects a chunk once it has become the primary shard."""
TRANSIENT_CODES: Final = frozenset([code for code, error in ERROR_CLASSES_BY_CODE.items() if error.retryable]) | {
    Cancelled.code
}
"""With these codes, another attempt may get a different result for the same item."""


class SplitAwareBulks:
    """The entry point of all bulks. A bulk that no split affects goes to `ShardedBulks` unchanged."""

    def __init__(
        self,
        services: NodeServices,
        predecessors: PreSplitKeyLookup,
        primary: PrimaryShard,
        sharded: ShardedBulks,
        group: GroupBulks,
        joined: CrossShardBulks,
    ) -> None:
        self._placements = services.placements
        self._retries = services.retries
        self._predecessors = predecessors
        self._primary = primary
        self._sharded = sharded
        self._group = group
        self._joined = joined

    def write(self, request: Request, bulk: Bulk[Any, R]) -> Awaitable[BulkResult[R]]:
        """Write the items and return their results: see `GroupBulks.write`."""
        return self._write_items(request, bulk.database, bulk, range(len(bulk.items)))

    async def _replay_decision(self, request: Request, bulk: OperationBulk) -> BulkResult[StepResult]:
        """Have the primary shard replay its decision about an atomic bulk."""
        record = await self._placements.fetch_record(bulk.database, deadline_ns=request.deadline_ns)
        return await self._write_to_group(bulk, request, record.group)

    async def _write_items(
        self, request: Request, database: str, bulk: Bulk[Any, R], lines: Sequence[int]
    ) -> BulkResult[R]:
        known = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        done, earlier = await self._attempt_write(bulk, request, lines)
        codes = (
            PRIMARY_INTERRUPTED_CODES
            if (not known.parts if earlier is None else earlier.is_on_primary)
            else INTERRUPTED_CODES
        )
        remaining: Sequence[int] = [number for number, result in enumerate(done.results) if result.code in codes]
        if not remaining:
            return done
        if bulk.mode.is_ordered:
            remaining = range(remaining[0], len(lines))
        try:
            if earlier is None:
                await self._placements.wait_for_split_record(bulk.database, known, request.deadline_ns)
                if request.idempotency is not None:
                    return await self._rerun_as_retry(bulk, request, lines, done)
            elif any(result.code in TRANSIENT_CODES - codes for result in done.results):
                # Safety: do not start the rest. It has only one key, and the next attempt might find more items in it.
                raise Resharded
            rest = await self._write_remainder(bulk, request, [lines[number] for number in remaining], earlier)
        except RaftdocError as error:
            rest = BulkResult(bulk.build_failed_results(error, len(remaining)))
        results = _overlay_results(
            done.results[: remaining[0]] if bulk.mode.is_ordered else done.results, remaining, rest.results
        )
        return BulkResult(results, done.replayed and rest.replayed, earliest_time_ms(done.time_ms, rest.time_ms))

    async def _rerun_as_retry(
        self, bulk: Bulk[Any, R], request: Request, lines: Sequence[int], first: BulkResult[R]
    ) -> BulkResult[R]:
        """Run a bulk again the way a client's retry would.

        Only the idempotency records of the retired shards show which items were applied before the split.
        """
        violations = request.report.violations
        done = await self._retries.run(self._write_items, request, bulk.database, bulk, lines)
        request.report.violations = request.report.violations or violations
        return done._replace(replayed=done.replayed and first.replayed)

    async def _write_remainder(
        self, bulk: Bulk[Any, R], request: Request, lines: Sequence[int], earlier: PreSplitAttempt | None
    ) -> BulkResult[R]:
        key = request.idempotency
        if key is not None:
            assert earlier is not None, key
            # Include the item positions in the fingerprint, so that the key is rejected for any other rest.
            digest = Fingerprint([key.fingerprint, repr([*lines]).encode()], None).digest()
            key = key._replace(
                key=remainder_key(key.key, earlier.layout),
                fingerprint=digest[:USER_HASH_OFFSET] + key.fingerprint[USER_HASH_OFFSET:],
            )
        with request.merging(request.fork()._replace(idempotency=key)) as step:
            return await self._retries.run(self._write_items, step, bulk.database, bulk, lines)

    async def _attempt_write(
        self, bulk: Bulk[Any, R], request: Request, lines: Sequence[int]
    ) -> tuple[BulkResult[R], PreSplitAttempt | None]:
        """Write the items to the current shards, or to the old groups of an earlier attempt.

        In the latter case, also return that attempt.
        """
        request, earlier = await self._predecessors.prepare_write(request, bulk.database)
        if earlier is None:
            return await self._sharded.write(request, bulk.select(lines)), None
        data = earlier.status.outcome.data
        if earlier.is_on_primary and is_commit_decision(data):
            # The items ran as transactions, which the primary shard decides in every layout.
            write = self._replay_decision if bulk.mode == BulkMode.ATOMIC else self._joined.write
            return await bulk.select(lines).run_as_operations(write, request), None
        if earlier.is_on_primary or bulk.mode != BulkMode.UNORDERED:
            return await self._write_to_group(bulk.select(lines), request, earlier.group), earlier
        pieces = await self._divide_among_old_shards(bulk, request, lines, earlier)

        async def write_share(group: GroupId, numbers: list[int]) -> BulkResult[R]:
            try:
                return await self._write_to_group(bulk.select([lines[number] for number in numbers]), request, group)
            except RaftdocError as error:
                if group in earlier.statuses:
                    # Safety: the group has applied some items, so this error must not report `not_applied`.
                    error.outcome = "unknown" if error.retryable else error.outcome
                return BulkResult(bulk.build_failed_results(error, len(numbers)), replayed=True)

        answers = await fan_out(map(write_share, pieces, pieces.values()))
        results = {
            n: each
            for ns, done in zip(pieces.values(), answers, strict=True)
            for n, each in zip(ns, done.results, strict=True)
        }
        time_ms = min([done.time_ms for done in answers if done.time_ms], default=0)
        return BulkResult([results[number] for number in range(len(lines))], True, time_ms), earlier

    async def _write_to_group(self, bulk: Bulk[Any, R], request: Request, group: GroupId) -> BulkResult[R]:
        with request.merging(request.for_shard(group)) as step:
            return await self._group.write(step, bulk)

    async def _divide_among_old_shards(
        self, bulk: Bulk[Any, R], request: Request, lines: Sequence[int], earlier: PreSplitAttempt
    ) -> dict[GroupId, list[int]]:
        """Return the items that each old shard received. The collection may be distributed differently now."""
        if len(lines) == 1:
            # The primary shard has no record of a single item with a fresh key.
            return {earlier.group: [0]}
        shards, distribution, own = earlier.groups, Distribution.from_rule(earlier.near), bulk.select(lines)
        if earlier.near is None:
            info = await self._primary.refresh_collection(request, bulk.database, bulk.collection, creates=False)
            distribution = distribution_in_layout({} if info is None else info.options, earlier.layout)
        uses = {} if distribution.shard_key is None else await list_bulk_id_uses(own, distribution.shard_key)
        pieces: dict[GroupId, list[int]] = {}
        async for number, item in iter_cooperatively(enumerate(own.items)):
            key = id_key(item[0])
            place = uses[key].place if uses else None
            id_hash = distribution.hash_of(key, None) if place is None else hash_of_place(place)
            pieces.setdefault(shards[shard_of(id_hash, len(shards))], []).append(number)
        return pieces


def _overlay_results(first: Sequence[Any], positions: Sequence[int], later: Sequence[Any]) -> list[Any]:
    """Return `first` with the `later` results placed at their positions, which may extend past its end."""
    return [*(dict(enumerate(first)) | dict(zip(positions, later, strict=False))).values()]
