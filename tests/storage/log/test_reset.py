"""Log reset after a snapshot, tracking of configuration entries, and groups over the size budget."""

from __future__ import annotations

from raftdoc.ids import GroupId, Incarnation, Index, NodeId, Term
from raftdoc.raft import Configuration
from raftdoc.raft.messages import Entry, EntryKind, HardState
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles

from .damage import copy_disk
from .model import SEGMENT_BYTES, commit, entries, open_log

A, B = GroupId(1), GroupId(2)
TWO = Configuration((NodeId("n1"), NodeId("n2")))


def configuration_entry(index: int) -> Entry:
    return Entry(Index(index), Term(1), EntryKind.CONFIGURATION, 0, b"who")


def fill(log: SharedLog, group: GroupId, segment_count: int, payload: bytes = b"x" * 600) -> None:
    while log.segment_count < segment_count:
        last = log.groups[group].last_index if group in log.groups else 0
        commit(log, LogRecord(group, entries=entries(last + 1, last + 1, 1, payload)))


def make_log_reset_to_snapshot(index: int, term: int) -> SharedLog:
    """Write entries 1..9 in term 1, reset the log to a snapshot at `index`, and reopen it as after a crash."""
    files = MemoryFiles()
    log = open_log(files)
    commit(log, LogRecord(A, entries=entries(1, 9, 1), incarnation=Incarnation(1)))
    record = LogRecord(
        A,
        compacted=(Index(index), Term(term)),
        configuration=TWO,
        incarnation=Incarnation(2),
        hard_state=HardState(Term(term)),
    )
    commit(log, record)
    assert log.groups[A] == open_log(copy_disk(files)).groups[A]
    return open_log(files)


def test_snapshot_beyond_the_last_entry_empties_the_log() -> None:
    group = make_log_reset_to_snapshot(40, 3).groups[A]
    assert (group.compacted_index, group.compacted_term, group.last_index, group.term_runs) == (40, 3, 40, ())
    assert (group.incarnation, group.configuration) == (2, TWO)


def test_snapshot_inside_the_log_discards_the_conflicting_suffix() -> None:
    log = make_log_reset_to_snapshot(5, 3)
    group = log.groups[A]
    assert (group.compacted_index, group.compacted_term, group.last_index, group.term_runs) == (5, 3, 5, ())
    commit(log, LogRecord(A, entries=entries(6, 7, 3)))
    assert [entry.term for entry in log.reader(A).read(Index(6), Index(7), 1 << 20)] == [3, 3]


def test_configuration_indexes_are_recovered_without_reading_the_entries() -> None:
    files = MemoryFiles()
    log = open_log(files)
    commit(
        log,
        LogRecord(A, entries=(*entries(1, 2, 1), configuration_entry(3), *entries(4, 4, 1), configuration_entry(5))),
    )
    last = 5
    while log.segment_count < 3:
        last += 1
        commit(log, LogRecord(A, entries=entries(last, last, 1, b"x" * 600)))
    commit(log, LogRecord(A, entries=(configuration_entry(last + 1),)))
    assert open_log(copy_disk(files)).groups[A].configuration_indexes == (3, 5, last + 1)
    commit(log, LogRecord(A, truncate_from=Index(last + 1), compacted=(Index(3), Term(1)), configuration=TWO))
    group = open_log(files).groups[A]
    assert (group.configuration_indexes, group.configuration) == ((5,), TWO)


def open_small(budget_segments: int) -> SharedLog:
    return open_log(MemoryFiles(), log_bytes_max=budget_segments * SEGMENT_BYTES)


def test_no_group_is_over_budget_while_the_log_is_within_its_budget() -> None:
    log = open_small(4)
    fill(log, A, 4)
    assert log.groups_over_budget() == set()
    assert not log.is_over_budget()


def test_only_the_group_that_causes_the_excess_is_over_budget() -> None:
    log = open_small(3)
    commit(log, LogRecord(B, entries=entries(1, 1, 1, b"y")))
    fill(log, A, 6)
    assert log.groups_over_budget() == {A}
    assert log.relocate(1 << 20) is None
    commit(log, LogRecord(A, compacted=(log.groups[A].last_index, Term(1))))
    assert log.groups_over_budget() == set()
    pending = log.relocate(1 << 20)
    assert pending is not None
    log.write([pending])
    log.durable(pending)
    log.release_segments()
    assert log.segment_count <= 3
    assert log.reader(B).read(Index(1), Index(1), 1)[0].payload == b"y"
