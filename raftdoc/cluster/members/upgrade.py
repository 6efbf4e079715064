"""Raises the cluster version to that of this release, once every node runs it.

    every node says what it runs              one that is older or silent is named, and nothing was done
    every node raises its format.json         from then on no older release opens the directory
    the version is committed to the catalog     from then on what is new may be written

In this order no older node can meet anything that it does not know. Broken off anywhere, it is begun again from the
start, on any node: a node that is ready stays so, and the cluster continues at the old version until then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftdoc.cluster.descriptions import UpgradeInfo
from raftdoc.cluster.releases import Releases
from raftdoc.errors import NodeTooOld, NodeUnreachable
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.levels import LEVELS
from raftdoc.routing.directory import Directory
from raftdoc.routing.outcomes import applied, result_of
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands


class Upgrade:
    def __init__(self, directory: Directory, router: Router, releases: Releases) -> None:
        self._directory = directory
        self._router = router
        self._releases = releases

    async def finish(self, deadline_ns: int) -> UpgradeInfo:
        """Raise the cluster version to the highest that this node knows, unless it is there.

        Raises:
            NodeTooOld: a node runs an older release.
            NodeUnreachable: one has not been heard from, or could not get ready.
        """
        info = await self._raise_to(self._releases.own.level_max, await self._nodes(deadline_ns), deadline_ns)
        if self._directory.level < info.level:
            # The leader has answered first. This node must not refuse what the caller asks for next.
            with applied():
                await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        return info

    async def begin(self, deadline_ns: int) -> UpgradeInfo:
        """Raise the version of a new cluster to the highest that all of its nodes know.

        Raises:
            NodeTooOld: an older node has appeared in the meantime; another try takes its version.
            NodeUnreachable: a node has not been heard from, or could not get ready.
        """
        nodes = await self._nodes(deadline_ns)
        await self._releases.look(sorted(nodes))
        releases = self._releases.own, *map(self._releases.of, nodes)
        level = min(release.level_max for release in releases if release is not None)
        return await self._raise_to(level, nodes, deadline_ns)

    async def _raise_to(self, level: int, nodes: set[NodeId], deadline_ns: int) -> UpgradeInfo:
        before = self._directory.level
        if before >= level:
            return UpgradeInfo(before, is_raised=False)
        ready: set[NodeId] = set()
        # In the order of their names, so that a simulation is the same in every process.
        while others := sorted(nodes - ready):
            # A node that joins in the meantime must be ready as well.
            await self._check(others, level)
            await self._get_ready(others, level)
            ready |= nodes
            nodes = await self._nodes(deadline_ns)
        # The command is idempotent, so it can be repeated if its outcome is unknown.
        outcome = await self._router.write(CATALOG_GROUP, commands.raise_level(level), deadline_ns, has_key=True)
        return UpgradeInfo(result_of(outcome, {}).data, is_raised=True)

    async def _nodes(self, deadline_ns: int) -> set[NodeId]:
        """Return the nodes that belong to the cluster now. A removed node never comes back."""
        replica = await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        return {*self._directory.nodes(), *replica.core.configuration.members()}

    async def _check(self, nodes: Sequence[NodeId], level: int) -> None:
        """Refuse if a node does not know the cluster version; this check changes nothing."""
        await self._releases.look(nodes)
        found = {node: self._releases.hindrance(node, level) for node in nodes}
        reasons = "; ".join(reason for reason in found.values() if reason is not None)
        if any(self._releases.of(node) is not None for node, reason in found.items() if reason is not None):
            raise NodeTooOld(f"{reasons}: every node has to run raftdoc {LEVELS[level].release} or later first")
        if reasons:
            raise NodeUnreachable(f"{reasons}: start it with this release, or remove it with `raftdoc cluster remove`")

    async def _get_ready(self, nodes: Sequence[NodeId], level: int) -> None:
        answers = await asyncio.gather(*(self._releases.ask(node, level) for node in nodes))
        for node, answer in zip(nodes, answers, strict=True):
            if answer is None or answer.disk_format < LEVELS[level].disk_format:
                raise NodeUnreachable(f"node {node} did not get ready for version {level}: read its log, and try again")
