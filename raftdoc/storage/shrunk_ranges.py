"""Tracks the key ranges that have lost much of their data, so that their disk space can be returned.

RocksDB compacts a file that has many tombstones, but does not know how many bytes they delete. The tombstones of a few
large documents would wait for further writes, which a quiet node does not get. Only the writers know the sizes.
"""

from __future__ import annotations

from typing import Final

from raftdoc.limits import MIB
from raftdoc.storage.keyspace import prefix_stop

FREED_BYTES_MIN: Final = MIB
COPIED_PER_FREED_MAX: Final = 4
"""A compaction copies what remains in its range. This bounds the write amplification."""
RANGE_BYTES_MAX: Final = 256 * MIB
"""A node that stops has to wait for a compaction, so larger ranges are left to RocksDB."""
TRACKED_RANGES_MAX: Final = 10_000


class ShrunkRanges:
    def __init__(self) -> None:
        self._freed_bytes: dict[bytes, int] = {}
        self.due: dict[bytes, int] = {}
        """The freed bytes of the ranges that are worth compacting, by prefix. They move here from `_freed_bytes`."""

    def record(self, prefix: bytes, *, freed_bytes: int, remaining_bytes: int) -> None:
        """Record that the range of a prefix has lost values. Their deletion may still be in progress."""
        total = freed_bytes + self._freed_bytes.pop(prefix, 0) + self.due.pop(prefix, 0)
        is_worthwhile = total >= FREED_BYTES_MIN and remaining_bytes <= total * COPIED_PER_FREED_MAX
        ranges = self.due if is_worthwhile and freed_bytes + remaining_bytes <= RANGE_BYTES_MAX else self._freed_bytes
        if len(ranges) >= TRACKED_RANGES_MAX:
            ranges.clear()
        ranges[prefix] = total

    def take_due(self) -> list[tuple[bytes, bytes]]:
        """Remove the ranges that are worth compacting, and return the (start, stop) of each."""
        due, self.due = self.due, {}
        return [(prefix, prefix_stop(prefix)) for prefix in sorted(due)]
