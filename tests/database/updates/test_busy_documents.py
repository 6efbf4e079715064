"""Updates by filter make progress even while other clients keep writing the same documents."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    ReturnDocument,
    encode_change,
    update_step,
)
from tests.database.world import InProcessCluster

ADD = {"$inc": {"n": 1}}
ADD_BY_PIPELINE = [{"$set": {"n": {"$add": ["$n", 1]}}}]


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create()
        yield world


async def change(world: InProcessCluster, on: str, **wanted: Any) -> FilterUpdateResult:
    return await world.database(on).change_documents(world.request(), "shop", "jobs", UpdateSpec(**wanted))


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": {"_id": "a"}, "update": ADD_BY_PIPELINE},
        {"filter": {"kind": "count"}, "update": ADD_BY_PIPELINE},
        {"filter": {"kind": "count"}, "update": ADD_BY_PIPELINE, "multi": True},
        {"filter": {"kind": "count"}, "update": ADD_BY_PIPELINE, "multi": True, "atomic": True},
        {"filter": {"kind": "count"}, "update": ADD},
        {"filter": {"kind": "count"}, "update": ADD, "multi": True},
        {"filter": {"kind": "count"}, "update": ADD, "sort": {"kind": 1}},
    ],
)
async def test_a_revision_checked_update_does_not_starve(world: InProcessCluster, wanted: Any) -> None:
    leader = await world.wait_for_leader()
    await change(world, leader, filter={"_id": "a", "kind": "count"}, update=ADD, upsert=True)
    done: list[FilterUpdateResult] = []

    async def keep_adding(on: str) -> int:
        count = 0
        while not done and count < 100:
            count += (await change(world, on, filter={"_id": "a"}, update=ADD)).modified
        return count

    others = asyncio.gather(*map(keep_adding, ["n1", "n2", "n3"] * 2))
    done.append(await change(world, min({"n1", "n2"} - {leader}), **wanted))
    counts = await others
    assert max(counts) < 20
    (stored,), _ = await find_first_page(world.database(leader), world.request(), "shop", "jobs", {})
    assert stored["n"] == 2 + sum(counts)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("rivals", ["by id", "by filter"])
@pytest.mark.parametrize("multi", [False, True])
async def test_a_cross_shard_update_does_not_starve(rivals: str, multi: bool) -> None:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        await change(world, "n1", filter={"_id": "a", "kind": "count"}, update=ADD, upsert=True)
        filter = {"_id": "a"} if rivals == "by id" else {"kind": "count"}
        done: list[FilterUpdateResult] = []

        async def keep_adding(on: str) -> int:
            count = 0
            while len(done) < 3 and count < 100:
                count += (await change(world, on, filter=filter, update=ADD)).modified
            return count

        async def add_once(on: str) -> None:
            done.append(await change(world, on, filter={"kind": "count"}, update=ADD_BY_PIPELINE, multi=multi))

        nodes = ["n1", "n2", "n3"]
        counts, _ = await asyncio.gather(
            asyncio.gather(*map(keep_adding, nodes * 2)), asyncio.gather(*map(add_once, nodes))
        )
        assert max(counts) < 50
        (stored,), _ = await find_first_page(world.database("n1"), world.request(), "shop", "jobs", {})
        assert stored["n"] == 4 + sum(counts)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("update", [ADD, ADD_BY_PIPELINE], ids=["operators", "pipeline"])
@pytest.mark.parametrize(("parts", "is_atomic"), [(1, False), (4, False), (1, True)])
async def test_an_update_does_not_starve_while_its_match_moves_between_documents(
    parts: int, is_atomic: bool, update: Any
) -> None:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
        items = [(id, orjson.dumps({"_id": id, "open": id == 0, "n": 0})) for id in range(20)]
        await world.database("n1").create_documents(world.request(), "shop", "jobs", items, atomic=False)
        move_count, moves_per_update = 0, []

        def set_open(id: int, is_open: bool) -> TransactionWrite:
            change = encode_change(ChangeKind.UPDATE, {"$set": {"open": is_open}})
            return TransactionWrite("jobs", BulkItem(id, update_step(id_key(id)), change, 0))

        async def keep_moving() -> None:
            nonlocal move_count
            while not adding.done():
                writes = [set_open(7 * move_count % 20, False), set_open(7 * (move_count + 1) % 20, True)]
                await world.database("n1").commit_transaction(world.request(), "shop", [], writes, bytes_max=MIB)
                move_count += 1

        async def add() -> None:
            for on in world.ids * 3:
                before = move_count
                result = await change(
                    world, on, filter={"open": True}, update=update, multi=is_atomic, atomic=is_atomic
                )
                assert result.modified == 1
                moves_per_update.append(move_count - before)

        adding = asyncio.ensure_future(add())
        await asyncio.gather(adding, keep_moving())
        assert max(moves_per_update) < 30, moves_per_update
        stored, _ = await find_first_page(world.database("n1"), world.request(), "shop", "jobs", {})
        assert sum(each["n"] for each in stored) == len(moves_per_update)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("sort", [{"due": 1}, None])
async def test_workers_take_each_job_once_and_share_the_jobs_fairly(world: InProcessCluster, sort: Any) -> None:
    leader = await world.wait_for_leader()
    for number in range(48):
        await change(world, leader, filter={"_id": number}, update={"$set": {"due": number}}, upsert=True)
    free = {"$or": [{"taken": None}, {"taken": {"$lt": 0}}]}

    async def work() -> list[int]:
        jobs = []
        while job := (
            await change(
                world, leader, filter=free, update={"$set": {"taken": 1}}, sort=sort, answer=ReturnDocument.AFTER
            )
        ).document:
            jobs.append(orjson.loads(job)["_id"])
        return jobs

    taken = await asyncio.gather(*[work() for _ in range(8)])
    assert sorted([job for jobs in taken for job in jobs]) == list(range(48))
    assert min(map(len, taken)) >= 4
