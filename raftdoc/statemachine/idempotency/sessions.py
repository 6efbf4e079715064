"""Session records, which keep the space for drivers' retries proportional to the sessions instead of the writes.

The key of a driver's write is `m:<session>:<transaction number>`, with a suffix for each statement or chunk after the
first. A driver retries only its session's latest write. For earlier numbers it is enough to know that they were used,
so that a delayed copy of a command is not applied again.

So the keys that differ only in their number share a *session record*, which each write overwrites. It holds a bitmap
of the used numbers, the result of the highest one, and a few small results before that. A bitmap is needed because a
group sees only some of a session's numbers, in any order. To bound the bitmap, each NUMBERS_PER_RECORD consecutive
numbers have their own session record. It is stored, evicted and archived like an idempotency record.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgpack

SESSION_PREFIX: Final = "m:"
"""The prefix of the keys of driver sessions. They expire much sooner than other keys, so they have their own queue.

Safety: the queue is chosen by the key, not by the retention time, so that all records of one request are in the same
queue.
"""
SESSION_RECORD_SUFFIX: Final = "\x1f#"
"""Ends the name of a session record. Neither a caller's key nor a derived key ends like this."""
SESSION_RETENTION_MS_MAX: Final = 30 * 60 * 1000
"""A key that is retained for longer is not a driver's, even if it has that form, and gets its own record."""
NUMBERS_PER_RECORD: Final = 1024
"""Every write stores the bitmap again. With this many bits, it is no larger than the rest of a typical record."""
RESULTS_MAX: Final = 4
EARLIER_RESULT_BYTES_MAX: Final = 256
"""Results up to this size, such as counts and errors, stay until RESULTS_MAX later ones exist. An application that runs
a few operations of one session concurrently can then still retry each of them.
"""
QUEUED_BYTES: Final = 512
"""The size that an eviction queue charges for a session record, whose real size changes while it is queued."""

_SESSION_KEY: Final = re.compile(rf"({SESSION_PREFIX}[0-9a-f]{{32}}):(0|[1-9][0-9]*)([:/\x1f].*|)")


class SessionSlot(NamedTuple):
    """The place of a key in a session record."""

    name: str
    """The name of the session record, which takes the place of an idempotency key in the engine and the queues."""
    bit: int


class SessionRecord(NamedTuple):
    results: tuple[bytes, ...]
    """The encoded idempotency records of the highest used numbers, in descending order. A discarded one is empty."""
    expires_ms: int
    """The latest expiry of the used numbers. It is the second stored field, as in an idempotency record."""
    used: bytes
    """The bitmap of the used numbers, big-endian."""
    owner: str
    answer: tuple[int, str] | None
    """The ticket and the key under which the document of the first result is stored separately, if it is."""

    @property
    def excess_bytes(self) -> int:
        """The size that QUEUED_BYTES does not cover. It counts towards the limit of the retained custom keys."""
        return sum(map(len, self.results)) // QUEUED_BYTES * QUEUED_BYTES


def find_session_slot(key: str) -> SessionSlot | None:
    """Return the place of a key in its session record, or None if the key is not a driver's."""
    match = _SESSION_KEY.fullmatch(key)
    if match is None:
        return None
    session, number, suffix = match.groups()
    block, bit = divmod(int(number), NUMBERS_PER_RECORD)
    return SessionSlot(f"{session}:{block}{suffix}{SESSION_RECORD_SUFFIX}", bit)


def decode_session_record(value: bytes) -> SessionRecord:
    return SessionRecord(*msgpack.unpackb(value, use_list=False))
