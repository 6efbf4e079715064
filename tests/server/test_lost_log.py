"""A node that has lost its log is not mistaken for a new node."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NoReturn

import pytest

from raftdoc.errors import LogCorrupt, StateCorrupt
from raftdoc.ids import CATALOG_GROUP, Incarnation, Index, Term
from raftdoc.limits import MIB
from raftdoc.node.incarnations import IncarnationManager
from raftdoc.server.config import load_settings
from raftdoc.server.runtime import Runtime
from raftdoc.storage.data_directory import DataDirectory
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.rocksdb import RocksEngine
from tests.integration.processes import free_port


def fail(error: BaseException) -> NoReturn:
    raise error


def write_compacted_log(path: Path) -> None:
    log = SharedLog.open(path, segment_bytes=MIB)
    pending = log.append([LogRecord(CATALOG_GROUP, compacted=(Index(5), Term(1)), incarnation=Incarnation(1))])
    log.write([pending])
    log.durable(pending)
    log.close()


async def test_node_whose_log_is_missing_fails_to_start_and_changes_nothing(tmp_path: Path) -> None:
    http, peer = (f"127.0.0.1:{free_port()}" for _ in range(2))
    data = tmp_path / "n1"
    settings = load_settings({"node": "n1", "cluster_id": "c", "data": str(data), "http": http, "peer": peer})
    node = Runtime.open(settings, on_fatal=fail)
    await node.start()
    await node.close()
    assert {path.parent.name for path in data.glob("*/owner.json")} == {"log", "state"}
    # Simulate a log volume that is not mounted.
    (data / "log").rename(tmp_path / "volume")
    (data / "log").mkdir()
    with pytest.raises(LogCorrupt, match="this segment is missing"):
        Runtime.open(settings, on_fatal=fail)
    assert not any((data / "log").iterdir())


async def test_startup_with_a_mismatched_log_deletes_nothing_and_closes_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = load_settings({"node": "n1", "cluster_id": "c", "data": str(tmp_path)})
    DataDirectory.open(tmp_path, cluster=settings.cluster_id, node=settings.node).close()
    write_compacted_log(tmp_path / "log")
    key = GroupKeys(CATALOG_GROUP, Incarnation(2)).meta_key("later")
    with closing(RocksEngine(tmp_path / "state")) as engine:
        engine.write({key: b"kept"})
    # Bypass the read-only check, which would otherwise fail first.
    monkeypatch.setattr("raftdoc.server.runtime.has_tables", lambda _: False)
    monkeypatch.setattr(IncarnationManager, "drop", lambda *_: pytest.fail("the right log may need this copy"))
    with pytest.raises(StateCorrupt, match="the log begins after 5"):
        Runtime.open(settings, on_fatal=fail)
    with closing(RocksEngine(tmp_path / "state")) as engine:
        assert engine.get(key) == b"kept"


async def test_startup_that_rejects_a_truncated_manifest_keeps_the_sst_files(tmp_path: Path) -> None:
    settings = load_settings({"node": "n1", "cluster_id": "c", "data": str(tmp_path)})
    DataDirectory.open(tmp_path, cluster=settings.cluster_id, node=settings.node).close()
    write_compacted_log(tmp_path / "log")
    with closing(RocksEngine(tmp_path / "state")) as engine:
        engine.write({b"key": b"kept"})
    manifest = max(tmp_path.glob("state/MANIFEST-*"))
    whole = manifest.read_bytes()
    manifest.write_bytes(whole[:-1])
    with pytest.raises(StateCorrupt, match="the log begins after 5"):
        Runtime.open(settings, on_fatal=fail)
    manifest.write_bytes(whole)
    with closing(RocksEngine(tmp_path / "state")) as engine:
        assert engine.get(b"key") == b"kept"
