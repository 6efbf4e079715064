"""All that a node tells about itself and the cluster, for `api` and the server."""

from __future__ import annotations

from typing import Any

from raftdoc.cluster.directory import Directory
from raftdoc.database.chores import Chores
from raftdoc.database.diagnostics.activity import Activity
from raftdoc.database.diagnostics.health import ClusterHealth
from raftdoc.database.diagnostics.indexes import IndexOverview
from raftdoc.database.diagnostics.nodes import Nodes, Told
from raftdoc.database.diagnostics.slow import SlowLog
from raftdoc.database.members.status import Status
from raftdoc.database.requests import Request
from raftdoc.database.road import Road
from raftdoc.limits import NODE_GROUPS_MAX
from raftdoc.node.node import Node
from raftdoc.telemetry.history import History

HISTORY = "history"


class Diagnostics:
    def __init__(
        self,
        node: Node,
        directory: Directory,
        road: Road,
        status: Status,
        chores: Chores,
        node_groups_max: int = NODE_GROUPS_MAX,
    ) -> None:
        self.nodes = Nodes(node.clock, directory, road)
        self.health = ClusterHealth(node, directory, self.nodes, status, chores, node_groups_max)
        self.activity = Activity(node.node, node.clock, self.nodes)
        self.indexes = IndexOverview(node, directory, self.nodes)
        self.slow = SlowLog(node.node, node.clock, self.nodes)
        self.history = History()
        """Of this node. The server adds to it, and takes its steps."""
        self.nodes.open(HISTORY, self._tell_history, is_same_for_all=True)

    async def past(self, request: Request, since_ms: int, *, only: str | None) -> Told:
        """Return the history of the nodes after a time."""
        return await self.nodes.ask(request, HISTORY, since_ms, only=only)

    def _tell_history(self, _request: Request, since_ms: int) -> dict[str, Any]:
        return self.history.since(since_ms)
