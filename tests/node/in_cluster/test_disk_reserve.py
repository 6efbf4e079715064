"""A group with full disks rejects new data, but still allows deletes, drops and cancelling a split."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count

import pytest

from raftdoc.database.files.layout import CHUNKS, FILES
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import id_key
from raftdoc.errors import TRANSIENT_ERRORS, DiskFull
from raftdoc.limits import MIB
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from tests.database.full_disks import RESERVE_BYTES, set_free_space, world_with_reserve
from tests.database.resharding.shop import NAME, CoordinatorGate, ShopFixture, increment_item
from tests.database.virtual_time import let_pass

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


def deletion(id: str) -> BulkItem:
    return BulkItem(id, update_steps.delete_step(id_key(id)), None, 0)


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("full", ["n1 n2 n3", "n2 n3"])
async def test_full_disk_allows_deletes_and_drops_and_rejects_other_writes_unlogged(parts: int, full: str) -> None:
    async with world_with_reserve() as world:
        shop, keys = ShopFixture(world), (f"k{number}" for number in count())
        ids, database = await shop.create(parts, 40), shop.database
        await database.create_index(shop.request(), NAME, "orders", {"fields": {"n": 1}, "name": "by_n"})
        await database.create_index(shop.request(), NAME, "users", {"fields": {"email": 1}, "unique": True})
        await shop.put("ada", "users", email="a")
        await let_pass(1)
        await set_free_space(world, full.split())
        await let_pass(1)

        replicas = world.node("n1").replicas.values()
        last_entries = [each.core.last_index for each in replicas]
        mixed = [deletion(ids[0]), increment_item(ids[1])]
        with pytest.raises(DiskFull):
            await shop.put("new", request=shop.request(next(keys)))
        with pytest.raises(DiskFull):
            await database.write_bulk(
                shop.request(next(keys)), NAME, "orders", mixed, mode=BulkMode.UNORDERED, bytes_max=MIB
            )
        with pytest.raises(DiskFull):
            await database.create_collection(shop.request(), NAME, "other", {})
        assert [each.core.last_index for each in replicas] == last_entries

        shop.node = "n2"
        database = shop.database
        await database.delete_document(shop.request(next(keys)), NAME, "orders", ids[0], if_match=None)
        await database.delete_document(shop.request(), NAME, "users", "ada", if_match=None)
        for first, mode in ((1, BulkMode.UNORDERED), (6, BulkMode.ORDERED), (11, BulkMode.ATOMIC)):
            items = [*map(deletion, ids[first : first + 5])]
            await database.write_bulk(shop.request(next(keys)), NAME, "orders", items, mode=mode, bytes_max=MIB)
        writes = [TransactionWrite("orders", deletion(id)) for id in ids[16:21]]
        await database.commit_transaction(shop.request(next(keys)), NAME, [], writes, bytes_max=MIB)
        for multi in (False, True):
            spec = UpdateSpec(filter={"_id": {"$lt": ids[30]}}, is_delete=True, multi=multi)
            await database.change_documents(shop.request(next(keys)), NAME, "orders", spec)
        assert [each["_id"] for each in await shop.find(sort={"_id": 1})] == ids[30:]
        await database.drop_index(shop.request(next(keys)), NAME, "orders", "by_n")
        await database.drop_collection(shop.request(next(keys)), NAME, "orders")
        assert [each.name for each in await database.list_collections(shop.request(), NAME)] == ["users"]
        await database.drop_database(shop.request(next(keys)), NAME)
        await world.wait_until(
            "the groups are gone", lambda: all(len(world.node(id).replicas) == 1 for id in world.ids)
        )


@pytest.mark.parametrize("step", ["catch_up", "drain"], ids=["copying", "frozen"])
async def test_split_can_be_cancelled_on_full_disks(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    async with world_with_reserve() as world:
        shop, gate = ShopFixture(world), CoordinatorGate(monkeypatch, step)
        ids = await shop.create(2, 10)
        await shop.begin_split(3)
        await gate.reached.wait()
        await set_free_space(world, world.ids)
        await let_pass(1)
        await shop.database.cancel_split(shop.request(), NAME)
        gate.open()
        await shop.wait_for_split_end()
        assert len(shop.record.groups) == 3
        await shop.database.delete_document(shop.request(), NAME, "orders", ids[0], if_match=None)


@pytest.mark.parametrize("parts", [1, 2])
async def test_file_and_its_chunks_can_be_deleted_on_a_full_disk(monkeypatch: pytest.MonkeyPatch, parts: int) -> None:
    monkeypatch.setattr("raftdoc.database.files.versions.FILE_KEPT_MS", -1000)

    async def content() -> AsyncIterator[bytes]:
        yield bytes(MIB)

    async with world_with_reserve(1) as world:
        shop = ShopFixture(world)
        await shop.create(parts)
        await shop.database.files.write(shop.request(), NAME, "film", content(), media_type="video/mp4")
        await set_free_space(world, world.ids)
        with pytest.raises(DiskFull):
            await shop.database.files.write(shop.request(), NAME, "other", content(), media_type="video/mp4")
        await shop.database.files.delete(shop.request(), NAME, "film")
        await world.processes[world.ids[0]].file_keeper.collect_garbage(NAME)
        assert await shop.find(FILES) == await shop.find(CHUNKS) == []


async def test_full_follower_uses_its_reserve_only_when_needed_for_the_quorum() -> None:
    async with world_with_reserve() as world:
        shop = ShopFixture(world)
        ids = await shop.create(1, 3)
        await set_free_space(world, ["n3"])
        await let_pass(1)
        await shop.put("late")
        await let_pass(1)
        cores = [world.node(id).replicas[shop.record.group].core for id in ("n1", "n3")]
        assert cores[1].last_index < cores[0].last_index

        await world.stop("n2")
        await shop.database.delete_document(shop.request(), NAME, "orders", ids[0], if_match=None)
        with pytest.raises(DiskFull):
            await shop.put("later")
        await set_free_space(world, ["n3"], 4 * RESERVE_BYTES)
        await shop.put("later")


async def test_delete_is_rejected_if_the_reserve_is_nearly_used_up() -> None:
    async with world_with_reserve(1) as world:
        shop = ShopFixture(world)
        ids = await shop.create(1, 1)
        await set_free_space(world, world.ids, RESERVE_BYTES // 4)
        with pytest.raises(TRANSIENT_ERRORS, match="disk is full"):
            await shop.database.delete_document(shop.request(), NAME, "orders", ids[0], if_match=None)


async def test_burst_of_deletes_on_a_full_disk_is_flushed_once_after_it_ends() -> None:
    async with world_with_reserve(1) as world:
        shop, flushes = ShopFixture(world), world.node("n1").metrics.flushes
        ids = await shop.create(1, 5)
        await set_free_space(world, world.ids)
        await let_pass(2)
        before = flushes.value
        for id in ids:
            await shop.database.delete_document(shop.request(), NAME, "orders", id, if_match=None)
            await let_pass(0.5)
        assert flushes.value == before
        await let_pass(4)
        assert flushes.value == before + 1
