"""Builds the parts of responses: header lines and JSON bodies, as bytes."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, Protocol
from urllib.parse import quote

import orjson

from raftdoc.access.caller import digest_bound_values
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, Response
from raftdoc.document import DocumentId
from raftdoc.http.urls import EMPTY_OR_DOT_SEGMENTS
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.routing.requests import UNKNOWN_AGE_MS, Request

DATE_CACHE_SIZE: Final = 4096
_NOT_PRINTABLE: Final = re.compile(r"[^\x20-\x7e]")
CACHEABLE_STATUSES: Final = frozenset({200, 206, 304, 404, 405, 410, 414, 501})
"""The statuses that caches may store heuristically by default (RFC 9110, 15.1; RFC 9111, 4.2.2)."""


@lru_cache(maxsize=DATE_CACHE_SIZE)
def http_date(time_s: int) -> str:
    """Format a time in seconds since 1970 for the `Date` and `Last-Modified` headers.

    Raises:
        ValueError: the year is not from 1 to 9999.
    """
    # Use `ctime` because, unlike `strftime`, it ignores the locale. The `email` package is slow to import.
    weekday, month, day, clock, year = datetime.fromtimestamp(time_s, UTC).ctime().split()
    return f"{weekday}, {day:0>2} {month} {year} {clock} GMT"


def json_response(value: Mapping[str, Any], status: int = 200, fields: str = "") -> Response:
    return Response(status, JSON_HEADER + fields, orjson.dumps(value))


def format_rights_header(request: Request) -> str:
    """Return the Raftdoc-Rights header line, or "" if the caller's row filters use no token claims or lookups.

    The header is a digest of the values that those filters use. A client sends it back when it commits a transaction,
    so that the node can detect whether the caller's rights have changed since the read.
    """
    digest = "" if request.caller is None else digest_bound_values(request.caller)
    return f"Raftdoc-Rights: {digest}\r\n" if digest else ""


def format_state_headers(request: Request, renamed_at: Callable[[GroupId], Index | None], rights_index: int = 0) -> str:
    """Return the header lines that describe the state behind a response: index token, leader and staleness.

    For `rights_index`, see `Authenticator.catalog_index_of_rights`.
    """
    indexes = request.report.indexes
    if not indexes:
        return ""
    if request.report.oldest and request.report.oldest != indexes:
        # A group that was read more than once appears twice: with the newest state and with the oldest.
        indexes = (*indexes, *[each for each in request.report.oldest if each not in indexes])
    group, index = indexes[-1]
    at = renamed_at(group) if len(indexes) == 1 else max(renamed_at(each) or 0 for each, _ in indexes)
    # Safety: include the catalog index of the database's last rename. Otherwise a node that has missed the rename would
    # read another database of this name, without waiting.
    catalog = f",{CATALOG_GROUP}:{max(at or 0, rights_index)}" if at or rights_index else ""
    if len(indexes) == 1:
        fields = f"Raftdoc-Index: {group}:{index}{catalog}\r\n"
        if request.report.leader is not None:
            fields += f"Raftdoc-Leader: {request.report.leader}\r\n"
    else:
        fields = "Raftdoc-Index: " + ",".join(f"{group}:{index}" for group, index in indexes) + f"{catalog}\r\n"
    if request.report.staleness_ms is not None and request.report.staleness_ms != UNKNOWN_AGE_MS:
        fields += f"Raftdoc-Staleness: {request.report.staleness_ms}ms\r\n"
    if request.report.violations is not None:
        count, first = request.report.violations
        # Escape the message, because field names may contain any character.
        shown = _NOT_PRINTABLE.sub(lambda found: f"\\u{ord(found[0]):04x}", first)
        fields += f"Raftdoc-Violation: {shown}{f'; {count} documents break rules' if count > 1 else ''}\r\n"
    return fields


class Replayable(Protocol):
    """The result of a write that is stored under an idempotency key."""

    @property
    def replayed(self) -> bool: ...

    @property
    def time_ms(self) -> int: ...


def format_replay_headers(call: Call, outcome: Replayable) -> str:
    """Return the idempotency header lines for a write whose outcome is known."""
    key = call.request.idempotency
    if key is None:
        return ""
    fields = ""
    if outcome.time_ms:
        expires_ms = (call.request.report.key_begun_ms or outcome.time_ms) + key.retention_ms
        fields = f"Idempotency-Expires: {http_date(expires_ms // 1000)}\r\n"
    return fields + "Idempotency-Replayed: true\r\n" if outcome.replayed else fields


def format_catalog_replay_headers(call: Call) -> str:
    """Return the idempotency header lines for a change of access, backup schedules or members."""
    outcome = call.request.report.catalog_outcome
    return "" if outcome is None else format_replay_headers(call, outcome)


def format_location_header(path: str, id: DocumentId, *, parameter: str = "id_type") -> str:
    """Return the Location header line for a document or an index under the parent path `path`."""
    if isinstance(id, str) and id not in EMPTY_OR_DOT_SEGMENTS:
        return f"Location: {path}/{quote(id, safe='')}\r\n"
    return f"Location: {path}/{quote(orjson.dumps(id), safe='')}?{parameter}=json\r\n"


OWN_CACHE_CONTROL: Final = "Cache-Control:"
"""If the fields of a response begin with this, they replace the default."""
NO_CACHE: Final = "Cache-Control: no-cache\r\n"


class ResponseHeadCache:
    """Status line, `Date`, `Raftdoc-Node` and `Cache-Control`. The server calls `set_time` every second.

    Any response, including a 404, is valid only at the time it is sent. So a cache must revalidate each time, which an
    ETag makes cheap.
    """

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._date = ""
        self._heads: dict[int, str] = {}

    def set_time(self, time_s: int) -> None:
        """Set the date of the responses from now on, in seconds since 1970."""
        date = http_date(time_s)
        if date != self._date:
            self._date = date
            self._heads.clear()

    def for_status(self, status: int) -> str:
        """Return the lines for a status."""
        try:
            return self._heads[status]
        except KeyError:
            return self._build_head(status)

    def _build_head(self, status: int) -> str:
        phrase = HTTPStatus(status).phrase
        head = f"HTTP/1.1 {status} {phrase}\r\nDate: {self._date}\r\nRaftdoc-Node: {self._node}\r\n"
        if status in CACHEABLE_STATUSES:
            head += NO_CACHE
        self._heads[status] = head
        return head
