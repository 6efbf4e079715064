"""A concurrent write happens between two steps of a request, which must not mix the old and the new state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.outputs.merging import MergeExecutor
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import find_first_page
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates.one_document import FirstMatchUpdate
from raftdoc.database.updates.search import UpdateTargetSearch
from raftdoc.database.updates.task import UpdateTask
from raftdoc.document import id_key
from raftdoc.errors import DeadlineExceeded, DuplicateKey
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from raftdoc.statemachine.documents.update_steps import BulkMode, ReturnDocument, replace_step
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import write

ADD = {"$inc": {"n": 1}}


class RaceHarness:
    def __init__(self, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.world = world
        self._monkeypatch = monkeypatch

    async def create(self, *documents: dict[str, Any], parts: int = 1, index: dict[str, Any] | None = None) -> None:
        database = self.world.database("n1")
        await database.create_database(self.world.request(), "shop", {"parts": parts})
        await database.create_collection(self.world.request(), "shop", "jobs", {})
        if index is not None:
            await database.create_index(self.world.request(), "shop", "jobs", {"unique": True, **index})
        await self.put(*documents)

    async def put(self, *documents: dict[str, Any]) -> None:
        """Write documents atomically."""
        items = [
            BulkItem(each["_id"], replace_step(id_key(each["_id"]), orjson.dumps(each), upsert=True), None, 1)
            for each in documents
        ]
        if items:
            database = self.world.database("n1")
            await database.write_bulk(self.world.request(), "shop", "jobs", items, mode=BulkMode.ATOMIC, bytes_max=MIB)

    async def change(self, on: str = "n1", **wanted: Any) -> FilterUpdateResult:
        return await self.world.database(on).change_documents(
            self.world.request(), "shop", "jobs", UpdateSpec(**wanted)
        )

    async def numbers(self) -> dict[str, int]:
        documents, _ = await find_first_page(self.world.database("n1"), self.world.request(), "shop", "jobs", {})
        return {document["_id"]: document["n"] for document in documents}

    def run_before_calls(self, owner: type, name: str, *rivals: Callable[[], Awaitable[Any]] | None) -> None:
        """Run one of `rivals` before each of the next calls of a method. None skips a call."""
        method = getattr(owner, name)

        async def run_rival_then_call(*arguments: Any, **options: Any) -> Any:
            self._monkeypatch.setattr(owner, name, method)
            if rivals[0] is not None:
                await rivals[0]()
            self.run_before_calls(owner, name, *rivals[1:])
            return await method(*arguments, **options)

        if rivals:
            self._monkeypatch.setattr(owner, name, run_rival_then_call)


@pytest_asyncio.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RaceHarness]:
    async with InProcessCluster(3) as world:
        yield RaceHarness(world, monkeypatch)


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_document_that_no_longer_sorts_first_is_not_chosen(shop: RaceHarness, parts: int) -> None:
    await shop.create({"_id": "a", "n": 1}, {"_id": "d", "n": 2}, parts=parts)
    rival = partial(shop.put, {"_id": "a", "n": 9})
    if parts == 1:
        shop.run_before_calls(UpdateTargetSearch, "build_steps", rival)
    else:
        shop.run_before_calls(CrossShardTransactions, "commit", rival)
    taken = await shop.change(filter={}, sort={"n": 1}, is_delete=True, answer=ReturnDocument.BEFORE)
    assert (taken.document, await shop.numbers()) == (b'{"_id":"d","n":2}', {"a": 9})


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 2])
async def test_writers_on_all_nodes_take_the_least_used_document_in_turn(shop: RaceHarness, parts: int) -> None:
    await shop.create({"_id": "a", "n": 0}, {"_id": "d", "n": 0}, parts=parts)
    taken: list[int] = []

    async def work(node: NodeId) -> None:
        for _ in range(5):
            changed = await shop.change(node, filter={}, sort={"n": 1}, update=ADD, answer=ReturnDocument.BEFORE)
            taken.append(orjson.loads(changed.document or b"")["n"])

    await asyncio.gather(*map(work, shop.world.ids * 3))
    assert sorted(taken) == [number // 2 for number in range(len(taken))]


@pytest.mark.parametrize("options", [{}, {"multi": True}, {"multi": True, "atomic": True}], ids=str)
@pytest.mark.parametrize("is_partial", [False, True])
async def test_an_upsert_is_rejected_only_if_a_document_still_has_its_unique_value(
    shop: RaceHarness, options: dict[str, Any], is_partial: bool
) -> None:
    """A concurrent writer opens a user's job and then closes it, which frees the value only in the partial index."""
    await shop.create(index={"fields": {"user": 1}} | ({"partial": {"open": True}} if is_partial else {}))
    job = {"_id": "a", "user": "ada", "n": 0}
    shop.run_before_calls(
        *((UpdateTask, "write_command") if options else (FirstMatchUpdate, "_modify")),
        partial(shop.put, job | {"open": True}),
    )
    shop.run_before_calls(UpdateTargetSearch, "exists_without_matching", partial(shop.put, job))
    with nullcontext() if is_partial else pytest.raises(DuplicateKey):
        await shop.change(filter={"user": "ada", "open": True}, update=ADD, upsert=True, new_id="new", **options)
    assert await shop.numbers() == ({"a": 0, "new": 1} if is_partial else {"a": 0})


@pytest.mark.parametrize("missing", ["discard", "fail", "insert"])
async def test_a_merge_follows_a_unique_value_to_another_document(shop: RaceHarness, missing: str) -> None:
    await shop.create({"_id": "a", "user": "ada", "n": 0}, index={"fields": {"user": 1}})
    shop.run_before_calls(
        MergeExecutor,
        "_read_matched_document",
        partial(shop.put, {"_id": "a", "n": 0}, {"_id": "d", "user": "ada", "n": 0}),
    )
    stage = {"$merge": {"into": "jobs", "on": "user", "whenNotMatched": missing}}
    await write(shop.world, stage, [{"user": "ada", "n": 1}])
    assert await shop.numbers() == {"a": 0, "d": 1}


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_merge_by_id_continues_however_often_another_writer_inserts_first(
    shop: RaceHarness, parts: int
) -> None:
    await shop.create(parts=parts)
    shop.run_before_calls(OutputProgress, "commit_step", *[partial(shop.put, {"_id": "a", "n": 0})] * 2)
    shop.run_before_calls(
        MergeExecutor, "plan_transaction", None, partial(shop.change, filter={"_id": "a"}, is_delete=True)
    )
    await write(shop.world, {"$merge": "jobs"}, [{"_id": "a", "n": 1}])
    assert await shop.numbers() == {"a": 1}


@pytest.mark.parametrize("options", [{}, {"multi": True}, {"multi": True, "atomic": True}], ids=str)
async def test_an_upsert_with_a_random_duplicate_value_is_rejected_not_retried(
    shop: RaceHarness, options: dict[str, Any]
) -> None:
    await shop.create(*[{"_id": str(number), "n": number} for number in range(200)], index={"fields": {"n": 1}})
    shop.run_before_calls(
        UpdateTargetSearch, "exists_without_matching", None, partial(pytest.fail, "the upsert was sent again")
    )
    draw = [{"$set": {"n": {"$floor": {"$multiply": [{"$rand": {}}, 200]}}}}]
    with pytest.raises(DuplicateKey):
        await shop.change(filter={"user": "ada"}, update=draw, upsert=True, new_id="new", **options)


@pytest.mark.parametrize("on", ["n1", "n2"])
@pytest.mark.parametrize("options", [{}, {"multi": True}, {"multi": True, "atomic": True}])
async def test_an_update_that_loses_races_until_its_deadline_reports_contention(
    shop: RaceHarness, on: str, options: dict[str, bool]
) -> None:
    await shop.create({"_id": "a", "n": 0})
    shop.run_before_calls(
        UpdateTargetSearch, "build_steps", *[partial(shop.put, {"_id": "a", "n": n}) for n in range(1, 500)]
    )
    wanted = UpdateSpec(filter={}, update=[{"$set": {"n": -1}}], **options)
    with pytest.raises(DeadlineExceeded) as late:
        await shop.world.database(on).change_documents(shop.world.request(timeout_ms=300), "shop", "jobs", wanted)
    assert late.value.detail.count("other writes") == 1
    assert (await shop.numbers())["a"] > 1


async def test_a_cross_shard_update_reports_contention_at_whatever_step_it_times_out(shop: RaceHarness) -> None:
    async def time_out() -> None:
        raise DeadlineExceeded("the leader did not answer in time")

    await shop.create({"_id": "a", "n": 0}, parts=2)
    shop.run_before_calls(CrossShardTransactions, "commit", partial(shop.put, {"_id": "a", "n": 1}), time_out)
    with pytest.raises(DeadlineExceeded) as late:
        await shop.change(filter={}, update=[{"$set": {"n": -1}}])
    assert "other writes" in late.value.detail
