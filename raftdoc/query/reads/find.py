"""A page of the documents that match a filter. It runs in steps, and yields None as pauses.

query = parse_find(body, "")                                # of POST .../query
for step in execute_find(query, reader, context): ...       # None: a pause; at last a FindResult
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.path import Path
from raftdoc.errors import InvalidCursor, InvalidQuery, PositionLost
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.limits import KIB, LIST_BYTES_MAX, SCAN_SLICE_BYTES
from raftdoc.primitives.records import Record, factory
from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import DocumentSink, MatchedRow, Rows, RowSkipper, new_tuple
from raftdoc.query.plans.insertion_order import position_after_insert, sequence_number_at
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.planner import rank_all_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.projections.projection import Projection
from raftdoc.query.reader import DocumentReader, InsertionOrder
from raftdoc.query.reads.paging import PageBookmark, RemainingRows
from raftdoc.query.reads.selection import (
    PlanChoice,
    PlanExecution,
    Selection,
    apply_row_filter,
    choose_plans,
    columnar_scan_for,
)
from raftdoc.query.reads.sorted_rows import sort_top_rows
from raftdoc.query.sort import Sort
from raftdoc.query.values.extent import encode_result

LOOK_AHEAD_STEPS: Final = 4
"""The number of steps to look ahead after a page is full, to find out whether it is the last page."""
PROJECTED_BATCH_BYTES: Final = 48 * KIB
"""Projecting this much takes about 0.3 ms. A batch needs only some of its fields decoded: see `decode_fields`."""


class FindQuery(Selection, kw_only=True):
    """`limit` rows in an order, after `skip` rows or after a position."""

    sort: Sort | None = None
    projection: Projection | None = None
    limit: int
    skip: int = 0
    after: CursorPosition | None = None
    bytes_max: int = LIST_BYTES_MAX
    """The approximate size of the documents in a page."""
    is_tailing: bool = False
    """Whether the last page of a capped collection also has a position, from which later inserts can be read."""
    is_last_page: bool = False
    """Whether the caller reads nothing after `limit` rows, so that a full page needs no position."""
    row_count: int = 0
    """How many documents of a view the caller may read from this page on. It is not sent to other nodes."""
    ahead_ms: int | None = None
    """If `row_count` is only a guess, how long computing that many may take before the page is computed alone."""

    @property
    def effective_skip(self) -> int:
        """The number of rows to skip. Only the first page skips any."""
        return self.skip if self.after is None else 0


class ReadStats(NamedTuple):
    """The costs of an answer."""

    documents_examined: int
    keys_examined: int
    index_name: str | None
    """The name of the index that was read, or None if documents were read directly."""

    @classmethod
    def from_counters(cls, plan: Plan, counters: QueryCounters) -> ReadStats:
        index_name = None if counters.is_on_columns else plan.index_name
        return new_tuple(cls, (counters.documents_examined, counters.keys_examined, index_name))


class FindResult(NamedTuple):
    documents: list[bytes]
    """The projected documents as JSON."""
    after: CursorPosition | None
    """The position from which the next page continues, or None if this is the last page."""
    stats: ReadStats
    rest: RemainingRows | PageBookmark | None = None
    """The rest of the result, if it is already computed: see `paging`. Only set for a request with a `Paging`."""


def choose_find_plans(
    query: Selection,
    reader: DocumentReader,
    paths: tuple[Path, ...] | None = None,
    context: EvaluationContext | None = None,
    *,
    explains: bool = False,
) -> PlanChoice:
    """Return the plan for a request, as `choose_plans` does.

    `paths` are the paths needed from each row apart from the filter's. None means the whole document, or the projected
    paths.

    Raises:
        IndexRequired: it would read the whole collection, although the request does not allow that.
        InvalidCursor: no plan can continue from the position of its cursor.
        InvalidQuery: the hint names no index that can answer the request.
    """
    is_page = type(query) is FindQuery and (query.after is not None or query.sort is not None)
    wanted = build_plan_requirements(query, paths, context)
    return choose_plans(query, reader, wanted, explains, _rank_plans_for_page if is_page else None)


def build_plan_requirements(
    query: Selection, paths: tuple[Path, ...] | None = None, context: EvaluationContext | None = None
) -> PlanRequirements:
    """Return the plan requirements of a request."""
    if not isinstance(query, FindQuery):
        return PlanRequirements(query.filter, paths=paths, hint=query.hint, is_ordered=False, context=context)
    if query.projection is not None:
        paths = query.projection.included_paths
    sort = query.sort if query.sort is not None and query.sort.fields else None
    skip = query.skip and query.effective_skip
    return PlanRequirements(query.filter, sort, query.limit + skip, paths, query.hint, skip=skip, context=context)


def _rank_plans_for_page(
    query: FindQuery, reader: DocumentReader, wanted: PlanRequirements, plans: list[Plan]
) -> list[Plan]:
    """Return the plans that can give a page, the best first."""
    if query.after is not None:
        goes_on = partial(_can_resume_from, query.after, is_sorted=query.sort is not None)
        plans = list(filter(goes_on, plans)) or list(filter(goes_on, rank_all_plans(wanted, reader)))
        if not plans:
            raise InvalidCursor("the cursor belongs to a query with another order")
    if plans[0].sort == "memory" and plans[0].is_full_scan and _may_hit_page_byte_limit(query, reader):
        # The costs assume that all wanted rows fit in one page. If they do not, each page would rescan the whole
        # collection.
        plans.sort(key=lambda plan: plan.sort == "memory")
    return plans


def _may_hit_page_byte_limit(query: FindQuery, reader: DocumentReader) -> bool:
    """Return whether documents of the mean size fill a page before it has all wanted rows."""
    return min(query.limit, reader.document_count) * reader.document_bytes > query.bytes_max * reader.document_count


def _can_resume_from(after: CursorPosition, plan: Plan, *, is_sorted: bool) -> bool:
    if plan.is_primary_scan and plan.sort != "memory" and after.kind == ("q" if plan.reverse else "p"):
        # If the order depends only on the id, the id alone is a sufficient position.
        return True
    return after.kind == ("s" if is_sorted else "p")


def execute_find(
    query: FindQuery, reader: DocumentReader, context: EvaluationContext, plans: PlanChoice | None = None
) -> Generator[FindResult | None, None, None]:
    """Yield None at pause points, and finally the page.

    A caller that passes `plans` must already have applied the row filter. Raises the errors of `choose_find_plans`, the
    filter and the projection.
    """
    end = _tail_position(query, reader) if query.is_tailing else None
    if plans is None:
        query = query if reader.row_filter is None else apply_row_filter(query, reader)
        plans = choose_find_plans(query, reader, None, context)
    counters = QueryCounters(0, 0, query.documents_max, context.budget)
    page = PageBuilder(query, context, query.limit if query.is_last_page else query.limit - 1)
    skip = RowSkipper(query.effective_skip) if query.skip else None
    run, rows = ordered_rows(plans, query, reader, context, counters, skip, page)
    for row in rows:
        if row is None or page.add(row):
            yield None
        if row is not None and (page.is_closed or page.capacity < 0 or page.byte_count >= query.bytes_max):
            # Documents that are examined from here on do not count for the query.
            counters.documents_max = None
            if not page.is_closed and may_have_more_rows(rows):
                end = position_after_row(row, query, reader.epoch)
            break
    yield new_tuple(FindResult, (page.finish(), end, ReadStats.from_counters(run.plan, counters), None))


class PageBuilder(Record):
    """Collects and projects the documents of a result page. A projection that only selects fields runs in batches.

    A plan can add up to `capacity` documents in bulk, without their cursor positions. If another page may follow,
    `capacity` excludes the page's last document. That document must arrive as a row with its position, because the next
    page starts there.
    """

    _query: FindQuery
    _context: EvaluationContext
    capacity: int
    is_closed: bool = False
    documents: list[bytes] = factory(list)
    byte_count: int = 0
    """The size of `documents`. A pending projection can only reduce it, and none is pending in a full page."""
    _projected_count: int = 0
    _projected_bytes: int = 0
    """The number and size of the leading `documents` that are already projected. The others are projected later."""

    def iter_documents(self, rows: Rows) -> Iterator[bytes | None]:
        """Yield the projected documents without buffering the whole page, and None wherever the caller may pause."""
        for row in rows:
            is_due = row is None or self.add(row) or self.byte_count >= SCAN_SLICE_BYTES
            if self.is_closed:
                break
            if is_due:
                yield from self.finish()
                self.documents, self.byte_count, self._projected_count, self._projected_bytes = [], 0, 0, 0
                yield None
        yield from self.finish()

    def add(self, row: MatchedRow) -> bool:
        """Add a row, and return whether a pause is due."""
        query, (_, body, decoded) = self._query, row
        if body is not None and decoded is None and len(body) <= WIDE_DOCUMENT_BYTES and self.try_add_batch([body]):
            return False
        self.finish().append(document := project_row(row, query, self._context))
        self.byte_count += len(document)
        self.capacity -= 1
        self.is_closed = query.is_last_page and not self.capacity
        self._projected_count, self._projected_bytes = len(self.documents), self.byte_count
        return query.projection is not None and self._context.budget.start_next_document()

    def try_add_batch(self, bodies: list[bytes]) -> bool:
        """Add short stored documents, unless they might fill the page, or projecting one of them might fail."""
        query, byte_count = self._query, self.byte_count + sum(map(len, bodies))
        if byte_count >= query.bytes_max or (query.projection is not None and query.projection.may_raise):
            return False
        self.documents += bodies
        self.byte_count = byte_count
        self.capacity -= len(bodies)
        self.is_closed = query.is_last_page and not self.capacity
        if query.projection is not None and byte_count - self._projected_bytes >= PROJECTED_BATCH_BYTES:
            self.finish()
        return True

    def finish(self) -> list[bytes]:
        """Apply the pending projections, and return the documents."""
        projection, documents = self._query.projection, self.documents
        if projection is not None and (stored := documents[self._projected_count :]):
            documents[self._projected_count :] = projected = projection.apply_to_each(stored)
            self.byte_count = self._projected_bytes = self._projected_bytes + sum(map(len, projected))
            self._projected_count = len(documents)
        return documents


def _tail_position(query: FindQuery, reader: DocumentReader) -> CursorPosition | None:
    """Return the position after the newest insert. As in MongoDB, an empty collection has no tail yet: return None.

    Raises:
        InvalidQuery: the collection is not capped.
        PositionLost: documents after the query's position have been evicted.
    """
    order = require_insertion_order(reader)
    check_cursor_epoch(query.after, reader)
    if query.after is None:
        return (
            stamp_with_epoch(position_after_insert(order.last_sequence_number), reader.epoch)
            if reader.document_count
            else None
        )
    reached = sequence_number_at(query.after)
    if reached < order.evicted_sequence_number:
        raise PositionLost("the collection has deleted documents that the cursor has not read yet: begin anew")
    # Safety: a stale read may reach a replica that lacks inserts which the previous page already returned.
    return stamp_with_epoch(position_after_insert(max(order.last_sequence_number, reached)), reader.epoch)


def require_insertion_order(reader: DocumentReader) -> InsertionOrder:
    """Return the insertion order of a collection, for a tailable read.

    Raises:
        InvalidQuery: the collection is not capped.
    """
    if reader.insertion_order is None or not reader.insertion_order.is_capped:
        raise InvalidQuery(
            "only a capped collection has a tail: follow this one with a feed", pointer="/tail", mongo_code=BAD_VALUE
        )
    return reader.insertion_order


def ordered_rows(
    plans: PlanChoice,
    query: FindQuery,
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
    skip: RowSkipper | None = None,
    sink: DocumentSink | None = None,
) -> tuple[PlanExecution, Rows]:
    """Return the rows of a query in the requested order, from its position on, and the run that gives them.

    No rows are omitted except through `skip` and `sink`.

    Raises:
        InvalidCursor: the position belongs to an earlier collection with the same name.
    """
    if query.after is not None:
        check_cursor_epoch(query.after, reader)
    if plans.chosen.sort == "memory":
        run = PlanExecution(plans, query, reader, context, counters)
        scan = columnar_scan_for(plans, query, reader, context, counters) if query.after is None else None
        assert query.sort is not None, plans.chosen
        skipped = query.skip and query.effective_skip
        rows = sort_top_rows(
            scan,
            run,
            query.sort,
            reader,
            context,
            limit=query.limit,
            skip=skipped,
            after=query.after,
            sink=None if skipped else sink,
        )
        return run, skip.skip_rows(rows) if skip is not None and skip.left else rows
    run = PlanExecution(plans, query, reader, context, counters, query.limit + (0 if skip is None else skip.left))
    return run, run.rows(query.after, skip, sink)


def position_after_row(row: MatchedRow, query: FindQuery, epoch: int) -> CursorPosition:
    """Return a row's cursor position in the query's result order. Any plan can resume there in the same collection."""
    kind, _, sort_key, id_key = row.position
    if kind == "s":
        return CursorPosition("s", epoch, sort_key, id_key)
    if query.sort is None:
        return CursorPosition("p", epoch, b"", id_key)
    return CursorPosition("s", epoch, query.sort.key(row.decode_document()), id_key)


def check_cursor_epoch(after: CursorPosition | None, reader: DocumentReader) -> None:
    """Check that the last page ended in this collection.

    Raises:
        InvalidCursor: the position belongs to an earlier collection with the same name.
    """
    if after is not None and len({after.origin, reader.epoch} - {0}) > 1:
        raise InvalidCursor("the collection was deleted since the last page, and another has its name: begin anew")


def stamp_with_epoch(position: CursorPosition, epoch: int) -> CursorPosition:
    """Stamp a position with the collection's epoch, so that the cursor is invalid for a later collection with the same
    name.
    """
    return position._replace(origin=epoch)


def may_have_more_rows(rows: Iterator[object]) -> bool:
    """Return False if a short look-ahead reaches the end of the rows. A longer one could read the whole collection."""
    step_count = 0
    for row in islice(rows, LOOK_AHEAD_STEPS):
        if row is not None:
            return True
        step_count += 1
    return step_count == LOOK_AHEAD_STEPS


def project_row(row: MatchedRow, query: FindQuery, context: EvaluationContext) -> bytes:
    """Return the projected document of a row, as JSON."""
    projection = query.projection
    if projection is None or projection.is_identity:
        return row.to_json()
    is_wide = row.document is None and len(row.body or b"") > WIDE_DOCUMENT_BYTES
    document = projection.decode_input(row.to_json()) if is_wide else row.decode_document()
    return encode_result(projection.apply(document, query.filter, context))
