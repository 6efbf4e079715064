"""MongoDB commands can be listed, cancelled and logged as slow, just like HTTP requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from typing import Any

import pytest
import pytest_asyncio
from bson.code import Code
from pymongo import AsyncMongoClient, DeleteOne, InsertOne, UpdateOne
from pymongo.errors import ClientBulkWriteException, OperationFailure

from raftdoc.database.database import Database
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.errors import Conflict
from raftdoc.gateway.server import GatewayServer
from tests.database.world import InProcessCluster

from .users import PASSWORD, add_user
from .wire import WireClient, body_section, op_msg

INTERRUPTED = 11601
NO_SUCH_TRANSACTION = 251


class Gate:
    """Blocks calls to a database method until `event` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str, owner: object = Database) -> None:
        self.event = asyncio.Event()
        self.reached = asyncio.Event()
        method = getattr(owner, name)

        async def wait(*arguments: Any, **options: Any) -> Any:
            self.reached.set()
            # A fast path gets its task at such a pause.
            await asyncio.sleep(0)
            await self.event.wait()
            return await method(*arguments, **options)

        monkeypatch.setattr(owner, name, wait)


@pytest_asyncio.fixture
async def filled(orders: Any) -> AsyncIterator[Any]:
    await orders.insert_many([{"_id": n, "city": "Porto" if n % 2 else "Lyon"} for n in range(20)])
    yield orders


async def wait_for_in_flight_command(world: InProcessCluster) -> dict[str, Any]:
    """Wait until a command is in flight on the node, and return it. There must be exactly one."""
    activity = world.database("n1").diagnostics.activity
    while True:
        told = await activity.list_requests(world.request(), only=None)
        if told.answers["n1"]:
            (shown,) = told.answers["n1"]
            return dict(shown)
        await asyncio.sleep(0)


async def test_running_read_is_listed_and_fails_when_cancelled(
    world: InProcessCluster, filled: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    Gate(monkeypatch, "run_steps", QueryRunner)
    reading = asyncio.ensure_future(filled.find({"city": "Porto"}).to_list())
    shown = await wait_for_in_flight_command(world)
    assert (shown["operation"], shown["database"], shown["collection"]) == ("find", "shop", "orders")
    assert (shown["address"], shown["can_cancel"]) == ("127.0.0.1", True)
    await world.database("n1").diagnostics.activity.cancel(world.request(), shown["id"])
    with pytest.raises(OperationFailure) as caught:
        await reading
    assert caught.value.code == INTERRUPTED


async def test_cancelled_update_stops_before_its_next_step(
    world: InProcessCluster, filled: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch, "change_documents")
    updating = asyncio.ensure_future(filled.update_many({}, {"$set": {"done": True}}))
    shown = await wait_for_in_flight_command(world)
    assert (shown["operation"], shown["can_cancel"]) == ("update", True)
    await world.database("n1").diagnostics.activity.cancel(world.request(), shown["id"])
    gate.event.set()
    with pytest.raises(OperationFailure) as caught:
        await updating
    assert caught.value.code == INTERRUPTED
    assert await filled.count_documents({"done": True}) == 0


async def test_create_indexes_cannot_be_cancelled(
    world: InProcessCluster, filled: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch, "create_indexes")
    making = asyncio.ensure_future(filled.create_index("city"))
    shown = await wait_for_in_flight_command(world)
    assert (shown["operation"], shown["can_cancel"]) == ("createIndexes", False)
    with pytest.raises(Conflict):
        await world.database("n1").diagnostics.activity.cancel(world.request(), shown["id"])
    gate.event.set()
    assert await making == "city_1"


async def test_slow_command_is_logged_with_its_query_and_plan(world: InProcessCluster, filled: Any) -> None:
    slow = world.database("n1").diagnostics.slow
    slow.after_ns = 0
    await filled.find({"city": "Porto"}, sort=[("_id", -1)], skip=0, projection={}, hint=[("_id", 1)]).to_list()
    await filled.update_many({"city": "Lyon"}, {"$set": {"city": "Nice"}})
    await filled.database.command("ping")
    told = await slow.list_requests(world.request(), only=None)
    update, find = told.answers["n1"]
    assert (find["operation"], find["status"], find["docs_examined"]) == ("find", 200, 20)
    assert (find["query"], find["plan"]["access"]) == ({"filter": {"city": "Porto"}, "sort": {"_id": -1}}, "scan")
    assert (update["operation"], update["query"]) == ("update", {"filter": {"city": "Lyon"}})


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ({"find": Code("orders")}, 73),
        ({"explain": {"find": Code("orders")}}, 73),
        ({"update": "orders", "updates": [1]}, 14),
        ({"delete": "orders", "deletes": ["a"]}, 14),
    ],
)
async def test_malformed_slow_command_gets_an_error_response(
    gateway: GatewayServer, world: InProcessCluster, command: dict[str, Any], code: int
) -> None:
    world.database("n1").diagnostics.slow.after_ns = 0
    wire = await WireClient.open(gateway.port)
    answer = await wire.command(**command)
    assert answer.get("writeErrors", [answer])[0]["code"] == code
    assert await wire.command(ping=1) == {"ok": 1.0}
    await wire.close()


@pytest.mark.parametrize("option", [{"collation": {"locale": "en", "strength": 2}}, {"let": {"least": 5}}])
async def test_slow_log_includes_the_options_that_affect_matching(
    world: InProcessCluster, filled: Any, option: dict[str, Any]
) -> None:
    slow = world.database("n1").diagnostics.slow
    slow.after_ns = 0
    wanted = {"city": "PORTO"}
    await filled.find(wanted, **option).to_list()
    await filled.update_many(wanted, {"$set": {"seen": True}}, **option)
    await filled.find_one_and_delete(wanted, **option)
    await filled.delete_many(wanted, **option)
    told = await slow.list_requests(world.request(), only=None)
    assert [each["query"] for each in told.answers["n1"]] == [{"filter": wanted, **option}] * 4


async def test_slow_log_shows_the_sort_in_http_api_format(world: InProcessCluster, filled: Any) -> None:
    slow = world.database("n1").diagnostics.slow
    slow.after_ns = 0
    await filled.find(sort=[("$natural", -1)]).to_list()
    await filled.update_one({}, {"$set": {"seen": True}}, sort={"_id": -1})
    told = await slow.list_requests(world.request(), only=None)
    assert [each["query"] for each in told.answers["n1"]] == [
        {"filter": {}, "sort": {name: -1}} for name in ("_id", "$natural")
    ]


async def test_waiting_for_changes_is_not_logged_as_slow(world: InProcessCluster, filled: Any) -> None:
    slow = world.database("n1").diagnostics.slow
    async with await filled.watch(max_await_time_ms=20) as stream:
        slow.after_ns = 0
        assert await stream.try_next() is None
    told = await slow.list_requests(world.request(), only=None)
    assert [shown["operation"] for shown in told.answers["n1"]] == ["killCursors"]


async def test_current_op_lists_the_requests_that_match_and_kill_op_ends_one(
    client: Any, filled: Any, monkeypatch: pytest.MonkeyPatch, world: InProcessCluster
) -> None:
    Gate(monkeypatch, "run_steps", QueryRunner)
    reading = asyncio.ensure_future(filled.find({"city": "Porto"}).to_list())
    await wait_for_in_flight_command(world)
    listed = await client.admin.command({"currentOp": 1, "$all": True, "ns": "shop.orders"})
    (shown,) = listed["inprog"]
    assert (shown["op"], shown["host"], shown["command"]) == ("query", "n1", {"find": "orders", "$db": "shop"})
    assert (await client.admin.command({"currentOp": 1, "secs_running": {"$gt": 1000}}))["inprog"] == []
    pipeline = [{"$currentOp": {"allUsers": True}}, {"$match": {"op": "query"}}, {"$project": {"opid": 1}}]
    assert await (await client.admin.aggregate(pipeline)).to_list() == [{"opid": shown["opid"]}]
    assert (await client.admin.command("killOp", op=shown["opid"]))["ok"] == 1
    with pytest.raises(OperationFailure) as caught:
        await reading
    assert caught.value.code == INTERRUPTED
    assert "has ended" in (await client.admin.command("killOp", op=shown["opid"]))["info"]
    with pytest.raises(OperationFailure, match="opid of currentOp"):
        await client.admin.command("killOp", op=[7])


async def test_current_op_and_kill_op_require_permission(world: InProcessCluster, gateway: Any) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "eve", "read@admin")
    await add_user(world, "bob", "monitor")
    for name in ("eve", "bob"):
        async with AsyncMongoClient("127.0.0.1", gateway.port, username=name, password=PASSWORD) as client:
            commands = [{"currentOp": 1}, {"aggregate": 1, "pipeline": [{"$currentOp": {}}], "cursor": {}}]
            for command in commands if name == "bob" else ():
                assert (await client.admin.command(command))["ok"] == 1
            for command in [{"killOp": 1, "op": "n1-1"}, *(commands if name == "eve" else ())]:
                with pytest.raises(OperationFailure) as refused:
                    await client.admin.command(command)
                assert refused.value.code == 13


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize(
    "following", [InsertOne({}, namespace="shop.orders"), DeleteOne({"_id": 1}, namespace="shop.orders")]
)
async def test_a_cancelled_command_begins_no_further_write_by_id(
    world: InProcessCluster, client: Any, filled: Any, monkeypatch: pytest.MonkeyPatch, following: Any, ordered: bool
) -> None:
    gate = Gate(monkeypatch, "create_document")
    writing = asyncio.ensure_future(
        client.bulk_write([InsertOne({}, namespace="shop.log"), following], ordered=ordered)
    )
    await gate.reached.wait()
    await world.database("n1").diagnostics.activity.cancel(
        world.request(), (await wait_for_in_flight_command(world))["id"]
    )
    gate.event.set()
    with pytest.raises(ClientBulkWriteException) as caught:
        await writing
    assert "Interrupted" in str(caught.value.error)
    assert await filled.count_documents({}) == 20


@pytest.mark.parametrize("retries", [True, False])
async def test_command_cancelled_halfway_fails_as_a_whole(
    world: InProcessCluster, gateway: GatewayServer, filled: Any, monkeypatch: pytest.MonkeyPatch, retries: bool
) -> None:
    """After write errors, a driver would go on to send the remaining commands of an unordered bulk."""
    gate = Gate(monkeypatch, "change_documents")
    writes: list[Any] = [*[UpdateOne({"city": "Lyon"}, {"$inc": {"n": 1}})] * 2, DeleteOne({"_id": 1})]
    async with AsyncMongoClient("127.0.0.1", gateway.port, retryWrites=retries) as client:
        writing = asyncio.ensure_future(client.shop.orders.bulk_write(writes, ordered=False))
        await gate.reached.wait()
        await world.database("n1").diagnostics.activity.cancel(
            world.request(), (await wait_for_in_flight_command(world))["id"]
        )
        gate.event.set()
        with pytest.raises(OperationFailure, match="may be done") as caught:
            await writing
    assert (caught.value.code, await filled.count_documents({})) == (INTERRUPTED, 20)


async def test_write_of_a_disconnected_client_is_listed_and_can_be_cancelled(
    world: InProcessCluster, gateway: GatewayServer, client: Any, filled: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch, "change_documents")
    wire = await WireClient.open(gateway.port)
    await wire.send(op_msg(body_section({"delete": "orders", "deletes": [{"q": {}, "limit": 0}], "$db": "shop"})))
    await gate.reached.wait()
    wire.half_close()
    await wire.read_until_closed()
    await wire.close()
    (shown,) = (await client.admin.command("currentOp", op="remove"))["inprog"]
    await client.admin.command("killOp", op=shown["opid"])
    gate.event.set()
    await world.wait_until("the deletion has ended", lambda: not any(gateway._in_flight.list_requests()))
    assert await filled.count_documents({}) == 20


@pytest.mark.parametrize(
    ("method", "stop", "is_outdated", "is_caught"),
    [
        ("find_one", "run_as_given", False, True),
        ("delete_many", "run_as_given", True, False),
        ("delete_many", "run_as_given", True, True),
        ("insert_one", "take", True, False),
        ("insert_one", "take", False, False),
    ],
)
async def test_a_transaction_with_a_cancelled_command_neither_commits_nor_runs_again(
    world: InProcessCluster,
    filled: Any,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    stop: str,
    is_outdated: bool,
    is_caught: bool,
) -> None:
    runs = []

    async def run(session: Any) -> None:
        runs.append(session)
        assert len(runs) == 1
        await filled.delete_one({"_id": 1}, session=session)
        if is_outdated:
            await filled.update_one({"_id": 1}, {"$set": {"city": "Nice"}})
        database = world.database("n1")
        # A query or a hold on the fast path ends before anybody can cancel it.
        monkeypatch.setattr(database, "query_fast_path", lambda *_, **__: None)
        monkeypatch.setattr(database.waits, "try_extend", lambda *_: False)
        gate = Gate(monkeypatch, stop, database.waits if stop == "take" else database)
        working = asyncio.ensure_future(getattr(filled, method)({"city": "Lyon"}, session=session))
        await gate.reached.wait()
        await world.database("n1").diagnostics.activity.cancel(
            world.request(), (await wait_for_in_flight_command(world))["id"]
        )
        gate.event.set()
        with suppress(OperationFailure) if is_caught else nullcontext():
            await working

    async with filled.database.client.start_session() as session:
        with pytest.raises(OperationFailure, match="has cancelled") as caught:
            await session.with_transaction(run)
    assert caught.value.code == (NO_SUCH_TRANSACTION if is_caught else INTERRUPTED)
    assert await filled.distinct("_id") == [*range(20)]
