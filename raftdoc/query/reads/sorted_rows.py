"""Sorts the rows of a find when no index provides the order."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import chain, takewhile
from operator import attrgetter, itemgetter
from typing import Final

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.members import DECODED_TOGETHER_MIN, decode_fields
from raftdoc.limits import KIB, LIST_LIMIT_MAX, SCAN_SLICE_BYTES, SORT_BYTES_MAX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.plans.execute import ROWS_PER_PAUSE, Document, DocumentSink, MatchedRow, Rows, new_tuple
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.columnar import ColumnarScan
from raftdoc.query.reads.selection import PlanExecution
from raftdoc.query.sort import Sort
from raftdoc.query.values.extent import encode_result

RETAINED_BODY_BYTES_MAX: Final = 16 * KIB
"""In a long sort, a larger document is fetched again instead of being kept. That costs no more than spilling it."""
BATCH_ROWS: Final = 64
BATCH_BYTES: Final = 32 * KIB
"""The size of a batch of rows whose sort keys are computed together."""
FEW_ROWS_MAX: Final = BATCH_ROWS
"""Up to this many rows are sorted with plain `sorted`, because setting up an `ExternalSorter` would cost more."""
_ID_KEY_OF: Final = attrgetter("position.id_key")
_BODY_OF: Final = attrgetter("body")
_ROW_OF: Final = itemgetter(2)


def sort_top_rows(
    scan: ColumnarScan | None,
    run: PlanExecution,
    sort: Sort,
    reader: DocumentReader,
    context: EvaluationContext,
    *,
    limit: int,
    skip: int = 0,
    after: CursorPosition | None = None,
    sink: DocumentSink | None = None,
) -> Rows:
    """Yield the first rows of `run` in sort order, starting after the position `after`.

    If there is a columnar `scan`, it first narrows down the candidates. The first documents may be added in bulk to
    `sink` instead of being yielded as rows.
    """
    # One more row than the page holds shows whether there is another page.
    row_count = skip + limit + 1
    chosen = None if scan is None else (yield from scan.find_top_candidates(sort, row_count))
    rows, presorted = (run.rows(None), run.plan.presorted) if chosen is None else (chosen, None)
    if after is None and presorted is None:
        batch, is_full = yield from _take_batch(rows)
        if not is_full and len(batch) <= FEW_ROWS_MAX and (keys := _try_compute_keys(batch, sort)) is not None:
            yield from _sort_few_rows(batch, keys, sink)
            return
        rows = chain(batch, rows)
    last_key = b"" if after is None else after.first + after.id_key
    sorter = ExternalSorter(row_count if row_count < reader.document_count else None, "/sort", context)
    # A document larger than its share of the memory is fetched again later: a page of large documents ends long before
    # its limit anyway.
    is_long = limit > LIST_LIMIT_MAX and context.budget.spill is not None
    body_bytes_max = RETAINED_BODY_BYTES_MAX if is_long else SORT_BYTES_MAX // 4 // row_count
    takes, add = sorter.takes, sorter.add
    if presorted is not None:
        rows = takewhile(lambda row: row is None or takes(presorted.key(row.decode_document())), rows)
    for pairs in _iter_keyed_batches(rows, sort):
        if pairs is None:
            yield None
            continue
        keyed = [(key, row) for sort_key, row in pairs if (key := sort_key + row.position.id_key) > last_key]
        for key, (position, body, document) in sorted(keyed, key=itemgetter(0))[:row_count]:
            if not takes(key):
                break
            # A row has no body if it was built from an index entry, or if it has metadata.
            kept = encode_result(document) if body is None else body if len(body) <= body_bytes_max else b""
            if add(key, (len(key) - len(position.id_key), kept), len(kept)):
                yield from sorter.trim_or_spill()
    yield from _iter_sorted_rows(sorter, reader)


def _try_compute_keys(rows: list[MatchedRow], sort: Sort) -> list[bytes] | None:
    """Return the sort key of each row of a batch, or None if that may take too long for one step."""
    keys = None
    if len(rows) >= DECODED_TOGETHER_MIN:
        keys = sort.scalar_keys(_decode_batch(rows, {field.path[0] for field in sort.fields}))
    if keys is None and len(rows) <= ROWS_PER_PAUSE:
        return [*map(sort.key, map(MatchedRow.decode_document, rows))]
    return keys


def _sort_few_rows(rows: list[MatchedRow], keys: list[bytes], sink: DocumentSink | None) -> Rows:
    """Yield the rows in the order of their sort keys, except for the first ones that `sink` takes."""
    # The id keys differ, so the rows themselves are never compared.
    keyed = sorted(zip(keys, map(_ID_KEY_OF, rows), rows, strict=True))
    if sink is not None and sink.capacity > 0 and keyed:
        bodies = [*map(_BODY_OF, map(_ROW_OF, keyed[: sink.capacity]))]
        if all(bodies) and max(map(len, bodies)) <= WIDE_DOCUMENT_BYTES and sink.try_add_batch(bodies):
            keyed = [] if sink.is_closed else keyed[len(bodies) :]
    for key, id_key, (_, body, document) in keyed:
        yield new_tuple(MatchedRow, (new_tuple(CursorPosition, ("s", 0, key, id_key)), body, document))


def _iter_keyed_batches(rows: Rows, sort: Sort) -> Iterator[Iterable[tuple[bytes, MatchedRow]] | None]:
    """Yield batches of (sort key, row) pairs, and None as pauses.

    While the sort values are scalars, only the part of each document that contains them is decoded.
    """
    names, has_scalars, is_full = {field.path[0] for field in sort.fields}, True, True
    while is_full:
        batch, is_full = yield from _take_batch(rows)
        if batch and has_scalars and (keys := sort.scalar_keys(_decode_batch(batch, names))) is not None:
            yield zip(keys, batch, strict=True)
        else:
            has_scalars = False
            for start in range(0, len(batch), ROWS_PER_PAUSE):
                yield ((sort.key(row.decode_document()), row) for row in batch[start : start + ROWS_PER_PAUSE])
                yield None


def _decode_batch(batch: list[MatchedRow], names: set[str]) -> list[Document]:
    """Decode the documents of rows, including at least the fields in `names`."""
    bodies = [row.body for row in batch if row.document is None and row.body is not None]
    if len(bodies) == len(batch) >= DECODED_TOGETHER_MIN:
        return decode_fields(bodies, names)
    return [row.decode_document(names) for row in batch]


def _take_batch(rows: Rows) -> Generator[None, None, tuple[list[MatchedRow], bool]]:
    """Return the next rows, and whether they fill a batch. Yields pauses."""
    batch: list[MatchedRow] = []
    byte_count = 0
    for row in rows:
        if row is None:
            yield None
            continue
        batch.append(row)
        byte_count += len(row.body or b"")
        if len(batch) >= BATCH_ROWS or byte_count >= BATCH_BYTES:
            return batch, True
    return batch, False


def _iter_sorted_rows(sorter: ExternalSorter, reader: DocumentReader) -> Rows:
    """Yield the sorted rows, fetching again those whose body was not kept."""
    read_count = byte_count = 0
    for entry in sorter.iter_sorted_rows():
        if entry is None:
            yield None
            continue
        key, (length, body) = entry
        position = new_tuple(CursorPosition, ("s", 0, key[:length], key[length:]))
        if body:
            yield new_tuple(MatchedRow, (position, body, None))
            continue
        body = reader.get(position.id_key)
        assert body is not None, position
        yield MatchedRow(position, body, None)
        read_count += 1
        byte_count += len(body)
        if read_count >= ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES:
            read_count = byte_count = 0
            yield None
