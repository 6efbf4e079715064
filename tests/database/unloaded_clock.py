"""The clock for in-process nodes that run in real time, because their test uses sockets or threads."""

from __future__ import annotations

import os
from pathlib import Path

from raftdoc.limits import NS_PER_MS
from raftdoc.node.clock import SystemClock

SCHEDULER_STATISTICS = Path("/proc/self/schedstat")
PREEMPTION_NS_MIN = NS_PER_MS
"""Reading the statistics is a system call, so it is done only after a gap that may have been a preemption."""

# Opened in advance, because some tests use up all descriptors.
_statistics = os.open(SCHEDULER_STATISTICS, os.O_RDONLY) if SCHEDULER_STATISTICS.exists() else None


def _read_run_queue_ns() -> int:
    """Return how long the main thread has waited for a CPU in total, or 0 if the kernel does not report that."""
    return 0 if _statistics is None else int(os.pread(_statistics, 64, 0).split()[1])


class UnloadedClock(SystemClock):
    """The system's clock, but its monotonic time stands still while the event loop waits for a CPU.

    Nodes thus see the timing of an idle machine: other processes cause no election, overload or missed deadline.
    """

    def __init__(self) -> None:
        super().__init__()
        self._system_ns, self.now_ns = self.now_ns, self._unloaded_ns
        self._waited_ns = _read_run_queue_ns()
        self._ns = self._system_ns() - self._waited_ns

    def _unloaded_ns(self) -> int:
        system_ns = self._system_ns()
        if system_ns - self._waited_ns - self._ns > PREEMPTION_NS_MIN:
            self._waited_ns = _read_run_queue_ns()
        self._ns = max(self._ns, system_ns - self._waited_ns)
        return self._ns
