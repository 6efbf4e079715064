"""HTTP to other nodes of the cluster: to ask one for something, under a deadline."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.errors import Unavailable
from raftdoc.tls.failures import explain

CALL_TIMEOUT_S: Final = 15.0
ANSWER_BYTES_MAX: Final = 4 << 20


class NodeAnswer(NamedTuple):
    status: int
    body: Any
    """Decoded JSON; an empty object if the answer has no JSON."""

    @property
    def code(self) -> str:
        """Return the code of a problem, or nothing."""
        return str(self.body.get("code", "")) if isinstance(self.body, dict) else ""

    @property
    def detail(self) -> str:
        if isinstance(self.body, dict) and "detail" in self.body:
            return str(self.body["detail"])
        return f"status {self.status}"


async def ask_node(
    method: str,
    url: str,
    body: dict[str, Any] | None = None,
    *,
    secret: str = "",
    tls: ssl.SSLContext | None = None,
) -> NodeAnswer:
    """Return the answer of a node, whatever its status.

    `secret` is a token, if one is needed. `tls` has the CAs that are trusted. None: those of the system.

    Raises:
        Unavailable: it does not answer, or not as a node does.
    """
    # Only a node that joins needs it, and it takes long to load.
    import aiohttp

    headers = {"Content-Type": "application/json"} if body is not None else {}
    if secret:
        headers["Authorization"] = f"Bearer {secret}"
    data = None if body is None else orjson.dumps(body)
    try:
        async with (
            # The timeout of aiohttp swallows a cancellation that comes in the same turn.
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session,
            asyncio.timeout(CALL_TIMEOUT_S),
            session.request(
                method, url, data=data, headers=headers, allow_redirects=False, ssl=tls or True
            ) as response,
        ):
            text = bytearray()
            # `read` with a length returns what has arrived so far.
            async for piece in response.content.iter_any():
                text += piece
                if len(text) > ANSWER_BYTES_MAX:
                    raise ValueError(f"the answer has more than {ANSWER_BYTES_MAX} bytes")
            return NodeAnswer(response.status, orjson.loads(text) if text else {})
    except aiohttp.ClientConnectorSSLError as error:
        raise Unavailable(f"{url}: {explain(error.os_error, trust='set tls_ca to its file')}") from error
    except aiohttp.ClientConnectorCertificateError as error:
        raise Unavailable(f"{url}: {explain(error.certificate_error, trust='set tls_ca to its file')}") from error
    except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
        raise Unavailable(f"{url} did not answer like a raftdoc node: {str(error) or type(error).__name__}") from error
