"""The log's two file system backends (real directory and in-memory fake), and the log on the real one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from errno import EIO, ENOSPC
from pathlib import Path

import pytest

from raftdoc.errors import DiskFailed
from raftdoc.ids import GroupId, Incarnation, Index, Term
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.storage.log.files import DirectoryFiles, LogFiles
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles
from tests.support.descriptors import no_descriptors_left

GROUP = GroupId(1)


@pytest.fixture(params=["directory", "memory"])
def files(request: pytest.FixtureRequest, tmp_path: Path) -> LogFiles:
    return DirectoryFiles(tmp_path) if request.param == "directory" else MemoryFiles()


@pytest.mark.parametrize("zeroed", [False, True])
def test_a_created_file_has_its_size_and_reads_as_zeros(files: LogFiles, zeroed: bool) -> None:
    files.create("a", 3_000_000, zeroed=zeroed)
    file = files.open("a")
    assert (files.list_names(), file.size()) == (["a"], 3_000_000)
    assert file.read(2_999_990, 100) == bytes(10)
    file.close()


def test_buffers_are_written_one_after_another(files: LogFiles) -> None:
    files.create("a", 100, zeroed=False)
    file = files.open("a", writable=True)
    file.write([b"one", b"", b"two"], 10)
    assert file.read(9, 8) == b"\0onetwo\0"
    file.close()


def test_write_handles_more_buffers_than_one_system_call_accepts(files: LogFiles) -> None:
    files.create("a", 10_000, zeroed=False)
    file = files.open("a", writable=True)
    file.write([b"%04d" % number for number in range(2000)], 0)
    assert file.read(0, 8000) == b"".join(b"%04d" % number for number in range(2000))
    file.close()


def test_write_past_the_end_grows_the_file(files: LogFiles) -> None:
    files.create("a", 10, zeroed=False)
    file = files.open("a", writable=True)
    file.write([b"abcdef"], 8)
    assert (file.size(), file.read(0, 100)) == (14, bytes(8) + b"abcdef")
    file.close()


def test_open_file_stays_writable_after_a_rename(files: LogFiles) -> None:
    files.create("a", 10, zeroed=False)
    file = files.open("a", writable=True)
    files.rename("a", "b")
    file.write([b"x"], 0)
    file.close()
    assert files.list_names() == ["b"]
    reader = files.open("b")
    assert reader.read(0, 1) == b"x"
    reader.close()
    files.delete("b")
    assert files.list_names() == []


def test_a_missing_file_is_an_os_error(files: LogFiles) -> None:
    with pytest.raises(FileNotFoundError):
        files.open("a")


def test_memory_files_crash_loses_unsynced_data_and_tears_writes_by_sector() -> None:
    files = MemoryFiles(auto_settle=False)
    files.create("a", 2048, zeroed=True)
    files.make_durable()
    file = files.open("a", writable=True)
    file.write([b"1" * 1024], 100)
    files.create("b", 10, zeroed=True)
    files.crash_after(0, lambda sector: sector == 1)
    assert files.list_names() == ["a"]
    assert files.open("a").read(0, 2048) == bytes(512) + b"1" * 512 + bytes(1024)


def test_memory_files_crash_undoes_renames_deletes_and_growth() -> None:
    files = MemoryFiles(auto_settle=False)
    files.create("a", 10, zeroed=True)
    files.create("b", 20, zeroed=True)
    files.make_durable()
    files.rename("a", "b")
    files.open("b", writable=True).write([b"x" * 10], 5)
    files.delete("b")
    files.crash_after(0, lambda sector: False)
    assert {name: files.open(name).size() for name in files.list_names()} == {"a": 10, "b": 20}


def test_memory_files_simulate_a_full_disk_and_io_errors() -> None:
    files = MemoryFiles(capacity_bytes=100)
    files.create("a", 60, zeroed=True)
    with pytest.raises(OSError, match="full") as full:
        files.create("b", 60, zeroed=True)
    files.fail_writes()
    with pytest.raises(OSError, match="failed") as failed:
        files.open("a", writable=True).write([b"x"], 0)
    assert (full.value.errno, failed.value.errno) == (ENOSPC, EIO)


WRITER = """
import sys
from pathlib import Path
from raftdoc.raft.messages import Entry
from raftdoc.storage.log.log import SharedLog, LogRecord

log = SharedLog.open(Path(sys.argv[1]), segment_bytes=256 * 1024)
found = log.groups.get(1)
index = found.last_index if found else 0
while True:
    index += 1
    pending = log.append([LogRecord(1, entries=(Entry(index, 1, 1, index, b"%d" % index * 100),))])
    log.write([pending])
    log.durable(pending)
    print(index, flush=True)
"""


def test_killed_writer_loses_no_acknowledged_entry_and_resumes(tmp_path: Path) -> None:
    acknowledged = 0
    for _ in range(3):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path)], stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            for _ in range(400):
                acknowledged = int(process.stdout.readline())
            os.kill(process.pid, signal.SIGKILL)
            for line in process.stdout:
                acknowledged = int(line)
        log = SharedLog.open(tmp_path, segment_bytes=256 * 1024)
        last = log.groups[GROUP].last_index
        assert last in (acknowledged, acknowledged + 1)
        read = log.reader(GROUP).read(Index(1), last, 1 << 30)
        assert [entry.payload for entry in read] == [b"%d" % index * 100 for index in range(1, last + 1)]
    assert log.segment_count > 1


def test_a_short_read_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a").write_bytes(b"0123456789")
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, offset: pread(fd, min(size, 3), offset))
    file = DirectoryFiles(tmp_path).open("a")
    assert (file.read(1, 7), file.read(1, 100)) == (b"1234567", b"123456789")
    file.close()


def test_p10_a_page_that_cannot_be_read_is_not_the_end_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux returns a short read up to an unreadable page. Only a read that starts in the page fails."""
    log = SharedLog.open(tmp_path, segment_bytes=256 * 1024, reserve_bytes=0)
    for index in range(1, 20):
        log.write([pending := log.append([LogRecord(GROUP, entries=entries(index))])])
        log.durable(pending)
    pread, page = os.pread, range(9 * 4096, 10 * 4096)

    def read_up_to_the_page(fd: int, size: int, offset: int) -> bytes:
        if offset in page:
            raise OSError(EIO, "the page cannot be read")
        return pread(fd, min(size, page.start - offset) if offset < page.start else size, offset)

    monkeypatch.setattr(os, "pread", read_up_to_the_page)
    with pytest.raises(DiskFailed, match=r"0001\.log .*the page cannot be read"):
        log.reader(GROUP).read(Index(1), Index(19), 1 << 20)
    log.close()
    with pytest.raises(DiskFailed, match="the page cannot be read"):
        SharedLog.open(tmp_path, segment_bytes=256 * 1024, reserve_bytes=0)


def test_a_log_whose_volume_goes_away_reports_a_failure_of_the_disk(tmp_path: Path) -> None:
    directory = tmp_path / "log"
    directory.mkdir()
    log = SharedLog.open(directory, segment_bytes=256 * 1024, reserve_bytes=0)
    log.write([pending := log.append([LogRecord(GROUP, entries=entries(1))])])
    log.durable(pending)
    directory.rename(tmp_path / "away")
    with pytest.raises(DiskFailed, match=r"free space.*/log"):
        log.is_disk_full()
    with pytest.raises(DiskFailed, match=r"0001\.log"):
        log.reader(GROUP).read(Index(1), Index(1), 1 << 20)
    log.close()


class SyncCountingFiles(DirectoryFiles):
    """Counts the explicit directory syncs."""

    synced_names = 0

    def sync_entries(self) -> None:
        self.synced_names += 1
        super().sync_entries()


def test_p8_opening_the_log_syncs_the_directory_before_any_write(tmp_path: Path) -> None:
    log = SharedLog.open(tmp_path, segment_bytes=64 * 1024, reserve_bytes=0)
    log.write([log.append([LogRecord(GROUP, incarnation=Incarnation(1))])])
    log.close()
    files = SyncCountingFiles(tmp_path)
    SharedLog.open(tmp_path, segment_bytes=64 * 1024, reserve_bytes=0, files=files).close()
    assert files.synced_names == 1


def test_log_rolls_to_new_segments_when_file_descriptors_are_exhausted(tmp_path: Path) -> None:
    log = SharedLog.open(tmp_path, segment_bytes=64 * 1024, reserve_bytes=0)
    with no_descriptors_left():
        for index in range(1, 40):
            compacted = (Index(index - 1), Term(1)) if index > 1 else None
            log.write([pending := log.append([LogRecord(GROUP, compacted=compacted, entries=entries(index))])])
            log.durable(pending)
            log.release_segments()
        with pytest.raises(OSError, match="Too many open files"):
            os.open(tmp_path, os.O_RDONLY)
    log.close()
    found = SharedLog.open(tmp_path, segment_bytes=64 * 1024, reserve_bytes=0).groups[GROUP]
    assert found.last_index == 39


def entries(index: int) -> tuple[Entry, ...]:
    return (Entry(Index(index), Term(1), EntryKind.COMMANDS, index, bytes(8000)),)
