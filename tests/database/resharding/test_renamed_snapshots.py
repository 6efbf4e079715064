"""The initial snapshot of a database survives renames, with and without shards, and across a split."""

from __future__ import annotations

from collections import defaultdict
from random import Random

import orjson
import pytest

from raftdoc.database.changes import batches
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from tests.database.resharding.shop import NAME, ShopFixture

NAMES = "abcd"
IDS = [f"{number % 5}/{number}" for number in range(12)]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("shard_counts", [(1,), (3,), (1, 2), (2, 3)], ids=str)
async def test_snapshot_sends_each_document_once_while_collections_are_renamed(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, shard_counts: tuple[int, ...]
) -> None:
    monkeypatch.setattr(batches, "EXAMINED_COUNT_MAX", 4)
    random, scope = Random(1), FeedScope(FeedScopeParameters())
    model: dict[str, dict[str, int]] = {}
    copy: dict[str, dict[str, int]] = defaultdict(dict)
    since: FeedStart = "documents"
    seen: list[str] = []

    async def fill(name: str, options: dict[str, object]) -> None:
        await shop.database.create_collection(shop.request(), NAME, name, options)
        model[name] = dict.fromkeys(IDS, 0)
        for id in IDS:
            await shop.put(id, name, n=0)

    async def read(wait_ms: int) -> bool:
        nonlocal since
        found = await shop.database.follow_feed(shop.request(), NAME, scope, since, wait_ms=wait_ms)
        since = encode_token(found.epoch, scope.name, found.batch.reached)
        for event in found.batch.events:
            seen.append(event.operation)
            if event.operation == "drop":
                copy.pop(event.collection, None)
            elif event.operation == "rename":
                copy[event.to] = copy.pop(event.collection, {})
            elif event.document is not None:
                document = orjson.loads(event.document)
                assert (document["_id"] in copy[event.collection]) == (event.operation != "insert")
                copy[event.collection][document["_id"]] = document["n"]
        return bool(found.batch.events)

    await shop.create(shard_counts[0])
    for name, options in zip(NAMES, [{"near": "/"}, {}, {"whole": True}, {"near": "/"}], strict=True):
        await fill(name, options)
    for step in range(1, 9):
        await read(0)
        if step == 2 and len(shard_counts) > 1:
            await shop.split(shard_counts[1])
        name = random.choice(sorted(model))
        for id in random.sample(IDS, 2):
            await shop.put(id, name, n=step)
            model[name][id] = step
        to = random.choice([each for each in "0" + NAMES if each != name and (step % 4 == 0 or each not in model)])
        await shop.database.rename_collection(shop.request(), NAME, name, to, drop_target=True)
        model[to] = model.pop(name)
    while await read(200):
        pass
    assert seen.index("rename") < seen.index("ready")
    assert seen.count("rename") == 8
    assert {name: documents for name, documents in copy.items() if documents} == model
