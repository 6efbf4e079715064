"""The documents that a request selects: choosing a plan for them, and running it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeVar

from raftdoc.document import encode_key
from raftdoc.errors import IndexRequired
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.ranked import RankedSearch
from raftdoc.query.filters.shapes import ShapedFilter
from raftdoc.query.plans.costs import LARGE_RANGE_KEYS
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import DocumentSink, Rows, RowSkipper, iter_plan_entries, run_plan
from raftdoc.query.plans.insertion_order import follows_insertion_order, scan_in_insertion_order
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.planner import NO_PLAN, find_best_plans, rank_all_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.race import race_plans
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.reads.columnar import ColumnarScan, choose_columnar_scan, scan_with_columnar_fallback
from raftdoc.query.reads.geo_plans import plan_geo_read
from raftdoc.query.reads.ranked_search import plan_ranked_search
from raftdoc.query.reads.search_index_reads import SearchIndexRead
from raftdoc.query.reads.text_search import plan_text_search
from raftdoc.query.reads.vector_search import plan_vector_search

STRING_OR_OBJECT_ID_RANGE: Final = encode_key(""), encode_key([])
"""The range of the ids that are strings or objects."""


class Selection(Record, kw_only=True):
    """The filter and options by which a request selects documents, and the limits on its work.

    Like the other parts of a parsed request, it is never modified.
    """

    filter: Filter
    hint: str | None = None
    require_index: bool = False
    documents_max: int | None = None
    is_known_brief: bool = False
    """Whether parsing has already established that the request is brief: see `plans.inline_cost`."""


Query = TypeVar("Query", bound=Selection)


def apply_row_filter(query: Query, reader: DocumentReader) -> Query:
    """Return the selection of a request, restricted to the documents that it may see."""
    return query if reader.row_filter is None else query._replace(filter=query.filter.restrict_to(reader.row_filter))


class PlanChoice(FrozenRecord, frozen=True):
    chosen: Plan
    rejected: Sequence[Plan]
    search: SearchIndexRead | None = None
    """The search that produces the rows, if the chosen plan reads a derived index."""


def choose_plans(
    query: Selection,
    reader: DocumentReader,
    wanted: PlanRequirements,
    explains: bool = False,
    usable: Callable[[Any, DocumentReader, PlanRequirements, list[Plan]], list[Plan]] | None = None,
) -> PlanChoice:
    """Return the best plan for a query, and some costlier alternatives.

    With `explains`, the result has all alternatives and their costs. `usable`, if given, reduces the candidate plans to
    those that the caller can use, best first.

    Raises:
        IndexRequired: the plan would read the whole collection, although the request does not allow that.
        InvalidQuery: the hint names no index that can answer the request.
    """
    may_search = type(wanted.filter) is not ShapedFilter or wanted.hint is not None
    if may_search and (choice := _plan_search(wanted, reader)) is not None:
        return choice
    if reader.insertion_order is not None and follows_insertion_order(wanted, reader.insertion_order):
        plan = choose_plans(query, reader, wanted._replace(sort=None, row_count=None, is_ordered=False)).chosen
        is_backward = wanted.sort is not None and wanted.sort.fields[0].is_descending
        return PlanChoice(plan._replace(insertions="backward" if is_backward else "forward"), ())
    if wanted.sort is not None and wanted.sort.collation is not None and wanted.sort.has_id:
        wanted = wanted._replace(has_text_ids=bool(reader.read_keys(None, *STRING_OR_OBJECT_ID_RANGE, 1)))
    avoids_scan = query.require_index or (query.documents_max is not None and wanted.sort is None)
    plans = rank_all_plans(wanted, reader) if explains or avoids_scan else find_best_plans(wanted, reader)
    if avoids_scan:
        # Prefer any index: the cost of a full scan is only an estimate, but an index range is known.
        plans.sort(key=lambda plan: plan.is_full_scan)
    chosen, *rejected = plans if usable is None else usable(query, reader, wanted, plans)
    if query.require_index and chosen.is_full_scan and not query.filter.is_match_all:
        raise IndexRequired(
            "require_index is set, but no index can be used for this query",
            pointer="/require_index",
            mongo_code=NO_PLAN,
        )
    return PlanChoice(chosen, rejected)


def _plan_search(wanted: PlanRequirements, reader: DocumentReader) -> PlanChoice | None:
    """Return the plan of a query that reads a vector, text or geospatial index, or None for any other query."""
    if wanted.filter.has_vector_search:
        plan, nearest = plan_vector_search(wanted, reader)
        return PlanChoice(plan, (), nearest)
    if wanted.filter.text is not None:
        if isinstance(asked := wanted.filter.text.search, RankedSearch):
            plan, ranked = plan_ranked_search(asked, wanted, reader)
            return PlanChoice(plan, (), ranked)
        plan, search = plan_text_search(wanted, reader)
        return PlanChoice(plan, (), search)
    if (wanted.filter.spatial is not None or wanted.hint is not None) and (geo := plan_geo_read(wanted, reader)):
        return PlanChoice(geo[0], (), geo[1])
    return None


def columnar_scan_for(
    plans: PlanChoice, query: Selection, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
) -> ColumnarScan | None:
    """Return a columnar scan, or None if the read should use its ordinary plan."""
    if plans.search is not None or query.hint is not None or query.require_index:
        return None
    return choose_columnar_scan(plans.chosen, query.filter, reader, context, counters)


class PlanExecution(Record):
    """One execution of a plan. Rows come in the promised order, unless the plan requires an in-memory sort."""

    _plans: PlanChoice
    _query: Selection
    _reader: DocumentReader
    _context: EvaluationContext
    _counters: QueryCounters
    row_count: int | None = None
    """The number of rows that the caller needs, including skipped ones, or None for all."""
    _is_race: bool = False

    @property
    def plan(self) -> Plan:
        """The plan that gave the last rows."""
        return (self._is_race and self._counters.plan) or self._plans.chosen

    def rows(
        self, after: CursorPosition | None, skip: RowSkipper | None = None, sink: DocumentSink | None = None
    ) -> Rows:
        """Yield the rows of the plan after a position, without those that are skipped or that go to `sink`."""
        reader, context, counters = self._reader, self._context, self._counters
        plans, query, row_count = self._plans, self._query, self.row_count
        plan, filter = plans.chosen, query.filter
        if plans.search is not None:
            counters.begin_plan(plan)
            rows = plans.search.rows(reader, context, counters, after)
        elif plan.insertions:
            # The scan in insertion order ignores the ranges, so it tests the whole filter.
            predicate = filter.bind_stored(context) if plan.needs_predicate or not filter.is_match_all else None
            rows = scan_in_insertion_order(plan, reader, predicate, counters, after)
        elif plans.rejected and row_count is not None and (rivals := _find_plans_to_race(plans, query)):
            self._is_race, predicate = True, filter.bind_stored(context)
            rows = race_plans(
                *rivals, reader, predicate, counters, after, row_count=row_count, skip=skip or RowSkipper()
            )
        else:
            predicate = filter.bind_stored(context, plan.residual) if plan.needs_predicate else None
            columns = None if plan.is_bounded else self._find_columnar_fallback()
            # If the query may switch to a columnar scan, don't pass `sink`, which takes documents in bulk instead of as
            # rows. The decision to switch is based on counting the yielded rows, and would miss those documents.
            rows = run_plan(
                plan, reader, predicate, counters, after, row_count, skip, sink if columns is None else None
            )
            if columns is not None:
                rows = scan_with_columnar_fallback(rows, columns, b"" if after is None else after.id_key, row_count)
        return skip.skip_rows(rows) if skip is not None and skip.left else rows

    def _find_columnar_fallback(self) -> ColumnarScan | None:
        """Return a columnar scan to switch to if this plan's scan of the whole collection finds few matches."""
        plan = self._plans.chosen
        if not plan.is_primary_scan or not plan.needs_predicate or plan.reverse:
            return None
        return columnar_scan_for(self._plans, self._query, self._reader, self._context, self._counters)


def _find_plans_to_race(plans: PlanChoice, query: Selection) -> tuple[Plan, Plan] | None:
    """Return an id-order scan and an index plan to race, if either might find the first rows sooner."""
    if query.documents_max is not None:
        # Don't race: one of the two plans would scan the collection in id order, and the limit on examined documents
        # (`documents_max`) is only meaningful if an index restricts the documents.
        return None
    known = (plans.chosen, *plans.rejected)
    scan = next((plan for plan in known if plan.is_primary_scan and plan.order is not None), None)
    index = next(
        (plan for plan in known if plan.needs_full_id_sort and plan.is_bounded and plan.sort != "memory"), None
    )
    if scan is None or index is None or (plans.chosen is not scan and plans.chosen is not index):
        return None
    return (scan, index) if min(scan.estimated_keys, index.estimated_keys) >= LARGE_RANGE_KEYS else None


def select_id_keys(
    query: Selection, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
) -> tuple[Plan, Iterator[Sequence[bytes]]]:
    """Return the plan of a request, and the id keys of its matches in any order, for updates.

    The keys come in chunks, and an empty chunk is a pause point.
    """
    wanted = PlanRequirements(query.filter, paths=(), hint=query.hint, is_ordered=False, context=context)
    plans = choose_plans(query, reader, wanted)
    plan = plans.chosen
    if plan.is_covered and plan.index is not None and not (plan.needs_predicate or plan.insertions or plans.search):
        return plan, _iter_entry_ids(iter_plan_entries(plan, reader, counters))
    rows = PlanExecution(plans, query, reader, context, counters).rows(None)
    return plan, (() if row is None else (row.position.id_key,) for row in rows)


def _iter_entry_ids(chunks: Iterator[list[IndexEntry]]) -> Iterator[Sequence[bytes]]:
    for chunk in chunks:
        yield [entry.id_key for entry in chunk]
        yield ()
