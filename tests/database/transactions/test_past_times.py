"""A read at a past time sees a cross-shard transaction whole or not at all, even if the leaders' clocks disagree."""

from __future__ import annotations

import asyncio
from itertools import permutations

import pytest

from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.store import find_first_page
from raftdoc.errors import Compacted
from raftdoc.statemachine.commands import sweep
from raftdoc.statemachine.operation_time import last_operation_time_at
from tests.database.leader_world import WrongClock
from tests.database.resharding.shop import NAME, ShopFixture, check_digests, increment_item
from tests.database.world import InProcessCluster

SKEW_MS = 20
ORDERS = [*permutations([-SKEW_MS, 0, SKEW_MS])]
DAY_MS = 24 * 3600 * 1000


async def wait_for_time(world: InProcessCluster, time_ms: int) -> None:
    await world.wait_until("a later time", lambda: world.node("n1").time_ms() > time_ms)


@pytest.mark.parametrize("wrong", [0, 1], ids=["primary", "participant"])
async def test_transaction_does_not_spread_the_wrong_log_time_of_one_group(wrong: int) -> None:
    async with InProcessCluster(1) as world:
        shop, node = ShopFixture(world), world.node("n1")
        ids = await shop.create(3, 9)
        await shop.database.enable_change_log(shop.request(), NAME, old=None, keep_ms=None, history=True)
        await wait_for_time(world, before_ms := node.time_ms() + 2)
        await wait_for_time(world, before_ms + 2)
        groups, writes = (
            [shop.record.group, *shop.record.parts],
            [TransactionWrite("orders", increment_item(id)) for id in ids],
        )
        # One entry with a wrong time is enough, because log time never goes back. The retention must outlast the jump.
        await shop.database.enable_change_log(shop.request(), NAME, old=None, keep_ms=7 * DAY_MS)
        clock, node.clock = node.clock, WrongClock(node.clock, DAY_MS)
        await shop.database.components.router.write(
            groups.pop(wrong), sweep(1), shop.request().deadline_ns, has_key=True
        )
        node.clock = clock
        await shop.database.commit_transaction(shop.request(), NAME, [], writes, bytes_max=1000)
        found, _ = await find_first_page(shop.database, shop.request(), NAME, "orders", {})
        assert [each["n"] for each in found] == [1] * len(ids)
        assert max(node.replicas[group].machine.log_time_ms for group in groups) <= node.time_ms()
        # The groups disagree on the transaction's time, so only the times before it can be read.
        with pytest.raises(Compacted, match="clock"):
            await shop.database.history.resolve_time(shop.request(), NAME, last_operation_time_at(node.time_ms()))
        at = await shop.database.history.resolve_time(shop.request(), NAME, last_operation_time_at(before_ms))
        found, _ = await find_first_page(shop.database, shop.request()._replace(at=at), NAME, "orders", {})
        assert [each["n"] for each in found] == [0] * len(ids)
        check_digests(world)


@pytest.mark.parametrize(
    "skews_ms", [ORDERS[0], ORDERS[-1], *[pytest.param(each, marks=pytest.mark.long) for each in ORDERS[1:-1]]]
)
async def test_no_past_time_has_half_a_transaction(skews_ms: tuple[int, ...]) -> None:
    async with InProcessCluster(3) as world:
        shop = ShopFixture(world)
        ids = await shop.create(3, 9)
        await shop.database.enable_change_log(shop.request(), NAME, old=None, keep_ms=None, history=True)
        start_ms = world.node("n1").time_ms() + 2 * SKEW_MS
        await wait_for_time(world, start_ms + SKEW_MS)
        leaders = {id for id in world.ids for group in shop.record.parts if world.node(id).replicas[group].is_leader}
        assert len(leaders) > 1
        for id, skew_ms in zip(world.ids, skews_ms, strict=True):
            world.node(id).clock = WrongClock(world.node(id).clock, skew_ms)
        writes = [TransactionWrite("orders", increment_item(id)) for id in ids]
        for n in range(6):
            # By a fast clock, these writes could seem later than the transaction that follows them.
            await asyncio.gather(*[shop.put(id, n=n, step=n) for id in ids])
            await shop.database.commit_transaction(shop.request(), NAME, [], writes, bytes_max=1000)
            await wait_for_time(world, world.node("n1").time_ms() + 8)
        seen = []
        for time_ms in range(start_ms, world.node("n1").time_ms() + 3 * SKEW_MS, 4):
            at = await shop.database.history.resolve_time(shop.request(), NAME, last_operation_time_at(time_ms))
            found, _ = await find_first_page(shop.database, shop.request()._replace(at=at), NAME, "orders", {})
            assert [each["n"] for each in found] == [found[0]["n"]] * len(ids)
            seen.append(found[0]["n"])
        assert (seen[0], seen[-1], sorted(seen)) == (0, 6, seen)
        check_digests(world)
