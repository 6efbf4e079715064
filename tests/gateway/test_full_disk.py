"""A driver can delete and drop on a full disk."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from pymongo import DeleteMany, DeleteOne
from pymongo.errors import OperationFailure

from raftdoc.node import ticker
from tests.database.full_disks import set_free_space, world_with_reserve
from tests.database.world import InProcessCluster

pytestmark = pytest.mark.extended


@pytest_asyncio.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    # A node learns of a full disk from the next load report.
    monkeypatch.setattr(ticker, "LOAD_REPORT_INTERVAL_NS", ticker.LOAD_REPORT_INTERVAL_NS // 20)
    async with world_with_reserve(1) as world:
        yield world


@pytest.mark.parametrize("parts", [1, 3])
async def test_full_disk_allows_deletes_and_drops_but_rejects_inserts(
    world: InProcessCluster, client: Any, orders: Any, parts: int
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    await orders.insert_many([{"_id": number, "n": number} for number in range(30)])
    await orders.create_index("n", unique=True)
    await set_free_space(world, world.ids)
    with pytest.raises(OperationFailure) as caught:
        await orders.insert_one({})
    assert caught.value.code == 14031

    await orders.delete_one({"_id": 0})
    await orders.delete_one({"n": 1})
    assert (await orders.find_one_and_delete({}, sort=[("n", 1)]))["n"] == 2
    await orders.delete_many({"n": {"$lt": 10}})
    for first, ordered in ((10, True), (15, False)):
        writes = [DeleteOne({"_id": first}), DeleteOne({"_id": first + 1}), DeleteMany({"n": {"$lt": first + 5}})]
        assert (await orders.bulk_write(writes, ordered=ordered)).deleted_count == 5
    assert await orders.count_documents({}) == 10
    await orders.drop_index("n_1")
    await orders.drop()
    assert await client.shop.list_collection_names() == []
    await client.drop_database("shop")
    assert "shop" not in await client.list_database_names()
