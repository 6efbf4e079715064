"""`$out` and `$merge` write their results exactly once, despite failures between steps and concurrent writers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from functools import partial
from itertools import count
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.outputs.merging import MergeExecutor
from raftdoc.database.outputs.outputs import PipelineOutputWriter
from raftdoc.database.outputs.progress import find_unfinished_status
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page, get_document_or_none
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    DuplicateKey,
    InvalidQuery,
    KeyReused,
    KeysFull,
    OutcomeUnknown,
    RaftdocError,
    UpdateRefused,
)
from raftdoc.ids import NodeId
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, MIB, NS_PER_S
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX
from raftdoc.statemachine.idempotency.records import IdempotencyLimits
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions import transaction_limits
from tests.database.world import DayOffsetClock, InProcessCluster
from tests.database.writing_outputs import (
    CommitHookDatabase,
    WriteHookDatabase,
    pipeline_returning,
    shrink_out_steps,
    write,
)

ADD = [{"$set": {"n": {"$add": ["$n", "$$new.n"]}}}]
MADE = [{"_id": "a", "n": 1}, {"_id": "b", "n": 5}, {"_id": "a", "n": 10}, {"_id": "a", "n": 100}]
"""Merging these takes three steps, because one step changes each document at most once."""


async def lose_response() -> None:
    raise DeadlineExceeded("the answer was lost", outcome="unknown")


@pytest.fixture(params=[{}, {"parts": 2}], ids=["whole", "parts"])
def options(request: pytest.FixtureRequest) -> dict[str, object]:
    return dict(request.param)


@pytest_asyncio.fixture
async def world(options: dict[str, object]) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        await put(world, {"_id": "a", "n": 0, "note": "kept"})
        yield world


async def put(world: InProcessCluster, document: dict[str, Any]) -> None:
    text = orjson.dumps(document)
    request = world.request()
    await world.database("n1").put_document(
        request, "shop", "report", document["_id"], text, if_match=None, if_none_match=False
    )


async def read_report(world: InProcessCluster) -> list[dict[str, Any]]:
    found = [await get_document_or_none(world.database("n1"), world.request(), "shop", "report", id) for id in "abc"]
    return [orjson.loads(document.body) for document in found if document is not None]


async def test_merge_with_idempotency_key_needs_only_the_shards_that_it_writes() -> None:
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        await world.database("n1").create_collection(world.request(), "shop", "report", {"whole": True})
        await world.break_shard_quorums("shop")
        stage = {"$merge": {"into": "report", "whenMatched": ADD}}
        assert [(await write(world, stage, MADE, key="k")).replayed for _ in range(2)] == [False, True]
        assert await read_report(world) == [{"_id": "a", "n": 111}, {"_id": "b", "n": 5}]


@pytest.mark.parametrize("is_done", [False, True])
@pytest.mark.parametrize("at", range(4))
async def test_retry_of_an_interrupted_merge_resumes_after_its_last_step(
    world: InProcessCluster, at: int, is_done: bool
) -> None:
    stage = {"$merge": {"into": "report", "whenMatched": ADD}}
    store = CommitHookDatabase(world.database("n1"), at, lose_response, is_done=is_done)
    with pytest.raises(DeadlineExceeded):
        await write(world, stage, MADE, key="k", store=store)
    assert not (await write(world, stage, MADE, key="k")).replayed or (at, is_done) == (3, True)
    assert await read_report(world) == [{"_id": "a", "n": 111, "note": "kept"}, {"_id": "b", "n": 5}]
    assert (await write(world, stage, MADE, key="k")).replayed


@pytest.mark.parametrize("is_done", [False, True])
async def test_retried_merge_inserts_documents_without_ids_once_despite_new_generated_ids(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_done: bool
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 2)
    made, numbers = [{"n": number} for number in range(1, 9)], count()
    store = CommitHookDatabase(world.database("n1"), 2, lose_response, is_done=is_done)
    with pytest.raises(DeadlineExceeded):
        await write(world, {"$merge": "report"}, made, key="k", store=store, numbers=numbers)
    await write(world, {"$merge": "report"}, made, key="k", numbers=numbers)
    found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "report", {})
    assert sorted(document["n"] for document in found) == [*range(9)]


async def test_retried_merge_inserts_documents_without_ids_once_despite_a_changed_source(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: the retry did not recognize the documents that came after a newly inserted one."""
    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 3)
    made, numbers = [{"n": number // 2} for number in range(2, 18)], count()
    store = CommitHookDatabase(world.database("n1"), 2, lose_response)
    with pytest.raises(DeadlineExceeded):
        await write(world, {"$merge": "report"}, made, key="k", store=store, numbers=numbers)
    await write(world, {"$merge": "report"}, [{"n": 100}, *made], key="k", numbers=numbers)
    found, _ = await find_first_page(
        world.database("n1"), world.request(), "shop", "report", {"filter": {"n": {"$lt": 100}}}
    )
    assert sorted(document["n"] for document in found) == [0, *(document["n"] for document in made)]


@pytest.mark.parametrize(
    ("pipeline", "is_fed_back"),
    [
        ([{"$out": "sums"}], False),
        ([{"$out": "orders"}], True),
        ([{"$out": {"db": "other", "coll": "orders"}}], False),
        ([{"$lookup": {"from": "sums", "as": "s", "pipeline": []}}, {"$merge": "sums"}], True),
        ([{"$match": {"n": 0}}, {"$set": {"n": 1}}, {"$unset": ["a", "b"]}, {"$merge": "orders"}], False),
        ([{"$unset": ["a", "_id"]}, {"$merge": "orders"}], True),
        ([{"$set": {"_id": "$n"}}, {"$merge": "orders"}], True),
        ([{"$set": {"_id.day": "$n"}}, {"$merge": "orders"}], True),
        ([{"$unset": "_id.day"}, {"$merge": "orders"}], True),
        ([{"$project": {"_id.month": 1}}, {"$merge": "orders"}], True),
        ([{"$match": {"_id": {"$gt": 1}, "_id.day": 1}}, {"$set": {"_idle": 1}}, {"$merge": "orders"}], False),
        ([{"$group": {"_id": "$n"}}, {"$merge": "orders"}], True),
        ([{"$merge": {"into": "orders", "on": "n"}}], True),
    ],
)
def test_output_into_its_source_is_fed_back_unless_a_merge_keeps_every_id(
    pipeline: list[Any], is_fed_back: bool
) -> None:
    _, output = split_output_stage(pipeline, "shop", "orders")
    assert output is not None
    assert output.is_fed_back == is_fed_back


@pytest.mark.parametrize("at", [0, 1, 2])
async def test_step_resent_by_the_same_node_is_not_mistaken_for_another_attempt(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.replacing.ATOMIC_STEPS_MAX", 2)

    async def send_again() -> None: ...

    store = CommitHookDatabase(world.database("n1"), at, send_again, is_done=True)
    _, output = split_output_stage([{"$out": "report"}], "shop", "report")
    assert output is not None
    texts = [orjson.dumps({"_id": id, "n": 1}) for id in "abc"]
    await PipelineOutputWriter(store).write(
        world.request(key="k"), output, pipeline_returning(texts), new_id=lambda _: "", bytes_max=MIB
    )
    assert [document["n"] for document in await read_report(world)] == [1] * 3


async def test_concurrent_attempts_merge_once_even_if_they_match_different_documents(world: InProcessCluster) -> None:
    """In a sharded database, the two attempts write to different shards.

    The client generated the idempotency key for this request alone, but the request's writes depend on the existing
    documents.
    """
    others = [f"other-{number}" for number in range(8)]
    for id in others:
        await put(world, {"_id": id, "n": 0})
    stage = {"$merge": {"into": "report", "whenMatched": ADD, "whenNotMatched": "discard"}}
    made = [{"_id": id, "n": 1} for id in ("a", *others)]

    def request_with_fresh_key() -> Request:
        return world.request(key="k")._replace(is_key_fresh=True)

    async def let_retry_run_first() -> None:
        for id in others:
            await world.database("n1").delete_document(world.request(), "shop", "report", id, if_match=None)
        assert not (await write(world, stage, made, request=request_with_fresh_key())).replayed

    await write(
        world,
        stage,
        made,
        request=request_with_fresh_key(),
        store=CommitHookDatabase(world.database("n1"), 0, let_retry_run_first),
    )
    assert await read_report(world) == [{"_id": "a", "n": 1, "note": "kept"}]


async def test_cancelled_merge_stops_before_its_next_step(world: InProcessCluster) -> None:
    request = world.request()._replace(cancellation=Cancellation())

    async def cancel() -> None:
        request.cancellation.cancel()

    store = CommitHookDatabase(world.database("n1"), 0, cancel)
    stage = {"$merge": {"into": "report", "whenMatched": ADD}}
    with pytest.raises(Cancelled) as cancelled:
        await write(world, stage, MADE, store=store, request=request)
    assert cancelled.value.outcome == "unknown"
    assert cancelled.value.detail.endswith("writes were already done")


async def test_merge_preserves_a_concurrent_update(world: InProcessCluster) -> None:
    async def change() -> None:
        wanted = UpdateSpec(filter={"_id": "a"}, update={"$inc": {"n": 1000}}, bytes_max=MIB)
        await world.database("n1").change_documents(world.request(), "shop", "report", wanted)

    stage = {"$merge": {"into": "report", "whenMatched": ADD}}
    await write(world, stage, MADE, store=CommitHookDatabase(world.database("n1"), 0, change))
    assert await read_report(world) == [{"_id": "a", "n": 1111, "note": "kept"}, {"_id": "b", "n": 5}]


async def test_merge_of_several_documents_merges_into_a_concurrently_inserted_one(world: InProcessCluster) -> None:
    async def insert_concurrently() -> None:
        await put(world, {"_id": "b", "note": "came"})

    store = CommitHookDatabase(world.database("n1"), 0, insert_concurrently)
    await write(world, {"$merge": {"into": "report"}}, MADE[:2], store=store)
    assert await read_report(world) == [{"_id": "a", "n": 1, "note": "kept"}, {"_id": "b", "note": "came", "n": 5}]


async def test_merge_of_a_single_document_merges_into_a_concurrently_inserted_one(world: InProcessCluster) -> None:
    store = CommitHookDatabase(world.database("n1"), 0, lambda: put(world, {"_id": "b", "note": "came"}))
    await write(world, {"$merge": "report"}, MADE[1:2], store=store)
    assert (await read_report(world))[1] == {"_id": "b", "note": "came", "n": 5}


@pytest.mark.parametrize("options", [{}])
async def test_merge_on_a_unique_field_merges_into_a_concurrently_inserted_document(world: InProcessCluster) -> None:
    await add_index(world)
    store = CommitHookDatabase(world.database("n1"), 0, lambda: put(world, {"_id": "b", "sku": 7}))
    made = [{"sku": sku, "n": 5} for sku in (7, 8)]
    await write(world, {"$merge": {"into": "report", "on": "sku"}}, made, store=store)
    assert (await read_report(world))[1] == {"_id": "b", "sku": 7, "n": 5}


@pytest.mark.parametrize("options", [{}])
async def test_merge_on_a_field_is_rejected_if_its_unique_index_failed_to_build(world: InProcessCluster) -> None:
    """The build fails because two documents have the same value."""
    for id in "bc":
        await put(world, {"_id": id, "sku": 7})
    await add_index(world)
    with pytest.raises(InvalidQuery, match="only if a unique index"):
        await write(world, {"$merge": {"into": "report", "on": "sku"}}, [{"sku": 7, "n": 5}])


async def add_index(world: InProcessCluster) -> None:
    """Create a unique index, and wait until its build has finished or failed."""
    database, specification = world.database("n1"), {"fields": {"sku": 1}, "unique": True, "sparse": True}
    await database.create_index(world.request(), "shop", "report", specification)
    replica = world.processes[NodeId("n1")].directory.database_replica("shop")
    assert replica is not None
    machine = database_machine(replica)
    await world.wait_until(
        "the build has ended", lambda: machine.index_infos("report")[0].definition.state != "building"
    )


async def test_small_out_replaces_the_collection_atomically(world: InProcessCluster) -> None:
    with pytest.raises(DeadlineExceeded):
        await write(
            world, {"$out": "report"}, MADE[1:2], store=CommitHookDatabase(world.database("n1"), 0, lose_response)
        )
    assert await read_report(world) == [{"_id": "a", "n": 0, "note": "kept"}]
    await write(world, {"$out": "report"}, MADE[1:2])
    assert await read_report(world) == [{"_id": "b", "n": 5}]


@pytest.mark.parametrize("steps_max", [100, 6], ids=["at once", "in steps"])
async def test_out_can_move_a_unique_value_from_one_document_to_another(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, steps_max: int
) -> None:
    """Two documents swap their values, and a third takes the value of a deleted document."""
    database, index = world.database("n1"), {"fields": {"sku": 1}, "unique": True}
    await database.create_collection(world.request(), "shop", "ranks", {"whole": True})
    await database.create_index(world.request(), "shop", "ranks", index)
    old = [{"_id": id, "sku": number} for number, id in enumerate("abcxyz")]
    await write(world, {"$out": "ranks"}, old)
    monkeypatch.setattr("raftdoc.database.outputs.replacing.ATOMIC_STEPS_MAX", steps_max)
    new = [{"_id": "a", "sku": 1}, {"_id": "b", "sku": 0}, {"_id": "c", "sku": 3}]
    await write(world, {"$out": "ranks"}, new, key="k")
    found, _ = await find_first_page(database, world.request(), "shop", "ranks", {})
    assert found == new
    with pytest.raises(DuplicateKey):
        await write(world, {"$out": "ranks"}, [{"_id": "a", "sku": 7}, {"_id": "b", "sku": 7}])


async def test_out_keeps_the_target_collection_and_its_schema(world: InProcessCluster) -> None:
    database, schema = world.database("n1"), {"required": ["n"]}
    await database.set_collection_options(world.request(), "shop", "report", {"schema": schema})
    for documents in (MADE[1:2], [], []):
        await write(world, {"$out": "report"}, documents)
        assert await read_report(world) == documents
    info = await database.collection_info(world.request(), "shop", "report")
    assert info.options["schema"] == schema


@pytest.mark.parametrize(
    ("spec", "error", "outcome"),
    [({"whenMatched": "fail"}, DuplicateKey, "unknown"), ({"whenNotMatched": "fail"}, UpdateRefused, "not_applied")],
)
async def test_merge_error_reports_whether_anything_was_written(
    world: InProcessCluster, spec: dict[str, Any], error: type[RaftdocError], outcome: str
) -> None:
    with pytest.raises(error) as refused:
        await write(world, {"$merge": {"into": "report", **spec}}, [{"_id": "c"}, {"_id": "c"}])
    assert (refused.value.outcome, refused.value.pointer) == (outcome, "/pipeline/0/$merge")


async def test_expired_idempotency_key_is_reusable_even_if_an_idle_group_still_stores_it(
    world: InProcessCluster,
) -> None:
    """A group evicts expired keys only when it applies its next entry."""
    stage = {"$merge": {"into": "report", "whenMatched": ADD}}
    request = world.request()._replace(idempotency=Idempotency("nightly", bytes(16), retention_ms=0))
    await write(world, stage, [{"_id": "a", "n": 1}], request=request)
    assert not (await write(world, stage, [{"_id": "a", "n": 10}], key="nightly")).replayed
    assert await read_report(world) == [{"_id": "a", "n": 11, "note": "kept"}]


@pytest.mark.usual_cases(1)
async def test_multi_step_out_returns_a_current_session_token_and_its_schema_violations(
    world: InProcessCluster,
) -> None:
    """With an older token, a stale read that waits for it could return the previous documents."""
    database = world.database("n1")
    rules: dict[str, object] = {"schema": {"properties": {"_id": {"minimum": 2}}}, "on_violation": "warn"}
    await database.create_collection(world.request(), "shop", "large", rules)
    before, request = world.request(), world.request(timeout_ms=60_000)
    await find_first_page(database, before, "shop", "large", {})
    await write(world, {"$out": "large"}, [{"_id": n} for n in range(ATOMIC_STEPS_MAX + 1)], request=request)
    assert before.report.indexes
    assert all(dict(request.report.indexes).get(group, 0) > index for group, index in before.report.indexes)
    assert request.report.violations is not None
    assert request.report.violations[0] == 2


async def test_out_with_an_empty_result_returns_a_session_token(world: InProcessCluster) -> None:
    request = world.request()
    await write(world, {"$out": "empty"}, [], request=request)
    assert request.report.indexes


async def test_out_with_an_expired_key_runs_again_even_if_an_older_key_delays_eviction(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retention was lowered, and a group evicts idempotency keys in the order in which they were written."""
    database = world.database("n1")
    await database.create_collection(world.request(key="older"), "shop", "ranks", {"whole": True})
    await database.create_index(world.request(), "shop", "ranks", {"fields": {"sku": 1}, "unique": True})
    monkeypatch.setattr("raftdoc.database.outputs.replacing.ATOMIC_STEPS_MAX", 4)
    for skus in ("xyz12", "yxz12", "xyz12"):
        request, documents = world.request(), [{"_id": id, "sku": sku} for id, sku in enumerate(skus)]
        request = request._replace(idempotency=Idempotency("nightly", bytes(16), retention_ms=0))
        written = await write(world, {"$out": "ranks"}, documents, request=request)
        found, _ = await find_first_page(database, world.request(), "shop", "ranks", {})
        assert (found, written.replayed) == (documents, False)


@pytest.mark.parametrize("print_of", [b"", b"another"], ids=["retry", "another request"])
async def test_key_that_expires_during_its_lookup_is_not_treated_as_a_new_write(print_of: bytes) -> None:
    clock, stage = DayOffsetClock(), {"$out": "report"}

    async def expire() -> None:
        clock.days = 2

    async with InProcessCluster(1, clock=clock) as world:
        await world.create("shop")
        await write(world, stage, [{"_id": "a"}], key="k")
        request, store = world.request(key="k", print_of=print_of), CommitHookDatabase(world.database("n1"), 0, expire)
        with pytest.raises(KeyReused) if print_of else nullcontext():
            assert (await write(world, stage, [{"_id": "b"}], request=request, store=store)).replayed


@pytest.mark.parametrize("name", ["$out", "$merge"])
async def test_retry_with_an_empty_result_stops_the_first_attempt(world: InProcessCluster, name: str) -> None:
    async def let_retry_run_first() -> None:
        await write(world, {name: "empty"}, [], key="k")

    await write(
        world,
        {name: "empty"},
        [{"_id": "a"}],
        key="k",
        store=CommitHookDatabase(world.database("n1"), 0, let_retry_run_first),
    )
    assert await get_document_or_none(world.database("n1"), world.request(), "shop", "empty", "a") is None


@pytest.mark.parametrize("is_done", [False, True])
@pytest.mark.parametrize("at", range(1, 4))
@pytest.mark.parametrize(
    "limit",
    [{"byte_count": 20}, {"key_count": 1}],
    ids=["before the log", "at apply"],
)
async def test_oversized_merge_step_is_split_and_applied_exactly_once(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, limit: dict[str, int], at: int, is_done: bool
) -> None:
    stage, made = {"$merge": {"into": "report", "whenMatched": ADD}}, [{"_id": id, "n": 1} for id in "abc"]
    await write(world, {"$out": "report"}, made)
    with monkeypatch.context() as patch:
        patch.setattr(transaction_limits, "LARGE_LIMITS", transaction_limits.LARGE_LIMITS._replace(**limit))
        with pytest.raises(DeadlineExceeded):
            await write(
                world,
                stage,
                made,
                key="k",
                store=CommitHookDatabase(world.database("n1"), at, lose_response, is_done=is_done),
            )
    await write(world, stage, made, key="k")
    assert await read_report(world) == [{"_id": id, "n": 2} for id in "abc"]


@pytest.mark.parametrize(("at", "second"), [(0, "bcde"), (2, "abcd"), (1, "")])
async def test_concurrent_out_attempts_with_different_results_leave_exactly_one_result(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, second: str, at: int
) -> None:
    """The first attempt resumes while the retry is running, and the source has changed between the attempts."""
    shrink_out_steps(monkeypatch, 1)
    database, stage = world.database("n1"), {"$out": "runs"}
    results = [[{"_id": id, "run": run} for id in ids] for run, ids in enumerate(("abcd", second))]
    has_stopped, may_go_on = asyncio.Event(), asyncio.Event()

    async def stop() -> None:
        has_stopped.set()
        await may_go_on.wait()

    async def let_first_attempt_finish() -> None:
        may_go_on.set()
        await first

    first = asyncio.create_task(write(world, stage, results[0], key="k", store=WriteHookDatabase(database, at, stop)))
    await has_stopped.wait()
    await write(
        world,
        stage,
        results[1],
        key="k",
        store=WriteHookDatabase(database, 2 if second else 0, let_first_attempt_finish),
    )
    may_go_on.set()
    await first
    assert (await find_first_page(database, world.request(), "shop", "runs", {"sort": {"_id": 1}}))[0] in results


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("key", [None, "k"])
async def test_small_out_can_replace_more_bytes_than_one_step_may_delete(
    world: InProcessCluster, key: str | None
) -> None:
    for number in range(40):
        await put(world, {"_id": number, "text": "x" * 1_000_000})
    await write(world, {"$out": "report"}, MADE[1:2], key=key)
    assert await find_first_page(world.database("n1"), world.request(), "shop", "report", {}) == (MADE[1:2], False)


class MeasuringStore:
    """Wraps a database, and records the size of each commit in bytes and the number of documents read."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self.byte_counts: list[int] = []
        self.read_count = 0

    def __getattr__(self, name: str) -> Any:
        self.read_count += name == "get_document"
        return getattr(self._database, name)

    async def commit_transaction(self, *arguments: Any, **options: Any) -> Any:
        self.byte_counts.append(sum(write.item.byte_count for write in arguments[3]))
        return await self._database.commit_transaction(*arguments, **options)


@pytest.mark.extended
async def test_merge_into_large_documents_prepares_no_more_than_one_step_can_write(world: InProcessCluster) -> None:
    made = [{"_id": number, "n": 1} for number in range(40)]
    for document in made:
        await put(world, {**document, "text": "x" * 1_000_000})
    stage, store = {"$merge": {"into": "report", "whenMatched": ADD}}, MeasuringStore(world.database("n1"))
    with pytest.raises(DeadlineExceeded):
        await write(world, stage, made, key="k", store=CommitHookDatabase(store, 1, lose_response))
    await write(world, stage, made, key="k", store=store)
    assert max(store.byte_counts) <= ATOMIC_BATCH_BYTES_MAX
    assert len(made) <= store.read_count <= 2 * len(made)
    body = {"filter": {"n": 2}, "projection": {"_id": 1}}
    assert len((await find_first_page(world.database("n1"), world.request(), "shop", "report", body))[0]) == len(made)


@pytest.mark.parametrize("options", [{}])
@pytest.mark.parametrize("root", ["$$new", {"$mergeObjects": ["$$ROOT", "$$new"]}])
async def test_when_matched_pipeline_sees_no_generated_id_in_the_new_document(
    world: InProcessCluster, root: Any
) -> None:
    await add_index(world)
    await put(world, {"_id": "b", "sku": 7})
    stage = {"$merge": {"into": "report", "on": "sku", "whenMatched": [{"$replaceWith": root}]}}
    await write(world, stage, [{"sku": 7, "n": 5}])
    assert (await read_report(world))[1] == {"_id": "b", "sku": 7, "n": 5}


@pytest.mark.parametrize("options", [{}])
@pytest.mark.parametrize("on", [["_id.day"], ["_id.day", "_id.sku"]])
async def test_merge_can_match_on_subfields_of_the_id(world: InProcessCluster, on: list[str]) -> None:
    database, id = world.database("n1"), {"day": 1, "sku": 7}
    await database.create_collection(world.request(), "shop", "sums", {})
    await database.create_index(world.request(), "shop", "sums", {"fields": dict.fromkeys(on, 1), "unique": True})
    await write(world, {"$merge": {"into": "sums", "on": on, "whenMatched": ADD}}, [{"_id": id, "n": 1}] * 2)
    assert (await find_first_page(database, world.request(), "shop", "sums", {}))[0] == [{"_id": id, "n": 2}]


class ContendedStore:
    """Wraps a database and records step sizes. Changes document "a" before each multi-write step that includes it."""

    def __init__(self, world: InProcessCluster) -> None:
        self._world = world
        self.sizes: list[int] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world.database("n1"), name)

    async def commit_transaction(self, *arguments: Any, **options: Any) -> Any:
        ids = [write.item.id for write in arguments[3]]
        self.sizes.append(len(ids))
        if "a" in ids and len(ids) > 1:
            await put(self._world, {"_id": "a", "n": len(self.sizes)})
        return await self._world.database("n1").commit_transaction(*arguments, **options)


@pytest.mark.usual_cases(1)
async def test_merge_steps_grow_again_after_a_contended_document(world: InProcessCluster) -> None:
    store, made = ContendedStore(world), [{"_id": id, "seen": True} for id in ("a", *range(500))]
    await write(world, {"$merge": "report"}, made, store=store, request=world.request(timeout_ms=60_000))
    found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "report", {"limit": 1000})
    assert [document["seen"] for document in found] == [True] * len(made)
    assert len(store.sizes) < 40


async def test_merge_batches_repeated_ids_across_documents_and_keeps_their_order(world: InProcessCluster) -> None:
    store, made = ContendedStore(world), [{"_id": id, "n": [number]} for id in range(50) for number in range(3)]
    stage = {"$merge": {"into": "lists", "whenMatched": [{"$set": {"n": {"$concatArrays": ["$n", "$$new.n"]}}}]}}
    await write(world, stage, made, store=store, request=world.request(timeout_ms=60_000))
    found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "lists", {})
    assert [document["n"] for document in found] == [[0, 1, 2]] * 50
    assert store.sizes == [50] * 3


async def test_merge_is_reported_unfinished_only_after_its_first_successful_step(world: InProcessCluster) -> None:
    stage = {"$merge": {"into": "report", "whenMatched": ADD}}
    look_up = partial(world.database("n1").get_request_status, world.request(timeout_ms=60_000), "shop")
    with pytest.raises(DeadlineExceeded):
        await write(world, stage, MADE, key="k", store=CommitHookDatabase(ContendedStore(world), 1, lose_response))
    assert await find_unfinished_status(look_up, "k") is None
    with pytest.raises(DeadlineExceeded):
        await write(world, stage, MADE, key="k", store=CommitHookDatabase(world.database("n1"), 1, lose_response))
    request_status = await find_unfinished_status(look_up, "k")
    assert request_status is not None
    assert not request_status.is_finished


@pytest.mark.parametrize("matched", ["merge", "replace", [{"$replaceWith": "$$new"}], [{"$replaceWith": {"n": 1}}]])
async def test_merge_keeps_the_numeric_type_of_the_stored_id(world: InProcessCluster, matched: object) -> None:
    await put(world, {"_id": 7})
    await write(world, {"$merge": {"into": "report", "whenMatched": matched}}, [{"_id": 7.0, "n": 1}])
    stored = await get_document_or_none(world.database("n1"), world.request(), "shop", "report", 7)
    assert stored is not None
    assert stored.body == b'{"_id":7,"n":1}'


async def test_document_replaced_by_merge_has_the_id_as_its_first_field(world: InProcessCluster) -> None:
    await world.database("n1").create_collection(world.request(), "shop", "stock", {"whole": True})
    await world.database("n1").create_index(world.request(), "shop", "stock", {"fields": {"n": 1}, "unique": True})
    await write(world, {"$out": "stock"}, [{"_id": 7, "n": 1}])
    await write(world, {"$merge": {"into": "stock", "on": "n", "whenMatched": "replace"}}, [{"n": 1, "m": 2}])
    stored = await get_document_or_none(world.database("n1"), world.request(), "shop", "stock", 7)
    assert stored is not None
    assert stored.body == b'{"_id":7,"n":1,"m":2}'


async def test_retried_merge_that_changes_part_of_the_id_does_not_reprocess_its_own_output(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 2)
    await write(world, {"$out": "report"}, [{"_id": {"shop": shop, "year": 1}} for shop in range(8)])
    stages = [{"$set": {"_id.year": {"$add": ["$_id.year", 1]}}}, {"$merge": "report"}]
    _, output = split_output_stage(stages, "shop", "report")
    assert output is not None

    async def ids() -> list[Any]:
        found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "report", {})
        return [document["_id"] for document in found]

    async def copy(store: Any) -> None:
        outputs, request = PipelineOutputWriter(store), world.request(key="k")
        if await outputs.find_earlier_result(request, output, bytes_max=MIB) is None:
            texts = [orjson.dumps({"_id": id | {"year": id["year"] + 1}}) for id in await ids()]
            await outputs.write(request, output, pipeline_returning(texts), new_id=lambda _: "", bytes_max=MIB)

    with pytest.raises(DeadlineExceeded):
        await copy(CommitHookDatabase(world.database("n1"), 2, lose_response))
    with suppress(OutcomeUnknown):
        await copy(world.database("n1"))
    assert {id["year"] for id in await ids()} == {1, 2}


@pytest.mark.parametrize("stage", [{"$out": "report"}, {"$merge": {"into": "report", "whenMatched": ADD}}])
async def test_finished_pipeline_that_cannot_store_its_key_does_not_suggest_a_new_key(
    world: InProcessCluster, stage: dict[str, Any]
) -> None:
    process = world.processes[NodeId("n1")]
    primary = process.node.replicas[process.directory.catalog.databases["shop"].group]
    database_machine(primary)._state.requests._bounds = IdempotencyLimits(kept_bytes=0)
    for _ in range(2):
        with pytest.raises(KeysFull, match="has written its whole result") as refused:
            await write(world, stage, [{"_id": "a", "n": 1}], key="k")
        assert refused.value.outcome == "applied"
        assert "Use a UUIDv7" not in refused.value.detail
        assert [document["n"] for document in await read_report(world)] == [1]


async def test_retried_merge_makes_progress_even_if_its_steps_write_nothing(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 1)
    step, database, spent_ns = MergeExecutor.plan_transaction, world.database("n1"), 0
    store: Any = CommitHookDatabase(database, -1, lose_response)
    store.now_ns = lambda: database.now_ns() + spent_ns

    async def slow_step(merging: MergeExecutor, made: Any) -> Any:
        nonlocal spent_ns
        spent_ns += NS_PER_S
        if store.now_ns() > request.deadline_ns:
            raise DeadlineExceeded("the time is over")
        return await step(merging, made)

    monkeypatch.setattr(MergeExecutor, "plan_transaction", slow_step)
    stage = {"$merge": {"into": "report", "whenMatched": ADD, "whenNotMatched": "discard"}}
    made, ends = [{"_id": id, "n": 1} for id in "abcdefghijkl"], []
    for _ in range(6):
        request, spent_ns = world.request(key="k", timeout_ms=3500), 0
        with suppress(DeadlineExceeded):
            ends.append(await write(world, stage, made, store=store, request=request))
    assert 0 < len(ends) < 6
    assert await read_report(world) == [{"_id": "a", "n": 1, "note": "kept"}]
