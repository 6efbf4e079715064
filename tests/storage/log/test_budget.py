"""The size of the log under the steps and amounts of a node's maintenance, at a smaller scale."""

from __future__ import annotations

import pytest

from raftdoc.ids import GroupId, Index, Term
from raftdoc.limits import FLUSH_APPLIED_BYTES, LOG_BYTES_MAX, LOG_SEGMENT_BYTES
from raftdoc.node.maintenance import OVER_BUDGET_SHARE, RELOCATE_BYTES
from raftdoc.storage.log.log import log_record
from raftdoc.storage.log.memory_files import MemoryFiles

from .model import commit, entries, open_log

BUSY, LAGGING = GroupId(1), GroupId(2)
SCALE = 256
TURN_BYTES = 4096


@pytest.mark.parametrize("lagging_percent", [2, 10, 15, 20, 24, 30])
def test_the_copies_keep_up_with_the_writes_whatever_share_a_lagging_group_has(lagging_percent: int) -> None:
    log = open_log(MemoryFiles(), segment_bytes=LOG_SEGMENT_BYTES // SCALE, log_bytes_max=LOG_BYTES_MAX // SCALE)
    lagging_bytes = TURN_BYTES * lagging_percent // 100
    turns_per_flush = FLUSH_APPLIED_BYTES // OVER_BUDGET_SHARE // SCALE // TURN_BYTES
    for index in range(1, 3 * LOG_BYTES_MAX // SCALE // TURN_BYTES):
        commit(
            log,
            log_record(BUSY, entries=entries(index, index, 1, bytes(TURN_BYTES - lagging_bytes))),
            log_record(LAGGING, entries=entries(index, index, 1, bytes(lagging_bytes))),
        )
        assert log.bytes_total * SCALE <= LOG_BYTES_MAX + 2 * LOG_SEGMENT_BYTES
        if index % turns_per_flush == 0:
            groups = {BUSY, *log.groups_over_budget()}
            commit(log, *[log_record(group, compacted=(Index(index), Term(1))) for group in groups])
            if (pending := log.relocate(RELOCATE_BYTES // SCALE)) is not None:
                log.write([pending])
                log.durable(pending)
            log.release()
