"""Describes a database's collections, indexes and change log, whether or not it is sharded.

Each description has two parts. A method whose name ends in `_here` reads the local replica of one group. The method of
the same name without that ending reads every group of a sharded database, and combines the results. For an unsharded
database the dispatcher calls only the first, because the result of its single group is already complete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing, suppress

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.descriptions import (
    DESCRIPTION_WAIT_NS,
    IndexStatus,
    ShardInfo,
)
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import is_same_json
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    NotFound,
    suppress_missing,
)
from raftdoc.ids import GroupId, Index
from raftdoc.query.context import QueryBudget
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.checksum import combine_checksums
from raftdoc.statemachine.collection import format_documents_digest
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.outcome import (
    ChangesInfo,
    CollectionInfo,
)
from raftdoc.statemachine.reader import DatabaseReader


class MetadataReads:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        snapshots: SnapshotCoordinator,
        reads: DocumentReads,
        queries: QueryRunner,
    ) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary
        self._snapshots = snapshots
        self._reads = reads
        self._queries = queries
        self._now_ns = reads.now_ns

    async def _open_reader(self, request: Request, database: str) -> AbstractContextManager[DatabaseReader]:
        """Open the local group at the request's snapshot if it has one, or else at the current state."""
        if request.snapshot is None:
            return closing(await self._reads.pin_view(request, database, DatabaseMachine.open_reader))
        assert request.shard is not None, database
        return self._snapshots.pins.open_reader(request, request.shard)

    # Collections ----------------------------------------------------------------------------------

    async def list_collections_here(
        self, request: Request, database: str, only: str | None = None
    ) -> list[CollectionInfo]:
        if request.snapshot is not None:
            with await self._open_reader(request, database) as reader:
                return [info for info in reader.collections() if only in (None, info.name)]
        machine = database_machine(await self._reads.read_barrier(request, database))
        with suppress_missing("collection"):
            return machine.collections() if only is None else [machine.collection(only)]
        return []

    async def list_collections(self, request: Request, database: str, only: str | None = None) -> list[CollectionInfo]:
        """Return the collections, with sizes and digests combined over all shards. `only` selects a single collection.

        With consistency `snapshot`, the results come from one consistent snapshot, which the response's indexes
        identify.
        """
        on_primary, *in_shards = await self._snapshots.read_each_group(rpcs.COLLECTIONS, request, database, only)
        if request.consistency != "stale" and _has_outdated_collection(on_primary, in_shards):
            # Safety: align the shards first, because a caller that sees its drop or its schema in this list will not
            # send it again.
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            # Wait only briefly. Users need this list to export data from a full cluster, and if only the followers are
            # full, a write blocks instead of failing.
            now_ns = self._now_ns()
            with suppress(*TRANSIENT_ERRORS):
                await self._primary.propagate_to_shards(
                    record, now_ns + min(DESCRIPTION_WAIT_NS, (request.deadline_ns - now_ns) // 2)
                )
        found = {info.name: [info] for info in on_primary}
        for infos in in_shards:
            for info in infos:
                if info.name in found:
                    found[info.name].append(info)
        return [combine_collection_infos(infos) for infos in found.values()]

    async def get_collection_here(self, request: Request, database: str, name: str) -> CollectionInfo:
        return database_machine(await self._reads.read_barrier(request, database)).collection(name)

    async def get_last_changes_here(
        self, request: Request, database: str, names: Sequence[str], is_whole: bool
    ) -> tuple[Index, list[Index | None]]:
        """Return the applied index, and `DatabaseMachine.last_change_index` of each collection."""
        machine = database_machine(await self._reads.read_barrier(request, database))
        return machine.applied_index, [machine.last_change_index(name, is_whole=is_whole) for name in names]

    async def get_collection(self, request: Request, database: str, name: str) -> CollectionInfo:
        for info in await self.list_collections(request, database, name):
            return info
        raise NotFound("collection", name)

    async def get_shard_sizes(
        self, request: Request, database: str, shards: Sequence[ShardInfo], only: str | None = None
    ) -> tuple[ShardInfo, ...]:
        """Return the shards with their sizes. A shard that does not respond in time is returned without sizes.

        With the consistency level "snapshot", every shard must respond. With `only`, only that collection is counted.
        """
        if shards and request.consistency == "snapshot":
            return await self._get_sizes_at_snapshot(request.fork(), database, shards, only)
        # Use a copy of the request, so that the response reports the catalog's index and not those of the shards.
        reading = request.fork()._replace(deadline_ns=min(request.deadline_ns, self._now_ns() + DESCRIPTION_WAIT_NS))
        lookups = [
            self._dispatcher.dispatch_to_group(shard.group, rpcs.COLLECTIONS, reading, database, only)
            for shard in shards
        ]
        found = []
        for shard, infos in zip(shards, await asyncio.gather(*lookups, return_exceptions=True), strict=True):
            if isinstance(infos, BaseException):
                if not isinstance(infos, TRANSIENT_ERRORS):
                    raise infos
                found.append(shard)
                continue
            found.append(_with_sizes(shard, infos))
        request.report.merge_staleness(reading.report)
        return tuple(found)

    async def _get_sizes_at_snapshot(
        self, request: Request, database: str, shards: Sequence[ShardInfo], only: str | None
    ) -> tuple[ShardInfo, ...]:
        _, *in_shards = await self._snapshots.read_each_group(rpcs.COLLECTIONS, request, database, only)
        if shards[0].group not in dict(request.report.indexes):
            # The snapshot belongs to another database that has taken over the name. This error restarts the description
            # there.
            raise NotFound("database", database)
        return tuple(map(_with_sizes, shards, in_shards))

    # Indexes --------------------------------------------------------------------------------------

    async def list_indexes(self, request: Request, database: str, collection: str) -> list[IndexStatus]:
        """Return the indexes of a collection. An index is ready once it is ready in every group."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        primary, shards = record.group, record.parts
        # Do this first, because it waits if the primary shard's replica does not have the collection yet.
        info = await self.get_collection(request, database, collection)
        on_primary = await self._dispatcher.dispatch_to_group(primary, rpcs.INDEXES, request, database, collection)
        if info.options.get("whole"):
            return on_primary
        in_shards = await fan_out(self._list_shard_indexes(shard, request, database, collection) for shard in shards)
        expiring = [each for found in in_shards for each in found if each.info.definition.expire_after_s is not None]
        if request.consistency != "stale" and any(_find_same_index(each, on_primary) is None for each in expiring):
            # Safety: finish the drop of the TTL index first. A caller that does not see it here will not drop it again,
            # and will write documents that a shard would delete.
            await self._primary.finish_drop(record, request.deadline_ns)
        built = [
            _combine_index_statuses(status, [_find_same_index(status, statuses) for statuses in in_shards])
            for status in on_primary
        ]
        return _mask_unconfirmed_failures(built, on_primary)

    async def _list_shard_indexes(
        self, shard: GroupId, request: Request, database: str, collection: str
    ) -> list[IndexStatus]:
        """Return the indexes that a shard has, or an empty list if it does not have the collection yet."""
        with suppress_missing("collection"):
            return await self._dispatcher.dispatch_to_group(shard, rpcs.INDEXES, request, database, collection)
        return []

    # The whole database ---------------------------------------------------------------------------

    async def get_change_log_info_here(self, request: Request, database: str) -> ChangesInfo:
        return database_machine(await self._reads.read_barrier(request, database)).changes.changes_info()

    async def get_change_log_info(self, request: Request, database: str) -> ChangesInfo:
        """Return the change log settings and the total size.

        New settings are reported only once every group has them.
        """
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        infos = await self._dispatcher.dispatch_to_groups(
            (record.group, *record.parts), rpcs.CHANGE_LOG_INFO, request, database
        )
        on_primary = infos[0]
        # Safety: a caller that sees its settings here relies on them, but a shard may not have received them yet.
        behind = [
            info
            for info in infos
            if info.always != on_primary.always or (info.always and info.keep_ms != on_primary.keep_ms)
        ]
        shown = behind[0] if behind else on_primary
        old = shown.old and all(info.old for info in infos if info.always)
        history = all(info.history for info in infos)
        holds = [info.hold for info in infos if info.hold]
        hold = (max(each[0] for each in holds), min(each[1] for each in holds)) if len(holds) == len(infos) else None
        return shown._replace(old=old, history=history, hold=hold, byte_count=sum(info.byte_count for info in infos))

    async def read_inventories_here(self, request: Request, database: str) -> list[bytes]:
        """Return the collections together with their indexes, so that no drop can come between the two."""
        with await self._open_reader(request, database) as reader:
            return [reader.encode_inventory()]

    async def read_inventories(self, request: Request, database: str) -> list[bytes]:
        """Return the inventory of each group, primary shard first."""
        return [each for (each,) in await self._snapshots.read_each_group(rpcs.CURRENT_INVENTORIES, request, database)]

    async def compute_checksums_here(self, request: Request, database: str) -> dict[str, str]:
        """Return a checksum of each collection's documents, all from one point in time."""
        with await self._open_reader(request, database) as reader, closing(reader.compute_checksums()) as steps:
            return await self._queries.run_steps(steps, QueryBudget(), request.deadline_ns)

    async def compute_checksums(self, request: Request, database: str) -> dict[str, str]:
        """Return the combined checksums of all shards. With consistency `snapshot`, they are from one point in time."""
        found = await self._snapshots.read_each_group(rpcs.CHECKSUMS, request, database)
        names = dict.fromkeys([name for each in found for name in each])
        return {name: combine_checksums([each[name] for each in found if name in each]) for name in names}


def _with_sizes(shard: ShardInfo, infos: Sequence[CollectionInfo]) -> ShardInfo:
    document_count = sum(info.document_count for info in infos)
    document_bytes = sum(info.document_bytes for info in infos)
    return shard._replace(document_count=document_count, document_bytes=document_bytes)


def _has_outdated_collection(
    on_primary: Sequence[CollectionInfo], in_shards: Sequence[Sequence[CollectionInfo]]
) -> bool:
    """Return whether a shard has a collection that the primary shard lacks, or has with different options."""
    options = {info.id: info.options for info in on_primary}
    return any(not is_same_json(info.options, options.get(info.id)) for infos in in_shards for info in infos)


def combine_collection_infos(infos: Sequence[CollectionInfo]) -> CollectionInfo:
    """Combine the groups' information about one collection. The primary shard's must come first."""
    document_count = sum(info.document_count for info in infos)
    document_bytes = sum(info.document_bytes for info in infos)
    digest = sum(int(info.digest.partition("/")[0], 16) for info in infos)
    return infos[0]._replace(
        document_count=document_count,
        document_bytes=document_bytes,
        digest=format_documents_digest(digest, document_count, document_bytes),
    )


def _find_same_index(status: IndexStatus, statuses: Sequence[IndexStatus]) -> IndexStatus | None:
    """Return another group's status of the same index, or None if it has no index with this name and definition."""
    definition = status.info.definition
    named = [other for other in statuses if other.info.definition.name == definition.name]
    return next((other for other in named if other.info.definition.is_same_index(definition)), None)


def _combine_index_statuses(on_primary: IndexStatus, in_shards: Sequence[IndexStatus | None]) -> IndexStatus:
    """Combine the shards' statuses of one index. None in `in_shards` stands for a shard that does not have it yet."""
    if on_primary.info.definition.state == "failed":
        return on_primary
    there = [status for status in in_shards if status is not None]
    states = {status.info.definition.state for status in there}
    definition = on_primary.info.definition
    if "failed" in states:
        definition = definition._replace(state="failed")
    elif len(there) < len(in_shards) or "building" in states:
        definition = definition._replace(state="building")
    multikey = [any(paths) for paths in zip(*(status.info.definition.multikey_paths for status in there), strict=True)]
    info = on_primary.info._replace(
        definition=definition._replace(multikey_paths=tuple(multikey) or definition.multikey_paths),
        entry_count=sum(status.info.entry_count for status in there),
        documents_done=sum(status.info.documents_done for status in there),
        failure=next((status.info.failure for status in there if status.info.failure), ""),
    )
    derived = [status.derived for status in there if status.derived is not None]
    total = sum(status.documents_total for status in there)
    return on_primary._replace(
        info=info, documents_total=total, derived=SearchIndexProgress.combine(derived) if derived else None
    )


def _mask_unconfirmed_failures(built: list[IndexStatus], on_primary: Sequence[IndexStatus]) -> list[IndexStatus]:
    """Report a failed unique index as building until the primary shard knows, because only then can it be recreated.

    An index that was created together with the unique one fails with it, so its failure is hidden too.
    """
    failed = {each.info.definition.name for each in built if each.info.definition.state == "failed"}
    unknown = [each.info.definition for each in on_primary if each.info.definition.state != "failed"]
    if not any(definition.rejects_duplicates and definition.name in failed for definition in unknown):
        return built
    waiting = failed.intersection([definition.name for definition in unknown])
    return [
        each._replace(info=each.info._replace(definition=each.info.definition._replace(state="building"), failure=""))
        if each.info.definition.name in waiting
        else each
        for each in built
    ]
