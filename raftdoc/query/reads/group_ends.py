"""Skip scan for a `$group` with only `$first` and `$last`: seeks to the two ends of each group in an index.

The stage itself is unchanged, and just receives fewer documents. After a `$sort`, the group key must be the first sort
field that is not constant. Without a sort, each group's first and last documents by id are found in key order, and then
sorted by id.
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import NamedTuple

from raftdoc.document.path import Path
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.fields_read import is_field_path
from raftdoc.query.filters.filter import BoundFilter, Filter
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import EntryChunks
from raftdoc.query.plans.execute import MatchedRow, Rows, fetch_matching_rows, run_plan
from raftdoc.query.plans.key_fields import leading_field_keys, ranges_after_prefix, ranges_with_prefix
from raftdoc.query.plans.orders import get_index_fields
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.sorted_ids import IDS_PER_PASS_MAX, sort_entries_by_id
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.stages.group import GroupStage
from raftdoc.query.stages.stage import Stage


class GroupEndsSpec(NamedTuple):
    """The description of a `$group` that needs only the first and last document of each group."""

    path: Path | None
    """The path of the group key, or None if there is a single group."""
    sort: Sort
    """A sort that makes the documents of each group adjacent."""
    is_sorted: bool
    """Whether the pipeline has this sort."""
    accumulators: frozenset[str]


def parse_group_ends(stage: Stage | None, sort: Sort | None) -> GroupEndsSpec | None:
    """Return the `GroupEndsSpec` of a stage that follows `sort`, or None if the stage needs all documents."""
    if not isinstance(stage, GroupStage) or stage.spec is None:
        return None
    accumulators = frozenset([operator for name, each in stage.spec.items() if name != "_id" for operator in each])
    if not accumulators <= {"$first", "$last"}:
        return None
    key = stage.spec["_id"]
    if stage.only_name is not None:
        key = key[stage.only_name]
    if is_field_path(key):
        path = tuple(key[1:].split("."))
        return GroupEndsSpec(
            path, sort or Sort((SortField(path, False),), collation=stage.collation), sort is not None, accumulators
        )
    return GroupEndsSpec(None, sort, True, accumulators) if sort is not None and stage.key.is_constant else None


def can_skip_scan(plan: Plan, ends: GroupEndsSpec, filter: Filter) -> bool:
    """Return whether a plan for the sort of `ends` can jump from group to group."""
    # Some documents are tested twice, and an expression may be random.
    return _group_key_field_count(plan, ends) is not None and not (plan.needs_predicate and filter.uses_expressions)


def _group_key_field_count(plan: Plan, ends: GroupEndsSpec) -> int | None:
    """Return the number of first fields of the index in which the documents of a group are equal."""
    if plan.index is None or plan.order is None or plan.run_count > 1 or plan.order.needs_full_sort:
        return None
    fields, fixed = get_index_fields(plan.index), plan.order.fixed
    paths = [None if field.is_multikey else field.path for field in fields[: fixed + 1]]
    if ends.path is None or ends.path in paths[:fixed]:
        return fixed
    return fixed + 1 if ends.path == paths[-1] and plan.order.tied > fixed else None


def read_group_end_rows(
    plan: Plan,
    ends: GroupEndsSpec,
    filter: Filter,
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
) -> Rows:
    """Return at least the first document of each group, and the last one if it is needed, in the pipeline's order."""
    predicate = filter.bind_stored(context) if plan.needs_predicate else None
    counters.begin_plan(plan)
    if ends.is_sorted:
        return _iter_group_ends(plan, ends, reader, predicate, counters)
    assert plan.order is not None, plan.name
    # Without accumulators, any document can represent its group.
    order = plan.order if ends.accumulators else plan.order._replace(groups="read")
    ids_only = plan._replace(order=order, is_covered=predicate is None, needs_id=False)
    read = partial(_iter_end_entries, ids_only, ends, reader, predicate, counters)
    chunks = sort_entries_by_id(read, b"", None, IDS_PER_PASS_MAX, IDS_PER_PASS_MAX, descending=False)
    return fetch_matching_rows(chunks, plan._replace(needs_predicate=False), reader, None, counters)


def _iter_end_entries(
    plan: Plan, ends: GroupEndsSpec, reader: DocumentReader, predicate: BoundFilter | None, counters: QueryCounters
) -> EntryChunks:
    for row in _iter_group_ends(plan, ends, reader, predicate, counters):
        yield [] if row is None else [IndexEntry(b"", row.position.id_key, b"")]


def _iter_group_ends(
    plan: Plan, ends: GroupEndsSpec, reader: DocumentReader, predicate: BoundFilter | None, counters: QueryCounters
) -> Rows:
    """Yield the ends of each group. A seek costs as much as several documents, so seek only once a group's second
    document is seen.
    """
    field_count = _group_key_field_count(plan, ends)
    assert field_count is not None, plan.name
    assert plan.order is not None, plan.name
    ranges = plan.ranges
    while ranges:
        prefix = None
        for row in run_plan(plan.with_ranges(ranges), reader, predicate, counters, row_count=2):
            if row is not None and prefix is not None and row.position.first.startswith(prefix):
                break
            prefix = prefix if row is None else leading_field_keys(row.position.first, field_count)
            yield row
        else:
            return
        if "$last" in ends.accumulators:
            of_group = plan.with_ranges(ranges_with_prefix(ranges, prefix))
            of_group.order, of_group.reverse = plan.order.reverse_direction(), not plan.reverse
            yield (yield from _first_row(run_plan(of_group, reader, predicate, counters, row_count=1)))
        ranges = ranges_after_prefix(ranges, prefix, reverse=plan.reverse)
        yield None


def _first_row(rows: Rows) -> Generator[None, None, MatchedRow | None]:
    for row in rows:
        if row is not None:
            return row
        yield
    return None
