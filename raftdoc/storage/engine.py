"""The storage interface of the state machines: an ordered map of bytes with atomic batches.

There are two implementations, `rocksdb` for nodes and `memory` for simulation and tests, and they share one conformance
suite (`tests/storage/test_engine_conformance.py`). Keys and values are bytes, ordered as by memcmp.

Durability: a write is durable only after a `flush` that began after it. After a crash, the engine holds a *prefix* of
the writes, which extends at least to the last finished flush. A batch is either present completely or not at all, and
never without the batches before it.

Threads: one thread calls `write`. Other threads may read, `flush` and `delete_range` concurrently with it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from types import TracebackType
from typing import Final, NamedTuple, Protocol, Self, TypeAlias

from raftdoc.limits import MIB
from raftdoc.storage.keyspace import prefix_stop
from raftdoc.storage.misses import MissDetector
from raftdoc.storage.shrunk_ranges import ShrunkRanges

KeyChanges: TypeAlias = dict[bytes, bytes | None]
"""The changes of one batch: each key's new value, or None to delete it. Also serves as the overlay during apply."""
KeyValueBatch: TypeAlias = tuple[list[bytes], list[bytes]]
"""Some keys in order, and their values."""
KeyRanges: TypeAlias = Sequence[tuple[bytes, bytes | None]]
"""(start, stop) pairs of keys, relative to a common prefix. A stop of None means the end of the prefix."""
RangesRead: TypeAlias = tuple[list[tuple[bytes, bytes]], int]

LARGE_VALUE_BYTES: Final = 2 * MIB


def select_large_values(changes: KeyChanges) -> KeyChanges:
    """Return the changes whose values are so large that each copy takes noticeable time. `seal` avoids one copy."""
    return {key: value for key, value in changes.items() if value is not None and len(value) >= LARGE_VALUE_BYTES}


class EngineBusy(Exception):
    """The engine is stalling writes until flushing catches up. Nothing was written, so retry the same batch later.

    This is not part of the tree in `raftdoc.errors`, because it never reaches a client. Apply waits and retries.
    """


class EngineSnapshot(Protocol):
    """A point-in-time view of the state, unaffected by later writes. It pins disk space until it is closed."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of the keys. In RocksDB this costs half as much as `get`, until the engine is written."""
        ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]: ...

    def read_ranges(self, prefix: bytes, ranges: KeyRanges, count: int, reverse: bool) -> RangesRead:
        """Return the first `count` key-value pairs in `ranges`, and how many ranges are known to be exhausted.

        `prefix` is prepended to each bound. There must be at least one range, and the ranges must be disjoint and in
        reading order. In RocksDB, this costs half as much as one scan per range.
        """
        ...

    def skip_scan(
        self, start: bytes, stop: bytes, count: int, next_start: Callable[[bytes], bytes]
    ) -> list[tuple[bytes, bytes]]:
        """Return up to `count` pairs in order. After each, continue at `next_start(key)`, which is above the key."""
        ...

    def keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        """Return up to `count` keys from the start of start <= key < stop.

        In RocksDB this costs half as much as a scan.
        """
        ...

    def batches(self, start: bytes, stop: bytes, bytes_min: int) -> Iterator[KeyValueBatch]:
        """Yield the range start <= key < stop in batches, for one long pass. Each has `bytes_min` bytes of values."""
        ...

    def pin(self) -> None:
        """Make a snapshot that was taken with `is_deferred` safe to use after later writes."""
        ...

    def close(self) -> None: ...

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...


def group_into_batches(pairs: Iterable[tuple[bytes, bytes]], bytes_min: int) -> Iterator[KeyValueBatch]:
    """Group the pairs of a scan into batches, as `EngineSnapshot.batches` returns them."""
    keys, values, bytes_left = [], [], bytes_min
    for key, value in pairs:
        keys.append(key)
        values.append(value)
        if (bytes_left := bytes_left - len(value)) <= 0:
            yield keys, values
            keys, values, bytes_left = [], [], bytes_min
    if keys:
        yield keys, values


def read_ranges_by_scans(
    snapshot: EngineSnapshot, prefix: bytes, ranges: KeyRanges, count: int, reverse: bool
) -> RangesRead:
    """Implement `EngineSnapshot.read_ranges` with one scan for each range."""
    found: list[tuple[bytes, bytes]] = []
    for number, (start, stop) in enumerate(ranges):
        scan = snapshot.scan(prefix + start, prefix_stop(prefix) if stop is None else prefix + stop, reverse=reverse)
        found += islice(scan, count - len(found))
        if len(found) == count:
            return found, number
    return found, len(ranges)


def skip_scan_by_scans(
    snapshot: EngineSnapshot, start: bytes, stop: bytes, count: int, next_start: Callable[[bytes], bytes]
) -> list[tuple[bytes, bytes]]:
    """Implement `EngineSnapshot.skip_scan` with one scan for each pair."""
    found: list[tuple[bytes, bytes]] = []
    while len(found) < count and (pair := next(snapshot.scan(start, stop), None)):
        found.append(pair)
        start = next_start(pair[0])
    return found


class EngineReads(Protocol):
    """The read-only part of Engine that commands need."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]: ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]: ...


class Engine(Protocol):
    """An ordered map of bytes. Every method may raise StateCorrupt, which stops the node."""

    freed_bytes: int
    """The approximate bytes of values deleted since the engine was opened. Writers update it, as only they know sizes.

    A scan still reads these values, until their deletions are flushed and compacted.
    """

    precomputed_key_count: int
    """The number of precomputed index entries from the Raft log that were written since the engine was opened.

    Callers update this count. Such keys are cheap to replay, so they count less towards the next flush.
    """

    shrunk_ranges: ShrunkRanges
    """Where documents were deleted. Writers update this too."""

    misses: MissDetector
    """Finds the keys whose reads would wait for a slow disk."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if there is none."""
        ...

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of the keys, in order. In RocksDB this costs less than calling `get` for each.

        It is the only read that lets other threads run while it waits for the disk.
        """
        ...

    def seal(self, changes: KeyChanges) -> KeyChanges:
        """Return the same changes in a form that `write` handles faster. They must not be modified afterwards.

        This does not touch the state, and may run in any thread.
        """
        ...

    def write(self, changes: KeyChanges) -> None:
        """Apply all changes atomically.

        Raises:
            EngineBusy: nothing was written; the same changes may be written later.
        """
        ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) for start <= key < stop in order, from the state at the moment of the call.

        Drop the iterator when done with it, because it pins data like a snapshot.
        """
        ...

    def snapshot(self, *, is_deferred: bool = False) -> EngineSnapshot:
        """Return a view of the state as it is now.

        `is_deferred` makes the snapshot cheaper, by postponing the work that isolates it from later writes. Only the
        writing thread may use this option, and it must close or `pin` the snapshot before its next write. Until it is
        pinned, such a snapshot may lose the keys that a `delete_range` deletes.
        """
        ...

    def delete_range(self, start: bytes, stop: bytes) -> None:
        """Delete the keys in start <= key < stop that exist at the time of the call, in small batches.

        This is not atomic. It takes about a second per million keys, so call it in a thread.
        """
        ...

    def flush(self) -> None:
        """Make everything durable that was written before the call. This blocks: call it in a thread.

        Raises:
            DiskFull: nothing was lost, but nothing new became durable. Call it again later.
        """
        ...

    def compact(self, ranges: Sequence[tuple[bytes, bytes]]) -> int:
        """Flush, then rewrite the files of some key ranges without their deleted and overwritten values.

        Return by how many bytes the files shrank. This blocks: call it in a thread. Raises like `flush`, also if
        only the rewrite fails.
        """
        ...

    def erase(self, ranges: Sequence[tuple[bytes, bytes]]) -> Iterator[bytes | None]:
        """Remove all traces of the deleted keys of some ranges from the table files, in steps.

        This waits for the snapshots and scans that can still read those files, so pause between the steps. Each step
        blocks: run it in a thread. Some steps yield the key from which another call can continue the current range.
        Raises like `compact`.
        """
        ...

    def is_full(self) -> bool:
        """Return whether the engine rejects all writes because a flush ran out of space. Takes a few microseconds."""
        ...

    def approximate_count(self, start: bytes, stop: bytes) -> int:
        """Return the approximate number of keys in the range. Up to `estimate.COUNT_EXACT_MAX` it is exact."""
        ...

    def unflushed_key_count(self) -> int:
        """Return the number of key writes since the last flush. A key that was written twice counts twice."""
        ...

    def unflushed_deletion_count(self) -> int:
        """Return how many of the key writes since the last flush were deletions."""
        ...

    def statistics(self) -> dict[str, int]:
        """Return gauges for /metrics, by names that include their unit."""
        ...

    def close(self) -> None:
        """Release all resources, with or without flushing. Iterators and snapshots must be dropped first."""
        ...


class UncachedKeys(NamedTuple):
    """Keys that should be prefetched before the event loop reads them. There is at least one."""

    engine: Engine
    keys: list[bytes]


def find_uncached(engine: Engine, keys: Sequence[bytes]) -> UncachedKeys | None:
    """Return the keys whose reads would wait for a slow disk, or None if there are none."""
    uncached = engine.misses.find_uncached(keys)
    return UncachedKeys(engine, uncached) if uncached else None
