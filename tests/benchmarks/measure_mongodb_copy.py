"""Time `raftdoc copy` of 20 small collections from a replica set, and from a `mongos` with an idle shard.

    python -m tests.benchmarks.measure_mongodb_copy

Requires `mongod` and `mongos` on the PATH. The exit code is 1 if the time until the copy from `mongos` is ready to
switch exceeds twice the time for the replica set plus 15 s.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from pathlib import Path

from pymongo import MongoClient

from tests.cli.dev_process import DevProcess
from tests.support.mongodb_servers import run_replica_set, run_sharded_cluster
from tests.tools.mongodb.servers import SWITCH, CommandProcess

COLLECTION_COUNT = 20
ALLOWANCE_S = 15


def measure(uri: str, url: str, name: str, folder: Path, document_count: int) -> tuple[float, float]:
    """Return the seconds until the copy is ready to switch, and the seconds from Ctrl-C until it exits."""
    with MongoClient(uri) as client:
        for number in range(COLLECTION_COUNT):
            client.shop[f"c{number}"].insert_many([{"_id": id, "n": id} for id in range(document_count)])
        started_s = time.monotonic()
        with CommandProcess(folder, "copy", f"{uri}/shop", name, "--url", url) as copy:
            copy.wait_for_output(SWITCH)
            ready_s = time.monotonic() - started_s
            client.shop.c0.insert_one({"_id": "last"})
            switched_s = time.monotonic()
            copy.switch()
            output = copy.wait_for_exit_code(0)
            pause_s = time.monotonic() - switched_s
    assert f"{name}: {COLLECTION_COUNT * document_count + 1} documents" in output, output
    return ready_s, pause_s


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.measure_mongodb_copy", description=__doc__)
    parser.add_argument("--documents", type=int, default=6, help="in each collection (default: 6)")
    document_count = parser.parse_args().documents
    if missing := [name for name in ("mongod", "mongos") if shutil.which(name) is None]:
        parser.error(f"there is no {missing[0]} on the PATH")
    ready = []
    with tempfile.TemporaryDirectory() as temporary, DevProcess("--ephemeral", node_count=1) as dev:
        folder, url = Path(temporary), dev.wait_until_ready().urls[0]
        for name, deploy in (("replica-set", run_replica_set), ("mongos", run_sharded_cluster)):
            with deploy(folder) as deployment:
                ready_s, pause_s = measure(deployment.uri, url, name, folder, document_count)
            print(f"{name}: ready to switch after {ready_s:.1f} s, pause {pause_s:.1f} s", flush=True)
            ready.append(ready_s)
    limit_s = 2 * ready[0] + ALLOWANCE_S
    print(f"limit for mongos: {limit_s:.1f} s")
    return int(ready[1] > limit_s)


if __name__ == "__main__":
    sys.exit(main())
