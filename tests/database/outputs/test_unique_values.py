"""A large `$out` can move unique values between documents, and changes nothing if an index rejects its result."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.errors import DeadlineExceeded, DuplicateKey, NotIndexable, RaftdocError, SchemaViolation
from raftdoc.query.reads.requests import parse_find
from raftdoc.statemachine.indexes.work import IndexWorkReads
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import WriteHookDatabase, shrink_out_steps, write
from tests.query.unindexable import TOO_MANY_VALUES

OUT = {"$out": "stock"}
OLD = [{"_id": number, "sku": sku} for number, sku in enumerate("abcdef")]
NEW = [{"_id": sku, "sku": sku} for sku in "abcdef"]

pytestmark = pytest.mark.parametrize("key", [None, "k"], ids=["without a key", "with a key"])


@pytest_asyncio.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "stock", {"whole": True})
        indexes: list[dict[str, object]] = [
            {"fields": {"sku": 1}, "unique": True},
            {"fields": {"code": 1}, "unique": True, "sparse": True},
            {"fields": {"sizes": 1, "colours": 1}},
        ]
        for index in indexes:
            await database.create_index(world.request(), "shop", "stock", index)
        await write(world, OUT, OLD)
        shrink_out_steps(monkeypatch, 2)
        yield world


async def read_stock(world: InProcessCluster) -> list[dict[str, Any]]:
    found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "stock", {})
    return found


@pytest.mark.parametrize(
    ("change", "error"),
    [({"sku": None}, DuplicateKey), ({"code": [1]}, DuplicateKey), ({"sizes": [1], "colours": [2]}, NotIndexable)],
)
async def test_out_whose_result_violates_an_index_changes_nothing(
    world: InProcessCluster, key: str | None, change: dict[str, Any], error: type[RaftdocError]
) -> None:
    with pytest.raises(error) as refused:
        await write(world, OUT, [each | change for each in NEW], key=key)
    assert await read_stock(world) == OLD
    assert refused.value.outcome == "not_applied"


@pytest.mark.parametrize(
    ("last", "error"), [(1, SchemaViolation), (TOO_MANY_VALUES, NotIndexable)], ids=["schema", "index"]
)
async def test_out_with_one_invalid_document_changes_nothing_even_without_a_unique_index(
    world: InProcessCluster, key: str | None, last: object, error: type[RaftdocError]
) -> None:
    database, rules = world.database("n1"), {"schema": {"properties": {"sku": {"type": ["string", "array"]}}}}
    await database.create_collection(world.request(), "shop", "plain", rules)
    await database.create_index(world.request(), "shop", "plain", {"fields": {"sku": 1}})
    await write(world, {"$out": "plain"}, OLD)
    with pytest.raises(error) as refused:
        await write(world, {"$out": "plain"}, [*NEW, {"_id": "z", "sku": last}], key=key)
    assert (await find_first_page(database, world.request(), "shop", "plain", {}))[0] == OLD
    assert refused.value.outcome == "not_applied"


async def test_out_succeeds_if_the_violated_schema_only_warns(world: InProcessCluster, key: str | None) -> None:
    rules = {"schema": {"required": ["price"]}, "on_violation": "warn"}
    await world.database("n1").set_collection_options(world.request(), "shop", "stock", rules)
    await write(world, OUT, NEW, key=key)
    assert await read_stock(world) == NEW


async def test_new_document_can_take_over_unique_values_from_two_old_documents(
    world: InProcessCluster, key: str | None
) -> None:
    await write(world, OUT, [each | {"code": number} for number, each in enumerate(OLD)])
    new = [each | {"code": (number + 1) % len(NEW)} for number, each in enumerate(NEW)]
    await write(world, OUT, new, key=key)
    assert await read_stock(world) == new


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("at", range(8))
async def test_out_succeeds_if_an_old_document_is_deleted_concurrently(
    world: InProcessCluster, key: str | None, at: int
) -> None:
    async def delete() -> None:
        await world.database("n1").change_documents(
            world.request(), "shop", "stock", UpdateSpec(filter={"_id": 3}, is_delete=True)
        )

    await write(world, OUT, NEW, key=key, store=WriteHookDatabase(world.database("n1"), at, delete))
    assert await read_stock(world) == NEW


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("at", range(3))
async def test_retry_completes_an_interrupted_out(world: InProcessCluster, key: str | None, at: int) -> None:
    async def lose_response() -> None:
        raise DeadlineExceeded("the answer was lost", outcome="unknown")

    store = WriteHookDatabase(world.database("n1"), at, lose_response)
    with pytest.raises(DeadlineExceeded):
        await write(world, OUT, NEW, key=key, store=store)
    await write(world, OUT, NEW, key=key)
    assert await read_stock(world) == NEW


@pytest.mark.parametrize("shift", [-1, 1, 2])
async def test_out_can_shift_unique_values_along_a_long_chain_of_documents(
    world: InProcessCluster, key: str | None, shift: int
) -> None:
    await write(world, OUT, [{"_id": number, "sku": number} for number in range(20)])
    new = [{"_id": number + shift, "sku": number} for number in range(20)]
    await write(world, OUT, new, key=key, source="stock")
    assert await read_stock(world) == new


async def test_out_can_swap_more_unique_values_than_fit_in_one_step(world: InProcessCluster, key: str | None) -> None:
    new = [{"_id": number, "sku": sku} for number, sku in enumerate("badc")]
    await write(world, OUT, new, key=key)
    assert await read_stock(world) == new


@pytest.mark.parametrize("change", [{"sku": "z"}, {"code": 7}])
async def test_out_deletes_nothing_for_a_document_that_conflicts_with_another_user(
    world: InProcessCluster, key: str | None, change: dict[str, Any]
) -> None:
    await write(world, OUT, [*OLD, {"_id": 9, "sku": "z", "code": 7, "of": "ada"}])
    rights = Rights("bob", [Grant("shop", "stock", {Verb.READ: {"of": None}, Verb.WRITE: {"of": None}})])
    request = world.request(key=key)._replace(caller=Caller(Identity("bob", "password"), rights, 0))
    with pytest.raises(DuplicateKey):
        await write(world, OUT, [NEW[0] | change, *NEW[1:]], request=request)
    assert sorted(each["sku"] for each in await read_stock(world)) == list("abcdefz")


class FinishingBuildStore:
    """Wraps a database, and lets an index build finish just after the `$out` has listed the indexes."""

    def __init__(self, world: InProcessCluster, patch: pytest.MonkeyPatch) -> None:
        self._world = world
        self._patch = patch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world.database("n1"), name)

    async def list_indexes(self, *arguments: Any) -> Any:
        listed = now = await self._world.database("n1").list_indexes(*arguments)
        self._patch.undo()
        while any(status.info.definition.state == "building" for status in now):
            await asyncio.sleep(0.01)
            now = await self._world.database("n1").list_indexes(*arguments)
        return listed


async def write_during_build(
    world: InProcessCluster, key: str | None, index: dict[str, object], made: list[Any]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(IndexWorkReads, "index_builds", lambda _: [])
        await world.database("n1").create_index(world.request(), "shop", "stock", index)
        await write(world, OUT, made, key=key, store=FinishingBuildStore(world, patch))


@pytest.mark.parametrize(
    ("made", "error"),
    [
        ([{"_id": 0, "sku": "a", "tags": "x"}, {"_id": 1, "sku": "b", "tags": "x"}], DuplicateKey),
        ([NEW[0], NEW[1] | {"tags": TOO_MANY_VALUES}, {"_id": "z", "sku": "z"}], NotIndexable),
    ],
    ids=["a value twice", "a long key"],
)
async def test_out_checks_an_index_that_is_still_building_before_deleting_anything(
    world: InProcessCluster,
    key: str | None,
    made: list[Any],
    error: type[RaftdocError],
) -> None:
    old = [each | {"tags": [f"{each['sku']}{number}" for number in range(100)]} for each in OLD]
    await write(world, OUT, old)
    with pytest.raises(error) as refused:
        await write_during_build(world, key, {"fields": {"tags": 1}, "unique": True, "sparse": True}, made)
    assert await read_stock(world) == old
    assert refused.value.outcome == "not_applied"


async def test_out_succeeds_if_an_old_document_violates_an_index_that_is_still_building(
    world: InProcessCluster, key: str | None
) -> None:
    await write(world, OUT, [OLD[0] | {"tags": TOO_MANY_VALUES}, *OLD[1:]])
    made = [{"_id": 0, "sku": "b"}, {"_id": 1, "sku": "a"}]
    await write_during_build(world, key, {"fields": {"tags": 1}, "unique": True, "sparse": True}, made)
    assert await read_stock(world) == made


@pytest.mark.parametrize("missing", ["discard", "fail", "insert"])
async def test_merge_finds_all_matches_when_the_lookup_spans_several_pages(
    world: InProcessCluster, key: str | None, monkeypatch: pytest.MonkeyPatch, missing: str
) -> None:
    def with_short_pages(body: dict[str, Any]) -> Any:
        read = parse_find(body)
        return read._replace(query=read.query._replace(bytes_max=1))

    stage = {"$merge": {"into": "stock", "on": "sku", "whenNotMatched": missing}}
    with monkeypatch.context() as patch:
        patch.setattr("raftdoc.database.store.parse_find", with_short_pages)
        await write(world, stage, [each | {"qty": 1} for each in NEW], key=key)
    assert await read_stock(world) == [each | {"qty": 1} for each in OLD]
