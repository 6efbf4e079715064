"""Migrations run once and in order, and resume after a crash without applying a write twice."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from random import Random
from textwrap import dedent
from uuid import uuid4

import pytest

import raftdoc
from raftdoc import AsyncDatabase, CallOptions, Client, Long, MigrationFailed
from raftdoc.cli.main import main
from raftdoc.client.migrations.runner import ERROR_CHARACTERS_MAX
from tests.support.forked import QUICK_FAILOVER, ForkedCluster
from tests.support.long import extended_case

pytestmark = [pytest.mark.one_node, pytest.mark.processes]

ITEMS = [{"_id": id, "n": 1, "price": 3, "big": Long(4)} for id in [*range(30), *"abcdefghij", {"a": 1}, True]]
EVERY_KIND_OF_CALL = """
    import re
    from contextlib import suppress
    from datetime import UTC, datetime
    from raftdoc import DeleteOne, DuplicateKey, InsertOne, ReplaceOne, UpdateOne

    def up(db):
        items, log = db["items"], db["log"]
        results = [items.update_many({"n": {"$gt": 0}}, {"$inc": {"n": 1}, "$set": {"at": datetime.now(UTC)}})]
        for item in items.find({"_id": re.compile("^[ab]")}):
            results.append(items.update_one({"_id": item["_id"]}, {"$set": {"price": item["price"] * 100}}))
        results.append(items.update_many({}, [{"$set": {"n": {"$multiply": ["$n", 10]}}}, {"$unset": "at"}]))
        parent = db["generated"].insert_one({"kind": "parent"}).inserted_id
        db["generated"].update_one({"_id": parent}, {"$inc": {"n": 1}})
        with suppress(DuplicateKey):
            items.insert_one({"_id": "j"})
        results.append(items.delete("j"))
        db["old"].insert_many([{"_id": 1}, {"_id": 2}])
        db["old"].rename("new")
        db["old"].put(3, {})
        db["new"].drop_index("n_1")
        db["new"].create_index("n")
        bulk = items.bulk_write([
            UpdateOne({"_id": 0}, {"$inc": {"n": 1}}),
            UpdateOne({"_id": 1, "n": 0}, {"$inc": {"n": 1}}),
            UpdateOne({"_id": "new", "k": 1}, {"$inc": {"n": 1}}, upsert=True),
            ReplaceOne({"_id": 2}, {"n": 0}),
            DeleteOne({"_id": 3}),
            DeleteOne({"_id": 3}),
            InsertOne({"_id": 3, "n": 7}),
        ])
        results.append([bulk.matched_count, bulk.modified_count, bulk.deleted_count, bulk.upserted_count])
        results.append(items.find_one_and_update({}, {"$inc": {"n": 1}}, sort={"price": -1}, projection=["n"]))
        results.append(items.update_many({"_id": "z"}, {"$inc": {"n": 1}}, upsert=True))
        results.append(items.delete_many({"_id": {"$gte": 10}}))

        def bump(txn):
            txn["items"].update_one({"_id": 4}, {"$inc": {"n": 1}})
            return txn["items"].get(4)["n"]

        results.append(db.transaction(bump))
        log.put("results", {"text": repr(results)})
"""


def write(folder, name, source):
    (folder / f"{name}.py").write_text(dedent(source))


def read_state(database):
    state = {name: database[name].find().to_list() for name in ("items", "log", "old", "new")}
    generated = database["generated"].find({}, {"_id": 0}).to_list()
    return state | {"generated": generated, "indexes": [index["name"] for index in database["new"].indexes()]}


@pytest.fixture
def client(raftdoc_cluster):
    with Client(raftdoc_cluster.urls) as client:
        yield client


class Killed(BaseException):
    pass


class DyingSender:
    """Stops for good before or after one of its requests. No key of an earlier run is known, as if it had expired."""

    def __init__(self, sender, request_count, is_sent):
        self._sender, self._left, self._is_sent, self._suffix = sender, request_count, is_sent, uuid4().hex

    def __getattr__(self, name):
        return getattr(self._sender, name)

    async def call(self, *arguments, **details):
        self._left -= 1
        if (details.get("key") or "").startswith("long-"):
            details["key"] += self._suffix
        if self._left > 0:
            return await self._sender.call(*arguments, **details)
        if self._left == 0 and self._is_sent:
            with suppress(raftdoc.RaftdocError):
                await self._sender.call(*arguments, **details)
        raise Killed


@pytest.mark.parametrize(("seed", "runner_count"), [extended_case(1, 1), extended_case(2, 2)])
@pytest.mark.extended_cases(1)
def test_killed_runs_end_like_one_call_of_up_without_a_runner(client, raftdoc_database, tmp_path, seed, runner_count):
    plain = client.create_database(f"plain-{uuid4().hex}").with_options(missing_is_empty=True)
    for database in (plain, raftdoc_database):
        database["items"].insert_many(ITEMS)
    names = {}
    exec(dedent(EVERY_KIND_OF_CALL), names)
    names["up"](plain)
    write(tmp_path, "0001_all", EVERY_KIND_OF_CALL)
    chance, kills = Random(seed), []

    async def run_until_done():
        while True:
            # A replay takes requests too, so later runs must live longer.
            count = chance.randrange(5, 45 + 2 * len(kills))
            sender = DyingSender(raftdoc_database._inner._caller, count, chance.random() < 0.7)
            database = AsyncDatabase(sender, raftdoc_database.name, CallOptions())
            try:
                return await raftdoc.migrate_async(database, tmp_path, lease_s=0.1 * runner_count)
            except Killed:
                kills.append(count)

    async def run_all():
        await asyncio.gather(*[run_until_done() for _ in range(runner_count)])

    raftdoc_database._portal.run(run_all())
    assert len(kills) > 5
    assert read_state(raftdoc_database) == read_state(plain)
    assert raftdoc_database["_migrations.steps"].count_documents({"text": {"$exists": True}}) == 0


async def test_concurrent_runners_run_each_file_once_and_in_order(raftdoc_async_database, tmp_path):
    for name in ("10_last", "0002_second", "0001_first"):
        source = f"""
            async def up(db):
                with open({str(tmp_path / "calls.txt")!r}, "a") as file:
                    print({name!r}, file=file)
                await db["c"].update_one({{"_id": 1}}, {{"$push": {{"ran": {name!r}}}}}, upsert=True)
        """
        write(tmp_path, name, source)
    ran = await asyncio.gather(*[raftdoc.migrate_async(raftdoc_async_database, tmp_path) for _ in range(3)])
    expected = ["0001_first", "0002_second", "10_last"]
    assert sorted(ran) == [[], [], expected]
    assert (tmp_path / "calls.txt").read_text().split() == expected
    assert await raftdoc_async_database["c"].get(1) == {"_id": 1, "ran": expected}


def test_failed_backfill_names_its_line_and_continues_after_a_correction(raftdoc_database, tmp_path):
    documents = raftdoc_database["c"]
    documents.insert_many({"_id": id, "n": "one" if id == 40 else 1} for id in range(50))
    write(tmp_path, "0001_a", "def up(db):\n    db['c'].update_many({}, {'$inc': {'n': 1}})\n")
    write(tmp_path, "0002_b", "def up(db):\n    assert not db['c'].count_documents({'n': 0})\n")
    with pytest.raises(MigrationFailed, match=r"0001_a\.py, line 2: InvalidRequest") as failed:
        raftdoc.migrate(raftdoc_database, tmp_path)
    assert (failed.value.file.name, failed.value.line) == ("0001_a.py", 2)
    assert [each.state for each in raftdoc.list_migrations(raftdoc_database, tmp_path)] == ["started", "due"]
    documents.put(40, {"n": -1})
    with pytest.raises(MigrationFailed, match=r"0002_b\.py, line 2: AssertionError"):
        raftdoc.migrate(raftdoc_database, tmp_path)
    # The read that has found the fault is not replayed.
    documents.put(40, {"n": 2})
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0002_b"]
    assert documents.distinct("n") == [2]


@pytest.mark.parametrize("update", [{"$inc": {"n": 1}}, [{"$set": {"n": {"$add": ["$n", 1]}}}]])
def test_ids_that_a_collation_equates_are_each_updated_once(raftdoc_database, tmp_path, update):
    documents = raftdoc_database["c"]
    documents.insert_many({"_id": f"{letter}{number}", "n": 0} for letter in "aA" for number in range(10))
    call = f"db['c'].update_many({{}}, {update}, collation={{'locale': 'en', 'strength': 2}})"
    write(tmp_path, "0001_a", f"def up(db):\n    {call}\n")
    raftdoc.migrate(raftdoc_database, tmp_path)
    assert documents.distinct("n") == [1]


def test_backfill_passes_a_document_whose_id_is_null(raftdoc_database, tmp_path):
    raftdoc_database["c"].insert_many([{"_id": None, "n": 0}, {"_id": 1, "n": 0}])
    source = """
        def up(db):
            db["c"].update_many({}, {"$inc": {"n": 1}})
            db["c"].update_many({}, [{"$set": {"n": {"$add": ["$n", 1]}}}])
            db["d"].update_one({"_id": None}, {"$inc": {"n": 1}}, upsert=True)
            assert db["d"].delete_many({"_id": None}).deleted_count == 1
    """
    write(tmp_path, "0001_a", source)
    raftdoc.migrate(raftdoc_database, tmp_path)
    assert raftdoc_database["c"].find(sort={"_id": 1}).to_list() == [{"_id": None, "n": 2}, {"_id": 1, "n": 2}]


FAILED_TRANSACTION = """
    from contextlib import suppress
    from raftdoc import DuplicateKey

    def insert(txn):
        txn["c"].insert_one({"_id": 1})

    def check_and_insert(txn):
        assert not txn["c"].exists(1)
        insert(txn)

    def up(db):
        with suppress(DuplicateKey, AssertionError):
            db.transaction(FUNCTION)
        db["c"].delete(1)
        assert db["fixed"].exists(1)
"""


@pytest.mark.parametrize(
    ("function", "outcome"),
    [("insert", nullcontext()), ("check_and_insert", pytest.raises(MigrationFailed, match="this run differs"))],
)
def test_transaction_that_has_failed_does_not_commit_in_a_replay(raftdoc_database, tmp_path, function, outcome):
    raftdoc_database["c"].put(1, {})
    write(tmp_path, "0001_a", FAILED_TRANSACTION.replace("FUNCTION", function))
    with pytest.raises(MigrationFailed, match="AssertionError"):
        raftdoc.migrate(raftdoc_database, tmp_path)
    raftdoc_database["fixed"].put(1, {})
    with outcome:
        raftdoc.migrate(raftdoc_database, tmp_path)
    assert raftdoc_database["c"].count_documents() == 0


def test_loop_over_all_collections_does_not_reach_the_journal(raftdoc_database, tmp_path):
    raftdoc_database["c"].put(1, {})
    write(tmp_path, "0001_a", "def up(db):\n    assert [each.name for each in db.collections()] == ['c']\n")
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0001_a"]


@pytest.mark.long
def test_two_runners_finish_a_migration_that_blocks_their_heartbeats(raftdoc_cluster, raftdoc_database, tmp_path):
    source = f"""
        import time

        async def up(db):
            with open({str(tmp_path / "calls.txt")!r}, "a") as file:
                file.write("x")
                assert file.tell() < 20, "the runners keep taking the lease from each other"
            time.sleep(1)
            await db["c"].update_one({{"_id": 1}}, {{"$inc": {{"n": 1}}}}, upsert=True)
    """
    write(tmp_path, "0001_a", source)

    def run(_):
        with Client(raftdoc_cluster.urls) as client:
            return raftdoc.migrate(client[raftdoc_database.name], tmp_path, lease_s=0.2)

    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(run, range(2))) == [[], ["0001_a"]]
    assert raftdoc_database["c"].get(1)["n"] == 1


def test_record_keeps_the_error_until_the_next_run(raftdoc_database, tmp_path):
    write(tmp_path, "0001_a", "def up(db):\n    raise ValueError('no rate for \\udc80' + 'x' * 10**4)\n")
    with pytest.raises(MigrationFailed):
        raftdoc.migrate(raftdoc_database, tmp_path)
    (status,) = raftdoc.list_migrations(raftdoc_database, tmp_path)
    assert "0001_a.py, line 2: ValueError: no rate for" in status.error
    assert len(status.error) == ERROR_CHARACTERS_MAX
    write(tmp_path, "0001_a", "def up(db):\n    assert 'error' not in db['_migrations'].get('0001_a')\n")
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0001_a"]
    assert not raftdoc_database["_migrations"].get("0001_a").keys() & {"error", "failed_ms"}


def test_failed_index_build_is_started_again(raftdoc_database, tmp_path):
    raftdoc_database["c"].insert_many([{"_id": 1, "n": 1}, {"_id": 2, "n": 1}])
    write(tmp_path, "0001_a", "def up(db):\n    db['c'].create_index('n', unique=True)\n")
    with pytest.raises(MigrationFailed, match="cannot be built"):
        raftdoc.migrate(raftdoc_database, tmp_path)
    raftdoc_database["c"].delete(2)
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0001_a"]


def test_migration_finds_and_keeps_the_binary_uuids_of_a_typed_handle(raftdoc_database, tmp_path):
    typed, id = raftdoc_database["c"].with_options(typed=True), uuid4()
    typed.put(id, {"owner": id, "n": 0})
    source = f"""
        from uuid import UUID
        def up(db):
            db["c"].update_many({{"owner": {id!r}}}, {{"$inc": {{"n": 1}}}})
            db["c"].update_one({{"_id": {id!r}}}, {{"$inc": {{"n": 1}}}}, upsert=True)
            db["c"].put(db["c"].get({id!r}) | {{"saved": True}})
    """
    write(tmp_path, "0001_a", source)
    raftdoc.migrate(raftdoc_database, tmp_path)
    assert typed.find().to_list() == [{"_id": id, "owner": id, "n": 2, "saved": True}]


def test_run_that_differs_from_the_recorded_one_writes_nothing(raftdoc_database, tmp_path):
    write(tmp_path, "0001_a", "import uuid\ndef up(db):\n    db['c'].put(uuid.uuid4().hex, {})\n    1 / 0\n")
    for message in ("line 4: ZeroDivisionError", "line 3: InvalidUse: this run differs"):
        with pytest.raises(MigrationFailed, match=message):
            raftdoc.migrate(raftdoc_database, tmp_path)
    assert raftdoc_database["c"].count_documents() == 1


@pytest.mark.parametrize(
    ("name", "source", "message"),
    [
        ("0002_a", "def up(db):\n    return 2\n", "was changed after it had run"),
        ("0001_late", "def up(db): ...", "give it a higher number"),
        ("2_twin", "def up(db): ...", "has the same number"),
        ("0003-dash", "def up(db): ...", "the name must be like"),
        ("0003_b", "up = 1", "has no function up"),
        ("0003_b", "\ndef up(db:", "line 2: SyntaxError"),
        ("0003_b", "def up(db):\n    yield", "whose code has not run"),
        ("0003_b", "def up(db):\n    db['c'].aggregate([{'$out': 'd'}])", r"cannot use \$out"),
        ("0003_b", "def up(db):\n    db.transaction(lambda txn: db['c'].get(1))", "must use the transaction"),
    ],
)
def test_wrong_file_is_reported(raftdoc_database, tmp_path, name, source, message):
    write(tmp_path, "0002_a", "def up(db):\n    return 1\n")
    raftdoc.migrate(raftdoc_database, tmp_path)
    write(tmp_path, name, source)
    with pytest.raises(MigrationFailed, match=message):
        raftdoc.migrate(raftdoc_database, tmp_path)


def test_windows_checkout_and_older_program_find_nothing_due(raftdoc_database, tmp_path):
    for name in ("0001_a", "0002_b", "helpers"):
        write(tmp_path, name, "def up(db):\n    pass\n")
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0001_a", "0002_b"]
    (tmp_path / "0001_a.py").write_bytes(b"\xef\xbb\xbfdef up(db):\r\n    pass\r\n")
    (tmp_path / "0002_b.py").unlink()
    assert raftdoc.migrate(raftdoc_database, tmp_path) == []


IN_CENTS = "def up(db):\n    db['c'].update_many({}, {'$mul': {'price': 100}})\n    assert not db['c'].exists('bad')\n"


@pytest.fixture
def half_migrated(raftdoc_database, tmp_path):
    """Return a collection whose prices 0001_cents has converted, before it failed. The cause is removed."""
    documents = raftdoc_database["c"]
    documents.insert_many([{"_id": "ink", "price": 4}, {"_id": "bad"}])
    write(tmp_path, "0001_cents", IN_CENTS)
    with pytest.raises(MigrationFailed, match="AssertionError"):
        raftdoc.migrate(raftdoc_database, tmp_path)
    documents.delete("bad")
    return documents


def test_unfinished_file_is_required_and_resumes_under_another_name(raftdoc_database, half_migrated, tmp_path):
    (tmp_path / "0001_cents.py").unlink()
    with pytest.raises(MigrationFailed, match="0001_cents is unfinished"):
        raftdoc.migrate(raftdoc_database, tmp_path)
    write(tmp_path, "0002_prices", IN_CENTS)
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ["0002_prices"]
    (tmp_path / "0002_prices.py").rename(tmp_path / "0003_prices.py")
    assert raftdoc.migrate(raftdoc_database, tmp_path) == []
    assert half_migrated.get("ink")["price"] == 400
    assert raftdoc_database["_migrations.steps"].count_documents({"text": {"$exists": True}}) == 0


@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize(("state", "ran", "price"), [("done", [], 400), ("due", ["0001_cents"], 40_000)])
def test_marked_file_is_skipped_or_runs_from_its_first_line(
    raftdoc_database, half_migrated, tmp_path, has_file, state, ran, price
):
    (empty := tmp_path / "older release").mkdir()
    raftdoc.mark_migration(raftdoc_database, tmp_path if has_file else empty, "0001_cents", state)
    assert raftdoc.migrate(raftdoc_database, empty) == []
    assert raftdoc.migrate(raftdoc_database, tmp_path) == ran
    assert half_migrated.get("ink")["price"] == price


async def test_older_release_waits_for_the_file_that_a_newer_one_is_running(raftdoc_async_database, tmp_path):
    database, is_running, is_waiting = raftdoc_async_database, asyncio.Event(), asyncio.Event()
    (older := tmp_path / "older release").mkdir()
    source = """
        async def up(db):
            await db["c"].put(1, {})
            await db["c"].update_many({}, {"$set": {"n": 1}})
            while not await db["c"].exists("go"):
                pass
    """
    write(tmp_path, "0001_a", source)

    def report(text):
        if "documents" in text:
            is_running.set()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(raftdoc.migrate_async(database, tmp_path, report=report))
        await is_running.wait()
        waiter = tasks.create_task(raftdoc.migrate_async(database, older, report=lambda _: is_waiting.set(), lease_s=2))
        await is_waiting.wait()
        await database["c"].put("go", {})
    assert waiter.result() == []


def test_command_marks_new_and_changed_files(raftdoc_cluster, raftdoc_database, tmp_path, capsys):
    command = ["migrate", raftdoc_database.name, str(tmp_path), "--url", raftdoc_cluster.urls[0]]
    for source in ("def up(db):\n    1 / 0\n", "def up(db):\n    2 / 0\n"):
        write(tmp_path, "0001_a", source)
        assert main([*command, "--mark", "0001_a.py=done"]) == 0
        assert raftdoc.migrate(raftdoc_database, tmp_path) == []
    assert main([*command, "--mark", "0002_typo=done"]) == 1
    assert main([*command, "--mark", "0001_a=due"]) == 0
    assert main(command) == 1
    capsys.readouterr()
    assert main([*command, "--status"]) == 0
    assert "line 2: ZeroDivisionError" in capsys.readouterr().out


@pytest.mark.parametrize(("package", "folder"), [("storefront", "db/steps"), ("src/backend", "src/backend/steps")])
def test_command_imports_the_package_of_the_project(
    raftdoc_cluster, raftdoc_database, tmp_path, monkeypatch, package, folder
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    for path in (package, folder):
        (tmp_path / path).mkdir(parents=True)
    write(tmp_path / package, "__init__", "CURRENCY = 'EUR'")
    source = f"from {package.split('/')[-1]} import CURRENCY\ndef up(db):\n    db['c'].put(CURRENCY, {{}})\n"
    write(tmp_path / folder, "0001_a", source)
    assert main(["migrate", raftdoc_database.name, folder, "--url", raftdoc_cluster.urls[0]]) == 0
    assert raftdoc_database["c"].exists("EUR")


def test_command_shows_what_is_due_without_running_it(raftdoc_cluster, raftdoc_database, tmp_path, capsys):
    write(tmp_path, "0001_a", "def up(db):\n    db['c'].put(1, {})\n")
    outputs = []
    for flags in (["--dry-run"], ["--status"], [], []):
        assert main(["migrate", raftdoc_database.name, str(tmp_path), "--url", raftdoc_cluster.urls[0], *flags]) == 0
        outputs.append(capsys.readouterr().out.splitlines()[-1].split())
    assert outputs == [["0001_a"], ["0001_a", "due"], ["0001_a:", "done"], ["no", "migration", "is", "due"]]


@pytest.mark.long
def test_every_document_is_changed_once_under_kills_of_two_runners_and_of_nodes(tmp_path):
    folder, chance, count = tmp_path / "migrations", Random(1), 4000
    folder.mkdir()
    write(folder, "0001_a", "def up(db):\n    db['c'].update_many({}, {'$inc': {'n': 1}})\n")
    program = "import raftdoc, sys; raftdoc.migrate(raftdoc.Client(sys.argv[2:])['shop'], sys.argv[1], lease_s=1)"
    with ForkedCluster(3, settings=QUICK_FAILOVER) as cluster, Client(cluster.urls, timeout_s=60) as client:
        documents = client.create_database("shop", {"parts": 2})["c"]
        documents.insert_many({"_id": id, "n": 0} for id in range(count))
        for number, reached in enumerate(sorted(chance.sample(range(count), 6))):
            runners = [subprocess.Popen([sys.executable, "-c", program, folder, *cluster.urls]) for _ in range(2)]
            while not documents.get(reached)["n"]:
                assert not any(runner.poll() for runner in runners)
            if number % 2:
                cluster.kill(node := f"n{number // 2 + 1}")
                cluster.start(node)
            for runner in runners:
                runner.kill()
                runner.wait()
        raftdoc.migrate(client["shop"], folder, lease_s=1)
        assert documents.count_documents({"n": 1}) == count
