"""Finds the document of a single-document write in a collection that spans shards.

Each shard searches its own snapshot, so together they show no single point in time. That does not matter if any match
will do. Otherwise the result comes with a check of every shard's read set, and the write's two-phase commit validates
and locks all of them until the decision. If nothing matches and no shard has applied anything since, a second read is
enough: all snapshots were then current at the same time.

A filter with the value of a unique index needs only one shard, which the value's claim names (`statemachine.claims`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.first_match import FirstMatch, find_first_match
from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.updates.rpcs import FIND_CLAIM, SEARCH_SHARD, ShardMatch
from raftdoc.database.updates.updates import UpdateService
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import NotFound, Resharded
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.limits import KIB, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.claims.view import ValueClaim
from raftdoc.statemachine.collection import format_documents_digest
from raftdoc.statemachine.documents.searches import SearchReadSet
from raftdoc.statemachine.shards.service import Distribution

RETAINED_SEARCHES_MAX: Final = 1024
"""The number of long searches that a node retains for a repetition. Beyond that, the oldest is evicted."""
RUNNER_UP_BYTES_MAX: Final = 16 * KIB


class ShardedMatch(NamedTuple):
    found: MatchedDocument | None
    read_sets: Mapping[GroupId, SearchReadSet]
    """The read set of each shard, or nothing if the write does not depend on other documents."""
    is_unique: bool = False
    """Whether nothing matches, and a unique index allows at most one match."""
    group: GroupId = CATALOG_GROUP
    """The shard that has the document, if one was found."""
    is_reused: bool = False
    is_unclaimed: bool = False
    """Whether nothing matches because the filter's unique value has no claim. There are no read sets then."""


class ClaimLocation(NamedTuple):
    home: GroupId
    """The shard that stores the claim."""
    owners: Sequence[GroupId]
    """The shards of the documents that the claim lists, the latest last."""


class ShardedSearch:
    def __init__(
        self, services: NodeServices, updates: UpdateService, reads: DocumentReads, queries: QueryRunner
    ) -> None:
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._updates = updates
        self._reads = reads
        self._queries = queries
        self._retained: dict[tuple[GroupId | None, str], FirstMatch] = {}
        self._runners_up: dict[tuple[GroupId, str], tuple[bytes, ShardMatch]] = {}
        """For each shard and collection: the last sorted query, and the shard's match if the write took another."""
        self._complete_claims: dict[tuple[GroupId, int, int], None] = {}
        """The first shard, the collection id and the table id of the unique indexes that are ready in all shards."""

    async def find_by_claim(
        self,
        request: Request,
        database: str,
        collection: str,
        plan: UpdatePlan,
        groups: Sequence[GroupId],
        ticket: str,
        distribution: Distribution,
    ) -> ShardedMatch | None:
        """Fast path of `find_first` for a filter with a unique value. Return None if all shards have to be searched."""
        filter = plan.spec.filter if plan.spec.own_filter is None else plan.spec.own_filter
        if plan.sort is not None or plan.spec.collation is not None:
            return None
        if not plan.is_filter_cheap or (local := self.find_local_claim(collection, filter, groups)) is None:
            return None
        own = self._dispatcher.internal_subrequest(request)
        if (claim := await self.locate_claim(own, database, collection, local, filter, groups)) is None:
            return None
        if not claim.owners:
            replica = self._directory.find_any_replica(groups)
            if replica is None or database_machine(replica).distribution(collection) != distribution:
                # No shard would be searched, so none would report that the change may belong to one of them.
                return None
            request.report.merge(own.report)
            return ShardedMatch(None, {}, is_unique=True, is_unclaimed=True)
        match = await self.find_first(request, database, collection, plan, claim.owners[-1:], ticket, distribution)
        return match if match is not None and match.found is not None else None

    def find_local_claim(self, collection: str, filter: JsonValue, groups: Sequence[GroupId]) -> ValueClaim | None:
        """Return the claim of a valid filter's unique value according to a local shard, or None if there is none."""
        replica = self._directory.find_any_replica(groups)
        view = None if replica is None else database_machine(replica).claims
        return view.find_claim(collection, filter) if view is not None and isinstance(filter, dict) else None

    async def locate_claim(
        self,
        request: Request,
        database: str,
        collection: str,
        local: ValueClaim,
        filter: JsonValue,
        groups: Sequence[GroupId],
    ) -> ClaimLocation | None:
        """Return the shards that can have the unique value of `find_local_claim`, or None if any shard can."""
        table, home = (groups[0], *local[:2]), groups[shard_of(hash_of(local.key), len(groups))]
        # Safety: while a shard is still building the index, its documents may have no claims.
        asked = [home] if table in self._complete_claims else groups
        claims = await self._dispatcher.dispatch_to_groups(asked, FIND_CLAIM, request, database, collection, filter)
        # The local replica may be behind, and have an earlier index with the same key.
        if any(claim is None or claim[:3] != local[:3] for claim in claims):
            return None
        if len(asked) > 1:
            _retain(self._complete_claims, table, None)
        hashes = [owner for claim in claims if claim is not None for owner in claim.owner_hashes]
        return ClaimLocation(home, [groups[shard_of(each, len(groups))] for each in hashes])

    def guess_owner(self, database: str, collection: str, filter: JsonValue) -> Replica | None:
        """Return the local shard that probably has a valid filter's unique value. A match there is the only one."""
        record = self._directory.database_record(database)
        groups = () if record is None else record.parts
        local = self.find_local_claim(collection, filter, groups)
        if local is None or (groups[0], *local[:2]) not in self._complete_claims:
            return None
        home = self._directory.claims_view(groups[shard_of(hash_of(local.key), len(groups))])
        claim = home and home.read_again(collection, local)
        if claim is None or not claim.owner_hashes:
            return None
        owner = groups[shard_of(claim.owner_hashes[-1], len(groups))]
        # Safety: this replica may be ahead of the others, and have a later index that is not complete yet.
        view = self._directory.claims_view(owner)
        return self._directory.group_replica(owner) if view and view.read_again(collection, local) else None

    async def find_claim_here(
        self, request: Request, database: str, collection: str, filter: Mapping[str, JsonValue]
    ) -> ValueClaim | None:
        view = database_machine(await self._reads.read_barrier(request, database, lambda _: ())).claims
        return view and view.find_claim(collection, filter)

    async def find_first(
        self,
        request: Request,
        database: str,
        collection: str,
        plan: UpdatePlan,
        groups: Sequence[GroupId],
        ticket: str,
        distribution: Distribution,
        *,
        may_reuse: bool = False,
    ) -> ShardedMatch | None:
        """Search the shards. Return None if they do not all have the same collection, as during a rename.

        `ticket` is unique to the request, and the same in all its attempts. `distribution` is the one by which the
        caller has chosen `groups`.

        With `may_reuse`, a shard that appears unchanged since an equal sorted search is not searched again. The result
        may then be outdated, which only the checks of its write can reveal.

        Raises:
            Moved: the collection has another distribution.
            NotFound: the database is missing, or the collection is missing and this is not an upsert.
        """
        if len(groups) > 1 and (record := self._directory.database_record(database)) is not None:
            request.record_scatter(collection, len(groups), len(record.parts), distribution)
        spec = plan.spec
        # Each shard adds the caller's grants itself.
        own = spec.filter if spec.own_filter is None else spec.own_filter
        # Safety: the grants depend on the verb, so an update must stay one. The search does not need its operators.
        update: JsonValue = None if spec.is_delete else {}
        search = spec._replace(
            filter=own, own_filter=None, update=update, array_filters=None, projection=None, following=()
        )
        reading = request.fork()._replace(idempotency=None, now_ms=plan.now_ms)
        is_reusable = plan.has_sort and plan.has_portable_filter and not spec.upsert
        query = encode_json([request.user, spec.filter, spec.sort, spec.collation]) if is_reusable else b""
        known = self._take_unchanged_matches(groups, collection, query) if query and may_reuse else {}
        searched = [group for group in groups if group not in known]
        try:
            results = await self._dispatcher.dispatch_to_groups(
                searched, SEARCH_SHARD, reading, database, collection, search, ticket, distribution.encode()
            )
        finally:
            # Merge the indexes, because an earlier attempt may have changed a document in any of these shards.
            request.report.merge(reading.report)
        known |= zip(searched, results, strict=True)
        matches, is_reused = [known[group] for group in groups], len(searched) < len(groups)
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
        if first is None and is_reused:
            return await self.find_first(request, database, collection, plan, groups, ticket, distribution)
        if first is None:
            is_final = not spec.upsert and await self._are_unchanged(reading, database, collection, groups)
            return ShardedMatch(None, {} if is_final else read_sets, all(match.is_unique for match in matches))
        document = await self._queries.run_in_thread_if_large(len(first.body), decode_json, first.body)
        found = MatchedDocument(first.id_key, first.revision, first.body, document=document)
        group = groups[matches.index(first)]
        for other, match in known.items() if query else ():
            if other != group and len(query) + len(match.body) <= RUNNER_UP_BYTES_MAX:
                _retain(self._runners_up, (other, collection), (query, match))
        return ShardedMatch(found, read_sets if plan.has_sort else {}, group=group, is_reused=is_reused)

    def _take_unchanged_matches(
        self, groups: Sequence[GroupId], collection: str, query: bytes
    ) -> dict[GroupId, ShardMatch]:
        """Return the results of the previous search for the local shards whose collection still has its digest."""
        unchanged = {}
        for group in groups:
            earlier, replica = self._runners_up.pop((group, collection), None), self._directory.group_replica(group)
            if earlier is not None and earlier[0] == query and replica is not None:
                with suppress(NotFound, Resharded):
                    info, read_set = database_machine(replica).collection(collection), earlier[1].read_set
                    digest, count = int.from_bytes(read_set.digest), read_set.document_count
                    if info.digest == format_documents_digest(digest, count, info.document_bytes):
                        unchanged[group] = earlier[1]
        return unchanged

    async def _are_unchanged(self, reading: Request, database: str, collection: str, groups: Sequence[GroupId]) -> bool:
        """Return whether the groups are still at the log indexes at which a request has read them."""
        again = reading.fork()._replace(barriers=None)
        await self._dispatcher.dispatch_to_groups(groups, rpcs.COLLECTION, again, database, collection)
        before, after = dict(reading.report.oldest), dict(again.report.indexes)
        return all(before[group] == after[group] for group in groups)

    async def search_here(
        self,
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
        ticket: str,
        distribution: Sequence[Any] | None,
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
                body=plan.normal_filter,
                takes_default=spec.uses_default_collation,
                can_restart=True,
            )
            if distribution is not None:
                actual = database_machine(await self._reads.find_replica(request, database)).distribution(collection)
                if actual != Distribution(*distribution):
                    raise actual.to_moved()
        except NotFound as error:
            if error.what != "collection":
                raise
            return ShardMatch(SearchReadSet())
        if first.snapshot is not None:
            _retain(self._retained, name, first._replace(found=None))
            left_s = (request.deadline_ns - self._reads.now_ns()) / NS_PER_S
            asyncio.get_running_loop().call_later(left_s, self._retained.pop, name, None)
        assert first.read_set is not None, collection
        found = first.found or MatchedDocument(b"", 0, b"")
        return ShardMatch(first.read_set, found.key, found.revision, found.body, first.rank, first.is_unique)


def _retain(cache: dict[Any, Any], key: object, value: object) -> None:
    cache[key] = value
    if len(cache) > RETAINED_SEARCHES_MAX:
        del cache[next(iter(cache))]
