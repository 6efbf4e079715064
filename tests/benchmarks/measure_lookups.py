"""Compare the CPU time of a page of 20 under a lookup of 20 values, and under a claim with those values.

python -m tests.benchmarks.measure_lookups [--parts 2]

The page is read through each of four nodes: the leader, two followers, and one without a replica. The CPU time is that
of all nodes. The two roles take turns, so that a slow phase of the machine affects both.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
from pathlib import Path
from typing import Any

import orjson
from aiohttp import encode_basic_auth

from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from tests.api.wire import Wire
from tests.auth.provider import Provider
from tests.benchmarks.measure_access import PASSWORD
from tests.benchmarks.measure_jwt import HIGH_QUOTA, cpu_us
from tests.benchmarks.measure_tls import format_ratios
from tests.integration.processes import Cluster

ROOMS = [f"room-{number}" for number in range(20)]
CONDITIONS = {
    "claim": {"$in": "$user.claims.rooms"},
    "lookup": {"$inLookup": {"from": "members", "field": "room", "filter": {"user": "$user.name"}}},
}
ADMIN = {"Authorization": encode_basic_auth("ada", PASSWORD)}
QUERY_PATH = "/v1/dbs/chat/collections/messages/query"
PAGE = orjson.dumps({"filter": {"room": ROOMS[7]}, "sort": {"at": -1}, "limit": 20})


async def prepare(cluster: Cluster, user_count: int) -> dict[str, list[str]]:
    """Create the messages, and for each kind of condition an issuer. Return the tokens of its users."""
    urls, users = [node.url for node in cluster.nodes], [f"user-{number}" for number in range(user_count)]
    async with AsyncClient(urls, ClientOptions(discover=False)) as client:
        messages, members = client["chat"]["messages"], client["chat"]["members"]
        await messages.insert_many([{"room": ROOMS[at % 20], "at": at, "text": "x" * 100} for at in range(2000)])
        await members.insert_many([{"user": f"lookup:{user}", "room": room} for user in users for room in ROOMS])
        await messages.create_index(["room", "at"])
        await members.create_index("user")
        await client.create_user("ada", PASSWORD, roles=["root"])
    tokens = {}
    async with AsyncClient(urls, ClientOptions(discover=False), user="ada", password=PASSWORD) as client:
        for kind, condition in CONDITIONS.items():
            provider, verbs = Provider(f"https://{kind}.invalid"), {"read": {"filter": {"room": condition}}}
            await client.create_role(kind, [{"database": "chat", "collection": "messages", "verbs": verbs}])
            await client.create_issuer(kind, **provider.fixed_settings(kind, quota=HIGH_QUOTA, user_quota=HIGH_QUOTA))
            tokens[kind] = [provider.token(user, rooms=ROOMS) for user in users]
    return tokens


async def measure(pids: list[int], readers: list[tuple[Wire, str]], page_count: int) -> float:
    """Return the CPU time of all nodes per page, in microseconds."""

    async def read_pages(wire: Wire, token: str) -> None:
        headers = {"Authorization": f"Bearer {token}", "Content_Type": "application/json"}
        for _ in range(page_count):
            response = await wire.call("POST", QUERY_PATH, PAGE, **headers)
            assert response.body.count(b'"text"') == 20, response.body

    before_us = sum(map(cpu_us, pids))
    await asyncio.gather(*[read_pages(*reader) for reader in readers])
    return (sum(map(cpu_us, pids)) - before_us) / (page_count * len(readers))


async def compare(pids: list[int], port: int, tokens: dict[str, list[str]], round_count: int) -> str:
    readers = {kind: [(await Wire.open(port), token) for token in each] for kind, each in tokens.items()}
    costs_us: dict[str, list[float]] = {kind: [] for kind in tokens}
    for each in readers.values():
        await measure(pids, each, 20)
    for number in range(round_count):
        for kind in sorted(tokens, reverse=number % 2 == 1):
            costs_us[kind].append(await measure(pids, readers[kind], 20))
    await asyncio.gather(*[wire.close() for each in readers.values() for wire, _ in each])
    ratios = [lookup / claim for claim, lookup in zip(*costs_us.values(), strict=True)]
    medians = ", ".join(f"{kind} {statistics.median(costs):.0f} us" for kind, costs in costs_us.items())
    return f"{medians}; lookup / claim: {format_ratios(ratios)}"


def describe_role(node: str, group: dict[str, Any]) -> str:
    hosts = [replica["node"] for replica in group["replicas"]]
    return "leader" if group["leader"] == node else "follower" if node in hosts else "no replica"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--connections", type=int, default=8, help="each has a user of its own")
    parser.add_argument("--parts", type=int, default=1, help="the number of shards")
    parser.add_argument("--data", type=Path, help="where the data is written")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        async with Cluster.plan(Path(directory), count=4) as cluster:
            async with AsyncClient([cluster.nodes[0].url]) as client:
                await client.create_database("chat", {"parts": options.parts})
            await cluster.wait_for_leader("chat")
            tokens = await prepare(cluster, options.connections)
            pids = [node.process.pid for node in cluster.nodes if node.process is not None]
            for node in cluster.nodes:
                _, status, _ = await cluster.request(node, "GET", "/v1/cluster", headers=ADMIN)
                groups = [group for group in status["groups"] if group["database"] == "chat"]
                roles = [describe_role(node.id, group) for group in groups]
                result = await compare(pids, int(node.url.rpartition(":")[2]), tokens, options.rounds)
                print(f"{'/'.join(roles):10}  {result}")


if __name__ == "__main__":
    asyncio.run(main())
