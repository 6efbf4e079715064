"""A rolling upgrade under load: one node at a time, with occasional rollbacks, until it is finished."""

from __future__ import annotations

import asyncio
import io
import subprocess
import zipfile
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from jepsen_lite.cluster import Cluster
from jepsen_lite.faults.fault import FaultContext, FaultDefaults

ROOT: Final = Path(__file__).resolve().parents[3]
PREVIOUS_RELEASE_COMMIT: Final = "567b324d"
"""The commit of 0.6.0, the release before this one."""
ROLLBACK_PROBABILITY: Final = 0.2
"""The probability of rolling a node back to the older release, while that is still possible."""


@dataclass(slots=True)
class Upgrade(FaultDefaults):
    """Starts all nodes on the previous release. It is noticed when upgraded nodes report the cluster version."""

    upgraded: set[str] = field(default_factory=set)
    is_finished: bool = False

    def unavailable_reason(self) -> str | None:
        found = _run_git("cat-file", "-e", f"{PREVIOUS_RELEASE_COMMIT}^{{commit}}")
        return None if found is not None else f"commit {PREVIOUS_RELEASE_COMMIT} is not in this clone"

    def configure_cluster(self, cluster: Cluster) -> None:
        archive = _run_git("archive", "--format=zip", PREVIOUS_RELEASE_COMMIT, "raftdoc")
        assert archive is not None, PREVIOUS_RELEASE_COMMIT
        with zipfile.ZipFile(io.BytesIO(archive)) as files:
            files.extractall(_older_release_directory(cluster))
        for node in cluster.founders:
            self._select_release(cluster, node, is_newer=False)

    async def start(self, world: FaultContext) -> Any:
        """Restart a node with the other release, or finish the upgrade once all nodes have the newer one."""
        if self.is_finished:
            return "finished"
        cluster, older = world.cluster, [node for node in world.cluster.founders if node not in self.upgraded]
        if not older:
            self.is_finished = await _finish_upgrade(world)
            return "finished" if self.is_finished else "cannot be finished now"
        is_newer = not self.upgraded or world.random.random() >= ROLLBACK_PROBABILITY
        node = world.random.choice(older if is_newer else sorted(self.upgraded))
        if node in world.hurt:
            return "busy"
        await cluster.stop(node)
        self._select_release(cluster, node, is_newer=is_newer)
        cluster.start(node)
        return {"node": node, "release": "this one" if is_newer else "the older one"}

    async def stop(self, world: FaultContext) -> Any:
        return sorted(self.upgraded)

    async def count_observed_effects(self, world: FaultContext) -> int:
        views = await asyncio.gather(*(world.cluster.fetch_view(node) for node in self.upgraded))
        return sum(view is not None and "level" in view for view in views)

    def _select_release(self, cluster: Cluster, node: str, *, is_newer: bool) -> None:
        """Choose the release that a node runs at its next start."""
        one = cluster.nodes[node]
        if is_newer:
            self.upgraded.add(node)
            del one.environment["PYTHONPATH"]
        else:
            self.upgraded.discard(node)
            one.environment["PYTHONPATH"] = str(_older_release_directory(cluster))


def _older_release_directory(cluster: Cluster) -> Path:
    return cluster.directory.resolve() / "older-release"


async def _finish_upgrade(world: FaultContext) -> bool:
    for node in world.cluster.running_nodes():
        status, _ = await world.cluster.send_request(node, "/v1/cluster/finish-upgrade", method="POST")
        if status == HTTPStatus.OK:
            return True
    return False


def _run_git(*arguments: str) -> bytes | None:
    """Return the output of a git command, or None if it fails."""
    try:
        return subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return None
