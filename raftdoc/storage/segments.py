"""Stores the segments of derived indexes as folders. Any of them can be deleted without losing data.

    derived/
      GROUP-COLLECTION-INDEX/
        NUMBER/          the files written by the index's library
          seal           the rows of the segment | checksum (16 B)

The checksum covers the files, the rows, and a fingerprint of what the segment was built for. Nothing is synced, and
there is no manifest: a segment that a crash left unfinished or damaged fails its checksum, and is deleted. A store must
be used by only one thread.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import xxhash

from raftdoc.limits import KIB, MIB
from raftdoc.platform.current import system

SEAL_FILE: Final = "seal"
CHECKSUM_BYTES: Final = 16
MAPPED_BYTES_MIN: Final = 16 * KIB
"""A smaller file is read instead of memory-mapped. It takes about as much memory as the objects of its index do."""
ALWAYS_MAPPED_BYTES_MIN: Final = 256 * KIB
"""A smaller file is mapped only while the process has spare file descriptors, because each mapping holds one."""
DESCRIPTOR_LIMIT_DIVISOR: Final = 4
"""Small files may hold a quarter of the descriptors. The others are for clients and for the node's own files."""
SMALL_MAPPINGS_MAX: Final = 16384
"""A quarter of the mappings that Linux allows a process by default (`vm.max_map_count`)."""


class SealedSegment(NamedTuple):
    folder: str
    rows: bytes | mmap.mmap
    """The contents of the seal file: the rows, followed by the checksum."""
    byte_count: int


class SegmentStore:
    """The segment folders of one node. Every method raises OSError if the disk fails or is full."""

    def __init__(self, root: Path, *, reserve_bytes: int = 0) -> None:
        """`root` is created on first use. Segments leave at least `reserve_bytes` of the disk free."""
        self._root = root
        self._reserve_bytes = reserve_bytes

    def load(self, index: str, fingerprint: bytes) -> Iterator[SealedSegment]:
        """Yield the intact segments of an index, and delete the others."""
        for folder in _list_folder(self._root / index):
            sealed = _load_if_intact(folder, fingerprint)
            if sealed is None:
                _remove(folder)
            else:
                yield sealed

    def create(self, index: str) -> str:
        """Create a new, empty segment folder for an index, and return its path."""
        parent = self._root / index
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.check_free_space()
        last = max([int(each.name) for each in _list_folder(parent) if each.name.isdecimal()], default=0)
        folder = parent / str(last + 1)
        folder.mkdir()
        return str(folder)

    def check_free_space(self) -> None:
        """Raise OSError if a build must stop to leave enough disk space for the log and the state."""
        if shutil.disk_usage(self._root).free < self._reserve_bytes:
            raise OSError(errno.ENOSPC, "the disk has only its reserve left")

    def seal(self, folder: str, fingerprint: bytes, rows: bytes) -> SealedSegment:
        """Mark the files of a folder as complete."""
        checksum, byte_count = _compute_checksum(Path(folder), fingerprint, rows)
        Path(folder, SEAL_FILE).write_bytes(rows + checksum)
        return SealedSegment(folder, read_or_map_file(Path(folder, SEAL_FILE)), byte_count)

    def remove(self, folder: str) -> None:
        _remove(Path(folder))

    def remove_groups(self, groups: Collection[int]) -> None:
        """Delete the segments of all indexes of these groups."""
        prefixes = tuple([f"{group}-" for group in groups])
        self.keep_only({folder.name for folder in _list_folder(self._root) if not folder.name.startswith(prefixes)})

    def keep_only(self, indexes: Collection[str]) -> None:
        """Delete the segments of all other indexes."""
        for folder in _list_folder(self._root):
            if folder.name not in indexes:
                _remove(folder)


def read_or_map_file(path: Path) -> bytes | mmap.mmap:
    """Return the content of a file, which stays readable even after the file is deleted.

    If possible, the file is memory-mapped, so the kernel decides how much of it is in memory. Otherwise its content is
    on the heap, where it counts towards `memory_bytes_max`. Windows maps none, as it could not delete them.
    """
    with path.open("rb") as file:
        is_mapped = system.can_delete_open_files and _should_map(file.fileno())
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if is_mapped else file.read()


def _should_map(descriptor: int) -> bool:
    size = os.fstat(descriptor).st_size
    if not MAPPED_BYTES_MIN <= size < ALWAYS_MAPPED_BYTES_MIN:
        return size >= MAPPED_BYTES_MIN
    # The kernel always assigns the lowest free descriptor, so a duplicate shows which one the mapping would get.
    lowest_free = os.dup(descriptor)
    os.close(lowest_free)
    limit = system.descriptor_limit()
    return lowest_free < SMALL_MAPPINGS_MAX and (limit is None or lowest_free < limit // DESCRIPTOR_LIMIT_DIVISOR)


def _list_folder(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.is_dir() else []


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _load_if_intact(folder: Path, fingerprint: bytes) -> SealedSegment | None:
    try:
        seal = (folder / SEAL_FILE).read_bytes()
        checksum, byte_count = _compute_checksum(folder, fingerprint, seal[:-CHECKSUM_BYTES])
        is_intact = checksum == seal[-CHECKSUM_BYTES:]
        return SealedSegment(str(folder), read_or_map_file(folder / SEAL_FILE), byte_count) if is_intact else None
    except OSError:
        # A file that cannot be read is as useless as a damaged one.
        return None


def _compute_checksum(folder: Path, fingerprint: bytes, rows: bytes) -> tuple[bytes, int]:
    """Return the checksum of a segment, and its size."""
    checksum, byte_count = xxhash.xxh3_128(fingerprint), len(rows)
    checksum.update(rows)
    for path in _list_folder(folder):
        # Skip empty files: libraries create and delete them as locks, even when they only read.
        if path.name != SEAL_FILE and (size := path.stat().st_size):
            checksum.update(f"{path.name}/{size}/".encode())
            byte_count += size
            with path.open("rb") as file:
                while block := file.read(MIB):
                    checksum.update(block)
    return checksum.digest(), byte_count
