"""Maps (database, collection, id) to the group that holds the document, and to the nodes with its replicas.

All reads, queries and writes locate documents through this module.

An unsharded database is one group. In a sharded database, a document's hash (`document.shard_hash`) determines its
group, and the hash depends on the options of its collection. This node learns those options when a group rejects a
document that it does not own (`Moved`). Until then, it assumes the default distribution.

In a collection with a shard key, an id leads only to its home here. `database.writes.locator` finds its document.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftdoc.document import DocumentId, id_key
from raftdoc.document.shard_hash import hash_of, shard_of, shard_of_place, shard_of_value
from raftdoc.errors import (
    Moved,
    NotFound,
    OnePartOnly,
    Resharded,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.levels import Feature
from raftdoc.node.replica import Replica
from raftdoc.query.filters.filter import Filter
from raftdoc.query.sharded.share import CollectionShards
from raftdoc.query.sharded.targets import target_shards
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.catalog.machine import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Route, parse_binding
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, Distribution

CACHED_DISTRIBUTIONS_MAX: Final = 10_000
POLLS_PER_BACKOFF_STEP: Final = 8
SAMPLE_DOCUMENTS: Final = 100
"""A sample of this many documents is enough for the mean size, so the remaining shards are skipped."""


class Placement(NamedTuple):
    group: GroupId
    hosts: tuple[NodeId, ...]
    """The nodes that have a replica, as far as this node knows."""


class PlacementResolver:
    def __init__(self, directory: ClusterDirectory, router: Router) -> None:
        self._directory = directory
        self._router = router
        self._distributions: dict[tuple[GroupId, str], Distribution] = {}
        """The collections with a non-default distribution, by primary shard and name."""

    def cached_placement(self, database: str, collection: str = "", id: DocumentId | None = None) -> Placement | None:
        """Return the placement of a document as this node knows it, or None if it does not know the database.

        Raises:
            OnePartOnly: no id is given, and the collection is spread over several groups.
        """
        record = self._directory.database_record(database)
        return (
            None
            if record is None
            else self.group_placement(self._choose_group(record, self.distribution_in(record, collection), id))
        )

    def document_placement(self, database: str, collection: str, id: DocumentId | None) -> Placement:
        """Return the placement of a document, in a database that this node has already looked up.

        Raises:
            NotFound: the database has been dropped since.
        """
        placement = self.cached_placement(database, collection, id)
        if placement is None:
            raise NotFound("database", database)
        return placement

    async def partition_ids(
        self, database: str, collection: str, ids: Sequence[DocumentId]
    ) -> dict[GroupId, list[int]]:
        """Group the positions of the ids by the shard that holds each document.

        Raises NotFound like `document_placement`.
        """
        # Safety: look up the database and the distribution only once. Both names can be rebound while this yields, and
        # a retry must produce the same partition.
        return await partition_by_group(ids, self.build_locator(database, collection))

    def build_locator(self, database: str, collection: str) -> Callable[[DocumentId], GroupId]:
        """Return a thread-safe function that maps an id to its group, using this node's current knowledge.

        Raises NotFound as `document_placement` does.
        """
        record = self._directory.database_record(database)
        if record is None:
            raise NotFound("database", database)
        return partial(self._choose_group, record, self.distribution_in(record, collection))

    def local_replica(self, request: Request, database: str, collection: str, id: DocumentId) -> Replica | None:
        """Return this node's replica of the group that has a document, in a sharded database.

        Return None if the replica is elsewhere, this node does not know the database, the request is bound to another
        database, or the collection has a shard key.
        """
        if request.shard is not None:
            return self._directory.group_replica(request.shard)
        record = self._directory.database_record(database)
        if record is None or not record.parts or (request.bound_to or record).group != record.group:
            return None
        distribution = self.distribution_in(record, collection)
        if distribution.shard_key is not None:
            return None
        return self._directory.group_replica(self._choose_group(record, distribution, id))

    def local_holder(self, request: Request, database: str, collection: str, id: DocumentId) -> Replica | None:
        """Return this node's replica of the shard that should have a document, or None.

        If the collection has a shard key, the id does not determine the shard, and the result is only a guess.
        """
        if request.shard is not None or (shard_key := self.shard_key(database, collection)) is None:
            return self.local_replica(request, database, collection, id)
        group = self.guess_shard(request, database, collection, shard_key, id)
        return None if group is None else self._directory.group_replica(group)

    def guess_shard(
        self, request: Request, database: str, collection: str, shard_key: str, id: DocumentId
    ) -> GroupId | None:
        """Guess which shard has a document, or return None if this node cannot tell.

        The shard that the id hashes to records which shard has the document. This method reads that record from the
        local replica. Safety: the replica may lag, so the guess may be wrong. If the guessed shard has the document, it
        is the only document with that id. If it does not, the document may still exist in another shard.
        """
        record, key = self._directory.database_record(database), id_key(id)
        if record is None or not record.parts or (request.bound_to or record).group != record.group:
            return None
        if (home := self._directory.group_replica(record.parts[shard_of(hash_of(key), len(record.parts))])) is not None:
            with suppress(Moved, NotFound, Resharded):
                found = database_machine(home).read_bindings(Route(collection, shard_key, {key: None}))
                if (bound := parse_binding(found.bindings[key])) is not None:
                    return record.parts[shard_of_place(bound.place, len(record.parts))]
        return None

    def find_shard(self, database: str, collection: str, id_key: bytes, known: bytes | Filter | None) -> GroupId | None:
        """Return the shard of a document, given its text or a filter that it matches, which may have its shard key.

        Return None if that is unknown, or the database has no shards. This node's knowledge may be stale.
        """
        record = self._directory.database_record(database)
        if record is None or not record.parts:
            return None
        distribution = self.distribution_in(record, collection)
        if distribution.is_whole:
            return record.group
        if isinstance(known, bytes) or distribution.shard_key is None:
            document = known if isinstance(known, bytes) else None
            return record.parts[shard_of(distribution.hash_of(id_key, document), len(record.parts))]
        shards = [] if known is None else target_shards(known, to_query_shards(record.parts, distribution))
        return record.parts[shards[0]] if len(shards) == 1 else None

    def shard_groups(self, database: str, collection: str) -> Sequence[GroupId]:
        """Return the groups that hold a collection, in a database that this node has already looked up.

        Raises:
            NotFound: the database has been dropped since.
        """
        record = self._directory.database_record(database)
        if record is None:
            raise NotFound("database", database)
        is_one = not record.parts or self.distribution_in(record, collection).is_whole
        return (record.group,) if is_one else record.parts

    def mean_document_bytes(self, database: str, collection: str) -> int:
        """Estimate the mean document size from the shards on this node. Return 0 if they have no documents."""
        record = self._directory.database_record(database)
        byte_count = count = 0
        for group in () if record is None else record.parts:
            if (replica := self._directory.group_replica(group)) is not None:
                with suppress(NotFound, Resharded):
                    info = database_machine(replica).collection(collection)
                    byte_count, count = byte_count + info.document_bytes, count + info.document_count
            if count >= SAMPLE_DOCUMENTS:
                break
        return byte_count // max(1, count)

    def distribution(self, database: str, collection: str) -> Distribution:
        """Return how a collection is distributed over shards, as this node knows it."""
        record = self._directory.database_record(database)
        return DEFAULT_DISTRIBUTION if record is None else self.distribution_in(record, collection)

    def shard_key(self, database: str, collection: str) -> str | None:
        """Return the field that places the documents of a collection in a sharded database, as this node knows it."""
        return self.distribution(database, collection).shard_key if self._distributions else None

    @property
    def has_free_ids(self) -> bool:
        return self._directory.cluster_version >= Feature.FREE_IDS

    def group_placement(self, group: GroupId) -> Placement:
        """Return the placement of a group."""
        record = self._directory.group_record(group)
        return Placement(group, () if record is None else record.replicas)

    def primary_placement(self, database: str) -> Placement | None:
        """Return the placement of the primary shard, or None if this node does not know the database."""
        record = self._directory.database_record(database)
        return None if record is None else self.group_placement(record.group)

    def database_name_of(self, group: GroupId) -> str | None:
        """Return the name of the database that a group serves, or None if this node knows of none."""
        return self._directory.database_name_of(group)

    async def find(
        self, database: str, collection: str = "", id: DocumentId | None = None, *, deadline_ns: int
    ) -> Placement:
        """Return the placement of a document. If this node does not know the database, refresh the catalog first.

        Raises:
            NotFound: there is no such database.
            OnePartOnly: no id is given, and the collection is spread over several groups.
        """
        await self.fetch_record(database, deadline_ns=deadline_ns)
        return self.document_placement(database, collection, id)

    async def fetch_record(self, database: str, *, deadline_ns: int, is_doubted: bool = False) -> DatabaseRecord:
        """Return the catalog record of an open database. Raises NotFound like `find`.

        With `is_doubted`, refresh the catalog even if this node already knows the name.
        """
        record = None if is_doubted else self._directory.database_record(database)
        if record is None:
            await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
            record = self._directory.database_record(database)
        if record is None:
            raise NotFound("database", database)
        return record

    async def wait_for_split_record(
        self, database: str, known: DatabaseRecord | None, deadline_ns: int
    ) -> DatabaseRecord:
        """Return a database's new record, after a group has rejected a request that was routed with `known`.

        Raises:
            NotFound: the database no longer exists.
            DeadlineExceeded: the split does not finish in time.
        """
        record, attempt = await self.fetch_record(database, deadline_ns=deadline_ns), 0
        while known is None or (record.group, record.layout) == (known.group, known.layout):
            if attempt:
                # The coordinator needs only two more commits. A longer backoff would add to every writer's latency.
                await self._router.back_off(attempt // POLLS_PER_BACKOFF_STEP, deadline_ns, Resharded())
            record = await self.fetch_record(database, deadline_ns=deadline_ns, is_doubted=True)
            if attempt and (record.resharding.split is None or record.resharding.split.state != "switching"):
                break
            attempt += 1
        return record

    async def has_shards(self, database: str, deadline_ns: int) -> bool:
        """Return whether a database has several groups. Raises NotFound as `find` does."""
        if self._directory.database_replica(database) is not None:
            return False
        return bool((await self.fetch_record(database, deadline_ns=deadline_ns)).parts)

    def update_distribution(self, database: str, collection: str, moved: Moved) -> None:
        """Learn from a `Moved` error how a collection is distributed over shards."""
        record = self._directory.database_record(database)
        if record is None:
            return
        distribution = Distribution.from_moved(moved)
        self._distributions.pop((record.group, collection), None)
        if distribution != DEFAULT_DISTRIBUTION:
            self._distributions[record.group, collection] = distribution
            if len(self._distributions) > CACHED_DISTRIBUTIONS_MAX:
                del self._distributions[next(iter(self._distributions))]

    def _choose_group(self, record: DatabaseRecord, distribution: Distribution, id: DocumentId | None) -> GroupId:
        if not record.parts or distribution.is_whole:
            return record.group
        if id is None:
            raise OnePartOnly(f"{record.name} has {len(record.parts)} shards, and this does not work over several yet")
        return record.parts[shard_of(hash_of(id_key(id), distribution.near), len(record.parts))]

    def distribution_in(self, record: DatabaseRecord, collection: str) -> Distribution:
        """Like `distribution`, but takes the database's catalog record instead of its name."""
        return self._distributions.get((record.group, collection), DEFAULT_DISTRIBUTION)


async def partition_by_group(
    ids: Sequence[DocumentId], group_of: Callable[[DocumentId], GroupId]
) -> dict[GroupId, list[int]]:
    """Group the positions of ids by their shard."""
    pieces: dict[GroupId, list[int]] = {}
    async for position, id in iter_cooperatively(enumerate(ids)):
        pieces.setdefault(group_of(id), []).append(position)
    return pieces


def to_query_shards(groups: Sized, distribution: Distribution) -> CollectionShards:
    """Describe the shards of a collection in the form that the query engine uses."""
    count = len(groups)
    locate = partial(distribution.shard_of if distribution.shard_key is None else shard_of_value, shard_count=count)
    return CollectionShards(count, locate, distribution.shard_key, distribution.near)
