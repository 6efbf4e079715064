"""A large or slow two-phase commit finishes beside streams of consistent snapshots and of small transactions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.waits.turns import Turn
from raftdoc.limits import MIB
from raftdoc.statemachine.commands import Op, op_of
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

from .test_cross_shard import add_to_balance, get, shard_number

NAMES = [f"account-{number}" for number in range(300)]
LARGE_PREPARE_BYTES = 1000
TRANSFER_S = 0.15
DECISION_S = 0.03
"""With this delay, a few small transactions keep some document of a shard locked at all times."""


@pytest_asyncio.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    """A sharded database in which a large PREPARE takes longer than the gap between two snapshots."""
    send, random = CrossShardTransactions._send_command, Random(1)

    async def send_slowly(
        self: Any, request: Any, database: str, group: Any, command: bytes, *rest: Any, **options: Any
    ) -> Any:
        if op_of(command) == Op.PREPARE and len(command) > LARGE_PREPARE_BYTES:
            await let_pass(TRANSFER_S * (1 + group % 3) / 2)
        elif op_of(command) == Op.DECIDE:
            await let_pass(DECISION_S * random.uniform(1, 2))
        return await send(self, request, database, group, command, *rest, **options)

    monkeypatch.setattr(CrossShardTransactions, "_send_command", send_slowly)
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 3})
        items = [(name, orjson.dumps({"_id": name, "sum": 0})) for name in NAMES]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=False)
        yield world


async def add(world: InProcessCluster, on: str, names: list[str], amount: int, timeout_ms: int = 5000) -> None:
    writes, turn = [add_to_balance(name, amount) for name in names], Turn("bank", "")
    request = world.request(timeout_ms=timeout_ms)
    await world.database(on).commit_transaction(request, "bank", [], writes, bytes_max=MIB, turn=turn)


async def commit_large_beside(world: InProcessCluster, *rivals: Callable[[], Awaitable[Any]]) -> None:
    """Commit a transaction of all accounts while each rival repeats. No rival may fail."""

    async def commit() -> None:
        await let_pass(0.05)
        await add(world, "n1", NAMES, 1000)

    async def repeat(rival: Callable[[], Awaitable[Any]]) -> None:
        while not large.done():
            await rival()

    large = asyncio.ensure_future(commit())
    await asyncio.gather(large, *map(repeat, rivals))
    assert {(await get(world, "n2", "accounts", name))["sum"] // 1000 for name in NAMES[::10]} == {1}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("has_snapshots", "small_count"), [(True, 0), (False, 8), (True, 8)])
async def test_large_transaction_and_its_rivals_all_finish(
    world: InProcessCluster, has_snapshots: bool, small_count: int
) -> None:
    # They avoid the first shard, whose locks would stop them while the large transaction prepares the others.
    random, later = Random(1), [[name for name in NAMES[100:] if shard_number(name) == each] for each in (1, 2)]

    async def take_snapshot() -> None:
        await world.database("n2").components.snapshots.take(world.request(), "bank")

    async def write_few() -> None:
        await add(world, random.choice(world.ids), [*map(random.choice, later)], 1)

    await commit_large_beside(world, *[take_snapshot] * has_snapshots, *[write_few] * small_count)


@pytest.mark.extended
async def test_snapshot_is_taken_beside_a_stream_of_overlapping_slow_transactions(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.TRANSFER_S", 0.5)
    monkeypatch.setattr(f"{__name__}.LARGE_PREPARE_BYTES", 150)
    snapshots = world.database("n2").components.snapshots

    async def take_snapshots() -> None:
        for _ in range(6):
            await let_pass(0.05)
            await snapshots.take(world.request(timeout_ms=10_000), "bank")

    async def write(number: int) -> None:
        await let_pass(0.13 * number)
        while not taking.done():
            await add(world, "n1", NAMES[number::12], 1, timeout_ms=20_000)

    taking = asyncio.ensure_future(take_snapshots())
    await asyncio.gather(taking, *map(write, range(12)))
