"""The chores of an operator, with a cluster that answers as it should not."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from jepsen_lite.faults import chores
from jepsen_lite.faults.chores import BackupBroken, Chores


@pytest.mark.parametrize(
    ("restored", "is_broken"),
    [(0, True), (1, False), (2, False), (3, False), (4, True), (5, True)],
    ids=["nothing", "first", "second", "third", "later", "last"],
)
async def test_a_database_restored_as_of_a_moment_has_what_was_written_before_it_and_nothing_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restored: int, *, is_broken: bool
) -> None:
    async def ask(_world: Any, method: str, path: str, body: Any = None) -> tuple[int, str]:
        if method == "PUT" and path == chores.MARK:
            # The cluster backs up at once what is written.
            backup = tmp_path / "backups" / "by-itself" / "jepsen" / str(body["mark"])
            backup.mkdir(parents=True)
            (backup / "manifest.json").write_text(json.dumps({"until_ms": 1000 * body["mark"]}))
        if method == "GET":
            return (200, json.dumps({"mark": restored})) if restored else (404, "{}")
        return 200, "{}"

    async def command(_cluster: Any, *arguments: str) -> int:
        assert arguments[-1] == "1970-01-01T00:00:02.000+00:00", arguments
        return 0

    monkeypatch.setattr(chores, "_ask", ask)
    monkeypatch.setattr(chores, "_command", command)
    world = cast("Any", SimpleNamespace(cluster=SimpleNamespace(directory=tmp_path)))
    if is_broken:
        with pytest.raises(BackupBroken):
            await Chores("chores")._go_back(world)
    else:
        assert await Chores("chores")._go_back(world)


async def test_a_restored_database_that_could_not_be_dropped_is_dropped_with_the_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    databases: set[str] = set()
    is_up = False

    async def ask(_world: Any, _method: str, path: str) -> tuple[int, str]:
        if not is_up:
            return 0, ""
        databases.discard(path.removeprefix("/v1/dbs/"))
        return 204, ""

    async def command(_cluster: Any, *arguments: str) -> int:
        databases.add(arguments[-1])
        return 0

    monkeypatch.setattr(chores, "_ask", ask)
    monkeypatch.setattr(chores, "_command", command)
    world, fault = cast("Any", SimpleNamespace(cluster=None)), Chores("chores")
    async with fault._restored(world, "place"):
        assert databases == {"copy0"}
    async with fault._restored(world, "place"):
        assert databases == {"copy0", "copy1"}
        is_up = True
    assert not databases
    assert not fault.unwanted
