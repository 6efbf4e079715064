"""A node without a replica of a database forwards its requests, at most one hop, and relays the response."""

from __future__ import annotations

import asyncio
import gzip
import re
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import closing

import pytest
import pytest_asyncio

from raftdoc.api import legacy
from raftdoc.api.server import HttpServer
from raftdoc.errors import NotHosted, OutcomeKind
from raftdoc.ids import GroupId, NodeId
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.certificates import Certificates
from tests.database.world import InProcessCluster
from tests.long import long_case

from .conftest import SMALL, Api
from .observed import ObservedDatabase
from .requests import Connect
from .wire import TIMEOUT_S, Wire, request_bytes

DOCS = "/v1/dbs/shop/collections/orders/docs"
NDJSON = "application/x-ndjson"


@pytest.fixture(params=["http", long_case("https")])
def scheme(request: pytest.FixtureRequest) -> str:
    """The URL scheme of the other node."""
    return str(request.param)


@pytest.fixture
def nodes_tls(certificates: Certificates) -> ssl.SSLContext:
    return certificates.client_tls()


@pytest_asyncio.fixture
async def other(scheme: str, certificates: Certificates) -> AsyncIterator[HttpServer]:
    """A second node, to which requests for the database `shop` are forwarded."""
    tls = ClientTls(certificates.server_tls() if scheme == "https" else None)
    async with InProcessCluster(1) as world:
        server = HttpServer(world.database("n1"), SMALL, Registry(), lambda _: None, tls)
        await server.start("127.0.0.1", 0)
        yield server
        await server.close(drain_s=5)


Urls = dict[str, tuple[str, ...]]


@pytest.fixture(autouse=True)
def urls(database: ObservedDatabase) -> Urls:
    """The URLs of the nodes that host each database.

    The first node does not see these URLs while an injected failure is pending.
    """
    urls: Urls = {}
    database.forwarding_urls = lambda name: () if database.failures else urls.get(name, ())
    return urls


@pytest_asyncio.fixture
async def moved(api: Api, urls: Urls, other: HttpServer, scheme: str) -> AsyncIterator[Api]:
    """A client of the first node, which forwards `shop` to the other node.

    The database `other` has only a dead URL, and `second` has a dead URL followed by the live one.
    """
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        gone = f"http://127.0.0.1:{nobody.getsockname()[1]}"
        url = f"{scheme}://127.0.0.1:{other.port}"
        urls["shop"] = (url,)
        urls["other"] = (gone,)
        urls["second"] = (gone, url)
        yield api


@pytest_asyncio.fixture
async def filled(moved: Api, other: HttpServer, scheme: str, nodes_tls: ssl.SSLContext) -> Api:
    wire = await Wire.open(other.port, nodes_tls if scheme == "https" else None)
    for name in ("shop", "second"):
        assert (await wire.call("PUT", f"/v1/dbs/{name}", b"{}", Content_Type="application/json")).status == 201
    await wire.close()
    return moved


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_document_reads_and_writes_are_forwarded_to_the_hosting_node(
    filled: Api, database: ObservedDatabase
) -> None:
    made = await filled("PUT", f"{DOCS}/a%2Fb", {"n": 1}, If_None_Match="*")
    assert (made.status, made["Location"]) == (201, f"{DOCS}/a%2Fb")
    found = await filled("GET", f"{DOCS}/a%2Fb")
    assert (found.status, found.json(), found["ETag"]) == (200, {"_id": "a/b", "n": 1}, made["ETag"])
    assert "Raftdoc-Index" in found
    assert (await filled("HEAD", f"{DOCS}/a%2Fb"))["Content-Length"] == found["Content-Length"]
    assert (await filled("GET", f"{DOCS}/a%2Fb", If_None_Match=found["ETag"])).status == 304
    assert (await filled("PUT", f"{DOCS}/a%2Fb", {}, If_None_Match="*")).code == "precondition_failed"
    assert (await filled("DELETE", f"{DOCS}/a%2Fb")).status == 204
    assert (await filled("GET", f"{DOCS}/a%2Fb")).code == "document_not_found"
    assert database.requests == []


async def test_request_with_an_absolute_target_is_forwarded(filled: Api, wire: Wire) -> None:
    assert (await filled("PUT", f"{DOCS}/1?id_type=json", {"n": 1})).status == 201
    found = await wire.call("GET", f"http://other.example{DOCS}/1?id_type=json")
    assert found.json() == {"_id": 1, "n": 1}


async def test_bulk_insert_and_streamed_listing_are_forwarded(filled: Api) -> None:
    body = b"".join(b'{"_id":"d%03d"}\n' % number for number in range(500))
    made = await filled("POST", DOCS, body, Content_Type=NDJSON)
    assert (made.status, len(made.body.splitlines())) == (200, 500)
    listed = await filled("GET", f"{DOCS}?limit=1000", Accept=NDJSON)
    assert b'"$end":{"count":500,"cursor":null' in listed.body.splitlines()[-1]


async def test_idempotency_key_works_through_forwarding(filled: Api) -> None:
    first = await filled("PUT", f"{DOCS}/1", {"n": 1}, Idempotency_Key="k")
    second = await filled("PUT", f"{DOCS}/1", {"n": 1}, Idempotency_Key="k")
    assert (first.status, second.status, second["Idempotency-Replayed"]) == (201, 201, "true")
    assert (await filled("PUT", f"{DOCS}/1", {"n": 2}, Idempotency_Key="k")).code == "key_reused"


@pytest.mark.parametrize("query", ["?", "?id_type=json"])
async def test_request_target_is_forwarded_unchanged(dying: DyingNode, wire: Wire, query: str) -> None:
    """The target is part of an idempotent request's fingerprint, and a retry may go directly to the other node."""
    await wire.call("DELETE", f"{DOCS}/1{query}")
    assert dying.last_head.split()[1].decode() == f"{DOCS}/1{query}"


async def test_utf_8_header_is_forwarded_unchanged(dying: DyingNode, wire: Wire) -> None:
    await wire.call("DELETE", f"{DOCS}/1", Cookie="name=Zoë")
    assert "name=Zoë\r\n".encode() in dying.last_head


async def test_forwarding_does_not_drop_a_non_ascii_byte_from_if_match(filled: Api, wire: Wire) -> None:
    tag = (await filled("PUT", f"{DOCS}/1", {}))["ETag"]
    await wire.send(request_bytes("DELETE", f"{DOCS}/1", If_Match=f'{tag[:-1]}@"').replace(b"@", b"\xe9"))
    assert (await wire.read_response()).status == 412


async def test_forwarding_skips_an_unreachable_node(filled: Api) -> None:
    assert (await filled("PUT", "/v1/dbs/second/collections/c/docs/1", {})).status == 201


async def test_request_is_forwarded_if_the_database_moves_while_it_runs(
    filled: Api, database: ObservedDatabase
) -> None:
    database.failures = [NotHosted(GroupId(1), (NodeId("n2"),))]
    assert (await filled("PUT", f"{DOCS}/1", {"n": 1})).status == 201
    database.failures = [NotHosted(GroupId(1), (NodeId("n2"),))]
    assert (await filled("GET", f"{DOCS}/1")).json() == {"_id": "1", "n": 1}
    assert database.requests == []


@pytest.mark.parametrize("outcome", ["unknown", "applied"])
async def test_request_that_may_have_written_is_not_forwarded_after_a_move(
    filled: Api, database: ObservedDatabase, outcome: OutcomeKind
) -> None:
    """Otherwise a multi-document update would change its first documents twice."""
    error = NotHosted(GroupId(1), (NodeId("n2"),))
    error.outcome = outcome
    database.failures = [error]
    answer = await filled("PUT", f"{DOCS}/1", {"n": 1})
    assert (answer.status, answer.json().get("outcome")) == (503, outcome)


async def test_forwarding_returns_503_if_no_node_is_reachable(filled: Api) -> None:
    answer = await filled("GET", "/v1/dbs/other/collections")
    assert (answer.status, answer.code, answer.json()["outcome"]) == (503, "no_leader", "not_applied")


async def test_forwarded_request_is_not_forwarded_again(filled: Api) -> None:
    answer = await filled("GET", f"{DOCS}/1", Raftdoc_Forwarded="n9")
    assert answer.code == "database_not_found"


@pytest.mark.parametrize("body", [b"{", b'{"_id":"2"}'])
async def test_error_response_of_the_other_node_is_relayed(filled: Api, body: bytes) -> None:
    answer = await filled("PUT", f"{DOCS}/1", body, Content_Type="application/json")
    assert (answer.status, answer["Content-Type"]) == (400, "application/problem+json")


class DyingNode:
    """A fake node that responds to its first request and dies on the second."""

    def __init__(self) -> None:
        self.requests: list[bytes] = []
        self.last_head = self.last_body = b""
        self._server: asyncio.Server | None = None

    async def start(self) -> str:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert self._server is not None
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"content-length: (\d+)", head.lower())
            self.last_head, self.last_body = head, await reader.readexactly(int(length[1]) if length else 0)
            self.requests.append(head.split()[0])
            if len(self.requests) > 1:
                self._server.close()
                writer.close()
                return
            writer.write(b'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 11\r\n\r\n{"_id":"1"}')


@pytest_asyncio.fixture
async def dying(urls: Urls, filled: Api, other: HttpServer, scheme: str) -> DyingNode:
    """A dying node that the first node tries for `shop` before the other node, over a pooled connection."""
    node = DyingNode()
    urls["shop"] = (await node.start(), f"{scheme}://127.0.0.1:{other.port}")
    assert (await filled("GET", f"{DOCS}/1")).json() == {"_id": "1"}
    return node


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_write_whose_response_is_lost_is_not_retried_and_has_an_unknown_outcome(
    filled: Api, dying: DyingNode, method: str
) -> None:
    answer = await filled(method, f"{DOCS}/1", {"n": 1} if method == "PUT" else None)
    assert (answer.status, answer.code, answer.json()["outcome"]) == (503, "outcome_unknown", "unknown")
    assert dying.requests == [b"GET", method.encode()]


async def test_read_whose_response_is_lost_is_retried_on_the_next_node(filled: Api, dying: DyingNode) -> None:
    assert (await filled("GET", f"{DOCS}/1")).code == "collection_not_found"
    assert dying.requests == [b"GET", b"GET"]


async def test_forwarded_request_is_decompressed_and_has_no_encoding_headers(
    dying: DyingNode, connect: Connect
) -> None:
    fields = {"Content_Type": "application/json", "Content_Encoding": "gzip", "Accept_Encoding": "gzip"}
    await (await connect()).call("PUT", f"{DOCS}/1", gzip.compress(b'{"n":1}'), **fields)
    assert dying.last_body == b'{"n":1}'
    assert b"-encoding:" not in dying.last_head.lower()


@pytest.mark.parametrize(
    ("stage", "code"),
    [({"$merge": "sums"}, "outcome_unknown"), ({"$out": "sums"}, "outcome_unknown"), ({"$limit": 1}, None)],
)
async def test_pipeline_whose_response_is_lost_is_retried_only_if_it_is_read_only(
    filled: Api, dying: DyingNode, stage: dict[str, object], code: str | None
) -> None:
    answer = await filled("POST", "/v1/dbs/shop/collections/orders/aggregate", {"pipeline": [stage]})
    assert answer.code == (code or "collection_not_found")


async def test_corrupt_body_of_a_forwarded_request_returns_400(filled: Api) -> None:
    """If this were reported as a broken connection, the client would retry forever."""
    cut_short = gzip.compress(b'{"_id":"1"}\n')[:-6]
    answer = await filled("POST", DOCS, cut_short, Content_Type=NDJSON, Content_Encoding="gzip")
    assert (answer.status, answer.code, answer.json()["outcome"]) == (400, "invalid_request", "not_applied")
    assert (await filled("GET", f"{DOCS}/1")).code == "collection_not_found"


async def test_deadline_is_enforced_when_the_other_node_stops_reading_the_body(
    urls: Urls, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(legacy, "GRACE_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        urls["shop"] = (f"http://127.0.0.1:{hanging.getsockname()[1]}",)
        request = request_bytes("POST", DOCS, b"\n" * (16 << 20), Content_Type=NDJSON, Raftdoc_Timeout="100ms")
        sending = asyncio.ensure_future(wire.send(request))
        answer = await wire.read_response()
        await sending
    assert (answer.status, answer.code) == (504, "deadline_exceeded")


BEGUN = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{}\n\r\n"
ConnectionQueue = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]


@pytest_asyncio.fixture
async def connections(urls: Urls) -> AsyncIterator[ConnectionQueue]:
    """A queue of the connections to a fake node for `shop` that sends only the first line of each response."""
    accepted = ConnectionQueue()

    async def begin(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(BEGUN)
        accepted.put_nowait((reader, writer))

    async with await asyncio.start_server(begin, "127.0.0.1", 0) as node:
        urls["shop"] = (f"http://127.0.0.1:{node.sockets[0].getsockname()[1]}",)
        yield accepted


async def test_truncated_upstream_stream_is_truncated_and_logged_without_a_traceback(
    connections: ConnectionQueue, wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    await wire.send(request_bytes("GET", DOCS, Accept=NDJSON))
    await wire.read_until(b"{}\n\r\n")
    _, writer = await connections.get()
    writer.close()
    assert await wire.read_until_closed() == b""
    assert "answer broke off" in caplog.text
    assert "Traceback" not in caplog.text


async def test_head_of_a_listing_closes_the_connection_to_the_other_node(
    connections: ConnectionQueue, wire: Wire
) -> None:
    assert (await wire.call("HEAD", DOCS, Accept=NDJSON, Raftdoc_Timeout="600s")).status == 200
    reader, writer = await connections.get()
    with closing(writer):
        assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""


async def advance_loop_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Advance the event loop's clock, and run the timers that become due."""
    loop = asyncio.get_running_loop()
    time, passed = loop.time, asyncio.Event()
    loop.call_later(seconds, passed.set)
    monkeypatch.setattr(loop, "time", lambda: time() + seconds)
    await passed.wait()


@pytest.mark.patches_clock
async def test_pooled_connection_does_not_inherit_the_timeout_of_a_long_response(
    connections: ConnectionQueue, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    await wire.send(request_bytes("GET", DOCS, Accept=NDJSON, Raftdoc_Timeout="5s"))
    reader, writer = await connections.get()
    with closing(writer):
        # With this number of chunks, aiohttp pauses just before the end.
        writer.write(b"1\r\n\n\r\n" * 16_400 + b"0\r\n\r\n")
        assert (await wire.read_response()).status == 200
        await advance_loop_clock(monkeypatch, 7)
        await wire.send(request_bytes("DELETE", f"{DOCS}/1"))
        await reader.read(1)
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        assert (await wire.read_response()).status == 204


@pytest.mark.patches_clock
async def test_forwarded_stream_is_aborted_when_the_other_node_stalls(
    connections: ConnectionQueue, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    await wire.send(request_bytes("GET", DOCS, Accept=NDJSON, Raftdoc_Timeout="30s"))
    await wire.read_until(b"{}\n\r\n")
    _, writer = await connections.get()
    with closing(writer):
        await advance_loop_clock(monkeypatch, 32)
        assert await wire.read_until_closed() == b""
