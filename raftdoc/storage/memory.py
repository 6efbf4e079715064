"""An in-memory Engine for simulation and tests: a sorted list of keys and a dict.

A snapshot shares that pair, and the first write after it makes a copy (copy-on-write). `crash` reverts the state to a
prefix of the writes that extends at least to the last flush, like RocksDB without its WAL.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from random import Random
from types import TracebackType
from typing import Self

from raftdoc.storage.engine import (
    EngineBusy,
    KeyChanges,
    KeyRanges,
    KeyValueBatch,
    RangesRead,
    group_into_batches,
    read_ranges_by_scans,
    skip_scan_by_scans,
)
from raftdoc.storage.misses import MissDetector
from raftdoc.storage.shrunk_ranges import ShrunkRanges

DELETE_BATCH_KEYS = 1000


class _SortedMap:
    """Sorted keys and their values. `shared` is True if a snapshot also holds this view."""

    __slots__ = ("keys", "shared", "values")

    def __init__(self, keys: list[bytes], values: dict[bytes, bytes]) -> None:
        self.keys = keys
        self.values = values
        self.shared = False

    def copy(self) -> _SortedMap:
        return _SortedMap(self.keys.copy(), self.values.copy())

    def apply(self, changes: KeyChanges) -> None:
        added = []
        for key, value in changes.items():
            if value is not None:
                if key not in self.values:
                    added.append(key)
                self.values[key] = value
            elif self.values.pop(key, None) is not None:
                del self.keys[bisect_left(self.keys, key)]
        # Each insertion shifts the rest of the list, so insert runs of adjacent keys together.
        added.sort()
        while added:
            position = bisect_left(self.keys, added[-1])
            first = bisect_left(added, self.keys[position - 1]) if position else 0
            self.keys[position:position] = added[first:]
            del added[first:]

    def scan(self, start: bytes, stop: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, stop)]
        if reverse:
            keys.reverse()
        values = self.values
        return iter([(key, values[key]) for key in keys])


class MemorySnapshot:
    """See EngineSnapshot."""

    def __init__(self, view: _SortedMap) -> None:
        self._view = view

    def get(self, key: bytes) -> bytes | None:
        return self._view.values.get(key)

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, stop, reverse)

    def batches(self, start: bytes, stop: bytes, bytes_min: int) -> Iterator[KeyValueBatch]:
        return group_into_batches(self.scan(start, stop), bytes_min)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def read_ranges(self, prefix: bytes, ranges: KeyRanges, count: int, reverse: bool) -> RangesRead:
        return read_ranges_by_scans(self, prefix, ranges, count, reverse)

    def skip_scan(
        self, start: bytes, stop: bytes, count: int, next_start: Callable[[bytes], bytes]
    ) -> list[tuple[bytes, bytes]]:
        return skip_scan_by_scans(self, start, stop, count, next_start)

    def keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        keys = self._view.keys
        first = bisect_left(keys, start)
        return keys[first : min(first + count, bisect_left(keys, stop))]

    def pin(self) -> None:
        """Do nothing, because this engine defers no work."""

    def close(self) -> None:
        self._view = _SortedMap([], {})

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class MemoryEngine:
    """See Engine. The next `busy_writes` writes raise EngineBusy, which simulates a write stall."""

    def __init__(self) -> None:
        self.busy_writes = 0
        self.freed_bytes = self.precomputed_key_count = 0
        self.shrunk_ranges = ShrunkRanges()
        self._view = _SortedMap([], {})
        self._flushed = _SortedMap([], {})
        # Invariant: applying these to _flushed in order gives _view.
        self._unflushed: list[KeyChanges] = []
        self._unflushed_key_count = 0
        self._unflushed_deletion_count = 0
        self.misses = MissDetector(lambda _key: False, self.get, lambda: 0)

    def get(self, key: bytes) -> bytes | None:
        return self._view.values.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def seal(self, changes: KeyChanges) -> KeyChanges:
        return changes

    def write(self, changes: KeyChanges) -> None:
        if self.busy_writes > 0:
            self.busy_writes -= 1
            raise EngineBusy("refused by the test")
        changes = changes.copy()
        self._apply_changes(changes)

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, stop, reverse)

    def snapshot(self, *, is_deferred: bool = False) -> MemorySnapshot:
        self._view.shared = True
        return MemorySnapshot(self._view)

    def delete_range(self, start: bytes, stop: bytes) -> None:
        doomed = [key for key, _ in self.scan(start, stop)]
        for position in range(0, len(doomed), DELETE_BATCH_KEYS):
            changes: KeyChanges = dict.fromkeys(doomed[position : position + DELETE_BATCH_KEYS])
            self._apply_changes(changes)

    def _apply_changes(self, changes: KeyChanges) -> None:
        self._unshare_view().apply(changes)
        self._unflushed.append(changes)
        self._unflushed_key_count += len(changes)
        self._unflushed_deletion_count += _deletion_count(changes)

    def flush(self) -> None:
        # Writes may run concurrently, as with RocksDB. Those that come after this call stay unflushed.
        count = len(self._unflushed)
        for changes in self._unflushed[:count]:
            self._flushed.apply(changes)
            self._unflushed_key_count -= len(changes)
            self._unflushed_deletion_count -= _deletion_count(changes)
        del self._unflushed[:count]

    def crash(self, random: Random) -> None:
        """Lose a random suffix of the writes since the last flush.

        The remaining writes count as having reached the disk.
        """
        del self._unflushed[random.randint(0, len(self._unflushed)) :]
        self.flush()
        self._view = self._flushed.copy()
        self._unflushed_key_count = self._unflushed_deletion_count = 0

    def compact(self, ranges: Sequence[tuple[bytes, bytes]]) -> int:
        """Only flush, because this engine retains no deleted values."""
        self.flush()
        return 0

    def erase(self, ranges: Sequence[tuple[bytes, bytes]]) -> Iterator[bytes | None]:
        self.flush()
        yield None

    def is_full(self) -> bool:
        return False

    def approximate_count(self, start: bytes, stop: bytes) -> int:
        return max(0, bisect_left(self._view.keys, stop) - bisect_left(self._view.keys, start))

    def unflushed_key_count(self) -> int:
        return self._unflushed_key_count

    def unflushed_deletion_count(self) -> int:
        return self._unflushed_deletion_count

    def statistics(self) -> dict[str, int]:
        return {"key_count": len(self._view.keys), "unflushed_batch_count": len(self._unflushed)}

    def close(self) -> None:
        """Do nothing. The state is kept for the object's next user, as files are for a restarted process."""

    def _unshare_view(self) -> _SortedMap:
        if self._view.shared:
            self._view = self._view.copy()
        return self._view


def _deletion_count(changes: KeyChanges) -> int:
    return [*changes.values()].count(None)
