"""Maps operation times to positions in a group's change log. See `operation_time`."""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime
from typing import Final, NamedTuple

from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index
from raftdoc.statemachine.changes.log import ChangeView
from raftdoc.statemachine.changes.retention import ChangeLog, entry_end_position
from raftdoc.statemachine.operation_time import (
    first_operation_time_at,
    matches_entry_time,
    operation_time,
    operation_time_to_ms,
)

FINISH_LAG_MS: Final = 1000
"""A shard normally logs its part of a cross-shard transaction within this time of the commit."""
LATE_COMMITS_MAX: Final = 16
"""The limit on the entries of `ChangeLog.late`, which lists the cross-shard commits that a shard logged late.

Beyond the limit, neighboring entries are merged into one time range. A feed that ends at a given time must then read
further in the log to find all commits before that time.
"""


def record_commit(log: ChangeLog, commit_ms: int, time_ms: int) -> ChangeLog:
    """Return `log`, with an entry added to `log.late` if this shard has logged a cross-shard commit unusually late.

    `commit_ms` is the commit time, and `time_ms` is the log time at which this shard logs the transaction's writes.
    """
    if time_ms <= find_logged_ms(log, commit_ms):
        return log
    # The new pair gets FINISH_LAG_MS as a margin, so that it also covers other commits delayed by the same outage.
    retained = [each for each in log.late if each[1] >= operation_time_to_ms(log.first_time)]
    late = [*retained, (commit_ms, time_ms + FINISH_LAG_MS)]
    if len(late) > LATE_COMMITS_MAX:
        at = min(range(LATE_COMMITS_MAX), key=lambda each: late[each + 1][1] - late[each][0])
        late[at : at + 2] = [(min(late[at][0], late[at + 1][0]), late[at + 1][1])]
    return log._replace(late=tuple(late))


def record_unordered(log: ChangeLog, first_ms: int, last_ms: int) -> ChangeLog:
    """Return `log` with its unreadable time range, `unordered_ms`, widened to include `first_ms` to `last_ms`."""
    is_retained = log.unordered_ms and log.unordered_ms[1] >= operation_time_to_ms(log.first_time)
    times_ms = first_ms, last_ms, *(log.unordered_ms if is_retained else ())
    return log._replace(unordered_ms=(min(times_ms), max(times_ms)))


def find_logged_ms(log: ChangeLog, commit_ms: int) -> int:
    """Return a log time by which this shard had logged its part of every transaction committed up to `commit_ms`.

    The result is valid only if `log.keeps_history`, because only then are late commits recorded. It does not cover the
    transactions that the shard has not finished yet.
    """
    return max([commit_ms + FINISH_LAG_MS, *[logged_ms for first_ms, logged_ms in log.late if first_ms <= commit_ms]])


class ChangeTimeline(NamedTuple):
    """A view of a group's change log that is searched by operation time."""

    view: ChangeView
    group: GroupId
    now: int
    """The operation time of the last applied entry."""

    def index_at_time(self, time: int) -> Index:
        """Return the index of an entry whose state includes all changes up to `time`, and none after it.

        Raises:
            Compacted: the log lacks changes after that time.
        """
        return self._last_index_before(time + 1)

    def feed_start_index(self, time: int, skew_ms: int) -> Index:
        """Return the index after which a feed must start in order to include every change from `time` on.

        A time issued by this group is located exactly. Any other time comes from another clock, so the feed starts
        `skew_ms` earlier. Raises the same errors as `index_at_time`.
        """
        if time == self.now:
            # The search below identifies a log entry by the time of its first change. But the log time can advance
            # within an entry, so `now` may be later than the last entry's first change. Search for the time of that
            # change instead.
            time = self._next_change_time(self.view.applied_index - 1) or time
        earliest = first_operation_time_at(max(0, operation_time_to_ms(time) - skew_ms))
        return self._last_index_before(time if self._is_own_entry_time(time) else earliest)

    def feed_end_index(self, time_ms: int) -> Index:
        """Return the log index that separates the retained changes up to `time_ms` from the later changes."""
        return self._search_by_time(first_operation_time_at(time_ms + 1))

    def _is_own_entry_time(self, time: int) -> bool:
        following = self._next_change_time(self._search_by_time(time - 3))
        return any(matches_entry_time(time, each) for each in (following, self.now, self.complete_after_time()) if each)

    def _last_index_before(self, time: int) -> Index:
        first = self.view.first_position >> REVISION_ORDINAL_BITS
        if time <= (complete := self.complete_after_time()):
            earliest = datetime.fromtimestamp(operation_time_to_ms(complete) // 1000 + 1, UTC)
            detail = (
                "the change log began after that time, or does not keep its changes any more: "
                f"the earliest time is {earliest:%Y-%m-%dT%H:%M:%SZ}"
            )
            raise Compacted(0, first, detail)
        return self._search_by_time(time)

    def _search_by_time(self, time: int) -> Index:
        """Return the index of the last applied entry that precedes every change at or after `time`."""
        indexes = range(self.view.first_position >> REVISION_ORDINAL_BITS, self.view.applied_index)
        count = bisect_left(indexes, True, key=lambda index: not 0 < self._next_change_time(index) < time)
        index = Index(indexes.start + count)
        following = self.view.first_after(entry_end_position(index))
        return (
            self.view.applied_index if following is None else Index((following.position >> REVISION_ORDINAL_BITS) - 1)
        )

    def _next_change_time(self, index: int) -> int:
        """Return the operation time of the first entry after `index` that has a change, or 0 if there is none."""
        change = self.view.first_after(entry_end_position(Index(index)))
        if change is None:
            return 0
        return operation_time(self.group, change.position >> REVISION_ORDINAL_BITS, change.time_ms)

    def complete_after_time(self) -> int:
        """Return a time after which the log has every change."""
        if self.view.first_time:
            return self.view.first_time
        # The log was enabled before cluster version 3, which did not record the start time.
        earliest = self._next_change_time(self.view.first_position >> REVISION_ORDINAL_BITS)
        return earliest - 1 if earliest else self.now
