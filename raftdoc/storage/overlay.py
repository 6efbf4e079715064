"""A snapshot overlaid with unwritten changes, which shows the state as it would be after them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from types import TracebackType
from typing import Self

from raftdoc.storage.engine import (
    EngineSnapshot,
    KeyChanges,
    KeyRanges,
    KeyValueBatch,
    RangesRead,
    group_into_batches,
    read_ranges_by_scans,
    skip_scan_by_scans,
)
from raftdoc.storage.keyspace import prefix_stop


class OverlaidSnapshot:
    """See EngineSnapshot. Closing it closes the underlying snapshot."""

    __slots__ = ("_changes", "_keys", "_snapshot", "is_provisional")

    def __init__(self, snapshot: EngineSnapshot, changes: KeyChanges, *, is_provisional: bool = True) -> None:
        self.is_provisional = is_provisional
        """False if the changes are certain to be stored."""
        self._snapshot = snapshot
        self._changes = changes
        self._keys = sorted(changes)

    def get(self, key: bytes) -> bytes | None:
        return self._changes[key] if key in self._changes else self._snapshot.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [*map(self.get, keys)] if self._changes else self._snapshot.get_many(keys)

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        below = self._snapshot.scan(start, stop, reverse=reverse)
        keys = self.changed_keys(start, stop)
        if not keys:
            return below
        return self._merge_scan(below, keys[::-1] if reverse else keys, reverse=reverse)

    def changed_keys(self, start: bytes, stop: bytes) -> list[bytes]:
        """Return the keys of a range that the changes write or delete, in order."""
        return self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, stop)]

    def batches(self, start: bytes, stop: bytes, bytes_min: int) -> Iterator[KeyValueBatch]:
        if not self.changed_keys(start, stop):
            return self._snapshot.batches(start, stop, bytes_min)
        return group_into_batches(self.scan(start, stop), bytes_min)

    def read_ranges(self, prefix: bytes, ranges: KeyRanges, count: int, reverse: bool) -> RangesRead:
        if self._keys and self.changed_keys(prefix, prefix_stop(prefix)):
            return read_ranges_by_scans(self, prefix, ranges, count, reverse)
        return self._snapshot.read_ranges(prefix, ranges, count, reverse)

    def skip_scan(
        self, start: bytes, stop: bytes, count: int, next_start: Callable[[bytes], bytes]
    ) -> list[tuple[bytes, bytes]]:
        if not self.changed_keys(start, stop):
            return self._snapshot.skip_scan(start, stop, count, next_start)
        return skip_scan_by_scans(self, start, stop, count, next_start)

    def keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        if not self.changed_keys(start, stop):
            return self._snapshot.keys(start, stop, count)
        return [key for key, _ in islice(self.scan(start, stop), count)]

    def _merge_scan(
        self, below: Iterator[tuple[bytes, bytes]], keys: list[bytes], *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Merge the underlying scan with the changes of these keys, in the order of the scan."""
        changes, position = self._changes, 0
        for pair in below:
            key = pair[0]
            while position < len(keys) and (keys[position] > key if reverse else keys[position] < key):
                value = changes[keys[position]]
                if value is not None:
                    yield keys[position], value
                position += 1
            if key not in changes:
                yield pair
        for key in keys[position:]:
            value = changes[key]
            if value is not None:
                yield key, value

    def pin(self) -> None:
        self._snapshot.pin()

    def close(self) -> None:
        self._snapshot.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class BorrowedSnapshot(OverlaidSnapshot):
    """A shared snapshot lent to one user. Closing it returns the underlying snapshot to its owner."""

    __slots__ = ("_give_back",)

    def __init__(self, snapshot: EngineSnapshot, give_back: Callable[[], None]) -> None:
        super().__init__(snapshot, {}, is_provisional=False)
        self._give_back: Callable[[], None] | None = give_back

    def close(self) -> None:
        # Safety: return the snapshot only once. After that, another user may have it.
        give_back, self._give_back = self._give_back, None
        if give_back is not None:
            give_back()
