"""`$group`, `$sortByCount` and `$bucket` over columns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np

from raftdoc.columns.accumulators import AccumulatorResult, DocumentFetcher, GroupedRows, accumulate
from raftdoc.columns.column import BATCH_ROWS, Column, ValueKind
from raftdoc.columns.encoding import concatenate_columns, encode_column, field_column, null_for_missing, replace_rows
from raftdoc.columns.expressions import ColumnEvaluator
from raftdoc.columns.numbering import equality_key, factorise, map_distinct
from raftdoc.columns.order import compare_columns, sorted_rows
from raftdoc.columns.steps import ColumnarUnsupported, NumberArray, Pausable
from raftdoc.query.sharded.groups import GroupingStage
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.stages.group import BucketStage, GroupStage

LINEAR_BOUNDARIES_MAX: Final = 100
"""With at most this many boundaries, `$bucket` compares the column with each boundary in turn."""


def run_grouping_stage(
    stage: GroupingStage, documents: Column, values: ColumnEvaluator, completed: DocumentFetcher
) -> Pausable[Column]:
    """Run a grouping stage, and return its output. Raises ColumnarUnsupported, or an error from the row engine."""
    if not len(documents):
        return documents
    groups, fields = yield from _group_and_accumulate(stage, documents, values, completed, None)
    members = {"_id": groups.ids}
    for field, each in zip(stage.fields, fields, strict=True):
        assert each.results is not None, field.name
        members[field.name] = each.results
    output = Column.from_fields(members, len(groups.ids))
    if isinstance(stage, BucketStage):
        by_id = Sort((SortField(("_id",), is_descending=False),), takes_arrays_whole=True, collation=stage.collation)
        return output.take((yield from sorted_rows(output, by_id, None)))
    return output.take(np.argsort(-members["count"].data, kind="stable")) if stage.by_count else output


def shard_partial_groups(
    stage: GroupingStage,
    documents: Column,
    values: ColumnEvaluator,
    completed: DocumentFetcher,
    id_keys: Callable[[NumberArray], list[bytes]],
) -> Pausable[Iterator[list[Any] | None]]:
    """The columnar version of `query.sharded.groups.compute_shard_groups`. `id_keys` maps table rows to id keys."""
    if not len(documents):
        return iter(())
    origins = documents.data
    return _iter_partial_rows(
        *(yield from _group_and_accumulate(stage, documents, values, completed, lambda rows: id_keys(origins[rows])))
    )


def _iter_partial_rows(groups: GroupedRows, fields: list[AccumulatorResult]) -> Iterator[list[Any] | None]:
    assert groups.id_keys is not None
    for start, ids in zip(range(0, len(groups.ids), BATCH_ROWS), groups.ids.batches(), strict=True):
        some = slice(start, start + BATCH_ROWS)
        states = [each.partials(some) for each in fields if each.partials is not None]
        yield from map(list, zip(groups.id_keys(groups.numbering.firsts[some]), ids.values(), *states, strict=True))
        yield None


def _group_and_accumulate(
    stage: GroupingStage,
    documents: Column,
    values: ColumnEvaluator,
    completed: DocumentFetcher,
    id_keys: Callable[[NumberArray], list[bytes]] | None,
) -> Pausable[tuple[GroupedRows, list[AccumulatorResult]]]:
    ids = yield from values.evaluate_expression(stage.key, documents)
    if isinstance(stage, GroupStage):
        if stage.only_name is not None:
            ids = Column.from_fields({stage.only_name: null_for_missing(field_column(ids, stage.only_name))}, len(ids))
        ids = null_for_missing(ids)
        key = yield from equality_key(ids, stage.collation)
    else:
        ids = yield from _assign_buckets(stage, ids)
        key = yield from equality_key(ids, None)
    numbering = factorise(key, len(ids))
    groups, fields = GroupedRows(documents, numbering, ids.take(numbering.firsts), id_keys, completed), []
    for field in stage.fields:
        yield
        fields.append((yield from accumulate(field, groups, values)))
    return groups, fields


def _assign_buckets(stage: BucketStage, column: Column) -> Pausable[Column]:
    """Return the `_id` of the bucket of each value."""
    if len(stage.boundaries) > LINEAR_BOUNDARIES_MAX or stage.collation is not None:
        return (yield from _assign_buckets_in_row_engine(stage, column))
    places, is_open = np.zeros(len(column), np.int8), np.zeros(len(column), bool)
    for boundary in stage.boundaries:
        holds, is_unknown = compare_columns("$gte", column, encode_column([boundary]))
        places, is_open = places + holds, is_open | is_unknown
        yield
    ids = encode_column([stage.default, *stage.boundaries[:-1], stage.default]).take(places.astype(np.int64))
    if is_open.any():
        ids = replace_rows(ids, is_open, (yield from _assign_buckets_in_row_engine(stage, column.where(is_open))))
    if ids.has_kind(ValueKind.MISSING):
        raise ColumnarUnsupported("a value is outside the boundaries")
    return ids


def _assign_buckets_in_row_engine(stage: BucketStage, column: Column) -> Pausable[Column]:
    ids, positions = yield from map_distinct(column, stage.build_bucket_finder())
    chunks = [encode_column(ids[start : start + 16 * BATCH_ROWS]) for start in range(0, len(ids), 16 * BATCH_ROWS)]
    return concatenate_columns(chunks).take(positions)
