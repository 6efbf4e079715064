"""The log's file system interface. `DirectoryFiles` is the real implementation, and `memory_files` has a test double.

Every operation is *durable when it returns*, or raises OSError. The log relies only on that and on the order of its
operations. So a crash can only lose parts of the one operation that is running.

Measured on ext4 on a virtio disk (`python -m pytest` does not repeat it; 300 writes each, microseconds p50):

    bytes     fallocated:   write+fdatasync   O_DSYNC      zero-filled:   write+fdatasync   O_DSYNC
      500                        178            209                            193            207
   16,000                        361            351                            222            221
  100,000                        477            443                            251            232

This has three consequences. A segment is filled with zeros before it is used, because an extent that was only reserved
costs a journal commit at its first write. A released segment becomes the next one. And on Linux, a write is one
`pwritev` on a descriptor opened with O_DSYNC, which is not slower than two calls.

The device is assumed to write a sector (512 bytes) completely or not at all, and to damage no sector outside the write.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from errno import EIO, EMFILE, ENFILE
from pathlib import Path
from typing import Final, Protocol

from raftdoc.errors import DiskFailed
from raftdoc.limits import MIB
from raftdoc.platform.current import system

ZERO_CHUNK_BYTES: Final = 1 * MIB
REWRITE_ATTEMPTS_MAX: Final = 3
OUT_OF_DESCRIPTORS_ERRNOS: Final = (EMFILE, ENFILE)


class LogFile(Protocol):
    def write(self, buffers: Sequence[bytes], offset: int) -> None:
        """Write the buffers one after another, from offset on. They are durable on return. The file grows if needed."""
        ...

    def rewrite_range(self, start: int, stop: int) -> None:
        """Make the readable bytes durable and the space after them usable, even if an earlier process had write errors.

        An fsync is not enough. After a failed write, the kernel keeps the pages readable, but marks them as clean.
        """
        ...

    def read(self, offset: int, size: int) -> bytes:
        """Return size bytes, or fewer at the end of the file."""
        ...

    def size(self) -> int: ...

    def close(self) -> None: ...


class LogFiles(Protocol):
    """A flat directory of log files."""

    def list_names(self) -> list[str]: ...

    def create(self, name: str, size: int, *, zeroed: bool) -> None:
        """Create a file of size bytes that reads as zeros, and allocate its space.

        Args:
            zeroed: also write the zeros, so that later writes are fast. This takes about 100 ms for 64 MiB.
        """
        ...

    def open(self, name: str, *, writable: bool = False) -> LogFile: ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file. It replaces a file that has the new name."""
        ...

    def delete(self, name: str) -> None: ...

    def sync_entries(self) -> None:
        """Make the directory's entries durable, even if an earlier process did not finish doing that."""
        ...

    def free_bytes(self) -> int:
        """Return the space that an unprivileged process can still allocate. Raises DiskFailed on failure."""
        ...

    def path(self, name: str) -> Path:
        """Return the path of the file, for messages."""
        ...

    def close(self) -> None:
        """Release the reserved descriptors. Open files stay open."""
        ...


class DirectoryFile:
    """See LogFile."""

    __slots__ = ("_descriptors", "_fd")

    def __init__(self, fd: int, descriptors: DescriptorReserve) -> None:
        self._fd = fd
        self._descriptors = descriptors

    def write(self, buffers: Sequence[bytes], offset: int) -> None:
        system.write_durably(self._fd, buffers, offset)

    def rewrite_range(self, start: int, stop: int) -> None:
        """See LogFile.

        Measured on ext4 (Linux 6.18): after a write to fallocated space has failed, the next write to the same page
        does reach the device. But the file system still treats the extent as unwritten, so it reads as zeros after the
        next mount. The file system only rechecks pages that are not in its cache. So this method evicts the file from
        the page cache, and then compares the data with what the device returns.
        """
        data = self.read(start, stop - start)
        for _ in range(REWRITE_ATTEMPTS_MAX):
            self.write([data], start)
            system.sync(self._fd)
            system.evict_from_cache(self._fd)
            if self.read(start, stop - start) == data:
                return
        raise OSError(EIO, "what was written again is not there")

    def read(self, offset: int, size: int) -> bytes:
        data = system.read_at(self._fd, size, offset)
        # Safety: a short read can also mean that the next page is unreadable. Only the next read reports the error.
        while len(data) < size and (more := system.read_at(self._fd, size - len(data), offset + len(data))):
            data += more
        return data

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        self._descriptors.close(self._fd)


class DirectoryFiles:
    """See LogFiles."""

    def __init__(self, directory: Path, *, beside: Sequence[Path] = (), descriptors_held: int = 0) -> None:
        """Use an existing directory.

        Args:
            beside: other directories that the node writes to. They may be on other disks, and the fullest one counts.
            descriptors_held: how many file descriptors to reserve for when the process runs out.
        """
        self._directory = directory
        self._written = (directory, *beside)
        self._descriptors = DescriptorReserve(descriptors_held)

    def list_names(self) -> list[str]:
        return os.listdir(self._directory)

    def create(self, name: str, size: int, *, zeroed: bool) -> None:
        fd = self._descriptors.open(self.path(name), os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            system.preallocate(fd, size)
            if zeroed:
                _write_zeros(fd, size)
            system.sync(fd)
        finally:
            self._descriptors.close(fd)
        self._sync_directory()

    def open(self, name: str, *, writable: bool = False) -> DirectoryFile:
        flags = system.durable_write_flags if writable else os.O_RDONLY
        return DirectoryFile(self._descriptors.open(self.path(name), flags), self._descriptors)

    def rename(self, old: str, new: str) -> None:
        system.replace(self.path(old), self.path(new))
        self._sync_directory()

    def delete(self, name: str) -> None:
        os.unlink(self.path(name))
        self._sync_directory()

    def sync_entries(self) -> None:
        self._sync_directory()

    def free_bytes(self) -> int:
        return measure_fullest_disk(self._written)[0]

    def path(self, name: str) -> Path:
        return self._directory / name

    def close(self) -> None:
        self._descriptors.release()

    def _sync_directory(self) -> None:
        fd = self._descriptors.open(self._directory, system.sync_flags)
        try:
            system.sync(fd)
        finally:
            self._descriptors.close(fd)


def measure_fullest_disk(paths: Sequence[Path]) -> tuple[int, int]:
    """Return the free bytes and the size of the file system with the least free space among those of the paths.

    Raises:
        DiskFailed: a file system reports an error, or a path is gone.
    """
    try:
        return min([(each.free, each.total) for each in map(shutil.disk_usage, paths)])
    except OSError as error:
        raise DiskFailed(f"the free space of the disk cannot be read: {error}") from error


def _write_zeros(fd: int, size: int) -> None:
    """Zero the file in chunks and sync each one, so that the log's own writes do not wait for the whole file."""
    zeros = bytes(ZERO_CHUNK_BYTES)
    for offset in range(0, size, ZERO_CHUNK_BYTES):
        system.write_at(fd, zeros[: size - offset], offset)
        system.write_back(fd)


class DescriptorReserve:
    """A pool of reserved descriptors. Several threads use it concurrently.

    Clients can use up every descriptor, and a log that cannot open its next segment would have to stop the node. So the
    log holds a few spare descriptors. It closes one when an open fails for lack of descriptors, and reclaims it when it
    closes a file.
    """

    def __init__(self, held: int) -> None:
        """`held` is the number of descriptors to reserve."""
        self._count = held
        self._blank = system.open_file(Path(os.devnull), os.O_RDONLY) if held else -1
        self._held = [os.dup(self._blank) for _ in range(held)]

    def open(self, path: Path, flags: int) -> int:
        """Open a file, using a reserved descriptor if necessary.

        Raises:
            OSError: the file cannot be opened, or the reserved descriptors are used up too.
        """
        while True:
            try:
                return system.open_file(path, flags)
            except OSError as error:
                if error.errno not in OUT_OF_DESCRIPTORS_ERRNOS or not self._held:
                    raise
            # Another thread may take the freed descriptor before the next attempt, which is why there are several.
            os.close(self._held.pop())

    def close(self, fd: int) -> None:
        if len(self._held) < self._count:
            # Replace the descriptor atomically. If it were closed first, another thread could take it.
            os.dup2(self._blank, fd, inheritable=False)
            self._held.append(fd)
        else:
            os.close(fd)

    def release(self) -> None:
        """Close the reserved descriptors. No more files will be opened."""
        held, self._held, self._count = self._held, [], 0
        for fd in held:
            os.close(fd)
        if self._blank >= 0:
            os.close(self._blank)
            self._blank = -1
