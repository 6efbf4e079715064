"""One HTTP request and its result. Each connection carries one request, so nothing is ever sent twice."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypeAlias

from jepsen_lite.one_request import BrokenResponse, Unreachable, send_http_request
from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.simulation.history import RaftPosition

REVISION_ORDINAL_BITS = 20
GRACE_S = 0.5
"""How long the client keeps waiting after the deadline that it sent to the node."""
DATABASE_PATH = "/v1/dbs/jepsen"
NDJSON = "application/x-ndjson"
EVENT_STREAM = "text/event-stream"
LINE_CONTENT_TYPES = NDJSON, EVENT_STREAM
"""The content types of line-based responses, which are not parsed."""

Outcome: TypeAlias = Literal["ok", "fail", "info"]


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    path: str
    body: Any = None
    """A JSON value, or bytes that are sent unchanged."""
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float | None = None
    """The client's timeout, if this request needs more than the default."""

    @property
    def is_read(self) -> bool:
        """Whether the request cannot change anything."""
        return self.method == "GET" or self.path.rsplit("/", 1)[-1] in {"query", "count", "get-many", "snapshots"}

    @property
    def idempotency_key(self) -> str | None:
        return self.headers.get("Idempotency-Key")


class Reply(NamedTuple):
    """The result of a request. `status` is 0 if there was no response."""

    status: int
    headers: Mapping[str, str]
    body: Any
    outcome: Outcome
    error: str | None
    node: str

    @property
    def token(self) -> str | None:
        """The consistency token for the state that the response reflects."""
        return self.headers.get("Raftdoc-Index")

    @property
    def revision(self) -> int | None:
        return revision_of(self.headers.get("ETag"))

    @property
    def raft_position(self) -> RaftPosition | None:
        """The response's log position: a write's own entry, or the state that a read saw."""
        if self.token is None or "," in self.token:
            return None
        group, index = (int(part) for part in self.token.split(":"))
        node = NodeId(self.headers.get("Raftdoc-Node", self.node))
        return RaftPosition(GroupId(group), Index(index), Term(0), node)


def revision_of(etag: str | None) -> int | None:
    """Return the revision in an entity tag."""
    return None if etag is None else int(etag.strip('"'), 16)


def position_of(etag: str, group: int) -> RaftPosition:
    """Return the log position of the write that created a revision."""
    revision = revision_of(etag)
    assert revision is not None
    ordinal = revision & (1 << REVISION_ORDINAL_BITS) - 1
    return RaftPosition(GroupId(group), Index(revision >> REVISION_ORDINAL_BITS), Term(0), NodeId(""), ordinal)


async def send(
    port: int,
    node: str,
    request: Request,
    timeout_s: float,
    credentials: Mapping[str, str],
    *,
    listen_s: float | None = None,
) -> Reply:
    """Send a request to a node's port. Always returns a Reply, even on a network error or timeout.

    A streaming response is read for `listen_s` seconds, and is not parsed.
    """
    body = request.body
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Raftdoc-Timeout": f"{int(timeout_s * 1000)}ms", **credentials, **request.headers}
    if data is not None:
        headers.setdefault("Content-Type", "application/json")
    try:
        async with asyncio.timeout(timeout_s + GRACE_S):
            reply = await send_http_request(port, request.method, request.path, headers, data, listen_s=listen_s)
    except Unreachable as error:
        return Reply(0, {}, None, "fail", f"unreachable: {error.errno}", node)
    except TimeoutError:
        return build_lost_reply(request, "timeout", node)
    except BrokenResponse as error:
        return build_lost_reply(request, f"broken: {error}", node)
    return classify_response(request, reply.status, reply.headers, reply.body, node)


def build_lost_reply(request: Request, error: str, node: str) -> Reply:
    """Return the Reply for a missing response: a read has failed, and a write has an unknown outcome."""
    return Reply(0, {}, None, "fail" if request.is_read else "info", error, node)


def classify_response(request: Request, status: int, headers: Mapping[str, str], text: bytes, node: str) -> Reply:
    """Classify an HTTP response as ok, fail or info."""
    try:
        has_lines = headers.get("Content-Type", "").startswith(LINE_CONTENT_TYPES)
        body = text if has_lines or not text else json.loads(text)
    except ValueError:
        return build_lost_reply(request, "no JSON", node)
    if status < 400:
        return Reply(status, headers, body, "ok", None, node)
    if not isinstance(body, dict) or "code" not in body:
        return build_lost_reply(request, f"status {status} without a problem", node)
    is_certain = request.is_read or body.get("outcome") == "not_applied"
    return Reply(status, headers, body, "fail" if is_certain else "info", str(body["code"]), node)


def is_being_split(database: Mapping[str, Any]) -> bool:
    """Return whether a database's description shows a split in progress."""
    return database.get("split", {"state": "done"})["state"] not in ("done", "cancelled")
