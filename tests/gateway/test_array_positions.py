"""A unique index on a path such as `emails.0.address` guards only that element, with one shard and with three."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError

from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from tests.database.world import InProcessCluster

from .drivers import collect_ids
from .test_collection_kinds import shop

__all__ = ["shop"]

PATH = "emails.0.address"


async def check_first_address_is_unique(users: Any) -> None:
    await users.insert_many([{"_id": name, "emails": [{"address": name}, {"address": "x"}]} for name in "abc"])
    with pytest.raises(DuplicateKeyError):
        await users.insert_one({"emails": [{"address": "a"}]})
    await users.delete_one({"_id": "a"})
    await users.insert_one({"_id": "d", "emails": [{"address": "a"}]})
    # As in MongoDB, null matches the objects that lack a field named `0`. The second query has a cached plan.
    assert await collect_ids(users.find({PATH: "a"})) == ["d"]
    assert await collect_ids(users.find({PATH: None})) == ["b", "c", "d"]


async def test_unique_index_on_a_position_ignores_the_other_elements(shop: Any) -> None:
    for _ in range(2):
        await shop.users.create_index(PATH, unique=True)
    await check_first_address_is_unique(shop.users)
    assert (await shop.users.index_information())[f"{PATH}_1"].keys() == {"v", "key", "unique"}


async def test_older_index_keeps_its_entries_until_it_is_replaced_by_a_unique_one(
    world: InProcessCluster, shop: Any
) -> None:
    await shop.users.insert_one({"_id": "old", "emails": [{"address": "old"}]})
    older = commands.create_index("users", parse_index_definition({"name": "first", "fields": {PATH: 1}}))
    database = world.database("n1")
    await database.components.writes.write(world.request(), "shop", older, collection="users")
    await shop.users.create_index(PATH, name="first")
    assert not (await database.list_indexes(world.request(), "shop", "users"))[0].info.definition.positional
    await database.components.index_changes.make_unique(world.request(), "shop", "users", "first", {"unique": True})
    await shop.users.delete_one({"_id": "old"})
    await check_first_address_is_unique(shop.users)
    assert (await shop.command("validate", "users"))["keysPerIndex"]["first"] == 3
