"""Measure the state that inserting and deleting documents leaves behind, with and without a shard key.

    python -m tests.benchmarks.measure_free_ids --documents 1000000

One node with four shards runs in virtual time, and the idempotency keys are retained for a minute.
"""

from __future__ import annotations

import argparse

from tests.database.shards.keyed import KEYED, Desk, with_fresh_key
from tests.database.virtual_time import SteadyLoop, let_pass
from tests.database.world import InProcessCluster

TENANT_COUNT = 100
BULK_DOCUMENTS = 1000
RETENTION_MS = 60_000
WAIT_MINUTES_MIN, WAIT_MINUTES_MAX = 7, 600
"""An idle group evicts a record five minutes after it has expired."""


async def measure_state(options: dict[str, object], document_count: int) -> tuple[int, int]:
    """Return the bytes of all keys and values in the engine, and the minutes until no binding was left."""
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4, options)

        def with_key() -> Desk:
            request = with_fresh_key(world)()
            key = request.idempotency and request.idempotency._replace(retention_ms=RETENTION_MS)
            return Desk(world, request=request._replace(idempotency=key))

        for start in range(0, document_count, BULK_DOCUMENTS):
            stop = min(start + BULK_DOCUMENTS, document_count)
            await with_key().insert_many(dict.fromkeys(range(start, stop), start // BULK_DOCUMENTS % TENANT_COUNT))
        for tenant in range(TENANT_COUNT):
            await with_key().change({"tenant": tenant}, multi=True)
        minutes = 0
        while minutes < WAIT_MINUTES_MIN or (desk.count_bindings() and minutes < WAIT_MINUTES_MAX):
            await let_pass(60)
            minutes += 1
        return sum([len(key) + len(value) for key, value in world.members["n1"].engine.scan(b"", b"\xff")]), minutes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=1_000_000)
    count = parser.parse_args().documents
    (plain, _), (keyed, minutes) = [
        SteadyLoop(0).run_until_complete(measure_state(each, count)) for each in ({}, KEYED)
    ]
    print(f"without a key {plain} bytes; with one {keyed} bytes after {minutes} minutes; ratio {keyed / plain:.2f}")


if __name__ == "__main__":
    main()
