"""Which segments may be released and when (P8), and how they are recycled."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

import pytest

from raftdoc.ids import GroupId, Incarnation, Index, Term
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles

from .damage import copy_disk
from .model import SEGMENT_BYTES, commit, entries, make_hard_state, open_log, read_log_model

BUSY, IDLE = GroupId(1), GroupId(2)


def fill(log: SharedLog, segment_count: int, group: GroupId = BUSY) -> Index:
    """Append entries to a group until the log has `segment_count` segments. Return the last index."""
    while log.segment_count < segment_count:
        append_one(log, group)
    return log.groups[group].last_index


def append_one(log: SharedLog, group: GroupId) -> None:
    last = log.groups[group].last_index if group in log.groups else 0
    commit(log, LogRecord(group, entries=entries(last + 1, last + 1, 1, b"x" * 600)))


def compact(log: SharedLog, group: GroupId, index: int) -> None:
    commit(log, LogRecord(group, compacted=(Index(index), Term(1))))


def segment_names(files: MemoryFiles) -> list[str]:
    return sorted(name for name in files.list_names() if name.endswith(".log"))


def test_segment_with_a_live_entry_is_not_released() -> None:
    log = open_log(MemoryFiles())
    last = fill(log, 4)
    compact(log, BUSY, 1)
    assert log.release_segments() == []
    compact(log, BUSY, last)
    assert len(log.release_segments()) == 3


def test_segments_are_released_oldest_first_up_to_the_first_live_entry() -> None:
    files = MemoryFiles()
    log = open_log(files)
    fill(log, 2)
    in_second = fill(log, 3) - 2
    fill(log, 4)
    compact(log, BUSY, in_second)
    assert [path.name for path in log.release_segments()] == ["0000000000000001.log"]
    assert segment_names(files)[0] == "0000000000000002.log"


def test_p8_no_segment_is_released_before_the_truncation_point_is_durable() -> None:
    log = open_log(MemoryFiles())
    last = fill(log, 3)
    pending = log.append([LogRecord(BUSY, compacted=(last, Term(1)))])
    assert log.release_segments() == []
    log.write([pending])
    assert log.release_segments() == []
    log.durable(pending)
    assert len(log.release_segments()) == 2


def test_p8_a_dropped_group_keeps_its_segments_until_its_tombstone_is_durable() -> None:
    log = open_log(MemoryFiles())
    fill(log, 3)
    pending = log.append([LogRecord(BUSY, tombstone=True)])
    assert BUSY not in log.groups
    assert log.release_segments() == []
    log.write([pending])
    log.durable(pending)
    assert len(log.release_segments()) == 2


@pytest.mark.parametrize(
    "record",
    [LogRecord(BUSY, compacted=(Index(99), Term(1))), LogRecord(BUSY, tombstone=True)],
    ids=["compacted", "tombstone"],
)
def test_p8_no_segment_is_released_while_the_freeing_record_is_being_appended(record: LogRecord) -> None:
    """`release_segments` runs in another thread, so it may run between any two lines of `append`."""
    log = open_log(MemoryFiles())
    fill(log, 3)
    released = []

    def release_on_each_line(frame: FrameType, event: str, argument: Any) -> Any:
        released.extend(log.release_segments())
        return release_on_each_line

    before = sys.gettrace()
    sys.settrace(release_on_each_line)
    try:
        log.append([record])
    finally:
        sys.settrace(before)
    assert released == []


def test_an_idle_group_pins_nothing_because_each_segment_repeats_its_state() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(IDLE, hard_state=make_hard_state(7, "n2")))
    for _ in range(5):
        compact(log, BUSY, fill(log, log.segment_count + 1))
        log.release_segments()
    assert log.segment_count == 1
    assert read_log_model(open_log(files, epoch=2)) == read_log_model(log)
    assert open_log(files, epoch=3).groups[IDLE].hard_state == make_hard_state(7, "n2")


def test_idle_group_that_resumes_pins_only_the_segment_of_its_new_entry() -> None:
    log = open_log(MemoryFiles())
    append_one(log, IDLE)
    compact(log, IDLE, 1)
    last = fill(log, 4)
    append_one(log, IDLE)
    compact(log, BUSY, last)
    assert len(log.release_segments()) == 3


def test_older_segments_are_not_released_until_the_new_segment_is_durable() -> None:
    """The state of idle groups would be lost, because the only other copy is in the new segment's table."""
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(IDLE, hard_state=make_hard_state(7, "n2")))
    for _ in range(5):
        log.append([LogRecord(IDLE, hard_state=make_hard_state(8))] * 80)
    assert log.segment_count > 1
    assert log.release_segments() == []
    assert open_log(files, epoch=2).groups[IDLE].hard_state == make_hard_state(7, "n2")


def test_entries_appended_after_a_full_compaction_pin_their_segment() -> None:
    files = MemoryFiles()
    log = open_log(files)
    append_one(log, IDLE)
    compaction = log.append([LogRecord(IDLE, compacted=(Index(1), Term(1)))])
    awakening = log.append([LogRecord(IDLE, entries=entries(2, 2))])
    log.write([compaction, awakening])
    log.durable(compaction)
    log.durable(awakening)
    compact(log, BUSY, fill(log, 3))
    assert log.release_segments() == []
    assert read_log_model(open_log(files, epoch=2)) == read_log_model(log)


def test_released_segments_are_reused_without_new_allocation() -> None:
    files = MemoryFiles()
    log = open_log(files)
    for _ in range(3):
        compact(log, BUSY, fill(log, log.segment_count + 1))
        log.release_segments()
    taken = files.free_bytes()
    for _ in range(20):
        compact(log, BUSY, fill(log, log.segment_count + 1))
        log.release_segments()
    assert files.free_bytes() == taken


def test_oversized_segment_is_not_reused() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(BUSY, entries=entries(1, 1, 1, b"x" * 3 * SEGMENT_BYTES)))
    compact(log, BUSY, fill(log, 2))
    log.release_segments()
    assert {files.open(name).size() for name in files.list_names() if name.startswith("spare")} == {SEGMENT_BYTES}


def test_foreign_files_in_the_log_directory_are_left_alone() -> None:
    files = MemoryFiles()
    open_log(files).close()
    copies = ["spare-1.bak", "spare-copy", "0000000000000001.log~"]
    for name in copies:
        files.create(name, SEGMENT_BYTES, zeroed=False)
    open_log(files)
    assert set(copies) <= set(files.list_names())


def test_a_crash_at_every_step_of_a_release_keeps_the_log() -> None:
    files = MemoryFiles(auto_settle=False)
    log = open_log(files)
    compact(log, BUSY, fill(log, 5) - 1)
    files.make_durable()
    log.release_segments()
    expected = read_log_model(log)
    assert len(files.unsettled) >= 4
    for done in range(len(files.unsettled) + 1):
        copy = MemoryFiles(auto_settle=False)
        again = open_log(copy)
        compact(again, BUSY, fill(again, 5) - 1)
        copy.make_durable()
        again.release_segments()
        copy.crash_after(done, lambda sector: False)
        assert read_log_model(open_log(copy, epoch=2)) == expected


def test_few_entries_of_a_lagging_group_are_relocated_so_old_segments_are_released() -> None:
    files = MemoryFiles()
    log = open_log(files, log_bytes_max=4 * SEGMENT_BYTES)
    commit(log, LogRecord(IDLE, entries=entries(1, 3, 1, b"lagging")))
    for _ in range(12):
        compact(log, BUSY, fill(log, log.segment_count + 1))
        while (pending := log.relocate(10)) is not None:
            log.write([pending])
            log.durable(pending)
        log.release_segments()
        assert log.segment_count <= 5
    expected = read_log_model(log)
    assert expected.groups[IDLE].entries == entries(1, 3, 1, b"lagging")
    assert read_log_model(open_log(files, epoch=2)) == expected


def lagging_log() -> SharedLog:
    """Return a log over its budget. The only live entries in its oldest segment are 1 to 3 of one group."""
    log = open_log(MemoryFiles(), log_bytes_max=2 * SEGMENT_BYTES)
    commit(log, LogRecord(IDLE, entries=entries(1, 3, 1, b"lagging")))
    compact(log, BUSY, fill(log, 5))
    return log


def test_relocated_entries_are_not_read_from_the_copy_before_it_is_durable() -> None:
    """Found by node simulation seed 20139: reading such an entry stopped the node, as its frame was unwritten."""
    log = lagging_log()
    pending = log.relocate(1000)
    assert pending is not None
    reader = log.reader(IDLE)
    assert tuple(reader.read(Index(1), Index(3), 1000)) == entries(1, 3, 1, b"lagging")
    log.write([pending])
    log.durable(pending)
    assert log.release_segments() != []
    assert tuple(reader.read(Index(1), Index(3), 1000)) == entries(1, 3, 1, b"lagging")


def test_entries_replaced_during_relocation_are_read_in_their_new_version() -> None:
    log = lagging_log()
    pending = log.relocate(1000)
    assert pending is not None
    later = log.append([LogRecord(IDLE, truncate_from=Index(3), entries=entries(3, 3, 2, b"new"))])
    log.write([pending, later])
    log.durable(pending)
    log.durable(later)
    assert tuple(log.reader(IDLE).read(Index(3), Index(3), 1000)) == entries(3, 3, 2, b"new")


def test_group_that_fills_the_log_by_itself_is_not_relocated() -> None:
    log = open_log(MemoryFiles(), log_bytes_max=2 * SEGMENT_BYTES)
    fill(log, 6)
    assert log.relocate(1 << 20) is None


def test_nothing_is_relocated_below_the_size_budget() -> None:
    log = open_log(MemoryFiles(), log_bytes_max=8 * SEGMENT_BYTES)
    commit(log, LogRecord(IDLE, entries=entries(1, 3)))
    compact(log, BUSY, fill(log, 6))
    assert log.relocate(1 << 20) is None


def test_recovery_locates_relocated_entries_after_their_segment_is_released() -> None:
    """Found by seed 1042: the segment table lists entries of a released segment, which later records relocate."""
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(IDLE, entries=entries(1, 4)))
    compact(log, BUSY, fill(log, 2))
    commit(log, LogRecord(IDLE, relocated=True, entries=entries(3, 3)))
    commit(log, LogRecord(IDLE, compacted=(Index(2), Term(1)), entries=entries(5, 5)))
    commit(log, LogRecord(IDLE, relocated=True, entries=entries(4, 4)))
    assert len(log.release_segments()) == 1
    assert read_log_model(open_log(files, epoch=2)) == read_log_model(log)


@pytest.mark.parametrize(
    "records",
    [
        [LogRecord(IDLE, compacted=(Index(3), Term(2)), incarnation=Incarnation(2))],
        [
            LogRecord(IDLE, truncate_from=Index(3), entries=entries(3, 3, 2)),
            LogRecord(IDLE, compacted=(Index(3), Term(2))),
        ],
    ],
    ids=["snapshot", "new leader"],
)
def test_idle_group_with_a_truncated_log_pins_no_segment_after_a_restart(records: list[LogRecord]) -> None:
    """The first footer lists entries both before and after the index of the group's now empty log."""
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(IDLE, entries=entries(1, 5)))
    fill(log, 2)
    commit(log, *records)
    last = fill(log, 4)
    log = open_log(files, epoch=2, log_bytes_max=2 * SEGMENT_BYTES)
    compact(log, BUSY, last)
    assert log.relocate(1000) is None
    assert len(log.release_segments()) == 3


def test_hard_state_of_a_removed_replica_survives_segment_release_and_restarts() -> None:
    files = MemoryFiles()
    log = open_log(files)
    last = fill(log, 3)
    commit(log, LogRecord(BUSY, tombstone=True, hard_state=make_hard_state(7, "n2")))
    assert BUSY not in log.groups
    assert len(log.release_segments()) == 2
    for epoch in (2, 3):
        fill(log, log.segment_count + 2, IDLE)
        log = open_log(copy_disk(files), epoch=epoch)
        left = log.departed_groups[BUSY]
        assert (left.hard_state, left.floor) == (make_hard_state(7, "n2"), (Term(1), last))
        assert (left.last_index, left.incarnation) == (0, 0)


def test_recreated_group_starts_at_index_1_and_keeps_its_earlier_floor() -> None:
    files = MemoryFiles()
    log = open_log(files)
    last = fill(log, 2)
    commit(log, LogRecord(BUSY, tombstone=True, hard_state=make_hard_state(7)))
    commit(log, LogRecord(BUSY, hard_state=make_hard_state(8), incarnation=Incarnation(2), entries=entries(1, 3)))
    for found in (log, open_log(copy_disk(files), epoch=2)):
        assert found.departed_groups == {}
        group = found.groups[BUSY]
        assert (group.last_index, group.floor, group.hard_state.term) == (3, (Term(1), last), 8)


def test_tombstone_without_hard_state_removes_the_group_completely() -> None:
    files = MemoryFiles()
    log = open_log(files)
    fill(log, 2)
    commit(log, LogRecord(BUSY, tombstone=True, hard_state=make_hard_state(7)))
    commit(log, LogRecord(BUSY, tombstone=True))
    for found in (log, open_log(copy_disk(files), epoch=2)):
        assert found.group(BUSY) is None


def test_segment_in_which_a_group_has_only_lost_entries_is_not_pinned_by_its_later_ones() -> None:
    log = open_log(MemoryFiles())
    append_one(log, IDLE)
    frames = [log.append([LogRecord(IDLE, compacted=(Index(1), Term(1)))])]
    frames.append(log.append([LogRecord(IDLE, entries=entries(2, 2, 1, b"x" * SEGMENT_BYTES))]))
    log.write(frames)
    for frame in frames:
        log.durable(frame)
    assert len(log.release_segments()) == 1


def test_retiring_reads_a_limited_number_of_entries_per_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.storage.log.log.RETIRED_ENTRIES_MAX", 4)
    log = open_log(MemoryFiles())
    for index in (1, 2, 3):
        commit(log, *[LogRecord(group, entries=entries(index, index, 1, b"")) for group in (IDLE, BUSY)])
    assert log.retire_segments()
    counts = []
    while (pending := log.relocate(SEGMENT_BYTES)) is not None:
        counts.append(sum(len(span.offsets) for _, old in pending.copied for span in old.spans))
        log.write([pending])
        log.durable(pending)
    assert counts == [0, 4, 2]
