"""A restore has the options and indexes of the chosen time, and exits with 0 only if it equals its source."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.control import call
from raftdoc.client.errors import Conflict, InvalidRequest, NotFound, RaftdocError
from raftdoc.client.index_build import definition_of
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import BackupChain, RestorePoint
from raftdoc.tools.backup.compaction import merge_backups
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.manifest import MANIFEST_FILE, Manifest, format_time, without_internal_index
from raftdoc.tools.backup.target import Folder
from tests.support.forked import ForkedCluster
from tests.support.long import long_case

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(60)]

Run: TypeAlias = Callable[..., int]
LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
CENTURY_S = 60 * 365 * 86400


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with ForkedCluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls) as client:
        yield client
        for name in client.list_database_names():
            client.drop_database(name)


@pytest.fixture
def backup(cluster: LocalCluster, tmp_path: Path) -> Run:
    """Return a function that runs an action of `raftdoc backup` on the database `shop`."""
    return lambda action, *flags: main(["backup", action, "shop", str(tmp_path), *flags, "--url", cluster.urls[0]])


def _list_definitions(cluster: LocalCluster, database: str) -> dict[str, Any]:
    found = call("GET", f"{cluster.urls[0]}/v1/dbs/{database}/inventory").json()["collections"]
    return _by_name((each["name"], each["options"], without_internal_index(each["indexes"])) for each in found)


def _by_name(collections: Iterable[tuple[str, Any, list[dict[str, Any]]]]) -> dict[str, Any]:
    return {
        name: (options, {index["name"]: definition_of(index) for index in indexes if index.get("state") != "failed"})
        for name, options, indexes in collections
    }


def _change_a_definition(cluster: LocalCluster, shop: Database, random: Random) -> None:
    name, other = random.sample("abc", 2)
    collection, field = shop[name], random.choice("xy")

    def change_index(change: dict[str, object]) -> None:
        url = f"{cluster.urls[0]}/v1/dbs/shop/collections/{name}/indexes/{field}_1"
        call("PATCH", url, json.dumps(change).encode(), content_type="application/json")

    changes: list[Callable[[], object]] = [
        lambda: collection.insert_one({"x": 1, "y": random.random()}),
        lambda: collection.create_index({field: 1}, unique=random.random() < 0.5),
        lambda: collection.create_index({field: 1}, expire_after_s=CENTURY_S),
        lambda: collection.drop_index(f"{field}_1"),
        lambda: change_index({"hidden": random.random() < 0.5}),
        lambda: change_index({"expire_after_s": CENTURY_S + random.randrange(9)}),
        lambda: collection.set_options({"validator": random.choice([None, {field: {"$exists": True}}])}),
        lambda: shop.create_collection(name, {"view_on": "marks", "pipeline": [{"$limit": random.randint(1, 9)}]}),
        lambda: shop.create_collection(name, {"time_series": {"time_field": "at"}, "expire_after_s": CENTURY_S}),
        lambda: shop.create_collection(name, {"collation": {"locale": "en", "strength": 2}}),
        lambda: shop["marks"].aggregate([{"$limit": 1}, {"$out": name}]),
        lambda: collection.rename(other, drop_target=True),
        collection.drop,
    ]
    with suppress(RaftdocError):
        random.choice(changes)()


@pytest.mark.parametrize("seed", [0, long_case(1)])
def test_definitions_at_every_position_equal_those_of_the_source(
    cluster: LocalCluster, client: Client, backup: Run, tmp_path: Path, seed: int
) -> None:
    shop, random, expected = client.create_database("shop"), Random(seed), []
    for number in range(120):
        if number % 40 == 0:
            assert backup("create") == 0
        _change_a_definition(cluster, shop, random)
        shop["marks"].insert_one({"_id": number})
        expected.append(_list_definitions(cluster, "shop"))
    assert backup("create") == 0
    archive = BackupArchive(Folder(tmp_path), "shop")
    (chain,) = archive.read_listing().chains
    merged = BackupChain((chain.backups[0], merge_backups(archive, chain.backups[1:])))
    for backups in (chain.backups, merged.backups):
        found = []
        for count, (last, records) in enumerate(archive.read_records(BackupChain(backups)), 1):
            for mark in [record for record in records if record.collection == "marks"]:
                moment = RestorePoint(BackupChain(backups[:count]), mark.time_ms, {"0": mark.position}, last.until_ms)
                collections, doubts = find_definitions(archive, moment)
                assert not doubts
                found.append(_by_name((each.name, each.options, each.indexes) for each in collections))
        assert found == expected
    assert backup("restore", "--as", "newest") == 0
    assert _list_definitions(cluster, "newest") == expected[-1]


def _back_up_a_bad_migration(client: Client, backup: Run, folder: Path) -> tuple[str, Manifest]:
    """Return a time before a migration that removes two rules, and the backup in which both happen."""
    users = client.create_database("shop").create_collection("users", {"validator": {"mail": {"$exists": True}}})
    users.create_index({"mail": 1}, unique=True)
    assert backup("create") == 0
    users.insert_many([{"mail": number} for number in range(2000)])
    users.create_index({"name": 1})
    users.drop_index("mail_1")
    users.set_options({"validator": None})
    users.update_many({}, {"$unset": {"mail": ""}})
    assert backup("create") == 0
    last = BackupArchive(Folder(folder), "shop").read_listing().chains[0].last_backup
    (dropped,) = [each for each in last.definition_changes or () if each.operation == "drop_index"]
    return format_time(dropped.time_ms - 1), last


@pytest.mark.parametrize("flags", [("--as", "before"), ("--collection", "users", "--replace")])
def test_restore_to_before_a_migration_enforces_the_rules_that_it_removed(
    client: Client, backup: Run, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    time, _ = _back_up_a_bad_migration(client, backup, tmp_path)
    assert backup("restore", "--at", time, *flags) == 0
    users = client["before" if "--as" in flags else "shop"]["users"]
    with pytest.raises(Conflict):
        users.insert_one({"mail": 7})
    with pytest.raises(InvalidRequest):
        users.insert_one({})


def test_backup_without_the_times_of_changes_restores_but_names_what_is_in_doubt(
    client: Client, backup: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    time, last = _back_up_a_bad_migration(client, backup, tmp_path)
    (tmp_path / "shop" / last.name / MANIFEST_FILE).write_bytes(last._replace(definition_changes=None).encode())
    assert backup("restore", "--at", time, "--as", "before") == 1
    assert "users may have had another index mail_1, index name_1, on_violation, validator" in capsys.readouterr().err
    assert client["before"]["users"].count_documents({"mail": {"$exists": True}}) == 2000
    assert backup("restore", "--at", time, "--collection", "users", "--replace") == 1
    assert client["shop"]["users"].count_documents({"mail": {"$exists": True}}) == 0
    assert backup("restore", "--as", "newest") == 0


@pytest.mark.parametrize("flags", [("--as", "before"), ("--collection", "carts=before")])
def test_restore_of_expired_documents_fails_until_the_user_chooses(
    client: Client, backup: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: tuple[str, ...]
) -> None:
    shop = client.create_database("shop")
    shop["carts"].insert_one({"_id": 1, "at": LONG_AGO})
    shop["carts"].create_index({"at": 1}, expire_after_s=CENTURY_S)
    assert backup("create") == 0
    # Shorten the expiry time in the backup, which is as if that much time had passed.
    (base,) = BackupArchive(Folder(tmp_path), "shop").read_listing().backups
    base.collections[0].indexes[0]["expire_after_s"] = 60
    (tmp_path / "shop" / base.name / MANIFEST_FILE).write_bytes(base.encode())
    assert backup("restore", *flags) == 1
    assert "--suspend-expiry" in capsys.readouterr().err
    assert (client.list_database_names(), shop.list_collection_names()) == (["shop"], ["carts"])
    assert backup("restore", *flags, "--suspend-expiry") == 0
    assert (client["before"]["carts"] if "--as" in flags else shop["before"]).count_documents({}) == 1
    assert backup("restore", flags[0], flags[1] + "2", "--allow-expiry") == 0


def test_single_documents_are_not_restored_if_they_would_not_be_as_they_were(
    client: Client, backup: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = client.create_database("shop")
    for name in ("carts", "users", "plain", "photos.chunks"):
        shop[name].insert_one({"_id": 1, "at": LONG_AGO})
    shop["photos.files"].insert_one({"_id": 1, "length": 7, "chunkSize": 1024})
    shop["users"].create_index({"mail": 1}, unique=True)
    assert backup("create") == 0
    for name in shop.list_collection_names():
        shop[name].drop()
    shop["carts"].create_index({"at": 1}, expire_after_s=60)
    for name, reason in (("carts", "have expired"), ("users", "no longer exists"), ("photos.files", "is a file")):
        assert backup("restore", "--only", "plain/1", "--only", f"{name}/1") == 1
        assert reason in capsys.readouterr().err
    assert backup("restore", "--collection", "photos.files") == 1
    assert shop.list_collection_names() == ["carts"]
    assert backup("restore", "--only", "plain/1") == 0
    assert backup("restore", "--collection", "photos.files", "--collection", "photos.chunks") == 0


@pytest.mark.parametrize("parts", [1, 2])
def test_feed_reports_each_definition_once_and_only_on_request(
    cluster: LocalCluster, client: Client, parts: int
) -> None:
    shop, url = client.create_database("shop", {"parts": parts}), f"{cluster.urls[0]}/v1/dbs/shop/changes"
    shop["users"].insert_one({"_id": 1})
    token = call("GET", f"{url}?snapshot=true", accept="application/json").json()["token"]
    shop["users"].create_index({"mail": 1})
    shop["users"].drop_index("mail_1")
    shop["users"].drop()
    for flag, wanted in (("false", ["drop"]), ("true", ["create_index", "drop_index", "drop"])):
        since, found = token, list[str]()
        while "drop" not in found:
            batch = call("GET", f"{url}?since={since}&definitions={flag}", accept="application/json").json()
            since = batch["token"]
            found += [change["op"] for change in batch["changes"] if change["op"] not in ("insert", "ready")]
        assert found == wanted


def test_restore_does_not_choose_between_a_dropped_database_and_its_smaller_successor(
    client: Client, backup: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    for count in (3, 1):
        with suppress(NotFound):
            client.drop_database("shop")
        client.create_database("shop")["orders"].insert_many([{} for _ in range(count)])
        assert backup("create") == 0
    assert backup("restore", "--collection", "orders", "--replace") == backup("restore", "--as", "back") == 1
    times = re.findall(r"--at (\S+Z)", capsys.readouterr().err)[:2]
    for time, count in zip(times, (3, 1), strict=True):
        assert backup("restore", "--at", time, "--as", f"back{count}") == 0
        assert client[f"back{count}"]["orders"].count_documents({}) == count


def test_restore_from_a_destination_that_two_clusters_write_to_does_not_succeed(
    client: Client, backup: Run, tmp_path: Path
) -> None:
    client.create_database("shop")["orders"].insert_one({"_id": 1})
    for _ in range(3):
        assert backup("create", "--full") == 0
    other = BackupArchive(Folder(tmp_path), "shop").read_listing().backups[1]
    (tmp_path / "shop" / other.name / MANIFEST_FILE).write_bytes(other._replace(cluster="rehearsal").encode())
    for flags in (("--as", "back"), ("--collection", "orders", "--replace"), ("--only", "orders/1")):
        assert backup("restore", *flags) == 1
    assert client["back"]["orders"].count_documents({}) == 1
