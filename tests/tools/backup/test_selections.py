"""`restore --filter` and the export of a selection handle one customer's documents and files, and no others."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from random import Random
from typing import Any, TypeAlias
from uuid import UUID

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.cursor import AsyncCursor
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import OutcomeUnknown
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.restore_selection import SelectionRestore

ACME = "--filter", '{"tenant": "acme"}'
Run: TypeAlias = Callable[..., tuple[int, str]]


@pytest.fixture(params=[{}], ids=["unsharded"])
def shop(raftdoc_cluster: LocalCluster, request: pytest.FixtureRequest) -> Iterator[Database]:
    with Client(raftdoc_cluster.urls) as client:
        yield client.create_database("selection", request.param)
        client.drop_database("selection")


@pytest.fixture
def run(raftdoc_cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `export` or an action of `backup`, and returns the exit code and all output."""

    def run(action: str, *flags: str) -> tuple[int, str]:
        command = ["export", "selection", f"{tmp_path}/out/"]
        if action != "export":
            command = ["backup", action, "selection", str(tmp_path)]
        code = main([*command, *flags, "--url", raftdoc_cluster.urls[0]])
        return code, re.sub(" +", " ", "".join(capsys.readouterr()))

    return run


def read_all(shop: Database, name: str) -> dict[Any, dict[str, Any]]:
    return {each["_id"]: each for each in shop[name].find()}


@pytest.mark.extended
@pytest.mark.parametrize("shop", [{"parts": 2}], ids=["sharded"], indirect=True)
def test_restore_of_a_hundredth_writes_only_that_hundredth(shop: Database, run: Run) -> None:
    def list_revisions() -> set[tuple[int, str | None]]:
        changes = takewhile(lambda change: change.operation != "ready", orders.watch(snapshot=True))
        return {(change.id, change.revision) for change in changes}

    orders = shop.create_collection("orders", {"shard_key": "tenant"})
    orders.insert_many([{"_id": id, "tenant": f"t{id % 100}" if id % 100 else "acme"} for id in range(500)])
    assert run("create")[0] == 0
    before = read_all(shop, "orders")
    orders.delete_many({"_id": {"$lt": 300}})
    orders.update_one({"_id": 300}, {"$set": {"wrong": True}})
    revisions = list_revisions()
    assert "orders 3 1 1 0 0" in run("restore", *ACME, "--dry-run")[1]
    assert list_revisions() == revisions
    assert "orders 3 1 1 0 0" in run("restore", *ACME)[1]
    assert "orders 0 0 5 0 0" in run("restore", *ACME)[1]
    written = [id for id, _ in list_revisions() - revisions]
    assert revisions - list_revisions() == {each for each in revisions if each[0] == 300}
    assert sorted(written) == [0, 100, 200, 300]
    assert all(orders.get(id) == before[id] for id in written)


@pytest.mark.extended
def test_restore_selects_by_the_last_version_and_never_overwrites_another_customer(shop: Database, run: Run) -> None:
    random, orders = Random(1), shop["orders"]

    def shuffle() -> dict[Any, dict[str, Any]]:
        orders.delete_many({"_id": {"$in": random.sample(range(60), 45)}})
        new = [id for id in sorted({*range(60)} - read_all(shop, "orders").keys()) if random.random() < 0.7]
        orders.insert_many([{"_id": id, "tenant": random.choice(["acme", "b"]), "n": random.random()} for id in new])
        return read_all(shop, "orders")

    shop.create_collection("orders")
    points = [(shuffle(), run("create")[1].split()[-1]) for _ in range(3)]
    for backed_up, time in reversed(points):
        live = shuffle()
        own = {id: each for id, each in backed_up.items() if each["tenant"] == "acme"}
        foreign = {id for id in own if id in live and live[id]["tenant"] != "acme"}
        code, printed = run("restore", *ACME, "--at", time)
        assert read_all(shop, "orders") == live | {id: own[id] for id in own.keys() - foreign}
        assert (code, {*map(int, re.findall(r"orders/(\d+): the live", printed))}) == (1, foreign)
        others = [id for id, each in live.items() if each["tenant"] == "acme" and id not in own]
        assert f" {len(foreign)} {len(others)}\n" in printed


@pytest.mark.extended
def test_restore_reports_what_the_live_collections_reject_and_restores_the_rest(shop: Database, run: Run) -> None:
    shop.create_collection("users", {"insertion_order": True}).create_index("mail", unique=True)
    shop.create_collection("log", {"cap_bytes": 4096})
    shop.create_collection("view", {"view_on": "users", "pipeline": []})
    for name in ("users", "log", "carts"):
        for id in (3, 2, 1):
            shop[name].insert_one({"_id": id, "tenant": "acme", "mail": id, "at": datetime(2000, 1, 1, tzinfo=UTC)})
    assert run("create")[0] == 0
    for name in ("users", "log", "carts"):
        shop[name].delete_many({})
    shop["users"].insert_one({"_id": 9, "mail": 2})
    shop["carts"].create_index("at", expire_after_s=1)
    for flags, reason in (((), "have expired"), (("--collection", "view"), "only a view")):
        code, printed = run("restore", *ACME, *flags)
        assert (code, reason in printed, list(read_all(shop, "users"))) == (1, True, [9])
    code, printed = run("restore", *ACME, "--collection", "users", "--collection", "log")
    assert (code, "users/2: " in printed, "log 0 0 0 3 0" in printed) == (1, True, True)
    assert list(read_all(shop, "users")) == [9, 3, 1]
    shop["users"].drop()
    assert "users no longer exists" in run("restore", *ACME, "--collection", "users")[1]
    assert run("restore", *ACME, "--collection", "users=copy")[0] == 0
    assert len(read_all(shop, "copy")) == 3
    assert run("restore", "--filter", '{"tenant": "acne"}')[0] == 1


@pytest.mark.extended
def test_restore_does_not_overwrite_a_concurrent_write_and_resumes_after_an_interruption(
    shop: Database, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = SelectionRestore._write

    async def race_then_fail(restorer: SelectionRestore, *arguments: Any, **options: Any) -> None:
        for id in (1, 2):
            shop["a"].put(id, {"tenant": "other"})
        await write(restorer, *arguments, **options)
        raise OutcomeUnknown("no response")

    for name in "ab":
        shop[name].insert_many([{"_id": id, "tenant": "acme"} for id in (1, 2, 3)])
    assert run("create")[0] == 0
    for name in "ab":
        shop[name].delete_many({})
        shop[name].insert_one({"_id": 1, "tenant": "acme", "changed": True})
    with monkeypatch.context() as patch:
        patch.setattr(SelectionRestore, "_write", race_then_fail)
        assert "a 1 0 0 2 0" in run("restore", *ACME)[1]
    assert "a 0 0 1 2 0\nb 2 1 0 0 0" in run("restore", *ACME)[1]


@pytest.mark.extended
def test_files_are_restored_by_prefix_with_their_content(shop: Database, run: Run) -> None:
    contents = {"acme/gone": Random(1).randbytes(300_000), "acme/changed": b"old", "acme/same": b"", "b/gone": b"b"}
    shop.upload("acme/changed", b"older")
    for name, content in contents.items():
        shop.upload(name, content, content_type="image/png")
    assert run("create")[0] == 0
    for name in ("acme/gone", "b/gone"):
        shop.delete_file(name)
    shop.upload("acme/changed", b"new")
    code, printed = run("restore", "--files", "acme/")
    assert (code, "fs.files 1 1 1 0 0" in printed) == (0, True)
    del contents["b/gone"]
    assert {each.name: shop.download(each.name).read() for each in shop.files()} == contents
    assert {each.content_type for each in shop.files()} == {"image/png"}


@pytest.mark.extended
@pytest.mark.parametrize("shop", [{}, {"parts": 2}], ids=["unsharded", "sharded"], indirect=True)
def test_export_reads_all_collections_and_files_from_one_snapshot(
    shop: Database, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take, documents = AsyncDatabase.snapshot, [{"_id": id, "tenant": "b" if id % 2 else "acme"} for id in range(10)]
    contents = {"acme/a": Random(1).randbytes(300_000), "acme/a/b": b"under a file", "acme2": b"another's"}

    async def take_then_delete(database: AsyncDatabase) -> str:
        snapshot = await take(database)
        for name in ("a", "b/c"):
            shop[name].delete_many({"_id": {"$gt": 3}})
            shop[name].insert_one({"tenant": "acme"})
        shop.upload("acme/a", b"later")
        return snapshot

    for name in ("a", "b/c"):
        shop[name].insert_many(documents)
    for name, content in contents.items():
        shop.upload(name, content)
    monkeypatch.setattr(AsyncDatabase, "snapshot", take_then_delete)
    monkeypatch.setattr("raftdoc.tools.transfer.export_selection.PAGE_DOCUMENTS", 2)
    code, printed = run("export", *ACME, "--files", "acme/")
    assert (code, "a 5\nb/c 5\nfs.files 2" in printed) == (0, True), printed
    out = tmp_path / "out"
    for name in ("a.ndjson", "b%2Fc.ndjson"):
        assert [*map(json.loads, (out / name).read_text().splitlines())] == documents[::2]
    assert (out / "fs.files/acme/a").read_bytes() == contents["acme/a"]
    assert (out / printed.split()[-1]).read_bytes() == contents["acme/a/b"]


@pytest.mark.parametrize("output", ["out.ndjson", pytest.param("out/", marks=pytest.mark.long)])
def test_filtered_export_of_one_collection_reads_one_snapshot(
    shop: Database, raftdoc_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, output: str
) -> None:
    fetch, documents = AsyncCursor._fetch_page, [{"_id": id, "tenant": "acme"} for id in range(4)]

    async def fetch_then_delete(*arguments: Any) -> Any:
        page = await fetch(*arguments)
        await asyncio.to_thread(shop["orders"].delete_many, {})
        return page

    shop["orders"].insert_many([*documents, {"tenant": "other"}])
    monkeypatch.setattr(AsyncCursor, "_fetch_page", fetch_then_delete)
    monkeypatch.setattr("raftdoc.client.cursor.PAGE_DOCUMENTS_MAX", 2)
    assert main(["export", "selection", "orders", f"{tmp_path}/{output}", *ACME, "--url", raftdoc_cluster.urls[0]]) == 0
    if output.endswith("/"):
        assert pytest.importorskip("pyarrow.parquet").read_table(tmp_path / output).to_pylist() == documents
    else:
        assert [*map(json.loads, (tmp_path / output).read_text().splitlines())] == documents


@pytest.mark.parametrize("command", ["backup restore shop place", "export shop out/", "export shop orders out.json"])
@pytest.mark.parametrize("filter", ["", "{}", '{"$comment": "acme"}', '{"$and": [{}]}'])
def test_filter_without_a_condition_is_an_error(command: str, filter: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([*command.split(), "--filter", filter])
    assert "argument --filter: it " in capsys.readouterr().err


@pytest.mark.extended
def test_uuid_in_a_filter_selects_both_of_its_forms(shop: Database, run: Run, tmp_path: Path) -> None:
    tenant, orders = UUID(int=0xABC), shop["orders"].with_options(typed=True)
    orders.insert_many([{"tenant": tenant}, {"tenant": str(tenant)}, {"tenant": UUID(int=1)}])
    assert run("create")[0] == 0
    assert run("export", "--filter", json.dumps({"$or": [{"tenant": {"$in": [str(tenant)]}}]}))[0] == 0
    assert len((tmp_path / "out/orders.ndjson").read_text().splitlines()) == 2
    orders.delete_many({})
    assert "orders 2 0 0 0 0" in run("restore", "--filter", json.dumps({"tenant": str(tenant)}))[1]
