"""An index build is throttled in favour of concurrent writers, but must not fall behind them. Time is virtual."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from typing import Any

import orjson
import pytest

from raftdoc.database.indexes.build_pace import STEP_FACTOR_MAX, compute_step_factor
from raftdoc.database.indexes.driver import ROUND_INTERVAL_S
from raftdoc.document import id_key
from raftdoc.limits import INDEX_STEP_BYTES_MAX, KIB
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.effort import EffortExceeded
from raftdoc.statemachine.indexes import handlers
from raftdoc.storage.memory import MemoryEngine
from tests.database.world import InProcessCluster
from tests.statemachine.histories import KEYS, MANY, MachineRunner


async def test_index_build_finishes_even_if_inserts_outpace_its_normal_speed() -> None:
    async with InProcessCluster(1) as world:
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
            if (state := (await database.get_operation(world.request(), index.operation)).state) != "running":
                break
        assert state == "done"


async def test_index_build_starts_without_waiting_for_the_next_driver_round() -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        database = world.database("n1")
        await database.create_documents(world.request(), "shop", "c", [(1, b'{"_id":1}')], atomic=False)
        for name in "abcd":
            _, index = await database.create_index(world.request(), "shop", "c", {"fields": {name: 1}})
            await asyncio.sleep(ROUND_INTERVAL_S / 5)
            assert (await database.get_operation(world.request(), index.operation)).state == "done"


@pytest.mark.parametrize(("added", "factor"), [(-50_000, 1), (0, 1), (60_000, 1), (1_000_000, STEP_FACTOR_MAX)])
def test_step_size_grows_only_when_the_build_falls_behind_and_is_capped(added: int, factor: int) -> None:
    assert compute_step_factor(built=100_000, added=added) == factor


async def test_accelerated_build_keeps_the_byte_limit_of_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the byte limit bounds the number of index entries that one step creates from arrays."""
    apply_step, step_documents = handlers._run_build_step, list[int]()

    def count_step(target: Any, collection: Any, index: Any, command: Any) -> None:
        before = index.documents_done
        apply_step(target, collection, index, command)
        step_documents.append(index.documents_done - before)

    async def build() -> None:
        async with InProcessCluster(1) as world:
            await world.create()
            database, ids = world.database("n1"), count()

            async def insert(document_count: int) -> None:
                items = [(id, orjson.dumps({"_id": id, "a": "x" * 8 * KIB})) for id in islice(ids, document_count)]
                await database.create_documents(world.request(), "shop", "c", items, atomic=False)

            await insert(800)
            _, index = await database.create_index(world.request(), "shop", "c", {"fields": {"tags": 1, "a": 1}})
            while (await database.get_operation(world.request(), index.operation)).state == "running":
                await insert(1)
                await asyncio.sleep(0.001)

    monkeypatch.setattr("raftdoc.database.indexes.driver.compute_step_factor", lambda **_: STEP_FACTOR_MAX)
    monkeypatch.setattr(handlers, "_run_build_step", count_step)
    await build()
    assert max(step_documents) * 8 * KIB <= INDEX_STEP_BYTES_MAX


def test_step_after_a_long_step_leaves_the_event_loop() -> None:
    engine, effort_max = MemoryEngine(), 1000
    runner = MachineRunner(DatabaseMachine(engine, KEYS, effort_max=effort_max), engine)
    runner.run(commands.create_many("c", MANY, atomic=False))
    runner.run(commands.create_index("c", parse_index_definition({"fields": {"a": 1}})))
    (build,), stop = runner.machine.index_work.index_builds(), id_key(MANY[effort_max // 5][0])
    runner.run(commands.build_index(*build.ref, build.built_to, stop))
    with pytest.raises(EffortExceeded):
        runner.run(commands.build_index(*build.ref, stop, None))
