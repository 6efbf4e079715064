"""Many documents in one request to a sharded database: each group gets those that it has, all at the same time.

If they belong together (all or nothing, or one after the other), `transactions` does them.

Every group does its piece as the group of an unsharded database does a whole bulk, and remembers it under the
request's key. The primary shard remembers how many documents the request has, so that `requests/{key}` can say whether
all is done.

A bulk that may take several commands can reach a new collection of its name, where a retry is divided in another way.
So the primary shard first ties its key, also a fresh one, to the collection by which it was divided, and refuses it for
any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from raftdoc.database.shards.turns import turns_of
from raftdoc.database.transactions.bulks import JoinedBulks
from raftdoc.database.writes.bulk import Bulk, Items, error_of_all, failed_outcome
from raftdoc.database.writes.bulk_writes import BulkItem, BulkResult, BulkWrites, failed_results
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId
from raftdoc.errors import Moved, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.routing.directory import Directory
from raftdoc.routing.outcomes import not_applied
from raftdoc.routing.placement import Placements
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import Mode, StepKind, StepResult, creates_document, insert
from raftdoc.statemachine.outcome import OK, Outcome, Whole

T = TypeVar("T")


class _Divided(Exception):
    """Documents that are written together are in several groups."""


class ShardedBulks:
    """The bulks of all databases: those of an unsharded one go to `Bulk` and `BulkWrites` as they are."""

    def __init__(
        self,
        directory: Directory,
        placements: Placements,
        primary: PrimaryShard,
        bulk: Bulk,
        bulk_writes: BulkWrites,
        joined: JoinedBulks,
    ) -> None:
        self._directory = directory
        self._placements = placements
        self._primary = primary
        self._bulk = bulk
        self._bulk_writes = bulk_writes
        self._joined = joined

    async def create(
        self, request: Request, database: str, collection: str, items: Items, *, atomic: bool
    ) -> list[Outcome]:
        """Create documents: see `Bulk.create`."""
        if not await self._placements.has_shards(database, request.deadline_ns):
            return await self._bulk.create(request, database, collection, items, atomic=atomic)

        async def create(subrequest: Request, positions: Sequence[int]) -> list[Outcome]:
            piece = [items[position] for position in positions]
            return await self._bulk.create(subrequest, database, collection, piece, atomic=atomic)

        ids = [id for id, _ in items]
        await self._primary.prepare_bulk(request, database, collection, ids, creates=True)
        try:
            answers = await self._do(
                request,
                database,
                collection,
                ids,
                [body for _, body in items],
                create,
                Mode.ATOMIC if atomic else Mode.UNORDERED,
            )
        except _Divided:
            steps = [BulkItem(id, insert(id, document), None, len(document)) for id, document in items]
            done = await self._joined.write(
                request, database, collection, steps, mode=Mode.ATOMIC, bytes_max=DOCUMENT_BYTES_MAX
            )
            return [Outcome(OK, one.revision, True, done.replayed, None, done.time_ms) for one in done.results]
        outcomes = [Outcome("")] * len(items)
        for positions, answer in answers:
            pieces = [failed_outcome(answer)] * len(positions) if isinstance(answer, RaftdocError) else answer
            for position, outcome in zip(positions, pieces, strict=True):
                outcomes[position] = outcome
        return outcomes

    async def write(
        self,
        request: Request,
        database: str,
        collection: str,
        items: Sequence[BulkItem],
        *,
        mode: Mode,
        bytes_max: int,
    ) -> BulkResult:
        """Do the operations, and return the result of each: see `BulkWrites.write`. They are `permitted_items`."""
        if not await self._placements.has_shards(database, request.deadline_ns):
            return await self._bulk_writes.write(request, database, collection, items, mode=mode, bytes_max=bytes_max)

        async def write(subrequest: Request, positions: Sequence[int]) -> BulkResult:
            piece = [items[position] for position in positions]
            return await self._bulk_writes.write(
                subrequest, database, collection, piece, mode=mode, bytes_max=bytes_max
            )

        creates = any(creates_document(item.step) for item in items)
        ids = [item.id for item in items]
        await self._primary.prepare_bulk(request, database, collection, ids, creates=creates)
        try:
            bodies = [item.step[2] if item.step[0] == StepKind.INSERT else b"" for item in items]
            answers = await self._do(request, database, collection, ids, bodies, write, mode)
        except _Divided:
            return await self._joined.write(request, database, collection, items, mode=mode, bytes_max=bytes_max)
        if len(answers) == 1:
            # It may have fewer results than items.
            ((_, answer),) = answers
            assert isinstance(answer, BulkResult), answer
            return answer
        results: dict[int, StepResult] = {}
        done = [answer for _, answer in answers if isinstance(answer, BulkResult)]
        for positions, answer in answers:
            pieces = failed_results(answer, len(positions)) if isinstance(answer, RaftdocError) else answer.results
            results.update(zip(positions, pieces, strict=True))
        is_replayed = len(done) == len(answers) and all(answer.replayed for answer in done)
        in_order = [results[position] for position in range(len(items))]
        return BulkResult(in_order, is_replayed, min(answer.time_ms for answer in done))

    async def _do(
        self,
        request: Request,
        database: str,
        collection: str,
        ids: Sequence[DocumentId],
        bodies: Sequence[bytes],
        act: Callable[[Request, Sequence[int]], Awaitable[T]],
        mode: Mode,
    ) -> list[tuple[Sequence[int], T | RaftdocError]]:
        """Do what concerns each group there. Return the positions of its documents, and its answer.

        Raises:
            _Divided: the bulk is atomic or ordered, and its documents are in several groups. Nothing was done.
            RaftdocError: what stopped every group.
        """

        async def act_settled(subrequest: Request, positions: Sequence[int]) -> T:
            try:
                return await act(subrequest, positions)
            except Moved as moved:
                if moved.is_missing or moved.is_whole or moved.near is not None or moved.outcome == "unknown":
                    raise
                record = await self._placements.record(database, deadline_ns=request.deadline_ns)
                if subrequest.shard not in record.parts:
                    raise
            # A shard that still lacks a `near` collection takes it for an ordinary one, and would mislead this node.
            with not_applied():
                await self._primary.settle(record, request.deadline_ns)
            return await act(subrequest, positions)

        async def do(subrequest: Request, positions: Sequence[int]) -> T:
            try:
                return await act_settled(subrequest, positions)
            except Moved as moved:
                if not moved.is_missing:
                    raise
                # The other shards may have the collection, and have done their share.
                again = partial(act, subrequest, positions)
                return await self._primary.follow(request, database, collection, again, moved, ids=ids)

        async def in_groups() -> list[tuple[Sequence[int], T | RaftdocError]]:
            distribution = self._placements.distribution(database, collection)
            pieces = await self._placements.divide(database, collection, ids)
            if mode != Mode.UNORDERED and len(pieces) > 1:
                # Perhaps only since the last attempt: the collection may have been created again.
                raise _Divided
            whole = Whole(len(pieces), len(ids), is_ordered=False) if len(pieces) > 1 else None
            claiming = request
            if len(ids) > 1 and mode != Mode.ATOMIC and not distribution.is_whole:
                # Safety: only apply knows whether one command is enough.
                claiming = replace(request, is_key_fresh=False)
            await self._primary.claim(claiming, database, collection, whole, distribution)
            subrequests = {group: request.in_shard(group) for group in pieces}
            answers: dict[GroupId, T | BaseException] = {}
            for turn in turns_of(self._directory, collection, pieces, ids, bodies):
                acts = [do(subrequests[group], pieces[group]) for group in turn]
                answers.update(zip(turn, await asyncio.gather(*acts, return_exceptions=True), strict=True))
            for subrequest in subrequests.values():
                request.take_in(subrequest)
            return list(zip(pieces.values(), _settled([answers[group] for group in pieces]), strict=True))

        return await self._primary.follow(request, database, collection, in_groups, ids=ids)


def _settled(answers: Sequence[T | BaseException]) -> list[T | RaftdocError]:
    """Return the answers and errors of all groups; where no group has an answer, raise what stopped them."""
    settled: list[T | RaftdocError] = []
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, RaftdocError):
            raise answer
        settled.append(answer)
    errors = [answer for answer in settled if isinstance(answer, RaftdocError)]
    if len(errors) == len(settled):
        raise error_of_all(errors)
    return settled
