"""Takes a random sample of a large collection, without reading the other documents.

If the ids of a range are evenly spread, the range is cut into cells of equal width. A draw reads a random cell, and
keeps one of its ids with a probability that is proportional to their number, which is uniform. Otherwise the range is
bisected, and the draws are split between the halves in proportion to their estimated sizes. A range with few ids per
draw is read whole. So every document can be drawn, and the distribution is as uniform as the estimates are accurate.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from math import exp, log, log1p
from typing import Final, cast

from raftdoc.document import decode_key, encode_key
from raftdoc.primitives.key_scale import KeyScale
from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import Rows, fetch_matching_rows
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader, IndexEntry

SAMPLE_SIZE_MAX: Final = 10_000
FULL_READ_THRESHOLD_DIVISOR: Final = 4
"""A sample of more than 1/FULL_READ_THRESHOLD_DIVISOR of the collection is taken by reading all documents."""
KEYS_PER_DRAW: Final = 512
"""Scanning this many ids takes as long as estimating two halves."""
CELL_KEYS_MEAN: Final = 24
CELL_KEYS_MAX: Final = 50
"""Random ids exceed this in one of a million cells. If a cell does, the ids are not evenly spread."""
CELLS_PER_CHECK: Final = 12
CELL_FILL_MIN: Final = 0.7
"""If the cells that were read have a smaller share of the expected ids, the others are in dense spots."""
_RANDOM_RANGE: Final = 1 << 64
_FETCH_PLAN: Final = Plan(None, (), False, False, "none", False, True, needs_predicate=False)


def can_sample(size: int, reader: DocumentReader) -> bool:
    """Return whether a sample is a small part of a collection."""
    return size <= SAMPLE_SIZE_MAX and size * FULL_READ_THRESHOLD_DIVISOR <= reader.document_count


def sample_rows(size: int, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters) -> Rows:
    """Yield `size` different documents in a random order."""
    if size > KEYS_PER_DRAW:
        yield from context.budget.leave_event_loop()
    ids: list[bytes] = []
    left: list[tuple[bytes, bytes | None, int, int]] = [(b"", None, size, reader.document_count)]
    while left:
        start, stop, count, estimate = left.pop()
        first = reader.read_keys(None, start, stop, CELL_KEYS_MAX) if estimate > KEYS_PER_DRAW * count else []
        if len(first) < 2:
            ids += yield from _reservoir_sample_ids(start, stop, count, reader, context, counters)
            continue
        last = next(reader.scan(start, stop, reverse=True))[0]
        cells = _Cells(first, last, max(1, estimate // CELL_KEYS_MEAN))
        if (drawn := (yield from _draw_from_cells(cells, count, reader, context, counters))) is not None:
            ids += drawn
            continue
        middle = _find_middle_key(first[0], last)
        low, high = (max(1, reader.estimate(None, *half)) for half in ((start, middle), (middle, stop)))
        low_count = sum([context.next_random_bits() % (low + high) < low for _ in range(count)])
        left += [half for half in ((start, middle, low_count, low), (middle, stop, count - low_count, high)) if half[2]]
        yield None
    if len(ids) < size:
        # A range had fewer ids than draws.
        ids = yield from _reservoir_sample_ids(b"", None, size, reader, context, counters)
    ids.sort(key=lambda _: context.next_random_bits())
    yield from fetch_matching_rows(
        iter([[IndexEntry(b"", key, b"") for key in ids]]), _FETCH_PLAN, reader, None, counters
    )


class _Cells:
    """Cuts the ids from the first to the last into ranges of equal width."""

    def __init__(self, first: list[bytes], last: bytes, count: int) -> None:
        """`first` has the first few ids."""
        self.count = count
        self._start, self._stop = first[0], last + b"\0"
        ends = [decode_key(key)[0] for key in (first[0], last)]
        self._key_at: Callable[[int], bytes]
        if {int, float}.issuperset(map(type, ends)):
            # The keys of numbers grow logarithmically. Dividing first avoids an overflow.
            least, greatest = cast("list[float]", ends)
            width = greatest / count - least / count
            self._key_at = lambda number: encode_key(min(least + width * number, greatest))
        else:
            scale = KeyScale([*first, last])
            low, high = scale.position_of(first[0]), scale.position_of(last)
            self._key_at = lambda number: scale.key_at(low + (high - low) * number // count)

    def range_of(self, number: int) -> tuple[bytes, bytes]:
        """Return the (start, stop) of a cell. The cells cover all ids once, whatever the scale."""
        return self._edge(number), self._edge(number + 1)

    def _edge(self, number: int) -> bytes:
        if number in (0, self.count):
            return self._stop if number else self._start
        return min(max(self._key_at(number), self._start), self._stop)


def _draw_from_cells(
    cells: _Cells, count: int, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
) -> Generator[None, None, list[bytes] | None]:
    """Return `count` different ids by rejection sampling, or None if the ids turn out not to be evenly spread."""
    drawn: dict[bytes, None] = {}
    cell_count = key_count = 0
    is_done = False
    while not is_done:
        number, slot = divmod(context.next_random_bits() % (cells.count * CELL_KEYS_MAX), CELL_KEYS_MAX)
        keys = reader.read_keys(None, *cells.range_of(number), CELL_KEYS_MAX + 1)
        counters.keys_examined += len(keys)
        if len(keys) > CELL_KEYS_MAX:
            return None
        if slot < len(keys) and len(drawn) < count:
            drawn[keys[slot]] = None
        cell_count, key_count = cell_count + 1, key_count + len(keys)
        is_done = len(drawn) == count and cell_count >= CELLS_PER_CHECK
        if is_done or not cell_count % CELLS_PER_CHECK:
            # The second test ends the draws if the range has fewer ids than its estimate, and too few for them.
            if key_count < CELL_FILL_MIN * CELL_KEYS_MEAN * cell_count or cell_count > CELL_KEYS_MAX * (count + 1):
                return None
            yield
    return list(drawn)


def _find_middle_key(first: bytes, last: bytes) -> bytes:
    """Return a key with first < key <= last."""
    length = max(len(first), len(last))
    total = sum([int.from_bytes(key.ljust(length, b"\0"), "big") for key in (first, last)])
    return ((total + 1) // 2).to_bytes(length, "big").rstrip(b"\0")


def _reservoir_sample_ids(
    start: bytes,
    stop: bytes | None,
    count: int,
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
) -> Generator[None, None, list[bytes]]:
    """Return `count` ids of a range, or all if it has fewer, by reservoir sampling with random gaps."""
    kept: list[bytes] = []
    weight = exp(log(_draw_uniform(context)) / count)
    # The index of the next id to take, counted from the first unread id.
    position = count + _draw_gap(weight, context)
    while keys := reader.read_keys(None, start, stop, KEYS_PER_DRAW):
        counters.keys_examined += len(keys)
        kept += keys[: count - len(kept)]
        while position < len(keys):
            kept[context.next_random_bits() % count] = keys[position]
            weight *= exp(log(_draw_uniform(context)) / count)
            position += 1 + _draw_gap(weight, context)
        start, position = keys[-1] + b"\0", position - len(keys)
        yield
    return kept


def _draw_gap(weight: float, context: EvaluationContext) -> int:
    return int(log(_draw_uniform(context)) / log1p(-weight)) if weight < 1 else 0


def _draw_uniform(context: EvaluationContext) -> float:
    """Return a number above 0 and up to 1."""
    return (context.next_random_bits() + 1) / _RANDOM_RANGE
