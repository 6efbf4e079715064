"""Decides when the next cycle starts.

Much of a cycle's cost does not depend on how many requests it serves: an entry and an engine write for each group, a
frame for each peer, and a log write. If a node with many groups ran a cycle in every iteration of the event loop, each
entry would hold only one or two commands, and a saturated node would spend a fifth of its time on that overhead.

So a saturated node first runs its other work, which adds requests to the coming cycle. The node never sleeps for this:
the cycle starts after the first iteration that had nothing else to do. A node that is not saturated starts each cycle
immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftdoc.limits import NS_PER_MS, NS_PER_US

IDLE_ITERATION_NS_MAX: Final = 60 * NS_PER_US
"""An event loop iteration that uses less CPU time than this counts as idle. An empty iteration takes about 10 us."""
OTHER_WORK_RATIO_MAX: Final = 4
"""A postponed cycle starts at the latest when other work has used this multiple of the last cycle's CPU time.

Once cycles take under a fifth of the CPU time, postponing them further saves little. The limit also keeps the latency
of a few writes low during a flood of reads.
"""
OTHER_WORK_NS_MAX: Final = 10 * NS_PER_MS
"""The limit on a cycle's delay, in CPU time. It is well below a tick, so heartbeats and leases are unaffected."""


class CycleScheduler:
    """Starts each cycle, either immediately or after the event loop's other work.

    All durations are CPU time of the event loop's thread, which does not advance while a cycle waits for a disk.
    """

    def __init__(
        self, run_cycle: Callable[[], bool], may_postpone: Callable[[], bool], cpu_ns: Callable[[], int]
    ) -> None:
        """`run_cycle` returns True if it has left work for the next cycle. That next cycle is then not postponed."""
        self._run_cycle = run_cycle
        self._may_postpone = may_postpone
        self._cpu_ns = cpu_ns
        self._loop = asyncio.get_running_loop()
        self.is_scheduled = False
        self._due_ns = 0
        """The next cycle may be postponed until this CPU time. 0 if it must start immediately."""
        self._checked_ns = 0

    def schedule(self) -> None:
        """Schedule a cycle. Call this only if `is_scheduled` is false."""
        self.is_scheduled = True
        if self._due_ns:
            self._checked_ns = self._cpu_ns()
        self._loop.call_soon(self._run_or_postpone)

    def _run_or_postpone(self) -> None:
        if not self._may_postpone():
            self.is_scheduled, self._due_ns = False, 0
            self._run_cycle()
            return
        now_ns = self._cpu_ns()
        if now_ns < self._due_ns and now_ns - self._checked_ns > IDLE_ITERATION_NS_MAX:
            self._checked_ns = now_ns
            self._loop.call_soon(self._run_or_postpone)
            return
        self.is_scheduled, self._due_ns = False, 0
        if not self._run_cycle():
            self._checked_ns = ended_ns = self._cpu_ns()
            self._due_ns = ended_ns + min(OTHER_WORK_RATIO_MAX * (ended_ns - now_ns), OTHER_WORK_NS_MAX)
