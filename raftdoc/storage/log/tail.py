"""The event loop's side of the log's tail: assigns a segment and an offset to each new frame."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftdoc.ids import GroupId
from raftdoc.storage.log.frames import HEADER_BYTES, FrameFlags, encode_frame
from raftdoc.storage.log.group_log import GroupLog
from raftdoc.storage.log.recovery import RecoveredLog
from raftdoc.storage.log.segments import TRAILER_BYTES, SegmentHeader, encode_footer, encode_header, encode_table
from raftdoc.storage.log.writing import PendingWrite, SegmentRollover

FOOTER_GROUP_BYTES: Final = 64
FOOTER_ENTRY_BYTES: Final = 4


class LogTail:
    """`segment` and `offset` are the position of the next frame, if it fits there."""

    def __init__(
        self, groups: Mapping[GroupId, GroupLog], recovered: RecoveredLog, *, segment_bytes: int, epoch: int
    ) -> None:
        header = recovered.last_header
        self.segment = recovered.last_segment
        self.offset = recovered.stop
        self.is_segment_open = header is not None and not recovered.is_sealed
        """If False, the next frame starts a new segment, whatever its size."""
        self._groups = groups
        self._segment_bytes = segment_bytes
        self._epoch = epoch
        self._flags = FrameFlags.OPENING
        self._file_bytes = 0 if header is None else header.file_bytes
        # The space reserved for the footer at the end of the segment. If it turns out too small, the file grows.
        self._footer_bytes = recovered.entry_count * FOOTER_ENTRY_BYTES + self._empty_footer_bytes()

    def place_frame(self, body: bytes, flags: FrameFlags, durable: tuple[int, int]) -> PendingWrite:
        """Encode a frame at the next position.

        Everything up to `durable`, a (segment, offset), is known to be durable.
        """
        size = HEADER_BYTES + len(body)
        roll = None
        if not self.is_segment_open or self.offset + size + self._footer_bytes > self._file_bytes:
            roll = self._roll_segment(size)
        segment, offset = self.segment, self.offset
        buffers = encode_frame(
            body,
            flags=flags | self._flags if self._flags else flags,
            segment=segment,
            epoch=self._epoch,
            offset=offset,
            durable_offset=durable[1] if durable[0] == segment else 0,
        )
        self._flags = FrameFlags.NONE
        self.offset = offset + size
        return PendingWrite(segment, offset, buffers, roll)

    def end_segment(self) -> None:
        """Make the next frame start a new segment."""
        self._footer_bytes = self._file_bytes

    def reserve_footer_entries(self, count: int) -> None:
        """Reserve space in the footer for the positions of entries."""
        self._footer_bytes += FOOTER_ENTRY_BYTES * count

    def reserve_footer_group(self) -> None:
        """Reserve space in the footer for one more group."""
        self._footer_bytes += FOOTER_GROUP_BYTES

    def _roll_segment(self, frame_bytes: int) -> SegmentRollover:
        """Start the next segment. Its table holds the state before its first frame."""
        footer, footer_offset = None, 0
        if self.is_segment_open:
            footer, footer_offset = encode_footer(self._groups.values(), self.segment, self.offset, self._file_bytes)
        self.segment += 1
        self.is_segment_open = True
        self._footer_bytes = self._empty_footer_bytes()
        header = SegmentHeader(self.segment, 0, self._epoch, encode_table(self._groups.values()))
        self.offset = header.first_frame_offset
        self._file_bytes = max(self._segment_bytes, header.first_frame_offset + frame_bytes + self._footer_bytes)
        encoded = encode_header(header._replace(file_bytes=self._file_bytes))
        return SegmentRollover(self.segment, encoded, self._file_bytes, footer, footer_offset)

    def _empty_footer_bytes(self) -> int:
        """Return the approximate size of a footer without entries."""
        table_bytes = len(encode_table(self._groups.values()))
        return table_bytes + FOOTER_GROUP_BYTES * (1 + len(self._groups)) + 2 * TRAILER_BYTES
