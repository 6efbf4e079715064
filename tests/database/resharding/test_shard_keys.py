"""Splits of collections with a shard key, and of those whose key is new."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

import pytest

from raftdoc.database.changes import batches
from raftdoc.database.resharding.copying import SplitCopier
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.errors import Compacted
from raftdoc.statemachine.documents.update_steps import BulkMode
from tests.database.resharding.shop import NAME, ShopFixture, encode_document, increment_item
from tests.database.resharding.test_feeds import SplitFeedReader

KEYED: dict[str, object] = {"shard_key": "of"}
starts = pytest.mark.parametrize(("parts", "is_new"), [(1, False), (3, False), (3, True)], ids=["one", "keyed", "new"])


async def create(shop: ShopFixture, parts: int, document_count: int, *, is_new: bool) -> list[str]:
    """Create orders of 17 tenants. If the key `is_new`, the collection gets it after its documents."""
    await shop.create(parts)
    await shop.database.create_collection(shop.request(), NAME, "orders", {} if is_new else KEYED)
    items = [(id := f"o{number:04d}", encode_document(id, of=number % 17, n=0)) for number in range(document_count)]
    await shop.database.create_documents(shop.request(), NAME, "orders", items, atomic=False)
    await shop.database.set_collection_options(shop.request(), NAME, "orders", KEYED)
    return [id for id, _ in items]


async def options_of(shop: ShopFixture) -> dict[str, Any]:
    return (await shop.database.collection_info(shop.request(), NAME, "orders")).options


async def delete(shop: ShopFixture, id: str) -> None:
    await shop.database.delete_document(shop.request(), NAME, "orders", id, if_match=None)


@starts
async def test_split_places_by_the_key_and_frees_deleted_ids(shop: ShopFixture, parts: int, is_new: bool) -> None:
    ids = await create(shop, parts, 34, is_new=is_new)
    await delete(shop, ids[0])
    await shop.split(3)
    assert await options_of(shop) == {**KEYED, **({"placed_by_split": 1} if is_new else {})}
    assert [len(await shop.find(filter={"of": tenant})) for tenant in range(17)] == [1, *[2] * 16]
    assert [await shop.get(id) is not None for id in ids] == [False, *[True] * 33]
    await shop.put(ids[0], of=5)
    await shop.put(ids[1], of=5)
    assert len(await shop.find(filter={"of": 5})) == 4


@pytest.mark.parametrize("parts", [1, 3])
async def test_id_that_gets_another_value_during_the_copy_leaves_no_copy_behind(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    ids, catch_up = await create(shop, parts, 12, is_new=True), SplitCopier.catch_up

    async def copy_then_reinsert(*arguments: Any) -> bool:
        monkeypatch.setattr(SplitCopier, "catch_up", catch_up)
        is_complete = await catch_up(*arguments)
        for id in ids:
            await delete(shop, id)
            await shop.put(id, of=id)
        return is_complete

    monkeypatch.setattr(SplitCopier, "catch_up", copy_then_reinsert)
    await shop.split(4)
    assert await shop.find() == [{"_id": id, "of": id} for id in ids]
    assert all([await shop.get(id) for id in ids])


async def test_documents_that_move_between_old_shards_during_the_copy_are_copied_once(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, catch_up = await create(shop, 3, 24, is_new=False), SplitCopier.catch_up

    async def copy_then_move(*arguments: Any) -> bool:
        monkeypatch.setattr(SplitCopier, "catch_up", catch_up)
        is_complete = await catch_up(*arguments)
        for number, id in enumerate(ids):
            if number % 2:
                await delete(shop, id)
            await shop.put(id, of=id)
        return is_complete

    monkeypatch.setattr(SplitCopier, "catch_up", copy_then_move)
    await shop.split(2)
    assert await shop.find() == [{"_id": id, "of": id} for id in ids]
    assert all([await shop.get(id) for id in ids])


async def test_key_that_is_added_during_the_copy_waits_for_the_next_split(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, catch_up = await shop.create(2, 12), SplitCopier.catch_up

    async def copy_then_add_key(*arguments: Any) -> bool:
        is_complete = await catch_up(*arguments)
        await shop.database.set_collection_options(shop.request(), NAME, "orders", KEYED)
        return is_complete

    monkeypatch.setattr(SplitCopier, "catch_up", copy_then_add_key)
    for state in ({"awaits_split": True}, {"placed_by_split": 2}):
        await shop.split(3)
        assert await options_of(shop) == KEYED | state
        assert len(await shop.find(filter={"of": None})) == len(ids)
        assert all([await shop.get(id) for id in ids])


async def test_invalid_value_from_before_the_key_cancels_the_split_until_it_is_replaced(shop: ShopFixture) -> None:
    await shop.create(1)
    await shop.put("a", of="x" * 5000)
    await shop.database.set_collection_options(shop.request(), NAME, "orders", KEYED)
    await shop.begin_split(2)
    await shop.wait_for_split_end()
    assert "invalid value of the shard key of" in shop.record.resharding.note
    await shop.put("a", of="x")
    await shop.split(2)
    assert await shop.find(filter={"of": "x"}) == [{"_id": "a", "of": "x"}]


@starts
@pytest.mark.long
async def test_requests_that_the_switch_interrupts_change_each_document_once(
    shop: ShopFixture, parts: int, is_new: bool
) -> None:
    ids, rounds = await create(shop, parts, 900, is_new=is_new), [0, 0]
    split = asyncio.ensure_future(shop.split(4))

    async def update(client: int) -> None:
        spec = UpdateSpec(filter={"n": 0}, update={"$inc": {f"by{client}": 1}}, multi=True)
        while not split.done():
            request = shop.request(f"update{rounds[client]}" if client else None)
            assert (await shop.database.change_documents(request, NAME, "orders", spec)).modified == len(ids)
            rounds[client] += 1

    async def insert() -> int:
        for number in count():
            items = [(id := f"{number}/{line}", encode_document(id, of=line % 17)) for line in range(40)]
            for _ in range(2):
                done = await shop.database.create_documents(
                    shop.request(f"{number}"), NAME, "orders", items, atomic=False
                )
                assert all(each.is_ok for each in done)
            if split.done():
                break
        return number

    *_, last = await asyncio.gather(split, update(0), update(1), insert())
    assert len(await shop.find(filter={"by0": rounds[0], "by1": rounds[1]})) == len(ids)
    # The retry of the first bulk is divided as it was in the old shards.
    items = [(id := f"0/{line}", encode_document(id, of=line % 17)) for line in range(40)]
    assert all(
        each.replayed
        for each in await shop.database.create_documents(shop.request("0"), NAME, "orders", items, atomic=False)
    )
    assert len(await shop.find(filter={"n": None})) == 40 * (last + 1)


async def test_bulk_that_was_only_registered_before_its_collection_was_placed_runs_once(shop: ShopFixture) -> None:
    ids = await create(shop, 3, 6, is_new=True)
    await shop.database.components.primary.register_key(shop.request("k"), NAME, "orders")
    await shop.split(3)
    for _ in range(2):
        await shop.database.write_bulk(
            shop.request("k"), NAME, "orders", [*map(increment_item, ids)], mode=BulkMode.UNORDERED, bytes_max=1000
        )
    assert len(await shop.find(filter={"n": 1})) == len(ids)
    assert (await shop.database.get_request_status(shop.request(), NAME, "k")).is_finished


async def test_retry_of_a_multi_upsert_does_not_insert_again_after_its_collection_was_placed(shop: ShopFixture) -> None:
    await create(shop, 3, 3, is_new=True)
    for new_id in "abc":
        spec = UpdateSpec(filter={"of": 9}, update={"$inc": {"n": 1}}, multi=True, upsert=True, new_id=new_id)
        assert (await shop.database.change_documents(shop.request("k"), NAME, "orders", spec)).upserted_id == "a"
        await shop.split(3)
    assert await shop.find(filter={"of": 9}) == [{"_id": "a", "of": 9, "n": 1}]


@pytest.mark.parametrize(
    ("before", "record"), [({"n": 0}, "record_answer"), (None, "record_answer"), ({"n": "text"}, "record_rejection")]
)
async def test_update_that_is_delayed_until_its_collection_is_placed_gets_the_result_of_its_retry(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, before: dict[str, Any] | None, record: str
) -> None:
    await create(shop, 3, 2, is_new=True)
    if before is not None:
        await shop.put("late", of=3, **before)
    spec, write_record = (
        UpdateSpec(filter={"of": 3}, update={"$inc": {"n": 1}}),
        getattr(CrossShardTransactions, record),
    )

    async def send() -> int:
        return (await shop.database.change_documents(shop.request("k", is_fresh=True), NAME, "orders", spec)).modified

    async def split_and_retry_first(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(CrossShardTransactions, record, write_record)
        await shop.put("late", of=3, n=0)
        await shop.split(3)
        assert await send() == 1
        return await write_record(*arguments, **options)

    monkeypatch.setattr(CrossShardTransactions, record, split_and_retry_first)
    assert await send() == 1
    assert shop.record.layout == 1
    assert [each["n"] for each in await shop.find(filter={"of": 3})] == [1]


async def begin_snapshot(shop: ShopFixture, monkeypatch: pytest.MonkeyPatch) -> SplitFeedReader:
    monkeypatch.setattr(batches, "BATCH_BYTES", 2000)
    feed = SplitFeedReader(shop, "documents")
    while len(feed.events) < 12:
        await feed.read()
    return feed


@starts
async def test_feed_snapshot_sends_each_document_once(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int, is_new: bool
) -> None:
    ids = await create(shop, parts, 60, is_new=is_new)
    feed = await begin_snapshot(shop, monkeypatch)
    await shop.split(4)
    for document in (await shop.find())[::4]:
        await shop.put(document["_id"], of=document["of"], n=1)
    await feed.drain()
    assert sorted(id for operation, id, _ in feed.events if operation == "insert") == ids
    assert [feed.values_for(id)[-1] for id in ids] == [1, 0, 0, 0] * 15


async def test_feed_snapshot_that_outlasts_two_placements_has_to_begin_again(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create(shop, 3, 60, is_new=True)
    feed = await begin_snapshot(shop, monkeypatch)
    await shop.split(4)
    await shop.split(2)
    with pytest.raises(Compacted, match="split twice"):
        await feed.drain()
