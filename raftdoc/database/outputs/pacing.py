"""Lets other requests run while a node goes through the many documents of a result."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Final, TypeVar

from raftdoc.database.store import Store
from raftdoc.limits import KIB
from raftdoc.query.context import Budget
from raftdoc.query.plans.brevity import LARGE_DOCUMENT_BYTES

T = TypeVar("T")

SLICE_BYTES: Final = 64 * KIB
"""Of documents that are parsed before others have their turn: some milliseconds."""
SLICE_COUNT: Final = 500
"""The same where only their ids are looked at."""


async def aside_if_large(store: Store, byte_count: int, work: Callable[[], T]) -> T:
    """Return the result of work on a document of so many bytes. If it is large, a thread of the queries does it."""
    if byte_count <= LARGE_DOCUMENT_BYTES:
        return work()

    def steps() -> Iterator[tuple[T]]:
        yield (work(),)

    # One step has no pause at which a deadline could end it.
    (result,) = await store.finish_steps(steps(), Budget(on_loop=False), 0)
    return result


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, with a pause for others now and then."""
    for place, item in enumerate(items, 1):
        yield item
        if not place % SLICE_COUNT:
            await asyncio.sleep(0)
