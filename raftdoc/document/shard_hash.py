"""Where a document lies in a database with parts: a number made from its id, the same on every node and for ever.

    place = 4 bytes of the xxh3 of the near part of the id key | 4 bytes of the xxh3 of the whole id key

The near part is the whole id. In a collection with the option `{"near": "/"}`, it is the text in front of the first
`/`. So `ada/17`, `ada/18` and the document `ada` of any other collection have places that begin with the same 4 bytes.
A part is a range of places whose ends have 4 bytes of zeros, so these documents are always in one part.

This decides what is on disk: what stands here never changes.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftdoc.document.types import KEY_STRING

HASH_COUNT: Final = 1 << 64
"""The number of places."""
_NEAR_BITS: Final = 32
_NEARS: Final = 1 << _NEAR_BITS
_REST: Final = _NEARS - 1
_STRING_END: Final = b"\x00"


class HashRange(NamedTuple):
    """The places of one part: lo <= place < hi."""

    lo: int
    hi: int


def hash_of(id_key: bytes, near: str | None = None) -> int:
    """Return the place of a document. `near` is the option of its collection."""
    whole = xxh3_64_intdigest(id_key)
    if near is None or id_key[0] != KEY_STRING:
        return whole
    head, separator, _ = id_key.partition(near.encode())
    if not separator:
        return whole
    return (xxh3_64_intdigest(head + _STRING_END) & ~_REST) | (whole & _REST)


def shard_of(place: int, shard_count: int) -> int:
    """Return the position of the part that has a place, in a database with this number of parts."""
    return (place >> _NEAR_BITS) * shard_count >> _NEAR_BITS


def spans(shard_count: int) -> tuple[HashRange, ...]:
    """Return the places of each part. Together they are all places."""
    # Rounded up, because a place belongs to a part as soon as `shard_of` reaches the position of the part.
    ends = [-(-position * _NEARS // shard_count) << _NEAR_BITS for position in range(shard_count + 1)]
    return tuple([HashRange(lo, hi) for lo, hi in pairwise(ends)])
