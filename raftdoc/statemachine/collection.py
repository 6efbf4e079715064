"""One collection: its descriptor (COLLECTION), its totals (DIGEST), and the header of a stored document.

descriptor    msgpack [id, created ms, options], and with indexes [..., next index id, [record of each index]],
              followed by its watch and its `redistributed_ms` if they are set
totals        documents, bytes, digest; those of its order or its bindings, if any; then those of each index
"""

from __future__ import annotations

import struct
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.errors import FormatTooNew, InvalidRequest, StateCorrupt
from raftdoc.ids import GroupId, Incarnation
from raftdoc.primitives.records import Record, factory
from raftdoc.query.collections.options import keeps_insertion_order
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.query.search_indexes.columns import ColumnChangeTracker
from raftdoc.query.validation.rules import CollectionRules, validation_rules_of
from raftdoc.statemachine.capped.order import ORDER_INDEX_ID, ORDER_TOTALS, OrderIndex
from raftdoc.statemachine.claims.table import CLAIMS_BIT
from raftdoc.statemachine.indexes.records import FIRST_INDEX_ID, CollectionIndex, decode_index, load_totals
from raftdoc.statemachine.indexes.search_changes import SearchIndexTracker
from raftdoc.statemachine.indexes.summary import NO_INDEXES, IndexSummary
from raftdoc.statemachine.outcome import CollectionInfo, StoredDocument
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, digest_of
from raftdoc.storage.engine import Engine, EngineSnapshot
from raftdoc.storage.keyspace import GroupKeys, KeyKind

TYPICAL_ENTRY_BYTES: Final = 64
"""The typical size of an index entry, or of a document's key and header. Used for estimates, because only their count
is tracked.
"""
DOCUMENT_HEADER: Final = struct.Struct(">QQB")
"""The revision, the log time of the write in ms, and the format of the body."""
DOCUMENT_FORMAT: Final = 1
"""The body is normalised JSON."""

_DEFINITION_OF: Final = attrgetter("definition")
_TOTALS = struct.Struct(f">QQ{DIGEST_BYTES}s")
_BINDING_TOTALS = struct.Struct(f">Q{DIGEST_BYTES}s")


BINDINGS_ID: Final = CLAIMS_BIT
"""Takes the place of an index id in the keys of a collection's bindings."""


class BindingTotals(NamedTuple):
    """The number and the digest of the bindings that a shard stores for a collection: see `shards.bindings`."""

    binding_count: int = 0
    digest: int = 0


class Collection(Record):
    name: str
    id: int
    created_ms: int
    options: bytes
    """The options, as JSON with sorted keys."""
    prefix: bytes
    """The prefix of its documents' keys."""
    document_count: int = 0
    document_bytes: int = 0
    """The total size of the document bodies."""
    digest: int = 0
    """The digest of the documents."""
    next_index_id: int = FIRST_INDEX_ID
    indexes: list[CollectionIndex] = factory(list)
    """The indexes, in the order of their ids."""
    rules: CollectionRules | None = None
    """The validation rules for documents, or None if there are none."""
    order: OrderIndex | None = None
    """The insertion order, or None if the collection keeps none."""
    is_view: bool = False
    derived: SearchIndexTracker | None = None
    """This node's local state for the collection's search indexes, or None if there are none."""
    has_collation: bool = False
    columns: ColumnChangeTracker = factory(ColumnChangeTracker.create_empty)
    """This node's local column data for analytical queries on the collection."""
    watch: int = 0
    """A number that stays as long as the documents do not change, or 0. See `statemachine.replacement`."""
    redistributed_ms: int = 0
    """When a collection with this name and another distribution last ended, or 0. See `shards.redistribution`."""
    shard_key: str | None = None
    """The shard key in use, or the one that applies after the next split. Writes must give it a valid value."""
    bindings: BindingTotals | None = None
    """Set if shards place the documents by the shard key."""
    is_described_anew: bool = False
    """Whether this slice has changed the descriptor."""
    _index_summary: IndexSummary = NO_INDEXES

    @property
    def index_summary(self) -> IndexSummary:
        # Rebuild the summary if the definitions differ. They are immutable, so no other invalidation is needed.
        definitions = tuple(map(_DEFINITION_OF, self.indexes))
        if definitions != self._index_summary.definitions:
            self._index_summary = IndexSummary(definitions)
        return self._index_summary

    @property
    def stores_only_documents(self) -> bool:
        """Whether a write only stores the document: there is no index, schema, order or shard key, and no view."""
        return not (self.indexes or self.is_view or self.shard_key) and self.rules is None and self.order is None

    @property
    def mean_document_bytes(self) -> int:
        """At least 1, so that it can be a divisor."""
        return self.document_bytes // max(1, self.document_count) or 1

    @property
    def is_capped(self) -> bool:
        return self.order is not None and self.order.is_capped

    @property
    def has_claims(self) -> bool:
        """Whether this is one shard of a collection with a unique index. See `statemachine.claims`."""
        return any(map(attrgetter("claims"), self.indexes))

    def is_index_local(self, index: CollectionIndex) -> bool:
        """Return whether an index is unique, and equal keys are always in the same shard. See `claims.local`."""
        definition = index.definition
        return (
            self.bindings is not None
            and definition.unique
            and not definition.prepare_unique
            and definition.collation is None
            and definition.kind.keys_are_values
            and self.shard_key in dict(definition.fields)
        )

    @property
    def lacks_id_index(self) -> bool:
        """Whether ids must be unique under a default collation, and no index ensures that yet."""
        if not self.has_collation or self.is_view or self.find_index(ID_INDEX_NAME) is not None:
            return False
        return "time_series" not in orjson.loads(self.options)

    @property
    def has_collation_tables(self) -> bool:
        """Whether the id index pins a version of the ICU collation tables. All replicas then need that version."""
        index = self.find_index(ID_INDEX_NAME)
        return index is not None and index.definition.tables is not None and index.definition.state != "failed"

    def copy(self) -> Collection:
        indexes, order = [*map(CollectionIndex.copy, self.indexes)], self.order and self.order.copy()
        return self._replace(indexes=indexes, order=order, is_described_anew=False)

    def end_watch(self) -> None:
        if self.watch:
            self.watch, self.is_described_anew = 0, True

    def set_options(self, options: bytes) -> None:
        """Replace the options. A collection's kind and collation never change."""
        self.options, self.rules = options, validation_rules_of(options)
        self.is_described_anew = True
        self.load_shard_key()
        if self.order is not None and self.order.is_capped:
            parsed = orjson.loads(options)
            self.order.bytes_max, self.order.documents_max = parsed["cap_bytes"], parsed.get("cap_documents")

    def load_shard_key(self) -> None:
        if b'"shard_key":' in self.options or self.shard_key:
            placing = distribution_of(self.options).shard_key
            self.shard_key = placing or orjson.loads(self.options).get("shard_key")
            self.bindings = (self.bindings or BindingTotals()) if placing else None

    def find_index(self, name: str) -> CollectionIndex | None:
        """Return the index with this name, or None."""
        for index in self.indexes:
            if index.definition.name == name:
                return index
        return None

    def find_index_by_id(self, index_id: int) -> CollectionIndex | None:
        return next((index for index in self.indexes if index.definition.id == index_id), None)

    def count_change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Update the totals for the change of one stored value. None means that the document does not exist."""
        if self.watch:
            self.end_watch()
        digest = self.digest
        if old is not None:
            self.document_count -= 1
            self.document_bytes -= len(old) - DOCUMENT_HEADER.size
            digest -= digest_of(key, old)
        if new is not None:
            self.document_count += 1
            self.document_bytes += len(new) - DOCUMENT_HEADER.size
            digest += digest_of(key, new)
        self.digest = digest & DIGEST_MASK

    def add_many_to_totals(self, count: int, byte_count: int, digest: int) -> None:
        """Add documents to the totals, given their count, total body size and combined digest."""
        if digest:
            self.end_watch()
        self.document_count += count
        self.document_bytes += byte_count
        self.digest = (self.digest + digest) & DIGEST_MASK

    def encode_descriptor(self) -> bytes:
        fields: tuple[Any, ...] = (self.id, self.created_ms, self.options)
        marks = (self.watch, self.redistributed_ms) if self.redistributed_ms else (self.watch,) if self.watch else ()
        if self.next_index_id != FIRST_INDEX_ID or marks:
            fields += (self.next_index_id, [index.encode() for index in self.indexes], *marks)
        descriptor: bytes = msgpack.packb(fields)
        return descriptor

    def encode_totals(self) -> bytes:
        totals = _TOTALS.pack(self.document_count, self.document_bytes, self.digest.to_bytes(DIGEST_BYTES, "big"))
        if self.order is not None:
            totals += self.order.encode_totals()
        if self.bindings is not None:
            totals += _BINDING_TOTALS.pack(self.bindings.binding_count, self.bindings.digest.to_bytes(DIGEST_BYTES))
        if self.indexes:
            totals += b"".join([index.encode_totals() for index in self.indexes])
        return totals

    def stored_bytes(self) -> int:
        """Estimate the disk space of the documents, their indexes and claims, and this node's search indexes."""
        entry_count = sum([index.entry_count + (index.claims.count if index.claims else 0) for index in self.indexes])
        entry_count += self.bindings.binding_count if self.bindings else 0
        searches = {} if self.derived is None else self.derived.index_infos(self.document_count)
        search_bytes = sum([info.byte_count for info in searches.values()])
        return self.document_bytes + (self.document_count + entry_count) * TYPICAL_ENTRY_BYTES + search_bytes

    def format_digest(self) -> str:
        return format_documents_digest(self.digest, self.document_count, self.document_bytes)

    def info(self) -> CollectionInfo:
        return CollectionInfo(
            self.name,
            self.id,
            self.created_ms,
            self.document_count,
            self.document_bytes,
            orjson.loads(self.options),
            self.format_digest(),
        )


def has_watch(collection: Collection | None, watch: int) -> bool:
    """Return whether a collection is unchanged since WATCH_COLLECTION returned `watch`.

    A collection that was missing may now be empty, because a transaction across shards creates it first.
    """
    if not watch:
        return collection is None or not collection.document_count
    return collection is not None and collection.watch == watch


def new_collection(keys: GroupKeys, name: str, id_: int, created_ms: int, options: bytes) -> Collection:
    """Return a collection without documents and indexes."""
    collection = Collection(
        name, id_, created_ms, options, keys.document_prefix(id_), rules=validation_rules_of(options)
    )
    collection.has_collation = b'"collation":' in options and "collation" in orjson.loads(options)
    collection.load_shard_key()
    if b'"view_on":' in options or b'"cap_bytes":' in options or b'"insertion_order":' in options:
        parsed = orjson.loads(options)
        collection.is_view = "view_on" in parsed
        if keeps_insertion_order(parsed):
            prefix = keys.index_prefix(id_, ORDER_INDEX_ID)
            collection.order = OrderIndex(prefix, parsed.get("cap_bytes"), parsed.get("cap_documents"))
    return collection


_DIGEST_KEYS: Final = GroupKeys(GroupId(0), Incarnation(0))
"""Fixed keys for computing digests, so that a digest does not depend on the group id or incarnation."""


def document_digest(collection_id: int, id_key: bytes, revision: int, time_ms: int, document: bytes) -> int:
    """Return a document's contribution to the digest of its collection."""
    key = _DIGEST_KEYS.document_key(collection_id, id_key)
    return digest_of(key, DOCUMENT_HEADER.pack(revision, time_ms, DOCUMENT_FORMAT) + document)


def format_documents_digest(digest: int, document_count: int, document_bytes: int) -> str:
    """Format a collection's state digest as the string that replicas compare."""
    return f"{digest & DIGEST_MASK:032x}/{document_count}/{document_bytes}"


def revision_of(stored: bytes | None) -> int:
    """Return the revision in the value of a DOCUMENT key, or 0 if the key has no value."""
    return 0 if stored is None else int.from_bytes(stored[:8], "big")


def strip_headers(values: list[bytes]) -> list[bytes]:
    """Return the bodies in the values of DOCUMENT keys."""
    return [*map(itemgetter(slice(DOCUMENT_HEADER.size, None)), values)]


def decode_stored_document(value: bytes) -> StoredDocument:
    """Return the document in the value of a DOCUMENT key.

    Raises:
        StateCorrupt: the record is not valid.
        FormatTooNew: a newer release wrote it.
    """
    try:
        revision, time_ms, document_format = DOCUMENT_HEADER.unpack_from(value)
    except struct.error:
        raise StateCorrupt(f"a document of {len(value)} bytes") from None
    if document_format < DOCUMENT_FORMAT:
        raise StateCorrupt(f"a document has format {document_format}, which never was one")
    if document_format > DOCUMENT_FORMAT:
        raise FormatTooNew(
            f"a document has format {document_format}, and this release knows {DOCUMENT_FORMAT}: run the release "
            "that the other nodes run"
        )
    return StoredDocument(revision, time_ms, value[DOCUMENT_HEADER.size :])


def load_descriptors(reader: Engine | EngineSnapshot, keys: GroupKeys) -> list[Collection]:
    """Return all collections without their totals, in the order of their names.

    Raises:
        StateCorrupt: a record cannot be read.
    """
    return [parse_descriptor(keys, key, value) for key, value in reader.scan(*keys.kind_range(KeyKind.COLLECTION))]


def parse_descriptor(keys: GroupKeys, key: bytes, value: bytes) -> Collection:
    """Return the collection of a COLLECTION record, without its totals.

    Raises:
        StateCorrupt: it cannot be read.
    """
    try:
        name = keys.collection_name(key)
        id_, created_ms, options, *rest = msgpack.unpackb(value, use_list=False)
        collection = new_collection(keys, name, id_, created_ms, options)
        if rest:
            collection.next_index_id, records, collection.watch, collection.redistributed_ms = (*rest, 0, 0)[:4]
            collection.indexes = [decode_index(keys, id_, record) for record in records]
    except (ValueError, TypeError, struct.error, InvalidRequest) as error:
        raise StateCorrupt(f"group {keys.group}: the descriptor of collection {key!r} is damaged: {error}") from error
    return collection


def load_collections(engine: Engine, keys: GroupKeys) -> dict[str, Collection]:
    """Return all collections with their totals.

    Raises:
        StateCorrupt: a record cannot be read.
    """
    collections = load_descriptors(engine, keys)
    for collection in collections:
        stored = engine.get(keys.digest_key(collection.id))
        size = _TOTALS.size + (0 if collection.order is None else ORDER_TOTALS.size)
        if stored is None or len(stored) < size + (_BINDING_TOTALS.size if collection.bindings else 0):
            raise StateCorrupt(f"the totals of collection {collection.name!r} are missing or damaged")
        collection.document_count, collection.document_bytes, digest = _TOTALS.unpack_from(stored)
        collection.digest = int.from_bytes(digest, "big")
        if collection.order is not None:
            collection.order.load_totals(stored[_TOTALS.size : size])
        if collection.bindings is not None:
            count, digest = _BINDING_TOTALS.unpack_from(stored, size)
            collection.bindings, size = BindingTotals(count, int.from_bytes(digest)), size + _BINDING_TOTALS.size
        load_totals(collection.name, collection.indexes, stored[size:])
    return {collection.name: collection for collection in collections}
