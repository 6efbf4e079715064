"""Queries on a sharded database. Each shard queries its documents, and the receiving node merges the results.

`query.sharded` defines the shards' work and how their results are merged. This module sends the requests, with one RPC
for all groups on the same node. All shards read one snapshot (`database.snapshots`): it is taken by the cluster clock,
or for a strict snapshot by pausing writes. Only a stale read sees each shard at a different time.

A query that concerns one shard needs no merge: see `reads.sole_shard`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from traceback import clear_frames
from typing import Any, Final, TypeVar

from raftdoc.auth.permissions import row_filter_of
from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.memory_breaker import may_use_much_memory
from raftdoc.database.reads.pinned_snapshots import PinnedSnapshot
from raftdoc.database.reads.queries import QueryRunner, documents_needed_by
from raftdoc.database.reads.results import QueryResultStore
from raftdoc.database.reads.sole_shard import (
    find_claimable_filter,
    find_permitted_shard,
    find_sole_shard,
    may_join_in_shard,
    may_route_by_rights,
    needs_other_indexes,
)
from raftdoc.database.rpcs import ShardQueryShare
from raftdoc.database.shards.pending import (
    GroupPendingWrites,
    ShardedPendingWrites,
    divide_pending_writes,
    request_all_shares,
)
from raftdoc.database.snapshots.by_clock import ClockSnapshots
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.database.writes.owners import Redirects
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document.tagged import date_value
from raftdoc.document.value import JsonValue
from raftdoc.errors import (
    Compacted,
    DefaultCollation,
    InvalidCursor,
    InvalidQuery,
    InvalidRequest,
    Locked,
    Moved,
    NoLeader,
    NotFound,
    OnePartOnly,
    QueryOverBudget,
    RaftdocError,
    suppress_missing,
)
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.limits import KIB, NS_PER_MS
from raftdoc.query.context import EvaluationContext, GatheredByteCounter, QueryBudget
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.paging import PageBookmark, Pager, Paging, RemainingRows
from raftdoc.query.reads.prepared import PreparedRead, ReadSpec, needs_default_collation
from raftdoc.query.sharded.joined import joined_collections
from raftdoc.query.sharded.rows import create_chunk_pager
from raftdoc.query.sharded.share import (
    CollectionShards,
    JoinFetchRequest,
    RequeryShards,
    ShardParams,
    ShardRequestContext,
    ShardResponse,
)
from raftdoc.query.sharded.share import ShardedQuery as Plan
from raftdoc.query.sharded.split import ShardRequest, build_join_request, build_shard_request, split_query
from raftdoc.query.spill import RequestSpillFiles
from raftdoc.query.stages.stage import OWN_COLLECTION
from raftdoc.read_sets.collations import is_collated
from raftdoc.read_sets.dependencies import own_collection_filter
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import ConsistentSnapshot, RecentSnapshot, Request, RequestReport, ShardRoute
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.claims.view import ValueClaim
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.reader import CollectionReader, DatabaseReader
from raftdoc.statemachine.shards.service import Distribution
from raftdoc.telemetry.tracing import child_span

T = TypeVar("T")

CHUNK_ON_LOOP_BYTES_MAX: Final = 128 * KIB
"""A shard's chunk that is longer than this contains a large row, so the results are merged in a thread."""


@dataclass(frozen=True, slots=True)
class _ShardedRead:
    """A query on one collection, and this node's knowledge of where the collection's documents are."""

    database: str
    collection: str
    shared: ShardRequest
    spill: RequestSpillFiles
    """The temporary files of the whole request."""
    pending: ShardedPendingWrites | None
    groups: Sequence[GroupId]
    distribution: Distribution

    @property
    def shards(self) -> CollectionShards:
        shards = to_query_shards(self.groups, self.distribution)
        # If uncommitted writes may have changed a document's shard key, the value no longer identifies the document's
        # shard. Pretend that the shard key is `$`, which no filter can name, so that the query goes to every shard.
        return replace(shards, shard_key="$") if self.pending and self.collection in self.pending.strayed else shards

    @property
    def first_group(self) -> GroupId:
        return self.groups[0]

    def resolve_collection_name(self, joined: str) -> str:
        """Return the name of a collection that the merge reads."""
        return self.collection if joined == OWN_COLLECTION else joined


class ShardedQueries:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        snapshots: SnapshotCoordinator,
        clock_snapshots: ClockSnapshots,
        reads: DocumentReads,
        queries: QueryRunner,
        results: QueryResultStore,
        search: ShardedSearch,
    ) -> None:
        self._search = search
        self._results = results
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary
        self._snapshots = snapshots
        self._clock_snapshots = clock_snapshots
        self._reads = reads
        self._queries = queries

    # On the node that received the request --------------------------------------------------------

    async def run(
        self, request: Request, database: str, collection: str, work: PreparedRead[Any], max_time_ms: int | None
    ) -> Any:
        """Run a read request on the shards, and return the merged result.

        Raises:
            RaftdocError: any error from a shard or from the merge.
        """
        if max_time_ms is not None:
            end_ns = self._reads.now_ns() + max_time_ms * NS_PER_MS
            request = request._replace(deadline_ns=min(request.deadline_ns, end_ns))
        redirects = Redirects(self._primary, request, database, collection)
        try:
            if work.value.pending is not None:
                return await self._run_with_pending(request, database, collection, work, work.value.pending)
            while True:
                try:
                    return await self._run(request, database, collection, work)
                except Moved as moved:
                    await redirects.follow(moved)
        except NotFound as error:
            if error.what == "database":
                # Safety: clear the indexes. The error does not describe the states that were read, and their database
                # may get its name back.
                request.report.indexes = request.report.oldest = ()
            raise
        except QueryOverBudget as error:
            # Otherwise the frames would keep the shards' results alive until the garbage collector frees the error.
            clear_frames(error.__traceback__)
            raise
        finally:
            has_token = request.needs_token and request.report.indexes
            if has_token and needs_other_indexes(request, self._placements.distribution(database, collection), work):
                self._record_unqueried_groups(request, database, request.report.indexes[-1][0], [collection])

    async def _run_with_pending(
        self, request: Request, database: str, collection: str, work: PreparedRead[Any], pending: bytes
    ) -> Any:
        attempt, locator = 0, self._primary.locator
        while True:
            try:
                shares = await divide_pending_writes(
                    self._placements, locator, self._queries, request, database, pending
                )
                return await self._run(request, database, collection, work, shares)
            except Moved as moved:
                # The error does not say which collection is distributed differently than expected, so refresh all of
                # them.
                for name in {collection, *commands.bulk_size(pending)[0]}:
                    await self._primary.refresh_collection(request, database, name, creates=False)
                if attempt:
                    await self._router.back_off(attempt, request.deadline_ns, moved)
                attempt += 1

    async def _run(
        self,
        request: Request,
        database: str,
        collection: str,
        work: PreparedRead[Any],
        pending: ShardedPendingWrites | None = None,
    ) -> Any:
        record = self._directory.database_record(database)
        if record is None:
            raise NotFound("database", database)
        distribution = self._placements.distribution_in(record, collection)
        if request.snapshot is None and record.parts and not (pending and pending.strayed):
            # Fall back to the merge if the query turns out to need other shards.
            with suppress(OnePartOnly):
                in_shard = partial(self._run_in_shard, request, database, collection, work, pending)
                if (group := find_sole_shard(record, distribution, work)) is not None:
                    return await in_shard(group, ShardRoute(distribution))
                if (group := find_permitted_shard(request, record, collection, distribution)) and may_route_by_rights(
                    work
                ):
                    return await in_shard(group, ShardRoute(distribution, is_by_rights=True))
                if pending is not None and (group := pending.find_sole_group(collection, work.query)):
                    # A trial run of writes to a collection with a shard key: their ids have just been located.
                    answer = await in_shard(group, ShardRoute(distribution))
                    self._record_unqueried_groups(request, database, group, [collection])
                    return answer
                filter = find_claimable_filter(request, work)
                claim = self._search.find_local_claim(collection, filter, record.parts) if filter else None
                if claim and (found := await self._locate_value(request, record, collection, claim, filter)):
                    group, has_owner = found
                    answer = await in_shard(group, ShardRoute(distribution, collection_id=claim.collection_id))
                    # Safety: if the lookup named this shard as the owner of the unique value, but the query found
                    # nothing there, fall through and query all shards. Since the lookup, a transaction may have moved
                    # the value to a document in another shard.
                    if not has_owner or answer.stats.documents_examined or answer.stats.keys_examined:
                        return answer
        if work.paging is not None:
            self._results.evict_if_full()
        context = ShardRequestContext(date_value(request.now_ms or self._reads.wall_ms()), self._reads.now_ns())
        shared = build_shard_request(work.value.kind, work.query, work.value.body, context)
        with self._queries.open_spill(request.user) as spill:
            answer = await self._scatter(request, database, collection, shared, work.paging, spill, pending)
            if isinstance(answer, FindResult) and isinstance(answer.rest, RemainingRows):
                spill.detach(answer.rest.spool.file)
                return self._results.retain_remainder(request, answer)
            return answer

    async def _locate_value(
        self, request: Request, record: DatabaseRecord, collection: str, local: ValueClaim, filter: JsonValue
    ) -> tuple[GroupId, bool] | None:
        """For a filter on a unique value, return the only shard that has to be queried, or None if that is unknown.

        The second result is True if that shard is registered as the value's owner, and False if no shard has the value.
        """
        # Safety: a client may use the token in a check of all shards. A document that gets the value after the lookup
        # must be newer than these indexes, so take them first.
        known = {group: self._router.known_applied_index(group) for group in record.parts if request.needs_token}
        if not all(known.values()):
            return None
        own = self._dispatcher.internal_subrequest(request)
        claim = await self._search.locate_claim(own, record.name, collection, local, filter, record.parts)
        if claim is None or len({*claim.owners}) > 1:
            return None
        # If no document has the value, any shard can produce the empty result.
        group = claim.owners[0] if claim.owners else claim.home
        if known.pop(group, None):
            request.report.merge(RequestReport(indexes=tuple(known.items())))
        return group, bool(claim.owners)

    async def _run_in_shard(
        self,
        request: Request,
        database: str,
        collection: str,
        work: PreparedRead[Any],
        pending: ShardedPendingWrites | None,
        group: GroupId,
        route: ShardRoute,
    ) -> Any:
        """Have one group run a whole query.

        Raises:
            OnePartOnly: the query needs other groups, or probably does.
        """
        others = {}
        for name in joined_collections(work.query.pipeline.stages) if work.value.kind == "aggregate" else ():
            if name != OWN_COLLECTION:
                others[name] = self._placements.distribution(database, name)
        if others:
            if not may_join_in_shard(route.distribution, others.values(), work):
                raise OnePartOnly("a join needs documents from other shards")
            route = route._replace(joins_in_shard=not route.distribution.is_whole)
        if request.at:
            await self._clock_snapshots.cover(request, database, [group])
        if pending is not None:
            command, numbers = pending.for_group(group)
            work, route = (
                work._replace(value=work.value._replace(pending=command)),
                route._replace(pending_numbers=numbers),
            )
        try:
            return await self._dispatcher.dispatch_to_group(
                group, rpcs.SHARD_QUERY, request, database, route, collection, work, None
            )
        finally:
            if others:
                self._record_unqueried_groups(request, database, group, others)

    async def _scatter(
        self,
        request: Request,
        database: str,
        collection: str,
        shared: ShardRequest,
        paging: Paging | None,
        spill: RequestSpillFiles,
        pending: ShardedPendingWrites | None,
    ) -> Any:
        reading = self._prepare_read(database, collection, shared, spill, pending)
        plan = split_query(shared, reading.shards, paging)
        if not self._explains_unique_lookup(reading):
            request.record_scatter(collection, len(plan.first), len(reading.groups), reading.distribution)
        # Without a join, a read of one shard is consistent by itself.
        is_consistent = bool(request.at) or (len(plan.first) < 2 and shared.value.kind != "aggregate")
        is_by_clock = request.consistency == "linearizable" and self._clock_snapshots.is_available
        if is_consistent or not (is_by_clock or request.consistency == "snapshot"):
            return await self._query_and_merge(request, reading, plan)
        plans = [(reading, plan)] if is_by_clock else []

        async def run_and_merge(subrequest: Request) -> Any:
            if not plans:
                # Look up the placements again, because the database may have been recreated under the same name.
                reading = self._prepare_read(database, collection, shared, spill, pending)
                plans.append((reading, split_query(shared, reading.shards, paging)))
            return await self._query_and_merge(subrequest, *plans.pop())

        if is_by_clock:
            return await self._clock_snapshots.run_with_snapshot(request, database, run_and_merge)
        return await self._snapshots.run_with_snapshot(request, database, run_and_merge)

    def _explains_unique_lookup(self, reading: _ShardedRead) -> bool:
        """Return whether a read explains a query that a claim sends to one shard. The explanation itself asks all."""
        value, groups = reading.shared.value, reading.groups
        if not value.explains or is_collated(value.body) or not can_run_inline(value.body):
            return False
        return self._search.find_local_claim(reading.collection, own_collection_filter(value.body), groups) is not None

    def _prepare_read(
        self,
        database: str,
        collection: str,
        shared: ShardRequest,
        spill: RequestSpillFiles,
        pending: ShardedPendingWrites | None,
    ) -> _ShardedRead:
        groups = self._placements.shard_groups(database, collection)
        distribution = self._placements.distribution(database, collection)
        return _ShardedRead(database, collection, shared, spill, pending, groups, distribution)

    async def _query_and_merge(self, request: Request, reading: _ShardedRead, plan: Plan[Any]) -> Any:
        """Query the shards, in several rounds if needed, and return the merged result."""
        share_context = reading.shared.value.moment
        terms, answers = plan.first, dict[int, ShardResponse]()
        if plan.joined and isinstance(request.at, RecentSnapshot) and not request.at.indexes:
            # The snapshot's time is not chosen yet. The first `cover` call chooses it, late enough to include all
            # acknowledged writes, but only in the groups passed to that call. So also pass the groups of the joined
            # collections now. Otherwise the join could miss acknowledged writes in those groups.
            names = map(reading.resolve_collection_name, plan.joined)
            groups = [group for name in names for group in self._placements.shard_groups(reading.database, name)]
            await self._clock_snapshots.cover(request, reading.database, [*[reading.groups[n] for n in terms], *groups])
        try:
            while True:
                answers |= await self._query_shards(request, reading, terms)
                is_small = all(
                    each.more is None and all(len(chunk) <= CHUNK_ON_LOOP_BYTES_MAX for chunk in each.chunks)
                    for each in answers.values()
                )
                budget = _build_budget(
                    reading.shared, reading.spill, is_on_loop=is_small and can_run_inline(reading.shared.value.body)
                )
                budget.joined_reads = request.joined_reads
                context = EvaluationContext(now=share_context.now, seed=share_context.seed, budget=budget)
                with closing(plan.merge(answers, context)) as steps:
                    go_on = partial(self._queries.run_steps, steps, budget, request.deadline_ns)
                    while isinstance(merged := await go_on(request.cancellation), JoinFetchRequest):
                        await self._supply_join_documents(request, reading, merged)
                if not isinstance(merged, RequeryShards):
                    return merged
                terms = merged.terms
        except InvalidRequest:
            # The first error cancels the other shards. Record a state for them, because a transaction would treat a
            # shard without one as changed.
            self._record_unqueried_groups(request, reading.database, reading.first_group, [reading.collection])
            raise
        finally:
            if plan.joined:
                joined = map(reading.resolve_collection_name, plan.joined)
                self._record_unqueried_groups(request, reading.database, reading.first_group, joined)

    def _is_name_unchanged(self, database: str, group: GroupId) -> bool:
        """Return whether the database in which a query started, with this group, still has its name."""
        record = self._directory.database_record(database)
        return record is not None and group in record.groups

    def _record_unqueried_groups(
        self, request: Request, database: str, queried: GroupId, collections: Iterable[str]
    ) -> None:
        """Record in the request an index for each group that may have documents of these collections.

        A transaction later checks that nothing has changed in these groups, and needs to know since which index. The
        result does not depend on a group that was not queried, so the last index that this node knows of is sufficient.
        The commit still goes only to the shards that its filters name.
        """
        record = self._directory.database_record(database)
        if record is None or not request.needs_token or queried not in record.groups:
            return
        groups: set[GroupId] = set()
        for name in collections:
            is_whole = self._placements.distribution(database, name).is_whole or not record.parts
            groups.update((record.group,) if is_whole else record.parts)
        kept = {each.group: Index(each.index) for each in (() if request.snapshot is None else request.snapshot.pinned)}
        unread = groups.difference(dict(request.report.indexes))
        known = [
            (group, index) for group in unread if (index := kept.get(group) or self._router.known_applied_index(group))
        ]
        if known:
            request.report.merge(RequestReport(indexes=tuple(known)))

    async def _supply_join_documents(self, request: Request, reading: _ShardedRead, needed: JoinFetchRequest) -> None:
        """Fetch the documents that a join may read, and pass them to the merge."""
        collection = reading.resolve_collection_name(needed.collection)

        async def supply_for_stages(stages: list[JsonValue]) -> None:
            others = build_join_request(stages, reading.shared.value)
            needed.take(await self._fetch_join_documents(request, reading, collection, others))

        try:
            await supply_for_stages(needed.stages)
        except QueryOverBudget:
            raise
        except InvalidQuery as fault:
            if await self._queries.run_in_thread(needed.is_search):
                fault.pointer = "/pipeline"
                raise
            # The filter may have failed on a document that the join never reads. Retry without it, because the merge
            # applies it anyway.
            try:
                await supply_for_stages([{"$match": {}}])
            except QueryOverBudget as error:
                clear_frames(error.__traceback__)
                # The error's pointer refers to the internal pipeline that the shards ran, not to the client's.
                fault.pointer = "/pipeline"
                fault.detail += f", in the $match of a join with {collection}"
                raise fault from None

    async def _fetch_join_documents(
        self, request: Request, outer: _ShardedRead, collection: str, shared: ShardRequest
    ) -> Sequence[ShardResponse]:
        """Return the documents of a collection for a join. A missing collection counts as empty."""
        database = outer.database
        redirects = Redirects(self._primary, request, database, collection)
        with suppress_missing("collection"):
            while self._is_name_unchanged(database, outer.first_group):
                try:
                    reading = self._prepare_read(database, collection, shared, outer.spill, outer.pending)
                    terms = split_query(shared, reading.shards).first
                    if request.report.scatter is None:
                        request.record_scatter(collection, len(terms), len(reading.groups), reading.distribution)
                    return [*(await self._query_shards(request, reading, terms)).values()]
                except Moved as moved:
                    await redirects.follow(moved)
            # The loop has ended because the database was dropped or renamed. If another database now has the name, this
            # NotFound makes the whole query restart.
            raise NotFound("database", database)
        return []

    async def _query_shards(
        self, request: Request, reading: _ShardedRead, terms: Mapping[int, ShardParams]
    ) -> dict[int, ShardResponse]:
        """Return the results of the shards in `terms`. If the collection is missing, confirm that in each of them.

        Raises:
            NotFound: the collection does not exist.
        """
        attempt = 0
        while True:
            try:
                answers = await self._dispatch_shares(request, reading, terms)
                if len({answer.epoch for answer in answers.values()} - {0}) < 2:
                    return answers
                await self._wait_for_rename(request, reading, attempt)
                attempt += 1
            except NotFound as missing:
                groups = [reading.groups[shard] for shard in terms]
                if missing.what != "collection":
                    raise
                if request.snapshot is not None:
                    # Safety: one shard may still lack a collection that has documents in the others.
                    await self._snapshots.check_collections_agree(request, reading.database)
                    # A transaction later checks that the collection is still missing in every shard.
                    self._record_unqueried_groups(request, reading.database, reading.first_group, [reading.collection])
                    raise
                if await self._is_missing_everywhere(request, reading.database, reading.collection, groups):
                    raise
                # Back off, because a shard may lack the collection for a long time: if it is read at its last known
                # state, or cannot currently catch up with the primary shard.
                if attempt:
                    await self._router.back_off(attempt, request.deadline_ns, missing)
                attempt += 1

    async def _wait_for_rename(self, request: Request, reading: _ShardedRead, attempt: int) -> None:
        """Back off because some shards still have a collection that a rename has replaced."""
        if isinstance(request.at, RecentSnapshot):
            raise Compacted(0, 0, f"the collection {reading.collection} was being replaced at the time of the snapshot")
        if request.snapshot is not None:
            await self._snapshots.check_collections_agree(request, reading.database)
        await self._router.back_off(attempt, request.deadline_ns, Locked(f"{reading.collection} is being replaced"))

    async def _is_missing_everywhere(
        self, request: Request, database: str, collection: str, groups: Sequence[GroupId]
    ) -> bool:
        """Return whether all of the groups lack a collection.

        One group's error is enough to fail the query. But a transaction later checks that the collection is still
        missing, and needs an index in each group for that.
        """

        async def is_missing_in_group(group: GroupId) -> bool:
            with suppress_missing("collection"):
                await self._dispatcher.dispatch_to_group(group, rpcs.COLLECTION, request, database, collection)
                return False
            return True

        return len(groups) == 1 or all(await fan_out(map(is_missing_in_group, groups)))

    async def _dispatch_shares(
        self, request: Request, reading: _ShardedRead, terms: Mapping[int, ShardParams]
    ) -> dict[int, ShardResponse]:
        pending = reading.pending
        await self._clock_snapshots.cover(request, reading.database, [reading.groups[shard] for shard in terms])
        # Send a long query to the leaders, so that all nodes work in parallel. A short query is cheaper on the local
        # replicas.
        is_movable = request.consistency == "linearizable" and not isinstance(request.at, PinnedSnapshot)
        is_shared_out = is_movable and self._is_large_read(reading)

        async def query_node(shards: Sequence[int]) -> Sequence[ShardResponse | None]:
            groups = [reading.groups[shard] for shard in shards]
            writes = [None if pending is None else pending.for_group(group) for group in groups]
            shares = [*zip(groups, shards, map(terms.__getitem__, shards), writes, strict=True)]
            group = groups[0]
            arguments = request, reading.database, reading.collection, reading.shared, reading.distribution, shares
            if request.snapshot is not None:
                return await self._dispatcher.dispatch_to_replica(
                    request.snapshot.node_of(group), group, rpcs.QUERY_SHARES, *arguments
                )
            do = self._dispatcher.dispatch_to_leader if is_shared_out else self._dispatcher.dispatch_to_group
            return await do(group, rpcs.QUERY_SHARES, *arguments)

        batches = self._group_shards_by_node(reading.groups, terms, request.snapshot, is_shared_out=is_shared_out)
        found: dict[int, ShardResponse | None] = {}
        for shards, answers in zip(batches, await request_all_shares(query_node, batches), strict=True):
            found |= zip(shards, answers, strict=True)
        # If a node did not host one of its groups, request that group separately, so that the dispatcher locates it.
        missed = [[shard] for shard, answer in found.items() if answer is None]
        for (shard,), (answer,) in zip(missed, await request_all_shares(query_node, missed), strict=True):
            found[shard] = answer
        return await self._gather_rows(request, reading.spill, {shard: each for shard, each in found.items() if each})

    async def _gather_rows(
        self, request: Request, spill: RequestSpillFiles, answers: dict[int, ShardResponse]
    ) -> dict[int, ShardResponse]:
        """Return the results with all rows on this node: in memory up to a budget, and otherwise in temporary files."""
        bookmarks = [answer.more for answer in answers.values()]
        bytes_left = spill.threshold_bytes
        try:
            for shard, answer in answers.items():
                bytes_left -= sum(map(len, answer.chunks))
                if (
                    isinstance(answer.more, PageBookmark)
                    and (rest := self._results.pop_unread(answer.more)) is not None
                ):
                    spill.files.append(rest.spool.file)
                    answers[shard] = answer._replace(more=rest)
                elif answer.more is not None or bytes_left < 0:
                    answers[shard] = await self._fetch_to_file(request, spill, answer)
        except BaseException:
            for bookmark in bookmarks:
                self._results.close(bookmark)
            raise
        return answers

    async def _fetch_to_file(self, request: Request, spill: RequestSpillFiles, answer: ShardResponse) -> ShardResponse:
        """Return a shard's result with all of its chunks in a temporary file.

        Raises:
            NoLeader: the node that holds the chunks has failed. Another replica can compute them again.
        """
        pager = create_chunk_pager(QueryBudget(spill=spill))
        first = FindResult(answer.chunks, None, answer.stats, answer.more)
        try:
            async with aclosing(self._results.iter_pages(request, first)) as pages:
                async for chunks in pages:
                    await self._queries.run_in_thread(_add_chunks, pager, chunks)
        except InvalidCursor as error:
            raise NoLeader(error.detail) from error
        return answer._replace(chunks=[], more=await self._queries.run_in_thread(pager.remaining_rows))

    def _is_large_read(self, reading: _ShardedRead) -> bool:
        """Return whether the shards have much data to read. One local shard serves as a sample for all."""
        if not reading.shared.may_read_all:
            return False
        replicas = [self._directory.group_replica(group) for group in reading.groups]
        replica = next((replica for replica in replicas if replica is not None), None)
        if replica is None:
            return True
        reader = database_machine(replica).open_reader()
        try:
            return reading.shared.is_expensive(reader.collection(reading.collection))
        except RaftdocError:
            # The local state may be stale. If there is a real problem, the shards will report it.
            return False
        finally:
            reader.close()

    def _group_shards_by_node(
        self,
        groups: Sequence[GroupId],
        shards: Iterable[int],
        snapshot: ConsistentSnapshot | None,
        *,
        is_shared_out: bool,
    ) -> list[list[int]]:
        """Group the shards by the node that will serve them.

        For a consistent snapshot, that is the node that pinned the state. Otherwise it is this node if it has a replica
        and `is_shared_out` is false, or else the leader.
        """
        batches: dict[NodeId | GroupId | None, list[int]] = {}
        for shard in shards:
            group = groups[shard]
            if snapshot is not None:
                batches.setdefault(snapshot.node_of(group), []).append(shard)
                continue
            is_here = self._directory.group_replica(group) is not None and not is_shared_out
            node = None if is_here else self._router.leader_and_applied_index(group)[0] or group
            batches.setdefault(node, []).append(shard)
        return list(batches.values())

    # On the nodes that host the shards ------------------------------------------------------------

    async def run_shares_here(
        self,
        request: Request,
        database: str,
        collection: str,
        shared: ShardRequest,
        distribution: Distribution,
        shares: Sequence[ShardQueryShare],
    ) -> list[ShardResponse | None]:
        """Run the shares of several groups, and return their results.

        None stands for a group that is not hosted here.
        """

        async def run_share(
            group: GroupId, shard: int, terms: ShardParams, pending: Sequence[Any] | None
        ) -> ShardResponse | None:
            if group != request.shard and self._directory.group_replica(group) is None:
                return None
            with child_span(request.span, "query_shard", group) as span:
                own = Request(
                    request.deadline_ns, RequestReport(), request.consistency, request.max_staleness_ms
                )._replace(
                    min_index=request.min_index,
                    shard=group,
                    snapshot=request.snapshot,
                    barriers=request.barriers,
                    span=span,
                )
                self._directory.check_target(request, database, group)
                if own.snapshot is not None:
                    async with self._open_pinned_reader(request, own, database, pending) as pinned:
                        states.append(own.report)
                        return await execute_share(group, pinned, shard, terms)
                states.append(own.report)
                if request.at:
                    own, (writes, numbers) = own._replace(at=request.at, caller=request.caller), pending or (None, None)
                    wanted = documents_needed_by(request, collection, shared.value.body, shared.query)
                    reader = await self._queries.open_snapshot_reader(own, database, wanted, writes, numbers)
                elif pending is None:
                    reader = await self._reads.pin_view(own, database, DatabaseMachine.open_reader)
                else:
                    draft = await self._reads.pin_view(own, database, DatabaseMachine.open_draft)
                    reader = await self._apply_pending_writes(request, database, draft, pending)
                with closing(reader):
                    return await execute_share(group, reader, shard, terms)

        async def execute_share(
            group: GroupId, reader: DatabaseReader, shard: int, terms: ShardParams
        ) -> ShardResponse:
            with self._queries.open_spill(request.user) as spill:
                context = EvaluationContext(
                    budget=_build_budget(shared, spill, is_on_loop=is_on_loop), gathered=gathered
                )
                documents = _open_collection(request, reader, collection, row_filter, distribution)
                if documents.has_collation and needs_default_collation(*shared.value[:2]):
                    raise DefaultCollation.for_name(collection)
                # Run one shard at a time. Concurrently they would be no faster, and other requests would wait for a
                # slice of each.
                async with lock:
                    start = partial(shared.work_for_shard(shard, terms), documents, context)
                    read = ReadSpec("explain" if shared.value.explains else shared.value.kind, body, None)
                    share = await self._queries.run_share(request, group, documents, start, read, context.budget)
                request.report.add_costs(context.budget)
                share = share._replace(epoch=documents.epoch)
                if not isinstance(share.more, RemainingRows):
                    return share
                spill.detach(share.more.spool.file)
                kept.append(self._results.add_rows(request, share.more, until_ns=request.deadline_ns))
                return share._replace(more=kept[-1])

        self._results.evict_if_full()
        unapplied, body = [pending[0] for *_, pending in shares if pending], shared.value.body
        row_filter, is_on_loop = await self._find_row_filter(request, database, collection, body, unapplied)
        gathered, lock = (
            GatheredByteCounter(is_streamed=True),
            asyncio.Lock(),
        )
        kept: list[PageBookmark] = []
        states: list[RequestReport] = []
        try:
            if all(pending is None for *_, pending in shares) and all(map(self._is_led_here, shares)):
                # Run sequentially: on the leader there is almost never anything to wait for.
                return [await run_share(*each) for each in shares]
            return await request_all_shares(lambda each: run_share(*each), shares)
        except BaseException:
            for bookmark in kept:
                self._results.close(bookmark)
            raise
        finally:
            request.report.merge_all(states)

    async def _find_row_filter(
        self, request: Request, database: str, collection: str, body: dict[str, Any], pending: Sequence[bytes]
    ) -> tuple[Filter | None, bool]:
        """Return the caller's row filter, and whether the read may begin on the event loop."""
        permitted = await self._reads.chunk_access.for_query(request, database, collection, body, pending)
        if permitted is request:
            return row_filter_of(request, database, collection), can_run_inline(body)
        # After a lookup of files, the row filter can be long.
        return await self._queries.run_in_thread(row_filter_of, permitted, database, collection), False

    @asynccontextmanager
    async def _open_pinned_reader(
        self, request: Request, own: Request, database: str, share: Sequence[Any] | None
    ) -> AsyncIterator[DatabaseReader]:
        """Yield a reader for a group's state in a consistent snapshot, with its pending writes.

        `own.shard` is the group.
        """
        assert own.shard is not None, database
        pins = self._snapshots.pins
        with pins.open_reader(own, own.shard) as pinned:
            if share is None:
                yield pinned
                return
            with closing(
                await self._apply_pending_writes(request, database, pins.create_draft(own, own.shard), share)
            ) as reader:
                yield reader

    async def _apply_pending_writes(
        self, request: Request, database: str, draft: Draft, share: Sequence[Any]
    ) -> DatabaseReader:
        """Apply a group's pending writes to a draft, and return a reader. Closing the reader closes the draft."""
        writes, numbers = GroupPendingWrites(*share)
        try:
            command = await self._reads.chunk_access.authorize_pending(request, database, writes)
        except BaseException:
            draft.close()
            raise
        return await self._queries.apply_pending_writes(draft, writes, command, numbers)

    def _is_led_here(self, shares: ShardQueryShare) -> bool:
        replica = self._directory.group_replica(shares[0])
        return replica is not None and replica.is_leader


def _build_budget(shared: ShardRequest, spill: RequestSpillFiles, *, is_on_loop: bool) -> QueryBudget:
    return QueryBudget(
        on_loop=is_on_loop, can_hold_much=may_use_much_memory(shared.value.kind, shared.value.body), spill=spill
    )


def _add_chunks(pager: Pager, chunks: list[bytes]) -> None:
    for chunk in chunks:
        pager.add(chunk)


def _open_collection(
    request: Request, reader: DatabaseReader, name: str, row_filter: Filter | None, distribution: Distribution
) -> CollectionReader:
    # A consistent snapshot never changes, so waiting would not help. It checks that its shards agree instead.
    if request.snapshot is None:
        reader.check_readable(name)
    return reader.collection(name, row_filter, taken_for=distribution)
