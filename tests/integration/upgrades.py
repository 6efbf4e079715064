"""Helpers that upgrade a cluster from an earlier release, roll it back and finalize it while clients write.

Each writer repeatedly increments a counter in its own document, and retries with the same idempotency key until the
write is acknowledged. So the final counter shows exactly how many writes were lost or applied twice. Each writer also
makes other kinds of changes, on which old and new replicas must agree byte for byte: a replica that diverges stops.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp

from tests.integration.processes import Cluster, NodeProcess, wait_until
from tests.support.releases import unpack_release

ROOT: Final = Path(__file__).resolve().parents[2]
COLLECTION: Final = "/v1/dbs/shop/collections/orders"
REFUSED: Final = 78


class AcknowledgedWrite(NamedTuple):
    at: float
    took_s: float


class UpgradeLoad:
    """Writers that run until `end` is called."""

    def __init__(self, cluster: Cluster, writers: int) -> None:
        self.acknowledged: list[AcknowledgedWrite] = []
        self.counts = [0] * writers
        """The number of acknowledged increments of each writer."""
        self.is_paced = False
        """Whether the writers slow down while a node starts. Off in benchmarks, where it would count as downtime."""
        self._cluster = cluster
        self._is_over = False
        self._tasks = [asyncio.ensure_future(self._write(number)) for number in range(writers)]

    async def wait_for_more_writes(self, count: int) -> None:
        """Wait until `count` more writes are acknowledged."""
        target = len(self.acknowledged) + count

        async def has_enough_writes() -> bool:
            return len(self.acknowledged) >= target or any(task.done() for task in self._tasks)

        await wait_until(f"{count} more writes are acknowledged", has_enough_writes)

    async def end(self) -> None:
        """Stop the writers, and wait until every in-flight write is acknowledged."""
        self._is_over = True
        await asyncio.gather(*self._tasks)

    async def _write(self, number: int) -> None:
        while not self._is_over:
            began = time.monotonic()
            count = self.counts[number]
            addition = {"filter": {"_id": f"w{number}"}, "update": {"$inc": {"n": 1}}, "upsert": True}
            await self.send("POST", f"{COLLECTION}/update", addition, first=number + count)
            self.counts[number] += 1
            now = time.monotonic()
            self.acknowledged.append(AcknowledgedWrite(now, now - began))
            method, path, body = self._next_mixed_request(number, count)
            await self.send(method, COLLECTION + path, body, first=number + count)
            if self.is_paced:
                await asyncio.sleep(self._cluster.load_pause_s)

    def _next_mixed_request(self, number: int, count: int) -> tuple[str, str, dict[str, Any]]:
        """Return the next request in a rotation of write kinds. Each is valid whatever the document's state."""
        id = f"x{number}-{count % 50}"
        document = {"t": count / 3, "big": 1e16 * (count + 1), "small": 1.5e-7, "text": "näh 日本 \u2028", "z": [1, {}]}
        push = {"l": {"$each": [3, 1, 2], "$slice": -9}}
        kinds: list[tuple[str, str, dict[str, Any]]] = [
            ("PUT", f"/docs/{id}", document),
            ("POST", "/update", {"filter": {"_id": id}, "update": {"$set": {"b.c": count, "a": 1}}, "upsert": True}),
            ("POST", "/update", {"filter": {"_id": id}, "update": {"$push": push}}),
            ("POST", "/update", {"filter": {"t": {"$gt": count / 4}}, "update": {"$mul": {"t": 0.9}}}),
            ("POST", "/update", {"filter": {"_id": id}, "update": {"$unset": {"b": 1}, "$min": {"small": 1e-9}}}),
            ("POST", "/delete", {"filter": {"_id": id}}),
        ]
        return kinds[count % len(kinds)]

    async def send(self, method: str, path: str, body: dict[str, Any], *, first: int = 0) -> Any:
        """Send a request to each node in turn, with the same idempotency key, until it succeeds."""
        headers = {"Idempotency-Key": str(uuid.uuid4()), "Raftdoc-Timeout": "5s"}
        nodes, attempt = self._cluster.nodes, first
        while True:
            url = nodes[attempt % len(nodes)].url + path
            attempt += 1
            try:
                async with self._cluster.session.request(method, url, json=body, headers=headers) as answer:
                    if answer.status < 300:
                        return await answer.json()
                    assert answer.status >= 500, (method, path, answer.status, await answer.text())
            except (aiohttp.ClientError, OSError, TimeoutError):
                pass
            await asyncio.sleep(0.01)


class PhaseStats(NamedTuple):
    """The clients' write statistics during one phase."""

    what: str
    took_s: float
    write_count: int
    silence_ms: float
    """The longest gap between two acknowledgements, across all writers."""
    p50_ms: float
    p99_ms: float


class UpgradeOutcome(NamedTuple):
    acknowledged: int
    lost: int
    doubled: int


class UpgradeRun:
    """A cluster whose nodes switch releases. Entering the context starts three nodes of the older `release`."""

    def __init__(self, place: Path, release: str, *, writers: int, extra: list[str] | None = None) -> None:
        self._old = unpack_release(release)
        self.cluster = Cluster.plan(place, extra=extra)
        for node in self.cluster.nodes:
            node.source = self._old
        self.phases: list[PhaseStats] = []
        self._writers = writers

    async def __aenter__(self) -> UpgradeRun:
        await self.cluster.__aenter__()
        await self.cluster.create_database("shop")
        self.load = UpgradeLoad(self.cluster, self._writers)
        await self.load.send("POST", f"{COLLECTION}/indexes", {"fields": {"t": 1}})
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.cluster.__aexit__(*details)

    async def run_phase(self, what: str, step: Callable[[], Awaitable[object]]) -> PhaseStats:
        """Run `step`, and record the clients' write statistics for its duration."""
        began = time.monotonic()
        await step()
        ended = time.monotonic()
        acks = [ack for ack in self.load.acknowledged if began <= ack.at <= ended]
        times = [began, *(ack.at for ack in acks), ended]
        took = sorted(ack.took_s for ack in acks) or [0.0]
        silence_s = max(after - before for before, after in pairwise(times))
        p50_s, p99_s = took[len(took) // 2], took[len(took) * 99 // 100]
        self.phases.append(PhaseStats(what, ended - began, len(acks), silence_s * 1000, p50_s * 1000, p99_s * 1000))
        return self.phases[-1]

    async def restart(self, id: str, *, is_new: bool) -> None:
        """Restart a node with the new or the old release, and wait until it is ready."""
        node = self.cluster.node(id)
        # The writers have to keep running while the node drains.
        assert await asyncio.to_thread(node.stop) == 0, node.log_path.read_text()[-3000:]
        node.source = None if is_new else self._old
        node.start()
        await self.cluster.wait_until_ready([node])

    async def restart_all(self, *, is_new: bool) -> None:
        for node in self.cluster.nodes:
            await self.restart(node.id, is_new=is_new)

    async def finish_upgrade(self, expected: int = 200) -> dict[str, Any]:
        """Send `finish-upgrade` to a node of the new release, and return the response. Retries during elections."""
        node = next(node for node in self.cluster.nodes if node.source is None)

        async def send_request() -> dict[str, Any]:
            async with self.cluster.session.post(f"{node.url}/v1/cluster/finish-upgrade") as answer:
                shown: dict[str, Any] = await answer.json()
                assert answer.status == expected, shown
                return shown

        answered: dict[str, Any] = await wait_until("the upgrade is answered", send_request)
        return answered

    async def status(self, id: str) -> dict[str, Any]:
        shown: dict[str, Any] = await self._request("GET", "/v1/cluster", node=self.cluster.node(id))
        return shown

    async def wait_for_cluster_version(self, level: int) -> None:
        """Wait until every node reports the cluster version. A lagging leader rejects requests that need it."""

        async def is_reported_by_all_nodes() -> bool:
            return all([(await self.status(node.id))["level"] == level for node in self.cluster.nodes])

        await wait_until(f"all nodes know cluster version {level}", is_reported_by_all_nodes)

    async def put(self, id: str, document: dict[str, Any], *, on: str) -> dict[str, Any]:
        """Put a document through one node, and return the first response that is not a transient (5xx) failure."""
        url = f"{self.cluster.node(on).url}{COLLECTION}/docs/{id}"

        async def try_put() -> dict[str, Any] | None:
            async with self.cluster.session.put(url, json=document) as answer:
                return await answer.json() if answer.status < 500 else None

        answered: dict[str, Any] = await wait_until("the write is answered", try_put)
        return answered

    async def get_with_exact_types(self, id: str, *, on: str) -> Any:
        """Return a document with its exact types."""
        url = f"{self.cluster.node(on).url}{COLLECTION}/docs/{id}"
        async with self.cluster.session.get(url, headers={"Prefer": "types=exact"}) as answer:
            return await answer.json()

    async def stop_and_count_writes(self) -> UpgradeOutcome:
        """Stop the load, and count the lost and duplicated writes from the stored counters."""
        await self.load.end()
        lost = doubled = 0
        for number, count in enumerate(self.load.counts):
            stored = (await self._request("GET", f"{COLLECTION}/docs/w{number}"))["n"]
            lost, doubled = lost + max(0, count - stored), doubled + max(0, stored - count)
        return UpgradeOutcome(sum(self.load.counts), lost, doubled)

    def try_start_older_release(self, id: str) -> str:
        """Start the older release on a stopped node's data directory, and return its error output."""
        node = self.cluster.node(id)
        command = [sys.executable, "-m", "raftdoc", "serve", *node.arguments]
        ended = subprocess.run(command, cwd=self._old, capture_output=True, text=True, timeout=60, check=False)
        assert ended.returncode == REFUSED, (ended.returncode, ended.stderr)
        return ended.stdout + ended.stderr

    async def try_join_older_release(self) -> str:
        """Try to join a new node of the older release, and return its log after it is rejected."""
        node = self.cluster.plan_joining_node(self.cluster.nodes[0])
        node.source = self._old
        node.start()
        assert await asyncio.to_thread(node.wait) == REFUSED
        return node.log_path.read_text()

    async def stop_and_read_digests(self) -> list[dict[str, str]]:
        """Stop the nodes, and return each node's digests by group and collection. Matching
        replicas have equal digests.
        """
        await wait_until("all have applied the same", self._is_caught_up)
        for node in self.cluster.nodes:
            node.stop()
        found = []
        for node in self.cluster.nodes:
            report = json.loads(await asyncio.to_thread(_inspect, node))
            # Skip `$meta`, which holds the applied index: nodes that stop later elect new leaders, which adds a log
            # entry.
            found.append(
                {
                    f"{group['group']} {name}": text
                    for group in report["groups"]
                    for name, text in group["digest"].items()
                    if name != "$meta"
                }
            )
        return found

    async def _is_caught_up(self) -> bool:
        """Return whether all replicas of each group have the same applied index."""
        shown = [await self.status(node.id) for node in self.cluster.nodes]
        applied = [
            {(group["id"], replica["applied_index"]) for group in status["groups"] for replica in group["replicas"]}
            for status in shown
        ]
        return all(each == applied[0] and len(each) == len(shown[0]["groups"]) for each in applied)

    async def _request(self, method: str, path: str, body: Any = None, *, node: NodeProcess | None = None) -> Any:
        url = (node or self.cluster.nodes[0]).url
        async with self.cluster.session.request(method, url + path, json=body) as answer:
            shown = await answer.json()
            assert answer.status < 300, shown
            return shown


def _inspect(node: NodeProcess) -> bytes:
    command = [sys.executable, "-m", "raftdoc", "inspect", str(node.data), "--digest", "--json"]
    return subprocess.run(command, capture_output=True, timeout=60, check=True).stdout
