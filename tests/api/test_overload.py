"""What HTTP clients and drivers see while their requests wait for a slot, also on a node that only forwards them."""

from __future__ import annotations

import asyncio
import gc
from contextlib import AsyncExitStack, contextmanager
from random import Random
from uuid import UUID

import pytest
import pytest_asyncio
from aiohttp import encode_basic_auth
from bson import Binary, Int64

from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.database.rpcs import QUERY
from raftdoc.database.store import get_document_or_none
from raftdoc.errors import OverBudget
from raftdoc.gateway.connection import GatewayConnection
from raftdoc.gateway.protocol.framing import MORE_TO_COME
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import NS_PER_S
from raftdoc.node import admission
from raftdoc.node.admission import Slot
from raftdoc.node.lanes import USUAL_LIMIT
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport import client_listener
from tests.database.world import InProcessCluster
from tests.gateway.users import PASSWORD, add_user
from tests.gateway.wire import WireClient, body_section, op_msg

from .requests import wait_until
from .wire import Wire, request_bytes

UPDATE_PATH = "/v1/dbs/shop/collections/orders/update"
UPDATE_BODY = b'{"filter": {"_id": 1}, "update": {"$inc": {"n": 1}}, "upsert": true}'
UPDATE = {"update": "orders", "updates": [{"q": {"_id": 1}, "u": {"$inc": {"n": 1}}, "upsert": True}]}


def build_update(kind):
    http = request_bytes("POST", UPDATE_PATH, UPDATE_BODY, Content_Type="application/json")
    return http if kind == "http" else op_msg(body_section({**UPDATE, "$db": "shop"}))


class Overload:
    """The servers of one node, and the node that queues their updates."""

    def __init__(self, world, exits, via, host):
        self.world, self.exits, self.via, self.node = world, exits, via, world.node(host)
        database, fatal = world.database(via), world.members[via].fatal.append
        self.http = HttpServer(database, HttpSettings(), Registry(), fatal)
        self.gateway = GatewayServer(database, GatewaySettings(), Registry(), Random(1), fatal)

    async def connect(self, kind):
        wire = await (Wire.open(self.http.port) if kind == "http" else WireClient.open(self.gateway.port))
        self.exits.push_async_callback(wire.close)
        return wire

    async def send_update(self, kind):
        wire = await self.connect(kind)
        await wire.send(build_update(kind))
        await wait_until(lambda: self.node.admission.count_requests() == 3 * USUAL_LIMIT + 1)
        return wire

    @contextmanager
    def full_lanes(self, *names):
        """Occupy all slots of some lanes, by default those for updates, on a node that counts as saturated."""
        node, operations = self.node, (names or ("update_documents", "update", "change")) * USUAL_LIMIT
        node.tenants.thread_job_count += 1
        # On a busy machine, the earlier requests of a test were slow, and have narrowed their lanes.
        for queue in node.admission._queues.values():
            queue.lane.limit = USUAL_LIMIT
        # The tick is in the future, so that no pause of this process counts as a lagging event loop.
        node.admission.tick(node.clock.now_ns() + 60 * NS_PER_S, 0)
        node.tenants.begin_request("shop", 0)
        requests = [Request(1 << 62, RequestReport(), slot=Slot()) for _ in operations]
        assert not any(node.admission.admit(*each, 0) for each in zip(requests, operations, strict=True))
        yield
        node.tenants.thread_job_count -= 1
        for request in requests:
            node.admission.finish(request.slot)

    async def is_applied(self):
        await wait_until(lambda: not self.node.admission.count_requests())
        database = self.world.database(self.via)
        return await get_document_or_none(database, self.world.request(), "shop", "orders", 1) is not None


@pytest_asyncio.fixture(params=["local", "forwarded"])
async def overload(request, monkeypatch):
    monkeypatch.setattr(admission, "PROBE_INTERVAL_NS", 1 << 62)
    async with InProcessCluster(1 if request.param == "local" else 4) as world, AsyncExitStack() as exits:
        await world.database("n1").create_database(world.request(), "shop", {})
        await world.wait_until("the catalog", lambda: all(world.database(id).record_of("shop") for id in world.ids))
        replicas = world.database("n1").record_of("shop").replicas
        via = next((id for id in world.ids if id not in replicas), "n1")
        # A write tells the forwarding node which node leads.
        await world.database(via).create_collection(creating := world.request(), "shop", "orders", {})
        host = creating.report.leader
        overload = Overload(world, exits, via, host)
        for server in (overload.http, overload.gateway):
            await server.start("127.0.0.1", 0)
            exits.push_async_callback(server.close)
        yield overload


@pytest.mark.parametrize("kind", ["http", "driver"])
async def test_queued_write_runs_once_a_slot_is_free(overload, kind):
    with overload.full_lanes():
        wire = await overload.send_update(kind)
        assert (await (await overload.connect("http")).call("GET", "/livez")).status == 200
    response = await wire.read_response()
    assert response.status == 200 if kind == "http" else response["n"] == 1
    assert await overload.is_applied()


@pytest.mark.parametrize("kind", ["http", "driver"])
async def test_queued_write_is_dropped_when_its_client_leaves(overload, kind):
    with overload.full_lanes():
        await (await overload.send_update(kind)).close()
        await wait_until(lambda: overload.node.metrics.abandoned_requests.value == 1)
    assert not await overload.is_applied()


async def test_queued_write_of_a_half_closed_client_is_answered(overload):
    with overload.full_lanes():
        wire = await overload.send_update("http")
        wire.half_close()
        first = await wire.read_exactly(1)
    assert (first + await wire.read_until_closed()).startswith(b"HTTP/1.1 200")
    assert await overload.is_applied()


async def test_write_that_cannot_meet_its_deadline_is_rejected_as_retryable(overload):
    http, driver = await overload.connect("http"), await overload.connect("driver")
    with overload.full_lanes():
        answer = await http.call(
            "POST", UPDATE_PATH, UPDATE_BODY, Content_Type="application/json", Raftdoc_Timeout="1s"
        )
        response = await driver.command(**UPDATE, maxTimeMS=1000)
    assert (answer.status, answer.code, answer.json()["outcome"]) == (503, "over_budget", "not_applied")
    assert answer["Retry-After"]
    assert (response["code"], response["errorLabels"]) == (462, ["SystemOverloadedError", "RetryableError"])
    assert not await overload.is_applied()
    report = await overload.world.database(overload.via).diagnostics.health.evaluate(overload.world.request())
    assert [finding.node for finding in report.findings if finding.code == "node_overloaded"] == [overload.node.node]


@pytest.mark.parametrize("kind", ["http", "driver"])
@pytest.mark.parametrize("overload", ["local"], indirect=True)
async def test_request_rejected_in_the_queue_is_freed_without_gc_and_is_not_logged_as_slow(overload, kind, monkeypatch):
    def count_objects():
        return sum(type(each) in (Connection, GatewayConnection, OverBudget) for each in gc.get_objects())

    slow = overload.world.database(overload.via).diagnostics.slow
    monkeypatch.setattr(slow, "after_ns", 0)
    monkeypatch.setattr(slow, "record_slow_request", lambda *_, status, **__: statuses.append(status))
    statuses = []
    gc.disable()
    try:
        count = count_objects()
        with overload.full_lanes():
            wire = await overload.send_update(kind)
            (queue,) = overload.node.admission._waiting
            queue.lane.patience_ns, queue.lane.limit = -1, USUAL_LIMIT + 1
            await wire.read_response()
        await wire.close()
        await wait_until(lambda: count_objects() <= count)
    finally:
        gc.enable()
    assert not statuses


@pytest.mark.parametrize("overload", ["local"], indirect=True)
@pytest.mark.parametrize("lacks", ["connections", "descriptors"])
async def test_full_ports_serve_health_checks_but_no_documents(overload, lacks, monkeypatch):
    if lacks == "connections":
        overload.http._listener._connections_max = overload.gateway._listener._connections_max = 0
    else:
        monkeypatch.setattr(client_listener, "GUEST_DESCRIPTORS", 1 << 30)
    detail = "http_connections_max" if lacks == "connections" else "LimitNOFILE"
    assert (await (await overload.connect("http")).call("GET", "/livez")).status == 200
    answer = await (await overload.connect("http")).call("POST", UPDATE_PATH, UPDATE_BODY)
    assert (answer.status, detail in answer.json()["detail"]) == (503, True)
    driver = await overload.connect("driver")
    assert (await driver.command(hello=1))["ok"] == (await driver.command(ping=1))["ok"] == 1
    response = await driver.command(**UPDATE)
    assert (response["code"], detail in response["errmsg"]) == (462, True)
    assert not await overload.is_applied()
    if lacks == "descriptors":
        await wait_until(lambda: not overload.gateway._listener.connections)
        return
    # A driver retries on the same connection.
    assert (await driver.command(**UPDATE))["code"] == 462
    overload.gateway._listener._connections_max = 1
    assert (await driver.command(**UPDATE))["ok"] == 1
    # A pool that has outgrown the limit may use any one of its connections.
    newest = await overload.connect("driver")
    assert [(await each.command(**UPDATE))["ok"] for each in (newest, newest, driver)] == [1] * 3
    assert len(overload.gateway._listener._guests) == 1


async def test_batch_keeps_its_slot_until_its_lines_have_run(overload, monkeypatch):
    database, gate = overload.world.database(overload.via), asyncio.Event()
    put = database.put_document

    async def put_after_gate(request, database, collection, id, *arguments, **options):
        if id == 2:
            await gate.wait()
        return await put(request, database, collection, id, *arguments, **options)

    monkeypatch.setattr(database, "put_document", put_after_gate)
    wire, admission = await overload.connect("http"), overload.world.node(overload.via).admission
    lines = b"\n".join(
        [b'{"collection": "orders", "replace": {"_id": %d, "document": {}, "upsert": true}}' % id for id in (1, 2)]
    )
    await wire.send(request_bytes("POST", "/v1/dbs/shop/batch", lines, Content_Type="application/x-ndjson"))
    assert (await wire.read_until(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    assert admission.count_requests() == 1
    gate.set()
    await wait_until(lambda: not admission.count_requests())


async def test_unacknowledged_write_is_applied_although_its_client_has_left(overload):
    with overload.full_lanes():
        wire = await overload.connect("driver")
        await wire.send(op_msg(body_section({**UPDATE, "writeConcern": {"w": 0}, "$db": "shop"}), flags=MORE_TO_COME))
        await wire.close()
        await wait_until(lambda: overload.node.metrics.documents_written.value > 0)
    assert await overload.is_applied()


async def test_work_that_has_begun_does_not_wait_behind_new_requests(overload):
    driver = await overload.connect("driver")
    await driver.command(insert="orders", documents=[{"_id": id} for id in (2, 3, 4)])
    cursor = (await driver.command(find="orders", batchSize=1))["cursor"]
    transaction = {"lsid": {"id": Binary.from_uuid(UUID(int=1))}, "txnNumber": Int64(1), "autocommit": False}
    assert (await driver.command(find="orders", startTransaction=True, **transaction))["ok"]
    with overload.full_lanes("find", QUERY.name):
        response = await driver.command(find="orders", filter={"n": None}, **transaction)
        assert len(response["cursor"]["firstBatch"]) == 3
        response = await driver.command(getMore=cursor["id"], collection="orders")
        assert len(response["cursor"]["nextBatch"]) == 2


@pytest.mark.parametrize("overload", ["local"], indirect=True)
async def test_transaction_whose_later_statement_is_rejected_is_aborted_and_can_be_retried(overload):
    driver = await overload.connect("driver")
    transaction = {"lsid": {"id": Binary.from_uuid(UUID(int=1))}, "txnNumber": Int64(1), "autocommit": False}
    assert (await driver.command(**UPDATE, startTransaction=True, **transaction))["ok"]
    with overload.full_lanes("find of a transaction"):
        response = await driver.command(find="orders", maxTimeMS=200, **transaction)
    assert "overloaded" in response["errmsg"]
    assert "TransientTransactionError" in response["errorLabels"]
    assert not (await driver.command("admin", commitTransaction=1, **transaction))["ok"]
    assert not await overload.is_applied()


@pytest.mark.parametrize("overload", ["forwarded"], indirect=True)
async def test_saturated_node_keeps_reporting_that_to_a_node_whose_request_it_runs(overload, monkeypatch):
    reports = []
    monkeypatch.setattr(overload.world.node(overload.via).admission, "on_peer_saturated", lambda _: reports.append(1))
    with overload.full_lanes():
        wire = await overload.send_update("http")
        await wait_until(lambda: len(reports) >= 2)
    await wire.read_response()


@pytest.mark.parametrize("overload", ["local"], indirect=True)
@pytest.mark.parametrize("kind", ["http", "driver"])
async def test_queued_read_is_denied_if_its_user_loses_the_right_meanwhile(overload, kind):
    world, wire = overload.world, await overload.connect(kind)
    await wire.send(build_update(kind))
    await wire.read_response()
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "read")
    if kind == "http":
        read = request_bytes(
            "GET", "/v1/dbs/shop/collections/orders/docs", Authorization=encode_basic_auth("bob", PASSWORD)
        )
    else:
        await wire.command("admin", saslStart=1, mechanism="PLAIN", payload=f"\0bob\0{PASSWORD}".encode())
        read = op_msg(body_section({"find": "orders", "$db": "shop"}))
    with overload.full_lanes("find", "list_documents"):
        await wire.send(read)
        await wait_until(lambda: overload.node.admission.count_requests() == 2 * USUAL_LIMIT + 1)
        await add_user(world, "bob", password=None)
    response = await wire.read_response()
    assert response.status in (401, 403) if kind == "http" else not response["ok"]
