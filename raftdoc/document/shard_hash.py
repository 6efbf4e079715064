"""The hash of an id, which determines a document's shard. It is the same on every node and in every release.

    hash = 4 bytes of the xxh3 of the near part of the id key | 4 bytes of the xxh3 of the whole id key

By default, the near part is the whole id. In a collection with the option `{"near": "/"}`, it is the text before the
first `/`. So `ada/17`, `ada/18` and the document `ada` of any other collection have hashes that begin with the same 4
bytes. The bounds of a shard's hash range end in 4 zero bytes, so these documents are always in the same shard.

In a collection with a shard key, only the document's *place* counts: the first 4 bytes of the xxh3 of the key's value.

The hash determines the on-disk placement, so this function must never change.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftdoc.document.key import ascending_key
from raftdoc.document.types import KEY_STRING

HASH_COUNT: Final = 1 << 64
"""The number of possible hash values."""
_NEAR_PREFIX_BITS: Final = 32
_NEAR_PREFIX_COUNT: Final = 1 << _NEAR_PREFIX_BITS
_LOW_BITS_MASK: Final = _NEAR_PREFIX_COUNT - 1
_STRING_END: Final = b"\x00"
_UUID_KEY_PREFIX: Final = ascending_key({"$binary": {"base64": "A" * 22 + "==", "subType": "04"}})[:-16]


class HashRange(NamedTuple):
    """The hashes of one shard: lo <= hash < hi."""

    lo: int
    hi: int


def hash_of(id_key: bytes, near: str | None = None) -> int:
    """Return the hash of a document's id key. `near` is the collection's `near` option."""
    whole = xxh3_64_intdigest(id_key)
    if near is None or id_key[0] != KEY_STRING:
        return whole
    head, separator, _ = id_key.partition(near.encode())
    if not separator:
        return whole
    return (xxh3_64_intdigest(head + _STRING_END) & ~_LOW_BITS_MASK) | (whole & _LOW_BITS_MASK)


def shard_of(id_hash: int, shard_count: int) -> int:
    """Return the position of the shard that owns a hash, in a database with this number of shards."""
    return (id_hash >> _NEAR_PREFIX_BITS) * shard_count >> _NEAR_PREFIX_BITS


def place_of(value_key: bytes) -> int:
    """Return the place of the documents whose shard key has this encoded value.

    A binary UUID has the place of its string, because the Python client searches for both forms.
    """
    if value_key.startswith(_UUID_KEY_PREFIX):
        text = value_key.removeprefix(_UUID_KEY_PREFIX).hex()
        value_key = ascending_key(f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}")
    place: int = xxh3_64_intdigest(value_key) >> _NEAR_PREFIX_BITS
    return place


def shard_of_value(value_key: bytes, shard_count: int) -> int:
    """Return the position of the shard that has the documents with this encoded value of a shard key."""
    return shard_of_place(place_of(value_key), shard_count)


def shard_of_place(place: int, shard_count: int) -> int:
    return place * shard_count >> _NEAR_PREFIX_BITS


def hash_of_place(place: int) -> int:
    return place << _NEAR_PREFIX_BITS


def place_of_hash(id_hash: int) -> int:
    return id_hash >> _NEAR_PREFIX_BITS


def shard_hash_ranges(shard_count: int) -> tuple[HashRange, ...]:
    """Return the hash range of each shard. Together, the ranges cover all hashes."""
    # Round up, so that each range starts at the first hash that `shard_of` maps to that shard.
    ends = [
        -(-position * _NEAR_PREFIX_COUNT // shard_count) << _NEAR_PREFIX_BITS for position in range(shard_count + 1)
    ]
    return tuple([HashRange(lo, hi) for lo, hi in pairwise(ends)])
