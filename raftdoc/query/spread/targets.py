"""The parts that can have the documents of a filter."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.bounds import conjunction_of
from raftdoc.query.spread.share import Parts

ID_PATH = ("_id",)


def parts_for(filter: Filter, parts: Parts) -> list[int]:
    """Return the parts to ask: those of the ids that a filter fixes, or all. There is always one that can refuse."""
    return next(choices_of_parts(filter, parts))


def choices_of_parts(filter: Filter, parts: Parts) -> Iterator[list[int]]:
    """Yield the parts of each condition that fixes ids, and then all. Each choice has every document that matches."""
    for condition in conjunction_of(filter.root).conditions:
        if condition.path == ID_PATH and all(interval.is_point for interval in condition.intervals):
            yield sorted({parts.part_of(interval.low.key) for interval in condition.intervals}) or [0]
    yield list(range(parts.count))
