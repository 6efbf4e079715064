"""Temporary files for what a query cannot hold in memory: the runs of a sort, and a result that is read in pages.

    budget.spill = RequestSpillFiles(store)   the caller gives a query the node's store
    file = budget.spill.create()              a stage appends blocks, and reads them again by their numbers
    budget.spill.files                        the caller closes these, however it has ended

`storage.spill` implements the store on disk. `MemorySpillStore` is a fake for the simulator and for tests.
"""

from __future__ import annotations

from typing import Protocol

from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import SPILL_AFTER_BYTES, SPILL_BYTES_MAX
from raftdoc.primitives.records import Record, factory


class SpillFile(Protocol):
    """Blocks of bytes. One thread at a time appends; after that, several may read."""

    @property
    def is_on_disk(self) -> bool:
        """Whether a call may wait for the disk. A short file stays in memory."""
        ...

    def append(self, block: bytes) -> int:
        """Append a block and return its number, counted from 0.

        Raises:
            QueryOverBudget: the node has no space for it.
        """
        ...

    def read(self, number: int) -> bytes: ...

    def close(self) -> None:
        """Release the file's space. Idempotent."""
        ...


class SpillStore(Protocol):
    """The temporary files of a node."""

    @property
    def threshold_bytes(self) -> int:
        """The number of bytes that a sort or a group may hold in memory before it spills."""
        ...

    def create(self, user: str = "") -> SpillFile:
        """Return a new file, whose size counts toward the share of `user`."""
        ...

    def is_low_on_space(self) -> bool:
        """Return whether space is so low that files which can be recomputed should be deleted."""
        ...


class RequestSpillFiles(Record):
    """The temporary files of one request."""

    _store: SpillStore
    _user: str = ""
    files: list[SpillFile] = factory(list)

    @property
    def threshold_bytes(self) -> int:
        return self._store.threshold_bytes

    def create(self) -> SpillFile:
        file = self._store.create(self._user)
        self.files.append(file)
        return file

    def detach(self, file: SpillFile) -> None:
        """Let a file outlive the request. The caller has to close it."""
        self.files.remove(file)


class MemorySpillStore:
    """See SpillStore."""

    def __init__(self, *, after_bytes: int = SPILL_AFTER_BYTES, bytes_max: int = SPILL_BYTES_MAX) -> None:
        self.threshold_bytes = after_bytes
        self.bytes_max = bytes_max
        self.byte_count = 0
        """The size of the open files."""
        self.written_bytes = 0
        """The total number of bytes ever written."""

    def create(self, user: str = "") -> SpillFile:
        return _MemoryFile(self)

    def is_low_on_space(self) -> bool:
        return self.byte_count > self.bytes_max // 2


class _MemoryFile:
    is_on_disk = False

    def __init__(self, store: MemorySpillStore) -> None:
        self._store = store
        self._blocks: list[bytes] = []

    def append(self, block: bytes) -> int:
        store = self._store
        if store.byte_count + len(block) > store.bytes_max:
            detail = f"the temporary files of queries would exceed the node's spill_bytes_max of {store.bytes_max}"
            raise QueryOverBudget(detail, pointer="", mongo_code=NO_DISK_USE_ALLOWED)
        store.byte_count += len(block)
        store.written_bytes += len(block)
        self._blocks.append(block)
        return len(self._blocks) - 1

    def read(self, number: int) -> bytes:
        return self._blocks[number]

    def close(self) -> None:
        self._store.byte_count -= sum(map(len, self._blocks))
        self._blocks = []
