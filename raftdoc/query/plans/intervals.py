"""Sets of values as intervals of keys: the parts of an index that contain matching values.

An edge is a position between keys: either before or after all keys with a given prefix. Keys are self-delimiting. So a
complete key is a prefix only of itself, and the keys that start with a given tag byte form one type class.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple, TypeAlias, overload

from raftdoc.document import encode_key
from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key
from raftdoc.document.number_key import NAN_KEY
from raftdoc.document.types import KEY_NUMBER
from raftdoc.document.value import JsonValue

EAGER_RANGES_MAX: Final = 64
"""The ranges of more values are `PointRanges`."""
_NEXT_BYTES: Final = [bytes([byte + 1]) for byte in range(0xFF)]


class IntervalEdge(NamedTuple):
    key: bytes
    is_behind: bool

    def boundary(self) -> bytes:
        """Return the first key that is not before the edge."""
        return prefix_successor(self.key) if self.is_behind else self.key


class Interval(NamedTuple):
    low: IntervalEdge
    high: IntervalEdge

    @property
    def is_point(self) -> bool:
        """Whether the interval has a single value."""
        return self in (NULL_INTERVAL, EMPTY_ARRAY_INTERVAL) or (
            self.low.key == self.high.key and len(self.low.key) > 1
        )


def key_range(edges: tuple[tuple[bytes, bool], tuple[bytes, bool]], is_descending: bool) -> tuple[bytes, bytes]:
    """Return the (start, stop) of the keys between the edges of an interval, for a field with this direction."""
    (low, is_behind_low), (high, is_behind_high) = edges
    if is_descending:
        # A descending field has inverted keys. So swap the edges, and also whether each is before or after its key.
        low, high = high.translate(BYTE_INVERSION_TABLE), low.translate(BYTE_INVERSION_TABLE)
        is_behind_low, is_behind_high = not is_behind_high, not is_behind_low
    return prefix_successor(low) if is_behind_low else low, prefix_successor(high) if is_behind_high else high


def prefix_successor(key: bytes) -> bytes:
    """Return the smallest key above all those that begin with `key`."""
    trimmed = key.rstrip(b"\xff")
    assert trimmed, key
    return trimmed[:-1] + _NEXT_BYTES[trimmed[-1]]


def interval_around_key(key: bytes) -> Interval:
    """Return the interval of all keys that begin with a key."""
    return Interval(IntervalEdge(key, False), IntervalEdge(key, True))


NULL_INTERVAL: Final = interval_around_key(b"\x10")
EMPTY_ARRAY_INTERVAL: Final = interval_around_key(b"\x08")
NAN_INTERVAL: Final = interval_around_key(bytes([KEY_NUMBER]) + NAN_KEY)
FULL_INTERVAL: Final = Interval(IntervalEdge(b"\x01", False), IntervalEdge(b"\x7f", True))

Intervals: TypeAlias = Sequence[Interval]
"""The intervals, in order and without overlap."""


class PointIntervals(Sequence[Interval]):
    """The intervals of single values. Only their keys are kept, because a filter may list 100,000."""

    __slots__ = ("keys",)

    def __init__(self, keys: Sequence[bytes]) -> None:
        """`keys` must be sorted and distinct."""
        self.keys = keys

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[Interval]:
        return map(interval_around_key, self.keys)

    @overload
    def __getitem__(self, position: int) -> Interval: ...

    @overload
    def __getitem__(self, position: slice) -> PointIntervals: ...

    def __getitem__(self, position: int | slice) -> Interval | PointIntervals:
        return (
            PointIntervals(self.keys[position])
            if isinstance(position, slice)
            else interval_around_key(self.keys[position])
        )


class PointRanges(Sequence[tuple[bytes, bytes]]):
    """The ranges of whole keys, each computed on demand. A long list is planned for each page, which reads a part."""

    __slots__ = ("keys",)

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return zip(self.keys, map(prefix_successor, self.keys), strict=True)

    def __getitem__(self, position: Any) -> Any:
        found = self.keys[position]
        return PointRanges(found) if type(position) is slice else (found, prefix_successor(found))


def point_intervals(values: Iterable[JsonValue]) -> PointIntervals:
    """Return the intervals of these values."""
    return PointIntervals(sorted(dict.fromkeys(map(encode_key, values))))


def are_points(intervals: Intervals) -> bool:
    """Return whether each interval has a single value."""
    return type(intervals) is PointIntervals or all(interval.is_point for interval in intervals)


def intervals_to_ranges(intervals: Intervals, *, is_descending: bool) -> Sequence[tuple[bytes, bytes]]:
    """Return the (start, stop) of the keys of intervals, in order, for a field with this direction."""
    if type(intervals) is PointIntervals:
        keys = (
            [key.translate(BYTE_INVERSION_TABLE) for key in reversed(intervals.keys)]
            if is_descending
            else intervals.keys
        )
        return (
            PointRanges(keys)
            if len(keys) > EAGER_RANGES_MAX
            else [*zip(keys, map(prefix_successor, keys), strict=True)]
        )
    ranges = [key_range(interval, is_descending) for interval in intervals]
    return ranges[::-1] if is_descending else ranges


def append_field_ranges(
    points: Sequence[tuple[bytes, bytes]], ranges: Sequence[tuple[bytes, bytes]]
) -> list[tuple[bytes, bytes]]:
    """Return the ranges of the keys whose leading fields are one of the points, and whose next field is in a range."""
    # The range of a point begins with the key of its value.
    return [(prefix + start, prefix + stop) for prefix, _ in points for start, stop in ranges]


def point_interval(value: JsonValue) -> Interval:
    """Return the interval of one value."""
    return interval_around_key(encode_key(value))


def prefix_interval(key: bytes) -> Interval:
    """Return the interval of all values whose keys start with an incomplete key.

    Like `interval_around_key`, but never a point.
    """
    return Interval(IntervalEdge(key, False), IntervalEdge(prefix_successor(key), False))


def inequality_edges(operator: str, value: JsonValue) -> tuple[tuple[bytes, bool], tuple[bytes, bool]]:
    """Return the edges of `$gt`, `$gte`, `$lt` or `$lte` with an ordinary scalar, as plain tuples.

    The interval stays within the value's type class. In a filter, NaN is not less than any number.
    """
    key = ascending_key(value)
    if operator in ("$gt", "$gte"):
        return (key, operator == "$gt"), (key[:1], True)
    return NAN_INTERVAL.high if key[0] == KEY_NUMBER else (key[:1], False), (key, operator == "$lte")


def inequality_interval(operator: str, value: JsonValue) -> Interval:
    """Return the interval between the `inequality_edges`."""
    return Interval(*map(IntervalEdge._make, inequality_edges(operator, value)))


def merge_intervals(intervals: Iterable[Interval]) -> Intervals:
    """Return the intervals in order. Overlapping ones are merged."""
    merged: list[Interval] = []
    for interval in sorted(intervals, key=_boundaries):
        if merged and interval.low.boundary() < merged[-1].high.boundary():
            merged[-1] = Interval(merged[-1].low, max(merged[-1].high, interval.high, key=IntervalEdge.boundary))
        else:
            merged.append(interval)
    return tuple(merged)


def union_interval_sets(sets: Sequence[Intervals]) -> Intervals:
    """Return the values that are in any of the sets."""
    listed = [each.keys for each in sets if type(each) is PointIntervals]
    if len(listed) == len(sets):
        return PointIntervals(sorted({key for keys in listed for key in keys}))
    return merge_intervals([interval for each in sets for interval in each])


def complement(intervals: Intervals) -> Intervals:
    """Return the values that are not in a set."""
    first, last = Interval(FULL_INTERVAL.low, FULL_INTERVAL.low), Interval(FULL_INTERVAL.high, FULL_INTERVAL.high)
    gaps = [Interval(before.high, after.low) for before, after in pairwise([first, *intervals, last])]
    return tuple([gap for gap in gaps if gap.low.boundary() < gap.high.boundary()])


def _boundaries(interval: Interval) -> tuple[bytes, bytes]:
    return interval.low.boundary(), interval.high.boundary()


def intersection(left: Intervals, right: Intervals) -> Intervals:
    """Return the values that are in both sets, in one pass over the two."""
    if type(left) is PointIntervals:
        return _points_within(left, right)
    if type(right) is PointIntervals:
        return _points_within(right, left)
    found = []
    at_left = at_right = 0
    while at_left < len(left) and at_right < len(right):
        first, second = left[at_left], right[at_right]
        start, stop, other_start, other_stop = map(IntervalEdge.boundary, (*first, *second))
        if max(start, other_start) < min(stop, other_stop):
            low, high = (first if start >= other_start else second).low, (first if stop <= other_stop else second).high
            found.append(Interval(low, high))
        if stop <= other_stop:
            at_left += 1
        else:
            at_right += 1
    return tuple(found)


def _points_within(some: PointIntervals, others: Intervals) -> PointIntervals:
    if type(others) is PointIntervals:
        return PointIntervals(sorted(set(some.keys).intersection(others.keys)))
    keys = some.keys
    bounds = [(bisect_left(keys, start), bisect_left(keys, stop)) for start, stop in map(_boundaries, others)]
    return PointIntervals([key for start, stop in bounds for key in keys[start:stop]])


def contains(outer: Intervals, inner: Intervals) -> bool:
    """Return whether outer contains all of inner."""
    starts = [wide.low.boundary() for wide in outer]
    for narrow in inner:
        at = bisect_right(starts, narrow.low.boundary()) - 1
        if at < 0 or outer[at].high.boundary() < narrow.high.boundary():
            return False
    return True
