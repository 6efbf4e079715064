"""An upsert with `multi` inserts only once, even if a split happens before its retry."""

from __future__ import annotations

import pytest

from raftdoc.database.statements.plan import UpdateSpec
from tests.database.resharding.shop import NAME, ShopFixture

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


async def test_an_upsert_retried_after_a_split_returns_the_original_result(shop: ShopFixture) -> None:
    await shop.create(2, 4)
    spec = UpdateSpec(filter={"kind": "sum"}, update={"$inc": {"n": 1}}, multi=True, upsert=True, new_id="sum")
    first = await shop.database.change_documents(shop.request("key"), NAME, "orders", spec)
    await shop.split(4)
    again = await shop.database.change_documents(shop.request("key"), NAME, "orders", spec)
    assert await shop.find(filter={"kind": "sum"}) == [{"_id": "sum", "kind": "sum", "n": 1}]
    assert (first.upserted_id, again.upserted_id) == ("sum", "sum")
    assert (await shop.database.get_request_status(shop.request(), NAME, "key")).done == 1


async def test_an_upsert_that_created_its_collection_is_applied_once_across_a_split(shop: ShopFixture) -> None:
    await shop.create(2)
    spec = UpdateSpec(filter={"kind": "sum"}, update={"$inc": {"n": 1}}, multi=True, upsert=True, new_id="sum")
    await shop.database.change_documents(shop.request("key"), NAME, "orders", spec)
    await shop.split(4)
    again = await shop.database.change_documents(shop.request("key"), NAME, "orders", spec)
    assert again.upserted_id == "sum"
    assert await shop.find() == [{"_id": "sum", "kind": "sum", "n": 1}]
