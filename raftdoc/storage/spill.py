"""Temporary files for queries that spill to disk. The interface is in `query.spill`.

The files are anonymous, so the kernel frees their space when the node closes them or dies. A file's first blocks stay
in memory while the node's budget allows. So most results never reach the disk, and can be read even if it is full.
Nothing is synced, and a failure ends only the query. Both the query threads and the event loop call a store.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from array import array
from collections.abc import Callable
from errno import EMFILE
from pathlib import Path
from threading import Lock
from typing import IO, Final
from zlib import crc32

from raftdoc.access.issuers import limit_for
from raftdoc.errors import QueryOverBudget, Unavailable
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import MIB, SPILL_AFTER_BYTES, SPILL_FILE_PREFIX, SPILL_MEMORY_BYTES
from raftdoc.platform.current import system
from raftdoc.primitives.shared_budget import SharedBudget

SMALL_FILE_BYTES: Final = 1 * MIB
"""Larger files may use only half of the memory budget, so that they do not push the many small ones to disk."""
FILE_BUDGET_DIVISOR: Final = 8
"""One file may use at most the memory budget divided by this."""


class DiskSpillStore:
    def __init__(
        self,
        directory: Path,
        *,
        bytes_max: int,
        reserve_bytes: int,
        is_reserved: Callable[[int], bool] = lambda _descriptor: False,
        after_bytes: int = SPILL_AFTER_BYTES,
        memory_bytes: int = SPILL_MEMORY_BYTES,
    ) -> None:
        """Create the store, and delete any files that an earlier process has left.

        Args:
            bytes_max: the total disk quota of all files, without the reserve for other users.
            reserve_bytes: the free disk space that the files must leave.
            is_reserved: returns whether the node needs a descriptor for its own files.
            memory_bytes: the total memory budget of all files.
        """
        self.threshold_bytes = after_bytes
        self._disk = SharedBudget()
        self._directory = directory
        self._bytes_max = bytes_max
        self._reserve_bytes = reserve_bytes
        self._is_reserved = is_reserved
        self._memory_bytes_max = memory_bytes
        self._memory_bytes = 0
        self._lock = Lock()
        for left in directory.glob(f"{SPILL_FILE_PREFIX}*"):
            if left.is_dir():
                shutil.rmtree(left)
            else:
                left.unlink()

    @property
    def disk_bytes(self) -> int:
        return self._disk.used

    def create(self, user: str = "") -> DiskSpillFile:
        return DiskSpillFile(self, user)

    def is_low_on_space(self) -> bool:
        if not self.disk_bytes:
            return False
        return self.disk_bytes > min(self._bytes_max // 2, self._free_bytes() - self._reserve_bytes)

    def try_reserve_memory(self, byte_count: int, file_bytes: int) -> bool:
        """Reserve memory for a block of a file that will have `file_bytes`. Return whether the budget allows it."""
        bytes_max = self._memory_bytes_max if file_bytes <= SMALL_FILE_BYTES else self._memory_bytes_max // 2
        with self._lock:
            if (
                file_bytes > self._memory_bytes_max // FILE_BUDGET_DIVISOR
                or self._memory_bytes + byte_count > bytes_max
            ):
                return False
            self._memory_bytes += byte_count
            return True

    def reserve_disk(self, user: str, byte_count: int) -> None:
        """Reserve disk space for a block that is about to be written.

        Raises:
            QueryOverBudget: the block would exceed the quota, or use the disk reserve.
        """
        if self._free_bytes() - byte_count < self._reserve_bytes:
            raise _build_no_space_error(
                f"the disk of the node is too full for the temporary files of the query: they leave "
                f"{self._reserve_bytes} bytes free, because of its disk_reserve_bytes"
            )
        with self._lock:
            if not self._disk.admits_user(user, byte_count, limit_for(user, self._bytes_max)):
                raise _build_no_space_error(
                    f"the temporary files of queries would exceed the node's spill_bytes_max of {self._bytes_max}: "
                    "select fewer documents or fields, sort by an index, or close other cursors"
                )
            self._disk.take(user, byte_count)

    def release(self, user: str, *, memory_bytes: int, disk_bytes: int) -> None:
        with self._lock:
            self._memory_bytes -= memory_bytes
            self._disk.release(user, disk_bytes)

    def open(self) -> IO[bytes]:
        """Create an anonymous file.

        Raises:
            OSError: the file cannot be created.
        """
        file = tempfile.TemporaryFile(buffering=0, prefix=SPILL_FILE_PREFIX, dir=self._directory)  # noqa: SIM115 - the caller's
        if self._is_reserved(file.fileno()):
            file.close()
            raise OSError(EMFILE, os.strerror(EMFILE))
        return file

    def _free_bytes(self) -> int:
        """Return the free space on the disk, or 0 if it cannot be determined."""
        try:
            return shutil.disk_usage(self._directory).free
        except OSError:
            return 0


class DiskSpillFile:
    def __init__(self, store: DiskSpillStore, user: str) -> None:
        self._store = store
        self._user = user
        self._first: list[bytes] = []
        """The first blocks, which are in memory. All later blocks are on disk."""
        self._memory_bytes = 0
        self._disk_bytes = 0
        self._file: IO[bytes] | None = None
        self._offsets = array("Q", [0])
        self._checksums = array("L")

    @property
    def is_on_disk(self) -> bool:
        return self._file is not None

    def append(self, block: bytes) -> int:
        if self._file is None and self._store.try_reserve_memory(len(block), self._memory_bytes + len(block)):
            self._memory_bytes += len(block)
            self._first.append(block)
        else:
            self._write(block)
        return len(self._first) + len(self._checksums) - 1

    def read(self, number: int) -> bytes:
        """Return a block.

        Raises:
            Unavailable: the disk does not return what was written.
        """
        if number < len(self._first):
            return self._first[number]
        assert self._file is not None, number
        number -= len(self._first)
        start, stop = self._offsets[number : number + 2]
        try:
            block = system.read_at(self._file.fileno(), stop - start, start)
        except OSError as error:
            raise Unavailable(f"the node cannot read a temporary file of the query: {error.strerror}") from None
        if crc32(block) != self._checksums[number]:
            raise Unavailable("a temporary file of the query is damaged on the disk of the node")
        return block

    def close(self) -> None:
        file, self._file, self._first = self._file, None, []
        try:
            if file is not None:
                file.close()
        finally:
            self._store.release(self._user, memory_bytes=self._memory_bytes, disk_bytes=self._disk_bytes)
            self._memory_bytes = self._disk_bytes = 0

    def _write(self, block: bytes) -> None:
        self._store.reserve_disk(self._user, len(block))
        self._disk_bytes += len(block)
        start = self._offsets[-1]
        try:
            self._file = self._file or self._store.open()
            system.write_at(self._file.fileno(), block, start)
        except OSError as error:
            raise _build_no_space_error(
                f"the node cannot write a temporary file for the query: {error.strerror}"
            ) from None
        self._offsets.append(start + len(block))
        self._checksums.append(crc32(block))


def _build_no_space_error(detail: str) -> QueryOverBudget:
    return QueryOverBudget(detail, pointer="", mongo_code=NO_DISK_USE_ALLOWED)
