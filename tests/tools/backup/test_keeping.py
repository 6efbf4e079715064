"""What a backup schedule writes, tested without a cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import orjson
import pytest

from raftdoc.client.call import Response
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, NotFound
from raftdoc.database.backups.options import DAY_MS, BackupStatus, ScheduleSettings
from raftdoc.tools.backup import continuous
from raftdoc.tools.backup.access import ACCESS_FOLDER, read_access_at, store_access
from raftdoc.tools.backup.chains import BackupChain
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.continuous import INCREMENTAL_TASK, TASK_RETRY_MS, VERIFY_TASK, ContinuousBackup
from raftdoc.tools.backup.encryption import KEY_BYTES, EncryptedTarget
from raftdoc.tools.backup.manifest import MANIFEST_FILE, ArchiveError, FileUnavailable, Manifest
from raftdoc.tools.backup.new_database import DocumentsRejected
from raftdoc.tools.backup.records import Record
from raftdoc.tools.backup.target import Folder, Target

from .archives import SmallArchive, TimingOutFolder

CHANGES = 2
"""The number of documents written between two polls of the database, one per millisecond."""
REST = 5


async def test_every_time_is_restorable_across_a_new_full_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive, now_ms = SmallArchive(Folder(tmp_path)), 0

    class FakeBackupReader:
        def __init__(self, *_: object) -> None:
            nonlocal now_ms
            now_ms += CHANGES

        async def take(self, _: Target, follows: None) -> Manifest:
            return archive.add(0, now_ms)

        async def take_if_changed(self, _: Target, follows: Manifest) -> tuple[Manifest, int]:
            return archive.add(follows.position, now_ms, base=follows), now_ms

    monkeypatch.setattr(continuous, "BackupReader", FakeBackupReader)
    monkeypatch.setattr(continuous, "_now_ms", lambda: now_ms)
    keeping = ContinuousBackup(cast(AsyncClient, None), archive, ScheduleSettings(base_ms=2 * CHANGES))
    while len(archive.read_listing().chains) < 2 or len(archive.read_listing().chains[1].backups) < 2:
        await keeping._write_next_backup()
    for moment_ms in range(CHANGES, now_ms + 1):
        assert archive.restored_ids(moment_ms) == list(range(1, moment_ms + 1))


class IdleDatabase:
    """A database that does not change after position `REST`. The clock is stopped at a later time."""

    def __init__(self, archive: SmallArchive) -> None:
        self._archive = archive

    async def take(self, _: Target, follows: Manifest | None) -> Manifest:
        if follows is None:
            # The base starts before the last change, so its name sorts before the backup of that change.
            return self._archive.add(0, REST, begun_ms=REST - 1)
        return self._archive.add(follows.position, REST, base=follows, begun_ms=REST + 1)

    async def take_if_changed(self, target: Target, follows: Manifest) -> tuple[Manifest | None, int]:
        return (None if follows.position == REST else self._archive.add(follows.position, REST, base=follows)), REST


def _make_idle_schedule(archive: SmallArchive, monkeypatch: pytest.MonkeyPatch) -> ContinuousBackup:
    monkeypatch.setattr(continuous, "BackupReader", lambda *_: IdleDatabase(archive))
    monkeypatch.setattr(continuous, "_now_ms", lambda: REST + 1)
    return ContinuousBackup(cast(AsyncClient, None), archive, ScheduleSettings(verify_ms=1))


async def test_latest_state_is_restorable_even_if_an_abandoned_chain_has_the_last_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = SmallArchive(Folder(tmp_path))
    lost = archive.add(1, 2, base=archive.add(0, 1))
    archive.add(2, REST, base=lost)
    archive.add(0, REST, begun_ms=REST - 1)
    archive.delete(lost)
    with pytest.raises(ArchiveError, match="may have later changes"):
        archive.restored_ids()
    keeping = _make_idle_schedule(archive, monkeypatch)
    await keeping._write_next_backup()
    assert archive.restored_ids() == list(range(1, REST + 1))
    files = archive.read_listing().files
    await keeping._write_next_backup()
    assert archive.read_listing().files == files, "one backup without changes is enough"


async def test_latest_state_is_restorable_after_a_backup_is_lost_during_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = SmallArchive(Folder(tmp_path))
    lost = archive.add(1, 2, base=archive.add(0, 1))
    last = archive.add(2, 3, base=lost)
    keeping = _make_idle_schedule(archive, monkeypatch)
    keeping._chain = archive.find_restore_point(None).chain
    assert keeping._chain.backups[-1] == last

    def lose_and_verify(_: SmallArchive, chain: BackupChain) -> None:
        archive.delete(lost)
        verify_chain(archive, chain)

    monkeypatch.setattr(continuous, "verify_chain", lose_and_verify)
    with pytest.raises(ArchiveError, match="cannot be read"):
        await keeping._verify()
    await keeping._write_next_backup()
    assert keeping._next is not None
    await asyncio.wait({keeping._next})
    await keeping._write_next_backup()
    assert archive.restored_ids() == list(range(1, REST + 1))


@pytest.mark.parametrize(("failures", "bases"), [(1, 1), (2, 2)])
async def test_new_full_backup_is_written_only_if_a_file_is_unreadable_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: int, bases: int
) -> None:
    """A store may fail briefly, whereas a disk fails permanently."""
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    archive.add(0, 1)
    keeping = _make_idle_schedule(archive, monkeypatch)
    target.lost = ".zst"
    for _ in range(failures):
        with keeping._report_errors(VERIFY_TASK):
            await keeping._verify()
    await keeping._write_next_backup()
    if keeping._next is not None:
        await keeping._next
    assert len(archive.read_listing().chains) == bases


async def test_a_verification_that_could_not_read_a_manifest_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the later backups would stay unverified for a day.

    A permanently unreadable manifest must not block verification, however.
    """
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    target.lost = f"{archive.add(1, REST, base=archive.add(0, 1)).name}/{MANIFEST_FILE}"
    keeping = _make_idle_schedule(archive, monkeypatch)
    for verified_ms in (None, REST + 1):
        with keeping._report_errors(VERIFY_TASK):
            await keeping._verify()
        assert keeping._status.verified_ms == verified_ms
        assert "no answer" in (keeping._status.fault or "")


def test_a_verification_does_not_wait_for_the_time_of_a_clock_that_was_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keeping = ContinuousBackup(cast(AsyncClient, None), SmallArchive(Folder(tmp_path)), ScheduleSettings())
    monkeypatch.setattr(continuous, "_now_ms", lambda: 9000)
    assert keeping._is_due(VERIFY_TASK, None, 100)
    monkeypatch.setattr(continuous, "_now_ms", lambda: 1000)
    assert keeping._is_due(VERIFY_TASK, 9000, 100)
    assert not keeping._is_due(VERIFY_TASK, 1010, 100), "the clock of the last leader was a little ahead"


@pytest.mark.parametrize(("base_ms", "is_due"), [(2, True), (100, False)])
async def test_scheduled_full_backup_is_written_even_while_database_time_is_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base_ms: int, *, is_due: bool
) -> None:
    """Otherwise a damaged chain would not be replaced either."""
    archive = SmallArchive(Folder(tmp_path), step_ms=1000)
    archive.add(0, REST, begun_ms=1)
    keeping = _make_idle_schedule(archive, monkeypatch)
    keeping._schedule = ScheduleSettings(base_ms=base_ms)
    await keeping._write_next_backup()
    if keeping._next is not None:
        await keeping._next
    assert len(archive.read_listing().chains) == 1 + is_due


async def test_failed_restore_drill_does_not_keep_later_drills_off_the_newest_chain(tmp_path: Path) -> None:
    class FailingRestoreCluster:
        """A cluster that stores the checkpoint of a restore, and becomes unreachable at the first document."""

        note: dict[str, Any] | None = None

        async def call(self, method: str, path: str, *_: Any, body: bytes = b"", **__: Any) -> Response:
            if method == "GET" and (self.note is None or not path.endswith(".restoring")):
                raise NotFound("there is no such database", code="database_not_found")
            if path.endswith("/docs"):
                raise ConnectionError
            if path.endswith("/restore"):
                self.note = orjson.loads(body)["note"]
            return Response(200, {}, orjson.dumps({"created_ms": 1, "options": {"restoring": self.note}}))

    archive = SmallArchive(Folder(tmp_path))
    keeping = ContinuousBackup(cast(AsyncClient, FailingRestoreCluster()), archive, ScheduleSettings())
    damaged = archive.add(0, 1)
    (file,) = damaged.files
    archive.target.write(f"{archive.database}/{damaged.name}/{file.name}", bytes(file.byte_count))
    with pytest.raises(ArchiveError, match="is damaged"):
        await keeping._run_restore_drill()
    archive.add(0, 2)
    with pytest.raises(ConnectionError):
        await keeping._run_restore_drill()


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_lost_access_copy_is_rewritten_after_a_verification(tmp_path: Path, *, is_damaged: bool) -> None:
    """Users may not change for years, and a lifecycle rule of the bucket may delete old files."""
    archive, access = SmallArchive(Folder(tmp_path)), {"users": [{"name": "ada"}]}
    archive.add(0, 1)
    store_access(archive.target, access, 1)
    keeping = ContinuousBackup(cast(AsyncClient, None), archive, ScheduleSettings(), access=lambda: access)
    await keeping._store_access()
    (name,) = archive.target.files(ACCESS_FOLDER)
    if is_damaged:
        archive.target.write(name, b"{}")
    else:
        archive.target.delete(name)
    await keeping._verify()
    await keeping._store_access()
    assert read_access_at(archive.target, None)[0]["users"] == access["users"]


@pytest.mark.parametrize(("next_folder", "verified_ms"), [("n1", REST + 1), ("n2", None)])
async def test_verification_in_the_folder_of_another_node_does_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, next_folder: str, verified_ms: int | None
) -> None:
    archives = {}
    for begun_ms, name in enumerate(("n1", "n2"), 1):
        (tmp_path / name).mkdir()
        archives[name] = SmallArchive(Folder(tmp_path / name))
        archives[name].add(0, REST, begun_ms=begun_ms)
    first = _make_idle_schedule(archives["n1"], monkeypatch)
    await first._verify()
    second = ContinuousBackup(cast(AsyncClient, None), archives[next_folder], ScheduleSettings(), first._status)
    await second._write_next_backup()
    assert second._status.verified_ms == verified_ms


@pytest.mark.parametrize(("spares_earlier", "left"), [(True, [5, 20]), (False, [20])])
async def test_only_an_explicit_retention_prunes_backups_older_than_the_schedule(
    tmp_path: Path, left: list[int], *, spares_earlier: bool
) -> None:
    archive = SmallArchive(Folder(tmp_path))
    for until in (5, 12, 20):
        archive.add(0, until)
    await ContinuousBackup(
        cast(AsyncClient, None), archive, ScheduleSettings(keep_ms=5, spares_earlier=spares_earlier), since_ms=10
    )._verify()
    assert [chain.until_ms for chain in archive.read_listing().chains] == left


async def test_infrequent_schedule_continues_after_manual_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = SmallArchive(Folder(tmp_path))
    base = archive.add(0, 1)
    keeping = _make_idle_schedule(archive, monkeypatch)
    keeping._schedule, keeping._chain = ScheduleSettings(every_ms=3_600_000), BackupChain((base,))
    by_hand = [archive.add(1, 2, base=base, options={"whole": True}), archive.add(2, 3, base=base)]
    # These three must not be continued: one has another base, one starts too early, and one lacks its file.
    archive.add(3, 4, base=archive.add(0, 3))
    archive.add(2, 4, base=base, begun_ms=REST)
    broken = archive.add(3, 4, base=base)
    archive.target.delete(f"shop/{broken.name}/{broken.files[0].name}")
    await keeping._write_next_backup()
    assert keeping._chain.backups[:-1] == (base, *by_hand)
    assert archive.find_restore_point(2).schema_backup == by_hand[0]
    assert archive.restored_ids(REST) == list(range(1, REST + 1))


async def test_times_during_a_share_outage_stay_restorable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The share may return while a new base is being read, and a base cannot restore any time before its end."""
    share, away = tmp_path / "share", tmp_path / "away"
    share.mkdir()
    archive = SmallArchive(Folder(share))
    archive.add(0, 1)
    keeping = _make_idle_schedule(archive, monkeypatch)

    async def take_full_backup() -> Manifest:
        away.rename(share)
        return archive.add(0, REST)

    monkeypatch.setattr(keeping, "_take_full_backup", take_full_backup)
    share.rename(away)
    with pytest.raises(FileNotFoundError, match="there is no folder"):
        await keeping._write_next_backup()
    away.rename(share)
    await keeping._write_next_backup()
    assert archive.restored_ids(3) == [1, 2, 3]


@pytest.mark.parametrize("is_next_leader", [False, True])
async def test_schedule_writes_nothing_to_an_empty_mount_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_next_leader: bool
) -> None:
    share, away = tmp_path / "share", tmp_path / "away"
    share.mkdir()
    archive = SmallArchive(Folder(share))
    chain = BackupChain((archive.add(0, 1),))
    if is_next_leader:
        archive = SmallArchive(Folder(share))
    keeping = _make_idle_schedule(archive, monkeypatch)
    keeping._status, keeping._access = BackupStatus(until_ms=1), lambda: {"users": []}
    keeping._chain = None if is_next_leader else chain
    share.rename(away)
    share.mkdir()
    for step in (keeping._write_next_backup, keeping._store_access):
        with pytest.raises(ArchiveError, match=r"backups of shop are gone from .* --off"):
            await step()
    assert (list(share.iterdir()), keeping._status) == ([], BackupStatus(until_ms=1))
    away.replace(share)
    await keeping._write_next_backup()
    assert archive.restored_ids(3) == [1, 2, 3]


def test_running_backup_does_not_continue_in_an_empty_mount_point(tmp_path: Path) -> None:
    """A schedule would then mistake the mount point for the share."""
    share = tmp_path / "share"
    share.mkdir()
    writer, reader = SmallArchive(Folder(share)), SmallArchive(Folder(share))
    writer.add(0, 1)
    reader.read_listing()
    share.rename(tmp_path / "away")
    share.mkdir()
    for archive in (writer, reader):
        with pytest.raises(FileNotFoundError, match="shop is gone"):
            archive.add(0, 2)
    assert list(share.iterdir()) == []


def test_aborted_first_backup_can_restart_on_another_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    place = Folder(disk)
    place.write("shop/first/records", b"{}")
    place.delete("shop/first/records")
    disk.rename(tmp_path / "too small")
    disk.mkdir()
    archive = SmallArchive(place)
    archive.add(0, 1)
    assert archive.restored_ids(1) == [1]


@pytest.mark.parametrize("has_older_chain", [False, True])
async def test_outage_times_stay_restorable_if_the_store_lists_files_it_cannot_serve_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_older_chain: bool
) -> None:
    async def take_news(_: BackupChain) -> None:
        raise InvalidRequest("these changes are no longer kept", code="compacted")

    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    if has_older_chain:
        archive.add(0, 1)
    target.lost = archive.add(0, 2).name
    keeping = _make_idle_schedule(archive, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(keeping, "_take_incremental_backup", take_news)
        with pytest.raises(ArchiveError, match="no answer"):
            await keeping._write_next_backup()
    target.lost = ""
    await keeping._write_next_backup()
    assert archive.restored_ids(3) == [1, 2, 3]


async def test_a_schedule_waits_for_a_base_that_began_before_the_older_chain_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def take_news(_: BackupChain) -> None:
        raise InvalidRequest("these changes are no longer kept", code="compacted")

    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    older, base = archive.add(0, 1), archive.add(0, 2)
    archive.add(1, 3, base=older)
    archive.add(2, 4, base=base)
    target.lost = base.name
    keeping = _make_idle_schedule(archive, monkeypatch)
    monkeypatch.setattr(keeping, "_take_incremental_backup", take_news)
    with pytest.raises(ArchiveError, match="no answer"):
        await keeping._write_next_backup()


async def test_a_schedule_does_not_wait_for_a_manifest_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    target.lost = archive.add(0, 1).name
    keeping = _make_idle_schedule(archive, monkeypatch)
    for now_ms, until_ms in ((0, None), (TASK_RETRY_MS - 1, None), (TASK_RETRY_MS, REST)):
        monkeypatch.setattr(continuous, "_now_ms", lambda now_ms=now_ms: now_ms)
        with keeping._report_errors(INCREMENTAL_TASK):
            await keeping._write_next_backup()
        assert keeping._status.until_ms == until_ms
    assert archive.restored_ids() == list(range(1, REST + 1))


async def test_a_schedule_does_not_wait_for_an_encrypted_manifest_that_is_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = SmallArchive(EncryptedTarget(Folder(tmp_path), bytes(KEY_BYTES)))
    manifest = tmp_path / archive.database / archive.add(0, 1).name / MANIFEST_FILE
    manifest.write_bytes(manifest.read_bytes()[:-1])
    await _make_idle_schedule(archive, monkeypatch)._write_next_backup()
    assert archive.restored_ids() == list(range(1, REST + 1))


@pytest.mark.parametrize("is_away", [False, True])
async def test_a_daily_backup_that_has_failed_does_not_wait_for_the_next_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_away: bool
) -> None:
    """By the next day, the change log would no longer have the changes since the last backup."""
    keeping = _make_idle_schedule(SmallArchive(Folder(tmp_path / "away" if is_away else tmp_path)), monkeypatch)
    keeping._schedule, pauses_s = ScheduleSettings(every_ms=DAY_MS), []

    async def sleep(pause_s: float) -> None:
        pauses_s.append(pause_s)
        raise asyncio.CancelledError

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        await asyncio.wait({asyncio.create_task(keeping.run())})
    assert (max(pauses_s) * 1000 <= TASK_RETRY_MS) == is_away


@pytest.mark.parametrize(
    ("fault", "count"), [(f"{VERIFY_TASK}: a file is missing", 1), (f"{INCREMENTAL_TASK}: no room", 0), (None, 0)]
)
async def test_new_writer_repeats_a_verification_that_found_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str | None, count: int
) -> None:
    status = BackupStatus(verified_ms=DAY_MS, fault=fault)
    keeping = ContinuousBackup(cast(AsyncClient, None), SmallArchive(Folder(tmp_path)), ScheduleSettings(), status)
    proofs: asyncio.Queue[None] = asyncio.Queue()
    monkeypatch.setattr(keeping, "_verify", lambda: proofs.put(None))
    monkeypatch.setattr(continuous, "_now_ms", lambda: DAY_MS)
    monkeypatch.setattr(continuous, "POLL_S", 0)
    keeping._has_begun.set()
    proving = asyncio.create_task(keeping._run_verification_loop())
    for _ in range(3):
        await asyncio.sleep(0)
    proving.cancel()
    await asyncio.wait({proving})
    assert proofs.qsize() == count


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_crash_of_the_writer_does_not_hide_a_missing_file_for_a_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    archive = SmallArchive(Folder(tmp_path))
    old = archive.add(0, 2)
    archive.add(0, REST)
    if is_damaged:
        next(tmp_path.glob(f"*/{old.name}/*.zst")).unlink()
    monkeypatch.setattr(continuous, "BackupReader", lambda *_: IdleDatabase(archive))
    monkeypatch.setattr(continuous, "_now_ms", lambda: REST + 1)
    status = BackupStatus(verified_ms=REST, fault="node n1: the process that writes the backups has ended")
    keeping = ContinuousBackup(cast(AsyncClient, None), archive, ScheduleSettings(), status)
    await keeping._write_next_backup()
    assert keeping._owes_proof == is_damaged


async def test_access_copy_timestamp_excludes_time_spent_on_a_slow_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ms = 1000

    class SlowFolder(Folder):
        def files(self, *args: Any) -> Any:
            nonlocal now_ms
            now_ms += 8000
            return super().files(*args)

    SmallArchive(Folder(tmp_path)).add(0, 1)
    archive, access = SmallArchive(SlowFolder(tmp_path)), {"users": [{"name": "ada"}]}
    monkeypatch.setattr(continuous, "_now_ms", lambda: now_ms)
    keeping = ContinuousBackup(
        cast(AsyncClient, None), archive, ScheduleSettings(), BackupStatus(until_ms=1), access=lambda: access
    )
    await keeping._store_access()
    assert read_access_at(archive.target, None)[0]["time_ms"] == 1000


async def test_damaged_chain_is_replaced_immediately_unless_it_just_replaced_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A destination that corrupts every file must not receive a full backup every ten minutes."""
    archive, now_ms = SmallArchive(Folder(tmp_path)), REST
    archive.add(0, REST)
    keeping = _make_idle_schedule(archive, monkeypatch)
    keeping._schedule = ScheduleSettings()

    async def take_full_backup() -> Manifest:
        return archive.add(0, REST, begun_ms=now_ms)

    async def bases_after_damage(pause_ms: int) -> int:
        nonlocal now_ms
        now_ms += pause_ms
        for file in tmp_path.glob("*/*/*.zst"):
            file.write_bytes(bytes(file.stat().st_size))
        with pytest.raises(ArchiveError, match="is damaged"):
            await keeping._verify()
        await keeping._write_next_backup()
        if keeping._next is not None:
            await keeping._next
        await keeping._write_next_backup()
        return len(archive.read_listing().chains)

    monkeypatch.setattr(keeping, "_take_full_backup", take_full_backup)
    monkeypatch.setattr(continuous, "_now_ms", lambda: now_ms)
    assert await bases_after_damage(TASK_RETRY_MS) == 2
    await keeping._verify()
    assert [await bases_after_damage(pause_ms) for pause_ms in (TASK_RETRY_MS, TASK_RETRY_MS, DAY_MS)] == [3, 3, 4]


async def test_damaged_chain_is_not_extended_past_a_newly_verified_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An hourly schedule verifies the new base before the next backup. A restore uses the furthest chain."""
    archive = SmallArchive(Folder(tmp_path))
    damaged = archive.add(0, 1)
    (file,) = damaged.files
    archive.target.write(f"{archive.database}/{damaged.name}/{file.name}", bytes(file.byte_count))
    keeping = _make_idle_schedule(archive, monkeypatch)
    with pytest.raises(ArchiveError, match="is damaged"):
        await keeping._verify()
    keeping._chain, keeping._next = BackupChain((damaged,)), asyncio.create_task(asyncio.to_thread(archive.add, 0, 2))
    keeping._schedule = ScheduleSettings()
    await keeping._next
    await keeping._verify()
    await keeping._write_next_backup()
    assert archive.restored_ids() == list(range(1, REST + 1))


async def test_a_drill_that_finds_damage_makes_a_verification_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a verification makes the writer abandon a damaged chain, and the next one may be a day away."""
    archive = SmallArchive(Folder(tmp_path))
    keeping = ContinuousBackup(cast(AsyncClient, None), archive, ScheduleSettings())
    faults = [FileUnavailable("no answer"), ArchiveError("a file is damaged")]

    async def restore(*_: object, **__: object) -> None:
        raise faults.pop(0)

    monkeypatch.setattr(continuous, "restore", restore)
    for is_due in (False, True):
        with pytest.raises(ArchiveError):
            await keeping._run_restore_drill()
        assert keeping._owes_proof == is_due


def test_drill_error_in_the_status_leaks_no_document_id_or_value(tmp_path: Path) -> None:
    """The node logs the status, and shows it to users who may not read the database."""
    keeping = ContinuousBackup(cast(AsyncClient, None), SmallArchive(Folder(tmp_path)), ScheduleSettings())
    record = Record("replace", "people", "secret", time_ms=0, shard="", position=0, revision=0, document=b"", line=b"")
    with keeping._report_errors("drill"):
        raise DocumentsRejected([record], {"code": "invalid_document", "title": "Invalid", "detail": "it has a secret"})
    assert keeping._status.fault == "drill: a document of people was rejected: invalid_document"


@pytest.mark.parametrize("order", [(VERIFY_TASK, INCREMENTAL_TASK), (INCREMENTAL_TASK, VERIFY_TASK)])
def test_status_reports_all_concurrent_errors(tmp_path: Path, order: tuple[str, str]) -> None:
    """Verification reports a lost file for the whole retention period. Meanwhile, backups may fail too."""
    client, archive = cast(AsyncClient, None), SmallArchive(Folder(tmp_path))
    keeping = ContinuousBackup(client, archive, ScheduleSettings())
    for what in order:
        with keeping._report_errors(what):
            raise ArchiveError("failed")
    assert keeping._status.fault == f"{order[0]}: failed; {order[1]}: failed"
    assert ContinuousBackup(client, archive, ScheduleSettings(), keeping._status)._owes_proof
