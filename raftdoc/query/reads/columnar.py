"""Decides whether a read that would examine many documents uses columns. `raftdoc.columns` implements `ColumnarEngine`.

Each attempt can return None. The read then falls back to its ordinary plan.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftdoc.document.bulky_fields import weigh_collection
from raftdoc.document.path import Path
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.costs import COST_OF_FETCH_IN_ORDER, COST_OF_ID_SORT, estimate_key_count
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import Rows
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader
from raftdoc.query.sort import Sort
from raftdoc.query.stages.plain import Limit
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Stage

COLUMN_SCAN_SPEEDUP: Final = 50
"""Scanning the columns of this many documents costs about as much as reading and testing one document."""
COLUMN_SCAN_FIXED_COST: Final = 500
"""The fixed cost of a read over columns, in the units of `Plan.cost`."""
PROBE_DOCUMENTS: Final = 256
"""A scan tests this number of documents before it estimates the share that matches."""
MATCH_THRESHOLD_DIVISOR: Final = 3
"""If more than 1/MATCH_THRESHOLD_DIVISOR of the documents match, scanning is faster than fetching the matches by id."""


class ColumnarStageResult(NamedTuple):
    rows: Rows
    """Unless a stage has grouped them, the documents contain only the paths that later stages read."""
    stage_count: int
    """How many of the stages are done."""
    groups: Iterator[list[Any] | None] | None = None
    """Used instead of `rows` if a shard has run its last stage: the partial groups for the merge."""


class ColumnarEngine(Protocol):
    """The columns of one node. Each method yields None as pauses. The filter of the scan comes before all stages."""

    @property
    def documents_min(self) -> int:
        """The minimum `weigh_collection` for columns. If 0, every read that can use columns does so, at any cost."""

    @property
    def byte_count(self) -> int:
        """The memory of all columns."""

    def count(self, scan: ColumnarScan) -> Generator[None, None, int | None]:
        """Return the number of matches."""

    def read_values(self, scan: ColumnarScan, path: Path) -> Generator[None, None, Iterator[list[Any]] | None]:
        """Return batches of the matches' values at a path (see `elements_at`). Each value appears at least once."""

    def select_rows(
        self, scan: ColumnarScan, stages: Sequence[Stage], after: bytes = b""
    ) -> Generator[None, None, Rows | None]:
        """Return the matches after an id key, in id order. The result includes at least those that the stages need."""

    def run_leading_stages(
        self, scan: ColumnarScan, stages: Sequence[Stage], *, is_shard: bool = False
    ) -> Generator[None, None, ColumnarStageResult | None]:
        """Run the leading stages on columns, if one of them groups or counts. With `is_shard`, that stage is the last
        one.
        """


class ColumnarScan(NamedTuple):
    """A read that columns may answer."""

    columns: ColumnarEngine
    reader: DocumentReader
    filter: Filter
    plan: Plan
    cost: float
    """The cost of the ordinary plan: see `Plan.cost`."""
    context: EvaluationContext
    counters: QueryCounters

    @property
    def is_forced(self) -> bool:
        return not self.columns.documents_min

    def find_top_candidates(self, sort: Sort, row_count: int) -> Generator[None, None, Rows | None]:
        """Return a superset of the first `row_count` matches in sort order, or None if columns do not help."""
        if row_count * MATCH_THRESHOLD_DIVISOR > self.reader.document_count and not self.is_forced:
            return None
        return (yield from self.columns.select_rows(self, (SortStage(sort, "/sort", row_count), Limit(row_count))))


def choose_columnar_scan(
    plan: Plan, filter: Filter, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
) -> ColumnarScan | None:
    """Return a columnar scan for all rows of a plan. Return None if the plan is cheap, or needs an order or limit that
    columns do not support.
    """
    columns: ColumnarEngine | None = context.budget.columns
    if columns is None or weigh_collection(reader.document_count, reader.document_bytes) < columns.documents_min:
        return None
    if reader.insertion_order is not None or counters.documents_max is not None or plan.presorted is not None:
        return None
    cost = _estimate_plan_cost(plan, reader)
    if columns.documents_min and cost < COLUMN_SCAN_FIXED_COST:
        return None
    return ColumnarScan(columns, reader, filter, plan, cost, context, counters)


def _estimate_plan_cost(plan: Plan, reader: DocumentReader) -> float:
    """Return the cost of reading all rows of a plan. The planner does not compute a cost for a plan without
    alternatives.
    """
    if plan.is_full_scan:
        return reader.document_count
    if plan.estimated_keys or plan.is_covered or plan.branches:
        return plan.cost
    return estimate_key_count(plan, reader.estimate) * (
        1 if plan.is_primary_scan else COST_OF_ID_SORT + COST_OF_FETCH_IN_ORDER
    )


def scan_with_columnar_fallback(rows: Rows, scan: ColumnarScan, after: bytes, row_count: int | None) -> Rows:
    """Yield the rows of a scan in id order. If few documents match, switch to columns for the rest."""
    counters, count = scan.counters, scan.reader.document_count
    first, match_count, due = counters.documents_examined, 0, PROBE_DOCUMENTS
    if scan.is_forced and (chosen := (yield from scan.columns.select_rows(scan, (), after))) is not None:
        yield from chosen
        return
    for row in rows:
        yield row
        if row is not None:
            match_count += 1
        elif (examined := counters.documents_examined - first) >= due:
            if match_count * MATCH_THRESHOLD_DIVISOR > examined:
                break
            due *= 8
            cost = count if row_count is None else min(count, examined * (row_count - match_count) / (match_count + 1))
            if cost >= max(COLUMN_SCAN_FIXED_COST, count / COLUMN_SCAN_SPEEDUP):
                rest = scan._replace(cost=cost)
                if (
                    chosen := (yield from scan.columns.select_rows(rest, (), counters.scanned_to or after))
                ) is not None:
                    rows = chosen
                    break
    yield from rows
