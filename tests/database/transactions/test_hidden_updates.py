"""Transactions of a user who may write all tickets, but read only his own. They run through the Python client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, TypeAlias

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import NotFound
from raftdoc.client.options import ClientOptions
from raftdoc.telemetry.metrics import Registry
from tests.database.serial_model.loopback import HOST, LoopbackLoop
from tests.database.shards.keyed import KEYED, find_values
from tests.database.world import InProcessCluster

PORT, PASSWORD = 8100, "correct horse"
A, B = next(find_values(4, 0)), next(find_values(4, 1))
"""Two tenants in different shards."""
TICKETS = {"own": (A, "bob"), "hidden": (A, "eve"), "far": (B, "eve")}
CLAIM = {"$set": {"owner": "bob"}}

Scenario: TypeAlias = Callable[[Any, Any], Awaitable[None]]
"""Takes the administrator's collection of tickets, and bob's database."""
Run: TypeAlias = Callable[[Scenario], None]


@pytest.fixture(params=[({}, {}), ({"parts": 4}, {}), ({"parts": 4}, KEYED)], ids=["unsharded", "sharded", "keyed"])
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Run:
    database_options, collection_options = request.param

    async def serve(scenario: Scenario) -> None:
        async with AsyncExitStack() as stack:
            world = await stack.enter_async_context(InProcessCluster(1))
            server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
            await server.start(HOST, PORT)
            stack.push_async_callback(server.close, drain_s=5)

            async def connect(**login: Any) -> AsyncClient:
                client = AsyncClient([f"http://{HOST}:{PORT}"], ClientOptions(discover=False), **login)
                return await stack.enter_async_context(client)

            await (await connect()).create_user("ada", PASSWORD, roles=["root"])
            ada = await connect(user="ada", password=PASSWORD)
            verbs = {"read": {"filter": {"tenant": A, "owner": "bob"}}, "write": {}}
            await ada.create_user("bob", PASSWORD, grants=[{"database": "desk", "verbs": verbs}])
            await ada.create_database("desk", database_options)
            await ada["desk"].keep_changes(old=True)
            await ada["desk"].create_collection("tickets", collection_options)
            for id, (tenant, owner) in TICKETS.items():
                await ada["desk"]["tickets"].put(id, {"tenant": tenant, "owner": owner, "next": "bob", "n": 1})
            await scenario(ada["desk"]["tickets"], (await connect(user="bob", password=PASSWORD))["desk"])

    def run_scenario(scenario: Scenario) -> None:
        loop = LoopbackLoop(0, monkeypatch)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve(scenario))
        assert loop.errors == []

    return run_scenario


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize(
    "updates",
    [[CLAIM], [{"$inc": {"n": 1}}, {"$rename": {"next": "owner"}}], [CLAIM, {"$unset": {"next": ""}}]],
    ids=["set", "second_update", "first_update"],
)
def test_stale_read_of_a_document_that_an_update_revealed_is_not_committed(run: Run, updates: Any, by_id: bool) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        async def copy_count(txn: Any) -> None:
            for update in updates:
                txn["tickets"].update_one({"_id": "hidden"}, update)
            seen = await (txn["tickets"].get("hidden") if by_id else txn["tickets"].find_one({"n": {"$gte": 5}}))
            await tickets.update_one({"_id": "hidden"}, {"$inc": {"n": 10}})
            txn["tickets"].update_one({"_id": "own"}, {"$set": {"copy": seen["n"]}})

        await tickets.update_one({"_id": "hidden"}, {"$set": {"n": 5}})
        with pytest.raises(NotFound, match="hidden"):
            await desk.transaction(copy_count)
        assert (await tickets.get("hidden"))["owner"] == "eve"
        assert "copy" not in await tickets.get("own")

    run(scenario)


@pytest.mark.parametrize("is_changed", [False, True])
def test_rejected_update_does_not_distinguish_a_hidden_document_from_a_missing_one(run: Run, is_changed: bool) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        runs, errors = [], set()

        async def claim(id: str, txn: Any) -> None:
            runs.append(id)
            await txn["tickets"].count_documents({})
            if is_changed:
                await tickets.update_many({"owner": "eve"}, {"$inc": {"n": 1}})
            txn["tickets"].update_one({"_id": id}, CLAIM)

        for id in ("missing", "hidden", "far"):
            with pytest.raises(NotFound) as rejected:
                await desk.transaction(partial(claim, id))
            errors.add(str(rejected.value).replace(id, "ID"))
        assert (runs, len(errors)) == (["missing", "hidden", "far"], 1)

    run(scenario)


def test_transaction_runs_again_if_another_client_reveals_its_document(run: Run) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        seen = []

        async def claim(txn: Any) -> None:
            seen.append([each["n"] for each in await txn["tickets"].find({"next": "bob"}, sort=[("n", 1)]).to_list()])
            txn["tickets"].update_one({"_id": "hidden"}, CLAIM)
            await tickets.update_one({"_id": "hidden"}, {"$set": {"owner": "bob", "n": 2}})

        await desk.transaction(claim)
        assert seen == [[1], [1, 2]]

    run(scenario)


@pytest.mark.parametrize("is_joined", [False, True])
def test_pending_update_does_not_show_a_hidden_document_to_a_read(run: Run, is_joined: bool) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        seen = []

        async def peek(txn: Any) -> None:
            txn["tickets"].update_one({"_id": "hidden"}, {"$inc": {"n": 1}})
            txn["tickets"].update_one({"_id": "hidden"}, CLAIM)
            stages = [{"$unionWith": "tickets"}] if is_joined else [{"$match": {}}]
            seen.append(await txn["notes" if is_joined else "tickets"].aggregate(stages))

        await desk["notes"].put("note", {"tenant": A, "owner": "bob"})
        with pytest.raises(NotFound):
            await desk.transaction(peek)
        assert seen == []

    run(scenario)


def test_transaction_runs_again_if_another_client_hides_its_document(run: Run) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        async def hand_over(txn: Any) -> int:
            done = await txn["tickets"].update_many({}, {"$set": {"owner": "ann"}})
            await tickets.update_one({"_id": "own"}, {"$set": {"owner": "eve"}})
            return int(done.matched_count)

        assert await desk.transaction(hand_over) == 0
        assert (await tickets.get("own"))["owner"] == "eve"

    run(scenario)


def test_update_of_other_fields_commits_although_its_hidden_document_has_changed(run: Run) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        async def increment(txn: Any) -> None:
            for id in TICKETS:
                txn["tickets"].update_one({"_id": id}, {"$inc": {"n": 1}})
            assert await txn["tickets"].count_documents({}) == 1
            await tickets.update_many({"owner": "eve"}, {"$inc": {"n": 10}})

        await desk.transaction(increment)
        assert [(await tickets.get(id))["n"] for id in TICKETS] == [2, 12, 12]

    run(scenario)


def test_transaction_may_hide_and_reveal_a_document_that_it_could_read_or_has_inserted(run: Run) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        async def take_back(txn: Any) -> int:
            txn["tickets"].insert_one({"_id": "new", "tenant": A, "owner": "eve"})
            txn["tickets"].update_one({"_id": "own"}, {"$set": {"owner": "eve"}})
            for id in ("new", "own"):
                txn["tickets"].update_one({"_id": id}, CLAIM)
            return int(await txn["tickets"].count_documents({}))

        assert await desk.transaction(take_back) == await tickets.count_documents({"owner": "bob"}) == 2

    run(scenario)


def test_transaction_may_reveal_a_document_if_it_queries_only_other_collections(run: Run) -> None:
    async def scenario(tickets: Any, desk: Any) -> None:
        async def claim(txn: Any) -> None:
            txn["tickets"].update_one({"_id": "hidden"}, CLAIM)
            assert await txn["notes"].count_documents({}) == 1

        await desk["notes"].put("note", {"tenant": A, "owner": "bob"})
        await desk.transaction(claim)
        assert (await tickets.get("hidden"))["owner"] == "bob"

    run(scenario)
