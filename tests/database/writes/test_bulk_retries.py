"""The retry of a long bulk spends its time on the remaining lines."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.errors import DeadlineExceeded
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.idempotency.records import IdempotencyRecords
from tests.database.world import InProcessCluster

COUNT = 24


@pytest_asyncio.fixture(params=[1, 3])
async def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr("raftdoc.database.writes.bulk.CHUNK_DOCUMENTS", 2)
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": request.param})
        yield world


async def insert(world: InProcessCluster, request: Request, mode: BulkMode = BulkMode.ORDERED) -> BulkResult:
    items = [BulkItem(id, update_steps.insert_step(id, b'{"_id":%d}' % id), None, 10) for id in range(COUNT)]
    return await world.database("n1").write_bulk(request, "shop", "orders", items, mode=mode, bytes_max=MIB)


async def test_each_retry_of_an_ordered_bulk_makes_progress(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode, keys = commands.envelope.encode, set[str]()

    def time_out_after_five(op: Any, key: Any, *fields: Any, **terms: Any) -> bytes:
        if key is not None and key.key.startswith("k"):
            keys.add(key.key)
            if len(keys) > 5:
                raise DeadlineExceeded("the time is over")
        return encode(op, key, *fields, **terms)

    for module in (commands.documents, commands.transactions, commands.shards):
        monkeypatch.setattr(module, "encode", time_out_after_five)
    counts = []
    for _ in range(3):
        keys.clear()
        done = await insert(world, world.request(key="k"))
        counts.append(sum(result.code == "ok" for result in done.results))
    assert (counts, done.replayed) == ([10, 18, COUNT], False)


@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED])
async def test_a_retry_has_the_same_results_and_no_older_token(world: InProcessCluster, mode: BulkMode) -> None:
    first, retry = world.request(key="k"), world.request(key="k")
    done = await insert(world, first, mode=mode)
    assert await insert(world, retry, mode=mode) == done._replace(replayed=True)
    assert retry.report.indexes
    assert all(index >= dict(first.report.indexes)[group] for group, index in retry.report.indexes)


async def test_a_lagging_node_does_not_replay_the_results_of_an_older_request(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, get = await insert(world, world.request(key="k")), IdempotencyRecords.get

    def get_older_record(requests: IdempotencyRecords, key: str) -> Any:
        record = get(requests, key)
        if record is None:
            return None
        results = update_steps.encode_results(done.results[:2])
        return record._replace(outcome=record.outcome._replace(time_ms=1, data={"results": results}))

    monkeypatch.setattr(IdempotencyRecords, "get", get_older_record)
    assert (await insert(world, world.request(key="k"))).results == done.results
