"""`raftdoc inspect` reads a stopped node's data and reports corruption, without modifying anything."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftdoc.client.control import call
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.raft.messages import Entry, EntryKind, HardState
from raftdoc.storage.keyspace import KeyKind, group_range, parse_head
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.segments import parse_segment_name
from raftdoc.storage.rocksdb import RocksEngine
from raftdoc.tools.recovery.stopped_node import open_stopped
from tests.cli.dev_process import DevProcess
from tests.support.forked import run_forked

pytestmark = pytest.mark.processes
DOCUMENTS = "/v1/dbs/shop/collections/orders/docs"
GROUP = GroupId(1)


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the data directory of a stopped node that stored 20 documents, one of them written twice."""
    place = tmp_path_factory.mktemp("inspect")
    with DevProcess("--data", str(place), node_count=1) as dev:
        dev.wait_until_ready()
        assert call("PUT", f"{dev.urls[0]}/v1/dbs/shop").status == 201
        for number in [*range(20), 7]:
            body = json.dumps({"total": number}).encode()
            answer = call("PUT", f"{dev.urls[0]}{DOCUMENTS}/o{number}", body, content_type="application/json")
            assert answer.status in {200, 201}, answer
        running = inspect(place / "n1")
        assert dev.stop() == 0
    assert running.returncode == 78
    assert "in use by another process" in running.stderr
    return place / "n1"


@pytest.fixture
def data(written: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(written, tmp_path / "copy"))


def inspect(data: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_forked("inspect", str(data), *arguments)


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files in the directory, except RocksDB's info log."""
    files = [path for path in directory.rglob("*") if path.is_file() and not path.name.startswith("LOG")]
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def parse_report(ended: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert ended.stdout, ended.stderr
    value: dict[str, Any] = json.loads(ended.stdout)
    return value


@pytest.mark.extended
def test_inspect_shows_log_and_groups_without_modifying_files(data: Path) -> None:
    before = read_files(data)
    ended = inspect(data)
    assert ended.returncode == 0, ended.stderr
    assert "node n1 of cluster dev-" in ended.stdout
    assert "closed in order" in ended.stdout
    group = next(line for line in ended.stdout.splitlines() if " shop " in line)
    assert group.split()[-2:] == ["1", "20"], ended.stdout
    assert read_files(data) == before


def test_neither_the_log_nor_the_lock_is_written(data: Path) -> None:
    """The volume may be read-only, or about to fail."""
    (data / "lock").unlink()
    files = [data, *(data / "log").iterdir()]
    for path in files:
        os.utime(path, (1, 1))
    with open_stopped(data) as node:
        assert node.groups()
    assert {path.stat().st_mtime for path in files} == {1}


@pytest.mark.extended
def test_entries_of_a_group_are_shown_with_their_commands(data: Path) -> None:
    ended = inspect(data, "--entries", str(GROUP), "--count", "1000")
    assert ended.returncode == 0, ended.stderr
    assert """put orders, 'o7', {"_id":"o7","total":7}""" in ended.stdout
    assert ended.stdout.count("    put orders") == 21
    assert inspect(data, "--entries", "99").returncode == 1
    some = inspect(data, "--entries", str(GROUP), "--count", "3")
    assert re.fullmatch(r"raftdoc: \d+ more follow: use --first 4, or a greater --count\n", some.stderr), some.stderr


@pytest.mark.extended
def test_digests_of_undamaged_node_match_stored_digests(data: Path) -> None:
    ended = inspect(data, "--digest", "--json")
    assert ended.returncode == 0, ended.stdout
    group = next(group for group in parse_report(ended)["groups"] if group["group"] == GROUP)
    assert set(group["digest"]) == {"orders", "$requests", "$meta"}
    assert group["differing"] == []


@pytest.mark.extended
def test_digest_detects_document_modified_directly_in_storage(data: Path) -> None:
    engine = RocksEngine(data / "state")
    documents = [key for key, _ in engine.scan(*group_range(GROUP)) if parse_head(key).kind == KeyKind.DOCUMENT]
    value = engine.get(documents[3])
    assert value is not None
    engine.write({documents[3]: value[:-2] + bytes([value[-2] ^ 1]) + value[-1:]})
    engine.flush()
    engine.close()
    ended = inspect(data, "--digest", "--json")
    assert ended.returncode == 1
    assert [group["differing"] for group in parse_report(ended)["groups"] if group["group"] == GROUP] == [["orders"]]
    assert "DIFFERS" in inspect(data, "--digest").stdout


@pytest.mark.extended
def test_damaged_state_file_is_reported(data: Path) -> None:
    for file in (data / "state").glob("*.sst"):
        damaged = bytearray(file.read_bytes())
        damaged[10] ^= 0xFF
        file.write_bytes(damaged)
    ended = inspect(data, "--digest")
    assert ended.returncode == 65
    assert "damaged" in ended.stderr


@pytest.mark.extended
def test_damaged_log_is_reported_with_file_and_offset(data: Path) -> None:
    segment = next(path for path in (data / "log").iterdir() if parse_segment_name(path.name) is not None)
    damaged = bytearray(segment.read_bytes())
    damaged[20] ^= 0xFF
    segment.write_bytes(damaged)
    ended = inspect(data)
    assert ended.returncode == 65
    assert f"{segment} at offset" in ended.stderr


@pytest.mark.extended
def test_directory_that_is_not_a_data_directory_is_rejected(tmp_path: Path) -> None:
    ended = inspect(tmp_path)
    assert ended.returncode == 78
    assert "is not the data directory of a node" in ended.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.extended
def test_missing_log_segments_are_reported(data: Path) -> None:
    for file in (data / "log").iterdir():
        file.unlink()
    ended = inspect(data, "--digest")
    assert (ended.returncode, "this segment is missing" in ended.stderr) == (65, True)


def append(data: Path, record: LogRecord) -> None:
    log = SharedLog.open(data / "log")
    pending = log.append([record])
    log.write([pending])
    log.durable(pending)
    log.close()


@pytest.mark.extended
def test_catalog_state_older_than_compacted_log_is_reported(data: Path) -> None:
    with open_stopped(data) as node:
        (first,) = node.entries(CATALOG_GROUP, Index(1), 1)
    append(data, LogRecord(CATALOG_GROUP, compacted=(first.index, first.term)))
    shutil.rmtree(data / "state")
    RocksEngine(data / "state").close()
    ended = inspect(data)
    assert ended.returncode == os.EX_DATAERR, ended.stderr
    assert "group 0: the state was applied up to index 0" in ended.stderr


@pytest.mark.extended
@pytest.mark.parametrize("name", ["known_stores.json", "known_starts.json"])
def test_damaged_known_peers_file_is_reported(data: Path, name: str) -> None:
    (data / name).write_bytes(b"")
    ended = inspect(data)
    assert ended.returncode == os.EX_DATAERR
    assert f"{name} is damaged" in ended.stderr


def test_fresh_incarnation_does_not_reuse_that_of_a_tombstoned_replica(data: Path) -> None:
    append(data, LogRecord(GroupId(1), tombstone=True, hard_state=HardState()))
    engine = RocksEngine(data / "state")
    engine.write({key: None for key, _ in engine.scan(*group_range(GroupId(1)))})
    engine.close()
    with open_stopped(data) as node:
        assert node.fresh_incarnation(GroupId(1)) == 2


@pytest.mark.extended
def test_digest_detects_damaged_log_entry_that_startup_does_not_read(data: Path) -> None:
    log = SharedLog.open(data / "log", segment_bytes=1 << 20, reserve_bytes=0)
    first = max((data / "log").glob("*.log"))
    while max((data / "log").glob("*.log")) == first:
        group = log.groups[GROUP]
        entry = Entry(Index(group.last_index + 1), group.last_term, EntryKind.NOOP, 1, b"intact" * 100_000)
        pending = log.append([LogRecord(GROUP, entries=(entry,))])
        log.write([pending])
        log.durable(pending)
    log.close()
    assert inspect(data, "--digest").returncode == 0
    first.write_bytes(first.read_bytes().replace(b"intact", b"broken", 1))
    ended = inspect(data, "--digest")
    assert (ended.returncode, f"{first} at offset" in ended.stderr) == (65, True)
