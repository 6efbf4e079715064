"""Splits index keys and sort keys into fields, and clips key ranges by prefix."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from raftdoc.document import decode_key
from raftdoc.document.types import KEY_NUMBER, KEY_STRING, VALUE_TYPES
from raftdoc.query.indexes.keys import EMPTY_ARRAY_KEY
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.intervals import prefix_successor

_FIXED_LENGTHS: Final = {EMPTY_ARRAY_KEY[0]: 1} | {
    each.key_byte: each.key_length for each in VALUE_TYPES if each.key_length
}
"""Maps the first byte of an ascending key to the key's length, for the types whose keys have a fixed length."""


def _build_key_pattern(zero: int) -> bytes:
    """Return a regular expression for the key of a fixed-length type, a string or a double.

    The keys of strings and doubles end with the byte `zero`. It is 0xFF in a descending key, whose bits are all
    inverted.
    """
    fixed = [rb"\x%02x.{,%d}" % (tag ^ zero, length - 1) for tag, length in _FIXED_LENGTHS.items()]
    string = rb"\x%02x[^\x%02x]*+\x%02x" % (KEY_STRING ^ zero, zero, zero)
    double = rb"\x%02x.{8}\x%02x" % (KEY_NUMBER ^ zero, zero)
    return b"|".join([double, string, *fixed])


_SIMPLE_KEY: Final = re.compile(_build_key_pattern(0x00) + b"|" + _build_key_pattern(0xFF), re.DOTALL)


def field_end(keys: bytes, offset: int) -> int:
    """Return the offset after the key that begins at offset."""
    simple = _SIMPLE_KEY.match(keys, offset)
    return decode_key(keys, offset)[1] if simple is None else simple.end()


def leading_field_keys(keys: bytes, count: int, offset: int = 0) -> bytes:
    """Return the keys up to the end of `count` fields from an offset on."""
    for _ in range(count):
        offset = field_end(keys, offset)
    return keys[:offset]


def split_fields(keys: bytes, count: int) -> list[bytes]:
    """Return the keys of the first `count` fields."""
    parts, start = [], 0
    for _ in range(count):
        stop = field_end(keys, start)
        parts.append(keys[start:stop])
        start = stop
    return parts


def ranges_with_prefix(ranges: Sequence[KeyRange], prefix: bytes) -> Sequence[KeyRange]:
    """Return the parts of the ranges that begin with a prefix."""
    return clip_ranges(ranges, prefix, prefix_successor(prefix)) if prefix else ranges


def ranges_from_prefix(ranges: Sequence[KeyRange], prefix: bytes, *, reverse: bool) -> Sequence[KeyRange]:
    """Return the parts of the ranges starting at the keys with a prefix, in scan direction."""
    if not prefix:
        return ranges
    return clip_ranges(ranges, b"", prefix_successor(prefix)) if reverse else clip_ranges(ranges, prefix, None)


def ranges_after_prefix(ranges: Sequence[KeyRange], prefix: bytes, *, reverse: bool) -> Sequence[KeyRange]:
    """Return the parts of the ranges after all keys with a prefix, in the direction of reading."""
    if not prefix:
        return ()
    return clip_ranges(ranges, b"", prefix) if reverse else clip_ranges(ranges, prefix_successor(prefix), None)


def clip_range(bounds: KeyRange, edge: bytes, reverse: bool) -> KeyRange:
    """Return the part of a range from `edge` onwards in reading direction. If it is empty, start may exceed stop."""
    start, stop = bounds
    return (start, edge if stop is None else min(stop, edge)) if reverse else (max(start, edge), stop)


def clip_ranges(ranges: Sequence[KeyRange], start: bytes, stop: bytes | None) -> Sequence[KeyRange]:
    """Return the parts of the ranges with start <= key < stop."""
    first = bisect_left(ranges, True, key=lambda bounds: bounds[1] is None or start < bounds[1])
    end = len(ranges) if stop is None else bisect_left(ranges, stop, key=itemgetter(0))
    if first < end and start <= ranges[first][0] and stop is None:
        return ranges[first:]
    kept = list(ranges[first:end])
    if kept:
        kept[0] = max(start, kept[0][0]), kept[0][1]
        low, high = kept[-1]
        if stop is not None and (high is None or stop < high):
            kept[-1] = low, stop
    return kept
