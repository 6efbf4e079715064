"""The LD_PRELOAD disk fault injector: on power loss, synced data survives and unsynced data is lost."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from jepsen_lite.faults.damage import flip_bit
from jepsen_lite.faults.disk_library import Disk, build_library, find_compiler

from raftdoc.ids import GroupId, Incarnation
from raftdoc.limits import MIB
from raftdoc.storage.log.log import SharedLog
from raftdoc.storage.log.records import LogRecord
from raftdoc.storage.rocksdb import RocksEngine

pytestmark = pytest.mark.skipif(
    find_compiler() is None, reason="no C compiler for the library that stands before the disk"
)

SYNCED = b"s" * 1000
LOST = b"l" * 1000
PROGRAM = """
import os, sys
path, flags, step = sys.argv[1], int(sys.argv[2]), sys.argv[3]
fd = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o600)
os.write(fd, b"s" * 1000)
os.fsync(fd)
if step == "append":
    os.write(fd, b"l" * 1000)
elif step == "overwrite":
    os.pwritev(fd, [b"l" * 300], 200)
elif step == "sync":
    os.pwrite(fd, b"l" * 1000, 1000)
    os.fdatasync(fd)
print(os.statvfs(path).f_bavail)
"""


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(build_library(tmp_path), tmp_path, "n1", tmp_path / "data")


def run_writer(disk: Disk, path: Path, step: str, flags: int = 0) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PROGRAM, str(path), str(flags), step]
    environment = {**os.environ, **disk.environment, "LD_PRELOAD": disk.library}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def lose_unsynced_writes(disk: Disk) -> int:
    """Simulate a power loss, with a seed for which no unsynced write survives."""
    seed = next(seed for seed in range(100) if Random(seed).random() < 0.5)
    return disk.lose_power(Random(seed), is_torn=False)


@pytest.mark.extended
@pytest.mark.parametrize("step", ["append", "overwrite"])
def test_unsynced_data_is_lost_on_power_loss(disk: Disk, tmp_path: Path, step: str) -> None:
    disk.set_switch("records", 1)
    path = tmp_path / "data" / "f"
    assert run_writer(disk, path, step).returncode == 0
    assert path.read_bytes() != SYNCED
    assert lose_unsynced_writes(disk) == 1
    assert path.read_bytes() == SYNCED


@pytest.mark.extended
@pytest.mark.parametrize(("step", "flags"), [("sync", 0), ("append", os.O_DSYNC)])
def test_synced_data_survives_power_loss(disk: Disk, tmp_path: Path, step: str, flags: int) -> None:
    disk.set_switch("records", 1)
    path = tmp_path / "data" / "f"
    assert run_writer(disk, path, step, flags).returncode == 0
    assert lose_unsynced_writes(disk) == 0
    assert path.read_bytes() == SYNCED + LOST


@pytest.mark.extended
def test_files_outside_the_data_directory_are_unaffected(disk: Disk, tmp_path: Path) -> None:
    disk.set_switch("write_error", errno.EIO)
    assert run_writer(disk, tmp_path / "elsewhere", "append").returncode == 0
    assert disk.read_counter("write_errors") == 0


@pytest.mark.extended
@pytest.mark.parametrize("switch", ["write_error", "sync_error"])
def test_injected_io_error_reaches_the_process(disk: Disk, tmp_path: Path, switch: str) -> None:
    disk.set_switch(switch, errno.EIO)
    ran = run_writer(disk, tmp_path / "data" / "f", "append")
    assert "OSError: [Errno 5]" in ran.stderr
    assert disk.read_counter(f"{switch}s") == 1


OPENING = """
import sys
from pathlib import Path
from raftdoc.errors import Fatal
from raftdoc.storage.rocksdb import RocksEngine
try:
    RocksEngine(Path(sys.argv[1]))
except Fatal as error:
    print(error.code)
"""


OPENING_LOG = """
import sys
from pathlib import Path
from raftdoc.errors import Fatal
from raftdoc.limits import MIB
from raftdoc.storage.log.log import SharedLog
try:
    SharedLog.open(Path(sys.argv[1]), segment_bytes=MIB)
except Fatal as error:
    print(error.code)
"""


@pytest.mark.extended
def test_io_error_on_opening_the_state_is_reported_as_disk_failure_not_corruption(disk: Disk, tmp_path: Path) -> None:
    RocksEngine(tmp_path / "data" / "state").close()
    disk.set_switch("write_error", errno.EIO)
    command = [sys.executable, "-c", OPENING, str(tmp_path / "data" / "state")]
    environment = {**os.environ, **disk.environment, "LD_PRELOAD": disk.library}
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert disk.read_counter("write_errors") > 0
    assert ran.stdout.strip() == "disk_failed"


@pytest.mark.extended
def test_io_error_on_opening_the_log_is_reported_as_disk_failure(disk: Disk, tmp_path: Path) -> None:
    (tmp_path / "data" / "log").mkdir()
    # Leave the log open, as kill -9 would.
    killed = SharedLog.open(tmp_path / "data" / "log", segment_bytes=MIB)
    killed.write([killed.append([LogRecord(GroupId(1), incarnation=Incarnation(1))])])
    disk.set_switch("sync_error", errno.EIO)
    command = [sys.executable, "-c", OPENING_LOG, str(tmp_path / "data" / "log")]
    environment = {**os.environ, **disk.environment, "LD_PRELOAD": disk.library}
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert disk.read_counter("sync_errors") > 0
    assert ran.stdout.strip() == "disk_failed"


def test_flipped_bit_is_repaired_if_the_file_still_exists(tmp_path: Path) -> None:
    for place in ("log", "state"):
        (tmp_path / place).mkdir()
    path = tmp_path / "log" / "1.log"
    path.write_bytes(SYNCED)
    harm = flip_bit(tmp_path, Random(1))
    assert path.read_bytes() != SYNCED
    harm.mend()
    assert path.read_bytes() == SYNCED
    path.unlink()
    harm.mend()


@pytest.mark.extended
def test_healed_disk_returns_to_its_baseline_sync_delay(disk: Disk, tmp_path: Path) -> None:
    disk.set_baseline("sync_delay_ms", 1)
    disk.set_switch("sync_delay_ms", 2)
    disk.reset_switch("sync_delay_ms")
    run_writer(disk, tmp_path / "data" / "f", "append")
    assert disk.read_counter("slow_syncs") == 1


@pytest.mark.extended
def test_full_disk_reports_no_free_space(disk: Disk, tmp_path: Path) -> None:
    disk.set_switch("full", 1)
    assert run_writer(disk, tmp_path / "data" / "f", "append").stdout.strip() == "0"
