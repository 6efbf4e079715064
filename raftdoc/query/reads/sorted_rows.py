"""The rows of a find in an order that no index gives."""

from __future__ import annotations

from typing import Final, Protocol

from raftdoc.limits import SCAN_SLICE_BYTES, SORT_BYTES_MAX
from raftdoc.query.context import Context
from raftdoc.query.plans.execute import PAUSE_ROWS, Row, Rows
from raftdoc.query.plans.position_token import Position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.sort import Sort
from raftdoc.query.sorter import Sorter

ROW_BYTES: Final = 200
"""The approximate memory for a row besides its body."""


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
    after = None if query.after is None else (query.after.first, query.after.id_key)
    # One more row than the page holds tells whether there is another page.
    row_count = query.limit + 1 + (query.skip if after is None else 0)
    sorter = Sorter(row_count)
    # A document above its share of the memory is read again: a page of large ones ends long before its limit.
    body_bytes_max = SORT_BYTES_MAX // 2 // row_count
    for row in rows:
        if row is None:
            yield from sorter.settle()
            yield None
            continue
        key, id_key = query.sort.key(row.decoded()), row.position.id_key
        if sorter.takes(key + id_key) and (after is None or (key, id_key) > after):
            position = Position("s", 0, key, id_key)
            if row.body is None:
                # It was made from the entry of an index, and is small.
                sorter.add(key + id_key, row._replace(position=position), ROW_BYTES)
            elif len(row.body) > body_bytes_max:
                sorter.add(key + id_key, position, ROW_BYTES)
            else:
                sorter.add(key + id_key, row._replace(position=position, document=None), len(row.body) + ROW_BYTES)
    yield from _kept_rows(sorter, reader)


def _kept_rows(sorter: Sorter, reader: DocumentReader) -> Rows:
    """Yield the rows of a sorter. Read those again of which it has only the position."""
    byte_count = 0
    for count, (_, kept) in enumerate(sorter.rows(), 1):
        if isinstance(kept, Position):
            body = reader.get(kept.id_key)
            assert body is not None, kept
            byte_count += len(body)
            yield Row(kept, body, None)
        else:
            yield kept
        if count % PAUSE_ROWS == 0 or byte_count >= SCAN_SLICE_BYTES:
            byte_count = 0
            yield None
