"""Hedged requests: while an attempt waits, its node is probed, and a second node is asked if the first seems dead.

The first attempt continues. So a slow node or a slow network costs only a probe, and a hung node costs a short delay.
The first response that arrives in time counts.
"""

from __future__ import annotations

import asyncio
from typing import Final, Generic, Protocol, TypeVar

from raftdoc.client.checkout import Checkout
from raftdoc.client.errors import RaftdocError, Refused

PATIENCE_S_MIN: Final = 0.25
PATIENCE_S_MAX: Final = 1.0
PATIENCE_SHARE: Final = 0.25
"""The share of a call's timeout until its node is probed, and again until the node must have said that it is ready."""

T = TypeVar("T")


def patience_s(timeout_s: float) -> float:
    """Return how long a call with this timeout waits before it probes its node, and then for the probe."""
    return min(PATIENCE_S_MAX, max(PATIENCE_S_MIN, timeout_s * PATIENCE_SHARE))


class HedgedCall(Protocol[T]):
    """What a `HedgedRequest` needs of a call."""

    async def silence(self, lease: Checkout) -> None:
        """Return when the node of an attempt seems dead, and another may be asked."""

    async def ask_another(self) -> T:
        """Make the same call at another node."""
        ...

    def discard(self, found: T) -> None:
        """Release a response of another node that is no longer needed."""


class HedgedRequest(Generic[T]):
    """Watches one attempt. `begin` is called when the attempt has to wait; most never do."""

    __slots__ = ("_call", "_is_used", "_task", "has_relief")

    def __init__(self, call: HedgedCall[T]) -> None:
        self._call = call
        self._task: asyncio.Task[T] | None = None
        self._is_used = False
        self.has_relief = False
        """Whether another node has been asked."""

    def begin(self, lease: Checkout) -> None:
        self._task = asyncio.get_running_loop().create_task(self._keep(lease))

    async def _keep(self, lease: Checkout) -> T:
        await self._call.silence(lease)
        self.has_relief = True
        try:
            found = await self._call.ask_another()
        except Refused as error:
            if not error.retryable:
                lease.overtake()
            raise
        lease.overtake()
        return found

    async def relief(self) -> T:
        """Return what the other node answers.

        Raises:
            RaftdocError: the request to it failed.
        """
        assert self._task is not None
        found = await self._task
        self._is_used = True
        return found

    def end(self) -> None:
        """Leave nothing behind: no task, and no connection that has a response on it.

        This does not wait: a caller that is cancelled while it waits would lose the response that it already has.
        """
        if self._task is not None:
            self._task.cancel()
            self._task.add_done_callback(self._let_go)

    def _let_go(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled() and not isinstance(task.exception(), RaftdocError) and not self._is_used:
            self._call.discard(task.result())
