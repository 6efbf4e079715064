"""The layout of every key in the state engine.

    key = group (4 B) | incarnation (4 B) | kind (1 B) | rest          all numbers big-endian

    kind  name           rest                                    value
    0x01  META           name, UTF-8                             applied index, log time, counters, ...
    0x02  COLLECTION     name, UTF-8                             the collection's metadata
    0x03  DIGEST         collection id (4 B)                     state digest of the collection
    0x10  DOCUMENT       collection id (4 B) | id key            revision, time, normalised JSON
    0x20  INDEX          collection id (4 B) | index id (4 B) | value key | id key (omitted in a unique index)
    0x30  CHANGE         position (8 B)                          one change, for change feeds
    0x31  VERSION        collection id (4 B) | id key | position  empty: indexes CHANGE by document, for history
    0x38  PREPARED       transaction (16 B)                      its locks in this group, and its writes' results
    0x39  LOCK           collection, UTF-8 | 0x00 | id key       the transactions that hold it, and the new document
    0x3a  CONDITION      collection, UTF-8 | 0x00 | transaction  filters whose matching documents must not change
    0x3b  DECISION       transaction (16 B)                      committed here: the groups that have to finish it
    0x3c  ENDED          transaction (16 B)                      whether it was committed; kept until it expires
    0x40  DEDUP          idempotency key, UTF-8                  the outcome that was returned
    0x41  DEDUP_EXPIRY   ticket (8 B) | idempotency key          when the record expires
    0x42  DEDUP_KEPT     ticket (8 B) | idempotency key          the expiry of a caller's key, moved from DEDUP_EXPIRY
    0x43  ANSWER         ticket (8 B) | idempotency key          a returned document that is too large for the record
    0x44  ANSWER_EXPIRY  ticket (8 B) | idempotency key          when that document expires
    0x45  DEDUP_SESSION  ticket (8 B) | idempotency key          like DEDUP_KEPT, for the keys of drivers' sessions
    0x46  ARCHIVE        layout (4 B) | key | 0xff | shard (4 B) a DEDUP or ANSWER pair of a retired shard
    0x47  DEDUP_OWNER    user, UTF-8                             the size of its DEDUP_KEPT and DEDUP_SESSION records

In this table, a *ticket* is a rising timestamp that orders the idempotency records for eviction, and a *layout*
identifies the set of shards between two splits.

Each incarnation of a group is one contiguous range, each kind is one range within it, and documents are sorted by
id. The id key is order-preserving and self-delimiting (`document.key`), and is opaque to this module. Incarnations
allow a snapshot to be installed next to the live state, and the old state to be dropped later.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from raftdoc.ids import GroupId, Incarnation


class KeyKind(IntEnum):
    META = 0x01
    COLLECTION = 0x02
    DIGEST = 0x03
    DOCUMENT = 0x10
    INDEX = 0x20
    CHANGE = 0x30
    VERSION = 0x31
    PREPARED = 0x38
    LOCK = 0x39
    CONDITION = 0x3A
    DECISION = 0x3B
    ENDED = 0x3C
    DEDUP = 0x40
    DEDUP_EXPIRY = 0x41
    DEDUP_KEPT = 0x42
    ANSWER = 0x43
    ANSWER_EXPIRY = 0x44
    DEDUP_SESSION = 0x45
    ARCHIVE = 0x46
    DEDUP_OWNER = 0x47


_HEAD = Struct(">IIB")
_U32 = Struct(">I")
_U64 = Struct(">Q")
_INDEX_IDS = Struct(">II")
HEAD_BYTES = _HEAD.size
COLLECTION_ID_BYTES = _U32.size
COLLECTION_PREFIX_BYTES = HEAD_BYTES + COLLECTION_ID_BYTES
"""The length of the prefix that all documents of a collection share. So do the entries of all its indexes."""


class KeyHead(NamedTuple):
    """The common prefix of every key."""

    group: GroupId
    incarnation: Incarnation
    kind: KeyKind


def parse_head(key: bytes) -> KeyHead:
    """Return the head of a key.

    Raises:
        ValueError: the key does not follow this layout.
    """
    if len(key) < HEAD_BYTES:
        raise ValueError(f"key {key.hex()} is shorter than {HEAD_BYTES} bytes")
    group, incarnation, kind = _HEAD.unpack_from(key)
    return KeyHead(GroupId(group), Incarnation(incarnation), KeyKind(kind))


def prefix_stop(prefix: bytes) -> bytes:
    """Return the smallest key above all keys that start with `prefix`, which must not be all 0xff."""
    trimmed = prefix.rstrip(b"\xff")
    assert trimmed, prefix
    return trimmed[:-1] + bytes([trimmed[-1] + 1])


def group_range(group: GroupId) -> tuple[bytes, bytes]:
    """Return (start, stop) of all incarnations of a group."""
    return _U32.pack(group), _U32.pack(group + 1)


class GroupKeys:
    """Builds the keys of one incarnation of one group. Prefixes are precomputed, because this is on the hot path."""

    __slots__ = (
        "_change",
        "_collection",
        "_dedup",
        "_digest",
        "_document",
        "_index",
        "_meta",
        "_version",
        "group",
        "incarnation",
    )

    def __init__(self, group: GroupId, incarnation: Incarnation) -> None:
        self.group = group
        self.incarnation = incarnation
        self._meta = self.prefix(KeyKind.META)
        self._collection = self.prefix(KeyKind.COLLECTION)
        self._digest = self.prefix(KeyKind.DIGEST)
        self._document = self.prefix(KeyKind.DOCUMENT)
        self._index = self.prefix(KeyKind.INDEX)
        self._change = self.prefix(KeyKind.CHANGE)
        self._version = self.prefix(KeyKind.VERSION)
        self._dedup = self.prefix(KeyKind.DEDUP)

    def prefix(self, kind: KeyKind) -> bytes:
        """Return the prefix of all keys of a kind."""
        return _HEAD.pack(self.group, self.incarnation, kind)

    def range(self) -> tuple[bytes, bytes]:
        """Return (start, stop) of everything this incarnation stores."""
        head = self._meta[:-1]
        return head, prefix_stop(head)

    def kind_range(self, kind: KeyKind) -> tuple[bytes, bytes]:
        """Return (start, stop) of one kind."""
        prefix = self.prefix(kind)
        return prefix, prefix_stop(prefix)

    def meta_key(self, name: str) -> bytes:
        return self._meta + name.encode()

    def collection_key(self, name: str) -> bytes:
        return self._collection + name.encode()

    def collection_name(self, key: bytes) -> str:
        """Return the name in a COLLECTION key."""
        assert key.startswith(self._collection), key
        return key[HEAD_BYTES:].decode()

    def digest_key(self, collection_id: int) -> bytes:
        return self._digest + _U32.pack(collection_id)

    def document_key(self, collection_id: int, id_key: bytes) -> bytes:
        return self._document + _U32.pack(collection_id) + id_key

    def document_prefix(self, collection_id: int) -> bytes:
        """Return the prefix of a collection's document keys. The id key follows it."""
        return self._document + _U32.pack(collection_id)

    def document_range(self, collection_id: int) -> tuple[bytes, bytes]:
        prefix = self.document_prefix(collection_id)
        return prefix, prefix_stop(prefix)

    def index_prefix(self, collection_id: int, index_id: int) -> bytes:
        """Return the prefix of an index's keys. The value key follows it."""
        return self._index + _INDEX_IDS.pack(collection_id, index_id)

    def index_ids(self, key: bytes) -> tuple[int, int]:
        """Return (collection id, index id) of an INDEX key."""
        collection_id, index_id = _INDEX_IDS.unpack_from(key, HEAD_BYTES)
        return collection_id, index_id

    def change_key(self, position: int) -> bytes:
        return self._change + _U64.pack(position)

    def version_prefix(self, collection_id: int) -> bytes:
        return self._version + _U32.pack(collection_id)

    def version_key(self, collection_id: int, id_key: bytes, position: int) -> bytes:
        return self._version + _U32.pack(collection_id) + id_key + _U64.pack(position)

    def transaction_key(self, kind: KeyKind, id: bytes) -> bytes:
        """Return a key of the kind PREPARED, DECISION or ENDED."""
        return self.prefix(kind) + id

    def lock_prefix(self, kind: KeyKind, collection: str) -> bytes:
        """Return the prefix of a collection's LOCK keys or CONDITION keys."""
        return self.prefix(kind) + collection.encode() + b"\0"

    def idempotency_key(self, key: str) -> bytes:
        return self._dedup + key.encode()

    def key_owner_key(self, user: str) -> bytes:
        return self.prefix(KeyKind.DEDUP_OWNER) + user.encode()

    def archive_prefix(self, layout: int) -> bytes:
        """Return the prefix of the archived idempotency records of a layout."""
        return self.prefix(KeyKind.ARCHIVE) + _U32.pack(layout)

    def ticketed_key(self, kind: KeyKind, ticket: int, key: str) -> bytes:
        """Return a key of a kind that is sorted by ticket, such as DEDUP_EXPIRY."""
        return self.prefix(kind) + _U64.pack(ticket) + key.encode()


def parse_change_position(key: bytes) -> int:
    """Return the position in a CHANGE key or a VERSION key."""
    (position,) = _U64.unpack_from(key, -_U64.size)
    return int(position)


def parse_version_id(key: bytes) -> bytes:
    """Return the id key in a VERSION key."""
    return key[HEAD_BYTES + _U32.size : -_U64.size]


def parse_archive_layout(key: bytes) -> int:
    """Return the layout in an ARCHIVE key."""
    (layout,) = _U32.unpack_from(key, HEAD_BYTES)
    return int(layout)


def parse_ticketed_key(key: bytes) -> tuple[int, str]:
    """Return (ticket, idempotency key) of a key built by `ticketed_key`."""
    (ticket,) = _U64.unpack_from(key, HEAD_BYTES)
    return ticket, key[HEAD_BYTES + _U64.size :].decode()
