"""The state digest: one hash per collection, which is equal on replicas at the same applied index.

The digest is the sum mod 2^128 of the xxh3 of every stored key-value pair (`staging.digest_of`), so it is independent
of order and can be updated with each write. The state machines maintain it incrementally, and `recompute_digest`
computes it from the stored data. A digest has these named parts, so a mismatch shows where the damage is:

    <collection>           the documents, with their count and size
    <collection>#<index>   the entries of an index, with their count
    <collection>#<index>$  the claims that a shard stores for a unique index, with their count
    <collection>#_id_$     the bindings that a shard stores for a collection with a shard key, with their count
    <collection>#          all indexes of the collection combined, in a database with very many (`fold_index_digests`)
    $requests              idempotency records, their responses, their eviction order, and archives
    $changes               the change log, while it is enabled
    $meta                  collection descriptors, the catalog's records, counters, open transactions
    #<number>              orphaned documents, whose collection id does not exist
    #<number>#<number>     orphaned index entries, whose index id does not exist

Dropped data is excluded from the digest, because it is unreadable and is being deleted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from xxhash import xxh3_128_intdigest

from raftdoc.document.names import truncate_name
from raftdoc.levels import Feature
from raftdoc.limits import NAME_LENGTH_MAX, SCAN_SLICE_BYTES
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.statemachine.capped.order import ENTRIES_PER_DOCUMENT, ORDER_INDEX_ID, ORDER_NAME
from raftdoc.statemachine.changes.retention import CHANGES_META_NAME, ChangeLog, parse_log
from raftdoc.statemachine.collection import (
    BINDINGS_ID,
    DOCUMENT_HEADER,
    Collection,
    format_documents_digest,
    parse_descriptor,
)
from raftdoc.statemachine.database_slice import (
    DROPPED_PREFIX,
    REPLACED_MARK,
    dropped_archive_name,
    dropped_documents_name,
    dropped_entries_name,
)
from raftdoc.statemachine.indexes.records import format_entries_digest
from raftdoc.statemachine.staging import DIGEST_MASK, STATE_META_NAME, MachineProgress, digest_of, encode_progress
from raftdoc.storage.engine import Engine, EngineSnapshot
from raftdoc.storage.keyspace import (
    COLLECTION_ID_BYTES,
    HEAD_BYTES,
    GroupKeys,
    KeyKind,
    parse_archive_layout,
    parse_change_position,
    parse_head,
    prefix_stop,
)

REQUESTS_DIGEST_NAME = "$requests"
CHANGES_DIGEST_NAME = "$changes"
META_DIGEST_NAME = "$meta"
DIGEST_NAMES_MAX = 20_000
"""Above this many names, the digest is folded. It must fit in one frame, a name and its value can take 300 bytes, and a
database can have 640,000 indexes.
"""


def machine_digest(progress: MachineProgress, keys: GroupKeys, collections: dict[str, str]) -> dict[str, str]:
    """Assemble a state machine's full digest from its incrementally maintained sums."""
    state = digest_of(keys.meta_key(STATE_META_NAME), encode_progress(progress))
    if len(collections) > DIGEST_NAMES_MAX and progress.feature_level >= Feature.FOLDED_DIGESTS:
        collections = fold_index_digests(collections)
    return {
        **collections,
        REQUESTS_DIGEST_NAME: _format_with_count(progress.request_digest, progress.request_count),
        META_DIGEST_NAME: f"{(progress.meta_digest + state) & DIGEST_MASK:032x}",
    }


def collection_digest(collection: Collection) -> dict[str, str]:
    """Return the incrementally maintained digests of a collection's documents and indexes."""
    name = collection.name
    digest = {digest_name(name): collection.format_digest()}
    if collection.order is not None:
        entry_count = ENTRIES_PER_DOCUMENT * collection.document_count
        digest[index_digest_name(name, ORDER_NAME)] = format_entries_digest(collection.order.digest, entry_count)
    if (bindings := collection.bindings) is not None:
        digest[claims_digest_name(name, ID_INDEX_NAME)] = format_entries_digest(bindings.digest, bindings.binding_count)
    for index in collection.indexes:
        if index.definition.state != "failed":
            digest[index_digest_name(name, index.definition.name)] = index.format_digest()
        if index.claims is not None:
            text = format_entries_digest(index.claims.digest, index.claims.count)
            digest[claims_digest_name(name, index.definition.name)] = text
    return digest


def collection_ranges(collection: Collection) -> list[tuple[bytes, bytes]]:
    """Return the key ranges of a collection's documents and of all its index entries."""
    keys = _keys_of(collection)
    entries = keys.index_prefix(collection.id, 0)[: HEAD_BYTES + COLLECTION_ID_BYTES]
    return [keys.document_range(collection.id), (entries, prefix_stop(entries))]


def _keys_of(collection: Collection) -> GroupKeys:
    head = parse_head(collection.prefix)
    return GroupKeys(head.group, head.incarnation)


class VerifiedCollection(NamedTuple):
    digest: dict[str, str]
    """The digest of the stored data, under the names of `collection_digest`."""
    damaged: list[str]
    """The names under which that digest differs from the maintained one."""
    document_count: int
    entry_counts: dict[str, int]
    """The number of stored entries, by index name."""


def verify_collection(snapshot: EngineSnapshot, collection: Collection) -> Iterator[VerifiedCollection | None]:
    """Recompute a collection's digests. Yield None at points where the caller may pause, and finally the result."""
    builder = DigestBuilder(_keys_of(collection))
    builder.add_names(collection)
    for start, stop in collection_ranges(collection):
        for keys, values in snapshot.batches(start, stop, SCAN_SLICE_BYTES):
            for key, value in zip(keys, values, strict=True):
                builder.add(key, value)
            yield None
    maintained, recomputed = collection_digest(collection), builder.result()
    # This leaves out the entries of dropped indexes, which are still being deleted.
    digest = {name: recomputed[name] for name in maintained}
    entry_counts = {
        each.definition.name: builder.entry_count(collection, each.definition.id) for each in collection.indexes
    }
    damaged = find_differing_names(digest, maintained)
    yield VerifiedCollection(digest, damaged, builder.document_count(collection), entry_counts)


def fold_index_digests(digest: dict[str, str]) -> dict[str, str]:
    """Return the digest with all indexes of each collection combined under one name."""
    kept, sums = dict[str, str](), dict[str, int]()
    for name, text in digest.items():
        collection, _, index = name.partition("#")
        if collection and index:
            sums[collection] = sums.get(collection, 0) + xxh3_128_intdigest(f"{index}={text}".encode())
        else:
            kept[name] = text
    return kept | {f"{name}#": f"{total & DIGEST_MASK:032x}" for name, total in sums.items()}


def format_changes_digest(digest: int) -> str:
    """Format the change log's digest as the string that replicas compare."""
    return f"{digest & DIGEST_MASK:032x}"


def recompute_digest(engine: Engine | EngineSnapshot, keys: GroupKeys) -> dict[str, str]:
    """Return the digest of the stored data. This reads everything: call it in a thread, on a snapshot."""
    digest = DigestBuilder(keys)
    for key, value in engine.scan(*keys.range()):
        digest.add(key, value)
    return digest.result()


def digest_name(name: str) -> str:
    """Return the digest key for a collection or index name. The key is short and contains no `#`."""
    if len(name.encode()) <= NAME_LENGTH_MAX and "#" not in name and "$" not in name:
        return name
    return f"{truncate_name(name, NAME_LENGTH_MAX // 2).replace('#', '_')}${xxh3_128_intdigest(name.encode()):032x}"


def index_digest_name(collection: str, index: str) -> str:
    """Return the name of an index in the digest. No collection can have such a name."""
    return f"{digest_name(collection)}#{digest_name(index)}"


def claims_digest_name(collection: str, index: str) -> str:
    return f"{index_digest_name(collection, index)}$"


def find_differing_names(left: dict[str, str], right: dict[str, str]) -> list[str]:
    """Return the names under which two digests differ, sorted. One of them may be `fold_index_digests`."""
    if any(name.endswith("#") for name in (*left, *right)):
        left, right = fold_index_digests(left), fold_index_digests(right)
    return sorted(name for name in left.keys() | right.keys() if left.get(name) != right.get(name))


class DigestBuilder:
    """Computes the digest of stored data one key-value pair at a time, while a state is read or received.

    Call `add` with every pair of the incarnation, in key order. Collections then come before their documents, and
    documents before index entries. Each pair takes about 0.6 us.
    """

    __slots__ = (
        "_changes",
        "_documents",
        "_dropped",
        "_dropped_prefix",
        "_entries",
        "_has_progress",
        "_index_names",
        "_keys",
        "_log",
        "_meta",
        "_names",
        "_requests",
    )

    def __init__(self, keys: GroupKeys) -> None:
        self._keys = keys
        self._dropped_prefix = keys.meta_key(DROPPED_PREFIX)
        self._names: dict[int, str] = {}
        self._index_names: dict[tuple[int, int], str] = {}
        self._dropped: set[str] = set()
        self._documents: dict[int, tuple[int, int, int]] = {}
        """By collection id: the sum of the document hashes, the document count, and their total size."""
        self._entries: dict[tuple[int, int], tuple[int, int]] = {}
        """By (collection id, index id): the sum of the entry hashes, and the entry count."""
        self._log: ChangeLog | None = None
        self._changes = 0
        self._requests = (0, 0)
        self._meta = 0
        self._has_progress = False

    def add(self, key: bytes, value: bytes) -> None:
        """Add the next pair.

        Raises:
            StateCorrupt: the descriptor of a collection cannot be read.
        """
        kind = key[HEAD_BYTES - 1]
        if kind == KeyKind.DOCUMENT:
            self._add_document(key, value)
        elif kind == KeyKind.INDEX:
            self._add_entry(key, value)
        elif kind in (KeyKind.CHANGE, KeyKind.VERSION):
            if self._log is not None and parse_change_position(key) > self._log.first:
                self._changes += digest_of(key, value)
        elif kind == KeyKind.META:
            self._add_meta(key, value)
        elif kind == KeyKind.COLLECTION:
            self.add_names(parse_descriptor(self._keys, key, value))
            self._meta += digest_of(key, value)
        elif KeyKind.PREPARED <= kind <= KeyKind.ENDED:
            self._meta += digest_of(key, value)
        elif kind >= KeyKind.DEDUP and not (kind == KeyKind.ARCHIVE and self._is_in_dropped_archive(key)):
            digest, count = self._requests
            self._requests = digest + digest_of(key, value), count + (kind == KeyKind.DEDUP)

    def result(self) -> dict[str, str]:
        """Return the digest of all added pairs."""
        sums = {**dict.fromkeys(self._names, (0, 0, 0)), **self._documents}
        documents = {self._names.get(id_, f"#{id_}"): format_documents_digest(*parts) for id_, parts in sums.items()}
        totals = {**dict.fromkeys(self._index_names, (0, 0)), **self._entries}
        entries = {
            self._index_names.get(ids, f"#{ids[0]}#{ids[1]}"): format_entries_digest(*parts)
            for ids, parts in totals.items()
        }
        meta = self._meta
        if not self._has_progress:
            meta += digest_of(self._keys.meta_key(STATE_META_NAME), encode_progress(MachineProgress()))
        changes = {} if self._log is None else {CHANGES_DIGEST_NAME: format_changes_digest(self._changes)}
        return {
            **documents,
            **entries,
            **changes,
            REQUESTS_DIGEST_NAME: _format_with_count(*self._requests),
            META_DIGEST_NAME: f"{meta & DIGEST_MASK:032x}",
        }

    def document_count(self, collection: Collection) -> int:
        return self._documents.get(collection.id, (0, 0, 0))[1]

    def entry_count(self, collection: Collection, index_id: int) -> int:
        return self._entries.get((collection.id, index_id), (0, 0))[1]

    def _is_in_dropped_archive(self, key: bytes) -> bool:
        return dropped_archive_name(parse_archive_layout(key)) in self._dropped

    def _add_document(self, key: bytes, value: bytes) -> None:
        collection_id = int.from_bytes(key[HEAD_BYTES : HEAD_BYTES + COLLECTION_ID_BYTES], "big")
        if dropped_documents_name(collection_id) not in self._dropped:
            digest, count, size = self._documents.get(collection_id, (0, 0, 0))
            size += len(value) - DOCUMENT_HEADER.size
            self._documents[collection_id] = (digest + digest_of(key, value)) & DIGEST_MASK, count + 1, size

    def _add_entry(self, key: bytes, value: bytes) -> None:
        ids = self._keys.index_ids(key)
        if dropped_entries_name(*ids) not in self._dropped:
            digest, count = self._entries.get(ids, (0, 0))
            self._entries[ids] = (digest + digest_of(key, value)) & DIGEST_MASK, count + 1

    def add_names(self, collection: Collection) -> None:
        """Record the names of a collection and its indexes. `add` does this for each descriptor."""
        self._names[collection.id] = digest_name(collection.name)
        if collection.order is not None:
            self._index_names[collection.id, ORDER_INDEX_ID] = index_digest_name(collection.name, ORDER_NAME)
        if collection.bindings is not None:
            self._index_names[collection.id, BINDINGS_ID] = claims_digest_name(collection.name, ID_INDEX_NAME)
        for index in collection.indexes:
            if index.definition.state != "failed":
                name = index_digest_name(collection.name, index.definition.name)
                self._index_names[collection.id, index.definition.id] = name
            if index.claims is not None:
                name = claims_digest_name(collection.name, index.definition.name)
                self._index_names[collection.id, index.claims_id] = name

    def _add_meta(self, key: bytes, value: bytes) -> None:
        self._meta += digest_of(key, value)
        if key.startswith(self._dropped_prefix):
            self._dropped.add(key[len(self._keys.meta_key("")) :].decode().partition(REPLACED_MARK)[0])
        elif key == self._keys.meta_key(STATE_META_NAME):
            self._has_progress = True
        elif key == self._keys.meta_key(CHANGES_META_NAME):
            self._log = parse_log(self._keys, value)


def _format_with_count(digest: int, count: int) -> str:
    return f"{digest & DIGEST_MASK:032x}/{count}"
