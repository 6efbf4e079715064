"""The entry point for columnar reads on a node. Implements `query.reads.columnar.ColumnarEngine`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np

from raftdoc.columns.accumulators import DocumentFetcher
from raftdoc.columns.column import BATCH_ROWS, Column, ValueKind
from raftdoc.columns.encoding import encode_column, field_column
from raftdoc.columns.extraction import (
    ColumnsNotCached,
    ColumnTable,
    extract_columns_by_id,
    read_whole_documents,
    sort_id_keys,
)
from raftdoc.columns.filters import filter_documents
from raftdoc.columns.groups import shard_partial_groups
from raftdoc.columns.needs import (
    GROUPING_STAGES,
    NeededPaths,
    add_filter,
    find_needed_paths,
    may_have_array_index,
    stages_through_grouping,
)
from raftdoc.columns.numbering import factorise, representation_key
from raftdoc.columns.stages import VECTORISED_STAGE_NAMES, ColumnPipelineRunner, fallback_reason, iter_documents
from raftdoc.columns.steps import FALLBACK_ERRORS, ColumnarUnsupported, NumberArray, Pausable
from raftdoc.columns.store import ColumnStore, negative_cache_guard
from raftdoc.document.path import Path
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.query.context import ColumnUsage
from raftdoc.query.plans.execute import ROWS_PER_PAUSE, MatchedRow, Rows, iter_plan_entries
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.columnar import ColumnarScan, ColumnarStageResult
from raftdoc.query.sharded.groups import GROUPING_STAGE_TYPES, has_ordered_accumulator
from raftdoc.query.stages.plain import Limit, Skip
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Stage

INDEX_FETCH_DOCUMENTS_MAX: Final = 200_000
"""The maximum number of documents that a read may fetch through an index to build temporary columns."""
TEMPORARY_BUDGET_DIVISOR: Final = 8
"""Temporary columns, and whole documents for a result, may use the column budget divided by this."""
_PLACEHOLDER_POSITION: Final = CursorPosition("p", 0, b"", b"")


class ColumnEngine:
    def __init__(self, bytes_max: int, documents_min: int) -> None:
        self.documents_min = documents_min
        self._store = ColumnStore(bytes_max, is_forced=not documents_min)
        # Warm up pyarrow: its first calls import more modules, and the first query should not pay for that.
        encode_column([{"$date": "2000-01-01T00:00:00Z"}, "text", 1]).values()

    @property
    def byte_count(self) -> int:
        return self._store.byte_count

    def count(self, scan: ColumnarScan) -> Pausable[int | None]:
        attempt = _ColumnarRead(self._store, scan)
        try:
            yield from attempt.load_and_filter(NeededPaths())
        except FALLBACK_ERRORS as error:
            attempt.record_fallback(error)
            return None
        attempt.finish("$count")
        return len(attempt.documents)

    def read_values(self, scan: ColumnarScan, path: Path) -> Pausable[Iterator[list[Any]] | None]:
        attempt = _ColumnarRead(self._store, scan)
        try:
            if may_have_array_index(path):
                raise ColumnarUnsupported("the path names an element of an array")
            (need := NeededPaths()).add_whole(path)
            yield from attempt.load_and_filter(need)
        except FALLBACK_ERRORS as error:
            attempt.record_fallback(error)
            return None
        attempt.finish("distinct")
        columns = _elements_at(attempt.documents, path)
        different = (each.take(factorise(representation_key(each), len(each)).firsts) for each in columns)
        return (batch.values() for each in different for batch in each.batches())

    def select_rows(self, scan: ColumnarScan, stages: Sequence[Stage], after: bytes = b"") -> Pausable[Rows | None]:
        attempt = _ColumnarRead(self._store, scan)
        try:
            narrowing = _stages_through_top_k(stages)
            need, joined = find_needed_paths(narrowing)
            yield from attempt.load_and_filter(need, after)
            if (yield from attempt.run(narrowing, joined)) < len(narrowing):
                raise ColumnarUnsupported(attempt.runner.reason)
        except FALLBACK_ERRORS as error:
            attempt.record_fallback(error)
            return None
        attempt.finish()
        rows = attempt.documents.data
        return _fetch_stored_rows(scan, attempt.table, np.unique(rows) if narrowing else rows)

    def run_leading_stages(
        self, scan: ColumnarScan, stages: Sequence[Stage], *, is_shard: bool = False
    ) -> Pausable[ColumnarStageResult | None]:
        attempt = _ColumnarRead(self._store, scan)
        try:
            need, joined = find_needed_paths(stages_through_grouping(stages))
            yield from attempt.load_and_filter(need)
        except FALLBACK_ERRORS as error:
            attempt.record_fallback(error)
            return None
        count = yield from attempt.run(stages[:-1] if is_shard else stages, joined)
        scan.context.budget.joined_count += attempt.runner.joined_count
        if is_shard and count == len(stages) - 1:
            try:
                groups = yield from attempt.shard_partial_groups(stages[-1])
            except FALLBACK_ERRORS as error:
                attempt.runner.reason = fallback_reason(error)
            else:
                attempt.finish(VECTORISED_STAGE_NAMES[type(stages[-1])])
                return ColumnarStageResult(iter(()), len(stages), groups)
        if need.is_whole and not attempt.runner.is_closed:
            # The remaining stages need whole documents, but the columns have only some of the fields.
            attempt.record_fallback(ColumnarUnsupported(attempt.runner.reason))
            return None
        attempt.finish()
        return ColumnarStageResult(_column_to_rows(attempt.documents, attempt.table if is_shard else None), count)


class _ColumnarRead:
    """One attempt to serve a read from columns. It also records what `explain` reports about that."""

    table: ColumnTable
    documents: Column
    runner: ColumnPipelineRunner
    _completed: DocumentFetcher

    def __init__(self, store: ColumnStore, scan: ColumnarScan) -> None:
        self._store = store
        self._scan = scan
        self._row_count = 0
        self._has_all = True
        """Whether the table covers the whole collection, rather than only the documents that the plan's index finds."""

    def load_and_filter(self, need: NeededPaths, after: bytes = b"") -> Pausable[None]:
        """Load the columns, and filter the documents after the id key `after`. Raises one of FALLBACK_ERRORS."""
        scan = self._scan
        add_filter(need, scan.filter.root)
        try:
            self.table = yield from self._store.get_table(scan.reader, need, scan.cost, scan.context.budget)
        except ColumnsNotCached:
            if scan.plan.is_full_scan or scan.plan.is_covered or scan.cost > INDEX_FETCH_DOCUMENTS_MAX:
                raise
            # Cache a failure under a key that includes the cost's magnitude, because a much smaller index range may
            # fit.
            with negative_cache_guard(scan.reader.columns_view().kept, f"{need!r} {int(scan.cost).bit_length()}"):
                self.table, self._has_all = (yield from self._build_temporary_columns(need)), False
        # Not a bound method: that would create a reference cycle, and the columns would stay alive until a GC run.
        self._completed = partial(
            _fetch_whole_documents, scan.reader, self.table, self._store.bytes_max // TEMPORARY_BUDGET_DIVISOR
        )
        self.runner = ColumnPipelineRunner(self._store, scan.context, self._completed)
        documents = Column.from_fields(self.table.columns, len(self.table.ids))
        if after:
            documents = documents.take(np.arange(self.table.row_after(after), len(documents)))
        self._row_count = len(documents)
        self.documents = yield from filter_documents(scan.filter, documents, self.runner.values)

    def _build_temporary_columns(self, need: NeededPaths) -> Pausable[ColumnTable]:
        """Build temporary columns, for this read only, from the documents that the plan's index finds."""
        scan, id_keys = self._scan, list[bytes]()
        yield from scan.context.budget.leave_event_loop()
        plan = scan.plan if scan.plan.branches else scan.plan._replace(order=None)
        for chunk in iter_plan_entries(plan, scan.reader, scan.counters):
            id_keys += [entry.id_key for entry in chunk]
            if len(id_keys) > 2 * INDEX_FETCH_DOCUMENTS_MAX:
                raise ColumnarUnsupported("the index finds many more documents than its estimate")
            yield
        bytes_max = self._store.bytes_max // TEMPORARY_BUDGET_DIVISOR
        return (yield from extract_columns_by_id(scan.reader, need.members, sort_id_keys(id_keys), bytes_max))

    def run(self, stages: Sequence[Stage], joined: Mapping[int, NeededPaths]) -> Pausable[int]:
        """Run as many leading stages as possible on columns, and return their number."""
        self.documents = yield from self.runner.run(stages, self.documents, joined)
        return len(self.runner.names)

    def shard_partial_groups(self, stage: Stage) -> Pausable[Iterator[list[Any] | None]]:
        """Return a shard's partial results for a stage that groups or counts. Raises one of FALLBACK_ERRORS."""
        if not isinstance(stage, GROUPING_STAGE_TYPES):
            return iter([[b"", len(self.documents)]])
        if has_ordered_accumulator(stage):
            raise ColumnarUnsupported("an accumulator needs the values of all shards in their order")
        return (
            yield from shard_partial_groups(
                stage, self.documents, self.runner.values, self._completed, self.table.id_keys
            )
        )

    def finish(self, *names: str) -> None:
        """Record that the read was served from columns. `names` lists additional stages to report in `explain`."""
        counters = self._scan.counters
        counters.documents_examined += self._row_count
        counters.is_on_columns = self._has_all
        first = [] if self._scan.filter.is_match_all else ["$match"]
        if self._record_for_explain(ColumnUsage((*first, *self.runner.names, *names), self.runner.reason)):
            counters.budget.costs = counters

    def record_fallback(self, error: Exception) -> None:
        if self._scan.context.budget.column_use is None:
            self._record_for_explain(ColumnUsage((), fallback_reason(error)))

    def _record_for_explain(self, use: ColumnUsage) -> bool:
        """Record the column use for `explain`, if this read is of the request's own
        collection. Return whether it is.
        """
        budget = self._scan.context.budget
        # A join has its own counters, and starts after the request has begun to read its own collection.
        if budget.costs is not None and budget.costs is not self._scan.counters:
            return False
        earlier = budget.column_use
        budget.column_use = use if earlier is None or use.reason else use._replace(reason=earlier.reason)
        return True


def _stages_through_top_k(stages: Sequence[Stage]) -> Sequence[Stage]:
    """Return the leading stages up to and including a sort with a limit.

    These stages give the same output if they are rerun on only the source documents of that output.

    Raises:
        ColumnarUnsupported: `stages` is not empty, and does not start with such a prefix.
    """
    for position, stage in enumerate(stages):
        if isinstance(stage, SortStage) and stage.limit is not None:
            return [*stages[: position + 1], Limit(stage.limit)]
        if isinstance(stage, (*GROUPING_STAGES, SortStage, Skip, Limit)):
            break
    if stages:
        raise ColumnarUnsupported("the result has whole documents")
    return ()


def _elements_at(column: Column, path: Path) -> Iterator[Column]:
    """Yield columns that hold the `elements_at` a path for all rows, in no particular order."""
    if path:
        yield from _elements_at(field_column(column, path[0]), path[1:])
    else:
        yield column.where(~column.kind_mask(ValueKind.MISSING, ValueKind.ARRAY))
    if column.has_kind(ValueKind.ARRAY):
        elements = column.flatten()[0]
        yield from _elements_at(elements.where(elements.kind_mask(ValueKind.OBJECT)), path) if path else [elements]


def _id_keys(table: ColumnTable, rows: NumberArray) -> Iterator[bytes]:
    for start in range(0, len(rows), BATCH_ROWS):
        yield from table.id_keys(rows[start : start + BATCH_ROWS])


def _fetch_whole_documents(
    reader: DocumentReader, table: ColumnTable, bytes_max: int, documents: Column
) -> Pausable[Column]:
    return read_whole_documents(reader, _id_keys(table, documents.data), bytes_max)


def _fetch_stored_rows(scan: ColumnarScan, table: ColumnTable, rows: NumberArray) -> Rows:
    """Yield the stored documents for the given rows of the table."""
    count = byte_count = 0
    for id_key in _id_keys(table, rows):
        body = scan.reader.get(id_key)
        assert body is not None, id_key
        yield MatchedRow(CursorPosition("p", 0, b"", id_key), body, None)
        count, byte_count = count + 1, byte_count + len(body)
        if count >= ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES:
            count = byte_count = 0
            yield None


def _column_to_rows(documents: Column, table: ColumnTable | None) -> Rows:
    """Yield the documents of a column as rows. If `table` is given, each row has its source document's id key."""
    id_keys = None if table is None else _id_keys(table, documents.data)
    for document in iter_documents(documents):
        if document is None:
            yield None
        else:
            yield MatchedRow(
                _PLACEHOLDER_POSITION if id_keys is None else CursorPosition("p", 0, b"", next(id_keys)), None, document
            )
