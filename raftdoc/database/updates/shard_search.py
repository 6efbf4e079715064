"""Finds the document of a single-document write in a collection that spans shards.

Each shard searches its own snapshot, so together they show no single point in time. That does not matter if any match
will do. Otherwise the result comes with a check of every shard's read set, and the write's two-phase commit validates
and locks all of them until the decision. If nothing matches and no shard has applied anything since, a second read is
enough: all snapshots were then current at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.updates.first_match import FirstMatch, find_first_match
from raftdoc.database.updates.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.updates.rpcs import SEARCH_SHARD, ShardMatch
from raftdoc.database.updates.updates import UpdateService
from raftdoc.document.pieces import decode_json
from raftdoc.errors import NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.searches import SearchReadSet

RETAINED_SEARCHES_MAX: Final = 1024
"""The number of long searches that a node retains for a repetition. Beyond that, the oldest is evicted."""


class ShardedMatch(NamedTuple):
    found: MatchedDocument | None
    read_sets: Mapping[GroupId, SearchReadSet]
    """The read set of each shard, or nothing if the write does not depend on other documents."""
    is_unique: bool = False
    """Whether nothing matches, and a unique index allows at most one match."""

    @property
    def needs_unchanged_collection(self) -> bool:
        return any(read_set.searched is None for read_set in self.read_sets.values())


class ShardedSearch:
    def __init__(
        self, dispatcher: RpcDispatcher, updates: UpdateService, reads: DocumentReads, queries: QueryRunner
    ) -> None:
        self._dispatcher = dispatcher
        self._updates = updates
        self._reads = reads
        self._queries = queries
        self._retained: dict[tuple[GroupId | None, str], FirstMatch] = {}

    async def find_first(
        self, request: Request, database: str, collection: str, plan: UpdatePlan, groups: Sequence[GroupId], ticket: str
    ) -> ShardedMatch | None:
        """Search the shards. Return None if they do not all have the same collection, as during a rename.

        `ticket` is unique to the request, and the same in all its attempts.

        Raises:
            NotFound: the database is missing, or the collection is missing and this is not an upsert.
        """
        spec = plan.spec
        # Each shard adds the caller's grants itself.
        own = spec.filter if spec.own_filter is None else spec.own_filter
        search = replace(spec, filter=own, own_filter=None, update=None, is_delete=True, projection=None, following=())
        reading = replace(request, idempotency=None, indexes=(), oldest=(), now_ms=plan.now_ms)
        try:
            matches = await self._dispatcher.dispatch_to_groups(
                groups, SEARCH_SHARD, reading, database, collection, search, ticket
            )
        finally:
            # Merge the indexes, because an earlier attempt may have changed a document in any of these shards.
            request.merge_metadata(reading)
        if len({match.read_set.collection_id for match in matches}) > 1:
            return None
        if not matches[0].read_set.collection_id and not spec.upsert:
            raise NotFound("collection", collection)
        first = min([match for match in matches if match.id_key], key=lambda match: match.rank, default=None)
        # Safety: the write checks only the document that it changes. The other shards' matches could move ahead of it.
        read_sets = {
            group: match.read_set if match is first else match.read_set._replace(found=b"")
            for group, match in zip(groups, matches, strict=True)
        }
        if first is None:
            is_final = not spec.upsert and await self._are_unchanged(reading, database, collection, groups)
            return ShardedMatch(None, {} if is_final else read_sets, all(match.is_unique for match in matches))
        document = await self._queries.run_in_thread_if_large(len(first.body), decode_json, first.body)
        found = MatchedDocument(first.id_key, first.revision, document, len(first.body))
        return ShardedMatch(found, read_sets if plan.has_sort else {})

    async def _are_unchanged(self, reading: Request, database: str, collection: str, groups: Sequence[GroupId]) -> bool:
        """Return whether the groups are still at the log indexes at which a request has read them."""
        again = replace(reading, indexes=(), oldest=(), barriers=None)
        await self._dispatcher.dispatch_to_groups(groups, rpcs.COLLECTION, again, database, collection)
        before, after = dict(reading.oldest), dict(again.indexes)
        return all(before[group] == after[group] for group in groups)

    async def search_here(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, ticket: str
    ) -> ShardMatch:
        """Search this node's replica of one shard."""
        plan, name = await self._updates.build_plan(request, database, collection, spec), (request.shard, ticket)
        work = partial(find_first_match, plan, self._retained.pop(name, None), is_share=True)
        try:
            first = await self._queries.run(
                request,
                database,
                collection,
                work,
                max_time_ms=None,
                body=spec.filter,
                takes_default=spec.uses_default_collation,
            )
        except NotFound as error:
            if error.what != "collection":
                raise
            return ShardMatch(SearchReadSet())
        if first.snapshot is not None:
            if len(self._retained) >= RETAINED_SEARCHES_MAX:
                del self._retained[next(iter(self._retained))]
            self._retained[name] = first._replace(body=b"")
            left_s = (request.deadline_ns - self._reads.now_ns()) / NS_PER_S
            asyncio.get_running_loop().call_later(left_s, self._retained.pop, name, None)
        assert first.read_set is not None, collection
        return ShardMatch(first.read_set, first.key or b"", first.revision, first.body, first.rank, first.is_unique)
