"""Reads the entries in the ranges of a plan that pass its key filter.

Entries are passed in chunks, which makes merging, skipping and counting cheap per entry. Each chunk takes little work
and may be empty, so the consumer can pause after any chunk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, TypeAlias

from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.key_filter import KeyFilterEvaluator
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader, IndexEntry

EntryChunks: TypeAlias = Iterator[list[IndexEntry]]

CHUNK_SIZE_INITIAL: Final = 8
CHUNK_SIZE_MAX: Final = 64


class EntryScan:
    """A scan of a plan without branches. If the plan has no index, each entry holds only a document id."""

    def __init__(self, plan: Plan, reader: DocumentReader, counters: QueryCounters, wanted: int | None = None) -> None:
        """`wanted` is the number of entries that the caller probably needs."""
        self._index = plan.index
        self._reader = reader
        self._counters = counters
        self._test = None if plan.key_filter is None else KeyFilterEvaluator(plan.key_filter)
        self._wanted = wanted or 0
        self._size = CHUNK_SIZE_INITIAL
        self._edge: bytes | None = None
        self.last_key = b""
        """The value key of the last entry read, whether or not it passed the key filter."""

    def seek_to(self, edge: bytes, size: int) -> None:
        """Skip ahead to a value key (the new start, or the new stop in a reverse scan). The next chunk reads `size`
        entries.
        """
        self._edge, self._size, self._wanted = edge, size, 0

    def iter_chunks(
        self, ranges: Sequence[KeyRange], *, reverse: bool = False, after: tuple[bytes, bytes] | None = None
    ) -> EntryChunks:
        """Yield the entries of some ranges, after the (value key, id key) `after`."""
        found: list[IndexEntry] = []
        left, edge = self._next_chunk_size(), None
        # Discard a seek that is left over from an earlier scan.
        self._edge = None
        for bounds in reversed(ranges) if reverse else ranges:
            position = after
            while True:
                read = self._read(bounds if edge is None else _clip(bounds, edge, reverse), left, position, reverse)
                is_end = len(read) < left
                if read:
                    position = read[-1][:2]
                    found += self.filter_entries(read, reverse=reverse)
                # Count an empty range as one entry, because there may be thousands of them.
                left -= len(read) or 1
                if not left:
                    yield found
                    found, left = [], self._next_chunk_size()
                edge, self._edge = edge if self._edge is None else self._edge, None
                if is_end:
                    break
        if found:
            yield found

    def _read(self, bounds: KeyRange, count: int, after: tuple[bytes, bytes] | None, reverse: bool) -> list[IndexEntry]:
        if self._index is not None:
            return self._reader.read_entries(self._index, bounds, count, after, reverse)
        if after is not None:
            bounds = _clip(bounds, after[1] if reverse else after[1] + b"\0", reverse)
        return [IndexEntry(key, key, b"") for key, _ in islice(self._reader.scan(*bounds, reverse=reverse), count)]

    def filter_entries(self, read: list[IndexEntry], *, reverse: bool) -> list[IndexEntry]:
        """Count entries that were just read, at least one, and return those that pass the key filter."""
        self._counters.keys_examined += len(read)
        self.last_key = read[-1].value_key
        if len(self.last_key) > LARGE_DOCUMENT_BYTES:
            # The neighbouring keys are probably long too.
            self._counters.budget.on_loop = False
            self._size, self._wanted = 2, 0
        test = self._test
        if test is None:
            return read
        passing = list(filter(test.passes, read))
        if not passing and len(read) > 1:
            # Seeking is worthwhile if one contiguous run of rejected entries filled a whole chunk.
            edge = test.next_seek_key(read[-1], reverse=reverse)
            if edge is not None and edge == test.next_seek_key(read[0], reverse=reverse):
                self.seek_to(edge, CHUNK_SIZE_INITIAL)
        return passing

    def _next_chunk_size(self) -> int:
        if self._wanted > 0:
            size = min(self._wanted, CHUNK_SIZE_MAX)
            self._wanted -= size
            return size
        size, self._size = self._size, min(2 * self._size, CHUNK_SIZE_MAX)
        return size


def _clip(bounds: KeyRange, edge: bytes, reverse: bool) -> KeyRange:
    """Return the part of a range from `edge` on, in the direction of the scan."""
    start, stop = bounds
    return (start, edge if stop is None else min(stop, edge)) if reverse else (max(start, edge), stop)
