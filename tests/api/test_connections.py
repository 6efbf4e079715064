"""The HTTP wire protocol: malformed requests, fragmented bodies and pipelining."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

import pytest

from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from raftdoc.limits import HTTP_HEADER_BYTES_MAX, HTTP_PIPELINE_MAX, OPTIONS_BYTES_MAX
from tests.support.descriptors import few_descriptors_left
from tests.support.long import long_case

from .conftest import SMALL, Api
from .observed import ObservedDatabase
from .requests import DOCS, HOST, JSON, Connect, put, wait_until
from .wire import Wire, request_bytes

LIMIT = SMALL.document_bytes_max


@pytest.fixture(params=[pytest.param(False, id="http"), long_case(True, id="https")])
def has_tls(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


# Malformed ----------------------------------------------------------------------------------------


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize(
    "bad",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"nonsense\r\n\r\n",
        b"FOO /livez HTTP/1.1\r\nHost: t\r\n\r\n",
        b"GET /livez HTTP/1.1\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: t\r\nHost: u\r\n\r\n",
        b"GET /livez HTTP/3.7\r\nHost: t\r\n\r\n",
        b"GET /li vez HTTP/1.1\r\nHost: t\r\n\r\n",
        b"GET /v1/dbs/\xc3\xa9 HTTP/1.1\r\nHost: t\r\n\r\n",
        b"GET livez HTTP/1.1\r\nHost: t\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: t\r\nBad Header: 1\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: t\r\nX: a\r\n folded\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: t\r\nX: a\x00b\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: t\r\n" + b"X: 1\r\n" * 200 + b"\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nContent-Length: x\r\n\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nContent-Length: -1\r\n\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nContent-Length: 99999999999999999999\r\n\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"PUT /v1/dbs/a HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked, gzip\r\n\r\n",
    ],
)
async def test_malformed_http_returns_400_and_closes_the_connection(wire: Wire, connect: Connect, bad: bytes) -> None:
    await wire.send(bad)
    answer = await wire.read_response()
    assert (answer.status, answer.code, answer["Connection"]) == (400, "malformed_http", "close")
    assert answer.json()["outcome"] == "not_applied"
    assert await wire.read_until_closed() == b""
    assert (await (await connect()).call("GET", "/livez")).status == 200


@pytest.mark.parametrize(
    ("bad", "refusal"),
    [
        (b"GET /" + b"a" * 9000, (414, "target_too_long", 8192)),
        (b"GET /livez?a=" + b"/" * 9000 + b" HTTP/1.1\r\nHost: t\r\n\r\n", (414, "target_too_long", 8192)),
        (b"GET /livez HTTP/1.1\r\nHost: t\r\nX: " + b"a" * 9000, (431, "headers_too_large", 8190)),
        (b"GET /livez HTTP/1.1\r\nHost: t\r\nX: /" + b"a" * 9000, (431, "headers_too_large", 8190)),
        (b"GET /livez HTTP/1.1\r\nHost: t\r\n" + b"a" * 9000, (431, "headers_too_large", 8190)),
    ],
)
async def test_oversized_target_returns_414_and_oversized_header_431(
    wire: Wire, bad: bytes, refusal: tuple[int, str, int]
) -> None:
    await wire.send(bad)
    answer = await wire.read_response()
    assert (answer.status, answer.code, answer.json()["limit"]) == refusal


async def test_repeated_single_value_header_is_rejected(wire: Wire) -> None:
    await wire.send(f"GET {DOCS} {HOST}Raftdoc-Timeout: 1s\r\nraftdoc-timeout: 2s\r\n\r\n".encode())
    assert (await wire.read_response()).code == "invalid_request"
    await wire.send(f"PUT {DOCS}/1 {HOST}{JSON}{JSON.lower()}Content-Length: 2\r\n\r\n{{}}".encode())
    assert (await wire.read_response()).code in ("invalid_request", "malformed_http")


async def test_list_header_may_be_split_across_several_lines(shop: Api, wire: Wire) -> None:
    tag = (await shop("PUT", f"{DOCS}/1", {}))["ETag"]
    await wire.send(f'GET {DOCS}/1 {HOST}If-None-Match: "x"\r\nIf-None-Match: {tag}\r\n\r\n'.encode())
    assert (await wire.read_response()).status == 304
    await wire.send(f"GET {DOCS} {HOST}ACCEPT: text/csv\r\naccept: application/x-ndjson\r\n\r\n".encode())
    assert (await wire.read_response())["Content-Type"] == "application/x-ndjson"


async def test_absolute_target_is_accepted_and_fragment_is_rejected(wire: Wire) -> None:
    await wire.send(b"GET http://other.example/livez HTTP/1.1\r\nHost: t\r\n\r\n")
    assert (await wire.read_response()).status == 200
    await wire.send(b"GET /livez#x HTTP/1.1\r\nHost: t\r\n\r\n")
    assert (await wire.read_response()).code == "invalid_request"


async def test_connect_and_upgrade_requests_do_not_switch_protocols(connect: Connect) -> None:
    tunnel = await connect()
    await tunnel.send(b"CONNECT other.example:80 HTTP/1.1\r\nHost: t\r\n\r\nGET /livez HTTP/1.1\r\nHost: t\r\n\r\n")
    answer = await tunnel.read_response()
    assert (answer.status, answer["Connection"]) == (404, "close")
    assert await tunnel.read_until_closed() == b""
    upgrade = await connect()
    await upgrade.send(f"GET /livez {HOST}Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n\x81\x00".encode())
    assert (await upgrade.read_response()).status == 200
    assert await upgrade.read_until_closed() == b""


# Bodies -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 3, 1000])
async def test_fragmented_request_is_reassembled(shop: Api, wire: Wire, size: int) -> None:
    request = put(b'{"n":1}', fields="X-Request-Id: pieces\r\n")
    for start in range(0, len(request), size):
        await wire.send(request[start : start + size])
        await asyncio.sleep(0)
    answer = await wire.read_response()
    assert (answer.status, answer["X-Request-Id"]) == (201, "pieces")


async def test_chunked_request_body_is_accepted(shop: Api, wire: Wire) -> None:
    await wire.send(f"PUT {DOCS}/1 {HOST}{JSON}Transfer-Encoding: chunked\r\n\r\n".encode())
    await wire.send(b'3\r\n{"n\r\n4;x=y\r\n":1}\r\n0\r\nTrailer: x\r\n\r\n')
    assert (await wire.read_response()).status == 201
    assert (await shop("GET", f"{DOCS}/1")).json() == {"_id": "1", "n": 1}


async def test_invalid_chunk_returns_400_and_writes_nothing(shop: Api, wire: Wire) -> None:
    await wire.send(f"PUT {DOCS}/1 {HOST}{JSON}Transfer-Encoding: chunked\r\n\r\n".encode())
    await wire.send(b'3\r\n{"n\r\nzz\r\n')
    answer = await wire.read_response()
    assert (answer.status, answer.code, answer["Connection"]) == (400, "malformed_http", "close")
    assert (await shop("GET", f"{DOCS}/1")).status == 404


async def test_content_length_over_the_limit_is_rejected_before_the_body_is_sent(shop: Api, wire: Wire) -> None:
    await wire.send(f"PUT {DOCS}/1 {HOST}{JSON}Content-Length: {4 * LIMIT}\r\n\r\n".encode())
    answer = await wire.read_response()
    assert (answer.status, answer.json()["limit"], answer["Connection"]) == (413, LIMIT, "close")


@pytest.mark.parametrize(("path", "limit"), [(f"{DOCS}/1", LIMIT), ("/v1/dbs/new", OPTIONS_BYTES_MAX)])
async def test_client_receives_413_for_a_chunked_body_over_the_limit(
    shop: Api, wire: Wire, path: str, limit: int
) -> None:
    await wire.send(f"PUT {path} {HOST}{JSON}Transfer-Encoding: chunked\r\n\r\n".encode())
    piece = b"x" * 8192
    for _ in range(64):
        await wire.send(b"%x\r\n%b\r\n" % (len(piece), piece))
    answer = await wire.read_response()
    assert (answer.status, answer.json()["limit"], answer["Connection"]) == (413, limit, "close")
    assert await wire.read_until_closed() == b""


async def test_expect_100_continue_gets_an_interim_100_response(shop: Api, wire: Wire) -> None:
    head, body = put(b'{"n":1}', fields="Expect: 100-continue\r\n").split(b"\r\n\r\n")
    await wire.send(head + b"\r\n\r\n")
    assert (await wire.read_response()).status == 100
    await wire.send(body)
    assert (await wire.read_response()).status == 201


async def test_invalid_request_with_expect_header_is_rejected_without_100_continue(shop: Api, connect: Connect) -> None:
    for request, status in (
        (f"PUT {DOCS}/1 {HOST}{JSON}Expect: 100-continue\r\nContent-Length: {4 * LIMIT}\r\n\r\n", 413),
        (f"PUT /nowhere {HOST}{JSON}Expect: 100-continue\r\nContent-Length: 2\r\n\r\n", 404),
        (f"PUT {DOCS}/1 {HOST}Content-Type: text/csv\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n", 415),
        (f"PUT {DOCS}/1 {HOST}{JSON}Expect: miracles\r\nContent-Length: 2\r\n\r\n", 417),
    ):
        wire = await connect()
        await wire.send(request.encode())
        answer = await wire.read_response()
        assert (answer.status, answer["Connection"]) == (status, "close")


async def test_100_continue_is_omitted_if_the_body_has_already_arrived(shop: Api, wire: Wire) -> None:
    await wire.send(put(fields="Expect: 100-continue\r\n"))
    assert (await wire.read_response()).status == 201


@pytest.mark.parametrize("pieces", [[b'{"n":1}'], [b'{"n"', b":1}"]])
async def test_body_may_arrive_after_its_head(shop: Api, wire: Wire, pieces: list[bytes]) -> None:
    await wire.send(put(b'{"n":1}').removesuffix(b'{"n":1}'))
    for piece in pieces:
        # A round trip on another connection lets the server read what was sent so far.
        assert (await shop("GET", f"{DOCS}/1")).status == 404
        await wire.send(piece)
    assert (await wire.read_response()).status == 201
    assert (await shop("GET", f"{DOCS}/1")).json() == {"_id": "1", "n": 1}


@pytest.mark.parametrize("start", ["", "{"])
async def test_incomplete_body_times_out_with_504_and_is_not_applied(
    shop: Api, wire: Wire, database: ObservedDatabase, start: str
) -> None:
    written = len(database.requests)
    await wire.send(f"PUT {DOCS}/1 {HOST}{JSON}Raftdoc-Timeout: 20ms\r\nContent-Length: 10\r\n\r\n{start}".encode())
    answer = await wire.read_response()
    assert (answer.status, answer.code, answer.json()["outcome"]) == (504, "deadline_exceeded", "not_applied")
    assert len(database.requests) == written


async def test_connection_stays_open_after_a_request_with_a_body_is_rejected(shop: Api, wire: Wire) -> None:
    head, body = put(b'{"n":1}', path="/nowhere").split(b"\r\n\r\n")
    await wire.send(head + b"\r\n\r\n")
    await asyncio.sleep(0)
    await wire.send(body)
    answer = await wire.read_response()
    assert (answer.status, "Connection" in answer) == (404, False)
    assert (await wire.call("GET", "/livez")).status == 200


# Pipelines ----------------------------------------------------------------------------------------


async def test_pipelined_requests_get_responses_in_order(shop: Api, wire: Wire, database: ObservedDatabase) -> None:
    database.is_slow = True
    sent = b"".join(
        put(b"{}", path=f"{DOCS}/{n}", fields=f"X-Request-Id: p{n}\r\n")
        + request_bytes("GET", f"{DOCS}/{n}", X_Request_Id=f"g{n}")
        + request_bytes("GET", "/livez", X_Request_Id=f"l{n}")
        for n in range(100)
    )
    await wire.send(sent)
    answers = [await wire.read_response() for _ in range(300)]
    assert [a["X-Request-Id"] for a in answers] == [f"{kind}{n}" for n in range(100) for kind in "pgl"]
    assert {answer.status for answer in answers} == {200, 201}


async def test_header_size_limit_applies_to_all_lines_of_a_list_header_combined(wire: Wire) -> None:
    lines = f"Accept: {'*/*,' * 1000}\r\n"
    await wire.send(f"GET {DOCS}/1 {HOST}{lines}\r\n".encode())
    assert (await wire.read_response()).code != "headers_too_large"
    await wire.send(f"GET {DOCS}/1 {HOST}{lines * 3}\r\n".encode())
    answer = await wire.read_response()
    assert (answer.status, answer.code, answer.json()["limit"]) == (431, "headers_too_large", HTTP_HEADER_BYTES_MAX)


@pytest.mark.parametrize("tail", ["x", "; charset", ";;", " x", '; charset="utf-8'])
async def test_long_invalid_content_type_returns_415(shop: Api, tail: str) -> None:
    answer = await shop("PUT", f"{DOCS}/1", b"{}", Content_Type="a" + " " * 8000 + tail)
    assert (answer.status, answer.code) == (415, "unsupported_media_type")


async def test_every_request_of_a_long_pipeline_gets_a_response(wire: Wire) -> None:
    count = 5000
    sending = asyncio.create_task(wire.send(request_bytes("GET", "/livez") * count))
    for _ in range(count):
        assert (await wire.read_response()).status == 200
    await sending


class RecordingTransport(asyncio.Transport):
    """Transport that records what a connection writes. The test delivers incoming data itself."""

    def __init__(self) -> None:
        super().__init__()
        self.data = b""
        self.is_ended = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.data += data

    def is_closing(self) -> bool:
        return self.is_ended

    def is_reading(self) -> bool:
        return True

    def pause_reading(self) -> None:
        """Do nothing: the test controls how much data is delivered."""

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        self.is_ended = True

    def names(self) -> list[bytes]:
        """Return the request ids of the responses written so far."""
        return re.findall(rb"X-Request-Id: (\w+)", self.data)


def begin_pipeline(server: HttpServer) -> tuple[Connection, RecordingTransport, list[bytes]]:
    """Pipeline enough requests that the connection yields to the event loop before serving them all.

    Return the connection, its transport and the request ids.
    """
    connection, transport = Connection(server, asyncio.get_running_loop()), RecordingTransport()
    connection.connection_made(transport)
    names = [f"r{n}".encode() for n in range(HTTP_PIPELINE_MAX + 5)]
    connection.data_received(b"".join([request_bytes("GET", "/livez", X_Request_Id=name.decode()) for name in names]))
    assert len(transport.names()) < len(names)
    return connection, transport, names


async def test_new_request_does_not_overtake_a_pipeline_that_has_yielded(server: HttpServer) -> None:
    connection, transport, names = begin_pipeline(server)
    connection.data_received(request_bytes("GET", "/livez", X_Request_Id="last"))
    await wait_until(lambda: len(transport.names()) > len(names))
    connection.connection_lost(None)
    assert transport.names() == [*names, b"last"]


async def test_pipeline_is_completed_after_the_client_half_closes(server: HttpServer) -> None:
    connection, transport, names = begin_pipeline(server)
    assert connection.eof_received(), "the transport would close"
    await wait_until(lambda: transport.is_ended)
    connection.connection_lost(None)
    assert transport.names() == names


async def test_request_before_malformed_data_gets_its_response_first(
    shop: Api, wire: Wire, database: ObservedDatabase
) -> None:
    database.gate = asyncio.Event()
    await wire.send(put())
    await wait_until(lambda: database.waiting_count == 1)
    await wire.send(b"garbage\r\n\r\n")
    await asyncio.sleep(0)
    database.gate.set()
    assert (await wire.read_response()).status == 201
    assert (await wire.read_response()).code == "malformed_http"
    assert await wire.read_until_closed() == b""


@pytest.mark.parametrize("has_tls", [False, True], ids=["http", "https"])
async def test_pipeline_is_paused_while_the_client_does_not_read(
    shop: Api, connect: Connect, database: ObservedDatabase
) -> None:
    await shop("PUT", f"{DOCS}/1", {"a": "x" * 60_000})
    slow, other = await connect(), await connect()
    count = 400
    served = len(database.requests)
    sending = asyncio.create_task(slow.send(request_bytes("GET", f"{DOCS}/1") * count))
    for _ in range(50):
        assert (await other.call("GET", "/livez")).status == 200
    assert len(database.requests) - served < count
    for _ in range(count):
        assert len((await slow.read_response()).body) > 60_000
    await sending


# Descriptors --------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_tls", [False, True], ids=["http", "https"])
async def test_low_on_file_descriptors_drops_new_connections_but_serves_open_ones(wire: Wire, connect: Connect) -> None:
    assert (await wire.call("GET", "/livez")).status == 200
    with few_descriptors_left():
        # With TLS, the connection is already closed during the handshake.
        with suppress(ConnectionError):
            assert await (await connect()).read_until_closed() == b""
        assert (await wire.call("GET", "/livez")).status == 200
    assert (await (await connect()).call("GET", "/livez")).status == 200
