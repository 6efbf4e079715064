"""The data directory: locking, identity checks, and the records that it keeps across restarts."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftdoc.errors import (
    DataDirectoryLocked,
    DiskFailed,
    FormatTooNew,
    LogCorrupt,
    RaftdocError,
    StateCorrupt,
    WrongCluster,
    WrongStore,
)
from raftdoc.ids import BootId, ClusterId, GroupId, NodeId, StoreId
from raftdoc.platform.linux import Linux
from raftdoc.storage.data_directory import (
    BOOT_ID_RANDOM_BITS,
    FORMAT_MAX,
    SERVED_FORMAT_MIN,
    DataDirectory,
    ErasureRecord,
    boot_sequence_number,
    read_json_file,
    write_json_file,
)

CLUSTER, NODE = ClusterId("c1"), NodeId("n1")


def open_directory(path: Path, cluster: ClusterId = CLUSTER, node: NodeId = NODE) -> DataDirectory:
    return DataDirectory.open(path, cluster=cluster, node=node)


def test_a_new_directory_is_made_with_all_its_parts(tmp_path: Path) -> None:
    directory = DataDirectory.open(tmp_path / "a" / "b", cluster=CLUSTER, node=NODE, now_ms=123, random=bytes(16))
    assert directory.is_new
    assert directory.identity == (CLUSTER, NODE, "0" * 32, 123)
    assert directory.log_path.is_dir()
    assert directory.state_path.is_dir()
    assert json.loads((directory.path / "format.json").read_text()) == {"format": SERVED_FORMAT_MIN}
    directory.close()


def test_new_data_directory_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    directory = open_directory(tmp_path / "new")
    directory.close()
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700


def test_state_directory_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    for _ in range(2):
        directory = open_directory(tmp_path)
        assert directory.state_path.stat().st_mode & 0o777 == 0o700
        directory.state_path.chmod(0o755)  # the mode that earlier releases used
        directory.close()


def test_group_read_permission_on_the_state_directory_is_preserved(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    directory.state_path.chmod(0o750)
    directory.close()
    directory = open_directory(tmp_path)
    assert directory.state_path.stat().st_mode & 0o777 == 0o750
    directory.close()


def test_identity_survives_reopening(tmp_path: Path) -> None:
    first = open_directory(tmp_path)
    first.close()
    second = open_directory(tmp_path)
    assert (second.identity, second.is_new) == (first.identity, False)
    second.close()


def test_each_new_directory_gets_a_unique_store_id(tmp_path: Path) -> None:
    first, second = open_directory(tmp_path / "1"), open_directory(tmp_path / "2")
    assert first.identity.store != second.identity.store
    first.close()
    second.close()


def test_second_open_is_rejected_until_the_first_is_closed(tmp_path: Path) -> None:
    first = open_directory(tmp_path)
    with pytest.raises(DataDirectoryLocked, match="in use"):
        open_directory(tmp_path)
    first.close()
    open_directory(tmp_path).close()


def test_second_process_is_locked_out_and_a_killed_one_leaves_no_lock(tmp_path: Path) -> None:
    code = (
        "import sys; from pathlib import Path; from raftdoc.storage.data_directory import DataDirectory;"
        "DataDirectory.open(Path(sys.argv[1]), cluster='c1', node='n1'); print('open', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        with pytest.raises(DataDirectoryLocked):
            open_directory(tmp_path)
        process.kill()
    open_directory(tmp_path).close()


def capture_open_error(path: Path, cluster: ClusterId = CLUSTER, node: NodeId = NODE) -> RaftdocError:
    with pytest.raises(RaftdocError) as caught:
        open_directory(path, cluster, node)
    return caught.value


def test_wrong_cluster_or_node_id_is_rejected_with_the_stored_id(tmp_path: Path) -> None:
    open_directory(tmp_path).close()
    other_cluster = capture_open_error(tmp_path, cluster=ClusterId("c2"))
    other_node = capture_open_error(tmp_path, node=NodeId("n2"))
    assert isinstance(other_cluster, WrongCluster)
    assert isinstance(other_node, WrongCluster)
    assert "'c1'" in other_cluster.detail
    assert "'n1'" in other_node.detail


def test_newer_format_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    open_directory(tmp_path).close()
    write_json_file(tmp_path / "format.json", {"format": FORMAT_MAX + 1})
    refused = capture_open_error(tmp_path)
    assert isinstance(refused, FormatTooNew)
    assert "run the release that the other nodes run" in refused.detail
    assert read_json_file(tmp_path / "format.json") == {"format": FORMAT_MAX + 1}


def test_new_directory_has_the_oldest_served_format_until_it_is_upgraded(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    assert (directory.format, read_json_file(tmp_path / "format.json")) == (
        SERVED_FORMAT_MIN,
        {"format": SERVED_FORMAT_MIN},
    )
    directory.upgrade_format(FORMAT_MAX)
    directory.close()
    assert read_json_file(tmp_path / "format.json") == {"format": FORMAT_MAX}
    again = open_directory(tmp_path)
    assert again.format == FORMAT_MAX
    again.close()


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"\xff\xfe", b'{"cluster": "c1"}', b"null"])
@pytest.mark.parametrize("name", ["identity.json", "format.json"])
def test_damaged_metadata_file_is_rejected_with_its_name(tmp_path: Path, name: str, content: bytes) -> None:
    open_directory(tmp_path).close()
    (tmp_path / name).write_bytes(content)
    error = capture_open_error(tmp_path)
    assert isinstance(error, StateCorrupt)
    assert name in error.detail


def test_data_without_an_identity_file_is_corrupt_not_new(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    (directory.log_path / "0000000000000001.log").write_bytes(b"data")
    directory.close()
    (tmp_path / "identity.json").unlink()
    error = capture_open_error(tmp_path)
    assert isinstance(error, StateCorrupt)
    assert "log/" in error.detail


def test_log_and_state_may_be_fresh_volumes_with_lost_and_found(tmp_path: Path) -> None:
    for part in ("log", "state"):
        (tmp_path / part / "lost+found").mkdir(parents=True)
    directory = open_directory(tmp_path)
    assert directory.is_new
    directory.close()


def test_partially_created_directory_is_initialized_again(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "identity.new").write_bytes(b'{"clus')
    directory = open_directory(tmp_path)
    assert directory.is_new
    directory.close()


def test_known_stores_are_remembered(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    assert directory.known_stores() == {}
    directory.save_known_stores({NodeId("n2"): StoreId("ab")})
    directory.save_known_stores({NodeId("n2"): StoreId("ab"), NodeId("n3"): StoreId("cd")})
    directory.close()
    directory = open_directory(tmp_path)
    assert directory.known_stores() == {"n2": "ab", "n3": "cd"}
    directory.close()


def test_boot_ids_increase_regardless_of_their_random_bits(tmp_path: Path) -> None:
    starts = []
    for drawn in (2**BOOT_ID_RANDOM_BITS - 1, 0, 5):
        directory = open_directory(tmp_path)
        starts.append(directory.record_boot(drawn))
        directory.close()
    assert [boot_sequence_number(start) for start in starts] == [1, 2, 3]
    assert starts == sorted(starts)


def test_longest_earlier_election_timeout_is_remembered_until_its_leases_expire(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    known = []
    for timeout_ms in (1000, 200, 500, 300):
        directory.record_boot(1, timeout_ms)
        directory.record_newest_segment()
        known.append(directory.earlier_timeout_ms)
    assert known == [0, 1000, 1000, 1000]
    directory.clear_earlier_vote_promises(300)
    directory.record_boot(1, 200)
    assert directory.earlier_timeout_ms == 300
    directory.close()


def test_start_with_missing_log_segments_is_rejected_until_they_are_restored(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    segments = [directory.log_path / f"{number:016d}.log" for number in (1, 2)]
    directory.record_boot(1)
    assert not directory.record_newest_segment()
    segments[0].touch()
    assert directory.record_newest_segment()
    segments[0].unlink()
    with pytest.raises(LogCorrupt, match=r"0001\.log .* is missing, and it was there before"):
        directory.record_boot(2)
    for segment in segments:
        segment.touch()
    assert boot_sequence_number(directory.record_boot(3)) == 2
    segments[1].unlink()
    with pytest.raises(LogCorrupt, match=r"0002\.log"):
        directory.record_boot(4)
    # The operator chooses to continue with the remaining data.
    directory.forget_boot_ids()
    assert boot_sequence_number(directory.record_boot(5)) == 3
    directory.close()


def test_missing_log_folder_is_reported_as_corruption_not_disk_failure(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    (directory.log_path / f"{1:016d}.log").touch()
    directory.record_boot(1)
    shutil.rmtree(directory.log_path)
    with pytest.raises(LogCorrupt, match="is missing, and it was there before"):
        directory.record_boot(2)
    assert not directory.log_path.exists()
    directory.close()


def test_first_release_directory_with_a_missing_log_is_not_treated_as_new(tmp_path: Path) -> None:
    """The first release did not record its starts."""
    directory = open_directory(tmp_path)
    (directory.state_path / "000004.sst").touch()
    with pytest.raises(LogCorrupt, match="is missing, and it was there before"):
        directory.record_boot(1)
    # The operator chooses to continue with the remaining data.
    directory.forget_boot_ids()
    assert boot_sequence_number(directory.record_boot(2)) == 1
    directory.close()


def test_retired_directory_cannot_start_until_an_operator_overrides_it(tmp_path: Path) -> None:
    directory = open_directory(tmp_path)
    directory.record_boot(1)
    directory.save_known_boot_ids({NodeId("n2"): BootId(9)})
    directory.retire("n1 has started since")
    with pytest.raises(WrongStore, match="cannot be used any more: n1 has started since"):
        directory.record_boot(2)
    directory.forget_boot_ids()
    assert directory.known_boot_ids() == {}
    assert boot_sequence_number(directory.record_boot(3)) == 2
    directory.close()


def test_hung_process_cannot_retire_the_directory_of_its_successor(tmp_path: Path) -> None:
    hung = open_directory(tmp_path)
    hung.record_boot(1)
    hung.close()  # simulate moving the volume to another machine, where the lock has no effect
    later = open_directory(tmp_path)
    later.record_boot(2)
    hung.retire("n1 has started since")
    assert boot_sequence_number(later.record_boot(3)) == 3
    later.close()


def record_node_start(path: Path) -> None:
    """Open the directory, record a start as a node does, and close it."""
    directory = open_directory(path)
    try:
        directory.record_boot(1)
        directory.mark_subdirectories()
    finally:
        directory.close()


def mount_by_symlink(volume: Path, place: Path) -> None:
    if place.is_symlink():
        place.unlink()
    else:
        shutil.rmtree(place)
    place.symlink_to(volume)


@pytest.mark.parametrize("part", ["log", "state"])
def test_log_or_state_of_another_store_is_rejected_despite_equal_node_ids(tmp_path: Path, part: str) -> None:
    record_node_start(tmp_path / "a")
    record_node_start(tmp_path / "b")
    shutil.copytree(tmp_path / "a" / part, tmp_path / "own")
    mount_by_symlink(tmp_path / "b" / part, tmp_path / "a" / part)
    with pytest.raises(WrongStore, match=f"a/{part} belongs to node 'n1' of cluster 'c1' with store"):
        record_node_start(tmp_path / "a")
    mount_by_symlink(tmp_path / "nothing", tmp_path / "a" / part)
    with pytest.raises(DiskFailed, match="nothing, which does not exist"):
        record_node_start(tmp_path / "a")
    mount_by_symlink(tmp_path / "own", tmp_path / "a" / part)
    record_node_start(tmp_path / "a")
    record_node_start(tmp_path / "b")


def test_older_copy_of_the_log_is_rejected_until_the_current_one_is_restored(tmp_path: Path) -> None:
    data = tmp_path / "n1"
    record_node_start(data)
    for volume in ("old", "new"):
        shutil.copytree(data / "log", tmp_path / volume)
    mount_by_symlink(tmp_path / "new", data / "log")
    record_node_start(data)
    mount_by_symlink(tmp_path / "old", data / "log")
    with pytest.raises(WrongStore, match="it is an older copy"):
        record_node_start(data)
    mount_by_symlink(tmp_path / "new", data / "log")
    record_node_start(data)


def test_start_interrupted_while_writing_its_markers_does_not_block_the_next(tmp_path: Path) -> None:
    for _ in range(2):
        directory = open_directory(tmp_path)
        directory.record_boot(1)
        before = (tmp_path / "start.json").read_bytes()
        directory.close()
        record_node_start(tmp_path)
        (tmp_path / "start.json").write_bytes(before)
    record_node_start(tmp_path)


def test_full_log_volume_does_not_prevent_a_start(tmp_path: Path) -> None:
    record_node_start(tmp_path)
    (tmp_path / "log" / "owner.new").symlink_to("/dev/full")
    record_node_start(tmp_path)
    record_node_start(tmp_path)


def test_exhausted_log_quota_does_not_prevent_a_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_outside_of_log(path: Path, record: dict[str, object]) -> None:
        if path.parent.name == "log":
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        write_json_file(path, record)

    record_node_start(tmp_path)
    monkeypatch.setattr("raftdoc.storage.data_directory.write_json_file", write_outside_of_log)
    record_node_start(tmp_path)
    record_node_start(tmp_path)


def test_copy_that_links_to_the_log_of_a_running_node_is_rejected(tmp_path: Path) -> None:
    running = open_directory(tmp_path / "n1")
    shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    mount_by_symlink(running.log_path, tmp_path / "copy" / "log")
    with pytest.raises(DataDirectoryLocked, match="copy/log is in use"):
        open_directory(tmp_path / "copy")
    running.close()
    open_directory(tmp_path / "copy").close()


def test_record_is_replaced_atomically_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    assert read_json_file(path) is None
    write_json_file(path, {"a": 1})
    write_json_file(path, {"b": 2})
    assert read_json_file(path) == {"b": 2}
    assert [entry.name for entry in tmp_path.iterdir()] == ["record.json"]


MOUNTS = b"""\
22 1 254:0 / / rw,relatime - ext4 /dev/vda rw
30 22 0:5 / /proc rw shared:2 - proc proc rw
31 22 8:1 / /mnt/caf\xe9 rw - vfat /dev/sda1 rw
32 22 8:2 / /mnt/my\\040disk rw,noatime shared:7 master:1 - xfs /dev/sda2 rw
33 22 8:3 / /mnt/a\\134b rw - btrfs /dev/sda3 rw
34 22 8:4 / /mnt/my rw - tmpfs - rw
35 34 8:5 / /mnt/my rw - zfs pool rw
not a line of this file
"""


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (b"/var/lib/raftdoc", "ext4"),
        (b"/mnt/caf\xe9/n1", "vfat"),
        (b"/mnt/my disk/n1", "xfs"),
        (b"/mnt/my disks", "ext4"),
        (b"/mnt/a\\b", "btrfs"),
        (b"/mnt/my/n1", "zfs"),
    ],
)
def test_file_system_is_found_whatever_mount_points_are_called(tmp_path: Path, path: bytes, expected: str) -> None:
    mounts = tmp_path / "proc/self/mountinfo"
    mounts.parent.mkdir(parents=True)
    mounts.write_bytes(MOUNTS)
    assert Linux(tmp_path).filesystem_type(Path(os.fsdecode(path))) == expected


def test_file_system_is_unknown_without_mountinfo(tmp_path: Path) -> None:
    assert Linux(tmp_path).filesystem_type(tmp_path) == "unknown"


def test_unusable_directory_error_has_the_path_and_the_reason(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DiskFailed, match=r"the data directory .*/file/n1 cannot be used: .*Not a directory"):
        open_directory(tmp_path / "file" / "n1")
    with pytest.raises(DiskFailed, match="must be UTF-8"):
        open_directory(Path(os.fsdecode(os.fsencode(tmp_path) + b"/\xff")))


def test_a_directory_that_was_moved_to_a_path_that_is_not_utf_8_is_not_read(tmp_path: Path) -> None:
    open_directory(tmp_path / "n1").close()
    moved = (tmp_path / "n1").rename(tmp_path / os.fsdecode(b"\xff"))
    with pytest.raises(DiskFailed, match="must be UTF-8"):
        DataDirectory.open_read_only(moved)


@pytest.mark.parametrize("name", ["start.json", "known_stores.json", "known_starts.json"])
def test_unreadable_record_is_a_disk_failure(tmp_path: Path, name: str) -> None:
    """In practice this is a file owned by root. The test uses a directory, because root can read any file."""

    def start() -> None:
        directory.known_stores()
        directory.known_boot_ids()
        directory.record_boot(0)

    directory = open_directory(tmp_path)
    (tmp_path / name).mkdir()
    with pytest.raises(DiskFailed, match=name):
        start()
    directory.close()


def test_new_path_is_rejected_if_the_file_system_encoding_is_not_utf_8(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_directory(tmp_path / "née").close()
    monkeypatch.setattr(os, "fsencode", lambda path: str(path).encode("latin-1"))
    with pytest.raises(DiskFailed, match="PYTHONUTF8=1"):
        open_directory(tmp_path / "créée")
    assert not (tmp_path / "créée").exists()
    # An existing directory with such a path must still open.
    open_directory(tmp_path / "née").close()


@pytest.mark.parametrize("name", ["link", "link/below"])
def test_dangling_symlink_is_reported_as_a_dangling_symlink(tmp_path: Path, name: str) -> None:
    (tmp_path / "link").symlink_to("volume")
    with pytest.raises(DiskFailed, match="link is a link to volume, which does not exist"):
        open_directory(tmp_path / name)
    assert not (tmp_path / "volume").exists()


@pytest.mark.parametrize("damage", [b"{", b"[]", b'{"db2": 1}'])
def test_damaged_record_of_addresses_counts_as_empty(tmp_path: Path, damage: bytes) -> None:
    with closing(DataDirectory.open(tmp_path, cluster=ClusterId("c"), node=NodeId("n1"))) as data:
        data.save_known_addresses({"db2": ["192.0.2.1"]})
        assert data.known_addresses() == {"db2": ["192.0.2.1"]}
        (tmp_path / "known_addresses.json").write_bytes(damage)
        assert data.known_addresses() == {}


def test_erasure_record_that_could_not_be_saved_is_unknown_instead_of_outdated(tmp_path: Path) -> None:
    with closing(DataDirectory.open(tmp_path, cluster=ClusterId("c"), node=NodeId("n1"))) as data:
        assert data.read_erasure() == ErasureRecord()
        for record in (ErasureRecord([], 5), ErasureRecord([], 5, (9, b"\xff"))):
            data.save_erasure(record)
            assert data.read_erasure() == record
        (tmp_path / "unerased.new").mkdir()
        with pytest.raises(OSError, match="unerased"):
            data.save_erasure(ErasureRecord([GroupId(7)], 5))
        assert data.read_erasure() == ErasureRecord(None, 0)
