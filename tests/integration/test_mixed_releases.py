"""A node of this release and one of the previous release forward requests to each other, with the same results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
from pymongo import DeleteOne, MongoClient, UpdateOne
from pymongo.errors import OperationFailure

from raftdoc.levels import CLUSTER_VERSIONS, SERVED_VERSION_MIN
from tests.benchmarks import shop_suite
from tests.benchmarks.compare_mongodb import is_same
from tests.integration.processes import PATIENT, Cluster, free_port
from tests.support.collector import Collector, run_collector
from tests.support.releases import release_or_skip

pytestmark = pytest.mark.processes

DATABASES: dict[str, dict[str, int]] = {"one": {}, "other": {}, "spread": {"parts": 2}}
"""Each group has one replica, so each node hosts one of the first two databases and a shard of the third."""
ORDER_COUNT = 300
QUERIES: list[dict[str, Any]] = [
    {"sort": {"total": 1, "_id": 1}},
    {"filter": {"state": {"$in": ["paid", "shipped"]}}, "sort": {"at": -1}},
    {"filter": {"$or": [{"state": "shipped"}, {"customer": {"$lt": 9}}]}, "sort": {"_id": 1}},
    {"filter": {"state": {"$ne": "paid"}}, "sort": {"at": 1}},
]


def transfer(db: Any) -> None:
    def transaction_body(session: Any) -> None:
        for id in (1, 2, 3):
            db.orders.update_one({"_id": id}, {"$inc": {"total": 1}}, session=session)
        seen = db.orders.count_documents({}, session=session)
        db.orders.insert_one({"_id": -1, "state": "new", "total": seen}, session=session)

    with db.client.start_session() as session:
        session.with_transaction(transaction_body)


WRITES: dict[str, Callable[[Any], Any]] = {
    "upserts": lambda db: (
        db.customers.bulk_write(
            [
                UpdateOne({"email": f"user{n}@example.com"}, {"$setOnInsert": {"_id": n}}, upsert=True)
                for n in range(25, 35)
            ]
            + [UpdateOne({"email": f"user{n}@example.com"}, {"$inc": {"level": 1}}) for n in range(10)]
            + [DeleteOne({"email": f"user{n}@example.com"}) for n in range(10, 20)]
        ).bulk_api_result
    ),
    "a job": lambda db: db.orders.find_one_and_update(
        {"$or": [{"state": "open"}, {"coupon": "c9"}]}, {"$set": {"taken": True}}, sort=[("at", 1)]
    ),
    "a pipeline": lambda db: db.orders.update_one({"_id": 7}, [{"$set": {"total": {"$size": "$lines"}}}]).raw_result[
        "n"
    ],
    "a transaction": transfer,
    "$out": lambda db: list(db.orders.aggregate([{"$group": {"_id": "$state", "n": {"$sum": 1}}}, {"$out": "states"}])),
    "what is left": lambda db: [list(db[name].find(sort=[("_id", 1)])) for name in ("orders", "customers", "states")],
}


def collect_results(port: int, database: str) -> dict[str, Any]:
    """Fill a database through one node, run all queries and writes through it, and return their results."""
    answers = {}
    with MongoClient("127.0.0.1", port) as client:
        db = client[database]
        for name, documents in shop_suite.collections(ORDER_COUNT).items():
            db[name].drop()
            db[name].insert_many(documents)
        for name, fields in shop_suite.INDEXES:
            db[name].create_index(fields)
        for name, ask in (shop_suite.ROWS | WRITES).items():
            try:
                answers[name] = ask(db)
            except OperationFailure as error:
                answers[name] = error
    return answers


async def page_ids_across_nodes(cluster: Cluster, database: str, query: dict[str, Any]) -> list[Any]:
    """Return the ids that a query finds, requesting each page from a different node than the previous page."""
    ids, body = [], query | {"limit": 50}
    for node in cycle(cluster.nodes):
        path = f"/v1/dbs/{database}/collections/orders/query"
        async with cluster.session.post(node.url + path, json=body) as answer:
            page = await answer.json()
        assert answer.status == 200, page
        ids += [document["_id"] for document in page["documents"]]
        if page["cursor"] is None:
            break
        body |= {"cursor": page["cursor"]}
    return ids


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    """Make the new node trace half of its requests."""
    with run_collector() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "200")
        monkeypatch.setenv("OTEL_TRACES_SAMPLER", "traceidratio")
        monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "0.5")
        yield collector


@pytest.mark.extended
async def test_old_and_new_nodes_return_the_same_results_wherever_the_data_is(
    tmp_path: Path, collector: Collector
) -> None:
    cluster = Cluster.plan(tmp_path, count=2, extra=[*PATIENT, "--replicas", "1"])
    new, old = cluster.nodes
    old.source = release_or_skip(CLUSTER_VERSIONS[SERVED_VERSION_MIN].release)
    ports = {node.id: free_port() for node in cluster.nodes}
    for node in cluster.nodes:
        node.arguments += "--mongo", f"127.0.0.1:{ports[node.id]}"
    async with cluster:
        for database, options in DATABASES.items():
            await cluster.create_database(database, **options)
        assert (await cluster.request(new, "GET", "/v1/cluster"))[1]["level"] == SERVED_VERSION_MIN
        hosted = {(await cluster.wait_for_leader(name)).id: name for name in ("one", "other")}
        assert hosted.keys() == {new.id, old.id}
        wanted = await asyncio.to_thread(collect_results, ports[old.id], hosted[old.id])
        wanted = {name: answer for name, answer in wanted.items() if not isinstance(answer, OperationFailure)}
        assert wanted.keys() >= WRITES.keys()
        for node in cluster.nodes:
            for database in DATABASES:
                answers = await asyncio.to_thread(collect_results, ports[node.id], database)
                wrong = {name: answers[name] for name in wanted if not is_same(answers[name], wanted[name])}
                assert wrong == {}, (node.id, database)
        for query in QUERIES:
            first, *others = [await page_ids_across_nodes(cluster, database, query) for database in DATABASES]
            assert others == [first, first], query
            assert len(set(first)) == len(first) > 50, query
        for query in [query["filter"] for query in QUERIES if "filter" in query]:
            ids = [await page_ids_across_nodes(cluster, database, {"filter": query}) for database in DATABASES]
            assert [sorted(each) for each in ids] == [sorted(set(ids[0]))] * 3, query
    assert "forward" in {span.name for span in collector.spans()}
