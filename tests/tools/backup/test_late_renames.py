"""A collection is renamed while a backup is taken."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX
from raftdoc.tools.backup.take import BackupReader
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]


def test_manual_backup_continues_if_an_unread_collection_is_renamed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    read = BackupReader._read_stream

    async def rename_mid_stream(self: BackupReader, until: str, node: str | None) -> AsyncGenerator[list[bytes], None]:
        """End the first stream after its first document, so that the node cannot have read ahead."""
        monkeypatch.undo()
        async with aclosing(read(self, until, node)) as pieces:
            async for lines in pieces:
                if found := [line for line in lines if b'"orders"' in line]:
                    await self._client["shop"]["tmp"].rename("articles")
                    yield found[:1]
                    return

    with ForkedCluster(nodes=1) as cluster, Client(cluster.urls) as client:
        shop = client.create_database("shop")
        shop["orders"].put("42", {})
        shop["tmp"].put("ink", {})
        monkeypatch.setattr(BackupReader, "_read_stream", rename_mid_stream)
        where = ["shop", str(tmp_path), "--url", cluster.urls[0]]
        assert main(["backup", "create", *where]) == 0
        assert capsys.readouterr().err == ""
        assert main(["backup", "restore", *where, "--as", "back"]) == 0
        found = {name: client["back"][name].find().to_list() for name in client["back"].list_collection_names()}
        assert found == {"articles": [{"_id": "ink"}], "orders": [{"_id": "42"}]}


@pytest.mark.parametrize("parts", [1, 2])
def test_incremental_backup_has_the_result_of_a_large_out(tmp_path: Path, parts: int) -> None:
    numbers = [{"$project": {"n": {"$range": [0, ATOMIC_STEPS_MAX + 1]}}}, {"$unwind": "$n"}]
    with ForkedCluster(nodes=1) as cluster, Client(cluster.urls) as client:
        report = client.create_database("shop", {"parts": parts})["report"]
        report.put("old", {"n": 0})
        report.create_index("n", unique=True)
        where = ["shop", str(tmp_path), "--url", cluster.urls[0]]
        assert main(["backup", "create", *where]) == 0
        report.aggregate([*numbers, {"$set": {"_id": "$n"}}, {"$out": "report"}])
        assert main(["backup", "create", *where]) == 0
        assert main(["backup", "restore", *where, "--as", "back"]) == 0
        assert client["back"].list_collection_names() == ["report"]
        assert [each["n"] for each in client["back"]["report"].find()] == list(range(ATOMIC_STEPS_MAX + 1))
