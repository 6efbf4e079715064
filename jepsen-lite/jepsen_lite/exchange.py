"""One HTTP request and its result. A connection serves one request, so that nothing is ever sent twice."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypeAlias

from jepsen_lite.one_request import Broken, Unreachable, exchange
from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.simulation.history import RaftPosition

REVISION_ORDINAL_BITS = 20
GRACE_S = 0.5
"""The time after the node's deadline."""
DATABASE = "/v1/dbs/jepsen"
NDJSON = "application/x-ndjson"
EVENTS = "text/event-stream"
LINES = NDJSON, EVENTS
"""The content type of responses with many lines, which are not parsed."""

Outcome: TypeAlias = Literal["ok", "fail", "info"]


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    path: str
    body: Any = None
    """JSON. Bytes are sent as they are."""
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float | None = None
    """How long a client waits, if this request needs more than the usual time."""

    @property
    def is_read(self) -> bool:
        """Whether the request cannot change anything."""
        return self.method == "GET" or self.path.rsplit("/", 1)[-1] in {"query", "count", "get-many"}

    @property
    def id(self) -> str | None:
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
        """The token for the state that the answer includes."""
        return self.headers.get("Raftdoc-Index")

    @property
    def revision(self) -> int | None:
        return revision_of(self.headers.get("ETag"))

    @property
    def raft(self) -> RaftPosition | None:
        """Its position in the log: a write's own entry, or the state that a read saw."""
        if self.token is None or "," in self.token:
            return None
        group, index = (int(part) for part in self.token.split(":"))
        node = NodeId(self.headers.get("Raftdoc-Node", self.node))
        return RaftPosition(GroupId(group), Index(index), Term(0), node)


def revision_of(etag: str | None) -> int | None:
    """Return the revision in an entity tag."""
    return None if etag is None else int(etag.strip('"'), 16)


def position_of(etag: str, group: int) -> RaftPosition:
    """Return the entry of the write that made a revision."""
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
    """Send a request to a port of a node. Return the result, whatever happens.

    An answer without an end is read for `listen_s`, and is text.
    """
    body = request.body
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Raftdoc-Timeout": f"{int(timeout_s * 1000)}ms", **credentials, **request.headers}
    if data is not None:
        headers.setdefault("Content-Type", "application/json")
    try:
        async with asyncio.timeout(timeout_s + GRACE_S):
            reply = await exchange(port, request.method, request.path, headers, data, listen_s=listen_s)
    except Unreachable as error:
        return Reply(0, {}, None, "fail", f"unreachable: {error.errno}", node)
    except TimeoutError:
        return lost(request, "timeout", node)
    except Broken as error:
        return lost(request, f"broken: {error}", node)
    return judge(request, reply.status, reply.headers, reply.body, node)


def lost(request: Request, error: str, node: str) -> Reply:
    """Return what is known without an answer: a read has changed nothing; of a write nothing is known."""
    return Reply(0, {}, None, "fail" if request.is_read else "info", error, node)


def judge(request: Request, status: int, headers: Mapping[str, str], text: bytes, node: str) -> Reply:
    """Return the result that an answer reports."""
    try:
        has_lines = headers.get("Content-Type", "").startswith(LINES)
        body = text if has_lines or not text else json.loads(text)
    except ValueError:
        return lost(request, "no JSON", node)
    if status < 400:
        return Reply(status, headers, body, "ok", None, node)
    if not isinstance(body, dict) or "code" not in body:
        return lost(request, f"status {status} without a problem", node)
    is_certain = request.is_read or body.get("outcome") == "not_applied"
    return Reply(status, headers, body, "fail" if is_certain else "info", str(body["code"]), node)


def is_being_split(database: Mapping[str, Any]) -> bool:
    """Return whether the description of a database has a split that is under way."""
    return database.get("split", {"state": "done"})["state"] not in ("done", "cancelled")
