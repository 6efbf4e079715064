"""The in-memory state of a database group, as of its last applied entry.

Only `commit` changes the state. `applier` and the readers of `database_machine` share one instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from raftdoc.errors import NotFound, Resharded
from raftdoc.ids import Index
from raftdoc.levels import Feature
from raftdoc.query.search_indexes.columns import ColumnChangeTracker
from raftdoc.statemachine.changes.hold import load_hold
from raftdoc.statemachine.changes.retention import ChangeLogLimits, load_log, log_digest
from raftdoc.statemachine.changes.undo import UndoLog
from raftdoc.statemachine.collection import Collection, load_collections
from raftdoc.statemachine.database_slice import (
    CLOSED_META_NAME,
    FIRST_COLLECTION_ID,
    NEXT_COLLECTION_META_NAME,
    REVISION_OFFSET_META_NAME,
    REVISIONS_BEGIN_META_NAME,
    DatabaseSlice,
    load_dropped_ranges,
)
from raftdoc.statemachine.digest import (
    CHANGES_DIGEST_NAME,
    collection_digest,
    format_changes_digest,
    machine_digest,
)
from raftdoc.statemachine.disk_reads import SlowDiskReads
from raftdoc.statemachine.draft import DraftSlice, DraftSource
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.statemachine.handlers import select_handlers
from raftdoc.statemachine.idempotency.records import IdempotencyLimits, IdempotencyRecords
from raftdoc.statemachine.indexes.search_changes import track_written_keys
from raftdoc.statemachine.resharding.state import (
    SplitParticipation,
    SplitStage,
    hide_moved_documents,
    load_participation,
)
from raftdoc.statemachine.resharding.survey import ModificationTracker
from raftdoc.statemachine.shards.service import load_shard_role
from raftdoc.statemachine.size_limit import count_bytes, load_size_limit
from raftdoc.statemachine.staging import (
    EMPTY_PIECE_BUFFER,
    MachineProgress,
    StagedWrites,
    TransactionLocks,
    load_number,
    load_progress,
)
from raftdoc.statemachine.summary import CollectionSummary
from raftdoc.statemachine.transactions.locks import load_prepared
from raftdoc.storage.engine import Engine, EngineReads, EngineSnapshot
from raftdoc.storage.keyspace import GroupKeys


def should_evict_records(participation: SplitParticipation, progress: MachineProgress) -> bool:
    """Return whether a group evicts idempotency records. A retired shard stops, so that its archive is consistent."""
    return participation.stage != SplitStage.RETIRED or progress.feature_level < Feature.RECORD_ARCHIVE


class DatabaseState:
    def __init__(
        self, engine: Engine, keys: GroupKeys, request_bounds: IdempotencyLimits, change_bounds: ChangeLogLimits
    ) -> None:
        self.engine = engine
        self.keys = keys
        self.progress = load_progress(engine, keys)
        self.requests = IdempotencyRecords(engine, keys, request_bounds)
        self.collections = load_collections(engine, keys)
        self.changed_at: dict[str, Index] = {}
        """For each collection, an index since which it has not changed. This is local, and may be later than needed."""
        self.others_changed_at = self.progress.applied_index
        """The same for all names that are not in `changed_at`."""
        self.participation = load_participation(engine, keys)
        """The group's role in the splits of its database. Only apply changes it."""
        self.retired_collections: dict[str, Collection] = {}
        """The collections of a retired shard that no sweep has dropped yet. Only apply and the digest see them."""
        if self.participation.stage == SplitStage.RETIRED:
            self.collections, self.retired_collections = {}, self.collections
        for collection in self.collections.values() if self.participation.was_undivided else ():
            hide_moved_documents(keys, collection)
        self.modifications: ModificationTracker | None = None
        """Tracks collection changes for a split, starting with the split's first survey. None if no split is tracking
        them.
        """
        self.next_collection_id = load_number(engine, keys, NEXT_COLLECTION_META_NAME, FIRST_COLLECTION_ID)
        self.dropped = load_dropped_ranges(engine, keys)
        self.summary = CollectionSummary(engine)
        for name, collection in self.collections.items():
            self._track_search_changes(collection, ())
            self.summary.on_collection_changed(name, None, collection)
        self.revisions_above = load_number(engine, keys, REVISION_OFFSET_META_NAME, 0)
        self.revisions_begin = load_number(engine, keys, REVISIONS_BEGIN_META_NAME, 0)
        closed = engine.get(keys.meta_key(CLOSED_META_NAME))
        self.closed = None if closed is None else closed.decode()
        self.service = load_shard_role(engine, keys)
        self.log = load_log(engine, keys)
        self.hold = load_hold(engine, keys)
        self.change_bounds = change_bounds
        self.size_limit = load_size_limit(engine, keys)
        self.counted_bytes: int | None = None
        """The size that counts towards the quota. It is maintained only while there is a quota."""
        if self.size_limit.quota_bytes is not None:
            self.counted_bytes = count_bytes((self.collections or self.retired_collections).values())
        # Skip the scan if nothing is prepared: it passes over all ended transactions, and a node may start hundreds of
        # groups.
        self.prepared: Mapping[bytes, TransactionLocks] = (
            load_prepared(engine, keys) if self.progress.prepared_count else {}
        )
        self.gathered = EMPTY_PIECE_BUFFER
        self.undo_log = UndoLog(self.progress.applied_index)

    @property
    def is_closed(self) -> bool:
        return self.closed is not None

    def create_slice(self, effort_max: int) -> DatabaseSlice:
        """Return an overlay for one `apply` call. This state is unchanged until `commit`."""
        reads: EngineReads = self.engine
        if self.engine.misses.is_disk_slow:
            reads = SlowDiskReads(self.engine, is_in_thread=effort_max == UNLIMITED_EFFORT)
        staged = StagedWrites(reads, self.keys, self.progress, effort_max=effort_max)
        staged.revisions_begin, staged.revisions_above = self.revisions_begin, self.revisions_above
        staged.prepared = self.prepared
        staged.gathered = self.gathered
        has_locks = self.progress.prepared_count > 0
        return DatabaseSlice(
            staged,
            select_handlers(self.service, closed=self.closed, has_locks=has_locks, stage=self.participation.stage),
            self.collections or self.retired_collections,
            next_collection_id=self.next_collection_id,
            dropped=self.dropped,
            closed=self.closed,
            service=self.service,
            log=self.log,
            hold=self.hold,
            change_bounds=self.change_bounds,
            participation=self.participation,
            size_limit=self.size_limit,
            committed_bytes=self.counted_bytes,
            requests=self.requests,
            undo=None if self.service is None or self.participation.stage == SplitStage.FILLING else [],
        )

    def commit(self, target: DatabaseSlice) -> None:
        """Adopt the changes of a slice whose batch the engine has written."""
        self.progress = target.staged.progress
        self.requests.commit(target.staged)
        self.engine.freed_bytes += target.staged.freed_bytes
        self.engine.precomputed_key_count += target.staged.precomputed_key_count
        self.size_limit = target.size_limit
        # Safety: the slice compares its collections with the committed ones, so measure it before adopting them.
        self.counted_bytes = None if target.size_limit.quota_bytes is None else target.counted_bytes()
        for name, collection in target.touched.items():
            known = self.collections.get(name)
            is_described_alike = self.keys.collection_key(name) not in target.staged.changes
            has_same_indexes = is_described_alike and known is not None and known.derived is None
            remaining_bytes = 0 if collection is None else collection.document_bytes
            if known is not None and (freed_bytes := known.document_bytes - remaining_bytes) > 0:
                self.engine.shrunk_ranges.record(known.prefix, freed_bytes=freed_bytes, remaining_bytes=remaining_bytes)
            if collection is None:
                self.collections.pop(name, None)
                self.retired_collections.pop(name, None)
                self.changed_at.pop(name, None)
                self.others_changed_at = self.progress.applied_index
            else:
                self.changed_at[name] = self.progress.applied_index
                before = known or collection
                self.engine.freed_bytes += max(0, before.document_bytes - collection.document_bytes)
                # A new prefix changes the collection's documents without any write in the batch, so reset the column
                # tracking.
                notes = collection.columns if collection.prefix == before.prefix else ColumnChangeTracker.create_empty()
                collection.columns = notes.record_batch(collection.prefix, target.staged.changes)
                self.collections[name] = collection
                if not has_same_indexes:
                    self._track_search_changes(collection, target.staged.changes)
            self.summary.on_collection_changed(name, known, collection, has_same_indexes=has_same_indexes)
        self.next_collection_id = target.next_collection_id
        self.dropped = target.dropped
        self.closed = target.closed
        self.service = target.service
        if self.modifications is not None:
            self._record_modifications(self.modifications, target)
        if target.participation.stage == SplitStage.RETIRED and self.collections:
            self._hide_collections()
        if self.service is not None:
            # A step of a split can move documents without adding undo records, which would leave the undo log
            # incomplete. Such a step replaces `participation`. In that case, pass None to reset the undo log.
            records = target.undo if target.participation is self.participation else None
            self.undo_log.append(self.progress.applied_index, records, target.staged.prepared)
        self.participation = target.participation
        self.log, self.hold = target.log, target.hold
        self.revisions_begin = target.staged.revisions_begin
        self.revisions_above = target.staged.revisions_above
        self.prepared = target.staged.prepared
        self.gathered = target.staged.gathered

    def _hide_collections(self) -> None:
        """Make a shard that has just retired look empty to all readers and background tasks."""
        self.retired_collections |= self.collections
        self.collections = {}
        self.summary.clear()

    def _record_modifications(self, modifications: ModificationTracker, target: DatabaseSlice) -> None:
        own = target.participation
        if own is self.participation or own.stage in (SplitStage.FILLING, SplitStage.FROZEN):
            modifications.record(target.touched, self.progress.applied_index)
        else:
            # The split has ended for this group, or its next attempt will start with a full survey.
            self.modifications = None

    def _track_search_changes(self, collection: Collection, written_keys: Iterable[bytes]) -> None:
        collection.derived = track_written_keys(collection.derived, collection.indexes, collection.prefix, written_keys)

    def collection(self, name: str) -> Collection:
        self.check_open()
        try:
            return self.collections[name]
        except KeyError:
            self.check_serving()
            raise NotFound("collection", name) from None

    def check_serving(self) -> None:
        self.check_open()
        if self.participation.stage == SplitStage.RETIRED:
            raise Resharded

    def check_open(self) -> None:
        if self.closed is not None:
            raise NotFound("database", self.closed)

    def draft_source(self) -> tuple[DraftSource, EngineSnapshot]:
        """Return a source and a snapshot for creating drafts later. The caller must close the snapshot."""
        self.check_serving()
        collections, keys, progress = dict(self.collections), self.keys, self.progress.copy()
        revisions = self.revisions_begin, self.revisions_above
        slice_of = partial(
            DraftSlice,
            handlers=select_handlers(self.service, closed=None),
            committed=collections,
            next_collection_id=self.next_collection_id,
            dropped=self.dropped,
            closed=None,
            service=self.service,
            log=None,
            change_bounds=self.change_bounds,
        )

        def create_draft_slice(engine: EngineReads) -> DraftSlice:
            staged = StagedWrites(engine, keys, progress)
            staged.revisions_begin, staged.revisions_above = revisions
            return slice_of(staged)

        return DraftSource(
            self.engine, self.progress.applied_index, collections, create_draft_slice, self.log
        ), self.engine.snapshot()

    def digest(self) -> dict[str, str]:
        """Return the state digest by collection, and of `$requests` and `$meta`.

        Replicas at the same applied index have equal digests. The `digest` module can recompute them from the stored
        data.
        """
        collections: dict[str, str] = {}
        for collection in (self.collections or self.retired_collections).values():
            collections |= collection_digest(collection)
        if self.log is not None:
            collections[CHANGES_DIGEST_NAME] = format_changes_digest(log_digest(self.log, self.progress))
        return machine_digest(self.progress, self.keys, collections)
