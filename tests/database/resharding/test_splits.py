"""End-to-end tests of splits, which must preserve all data of the database."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partialmethod
from itertools import count
from random import Random

import pytest

from raftdoc.database.resharding.copying import SplitCopier
from raftdoc.database.resharding.obstacles import SplitObstacle
from raftdoc.database.store import get_document_or_none
from raftdoc.document.tagged import date_value
from raftdoc.errors import Conflict, DuplicateKey, InvalidRequest, LimitReached
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.node.loads import LoadTracker
from raftdoc.placement import splitting
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.resharding import export
from tests.database.resharding.shop import NAME, CoordinatorGate, ShopFixture, check_digests
from tests.database.virtual_time import let_pass

pytestmark = pytest.mark.asyncio


async def test_documents_keep_their_revisions_and_later_ones_are_higher(shop: ShopFixture) -> None:
    ids = await shop.create(1, 40)
    before = [await shop.get(id) for id in ids]
    await shop.split(3)
    assert [await shop.get(id) for id in ids] == before
    assert (await shop.put(ids[0], n=1)).revision > max(each.revision for each in before if each)
    info = await shop.database.database_info(shop.request(), NAME)
    assert (info.options, info.layout, info.split and info.split.state) == ({"parts": 3}, 1, "done")
    assert sum(shard.document_count or 0 for shard in info.parts) == 40
    check_digests(shop.world)


@pytest.mark.extended
@pytest.mark.parametrize("counts", [(1, 4, 8), (2, 3, 2)])
async def test_writers_on_every_node_see_no_error_and_lose_nothing(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, ...]
) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 4000)
    ids = await shop.create(counts[0], 200)
    await shop.database.create_index(shop.request(), NAME, "orders", {"fields": {"n": 1}})
    model, is_over = dict.fromkeys(ids, 0), False

    async def write(number: int) -> None:
        own = ShopFixture(shop.world)
        own.node = f"n{number + 1}"
        for turn in count(1):
            id = ids[(turn * 28 + number) % len(ids)]
            if turn % 5 == 0 and id in model:
                await own.database.delete_document(own.request(), NAME, "orders", id, if_match=None)
                del model[id]
            else:
                await own.put(id, request=own.request(f"{number}-{turn}" if turn % 2 else None), n=turn)
                model[id] = turn
            assert (await own.get(id) is not None) == (id in model)
            if is_over:
                return
            await asyncio.sleep(0.002)

    async with asyncio.TaskGroup() as tasks:
        for number in range(4):
            tasks.create_task(write(number))
        for parts in counts[1:]:
            await shop.split(parts)
        is_over = True
    assert {each["_id"]: each["n"] for each in await shop.find(filter={"n": {"$gte": 0}}, hint="n_1")} == model
    check_digests(shop.world)


@pytest.mark.extended
async def test_every_kind_of_collection_survives_a_split(shop: ShopFixture) -> None:
    await shop.create(1, 20)
    kinds = {"log": {"cap_bytes": 4096}, "near": {"near": "/"}, "big": {"view_on": "orders", "pipeline": []}}
    for name, options in kinds.items():
        await shop.database.create_collection(shop.request(), NAME, name, options)
    await shop.database.create_index(shop.request(), NAME, "users", {"fields": {"mail": 1}, "unique": True})
    ttl = {"fields": {"at": 1}, "expire_after_s": 5}
    await shop.database.create_index(shop.request(), NAME, "visits", ttl)
    for number in range(9, 0, -1):
        await shop.put(f"l{number}", "log")
        await shop.put(f"ada/{number}", "near")
        await shop.put(f"u{number}", "users", mail=number)
        await shop.put(f"v{number}", "visits", at=date_value(shop.database.wall_ms()))
    before = {name: await shop.find(name) for name in (*kinds, "users")}
    await shop.split(4)
    assert {name: await shop.find(name) for name in before} == before
    assert await shop.get("ada/3", "near") is not None
    for number in range(1, 10):
        with pytest.raises(DuplicateKey):
            await shop.put(f"other{number}", "users", mail=number)
    await let_pass(8)
    assert await shop.find("visits") == []
    await shop.world.stop(NodeId("n2"))
    await shop.world.start(NodeId("n2"))
    check_digests(shop.world)


@pytest.mark.extended
@pytest.mark.parametrize("parts", [1, 2])
async def test_collections_and_indexes_may_change_during_the_copy(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    ids = await shop.create(parts, 30)
    await shop.put("a", "gone")
    await shop.put("a", "shapes", x=[1, 2], y=[3, 4])
    monkeypatch.setattr(SplitCopier, "find_obstacle", lambda _: SplitObstacle("index", "the test"))
    await shop.begin_split(3)
    await shop.world.wait_until("the copy waits", lambda: shop.record.resharding.note == "the test")
    await shop.database.drop_collection(shop.request(), NAME, "gone")
    await shop.put("b", "gone")
    await shop.database.create_index(shop.request(), NAME, "orders", {"fields": {"n": 1}})
    await shop.database.create_index(shop.request(), NAME, "shapes", {"fields": {"x": 1, "y": 1}})
    for number in range(8):
        await shop.put(f"u{number}", "users", mail=number)
    await let_pass(1)
    await shop.database.create_index(shop.request(), NAME, "users", {"fields": {"mail": 1}, "unique": True})
    name = "orders"
    if parts == 1:
        await shop.database.rename_collection(shop.request(), NAME, "orders", name := "sales")
    monkeypatch.undo()
    await shop.wait_for_split_end()
    assert len(shop.record.parts) == 3
    assert [each["_id"] for each in await shop.find(name, filter={"n": 0}, hint="n_1")] == ids
    assert await shop.find("gone") == [{"_id": "b"}]
    (index,) = await shop.database.list_indexes(shop.request(), NAME, "shapes")
    assert index.info.definition.state == "failed"
    for number in range(8):
        with pytest.raises(DuplicateKey):
            await shop.put(f"other{number}", "users", mail=number)
    check_digests(shop.world)


@pytest.mark.extended
@pytest.mark.parametrize("counts", [(1, 2, 4), (2, 3)])
async def test_unique_values_stay_unique_while_writers_reassign_them_during_a_split(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, ...]
) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1000)
    await shop.create(counts[0])
    await shop.database.create_index(shop.request(), NAME, "users", {"fields": {"mail": 1}, "unique": True})
    mails, random, is_over = {f"u{number}": number for number in range(20)}, Random(1), False
    for id, mail in mails.items():
        await shop.put(id, "users", mail=mail)

    async def write() -> None:
        while not is_over:
            id, mail = random.choice([*mails]), random.randrange(30)
            try:
                await shop.put(id, "users", mail=mail)
            except DuplicateKey:
                assert mail in mails.values()
            else:
                mails[id] = mail
                assert len({*mails.values()}) == len(mails)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write())
        for parts in counts[1:]:
            await shop.split(parts)
        is_over = True
    assert all(shard.document_count for shard in (await shop.database.database_info(shop.request(), NAME)).parts)
    for mail in mails.values():
        with pytest.raises(DuplicateKey):
            await shop.put(f"other{mail}", "users", mail=mail)
    check_digests(shop.world)


@pytest.mark.extended
async def test_a_schema_change_that_waits_for_the_switch_reaches_the_new_shards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(1, 10)
    gate = CoordinatorGate(monkeypatch, "drain")
    await shop.begin_split(2)
    await gate.reached.wait()
    creating = asyncio.ensure_future(shop.database.create_index(shop.request(), NAME, "orders", {"fields": {"n": 1}}))
    await let_pass(0.1)
    assert not creating.done()
    assert len(await shop.find()) == 10
    gate.open()
    await creating
    await shop.wait_for_split_end()
    for process in shop.world.processes.values():
        for replica in filter(None, map(process.directory.group_replica, shop.record.parts)):
            await process.database.components.router.read_barrier(replica.group, shop.request().deadline_ns)
            assert [index.name for index in database_machine(replica).indexes("orders")] == ["n_1"]


@pytest.mark.extended
@pytest.mark.parametrize("method", ["catch_up", "drain"])
async def test_a_split_can_be_cancelled_until_its_switch(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    await shop.create(1, 10)
    gate = CoordinatorGate(monkeypatch, method)
    await shop.begin_split(2)
    await gate.reached.wait()
    _, info = await shop.database.cancel_split(shop.request(), NAME)
    assert info.split is not None
    assert info.split.state == "cancelling"
    gate.open()
    await shop.put("late")
    await shop.wait_for_split_end()
    assert shop.record.groups == (shop.record.group,)
    assert len(await shop.find()) == 11
    with pytest.raises(Conflict, match="is not being split"):
        await shop.database.cancel_split(shop.request(), NAME)
    await shop.split(2)
    assert len(await shop.find()) == 11


@pytest.mark.extended
@pytest.mark.parametrize("calls", range(1, 8))
async def test_the_next_leader_finishes_what_a_dead_coordinator_has_begun(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, calls: int
) -> None:
    ids = await shop.create(2, 20)
    counter, reached = count(1), asyncio.Event()

    async def hang_after_nth_call(
        copy: SplitCopier, method: Callable[..., Awaitable[object]], *arguments: object
    ) -> object:
        done = await method(copy, *arguments)
        if next(counter) == calls:
            reached.set()
            await asyncio.Event().wait()
        return done

    for name in ("broadcast", "_send_schema_update"):
        monkeypatch.setattr(SplitCopier, name, partialmethod(hang_after_nth_call, getattr(SplitCopier, name)))
    await shop.begin_split(3)
    await reached.wait()
    leader = shop.world.node("n1").replicas[CATALOG_GROUP].core.leader
    assert leader is not None
    await shop.world.kill(leader)
    shop.node = next(iter(shop.world.processes))
    await shop.put("late")
    await shop.wait_for_split_end()
    assert len(shop.record.parts) == 3
    assert [each["_id"] for each in await shop.find()] == ["late", *ids]


@pytest.mark.extended
async def test_a_split_is_cancelled_if_the_copy_differs_from_the_original(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(1, 10)
    monkeypatch.setattr(export.SplitExport, "_scan_documents", lambda *_: export.ALL_SCANNED)
    await shop.begin_split(2)
    await shop.wait_for_split_end()
    info = await shop.database.database_info(shop.request(), NAME)
    assert info.split is not None
    assert (info.split.state, info.parts) == ("cancelled", ())
    assert "the copy of orders differs" in info.split.detail
    await shop.put("late")
    assert len(await shop.find()) == 11


@pytest.mark.extended
async def test_a_node_that_has_missed_the_split_reads_from_the_new_shards(shop: ShopFixture) -> None:
    ids = await shop.create(1, 10)
    away = next(node for node in shop.record.replicas if node != "n1")
    await shop.world.stop(away)
    await shop.split(2)
    written = shop.request()
    await shop.put(ids[0], request=written, n=7)
    await shop.world.start(away)
    session = shop.request()._replace(consistency="stale", min_index=written.report.indexes)
    found = await get_document_or_none(shop.world.database(away), session, NAME, "orders", ids[0])
    assert found is not None
    assert b'"n":7' in found.body


@pytest.mark.extended
async def test_an_impossible_split_is_rejected_before_it_starts(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(2, 10)
    for parts in (0, 65, "many", True, 1):
        with pytest.raises(InvalidRequest):
            await shop.begin_split(parts)
    await let_pass(3)
    with monkeypatch.context() as full:
        full.setattr(LoadTracker, "free_bytes", lambda *_: 10)
        with pytest.raises(LimitReached, match="no room for a split"):
            await shop.begin_split(4)
    await shop.database.create_database(shop.request(), "copy", {})
    await shop.database.record_restore(shop.request(), "copy", {"of": NAME}, None)
    with pytest.raises(Conflict, match="is being restored"):
        await shop.database.set_shard_count(shop.request(), "copy", 2)
    gate = CoordinatorGate(monkeypatch, "catch_up")
    await shop.begin_split(4)
    await shop.begin_split(4)
    with pytest.raises(Conflict, match="is being split into 4 shards"):
        await shop.begin_split(8)
    await gate.reached.wait()
    info = await shop.database.database_info(shop.request(), NAME)
    assert info.split == ("copying", 4, "", 0, 10)
    await shop.database.drop_database(shop.request(), NAME)
    gate.open()
    await shop.world.wait_until("all groups are gone", lambda: len(shop.world.node("n1").replicas) <= 2)


@pytest.mark.extended
async def test_auto_mode_splits_a_large_shard_and_reports_the_reason(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splitting, "SHARD_BYTES_LARGE", 1000)
    await shop.create(1, 60)
    await shop.begin_split("auto")
    await let_pass(15)
    info = await shop.database.database_info(shop.request(), NAME)
    assert (len(info.parts), info.is_auto) == (2, True)
    assert info.split is not None
    assert info.split.detail.startswith(f"group {info.group} had ")
    await shop.begin_split(2)
    assert not shop.record.resharding.is_auto
    # Applications create their database on every start, with its original options.
    await shop.database.create_database(shop.request(), NAME, {})
