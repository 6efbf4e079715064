"""A change feed continues across splits without gaps or duplicates."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from raftdoc.database.changes import batches
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.routing.directory import database_machine
from tests.database.resharding.shop import NAME, CoordinatorGate, ShopFixture, encode_document

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


class SplitFeedReader:
    def __init__(
        self,
        shop: ShopFixture,
        since: FeedStart,
        subject: FeedScopeParameters = FeedScopeParameters(),  # noqa: B008
    ) -> None:
        self._shop, self._since, self._scope = shop, since, FeedScope(subject)
        self.events: list[tuple[str, Any, Any]] = []

    async def read(self, wait_ms: int = 0) -> int:
        found = await self._shop.database.follow_feed(
            self._shop.request(), NAME, self._scope, self._since, wait_ms=wait_ms
        )
        self._since = encode_token(found.epoch, self._scope.name, found.batch.reached)
        for event in found.batch.events:
            number = orjson.loads(event.document or b"{}").get("n")
            self.events.append((event.operation, event.id and orjson.loads(event.id), number))
        return len(found.batch.events)

    async def drain(self) -> None:
        while await self.read(200):
            pass

    def values_for(self, id: str) -> list[Any]:
        return [number for _, its_id, number in self.events if its_id == id]


@pytest.mark.parametrize("counts", [(1, 3, 2, 3), (2, 4)])
async def test_tokens_of_every_layout_get_each_change_once_and_in_order(
    shop: ShopFixture, counts: tuple[int, ...]
) -> None:
    ids = await shop.create(counts[0], 8)
    late, prompt = (
        SplitFeedReader(shop, "now"),
        SplitFeedReader(shop, "now", FeedScopeParameters("orders", {"n": {"$gte": 0}})),
    )
    await late.read()
    await prompt.read()
    for number, parts in enumerate((*counts[1:], None), 1):
        for id in ids:
            await shop.put(id, n=number)
        await prompt.drain()
        if parts:
            await shop.split(parts)
    await shop.database.drop_collection(shop.request(), NAME, "orders")
    shop.node = "n4"
    oldest = SplitFeedReader(shop, "start")
    for feed in (late, prompt, oldest):
        await feed.drain()
        assert [feed.values_for(id) for id in ids] == [[*range(1, len(counts) + 1)]] * len(ids)
        assert [each[0] for each in feed.events[-2:]] == ["replace", "drop"]


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_feed_that_waits_during_the_switch_receives_the_next_change(shop: ShopFixture, parts: int) -> None:
    await shop.create(parts, 1)
    feed = SplitFeedReader(shop, "now")
    await feed.read()
    waiting = asyncio.ensure_future(feed.read(25_000))
    await shop.split(3)
    await shop.put("a", n=1)
    assert await waiting == 1


@pytest.mark.parametrize("counts", [(1, 3), (2, 4)])
async def test_a_feed_snapshot_continues_in_the_new_shards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, int]
) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 4000)
    ids = await shop.create(counts[0], 100)
    feed = SplitFeedReader(shop, "documents")
    assert 0 < await feed.read() < 100
    for id in (ids[0], ids[-1]):
        await shop.put(id, n=1)
    await shop.split(counts[1])
    await shop.put(ids[0], n=2)
    await feed.drain()
    assert [feed.values_for(id) for id in ids] == [[0, 1, 2], *[[0]] * 98, [1]]
    assert [each[0] for each in feed.events].count("ready") == 1


@pytest.mark.parametrize("counts", [(3, 2), (2, 3, 2), (4, 3, 5), (1, 3, 2)])
@pytest.mark.parametrize("options", [{}, {"near": "/"}], ids=["plain", "near"])
async def test_a_snapshot_sends_each_document_once_whatever_the_numbers_of_shards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, ...], options: dict[str, object]
) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 2000)
    await shop.create(counts[0])
    await shop.database.create_collection(shop.request(), NAME, "orders", options)
    ids = [f"{number % 17}/{number}" for number in range(60)]
    await shop.database.create_documents(
        shop.request(), NAME, "orders", [(id, encode_document(id, n=0)) for id in ids], atomic=False
    )
    feed = SplitFeedReader(shop, "documents")
    while len(feed.events) < 12:
        await feed.read()
    for number, parts in enumerate(counts[1:], 1):
        await shop.split(parts)
        if options:
            # Otherwise the feed reads these changes only when their shards have retired.
            await feed.read()
        for id in ids[::4]:
            await shop.put(id, n=number)
    assert ("ready", b"", None) not in feed.events
    await feed.drain()
    for id in ids:
        numbers, last = feed.values_for(id), len(counts) - 1 if id in ids[::4] else 0
        assert numbers == [*range(numbers[0], last + 1)], id
    assert sorted(id for operation, id, _ in feed.events if operation == "insert") == sorted(ids)
    assert [each[0] for each in feed.events].count("ready") == 1


async def test_a_snapshot_token_stores_its_last_id_once_for_all_new_shards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 1)
    await shop.create(1)
    for number in range(12):
        await shop.put(f"{number:0300}")
    feed = SplitFeedReader(shop, "documents")
    await feed.read()
    await shop.split(8)
    await feed.read()
    assert len(feed._since) < 6 * 300


def _change_log_states(shop: ShopFixture) -> list[bool]:
    """Return whether the change log is on, for each replica of the database."""
    replicas = [
        process.node.replicas.get(group) for process in shop.world.processes.values() for group in shop.record.groups
    ]
    return [database_machine(replica).change_log is not None for replica in replicas if replica is not None]


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_change_log_enabled_only_for_a_split_is_disabled_afterwards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int, is_cancelled: bool
) -> None:
    await shop.create(parts, 4)
    gate = CoordinatorGate(monkeypatch, "catch_up")
    await shop.begin_split(3)
    await gate.reached.wait()
    await shop.put("a", n=1)
    assert any(_change_log_states(shop))
    if is_cancelled:
        await shop.database.cancel_split(shop.request(), NAME)
    gate.open()
    await shop.wait_for_split_end()
    await shop.world.wait_until("every log is off", lambda: not any(_change_log_states(shop)))
    assert len(await shop.find()) == 5


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_feed_that_begins_during_the_copy_keeps_the_change_log_on(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    await shop.create(parts, 4)
    gate = CoordinatorGate(monkeypatch, "catch_up")
    await shop.begin_split(3)
    await gate.reached.wait()
    feed = SplitFeedReader(shop, "now")
    await feed.read()
    await shop.put("a", n=1)
    gate.open()
    await shop.wait_for_split_end()
    await shop.put("a", n=2)
    await feed.drain()
    assert feed.values_for("a") == [1, 2]


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_feed_can_end_at_a_snapshot_from_before_or_after_a_split(shop: ShopFixture, parts: int) -> None:
    await shop.create(parts, 1)
    since = SplitFeedReader(shop, "now")
    await since.read()
    states = []
    for number in (1, 2):
        await shop.put("a", n=number)
        request = shop.request()._replace(consistency="snapshot")
        await shop.database.list_collections(request, NAME)
        states.append(request.report.indexes)
        await shop.put("b", n=number)
        await shop.split(2 + number)
    for state, numbers in zip(states, ([1], [1, 1, 2]), strict=True):
        feed = SplitFeedReader(shop, since._since, FeedScopeParameters(until=state))
        while not feed.events or feed.events[-1][0] != "end":
            await feed.read()
        assert [each[2] for each in feed.events[:-1]] == numbers
