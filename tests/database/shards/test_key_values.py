"""The rules for the option `shard_key` and for its values, which are the same with and without shards."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import product
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.errors import Conflict, InvalidDocument, InvalidRequest
from raftdoc.query.collections.options import build_initial_options, check_options, select_creation_time_options
from tests.database.shards.keyed import KEYED, Desk, delete_item, insert_item
from tests.database.world import InProcessCluster


@pytest_asyncio.fixture(params=[1, 4], ids=["unsharded", "sharded"])
async def desk(request: pytest.FixtureRequest) -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        yield await Desk(world).create(request.param)


async def test_every_write_can_change_the_value(desk: Desk) -> None:
    await desk.insert(0, "")
    writes: list[Callable[[str], Awaitable[object]]] = [
        lambda tenant: desk.put(0, tenant),
        lambda tenant: desk.change({"_id": 0}, {"$set": {"tenant": tenant}}),
        lambda tenant: desk.change({}, {"tenant": tenant}),
        lambda tenant: desk.change({}, {"$set": {"tenant": tenant}}, multi=True),
        lambda tenant: desk.change({}, [{"$set": {"tenant": tenant}}], multi=True, atomic=True),
        lambda tenant: desk.commit(delete_item(0), insert_item(0, tenant)),
    ]
    for write, tenant in product(writes, "abc"):
        await write(tenant)
        assert await desk.find({"tenant": tenant}) == await desk.find({}) == [{"_id": 0, "tenant": tenant}]
        assert await desk.get(0) == {"_id": 0, "tenant": tenant}


async def test_update_changes_each_moving_document_once(desk: Desk) -> None:
    await desk.insert_many({id: id for id in range(150)})
    assert (await desk.change({}, {"$inc": {"tenant": 1}}, multi=True)).modified == 150
    assert {each["tenant"] - each["_id"] for each in await desk.find({})} == {1}


async def test_array_is_rejected_with_the_name_of_its_document(desk: Desk) -> None:
    await desk.insert("ink", "a")
    with pytest.raises(InvalidDocument, match="document ink"):
        await desk.change({"_id": "ink"}, {"$set": {"tenant": ["b"]}})
    assert await desk.get("ink") == {"_id": "ink", "tenant": "a"}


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


async def test_changed_placement_awaits_a_split(desk: Desk) -> None:
    waiting = {"awaits_split": True, "placed_as": KEYED}
    for changes, options in (
        ({"shard_key": "owner.id"}, {"shard_key": "owner.id", **waiting}),
        ({"shard_key": None, "near": "/"}, {"near": "/", **waiting}),
        ({"near": None}, waiting),
        (KEYED, KEYED),
    ):
        await desk.store.set_collection_options(*desk.target, dict(changes))
        assert await desk.options() == options


async def test_collection_becomes_whole_only_before_its_database_has_shards(desk: Desk) -> None:
    change = desk.store.set_collection_options(*desk.target, {"shard_key": None, "whole": True})
    if getattr(desk.store.record_of("desk"), "parts", ()):
        with pytest.raises(Conflict, match="once the database has shards"):
            await change
    else:
        assert (await change)[1].options == {"whole": True}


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
        with pytest.raises(InvalidDocument):
            await desk.put(1, ["a"])
        assert await desk.find({"tenant": "b"}) == [{"_id": 1, "tenant": "b"}]


@pytest.mark.parametrize(
    "options",
    [
        {"shard_key": "a..b"},
        {"shard_key": "_id"},
        {"shard_key": 1},
        {**KEYED, "near": "/"},
        {**KEYED, "whole": True},
        {**KEYED, "insertion_order": True},
        {**KEYED, "cap_bytes": 4096},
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
