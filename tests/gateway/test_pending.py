"""In a long transaction, each command is sent with only the buffered writes that can affect its result."""

from __future__ import annotations

import threading
from random import Random
from typing import Any

import pytest
from pymongo import UpdateOne
from pymongo.errors import DuplicateKeyError, OperationFailure

from raftdoc.database.interactive import held_writes, write_set
from raftdoc.query.filters.filter import Filter
from raftdoc.statemachine.commands.ops import decode
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.outcome import Outcome
from tests.query.unindexable import TOO_MANY_VALUES
from tests.support.long import scale_example_count


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of writes in each command that runs on a `Draft`."""
    counts, do = list[int](), Draft.apply_command

    def record_write_count(draft: Draft, command: bytes) -> Outcome:
        counts.append(len(decode(command).writes))
        return do(draft, command)

    monkeypatch.setattr(Draft, "apply_command", record_write_count)
    return counts


@pytest.mark.parametrize("field", ["_id", "email"])
async def test_command_is_sent_without_buffered_writes_to_other_documents(
    client: Any, counts: list[int], field: str
) -> None:
    users = client.shop.users
    await users.create_index("email", unique=True)
    await users.insert_many([{"_id": n, "email": n} for n in range(50)])
    updates = [UpdateOne({field: n}, {"$set": {"email": 100 + n}}, upsert=True) for n in range(60)]
    async with client.start_session() as session, await session.start_transaction():
        await users.bulk_write(updates[:40], session=session)
        counts.clear()
        await users.bulk_write(updates[40:], session=session)
        assert await users.find_one({"email": 3}, session=session) is None
        assert await users.find_one({"email": 103}, session=session) == {"_id": 3, "email": 103}
    assert set(counts) == {1}
    assert await users.distinct("email") == [*range(100, 160)]


async def test_a_document_is_sent_once_however_often_it_was_written(
    client: Any, orders: Any, counts: list[int]
) -> None:
    await orders.insert_one({"_id": 1, "n": 0})
    async with client.start_session() as session, await session.start_transaction():
        await orders.bulk_write([UpdateOne({"_id": 1}, {"$inc": {"n": 1}})] * 20, session=session)
        assert await (await orders.aggregate([{"$match": {"n": 20}}], session=session)).to_list() == [
            {"_id": 1, "n": 20}
        ]
    assert counts == [1]
    assert await orders.find_one() == {"_id": 1, "n": 20}


async def test_chain_of_moved_unique_values_sends_a_bounded_number_of_writes(
    client: Any, orders: Any, counts: list[int]
) -> None:
    await orders.create_index("place", unique=True)
    await orders.insert_many([{"_id": n, "place": n} for n in range(20)])
    async with client.start_session() as session, await session.start_transaction():
        for n in range(20):
            await orders.update_one({"_id": n}, {"$inc": {"place": -1}}, session=session)
        assert await orders.distinct("_id", {"place": 10}, session=session) == [11]
    assert max(counts) <= 4
    assert await orders.distinct("place") == [*range(-1, 19)]


async def test_update_gets_a_dry_run_only_if_an_index_or_schema_may_reject_it(
    client: Any, orders: Any, counts: list[int]
) -> None:
    await orders.create_index("of.name")
    await orders.insert_one({"_id": 1, "of": {"name": "ada"}})
    async with client.start_session() as session:
        await session.start_transaction()
        await orders.update_one({"_id": 1}, {"$set": {"n": 1}}, session=session)
        assert not counts
        with pytest.raises(OperationFailure) as refused:
            await orders.update_one({"_id": 1}, {"$set": {"of.name": TOO_MANY_VALUES}}, session=session)
        assert refused.value.code == 67
        await session.abort_transaction()
        await client.shop.command("collMod", "orders", validator={"$jsonSchema": {"properties": {"n": {"maximum": 0}}}})
        await session.start_transaction()
        with pytest.raises(OperationFailure) as refused:
            await orders.update_one({"_id": 1}, {"$set": {"n": 1}}, session=session)
        assert refused.value.code == 121


async def test_costly_filter_checks_few_buffered_documents_and_does_not_block_the_parser(
    orders: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, judge = [], Filter.match_with_cost

    def record_thread(filter: Filter, document: Any) -> tuple[bool, int]:
        threads.append(threading.current_thread().name)
        return judge(filter, document)

    costly = {"$or": [{"lines": {"$gt": n}} for n in range(10, -1, -1)], "number": {"$gte": 39}}
    await orders.create_index("number")
    async with client.start_session() as session, await session.start_transaction():
        await orders.insert_many([{"_id": n, "number": n, "lines": [1] * 5000} for n in range(40)], session=session)
        monkeypatch.setattr(Filter, "match_with_cost", record_thread)
        assert await orders.find_one(costly, ["_id"], session=session) == {"_id": 39}
        assert 0 < len(threads) < 20
        assert not [name for name in threads if name.startswith(("parser", "MainThread"))]


@pytest.mark.parametrize("taker", ["new", "other"])
async def test_document_that_gave_up_one_unique_value_still_holds_the_others(
    orders: Any, client: Any, taker: str
) -> None:
    await orders.create_index("seats", unique=True)
    await orders.insert_one({"_id": "old", "seats": [1, 2]})
    async with client.start_session() as session, await session.start_transaction():
        await orders.update_one({"_id": "old"}, {"$pull": {"seats": 1}}, session=session)
        await orders.insert_one({"_id": "other", "seats": [1] if taker == "other" else [3]}, session=session)
        with pytest.raises(DuplicateKeyError):
            await orders.replace_one({"_id": taker}, {"seats": [1, 2]}, upsert=True, session=session)
        await session.abort_transaction()


async def test_deleted_value_is_not_a_duplicate_in_a_unique_index_created_later(orders: Any, client: Any) -> None:
    await orders.insert_many([{"_id": n, "number": n} for n in range(5)])
    async with client.start_session() as session, await session.start_transaction():
        await orders.delete_many({}, session=session)
        await orders.create_index("number", unique=True)
        await orders.insert_one({"_id": "new", "number": 1}, session=session)
        assert await orders.distinct("_id", {"_id": "new"}, session=session) == ["new"]
    assert await orders.distinct("_id") == ["new"]


def random_call(random: Random) -> tuple[str, list[Any]]:
    id, value, other = random.randrange(9), random.randrange(14), random.randrange(14)
    filters = [
        {"_id": id},
        {"u": value},
        {"n": id % 3},
        {"_id": {"$in": [id, value]}},
        {"n": None},
        {"_id": id, "n": 0},
    ]
    filter = random.choice([*filters, {"$or": [{"u": value}, {"u": other}]}, {"$expr": {"$eq": ["$n", id % 3]}}])
    return random.choice(
        [
            ("insert_one", [{"_id": id, "u": value}]),
            ("update_one", [filter, {"$set": {"u": random.choice([other, float(other), [other, value]])}}]),
            ("update_one", [{"_id": id}, {"$set": {"u": other, "n": 0}}, True]),
            ("update_many", [filter, {"$inc": {"n": 1}}]),
            ("find_one_and_delete", [filter]),
            ("find_one", [filter]),
            ("count_documents", [filter]),
            ("distinct", ["u", filter]),
        ]
    )


async def run_call(collection: Any, call: tuple[str, list[Any]], session: Any = None) -> Any:
    name, arguments = call
    try:
        answer = await getattr(collection, name)(*arguments, session=session)
    except DuplicateKeyError:
        return "duplicate"
    if name.startswith("update"):
        return answer.matched_count, answer.modified_count, answer.upserted_id
    return answer.inserted_id if name == "insert_one" else answer


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("partial", [{}, {"partialFilterExpression": {"n": {"$lt": 2}}}], ids=["whole", "partial"])
@pytest.mark.parametrize("bound", [None, "paths", "chunks"])
async def test_commands_return_the_same_results_inside_and_outside_a_transaction(
    client: Any, monkeypatch: pytest.MonkeyPatch, partial: dict[str, Any], bound: str | None
) -> None:
    if bound == "paths":
        monkeypatch.setattr(write_set, "INDEXED_PATHS_MAX", 1)
    if bound == "chunks":
        monkeypatch.setattr(held_writes, "CHUNK_WRITES", 2)
        monkeypatch.setattr(held_writes, "LIST_LIMIT_MAX", 2)
    for seed in range(scale_example_count(6)):
        random, plain, held = Random(seed), client.shop[f"plain{seed}"], client.shop[f"held{seed}"]
        for each in (plain, held):
            await each.create_index("u", unique=True, **partial)
            await each.insert_many([{"_id": n, "u": n, "n": 0} for n in range(5)])
        async with client.start_session() as session:
            await session.start_transaction()
            for step in range(60):
                call = random_call(random)
                expected = await run_call(plain, call)
                # An error aborts the transaction, so allow one only in the later steps.
                if expected == "duplicate" and step < 30:
                    continue
                assert await run_call(held, call, session) == expected, (seed, step, call)
                if expected == "duplicate":
                    break
            else:
                await session.commit_transaction()
                assert await held.find().to_list() == await plain.find().to_list(), seed
