"""A node that has lost its log is not taken for a new one."""

from __future__ import annotations

from pathlib import Path
from typing import NoReturn

import pytest

from raftdoc.errors import LogCorrupt
from raftdoc.server.config import load_settings
from raftdoc.server.runtime import Runtime
from tests.integration.processes import free_port


def fail(error: BaseException) -> NoReturn:
    raise error


async def test_a_node_whose_log_is_gone_after_its_first_run_changes_nothing_and_says_so(tmp_path: Path) -> None:
    http, peer = (f"127.0.0.1:{free_port()}" for _ in range(2))
    data = tmp_path / "n1"
    settings = load_settings({"node": "n1", "cluster_id": "c", "data": str(data), "http": http, "peer": peer})
    node = Runtime.open(settings, on_fatal=fail)
    await node.start()
    await node.close()
    assert {path.parent.name for path in data.glob("*/owner.json")} == {"log", "state"}
    # As if the volume of the log were not mounted.
    (data / "log").rename(tmp_path / "volume")
    (data / "log").mkdir()
    with pytest.raises(LogCorrupt, match="this segment is missing"):
        Runtime.open(settings, on_fatal=fail)
    assert not any((data / "log").iterdir())
