"""A read at a past time sees a cross-shard transaction whole or not at all, even if the leaders' clocks disagree."""

from __future__ import annotations

import asyncio
from itertools import permutations

import pytest

from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.store import find_first_page
from raftdoc.statemachine.operation_time import last_operation_time_at
from tests.database.leader_world import WrongClock
from tests.database.resharding.shop import NAME, ShopFixture, check_digests, increment_item
from tests.database.world import InProcessCluster

SKEW_MS = 20
ORDERS = [*permutations([-SKEW_MS, 0, SKEW_MS])]


@pytest.mark.parametrize(
    "skews_ms", [ORDERS[0], ORDERS[-1], *[pytest.param(each, marks=pytest.mark.long) for each in ORDERS[1:-1]]]
)
async def test_no_past_time_has_half_a_transaction(skews_ms: tuple[int, ...]) -> None:
    async with InProcessCluster(3) as world:
        shop = ShopFixture(world)
        ids = await shop.create(3, 9)
        await shop.database.enable_change_log(shop.request(), NAME, old=None, keep_ms=None, history=True)
        start_ms = world.node("n1").time_ms() + 2 * SKEW_MS
        await world.wait_until("no clock can be before it", lambda: world.node("n1").time_ms() > start_ms + SKEW_MS)
        leaders = {id for id in world.ids for group in shop.record.parts if world.node(id).replicas[group].is_leader}
        assert len(leaders) > 1
        for id, skew_ms in zip(world.ids, skews_ms, strict=True):
            world.node(id).clock = WrongClock(world.node(id).clock, skew_ms)
        writes = [TransactionWrite("orders", increment_item(id)) for id in ids]
        for n in range(6):
            # By a fast clock, these writes could seem later than the transaction that follows them.
            await asyncio.gather(*[shop.put(id, n=n, step=n) for id in ids])
            await shop.database.commit_transaction(shop.request(), NAME, [], writes, bytes_max=1000)
            await asyncio.sleep(0.008)
        seen = []
        for time_ms in range(start_ms, world.node("n1").time_ms() + 3 * SKEW_MS, 4):
            at = await shop.database.history.resolve_time(shop.request(), NAME, last_operation_time_at(time_ms))
            found, _ = await find_first_page(shop.database, shop.request()._replace(at=at), NAME, "orders", {})
            assert [each["n"] for each in found] == [found[0]["n"]] * len(ids)
            seen.append(found[0]["n"])
        assert (seen[0], seen[-1], sorted(seen)) == (0, 6, seen)
        check_digests(world)
