"""Requests to a keyed collection whose knowledge of bindings or of the key is outdated when they reach a shard."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.errors import DuplicateKey, TransactionConflict
from raftdoc.statemachine.transactions.checks import unchanged_check
from tests.database.shards.keyed import KEYED, Desk, find_values, insert_item
from tests.database.world import InProcessCluster

A, B, X, Y = [next(find_values(4, shard)) for shard in range(4)]
"""Two tenants and two ids, each of which leads to another shard."""


@pytest_asyncio.fixture
async def desk() -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        yield await Desk(world).create(4)


async def recreate(desk: Desk) -> None:
    await desk.store.drop_collection(*desk.target)
    await desk.store.create_collection(*desk.target, KEYED)


async def split(desk: Desk) -> None:
    await desk.store.set_shard_count(desk.target[0], "desk", 4)
    await desk.world.wait_until("the split ends", lambda: getattr(desk.store.record_of("desk"), "layout", 0))


async def do_nothing(_: Desk) -> None:
    """An id without a document is free anyway."""


@pytest.mark.parametrize("free_ids", [recreate, split, do_nothing])
async def test_delayed_insert_does_not_use_its_binding(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, free_ids: Callable[[Desk], Awaitable[None]]
) -> None:
    locate_write = DocumentLocator.locate_write

    async def bind_and_lose_the_id(*arguments: Any) -> Any:
        monkeypatch.setattr(DocumentLocator, "locate_write", locate_write)
        located = await locate_write(*arguments)
        await free_ids(desk)
        await desk.insert(X, B)
        return located

    await desk.get(X)
    monkeypatch.setattr(DocumentLocator, "locate_write", bind_and_lose_the_id)
    with pytest.raises(DuplicateKey):
        await desk.insert(X, A)
    assert await desk.find({}) == [{"_id": X, "tenant": B}]


async def test_node_that_does_not_know_the_key_finds_a_document_by_id(desk: Desk) -> None:
    await desk.insert(X, A)
    desk.forget_key()
    assert await desk.get(X) == {"_id": X, "tenant": A}


@pytest.mark.parametrize("filter", [{"_id": X}, {"_id": X, "tenant": A}, {"tenant": {"$in": [A, B]}}])
async def test_commit_checks_the_shards_that_its_query_has_read(desk: Desk, filter: Any) -> None:
    await desk.store.components.change_settings.enable(desk.target[0], "desk", old=True, keep_ms=None)
    reader = Desk(desk.world, request=desk.target[0])
    assert await reader.find(filter) == []
    checks = [TransactionCheck("tickets", None, unchanged_check(filter, reader.target[0].report.indexes))]
    await desk.commit(insert_item(Y, Y), checks=checks)
    await desk.insert(X, A)
    with pytest.raises(TransactionConflict):
        await desk.commit(insert_item(0, Y), checks=checks)
