"""The eviction queues for idempotency records. They are stored in the engine, oldest first.

    key      ticket, idempotency key: see `GroupKeys.ticketed_key`
    value    log time from which the record may be evicted (8 B); from version 2 on also the record's size (4 B);
             from version 5 on also its owner, if any (UTF-8)

Tickets increase, so new positions sort last. Only the first few positions are prefetched into memory.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys, KeyKind

READ_AHEAD_COUNT: Final = 256

_EXPIRES = Struct(">Q")
_EXPIRES_AND_SIZE = Struct(">QI")


class QueuePosition(NamedTuple):
    """A record's entry in an eviction queue."""

    key: bytes
    """The key in the engine."""
    expires_ms: int
    byte_count: int | None = None
    """The size charged for the record, or None if it was written in cluster version 1, which did not count sizes."""
    owner: str = ""

    @property
    def value(self) -> bytes:
        if self.byte_count is None:
            return _EXPIRES.pack(self.expires_ms)
        return _EXPIRES_AND_SIZE.pack(self.expires_ms, self.byte_count) + self.owner.encode()


class QueueSlice:
    """One slice's pending changes to a queue. They are discarded with the slice if the engine write fails."""

    __slots__ = ("added", "taken")

    def __init__(self) -> None:
        self.added: list[QueuePosition] = []
        self.taken = 0
        """How many positions were dequeued, oldest first: first those in the engine, then those in `added`."""


class EvictionQueue:
    def __init__(self, engine: Engine, keys: GroupKeys, kind: KeyKind) -> None:
        self._engine = engine
        self._keys = keys
        self._kind = kind
        # Invariant: these are the oldest positions in the engine, in their order.
        self._oldest: deque[QueuePosition] = deque()
        self._read_start, self._read_stop = keys.kind_range(kind)

    def build_position(
        self, ticket: int, key: str, expires_ms: int, byte_count: int | None, owner: str = ""
    ) -> QueuePosition:
        return QueuePosition(self._keys.ticketed_key(self._kind, ticket, key), expires_ms, byte_count, owner)

    def oldest(self, slice_: QueueSlice) -> QueuePosition:
        """Return the oldest position that the slice has not dequeued. The queue must not be empty."""
        taken, oldest = slice_.taken, self._oldest
        if taken == len(oldest):
            self._read_ahead()
        return oldest[taken] if taken < len(oldest) else slice_.added[taken - len(oldest)]

    def oldest_expires_ms(self) -> int:
        """Return when the oldest position expires. The queue must not be empty.

        Safety: this must not prefetch, because a worker thread may be prefetching concurrently for a slow entry.
        """
        if self._oldest:
            return self._oldest[0].expires_ms
        _, value = next(iter(self._engine.scan(self._read_start, self._read_stop)))
        return int(_EXPIRES.unpack_from(value)[0])

    def commit(self, slice_: QueueSlice) -> None:
        """Apply a slice's changes to the in-memory queue, after the engine has written the slice."""
        for _ in range(min(slice_.taken, len(self._oldest))):
            self._read_start = self._oldest.popleft().key + b"\x00"

    def _read_ahead(self) -> None:
        """Prefetch the positions after the last one in `_oldest`. Earlier ones are deleted, or will be."""
        start = self._oldest[-1].key + b"\x00" if self._oldest else self._read_start
        for key, value in islice(self._engine.scan(start, self._read_stop), READ_AHEAD_COUNT):
            if len(value) == _EXPIRES.size:
                self._oldest.append(QueuePosition(key, *_EXPIRES.unpack(value)))
            else:
                expires_ms, byte_count = _EXPIRES_AND_SIZE.unpack_from(value)
                self._oldest.append(
                    QueuePosition(key, expires_ms, byte_count, value[_EXPIRES_AND_SIZE.size :].decode())
                )
