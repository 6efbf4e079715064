"""Grants and row filters are enforced unchanged during and after a shard split."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.database.resharding.shop import CoordinatorGate, ShopFixture
from tests.database.world import InProcessCluster

from .conftest import SendHttpRequest
from .test_filters import DOCS, ORDERS, bobs, document_ids

__all__ = ["bobs"]

pytestmark = pytest.mark.extended

JOIN = [{"$lookup": {"from": "orders", "localField": "order", "foreignField": "_id", "as": "found"}}]
TOUCH = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": True}


@pytest.fixture
def node_count() -> int:
    return 4


async def check_bobs_access(ask: SendHttpRequest, node: str) -> None:
    async def request_as_bob(method: str, path: str, body: Any = None) -> Any:
        return await ask(method, path, body, by="bob", on=node)

    assert [(await request_as_bob("GET", f"{DOCS}/{number}")).status for number in (1, 2, 3, 4)] == [200, 404, 200, 404]
    assert sorted(document_ids(await request_as_bob("POST", ORDERS + "/query", {"filter": {}}))) == ["1", "3"]
    assert (await request_as_bob("POST", ORDERS + "/update", TOUCH)).json()["matched"] == 2
    joined = await request_as_bob("POST", "/v1/dbs/shop/collections/notes/aggregate", {"pipeline": JOIN})
    assert [each["found"] for each in joined.json()["documents"]] == [[]]
    refused = [
        await request_as_bob("PUT", f"{DOCS}/2", {"customer": "bob"}),
        await request_as_bob("PUT", f"{DOCS}/1", {"customer": "eve"}),
        await request_as_bob("PUT", "/v1/dbs/shop/collections/other/docs/1", {}),
        await request_as_bob("PATCH", "/v1/dbs/shop", {"parts": 5}),
        await request_as_bob("PATCH", "/v1/dbs/shop", {"placement": {"replicas": 1}}),
        await request_as_bob("PATCH", "/v1/cluster/placement", {"replicas": 1}),
        await request_as_bob("DELETE", "/v1/dbs/shop/split"),
    ]
    assert [each.status for each in refused] == [403] * len(refused)


async def test_a_user_can_access_the_same_documents_after_each_split(
    bobs: SendHttpRequest, world: InProcessCluster
) -> None:
    for parts in (3, 2, None):
        for node in world.ids:
            await check_bobs_access(bobs, node)
        if parts:
            await split(bobs, world, parts)


async def test_a_write_that_waits_for_a_split_cutover_keeps_its_row_filter(
    bobs: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = CoordinatorGate(monkeypatch, "drain")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(split(bobs, world, 3))
        await gate.reached.wait()
        taking = tasks.create_task(bobs("PUT", f"{DOCS}/2", {"customer": "bob"}, by="bob", on="n2"))
        touching = tasks.create_task(bobs("POST", ORDERS + "/update", TOUCH, by="bob", on="n3"))
        assert not (await asyncio.wait([taking, touching], timeout=0.1))[0]
        gate.open()
    assert (taking.result().status, touching.result().json()["matched"]) == (403, 2)


async def test_a_feed_applies_the_row_filter_to_changes_from_before_a_split(
    bobs: SendHttpRequest, world: InProcessCluster
) -> None:
    async def poll(since: str, **headers: str) -> Any:
        path = f"{ORDERS}/changes?since={since}"
        return (await bobs("GET", path, by="bob", Accept="application/json", **headers)).json()

    # A poll without changes returns only shortly before its deadline.
    token, told = (await poll("now", Raftdoc_Timeout="2s"))["token"], []
    for parts in (3, 2):
        for number in (2, 3):
            await bobs("POST", ORDERS + "/update", TOUCH | {"filter": {"_id": str(number)}}, by="ada")
        await split(bobs, world, parts)
    for number in (2, 1):
        await bobs("DELETE", f"{DOCS}/{number}", by="ada")
    while ("delete", "1") not in told:
        answer = await poll(token)
        token, told = answer["token"], told + [(each["op"], each["_id"]) for each in answer["changes"]]
    assert told == [("update", "3"), ("update", "3"), ("delete", "1")]


async def split(ask: SendHttpRequest, world: InProcessCluster, parts: int) -> None:
    assert (await ask("PATCH", "/v1/dbs/shop", {"parts": parts}, by="ada")).status in (200, 202)
    shop = ShopFixture(world)
    await shop.wait_for_split_end()
    assert len(shop.record.parts) == parts
