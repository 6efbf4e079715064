"""A command that is given a wrong place or name says so."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.backup.target import Folder
from raftdoc.cli.main import main

from .archives import SmallArchive


@pytest.mark.parametrize("action", ["verify", "list"])
@pytest.mark.parametrize("given", [("backups", "shpo"), (".", "shop"), (".", "backups"), (".",)])
def test_no_backup_is_not_taken_for_a_good_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], action: str, given: tuple[str, ...]
) -> None:
    """A script that verifies each night only looks at the exit code."""
    (tmp_path / "backups").mkdir()
    SmallArchive(Folder(tmp_path / "backups")).add(0, 5)
    assert main(["backup", action, str(tmp_path / "backups"), "shop"]) == 0
    place, *database = given
    assert main(["backup", action, str(tmp_path / place), *database]) == 1
    assert "no backup" in capsys.readouterr().err
