"""Take one large collection through its life on one node of raftdoc and of MongoDB: load, index, read, update, restart.

    python -m tests.benchmarks.compare_growth --mongod PATH --documents 1000000
    python -m tests.benchmarks.compare_growth --alone --documents 5000000 --memory-mib 1024

Requires `raftdoc[mongo]`, and `mongod` unless raftdoc runs alone. A document has about 700 bytes as JSON.

The systems run one after the other, so a change in the machine's speed affects the ratios. A ratio above 1 means that
raftdoc is faster. Each line also shows the server's peak resident memory so far, which includes mapped files.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import statistics
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import bson
import pymongo
from bson.raw_bson import RawBSONDocument
from pymongo.errors import PyMongoError

from raftdoc.limits import KIB, MIB
from raftdoc.server.memory import default_memory_limit

from .machine import START_S_MAX, ComparisonFailed, Machine, argument_parser, find_program, run
from .systems import MongoDB, SingleNodeRaftdoc

START: Final = datetime(2026, 1, 1)
WORDS: Final = [f"{random.Random(number).getrandbits(40):x}" for number in range(5000)]
BODY_LENGTH: Final = 490
BATCH_DOCUMENTS: Final = 2000
DOCUMENTS_PER_USER: Final = 50
REPORT: Final = [{"$match": {"n": {"$lt": 100}}}, {"$group": {"_id": "$kind", "n": {"$sum": "$n"}}}]

Figures = dict[str, dict[str, float]]
"""The time in ms and the peak memory in MiB, by step."""


def object_id(number: int) -> bson.ObjectId:
    return bson.ObjectId(number.to_bytes(12))


def count_users(document_count: int) -> int:
    return max(1, document_count // DOCUMENTS_PER_USER)


def generate_batches(count: int) -> Iterator[list[RawBSONDocument]]:
    """Yield the documents. Bodies and tags are cut from prepared sequences, which is much faster than drawing words."""
    draw, user_count = random.Random(0), count_users(count)
    text, tags = " ".join(draw.choices(WORDS, k=100_000)), draw.choices(WORDS[:200], k=1 << 16)

    def generate(number: int) -> RawBSONDocument:
        offset, tag_offset = draw.getrandbits(19), draw.getrandbits(15)
        document = {
            "_id": object_id(number),
            "user": object_id(draw.getrandbits(32) % user_count),
            "key": draw.randbytes(8).hex(),
            "at": START + timedelta(seconds=number),
            "kind": "abcdefgh"[draw.getrandbits(3)],
            "n": draw.getrandbits(32) % 1000,
            "tags": tags[tag_offset : tag_offset + 3],
            "body": text[offset : offset + BODY_LENGTH],
        }
        return RawBSONDocument(bson.encode(document))

    for first in range(0, count, BATCH_DOCUMENTS):
        yield [*map(generate, range(first, min(first + BATCH_DOCUMENTS, count)))]


class Server:
    """One running server, and the figures of its steps."""

    def __init__(self, machine: Machine, name: str, process_id: int, mongo_uri: str) -> None:
        self._machine = machine
        self._name = name
        self._process_id = process_id
        self._mongo_uri = mongo_uri
        self._peak_mib = 0
        self.figures: Figures = {}
        self._connect()

    def _connect(self) -> None:
        # A short heartbeat lets the driver notice a new primary soon.
        options = {"serverSelectionTimeoutMS": START_S_MAX * 1000, "heartbeatFrequencyMS": 500}
        self.collection = self._machine.enter_context(pymongo.MongoClient(self._mongo_uri, **options)).big.c

    def crash_and_restart(self) -> None:
        self.collection.database.client.close()
        self._process_id = self._machine.crash_and_restart(self._process_id)
        self._connect()

    def time_s(self, work: Callable[..., object], *args: Any, **options: Any) -> float:
        began_s = time.perf_counter()
        try:
            work(*args, **options)
        except PyMongoError as error:
            raise ComparisonFailed(
                f"{self._name} failed after {time.perf_counter() - began_s:.0f} s: {error}"
            ) from error
        return time.perf_counter() - began_s

    def measure(self, step: str, work: Callable[[Any], object], runs: int = 1) -> None:
        """Record the median time of a function of the collection."""
        self.record(step, statistics.median([self.time_s(work, self.collection) for _ in range(runs)]))

    def record(self, step: str, took_s: float) -> None:
        peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self._process_id}/status").read_text())
        self._peak_mib = max(self._peak_mib, int(peak[1]) // KIB if peak else 0)
        self.figures[step] = {"ms": took_s * 1000, "peak_mib": self._peak_mib}
        print(f"{self._name:8} {step:28} {took_s * 1000:10.1f} ms  peak {self._peak_mib} MiB", flush=True)


def run_steps(server: Server, count: int) -> Figures:
    draw, tenth = random.Random(1), {"_id": {"$lt": object_id(count // 10)}}

    def draw_user() -> bson.ObjectId:
        return object_id(draw.randrange(count_users(count)))

    def insert_more(collection: Any) -> None:
        keys = [draw.randbytes(9).hex() for _ in range(min(count, BATCH_DOCUMENTS))]
        collection.insert_many([{"user": draw_user(), "key": key, "at": START} for key in keys])

    def restart(_: Any) -> None:
        server.crash_and_restart()
        if server.collection.find_one({"_id": object_id(count - 1)}) is None:
            raise ComparisonFailed("the last document is missing after the restart")

    # This waits for the first election.
    server.collection.database.warm.insert_one({})
    insert = server.collection.insert_many
    server.record("load", sum([server.time_s(insert, batch, ordered=False) for batch in generate_batches(count)]))
    server.measure("index", lambda c: c.create_index([("user", 1), ("at", -1)]))
    server.measure("unique index", lambda c: c.create_index("key", unique=True))
    server.measure("by id", lambda c: c.find_one({"_id": object_id(draw.randrange(count))}), min(count, 500))
    server.measure(
        "page of 20", lambda c: [*c.find({"user": draw_user()}).sort("at", -1).limit(20)], min(count // 5 + 1, 200)
    )
    server.measure("insert 2000 more", insert_more, 5)
    server.measure("scan, first", lambda c: c.find_one({"body": "none"}))
    for turn in "first", "second", "third":
        server.measure(f"report, {turn}", lambda c: [*c.aggregate(REPORT)])
    server.measure("update a tenth", lambda c: c.update_many(tenth, {"$set": {"old": True}}))
    server.measure("delete a tenth", lambda c: c.delete_many(tenth))
    server.measure("first document after that", lambda c: c.find_one({}, sort=[("_id", 1)]), 20)
    server.measure("start after kill -9", restart)
    server.measure("drop", lambda c: c.drop())
    return server.figures


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    mongod = None if arguments.alone else find_program(arguments.mongod)
    bytes_max = arguments.memory_mib * MIB or default_memory_limit()
    with machine:
        node = SingleNodeRaftdoc(machine, memory_bytes_max=bytes_max)
        ours = run_steps(Server(machine, "raftdoc", node.process_id, node.mongo_uri), arguments.documents)
    peak_mib = max([step["peak_mib"] for step in ours.values()])
    print(f"raftdoc's peak memory is {peak_mib} MiB, and its memory_bytes_max {bytes_max // MIB} MiB")
    results: dict[str, Any] = {"raftdoc": ours, "peak_mib": peak_mib, "memory_mib_max": bytes_max // MIB}
    if mongod is not None:
        replica_set = MongoDB(machine, mongod, node_count=1)
        server = Server(machine, "mongodb", *replica_set.process_ids, replica_set.mongo_uri)
        theirs = results["mongodb"] = run_steps(server, arguments.documents)
        results["ratios"] = {step: theirs[step]["ms"] / ours[step]["ms"] for step in ours}
        print("  ".join(f"{step} x{ratio:.2f}" for step, ratio in results["ratios"].items()))
    if arguments.json:
        arguments.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("--mongod", default="mongod", metavar="PATH", help="MongoDB's server (mongod)")
    parser.add_argument("--alone", action="store_true", help="run only raftdoc")
    parser.add_argument("--memory-mib", type=int, default=0, help="the node's memory_bytes_max (its default)")
    run(compare, parser)
