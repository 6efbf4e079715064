"""Missing newest log segments must be detected, although the log looks as if they were never created."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftdoc.errors import LogCorrupt
from raftdoc.ids import ClusterId, GroupId, NodeId
from raftdoc.server.config import load_settings
from raftdoc.server.runtime import _open_log
from raftdoc.storage.data_directory import DataDirectory
from raftdoc.storage.log.log import LogRecord
from tests.storage.log.model import entries


def _fill(data: DataDirectory) -> list[Path]:
    """Write a log of several segments, and return them."""
    values = {"node": "n1", "cluster_id": "c", "data": str(data.path), "log_segment_bytes": "1MiB"}
    with closing(_open_log(load_settings(values), data)) as log:
        for entry in entries(1, 2):
            log.write([log.append([LogRecord(GroupId(1), entries=(entry._replace(payload=bytes(600_000)),))])])
    return sorted(data.log_path.glob("*.log"))


def test_startup_fails_if_a_segment_created_since_the_last_start_is_missing(tmp_path: Path) -> None:
    with closing(DataDirectory.open(tmp_path, cluster=ClusterId("c"), node=NodeId("n1"))) as data:
        data.record_boot(1)
        _, newest = _fill(data)
        moved = newest.rename(tmp_path / "moved")
        with pytest.raises(LogCorrupt, match=f"{newest.name} .* is missing"):
            data.record_boot(2)
        moved.rename(newest)
        data.record_boot(3)


def test_log_keeps_working_if_a_new_segment_cannot_be_recorded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(DataDirectory.open(tmp_path, cluster=ClusterId("c"), node=NodeId("n1"))) as data:
        data.record_boot(1)
        (tmp_path / "start.new").mkdir()
        assert len(_fill(data)) == 2
    assert "cannot check that a segment is there" in caplog.text
