"""Fast path for a *short* find: one that has a cached plan and examines few documents.

Most finds of an application are short. Such a find never pauses, so it needs none of the state that lets
`find.execute_find` stop and resume: row objects, a pinned snapshot, and the tracking of a plan on trial. That state
costs more than the read itself. If a find turns out not to be short, the fast path aborts, and `execute_find` runs the
find from the start. Both paths use the same entry scans, selectors and projections, and return the same page.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Any, Final

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.limits import KIB, LIST_BYTES_MAX
from raftdoc.query.context import QueryBudget
from raftdoc.query.filters.filter import BoundFilter
from raftdoc.query.filters.shapes import ShapedFilter
from raftdoc.query.plans.cache import PlanCache
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import CHUNK_SIZE_MAX, EntryScan
from raftdoc.query.plans.execute import MatchedRow, RowSkipper, iter_plan_entries, new_tuple, read_by_id
from raftdoc.query.plans.fetch import Batch, fetch_batches
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import ReadSteps
from raftdoc.query.reads.find import FindQuery, FindResult, ReadStats, build_plan_requirements, position_after_row
from raftdoc.query.reads.paging import NO_LIMIT, Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.selection import apply_row_filter
from raftdoc.query.reads.sorted_rows import sort_few_rows

BATCHES_MAX: Final = 12
BYTES_MAX: Final = 256 * KIB
"""A short find reads at most this much: about 300 documents, in 3 ms."""
RUNS_SKIPPED: Final = 8
"""After the fast path aborts a find, this many finds with the same cached plan skip it. That limits wasted work."""

_ENTRY_ID_KEY: Final = itemgetter(1)


def may_be_short(read: PreparedRead[Any]) -> bool:
    """Return whether a read is a find, or a pipeline equivalent to a find, and its filter is a `ShapedFilter`."""
    query = read.query
    if read.value.kind == "find":
        return type(query.filter) is ShapedFilter
    head = query.head if read.value.kind == "aggregate" else None
    return head is not None and type(head.filter) is ShapedFilter and head.is_find


def read_short_result(
    read: PreparedRead[Any], reader: DocumentReader, cache: PlanCache, budget: QueryBudget
) -> FindResult | None:
    """Return the result of a read that `may_be_short`, or None if it has no cached plan or is not short."""
    if type(read.query) is FindQuery:
        query = apply_row_filter(read.query, reader)
        return _read_with_cached_plan(query, build_plan_requirements(query), reader, cache, budget)
    head, paging = read.query.head, read.paging or Paging(NO_LIMIT, LIST_BYTES_MAX)
    query = apply_row_filter(head.to_find_query(read.query.selection), reader)
    query.bytes_max = paging.bytes_max
    return _read_with_cached_plan(query, head.build_requirements(query), reader, cache, budget, paging.limit)


def try_short_first(
    read: PreparedRead[Any],
    reader: DocumentReader,
    cache: PlanCache,
    budget: QueryBudget,
    start: Callable[[], ReadSteps[Any]],
) -> ReadSteps[Any]:
    """Yield the result of `read_short_result` as the only step, or else the steps of the general executor."""
    if (result := read_short_result(read, reader, cache, budget)) is not None:
        yield result
        return
    budget.costs = None
    yield None
    yield from start()


def _read_with_cached_plan(
    query: FindQuery,
    wanted: PlanRequirements,
    reader: DocumentReader,
    cache: PlanCache,
    budget: QueryBudget,
    page_documents_max: int = NO_LIMIT,
) -> FindResult | None:
    if type(query.filter) is not ShapedFilter or query.after or query.is_tailing:
        return None
    if query.require_index or query.documents_max is not None:
        return None
    order = reader.insertion_order
    if order is not None and follows_insertion_order(wanted, order):
        return None
    entry, plan = cache.look_up(wanted, reader)
    if entry is None or plan is None:
        return None
    if entry.runs_to_skip:
        entry.runs_to_skip -= 1
        return None
    counters = budget.costs = QueryCounters(0, 0, None, budget, plan)
    page = _read_page(query, plan, reader, counters)
    if page is not None and len(page.documents) <= page_documents_max:
        cache.hits.value += 1
        return page
    if budget.uncached is None:
        entry.runs_to_skip = RUNS_SKIPPED
    return None


def _read_page(query: FindQuery, plan: Plan, reader: DocumentReader, counters: QueryCounters) -> FindResult | None:
    projection, skip, limit = query.projection, query.skip, query.limit
    if plan.is_covered or plan.presorted is not None or (projection is not None and projection.may_raise):
        return None
    predicate = query.filter.bind_stored(None, plan.residual) if plan.needs_predicate else None
    # Unless this is the last page, read one extra match to find out whether another page follows.
    count = None if plan.sort == "memory" else skip + limit + (not query.is_last_page)
    # Without a predicate, the skipped documents need not be fetched.
    skipped = skip if predicate is None and count else 0
    batches = _fetch(plan, reader, counters, count, skipped)
    found = _collect_matches(batches, predicate, count and count - skipped, counters)
    if found is None:
        return None
    id_keys, documents = found
    if count is None:
        assert query.sort is not None, plan
        rows = sort_few_rows([*map(_to_row, id_keys, documents)], query.sort)
        id_keys, documents = [row.position.id_key for row in rows], [*map(MatchedRow.to_json, rows)]
    start, after = skip - skipped, None
    if len(documents) > (stop := start + limit) and not query.is_last_page:
        if count is None:
            # More pages follow an in-memory sort. Fall back to the general path, which can retain the sorted result.
            return None
        after = position_after_row(_to_row(id_keys[stop - 1], documents[stop - 1]), query, reader.epoch)
    documents = documents[start:stop]
    if sum(map(len, documents)) >= query.bytes_max:
        return None
    if projection is not None and documents:
        documents = projection.apply_to_each(documents)
    stats = new_tuple(ReadStats, (counters.documents_examined, counters.keys_examined, plan.index_name))
    return new_tuple(FindResult, (documents, after, stats, None))


def _fetch(
    plan: Plan, reader: DocumentReader, counters: QueryCounters, count: int | None, skipped: int
) -> Iterator[Batch]:
    """Return batches of id keys and documents in the plan's order. `count` is the matches needed, or None for all."""
    if plan.index is None and not plan.branches:
        batches = read_by_id(plan, None, count, reader, None, counters)
        return RowSkipper(skipped).skip_batches(batches) if skipped else batches
    chunks = _list_id_keys(plan, reader, counters, count)
    return fetch_batches(RowSkipper(skipped).skip_entries(chunks) if skipped else chunks, None, reader, counters.budget)


def _list_id_keys(
    plan: Plan, reader: DocumentReader, counters: QueryCounters, count: int | None
) -> Iterable[list[bytes]]:
    index, order = plan.index, plan.order
    if index is not None and order is not None and plan.key_filter is None and not (plan.are_points and index.unique):
        if order.groups == "read" and plan.run_count == 1:
            return EntryScan(plan, reader, counters, count).iter_id_keys()
        if len(order.keys) == 1 and len(plan.ranges) < CHUNK_SIZE_MAX:
            # The plan orders by id alone. Remove duplicates: a document with an array may have several index entries.
            id_keys = reader.read_id_keys(index, plan.ranges, CHUNK_SIZE_MAX, False)[0]
            if len(id_keys) < CHUNK_SIZE_MAX:
                counters.keys_examined = len(id_keys)
                return (sorted(set(id_keys), reverse=order.keys[0].is_descending),)
    return ([*map(_ENTRY_ID_KEY, chunk)] for chunk in iter_plan_entries(plan, reader, counters, None, count))


def _collect_matches(
    batches: Iterator[Batch], predicate: BoundFilter | None, count: int | None, counters: QueryCounters
) -> tuple[list[bytes], list[bytes]] | None:
    """Return the id keys and the documents of the matches, or None if the find turns out not to be short.

    If `count` is not None, stop after the batch that brings the number of matches to `count`.
    """
    id_keys: list[bytes] = []
    documents: list[bytes] = []
    budget, batches_left, bytes_left = counters.budget, BATCHES_MAX, BYTES_MAX
    for keys, bodies in batches:
        # A missing document (an empty body) means corruption. Fall back to the general path, which reports it.
        if budget.uncached is not None or not (batches_left and budget.on_loop and all(bodies)):
            return None
        batches_left, bytes_left = batches_left - 1, bytes_left - sum(map(len, bodies))
        if bytes_left < 0 or (bodies and max(map(len, bodies)) > WIDE_DOCUMENT_BYTES):
            return None
        matches = range(len(bodies)) if predicate is None else predicate.select(bodies)[0]
        if matches is None:
            return None
        id_keys += keys if predicate is None else map(keys.__getitem__, matches)
        documents += bodies if predicate is None else map(bodies.__getitem__, matches)
        if count is not None and len(documents) >= count:
            # The documents after the last wanted match do not count as examined.
            counters.documents_examined += matches[count - len(documents) - 1] + 1
            break
        counters.documents_examined += len(bodies)
    return id_keys, documents


def _to_row(id_key: bytes, document: bytes) -> MatchedRow:
    return MatchedRow(CursorPosition("p", 0, b"", id_key), document, None)
