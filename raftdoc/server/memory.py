"""Measures the memory of the process, and returns it to the system after requests that needed much of it.

A bulk of 64 MiB is in memory several times over, as lines, as documents, as frames for each peer. Two things keep that
afterwards: the allocator, in the gaps between what lives on, and errors whose tracebacks hold the request in a
reference cycle, until the interpreter has made enough objects to collect cycles. A leader was seen to keep some 300 MiB
after three bulks, and 61 more for each that was refused.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
from collections.abc import Iterator
from pathlib import Path
from time import monotonic_ns, process_time_ns
from typing import Final

from raftdoc.limits import MIB

INTERVAL_S: Final = 1.0
GROWN_BYTES: Final = 32 * MIB
"""After growing by this much, the node gives memory back as soon as it has little to do."""
GROWN_MUCH_BYTES: Final = 8 * GROWN_BYTES
"""After growing by this much, it does so even if it is busy."""
GROWN_BUSY_BYTES: Final = 4 * GROWN_MUCH_BYTES
"""After growing by this much, a busy node collects old cycles, too. Everything waits for that: some 0.3 s where a
query holds 64 MiB of documents."""
BUSY_SHARE: Final = 0.1
"""The share of one CPU below which a node counts as idle."""
GENERATION: Final = 1
"""The oldest generation that is collected normally. Older objects are nearly always permanent."""
OLDEST: Final = 2

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
STATM: Final = "/proc/self/statm"
STATM_BYTES_MAX: Final = 256


def resident_bytes() -> int:
    """Return how much memory the process takes; 0 where the system does not report it.

    Mapped files, such as those of search indexes, do not count: the system takes their pages back when it needs them.
    """
    try:
        # Queries ask up to a hundred times a second, and a buffered file takes twice as many calls to the system.
        descriptor = os.open(STATM, os.O_RDONLY)
        try:
            _, resident, of_files, *_ = os.read(descriptor, STATM_BYTES_MAX).split()
        finally:
            os.close(descriptor)
    except OSError:
        return 0
    return (int(resident) - int(of_files)) * PAGE_BYTES


def default_bytes_max(root: Path = Path("/")) -> int:
    """Return nine tenths of the memory that the process can get. `root` is where /proc and /sys are."""
    return min([os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES, *_cgroup_limits(root)]) * 9 // 10


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of the cgroup of the process and of those above it, in versions 2 and 1."""
    for folder in cgroup_folders(root, "memory"):
        limit = text_of(folder / "memory.max") or text_of(folder / "memory.limit_in_bytes")
        if limit.isdecimal():
            yield int(limit)


def cgroup_folders(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of the cgroup of the process and of those above it, in versions 2 and 1."""
    for line in text_of(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            mount, own = root / "sys/fs/cgroup" / controllers, Path(name.lstrip("/"))
            # A container may have its cgroup at the top of the mount, whatever its name is.
            yield from (mount / folder for folder in (own, *own.parents))


def text_of(file: Path) -> str:
    """Return what a file of the kernel says; nothing if this system lacks or hides it."""
    try:
        return os.fsdecode(file.read_bytes()).strip()
    except OSError:
        return ""


class MemoryMonitor:
    """Checks the memory once a second."""

    def __init__(self) -> None:
        # Only glibc has it; others give back by themselves.
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._kept_bytes = self._cleaned_bytes = resident_bytes()
        self._is_due = False
        """The memory has grown, and was not cleaned up since."""
        self._looked_ns, self._used_ns = monotonic_ns(), process_time_ns()

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._look()

    def _look(self) -> None:
        now_ns, used_ns = monotonic_ns(), process_time_ns()
        is_busy = used_ns - self._used_ns > (now_ns - self._looked_ns) * BUSY_SHARE
        self._looked_ns, self._used_ns = now_ns, used_ns
        resident = resident_bytes()
        self._kept_bytes = min(self._kept_bytes, resident)
        grown_bytes = resident - self._kept_bytes
        self._is_due |= grown_bytes >= GROWN_BYTES
        if (self._is_due and not is_busy) or grown_bytes >= GROWN_MUCH_BYTES:
            self.give_back(is_busy=is_busy)
            self._is_due = is_busy

    def give_back(self, *, is_busy: bool = False) -> None:
        """Return unused memory to the system: this takes some milliseconds for a few hundred MiB."""
        resident = self._collect(GENERATION)
        if resident - self._cleaned_bytes >= (GROWN_BUSY_BYTES if is_busy else GROWN_MUCH_BYTES):
            # The reference cycles of long requests have reached the oldest generation.
            self._cleaned_bytes = resident = self._collect(OLDEST)
        self._cleaned_bytes = min(self._cleaned_bytes, resident)
        self._kept_bytes = resident

    def _collect(self, generation: int) -> int:
        gc.collect(generation)
        if self._trim is not None:
            self._trim(0)
        return resident_bytes()
