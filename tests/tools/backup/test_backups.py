"""Backups of a real cluster: point-in-time restores, copies, and the reporting of damage."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, OutcomeUnknown
from raftdoc.client.index_build import definition_of
from raftdoc.client.operations import ReplaceOne
from raftdoc.limits import DOCUMENT_BYTES_MAX, NAME_LENGTH_MAX
from raftdoc.testing.cluster import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.copy_database import copy_and_publish
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection, format_time
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.records import Record
from raftdoc.tools.backup.restore import restore_document
from raftdoc.tools.backup.take import read_checksums
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.progress import Progress
from tests.cli.dev_process import wait_until
from tests.query.unindexable import TOO_MANY_VALUES
from tests.tools.backup.archives import take_backups_without_definitions

pytestmark = pytest.mark.one_node
Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(raftdoc_cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `raftdoc backup ...` and returns the exit code, stdout and stderr."""

    def run(action: str, *arguments: str) -> tuple[int, str, str]:
        url = ["--url", raftdoc_cluster.urls[0]] if action in ("create", "restore") else []
        code = main(["backup", action, *url, *arguments])
        return code, *capsys.readouterr()

    return run


@pytest.fixture
def shop(raftdoc_database: Database) -> Database:
    orders = raftdoc_database["orders"]
    orders.insert_many([{"_id": number, "qty": number, "ratio": number / 3} for number in range(300)])
    orders.create_index({"qty": 1})
    raftdoc_database["notes"].insert_one({"_id": "ä/1", "text": 'says "document": {"x": 1}'})
    return raftdoc_database


def contents(database: Any) -> dict[str, list[Any]]:
    names = sorted(database.list_collection_names())
    return {name: sorted(database[name].find(), key=str) for name in names}


@pytest.fixture
def copies(raftdoc_cluster: LocalCluster) -> Iterator[Client]:
    with Client(raftdoc_cluster.urls) as client:
        yield client


@pytest.mark.extended
def test_legacy_index_is_restored_although_creating_it_is_now_rejected(
    run: Run, shop: Database, copies: Client, tmp_path: Path
) -> None:
    name, partial = f"{shop.name}-again", {"qty": {"$gt": {"$numberLong": "0"}}}
    with pytest.raises(InvalidRequest, match="plain number"):
        shop["orders"].create_index({"a": 1}, unique=True, partial=partial)
    with pytest.MonkeyPatch.context() as patch:
        # Only an older release could have stored such an index.
        patch.setattr(
            "raftdoc.tools.backup.take.definition_of", lambda index: definition_of(index) | {"partial": partial}
        )
        assert run("create", shop.name, str(tmp_path))[0] == 0
    assert run("restore", shop.name, str(tmp_path), "--as", name)[0] == 0
    assert [index["partial"] for index in copies[name]["orders"].with_options(exact=True).indexes()] == [partial]


def test_each_point_in_time_can_be_restored(run: Run, shop: Database, copies: Client, tmp_path: Path) -> None:
    folder = str(tmp_path)
    shop.keep_changes("7d")
    assert run("create", shop.name, folder)[0] == 0
    shop["drafts"].insert_one({"_id": 1, "at": 1})
    shop["drafts"].create_index({"at": 1})
    before = contents(shop)
    assert run("create", shop.name, folder)[0] == 0
    moment = format_time(BackupArchive(Folder(tmp_path), shop.name).read_listing().chains[0].until_ms)
    shop["orders"].update_many({"qty": {"$lt": 10}}, {"$set": {"seen": True}})
    shop["orders"].delete_many({"qty": {"$gte": 290}})
    shop["notes"].rename("remarks")
    shop["notes"].insert_one({"_id": 7})
    shop["remarks"].insert_one({"_id": 8})
    shop["drafts"].drop()
    shop["drafts"].insert_one({"_id": 2})
    code, printed, _ = run("create", shop.name, folder)
    assert (code, "what has changed" in printed) == (0, True)
    code, printed, faults = run("verify", folder)
    assert (code, "backups verified" in printed, faults) == (0, True, "")
    code, printed, faults = run("restore", shop.name, folder, "--as", f"{shop.name}-now")
    assert code == 0, faults
    assert contents(copies[f"{shop.name}-now"]) == contents(shop)
    assert copies[f"{shop.name}-now"].info()["changes"]["keep"] == "7d"
    assert [index["name"] for index in copies[f"{shop.name}-now"]["orders"].indexes()] == ["qty_1"]
    assert run("restore", shop.name, folder, "--at", moment, "--as", f"{shop.name}-then")[0] == 0
    assert contents(copies[f"{shop.name}-then"]) == before
    assert [index["name"] for index in copies[f"{shop.name}-then"]["drafts"].indexes()] == ["at_1"]
    code, _, faults = run("restore", shop.name, folder)
    assert (code, "choose another name" in faults) == (1, True)
    code, _, faults = run("restore", shop.name, folder, "--at", "2001-01-01T00:00:00Z", "--as", "x")
    assert (code, "the nearest is" in faults) == (1, True)


def test_restore_to_a_time_before_the_first_backup_is_rejected(run: Run, shop: Database, tmp_path: Path) -> None:
    """A document that was deleted between that time and the first backup is in no backup."""
    moment = format_time(time.time_ns() // 1_000_000)
    shop["notes"].delete_one({"_id": "ä/1"})
    assert run("create", shop.name, str(tmp_path))[0] == 0
    code, _, faults = run("restore", shop.name, str(tmp_path), "--at", moment, "--as", "x")
    assert (code, "the nearest is" in faults) == (1, True)
    code, printed, _ = run("show", str(tmp_path), shop.name)
    assert (code, "all documents" in printed, "orders" in printed, "qty_1" in printed) == (0, True, True, True)


@pytest.fixture(params=[True, False], ids=["exact", "estimated"])
def is_exact(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether backups record when options and indexes change."""
    if not request.param:
        take_backups_without_definitions(monkeypatch)
    return bool(request.param)


@pytest.mark.extended
def test_restore_omits_a_later_index_that_the_documents_violate(
    run: Run, shop: Database, copies: Client, tmp_path: Path, is_exact: bool
) -> None:
    """The index was created after the restore point, between the same two backups."""
    assert run("create", shop.name, str(tmp_path))[0] == 0
    shop["notes"].insert_many([{"_id": number, "text": "twice"} for number in range(2)])
    before, moment_ms = contents(shop), time.time_ns() // 1_000_000
    while time.time_ns() // 1_000_000 == moment_ms:
        pass
    shop["notes"].delete_one({"_id": 1})
    shop["notes"].create_index({"text": 1}, unique=True)
    assert run("create", shop.name, str(tmp_path))[0] == 0
    name = f"{shop.name}-then"
    code, _, told = run("restore", shop.name, str(tmp_path), "--at", format_time(moment_ms), "--as", name)
    assert (code, "the index text_1 of notes cannot be built: " in told) == (not is_exact, not is_exact), told
    assert contents(copies[name]) == before
    states = {index["name"]: index["state"] for each in ("notes", "orders") for index in copies[name][each].indexes()}
    assert states == {"qty_1": "ready"} | ({} if is_exact else {"text_1": "failed"})


@pytest.mark.extended
def test_ttl_index_created_after_the_restore_point_deletes_no_restored_documents(
    run: Run, raftdoc_database: Database, copies: Client, tmp_path: Path, is_exact: bool
) -> None:
    """Creating a TTL index by mistake is a typical reason for a restore."""
    shop, name = raftdoc_database, f"{raftdoc_database.name}-then"
    shop["orders"].insert_one({"_id": 1, "at": {"$date": "2020-01-01T00:00:00Z"}})
    shop["orders"].create_index({"left": 1}, expire_after_s=60)
    assert run("create", shop.name, str(tmp_path))[0] == 0
    # Pick a time within the next backup, because at the end of this one the indexes are known exactly.
    moment = _current_restore_time()
    shop["orders"].create_index({"at": 1}, expire_after_s=60)
    wait_until(lambda: shop["orders"].get(1) is None, "the order expires")
    assert run("create", shop.name, str(tmp_path))[0] == 0
    code, _, told = run("restore", shop.name, str(tmp_path), "--at", moment, "--as", name)
    assert [index["name"] for index in copies[name]["orders"].indexes()] == ["left_1"]
    assert (code, "orders may have had another index at_1" in told) == (not is_exact, not is_exact), told
    assert copies[name]["orders"].get(1) is not None
    assert run("restore", shop.name, str(tmp_path), "--as", f"{shop.name}-now")[0] == 0
    assert len(copies[f"{shop.name}-now"]["orders"].indexes()) == 2


def _current_restore_time() -> str:
    """Return a time after all writes and backups so far, and before all later ones."""
    moment_ms = time.time_ns() // 1_000_000 + 1
    wait_until(lambda: time.time_ns() // 1_000_000 > moment_ms, "the moment is over")
    return format_time(moment_ms)


@pytest.mark.extended
@pytest.mark.parametrize("is_dropped", [False, True])
def test_ttl_index_dropped_before_the_restore_point_deletes_no_restored_documents(
    run: Run, raftdoc_database: Database, copies: Client, tmp_path: Path, is_dropped: bool, is_exact: bool
) -> None:
    shop, name = raftdoc_database, f"{raftdoc_database.name}-then"
    shop["orders"].create_index({"at": 1}, expire_after_s=60)
    assert run("create", shop.name, str(tmp_path))[0] == 0
    shop["orders"].drop_index("at_1")
    shop["orders"].insert_one({"_id": 1, "at": {"$date": "2020-01-01T00:00:00Z"}})
    moment = _current_restore_time()
    if is_dropped:
        shop["orders"].drop()
    else:
        shop["orders"].create_index({"at": 1}, expire_after_s=60)
    assert run("create", shop.name, str(tmp_path))[0] == 0
    code, _, told = run("restore", shop.name, str(tmp_path), "--at", moment, "--as", name)
    assert not copies[name]["orders"].indexes()
    assert (code, "orders may have had another index at_1" in told) == (not is_exact, not is_exact), told
    assert copies[name]["orders"].get(1) is not None
    end = format_time(BackupArchive(Folder(tmp_path), shop.name).read_listing().chains[0].from_ms)
    assert run("restore", shop.name, str(tmp_path), "--at", end, "--as", f"{shop.name}-end")[0] == 0
    assert copies[f"{shop.name}-end"]["orders"].indexes(), "at the end of a backup, the indexes are known"


@pytest.mark.extended
@pytest.mark.parametrize("is_replaced", [False, True])
def test_collection_created_and_dropped_within_a_backup_has_its_indexes_or_is_named(
    run: Run, shop: Database, copies: Client, tmp_path: Path, is_replaced: bool, is_exact: bool
) -> None:
    name = f"{shop.name}-then"
    assert run("create", shop.name, str(tmp_path))[0] == 0
    for collection in ("brief", "lasting"):
        shop[collection].create_index({"mail": 1}, unique=True)
        shop[collection].insert_one({"_id": 1})
    moment, before = _current_restore_time(), contents(shop)
    shop["brief"].drop()
    if is_replaced:
        shop["brief"].create_index({"other": 1}, unique=True)
    assert run("create", shop.name, str(tmp_path))[0] == 0
    code, _, told = run("restore", shop.name, str(tmp_path), "--at", moment, "--as", name)
    assert contents(copies[name]) == before
    assert [len(copies[name][each].indexes()) for each in ("brief", "lasting")] == [is_exact, 1]
    assert (code, "brief comes back without" in told, told.count("comes back without")) == (not is_exact,) * 3, told


@pytest.mark.extended
def test_damaged_or_missing_backup_file_is_reported_by_name(run: Run, shop: Database, tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    assert run("create", shop.name, str(folder))[0] == 0
    shop["orders"].insert_one({"_id": "later"})
    assert run("create", shop.name, str(folder))[0] == 0
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert len(files) == 4
    for path in files:
        whole = path.read_bytes()
        for damaged in (whole[:-1], whole[:50] + bytes([whole[50] ^ 1]) + whole[51:], None):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            code, _, faults = run("verify", str(folder), shop.name)
            if damaged is None and path.name == "manifest.json" and path.parent.name.endswith("more"):
                # Without its manifest, the last backup just looks unfinished.
                assert code == 0
            else:
                assert (code, path.parent.name in faults) == (1, True), (path, faults)
            path.write_bytes(whole)
    assert run("verify", str(folder))[0] == 0


@pytest.mark.extended
def test_damaged_backup_does_not_stop_verification_of_the_others(run: Run, shop: Database, tmp_path: Path) -> None:
    for _ in range(2):
        assert run("create", shop.name, str(tmp_path), "--full")[0] == 0
    damaged = sorted(tmp_path.rglob("*.zst"))[0]
    whole = damaged.read_bytes()
    damaged.write_bytes(whole[:50] + bytes([whole[50] ^ 1]) + whole[51:])
    code, printed, faults = run("verify", str(tmp_path))
    assert (code, damaged.parent.name in faults, printed.count("1 backup verified")) == (1, True, 1), (printed, faults)


def test_single_documents_are_restored_into_the_live_database(run: Run, shop: Database, tmp_path: Path) -> None:
    assert run("create", shop.name, str(tmp_path))[0] == 0
    wanted = shop["orders"].get(7), shop["notes"].get("ä/1")
    shop["orders"].delete_many({"qty": {"$lt": 10}})
    shop["notes"].replace_one({"_id": "ä/1"}, {"text": "overwritten"})
    code, _, faults = run("restore", shop.name, str(tmp_path), "--only", "orders/7", "--only", "notes/ä/1")
    assert code == 0, faults
    assert (shop["orders"].get(7), shop["notes"].get("ä/1")) == wanted
    assert shop["orders"].get(8) is None
    code, _, faults = run("restore", shop.name, str(tmp_path), "--only", "orders/none")
    assert (code, "orders/none" in faults) == (1, True)
    assert '{"$oid": ' in faults, "the backup may have the document under an id that is not text"


def test_documents_restored_before_a_rejected_one_are_reported(run: Run, shop: Database, tmp_path: Path) -> None:
    assert run("create", shop.name, str(tmp_path))[0] == 0
    shop["notes"].replace_one({"_id": "ä/1"}, {"text": "overwritten"})
    shop["notes"].insert_one({"_id": 2, "text": 'says "document": {"x": 1}'})
    shop["notes"].create_index({"text": 1}, unique=True)
    only = ["--only=orders/7", "--only=notes/ä/1", "--only=orders/8"]
    code, printed, faults = run("restore", shop.name, str(tmp_path), *only)
    assert (code, printed, "ä/1 of notes" in faults) == (1, f"{shop.name}: orders/7 as in the backup\n", True)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("error", [KeyboardInterrupt(), OutcomeUnknown("no answer")], ids=["ctrl-c", "no-answer"])
def test_document_with_an_unknown_restore_outcome_is_reported(
    run: Run, shop: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    async def restore_then_fail(client: AsyncClient, database: str, record: Record) -> None:
        await restore_document(client, database, record)
        if record.collection == "notes":
            raise error

    assert run("create", shop.name, str(tmp_path))[0] == 0
    monkeypatch.setattr("raftdoc.tools.backup.manual.restore_document", restore_then_fail)
    only = ["--only=orders/7", "--only=notes/ä/1", "--only=orders/8"]
    _, printed, faults = run("restore", shop.name, str(tmp_path), *only)
    assert printed == f"{shop.name}: orders/7 as in the backup\n"
    assert "notes/ä/1 may have been written" in faults


def test_only_option_accepts_a_non_string_id_as_json(run: Run, shop: Database, tmp_path: Path) -> None:
    ids = [{"$oid": "65f0c0ffee65f0c0ffee65f0"}, {"city": "Ulm", "street": "A"}]
    shop["places"].insert_many([{"_id": id} for id in ids])
    assert run("create", shop.name, str(tmp_path))[0] == 0
    shop["places"].delete_many({})
    names = [f"places/{json.dumps(id)}" for id in ids]
    code, _, faults = run("restore", shop.name, str(tmp_path), "--only", names[0], "--only", names[1])
    assert code == 0, faults
    assert sorted(document["_id"] == ids[0] for document in shop["places"].find().to_list()) == [False, True]


@pytest.mark.extended
def test_encrypted_backups_need_their_key(run: Run, shop: Database, copies: Client, tmp_path: Path) -> None:
    key, other, folder = str(tmp_path / "key"), str(tmp_path / "other"), str(tmp_path / "backups")
    assert run("key", key)[0] == run("key", other)[0] == 0
    assert run("key", key)[0] == 2, "a key is never overwritten"
    assert run("create", shop.name, folder, "--key-file", key)[0] == 0
    assert not [path for path in Path(folder).rglob("*") if path.is_file() and b"ratio" in path.read_bytes()]
    for wrong in ([], ["--key-file", other]):
        code, _, faults = run("verify", folder, *wrong)
        assert (code, "encrypted" in faults) == (1, True), faults
    for full in ([], ["--full"]):
        code, _, faults = run("create", shop.name, folder, *full)
        assert (code, "is encrypted: give its key" in faults) == (1, True)
    assert run("verify", folder, "--key-file", key)[0] == 0
    assert run("restore", shop.name, folder, "--key-file", key, "--as", f"{shop.name}-copy")[0] == 0
    assert contents(copies[f"{shop.name}-copy"]) == contents(shop)


@pytest.mark.extended
def test_database_can_be_restored_under_the_longest_name(
    run: Run, shop: Database, copies: Client, tmp_path: Path
) -> None:
    name = "n" * NAME_LENGTH_MAX
    assert run("create", shop.name, str(tmp_path))[0] == 0
    assert run("restore", shop.name, str(tmp_path), "--as", name)[0] == 0
    assert contents(copies[name]) == contents(shop)


@pytest.mark.extended
def test_backup_keep_writes_verifies_and_reports_its_status(
    raftdoc_cluster: LocalCluster, shop: Database, tmp_path: Path
) -> None:
    metrics = tmp_path / "raftdoc.prom"
    command = [sys.executable, "-m", "raftdoc", "backup", "keep", "--url", raftdoc_cluster.urls[0], shop.name]
    command += [str(tmp_path / "backups"), "--every", "1s", "--metrics", str(metrics)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert "up to" in process.stdout.readline()
        assert "verified up to" in process.stdout.readline()
        assert "up to" in process.stdout.readline()
        process.terminate()  # SIGTERM, as a service manager would send
    values = [line.rpartition(" ")[2] for line in metrics.read_text(encoding="utf-8").splitlines() if line[0] != "#"]
    assert len(values) == 2
    assert "0" not in values


@pytest.mark.extended
def test_a_copy_follows_its_database(raftdoc_cluster: LocalCluster, shop: Database, copies: Client) -> None:
    name = f"{shop.name}-copy"
    command = [sys.executable, "-m", "raftdoc", "copy", "--url", raftdoc_cluster.urls[0], shop.name, name, "--follow"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert "301 documents" in process.stdout.readline()
        assert process.stdout.readline().startswith("up to date as of ")
        shop["orders"].delete_many({"qty": {"$lt": 100}})
        shop["notes"].insert_one({"_id": 8, "text": "new"})
        shop["notes"].rename("remarks")
        shop["notes"].insert_one({"_id": 9})
        assert process.stdout.readline().startswith("up to date as of ")
        assert name not in copies.list_database_names()
        shop["notes"].insert_one({"_id": "the last write"})
        process.terminate()  # SIGTERM, as a service manager would send
        assert process.wait() == 0
    assert _matches_source(copies[name], shop)


@pytest.mark.extended
def test_large_documents_are_copied_a_few_at_a_time(
    raftdoc_cluster: LocalCluster, shop: Database, copies: Client
) -> None:
    """A node rejects a request with thousands of large documents, and the copy cannot hold them all in memory."""
    sizes = []

    class SizeRecordingDatabase(NewDatabase):
        async def take(self, records: Sequence[Record]) -> None:
            sizes.append(sum(len(record.line) for record in records))
            await super().take(records)

    async def copy() -> None:
        async with AsyncClient(raftdoc_cluster.urls) as client:
            await copy_and_publish(
                client, shop.name, SizeRecordingDatabase(client, f"{shop.name}-copy"), Progress("records")
            )

    shop["pictures"].insert_many([{"_id": number, "pixels": "x" * 900_000} for number in range(12)])
    asyncio.run(copy())
    assert max(sizes) < 6_000_000
    assert contents(copies[f"{shop.name}-copy"]) == contents(shop)


def test_oversized_document_error_names_the_document_and_the_setting(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    """The source cluster had a higher limit. The error used to name only a line of an internal request."""
    small = Record("insert", "pictures", 1, 0, "0", 1, 1, b'{"_id":1}', b"")
    large = small._replace(id="big", document=b'{"_id":"big","pixels":"%b"}' % (b"x" * DOCUMENT_BYTES_MAX))
    told = r"document 'big' of pictures: .* limit of 16777216 bytes.* Raise document_bytes_max"

    async def write() -> None:
        async with AsyncClient(raftdoc_cluster.urls) as client, NewDatabase(client, raftdoc_database.name) as new:
            await new.create(0, {}, [], 1)
            await new.add([small, large])
            with pytest.raises(ArchiveError, match=told):
                await new.wait_for_writes()
            with pytest.raises(ArchiveError, match=told):
                await new.send([large])
            await new.discard()
            with pytest.raises(ArchiveError, match=told):
                await restore_document(client, raftdoc_database.name, large)

    asyncio.run(write())


def _make_set_event() -> asyncio.Event:
    ended = asyncio.Event()
    ended.set()
    return ended


@pytest.mark.extended
def test_following_copy_applies_concurrent_changes_before_it_is_published(
    raftdoc_cluster: LocalCluster, shop: Database, copies: Client
) -> None:
    """Otherwise nodes would expire documents based on outdated contents, or on an index dropped in the source."""

    class DatabaseWithRacingWrites(NewDatabase):
        async def complete(self, collections: Collection[StoredCollection], progress: Progress) -> None:
            if "notes" in [each.name for each in collections]:
                await asyncio.to_thread(shop["notes"].insert_one, {"_id": "written while indexes are built"})
                await asyncio.to_thread(shop["notes"].rename, "remarks")
                await asyncio.to_thread(shop["orders"].drop_index, "qty_1")
            await super().complete(collections, progress)

    async def copy() -> None:
        async with AsyncClient(raftdoc_cluster.urls) as client:
            await copy_and_publish(
                client,
                shop.name,
                DatabaseWithRacingWrites(client, f"{shop.name}-copy"),
                Progress("records"),
                follow_until=_make_set_event,
            )

    asyncio.run(copy())
    assert contents(copies[f"{shop.name}-copy"]) == contents(shop)
    assert _options_and_indexes(copies[f"{shop.name}-copy"]) == _options_and_indexes(shop)


def test_nothing_expires_in_a_copy_while_it_follows_its_source(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database, copies: Client
) -> None:
    """The source drops a TTL index, and keeps a document that the index would have deleted.

    The upkeep record of an upload is copied unchanged.
    """
    shop, name, old = raftdoc_database, f"{raftdoc_database.name}-copy", {"$date": "2020-01-01T00:00:00Z"}
    later = {"$date": f"{datetime.now(UTC) + timedelta(minutes=10):%FT%TZ}"}
    shop["sessions"].create_index({"at": 1}, expire_after_s=1)
    shop["sessions"].insert_one({"_id": 1, "at": later})
    shop["fs.upkeep"].insert_one({"_id": 1, "files_id": 1, "delete_after": later})

    def change_source_and_stop() -> asyncio.Event:
        # tests/database/backups/test_restores.py checks that nothing expires in a database with this option.
        assert "restoring" in copies[f"{name}.restoring"].info()["options"]
        shop["sessions"].drop_index("at_1")
        shop["sessions"].put(1, {"at": old})
        return _make_set_event()

    async def copy() -> None:
        async with AsyncClient(raftdoc_cluster.urls) as client:
            await copy_and_publish(
                client, shop.name, NewDatabase(client, name), Progress("records"), follow_until=change_source_and_stop
            )

    asyncio.run(copy())
    assert _matches_source(copies[name], shop)
    assert copies[name].info()["options"] == {}


@pytest.mark.extended
def test_following_copy_has_the_schemas_and_indexes_of_its_source(
    raftdoc_cluster: LocalCluster, shop: Database, copies: Client
) -> None:
    """This includes unique values that move between documents, and documents that violate the earlier schema."""
    name = f"{shop.name}-copy"
    users = shop.create_collection("users", {"schema": {"required": ["mail"]}})
    users.create_index({"mail": 1}, unique=True)
    users.insert_many([{"_id": number, "mail": number} for number in range(200)])
    shop.keep_changes("7d", old=True)
    command = [sys.executable, "-m", "raftdoc", "copy", "--url", raftdoc_cluster.urls[0], shop.name, name, "--follow"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert "501 documents" in process.stdout.readline()
        # Each document takes over the unique value of the previous one.
        users.bulk_write([ReplaceOne({"_id": n}, {"mail": n - 1}) for n in range(200)], atomic=True)
        while not _has_caught_up(raftdoc_cluster, name, shop):
            assert process.poll() is None
        users.drop_index("mail_1")
        users.set_schema({"required": ["name"]})
        shop["orders"].drop()
        shop["orders"].create_index({"state": 1}, partial={"state": "open"})
        shop.create_collection("empty")
        users.insert_many([{"_id": number, "name": "Ada"} for number in ("a", "b")])
        while not _has_caught_up(raftdoc_cluster, name, shop):
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        assert process.wait() == 0
    assert _matches_source(copies[name], shop)
    changes = copies[name].info()["changes"]
    assert (changes["keep"], changes["old"], changes["always"]) == ("7d", True, True)


def _has_caught_up(cluster: LocalCluster, name: str, shop: Database) -> bool:
    """Return whether a copy that still has its temporary name has the same documents as its source."""

    async def are_equal() -> bool:
        async with AsyncClient(cluster.urls) as client:
            one, other = [await read_checksums(client, each) for each in (shop.name, f"{name}.restoring")]
        return one.json_object() == other.json_object()

    return asyncio.run(are_equal())


def _matches_source(copy: Database, shop: Database) -> bool:
    """Return whether a copy has the same documents, indexes and options as its source."""
    return contents(copy) == contents(shop) and _options_and_indexes(copy) == _options_and_indexes(shop)


def _options_and_indexes(database: Database) -> dict[str, object]:
    """Return the options and the indexes of all collections."""
    return {
        info.name: (info.options, list(map(definition_of, database[info.name].indexes())))
        for info in database.collections()
    }


@pytest.mark.parametrize("more", [[], ["--only", "orders/42"]])
def test_restore_rejects_an_empty_name(tmp_path: Path, capsys: pytest.CaptureFixture[str], more: list[str]) -> None:
    """A script passes an empty name if a variable is unset. It must not default to the live database."""
    with pytest.raises(SystemExit, match="2"):
        main(["backup", "restore", "shop", str(tmp_path), "--as", "", *more])
    assert "--as: it is empty" in capsys.readouterr().err


@pytest.mark.extended
def test_an_index_that_has_failed_deletes_nothing_in_a_restore_or_a_copy(
    run: Run, raftdoc_cluster: LocalCluster, raftdoc_database: Database, copies: Client, tmp_path: Path
) -> None:
    shop, orders = raftdoc_database, raftdoc_database["orders"]
    orders.insert_many([{"_id": 1, "at": {"$date": "2020-01-01T00:00:00Z"}}, {"_id": 2, "at": TOO_MANY_VALUES}])
    orders.create_index({"at": 1}, expire_after_s=60, wait=False)
    wait_until(lambda: orders.index("at_1")["state"] == "failed", "the build fails")
    orders.delete_one({"_id": 2})
    assert run("create", shop.name, str(tmp_path))[0] == 0
    assert run("restore", shop.name, str(tmp_path), "--as", f"{shop.name}-restored")[0] == 0
    assert main(["copy", "--url", raftdoc_cluster.urls[0], shop.name, f"{shop.name}-copied"]) == 0
    for name in (f"{shop.name}-restored", f"{shop.name}-copied"):
        assert not copies[name]["orders"].indexes()
        assert contents(copies[name]) == contents(shop)


@pytest.mark.extended
def test_a_restore_and_a_copy_have_every_kind_of_index(
    run: Run, raftdoc_cluster: LocalCluster, raftdoc_database: Database, copies: Client, tmp_path: Path
) -> None:
    shop, orders = raftdoc_database, raftdoc_database["orders"]
    orders.insert_many([{"n": 1, "text": "x" * 70_000}, {"n": 1, "text": [*range(2000)]}])
    hashed, wildcard = {"fields": {"n": "hashed"}, "hidden": True}, {"fields": "$**", "projection": {"n": 0}}
    orders.create_indexes([hashed, wildcard, {"fields": "text"}, {"fields": "n", "prepare_unique": True}])
    assert run("create", shop.name, str(tmp_path))[0] == 0
    assert run("restore", shop.name, str(tmp_path), "--as", f"{shop.name}-restored")[0] == 0
    assert main(["copy", "--url", raftdoc_cluster.urls[0], shop.name, f"{shop.name}-copied"]) == 0
    own, *others = [
        [index | {"created_ms": 0, "operation": ""} for index in copies[shop.name + suffix]["orders"].indexes()]
        for suffix in ("", "-restored", "-copied")
    ]
    assert others == [own, own]


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"collation": {"locale": "en", "strength": 2}}])
def test_restored_database_is_searchable_with_every_kind_of_search_index(
    run: Run, raftdoc_database: Database, copies: Client, tmp_path: Path, options: dict[str, Any]
) -> None:
    shop, simple = raftdoc_database, {"locale": "simple"}
    shop.create_collection("places", options)
    places = shop["places"]
    places.insert_many([{"_id": n, "t": f"cafe w{n}", "v": [n, 1], "at": [n, 1]} for n in range(3)])
    # A text index that is not segmented must stay so, although the default for a new one differs.
    places.create_index({"t": "text"}, weights={"t": 3}, default_language="de", collation=simple, segmented=not options)
    places.create_index({"v": "2d"}, min=0, max=10, collation=simple)
    places.create_index({"t": 1, "at": "2dsphere"})
    places.create_index({"t": "search"})
    places.create_vector_index("v", 2, similarity="euclidean")
    assert run("create", shop.name, str(tmp_path))[0] == 0
    assert run("restore", shop.name, str(tmp_path), "--as", f"{shop.name}-restored")[0] == 0
    restored = copies[f"{shop.name}-restored"]["places"]
    assert [*map(definition_of, restored.indexes())] == [*map(definition_of, places.indexes())]
    for first in (
        {"$match": {"$text": {"$search": "w2"}}},
        {"$geoNear": {"near": [2, 1], "key": "v"}},
        {"$geoNear": {"near": [2, 1], "key": "at", "spherical": True}},
        {"$search": {"text": {"query": "w2", "path": "t"}}},
        {"$vectorSearch": {"path": "v", "queryVector": [2, 1], "limit": 1}},
    ):
        assert [each["_id"] for each in restored.aggregate([first, {"$limit": 1}])] == [2]
