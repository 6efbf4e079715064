"""Measure what columns cost the other work of a node:

    python -m tests.benchmarks.measure_columns [--documents 100000] [--writes 2000] [--seconds 5]

One node takes the shop of `shop_suite`. The figures are the processor time of a write with and without columns, as the
median of five interleaved runs, and the p99 of small reads beside first and repeated reports. It needs Linux.
`compare_mongodb --only '^report'` measures the reports themselves.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random
from typing import Any

from pymongo import MongoClient

from raftdoc.testing import LocalCluster
from tests.benchmarks import shop_suite

RUNS = 5
REPORTS = [ask for name, ask in shop_suite.ROWS.items() if name.startswith("report:")]


def cpu_us(pid: int) -> float:
    return sum([int(each.read_text().split()[0]) for each in Path(f"/proc/{pid}/task").glob("*/schedstat")]) / 1000


def write_us(collection: Any, pid: int, document_count: int, count: int) -> float:
    random, started = Random(1), cpu_us(pid)
    for _ in range(count):
        collection.update_one({"_id": random.randrange(document_count)}, {"$inc": {"total": 1}})
    return (cpu_us(pid) - started) / count


def waits_ms(database: Any, work: Callable[[], object]) -> str:
    """Return the times of small reads beside some work."""
    waits = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(work)
        while not running.done():
            started = time.perf_counter()
            database.customers.find_one({"_id": len(waits) % 100})
            waits.append((time.perf_counter() - started) * 1000)
            wait([running], timeout=0.002)
        running.result()
    return f"p99 {statistics.quantiles(waits, n=100, method='inclusive')[-1]:.1f} ms, longest {max(waits):.1f} ms"


def report(database: Any, seconds: float) -> None:
    """Run all reports, and again until the time is over."""
    until = time.monotonic() + seconds
    while [ask(database) for ask in REPORTS] and time.monotonic() < until:
        database.orders.update_one({"_id": 0}, {"$inc": {"total": 1}})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--documents", type=int, default=100_000)
    parser.add_argument("--writes", type=int, default=2000, help="in each run")
    parser.add_argument("--seconds", type=float, default=5, help="of repeated reports")
    parser.add_argument("--port", type=int, default=27117)
    arguments = parser.parse_args()
    with (
        LocalCluster(1, settings={"mongo": f"127.0.0.1:{arguments.port}"}) as cluster,
        MongoClient("127.0.0.1", arguments.port) as client,
    ):
        database, pid, data = client.shop, cluster.pid("n1"), shop_suite.collections(arguments.documents)
        for name, documents in (data | {"plain": data["orders"]}).items():
            database[name].insert_many(documents)
        del data, documents
        print("small reads beside the first reports:", waits_ms(database, lambda: report(database, 0)))
        print("small reads beside repeated reports: ", waits_ms(database, lambda: report(database, arguments.seconds)))
        runs: dict[str, list[float]] = {"plain": [], "orders": []}
        for _ in range(RUNS):
            # A report keeps the columns of `orders` alive.
            report(database, 0)
            for name, times in runs.items():
                times.append(write_us(database[name], pid, arguments.documents, arguments.writes))
        plain, noted = map(statistics.median, runs.values())
        print(f"a write: {plain:.0f} us without columns, {noted:.0f} us with them: {noted / plain - 1:+.1%}")


if __name__ == "__main__":
    main()
