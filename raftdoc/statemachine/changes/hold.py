"""Retains the changes that migrations make for CHANGES_HOLD_MS, so that they can be undone. No I/O.

This retention is called a *hold*, and the retained changes are *held*. A group logs them with their authors and old
documents even if its change log is off, and does not delete them when it trims the log. All other writes are logged and
trimmed as the log's settings say. Ordinary readers never see a held change that the log has trimmed.

A write is held if its author has the flag `is_held`, which needs the same right as placing the hold. An undo of a
migration sets the flag too, because an interrupted undo reads its own changes to resume. The hold ends early if the
held changes exceed its size limit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.limits import CHANGES_BYTES_MAX, CHANGES_HOLD_MS
from raftdoc.statemachine.commands.authors import Author
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

HOLD_META_NAME: Final = "hold"
PERIOD_MS: Final = CHANGES_HOLD_MS // 32
"""Migrations that run within about this time of each other share one entry of `Hold.periods`, to keep it short.

Their retained changes then expire together.
"""
DATA_SIZE_FACTOR: Final = 4
"""The changes retained for undoing migrations may take CHANGES_BYTES_MAX plus this multiple of the data size.

A migration of all documents logs two versions of each document, the old and the new. Undoing it logs two more.
"""


def is_held_author(author: Sequence[Any] | None) -> bool:
    return author is not None and Author(*author).is_held


def is_held(id_key: bytes, author: Sequence[Any] | None) -> bool:
    """Return whether a change is retained for undoing migrations.

    That applies to the writes of migrations, and to every change without a document, such as the drop of a collection.
    """
    return not id_key or is_held_author(author)


class Hold(NamedTuple):
    since_ms: int
    """The log time since which the changes of migrations have been retained without a gap."""
    periods: tuple[tuple[int, int, int], ...]
    """The periods into which the retained changes are divided, oldest first.

    Each period is (change log position at its start, time at which its changes expire, `MachineProgress.held_bytes` at
    its start). A period covers the log up to the next period's position.
    """
    bytes_max: int = 0
    """The size limit for the held changes of all periods together."""

    @property
    def first(self) -> int:
        """The change log position after which all changes of migrations are still stored."""
        return self.periods[0][0]

    @property
    def until_ms(self) -> int:
        return self.periods[-1][1]

    def extend(self, position: int, until_ms: int, held_bytes: int, data_bytes: int) -> Hold:
        """Return a copy that also retains the changes of migrations after `position`, until `until_ms`."""
        # Never lower `bytes_max`: the data may have shrunk because an earlier migration deleted documents, whose old
        # versions are still held.
        bytes_max, earlier = max(self.bytes_max, CHANGES_BYTES_MAX + DATA_SIZE_FACTOR * data_bytes), self.periods
        if earlier and self.until_ms // PERIOD_MS >= until_ms // PERIOD_MS:
            (position, _, held_bytes), until_ms, earlier = earlier[-1], max(until_ms, self.until_ms), earlier[:-1]
        return Hold(self.since_ms, (*earlier, (position, until_ms, held_bytes)), bytes_max)

    def is_overfull(self, held_bytes: int) -> bool:
        return held_bytes - self.periods[0][2] > self.bytes_max

    def has_expired_period(self, time_ms: int) -> bool:
        return time_ms >= self.periods[0][1]

    def trim(self, time_ms: int) -> Hold | None:
        """Return a copy without the periods that have expired by `time_ms`, or None if all have."""
        periods = tuple([period for period in self.periods if time_ms < period[1]])
        return self._replace(periods=periods) if periods else None

    def encode(self) -> bytes:
        record: bytes = msgpack.packb(self)
        return record


def load_hold(engine: Engine, keys: GroupKeys) -> Hold | None:
    stored = engine.get(keys.meta_key(HOLD_META_NAME))
    return None if stored is None else Hold(*msgpack.unpackb(stored, use_list=False))
