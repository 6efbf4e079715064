"""How a cancelled request ends, on all nodes that work on it.

A read ends with its task. A write does not: what is in the log is done anyway, and its client has to learn how far it
came. So a write in steps checks before each one whether it was cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from raftdoc.errors import Cancelled

T = TypeVar("T")

WHY: Final = "somebody with the right admin has cancelled this"


class Cancellation:
    """The cancellation state of one request. All copies of the request share it."""

    __slots__ = ("_callbacks", "is_requested")

    def __init__(self) -> None:
        self.is_requested = False
        self._callbacks: list[Callable[[], None]] = []

    def cancel(self) -> None:
        """Have the request end before its next step."""
        self.is_requested = True
        for callback in list(self._callbacks):
            callback()

    def check(self) -> None:
        """Raise Cancelled if the request is to end."""
        if self.is_requested:
            raise Cancelled(WHY)

    @contextmanager
    def notifying(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call `callback` when the request is to end, for work that is done elsewhere in the meantime."""
        self._callbacks.append(callback)
        try:
            yield
        finally:
            self._callbacks.remove(callback)


async def report_cancellation(work: Awaitable[T], is_cancelled: Callable[[], bool]) -> T:
    """Return the result of a read, or of a part of it.

    Raises:
        Cancelled: an administrator has cancelled the read. Its client needs this error, or it would send the read
            again. A client that disconnects ends the read too, and gets no error.
    """
    try:
        return await work
    except asyncio.CancelledError:
        if not is_cancelled():
            raise
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
        raise Cancelled(WHY) from None
