"""The Raft log of a node: one sequence of frames for all its groups, in segments. See the package for its contract."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

from raftdoc.errors import DiskFailed
from raftdoc.ids import GroupId, Incarnation, Index
from raftdoc.limits import DISK_RESERVE_BYTES, LOG_BYTES_MAX, LOG_SEGMENT_BYTES
from raftdoc.storage.log.files import DirectoryFiles, LogFiles
from raftdoc.storage.log.frames import FrameFlags
from raftdoc.storage.log.group_log import GroupLog, RecoveredGroup, apply_tombstone
from raftdoc.storage.log.reading import FrameReader, GroupReader
from raftdoc.storage.log.records import LogRecord, encode_records
from raftdoc.storage.log.recovery import RecoveredLog, recover
from raftdoc.storage.log.segments import segment_name
from raftdoc.storage.log.space import LogSpaceManager
from raftdoc.storage.log.tail import LogTail
from raftdoc.storage.log.writing import PendingWrite, SegmentWriter

__all__ = ["LogRecord", "PendingWrite", "RecoveredGroup", "SharedLog"]

RELOCATION_LIVE_DIVISOR: Final = 4
"""Segments are freed by relocation only if their live entries are at most their size divided by this."""
RETIRED_ENTRIES_MAX: Final = 500
"""The most entries that one call copies from retired segments, on the event loop.

Each entry may cost the decoding of a frame that hundreds of groups share, so a limit in bytes is not enough.
"""
RESERVED_DESCRIPTORS: Final = 4
"""The writer, the release thread and a reader open one file each. The fourth covers one lost to another thread."""


class SharedLog:
    """Call `append`, `durable`, `relocate` and the readers on the loop thread.

    `write`, `release_segments`, `retire_segments` and `close` block.
    """

    def __init__(
        self,
        files: LogFiles,
        recovered: RecoveredLog,
        space: LogSpaceManager,
        *,
        segment_bytes: int,
        log_bytes_max: int,
        epoch: int,
    ) -> None:
        """Private: use `open`."""
        self._files = files
        self._space = space
        # Segments differ in size: the setting may have changed, and a large frame or footer makes a file longer.
        # Safety: `release_segments` removes items in another thread, so the loop only iterates over copies.
        self._sizes = recovered.sizes
        self._log_bytes_max = log_bytes_max
        self._groups = recovered.groups
        # Groups whose tombstone is not durable yet. A crash now would bring them back, with their entries.
        self._departing: list[GroupLog] = []
        self._first_segment = recovered.first_segment
        self._durable = (recovered.last_segment, recovered.stop)
        self._tail = LogTail(self._groups, recovered, segment_bytes=segment_bytes, epoch=epoch)
        self._writer = SegmentWriter(files, space, self._durable)
        self._frames = FrameReader(files)
        self._retired_stop = 0
        """The segments before this one must be deleted: see `retire_segments`."""
        self._holder = GroupId(0)
        """The group that pinned the oldest segment at the last lookup."""
        for log in self._groups.values():
            log.pinned_segment = log.oldest_segment(recovered.last_segment)

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        beside: Sequence[Path] = (),
        segment_bytes: int = LOG_SEGMENT_BYTES,
        reserve_bytes: int = DISK_RESERVE_BYTES,
        log_bytes_max: int = LOG_BYTES_MAX,
        files: LogFiles | None = None,
        epoch: int | None = None,
    ) -> Self:
        """Recover the log in an existing directory. An empty directory is an empty log.

        Args:
            beside: other directories that the node writes to, whose disks may also be full.
            reserve_bytes: the disk counts as full if it has less free space than this.
            log_bytes_max: above this size, `relocate` has work to do.
            files: used instead of the directory's own files, for simulation.
            epoch: 64 random bits that no earlier process used.

        Raises:
            LogCorrupt: durable data is damaged. The error names the file and the offset.
            DiskFailed: the directory cannot be read or written.
        """
        files = files or DirectoryFiles(directory, beside=beside, descriptors_held=RESERVED_DESCRIPTORS)
        space = LogSpaceManager(files, segment_bytes=segment_bytes, reserve_bytes=reserve_bytes)
        try:
            recovered = recover(files)
            space.recover_spares(2 if recovered.last_header is None or recovered.is_sealed else 1)
        except OSError as error:
            raise DiskFailed(f"opening the log in {directory} failed: {error}") from error
        if epoch is None:
            epoch = int.from_bytes(os.urandom(8), "little")
        return cls(files, recovered, space, segment_bytes=space.segment_bytes, log_bytes_max=log_bytes_max, epoch=epoch)

    @property
    def groups(self) -> dict[GroupId, RecoveredGroup]:
        """The current log state of every group that has a replica on this node. A node starts from this."""
        return {group: log.to_recovered_group() for group, log in self._groups.items() if not log.has_left}

    def group(self, group: GroupId) -> RecoveredGroup | None:
        """Return the log state of a group, even if its replica has left this node, or None if it is unknown."""
        log = self._groups.get(group)
        return None if log is None else log.to_recovered_group()

    @property
    def departed_groups(self) -> dict[GroupId, RecoveredGroup]:
        """The hard_state and floor of the replicas that left this node while their groups continued elsewhere."""
        return {group: log.to_recovered_group() for group, log in self._groups.items() if log.has_left}

    def needs_state(self, group: GroupId, incarnation: Incarnation) -> bool:
        """Return whether a restart right now could open this incarnation of a group's state.

        That is the case if its replica has not left, or if the tombstone is not durable yet.
        """
        log = self._groups.get(group)
        is_live = log is not None and not log.has_left and log.incarnation == incarnation
        return is_live or any(log.group == group for log in self._departing)

    def append(self, records: Sequence[LogRecord]) -> PendingWrite:
        """Encode one frame and assign its position. No I/O: takes about 10 us for a record with one 15 kB entry.

        Returns:
            The argument for `write`, which must receive the frames in the order of their appends.
        """
        pending = self._tail.place_frame(encode_records(records), FrameFlags.NONE, self._durable)
        if (roll := pending.roll) is not None:
            if roll.footer is not None:
                self._sizes[roll.sequence - 1] = roll.footer_offset + len(roll.footer)
            self._sizes[roll.sequence] = roll.file_bytes
        for record in records:
            self._apply(record, pending)
        return pending

    def write(self, pending: Sequence[PendingWrite]) -> None:
        """Make the frames durable. This is one blocking call that releases the GIL, plus more for a new segment.

        Raises:
            OSError: it is unknown which bytes are durable. Nothing more is written after that (P9).
        """
        self._writer.write(pending)

    def set_segment_callback(self, on_segment: Callable[[int], None]) -> None:
        """Make `write` report the number of each new segment, once its name is durable and before it has a frame."""
        self._writer.on_segment = on_segment

    def durable(self, pending: PendingWrite) -> None:
        """Record that a frame and all earlier ones are durable.

        Call this after `write`, in the order of the appends.
        """
        self._durable = (pending.segment, pending.stop)
        for log, oldest_segment in pending.moved:
            # The group may have had no entries then, and have new ones in a later segment by now.
            log.pinned_segment = oldest_segment if log.unsettled_count > 1 else log.oldest_segment(oldest_segment)
            log.unsettled_count -= 1
        for log, places in pending.copied:
            log.drop_old_positions(places)
        for log in pending.departed:
            self._departing.remove(log)

    def reader(self, group: GroupId) -> GroupReader:
        """Return the EntryReader of a group, which need not exist yet. It reads durable entries."""
        return GroupReader(group, self._groups, self._frames)

    def groups_over_budget(self) -> set[GroupId]:
        """Return the groups that must drop old entries to bring the log within its budget, choosing the largest first.

        The other groups hold only a small part of the excess segments, and `relocate` handles them.
        """
        stop, surplus_bytes = self._find_surplus_segments()
        held = {log.group: log.payload_bytes_before(stop) for log in self._groups.values()}
        rest, share = sum(held.values()), surplus_bytes // RELOCATION_LIVE_DIVISOR
        over: set[GroupId] = set()
        for group in sorted(held, key=lambda group: held[group], reverse=True):
            if rest <= share:
                break
            over.add(group)
            rest -= held[group]
        return over

    def relocate(self, bytes_max: int) -> PendingWrite | None:
        """Append copies of about `bytes_max` bytes of live entries from the oldest segments, to free those segments.

        This happens only while the log is over its budget and those segments hold little live data, namely the entries
        that lagging groups left there. Groups that fill the segments themselves are not copied: see
        `groups_over_budget`. Retired segments are always freed.

        Returns:
            The argument for `write`, to be written in order with the appends, or None if there is nothing to do.
        """
        retired_stop = self._retired_stop
        if self._tail.segment < retired_stop:
            self._tail.end_segment()
            return self.append([])
        # Only durable entries can be read.
        is_retiring = self._first_segment < retired_stop <= self._durable[0]
        stop, surplus_bytes = (retired_stop, 0) if is_retiring else self._find_surplus_segments()
        held = [(log.group, span) for log in self._groups.values() for span in log.spans if span.segment < stop]
        share = surplus_bytes // RELOCATION_LIVE_DIVISOR
        if not held or (not is_retiring and sum(span.payload_bytes for _, span in held) > share):
            return None
        records, count_max = [], RETIRED_ENTRIES_MAX if is_retiring else sys.maxsize
        for group, span in sorted(held, key=lambda item: item[1].segment):
            if bytes_max > 0 and count_max > 0:
                last = Index(min(span.stop, span.first + count_max) - 1)
                copied = self.reader(group).read(span.first, last, bytes_max)
                count_max -= len(copied)
                records.append(LogRecord(group, relocated=True, entries=tuple(copied)))
                bytes_max -= sum(len(entry.payload) for entry in copied)
        return self.append(records)

    def _find_surplus_segments(self) -> tuple[int, int]:
        """Return the first segment that fits into the budget, and the total size of the segments before it."""
        sizes = self._sizes.copy()
        excess_bytes = sum(sizes.values()) - self._log_bytes_max
        stop, byte_count = min(sizes, default=self._first_segment), 0
        while byte_count < excess_bytes and stop < self._durable[0]:
            byte_count += sizes[stop]
            stop += 1
        return stop, byte_count

    def release_segments(self) -> list[Path]:
        """Release the segments without live records, and prepare a spare. This blocks, so call it in a thread.

        Returns:
            The released segments, oldest first.

        Raises:
            OSError: any error except a full disk, which `is_disk_full` reports instead.
        """
        released = []
        for sequence in range(self._first_segment, self._first_needed_segment()):
            released.append(self._files.path(segment_name(sequence)))
            self._release_segment(sequence)
        self._space.prepare_spares()
        return released

    def retire_segments(self) -> bool:
        """Start to erase all dead entries from the disk. Return False, and do nothing, if the disk is too full.

        All existing segments are then emptied by `relocate`, and deleted instead of recycled, until
        `has_retired_segments` is False. Call this in the thread of `release_segments`. It raises the same errors.
        """
        if not self._space.replace_spares():
            return False
        # Safety: read the tail afterwards. Until now, a new segment could reuse an old spare, with its content.
        self._retired_stop = self._tail.segment + 1
        return True

    @property
    def has_retired_segments(self) -> bool:
        return self._first_segment < self._retired_stop

    def has_releasable_segments(self) -> bool:
        """Return whether `release_segments` would release a segment."""
        # Fast path, because this runs on every tick with thousands of groups: the group that pinned the oldest segment
        # last time usually still does.
        holder = self._groups.get(self._holder)
        if holder is not None and holder.needs_segments and holder.pinned_segment <= self._first_segment:
            return False
        return self._first_needed_segment() > self._first_segment

    def is_over_budget(self) -> bool:
        return self.bytes_total > self._log_bytes_max

    def is_disk_full(self) -> bool:
        """Return whether the node must reject all avoidable writes.

        It stays True until there is clearly space again.
        """
        return self._space.is_full()

    def has_reserve(self) -> bool:
        """Return whether a full disk still has enough space for deletes."""
        return self._space.has_reserve()

    @property
    def usable_bytes(self) -> int:
        """The free space above the reserve. Costs one system call."""
        return self._space.usable_bytes()

    @property
    def free_bytes(self) -> int:
        """The free space on the disk. Costs one system call."""
        return self._files.free_bytes()

    @property
    def segment_count(self) -> int:
        return self._tail.segment - self._first_segment + 1

    @property
    def bytes_total(self) -> int:
        """The size of the log on disk, excluding spares."""
        return sum(self._sizes.copy().values())

    @property
    def fsync_count(self) -> int:
        return self._writer.fsync_count

    @property
    def fsync_ns_total(self) -> int:
        return self._writer.fsync_ns_total

    def close(self) -> None:
        """Write the closing frame and close the files.

        The closing frame lets recovery distinguish damage to the last frames from a torn write.

        No write may be in progress.
        """
        is_all_written = self._writer.written == (self._tail.segment, self._tail.offset)
        if is_all_written and self._tail.is_segment_open and not self._writer.has_failed:
            closing = self._tail.place_frame(encode_records([]), FrameFlags.CLOSING, self._writer.written)
            self._writer.write([closing])
        self._frames.close()
        self._writer.close()
        self._files.close()

    def _apply(self, record: LogRecord, pending: PendingWrite) -> None:
        log = self._groups.get(record.group)
        if record.tombstone:
            if log is not None:
                # Safety: `release_segments` reads the groups in another thread, and must always find this one in one of
                # the two places.
                self._departing.append(log)
                pending.departed.append(log)
            apply_tombstone(self._groups, record)
            return
        if log is None:
            log = self._groups[record.group] = GroupLog(record.group)
            self._tail.reserve_footer_group()
        if not log.needs_segments:
            log.pinned_segment = pending.segment
        if record.relocated:
            # Safety: the new position cannot be read before it is written, so the old segment must stay until then.
            first, last = record.entries[0].index, record.entries[-1].index
            pending.copied.append((log, log.retain_old_positions(first, Index(last + 1))))
        # Safety: `release_segments` reads this in another thread, and must find the segment pinned while its entries
        # are removed.
        log.unsettled_count += 1
        if log.apply(record, pending.segment, pending.offset):
            pending.moved.append((log, log.oldest_segment(pending.segment)))
        else:
            log.unsettled_count -= 1
        self._tail.reserve_footer_entries(len(record.entries))

    def _first_needed_segment(self) -> int:
        """Return the first segment that is still needed."""
        # Safety: read this before the groups. Later appends go to this segment or a later one.
        stop = self._durable[0]
        if stop == self._first_segment:
            return stop
        for log in [*self._groups.values(), *self._departing]:
            if log.needs_segments and log.pinned_segment < stop:
                stop, self._holder = log.pinned_segment, log.group
        return stop

    def _release_segment(self, sequence: int) -> None:
        self._frames.close_segment(sequence)
        name = segment_name(sequence)
        file = self._files.open(name)
        file_bytes = file.size()
        file.close()
        if sequence < self._retired_stop:
            self._files.delete(name)
        else:
            self._space.recycle(name, file_bytes)
        del self._sizes[sequence]
        self._first_segment = sequence + 1
