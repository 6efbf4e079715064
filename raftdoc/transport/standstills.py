"""Notices that this process has stood still for long, as under SIGSTOP or in a suspended machine.

The requests that have waited for it must not begin then. Their clients have sent them to other nodes, and the database
may have forgotten that they were done.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftdoc.limits import NS_PER_S

STANDSTILL_S_MAX: Final = 600
"""Safety: with the time of a request, this is less than the 30 minutes for which a write of a driver is remembered."""
STANDSTILL_NS_MAX: Final = STANDSTILL_S_MAX * NS_PER_S
STOOD_STILL: Final = f"this node has stood still for over {STANDSTILL_S_MAX} s, so the requests that waited are too old"


class Standstills:
    def __init__(self, now_ns: Callable[[], int], on_waking: Callable[[], None]) -> None:
        self._now_ns = now_ns
        self._on_waking = on_waking
        self.awake_ns = now_ns()
        """When the process was last seen to run."""
        self.count = 0

    def notice(self) -> bool:
        """Return whether the process has just woken. Call this before a request begins, and from a timer."""
        before_ns, self.awake_ns = self.awake_ns, self._now_ns()
        if self.awake_ns - before_ns <= STANDSTILL_NS_MAX:
            return False
        self.count += 1
        self._on_waking()
        return True
