"""Yields the entries of a plan in the promised order, each document once. See `orders` for the terminology.

A *run* is a set of index ranges that have the same values in the fixed fields. A plan with several runs, or with
branches, merges them. A position is a point in the promised order, given by a sort key and an id, from which every run
can resume.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Final

from raftdoc.document.key import BYTE_INVERSION_TABLE
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import CHUNK_SIZE_INITIAL, CHUNK_SIZE_MAX, EntryChunks, EntryScan
from raftdoc.query.plans.key_fields import (
    leading_field_keys,
    ranges_after_prefix,
    ranges_from_prefix,
    ranges_with_prefix,
    split_fields,
)
from raftdoc.query.plans.orders import FIELDS_CACHE_SIZE, IndexField, ScanOrder
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.sorted_ids import IDS_PER_PASS_MAX, sort_entries_by_id
from raftdoc.query.reader import DocumentReader, IndexEntry

REVERSED_GROUP_SIZE_MAX: Final = 16
"""If a group arrives in the reverse of the wanted id order and is larger than this, it is
rescanned from its other end.
"""
SORTED_GROUP_SIZE_MAX: Final = 512
"""If a group needs sorting by id and is larger than this, only its ids are kept in memory."""
RUN_IDS_MIN: Final = 1000
"""The runs of a merge share the memory for ids, but each may hold this many."""

_ENTRY_ID_KEY = itemgetter(1)


def ordered_entries(
    plan: Plan, reader: DocumentReader, counters: QueryCounters, after: CursorPosition | None, row_count: int | None
) -> EntryChunks:
    """Yield the entries after a position. `row_count` is how many documents the caller expects to need, or None for
    all.
    """
    # One more entry shows whether there are more rows.
    wanted = None if row_count is None else row_count + 1
    if after is None:
        if plan.is_in_key_order:
            return EntryScan(plan, reader, counters, wanted).iter_chunks(plan.ranges, reverse=plan.reverse)
        if (few := _try_sort_few_entries(plan, reader, counters)) is not None:
            return iter((few,))
    parts = [(each, ranges) for each in plan.branches or (plan,) for ranges in _split_into_runs(each)]
    ids_max = max(RUN_IDS_MIN, IDS_PER_PASS_MAX // max(1, len(parts)))
    ids_first = ids_max if wanted is None or plan.needs_predicate else min(ids_max, wanted)
    share = wanted if wanted is None or len(parts) <= 1 else wanted // len(parts) + 2
    runs = [
        _OrderedRun(each, ranges, EntryScan(each, reader, counters, share), ids_first, ids_max)
        for each, ranges in parts
    ]
    return runs[0].iter_chunks(after) if len(runs) == 1 else _merge_runs(runs, after, wanted)


def _try_sort_few_entries(plan: Plan, reader: DocumentReader, counters: QueryCounters) -> list[IndexEntry] | None:
    """Return all entries in id order, if the plan would have to sort or merge them, and they fit in one chunk.

    Most queries find only a few, and setting up their runs would cost more than reading them.
    """
    found: list[IndexEntry] = []
    left = CHUNK_SIZE_MAX
    for part in plan.branches or (plan,):
        order, are_keys = part.order, part.are_points and part.has_unique_points
        if part.index is None or order is None or len(part.ranges) >= left:
            return None
        is_merged_by_id = len(order.keys) == 1 and (are_keys or plan.branches or part.run_count > 1)
        if not is_merged_by_id and (plan.branches or not order.needs_full_sort):
            return None
        if are_keys:
            entries = reader.get_entries(part.index, part.ranges)
        else:
            entries = reader.read_entries(part.index, part.ranges, left, None, False)[0]
        if not (left := left - len(entries)):
            return None
        if part.key_filter is not None and entries:
            entries = EntryScan(part, reader, QueryCounters(budget=counters.budget)).filter_entries(
                entries, reverse=False
            )
        found += entries
    counters.keys_examined += CHUNK_SIZE_MAX - left
    return found if len(found) < 2 or order is None else _sort_by_id(found, order)


def _sort_by_id(entries: list[IndexEntry], order: ScanOrder) -> list[IndexEntry]:
    # Deduplicate, because a document with an array has several entries.
    by_id = dict(zip(map(_ENTRY_ID_KEY, entries), entries, strict=True))
    return sorted(by_id.values(), key=_ENTRY_ID_KEY, reverse=order.is_id_descending)


def _split_into_runs(plan: Plan) -> list[Sequence[KeyRange]]:
    if plan.run_count == 1:
        return [plan.ranges] if plan.ranges else []
    assert plan.order is not None, plan.name
    if plan.run_count == len(plan.ranges) and plan.bounded_count == plan.order.fixed:
        return [[bounds] for bounds in plan.ranges]
    fixed = plan.order.fixed
    return [list(ranges) for _, ranges in groupby(plan.ranges, lambda bounds: leading_field_keys(bounds[0], fixed))]


def _merge_runs(runs: list[_OrderedRun], after: CursorPosition | None, wanted: int | None) -> EntryChunks:
    """Merge the runs. The heap has the next entry of each run, or None with the smallest key if the run must read."""
    heap: list[tuple[bytes, int, IndexEntry | None]] = [(b"", number, None) for number in range(len(runs))]
    chunks = [run.iter_chunks(after) for run in runs]
    merge_keys = [run.make_merge_key_function() for run in runs]
    unmerged: list[Iterator[IndexEntry]] = [iter(())] * len(runs)
    found: list[IndexEntry] = []
    last, work, size = None, 0, min(wanted or CHUNK_SIZE_INITIAL, CHUNK_SIZE_MAX)
    while heap:
        merge_key, number, entry = heap[0]
        if entry is None:
            chunk = next(chunks[number], None)
            if chunk is None:
                heapq.heappop(heap)
                continue
            unmerged[number] = iter(chunk)
        elif merge_key != last:
            # The entries of one document have the same merge key.
            last = merge_key
            found.append(entry)
        work += CHUNK_SIZE_INITIAL if entry is None else 1
        entry = next(unmerged[number], None)
        heapq.heapreplace(heap, (b"" if entry is None else merge_keys[number](entry), number, entry))
        if len(found) >= size or work >= 2 * CHUNK_SIZE_MAX:
            yield found
            found, work = [], 0
            size = CHUNK_SIZE_INITIAL if wanted is not None and wanted <= size else min(2 * size, CHUNK_SIZE_MAX)
    if found:
        yield found


class _OrderedRun:
    def __init__(self, plan: Plan, ranges: Sequence[KeyRange], scan: EntryScan, ids_first: int, ids_max: int) -> None:
        """`ids_first` and `ids_max`: see `sort_entries_by_id`."""
        assert plan.order is not None, plan.name
        self._order = plan.order
        self._fields = plan.fields
        self._has_ids_in_keys = plan.index is not None and not plan.index.unique
        self._ranges = ranges
        self._scan = scan
        self._id_counts = ids_first, ids_max

    def iter_chunks(self, after: CursorPosition | None) -> EntryChunks:
        """Yield the entries after a position."""
        if after is None and self._order.groups == "read":
            return self._scan.iter_chunks(self._ranges, reverse=self._order.reverse)
        return self._iter_groups(after)

    def _iter_groups(self, after: CursorPosition | None) -> EntryChunks:
        order, ranges = self._order, self._ranges
        if after is not None:
            prefix, side = self._locate(after)
            if side == 0:
                yield from self._iter_group(prefix, after.id_key)
            ranges = (ranges_from_prefix if side > 0 else ranges_after_prefix)(ranges, prefix, reverse=order.reverse)
        if order.groups == "read":
            yield from self._scan.iter_chunks(ranges, reverse=order.reverse)
        elif ranges and order.tied == order.fixed:
            yield from self._iter_group(leading_field_keys(ranges[0][0], order.fixed), None)
        else:
            while ranges and (large := (yield from self._iter_small_groups(ranges))) is not None:
                yield from self._iter_group(large, None)
                ranges = ranges_after_prefix(ranges, large, reverse=order.reverse)

    def _iter_small_groups(self, ranges: Sequence[KeyRange]) -> Generator[list[IndexEntry], None, bytes | None]:
        """Yield entries up to the first large group, and return that group's key prefix, or
        None if no group is large.
        """
        order, scan = self._order, self._scan
        is_whole, size_max = (
            order.tied == len(self._fields),
            REVERSED_GROUP_SIZE_MAX if order.groups == "reverse" else SORTED_GROUP_SIZE_MAX,
        )
        group: list[IndexEntry] = []
        prefix = b""
        for chunk in scan.iter_chunks(ranges, reverse=order.reverse):
            found: list[IndexEntry] = []
            for entry in chunk:
                if group and entry[0].startswith(prefix):
                    group.append(entry)
                    continue
                found += group if len(group) < 2 else _sort_by_id(group, order)
                group = [entry]
                prefix = entry[0] if is_whole else leading_field_keys(entry[0], order.tied)
            if group and not scan.last_key.startswith(prefix):
                found, group = found + _sort_by_id(group, order), []
            yield found
            if len(group) > size_max:
                return prefix
        if group:
            yield _sort_by_id(group, order)
        return None

    def _iter_group(self, prefix: bytes, after: bytes | None) -> EntryChunks:
        """Yield the entries of a group in the order of their ids, after the id key `after`."""
        ranges, descending = ranges_with_prefix(self._ranges, prefix), self._order.is_id_descending
        if self._order.tied == len(self._fields) and self._has_ids_in_keys:
            return self._scan.iter_chunks(ranges, reverse=descending, after=None if after is None else (prefix, after))
        read = partial(self._scan.iter_chunks, ranges)
        return sort_entries_by_id(read, prefix, after, *self._id_counts, descending=descending)

    def _locate(self, after: CursorPosition) -> tuple[bytes, int]:
        """Return the key prefix of the entries nearest to a position, and their side relative to it.

        The side is positive if they come after the position, negative if before, and 0 if they are its group.
        """
        order = self._order
        own = split_fields(self._ranges[0][0], order.fixed)
        constant = {
            field.path: (key, field.is_descending)
            for field, key in zip(self._fields, own, strict=False)
            if not field.is_multikey
        }
        id_key = after.id_key.translate(BYTE_INVERSION_TABLE) if order.is_id_descending else after.id_key
        for asked, key in zip(order.keys, [*split_fields(after.first, len(order.keys) - 1), id_key], strict=True):
            if asked.path in constant:
                # The position may come from another run, or from another branch's multikey document, and so have a
                # different value here.
                mine, is_descending = constant[asked.path]
                mine = mine if is_descending == asked.is_descending else mine.translate(BYTE_INVERSION_TABLE)
                if mine != key:
                    return b"".join(own), 1 if mine > key else -1
            elif len(own) < order.tied:
                is_alike = self._fields[len(own)].is_descending == asked.is_descending
                own.append(key if is_alike else key.translate(BYTE_INVERSION_TABLE))
        return b"".join(own), 0

    def make_merge_key_function(self) -> Callable[[IndexEntry], bytes]:
        """Return the function that gives an entry's merge key: the keys of the sort, which end with the id."""
        order = self._order
        ids = BYTE_INVERSION_TABLE if order.is_id_descending else None
        if len(order.keys) == 1:
            return _ENTRY_ID_KEY if ids is None else lambda entry: entry[1].translate(ids)
        steps = _locate_sort_fields(order, self._fields)
        if steps is None:
            # Fast path. The fixed fields have the same length in all entries of a run.
            start = len(leading_field_keys(self._ranges[0][0], order.fixed))
            values = BYTE_INVERSION_TABLE if order.reverse else None
            return lambda entry: entry[0][start:].translate(values) + entry[1].translate(ids)
        count = max(steps)[0] + 1

        def merge_key_of(entry: IndexEntry) -> bytes:
            parts = split_fields(entry[0], count)
            sort_key = b"".join(
                [parts[at].translate(BYTE_INVERSION_TABLE) if is_turned else parts[at] for at, is_turned in steps]
            )
            return sort_key + entry[1].translate(ids)

        return merge_key_of


@lru_cache(FIELDS_CACHE_SIZE)
def _locate_sort_fields(order: ScanOrder, fields: tuple[IndexField, ...]) -> Sequence[tuple[int, bool]] | None:
    """Return the position in the index of each sort field before the id, and whether its direction differs there.

    Return None if the sort fields are exactly the fields after the fixed ones, in the direction of the scan.
    """
    positions = {field.path: at for at, field in enumerate(fields) if not field.is_multikey}
    steps = [
        (positions[key.path], fields[positions[key.path]].is_descending != key.is_descending) for key in order.keys[:-1]
    ]
    return None if steps == [(at, order.reverse) for at in range(order.fixed, len(fields))] else steps
