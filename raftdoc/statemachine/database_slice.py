"""A database's working state during one `apply` call: copies of the collections in use, and pending writes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, ClassVar, Final, NamedTuple

from raftdoc.access.staging import TEMPORARY_MARK
from raftdoc.document.json_writer import encode_json
from raftdoc.levels import Feature
from raftdoc.limits import COLLECTIONS_MAX
from raftdoc.primitives.records import Record, factory
from raftdoc.query.filters.filter import Filter
from raftdoc.statemachine.capped.order import ORDER_INDEX_ID, OrderIndex
from raftdoc.statemachine.changes.filter_index import FilterIndex
from raftdoc.statemachine.changes.hold import HOLD_META_NAME, Hold
from raftdoc.statemachine.changes.log import (
    CREATE_COLLECTION,
    DROP_COLLECTION,
    RENAME_COLLECTION,
    SET_COLLECTION,
    WRITERS,
    ChangeWriter,
    DocumentWrite,
    delete_trimmed,
)
from raftdoc.statemachine.changes.retention import (
    CHANGES_META_NAME,
    DISCARDED_META_NAME,
    ChangeLog,
    ChangeLogLimits,
    close_segment,
    end_validation,
    entry_end_position,
    should_close_segment,
    trim_expired,
)
from raftdoc.statemachine.changes.undo import ARRIVED, CREATED, REMOVED, UndoRecord
from raftdoc.statemachine.claims.ledger import NO_PERMITS, ClaimLedger, Permits
from raftdoc.statemachine.collection import BINDINGS_ID, Collection, new_collection
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.commands.collections import encode_collection_options
from raftdoc.statemachine.commands.ops import ONE_DOCUMENT_OPS, Command
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.documents.guards import WriteGuards
from raftdoc.statemachine.idempotency.records import IdempotencyRecords
from raftdoc.statemachine.indexes.records import ERASED_FAILURE_MESSAGE, CollectionIndex, cohort_of
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.resharding.state import NOT_IN_SPLIT, RESHARDING_META_NAME, SplitParticipation
from raftdoc.statemachine.shards.redistribution import mark_if_redistributed, record_vacated_name
from raftdoc.statemachine.shards.service import MOVED, SHARD_ROLE_META_NAME, ShardRole
from raftdoc.statemachine.size_limit import NO_SIZE_LIMIT, SizeLimit, count_bytes
from raftdoc.statemachine.staging import MachineProgress, StagedWrites, has_reached_long_key_limit
from raftdoc.storage.engine import Engine, EngineSnapshot, KeyChanges
from raftdoc.storage.keyspace import HEAD_BYTES, GroupKeys, KeyKind, prefix_stop

NEXT_COLLECTION_META_NAME: Final = "next_collection"
CLOSED_META_NAME: Final = "closed"
REVISION_OFFSET_META_NAME: Final = "revisions_above"
REVISIONS_BEGIN_META_NAME: Final = "revisions_begin"
DROPPED_PREFIX: Final = "dropped/"
"""The prefix of the META records that track dropped data, such as a collection or an index, until the sweep has deleted
it.
"""

STAGING_PREFIX: Final = "staging/"
"""The prefix of the META record that marks a collection as created by CREATE_STAGING. A collection that only has such a
name may be a client's copy of one in another database, and is never discarded.
"""

RECREATED_META_NAME: Final = "begun_anew"
"""The META record that marks a group as replaced with an empty one by a recovery."""

DROPPED_CHANGES_PREFIX: Final = DROPPED_PREFIX + "changes/"
DROPPED_ARCHIVE_PREFIX: Final = DROPPED_PREFIX + "archive/"
VERSIONS_MARK: Final = "+"
"""A suffix for the name of a META record that schedules a range of the change log for deletion.

The suffix means that the changes in the range may have VERSION keys. Those keys index the changes by document, and must
be deleted together with the changes.
"""
REPLACED_MARK: Final = ">"
"""Follows the name of dropped documents that feeds still need: see `changes.replacements`."""

FIRST_COLLECTION_ID: Final = 1

ENTRIES_PER_MS_MAX: Final = 4
"""An upper bound on the number of log entries that a group writes per millisecond."""
REVISION_EPOCH_MS: Final = 1_767_225_600_000
"""1 January 2026. No group has more entries than the milliseconds since then times ENTRIES_PER_MS_MAX."""
TIMED_REVISION_BASE_MAX: Final = 1 << 42
"""The cap on the time-based revision base, reached in 2060. It keeps a wrong clock from exhausting the revisions."""

EMPTY_OPTIONS: Final = b"{}"


class Savepoint(NamedTuple):
    """A copy of a slice's state, for `roll_back`."""

    changes: KeyChanges
    progress: MachineProgress
    ordinal: int
    touched: dict[str, Collection | None]
    described_anew: frozenset[str]
    collection_count: int
    next_collection_id: int
    dropped: dict[str, bytes]
    log: ChangeLog | None
    undo_count: int


class DatabaseSlice(Record, eq=False):
    """The state that the handlers of DatabaseMachine change."""

    needs_permits: ClassVar[bool] = True
    """Whether writes must claim the keys of cross-shard unique indexes."""
    is_draft: ClassVar[bool] = False

    staged: StagedWrites
    handlers: Mapping[int, Handler[DatabaseSlice]]
    committed: Mapping[str, Collection]
    """The collections before this slice."""
    next_collection_id: int
    dropped: dict[str, bytes]
    """The key ranges being deleted. Maps a META name (`dropped_documents_name`, `dropped_entries_name`) to the next
    position in its range.
    """
    closed: str | None
    service: ShardRole | None
    """This group's role in a sharded database, or None if the database is not sharded."""
    log: ChangeLog | None
    change_bounds: ChangeLogLimits
    hold: Hold | None = None
    participation: SplitParticipation = NOT_IN_SPLIT
    size_limit: SizeLimit = NO_SIZE_LIMIT
    committed_bytes: int | None = None
    """The counted size of the collections before this slice, or None if it has not been computed."""
    requests: IdempotencyRecords | None = None
    """The group's idempotency records. None in a draft."""
    touched: dict[str, Collection | None] = factory(dict)
    """Copies of the collections that this slice has used. The value is None for a dropped collection."""
    guards: WriteGuards | None = None
    """The current command's row filters, or None if its sender may write all documents."""
    conditions: dict[str, FilterIndex[tuple[bytes, Filter | None]]] = factory(dict)
    """A cache for `locks.conditions_in`, by collection."""
    writer: ChangeWriter | None = None
    """Writes to the change log, or None if changes are not logged."""
    undo: list[UndoRecord] | None = None
    """The old values that this slice has overwritten, for snapshot reads. None if the group keeps no undo log."""
    is_restoring: bool = False
    """Whether the current command belongs to a restore. Capped collections evict nothing during a restore."""
    pending_evictions: list[tuple[Collection, OrderIndex, int]] | None = None
    """The arguments of `evict_over_cap` for each insert of the current transaction. If None, an insert evicts."""
    pending_times_ms: Sequence[int] = ()
    """The `$$NOW` time of each statement of an open transaction, while its uncommitted writes are applied in memory."""
    permits: Permits = NO_PERMITS
    ledger: ClaimLedger | None = None
    """The current command's ledger, if the command writes to a collection with claims."""
    routes: Mapping[str, Route] = factory(dict)
    """How the current command has reached this shard, for each of its collections that has a shard key."""
    written: list[DocumentWrite] | None = None
    """The writes that the current command has made so far, if it is being prepared for a two-phase commit."""
    strays: dict[tuple[str, bytes], int] | None = None
    """The documents that must move to another shard, because the command being prepared has changed their shard keys.

    Maps (collection, id key) to the hash of the document's latest shard key value. None unless a command is prepared.
    """
    _collection_count: int = 0

    def __post_init__(self) -> None:
        self._collection_count = len(self.committed)
        self.dropped = self.dropped.copy()

    def prefetch(self, commands: Sequence[Command]) -> None:
        if commands and not self.staged.progress.feature_level and commands[0].level >= Feature.TIMED_REVISIONS:
            self._init_revision_base()
        collections, record_key = self.committed, self.staged.keys.idempotency_key
        foreseen = self.staged.foreseen = []
        for command in commands:
            if (request := command.request) is not None:
                foreseen.append(record_key(request[0]))
            if command.op in ONE_DOCUMENT_OPS and (collection := collections.get(command.collection)) is not None:
                foreseen.append(collection.prefix + command.id_key)

    def collection(self, name: str) -> Collection | None:
        """Return this slice's copy of a collection, or None if it does not exist."""
        try:
            return self.touched[name]
        except KeyError:
            committed = self.committed.get(name)
        if committed is None:
            return None
        copy = self.touched[name] = committed.copy()
        return copy

    def peek_collection(self, name: str) -> Collection | None:
        """Return a collection without making a copy of it. The caller must not change it."""
        return self.touched.get(name, self.committed.get(name))

    def collections(self) -> dict[str, Collection]:
        """Return all collections, with the changes of this slice."""
        merged = {**self.committed, **self.touched}
        return {name: collection for name, collection in merged.items() if collection is not None}

    def counted_bytes(self) -> int:
        """Return the size that counts towards the quota, with the changes of this slice."""
        committed, touched = self.committed, self.touched
        if self.committed_bytes is None:
            self.committed_bytes = count_bytes(committed.values())
        return self.committed_bytes + count_bytes(touched.values()) - count_bytes(map(committed.get, touched))

    @property
    def has_collections(self) -> bool:
        return self._collection_count > 0

    def create_collection(self, name: str, options: bytes = EMPTY_OPTIONS) -> Collection | None:
        """Create a collection with an unused name. Return None if the database has too many collections.

        Raises:
            RetryableConflict: this is a shard, and the primary shard has to create the collection first.
        """
        staged = self.staged
        if self.service is not None and self.service.span is not None:
            raise RetryableConflict(Outcome(MOVED, time_ms=staged.time_ms))
        if self._collection_count >= COLLECTIONS_MAX:
            return None
        collection_id = self.next_collection_id
        self.next_collection_id = collection_id + 1
        staged.put_meta(staged.keys.meta_key(NEXT_COLLECTION_META_NAME), b"%d" % self.next_collection_id)
        return self.add_collection(name, collection_id, staged.time_ms, options)

    def skip_collection_ids(self, count: int) -> None:
        self.next_collection_id += count
        self.staged.put_meta(self.staged.keys.meta_key(NEXT_COLLECTION_META_NAME), b"%d" % self.next_collection_id)

    def add_collection(self, name: str, collection_id: int, created_ms: int, options: bytes) -> Collection:
        """Add a collection with the given id, which must never have been used."""
        staged = self.staged
        collection = new_collection(staged.keys, name, collection_id, created_ms, options)
        self._collection_count += 1
        self.record_undo(name, b"", CREATED)
        self._take_name(collection)
        if self.writer is not None:
            self.writer.add_schema_change(staged, CREATE_COLLECTION, collection, options)
        return collection

    def set_options(self, collection: Collection, options: dict[str, Any]) -> None:
        """Set a collection's options, and log the change if they differ."""
        encoded = encode_collection_options(options)
        if encoded != collection.options:
            collection.set_options(encoded)
            if self.writer is not None:
                self.writer.add_schema_change(self.staged, SET_COLLECTION, collection, encoded)

    def _init_revision_base(self) -> None:
        """Derive a new database's first revision from the time, so that it is above those of earlier databases.

        An ETag from a dropped database with the same name must not match here.
        """
        staged = self.staged
        if staged.time_ms > REVISION_EPOCH_MS:
            staged.revisions_begin = min(
                (staged.time_ms - REVISION_EPOCH_MS) * ENTRIES_PER_MS_MAX, TIMED_REVISION_BASE_MAX
            )
            staged.put_meta(staged.keys.meta_key(REVISIONS_BEGIN_META_NAME), b"%d" % staged.revisions_begin)

    def record_undo(self, collection: str, id_key: bytes, old: bytes | None, number: int = 0) -> None:
        """Remember a value that the current log entry overwrites, so that older snapshots can still read it."""
        if self.undo is not None:
            self.undo.append((self.staged.index, collection, id_key, old, number, self.staged.transaction))

    def record_undo_batch(
        self, collection: str, id_keys: Sequence[bytes], old: Sequence[bytes | None], numbers: Sequence[int]
    ) -> None:
        if self.undo is not None:
            index, transaction = repeat(self.staged.index), repeat(self.staged.transaction)
            self.undo += zip(index, repeat(collection), id_keys, old, numbers, transaction)

    def set_shard_role(self, service: ShardRole) -> None:
        self.service = service
        self.staged.put_meta(self.staged.keys.meta_key(SHARD_ROLE_META_NAME), service.encode())

    def set_participation(self, participation: SplitParticipation) -> None:
        self.participation = participation
        self.staged.put_meta(self.staged.keys.meta_key(RESHARDING_META_NAME), participation.encode())

    def drop_documents(self, collection: Collection) -> None:
        """Schedule a collection's documents and index entries for deletion. No new ones may be added."""
        if collection.document_count:
            self.set_dropped(dropped_documents_name(collection.id), b"")
        collection.document_count = collection.document_bytes = collection.digest = 0
        for index in collection.indexes:
            self.drop_index_entries(collection, index)

    def drop_collection(self, collection: Collection, feeds: int = 0) -> None:
        """Drop a collection. `sweep` deletes its documents later, in steps. For `feeds`, see `LoggedChange`."""
        staged = self.staged
        self._collection_count -= 1
        self._vacate_name(collection)
        staged.changes[staged.keys.digest_key(collection.id)] = None
        if collection.document_count:
            self.set_dropped(dropped_documents_name(collection.id), b"")
            if collection.order is not None:
                self.set_dropped(dropped_entries_name(collection.id, ORDER_INDEX_ID), b"")
        if collection.bindings is not None and collection.bindings.binding_count:
            self.set_dropped(dropped_entries_name(collection.id, BINDINGS_ID), b"")
        for index in collection.indexes:
            self.drop_index_entries(collection, index)
            self.drop_claims(collection, index)
        if self.writer is not None:
            self.writer.add_schema_change(staged, DROP_COLLECTION | feeds, collection)

    def rename_collection(self, collection: Collection, name: str, feeds: int = 0) -> None:
        """Rename a collection to an unused name. Its data is stored under its id, and does not move."""
        staged = self.staged
        if self.writer is not None:
            self.writer.add_schema_change(staged, RENAME_COLLECTION | feeds, collection, encode_json({"to": name}))
        self._vacate_name(collection)
        self.record_undo(name, b"", ARRIVED)
        collection.name, collection.watch = name, 0
        self._take_name(collection)

    def _take_name(self, collection: Collection) -> None:
        if self.service is not None:
            mark_if_redistributed(self.staged, collection)
        self.touched[collection.name] = collection
        self.staged.put_meta(self.staged.keys.collection_key(collection.name), collection.encode_descriptor())

    def _vacate_name(self, collection: Collection) -> None:
        name = collection.name
        if self.service is not None:
            record_vacated_name(self.staged, collection)
        self.touched[name] = None
        self.record_undo(name, b"", REMOVED)
        self.staged.put_meta(self.staged.keys.collection_key(name), None)
        if TEMPORARY_MARK in name:
            self.staged.put_meta(self.staged.keys.meta_key(STAGING_PREFIX + name), None)

    def drop_index_entries(self, collection: Collection, index: CollectionIndex) -> None:
        """Schedule an index's entries for deletion by `sweep`, and reset its totals."""
        if index.entry_count:
            self.set_dropped(dropped_entries_name(collection.id, index.definition.id), b"")
        index.entry_count = index.digest = 0
        index.entry_bytes = None if index.entry_bytes is None else 0

    def drop_claims(self, collection: Collection, index: CollectionIndex) -> None:
        """Schedule an index's claims for deletion by `sweep`."""
        if index.claims is not None and index.claims.count:
            self.set_dropped(dropped_entries_name(collection.id, index.claims_id), b"")
        index.claims, collection.is_described_anew = None, True

    def fail_index(self, collection: Collection, index: CollectionIndex, failure: str) -> None:
        """Mark an index as failed, usually during its build. Its record stays, with the reason."""
        assert index.definition.state != "failed", index.definition
        self.fail_cohort(collection, index, f"the index {index.definition.name}, created with it, failed: {failure}")
        self._mark_index_failed(collection, index, failure)

    def fail_cohort(self, collection: Collection, index: CollectionIndex, failure: str) -> None:
        """Fail the other indexes that were to become ready together with `index`."""
        for other in cohort_of(index, collection.indexes):
            if other is not index:
                self._mark_index_failed(collection, other, failure)

    def _mark_index_failed(self, collection: Collection, index: CollectionIndex, failure: str) -> None:
        index.definition = index.definition._replace(state="failed")
        index.built_to, index.failure, index.left_out, index.cohort = None, failure, (), ""
        collection.is_described_anew = True
        self.drop_index_entries(collection, index)

    def erase_index_failures(self) -> None:
        for name, found in self.collections().items():
            if any(index.has_unerased_failure for index in found.indexes) and (collection := self.collection(name)):
                collection.is_described_anew = True
                for index in collection.indexes:
                    index.failure = index.failure and ERASED_FAILURE_MESSAGE

    def prepare_change_log(self) -> None:
        """Prepare for an entry's commands: trim expired changes, and select the writer for the log's settings.

        New settings take effect from the next entry, so that each entry is logged completely or not at all.
        """
        log, hold, progress = self.log, self.hold, self.staged.progress
        if hold is not None and hold.has_expired_period(progress.log_time_ms):
            self.set_hold(hold := hold.trim(progress.log_time_ms))
        if hold is not None and hold.is_overfull(progress.held_bytes):
            self.set_hold(hold := None)
        if log is not None:
            first_old, last_change = log.first_old if log.validated_ms else None, progress.change_position
            if log.validated_ms and (log := end_validation(log, progress)) is not self.log:
                self.set_change_log(log)
            if log is not None and should_close_segment(log, progress, self.change_bounds):
                log = close_segment(log, progress)
                log = trim_expired(log, progress.log_time_ms, self.document_bytes(), self.change_bounds)
                self.set_change_log(log)
            if first_old is not None and (log is None or log.first_old != first_old):
                discarded = last_change if log is None or log.first_old is None else log.first_old
                self.staged.put_meta(self.staged.keys.meta_key(DISCARDED_META_NAME), b"%d" % discarded)
        has_old, has_history = (False, False) if log is None else (log.first_old is not None, log.first_history > 0)
        has_hold = hold is not None
        self.writer = WRITERS[log is not None, has_old, has_history, has_hold] if log or hold else None
        self.staged.needs_author = has_history or has_hold

    def set_change_log(self, log: ChangeLog | None) -> None:
        """Store the change log's settings and first position, or disable the log if `log` is None."""
        staged, before = self.staged, self.log
        if before is not None:
            first = entry_end_position(staged.index) if log is None else log.first
            self._drop_changes(before.first, first, has_versions=before.has_versions)
        if log is None:
            progress = staged.progress
            progress.change_ms = progress.change_bytes = progress.change_digest = 0
            if self.hold is None:
                self.writer, staged.needs_author, progress.change_position = None, False, 0
            else:
                self.writer = ChangeWriter(is_on=False, keeps_old=False, keeps_history=False, has_hold=True)
        self.log = log
        staged.put_meta(staged.keys.meta_key(CHANGES_META_NAME), None if log is None else log.encode())

    def set_hold(self, hold: Hold | None) -> None:
        """Store the `Hold`, which retains the changes of migrations for `migrate --undo`, or remove it if None.

        Drop the changes that the old hold retained, unless the new hold or the change log still needs them.
        """
        staged, before = self.staged, self.hold
        if before is not None:
            last = entry_end_position(staged.index) if self.log is None else self.log.first
            # The range to drop can include changes that the log has trimmed but not deleted yet. History may have been
            # on when they were written, so assume that they have entries in the history index (VERSION keys).
            self._drop_changes(before.first, last if hold is None else min(last, hold.first), has_versions=True)
        if hold is None:
            staged.progress.held_bytes = 0
        if hold != before:
            self.hold = hold
            staged.put_meta(staged.keys.meta_key(HOLD_META_NAME), hold and hold.encode())

    def _drop_changes(self, after: int, last: int, *, has_versions: bool) -> None:
        """Schedule a range of the change log for deletion by `sweep`."""
        if last > after:
            name = dropped_changes_name(last) + VERSIONS_MARK * has_versions
            start = self.staged.keys.change_key(after + 1)[HEAD_BYTES:]
            self.set_dropped(name, min(start, self.dropped.get(name, start)))

    def document_bytes(self) -> int:
        return sum([collection.document_bytes for collection in self.collections().values()])

    def drop_archive(self, layout: int) -> None:
        """Schedule a layout's archived idempotency records for deletion by `sweep`."""
        self.set_dropped(dropped_archive_name(layout), b"")

    def sweep(self, keys_max: int) -> None:
        """Delete up to `keys_max` keys of dropped data, taking the ranges in name order."""
        staged = self.staged
        # Use name order, not drop order, because a restarted replica has only the names.
        for name in sorted(self.dropped):
            if keys_max <= 0:
                break
            if REPLACED_MARK in name:
                continue
            start, stop = dropped_range(staged.keys, name)
            keys = staged.first_keys(start + self.dropped[name], stop, keys_max)
            is_full = has_reached_long_key_limit(keys)
            if not (name[-1] == VERSIONS_MARK or (self.hold and name.startswith(DROPPED_CHANGES_PREFIX))):
                staged.changes.update(dict.fromkeys(keys))
            elif len(taken := delete_trimmed(staged, keys, self.hold)) < len(keys):
                keys, is_full = taken, True
            # Remember the position, because a scan over deleted keys is slow.
            done = len(keys) < keys_max and not is_full
            self.set_dropped(name, None if done else keys[-1][len(start) :] + b"\x00")
            keys_max = 0 if is_full else keys_max - len(keys)

    def savepoint(self) -> Savepoint:
        """Copy the slice's state, so that `roll_back` can undo later commands."""
        staged = self.staged
        return Savepoint(
            staged.changes.copy(),
            staged.progress.copy(),
            staged.ordinal,
            {name: None if collection is None else collection.copy() for name, collection in self.touched.items()},
            frozenset(name for name, collection in self.touched.items() if collection and collection.is_described_anew),
            self._collection_count,
            self.next_collection_id,
            self.dropped.copy(),
            self.log,
            len(self.undo or ()),
        )

    def roll_back(self, savepoint: Savepoint) -> None:
        """Undo everything since the savepoint. Collection copies that the caller still holds become invalid."""
        staged = self.staged
        staged.changes, staged.progress, staged.ordinal = savepoint.changes, savepoint.progress, savepoint.ordinal
        # Keep the current log time: a command may have advanced it, and it must never go back.
        staged.progress.log_time_ms = staged.time_ms
        self.touched = savepoint.touched
        for name in savepoint.described_anew:
            collection = self.touched[name]
            assert collection is not None, name
            collection.is_described_anew = True
        self._collection_count = savepoint.collection_count
        self.next_collection_id = savepoint.next_collection_id
        self.dropped = savepoint.dropped
        self.log = savepoint.log
        if self.undo:
            del self.undo[savepoint.undo_count :]

    def finish(self) -> None:
        """Add the totals of the touched collections, and the counters, to the pending writes."""
        staged, keys = self.staged, self.staged.keys
        for collection in self.touched.values():
            if collection is not None:
                staged.changes[keys.digest_key(collection.id)] = collection.encode_totals()
                if collection.is_described_anew:
                    staged.put_meta(keys.collection_key(collection.name), collection.encode_descriptor())
                    collection.is_described_anew = False
        staged.finish()

    def set_dropped(self, name: str, start: bytes | None) -> None:
        """Store the next position in a range of dropped data, or None if nothing is left of it."""
        if start is None:
            del self.dropped[name]
        else:
            self.dropped[name] = start
        self.staged.put_meta(self.staged.keys.meta_key(name), start)


def dropped_documents_name(collection_id: int) -> str:
    """Return the META name for the documents of a dropped collection. These names sort by id."""
    return f"{DROPPED_PREFIX}{collection_id:010d}"


def dropped_entries_name(collection_id: int, index_id: int) -> str:
    """Return the META name for the entries of a dropped index."""
    return f"{dropped_documents_name(collection_id)}/{index_id:010d}"


def dropped_changes_name(last: int) -> str:
    """Return the META name for trimmed changes up to position `last` that have not been deleted yet."""
    return f"{DROPPED_CHANGES_PREFIX}{last:020d}"


def dropped_archive_name(layout: int) -> str:
    """Return the META name for a dropped archive of idempotency records."""
    return f"{DROPPED_ARCHIVE_PREFIX}{layout:010d}"


def dropped_range(keys: GroupKeys, name: str) -> tuple[bytes, bytes]:
    """Return the (start, stop) key range for the META name of some dropped data."""
    if name.startswith(DROPPED_CHANGES_PREFIX):
        last = int(name[len(DROPPED_CHANGES_PREFIX) :].removesuffix(VERSIONS_MARK))
        return keys.prefix(KeyKind.CHANGE), keys.change_key(last + 1)
    if name.startswith(DROPPED_ARCHIVE_PREFIX):
        prefix = keys.archive_prefix(int(name[len(DROPPED_ARCHIVE_PREFIX) :]))
        return prefix, prefix_stop(prefix)
    collection_id, *index_id = map(int, name[len(DROPPED_PREFIX) :].split("/"))
    if not index_id:
        return keys.document_range(collection_id)
    prefix = keys.index_prefix(collection_id, *index_id)
    return prefix, prefix_stop(prefix)


def load_dropped_ranges(reader: Engine | EngineSnapshot, keys: GroupKeys) -> dict[str, bytes]:
    """Return the ranges that are being removed, by name."""
    prefix, head = keys.meta_key(DROPPED_PREFIX), len(keys.meta_key(""))
    return {key[head:].decode(): start for key, start in reader.scan(prefix, prefix_stop(prefix))}
