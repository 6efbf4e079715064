"""The speed of an index build: as fast as possible without other writes, and at a limited rate beside them."""

from __future__ import annotations

from typing import Final

from raftdoc.limits import (
    INDEX_BUSY_MS,
    INDEX_STEP_DOCUMENTS_MAX,
    INDEX_STEP_DOCUMENTS_MAX_BUSY,
    INDEX_STEP_INTERVAL_MS_BUSY,
    INDEX_STEPS_IN_FLIGHT_MAX,
    INDEX_STEPS_IN_FLIGHT_MAX_BUSY,
    NS_PER_MS,
    NS_PER_S,
)
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica

CATCH_UP_STEPS: Final = 4
"""After a delay, at most this many missed steps are made up for at once."""
HASTE_MAX: Final = 16
HASTE_DOCUMENTS: Final = 200
"""Steps grow by their usual size each time that a build has fallen behind by this many documents."""


def haste(*, built: int, added: int) -> int:
    """Return the factor for the size of steps, so that a build reads three documents for every two that writers add.

    New ids are mostly the highest. At a fixed rate below that of the writers, a build would never reach the end.
    """
    behind = max(0, added * 3 // 2 - built)
    return min(1 + behind // HASTE_DOCUMENTS, HASTE_MAX)


class Pace:
    """The pace of one build, whose steps are commands of `replica`. Other clients count as writers for a while after
    a write."""

    def __init__(self, node: Node, replica: Replica) -> None:
        self._node = node
        self._replica = replica
        self._step_count = 0
        self._activity = self._look_around()
        self._busy_until_ns = 0
        self._is_filling = True
        self._next_ns = 0
        """When the next step may begin, if there are other writers."""
        self.is_busy = False
        """Whether there were other writers at the last check. A step then goes with one of their turns."""

    def look(self, in_flight_count: int) -> int:
        """Return how many documents the next step may have. 0: one of the steps in flight has to end first."""
        now_ns, activity = self._node.clock.now_ns(), self._look_around()
        if activity != self._activity:
            self._activity = activity
            self._busy_until_ns = now_ns + INDEX_BUSY_MS * NS_PER_MS
        self.is_busy = now_ns < self._busy_until_ns
        if self.is_busy:
            return INDEX_STEP_DOCUMENTS_MAX_BUSY if in_flight_count < INDEX_STEPS_IN_FLIGHT_MAX_BUSY else 0
        # Half of the steps are replaced at a time, so that they share a turn, an fsync and the messages.
        has_room = in_flight_count < INDEX_STEPS_IN_FLIGHT_MAX
        self._is_filling = has_room and (self._is_filling or in_flight_count <= INDEX_STEPS_IN_FLIGHT_MAX // 2)
        return INDEX_STEP_DOCUMENTS_MAX if self._is_filling else 0

    def next_step_s(self) -> float:
        """Count a step; return how long to wait before the next."""
        self._step_count += 1
        if not self.is_busy:
            return 0
        now_ns = self._node.clock.now_ns()
        interval_ns = INDEX_STEP_INTERVAL_MS_BUSY * NS_PER_MS
        self._next_ns = max(self._next_ns, now_ns - CATCH_UP_STEPS * interval_ns) + interval_ns
        return max(0, self._next_ns - now_ns) / NS_PER_S

    def _look_around(self) -> tuple[int, int]:
        """Return a number that changes when others write: to this group, or to another one that has a replica on
        this node."""
        replica = self._replica
        applied_elsewhere = int(self._node.metrics.applied_entries.value) - replica.applied_entries
        return replica.proposals.added_count - self._step_count, applied_elsewhere
