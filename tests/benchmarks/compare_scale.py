"""Measure how the cost of a multi-tenant application's requests grows with the number of shards.

    python -m tests.benchmarks.compare_scale [--shards 1,4,16] [--mongod PATH] [--only REGEX] [--nodes 1] [--seconds 2]

Run it on Linux, with a Python that has `raftdoc[mongo]`. It starts and stops its own servers on 127.0.0.1.

A help desk with 200 tenants runs through pymongo. It declares `tenant` as the shard key with `shardCollection`, unless
`--no-key` is given. A cell is the CPU time of all server processes per request, in ms, and in brackets that time
relative to the first number of shards. The number of nodes stays the same. So if a row is level, each shard on a core
of its own adds its whole capacity. If it grows as fast as the shards, more nodes add nothing.

With `--mongod`, MongoDB runs the same program behind `mongos`, with one process per shard. The CPU time of an idle
cluster is subtracted from every row, and shown in the last. The exit code is 1 if a result is wrong.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import re
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pymongo
import uvloop
from bson import ObjectId

from .contention_systems import DATABASE, SETUP_TIMEOUT_S, Cluster, Document, RaftdocCluster, wait_for_server
from .machine import LOOPBACK, Machine, argument_parser, find_program, parse_numbers, run

TENANTS, TICKETS, USERS = 200, 60, 10
"""The numbers of tickets and users are per tenant."""
CLIENTS = 16
WATCHERS = 100
WATCHED_WRITES_PER_S = 40
ROUNDS = 5
PORTS_PER_CLUSTER = 100
KEYED = ("tickets", "comments", "counters", "days")


class ShardedMongo(Cluster):
    """`mongos` on the first port, then the configuration server, then the shards."""

    def __init__(self, machine: Machine, mongod: str, shards: int) -> None:
        super().__init__(machine, shards + 2, None)
        self.mongod, self.shards = mongod, shards

    def driver(self, node: int | None = None, **options: Any) -> pymongo.AsyncMongoClient[Document]:
        if node is not None:
            return super().driver(node, **options)
        options["serverSelectionTimeoutMS"] = SETUP_TIMEOUT_S * 1000
        return pymongo.AsyncMongoClient(LOOPBACK, self.port, w="majority", journal=True, **options)

    async def start(self) -> None:
        listen = ["--bind_ip", LOOPBACK, "--nounixsocket", "--port"]
        for node in range(1, self.shards + 2):
            (data := self.folder / f"n{node}").mkdir()
            role = ["--configsvr" if node == 1 else "--shardsvr", "--replSet", f"rs{node}"]
            storage = ["--dbpath", data, "--wiredTigerCacheSizeGB", 0.5]
            self.spawn(node, [self.mongod, *listen, self.port + node, *role, *storage])
        for node in list(self.processes):
            async with self.driver(node) as driver:
                await wait_for_server(driver)
                members = [{"_id": 0, "host": f"{LOOPBACK}:{self.port + node}"}]
                await driver.admin.command("replSetInitiate", {"_id": f"rs{node}", "members": members})
        mongos = Path(self.mongod).with_name("mongos")
        self.spawn(0, [mongos, *listen, self.port, "--configdb", f"rs1/{LOOPBACK}:{self.port + 1}"])
        async with self.driver() as driver:
            for node in range(2, self.shards + 2):
                await driver.admin.command("addShard", f"rs{node}/{LOOPBACK}:{self.port + node}")


class HelpDesk:
    """The application. Each public coroutine is one request, and asserts its result."""

    def __init__(self, driver: pymongo.AsyncMongoClient[Document], name: str, tenants: int) -> None:
        self.driver, self.db, self.tenants = driver, driver[name], tenants
        self.tickets: list[Document] = []
        self.numbers = itertools.count(1_000_000)

    async def fill(self, *, declare_key: bool) -> None:
        for name in KEYED if declare_key else ():
            await self.driver.admin.command("shardCollection", f"{self.db.name}.{name}", key={"tenant": "hashed"})
        db = self.db
        await db.tickets.create_index([("tenant", 1), ("number", 1)], unique=True)
        await db.tickets.create_index([("tenant", 1), ("state", 1), ("at", -1)])
        await db.comments.create_index([("tenant", 1), ("ticket", 1)])
        await db.counters.create_index("tenant", unique=True)
        await db.days.create_index([("tenant", 1), ("day", 1)], unique=True)
        await db.users.create_index("email", unique=True)
        tenants = [f"tenant{n}" for n in range(self.tenants)]
        states = ("open", "open", "queued")
        self.tickets = [self._ticket(tenant, n, states[n % 3]) for tenant in tenants for n in range(TICKETS)]
        await db.tickets.insert_many(self.tickets, ordered=False)
        comments = [self._comment(each["tenant"], each["_id"]) for each in self.tickets for _ in range(2)]
        await db.comments.insert_many(comments, ordered=False)
        await db.counters.insert_many([{"tenant": tenant, "next": TICKETS} for tenant in tenants], ordered=False)
        users = [{"tenant": tenant, "email": f"u{n}@{tenant}.example"} for tenant in tenants for n in range(USERS)]
        await db.users.insert_many(users, ordered=False)

    @staticmethod
    def _ticket(tenant: str, number: int, state: str) -> Document:
        return {"_id": ObjectId(), "tenant": tenant, "number": number, "state": state, "at": number, "text": "x" * 200}

    @staticmethod
    def _comment(tenant: str, ticket: ObjectId) -> Document:
        return {"tenant": tenant, "ticket": ticket, "text": "y" * 100}

    def _pick(self) -> tuple[str, ObjectId]:
        ticket = random.choice(self.tickets)
        return ticket["tenant"], ticket["_id"]

    async def get(self) -> None:
        tenant, id = self._pick()
        assert await self.db.tickets.find_one({"tenant": tenant, "_id": id})

    async def get_by_id_alone(self) -> None:
        assert await self.db.tickets.find_one({"_id": self._pick()[1]})

    async def get_by_unique_email(self) -> None:
        assert await self.db.users.find_one({"email": f"u{random.randrange(USERS)}@{self._pick()[0]}.example"})

    async def page(self) -> None:
        found = self.db.tickets.find({"tenant": self._pick()[0], "state": "open"}).sort("at", -1).limit(20)
        assert len(await found.to_list()) == 20

    async def count(self) -> None:
        assert await self.db.tickets.count_documents({"tenant": self._pick()[0], "state": "open"}) == TICKETS * 2 // 3

    async def page_with_join(self) -> None:
        tenant = self._pick()[0]
        fields = {"localField": "_id", "foreignField": "ticket", "pipeline": [{"$match": {"tenant": tenant}}]}
        page = [{"$match": {"tenant": tenant, "state": "open"}}, {"$sort": {"at": -1}}, {"$limit": 5}]
        found = await self.db.tickets.aggregate([*page, {"$lookup": {"from": "comments", "as": "all", **fields}}])
        assert [len(ticket["all"]) for ticket in await found.to_list()] == [2] * 5

    async def insert(self) -> None:
        await self.db.comments.insert_one(self._comment(self._pick()[0], ObjectId()))

    async def insert_unique_in_tenant(self) -> None:
        await self.db.tickets.insert_one(self._ticket(self._pick()[0], next(self.numbers), "closed"))

    async def update(self) -> None:
        tenant, id = self._pick()
        assert (await self.db.tickets.update_one({"tenant": tenant, "_id": id}, {"$inc": {"views": 1}})).modified_count

    async def update_by_id_alone(self) -> None:
        assert (await self.db.tickets.update_one({"_id": self._pick()[1]}, {"$inc": {"views": 1}})).modified_count

    async def upsert(self) -> None:
        day = {"tenant": self._pick()[0], "day": random.randrange(30)}
        await self.db.days.update_one(day, {"$inc": {"n": 1}}, upsert=True)

    async def claim(self) -> None:
        queued, requeue = {"tenant": self._pick()[0], "state": "queued"}, {"$set": {"at": next(self.numbers)}}
        assert await self.db.tickets.find_one_and_update(queued, requeue, sort=[("at", 1)])

    async def transaction(self) -> None:
        db, (tenant, id) = self.db, self._pick()

        async def split_ticket(session: Any) -> None:
            assert len(await db.comments.find({"tenant": tenant, "ticket": id}, session=session).to_list()) == 2
            counter = await db.counters.find_one_and_update({"tenant": tenant}, {"$inc": {"next": 1}}, session=session)
            await db.tickets.insert_one(ticket := self._ticket(tenant, counter["next"], "closed"), session=session)
            await db.comments.insert_one(self._comment(tenant, ticket["_id"]), session=session)

        async with self.driver.start_session() as session:
            await session.with_transaction(split_ticket)

    async def watched_update(self) -> None:
        """Change the newest open ticket of a watched tenant."""
        ticket = self.tickets[random.randrange(min(WATCHERS, self.tenants)) * TICKETS + TICKETS - 2]
        await self.db.tickets.update_one({"tenant": ticket["tenant"], "_id": ticket["_id"]}, {"$inc": {"views": 1}})


REQUESTS = [
    *("get", "get_by_id_alone", "get_by_unique_email", "page", "count", "page_with_join"),
    *("insert", "insert_unique_in_tenant", "update", "update_by_id_alone", "upsert", "claim", "transaction"),
]


@asynccontextmanager
async def consuming(streams: list[Any]) -> AsyncIterator[None]:
    """Read all streams while the block runs, and assert that events arrived."""
    events = 0

    async def consume(stream: Any) -> None:
        nonlocal events
        async for _ in stream:
            events += 1

    tasks = [asyncio.create_task(consume(stream)) for stream in streams]
    await asyncio.sleep(3)
    events = 0
    yield
    for task in tasks:
        if task.done():
            task.result()
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert events


@asynccontextmanager
async def change_streams(cluster: Cluster) -> AsyncIterator[None]:
    async with cluster.driver(maxPoolSize=2 * WATCHERS) as driver, AsyncExitStack() as stack:
        filters = [[{"$match": {"fullDocument.tenant": f"tenant{n}"}}] for n in range(WATCHERS)]
        watch = partial(driver[DATABASE].tickets.watch, full_document="updateLookup")
        async with consuming([await stack.enter_async_context(await watch(each)) for each in filters]):
            yield


@asynccontextmanager
async def live_queries(cluster: RaftdocCluster) -> AsyncIterator[None]:
    async def states(tenant: str) -> AsyncIterator[bytes]:
        page = {"collection": "tickets", "filter": {"tenant": tenant, "state": "open"}, "sort": {"at": -1}, "limit": 20}
        body = json.dumps({"queries": {"page": page}})
        head = f"Host: {LOOPBACK}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        reader, writer = await asyncio.open_connection(LOOPBACK, cluster.http_port)
        writer.write(f"POST /v1/dbs/{DATABASE}/live HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
        try:
            async for line in reader:
                if b'"page":[' in line:
                    yield line
        finally:
            writer.close()

    async with consuming([states(f"tenant{n}") for n in range(WATCHERS)]):
        yield


async def measure_round_ms(
    cluster: Cluster, request: Callable[[], Awaitable[None]], seconds: float, idle_share: float, pause_s: float
) -> float:
    """Return the CPU time per request."""

    async def repeat(until: float) -> int:
        await asyncio.sleep(random.random() * pause_s)
        count = 0
        while time.monotonic() < until:
            await asyncio.gather(request(), asyncio.sleep(pause_s))
            count += 1
        return count

    started, cpu_before_s = time.monotonic(), cluster.cpu_s()
    count = sum(await asyncio.gather(*(repeat(started + seconds) for _ in range(CLIENTS))))
    return (cluster.cpu_s() - cpu_before_s - idle_share * (time.monotonic() - started)) * 1000 / count


async def measure_idle_shares(clusters: Sequence[Cluster], seconds: float) -> list[float]:
    await asyncio.sleep(seconds)
    before_s = [cluster.cpu_s() for cluster in clusters]
    await asyncio.sleep(seconds)
    return [(cluster.cpu_s() - each) / seconds for cluster, each in zip(clusters, before_s, strict=True)]


async def measure(clusters: Sequence[Any], options: argparse.Namespace) -> dict[str, list[float]]:
    """Return the medians of each row, by cluster. The clusters alternate, because the machine's speed drifts."""
    rows: dict[str, tuple[str, Callable[[Any], AbstractAsyncContextManager[Any]]]]
    rows = {name.replace("_", " "): (name, nullcontext) for name in REQUESTS}
    # The change streams of mongos delivered no event within the duration of a row.
    if is_raftdoc := isinstance(clusters[0], RaftdocCluster):
        rows[f"update, {WATCHERS} change streams"] = "watched_update", change_streams
        rows[f"update, {WATCHERS} live queries"] = "watched_update", live_queries
    async with AsyncExitStack() as drivers:
        desks, cells = [], {}
        for cluster in clusters:
            await cluster.start()
            desks.append(HelpDesk(await drivers.enter_async_context(cluster.driver()), DATABASE, options.tenants))
            await desks[-1].fill(declare_key=not options.no_key and (not is_raftdoc or cluster.shards > 1))
        idle_shares = await measure_idle_shares(clusters, 1.5 * options.seconds)
        for name in filter(options.only.search, rows):
            method, watchers = rows[name]
            pause_s = 0 if watchers is nullcontext else CLIENTS / WATCHED_WRITES_PER_S
            round_s = (2 if pause_s else 1) * options.seconds / ROUNDS
            async with AsyncExitStack() as watching:
                for cluster in clusters:
                    await watching.enter_async_context(watchers(cluster))
                rounds = [
                    [
                        await measure_round_ms(cluster, getattr(desk, method), round_s, idle_share, pause_s)
                        for cluster, desk, idle_share in zip(clusters, desks, idle_shares, strict=True)
                    ]
                    for _ in range(1 + ROUNDS)
                ]
            # The first round warms up.
            cells[name] = [*map(statistics.median, zip(*rounds[1:], strict=True))]
        return cells | {"idle, ms per second": [share * 1000 for share in idle_shares]}


def compare(_: Machine, options: argparse.Namespace) -> None:
    systems: dict[str, Callable[[Machine, int], RaftdocCluster | ShardedMongo]] = {
        "raftdoc": lambda machine, shards: RaftdocCluster(machine, options.nodes, None, shards=shards)
    }
    if options.mongod:
        systems["mongodb"] = lambda machine, shards: ShardedMongo(machine, find_program(options.mongod), shards)
    results: dict[str, dict[int, dict[str, float]]] = {}
    for system, create in systems.items():
        with ExitStack() as machines:
            ports = itertools.count(options.port, PORTS_PER_CLUSTER)
            clusters = [create(machines.enter_context(Machine(next(ports))), shards) for shards in options.shards]
            rows = uvloop.run(measure(clusters, options))
        results[system] = {
            shards: {name: cells[column] for name, cells in rows.items()}
            for column, shards in enumerate(options.shards)
        }
        print(f"\n{system + ', CPU ms':<30}" + "".join(f"{f'shards: {shards}':>18}" for shards in options.shards))
        for name, cells in rows.items():
            ratios = [f"{cell:.3f} ({cell / max(cells[0], 1e-3):.1f})" for cell in cells]
            print(f"  {name:<28}" + "".join(f"{cell:>18}" for cell in ratios), flush=True)
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")


def help_desk_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argument_parser(description, None)
    parser.add_argument("--tenants", type=int, default=TENANTS, help="(%(default)s)")
    parser.add_argument("--no-key", action="store_true", help="place the documents by their ids")
    return parser


def main() -> None:
    parser = help_desk_parser(__doc__)
    parser.add_argument("--shards", type=parse_numbers, default=[1, 4, 16])
    parser.add_argument("--mongod", help="the path of MongoDB's server, with mongos beside it")
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="run only the rows that match")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="the nodes of raftdoc")
    parser.add_argument("--seconds", type=float, default=2.0, help="the duration of one row")
    run(compare, parser)


if __name__ == "__main__":
    main()
