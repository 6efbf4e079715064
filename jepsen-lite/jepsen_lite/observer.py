"""Tracks the leader: polls every node about twice a second, bypassing the proxies, and records changes."""

from __future__ import annotations

import asyncio
from typing import Any

from jepsen_lite.clock import Clock
from jepsen_lite.cluster import Cluster, node_of
from raftdoc.ids import CATALOG_GROUP

INTERVAL_S = 0.4


class LeaderObserver:
    """The roles and terms of the workload's group, as the nodes themselves report them."""

    def __init__(self, cluster: Cluster, clock: Clock, database: str = "jepsen") -> None:
        self.leader: str | None = None
        self.changes: list[dict[str, Any]] = []
        self.voters: dict[str, dict[int, list[str]]] = {}
        """The voters of the catalog and of each of the database's groups, as last reported by each node."""
        self._cluster = cluster
        self._clock = clock
        self._database = database
        self._last: dict[str, tuple[str, int]] = {}

    def is_responding(self, node: str) -> bool:
        """Return whether a node responded to the last poll."""
        return self._last.get(node, ("silent", 0))[0] != "silent"

    def is_database_voter(self, node: str) -> bool:
        """Return whether a node last reported itself as a voter in one of the database's groups."""
        return any(node in voters for group, voters in self.voters.get(node, {}).items() if group != CATALOG_GROUP)

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            await asyncio.gather(*(self._poll_node(node) for node in tuple(self._cluster.nodes)))
            await asyncio.sleep(INTERVAL_S)

    async def _poll_node(self, node: str) -> None:
        view = None
        if self._cluster.is_running(node) and not self._cluster.nodes[node].is_paused:
            view = await self._cluster.fetch_view(node)
        if view is not None:
            self.voters[node] = _voters_by_group(view, self._database)
        role, term = _reported_role_and_term(view, node, self._database)
        if role == "leader":
            self.leader = node
        if self._last.get(node) != (role, term):
            self._last[node] = role, term
            self.changes.append({"time": self._clock.now_ns(), "node": node, "role": role, "term": term})


def _voters_by_group(view: dict[str, Any], database: str) -> dict[int, list[str]]:
    """Return the voters of each group, omitting a newly created replica that knows no members yet."""
    return {
        group["id"]: [node_of(one["node"]) for one in group["replicas"] if one["role"] != "learner"]
        for group in view["groups"]
        if group["replicas"] and (group["id"] == CATALOG_GROUP or group["database"] == database)
    }


def _reported_role_and_term(view: dict[str, Any] | None, node: str, database: str) -> tuple[str, int]:
    """Return the role and the term that a node reports for the group."""
    if view is None:
        return "silent", 0
    for group in view["groups"]:
        if group["database"] == database:
            role = next((one["role"] for one in group["replicas"] if node_of(one["node"]) == node), "none")
            return role, group["term"]
    return "none", 0
