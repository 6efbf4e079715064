"""Runs a plan. Yields the rows that match the filter, and None wherever the caller may yield to the event loop.

Entries are chosen, put in order and skipped first (`entries`, `index_order`). Only then are documents fetched.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import chain, islice, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import orjson

from raftdoc.document import decode_key
from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.path import MISSING
from raftdoc.document.types import KEY_STRING
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidCursor, StateCorrupt
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.query.context import DOCUMENT_STEPS_MAX
from raftdoc.query.filters.filter import BoundFilter
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import EntryChunks, EntryScan
from raftdoc.query.plans.fetch import fetch_chunks, split_into_chunks
from raftdoc.query.plans.first_entries import deduplicate_multikey_entries
from raftdoc.query.plans.index_order import ordered_entries
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.intervals import PointRanges, prefix_successor
from raftdoc.query.plans.key_fields import clip_ranges
from raftdoc.query.plans.long_scans import can_filter_batches, scan_candidates
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition, PositionKind
from raftdoc.query.plans.sorted_ids import ID_ONLY_MARKER
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.values.extent import encode_result

Document: TypeAlias = dict[str, JsonValue]
Predicate: TypeAlias = Callable[[Document], bool]
_Fetched: TypeAlias = tuple[Any, bytes | None]
"""An id key or an index entry, and its document. Without a document, it only counts towards a pause."""

ROWS_PER_PAUSE: Final = 16
CHUNK_COST_ROWS: Final = 4
"""For pausing, reading a chunk of entries counts as this many rows."""
SKIPPED_KEYS_PER_READ: Final = 512
_RANGE_PLACEHOLDER: Final = ((b"", None),)
"""A placeholder that makes each scanned range count towards a pause, because thousands of ranges may be empty."""
_PAUSE_PLACEHOLDERS: Final = _RANGE_PLACEHOLDER * ROWS_PER_PAUSE
"""Enough placeholders to cause a pause."""
_NOT_FETCHED: Final = b""
"""Stands for the document of an entry in a covered plan."""
_ENTRY_ID_KEY: Final = itemgetter(1)
_PAIR_BODY: Final = itemgetter(1)
new_tuple: Final = tuple.__new__
"""Creates a NamedTuple in half the time of its constructor, which is written in Python."""


class MatchedRow(NamedTuple):
    """One match. `document` is None if the body was not parsed, and `body` is None if only an index was read."""

    position: CursorPosition
    body: bytes | None
    document: Document | None

    def decode_document(self, names: Set[str] | None = None) -> Document:
        """Return the parsed document. If `names` is given, the caller may read only these top-level fields."""
        if self.document is not None:
            return self.document
        assert self.body is not None, self.position
        return (
            orjson.loads(self.body) if len(self.body) <= WIDE_DOCUMENT_BYTES else decode_named_fields(self.body, names)
        )

    def to_json(self) -> bytes:
        """Return the document as JSON."""
        return self.body if self.body is not None else encode_result(self.document)


Rows: TypeAlias = Iterator[MatchedRow | None]


@dataclass(slots=True)
class RowSkipper:
    """Implements `skip`. If the index keys alone decide the filter, skipped documents are not fetched."""

    left: int = 0
    last_id_key: bytes | None = None
    last_row: MatchedRow | None = None
    """The last skipped row that was fetched. It may have metadata that the stored document lacks."""

    def skip_entries(self, chunks: EntryChunks) -> EntryChunks:
        """Yield the entries that are not skipped."""
        for chunk in chunks:
            count = min(self.left, len(chunk))
            if count:
                self.left, self.last_id_key = self.left - count, chunk[count - 1].id_key
            yield chunk[count:]

    def skip_scanned(self, fetched: Iterator[_Fetched]) -> Iterator[None]:
        """Consume the skipped documents of a scan by id, and yield pauses."""
        byte_count = 0
        for count, (key, body) in enumerate(fetched, 1):
            if body is not None:
                self.left, self.last_id_key, byte_count = self.left - 1, key, byte_count + len(body)
            if not count % ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES:
                byte_count = 0
                yield None
            if not self.left:
                return

    def skip_rows(self, rows: Rows) -> Rows:
        """Yield the rows that are not skipped. The producer of `rows` may already have skipped some."""
        for row in rows:
            if row is None or not self.left:
                yield row
            else:
                self.left, self.last_id_key, self.last_row = self.left - 1, row.position.id_key, row


class DocumentSink(Protocol):
    """Takes the stored documents of a plan that tests nothing, several at a time, so that no rows are created."""

    @property
    def capacity(self) -> int:
        """How many more documents it can take."""

    def try_add_batch(self, bodies: list[bytes]) -> bool:
        """Take all documents, or none. After False, these and all later documents are yielded as rows."""


def run_plan(
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
    after: CursorPosition | None = None,
    *,
    row_count: int | None = None,
    skip: RowSkipper | None = None,
    sink: DocumentSink | None = None,
) -> Rows:
    """Yield the rows of a plan after a position, in its order. Without a predicate, every document matches.

    `row_count` is the number of rows that the caller probably needs. The caller has to pass the rows through
    `skip.skip_rows`. The first documents may go to `sink` instead.

    Raises:
        QueryOverBudget: there are too many documents.
        InvalidCursor: the position does not belong to this plan.
    """
    if skip is not None and skip.left > SKIPPED_KEYS_PER_READ // 4 and after is None and _can_skip_by_keys(plan):
        return _run_after_skipping_keys(plan, reader, counters, row_count, skip, sink)
    if not plan.is_primary_scan:
        chunks = iter_plan_entries(plan, reader, counters, after, row_count)
        return fetch_matching_rows(chunks, plan, reader, predicate, counters, skip, sink)
    counters.begin_plan(plan)
    predicate = predicate if plan.needs_predicate else None
    fetched = _read_by_id(plan, after, reader, predicate, counters)
    rows = _match_documents(fetched, plan, reader, predicate, counters, sink)
    return chain(skip.skip_scanned(fetched), rows) if predicate is None and skip is not None and skip.left else rows


def _can_skip_by_keys(plan: Plan) -> bool:
    """Return whether each index key in the ranges is one row, and the rows are in the order of the keys."""
    is_in_key_order = (
        plan.order is not None and plan.order.groups == "read" and plan.run_count == 1 and not plan.reverse
    )
    return plan.index is not None and plan.is_exact and plan.has_one_entry_per_document and is_in_key_order


def _run_after_skipping_keys(
    plan: Plan,
    reader: DocumentReader,
    counters: QueryCounters,
    row_count: int | None,
    skip: RowSkipper,
    sink: DocumentSink | None,
) -> Rows:
    """Fast path of `run_plan` for a long skip: count keys instead of decoding entries.

    The last key that was counted is skipped again in the ordinary way, which records its id.
    """
    counters.begin_plan(plan)
    (start, stop), *later = plan.ranges or ((b"", b""),)
    while (
        skip.left > 1
        and len(keys := reader.read_keys(plan.index, start, stop, min(skip.left, SKIPPED_KEYS_PER_READ))) > 1
    ):
        start, count = keys[-1], len(keys) - 1
        skip.left, counters.keys_examined = skip.left - count, counters.keys_examined + count
        row_count = None if row_count is None else row_count - count
        yield None
    chunks = iter_plan_entries(plan.with_ranges([(start, stop), *later]), reader, counters, None, row_count)
    yield from fetch_matching_rows(chunks, plan, reader, None, counters, skip, sink)


def iter_plan_entries(
    plan: Plan,
    reader: DocumentReader,
    counters: QueryCounters,
    after: CursorPosition | None = None,
    row_count: int | None = None,
) -> EntryChunks:
    """Yield one entry for each document within the plan's ranges that passes its key filter.
    Raises as `run_plan` does.
    """
    counters.begin_plan(plan)
    for branch in plan.branches:
        if (name := branch.index_name) is not None and name != plan.index_name:
            counters.budget.joined_by.add((reader.epoch, name))
    if plan.branches or plan.order is not None:
        return ordered_entries(plan, reader, counters, after, row_count)
    if after is not None:
        raise InvalidCursor("the cursor belongs to a query with another order")
    chunks = EntryScan(plan, reader, counters).iter_chunks(plan.ranges, reverse=plan.reverse)
    if plan.has_one_entry_per_document:
        return chunks
    return deduplicate_multikey_entries(chunks, plan, reader, counters)


def fetch_matching_rows(
    chunks: EntryChunks,
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
    skip: RowSkipper | None = None,
    sink: DocumentSink | None = None,
) -> Rows:
    """Fetch the documents of a plan's entries, and yield those that match."""
    if not plan.needs_predicate:
        predicate = None
        chunks = skip.skip_entries(chunks) if skip is not None and skip.left else chunks
    batches: Iterator[Sequence[_Fetched]]
    if plan.is_covered:
        batches, sink = ([*zip(chunk, repeat(_NOT_FETCHED))] for chunk in chunks), None
    else:
        batches = fetch_chunks(chunks, _ENTRY_ID_KEY, reader, counters.budget)
    fetched = chain.from_iterable(map(_pad_batch, batches))
    return _match_documents(fetched, plan, reader, predicate, counters, sink)


def _pad_batch(batch: Sequence[_Fetched]) -> Sequence[_Fetched]:
    """Make a short batch count towards a pause, because many entries may have been rejected for it."""
    assert None not in map(_PAIR_BODY, batch), "an index entry has no document"
    if len(batch) >= ROWS_PER_PAUSE:
        return batch
    return [*batch, *_PAUSE_PLACEHOLDERS[:CHUNK_COST_ROWS]] if batch else _PAUSE_PLACEHOLDERS


def _match_documents(
    fetched: Iterator[_Fetched],
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
    sink: DocumentSink | None,
) -> Rows:
    """Count and test fetched documents, and yield the rows of those that match."""
    if sink is not None and predicate is None and counters.documents_max is None:
        fetched = yield from _fill_sink(sink, fetched, counters)
    kind, origin = _position_kind(plan), 0 if plan.index is None else plan.index.id
    budget, byte_count, row_count = counters.budget, 0, 0
    for key, stored in fetched:
        row_count += 1
        if stored is not None:
            is_scanned = type(key) is bytes
            position = new_tuple(CursorPosition, (kind, 0, b"", key) if is_scanned else (kind, origin, key[0], key[1]))
            if plan.is_covered and (document := _rebuild_from_entry(key, plan)) is not None:
                yield new_tuple(MatchedRow, (position, None, document))
            else:
                body = stored or _fetch_document(reader, position.id_key)
                byte_count += len(body)
                counters.count_document()
                if len(body) > LARGE_DOCUMENT_BYTES and budget.on_loop:
                    budget.on_loop = False
                    yield None
                if predicate is None:
                    yield new_tuple(MatchedRow, (position, body, None))
                elif len(body) > WIDE_DOCUMENT_BYTES:
                    yield from _match_wide_document(predicate, position, body)
                elif predicate.matches(document := orjson.loads(body)):
                    yield new_tuple(MatchedRow, (position, body, document))
            if is_scanned:
                counters.scanned_to = key
            if budget.burst_left < DOCUMENT_STEPS_MAX:
                row_count += ROWS_PER_PAUSE * budget.start_next_document()
        if row_count >= ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES:
            byte_count = row_count = 0
            yield None


def _fetch_document(reader: DocumentReader, id_key: bytes) -> bytes:
    """Return a document that an index entry or a scan has shown to exist."""
    if not (body := reader.get(id_key)):
        raise StateCorrupt("a stored document is missing, or shorter than its header")
    return body


def _fill_sink(
    sink: DocumentSink, fetched: Iterator[_Fetched], counters: QueryCounters
) -> Generator[None, None, Iterator[_Fetched]]:
    """Pass documents to a sink for as long as it takes them, and return the others. No Python code runs per row."""
    while chunk := [*islice(fetched, min(sink.capacity, ROWS_PER_PAUSE))]:
        bodies = [*filter(None, map(_PAIR_BODY, chunk))]
        if bodies and not sink.try_add_batch(bodies):
            break
        counters.documents_examined += len(bodies)
        yield None
    return chain(chunk, fetched)


def _match_wide_document(predicate: BoundFilter, position: CursorPosition, body: bytes) -> tuple[MatchedRow, ...]:
    """Return the row of a document if it matches."""
    is_match, document = predicate.match_stored(body)
    return (MatchedRow(position, body, document),) if is_match else ()


def _position_kind(plan: Plan) -> PositionKind:
    if plan.index is None:
        return "q" if plan.reverse else "p"
    return "r" if plan.reverse else "i"


def _rebuild_from_entry(entry: IndexEntry, plan: Plan) -> Document | None:
    """Rebuild the needed fields of a document from its index entry, or return None if the entry is not enough."""
    document: Document = {}
    if plan.needs_id:
        # Only a string key preserves the exact representation of the id.
        if entry.id_key[0] != KEY_STRING:
            return None
        document["_id"] = decode_key(entry.id_key)[0]
    if plan.index is None or plan.needs_full_id_sort or plan.index.collation is not None:
        return document
    if entry.exact == ID_ONLY_MARKER:
        return None
    values = decode_values(entry.value_key, entry.exact)
    for (name, _), is_multikey, value in zip(plan.index.fields, plan.index.multikey_paths, values, strict=True):
        if value is not MISSING and not is_multikey and "." not in name:
            document[name] = value
    return document


def _read_by_id(
    plan: Plan,
    after: CursorPosition | None,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
) -> Iterator[_Fetched]:
    ranges = plan.ranges
    if after is not None:
        if after.kind not in (_position_kind(plan), "s"):
            raise InvalidCursor("the cursor belongs to a query with another order")
        ranges = (
            clip_ranges(ranges, b"", after.id_key)
            if plan.reverse
            else clip_ranges(ranges, prefix_successor(after.id_key), None)
        )
    ranges = ranges[::-1] if plan.reverse else ranges
    if plan.are_points:
        # The start of a point's range is the whole id key, so `bytes` returns it as it is.
        id_keys = ranges.keys if type(ranges) is PointRanges else map(itemgetter(0), ranges)
        chunks = fetch_chunks(split_into_chunks(id_keys), bytes, reader, counters.budget)
        return chain.from_iterable(batch or _PAUSE_PLACEHOLDERS for batch in chunks)
    if len(ranges) == 1 and not plan.reverse and predicate is not None and can_filter_batches(predicate, counters):
        candidates = scan_candidates(ranges[0], reader, predicate, counters)
        return chain.from_iterable(_PAUSE_PLACEHOLDERS if each is None else (each,) for each in candidates)
    scans = (reader.scan(start, stop, reverse=plan.reverse) for start, stop in ranges)
    return chain.from_iterable(chain(scan, _RANGE_PLACEHOLDER) for scan in scans)
