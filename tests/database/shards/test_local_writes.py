"""Writes under a shard key that need no other shard, or share their commands there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import islice
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.statements.items import BulkItem
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.database.transactions.moves import DocumentMover
from raftdoc.document import id_key
from raftdoc.errors import DuplicateKey
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.routing.directory import database_machine
from raftdoc.routing.router import Router
from raftdoc.statemachine.commands.ops import OP_OFFSET, Op
from raftdoc.statemachine.documents.update_steps import ChangeKind, encode_change, update_step
from tests.database.shards.keyed import INCREMENT, Desk, check_digests, find_values, insert_item, ticket, with_fresh_key
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

A, B, X, Y = [next(find_values(4, shard)) for shard in range(4)]
"""Two tenants and two ids, each of which leads to another shard."""
INDEX: dict[str, object] = {"name": "n", "fields": {"tenant": 1, "n": 1}, "unique": True}


@pytest_asyncio.fixture
async def desk() -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4)
        await desk.store.create_index(*desk.target, INDEX)
        # A write teaches the node the shard key.
        await desk.insert("first", A)
        await desk.delete("first")
        await let_pass(1)
        yield desk
        await let_pass(1)
        assert (await desk.store.get_index(*desk.target, "n")).info.definition.state == "ready"
        check_digests(world)


def count_entries(desk: Desk) -> int:
    return sum([replica.core.last_index for replica in desk.world.node("n1").replicas.values()])


def count_claims(desk: Desk) -> int:
    views = [database_machine(each).claims for each in desk.world.node("n1").replicas.values() if each.group]
    return sum([table.claim_count for view in views if view for table in view.tables()])


def move_item(id: str, tenant: str) -> BulkItem:
    return BulkItem(id, update_step(id_key(id)), encode_change(ChangeKind.UPDATE, {"$set": {"tenant": tenant}}), 100)


def start_before(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, act: Callable[[], Awaitable[object]]
) -> list[Any]:
    """Give `act` a head start over the next call of a method. Return a list that gets its task."""
    method, tasks = getattr(owner, name), list[Any]()

    async def act_then_call(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, name, method)
        tasks.append(asyncio.ensure_future(act()))
        await let_pass(0.2)
        return await method(*arguments, **options)

    monkeypatch.setattr(owner, name, act_then_call)
    return tasks


MOVES = {
    "alone": lambda desk: desk.change({"_id": X}, {"$set": {"tenant": B}}),
    "in a transaction": lambda desk: desk.commit(move_item(X, B), insert_item(0, Y)),
}


async def test_insert_in_the_home_of_its_id_takes_one_entry(desk: Desk) -> None:
    before = count_entries(desk)
    await desk.insert(A, A, n=1)
    assert count_entries(desk) == before + 1
    with pytest.raises(DuplicateKey):
        await desk.insert(A, B)
    await desk.delete(A)
    await desk.insert(A, B)
    with pytest.raises(DuplicateKey):
        await desk.insert(A, A)
    assert await desk.get(A) == {"_id": A, "tenant": B}


@pytest.mark.parametrize("generated", [{"$oid": "f" * 24}, "01900000-0000-7000-8000-000000000000"])
async def test_upsert_with_a_generated_id_takes_one_entry(desk: Desk, generated: Any) -> None:
    for tenant in (A, B):
        before, attempt = count_entries(desk), with_fresh_key(desk.world)
        filter, options = {"tenant": tenant, "n": 1}, {"upsert": True, "new_id": generated, "is_new_id_random": True}
        id = (await Desk(desk.world, request=attempt()).change(filter, INCREMENT, **options)).upserted_id
        assert count_entries(desk) == before + 1
        assert (await Desk(desk.world, request=attempt()).change(filter, INCREMENT, **options)).upserted_id == id
        assert await desk.get(id) == {"_id": id, "tenant": tenant, "n": 2}


@pytest.mark.parametrize("varies", [(True, True), (True, False), (False, True)])
async def test_every_attempt_of_an_insert_reports_the_same_generated_id(desk: Desk, varies: tuple[bool, bool]) -> None:
    for tenant in (A, B):
        generated, ids = f"01900000-0000-7000-8000-{tenant:0>6}000000", set[str]()
        before, attempt = count_entries(desk), with_fresh_key(desk.world)
        for may_vary in varies:
            target = Desk(desk.world, request=attempt()).target
            outcome = await desk.store.create_document(*target, generated, ticket(generated, tenant), may_vary)
            ids.add(outcome.data or generated)
        assert [each["_id"] for each in await desk.find({"tenant": tenant})] == [*ids]
        assert count_entries(desk) == before + 2 or not all(varies)


def record_ops(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the op of each command that `Router.write` sends."""
    write, ops = Router.write, list[int]()

    def record_op(router: Router, group: Any, command: bytes, *arguments: Any, **options: Any) -> Any:
        ops.append(command[OP_OFFSET])
        return write(router, group, command, *arguments, **options)

    monkeypatch.setattr(Router, "write", record_op)
    return ops


async def test_concurrent_inserts_of_one_id_share_a_bind(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    ops = record_ops(monkeypatch)
    results = await asyncio.gather(*[desk.insert(X, A) for _ in range(10)], return_exceptions=True)
    assert ops.count(Op.BIND) == 1
    assert [type(each) for each in results if each] == [DuplicateKey] * 9


async def test_concurrent_inserts_share_a_bind(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    ops = record_ops(monkeypatch)
    tenants = {id: (A, B)[n % 2] for n, id in enumerate(islice(find_values(4, 2), 10))}
    await asyncio.gather(*[desk.insert(id, tenant, n=id) for id, tenant in tenants.items()])
    assert ops.count(Op.BIND) == 1
    assert [await desk.get(id) for id in tenants] == [{"_id": id, "tenant": to, "n": id} for id, to in tenants.items()]


async def test_shared_bind_survives_a_cancelled_insert_and_finds_duplicates(desk: Desk) -> None:
    ids = [*islice(find_values(4, 2), 3)]
    first, *others = [
        asyncio.ensure_future(desk.insert(id, tenant, n=id))
        for id, tenant in zip([*ids, ids[1]], (A, A, A, B), strict=True)
    ]
    await asyncio.sleep(0)
    first.cancel()
    results = await asyncio.gather(*others, return_exceptions=True)
    assert [type(each) for each in results if each] == [DuplicateKey]
    assert [each["_id"] for each in await desk.find({}, sort={"_id": 1})] == sorted(ids[1:])


async def test_index_with_the_shard_key_needs_no_claims_until_a_split_removes_the_key(desk: Desk) -> None:
    await desk.insert(X, A, n=1)
    await desk.commit(insert_item(Y, B, n=1), insert_item(0, A, n=2))
    for shard_key in ("tenant", None):
        await desk.store.set_collection_options(*desk.target, {"shard_key": shard_key})
        layout = getattr(desk.store.record_of("desk"), "layout", 0)
        await desk.store.set_shard_count(desk.target[0], "desk", 3 + layout)
        await desk.world.wait_until("the split ends", lambda old=layout: desk.store.record_of("desk").layout > old)  # type: ignore[misc, union-attr]
        assert count_claims(desk) == (0 if shard_key else 3)
        assert {*await desk.insert_many(dict.fromkeys(range(1, 9), A), n=1)} == {"duplicate_key"}


async def test_keys_stay_unique_across_the_upgrade() -> None:
    async with InProcessCluster(1, old=["n1"]) as world:
        desk = await Desk(world).create(4)
        await desk.store.create_index(*desk.target, INDEX)
        await let_pass(1)
        await desk.insert_many({A: A, X: B}, n=1)
        await world.stop(node := world.ids[0])
        world.members[node].is_old = False
        await world.start(node)
        desk = Desk(world)
        await world.wait_until("it is ready", lambda: desk.store.cluster_status().upgrade == (CLUSTER_VERSION_MAX, ()))
        await desk.store.finish_upgrade(desk.target[0])
        await desk.insert(Y, A, n=2)
        assert count_claims(desk) == 2
        assert await desk.insert_many({B: B, 0: A}, n=1) == ["duplicate_key"] * 2
        with pytest.raises(DuplicateKey):
            await desk.commit(move_item(X, A))
        assert [each["_id"] for each in await desk.find({"tenant": A, "n": 2})] == [Y]


@pytest.mark.parametrize("way", MOVES)
async def test_move_fails_if_its_key_is_taken_before_it_arrives(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    await desk.insert(X, A, n=1)
    start_before(monkeypatch, DocumentMover, "deliver", lambda: desk.insert(Y, B, n=1))
    with pytest.raises(DuplicateKey):
        await MOVES[way](desk)
    await desk.delete(Y)
    await MOVES[way](desk)
    assert await desk.find({"n": 1}) == [{"_id": X, "tenant": B, "n": 1}]


@pytest.mark.parametrize("way", [*MOVES, "insert"])
async def test_key_of_a_prepared_document_is_not_taken(desk: Desk, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    await desk.insert(X, A, n=1)
    rivals = start_before(monkeypatch, TwoPhaseCoordinator, "_record_decision", lambda: desk.insert(Y, B, n=1))
    await (desk.commit(insert_item(1, B, n=1), insert_item(0, Y)) if way == "insert" else MOVES[way](desk))
    with pytest.raises(DuplicateKey):
        await rivals[0]


async def test_transaction_hands_a_key_to_a_document_of_another_shard_only_in_order(desk: Desk) -> None:
    await desk.insert_many({X: A, Y: B}, n=1)
    for writes in ([move_item(X, B), move_item(Y, Y)], [move_item(X, Y), move_item(Y, Y)]):
        with pytest.raises(DuplicateKey):
            await desk.commit(*writes)
    await desk.commit(move_item(Y, Y), move_item(X, B), move_item(Y, A))
    assert {each["_id"]: each["tenant"] for each in await desk.find({})} == {X: B, Y: A}
