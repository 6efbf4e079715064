"""A prune deletes old backups while another command reads them."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.backup.archive import Archive
from raftdoc.backup.chains import Chain
from raftdoc.backup.target import Folder
from raftdoc.backup.tidying import prune
from raftdoc.backup.verify import verify
from raftdoc.cli.main import main

from .archives import SmallArchive


def test_verify_does_not_call_pruned_backups_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def prune_and_verify(archive: Archive, chain: Chain) -> None:
        prune(archive, archive.listing(), now_ms=10, keep_ms=1)
        verify(archive, chain)

    for position in (1, 2):
        SmallArchive(Folder(tmp_path)).add(0, position)
    monkeypatch.setattr("raftdoc.backup.verify.verify", prune_and_verify)
    assert main(["backup", "verify", str(tmp_path)]) == 1
    output, errors = capsys.readouterr()
    assert "1 backup verified" in output
    assert "disappeared while they were read" in errors
