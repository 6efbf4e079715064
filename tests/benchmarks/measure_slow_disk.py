"""Check that three nodes keep their leaders while they scan, update and index data on a very slow disk.

    python -m tests.benchmarks.measure_slow_disk

Requires `raftdoc[mongo]` and a C compiler. Each node has a block cache of 16 MiB. Small reads and writes run together
with one long operation at a time. The command fails if a request fails or a replica changes its role.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import time
from collections.abc import Sequence
from typing import Any, Final

import pymongo
from pymongo.errors import PyMongoError

from raftdoc.client.control import call as send_request

from .machine import ComparisonFailed, Machine, argument_parser, run
from .slow_disk import DOCUMENTS_PER_USER, Call, SlowDisk, list_random_calls, load_collection
from .systems import Raftdoc, is_ready

TASKS_PER_CALL: Final = 2


def list_long_operations(count: int) -> dict[str, Call]:
    few_users = {"user": {"$lt": count // DOCUMENTS_PER_USER // 50}}
    return {
        "scan": lambda c: c.find_one({"body": "none"}),
        "reverse scan of a tenth": lambda c: c.find_one({"_id": {"$lt": count // 10}, "n": -1}, sort=[("_id", -1)]),
        "update 2 % by an index": lambda c: c.update_many(few_users, {"$inc": {"n": 1}}),
        "update a tenth by id": lambda c: c.update_many({"_id": {"$lt": count // 10}}, {"$inc": {"n": 1}}),
        "delete 2 % by an index": lambda c: c.delete_many(few_users),
        "build an index": lambda c: c.create_index("n"),
    }


def count_role_changes(urls: Sequence[str]) -> int:
    pages = [send_request("GET", f"{url}/metrics", timeout_s=10.0).body for url in urls]
    return sum(
        int(float(found)) for page in pages for found in re.findall(rb"(?m)^raftdoc_role_changes_total (\S+)", page)
    )


def knows_leader(url: str) -> bool:
    """Return whether a node has created its replica of the database, and that replica knows its leader."""
    return send_request("GET", f"{url}/v1/dbs/cold", timeout_s=10.0).status == 200 and is_ready(url)


async def run_beside_small_calls(uri: str, operation: Call, count: int) -> dict[str, float]:
    """Return the time of a long operation, and the latency of the small calls that ran meanwhile."""
    async with pymongo.AsyncMongoClient(uri, retryReads=False, retryWrites=False) as client:
        collection, waits_s, began_s = client.cold.c, list[float](), time.perf_counter()
        long = asyncio.ensure_future(operation(collection))

        async def repeat(small: Call) -> None:
            while not (long.done() and waits_s):
                sent_s = time.perf_counter()
                await small(collection)
                waits_s.append(time.perf_counter() - sent_s)

        await asyncio.gather(long, *map(repeat, [*list_random_calls(count).values()] * TASKS_PER_CALL))
        waits_s.sort()
        median_ms, longest_ms = (1000 * waits_s[at] for at in (len(waits_s) // 2, -1))
        return {"seconds": time.perf_counter() - began_s, "median_ms": median_ms, "longest_ms": longest_ms}


def measure(machine: Machine, arguments: argparse.Namespace) -> None:
    disk = SlowDisk(machine, arguments.disk_us)
    nodes = Raftdoc(machine, with_gateway=True, variables=disk.variables | {"RAFTDOC_BLOCK_CACHE_BYTES": "16MiB"})
    load_collection(machine, [nodes.mongo_uri], arguments.documents)
    # A small load can finish before the third replica has joined, which would count as a change of its role.
    machine.wait_until("every replica knows its leader", lambda: all(map(knows_leader, nodes.urls)))
    rows: dict[str, Any] = {}
    with disk.enabled():
        for name, operation in list_long_operations(arguments.documents).items():
            before = count_role_changes(nodes.urls)
            try:
                row = rows[name] = asyncio.run(run_beside_small_calls(nodes.mongo_uri, operation, arguments.documents))
            except PyMongoError as error:
                raise ComparisonFailed(f"a request failed during '{name}': {error}") from error
            row["role_changes"] = count_role_changes(nodes.urls) - before
            line = "{seconds:5.1f} s  small calls: median {median_ms:.0f} ms, longest {longest_ms:.0f} ms".format(**row)
            print(f"{name:26} {line}  role changes: {row['role_changes']}", flush=True)
    if arguments.json:
        arguments.json.write_text(json.dumps(rows, indent=1))
    if any(row["role_changes"] for row in rows.values()):
        raise ComparisonFailed("a replica has changed its role")


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=200_000)
    parser.add_argument("--disk-us", type=int, default=5000, help="the time of one read (5000)")
    run(measure, parser)
