"""Keeps the first rows of an order, with limited memory and without a long sort.

Rows come as (key, row). Runs of some hundred rows are sorted when they are full. When there are twice as many rows as
wanted, or sooner if memory gets short, the runs are merged and the excess is dropped. Every step is a pause in which
the executor may give the loop back.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import SORT_BYTES_MAX

RUN_ROWS: Final = 256
EXCESS_SHARE: Final = 8
"""If memory gets short, the excess is one part in this many of the wanted rows. A merge for each row takes too long."""

_HELP_OF_FIND: Final = "use an index for the order, or ask for fewer rows"
_HELP_OF_PIPELINE: Final = "a pipeline uses no index for its order, so use $match or $project before this stage"

_Entry: TypeAlias = tuple[bytes, Any, int]
"""A key, its row, and the bytes of both."""
_KEY = itemgetter(0)


class Sorter:
    """Call `add` for each row, `settle` now and then, and `rows` at the end."""

    def __init__(self, row_count: int | None, pointer: str = "/sort") -> None:
        """Keep the first row_count rows. None: all."""
        self._row_count = row_count
        self._pointer = pointer
        self._open: list[_Entry] = []
        self._runs: list[list[_Entry]] = []
        self._held = 0
        self._worst: bytes | None = None
        """The key of the last kept row, when there are as many as wanted."""
        self._bytes = 0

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
        self._bytes += size
        if self._bytes > SORT_BYTES_MAX:
            help = _HELP_OF_PIPELINE if self._pointer.startswith("/pipeline") else _HELP_OF_FIND
            raise QueryOverBudget(
                f"the sort needs more than {SORT_BYTES_MAX} bytes of memory: {help}",
                pointer=self._pointer,
                mongo_code=NO_DISK_USE_ALLOWED,
            )
        if len(self._open) >= RUN_ROWS:
            self._close_run()

    def settle(self) -> Iterator[None]:
        """Drop rows that cannot be in the answer, in steps."""
        if self._row_count is None:
            return
        is_short = self._bytes > SORT_BYTES_MAX // 2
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
        self._bytes = byte_count
        if self.is_large:
            for run in earlier:
                while run:
                    del run[-RUN_ROWS:]
                    yield

    @property
    def is_large(self) -> bool:
        """Whether it has too many rows to free them in one step."""
        return self._held > RUN_ROWS

    def held(self) -> Iterator[Any]:
        """Yield all rows in memory, in any order."""
        return map(itemgetter(1), chain(self._open, *self._runs))

    def rows(self) -> Iterator[tuple[bytes, Any]]:
        """Yield the rows in order, no more than wanted."""
        return map(itemgetter(0, 1), islice(self._merged(), self._row_count))

    def _merged(self) -> Iterator[_Entry]:
        self._close_run()
        return heapq.merge(*self._runs, key=_KEY)

    def _close_run(self) -> None:
        if self._open:
            self._open.sort(key=_KEY)
            self._runs.append(self._open)
            self._open = []
