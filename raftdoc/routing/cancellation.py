"""How a cancelled request ends, on all nodes that work on it.

A read is ended by cancelling its task. A write is not: whatever is in the log is applied anyway, and the client must
learn how far the write got. So a multi-step write checks for cancellation before each step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftdoc.errors import Cancelled

T = TypeVar("T")

CANCELLED_MESSAGE: Final = "somebody with the right admin has cancelled this"


class Cancellation:
    """The cancellation state of one request. All copies of the request share it."""

    __slots__ = ("callbacks", "is_requested")

    def __init__(self) -> None:
        self.is_requested = False
        self.callbacks: list[Callable[[], None]] = []
        """One callback for each step that is running on another node. Each forwards the cancellation to its node."""

    def cancel(self) -> None:
        """Make the request stop before its next step."""
        self.is_requested = True
        for callback in list(self.callbacks):
            callback()

    def raise_if_cancelled(self) -> None:
        """Raise Cancelled if cancellation was requested."""
        if self.is_requested:
            raise Cancelled(CANCELLED_MESSAGE)


async def report_cancellation(work: Awaitable[T], is_cancelled: Callable[[], bool]) -> T:
    """Await a read, or a part of one, and convert an administrator's cancellation into an error.

    Raises:
        Cancelled: an administrator has cancelled the read. Without this error, its client would retry. A client that
            disconnects also ends the read, but gets no error.
    """
    try:
        return await work
    except asyncio.CancelledError:
        if not is_cancelled():
            raise
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
        raise Cancelled(CANCELLED_MESSAGE) from None
