"""Closing connections: by the client or server, on timeout, at the connection limit, and on drain."""

from __future__ import annotations

import asyncio
import socket
import ssl

import pytest
import uvloop

from raftdoc.api.connection import WRITE_BUFFER_BYTES_MAX, Connection
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport import client_listener

from .conftest import SMALL, Api
from .observed import ObservedDatabase
from .requests import DOCS, Connect, create_orders, put, wait_until
from .wire import TIMEOUT_S, Wire, request_bytes


@pytest.fixture(params=[False, True], ids=["http", "https"])
def has_tls(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


async def test_http_1_0_connection_is_closed_unless_keep_alive_is_requested(connect: Connect) -> None:
    ends = await connect()
    await ends.send(b"GET /livez HTTP/1.0\r\n\r\n")
    assert (await ends.read_response())["Connection"] == "close"
    assert await ends.read_until_closed() == b""
    stays = await connect()
    for _ in range(2):
        await stays.send(b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert (await stays.read_response())["Connection"] == "keep-alive"


async def test_http_1_0_stream_is_sent_without_chunked_encoding(shop: Api, wire: Wire) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    await wire.send(f"GET {DOCS} HTTP/1.0\r\nAccept: application/x-ndjson\r\nConnection: keep-alive\r\n\r\n".encode())
    answer = await wire.read_response()
    assert ("Transfer-Encoding" in answer, answer["Connection"]) == (False, "close")
    assert answer.json_lines()[-1]["$end"]["count"] == 1


async def stub_large_documents(database: ObservedDatabase, count: int, text_bytes: int) -> None:
    """Make every listing of `orders` return large documents. Really storing them would be too slow."""
    await create_orders(database)
    large = b'{"_id":"0","a":"%b"}' % (b"x" * text_bytes)
    database.transform_results("run_query", lambda _, page: page._replace(documents=[large] * count))


async def request_unchunked_stream(wire: Wire, database: ObservedDatabase) -> None:
    """Request an 8 MB stream over HTTP/1.0, more than the connection can buffer, and read the headers."""
    await stub_large_documents(database, 80, 100_000)
    await wire.send(f"GET {DOCS} HTTP/1.0\r\nAccept: application/x-ndjson\r\n\r\n".encode())
    await wire.read_until(b"\r\n\r\n")


async def test_long_unchunked_stream_arrives_complete(wire: Wire, database: ObservedDatabase) -> None:
    await request_unchunked_stream(wire, database)
    assert (await wire.read_until_closed()).splitlines()[-1].startswith(b'{"$end":{"count":80')


async def test_aborted_unchunked_stream_resets_the_connection(
    wire: Wire, database: ObservedDatabase, server: HttpServer
) -> None:
    # nginx proxies over HTTP/1.0. After a clean close it would send its client the final chunk, as if the response were
    # complete.
    await request_unchunked_stream(wire, database)
    server.dispatcher.cancel()
    with pytest.raises(ConnectionResetError):
        await wire.read_until_closed()


@pytest.mark.parametrize("settings", [HttpSettings(linger_s_max=0.001)])
@pytest.mark.parametrize("media", ["application/json", "application/x-ndjson"])
async def test_sending_the_last_response_may_take_longer_than_the_linger_timeout(
    server: HttpServer, database: ObservedDatabase, client_tls: ssl.SSLContext | None, media: str
) -> None:
    await stub_large_documents(database, 1, 8_000_000)

    def fetch() -> bytes:
        # Use a blocking socket, not a `Wire`: uvloop drops data that it has not yet decrypted when the peer closes.
        plain = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S)
        with plain if client_tls is None else client_tls.wrap_socket(plain, server_hostname="127.0.0.1") as client:
            client.sendall(request_bytes("GET", DOCS, Accept=media, Connection="close"))
            return b"".join(iter(lambda: client.recv(1 << 16), b""))

    # The last write buffer must be flushed within the linger timeout, which is almost zero here, so it may be lost.
    assert len(await asyncio.to_thread(fetch)) > 8_000_000 - WRITE_BUFFER_BYTES_MAX


async def test_connection_close_header_closes_the_connection(wire: Wire) -> None:
    answer = await wire.call("GET", "/livez", Connection="close")
    assert answer["Connection"] == "close"
    assert await wire.read_until_closed() == b""


@pytest.mark.parametrize("has_tls", [False], ids=["http"])  # TLS does not support half-close.
async def test_half_closed_client_receives_all_pending_responses(
    shop: Api, wire: Wire, database: ObservedDatabase
) -> None:
    database.gate = asyncio.Event()
    await wire.send(put() + request_bytes("GET", "/livez"))
    await wait_until(lambda: database.waiting_count == 1)
    wire.half_close()
    await asyncio.sleep(0)
    database.gate.set()
    assert (await wire.read_response()).status == 201
    last = await wire.read_response()
    assert (last.status, last["Connection"]) == (200, "close")
    assert await wire.read_until_closed() == b""


@pytest.mark.parametrize("has_tls", [False], ids=["http"])  # TLS does not support half-close.
async def test_half_close_in_the_middle_of_a_body_returns_malformed_http(
    shop: Api, wire: Wire, database: ObservedDatabase
) -> None:
    written = len(database.requests)
    await wire.send(put(b'{"n":1}')[:-3])
    wire.half_close()
    answer = await wire.read_response()
    assert (answer.code, answer.json()["outcome"]) == ("malformed_http", "not_applied")
    assert len(database.requests) == written


async def test_read_is_cancelled_when_the_client_closes_the_connection(
    shop: Api, wire: Wire, database: ObservedDatabase, server: HttpServer
) -> None:
    database.gate = asyncio.Event()
    await wire.send(request_bytes("GET", DOCS, Raftdoc_Timeout="600s"))
    await wait_until(lambda: database.waiting_count == 1)
    (read,) = server.dispatcher.waiting
    await wire.close()
    await wait_until(read.cancelled)


@pytest.mark.parametrize("has_tls", [False], ids=["http"])  # TLS does not support half-close.
@pytest.mark.parametrize("media", ["application/json", "application/x-ndjson"])
async def test_half_closed_client_receives_the_full_response_to_a_slow_read(
    shop: Api, wire: Wire, database: ObservedDatabase, media: str
) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    database.gate = asyncio.Event()
    await wire.send(request_bytes("GET", DOCS, Accept=media) * 2)
    wire.half_close()
    first = await wire.read_exactly(1)
    database.gate.set()
    before, *answers = (first + await wire.read_until_closed()).split(b"HTTP/1.1 200 OK\r\n")
    assert (before, [b'{"_id":"1"}' in answer for answer in answers]) == (b"", [True, True])


async def test_cluster_change_continues_after_the_client_disconnects(
    wire: Wire, database: ObservedDatabase, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    transfer = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(database, "transfer_leader", lambda *_: transfer)
    await wire.send(
        request_bytes("POST", "/v1/cluster/transfer-leader", b'{"group":0}', Content_Type="application/json")
    )
    await wait_until(lambda: bool(server.dispatcher.waiting))
    ((change, call),) = server.dispatcher.waiting.items()
    call.channel.abort()
    await wait_until(lambda: not call.channel.address)
    assert not transfer.cancelled()
    transfer.set_result(None)
    assert (await change).status == 202


async def test_client_that_disconnects_mid_request_does_not_affect_other_clients(
    shop: Api, connect: Connect, database: ObservedDatabase, server: HttpServer
) -> None:
    database.gate = asyncio.Event()
    for request in (put(), put(b'{"n":1}')[:-3], b"GET /li", request_bytes("GET", "/livez") * 50):
        gone = await connect()
        await gone.send(request)
        await gone.close()
    database.gate.set()
    await wait_until(lambda: server.connection_count == 1)
    assert (await shop("GET", "/livez")).status == 200


@pytest.mark.parametrize("settings", [HttpSettings(idle_s_max=0.05)])
async def test_idle_connection_is_closed(connect: Connect) -> None:
    silent, slow = await connect(), await connect()
    await slow.send(b"GET /livez HTTP/1.1\r\n")
    assert await silent.read_until_closed() == b""
    assert await slow.read_until_closed() == b""


@pytest.mark.parametrize("settings", [HttpSettings(idle_s_max=0.05)])
async def test_connection_with_a_request_in_progress_is_not_closed_as_idle(
    connect: Connect, database: ObservedDatabase
) -> None:
    await create_orders(database)
    database.gate = asyncio.Event()
    wire = await connect()
    await wire.send(put())
    await wait_until(lambda: database.waiting_count == 1)
    asyncio.get_running_loop().call_later(0.2, database.gate.set)
    assert (await wire.read_response()).status == 201


@pytest.mark.parametrize("settings", [HttpSettings(idle_s_max=0.2)])
async def test_half_closed_client_that_stops_reading_is_disconnected(
    server: HttpServer, database: ObservedDatabase, client_tls: ssl.SSLContext | None
) -> None:
    if client_tls is None or not isinstance(asyncio.get_running_loop(), uvloop.Loop):
        pytest.skip("this is about the TLS of uvloop, on which nodes run")
    await stub_large_documents(database, 1, 8_000_000)

    def request_and_half_close() -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S)
        client = client_tls.wrap_socket(plain, server_hostname="127.0.0.1")
        client.sendall(request_bytes("GET", DOCS))
        client.recv(1)
        client.shutdown(socket.SHUT_WR)
        return client

    with await asyncio.to_thread(request_and_half_close):
        await wait_until(lambda: server.connection_count == 0)


@pytest.mark.extended
@pytest.mark.parametrize("settings", [HttpSettings(linger_s_max=0.001)])
async def test_client_that_reads_a_large_response_slowly_is_not_closed_as_idle(
    connect: Connect, server: HttpServer, database: ObservedDatabase
) -> None:
    await stub_large_documents(database, 1, 60_000_000)
    wire = await connect()
    await wire.send(request_bytes("GET", DOCS))
    for _ in range(4):
        await wire.read_exactly(5_000_000)
        for connection in list(server._listener.connections):
            connection.check_idle(3)
    assert await wire.read_exactly(40_000_000) == b"x" * 40_000_000


async def open_stalled_connection(connect: Connect, database: ObservedDatabase, accept: str) -> Wire:
    """Open a connection that requests 60 MB and never reads the response."""
    # Set up the data without HTTP: with such a short idle timeout, a connection would be closed during the setup.
    await stub_large_documents(database, 60, 1_000_000)
    stuck = await connect()
    await stuck.send(request_bytes("GET", DOCS, Accept=accept))
    return stuck


@pytest.mark.extended
@pytest.mark.parametrize("settings", [HttpSettings(idle_s_max=0.05)])
@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
async def test_client_that_never_reads_the_response_is_disconnected(
    connect: Connect, server: HttpServer, database: ObservedDatabase, monkeypatch: pytest.MonkeyPatch, accept: str
) -> None:
    make, is_made = Connection.connection_made, asyncio.Event()

    def connection_made(connection: Connection, transport: asyncio.BaseTransport) -> None:
        make(connection, transport)
        is_made.set()

    monkeypatch.setattr(Connection, "connection_made", connection_made)
    stuck = await open_stalled_connection(connect, database, accept)
    # With TLS, the client may finish the handshake before the server has registered the connection, so wait for that
    # first.
    async with asyncio.timeout(30):
        await is_made.wait()
    await wait_until(lambda: server.connection_count == 0)
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await stuck.read_response()


@pytest.mark.parametrize("has_tls", [False], ids=["http"])  # Buffering inside TLS is irrelevant here.
async def test_client_that_never_reads_does_not_block_server_shutdown(
    connect: Connect, server: HttpServer, database: ObservedDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    pause, is_full = Connection.pause_writing, asyncio.Event()

    def pause_writing(connection: Connection) -> None:
        pause(connection)
        is_full.set()

    monkeypatch.setattr(Connection, "pause_writing", pause_writing)
    await open_stalled_connection(connect, database, "application/x-ndjson")
    async with asyncio.timeout(30):
        await is_full.wait()
    async with asyncio.timeout(30):
        await server.close(drain_s=0)
    assert server.connection_count == 0


@pytest.mark.parametrize("settings", [HttpSettings(connections_max=2, linger_s_max=5)])
async def test_connection_over_the_limit_is_rejected_with_503(connect: Connect, server: HttpServer) -> None:
    first, second = await connect(), await connect()
    await wait_until(lambda: server.connection_count == 2)
    third = await connect()
    answer = await third.call("GET", "/v1/dbs")
    assert (answer.status, answer.code, answer["Connection"]) == (503, "over_budget", "close")
    assert "2 connections (http_connections_max)" in answer.json()["detail"]
    for wire in (first, second):
        assert (await wire.call("GET", "/livez")).status == 200
    await third.close()
    await wait_until(lambda: server.connection_count == 2)


@pytest.mark.parametrize("settings", [HttpSettings(connections_max=2)])
@pytest.mark.parametrize("path", ["/livez", "/readyz", "/metrics", "/v1/cluster"])
async def test_health_check_gets_through_however_many_connections_are_silent(
    connect: Connect, server: HttpServer, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    guests_max = 8
    monkeypatch.setattr(client_listener, "GUESTS_MAX", guests_max)
    silent = [await connect() for _ in range(2 + guests_max + 5)]
    answer = await (await connect()).call("GET", path)
    assert (answer.status, answer["Connection"]) == (200, "close")
    await wait_until(lambda: server.connection_count <= 2 + guests_max)
    assert (await silent[0].call("GET", "/v1/dbs")).status == 200


async def test_draining_server_completes_in_flight_requests_before_closing(
    shop: Api, connect: Connect, database: ObservedDatabase, server: HttpServer
) -> None:
    database.gate = asyncio.Event()
    busy, idle, port = await connect(), await connect(), server.port
    await busy.send(put())
    await wait_until(lambda: database.waiting_count == 1)
    closing = asyncio.create_task(server.close(drain_s=5))
    assert await idle.read_until_closed() == b""
    with pytest.raises(ConnectionError):
        await Wire.open(port)
    database.gate.set()
    answer = await busy.read_response()
    assert (answer.status, answer["Connection"]) == (201, "close")
    await busy.close()
    await closing


async def test_draining_server_serves_the_first_request_of_a_new_connection(
    connect: Connect, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.api.connection.HTTP_FIRST_REQUEST_S", TIMEOUT_S)
    used, new = await connect(), await connect()
    await used.call("GET", "/livez")
    await wait_until(lambda: server.connection_count == 2)
    closing = asyncio.create_task(server.close(drain_s=TIMEOUT_S))
    assert await used.read_until_closed() == b""
    answer = await new.call("GET", "/livez")
    assert (answer.status, answer["Connection"]) == (200, "close")
    await new.close()
    await closing


@pytest.mark.parametrize("has_tls", [False])
async def test_draining_server_serves_a_connection_still_in_the_accept_queue(server: HttpServer) -> None:
    # Nothing is awaited before the drain starts, so the connection is still in the kernel's accept queue.
    with socket.create_connection(("127.0.0.1", server.port), timeout=TIMEOUT_S) as queued:
        queued.sendall(request_bytes("GET", "/livez"))
        queued.shutdown(socket.SHUT_WR)
        await server.close(drain_s=TIMEOUT_S)
        assert queued.recv(1024).startswith(b"HTTP/1.1 200 ")


async def test_request_still_running_after_the_drain_timeout_is_aborted(
    shop: Api, connect: Connect, database: ObservedDatabase, server: HttpServer
) -> None:
    database.gate = asyncio.Event()
    busy = await connect()
    await busy.send(put())
    await wait_until(lambda: database.waiting_count == 1)
    await server.close(drain_s=0.01)
    try:
        assert await busy.read_until_closed() == b""
    except ConnectionResetError:
        return


async def test_start_on_a_port_in_use_raises_and_leaks_no_sockets(
    server: HttpServer, database: ObservedDatabase
) -> None:
    second = HttpServer(database, SMALL, Registry(), [].append)
    with pytest.raises(OSError, match="address"):
        await second.start("127.0.0.1", server.port)
    await second.close()
    assert second.sockets == ()


async def test_query_is_cancelled_when_its_connection_is_reset(
    shop: Api, connect: Connect, database: ObservedDatabase, server: HttpServer
) -> None:
    assert (await shop("PUT", f"{DOCS}/1", {})).status == 201
    database.gate = asyncio.Event()
    wire = await connect()
    await wire.send(request_bytes("GET", DOCS))
    await wait_until(lambda: database.waiting_count == 1)
    (query,) = server.dispatcher.waiting
    wire.abort()
    await wait_until(query.cancelled)
    await wait_until(lambda: not server.dispatcher.waiting)
