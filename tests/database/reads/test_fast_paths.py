"""The fast paths of reads need a lease or a read barrier, and return what the general path returns."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from inspect import isawaitable
from itertools import chain, count, product
from typing import Any

import orjson
import pytest
import pytest_asyncio
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.reads import queries
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.routing.fast_path import maybe_await
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.reader import DatabaseReader
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count

COUNT = 300
ALL = "count", {"filter": {"n": {"$gte": 0}}}


async def load_documents(world: InProcessCluster) -> None:
    await world.create("shop")
    items = [(n, b'{"_id":%d,"n":%d}' % (n, n % 10)) for n in range(COUNT)]
    await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await load_documents(world)
        yield world


def prepare_query(kind: str, body: dict[str, Any]) -> PreparedRead[Any]:
    return prepare_read((kind, body, None, None))


def try_fast_path(
    world: InProcessCluster, work: PreparedRead[Any], *, on: str = "n1", of: str = "shop.c", **members: Any
) -> Any:
    request = world.request()._replace(**members)
    return world.database(on).query_fast_path(request, *of.split("."), work, max_time_ms=None)


VALUES = st.sampled_from([0, 1, 1.0, 2, "a", True, None, [1, 2], {"x": 1}])
DOCUMENTS = st.lists(st.fixed_dictionaries({"n": st.integers(0, 2)}, optional={"u": VALUES}), min_size=1, max_size=6)
FILTERS = st.dictionaries(
    st.sampled_from(["_id", "n", "u"]), VALUES | st.builds(lambda n: {"$gte": n}, st.integers(0, 2))
)


def queries_with_filter(filter_: dict[str, Any]) -> list[PreparedRead[Any]]:
    return [
        prepare_query("find", {"filter": filter_}),
        prepare_query("find", {"filter": filter_, "sort": {"n": -1}, "limit": 2}),
        prepare_query("count", {"filter": filter_}),
        prepare_query("aggregate", {"pipeline": [{"$match": filter_}]}),
    ]


@pytest.mark.parametrize("row_filter", [None, {"n": {"$gte": 1}}], ids=["all_rows", "row_filter"])
@settings(max_examples=scale_example_count(10), deadline=None)
@given(DOCUMENTS, st.lists(FILTERS, min_size=1, max_size=3), st.sampled_from([0, queries.SLICE_NS]))
async def test_fast_paths_of_reads_return_what_the_general_paths_return(
    row_filter: Any, documents: list[Any], filters: list[Any], slice_ns: int
) -> None:
    rights = Rights("bob", [Grant("shop", "c", {Verb.READ: row_filter})])
    caller = None if row_filter is None else Caller(Identity("bob", "password"), rights, 0)
    async with InProcessCluster(3) as world:
        await world.create("shop")
        leader_id = await world.wait_for_leader("shop")
        leader = world.database(leader_id)
        await leader.create_index(world.request(), "shop", "c", {"fields": {"u": 1}, "unique": True, "sparse": True})
        items = [(id, orjson.dumps({"_id": id, **each})) for id, each in enumerate(documents)]
        await leader.create_documents(world.request(), "shop", "c", items, atomic=False)
        await world.wait_until("it has a lease", lambda: try_fast_path(world, prepare_query("count", {}), on=leader_id))

        async def run_both_paths(fast: Any, general: Any, *arguments: Any, **options: Any) -> tuple[Any, Any]:
            first, second = [world.request()._replace(caller=caller) for _ in range(2)]
            found = await maybe_await(fast(first, "shop", "c", *arguments, **options))
            expected = await general(second, "shop", "c", *arguments, **options)
            assert (first.report.group, first.report.leader, first.report.indexes) == (
                second.report.group,
                second.report.leader,
                second.report.indexes,
            )
            return found, expected

        for node, id in product(world.ids, range(len(documents) + 1)):
            reads = world.database(node).components.reads
            found, expected = await run_both_paths(reads.get, reads.get_later, id)
            assert found == expected, (node, id)
        for node, value in product(world.ids, [0, 1, 1.0, 2, "a", True]):
            request, work = world.request()._replace(caller=caller), prepare_query("find", {"filter": {"u": value}})
            found = await maybe_await(world.database(node).get_by_unique(request, "shop", "c", {"u": value}))
            assert (found is None) == (row_filter is not None)
            expected = await leader.run_query(request, "shop", "c", work, max_time_ms=None)
            assert found is None or [each.body for each in found] == list(expected.documents), value
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(queries, "SLICE_NS", slice_ns)
            for work in chain.from_iterable(map(queries_with_filter, filters)):
                found, expected = await run_both_paths(leader.query_fast_path, leader.run_query, work, max_time_ms=None)
                assert found == expected, work.value


async def test_reads_that_need_more_than_a_lease_skip_the_fast_path(world: InProcessCluster) -> None:
    database, work = world.database("n1"), prepare_query("count", {})
    await database.create_collection(world.request(), "shop", "view", {"view_on": "c", "pipeline": []})
    await database.create_collection(world.request(), "shop", "collated", {"collation": {"locale": "en"}})
    await database.create_database(world.request(), "wide", {"parts": 2})
    await database.create_collection(world.request(), "wide", "c", {})
    assert try_fast_path(world, work).members == {"count": COUNT}
    for name in "shop.view", "shop.collated", "shop.none", "wide.c", "none.c":
        assert try_fast_path(world, work, of=name) is None, name
    for members in {"consistency": "stale"}, {"min_index": ((1, 1),)}, {"at": ((1, 1),)}, {"shard": 1}:
        assert try_fast_path(world, work, **members) is None, members
    assert try_fast_path(world, prepare_read(("count", {}, None, b"pending"))) is None
    assert try_fast_path(world, prepare_query("aggregate", {"pipeline": [{"$unionWith": "view"}]})) is None


async def test_neither_a_follower_nor_a_leader_that_may_be_replaced_takes_the_fast_path() -> None:
    async with InProcessCluster(3) as world:
        await load_documents(world)
        leader, work = await world.wait_for_leader("shop"), prepare_query("count", {})
        others = [id for id in world.ids if id != leader]
        await world.wait_until("it has a lease", lambda: try_fast_path(world, work, on=leader))
        assert [try_fast_path(world, work, on=id) for id in others] == [None, None]
        for id in others:
            world.hub.cut(leader, id)
        replica = world.processes[leader].directory.database_replica("shop")
        await world.wait_until(
            "its lease expires", lambda: not replica.core.is_lease_valid(world.database(leader).now_ns())
        )
        assert try_fast_path(world, work, on=leader) is None


async def test_a_query_skips_the_fast_path_while_a_transaction_is_prepared(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DatabaseMachine, "has_locks", True)
    assert try_fast_path(world, prepare_query("count", {})) is None


async def test_a_leader_without_leases_never_takes_the_fast_path() -> None:
    async with InProcessCluster(3, leases=False) as world:
        await load_documents(world)
        assert try_fast_path(world, prepare_query("count", {}), on=await world.wait_for_leader("shop")) is None


async def test_only_a_few_queries_of_one_iteration_get_a_longer_first_slice(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = world.database("n1").components.queries
    # The query then takes between one and five slices.
    monkeypatch.setattr(runner, "_now_ns", count(runner._now_ns(), queries.SLICE_NS // 8).__next__)
    for _ in range(2):
        started = [try_fast_path(world, prepare_query(*ALL)) for _ in range(40)]
        assert [isawaitable(started[0]), isawaitable(started[-1])] == [False, True]
        assert [(await maybe_await(each)).members for each in started] == [{"count": COUNT}] * 40


async def test_a_long_query_continues_on_its_initial_snapshot(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "SLICE_NS", 0)
    paused = try_fast_path(world, prepare_query(*ALL))
    assert isawaitable(paused)
    await world.database("n1").create_document(world.request(), "shop", "c", "new", b'{"_id":"new","n":1}')
    assert (await paused).members == {"count": COUNT}


@pytest.mark.parametrize("turn_count", [0, 2])
async def test_a_paused_query_that_is_cancelled_closes_its_snapshot(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, turn_count: int
) -> None:
    closed: list[None] = []
    close = DatabaseReader.close
    monkeypatch.setattr(queries, "SLICE_NS", 0)
    monkeypatch.setattr(DatabaseReader, "close", lambda reader: closed.append(close(reader)))
    task = asyncio.ensure_future(try_fast_path(world, prepare_query(*ALL)))
    for _ in range(turn_count):
        await asyncio.sleep(0)
    assert not closed
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    del task
    assert len(closed) == 1
