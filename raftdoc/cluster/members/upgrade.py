"""Raises the cluster version to that of this release, once every node runs it.

    every node reports its release            if one is older or silent, fail and name it; nothing has changed
    every node upgrades its format.json       from then on, older releases cannot open the directory
    the version is committed to the catalog   from then on, the new formats may be written

This order ensures that an older node never sees data that it does not understand. If the procedure is interrupted, it
can be restarted from the beginning on any node. Prepared nodes stay prepared, and the cluster runs at the old version
in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftdoc.cluster.descriptions import UpgradeInfo
from raftdoc.cluster.releases import ReleaseTracker
from raftdoc.cluster.services import NodeServices
from raftdoc.errors import NodeTooOld, NodeUnreachable
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.levels import CLUSTER_VERSIONS
from raftdoc.routing.outcomes import check_outcome, mark_errors_applied
from raftdoc.statemachine import commands


class ClusterUpgrader:
    def __init__(self, services: NodeServices, releases: ReleaseTracker) -> None:
        self._directory = services.directory
        self._router = services.router
        self._releases = releases

    async def finish(self, deadline_ns: int) -> UpgradeInfo:
        """Raise the cluster version to the highest that this node supports, unless it is already there.

        Raises:
            NodeTooOld: a node runs an older release.
            NodeUnreachable: a node did not respond, or could not prepare its data directory.
        """
        info = await self._raise_version(
            self._releases.own.level_max, await self._current_nodes(deadline_ns), deadline_ns
        )
        if self._directory.cluster_version < info.level:
            # The leader responded before this node applied the change. Catch up, so that this node does not reject the
            # caller's next request.
            with mark_errors_applied():
                await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        return info

    async def initialize_version(self, deadline_ns: int) -> UpgradeInfo:
        """Raise the version of a new cluster to the highest that all of its nodes support.

        Raises:
            NodeTooOld: an older node has appeared in the meantime. A retry will use that node's version.
            NodeUnreachable: a node did not respond, or could not prepare its data directory.
        """
        nodes = await self._current_nodes(deadline_ns)
        await self._releases.query_unknown_nodes(sorted(nodes))
        releases = self._releases.own, *map(self._releases.release_of, nodes)
        level = min(release.level_max for release in releases if release is not None)
        return await self._raise_version(level, nodes, deadline_ns)

    async def _raise_version(self, level: int, nodes: set[NodeId], deadline_ns: int) -> UpgradeInfo:
        before = self._directory.cluster_version
        if before >= level:
            return UpgradeInfo(before, is_raised=False)
        ready: set[NodeId] = set()
        # Sort the nodes, so that simulations are deterministic across processes.
        while others := sorted(nodes - ready):
            # Loop, because a node that joins in the meantime must be prepared too.
            await self._check_version_support(others, level)
            await self._prepare_nodes(others, level)
            ready |= nodes
            nodes = await self._current_nodes(deadline_ns)
        # The command is idempotent, so it can be repeated if its outcome is unknown.
        outcome = await self._router.write(
            CATALOG_GROUP, commands.raise_cluster_version(level), deadline_ns, has_key=True
        )
        return UpgradeInfo(check_outcome(outcome, {}).data, is_raised=True)

    async def _current_nodes(self, deadline_ns: int) -> set[NodeId]:
        """Return the nodes that belong to the cluster now. A removed node never comes back."""
        replica = await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        return {*self._directory.nodes(), *replica.core.configuration.members()}

    async def _check_version_support(self, nodes: Sequence[NodeId], level: int) -> None:
        """Raise an error unless all nodes support the cluster version. This check has no side effects."""
        await self._releases.query_unknown_nodes(nodes)
        found = {node: self._releases.upgrade_blocker(node, level) for node in nodes}
        reasons = "; ".join(reason for reason in found.values() if reason is not None)
        if any(self._releases.release_of(node) is not None for node, reason in found.items() if reason is not None):
            raise NodeTooOld(
                f"{reasons}: every node has to run raftdoc {CLUSTER_VERSIONS[level].release} or later first"
            )
        if reasons:
            raise NodeUnreachable(f"{reasons}: start it with this release, or remove it with `raftdoc cluster remove`")

    async def _prepare_nodes(self, nodes: Sequence[NodeId], level: int) -> None:
        answers = await asyncio.gather(*(self._releases.query_release(node, level) for node in nodes))
        for node, answer in zip(nodes, answers, strict=True):
            if answer is None or answer.disk_format < CLUSTER_VERSIONS[level].disk_format:
                raise NodeUnreachable(f"node {node} did not get ready for version {level}: read its log, and try again")
