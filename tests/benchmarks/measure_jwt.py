"""Compare the CPU time of a GET with a JWT and with an API token, on the leader of three nodes.

python -m tests.benchmarks.measure_jwt

The credentials take turns, so that a slow phase of the machine affects both. They have the same role. The users of
the API tokens have no quota. The issuer has all four limits, which are high enough to reject nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from itertools import chain
from pathlib import Path

from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from tests.api.wire import request_bytes
from tests.auth.provider import AUDIENCE, Provider, make_key
from tests.benchmarks.measure_access import PASSWORD
from tests.benchmarks.measure_tls import format_ratios
from tests.integration.processes import Cluster, NodeProcess

DOCUMENT_PATH = "/v1/dbs/shop/collections/orders/docs/1"
HIGH_QUOTA = {"requests_per_s": 1_000_000, "connections": 1000}
USUAL_CLAIMS = {"email": "alice@example.com", "name": "Alice", "groups": [f"group-{number}" for number in range(20)]}


class Reader(asyncio.Protocol):
    """A connection that repeats one request. It parses nothing, so that the node is the bottleneck."""

    def __init__(self, token: str) -> None:
        self._request = request_bytes("GET", DOCUMENT_PATH, Authorization=f"Bearer {token}")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def run(self, seconds: float) -> asyncio.Future[int]:
        """Send requests for some time. The result is their number."""
        self._until_s, self._count = time.monotonic() + seconds, 0
        self._done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.transport.write(self._request)
        return self._done

    def data_received(self, data: bytes) -> None:
        self._count += 1
        if not data.startswith(b"HTTP/1.1 200 "):
            self._done.set_exception(RuntimeError(data))
        elif time.monotonic() >= self._until_s:
            self._done.set_result(self._count)
        else:
            self.transport.write(self._request)


async def connect(node: NodeProcess, token: str) -> Reader:
    port = int(node.url.rpartition(":")[2])
    return (await asyncio.get_running_loop().create_connection(lambda: Reader(token), "127.0.0.1", port))[1]


def cpu_us(pid: int) -> float:
    """Return the CPU time of a process. The clock ticks in its `stat` file are too coarse for short rounds."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1000


async def measure(node: NodeProcess, readers: list[Reader], seconds: float) -> float:
    """Return the node's CPU time per request, in microseconds."""
    assert node.process is not None
    before_us = cpu_us(node.process.pid)
    count = sum(await asyncio.gather(*[reader.run(seconds) for reader in readers]))
    return (cpu_us(node.process.pid) - before_us) / count


async def prepare(cluster: Cluster, connections: int) -> dict[str, list[str]]:
    """Create a document and both kinds of credential. Each connection has a user of its own."""
    provider, urls = Provider(), [node.url for node in cluster.nodes]
    provider.keys = [make_key("benchmark", "RS256")]
    async with AsyncClient(urls, ClientOptions(discover=False)) as client:
        await client["shop"]["orders"].insert_one({"_id": "1", "customer": "alice", "qty": 3})
        await client.create_user("ada", PASSWORD, roles=["root"])
    async with AsyncClient(urls, ClientOptions(discover=False), user="ada", password=PASSWORD) as client:
        names = [f"user-{number}" for number in range(connections)]
        await asyncio.gather(*[client.create_user(name, roles=["read@shop"]) for name in names])
        tokens = [each.token for each in await asyncio.gather(*[client.create_token(n, user=n) for n in names])]
        await client.create_issuer(
            "web",
            issuer=provider.url,
            audience=AUDIENCE,
            roles=["read@shop"],
            jwks=provider.jwks(),
            quota=HIGH_QUOTA,
            user_quota=HIGH_QUOTA,
        )
    jwts = [provider.token(name, **USUAL_CLAIMS) for name in names]
    return {"API token": tokens, "JWT": jwts}


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["jwt"], default="jwt", help="the comparison; there is only one")
    parser.add_argument("--rounds", type=int, default=45)
    parser.add_argument("--seconds", type=float, default=0.2)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--data", type=Path, help="where the data is written")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        async with Cluster.plan(Path(directory), count=3) as cluster:
            await cluster.request(cluster.nodes[0], "PUT", "/v1/dbs/shop")
            leader = await cluster.wait_for_leader("shop")
            tokens = await prepare(cluster, options.connections)
            costs_us: dict[str, list[float]] = {kind: [] for kind in tokens}
            readers = {kind: [await connect(leader, token) for token in each] for kind, each in tokens.items()}
            for each in readers.values():
                await measure(leader, each, 0.5)
            for number in range(options.rounds):
                for kind in sorted(tokens, reverse=number % 2 == 1):
                    costs_us[kind].append(await measure(leader, readers[kind], options.seconds))
            for reader in chain(*readers.values()):
                reader.transport.close()
    for kind, costs in costs_us.items():
        print(f"{kind:9}  {statistics.median(costs):.1f} us of CPU per GET")
    ratios = [jwt / token for token, jwt in zip(*costs_us.values(), strict=True)]
    print(f"JWT / API token: {format_ratios(ratios)}")


if __name__ == "__main__":
    asyncio.run(main())
