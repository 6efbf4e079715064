"""A feed goes through splits without a gap and without a repeat."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from raftdoc.database.changes import batches
from raftdoc.database.changes.feeds import Since
from raftdoc.database.changes.scope import Scope, Subject
from raftdoc.database.changes.token import encode_token
from tests.database.resharding.shop import NAME, Shop

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


class Feed:
    def __init__(self, shop: Shop, since: Since, subject: Subject = Subject()) -> None:  # noqa: B008
        self._shop, self._since, self._scope = shop, since, Scope(subject)
        self.events: list[tuple[str, Any, Any]] = []

    async def read(self, wait_ms: int = 0) -> int:
        found = await self._shop.database.follow(self._shop.request(), NAME, self._scope, self._since, wait_ms=wait_ms)
        self._since = encode_token(found.epoch, self._scope.name, found.batch.reached)
        for event in found.batch.events:
            number = orjson.loads(event.document or b"{}").get("n")
            self.events.append((event.operation, event.id and orjson.loads(event.id), number))
        return len(found.batch.events)

    async def drain(self) -> None:
        while await self.read(200):
            pass

    def of(self, id: str) -> list[Any]:
        return [number for _, its_id, number in self.events if its_id == id]


@pytest.mark.parametrize("counts", [(1, 3, 2, 3), (2, 4)])
async def test_tokens_of_every_layout_get_each_change_once_and_in_order(shop: Shop, counts: tuple[int, ...]) -> None:
    ids = await shop.create(counts[0], 8)
    late, prompt = Feed(shop, "now"), Feed(shop, "now", Subject("orders", {"n": {"$gte": 0}}))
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
    oldest = Feed(shop, "start")
    for feed in (late, prompt, oldest):
        await feed.drain()
        assert [feed.of(id) for id in ids] == [[*range(1, len(counts) + 1)]] * len(ids)
        assert [each[0] for each in feed.events[-2:]] == ["replace", "drop"]


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_feed_that_waits_during_the_switch_hears_of_the_next_change(shop: Shop, parts: int) -> None:
    await shop.create(parts, 1)
    feed = Feed(shop, "now")
    await feed.read()
    waiting = asyncio.ensure_future(feed.read(25_000))
    await shop.split(3)
    await shop.put("a", n=1)
    assert await waiting == 1


@pytest.mark.parametrize("counts", [(1, 3), (2, 4)])
async def test_a_snapshot_goes_on_in_the_new_shards(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, int]
) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 4000)
    ids = await shop.create(counts[0], 100)
    feed = Feed(shop, "documents")
    assert 0 < await feed.read() < 100
    for id in (ids[0], ids[-1]):
        await shop.put(id, n=1)
    await shop.split(counts[1])
    await shop.put(ids[0], n=2)
    await feed.drain()
    assert [feed.of(id) for id in ids] == [[0, 1, 2], *[[0]] * 98, [1]]
    assert [each[0] for each in feed.events].count("ready") == 1


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_feed_ends_with_a_state_from_before_or_after_the_split(shop: Shop, parts: int) -> None:
    await shop.create(parts, 1)
    since = Feed(shop, "now")
    await since.read()
    states = []
    for number in (1, 2):
        await shop.put("a", n=number)
        request = shop.request()
        request.consistency = "snapshot"
        await shop.database.collections(request, NAME)
        states.append(request.indexes)
        await shop.put("b", n=number)
        await shop.split(2 + number)
    for state, numbers in zip(states, ([1], [1, 1, 2]), strict=True):
        feed = Feed(shop, since._since, Subject(until=state))
        while not feed.events or feed.events[-1][0] != "end":
            await feed.read()
        assert [each[2] for each in feed.events[:-1]] == numbers
