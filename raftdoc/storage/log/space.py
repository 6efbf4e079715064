"""Manages spare segment files, and decides whether the disk is full.

A *spare* is a zero-filled file of the size of a segment. It becomes the next segment, and also serves as a reserve:
with a spare, votes can still be written when nothing else can ("If the disk is full" in docs/internals/storage.md). A
released segment becomes a spare again, so the log usually allocates nothing.

Two threads may use this module concurrently: the writer thread takes spares, and the release thread adds and prepares
them.
"""

from __future__ import annotations

from errno import EDQUOT, ENOSPC
from threading import Lock
from typing import Final

from raftdoc.limits import MIB
from raftdoc.storage.log.files import LogFiles

SPARES_MAX: Final = 2
RESERVE_FLOOR_BYTES: Final = 32 * MIB
"""Deletes never use the last half of the reserve, capped at this size. A restart needs about that much."""
NO_SPACE_ERRNOS: Final = (ENOSPC, EDQUOT)
SPARE_PREFIX: Final = "spare-"
PARTIAL_SPARE: Final = "partial-spare"
PARTIAL_SEGMENT: Final = "partial-segment"
"""The names of files that are still being created. They may be left over after a crash."""


class LogSpaceManager:
    def __init__(self, files: LogFiles, *, segment_bytes: int, reserve_bytes: int) -> None:
        self.segment_bytes = segment_bytes
        """The size of new segments. `recover_spares` may change it."""
        self._files = files
        self._reserve_bytes = reserve_bytes
        self._lock = Lock()
        self._spares: list[str] = []
        self._made_count = 0
        self._was_full = False

    def recover_spares(self, count: int) -> None:
        """Find the existing spares, and create more until there are `count`. Delete unfinished files.

        If the existing spares differ from the configured segment size, and the disk is too full for a spare of that
        size, new segments keep the size of the existing spares. Without any spare, the next segment would stop the
        node.
        """
        others: dict[str, int] = {}
        for name in sorted(self._files.list_names()):
            if name in (PARTIAL_SPARE, PARTIAL_SEGMENT):
                self._files.delete(name)
            elif name.startswith(SPARE_PREFIX) and name.removeprefix(SPARE_PREFIX).isdecimal():
                self._made_count = max(self._made_count, int(name.removeprefix(SPARE_PREFIX)))
                size = self._file_size(name)
                if size == self.segment_bytes and len(self._spares) < SPARES_MAX:
                    self._spares.append(name)
                else:
                    others[name] = size
        self.prepare_spares(count)
        if others and not self._spares:
            name, self.segment_bytes = others.popitem()
            self._spares.append(name)
        for name in others:
            self._files.delete(name)

    def take_file(self, file_bytes: int) -> str:
        """Take a file of at least `file_bytes` for a new segment, and return its name.

        This blocks for long only if no spare fits and a file must be allocated. That file is not zeroed, so it takes 20
        ms instead of 100.

        Raises:
            OSError: there is no spare file, and none can be created.
        """
        with self._lock:
            if file_bytes <= self.segment_bytes and self._spares:
                return self._spares.pop(0)
        # Don't hold the lock here or in `prepare_spares`, so that neither thread waits for the other's disk operation.
        self._files.create(PARTIAL_SEGMENT, max(file_bytes, self.segment_bytes), zeroed=False)
        return PARTIAL_SEGMENT

    def prepare_spares(self, count: int = 1) -> None:
        """Create spares until there are `count`. This blocks for about 100 ms per 64 MiB, so call it in a thread.

        A full disk is not an error here: `is_full` reports it, and the next call tries again.

        Raises:
            OSError: any other error.
        """
        while len(self._spares) < count and self._create_spare():
            pass

    def replace_spares(self) -> bool:
        """Replace the spares, which may hold the entries of old segments, with one new spare.

        Return False if the disk is too full for that. Raises the same errors as `prepare_spares`.
        """
        old = set(self._spares)
        # Safety: create the new spare first, so that the log is never without its reserve.
        if not self._create_spare():
            return False
        with self._lock:
            for name in sorted(old.intersection(self._spares)):
                self._spares.remove(name)
                self._files.delete(name)
        return True

    def recycle(self, name: str, file_bytes: int) -> None:
        """Cycle a released segment into a spare.

        Delete it instead if there are enough spares, or if its size differs.
        """
        with self._lock:
            if file_bytes == self.segment_bytes and len(self._spares) < SPARES_MAX:
                self._add_spare(name)
            else:
                self._files.delete(name)

    def is_full(self) -> bool:
        """Return whether free space is below the watermark, or has not clearly recovered yet. Costs one system call."""
        # Hysteresis: the disk stays full until it has twice the watermark. Otherwise a node near the watermark would
        # keep handing its leaderships over.
        watermark = 2 * self._reserve_bytes if self._was_full else self._reserve_bytes
        self._was_full = self._free_bytes_after_spare() < watermark
        return self._was_full

    def usable_bytes(self) -> int:
        """Return how much can be written before the disk counts as full. Costs one system call."""
        return max(0, self._free_bytes_after_spare() - self._reserve_bytes)

    def has_reserve(self) -> bool:
        """Return whether enough of the reserve is left to write deletes. Costs one system call."""
        return self._free_bytes_after_spare() > min(self._reserve_bytes // 2, RESERVE_FLOOR_BYTES)

    def _free_bytes_after_spare(self) -> int:
        """Return the free space, minus the size of a spare if one still has to be created."""
        return self._files.free_bytes() - (0 if self._spares else self.segment_bytes)

    def _file_size(self, name: str) -> int:
        file = self._files.open(name)
        size = file.size()
        file.close()
        return size

    def _create_spare(self) -> bool:
        """Create a spare, and return whether there was space for it."""
        try:
            self._files.create(PARTIAL_SPARE, self.segment_bytes, zeroed=True)
        except OSError as error:
            self._discard_partial()
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            return False
        with self._lock:
            return self._add_spare(PARTIAL_SPARE)

    def _add_spare(self, name: str) -> bool:
        """Rename a file to a spare, and return whether that worked.

        If the rename runs out of space, delete the file.
        """
        self._made_count += 1
        spare = f"{SPARE_PREFIX}{self._made_count}"
        try:
            self._files.rename(name, spare)
        except OSError as error:
            # Safety: if the old name is gone, the directory sync has failed, and it is unknown which name is on disk.
            if error.errno not in NO_SPACE_ERRNOS or name not in self._files.list_names():
                raise
            self._files.delete(name)
            return False
        self._spares.append(spare)
        return True

    def _discard_partial(self) -> None:
        if PARTIAL_SPARE in self._files.list_names():
            self._files.delete(PARTIAL_SPARE)
