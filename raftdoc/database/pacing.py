"""Lets other requests run while a node goes through the many documents of a result, or writes of a command."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

from raftdoc.limits import KIB

T = TypeVar("T")

SLICE_BYTES: Final = 64 * KIB
"""Of documents that are parsed before others have their turn: some milliseconds."""
SLICE_COUNT: Final = 500
"""The same where only their ids or their outcomes are looked at."""


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, with a pause for others now and then."""
    for place, item in enumerate(items, 1):
        yield item
        if not place % SLICE_COUNT:
            await asyncio.sleep(0)
