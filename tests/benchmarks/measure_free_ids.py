"""Measure the state that inserting and deleting documents leaves behind, with and without a shard key.

    python -m tests.benchmarks.measure_free_ids --documents 1000000

One node with four shards runs on RocksDB in virtual time, and the idempotency keys are retained for a minute.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from raftdoc.storage.rocksdb import RocksEngine
from tests.database.shards.keyed import KEYED, Desk, with_fresh_key
from tests.database.virtual_time import SteadyLoop, let_pass
from tests.database.world import InProcessCluster

TENANT_COUNT = 100
BULK_DOCUMENTS = 1000
RETENTION_MS = 60_000
WAIT_MINUTES_MIN, WAIT_MINUTES_MAX = 7, 600
"""An idle group evicts a record five minutes after it has expired."""
SETTLING_S = 120
"""A node flushes and compacts its deletions only after a delay."""


class StateSize(NamedTuple):
    live_bytes: int
    """The bytes of all keys and values."""
    table_bytes: int
    """The bytes of RocksDB's tables, which may still hold deleted keys."""
    minutes: int
    """The time until no binding was left."""


async def measure_state(options: dict[str, object], document_count: int) -> StateSize:
    world = InProcessCluster(1)
    with TemporaryDirectory() as folder, closing(RocksEngine(Path(folder))) as engine:
        world.members["n1"].engine = engine  # type: ignore[assignment]
        async with world:
            minutes = await insert_and_delete(await Desk(world).create(4, options), document_count)
            await let_pass(SETTLING_S)
            live_bytes = sum([len(key) + len(value) for key, value in engine.scan(b"", b"\xff")])
            engine.flush()
            return StateSize(live_bytes, engine.statistics()["sst_bytes"], minutes)


async def insert_and_delete(desk: Desk, document_count: int) -> int:
    """Return the minutes after the last deletion until no binding was left."""

    def with_key() -> Desk:
        request = with_fresh_key(desk.world)()
        key = request.idempotency and request.idempotency._replace(retention_ms=RETENTION_MS)
        return Desk(desk.world, request=request._replace(idempotency=key))

    for start in range(0, document_count, BULK_DOCUMENTS):
        stop = min(start + BULK_DOCUMENTS, document_count)
        await with_key().insert_many(dict.fromkeys(range(start, stop), start // BULK_DOCUMENTS % TENANT_COUNT))
    for start in range(0, document_count, BULK_DOCUMENTS):
        ids = {"$gte": start, "$lt": start + BULK_DOCUMENTS}
        await with_key().change({"tenant": start // BULK_DOCUMENTS % TENANT_COUNT, "_id": ids}, multi=True)
    minutes = 0
    while minutes < WAIT_MINUTES_MIN or (desk.count_bindings() and minutes < WAIT_MINUTES_MAX):
        await let_pass(60)
        minutes += 1
    return minutes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=1_000_000)
    count = parser.parse_args().documents
    for name, options in (("with a key", KEYED), ("without a key", {})):
        print(f"{name}: {SteadyLoop(0).run_until_complete(measure_state(options, count))}", flush=True)


if __name__ == "__main__":
    main()
