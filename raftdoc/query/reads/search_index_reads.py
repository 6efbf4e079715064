"""How a request reads from a derived index, whatever its kind.

`selection.choose_plans` passes a filter that needs such an index to the module for its kind, which returns a `Plan` and
a `SearchIndexRead`. The plan describes the read, and says whether the rows still need sorting. The search produces the
rows:

    view = reader.search_index_view(index)
    split = yield from view.partition_snapshot(counters.budget)
    hits = ...                      # of `split.segments` by the library, and of `delta_documents` by plain evaluation
    yield from fetch_hits(hits, reader, predicate, counters)

Safety: the filter includes the caller's row filter. So a search must not stop until enough rows have passed the
predicate.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, NamedTuple, Protocol

import orjson

from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.metadata import METADATA_FIELD
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import ROWS_PER_PAUSE, Document, MatchedRow, Predicate, Rows
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reader import DocumentReader
from raftdoc.query.search_indexes.view import SnapshotPartition


class SearchIndexRead(Protocol):
    """A search in a derived index. It must be stateless, because several shards use it concurrently."""

    def rows(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters, after: CursorPosition | None
    ) -> Rows:
        """Yield the documents that match the whole filter, in the order that the plan promises, after a position."""

    def count(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
    ) -> Generator[None, None, int | None]:
        """Return the number of matches, or None if they can only be counted by reading the rows. Yields pauses."""


class SearchHit(NamedTuple):
    id_key: bytes
    metadata: dict[str, Any] | None = None


def fetch_hits(
    hits: Iterable[SearchHit | None],
    reader: DocumentReader,
    predicate: Predicate | None,
    counters: QueryCounters,
    decode: Callable[[bytes], Document] | None = None,
) -> Rows:
    """Fetch the hits and yield those that match. None is a pause. A row with metadata has no body, because the body
    lacks the metadata.

    `decode` may omit fields that no later stage needs. Without it, documents are decoded only where necessary.
    """
    budget, row_count, byte_count = counters.budget, 0, 0
    for hit in hits:
        if hit is None:
            yield None
            continue
        id_key, metadata = hit
        body = reader.get(id_key)
        assert body is not None, id_key
        counters.keys_examined += 1
        counters.count_document()
        if len(body) > LARGE_DOCUMENT_BYTES:
            yield from budget.leave_event_loop()
        document = None if predicate is None and metadata is None and decode is None else (decode or orjson.loads)(body)
        if document is not None and metadata is not None:
            document[METADATA_FIELD] = metadata
        if predicate is None or document is None or predicate(document):
            yield MatchedRow(CursorPosition("p", 0, b"", id_key), body if metadata is None else None, document)
        row_count, byte_count = row_count + 1, byte_count + len(body)
        if budget.start_next_document() or row_count >= ROWS_PER_PAUSE or byte_count >= SCAN_SLICE_BYTES:
            row_count = byte_count = 0
            yield None


def delta_documents(
    split: SnapshotPartition, reader: DocumentReader, budget: QueryBudget
) -> Iterator[tuple[bytes, Document] | None]:
    """Yield (id key, document) for the documents that are not in the segments yet, in id order. None is a pause."""
    for id_key in split.delta:
        if (body := reader.get(id_key)) is not None:
            if len(body) > LARGE_DOCUMENT_BYTES:
                yield from budget.leave_event_loop()
            yield id_key, orjson.loads(body)
        yield None
