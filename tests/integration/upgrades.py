"""A cluster of an earlier release is upgraded, rolled back, upgraded again and finished, while clients write.

Each writer has a document of its own and adds one to it again and again, under an idempotency key, until the write is
acknowledged. So the number in it says exactly what was lost and what was done twice. Beside that it makes changes of
many kinds, over which old and new replicas have to agree to the byte: a replica that differs stops.
"""

from __future__ import annotations

import asyncio
import json
import shutil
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
from tests.releases import unpack_release

ROOT: Final = Path(__file__).resolve().parents[2]
COLLECTION: Final = "/v1/dbs/shop/collections/orders"
REFUSED: Final = 78
FOUNDING_S: Final = 60


class Acknowledged(NamedTuple):
    at: float
    took_s: float


class Load:
    """Writers that go on until `end`."""

    def __init__(self, cluster: Cluster, writers: int) -> None:
        self.acknowledged: list[Acknowledged] = []
        self.counts = [0] * writers
        """Acknowledged additions per writer."""
        self.is_paced = False
        """Whether the writers rest while a node starts. A measurement would count that as silence."""
        self._cluster = cluster
        self._is_over = False
        self._tasks = [asyncio.ensure_future(self._write(number)) for number in range(writers)]

    async def more(self, count: int) -> None:
        """Wait until a number of further writes are acknowledged."""
        target = len(self.acknowledged) + count

        async def enough() -> bool:
            return len(self.acknowledged) >= target or any(task.done() for task in self._tasks)

        await wait_until(f"{count} more writes are acknowledged", enough)

    async def end(self) -> None:
        """Let every write under way be acknowledged."""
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
            self.acknowledged.append(Acknowledged(now, now - began))
            method, path, body = self._other(number, count)
            await self.send(method, COLLECTION + path, body, first=number + count)
            if self.is_paced:
                await asyncio.sleep(self._cluster.load_pause_s)

    def _other(self, number: int, count: int) -> tuple[str, str, dict[str, Any]]:
        """Return a change of the next kind; each is right at any time."""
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
        """Send a request, under one idempotency key, to one node after the other until it is done."""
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


class Phase(NamedTuple):
    """What clients saw from `began` to `ended`."""

    what: str
    took_s: float
    write_count: int
    silence_ms: float
    """The longest time without an acknowledgement of any writer."""
    p50_ms: float
    p99_ms: float


class Outcome(NamedTuple):
    acknowledged: int
    lost: int
    doubled: int


class Run:
    """One cluster whose nodes change their release. Enter it: three nodes of the older `release` serve."""

    def __init__(self, place: Path, release: str, *, writers: int, extra: list[str] | None = None) -> None:
        self._old = unpack_release(release, place)
        self.cluster = Cluster.plan(place, extra=extra)
        for node in self.cluster.nodes:
            node.source = self._old
        self.phases: list[Phase] = []
        self._writers = writers

    async def __aenter__(self) -> Run:
        await self._found()
        await self.cluster.create_database("shop")
        self.load = Load(self.cluster, self._writers)
        await self.load.send("POST", f"{COLLECTION}/indexes", {"fields": {"t": 1}})
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.cluster.__aexit__(*details)

    async def _found(self) -> None:
        """Start the cluster. The first release leaves a founder out for good if it starts slowly: then start anew."""
        try:
            await asyncio.wait_for(self.cluster.__aenter__(), FOUNDING_S)
        except TimeoutError:
            for node in self.cluster.nodes:
                shutil.rmtree(node.data)
            await self.cluster.__aenter__()

    async def phase(self, what: str, step: Callable[[], Awaitable[object]]) -> Phase:
        """Take a step and note what clients saw of it."""
        began = time.monotonic()
        await step()
        ended = time.monotonic()
        acks = [ack for ack in self.load.acknowledged if began <= ack.at <= ended]
        times = [began, *(ack.at for ack in acks), ended]
        took = sorted(ack.took_s for ack in acks) or [0.0]
        silence_s = max(after - before for before, after in pairwise(times))
        p50_s, p99_s = took[len(took) // 2], took[len(took) * 99 // 100]
        self.phases.append(Phase(what, ended - began, len(acks), silence_s * 1000, p50_s * 1000, p99_s * 1000))
        return self.phases[-1]

    async def restart(self, id: str, *, is_new: bool) -> None:
        """Start a node again with the other release, and wait until it is ready."""
        node = self.cluster.node(id)
        assert node.stop() == 0, node.log_path.read_text()[-3000:]
        node.source = None if is_new else self._old
        node.start()
        await self.cluster.ready([node])

    async def restart_all(self, *, is_new: bool) -> None:
        for node in self.cluster.nodes:
            await self.restart(node.id, is_new=is_new)

    async def finish(self, expected: int = 200) -> dict[str, Any]:
        """Have a node of the new release finish the upgrade, and return its answer: none while a leader is elected."""
        node = next(node for node in self.cluster.nodes if node.source is None)

        async def ask() -> dict[str, Any]:
            async with self.cluster.session.post(f"{node.url}/v1/cluster/finish-upgrade") as answer:
                shown: dict[str, Any] = await answer.json()
                assert answer.status == expected, shown
                return shown

        answered: dict[str, Any] = await wait_until("the upgrade is answered", ask)
        return answered

    async def status(self, id: str) -> dict[str, Any]:
        shown: dict[str, Any] = await self._request("GET", "/v1/cluster", node=self.cluster.node(id))
        return shown

    async def until_all_know(self, level: int) -> None:
        """Wait until every node has a cluster version. A leader that is behind refuses what needs it."""

        async def is_known() -> bool:
            return all([(await self.status(node.id))["level"] == level for node in self.cluster.nodes])

        await wait_until(f"all nodes know cluster version {level}", is_known)

    async def put(self, id: str, document: dict[str, Any], *, on: str) -> dict[str, Any]:
        """Send a document to one node, and return its answer as soon as that is not a passing failure."""
        url = f"{self.cluster.node(on).url}{COLLECTION}/docs/{id}"

        async def ask() -> dict[str, Any] | None:
            async with self.cluster.session.put(url, json=document) as answer:
                return await answer.json() if answer.status < 500 else None

        answered: dict[str, Any] = await wait_until("the write is answered", ask)
        return answered

    async def exact(self, id: str, *, on: str) -> Any:
        """Return a document with its exact types."""
        url = f"{self.cluster.node(on).url}{COLLECTION}/docs/{id}"
        async with self.cluster.session.get(url, headers={"Prefer": "types=exact"}) as answer:
            return await answer.json()

    async def outcome(self) -> Outcome:
        """End the load and return what is in the documents."""
        await self.load.end()
        lost = doubled = 0
        for number, count in enumerate(self.load.counts):
            stored = (await self._request("GET", f"{COLLECTION}/docs/w{number}"))["n"]
            lost, doubled = lost + max(0, count - stored), doubled + max(0, stored - count)
        return Outcome(sum(self.load.counts), lost, doubled)

    def refusal_of_older_release(self, id: str) -> str:
        """Return what the older release says of the directory of a node that is stopped."""
        node = self.cluster.node(id)
        command = [sys.executable, "-m", "raftdoc", "serve", *node.arguments]
        ended = subprocess.run(command, cwd=self._old, capture_output=True, text=True, timeout=60, check=False)
        assert ended.returncode == REFUSED, (ended.returncode, ended.stderr)
        return ended.stdout + ended.stderr

    async def refusal_to_join(self) -> str:
        """Return what a new node of the older release says when it asks to join."""
        node = self.cluster.newcomer(self.cluster.nodes[0])
        node.source = self._old
        node.start()
        assert await asyncio.to_thread(node.wait) == REFUSED
        return node.log_path.read_text()

    async def digests(self) -> list[dict[str, str]]:
        """Stop the nodes and return the digests of each, by group and collection: the same, if they agree."""
        await wait_until("all have applied the same", self._is_level)
        for node in self.cluster.nodes:
            node.stop()
        found = []
        for node in self.cluster.nodes:
            report = json.loads(await asyncio.to_thread(_inspect, node))
            # `$meta` has the applied index in it, and those that stop later elect leaders, which is an entry more.
            found.append(
                {
                    f"{group['group']} {name}": text
                    for group in report["groups"]
                    for name, text in group["digest"].items()
                    if name != "$meta"
                }
            )
        return found

    async def _is_level(self) -> bool:
        """Return whether every node has applied what the others have."""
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
