"""Compares the CPU time of indexed queries in raftdoc, in MongoDB, and at the floor that our libraries allow.

    python -m tests.benchmarks.compare_floor [--mongod PATH] [--documents 50000] [--suite MODULE]

Run it on Linux, with the extra `mongo`. Every request has new random values, the systems take turns, and their results
must be equal. A cell is the server's CPU time per request in microseconds: the median of seven rounds. A ratio above 1
means that raftdoc, or the floor, needs less than MongoDB.

The floor is `floor_server`. It knows only the queries below, so it is left out for another suite, which is a module
with `collections`, `INDEXES` and `QUERIES`.
"""

from __future__ import annotations

import argparse
import importlib
import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from random import Random
from types import SimpleNamespace
from typing import Any

import pymongo
import uvloop

from .contention_systems import DATABASE, SETUP_TIMEOUT_S, Cluster, MongoCluster, RaftdocCluster
from .machine import LOOPBACK, ComparisonFailed, Machine, argument_parser, exact_cpu_s, find_program, run
from .shop_suite import COUNTRIES, INDEXES, START, STATES, collections

ROUNDS = 7
NEWEST = [("at", -1)]


def recent(dice: Random) -> dict[str, Any]:
    return {"state": dice.choice(STATES), "at": {"$lte": START + timedelta(days=dice.uniform(30, 360))}}


QUERIES: dict[str, Callable[[Any, Random], Any]] = {
    "a customer's last order": lambda db, dice: db.orders.find(
        {"customer": dice.randrange(1000)}, sort=NEWEST, limit=1
    ),
    "20 orders before a time": lambda db, dice: db.orders.find(recent(dice), sort=NEWEST, limit=20),
    "10 of them in a country": lambda db, dice: db.orders.find(
        recent(dice) | {"address.country": dice.choice(COUNTRIES)}, sort=NEWEST, limit=10
    ),
    "totals of 15 coupons": lambda db, dice: db.orders.find(
        {"coupon": {"$in": [f"c{n}" for n in dice.sample(range(2000), 15)]}}, {"total": 1}, sort=[("coupon", 1)]
    ),
}
SHOP = SimpleNamespace(collections=collections, INDEXES=INDEXES, QUERIES=QUERIES)


def connect(cluster: Cluster) -> tuple[Any, int]:
    """Return the database and the process id of a cluster's only node."""
    timeout_ms = SETUP_TIMEOUT_S * 1000
    driver = pymongo.MongoClient(LOOPBACK, cluster.port, directConnection=True, serverSelectionTimeoutMS=timeout_ms)
    cluster.machine.enter_context(driver).admin.command("ping")
    return driver[DATABASE], cluster.processes[0]


def start(machine: Machine, suite: Any, options: argparse.Namespace) -> dict[str, tuple[Any, int]]:
    """Return the filled database and the process id of each system."""
    servers, data = {}, suite.collections(options.documents)
    mongodb = MongoCluster(machine, 1, None, mongod=find_program(options.mongod))
    for name, cluster in {"mongodb": mongodb, "raftdoc": RaftdocCluster(machine, 1, None)}.items():
        uvloop.run(cluster.start())
        db, _ = servers[name] = connect(cluster)
        for collection, documents in data.items():
            db[collection].insert_many(documents)
        for collection, keys in suite.INDEXES:
            db[collection].create_index(keys)
    if suite is SHOP:
        floor = Cluster(machine, 1, None)
        module = f"{__package__}.floor_server"
        floor.spawn(0, [sys.executable, "-m", module, floor.folder / "data", floor.port, options.documents])
        servers["floor"] = connect(floor)
    return servers


def measure(servers: dict[str, tuple[Any, int]], query: Callable[[Any, Random], Any], count: int) -> dict[str, float]:
    times_us = defaultdict(list)
    for seed in range(ROUNDS):
        results = []
        for name, (db, process_id) in servers.items():
            dice, before_s = Random(seed), exact_cpu_s(process_id)
            results.append([list(query(db, dice)) for _ in range(count)])
            times_us[name].append((exact_cpu_s(process_id) - before_s) * 1e6 / count)
        if any(result != results[0] for result in results):
            raise ComparisonFailed("the systems have returned different results")
    return {name: statistics.median(each) for name, each in times_us.items()}


def compare(machine: Machine, options: argparse.Namespace) -> None:
    suite = SHOP if options.suite is None else importlib.import_module(options.suite)
    servers, rows = start(machine, suite, options), {}
    for name, query in suite.QUERIES.items():
        row = rows[name] = measure(servers, query, options.requests)
        cells = (f"{system:>10}{us:6.0f} x{row['mongodb'] / us:.2f}" for system, us in row.items())
        print(f"{name:<30}" + "".join(cells), flush=True)
    ratios = [row["mongodb"] / row["raftdoc"] for row in rows.values()]
    print(f"raftdoc: x{statistics.geometric_mean(ratios):.2f}, worst x{min(ratios):.2f}")
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=50_000)
    parser.add_argument("--mongod", default="mongod", metavar="PATH", help="MongoDB's server (%(default)s)")
    parser.add_argument("--suite", metavar="MODULE", help="other data and queries than the shop's")
    parser.add_argument("--requests", type=int, default=100, help="the requests of a cell in each round (100)")
    run(compare, parser)
