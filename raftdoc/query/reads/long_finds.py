"""A find whose caller reads several pages. If no index provides the order, the result is sorted once for all pages."""

from __future__ import annotations

from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import RowSkipper
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, ReadStats, ReadSteps, ReadWork
from raftdoc.query.reads.find import (
    FindQuery,
    choose_find_plans,
    execute_find,
    may_have_more_rows,
    ordered_rows,
    project_row,
)
from raftdoc.query.reads.paging import Pager, Paging
from raftdoc.query.reads.selection import PlanChoice, apply_row_filter


def make_long_find_work(query: FindQuery, paging: Paging) -> ReadWork[FindResult]:
    """Return the work of the first page. `paging` has the same page size as the query."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        selected = apply_row_filter(query, reader)
        plans = choose_find_plans(selected, reader, None, context)
        if plans.chosen.sort == "memory" and context.budget.spill is not None:
            yield from _sort_once_for_all_pages(
                plans, selected._replace(limit=paging.row_count), paging, reader, context
            )
        else:
            yield from execute_find(selected, reader, context, plans)

    return work


def _sort_once_for_all_pages(
    plans: PlanChoice, query: FindQuery, paging: Paging, reader: DocumentReader, context: EvaluationContext
) -> ReadSteps[FindResult]:
    counters = QueryCounters(documents_max=query.documents_max, budget=context.budget)
    run, rows = ordered_rows(plans, query, reader, context, counters, RowSkipper(query.effective_skip))
    pager, left = Pager(paging, context.budget), query.limit
    for row in rows:
        if row is None:
            yield None
        else:
            is_due = pager.add(project_row(row, query, context), row.position.first, row.position.id_key)
            left -= 1
            if not left:
                break
            if (query.projection is not None and context.budget.start_next_document()) or is_due:
                yield None
    yield build_sorted_first_page(
        pager,
        reader.epoch,
        ReadStats.from_counters(run.plan, counters),
        is_end=bool(left) or not may_have_more_rows(rows),
    )


def build_sorted_first_page(pager: Pager, epoch: int, stats: ReadStats, *, is_end: bool) -> FindResult:
    """Return the first page of a sorted find. `is_end` says whether the pager holds all remaining documents."""
    rest = pager.remaining_rows(epoch, is_end=is_end)
    after = None if rest is None and is_end else CursorPosition("s", epoch, *pager.last_keys)
    return FindResult(pager.documents, after, stats, rest)
