"""Maps operation times to positions in a group's change log. See `operation_time`."""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime
from typing import NamedTuple

from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index
from raftdoc.statemachine.changes.log import ChangeView
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.operation_time import (
    first_operation_time_at,
    matches_entry_time,
    operation_time,
    operation_time_to_ms,
)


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
        earliest = first_operation_time_at(max(0, operation_time_to_ms(time) - skew_ms))
        return self._last_index_before(time if self._is_own_entry_time(time) else earliest)

    def _is_own_entry_time(self, time: int) -> bool:
        following = self._next_change_time(self._search_by_time(time - 3))
        return any(
            matches_entry_time(time, each) for each in (following, self.now, self._complete_after_time()) if each
        )

    def _last_index_before(self, time: int) -> Index:
        first = self.view.first_position >> REVISION_ORDINAL_BITS
        if time <= (complete := self._complete_after_time()):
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

    def _complete_after_time(self) -> int:
        """Return a time after which the log has every change."""
        if self.view.first_time:
            return self.view.first_time
        # The log was enabled before cluster version 3, which did not record the start time.
        earliest = self._next_change_time(self.view.first_position >> REVISION_ORDINAL_BITS)
        return earliest - 1 if earliest else self.now
