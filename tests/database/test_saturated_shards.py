"""Many concurrent requests for a few tenants all complete in a sharded cluster, without a pause."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any, Final

import pytest

from tests.database import virtual_time
from tests.database.help_desk import HelpDesk, open_help_desk
from tests.database.serial_model.loopback import LoopbackLoop
from tests.database.world import InProcessCluster

CLIENTS_PER_NODE: Final = 6
PAUSE_S_MAX: Final = 0.5
"""In virtual time. A request that waits for a timeout or an election takes at least twice as long."""


async def upsert_same_day(_: HelpDesk, db: Any, tenant: str) -> None:
    await db.days.update_one({"tenant": tenant, "day": 0}, {"$inc": {"n": 1}}, upsert=True)


@pytest.mark.extended
def test_contended_requests_complete_through_nodes_with_and_without_a_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    async def saturate(desk: HelpDesk, act: Any) -> None:
        times_s = [loop.time()]

        async def run_client(db: Any, tenant: str) -> None:
            await act(desk, db, tenant)
            times_s.append(loop.time())

        clients = [(db, tenant) for db in desk.databases.values() for tenant in desk.tenants]
        await asyncio.gather(*[run_client(*client) for client in clients * (CLIENTS_PER_NODE // len(desk.tenants))])
        assert max(end - start for start, end in pairwise(times_s)) < PAUSE_S_MAX, act.__name__

    async def run() -> None:
        async with InProcessCluster(4) as world, open_help_desk(world, 4, 2) as desk:
            for act in upsert_same_day, HelpDesk.insert, HelpDesk.update, HelpDesk.claim, HelpDesk.transaction:
                await saturate(desk, act)
            days = await next(iter(desk.databases.values())).days.find().to_list()
            assert [day["n"] for day in days] == 2 * [4 * CLIENTS_PER_NODE // 2]

    # All nodes share one loop, so their work must take little time.
    monkeypatch.setattr(virtual_time, "TURN_NS_MAX", 100_000)
    monkeypatch.setattr(virtual_time, "LOOK_NS", 0)
    loop = LoopbackLoop(1, monkeypatch)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run())
