"""Operations on sharded databases: which groups execute them, and how their results are combined."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from raftdoc.auth.permissions import can_see
from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.database import rpcs
from raftdoc.database.consistent_snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.descriptions import (
    DESCRIPTION_WAIT_NS,
    IndexStatus,
    RequestStatus,
    RetiredShardStatuses,
    ShardInfo,
    has_executed,
    has_succeeded,
)
from raftdoc.database.indexes.indexes import find_created_index, progress_of
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.request_status import combine_shard_statuses, combine_split_statuses, progress_of_change
from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.progress import ResumeState, decode_progress, encode_progress, operation_id
from raftdoc.database.updates.results import (
    ERRORS_REPORTED_MAX,
    FilterUpdateResult,
    add_changed_count,
    build_all_rejected_error,
)
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.writes.bulk import choose_reported_error
from raftdoc.database.writes.predecessors import build_layout_lookups, remainder_key
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, id_key, is_same_json
from raftdoc.errors import TRANSIENT_ERRORS, KeyExpired, Moved, NotFound, OnePartOnly, RaftdocError, Resharded
from raftdoc.ids import GroupId
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import error_from_code, mark_errors_applied
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import RpcKind
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.collection import format_documents_digest
from raftdoc.statemachine.documents.update_steps import error_to_reason
from raftdoc.statemachine.outcome import (
    ChangesInfo,
    CollectionInfo,
    Idempotency,
    MultiCommandRequest,
    Outcome,
    StoredDocument,
)
from raftdoc.statemachine.shards.service import is_claim_outcome

T = TypeVar("T")


class ShardedOperations:
    """The sharded handlers of most RPCs: see `database.rpc_handlers.build_rpc_handlers`."""

    def __init__(
        self,
        placements: PlacementResolver,
        dispatcher: RpcDispatcher,
        primary: PrimaryShard,
        snapshots: SnapshotCoordinator,
        reads: DocumentReads,
        now_ns: Callable[[], int],
    ) -> None:
        self._placements = placements
        self._dispatcher = dispatcher
        self._primary = primary
        self._snapshots = snapshots
        self._reads = reads
        self._now_ns = now_ns

    # Documents ------------------------------------------------------------------------------------

    async def get(self, request: Request, database: str, collection: str, id: DocumentId) -> StoredDocument | None:
        return await self._run_in_owning_group(id, rpcs.GET, request, database, collection, id)

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Change one document in the group that has it, or many documents in all groups that may have some.

        Raises:
            OnePartOnly: the change is atomic, or is for one document without an id, and the collection spans several
                groups.
        """
        id = spec.single_target_id
        if id is not None:
            return await self._run_in_owning_group(id, CHANGE_BY_FILTER, request, database, collection, spec)
        if spec.multi and not spec.atomic:
            return await self._primary.run_following_redirects(
                request,
                database,
                collection,
                lambda: self._change_many(request, database, collection, spec),
            )
        return await self._change_on_primary(request, database, collection, spec)

    async def _change_many(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Make every shard change its own documents. With an idempotency key, each shard records its progress.

        With several shards, the insert of an upsert is left to the caller. The key's claim records that one document is
        expected.
        """
        deadline_ns = request.deadline_ns
        groups = self._groups_of(database, collection)
        if len(groups) == 1:
            try:
                return await self._dispatcher.dispatch_to_group(
                    groups[0], CHANGE_BY_FILTER, request, database, collection, spec
                )
            except KeyExpired:
                # The collection may in fact be sharded. The primary shard does not report `moved` if it has claimed the
                # key for the shards.
                await self._primary.refresh_collection(request, database, collection, creates=False)
                groups = self._groups_of(database, collection)
                if len(groups) == 1:
                    raise
        await self._primary.claim_key(
            request,
            database,
            collection,
            MultiCommandRequest(len(groups), int(spec.upsert), is_ordered=False),
            must_exist=True,
        )
        # Safety: look the record up before the change. Afterwards the name may be gone, and that error would wrongly
        # report that nothing was applied.
        record = await self._placements.fetch_record(database, deadline_ns=deadline_ns)
        share = replace(spec, is_share=True, upsert=False)
        request.now_ms = self._reads.wall_ms()

        async def change_in_group(group: GroupId) -> FilterUpdateResult:
            act = partial(
                self._dispatcher.dispatch_to_group, group, CHANGE_BY_FILTER, request, database, collection, share
            )
            try:
                return await act()
            except (Moved, NotFound) as refusal:
                if refusal.changed_before:
                    raise
                info = await self._primary.refresh_collection(request, database, collection, creates=False)
                if info is None or groups != self._groups_of(database, collection):
                    raise
            # This shard has not yet caught up with the primary shard's version of the collection. Retry only here,
            # because the other shards may have done their share.
            await self._primary.propagate_to_shards(record, deadline_ns)
            return await act()

        changed = combine_update_results(
            await asyncio.gather(*map(change_in_group, groups), return_exceptions=True),
            request.idempotency,
            is_rest=bool(spec.covered),
        )
        if request.idempotency is not None:
            changed.operation = operation_id(record.group, request.idempotency.key)
        return changed

    def _groups_of(self, database: str, collection: str) -> list[GroupId]:
        return [placement.group for placement in self._placements.shard_placements(database, collection)]

    async def _run_in_owning_group(
        self, id: DocumentId, kind: RpcKind[T], request: Request, database: str, collection: str, *arguments: Any
    ) -> T:
        """Execute an operation in the group that has a document."""

        async def run_in_group() -> T:
            placement = await self._placements.find(database, collection, id, deadline_ns=request.deadline_ns)
            return await self._dispatcher.dispatch_to_group(
                placement.group, kind, request, database, collection, *arguments
            )

        if kind.is_write:
            return await self._primary.write(request, database, collection, [id], run_in_group)
        return await self._primary.run_following_redirects(request, database, collection, run_in_group)

    async def _change_on_primary(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change documents in a collection that must be stored entirely in the primary shard."""
        primary, _ = await self._get_primary_and_shards(request, database)
        try:
            return await self._dispatcher.dispatch_to_group(
                primary, CHANGE_BY_FILTER, request, database, collection, spec
            )
        except Moved as moved:
            self._placements.update_distribution(database, collection, moved)
            advice = "leave out atomic, use a transaction, or " if spec.atomic else ""
            raise OnePartOnly(
                f"the documents of {collection} are in several groups, and this does not work over several yet: "
                f"{advice}name one document by its _id"
            ) from None

    # Collections ----------------------------------------------------------------------------------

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

    async def list_collections_here(
        self, request: Request, database: str, only: str | None = None
    ) -> list[CollectionInfo]:
        """Return one group's information about all collections, or about the collection `only`."""
        if request.snapshot is not None:
            assert request.shard is not None, database
            with self._snapshots.pins.open_reader(request, request.shard) as reader:
                return [info for info in reader.collections() if only in (None, info.name)]
        if only is None:
            return await self._reads.list_collections(request, database)
        try:
            return [await self._reads.get_collection(request, database, only)]
        except NotFound as error:
            if error.what != "collection":
                raise
            return []

    async def get_collection(self, request: Request, database: str, name: str) -> CollectionInfo:
        for info in await self.list_collections(request, database, name):
            return info
        raise NotFound("collection", name)

    async def write_collection(
        self,
        kind: RpcKind[tuple[Outcome, CollectionInfo]],
        request: Request,
        database: str,
        name: str,
        options: dict[str, object],
    ) -> tuple[Outcome, CollectionInfo]:
        """Create or change a collection on the primary shard, then propagate that to the other shards."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        outcome, _ = await self._dispatcher.dispatch_to_group(record.group, kind, request, database, name, options)
        with mark_errors_applied():
            await self._primary.propagate_to_shards(record, request.deadline_ns)
            return outcome, await self._dispatcher.dispatch(rpcs.COLLECTION, request, database, name)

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
        try:
            return await self._dispatcher.dispatch_to_group(shard, rpcs.INDEXES, request, database, collection)
        except NotFound as error:
            if error.what != "collection":
                raise
            return []

    async def create_index(
        self, request: Request, database: str, collection: str, specification: dict[str, object]
    ) -> tuple[Outcome, IndexStatus]:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        outcome, made = await self._dispatcher.dispatch_to_group(
            record.group, rpcs.CREATE_INDEX, request, database, collection, specification
        )
        with mark_errors_applied():
            await self._primary.propagate_to_shards(record, request.deadline_ns)
            statuses = await self._dispatcher.dispatch(rpcs.INDEXES, request, database, collection)
            return outcome, find_created_index(statuses, made.info.definition)

    async def get_operation(self, request: Request, database: str, id: str) -> OperationInfo:
        """Return the progress of an index build, or of a change by filter.

        Raises:
            NotFound: the operation does not exist, or has expired.
        """
        kind, group, number = id.split("-", 2)
        primary, _ = await self._get_primary_and_shards(request, database)
        if kind != "index" and int(group) == primary:
            return progress_of_change(id, await self.get_request_status(request, database, number))
        if kind != "index":
            return await self._dispatcher.dispatch_to_group(
                GroupId(int(group)), rpcs.OPERATION_PROGRESS, request, database, id
            )
        for collection in await self.list_collections(request, database):
            if number.partition("-")[0] == str(collection.id) and can_see(request, database, collection.name):
                for status in await self.list_indexes(request, database, collection.name):
                    if status.operation == id:
                        return progress_of(id, database, collection, status.info)
        raise NotFound("operation", id)

    # Requests -------------------------------------------------------------------------------------

    async def get_request_status(self, request: Request, database: str, key: str) -> RequestStatus:
        """Return the status of the write with an idempotency key, combined from the groups that executed it.

        Raises:
            KeyExpired: a shard has a record that may be only its share, and the primary shard may have evicted the
                claim.
            RaftdocError: a group does not respond, and the others do not prove that the whole write was applied.
        """
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        found = await self._collect_request_status(request, record, key)
        for number in range(0 if found.is_finished else record.layout):
            try:
                return combine_split_statuses(
                    found, await self.get_request_status(request, database, remainder_key(key, number))
                )
            except NotFound as error:
                if error.what != "request":
                    raise
        return found

    async def _collect_request_status(self, request: Request, record: DatabaseRecord, key: str) -> RequestStatus:
        database, primary, shards = record.name, record.group, record.parts
        lookups = [
            self._dispatcher.dispatch_to_group(group, rpcs.REQUEST_STATUS, request, database, key)
            for group in (primary, *shards)
        ]
        layouts = [
            build_layout_lookups(self._dispatcher, request, record, number, key) for number in range(record.layout)
        ]
        answers: Sequence[Any] = await asyncio.gather(*lookups, *chain(*layouts), return_exceptions=True)
        statuses, missing, silence = _classify_lookups(key, answers)
        done = [request_status for request_status in statuses if not is_claim_outcome(request_status.outcome.data)]
        if not done:
            raise silence or missing
        # Several groups can have a record of the key: if the collection was dropped, an earlier attempt or a retry may
        # have been routed to another group. Prefer the record of the group that executed the write.
        found = max(done, key=lambda request_status: (has_succeeded(request_status), has_executed(request_status)))
        on_primary = answers[0]
        if not isinstance(on_primary, RequestStatus) and found.done is not None:
            # Only the primary shard knows whether this is one share of several. Query it again, because it may have
            # responded before the write began.
            try:
                on_primary = await self._dispatcher.dispatch_to_group(
                    primary, rpcs.REQUEST_STATUS, request, database, key
                )
            except NotFound as error:
                if error.what != "request":
                    raise
        if isinstance(on_primary, RequestStatus) and on_primary.groups is not None:
            found = combine_shard_statuses(on_primary, done)
        if silence is not None and not has_succeeded(found):
            raise silence
        return found

    async def get_change_log_info(self, request: Request, database: str) -> ChangesInfo:
        """Return the change log settings and the total size.

        New settings are reported only once every group has them.
        """
        primary, shards = await self._get_primary_and_shards(request, database)
        infos = await self._dispatcher.dispatch_to_groups((primary, *shards), rpcs.CHANGE_LOG_INFO, request, database)
        on_primary = infos[0]
        # Safety: a caller that sees its settings here relies on them, but a shard may not have received them yet.
        behind = [
            info
            for info in infos
            if info.always != on_primary.always or (info.always and info.keep_ms != on_primary.keep_ms)
        ]
        shown = behind[0] if behind else on_primary
        old = shown.old and all(info.old for info in infos if info.always)
        return shown._replace(old=old, byte_count=sum(info.byte_count for info in infos))

    async def get_shard_sizes(
        self, request: Request, database: str, shards: Sequence[ShardInfo]
    ) -> tuple[ShardInfo, ...]:
        """Return the shards, with sizes for those that respond in time. Consistency `snapshot` requires all of them."""
        if shards and request.consistency == "snapshot":
            return await self._get_sizes_at_snapshot(replace(request), database, shards)
        # Use a copy of the request, so that the response reports the catalog's index and not those of the shards.
        reading = replace(request, deadline_ns=min(request.deadline_ns, self._now_ns() + DESCRIPTION_WAIT_NS))
        lookups = [
            self._dispatcher.dispatch_to_group(shard.group, rpcs.COLLECTIONS, reading, database) for shard in shards
        ]
        found = []
        for shard, infos in zip(shards, await asyncio.gather(*lookups, return_exceptions=True), strict=True):
            if isinstance(infos, BaseException):
                if not isinstance(infos, TRANSIENT_ERRORS):
                    raise infos
                found.append(shard)
                continue
            found.append(_with_sizes(shard, infos))
        request.merge_staleness(reading)
        return tuple(found)

    async def _get_sizes_at_snapshot(
        self, request: Request, database: str, shards: Sequence[ShardInfo]
    ) -> tuple[ShardInfo, ...]:
        _, *in_shards = await self._snapshots.read_each_group(rpcs.COLLECTIONS, request, database)
        if shards[0].group not in dict(request.indexes):
            # The snapshot belongs to another database that has taken over the name. This error restarts the description
            # there.
            raise NotFound("database", database)
        return tuple(map(_with_sizes, shards, in_shards))

    async def _get_primary_and_shards(self, request: Request, database: str) -> tuple[GroupId, tuple[GroupId, ...]]:
        """Return the primary shard of a database, and its other shards."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        return record.group, record.parts


def _classify_lookups(
    key: str, answers: Sequence[RequestStatus | RetiredShardStatuses | BaseException]
) -> tuple[list[RequestStatus], RaftdocError, RaftdocError | None]:
    """Return the statuses that a key's lookups found, the error to raise if there are none, and any lookup failure."""
    missing: RaftdocError = NotFound("request", key)
    silence: RaftdocError | None = None
    statuses = []
    for answer in answers:
        if isinstance(answer, RequestStatus):
            statuses.append(answer)
        elif isinstance(answer, RetiredShardStatuses):
            statuses += answer.statuses.values()
            missing = error_from_code(KeyExpired.code, {}) if answer.may_be_forgotten else missing
        elif not isinstance(answer, RaftdocError) or isinstance(answer, Resharded):
            raise answer
        elif isinstance(answer, KeyExpired):
            missing = answer
        elif not isinstance(answer, NotFound) or answer.what != "request":
            # Safety: a group whose database has lost its name says nothing about the key, so treat this as a failed
            # lookup.
            silence = answer
    return statuses, missing, silence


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


def _progress_of(answer: FilterUpdateResult | BaseException) -> ResumeState:
    """Return the progress of a shard that has finished its share, or was retired by a split before it finished."""
    if isinstance(answer, Resharded):
        return decode_progress(answer.progress)[0] if answer.progress else ResumeState()
    assert isinstance(answer, FilterUpdateResult), answer
    refusal = next(((id_key(each.id), each.error.code, error_to_reason(each.error)) for each in answer.errors), None)
    return ResumeState(
        is_last=True, modified=answer.modified, matched=answer.matched, refused=answer.refused, refusal=refusal
    )


def combine_update_results(
    answers: Sequence[FilterUpdateResult | BaseException], key: Idempotency | None, *, is_rest: bool = False
) -> FilterUpdateResult:
    """Combine the results of all shards. `key` is the request's key. `is_rest` means that retired shards did a part.

    Raises:
        RaftdocError: the change was rejected for all documents, or a shard failed to do its share. If another shard has
            changed documents, the outcome is unknown.
    """
    done: list[FilterUpdateResult] = []
    errors: list[RaftdocError] = []
    for answer in answers:
        if isinstance(answer, FilterUpdateResult):
            done.append(answer)
        elif isinstance(answer, RaftdocError):
            errors.append(answer)
        else:
            raise answer
    modified = sum(changed.modified for changed in done)
    if errors:
        # Any other error takes precedence: the request continues in the new shards only if the split alone stopped it.
        others = [each for each in errors if not isinstance(each, Resharded)]
        error = choose_reported_error(others) if others else Resharded(encode_progress(map(_progress_of, answers)))
        error.changed_before = modified + sum(each.changed_before for each in errors)
        add_changed_count(error, key)
        raise error
    # Each shard's first errors include the overall first ones. Sort them into the order in which a single group would
    # find them.
    refused = sorted([each for changed in done for each in changed.errors], key=lambda each: id_key(each.id))
    whole = FilterUpdateResult(
        matched=sum(changed.matched for changed in done),
        modified=modified,
        revision=max(changed.revision for changed in done),
        refused=sum(changed.refused for changed in done),
        errors=refused[:ERRORS_REPORTED_MAX],
        replayed=all(changed.replayed for changed in done),
        time_ms=min(changed.time_ms for changed in done),
    )
    if refused and not modified and not is_rest:
        raise build_all_rejected_error(whole, key)
    return whole
