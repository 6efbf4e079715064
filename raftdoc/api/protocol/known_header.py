"""Caches the parsed header of a request: most clients send the same one again and again."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftdoc.api.protocol.request_fields import (
    check_allowed,
    check_transfer_coding,
    expects_continue,
    parse_duration_ms,
    parse_label,
    parse_min_index,
    parse_timeout_ms,
    read_fields,
    request_id,
)
from raftdoc.errors import InvalidRequest
from raftdoc.http.requests import RequestHead
from raftdoc.ids import GroupId, Index
from raftdoc.routing.requests import Consistency

COMMON_HEADERS: Final = frozenset({b"accept", b"accept-encoding", b"authorization", b"content-length", b"content-type"})
"""The headers that every operation accepts, and that affect neither the timeout nor the consistency."""


class RequestOptions(NamedTuple):
    """The timeout, the consistency options and the label of a request."""

    timeout_ms: int | None
    consistency: Consistency
    max_staleness_ms: int | None
    min_index: tuple[tuple[GroupId, Index], ...]
    label: str
    is_held: bool


class CachedHeader:
    """The parsed header of the latest request on a connection, and the results of the checks on that header.

    Safety: a proxy sends the requests of many clients over one connection, so a result must not be cached per
    connection. This object is reused only for a header with exactly the same bytes. The one exception is the value of
    Content-Length, on which no cached result depends.
    """

    __slots__ = ("_operation", "_terms", "fields", "header", "is_origin_checked", "request_id", "takes_fast_path")

    def __init__(self, message: RequestHead) -> None:
        """Parse the header fields. Raises the same errors as `read_fields`."""
        self.header = message.template or message.header
        self.fields = fields = read_fields(message.header)
        """The header fields that raftdoc reads. Do not modify them, because other requests share them."""
        if b"content-length" in fields:
            # Blank the cached Content-Length, because the requests that share this object can have different lengths.
            # Code that needs the length must read `Header.length`.
            fields[b"content-length"] = b""
        if message.version == "1.0":
            # An HTTP/1.0 client does not understand 100 Continue (RFC 9110, 10.1.1).
            fields.pop(b"expect", None)
        self.takes_fast_path = fields.keys() <= COMMON_HEADERS
        """Whether the dispatcher may skip the origin and session checks, and use the default `request_options`."""
        self.request_id = request_id(fields)
        """The request id sent by the client, or empty if there is none."""
        self.is_origin_checked = False
        """Whether a request with this header has passed the origin checks of a cluster without users."""
        self._operation = ""
        self._terms: RequestOptions | None = None

    def request_options(
        self, operation: str, method: str, allowed: frozenset[bytes], *, is_write: bool
    ) -> RequestOptions:
        """Return the timeout and consistency options for an operation that accepts only the `allowed` headers.

        Raises:
            InvalidRequest: a header is invalid, or requests something that the operation does not support.
        """
        if self._terms is None or self._operation != operation:
            check_allowed(self.fields, allowed, method)
            self._terms = _parse_request_options(self, is_write=is_write)
            self._operation = operation
        return self._terms


def _parse_request_options(known: CachedHeader, *, is_write: bool) -> RequestOptions:
    fields = known.fields
    asked_ms = parse_timeout_ms(fields)
    check_transfer_coding(fields)
    expects_continue(fields)
    indexes = parse_min_index(fields)
    max_staleness_ms = parse_duration_ms(fields, b"raftdoc-max-staleness")
    label = parse_label(fields[b"raftdoc-label"]) if b"raftdoc-label" in fields else ""
    if (is_held := b"raftdoc-hold" in fields) and fields[b"raftdoc-hold"] != b"true":
        raise InvalidRequest("Raftdoc-Hold must be true, or be omitted")
    level = fields.get(b"raftdoc-consistency", b"linearizable")
    if level == b"stale" and not is_write:
        return RequestOptions(asked_ms, "stale", max_staleness_ms, indexes, label, is_held)
    consistency: Consistency = "linearizable"
    if level == b"snapshot" and not is_write:
        consistency = "snapshot"
    elif level != b"linearizable":
        raise InvalidRequest(f"this operation does not support Raftdoc-Consistency: {level[:60].decode('latin-1')}")
    if max_staleness_ms is not None:
        raise InvalidRequest("Raftdoc-Max-Staleness can only be used with Raftdoc-Consistency: stale")
    return RequestOptions(asked_ms, consistency, None, indexes, label, is_held)
