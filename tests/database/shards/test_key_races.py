"""Requests to a keyed collection whose knowledge of bindings or of the key is outdated when they reach a shard."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import DuplicateKey, TransactionConflict
from raftdoc.routing.bind_batches import BindBatcher
from raftdoc.statemachine.transactions.checks import unchanged_check
from tests.database.shards.keyed import KEYED, Desk, check_digests, find_values, insert_item, with_fresh_key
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


@pytest.mark.parametrize("options", [KEYED, {"shard_key": "n"}, {}, None], ids=["same", "other", "no_key", "dropped"])
@pytest.mark.parametrize("has_fresh_key", [False, True])
@pytest.mark.parametrize(
    ("id", "owner", "step"),
    [(X, BindBatcher, "bind"), (X, CommandWriter, "_send_routed"), (A, CommandWriter, "_send_routed")],
    ids=["before_bind", "after_bind", "in_home"],
)
async def test_first_attempt_of_an_insert_is_applied_once_in_a_collection_that_is_replaced_meanwhile(
    desk: Desk,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, object] | None,
    has_fresh_key: bool,
    id: str,
    owner: type,
    step: str,
) -> None:
    method = getattr(owner, step)

    async def replace_and_continue(*arguments: Any, **keywords: Any) -> Any:
        monkeypatch.setattr(owner, step, method)
        await desk.store.drop_collection(*desk.target)
        if options is not None:
            await desk.store.create_collection(*desk.target, options)
        return await method(*arguments, **keywords)

    await desk.insert(Y, B)
    monkeypatch.setattr(owner, step, replace_and_continue)
    new_attempt = with_fresh_key(desk.world) if has_fresh_key else lambda: None
    for _ in range(2 if has_fresh_key else 1):
        await Desk(desk.world, request=new_attempt()).insert(id, A, n=B)
    assert getattr(owner, step) is method
    document = {"_id": id, "tenant": A, "n": B}
    assert await desk.get(id) == document
    for filter in ({}, {"tenant": A}, {"n": B}):
        assert await desk.find(filter) == [document]
    with pytest.raises(DuplicateKey):
        await desk.insert(id, Y, n=Y)
    check_digests(desk.world)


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
