"""Detects that this process was paused, for example by SIGSTOP or by a suspended machine.

After a long pause, no request that was waiting may start. Its client has resent it to another node, and the database
may no longer remember that it was applied.

After a short pause, a write must not start if its client has closed the connection. The client has given up, and may
have written newer data through another node. Without a pause such a write does run, because `nc` half-closes the
connection and still waits for the response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftdoc.limits import NS_PER_S

PAUSE_S_MAX: Final = 600
"""Safety: this plus a request's timeout is less than the 30 minutes for which a driver's write is remembered."""
PAUSE_NS_MAX: Final = PAUSE_S_MAX * NS_PER_S
LONG_PAUSE_DETAIL: Final = (
    f"this node has stood still for over {PAUSE_S_MAX} s, so the requests that waited are too old"
)
CLIENT_GONE_DETAIL: Final = (
    "this node has stood still, and the client has closed its side of the connection: send it again"
)
WATCH_S: Final = 0.2
"""How often an idle process records that it is running."""
PAUSE_NS_MIN: Final = NS_PER_S // 2
"""The shortest gap that counts as a pause: well above `WATCH_S`, and below the time to elect a new leader."""
CATCH_UP_NS: Final = 5 * NS_PER_S
"""After a pause, requests read within this time may have been waiting during it."""


class PauseDetector:
    def __init__(self, now_ns: Callable[[], int], on_waking: Callable[[], None]) -> None:
        self._now_ns = now_ns
        self._on_waking = on_waking
        self.awake_ns = now_ns()
        """When the process was last seen running."""
        self.count = 0
        """The number of long pauses."""
        self.caught_up_ns = self.awake_ns
        """Requests that are read before this time may have waited in the socket while the process was paused."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start watching. Call this just before the server listens, because the node's startup delays no request."""
        self.awake_ns = self._now_ns()
        self.watch()

    def watch(self) -> None:
        """Check the clock periodically until `close`, so that an idle period does not count as a pause."""
        self.check_for_pause()
        self._timer = asyncio.get_running_loop().call_later(WATCH_S, self.watch)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def may_have_waited(self, came_ns: int) -> bool:
        """Return whether a request that the node read at this time may have been delayed by a pause."""
        self.check_for_pause()
        return came_ns < self.caught_up_ns

    def check_for_pause(self) -> bool:
        """Return whether the process has just resumed from a long pause. Call this before starting a request."""
        before_ns, self.awake_ns = self.awake_ns, self._now_ns()
        if self.awake_ns - before_ns < PAUSE_NS_MIN:
            return False
        self.caught_up_ns = self.awake_ns + CATCH_UP_NS
        if self.awake_ns - before_ns <= PAUSE_NS_MAX:
            return False
        self.count += 1
        self._on_waking()
        return True
