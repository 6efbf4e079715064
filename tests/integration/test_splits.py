"""Database splits on a real node, as seen by the CLI, the Python client, a MongoDB driver and backups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftdoc import Client
from raftdoc.cli.main import main
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import Conflict, DuplicateKey, InvalidRequest
from raftdoc.database.backups.options import ScheduleSettings
from raftdoc.testing.cluster import reserve_port
from raftdoc.tools.backup import copy_database
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import newest_chain
from raftdoc.tools.backup.compaction import HOUR_MS, find_mergeable_runs, merge_backups
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.continuous import ContinuousBackup
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.restore import restore
from raftdoc.tools.backup.take import BackupReader
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.progress import Progress
from tests.support.forked import ForkedCluster

pytestmark = pytest.mark.extended


class RunningNode:
    def __init__(self, url: str, mongo_port: int) -> None:
        self.url = url
        self.mongo_port = mongo_port

    def run_cli(self, *arguments: str) -> int:
        return main([*arguments, "--url", self.url])


@pytest.fixture(scope="module")
def served() -> Iterator[RunningNode]:
    with closing(reserve_port()) as held:
        port = held.getsockname()[1]
        with ForkedCluster(1, settings={"mongo": f"127.0.0.1:{port}"}) as cluster:
            yield RunningNode(cluster.urls[0], port)


def test_split_command_waits_for_the_shards_and_backups_continue(
    served: RunningNode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Client([served.url]) as client:
        shop = client.create_database("shop")
        users = shop["users"]
        users.create_index({"email": 1}, unique=True)
        users.insert_many([{"_id": number, "email": number} for number in range(50)])
        assert served.run_cli("backup", "create", "shop", str(tmp_path)) == 0
        assert served.run_cli("cluster", "split", "shop", "3") == 0
        assert "shop has 3 shards" in capsys.readouterr().out
        with pytest.raises(DuplicateKey):
            users.insert_one({"email": 7})
        users.insert_one({"email": 50})
        assert served.run_cli("backup", "create", "shop", str(tmp_path)) == 0
        assert served.run_cli("backup", "restore", "shop", str(tmp_path), "--as", "again") == 0
        assert client["again"]["users"].count_documents({}) == 51
        with pytest.raises(Conflict, match="is not being split"):
            shop.cancel_split()
        for parts in (0, 1, 65, "many", 2.5, None, True):
            with pytest.raises(InvalidRequest):
                shop.split(parts)  # type: ignore[arg-type]
        assert shop.split("auto")["auto_parts"]
        assert (
            served.run_cli("cluster", "split", "shop", "--cancel")
            == served.run_cli("cluster", "split", "none", "2")
            == 1
        )


async def _split(served: RunningNode, database: str, parts: int) -> None:
    assert await asyncio.to_thread(served.run_cli, "cluster", "split", database, str(parts)) == 0


async def _read_contents(client: AsyncClient, database: str) -> dict[str, tuple[list[Any], list[str]]]:
    """Return the document ids and index names of each collection."""
    found = {}
    for name in await client[database].list_collection_names():
        collection = client[database][name]
        ids = [each["_id"] async for each in collection.find({})]
        found[name] = sorted(ids), sorted(each["name"] for each in await collection.indexes())
    return found


async def _wait_for_next_millisecond() -> int:
    """Wait until the current millisecond has passed, and return its timestamp."""
    now_ms = time.time_ns() // 1_000_000
    while time.time_ns() // 1_000_000 <= now_ms:  # noqa: ASYNC110  # no event tells
        await asyncio.sleep(0.001)
    return now_ms


async def _check_restores(client: AsyncClient, archive: BackupArchive, wanted: dict[int | None, Any]) -> None:
    for at_ms, contents in wanted.items():
        name = f"{archive.database}-{at_ms or 0}"
        await restore(archive, at_ms, NewDatabase(client, name), Progress("records"))
        assert await _read_contents(client, name) == contents, at_ms
        await client.drop_database(name)


@pytest.mark.asyncio
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.extended_cases(1)
async def test_backup_chain_restores_any_time_before_between_and_after_splits(
    served: RunningNode, tmp_path: Path, parts: int
) -> None:
    name, archive = f"chain{parts}", BackupArchive(Folder(tmp_path), f"chain{parts}")
    async with AsyncClient([served.url]) as client:
        shop = await client.create_database(name, {"parts": parts})
        await shop["old"].insert_many([{"_id": number, "n": number} for number in range(20)])
        keeping, wanted = ContinuousBackup(client, archive, ScheduleSettings()), dict[int | None, Any]()
        await keeping._write_next_backup()
        await shop["old"].delete_one({"_id": 0})
        if parts == 1:
            contents = await _read_contents(client, name)
            wanted[await _wait_for_next_millisecond()] = contents
        # No backup is written between the first two splits, and the third split returns to the hash ranges of the
        # first.
        for number, count in enumerate((3, 2, 3), 1):
            await shop[f"new{number}"].insert_one({"_id": "a"})
            await shop["old"].update_many({}, {"$inc": {"n": 1}})
            at_switch = await _read_contents(client, name)
            await _split(served, name, count)
            wanted[await _wait_for_next_millisecond()] = at_switch
            await shop["old"].delete_one({"_id": number})
            await shop.drop_collection(f"new{number}")
            for id in range(20 * number, 20 * number + 2 * (number > 1)):
                await shop["old"].insert_one({"_id": id})
                await keeping._write_next_backup()
                wanted[archive.read_listing().chains[0].until_ms] = await _read_contents(client, name)
                await _wait_for_next_millisecond()
        listing = archive.read_listing()
        assert (len(listing.chains), listing.faults) == (1, [])
        assert [each.layout for each in listing.chains[0].backups] == [0, 0, 1, 2, 2, 2, 3, 3]
        verify_chain(archive, listing.chains[0])
        wanted[None] = await _read_contents(client, name)
        await _check_restores(client, archive, wanted)

        # Merging does not cross shard layouts, and a new full backup has the same history as the old chain.
        for run in find_mergeable_runs(listing.chains[0], listing.chains[0].until_ms + 3 * HOUR_MS):
            merge_backups(archive, run)
        base = await BackupReader(client, name).take(archive.target, None)
        await shop["old"].delete_one({"_id": 19})
        await keeping._write_next_backup()
        listing = archive.read_listing()
        assert (listing.faults, newest_chain(listing.chains).last_backup.history_key) == ([], base.history_key)
        assert newest_chain(listing.chains).last_backup.base_name != base.name
        verify_chain(archive, newest_chain(listing.chains))
        await restore(archive, None, NewDatabase(client, f"{name}-last"), Progress("records"))
        assert await _read_contents(client, f"{name}-last") == await _read_contents(client, name)
        assert len((await client[f"{name}-last"].info())["parts"]) == 3


@pytest.mark.asyncio
async def test_live_database_copy_continues_across_splits(
    served: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(copy_database, "POLL_S", 0.1)
    is_following, ended = asyncio.Event(), asyncio.Event()

    def follow_until() -> asyncio.Event:
        is_following.set()
        return ended

    async with AsyncClient([served.url]) as client, asyncio.TaskGroup() as tasks:
        shop = await client.create_database("moving")
        await shop["orders"].insert_many([{"_id": number} for number in range(20)])
        await shop.upload("notes.txt", b"before")
        new = NewDatabase(client, "moved")
        copying = tasks.create_task(
            copy_database.copy_and_publish(client, "moving", new, Progress("records"), follow_until=follow_until)
        )
        await is_following.wait()
        for parts in (3, 2):
            await shop["brief"].insert_one({})
            await shop.drop_collection("brief")
            await _split(served, "moving", parts)
            await shop["orders"].delete_one({"_id": parts})
        await shop.upload("later.txt", b"after")
        ended.set()
        await copying
        for database in ("moving", "moved"):
            assert await client[database]["orders"].count_documents({}) == 18
            assert [await client[database].download(each).read() for each in ("notes.txt", "later.txt")] == [
                b"before",
                b"after",
            ]
    assert "sharded otherwise" not in capsys.readouterr().err


def test_searches_cursors_sessions_and_files_survive_a_split(
    served: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.client.cursor.PAGE_DOCUMENTS", 7)
    pytest.importorskip("tantivy")
    with Client([served.url]) as client:
        town = client.create_database("town")
        places = town["places"].with_options(session=client.session(), consistency="stale")
        places.create_index({"name": "text"})
        places.insert_many([{"_id": number, "name": ("cafe", "bakery")[number % 2]} for number in range(300)])
        town.upload("map.bin", content := bytes(range(256)) * 4096)
        for number, parts in enumerate((3, 2)):
            cursor = iter(places.find({}))
            first = next(cursor)
            assert served.run_cli("cluster", "split", "town", str(parts)) == 0
            assert sorted(each["_id"] for each in (first, *cursor)) == [*range(number, 300)]
            places.delete_one({"_id": number})
            assert sorted(each["_id"] for each in places.search("cafe")) == [*range(2, 300, 2)]
            assert town.download("map.bin").read() == content


def test_driver_cursors_change_streams_and_transactions_survive_a_split(served: RunningNode) -> None:
    pymongo = pytest.importorskip("pymongo")
    with pymongo.MongoClient(f"mongodb://127.0.0.1:{served.mongo_port}", timeoutMS=60_000) as driver:
        accounts, tries = driver.bank.accounts, list[int]()
        accounts.insert_many([{"_id": number, "n": 0} for number in range(10)])
        cursor, stream = accounts.find(batch_size=2).sort("_id"), accounts.watch()
        first = next(cursor)
        accounts.update_one({"_id": 0}, {"$inc": {"n": 1}})

        def transfer(session: Any) -> None:
            accounts.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session)
            if not tries:
                assert served.run_cli("cluster", "split", "bank", "2") == 0
            tries.append(1)
            accounts.update_one({"_id": 2}, {"$inc": {"n": 1}}, session=session)

        with driver.start_session() as session:
            session.with_transaction(transfer)
        assert [each["_id"] for each in (first, *cursor)] == [*range(10)]
        assert sorted(next(stream)["documentKey"]["_id"] for _ in range(3)) == [0, 1, 2]
        assert stream.try_next() is None
        assert [each["n"] for each in accounts.find().sort("_id").limit(4)] == [1, 1, 1, 0]
