"""An interrupted collection change: the primary shard has applied it, but the other shards have not."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import WriteError

from raftdoc.database.catalog.janitor import Janitor
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.errors import DeadlineExceeded, NoLeader
from raftdoc.statemachine import commands
from tests.database.world import InProcessCluster

SCHEMA = {"required": ["total"]}


@pytest.fixture(autouse=True)
async def shop(world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def skip_shard_sync(*_: object) -> None:
        """Leave the shards unchanged, as they are between two rounds of the janitor."""

    await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
    monkeypatch.setattr(Janitor, "_finish_partial_changes", skip_shard_sync)
    monkeypatch.setattr("raftdoc.database.metadata.DESCRIPTION_WAIT_NS", 60 * 10**9)
    await orders.insert_one({"_id": 1, "total": 1})


async def set_schema_on_primary_shard(world: InProcessCluster) -> None:
    command, home = commands.set_collection("orders", {"schema": SCHEMA}), world.database("n1").primary_shard_of("shop")
    await world.router("n1").write(home, command, world.request().deadline_ns, has_key=True)


async def drop_on_primary_shard(world: InProcessCluster) -> None:
    settles = [PrimaryShard.propagate_to_shards]

    async def settle_once_then_fail(*arguments: Any) -> None:
        if not settles:
            raise NoLeader("a part has lost its leader")
        await settles.pop()(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PrimaryShard, "propagate_to_shards", settle_once_then_fail)
        with pytest.raises(NoLeader):
            await world.database("n1").drop_collection(world.request(), "shop", "orders")


async def test_every_shard_enforces_the_schema_that_is_listed(world: InProcessCluster, orders: Any) -> None:
    await set_schema_on_primary_shard(world)
    assert (await orders.options())["validator"] == {"$jsonSchema": SCHEMA}
    with pytest.raises(WriteError):
        await orders.insert_one({"_id": 2})


async def test_no_shard_has_documents_of_a_collection_that_is_not_listed(world: InProcessCluster, orders: Any) -> None:
    await drop_on_primary_shard(world)
    assert await orders.database.list_collection_names() == []
    assert await orders.find_one({"_id": 1}) is None


async def test_stale_collection_listing_writes_nothing(world: InProcessCluster, orders: Any) -> None:
    await drop_on_primary_shard(world)
    request = world.request()._replace(consistency="stale")
    assert await world.database("n1").list_collections(request, "shop") == []
    assert await orders.find_one({"_id": 1}) is not None


async def test_collections_are_listed_while_the_disks_are_full(
    world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await set_schema_on_primary_shard(world)
    monkeypatch.setattr("raftdoc.node.health.DISK_CHECK_INTERVAL_NS", 0)
    world.members["n1"].files.capacity_bytes = 0
    await world.wait_until("it is known to be full", lambda: world.node("n1").health.is_disk_full)
    assert await orders.database.list_collection_names() == ["orders"]


async def test_collections_are_listed_in_time_if_no_write_commits(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await set_schema_on_primary_shard(world)
    request = world.request()

    async def time_out(_home: PrimaryShard, _record: object, deadline_ns: int) -> None:
        assert deadline_ns < request.deadline_ns
        raise DeadlineExceeded("the followers are full")

    monkeypatch.setattr(PrimaryShard, "propagate_to_shards", time_out)
    assert [info.name for info in await world.database("n1").list_collections(request, "shop")] == ["orders"]


async def test_bulk_insert_succeeds_in_a_near_collection_that_other_shards_still_lack(
    world: InProcessCluster, client: Any
) -> None:
    command, home = commands.create_collection("lines", {"near": "/"}), world.database("n1").primary_shard_of("shop")
    await world.router("n1").write(home, command, world.request().deadline_ns, has_key=True)
    lines = [{"_id": f"a/{number}"} for number in range(9)]
    answer = await client.shop.command("insert", "lines", documents=lines, ordered=False, maxTimeMS=5000)
    assert (answer["n"], await client.shop.lines.find().to_list()) == (9, lines)
