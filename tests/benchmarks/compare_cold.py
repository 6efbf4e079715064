"""Compare one node of raftdoc and of MongoDB with more data than their caches hold, on a disk that takes time.

    python -m tests.benchmarks.compare_cold --mongod PATH

Requires `raftdoc[mongo]`, `mongod` and a C compiler. Each system has 256 MiB of cache for about 700 MB of documents.
The systems take turns. A ratio above 1 means that raftdoc is faster. "Beside it" is the p99 of another client, which
reads one cached document meanwhile.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import time
from itertools import product
from typing import Any, Final

import pymongo

from .machine import Machine, argument_parser, describe_spread, find_program, run, summarize
from .slow_disk import Call, SlowDisk, list_random_calls, load_collection
from .systems import MongoDB, SingleNodeRaftdoc

CACHE_MIB: Final = 256
BUSY_TASKS: Final = 32
NEIGHBOUR_PAUSE_S: Final = 0.01


async def measure_call(uri: str, call: Call, task_count: int, seconds: float) -> tuple[float, float]:
    """Return the calls per second, and the p99 in ms of a cached read beside them."""
    # In the busy tasks' pool, the cached read would wait for a connection until the driver has opened all of theirs.
    async with pymongo.AsyncMongoClient(uri) as client, pymongo.AsyncMongoClient(uri) as neighbour:
        await neighbour.cold.c.find_one({"_id": 0})
        collection, began_s = client.cold.c, time.perf_counter()

        async def work() -> int:
            count = 0
            while time.perf_counter() < began_s + seconds:
                await call(collection)
                count += 1
            return count

        async def read_cached() -> list[float]:
            waits_ms = []
            while (sent_s := time.perf_counter()) < began_s + seconds:
                await neighbour.cold.c.find_one({"_id": 0})
                waits_ms.append((time.perf_counter() - sent_s) * 1000)
                await asyncio.sleep(NEIGHBOUR_PAUSE_S)
            return sorted(waits_ms)

        waits_ms, *counts = await asyncio.gather(read_cached(), *[work() for _ in range(task_count)])
        return sum(counts) / (time.perf_counter() - began_s), waits_ms[len(waits_ms) * 99 // 100]


def measure_row(uris: dict[str, str], call: Call, task_count: int, arguments: argparse.Namespace) -> dict[str, Any]:
    runs: dict[str, list[tuple[float, float]]] = {name: [] for name in uris}
    for _, name in product(range(arguments.rounds), uris):
        runs[name].append(asyncio.run(measure_call(uris[name], call, task_count, arguments.seconds)))
    rate, beside_ms = ({name: statistics.median(each[at] for each in runs[name]) for name in uris} for at in (0, 1))
    return {"rate": rate, "beside_ms": beside_ms, "ratio": rate["raftdoc"] / rate["mongodb"]}


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    disk, mongod = SlowDisk(machine, arguments.disk_us), find_program(arguments.mongod)
    ours = SingleNodeRaftdoc(machine, variables=disk.variables, block_cache_bytes=f"{CACHE_MIB}MiB")
    theirs = MongoDB(machine, mongod, node_count=1, cache_mib=CACHE_MIB, variables=disk.variables)
    uris = {"raftdoc": ours.mongo_uri, "mongodb": theirs.mongo_uri}
    load_collection(machine, [*uris.values()], arguments.documents)
    # Let the compactions and checkpoints of the load end.
    machine.watch(arguments.documents / 100_000)
    rows = {}
    with disk.enabled():
        for (name, call), task_count in product(list_random_calls(arguments.documents).items(), (1, BUSY_TASKS)):
            title = f"{name}, {task_count} at once"
            row = rows[title] = measure_row(uris, call, task_count, arguments)
            rates = "raftdoc {raftdoc:6.0f}/s  mongodb {mongodb:6.0f}/s".format(**row["rate"])
            beside = "beside it {raftdoc:.0f} / {mongodb:.0f} ms".format(**row["beside_ms"])
            print(f"{title:42} {rates}  x{row['ratio']:.2f}  {beside}", flush=True)
    busy = [row["ratio"] for title, row in rows.items() if title.endswith(f" {BUSY_TASKS} at once")]
    print(f"{BUSY_TASKS} at once: {describe_spread(summarize(busy))}")
    if arguments.json:
        arguments.json.write_text(json.dumps(rows, indent=1))


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=1_000_000)
    parser.add_argument("--mongod", default="mongod", metavar="PATH", help="MongoDB's server (mongod)")
    parser.add_argument("--disk-us", type=int, default=500, help="the time of one read (500)")
    parser.add_argument("--seconds", type=float, default=3, help="of each turn (3)")
    parser.add_argument("--rounds", type=int, default=3, help="(3)")
    run(compare, parser)
