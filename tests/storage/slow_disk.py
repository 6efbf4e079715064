"""An engine in memory that behaves as if its keys were on a slow disk until they have been read."""

from __future__ import annotations

import threading

from raftdoc.limits import NS_PER_MS
from raftdoc.storage.engine import KeyChanges
from raftdoc.storage.memory import MemoryEngine, MemorySnapshot
from raftdoc.storage.misses import MissDetector


class SlowDiskEngine(MemoryEngine):
    """Its clock advances only while the event loop waits for the disk."""

    def __init__(self) -> None:
        super().__init__()
        self.uncached: set[bytes] = set()
        self.loop_wait_count = self.thread_wait_count = 0
        self.misses = MissDetector(self.uncached.__contains__, self.get, lambda: self._now_ns)
        self._now_ns = 0

    def evict_all(self) -> None:
        self.uncached.update(key for key, _ in self.scan(b"", b"\xff" * 32))
        self._now_ns += 1000 * NS_PER_MS
        self.loop_wait_count = self.thread_wait_count = 0

    def load(self, key: bytes) -> None:
        if key not in self.uncached:
            return
        if threading.current_thread() is threading.main_thread():
            self.loop_wait_count += 1
            self._now_ns += NS_PER_MS
        else:
            self.thread_wait_count += 1
        self.uncached.discard(key)

    def get(self, key: bytes) -> bytes | None:
        self.load(key)
        return super().get(key)

    def write(self, changes: KeyChanges) -> None:
        super().write(changes)
        self.uncached.difference_update(changes)

    def snapshot(self, *, is_deferred: bool = False) -> MemorySnapshot:
        snapshot, engine = super().snapshot(), self

        class SlowSnapshot(MemorySnapshot):
            def get(self, key: bytes) -> bytes | None:
                engine.load(key)
                return super().get(key)

        return SlowSnapshot(snapshot._view)
