"""Ids that are reused, and documents that move between shards: retries, races, feeds and the sweep."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeAlias, cast

import pytest
import pytest_asyncio

from raftdoc.database.changes import batches
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.shards import sweeper
from raftdoc.database.transactions.moves import DocumentMover
from raftdoc.database.updates import all_shards, many_documents
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.updates.search import NO_LIMIT
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.errors import DeadlineExceeded, DuplicateKey, NotFound, RaftdocError, UpdateRefused
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.routing.bindings import IdBinder
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.placement import PlacementResolver
from raftdoc.statemachine.documents.update_steps import ChangeKind, encode_change
from tests.benchmarks.measure_free_ids import measure_state
from tests.database.shards.keyed import (
    INCREMENT,
    KEYED,
    Desk,
    FeedMirror,
    check_digests,
    delete_item,
    find_values,
    increment_item,
    insert_item,
    pause_after,
    with_fresh_key,
)
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

A, B, X, Y = [next(find_values(4, shard)) for shard in range(4)]
"""Two tenants and two ids, each of which leads to another shard."""
Act: TypeAlias = Callable[[Desk], Awaitable[object]]


@pytest_asyncio.fixture
async def desk() -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4)
        await desk.get(X)
        yield desk
        await let_pass(1)
        check_digests(world)


def move(desk: Desk, tenant: str, id: str = X) -> Awaitable[object]:
    return desk.change({"_id": id}, {"$set": {"tenant": tenant}})


async def reinsert(desk: Desk, tenant: str) -> None:
    document = await desk.get(X) or {"n": 0}
    with suppress(NotFound):
        await desk.delete(X)
    await desk.insert(X, tenant, n=document["n"])


WRITES_BY_ID: list[Act] = [
    lambda desk: desk.change({"_id": X}, INCREMENT),
    lambda desk: desk.change({"_id": X}, {**INCREMENT, "$set": {"tenant": Y}}),
    lambda desk: desk.commit(increment_item(X)),
]


@pytest.mark.parametrize("relocate", [move, reinsert])
@pytest.mark.parametrize("write", WRITES_BY_ID)
async def test_retry_by_id_finds_its_record_in_a_former_shard(desk: Desk, write: Act, relocate: Any) -> None:
    await desk.insert(X, A, n=0)
    attempt = with_fresh_key(desk.world)
    await write(Desk(desk.world, request=attempt()))
    await relocate(desk, B)
    await write(Desk(desk.world, request=attempt()))
    assert await desk.find({}) == [{"_id": X, "tenant": B, "n": 1}]


@pytest.mark.parametrize("relocate", [move, reinsert])
@pytest.mark.parametrize("write", WRITES_BY_ID[::2])
async def test_delayed_attempt_is_not_applied_after_its_document_has_returned(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, write: Act, relocate: Any
) -> None:
    await desk.insert(X, A, n=0)
    attempt = with_fresh_key(desk.world)

    async def retry_elsewhere() -> None:
        await relocate(desk, B)
        await write(Desk(desk.world, request=attempt()))
        await relocate(desk, A)

    pause_after(monkeypatch, DocumentLocator, "locate_write", retry_elsewhere)
    await write(Desk(desk.world, request=attempt()))
    assert await desk.find({}) == [{"_id": X, "tenant": A, "n": 1}]


async def test_retry_waits_for_an_attempt_that_is_moving_another_document(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower, higher = sorted([X, Y])
    await desk.insert(higher, A)
    attempt, retries = with_fresh_key(desk.world), list[Any]()

    def move_first() -> Awaitable[object]:
        return Desk(desk.world, request=attempt()).change({"tenant": A}, {"$set": {"tenant": X}})

    async def retry_with_another_match() -> None:
        await desk.insert(lower, A)
        retries.append(asyncio.ensure_future(move_first()))
        await let_pass(0.3)

    pause_after(monkeypatch, DocumentMover, "deliver", retry_with_another_match)
    await move_first()
    await retries[0]
    assert await desk.find({"tenant": X}) == [{"_id": higher, "tenant": X}]


async def test_delayed_insert_does_not_duplicate_a_document_that_has_left(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def insert_and_move() -> None:
        await desk.insert(X, A)
        monkeypatch.setattr(DocumentMover, "settle", lambda *_: let_pass(0))
        await move(desk, B)

    pause_after(monkeypatch, DocumentLocator, "locate_write", insert_and_move)
    with pytest.raises(DuplicateKey):
        await desk.insert(X, A)
    assert await desk.find({}) == [{"_id": X, "tenant": B}]


async def test_takeover_fails_if_the_binding_was_granted_again(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    await desk.insert(X, A)
    await desk.delete(X)
    pause_after(monkeypatch, IdBinder, "_revoke", lambda: desk.insert(X, A))
    with pytest.raises(DuplicateKey):
        await desk.insert(X, B)


async def test_read_by_id_follows_a_document_that_moves_meanwhile(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    await desk.insert(X, A)
    # A node without a replica of the id's home has to look the id up.
    monkeypatch.setattr(PlacementResolver, "guess_shard", lambda *_: None)
    pause_after(monkeypatch, DocumentLocator, "locate_reads", lambda: move(desk, B))
    assert await desk.get(X) == {"_id": X, "tenant": B}


async def test_concurrent_moves_and_increments_all_succeed(desk: Desk) -> None:
    await desk.insert_many({X: A, Y: B}, n=0)
    updates: list[Any] = [{**INCREMENT, "$set": {"tenant": tenant}} for tenant in (A, B, X, Y)] + [INCREMENT] * 2
    await asyncio.gather(*[desk.change({"_id": id}, update) for id in (X, Y) for update in updates * 2])
    assert [each["n"] for each in await desk.find({})] == [12, 12]


@pytest.fixture(params=["one page", "pages", "slow search"])
def search_limits(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Make a small update search like a large one, or like one whose query for the matches times out."""
    if request.param != "one page":
        monkeypatch.setattr(all_shards, "PAGE_IDS_MAX", 7)
    if request.param == "slow search":
        monkeypatch.setattr(all_shards, "WINDOW_IDS_MAX", 5)
        query = all_shards._Search._query

        async def time_out(self: Any, read: Any, duration_ns: int = NO_LIMIT, **options: Any) -> Any:
            if duration_ns != NO_LIMIT:
                raise DeadlineExceeded("the search is slow")
            return await query(self, read, duration_ns, **options)

        monkeypatch.setattr(all_shards._Search, "_query", time_out)


@pytest.mark.usefixtures("search_limits")
@pytest.mark.parametrize("options", [{}, {"collation": {"locale": "en", "strength": 1}}])
async def test_update_of_many_finds_each_match_once_through_an_index(options: dict[str, object]) -> None:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4, KEYED | options)
        await desk.store.create_index(*desk.target, {"name": "n", "fields": {"n": 1}})
        await let_pass(1)
        ids = [*range(10), *"aBcDeFgHiJkL"]
        await desk.commit(*[insert_item(id, n % 5, n=-n, was=n) for n, id in enumerate(ids)])
        changed = await desk.change({"n": {"$lt": -3}}, {"$inc": {"n": -100}}, multi=True)
        assert changed.matched == len(ids) - 4
        assert all(each["n"] == -each["was"] - 100 * (each["was"] > 3) for each in await desk.find({}))


@pytest.mark.usefixtures("search_limits")
async def test_update_of_many_changes_a_document_once_that_another_client_moves(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await desk.insert_many({id: (A, B)[id % 2] for id in range(40)}, n=0)

    dispatch, delays = RpcDispatcher.dispatch_to_group, itertools.count(0, 0.05)

    async def dispatch_in_turn(self: RpcDispatcher, group: Any, rpc: Any, *arguments: Any, **options: Any) -> Any:
        if rpc is CHANGE_BY_FILTER and arguments[-1].is_share:
            await let_pass(next(delays))
        return await dispatch(self, group, rpc, *arguments, **options)

    async def move_one(id: int) -> None:
        await let_pass(id / 1000)
        await desk.change({"_id": id}, {"$set": {"tenant": (B, A)[id % 2]}})

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", dispatch_in_turn)
    await asyncio.gather(desk.change({}, INCREMENT, multi=True), *map(move_one, range(40)))
    assert {each["n"] for each in await desk.find({})} == {1}


async def split(desk: Desk, shard_count: int, placement: dict[str, object]) -> None:
    await desk.store.set_collection_options(*desk.target, placement)
    await desk.store.set_shard_count(desk.target[0], "desk", shard_count)
    await let_pass(5)
    assert len(desk.store.components.placements.shard_groups("desk", "tickets")) == shard_count


@pytest.mark.parametrize("is_split_before", [False, True])
@pytest.mark.parametrize("placement", [None, KEYED, {"shard_key": None}, {"shard_key": "kind"}])
async def test_retry_that_overtakes_an_update_of_many_changes_each_document_once(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, is_split_before: bool, placement: dict[str, object] | None
) -> None:
    monkeypatch.setattr(many_documents, "CHUNK_LIMITS", many_documents.CHUNK_LIMITS._replace(documents=4))
    await desk.insert_many({id: id for id in range(12)}, n=0, kind=1)
    if is_split_before:
        await split(desk, 2, KEYED)
    attempt, matched = with_fresh_key(desk.world), list[int]()

    async def update() -> None:
        changed = await Desk(desk.world, request=attempt()).change({"kind": 1}, INCREMENT, multi=True)
        matched.append(changed.matched)

    async def retry() -> None:
        if placement is not None:
            await split(desk, 3, placement)
        await update()

    pause_after(monkeypatch, many_documents.MultiUpdate, "commit", retry)
    await update()
    assert ([each["n"] for each in await desk.find({})], matched) == ([1] * 12, [12, 12])


@pytest.mark.parametrize("field", ["n", "tenant"])
async def test_update_of_many_runs_once_if_a_split_applies_the_key_after_its_registration(
    monkeypatch: pytest.MonkeyPatch, field: str
) -> None:
    async with InProcessCluster(1) as world:
        desk, attempt = await Desk(world).create(2, {}), with_fresh_key(world)
        await desk.insert_many(dict.fromkeys(range(12), 0), n=0)
        pause_after(monkeypatch, PrimaryShard, "register_key", lambda: split(desk, 3, KEYED))
        for is_retry in (False, True, True):
            changed = await Desk(world, request=attempt()).change({}, {"$inc": {field: 1}}, multi=True)
            assert (changed.modified, [each[field] for each in await desk.find({})]) == (12, [1] * 12)
            if is_retry:
                await split(desk, 2, {"shard_key": None})


async def test_upsert_of_an_id_in_another_shard_is_a_duplicate_unless_its_update_fails(desk: Desk) -> None:
    await desk.insert(X, A)
    with pytest.raises(DuplicateKey):
        await desk.change({"_id": X, "tenant": B}, INCREMENT, upsert=True)
    with pytest.raises(UpdateRefused):
        await desk.change({"_id": X, "tenant": B}, {"$inc": {"tenant": 1}}, upsert=True)


@pytest.mark.parametrize("relocate", [move, reinsert])
async def test_revisions_of_an_id_rise_across_shards(desk: Desk, relocate: Any) -> None:
    for id in range(50):
        await desk.insert(id, A)
    await desk.insert(X, A, n=0)
    revisions = [(await desk.change({"_id": X}, INCREMENT)).revision]
    await relocate(desk, B)
    assert (await desk.change({"_id": X}, INCREMENT)).revision > revisions[0]


async def test_transaction_does_not_wait_for_the_unique_values_of_a_document_that_it_moves(desk: Desk) -> None:
    await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
    await let_pass(1)
    await desk.insert(X, A, u=1)
    await desk.change({"_id": X}, {"$set": {"u": 2}})
    leave = increment_item(X)._replace(change=encode_change(ChangeKind.UPDATE, {"$set": {"tenant": B}}))
    with pytest.raises(DuplicateKey):
        await desk.commit(leave, insert_item(Y, Y, u=2))
    await desk.commit(leave, insert_item(Y, Y, u=1))
    assert len(await desk.find({"tenant": {"$in": [B, Y]}})) == 2


@pytest.mark.parametrize("value", [1, 2])
async def test_unique_value_is_not_taken_from_a_moving_document(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, value: int
) -> None:
    await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
    await let_pass(1)
    await desk.insert(X, A, u=1)
    deliver, rivals = DocumentMover.deliver, list[Any]()

    async def insert_then_deliver(*arguments: Any) -> Any:
        rivals.append(asyncio.ensure_future(desk.insert(Y, Y, u=value)))
        await let_pass(0.2)
        return await deliver(*arguments)

    monkeypatch.setattr(DocumentMover, "deliver", insert_then_deliver)
    await desk.change({"_id": X}, {"$set": {"tenant": B, "u": value}})
    with pytest.raises(DuplicateKey):
        await rivals[0]


async def test_read_and_commit_reject_a_pending_duplicate_of_another_shard(desk: Desk) -> None:
    await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
    await let_pass(1)
    await desk.insert(X, A, u=1)
    insert = insert_item(Y, B, u=1)
    assert len(await desk.find_with_pending([delete_item(X), insert], {})) == 1
    for writes in ([insert], [insert, delete_item(Y)], [insert, delete_item(X)]):
        with pytest.raises(DuplicateKey) as rejection:
            await desk.find_with_pending(writes, {})
        assert rejection.value.pointer == "/pending/0"
        with pytest.raises(DuplicateKey):
            await desk.commit(*writes)


async def test_moved_document_keeps_its_unique_value(desk: Desk) -> None:
    await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
    await let_pass(1)
    await desk.insert(X, A, u=1)
    await move(desk, B)
    with pytest.raises(DuplicateKey):
        await desk.insert(Y, Y, u=1)
    assert await desk.find({"u": 1}) == [{"_id": X, "tenant": B, "u": 1}]


@pytest.mark.parametrize(("relocate", "last"), [(move, ["update"]), (reinsert, ["delete", "insert"])])
async def test_feed_reports_the_old_shard_first_although_it_lags(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, relocate: Any, last: list[str]
) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 1)
    whole, own = await FeedMirror.open(desk), await FeedMirror.open(desk, {"tenant": A})
    for id in range(5):
        await desk.insert(id, A)
    await desk.insert(X, A, n=0)
    await relocate(desk, B)
    await let_pass(1)
    name = f'"{X}"'.encode()
    assert [each[0] for each in (await whole.read_events())[name]] == ["insert", *last]
    assert [each[0] for each in (await own.read_events())[name]] == [
        "insert",
        "leave" if relocate is move else "delete",
    ]


@pytest.mark.parametrize(("old", "new"), [(A, B), (B, A)])
async def test_initial_snapshot_removes_a_moved_document_before_it_sends_it_again(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    """A restore and a copy rely on this: see `Record.is_of_snapshot`."""
    monkeypatch.setattr(batches, "BATCH_BYTES", 1)
    await desk.insert_many({**dict.fromkeys(range(9), new), X: old})
    scope, name = FeedScope(FeedScopeParameters("tickets")), f'"{X}"'.encode()
    since, events = cast(Any, "documents"), list[Any]()
    while not any(each.operation == "ready" for each in events):
        found = await desk.store.follow_feed(desk.target[0], "desk", scope, since, wait_ms=200)
        since = encode_token(found.epoch, scope.name, found.batch.reached)
        events += found.batch.events
        if [each.id for each in events].count(name) == 1:
            await move(desk, new)
    assert [each.operation for each in events if each.id == name] == ["insert", "leave", "insert"]


async def test_drop_of_another_collection_does_not_block_a_feed_at_a_move(desk: Desk) -> None:
    await desk.store.create_collection(desk.target[0], "desk", "other", {})
    feed = await FeedMirror.open(desk, collection=None)
    await desk.insert(X, A)
    await desk.store.drop_collection(desk.target[0], "desk", "other")
    await move(desk, B)
    await let_pass(1)
    assert [each[0] for each in (await feed.read_events())[f'"{X}"'.encode()]] == ["insert", "update"]


@pytest.fixture
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "ROUND_INTERVAL_S", 0.5)
    monkeypatch.setattr(sweeper, "IDEMPOTENCY_KEY_AHEAD_MS_MAX", 1000)
    for name in ("INTERVAL_NS_MIN", "INTERVAL_NS_MAX", "PASS_INTERVAL_NS_MAX"):
        monkeypatch.setattr(sweeper, name, 1_000_000_000)


@pytest.mark.usefixtures("short_intervals")
@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_bindings_without_documents_leave_the_disk(is_upgraded: bool) -> None:
    async with InProcessCluster(1, old=["n1"] * is_upgraded) as world:
        desk = await Desk(world).create(4)
        await desk.insert_many({id: id % 7 for id in range(350)})
        for tenant in range(1, 7):
            await desk.change({"tenant": tenant}, multi=True)
        if is_upgraded:
            with pytest.raises(DuplicateKey, match="reserved"):
                await desk.insert(1, "other")
            await world.stop(node := world.ids[0])
            world.members[node].is_old = False
            await world.start(node)
            desk = Desk(world)
            await world.wait_until(
                "it is ready", lambda: desk.store.cluster_status().upgrade == (CLUSTER_VERSION_MAX, ())
            )
            await desk.store.finish_upgrade(desk.target[0])
        await let_pass(10)
        assert desk.count_bindings() == len(await desk.find({})) == 50
        await desk.insert(1, "other")
        check_digests(world)


@pytest.mark.usefixtures("short_intervals")
async def test_binding_stays_while_a_retry_may_need_it() -> None:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(4)
        await desk.insert(X, A)
        attempt = with_fresh_key(world)
        await Desk(world, request=attempt()).delete(X)
        await let_pass(10)
        await desk.insert(X, B)
        with suppress(RaftdocError):
            await Desk(world, request=attempt()).delete(X)
        assert await desk.get(X) == {"_id": X, "tenant": B}


@pytest.mark.long
async def test_deleted_documents_leave_only_the_floors_and_totals_of_their_key() -> None:
    plain, keyed = await measure_state({}, 4000), await measure_state(KEYED, 4000)
    assert keyed.live_bytes <= plain.live_bytes + 512
