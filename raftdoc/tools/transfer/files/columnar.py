"""Reads and writes Parquet: documents as typed columns, which DuckDB, Spark, Polars and pandas can read directly.

Column types depend on all documents, so writing takes two passes. `spool_documents` spools the documents to a temporary
file and infers their types, and `write_spooled` then builds the columns.
"""

from __future__ import annotations

import base64
import io
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, cycle, repeat
from typing import IO, TYPE_CHECKING, Any, Final, TypeAlias

import orjson
import zstandard

from raftdoc.arrow.batches import to_record_batch
from raftdoc.arrow.kinds import JSON, NULL, OBJECT_KEYS_MAX, ColumnType, finalize_type, infer_type, merge_types
from raftdoc.arrow.rows import (
    UnreadableSchema,
    check_readable,
    has_durations,
    has_type_metadata,
    iter_rows,
    restore_original_value,
    to_document_value,
)
from raftdoc.arrow.schemas import to_arrow_schema
from raftdoc.client.errors import InvalidUse
from raftdoc.platform.extras import format_extra_hint
from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.json_documents import parse_record
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.sources import open_spool_writer

if TYPE_CHECKING:
    import pyarrow

ROW_GROUP_ROWS_MAX: Final = 50_000
ROW_GROUP_BYTES_MAX: Final = 64 * 1024 * 1024
"""The size limit of a row group, measured as JSON. Several copies of a group are in memory while it is processed."""
LEVELS_MAX: Final = 100
"""The maximum schema depth of a file. pyarrow can write a deeper schema, but cannot read it back."""
NULL_PATHS_KEY: Final = b"raftdoc:nulls"
"""The file metadata that lists the fields that were null in any document. Any other null is a missing field."""
NULL_RUNS_KEY: Final = b"raftdoc:null_runs"
"""The file metadata key that stores `_NullRuns` for fields that are null in some documents and missing in others.

The value is a JSON list of (path, runs) pairs, compressed with zlib and encoded in Base64.
"""

_Path: TypeAlias = tuple[str, ...]
"""The field names that lead to a field. Positions in lists are omitted."""
_NullRuns: TypeAlias = dict[_Path, list[int]]
"""For each column, records which of its nulls stand for a missing field and which are real null values.

The list is a run-length encoding of the column's nulls, in file order. Its counts alternate between missing fields and
real null values, starting with missing fields.
"""


def check_installed() -> None:
    """Raise if pyarrow is not installed.

    Raises:
        BadFile: the message says how to install it.
    """
    try:
        import pyarrow.parquet  # noqa: F401
    except ImportError:
        raise BadFile(f"to use Parquet, {format_extra_hint('parquet')}") from None


def write_parquet(file: IO[bytes], documents: Iterable[dict[str, Any]]) -> int:
    """Write documents as Parquet, and return their number.

    Raises:
        BadFile: the extra is not installed, the documents have too many fields, or the temporary folder is full.
    """
    check_installed()
    with temporarily_stored(documents) as (stored, count, kind):
        write_spooled(stored, kind, file)
    return count


@contextmanager
def temporarily_stored(documents: Iterable[dict[str, Any]]) -> Iterator[tuple[IO[bytes], int, ColumnType]]:
    """Spool documents to a temporary file. Yield the file for reading, the number of documents, and their type.

    Raises:
        BadFile: the temporary folder does not have enough free space.
    """
    with tempfile.TemporaryFile() as stored:
        with open_spool_writer(stored, "the documents") as file:
            count, kind = spool_documents(documents, file)
        stored.seek(0)
        yield stored, count, kind


def spool_documents(documents: Iterable[dict[str, Any]], file: IO[bytes]) -> tuple[int, ColumnType]:
    """Spool documents to a file for `read_spooled`. Return their number and their inferred type."""
    whole, count = NULL, 0
    with zstandard.ZstdCompressor().stream_writer(file, closefd=False) as lines:
        for document in documents:
            whole = merge_types(
                whole, ColumnType("object", tuple((name, infer_type(each)) for name, each in document.items()))
            )
            lines.write(orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE))
            count += 1
    return count, whole


def read_spooled(stored: IO[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the documents that `spool_documents` spooled."""
    return map(orjson.loads, _stored_lines(stored))


def _stored_lines(stored: IO[bytes]) -> Iterator[bytes]:
    return io.BufferedReader(zstandard.ZstdDecompressor().stream_reader(stored, closefd=False))


def _next_group(lines: Iterator[bytes], kind: ColumnType, nulls: _NullRuns) -> Iterator[dict[str, Any]]:
    """Yield the documents for the next row group, and record their null and missing fields in `nulls`."""
    byte_count = 0
    for count, line in enumerate(lines, 1):
        yield (document := orjson.loads(line))
        _record_nulls(document, kind, (), nulls)
        byte_count += len(line)
        if count >= ROW_GROUP_ROWS_MAX or byte_count >= ROW_GROUP_BYTES_MAX:
            return


def _record_nulls(value: Any, kind: ColumnType, path: _Path, nulls: _NullRuns) -> None:
    """Record in `nulls` which fields are null or missing in an object, or in the objects of a list."""
    if kind.name == "list":
        element = kind.members[0][1]
        for each in value if element.members else ():
            if each is not None:
                _record_nulls(each, element, path, nulls)
        return
    for name, member in kind.members:
        if value.get(name) is None:
            runs = nulls.setdefault((*path, name), [0])
            if (name in value) != (len(runs) % 2 == 0):
                runs.append(0)
            runs[-1] += 1
        elif member.members:
            _record_nulls(value[name], member, (*path, name), nulls)


def _encode_nulls(nulls: _NullRuns) -> dict[bytes, bytes]:
    """Return the file metadata that lets `_decode_nulls` distinguish null values from missing fields."""
    paths = sorted(path for path, runs in nulls.items() if len(runs) > 1)
    mixed = [(path, nulls[path]) for path in paths if any(nulls[path][::2])]
    return {NULL_PATHS_KEY: orjson.dumps(paths), NULL_RUNS_KEY: base64.b64encode(zlib.compress(orjson.dumps(mixed)))}


def _decode_nulls(metadata: Mapping[bytes, bytes]) -> dict[_Path, Iterator[bool]] | None:
    """Return an iterator for each field that has real nulls. It yields True for a null, False for a missing field.

    Return None if another program wrote the file. Every null is then a real null.
    """
    if NULL_PATHS_KEY not in metadata:
        return None
    nulls: dict[_Path, Iterator[bool]] = {tuple(path): repeat(True) for path in orjson.loads(metadata[NULL_PATHS_KEY])}
    if NULL_RUNS_KEY in metadata:
        for path, runs in orjson.loads(zlib.decompress(base64.b64decode(metadata[NULL_RUNS_KEY]))):
            nulls[tuple(path)] = chain.from_iterable(map(repeat, cycle((False, True)), runs))
    return nulls


def _without_nulls(value: Any, nulls: Mapping[_Path, Iterator[bool]], path: _Path = ()) -> Any:
    """Return a value without the nulls that stand for missing fields. Call this once for each row, in order."""
    if isinstance(value, list):
        return [_without_nulls(each, nulls, path) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        name: _without_nulls(each, nulls, (*path, name))
        for name, each in value.items()
        if each is not None or ((*path, name) in nulls and next(nulls[*path, name], True))
    }


def write_spooled(stored: IO[bytes], kind: ColumnType, file: IO[bytes]) -> None:
    """Write spooled documents as Parquet with the type `kind`, which may have been inferred from a larger set.

    Raises:
        BadFile: the documents have too many fields.
    """
    import pyarrow
    import pyarrow.parquet

    if kind == JSON:
        raise BadFile(f"the documents have more than {OBJECT_KEYS_MAX} fields: choose some with --fields")
    kind = finalize_type(kind, LEVELS_MAX)
    schema = to_arrow_schema(kind)
    lines, nulls = _stored_lines(stored), _NullRuns()
    with pyarrow.parquet.ParquetWriter(file, schema, compression="zstd", write_page_checksum=True) as writer:
        while documents := list(_next_group(lines, kind, nulls)):
            writer.write_batch(to_record_batch(documents, kind))
        writer.add_key_value_metadata(_encode_nulls(nulls))


def read_parquet(file: io.BufferedReader, notes: Notes, *, ignore_blanks: bool) -> Iterator[Record]:
    """Yield the rows of a Parquet file as documents with typed values. A record's `line` is its row number.

    Raises:
        BadFile: the extra is not installed, or the file cannot be read.
    """
    check_installed()
    import pyarrow.parquet

    number = 0
    try:
        # Parquet's metadata is at the end of the file, so a pipe or a compressed file must be read into memory.
        data = file if file.seekable() else io.BytesIO(file.read())
        # Older programs write 96-bit timestamps. As nanoseconds, those after the year 2262 would overflow.
        table = pyarrow.parquet.ParquetFile(data, coerce_int96_timestamp_unit="us", page_checksum_verification=True)
        check_readable(table.schema_arrow, "the Parquet file")
        _check_groups(table.metadata)
        if names := [field.name for field in table.schema_arrow if has_durations(field.type)]:
            notes.add_guess(f"read the durations in {', '.join(names)} as milliseconds")
        ranges = dict(_usable_index_ranges(table.schema_arrow, table.metadata.num_rows, notes))
        marked = [field for field in table.schema_arrow if has_type_metadata(field)]
        nulls = {} if ignore_blanks else _decode_nulls(table.metadata.metadata or {})
        # Keep each batch within one row group, because a group has few rows if they are large.
        groups = (_batches(table, group) for group in range(table.num_row_groups))
        for batch in chain.from_iterable(groups):
            for row in iter_rows(batch):
                row.update({name: each[number] for name, each in ranges.items()})
                number += 1
                yield parse_record(_encode_row(row, number, marked, nulls), number, notes)
    except BadFile:
        raise
    except UnreadableSchema as error:
        raise BadFile(str(error)) from None
    except (pyarrow.ArrowException, OSError, TypeError, ValueError, OverflowError, zlib.error) as error:
        raise BadFile(f"the Parquet file cannot be read after row {number}: {error}") from None


def _check_groups(metadata: pyarrow.parquet.FileMetaData) -> None:
    """Raise ValueError if the row groups have fewer rows than the file declares. More rows are fine: none is lost."""
    found = sum([metadata.row_group(group).num_rows for group in range(metadata.num_row_groups)])
    if found < metadata.num_rows:
        raise ValueError(f"it is damaged: its groups have {found} rows instead of {metadata.num_rows}")


def _batches(table: pyarrow.parquet.ParquetFile, group: int) -> Iterator[pyarrow.RecordBatch]:
    """Yield the record batches of a row group.

    Raises:
        ValueError: the group does not have the number of rows that the file declares.
    """
    # Safety: no checksum covers a page header, and pyarrow skips a page of an unknown type, which shifts that column's
    # later values into the wrong rows. So count the rows before using any of them.
    read = partial(table.iter_batches, ROW_GROUP_ROWS_MAX // 10, [group])
    found, expected = sum(map(len, read())), table.metadata.row_group(group).num_rows
    if found != expected:
        raise ValueError(f"it is damaged: the next group has {found} rows instead of {expected}")
    yield from read()


def _usable_index_ranges(schema: pyarrow.Schema, row_count: int, notes: Notes) -> Iterator[tuple[str, range]]:
    """Yield the pandas range indexes whose length matches the row count, and report the others.

    If a table is split into several files, each file has the range of the whole table.
    """
    for name, values in _named_index_ranges(schema):
        if len(values) == row_count:
            yield name, values
        else:
            notes.add_guess(
                f"left out the index {name!r} of pandas, because a file does not say which values its rows have: "
                "to keep it, write the table with index=True"
            )


def _named_index_ranges(schema: pyarrow.Schema) -> Iterator[tuple[str, range]]:
    """Yield the name and values of each named pandas RangeIndex. pandas stores it in metadata, not as a column."""
    # The rows can be read even if the metadata is missing or not valid.
    with suppress(KeyError, TypeError, ValueError):
        for index in schema.pandas_metadata["index_columns"]:
            if isinstance(index, dict) and index["name"] is not None and str(index["name"]) not in schema.names:
                yield str(index["name"]), range(index["start"], index["stop"], index["step"])


def _encode_row(
    row: dict[str, Any], number: int, marked: list[pyarrow.Field], nulls: Mapping[_Path, Iterator[bool]] | None
) -> bytes:
    """Encode a row as a JSON document.

    `marked` are the columns whose original type is recorded in the file's metadata. `nulls` tells real nulls from
    missing fields, and is None if all nulls are real.

    Raises:
        BadFile: a value cannot be represented in JSON.
    """
    from raftdoc.client.values import encode

    row = to_document_value(row)
    if nulls is not None:
        row = _without_nulls(row, nulls)
    row |= {field.name: restore_original_value(row[field.name], field) for field in marked if field.name in row}
    try:
        return encode(row)
    except InvalidUse as error:
        raise BadFile(f"row {number}: {error}") from None
