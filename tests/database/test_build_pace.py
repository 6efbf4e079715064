"""A build spares the writers beside it, but does not fall behind them. Time is virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count, islice
from random import Random

import orjson
import pytest
from loop_clock import LoopClock
from world import World

from raftdoc.database.indexes.build_pace import HASTE_MAX, haste
from raftdoc.simulation.nodes.event_loop import VirtualLoop


class VirtualWorld(World):
    async def until(self, what: str, condition: Callable[[], object], timeout_s: float = 60) -> None:
        for _ in range(int(timeout_s * 10)):
            if condition():
                return
            await asyncio.sleep(0.1)
        raise AssertionError(what)


def test_a_build_ends_beside_inserts_that_are_faster_than_its_usual_pace() -> None:
    async def build() -> str:
        async with VirtualWorld(1, clock=LoopClock()) as world:
            await world.create()
            database, ids = world.database("n1"), count()

            async def insert(document_count: int) -> None:
                items = [(id, orjson.dumps({"_id": id, "tags": [*range(30)]})) for id in islice(ids, document_count)]
                await database.create_documents(world.request(), "shop", "c", items, atomic=False)

            await insert(2000)
            _, index = await database.create_index(world.request(), "shop", "c", {"fields": {"tags": 1}})
            for _ in range(1500):
                await insert(5)
                await asyncio.sleep(0.005)
                if (state := (await database.operation(world.request(), index.operation)).state) != "running":
                    break
            return state

    with asyncio.Runner(loop_factory=lambda: VirtualLoop(Random(1), is_shuffling=False)) as runner:
        assert runner.run(build()) == "done"


@pytest.mark.parametrize(("added", "factor"), [(-50_000, 1), (0, 1), (60_000, 1), (1_000_000, HASTE_MAX)])
def test_steps_grow_only_when_the_build_falls_behind_and_within_a_bound(added: int, factor: int) -> None:
    assert haste(built=100_000, added=added) == factor
