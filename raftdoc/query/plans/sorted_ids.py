"""Puts entries in the order of their ids, with a limited number of ids in memory and without a long sort."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterator
from itertools import groupby, islice
from typing import Final

from raftdoc.query.plans.entries import CHUNK_MAX, Chunks
from raftdoc.query.reader import IndexEntry

IDS_MAX: Final = 100_000
"""The number of ids that one reading of the entries puts in order. If there are more, they are read again."""
RUN_IDS: Final = 2048
"""The number of ids that are sorted in one step: some 0.5 ms."""
GROWTH: Final = 8
NOT_KEPT: Final = b"?"
"""The `exact` of an entry of which only the id was kept. Its value key is only that of the first fields."""


def sorted_ids(
    read: Callable[[], Chunks], prefix: bytes, after: bytes | None, count: int, count_max: int, *, descending: bool
) -> Chunks:
    """Yield an entry for each id after `after` that `read` gives. Its value key is only `prefix`.

    The first reading keeps `count` ids, because the caller may need no more. Later ones keep up to `count_max`.
    """
    while True:
        runs, last = yield from _first_ids(read(), after, count, descending=descending)
        ids = _different(runs, descending=descending)
        while chunk := [IndexEntry(prefix, key, NOT_KEPT) for key in islice(ids, CHUNK_MAX)]:
            yield chunk
        if last is None:
            return
        after, count = last, min(GROWTH * count, count_max)


def _first_ids(
    chunks: Chunks, after: bytes | None, count: int, *, descending: bool
) -> Generator[list[IndexEntry], None, tuple[list[list[bytes]], bytes | None]]:
    """Return sorted runs with at least the first `count` ids, and the last of them if later ones were dropped."""
    runs: list[list[bytes]] = []
    ids: list[bytes] = []
    last: bytes | None = None
    for number, chunk in enumerate(chunks):
        # Id keys begin with a tag below 0x80.
        low, high = (last or b"", after or b"\xff") if descending else (after or b"", last or b"\xff")
        ids += [entry[1] for entry in chunk if low < entry[1] < high]
        if len(ids) >= RUN_IDS:
            runs.append(sorted(ids, reverse=descending))
            ids = []
            if sum(map(len, runs)) >= 2 * count:
                kept: list[bytes] = []
                first = islice(_different(runs, descending=descending), count)
                while some := list(islice(first, RUN_IDS // 4)):
                    kept += some
                    yield []
                runs, last = [kept], kept[-1]
        if number:
            yield []
    return [*runs, sorted(ids, reverse=descending)], last


def _different(runs: list[list[bytes]], *, descending: bool) -> Iterator[bytes]:
    """Yield the ids of sorted runs in order. A document with an array has several entries."""
    ids = runs[0] if len(runs) == 1 else heapq.merge(*runs, reverse=descending)
    return (key for key, _ in groupby(ids))
