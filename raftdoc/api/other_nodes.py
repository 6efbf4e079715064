"""The HTTP client that a node uses to join a cluster, to forward requests (`legacy`) and to fetch issuers' keys.

Only this module uses aiohttp, and imports it lazily: the import takes a third of a node's startup time, and most nodes
never need it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import orjson

from raftdoc.errors import RaftdocError, Unavailable
from raftdoc.tls.failures import explain_handshake_failure

if TYPE_CHECKING:
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse, ClientSession
    from yarl import URL

NodeResponse: TypeAlias = "ClientResponse"

REQUEST_TIMEOUT_S: Final = 15.0
RESPONSE_BYTES_MAX: Final = 4 << 20
PROVIDER_RESPONSE_BYTES_MAX: Final = 256 * 1024
CONNECTIONS_MAX: Final = 256
CHUNK_BYTES: Final = 64 * 1024


class NotConnected(Exception):
    """No connection was made, so nothing was sent."""


class TlsFailed(NotConnected):
    """The TLS handshake failed. The message says how to fix it."""


class ConnectionLost(Exception):
    """A connection broke while a request was in flight. The other node may have executed the request."""


class NodeClient:
    """Pools connections to other nodes. It sends a write at most once, and never follows a redirect."""

    def __init__(self, *, connect_timeout_s: float | None = None) -> None:
        self._connect_timeout_s = connect_timeout_s
        self._session: ClientSession | None = None

    async def send(
        self,
        method: str,
        url: str | URL,
        headers: Mapping[str, str] | Sequence[tuple[str, str]],
        body: bytes | AsyncIterator[bytes] | None,
        tls: ssl.SSLContext | None,
    ) -> NodeResponse:
        """Return a response as soon as its head has arrived. The caller sets the timeout, and closes the response.

        `tls` has the trusted CAs. If it is None, the system's CAs are used.

        Raises:
            NotConnected, ConnectionLost: no response arrived.
            RaftdocError: `body` raised it. The other node did not get the end of the body, so it executes nothing.
        """
        import aiohttp

        try:
            return await self._ensure_session().request(
                method, url, headers=headers, data=body, allow_redirects=False, ssl=tls or True
            )
        except aiohttp.ClientConnectorSSLError as error:
            raise TlsFailed(explain_handshake_failure(error.os_error, trust="set tls_ca to its file")) from error
        except aiohttp.ClientConnectorCertificateError as error:
            raise TlsFailed(
                explain_handshake_failure(error.certificate_error, trust="set tls_ca to its file")
            ) from error
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise NotConnected(_format_error(error)) from error
        except TimeoutError:
            raise
        except (aiohttp.ClientError, OSError) as error:
            if isinstance(error.__cause__, RaftdocError):
                raise error.__cause__ from None
            raise ConnectionLost(_format_error(error)) from error

    async def aclose(self) -> None:
        if self._session is not None:
            await self._session.close()

    def _ensure_session(self) -> ClientSession:
        import aiohttp

        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=CONNECTIONS_MAX),
                # Avoid aiohttp's other timeouts. `total` swallows a cancellation that arrives in the same event loop
                # iteration. The `sock_read` timer can outlast a long response, and then fails the next request on the
                # connection.
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=self._connect_timeout_s),
                # Bodies between nodes are never compressed, because a node of release 0.1.0 could not read them.
                auto_decompress=False,
                skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
                middlewares=(_send_once,),
            )
        return self._session


async def _send_once(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
    """Send a request, and keep aiohttp from repeating a write.

    aiohttp resends PUT and DELETE if a keep-alive connection breaks, and reports only the second attempt. An applied
    write would then be reported as never sent, or be applied again after later writes.
    """
    import aiohttp

    if request.method in ("GET", "HEAD"):
        return await send(request)
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise ConnectionLost(_format_error(error)) from error


async def read_body(response: NodeResponse, wait_s: float | None = None) -> AsyncIterator[bytes]:
    """Yield the body of a response in pieces.

    Raises:
        TimeoutError: nothing arrived for `wait_s`.
        ConnectionLost: the body was truncated.
    """
    import aiohttp

    while True:
        try:
            async with asyncio.timeout(wait_s):
                piece = await response.content.read(CHUNK_BYTES)
        except TimeoutError:
            raise
        except (aiohttp.ClientError, OSError) as error:
            raise ConnectionLost(_format_error(error)) from error
        if not piece:
            return
        yield piece


def exact_url(node_url: str, target: str) -> URL:
    """Return a URL with exactly this target. Parsing would drop a trailing `?`, which affects the fingerprint."""
    from yarl import URL

    base = URL(node_url, encoded=True)
    return base.with_path(base.raw_path.rstrip("/") + target, encoded=True)


def _format_error(error: BaseException) -> str:
    return str(error) or type(error).__name__


class JsonResponse(NamedTuple):
    status: int
    body: Any
    """Decoded JSON; an empty object if the response has no JSON."""

    @property
    def code(self) -> str:
        """The error code of a problem details body, or empty for any other body."""
        return str(self.body.get("code", "")) if isinstance(self.body, dict) else ""

    @property
    def detail(self) -> str:
        if isinstance(self.body, dict) and "detail" in self.body:
            return str(self.body["detail"])
        return f"status {self.status}"


async def send_node_request(
    method: str,
    url: str,
    body: dict[str, Any] | None = None,
    *,
    secret: str = "",
    tls: ssl.SSLContext | None = None,
) -> JsonResponse:
    """Send one request to a node, and return its response, whatever the status.

    `secret` is a token, if one is needed. `tls` has the trusted CAs. If it is None, the system's CAs are used.

    Raises:
        Unavailable: the node does not respond, or its response is not that of a raftdoc node.
    """
    headers = {"Content-Type": "application/json"} if body is not None else {}
    if secret:
        headers["Authorization"] = f"Bearer {secret}"
    data = None if body is None else orjson.dumps(body)
    try:
        async with (
            aclosing(NodeClient()) as client,
            asyncio.timeout(REQUEST_TIMEOUT_S),
            await client.send(method, url, headers, data, tls) as response,
        ):
            text = await _read_whole_body(response, RESPONSE_BYTES_MAX)
            return JsonResponse(response.status, orjson.loads(text) if text else {})
    except TlsFailed as error:
        raise Unavailable(f"{url}: {error}") from error
    except (NotConnected, ConnectionLost, TimeoutError, ValueError) as error:
        raise Unavailable(f"{url} did not answer like a raftdoc node: {_format_error(error)}") from error


async def fetch_json(url: str) -> Any:
    """Return a JSON document of an identity provider. The caller sets the timeout.

    Raises:
        Unavailable: the request has failed, or the response is not a small JSON document.
    """
    # The node is serving requests, and the import would block them.
    await asyncio.to_thread(import_module, "aiohttp")
    headers = {"Accept": "application/json", "Accept-Encoding": "identity", "User-Agent": "raftdoc"}
    try:
        async with aclosing(NodeClient()) as client, await client.send("GET", url, headers, None, None) as response:
            if response.status != HTTPStatus.OK:
                raise ValueError(f"the response has status {response.status}")
            return orjson.loads(await _read_whole_body(response, PROVIDER_RESPONSE_BYTES_MAX))
    except TlsFailed as error:
        raise Unavailable(f"cannot fetch {url} with the system's CAs (SSL_CERT_FILE): {error.__cause__}") from error
    except (NotConnected, ConnectionLost, ValueError) as error:
        raise Unavailable(f"cannot fetch {url}: {_format_error(error)}") from error


async def _read_whole_body(response: NodeResponse, bytes_max: int) -> bytearray:
    text = bytearray()
    async for piece in read_body(response):
        text += piece
        if len(text) > bytes_max:
            raise ValueError(f"the response has more than {bytes_max} bytes")
    return text
