"""The HTTP request parser is independent of read boundaries, and agrees with aiohttp's parser."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator

import pytest
from aiohttp.http import HttpRequestParser
from aiohttp.http_exceptions import HttpProcessingError

from raftdoc.errors import HeadersTooLarge, MalformedHttp, RaftdocError
from raftdoc.http.bodies import BodyBuffer
from raftdoc.http.requests import BODY_BUFFER_BYTES_MAX, RequestHead, RequestParser
from raftdoc.limits import (
    CURSOR_BYTES_MAX,
    HTTP_HEADER_BYTES_MAX,
    HTTP_HEADER_KEPT_BYTES_MAX,
    HTTP_TOKEN_HEADER_BYTES_MAX,
)

PUT = b"PUT /a HTTP/1.1\r\nHost: t\r\nContent-Length: 2\r\n\r\n{}"
CHUNKS = b"PUT /a HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n1\r\nd\r\n0\r\nA: b\r\n\r\n"
GET = b"GET /b?c=d HTTP/1.1\r\nhost:t \r\nX: 1\r\nX: 2\r\n\r\n"
Whole = tuple[str, str, dict[bytes, bytes], bytes]


class FakeConnection:
    """A fake connection that records whether reading is paused."""

    def __init__(self) -> None:
        self.is_read = True
        self.connected = True

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self, resume_parser: bool = True) -> None:
        self.is_read = True

    def create_future(self) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()


def parse_pieces(*pieces: bytes) -> tuple[RequestParser, list[tuple[RequestHead, BodyBuffer]]]:
    parser = RequestParser(FakeConnection())
    return parser, [request for piece in pieces for request in parser.feed(piece)]


def complete_request(request: RequestHead, body: BodyBuffer) -> Whole:
    assert body.is_whole
    return request.method, request.target, request.header.fields, body.take_buffered()


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
def test_parsed_requests_do_not_depend_on_read_boundaries(size: int) -> None:
    stream = PUT + b"\r\n" + CHUNKS + GET + GET + PUT
    parser, found = parse_pieces(*(stream[at : at + size] for at in range(0, len(stream), size)))
    put: Whole = ("PUT", "/a", {b"host": b"t", b"content-length": b"2"}, b"{}")
    get: Whole = ("GET", "/b?c=d", {b"host": b"t", b"x": b"1, 2"}, b"")
    chunked: Whole = ("PUT", "/a", {b"host": b"t", b"transfer-encoding": b"chunked"}, b"abcd")
    assert [complete_request(*request) for request in found] == [put, chunked, get, get, put]
    assert (parser.is_over, parser.fault) == (False, None)


def test_consecutive_identical_header_blocks_are_parsed_once() -> None:
    _, found = parse_pieces(PUT, PUT.replace(b"/a", b"/other"), GET, PUT)
    first, second, _, last = [request.header for request, _ in found]
    assert second is first
    assert last is not first


@pytest.mark.parametrize(
    "length", [b"3", b"03", b"0", b"", b"+3", b"3 ", b"3, 3", b"9" * 19, b"3\r\nContent-Length: 3"]
)
def test_header_with_another_length_is_parsed_as_if_it_came_first(length: bytes) -> None:
    put = PUT.replace(b"Host", b"X-Content-Length: 2\r\nHost")
    resized = put.replace(b"2\r\n\r\n{}", length + b"\r\n\r\n123")
    (cached, (first, *later)), (fresh, alone) = parse_pieces(put, resized), parse_pieces(resized)
    assert [head.header for head, _ in later] == [head.header for head, _ in alone]
    assert (type(cached.fault), cached.is_over) == (type(fresh.fault), fresh.is_over)
    if length == b"3":
        assert later[0][0].template is first[0].header
        assert later[0][1].take_buffered() == b"123"


def test_long_header_block_is_not_cached() -> None:
    long = GET.replace(b"X: 1", b"X: " + b"1" * HTTP_HEADER_KEPT_BYTES_MAX)
    _, ((first, _), (second, _)) = parse_pieces(long, long)
    assert first.header is not second.header
    assert first.header == second.header


def test_chunked_http_1_0_request_ends_the_connection() -> None:
    old = CHUNKS.replace(b"HTTP/1.1\r\n", b"HTTP/1.0\r\nConnection: keep-alive\r\n")
    parser, found = parse_pieces(old + GET)
    assert ([head.is_last for head, _ in found], parser.is_over) == ([True], True)


@pytest.mark.parametrize("option", [b"Connection: close\r\n", b"Connection: Upgrade\r\nUpgrade: websocket\r\n"])
def test_nothing_is_parsed_after_a_close_or_websocket_upgrade_request(option: bytes) -> None:
    parser, found = parse_pieces(GET.replace(b"X: 1\r\n", option) + GET)
    assert [request.is_last for request, _ in found] == [True]
    assert (parser.is_over, parser.fault) == (True, None)


def test_h2c_upgrade_offer_is_ignored() -> None:
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nContent-Length"
    _, found = parse_pieces(PUT.replace(b"Content-Length", upgrade) + GET)
    assert [body.take_buffered() for _, body in found] == [b"{}", b""]


@pytest.mark.parametrize(
    "bad",
    [
        b"\x16\x03\x01",
        b"nonsense\r\n",
        b"GET /a\x00",
        b"GET a HTTP/1.1\r\nHost: t\r\n\r\n",
        b"GET / HTTP/1.1\nHost: t\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost : t\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: t\r\n: x\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: t\rX: y\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: t\r\n" + b"X: 1\r\n" * 130,
        b"GET / HTTP/1.1\r\nHost\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: t\r\nContent-Length: +2\r\n\r\n{}",
        b"PUT / HTTP/1.1\r\nHost: t\r\nContent-Length: 2, 2\r\n\r\n{}",
        b"PUT / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked, chunked\r\n\r\n0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding:\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: ,\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: t\r\nContent-Length: 2\r\nTransfer-Encoding:\r\n\r\n{}",
        b"PUT / HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: gzip\r\n\r\n0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: t\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ],
)
def test_malformed_request_head_is_rejected_immediately(bad: bytes) -> None:
    parser, found = parse_pieces(GET + bad)
    assert len(found) == 1
    assert (parser.is_over, type(parser.fault)) == (True, MalformedHttp)
    assert parser.feed(GET) == []


@pytest.mark.parametrize(
    ("rest", "kind"),
    [
        (b"zz", MalformedHttp),
        (b"1\r\nab", MalformedHttp),
        (b"1\nab", MalformedHttp),
        (b"0\r\nno field\r\n", MalformedHttp),
        (b"1;" + b"x" * 9000, HeadersTooLarge),
    ],
)
def test_malformed_chunked_body_reports_the_error_on_its_request(rest: bytes, kind: type[RaftdocError]) -> None:
    parser, ((_, body),) = parse_pieces(CHUNKS[: CHUNKS.index(b"3;x")] + rest)
    assert (parser.is_over, parser.fault, type(body.fault)) == (True, None, kind)
    with pytest.raises(kind):
        body.take_buffered()


async def test_unread_body_pauses_the_connection_until_it_is_consumed() -> None:
    wire = FakeConnection()
    parser = RequestParser(wire)
    size = 3 * BODY_BUFFER_BYTES_MAX
    ((_, body),) = parser.feed(PUT.replace(b": 2", b": %d" % size)[:-2])
    reading = asyncio.ensure_future(body.read_next_piece())
    await asyncio.sleep(0)
    parser.feed(b"x" * (size - 1))
    assert not wire.is_read
    assert len(await reading) == size - 1
    assert wire.is_read
    parser.feed(b"x")
    assert [await body.read_next_piece(), await body.read_next_piece(), body.is_fully_read] == [b"x", b"", True]


# Comparison with aiohttp's parser -----------------------------------------------------------------

FIELDS = [
    b"Content-Length: 2\r\n",
    b"Content-Length: 0\r\n",
    b"Transfer-Encoding: chunked\r\n",
    b"Transfer-Encoding: gzip, chunked\r\n",
    b"Connection: keep-alive\r\n",
    b"X: \xff y\t\r\n",
]
BODIES = [b"", b"{}", b"2\r\n{}\r\n0\r\n\r\n", b"2;a=b\r\n{}\r\n0\r\n\r\n"]
"""No body has trailers, because aiohttp treats the last trailer as a header of the next request."""
SPLINTERS = [b"", b"\r", b"\n", b" ", b"\t", b":", b",", b"0", b"\r\n", b"\x00", b"\xff"]


def random_streams(seed: int) -> Iterator[bytes]:
    """Yield streams of pipelined requests, most of them corrupted."""
    chance = random.Random(seed)
    for _ in range(400):
        data = bytearray()
        for _ in range(chance.randint(1, 3)):
            fields = [b"Host: t\r\n", *chance.choices(FIELDS, k=chance.randint(0, 2))]
            line = chance.choice([b"GET / ", b"PUT /a?b ", b"POST http://x/y "]) + b"HTTP/1.1\r\n"
            data += line + b"".join(chance.sample(fields, len(fields))) + b"\r\n" + chance.choice(BODIES)
        for _ in range(chance.randint(0, 2)):
            at = chance.randrange(len(data))
            data[at : at + chance.randint(0, 2)] = chance.choice(SPLINTERS)
        yield bytes(data)


def read_by_aiohttp(data: bytes) -> list[Whole]:
    """Return the requests that aiohttp parses before the first error.

    The data is fed byte by byte, because an error discards the requests parsed in the same call.
    """
    parser = HttpRequestParser(FakeConnection(), asyncio.get_running_loop(), 1 << 20, auto_decompress=False)  # type: ignore[arg-type]
    found = []
    try:
        for at in range(len(data)):
            found += parser.feed_data(data[at : at + 1])[0]
    except HttpProcessingError:
        pass  # keep the requests parsed before the error
    requests: list[Whole] = []
    for head, body in found:
        fields: dict[bytes, bytes] = {}
        for name, value in head.raw_headers:
            before = fields.get(name.lower())
            fields[name.lower()] = value if before is None else before + b", " + value
        if body.is_eof():
            requests.append((head.method, head.path, fields, body.read_nowait()))
    return requests


@pytest.mark.parametrize("seed", range(5))
async def test_requests_accepted_by_both_parsers_are_parsed_identically(seed: int) -> None:
    """If a proxy and this node disagreed on where a request ends, request smuggling would be possible."""
    both = 0
    for data in random_streams(seed):
        _, found = parse_pieces(data)
        ours = [complete_request(*request) for request in found if request[1].is_whole]
        for own, other in zip(ours, read_by_aiohttp(data), strict=False):
            assert own == other, data
            both += 1
    assert both > 200


@pytest.mark.parametrize("size", [1, 1000])
def test_the_size_of_a_chunk_may_be_padded_with_zeros(size: int) -> None:
    stream = CHUNKS.replace(b"3;x", b"%016x;x" % 3).replace(b"\n0\r", b"\n%016x\r" % 0)
    _, ((_, body),) = parse_pieces(*(stream[at : at + size] for at in range(0, len(stream), size)))
    assert (body.take_buffered(), body.is_whole) == (b"abcd", True)


def test_header_at_the_size_limit_may_be_split_within_its_crlf() -> None:
    begun = b"GET / HTTP/1.1\r\nHost: t\r\n" + b"X: ".ljust(HTTP_HEADER_BYTES_MAX, b"x")
    parser, found = parse_pieces(begun + b"\r", b"\n\r\n")
    assert (len(found), parser.fault) == (1, None)


@pytest.mark.parametrize("cut", [0, 30, -2])
def test_longest_feed_token_fits_in_the_last_event_id_header(cut: int) -> None:
    whole = b"GET / HTTP/1.1\r\nHost: t\r\nLast-Event-ID: %b\r\n\r\n"
    longest, beyond = whole % (b"x" * CURSOR_BYTES_MAX), whole % (b"x" * HTTP_TOKEN_HEADER_BYTES_MAX)
    parser, found = parse_pieces(longest[:cut], longest[cut:])
    assert (len(found), parser.fault) == (1, None)
    assert type(parse_pieces(beyond[:cut], beyond[cut:])[0].fault) is HeadersTooLarge


@pytest.mark.parametrize("cut", [0, 20, 100])
def test_oversized_header_is_rejected_before_the_header_block_ends(cut: int) -> None:
    """Otherwise a connection could hold 128 fields, each as long as one read of the socket."""
    begun = b"GET / HTTP/1.1\r\nHost: t\r\n" + b"X: ".ljust(HTTP_HEADER_BYTES_MAX + 1, b"x") + b"\r\nY: 1\r\n"
    parser, _ = parse_pieces(begun[:cut], begun[cut:])
    assert type(parser.fault) is HeadersTooLarge
