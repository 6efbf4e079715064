"""Sets of values as intervals of keys: the parts of an index that contain matching values.

An edge is a position between keys: before all keys with a certain beginning, or after them. Keys show where they end.
So only the value itself begins with its own key, and the keys that begin with a tag are its type class.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftdoc.document import encode_key
from raftdoc.document.key import INVERTED
from raftdoc.document.value import JsonValue


class Edge(NamedTuple):
    key: bytes
    is_behind: bool

    def place(self) -> bytes:
        """Return the first key that is not before the edge."""
        return behind(self.key) if self.is_behind else self.key

    def inverted_place(self) -> bytes:
        """Return the same edge for a field in descending order, where it is reached from the other side."""
        key = self.key.translate(INVERTED)
        return key if self.is_behind else behind(key)


class Interval(NamedTuple):
    low: Edge
    high: Edge

    @property
    def is_point(self) -> bool:
        """Whether the interval has a single value."""
        return self in (NULL, EMPTY_ARRAY) or (self.low.key == self.high.key and len(self.low.key) > 1)

    def range(self, *, is_descending: bool) -> tuple[bytes, bytes]:
        """Return the (start, stop) of the keys for a field with this direction."""
        if is_descending:
            return self.high.inverted_place(), self.low.inverted_place()
        return self.low.place(), self.high.place()


def behind(key: bytes) -> bytes:
    """Return the smallest key above all those that begin with `key`."""
    trimmed = key.rstrip(b"\xff")
    assert trimmed, key
    return trimmed[:-1] + bytes((trimmed[-1] + 1,))


def around(key: bytes) -> Interval:
    """Return the interval of all keys that begin with a key."""
    return Interval(Edge(key, False), Edge(key, True))


NULL: Final = around(b"\x10")
EMPTY_ARRAY: Final = around(b"\x08")
EVERYTHING: Final = Interval(Edge(b"\x01", False), Edge(b"\x7f", True))

Intervals = tuple[Interval, ...]
"""The intervals, in order and without overlap."""


def point(value: JsonValue) -> Interval:
    """Return the interval of one value."""
    return around(encode_key(value))


def beginning(key: bytes) -> Interval:
    """Return the interval of all values whose keys begin with a part of a key: as `around`, but never a point."""
    return Interval(Edge(key, False), Edge(behind(key), False))


def above(value: JsonValue, *, is_inclusive: bool) -> Interval:
    """Return the greater values of the same class."""
    key = encode_key(value)
    return Interval(Edge(key, not is_inclusive), Edge(key[:1], True))


def below(value: JsonValue, *, is_inclusive: bool) -> Interval:
    """Return the lower values of the same class."""
    key = encode_key(value)
    return Interval(Edge(key[:1], False), Edge(key, is_inclusive))


def union(intervals: Iterable[Interval]) -> Intervals:
    """Return the intervals in order. Overlapping ones are merged."""
    merged: list[Interval] = []
    for interval in sorted(intervals, key=_places):
        if merged and interval.low.place() < merged[-1].high.place():
            merged[-1] = Interval(merged[-1].low, max(merged[-1].high, interval.high, key=Edge.place))
        else:
            merged.append(interval)
    return tuple(merged)


def _places(interval: Interval) -> tuple[bytes, bytes]:
    return interval.low.place(), interval.high.place()


def intersection(left: Intervals, right: Intervals) -> Intervals:
    """Return the values that are in both sets, in one pass over the two."""
    found = []
    at_left = at_right = 0
    while at_left < len(left) and at_right < len(right):
        first, second = left[at_left], right[at_right]
        low = max(first.low, second.low, key=Edge.place)
        high = min(first.high, second.high, key=Edge.place)
        if low.place() < high.place():
            found.append(Interval(low, high))
        if first.high.place() <= second.high.place():
            at_left += 1
        else:
            at_right += 1
    return tuple(found)


def contains(outer: Intervals, inner: Intervals) -> bool:
    """Return whether outer contains all of inner."""
    starts = [wide.low.place() for wide in outer]
    for narrow in inner:
        at = bisect_right(starts, narrow.low.place()) - 1
        if at < 0 or outer[at].high.place() < narrow.high.place():
            return False
    return True
