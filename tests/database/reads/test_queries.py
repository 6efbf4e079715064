"""Queries on in-process nodes: each reads one snapshot after one read barrier, and yields between time slices."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from itertools import pairwise
from typing import Any

import msgpack
import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.queries import free_incrementally
from raftdoc.errors import DeadlineExceeded, IndexRequired, InvalidQuery, NotFound, QueryOverBudget
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import (
    ReadSteps,
    ReadWork,
    make_aggregate_work,
    make_count_work,
    make_distinct_work,
    make_explain_work,
    make_find_work,
    make_get_many_work,
)
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.query.reads.requests import (
    parse_aggregate,
    parse_count,
    parse_distinct,
    parse_explain,
    parse_find,
    parse_get_many,
    resume_query_after,
)
from tests.database.world import InProcessCluster

COUNT = 500


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        items = [(n, orjson.dumps({"_id": n, "qty": n % 10, "text": "x" * 50})) for n in range(COUNT)]
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        yield world


async def run_query(
    world: InProcessCluster, work: ReadWork[Any], on: str = "n1", max_time_ms: int | None = None
) -> Any:
    return await world.database(on).run_query(world.request(), "shop", "c", work, max_time_ms=max_time_ms)


async def test_query_on_a_follower_includes_the_last_acknowledged_write(world: InProcessCluster) -> None:
    leader = await world.wait_for_leader("shop")
    (follower, *_) = [id for id in world.ids if id != leader]
    for n in range(20):
        await world.database("n1").create_document(world.request(), "shop", "c", f"new{n}", b'{"_id":"new%d"}' % n)
        answer = await run_query(world, make_count_work(parse_count({"filter": {"_id": f"new{n}"}}).query), on=follower)
        assert answer.members == {"count": 1}


async def test_find_returns_the_matching_documents_and_stats(world: InProcessCluster) -> None:
    query = parse_find({"filter": {"qty": 3}, "sort": {"_id": -1}, "projection": {"qty": 1}, "limit": 3}).query
    answer = await run_query(world, make_find_work(query))
    assert [orjson.loads(body) for body in answer.documents] == [{"_id": n, "qty": 3} for n in (493, 483, 473)]
    assert answer.stats.documents_examined == 37
    assert answer.after is not None


async def test_missing_collection_is_not_found(world: InProcessCluster) -> None:
    with pytest.raises(NotFound, match="collection"):
        await world.database("n1").run_query(
            world.request(), "shop", "none", make_find_work(parse_find({}).query), max_time_ms=None
        )


async def test_pipeline_reads_other_collections_of_the_same_database(world: InProcessCluster) -> None:
    await world.database("n1").create_document(world.request(), "shop", "d", "x", b'{"_id":"x","n":3}')
    pipeline = [{"$match": {"_id": 3}}, {"$lookup": {"from": "d", "localField": "qty", "foreignField": "n", "as": "d"}}]
    answer = await run_query(world, make_aggregate_work(parse_aggregate({"pipeline": pipeline}).query))
    (found,) = [orjson.loads(body) for body in answer.documents]
    assert found["d"] == [{"_id": "x", "n": 3}]


@pytest.mark.real_time
async def test_buffers_of_a_long_pipeline_are_freed_in_a_thread_on_success_and_failure(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A fast machine would otherwise finish these pipelines in their first slice, and free the buffers inline.
    monkeypatch.setattr("raftdoc.database.reads.queries.SLICE_NS", 0)
    freed: list[tuple[int, bool]] = []

    def record_release(held: list[Any]) -> None:
        freed.append((len(held), threading.current_thread() is threading.main_thread()))

    monkeypatch.setattr("raftdoc.database.reads.queries.free_incrementally", record_release)
    group = {"$group": {"_id": None, "all": {"$push": "$$ROOT"}}}
    await run_query(world, make_aggregate_work(parse_aggregate({"pipeline": [group]}).query))
    fault = {"$project": {"all": {"$add": ["$all", 1]}}}
    with pytest.raises(InvalidQuery):
        await run_query(world, make_aggregate_work(parse_aggregate({"pipeline": [group, fault]}).query))
    await world.wait_until("both are freed", lambda: freed == [(COUNT + 1, False)] * 2)


def test_buffered_objects_are_freed_in_insertion_order() -> None:
    freed: list[int] = []

    class TrackedObject:
        def __init__(self, number: int) -> None:
            self.number = number

        def __del__(self) -> None:
            freed.append(self.number)

    free_incrementally([TrackedObject(number) for number in range(5)])
    assert freed == [0, 1, 2, 3, 4]


async def test_exceeding_max_docs_examined_aborts_a_query(world: InProcessCluster) -> None:
    with pytest.raises(QueryOverBudget):
        await run_query(world, make_find_work(parse_find({"filter": {"qty": 77}, "max_docs_examined": 100}).query))


async def test_query_that_requires_an_index_is_rejected_without_one(world: InProcessCluster) -> None:
    with pytest.raises(IndexRequired):
        await run_query(world, make_find_work(parse_find({"filter": {"qty": 7}, "require_index": True}).query))
    await run_query(world, make_find_work(parse_find({"filter": {"_id": {"$gt": 7}}, "require_index": True}).query))


ASKED: list[tuple[Any, Any, dict[str, Any]]] = [
    (
        parse_find,
        make_find_work,
        {"filter": {"qty": {"$gte": 2.0}}, "sort": {"qty": -1, "_id": 1}, "limit": 7, "skip": 3},
    ),
    (parse_count, make_count_work, {"filter": {"qty": 3}}),
    (parse_distinct, make_distinct_work, {"field": "qty"}),
    (
        parse_aggregate,
        make_aggregate_work,
        {"pipeline": [{"$group": {"_id": "$qty", "n": {"$sum": 1}}}, {"$sort": {"n": 1}}]},
    ),
    (parse_explain, make_explain_work, {"filter": {"_id": {"$lt": 5}}}),
    (parse_explain, make_explain_work, {"pipeline": [{"$match": {"_id": {"$lt": 5}}}]}),
    (parse_get_many, make_get_many_work, {"ids": [5, "none", 3], "projection": {"qty": 1}}),
]


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize(("parse", "make", "body"), ASKED)
async def test_a_read_gives_the_same_result_after_serialization(
    world: InProcessCluster, parse: Any, make: Any, body: dict[str, Any]
) -> None:
    asked = PreparedRead.from_request(parse(body), make)
    value = msgpack.unpackb(msgpack.packb(asked.value))
    again = prepare_read(value)
    assert await run_query(world, again) == await run_query(world, asked)


async def test_a_later_page_gives_the_same_result_after_serialization(world: InProcessCluster) -> None:
    request = parse_find({"sort": {"qty": 1}, "limit": 50})
    first = await run_query(world, PreparedRead.from_request(request, make_find_work))
    later = request._replace(query=resume_query_after(request.query, first.after, limit=4))
    asked = PreparedRead.from_request(later, make_find_work)
    answer = await run_query(world, prepare_read(msgpack.unpackb(msgpack.packb(asked.value))))
    assert [orjson.loads(body)["_id"] for body in answer.documents] == [1, 11, 21, 31]
    assert answer == await run_query(world, asked)


def make_endless_work(trace: list[str], name: str, steps_max: int = 1 << 60) -> ReadWork[str]:
    """Return work that runs until it is stopped, and records its turns and its end in `trace`."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[str]:
        try:
            for _ in range(steps_max):
                if trace[-1:] != [name]:
                    trace.append(name)
                yield None
            yield name
        finally:
            trace.append(f"{name} ended")

    return work


async def test_deadline_ends_a_query(world: InProcessCluster) -> None:
    trace: list[str] = []
    with pytest.raises(DeadlineExceeded):
        await run_query(world, make_endless_work(trace, "a"), max_time_ms=20)


@pytest.mark.real_time
async def test_long_queries_take_turns_and_do_not_block_short_ones(world: InProcessCluster) -> None:
    trace: list[str] = []
    scans = [asyncio.ensure_future(run_query(world, make_endless_work(trace, name))) for name in "abc"]
    await world.wait_until("each had several turns", lambda: all(trace.count(name) >= 3 for name in "abc"))
    document = await asyncio.ensure_future(run_query(world, make_find_work(parse_find({"filter": {"_id": 7}}).query)))
    assert len(document.documents) == 1
    for scan in scans:
        scan.cancel()
    await asyncio.gather(*scans, return_exceptions=True)
    turns = [name for name in trace if name in "abc"][3:-3]
    assert all(first != second for first, second in pairwise(turns))


async def test_cancelled_query_does_no_more_work(world: InProcessCluster) -> None:
    trace: list[str] = []
    scan = asyncio.ensure_future(run_query(world, make_endless_work(trace, "a")))
    await world.wait_until("it runs", lambda: trace)
    scan.cancel()
    with pytest.raises(asyncio.CancelledError):
        await scan
    assert trace[-1] == "a ended"
