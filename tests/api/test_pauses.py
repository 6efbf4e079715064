"""After a process pause, a node does not execute the requests that were queued during the pause.

The client may have retried such a request elsewhere, and its idempotency key may have expired since.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.limits import NS_PER_S
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ACCEPTS_PER_ITERATION_MAX
from raftdoc.transport.pause_detector import WATCH_S, PauseDetector

from .observed import ObservedDatabase
from .wire import Wire

MINUTE_NS = 60 * NS_PER_S
DAY_NS = 24 * 60 * MINUTE_NS
WRITE = (
    b"PUT /v1/dbs/shop/collections/orders/docs/1 HTTP/1.1\r\nHost: t\r\nConnection: close\r\n"
    b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
)
pytestmark = pytest.mark.usefixtures("shop")


async def read_response(client: socket.socket) -> bytes:
    """Read until the connection ends, because a client that has half-closed it may get the first byte early."""
    client.setblocking(False)
    response = b""
    with suppress(ConnectionResetError):
        while piece := await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1000), 60):
            response += piece
    return response


@pytest.mark.parametrize("sent_before", [0, 20, len(WRITE) - 1], ids=["nothing", "a part of the head", "the head"])
@pytest.mark.parametrize("turns", range(8))
async def test_write_queued_during_a_pause_is_dropped_at_every_connection_stage(
    server: HttpServer, database: ObservedDatabase, turns: int, sent_before: int
) -> None:
    written = len(database.requests)
    with socket.create_connection(("127.0.0.1", server.port)) as client:
        client.sendall(WRITE[:sent_before])
        for _ in range(turns):
            await asyncio.sleep(0)
        client.sendall(WRITE[sent_before:])
        database.ahead_ns += DAY_NS
        assert await read_response(client) == b""
    assert len(database.requests) == written


async def test_pause_closes_all_queued_connections_and_new_ones_work(
    server: HttpServer, database: ObservedDatabase, connect: Callable[[], Awaitable[Wire]]
) -> None:
    with ExitStack() as stack:
        address = "127.0.0.1", server.port
        clients = [stack.enter_context(socket.create_connection(address)) for _ in range(3 * ACCEPTS_PER_ITERATION_MAX)]
        for client in clients:
            client.sendall(WRITE)
        database.ahead_ns += DAY_NS
        assert {await read_response(client) for client in clients} == {b""}
    new = await connect()
    await new.send(WRITE)
    assert (await new.read_response()).status == 201


@pytest.mark.parametrize("has_tls", [False, True])
async def test_write_on_a_keep_alive_connection_is_dropped_after_a_pause(
    database: ObservedDatabase, wire: Wire
) -> None:
    written = len(database.requests)
    database.ahead_ns += DAY_NS
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await wire.call("DELETE", "/v1/dbs/shop")
    assert len(database.requests) == written


@pytest.mark.parametrize("has_tls", [False, True])
async def test_pipelined_write_is_dropped_after_a_pause_during_the_previous_request(
    database: ObservedDatabase, server: HttpServer, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, of = len(database.requests), server.heads.for_status

    def pause_before_response(status: int) -> str:
        database.ahead_ns += DAY_NS
        return of(status)

    monkeypatch.setattr(server.heads, "for_status", pause_before_response)
    await wire.send(b"GET /livez HTTP/1.1\r\nHost: t\r\n\r\n" + WRITE)
    assert (await wire.read_response()).status == 200
    with pytest.raises(asyncio.IncompleteReadError):
        await wire.read_response()
    assert len(database.requests) == written


async def test_idle_node_is_not_considered_paused(server: HttpServer, database: ObservedDatabase, wire: Wire) -> None:
    for _ in range(60):
        database.ahead_ns += MINUTE_NS
        server.pause_detector.close()
        server.pause_detector.watch()
    await wire.send(WRITE)
    assert (await wire.read_response()).status == 201


@pytest.mark.parametrize("has_tls", [False, True])
async def test_pause_during_a_stream_closes_the_connection_after_the_stream_ends(
    database: ObservedDatabase, server: HttpServer, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents, of = "/v1/dbs/shop/collections/orders/docs", server.heads.for_status
    await wire.call("PUT", f"{documents}/1", b"{}", Content_Type="application/json")

    def pause_before_response(status: int) -> str:
        database.ahead_ns += DAY_NS
        server.pause_detector.check_for_pause()
        return of(status)

    monkeypatch.setattr(server.heads, "for_status", pause_before_response)
    answer = await wire.call("GET", documents, Accept="application/x-ndjson")
    assert answer.json_lines()[-1]["$end"]["count"] == 1
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await wire.call("GET", "/livez")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the state of a connection")
@pytest.mark.parametrize("sent_before", [0, len(WRITE) - 1], ids=["nothing", "the head"])
async def test_write_is_rejected_after_a_short_pause_if_its_client_has_closed(
    server: HttpServer, database: ObservedDatabase, wire: Wire, sent_before: int
) -> None:
    written = len(database.requests)
    with socket.create_connection(("127.0.0.1", server.port)) as client:
        client.sendall(WRITE[:sent_before])
        for _ in range(8):
            await asyncio.sleep(0)
        client.sendall(WRITE[sent_before:])
        client.shutdown(socket.SHUT_WR)
        database.ahead_ns += NS_PER_S
        answer = await read_response(client)
    assert answer.startswith(b"HTTP/1.1 503")
    assert b'"outcome":"not_applied"' in answer
    assert len(database.requests) == written
    await wire.send(WRITE)
    assert (await wire.read_response()).status == 201


async def test_read_from_a_half_closed_client_succeeds_after_a_short_pause(
    database: ObservedDatabase, wire: Wire
) -> None:
    await wire.send(b"GET /livez HTTP/1.1\r\nHost: t\r\n\r\n")
    wire.half_close()
    database.ahead_ns += NS_PER_S
    assert (await wire.read_response()).status == 200


def test_may_have_waited_is_false_for_requests_that_arrive_long_after_a_pause() -> None:
    now_ns = 0
    pause_detector = PauseDetector(lambda: now_ns, lambda: None)
    assert not pause_detector.may_have_waited(0)
    now_ns += NS_PER_S
    assert pause_detector.may_have_waited(now_ns)
    while now_ns < MINUTE_NS:
        now_ns += int(WATCH_S * NS_PER_S)
        pause_detector.check_for_pause()
    assert pause_detector.may_have_waited(0)
    assert not pause_detector.may_have_waited(now_ns)


async def test_slow_startup_is_not_treated_as_a_pause(
    database: ObservedDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Freeze the clock, so that load on the test machine cannot advance it.
    start_ns = database.now_ns()
    monkeypatch.setattr(database, "now_ns", lambda: start_ns + database.ahead_ns)
    server = HttpServer(database, HttpSettings(), Registry(), lambda _: None)
    database.ahead_ns += MINUTE_NS
    await server.start("127.0.0.1", 0)
    with socket.create_connection(("127.0.0.1", server.port)) as client:
        client.sendall(WRITE)
        client.shutdown(socket.SHUT_WR)
        answer = await read_response(client)
    await server.close()
    assert answer.startswith(b"HTTP/1.1 201")
