"""Concurrent driver transactions are serializable: they match plain commands run in commit order.

A seed determines the transactions, the writes of another client, and how their steps interleave. When a transaction
commits, its steps are replayed on a twin database as plain commands. For a longer search, extend `SEEDS`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from inspect import isawaitable
from itertools import compress
from random import Random
from typing import Any

import pytest
from pymongo.errors import OperationFailure

from raftdoc.database.waits import leader
from raftdoc.statemachine.changes import filter_index
from tests.database.world import InProcessCluster

from .test_pending import random_call
from .test_serial_order import IDS, NAMES, CollectionCall, random_concurrent_write, random_read, random_write, run_step

pytestmark = pytest.mark.usefixtures("serializable")

SEEDS = range(18)
USERS = "users"
"""The collection with a unique index."""


@dataclass
class TransactionScript:
    session: Any
    steps: list[CollectionCall]
    seen: list[Any] = field(default_factory=list)


def random_step(random: Random, *, is_of_users: bool) -> CollectionCall:
    """Return a random step. All steps of a seed use only a few documents, so that they conflict."""
    if not is_of_users:
        return random_read(random) if random.random() < 0.5 else random_write(random, searches=True)
    id, n = {"_id": random.randrange(3, 7)}, {"n": random.randrange(3)}
    calls = [random_call(random), ("find_one", [id]), ("count_documents", [n]), ("update_one", [id, {"$set": n}])]
    return CollectionCall(USERS, *random.choice(calls), {})


def random_plain_write(random: Random, *, is_of_users: bool) -> CollectionCall:
    step = random_step(random, is_of_users=True) if is_of_users else random_concurrent_write(random)
    return step._replace(options={"dropTarget": True}) if step.method == "rename" else step


async def fill_databases(databases: list[Any], random: Random) -> None:
    contents = {name: [{"_id": id, "qty": random.randrange(1, 4)} for id in IDS[:-1]] for name in NAMES}
    contents[USERS] = [{"_id": number, "u": number, "n": number % 3} for number in range(5)]
    for database in databases:
        for name, documents in contents.items():
            await database[name].delete_many({})
            await database[name].insert_many(documents)


async def try_commit(program: TransactionScript) -> bool:
    with suppress(OperationFailure):
        await program.session.commit_transaction()
        return True
    return False


async def read_commit_revision(world: InProcessCluster, program: TransactionScript) -> int:
    (mark,) = program.steps[0].arguments
    found = world.database("n1").get_document(world.request(), "shop", "marks", mark["_id"])
    return int((await found if isawaitable(found) else found).revision)


async def run_seed_and_compare(world: InProcessCluster, client: Any, seed: int, *, commits_at_once: bool) -> int:
    """Run one seed and compare the two databases. Return the number of committed transactions."""
    random, shop, twin = Random(seed), client.shop, client.twin
    is_of_users = seed % 3 > 0
    await fill_databases([shop, twin], random)
    running, ready, count = list[TransactionScript](), list[TransactionScript](), 0

    for number in range(3):
        # The revision of this document gives the commit order.
        mark = CollectionCall("marks", "insert_one", [{"_id": f"{seed}-{number}"}], {})
        running.append(
            TransactionScript(
                client.start_session(),
                [mark, *[random_step(random, is_of_users=is_of_users) for _ in range(random.randint(2, 6))]],
            )
        )
        await running[-1].session.start_transaction()
    while running:
        program = random.choice(running)
        if random.random() < 0.1:
            write = random_plain_write(random, is_of_users=is_of_users)
            for database in (shop, twin):
                with suppress(OperationFailure):
                    await run_step(database, write, session=None)
        try:
            program.seen.append(await run_step(shop, program.steps[len(program.seen)], session=program.session))
        except OperationFailure:
            running.remove(program)
            await program.session.end_session()
        if len(program.seen) == len(program.steps):
            running.remove(program)
            ready.append(program)
        if ready and (not running or not commits_at_once or random.random() < 0.3):
            outcomes = await asyncio.gather(*map(try_commit, ready))
            committed = {await read_commit_revision(world, each): each for each in compress(ready, outcomes)}
            for _, each in sorted(committed.items()):
                assert each.seen == [await run_step(twin, step, session=None) for step in each.steps], (
                    seed,
                    each.steps,
                )
            for each in ready:
                await each.session.end_session()
            ready, count = [], count + len(committed)
    for name in (*NAMES, USERS, "marks"):
        stored = [await database[name].find(sort=[("_id", 1)]).to_list() for database in (shop, twin)]
        assert stored[0] == stored[1], (seed, name)
    return count


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.extended_cases(1)
async def test_committed_transactions_match_plain_commands_run_in_commit_order(
    world: InProcessCluster, client: Any, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    # Enable the optimizations for large transactions from the first step.
    monkeypatch.setattr(filter_index, "HASHED_FILTERS_MIN", 1)
    monkeypatch.setattr(leader, "STALL_NS", 0)
    for name in ("shop", "twin"):
        await world.database("n1").create_database(world.request(), name, {"parts": parts})
        await world.database("n1").create_collection(world.request(), name, USERS, {"whole": True} if parts > 1 else {})
        await client[name][USERS].create_index("u", unique=True)
    # Revisions on different shards cannot be compared, so with shards the transactions commit one at a time.
    counts = [await run_seed_and_compare(world, client, seed, commits_at_once=parts == 1) for seed in SEEDS]
    assert sum(counts) > len(counts)
