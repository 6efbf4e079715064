"""Runs a brief query in the turn in which its request came, without a task, if this node leads with a lease.

That saves two turns of the loop, and the search for a node, a view and a collation. The query itself is the same
coroutine as any other. If it needs more than its first slice, it pauses, and the task that awaits it does the rest.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator
from typing import Any, Generic, TypeVar, final

T = TypeVar("T")


@final
class Paused(Generic[T]):
    """A query that has begun. To await it continues it. If nobody does, its end as garbage frees what it holds."""

    __slots__ = ("_query",)

    def __init__(self, query: Coroutine[Any, None, T]) -> None:
        self._query = query

    def __await__(self) -> Generator[Any, None, T]:
        return self._query.__await__()


def begin(query: Coroutine[Any, None, T]) -> T | Paused[T]:
    """Run a query to its end, or to its first pause, which must be `asyncio.sleep(0)`. It has no task until then."""
    try:
        awaited = query.send(None)
    except StopIteration as end:
        answer: T = end.value
        return answer
    assert awaited is None, awaited
    return Paused(query)
