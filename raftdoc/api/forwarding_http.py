"""The HTTP that `forwarding` hands requests on by.

One hop: the header Raftdoc-Forwarded says that a request has been sent on, and is never sent on again. What was
checked here is checked there once more; the deadline is what is left of the caller's.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse
from yarl import URL

from raftdoc.api.protocol.bodies import parse_object, read_pieces
from raftdoc.api.protocol.exchange import Call, Reply, Response, Streamed
from raftdoc.errors import DeadlineExceeded, InvalidRequest, NoLeader, OutcomeKind, OutcomeUnknown, RaftdocError
from raftdoc.limits import BODY_DEPTH_MAX, BULK_BYTES_MAX, NS_PER_MS, NS_PER_S
from raftdoc.query.aggregate import is_writing

CONNECTIONS_MAX: Final = 256
CHUNK_BYTES: Final = 64 * 1024
GRACE_S: Final = 1.0
"""Time after the deadline in which the other node can tell what became of a request."""
READING: Final = frozenset({"GET", "HEAD"})

_OWN: Final = frozenset(
    {
        b"accept-encoding",
        b"connection",
        b"content-encoding",
        b"content-length",
        b"expect",
        b"host",
        b"keep-alive",
        b"raftdoc-forwarded",
        b"raftdoc-timeout",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
        b"x-request-id",
    }
)
"""Of the request: of this connection only, or said anew."""

_ANSWERED: Final = frozenset(
    {
        b"accept-patch",
        b"allow",
        b"content-type",
        b"etag",
        b"idempotency-expires",
        b"idempotency-replayed",
        b"last-modified",
        b"location",
        b"raftdoc-index",
        b"raftdoc-leader",
        b"raftdoc-staleness",
        b"retry-after",
    }
)
"""Of the answer: what is handed on. The rest is of the connection, or this node says it of itself."""


class ConnectionLost(aiohttp.ClientError):
    """A connection broke with a request on it: it may have been done."""


class HttpForwarding:
    def __init__(self, mark: tuple[str, str], now_ns: Callable[[], int]) -> None:
        """`mark` is the header field that says that a request was sent on."""
        self._mark = mark
        self._now_ns = now_ns
        self._session: aiohttp.ClientSession | None = None

    async def forward(self, call: Call, urls: Sequence[str]) -> Reply:
        """Return the answer of the first of the nodes that can be reached; a read goes on where its answer was lost.

        Raises:
            NoLeader: none of them can be reached.
            OutcomeUnknown: a write was sent, and its answer did not come.
            DeadlineExceeded: not in time.
            RaftdocError: as `read_pieces`.
        """
        for url in urls:
            try:
                return await self._ask(call, url)
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError):
                continue
            except TimeoutError:
                outcome: OutcomeKind = "unknown" if _is_write(call) else "not_applied"
                raise DeadlineExceeded(f"{url} did not answer in time", outcome=outcome) from None
            except (aiohttp.ClientError, OSError) as error:
                if isinstance(error.__cause__, RaftdocError):
                    # The body broke off here. The other node has not got its end, and does nothing without that.
                    raise error.__cause__ from None
                if _is_write(call):
                    raise OutcomeUnknown(f"the connection to {url} broke after the write was sent") from error
        raise NoLeader("none of the nodes that have this database can be reached", retry_after_ms=500)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def _ask(self, call: Call, url: str) -> Reply:
        left_ns = max(NS_PER_MS, call.request.deadline_ns - self._now_ns())
        wait_s = left_ns / NS_PER_S + GRACE_S
        async with asyncio.timeout(wait_s):
            response = await self._open().request(
                # The body of a HEAD is left out at the end of the way.
                call.route.method,
                _joined(url, call.message.target),
                headers=self._headers(call, left_ns // NS_PER_MS),
                data=self._body(call),
                allow_redirects=False,
                ssl=call.channel.nodes_tls or True,
                # The timer of `sock_read` can outlast a long answer, and then fails the next request of the connection.
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=1.0),
            )
        fields = "".join(
            f"{name.decode()}: {_text(value)}\r\n" for name, value in response.raw_headers if name.lower() in _ANSWERED
        )
        if response.headers.get("Transfer-Encoding", "").lower() == "chunked":
            if call.message.method == "HEAD":
                # Nobody will read the pieces, and aiohttp would keep the connection for them.
                response.close()
            return Streamed(response.status, fields, _pieces(response, wait_s))
        async with response:
            return Response(response.status, fields, b"".join([piece async for piece in _arriving(response, wait_s)]))

    def _headers(self, call: Call, left_ms: int) -> list[tuple[str, str]]:
        kept = [(name.decode(), _text(value)) for name, value in call.message.header.fields.items() if name not in _OWN]
        own = [self._mark, ("Raftdoc-Timeout", f"{left_ms}ms")]
        return [*kept, *own, *([("X-Request-Id", call.request_id)] if call.request_id else [])]

    def _body(self, call: Call) -> bytes | AsyncIterator[bytes] | None:
        if call.route.is_bodiless:
            return None
        if call.body or call.payload.is_read:
            return call.body
        return read_pieces(call, BULK_BYTES_MAX, self._now_ns)

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=CONNECTIONS_MAX)
            # Between nodes bodies are as they are: a node of release 0.1.0 takes no others.
            self._session = aiohttp.ClientSession(
                connector=connector,
                auto_decompress=False,
                skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
                middlewares=(_once,),
            )
        return self._session


def _joined(url: str, target: str) -> URL:
    """Return a URL with exactly this target. A parsed one would lose a last `?`, which counts in a fingerprint."""
    base = URL(url, encoded=True)
    return base.with_path(base.raw_path.rstrip("/") + target, encoded=True)


def _text(value: bytes) -> str:
    """Return the value of a field for aiohttp or for an answer. Both write only UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        # Safety: aiohttp drops surrogates. Without these bytes, a wrong tag or key could become a right one.
        return value.decode("latin-1")


def _is_write(call: Call) -> bool:
    """Return whether a request writes. Of a pipeline, only its body tells that."""
    if call.route.id != "aggregate_documents":
        return call.route.is_write
    try:
        pipeline = parse_object(call.body, depth_max=BODY_DEPTH_MAX).get("pipeline")
    except InvalidRequest:
        return False
    return is_writing(pipeline)


async def _arriving(response: ClientResponse, wait_s: float) -> AsyncIterator[bytes]:
    """Yield the body of an answer. Raise TimeoutError if nothing comes for `wait_s`."""
    while True:
        async with asyncio.timeout(wait_s):
            piece = await response.content.read(CHUNK_BYTES)
        if not piece:
            return
        yield piece


async def _pieces(response: ClientResponse, wait_s: float) -> AsyncIterator[bytes]:
    async with response:
        try:
            async for piece in _arriving(response, wait_s):
                yield piece
        except (aiohttp.ClientError, OSError) as error:
            raise OutcomeUnknown(f"{response.url.origin()} did not send the rest of its answer") from error


async def _once(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
    """Send a request, and keep aiohttp from doing it again.

    By itself it sends PUT and DELETE a second time where a kept connection breaks, and tells only how that went: a
    write that was done would be said to have reached nobody, or be done twice, the second time after later ones.
    """
    if request.method in READING:
        return await send(request)
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise ConnectionLost(str(error)) from error
