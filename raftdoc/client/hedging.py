"""What happens while an attempt waits for its answer: its node is looked at, and another asked if it shows no life.

The first attempt goes on all the same. So a slow node, or a slow line, costs nothing but a question, a node that hangs
costs a moment, and what any node answers in time is the answer.
"""

from __future__ import annotations

import asyncio
from typing import Final, Generic, Protocol, TypeVar

from raftdoc.client.checkout import Checkout
from raftdoc.client.errors import RaftdocError, Refused

PATIENCE_S_MIN: Final = 0.25
PATIENCE_S_MAX: Final = 1.0
PATIENCE_SHARE: Final = 0.25
"""Of a call's time: until its node is looked at, and until the node has to have said that it is ready."""

T = TypeVar("T")


def patience_s(timeout_s: float) -> float:
    """Return how long a call of this length waits before it looks at its node, and then for what the node says."""
    return min(PATIENCE_S_MAX, max(PATIENCE_S_MIN, timeout_s * PATIENCE_SHARE))


class Errand(Protocol[T]):
    """A call, as its vigil sees it."""

    async def silence(self, lease: Checkout) -> None:
        """Return when the node of an attempt shows no life, and another may be asked."""

    async def ask_another(self) -> T:
        """Make the same call at another node."""
        ...

    def discard(self, found: T) -> None:
        """Let go of what another node has answered, and nobody wants any more."""


class HedgedRequest(Generic[T]):
    """Over one attempt. `begin` is called when the attempt has to wait; most never do."""

    __slots__ = ("_errand", "_is_used", "_task", "has_relief")

    def __init__(self, errand: Errand[T]) -> None:
        self._errand = errand
        self._task: asyncio.Task[T] | None = None
        self._is_used = False
        self.has_relief = False
        """Whether another node has been asked."""

    def begin(self, lease: Checkout) -> None:
        self._task = asyncio.get_running_loop().create_task(self._keep(lease))

    async def _keep(self, lease: Checkout) -> T:
        await self._errand.silence(lease)
        self.has_relief = True
        try:
            found = await self._errand.ask_another()
        except Refused as error:
            if not error.retryable:
                lease.overtake()
            raise
        lease.overtake()
        return found

    async def relief(self) -> T:
        """Return what the other node answers.

        Raises:
            RaftdocError: what asking it ended in.
        """
        assert self._task is not None
        found = await self._task
        self._is_used = True
        return found

    def end(self) -> None:
        """Leave nothing behind: no task, and no connection that has an answer on it.

        Nobody waits for that: a caller who is cancelled while he waits would lose the answer that he has.
        """
        if self._task is not None:
            self._task.cancel()
            self._task.add_done_callback(self._let_go)

    def _let_go(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled() and not isinstance(task.exception(), RaftdocError) and not self._is_used:
            self._errand.discard(task.result())
