"""Ids are unique under a collection's default collation. Equal ids from before cluster version 6 stay usable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.errors import DuplicateKey, InvalidQuery, LimitReached, NotFound, NotIndexable
from raftdoc.limits import INDEXES_MAX, MIB
from raftdoc.query.collections.options import build_initial_options
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.indexes.work import IndexWorkReads
from tests.database.resharding.shop import ShopFixture
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import shrink_out_steps, write

PLACE = "shop", "users"
IGNORE_CASE = {"collation": {"locale": "en", "strength": 2}}
SPELLINGS = ["ada", "Ada", "aDa", "adA", "ADa", "AdA", "aDA", "ADA"]
"""Enough ids that some share a shard, and others do not."""


@pytest_asyncio.fixture(params=[{}, {"parts": 3}], ids=["unsharded", "sharded"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", request.param)
        yield world


def body_of(id: str) -> bytes:
    return orjson.dumps({"_id": id})


def insert_item(id: str) -> BulkItem:
    return BulkItem(id, update_steps.insert_step(id, body_of(id)), None, 20)


def create(world: InProcessCluster, id: str) -> Awaitable[Any]:
    return world.database("n1").create_document(world.request(), *PLACE, id, body_of(id))


def put(world: InProcessCluster, id: str) -> Awaitable[Any]:
    conditions: dict[str, Any] = {"if_match": None, "if_none_match": False}
    return world.database("n1").put_document(world.request(), *PLACE, id, body_of(id), **conditions)


def upsert(world: InProcessCluster, id: str) -> Awaitable[Any]:
    spec = UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}, upsert=True, collation={"locale": "simple"})
    return world.database("n1").change_documents(world.request(), *PLACE, spec)


def commit(world: InProcessCluster, *items: BulkItem) -> Awaitable[Any]:
    writes = [TransactionWrite("users", item) for item in items]
    return world.database("n1").commit_transaction(world.request(), "shop", [], writes, bytes_max=MIB)


async def insert_in_bulk(world: InProcessCluster, id: str) -> None:
    terms: dict[str, Any] = {"mode": BulkMode.UNORDERED, "bytes_max": MIB}
    await world.database("n1").write_bulk(world.request(), *PLACE, [insert_item(id)], **terms)


WRITES: dict[str, Callable[[InProcessCluster, str], Awaitable[Any]]] = {
    "create": create,
    "put": put,
    "upsert": upsert,
    "bulk": insert_in_bulk,
    "transaction": lambda world, id: commit(world, insert_item(id), insert_item(f"other {SPELLINGS.index(id)}")),
    "merge": lambda world, id: write(world, {"$merge": {"into": "users"}}, [{"_id": id}]),
}


async def stored_spellings(world: InProcessCluster) -> list[str]:
    query = {"filter": {"_id": {"$in": SPELLINGS}}, "collation": {"locale": "simple"}}
    found, _ = await find_first_page(world.database("n1"), world.request(), *PLACE, query)
    return sorted([each["_id"] for each in found])


@pytest.mark.parametrize("kind", WRITES)
async def test_only_one_spelling_of_an_id_is_stored(world: InProcessCluster, kind: str) -> None:
    async def try_write(id: str) -> None:
        with suppress(DuplicateKey):
            await WRITES[kind](world, id)

    await world.database("n1").create_collection(world.request(), *PLACE, IGNORE_CASE)
    await asyncio.gather(*map(try_write, SPELLINGS))
    (winner,) = await stored_spellings(world)
    for id in SPELLINGS:
        await try_write(id)
    assert await stored_spellings(world) == [winner]


@pytest.mark.parametrize("is_atomic", [False, True])
async def test_one_request_cannot_insert_two_spellings(world: InProcessCluster, is_atomic: bool) -> None:
    database, items = world.database("n1"), [(id, body_of(id)) for id in SPELLINGS]
    await database.create_collection(world.request(), *PLACE, IGNORE_CASE)
    with suppress(DuplicateKey):
        await database.create_documents(world.request(), *PLACE, items, atomic=is_atomic)
    assert await stored_spellings(world) == ([] if is_atomic else SPELLINGS[:1])


async def test_transaction_can_change_the_spelling_of_an_id(world: InProcessCluster) -> None:
    await world.database("n1").create_collection(world.request(), *PLACE, IGNORE_CASE)
    await create(world, SPELLINGS[-1])
    for old, new in zip([SPELLINGS[-1], *SPELLINGS], SPELLINGS, strict=False):
        await commit(world, BulkItem(old, update_steps.delete_step(id_key(old)), None, 20), insert_item(new))
        assert await stored_spellings(world) == [new]


async def test_concurrent_upserts_under_the_collation_change_one_document(world: InProcessCluster) -> None:
    database = world.database("n1")
    await database.create_collection(world.request(), *PLACE, IGNORE_CASE)
    specs = [UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}, upsert=True, **IGNORE_CASE) for id in SPELLINGS]
    await asyncio.gather(*[database.change_documents(world.request(), *PLACE, spec) for spec in specs])
    found, _ = await find_first_page(database, world.request(), *PLACE, {})
    assert [each["n"] for each in found] == [len(SPELLINGS)]


@pytest.mark.parametrize("step_size", [2, 100], ids=["large", "small"])
async def test_out_keeps_ids_unique(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, step_size: int) -> None:
    shrink_out_steps(monkeypatch, step_size)
    await world.database("n1").create_collection(world.request(), *PLACE, IGNORE_CASE)
    await create(world, "ADA")
    with pytest.raises(DuplicateKey):
        await write(world, {"$out": "users"}, [{"_id": id} for id in SPELLINGS])
    await write(world, {"$out": "users"}, [{"_id": id} for id in ("ada", "bob", "eve")])
    with pytest.raises(DuplicateKey):
        await create(world, "Ada")


async def test_capped_copy_keeps_ids_unique(world: InProcessCluster) -> None:
    await world.database("n1").create_collection(world.request(), *PLACE, IGNORE_CASE)
    await create(world, "ada")
    await world.database("n1").copy_capped(world.request(), *PLACE, "users", MIB)
    with pytest.raises(DuplicateKey):
        await create(world, "Ada")


async def test_index_of_the_ids_is_not_listed_and_cannot_be_removed(world: InProcessCluster) -> None:
    database = world.database("n1")
    await database.create_collection(world.request(), *PLACE, IGNORE_CASE)
    assert await database.list_indexes(world.request(), *PLACE) == []
    with pytest.raises(NotFound):
        await database.drop_index(world.request(), *PLACE, "_id_")
    with pytest.raises(NotFound):
        await database.change_index(world.request(), *PLACE, "_id_", {"prepare_unique": False})
    with pytest.raises(InvalidQuery, match="reserved"):
        await database.create_index(world.request(), *PLACE, {"name": "_id_", "fields": {"_id": 1}})


async def test_suspended_index_of_the_ids_rejects_inserts_but_not_updates(world: InProcessCluster) -> None:
    database = world.database("n1")
    await database.create_collection(world.request(), *PLACE, IGNORE_CASE)
    await create(world, "ada")
    await database.change_index(world.request(), *PLACE, "_id_", {"suspended": True})
    await upsert(world, "ada")
    with pytest.raises(NotIndexable, match="suspended"):
        await create(world, "Ada")
    await database.change_index(world.request(), *PLACE, "_id_", {"suspended": False})
    await wait_for_id_index(world, database)
    with pytest.raises(DuplicateKey):
        await create(world, "Ada")


async def wait_for_id_index(world: InProcessCluster, database: Database) -> None:
    for _ in range(100):
        with suppress(NotFound):
            if (await database.get_index(world.request(), *PLACE, "_id_")).info.definition.state == "ready":
                return
        await let_pass(0.1)
    pytest.fail("the index of the ids was not built")


async def check_old_spellings(world: InProcessCluster, old: list[str]) -> None:
    """Check that the ids `old` can be changed, and that no other spelling can join them."""
    for id in old:
        await put(world, id)
        await upsert(world, id)
    await commit(world, *[BulkItem(id, update_steps.replace_step(id_key(id), body_of(id)), None, 20) for id in old])
    for id in {*SPELLINGS} - {*old}:
        with pytest.raises(DuplicateKey):
            await create(world, id)
    assert await stored_spellings(world) == sorted(old)


async def test_equal_ids_of_an_earlier_version_survive_the_new_index_and_a_split(world: InProcessCluster) -> None:
    database, old = world.database("n1"), SPELLINGS[:5]
    # This is the command that a node sends below cluster version 6.
    command = commands.create_collection("users", build_initial_options(IGNORE_CASE))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(IndexWorkReads, "list_lacking_id_index", lambda _: [])
        await database.components.collection_writes.write(world.request(), *PLACE, command)
        for id in old:
            await create(world, id)
    await wait_for_id_index(world, database)
    await check_old_spellings(world, old)
    await ShopFixture(world).split(6)
    await check_old_spellings(world, old)
    for id in old:
        await database.delete_document(world.request(), *PLACE, id, if_match=None)
    await create(world, SPELLINGS[-1])


async def test_restore_brings_back_equal_ids_and_rejects_further_ones(world: InProcessCluster) -> None:
    database, old = world.database("n1"), SPELLINGS[:5]
    await database.record_restore(world.request(), "shop", {"attempt": "a"}, None)
    await database.create_collection(world.request()._replace(attempt="a"), *PLACE, IGNORE_CASE)
    for ids in (old[:3], old[3:]):
        items = [(id, body_of(id)) for id in ids]
        await database.create_documents(world.request()._replace(attempt="a"), *PLACE, items, atomic=False)
    await check_old_spellings(world, old)


async def test_restore_of_one_collection_brings_back_equal_ids(world: InProcessCluster) -> None:
    database, old, staging = world.database("n1"), SPELLINGS[:5], "users.restoring-0123abcd"
    await database.create_collection(world.request(), "shop", staging, IGNORE_CASE)
    for ids in (old[:3], old[3:]):
        items = [(id, body_of(id)) for id in ids]
        await database.create_documents(world.request(), "shop", staging, items, atomic=True)
    await database.rename_collection(world.request(), "shop", staging, "users", drop_target=False)
    await check_old_spellings(world, old)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_index_of_the_ids_does_not_count_toward_the_limit(world: InProcessCluster, is_batch: bool) -> None:
    database = world.database("n1")
    await database.create_collection(world.request(), *PLACE, IGNORE_CASE)

    def create_index(number: int) -> Awaitable[Any]:
        specification = {"fields": {f"f{number}": 1}}
        if is_batch:
            return database.create_indexes(world.request(), *PLACE, [specification])
        return database.create_index(world.request(), *PLACE, specification)

    await database.create_indexes(world.request(), *PLACE, [{"fields": {f"f{n}": 1}} for n in range(1, INDEXES_MAX)])
    await create_index(0)
    with pytest.raises(LimitReached):
        await create_index(INDEXES_MAX)
    await ShopFixture(world).split(6)
    assert len(await database.list_indexes(world.request(), *PLACE)) == INDEXES_MAX
    await create(world, "ada")
    with pytest.raises(DuplicateKey):
        await create(world, "Ada")


async def test_capped_collection_frees_the_ids_that_it_evicts(world: InProcessCluster) -> None:
    options = IGNORE_CASE | {"cap_bytes": MIB, "cap_documents": 2}
    await world.database("n1").create_collection(world.request(), *PLACE, options)
    for id in ("ada", "bob"):
        await create(world, id)
    with pytest.raises(DuplicateKey):
        await create(world, "Ada")
    for id in ("eve", "Ada"):
        await create(world, id)
    assert await stored_spellings(world) == ["Ada"]
