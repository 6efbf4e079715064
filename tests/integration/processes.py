"""Real node processes for tests, which can be started, killed, paused and restarted."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import orjson
from multidict import CIMultiDictProxy

from raftdoc.api.openapi import describe_api
from raftdoc.testing.cluster import reserve_port
from tests.api.contract import Contract
from tests.api.wire import WireResponse
from tests.support.forked import ForkedCommand

READY_TIMEOUT_S = 120.0
"""The timeout for anything that must eventually happen. It is generous because the machine may be busy."""
STARTING_PAUSE_S = 0.2
FAST = ["--election-timeout-ms", "400", "--heartbeat-interval-ms", "50"]
"""Flags for nodes that must quickly detect the failure of a peer."""
PATIENT = ["--election-timeout-ms", "3000"]
"""Flags for tests in which no node dies, so that a busy machine does not cause elections."""
DOCS = "/v1/dbs/shop/collections/orders/docs"
CONTRACT = Contract(json.loads(orjson.dumps(describe_api())))
"""Every request and response of a real node is validated against the OpenAPI description."""


_held: list[socket.socket] = []


def free_port() -> int:
    """Return a port that stays reserved for the lifetime of this process."""
    _held.append(reserve_port())
    return int(_held[-1].getsockname()[1])


async def wait_until(what: str, condition: Callable[[], Awaitable[Any]], timeout_s: float = READY_TIMEOUT_S) -> Any:
    """Poll `condition` until it returns a truthy value, and return that value. Fail after the timeout."""
    deadline = time.monotonic() + timeout_s
    last: BaseException | None = None
    while time.monotonic() < deadline:
        try:
            result = await condition()
            if result:
                return result
        except (aiohttp.ClientError, OSError, AssertionError, TimeoutError) as error:
            last = error
        await asyncio.sleep(0)
        await asyncio.to_thread(time.sleep, 0.02)
    raise AssertionError(f"not within {timeout_s} s: {what} (last: {last!r})")


@dataclass
class NodeProcess:
    id: str
    http_port: int
    peer_port: int
    data: Path
    arguments: list[str]
    process: subprocess.Popen[bytes] | ForkedCommand | None = None
    source: Path | None = None
    """The folder with the package of another release, or None to run this checkout."""
    scheme: str = "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://127.0.0.1:{self.http_port}"

    @property
    def log_path(self) -> Path:
        return self.data.parent / f"{self.id}.log"

    def start(self) -> None:
        assert self.process is None, f"{self.id} runs"
        # A benchmark, which runs outside pytest, measures nodes that were started as users start them.
        if self.source is None and "PYTEST_CURRENT_TEST" in os.environ:
            self.process = ForkedCommand(["serve", *self.arguments], self.log_path)
            return
        with self.log_path.open("ab") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "raftdoc", "serve", *self.arguments],
                stdout=output,
                stderr=output,
                cwd=self.source,
            )

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        os.kill(self.process.pid, number)

    def wait(self) -> int:
        assert self.process is not None
        code = self.process.wait(timeout=READY_TIMEOUT_S)
        self.process = None
        return code

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()


@dataclass
class Cluster:
    nodes: list[NodeProcess]
    session: aiohttp.ClientSession = field(init=False)
    tls: ssl.SSLContext | None = None
    """The session's TLS context, if the nodes serve HTTPS."""
    load_pause_s: float = 0
    """The delay of a load writer after each write. It is 0 except while waiting for a node to start listening.

    A full load would take CPU time from the starting node, and cannot reach it anyway.
    """

    @classmethod
    def plan(cls, directory: Path, count: int = 3, extra: list[str] | None = None) -> Cluster:
        """Configure nodes on free ports, without starting them."""
        ids = [f"n{number}" for number in range(1, count + 1)]
        ports = {node: (free_port(), free_port()) for node in ids}
        peers = ",".join(f"{node}=127.0.0.1:{ports[node][1]}" for node in ids)
        nodes = []
        for node in ids:
            http_port, peer_port = ports[node]
            data = directory / node
            arguments = [
                "--node",
                node,
                "--cluster-id",
                "test",
                "--secret",
                "of the tests",
                "--data",
                str(data),
                "--peers",
                peers,
            ]
            arguments += ["--http", f"127.0.0.1:{http_port}", "--peer", f"127.0.0.1:{peer_port}", *(extra or [])]
            nodes.append(NodeProcess(node, http_port, peer_port, data, arguments))
        return cls(nodes)

    async def __aenter__(self) -> Cluster:
        connector = aiohttp.TCPConnector(ssl=self.tls or True)
        self.session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=READY_TIMEOUT_S), connector=connector)
        for node in self.nodes:
            if node.process is None:
                node.start()
        try:
            await self.wait_until_ready()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.session.close()
        for node in self.nodes:
            if node.process is not None:
                node.signal(signal.SIGCONT)
                node.kill()

    def plan_joining_node(
        self, via: NodeProcess, *, extra: list[str] | None = None, id: str = "", data: Path | None = None
    ) -> NodeProcess:
        """Configure one more node that will join through `via`, without starting it."""
        id = id or f"n{1 + max(int(node.id[1:]) for node in self.nodes)}"
        http_port, peer_port = free_port(), free_port()
        data = data or via.data.parent / id
        arguments = ["--node", id, "--cluster-id", "test", "--secret", "of the tests", "--data", str(data)]
        arguments += ["--http", f"127.0.0.1:{http_port}", "--peer", f"127.0.0.1:{peer_port}", "--join", via.url]
        return NodeProcess(id, http_port, peer_port, data, [*arguments, *(extra or [])])

    def node(self, id: str) -> NodeProcess:
        return next(node for node in self.nodes if node.id == id)

    async def wait_until_ready(self, nodes: list[NodeProcess] | None = None) -> None:
        for node in nodes or self.nodes:
            await wait_until(f"{node.id} is ready", lambda node=node: self._is_ready(node))

    async def _is_ready(self, node: NodeProcess) -> bool:
        assert node.process is not None
        code = node.process.poll()
        if code is not None:
            raise RuntimeError(f"{node.id} ended with {code}:\n{node.log_path.read_text()[-3000:]}")
        try:
            async with self.session.get(f"{node.url}/readyz") as answer:
                self.load_pause_s = 0
                return answer.status == 200
        except aiohttp.ClientConnectorError:
            self.load_pause_s = STARTING_PAUSE_S
            raise

    async def request(
        self, node: NodeProcess, method: str, path: str, *, body: Any = None, headers: dict[str, str] | None = None
    ) -> tuple[int, Any, CIMultiDictProxy[str]]:
        """Return status, decoded body (None when empty) and headers."""
        data = None if body is None else json.dumps(body).encode()
        all_headers = {"Content-Type": "application/json", **(headers or {})} if data is not None else headers
        async with self.session.request(method, node.url + path, data=data, headers=all_headers) as answer:
            text = await answer.read()
            heard = WireResponse(
                answer.status, [(name.decode(), value.decode()) for name, value in answer.raw_headers], text
            )
            CONTRACT.check(method, path, data, dict(all_headers or {}), heard)
            return answer.status, json.loads(text) if text else None, answer.headers

    async def create_database(self, name: str, **options: object) -> None:
        await self.write_until_accepted("PUT", f"/v1/dbs/{name}", body=options)

    async def write_until_accepted(
        self, method: str, path: str, *, body: Any = None, via: NodeProcess | None = None
    ) -> None:
        """Retry a write until it is accepted, as clients do.

        On a busy machine, leadership can change at any moment, and a node's disk may be too slow for it to lead.
        """
        key = {"Idempotency-Key": str(uuid4())} if path.startswith(DOCS) else None

        async def send() -> bool:
            status, answer, _ = await self.request(via or self.nodes[0], method, path, body=body, headers=key)
            assert status < 300, answer
            return True

        await wait_until(f"{method} {path} is accepted", send)

    async def wait_for_leader(self, database: str, among: list[NodeProcess] | None = None) -> NodeProcess:
        """Wait until a running node reports itself as the leader of the database's group, and return that node."""

        async def find() -> NodeProcess | None:
            for node in among or self.nodes:
                if node.process is None:
                    continue
                _, cluster, _ = await self.request(node, "GET", "/v1/cluster")
                for group in cluster["groups"]:
                    if group["database"] == database and group["leader"] == node.id:
                        return node
            return None

        found = await wait_until(f"{database} has a leader", find)
        assert isinstance(found, NodeProcess)
        return found
