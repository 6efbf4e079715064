"""Backups that were moved to another disk, with a link in their place."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.backup.archive import databases_in
from raftdoc.backup.manifest import MANIFEST, ArchiveFault
from raftdoc.backup.target import Folder
from raftdoc.backup.tidying import prune

from .archives import SmallArchive


@pytest.fixture
def archive(tmp_path: Path) -> SmallArchive:
    (tmp_path / "place").mkdir()
    return SmallArchive(Folder(tmp_path / "place"))


def _move(tmp_path: Path, name: str) -> Path:
    (path,) = tmp_path.glob(f"place/*/{name}")
    moved = path.rename(tmp_path / "disk")
    path.symlink_to(moved)
    return moved


@pytest.mark.parametrize("number", range(3))
def test_a_backup_behind_a_link_counts(archive: SmallArchive, tmp_path: Path, number: int) -> None:
    base = archive.add(0, 10)
    backups = [base, archive.add(10, 20, base=base), archive.add(20, 30, base=base)]
    before = archive.listing()
    moved = _move(tmp_path, backups[number].name)
    (moved / base.name).symlink_to(moved)
    assert archive.listing() == before
    assert databases_in(archive.target) == [archive.database]


@pytest.mark.parametrize("file", ["", f"/{MANIFEST}"])
def test_an_earlier_backup_does_not_stand_in_for_a_link_that_leads_nowhere(
    archive: SmallArchive, tmp_path: Path, file: str
) -> None:
    last = archive.add(10, 20, base=archive.add(0, 10))
    _move(tmp_path, last.name + file).rename(tmp_path / "unmounted")
    with pytest.raises(ArchiveFault, match=f"{last.name}/{MANIFEST} cannot be read"):
        archive.moment_at(None)


def test_prune_deletes_a_link_and_nothing_behind_it(archive: SmallArchive, tmp_path: Path) -> None:
    old, new = archive.add(0, 10), archive.add(0, 20)
    moved = _move(tmp_path, old.name)
    files = set(moved.iterdir())
    assert prune(archive, archive.listing(), 100, 1) == 1
    assert [path.name for path in tmp_path.glob("place/*/*")] == [new.name]
    assert set(moved.iterdir()) == files
