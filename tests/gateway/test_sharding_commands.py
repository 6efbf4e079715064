"""The commands with which scripts shard MongoDB."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError, OperationFailure

from raftdoc.database.resharding.copying import SplitCopier
from tests.database.world import InProcessCluster

ORDERS = [{"_id": number, "tenant": number % 10, "day": number} for number in range(30)]


async def shard(client: Any, collection: str, key: object, **options: Any) -> Any:
    return await client.admin.command("shardCollection", f"shop.{collection}", key=key, **options)


async def wait_for_splits(world: InProcessCluster) -> tuple[int, int]:
    """Return the numbers of shards and of finished splits, when none is running or queued."""
    for _ in range(6000):
        record = world.database("n1").record_of("shop")
        if record.resharding.split is None and not record.resharding.queued_count:
            return len(record.parts), record.layout
        await asyncio.sleep(0.01)
    raise AssertionError(record.resharding)


async def options_of(world: InProcessCluster, collection: str) -> dict[str, Any]:
    return (await world.database("n1").collection_info(world.request(), "shop", collection)).options


async def test_script_creates_a_sharded_database_and_can_be_repeated(world: InProcessCluster, client: Any) -> None:
    for _ in range(2):
        await client.admin.command("enableSharding", "shop", primaryShard="shard0")
        await shard(client, "orders", {"tenant": 1.0, "day": 1.0}, unique=True)
        await shard(client, "notes", {"tenant": "hashed"}, numInitialChunks=8, collation={"locale": "simple"})
        await shard(client, "log", {"_id": "hashed"})
        await shard(client, "fs.chunks", {"files_id": 1, "n": 1})
        await shard(client, "weather", {"site": 1}, timeseries={"timeField": "at", "metaField": "site"})
    assert await wait_for_splits(world) == (2, 0)
    keys = {each["_id"][5:]: [*each["key"]] async for each in client.config.collections.find()}
    assert keys == {
        "orders": ["tenant"],
        "notes": ["tenant"],
        "log": ["_id"],
        "fs.chunks": ["_id"],
        "weather": ["site"],
    }
    assert [*await client.shop.notes.index_information()] == ["_id_", "tenant_hashed"]
    await client.shop.orders.insert_many(ORDERS)
    with pytest.raises(DuplicateKeyError):
        await client.shop.orders.insert_one({"tenant": 0, "day": 0})


@pytest.mark.extended
async def test_keys_that_are_added_during_a_split_share_one_more(
    world: InProcessCluster, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_continue, refresh = asyncio.Event(), asyncio.Event(), SplitCopier.refresh

    async def pause(*arguments: Any) -> None:
        has_begun.set()
        await may_continue.wait()
        await refresh(*arguments)

    monkeypatch.setattr(SplitCopier, "refresh", pause)
    for name in "abc":
        await client.shop[name].create_index([("tenant", 1), ("day", -1)])
        await client.shop[name].insert_many(ORDERS)
    for name in "abc":
        await shard(client, name, {"tenant": "hashed"})
        await has_begun.wait()
    may_continue.set()
    assert await wait_for_splits(world) == (2, 2)
    assert [(await options_of(world, name))["placed_by_split"] for name in "abc"] == [1, 2, 2]
    assert await client.shop.c.count_documents({"tenant": 3}) == 3
    assert len(await client.shop.c.index_information()) == 2


async def test_command_that_is_repeated_during_its_split_causes_no_other(world: InProcessCluster, client: Any) -> None:
    await client.shop.orders.insert_many(ORDERS)
    await asyncio.gather(*[shard(client, "orders", {"tenant": 1}) for _ in range(3)])
    assert await wait_for_splits(world) == (2, 1)


async def test_rejected_command_changes_nothing(world: InProcessCluster, client: Any) -> None:
    await client.shop.orders.insert_many([*ORDERS, {"tags": [1]}])
    await client.shop.create_collection("capped", capped=True, size=4096)
    for code, collection, key, options in (
        *((2, "new", key, {}) for key in (None, {}, {"a": -1}, {"a": "hashed", "b": "hashed"}, {"a": "text"})),
        (72, "new", {"a.$b": 1}, {}),
        (16764, "new", {"a": "hashed"}, {"unique": True}),
        (72, "capped", {"_id": 1}, {}),
        (2, "orders", {"tags": 1}, {}),
        (11000, "orders", {"tenant": 1}, {"unique": True}),
    ):
        with pytest.raises(OperationFailure) as error:
            await shard(client, collection, key, **options)
        assert error.value.code == code
    assert (await wait_for_splits(world), await options_of(world, "orders")) == ((0, 0), {})
    assert "new" not in await client.shop.list_collection_names()


async def test_another_key_is_rejected(client: Any) -> None:
    await shard(client, "orders", {"tenant": 1})
    for key in ({"day": 1}, {"_id": "hashed"}):
        with pytest.raises(OperationFailure, match="has the shard key tenant"):
            await shard(client, "orders", key)


async def test_statistics_show_each_shard(client: Any) -> None:
    await shard(client, "orders", {"tenant": "hashed"})
    await client.shop.orders.insert_many(ORDERS)
    stats = await client.shop.command("collStats", "orders")
    counts = {name: each["count"] for name, each in stats["shards"].items()}
    assert (stats["sharded"], stats["count"], sum(counts.values())) == (True, 30, 30)
    assert counts.keys() == {each["shard"] async for each in client.config.chunks.find({"ns": "shop.orders"})}
    rows = await client.shop.orders.aggregate([{"$collStats": {"storageStats": {}}}])
    assert {each["shard"]: each["storageStats"]["count"] async for each in rows} == counts
    (row,) = await (await client.admin.aggregate([{"$shardedDataDistribution": {}}])).to_list()
    assert {each["shardName"]: each["numOwnedDocuments"] for each in row["shards"]} == counts


async def test_balancer_is_always_off(client: Any) -> None:
    for name in ("balancerStop", "balancerStart", "flushRouterConfig"):
        await client.admin.command(name)
    assert (await client.admin.command("balancerStatus"))["mode"] == "off"
    with pytest.raises(OperationFailure, match="raftdoc cluster split"):
        await client.admin.command("split", "shop.orders", middle={"_id": 0})


@pytest.mark.extended
@pytest.mark.parametrize("step", ["list_indexes", "set_collection_options"])
async def test_command_does_not_continue_in_a_swapped_in_database(
    world: InProcessCluster, client: Any, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def call_then_swap(*arguments: Any) -> Any:
        monkeypatch.setattr(database, step, act)
        result = await act(*arguments)
        for name, to in (("shop", "away"), ("twin", "shop")):
            await database.rename_database(world.request(), name, to)
        return result

    await client.shop.orders.create_index("tenant", unique=True)
    await client.twin.orders.insert_many(ORDERS)
    database = world.database("n1")
    act = getattr(database, step)
    monkeypatch.setattr(database, step, call_then_swap)
    with pytest.raises(OperationFailure, match="database"):
        await shard(client, "orders", {"tenant": 1}, unique=True)
    assert (await wait_for_splits(world), await options_of(world, "orders")) == ((0, 0), {})
