"""Origin checks: which requests a cluster without users accepts, and what a web page may do (CORS).

A page from any site can run in a browser that can reach this node. Two checks keep it out:

- Host. A page could point its own domain name at this node's address (DNS rebinding), and would then have the same
  origin. So a request must address the node by IP address, by a name without a dot, such as localhost, or by a
  name in `http_names`.
- Origin. A browser sends a page's writes to other sites too, and only hides the response from the page. So a write
  from another origin is rejected, unless that origin is in `cors_origins`.

A node that is reachable from other machines serves only local clients until the first user is created.
"""

from __future__ import annotations

import ipaddress
from functools import lru_cache
from typing import Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.errors import AccessDenied
from raftdoc.transport.client_listener import NO_USERS_YET

ANY_ORIGIN: Final = "*"
PUBLIC_CORS_HEADER: Final = "Access-Control-Allow-Origin: *\r\n"
"""Marks a response that pages of any origin may read. A browser rejects a second header of this name."""
READ_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
ALLOWED_HEADERS: Final = (
    "Accept, Authorization, Content-Digest, Content-Encoding, Content-Type, Idempotency-Key, Idempotency-Scope, "
    "If-Match, If-None-Match, If-Range, Last-Event-ID, Prefer, Raftdoc-Collection, Raftdoc-Consistency, "
    "Raftdoc-Hold, Raftdoc-Label, Raftdoc-Max-Staleness, Raftdoc-Min-Index, Raftdoc-Timeout, Range, Repr-Digest, "
    "Traceparent, Tracestate, X-Request-Id"
)
EXPOSED_HEADERS: Final = (
    "Accept-Ranges, Content-Disposition, Content-Range, ETag, Idempotency-Expires, Idempotency-Replayed, Location, "
    "Raftdoc-Index, Raftdoc-Leader, Raftdoc-Node, Raftdoc-Rights, Raftdoc-Shard-Key, Raftdoc-Snapshot, "
    "Raftdoc-Staleness, Raftdoc-Violation, Repr-Digest, Retry-After, WWW-Authenticate, X-Request-Id"
)
PREFLIGHT_MAX_AGE_S: Final = 600


class OriginChecks:
    def __init__(
        self, names: frozenset[str], origins: frozenset[str], *, advertised_name: str, is_exposed: bool
    ) -> None:
        """The arguments are as in `HttpSettings`."""
        self._names = names
        self._advertised_name = advertised_name
        self._origins = origins
        self._is_exposed = is_exposed

    def check(self, call: Call) -> None:
        """Check a request to a cluster without users.

        Raises:
            AccessDenied: the message says how to allow the request.
        """
        if self._is_exposed and (not call.channel.is_local or call.forwarded_address):
            raise AccessDenied(NO_USERS_YET)
        name = parse_host_name(call.header(b"host"))
        if name and name != self._advertised_name and name not in self._names and not is_ip_or_local_name(name):
            raise AccessDenied(f"this node is not called {name}: if it is, add the name to the setting http_names")

    def check_origin(self, call: Call, origin: str) -> None:
        """Reject a write that is sent by a page from another site.

        Raises:
            AccessDenied: the message names the setting that would allow the write.
        """
        if call.message.method in READ_METHODS or self.is_allowed(origin):
            return
        if origin.partition("://")[2].lower() != call.header(b"host").lower():
            raise AccessDenied(f"a page of {origin[:200]} may not write here: the setting cors_origins can allow it")

    def is_allowed(self, origin: str) -> bool:
        """Return whether pages of an origin may use this node as its own pages can."""
        return origin in self._origins or ANY_ORIGIN in self._origins

    def cors_headers(self, call: Call, origin: str) -> str:
        """Return the CORS header lines that let a browser expose the response to a page."""
        if not self.is_allowed(origin):
            return ""
        fields = f"Access-Control-Allow-Origin: {origin}\r\nVary: Origin\r\n"
        if call.message.method != "OPTIONS":
            return f"{fields}Access-Control-Expose-Headers: {EXPOSED_HEADERS}\r\n"
        return (
            f"{fields}Access-Control-Allow-Methods: GET, HEAD, POST, PUT, PATCH, DELETE\r\n"
            f"Access-Control-Allow-Headers: {ALLOWED_HEADERS}\r\nAccess-Control-Max-Age: {PREFLIGHT_MAX_AGE_S}\r\n"
        )


def parse_host_name(value: str) -> str:
    """Return the name in a Host header, in lower case, without its port."""
    if value.startswith("["):
        return value.partition("]")[0][1:].lower()
    return value.partition(":")[0].rstrip(".").lower()


@lru_cache(maxsize=64)
def is_ip_or_local_name(name: str) -> bool:
    """Return whether no website can have this name: an IP address, a name without a dot, or *.localhost."""
    if "." not in name or name.endswith(".localhost"):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
