"""The state machine of one database group: the interface used by the node and the layers above it.

`apply` is the only way to change the state. Reads see the state after the last apply. Before reading, the caller must
make sure that this state is recent enough.

This class reads documents, collections and idempotency records itself, and delegates the other jobs:

    database_state    the in-memory state, which all the other parts share
    applier           `apply`, `speculate_entry` and `compute_next_entry`
    command_costs     `command_weight` and `estimate_apply_us`
    .index_work       index builds, expiry and search indexes
    .changes          the change log
    .undo_log         recently overwritten documents, for snapshot reads of a sharded database
    .alignment        the collection changes that a primary shard has yet to send to the other shards
    .splits           the reads that a split needs
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice, starmap
from typing import Any

from raftdoc.document import JsonValue
from raftdoc.errors import Compacted, Fatal, IsView, Resharded
from raftdoc.ids import Index, log_index_of_revision, make_revision
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.ranked import synonym_sources
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.applier import Applier
from raftdoc.statemachine.changes.reads import ChangeLogReads
from raftdoc.statemachine.changes.retention import DEFAULT_LIMITS as DEFAULT_CHANGE_BOUNDS
from raftdoc.statemachine.changes.retention import ChangeLog, ChangeLogLimits, needs_trimming
from raftdoc.statemachine.changes.undo import UndoRecord
from raftdoc.statemachine.claims.view import ClaimsView
from raftdoc.statemachine.collection import BINDINGS_ID, Collection, decode_stored_document
from raftdoc.statemachine.command_costs import estimate_bulk_effort, estimate_weight
from raftdoc.statemachine.commands.bindings import Binding, Route
from raftdoc.statemachine.database_slice import RECREATED_META_NAME
from raftdoc.statemachine.database_state import DatabaseState, should_evict_records
from raftdoc.statemachine.disk_reads import find_uncached_documents, list_keys_read_by
from raftdoc.statemachine.documents.depth import raise_recursion_limit
from raftdoc.statemachine.draft import Draft, DraftSource, definition_of
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.statemachine.idempotency.records import DEFAULT_LIMITS, IdempotencyLimits, look_up_outcome
from raftdoc.statemachine.indexes.estimate import EstimateCache
from raftdoc.statemachine.indexes.holders import find_index_key_holder
from raftdoc.statemachine.indexes.records import IndexInfo
from raftdoc.statemachine.indexes.summary import NO_INDEXES, IndexSummary
from raftdoc.statemachine.indexes.unique_lookup import (
    UniqueLookupResult,
    look_up_unique,
)
from raftdoc.statemachine.indexes.work import IndexWorkReads
from raftdoc.statemachine.outcome import CollectionInfo, IdempotencyRecord, IdempotencyUsage, Outcome, StoredDocument
from raftdoc.statemachine.pieces import are_abandoned
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.resharding.reads import SplitReads
from raftdoc.statemachine.resharding.state import NOT_IN_SPLIT, SplitParticipation, SplitStage
from raftdoc.statemachine.shards.alignment import AlignmentReads
from raftdoc.statemachine.shards.bindings import (
    decode_binding,
    is_route_current,
    is_surely_absent,
    read_binding,
    report_binding,
)
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, Distribution, ShardRole, distribution_of
from raftdoc.statemachine.size_limit import SizeLimit, count_bytes
from raftdoc.statemachine.staging import TransactionLocks, state_format
from raftdoc.statemachine.transactions.open_transactions import OpenTransactions
from raftdoc.storage.engine import Engine, EngineSnapshot, UncachedKeys, find_uncached
from raftdoc.storage.keyspace import GroupKeys, prefix_stop


class DatabaseMachine:
    """A database group. The same entries produce the same bytes, however they are batched into `apply` calls."""

    def __init__(
        self,
        engine: Engine,
        keys: GroupKeys,
        *,
        request_bounds: IdempotencyLimits = DEFAULT_LIMITS,
        change_bounds: ChangeLogLimits = DEFAULT_CHANGE_BOUNDS,
        changes_max: int | None = None,
        effort_max: int = UNLIMITED_EFFORT,
    ) -> None:
        """Load the state from the engine. The bounds have to be the same on every replica.

        If `changes_max` is set, `apply` stops after the entry that reaches this many changed keys. `effort_max` limits
        the effort of one entry in `apply` (see `effort`). Entries that need more must go through `compute_next_entry`.

        Raises:
            StateCorrupt: a record cannot be read.
            FormatTooNew: the state was written by a newer version.
        """
        raise_recursion_limit()
        self._state = state = DatabaseState(engine, keys, request_bounds, change_bounds)
        self._applier = Applier(state, changes_max, effort_max)
        self.estimates = EstimateCache()
        self._on_fatal: Callable[[Fatal], None] | None = None
        self.summary = state.summary
        self.index_work = IndexWorkReads(state)
        self.alignment = AlignmentReads(state)
        self.splits = SplitReads(state)
        self.changes = ChangeLogReads(state)
        self.undo_log = state.undo_log

    @property
    def split_participation(self) -> SplitParticipation:
        """The group's role in the splits of its database."""
        return self._state.participation

    def set_fatal_handler(self, on_fatal: Callable[[Fatal], None]) -> None:
        """Set a callback that is invoked before `get` or `list_documents` raises for an undecodable record."""
        self._on_fatal = on_fatal

    @property
    def applied_index(self) -> Index:
        return self._state.progress.applied_index

    @property
    def log_time_ms(self) -> int:
        """The log time of the last applied entry."""
        return self._state.progress.log_time_ms

    @property
    def cluster_version(self) -> int:
        """The highest cluster version of a command applied so far."""
        return self._state.progress.feature_level

    @property
    def state_format(self) -> int:
        """The format version of the stored state. Nodes that do not support it cannot receive this state."""
        return state_format(self._state.progress.feature_level)

    @property
    def revision_offset(self) -> int:
        """The offset added to log indexes to form revisions.

        It increases when the end of the log is lost. See `commands.begin_epoch`.
        """
        return self._state.revisions_above

    @property
    def was_recreated_empty(self) -> bool:
        """Whether all replicas of the group were lost, and a recovery replaced it with an empty group."""
        return self._state.engine.get(self._state.keys.meta_key(RECREATED_META_NAME)) is not None

    @property
    def is_closed(self) -> bool:
        return self._state.is_closed

    def needs_sweep(self, time_ms: int) -> bool:
        """Return whether there is data to clean up at `time_ms`, so that an idle group should propose `sweep`."""
        state = self._state
        if state.dropped or state.retired_collections:
            return True
        if should_evict_records(state.participation, state.progress) and state.requests.has_eviction_backlog(
            state.progress, time_ms
        ):
            return True
        if state.closed is None and are_abandoned(state.engine, state.keys, time_ms):
            return True
        if state.hold is not None and state.hold.has_expired_period(time_ms):
            return True
        return state.log is not None and needs_trimming(state.log, state.progress, time_ms)

    def apply(self, entries: Sequence[Entry], effort_max: int = UNLIMITED_EFFORT) -> list[list[Outcome]]:
        """Apply the entries that follow applied_index, in one engine batch. Return the outcomes per applied entry.

        The call may stop early because of `changes_max` or APPLY_WORK_BYTES_MAX. Pass the remaining entries to the next
        call. `effort_max` lowers the machine's limit for this call.

        Raises:
            EngineBusy: nothing was written and nothing changed in memory. Call again later.
            EffortExceeded: nothing was changed. Call `compute_next_entry` with the first entry, then call again.
            FormatTooNew: this version does not support one of the commands.
            StateCorrupt: an entry is malformed.
        """
        return self._applier.apply(entries, effort_max) if entries else []

    def speculate_entry(self, entry: Entry) -> None:
        """Precompute the effect of the entry after applied_index, without changing any state.

        The entry may never be applied. If the next `apply` call starts with the same entry, it reuses the result.
        Raises the same errors as `apply`.
        """
        self._applier.prepare(entry)

    def compute_next_entry(self, entry: Entry) -> None:
        """Like `speculate_entry`, but with no effort limit, for a worker thread.

        Meanwhile other threads may only read.
        """
        self._applier.compute_next_entry(entry)

    def find_uncached_for_entries(self, entries: Iterable[Entry]) -> UncachedKeys | None:
        """Return the keys to prefetch before these entries are applied, or None."""
        state = self._state
        if not state.engine.misses.should_probe():
            return None
        return find_uncached(state.engine, list_keys_read_by(entries, state.keys, state.collections))

    def find_uncached_documents(self, collection: str, id_keys: Iterable[bytes]) -> UncachedKeys | None:
        """Return the keys to prefetch before `get` is called for these ids, or None."""
        engine = self._state.engine
        found = self._state.collections.get(collection) if engine.misses.should_probe() else None
        return None if found is None else find_uncached_documents(engine, found, id_keys)

    def command_weight(self, command: bytes) -> int:
        return estimate_weight(self._state, command)

    def estimate_apply_us(self, command: bytes) -> int:
        return estimate_bulk_effort(self._state, command)

    def get(self, collection: str, id_key: bytes, routes: Sequence[Route] = ()) -> StoredDocument | None:
        """Return a document, or None if the collection has no document with this id. For `routes`, see `Request`.

        Raises:
            NotFound: the collection does not exist, or the database is closed.
            Moved: the id belongs to another group of the database.
            IsView: the collection is a view.
        """
        state = self._state
        found = state.collections.get(collection)
        if state.service is not None and state.service.arriving and found is not None:
            state.service.check_readable(collection, found.options)
        value = None if found is None or state.closed is not None else state.engine.get(found.prefix + id_key)
        if value is not None:
            return self._decode_document(value)
        if state.service is not None:
            self._check_serves_document(state.service, found, id_key, routes)
        if state.collection(collection).is_view:
            raise IsView.for_name(collection)
        return None

    def distribution(self, collection: str) -> Distribution:
        found = self._state.collections.get(collection)
        return DEFAULT_DISTRIBUTION if found is None or self._state.service is None else distribution_of(found.options)

    def shard_key_of(self, collection: str) -> str | None:
        found = self._state.collections.get(collection)
        return None if found is None else found.shard_key

    def check_route(self, route: Route) -> Collection:
        """Return the collection of a route. Raise Moved unless this shard has it, as the route describes it."""
        service, found = self._state.service, self._state.collections.get(route.collection)
        if service is None or found is None or not is_route_current(route, service, found):
            raise self.distribution(route.collection).to_moved()
        service.check_readable(found.name, found.options)
        return found

    def read_bindings(self, route: Route) -> Route:
        """Return a copy of `route` in which each id has its encoded `Binding`, which names the document's shard.

        The ids must hash to this shard. Raise Moved if the route is outdated.
        """
        engine, keys, id_ = self._state.engine, self._state.keys, self.check_route(route).id
        report = self._build_binding_reporter()
        bindings = {id_key: report(read_binding(engine, keys, id_, id_key)) for id_key in route.bindings}
        return route._replace(bindings=bindings, collection_id=id_)

    def list_bindings(self, route: Route, after: bytes, count: int) -> dict[bytes, Any]:
        """Return up to `count` of this shard's encoded id-to-shard bindings, starting after the id key `after`."""
        prefix = self._state.keys.index_prefix(self.check_route(route).id, BINDINGS_ID)
        stored, report = (
            self._state.engine.scan(prefix + after + b"\0", prefix_stop(prefix)),
            self._build_binding_reporter(),
        )
        return {key[len(prefix) :]: report(decode_binding(value)) for key, value in islice(stored, count)}

    def list_bound_collections(self) -> list[Route]:
        """Return a route for each collection in which this shard stores any id-to-shard bindings."""
        bound = [each for each in self._state.collections.values() if each.bindings and each.bindings.binding_count]
        return [Route(each.name, distribution_of(each.options).shard_key or "", {}, each.id) for each in bound]

    def probe_ids(self, route: Route, id_keys: Sequence[bytes]) -> tuple[list[bool], int, int]:
        """Return whether each id's document is stored here, and the collection's local document and binding counts."""
        found = self.check_route(route)
        stored = self._state.engine.get_many([found.prefix + id_key for id_key in id_keys])
        return [each is not None for each in stored], found.document_count, (found.bindings or (0,))[0]

    @property
    def next_revision(self) -> int:
        """The revision that the first write of the next log entry will get."""
        state = self._state
        return make_revision(Index(self.applied_index + 1 + state.revisions_begin + state.revisions_above), 0)

    def _build_binding_reporter(self) -> Callable[[Binding | None], object]:
        level = self._state.progress.feature_level
        return partial(report_binding, home=self._state.keys.group, seen=self.next_revision, level=level)

    def look_up_outcome(self, key: str, fingerprint: bytes) -> Outcome | None:
        """Return what a command with this idempotency key would get without running, or None if it would run."""
        state = self._state
        return look_up_outcome(
            state.keys, state.engine.get, key, fingerprint, self.log_time_ms, self.request_horizon_ms
        )

    @property
    def is_serving(self) -> bool:
        """Whether the database is open, and no split has moved this group's documents away or is filling it."""
        state = self._state
        return state.closed is None and state.participation.stage not in (SplitStage.RETIRED, SplitStage.FILLING)

    def collection_id(self, collection: str) -> int | None:
        found = self._state.collections.get(collection)
        return None if found is None else found.id

    def last_change_index(self, collection: str, *, is_whole: bool) -> Index | None:
        """Return an index since which a collection, or its absence, has not changed.

        Return None if this group serves no documents, or with `is_whole`, if a split has moved some of them away.
        """
        state = self._state
        if not self.is_serving or (is_whole and state.participation.was_undivided):
            return None
        return state.changed_at.get(collection, state.others_changed_at)

    def is_view(self, collection: str) -> bool:
        found = self._state.collections.get(collection)
        return found is not None and found.is_view

    def has_collation(self, collection: str) -> bool | None:
        """Return whether a collection has a default collation, or None if the collection does not exist."""
        found = self._state.collections.get(collection)
        return None if found is None else found.has_collation

    def keeps_insertion_order(self, collection: str) -> bool | None:
        """Return whether a collection keeps its insertion order, or None if the collection does not exist."""
        found = self._state.collections.get(collection)
        return None if found is None else found.order is not None

    @property
    def is_plain(self) -> bool:
        """Whether the database is open, and is not affected by a shard, split or lock."""
        state = self._state
        is_whole = state.service is None and state.participation is NOT_IN_SPLIT
        return is_whole and state.closed is None and not self.has_locks

    def allows_query_fast_path(self, collection: str, taken_for: Distribution | None = None) -> bool:
        """Return whether a collection exists, and is not affected by a view, collation, split or lock.

        In a sharded database, `taken_for` is the distribution that the caller assumed when it chose this group.
        """
        found, role = self._state.collections.get(collection), self._state.service
        if found is None or found.has_collation or found.is_view:
            return False
        if role is None:
            return self.is_plain
        is_as_assumed = distribution_of(found.options) == taken_for and collection not in role.arriving
        return is_as_assumed and self.is_serving and not self.has_locks

    def look_up_unique(self, collection: str, filter: Mapping[str, JsonValue]) -> UniqueLookupResult | None:
        """Evaluate a filter in this group with a unique index lookup. Return None if it needs a full query."""
        state = self._state
        found = state.collections.get(collection)
        if found is None or found.has_collation or state.closed is not None:
            return None
        return look_up_unique(state.engine, found, filter)

    def find_key_holders(self, collection: str, keys: Iterable[tuple[str, bytes]]) -> list[bytes | None]:
        """For each (index name, value key), return the id key of a local document with that key, or None."""
        found = self._state.collections.get(collection)
        return [None if found is None else find_index_key_holder(self._state.engine, found, *key) for key in keys]

    def are_keys_free(
        self, collection: str, id_keys: Iterable[bytes], keys: Iterable[tuple[str, bytes]], known: Iterable[str]
    ) -> bool:
        """Return whether a collection exists, and none of its documents has one of the ids or unique keys.

        `keys` has (index name, value key) pairs for the unique indexes in `known`. If the collection has any other
        unique index, the result is False.
        """
        found, engine = self._state.collections.get(collection), self._state.engine
        if found is None or found.index_summary.rejecting_names.difference(known):
            return False
        if any(map(engine.get, map(found.prefix.__add__, id_keys))):
            return False
        return not any(starmap(partial(find_index_key_holder, engine, found), keys))

    def list_documents(
        self, collection: str, *, after: bytes | None = None, limit: int, bytes_max: int
    ) -> tuple[list[StoredDocument], bytes | None]:
        """Return documents in the order of their ids, beginning after the id key `after`.

        Return at most `limit` documents (at least 1), stopping after the one that reaches `bytes_max`. The second
        result is the id key to pass as `after` in order to continue, or None at the end of the collection.

        Raises:
            NotFound: the collection does not exist, or the database is closed.
        """
        prefix = self._document_prefix(collection)
        start = prefix if after is None else prefix + after + b"\x00"
        documents: list[StoredDocument] = []
        byte_count, last = 0, b""
        for key, value in self._state.engine.scan(start, prefix_stop(prefix)):
            if len(documents) >= limit or byte_count >= bytes_max:
                return documents, last[len(prefix) :]
            documents.append(self._decode_document(value))
            byte_count += len(value)
            last = key
        return documents, None

    def _decode_document(self, value: bytes) -> StoredDocument:
        try:
            return decode_stored_document(value)
        except Fatal as error:
            if self._on_fatal is not None:
                self._on_fatal(error)
            raise

    @property
    def shard_role(self) -> ShardRole | None:
        """This group's role in a sharded database, or None if the database is not sharded."""
        return self._state.service

    def open_reader(self, *, is_deferred: bool = False) -> DatabaseReader:
        """Return a snapshot of the current state for queries. The caller must close it.

        With `is_deferred`, the reader is cheaper to open, but is valid only until the next write. The caller must then
        close or `pin` the reader before the caller's next `await`.

        Raises:
            NotFound: the database is closed.
        """
        state = self._state
        state.check_serving()
        return DatabaseReader(
            state.engine,
            state.collections,
            service=state.service,
            estimates=self.estimates,
            time_ms=state.progress.log_time_ms,
            is_deferred=is_deferred,
        )

    @property
    def change_log(self) -> ChangeLog | None:
        """The settings and the first position of the change log, or None if the log is disabled."""
        return self._state.log

    @property
    def keeps_old_documents(self) -> bool:
        """Whether the change log is enabled, and records the old version of each document."""
        return self._state.log is not None and self._state.log.first_old is not None

    def open_draft(self) -> Draft:
        """Return a draft of the current state: a snapshot that accepts private, uncommitted writes.

        Raises:
            NotFound: the database is closed.
        """
        source, snapshot = self.draft_source()
        return source.create_draft(snapshot)

    def draft_source(self) -> tuple[DraftSource, EngineSnapshot]:
        """Return a source and a snapshot from which drafts of the current state can be created later.

        The caller must close the snapshot. Raises the same errors as `draft`.
        """
        return self._state.draft_source()

    def definitions_of(self, names: Iterable[str]) -> dict[str, object]:
        """Return the definitions of the named collections, for `DraftSource.has_definitions`.

        Raises the same errors as `draft`.
        """
        self._state.check_open()
        return {name: definition_of(self._state.collections.get(name)) for name in names}

    def synonym_collections_of(self, names: Iterable[str]) -> list[str]:
        """Return the collections from which the search indexes of the named collections take their synonyms."""
        collections = filter(None, map(self._state.collections.get, names))
        definitions = [index.definition for collection in collections for index in collection.indexes]
        return [name for each in definitions for name in synonym_sources(each).values()]

    def collections(self) -> list[CollectionInfo]:
        """Return all collections in the order of their names.

        Raises:
            NotFound: the database is closed.
        """
        state = self._state
        state.check_open()
        return [state.collections[name].info() for name in sorted(state.collections)]

    @property
    def document_bytes(self) -> int:
        """The size of all documents."""
        return self._state.summary.document_bytes

    @property
    def stored_bytes(self) -> int:
        """An estimate of the disk space of all documents and indexes, before compression."""
        return sum([collection.stored_bytes() for collection in self._state.collections.values()])

    @property
    def size_limit(self) -> SizeLimit:
        return self._state.size_limit

    @property
    def counted_bytes(self) -> int:
        """The size that counts towards the database's quota."""
        state = self._state
        return count_bytes(state.collections.values()) if state.counted_bytes is None else state.counted_bytes

    def find_constraints(self, name: str, shard_key: str | None = None) -> IndexSummary | None:
        """Return a collection's index summary, if only the indexed fields can cause a document to be rejected.

        The summary lists these fields in `covered_fields`. Return None if other fields also affect whether the
        collection accepts a document. The shard key counts as such a field, unless the caller passes it as `shard_key`.
        By passing it, the caller guarantees that the write does not change the shard key.
        """
        collection = self._state.collections.get(name)
        if collection is None or collection.rules is not None or collection.is_view or collection.is_capped:
            return None
        if collection.shard_key not in (None, shard_key) or "." in (shard_key or ""):
            return None
        summary = collection.index_summary
        return None if summary.covered_fields is None else summary

    def index_summary(self, name: str) -> IndexSummary:
        """Return the cached facts about a collection's index definitions, or NO_INDEXES if it does not exist."""
        collection = self._state.collections.get(name)
        return NO_INDEXES if collection is None else collection.index_summary

    def has_collection(self, name: str) -> bool:
        return name in self._state.collections

    def collection(self, name: str) -> CollectionInfo:
        """Return a collection.

        Raises:
            NotFound: the collection does not exist, or the database is closed.
        """
        return self._state.collection(name).info()

    def key_makers(self, collection: str) -> list[tuple[IndexDefinition, KeyMaker]]:
        """Return each index of a collection, with the `KeyMaker` that computes a document's keys in that index.

        The `KeyMaker` of a partial index may be used only by the code that applies log entries.
        """
        return [(index.definition, index.maker) for index in self._state.collections[collection].indexes]

    def indexes(self, collection: str) -> tuple[IndexDefinition, ...]:
        """Return the indexes of a collection in the order of their creation, also those that are not ready.

        Raises:
            NotFound: the collection does not exist, or the database is closed.
        """
        return self._state.collection(collection).index_summary.definitions

    def index_infos(self, collection: str) -> list[IndexInfo]:
        """Return the public description of each index. Raises the same errors as `indexes`."""
        return [index.info() for index in self._state.collection(collection).indexes]

    def largest_collection_weight(self) -> int:
        """Return the `weigh_collection` of the largest collection."""
        return self._state.summary.largest_collection_weight(self._state.collections)

    @property
    def claims(self) -> ClaimsView | None:
        """The claims that this shard stores, or None if no collection has claims or the database is closed."""
        state = self._state
        if not (names := state.summary.claiming) or self.is_closed or not state.service or not state.service.span:
            return None
        return ClaimsView(state.engine, state.collections, names, state.summary.failed_claiming, state.service.span.lo)

    @property
    def has_locks(self) -> bool:
        """Whether any cross-shard transaction holds locks in this group."""
        return self._state.progress.prepared_count > 0

    @property
    def transactions(self) -> OpenTransactions:
        """The cross-shard transactions that are open in this group."""
        state = self._state
        return OpenTransactions(state.engine, state.keys, state.progress, state.prepared)

    @property
    def prepared(self) -> Mapping[bytes, TransactionLocks]:
        """The locks of each prepared transaction. Apply never mutates this mapping, so the caller may keep it."""
        return self._state.prepared

    def list_undo_records(self, index: Index, count_max: int | None = None) -> list[UndoRecord]:
        """Return the old values that the log entries after `index` overwrote. Raise Compacted if they are gone."""
        if index >= self.applied_index:
            return []
        if self._state.service is None:
            raise Compacted(index, self.applied_index, "the node no longer has the snapshot")
        return self.undo_log.list_after(index, count_max)

    @property
    def idempotency_usage(self) -> IdempotencyUsage:
        return IdempotencyUsage(self._state.progress.request_count, self._state.progress.kept_bytes)

    @property
    def request_horizon_ms(self) -> int:
        """The latest timestamp of any UUIDv7 idempotency key that has been evicted."""
        return self._state.progress.request_horizon_ms

    def log_index_of_revision(self, revision: int) -> Index | None:
        """Return the log index of the entry that created a revision.

        Return None if the index is unknown, because the end of the log was lost both before and after that revision.
        """
        return log_index_of_revision(
            revision, self._state.revisions_begin, self._state.revisions_above, self.applied_index
        )

    def request_outcome(self, key: str) -> IdempotencyRecord | None:
        """Return the record of an idempotency key."""
        return self._state.requests.get(key)

    def digest(self) -> dict[str, str]:
        """Return the state digest by collection, and of `$requests` and `$meta`.

        Replicas at the same applied index have equal digests. The `digest` module can recompute them from the stored
        data.
        """
        return self._state.digest()

    def _document_prefix(self, name: str) -> bytes:
        collection = self._state.collection(name)
        if self._state.participation.was_undivided and not distribution_of(collection.options).is_whole:
            # Safety: otherwise a scan that started before the split would end here as if it had seen all documents.
            raise Resharded
        return collection.prefix

    def _check_serves_document(
        self, service: ShardRole, collection: Collection | None, id_key: bytes, routes: Sequence[Route]
    ) -> None:
        distribution = DEFAULT_DISTRIBUTION if collection is None else distribution_of(collection.options)
        if collection is not None and distribution.shard_key is not None:
            route = next((each for each in routes if each.collection == collection.name), None)
            if route is not None:
                self.check_route(route)
            stored = read_binding(self._state.engine, self._state.keys, collection.id, id_key)
            is_served = is_surely_absent(service, id_key, stored, route)
        else:
            is_served = service.serves_document(id_key, distribution)
        if not is_served:
            raise distribution.to_moved()
