"""Splits a stream of items into batches by their count and size. No batch is empty."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")


def fill_batches(
    items: Iterable[T], size_of: Callable[[T], int], full_bytes: int, count_max: int | None = None
) -> Iterator[list[T]]:
    """Yield each batch as soon as it has `count_max` items, or at least `full_bytes`."""
    batch, byte_count = list[T](), 0
    for item in items:
        batch.append(item)
        byte_count += size_of(item)
        if byte_count >= full_bytes or len(batch) == count_max:
            yield batch
            batch, byte_count = [], 0
    if batch:
        yield batch


def fit_batches(items: Iterable[T], size_of: Callable[[T], int], bytes_max: int, count_max: int) -> Iterator[list[T]]:
    """Yield batches that stay within both limits. An item above `bytes_max` is a batch of its own."""
    batch, byte_count = list[T](), 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) == count_max or byte_count + size > bytes_max):
            yield batch
            batch, byte_count = [], 0
        batch.append(item)
        byte_count += size
    if batch:
        yield batch
