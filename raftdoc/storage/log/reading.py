"""Reads frames back from disk. Each frame is verified before anything in it is used (P10)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from threading import Lock

from raftdoc.errors import DiskFailed, LogCorrupt
from raftdoc.ids import GroupId, Index
from raftdoc.raft.messages import Entry
from raftdoc.storage.log.files import LogFile, LogFiles
from raftdoc.storage.log.frames import HEADER_BYTES, is_intact, parse_header
from raftdoc.storage.log.group_log import GroupLog
from raftdoc.storage.log.records import LogRecord, decode_records
from raftdoc.storage.log.segments import segment_name

READ_AHEAD_BYTES = 32 * 1024
ENTRY_READ_BATCH_BYTES = 1 << 20
OPEN_SEGMENTS_MAX = 16


class FrameReader:
    """Reads verified frames of durable segments. It keeps a limited number of files open."""

    def __init__(self, files: LogFiles) -> None:
        self._files = files
        self._open: dict[int, LogFile] = {}
        # The event loop reads the files, while the thread that releases segments closes them.
        self._lock = Lock()

    def read_records(self, segment: int, offset: int) -> list[LogRecord]:
        """Return the records of the frame at offset.

        Raises:
            LogCorrupt: the frame is not the one that was written there.
            DiskFailed: it cannot be read.
        """
        data = self._read(segment, offset, READ_AHEAD_BYTES)
        header = parse_header(data)
        if header is not None and header.segment == segment and header.offset == offset:
            frame_bytes = HEADER_BYTES + header.body_bytes
            if frame_bytes > len(data):
                data += self._read(segment, offset + len(data), frame_bytes - len(data))
            if len(data) >= frame_bytes and is_intact(memoryview(data)[:frame_bytes]):
                return decode_records(memoryview(data)[HEADER_BYTES:frame_bytes])
        raise LogCorrupt(self.path(segment), offset, "a frame that was written here is damaged")

    def path(self, segment: int) -> str:
        return str(self._files.path(segment_name(segment)))

    def close_segment(self, segment: int) -> None:
        """Close the file of a released segment."""
        with self._lock:
            file = self._open.pop(segment, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        for segment in list(self._open):
            self.close_segment(segment)

    def _read(self, segment: int, offset: int, size: int) -> bytes:
        try:
            return self._get_open_file(segment).read(offset, size)
        except OSError as error:
            raise DiskFailed(f"reading {self.path(segment)} from offset {offset} failed: {error}") from error

    def _get_open_file(self, segment: int) -> LogFile:
        with self._lock:
            file = self._open.pop(segment, None)
            if file is None:
                if len(self._open) >= OPEN_SEGMENTS_MAX:
                    self._open.pop(next(iter(self._open))).close()
                file = self._files.open(segment_name(segment))
            # LRU order: the most recently used file is last in the dict, and the first is closed when there are too
            # many.
            self._open[segment] = file
        return file


class GroupReader:
    """The `EntryReader` of one group's Raft core. It reads durable entries that are no longer in memory."""

    def __init__(self, group: GroupId, groups: Mapping[GroupId, GroupLog], frames: FrameReader) -> None:
        """Create a reader for the entries of `group`, which need not exist yet."""
        self._group = group
        self._groups = groups
        self._frames = frames

    def read(self, first: Index, last: Index, bytes_max: int) -> list[Entry]:
        """Return the entries from `first` to `last` inclusive, limited to `bytes_max` of payload, but at least one.

        Raises:
            LogCorrupt: a frame is damaged, or does not contain the entries that were appended.
            DiskFailed: a frame cannot be read.
        """
        assert first <= last, (first, last)
        entries: list[Entry] = []
        total = 0
        index = first
        while index <= last:
            for entry in self._entries_from(index, last):
                total += len(entry.payload)
                if entries and total > bytes_max:
                    return entries
                entries.append(entry)
            index = Index(entries[-1].index + 1)
        return entries

    def iter_entries(self, first: Index, last: Index) -> Iterator[Entry]:
        """Yield the entries from `first` to `last` inclusive, with only one batch in memory. Raises like `read`."""
        while first <= last:
            entries = self.read(first, last, ENTRY_READ_BATCH_BYTES)
            yield from entries
            first = Index(entries[-1].index + 1)

    def _entries_from(self, index: Index, last: Index) -> list[Entry]:
        """Return the live entries from `index` on that are stored in the same frame as `index`."""
        log = self._groups[self._group]
        segment, offset = position = log.locate(index)
        found: dict[int, Entry] = {}
        for record in self._frames.read_records(segment, offset):
            if record.group == self._group:
                # A later record of the same frame may have replaced what an earlier one appended.
                found.update((row[0], Entry._make(row)) for row in record.entries)
        entries: list[Entry] = []
        while index in found and index <= last and log.locate(index) == position:
            entries.append(found[index])
            index = Index(index + 1)
        if not entries:
            raise self._build_missing_entry_error(segment, offset, index)
        return entries

    def _build_missing_entry_error(self, segment: int, offset: int, index: Index) -> LogCorrupt:
        path = self._frames.path(segment)
        return LogCorrupt(path, offset, f"the frame of entry {index} of group {self._group} does not contain it")
