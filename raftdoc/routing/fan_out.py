"""Runs work in several groups concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeAlias, TypeVar

from raftdoc.errors import TRANSIENT_ERRORS, NotFound

T = TypeVar("T")
SpawnTask: TypeAlias = Callable[[Coroutine[Any, Any, None]], None]
"""Starts a coroutine in the background, without waiting for it."""


async def fan_out(work: Iterable[Awaitable[T]]) -> list[T]:
    """Await all the work concurrently, and return the results. The first error is raised, and cancels the rest."""
    started = list(work)
    if len(started) == 1:
        return [await started[0]]
    tasks = [asyncio.ensure_future(each) for each in started]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


async def fan_out_best_effort(work: Iterable[Awaitable[T]]) -> list[T]:
    """Await all the work concurrently, and return the successful results. Raise the first permanent error.

    Transient errors are left for background work to repair.
    """
    results = await asyncio.gather(*work, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, (*TRANSIENT_ERRORS, NotFound)):
            raise result
    return [result for result in results if not isinstance(result, BaseException)]
