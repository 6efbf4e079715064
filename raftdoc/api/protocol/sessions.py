"""The session of the admin page: a cookie that no script can read.

A browser adds a cookie to whatever any page makes it send, pages on other ports of this host included. So the cookie
counts only together with the header `Raftdoc-Page`, which a browser lets no page of another origin send: it would first
have to ask this node, and is refused (see `origin_checks`).
"""

from __future__ import annotations

from typing import Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.errors import InvalidRequest

PAGE: Final = b"raftdoc-page"
SECURE_PREFIX: Final = "__Host-"
"""A browser takes a cookie of such a name only by HTTPS, and for one host (RFC 6265bis, 4.1.3.2)."""


def is_of_page(call: Call) -> bool:
    """Return whether the admin page sends a request.

    Raises:
        InvalidRequest: the header has another value than it can have.
    """
    value = call.fields.get(PAGE)
    if value not in (None, b"1"):
        raise InvalidRequest("Raftdoc-Page must be 1: the admin page sends it")
    return value is not None


def take_session(call: Call, name: str) -> None:
    """Let the cookie be the credential of a request of the page, unless it has another one."""
    if is_of_page(call) and b"authorization" not in call.fields:
        cookies = dict(part.strip().partition("=")[::2] for part in call.header(b"cookie").split(";"))
        session = cookies.get(SECURE_PREFIX + name) or (None if call.channel.has_tls else cookies.get(name))
        if session:
            call.fields = {**call.fields, b"authorization": b"Bearer " + session.encode("latin-1")}


def begin_session(call: Call, name: str, session: str, seconds: int) -> str:
    """Return the header line that gives the browser a session."""
    # In the second case, a proxy in front of this node speaks TLS.
    is_secure = call.channel.has_tls or call.header(b"origin").startswith("https://")
    prefix, suffix = (SECURE_PREFIX, "; Secure") if is_secure else ("", "")
    terms = f"Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{suffix}"
    return f"Set-Cookie: {prefix}{name}={session}; {terms}\r\n"


def end_session(call: Call, name: str) -> str:
    """Return the header line that makes the browser forget its session."""
    return begin_session(call, name, "", 0)
