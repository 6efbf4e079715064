"""Compares a young raftdoc node with an aged one, and with an aged MongoDB, using the same pymongo program.

    python -m tests.benchmarks.compare_aged [--mongod PATH] [--only queue,poll] [--scale 0.5]

Requires `raftdoc[mongo]`. Each workload gets a new server of each system: one raftdoc node with the default storage
settings, and a MongoDB replica set of one member. Costs are the server's CPU time and bytes. A young CPU cost is the
cost of the same call in an unused database of the same server, at the same time. The node's clock is advanced through
its `clock_file`.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import statistics
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import pymongo
from pymongo.collection import Collection
from pymongo.database import Database

from .machine import Machine, argument_parser, find_program, run
from .systems import MongoDB, SingleNodeRaftdoc

BATCH: Final = 1000
DRIVER_RETENTION_S: Final = 30 * 60
"""How long raftdoc remembers the outcome of a driver's write."""

T = TypeVar("T")


class Costs(NamedTuple):
    young: float
    aged: float


class Figure(NamedTuple):
    name: str
    young: float | None
    aged: float


# Servers ----------------------------------------------------------------------------------------


class Server(ABC):
    """A running server, and a client of it."""

    def __init__(self, machine: Machine, process_id: int, uri: str) -> None:
        self.machine = machine
        self.process_id = process_id
        self.client = machine.enter_context(pymongo.MongoClient(uri))

    def cpu_s(self) -> float:
        # This is clock_getcpuclockid(3). It gives the CPU time of /proc/PID/stat, but in nanoseconds.
        return time.clock_gettime(~self.process_id << 3 | 2)

    def compare(self, call: Callable[[T], object], young: T, aged: T, repeats: int) -> Costs:
        """Return the server's median CPU time for a call on a young and on an aged subject.

        The calls alternate, so that other load on the machine affects both alike.
        """
        samples = [(self._cpu_ms(call, young), self._cpu_ms(call, aged)) for _ in range(repeats)]
        return Costs(*map(statistics.median, zip(*samples, strict=True)))

    def _cpu_ms(self, call: Callable[[T], object], subject: T) -> float:
        before = self.cpu_s()
        call(subject)
        return 1000 * (self.cpu_s() - before)

    @abstractmethod
    def advance_clock(self, seconds: float) -> None:
        """Age the server by this much."""

    @abstractmethod
    def run_until_flush(self, write: Callable[[], None]) -> None:
        """Write until a new flush interval begins."""

    @abstractmethod
    def table_bytes_written(self) -> int:
        """Return the bytes written to data files so far, without the log or the journal."""

    @abstractmethod
    def retry_bytes(self, collection: Collection) -> float:
        """Return a size that grows by what the server keeps for retries of writes to a collection."""


class RaftdocServer(Server):
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._clock_file, self._offset_ms = machine.folder() / "clock.json", 0
        self.advance_clock(0)
        node = SingleNodeRaftdoc(machine, clock_file=self._clock_file, request_timeout_ms="60s", slow_ms=0)
        self._url = node.url
        super().__init__(machine, node.process_id, node.mongo_uri)

    def _metric(self, name: str) -> float:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{self._url}/metrics", timeout=60) as response:
            return float(re.search(rf"^raftdoc_{name} (\S+)", response.read().decode(), re.MULTILINE)[1])

    def run_until_flush(self, write: Callable[[], None]) -> None:
        # The first flush interval has a random length.
        before = self._metric("state_flushes_total")
        while self._metric("state_flushes_total") == before:
            write()

    def advance_clock(self, seconds: float) -> None:
        self._offset_ms += round(seconds * 1000)
        draft = self._clock_file.with_suffix(".new")
        draft.write_text(json.dumps({"offset_ms": self._offset_ms, "rate": 1.0}))
        draft.replace(self._clock_file)
        self.machine.watch(0.05)  # The node reads the file every 10 ms.

    def table_bytes_written(self) -> int:
        threads = Path(f"/proc/{self.process_id}/task").iterdir()
        return sum(
            int(re.search(r"wchar: (\d+)", (thread / "io").read_text())[1])
            for thread in threads
            if (thread / "comm").read_text().startswith("rocksdb")
        )

    def retry_bytes(self, collection: Collection) -> float:
        collection.database.command("compact", collection.name)
        return self._metric("state_sst_bytes")


class MongoDBServer(Server):
    def __init__(self, machine: Machine, mongod: str) -> None:
        # By default, MongoDB looks for expired documents only once a minute.
        parameters = ("ttlMonitorSleepSecs=1", "diagnosticDataCollectionEnabled=false")
        member = MongoDB(machine, mongod, node_count=1, parameters=parameters)
        super().__init__(machine, member.process_ids[0], member.mongo_uri)

    def run_until_flush(self, write: Callable[[], None]) -> None:
        """Do nothing. MongoDB has no flush intervals."""

    def advance_clock(self, seconds: float) -> None:
        """Do nothing. MongoDB keeps one record for each session, so a session in use leaves nothing to expire."""

    def table_bytes_written(self) -> int:
        self.client.admin.command("fsync")
        return self.client.admin.command("serverStatus")["wiredTiger"]["block-manager"]["bytes written"]

    def retry_bytes(self, collection: Collection) -> float:
        names = ("transactions", "image_collection")
        return sum(self.client.config.command("collStats", name)["size"] for name in names)


# Workloads --------------------------------------------------------------------------------------


def scaled(number: int, scale: float) -> int:
    return max(1, round(number * scale))


def random_text(length: int) -> str:
    return os.urandom(length // 2).hex()


def mean_of(samples: list[Costs]) -> Costs:
    return Costs(*map(statistics.mean, zip(*samples, strict=True)))


def worst_of(samples: list[Costs]) -> Costs:
    return max(samples, key=lambda costs: costs.aged - costs.young)


class JobQueue:
    """A collection of jobs, and an unrelated collection that was created just before it."""

    def __init__(self, database: Database) -> None:
        self.accounts, self.jobs, self.numbers = database.accounts, database.jobs, count()
        self.accounts.create_index("seen")
        self.accounts.insert_many([{"seen": number} for number in range(100)])
        self.jobs.create_index([("state", 1), ("runAt", 1)])

    def find_accounts(self) -> list[dict]:
        return list(self.accounts.find({"seen": {"$gt": 95}}))

    def add(self, number: int) -> None:
        self.jobs.insert_many([{"state": "ready", "runAt": next(self.numbers)} for _ in range(number)])

    def claim(self) -> dict | None:
        return self.jobs.find_one_and_update({"state": "ready"}, {"$set": {"state": "running"}}, sort=[("runAt", 1)])

    def run_one(self) -> None:
        self.add(1)
        self.jobs.delete_one({"_id": self.claim()["_id"]})

    def run_batch(self) -> None:
        """Take a batch of jobs through the same states as `run_one`, at a fraction of its cost."""
        self.add(BATCH)
        self.jobs.update_many({"state": "ready"}, {"$set": {"state": "running"}})
        self.jobs.delete_many({"state": "running"})


def measure_queue(server: Server, scale: float) -> Iterator[Figure]:
    """Run 100,000 jobs in batches, and sample the cost of a single job in between."""
    young, aged = JobQueue(server.client.young), JobQueue(server.client.aged)
    samples = []
    for _ in range(scaled(50, scale)):
        aged.run_batch()
        aged.run_batch()
        samples.append(server.compare(JobQueue.run_one, young, aged, 3))
    yield Figure("job, mean, CPU ms", *mean_of(samples))
    yield Figure("job, mean of the last quarter, CPU ms", *mean_of(samples[len(samples) * 3 // 4 :]))
    yield Figure("job, worst sample, CPU ms", *worst_of(samples))


def measure_poll(server: Server, scale: float) -> Iterator[Figure]:
    """Query a drained queue and its neighbour, two days after a burst of jobs.

    The burst is not scaled: it is just too small to cause a flush.
    """
    young, aged = JobQueue(server.client.young), JobQueue(server.client.aged)
    server.run_until_flush(aged.run_batch)
    for _ in range(6):
        aged.run_batch()
    server.advance_clock(2 * 24 * 3600)
    server.machine.watch(3)
    yield Figure("poll of the empty queue, CPU ms", *server.compare(JobQueue.claim, young, aged, 31))
    yield Figure("range query of another collection, CPU ms", *server.compare(JobQueue.find_accounts, young, aged, 31))


def measure_oldest(server: Server, scale: float) -> Iterator[Figure]:
    """Read a TTL collection of constant size, while 30,000 other documents pass through it."""
    young, aged = server.client.young.events, server.client.aged.events
    for events in (young, aged):
        events.create_index("at", expireAfterSeconds=3600)
        events.insert_many([{"at": datetime.now(UTC)} for _ in range(BATCH)])
    calls: dict[str, Callable[[Collection], object]] = {
        "oldest ten": lambda events: list(events.find().sort("at", 1).limit(10)),
        "newest ten": lambda events: list(events.find().sort("at", -1).limit(10)),
        "count": lambda events: events.count_documents({}),
        "count by date": lambda events: events.count_documents({"at": {"$lt": datetime.now(UTC)}}),
    }
    samples: dict[str, list[Costs]] = {name: [] for name in calls}
    for _ in range(scaled(10, scale)):
        aged.insert_many([{"at": datetime.now(UTC) - timedelta(hours=2)} for _ in range(3 * BATCH)])
        server.machine.wait_until("the old documents have expired", lambda: aged.estimated_document_count() == BATCH)
        for name, call in calls.items():
            samples[name].append(server.compare(call, young, aged, 5))
    for name in calls:
        yield Figure(f"{name}, worst sample, CPU ms", *worst_of(samples[name]))


def measure_expiry(server: Server, scale: float) -> Iterator[Figure]:
    """Insert expired documents at the full rate, and report how many of them the server deletes meanwhile."""
    total = scaled(200, scale) * BATCH
    for writers in (1, 4):
        events = server.client[f"writers{writers}"].events
        events.create_index("at", expireAfterSeconds=0)

        def insert(_: int, events: Collection = events) -> None:
            past = datetime.now(UTC) - timedelta(seconds=1)
            events.insert_many([{"at": past, "text": "x" * 200} for _ in range(BATCH)])

        with ThreadPoolExecutor(writers) as pool:
            list(pool.map(insert, range(total // BATCH)))
        deleted = total - events.estimated_document_count()
        yield Figure(f"deleted per 100 inserted, {writers} bulk writer(s)", None, 100 * deleted / total)
        events.drop_indexes()


def measure_retries(server: Server, scale: float) -> Iterator[Figure]:
    """Increment one field of documents of 5 kB, and report what each write leaves for retries."""
    carts, total = server.client.app.carts, scaled(500, scale)
    carts.insert_many([{"_id": id, "n": 0, "items": random_text(5000)} for id in range(total + 1)])
    carts.find_one_and_update({"_id": total}, {"$inc": {"n": 1}})
    for update in (carts.update_one, carts.find_one_and_update):
        before = server.retry_bytes(carts)
        for id in range(total):
            update({"_id": id}, {"$inc": {"n": 1}})
        yield Figure(f"kept per {update.__name__}, bytes", None, (server.retry_bytes(carts) - before) / total)


def measure_rewrites(server: Server, scale: float) -> Iterator[Figure]:
    """Update small documents beside 200 MB that never change, before and after retry records begin to expire.

    The young phase needs about 135,000 writes to include a regular compaction, so a scale below 1 understates it.
    """
    database, writers, writes_each = server.client.app, 50, 40
    for _ in range(scaled(100, scale)):
        database.archive.insert_many([{"text": random_text(20_000)} for _ in range(100)])
    database.users.insert_many([{"_id": id, "n": 0, "text": random_text(200)} for id in range(10_000)])
    database.command("compact", "archive", force=True)

    def write(_: int) -> None:
        for _ in range(writes_each):
            database.users.update_one({"_id": random.randrange(10_000)}, {"$inc": {"n": 1}})

    young_steps, costs = scaled(70, scale), []
    with ThreadPoolExecutor(writers) as pool:
        for steps in (young_steps, scaled(20, scale)):
            began, before = time.monotonic(), server.table_bytes_written()
            for _ in range(steps):
                list(pool.map(write, range(writers)))
                # The young phase lasts for the retention time. Afterwards, records expire as fast as they are added.
                step_s, began = time.monotonic() - began, time.monotonic()
                server.advance_clock(max(0, DRIVER_RETENTION_S / young_steps - step_s))
            server.machine.watch(3)
            costs.append((server.table_bytes_written() - before) / (steps * writers * writes_each))
    yield Figure("data files written per update, bytes", *costs)


WORKLOADS: Final = {
    "queue": measure_queue,
    "poll": measure_poll,
    "oldest": measure_oldest,
    "expiry": measure_expiry,
    "retries": measure_retries,
    "rewrites": measure_rewrites,
}


# Program ----------------------------------------------------------------------------------------


def parse_workloads(text: str) -> list[str]:
    names = text.split(",")
    if unknown := set(names) - set(WORKLOADS):
        raise argparse.ArgumentTypeError(f"unknown workloads: {', '.join(sorted(unknown))}")
    return names


def format_number(number: float | None) -> str:
    return "-" if number is None else f"{number:,.0f}" if abs(number) >= 100 else f"{number:.2f}"


def print_row(name: str, cells: list[str]) -> None:
    print(f"{name:<56}" + "".join(f"{cell:>15}" for cell in cells), flush=True)


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    systems: dict[str, Callable[[Machine], Server]] = {"raftdoc": RaftdocServer}
    if arguments.mongod:
        systems["MongoDB"] = partial(MongoDBServer, mongod=find_program(arguments.mongod))
    print_row("", [f"{system} {age}" for system in systems for age in ("young", "aged")])
    results: dict[str, dict[str, dict[str, float | None]]] = {}
    for workload in arguments.only:
        rows: dict[str, dict[str, dict[str, float | None]]] = {}
        for system, start in systems.items():
            for name, young, aged in WORKLOADS[workload](start(machine), arguments.scale):
                rows.setdefault(f"{workload}: {name}", {})[system] = {"young": young, "aged": aged}
            machine.close()
        for name, row in rows.items():
            print_row(name, [format_number(number) for figures in row.values() for number in figures.values()])
        results |= rows
        if arguments.json:
            arguments.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=None)
    parser.add_argument("--mongod", metavar="PATH", help="MongoDB's server; without it, only raftdoc is measured")
    parser.add_argument(
        "--only", type=parse_workloads, default=",".join(WORKLOADS), metavar="NAME,...", help="(%(default)s)"
    )
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the number of operations (1)")
    run(compare, parser)
