"""Converts the rows of a DataFrame or an Arrow table to documents, for `insert_many`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Final, Protocol

from raftdoc.arrow import rows
from raftdoc.client.errors import InvalidUse
from raftdoc.client.tables import import_optional
from raftdoc.client.typed import is_pandas
from raftdoc.primitives.batching import fill_batches

BATCH_ROWS_MAX: Final = 10_000
BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
"""The limits on rows and bytes per request. A node can write that much well within the default timeout."""


class DataFrameLike(Protocol):
    """An Arrow, pandas, Polars or DuckDB table."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> object: ...


def frame_to_documents(frame: Any, id_name: str | None = None) -> Iterator[dict[str, Any]]:
    """Yield a document for each row. Missing values become null, and naive times are taken to be in UTC.

    The column `id_name` becomes the `_id`, unless the table already has a column `_id`.

    Raises:
        InvalidUse: pyarrow is missing, or a column cannot be represented in documents.
    """
    pyarrow = import_optional("pyarrow")
    try:
        for row in (
            _pandas_to_documents(frame, pyarrow) if is_pandas(frame) else _arrow_to_documents(pyarrow.table(frame))
        ):
            if id_name is not None and id_name in row and "_id" not in row:
                row["_id"] = row.pop(id_name)
            if "_id" in row and row["_id"] is None:
                del row["_id"]
            yield rows.to_document_value(row)
    except (pyarrow.ArrowException, ValueError) as error:
        raise InvalidUse(f"the table cannot be read as documents: {error}") from error


def _arrow_to_documents(table: Any) -> Iterator[dict[str, Any]]:
    rows.check_readable(table.schema, "it")
    marked = [field for field in table.schema if rows.has_type_metadata(field)]
    for batch in table.to_batches(BATCH_ROWS_MAX):
        for row in rows.iter_rows(batch):
            yield row | {field.name: rows.restore_original_value(row[field.name], field) for field in marked}


def _pandas_to_documents(frame: Any, pyarrow: Any) -> Iterator[dict[str, Any]]:
    names = list(frame.columns)
    if len(set(names)) < len(names) or not all(isinstance(name, str) for name in names):
        raise ValueError(f"the names of its columns must be different strings, not {names!r:.100}")
    if levels := _levels_to_store(frame):
        frame = frame.reset_index(levels)
        names = list(frame.columns)
    for row in zip(*[_iter_column_values(frame[name], name, pyarrow) for name in names], strict=True):
        yield dict(zip(names, row, strict=True))


def _levels_to_store(frame: Any) -> list[str]:
    """Return the pandas index levels to store as fields. Row numbers and duplicates of a column are skipped.

    Raises:
        ValueError: a level holds data, but has no usable name.
    """
    levels = []
    for number, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(number)
        if isinstance(name, str) and name not in frame.columns:
            levels.append(name)
        elif not (
            values.empty or (values.dtype.kind in "iu" if name is None else _duplicates_column(frame, name, values))
        ):
            raise ValueError(
                "its index needs a name that no column has: use rename_axis, or leave it out by reset_index(drop=True)"
            )
    return levels


def _duplicates_column(frame: Any, name: object, values: Any) -> bool:
    return name in frame.columns and bool(values.equals(sys.modules["pandas"].Index(frame[name])))


def _iter_column_values(column: Any, name: str, pyarrow: Any) -> Iterator[Any]:
    if column.dtype.name.startswith("period"):
        # Arrow would convert each period to its ordinal since 1970.
        raise ValueError(f"the column {name!r} has periods: use to_timestamp, or astype(str)")
    if column.dtype == object:
        # Bypass Arrow, which would reject mixed types and give all dicts the same keys.
        yield from [None if is_missing else each for each, is_missing in zip(column, column.isna(), strict=True)]
        return
    array = pyarrow.array(column)
    for chunk in array.chunks if isinstance(array, pyarrow.ChunkedArray) else [array]:
        yield from rows.iter_column_values(chunk, name)


def split_into_batches(lines: list[bytes]) -> Iterator[list[bytes]]:
    """Split encoded documents into request-sized lists."""
    return fill_batches(lines, len, BATCH_BYTES_MAX, BATCH_ROWS_MAX)
