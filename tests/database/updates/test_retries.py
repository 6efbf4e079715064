"""A retry whose own search fails must still return the result of the first attempt."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.database.updates.task import UpdateTask
from raftdoc.errors import DeadlineExceeded, InvalidQuery, NotFound
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, ReturnDocument
from tests.database.world import InProcessCluster

COUNT = STEPS_MAX + 10
ADD = [{"$set": {"state": "done", "n": {"$add": ["$n", 1]}}}]
"""An update pipeline, which is evaluated before it is proposed."""


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        items = [(number, orjson.dumps({"_id": number, "n": 0, "state": "new"})) for number in range(COUNT)]
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        yield world


async def change(
    world: InProcessCluster, on: str, wanted: dict[str, Any], *, key: str = "k", timeout_ms: int = 10_000
) -> Any:
    request = world.request(timeout_ms=timeout_ms, key=key)
    return await world.database(on).change_documents(request, "shop", "c", UpdateSpec(**wanted))


def result_summary(changed: Any) -> tuple[Any, ...]:
    return changed.matched, changed.modified, changed.upserted_id, changed.document, changed.time_ms


async def make_update_fail(world: InProcessCluster) -> None:
    """Change all documents so that `ADD` fails on them."""
    for state in ("new", "done"):
        update = {"$set": {"n": "text", "state": "new"}}
        await change(world, "n1", {"filter": {"state": state}, "update": update, "multi": True}, key=state)


async def drop(world: InProcessCluster) -> None:
    await world.database("n1").drop_collection(world.request(), "shop", "c")


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("come_between", [make_update_fail, drop])
@pytest.mark.parametrize(
    "wanted",
    [
        {"update": ADD},
        {"update": ADD, "answer": ReturnDocument.AFTER},
        {"update": ADD, "multi": True},
        {"update": ADD, "multi": True, "atomic": True},
        {"is_delete": True},
        {"is_delete": True, "multi": True},
    ],
    ids=["one", "shown", "many", "atomic", "delete", "delete many"],
)
async def test_a_retry_returns_the_first_result_despite_intervening_changes(
    world: InProcessCluster, wanted: dict[str, Any], come_between: Any
) -> None:
    wanted = {"filter": {"state": "new"}, **wanted}
    first = await change(world, "n1", wanted)
    assert first.modified > 0
    await come_between(world)
    again = await change(world, "n2", wanted)
    assert (result_summary(again), again.replayed) == (result_summary(first), True)


async def test_a_retry_with_if_match_returns_the_first_result(world: InProcessCluster) -> None:
    (stored,) = (await world.database("n1").list_documents(world.request(), "shop", "c", after=None, limit=1)).documents
    wanted = {"filter": {"_id": 0}, "update": ADD, "named": 0, "if_match": stored.revision}
    first = await change(world, "n1", wanted)
    again = await change(world, "n2", wanted)
    assert (result_summary(again), again.replayed) == (result_summary(first), True)


async def test_a_retry_in_a_sharded_database_returns_the_first_result(world: InProcessCluster) -> None:
    """Regression test: the shard's record was not looked up, and the client was told that nothing was applied."""
    database = world.database("n1")
    await database.create_database(world.request(), "spread", {"parts": 2})
    await database.create_document(world.request(), "spread", "c", "a", orjson.dumps({"_id": "a", "n": 0}))
    wanted = UpdateSpec(filter={"_id": "a"}, update=ADD)
    first = await database.change_documents(world.request(key="k"), "spread", "c", wanted)
    spoiling = UpdateSpec(filter={"_id": "a"}, update={"$set": {"n": "text"}})
    await database.change_documents(world.request(), "spread", "c", spoiling)
    again = await world.database("n2").change_documents(world.request(key="k"), "spread", "c", wanted)
    assert (result_summary(again), again.replayed) == (result_summary(first), True)


async def test_a_retry_that_times_out_reports_an_unknown_outcome(world: InProcessCluster) -> None:
    wanted = {"filter": {"state": "new"}, "update": ADD}
    await change(world, "n1", wanted)
    with pytest.raises(DeadlineExceeded) as late:
        await change(world, "n1", wanted, timeout_ms=0)
    assert late.value.outcome == "unknown"
    with pytest.raises(DeadlineExceeded) as late:
        await change(world, "n1", wanted, key="another", timeout_ms=0)
    assert late.value.outcome == "not_applied"


async def test_a_first_attempt_that_fails_leaves_its_key_unused(world: InProcessCluster) -> None:
    await make_update_fail(world)
    wanted = {"filter": {"state": "new"}, "update": ADD}
    with pytest.raises(InvalidQuery):
        await change(world, "n1", wanted)
    with pytest.raises(NotFound):
        await world.database("n1").get_request_status(world.request(), "shop", "k")


async def test_an_upsert_rejected_by_an_existing_document_does_not_insert_on_retry(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: the retry ignored the rejected document, concluded that nothing matched, and inserted one."""
    database, upsert = world.database("n1"), UpdateTask.prepare_insert

    async def insert_then_upsert(task: UpdateTask) -> Any:
        monkeypatch.setattr(UpdateTask, "prepare_insert", upsert)
        document = orjson.dumps({"_id": "home", "n": "text"})
        await database.create_document(world.request(), "shop", "c", "home", document)
        return await upsert(task)

    monkeypatch.setattr(UpdateTask, "prepare_insert", insert_then_upsert)
    update = [{"$set": {"n": {"$add": [{"$ifNull": ["$n", 0]}, 1]}}}]
    wanted = {"filter": {"_id": "home"}, "update": update, "multi": True, "upsert": True}
    with pytest.raises(InvalidQuery):
        await change(world, "n1", wanted)
    await database.delete_document(world.request(), "shop", "c", "home", if_match=None)
    with pytest.raises(InvalidQuery):
        await change(world, "n2", wanted)


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_delayed_multi_write_reports_a_missing_collection_if_its_retry_did(options: Any) -> None:
    kinds: list[dict[str, Any]] = [
        {"filter": {}, "update": {"$inc": {"n": 1}}},
        {"filter": {}, "is_delete": True},
        {"filter": {}, "is_delete": True, "atomic": True},
        {"filter": {"_id": 1}, "is_delete": True},
    ]
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", options)

        async def attempt_all(*, is_late: bool) -> None:
            for number, wanted in enumerate(kinds * 2):
                request = world.request(key=f"k{number}")._replace(is_key_fresh=number >= len(kinds))
                with pytest.raises(NotFound, match="collection 'c'") as refusal:
                    await database.change_documents(request, "shop", "c", UpdateSpec(multi=True, **wanted))
                assert refusal.value.replayed == is_late
                request_status = await database.get_request_status(world.request(), "shop", f"k{number}")
                assert request_status.outcome.code == "collection_not_found"

        await attempt_all(is_late=False)
        assert not await database.list_collections(world.request(), "shop")
        await database.create_documents(world.request(), "shop", "c", [(1, b'{"_id":1,"n":0}')], atomic=False)
        await attempt_all(is_late=True)
        assert (await find_first_page(database, world.request(), "shop", "c", {}))[0] == [{"_id": 1, "n": 0}]
