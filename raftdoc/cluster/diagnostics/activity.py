"""Lists and cancels the requests in progress on a node, across all client protocols."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut, NodeReplies
from raftdoc.cluster.diagnostics.redaction import redact
from raftdoc.cluster.diagnostics.sources import ReadSources
from raftdoc.errors import NoLeader, NotFound
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.clock import Clock
from raftdoc.routing.requests import Request

REQUESTS_TOPIC: Final = "requests"
CANCEL_TOPIC: Final = "cancel"
KILL_SESSIONS_TOPIC: Final = "kill_sessions"
LISTED_REQUESTS_MAX: Final = 1000
"""Maximum number of requests listed per node, oldest first."""
NOT_CANCELLABLE_MESSAGE: Final = "this write is done as a whole or not at all, and cannot be cancelled any more"
"""The error message for a request that cannot be cancelled."""


class InFlightRequest(NamedTuple):
    """A client request that is in progress or has just finished."""

    operation: str
    address: str
    database: str | None
    collection: str | None
    started_ns: int
    """Start time on the node's clock. It is unique per request, so it also serves as the request's id."""
    request: Request
    """Holds the caller and the cost counters."""

    @property
    def sources(self) -> ReadSources:
        return ReadSources.from_request(self.request, self.database, self.collection)

    def describe(self, node: NodeId, started_ms: int) -> dict[str, Any]:
        """Return an unredacted record of the request. The costs are null until it has read something on this node."""
        caller, work = self.request.caller, self.request.report.work
        costs = None if work is None else work.costs
        joined_count = 0 if work is None else work.joined_count
        return {
            "id": f"{node}-{self.started_ns:x}",
            "node": node,
            "operation": self.operation,
            "user": None if caller is None else caller.name,
            "address": self.address,
            "database": self.database,
            "collection": self.collection,
            "started_ms": started_ms,
            "docs_examined": None if costs is None else costs.documents_examined + joined_count,
            "keys_examined": None if costs is None else costs.keys_examined,
        }


class RequestSource(Protocol):
    """A server that accepts client requests."""

    def list_requests(self) -> Iterable[tuple[InFlightRequest, bool]]:
        """Return the requests in progress, each with whether it can be cancelled."""

    def cancel(self, started_ns: int) -> bool:
        """Cancel a request. Return whether it was found.

        Raises:
            Conflict: the request is an atomic write, which cannot be cancelled.
        """


class RequestActivity:
    def __init__(self, node: NodeId, clock: Clock, nodes: DiagnosticsFanOut) -> None:
        self._node = node
        self._clock = clock
        self._nodes = nodes
        self.doors: list[RequestSource] = []
        self.session_killers: list[Callable[[Sequence[Any]], None]] = []

    async def list_requests(self, request: Request, *, only: str | None) -> NodeReplies:
        """Return the requests in progress on all nodes, or on the node `only`."""
        return await self._nodes.query_all(request, REQUESTS_TOPIC, only=only)

    async def cancel(self, request: Request, id: str) -> None:
        """Cancel a request on the node named in its id.

        Raises:
            NotFound: the request has finished, or never existed.
            Conflict: the request is a write that cannot be cancelled.
            NoLeader: the node does not respond.
        """
        node, _, name = id.rpartition("-")
        try:
            replies = await self._nodes.query_all(request, CANCEL_TOPIC, int(name, 16), only=node)
        except (ValueError, NotFound):
            raise NotFound("request", id) from None
        if replies.unreachable:
            error = NoLeader(f"node {node} does not answer")
            # The node may have cancelled the request, and only its response was lost.
            error.outcome = "unknown"
            raise error
        if not replies.answers[NodeId(node)]:
            raise NotFound("request", id)

    async def kill_sessions(self, request: Request, patterns: Sequence[Any]) -> None:
        """Abort the open transactions of drivers' sessions on all nodes.

        Raises:
            NoLeader: another node did not respond, and may still have such a transaction.
        """
        self.kill_local_sessions(request, patterns)
        if silent := (await self._nodes.query_all(request, KILL_SESSIONS_TOPIC, patterns)).unreachable:
            raise NoLeader(f"the sessions may still be open on {', '.join(silent)}, which did not respond")

    def kill_local_sessions(self, _request: Request, patterns: Sequence[Any]) -> None:
        for kill in self.session_killers:
            kill(patterns)

    def list_local_requests(self, request: Request) -> list[dict[str, Any]]:
        now_ns, wall_ms = self._clock.now_ns(), self._clock.wall_ms()
        under_way = sorted(
            (each for door in self.doors for each in door.list_requests()), key=lambda each: each[0].started_ns
        )
        shown = []
        for doing, can_cancel in under_way[:LISTED_REQUESTS_MAX]:
            age_ms = (now_ns - doing.started_ns) // NS_PER_MS
            record = {**doing.describe(self._node, wall_ms - age_ms), "age_ms": age_ms, "can_cancel": can_cancel}
            shown.append(redact(record, doing.sources.disclosure(request.caller)))
        return shown

    def cancel_local_request(self, _request: Request, started_ns: int) -> bool:
        return any(door.cancel(started_ns) for door in self.doors)
