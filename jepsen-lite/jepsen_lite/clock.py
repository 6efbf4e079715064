"""The harness's clock, which tracks how long a busy machine has starved the harness of CPU."""

from __future__ import annotations

import asyncio
import time

STARVATION_POLL_INTERVAL_S = 0.25


class Clock:
    """Nanoseconds since the run began."""

    def __init__(self) -> None:
        self._began_ns = time.monotonic_ns()
        self.starved_s = 0.0
        """The total time for which a busy machine did not run the harness at all, as measured by `track_starvation`."""
        self.advanced_s = 0.0
        """How far the clocks of all nodes have been advanced: see `month`."""

    def cluster_time_s(self) -> float:
        """Return the seconds since 1970 that the nodes' clocks show."""
        return time.time() + self.advanced_s

    def now_ns(self) -> int:
        return time.monotonic_ns() - self._began_ns

    def unstarved_elapsed_s(self) -> float:
        """Return the seconds since the run began, minus the starved time. Deadlines use this time."""
        return self.now_ns() / 1e9 - self.starved_s

    async def sleep(self, seconds: float) -> None:
        """Sleep for this many seconds, not counting starved time, so that a fault really lasts that long."""
        end_s = self.unstarved_elapsed_s() + seconds
        left_s = seconds
        while left_s > 0:
            await asyncio.sleep(min(left_s, STARVATION_POLL_INTERVAL_S))
            left_s = end_s - self.unstarved_elapsed_s()

    async def track_starvation(self) -> None:
        """Accumulate the starved time. Runs until cancelled."""
        while True:
            before_ns = self.now_ns()
            await asyncio.sleep(STARVATION_POLL_INTERVAL_S)
            late_s = (self.now_ns() - before_ns) / 1e9 - STARVATION_POLL_INTERVAL_S
            if late_s > STARVATION_POLL_INTERVAL_S:
                self.starved_s += late_s
