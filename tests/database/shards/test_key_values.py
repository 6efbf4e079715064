"""The rules for the option `shard_key` and for its values, which are the same with and without shards."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.errors import InvalidDocument, InvalidRequest, UpdateRefused
from raftdoc.query.collections.options import build_initial_options, check_options, select_creation_time_options
from tests.database.shards.keyed import KEYED, Desk
from tests.database.world import InProcessCluster


@pytest_asyncio.fixture(params=[1, 4], ids=["unsharded", "sharded"])
async def desk(request: pytest.FixtureRequest) -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        yield await Desk(world).create(request.param)


async def test_no_write_changes_the_value(desk: Desk) -> None:
    await desk.insert_many(dict.fromkeys(range(8), 1))
    for tenant in "abcdef":
        for write in (
            desk.put(0, tenant),
            desk.change({"_id": 0}, {"$set": {"tenant": tenant}}),
            desk.change({"tenant": 1}, {"tenant": tenant}),
            desk.change({}, {"$set": {"tenant": tenant}}, multi=True),
            desk.change({"_id": 0}, [{"$unset": "tenant"}]),
        ):
            with pytest.raises(UpdateRefused) as refusal:
                await write
            assert refusal.value.mongo_code == 66
    await desk.put(0, 1.0, n=1)
    assert len(await desk.find({"tenant": 1})) == 8


async def test_invalid_value_is_rejected_and_reserves_nothing(desk: Desk) -> None:
    for value in ([], ["a"], {"$regularExpression": {"pattern": "a", "options": ""}}, "x" * 5000):
        with pytest.raises(InvalidDocument):
            await desk.insert(0, value)
    codes = await desk.insert_many({0: "a", 1: "a", 2: ["a"], 3: "a", 4: {"of": [1]}})
    assert codes == ["ok", "ok", "invalid_document", "ok", "ok"]


async def test_missing_value_counts_as_null(desk: Desk) -> None:
    await desk.store.create_document(*desk.target, 0, b'{"_id":0}')
    await desk.insert(1, None)
    assert (await desk.change({"tenant": None}, {"$set": {"tenant": None, "n": 1}}, multi=True)).modified == 2
    assert len(await desk.find({"tenant": None})) == 2


async def test_key_cannot_be_changed_or_removed(desk: Desk) -> None:
    await desk.store.set_collection_options(*desk.target, KEYED)
    for other in ("owner", None):
        with pytest.raises(InvalidRequest, match="cannot be changed"):
            await desk.store.set_collection_options(*desk.target, {"shard_key": other})
    assert await desk.options() == KEYED


@pytest.mark.parametrize("parts", [1, 3])
async def test_collection_with_documents_gets_a_key_once_its_values_are_valid(parts: int) -> None:
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(parts, {})
        await desk.insert_many({0: "a", 1: ["b"]})
        with pytest.raises(InvalidDocument, match="document 1"):
            await desk.store.set_collection_options(*desk.target, KEYED)
        await desk.put(1, "b")
        await desk.store.set_collection_options(*desk.target, KEYED)
        assert await desk.options() == {**KEYED, "awaits_split": True}
        assert not (await desk.store.create_collection(*desk.target, KEYED))[0].created
        with pytest.raises(UpdateRefused):
            await desk.put(1, "a")
        assert await desk.find({"tenant": "b"}) == [{"_id": 1, "tenant": "b"}]


@pytest.mark.parametrize(
    "options",
    [
        {"shard_key": "a.b"},
        {"shard_key": "_id"},
        {"shard_key": 1},
        {**KEYED, "near": "/"},
        {**KEYED, "whole": True},
        {**KEYED, "insertion_order": True},
        {**KEYED, "cap_bytes": 4096},
        {**KEYED, "collation": {"locale": "en", "strength": 1}},
        {**KEYED, "view_on": "other"},
    ],
)
def test_impossible_key_is_rejected(options: dict[str, Any]) -> None:
    def build() -> None:
        check_options(options)
        build_initial_options(options)

    with pytest.raises(InvalidRequest) as error:
        build()
    assert (error.value.code, error.value.mongo_code) == ("invalid_request", 72)


def test_restore_creates_a_collection_with_its_key_unless_that_awaits_a_split() -> None:
    assert select_creation_time_options({**KEYED, "placed_by_split": 2}) == KEYED
    assert select_creation_time_options({**KEYED, "awaits_split": True}) == {}
