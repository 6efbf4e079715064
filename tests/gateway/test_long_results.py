"""Large results are computed once and read in pages, over HTTP, by the Python client and by a driver."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import accumulate
from random import Random
from typing import Any

import aiohttp
import orjson
import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc import AsyncClient
from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.database.reads.results import IDLE_S_MAX
from raftdoc.errors import AccessDenied
from raftdoc.gateway.reads import cursors
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.query.reads.answers import make_aggregate_work
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.support.long import long_case

Body = dict[str, Any]
COUNT = 300
DOCUMENTS: list[Body] = [{"_id": n, "k": n * 7 % 40, "text": "x" * 600} for n in range(COUNT)]
SORTED = sorted(DOCUMENTS, key=lambda document: -document["k"])
BY_K: Body = {"sort": {"k": -1}}
PIPELINE: list[Body] = [{"$sort": {"k": -1}}]
with_and_without_parts = pytest.mark.parametrize("shop", [{}, {"parts": 3}], ids=["whole", "parts"], indirect=True)


@dataclass
class ShopCluster:
    world: InProcessCluster
    urls: dict[str, str]
    session: aiohttp.ClientSession
    orders: Any
    """The `orders` collection, through a driver connected to n4."""

    async def post_raw(self, node: str, name: str, body: Body, **headers: str) -> bytes:
        url = f"{self.urls[node]}/v1/dbs/shop/collections/orders/{name}"
        async with self.session.post(url, json=body, headers=headers) as response:
            return await response.read()

    async def post(self, node: str, name: str, body: Body, **headers: str) -> Any:
        return orjson.loads(await self.post_raw(node, name, body, **headers))

    def host_node_id(self) -> NodeId:
        return next(id for id, process in self.world.processes.items() if process.directory.database_replica("shop"))

    def nodes_with_cached_results(self) -> list[NodeId]:
        return [id for id, process in self.world.processes.items() if len(process.database.results)]

    async def wait_for_no_spill_files(self) -> None:
        members = self.world.members.values()
        await self.world.wait_until("no file is left", lambda: not any(member.spill.byte_count for member in members))


@pytest_asyncio.fixture
async def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ShopCluster]:
    """Four nodes, with three replicas of each group. One response holds less than a tenth of the documents."""
    for module in ("query.reads.answers", "database.store"):
        monkeypatch.setattr(f"raftdoc.{module}.LIST_BYTES_MAX", 15_000)
    for module in ("gateway.commands.reads", "gateway.commands.batches"):
        monkeypatch.setattr(f"raftdoc.{module}.FIRST_PAGE_SIZE", Paging(25, 15_000))
    monkeypatch.setattr("raftdoc.api.routes.queries.STREAMING_PAGE_SIZE", Paging(25, 15_000))
    monkeypatch.setattr("raftdoc.database.reads.results.STREAMING_PAGE_SIZE", Paging(25, 15_000))
    async with InProcessCluster(4) as world, AsyncExitStack() as stack:
        database, urls = world.database("n1"), {}
        await database.create_database(world.request(), "shop", getattr(request, "param", {}))
        items = [(document["_id"], orjson.dumps(document)) for document in DOCUMENTS]
        await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
        for id, member in world.members.items():
            member.spill.threshold_bytes = 20_000
            server = HttpServer(world.database(id), HttpSettings(), Registry(), member.fatal.append)
            await server.start("127.0.0.1", 0)
            stack.push_async_callback(server.close, drain_s=5)
            urls[str(id)] = f"http://127.0.0.1:{server.port}"
        fatal = world.members[NodeId("n4")].fatal
        gateway = GatewayServer(world.database("n4"), GatewaySettings(), Registry(), Random(1), fatal.append)
        await gateway.start("127.0.0.1", 0)
        stack.push_async_callback(gateway.close, drain_s=5)
        driver: Any = await stack.enter_async_context(AsyncMongoClient("127.0.0.1", gateway.port))
        yield ShopCluster(world, urls, await stack.enter_async_context(aiohttp.ClientSession()), driver.shop.orders)


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_result_is_computed_once_and_any_node_can_serve_or_repeat_its_pages(shop: ShopCluster) -> None:
    for name, body, passes in (("query", BY_K | {"skip": 50}, 2), ("aggregate", {"pipeline": PIPELINE}, 1)):
        pages = [await shop.post("n4", name, body | {"limit": 20})]
        while pages[-1]["cursor"] is not None:
            asked = body | {"limit": 20, "cursor": pages[-1]["cursor"]}
            pages.append(await shop.post(f"n{len(pages) % 4 + 1}", name, asked))
        again = await shop.post("n1", name, asked)
        assert (again["documents"], again["cursor"]) == (pages[-1]["documents"], None)
        assert [each for page in pages for each in page["documents"]] == SORTED[body.get("skip", 0) :]
        assert sum(page["stats"]["docs_examined"] for page in pages) == passes * COUNT


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_pipeline_without_a_limit_returns_its_whole_result(shop: ShopCluster) -> None:
    whole = await shop.post("n4", "aggregate", {"pipeline": PIPELINE})
    assert (whole["documents"], whole["cursor"]) == (SORTED, None)
    lines = await shop.post_raw(
        "n4", "aggregate", {"pipeline": [{"$unionWith": "orders"}]}, Accept="application/x-ndjson"
    )
    *documents, end = map(orjson.loads, lines.splitlines())
    assert (documents, end["$end"]["count"]) == (DOCUMENTS * 2, 2 * COUNT)
    assert (await shop.post("n4", "explain", {"pipeline": PIPELINE}))["returned"] == COUNT
    await shop.wait_for_no_spill_files()


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_driver_handles_large_results_and_spill_files_are_removed_with_their_cursors(shop: ShopCluster) -> None:
    orders = shop.orders
    assert await orders.find().sort("k", -1).skip(5).limit(200).batch_size(30).to_list() == SORTED[5:205]
    assert (await orders.find().sort("k", -1).explain())["executionStats"]["totalDocsExamined"] == COUNT
    groups = [{"$group": {"_id": "$_id", "d": {"$first": "$$ROOT"}}}, {"$replaceWith": "$d"}, *PIPELINE]
    assert await (await orders.aggregate(groups, batchSize=7)).to_list() == SORTED
    for stage, name in (({"$out": "copy"}, "copy"), ({"$merge": "merged"}, "merged"), ({"$out": "orders"}, "orders")):
        await orders.aggregate([*PIPELINE, stage])
        # Only a collection that a sorted `$out` creates keeps the order.
        assert await orders.database[name].find().to_list() == (SORTED if name == "copy" else DOCUMENTS)
    for cursor in (orders.find().sort("k", -1).batch_size(2), await orders.aggregate(PIPELINE, batchSize=2)):
        assert await cursor.next() == SORTED[0]
        assert shop.nodes_with_cached_results()
        await cursor.close()
    await shop.wait_for_no_spill_files()


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("sort", ["_id", "k"])
async def test_prefetched_batch_is_sent_only_if_it_is_still_valid(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch, sort: str
) -> None:
    monkeypatch.setattr("raftdoc.gateway.commands.batches.PREFETCH_BYTES_RANGE", range(1 << 30))
    ordered = sorted(DOCUMENTS, key=lambda document: document[sort])
    assert await shop.orders.find().sort(sort).batch_size(40).to_list() == ordered
    cursor = shop.orders.find().sort(sort).batch_size(40)
    assert await cursor.to_list(120) == ordered[:120]
    await shop.orders.delete_one({"_id": ordered[120]["_id"]})
    # A result that had to be sorted is a snapshot as of its first batch.
    assert await cursor.to_list() == ordered[120 if sort == "k" else 121 :]
    await shop.wait_for_no_spill_files()


async def test_python_client_sorts_a_find_once_and_reads_a_pipeline_in_pages(shop: ShopCluster) -> None:
    async with AsyncClient([shop.urls["n4"]]) as client:
        orders = client["shop"]["orders"]
        cursor = orders.find(sort={"k": -1})
        assert [document async for document in cursor] == SORTED
        assert sum(page["docs_examined"] for page in cursor.stats) == COUNT
        assert await orders.aggregate(PIPELINE) == SORTED
        pages = [page async for page in orders.aggregate_pages(PIPELINE)]
        assert len(pages) > 1
        assert [document for page in pages for document in page] == SORTED


async def test_after_losing_the_result_node_a_find_resumes_by_key_and_a_pipeline_fails(shop: ShopCluster) -> None:
    find, pipeline = BY_K | {"limit": 10}, {"pipeline": PIPELINE, "limit": 10}
    node = shop.host_node_id()
    found = await shop.post(node, "query", find, Prefer="read-ahead=all")
    made = await shop.post(node, "aggregate", pipeline)
    assert shop.nodes_with_cached_results() == [node]
    other = next(id for id in shop.world.ids if id != node)
    await shop.world.kill(node)
    assert (await shop.post(other, "query", find | {"cursor": found["cursor"]}))["documents"] == SORTED[10:20]
    for cause in ("is lost", "has restarted"):
        refusal = await shop.post(other, "aggregate", pipeline | {"cursor": made["cursor"]})
        assert refusal["code"] == "invalid_cursor"
        assert cause in refusal["detail"]
        if node not in shop.world.processes:
            await shop.world.start(node)
            await shop.world.wait_until("it is back", lambda: shop.world.node(other).is_peer_responsive(node))


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_query_over_the_spill_quota_is_rejected_and_leaves_no_files(shop: ShopCluster) -> None:
    for member in shop.world.members.values():
        member.spill.bytes_max = 50_000
    with pytest.raises(OperationFailure, match="spill_bytes_max of 50000") as refused:
        await shop.orders.aggregate(PIPELINE)
    assert refused.value.code == 292
    await shop.wait_for_no_spill_files()


async def test_cached_result_requires_the_original_rights_and_expires(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request_as(name: str) -> Any:
        return shop.world.request()._replace(
            caller=Caller(Identity(name, "password"), Rights(name, (Grant("shop", "*", {Verb.READ: None}),)), 1)
        )

    database, paging = shop.world.database(shop.host_node_id()), Paging(10, 10_000)
    asked = PreparedRead.from_request(parse_aggregate({"pipeline": []}), make_aggregate_work).with_paging(paging)
    first = await database.run_query(request_as("ann"), "shop", "orders", asked, max_time_ms=None)
    with pytest.raises(AccessDenied):
        await database.results.read_page(request_as("bob"), first.rest, paging)
    assert len((await database.results.read_page(request_as("ann"), first.rest, paging)).documents) == 10
    later_ns = database.now_ns() + IDLE_S_MAX * NS_PER_S
    monkeypatch.setattr(database.results, "_now_ns", lambda: later_ns)
    database.results._evict_expired()
    await shop.wait_for_no_spill_files()


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_page_does_not_fail_because_of_errors_in_unrequested_later_pages(shop: ShopCluster) -> None:
    fails_last = {"text": 1, "q": {"$divide": [0, "$k"]}}
    for body, bytes_max in ((BY_K | {"projection": fails_last}, 1 << 30), (BY_K, 0)):
        for member in shop.world.members.values():
            member.spill.bytes_max, member.spill.threshold_bytes = bytes_max, 1 << 30
        first = await shop.post("n4", "query", body | {"limit": 5})
        second = await shop.post("n4", "query", body | {"limit": 5, "cursor": first["cursor"]})
        assert [each["_id"] for each in second["documents"]] == [each["_id"] for each in SORTED[5:10]]
    assert (await shop.post("n4", "query", BY_K | {"limit": 5}, Prefer="read-ahead=all"))["code"] == "query_over_budget"


async def test_find_resumes_by_key_when_the_result_cache_is_full(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.reads.results.RESULTS_MAX", 0)
    assert await shop.orders.find().sort("k", -1).to_list() == SORTED
    await shop.wait_for_no_spill_files()


async def test_pipeline_result_is_retained_while_a_driver_keeps_fetching_batches(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cursor, databases = await shop.orders.aggregate(PIPELINE, batchSize=2), [*map(shop.world.database, shop.world.ids)]
    found, now_ns = await cursor.to_list(2), databases[0].now_ns
    for wait_s in accumulate([20, cursors.IDLE_S_MAX - 1] * 2):
        for database in databases:
            for owner, name in ((database, "now_ns"), (database.results, "_now_ns")):
                monkeypatch.setattr(owner, name, lambda wait_s=wait_s: now_ns() + wait_s * NS_PER_S)
            database.results._evict_expired()
        found += await cursor.to_list(2)
    assert found + await cursor.to_list() == SORTED


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("stage", ["$out", "$merge"])
async def test_writing_pipeline_is_rerun_if_its_cached_result_is_lost(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    results = shop.world.database("n4").results
    page, offsets = results.read_page, []

    async def page_after_a_restart(request: Any, bookmark: Any, paging: Paging) -> Any:
        offsets.append(bookmark.offset)
        if len(offsets) == 3:
            shop.world.database(bookmark.node).results.close(bookmark)
        return await page(request, bookmark, paging)

    monkeypatch.setattr(results, "read_page", page_after_a_restart)
    await shop.orders.aggregate([*PIPELINE, {"$unset": "_id"}, {stage: "copy"}])
    assert offsets.count(0) == 2
    assert await shop.orders.database.copy.count_documents({}) == COUNT
    await shop.wait_for_no_spill_files()


@pytest.mark.usual_cases(1)
@with_and_without_parts
async def test_page_of_a_cached_result_reports_the_index_it_was_computed_at(shop: ShopCluster) -> None:
    url, body = f"{shop.urls['n4']}/v1/dbs/shop/collections/orders/aggregate", {"pipeline": PIPELINE, "limit": 5}
    async with shop.session.post(url, json=body) as first:
        cursor = (await first.json())["cursor"]
    await shop.orders.drop()
    async with shop.session.post(url, json=body | {"cursor": cursor}) as second:
        assert (await second.json())["documents"] == SORTED[5:10]
    assert second.headers["Raftdoc-Index"] == first.headers["Raftdoc-Index"]


OPEN_VIEW: Body = {
    "view_on": "orders",
    "pipeline": [{"$match": {"closed": None}}, {"$project": {"n": "$_id", "_id": 0}}],
}


async def read_view_page(shop: ShopCluster, cursor: str | None, **headers: str) -> Any:
    url = f"{shop.urls['n4']}/v1/dbs/shop/collections/open/query"
    async with shop.session.post(url, json={"limit": 40, "cursor": cursor}, headers=headers) as response:
        return await response.json(content_type=None)


@with_and_without_parts
async def test_find_on_a_view_returns_each_document_once_while_the_view_shrinks(shop: ShopCluster) -> None:
    async with AsyncClient([shop.urls["n4"]]) as client:
        view = await client["shop"].create_collection("open", OPEN_VIEW)
        assert await view.find_one() == {"n": 0}
        await shop.world.wait_until("nothing is retained", lambda: not shop.nodes_with_cached_results())
    page, seen = {"cursor": None}, list[int]()
    while not seen or page["cursor"]:
        page = await read_view_page(shop, page["cursor"])
        seen += [document["n"] for document in page["documents"] or ()]
        await shop.orders.update_many({"_id": {"$in": seen}}, {"$set": {"closed": True}})
    assert sorted(seen) == [*range(COUNT)]


@pytest.mark.parametrize("announced", [40, 79, long_case(100), COUNT - 1])
async def test_find_on_a_view_continues_past_its_retained_result_unless_documents_shifted(
    shop: ShopCluster, announced: int
) -> None:
    await shop.orders.database.command("create", "open", viewOn="orders", pipeline=OPEN_VIEW["pipeline"])
    pages = [await read_view_page(shop, None, Prefer=f"read-ahead={announced}")]
    while pages[-1]["cursor"]:
        pages.append(await read_view_page(shop, pages[-1]["cursor"], Prefer=f"read-ahead={announced}"))
    assert [document["n"] for page in pages for document in page["documents"]] == [*range(COUNT)]
    first = await read_view_page(shop, None, Prefer="read-ahead=40")
    await shop.orders.delete_one({"_id": 0})
    assert (await read_view_page(shop, first["cursor"]))["code"] == "invalid_cursor"


async def test_find_on_a_view_continues_if_each_document_fills_a_page(shop: ShopCluster) -> None:
    pipeline = [{"$limit": 4}, {"$project": {"n": "$_id", "text": {"$literal": "x" * 16_000}}}]
    await shop.orders.database.command("create", "open", viewOn="orders", pipeline=pipeline)
    pages = [await read_view_page(shop, None)]
    while pages[-1]["cursor"]:
        for process in shop.world.processes.values():
            process.database.results.stop()
        pages.append(await read_view_page(shop, pages[-1]["cursor"]))
    assert [[document["n"] for document in page["documents"]] for page in pages] == [[0], [1], [2], [3]]


@pytest.mark.extended
async def test_first_page_of_a_view_is_returned_if_later_documents_exceed_its_deadline(shop: ShopCluster) -> None:
    steps = {"$range": [0, {"$cond": [{"$lt": ["$_id", 10]}, 1, 100_000]}]}
    pipeline = [{"$project": {"n": {"$reduce": {"input": steps, "initialValue": 0, "in": {"$add": ["$$value", 1]}}}}}]
    await shop.orders.database.command("create", "open", viewOn="orders", pipeline=pipeline)
    url = f"{shop.urls['n4']}/v1/dbs/shop/collections/open/query"
    async with shop.session.post(url, json={"limit": 2, "max_time_ms": 1000}) as response:
        assert (await response.json(content_type=None)).get("documents") == [{"_id": 0, "n": 1}, {"_id": 1, "n": 1}]
