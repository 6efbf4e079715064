"""Reads the entries in the ranges of a plan that pass its key filter.

Entries are passed in chunks, which makes merging, skipping and counting cheap per entry. Each chunk takes little work
and may be empty, so the consumer can pause after any chunk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, TypeAlias

from raftdoc.primitives.records import Record
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.key_fields import clip_range
from raftdoc.query.plans.key_filter import KeyFilterEvaluator
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader, IndexEntry

EntryChunks: TypeAlias = Iterator[list[IndexEntry]]

CHUNK_SIZE_INITIAL: Final = 8
CHUNK_SIZE_MAX: Final = 64
CHUNK_COST_DOCUMENTS: Final = 4
"""Starting a chunk takes about as long as fetching and testing this many documents."""


class EntryScan(Record):
    """A scan of a plan without branches. If the plan has no index, each entry holds only a document id."""

    _plan: Plan
    _reader: DocumentReader
    _counters: QueryCounters
    _wanted: int | None = None
    """The number of further entries that the caller probably needs, or None if it needs all."""
    _size: int = 0
    """The size of the next chunk once the `_wanted` entries have been read. 0 before the first such chunk."""
    _test: KeyFilterEvaluator | None = None
    _edge: bytes | None = None
    last_key: bytes = b""
    """The value key of the last entry read, whether or not it passed the key filter."""

    def seek_to(self, edge: bytes, size: int) -> None:
        """Skip ahead to a value key (the new start, or the new stop in a reverse scan). The next chunk reads `size`
        entries.
        """
        self._edge, self._size, self._wanted = edge, size, None if self._wanted is None else 0

    def iter_chunks(
        self, ranges: Sequence[KeyRange], *, reverse: bool = False, after: tuple[bytes, bytes] | None = None
    ) -> EntryChunks:
        """Yield the entries of some ranges, after the (value key, id key) `after`."""
        # Discard a seek that is left over from an earlier scan.
        self._edge = None
        index, left = self._plan.index, len(ranges)
        are_keys = ranges is self._plan.ranges and after is None and self._plan.has_unique_points
        while left:
            size, window = self._choose_next_read(ranges, left, reverse)
            if self._edge is not None:
                window, are_keys = _clip_each(window, self._edge, reverse), False  # type: ignore[unreachable]  # `seek_to` runs during a yield
            if index is None:
                read, finished_count = self._read_ids(window, size, after, reverse)
            elif are_keys:
                read, finished_count = self._reader.get_entries(index, window), len(window)
            else:
                read, finished_count = self._reader.read_entries(index, window, size, after, reverse)
            left -= finished_count
            if read:
                after = read[-1][:2]
                yield self.filter_entries(read, reverse=reverse)
            elif left:
                yield read

    def iter_id_keys(self) -> Iterator[list[bytes]]:
        """Yield only the id keys of all entries, in chunks. The plan must have an index, and no key filter."""
        index, ranges, reverse = self._plan.index, self._plan.ranges, self._plan.reverse
        assert index is not None, self._plan.name
        left, last_key = len(ranges), b""
        while left:
            size, window = self._choose_next_read(ranges, left, reverse)
            if last_key:
                window = [clip_range(window[0], last_key if reverse else last_key + b"\0", reverse), *window[1:]]
            id_keys, finished_count, last_key = self._reader.read_id_keys(index, window, size, reverse)
            left -= finished_count
            self._counters.keys_examined += len(id_keys)
            if len(last_key) > LARGE_DOCUMENT_BYTES:
                self._slow_down()
            if id_keys or left:
                yield id_keys

    def _choose_next_read(self, ranges: Sequence[KeyRange], left: int, reverse: bool) -> tuple[int, Sequence[KeyRange]]:
        """Return the size of the next chunk, and its ranges in reading order. `left` counts the unfinished ranges."""
        if wanted := self._wanted:
            size = min(wanted, CHUNK_SIZE_MAX)
            self._wanted = wanted - size
        else:
            # A query with a limit stops in the middle of a chunk, and wastes the rest of it. So grow its chunks
            # linearly instead of doubling them, which balances that waste against the cost of each new chunk.
            is_limited = wanted is not None and self._plan.needs_predicate
            size = self._size or (2 * CHUNK_SIZE_INITIAL if is_limited else CHUNK_SIZE_INITIAL)
            self._size = min(size + (CHUNK_COST_DOCUMENTS if is_limited else size), CHUNK_SIZE_MAX)
        # Take at most `size` ranges, because each range costs a seek even if it is empty.
        return size, ranges[max(0, left - size) : left][::-1] if reverse else ranges[-left : len(ranges) - left + size]

    def _slow_down(self) -> None:
        """After a long key, continue in a thread and in small chunks, because the next keys are probably long too."""
        self._counters.budget.on_loop = False
        self._size, self._wanted = 2, None if self._wanted is None else 0

    def _read_ids(
        self, ranges: Sequence[KeyRange], count: int, after: tuple[bytes, bytes] | None, reverse: bool
    ) -> tuple[list[IndexEntry], int]:
        """Read up to `count` document ids as if they were index entries. Also return how many ranges are exhausted."""
        found: list[IndexEntry] = []
        for number, whole in enumerate(ranges):
            bounds = whole if after is None else clip_range(whole, after[1] if reverse else after[1] + b"\0", reverse)
            scan = self._reader.scan(*bounds, reverse=reverse)
            found += [IndexEntry(key, key, b"") for key, _ in islice(scan, count - len(found))]
            if len(found) == count:
                return found, number
        return found, len(ranges)

    def filter_entries(self, read: list[IndexEntry], *, reverse: bool) -> list[IndexEntry]:
        """Count entries that were just read, at least one, and return those that pass the key filter."""
        self._counters.keys_examined += len(read)
        self.last_key = read[-1].value_key
        if len(self.last_key) > LARGE_DOCUMENT_BYTES:
            self._slow_down()
        if self._plan.key_filter is None:
            return read
        test = self._test = self._test or KeyFilterEvaluator(self._plan.key_filter)
        passing = list(filter(test.passes, read))
        if not passing and len(read) > 1:
            # Seeking is worthwhile if one contiguous run of rejected entries filled a whole chunk.
            edge = test.next_seek_key(read[-1], reverse=reverse)
            if edge is not None and edge == test.next_seek_key(read[0], reverse=reverse):
                self.seek_to(edge, CHUNK_SIZE_INITIAL)
        return passing


def try_read_only_id_keys(
    plan: Plan, reader: DocumentReader, counters: QueryCounters, wanted: int | None
) -> Iterable[list[bytes]] | None:
    """Return the id keys of a plan's documents, in chunks and in the plan's order, without decoding whole entries.

    Return None if whole index entries are needed, as when the plan tests, sorts or returns the indexed values. `wanted`
    is the number of entries that the caller probably needs, or None for all.
    """
    index, order = plan.index, plan.order
    if index is None or order is None or plan.key_filter is not None or plan.is_covered:
        return None
    if plan.are_points and index.unique:
        return None
    if order.groups == "read" and plan.run_count == 1:
        return EntryScan(plan, reader, counters, wanted).iter_id_keys()
    if len(order.keys) > 1 or len(plan.ranges) >= CHUNK_SIZE_MAX:
        return None
    # The result must be sorted by id alone. Most such plans find few entries, so read one chunk and sort its ids. If
    # the chunk is full, there may be more entries, so give up.
    id_keys = reader.read_id_keys(index, plan.ranges, CHUNK_SIZE_MAX, False)[0]
    if len(id_keys) == CHUNK_SIZE_MAX:
        return None
    counters.keys_examined += len(id_keys)
    # Remove duplicates, because a document with an array may have several entries.
    return (sorted({*id_keys}, reverse=order.keys[0].is_descending),)


def _clip_each(ranges: Sequence[KeyRange], edge: bytes, reverse: bool) -> list[KeyRange]:
    return [clip_range(bounds, edge, reverse) for bounds in ranges]
