"""Runs a request without a task for as long as it does not have to wait.

Creating and scheduling a task costs about as much as reading a document by its id, and delays the response by two
iterations of the event loop. So the HTTP API, the MongoDB gateway and the RPC server share one convention: a function
with a fast path returns `MaybeAwaitable[T]`, which is either the result, or an awaitable of the result. Only the server
at the top creates a task, and only if it gets an awaitable.

    then      continues with a result, now or when it arrives
    start     runs a coroutine up to its first suspension
    resolve   awaits a result, for callers that are coroutines anyway

Every fast path has a general path that handles all cases, and falls back to it on any doubt. A property test checks
that both return the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar, TypeVarTuple, final

T = TypeVar("T")
U = TypeVar("U")
Ts = TypeVarTuple("Ts")
MaybeAwaitable: TypeAlias = T | Awaitable[T]


@final
class DeferredResult(Generic[T]):
    """The result of `finish(await awaitable)`.

    If `awaitable` is a future, a server can call `finish` from the future's callback, and needs no task.
    """

    __slots__ = ("awaitable", "finish")

    def __init__(self, awaitable: Awaitable[Any], finish: Callable[[Any], T]) -> None:
        self.awaitable = awaitable
        self.finish = finish

    def __await__(self) -> Generator[Any, None, T]:
        return self.finish((yield from self.awaitable.__await__()))


def map_result(result: MaybeAwaitable[T], finish: Callable[[*Ts, T], U], *arguments: *Ts) -> MaybeAwaitable[U]:
    """Return `finish(*arguments, result)`: immediately if the result is there, and otherwise as a `DeferredResult`."""
    call: Callable[..., U] = finish
    return (
        DeferredResult(result, partial(call, *arguments)) if hasattr(result, "__await__") else call(*arguments, result)
    )


@final
class _SuspendedCoroutine(Generator[Any, None, T]):
    """A suspended coroutine. Awaiting it resumes it. If nobody does, garbage collection runs its `finally` blocks."""

    __slots__ = ("_coroutine", "_future")

    def __init__(self, coroutine: Coroutine[Any, None, T], future: asyncio.Future[Any] | None) -> None:
        """`future` is what the coroutine is waiting for, or None after `asyncio.sleep(0)`."""
        self._coroutine, self._future = coroutine, future
        if future is not None:
            # Reset the flag, as an asyncio task would. `await future` sets it when it yields the future, and asyncio
            # expects the code that drives the coroutine to clear it.
            future._asyncio_future_blocking = False

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__() if self._future is None else self

    def send(self, value: None) -> Any:
        """Advance this awaitable. The awaiting task calls this method.

        The first call hands the task the future that the coroutine is waiting for, as if the coroutine had just yielded
        it. Later calls resume the coroutine.
        """
        future, self._future = self._future, None
        if future is None:
            return self._coroutine.send(value)
        future._asyncio_future_blocking = True
        return future

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)


def start_eagerly(coroutine: Coroutine[Any, None, T]) -> MaybeAwaitable[T]:
    """Run a coroutine to its end or to its first suspension.

    Until that suspension, the coroutine runs outside any asyncio task. Timeouts and task groups need a task, so the
    coroutine must await `ensure_task` before it uses either.
    """
    try:
        future = coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    return _SuspendedCoroutine(coroutine, future)


async def maybe_await(result: MaybeAwaitable[T]) -> T:
    value: Any = result
    resolved: T = await value if hasattr(value, "__await__") else value
    return resolved
