"""Retention of the change log: its settings record (META `changes`), and the trimming of old changes.

The log is trimmed in whole segments, oldest first. A segment is closed when it reaches its share of the log's size or
retention time. The counters of the open segment are in `MachineProgress`. Trimming only advances `first`. The records
below it are deleted later in bounded steps, like the documents of a dropped collection. All of this depends only on log
time and stored data, so every replica trims the same changes at the same entry.

The log has two kinds of user. *Readers* (feeds, snapshots, backups and splits) may return with an old position, so they
get the full retention. Transactions validate their queries against recent changes only. If transactions alone need the
log, or its old documents, these are recorded only until the first change that is VALIDATION_KEEP_MS after a validation.
A transaction that turns out to need a discarded change becomes a reader, so that its next attempt can commit.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.errors import StateCorrupt
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.limits import (
    CHANGES_BYTES_MAX,
    CHANGES_KEEP_MS,
    CHANGES_KEEP_MS_MIN,
    CHANGES_UNREAD_MS_MAX,
    MIB,
    VALIDATION_BYTES_MAX,
    VALIDATION_KEEP_MS,
)
from raftdoc.statemachine.operation_time import last_operation_time_at
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, MachineProgress
from raftdoc.storage.engine import Engine, EngineSnapshot
from raftdoc.storage.keyspace import GroupKeys

CHANGES_META_NAME: Final = "changes"
"""The name of the META record, which exists only while the log is enabled."""
DISCARDED_META_NAME: Final = "changes_discarded"
"""The name of the META record with the position up to which the changes recorded for transactions were discarded."""
EARLY_COMMIT_META_NAME: Final = "early_commit"
"""The name of the META record that stores a lower bound for the time at which this shard's history can start.

While history is off, a shard may apply a cross-shard transaction whose commit time is ahead of the shard's log time.
The record stores the latest such commit time. History lacks these transactions, so it cannot start any earlier.
"""

SEGMENT_COUNT: Final = 32
"""The approximate number of segments into which the retention time, and the retained bytes, are divided."""
DATA_SIZE_DIVISOR: Final = 10
"""The log may grow to a tenth of the total size of the documents."""


class ChangeLogLimits(NamedTuple):
    """The limits of the log. They are the same on every replica."""

    bytes_max: int = CHANGES_BYTES_MAX
    segment_bytes_min: int = 16 * MIB


DEFAULT_LIMITS: Final = ChangeLogLimits()


class ChangeLogSegment(NamedTuple):
    last: int
    """The position of the segment's last change."""
    time_ms: int
    """The log time of the segment's last change."""
    byte_count: int
    digest: int


class ChangeLog(NamedTuple):
    first: int
    """Every change above this position is in the log."""
    first_old: int | None
    """Every change above this position includes the old document. None if old documents are not kept."""
    begun_ms: int
    """The log time at which the open segment began."""
    read_ms: int
    """The log time at which a reader last registered, or 0 if only transactions have used the log."""
    keep_ms: int = CHANGES_KEEP_MS
    is_kept: bool = False
    """Whether the log was configured to stay enabled even without readers."""
    segments: tuple[ChangeLogSegment, ...] = ()
    first_time: int = 0
    """Every change after this operation time is in the log. 0 if the log was enabled before cluster version 3."""
    is_borrowed: bool = False
    """Whether a split enabled the log and has been its only reader."""
    validated_ms: int = 0
    """If only transactions need old documents: the log time at which a validation last registered. Otherwise 0."""
    first_history: int = 0
    """The position at which history was turned on, or 0 if it is off. Trimming does not advance it."""
    has_versions: bool = False
    """Whether history has ever been on. If so, trimming a change must also delete its entry in the history index."""
    late: tuple[tuple[int, int], ...] = ()
    """With history: (commit time, log time) pairs for cross-shard commits that this shard logged unusually late."""
    unordered_ms: tuple[int, ...] = ()
    """The first and last time of a range in which reads of the past are rejected, or empty. Set only with history.

    The range arises when the log times of a cross-shard transaction's groups are too far apart to be aligned. The
    groups then disagree on when, within the range, the transaction happened.
    """

    @property
    def keeps_history(self) -> bool:
        return self.first_history > 0

    @property
    def is_for_validation(self) -> bool:
        """Whether only transactions have used the log."""
        return bool(self.validated_ms) and not self.read_ms and not self.is_kept

    @property
    def has_readers(self) -> bool:
        """Whether the log is enabled for more than a split and transactions."""
        return not self.is_borrowed and not self.is_for_validation

    @property
    def keeps_old_for_readers(self) -> bool:
        return self.first_old is not None and not self.validated_ms

    @property
    def closed_segment_bytes(self) -> int:
        return sum([segment.byte_count for segment in self.segments])

    def encode(self) -> bytes:
        segments = [(*segment[:3], segment.digest.to_bytes(DIGEST_BYTES, "big")) for segment in self.segments]
        # Omit the trailing fields that are unused, because older cluster versions do not have them.
        later = [self.first_time, self.is_borrowed, self.validated_ms, self.first_history, self.has_versions, self.late]
        later.append(self.unordered_ms)
        while later and not later[-1]:
            later.pop()
        record: bytes = msgpack.packb((*self[:-8], segments, *later))
        return record


def entry_end_position(index: Index) -> int:
    """Return the position after all changes of an entry, and before those of the next one."""
    return (index + 1 << REVISION_ORDINAL_BITS) - 1


def should_close_segment(log: ChangeLog, progress: MachineProgress, bounds: ChangeLogLimits) -> bool:
    """Return whether the open segment must be closed. The log is trimmed only when a segment is closed."""
    time_ms = progress.log_time_ms
    if time_ms - log.begun_ms >= log.keep_ms // SEGMENT_COUNT or needs_trimming(log, progress, time_ms):
        return True
    byte_count = progress.change_bytes
    return byte_count >= bounds.segment_bytes_min and byte_count >= log.closed_segment_bytes // SEGMENT_COUNT


def close_segment(log: ChangeLog, progress: MachineProgress) -> ChangeLog:
    """Close the open segment, reset the counters in `progress`, and return the updated log."""
    segments = log.segments
    if progress.change_bytes:
        last = progress.change_position, progress.change_ms
        segments += (ChangeLogSegment(*last, progress.change_bytes, progress.change_digest),)
    progress.change_bytes = progress.change_digest = 0
    return log._replace(begun_ms=progress.log_time_ms, segments=segments)


def trim_expired(log: ChangeLog, time_ms: int, data_bytes: int, bounds: ChangeLogLimits) -> ChangeLog | None:
    """Return the log without its expired segments, or None if it has no readers and is to be disabled."""
    if _is_abandoned(log, time_ms):
        return None
    byte_count, bytes_max = log.closed_segment_bytes, max(bounds.bytes_max, data_bytes // DATA_SIZE_DIVISOR)
    bytes_max, age_ms_min = (VALIDATION_BYTES_MAX, 0) if log.is_for_validation else (bytes_max, CHANGES_KEEP_MS_MIN)
    if log.first_history:
        # With history, changes are promised for all of `keep_ms`, so the size limit must not trim younger ones.
        age_ms_min = log.keep_ms
    first, count = log.first, 0
    for segment in log.segments:
        age_ms = time_ms - segment.time_ms
        if age_ms < log.keep_ms and (byte_count <= bytes_max or age_ms < age_ms_min):
            break
        first, count = segment.last, count + 1
        byte_count -= segment.byte_count
    first_old = None if log.first_old is None else max(first, log.first_old)
    if count and log.first_time:
        log = log._replace(first_time=last_operation_time_at(log.segments[count - 1].time_ms))
    return log._replace(first=first, first_old=first_old, segments=log.segments[count:])


def end_validation(log: ChangeLog, progress: MachineProgress) -> ChangeLog | None:
    """Return the log without what only transactions needed, if they have ended. None disables the log.

    This waits for a change that no transaction needs. A log without changes costs nothing, and the first validation
    after it was disabled would fail.
    """
    if progress.change_ms - log.validated_ms < VALIDATION_KEEP_MS:
        return log
    return None if log.is_for_validation else log._replace(first_old=None, validated_ms=0)


def needs_trimming(log: ChangeLog, progress: MachineProgress, time_ms: int) -> bool:
    """Return whether an entry at `time_ms` would trim the log. An idle group must then propose one."""
    if _is_abandoned(log, time_ms):
        return True
    oldest_ms = log.segments[0].time_ms if log.segments else progress.change_ms if progress.change_bytes else time_ms
    # Allow one extra segment interval, because an open segment must be closed before it can be trimmed.
    return time_ms - oldest_ms >= log.keep_ms + log.keep_ms // SEGMENT_COUNT


def _is_abandoned(log: ChangeLog, time_ms: int) -> bool:
    return not log.is_kept and time_ms - (log.read_ms or log.validated_ms) >= CHANGES_UNREAD_MS_MAX


def log_digest(log: ChangeLog, progress: MachineProgress) -> int:
    """Return the digest of the retained changes."""
    return (sum([segment.digest for segment in log.segments]) + progress.change_digest) & DIGEST_MASK


def load_log(reader: Engine | EngineSnapshot, keys: GroupKeys) -> ChangeLog | None:
    """Return the stored ChangeLog record, or None if the log is disabled.

    Raises:
        StateCorrupt: the record cannot be read.
    """
    stored = reader.get(keys.meta_key(CHANGES_META_NAME))
    return None if stored is None else parse_log(keys, stored)


def parse_log(keys: GroupKeys, stored: bytes) -> ChangeLog:
    """Parse a stored META record into a ChangeLog. Raises the same errors as `load_log`."""
    try:
        log = ChangeLog(*msgpack.unpackb(stored))
        segments = tuple([_decode_segment(*record) for record in log.segments])
        late = tuple([(commit, logged) for commit, logged in log.late])
        return log._replace(segments=segments, late=late, unordered_ms=tuple(log.unordered_ms))
    except (ValueError, TypeError) as error:
        raise StateCorrupt(f"group {keys.group}: the record META {CHANGES_META_NAME!r}: {error}") from error


def _decode_segment(last: int, time_ms: int, byte_count: int, digest: Any) -> ChangeLogSegment:
    return ChangeLogSegment(last, time_ms, byte_count, int.from_bytes(digest, "big"))
