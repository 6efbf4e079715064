"""Single-document updates by filter in a sharded database. The primary shard records which document was chosen."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.updates.cross_shard import CrossShardUpdate
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.errors import AccessDenied, AnswerForgotten, DeadlineExceeded, DuplicateKey, NotFound, UpdateRefused
from raftdoc.limits import TRANSACTION_ANSWER_BYTES_MAX
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from tests.database.virtual_time import let_pass
from tests.database.world import DEADLINE_S, InProcessCluster

JOBS = [f"job-{number}" for number in range(9)]
TAKE = {"$set": {"state": "taken"}}
FREE = {"state": "free"}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "work", {"parts": 3})
        items = [(id, orjson.dumps({"_id": id, "state": "free", "n": n})) for n, id in enumerate(JOBS)]
        await world.database("n1").create_documents(world.request(), "work", "jobs", items, atomic=False)
        yield world


async def change(world: InProcessCluster, on: str, key: str | None = None, **wanted: Any) -> FilterUpdateResult:
    request = world.request(key=key, timeout_ms=30_000)
    return await world.database(on).change_documents(request, "work", "jobs", UpdateSpec(**wanted))


async def job_states(world: InProcessCluster) -> list[str]:
    found = []
    for id in JOBS:
        document = world.database("n1").get_document(world.request(), "work", "jobs", id)
        stored = document if document is None or isinstance(document, tuple) else await document
        found.append("gone" if stored is None else orjson.loads(stored.body)["state"])
    return found


async def test_the_first_document_in_sort_order_is_changed_in_any_shard(world: InProcessCluster) -> None:
    for n in reversed(range(len(JOBS))):
        taken = await change(
            world, f"n{n % 3 + 1}", filter=FREE, update=TAKE, sort={"n": -1}, answer=ReturnDocument.AFTER
        )
        assert taken.document is not None
        assert orjson.loads(taken.document) == {"_id": JOBS[n], "state": "taken", "n": n}
        assert (taken.matched, taken.modified) == (1, 1)
    nothing = await change(world, "n1", filter=FREE, update=TAKE, answer=ReturnDocument.AFTER)
    assert (nothing.matched, nothing.document) == (0, None)


async def test_a_random_filter_is_not_reevaluated_on_the_chosen_document(world: InProcessCluster) -> None:
    items = [(n, orjson.dumps({"_id": n})) for n in range(200)]
    await world.database("n1").create_documents(world.request(), "work", "jobs", items, atomic=False)
    rare = {"$expr": {"$lt": [{"$rand": {}}, 0.01]}}
    matched = [(await change(world, "n1", filter=rare, update=TAKE)).matched for _ in range(30)]
    # About 26 of the 30 updates match a document (standard deviation 2). If the filter were evaluated again, only about
    # 2 would.
    assert sum(matched) > 10


@pytest.mark.parametrize(("written", "refusal"), [({}, DuplicateKey), ({"of": "bob"}, AccessDenied)])
async def test_an_upsert_fails_immediately_if_a_hidden_document_has_the_id(
    world: InProcessCluster, written: dict[str, Any], refusal: type[Exception]
) -> None:
    """The error is the same as without shards."""
    grants = [Grant("work", "*", {Verb.READ: {"of": "bob"}, Verb.WRITE: written})]
    bob = Caller(Identity("bob", "password"), Rights("bob", grants), 0)
    wanted = UpdateSpec(filter={"_id": {"$in": [JOBS[0]]}}, update=TAKE, upsert=True)
    with pytest.raises(refusal):
        await world.database("n1").change_documents(world.request()._replace(caller=bob), "work", "jobs", wanted)
    assert set(await job_states(world)) == {"free"}


async def test_a_retry_with_the_same_key_changes_no_other_document(world: InProcessCluster) -> None:
    """This holds even if the retry goes to another node, or if the first attempt matched nothing."""
    sort = {"n": 1}
    first = await change(world, "n1", "k", filter=FREE, update=TAKE, sort=sort, answer=ReturnDocument.BEFORE)
    again = await change(world, "n2", "k", filter=FREE, update=TAKE, sort=sort, answer=ReturnDocument.BEFORE)
    assert (again.document, again.revision, first.replayed, again.replayed) == (
        first.document,
        first.revision,
        False,
        True,
    )
    assert (await job_states(world)).count("taken") == 1
    for _ in range(2):
        assert (await change(world, "n3", "none", filter={"state": "late"}, update=TAKE)).matched == 0
        await change(world, "n1", filter={"_id": JOBS[5]}, update={"$set": {"state": "late"}})


async def test_a_retry_replays_the_first_result_even_if_its_new_match_would_fail(world: InProcessCluster) -> None:
    """The first attempt changed the only document that the update is valid for, or inserted the upsert's document."""
    await change(world, "n1", filter={"_id": JOBS[8]}, update={"$set": {"n": "eight"}})
    count = {"filter": {"n": {"$in": [0, "eight"]}}, "update": {"$inc": {"n": 100}}, "sort": {"n": 1}}
    made = {"filter": {"n": 77}, "update": {"$set": {"n": 78}, "$setOnInsert": {"_id": "made"}}, "upsert": True}
    for key, wanted in (("count", count), ("made", made)):
        first = await change(world, "n1", key, **wanted)
        again = await change(world, "n2", key, **wanted)
        assert (again.modified, again.upserted_id, again.replayed) == (first.modified, first.upserted_id, True)


async def test_a_retry_replays_the_first_result_after_the_collection_is_dropped(world: InProcessCluster) -> None:
    first = await change(world, "n1", "k", filter=FREE, update=TAKE, sort={"n": 1}, answer=ReturnDocument.AFTER)
    await world.database("n1").drop_collection(world.request(), "work", "jobs")
    again = await change(world, "n2", "k", filter=FREE, update=TAKE, sort={"n": 1}, answer=ReturnDocument.AFTER)
    assert (again.document, again.modified, again.replayed) == (first.document, 1, True)


async def test_a_retry_that_times_out_reports_an_unknown_outcome(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: Any) -> None:
        raise DeadlineExceeded("the deadline passed during the search")

    await change(world, "n1", "k", filter=FREE, update=TAKE)
    # After this, the node's own replica has the outcome.
    await world.database("n1").get_request_status(world.request(), "work", "k")
    monkeypatch.setattr(CrossShardUpdate, "_search_shards", time_out)
    for key, outcome in (("k", "unknown"), ("another", "not_applied")):
        with pytest.raises(DeadlineExceeded) as late:
            await change(world, "n1", key, filter=FREE, update=TAKE)
        assert late.value.outcome == outcome


async def test_a_rejected_update_is_rejected_again_on_retry(world: InProcessCluster) -> None:
    """Otherwise a retry would apply a write that was reported to the client as not applied."""
    wanted = {"filter": FREE, "update": {"$inc": {"state": 1}}}
    for node in ("n1", "n2"):
        with pytest.raises(UpdateRefused, match="number"):
            await change(world, node, "r", **wanted)
        for id in JOBS:
            await change(world, "n1", filter={"_id": id}, update={"$set": {"state": 5}})


async def test_many_workers_take_each_document_once(world: InProcessCluster) -> None:
    async def work(number: int) -> list[str]:
        taken = []
        while True:
            key = f"{number}/{len(taken)}"
            one = await change(world, f"n{number % 3 + 1}", key, filter=FREE, update=TAKE, answer=ReturnDocument.AFTER)
            if one.document is None:
                return taken
            taken.append(orjson.loads(one.document)["_id"])

    taken = [id for ids in await asyncio.gather(*map(work, range(3))) for id in ids]
    assert sorted(taken) == sorted(JOBS)


async def test_a_worker_that_loses_a_race_is_queued_and_does_not_starve(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A queued worker can conflict only with the first attempt of another worker, and with each at most once."""
    attempt, attempt_count = CrossShardUpdate.prepare, 0

    async def count_attempt(changes: CrossShardUpdate, *arguments: Any) -> Any:
        nonlocal attempt_count
        attempt_count += 1
        return await attempt(changes, *arguments)

    monkeypatch.setattr(CrossShardUpdate, "prepare", count_attempt)
    await asyncio.gather(*(change(world, "n1", filter=FREE, sort={"n": 1}, update=TAKE) for _ in JOBS))
    assert await job_states(world) == ["taken"] * len(JOBS)
    assert attempt_count <= 2 * len(JOBS)


async def test_single_deletes_upserts_and_rejected_updates_work_across_shards(world: InProcessCluster) -> None:
    gone = await change(world, "n1", "d", filter={"n": 3}, is_delete=True, answer=ReturnDocument.BEFORE)
    assert (gone.modified, (await job_states(world))[3]) == (1, "gone")
    with pytest.raises(UpdateRefused):
        await change(world, "n2", filter={"n": 4}, update={"$inc": {"state": 1}})
    made = {"filter": {"n": 77}, "update": TAKE, "upsert": True, "new_id": "made", "answer": ReturnDocument.AFTER}
    for replayed in (False, True):
        upserted = await change(world, "n3", "u", **made)
        assert (upserted.upserted_id, upserted.matched, upserted.replayed) == ("made", 0, replayed)
        assert upserted.document is not None
        assert orjson.loads(upserted.document) == {"_id": "made", "n": 77, "state": "taken"}
    with pytest.raises(NotFound, match="collection"):
        await world.database("n1").change_documents(
            world.request(), "work", "none", UpdateSpec(filter=FREE, update=TAKE)
        )


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("nodes", [("n1", "n2"), ("n2", "n1")])
@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": FREE, "update": TAKE},
        {"filter": FREE, "update": TAKE, "answer": ReturnDocument.AFTER, "projection": {"n": {"$add": ["$n", 1]}}},
        {"filter": FREE, "is_delete": True, "answer": ReturnDocument.BEFORE},
        {"filter": {"n": 77}, "update": TAKE, "upsert": True, "new_id": "made", "answer": ReturnDocument.BEFORE},
        {"filter": {"n": 77}, "update": TAKE},
    ],
    ids=["update", "shown", "deletion", "upsert", "nothing"],
)
async def test_a_retry_in_a_whole_collection_is_replayed_on_any_node(
    world: InProcessCluster, nodes: tuple[str, str], wanted: dict[str, Any]
) -> None:
    """Only n1 knows that the collection is `whole` (unsharded), because it has written to it."""
    database = world.database("n1")
    await database.drop_collection(world.request(), "work", "jobs")
    await database.create_collection(world.request(), "work", "jobs", {"whole": True})
    for n in range(3):
        job = orjson.dumps({"_id": JOBS[n], "state": "free", "n": n})
        await database.create_document(world.request(), "work", "jobs", JOBS[n], job)
    first, again = [await change(world, node, "k", **wanted) for node in nodes]
    assert (first.replayed, again.replayed) == (False, True)
    assert again._replace(replayed=False) == first


async def test_concurrent_upserts_all_apply_on_nodes_unaware_of_the_whole_option(
    world: InProcessCluster,
) -> None:
    database = world.database("n1")
    await database.drop_collection(world.request(), "work", "jobs")
    await database.create_collection(world.request(), "work", "jobs", {"whole": True})
    await database.create_index(world.request(), "work", "jobs", {"fields": {"n": 1}, "unique": True})
    async with asyncio.timeout(DEADLINE_S):
        while True:
            (index,) = await database.list_indexes(world.request(), "work", "jobs")
            if index.info.definition.state == "ready":
                break
            await asyncio.sleep(0.01)
    wanted: Any = {"filter": {"n": 77}, "update": {"$inc": {"hits": 1}}, "upsert": True, "answer": ReturnDocument.AFTER}
    changes = await asyncio.gather(*(change(world, f"n{n % 2 + 2}", f"k{n}", new_id=n, **wanted) for n in range(4)))
    assert sorted(orjson.loads(changed.document or b"")["hits"] for changed in changes) == [1, 2, 3, 4]


@pytest.mark.parametrize("rival", [{"update": TAKE}, {"is_delete": True}], ids=["update", "deletion"])
async def test_a_writer_that_loses_a_race_while_learning_the_whole_option_takes_the_next_match(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, rival: dict[str, Any]
) -> None:
    database = world.database("n1")
    await database.drop_collection(world.request(), "work", "jobs")
    await database.create_collection(world.request(), "work", "jobs", {"whole": True})
    for id in JOBS[:2]:
        await database.create_document(world.request(), "work", "jobs", id, orjson.dumps({"_id": id, **FREE}))
    find = CrossShardUpdate._search_shards

    async def find_then_lose_race(*arguments: Any) -> Any:
        found = await find(*arguments)
        await change(world, "n1", filter={"_id": JOBS[0]}, **rival)
        return found

    monkeypatch.setattr(CrossShardUpdate, "_search_shards", find_then_lose_race)
    taken = await change(world, "n2", "k", filter=FREE, update=TAKE, sort={"_id": 1}, answer=ReturnDocument.AFTER)
    assert orjson.loads(taken.document or b"") == {"_id": JOBS[1], "state": "taken"}


async def test_a_document_too_large_to_record_is_returned_only_by_the_first_attempt(world: InProcessCluster) -> None:
    text = "x" * TRANSACTION_ANSWER_BYTES_MAX
    await change(world, "n1", filter={"_id": JOBS[2]}, update={"$set": {"text": text}})
    wanted: Any = {"filter": {"n": 2}, "update": TAKE, "answer": ReturnDocument.AFTER}
    taken = await change(world, "n1", "k", **wanted)
    assert taken.document is not None
    assert orjson.loads(taken.document) == {"_id": JOBS[2], "state": "taken", "n": 2, "text": text}
    with pytest.raises(AnswerForgotten) as repeated:
        await change(world, "n2", "k", **wanted)
    assert repeated.value.outcome == "applied"


async def test_a_node_detects_that_a_whole_collection_was_recreated_as_sharded(world: InProcessCluster) -> None:
    first, other = world.database("n1"), world.database("n2")
    for options in ({"whole": True}, {}):
        await first.create_collection(world.request(), "work", "again", options)
        items = [(id, orjson.dumps({"_id": id, "state": "free"})) for id in JOBS]
        await first.create_documents(world.request(), "work", "again", items, atomic=False)
        changed = await other.change_documents(world.request(), "work", "again", UpdateSpec(filter=FREE, update=TAKE))
        assert changed.modified == 1, options
        await first.drop_collection(world.request(), "work", "again")


@pytest.mark.parametrize("key", [None, "k"])
async def test_the_result_has_the_revision_of_the_changed_document(world: InProcessCluster, key: str | None) -> None:
    """A result without a revision means that the document does not exist."""
    taken = await change(world, "n1", key, filter=FREE, update=TAKE, sort={"n": 1}, answer=ReturnDocument.AFTER)
    document = world.database("n1").get_document(world.request(), "work", "jobs", JOBS[0])
    stored = document if document is None or isinstance(document, tuple) else await document
    assert stored is not None
    assert taken.revision == stored.revision
    deleted = await change(world, "n1", key and "other", filter=FREE, is_delete=True, answer=ReturnDocument.BEFORE)
    assert (deleted.modified, deleted.revision) == (1, 0)


async def test_the_outcome_counts_rejections_from_a_shard_that_changed_nothing(world: InProcessCluster) -> None:
    await change(world, "n1", filter={"_id": JOBS[0]}, update={"$set": {"state": 0}})
    changed = await change(world, "n1", "k", filter={}, update={"$inc": {"state": 1}}, multi=True)
    told = await world.database("n2").get_request_status(world.request(), "work", "k")
    assert (told.outcome.code, told.done, told.refused) == ("ok", 1, len(JOBS) - 1)
    assert (changed.modified, changed.refused) == (told.done, told.refused)


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_no_match_result_returns_a_token_that_covers_the_earlier_change(
    world: InProcessCluster, key: str | None
) -> None:
    """With an idempotency key this is the response to a retry, whose token the client uses to read its own write."""
    wanted = UpdateSpec(filter={"n": 0, **FREE}, update=TAKE)
    first, again = world.request(key=key), world.request(key=key)
    for request in (first, again):
        await world.database("n1").change_documents(request, "work", "jobs", wanted)
    assert first.report.indexes
    assert all(dict(again.report.indexes).get(group, 0) >= index for group, index in first.report.indexes)


async def test_the_outcome_has_the_revision_of_the_changed_document(world: InProcessCluster) -> None:
    taken = await change(world, "n1", "k", filter=FREE, update=TAKE, answer=ReturnDocument.AFTER)
    told = await world.database("n2").get_request_status(world.request(), "work", "k")
    assert (told.outcome.revision, told.entry) == (taken.revision, None)


async def insert_job(world: InProcessCluster, id: str, **fields: Any) -> None:
    items = [(id, orjson.dumps({"_id": id, **fields}))]
    await world.database("n2").create_documents(world.request(), "work", "jobs", items, atomic=False)


async def count_visit(world: InProcessCluster, **options: Any) -> str:
    """Update the first free job, which stays free, and return its id."""
    changed = await change(world, "n1", filter=FREE, update={"$inc": {"n": 1}}, answer=ReturnDocument.AFTER, **options)
    return orjson.loads(changed.document)["_id"]


@pytest.mark.parametrize("upsert", [False, True])
async def test_update_takes_the_first_match_although_its_filter_found_another_before(world, upsert) -> None:
    for id in "dcba":
        await insert_job(world, id, **FREE)
        assert [await count_visit(world, upsert=upsert) for _ in range(2)] == [id, id]


async def test_updates_share_only_a_search_that_started_after_they_arrived(world, monkeypatch) -> None:
    find_first, results, may_return = ShardedSearch.find_first, [], asyncio.Event()

    async def delay_result(*arguments: Any, **options: Any) -> Any:
        results.append(await find_first(*arguments, **options))
        await may_return.wait()
        return results[-1]

    monkeypatch.setattr(ShardedSearch, "find_first", delay_result)
    early = asyncio.gather(*(count_visit(world) for _ in range(5)))
    await world.wait_until("the search has its result", lambda: bool(results))
    await insert_job(world, "a", **FREE)
    late = asyncio.gather(*(count_visit(world) for _ in range(5)))
    await let_pass(0.1)
    may_return.set()
    assert (await early, await late, len(results)) == ([JOBS[0]] * 5, ["a"] * 5, 2)
