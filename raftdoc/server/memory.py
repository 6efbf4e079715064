"""Sizes the memory limit and the block cache for the machine, and returns memory to the system after large requests.

A 64 MiB bulk is in memory several times over: as lines, as documents, and as frames for each peer. Two things retain
that memory afterwards. The allocator keeps the gaps between live objects. And the tracebacks of errors keep the request
in a reference cycle until the interpreter has allocated enough objects to run the cycle collector. A leader was
observed to retain about 300 MiB after three bulks, and 61 MiB more for each rejected one.
"""

from __future__ import annotations

import asyncio
import gc
from dataclasses import replace
from time import monotonic_ns, process_time_ns
from typing import Final

from raftdoc.limits import BLOCK_CACHE_BYTES, HTTP_CONNECTIONS_MAX, KIB, MIB
from raftdoc.platform.current import system
from raftdoc.server.settings import Settings
from raftdoc.transport.descriptors import count_client_descriptors

POLL_INTERVAL_S: Final = 1.0
IDLE_RELEASE_GROWTH_BYTES: Final = 32 * MIB
"""After growing by this much, the node releases memory as soon as it is idle."""
BUSY_RELEASE_GROWTH_BYTES: Final = 8 * IDLE_RELEASE_GROWTH_BYTES
"""After growing by this much, the node releases memory even if it is busy."""
FULL_GC_GROWTH_BYTES: Final = 4 * BUSY_RELEASE_GROWTH_BYTES
"""After growing by this much, even a busy node collects the oldest generation.

That blocks everything, for about 0.3 s if a query holds 64 MiB of documents.
"""
BUSY_CPU_FRACTION: Final = 0.1
"""A node that uses less than this fraction of one CPU counts as idle."""
DEFAULT_GC_GENERATION: Final = 1
"""The oldest generation that is normally collected. Older objects are nearly always permanent."""
OLDEST_GC_GENERATION: Final = 2
MEMORY_BYTES_PER_CONNECTION: Final = 256 * KIB
"""A connection takes a few KiB while it is idle, but over 100 KiB with TLS and full buffers."""
BLOCK_CACHE_DIVISOR: Final = 8
"""The block cache gets this part of the memory. The system's page cache makes better use of the rest, because it holds
the tables compressed. This also leaves enough for several nodes on one machine.
"""


def default_memory_limit() -> int:
    """Return 90% of the memory available to the process."""
    return system.usable_memory_bytes() * 9 // 10


def with_memory_defaults(settings: Settings) -> Settings:
    """Return the settings with a value for each size that follows the machine's or the container's memory."""
    limit = default_memory_limit() if settings.memory_bytes_max is None else settings.memory_bytes_max
    cache_bytes = settings.block_cache_bytes or default_block_cache_bytes(limit or default_memory_limit())
    connection_count = settings.http_connections_max or default_connections_max(limit or default_memory_limit())
    return replace(
        settings, memory_bytes_max=limit, block_cache_bytes=cache_bytes, http_connections_max=connection_count
    )


def default_connections_max(memory_bytes: int) -> int:
    """Return how many connections each client port accepts."""
    count = max(HTTP_CONNECTIONS_MAX, memory_bytes // MEMORY_BYTES_PER_CONNECTION)
    return min(count, count_client_descriptors() or count)


def default_block_cache_bytes(memory_bytes: int) -> int:
    """Return the capacity of the block cache. The cache takes memory only as data is read."""
    return max(memory_bytes // BLOCK_CACHE_DIVISOR, min(BLOCK_CACHE_BYTES, memory_bytes // 4), MIB)


class MemoryMonitor:
    """Checks memory usage once a second, and releases memory after growth."""

    def __init__(self) -> None:
        self._kept_bytes = self._cleaned_bytes = system.resident_bytes()
        self._is_due = False
        """True if memory has grown and has not been released since."""
        self._looked_ns, self._used_ns = monotonic_ns(), process_time_ns()

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._check_usage()

    def _check_usage(self) -> None:
        now_ns, used_ns = monotonic_ns(), process_time_ns()
        is_busy = used_ns - self._used_ns > (now_ns - self._looked_ns) * BUSY_CPU_FRACTION
        self._looked_ns, self._used_ns = now_ns, used_ns
        resident = system.resident_bytes()
        self._kept_bytes = min(self._kept_bytes, resident)
        grown_bytes = resident - self._kept_bytes
        self._is_due |= grown_bytes >= IDLE_RELEASE_GROWTH_BYTES
        if (self._is_due and not is_busy) or grown_bytes >= BUSY_RELEASE_GROWTH_BYTES:
            self.release_memory(is_busy=is_busy)
            self._is_due = is_busy

    def release_memory(self, *, is_busy: bool = False) -> None:
        """Return unused memory to the system. This takes a few milliseconds for a few hundred MiB."""
        resident = self._collect_and_trim(DEFAULT_GC_GENERATION)
        if resident - self._cleaned_bytes >= (FULL_GC_GROWTH_BYTES if is_busy else BUSY_RELEASE_GROWTH_BYTES):
            # The reference cycles of long requests have been promoted to the oldest generation.
            self._cleaned_bytes = resident = self._collect_and_trim(OLDEST_GC_GENERATION)
        self._cleaned_bytes = min(self._cleaned_bytes, resident)
        self._kept_bytes = resident

    def _collect_and_trim(self, generation: int) -> int:
        gc.collect(generation)
        system.release_free_memory()
        return system.resident_bytes()
