"""`$lookup` with `localField` and `foreignField`, as an equality join over the columns of both collections."""

from __future__ import annotations

import numpy as np

from raftdoc.columns.column import Column, ValueKind, parent_indexes
from raftdoc.columns.encoding import concatenate_columns, null_for_missing
from raftdoc.columns.numbering import equality_key, factorise
from raftdoc.columns.order import follow_object_path
from raftdoc.columns.steps import ColumnarUnsupported, Pausable
from raftdoc.document.path import Path
from raftdoc.query.stages.join_source import JoinSpec


def equality_join(join: JoinSpec, documents: Column, others: Column, rows_max: int) -> Pausable[Column]:
    """Return, for each document, the array of matching documents from `others`, in id order.

    Raises:
        ColumnarUnsupported: there are more than `rows_max` matches in total, or a join field contains arrays.
    """
    assert join.fields is not None, join.pointer
    both = concatenate_columns([_join_key_column(others, join.fields[1]), _join_key_column(documents, join.fields[0])])
    numbering = factorise((yield from equality_key(both, join.collation)), len(both))
    foreign, local = numbering.numbers[: len(others)], numbering.numbers[len(others) :]
    counts = np.bincount(foreign, minlength=numbering.group_count)
    lengths = counts[local]
    if lengths.sum() > rows_max:
        raise ColumnarUnsupported("the result of $lookup needs too much memory")
    yield
    shifts = (np.cumsum(counts) - counts)[local] - (np.cumsum(lengths) - lengths)
    positions = np.arange(lengths.sum()) + shifts[parent_indexes(lengths)]
    return Column.from_elements(others.take(np.argsort(foreign, kind="stable")[positions]), lengths)


def _join_key_column(documents: Column, path: Path) -> Column:
    column, meets_array = follow_object_path(documents, path)
    if meets_array.any() or column.has_kind(ValueKind.ARRAY):
        raise ColumnarUnsupported("a field of $lookup has arrays")
    return null_for_missing(column)
