"""The operation time of a log entry: one number that encodes both a time and a position in the group's log.

    seconds << 32 | milliseconds << 21 | slot << 2           as a BSON Timestamp: the seconds, and the increment

The seconds and milliseconds are the log time. The slot is the entry's index modulo SLOT_COUNT, so the operation time
increases with every entry of a group. When the slot wraps around to 0, apply advances the log time by a millisecond.
Each group starts at a different slot, so an operation time almost never matches an entry of another group. Times from
different groups are comparable only by their milliseconds, and only as far as their leaders' clocks agree.

The two lowest bits are unused, because clients add 1 to a time to mean "after that write", and the result must still be
before the next entry.
"""

from __future__ import annotations

from typing import Final

SLOT_COUNT: Final = 1 << 19
GROUP_STRIDE: Final = 40_503
_SPARE_BITS: Final = 2
_MS_SHIFT: Final = 21
_SECONDS_SHIFT: Final = 32


def slot_of(group: int, index: int) -> int:
    return (index + group * GROUP_STRIDE) % SLOT_COUNT


def operation_time(group: int, index: int, time_ms: int) -> int:
    """Return the operation time of an entry that has this log time."""
    return first_operation_time_at(time_ms) | slot_of(group, index) << _SPARE_BITS


def first_operation_time_at(time_ms: int) -> int:
    """Return the lowest operation time of a millisecond."""
    seconds, ms = divmod(time_ms, 1000)
    return seconds << _SECONDS_SHIFT | ms << _MS_SHIFT


def last_operation_time_at(time_ms: int) -> int:
    return first_operation_time_at(time_ms + 1) - 1


def operation_time_to_ms(time: int) -> int:
    """Return the millisecond of an operation time. A client may have constructed it with any increment."""
    seconds, increment = divmod(time, 1 << _SECONDS_SHIFT)
    return seconds * 1000 + min(increment >> _MS_SHIFT, 999)


def matches_entry_time(time: int, entry_time: int) -> bool:
    """Return whether `time` equals an entry's operation time, ignoring the two spare low bits."""
    return time >> _SPARE_BITS == entry_time >> _SPARE_BITS
