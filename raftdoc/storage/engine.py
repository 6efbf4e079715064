"""The interface between state machines and the store of their bytes: an ordered map with atomic batches.

Two implementations, one conformance suite (`tests/storage/test_engine_conformance.py`): `rocksdb`
for nodes, `memory` for simulation and tests. Keys and values are bytes; order is that of memcmp.

Durability: a write is durable after the next `flush` that began after it, and not before. After a
crash the engine holds a *prefix* of the writes, in their order, at least up to the last finished
flush: a batch is there whole or not at all, and never without the batches before it.

Threads: everything but `flush` and `delete_range` is called by one thread; these two may run beside it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from types import TracebackType
from typing import Final, Protocol, Self, TypeAlias

from raftdoc.limits import MIB

Changes: TypeAlias = dict[bytes, bytes | None]
"""What one batch does: key to its new value, None deletes. Also serves as the overlay of what is being applied."""
Batch: TypeAlias = tuple[list[bytes], list[bytes]]
"""Some keys in their order, and their values."""

LARGE_VALUE_BYTES: Final = 2 * MIB


def is_large(value: bytes | None) -> bool:
    """Return whether a value is so long that each copy of it takes noticeable time. `seal` avoids one copy."""
    return value is not None and len(value) >= LARGE_VALUE_BYTES


class EngineBusy(Exception):
    """The engine is behind with flushing and wrote nothing of the batch: write the same batch again later.

    Not an error of the tree in `raftdoc.errors`: it never reaches a caller, apply waits and tries again.
    """


class EngineSnapshot(Protocol):
    """The state at one moment, whatever is written afterwards. Pins disk space until closed."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]: ...

    def keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        """Return the first keys of start <= key < stop, at most `count`: for RocksDB half the work of a scan."""
        ...

    def batches(self, start: bytes, stop: bytes, bytes_min: int) -> Iterator[Batch]:
        """Yield all of start <= key < stop, for one long pass. A batch ends when its values have `bytes_min` bytes."""
        ...

    def close(self) -> None: ...

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...


def batches_of(pairs: Iterable[tuple[bytes, bytes]], bytes_min: int) -> Iterator[Batch]:
    """Yield the `EngineSnapshot.batches` of a scan."""
    keys, values, bytes_left = [], [], bytes_min
    for key, value in pairs:
        keys.append(key)
        values.append(value)
        if (bytes_left := bytes_left - len(value)) <= 0:
            yield keys, values
            keys, values, bytes_left = [], [], bytes_min
    if keys:
        yield keys, values


class EngineReads(Protocol):
    """The part of an engine that commands need: see Engine."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]: ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]: ...


class Engine(Protocol):
    """An ordered map of bytes. Every method may raise StateCorrupt, which stops the node."""

    freed_bytes: int
    """About how many bytes of values were deleted since it was opened. Writers add to it: only they know the sizes.

    A scan still reads these values, until their deletions are flushed and compacted."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of key, None if there is none."""
        ...

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, in their order: for RocksDB half the work of as many `get`."""
        ...

    def seal(self, changes: Changes) -> Changes:
        """Return the same changes, which `write` takes in less time. They must not be changed any more.

        This does not touch the state, and may run in any thread.
        """
        ...

    def write(self, changes: Changes) -> None:
        """Apply all changes at once, or none.

        Raises:
            EngineBusy: nothing was written; the same changes may be written later.
        """
        ...

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of start <= key < stop in order, as the state was at the moment of the call.

        Drop the iterator when done with it: like a snapshot, it pins what it sees.
        """
        ...

    def snapshot(self) -> EngineSnapshot:
        """Return a view of the state as it is now."""
        ...

    def delete_range(self, start: bytes, stop: bytes) -> None:
        """Delete the keys of start <= key < stop that are there at the call, in small batches.

        Not atomic as a whole. Takes about a second per million keys: call it in a thread.
        """
        ...

    def flush(self) -> None:
        """Make everything durable that was written before the call. This blocks: call it in a thread.

        Raises:
            DiskFull: nothing is lost and nothing more is durable; call it again later.
        """
        ...

    def is_full(self) -> bool:
        """Return whether it refuses all writes now because a flush found no space. Takes some microseconds."""
        ...

    def approximate_count(self, start: bytes, stop: bytes) -> int:
        """Return the approximate number of keys in the range. Up to `estimate.COUNT_EXACT_MAX` it is exact."""
        ...

    def unflushed_key_count(self) -> int:
        """Return how many keys were written since the last flush: one that was written again counts again."""
        ...

    def unflushed_deletion_count(self) -> int:
        """Return how many of these writes were deletions."""
        ...

    def statistics(self) -> dict[str, int]:
        """Return gauges for /metrics, by name with unit."""
        ...

    def close(self) -> None:
        """Release everything; whether that flushes is open. Iterators and snapshots are to be dropped before."""
        ...
