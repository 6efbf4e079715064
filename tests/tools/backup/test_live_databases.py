"""Backups, copies and restores of databases that other clients keep changing."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.cli import copy_database as copy_command
from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.control import call
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup import copy_database, restore_collections, take
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.take import BackupReader
from tests.cli.dev_process import wait_until
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

with_and_without_shards = pytest.mark.parametrize("shop", [1, 2], indirect=True)
LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
Run = Callable[..., int]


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
def shop(client: Client, request: pytest.FixtureRequest) -> Database:
    return client.create_database("shop", {"parts": getattr(request, "param", 1)})


@pytest.fixture
def backup(cluster: LocalCluster, tmp_path: Path) -> Run:
    return lambda action, *more: main(["backup", action, "shop", str(tmp_path), "--url", cluster.urls[0], *more])


def options_of(database: Database, name: str) -> Any:
    return next(info.options for info in database.collections() if info.name == name)


def describe(database: Database, name: str) -> tuple[Any, ...]:
    """Return the documents of a collection in their natural order, its options and its indexes."""
    collection = database[name]
    indexes = [(each["name"], each["unique"], each["state"]) for each in collection.indexes()]
    return collection.find().to_list(), options_of(database, name), indexes


def before(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, act: Callable[[], object]) -> None:
    """Run `act` before each call of an asynchronous method."""
    original = getattr(owner, method)

    async def wrapper(*arguments: Any, **named: Any) -> Any:
        await asyncio.to_thread(act)
        return await original(*arguments, **named)

    monkeypatch.setattr(owner, method, wrapper)


@with_and_without_shards
@pytest.mark.parametrize("way", ["backup", "copy"])
def test_collection_that_is_replaced_before_every_read_of_its_indexes_keeps_them(
    cluster: LocalCluster, client: Client, shop: Database, backup: Run, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    numbers = count()

    def swap() -> None:
        shop["tmp"].create_index("sku", unique=True)
        shop["tmp"].insert_one({"sku": next(numbers)})
        shop["tmp"].rename("prices", drop_target=True)

    swap()
    before(monkeypatch, BackupReader, "_state", swap)
    if way == "copy":
        assert main(["copy", "shop", "back", "--url", cluster.urls[0]]) == 0
    else:
        assert (backup("create"), backup("restore", "--as", "back")) == (0, 0)
    assert describe(client["back"], "prices") == describe(shop, "prices")


def test_copy_keeps_the_options_of_a_new_collection_that_is_dropped_after_the_copied_state(
    cluster: LocalCluster, client: Client, shop: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def swap() -> None:
        shop.create_collection("tmp", {"insertion_order": True}).insert_many([{"_id": 2}, {"_id": 1}])
        shop["tmp"].rename("prices", drop_target=True)

    before(monkeypatch, BackupReader, "end", swap)
    before(monkeypatch, BackupReader, "options_of", swap)
    assert main(["copy", "shop", "back", "--url", cluster.urls[0]]) == 0
    assert describe(client["back"], "prices") == describe(shop, "prices")


def test_restore_of_a_moment_amid_large_outs_has_the_indexes_of_the_target_and_no_staging_collection(
    client: Client, shop: Database, backup: Run
) -> None:
    """The test takes the steps of each `$out` itself, so that it knows a moment between them."""
    moments = []
    shop["report"].create_index("n", unique=True)
    assert backup("create") == 0
    for number in (1, 2):
        staging = shop[StagingName("report", 0, UNRESTRICTED_SCOPE, number).format_name(0)]
        staging.create_index("n", unique=True)
        staging.put("a", {"n": number})
        moments.append((now := datetime.now(UTC), describe(shop, "report")))
        wait_until(lambda: datetime.now(UTC) - now > timedelta(milliseconds=2), "a later time")
        staging.rename("report", drop_target=True)
    assert backup("create") == 0
    at, report = moments[-1]
    assert backup("restore", "--as", "back", "--at", at.isoformat(timespec="milliseconds")) == 0
    assert (client["back"].list_collection_names(), describe(client["back"], "report")) == (["report"], report)


@with_and_without_shards
def test_copy_drops_the_staging_collection_of_an_unfinished_out_but_keeps_a_saved_result(
    cluster: LocalCluster, client: Client, shop: Database
) -> None:
    saved, unfinished = [StagingName("report", 1, UNRESTRICTED_SCOPE, epoch).format_name(0) for epoch in (0, 1)]
    for name in (saved, unfinished):
        shop[name].put("a", {})
    assert main(["copy", "shop", "back", "--url", cluster.urls[0]]) == 0
    assert client["back"].list_collection_names() == [saved]


# The end of a copy --------------------------------------------------------------------------------


@pytest.fixture
def follow(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs a following copy, whose user presses Ctrl-C immediately."""
    stopped = asyncio.Event()
    stopped.set()
    monkeypatch.setattr(copy_command, "_create_stop_event", lambda: stopped)
    monkeypatch.setattr(copy_database, "POLL_S", 0)
    return lambda: main(["copy", "shop", "moved", "--follow", "--url", cluster.urls[0]])


LATE_WRITES: dict[str, Callable[[Database], object]] = {
    "insert": lambda shop: shop["orders"].insert_one({}),
    "delete": lambda shop: shop["orders"].delete_one({}),
    "index": lambda shop: shop["orders"].create_index("n"),
}


@pytest.mark.parametrize(("shop", "write"), [(1, "delete"), (1, "index"), (2, "insert")], indirect=["shop"])
def test_copy_gets_its_name_only_if_the_source_is_no_longer_written_to(
    client: Client, shop: Database, follow: Run, write: str
) -> None:
    shop["orders"].create_index("at", expire_after_s=60)
    shop["orders"].insert_many([{"_id": number} for number in range(3)])
    with pytest.MonkeyPatch.context() as patch:
        before(patch, copy_database.DatabaseCopy, "find_later_writes", lambda: LATE_WRITES[write](shop))
        assert follow() == 1
    assert "moved" not in client.list_database_names()
    assert follow() == 0
    assert describe(client["moved"], "orders") == describe(shop, "orders")


def test_copy_fails_if_the_source_is_written_to_while_it_gets_its_name(
    shop: Database, follow: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    before(monkeypatch, NewDatabase, "publish", lambda: shop["orders"].insert_one({}))
    assert follow() == 1
    assert "changes of orders. Stop all writes to the source, then delete moved" in capsys.readouterr().err


def test_deletion_of_an_expired_document_does_not_fail_a_copy(
    shop: Database, follow: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy learns of a TTL index that the source lacks, so that the test decides when the document is deleted."""

    describe_stored = take._stored_collection
    ttl_index = {"name": "at_1", "fields": {"at": 1}, "expire_after_s": 60, "created_ms": 1}
    shop["orders"].insert_one({"at": LONG_AGO})
    monkeypatch.setattr(take, "_stored_collection", lambda info, _: describe_stored(info, [ttl_index]))
    before(monkeypatch, copy_database.DatabaseCopy, "find_later_writes", lambda: shop["orders"].delete_one({}))
    assert follow() == 0


# Restoring collections ----------------------------------------------------------------------------


@with_and_without_shards
def test_restored_collections_have_the_documents_order_options_and_indexes_of_their_time(
    client: Client, shop: Database, backup: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(restore_collections, "INSERT_BATCH_SIZE", 7)
    kinds = {"a=b": {}, "queue": {"insertion_order": True}, "log": {"cap_bytes": 9999, "cap_documents": 10}}
    for name, options in kinds.items():
        shop.create_collection(name, options)
        for number in range(15):
            shop[name].insert_one({"_id": -number, "n": number})
        shop[name].create_index("n", unique=True)
    shop["queue"].set_schema({"required": ["later"]})
    shop.create_collection("empty")
    shop.create_collection("view", {"view_on": "queue", "pipeline": []})
    wanted = {name: describe(shop, name) for name in [*kinds, "empty"]}
    assert backup("create") == 0
    at = capsys.readouterr().out.split()[-1]
    shop["queue"].delete_many({})
    shop["log"].drop()
    assert backup("create") == 0

    other = client.create_database("other", {"parts": 3})
    assert backup("restore", "--at", at, "--as", "other", *[f"--collection={name}" for name in [*wanted, "view"]]) == 0
    assert sorted(other.list_collection_names()) == sorted([*wanted, "view"])
    assert other["view"].count_documents({}) == 15
    assert [describe(other, name)[::2] for name in wanted] == [each[::2] for each in wanted.values()]

    assert backup("restore", "--at", at, "--collection", "log", "--collection", "queue=before") == 0
    assert [describe(shop, name) for name in ("log", "before")] == [wanted["log"], wanted["queue"]]
    assert shop["queue"].count_documents({}) == 0


@with_and_without_shards
def test_restore_overwrites_a_collection_only_on_request(
    shop: Database, backup: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop["orders"].put("old", {})
    assert backup("create") == 0
    shop["orders"].put("new", {})
    for text in ("orders", "missing", "orders=", "orders=fs.files"):
        assert backup("restore", "--collection", text) == 1
    with monkeypatch.context() as patch:
        before(patch, restore_collections._LiveDatabase, "publish", lambda: shop["late"].put("new", {}))
        assert backup("restore", "--collection", "orders=late") == 1
    assert {name: shop[name].count_documents({}) for name in shop.list_collection_names()} == {"late": 1, "orders": 2}
    assert backup("restore", "--collection", "orders", "--replace") == 0
    assert shop["orders"].find().to_list() == [{"_id": "old"}]


def test_killed_restore_leaves_the_final_name_alone_and_the_next_one_cleans_up(shop: Database, backup: Run) -> None:
    class Killed(Exception):
        pass

    def kill() -> None:
        raise Killed

    shop["orders"].put("old", {})
    shop["orders.restoring"].put("mine", {})
    assert backup("create") == 0
    shop["orders"].put("new", {})
    with pytest.MonkeyPatch.context() as patch:
        for method in ("publish", "discard_staged"):
            before(patch, restore_collections._LiveDatabase, method, kill)
        with pytest.raises(Killed):
            backup("restore", "--collection", "orders", "--replace")
    assert (shop["orders"].count_documents({}), len(shop.list_collection_names())) == (2, 3)
    assert backup("restore", "--collection", "orders", "--replace") == 0
    assert shop.list_collection_names() == ["orders", "orders.restoring"]


def test_restore_whose_temporary_collection_was_replaced_publishes_nothing(
    shop: Database, backup: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_staged() -> None:
        (name,) = set(shop.list_collection_names()) - {"orders"}
        shop[name].drop()
        shop[name].put("other", {})

    shop["orders"].put("old", {})
    assert backup("create") == 0
    before(monkeypatch, restore_collections._LiveDatabase, "publish", replace_staged)
    assert backup("restore", "--collection", "orders", "--replace") == 1
    assert shop["orders"].find().to_list() == [{"_id": "old"}]


@with_and_without_shards
@pytest.mark.parametrize("chosen", [(), ("--collection=sessions", "--collection=samples")], ids=["database", "chosen"])
def test_restore_retains_expiry_and_suspends_it_on_request(
    cluster: LocalCluster,
    client: Client,
    shop: Database,
    backup: Run,
    capsys: pytest.CaptureFixture[str],
    chosen: tuple[str, ...],
) -> None:
    """The settings keep the documents for 60 years, so nothing expires until the test shortens them."""
    seconds = 60 * 365 * 86400
    shop["sessions"].create_index("at", expire_after_s=seconds)
    shop.create_collection("samples", {"time_series": {"time_field": "at"}, "expire_after_s": seconds})
    for name in ("sessions", "samples"):
        shop[name].insert_one({"at": LONG_AGO})
    assert backup("create") == 0
    for name in ("plain", "kept") if chosen else ():
        client.create_database(name)
    assert backup("restore", "--as", "plain", *chosen) == 0
    assert capsys.readouterr().err == ""
    assert client["plain"]["sessions"].indexes()[0]["expire_after_s"] == seconds

    assert backup("restore", "--as", "kept", "--suspend-expiry", *chosen) == 0
    kept = client["kept"]
    assert "expire_after_s" not in {**kept["sessions"].indexes()[0], **options_of(kept, "samples")}
    for path in re.findall(rf'PATCH (\S+) {{"expire_after_s": {seconds}}}', capsys.readouterr().err):
        body = b'{"expire_after_s": 1}'
        assert call("PATCH", cluster.urls[0] + path, body, content_type="application/json").status == 200
    wait_until(lambda: not any(kept[name].count_documents({}) for name in ("sessions", "samples")), "the expiry")
