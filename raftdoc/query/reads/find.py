"""The read requests on one collection: find, count and distinct. They run in steps, and yield None as pauses.

query = parse_find(body, "")                                # of POST .../query
for step in find(query, reader, context): ...               # None: a pause; at last a FoundPage
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, NamedTuple, TypeVar

from raftdoc.document.path import MISSING, Path, values_at
from raftdoc.document.value import JsonValue, sort_key
from raftdoc.errors import IndexRequired, InvalidCursor, QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import DISTINCT_BYTES_MAX, LIST_BYTES_MAX
from raftdoc.query.context import Context
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.execute import Counters, Document, Row, Rows, count_entries, run_plan
from raftdoc.query.plans.index_order import OrderedRun, can_seek
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.planner import Wanted, candidates
from raftdoc.query.plans.position_token import KINDS_OF_INDEXES, Position
from raftdoc.query.plans.race import Race
from raftdoc.query.projections.projection import Projection
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.sorted_rows import sorted_rows
from raftdoc.query.sort import Sort
from raftdoc.query.values.extent import encode_result

NO_PLAN: Final = 291
RUN_KEYS: Final = 256
LOOK_AHEAD_STEPS: Final = 4
"""The number of pauses after a page is full. In this time, the end of the rows may be found."""
RACE_KEYS_MIN: Final = 256
"""Up to this number, entries are counted exactly. A smaller number is read at once."""
VALUE_BYTES: Final = 32
"""The additional size of each different value, besides its JSON: it needs some hundred bytes of memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The documents that a request selects, and the limits for answering it."""

    filter: Filter
    hint: str | None = None
    require_index: bool = False
    documents_max: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FindQuery(Selection):
    """`limit` rows in an order, after `skip` rows or after a position."""

    sort: Sort | None = None
    projection: Projection | None = None
    limit: int
    skip: int = 0
    after: Position | None = None
    bytes_max: int = LIST_BYTES_MAX
    """The approximate size of the documents in a page."""


Query = TypeVar("Query", bound=Selection)


def seen(query: Query, reader: DocumentReader) -> Query:
    """Return the selection of a request, restricted to the documents that it may see."""
    return query if reader.sight is None else replace(query, filter=query.filter.within(reader.sight))


class FoundPage(NamedTuple):
    documents: list[bytes]
    """The projected documents as JSON."""
    after: Position | None
    """The position from which the next page continues. None: this is the last page."""
    plan: Plan
    counters: Counters


class Plans(NamedTuple):
    chosen: Plan
    rejected: tuple[Plan, ...]


def choose(query: Selection, reader: DocumentReader, paths: tuple[Path, ...] | None = None) -> Plans:
    """Return the plan for a request, and the more expensive ones.

    `paths` are those read from each row besides the filter. None: the whole document, or those in the projection.

    Raises:
        IndexRequired: it would read the whole collection, although the request does not allow that.
        InvalidCursor: no plan can continue from the position of its cursor.
        InvalidQuery: the hint names no index that can answer the request.
    """
    return _choose(query, reader, wanted_of(query, paths))


Choose = Callable[[Selection, DocumentReader, tuple[Path, ...] | None], Plans]
"""Chooses as `choose` does."""


def _choose(query: Selection, reader: DocumentReader, wanted: Wanted) -> Plans:
    plans = candidates(wanted, reader)
    if query.require_index or (query.documents_max is not None and wanted.sort is None):
        # The cost of a scan is an estimate, but the range of an index is known.
        plans.sort(key=lambda plan: plan.is_full_scan)
    if isinstance(query, FindQuery) and query.after is not None:
        plans = [plan for plan in plans if _goes_on(plan, query.after, is_sorted=query.sort is not None)]
        if not plans:
            # Release 0.1.0 took no ranges from `$expr` and `$or`, so it may have read in another direction.
            earlier = candidates(
                wanted._replace(filter=wanted.filter.without_equalities(), uses_branches=False), reader
            )
            plans = [plan for plan in earlier if _goes_on(plan, query.after, is_sorted=query.sort is not None)]
        if not plans:
            raise InvalidCursor("the index that the cursor is of cannot answer the query any more")
    if plans[0].is_full_scan and plans[0].sort == "memory" and _may_end_by_bytes(query, reader):
        # The costs are those of all wanted rows. But each of their pages would read the whole collection again.
        plans.sort(key=lambda plan: plan.sort == "memory")
    chosen, *rejected = plans
    if query.require_index and chosen.is_full_scan and not query.filter.is_everything:
        raise IndexRequired(
            "require_index is set, but no index can be used for this query",
            pointer="/require_index",
            mongo_code=NO_PLAN,
        )
    return Plans(chosen, tuple(rejected))


def _may_end_by_bytes(query: Selection, reader: DocumentReader) -> bool:
    """Return whether documents of the mean size fill a page before it has all wanted rows."""
    if not isinstance(query, FindQuery):
        return False
    return min(query.limit, reader.document_count) * reader.document_bytes > query.bytes_max * reader.document_count


def wanted_of(query: Selection, paths: tuple[Path, ...] | None = None) -> Wanted:
    """Return what matters for the plan of a request."""
    if not isinstance(query, FindQuery):
        return Wanted(query.filter, paths=paths, hint=query.hint, is_ordered=False)
    if query.projection is not None:
        paths = query.projection.included_paths()
    return Wanted(query.filter, query.sort, query.limit + query.skip, paths, query.hint)


def _goes_on(plan: Plan, after: Position, *, is_sorted: bool) -> bool:
    if after.kind in KINDS_OF_INDEXES:
        is_same = plan.index is not None and plan.index.id == after.origin
        return is_same and plan.sort != "memory" and after.kind == ("r" if plan.reverse else "i")
    if plan.sort == "memory":
        return after.kind == "s"
    if plan.index is None:
        # Where ids alone give the order, the id is enough of a position.
        return after.kind == ("q" if plan.reverse else "p") or (is_sorted and after.kind == "s")
    return after.kind == ("s" if is_sorted else "p")


def find(query: FindQuery, reader: DocumentReader, context: Context) -> Iterator[FoundPage | None]:
    """Yield None as pauses, and at last the page. Raises the errors of `choose`, the filter and the projection."""
    counters = Counters(documents_max=query.documents_max, budget=context.budget)
    run, rows = ordered_rows(choose(query, reader), query, reader, context, counters)
    begun_with = run.plan
    documents: list[bytes] = []
    byte_count = 0
    to_skip = 0 if query.after is not None else query.skip
    last: Row | None = None
    for row in rows:
        if row is None:
            yield None
        elif to_skip:
            to_skip -= 1
        else:
            documents.append(projected(row, query, context))
            byte_count += len(documents[-1])
            last = row
            if query.projection is not None and context.budget.rest():
                yield None
            if len(documents) >= query.limit or byte_count >= query.bytes_max:
                # Documents that are examined from here on do not count for the query.
                counters.documents_max = None
                after = with_origin(_position(last, begun_with, query), reader.life) if may_go_on(rows) else None
                yield FoundPage(documents, after, run.plan, counters)
                return
    yield FoundPage(documents, None, run.plan, counters)


def ordered_rows(
    plans: Plans, query: FindQuery, reader: DocumentReader, context: Context, counters: Counters
) -> tuple[Run, Rows]:
    """Return the rows of a query in the requested order, from its position on, and the run that gives them.

    Raises:
        InvalidCursor: the position is one in an earlier collection of this name.
    """
    check_origin(query.after, reader.life)
    if query.after is not None and not can_seek(plans.chosen, query.sort, query.after):
        plans = plans._replace(chosen=replace(plans.chosen, sort="memory", group=None))
    run = Run(plans, query, reader, context, counters, sort=query.sort, row_count=query.limit + query.skip)
    if run.plan.sort == "memory":
        return run, sorted_rows(run.rows(None), query, reader, context)
    return run, run.rows(query.after)


class Run:
    """Reads as a plan says, in the promised order. `plan` is the last plan that was used."""

    def __init__(
        self,
        plans: Plans,
        query: Selection,
        reader: DocumentReader,
        context: Context,
        counters: Counters,
        *,
        sort: Sort | None = None,
        row_count: int | None = None,
    ) -> None:
        self.plan = plans.chosen
        self._reader = reader
        self._predicate = None if query.filter.is_everything else query.filter.bind(context)
        self._counters = counters
        self._sort = sort
        self._row_count = row_count
        # A budget for documents only makes sense if an index restricts them.
        self._rivals = None if sort is not None or query.documents_max is not None else _rivals(plans)

    def rows(self, after: Position | None) -> Rows:
        """Yield the rows of the plan after a position."""
        is_of_index = after is not None and after.kind in KINDS_OF_INDEXES
        if self._rivals is not None and self._row_count is not None and not is_of_index:
            race = Race(*self._rivals, self._reader, self._predicate, self._counters, row_count=self._row_count)
            for row in race.rows(after):
                self.plan = race.winner
                yield row
        elif self.plan.index is None or self.plan.sort == "memory" or is_of_index:
            yield from run_plan(self.plan, self._reader, self._predicate, self._counters, after)
        else:
            run = OrderedRun(
                self.plan, self._reader, self._predicate, self._counters, sort=self._sort, row_count=self._row_count
            )
            yield from run.rows(after)


def _rivals(plans: Plans) -> tuple[Plan, Plan] | None:
    """Return a plan in the order of ids and one by an index, if either may find the first rows faster."""
    known = (plans.chosen, *plans.rejected)
    scan = next((plan for plan in known if plan.index is None), None)
    index = next((plan for plan in known if plan.group == 0 and plan.is_bounded), None)
    if scan is None or index is None or plans.chosen not in (scan, index):
        return None
    return (scan, index) if min(scan.estimated_keys, index.estimated_keys) >= RACE_KEYS_MIN else None


def _position(row: Row, plan: Plan, query: FindQuery) -> Position:
    """Return the position of a row in the promised order, from which any plan can continue."""
    position = row.position
    if query.after is not None and query.after.kind in KINDS_OF_INDEXES:
        return position
    if query.sort is None:
        return Position("p", 0, b"", position.id_key)
    if plan.index is None or plan.sort == "memory":
        return position
    return Position("s", 0, query.sort.key(row.decoded()), position.id_key)


def check_origin(after: Position | None, life: int) -> None:
    """Check that the last page ended in this collection.

    Raises:
        InvalidCursor: it was an earlier one of this name.
    """
    if after is not None and after.kind not in KINDS_OF_INDEXES and len({after.origin, life} - {0}) > 1:
        raise InvalidCursor("the collection was deleted since the last page, and another has its name: begin anew")


def with_origin(position: Position, life: int) -> Position:
    """Return the end of a page as a cursor has it: it goes on in this collection, and in no later one of its name."""
    return position if position.kind in KINDS_OF_INDEXES else position._replace(origin=life)


def may_go_on(rows: Iterator[object]) -> bool:
    """Look ahead a little. Return False if that reaches the end: a long look could read the whole collection."""
    step_count = 0
    for row in islice(rows, LOOK_AHEAD_STEPS):
        if row is not None:
            return True
        step_count += 1
    return step_count == LOOK_AHEAD_STEPS


def projected(row: Row, query: FindQuery, context: Context) -> bytes:
    """Return the answer's document for a row, as JSON."""
    projection = query.projection
    if projection is None or projection.is_everything:
        return row.body if row.body is not None else encode_result(row.document)
    return encode_result(projection.apply(row.decoded(), query.filter, context))


def count(
    query: Selection, reader: DocumentReader, context: Context, choose: Choose = choose
) -> Iterator[tuple[int, Plan, Counters] | None]:
    """Yield None as pauses, and at last the number of selected documents, without reading them if an index has it."""
    counters = Counters(documents_max=query.documents_max, budget=context.budget)
    plan = choose(query, reader, ()).chosen
    if query.filter.is_everything:
        yield reader.document_count, plan, counters
        return
    if plan.is_covered and plan.is_exact:
        for found in count_entries(plan, reader, counters):
            yield None if found is None else (found, plan, counters)
        return
    total = 0
    for row in run_plan(plan, reader, query.filter.bind(context), counters):
        if row is None:
            yield None
        else:
            total += 1
    yield total, plan, counters


def distinct(
    query: Selection, path: Path, reader: DocumentReader, context: Context
) -> Iterator[tuple[list[JsonValue], Plan, Counters] | None]:
    """Yield None as pauses, and at last the different values at a path, with the elements of arrays one by one.

    Raises:
        QueryOverBudget: they are larger than DISTINCT_BYTES_MAX.
    """
    plan = choose(query, reader, (path,)).chosen
    counters = Counters(documents_max=query.documents_max, budget=context.budget)
    values = DistinctValues()
    predicate = None if query.filter.is_everything else query.filter.bind(context)
    for row in run_plan(plan, reader, predicate, counters):
        if row is None:
            yield None
            continue
        for value in _elements(row.decoded(), path):
            values.add(value)
        values.check()
    for found in values.in_order():
        yield None if found is None else (found, plan, counters)


class DistinctValues:
    """Different values: each once, in its shortest form."""

    def __init__(self) -> None:
        self._values: dict[tuple[object, ...], JsonValue] = {}
        self._byte_count = 0

    def add(self, value: JsonValue) -> None:
        key = sort_key(value)
        known = self._values.get(key, MISSING)
        if known is MISSING:
            self._values[key] = value
            self._byte_count += len(encode_result(value)) + VALUE_BYTES
        elif type(value) is not type(known) or type(value) is dict or type(value) is list:
            self._values[key] = _plainer(known, value)

    def check(self) -> None:
        """Call this after each document.

        Raises:
            QueryOverBudget: the values are larger than DISTINCT_BYTES_MAX.
        """
        if self._byte_count > DISTINCT_BYTES_MAX:
            raise QueryOverBudget(
                f"the values are more than {DISTINCT_BYTES_MAX} bytes", pointer="/field", mongo_code=NO_DISK_USE_ALLOWED
            )

    def in_order(self) -> Iterator[list[JsonValue] | None]:
        """Yield None as pauses, and at last the values in their order."""
        ordered: list[JsonValue] = []
        for found in _in_order(self._values):
            if found is None:
                yield None
            else:
                ordered.append(self._values[found])
        yield ordered


def _plainer(left: JsonValue, right: JsonValue) -> JsonValue:
    """Return the shorter form of two equal values: 1, not 1.0, whichever a plan finds first."""
    return min(left, right, key=lambda value: (len(written := encode_result(value)), written))


def _in_order(keys: Iterable[tuple[object, ...]]) -> Iterator[tuple[object, ...] | None]:
    """Yield the keys in their order, and None as pauses. Never sort many at once."""
    runs, left = [], iter(keys)
    while run := sorted(islice(left, RUN_KEYS)):
        runs.append(run)
        yield None
    for count, key in enumerate(heapq.merge(*runs), 1):
        yield key
        if count % RUN_KEYS == 0:
            yield None


def _elements(document: Document, path: Path) -> Iterator[JsonValue]:
    for reached in values_at(document, path, expand_leaf=False):
        if isinstance(reached, list):
            yield from reached
        elif reached is not MISSING:
            yield reached


def rows_of(query: Selection, reader: DocumentReader, context: Context, counters: Counters) -> tuple[Plan, Rows]:
    """Return the plan of a request and its rows in any order, for updates of all matching documents."""
    plan = choose(query, reader).chosen
    predicate = None if query.filter.is_everything else query.filter.bind(context)
    return plan, run_plan(plan, reader, predicate, counters)


def run_by_id(
    query: Selection, reader: DocumentReader, context: Context, counters: Counters, row_count: int | None
) -> Run:
    """Return a run whose rows are in the order of ids, for pipelines, which need `row_count` of them or all."""
    plans = _choose(query, reader, Wanted(query.filter, row_count=row_count, hint=query.hint))
    return Run(plans, query, reader, context, counters, row_count=row_count)
