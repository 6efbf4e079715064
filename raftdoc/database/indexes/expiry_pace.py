"""Sizes the steps that delete expired documents, so that expiry outpaces the group's writers.

One step is in flight at a time, and waits in the log behind whatever the writers have sent. With steps of a fixed size,
expiry would fall behind any writer that sends more than that. So each inserted document adds to a *debt*, which the
following steps pay off. Without inserts the steps stay small, and hardly delay other requests.
"""

from __future__ import annotations

from typing import Final

from raftdoc.limits import EXPIRE_BYTES_MAX, EXPIRE_DOCUMENTS_MAX
from raftdoc.node.round_trips import window_factor

DELETIONS_PER_INSERT: Final = 2
"""More than one, so that a backlog shrinks, and the pauses between passes are made up for."""
STEP_DOCUMENTS_MAX: Final = 8192
"""Such a step takes about 0.1 s to apply. Only writers that have just inserted half as many documents cause one."""
STEP_COMMANDS_MAX: Final = 8
"""A command stops at EXPIRE_BYTES_MAX, so a step over large documents has several."""


class ExpiryPacer:
    """Paces one pass over a TTL index. Inserts into any collection count, because a group's indexes take turns."""

    def __init__(self, stored_count: int) -> None:
        """`stored_count` is the number of documents in the group."""
        self._stored_count = stored_count
        self._debt = 0

    def plan_step(self, *, mean_bytes: int, round_trip_ns: int) -> list[int]:
        """Return the `documents_max` of each command of the next step."""
        owed = min(self._debt, STEP_DOCUMENTS_MAX)
        command_count = min(1 + owed * mean_bytes // EXPIRE_BYTES_MAX, STEP_COMMANDS_MAX)
        return [max(owed // command_count, EXPIRE_DOCUMENTS_MAX * window_factor(round_trip_ns))] * command_count

    def record_step(self, deleted_count: int, stored_count: int) -> None:
        """Record how many documents a step has deleted, and how many the group has now."""
        inserted_count = max(0, stored_count + deleted_count - self._stored_count)
        self._debt = max(0, self._debt - deleted_count) + DELETIONS_PER_INSERT * inserted_count
        self._stored_count = stored_count
