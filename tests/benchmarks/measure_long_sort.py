"""Measure a node's memory during a sort that spills to disk, and check that a crash leaves no files:

    python -m tests.benchmarks.measure_long_sort [--mib 2048] [--document-bytes 2000] [--parts 1] [--port 27117]

One node is loaded with documents. A driver sorts them with a find and with a pipeline, and then groups them. The node's
peak resident memory is recorded for each query. Finally the node is killed while it spills. The exit code is 1 if a
result is wrong, a peak exceeds 1 GiB, or a file is left behind. Requires Linux, and free disk space of four times the
data size.
"""

from __future__ import annotations

import argparse
import base64
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random
from typing import Any

from pymongo import MongoClient

from raftdoc import Client
from raftdoc.testing import LocalCluster

MIB = 1 << 20
PEAK_MIB_MAX = 1024
LOADED_AT_ONCE_BYTES = 4 * MIB


def load_documents(orders: Any, count: int, document_bytes: int) -> None:
    random, step = Random(1), max(1, LOADED_AT_ONCE_BYTES // document_bytes)
    for start in range(0, count, step):
        orders.insert_many(
            {
                "_id": id,
                "k": random.random(),
                "text": base64.b64encode(random.randbytes(document_bytes * 3 // 4)).decode(),
            }
            for id in range(start, min(count, start + step))
        )


def peak_mib(pid: int) -> int:
    """Return the peak resident memory since the last call."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(status["VmHWM"].split()[0]) // 1024


def spill_file_count(pid: int, data: Path) -> int:
    """Return the number of unlinked files that a process has open in a directory."""
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            target = descriptor.readlink()
        except FileNotFoundError:
            continue
        count += target.parent == data.resolve() and target.name.endswith("(deleted)")
    return count


def count_in_order(documents: Iterable[Any]) -> int:
    """Return the number of documents up to the first that is out of order."""
    count, last = 0, -1.0
    for document in documents:
        if document["k"] < last:
            break
        count, last = count + 1, document["k"]
    return count


def measure(mib: int, document_bytes: int, parts: int, port: int) -> bool:
    count, is_right = mib * MIB // document_bytes, True
    # The default block cache follows the machine's memory, and would hide what the sort itself takes.
    with LocalCluster(1, settings={"mongo": f"127.0.0.1:{port}", "block-cache-bytes": "64MiB"}) as cluster:
        with Client(cluster.urls) as client:
            client.create_database("shop", **({"parts": parts} if parts > 1 else {}))
        driver: Any = MongoClient("127.0.0.1", port, retryReads=False)
        orders, pid, data = driver.shop.orders, cluster.pid("n1"), cluster.data("n1")
        load_documents(orders, count, document_bytes)
        print(f"{count} documents, {mib} MiB; peak of the load {peak_mib(pid)} MiB", flush=True)
        group = {"$group": {"_id": "$_id", "k": {"$first": "$_id"}, "text": {"$push": "$text"}}}
        queries: dict[str, Callable[[], Iterable[Any]]] = {
            "find": lambda: orders.find().sort("k"),
            "$sort": lambda: orders.aggregate([{"$sort": {"k": 1}}]),
            "$group": lambda: orders.aggregate([group]),
        }
        for name, query in queries.items():
            began = time.monotonic()
            found, peak = count_in_order(query()), peak_mib(pid)
            print(f"{name}: {found} in order, {time.monotonic() - began:.1f} s, peak {peak} MiB", flush=True)
            is_right &= found == count and peak <= PEAK_MIB_MAX
        with driver, ThreadPoolExecutor(1) as pool:
            names = {path.name for path in data.iterdir()}
            sorting = pool.submit(queries["$sort"])
            while not wait([sorting], timeout=0.02).done and not spill_file_count(pid, data):
                continue
            print(f"killed with {spill_file_count(pid, data)} temporary files")
            cluster.kill("n1")
        left = {path.name for path in data.iterdir()} - names
        print(f"left: {sorted(left)}")
    return is_right and not left


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=2048)
    parser.add_argument("--document-bytes", type=int, default=2000)
    parser.add_argument("--parts", type=int, default=1)
    parser.add_argument("--port", type=int, default=27117, help="for MongoDB's protocol")
    arguments = parser.parse_args()
    sys.exit(not measure(arguments.mib, arguments.document_bytes, arguments.parts, arguments.port))
