"""A read by id or by unique value takes its shard from a local replica, and stays linearizable if that replica lags."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from inspect import isawaitable
from typing import Any, TypeAlias

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.document import id_key
from raftdoc.ids import NodeId
from raftdoc.node.replica import Replica
from raftdoc.routing.fast_path import maybe_await
from raftdoc.statemachine.commands.bindings import Route
from tests.database.shards.keyed import Desk, find_values
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

A, B, X, Y = [next(find_values(4, shard)) for shard in range(4)]
"""Two tenants and two ids, each of which leads to another shard."""
Change: TypeAlias = Callable[[Desk], Awaitable[object]]


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        desk = await Desk(world).create(4)
        await desk.store.create_index(*desk.target, {"fields": {"email": 1}, "unique": True})
        await desk.insert(X, A, email="ada")
        for node in world.ids:
            # The node learns the shard key, and that the index is ready in all shards.
            await Desk(world, node).find({"email": "ada"})
        await let_pass(0.3)
        yield world


async def get_by_email(desk: Desk) -> list[Any] | None:
    """Return the result of the fast path, or None if it does not apply."""
    request, *names = desk.target
    found = await maybe_await(desk.store.get_by_unique(request._replace(needs_token=False), *names, {"email": "ada"}))
    return found and [orjson.loads(each.body) for each in found]


async def test_read_needs_no_lookup_if_the_guess_is_right(world: InProcessCluster) -> None:
    for node in world.ids:
        desk = Desk(world, node, request := world.request())
        assert await get_by_email(desk) == [await desk.get(X)] == [{"_id": X, "tenant": A, "email": "ada"}]
        assert len(request.report.indexes) == 1


async def test_leader_answers_a_lookup_without_a_task(world: InProcessCluster) -> None:
    record = world.database("n1").record_of("desk")
    assert record is not None
    home, arguments = record.parts[2], ("desk", Route("tickets", "tenant", {id_key(X): None}), None)
    for node in world.ids:
        reads, request = world.database(node).components.reads, world.request().for_shard(home)
        found = reads.run_under_lease(reads.look_up_bindings_here, request, *arguments)
        assert isawaitable(found) != world.node(node).replicas[home].is_leader
        assert await maybe_await(found) == await reads.look_up_bindings_here(request, *arguments)


async def replace_by(desk: Desk, id: str) -> None:
    await desk.delete(X)
    await desk.insert(id, B, email="ada")


CHANGES: dict[str, Change] = {
    "updated": lambda desk: desk.change({"_id": X}, {"$set": {"n": 1}}),
    "moved": lambda desk: desk.change({"_id": X}, {"$set": {"tenant": B}}),
    "deleted": lambda desk: desk.delete(X),
    "reinserted": lambda desk: replace_by(desk, X),
    "replaced": lambda desk: replace_by(desk, Y),
}


@pytest.mark.parametrize("has_fast_path", [True, False])
@pytest.mark.parametrize("change", CHANGES)
async def test_read_sees_a_change_that_its_node_has_not_applied(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, change: str, has_fast_path: bool
) -> None:
    should_apply_now = Replica.should_apply_now

    def apply_on_demand(replica: Replica, now_ns: int) -> bool:
        is_needed = replica.is_leader or replica.has_waiters or not replica.group
        return is_needed and should_apply_now(replica, now_ns)

    monkeypatch.setattr(Replica, "should_apply_now", apply_on_demand)
    if not has_fast_path:
        monkeypatch.setattr(DocumentReads, "_may_ask_follower", lambda *_: False)
    writer = Desk(world)
    await CHANGES[change](writer)
    expected = await writer.find({})
    assert await get_by_email(Desk(world, NodeId("n2"))) in (None, expected)
    for node in reversed(world.ids):
        assert await Desk(world, node).get(X) == next((each for each in expected if each["_id"] == X), None)
        assert await get_by_email(Desk(world, node)) in (None, expected)
