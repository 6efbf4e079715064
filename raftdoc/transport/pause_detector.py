"""Detects that this process was paused, as by SIGSTOP or a suspended machine.

After a long pause, no request that has waited may begin. Its client has sent it to another node, and the database
may have forgotten that it was done.

After a short one, a write must not begin if its client has closed the connection. The client has given up, and may have
written newer data through another node. At other times such a write is done: `nc` closes its side, and still waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftdoc.limits import NS_PER_S

PAUSE_S_MAX: Final = 600
"""Safety: with the time of a request, this is less than the 30 minutes for which a write of a driver is remembered."""
PAUSE_NS_MAX: Final = PAUSE_S_MAX * NS_PER_S
STOOD_STILL: Final = f"this node has stood still for over {PAUSE_S_MAX} s, so the requests that waited are too old"
GIVEN_UP: Final = "this node has stood still, and the client has closed its side of the connection: send it again"
WATCH_S: Final = 0.2
"""How often a process without requests notes that it runs."""
PAUSE_NS_MIN: Final = NS_PER_S // 2
"""Well above `WATCH_S`, and below the time in which the other nodes elect a leader."""
CATCH_UP_NS: Final = 5 * NS_PER_S
"""The time that a node gets after a pause to read the requests that have waited."""


class PauseDetector:
    def __init__(self, now_ns: Callable[[], int], on_waking: Callable[[], None]) -> None:
        self._now_ns = now_ns
        self._on_waking = on_waking
        self.awake_ns = now_ns()
        """When the process was last seen to run."""
        self.count = 0
        """The number of long pauses."""
        self._caught_up_ns = self.awake_ns
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begin to watch. Call this just before the server listens: no request has waited during the node's start."""
        self.awake_ns = self._now_ns()
        self.watch()

    def watch(self) -> None:
        """Look at the clock until `close`, so that a time without requests does not count as a pause."""
        self.notice()
        self._timer = asyncio.get_running_loop().call_later(WATCH_S, self.watch)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def may_have_waited(self, came_ns: int) -> bool:
        """Return whether a pause may have held up a request that the node read at this time."""
        self.notice()
        return came_ns < self._caught_up_ns

    def notice(self) -> bool:
        """Return whether the process has just woken from a long pause. Call this before a request begins."""
        before_ns, self.awake_ns = self.awake_ns, self._now_ns()
        if self.awake_ns - before_ns < PAUSE_NS_MIN:
            return False
        self._caught_up_ns = self.awake_ns + CATCH_UP_NS
        if self.awake_ns - before_ns <= PAUSE_NS_MAX:
            return False
        self.count += 1
        self._on_waking()
        return True
