"""Queries on a sharded database (four nodes, three replicas) return the same results as on an unsharded one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.document import id_key, with_id
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    DuplicateKey,
    IndexRequired,
    InvalidCursor,
    NotFound,
)
from raftdoc.ids import Index
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from raftdoc.query.reads.requests import resume_query_after
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind, WriteStep
from tests.database.world import InProcessCluster

Body = dict[str, Any]
SHARD_COUNT = 4
COLLECTIONS: dict[str, tuple[Body, list[Body]]] = {
    "orders": ({}, [{"_id": f"o{n}", "customer": f"c{n % 9}", "qty": n % 7} for n in range(200)]),
    "customers": ({}, [{"_id": f"c{n}", "name": f"name {n}"} for n in range(9)]),
    "sizes": ({"whole": True}, [{"_id": n, "name": f"size {n}"} for n in range(7)]),
    "carts": ({"near": "-"}, [{"_id": f"{n % 5}-{n}", "n": n} for n in range(40)]),
}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        database = world.database("n1")
        for name, options in (("one", {}), ("shop", {"parts": SHARD_COUNT})):
            await database.create_database(world.request(), name, options)
            for collection, (its_options, documents) in COLLECTIONS.items():
                await database.create_collection(world.request(), name, collection, its_options)
                items = [(document["_id"], orjson.dumps(document)) for document in documents]
                await database.create_documents(world.request(), name, collection, items, atomic=False)
            await database.create_index(world.request(), name, "orders", {"name": "qty", "fields": {"qty": 1}})
        yield world


async def run_query(
    world: InProcessCluster,
    node: str,
    database: str,
    path: str,
    body: Body,
    *,
    request: Request | None = None,
    after: Any = None,
    pending: bytes | None = None,
) -> Any:
    """Run the query at `path`, such as `orders/find`, and return its result."""
    collection, _, kind = path.partition("/")
    parse, make = READ_KINDS[kind]
    asked = parse(body)._replace(pending=pending)
    if after is not None:
        asked = asked._replace(query=resume_query_after(asked.query, after))
    run = world.database(node).run_query
    return await run(
        request or world.request(),
        database,
        collection,
        PreparedRead.from_request(asked, make),
        max_time_ms=asked.max_time_ms,
    )


def result_payload(answer: Any) -> Any:
    return list(map(orjson.loads, answer.documents)) if hasattr(answer, "documents") else answer.members


READS: list[tuple[str, Body]] = [
    ("orders/find", {"filter": {"qty": 3}, "limit": 20}),
    ("orders/find", {"sort": {"qty": -1}, "skip": 30, "limit": 15, "projection": {"customer": 1}}),
    ("orders/find", {"filter": {"_id": "o17"}}),
    ("orders/count", {"filter": {"qty": {"$gt": 2}}}),
    ("orders/count", {}),
    ("orders/distinct", {"field": "customer"}),
    ("orders/get_many", {"ids": ["o3", "o4", "none", "o1"]}),
    (
        "orders/aggregate",
        {"pipeline": [{"$group": {"_id": "$customer", "n": {"$sum": "$qty"}, "ids": {"$push": "$_id"}}}]},
    ),
    (
        "orders/aggregate",
        {
            "pipeline": [
                {"$match": {"qty": 3}},
                {"$lookup": {"from": "customers", "localField": "customer", "foreignField": "_id", "as": "who"}},
                {"$lookup": {"from": "sizes", "localField": "qty", "foreignField": "_id", "as": "size"}},
                {"$unionWith": "nothing"},
            ]
        },
    ),
    ("orders/aggregate", {"pipeline": [{"$facet": {"n": [{"$count": "n"}], "some": [{"$skip": 3}, {"$limit": 2}]}}]}),
    ("sizes/find", {"sort": {"name": -1}, "limit": 3}),
    ("sizes/aggregate", {"pipeline": [{"$unionWith": "customers"}]}),
    ("carts/find", {"filter": {"_id": {"$in": ["3-8", "3-13", "1-6"]}}}),
    ("carts/find", {"filter": {"_id": "4-9"}}),
]


@pytest.mark.extended
async def test_every_node_returns_the_same_results_as_an_unsharded_database(world: InProcessCluster) -> None:
    for path, body in READS:
        expected = result_payload(await run_query(world, "n1", "one", path, body))
        assert expected
        for node in world.ids:
            assert result_payload(await run_query(world, node, "shop", path, body)) == expected, (node, path, body)


def insert_step(collection: str, id: Any, document: Body) -> tuple[str, WriteStep]:
    return collection, update_steps.insert_step(id, with_id(orjson.dumps(document), id))


@pytest.mark.extended
async def test_reads_see_pending_writes_as_in_an_unsharded_database(world: InProcessCluster) -> None:
    more, less = ({"$inc": {"qty": by}} for by in (1, -1))
    writes = [
        *[("orders", update_steps.update_step(id_key(f"o{n}"), change=n % 2)) for n in range(30)],
        *[("orders", update_steps.delete_step(id_key(f"o{n}"))) for n in range(3, 20, 7)],
        *[insert_step("orders", f"new{n}", {"customer": "new", "qty": 3}) for n in range(9)],
        insert_step("customers", "new", {"name": "who was not there"}),
        insert_step("sizes", 7, {"name": "a size more"}),
        insert_step("carts", "3-100", {"n": 100}),
        *[insert_step("fresh", n, {"n": n}) for n in range(5)],
    ]
    changes = [update_steps.encode_change(ChangeKind.UPDATE, update) for update in (more, less)]
    pending = commands.transaction([], writes, changes)
    fresh: list[tuple[str, Body]] = [("fresh/find", {}), ("fresh/find", {"filter": {"_id": 3}}), ("fresh/count", {})]
    for path, body in [*READS, *fresh]:
        expected = result_payload(await run_query(world, "n1", "one", path, body, pending=pending))
        for node in ("n1", "n4"):
            assert result_payload(await run_query(world, node, "shop", path, body, pending=pending)) == expected, (
                node,
                path,
                body,
            )
        at_once = world.request()._replace(consistency="snapshot")
        assert (
            result_payload(await run_query(world, "n2", "shop", path, body, request=at_once, pending=pending))
            == expected
        ), body
    assert result_payload(await run_query(world, "n2", "shop", "orders/count", {})) == {"count": 200}
    with pytest.raises(NotFound, match="collection"):
        await run_query(world, "n2", "shop", "fresh/find", {})


async def test_a_failing_pending_write_is_reported_by_its_overall_position(world: InProcessCluster) -> None:
    writes = [insert_step("orders", f"new{n}", {}) for n in range(20)] + [insert_step("orders", "o7", {})]
    pending = commands.transaction([], writes)
    for database in ("one", "shop"):
        with pytest.raises(DuplicateKey) as refused:
            await run_query(world, "n1", database, "orders/get_many", {"ids": ["o7"]}, pending=pending)
        assert refused.value.detail.startswith("pending write 21, document o7 of orders")
        assert refused.value.pointer == "/pending/20"


async def test_the_first_of_several_failing_pending_writes_is_reported(world: InProcessCluster) -> None:
    for first in range(6):
        writes = [insert_step("orders", f"o{n}", {}) for n in range(first, 20)]
        for node in ("n1", "n4"):
            with pytest.raises(DuplicateKey) as refused:
                await run_query(world, node, "shop", "orders/count", {}, pending=commands.transaction([], writes))
            assert refused.value.pointer == "/pending/0"


async def test_a_read_of_a_missing_collection_returns_the_index_of_every_shard(world: InProcessCluster) -> None:
    for node in ("n1", "n4"):
        request = world.request()
        with pytest.raises(NotFound, match="collection"):
            await run_query(world, node, "shop", "none/count", {}, request=request)
        assert len(request.report.indexes) == SHARD_COUNT


async def test_errors_match_those_of_an_unsharded_database(world: InProcessCluster) -> None:
    for node in ("n1", "n4"):
        with pytest.raises(NotFound, match="collection"):
            await run_query(world, node, "shop", "none/find", {})
        with pytest.raises(NotFound, match="database"):
            await run_query(world, node, "none", "orders/find", {})
        with pytest.raises(IndexRequired):
            await run_query(world, node, "shop", "orders/find", {"filter": {"customer": "c1"}, "require_index": True})


async def test_pagination_can_continue_on_any_node(world: InProcessCluster) -> None:
    body = {"filter": {"qty": {"$gte": 2}}, "sort": {"qty": 1}, "limit": 17}
    found, after = list[Any](), None
    for turn in range(100):
        page = await run_query(world, f"n{turn % 4 + 1}", "shop", "orders/find", body, after=after)
        found += result_payload(page)
        after = page.after
        if after is None:
            break
    assert found == result_payload(await run_query(world, "n1", "one", "orders/find", {**body, "limit": 1000}))


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("body", [{"limit": 5}, {"limit": 5, "sort": {"n": 1}}])
async def test_pagination_does_not_continue_in_a_recreated_collection(world: InProcessCluster, body: Body) -> None:
    """Otherwise the start of one collection and the end of another would look like one complete listing."""
    database = world.database("n1")
    items = [(document["_id"], orjson.dumps(document)) for document in COLLECTIONS["carts"][1]]
    for name in ("one", "shop"):
        page = await run_query(world, "n1", name, "carts/find", body)
        assert len(result_payload(await run_query(world, "n4", name, "carts/find", body, after=page.after))) == 5
        await database.drop_collection(world.request(), name, "carts")
        await database.create_documents(world.request(), name, "carts", items, atomic=False)
        with pytest.raises(InvalidCursor, match="was deleted since the last page"):
            await run_query(world, "n4", name, "carts/find", body, after=page.after)


async def test_pagination_continues_in_a_collection_that_only_pending_writes_create(world: InProcessCluster) -> None:
    pending = commands.transaction([], [insert_step("later", f"a{n}", {}) for n in range(20)])
    for name in ("one", "shop"):
        page = await run_query(world, "n1", name, "later/find", {"limit": 12}, pending=pending)
        await world.database("n1").create_collection(world.request(), name, "between", {})
        rest = await run_query(world, "n1", name, "later/find", {"limit": 12}, pending=pending, after=page.after)
        assert (len(result_payload(rest)), rest.after) == (8, None)


async def test_a_response_includes_the_log_index_of_each_shard(world: InProcessCluster) -> None:
    request = world.request()
    await run_query(world, "n1", "shop", "orders/count", {"filter": {"qty": 1}}, request=request)
    assert (request.report.group, len(request.report.indexes)) == (None, SHARD_COUNT)
    again = world.request()._replace(min_index=request.report.indexes, consistency="stale")
    assert result_payload(
        await run_query(world, "n2", "shop", "orders/count", {"filter": {"qty": 1}}, request=again)
    ) == {"count": 29}
    assert again.report.staleness_ms is not None


async def test_a_sharded_query_fails_at_its_deadline(world: InProcessCluster) -> None:
    with pytest.raises(DeadlineExceeded):
        await run_query(
            world, "n1", "shop", "orders/count", {"filter": {"customer": "c1"}}, request=world.request(timeout_ms=0)
        )


async def test_a_query_continues_when_a_node_dies(world: InProcessCluster) -> None:
    leaders = {world.router("n1").leader_and_applied_index(place)[0] for place in (await shard_groups(world))}
    await world.kill(max(leader for leader in leaders if leader not in (None, "n1")))
    for node in world.processes:
        counted = await run_query(
            world, node, "shop", "orders/count", {"filter": {"qty": {"$gt": 2}}}, request=world.request(timeout_ms=9000)
        )
        assert result_payload(counted) == {"count": 113}


async def shard_groups(world: InProcessCluster) -> list[Any]:
    return [shard.group for shard in (await world.database("n1").database_info(world.request(), "shop")).parts]


@pytest.mark.extended
async def test_a_pipeline_resumes_after_fetching_each_joined_collection(world: InProcessCluster) -> None:
    by_customer = {"$group": {"_id": "$customer", "n": {"$sum": 1}, "qty": {"$max": "$qty"}}}
    who = {"$lookup": {"from": "customers", "localField": "_id", "foreignField": "_id", "as": "who"}}
    size = {"$lookup": {"from": "sizes", "localField": "qty", "foreignField": "_id", "as": "size"}}
    rest = [{"$unwind": "$who"}, {"$unionWith": {"coll": "carts", "pipeline": [{"$match": {"n": 3}}]}}]
    body = {"pipeline": [{"$match": {"qty": {"$lt": 5}}}, by_customer, who, size, *rest]}
    found = result_payload(await run_query(world, "n3", "shop", "orders/aggregate", body))
    assert found == result_payload(await run_query(world, "n1", "one", "orders/aggregate", body))
    assert len(found) == 10


async def test_a_query_times_out_if_a_shard_does_not_have_its_collection_yet(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens, for example, in a stale read on a partitioned node."""

    async def ask_each(*_: Any) -> None:
        raise NotFound("collection", "orders")

    async def is_missing(*_: Any) -> bool:
        # Querying the other shards could exceed the deadline first, which would give a different error message.
        return False

    monkeypatch.setattr(ShardedQueries, "_dispatch_shares", ask_each)
    monkeypatch.setattr(ShardedQueries, "_is_missing_everywhere", is_missing)
    with pytest.raises(DeadlineExceeded, match="orders"):
        await run_query(world, "n1", "shop", "orders/count", {}, request=world.request(timeout_ms=300))


async def test_a_stale_read_does_not_wait_for_shards_that_it_does_not_query(world: InProcessCluster) -> None:
    """Those shards may have lost their leaders, so their replicas on this node may never reach those indexes."""
    seen, body = world.request(), {"filter": {"_id": "o17"}}
    found = await run_query(world, "n1", "shop", "orders/find", body, request=seen)
    ((group, index),) = seen.report.indexes
    record = world.processes[world.ids[0]].directory.database_record("shop")
    assert record is not None
    token = tuple([(each, index if each == group else Index(1 << 40)) for each in record.parts])
    again = world.request()._replace(min_index=token, consistency="stale")
    assert result_payload(await run_query(world, "n1", "shop", "orders/find", body, request=again)) == result_payload(
        found
    )


async def test_a_node_works_on_one_shard_of_a_query_at_a_time(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a query would get one time slice per shard, and other requests would wait for all of them."""
    items = [(n, orjson.dumps({"_id": n, "text": "x" * LARGE_DOCUMENT_BYTES})) for n in range(4 * SHARD_COUNT)]
    await world.database("n1").create_documents(world.request(), "shop", "large", items, atomic=False)
    finish = QueryRunner.run_steps
    working: list[QueryRunner] = []
    at_once: list[int] = []

    async def finish_and_count(of_node: QueryRunner, *arguments: Any) -> Any:
        working.append(of_node)
        at_once.append(working.count(of_node))
        try:
            return await finish(of_node, *arguments)
        finally:
            working.remove(of_node)

    monkeypatch.setattr(QueryRunner, "run_steps", finish_and_count)
    for node in world.processes:
        assert len(result_payload(await run_query(world, node, "shop", "large/find", {}))) == len(items)
    assert max(at_once) == 1


async def test_a_cancelled_writing_pipeline_stops_after_the_shards_respond(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task of a `$merge` or `$out` is never cancelled, so its pipeline has to check for cancellation itself."""

    def wrap_with_cancel(method: Any) -> Any:
        async def call_then_cancel(self: ShardedQueries, request: Request, *arguments: Any) -> Any:
            result = await method(self, request, *arguments)
            request.cancellation.cancel()
            return result

        return call_then_cancel

    monkeypatch.setattr("raftdoc.database.shards.queries.CHUNK_ON_LOOP_BYTES_MAX", 0)
    for name, stage in (
        ("_query_shards", {"$sort": {"customer": 1}}),
        ("_supply_join_documents", {"$unionWith": "customers"}),
    ):
        request = world.request()._replace(cancellation=Cancellation())
        with monkeypatch.context() as patch:
            patch.setattr(ShardedQueries, name, wrap_with_cancel(getattr(ShardedQueries, name)))
            with pytest.raises(Cancelled):
                await run_query(world, "n1", "shop", "orders/aggregate", {"pipeline": [stage]}, request=request)
