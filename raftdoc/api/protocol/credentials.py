"""Reads the credential of a request: `Authorization: Basic` or `Bearer` (RFC 7617, RFC 6750)."""

from __future__ import annotations

from base64 import b64decode
from binascii import Error as NotBase64
from typing import Final

from raftdoc.access.web_tokens import is_web_token
from raftdoc.api.protocol.sessions import ADMIN_PAGE_HEADER
from raftdoc.auth.authenticator import NO_CREDENTIAL, Credential
from raftdoc.errors import LoginRequired
from raftdoc.http.fields import HeaderFields

AUTH_CHALLENGE: Final = 'WWW-Authenticate: Basic realm="raftdoc", charset="UTF-8", Bearer realm="raftdoc"\r\n'
BEARER_CHALLENGE: Final = 'WWW-Authenticate: Bearer realm="raftdoc"\r\n'
"""The challenge for a web page. It omits Basic, which would make the browser show its own login dialog."""


def is_from_script(fields: HeaderFields) -> bool:
    """Return whether a request seems to come from a web page that handles a 401 itself."""
    has_web_token = is_web_token(fields.get(b"authorization", b"").decode("latin-1"))
    return has_web_token or ADMIN_PAGE_HEADER in fields or b"origin" in fields


def parse_credential(fields: HeaderFields, certificate: str) -> Credential:
    """Return the credential of a request; `certificate` is the name in the client certificate of its connection.

    Raises:
        LoginRequired: the header is not valid. The message never repeats its value.
    """
    value = fields.get(b"authorization")
    if value is None:
        return Credential(certificate=certificate) if certificate else NO_CREDENTIAL
    scheme, _, rest = value.partition(b" ")
    rest = rest.strip()
    if scheme.lower() == b"bearer" and rest:
        return Credential(secret=rest.decode("latin-1"))
    if scheme.lower() != b"basic":
        raise LoginRequired("Authorization must begin with Basic or Bearer, and go on with a credential")
    try:
        user, colon, password = b64decode(rest, validate=True).decode().partition(":")
    except (NotBase64, UnicodeDecodeError):
        raise LoginRequired("Authorization: Basic must have user:password in UTF-8, encoded as base64") from None
    if not colon:
        raise LoginRequired("Authorization: Basic must have a colon between the user and the password")
    return Credential(user=user, password=password)


def choose_challenge(fields: HeaderFields, *, is_of_page: bool) -> str:
    """Return the header of a 401. A page has its own login form, so its browser must not prompt for a password."""
    if fields.get(b"authorization", b"").lower().startswith(b"bearer "):
        return BEARER_CHALLENGE.replace("\r", ', error="invalid_token"\r')
    return BEARER_CHALLENGE if is_of_page else AUTH_CHALLENGE
