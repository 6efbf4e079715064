"""`raftdoc copy mongodb://...`: from a real MongoDB if one is installed, and always from our own gateway."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from bson import Code, DatetimeMS, MaxKey, MinKey
from pymongo import WriteConcern
from pymongo.database import Database

from raftdoc.client.control import call
from tests.cli.dev_process import wait_until
from tests.support import mongodb_servers
from tests.support.mongodb_servers import Deployment, connect_directly, run_standalone
from tests.tools.mongodb import shop
from tests.tools.mongodb.servers import (
    RESTORING,
    SWITCH,
    CommandProcess,
    RunningNode,
    SourceAndTarget,
    contents,
    open_source_and_target,
)

pytestmark = [pytest.mark.extended, pytest.mark.processes]
SCRIPT = {"$set": {"f": {"$function": {"body": "function() { return 1 }", "args": [], "lang": "js"}}}}


@pytest.fixture(params=["gateway", "mongod"])
def pair(request: pytest.FixtureRequest, node: RunningNode, tmp_path: Path) -> Iterator[SourceAndTarget]:
    uri = node.uri if request.param == "gateway" else request.getfixturevalue("replica_set")
    with open_source_and_target(uri, node, tmp_path) as pair:
        yield pair


@pytest.fixture
def real(replica_set: str, node: RunningNode, tmp_path: Path) -> Iterator[SourceAndTarget]:
    with open_source_and_target(replica_set, node, tmp_path) as pair:
        yield pair


@contextmanager
def background_writes(source: Database[Any], count: int) -> Iterator[None]:
    """Keep changing orders, and move unique numbers from one order to another."""
    stop, chance = threading.Event(), Random(1)

    def write() -> None:
        while not stop.wait(0.05):
            old = source.orders.find_one_and_delete({"_id": chance.randrange(count)})
            if old is not None:
                source.orders.insert_one({"number": old["number"]})
            source.orders.update_one({"_id": chance.randrange(count)}, {"$inc": {"qty": 1}})
            source.log.insert_one({"_id": chance.random(), "text": "x" * 100})

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writing.result()


@pytest.mark.long
def test_a_copy_that_is_killed_under_writes_ends_equal_to_its_source(pair: SourceAndTarget) -> None:
    source, count = pair.source, 6000
    shop.fill(source)
    source.orders.insert_many([{"_id": number, "number": number} for number in range(count)])
    source.orders.create_index("number", unique=True)
    for name in ("dropped", "renamed", "replaced", "refilled"):
        source[name].insert_one({"_id": name})
    with background_writes(source, count):
        with pair.copy() as first:
            first.wait_for_output("everything fits")
            wait_until(lambda: pair.count("orders") or first.process.poll() is not None, "the first orders")
            assert first.process.poll() is None, first.output
        source.renamed.update_one({}, {"$set": {"n": 1}})
        source.renamed.rename("replaced", dropTarget=True)
        with pair.copy() as second:
            second.wait_for_output(SWITCH)
            assert "continues where it was interrupted" in second.output
            source.dropped.drop()
            source.refilled.drop()
            source.create_collection("refilled", capped=True, size=4096).insert_many([{"_id": 2}, {"_id": 1}])
            source.fresh.insert_one({"_id": 1})
            wait_until(lambda: pair.count("fresh") or second.process.poll() is not None, "the new collection")
            assert second.process.poll() is None, second.output
        source.goods.update_one({"_id": 1}, {"$set": {"qty": 1}})
        last = pair.copy()
        last.wait_for_output(SWITCH)
        source.types.create_index("z")
        source.names.drop_index("other_1")
        source.inks.drop()
        source.inks.insert_one({"_id": "no view any more"})
        source.create_collection("late", viewOn="types", pipeline=[{"$match": {"z": 1}}])
        last.switch()
        last.wait_for_output("still written to")
    last.wait_for_exit_code(0)
    assert pair.copied_contents() == contents(source)


def test_a_differing_document_is_detected_and_the_next_run_repairs_it(node: RunningNode, tmp_path: Path) -> None:
    with open_source_and_target(node.uri, node, tmp_path) as pair:
        pair.source.goods.insert_many([{"_id": "ink", "qty": 1}, {"_id": "pen"}])
        with pair.copy("--parts", "2") as first:
            first.wait_for_output(SWITCH)
        for id, document in (("ink", b'{"qty": 1.0}'), ("extra", b"{}")):
            url = f"{pair.unfinished}/collections/goods/docs/{id}"
            assert call("PUT", url, document, content_type="application/json", **RESTORING).status < 300
        assert "was begun with --parts 2" in pair.copy("--once").wait_for_exit_code(2)
        assert 'the _id "ink" differs' in pair.copy("--once", "--parts", "2").wait_for_exit_code(1)
        pair.copy("--once", "--parts", "2").wait_for_exit_code(0)
        assert pair.copied_contents() == contents(pair.source)


def test_a_copy_restarts_if_history_is_lost_and_builds_no_index_at_the_switch(
    node: RunningNode, tmp_path: Path
) -> None:
    def index_creation_times(database_url: str) -> list[int]:
        found = call("GET", f"{database_url}/collections/goods/indexes", **RESTORING).json()
        return [index["created_ms"] for index in found["indexes"]]

    with open_source_and_target(node.uri, node, tmp_path) as pair:
        pair.source.goods.insert_one({"_id": "ink"})
        pair.source.goods.create_index("sku", sparse=True, collation={"locale": "de"})
        with pair.copy() as first:
            first.wait_for_output(SWITCH)
        url = f"{node.url}/v1/dbs/{pair.source.name}"
        assert call("PATCH", url, b'{"changes": false}', content_type="application/json").status == 200
        pair.source.goods.update_one({}, {"$set": {"sku": "a"}})
        with pair.copy() as second:
            second.wait_for_output(SWITCH)
            before = index_creation_times(pair.unfinished)
            second.switch()
            assert "the copy starts again" in second.wait_for_exit_code(0)
        assert index_creation_times(f"{node.url}/v1/dbs/{pair.name}") == before
        assert pair.copied_contents() == contents(pair.source)


def test_what_does_not_fit_is_reported_before_anything_is_copied(real: SourceAndTarget) -> None:
    source = real.source
    source.goods.insert_many([{"_id": number, "f": Code("f", {"a": 1})} for number in range(7)] + [{"_id": "ink"}])
    source.create_collection("scripted", viewOn="goods", pipeline=[SCRIPT])
    output = real.copy().wait_for_exit_code(1)
    assert "goods: the document with the _id 0: JavaScript code with a scope cannot be stored (at /f)" in output
    assert "goods: 7 documents in all" in output
    assert "scripted: the whole view" in output
    assert call("GET", real.unfinished).status == 404
    assert "these fit: 1 document," in real.copy("--dry-run").wait_for_exit_code(1)
    real.copy("--once", "--skip-misfits").wait_for_exit_code(0)
    assert {name: len(found[2]) for name, found in real.copied_contents().items()} == {"goods": 1}


def test_late_writes_to_time_series_and_to_unusual_ids_arrive(real: SourceAndTarget) -> None:
    series = real.source.create_collection("weather", timeseries={"timeField": "at", "metaField": "place"})
    series.insert_many([{"at": DatetimeMS(number * 10**9), "place": number % 3} for number in range(-5, 25)])
    real.source.orders.insert_many([{"_id": id} for id in (MinKey(), 14, {"a": 1}, "a", MaxKey())])
    with real.copy() as copy:
        copy.wait_for_output(SWITCH)
        series.delete_many({"place": 0})
        series.update_many({"place": 1}, {"$set": {"place": 4}})
        series.insert_many([{"at": DatetimeMS(ms), "place": 1} for ms in (-(10**13), -1, 99, 10**12, 10**13)])
        for id in (14.0, {"a": 1.0}, MaxKey()):
            real.source.orders.replace_one({"_id": id}, {"_id": id, "paid": True})
        copy.switch()
        assert "reads it again" not in copy.wait_for_exit_code(0)
    assert real.copied_contents() == contents(real.source)


def test_the_switch_ends_while_a_ttl_index_keeps_deleting(real: SourceAndTarget) -> None:
    sessions, start_ms = real.source.sessions, time.time_ns() // 1_000_000
    # Some documents expire every second, for longer than the test runs.
    sessions.insert_many([{"_id": number, "at": DatetimeMS(start_ms + 250 * number)} for number in range(2000)])
    sessions.create_index("at", expireAfterSeconds=0)
    with real.copy() as copy:
        copy.wait_for_output(SWITCH)
        count = sessions.count_documents({})
        wait_until(lambda: sessions.count_documents({}) < count, "an expiry")
        copy.switch()
        assert "still written to" not in copy.wait_for_exit_code(0)
    assert real.node.driver[real.name].sessions.find_one({"_id": 1999}) == sessions.find_one({"_id": 1999})


@pytest.fixture(scope="module")
def three_members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with mongodb_servers.run_replica_set(tmp_path_factory.mktemp("mongod"), member_count=3) as deployment:
        yield deployment


def test_a_lagging_secondary_is_never_read(three_members: Deployment, node: RunningNode, tmp_path: Path) -> None:
    primary, lagging, _ = three_members.hosts
    with open_source_and_target(three_members.uri, node, tmp_path) as pair, connect_directly(lagging) as secondary:
        pair.source.orders.with_options(write_concern=WriteConcern(3)).insert_one({"_id": 0})
        secondary.admin.command("configureFailPoint", "rsSyncApplyStop", mode="alwaysOn")
        try:
            pair.source.orders.insert_many([{"_id": number} for number in range(1, 50)])
            uri = pair.uri
            pair.uri = f"mongodb://{lagging}/{pair.source.name}?directConnection=true"
            assert f"give the host of the primary ({primary})" in pair.copy().wait_for_exit_code(2)
            pair.uri = f"{uri}?readPreference=secondary&readConcernLevel=available"
            pair.copy("--once").wait_for_exit_code(0)
        finally:
            secondary.admin.command("configureFailPoint", "rsSyncApplyStop", mode="off")
        assert pair.copied_contents() == contents(pair.source)


def test_a_copy_follows_a_failover_unless_it_is_tied_to_the_old_primary(
    three_members: Deployment, node: RunningNode, tmp_path: Path
) -> None:
    old, _, new = three_members.hosts
    with open_source_and_target(three_members.uri, node, tmp_path) as pair, connect_directly(new) as successor:
        orders = pair.source.orders.with_options(write_concern=WriteConcern(3))
        orders.insert_many([{"_id": number} for number in range(50)])
        direct = f"mongodb://{old}/{pair.source.name}?directConnection=true"
        with pair.copy() as copy, CommandProcess(tmp_path, "copy", direct, "tied", "--url", node.url) as tied:
            copy.wait_for_output(SWITCH)
            tied.wait_for_output(SWITCH)
            successor.admin.command("replSetStepUp")
            wait_until(lambda: successor.admin.command("hello")["isWritablePrimary"], "the new primary")
            successor[pair.source.name].orders.update_many({}, {"$set": {"paid": True}})
            copy.switch()
            copy.wait_for_exit_code(0)
            assert "is not the primary" in tied.wait_for_exit_code(2)
        assert pair.copied_contents() == contents(successor[pair.source.name])


def test_a_standalone_server_is_copied_only_with_the_option_once(node: RunningNode, tmp_path: Path) -> None:
    with run_standalone(tmp_path) as server, open_source_and_target(server.uri, node, tmp_path) as pair:
        pair.source.goods.insert_many([{"_id": number, "text": "x" * 5_000_000} for number in range(2)])
        assert "has no change streams" in pair.copy().wait_for_exit_code(2)
        pair.copy("--once").wait_for_exit_code(0)
        assert pair.copied_contents() == contents(pair.source)


def test_the_role_read_suffices_and_its_password_never_appears_in_the_output(node: RunningNode, tmp_path: Path) -> None:
    key, password = tmp_path / "key", tmp_path / "password"
    key.write_text("thekeyofthereplicaset")
    key.chmod(0o600)
    password.write_text("open/sesame\n")
    with mongodb_servers.run_replica_set(tmp_path, "--keyFile", str(key)) as locked:
        with connect_directly(locked.hosts[0]) as first:
            first.admin.command("createUser", "root", pwd="root", roles=["root"])
        with open_source_and_target(locked.uri.replace("//", "//root:root@"), node, tmp_path) as pair:
            series = pair.source.create_collection("weather", timeseries={"timeField": "at"})
            pair.source.command("createUser", "ada", pwd="open/sesame", roles=["read"])
            uri = pair.uri
            pair.uri = uri.replace("root:root", "ada:wrong-sesame")
            output = pair.copy("--dry-run").wait_for_exit_code(2)
            assert "refuses the user or the password" in output
            pair.uri = uri.replace("root:root", "ada")
            with pair.copy("--source-password-file", str(password)) as copy:
                copy.wait_for_output(SWITCH)
                series.insert_one({"at": DatetimeMS(0)})
                copy.switch()
                output += copy.wait_for_exit_code(0)
            assert pair.copied_contents() == contents(pair.source)
    assert "sesame" not in output
    assert "reads it again" not in output
