"""An incremental in-memory top-N sort with bounded memory.

Rows arrive as (key, row). They are collected in runs of a few hundred, and each run is sorted when it is full. When
there are twice as many rows as wanted, or sooner if memory runs low, the runs are merged and the excess is dropped.
Long operations yield between steps, so that the executor can return to the event loop.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import SORT_BYTES_MAX

RUN_ROWS: Final = 256
TRIM_EXCESS_DIVISOR: Final = 8
"""If memory runs low, trim once the excess reaches 1/TRIM_EXCESS_DIVISOR of the wanted rows. Merging for every row
would be too slow.
"""

_Entry: TypeAlias = tuple[bytes, Any, int]
"""A key, its row, and the bytes of both."""
_KEY = itemgetter(0)


class Sorter:
    """Sorts rows in memory. Call `add` for each row, `trim` now and then, and `rows` at the end."""

    def __init__(self, row_count: int | None, pointer: str = "/sort", *, is_bounded: bool = True) -> None:
        """Keep the first `row_count` rows, or all if it is None. If `is_bounded` is false, the caller must monitor
        `byte_count`.
        """
        self._is_bounded = is_bounded
        self._row_count = row_count
        self._pointer = pointer
        self._open: list[_Entry] = []
        self._runs: list[list[_Entry]] = []
        self._held = 0
        self._worst: bytes | None = None
        """The key of the last retained row, once the wanted number of rows is reached."""
        self.byte_count = 0

    def can_accept(self, key: bytes) -> bool:
        """Return whether a row with this key can still be in the result. Most rows of a long scan cannot."""
        return self._worst is None or key < self._worst

    def add(self, key: bytes, row: Any, size: int) -> None:
        """Add a row of about `size` bytes.

        Raises:
            QueryOverBudget: the rows to keep are larger than SORT_BYTES_MAX.
        """
        size += len(key)
        self._open.append((key, row, size))
        self._held += 1
        self.byte_count += size
        if self.byte_count > SORT_BYTES_MAX and self._is_bounded:
            raise QueryOverBudget(
                f"the sort needs more than {SORT_BYTES_MAX} bytes of memory: select fewer documents or fields",
                pointer=self._pointer,
                mongo_code=NO_DISK_USE_ALLOWED,
            )
        if len(self._open) >= RUN_ROWS:
            self._close_run()

    @property
    def has_excess(self) -> bool:
        """Whether enough rows cannot be in the result for `trim` to drop them."""
        if self._row_count is None or self._held <= self._row_count:
            return False
        is_short = self.byte_count > SORT_BYTES_MAX // (2 if self._is_bounded else 4)
        excess = self._row_count // TRIM_EXCESS_DIVISOR + 1 if is_short else self._row_count + RUN_ROWS
        return self._held >= self._row_count + excess

    def trim(self) -> Iterator[None]:
        """Drop the rows that cannot be in the result, incrementally."""
        if not self.has_excess:
            return
        kept: list[_Entry] = []
        byte_count = 0
        for entry in islice(self._merge_runs(), self._row_count):
            kept.append(entry)
            byte_count += entry[2]
            if len(kept) % RUN_ROWS == 0:
                yield
        earlier = self._runs
        self._runs, self._open, self._held = [kept], [], len(kept)
        self._worst = kept[-1][0]
        self.byte_count = byte_count
        if self.is_large:
            yield from _free_incrementally(earlier)

    def clear(self) -> Iterator[None]:
        """Free all rows incrementally. `can_accept` keeps rejecting the keys that it rejected before."""
        runs = self.runs
        self._runs, self._held, self.byte_count = [], 0, 0
        return _free_incrementally(runs)

    @property
    def is_large(self) -> bool:
        """Whether it has too many rows to free them in one step."""
        return self._held > RUN_ROWS

    @property
    def runs(self) -> list[list[_Entry]]:
        """All rows in memory, as sorted runs."""
        self._close_run()
        return self._runs

    def entries(self) -> Iterator[_Entry]:
        """Yield up to `row_count` entries of (key, row, size), in order."""
        return islice(self._merge_runs(), self._row_count)

    def rows(self) -> Iterator[tuple[bytes, Any]]:
        """Yield up to `row_count` (key, row) pairs, in order."""
        return map(itemgetter(0, 1), self.entries())

    def _merge_runs(self) -> Iterator[_Entry]:
        runs = self.runs
        return iter(runs[0]) if len(runs) == 1 else heapq.merge(*runs, key=_KEY)

    def _close_run(self) -> None:
        if self._open:
            self._open.sort(key=_KEY)
            self._runs.append(self._open)
            self._open = []


def _free_incrementally(runs: list[list[_Entry]]) -> Iterator[None]:
    for run in runs:
        while run:
            del run[-RUN_ROWS:]
            yield
