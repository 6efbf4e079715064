"""Expiry keeps up with writers, and reports how far it is behind. Time is virtual."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from typing import Any

import orjson
import pytest

from raftdoc.database.indexes import expiry_pace
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.database.indexes.expiry_pace import ExpiryPacer
from raftdoc.limits import EXPIRE_BYTES_MAX, EXPIRE_DOCUMENTS_MAX, KIB
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.documents import writes
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.indexes import handlers
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from tests.database.virtual_time import let_pass
from tests.database.world import DayOffsetClock, InProcessCluster

DB = "shop"
DAY_S = 24 * 3600


async def insert(world: InProcessCluster, name: str, ids: Any, padding: int = 0) -> None:
    date = {"$date": {"$numberLong": str(world.node("n1").clock.wall_ms())}}
    items = [(id, orjson.dumps({"_id": id, "t": date, "pad": "x" * padding})) for id in ids]
    await world.database("n1").create_documents(world.request(), DB, name, items, atomic=False)


@pytest.mark.parametrize(
    ("names", "bulk_size", "padding"), [("a", 60, 0), ("abc", 60, 0), ("a", 15, KIB)], ids=["one", "three", "large"]
)
async def test_expiry_keeps_up_with_concurrent_bulk_writers(
    monkeypatch: pytest.MonkeyPatch, names: str, bulk_size: int, padding: int
) -> None:
    # Scale the limits and the polling interval down, so that the test needs few documents.
    monkeypatch.setattr("raftdoc.database.indexes.driver.ROUND_INTERVAL_S", 0.005)
    if padding:
        for module in (handlers, expiry_pace):
            monkeypatch.setattr(module, "EXPIRE_BYTES_MAX", 12 * padding)
    async with InProcessCluster(1) as world:
        await world.create()
        for name in names:
            await world.database("n1").create_index(
                world.request(), DB, name, {"fields": {"t": 1}, "expire_after_s": 0}
            )
        ids, writer_count, round_count = count(), 3, 60

        async def write(name: str) -> None:
            for _ in range(round_count):
                await insert(world, name, islice(ids, bulk_size), padding)

        await asyncio.gather(*(write(names[number % len(names)]) for number in range(writer_count)))
        machine = database_machine(world.processes["n1"].directory.database_replica(DB))
        assert sum(info.document_count for info in machine.collections()) < next(ids) * 0.3


async def test_large_expiry_steps_do_not_use_up_the_entry_budget_of_concurrent_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Scale the limits down in proportion, so that the test needs few bytes.
    for module in (handlers, expiry_pace):
        monkeypatch.setattr(module, "EXPIRE_BYTES_MAX", EXPIRE_BYTES_MAX // 64)
    monkeypatch.setattr(writes, "ENTRY_WORK_BYTES_MAX", writes.ENTRY_WORK_BYTES_MAX // 64)
    conflicts: list[Outcome] = []

    def record_conflict(outcome: Outcome) -> RetryableConflict:
        conflicts.append(outcome)
        return RetryableConflict(outcome)

    monkeypatch.setattr(writes, "RetryableConflict", record_conflict)
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.create()
        database, ids = world.database("n1"), count()
        await database.create_index(world.request(), DB, "a", {"fields": {"t": 1}, "expire_after_s": DAY_S})
        await insert(world, "counters", [0])
        for _ in range(10):
            await insert(world, "a", islice(ids, 200), 4 * KIB)
        machine = database_machine(world.processes["n1"].directory.database_replica(DB))

        async def write() -> None:
            while machine.collection("a").document_count:
                await insert(world, "b", islice(ids, 50))

        async def update() -> None:
            terms: Any = {"kind": ChangeKind.UPDATE, "body": {"$inc": {"n": 1}}, "if_match": None, "bytes_max": KIB}
            while machine.collection("a").document_count:
                await database.patch_document(world.request(), DB, "counters", 0, **terms)

        clock.days = 2
        await world.wait_until("expiry has begun", lambda: machine.collection("a").document_count < 2000)
        await asyncio.gather(write(), update())
    assert conflicts == []


def test_steps_are_small_unless_writers_add_documents_and_are_always_bounded() -> None:
    pacer, stored = ExpiryPacer(1_000_000), 1_000_000
    for _ in range(100):
        assert pacer.plan_step(mean_bytes=100, round_trip_ns=0) == [EXPIRE_DOCUMENTS_MAX]
        stored -= EXPIRE_DOCUMENTS_MAX
        pacer.record_step(EXPIRE_DOCUMENTS_MAX, stored)
    # A collection is dropped. That must not hide the inserts that follow.
    pacer.record_step(0, 0)
    pacer.record_step(0, 1_000_000)
    assert pacer.plan_step(mean_bytes=100, round_trip_ns=0) == [expiry_pace.STEP_DOCUMENTS_MAX]
    assert len(pacer.plan_step(mean_bytes=EXPIRE_BYTES_MAX, round_trip_ns=0)) == expiry_pace.STEP_COMMANDS_MAX


@pytest.mark.parametrize("direction", [1, -1])
async def test_overdue_expiry_is_reported_until_the_documents_are_deleted(
    monkeypatch: pytest.MonkeyPatch, direction: int
) -> None:
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.create()
        database = world.database("n1")
        await database.create_index(world.request(), DB, "a", {"fields": {"t": direction}, "expire_after_s": DAY_S})

        async def report() -> tuple[int, list[str]]:
            findings = (await database.diagnostics.health.evaluate(world.request())).findings
            lag_days = round(database.diagnostics.health.expiry_lag_s() / DAY_S)
            return lag_days, [each.text for each in findings if each.code == "expiry_lags"]

        await insert(world, "a", [1])
        await let_pass(1)
        assert await report() == (0, [])
        with monkeypatch.context() as patch:
            patch.setattr(IndexDriver, "_start_group_task", lambda *_: None)
            clock.days = 4
            overdue = (3, ["shop has documents that expired 3 days ago."])
            assert await report() == overdue, "the collection is idle"
            await insert(world, "a", [2])
            assert await report() == overdue, "the collection has changed"
        await let_pass(1)
        assert await report() == (0, [])
