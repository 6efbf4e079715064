"""The rows of a find in an order that no index gives."""

from __future__ import annotations

from typing import Final, Protocol

from raftdoc.limits import KIB, LIST_LIMIT_MAX, SCAN_SLICE_BYTES, SORT_BYTES_MAX
from raftdoc.query.context import Context
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.plans.execute import PAUSE_ROWS, Row, Rows
from raftdoc.query.plans.position_token import Position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.sort import Sort
from raftdoc.query.values.extent import encode_result

BODY_BYTES_MAX: Final = 16 * KIB
"""A long sort reads a larger document again. That costs no more than to spill it."""


class Ordered(Protocol):
    """What the sort needs to know of a find."""

    @property
    def sort(self) -> Sort | None: ...

    @property
    def limit(self) -> int: ...

    @property
    def skip(self) -> int: ...

    @property
    def after(self) -> Position | None: ...


def sorted_rows(rows: Rows, query: Ordered, reader: DocumentReader, context: Context) -> Rows:
    """Yield the rows in the requested order, beginning after the cursor's position."""
    assert query.sort is not None
    after = None if query.after is None else query.after.first + query.after.id_key
    # One more row than the page holds tells whether there is another page.
    row_count = query.limit + 1 + (query.skip if after is None else 0)
    sorter = ExternalSorter(row_count if row_count < reader.document_count else None, "/sort", context)
    # A document above its share of the memory is read again: a page of large ones ends long before its limit.
    is_long = query.limit > LIST_LIMIT_MAX and context.budget.spill is not None
    body_bytes_max = BODY_BYTES_MAX if is_long else SORT_BYTES_MAX // 4 // row_count
    key_of, takes, add = query.sort.key, sorter.takes, sorter.add
    for row in rows:
        if row is None:
            yield None
            continue
        sort_key = key_of(row.decoded())
        key = sort_key + row.position.id_key
        if takes(key) and (after is None or key > after):
            body = row.body
            if body is None:
                # It was made from the entry of an index, and is small.
                body = encode_result(row.document)
            elif len(body) > body_bytes_max:
                body = b""
            if add(key, (len(sort_key), body), len(body)):
                yield from sorter.settle()
    yield from _kept_rows(sorter, reader)


def _kept_rows(sorter: ExternalSorter, reader: DocumentReader) -> Rows:
    """Yield the rows of a sorter. Read those again of which it has only the key."""
    read_count = byte_count = 0
    for entry in sorter.rows():
        if entry is None:
            yield None
            continue
        key, (length, body) = entry
        position = Position("s", 0, key[:length], key[length:])
        if body:
            yield Row(position, body, None)
            continue
        body = reader.get(position.id_key)
        assert body is not None, position
        yield Row(position, body, None)
        read_count += 1
        byte_count += len(body)
        if read_count >= PAUSE_ROWS or byte_count >= SCAN_SLICE_BYTES:
            read_count = byte_count = 0
            yield None
