"""Tracks whether a majority of the nodes could work together, given the nemesis's actions.

With a majority, clients must get responses, except during elections. Without one, a lack of responses is not an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping

from jepsen_lite.clock import Clock
from jepsen_lite.cluster import Cluster
from jepsen_lite.links import LinkProxies
from jepsen_lite.observer import LeaderObserver
from raftdoc.ids import CATALOG_GROUP

INTERVAL_S = 0.1
STALL_NS = 500_000_000
"""A longer gap between two polls means that the harness was starved, and the gap does not
count as time with a quorum.
"""
START_S_MAX = 10.0
"""The time allowed for a process to start, on a machine that is also busy with other work."""


def has_quorum(voters: Collection[str], is_up: Callable[[str], bool], hears: Callable[[str, str], bool]) -> bool:
    """Return whether some voter can lead: it and the nodes that it has two-way links with form a majority."""
    up = [node for node in voters if is_up(node)]
    return any(
        2 * sum(node == other or (hears(node, other) and hears(other, node)) for other in up) > len(voters)
        for node in up
    )


def partition_side_of(node: str, up: Collection[str], hears: Callable[[str, str], bool]) -> frozenset[str]:
    """Return the node's side of a clean partition: a set of nodes connected to each other and to no others.

    Two nodes also count as connected if a third can relay between them. Return an empty set if the partition is not
    clean. In a long chain, for example, a node may reach a majority and still be cut off from a leader that stays in
    office.
    """

    def linked_nodes(one: str) -> frozenset[str]:
        return frozenset(other for other in up if one == other or (hears(one, other) and hears(other, one)))

    def connected_nodes(one: str) -> frozenset[str]:
        return frozenset().union(*map(linked_nodes, linked_nodes(one)))

    side = connected_nodes(node)
    return side if node in up and all(connected_nodes(other) == side for other in side) else frozenset()


def has_majority_of_all_groups(side: frozenset[str], voters: Mapping[int, Collection[str]], replica_count: int) -> bool:
    """Return whether `side` has a majority of every group. A moving group needs one of its old and new voters."""
    return all(
        2 * len(set(nodes) - side) < (len(nodes) if group == CATALOG_GROUP else min(len(nodes), replica_count))
        for group, nodes in voters.items()
    )


class QuorumWatch:
    """Records when there is a quorum, from the harness's own knowledge of processes, links and disks."""

    def __init__(self, cluster: Cluster, links: LinkProxies, observer: LeaderObserver, clock: Clock) -> None:
        self.spans: list[list[int]] = []
        """The start and end of each period with a quorum, in ns since the run began."""
        self._cluster = cluster
        self._links = links
        self._observer = observer
        self._clock = clock
        self._started_s: dict[str, float] = {}
        """The start time of each running node that has not responded since it started."""
        self._pids: dict[str, int | None] = {}

    def serving_side(self, node: str, replica_count: int) -> frozenset[str]:
        """Return the node's side if the node is required to serve the whole database, or else an empty set.

        Only the nodes know where the replicas are, so every node on the side must agree that the side has enough of
        them.
        """
        up = [one for one in self._cluster.founders if self._is_up(one)]
        side = partition_side_of(node, up, self._links.can_deliver)
        told = self._observer.voters
        is_enough = all(one in told and has_majority_of_all_groups(side, told[one], replica_count) for one in side)
        return side if is_enough else frozenset()

    async def run(self) -> None:
        """Watch until cancelled."""
        was_there = False
        while True:
            now_ns = self._clock.now_ns()
            up = [node for node in self._cluster.founders if self._is_up(node)]
            is_there = all(has_quorum(one, up.__contains__, self._links.can_deliver) for one in self._voter_sets(up))
            if is_there and was_there and now_ns - self.spans[-1][1] < STALL_NS:
                self.spans[-1][1] = now_ns
            elif is_there:
                self.spans.append([now_ns, now_ns])
            was_there = is_there
            await asyncio.sleep(INTERVAL_S)

    def _voter_sets(self, up: Collection[str]) -> list[Collection[str]]:
        """Return the sets of nodes that each need a majority. A placement may put most voters into one region."""
        views = [self._observer.voters.get(node, {}) for node in up] if self._cluster.regions else []
        return [self._cluster.founders, *(voters for view in views for voters in view.values())]

    def _is_up(self, node: str) -> bool:
        """Return whether a node is expected to work. A starting node gets START_S_MAX of grace."""
        cluster = self._cluster
        pid, before = cluster.pid(node), self._pids.get(node)
        self._pids[node] = pid
        # Compare the pids, because a node can be killed and restarted between two polls.
        if pid is None or before not in (None, pid):
            self._started_s[node] = float("inf")
            return False
        if node in self._started_s:
            now_s = self._clock.unstarved_elapsed_s()
            since_s = self._started_s[node] = min(self._started_s[node], now_s)
            if self._observer.is_responding(node):
                del self._started_s[node]
            elif now_s - since_s < START_S_MAX:
                return False
        disk = cluster.disks.get(node)
        return not cluster.nodes[node].is_paused and (disk is None or not disk.is_full)
