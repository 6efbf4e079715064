"""The cluster clock, a hybrid logical clock, and the time at which each entry of a group was committed.

The clock runs at the rate of the node's monotonic clock. Every frame between nodes carries its reading, and a receiver
that is behind catches up. So an event has a later time than everything that has caused it, whatever the wall clocks
say, and the clocks of all nodes stay within a message's delay of the fastest. Nothing waits for the clock, and nothing
of it is stored. `database.snapshots.by_clock` uses it to read all shards at one time.

Source: S. Kulkarni et al., Logical Physical Clocks and Consistent Snapshots in Globally Distributed Databases (2014).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from typing import Final, NamedTuple

from raftdoc.ids import Index
from raftdoc.limits import NS_PER_MS
from raftdoc.node.clock import Clock
from raftdoc.raft import Raft

JUMP_FRACTION: Final = 16
"""Catching up by more than this part of an election timeout is a *jump*. A lease ends a tenth of a timeout before
another leader can be elected, so a smaller lag cannot put that leader's clock behind a time that its predecessor has
served.
"""
NO_TERM: Final = 0
ANY_TERM: Final = -1


class ClusterClock:
    __slots__ = ("_jump_ns", "_last", "_now_ns", "_offset_ns", "is_shared", "jumped_to")

    def __init__(self, clock: Clock, election_timeout_ns: int) -> None:
        self._now_ns = clock.now_ns
        self._jump_ns = election_timeout_ns // JUMP_FRACTION
        # The wall clock is only a first guess, with which a new cluster usually starts without a jump.
        self._offset_ns = clock.wall_ms() * NS_PER_MS - clock.now_ns()
        self._last = 0
        self.is_shared = False
        """Whether frames carry the clock. They do once any node has a sharded database."""
        self.jumped_to = 0
        """Where the last jump has ended. The node was out of touch before, so earlier times mean nothing here."""

    def now(self) -> int:
        """Return the time in nanoseconds. It increases with every call."""
        self._last = time = max(self._now_ns() + self._offset_ns, self._last + 1)
        return time

    def observe(self, time: int) -> None:
        """Catch up with the clock of a peer."""
        self.is_shared = True
        if (lag_ns := time - self._now_ns() - self._offset_ns) > 0:
            self._offset_ns += lag_ns
            if lag_ns > self._jump_ns:
                self.jumped_to = time
        self._last = max(self._last, time)


class CommitRange(NamedTuple):
    """A group's commit index at some time was between `first` and `last`. They differ only after a change of leader."""

    first: Index
    last: Index
    since: int
    """When `first` was committed, or a later time."""


class CommitTimes:
    """When a replica's commit index has advanced, by the cluster clock.

    A leader commits, so its times are exact. A follower only learns of a commit, and its times are upper bounds.
    """

    __slots__ = ("_clock", "_indexes", "_terms", "_times")

    def __init__(self, clock: ClusterClock, commit_index: Index) -> None:
        self._clock = clock
        self._times = [clock.now()]
        self._indexes = [commit_index]
        self._terms = [NO_TERM]
        """A time is exact if this node still leads in this term. Under a lease it is exact for good: ANY_TERM."""

    def __len__(self) -> int:
        return len(self._times)

    def record(self, core: Raft, now_ns: Callable[[], int]) -> None:
        """Note an advance of the commit index. Call this before any message reports it."""
        known = self._indexes[-1]
        if core.commit_index > known:
            # An earlier leader may already have committed the entries of its own term.
            is_own = 0 < core.term_start_index <= known + 1
            self._times.append(self._clock.now())
            self._terms.append(NO_TERM if not is_own else ANY_TERM if core.is_lease_valid(now_ns()) else core.term)
            self._indexes.append(core.commit_index)

    def find(self, time: int, leading_term: int | None) -> CommitRange | None:
        """Return the commit index at a time, or None if that is too long ago.

        The replica must have passed a read barrier since that time. `leading_term` is None unless it leads.
        """
        first = stop = bisect_right(self._times, time)
        if not first or time < self._clock.jumped_to:
            return None
        while stop < len(self._terms) and self._terms[stop] not in (ANY_TERM, leading_term):
            stop += 1
        since = max(self._times[first - 1], self._clock.jumped_to)
        return CommitRange(self._indexes[first - 1], self._indexes[stop - 1], since)

    def find_time_before_next(self, index: Index, time_max: int) -> int:
        """Return the latest time, up to `time_max`, at which no entry after `index` was committed."""
        position = bisect_right(self._indexes, index)
        return time_max if position == len(self._times) else min(time_max, self._times[position] - 1)

    def trim(self, time: int) -> Index:
        """Forget what is not needed from a time on. Return the earliest index that remains."""
        count = max(0, bisect_right(self._times, time) - 1)
        del self._times[:count], self._indexes[:count], self._terms[:count]
        return self._indexes[0]
