"""Fetches documents by id in batches, and pauses for a prefetch if they are on a slow disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TypeVar

from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.entries import CHUNK_SIZE_INITIAL, CHUNK_SIZE_MAX
from raftdoc.query.reader import DocumentReader

T = TypeVar("T")


def fetch_chunks(
    chunks: Iterable[Sequence[T]], id_key_of: Callable[[T], bytes], reader: DocumentReader, budget: QueryBudget
) -> Iterator[Sequence[tuple[T, bytes | None]]]:
    """Yield batches of the items with their documents. The caller must pause after an empty batch."""
    for chunk in chunks:
        id_keys, start = [*map(id_key_of, chunk)], 0
        if not id_keys:
            yield ()
        elif (uncached := reader.find_uncached(id_keys)) is not None:
            budget.uncached = uncached
            yield ()
        while start < len(id_keys):
            bodies = reader.get_first(id_keys[start:])
            yield [*zip(chunk[start:], bodies, strict=False)]
            start += len(bodies)


def fetch_each(
    items: Iterable[T], id_key_of: Callable[[T], bytes], reader: DocumentReader, budget: QueryBudget
) -> Iterator[tuple[T, bytes | None] | None]:
    """Yield each item with its document, and None where the caller must pause."""
    return chain.from_iterable(
        batch or (None,) for batch in fetch_chunks(split_into_chunks(items), id_key_of, reader, budget)
    )


def split_into_chunks(items: Iterable[T]) -> Iterator[list[T]]:
    """Yield the items in chunks. The first is small, because the caller may need only a few."""
    left, size = iter(items), CHUNK_SIZE_INITIAL
    while chunk := list(islice(left, size)):
        yield chunk
        size = CHUNK_SIZE_MAX
