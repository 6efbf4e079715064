"""A snapshot of one database for queries: the DocumentReader of each collection, over one engine snapshot.

    reader = DatabaseReader(engine, collections)        # machine.reader()
    orders = reader.collection("orders")
    ...
    reader.close()

The snapshot does not change while entries are applied. Its descriptors and totals stay the same, because apply replaces
a changed collection with a new object.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import repeat
from operator import itemgetter
from typing import Final

import orjson

from raftdoc.document import JsonValue
from raftdoc.errors import IsView, NotFound, OnePartOnly
from raftdoc.limits import KIB, SCAN_SLICE_BYTES
from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.reader import IndexEntry
from raftdoc.query.reads.by_index import IndexedJoinFinder
from raftdoc.query.search_indexes.columns import ColumnsView
from raftdoc.query.search_indexes.view import SearchIndexProgress, SearchIndexView
from raftdoc.query.validation.rules import CollectionRules
from raftdoc.statemachine.capped.order import OrderIndexReader
from raftdoc.statemachine.checksum import Checksum
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, decode_stored_document, revision_of
from raftdoc.statemachine.digest import VerifiedCollection, collection_ranges, verify_collection
from raftdoc.statemachine.disk_reads import find_uncached_documents
from raftdoc.statemachine.indexes.estimate import EstimateCache
from raftdoc.statemachine.indexes.holders import find_index_key_holder
from raftdoc.statemachine.indexes.reads import IndexView, get_entries, parse_entries, parse_id_keys, read_stored_entries
from raftdoc.statemachine.indexes.records import CollectionIndex, IndexInfo
from raftdoc.statemachine.outcome import CollectionInfo, StoredDocument
from raftdoc.statemachine.resharding.inventory import encode_inventory
from raftdoc.statemachine.shards.service import LOG_SETTINGS, Distribution, ShardRole, distribution_of
from raftdoc.storage.engine import Engine, EngineSnapshot, KeyRanges, UncachedKeys
from raftdoc.storage.keyspace import prefix_stop
from raftdoc.storage.overlay import BorrowedSnapshot, OverlaidSnapshot

_BODY_OFFSET: Final = DOCUMENT_HEADER.size
_LOOKUPS_BEFORE_RESCAN: Final = 64
"""After this many point lookups, `iter_versions` tries a scan again."""
DOCUMENTS_PER_YIELD: Final = 64
FETCHED_DOCUMENTS_MAX: Final = 32
FETCHED_BYTES_MAX: Final = 128 * KIB
"""The limits of one batch of `get_first`. A larger batch is no faster for each document."""


@lru_cache(4096)
def collection_epoch(id: int, created_ms: int) -> int:
    """Return a non-zero number that distinguishes a collection from others that have had the same name."""
    # Include the creation time, because an earlier database with this name used the same collection ids. All shards get
    # both values from the primary shard.
    return zlib.crc32(b"%d/%d" % (id, created_ms)) or 1


class DatabaseReader:
    """Reads all collections of one database. The code that created the reader must close it."""

    __slots__ = ("_collections", "_engine", "_estimates", "_service", "_snapshot", "_time_ms", "joins_own_part")

    def __init__(
        self,
        engine: Engine,
        collections: Mapping[str, Collection],
        snapshot: EngineSnapshot | None = None,
        *,
        service: ShardRole | None = None,
        estimates: EstimateCache | None = None,
        time_ms: int = 0,
        is_deferred: bool = False,
    ) -> None:
        """Create a reader for the current state, or for `snapshot` if given.

        Estimates always come from the engine. `service` is the group's role in a sharded database, and
        `time_ms` is the log time of the state. For `is_deferred`, see `DatabaseMachine.open_reader`.
        """
        self._engine = engine
        self._snapshot = snapshot or engine.snapshot(is_deferred=is_deferred)
        self._collections = collections if is_deferred else dict(collections)
        self._service = service
        self._time_ms = time_ms
        self._estimates = estimates
        self.joins_own_part = False
        """Lets joins take a shard's part of a collection for all of it. Whoever sets this checks their result."""

    def collection(
        self, name: str, row_filter: Filter | None = None, *, taken_for: Distribution | None = None
    ) -> CollectionReader:
        """Return a reader for a collection. With `row_filter`, it shows only the matching documents.

        `taken_for` is the distribution that the caller assumed when it chose this group.

        Raises:
            NotFound: the collection does not exist.
            Moved: this group has no part of the collection, or the distribution is not the assumed one.
            IsView: the collection is a view.
        """
        collection = self._collections.get(name)
        if collection is None:
            raise NotFound("collection", name)
        if collection.is_view:
            raise IsView.for_name(name)
        if self._service is not None:
            distribution = distribution_of(collection.options)
            if distribution.is_whole != (self._service.span is None) or distribution != (taken_for or distribution):
                raise distribution.to_moved()
        return CollectionReader(self._engine, self._snapshot, collection, row_filter, self._estimates, self._time_ms)

    def check_readable(self, name: str) -> None:
        """See `ShardRole.check_readable`."""
        if self._service is not None and (collection := self._collections.get(name)) is not None:
            self._service.check_readable(name, collection.options)

    def distribution_of(self, name: str) -> Distribution | None:
        """Return how a collection is distributed, or None if it is missing or has not reached all shards yet."""
        found = self._collections.get(name)
        is_arriving = self._service is not None and name in self._service.arriving
        return None if found is None or is_arriving else distribution_of(found.options)

    @property
    def is_settled(self) -> bool:
        """Whether all shards of the database are aligned with this primary shard's collections."""
        # Ignore the change log settings: a shard with a full disk cannot accept them, and backups must continue.
        return self._service is None or self._service.unsettled.keys() <= {LOG_SETTINGS}

    def borrow_snapshot(self) -> EngineSnapshot:
        """Return the snapshot wrapped so that closing it has no effect. It stays open as long as this reader."""
        return BorrowedSnapshot(self._snapshot, lambda: None)

    def local_collection(self, name: str) -> CollectionReader:
        """Return a reader for this group's part of an existing collection, without distribution checks."""
        return CollectionReader(self._engine, self._snapshot, self._collections[name])

    def collections(self) -> list[CollectionInfo]:
        """Return all collections in the order of their names."""
        return [self._collections[name].info() for name in sorted(self._collections)]

    def encode_inventory(self) -> bytes:
        """Return all collections with their indexes. See `resharding.inventory`."""
        return encode_inventory(self._collections)

    def documents(self, collection: str) -> Iterable[dict[str, JsonValue]]:
        """Iterate over a collection in its natural order. A collection that does not exist is empty.

        Raises:
            OnePartOnly: not all of its documents are in this group.
        """
        found = self._collections.get(collection)
        if found is not None and found.is_view:
            raise IsView.for_name(collection)
        if not self._has_all_documents(collection):
            raise OnePartOnly(f"a join needs documents of {collection} from other shards")
        if found is None:
            return iter(())
        if found.order is not None:
            inserts = OrderIndexReader(found.order, self._engine, self._snapshot).scan(None, reverse=False)
            stored = (self._snapshot.get(found.prefix + id_key) for _, id_key in inserts)
            return (orjson.loads(value[_BODY_OFFSET:]) for value in filter(None, stored))
        # Use a separate scan, because the caller reads another collection at the same time.
        return (
            orjson.loads(value[_BODY_OFFSET:])
            for _, value in self._snapshot.scan(found.prefix, prefix_stop(found.prefix))
        )

    def get_finder(self, collection: str, row_filter: Filter | None = None) -> IndexedJoinFinder | None:
        """Return an index-based document finder for a join, or None if the collection is missing or sharded."""
        is_here = collection in self._collections and self._has_all_documents(collection)
        return IndexedJoinFinder(self.collection(collection, row_filter)) if is_here else None

    def _has_all_documents(self, collection: str) -> bool:
        if self._service is None:
            return True
        distribution = self.distribution_of(collection)
        if distribution is None or distribution.is_whole != (self._service.span is None):
            return False
        return distribution.is_whole or self.joins_own_part

    def collection_ids(self) -> dict[str, int]:
        return {name: collection.id for name, collection in self._collections.items()}

    def iter_after(self, collection: str, id_key: bytes) -> Iterator[tuple[bytes, StoredDocument]]:
        """Yield the (id key, document) pairs of an existing collection in order, after `id_key`."""
        prefix = self._collections[collection].prefix
        # No id key is a prefix of another.
        start = prefix + id_key + b"\0" if id_key else prefix
        for key, value in self._snapshot.scan(start, prefix_stop(prefix)):
            yield key[len(prefix) :], decode_stored_document(value)

    def insertion_order_of(self, collection: str, id_key: bytes) -> int:
        """Return a stored document's insertion sequence number, or 0 if its collection keeps no order."""
        order = self._collections[collection].order
        return 0 if order is None else order.sequence_number_of(self._snapshot, id_key)

    def find_key_holders(self, collection: str, keys: Iterable[tuple[str, bytes]]) -> list[bytes | None]:
        """For each (index name, value key), return the id key of a document with that key, or None."""
        found = self._collections.get(collection)
        return [None if found is None else find_index_key_holder(self._snapshot, found, *key) for key in keys]

    def has_collection(self, name: str) -> bool:
        return name in self._collections

    def verify_collection(self, name: str) -> Iterator[VerifiedCollection | None]:
        """See `digest.verify_collection`."""
        return verify_collection(self._snapshot, self._collections[name])

    def prepare_compaction(self, name: str) -> Callable[[], int]:
        """Return a function that runs `Engine.compact` on a collection. It may be called after the reader is closed."""
        return partial(self._engine.compact, collection_ranges(self._collections[name]))

    def compute_checksums(self) -> Generator[dict[str, str] | None, None, None]:
        """Yield None at points where the caller may pause, and finally the checksum of each collection."""
        found = {}
        for name, collection in self._collections.items():
            checksum, prefix, pause_at_bytes = Checksum(), collection.prefix, SCAN_SLICE_BYTES
            for _, value in self._snapshot.scan(prefix, prefix_stop(prefix)):
                checksum.add(value[_BODY_OFFSET:])
                if checksum.count % DOCUMENTS_PER_YIELD == 0 or checksum.byte_count >= pause_at_bytes:
                    pause_at_bytes = checksum.byte_count + SCAN_SLICE_BYTES
                    yield None
            found[name] = str(checksum)
            yield None
        yield found

    def pin(self) -> None:
        """Make a reader that was opened with `is_deferred` safe to use after later writes."""
        self._snapshot.pin()
        self._collections = dict(self._collections)

    def close(self) -> None:
        self._snapshot.close()


class CollectionReader:
    """See `query.reader.DocumentReader`."""

    __slots__ = (
        "_collection",
        "_engine",
        "_estimates",
        "_fetched_mean_bytes",
        "_positions",
        "_snapshot",
        "_time_ms",
        "document_bytes",
        "document_count",
        "epoch",
        "has_collation",
        "indexes",
        "insertion_order",
        "row_filter",
    )

    def __init__(
        self,
        engine: Engine,
        snapshot: EngineSnapshot,
        collection: Collection,
        row_filter: Filter | None = None,
        estimates: EstimateCache | None = None,
        time_ms: int = 0,
    ) -> None:
        self._time_ms = time_ms
        self._engine = engine
        self._snapshot = snapshot
        self._collection = collection
        self._estimates = estimates
        self._fetched_mean_bytes = 0
        self.row_filter = row_filter
        self.insertion_order = (
            None if collection.order is None else OrderIndexReader(collection.order, engine, snapshot)
        )
        self.document_count, self.document_bytes = collection.document_count, collection.document_bytes
        self.has_collation = collection.has_collation
        # A draft's uncommitted writes may create the collection again for each page, so there is no stable epoch.
        is_provisional = isinstance(snapshot, OverlaidSnapshot) and snapshot.is_provisional
        self.epoch = 0 if is_provisional else collection_epoch(collection.id, collection.created_ms)
        summary = collection.index_summary
        self.indexes, self._positions = summary.usable, summary.positions

    @property
    def version(self) -> tuple[int, int, int]:
        return self._collection.id, self._collection.digest, self._time_ms

    @property
    def rules(self) -> CollectionRules | None:
        return self._collection.rules

    def index_infos(self) -> list[IndexInfo]:
        """Return the public description of each index, ready or not."""
        return [index.info() for index in self._collection.indexes]

    def search_index_view(self, index: IndexDefinition) -> SearchIndexView:
        notes = self._collection.derived
        assert notes is not None, index.name
        return SearchIndexView(notes.indexes[index.id], notes.mark, self._uncommitted_id_keys())

    def columns_view(self) -> ColumnsView:
        return ColumnsView(*self._collection.columns, self._uncommitted_id_keys())

    def _uncommitted_id_keys(self) -> list[bytes]:
        prefix, snapshot = self._collection.prefix, self._snapshot
        written = snapshot.changed_keys(prefix, prefix_stop(prefix)) if isinstance(snapshot, OverlaidSnapshot) else ()
        return [key[len(prefix) :] for key in written]

    def search_index_infos(self) -> dict[int, SearchIndexProgress]:
        """Return this node's progress on each search index, by index id."""
        notes = self._collection.derived
        return {} if notes is None else notes.index_infos(self.document_count)

    def iter_versions(self, id_keys: Iterable[bytes]) -> Iterator[tuple[bytes, int, bytes | None]]:
        """Yield (id key, revision, body) for ascending ids. The body is None if there is no such document.

        Consecutive documents are read with a scan, because a scan step is three times as fast as a lookup. The first
        is looked up, because a seek is slower than that, and it may be the only one.
        """
        prefix, snapshot, stop = self._collection.prefix, self._snapshot, prefix_stop(self._collection.prefix)
        following: Iterator[tuple[bytes, bytes]] = iter(())
        for number, id_key in enumerate(id_keys):
            key = prefix + id_key
            found = next(following, None)
            if found is None and number % _LOOKUPS_BEFORE_RESCAN == 1:
                found = next(following := snapshot.scan(key, stop), None)
            if found is not None and found[0] == key:
                value: bytes | None = found[1]
            else:
                following, value = iter(()), snapshot.get(key)
            yield id_key, revision_of(value), None if value is None else value[_BODY_OFFSET:]

    def revisions(self) -> Iterator[tuple[bytes, int]]:
        """Yield (id key, revision) of all documents, in order."""
        length = len(self._collection.prefix)
        return ((key[length:], revision_of(value)) for key, value in self._snapshot.scan(*self._key_range(b"", None)))

    def get(self, id_key: bytes) -> bytes | None:
        value = self._snapshot.get(self._collection.prefix + id_key)
        return None if value is None else value[_BODY_OFFSET:]

    def get_first(self, id_keys: Sequence[bytes]) -> list[bytes | None]:
        prefix = self._collection.prefix
        if len(id_keys) == 1:
            value = self._snapshot.get(prefix + id_keys[0])
            return [value and value[_BODY_OFFSET:]]
        # Sizes are known only after the read, so go by the collection's mean and by the last batch.
        mean_bytes = max(self.document_bytes // (self.document_count or 1), self._fetched_mean_bytes, 1)
        count = min(FETCHED_DOCUMENTS_MAX, 1 + FETCHED_BYTES_MAX // mean_bytes)
        values = self._snapshot.get_many([prefix + id_key for id_key in id_keys[:count]])
        self._fetched_mean_bytes = sum(map(len, filter(None, values))) // len(values)
        return [value and value[_BODY_OFFSET:] for value in values]

    def find_uncached(self, id_keys: Iterable[bytes]) -> UncachedKeys | None:
        engine = self._engine
        return find_uncached_documents(engine, self._collection, id_keys) if engine.misses.should_probe() else None

    def scan(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        first, end = self._key_range(start, stop)
        length = len(self._collection.prefix)
        for key, value in self._snapshot.scan(first, end, reverse=reverse):
            yield key[length:], value[_BODY_OFFSET:]

    def iter_batches(
        self, bytes_min: int, start: bytes = b"", stop: bytes | None = None
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        id_of, body_of = itemgetter(slice(len(self._collection.prefix), None)), itemgetter(slice(_BODY_OFFSET, None))
        for keys, values in self._snapshot.batches(*self._key_range(start, stop), bytes_min):
            yield list(map(id_of, keys)), list(map(body_of, values))

    def read_keys(self, index: IndexDefinition | None, start: bytes, stop: bytes | None, count: int) -> list[bytes]:
        first, end = self._key_range(start, stop, index)
        return [
            *map(bytes.removeprefix, self._snapshot.keys(first, end, count), repeat(first[: len(first) - len(start)]))
        ]

    def sample_entries(self, index: IndexDefinition, count: int) -> list[IndexEntry]:
        """Return the first `count` entries of an index, even if queries may not use it (a hidden index)."""
        stored = self._collection.find_index_by_id(index.id)
        assert stored is not None, index.name
        return parse_entries(stored, self._snapshot.read_ranges(stored.prefix, [(b"", None)], count, False)[0])

    def read_entries(
        self, index: IndexDefinition, ranges: KeyRanges, count: int, after: tuple[bytes, bytes] | None, reverse: bool
    ) -> tuple[list[IndexEntry], int]:
        stored = self._get_stored(index)
        pairs, finished_count = read_stored_entries(stored, self._snapshot, ranges, count, after, reverse)
        return parse_entries(stored, pairs), finished_count

    def read_id_keys(
        self, index: IndexDefinition, ranges: KeyRanges, count: int, reverse: bool
    ) -> tuple[list[bytes], int, bytes]:
        prefix = self._get_stored(index).prefix
        pairs, finished_count = self._snapshot.read_ranges(prefix, ranges, count, reverse)
        return parse_id_keys(index, len(prefix), pairs), finished_count, pairs[-1][0][len(prefix) :] if pairs else b""

    def get_entries(self, index: IndexDefinition, ranges: KeyRanges) -> list[IndexEntry]:
        return get_entries(self._get_stored(index), self._snapshot, ranges)

    def read_first_entries(
        self, index: IndexDefinition, bounds: tuple[bytes, bytes | None], field_count: int, count: int
    ) -> list[IndexEntry]:
        return IndexView(self._get_stored(index)).read_first_entries(self._snapshot, bounds, field_count, count)

    def estimate(self, index: IndexDefinition | None, start: bytes, stop: bytes | None) -> int:
        if self._estimates is None or (not start and stop is None):
            return self._estimate(index, start, stop)
        return self._estimates.get_or_compute(
            self._snapshot, *self._key_range(start, stop, index), partial(self._estimate, index, start, stop)
        )

    def _estimate(self, index: IndexDefinition | None, start: bytes, stop: bytes | None) -> int:
        if index is not None:
            return IndexView(self._get_stored(index)).estimate_count(self._engine, start, stop)
        if not start and stop is None:
            return self.document_count
        first, end = self._key_range(start, stop)
        return min(self._engine.approximate_count(first, end), self.document_count)

    def _get_stored(self, index: IndexDefinition) -> CollectionIndex:
        return self._collection.indexes[self._positions[index.id]]

    def _key_range(self, start: bytes, stop: bytes | None, index: IndexDefinition | None = None) -> tuple[bytes, bytes]:
        prefix = self._collection.prefix if index is None else self._get_stored(index).prefix
        return prefix + start, prefix_stop(prefix) if stop is None else prefix + stop
