"""Requests that queue for a snapshot must not starve each other. The test runs in virtual time."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from raftdoc.database.snapshots.holds import WriteHolds
from raftdoc.errors import DeadlineExceeded, NoLeader
from raftdoc.routing.requests import Request
from tests.database.virtual_time import SteadyLoop
from tests.database.world import InProcessCluster


def test_steady_readers_get_snapshots_again_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """After the outage, the oldest request always has less time left than a snapshot takes."""
    hold, is_broken = WriteHolds.hold, True
    arrivals, readers = [asyncio.Event() for _ in range(200)], list[asyncio.Task[bool]]()

    async def slow_hold(self: WriteHolds, request: Request, database: str, name: str, *terms: int) -> None:
        if is_broken:
            raise NoLeader("a part has no leader")
        # A hold lasts until two more readers have arrived, or until the last reader has.
        await arrivals[min(len(readers) + 1, len(arrivals) - 1)].wait()
        await hold(self, request, database, name, *terms)

    async def try_take_snapshot(world: InProcessCluster) -> bool:
        try:
            await world.database("n1").components.snapshots.take(world.request(timeout_ms=2000), "bank")
        except DeadlineExceeded:
            return False
        return True

    async def read() -> list[bool]:
        nonlocal is_broken
        async with InProcessCluster(1) as world:
            await world.database("n1").create_database(world.request(), "bank", {"parts": 2})
            for number, arrival in enumerate(arrivals):
                arrival.set()
                is_broken = number < 100
                readers.append(asyncio.create_task(try_take_snapshot(world)))
                await asyncio.sleep(0.05)
            return await asyncio.gather(*readers)

    monkeypatch.setattr(WriteHolds, "hold", slow_hold)
    with closing(SteadyLoop(0)) as loop:
        answers = loop.run_until_complete(read())
    assert not loop.errors
    assert not answers[0]
    assert all(answers[100:])
