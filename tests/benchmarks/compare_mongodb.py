"""Run the same pymongo program on raftdoc and on MongoDB, on one machine.

    python -m tests.benchmarks.compare_mongodb --mongod PATH

Requires `raftdoc[mongo]` and `mongod`. MongoDB runs as a replica set with `w: majority, j: true`, which matches the
durability of every raftdoc write. MongoDB reads use the default (fastest) read concern, whereas raftdoc reads are
linearizable.

Each row of the output is one benchmark, whose name starts with its family. `point` rows operate on single documents.
The other rows come from a suite: a module with `collections(count)`, `INDEXES` and `ROWS`, such as `shop_suite`. If a
suite sets `HAS_JSON_PAGES`, each `page` row also runs as a `client` row, through raftdoc's client instead of pymongo.

The systems take turns, and a document is updated before each run. The ratio compares the medians of 3 to 30 runs after
a warm-up run. A ratio above 1 means that raftdoc is faster. A row whose results differ, or that fails, gets the ratio
0.01. The last lines show the median and the range of each family's ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import math
import random
import re
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import product
from typing import Any, Final

import pymongo
from pymongo.errors import PyMongoError

from raftdoc import Client
from raftdoc.client.errors import RaftdocError

from .machine import Machine, argument_parser, describe_spread, find_program, processor_s, run, summarize
from .systems import MongoDB, Raftdoc

FAILED: Final = 0.01
TIMEOUT_S: Final = 60
BULK_TIMEOUT_S: Final = 600
RUNS_MIN, RUNS_MAX = 3, 30
ROW_S: Final = 2.0
"""Time budget of one benchmark. When it is spent, the benchmark stops before `RUNS_MAX` runs."""
SETTLE_S: Final = 0.03
"""Delay before a query, so that the nodes finish the preceding write and the CPUs are idle."""
TOUCHED: Final = "touched"
"""The field that is updated between runs. No query reads it."""
POINTS_MAX: Final = 20_000
POINT_ROUNDS: Final = 3
PADDING: Final = "x" * 380

Data = dict[str, list[dict[str, Any]]]
Query = Callable[[Any], Any]
Row = dict[str, Any]


class System:
    """A running cluster and a pymongo connection to it."""

    def __init__(self, machine: Machine, name: str, nodes: Raftdoc | MongoDB) -> None:
        self.machine = machine
        self.name = name
        self.nodes = nodes
        self.db = machine.enter_context(pymongo.MongoClient(nodes.mongo_uri, timeoutMS=BULK_TIMEOUT_S * 1000)).bench
        # This waits for the first election.
        self.db.warm.insert_one({})

    def touch(self, data: Data) -> None:
        """Change a document of the largest collection."""
        name = max(data, key=lambda name: len(data[name]))
        self.db[name].update_one({"_id": random.choice(data[name])["_id"]}, {"$inc": {TOUCHED: 1}})


def is_same(ours: Any, theirs: Any) -> bool:
    """Return whether the two results match. Floats may differ slightly, due to summation order."""
    if isinstance(ours, float) and isinstance(theirs, float):
        return math.isclose(ours, theirs, rel_tol=1e-9)
    if isinstance(ours, dict) and isinstance(theirs, datetime):
        # The raftdoc client does not decode dates.
        return ours.keys() == {"$date"} and datetime.fromisoformat(ours["$date"]) == theirs.replace(tzinfo=UTC)
    if isinstance(ours, dict) and isinstance(theirs, dict):
        names = ours.keys() - {TOUCHED}
        return names == theirs.keys() - {TOUCHED} and all(is_same(ours[name], theirs[name]) for name in names)
    if isinstance(ours, list) and isinstance(theirs, list):
        return len(ours) == len(theirs) and all(map(is_same, ours, theirs))
    return bool(ours == theirs)


# The rows of a suite ----------------------------------------------------------------------------------


def run_suite_rows(
    machine: Machine, ours: System, theirs: System, arguments: argparse.Namespace
) -> Iterator[tuple[str, Row]]:
    """Load the suite's data and yield the selected rows. Bulk rows run last because they modify the data."""
    suite = importlib.import_module(arguments.suite)
    pages = {name: ask for name, ask in suite.ROWS.items() if name.startswith("page:")}
    through_client = {name.replace("page", "client", 1): ask for name, ask in pages.items()}
    asks = pages | (through_client if getattr(suite, "HAS_JSON_PAGES", False) else {}) | suite.ROWS
    asks = {name: ask for name, ask in asks.items() if arguments.only.search(name)}
    if not asks:
        return
    data = suite.collections(arguments.documents)
    drivers = [(theirs, theirs.db), (ours, ours.db)]
    own = machine.enter_context(Client(ours.nodes.urls)).database("bench").with_options(timeout_s=TIMEOUT_S)

    def insert(db: Any) -> list[int]:
        return [len(db[name].insert_many(documents, ordered=False).inserted_ids) for name, documents in data.items()]

    def build(db: Any) -> list[str]:
        return [db[name].create_index(fields) for name, fields in suite.INDEXES]

    yield "bulk: insert", measure(drivers, insert, data, is_bulk=True)
    if suite.INDEXES:
        yield "bulk: build indexes", measure(drivers, build, data, is_bulk=True)
    for system in (ours, theirs) if arguments.writes else ():
        start_background_writes(machine, system, data, arguments.writes)
    for name, ask in asks.items():
        sides = [(theirs, theirs.db), (ours, own)] if name.startswith("client:") else drivers
        yield name, measure(sides, ask, data, is_bulk=name.startswith("bulk:"))


def measure(sides: Sequence[tuple[System, Any]], ask: Query, data: Data, *, is_bulk: bool) -> Row:
    """Run one benchmark and return its figures.

    Each item of `sides` is a system and the database object to query. A bulk benchmark runs only once.
    """
    times_s: dict[str, list[float]] = defaultdict(list)
    answers = {}
    until_s = time.perf_counter() + ROW_S
    for turn in range(1 if is_bulk else 1 + RUNS_MAX):
        for system, db in sides:
            try:
                if not is_bulk:
                    system.touch(data)
                    system.machine.watch(SETTLE_S)
                    system.db.command("ping")
                with pymongo.timeout(BULK_TIMEOUT_S if is_bulk else TIMEOUT_S):
                    began_s = time.perf_counter()
                    answer = ask(db)
                    times_s[system.name].append(time.perf_counter() - began_s)
            except (PyMongoError, RaftdocError) as error:
                return {"ratio": FAILED, "fault": f"{system.name}: {str(error)[:90]}"}
            # Assigned outside the timed section, because freeing the previous result takes time.
            answers[system.name] = answer
        if turn >= RUNS_MIN and time.perf_counter() > until_s:
            break
    row: Row = {name: statistics.median(runs[1:] or runs) * 1000 for name, runs in times_s.items()}
    row["first_ratio"] = times_s["mongodb"][0] / times_s["raftdoc"][0]
    if not is_same(answers["raftdoc"], answers["mongodb"]):
        return row | {"ratio": FAILED, "fault": "another answer"}
    return row | {"ratio": row["mongodb"] / row["raftdoc"]}


def start_background_writes(machine: Machine, system: System, data: Data, rate: float) -> None:
    """Update `rate` documents per second in a thread, until the comparison ends."""
    stop = threading.Event()

    def work() -> None:
        due_s = time.perf_counter()
        while not stop.wait(max(0.0, due_s - time.perf_counter())):
            system.touch(data)
            due_s += 1 / rate

    writer = threading.Thread(target=work)
    writer.start()
    machine.callback(writer.join)
    machine.callback(stop.set)


# Single documents -------------------------------------------------------------------------------------


def point_calls(count: int) -> dict[str, Callable[[Any], Awaitable[Any]]]:
    """Return the point operations by name. Each accesses one or two of `count` documents of 400 bytes."""

    async def transfer(db: Any) -> None:
        first, second = sorted(random.sample(range(count), 2))

        async def steps(session: Any) -> None:
            await db.points.update_one({"_id": first}, {"$inc": {"n": -1}}, session=session)
            await db.points.update_one({"_id": second}, {"$inc": {"n": 1}}, session=session)

        async with db.client.start_session() as session:
            await session.with_transaction(steps)

    return {
        "find by id": lambda db: db.points.find_one({"_id": random.randrange(count)}),
        "find by index": lambda db: db.points.find_one({"key": f"k{random.randrange(count)}"}),
        "insert": lambda db: db.inserted.insert_one({"n": 1, "pad": PADDING}),
        "update by id": lambda db: db.points.update_one({"_id": random.randrange(count)}, {"$inc": {"n": 1}}),
        "update by index": lambda db: db.points.update_one({"key": f"k{random.randrange(count)}"}, {"$inc": {"n": 1}}),
        "transaction": transfer,
    }


async def run_point_rows(systems: Sequence[System], arguments: argparse.Namespace) -> dict[str, Row]:
    """Run, print and return the selected `point` rows, each with 1 task and with 32 concurrent tasks."""
    count = min(arguments.documents, POINTS_MAX)
    calls = product(point_calls(count).items(), (1, 32))
    loads = {f"point: {name}, {tasks} at once": (call, tasks) for (name, call), tasks in calls}
    loads = {name: load for name, load in loads.items() if arguments.only.search(name)}
    if not loads:
        return {}
    for system in systems:
        system.db.points.create_index("key", unique=True)
        system.db.points.insert_many([{"_id": n, "key": f"k{n}", "n": 0, "pad": PADDING} for n in range(count)])
    clients = {system.name: pymongo.AsyncMongoClient(system.nodes.mongo_uri) for system in systems}
    rows = {}
    for name, (call, tasks) in loads.items():
        runs: dict[str, list[tuple[float, float]]] = defaultdict(list)
        for _, system in product(range(POINT_ROUNDS), systems):
            runs[system.name].append(
                await measure_point_call(system, clients[system.name].bench, call, tasks, arguments.seconds)
            )
        row: Row = {who: statistics.median(ms for ms, _ in turns) for who, turns in runs.items()}
        nodes_us = {who: statistics.median(us for _, us in turns) for who, turns in runs.items()}
        rows[name] = row | {"ratio": row["mongodb"] / row["raftdoc"], "nodes_us": nodes_us}
        print_row(name, rows[name])
    for client in clients.values():
        await client.close()
    return rows


async def measure_point_call(
    system: System, db: Any, call: Callable[[Any], Awaitable[Any]], tasks: int, seconds: float
) -> tuple[float, float]:
    """Return the elapsed time per call in ms, and the nodes' CPU time per call in microseconds."""
    nodes_s, began_s = processor_s(system.nodes.process_ids), time.perf_counter()

    async def work() -> int:
        count = 0
        while time.perf_counter() < began_s + seconds:
            await call(db)
            count += 1
        return count

    count = sum(await asyncio.gather(*[work() for _ in range(tasks)]))
    took_s = time.perf_counter() - began_s
    return took_s / count * 1000, (processor_s(system.nodes.process_ids) - nodes_s) / count * 1e6


# Main -------------------------------------------------------------------------------------------------


def print_row(name: str, row: Row) -> None:
    times = "".join(f" {who} {row[who]:9.2f} ms" for who in ("raftdoc", "mongodb") if who in row)
    nodes = "  nodes' us a call: {raftdoc:.0f} / {mongodb:.0f}".format(**row["nodes_us"]) if "nodes_us" in row else ""
    first = f"  first run x{row['first_ratio']:.3f}" if name.startswith("report:") and "first_ratio" in row else ""
    print(f"{name:52}{times}  x{row['ratio']:.3f}{first}{nodes}  {row.get('fault', '')}", flush=True)


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    mongodb, raftdoc = MongoDB(machine, find_program(arguments.mongod)), Raftdoc(machine, with_gateway=True)
    ours, theirs = System(machine, "raftdoc", raftdoc), System(machine, "mongodb", mongodb)
    rows = asyncio.run(run_point_rows((ours, theirs), arguments))
    for name, row in run_suite_rows(machine, ours, theirs, arguments):
        rows[name] = row
        print_row(name, row)
    families: dict[str, list[float]] = defaultdict(list)
    for name, row in rows.items():
        families[name.partition(":")[0]].append(row["ratio"])
    spreads = {family: summarize(ratios) for family, ratios in families.items()}
    for family, spread in spreads.items():
        print(f"{family:8} {describe_spread(spread)}")
    if arguments.json:
        arguments.json.write_text(json.dumps({"rows": rows, "families": spreads}, indent=1))


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("--mongod", default="mongod", metavar="PATH", help="MongoDB's server (mongod)")
    parser.add_argument("--suite", default=f"{__package__}.shop_suite", metavar="MODULE", help="(%(default)s)")
    parser.add_argument(
        "--only", type=re.compile, default="", metavar="PATTERN", help="only the rows whose names match"
    )
    parser.add_argument("--seconds", type=float, default=1.5, help="of each turn of a point row (1.5)")
    parser.add_argument("--writes", type=float, default=0, help="updates a second, beside the rows of the suite (0)")
    run(compare, parser)
