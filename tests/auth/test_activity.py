"""In-flight requests on any node can be listed and cancelled through any other node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from tests.api.wire import Wire, request_bytes
from tests.support.long import long_case

from .conftest import PASSWORD, SendHttpRequest

FEED = "/v1/dbs/shop/collections/orders/changes"


@pytest.fixture
def node_count() -> int:
    return 2


async def wait_for_in_flight_request(ask: SendHttpRequest, operation: str, on: str = "n1") -> dict[str, object]:
    """Poll until a request for `operation` is in flight, and return it. There must be exactly one."""
    while True:
        requests = (await ask("GET", "/v1/diagnostics/requests", on=on, by="ada")).json()["requests"]
        found = [request for request in requests if request["operation"] == operation]
        if found:
            assert len(found) == 1
            return dict(found[0])


async def test_a_read_on_another_node_is_cancelled(
    locked: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]]
) -> None:
    wire = await Wire.open((await serve("n2")).port)
    session = (await locked("POST", "/v1/login", by="ada")).json()["session"]
    asked = asyncio.ensure_future(
        wire.call("GET", FEED, Accept="application/json", Authorization=f"Bearer {session}", Raftdoc_Timeout="30s")
    )
    shown = await wait_for_in_flight_request(locked, "follow_collection")
    assert (shown["node"], shown["user"], shown["database"], shown["collection"]) == ("n2", "ada", "shop", "orders")
    assert shown["can_cancel"] is True
    assert (await locked("DELETE", f"/v1/diagnostics/requests/{shown['id']}", by="ada")).status == 204
    answer = await asked
    assert (answer.status, answer.code, answer.json()["retryable"]) == (409, "cancelled", False)
    assert (await locked("DELETE", f"/v1/diagnostics/requests/{shown['id']}", by="ada")).code == "request_not_found"
    await wire.close()


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("id", ["n1-0", "n9-1", "n1-x", "n1", long_case("-"), long_case("1")])
async def test_cancelling_an_unknown_request_id_is_404(locked: SendHttpRequest, id: str) -> None:
    refused = await locked("DELETE", f"/v1/diagnostics/requests/{id}", by="ada")
    assert (refused.status, refused.code) == (404, "request_not_found")


async def test_in_flight_requests_hide_database_names_from_unauthorized_users(
    locked: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]]
) -> None:
    settings = {"password": PASSWORD, "roles": ["monitor"]}
    assert (await locked("PUT", "/v1/users/mo", settings, by="ada")).status == 201
    wire = await Wire.open((await serve("n2")).port)
    session = (await locked("POST", "/v1/login", by="ada")).json()["session"]
    asked = asyncio.ensure_future(
        wire.call("GET", FEED, Accept="application/json", Authorization=f"Bearer {session}", Raftdoc_Timeout="30s")
    )
    shown = await wait_for_in_flight_request(locked, "follow_collection")
    (hidden,) = (await locked("GET", "/v1/diagnostics/requests?node=n2", by="mo")).json()["requests"]
    assert hidden["id"] == shown["id"]
    assert (hidden["database"], hidden["collection"]) == (None, None)
    assert (await locked("DELETE", f"/v1/diagnostics/requests/{shown['id']}", by="mo")).status == 403
    assert (await locked("DELETE", f"/v1/diagnostics/requests/{shown['id']}", by="ada")).status == 204
    assert (await asked).code == "cancelled"
    await wire.close()


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_slow_reader_is_notified_that_its_feed_was_cancelled(
    locked: SendHttpRequest,
    serve: Callable[[str], Awaitable[HttpServer]],
    monkeypatch: pytest.MonkeyPatch,
    is_repeated: bool,
) -> None:
    """A watch, backup or copy would treat a dropped connection as a transient failure, and resume."""
    stream, behind = Connection.stream, asyncio.Queue[Connection]()

    async def stream_slowly(connection: Connection, *arguments: Any) -> None:
        connection.pause_writing()
        behind.put_nowait(connection)
        await stream(connection, *arguments)

    monkeypatch.setattr(Connection, "stream", stream_slowly)
    wire = await Wire.open((await serve("n2")).port)
    session = (await locked("POST", "/v1/login", by="ada")).json()["session"]
    await wire.send(request_bytes("GET", FEED, Accept="application/x-ndjson", Authorization=f"Bearer {session}"))
    connection = await behind.get()
    shown = await wait_for_in_flight_request(locked, "follow_collection")
    for _ in range(1 + is_repeated):
        assert (await locked("DELETE", f"/v1/diagnostics/requests/{shown['id']}", by="ada")).status == 204
    if is_repeated:
        assert not (await wire.read_until_closed()).endswith(b"0\r\n\r\n")
    else:
        connection.resume_writing()
        assert (await wire.read_response()).json_lines()[-1]["$error"]["code"] == "cancelled"
    await wire.close()
