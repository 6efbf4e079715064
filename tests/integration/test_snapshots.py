"""A node that is down past the log's retention catches up by snapshot. Uses real processes and RocksDB."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integration.processes import DOCS, FAST, Cluster, NodeProcess, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

MIB = 1 << 20
SMALL_LOG = ["--log-segment-bytes", "4MiB", "--log-bytes-max", "16MiB"]
ATTEMPTS_MAX = 20
"""Retries are needed because, on a busy machine, a node with such a short election timeout sometimes rejects writes."""


async def write(cluster: Cluster, node: NodeProcess, first: int, stop: int) -> None:
    """Create documents of 100 kB."""
    for start in range(first, stop, 80):
        lines = [json.dumps({"_id": f"d{n}", "pad": f"{n:06d}" * 16_000}) for n in range(start, min(start + 80, stop))]
        headers = {"Content-Type": "application/x-ndjson", "Idempotency-Key": f"from-{start}", "Raftdoc-Timeout": "60s"}
        for _ in range(ATTEMPTS_MAX):
            body = io.BytesIO("\n".join(lines).encode())
            async with cluster.session.post(node.url + DOCS, data=body, headers=headers) as answer:
                status, text = answer.status, await answer.text()
            if '"code":"unavailable"' not in text:
                break
            await cluster.wait_for_leader("shop")
        assert status == 200, text
        assert json.loads(text.splitlines()[-1]).get("failed", 0) == 0


async def fetch_applied_indexes(cluster: Cluster, asked: NodeProcess) -> dict[str, int]:
    """Return each node's applied index in the `shop` group, and the commit index under the key `commit`."""
    _, status, _ = await cluster.request(asked, "GET", "/v1/cluster")
    group = next(group for group in status["groups"] if group["database"] == "shop")
    indexes = {replica["node"]: replica["applied_index"] or 0 for replica in group["replicas"]}
    return {**indexes, "commit": group["commit_index"]}


async def fetch_metric(cluster: Cluster, node: NodeProcess, name: str) -> float:
    async with cluster.session.get(node.url + "/metrics") as answer:
        lines = (await answer.text()).splitlines()
    return float(next(line for line in lines if line.startswith(name + " ")).split()[1])


def inspect(node: NodeProcess) -> dict[str, Any]:
    """Return the `raftdoc inspect` report of the `shop` group on a stopped node, with recomputed digests."""
    command = [sys.executable, "-m", "raftdoc", "inspect", str(node.data), "--digest", "--json"]
    report = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    group = next(group for group in report["groups"] if "orders" in group["digest"])
    assert group["differing"] == []
    return group  # type: ignore[no-any-return]


async def make_follower_lag(cluster: Cluster) -> tuple[NodeProcess, NodeProcess]:
    """Kill a follower and write more than the log's budget. Return the follower and the leader."""
    await cluster.create_database("shop")
    leader = await cluster.wait_for_leader("shop")
    victim = next(node for node in cluster.nodes if node is not leader)
    await write(cluster, leader, 0, 10)
    victim.kill()
    await write(cluster, leader, 10, 900)

    async def is_within_budget() -> bool:
        return await fetch_metric(cluster, leader, "raftdoc_log_bytes") <= 48 * MIB

    await wait_until("the log has let go", is_within_budget)
    return victim, leader


async def wait_until_caught_up(cluster: Cluster, leader: NodeProcess) -> None:
    async def is_caught_up() -> bool:
        indexes = await fetch_applied_indexes(cluster, leader)
        return min(indexes.values()) >= indexes["commit"]

    await wait_until("all nodes have everything", is_caught_up)


def check_digests_match(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.stop()
    found = [inspect(node)["digest"]["orders"] for node in cluster.nodes]
    assert len(set(found)) == 1, found


async def test_node_lagging_beyond_log_retention_catches_up_by_snapshot(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=[*FAST, *SMALL_LOG]) as cluster:
        victim, leader = await make_follower_lag(cluster)
        victim.start()
        await cluster.wait_until_ready([victim])
        await write(cluster, leader, 900, 950)
        await wait_until_caught_up(cluster, leader)
        assert await fetch_metric(cluster, victim, "raftdoc_snapshots_installed_total") >= 1
        assert any("snapshot begins" in node.log_path.read_text() for node in cluster.nodes)
        assert "snapshot installed" in victim.log_path.read_text()
        check_digests_match(cluster)


@pytest.mark.long
async def test_kill_9_in_the_middle_of_an_install_leaves_the_old_state_or_the_new(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=[*FAST, *SMALL_LOG]) as cluster:
        victim, leader = await make_follower_lag(cluster)

        def has_logged(line: str) -> bool:
            return line in victim.log_path.read_text()

        async def has_snapshot_started() -> bool:
            return has_logged("snapshot comes")

        async def has_received() -> bool:
            return await fetch_metric(cluster, victim, "raftdoc_snapshot_received_raw_bytes_total") > 20 * MIB

        async def is_installed() -> bool:
            return has_logged("snapshot installed")

        for moment in (has_snapshot_started, has_received, is_installed):
            victim.log_path.write_text("")
            victim.start()
            await wait_until(moment.__name__, moment)
            victim.kill()
            if has_logged("snapshot installed"):
                # The install finished before the kill, so there is nothing left to interrupt.
                break
        victim.start()
        await cluster.wait_until_ready([victim])
        await wait_until_caught_up(cluster, leader)
        check_digests_match(cluster)
