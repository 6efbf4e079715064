"""Backup archives without a cluster: how backups form chains, supersede each other, and are pruned."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable
from itertools import groupby, product
from pathlib import Path
from random import Random

import pytest

from raftdoc.errors import InvalidRequest
from raftdoc.tools.backup.access import ACCESS_FOLDER, read_access, store_access
from raftdoc.tools.backup.chains import BackupChain
from raftdoc.tools.backup.compaction import (
    HOUR_MS,
    REPLACED_RETENTION_MS,
    SMALL_BACKUP_BYTES_MAX,
    find_mergeable_runs,
    merge_backups,
    prune,
)
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.encryption import KEY_BYTES, EncryptedTarget, read_key
from raftdoc.tools.backup.manifest import ENCRYPTED_MARKER, MANIFEST_FILE, ArchiveError, FileUnavailable, Manifest
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.backup.writer import time_prefix

from .archives import SmallArchive, TimingOutFolder


@pytest.fixture
def archive(tmp_path: Path) -> SmallArchive:
    return SmallArchive(Folder(tmp_path))


def _names(backups: Iterable[Manifest]) -> set[str]:
    return {backup.name for backup in backups}


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_writers_cause_no_missing_or_duplicate_records(archive: SmallArchive, seed: int) -> None:
    """Two nodes may both believe that they are the leader. Each continues from some backup that it has seen."""
    random = Random(seed)
    base = archive.add(0, 10)
    ends = [10]
    for _ in range(12):
        after = random.choice(ends[-3:])
        ends.append(after + random.randrange(4))
        archive.add(after, ends[-1], base=base)
    (chain,), faults = archive.read_listing()[:2]
    assert (chain.until_ms, faults) == (max(ends), [])
    for moment in range(10, max(ends) + 1):
        assert archive.restored_ids(moment) == list(range(1, moment + 1))
    verify_chain(archive, chain)


def test_backups_after_a_missing_backup_are_unusable(archive: SmallArchive) -> None:
    base = archive.add(0, 5)
    lost, _, _ = archive.add(5, 7, base=base), archive.add(7, 8, base=base), archive.add(8, 9, base=base)
    archive.delete(lost)
    (chain,), (fault,) = archive.read_listing()[:2]
    assert chain.until_ms == 5
    assert "nor can 1 others" in fault
    with pytest.raises(ArchiveError, match=r"the nearest is 1970-01-01T00:00:00.005Z: .* is missing"):
        archive.find_restore_point(8)


@pytest.mark.parametrize("file", [MANIFEST_FILE, "000001.ndjson.zst"])
def test_restore_does_not_fall_back_silently_if_the_last_backup_is_damaged(archive: SmallArchive, file: str) -> None:
    """Someone restoring after a disaster would mistake the earlier state for the latest one."""
    base = archive.add(0, 5)
    damaged = archive.add(5, 7, base=base)
    archive.target.write(f"shop/{damaged.name}/{file}", b"{}")
    with pytest.raises(ArchiveError, match=rf"{damaged.name}/{file} .* use --at 1970-01-01T00:00:00.005Z"):
        archive.find_restore_point(None)
    assert archive.restored_ids(5) == [1, 2, 3, 4, 5]
    archive.add(5, 8, base=base)
    assert archive.restored_ids() == list(range(1, 9)), "it has what the damaged one had"


def test_last_backup_is_restored_even_if_it_ends_at_the_same_time_as_the_previous(tmp_path: Path) -> None:
    """End times have a resolution of one second, and database time stalls after the clocks were ahead."""
    archive = SmallArchive(Folder(tmp_path), step_ms=0)
    base = archive.add(0, 2)
    archive.add(2, 3, base=base)
    archive.add(3, 3, base=base)
    last = archive.add(3, 4, base=base)
    assert archive.restored_ids() == [1, 2, 3, 4]
    prune(archive, archive.read_listing(), 2 * REPLACED_RETENTION_MS, keep_ms=HOUR_MS)
    assert archive.find_restore_point(None).chain.backups[-1] == last


def test_documents_deleted_just_before_a_new_full_backup_can_be_restored(tmp_path: Path) -> None:
    """A full backup's end time is only accurate to a second. Within that second, the earlier chain is exact."""
    archive = SmallArchive(Folder(tmp_path), step_ms=100)
    old = archive.add(0, 2)
    archive.add(2, 28, base=old)
    without_two = archive.add(2, 20)
    archive.add(20, 40, base=without_two)
    assert archive.restored_ids(2300) == list(range(1, 24))
    assert archive.restored_ids(3000) == list(range(3, 31))


def test_listing_finds_an_earlier_chain_with_more_documents_than_the_newest(archive: SmallArchive) -> None:
    """After a disaster, the new cluster may back up its own empty database before anything is restored."""
    later = SmallArchive(archive.target, step_ms=100)
    archive.add(0, 5)
    later.add(0, 2)
    full, empty = archive.read_listing().chains
    assert archive.read_listing().find_larger_earlier_chain(empty) == full
    assert archive.read_listing().find_larger_earlier_chain(full) is None
    later.add(0, 9)
    listing = archive.read_listing()
    assert listing.find_larger_earlier_chain(listing.chains[-1]) is None


@pytest.mark.parametrize("is_idle", [False, True])
def test_earlier_chains_of_a_schedule_are_not_mistaken_for_another_database(
    archive: SmallArchive, is_idle: bool
) -> None:
    """A database may shrink. While it is idle, one chain ends some time before the next one begins."""
    lost = BackupChain((archive.add(0, 9),))
    chains = [lost]
    for week, (begun, ended) in enumerate([(8, 7), (7, 6), (6, 5)], 1):
        # Only the times and the document counts matter here.
        base = archive.add(0, begun)._replace(from_ms=week * 1000)
        last = archive.add(0, ended)._replace(until_ms=(week + 1) * 1000 - is_idle)
        chains.append(BackupChain((base, last)))
    listing = archive.read_listing()
    assert listing._replace(chains=chains[1:]).find_larger_earlier_chain(chains[-1]) is None
    assert listing._replace(chains=chains).find_larger_earlier_chain(chains[-1]) == lost


def test_small_backups_of_an_hour_are_merged_and_every_time_stays_restorable(tmp_path: Path) -> None:
    step_ms = HOUR_MS // 6
    archive = SmallArchive(Folder(tmp_path), step_ms)
    base = archive.add(0, 6)
    for position in range(6, 20):
        archive.add(position, position + 1, base=base, options={} if position < 14 else {"on_violation": "warn"})
    (chain,), _ = archive.read_listing()[:2]
    runs = find_mergeable_runs(chain, 20 * step_ms)
    assert [(run[0].after, run[-1].position) for run in runs] == [(6, 11), (11, 14), (14, 17)]
    merged = {merge_backups(archive, run).name for run in runs}
    (shorter,), faults = archive.read_listing()[:2]
    assert (len(shorter.backups), faults) == (7, [])
    assert merged < _names(shorter.backups)
    assert find_mergeable_runs(shorter, 20 * step_ms) == []
    verify_chain(archive, shorter)
    for moment in range(6, 21):
        assert archive.restored_ids(moment * step_ms) == list(range(1, moment + 1))
    listing = archive.read_listing()
    assert prune(archive, listing, 20 * step_ms, HOUR_MS) == 0, "somebody may read the short ones now"
    assert prune(archive, listing, 20 * step_ms + REPLACED_RETENTION_MS, HOUR_MS) == 11
    assert archive.read_listing()[:2] == ([shorter], [])


def test_merge_runs_never_skip_over_a_large_backup(archive: SmallArchive) -> None:
    """Large backups are not merged. Check every combination of large and small ones."""
    base = archive.add(0, 1)
    short = [archive.add(position, position + 1, base=base) for position in range(1, 6)]
    for are_large in product([False, True], repeat=len(short)):
        backups = [_as_large(each) if is_large else each for each, is_large in zip(short, are_large, strict=True)]
        groups = [list(group) for is_short, group in groupby(backups, short.__contains__) if is_short]
        runs = find_mergeable_runs(BackupChain((base, *backups)), HOUR_MS)
        assert [list(run) for run in runs] == [group for group in groups if len(group) > 1], are_large


def _as_large(backup: Manifest) -> Manifest:
    return backup._replace(files=(backup.files[0]._replace(byte_count=SMALL_BACKUP_BYTES_MAX),))


def test_small_backups_of_one_merge_are_pruned_together(archive: SmallArchive) -> None:
    """Otherwise the remaining ones would be reported as a fault, which blocks the pruning of all old chains."""
    base = archive.add(0, 5)
    runs = [tuple([archive.add(after, after + 1, base=base) for after in range(start, start + 3)]) for start in (5, 8)]
    chain = BackupChain((base, *[merge_backups(archive, run) for run in runs]))
    counts = []
    for position in range(6, 13):
        counts.append(
            prune(
                archive,
                archive.read_listing(),
                now_ms=REPLACED_RETENTION_MS + position,
                keep_ms=30 * REPLACED_RETENTION_MS,
            )
        )
        assert archive.read_listing()[:2] == ([chain], [])
    assert counts == [0, 0, 0, 3, 0, 0, 3]


def test_merged_backup_restores_a_change_even_if_the_first_writers_clock_was_ahead(archive: SmallArchive) -> None:
    """A backup with only an index change is timed by a node's clock, and the next one by the leader's."""
    base = archive.add(0, 5)
    ahead = archive.add(5, 5, base=base)._replace(from_ms=8, until_ms=8)
    archive.target.write(f"shop/{ahead.name}/{MANIFEST_FILE}", ahead.encode())
    later = archive.add(5, 10, base=base)._replace(from_ms=6)
    archive.target.write(f"shop/{later.name}/{MANIFEST_FILE}", later.encode())
    assert archive.restored_ids(7) == [1, 2, 3, 4, 5, 6, 7]
    merged = merge_backups(archive, (ahead, later))
    archive.delete(ahead)
    archive.delete(later)
    assert archive.read_listing().chains == [BackupChain((base, merged))]
    assert archive.restored_ids(7) == [1, 2, 3, 4, 5, 6, 7]


def test_prune_deletes_old_chains_and_keeps_the_newest(archive: SmallArchive) -> None:
    old, new = archive.add(0, 5), archive.add(0, 20)
    archive.add(5, 10, base=old)
    archive.add(20, 21, base=new)
    assert prune(archive, archive.read_listing(), now_ms=30, keep_ms=20) == 0
    assert prune(archive, archive.read_listing(), now_ms=31, keep_ms=20) == 2
    assert prune(archive, archive.read_listing(), now_ms=REPLACED_RETENTION_MS, keep_ms=1) == 0
    assert archive.restored_ids() == list(range(1, 22))


def test_prune_keeps_a_spared_base_with_all_its_incremental_backups(archive: SmallArchive) -> None:
    damaged, earlier, own = archive.add(0, 2), archive.add(0, 5), archive.add(0, 12)
    archive.add(5, 11, base=earlier)
    archive.add(0, 20)
    archive.target.write(f"shop/{damaged.name}/{MANIFEST_FILE}", b"{}")
    others = _names(archive.read_listing().backups) - {own.name}
    prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=1, spared_ms=10)
    assert (_names(archive.read_listing().backups), archive.read_listing().broken) == (others, [damaged.name])
    archive.add(13, 14, base=earlier)
    assert prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=1, spared_ms=10) == 0, (
        "nothing leads to it"
    )


def test_prune_keeps_the_latest_restore_point_even_if_its_chain_began_earlier(archive: SmallArchive) -> None:
    """A new full backup was written, and then the earlier chain was continued."""
    old = archive.add(0, 5)
    archive.add(0, 7)
    archive.add(5, 10, base=old)
    prune(archive, archive.read_listing(), now_ms=3 * REPLACED_RETENTION_MS, keep_ms=1)
    assert archive.restored_ids() == list(range(1, 11))


def test_backup_with_a_missing_file_is_kept_for_the_normal_retention(archive: SmallArchive) -> None:
    base = archive.add(0, 5)
    gone, later = archive.add(5, 7, base=base), archive.add(7, 8, base=base)
    name = f"shop/{gone.name}/{gone.files[0].name}"
    data = archive.target.read(name)
    archive.target.delete(name)
    assert (
        prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=3 * REPLACED_RETENTION_MS) == 0
    )
    archive.target.write(name, data)
    assert archive.read_listing().chains[0].backups == (base, gone, later)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_transient_store_failure_does_not_cause_pruning(tmp_path: Path, number: int) -> None:
    """Without the unreadable backup, its chain appears to have ended long ago."""
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target, step_ms=HOUR_MS)
    base = archive.add(0, 5)
    backups = [base, archive.add(5, 7, base=base), archive.add(7, 20, base=base)]
    archive.add(0, 30)
    target.lost = backups[number].name
    prune(archive, archive.read_listing(), now_ms=40 * HOUR_MS, keep_ms=25 * HOUR_MS)
    target.lost = ""
    assert archive.restored_ids(18 * HOUR_MS) == list(range(1, 19))


@pytest.mark.parametrize("other_base", [None, 3, 8])
@pytest.mark.parametrize("number", [0, 1, 2])
def test_newest_backups_are_never_pruned_while_one_is_unreadable(
    tmp_path: Path, number: int, other_base: int | None
) -> None:
    """The backups after it appear useless, and another chain may appear to be the newest."""
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    base = archive.add(0, 5)
    backups = [base, archive.add(5, 7, base=base), archive.add(7, 9, base=base)]
    if other_base is not None:
        archive.add(0, other_base)
    target.lost = backups[number].name
    prune(archive, archive.read_listing(), now_ms=100, keep_ms=1)
    target.lost = ""
    assert archive.restored_ids() == list(range(1, 10))


@pytest.mark.parametrize("number", [0, 1])
def test_newest_backups_are_never_pruned_while_one_lacks_a_file(archive: SmallArchive, number: int) -> None:
    """The destination may be a copy that is still in progress."""
    base = archive.add(0, 5)
    lacking = [archive.add(5, 7, base=base), archive.add(7, 9, base=base)][number]
    name = f"shop/{lacking.name}/{lacking.files[0].name}"
    data = archive.target.read(name)
    archive.target.delete(name)
    prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=1)
    archive.target.write(name, data)
    assert archive.restored_ids() == list(range(1, 10))


def test_superseded_backup_is_kept_while_its_successor_is_unreadable(tmp_path: Path) -> None:
    """The other writer's backup appears to supersede it."""
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    base = archive.add(0, 5)
    archive.add(5, 7, base=base)
    archive.add(5, 8, base=base)
    target.lost = archive.add(7, 9, base=base).name
    archive.add(9, 20, base=base)
    prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=30 * REPLACED_RETENTION_MS)
    target.lost = ""
    assert archive.restored_ids() == list(range(1, 21))


def test_permanently_unreadable_backup_does_not_block_pruning_forever(tmp_path: Path) -> None:
    """A damaged encrypted manifest is permanently unreadable, for example."""
    target = TimingOutFolder(tmp_path)
    archive = SmallArchive(target)
    base = archive.add(0, 5)
    archive.add(5, 6, base=base)
    target.lost = archive.add(6, 7, base=base).name
    archive.add(7, 8, base=base)
    later = archive.add(5, 9, base=base)
    assert prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=1) == 2
    assert archive.read_listing().backups == [base, later]


@pytest.mark.parametrize("file", [MANIFEST_FILE, "000001.ndjson.zst"])
def test_damaged_backup_is_pruned_once_it_is_expired_and_unneeded(archive: SmallArchive, file: str) -> None:
    """Otherwise every verification would report it forever."""
    base = archive.add(0, 5)
    archive.add(5, 7, base=base)
    archive.target.write(f"shop/{base.name}/{file}", b"{}")
    now_ms = 2 * REPLACED_RETENTION_MS
    assert prune(archive, archive.read_listing(), now_ms, keep_ms=1) == 1, "what follows it"
    assert archive.read_listing().faults, "it is all that there is"
    newest = archive.add(0, 9)
    assert prune(archive, archive.read_listing(), now_ms, keep_ms=now_ms) == 0
    assert prune(archive, archive.read_listing(), now_ms, keep_ms=1) == 1
    found = archive.read_listing()
    assert (found.backups, found.faults, len(found.files)) == ([newest], [], 2)


def test_encrypted_backup_without_its_key_is_not_treated_as_damaged(archive: SmallArchive) -> None:
    sealed = SmallArchive(EncryptedTarget(archive.target, bytes(KEY_BYTES)))
    backup = sealed.add(0, 5)
    archive.add(0, 9)
    assert prune(archive, archive.read_listing(), now_ms=2 * REPLACED_RETENTION_MS, keep_ms=1) == 0
    assert backup in sealed.read_listing().backups


@pytest.mark.parametrize("at", [0, -1])
def test_damaged_encrypted_file_is_reported_as_damaged_not_unreadable(tmp_path: Path, at: int) -> None:
    """The key is known to be right, because it decrypted the manifest."""
    archive = SmallArchive(EncryptedTarget(Folder(tmp_path), bytes(KEY_BYTES)))
    base = archive.add(0, 5)
    (path,) = tmp_path.rglob("*.zst")
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    with pytest.raises(ArchiveError, match="is damaged") as raised:
        verify_chain(archive, BackupChain((base,)))
    assert not isinstance(raised.value, FileUnavailable)


def test_encrypted_manifest_truncated_in_its_nonce_does_not_hide_other_backups(tmp_path: Path) -> None:
    archive = SmallArchive(EncryptedTarget(Folder(tmp_path), bytes(KEY_BYTES)))
    cut, whole = archive.add(0, 5), archive.add(0, 9)
    path = tmp_path / "shop" / cut.name / "manifest.json"
    path.write_bytes(path.read_bytes()[:20])
    found = archive.read_listing()
    assert (found.backups, list(found.unusable)) == ([whole], [cut.name])


def test_files_of_long_abandoned_backups_are_pruned(archive: SmallArchive) -> None:
    base = archive.add(0, 5)
    archive.target.write("shop/19700101T000000001Z-abc123-more/000001.ndjson.zst", b"x")
    # What a writer leaves behind if it is killed in the middle of a file.
    archive.target.write("shop/19700101T000000001Z-abc123-more/000002.ndjson.zst.part", b"x")
    prune(archive, archive.read_listing(), now_ms=REPLACED_RETENTION_MS, keep_ms=1)
    assert len(archive.read_listing().files) == 4
    prune(archive, archive.read_listing(), now_ms=8 * REPLACED_RETENTION_MS, keep_ms=1)
    assert {name.split("/")[1] for name in archive.read_listing().files} == {base.name}


def test_backup_written_during_a_listing_is_seen_as_complete(tmp_path: Path) -> None:
    """A directory listing may include the manifest, which is written last, yet miss an earlier file."""

    class FolderMissingOneFile(Folder):
        misses = True

        def files(self, prefix: str) -> dict[str, int]:
            found = super().files(prefix)
            if self.misses:
                self.misses = False
                del found[next(name for name in found if name.endswith(".zst"))]
            return found

    archive = SmallArchive(FolderMissingOneFile(tmp_path))
    base = archive.add(0, 5)
    assert archive.read_listing()[:2] == ([BackupChain((base,))], [])


def test_backup_deleted_during_a_listing_is_not_an_error(tmp_path: Path) -> None:
    """Otherwise a nightly `raftdoc backup verify` would fail whenever the cluster prunes at the same time."""

    class FolderPrunedWhileListed(Folder):
        def files(self, prefix: str) -> dict[str, int]:
            found = super().files(prefix)
            while old:
                archive.delete(old.pop())
            return found

    old: list[Manifest] = []
    archive = SmallArchive(FolderPrunedWhileListed(tmp_path))
    first = archive.add(0, 5)
    second = archive.add(5, 8, base=first)
    last = archive.add(0, 9)
    old += [first, second]
    assert archive.read_listing()[:2] == ([BackupChain((last,))], [])


def test_backups_are_not_treated_as_deleted_while_a_share_is_unavailable(tmp_path: Path) -> None:
    """While the share is unavailable, its files are missing and its listing is empty."""

    class FlakyShare(Folder):
        lost = ""
        is_away = False

        def read(self, name: str) -> bytes:
            if self.lost and self.lost in name:
                self.is_away = True
                raise FileNotFoundError(name)
            return super().read(name)

        def files(self, prefix: str) -> dict[str, int]:
            return {} if self.is_away else super().files(prefix)

    share = FlakyShare(tmp_path)
    archive = SmallArchive(share)
    base = archive.add(0, 5)
    share.lost = archive.add(5, 7, base=base).name
    archive.add(7, 9, base=base)
    listing = archive.read_listing()
    share.lost, share.is_away = "", False
    prune(archive, listing, now_ms=2 * REPLACED_RETENTION_MS, keep_ms=30 * REPLACED_RETENTION_MS)
    assert archive.restored_ids() == list(range(1, 10))
    assert not listing.chains, "a restore would take the end of what was read for the last moment"


def test_only_backups_are_deleted(archive: SmallArchive) -> None:
    archive.add(0, 5)
    others = ("shop/1969/report.csv", "shop/1969-export/data/000001.ndjson.zst", "shop/000000.csv")
    for name in others:
        archive.target.write(name, b"x")
    prune(archive, archive.read_listing(), now_ms=8 * REPLACED_RETENTION_MS, keep_ms=1)
    assert archive.read_listing().files.keys() > {*others}


def test_clusters_writing_to_the_same_destination_are_reported(archive: SmallArchive) -> None:
    other = SmallArchive(archive.target, cluster="y")
    archive.add(10, 20, base=archive.add(0, 10))
    base = other.add(0, 21)
    assert archive.read_listing().faults == [], "the second one took the place of the first"
    archive.add(20, 30, base=archive.read_listing().chains[0].backups[0])
    other.add(21, 40, base=base)
    assert archive.read_listing().faults == ["shop: the clusters x and y write to one destination: give each its own"]


def test_backups_of_a_nested_destination_are_ignored_by_the_outer_one(archive: SmallArchive, tmp_path: Path) -> None:
    """For example, one destination is s3://bucket/backups and another is s3://bucket/backups/shop."""
    archive.add(0, 5)
    inner = SmallArchive(Folder(tmp_path / "shop"))
    # A backup without documents has no data file, so the outer archive would not notice one missing.
    empty = inner.add(9, 9)
    (chain,), faults = archive.read_listing()[:2]
    assert (chain.until_ms, faults) == (5, [])
    inner.target.write(f"shop/{empty.name}/{MANIFEST_FILE}", ENCRYPTED_MARKER)
    assert archive.find_chain_to_continue()[0] == chain


def _access_copy_times(archive: SmallArchive) -> list[int]:
    return [read_access(archive.target, name)["time_ms"] for name in archive.target.files(ACCESS_FOLDER)]


@pytest.mark.parametrize(
    ("other_ms", "keep_ms", "left"), [(50, 1, [15, 25]), (12, 1, [10, 15, 25]), (50, 88, [10, 15, 25])]
)
def test_access_copies_are_kept_back_to_the_oldest_backup_of_any_database(
    archive: SmallArchive, other_ms: int, keep_ms: int, left: list[int]
) -> None:
    for time_ms in (2, 10, 15, 25):
        store_access(archive.target, {"users": [time_ms]}, time_ms)
    archive.add(0, 5)
    archive.add(0, 20)
    archive.target.write(f"other/{time_prefix(other_ms)}-abcdef-base/{MANIFEST_FILE}", b"")
    prune(archive, archive.read_listing(), 100, keep_ms)
    assert _access_copy_times(archive) == left


def test_a_database_whose_folder_is_a_link_is_listed_with_the_others(tmp_path: Path) -> None:
    """Otherwise `verify_chain` would skip it, and `prune` would delete the user copies that its backups need."""
    for name in ("place", "disk"):
        (tmp_path / name).mkdir()
    (tmp_path / "place" / "shop").symlink_to(tmp_path / "disk")
    (tmp_path / "disk" / "circle").symlink_to(tmp_path / "place")
    target = Folder(tmp_path / "place")
    target.write(f"shop/one/{MANIFEST_FILE}", b"")
    assert target.files("") == target.files("shop/") == {f"shop/one/{MANIFEST_FILE}": 0}


def test_older_access_copies_are_kept_while_the_needed_one_is_unreadable(archive: SmallArchive) -> None:
    for time_ms in (2, 10):
        store_access(archive.target, {"users": [time_ms]}, time_ms)
    archive.add(0, 20)
    names = [*archive.target.files(ACCESS_FOLDER)]
    archive.target.write(names[-1], b"{}")
    prune(archive, archive.read_listing(), 100, 1)
    assert [*archive.target.files(ACCESS_FOLDER)] == names


@pytest.mark.parametrize(("folder", "left"), [("other", [2, 10]), ("lost+found", [10])])
def test_access_copies_are_kept_if_a_backup_folder_cannot_be_listed(
    archive: SmallArchive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, left: list[int]
) -> None:
    def scandir_with_denied_folder(path: str, scan: Callable[[str], object] = os.scandir) -> object:
        if Path(path).name == folder:
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scan(path)

    for time_ms in (2, 10):
        store_access(archive.target, {"users": [time_ms]}, time_ms)
    archive.add(0, 20)
    (tmp_path / folder).mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir_with_denied_folder)
        prune(archive, archive.read_listing(), 100, 1)
    assert _access_copy_times(archive) == left


def test_error_for_an_invalid_key_file_advises_creating_a_new_file(tmp_path: Path) -> None:
    """`raftdoc backup key` does not overwrite an existing file."""
    (tmp_path / "key").write_text("damaged")
    with pytest.raises(InvalidRequest, match="`raftdoc backup key NEW_FILE`"):
        read_key(tmp_path / "key")


def test_two_clusters_with_the_same_id_in_one_destination_are_reported(tmp_path: Path) -> None:
    """This happens when someone rehearses disaster recovery with the production settings."""
    production = SmallArchive(Folder(tmp_path), origin="1:1")
    last = production.add(5, 8, base=production.add(0, 5))
    rehearsal = SmallArchive(Folder(tmp_path), origin="1:6", rank_ms=last.until_ms + 1)
    rehearsal.add(6, 11, base=rehearsal.add(0, 6))
    # So far this is plausible: production may have ended earlier, with clocks that were ahead.
    assert production.read_listing().faults == []
    production.add(8, 10, base=last)
    assert production.read_listing().faults == [
        "shop: two clusters with the id x write to one destination: give each its own"
    ]


@pytest.mark.parametrize(
    ("writers", "is_fault"),
    [
        pytest.param("x1 y1 x1", True, id="in turns"),
        pytest.param("x1 x1 y1 y1", False, id="moved"),
        pytest.param("x1 y1 x2", False, id="copied back"),
        pytest.param("x1 x2 x1", False, id="renamed back"),
    ],
)
def test_clusters_alternating_in_one_destination_are_reported(tmp_path: Path, writers: str, *, is_fault: bool) -> None:
    """Neither can continue the other's last backup, so each writes a full backup and no two chains overlap."""
    for until, writer in enumerate(writers.split(), 1):
        SmallArchive(Folder(tmp_path), cluster=writer[0], origin=writer[1], rank_ms=until).add(0, until)
    faults = SmallArchive(Folder(tmp_path)).read_listing().faults
    assert faults == ["shop: the clusters x and y write to one destination: give each its own"] * is_fault


def test_time_between_chains_is_rejected_with_the_previous_restore_point(archive: SmallArchive) -> None:
    archive.add(0, 2)
    archive.add(0, 9)
    with pytest.raises(ArchiveError, match=r"nearest is \S+00.009Z, and the last earlier one is \S+00.002Z"):
        archive.find_restore_point(8)
