"""Reads columns from a snapshot, and updates them to another snapshot.

msgspec decodes only the fields that a struct declares. Skipping the others costs a quarter as much as decoding them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from heapq import merge
from types import GenericAlias
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
import numpy as np

from raftdoc.columns.column import Column, ValueKind
from raftdoc.columns.encoding import concatenate_columns, encode_struct_fields, json_column, struct_attribute_name
from raftdoc.columns.needs import NeededPaths
from raftdoc.columns.steps import ColumnarUnsupported, NumberArray, Pausable
from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, shorten_document
from raftdoc.document.json_writer import encode_json
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.members import NAMES_CHARS_MAX
from raftdoc.document.path import MISSING
from raftdoc.limits import KIB, MIB
from raftdoc.primitives.type_tags import TAGS
from raftdoc.query.reader import DocumentReader

_FieldTree: TypeAlias = tuple[tuple[str, "_FieldTree"], ...]
"""A tree of the field names to decode. An empty tuple means that the value is decoded whole."""

BATCH_BYTES: Final = 96 * KIB
"""The input size for one call of the decoder, which holds the GIL for about half a millisecond at this size."""
CHUNK_ROWS: Final = 4096
CHUNK_BYTES: Final = 2 * MIB
"""Decoded documents are converted to columns once they reach CHUNK_ROWS or this size."""
NEEDED_FIELDS_BYTES_MAX: Final = 512 * KIB
"""The maximum size of the needed fields in one document. Decoding more would hold the GIL for too long."""
COMPARED_ROWS_MAX: Final = 256
IDS_PER_STEP: Final = 4096
"""The number of ids to sort or copy in one step that holds the GIL."""
ID_TERMINATOR: Final = b"\1"
"""Appended to each id key, because numpy strips trailing zero bytes. Order is preserved: no id key is a prefix of
another.
"""


class ColumnsNotCached(ColumnarUnsupported):
    """The node declines to build and cache these columns for the whole collection."""


class ColumnsTooLarge(ColumnsNotCached):
    """The columns do not fit in the memory budget, and a retry would fail the same way."""


class ColumnTable(NamedTuple):
    """A set of columns with one row for each document of a snapshot."""

    ids: NumberArray
    """The id keys in ascending order, each followed by ID_TERMINATOR."""
    columns: dict[str, Column]

    def id_keys(self, rows: NumberArray) -> list[bytes]:
        return [each[:-1] for each in self.ids[rows].tolist()]

    def row_after(self, id_key: bytes) -> int:
        """Return the first row whose id key is greater than `id_key`."""
        return int(np.searchsorted(self.ids, id_key + ID_TERMINATOR, "right"))


def _build_field_tree(needs: Mapping[str, NeededPaths]) -> _FieldTree:
    return tuple([(name, () if need.is_whole else _build_field_tree(need.members)) for name, need in needs.items()])


def _build_struct_type(shape: _FieldTree, refused: Iterable[str] = ()) -> Any:
    """Build a msgspec struct type that decodes only the fields in `shape`. Fields in `refused` may only be null."""
    types = [(name, _value_type(below)) for name, below in shape] + [(name, None) for name in refused]
    names = {struct_attribute_name(position): name for position, (name, _) in enumerate(types)}
    fields = [(struct_attribute_name(position), type_, MISSING) for position, (_, type_) in enumerate(types)]
    return msgspec.defstruct("Members", fields, rename=names, gc=False)


def _value_type(shape: _FieldTree) -> Any:
    if not shape:
        return Any
    # Make tags fail validation, or a tagged value would decode as an object with all fields missing. No tag has null as
    # its content.
    single = _build_struct_type(shape, sorted(TAGS)) | str | int | float | bool | None
    return single | GenericAlias(list, single | list)


def _get_decoder(shape: _FieldTree) -> msgspec.json.Decoder[Any]:
    # Bypass the cache for long field names, which can be megabytes long and must not be retained.
    return (_build_decoder if len(repr(shape)) <= NAMES_CHARS_MAX else _build_decoder.__wrapped__)(shape)


@lru_cache(maxsize=64)
def _build_decoder(shape: _FieldTree) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(_build_struct_type(shape))


class _Extractor:
    """Builds columns incrementally from batches of JSON documents."""

    def __init__(self, needs: Mapping[str, NeededPaths]) -> None:
        self._needs = needs
        self._decoder = _get_decoder(_build_field_tree(needs))
        self._structs: list[Any] = []
        self._waiting_bytes = 0
        self._chunks: dict[str, list[Column]] = {name: [] for name in needs}
        self.row_count = self.byte_count = 0
        """Totals over the finished chunks."""

    def add(self, bodies: list[bytes]) -> None:
        """Add a batch of documents. Only the last one in the batch may be large.

        Raises:
            ColumnsTooLarge: the needed fields of the last document are too large.
        """
        if len(bodies[-1]) > NEEDED_FIELDS_BYTES_MAX:
            members = decode_named_fields(bodies[-1], self._needs.keys())
            bodies[-1] = encode_json({name: members[name] for name in self._needs if name in members})
            if len(bodies[-1]) > NEEDED_FIELDS_BYTES_MAX:
                raise ColumnsTooLarge(
                    f"a document has more than {NEEDED_FIELDS_BYTES_MAX} bytes at the paths of the query"
                )
        if max(map(len, bodies)) > WIDE_DOCUMENT_BYTES:
            # The decoder would still read every byte of a field that it skips.
            bodies = [shorten_document(body, self._needs.keys()) for body in bodies]
        text = b"\n".join(bodies)
        try:
            self._structs += self._decoder.decode_lines(text)
        except msgspec.ValidationError:
            # A path leads into a tagged value. From now on, decode each top-level field whole.
            self._decoder = _get_decoder(tuple([(name, ()) for name in self._needs]))
            self._structs += self._decoder.decode_lines(text)
        self._waiting_bytes += len(text)
        if len(self._structs) >= CHUNK_ROWS or self._waiting_bytes >= CHUNK_BYTES:
            self._flush_chunk()

    def _flush_chunk(self) -> None:
        for name, chunk in encode_struct_fields(self._structs, self._needs).items():
            self._chunks[name].append(chunk)
            self.byte_count += chunk.byte_count
        self.row_count += len(self._structs)
        self._structs, self._waiting_bytes = [], 0

    def finish_columns(self) -> Pausable[dict[str, Column]]:
        self._flush_chunk()
        columns = {}
        for name in self._needs:
            columns[name] = concatenate_columns(self._chunks.pop(name))
            yield
        return columns


def _split_into_runs(id_keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (id_keys[start : start + IDS_PER_STEP] for start in range(0, len(id_keys), IDS_PER_STEP))


def sort_id_keys(id_keys: Sequence[bytes]) -> Iterator[bytes]:
    """Sort id keys in small runs and merge them. A single large sort would hold the GIL for too long."""
    return merge(*[sorted(run) for run in _split_into_runs(id_keys)])


def _to_id_array(id_keys: Sequence[bytes]) -> NumberArray:
    if len(id_keys) > IDS_PER_STEP:
        return _concatenate_ids([_to_id_array(run) for run in _split_into_runs(id_keys)])
    lengths = set(map(len, id_keys))
    if len(lengths) == 1:
        return np.frombuffer(ID_TERMINATOR.join(id_keys) + ID_TERMINATOR, f"S{lengths.pop() + 1}")
    return np.array([each + ID_TERMINATOR for each in id_keys], f"S{max(lengths, default=0) + 1}")


def _concatenate_ids(parts: Sequence[NumberArray]) -> NumberArray:
    """Concatenate id arrays as raw bytes. numpy would hold the GIL while copying them as strings."""
    width, start = max([part.itemsize for part in parts]), 0
    ids = np.zeros((sum(map(len, parts)), width), np.uint8)
    for part in parts:
        ids[start : start + len(part), : part.itemsize] = part.view(np.uint8).reshape(len(part), part.itemsize)
        start += len(part)
    return ids.view(f"S{width}").ravel()


def too_large_error(bytes_max: int) -> ColumnsTooLarge:
    return ColumnsTooLarge(f"the columns would need more than the node's column_bytes_max of {bytes_max}")


def extract_columns(reader: DocumentReader, needs: Mapping[str, NeededPaths], bytes_max: int) -> Pausable[ColumnTable]:
    """Build columns for the needed fields of all documents.

    Raises:
        ColumnsTooLarge: the projected size exceeds `bytes_max`. This is usually detected from the first documents.
    """
    extractor, ids, id_bytes = _Extractor(needs), [_to_id_array([])], 0
    for id_keys, bodies in reader.iter_batches(BATCH_BYTES):
        extractor.add(bodies)
        ids.append(_to_id_array(id_keys))
        id_bytes = max(id_bytes, ids[-1].itemsize)
        if (id_bytes + extractor.byte_count / max(extractor.row_count, 1)) * reader.document_count > bytes_max:
            raise too_large_error(bytes_max)
        yield
    return ColumnTable(_concatenate_ids(ids), (yield from extractor.finish_columns()))


def _read_batches(reader: DocumentReader, id_keys: Iterable[bytes], found: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the documents with these ids in batches, and append the ids that exist to `found`."""
    bodies, byte_count = [], 0
    for id_key, _, body in reader.iter_versions(id_keys):
        if body is not None:
            found.append(id_key)
            bodies.append(body)
            if (byte_count := byte_count + len(body)) >= BATCH_BYTES:
                yield bodies
                bodies, byte_count = [], 0
    if bodies:
        yield bodies


def extract_columns_by_id(
    reader: DocumentReader, needs: Mapping[str, NeededPaths], id_keys: Iterable[bytes], bytes_max: int
) -> Pausable[ColumnTable]:
    """Build columns for the existing documents among the ascending `id_keys`. Raises like `extract_columns`."""
    extractor, found = _Extractor(needs), list[bytes]()
    for bodies in _read_batches(reader, id_keys, found):
        extractor.add(bodies)
        if extractor.byte_count > bytes_max:
            raise too_large_error(bytes_max)
        yield
    return ColumnTable(_to_id_array(found), (yield from extractor.finish_columns()))


def read_whole_documents(reader: DocumentReader, id_keys: Iterable[bytes], bytes_max: int) -> Pausable[Column]:
    """Return stored documents as whole objects. Raises ColumnarUnsupported if they are too large."""
    chunks, bodies, waiting_bytes, byte_count = list[Column](), list[bytes](), 0, 0
    for id_key in id_keys:
        body = reader.get(id_key)
        assert body is not None, id_key
        bodies.append(body)
        waiting_bytes, byte_count = waiting_bytes + len(body), byte_count + len(body)
        if len(body) > NEEDED_FIELDS_BYTES_MAX or byte_count > bytes_max:
            raise ColumnarUnsupported("the whole documents in the result are too large")
        if waiting_bytes >= BATCH_BYTES:
            chunks.append(json_column(bodies, ValueKind.OBJECT))
            bodies, waiting_bytes = [], 0
            yield
    return concatenate_columns([*chunks, json_column(bodies, ValueKind.OBJECT)])


def apply_delta(
    table: ColumnTable, needs: Mapping[str, NeededPaths], reader: DocumentReader, delta: Sequence[bytes], bytes_max: int
) -> Pausable[ColumnTable]:
    """Update a table to another snapshot. `delta` lists, in ascending order, the ids whose documents may differ.

    An unchanged column is reused as the same object. A changed column still holds the strings and array elements of its
    removed rows.

    Raises:
        ColumnsTooLarge: the columns exceed `bytes_max`, as in `extract_columns`.
    """
    new = yield from extract_columns_by_id(reader, needs, delta, bytes_max)
    if new.ids.itemsize * reader.document_count > bytes_max:
        raise too_large_error(bytes_max)
    old_rows = _find_rows(table.ids, _to_id_array(delta))
    is_in_place = np.array_equal(table.ids[old_rows], new.ids)
    ids, order, columns = table.ids, None, {}
    for name, column in table.columns.items():
        if is_in_place and _are_columns_equal(column.take(old_rows), new.columns[name]):
            columns[name] = column
            continue
        if order is None:
            order = _merged_row_order(table.ids, old_rows, new.ids)
            ids = table.ids if is_in_place else _concatenate_ids([table.ids, new.ids])[order]
        columns[name] = concatenate_columns([column, new.columns[name]]).take(order).materialize()
        yield
    return ColumnTable(ids, columns)


def _insertion_points(ids: NumberArray, others: NumberArray) -> NumberArray:
    """For each of `others`, return how many of `ids` are smaller."""
    # Truncate `others`, or numpy would widen all of `ids`. A longer id differs from every one of `ids` within their
    # width.
    return np.searchsorted(ids, others.astype(ids.dtype))


def _find_rows(ids: NumberArray, wanted: NumberArray) -> NumberArray:
    rows = _insertion_points(ids, wanted)
    is_inside = rows < len(ids)
    found: NumberArray = rows[is_inside][ids[rows[is_inside]] == wanted[is_inside]]
    return found


def _merged_row_order(ids: NumberArray, old_rows: NumberArray, new_ids: NumberArray) -> NumberArray:
    """Return the row numbers in id order, without `old_rows`. The new rows are numbered after all existing rows."""
    positions = _insertion_points(ids, new_ids)
    kept = np.delete(np.arange(len(ids)), old_rows)
    return np.insert(kept, positions - np.searchsorted(old_rows, positions), len(ids) + np.arange(len(new_ids)))


def _are_columns_equal(old: Column, new: Column) -> bool:
    # Compare reprs, because Python's `==` would treat 1, 1.0 and True as equal, and ignore field order.
    return len(old) <= COMPARED_ROWS_MAX and repr(old.values()) == repr(new.values())
