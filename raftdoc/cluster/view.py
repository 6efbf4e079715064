"""The cluster as placement sees it, from this node's catalog and links."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from raftdoc.ids import GroupId, NodeId
from raftdoc.node.loads import NOTHING, Loads
from raftdoc.routing.directory import Directory
from raftdoc.routing.leaders import Leaders
from raftdoc.sharding import GroupView, NodeView, View
from raftdoc.statemachine.catalog.machine import GroupRecord


class ClusterView:
    def __init__(
        self,
        directory: Directory,
        leaders: Leaders,
        loads: Loads,
        is_alive: Callable[[NodeId], bool],
        can_lead: Callable[[NodeId], bool] = lambda node: True,
    ) -> None:
        self._directory = directory
        self._loads = loads
        self._leaders = leaders
        self._is_alive = is_alive
        self._can_lead = can_lead

    def view(
        self,
        *,
        settled: Mapping[GroupId, Collection[NodeId]] | None = None,
        is_alive: Callable[[NodeId], bool] | None = None,
        left: Mapping[GroupId, tuple[NodeId, ...]] | None = None,
        chosen: Mapping[GroupId, NodeId | None] | None = None,
    ) -> View:
        """Return the cluster as it is now.

        Args:
            settled: the voters of the groups that move; where it is not given, all that have a replica.
            is_alive: instead of answering now.
            left: the nodes that groups have left recently.
            chosen: the leader that an operator wants for a group; None: the one that it has.
        """
        is_alive = is_alive or self._is_alive
        nodes = {
            node: NodeView(
                node, record.host, record.state, is_alive(node), self._loads.free_bytes(node), self._can_lead(node)
            )
            for node, record in sorted(self._directory.nodes().items())
        }
        records = [record for _, record in sorted(self._directory.catalog.groups.items())]
        return View(nodes, tuple([self._group(record, settled or {}, left or {}, chosen or {}) for record in records]))

    def _group(
        self,
        record: GroupRecord,
        settled: Mapping[GroupId, Collection[NodeId]],
        left: Mapping[GroupId, tuple[NodeId, ...]],
        chosen: Mapping[GroupId, NodeId | None],
    ) -> GroupView:
        leader = self._leaders.of(record.group)
        return GroupView(
            record.group,
            record.replica_count,
            record.placement,
            tuple(sorted(settled.get(record.group, record.replicas))),
            leader,
            self._loads.of(record.group) or NOTHING,
            left.get(record.group, ()),
            record.group in chosen and chosen[record.group] in (None, leader),
        )
