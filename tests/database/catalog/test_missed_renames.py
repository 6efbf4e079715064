"""A node that learns of a rename during a request runs the request in the database that now has the name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest
import pytest_asyncio

from tests.api.wire import WireResponse
from tests.database.broken_requests import ORDERS, SHOP, Client, HttpCall
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.node.lost_messages import has_catalog_entries, lose_messages

INCREASE = {"update": {"$inc": {"n": 1}}}
INSERTS = [{"insert": {"_id": id}} for id in "wxyz"]
WRITES = {
    "put": HttpCall("PUT", f"{ORDERS}/docs/a", {}),
    "put elsewhere": HttpCall("PUT", f"{SHOP}/collections/new/docs/a", {}),
    "patch": HttpCall("PATCH", f"{ORDERS}/docs/a", {"n": 2}, "application/merge-patch+json"),
    "delete": HttpCall("DELETE", f"{ORDERS}/docs/a"),
    "update one": HttpCall("POST", f"{ORDERS}/update", {"filter": {"_id": "a"}} | INCREASE),
    "delete many": HttpCall("POST", f"{ORDERS}/delete", {"filter": {}, "multi": True}),
    "bulk": HttpCall("POST", f"{ORDERS}/bulk", INSERTS),
    "long bulk": HttpCall("POST", f"{ORDERS}/bulk?ordered=false", [{"insert": {"text": "x" * 40_000}}] * 40),
    "many documents": HttpCall("POST", f"{ORDERS}/docs", [{"text": "x" * 40_000}] * 40),
    "transaction": HttpCall("POST", f"{SHOP}/txn", {"writes": [{"collection": "orders", **each} for each in INSERTS]}),
    "index": HttpCall("POST", f"{ORDERS}/indexes", {"name": "by_n", "fields": {"n": 1}}),
    "drop": HttpCall("DELETE", ORDERS),
    "out": HttpCall(
        "POST", "/v1/dbs/source/collections/orders/aggregate", {"pipeline": [{"$out": {"db": "shop", "coll": "new"}}]}
    ),
}
READS = {
    "get": HttpCall("GET", f"{ORDERS}/docs/a"),
    "list": HttpCall("GET", f"{ORDERS}/docs"),
    "aggregate": HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": []}),
}


@pytest_asyncio.fixture(params=[1, 2])
async def world(request: Any) -> AsyncIterator[InProcessCluster]:
    """Return a cluster in which n3 is partitioned and has missed the rename of `shop` to `old`."""
    async with InProcessCluster() as world:
        for name in ("shop", "twin", "source"):
            await world.database("n1").create_database(world.request(), name, {"parts": request.param})
            await Client(world, "n3").send(HttpCall("PUT", f"/v1/dbs/{name}/collections/orders/docs/a", {"of": name}))
        for other in world.ids[:2]:
            world.hub.cut(world.ids[2], other)
        replicas = world.node("n1").replicas.values()
        await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        await world.database("n1").rename_database(world.request(), "shop", "old")
        yield world


async def send_before_n3_sees_rename(world: InProcessCluster, ask: HttpCall, **headers: str) -> WireResponse:
    with pytest.MonkeyPatch.context() as patch:
        lose_messages(patch, world.node("n3"), has_catalog_entries)
        world.hub.heal()
        await let_pass(0.1)
        sent = asyncio.ensure_future(Client(world, "n3").send(ask, **headers))
        await let_pass(0.1)
    return await sent


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("headers", [{}, {"Idempotency_Key": "k"}], ids=["plain", "key"])
@pytest.mark.parametrize("name", WRITES)
@pytest.mark.extended_cases(19)
async def test_write_goes_to_the_current_holder_of_the_name_not_the_renamed_database(
    world: InProcessCluster, name: str, headers: dict[str, str]
) -> None:
    await world.database("n1").rename_database(world.request(), "twin", "shop")
    state_of = Client(world, "n1")._database_state
    old, shop = await state_of("/v1/dbs/old"), await state_of(SHOP)
    answer = await send_before_n3_sees_rename(world, WRITES[name], **headers)
    assert answer.status < 300, answer.body
    assert await state_of("/v1/dbs/old") == old
    assert await state_of(SHOP) != shop


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("name", READS)
async def test_read_comes_from_the_current_holder_of_the_name(world: InProcessCluster, name: str) -> None:
    await world.database("n1").rename_database(world.request(), "twin", "shop")
    assert b'"of":"twin"' in (await send_before_n3_sees_rename(world, READS[name])).body


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("stage", [{"$out": "new"}, {"$out": "orders"}, {"$merge": "new"}])
async def test_pipeline_output_succeeds_in_a_database_that_was_renamed_back(
    world: InProcessCluster, stage: dict[str, str]
) -> None:
    await world.database("n1").rename_database(world.request(), "old", "shop")
    answer = await send_before_n3_sees_rename(world, HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [stage]}))
    assert answer.status == 200, answer.body


@pytest.mark.usual_cases(1)
async def test_idempotency_key_is_looked_up_in_the_current_holder_of_the_name(world: InProcessCluster) -> None:
    await world.database("n1").rename_database(world.request(), "twin", "shop")
    await Client(world, "n1").send(WRITES["put"], Idempotency_Key="k")
    answer = await send_before_n3_sees_rename(world, HttpCall("GET", f"{SHOP}/requests/k"))
    assert (answer.status, answer.json()["outcome"]) == (200, "applied"), answer.body


@pytest.mark.parametrize(
    "options",
    [{}, {"quiesce_after_ms": 200}, {"quiesce_after_ms": 200, "localities": ("eu", "eu", "us")}],
    ids=["awake", "quiescent", "quiescent in regions"],
)
async def test_age_of_a_stale_read_grows_while_its_node_has_missed_a_rename(options: dict[str, Any]) -> None:
    async with InProcessCluster(**options) as world:
        database = world.database("n1")
        for name in ("shop", "twin", "other"):
            await database.create_database(world.request(), name, {})
            await Client(world, "n3").send(HttpCall("PUT", f"/v1/dbs/{name}/collections/orders/docs/a", {"of": name}))
        for other in world.ids[:2]:
            world.hub.cut(world.ids[2], other)
        replicas = world.node("n1").replicas.values()
        await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        await database.rename_database(world.request(), "shop", "old")
        await database.rename_database(world.request(), "twin", "shop")

        def read(name: str) -> Awaitable[WireResponse]:
            call = HttpCall("GET", f"/v1/dbs/{name}/collections/orders/docs/a")
            return Client(world, "n3").send(call, Raftdoc_Consistency="stale", Raftdoc_Max_Staleness="1s")

        with pytest.MonkeyPatch.context() as patch:
            lose_messages(patch, world.node("n3"), has_catalog_entries)
            world.hub.heal()
            await let_pass(2)
            assert (await read("shop")).json().get("code") == "staleness_not_met"
            assert (await read("other")).json()["of"] == "other"
        await let_pass(2)
        assert (await read("shop")).json()["of"] == "twin"
