"""The first documents by id, if an index restricts the filter but does not have the order of ids.

There are two ways to find them, and no estimate tells which one is shorter: ids often grow with time, and so do the
values in filters. A scan in the order of ids may find the matches at once, or after millions of other documents. The
index has to be read to the end of its range, and then all ids are known. So both run in turn until one is done. This
takes at most about twice the time of the better one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.execute import Counters, Predicate, Rows, run_plan
from raftdoc.query.plans.index_order import OrderedRun
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import Position
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.rules.rules import Rules

HEAD_START: Final = 8
"""The number of pauses in the scan before the index is started. Usually the page is full by then."""

_DONE: Final = object()


class Watched:
    """A DocumentReader that remembers how far it was scanned."""

    def __init__(self, reader: DocumentReader) -> None:
        self._reader = reader
        self.last: bytes | None = None
        """The id key of the last document."""
        self.before: bytes | None = None
        """That of the one before it."""

    @property
    def document_count(self) -> int:
        return self._reader.document_count

    @property
    def document_bytes(self) -> int:
        return self._reader.document_bytes

    @property
    def life(self) -> int:
        return self._reader.life

    @property
    def indexes(self) -> tuple[IndexDefinition, ...]:
        return self._reader.indexes

    @property
    def sight(self) -> Filter | None:
        return self._reader.sight

    @property
    def rules(self) -> Rules | None:
        return self._reader.rules

    def get(self, id_key: bytes) -> bytes | None:
        return self._reader.get(id_key)

    def scan(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for key, body in self._reader.scan(start, stop, reverse=reverse):
            self.before, self.last = self.last, key
            yield key, body

    def scan_index(
        self,
        index: IndexDefinition,
        start: bytes,
        stop: bytes | None,
        *,
        after: tuple[bytes, bytes] | None = None,
        reverse: bool = False,
    ) -> Iterator[IndexEntry]:
        return self._reader.scan_index(index, start, stop, after=after, reverse=reverse)

    def estimate(self, index: IndexDefinition | None, start: bytes, stop: bytes | None) -> int:
        return self._reader.estimate(index, start, stop)


class Race:
    """One run of both. `winner` is the plan that gave the last rows."""

    def __init__(
        self,
        scan: Plan,
        index: Plan,
        reader: DocumentReader,
        predicate: Predicate | None,
        counters: Counters,
        *,
        row_count: int,
    ) -> None:
        self.winner = scan
        self._index = index
        self._reader = reader
        self._predicate = predicate
        self._counters = counters
        self._row_count = row_count

    def rows(self, after: Position | None) -> Rows:
        """Yield the rows after a position."""
        run = OrderedRun(
            self._index, self._reader, self._predicate, self._counters, sort=None, row_count=self._row_count
        )
        sorter, ranges = run.sorter(), self._index.ranges
        index_pauses = run.collect(sorter, ranges, None if after is None else after.id_key)
        scan = Watched(self._reader)
        pause_count, given = 0, None
        for row in run_plan(self.winner, scan, self._predicate, self._counters, after):
            yield row
            if row is not None:
                given = row.position.id_key
                continue
            pause_count += 1
            if pause_count > HEAD_START and next(index_pauses, _DONE) is _DONE:
                self.winner = self._counters.plan = self._index
                # A large document is read before a pause, and judged after it.
                yield from run.looked_up(sorter, ranges, scan.last if given == scan.last else scan.before)
                return
