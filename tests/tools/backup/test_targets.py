"""A full or slow backup target is reported, leaves no partial backup, and does not affect clients."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TypeAlias

import pytest

from raftdoc.client.blocking import Database
from raftdoc.client.client import AsyncClient
from raftdoc.database.backups.options import BackupStatus, ScheduleSettings
from raftdoc.testing.cluster import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.continuous import ContinuousBackup
from raftdoc.tools.backup.encryption import make_key
from raftdoc.tools.backup.manifest import ArchiveError
from raftdoc.tools.backup.take import BackupReader
from raftdoc.tools.backup.target import Folder

Until: TypeAlias = Callable[[Callable[[BackupStatus], bool]], Awaitable[BackupStatus]]
SCHEDULE = ScheduleSettings(every_ms=100)


class LimitedFolder(Folder):
    """A folder with limited capacity, whose writes can be stalled."""

    def __init__(self, path: Path, room: int = 1 << 40) -> None:
        super().__init__(path)
        self.room = room
        self.moves = threading.Event()
        self.moves.set()
        self.is_asked = threading.Event()

    def write(self, name: str, data: bytes) -> None:
        self.is_asked.set()
        self.moves.wait()
        if sum(self.files("").values()) + len(data) > self.room:
            raise OSError(errno.ENOSPC, "there is no room left", str(self.path))
        super().write(name, data)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can work on the files of another user")
def test_a_backup_by_root_belongs_to_the_owner_of_the_folder(tmp_path: Path) -> None:
    """A node's schedule must be able to read the backup, write next to it, and delete it."""
    os.chown(tmp_path, 12345, 54321)
    Folder(tmp_path).write("shop/first/000001.ndjson.zst", b"x")
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")} == {(12345, 54321)}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_root_writes_a_backup_to_a_share_that_changes_no_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny_chown(*_: object, **__: object) -> None:
        raise PermissionError

    os.chown(tmp_path, 12345, 54321)
    monkeypatch.setattr(os, "chown", deny_chown)
    Folder(tmp_path).write("shop/first/manifest.json", b"x")
    assert Folder(tmp_path).read("shop/first/manifest.json") == b"x"


def test_a_file_and_a_key_are_durable_with_the_names_of_all_new_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = set[int]()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    target = Folder(tmp_path)
    target.write("shop/first/000001.ndjson.zst", b"x")
    make_key(tmp_path / "shop" / "key")
    assert {path.stat().st_ino for path in (tmp_path, *tmp_path.rglob("*"))} == synced


@pytest.mark.parametrize("fails_for", [stat.S_ISREG, stat.S_ISDIR])
def test_a_key_that_cannot_be_stored_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails_for: Callable[[int], bool]
) -> None:
    def sync(descriptor: int) -> None:
        if fails_for(os.fstat(descriptor).st_mode):
            raise OSError(errno.ENOSPC, "no room")

    monkeypatch.setattr(os, "fsync", sync)
    (tmp_path / "old").write_text("kept")
    for name in ("new", "old"):
        with pytest.raises(OSError, match=r"no room|exists"):
            make_key(tmp_path / name)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["kept"]


def test_files_can_be_written_to_a_share_that_cannot_sync_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", sync)
    Folder(tmp_path).write("shop/first/manifest.json", b"x")
    assert Folder(tmp_path).read("shop/first/manifest.json") == b"x"


def test_share_that_vanishes_during_a_write_is_reported_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    share = tmp_path / "share"
    share.mkdir()
    monkeypatch.setattr(os, "fsync", lambda _: share.rename(tmp_path / "gone"))
    with pytest.raises(FileNotFoundError, match="there is no folder"):
        Folder(share).write("shop/first/manifest.json", b"x")
    assert not share.exists()


def test_backups_of_two_databases_never_mix_on_a_case_insensitive_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a restore of `shop` could return `Shop`, and pruning one would delete the other."""
    target = Folder(tmp_path)
    target.write("Shop/first/manifest.json", b"x")
    # Emulate a case-insensitive file system, where both names lead to one folder.
    (tmp_path / "shop").symlink_to("Shop")
    monkeypatch.setattr(os, "listdir", lambda _: ["Shop"])
    assert target.files("shop/") == {}
    with pytest.raises(FileExistsError, match="takes shop for Shop"):
        target.write("shop/second/manifest.json", b"y")
    assert list(target.files("Shop/")) == ["Shop/first/manifest.json"]


@asynccontextmanager
async def _run_continuous_backup(
    cluster: LocalCluster, archive: BackupArchive, schedule: ScheduleSettings = SCHEDULE
) -> AsyncIterator[Until]:
    """Run continuous backups of a database. Yield a function that waits for a matching status."""
    news: asyncio.Queue[BackupStatus] = asyncio.Queue()

    async def wait_for_status(holds: Callable[[BackupStatus], bool]) -> BackupStatus:
        while not holds(status := await news.get()):
            pass
        return status

    async with AsyncClient(cluster.urls) as client:
        task = asyncio.create_task(ContinuousBackup(client, archive, schedule, tell=news.put_nowait).run())
        try:
            yield wait_for_status
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


async def test_full_target_is_reported_and_backups_resume_when_there_is_space(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database, tmp_path: Path
) -> None:
    orders, name = raftdoc_database["orders"], raftdoc_database.name
    write = asyncio.to_thread
    await write(orders.insert_many, [{"_id": number, "text": os.urandom(20).hex()} for number in range(2000)])
    place = LimitedFolder(tmp_path, room=10_000)
    archive = BackupArchive(place, name)
    async with _run_continuous_backup(raftdoc_cluster, archive) as until:
        told = await until(lambda status: status.fault is not None)
        assert "no room left" in (told.fault or "")
        assert (told.until_ms, archive.read_listing()[:2]) == (None, ([], []))
        place.room = 1 << 30
        await until(lambda status: status.fault is None and status.until_ms is not None)
        place.room = 0
        await write(orders.insert_one, {"_id": "late"})
        await until(lambda status: status.fault is not None)
        await write(orders.insert_one, {"_id": "later"})
        (chain,), faults = archive.read_listing()[:2]
        assert faults == [], "what could not be written does not count"
        assert {record.id for _, records in archive.read_records(chain) for record in records} == {*range(2000)}
        place.room = 1 << 30

        def backed_up_ids() -> set[object]:
            (chain,), _ = archive.read_listing()[:2]
            return {record.id for _, records in archive.read_records(chain) for record in records}

        while not await write(backed_up_ids) > {"late", "later"}:
            # The first backup that fits may have started before the last write.
            await until(lambda status: status.fault is None)
    (chain,), faults = archive.read_listing()[:2]
    verify_chain(archive, chain)
    assert not [path for path in tmp_path.rglob("*") if path.suffix == ".part"]


@pytest.mark.extended
@pytest.mark.parametrize("is_there", [False, True], ids=["missing", "damaged"])
async def test_what_is_written_after_a_backup_was_lost_can_be_restored(
    raftdoc_cluster: LocalCluster,
    raftdoc_database: Database,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_there: bool,
) -> None:
    """Backups that follow a lost one are unusable. The schedule used to continue them until the next full backup."""
    monkeypatch.setattr("raftdoc.tools.backup.continuous.POLL_S", 0.05)
    # Disable merging: at the end of an hour it would duplicate the backup for a day, so that it would not be lost.
    monkeypatch.setattr("raftdoc.tools.backup.continuous.find_mergeable_runs", lambda *_: [])
    orders, archive = raftdoc_database["orders"], BackupArchive(Folder(tmp_path), raftdoc_database.name)

    def restorable_ids() -> set[object]:
        try:
            chain = archive.find_restore_point(None).chain
            verify_chain(archive, chain)
            return {record.id for _, records in archive.read_records(chain) for record in records}
        except ArchiveError:
            return set()

    async with _run_continuous_backup(raftdoc_cluster, archive, ScheduleSettings(every_ms=100, verify_ms=1)) as until:
        await until(lambda status: status.until_ms is not None)
        for number in range(2):
            await asyncio.to_thread(orders.insert_one, {"_id": number})
            while number not in await asyncio.to_thread(restorable_ids):
                await until(lambda _: True)
        lost = archive.find_restore_point(None).chain.backups[1]
        if is_there:
            name = f"{archive.database}/{lost.name}/{lost.files[0].name}"
            archive.target.write(name, bytes(lost.files[0].byte_count))
        else:
            archive.delete(lost)
        await until(lambda status: status.fault is not None)
        await asyncio.to_thread(orders.insert_one, {"_id": "late"})
        while not {0, 1, "late"} <= await asyncio.to_thread(restorable_ids):
            await until(lambda _: True)


async def test_failing_merge_does_not_block_verification_or_new_backups(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: a damaged file blocked all verifications of a new schedule, and thus any new full backup."""

    def merge(*_: object) -> None:
        raise ArchiveError("000001.ndjson.zst is damaged")

    monkeypatch.setattr("raftdoc.tools.backup.continuous.merge_backups", merge)
    monkeypatch.setattr("raftdoc.tools.backup.continuous.find_mergeable_runs", lambda chain, _: [chain.backups])
    await asyncio.to_thread(raftdoc_database["orders"].insert_one, {"_id": 1})
    archive = BackupArchive(Folder(tmp_path), raftdoc_database.name)
    async with AsyncClient(raftdoc_cluster.urls) as client:
        await BackupReader(client, archive.database).take(archive.target, None)
    async with _run_continuous_backup(raftdoc_cluster, archive) as until:
        told = await until(lambda status: status.verified_until_ms is not None)
    assert told.fault == "merging of short backups: 000001.ndjson.zst is damaged"


@pytest.mark.extended
async def test_writes_do_not_wait_for_a_stalled_backup_target(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database, tmp_path: Path
) -> None:
    orders = raftdoc_database["orders"]
    await asyncio.to_thread(orders.insert_one, {"_id": 0})
    place = LimitedFolder(tmp_path)
    archive = BackupArchive(place, raftdoc_database.name)
    place.moves.clear()
    async with _run_continuous_backup(raftdoc_cluster, archive) as until:
        await asyncio.to_thread(place.is_asked.wait)
        for number in range(1, 200):
            await asyncio.to_thread(orders.insert_one, {"_id": number})
        assert archive.read_listing()[:2] == ([], []), "the target still stands still"
        place.moves.set()
        first = await until(lambda status: status.until_ms is not None)
        await until(lambda status: (status.until_ms or 0) > (first.until_ms or 0))
    verify_chain(archive, archive.find_restore_point(None).chain)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_folder_says_that_it_is_full_and_keeps_no_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def raise_disk_full(file: int) -> None:
        raise OSError(code, os.strerror(code))

    # Some file systems report a full disk only on fsync.
    monkeypatch.setattr(os, "fsync", raise_disk_full)
    with pytest.raises(OSError, match="there is no room left for 3 bytes") as told:
        Folder(tmp_path).write("shop/a/b", b"abc")
    assert str(tmp_path) in str(told.value)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_a_write_that_fails_names_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(file: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="shop/a/b"):
        Folder(tmp_path).write("shop/a/b", b"abc")


@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o755, 0o700), (0o750, 0o750)])
def test_backups_are_private_unless_their_folder_was_opened_to_its_group(
    tmp_path: Path, before: int | None, after: int
) -> None:
    umask = os.umask(0o022)
    try:
        for name in ("shop/backup/manifest.json", "$access/users.json"):
            top = tmp_path / name.partition("/")[0]
            if before is not None:
                top.mkdir(before)
            Folder(tmp_path).write(name, b"secret")
            for path in (top, *top.rglob("*")):
                assert stat.S_IMODE(path.stat().st_mode) == (after if path.is_dir() else after & 0o666), path
    finally:
        os.umask(umask)
