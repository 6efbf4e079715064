"""Backups of sharded databases are consistent across shards, and can be restored into any number of shards."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import DuplicateKey
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.compaction import REPLACED_RETENTION_MS, prune
from raftdoc.tools.backup.manifest import Manifest, format_time
from raftdoc.tools.backup.take import BackupReader
from raftdoc.tools.backup.target import Folder
from tests.cli.dev_process import wait_until
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

ACCOUNTS = 60


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("backups")


@pytest.fixture(scope="module")
def cluster(folder: Path, pytestconfig: pytest.Config) -> Iterator[LocalCluster]:
    # Each shard has its own log and leader even on a single node, so replication is left to `--long`.
    nodes = 3 if pytestconfig.getoption("--long") else 1
    with ForkedCluster(nodes, settings={"backup-folder": str(folder)}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls) as client:
        yield client
        # Drop the databases, because the heartbeats of leftover groups slow down later tests.
        for name in client.list_database_names():
            client.drop_database(name)


@pytest.fixture
def run(cluster: LocalCluster) -> Callable[..., None]:
    def run(*arguments: str) -> None:
        url = ["--url", cluster.urls[0]] if arguments[1:2] != ("verify",) else []
        assert main([*arguments, *url]) == 0

    return run


def _create_sharded_database(client: Client, name: str, parts: int) -> Database:
    shop = client.create_database(name, {"parts": parts})
    shop.create_collection("users", {"whole": True})
    shop["users"].create_index({"mail": 1}, unique=True)
    shop.create_collection("lines", {"near": "/"})
    shop["users"].insert_many([{"_id": number, "mail": f"{number}@x"} for number in range(50)])
    shop["lines"].insert_many([{"_id": f"{number % 9}/{number}"} for number in range(200)])
    shop["orders"].insert_many([{"_id": number, "n": 0} for number in range(2000)])
    shop["orders"].create_index({"n": 1})
    return shop


def _contents(database: Any) -> dict[str, list[Any]]:
    return {name: sorted(database[name].find(), key=str) for name in sorted(database.list_collection_names())}


def test_sharded_backup_is_restored_into_any_number_of_shards(
    client: Client, run: Callable[..., None], tmp_path: Path
) -> None:
    shop, place = _create_sharded_database(client, "shop", 4), str(tmp_path)
    run("backup", "create", "shop", place)
    before = _contents(shop)
    moment = format_time(BackupArchive(Folder(tmp_path), "shop").read_listing().chains[0].until_ms)
    shop["orders"].update_many({"_id": {"$lt": 300}}, {"$set": {"n": 1}})
    shop["orders"].delete_many({"_id": {"$gte": 1900}})
    shop.drop_collection("lines")
    shop["new"].insert_many([{"_id": number} for number in range(100)])
    run("backup", "create", "shop", place)
    run("backup", "verify", place)
    for parts in (1, 3, 4):
        run("backup", "restore", "shop", place, "--as", f"shop-{parts}", "--parts", str(parts))
        assert _contents(client[f"shop-{parts}"]) == _contents(shop)
        assert [index["name"] for index in client[f"shop-{parts}"]["users"].indexes()] == ["mail_1"]
    run("backup", "restore", "shop", place, "--as", "shop-then", "--at", moment)
    assert _contents(client["shop-then"]) == before
    (info,) = [info for info in client.databases() if info.name == "shop-then"]
    assert info.options == {"parts": 4}, "as many as the earlier one had"


@pytest.mark.long
def test_backup_follows_a_collection_that_gets_a_shard_key_and_is_placed_by_it(
    client: Client, run: Callable[..., None], tmp_path: Path
) -> None:
    shop, place = client.create_database("shop", {"parts": 2}), str(tmp_path)
    orders = shop["orders"]
    orders.insert_many([{"_id": number, "of": [number]} for number in range(20)])
    run("backup", "create", "shop", place)
    before = _contents(shop)
    moment = format_time(BackupArchive(Folder(tmp_path), "shop").read_listing().chains[0].until_ms)
    orders.update_many({}, [{"$set": {"of": "$_id"}}])
    orders.set_options({"shard_key": "of"})
    orders.delete_one({"_id": 0})
    shop.split(2)
    wait_until(lambda: "placed_by_split" in shop.collections()[0].options, "the split has ended")
    orders.insert_one({"_id": 0, "of": "other"})
    run("backup", "create", "shop", place)
    run("backup", "verify", place)
    run("backup", "restore", "shop", place, "--as", "now", "--parts", "3")
    restored = client["now"]["orders"]
    assert client["now"].collections()[0].options == {"shard_key": "of"}
    assert [*map(restored.get, range(20))] == [*map(orders.get, range(20))]
    run("backup", "restore", "shop", place, "--as", "then", "--at", moment)
    assert _contents(client["then"]) == before


@pytest.mark.long
def test_backup_and_copy_have_each_document_once_although_documents_move(
    client: Client, run: Callable[..., None], tmp_path: Path
) -> None:
    shop, place = client.create_database("shop", {"parts": 4}), str(tmp_path)
    orders = shop.create_collection("orders", {"shard_key": "of"})
    orders.insert_many([{"_id": number, "of": number, "pad": "x" * 20_000} for number in range(400)])
    is_done = threading.Event()

    def move() -> None:
        for number in count():
            if is_done.is_set():
                return
            orders.update_one({"_id": number * 37 % 400}, {"$inc": {"of": 1}})

    mover = threading.Thread(target=move)
    mover.start()
    try:
        run("backup", "create", "shop", place)
    finally:
        is_done.set()
        mover.join()
    orders.update_many({"_id": {"$lt": 20}}, {"$inc": {"of": 1}})
    run("backup", "create", "shop", place)
    run("backup", "verify", place)
    run("backup", "restore", "shop", place, "--as", "restored", "--parts", "3")
    run("copy", "shop", "copied")
    assert _contents(client["restored"]) == _contents(client["copied"]) == _contents(client["shop"])


@pytest.mark.parametrize("parts", [1, 2])
def test_the_token_of_a_renamed_database_serves_backups_copies_and_transactions(
    cluster: LocalCluster, client: Client, run: Callable[..., None], tmp_path: Path, parts: int
) -> None:
    name = f"renamed-{parts}"
    client.create_database("draft", {"parts": parts})["c"].insert_many([{"_id": number} for number in range(9)])
    body, fields = f'{{"to": "{name}"}}'.encode(), {"Content-Type": "application/json"}
    urlopen(Request(f"{cluster.urls[0]}/v1/dbs/draft/rename", body, fields)).close()
    with urlopen(f"{cluster.urls[0]}/v1/dbs/{name}/collections") as answer:
        assert ",0:" in answer.headers["Raftdoc-Index"]
    run("backup", "create", name, str(tmp_path))
    client[name].transaction(lambda txn: txn["c"].put("count", {"n": txn["c"].count_documents({})}))
    run("backup", "create", name, str(tmp_path))
    run("backup", "restore", name, str(tmp_path), "--as", f"{name}-back")
    run("copy", name, f"{name}-copy")
    assert client[name]["c"].get("count") == {"_id": "count", "n": 9}
    assert _contents(client[f"{name}-back"]) == _contents(client[f"{name}-copy"]) == _contents(client[name])


def test_unsharded_database_can_be_restored_and_copied_into_several_shards(
    client: Client, run: Callable[..., None], tmp_path: Path
) -> None:
    notes = client.create_database("notes")
    notes["texts"].create_index({"name": 1}, unique=True)
    notes["texts"].insert_many([{"_id": number, "name": str(number)} for number in range(100)])
    notes["others"].insert_many([{"_id": number} for number in range(1000)])
    run("backup", "create", "notes", str(tmp_path))
    run("backup", "restore", "notes", str(tmp_path), "--as", "notes-3", "--parts", "3")
    run("copy", "notes", "notes-2", "--parts", "2")
    for name in ("notes-3", "notes-2"):
        assert _contents(client[name]) == _contents(notes)
        assert [index["name"] for index in client[name]["texts"].indexes()] == ["name_1"]
        assert not any(info.options for info in client[name].collections())
        for number in range(8):
            with pytest.raises(DuplicateKey):
                client[name]["texts"].put(f"new {number}", {"name": str(number)})


def test_backups_follow_a_rename_in_a_sharded_database(
    client: Client, run: Callable[..., None], tmp_path: Path
) -> None:
    swap = client.create_database("swap", {"parts": 3})
    for name in ("live", "new"):
        swap[name].create_index({"n": 1}, unique=True)
        swap[name].insert_many([{"_id": f"{name} {number}", "n": number} for number in range(20)])
    run("backup", "create", "swap", str(tmp_path))
    swap["new"].put("before", {"n": -1})
    swap["new"].rename("live", drop_target=True)
    swap["live"].delete("new 3")
    swap["new"].put("after", {"n": -1})
    run("backup", "create", "swap", str(tmp_path))
    assert main(["backup", "verify", str(tmp_path), "swap"]) == 0
    run("backup", "restore", "swap", str(tmp_path), "--as", "swap-2", "--parts", "2")
    assert _contents(client["swap-2"]) == _contents(swap)
    assert [index["name"] for index in client["swap-2"]["live"].indexes()] == ["n_1"]


def test_copy_warns_about_a_missing_backup_schedule_and_unsharded_collections(
    cluster: LocalCluster, client: Client, run: Callable[..., None], folder: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    club = client.create_database("club")
    club.create_collection("users", {"whole": True})
    users = club["users"]
    users.insert_many([{"mail": number, "text": "x" * 1000} for number in range(50)])
    client.schedule_backup("club", str(folder))
    run("copy", "club", "club-2", "--parts", "2")
    told = capfd.readouterr().err
    assert f"club-2 has no schedule of backups, unlike club (to {folder})" in told
    with urlopen(f"{cluster.urls[0]}/v1/diagnostics/health") as answer:
        found = {(each["code"], each["database"]) for each in json.load(answer)["findings"]}
    assert found >= {("not_backed_up", "club-2"), ("not_spread", "club-2")}


def test_every_restore_point_is_consistent_across_shards(
    cluster: LocalCluster, run: Callable[..., None], client: Client, folder: Path
) -> None:
    """Transactions keep moving money between accounts on different shards. The total is the same in each backup."""
    bank = client.create_database("bank", {"parts": 3})
    bank["accounts"].insert_many([{"_id": number, "balance": 100} for number in range(ACCOUNTS)])
    is_over = threading.Event()

    def transfer_until_stopped() -> None:
        with Client(cluster.urls) as own:
            for number in count():
                if is_over.is_set():
                    return
                one, other = number % ACCOUNTS, (number * 31 + 1) % ACCOUNTS

                def pay(txn: Any, one: int = one, other: int = other) -> None:
                    accounts = txn["accounts"]
                    accounts.update_one({"_id": one}, {"$inc": {"balance": -1}})
                    accounts.update_one({"_id": other}, {"$inc": {"balance": 1}})

                if one != other:
                    own["bank"].transaction(pay)

    mover = threading.Thread(target=transfer_until_stopped)
    mover.start()
    try:
        client.schedule_backup("bank", str(folder), every="1s")
        archive = BackupArchive(Folder(folder), "bank")
        wait_until(lambda: any(len(chain.backups) >= 4 for chain in archive.read_listing().chains), "some backups")
        client.end_backup("bank")
        run("copy", "bank", "bank-copy")
    finally:
        is_over.set()
        mover.join()
    run("backup", "verify", str(folder), "bank")
    (chain,), faults = archive.read_listing()[:2]
    assert faults == []
    for number, backup in enumerate(chain.backups):
        run("backup", "restore", "bank", str(folder), "--as", f"bank-{number}", "--at", format_time(backup.until_ms))
    for name in ("bank-copy", *[f"bank-{number}" for number in range(len(chain.backups))]):
        balances = [account["balance"] for account in client[name]["accounts"].find()]
        assert (len(balances), sum(balances)) == (ACCOUNTS, 100 * ACCOUNTS), name


@pytest.mark.parametrize("flags", [[], ["--full"]])
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.extended_cases(2)
def test_manual_backup_is_restored_without_a_migration_in_a_later_scheduled_backup(
    cluster: LocalCluster, run: Callable[..., None], client: Client, tmp_path: Path, parts: int, flags: list[str]
) -> None:
    name = f"migrated-{parts}-{len(flags)}"
    shop, archive = _create_sharded_database(client, name, parts), BackupArchive(Folder(tmp_path), name)

    async def take_scheduled_backup(follows: Manifest | None) -> Manifest:
        async with AsyncClient(cluster.urls) as reader:
            return await BackupReader(reader, name).take(archive.target, follows)

    base = asyncio.run(take_scheduled_backup(None))
    shop["lines"].insert_many([{"_id": f"{number}/late"} for number in range(9)])
    shop["orders"].create_index({"late": 1})
    run("backup", "create", name, str(tmp_path), *flags)
    before, time_ms = _contents(shop), archive.find_restore_point(None).time_ms
    shop.drop_collection("lines")
    shop["orders"].drop_index("late_1")
    shop["orders"].delete_many({"_id": {"$gte": 1900}})
    shop["new"].insert_one({})
    asyncio.run(take_scheduled_backup(base))
    prune(archive, archive.read_listing(), time_ms + 2 * REPLACED_RETENTION_MS, 30 * REPLACED_RETENTION_MS)
    run("backup", "restore", name, str(tmp_path), "--as", f"{name}-then", "--at", format_time(time_ms))
    then = client[f"{name}-then"]
    assert _contents(then) == before
    assert {index["name"] for index in then["orders"].indexes()} == {"n_1", "late_1"}


@pytest.mark.parametrize("parts", [1, 2])
def test_manual_backup_gets_a_unique_time_while_database_time_is_stalled(
    cluster: LocalCluster,
    run: Callable[..., None],
    client: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    parts: int,
) -> None:
    name = f"still-{parts}"
    shop, archive = client.create_database(name, {"parts": parts}), BackupArchive(Folder(tmp_path), name)
    monkeypatch.setattr("raftdoc.tools.backup.take._time_of", lambda *_: 4 * 10**12)

    async def take_scheduled_backup(follows: Manifest) -> None:
        async with AsyncClient(cluster.urls) as reader:
            await BackupReader(reader, name).take(archive.target, follows)

    ends: list[Manifest] = []
    for step in ("create", "create", "schedule", "create --full", "create --full", "create"):
        shop["orders"].insert_one({})
        if step == "schedule":
            asyncio.run(take_scheduled_backup(ends[-1]))
        else:
            run("backup", *step.split(), name, str(tmp_path))
        ends.append(archive.find_restore_point(None).chain.last_backup)
    assert [archive.find_restore_point(end.until_ms).schema_backup.name for end in ends] == [end.name for end in ends]
