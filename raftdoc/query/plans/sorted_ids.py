"""Puts entries in the order of their ids, with a limited number of ids in memory and without a long sort."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterator
from itertools import groupby, islice, repeat
from operator import itemgetter
from typing import Final

from raftdoc.query.plans.entries import CHUNK_SIZE_MAX, EntryChunks
from raftdoc.query.reader import IndexEntry

IDS_PER_PASS_MAX: Final = 100_000
"""The maximum number of ids that one pass over the entries sorts. If there are more, further passes are made."""
IDS_PER_SORT_STEP: Final = 2048
"""The number of ids that are sorted in one step: some 0.5 ms."""
PASS_GROWTH_FACTOR: Final = 8
ID_ONLY_MARKER: Final = b"?"
"""The `exact` marker of an entry for which only the id was kept. Its value key covers only the leading fields."""


def sort_entries_by_id(
    read: Callable[[], EntryChunks], prefix: bytes, after: bytes | None, count: int, count_max: int, *, descending: bool
) -> EntryChunks:
    """Yield, in id order, one entry for each id from `read` that comes after `after`. Each entry has `prefix` as its
    value key.

    The first pass keeps `count` ids, because the caller may need no more. Later passes keep up to `count_max`.
    """
    while True:
        runs, last = yield from _collect_first_ids(read(), after, count, descending=descending)
        ids = _merge_unique(runs, descending=descending)
        entries = map(tuple.__new__, repeat(IndexEntry), zip(repeat(prefix), ids, repeat(ID_ONLY_MARKER)))
        while chunk := [*islice(entries, CHUNK_SIZE_MAX)]:
            yield chunk
        if last is None:
            return
        after, count = last, min(PASS_GROWTH_FACTOR * count, count_max)


def _collect_first_ids(
    chunks: EntryChunks, after: bytes | None, count: int, *, descending: bool
) -> Generator[list[IndexEntry], None, tuple[list[list[bytes]], bytes | None]]:
    """Return sorted runs that hold at least the first `count` ids, and the last id kept if later ones were dropped."""
    runs: list[list[bytes]] = []
    ids: list[bytes] = []
    last: bytes | None = None
    for number, chunk in enumerate(chunks):
        # Id keys begin with a tag below 0x80.
        low, high = (last or b"", after or b"\xff") if descending else (after or b"", last or b"\xff")
        ids += [entry[1] for entry in chunk if low < entry[1] < high]
        if len(ids) >= IDS_PER_SORT_STEP:
            runs.append(sorted(ids, reverse=descending))
            ids = []
            if sum(map(len, runs)) >= 2 * count:
                kept: list[bytes] = []
                first = islice(_merge_unique(runs, descending=descending), count)
                while some := list(islice(first, IDS_PER_SORT_STEP // 4)):
                    kept += some
                    yield []
                runs, last = [kept], kept[-1]
        if number:
            yield []
    return [*runs, sorted(ids, reverse=descending)], last


def _merge_unique(runs: list[list[bytes]], *, descending: bool) -> Iterator[bytes]:
    """Merge sorted runs and drop duplicates, which occur because a document with an array has several entries."""
    ids = runs[0] if len(runs) == 1 else heapq.merge(*runs, reverse=descending)
    return map(itemgetter(0), groupby(ids))
