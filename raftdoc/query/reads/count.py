"""Counts the documents that a request selects."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final

from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import iter_plan_entries
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.find import choose_find_plans
from raftdoc.query.reads.selection import PlanChoice, PlanExecution, Selection, columnar_scan_for

KEYS_PER_PAUSE: Final = 512
"""The number of keys counted between two pauses: about 0.4 ms."""
RANGE_START_COST_KEYS: Final = 8
"""Starting a range takes as long as counting this many keys."""


def execute_count(
    query: Selection, reader: DocumentReader, context: EvaluationContext
) -> Iterator[tuple[int, Plan, QueryCounters] | None]:
    """Yield None as pauses, and finally the number of selected documents. No documents are read if index keys are
    enough.
    """
    counters = QueryCounters(documents_max=query.documents_max, budget=context.budget)
    plans = choose_find_plans(query, reader, (), context)
    total = yield from count_matches(plans, query, reader, context, counters)
    yield total, plans.chosen, counters


def count_matches(
    plans: PlanChoice,
    query: Selection,
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
    most: int | None = None,
) -> Generator[None, None, int]:
    """Return the number of documents that an unordered plan finds. Counting may stop once `most` is reached."""
    plan, total = plans.chosen, 0
    if query.filter.is_match_all and plans.search is None:
        return reader.document_count
    if plans.search is not None:
        counters.begin_plan(plan)
        if (known := (yield from plans.search.count(reader, context, counters))) is not None:
            return known
    scan = columnar_scan_for(plans, query, reader, context, counters) if most is None else None
    if scan is not None and (known := (yield from scan.columns.count(scan))) is not None:
        return known
    steps: Iterator[int]
    if plan.is_exact and not plan.branches and plan.has_one_entry_per_document:
        steps = _iter_key_counts(plan, reader, counters)
    elif plan.needs_predicate:
        steps = (row is not None for row in PlanExecution(plans, query, reader, context, counters).rows(None))
    else:
        steps = map(len, iter_plan_entries(plan, reader, counters))
    for found in steps:
        total += found
        if most is not None and total >= most:
            break
        if not (found and plan.needs_predicate):
            yield
    return total


def _iter_key_counts(plan: Plan, reader: DocumentReader, counters: QueryCounters) -> Iterator[int]:
    counters.begin_plan(plan)
    count = work = 0
    for first, stop in plan.ranges:
        start: bytes | None = first
        while start is not None:
            keys = reader.read_keys(plan.index, start, stop, KEYS_PER_PAUSE)
            start = keys[-1] + b"\0" if len(keys) == KEYS_PER_PAUSE else None
            counters.keys_examined += len(keys)
            count, work = count + len(keys), work + len(keys) + RANGE_START_COST_KEYS
            if work >= KEYS_PER_PAUSE:
                yield count
                count = work = 0
    yield count
