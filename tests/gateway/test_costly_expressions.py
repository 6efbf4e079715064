"""Every kind of write evaluates costly expressions in a thread, as they can be slow even on tiny documents."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from pymongo.errors import OperationFailure

from raftdoc.gateway.server import GatewayServer
from raftdoc.node.executors import Executors
from raftdoc.query.values.regex import Pattern
from tests.database.world import InProcessCluster

COSTLY = {"$regexMatch": {"input": "$text", "regex": "a"}}
CHANGE = [{"$set": {"found": COSTLY}}]
INCREMENT = {"$inc": {"n": 1}}


@pytest.fixture
def on_loop(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Record, for each evaluation of the expression, whether it ran on the event loop."""
    seen, matches = [], Pattern.matches

    def record_thread(pattern: Pattern, text: str) -> bool:
        seen.append(threading.current_thread() is threading.main_thread())
        return matches(pattern, text)

    monkeypatch.setattr(Pattern, "matches", record_thread)
    return seen


async def write_in_all_ways(notes: Any, session: Any = None) -> None:
    await notes.delete_many({}, session=session)
    await notes.insert_many([{"_id": n, "text": "a"} for n in range(3)], session=session)
    await notes.update_many({}, CHANGE, session=session)
    await notes.update_many({"_id": 9, "text": "b"}, CHANGE, upsert=True, session=session)
    for more in {}, {"_id": 0}, {"_id": 7}, {"tag": 1}:
        filter = {"text": "a", **more}
        await notes.update_one(filter, CHANGE, upsert=True, session=session)
        await notes.update_one({**filter, "$expr": COSTLY}, INCREMENT, session=session)
        await notes.find_one_and_update(filter, INCREMENT, {"shown": COSTLY}, session=session)
    await notes.delete_one({"$expr": COSTLY}, session=session)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("part_count", [1, 2])
async def test_costly_write_expressions_are_never_evaluated_on_the_event_loop(
    world: InProcessCluster, client: Any, on_loop: list[bool], part_count: int
) -> None:
    await world.database("n1").create_database(world.request(), "desk", {"parts": part_count})
    notes = client.desk.notes
    await write_in_all_ways(notes)
    async with client.start_session() as session, await session.start_transaction():
        await write_in_all_ways(notes, session)
    await notes.aggregate([{"$merge": {"into": "notes", "whenMatched": CHANGE}}])
    assert set(on_loop) == {False}


@pytest.fixture
async def seen(gateway: GatewayServer, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the strings that the expression is evaluated on. The first evaluation cancels the write."""
    texts, loop = [], asyncio.get_running_loop()

    async def cancel_writes() -> None:
        for doing, _can_end in gateway._in_flight.list_requests():
            if doing.operation in ("update", "aggregate"):
                doing.request.cancellation.cancel()

    def cancel(_: Pattern, text: str) -> bool:
        texts.append(text)
        # Cancel on the event loop, as `killOp` does. This thread may start before the command has its task.
        asyncio.run_coroutine_threadsafe(cancel_writes(), loop).result()
        return True

    monkeypatch.setattr(Pattern, "matches", cancel)
    monkeypatch.setattr("raftdoc.database.reads.queries.THREAD_SLICE_NS", 0)
    return texts


async def test_a_cancelled_update_of_a_transaction_stops_between_two_documents(orders: Any, seen: list[str]) -> None:
    await orders.insert_many([{"text": text} for text in "abc"])
    async with orders.database.client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match="has cancelled"):
            await orders.update_many({}, CHANGE, session=session)
    assert len(seen) == 1


async def test_a_cancelled_merge_stops_between_two_documents(orders: Any, seen: list[str]) -> None:
    await orders.insert_many([{"text": text} for text in "abc"])
    with pytest.raises(OperationFailure, match="has cancelled"):
        await orders.aggregate([{"$merge": {"into": orders.name, "whenMatched": CHANGE}}])
    assert len(seen) == 1


async def test_a_merge_does_not_wait_for_a_thread_for_each_document(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"text": "a"} for _ in range(100)])
    turns, query = [], Executors.run_query

    def record_thread_call(beside: Executors, *work: Any) -> Any:
        turns.append(work)
        return query(beside, *work)

    monkeypatch.setattr(Executors, "run_query", record_thread_call)
    monkeypatch.setattr("raftdoc.database.reads.queries.THREAD_SLICE_NS", 10**12)
    await orders.aggregate([{"$merge": {"into": orders.name, "whenMatched": CHANGE}}])
    assert len(turns) < 20
    assert await orders.count_documents({"found": True}) == 100
