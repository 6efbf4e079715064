"""The hold: it retains the changes of migrations for CHANGES_HOLD_MS, so that they can be undone. No I/O.

While a group has a hold, it logs the *held* changes with their authors and old documents, even if its change log is
off, and the sweep of trimmed changes skips them. All other writes are logged and trimmed as the log's settings say.
The held changes are not part of the log that ordinary readers see, which stays complete above `ChangeLog.first`.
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
"""The label prefixes of held writes. An undo is held too, because it reads its own changes to resume."""
PERIOD_MS: Final = CHANGES_HOLD_MS // 32
"""Migrations within this time of each other share one expiry period, which bounds the number of periods."""


def is_held_author(author: Sequence[Any] | None) -> bool:
    return bool(author and author[1].startswith(HELD_LABELS))


def is_held(id_key: bytes, author: Sequence[Any] | None) -> bool:
    """Return whether a hold retains a change. Changes without a document (drops, ordering markers) always count."""
    return not id_key or is_held_author(author)


class Hold(NamedTuple):
    since_ms: int
    """The log time since which the hold has been in force without a break."""
    periods: tuple[tuple[int, int], ...]
    """For each period, oldest first: the position after which it begins, and the log time at which it expires."""

    @property
    def first(self) -> int:
        """Every held change above this position is stored."""
        return self.periods[0][0]

    @property
    def until_ms(self) -> int:
        return self.periods[-1][1]

    def extend(self, position: int, until_ms: int) -> Hold:
        """Return a copy of the hold that also retains the changes after `position` until `until_ms`."""
        if self.periods and self.until_ms // PERIOD_MS >= until_ms // PERIOD_MS:
            return self._replace(periods=(*self.periods[:-1], (self.periods[-1][0], max(until_ms, self.until_ms))))
        return self._replace(periods=(*self.periods, (position, until_ms)))

    def has_expired_period(self, time_ms: int) -> bool:
        return time_ms >= self.periods[0][1]

    def trim(self, time_ms: int) -> Hold | None:
        """Return the hold without its expired periods, or None if all periods have expired."""
        periods = tuple([period for period in self.periods if time_ms < period[1]])
        return self._replace(periods=periods) if periods else None

    def encode(self) -> bytes:
        record: bytes = msgpack.packb(self)
        return record


def load_hold(engine: Engine, keys: GroupKeys) -> Hold | None:
    stored = engine.get(keys.meta_key(HOLD_META_NAME))
    return None if stored is None else Hold(*msgpack.unpackb(stored, use_list=False))
