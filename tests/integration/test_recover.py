"""The `raftdoc cluster` commands, on a healthy cluster and on one that has lost its majority."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftdoc.client.control import call
from tests.integration.processes import DOCS, FAST, Cluster, NodeProcess
from tests.support.forked import ForkedCommand, run_forked

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

RUN_TIMEOUT_S = 120
REMOVED = 78


async def run_cluster_command(*arguments: str) -> tuple[int, str]:
    """Run `raftdoc cluster ...`, and return its exit code and combined output."""
    with TemporaryDirectory() as folder:
        output = Path(folder, "output")
        command = ForkedCommand(["cluster", *arguments], output)
        try:
            return await asyncio.to_thread(command.wait, RUN_TIMEOUT_S), output.read_text()
        finally:
            command.kill()


async def start_joining_node(cluster: Cluster, via: NodeProcess, id: str = "") -> NodeProcess:
    node = cluster.plan_joining_node(via, extra=FAST, id=id)
    node.start()
    cluster.nodes.append(node)
    return node


async def test_cluster_commands_report_progress_and_completion(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        first = cluster.nodes[0]
        url = ["--url", first.url]
        newcomer = await start_joining_node(cluster, first)
        code, text = await run_cluster_command("add", newcomer.id, *url)
        assert (code, text.splitlines()[-1]) == (0, "node n4 is member")
        cluster.node("n3").kill()
        # Wait for a leader, because without one the command would fail immediately.
        await cluster.wait_for_leader("shop")
        code, text = await run_cluster_command("remove", "n2", *url)
        assert code == 0, text
        assert "node n2 is removed; 0 replicas are still on it" in text
        removed = cluster.node("n2")
        assert removed.wait() == REMOVED
        # The node stays removed even if it restarts with an empty data directory.
        shutil.rmtree(removed.data)
        removed.start()
        assert removed.wait() == REMOVED
        code, text = await run_cluster_command("remove", "n4", *url)
        assert code == 1, text
        assert "quorum_at_risk" in text or "no_leader" in text
        code, text = await run_cluster_command("replace", "n3", "n9", "--wait", "1", *url)
        assert code == 1
        assert "n9 is not known yet" in text
        code, text = await run_cluster_command("status", *url)
        assert code == 0
        assert "removed: n2" in text


async def test_sole_survivor_of_three_nodes_recovers_with_all_its_data(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        survivor, *lost = cluster.nodes
        for number in range(20):
            await cluster.write_until_accepted("PUT", f"{DOCS}/{number}", body={"n": number}, via=survivor)
        directory = ["recover", str(survivor.data), "--survivors", survivor.id]
        code, text = await run_cluster_command(*directory)
        assert (code, "in use by another process" in text) == (78, True), text
        survivor.kill()
        code, text = await run_cluster_command(*directory, "--accept-data-loss")
        assert code == 1
        assert "answers: the cluster is not lost" in text
        assert "a proxy at the http_advertise of a node counts as that node" in text
        for node in lost:
            node.kill()
        code, text = await run_cluster_command(*directory)
        assert (code, "--accept-data-loss" in text) == (1, True), text
        code, text = await run_cluster_command(*directory, "--accept-data-loss")
        assert code == 0, text
        cluster.nodes[:] = [survivor]
        survivor.start()
        await cluster.wait_until_ready()
        for number in range(20):
            status, answer, _ = await cluster.request(survivor, "GET", f"{DOCS}/{number}")
            assert (status, answer) == (200, {"_id": str(number), "n": number})
        for node in lost:
            code, text = await run_cluster_command("remove", node.id, "--url", survivor.url)
            assert code == 0, text
            # The output must not suggest starting a node: lost nodes must never restart, and the removal does not need
            # them.
            assert "start a node" not in text
        newcomer = await start_joining_node(cluster, survivor, "n4")
        code, text = await run_cluster_command("add", newcomer.id, "--url", survivor.url)
        assert code == 0, text
        await cluster.write_until_accepted("PUT", f"{DOCS}/new", body={}, via=newcomer)


async def test_database_that_has_lost_a_shard_rejects_requests_until_it_is_renamed(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop", parts=3, placement={"replicas": 1})
        for number in range(20):
            await cluster.write_until_accepted("PUT", f"{DOCS}/{number}", body={}, via=cluster.nodes[0])
        _, info, _ = await cluster.request(cluster.nodes[0], "GET", "/v1/dbs/shop")
        survivor = cluster.node(info["replicas"][0])
        for node in cluster.nodes:
            node.kill()
        code, text = await run_cluster_command(
            "recover", str(survivor.data), "--survivors", survivor.id, "--accept-data-loss"
        )
        assert (code, "shop loses data" in text) == (0, True), text
        cluster.nodes[:] = [survivor]
        survivor.start()
        await cluster.wait_until_ready()
        for method, path in (("GET", DOCS), *[("GET", f"{DOCS}/{n}") for n in range(20)], ("DELETE", f"{DOCS}/1")):
            status, answer, _ = await cluster.request(survivor, method, path)
            assert (status, "has lost data" in answer.get("detail", "")) == (409, True), answer
        rename = f"{survivor.url}/v1/dbs/shop/rename"
        renamed = call("POST", rename, b'{"to": "rest"}', content_type="application/json", raftdoc_restore="yes")
        assert renamed.status == 200, renamed
        status, answer, _ = await cluster.request(survivor, "GET", DOCS.replace("shop", "rest"))
        assert (status, len(answer["documents"]) < 20) == (200, True)


async def test_wholly_lost_database_rejects_requests_until_it_is_restored(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop", placement={"replicas": 1})
        await cluster.write_until_accepted("PUT", f"{DOCS}/1", body={}, via=cluster.nodes[0])
        _, info, _ = await cluster.request(cluster.nodes[0], "GET", "/v1/dbs/shop")
        survivor = next(node for node in cluster.nodes if node.id not in info["replicas"])

        def backup(action: str) -> subprocess.CompletedProcess[str]:
            return run_forked("backup", action, "shop", str(tmp_path / "backups"), "--url", survivor.url)

        assert (await asyncio.to_thread(backup, "create")).returncode == 0
        for node in cluster.nodes:
            node.kill()
        code, text = await run_cluster_command(
            "recover", str(survivor.data), "--survivors", survivor.id, "--accept-data-loss"
        )
        assert code == 0, text
        lost, cluster.nodes[:] = [node.id for node in cluster.nodes if node is not survivor], [survivor]
        survivor.start()
        await cluster.wait_until_ready()
        for method, path in (("GET", DOCS), ("DELETE", f"{DOCS}/1")):
            status, answer, _ = await cluster.request(survivor, method, path)
            assert (status, "has lost data" in answer.get("detail", "")) == (409, True), answer
        assert "Delete it" in (await asyncio.to_thread(backup, "restore")).stderr
        for id in lost:
            code, text = await run_cluster_command("remove", id, "--url", survivor.url)
            assert code == 0, text
        await cluster.write_until_accepted("DELETE", "/v1/dbs/shop", via=survivor)
        restored = await asyncio.to_thread(backup, "restore")
        assert restored.returncode == 0, restored.stderr
        assert (await cluster.request(survivor, "GET", f"{DOCS}/1"))[0] == 200
