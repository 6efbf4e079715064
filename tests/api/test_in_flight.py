"""Cancellation of in-flight requests."""

from __future__ import annotations

import asyncio
import gzip

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.cluster.diagnostics.activity import InFlightRequest
from raftdoc.errors import Conflict

from .conftest import Api
from .observed import ObservedDatabase
from .wire import Wire, request_bytes

ORDERS = "/v1/dbs/shop/collections/orders"


async def wait_for_blocked_request(server: HttpServer, database: ObservedDatabase) -> tuple[InFlightRequest, bool]:
    """Wait until a request blocks at the gate. Return that request and whether it can be cancelled."""
    while not database.waiting_count:  # noqa: ASYNC110  # no event signals the condition
        await asyncio.sleep(0)
    (each,) = server.dispatcher.in_flight.list_requests()
    return each


async def test_single_document_write_cannot_be_cancelled(
    shop: Api, database: ObservedDatabase, server: HttpServer
) -> None:
    database.gate = asyncio.Event()
    writing = asyncio.ensure_future(shop("PUT", f"{ORDERS}/docs/1", {}))
    doing, can_cancel = await wait_for_blocked_request(server, database)
    assert (doing.operation, can_cancel) == ("put_document", False)
    with pytest.raises(Conflict):
        server.dispatcher.in_flight.cancel(doing.started_ns)
    database.gate.set()
    assert (await writing).status == 201


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "update", {"filter": {}, "update": {"$set": {"a": 1}}}),
        ("POST", "delete", {"filter": {}, "multi": True}),
        ("POST", "find-and-modify", {"filter": {}, "delete": True}),
        ("POST", "docs", b'{"a": 1}\n{"a": 2}\n'),
        ("POST", "bulk", b'{"delete": {"_id": "1"}}\n'),
    ],
)
async def test_cancelling_a_multi_step_write_sets_its_cancellation_flag(
    shop: Api, database: ObservedDatabase, server: HttpServer, method: str, path: str, body: object
) -> None:
    database.gate = asyncio.Event()
    fields = {"Content_Type": "application/x-ndjson"} if isinstance(body, bytes) else {}
    writing = asyncio.ensure_future(shop(method, f"{ORDERS}/{path}", body, **fields))
    doing, can_cancel = await wait_for_blocked_request(server, database)
    assert can_cancel
    (call,) = server.dispatcher.waiting.values()
    assert server.dispatcher.in_flight.cancel(doing.started_ns)
    assert call.request.cancellation is not None
    assert call.request.cancellation.is_requested
    database.gate.set()
    await writing
    assert not server.dispatcher.in_flight.cancel(doing.started_ns)


@pytest.mark.parametrize("path", ["docs", "bulk"])
async def test_a_bulk_that_is_cancelled_while_its_lines_arrive_writes_nothing(
    shop: Api, wire: Wire, database: ObservedDatabase, server: HttpServer, path: str
) -> None:
    index, line = len(database.requests), b'{"insert": {}}\n'
    whole = request_bytes("POST", f"{ORDERS}/{path}", line, Content_Type="application/x-ndjson", Expect="100-continue")
    await wire.send(whole.removesuffix(line))
    assert (await wire.read_response()).status == 100
    ((doing, can_cancel),) = server.dispatcher.in_flight.list_requests()
    assert can_cancel
    assert server.dispatcher.in_flight.cancel(doing.started_ns)
    await wire.send(line)
    problem = (await wire.read_response()).json()
    assert (problem["code"], problem["outcome"], len(database.requests)) == ("cancelled", "not_applied", index)


async def test_cancelled_write_whose_body_times_out_is_not_retryable(shop: Api, wire: Wire, server: HttpServer) -> None:
    body, fields = gzip.compress(b"{}"), {"Content_Type": "application/x-ndjson", "Content_Encoding": "gzip"}
    await wire.send(request_bytes("POST", f"{ORDERS}/docs", body, Expect="100-continue", **fields).removesuffix(body))
    assert (await wire.read_response()).status == 100
    (call,) = server.dispatcher.waiting.values()
    assert server.dispatcher.in_flight.cancel(call.started_ns)
    call.request = call.request._replace(deadline_ns=call.started_ns)
    # This byte decompresses to nothing, so the node waits for more input, now with the new deadline.
    await wire.send(body[:1])
    problem = (await wire.read_response()).json()
    assert (problem["code"], problem["retryable"]) == ("cancelled", False)


@pytest.mark.parametrize("code", ["cancelled", "deadline_exceeded"])
async def test_bulk_stops_parsing_when_cancelled_or_past_its_deadline(
    shop: Api, server: HttpServer, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    monkeypatch.setattr("raftdoc.api.routes.ndjson.TIME_SLICE_NS", 0)
    body = b"{}\n" * 100 + b"no JSON\n"
    writing = asyncio.ensure_future(shop("POST", f"{ORDERS}/docs", body, Content_Type="application/x-ndjson"))
    while not any(can_cancel for _, can_cancel in server.dispatcher.in_flight.list_requests()):  # noqa: ASYNC110  # no event
        await asyncio.sleep(0)
    (call,) = server.dispatcher.waiting.values()
    if code == "cancelled":
        assert server.dispatcher.in_flight.cancel(call.started_ns)
    else:
        call.request = call.request._replace(deadline_ns=call.started_ns)
    problem = (await writing).json()
    assert (problem["code"], problem["outcome"]) == (code, "not_applied")


async def test_a_change_of_the_cluster_cannot_be_cancelled(
    shop: Api, database: ObservedDatabase, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, done = asyncio.Event(), asyncio.Event()

    async def transfer(*_: object) -> None:
        begun.set()
        await done.wait()

    monkeypatch.setattr(database, "transfer_leader", transfer)
    changing = asyncio.ensure_future(shop("POST", "/v1/cluster/transfer-leader", {"group": 0}))
    await begun.wait()
    ((doing, can_cancel),) = server.dispatcher.in_flight.list_requests()
    with pytest.raises(Conflict):
        server.dispatcher.in_flight.cancel(doing.started_ns)
    done.set()
    assert (can_cancel, (await changing).status) == (False, 202)
