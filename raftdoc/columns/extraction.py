"""Reads the columns of members from a snapshot, and brings them to another one.

msgspec decodes only the members that a struct names. The others it skips, at a quarter of the cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from raftdoc.columns.column import Column
from raftdoc.columns.encoding import concatenated, encoded
from raftdoc.columns.needs import Need
from raftdoc.columns.steps import Declined, Numbers, Steps
from raftdoc.document.json_writer import encode_json
from raftdoc.document.member_search import decode_named
from raftdoc.document.path import MISSING
from raftdoc.limits import KIB, MIB
from raftdoc.query.reader import DocumentReader

BATCH_BYTES: Final = 96 * KIB
"""The documents of one call of the decoder, which holds the interpreter's lock: half a millisecond."""
CHUNK_ROWS: Final = 4096
CHUNK_BYTES: Final = 2 * MIB
"""So many documents become columns at a time."""
MEMBERS_BYTES_MAX: Final = 512 * KIB
"""The needed members of one document. Larger ones would hold the interpreter's lock for too long."""
COMPARED_ROWS_MAX: Final = 256
ID_END: Final = b"\1"
"""numpy drops the zeros at the end of a string. No id key begins another one, so this byte keeps their order."""


class NotKept(Declined):
    """The node does not make these columns for all documents."""


class TooLarge(NotKept):
    """The columns do not fit into the memory, and another try will end in the same way."""


class Table(NamedTuple):
    """One row for each document of a snapshot."""

    ids: Numbers
    """The id keys in ascending order, each with ID_END."""
    columns: dict[str, Column]

    def id_keys(self, rows: Numbers) -> list[bytes]:
        return [each[:-1] for each in self.ids[rows].tolist()]

    def row_after(self, id_key: bytes) -> int:
        """Return the first row whose id is above a key."""
        return int(np.searchsorted(self.ids, id_key + ID_END, "right"))


@lru_cache(maxsize=64)
def _decoder(names: tuple[str, ...]) -> msgspec.json.Decoder[list[Any]]:
    fields = {f"m{position}": name for position, name in enumerate(names)}
    struct = msgspec.defstruct("Members", [(each, Any, MISSING) for each in fields], rename=fields, gc=False)
    return msgspec.json.Decoder(list[struct])  # type: ignore[valid-type]


class _Extractor:
    """Makes columns of the documents that it is given."""

    def __init__(self, needs: Mapping[str, Need]) -> None:
        self._needs = needs
        self._decoder = _decoder(tuple(needs))
        self._structs: list[Any] = []
        self._waiting_bytes = 0
        self._chunks: dict[str, list[Column]] = {name: [] for name in needs}
        self.row_count = self.byte_count = 0
        """Of the chunks."""

    def add(self, bodies: list[bytes]) -> None:
        """Add documents, of which only the last may be large.

        Raises:
            TooLarge: its needed members are.
        """
        if len(bodies[-1]) > MEMBERS_BYTES_MAX:
            members = decode_named(bodies[-1], self._needs.keys())
            bodies[-1] = encode_json({name: members[name] for name in self._needs if name in members})
            if len(bodies[-1]) > MEMBERS_BYTES_MAX:
                raise TooLarge(f"a document has more than {MEMBERS_BYTES_MAX} bytes at the paths of the query")
        text = b"[%b]" % b",".join(bodies)
        self._structs += self._decoder.decode(text)
        self._waiting_bytes += len(text)
        if len(self._structs) >= CHUNK_ROWS or self._waiting_bytes >= CHUNK_BYTES:
            self._end_chunk()

    def _end_chunk(self) -> None:
        for position, (name, need) in enumerate(self._needs.items()):
            self._chunks[name].append(chunk := encoded(list(map(attrgetter(f"m{position}"), self._structs)), need))
            self.byte_count += chunk.byte_count
        self.row_count += len(self._structs)
        self._structs, self._waiting_bytes = [], 0

    def columns(self) -> Steps[dict[str, Column]]:
        self._end_chunk()
        columns = {}
        for name in self._needs:
            columns[name] = concatenated(self._chunks.pop(name))
            yield
        return columns


def _as_ids(id_keys: Sequence[bytes]) -> Numbers:
    lengths = set(map(len, id_keys))
    if len(lengths) == 1:
        return np.frombuffer(ID_END.join(id_keys) + ID_END, f"S{lengths.pop() + 1}")
    return np.array([each + ID_END for each in id_keys], f"S{max(lengths, default=0) + 1}")


def _joined(parts: Sequence[Numbers]) -> Numbers:
    """Return ids after each other. As strings, numpy would copy them under the interpreter's lock."""
    width, start = max([part.itemsize for part in parts]), 0
    ids = np.zeros((sum(map(len, parts)), width), np.uint8)
    for part in parts:
        ids[start : start + len(part), : part.itemsize] = part.view(np.uint8).reshape(len(part), part.itemsize)
        start += len(part)
    return ids.view(f"S{width}").ravel()


def too_large(bytes_max: int) -> TooLarge:
    return TooLarge(f"the columns would need more than the node's column_bytes_max of {bytes_max}")


def extracted(reader: DocumentReader, needs: Mapping[str, Need], bytes_max: int) -> Steps[Table]:
    """Return the columns of some members of all documents.

    Raises:
        TooLarge: they need more bytes. The first documents mostly show that.
    """
    extractor, ids, id_bytes, start = _Extractor(needs), [_as_ids([])], 0, b""
    while (batch := reader.batch(start, BATCH_BYTES))[0]:
        id_keys, bodies = batch
        extractor.add(bodies)
        ids.append(_as_ids(id_keys))
        id_bytes, start = max(id_bytes, ids[-1].itemsize), id_keys[-1] + b"\0"
        if (id_bytes + extractor.byte_count / max(extractor.row_count, 1)) * reader.document_count > bytes_max:
            raise too_large(bytes_max)
        yield
    return Table(_joined(ids), (yield from extractor.columns()))


def _batches(reader: DocumentReader, id_keys: Iterable[bytes], found: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the documents of some ids, and add the ids of those that exist to `found`."""
    bodies, byte_count = [], 0
    for id_key in id_keys:
        if (body := reader.get(id_key)) is not None:
            found.append(id_key)
            bodies.append(body)
            if (byte_count := byte_count + len(body)) >= BATCH_BYTES:
                yield bodies
                bodies, byte_count = [], 0
    if bodies:
        yield bodies


def extracted_by_id(
    reader: DocumentReader, needs: Mapping[str, Need], id_keys: Iterable[bytes], bytes_max: int
) -> Steps[Table]:
    """Return the columns of the documents that exist for some ascending ids. Raises as `extracted` does."""
    extractor, found = _Extractor(needs), list[bytes]()
    for bodies in _batches(reader, id_keys, found):
        extractor.add(bodies)
        if extractor.byte_count > bytes_max:
            raise too_large(bytes_max)
        yield
    return Table(_as_ids(found), (yield from extractor.columns()))


def with_delta(
    table: Table, needs: Mapping[str, Need], reader: DocumentReader, delta: Sequence[bytes], bytes_max: int
) -> Steps[Table]:
    """Return the table of a snapshot, given that of another one and the ascending ids that may differ.

    A column in which nothing has changed stays the same object. The others keep the strings and the elements of the
    rows that they have lost.

    Raises:
        TooLarge: as `extracted` does.
    """
    new = yield from extracted_by_id(reader, needs, delta, bytes_max)
    if new.ids.itemsize * reader.document_count > bytes_max:
        raise too_large(bytes_max)
    old_rows = _rows_of(table.ids, _as_ids(delta))
    is_in_place = np.array_equal(table.ids[old_rows], new.ids)
    ids, order, columns = table.ids, None, {}
    for name, column in table.columns.items():
        if is_in_place and _are_same(column.take(old_rows), new.columns[name]):
            columns[name] = column
            continue
        if order is None:
            order = _order(table.ids, old_rows, new.ids)
            ids = table.ids if is_in_place else _joined([table.ids, new.ids])[order]
        columns[name] = concatenated([column, new.columns[name]]).take(order).settled()
        yield
    return Table(ids, columns)


def _positions(ids: Numbers, others: Numbers) -> Numbers:
    """Return how many of the ids are below each of some others."""
    # Otherwise numpy would widen all ids. A longer id differs from each of them within their width.
    return np.searchsorted(ids, others.astype(ids.dtype))


def _rows_of(ids: Numbers, wanted: Numbers) -> Numbers:
    rows = _positions(ids, wanted)
    is_inside = rows < len(ids)
    found: Numbers = rows[is_inside][ids[rows[is_inside]] == wanted[is_inside]]
    return found


def _order(ids: Numbers, old_rows: Numbers, new_ids: Numbers) -> Numbers:
    """Return the rows in the order of their ids, without the old ones. The new ones are numbered behind all others."""
    positions = _positions(ids, new_ids)
    kept = np.delete(np.arange(len(ids)), old_rows)
    return np.insert(kept, positions - np.searchsorted(old_rows, positions), len(ids) + np.arange(len(new_ids)))


def _are_same(old: Column, new: Column) -> bool:
    # Not as Python compares them: 1, 1.0 and true differ, and so do two orders of members.
    return len(old) <= COMPARED_ROWS_MAX and repr(old.values()) == repr(new.values())
