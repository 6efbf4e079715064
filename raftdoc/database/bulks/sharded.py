"""Bulk writes to a sharded database. Each group receives its own documents, and the groups work concurrently.

An atomic or ordered bulk that spans several groups is executed by `transactions` instead. So is any bulk that does more
than insert into a collection with a shard key: an id that is bound between two attempts changes its shard.

Each group executes its share in the same way as an unsharded database executes a whole bulk, and records it under the
request's idempotency key. The primary shard records the request's total number of documents, so that `requests/{key}`
can report whether it is complete.

A bulk that takes several commands could reach a recreated collection with the same name, for which a retry would be
divided differently. So the primary shard first binds the key, even a fresh one, to the collection for which the bulk
was divided, and rejects the key for any other collection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.kinds import Bulk
from raftdoc.database.bulks.one_group import GroupBulks
from raftdoc.database.statements.items import BulkResult, R
from raftdoc.database.writes.bulk import choose_reported_error
from raftdoc.database.writes.owners import Redirects
from raftdoc.database.writes.predecessors import remainder_key
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import KeyExpired, Moved, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.outcomes import mark_errors_not_applied
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.placement import partition_by_group
from raftdoc.routing.requests import Request
from raftdoc.routing.router import PRECLAIM_BYTES_MAX
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.documents.update_steps import BulkMode, WriteStep
from raftdoc.statemachine.outcome import MultiCommandRequest
from raftdoc.statemachine.shards.bindings import IdUse, list_id_uses
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, Distribution
from raftdoc.telemetry.tracing import NO_SPAN

T = TypeVar("T")


class _NeedsTransactions(Exception):
    """The documents of an atomic or ordered bulk are in several groups."""


class _NeedsBindings(_NeedsTransactions):
    """A bulk does more than insert into a collection with a shard key, so a retry might be divided differently."""


class ShardedBulks:
    """Divides bulks for sharded databases. Bulks for other databases go to `GroupBulks` unchanged."""

    def __init__(
        self, services: NodeServices, primary: PrimaryShard, group: GroupBulks, joined: CrossShardBulks
    ) -> None:
        self._directory = services.directory
        self._placements = services.placements
        self._primary = primary
        self._group = group
        self._joined = joined

    async def write(self, request: Request, bulk: Bulk[Any, R]) -> BulkResult[R]:
        """Write the items and return their results: see `GroupBulks.write`.

        Operations must come from `restrict_items_to_rights`.
        """
        if not await self._placements.has_shards(bulk.database, request.deadline_ns):
            return await self._group.write(request, bulk)
        ids, (creates, bodies) = [item[0] for item in bulk.items], bulk.describe_inserts()
        await self._primary.prepare_bulk(request, bulk.database, bulk.collection, ids, creates=creates)
        try:
            answers = await self._write_shares(request, bulk, ids, bodies)
        except _NeedsBindings:
            return await self._write_keyed(request, bulk)
        except _NeedsTransactions:
            return await bulk.run_as_operations(self._joined.write, request)
        done = [answer for _, answer in answers if isinstance(answer, BulkResult)]
        if len(answers) == 1:
            # Return the result as it is, because it may have fewer results than there are items.
            return done[0]
        results: list[Any] = [None] * len(ids)
        for positions, answer in answers:
            pieces = (
                bulk.build_failed_results(answer, len(positions))
                if isinstance(answer, RaftdocError)
                else answer.results
            )
            for position, result in zip(positions, pieces, strict=True):
                results[position] = result
        is_replayed = len(done) == len(answers) and all(answer.replayed for answer in done)
        return BulkResult(results, is_replayed, min(answer.time_ms for answer in done))

    async def _write_keyed(self, request: Request, bulk: Bulk[Any, R]) -> BulkResult[R]:
        """Run a bulk as transactions, even if its key was registered before a split placed its collection."""
        try:
            return await bulk.run_as_operations(self._joined.write, request)
        except KeyExpired:
            key = request.idempotency
            if key is None or not await self._primary.is_registered_for(request, bulk.database, bulk.collection):
                raise
        # No old shard has a record, or the bulk would have been sent there. So all of it is left for the new ones.
        key = key._replace(key=remainder_key(key.key, 0))
        with request.merging(request.fork()._replace(idempotency=key, is_key_fresh=False)) as rest:
            return await bulk.run_as_operations(self._joined.write, rest)

    async def _write_shares(
        self, request: Request, bulk: Bulk[Any, R], ids: Sequence[DocumentId], bodies: Sequence[bytes]
    ) -> list[tuple[Sequence[int], BulkResult[R] | RaftdocError]]:
        """Write each group's share. For each group, return the positions of its documents and its result or error.

        Raises:
            _NeedsTransactions: nothing was written.
            RaftdocError: every group failed.
        """
        redirects = Redirects(self._primary, request, bulk.database, bulk.collection, ids)
        while True:
            try:
                return await self._write_to_groups(request, bulk, ids, bodies)
            except Moved as moved:
                await redirects.follow(moved)

    async def _write_to_groups(
        self, request: Request, bulk: Bulk[Any, R], ids: Sequence[DocumentId], bodies: Sequence[bytes]
    ) -> list[tuple[Sequence[int], BulkResult[R] | RaftdocError]]:
        database, collection, mode = bulk.database, bulk.collection, bulk.mode
        distribution = self._placements.distribution(database, collection)
        pieces, routes = await self._divide(request, bulk, ids, distribution.shard_key)
        if mode != BulkMode.UNORDERED and len(pieces) > 1:
            # An ordered or atomic bulk that spans several groups needs transactions. Check for that in every attempt:
            # if the collection was dropped and recreated, ids that were in one group may now be spread over several.
            raise _NeedsTransactions
        whole = MultiCommandRequest(len(pieces), len(ids), is_ordered=False) if len(pieces) > 1 else None
        registering = request
        if len(ids) > 1 and mode != BulkMode.ATOMIC and not distribution.is_whole:
            # Safety: make the primary shard record the idempotency key, even if the key is known to be new, which
            # normally skips that step. A bulk that takes several commands needs the record, and only the state machine
            # can determine whether this bulk will take several.
            registering = request._replace(is_key_fresh=False)
        record = await self._primary.register_key_for_shares(registering, database, collection, whole, distribution)
        share = request._replace(idempotency=record.key_for_shares if record else request.idempotency, routes=routes)
        subrequests = {group: share.for_shard(group) for group in pieces}
        answers: dict[GroupId, BulkResult[R] | BaseException] = {}
        for concurrent in _plan_shard_rounds(self._directory, collection, pieces, ids, bodies):
            writes = [
                self._write_share(request, subrequests[group], bulk.select(pieces[group]), ids) for group in concurrent
            ]
            answers.update(zip(concurrent, await asyncio.gather(*writes, return_exceptions=True), strict=True))
        for subrequest in subrequests.values():
            request.report.merge(subrequest.report)
        return list(zip(pieces.values(), _raise_if_all_failed([answers[group] for group in pieces]), strict=True))

    async def _write_share(
        self, request: Request, subrequest: Request, share: Bulk[Any, R], ids: Sequence[DocumentId]
    ) -> BulkResult[R]:
        """Write one group's part of a bulk (`share`), and create the collection if the group lacks it.

        `ids` are the document ids of the whole bulk, not only of this part.
        """
        subrequest = subrequest.with_shard_span()
        with subrequest.span or NO_SPAN:
            try:
                return await self._write_after_alignment(subrequest, share)
            except Moved as moved:
                if not moved.is_missing:
                    raise
                redirects = Redirects(self._primary, request, share.database, share.collection, ids)
                await redirects.follow(moved)
            # Retry only this share: the other shards may have the collection, and may have written theirs.
            while True:
                try:
                    return await self._group.write(subrequest, share)
                except Moved as moved:
                    await redirects.follow(moved)

    async def _write_after_alignment(self, request: Request, share: Bulk[Any, R]) -> BulkResult[R]:
        """Write one shard's part of a bulk.

        If the shard has not yet received a collection that exists in the primary shard, propagate the collections to
        the shards, and retry.
        """
        try:
            return await self._group.write(request, share)
        except Moved as moved:
            is_default = Distribution.from_moved(moved) == DEFAULT_DISTRIBUTION
            if moved.is_missing or not is_default or moved.outcome == "unknown":
                raise
            record = await self._placements.fetch_record(share.database, deadline_ns=request.deadline_ns)
            if request.shard not in record.parts:
                raise
        # A shard that has not received a new `near` collection yet reports the default distribution for it. Following
        # that redirect would make this node cache the wrong distribution, so update the shards instead.
        with mark_errors_not_applied():
            await self._primary.propagate_to_shards(record, request.deadline_ns)
        return await self._group.write(request, share)

    async def _divide(
        self, request: Request, bulk: Bulk[Any, R], ids: Sequence[DocumentId], shard_key: str | None
    ) -> tuple[dict[GroupId, list[int]], tuple[Route, ...]]:
        """Return the positions of each group's items, and the routes that their commands need."""
        if shard_key is None:
            return await self._placements.partition_ids(bulk.database, bulk.collection, ids), ()
        uses = await list_bulk_id_uses(bulk, shard_key)
        if not all(use.is_insert_only for use in uses.values()):
            raise _NeedsBindings
        located = await self._primary.locator.locate_writes(request, bulk.database, bulk.collection, shard_key, uses)
        return await partition_by_group(ids, located.group_of), (located.route,)


async def list_bulk_id_uses(bulk: Bulk[Any, R], shard_key: str) -> dict[bytes, IdUse]:
    """Like `list_id_uses`, but yield to the event loop, because each document is parsed."""
    steps: dict[bytes, list[WriteStep]] = {}
    async for item in iter_cooperatively(bulk.items):
        step = bulk.step_of(item)
        steps.setdefault(step[1], []).append(step)
    return {key: list_id_uses(shard_key, own)[key] async for key, own in iter_cooperatively(steps.items())}


def _raise_if_all_failed(answers: Sequence[T | BaseException]) -> list[T | RaftdocError]:
    """Return the results and errors of all groups. If every group failed, raise their combined error."""
    settled: list[T | RaftdocError] = []
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, RaftdocError):
            raise answer
        settled.append(answer)
    errors = [answer for answer in settled if isinstance(answer, RaftdocError)]
    if len(errors) == len(settled):
        raise choose_reported_error(errors)
    return settled


def _plan_shard_rounds(
    directory: ClusterDirectory,
    collection: str,
    pieces: Mapping[GroupId, Sequence[int]],
    ids: Sequence[DocumentId],
    bodies: Sequence[bytes],
) -> list[Sequence[GroupId]]:
    """Return the shards of an unordered bulk in rounds that run sequentially.

    If two documents have the same unique key, applications expect the first to be created, as in an unsharded database.
    So the shard of the second document waits. If the shards would wait for each other in a cycle, or the bulk is large,
    all shards start concurrently. Even then, only one document gets the key.

    The entry in `bodies` is empty for items that do not insert.
    """
    view = next((view for view in map(directory.claims_view, pieces) if view and collection in view.names), None)
    if view is None or len(pieces) < 2 or sum(map(len, bodies)) > PRECLAIM_BYTES_MAX:
        return [[*pieces]]
    group_of = {id_key(ids[position]): group for group, positions in pieces.items() for position in positions}
    documents = [(collection, id_key(id), body) for id, body in zip(ids, bodies, strict=True) if body]
    sorter, first = TopologicalSorter[GroupId](dict.fromkeys(pieces, ())), dict[bytes, GroupId]()
    for holdings in view.claims_for_new_documents(documents).values():
        for key, owner in holdings:
            if first.setdefault(key, group_of[owner]) != group_of[owner]:
                sorter.add(group_of[owner], first[key])
    try:
        sorter.prepare()
    except CycleError:
        return [[*pieces]]
    rounds: list[Sequence[GroupId]] = []
    while sorter.is_active():
        rounds.append(sorter.get_ready())
        sorter.done(*rounds[-1])
    return rounds
