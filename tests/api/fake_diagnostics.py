"""One node, which has only itself to tell about."""

from __future__ import annotations

from typing import Any

from raftdoc.api.in_flight import InFlight
from raftdoc.cluster.diagnostics.findings import Finding
from raftdoc.cluster.diagnostics.health import HealthInfo
from raftdoc.cluster.diagnostics.nodes import NodeReplies
from raftdoc.cluster.diagnostics.report import Report
from raftdoc.errors import NotFound
from raftdoc.ids import NodeId
from raftdoc.routing.requests import Request
from raftdoc.telemetry.history import History


class FakeDiagnostics:
    def __init__(self, node: NodeId) -> None:
        self._node = node
        self.history = History()
        self.health = self.activity = self
        self.slow = self.indexes = self
        self.after_ns, self.after_ms = 1 << 62, 0
        self.doors: list[InFlight] = []
        self.findings: list[Finding] = []

    async def look(self, request: Request) -> HealthInfo:
        return HealthInfo(self.findings, {self._node: Report(version="0.2.0")}, (NodeId("n9"),))

    async def past(self, request: Request, since_ms: int, *, only: str | None) -> NodeReplies:
        if only not in (None, self._node):
            raise NotFound("node", str(only))
        return NodeReplies({self._node: self.history.since(since_ms)}, ())

    async def requests(self, request: Request, *, only: str | None) -> NodeReplies:
        return NodeReplies({self._node: []}, ())

    async def list(self, request: Request, database: str | None) -> tuple[list[Any], tuple[NodeId, ...]]:
        return [], ()
