"""A brief query at a leader with a lease needs no task, and answers what any other query would."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.reads import queries
from raftdoc.database.reads.at_once import Paused
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.reader import DatabaseReader
from tests.database.world import World

COUNT = 300
ALL = "count", {"filter": {"n": {"$gte": 0}}}


async def fill(world: World) -> None:
    await world.create("shop")
    items = [(n, b'{"_id":%d,"n":%d}' % (n, n % 10)) for n in range(COUNT)]
    await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[World]:
    async with World(1) as world:
        await fill(world)
        yield world


def asked(kind: str, body: dict[str, Any]) -> PreparedRead[Any]:
    return prepare_read((kind, body, None, None))


def at_once(world: World, work: PreparedRead[Any], *, on: str = "n1", of: str = "shop.c", **members: Any) -> Any:
    request = world.request()
    for name, value in members.items():
        setattr(request, name, value)
    return world.database(on).query_at_once(request, *of.split("."), work, max_time_ms=None)


async def test_it_answers_as_a_query_with_a_task_does(world: World) -> None:
    database, chosen = world.database("n1"), {"_id": {"$lt": 3}}
    for kind, body in ("find", {"filter": chosen}), ("aggregate", {"pipeline": [{"$match": chosen}]}):
        first, second, work = world.request(), world.request(), asked(kind, body)
        answer = database.query_at_once(first, "shop", "c", work, max_time_ms=None)
        assert answer == await database.run_query(second, "shop", "c", work, max_time_ms=None)
        assert (first.group, first.leader, first.indexes) == (second.group, second.leader, second.indexes)


async def test_whatever_needs_more_than_a_lease_is_left_to_a_task(world: World) -> None:
    database, work = world.database("n1"), asked("count", {})
    await database.create_collection(world.request(), "shop", "view", {"view_on": "c", "pipeline": []})
    await database.create_collection(world.request(), "shop", "collated", {"collation": {"locale": "en"}})
    await database.create_database(world.request(), "wide", {"parts": 2})
    await database.create_collection(world.request(), "wide", "c", {})
    assert at_once(world, work).members == {"count": COUNT}
    for name in "shop.view", "shop.collated", "shop.none", "wide.c", "none.c":
        assert at_once(world, work, of=name) is None, name
    for members in {"consistency": "stale"}, {"min_index": ((1, 1),)}, {"at": ((1, 1),)}, {"shard": 1}:
        assert at_once(world, work, **members) is None, members
    assert at_once(world, prepare_read(("count", {}, None, b"pending"))) is None
    assert at_once(world, asked("aggregate", {"pipeline": [{"$unionWith": "view"}]})) is None


async def test_neither_a_follower_nor_a_leader_that_may_be_replaced_answers_at_once() -> None:
    async with World(3) as world:
        await fill(world)
        leader, work = await world.leader("shop"), asked("count", {})
        others = [id for id in world.ids if id != leader]
        await world.until("it has a lease", lambda: at_once(world, work, on=leader))
        assert [at_once(world, work, on=id) for id in others] == [None, None]
        for id in others:
            world.hub.cut(leader, id)
        replica = world.processes[leader].directory.replica("shop")
        await world.until("its lease expires", lambda: not replica.core.lease_valid(world.database(leader).now_ns()))
        assert at_once(world, work, on=leader) is None


async def test_a_query_beside_a_prepared_transaction_is_left_to_a_task(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DatabaseMachine, "has_locks", True)
    assert at_once(world, asked("count", {})) is None


async def test_a_leader_without_leases_never_answers_at_once() -> None:
    async with World(3, leases=False) as world:
        await fill(world)
        assert at_once(world, asked("count", {}), on=await world.leader("shop")) is None


async def test_a_long_query_continues_over_the_state_at_its_beginning(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "SLICE_NS", 0)
    paused = at_once(world, asked(*ALL))
    assert isinstance(paused, Paused)
    await world.database("n1").create_document(world.request(), "shop", "c", "new", b'{"_id":"new","n":1}')
    assert (await paused).members == {"count": COUNT}


@pytest.mark.parametrize("turn_count", [0, 2])
async def test_a_paused_query_that_is_given_up_closes_its_snapshot(
    world: World, monkeypatch: pytest.MonkeyPatch, turn_count: int
) -> None:
    closed: list[None] = []
    close = DatabaseReader.close
    monkeypatch.setattr(queries, "SLICE_NS", 0)
    monkeypatch.setattr(DatabaseReader, "close", lambda reader: closed.append(close(reader)))
    task = asyncio.ensure_future(at_once(world, asked(*ALL)))
    for _ in range(turn_count):
        await asyncio.sleep(0)
    assert not closed
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    del task
    assert len(closed) == 1
