"""Interrupted restores and copies resume without losing or duplicating data, and never look complete early."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.client import AsyncClient
from raftdoc.client.control import call
from raftdoc.client.errors import Conflict, NotFound
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup import copy_database
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.manifest import MANIFEST_FILE, ArchiveError, StoredCollection, format_time
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.records import Record, parse_record
from raftdoc.tools.backup.restore import Restored, restore
from raftdoc.tools.backup.take import BackupReader, follower_of
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.progress import Progress
from tests.support.forked import QUICK_FAILOVER, ForkedCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

COUNT = 4000
on_three_nodes = pytest.mark.parametrize("cluster", [3], indirect=True)


class BrokenOff(Exception):
    pass


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """Most of these tests are about the commands, so the cluster has three nodes only with `--long`."""
    node_count = getattr(request, "param", 3 if request.config.getoption("--long") else 1)
    with ForkedCluster(node_count, settings=QUICK_FAILOVER if node_count > 1 else None) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls) as client:
        yield client
        # Drop the databases, because the heartbeats of leftover groups slow down later tests.
        for name in client.list_database_names():
            client.drop_database(name)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use many small files and batches, with a checkpoint after each."""
    monkeypatch.setattr("raftdoc.tools.backup.writer.FILE_BYTES_MAX", 20_000)
    monkeypatch.setattr("raftdoc.tools.backup.restore.CHECKPOINT_INTERVAL_S", 0)
    monkeypatch.setattr(copy_database, "CHECKPOINT_S", 0)
    monkeypatch.setattr(copy_database, "BATCH_RECORDS", 100)


class Filled(NewDatabase):
    """A target database that calls `act` once it has received `after` documents. Without `act`, it raises."""

    def __init__(
        self, client: AsyncClient, name: str, after: int = COUNT * 9, act: Callable[[], Any] | None = None
    ) -> None:
        super().__init__(client, name)
        self.count = 0
        self._after = after
        self._act = act

    async def add(self, records: Sequence[Record]) -> None:
        await super().add(records)
        before, self.count = self.count, self.count + len(records)
        if before < self._after <= self.count:
            if self._act is None:
                raise BrokenOff
            await asyncio.to_thread(self._act)


def _made(client: Client, name: str, parts: int = 1) -> Database:
    database = client.create_database(name, {"parts": parts})
    database["orders"].insert_many([{"_id": number, "n": 0} for number in range(COUNT)])
    database["orders"].create_index({"n": 1})
    database["a"].insert_one({"_id": "first"})
    return database


def _contents(database: Any) -> dict[str, list[Any]]:
    return {name: sorted(database[name].find(), key=str) for name in sorted(database.list_collection_names())}


def _run(cluster: LocalCluster, work: Callable[[AsyncClient], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        async with AsyncClient(cluster.urls) as client:
            return await work(client)

    return asyncio.run(run())


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.extended
def test_a_restore_that_was_interrupted_continues(
    cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str], parts: int
) -> None:
    name, copy = f"shop{parts}", f"copy{parts}"
    shop, url = _made(client, name, parts), f"--url={cluster.urls[0]}"
    assert main(["backup", "create", url, name, str(tmp_path)]) == 0
    shop["orders"].update_many({"_id": {"$gte": COUNT - 500}}, {"$set": {"n": 1}})
    shop["orders"].delete_many({"_id": {"$lt": 500}})
    assert main(["backup", "create", url, name, str(tmp_path)]) == 0
    wanted, archive, told = _contents(shop), BackupArchive(Folder(tmp_path), name), []

    def again(after: int) -> Restored:
        async def work(client: AsyncClient) -> Restored:
            new = Filled(client, copy, after)
            told.append(new)
            return await restore(archive, None, new, Progress("records"))

        restored: Restored = _run(cluster, work)
        return restored

    for after in (200, 700, 1500):
        with pytest.raises(BrokenOff):
            again(after)
        with pytest.raises(Conflict, match=rf"{copy}\.restoring does not have all its documents yet"):
            client[f"{copy}.restoring"]["orders"].count_documents({})
        assert copy not in client.list_database_names()
    shop["orders"].insert_one({"_id": "later"})
    assert main(["backup", "create", url, name, str(tmp_path)]) == 0
    capsys.readouterr()
    assert again(COUNT * 9).document_count == COUNT - 500 + 1
    assert f"to start over, delete {copy}.restoring" in capsys.readouterr().err
    assert _contents(client[copy]) == wanted, "the moment is that of the first attempt"
    sent = sum(new.count for new in told)
    assert sent < COUNT * 1.5, "each attempt sent only what was missing, and what came behind the last note"
    assert [index["name"] for index in client[copy]["orders"].indexes()] == ["n_1"]


@pytest.mark.extended
def test_a_restore_that_continues_tells_that_its_manual_backup_is_damaged(
    cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    orders, archive = _made(client, "torn")["orders"], BackupArchive(Folder(tmp_path), "torn")
    for _ in range(2):
        assert main(["backup", "create", f"--url={cluster.urls[0]}", "torn", str(tmp_path)]) == 0
        orders.insert_one({})
    base, manual = archive.read_listing().backups

    async def work(client: AsyncClient) -> None:
        await BackupReader(client, "torn").take(archive.target, base)
        with pytest.raises(BrokenOff):
            await restore(archive, manual.until_ms, Filled(client, "mended", 500), Progress("records"))
        archive.target.write(f"torn/{manual.name}/{MANIFEST_FILE}", b"")
        await restore(archive, manual.until_ms, Filled(client, "mended"), Progress("records"))

    _run(cluster, work)
    assert manual.name in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize(("name", "how"), [("whole", "--as=warned"), ("single", "--only=orders/a")])
def test_a_restore_tells_of_a_manual_backup_that_it_could_not_read_once(
    cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    how: str,
) -> None:
    orders, archive = _made(client, name)["orders"], BackupArchive(Folder(tmp_path), name)
    arguments = [f"--url={cluster.urls[0]}", name, str(tmp_path)]
    for id in "ab":
        orders.insert_one({"_id": id})
        assert main(["backup", "create", *arguments]) == 0
    orders.insert_one({})
    base, manual = archive.read_listing().backups
    _run(cluster, lambda client: BackupReader(client, name).take(archive.target, base))
    read, failing = Folder.read, {f"{name}/{manual.name}/{MANIFEST_FILE}"}

    def fail_once(folder: Folder, file: str) -> bytes:
        if file in failing:
            failing.clear()
            raise OSError("the share is away")
        return read(folder, file)

    monkeypatch.setattr(Folder, "read", fail_once)
    assert main(["backup", "restore", *arguments, how, f"--at={format_time(manual.until_ms)}"]) == 0
    assert "the share is away. Other backups are used" in capsys.readouterr().err


@pytest.mark.extended
def test_another_moment_starts_again(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    _made(client, "books")
    assert main(["backup", "create", f"--url={cluster.urls[0]}", "books", str(tmp_path)]) == 0
    archive = BackupArchive(Folder(tmp_path), "books")
    until_ms = archive.read_listing().chains[0].until_ms

    async def work(client: AsyncClient) -> int:
        with pytest.raises(BrokenOff):
            await restore(archive, None, Filled(client, "old", 500), Progress("records"))
        new = Filled(client, "old")
        await restore(archive, until_ms, new, Progress("records"))
        return new.count

    assert _run(cluster, work) == COUNT + 1


@pytest.mark.extended
def test_a_restore_does_not_give_its_name_to_what_another_one_has_begun(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    """Building indexes may take hours. A restore that starts over in the meantime deletes the first one's data."""
    _made(client, "twice")
    assert main(["backup", "create", f"--url={cluster.urls[0]}", "twice", str(tmp_path)]) == 0
    archive = BackupArchive(Folder(tmp_path), "twice")
    until_ms = archive.read_listing().chains[0].until_ms

    async def work(client: AsyncClient) -> None:
        class Slow(NewDatabase):
            async def complete(self, *_: Any) -> None:
                with pytest.raises(BrokenOff):
                    await restore(archive, until_ms, Filled(client, "once", 500), Progress("records"))

        with pytest.raises(ArchiveError, match="another command restores or copies a database as once"):
            await restore(archive, None, Slow(client, "once"), Progress("records"))

    _run(cluster, work)
    assert "once" not in client.list_database_names()


@pytest.mark.extended
@pytest.mark.parametrize("begins_anew", [True, False])
def test_an_attempt_writes_nothing_once_another_one_has_its_database(
    cluster: LocalCluster, client: Client, *, begins_anew: bool
) -> None:
    """The second attempt has verified its documents, and would otherwise publish a mix of two points in time."""
    name = f"rivals-{begins_anew}"
    late = parse_record(b'{"op":"delete","at":"0:1","collection":"a","_id":1}')._replace(
        operation="insert", document=b'{"_id":1}'
    )

    async def work(client: AsyncClient) -> None:
        first, second = NewDatabase(client, name), NewDatabase(client, name)
        await first.create(0, {"files": 0}, [], 1)
        assert await second.left() == {"files": 0}
        if begins_anew:
            await second.create(0, {"files": 0}, [], 1)
        async with second:
            await second.check({})
        for write in (lambda: first.send([late]), lambda: first.note({"files": 9}), first.discard, first.publish):
            with pytest.raises(ArchiveError, match=f"another command restores or copies a database as {name}"):
                await write()
        await second.publish()

    _run(cluster, work)
    assert client[name].list_collection_names() == []


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("begins_anew", [True, False])
@pytest.mark.parametrize("late", ["add", "delete", "drop", "note", "discard", "publish"])
def test_a_request_that_is_in_flight_does_nothing_once_another_attempt_has_the_database(
    cluster: LocalCluster, client: Client, late: str, parts: int, *, begins_anew: bool
) -> None:
    name = f"late-{late}-{parts}-{begins_anew}"
    deletion = parse_record(b'{"op":"delete","at":"0:1","collection":"a","_id":1}')
    one, two = (deletion._replace(operation="insert", id=id, document=b'{"_id":%d}' % id) for id in (1, 2))

    async def work(client: AsyncClient) -> None:
        second = NewDatabase(client, name)

        class Slow:
            is_overtaken = False

            async def call(self, method: str, *arguments: Any, **terms: Any) -> Any:
                if self.is_overtaken and method != "GET":
                    self.is_overtaken = False
                    await second.left()
                    if begins_anew:
                        await second.create(0, {"files": 0}, [], parts)
                    async with second:
                        await second.send([one])
                return await client.call(method, *arguments, **terms)

        async def add() -> None:
            await first.add([two])
            await first.wait_for_writes()

        slow = Slow()
        first = NewDatabase(cast("AsyncClient", slow), name)
        await first.create(0, {"files": 0}, [], parts)
        slow.is_overtaken = True
        writes: dict[str, Callable[[], Awaitable[None]]] = {
            "add": add,
            "delete": lambda: first.send([deletion]),
            "drop": lambda: first.send([deletion._replace(operation="drop")]),
            "note": lambda: first.note({"files": 9}),
            "discard": first.discard,
            "publish": first.publish,
        }
        with pytest.raises(ArchiveError, match="another command restores or copies"):
            await writes[late]()
        await second.publish()

    _run(cluster, work)
    assert _contents(client[name]) == {"a": [{"_id": 1}]}
    client.drop_database(name)


def test_a_write_that_comes_once_more_after_the_comparison_does_nothing(cluster: LocalCluster, client: Client) -> None:
    """The client resends a write if a node hangs, and that node may execute the original later."""
    deletion = parse_record(b'{"op":"delete","at":"0:1","collection":"a","_id":1}')

    async def work(client: AsyncClient) -> None:
        sent = []

        class Recording:
            async def call(self, *arguments: Any, **terms: Any) -> Any:
                sent.append(partial(client.call, *arguments, **terms))
                return await sent[-1]()

        new = NewDatabase(cast("AsyncClient", Recording()), "compared")
        await new.create(0, {}, [], 1)
        await new.send([deletion._replace(operation="insert", document=b'{"_id":1}')])
        late = sent[-1]
        await new.send([deletion])
        await new.check({})
        with suppress(NotFound):
            await late()
        await new.publish()

    _run(cluster, work)
    assert _contents(client["compared"]) == {"a": []}


@pytest.mark.parametrize("had_another", [False, True])
def test_a_deletion_that_comes_once_more_does_not_take_a_new_index_away(
    cluster: LocalCluster, client: Client, *, had_another: bool
) -> None:
    name, index = f"indexed-{had_another}", {"name": "mail", "fields": {"mail": 1}}
    collection = StoredCollection("a", 1, {}, [index | {"unique": True}], 0, 0, "")

    async def work(client: AsyncClient) -> None:
        deletions = []

        class Recording:
            async def call(self, method: str, *arguments: Any, **terms: Any) -> Any:
                send = partial(client.call, method, *arguments, **terms)
                if method == "DELETE":
                    deletions.append(send)
                return await send()

        new = NewDatabase(cast("AsyncClient", Recording()), name)
        await new.left()
        await new.create(0, {}, [], 1)
        if had_another:
            await new.sync_definitions([collection._replace(indexes=[index])])
        await new.check({})
        await new.complete([collection], Progress("records"))
        for late in deletions:
            with suppress(NotFound):
                await late()
        await new.publish()

    _run(cluster, work)
    client[name]["a"].insert_one({"mail": "ada"})
    with pytest.raises(Conflict):
        client[name]["a"].insert_one({"mail": "ada"})


def test_a_write_that_comes_once_more_does_nothing_when_the_database_has_its_name(
    cluster: LocalCluster, client: Client
) -> None:
    """A hanging node may have resolved the groups before the rename. The test simulates that with the new name."""
    index = {"name": "mail", "fields": {"mail": 1}, "unique": True}
    collection = StoredCollection("a", 1, {"schema": {"required": ["mail"]}}, [index], 0, 0, "")
    insert = parse_record(b'{"op":"delete","at":"0:1","collection":"b","_id":1}')
    insert = insert._replace(operation="insert", document=b'{"_id":1}')

    async def work(client: AsyncClient) -> None:
        sent = []

        class Recording:
            async def call(self, method: str, path: str, *arguments: Any, **terms: Any) -> Any:
                if method != "GET" and "/collections/" in path:
                    sent.append(partial(client.call, method, path.replace(".restoring", ""), *arguments, **terms))
                return await client.call(method, path, *arguments, **terms)

        new = NewDatabase(cast("AsyncClient", Recording()), "named")
        await new.create(0, {}, [], 1)
        await new.send([insert])
        await new.send([insert._replace(operation="delete")])
        await new.check({})
        await new.drop_others(["a"])
        await new.complete([collection], Progress("records"))
        await new.publish()
        await client["named"]["a"].drop()
        for name in "ab":
            await client["named"][name].insert_one({"_id": 2})
        for late in sent:
            with suppress(NotFound):
                await late()

    _run(cluster, work)
    assert _contents(client["named"]) == {"a": [{"_id": 2}], "b": [{"_id": 2}]}
    # Both the schema and the index would reject this document.
    client["named"]["a"].insert_one({"_id": 3})


def test_an_attempt_does_not_take_the_database_of_another_one_for_its_success(cluster: LocalCluster) -> None:
    async def work(client: AsyncClient) -> None:
        first, second = NewDatabase(client, "overtaken"), NewDatabase(client, "overtaken")
        await first.create(0, {}, [], 1)
        await second.create(0, {}, [], 1)
        await second.publish()
        with pytest.raises(ArchiveError, match="another command restores or copies a database as overtaken"):
            await first.publish()

    _run(cluster, work)


@pytest.mark.extended
def test_a_restore_that_is_interrupted_before_it_has_its_collections_still_spreads_them_as_they_were(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    users = client.create_database("early", {"parts": 2}).create_collection("users", {"whole": True})
    users.insert_one({"name": "ada"})
    users.create_index({"name": 1}, unique=True)
    assert main(["backup", "create", f"--url={cluster.urls[0]}", "early", str(tmp_path)]) == 0
    archive = BackupArchive(Folder(tmp_path), "early")

    class Early(NewDatabase):
        async def _create_collection(self, *_: Any) -> None:
            raise BrokenOff

    async def work(client: AsyncClient) -> None:
        with pytest.raises(BrokenOff):
            await restore(archive, None, Early(client, "later"), Progress("records"))
        await restore(archive, None, NewDatabase(client, "later"), Progress("records"))

    _run(cluster, work)
    assert client["later"]["users"].index("name_1")["unique"]


@pytest.mark.long
@on_three_nodes
def test_nodes_may_restart_meanwhile(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    notes = _made(client, "notes")
    assert main(["backup", "create", f"--url={cluster.urls[0]}", "notes", str(tmp_path)]) == 0

    def restart() -> None:
        for node in cluster.nodes:
            cluster.kill(node)
            cluster.start(node)

    async def work(client: AsyncClient) -> Restored:
        new = Filled(client, "notes-again", 1000, restart)
        return await restore(BackupArchive(Folder(tmp_path), "notes"), None, new, Progress("records"))

    assert _run(cluster, work).document_count == COUNT + 1
    assert _contents(client["notes-again"]) == _contents(notes)


@pytest.mark.extended
def test_a_copy_that_was_interrupted_continues(cluster: LocalCluster, client: Client) -> None:
    live = _made(client, "live")
    counts, name = [], "a"

    def again(after: int) -> None:
        async def work(client: AsyncClient) -> None:
            new = Filled(client, "live-copy", after)
            counts.append(new)
            await copy_database.copy_and_publish(client, "live", new, Progress("records"))

        _run(cluster, work)

    for after in (450, 950):
        with pytest.raises(BrokenOff):
            again(after)
        # Delete and modify documents that were already copied, on both sides of the last checkpoint.
        live["orders"].delete_many({"_id": {"$gte": after - 150, "$lt": after + 150}})
        live["orders"].update_many({"_id": {"$lt": 50}}, {"$inc": {"n": 1}})
        live["z"].insert_one({"_id": after})
        name = live[name].rename(name + "a").name
        live["a"].insert_one({"_id": after})
    again(COUNT * 9)
    assert _contents(client["live-copy"]) == _contents(live)
    assert sum(new.count for new in counts) < COUNT * 1.2


def _after_the_first_line(monkeypatch: pytest.MonkeyPatch, act: Callable[[], Any]) -> None:
    pieces = BackupReader._read_stream

    async def breaking(taking: BackupReader, until: str, node: str | None) -> AsyncIterator[list[bytes] | None]:
        """End the first stream after one line."""
        is_first = not taking.token
        async with aclosing(pieces(taking, until, None)) as stream:
            async for lines in stream:
                if is_first and lines:
                    await asyncio.to_thread(act)
                    yield lines[:1]
                    return
                yield lines

    monkeypatch.setattr(BackupReader, "_read_stream", breaking)


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("way", ["backup", "copy"])
def test_removals_may_come_before_their_documents(
    cluster: LocalCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, parts: int
) -> None:
    name, url = f"early-{way}{parts}", f"--url={cluster.urls[0]}"
    shop = client.create_database(name, {"parts": parts})
    for collection in "abcd":
        shop[collection].insert_many([{"_id": number} for number in range(6)])

    def remove() -> None:
        shop["b"].delete_many({"_id": {"$gte": 3}})
        shop["c"].drop()
        shop["d"].delete(2)
        for collection in "bc":
            shop[collection].insert_one({"_id": 4, "again": True})
        if parts == 1:
            shop["d"].rename("e")

    _after_the_first_line(monkeypatch, remove)
    if way == "copy":
        assert main(["copy", url, name, f"{name}-new"]) == 0
    else:
        assert main(["backup", "create", url, name, str(tmp_path)]) == 0
        archive = BackupArchive(Folder(tmp_path), name)
        (chain,) = archive.read_listing().chains
        assert sum(each.operation == "delete" for _, records in archive.read_records(chain) for each in records) == 4
        verify_chain(archive, chain)
        _run(cluster, lambda client: restore(archive, None, NewDatabase(client, f"{name}-new"), Progress("records")))
    assert _contents(client[f"{name}-new"]) == _contents(shop)


@pytest.mark.extended
def test_a_copy_ends_the_earlier_attempt_before_it_changes_documents(cluster: LocalCluster, client: Client) -> None:
    """The earlier attempt may have verified its documents since its checkpoint was read, and would publish the
    remainder.
    """
    _made(client, "contested")

    async def work(client: AsyncClient) -> None:
        first = Filled(client, "contested-copy", 450)

        class Second(NewDatabase):
            async def take(self, records: Sequence[Record]) -> None:
                with pytest.raises(ArchiveError, match="another command restores or copies"):
                    await first.publish()
                raise BrokenOff

        for new in (first, Second(client, "contested-copy")):
            with pytest.raises(BrokenOff):
                await copy_database.copy_and_publish(client, "contested", new, Progress("records"))

    _run(cluster, work)


@pytest.mark.extended
def test_a_copy_with_shards_follows_a_rename(
    cluster: LocalCluster, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    plain = client.create_database("plain")
    plain["orders"].insert_many([{"_id": number} for number in range(150)])

    async def work(client: AsyncClient) -> None:
        new = Filled(client, "spread", 1, lambda: plain["orders"].rename("sales"))
        await copy_database.copy_and_publish(client, "plain", new, Progress("records"), 2)

    _run(cluster, work)
    assert "starts again" not in capsys.readouterr().err
    assert _contents(client["spread"]) == _contents(plain)


def _options(database: Database) -> dict[str, object]:
    return {info.name: info.options for info in database.collections()}


@pytest.mark.extended
def test_a_copy_spreads_new_collections_as_its_database_does(
    cluster: LocalCluster, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = client.create_database("growing", {"parts": 2})
    shop.create_collection("lines", {"near": "/"}).insert_many([{"_id": f"{number}/1"} for number in range(150)])

    def grow() -> None:
        if "users" not in shop.list_collection_names():
            shop["lines"].drop()
            shop.create_collection("lines", {"near": "/"}).insert_one({"_id": "ada/2"})
            shop.create_collection("users", {"whole": True}).insert_one({"_id": "ada", "mail": "a@x"})
            shop["users"].create_index({"mail": 1}, unique=True)

    _run(
        cluster,
        lambda own: copy_database.copy_and_publish(own, "growing", Filled(own, "grown", 1, grow), Progress("records")),
    )
    assert "starts again" not in capsys.readouterr().err
    assert _options(client["grown"]) == {"lines": {"near": "/"}, "users": {"whole": True}}
    assert _contents(client["grown"]) == _contents(shop)


@pytest.mark.extended
def test_a_copy_keeps_shard_keys_and_binds_the_ids(cluster: LocalCluster, client: Client) -> None:
    shop = client.create_database("keyed", {"parts": 2})
    lines = shop.create_collection("lines", {"shard_key": "of"})
    lines.insert_many([{"_id": number, "of": number % 7} for number in range(150)])
    shop["notes"].insert_one({"_id": 1, "of": 1})
    shop["notes"].set_options({"shard_key": "of"})

    def change() -> None:
        lines.delete_many({"of": 3})
        lines.update_many({}, {"$set": {"is_changed": True}})

    _run(
        cluster,
        lambda own: copy_database.copy_and_publish(
            own, "keyed", Filled(own, "rekeyed", 1, change), Progress("records")
        ),
    )
    assert _options(client["rekeyed"]) == _options(shop)
    assert _contents(client["rekeyed"]) == _contents(shop)
    assert [client["rekeyed"]["lines"].get(id) for id in range(7)] == [lines.get(id) for id in range(7)]


@pytest.mark.extended
def test_a_copy_spreads_a_new_collection_that_has_another_name_by_now(
    cluster: LocalCluster, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = client.create_database("staged")
    shop["orders"].insert_many([{"_id": number} for number in range(150)])

    def stage() -> None:
        shop.create_collection("a", {"near": "/"}).insert_one({"_id": "ada/1"})
        shop["a"].rename("b")
        shop["b"].insert_one({"_id": "ada/2"})
        shop["b"].rename("lines")
        shop.create_collection("gone", {"whole": True}).insert_one({"_id": 1})
        shop["gone"].drop()

    _run(
        cluster,
        lambda own: copy_database.copy_and_publish(own, "staged", Filled(own, "again", 1, stage), Progress("records")),
    )
    assert _options(client["again"]) == {"lines": {"near": "/"}, "orders": {}}
    assert _contents(client["again"]) == _contents(shop)
    assert capsys.readouterr().err == ""


class Interrupted(AsyncClient):
    """Calls `act` before it sends the first request that has `mark` in its path."""

    mark = ""
    act: Callable[[], Any] | None = None

    async def _reach(self, path: str) -> None:
        if self.mark in path and self.act is not None:
            act, self.act = self.act, None
            await asyncio.to_thread(act)

    async def call(self, method: str, path: str, *others: Any, **named: Any) -> Any:
        await self._reach(path)
        return await super().call(method, path, *others, **named)

    async def stream(self, method: str, path: str, *others: Any, **named: Any) -> AsyncIterator[bytes]:
        await self._reach(path)
        async for piece in super().stream(method, path, *others, **named):
            yield piece


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("mark", ["snapshot", "checksums"])
def test_a_copy_has_the_collections_of_its_moment_and_no_others(
    cluster: LocalCluster, client: Client, mark: str
) -> None:
    """The collections change before the feed reaches them, or just after they were last listed."""
    shop = client.create_database(f"before-{len(mark)}")
    shop["drafts"].insert_one({"_id": 1})
    shop["next"].insert_one({"_id": 2, "mail": "a@x"})
    shop["next"].create_index({"mail": 1}, unique=True)

    def change() -> None:
        shop["drafts"].drop()
        shop["next"].rename("users")

    async def work() -> None:
        async with Interrupted(cluster.urls) as own:
            own.mark, own.act = mark, change
            await copy_database.copy_and_publish(
                own, shop.name, NewDatabase(own, f"after-{len(mark)}"), Progress("records")
            )

    asyncio.run(work())
    assert _contents(client[f"after-{len(mark)}"]) == {"users": [{"_id": 2, "mail": "a@x"}]}
    assert [index["name"] for index in client[f"after-{len(mark)}"]["users"].indexes()] == ["mail_1"]


@pytest.mark.extended
@pytest.mark.parametrize("event", ["broken", "replaced"])
def test_a_copy_into_shards_continues_if_it_creates_a_collection_with_a_unique_index_again(
    cluster: LocalCluster,
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    event: str,
) -> None:
    shop, name = client.create_database(f"unique-{event}"), f"whole-{event}"
    shop["orders"].insert_many([{"_id": number} for number in range(250)])
    for collection in ("staged", "users"):
        shop[collection].insert_one({"_id": collection, "mail": "a@x"})
        shop[collection].create_index({"mail": 1}, unique=True)

    if event == "broken":
        with pytest.raises(BrokenOff):
            _run(
                cluster,
                lambda own: copy_database.copy_and_publish(own, shop.name, Filled(own, name, 150), Progress(""), 2),
            )
    else:
        _after_the_first_line(monkeypatch, lambda: shop["staged"].rename("users", drop_target=True))
    _run(cluster, lambda own: copy_database.copy_and_publish(own, shop.name, NewDatabase(own, name), Progress(""), 2))
    assert capsys.readouterr().err == ""
    assert _options(client[name]).items() >= {"orders": {}, "users": {}}.items()
    assert [index["unique"] for index in client[name]["users"].indexes()] == [True]
    assert _contents(client[name]) == _contents(shop)


@pytest.mark.extended
@pytest.mark.parametrize("attempt", ["first", "second"])
def test_a_copy_into_shards_follows_a_collection_that_begins_with_a_unique_index(
    cluster: LocalCluster, client: Client, attempt: str
) -> None:
    shop, name = client.create_database(f"indexed-{attempt}"), f"followed-{attempt}"
    shop["orders"].insert_many([{"_id": number} for number in range(250)])
    if attempt == "second":
        with pytest.raises(BrokenOff):
            _run(
                cluster,
                lambda own: copy_database.copy_and_publish(own, shop.name, Filled(own, name, 150), Progress(""), 2),
            )

    def create_and_end() -> asyncio.Event:
        shop["users"].create_index({"mail": 1}, unique=True)
        ended = asyncio.Event()
        ended.set()
        return ended

    async def copy(own: AsyncClient) -> None:
        new = NewDatabase(own, name)
        await copy_database.copy_and_publish(own, shop.name, new, Progress(""), 2, follow_until=create_and_end)

    _run(cluster, copy)
    assert _options(client[name]) == {"orders": {}, "users": {}}
    assert [index["unique"] for index in client[name]["users"].indexes()] == [True]


@pytest.mark.extended
@on_three_nodes
def test_a_backup_leaves_the_leader_to_its_writers(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    _made(client, "busy")

    def leader() -> str:
        while True:
            (group,) = [group for group in client.cluster()["groups"] if group["database"] == "busy"]
            if group["leader"] and follower_of(
                call("GET", cluster.url(group["leader"]) + "/v1/cluster").json(), "busy"
            ):
                return cluster.url(group["leader"])

    def feeds(url: str) -> int:
        text = call("GET", f"{url}/metrics").body.decode()
        return sum(
            map(int, re.findall(r'^raftdoc_http_requests_total{operation="follow_database".*} (\d+)', text, re.M))
        )

    while True:
        url = leader()
        before = feeds(url)
        assert main(["backup", "create", f"--url={url}", "busy", str(tmp_path), "--full"]) == 0
        if leader() == url:
            break
    assert feeds(url) == before


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 2])
def test_a_restore_tells_if_its_documents_are_not_what_the_cluster_had(
    cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str], parts: int
) -> None:
    name = f"forked{parts}"
    orders, archive = client.create_database(name, {"parts": parts})["orders"], BackupArchive(Folder(tmp_path), name)
    orders.insert_one({"_id": 1, "n": 1})
    client[name]["dropped"].insert_one({"_id": 1})
    base = _run(cluster, lambda client: BackupReader(client, name).take(archive.target, None))
    arguments = ["backup", "restore", f"--url={cluster.urls[0]}", name, str(tmp_path)]
    assert main([*arguments, f"--as={name}-whole"]) == 0
    assert "differ" not in capsys.readouterr().err
    orders.update_one({"_id": 1}, {"$set": {"n": 2}})
    client[name]["dropped"].drop()
    # A feed skips changes like this after all disks have been restored from images.
    later = _run(cluster, lambda client: BackupReader(client, name).take(archive.target, base))
    archive.delete(later)
    _run(cluster, lambda client: BackupReader(client, name).take(archive.target, base._replace(token=later.token)))
    assert main([*arguments, f"--as={name}-mixed"]) == 1
    assert "is not what the cluster had: dropped, orders differ" in capsys.readouterr().err
    assert main([*arguments, "--collection=orders", "--replace"]) == 1
    assert main([*arguments, "--collection=orders=rest"]) == 1
    assert (orders.find_one({})["n"], client[name]["rest"].find_one({})["n"]) == (2, 1)
    drill = partial(restore, archive, None, progress=Progress("records"), is_drill=True)
    # The second drill resumes from what the first one left.
    for _ in range(2):
        with pytest.raises(ArchiveError, match="dropped, orders differ"):
            _run(cluster, lambda client: drill(NewDatabase(client, f"{name}.drill")))
