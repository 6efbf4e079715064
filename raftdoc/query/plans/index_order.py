"""Yields rows of an index in the promised order: by the sort, and documents with equal sort keys by their ids.

Entries are in the order of their value keys, and entries with the same key in the order of ids. So whole keys that are
read forwards give the promised order. Otherwise, documents that are equal in the first fields (`Plan.group` of them)
form a *group*:

- With one key, read backwards: the group is read forwards.
- With several keys: the ids of all its entries are sorted before the first document is looked up, a large number of
  them at a time. Without a sort, everything that is read is one group.

A position is a place in the promised order, from which every plan can continue: the sort key, and the id.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

import orjson

from raftdoc.document import decode_key
from raftdoc.document.key import INVERTED
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.query.context import BURST_STEPS_MAX
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.keys import EMPTY_ARRAY_KEY, EMPTY_ARRAY_KEY_DESCENDING
from raftdoc.query.plans.execute import PAUSE_ROWS, Counters, Predicate, Row, Rows, run_plan
from raftdoc.query.plans.intervals import behind
from raftdoc.query.plans.plan import KeyRange, Plan
from raftdoc.query.plans.position_token import Position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.sort import Sort
from raftdoc.query.sorter import Sorter

IDS_MAX: Final = 50_000
"""The maximal number of ids in memory for one group. If it has more, its entries are read again for the next ones."""
ID_BYTES: Final = 100
"""The approximate memory for an id besides its key."""
PAUSE_ENTRIES: Final = 32
"""This is as much work as a scan does between its pauses."""


class OrderedRun:
    """One run over an index."""

    def __init__(
        self,
        plan: Plan,
        reader: DocumentReader,
        predicate: Predicate | None,
        counters: Counters,
        *,
        sort: Sort | None,
        row_count: int | None,
    ) -> None:
        """`row_count` is the number of wanted rows. None: all."""
        assert plan.index is not None, plan.name
        self._plan = plan
        self._index: IndexDefinition = plan.index
        self._reader = reader
        self._predicate = None if plan.is_exact else predicate
        self._counters = counters
        self._sort = sort
        self._row_count = row_count
        self._group = len(plan.index.fields) if plan.group is None else plan.group
        # One more row than wanted tells whether there are more.
        self._ids_max = IDS_MAX if row_count is None or not plan.is_exact else min(IDS_MAX, row_count + 1)

    def rows(self, after: Position | None) -> Rows:
        """Yield the rows after a position in the promised order."""
        plan = self._plan
        if not plan.ranges:
            return
        if plan.group is None:
            position = None
            if after is not None:
                position = Position("r" if plan.reverse else "i", self._index.id, self._prefix_at(after), after.id_key)
            yield from run_plan(
                plan, self._reader, self._predicate, self._counters, position, row_count=self._row_count
            )
            return
        ranges: Sequence[KeyRange] = plan.ranges
        if after is not None:
            prefix = self._prefix_at(after)
            yield from self._rows_of_group(prefix, after.id_key)
            ranges = _beyond(ranges, prefix, reverse=plan.reverse)
        elif not self._group:
            yield from self._rows_of_group(b"", None)
            return
        while ranges:
            group = None
            for row in run_plan(replace(plan, ranges=tuple(ranges)), self._reader, self._predicate, self._counters):
                group = None if row is None else self._group_of(row)
                if group is not None:
                    break
                yield row
            if group is None:
                return
            yield from self._rows_of_group(group, None)
            ranges = _beyond(ranges, group, reverse=plan.reverse)

    def _group_of(self, row: Row) -> bytes | None:
        """Return the key of the fields that a row's group has in common. None: the row is alone in its group."""
        key, offset = row.position.first, 0
        for _ in range(self._group):
            offset = _end(key, offset)
        prefix = key[:offset]
        entries = self._reader.scan_index(self._index, prefix, behind(prefix))
        return prefix if len(list(islice(entries, 2))) > 1 else None

    def _prefix_at(self, after: Position) -> bytes:
        """Return the same key for the group that contains a position."""
        return b"".join(_keys_at(self._plan, self._sort, after, self._group))

    def _rows_of_group(self, prefix: bytes, after: bytes | None) -> Rows:
        """Yield the rows of a group in the order of their ids, after the id key `after`."""
        ranges = _within(self._plan.ranges, prefix)
        if self._group < len(self._index.fields):
            return self._by_ids(ranges, after)
        plan = replace(self._plan, ranges=ranges, reverse=False)
        position = None if after is None else Position("i", self._index.id, prefix, after)
        return run_plan(plan, self._reader, self._predicate, self._counters, position)

    def _by_ids(self, ranges: Sequence[KeyRange], after: bytes | None) -> Rows:
        self._counters.begin(self._plan)
        sorter = self.sorter()
        yield from self.collect(sorter, ranges, after)
        yield from self.looked_up(sorter, ranges, after)

    def sorter(self) -> Sorter:
        """Return a sorter for as many ids as fit in memory at a time."""
        return Sorter(self._ids_max, "/filter")

    def collect(self, sorter: Sorter, ranges: Sequence[KeyRange], after: bytes | None) -> Iterator[None]:
        """Put the first ids after `after` within the ranges into the sorter. Yields only pauses."""
        for start, stop in ranges:
            entries = self._reader.scan_index(self._index, start, stop)
            while chunk := list(islice(entries, PAUSE_ENTRIES)):
                self._counters.keys_examined += len(chunk)
                for entry in chunk:
                    key = entry.id_key
                    if (after is None or key > after) and sorter.takes(key):
                        sorter.add(key, None, ID_BYTES)
                yield from sorter.settle()
                yield None

    def looked_up(self, sorter: Sorter, ranges: Sequence[KeyRange], after: bytes | None) -> Rows:
        """Yield the rows of the ids after `after`: first those in the sorter, then those for which it had no room."""
        while True:
            count, byte_count, budget = 0, 0, self._counters.budget
            for count, (key, _) in enumerate(sorter.rows(), 1):
                # A document with an array has several entries.
                if after is None or key > after:
                    after = key
                    row = self._fetched(key)
                    byte_count += len(row.body or b"")
                    if self._predicate is None or self._predicate(row.decoded()):
                        yield row
                is_due = budget.burst_left < BURST_STEPS_MAX and budget.rest()
                if is_due or count % PAUSE_ROWS == 0 or byte_count >= SCAN_SLICE_BYTES:
                    byte_count = 0
                    yield None
            if count < self._ids_max:
                return
            sorter = self.sorter()
            yield from self.collect(sorter, ranges, after)

    def _fetched(self, id_key: bytes) -> Row:
        body = self._reader.get(id_key)
        assert body is not None, (self._index.name, id_key)
        self._counters.examine()
        document = None if self._predicate is None else orjson.loads(body)
        return Row(Position("p", 0, b"", id_key), body, document)


def can_seek(plan: Plan, sort: Sort | None, after: Position) -> bool:
    """Return whether a position has the values that a plan fixes. Only then it has a place in the order of the entries.

    A document with `[1, 5]` matches 5, but sorts as 1. The index of another part knows nothing of this array.
    """
    if not plan.point_count or not plan.ranges or after.kind != "s":
        return True
    return plan.ranges[0][0].startswith(b"".join(_keys_at(plan, sort, after, plan.point_count)))


def _keys_at(plan: Plan, sort: Sort | None, after: Position, field_count: int) -> Iterator[bytes]:
    """Yield the keys that a position has in the first fields of the index."""
    assert plan.index is not None, plan.name
    parts: dict[str, tuple[bytes, bool]] = {}
    offset = 0
    for path, is_descending in () if sort is None else sort.fields:
        stop = _end(after.first, offset)
        parts[".".join(path)] = after.first[offset:stop], is_descending
        offset = stop
    # Only one value is read of the other fields, so every range begins with the same keys.
    start = plan.ranges[0][0]
    for place, (name, direction) in enumerate(plan.index.fields[:field_count]):
        length = _end(start, 0) if place < plan.point_count else 0
        key, is_descending = parts.get(name, (start[:length], direction < 0))
        yield key if is_descending == (direction < 0) else key.translate(INVERTED)
        start = start[length:]


def _end(keys: bytes, offset: int) -> int:
    """Return the offset after the key that begins at offset."""
    is_empty_array = keys[offset : offset + 1] in (EMPTY_ARRAY_KEY, EMPTY_ARRAY_KEY_DESCENDING)
    return offset + 1 if is_empty_array else decode_key(keys, offset)[1]


def _within(ranges: Sequence[KeyRange], prefix: bytes) -> tuple[KeyRange, ...]:
    """Return the parts of the ranges that begin with a prefix."""
    if not prefix:
        return tuple(ranges)
    last = behind(prefix)
    clipped = [(max(start, prefix), last if stop is None else min(stop, last)) for start, stop in ranges]
    return tuple([(start, stop) for start, stop in clipped if start < stop])


def _beyond(ranges: Sequence[KeyRange], prefix: bytes, *, reverse: bool) -> Sequence[KeyRange]:
    """Return the parts of the ranges after all keys that begin with a prefix, in the direction of reading."""
    if not prefix:
        return ()
    if reverse:
        below = [(start, prefix if stop is None else min(stop, prefix)) for start, stop in ranges]
        return [(start, stop) for start, stop in below if start < stop]
    above = [(max(start, behind(prefix)), stop) for start, stop in ranges]
    return [(start, stop) for start, stop in above if stop is None or start < stop]
