"""Decides which reads would wait for a slow disk, so that the caller can prefetch them in a thread.

A miss in the block cache takes some 20 us if the operating system has the block in its page cache, and from 100 us to
many milliseconds if it must read the disk. Handing a read to a thread costs about 200 us, and probing the cache for a
key doubles the cost of a hit. So neither is done until misses turn out to be slow. To find out, a miss is occasionally
read inline and timed. A thread cannot do this, because its time would include the wait for the GIL.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftdoc.limits import NS_PER_MS, NS_PER_S, NS_PER_US

SLOW_READ_NS: Final = 150 * NS_PER_US
"""A longer read blocks the event loop for about as long as the hand-over to a thread would."""
SAMPLE_INTERVAL_NS: Final = 10 * NS_PER_MS
CACHED_SAMPLE_INTERVAL_NS: Final = 100 * NS_PER_MS
"""The time to the next sample while the disk is fast: after a miss, and after a sample without one."""
SAMPLED_KEYS_MAX: Final = 4
"""While the disk is fast, only this many keys are probed for each sample."""
BLOCKED_SHARE_DIVISOR: Final = 64
"""On a slow disk, the timed reads block the event loop for at most one part in this many."""
SLOW_READ_SCORE: Final = 4
SCORE_MAX: Final = 16
"""A slow sample adds SLOW_READ_SCORE to the score, and a fast one subtracts 1. The disk is slow while the score exceeds
that of one slow sample, which may only show that the process was preempted. It stays slow if a fifth of the misses are.
"""
IDLE_RESET_NS: Final = 2 * NS_PER_S
"""After this long without a miss, the working set evidently fits into the cache, and probing stops."""


class MissDetector:
    """Any thread may call it. A race only costs an extra sample."""

    def __init__(
        self, needs_disk: Callable[[bytes], bool], read: Callable[[bytes], object], now_ns: Callable[[], int]
    ) -> None:
        """`needs_disk` probes the caches for a key, without any I/O."""
        self._needs_disk = needs_disk
        self._read = read
        self._now_ns = now_ns
        self._score = 0
        self._sample_due_ns = 0
        self._last_miss_ns = 0

    @property
    def is_disk_slow(self) -> bool:
        return self._score > SLOW_READ_SCORE

    def should_probe(self) -> bool:
        """Return False if `find_uncached` would return nothing for any keys, so the caller need not build them."""
        return self._score > SLOW_READ_SCORE or self._now_ns() >= self._sample_due_ns

    def find_uncached(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys that should be prefetched before the event loop reads them."""
        now_ns = self._now_ns()
        if self._score <= SLOW_READ_SCORE:
            if now_ns < self._sample_due_ns or not keys:
                return []
            self._sample_due_ns = now_ns + CACHED_SAMPLE_INTERVAL_NS
            for key in filter(self._needs_disk, keys[:SAMPLED_KEYS_MAX]):
                if not self._time_read(key) or self.is_disk_slow:
                    break
            if not self.is_disk_slow:
                return []
        uncached = [*filter(self._needs_disk, keys[:SAMPLED_KEYS_MAX])]
        # If the first keys all miss, so do most of the others, and to prefetch a cached key costs no more than a probe.
        others = keys[SAMPLED_KEYS_MAX:]
        uncached += others if len(uncached) == SAMPLED_KEYS_MAX else filter(self._needs_disk, others)
        if uncached:
            self._last_miss_ns = now_ns
            if now_ns >= self._sample_due_ns:
                self._time_read(uncached.pop(0))
        elif now_ns - self._last_miss_ns > IDLE_RESET_NS:
            self._score = 0
        return uncached

    def _time_read(self, key: bytes) -> bool:
        """Read an uncached key, update the score, and return whether the read was slow."""
        started_ns = self._now_ns()
        self._read(key)
        self._last_miss_ns = now_ns = self._now_ns()
        is_slow = now_ns - started_ns >= SLOW_READ_NS
        self._score = min(SCORE_MAX, self._score + SLOW_READ_SCORE) if is_slow else max(0, self._score - 1)
        if self.is_disk_slow:
            self._sample_due_ns = now_ns + BLOCKED_SHARE_DIVISOR * (now_ns - started_ns)
        else:
            # Confirm a slow sample with the next miss.
            self._sample_due_ns = now_ns if is_slow else now_ns + SAMPLE_INTERVAL_NS
        return is_slow
