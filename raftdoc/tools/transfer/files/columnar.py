"""Parquet: documents as columns with types, which DuckDB, Spark, Polars and pandas read as they are.

The types follow from all documents. So they are read twice: `store` keeps them in a temporary file, and finds their
types; `write_stored` makes the columns.
"""

from __future__ import annotations

import datetime
import io
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import IO, TYPE_CHECKING, Any, Final

import orjson
import zstandard

from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.column_types import (
    JSON,
    NAMES_MAX,
    NULL,
    Kind,
    arrow_type,
    cell_of,
    for_parquet,
    kind_of,
    merged,
)
from raftdoc.tools.transfer.files.json_documents import record_of
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.sources import filling

if TYPE_CHECKING:
    import pyarrow

ROWS_OF_GROUP: Final = 50_000
BYTES_OF_GROUP: Final = 64 * 1024 * 1024
"""The size of a row group, measured as JSON. A group is in memory several times while it is written or read."""
EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
NOT_A_TIME: Final = -(2**63)
"""NaT of pandas, in a column that cannot have nulls."""
NOT_INSTALLED: Final = "Parquet needs an extra: in a clone of raftdoc, run pip install '.[parquet]'"


def check_installed() -> None:
    """Raise if the library is missing.

    Raises:
        BadFile: says how to install it.
    """
    try:
        import pyarrow.parquet  # noqa: F401
    except ImportError:
        raise BadFile(NOT_INSTALLED) from None


def write_parquet(file: IO[bytes], documents: Iterable[dict[str, Any]]) -> int:
    """Write documents; return how many.

    Raises:
        BadFile: the extra is not installed, the documents have too many fields, or the temporary folder is full.
    """
    check_installed()
    with temporarily_stored(documents) as (stored, count, kind):
        write_stored(stored, kind, file)
    return count


@contextmanager
def temporarily_stored(documents: Iterable[dict[str, Any]]) -> Iterator[tuple[IO[bytes], int, Kind]]:
    """Keep documents in a temporary file; yield it for reading, with their number and their type.

    Raises:
        BadFile: the temporary folder has no room for them.
    """
    with tempfile.TemporaryFile() as stored:
        with filling(stored, "the documents") as file:
            count, kind = store(documents, file)
        stored.seek(0)
        yield stored, count, kind


def store(documents: Iterable[dict[str, Any]], file: IO[bytes]) -> tuple[int, Kind]:
    """Keep documents for `stored_documents`; return how many there are, and their type."""
    whole, count = NULL, 0
    with zstandard.ZstdCompressor().stream_writer(file, closefd=False) as lines:
        for document in documents:
            whole = merged(whole, Kind("object", tuple((name, kind_of(each)) for name, each in document.items())))
            lines.write(orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE))
            count += 1
    return count, whole


def stored_documents(stored: IO[bytes]) -> Iterator[dict[str, Any]]:
    """Yield what `store` kept."""
    return map(orjson.loads, _stored_lines(stored))


def _stored_lines(stored: IO[bytes]) -> Iterator[bytes]:
    return io.BufferedReader(zstandard.ZstdDecompressor().stream_reader(stored, closefd=False))


def _next_group(lines: Iterator[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the documents of the next group of rows."""
    byte_count = 0
    for count, line in enumerate(lines, 1):
        yield orjson.loads(line)
        byte_count += len(line)
        if count >= ROWS_OF_GROUP or byte_count >= BYTES_OF_GROUP:
            return


def write_stored(stored: IO[bytes], kind: Kind, file: IO[bytes]) -> None:
    """Write what `store` kept as columns of this type, which may be that of more documents than these.

    Raises:
        BadFile: the documents have too many fields.
    """
    import pyarrow
    import pyarrow.parquet

    if kind == JSON:
        raise BadFile(f"the documents have more than {NAMES_MAX} fields: choose some with --fields")
    kind = for_parquet(kind)
    # Readers refuse a table without columns, and every document has an `_id`.
    members = kind.members or (("_id", Kind("text")),)
    schema = pyarrow.schema([(name, arrow_type(member)) for name, member in members])
    lines = _stored_lines(stored)
    with pyarrow.parquet.ParquetWriter(file, schema, compression="zstd", write_page_checksum=True) as writer:
        while rows := [cell_of(document, kind) for document in _next_group(lines)]:
            writer.write_table(pyarrow.Table.from_pylist(rows, schema))


def read_parquet(file: io.BufferedReader, notes: Notes, *, ignore_blanks: bool) -> Iterator[Record]:
    """Yield the rows of a Parquet file as documents, with the types of their columns. The line of a record is its row.

    Raises:
        BadFile: the extra is not installed, or the file cannot be read.
    """
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise BadFile(NOT_INSTALLED) from None
    number = 0
    try:
        # Its directory is at its end: a pipe or a compressed file is read whole.
        data = file if file.seekable() else io.BytesIO(file.read())
        # Older programs write times of 96 bits. In nanoseconds, those after 2262 would become others.
        table = pyarrow.parquet.ParquetFile(data, coerce_int96_timestamp_unit="us", page_checksum_verification=True)
        names = table.schema_arrow.names
        twice = [name for name, count in Counter(names).items() if count > 1]
        if twice:
            raise BadFile(f"the Parquet file has several columns with the name {twice[0]!r}, and a document has one")
        schema = pyarrow.schema([field.with_type(_for_python(field.type)) for field in table.schema_arrow])
        changed = {old.name: old.type for old, new in zip(table.schema_arrow, schema, strict=True) if old != new}
        _check_groups(table.metadata)
        ranges = dict(_fitting_ranges(table.schema_arrow, table.metadata.num_rows, notes))
        # No batch goes beyond its group, which has few rows if they are large.
        groups = (_batches(table, group) for group in range(table.num_row_groups))
        for batch in chain.from_iterable(groups):
            columns = [_values(batch[field.name], field, changed.get(field.name)) for field in schema]
            for values in zip(*columns, strict=True):
                row = dict(zip(names, values, strict=True))
                row.update({name: each[number] for name, each in ranges.items()})
                number += 1
                yield record_of(_encoded(row, number, ignore_blanks=ignore_blanks), number, notes)
    except BadFile:
        raise
    except (pyarrow.ArrowException, OSError, ValueError, OverflowError) as error:
        raise BadFile(f"the Parquet file cannot be read after row {number}: {error}") from None


def _values(column: pyarrow.Array, field: pyarrow.Field, stored: pyarrow.DataType | None) -> Iterator[Any]:
    """Yield the values of a column. `stored` is its type in the file, if `field` has another one.

    Raises:
        ValueError: Python cannot hold one of them.
    """
    try:
        if stored is None:
            yield from column.to_pylist()
        else:
            for value in column.cast(field.type, safe=False).to_pylist():
                yield _with_dates(value, stored)
    except OverflowError:
        raise ValueError(
            f"the column {field.name!r} has a date or a duration that is out of range: the years must be from 1 to 9999"
        ) from None


def _check_groups(metadata: pyarrow.parquet.FileMetaData) -> None:
    """Raise a ValueError if the groups lack rows of the file. They may have more: then none is lost."""
    found = sum([metadata.row_group(group).num_rows for group in range(metadata.num_row_groups)])
    if found < metadata.num_rows:
        raise ValueError(f"it is damaged: its groups have {found} rows instead of {metadata.num_rows}")


def _batches(table: pyarrow.parquet.ParquetFile, group: int) -> Iterator[pyarrow.RecordBatch]:
    """Yield the rows of a group.

    Raises:
        ValueError: it does not have as many as the file says.
    """
    # Safety: no checksum covers the head of a page, and the library skips a page of an unknown type. The later values
    # of that column move up into other rows. So the rows are counted before the first one is used.
    read = partial(table.iter_batches, ROWS_OF_GROUP // 10, [group])
    found, expected = sum(map(len, read())), table.metadata.row_group(group).num_rows
    if found != expected:
        raise ValueError(f"it is damaged: the next group has {found} rows instead of {expected}")
    yield from read()


def _fitting_ranges(schema: pyarrow.Schema, row_count: int, notes: Notes) -> Iterator[tuple[str, range]]:
    """Yield the ranges that fit the rows, and report the others: each file of a table has the range of the whole."""
    for name, values in _named_ranges(schema):
        if len(values) == row_count:
            yield name, values
        else:
            notes.guess(
                f"left out the index {name!r} of pandas, because a file does not say which values its rows have: "
                "to keep it, write the table with index=True"
            )


def _named_ranges(schema: pyarrow.Schema) -> Iterator[tuple[str, range]]:
    """Yield the name and the values of an index of evenly spaced integers: pandas writes no column for it."""
    # The rows can be read even if the metadata is missing or not valid.
    with suppress(KeyError, TypeError, ValueError):
        for index in schema.pandas_metadata["index_columns"]:
            if isinstance(index, dict) and index["name"] is not None and str(index["name"]) not in schema.names:
                yield str(index["name"]), range(index["start"], index["stop"], index["step"])


def _for_python(kind: pyarrow.DataType) -> pyarrow.DataType:
    """Return a type that Python can hold: its times have microseconds, and the years 1 to 9999.

    So a moment is a number, and so is a time of day, whose days the library would drop.

    Raises:
        BadFile: the library cannot convert the type.
    """
    import pyarrow
    from pyarrow import types

    if types.is_timestamp(kind) or types.is_time64(kind):
        return pyarrow.int64()
    if types.is_time32(kind):
        return pyarrow.int32()
    if types.is_duration(kind) and kind.unit == "ns":
        return pyarrow.duration("us")
    if types.is_null(kind):
        # Within a list, the library loses values of this type when it casts them to the same type.
        return pyarrow.bool_()
    if types.is_map(kind):
        key, item = _for_python(kind.key_type), _for_python(kind.item_type)
        return kind if (key, item) == (kind.key_type, kind.item_type) else pyarrow.map_(key, item)
    if isinstance(kind, pyarrow.ListType | pyarrow.LargeListType | pyarrow.FixedSizeListType):
        element = _for_python(kind.value_type)
        return kind if element == kind.value_type else pyarrow.large_list(kind.value_field.with_type(element))
    if types.is_struct(kind):
        return pyarrow.struct([field.with_type(_for_python(field.type)) for field in kind])
    if isinstance(kind, pyarrow.BaseExtensionType):
        storage = _for_python(kind.storage_type)
        return kind if storage == kind.storage_type else storage
    if isinstance(kind, pyarrow.ListViewType | pyarrow.LargeListViewType) and _has_lossy_time(kind):
        # The library's cast of a view can give an invalid array.
        raise BadFile(f"a column of the type {kind} cannot be read exactly: write it as a plain list")
    return kind


def _has_lossy_time(kind: pyarrow.DataType) -> bool:
    """Return whether a type has times of day or nanoseconds, which Python gets whole only as numbers."""
    from pyarrow import types

    kind = getattr(kind, "storage_type", kind)
    inner = (kind.field(number).type for number in range(kind.num_fields))
    return types.is_time(kind) or getattr(kind, "unit", None) == "ns" or any(map(_has_lossy_time, inner))


def _with_dates(value: Any, kind: pyarrow.DataType) -> Any:
    """Return a value with dates in place of the numbers that `_for_python` made of this type."""
    import pyarrow

    if value is None:
        return None
    if isinstance(kind, pyarrow.BaseExtensionType) and _for_python(kind) != kind:
        kind = kind.storage_type
    if isinstance(kind, pyarrow.TimestampType | pyarrow.Time64Type) and kind.unit in ("us", "ns"):
        return _fine_time(value, kind.unit, is_moment=isinstance(kind, pyarrow.TimestampType))
    if isinstance(kind, pyarrow.Time32Type):
        return _fine_time(value * (1000 if kind.unit == "ms" else 1_000_000), "us", is_moment=False)
    if isinstance(kind, pyarrow.TimestampType) and kind.unit == "ms":
        try:
            return _date(EPOCH + datetime.timedelta(milliseconds=value))
        except OverflowError:
            return {"$date": {"$numberLong": str(value)}}
    if isinstance(kind, pyarrow.MapType):
        return [(_with_dates(key, kind.key_type), _with_dates(item, kind.item_type)) for key, item in value]
    if isinstance(kind, pyarrow.ListType | pyarrow.LargeListType | pyarrow.FixedSizeListType):
        return [_with_dates(element, kind.value_type) for element in value]
    if isinstance(kind, pyarrow.StructType):
        return {field.name: _with_dates(value[field.name], field.type) for field in kind}
    return value


def _fine_time(number: int, unit: str, *, is_moment: bool) -> dict[str, str] | str | None:
    """Return the moment or the time of day for a number of microseconds or nanoseconds."""
    if number == NOT_A_TIME:
        return None
    microseconds, nanoseconds = divmod(number, 1000 if unit == "ns" else 1)
    since = datetime.timedelta(microseconds=microseconds)
    if is_moment:
        return _date(EPOCH + since, nanoseconds)
    # fastparquet writes a duration as a time of day.
    return str(since if since.days else (EPOCH + since).time())


def _date(moment: datetime.datetime, nanoseconds: int = 0) -> dict[str, str]:
    """Return a moment as documents have it: with milliseconds, or with as many digits as it needs."""
    is_fine = nanoseconds or moment.microsecond % 1000
    text = moment.astimezone(datetime.UTC).isoformat(timespec="microseconds" if is_fine else "milliseconds")
    return {"$date": text.removesuffix("+00:00") + (f"{nanoseconds:03}Z" if nanoseconds else "Z")}


def _encoded(row: dict[str, Any], number: int, *, ignore_blanks: bool) -> bytes:
    """Return a row as a document.

    Raises:
        BadFile: a value that JSON cannot hold.
    """
    from raftdoc.client.errors import InvalidUse
    from raftdoc.client.values import encode

    try:
        return encode(_plain(row, ignore_blanks=ignore_blanks))
    except InvalidUse as error:
        raise BadFile(f"row {number}: {error}") from None


def _plain(value: Any, *, ignore_blanks: bool) -> Any:
    """Return a value with the types that documents can have. What names no zone is taken for UTC."""
    match value:
        case dict():
            members = {name: _plain(each, ignore_blanks=ignore_blanks) for name, each in value.items()}
            return {name: each for name, each in members.items() if each is not None} if ignore_blanks else members
        case list() | tuple():
            return [_plain(each, ignore_blanks=ignore_blanks) for each in value]
        case datetime.datetime():
            return _date(value if value.tzinfo is not None else value.replace(tzinfo=datetime.UTC))
        case datetime.date():
            return datetime.datetime.combine(value, datetime.time(), datetime.UTC)
        case datetime.time() | datetime.timedelta():
            return str(value)
        case _:
            return value
