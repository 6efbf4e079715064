"""One call makes an index unique while the old version of an application keeps creating it. Runs in virtual time."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime

import pytest

import raftdoc
from raftdoc import AsyncClient, ClientOptions, DuplicateKey, IndexNotReady, NotFound
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.statemachine.indexes import handlers
from raftdoc.telemetry.metrics import Registry
from tests.database.serial_model.loopback import HOST, LoopbackLoop
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.support.long import extended_case

PORT = 8100


class Builds:
    """While `are_paused` is set, the steps of index builds have no effect."""

    are_paused = False


@pytest.fixture
def builds(monkeypatch):
    builds, has_budget = Builds(), handlers.has_index_budget
    monkeypatch.setattr(handlers, "has_index_budget", lambda staged: not builds.are_paused and has_budget(staged))
    return builds


@pytest.fixture(params=[{}, extended_case({"parts": 2})], ids=["unsharded", "sharded"])
def run(request, monkeypatch):
    """Return a function that runs a test on a database whose collection `users` has a plain index `email_1`."""

    async def serve(test):
        async with AsyncExitStack() as stack:
            world = await stack.enter_async_context(InProcessCluster(1))
            server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
            await server.start(HOST, PORT)
            stack.push_async_callback(server.close, drain_s=5)
            client = AsyncClient([f"http://{HOST}:{PORT}"], ClientOptions(discover=False), timeout_s=1)
            await stack.enter_async_context(client)
            database = await client.with_options(timeout_s=10).create_database("shop", request.param)
            await database["users"].insert_many([{"_id": number, "email": f"u{number}"} for number in range(8)])
            await database["users"].create_index("email")
            await test(database)

    def run(test):
        loop = LoopbackLoop(0, monkeypatch)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve(test))
        assert loop.errors == []

    return run


async def list_indexes(users):
    return [(index["name"], index["unique"], index["state"]) for index in await users.indexes()]


async def check_unique(users):
    assert await list_indexes(users) == [("email_1", True, "ready")]
    with pytest.raises(DuplicateKey, match="unique index email_1 "):
        await users.insert_one({"email": "u1"})


def test_old_create_index_succeeds_during_and_after_a_change_that_outlasts_its_requests(run, builds):
    async def test(database):
        users, builds.are_paused = database["users"], True
        change = asyncio.create_task(users.change_index("email_1", unique=True))
        await let_pass(1.5)
        assert await users.create_index("email") == "email_1"
        assert not change.done()
        builds.are_paused = False
        assert (await change)["unique"]
        assert await users.create_index("email") == await users.create_index("email", unique=True) == "email_1"
        assert await users.create_indexes([{"fields": "email"}, {"fields": "age"}]) == ["email_1", "age_1"]
        await users.drop_index("age_1")
        assert (await users.change_index("email_1", unique=True))["unique"]
        await check_unique(users)

    run(test)


def test_duplicates_leave_the_index_as_it_was(run):
    async def test(database):
        users = database["users"]
        await users.put("twin", {"email": "u3"})
        with pytest.raises(DuplicateKey, match=r"email_1 cannot become unique: .*u3") as caught:
            await users.change_index("email_1", unique=True)
        assert caught.value.outcome == "not_applied"
        assert await list_indexes(users) == [("email_1", False, "ready")]
        await users.change_index("email_1", prepare_unique=True)
        assert await users.create_index("email") == "email_1"
        assert (await users.index("email_1"))["prepare_unique"]
        await users.delete("twin")
        await users.change_index("email_1", unique=True)
        await check_unique(users)

    run(test)


@pytest.mark.parametrize("has_failed", [False, True])
def test_same_call_completes_an_abandoned_change(run, builds, has_failed):
    async def test(database):
        users, builds.are_paused = database["users"], True
        await users.put("twin", {"email": "u3" if has_failed else "new"})
        with pytest.raises(IndexNotReady, match="same call again"):
            await users.change_index("email_1", unique=True, wait_timeout_s=0)
        builds.are_paused = False
        await let_pass(3)
        replacement = ("email_1-unique", True, "failed" if has_failed else "ready")
        assert await list_indexes(users) == [("email_1", False, "ready"), replacement]
        await users.delete("twin")
        await users.change_index("email_1", unique=True)
        await check_unique(users)

    run(test)


@pytest.mark.parametrize("expire_after_s", [None, 60])
def test_concurrent_changes_all_succeed_and_leave_one_index(run, expire_after_s):
    async def test(database):
        empty = database["empty"]

        async def change(delay_s):
            await let_pass(delay_s)
            assert (await empty.change_index("at_1", unique=True)).get("expire_after_s") == expire_after_s

        for step_s in (0, 0.0002, 0.001):
            await empty.create_index("at", expire_after_s=expire_after_s)
            await asyncio.gather(*[change(number * step_s) for number in range(6)])
            assert await list_indexes(empty) == [("at_1", True, "ready")]
            await empty.drop_index("at_1")

    run(test)


def test_abandoned_replacement_expires_no_document(run, builds):
    async def test(database):
        users = database["users"]
        await users.create_index("at", expire_after_s=1, sparse=True)
        builds.are_paused = True
        with suppress(IndexNotReady):
            await users.change_index("at_1", unique=True, wait_timeout_s=0)
        await users.change_index("at_1", expire_after_s=None)
        await users.put("old", {"at": datetime(2000, 1, 1, tzinfo=UTC)})
        builds.are_paused = False
        await let_pass(5)
        assert await users.exists("old")

    run(test)


def test_dropping_the_index_ends_the_change_and_its_replacement(run, builds):
    async def test(database):
        users, builds.are_paused = database["users"], True
        change = asyncio.create_task(users.change_index("email_1", unique=True))
        await let_pass(0.7)
        await users.drop_index("email_1")
        with pytest.raises(NotFound):
            await change
        assert await list_indexes(users) == []

    run(test)


@pytest.mark.extended
def test_migration_that_found_duplicates_can_be_corrected(run, builds, tmp_path):
    async def test(database):
        file, change = tmp_path / "0001_unique.py", "await db['users'].change_index('email_1', unique=True)"
        await database["users"].put("twin", {"email": "u3"})
        file.write_text(f"async def up(db):\n    db = db.with_options(timeout_s=1)\n    {change}")
        builds.are_paused = True
        asyncio.get_running_loop().call_later(1.5, setattr, builds, "are_paused", False)
        with pytest.raises(raftdoc.MigrationFailed, match="DuplicateKey"):
            await raftdoc.migrate_async(database, tmp_path)
        file.write_text(f"async def up(db):\n    await db['users'].delete('twin')\n    {change}")
        await raftdoc.migrate_async(database, tmp_path)
        await check_unique(database["users"])

    run(test)
