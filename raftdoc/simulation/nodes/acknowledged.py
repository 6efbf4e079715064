"""Checks reads that report their maximal age: they have to show every write that clients knew of at that time."""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from raftdoc.ids import NO_INDEX, GroupId, Index
from raftdoc.limits import CLOCK_RATE_ERROR_MAX, NS_PER_MS
from raftdoc.raft.invariants import require

TOLERANCE: Final = 1 + 2 * CLOCK_RATE_ERROR_MAX
"""A node measures with its own clock."""


class Acknowledged:
    """The acknowledged writes of one world."""

    def __init__(self) -> None:
        self._times_ns: dict[GroupId, list[int]] = {}
        self._highest: dict[GroupId, list[Index]] = {}
        """For each of the times: the index up to which the log was known by then."""

    def note(self, group: GroupId, index: Index, now_ns: int) -> None:
        """Note that a client has just learned that its write is at index."""
        highest = self._highest.setdefault(group, [])
        self._times_ns.setdefault(group, []).append(now_ns)
        highest.append(max(index, highest[-1]) if highest else index)

    def highest(self, group: GroupId) -> Index:
        """Return up to where a log is known."""
        return self._highest.get(group, [NO_INDEX])[-1]

    def check_staleness(self, group: GroupId, index: Index, asked_ns: int, staleness_ms: int) -> None:
        """Check a read that was requested at that time, saw the state at index, and reported that the state is not
        older.

        Raises:
            InvariantBroken: a write that was acknowledged before is missing.
        """
        since_ns = asked_ns - int(staleness_ms * NS_PER_MS * TOLERANCE)
        count = bisect_right(self._times_ns.get(group, []), since_ns)
        known = self._highest[group][count - 1] if count else NO_INDEX
        require(index >= known, "I13: a read is older than it says", group, index, known, staleness_ms)
