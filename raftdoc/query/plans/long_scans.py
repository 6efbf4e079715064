"""Fast path for a long scan in which few documents match.

The filter is first tested on batches of documents, of which only its own fields are decoded. The documents that pass
are candidates, and the executor tests them again in the ordinary way. So this module can only save work.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress, islice
from typing import Final

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.members import decode_fields
from raftdoc.errors import QueryOverBudget
from raftdoc.limits import KIB
from raftdoc.query.filters.filter import BoundFilter
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.reader import DocumentReader

LONG_SCAN_DOCUMENTS: Final = 256
"""A scan reads this many documents in the ordinary way. Most scans for a page end before that."""
BATCH_BYTES: Final = 24 * KIB
"""Testing a batch takes about 0.2 ms, or 1 ms if its documents are tiny."""
MATCHING_SHARE_DIVISOR: Final = 3
UNFILTERED_BATCHES: Final = 16
"""If a third of a batch passes, testing twice costs more than it saves, so this many batches are not filtered."""


def can_filter_batches(predicate: BoundFilter, counters: QueryCounters) -> bool:
    """Return whether the filter reads known fields, and testing a document twice or early has no effect."""
    filter = predicate.filter
    return filter.fields is not None and not filter.uses_expressions and counters.documents_max is None


def scan_candidates(
    bounds: KeyRange, reader: DocumentReader, predicate: BoundFilter, counters: QueryCounters
) -> Iterator[tuple[bytes, bytes] | None]:
    """Yield the id keys and the documents of a range that may match, and None as pauses. Count all the others."""
    start, stop = bounds
    count = 0
    for key, body in islice(reader.scan(start, stop), LONG_SCAN_DOCUMENTS):
        start, count = key + b"\0", count + 1
        yield key, body
    if count < LONG_SCAN_DOCUMENTS:
        return
    unfiltered_left = 0
    for keys, bodies in reader.iter_batches(BATCH_BYTES, start, stop):
        positions = None if unfiltered_left else _find_candidates(bodies, predicate)
        if positions is None:
            unfiltered_left = max(0, unfiltered_left - 1)
            yield from zip(keys, bodies, strict=True)
            continue
        if len(positions) * MATCHING_SHARE_DIVISOR > len(keys):
            unfiltered_left = UNFILTERED_BATCHES
        counted = 0
        for position in positions:
            counters.documents_examined += position - counted
            counted = position + 1
            yield keys[position], bodies[position]
        counters.documents_examined += len(keys) - counted
        counters.scanned_to = keys[-1]
        yield None


def _find_candidates(bodies: list[bytes], predicate: BoundFilter) -> Sequence[int] | None:
    """Return the positions of the documents that match, or None if the executor has to test each of them."""
    names = predicate.filter.fields
    assert names is not None
    if max(map(len, bodies)) > WIDE_DOCUMENT_BYTES:
        return None
    try:
        return [*compress(range(len(bodies)), map(predicate.matches, decode_fields(bodies, names)))]
    except QueryOverBudget:
        # A whole document has a larger test budget than its fields, and the query may end before this document.
        return None
