"""Retains the changes that migrations make for CHANGES_HOLD_MS, so that they can be undone. No I/O.

This retention is called a *hold*, and the retained changes are *held*. A group logs them with their authors and old
documents even if its change log is off, and does not delete them when it trims the log. All other writes are logged and
trimmed as the log's settings say. Ordinary readers never see a held change that the log has trimmed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.limits import CHANGES_HOLD_MS
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

HOLD_META_NAME: Final = "hold"
HELD_LABELS: Final = ("migration ", "undo ")
"""Writes whose label has one of these prefixes are retained for `migrate --undo`.

The undo's own writes are included, because an interrupted undo reads them to resume.
"""
PERIOD_MS: Final = CHANGES_HOLD_MS // 32
"""The changes of migrations that run within about this time expire together, which keeps `Hold.periods` short."""


def is_held_author(author: Sequence[Any] | None) -> bool:
    return bool(author and author[1].startswith(HELD_LABELS))


def is_held(id_key: bytes, author: Sequence[Any] | None) -> bool:
    """Return whether a change is retained for undoing migrations.

    That applies to the writes of migrations, and to every change without a document, such as the drop of a collection.
    """
    return not id_key or is_held_author(author)


class Hold(NamedTuple):
    since_ms: int
    """The log time since which the changes of migrations have been retained without a gap."""
    periods: tuple[tuple[int, int], ...]
    """(change log position, expiry time) pairs, oldest first. Each pair covers the log up to the next pair's position.
    The changes that migrations made in that range are retained until the pair's expiry time.
    """

    @property
    def first(self) -> int:
        """The change log position after which all changes of migrations are still stored."""
        return self.periods[0][0]

    @property
    def until_ms(self) -> int:
        return self.periods[-1][1]

    def extend(self, position: int, until_ms: int) -> Hold:
        """Return a copy that also retains the changes of migrations after `position`, until `until_ms`."""
        if self.periods and self.until_ms // PERIOD_MS >= until_ms // PERIOD_MS:
            return self._replace(periods=(*self.periods[:-1], (self.periods[-1][0], max(until_ms, self.until_ms))))
        return self._replace(periods=(*self.periods, (position, until_ms)))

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
