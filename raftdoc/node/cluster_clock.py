"""The cluster clock (a hybrid logical clock), and the commit time of each entry of a group.

The clock runs at the rate of the node's monotonic clock. Every frame between nodes carries the sender's reading, and a
receiver that is behind advances its clock to that reading. So an event has a later time than everything that caused it,
whatever the wall clocks say, and every node's clock stays within one message delay of the fastest clock. No request
waits for the clock, and its value is never persisted. `database.snapshots.by_clock` uses it to read all shards as of
the same instant.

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
"""The clock *jumps* if a peer's reading advances it by more than `election timeout / JUMP_FRACTION`.

Times recorded before a jump are not trusted. A clock that lags by less than this threshold is harmless. A leader's
lease ends a tenth of an election timeout before a successor can be elected, and that gap is longer than the lag. So the
successor's clock is still ahead of every time at which the old leader served a read.
"""
NO_TERM: Final = 0
ANY_TERM: Final = -1


class ClusterClock:
    __slots__ = ("_jump_ns", "_last", "_now_ns", "_offset_ns", "is_shared", "jumped_to")

    def __init__(self, clock: Clock, election_timeout_ns: int) -> None:
        self._now_ns = clock.now_ns
        self._jump_ns = election_timeout_ns // JUMP_FRACTION
        # Start from the wall clock, so that the nodes of a new cluster begin close together. Correctness does not
        # depend on this.
        self._offset_ns = clock.wall_ms() * NS_PER_MS - clock.now_ns()
        self._last = 0
        self.is_shared = False
        """Whether outgoing frames carry this clock's reading. True once any node has a sharded database."""
        self.jumped_to = 0
        """The time to which a peer last advanced this clock by a large step. Earlier readings are not trusted."""

    def now(self) -> int:
        """Return the time in nanoseconds. It increases with every call."""
        self._last = time = max(self._now_ns() + self._offset_ns, self._last + 1)
        return time

    def observe(self, time: int) -> None:
        """Advance the clock to a peer's reading, if that is ahead."""
        self.is_shared = True
        if (lag_ns := time - self._now_ns() - self._offset_ns) > 0:
            self._offset_ns += lag_ns
            if lag_ns > self._jump_ns:
                self.jumped_to = time
        self._last = max(self._last, time)


class CommitRange(NamedTuple):
    """Bounds on a group's commit index at some time. `first` and `last` differ only after a leader change."""

    first: Index
    last: Index
    since: int
    """An upper bound on the cluster time at which the entry with index `first` was committed."""


class CommitTimes:
    """Records the cluster time of each advance of a replica's commit index.

    A leader's times are exact. A follower learns of a commit later, so its times are upper bounds.
    """

    __slots__ = ("_clock", "_indexes", "_terms", "_times")

    def __init__(self, clock: ClusterClock, commit_index: Index) -> None:
        self._clock = clock
        self._times = [clock.now()]
        self._indexes = [commit_index]
        self._terms = [NO_TERM]
        """For each entry of `_times`, whether that time is exact or only an upper bound.

        ANY_TERM: exact, because this node had a leader lease. NO_TERM: only an upper bound. Any other value is a Raft
        term, and the time is known to be exact only while this node is still the leader in that term.
        """

    def __len__(self) -> int:
        return len(self._times)

    def record(self, core: Raft, now_ns: Callable[[], int]) -> None:
        """Record that the commit index has advanced. Call this before sending any message with the new index."""
        known = self._indexes[-1]
        if core.commit_index > known:
            # The time is exact only if all newly committed entries are from this leader's term. Older entries may have
            # been committed earlier, by a previous leader.
            is_own = 0 < core.term_start_index <= known + 1
            self._times.append(self._clock.now())
            self._terms.append(NO_TERM if not is_own else ANY_TERM if core.is_lease_valid(now_ns()) else core.term)
            self._indexes.append(core.commit_index)

    def find(self, time: int, leading_term: int | None) -> CommitRange | None:
        """Return bounds on the commit index at `time`, or None if the records do not reach back that far.

        The replica must have passed a read barrier since that time. `leading_term` is None unless the replica is the
        leader.
        """
        first = stop = bisect_right(self._times, time)
        if not first or time < self._clock.jumped_to:
            return None
        while stop < len(self._terms) and self._terms[stop] not in (ANY_TERM, leading_term):
            stop += 1
        since = max(self._times[first - 1], self._clock.jumped_to)
        return CommitRange(self._indexes[first - 1], self._indexes[stop - 1], since)

    def find_time_before_next(self, index: Index, time_max: int) -> int:
        """Return the latest time, at most `time_max`, at which the commit index had not yet passed `index`."""
        position = bisect_right(self._indexes, index)
        return time_max if position == len(self._times) else min(time_max, self._times[position] - 1)

    def trim(self, time: int) -> Index:
        """Discard the records that no lookup at or after `time` needs. Return the earliest remaining index."""
        count = max(0, bisect_right(self._times, time) - 1)
        del self._times[:count], self._indexes[:count], self._terms[:count]
        return self._indexes[0]
