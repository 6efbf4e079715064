"""An expression can take long for a tiny document, so the loop leaves it to a thread, whichever write has it."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from pymongo.errors import OperationFailure
from world import World

from raftdoc.gateway.server import GatewayServer
from raftdoc.query.values.regex import Pattern

COSTLY = {"$regexMatch": {"input": "$text", "regex": "a"}}
CHANGE = [{"$set": {"found": COSTLY}}]
INCREMENT = {"$inc": {"n": 1}}


@pytest.fixture
def on_loop(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether the loop has done it, for each evaluation of the expression."""
    seen, matches = [], Pattern.matches

    def noted(pattern: Pattern, text: str) -> bool:
        seen.append(threading.current_thread() is threading.main_thread())
        return matches(pattern, text)

    monkeypatch.setattr(Pattern, "matches", noted)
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


@pytest.mark.parametrize("part_count", [1, 2])
async def test_the_loop_evaluates_no_costly_expression_of_a_write(
    world: World, client: Any, on_loop: list[bool], part_count: int
) -> None:
    await world.database("n1").create_database(world.request(), "desk", {"parts": part_count})
    notes = client.desk.notes
    await write_in_all_ways(notes)
    async with client.start_session() as session, await session.start_transaction():
        await write_in_all_ways(notes, session)
    await notes.aggregate([{"$merge": {"into": "notes", "whenMatched": CHANGE}}])
    assert set(on_loop) == {False}


async def test_a_cancelled_update_of_a_transaction_stops_between_two_documents(
    gateway: GatewayServer, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"text": text} for text in "abc"])
    seen = []

    def cancel(_: Pattern, text: str) -> bool:
        seen.append(text)
        for doing, _can_end in gateway._underway.doing():
            if doing.operation == "update":
                doing.request.cancel()
        return True

    monkeypatch.setattr(Pattern, "matches", cancel)
    monkeypatch.setattr("raftdoc.database.queries.THREAD_SLICE_NS", 0)
    async with orders.database.client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match="has cancelled"):
            await orders.update_many({}, CHANGE, session=session)
    assert len(seen) == 1
