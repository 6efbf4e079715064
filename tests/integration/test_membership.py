"""Real nodes join and leave under load, and no acknowledged write is lost."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import uuid
from pathlib import Path

import aiohttp
import pytest

from raftdoc.storage.data_directory import boot_sequence_number
from tests.integration.processes import DOCS, FAST, Cluster, NodeProcess, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

MEMBERS = "/v1/cluster/members"
REMOVED = REFUSED = 78


class Writers:
    """Writes documents through any running node until stopped. Each document has one idempotency key."""

    def __init__(self, cluster: Cluster, count: int = 4) -> None:
        self._cluster = cluster
        self._count = count
        self._is_stopping = False
        self.acknowledged: dict[str, str] = {}

    async def __aenter__(self) -> Writers:
        self._tasks = [asyncio.ensure_future(self._write(number)) for number in range(self._count)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    async def wait_for_more_writes(self, count: int) -> None:
        target = len(self.acknowledged) + count

        async def has_enough_writes() -> bool:
            return len(self.acknowledged) >= target

        await wait_until(f"{count} more writes are acknowledged", has_enough_writes)

    async def _write(self, number: int) -> None:
        sequence = 0
        while not self._is_stopping:
            sequence += 1
            id = f"w-{number}-{sequence}"
            headers = {"Idempotency-Key": str(uuid.uuid4()), "Raftdoc-Timeout": "5s"}
            attempt = sequence
            while id not in self.acknowledged and not self._is_stopping:
                attempt += 1
                node = self._cluster.nodes[attempt % len(self._cluster.nodes)]
                try:
                    status, _, got = await self._cluster.request(
                        node, "PUT", f"{DOCS}/{id}", body={"n": 1}, headers=headers
                    )
                except (aiohttp.ClientError, OSError, TimeoutError):
                    await asyncio.sleep(0.01)
                else:
                    if status in (200, 201):
                        self.acknowledged[id] = got["ETag"]
            await asyncio.sleep(self._cluster.load_pause_s)


async def fetch_member_state(cluster: Cluster, on: NodeProcess, node: str) -> str:
    status, answer, _ = await cluster.request(on, "GET", f"{MEMBERS}/{node}")
    return str(answer["state"]) if status == 200 else "none"


async def join(cluster: Cluster, via: NodeProcess) -> NodeProcess:
    """Start a new node, and wait until it has joined and is ready."""
    node = cluster.plan_joining_node(via, extra=FAST)
    node.start()
    cluster.nodes.append(node)
    await cluster.wait_until_ready([node])
    await wait_for_member_state(cluster, via, node.id, "member")
    return node


async def wait_for_member_state(cluster: Cluster, on: NodeProcess, node: str, state: str) -> None:
    async def has_reached_state() -> bool:
        return await fetch_member_state(cluster, on, node) == state

    await wait_until(f"{node} is {state}", has_reached_state)


async def remove(cluster: Cluster, via: NodeProcess, node: str) -> None:
    await cluster.write_until_accepted("DELETE", f"{MEMBERS}/{node}", via=via)
    await wait_for_member_state(cluster, via, node, "removed")


async def check_documents(cluster: Cluster, acknowledged: dict[str, str]) -> None:
    """Check the ETag of every acknowledged document, spreading the reads over all nodes."""
    for number, (id, tag) in enumerate(sorted(acknowledged.items())):
        node = cluster.nodes[number % len(cluster.nodes)]
        status, answer, headers = await cluster.request(node, "GET", f"{DOCS}/{id}")
        assert (status, headers.get("ETag")) == (200, tag), (node.id, id, answer)


async def fetch_replica_nodes(cluster: Cluster, on: NodeProcess) -> list[str]:
    _, database, _ = await cluster.request(on, "GET", "/v1/dbs/shop")
    return list(database["replicas"])


async def test_a_fourth_node_joins_and_the_leader_is_removed_under_load(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        async with Writers(cluster) as writers:
            await writers.wait_for_more_writes(100)
            await join(cluster, cluster.nodes[0])
            await writers.wait_for_more_writes(100)
            leader = await cluster.wait_for_leader("shop")
            other = next(node for node in cluster.nodes if node is not leader)
            await remove(cluster, other, leader.id)
            assert leader.wait() == REMOVED
            cluster.nodes.remove(leader)
            await writers.wait_for_more_writes(100)
        assert leader.id not in await fetch_replica_nodes(cluster, other)
        assert len(await fetch_replica_nodes(cluster, other)) == 3
        await check_documents(cluster, writers.acknowledged)
        leader.start()
        assert leader.wait() == REMOVED
        assert "was removed" in leader.log_path.read_text()


@pytest.mark.long
async def test_a_killed_node_is_replaced_under_load(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        async with Writers(cluster) as writers:
            await writers.wait_for_more_writes(100)
            dead = await cluster.wait_for_leader("shop")
            dead.kill()
            cluster.nodes.remove(dead)
            via = cluster.nodes[0]
            newcomer = await join(cluster, via)
            await remove(cluster, via, dead.id)
            await writers.wait_for_more_writes(100)
        assert newcomer.id in await fetch_replica_nodes(cluster, via)
        await check_documents(cluster, writers.acknowledged)


async def test_a_node_that_joins_may_be_killed_and_started_again(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        newcomer = await join(cluster, cluster.nodes[0])
        newcomer.kill()
        newcomer.start()
        await cluster.wait_until_ready([newcomer])
        newcomer.signal(signal.SIGTERM)
        assert newcomer.wait() == 0
        stranger = cluster.plan_joining_node(cluster.nodes[0], extra=FAST, id=newcomer.id, data=tmp_path / "another")
        stranger.start()
        assert stranger.wait() == REMOVED
        assert "the id of a node is never used again" in stranger.log_path.read_text()


async def test_node_with_a_copied_data_directory_is_rejected_while_the_original_runs(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        n1, n2, _ = cluster.nodes
        n2.stop()
        copy = cluster.plan_joining_node(n1, id=n2.id, data=tmp_path / "copy" / n2.id, extra=FAST)
        shutil.copytree(n2.data, copy.data)
        n2.start()
        await cluster.wait_until_ready()
        copy.start()

        async def has_logged_rejection() -> bool:
            return "another process runs as node n2, and is connected" in copy.log_path.read_text()

        await wait_until("the copy is refused", has_logged_rejection)
        copy.kill()
        await cluster.wait_until_ready()
        assert "n2 has started since" not in n2.log_path.read_text()


async def test_disk_restored_from_an_old_image_loses_no_acknowledged_write(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        n1, n2, n3 = cluster.nodes
        n2.stop()
        shutil.copytree(n2.data, tmp_path / "image")
        n2.start()
        await cluster.wait_until_ready()

        async def has_seen_restart() -> bool:
            starts = json.loads((n3.data / "known_starts.json").read_text())
            return "n2" in starts and boot_sequence_number(starts["n2"]) == 2

        await wait_until("n3 knows that n2 has started again", has_seen_restart)
        n3.kill()
        for number in range(5):
            await cluster.write_until_accepted("PUT", f"{DOCS}/{number}", body={"n": number}, via=n1)
        n1.kill()
        n2.kill()
        # After the image is restored, only n1 has these writes. n2 and n3 would form a majority without them.
        shutil.rmtree(n2.data)
        shutil.move(tmp_path / "image", n2.data)
        n3.start()
        n2.start()
        assert n2.wait() == REFUSED
        assert "newer copy of this data directory" in n2.log_path.read_text()
        n2.start()
        assert n2.wait() == REFUSED, "a supervisor must not bring it in by trying often"
        n1.start()
        await cluster.wait_until_ready([n1, n3])
        for number in range(5):
            status, answer, _ = await cluster.request(n3, "GET", f"{DOCS}/{number}")
            assert (status, answer) == (200, {"_id": str(number), "n": number})


async def test_all_nodes_may_get_new_addresses_at_once(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        await cluster.write_until_accepted("PUT", f"{DOCS}/1", body={}, via=cluster.nodes[0])
    # Start again with the same data directories, on different ports.
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        status, _, _ = await cluster.request(cluster.nodes[1], "GET", f"{DOCS}/1")
        assert status == 200
