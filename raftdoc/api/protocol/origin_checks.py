"""Origin checks: which requests a cluster without users accepts, and what a web page may do (CORS).

A page of any site runs in browsers that reach this node. Two things keep it out:

- Host. By its own name, which it points at this node's address (DNS rebinding), a page would be of the same origin. So
  a request has to call the node by an address, by a name without a dot, such as localhost, or by one in `http_names`.
- Origin. A browser sends writes of a page to other sites too, only without showing it the response. So a write that
comes
  from another origin is refused, unless that is in `cors_origins`.

A node that others can reach answers only its own machine until the first user is created.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.errors import AccessDenied
from raftdoc.transport.client_listener import NO_USERS_YET

log = logging.getLogger("raftdoc.api")

ANY_ORIGIN: Final = "*"
READING: Final = frozenset({"GET", "HEAD", "OPTIONS"})
ALLOWED_HEADERS: Final = (
    "Accept, Authorization, Content-Digest, Content-Encoding, Content-Type, Idempotency-Key, Idempotency-Scope, "
    "If-Match, If-None-Match, If-Range, Last-Event-ID, Prefer, Raftdoc-Consistency, Raftdoc-Max-Staleness, "
    "Raftdoc-Min-Index, Raftdoc-Timeout, Range, Repr-Digest, X-Request-Id"
)
SHOWN_HEADERS: Final = (
    "Accept-Ranges, Content-Disposition, Content-Range, ETag, Idempotency-Expires, Idempotency-Replayed, Location, "
    "Raftdoc-Index, Raftdoc-Leader, Raftdoc-Node, Raftdoc-Staleness, Raftdoc-Violation, Repr-Digest, Retry-After, "
    "X-Request-Id"
)
PREFLIGHT_S: Final = 600


class OriginChecks:
    def __init__(
        self,
        names: frozenset[str],
        origins: frozenset[str],
        *,
        advertised_name: str,
        is_exposed: bool,
        is_strict: Callable[[], bool],
    ) -> None:
        """`names`, `origins`, `advertised_name` and `is_exposed` are as in `HttpSettings`.

        `is_strict`: whether an unknown Host is refused. A cluster of release 0.1.0 may run behind a proxy whose name it
        does not know, so it only logs the Host.
        """
        self._names = names
        self._advertised_name = advertised_name
        self._origins = origins
        self._is_exposed = is_exposed
        self._is_strict = is_strict
        self._has_warned = False

    def check(self, call: Call) -> None:
        """Check a request to an open cluster.

        Raises:
            AccessDenied: says what helps.
        """
        if self._is_exposed and not call.channel.is_local:
            raise AccessDenied(NO_USERS_YET)
        name = host_of(call.header(b"host"))
        if not name or name == self._advertised_name or name in self._names or is_address(name):
            return
        detail = f"this node is not called {name}: if it is, add the name to the setting http_names"
        if self._names or self._is_strict():
            raise AccessDenied(detail)
        if not self._has_warned:
            self._has_warned = True
            log.warning("request with an unknown Host detail=%s", detail)

    def check_origin(self, call: Call, origin: str) -> None:
        """Refuse a write that a page of another site sends.

        Raises:
            AccessDenied: names the setting that allows it.
        """
        if call.message.method in READING or self.allows(origin):
            return
        if origin.partition("://")[2].lower() != call.header(b"host").lower():
            raise AccessDenied(f"a page of {origin[:200]} may not write here: the setting cors_origins can allow it")

    def allows(self, origin: str) -> bool:
        """Return whether pages of an origin may use this node as its own pages can."""
        return origin in self._origins or ANY_ORIGIN in self._origins

    def fields(self, call: Call, origin: str) -> str:
        """Return the header lines by which a browser shows a response to a page."""
        if not self.allows(origin):
            return ""
        fields = f"Access-Control-Allow-Origin: {origin}\r\nVary: Origin\r\n"
        if call.message.method != "OPTIONS":
            return f"{fields}Access-Control-Expose-Headers: {SHOWN_HEADERS}\r\n"
        return (
            f"{fields}Access-Control-Allow-Methods: GET, HEAD, POST, PUT, PATCH, DELETE\r\n"
            f"Access-Control-Allow-Headers: {ALLOWED_HEADERS}\r\nAccess-Control-Max-Age: {PREFLIGHT_S}\r\n"
        )


def host_of(value: str) -> str:
    """Return the name in a Host header, in lower case, without its port."""
    if value.startswith("["):
        return value.partition("]")[0][1:].lower()
    return value.partition(":")[0].rstrip(".").lower()


@lru_cache(maxsize=64)
def is_address(name: str) -> bool:
    """Return whether no page can have this name: an address, or one without a dot, which nobody can register."""
    if "." not in name or name.endswith(".localhost"):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
