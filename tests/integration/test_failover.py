"""Failover on three real nodes: acknowledged writes survive the loss of any node."""

from __future__ import annotations

import asyncio
import signal
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.integration.processes import DOCS, FAST, PATIENT, Cluster, NodeProcess, wait_until
from tests.support.long import long_case

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


class Writers:
    """Writes documents through any responsive node until stopped. Each document has one idempotency key."""

    def __init__(self, cluster: Cluster, count: int, name: str = "w") -> None:
        self._cluster = cluster
        self._count = count
        self._name = name
        self._stopping = asyncio.Event()
        self.acknowledged: dict[str, str] = {}

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._count):
                tasks.create_task(self._write(number))

    def stop(self) -> None:
        self._stopping.set()

    async def wait_for_writes(self, count: int) -> None:
        async def has_enough_writes() -> bool:
            return len(self.acknowledged) >= count

        await wait_until(f"{count} writes are acknowledged", has_enough_writes)

    async def _write(self, number: int) -> None:
        sequence = 0
        while not self._stopping.is_set():
            sequence += 1
            id = f"{self._name}-{number}-{sequence}"
            self.acknowledged[id] = await self._put(number + sequence, id)

    async def _put(self, start: int, id: str) -> str:
        """Put a document, retrying on each node in turn with the same key, and return its ETag."""
        headers = {"Idempotency-Key": str(uuid.uuid4())}
        attempt = start
        while True:
            node = self._cluster.nodes[attempt % len(self._cluster.nodes)]
            attempt += 1
            try:
                status, answer, got = await self._cluster.request(
                    node, "PUT", f"{DOCS}/{id}", body={"n": 1}, headers={**headers, "Raftdoc-Timeout": "5s"}
                )
            except (aiohttp.ClientError, OSError, TimeoutError):
                await asyncio.sleep(0)
                continue
            if status == 201:
                return got["ETag"]
            assert status in (503, 504), (status, answer)


async def list_document_ids(cluster: Cluster, node: NodeProcess) -> set[str]:
    """Return the ids of all documents, from a linearizable listing on `node`."""
    found: set[str] = set()
    cursor = ""
    while True:
        status, page, _ = await cluster.request(node, "GET", f"{DOCS}?limit=1000{cursor}")
        assert status == 200, page
        for document in page["documents"]:
            assert document["_id"] not in found, "a document is listed twice"
            found.add(document["_id"])
        if page["cursor"] is None:
            return found
        cursor = f"&cursor={page['cursor']}"


async def read_etags(cluster: Cluster, node: NodeProcess, ids: Iterable[str]) -> dict[str, str]:
    """Return the ETag of each document. Reads run concurrently, so that they share round trips to the leader."""
    left, found = iter(ids), {}

    async def read() -> None:
        for id in left:
            status, answer, headers = await cluster.request(node, "GET", f"{DOCS}/{id}")
            assert status == 200, answer
            found[id] = headers["ETag"]

    await asyncio.gather(*(read() for _ in range(32)))
    return found


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [1, long_case(3)])
async def test_leader_killed_under_load_loses_and_duplicates_no_acknowledged_write(tmp_path: Path, rounds: int) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        for number in range(rounds):
            await run_failover_round(cluster, f"round{number}")


async def run_failover_round(cluster: Cluster, name: str) -> None:
    writers = Writers(cluster, 16, name)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(writers.run())
        await writers.wait_for_writes(300)
        old = await cluster.wait_for_leader("shop")
        old.kill()
        new = await cluster.wait_for_leader("shop", [node for node in cluster.nodes if node is not old])
        assert new is not old
        await writers.wait_for_writes(600)
        writers.stop()
    old.start()
    await cluster.wait_until_ready()
    for node in cluster.nodes:
        lost = set(writers.acknowledged) - await list_document_ids(cluster, node)
        assert not lost, f"{len(lost)} acknowledged writes are not on {node.id}"
    # A write that was applied twice despite its idempotency key would have changed the document's revision.
    assert await read_etags(cluster, new, writers.acknowledged) == writers.acknowledged


async def test_leader_paused_longer_than_its_lease_serves_no_stale_read_afterwards(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        await cluster.write_until_accepted("PUT", f"{DOCS}/x", body={"v": 1}, via=cluster.nodes[0])
        old = await cluster.wait_for_leader("shop")
        others = [node for node in cluster.nodes if node is not old]
        old.signal(signal.SIGSTOP)
        new = await cluster.wait_for_leader("shop", others)
        await cluster.write_until_accepted("PUT", f"{DOCS}/x", body={"v": 2}, via=new)
        reads = [asyncio.ensure_future(cluster.request(old, "GET", f"{DOCS}/x")) for _ in range(20)]
        await asyncio.sleep(0)
        old.signal(signal.SIGCONT)
        for status, document, _ in await asyncio.gather(*reads):
            assert status in (200, 503, 504), document
            if status == 200:
                assert document["v"] == 2


@pytest.mark.extended
async def test_all_nodes_killed_together_recover_all_acknowledged_writes(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        writers = Writers(cluster, 8)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(writers.run())
            await writers.wait_for_writes(300)
            writers.stop()
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        await cluster.wait_until_ready()
        for node in cluster.nodes:
            assert set(writers.acknowledged) <= await list_document_ids(cluster, node)


@pytest.mark.extended
async def test_terminated_leader_hands_over_and_exits_cleanly(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        await cluster.write_until_accepted("PUT", f"{DOCS}/x", body={"v": 1}, via=cluster.nodes[0])
        old = await cluster.wait_for_leader("shop")
        assert old.stop() == 0
        new = await cluster.wait_for_leader("shop", [node for node in cluster.nodes if node is not old])
        status, document, _ = await cluster.request(new, "GET", f"{DOCS}/x")
        assert (status, document) == (200, {"_id": "x", "v": 1})


@pytest.mark.extended
async def test_draining_node_completes_requests_forwarded_by_another_node(tmp_path: Path) -> None:
    lines = "".join(f'{{"_id": {number}}}\n' for number in range(8000)).encode()
    change = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": True}
    async with Cluster.plan(tmp_path, 4, extra=[*PATIENT, "--drain-timeout-ms", "60000"]) as cluster:
        await cluster.create_database("shop")
        _, database, _ = await cluster.request(cluster.nodes[0], "GET", "/v1/dbs/shop")
        away = next(node for node in cluster.nodes if node.id not in database["replicas"])
        ndjson = {"Content-Type": "application/x-ndjson"}
        async with cluster.session.post(away.url + DOCS, data=lines, headers=ndjson) as answer:
            assert answer.status == 200
        leader = await cluster.wait_for_leader("shop")

        async def read_first_document() -> Any:
            status, document, _ = await cluster.request(leader, "GET", f"{DOCS}/0?id_type=json")
            assert status == 200, document
            return document

        async def start_update() -> asyncio.Task[Any]:
            """Start an update of all documents, and return its task once the first document has changed."""
            before = await read_first_document()
            path, patience = DOCS.replace("docs", "update"), {"Raftdoc-Timeout": "60s"}
            updating = asyncio.create_task(cluster.request(away, "POST", path, body=change, headers=patience))

            async def has_begun() -> bool:
                return updating.done() or await read_first_document() != before

            await wait_until("the first document is changed", has_begun)
            return updating

        while (updating := await start_update()).done():
            # The update finished while this process was waiting for a CPU, so try again.
            pass
        leader.signal(signal.SIGTERM)
        status, answered, _ = await updating
        assert (status, answered.get("modified")) == (200, 8000), answered
        assert await asyncio.to_thread(leader.wait) == 0


@pytest.mark.extended
async def test_any_node_serves_any_request(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        for number, node in enumerate(cluster.nodes):
            await cluster.write_until_accepted("PUT", f"{DOCS}/d{number}", body={"v": number}, via=node)
            for other in cluster.nodes:
                status, document, _ = await cluster.request(other, "GET", f"{DOCS}/d{number}")
                assert (status, document) == (200, {"_id": f"d{number}", "v": number})
