"""A command of several steps fails in the middle: its answer says what was done, and what may have been done."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import BulkWriteError, OperationFailure

from raftdoc.database.writes.writes import Writes
from raftdoc.errors import LoginRequired, OutcomeUnknown
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.update_steps import STEPS_MAX

Send: TypeAlias = Callable[[], Awaitable[Outcome]]
ADD = {"$inc": {"n": 1}}


def at_second_step(monkeypatch: pytest.MonkeyPatch, act: Callable[[Send], Awaitable[Outcome]]) -> None:
    """Hand the second command from now on to `act`, which may send it."""
    write, count = Writes.write, 0

    def counted(*arguments: Any, **options: Any) -> Awaitable[Outcome]:
        nonlocal count
        count += 1
        send = partial(write, *arguments, **options)
        return act(send) if count == 2 else send()

    monkeypatch.setattr(Writes, "write", counted)


@pytest.mark.parametrize(
    ("writes", "count", "done"),
    [
        ([InsertOne({"_id": id}) for id in range(STEPS_MAX + 1)], "nInserted", STEPS_MAX),
        ([UpdateOne({"_id": "a"}, ADD)] * (STEPS_MAX + 1), "nModified", STEPS_MAX),
        ([UpdateOne({}, ADD)] * 2, "nModified", 1),
    ],
)
async def test_a_login_that_ends_does_not_hide_the_writes_before(
    orders: Any, monkeypatch: pytest.MonkeyPatch, writes: list[Any], count: str, done: int
) -> None:
    """No driver sends the command again after `Unauthorized`, although it has a number in its session."""

    async def refuse(_: Send) -> Outcome:
        raise LoginRequired("the password was changed: log in again")

    await orders.insert_one({"_id": "a"})
    at_second_step(monkeypatch, refuse)
    with pytest.raises(BulkWriteError) as ended:
        await orders.bulk_write(writes)
    told = ended.value.details
    assert (told[count], [(each["index"], each["code"]) for each in told["writeErrors"]]) == (done, [(done, 13)])


async def test_an_update_of_many_tells_what_it_has_changed_before_its_collection_was_renamed(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rename(send: Send) -> Outcome:
        await orders.rename("old")
        return await send()

    await orders.insert_many([{"_id": id} for id in range(STEPS_MAX + 1)])
    at_second_step(monkeypatch, rename)
    with pytest.raises(OperationFailure, match=f"{STEPS_MAX} documents were already changed"):
        await orders.update_many({}, ADD)
    assert await orders.database.old.count_documents({"n": 1}) == STEPS_MAX


@pytest.mark.parametrize("is_of_client", [False, True])
@pytest.mark.parametrize("is_insert", [False, True])
@pytest.mark.parametrize("before", [0, STEPS_MAX])
async def test_an_ordered_command_names_no_write_as_its_end_if_later_ones_may_be_done(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, is_of_client: bool, is_insert: bool, before: int
) -> None:
    """A program takes the writes behind a write error for not tried, and sends them again."""

    async def lose_answer(send: Send) -> Outcome:
        await send()
        raise OutcomeUnknown("the leader was lost")

    await orders.insert_one({"_id": "a"})
    at_second_step(monkeypatch, lose_answer)
    if is_of_client:
        write = {"insert": 0, "document": {}} if is_insert else {"update": 0, "filter": {"_id": "a"}, "updateMods": ADD}
        first = [] if before else [{"update": 0, "filter": {}, "updateMods": ADD}]
        command = {"bulkWrite": 1, "nsInfo": [{"ns": "shop.orders"}], "ops": first + [write] * (before + 2)}
    elif is_insert:
        command = {"insert": "orders", "documents": [{}] * (before + STEPS_MAX + 2)}
    else:
        first = [] if before else [{"q": {}, "u": ADD}]
        command = {"update": "orders", "updates": first + [{"q": {"_id": "a"}, "u": ADD}] * (before + 2)}
    with pytest.raises(OperationFailure, match="the leader was lost"):
        await client["admin" if is_of_client else "shop"].command(command)
