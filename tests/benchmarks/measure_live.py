"""Measure live queries on three nodes. Run it on an otherwise idle machine:

    python -m tests.benchmarks.measure_live [--streams 1000] [--writes 100] [--seconds 10] [--parts 1]

The streams are spread over the nodes, in teams of five. Each has three queries: the newest tasks of its team, its own
open tasks, and its team's counts. The lists differ in length, so that the five streams cannot share them.

1. Each write adds a task to one team. The delay is from sending the write until each of its streams has the task.
2. Writes for a team without streams alternate with the same writes to a second cluster, which has no streams.
3. The node that serves a Python client's stream, and leads its database, is killed.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import urlopen

import orjson
import uvloop

from raftdoc import AsyncClient, AsyncDatabase
from raftdoc.testing import LocalCluster
from tests.benchmarks.measure_feeds import format_percentiles

TEAM_SIZE = 5
TASKS_PER_TEAM = 50
SENT_TIME = re.compile(rb'"sent":(\d+)')
NUMBERS = count()


def queries_of(number: int) -> dict[str, Any]:
    team, member = divmod(number, TEAM_SIZE)
    counts = [{"$match": {"team": team}}, {"$group": {"_id": "$done", "n": {"$sum": 1}}}, {"$sort": {"_id": 1}}]
    mine = {"done": False, "team": team, "owner": member}
    return {
        "newest": {"collection": "tasks", "filter": {"team": team}, "sort": {"at": -1}, "limit": 20 + member},
        "mine": {"collection": "tasks", "filter": mine, "projection": {"title": 1}},
        "counts": {"collection": "tasks", "pipeline": counts},
    }


def new_task(team: int) -> dict[str, Any]:
    at = next(NUMBERS)
    return {"_id": f"t{at}", "team": team, "at": at, "owner": at % TEAM_SIZE, "done": at % 3 == 0, "title": "x" * 100}


class StreamReader(asyncio.Protocol):
    """Records the delay of each new task, without parsing the events."""

    def __init__(self, request: bytes, delays_ms: list[float]) -> None:
        self.request, self.delays_ms = request, delays_ms
        self.started = asyncio.get_running_loop().create_future()
        self.problem = b""

    def connection_made(self, transport: Any) -> None:
        transport.write(self.request)

    def data_received(self, data: bytes) -> None:
        self.problem = self.problem or data.partition(b'"detail":')[2][:300]
        if self.started.done():
            self.delays_ms += [(time.monotonic_ns() - int(sent)) / 1e6 for sent in SENT_TIME.findall(data)]
        elif self.problem or b"event: state" in data:
            self.started.set_result(None)


@asynccontextmanager
async def open_streams(cluster: LocalCluster, stream_count: int) -> AsyncIterator[list[float]]:
    """Yield the list to which the streams add their delays."""
    delays_ms, opened = list[float](), []
    for number in range(stream_count):
        address, body = urlsplit(cluster.urls[number % 3]), orjson.dumps({"queries": queries_of(number)})
        head = f"POST /v1/dbs/live/live HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Type: application/json\r\n"
        reader = StreamReader(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body, delays_ms)
        opened.append(
            await asyncio.get_running_loop().create_connection(lambda r=reader: r, address.hostname, address.port)
        )
    await asyncio.gather(*[reader.started for _, reader in opened])
    yield delays_ms
    problems = [reader.problem for _, reader in opened if reader.problem]
    assert not problems, (len(problems), problems[0])
    for transport, _ in opened:
        transport.abort()
    await wait_until_no_streams(cluster)


async def wait_until_no_streams(cluster: LocalCluster) -> None:
    while await asyncio.to_thread(find_serving_nodes, cluster):  # noqa: ASYNC110  # other processes
        await asyncio.sleep(0.2)


def find_serving_nodes(cluster: LocalCluster) -> list[str]:
    """Return the nodes that have a stream."""

    def has_stream(node: str) -> bool:
        with urlopen(f"{cluster.url(node)}/metrics") as response:
            return b"\nraftdoc_live_streams 0\n" not in response.read()

    return [*filter(has_stream, cluster.nodes)]


async def write_at_rate(write: Callable[[int], Awaitable[object]], rate: int, seconds: float) -> int:
    """Write without waiting for responses (open loop), and return the number of writes."""
    loop, tasks = asyncio.get_running_loop(), []
    start_s = loop.time()
    for number in range(int(rate * seconds)):
        await asyncio.sleep(max(0.0, start_s + number / rate - loop.time()))
        tasks.append(asyncio.ensure_future(write(number)))
    return len(await asyncio.gather(*tasks))


async def write_at_capacity(write: Callable[[int], Awaitable[object]], seconds: float) -> int:
    """Write from 16 tasks (closed loop), and return the number of writes."""
    numbers, end_s = count(), time.monotonic() + seconds

    async def work() -> None:
        while time.monotonic() < end_s:
            await write(next(numbers))

    await asyncio.gather(*[work() for _ in range(16)])
    return next(numbers)


def cpu_ns(pid: int) -> int:
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat"))


async def measure_cpu_us(pid: int, database: AsyncDatabase, rate: int) -> list[float]:
    """Return the CPU time of a write that affects no stream: at a fixed rate, and at capacity."""

    def write(_: int) -> Awaitable[object]:
        return database["tasks"].insert_one(new_task(-1))

    costs_us = []
    for load in (write_at_rate(write, rate, 1), write_at_capacity(write, 1)):
        before = cpu_ns(pid)
        write_count = await load
        costs_us.append((cpu_ns(pid) - before) / write_count / 1000)
    return costs_us


async def measure_failover(cluster: LocalCluster, database: AsyncDatabase) -> float:
    """Return the time from the kill until the stream has a write that was sent right after it."""
    async with aclosing(aiter(database.live(queries_of(0)))) as states:
        await anext(states)
        (serving,) = await asyncio.to_thread(find_serving_nodes, cluster)
        started_s, task = time.monotonic(), new_task(0)
        cluster.kill(serving)
        writing = asyncio.ensure_future(database["tasks"].insert_one(task))
        while (await anext(states))["newest"][0]["_id"] != task["_id"]:
            continue
        took_s = time.monotonic() - started_s
    await writing
    await asyncio.to_thread(cluster.start, serving)
    await asyncio.to_thread(cluster.wait_ready, serving)
    await wait_until_no_streams(cluster)
    return took_s


async def prepare(client: AsyncClient, leader: str, options: argparse.Namespace) -> AsyncDatabase:
    team_count, database = options.streams // TEAM_SIZE, await client.create_database("live", {"parts": options.parts})
    await database["tasks"].create_index([("team", 1), ("at", -1)])
    await database["tasks"].insert_many([new_task(n % team_count) for n in range(TASKS_PER_TEAM * team_count)])
    while others := [each for each in (await client.cluster())["groups"] if each["leader"] != leader]:
        await asyncio.gather(*[client.transfer_leader(each["id"], leader) for each in others])
        await asyncio.sleep(0.2)
    return database


async def measure(cluster: LocalCluster, other: LocalCluster, options: argparse.Namespace) -> None:
    team_count, rate, seconds, leader = options.streams // TEAM_SIZE, options.writes, options.seconds, cluster.nodes[0]
    async with AsyncClient(cluster.urls) as client, AsyncClient(other.urls) as other_client:
        live, plain = await prepare(client, leader, options), await prepare(other_client, leader, options)

        async def add_task(number: int) -> None:
            await live["tasks"].insert_one(new_task(number * 7 % team_count) | {"sent": time.monotonic_ns()})

        started_s = time.monotonic()
        async with open_streams(cluster, options.streams) as delays_ms:
            print(f"{options.streams} streams have their first state after {time.monotonic() - started_s:.1f} s")
            write_count = await write_at_rate(add_task, rate, seconds)
            # A task is missing if its stream has skipped so many states that the task has left the list again.
            end_s = time.monotonic() + 5
            while len(delays_ms) < write_count * TEAM_SIZE and time.monotonic() < end_s:  # noqa: ASYNC110  # two ends
                await asyncio.sleep(0.1)
            name = f"write to result, {len(delays_ms)} of {write_count * TEAM_SIZE}"
            print(format_percentiles(name, delays_ms))
            rounds = [
                (
                    *await measure_cpu_us(other.pid(leader), plain, rate),
                    *await measure_cpu_us(cluster.pid(leader), live, rate),
                )
                for _ in range(options.rounds)
            ]
        for column, name in enumerate((f"{rate} writes/s", "capacity")):
            ratios = sorted(each[column + 2] / each[column] for each in rounds)
            spread = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
            print(f"leader CPU of an unrelated write at {name}, relative to no streams: {spread}")
        pauses = [f"{await measure_failover(cluster, live):.1f} s" for _ in range(3)]
        print(f"current again after kill -9 of the serving node: {', '.join(pauses)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--streams", type=int, default=1000)
    parser.add_argument("--writes", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--parts", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    with LocalCluster(nodes=3) as cluster, LocalCluster(nodes=3) as other:
        uvloop.run(measure(cluster, other, options))


if __name__ == "__main__":
    main()
