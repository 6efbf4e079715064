"""An external merge sort: rows beyond a budget of memory go to disk in sorted runs, which are merged in one pass.

    sorter = ExternalSorter(None, pointer, context)
    for ...:
        if sorter.add(key, row, size):
            yield from sorter.trim_or_spill()
    for entry in sorter.iter_sorted_rows(): ...         # None: a pause

The sort is stable. The merge holds one block of each run in memory.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.query.context import EvaluationContext
from raftdoc.query.sorter import RUN_ROWS, Sorter
from raftdoc.query.spool import BLOCK_BYTES, Spool

ROW_OVERHEAD_BYTES: Final = 200
"""The approximate memory for a row besides its key and its size."""
ROWS_PER_PAUSE: Final = 64
_ROW_KEY: Final = itemgetter(0)


class ExternalSorter:
    """Sorts rows that may not fit in memory. Rows must consist of native msgpack types; tuples may come back as lists.

    If the request has no `spill`, it sorts in memory, up to the limit of a `Sorter`.
    """

    def __init__(self, row_count: int | None, pointer: str, context: EvaluationContext) -> None:
        """Keep only the first `row_count` rows, or all rows if it is None."""
        self._row_count = row_count
        self._context = context
        spill = context.budget.spill
        self._after_bytes = None if spill is None else spill.threshold_bytes
        self._memory = Sorter(row_count, pointer, is_bounded=spill is None)
        self.takes = self._memory.can_accept
        """Returns whether a row with this key can still be in the result."""
        self._spools: tuple[Spool, Spool] | None = None
        """The spool for the runs and the spool for large rows. Large rows are stored separately, or the merge would
        hold one in memory for each run.
        """
        self._runs: list[tuple[int, int]] = []
        """The start and end position of each run in the spool."""

    def add(self, key: bytes, row: Any, size: int) -> bool:
        """Add a row of about `size` bytes. Return whether to call `trim_or_spill` now.

        Raises:
            QueryOverBudget: the request cannot spill, and the rows are too large.
        """
        memory = self._memory
        memory.add(key, row, size + ROW_OVERHEAD_BYTES)
        return memory.has_excess or (self._after_bytes is not None and memory.byte_count > self._after_bytes)

    def trim_or_spill(self) -> Iterator[None]:
        """Drop rows that cannot be in the result, and spill the rest if they exceed the memory budget. Yields pauses.

        Raises:
            QueryOverBudget: the node has no space for the spilled rows.
        """
        yield from self._memory.trim()
        if self._after_bytes is not None and self._memory.byte_count > self._after_bytes:
            yield from self._spill()

    def iter_sorted_rows(self) -> Iterator[tuple[bytes, Any] | None]:
        """Yield up to `row_count` (key, row) pairs in order, with None as pauses. Call it only once."""
        entries: Iterator[Any] = self._memory.entries()
        if self._spools is not None:
            runs = [self._spools[0].rows(start, stop) for start, stop in self._runs]
            entries = islice(heapq.merge(*runs, entries, key=_ROW_KEY), self._row_count)
        try:
            byte_count = 0
            for count, (key, row, size) in enumerate(entries, 1):
                yield key, row if size else self._read_large_row(row)
                byte_count += size or BLOCK_BYTES
                if byte_count >= SCAN_SLICE_BYTES or not count % ROWS_PER_PAUSE:
                    byte_count = 0
                    yield None
            # Free the disk space now for later stages. If iteration stops early, the request closes the files.
            for spool in self._spools or ():
                spool.file.close()
        finally:
            if self._memory.is_large and self._context.held is not None:
                self._context.held.extend(self._memory.runs)

    def _spill(self) -> Iterator[None]:
        budget = self._context.budget
        budget.on_loop = False
        yield None
        runs, large = self._spools = self._spools or (Spool(budget), Spool(budget))
        start = len(runs)
        for count, entry in enumerate(self._memory.entries(), 1):
            key, row, size = entry
            if size > BLOCK_BYTES:
                # A size of 0 means that the entry holds the row's position in the large-row spool, not the row.
                runs.add((key, len(large), 0), len(key))
                large.add(row, size)
                yield None
            elif runs.add(entry, size) or not count % RUN_ROWS:
                yield None
        runs.flush()
        self._runs.append((start, len(runs)))
        yield from self._memory.clear()

    def _read_large_row(self, position: int) -> Any:
        assert self._spools is not None
        return next(self._spools[1].rows(position, position + 1))
