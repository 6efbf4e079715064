"""Keeps the first rows of an order, with limited memory and without a long sort.

Rows come as (key, row). Runs of some hundred rows are sorted when they are full. When there are twice as many rows as
wanted, or sooner if memory gets short, the runs are merged and the excess is dropped. Every step is a pause in which
the executor may give the loop back.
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
EXCESS_SHARE: Final = 8
"""If memory gets short, the excess is one part in this many of the wanted rows. A merge for each row takes too long."""

_Entry: TypeAlias = tuple[bytes, Any, int]
"""A key, its row, and the bytes of both."""
_KEY = itemgetter(0)


class Sorter:
    """Sorts rows in memory. Call `add` for each row, `settle` now and then, and `rows` at the end."""

    def __init__(self, row_count: int | None, pointer: str = "/sort", *, is_bounded: bool = True) -> None:
        """Keep the first row_count rows. None: all. Unless it `is_bounded`, the caller watches `byte_count`."""
        self._is_bounded = is_bounded
        self._row_count = row_count
        self._pointer = pointer
        self._open: list[_Entry] = []
        self._runs: list[list[_Entry]] = []
        self._held = 0
        self._worst: bytes | None = None
        """The key of the last kept row, when there are as many as wanted."""
        self.byte_count = 0

    def takes(self, key: bytes) -> bool:
        """Return whether a row with this key can still be in the answer. Most rows of a long scan cannot."""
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

    def settle(self) -> Iterator[None]:
        """Drop rows that cannot be in the answer, in steps."""
        if self._row_count is None:
            return
        is_short = self.byte_count > SORT_BYTES_MAX // (2 if self._is_bounded else 4)
        excess = self._row_count // EXCESS_SHARE + 1 if is_short else self._row_count + RUN_ROWS
        if self._held < self._row_count + excess:
            return
        kept: list[_Entry] = []
        byte_count = 0
        for entry in islice(self._merged(), self._row_count):
            kept.append(entry)
            byte_count += entry[2]
            if len(kept) % RUN_ROWS == 0:
                yield
        earlier = self._runs
        self._runs, self._open, self._held = [kept], [], len(kept)
        self._worst = kept[-1][0]
        self.byte_count = byte_count
        if self.is_large:
            yield from _freed(earlier)

    def clear(self) -> Iterator[None]:
        """Forget all rows, in steps. `takes` still refuses what it did."""
        runs = self.runs
        self._runs, self._held, self.byte_count = [], 0, 0
        return _freed(runs)

    @property
    def is_large(self) -> bool:
        """Whether it has too many rows to free them in one step."""
        return self._held > RUN_ROWS

    @property
    def runs(self) -> list[list[_Entry]]:
        """All that it has in memory."""
        self._close_run()
        return self._runs

    def entries(self) -> Iterator[_Entry]:
        """Yield the rows in order, no more than wanted, each between its key and the size of both."""
        return islice(self._merged(), self._row_count)

    def rows(self) -> Iterator[tuple[bytes, Any]]:
        """Yield the rows in order, no more than wanted."""
        return map(itemgetter(0, 1), self.entries())

    def _merged(self) -> Iterator[_Entry]:
        runs = self.runs
        return iter(runs[0]) if len(runs) == 1 else heapq.merge(*runs, key=_KEY)

    def _close_run(self) -> None:
        if self._open:
            self._open.sort(key=_KEY)
            self._runs.append(self._open)
            self._open = []


def _freed(runs: list[list[_Entry]]) -> Iterator[None]:
    for run in runs:
        while run:
            del run[-RUN_ROWS:]
            yield
