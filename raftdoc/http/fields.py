"""Parses the header of an HTTP/1.1 message: its fields, body framing and connection options (RFC 9110, 9112)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import HeadersTooLarge, MalformedHttp
from raftdoc.limits import HTTP_HEADER_BYTES_MAX, HTTP_TOKEN_HEADER_BYTES_MAX

HeaderFields: TypeAlias = dict[bytes, bytes]
"""Header fields by lower-case name. Values have no surrounding whitespace."""

FIELDS_MAX: Final = 128

_FIELD_NAME_PATTERN: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]++")
_QUOTED_STRING_PATTERN: Final = re.compile(rb'"((?:[^"\\]|\\["\\])*)"')
_FIELD_VALUE_BYTES: Final = bytes([0x09, *range(0x20, 0x7F), *range(0x80, 0x100)])
"""The bytes that are allowed in a field value."""
_EMPTY_SET: Final[frozenset[bytes]] = frozenset()
_SINGLETON_FIELDS: Final = frozenset({b"content-length", b"host", b"transfer-encoding"})
_TOKEN_PREFIXES: Final = (b"last-event-id:", b"authorization:")
_CONTENT_LENGTH_PATTERN: Final = re.compile(rb"\d{1,19}")
_CONTENT_LENGTH_MAX: Final = 1 << 63
_COMMON_FIELD_NAMES: Final = {
    spelled: name.lower()
    for name in (
        b"Accept", b"Accept-Encoding", b"Authorization", b"Cache-Control", b"Connection", b"Content-Encoding",
        b"Content-Length", b"Content-Type", b"Date", b"ETag", b"Host", b"Idempotency-Expires", b"Idempotency-Key",
        b"Idempotency-Scope", b"If-Match", b"If-None-Match", b"Last-Modified", b"Location", b"Raftdoc-Index",
        b"Raftdoc-Leader", b"Raftdoc-Min-Index", b"Raftdoc-Node", b"Raftdoc-Timeout", b"Transfer-Encoding",
        b"User-Agent", b"X-Request-Id",
    )
    for spelled in (name, name.lower())
}  # fmt: skip
"""Common names, which need no validation."""


class Header(NamedTuple):
    fields: HeaderFields
    """Must not be modified, because all messages with the same header share this dict."""
    repeated: frozenset[bytes]
    """Names of the fields that were sent more than once. Their values are joined with commas."""
    length: int | None
    """The length of the body in bytes, or None if there is no Content-Length."""
    codings: tuple[bytes, ...]
    """The transfer codings, in lower case. If there are any, the last one is `chunked`."""
    options: frozenset[bytes]
    """The connection options, in lower case, such as `close`."""
    byte_count: int

    @property
    def has_body(self) -> bool:
        return bool(self.length or self.codings)


def line_bytes_max(line: bytes | bytearray) -> int:
    """Return the maximum length of this header line, excluding its CRLF."""
    has_token = line[: len(_TOKEN_PREFIXES[0])].lower() in _TOKEN_PREFIXES
    return HTTP_TOKEN_HEADER_BYTES_MAX if has_token else HTTP_HEADER_BYTES_MAX


def parse_header(text: bytes) -> Header:
    """Parse a header. Each line of `text` ends in CRLF, and the final empty line is not included.

    Raises:
        MalformedHttp: the header is invalid, or is ambiguous about where the body ends.
        HeadersTooLarge: a line is over the limit.
    """
    lines = text.split(b"\r\n")
    del lines[-1]
    if len(text.translate(None, _FIELD_VALUE_BYTES)) != 2 * len(lines):
        raise MalformedHttp("a header field has a control character, or does not end in CRLF")
    if len(lines) > FIELDS_MAX:
        raise MalformedHttp(f"there are more than {FIELDS_MAX} header fields")
    if len(text) > HTTP_HEADER_BYTES_MAX:
        for line in lines:
            if len(line) > (limit := line_bytes_max(line)):
                raise HeadersTooLarge("a header field", limit=limit, came=len(line))
    fields: HeaderFields = {}
    repeated = _EMPTY_SET
    for line in lines:
        spelled, colon, value = line.partition(b":")
        name = (colon and _COMMON_FIELD_NAMES.get(spelled)) or _validate_field_name(spelled, colon)
        if name in fields:
            repeated |= {name}
            fields[name] += b", " + value.strip(b" \t")
        else:
            fields[name] = value.strip(b" \t")
    if repeated and not repeated.isdisjoint(_SINGLETON_FIELDS):
        raise MalformedHttp("Host, Content-Length and Transfer-Encoding can be sent only once")
    codings = _split_comma_list(fields[b"transfer-encoding"]) if b"transfer-encoding" in fields else ()
    if not codings and b"transfer-encoding" in fields:
        # Safety: the message would appear to have no body, so an upload would replace its file with an empty one.
        raise MalformedHttp("Transfer-Encoding must be chunked, not empty")
    length = _parse_content_length(fields.get(b"content-length"), codings)
    options = frozenset(_split_comma_list(fields[b"connection"])) if b"connection" in fields else _EMPTY_SET
    return Header(fields, repeated, length, codings, options, len(text))


def unquote_value(value: bytes) -> bytes:
    """Unquote a value that is a single quoted string. Return any other value unchanged."""
    quoted = _QUOTED_STRING_PATTERN.fullmatch(value)
    return value if quoted is None else re.sub(rb"\\(.)", rb"\1", quoted[1])


def _validate_field_name(name: bytes, colon: bytes) -> bytes:
    if not colon or _FIELD_NAME_PATTERN.fullmatch(name) is None:
        raise MalformedHttp(f"a header field must be a name, a colon and a value, not {name[:60].decode('latin-1')!r}")
    return name.lower()


def _split_comma_list(value: bytes) -> tuple[bytes, ...]:
    """Split a comma-separated list into its non-empty elements, in lower case."""
    return tuple([element for part in value.lower().split(b",") if (element := part.strip(b" \t"))])


def _parse_content_length(length: bytes | None, codings: tuple[bytes, ...]) -> int | None:
    """Return the length of a body.

    A proxy in front of this node must agree on where a message ends, so ambiguous framing is rejected (RFC 9112, 6.3).
    """
    if codings:
        if length is not None:
            raise MalformedHttp("Content-Length and Transfer-Encoding cannot be sent together")
        if codings[-1] != b"chunked" or b"chunked" in codings[:-1]:
            raise MalformedHttp("the last Transfer-Encoding, and no other, must be chunked")
    if length is None:
        return None
    if _CONTENT_LENGTH_PATTERN.fullmatch(length) is None or int(length) >= _CONTENT_LENGTH_MAX:
        raise MalformedHttp(f"Content-Length must be a number of bytes, not {length[:30].decode('latin-1')!r}")
    return int(length)
