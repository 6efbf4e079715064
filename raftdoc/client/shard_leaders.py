"""Caches which node leads a document's shard, so that a request for one id or key value needs no hop. Does no I/O.

A shard is a range of hashes, and each response names the leader of the shard that served it. So the client learns
the leader of each fixed slice of the hash space, and adapts to splits, moves and elections without tracking them. A
wrong guess only costs the hop, because every node can serve every request.

With a shard key, the client learns the leader of each value. A node names the key when a request has taken the hop.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Set
from typing import Final
from urllib.parse import unquote, unquote_to_bytes

import orjson

try:
    from xxhash import xxh3_64_intdigest
except ModuleNotFoundError:
    # The client can be installed without the server's dependencies. Its requests then take the extra hop.
    HAS_HASH_LIBRARY = False
else:
    HAS_HASH_LIBRARY = True

HASH_PREFIX_BITS: Final = 8
CACHE_ENTRIES_MAX: Final = 1 << 16
"""The cache size limit, across all collections. When it is reached, the cache is cleared."""
EXACT_DIGITS_MAX: Final = 15
"""A double represents every integer of this many digits exactly."""
BODY_BYTES_MAX: Final = 4096
"""A longer body is not searched for a key value: parsing it would cost about as much as the hop."""
_NUMBER_KEY_STRUCT: Final = struct.Struct(">BdB")
_COLLECTION_PATTERN: Final = re.compile(
    r"(?P<collection>(?P<database>/v1/dbs/[^/]+)/collections/[^/]+)/(?P<is_document>docs)?"
)


class ShardLeaderCache:
    def __init__(self) -> None:
        self.sharded: Set[str | None] = frozenset()
        """The databases that have shards."""
        self._leaders: dict[tuple[str, int], str] = {}
        self._shard_keys: dict[str, str] = {}
        """The shard keys, by the path of their collection."""

    def leader(self, path: str, body: bytes = b"") -> str | None:
        """Return the last known leader of the shard that serves a request, or None."""
        place = (self._shard_keys and self._find_value_key(path, body)) or cache_key_of(path)
        return None if place is None else self._leaders.get(place)

    def note(self, path: str, leader: str, body: bytes = b"", shard_key: str | None = None) -> None:
        """Record the leader that a response has named, and its percent-encoded shard key."""
        if len(self._leaders) + len(self._shard_keys) >= CACHE_ENTRIES_MAX:
            self._leaders.clear()
            self._shard_keys.clear()
        if shard_key is not None and (named := _COLLECTION_PATTERN.match(path)):
            self._shard_keys[named["collection"]] = unquote(shard_key)
        if place := (self._shard_keys and self._find_value_key(path, body)) or cache_key_of(path):
            self._leaders[place] = leader

    def _find_value_key(self, path: str, body: bytes) -> tuple[str, int] | None:
        """Return the cache key of a request whose filter or document names a value of its collection's shard key."""
        named = _COLLECTION_PATTERN.match(path)
        if named is None or named["collection"] not in self._shard_keys or len(body) > BODY_BYTES_MAX:
            return None
        try:
            request = orjson.loads(body)
        except orjson.JSONDecodeError:
            # The body is empty, or has several lines.
            return None
        match request:
            case dict(fields) if named["is_document"]:
                pass
            case {"filter": dict(fields)} | {"pipeline": [{"$match": dict(fields)}, *_]}:
                pass
            case _:
                return None
        value = fields.get(self._shard_keys[named["collection"]])
        # Equal values share a shard across the collections of a database. Each value has its own entry, because the
        # client cannot hash every type as the nodes do.
        return None if value is None else (named["database"], hash(orjson.dumps(value)))


def cache_key_of(path: str) -> tuple[str, int] | None:
    """Return the cache key for a document path: the collection's path, and the top bits of the id's hash.

    Return None if the path is not a document path, or if the id is neither a string nor a positive integer. The id is
    encoded as in `document.key`, whose format never changes.
    """
    collection, is_document, end = path.rpartition("/docs/")
    id, _, query = end.partition("?")
    if not (HAS_HASH_LIBRARY and is_document) or collection.endswith("/collections"):
        return None
    if not query:
        key = b"\x30" + unquote_to_bytes(id) + b"\x00"
    elif id.isdecimal() and len(id) <= EXACT_DIGITS_MAX:
        key = _NUMBER_KEY_STRUCT.pack(0x20, -float(id), 0)
    else:
        return None
    return collection, xxh3_64_intdigest(key) >> (64 - HASH_PREFIX_BITS)
