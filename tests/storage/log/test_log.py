"""The shared log in normal operation, and on a disk that is full or fails."""

from __future__ import annotations

from errno import EIO, ENOSPC
from itertools import pairwise
from pathlib import Path

import pytest

from raftdoc.errors import LogCorrupt
from raftdoc.ids import GroupId, Incarnation, Index, NodeId, Term
from raftdoc.raft import Configuration
from raftdoc.raft.messages import HardState
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles
from raftdoc.storage.log.recovery import CHUNK_BYTES
from raftdoc.storage.log.space import LogSpaceManager

from .damage import flip_bit
from .model import SEGMENT_BYTES, commit, entries, entry, make_hard_state, open_log, read_log_model

FIRST, SECOND = GroupId(1), GroupId(2)


def test_an_empty_directory_is_an_empty_log(tmp_path: Path) -> None:
    log = SharedLog.open(tmp_path, segment_bytes=SEGMENT_BYTES)
    assert (log.groups, log.segment_count) == ({}, 0)
    log.close()
    assert SharedLog.open(tmp_path, segment_bytes=SEGMENT_BYTES).groups == {}


def test_all_state_of_a_group_is_recovered_after_reopening(tmp_path: Path) -> None:
    configuration = Configuration((NodeId("n1"), NodeId("n2")), (NodeId("n1"),), (NodeId("n3"),))
    log = SharedLog.open(tmp_path, segment_bytes=1 << 20)
    commit(
        log,
        LogRecord(
            FIRST,
            hard_state=HardState(Term(3), NodeId("n2"), Index(4)),
            compacted=(Index(2), Term(1)),
            entries=(*entries(3, 4, 2), *entries(5, 5, 3)),
            configuration=configuration,
            incarnation=Incarnation(9),
        ),
    )
    log.close()
    found = SharedLog.open(tmp_path, segment_bytes=1 << 20).groups[FIRST]
    assert found.hard_state == HardState(Term(3), NodeId("n2"), Index(4))
    assert (found.configuration, found.incarnation) == (configuration, Incarnation(9))
    assert (found.compacted_index, found.compacted_term) == (2, 1)
    assert (found.last_index, found.last_term, found.term_runs) == (5, 3, ((3, 2), (5, 3)))


@pytest.mark.usual_cases(4)
@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("first_bytes", [1, CHUNK_BYTES - 160, CHUNK_BYTES - 120, CHUNK_BYTES - 80, CHUNK_BYTES])
def test_frame_larger_than_one_read_chunk_is_recovered(first_bytes: int, *, is_closed: bool) -> None:
    """The frame's header may lie inside the previous chunk, across its end, or after it."""
    files = MemoryFiles()
    log = open_log(files, segment_bytes=4 * CHUNK_BYTES)
    for index, byte_count in enumerate((first_bytes, CHUNK_BYTES), 1):
        commit(log, LogRecord(FIRST, entries=entries(index, index, 1, b"x" * byte_count)))
    if is_closed:
        log.close()
    assert open_log(files, epoch=2, segment_bytes=4 * CHUNK_BYTES).groups[FIRST].last_index == 2


def test_segment_extended_by_a_torn_footer_is_sealed_at_its_new_end() -> None:
    """Relocated entries make the first footer outgrow its reserved space. They are compacted before the second."""
    files = MemoryFiles(auto_settle=False)
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 120, 1, b"")))
    commit(log, *[LogRecord(FIRST, relocated=True, entries=entries(at, at, 1, b"")) for at in range(1, 121, 2)])
    commit(log, LogRecord(FIRST, entries=entries(121, 121, 1, b"x" * 976)))
    files.make_durable()
    too_long = LogRecord(FIRST, entries=entries(122, 122, 1, b"x" * 1000))
    log.write([log.append([too_long])])
    footer = files.unsettled[0]
    assert footer.offset + footer.size > SEGMENT_BYTES
    files.crash_after(0, lambda _: False)
    log = open_log(files, epoch=2)
    commit(log, LogRecord(FIRST, compacted=(Index(120), Term(1))))
    commit(log, too_long)
    assert log.segment_count == 2
    assert open_log(files, epoch=3).groups[FIRST].last_index == 122


def test_groups_share_segments_but_read_only_their_own_entries() -> None:
    files = MemoryFiles()
    log = open_log(files)
    for index in range(1, 60):
        records = [LogRecord(GroupId(group), entries=entries(index, index, 1, b"%d" % group)) for group in range(8)]
        commit(log, *records)
    again = open_log(files, epoch=2)
    assert read_log_model(again) == read_log_model(log)
    for group in range(8):
        found = again.reader(GroupId(group)).read(Index(1), Index(59), 1 << 20)
        assert {found_entry.payload for found_entry in found} == {b"%d" % group}


def test_read_returns_at_least_one_entry_and_no_more_than_asked_for() -> None:
    log = open_log(MemoryFiles())
    commit(log, LogRecord(FIRST, entries=entries(1, 10, 1, b"x" * 100)))
    read = log.reader(FIRST).read
    assert [found.index for found in read(Index(3), Index(10), 1)] == [3]
    assert [found.index for found in read(Index(3), Index(10), 350)] == [3, 4, 5]
    assert [found.index for found in read(Index(3), Index(4), 1 << 20)] == [3, 4]


def test_read_returns_the_replacement_if_a_frame_truncates_its_own_entries() -> None:
    log = open_log(MemoryFiles())
    commit(
        log,
        LogRecord(FIRST, entries=entries(1, 3, 1, b"old")),
        LogRecord(FIRST, truncate_from=Index(2), entries=entries(2, 3, 2, b"new")),
    )
    found = log.reader(FIRST).read(Index(1), Index(3), 1 << 20)
    assert [found_entry.payload for found_entry in found] == [b"old", b"new", b"new"]


def test_p5_and_p6_term_change_truncation_and_append_are_written_atomically() -> None:
    files = MemoryFiles(auto_settle=False)
    log = open_log(files)
    commit(log, LogRecord(FIRST, hard_state=make_hard_state(1), entries=entries(1, 5, 1)))
    files.make_durable()
    before = read_log_model(log)
    commit(log, LogRecord(FIRST, hard_state=make_hard_state(2), truncate_from=Index(3), entries=entries(3, 6, 2)))
    after = read_log_model(log)
    (operation,) = files.unsettled
    for sector_count in range(operation.size // 512 + 2):
        copy = MemoryFiles(auto_settle=False)
        again = open_log(copy)
        commit(again, LogRecord(FIRST, hard_state=make_hard_state(1), entries=entries(1, 5, 1)))
        copy.make_durable()
        commit(again, LogRecord(FIRST, hard_state=make_hard_state(2), truncate_from=Index(3), entries=entries(3, 6, 2)))
        copy.crash_after(0, lambda sector, count=sector_count: sector < count)  # type: ignore[misc]
        assert read_log_model(open_log(copy, epoch=2)) in (before, after)


@pytest.mark.parametrize(("hint", "clamped"), [(0, 2), (1, 2), (3, 3), (5, 5), (99, 5)])
def test_p11_recovered_commit_index_is_clamped_to_the_log_range(hint: int, clamped: int) -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(
        log,
        LogRecord(
            FIRST, compacted=(Index(2), Term(1)), entries=entries(3, 5), hard_state=make_hard_state(1, None, hint)
        ),
    )
    assert open_log(files, epoch=2).groups[FIRST].hard_state.commit == clamped


def test_segments_roll_and_their_frames_lie_within_the_file() -> None:
    files = MemoryFiles()
    log = open_log(files)
    for index in range(1, 200):
        commit(log, LogRecord(FIRST, entries=entries(index, index, 1, b"x" * (index * 37 % 500))))
    names = sorted(name for name in files.list_names() if name.endswith(".log"))
    assert log.segment_count == len(names) > 8
    assert {files.open(name).size() for name in names} == {SEGMENT_BYTES}
    assert read_log_model(open_log(files, epoch=2)) == read_log_model(log)


def test_frame_larger_than_a_segment_gets_its_own_segment() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 1)))
    commit(log, LogRecord(FIRST, entries=entries(2, 2, 1, b"x" * 5 * SEGMENT_BYTES)))
    commit(log, LogRecord(FIRST, entries=entries(3, 3)))
    assert log.segment_count == 3
    assert read_log_model(open_log(files, epoch=2)) == read_log_model(log)


def test_recovery_reads_no_frame_of_a_sealed_segment() -> None:
    files = MemoryFiles()
    log = open_log(files)
    while log.segment_count < 3:
        index = log.groups[FIRST].last_index + 1 if log.groups else 1
        commit(log, LogRecord(FIRST, entries=entries(index, index, 1, b"x" * 300)))
    flip_bit(files, "0000000000000001.log", 1000)
    opened = open_log(files, epoch=2)
    assert opened.groups == log.groups
    with pytest.raises(LogCorrupt, match="0000000000000001"):
        read_log_model(opened)


def test_term_runs_are_recovered_after_reopening() -> None:
    files = MemoryFiles()
    log = open_log(files)
    for index in range(1, 40):
        commit(log, LogRecord(FIRST, entries=(entry(index, 1 + index // 3),)))
    runs = open_log(files, epoch=2).groups[FIRST].term_runs
    assert runs == log.groups[FIRST].term_runs
    assert all(before[1] < after[1] for before, after in pairwise(runs))


def test_closing_frame_marks_a_clean_shutdown_even_without_a_durable_call() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 2)))
    pending = log.append([LogRecord(FIRST, entries=entries(3, 3))])
    log.write([pending])
    log.close()
    flip_bit(files, "0000000000000001.log", pending.offset + 10)
    with pytest.raises(LogCorrupt) as caught:
        open_log(files, epoch=2)
    assert caught.value.offset == pending.offset


def test_closing_with_frames_that_were_never_written_leaves_no_hole() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 2)))
    expected = read_log_model(log)
    log.append([LogRecord(FIRST, entries=entries(3, 3))])
    log.close()
    assert read_log_model(open_log(files, epoch=2)) == expected


def test_restarts_without_writes_take_no_space() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 2)))
    log.close()
    taken = files.free_bytes()
    for epoch in range(2, 12):
        log = open_log(files, epoch=epoch)
        log.close()
    assert (files.free_bytes(), log.segment_count) == (taken, 1)


def test_p9_failed_write_raises_and_blocks_all_later_writes() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(FIRST, entries=entries(1, 2)))
    expected = read_log_model(log)
    files.fail_writes()
    failed = log.append([LogRecord(FIRST, entries=entries(3, 3))])
    with pytest.raises(OSError, match="failed") as caught:
        log.write([failed])
    assert caught.value.errno == EIO
    write_count = files.write_count
    with pytest.raises(OSError, match="failed"):
        log.write([log.append([LogRecord(FIRST, entries=entries(4, 4))])])
    log.close()
    assert files.write_count == write_count
    files.crash_after(0, lambda sector: False)
    assert open_log(files, epoch=2).groups[FIRST].last_index in (2, 3)
    assert expected.groups[FIRST].last_index == 2


def test_full_disk_is_detected_early_and_clears_with_hysteresis() -> None:
    reserve = 4 * SEGMENT_BYTES
    files = MemoryFiles(capacity_bytes=2 * SEGMENT_BYTES + reserve + 100)
    log = open_log(files, reserve_bytes=reserve)
    assert not log.is_disk_full()
    files.capacity_bytes -= 200
    assert log.is_disk_full()
    files.capacity_bytes += 200
    assert log.is_disk_full(), "a node at the watermark must not swing"
    files.capacity_bytes += reserve
    assert not log.is_disk_full()


def test_votes_are_written_into_the_reserve_when_nothing_can_be_allocated() -> None:
    files = MemoryFiles(capacity_bytes=2 * SEGMENT_BYTES)
    log = open_log(files, reserve_bytes=SEGMENT_BYTES)
    assert log.is_disk_full()
    term = 0
    while log.segment_count < 2:
        term += 1
        commit(log, LogRecord(FIRST, hard_state=make_hard_state(term, "n1")))
    assert open_log(files, epoch=2).groups[FIRST].hard_state == make_hard_state(term, "n1")


@pytest.mark.parametrize("segment_bytes", [4 * SEGMENT_BYTES, SEGMENT_BYTES // 2])
def test_reserve_is_kept_if_a_new_segment_size_cannot_be_allocated(segment_bytes: int) -> None:
    files = MemoryFiles(capacity_bytes=3 * SEGMENT_BYTES)
    commit(open_log(files), LogRecord(FIRST, hard_state=make_hard_state(1, "n1")))
    files.capacity_bytes = files.capacity_bytes - files.free_bytes()
    log = open_log(files, epoch=2, segment_bytes=segment_bytes)
    while log.segment_count < 2:
        commit(log, LogRecord(FIRST, hard_state=make_hard_state(2, "n1")))
    files.capacity_bytes += 4 * SEGMENT_BYTES
    open_log(files, epoch=3, segment_bytes=segment_bytes)
    assert {files.open(name).size() for name in files.list_names() if name.startswith("spare-")} == {segment_bytes}


def test_used_reserve_is_recreated_once_there_is_space() -> None:
    files = MemoryFiles(capacity_bytes=2 * SEGMENT_BYTES)
    log = open_log(files, reserve_bytes=SEGMENT_BYTES)
    while log.segment_count < 2:
        commit(log, LogRecord(FIRST, hard_state=make_hard_state(1, "n1")))
    log.release_segments()
    log.release_segments()
    commit(log, LogRecord(FIRST, hard_state=make_hard_state(2, "n1")))
    files.capacity_bytes = 4 * SEGMENT_BYTES
    log.release_segments()
    assert any(name.startswith("spare-") for name in files.list_names())


class RenameFailingFiles(MemoryFiles):
    """A file system on which a rename fails, because a new directory entry needs space too."""

    errno = 0
    fails_at_sync = False

    def rename(self, old: str, new: str) -> None:
        if not self.errno or self.fails_at_sync:
            super().rename(old, new)
        if self.errno:
            raise OSError(self.errno, "the rename failed")


def test_spare_segment_whose_rename_hits_enospc_is_created_later() -> None:
    files = RenameFailingFiles()
    space = LogSpaceManager(files, segment_bytes=SEGMENT_BYTES, reserve_bytes=0)
    files.create("released", SEGMENT_BYTES, zeroed=True)
    files.errno = ENOSPC
    space.prepare_spares()
    space.recycle("released", SEGMENT_BYTES)
    assert not files.list_names()
    files.errno = 0
    space.prepare_spares()
    assert list(files.list_names()) == [space.take_file(SEGMENT_BYTES)]


@pytest.mark.parametrize(("errno", "fails_at_sync"), [(EIO, False), (ENOSPC, True)])
def test_a_rename_with_an_unknown_result_is_an_error(errno: int, fails_at_sync: bool) -> None:
    files = RenameFailingFiles()
    files.errno, files.fails_at_sync = errno, fails_at_sync
    with pytest.raises(OSError, match="the rename failed"):
        LogSpaceManager(files, segment_bytes=SEGMENT_BYTES, reserve_bytes=0).prepare_spares()


def test_enospc_for_a_new_segment_without_reserve_is_a_failed_write() -> None:
    files = MemoryFiles(capacity_bytes=SEGMENT_BYTES)
    log = open_log(files)
    pending = [log.append([LogRecord(FIRST, entries=entries(index, index, 1, b"x" * 600))]) for index in range(1, 20)]
    with pytest.raises(OSError, match="full") as caught:
        log.write(pending)
    assert caught.value.errno == ENOSPC
    assert open_log(files, epoch=2).groups[FIRST].last_index >= 4


def test_metrics_count_fsyncs_segments_and_bytes() -> None:
    log = open_log(MemoryFiles())
    commit(log, LogRecord(FIRST, entries=entries(1, 1)))
    commit(log, LogRecord(FIRST, entries=entries(2, 2)))
    assert (log.fsync_count, log.segment_count, log.bytes_total) == (2, 1, SEGMENT_BYTES)
    assert log.fsync_ns_total > 0
