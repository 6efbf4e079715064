"""Finds the leader of a group, and the replicas nearer than it, even without a replica of the group on this node."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.limits import GROUPS_MAX
from raftdoc.node.loads import LOAD_REPORT_INTERVAL_NS
from raftdoc.node.node import Node
from raftdoc.node.round_trips import NEARBY_NS_MAX

LEADER_HINT_TTL_NS: Final = 2 * LOAD_REPORT_INTERVAL_NS
"""How long a leader hint from a response counts as fresh. By then, the leader has announced itself."""


class LeaderTracker:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._heard: dict[GroupId, NodeId] = {}
        self._heard_ns: dict[GroupId, int] = {}

    def best_guess(self, group: GroupId) -> NodeId | None:
        """Return the best guess of a group's leader: from the local replica, else as last reported, else None."""
        replica = self._node.replicas.get(group)
        leader = None if replica is None else replica.core.leader
        if leader is not None:
            return leader
        # A stale hint comes last: if that node can no longer serve reads, its errors do not name its successor.
        guess = self._fresh_hint(group) or self.leader_for_display(group) or self._heard.get(group)
        # Avoid a hung node, which would never send a response that corrects the guess.
        return self.leader_for_display(group) if guess in self._node.staleness.silent_peers() else guess

    def leader_for_display(self, group: GroupId) -> NodeId | None:
        """Return the leader to show to users, or None.

        Unlike `best_guess`, this never uses a hint that may be days old.
        """
        node = self._node
        replica = node.replicas.get(group)
        leader = None if replica is None else replica.core.leader
        heard, silent = self._fresh_hint(group), node.staleness.silent_peers()
        return (
            leader
            or node.staleness.reported_leader(group, but=silent)
            or heard
            or node.loads.reported_leader(group, but=silent)
        )

    def _fresh_hint(self, group: GroupId) -> NodeId | None:
        """Return the leader named by a recent response, or None."""
        is_recent = group in self._heard and self._node.clock.now_ns() - self._heard_ns[group] < LEADER_HINT_TTL_NS
        return self._heard[group] if is_recent else None

    def record_hint(self, group: GroupId, leader: NodeId) -> None:
        if group not in self._heard and len(self._heard) >= GROUPS_MAX:
            # Some of these groups no longer exist, most likely the first.
            self.clear_hint(next(iter(self._heard)))
        self._heard[group] = leader
        self._heard_ns[group] = self._node.clock.now_ns()

    def clear_hint(self, group: GroupId) -> None:
        self._heard.pop(group, None)
        self._heard_ns.pop(group, None)

    def find_nearer_replicas(self, group: GroupId, hosts: Iterable[NodeId], min_index: Index) -> list[NodeId]:
        """Return the peers that are clearly nearer than the leader and have applied `min_index`, the nearest first."""
        trips_ns, applied_index = self._node.round_trips.by_peer_ns, self._node.staleness.applied_index
        leader = self.best_guess(group)
        is_led = leader is not None and self._node.is_peer_responsive(leader)
        # At about the same distance the leader is the better choice, because it is never stale.
        bound_ns = trips_ns.get(leader, inf) - NEARBY_NS_MAX if leader and is_led else inf
        near = [node for node in hosts if trips_ns.get(node, inf) < bound_ns]
        return sorted(
            (node for node in near if (applied_index(node, group) or 0) >= min_index), key=trips_ns.__getitem__
        )

    def candidates(self, group: GroupId, hosts: Iterable[NodeId]) -> list[NodeId]:
        """Return the distinct nodes to try: the leader if known, this node if it has a replica, then the hosts."""
        first = [node for node in (self.best_guess(group),) if node is not None]
        own = [self._node.node] if group in self._node.replicas else []
        return list(dict.fromkeys([*first, *own, *sorted(hosts)]))
