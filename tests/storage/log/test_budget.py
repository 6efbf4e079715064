"""The log stays within its size budget under a scaled-down version of a node's maintenance schedule."""

from __future__ import annotations

import pytest

from raftdoc.ids import GroupId, Index, Term
from raftdoc.limits import FLUSH_APPLIED_BYTES, LOG_BYTES_MAX, LOG_SEGMENT_BYTES
from raftdoc.node.maintenance import OVER_BUDGET_FLUSH_FACTOR, RELOCATE_BYTES
from raftdoc.storage.log.log import LogRecord
from raftdoc.storage.log.memory_files import MemoryFiles

from .model import commit, entries, open_log

BUSY, LAGGING = GroupId(1), GroupId(2)
SCALE = 256
CYCLE_BYTES = 4096


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("lagging_percent", [2, 10, 15, 20, 24, 30])
@pytest.mark.extended_cases(3)
def test_copy_forward_keeps_up_with_writes_for_any_share_of_a_lagging_group(lagging_percent: int) -> None:
    log = open_log(MemoryFiles(), segment_bytes=LOG_SEGMENT_BYTES // SCALE, log_bytes_max=LOG_BYTES_MAX // SCALE)
    lagging_bytes = CYCLE_BYTES * lagging_percent // 100
    cycles_per_flush = FLUSH_APPLIED_BYTES // OVER_BUDGET_FLUSH_FACTOR // SCALE // CYCLE_BYTES
    for index in range(1, 3 * LOG_BYTES_MAX // SCALE // CYCLE_BYTES):
        commit(
            log,
            LogRecord(BUSY, entries=entries(index, index, 1, bytes(CYCLE_BYTES - lagging_bytes))),
            LogRecord(LAGGING, entries=entries(index, index, 1, bytes(lagging_bytes))),
        )
        assert log.bytes_total * SCALE <= LOG_BYTES_MAX + 2 * LOG_SEGMENT_BYTES
        if index % cycles_per_flush == 0:
            groups = {BUSY, *log.groups_over_budget()}
            commit(log, *[LogRecord(group, compacted=(Index(index), Term(1))) for group in groups])
            if (pending := log.relocate(RELOCATE_BYTES // SCALE)) is not None:
                log.write([pending])
                log.durable(pending)
            log.release_segments()


def segment_bytes_of(files: MemoryFiles) -> int:
    return sum(files.open(name).size() for name in files.list_names() if name.endswith(".log"))


@pytest.mark.parametrize(
    ("sizes", "payload_bytes"),
    [((4096, 32768), 1000), ((32768, 4096), 1000), ((4096, 4096), 20_000)],
    ids=["larger segments", "smaller segments", "frames above a segment"],
)
def test_total_bytes_are_correct_with_segments_of_different_sizes(sizes: tuple[int, int], payload_bytes: int) -> None:
    files, index = MemoryFiles(), 0
    for epoch, segment_bytes in enumerate(sizes, 1):
        log = open_log(files, epoch=epoch, segment_bytes=segment_bytes)
        for _ in range(100):
            index += 1
            commit(log, LogRecord(BUSY, entries=entries(index, index, 1, bytes(payload_bytes))))
            assert log.bytes_total == segment_bytes_of(files)
        commit(log, LogRecord(BUSY, compacted=(Index(index - 60), Term(1))))
        assert log.release_segments()
        assert log.bytes_total == segment_bytes_of(files)
        log.close()


@pytest.mark.parametrize("segment_bytes", [4096, 65536])
@pytest.mark.parametrize("excess_bytes", [0, 1])
def test_changing_the_segment_size_does_not_change_which_groups_are_over_budget(
    segment_bytes: int, excess_bytes: int
) -> None:
    files = MemoryFiles()
    log = open_log(files, segment_bytes=16384)
    for index in range(1, 100):
        commit(log, LogRecord(BUSY, entries=entries(index, index, 1, bytes(1000))))
    log.close()
    log = open_log(files, epoch=2, segment_bytes=segment_bytes, log_bytes_max=segment_bytes_of(files) - excess_bytes)
    assert log.groups_over_budget() == ({BUSY} if excess_bytes else set())
