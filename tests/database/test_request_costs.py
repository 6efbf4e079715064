"""The requests of a multi-tenant application stay within budgets of work for the whole cluster, whatever its size.

Each request runs alone, in virtual time, and is counted until every replica has applied it. Its cost depends on the
replicas that the receiving node has, so it is sent through several nodes, and the highest count is taken.

A transaction on shards also reads the clock of each of their nodes once. Only that cost grows with the cluster. Its
first read fixes its snapshot, which must contain every acknowledged write of the shards that it may read later. If a
node is not asked now, a write that it has just acknowledged cannot later be told from one that followed that read.

If a change needs a larger budget, its commit says why. If it saves work, lower the budget.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from random import Random
from typing import Final

import pytest

from raftdoc.ids import NodeId
from tests.database import virtual_time
from tests.database.help_desk import Cost, HelpDesk, WorkMeter, open_help_desk
from tests.database.serial_model.loopback import LoopbackLoop
from tests.database.world import InProcessCluster

BUDGETS: Final = {
    # Entries, messages, RPCs and engine writes: on three nodes without shards, on three nodes with six shards, and
    # through a node of a larger cluster that has no replica of the request's shards.
    "page": ((0, 2, 0, 0), (0, 2, 0, 0), (0, 2, 1, 0)),
    "get": ((0, 2, 0, 0), (0, 2, 0, 0), (0, 2, 1, 0)),
    "count": ((0, 2, 0, 0), (0, 2, 0, 0), (0, 2, 1, 0)),
    "get_by_id_alone": ((0, 2, 0, 0), (0, 2, 0, 0), (0, 4, 2, 0)),
    "get_by_unique_email": ((0, 2, 0, 0), (0, 2, 0, 0), (0, 4, 2, 0)),
    "insert": ((1, 6, 0, 3), (2, 12, 0, 6), (2, 12, 0, 6)),
    "update": ((1, 6, 0, 3), (1, 6, 0, 3), (1, 6, 1, 3)),
    "upsert": ((1, 8, 0, 3), (1, 8, 0, 3), (1, 6, 1, 3)),
    "claim": ((1, 8, 0, 3), (1, 8, 0, 3), (1, 6, 1, 3)),
    "transaction": ((1, 26, 4, 3), (3, 44, 4, 9), (3, 42, 12, 9)),
}
REMOTE_SAMPLE_COUNT: Final = 6
"""A sample is cheaper if two of the request's shards happen to be the same, or to have the same leader."""
SETTLE_S: Final = 0.1
"""Long enough for a held entry, the heartbeat that commits it, and the followers' rest before they apply it."""


class Sampler:
    def __init__(self, world: InProcessCluster, desk: HelpDesk, meter: WorkMeter) -> None:
        self._world, self._desk, self._meter = world, desk, meter

    async def sample_each_node(self, name: str) -> list[Cost]:
        return [await self._sample(name, node, self._desk.tenants[0]) for node in self._world.ids]

    async def sample_remote_nodes(self, name: str) -> list[Cost]:
        """Return only samples whose node has no replica of a group in their messages, such as the catalog."""
        senders = list(product(self._world.ids, self._desk.tenants))
        Random(name).shuffle(senders)
        samples: list[Cost] = []
        while len(samples) < REMOTE_SAMPLE_COUNT:
            node, tenant = senders.pop()
            cost = await self._sample(name, node, tenant)
            if cost.messages and self._meter.groups.isdisjoint(self._world.node(node).replicas):
                samples.append(cost)
        return samples

    async def _sample(self, name: str, node: NodeId, tenant: str) -> Cost:
        # Only the second request counts: the first one teaches the node where the collection and the leaders are.
        for _ in range(2):
            self._meter.reset()
            await getattr(self._desk, name)(self._desk.databases[node], tenant)
            if self._meter.read().entries:
                await virtual_time.let_pass(SETTLE_S)
        assert max(self._meter.clock_requests.values(), default=0) <= (name == "transaction")
        return self._meter.read()


def measure_costs(
    node_count: int, shard_count: int, sample: Callable[[Sampler, str], Awaitable[list[Cost]]]
) -> dict[str, Cost]:
    async def measure(monkeypatch: pytest.MonkeyPatch) -> dict[str, Cost]:
        async with InProcessCluster(node_count) as world, open_help_desk(world, shard_count, node_count) as desk:
            sampler = Sampler(world, desk, WorkMeter(world, monkeypatch))
            await virtual_time.let_pass(SETTLE_S)
            return {name: Cost(*map(max, *await sample(sampler, name))) for name in BUDGETS}

    with pytest.MonkeyPatch.context() as monkeypatch:
        # All nodes share one loop. If their work took time, a large cluster would be overloaded.
        monkeypatch.setattr(virtual_time, "TURN_NS_MAX", 1000)
        monkeypatch.setattr(virtual_time, "LOOK_NS", 0)
        loop = LoopbackLoop(1, monkeypatch)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(measure(monkeypatch))


def find_excesses(costs: dict[str, Cost], column: int) -> dict[str, Cost]:
    return {name: cost for name, cost in costs.items() if any(map(int.__gt__, cost, BUDGETS[name][column]))}


def test_requests_without_shards_stay_within_their_budgets() -> None:
    assert find_excesses(measure_costs(3, 1, Sampler.sample_each_node), 0) == {}


@pytest.mark.extended
def test_requests_with_shards_stay_within_their_budgets() -> None:
    assert find_excesses(measure_costs(3, 6, Sampler.sample_each_node), 1) == {}


@pytest.mark.long
def test_requests_cost_the_same_on_9_and_on_27_nodes() -> None:
    small, large = [measure_costs(count, 2 * count, Sampler.sample_remote_nodes) for count in (9, 27)]
    assert find_excesses(small, 2) == {}
    assert large == small
