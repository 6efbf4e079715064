"""Time zones: conversion between UTC and local time.

Both are represented as milliseconds since 1970, so `calendar` works on either. Expressions are never evaluated at apply
time (`filters.portable`), so they may depend on the node's time zone database.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from typing import Final

from raftdoc.locales.time_zones import find_time_zone
from raftdoc.query.expressions.calendar import MS_PER_DAY, MS_PER_HOUR, MS_PER_MINUTE, MS_PER_SECOND, days_from_civil
from raftdoc.query.values.literals import wrong_value_error

UNKNOWN_ZONE: Final = 40485

_OFFSET: Final = re.compile(r"([+-])(\d\d)(?::?(\d\d))?", re.ASCII)
_NAMES_OF_UTC: Final = frozenset({"UTC", "GMT", "Z", "Etc/UTC", "Etc/GMT", "Zulu", "Etc/Zulu", "Universal", "UCT"})
_EPOCH: Final = datetime(1970, 1, 1)
_MILLISECOND: Final = timedelta(milliseconds=1)
_TABLE_START_MS: Final = days_from_civil(1000, 1, 1) * MS_PER_DAY
"""No zone changes its offset before this moment."""
_REPEAT_START_MS: Final = days_from_civil(9000, 1, 1) * MS_PER_DAY
_GREGORIAN_CYCLE_MS: Final = 146_097 * MS_PER_DAY
"""The calendar repeats after 400 years, with its weekdays, and so do the rules of daylight saving time."""


@dataclass(frozen=True, slots=True)
class Zone:
    """A fixed offset from UTC, or the table of a named zone."""

    fixed_ms: int = 0
    table: tzinfo | None = None

    def offset_ms_at(self, ms: int) -> int:
        """Return the zone's UTC offset at an instant."""
        if self.table is None:
            return self.fixed_ms
        return _offset_ms(datetime.fromtimestamp(_map_into_datetime_range(ms) // MS_PER_SECOND, self.table))

    def local_ms(self, ms: int) -> int:
        """Convert an instant to local time."""
        return ms + self.offset_ms_at(ms)

    def utc_ms(self, local_ms: int) -> int:
        """Convert a local time to an instant.

        A skipped or repeated local time has two interpretations, using the offset before or after the transition. As in
        MongoDB, the later instant is chosen: a skipped 02:30 becomes 03:30, and a repeated time means its second
        occurrence.
        """
        if self.table is None:
            return local_ms - self.fixed_ms
        clock = (_EPOCH + _map_into_datetime_range(local_ms) * _MILLISECOND).replace(tzinfo=self.table)
        return local_ms - min(_offset_ms(clock), _offset_ms(clock.replace(fold=1)))


UTC: Final = Zone()


def parse_zone(text: str, pointer: str) -> Zone:
    """Return the zone for a name such as `Europe/Berlin`, or for an offset: `+05:30`, `+0530`, `+05`.

    Raises:
        InvalidQuery: there is no such zone.
    """
    if text in _NAMES_OF_UTC:
        return UTC
    if match := _OFFSET.fullmatch(text):
        offset_ms = int(match[2]) * MS_PER_HOUR + int(match[3] or 0) * MS_PER_MINUTE
        return Zone(-offset_ms if match[1] == "-" else offset_ms)
    table = find_time_zone(text)
    if table is None:
        raise wrong_value_error(
            "timezone", "a name such as Europe/Berlin or an offset such as +05:30", text, pointer, UNKNOWN_ZONE
        )
    return Zone(table=table)


def _map_into_datetime_range(ms: int) -> int:
    """Return a time that has the same offset in every zone, and that `datetime` can represent."""
    if ms > _REPEAT_START_MS:
        return _REPEAT_START_MS + (ms - _REPEAT_START_MS) % _GREGORIAN_CYCLE_MS
    return max(ms, _TABLE_START_MS)


def _offset_ms(clock: datetime) -> int:
    offset = clock.utcoffset()
    assert offset is not None, clock
    return offset // _MILLISECOND
