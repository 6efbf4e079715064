"""Reads the documents of a plan in batches: by their ids, or by scanning ranges of ids."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, TypeAlias, TypeVar

from raftdoc.limits import KIB, SCAN_SLICE_BYTES
from raftdoc.query.context import QueryBudget
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.entries import CHUNK_SIZE_INITIAL, CHUNK_SIZE_MAX
from raftdoc.query.reader import DocumentReader

T = TypeVar("T")
Batch: TypeAlias = tuple[Sequence[Any], list[Any]]
"""A list of items (id keys or index entries), and a parallel list of their documents.

The consumer pauses after each batch. Reading a batch takes a fraction of a millisecond. A batch may be empty.
"""

EMPTY_BATCH: Final[Batch] = (), []
SCANNED_DOCUMENTS: Final = 16
"""The size of a batch at the start of a scan."""
LONG_SCAN_DOCUMENTS: Final = 256
"""A filtered scan bypasses the block cache after this many documents. Most scans for a page end earlier."""
LONG_SCAN_BATCH_BYTES: Final = 24 * KIB
"""The batch size of a long scan. Testing one batch takes about 0.2 ms, or 1 ms if its documents are tiny."""


def fetch_batches(
    chunks: Iterable[Sequence[Any]],
    id_key_of: Callable[[Any], bytes] | None,
    reader: DocumentReader,
    budget: QueryBudget,
) -> Iterator[Batch]:
    """Yield the items with their documents (None if missing). Pause to prefetch documents from a slow disk.

    Without `id_key_of`, the items are the id keys.
    """
    for chunk in chunks:
        if not chunk:
            yield EMPTY_BATCH
            continue
        items, id_keys = chunk, chunk if id_key_of is None else [*map(id_key_of, chunk)]
        if (uncached := reader.find_uncached(id_keys)) is not None:
            budget.uncached = uncached
            yield EMPTY_BATCH
        while (count := len(bodies := reader.get_first(id_keys))) < len(items):
            yield items[:count], bodies
            items, id_keys = items[count:], id_keys[count:]
        yield items, bodies


def fetch_each(
    items: Iterable[T], id_key_of: Callable[[T], bytes], reader: DocumentReader, budget: QueryBudget
) -> Iterator[tuple[T, bytes | None] | None]:
    """Yield each item with its document, and None where the caller must pause."""
    for some, bodies in fetch_batches(split_into_chunks(items), id_key_of, reader, budget):
        yield from zip(some, bodies, strict=True) if bodies else (None,)


def fetch_existing(
    id_keys: Iterable[bytes], first_count: int, reader: DocumentReader, budget: QueryBudget
) -> Iterator[Batch]:
    """Yield the ids that have a document, and the documents. The first batch looks up at most `first_count` ids."""
    for keys, bodies in fetch_batches(split_into_chunks(id_keys, first_count), None, reader, budget):
        if None in bodies:
            yield [key for key, body in zip(keys, bodies, strict=True) if body], [*filter(None, bodies)]
        else:
            yield keys, bodies


def split_into_chunks(items: Iterable[T], size: int = CHUNK_SIZE_INITIAL) -> Iterator[list[T]]:
    """Yield the items in chunks. The first has the given size, because the caller may need only a few."""
    left = iter(items)
    while chunk := list(islice(left, size)):
        yield chunk
        size = CHUNK_SIZE_MAX


def scan_batches(
    ranges: Sequence[KeyRange], first_count: int, reader: DocumentReader, *, reverse: bool, may_be_long: bool
) -> Iterator[Batch]:
    """Yield batches of the id keys and documents in `ranges`, which must be in reading order."""
    keys: list[bytes] = []
    bodies: list[bytes] = []
    left, bytes_left, count = min(first_count, SCANNED_DOCUMENTS), SCAN_SLICE_BYTES, 0
    for start, stop in ranges:
        for key, body in reader.scan(start, stop, reverse=reverse):
            keys.append(key)
            bodies.append(body)
            left, bytes_left = left - 1, bytes_left - len(body)
            if not left or bytes_left <= 0:
                yield keys, bodies
                count += len(keys)
                keys, bodies, left, bytes_left = [], [], SCANNED_DOCUMENTS, SCAN_SLICE_BYTES
                if count >= LONG_SCAN_DOCUMENTS and may_be_long and len(ranges) == 1 and not reverse:
                    yield from reader.iter_batches(LONG_SCAN_BATCH_BYTES, key + b"\0", stop)
                    return
        # Count each range towards the batch like a document, so that thousands of empty ranges still cause pauses.
        if not (left := left - 1):
            yield keys, bodies
            keys, bodies, left, bytes_left = [], [], SCANNED_DOCUMENTS, SCAN_SLICE_BYTES
    if keys:
        yield keys, bodies
