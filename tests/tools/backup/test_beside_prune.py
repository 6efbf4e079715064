"""Pruning deletes old backups while another command is reading them."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.cli.main import main
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import BackupChain
from raftdoc.tools.backup.compaction import prune
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.target import Folder

from .archives import SmallArchive


def test_verify_does_not_call_pruned_backups_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def prune_and_verify(archive: BackupArchive, chain: BackupChain) -> None:
        prune(archive, archive.read_listing(), now_ms=10, keep_ms=1)
        verify_chain(archive, chain)

    for position in (1, 2):
        SmallArchive(Folder(tmp_path)).add(0, position)
    monkeypatch.setattr("raftdoc.tools.backup.maintenance.verify_chain", prune_and_verify)
    assert main(["backup", "verify", str(tmp_path)]) == 1
    output, errors = capsys.readouterr()
    assert "1 backup verified" in output
    assert "disappeared while they were read" in errors
