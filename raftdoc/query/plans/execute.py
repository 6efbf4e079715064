"""Runs a plan. Yields the rows that match the filter, and None wherever the caller may yield to the event loop.

Index entries are chosen, put in order and skipped first (`entries`, `index_order`). Only then are documents fetched, in
batches (`fetch`). One loop tests each batch. If the caller passes a `DocumentSink`, an object that accepts documents in
bulk, the loop adds the matches to it. Rows are created only for the matches that the sink does not take.

Source: Boncz, Zukowski and Nes, "MonetDB/X100: Hyper-Pipelining Query Execution".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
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
from raftdoc.primitives.records import Record
from raftdoc.query.context import DOCUMENT_STEPS_MAX
from raftdoc.query.filters.filter import BoundFilter
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import CHUNK_SIZE_MAX, EntryChunks, EntryScan, try_read_only_id_keys
from raftdoc.query.plans.fetch import Batch, fetch_batches, fetch_existing, scan_batches
from raftdoc.query.plans.first_entries import deduplicate_multikey_entries
from raftdoc.query.plans.index_order import ordered_entries
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.intervals import PointRanges, prefix_successor
from raftdoc.query.plans.key_fields import clip_ranges
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.sorted_ids import ID_ONLY_MARKER
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.values.extent import encode_result

Document: TypeAlias = dict[str, JsonValue]
Predicate: TypeAlias = Callable[[Document], bool]

ROWS_PER_PAUSE: Final = 16
SKIPPED_KEYS_PER_READ: Final = 512
_NOT_FETCHED: Final = b""
"""Stands for the document of an entry in a covered plan."""
_ENTRY_ID_KEY: Final = itemgetter(1)
_RANGE_START: Final = itemgetter(0)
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


class RowSkipper(Record):
    """Implements `skip`. If the index keys alone decide the filter, skipped documents are not fetched."""

    left: int = 0
    last_id_key: bytes | None = None
    last_row: MatchedRow | None = None
    """The last skipped row that was fetched. It may have metadata that the stored document lacks."""

    def skip_entries(self, chunks: Iterable[list[Any]]) -> Iterator[list[Any]]:
        """Yield the chunks of entries or id keys, without the leading items that have to be skipped."""
        for chunk in chunks:
            if count := min(self.left, len(chunk)):
                self.skip_through(chunk[count - 1], count)
            yield chunk[count:]

    def skip_through(self, last: bytes | IndexEntry, count: int) -> None:
        """Record that `count` more rows were skipped. `last` is the id key or the entry of the last one."""
        self.left, self.last_id_key = self.left - count, last if isinstance(last, bytes) else last.id_key

    def skip_batches(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yield the batches of id keys and documents, without the leading items that have to be skipped."""
        for keys, bodies in batches:
            if count := min(self.left, len(keys)):
                self.skip_through(keys[count - 1], count)
            yield keys[count:], bodies[count:]

    def skip_rows(self, rows: Rows) -> Rows:
        """Yield the rows that are not skipped. The producer of `rows` may already have skipped some."""
        for row in rows:
            if row is None or not self.left:
                yield row
            else:
                self.left, self.last_id_key, self.last_row = self.left - 1, row.position.id_key, row


class DocumentSink(Protocol):
    """Receives matching stored documents in batches, which avoids creating a row for each."""

    capacity: int
    """How many more documents it can take."""
    is_closed: bool
    """Whether the caller needs no more documents or rows."""

    def try_add_batch(self, bodies: list[bytes]) -> bool:
        """Add all of these short documents and return True, or add none and return False.

        After False, the plan yields the documents as rows instead.
        """


def run_plan(
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
    after: CursorPosition | None = None,
    row_count: int | None = None,
    skip: RowSkipper | None = None,
    sink: DocumentSink | None = None,
) -> Rows:
    """Yield the rows of a plan in its order, starting after `after`. Without a predicate, every document matches.

    `row_count` is the number of rows that the caller probably needs. This function may skip only some of the rows that
    `skip` counts, so the caller must pass the result through `skip.skip_rows`. With a `sink`, the first matches may be
    added to it instead of being yielded, and the cursor position of a yielded row may lack its index key.

    Raises:
        QueryOverBudget: there are too many documents.
        InvalidCursor: the position does not belong to this plan.
    """
    if skip is not None and skip.left > SKIPPED_KEYS_PER_READ // 4 and after is None and _can_skip_by_keys(plan):
        return _run_after_skipping_keys(plan, reader, counters, row_count, skip, sink)
    counters.begin_plan(plan)
    if not plan.needs_predicate:
        predicate = None
    # Without a predicate, the skipped documents need not be fetched.
    skips = skip if predicate is None and skip is not None and skip.left else None
    if plan.index is None and not plan.branches:
        batches = read_by_id(plan, after, row_count, reader, predicate, counters)
        batches = batches if skips is None else skips.skip_batches(batches)
        return _match_batches(batches, plan, reader, predicate, counters, skip, sink)
    id_keys = None
    if sink is not None and after is None:
        # If `sink` has no capacity for all `row_count` documents, the last one is yielded as a row, from which the
        # caller builds the next page's cursor. In that case, read one extra entry to learn whether another page
        # follows.
        count = row_count and row_count + (sink.capacity + (skip.left if skip else 0) < row_count)
        id_keys = try_read_only_id_keys(plan, reader, counters, count)
    if id_keys is None:
        chunks = iter_plan_entries(plan, reader, counters, after, row_count)
        return fetch_matching_rows(chunks, plan, reader, predicate, counters, skip, sink)
    batches = fetch_batches(id_keys if skips is None else skips.skip_entries(id_keys), None, reader, counters.budget)
    return _match_batches(batches, plan, reader, predicate, counters, skip, sink)


def _can_skip_by_keys(plan: Plan) -> bool:
    """Return whether each index key in the ranges is one row, and the rows are in the order of the keys."""
    is_ascending = plan.is_in_key_order and not plan.reverse
    return plan.index is not None and plan.is_exact and plan.has_one_entry_per_document and is_ascending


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
    if plan.order is not None or plan.branches:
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
    """Fetch the documents that chunks of index entries point to, and yield the rows of those that match."""
    if not plan.needs_predicate:
        predicate = None
        chunks = skip.skip_entries(chunks) if skip is not None and skip.left else chunks
    if plan.is_covered:
        batches = _fetch_unless_covered(chunks, plan, reader, counters)
    else:
        batches = fetch_batches(chunks, _ENTRY_ID_KEY, reader, counters.budget)
    return _match_batches(batches, plan, reader, predicate, counters, skip, sink)


def _fetch_unless_covered(
    chunks: EntryChunks, plan: Plan, reader: DocumentReader, counters: QueryCounters
) -> Iterator[Batch]:
    for chunk in chunks:
        # Only a string id can be decoded from an index entry. If the query needs ids of another type, fetch the
        # documents. Check only the chunk's first id: `_match_each` later fetches any document that is still needed.
        if plan.needs_id and chunk and chunk[0].id_key[0] != KEY_STRING:
            yield from fetch_batches((chunk,), _ENTRY_ID_KEY, reader, counters.budget)
        else:
            yield chunk, [_NOT_FETCHED] * len(chunk)


def _match_batches(
    batches: Iterator[Batch],
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
    skip: RowSkipper | None,
    sink: DocumentSink | None,
) -> Rows:
    """Filter each batch of documents, and add the matches to `sink` or yield them as rows.

    If the caller stops early, the documents after its last match do not count as examined.
    """
    for items, bodies in batches:
        matches: Sequence[int] | None = None
        documents = None
        # Test the batch as a whole only if the query has no limit on examined documents (`documents_max`). With such a
        # limit, the query must stop exactly at it, so the documents are tested one by one.
        if bodies and counters.documents_max is None and all(bodies) and max(map(len, bodies)) <= WIDE_DOCUMENT_BYTES:
            matches, documents = (range(len(bodies)), None) if predicate is None else predicate.select(bodies)
        if matches is None:
            yield from _match_each(items, bodies, plan, reader, predicate, counters)
        else:
            counted = 0
            if matches and sink is not None and skip is not None and (count := min(skip.left, len(matches))):
                skip.skip_through(items[matches[count - 1]], count)
                matches = matches[count:]
            if matches and sink is not None and sink.capacity > 0:
                taken = matches[: sink.capacity]
                chosen = bodies[: len(taken)] if predicate is None else [*map(bodies.__getitem__, taken)]
                if sink.try_add_batch(chosen):
                    counted, matches = taken[-1] + 1, matches[len(taken) :]
                    counters.documents_examined += counted
                    if sink.is_closed:
                        return
            for number, at in enumerate(matches, 1):
                counters.documents_examined += at + 1 - counted
                counted = at + 1
                yield new_tuple(MatchedRow, (_position_of(items[at], plan), bodies[at], documents and documents[at]))
                if not number % ROWS_PER_PAUSE and counted < len(bodies):
                    yield from _pause_after(items[at], counters)
            counters.documents_examined += len(bodies) - counted
        if items and type(items[-1]) is bytes:
            counters.scanned_to = items[-1]
        # Don't yield to the event loop after the first batch that a request's sink receives: most queries read only one
        # batch, and the pause would only delay their result. Safety: never omit any other pause, because a join relies
        # on the pauses of the plans that it runs.
        is_first_of_request = counters.budget.costs is counters and counters.documents_examined == len(bodies)
        if not (is_first_of_request and sink is not None and matches is not None and counters.budget.on_loop):
            yield None


def _match_each(
    items: Sequence[Any],
    bodies: Sequence[bytes | None],
    plan: Plan,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
) -> Rows:
    """Test a batch's documents one by one.

    This is the slow path, for large or unfetched documents and for filters that may be slow or raise.
    """
    budget, byte_count, row_count = counters.budget, 0, 0
    for item, stored in zip(items, bodies, strict=True):
        assert stored is not None, "an index entry has no document"
        position = _position_of(item, plan)
        if not stored and plan.is_covered and (document := _rebuild_from_entry(item, plan)) is not None:
            yield new_tuple(MatchedRow, (position, None, document))
        else:
            body = stored or _fetch_document(reader, position.id_key)
            byte_count += len(body)
            counters.count_document()
            if len(body) > LARGE_DOCUMENT_BYTES:
                yield from budget.leave_event_loop()
            is_match, document = (True, None) if predicate is None else predicate.match_stored(body)
            if is_match:
                yield new_tuple(MatchedRow, (position, body, document))
        row_count += 1
        is_due = budget.burst_left < DOCUMENT_STEPS_MAX and budget.start_next_document()
        if (is_due or row_count >= ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES) and item is not items[-1]:
            byte_count = row_count = 0
            yield from _pause_after(item, counters)


def _pause_after(item: bytes | IndexEntry, counters: QueryCounters) -> Rows:
    if type(item) is bytes:
        counters.scanned_to = item
    yield None


def _position_of(item: Any, plan: Plan) -> CursorPosition:
    """Return the cursor position for `item`, which is an id key or an index entry."""
    if type(item) is bytes:
        return new_tuple(CursorPosition, ("q" if plan.reverse else "p", 0, b"", item))
    if plan.index is None:
        return new_tuple(CursorPosition, ("q" if plan.reverse else "p", 0, item[0], item[1]))
    return new_tuple(CursorPosition, ("r" if plan.reverse else "i", plan.index.id, item[0], item[1]))


def _fetch_document(reader: DocumentReader, id_key: bytes) -> bytes:
    """Return a document that an index entry or a scan has shown to exist."""
    if not (body := reader.get(id_key)):
        raise StateCorrupt("a stored document is missing, or shorter than its header")
    return body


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


def read_by_id(
    plan: Plan,
    after: CursorPosition | None,
    row_count: int | None,
    reader: DocumentReader,
    predicate: BoundFilter | None,
    counters: QueryCounters,
) -> Iterator[Batch]:
    """Return the batches of a plan that reads the documents themselves: by their ids, or in ranges of ids."""
    ranges = plan.ranges
    if after is not None:
        if after.kind not in ("q" if plan.reverse else "p", "s"):
            raise InvalidCursor("the cursor belongs to a query with another order")
        ranges = (
            clip_ranges(ranges, b"", after.id_key)
            if plan.reverse
            else clip_ranges(ranges, prefix_successor(after.id_key), None)
        )
    ranges = ranges[::-1] if plan.reverse else ranges
    # Read one extra document, to learn whether there are more rows.
    first_count = CHUNK_SIZE_MAX if row_count is None else min(row_count + 1, CHUNK_SIZE_MAX)
    if plan.are_points:
        # For a point lookup, the start of each range is the complete id key.
        id_keys = ranges.keys if type(ranges) is PointRanges else map(_RANGE_START, ranges)
        return fetch_existing(id_keys, first_count, reader, counters.budget)
    may_be_long = predicate is not None and predicate.can_select and counters.documents_max is None
    return scan_batches(ranges, first_count, reader, reverse=plan.reverse, may_be_long=may_be_long)
