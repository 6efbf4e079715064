"""A request succeeds although a whole split comes between its beginning and one of its commands."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from raftdoc.database.outputs.lease import OutputLease
from raftdoc.ids import GroupId
from raftdoc.routing.directory import database_machine
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op
from tests.database.resharding.shop import NAME, Shop

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


async def overtaken(shop: Shop, monkeypatch: pytest.MonkeyPatch, op: Op, work: Awaitable[Any]) -> Any:
    """Return the result of a request whose first command with an op waits until the database has three shards."""
    attempt, held = Router._attempt, []

    def hold(router: Router, group: GroupId, command: bytes, *rest: Any) -> None:
        if held or commands.op_of(command) != op:
            attempt(router, group, command, *rest)
        else:
            held.append((router, group, command, *rest))

    monkeypatch.setattr(Router, "_attempt", hold)
    task = asyncio.ensure_future(work)
    await shop.world.until("the command is held", lambda: held)
    await shop.split(3)
    attempt(*held[0])
    return await task


async def test_a_collection_is_created(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.create(1)
    creating = shop.database.create_collection(shop.request(), NAME, "new", {})
    outcome, info = await overtaken(shop, monkeypatch, Op.CREATE_COLLECTION, creating)
    assert (outcome.created, info.name) == (True, "new")


async def test_no_shard_has_an_index_after_its_drop(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.create(1, 10)
    await shop.database.create_index(shop.request(), NAME, "orders", {"fields": {"n": 1}})
    await overtaken(shop, monkeypatch, Op.DROP_INDEX, shop.database.drop_index(shop.request(), NAME, "orders", "n_1"))
    for process in shop.world.processes.values():
        for replica in filter(None, map(process.directory.replica_of, shop.record.parts)):
            assert not replica.is_leader or not database_machine(replica).indexes("orders")


async def test_the_lease_of_an_output_holds_in_the_new_shards(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.create(1, 1)
    lease = OutputLease(shop.database, shop.request(), NAME, "orders")
    await overtaken(shop, monkeypatch, Op.TAKE_LEASE, lease.take())
    assert (await shop.put("a", request=lease.fenced(shop.request()))).created


async def test_a_collection_of_several_shards_is_capped(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = await shop.create(2, 10)
    capping = shop.database.copy_capped(shop.request(), NAME, "orders", "orders", 4096)
    _, info = await overtaken(shop, monkeypatch, Op.WRITE_MANY, capping)
    assert (info.options["cap_bytes"], info.document_count) == (4096, len(ids))
    assert [each.name for each in await shop.database.collections(shop.request(), NAME)] == ["orders"]
