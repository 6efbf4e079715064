"""Read access to a group's change log, for change feeds and snapshot reads."""

from __future__ import annotations

from collections.abc import Callable

from raftdoc.errors import Compacted
from raftdoc.statemachine.changes.former_names import (
    FORMER_NAMES_META_NAME,
    NO_FORMER_NAME,
    FormerName,
    decode_former_names,
)
from raftdoc.statemachine.changes.log import ChangeView, last_change_ms
from raftdoc.statemachine.changes.retention import EARLY_COMMIT_META_NAME, ChangeLog, entry_end_position
from raftdoc.statemachine.changes.times import ChangeTimeline
from raftdoc.statemachine.database_state import DatabaseState
from raftdoc.statemachine.operation_time import last_operation_time_at, operation_time, operation_time_to_ms
from raftdoc.statemachine.outcome import ChangesInfo


class ChangeLogReads:
    def __init__(self, state: DatabaseState) -> None:
        self._state = state

    @property
    def needs_authors(self) -> bool:
        state = self._state
        return state.hold is not None or (state.log is not None and state.log.keeps_history)

    def change_view(self) -> ChangeView | None:
        """Return a snapshot of the change log, which the caller must close.

        Return None if the log is disabled. SET_CHANGES enables it.

        Raises:
            NotFound: the database is closed.
        """
        state = self._state
        state.check_open()
        log, applied_index = state.log, state.progress.applied_index
        return None if log is None else ChangeView(state.engine.snapshot(), state.keys, log, applied_index)

    def held_view(self) -> ChangeView:
        """Return a view of the changes that are retained for undoing migrations. Other changes may be missing."""
        state = self._state
        state.check_open()
        applied_index = state.progress.applied_index
        first = entry_end_position(applied_index) if state.hold is None else state.hold.first
        return ChangeView(state.engine.snapshot(), state.keys, ChangeLog(first, first, 0, 0), applied_index)

    def last_change_ms(self, position: int) -> int | None:
        """Return the log time of the last change up to a position.

        Return 0 if there has been no change since the log was enabled. Return None if this replica has not reached the
        position yet, or has already trimmed it.
        """
        state = self._state
        log, progress = state.log, state.progress
        if log is None or state.closed or not log.first <= position <= entry_end_position(progress.applied_index):
            return None
        if progress.change_position <= position:
            return progress.change_ms
        return last_change_ms(state.engine, state.keys, log, position)

    def find_history_start(self) -> int | None:
        """Return the earliest operation time after which history has every change, or None if history is off."""
        state, log = self._state, self._state.log
        if log is None or not log.keeps_history:
            return None
        if log.first == log.first_history == entry_end_position(state.participation.opened):
            # History covers this shard's whole life. Earlier changes are in the shards that it replaced in a split.
            return 0
        group, progress = state.keys.group, state.progress
        with ChangeView(state.engine.snapshot(), state.keys, log, progress.applied_index) as view:
            now = operation_time(group, progress.applied_index, progress.log_time_ms)
            start = ChangeTimeline(view, group, now).complete_after_time()
        unindexed_ms = last_change_ms(state.engine, state.keys, log, log.first_history)
        commit_ms = int(state.engine.get(state.keys.meta_key(EARLY_COMMIT_META_NAME)) or 0)
        return max(start, last_operation_time_at(max(unindexed_ms or 0, commit_ms)))

    def check_time_ordered(self, time: int) -> None:
        """Raise Compacted if the groups of the database disagree on which transactions precede an operation time."""
        unordered_ms = () if self._state.log is None else self._state.log.unordered_ms
        if unordered_ms and unordered_ms[0] <= operation_time_to_ms(time) <= unordered_ms[1]:
            raise Compacted(0, 0, "the shards disagree on that time, because the clock of one of them was far off")

    def find_hidden_name(self, may_read: Callable[[str], bool]) -> FormerName:
        """Return the latest former name of the database that a reader may not read, or else NO_FORMER_NAME."""
        names = decode_former_names(self._state.engine.get(self._state.keys.meta_key(FORMER_NAMES_META_NAME)))
        return next((each for each in reversed(names) if not may_read(each.name)), NO_FORMER_NAME)

    def changes_info(self) -> ChangesInfo:
        """Return the settings of the change log.

        Raises:
            NotFound: the database is closed.
        """
        state = self._state
        state.check_open()
        log, hold = state.log, state.hold and (state.hold.since_ms, state.hold.until_ms)
        if log is None:
            return ChangesInfo(is_on=False, hold=hold)
        byte_count = log.closed_segment_bytes + state.progress.change_bytes
        # A restore makes the settings of a kept log permanent, so they omit what only transactions need.
        has_old = log.keeps_old_for_readers if log.is_kept else log.first_old is not None
        return ChangesInfo(True, log.keep_ms, has_old, log.is_kept, byte_count, log.keeps_history, hold)
