"""Work in several groups at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeAlias, TypeVar

from raftdoc.errors import NOT_NOW, NotFound

T = TypeVar("T")
Begin: TypeAlias = Callable[[Coroutine[Any, Any, None]], None]
"""Begins work that nobody waits for."""


async def fan_out(work: Iterable[Awaitable[T]]) -> list[T]:
    """Return the results of work that is done at the same time. The first error is raised, and ends all of it."""
    started = list(work)
    if len(started) == 1:
        return [await started[0]]
    tasks = [asyncio.ensure_future(each) for each in started]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


def check_answers(answers: Iterable[object]) -> None:
    """Raise the errors that are not transient. The others do no harm: background work makes up for what has failed."""
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, (*NOT_NOW, NotFound)):
            raise answer
