"""Finds the leader of a group, even without a replica of the group on this node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftdoc.ids import GroupId, NodeId
from raftdoc.node.loads import INTERVAL_NS
from raftdoc.node.node import Node

HEARD_NS: Final = 2 * INTERVAL_NS
"""How long a response counts as news of the leader. By then, the leader has announced itself."""


class Leaders:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._heard: dict[GroupId, NodeId] = {}
        self._heard_ns: dict[GroupId, int] = {}

    def of(self, group: GroupId) -> NodeId | None:
        """Return the leader that this node's own replica knows, else the last one that was reported, else None."""
        replica = self._node.replicas.get(group)
        leader = None if replica is None else replica.core.leader
        if leader is not None:
            return leader
        # An old answer comes last: if that node can serve no reads any more, its errors do not name its successor.
        guess = self._recent(group) or self.shown(group) or self._heard.get(group)
        # A node that hangs gives no answer that would correct the guess.
        return self.shown(group) if guess in self._node.staleness.silent() else guess

    def shown(self, group: GroupId) -> NodeId | None:
        """Return the leader to show to users, or None. `of` is only a guess: no answer may have corrected it for
        days."""
        node = self._node
        replica = node.replicas.get(group)
        leader = None if replica is None else replica.core.leader
        heard, silent = self._recent(group), node.staleness.silent()
        return leader or node.staleness.leader(group, but=silent) or heard or node.loads.leader(group, but=silent)

    def _recent(self, group: GroupId) -> NodeId | None:
        """Return the leader that a recent answer has named, or None."""
        is_recent = group in self._heard and self._node.clock.now_ns() - self._heard_ns[group] < HEARD_NS
        return self._heard[group] if is_recent else None

    def learn(self, group: GroupId, leader: NodeId) -> None:
        self._heard[group] = leader
        self._heard_ns[group] = self._node.clock.now_ns()

    def forget(self, group: GroupId) -> None:
        self._heard.pop(group, None)
        self._heard_ns.pop(group, None)

    def candidates(self, group: GroupId, hosts: Iterable[NodeId]) -> list[NodeId]:
        """Return the nodes to ask, each once: the leader if it is known, this node if it has a replica, then the
        hosts."""
        first = [node for node in (self.of(group),) if node is not None]
        own = [self._node.node] if group in self._node.replicas else []
        return list(dict.fromkeys([*first, *own, *sorted(hosts)]))
