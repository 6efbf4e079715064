"""Updates by filter, patches and bulks on in-process nodes: chunking, contention and idempotent retries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.database.updates.many_documents import CHUNK_LIMITS
from raftdoc.database.updates.one_document import FirstMatchUpdate
from raftdoc.database.updates.search import CommandLimits, UpdateTargetSearch
from raftdoc.database.updates.updates import UpdateService
from raftdoc.document import id_key
from raftdoc.errors import (
    DuplicateKey,
    InvalidQuery,
    NotFound,
    PatchConflict,
    PreconditionFailed,
    TooLarge,
    UpdateRefused,
)
from raftdoc.ids import NodeId
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.query.plans.execute import ROWS_PER_PAUSE
from raftdoc.query.reads.answers import make_count_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_count
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, BulkMode, ChangeKind, ReturnDocument
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from tests.database.world import DayOffsetClock, InProcessCluster

MANY = 2 * STEPS_MAX + 10


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        yield world


async def load_documents(world: InProcessCluster, count: int, **members: Any) -> None:
    items = [(f"{number:04}", orjson.dumps({"_id": f"{number:04}", "n": number, **members})) for number in range(count)]
    await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)


async def change(world: InProcessCluster, on: str = "n1", key: str | None = None, **wanted: Any) -> FilterUpdateResult:
    request = world.request(key=key)
    return await world.database(on).change_documents(request, "shop", "c", UpdateSpec(**wanted))


async def documents(world: InProcessCluster, on: str = "n1") -> dict[Any, Any]:
    page = await world.database(on).list_documents(world.request(), "shop", "c", after=None, limit=10_000)
    found = [orjson.loads(stored.body) for stored in page.documents]
    return {document["_id"]: document for document in found}


async def poll_documents(world: InProcessCluster) -> AsyncIterator[dict[Any, Any]]:
    while True:
        yield await documents(world)


async def patch(
    world: InProcessCluster, kind: ChangeKind, body: Any, *, if_match: int | None = None, id: str = "0000"
) -> Any:
    return await world.database("n1").patch_document(
        world.request(), "shop", "c", id, kind=kind, body=body, if_match=if_match, bytes_max=MIB
    )


async def test_update_by_filter_goes_through_all_documents_in_chunks(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    changed = await change(world, filter={"n": {"$gte": 5}}, update={"$inc": {"n": 1}}, multi=True)
    assert (changed.matched, changed.modified) == (MANY - 5, MANY - 5)
    found = await documents(world)
    assert [document["n"] for document in found.values()] == [0, 1, 2, 3, 4, *range(6, MANY + 1)]


@pytest.mark.parametrize("update", [[{"$set": {"n": {"$add": [1, 1]}}}], {"$set": {"n": 2}}])
async def test_an_upsert_returns_the_document_that_it_inserted(world: InProcessCluster, update: Any) -> None:
    changed = await change(
        world, key="k", filter={"k": 1}, update=update, upsert=True, new_id="a", answer=ReturnDocument.AFTER
    )
    assert changed.document == b'{"_id":"a","k":1,"n":2}'
    before = await change(world, filter={"k": 2}, update=update, upsert=True, new_id="b", answer=ReturnDocument.BEFORE)
    assert (before.document, before.upserted_id) == (b"null", "b")


@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": {"_id": "0000"}, "update": {"$set": {"tags.$[t]": "c"}}, "array_filters": [{"t": "a"}]},
        {"filter": {"_id": "0000", "tags": {"$all": ["a", "b"]}}, "update": {"$set": {"tags": ["c", "b"]}}},
    ],
)
async def test_an_upsert_updates_a_match_even_if_its_insert_would_be_invalid(
    world: InProcessCluster, wanted: Any
) -> None:
    await load_documents(world, 1, tags=["a", "b"])
    assert (await change(world, upsert=True, **wanted)).modified == 1
    assert (await documents(world))["0000"]["tags"] == ["c", "b"]
    with pytest.raises((InvalidQuery, UpdateRefused)):
        await change(world, upsert=True, **wanted | {"filter": {**wanted["filter"], "_id": "none"}})


async def test_a_bulk_upsert_updates_a_match_even_if_its_insert_would_be_invalid(world: InProcessCluster) -> None:
    await load_documents(world, 1, tags=["a"])
    elements = {"update": {"$set": {"tags.$[t]": "c"}}, "array_filters": [{"t": "a"}]}
    plan = UpdatePlan(UpdateSpec(filter={"_id": "0000"}, upsert=True, **elements), 0)
    step = plan.build_by_id_step()
    assert step is not None
    item = BulkItem("0000", step, plan.encoded_changes()[0], 0)
    await world.database("n1").write_bulk(world.request(), "shop", "c", [item], mode=BulkMode.ORDERED, bytes_max=MIB)
    assert (await documents(world))["0000"]["tags"] == ["c"]


@pytest.mark.parametrize("filter", [{"_id": "0000"}, {"n": 0}])
@pytest.mark.parametrize("answer", [ReturnDocument.BEFORE, ReturnDocument.AFTER])
async def test_nothing_is_written_if_the_result_projection_fails(
    world: InProcessCluster, filter: Any, answer: ReturnDocument
) -> None:
    await load_documents(world, 1, tags=["a"])
    shown = {"projection": {"x": {"$toInt": {"$first": "$tags"}}}, "answer": answer}
    with pytest.raises(InvalidQuery) as refused:
        await change(world, filter=filter, update={"$inc": {"n": 1}}, **shown)
    assert refused.value.outcome == "not_applied"
    with pytest.raises(InvalidQuery):
        await change(world, filter=filter, is_delete=True, **shown | {"answer": ReturnDocument.BEFORE})
    assert await documents(world) == {"0000": {"_id": "0000", "n": 0, "tags": ["a"]}}
    changed = await change(
        world, filter=filter, update={"$set": {"tags": ["7"]}}, **shown | {"answer": ReturnDocument.AFTER}
    )
    assert changed.document == b'{"_id":"0000","x":7}'


async def test_an_upsert_inserts_nothing_if_the_result_projection_fails(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    shown = {"projection": {"x": {"$toInt": "$k"}}, "answer": ReturnDocument.AFTER}
    with pytest.raises(InvalidQuery):
        await change(world, filter={"_id": "a", "k": "b"}, update={"$set": {"n": 1}}, upsert=True, **shown)
    assert len(await documents(world)) == 1


@pytest.mark.parametrize("extent", [{}, {"multi": True, "atomic": True}])
async def test_a_retried_upsert_is_replayed_even_if_its_insert_would_be_invalid(
    world: InProcessCluster, extent: Any
) -> None:
    await load_documents(world, 1, tags=["a"])
    wanted = {"filter": {"tags": "a"}, "update": {"$set": {"tags.$[t]": "c"}}, "array_filters": [{"t": "a"}]}
    first = await change(world, key="k", upsert=True, **wanted, **extent)
    await change(world, filter={}, is_delete=True)
    again = await change(world, key="k", upsert=True, **wanted, **extent)
    assert (first.modified, again.modified, again.replayed) == (1, 1, True)


async def test_retry_of_an_update_in_chunks_changes_nothing_twice(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    wanted = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": True}
    first = await change(world, key="k", **wanted)
    again = await change(world, on="n2", key="k", **wanted)
    assert (again.matched, again.modified, again.replayed) == (first.matched, first.modified, True)
    assert [document["n"] for document in (await documents(world)).values()] == list(range(1, MANY + 1))


async def test_retry_of_a_chunked_update_names_the_index_that_rejected_a_document(world: InProcessCluster) -> None:
    """Without an index name, the error would claim that the `_id` is a duplicate."""
    await world.database("n1").create_collection(world.request(), "shop", "c", {})
    await world.database("n1").create_index(world.request(), "shop", "c", {"fields": {"n": 1}, "unique": True})
    await load_documents(world, MANY)
    wanted = {"filter": {}, "update": {"$max": {"n": 1}, "$set": {"seen": True}}, "multi": True}
    for _ in range(2):
        (refused,) = (await change(world, key="k", **wanted)).errors
        assert isinstance(refused.error, DuplicateKey)
        assert (refused.id, refused.error.index) == ("0000", "n_1")


async def test_retry_continues_where_the_first_attempt_stopped(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    wanted = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": True}
    first = asyncio.ensure_future(change(world, key="k", **wanted))
    async for found in poll_documents(world):
        if found["0000"]["n"]:
            first.cancel()
            break
    again = await change(world, on="n3", key="k", **wanted)
    assert again.modified == MANY
    assert [document["n"] for document in (await documents(world)).values()] == list(range(1, MANY + 1))


@pytest.mark.parametrize("action", [{"is_delete": True}, {"update": {"$set": {"n": 1}}}])
async def test_a_retry_neither_searches_nor_sends_all_earlier_chunks_again(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, action: Any
) -> None:
    """Otherwise the retries of a long update would spend all their time on that, and never make progress."""
    monkeypatch.setattr("raftdoc.database.updates.many_documents.CHUNK_LIMITS", CHUNK_LIMITS._replace(documents=10))
    await load_documents(world, MANY)
    wanted = {"filter": {"n": {"$mod": [2, 0]}}, "multi": True, **action}
    first = await change(world, key="k", **wanted)
    next_batch, searches = UpdateTargetSearch.next_batch, []

    def record_search(search: UpdateTargetSearch, *arguments: Any) -> Any:
        searches.append(arguments)
        return next_batch(search, *arguments)

    monkeypatch.setattr(UpdateTargetSearch, "next_batch", record_search)
    again = await change(world, on="n2", key="k", **wanted)
    assert (again.modified, again.revision, again.replayed) == (MANY // 2, first.revision, True)
    assert len(searches) == 2


async def test_an_update_records_its_progress_even_while_nothing_matches(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a busy database would evict the last chunk's key before the next chunk arrives, and reject that."""
    monkeypatch.setattr("raftdoc.database.updates.many_documents.CHUNK_LIMITS", CHUNK_LIMITS._replace(search_ns=0))
    await load_documents(world, MANY)
    wanted = {"filter": {"n": {"$in": [0, MANY - 1]}}, "update": {"$inc": {"n": MANY}}, "multi": True}
    first = await change(world, key="k", **wanted)
    again = await change(world, on="n2", key="k", **wanted)
    assert (first.modified, again.modified, again.replayed) == (2, 2, True)
    replicas = [process.directory.database_replica("shop") for process in world.processes.values()]
    last = f"k{DERIVED_KEY_SEPARATOR}{MANY // ROWS_PER_PAUSE - 1}"
    assert any(database_machine(replica).request_outcome(last) for replica in replicas if replica is not None)


@pytest.mark.parametrize(("entry_count", "chunk_count"), [(10, 3), (30, 6)])
async def test_a_deletion_has_small_chunks_if_its_documents_have_many_index_entries(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, entry_count: int, chunk_count: int
) -> None:
    monkeypatch.setattr(
        "raftdoc.database.updates.many_documents.CHUNK_LIMITS", CHUNK_LIMITS._replace(deleted_entries=20)
    )
    await world.database("n1").create_index(world.request(), "shop", "c", {"fields": {"tags": 1}})
    await load_documents(world, 6, tags=list(range(entry_count)))
    first = await change(world, key="k", filter={}, is_delete=True, multi=True)
    again = await change(world, key="k", filter={}, is_delete=True, multi=True)
    assert (first.modified, again.modified, await documents(world)) == (6, 6, {})
    replica = world.processes[NodeId("n1")].directory.database_replica("shop")
    assert replica is not None
    assert database_machine(replica).request_outcome(f"k{DERIVED_KEY_SEPARATOR}{chunk_count - 1}")
    assert not database_machine(replica).request_outcome(f"k{DERIVED_KEY_SEPARATOR}{chunk_count}")


async def test_an_update_does_not_continue_in_a_new_collection_of_the_same_name(world: InProcessCluster) -> None:
    database, plan = (
        world.database("n1"),
        UpdatePlan(UpdateSpec(filter={}, update={"$set": {"old": True}}, multi=True), 0),
    )
    await load_documents(world, 3)
    search = UpdateTargetSearch(
        database._queries, database._reads, UpdateLoop(database.waits, world.request(), "shop", "c"), plan
    )
    found, after = await search.next_batch(None, CommandLimits(1, MIB, MIB))
    assert [each.document["_id"] for each in found] == ["0000"]
    await database.rename_collection(world.request(), "shop", "c", "archive")
    await load_documents(world, 3)
    with pytest.raises(NotFound):
        await search.next_batch(after, CommandLimits(1, MIB, MIB))


async def test_an_update_does_not_continue_in_a_new_database_of_the_same_name(world: InProcessCluster) -> None:
    """The collections of the new database have the same ids as those of the old one."""
    database, plan = (
        world.database("n1"),
        UpdatePlan(UpdateSpec(filter={}, update={"$set": {"old": True}}, multi=True), 0),
    )
    await load_documents(world, 3)
    search = UpdateTargetSearch(
        database._queries, database._reads, UpdateLoop(database.waits, world.request(), "shop", "c"), plan
    )
    _, after = await search.next_batch(None, CommandLimits(1, MIB, MIB))
    await database.rename_database(world.request(), "shop", "archive")
    await world.create("shop")
    await load_documents(world, 3)
    with pytest.raises(NotFound):
        await search.next_batch(after, CommandLimits(1, MIB, MIB))


async def test_any_node_reports_the_progress_of_an_update(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    changed = await change(world, key="k/1", filter={}, update={"$inc": {"n": 1}}, multi=True)
    assert changed.operation is not None
    told = await world.database("n2").get_operation(world.request(), changed.operation)
    assert (told.kind, told.state, told.done, told.total) == ("update", "done", MANY, MANY)
    with pytest.raises(NotFound):
        await world.database("n2").get_operation(world.request(), changed.operation + "x")


async def test_update_through_an_index_changes_what_it_finds(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    await world.database("n1").create_index(world.request(), "shop", "c", {"fields": {"n": -1}})
    changed = await change(world, filter={"n": {"$lt": 150}}, update={"$inc": {"n": 1000}}, multi=True)
    assert changed.modified == 150
    assert sorted(document["n"] for document in (await documents(world)).values())[-1] == 1149


async def test_each_update_gets_different_random_numbers(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    for name in ("a", "b"):
        await change(world, filter={}, update=[{"$set": {name: {"$rand": {}}}}])
    document = (await documents(world))["0000"]
    assert document["a"] != document["b"]


async def test_a_random_filter_is_evaluated_once_per_document(world: InProcessCluster) -> None:
    await load_documents(world, 1000)
    half = {"_id": {"$lt": "0800"}, "$expr": {"$lt": [{"$rand": {}}, 0.5]}}
    changed = await change(world, filter=half, is_delete=True, multi=True)
    # Evaluating it twice would match about 200. These bounds are seven standard deviations away from 400.
    assert 300 < changed.modified < 500


async def test_a_random_filter_is_not_reevaluated_on_the_chosen_document(world: InProcessCluster) -> None:
    await load_documents(world, 200)
    rare = {"$expr": {"$lt": [{"$rand": {}}, 0.01]}}
    matched = [(await change(world, filter=rare, update={"$inc": {"n": 1}})).matched for _ in range(30)]
    # About 26 of the 30 updates match a document (standard deviation 2). If the filter were evaluated again, only about
    # 2 would.
    assert sum(matched) > 10


async def test_a_single_write_picks_the_lowest_id_regardless_of_indexes(world: InProcessCluster) -> None:
    """Regression test: the newest document was picked as soon as an index ordered it first."""
    await load_documents(world, 9, state="new")
    await world.database("n1").create_index(world.request(), "shop", "c", {"fields": {"state": 1, "n": -1}})
    replicas = [process.directory.database_replica("shop") for process in world.processes.values()]
    machines = [database_machine(replica) for replica in replicas if replica is not None]

    def is_built() -> bool:
        with suppress(NotFound):
            return [index.state for each in machines for index in each.indexes("c")] == ["ready"] * len(machines)
        return False

    await world.wait_until("it is built everywhere", is_built)
    await change(world, filter={"state": "new"}, is_delete=True)
    await change(world, filter={"state": "new"}, update={"$set": {"state": "mine"}})
    left = await documents(world)
    assert min(left) == "0001"
    assert [id for id, document in left.items() if document["state"] == "mine"] == ["0001"]


async def test_documents_that_reject_the_update_are_counted_and_listed(world: InProcessCluster) -> None:
    await load_documents(world, 3)
    await change(world, filter={"_id": "0001"}, update={"$set": {"n": "text"}})
    changed = await change(world, filter={}, update={"$inc": {"n": 1}}, multi=True)
    assert (changed.matched, changed.modified, changed.refused) == (3, 2, 1)
    ((id_, error),) = changed.errors
    assert (id_, error.code) == ("0001", "update_refused")
    with pytest.raises(UpdateRefused):
        await change(world, filter={"n": "text"}, update={"$inc": {"n": 1}}, multi=True)


async def test_a_precomputed_update_is_guarded_by_the_revision(world: InProcessCluster) -> None:
    await load_documents(world, 4, text="abc")
    changed = await change(
        world,
        filter={"text": {"$regex": "^a"}},
        update={"$pull": {"missing": {"$regex": "x"}}, "$inc": {"n": 10}},
        multi=True,
    )
    assert (changed.matched, changed.modified) == (4, 4)
    assert [document["n"] for document in (await documents(world)).values()] == [10, 11, 12, 13]


@pytest.mark.extended
@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("part", ["update", "filter"])
@pytest.mark.real_time
async def test_an_update_yields_to_the_event_loop_between_slow_documents(
    world: InProcessCluster, part: str, atomic: bool
) -> None:
    looping = {"$size": {"$map": {"input": {"$range": ["$z", 20_000]}, "in": "$z"}}}
    await load_documents(world, 20, z=0)
    wanted: dict[str, Any] = {"filter": {}, "update": [{"$set": {"x": looping}}]}
    if part == "filter":
        wanted = {"filter": {"$expr": {"$eq": [looping, 20_000]}}, "update": {"$inc": {"n": 1}}}
    turns = 0

    def count_loop_iteration() -> None:
        nonlocal turns
        turns += 1
        handle.append(asyncio.get_running_loop().call_soon(count_loop_iteration))

    handle: list[asyncio.Handle] = []
    count_loop_iteration()
    changed = await change(world, **wanted, multi=True, atomic=atomic)
    handle[-1].cancel()
    assert changed.modified == 20
    assert turns > 20


async def test_atomic_update_changes_all_or_nothing(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    await change(world, filter={"_id": "0001"}, update={"$set": {"n": "text"}})
    with pytest.raises(UpdateRefused):
        await change(world, filter={}, update={"$inc": {"n": 1}}, multi=True, atomic=True)
    assert (await documents(world))["0000"]["n"] == 0
    changed = await change(world, filter={}, update={"$set": {"done": True}}, multi=True, atomic=True)
    assert changed.modified == MANY


async def test_an_atomic_update_too_large_for_one_command_is_rejected(world: InProcessCluster) -> None:
    await load_documents(world, 9, text="x" * 1_000_000)
    with pytest.raises(TooLarge):
        await change(world, filter={}, update={"$inc": {"n": 1}}, multi=True, atomic=True)


async def test_delete_by_filter_removes_all_matching_documents(world: InProcessCluster) -> None:
    await load_documents(world, MANY)
    changed = await change(world, filter={"n": {"$lt": MANY - 1}}, is_delete=True, multi=True)
    assert changed.modified == MANY - 1
    assert list(await documents(world)) == [f"{MANY - 1:04}"]


async def test_a_single_update_changes_the_first_document_in_sort_order(world: InProcessCluster) -> None:
    await load_documents(world, 5)
    changed = await change(
        world, filter={"n": {"$gt": 0}}, update={"$set": {"taken": True}}, sort={"n": -1}, answer=ReturnDocument.AFTER
    )
    assert changed.document is not None
    assert orjson.loads(changed.document) == {"_id": "0004", "n": 4, "taken": True}


async def test_queue_workers_never_take_the_same_document(world: InProcessCluster) -> None:
    await load_documents(world, 24, state="new")
    taken: list[str] = []

    async def work(on: str) -> None:
        while True:
            changed = await change(
                world, on=on, filter={"state": "new"}, update={"$set": {"state": "done"}}, answer=ReturnDocument.BEFORE
            )
            if changed.document is None:
                return
            taken.append(orjson.loads(changed.document)["_id"])

    await asyncio.gather(*(work(on) for on in ("n1", "n2", "n3")))
    assert sorted(taken) == [f"{number:04}" for number in range(24)]


async def test_an_update_that_loses_a_race_is_forwarded_to_the_leader(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writers on the leader always win the race, so otherwise one of three workers would get all the jobs."""
    await load_documents(world, 1, state="new")
    leader = await world.wait_for_leader()
    at_leader, prepare = world.database(leader).components.updates, FirstMatchUpdate.prepare

    async def lose_race_unless_on_leader(update: FirstMatchUpdate) -> Any:
        if update._contention is not at_leader._contention:
            raise LostRace
        return await prepare(update)

    monkeypatch.setattr(FirstMatchUpdate, "prepare", lose_race_unless_on_leader)
    for number, id in enumerate(world.ids):
        changed = await change(world, on=id, filter={}, update={"$inc": {"count": 1}}, answer=ReturnDocument.AFTER)
        assert orjson.loads(changed.document or b"{}")["count"] == number + 1


async def test_concurrent_increments_are_all_applied(world: InProcessCluster) -> None:
    await load_documents(world, 10)
    wanted = {"filter": {}, "update": {"$inc": {"m": 1}}, "multi": True}
    await asyncio.gather(*(change(world, on=on, **wanted) for on in ("n1", "n2", "n3", "n1")))
    assert [document["m"] for document in (await documents(world)).values()] == [4] * 10


@pytest.mark.parametrize("multi", [False, True])
async def test_a_keyed_upsert_inserts_a_document_built_from_the_filter_once(
    world: InProcessCluster, multi: bool
) -> None:
    wanted = {"filter": {"name": "ink"}, "update": {"$inc": {"n": 1}}, "upsert": True, "new_id": "new", "multi": multi}
    first = await change(world, key="k", **wanted)
    again = await change(world, on="n2", key="k", **wanted)
    assert (first.upserted_id, again.upserted_id, again.replayed) == ("new", "new", True)
    assert (await change(world, **wanted)).modified == 1
    assert await documents(world) == {"new": {"_id": "new", "name": "ink", "n": 2}}


async def test_upsert_by_id_is_one_command(world: InProcessCluster) -> None:
    wanted = {"filter": {"_id": 7, "n": {"$lt": 2}}, "update": {"$inc": {"n": 1}}, "upsert": True}
    results = [await change(world, **wanted) for _ in range(2)]
    assert [changed.upserted_id for changed in results] == [7, None]
    with pytest.raises(DuplicateKey, match="id 7 exists"):
        await change(world, **wanted)


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize(
    "wanted",
    [
        {"multi": True},
        {"multi": True, "atomic": True},
        {"filter": {"_id": 7, "name": {"$regex": "^i"}}},
        {"filter": {"_id": 7, "name": {"$regex": "^i"}}, "update": {"name": "ink"}},
        {"update": [{"$set": {"n": 3}}]},
    ],
    ids=["many", "atomic", "pattern", "replacement", "pipeline"],
)
async def test_an_upsert_fails_if_a_non_matching_document_has_its_id(
    world: InProcessCluster, wanted: dict[str, Any], key: str | None
) -> None:
    """Regression test: the upsert was retried until its deadline, and blocked other writers."""
    await change(world, filter={"_id": 7}, update={"$set": {"n": 2}}, upsert=True)
    wanted = {"filter": {"_id": 7, "n": {"$lt": 2}}, "update": {"$inc": {"n": 1}}, "upsert": True, **wanted}
    for _ in range(2):
        with pytest.raises(DuplicateKey, match="id 7 exists") as refused:
            await change(world, key=key, **wanted)
        assert (refused.value.index, refused.value.outcome) == (None, "not_applied")
    assert await documents(world) == {7: {"_id": 7, "n": 2}}


async def test_a_no_match_result_is_replayed_on_retry(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    wanted = {"filter": {"n": 99}, "update": {"$set": {"m": 1}}}
    assert (await change(world, key="k", **wanted)).matched == 0
    await change(world, filter={"_id": "0000"}, update={"$set": {"n": 99}})
    again = await change(world, key="k", **wanted)
    assert (again.matched, again.replayed) == (0, True)
    assert "m" not in (await documents(world))["0000"]


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": {"n": 99}, "update": {"$set": {"m": 1}}},
        {"filter": {"n": 99}, "update": {"$set": {"m": 1}}, "answer": ReturnDocument.AFTER},
        {"filter": {"n": 99}, "is_delete": True, "multi": True},
        {"filter": {"_id": "0000", "n": 99}, "update": {"$set": {"m": 1}}},
        {"filter": {"_id": "none"}, "update": {"$set": {"m": 1}}, "answer": ReturnDocument.BEFORE},
        {"filter": {"_id": "none"}, "is_delete": True},
    ],
)
async def test_an_update_that_matches_nothing_is_recorded_as_successful(world: InProcessCluster, wanted: Any) -> None:
    await load_documents(world, 1)
    changed = await change(world, key="k", **wanted)
    assert (changed.matched, changed.modified, changed.replayed) == (0, 0, False)
    again = await change(world, on="n2", key="k", **wanted)
    assert (again.matched, again.modified, again.replayed, again.time_ms) == (0, 0, True, changed.time_ms)
    record = await world.database("n1").get_request_status(world.request(), "shop", "k")
    assert (record.outcome.code, record.outcome.revision) == ("ok", 0)


async def test_a_patch_of_a_missing_document_is_recorded_as_not_found(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    wanted = {"filter": {"_id": "none"}, "update": [{"$set": {"m": 1}}], "named": "none"}
    for is_replay in (False, True):
        with pytest.raises(NotFound) as caught:
            await change(world, key="k", **wanted)
        assert (caught.value.code, caught.value.name, caught.value.replayed) == (
            "document_not_found",
            "none",
            is_replay,
        )
    record = await world.database("n1").get_request_status(world.request(), "shop", "k")
    assert record.outcome.code == "document_not_found"


async def test_success_is_replayed_when_the_filter_no_longer_matches(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    wanted = {"filter": {"n": 0}, "update": {"$set": {"n": 1}}}
    assert (await change(world, key="k", **wanted)).modified == 1
    again = await change(world, key="k", **wanted)
    assert (again.matched, again.modified, again.replayed) == (1, 1, True)


async def test_an_invalid_filter_or_update_is_rejected_before_any_write(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    for wanted in (
        {"filter": {"$nope": 1}},
        {"filter": {}, "update": {"$nope": {}}},
        {"filter": {}, "update": {}, "multi": True},
    ):
        with pytest.raises(InvalidQuery):
            await change(world, **wanted)


async def test_update_in_a_missing_collection_is_a_404_unless_it_upserts(world: InProcessCluster) -> None:
    for filter_ in ({"_id": 1}, {"n": 1}):
        with pytest.raises(NotFound):
            await change(world, filter=filter_, update={"$set": {"a": 1}})


async def test_concurrent_patches_are_all_applied(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    await asyncio.gather(*(patch(world, ChangeKind.MERGE_PATCH, {f"m{number}": number}) for number in range(8)))
    assert len((await documents(world))["0000"]) == 10


async def test_a_failing_patch_changes_nothing(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    with pytest.raises(PatchConflict) as conflict:
        await patch(world, ChangeKind.JSON_PATCH, [{"op": "test", "path": "/n", "value": 1}])
    assert conflict.value.pointer == "/0"
    with pytest.raises(PreconditionFailed):
        await patch(world, ChangeKind.MERGE_PATCH, {"n": 5}, if_match=1)
    with pytest.raises(NotFound):
        await patch(world, ChangeKind.MERGE_PATCH, {"n": 5}, id="none")
    assert (await documents(world))["0000"]["n"] == 0


def bulk_items(count: int) -> list[BulkItem]:
    items = []
    for number in range(count):
        body = orjson.dumps({"_id": number, "n": number})
        items.append(BulkItem(number, update_steps.insert_step(number, body), None, len(body)))
        increment = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": number}})
        items.append(BulkItem(number, update_steps.update_step(id_key(number)), increment, 20))
    return items


@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.ATOMIC])
async def test_bulk_applies_its_items_in_order_and_once(world: InProcessCluster, mode: BulkMode) -> None:
    items = bulk_items(STEPS_MAX)
    for on in ("n1", "n2"):
        request = world.request(key="k")
        bulk = await world.database(on).write_bulk(request, "shop", "c", items, mode=mode, bytes_max=MIB)
        assert bulk.is_ok
        assert len(bulk.results) == len(items)
        assert bulk.replayed == (on == "n2")
    assert (await documents(world))[5]["n"] == 10


async def test_ordered_bulk_stops_at_the_first_rejected_item(world: InProcessCluster) -> None:
    items = bulk_items(3)
    items[3:3] = [items[0]]
    bulk = await world.database("n1").write_bulk(
        world.request(), "shop", "c", items, mode=BulkMode.ORDERED, bytes_max=MIB
    )
    assert [result.code for result in bulk.results] == ["ok", "ok", "ok", "duplicate_key"]
    unordered = await world.database("n1").write_bulk(
        world.request(), "shop", "d", items, mode=BulkMode.UNORDERED, bytes_max=MIB
    )
    assert sum(result.code == "ok" for result in unordered.results) == 6


async def test_atomic_bulk_reports_the_item_that_failed(world: InProcessCluster) -> None:
    items = bulk_items(2)
    none = BulkItem("none", update_steps.delete_step(id_key("none")), None, 4)
    for last, error, detail in (
        (items[0], DuplicateKey, "item 5, document 0: a document with the id 0 exists in c"),
        (none, NotFound, "item 5, document none: there is no document 'none'"),
    ):
        with pytest.raises(error) as raised:
            await world.database("n1").write_bulk(
                world.request(), "shop", "c", [*items, last], mode=BulkMode.ATOMIC, bytes_max=MIB
            )
        assert raised.value.detail == detail
    assert await world.database("n1").list_collections(world.request(), "shop") == []


async def test_commands_per_queue_worker_do_not_grow_with_the_number_of_workers(world: InProcessCluster) -> None:
    worker_count = 40
    await load_documents(world, 2 * worker_count, state="new")
    replica = world.processes[NodeId("n1")].directory.database_replica("shop")
    assert replica is not None
    job = UpdateSpec(filter={"state": "new"}, update={"$set": {"state": "taken"}}, answer=ReturnDocument.BEFORE)

    async def take() -> FilterUpdateResult:
        return await world.database("n1").change_documents(world.request(timeout_ms=60_000), "shop", "c", job)

    async def total_command_bytes() -> int:
        """Return the total size of all commands applied so far."""
        await world.database("n1").list_documents(world.request(), "shop", "c", after=None, limit=1)
        return replica.applied_bytes

    start = await total_command_bytes()
    alone = await take()
    one = await total_command_bytes() - start
    taken = [alone, *await asyncio.gather(*(take() for _ in range(worker_count)))]
    ids = [orjson.loads(each.document or b"{}")["_id"] for each in taken]
    assert sorted(ids) == [f"{number:04}" for number in range(worker_count + 1)]
    assert await total_command_bytes() - start - one < 4 * worker_count * one


async def test_a_brief_jump_of_the_leaders_clock_does_not_expire_keys(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    wanted: Any = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": False}
    await change(world, key="k", **wanted)
    replicas = {id: process.directory.database_replica("shop") for id, process in world.processes.items()}
    leader = world.node(next(id for id, replica in replicas.items() if replica is not None and replica.is_leader))
    await world.wait_until("it knows the other clocks", lambda: leader.staleness.wall_skew_ms(0, 0))
    leader.clock = clock = DayOffsetClock()
    clock.days = 30
    await patch(world, ChangeKind.MERGE_PATCH, {"x": 1})
    clock.days = 0
    again = await change(world, key="k", **wanted)
    assert again.replayed
    assert (await documents(world))["0000"]["n"] == 1


async def test_a_follower_with_a_fast_clock_and_one_peer_still_finds_a_key() -> None:
    """This is the case while one of three nodes is down, which is when clients look up their commits' outcomes."""
    async with InProcessCluster(2) as world:
        await world.create("shop")
        await load_documents(world, 1)
        await change(world, key="k", filter={}, update={"$inc": {"n": 1}}, multi=False)
        leader = await world.wait_for_leader()
        follower = next(id for id in world.ids if id != leader)
        await world.wait_until("it knows the other clock", lambda: world.node(follower).staleness._wall_ahead_ms)
        world.node(follower).clock = clock = DayOffsetClock()
        clock.days = 2
        assert (await world.database(follower).get_request_status(world.request(), "shop", "k")).outcome.is_ok


async def test_a_monotonic_clock_jump_does_not_put_entry_times_ahead_of_the_wall_clock(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The estimates of other nodes' clocks are relative to the local monotonic clock."""
    node, days_ns = world.node("n1"), 30 * 24 * 3600 * NS_PER_S
    await world.wait_until("it knows the other clocks", lambda: node.staleness.wall_skew_ms(0, 0))
    now_ns = node.clock.now_ns() + days_ns
    monkeypatch.setattr(node, "_now_ns", lambda: now_ns)
    assert node.time_ms() > node.clock.wall_ms()
    assert node.entry_time_ms() <= node.clock.wall_ms()


@pytest.mark.parametrize("multi", [False, True])
async def test_an_updates_search_and_its_write_use_the_same_now(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, multi: bool
) -> None:
    """Otherwise a document that began to match after the update started would be found forever and never changed."""

    async def plan_with_earlier_time(_: UpdateService, __: Any, ___: str, ____: str, wanted: UpdateSpec) -> UpdatePlan:
        return UpdatePlan(wanted, 2500)

    for id, second in ("a", 2), ("b", 3):
        due = {"$date": f"1970-01-01T00:00:0{second}Z"}
        await change(world, filter={"_id": id}, update={"$set": {"due": due}}, upsert=True)
    monkeypatch.setattr(UpdateService, "build_plan", plan_with_earlier_time)
    is_due = {"$expr": {"$lte": ["$due", "$$NOW"]}}
    matched = [(await change(world, filter=is_due, is_delete=True, multi=multi)).matched for _ in range(2)]
    assert (matched, list(await documents(world))) == ([1, 0], ["b"])


async def test_a_query_uses_the_time_of_the_majority_of_nodes(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queries use the same time as writes, because a pipeline can write its results."""
    await load_documents(world, 1)
    await world.stop(NodeId("n1"))
    clock = DayOffsetClock()
    monkeypatch.setattr(world, "_clock", clock)
    node = (await world.start(NodeId("n1"))).node
    await world.wait_until("it knows the other clocks", lambda: node.staleness.wall_skew_ms(0, 0))
    clock.days = 30
    is_ahead = {"$expr": {"$gt": ["$$NOW", {"$date": {"$numberLong": str(clock.wall_ms() - 24 * 3600 * 1000)}}]}}
    asked = PreparedRead.from_request(parse_count({"filter": is_ahead}), make_count_work)
    found = await world.database("n1").run_query(world.request(), "shop", "c", asked, max_time_ms=None)
    assert found.members == {"count": 0}


@pytest.mark.parametrize("field", ["_id", "n"])
async def test_concurrent_atomic_upserts_all_change_one_document(world: InProcessCluster, field: str) -> None:
    """Regression test: the second upsert kept its empty index result, and retried the insert until its deadline."""
    await world.database("n1").create_collection(world.request(), "shop", "c", {})
    await world.database("n1").create_index(world.request(), "shop", "c", {"fields": {"n": 1}, "unique": True})
    await load_documents(world, MANY)
    wanted = {"filter": {field: -1}, "update": {"$inc": {"qty": 1}}, "upsert": True, "multi": True, "atomic": True}
    await asyncio.gather(*[change(world, new_id=id, **wanted) for id in "abc"])
    assert [document["qty"] for document in (await documents(world)).values() if "qty" in document] == [3]


@pytest.mark.parametrize("wanted", [{"is_delete": True}, {"update": {"$inc": {"n": 1}}}], ids=["delete", "update"])
@pytest.mark.parametrize("key", [None, "once"])
async def test_a_multi_update_does_not_chase_ongoing_inserts(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, wanted: dict[str, Any], key: str | None
) -> None:
    next_batch, bulks = UpdateTargetSearch.next_batch, list("abcdefghij")

    async def insert_first(search: UpdateTargetSearch, after: bytes | None, bounds: CommandLimits) -> object:
        if bulks:
            letter = bulks.pop(0)
            items = [(f"{letter}{number}", orjson.dumps({"_id": f"{letter}{number}"})) for number in range(STEPS_MAX)]
            await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        return await next_batch(search, after, bounds)

    await load_documents(world, MANY)
    monkeypatch.setattr(UpdateTargetSearch, "next_batch", insert_first)
    changed = await change(world, key=key, filter={}, multi=True, **wanted)
    assert bulks
    assert changed.modified >= MANY
    if key is not None:
        assert (await change(world, key=key, filter={}, multi=True, **wanted)).modified == changed.modified


@pytest.mark.parametrize("on", ["n1", "n2"])
async def test_the_costs_of_an_update_include_the_documents_it_scanned(world: InProcessCluster, on: str) -> None:
    await load_documents(world, MANY)
    request, wanted = world.request(), UpdateSpec(filter={"n": 0}, update={"$set": {"a": 1}}, multi=True)
    await world.database(on).change_documents(request, "shop", "c", wanted)
    assert request.report.work.costs.documents_examined == MANY


@pytest.mark.parametrize(("count", "is_guard"), [(1000, True), (1024, False)])
def test_no_command_has_a_filter_that_is_too_large_for_the_first_release(count: int, is_guard: bool) -> None:
    ids: list[Any] = [{"$oid": f"{number:024x}"} for number in range(count)]
    plan = UpdatePlan(UpdateSpec(filter={"_id": 1, "a": {"$in": ids}}, update={"$set": {"b": 1}}), 0)
    ((_, _, _, guard),) = plan.encoded_changes()
    assert (guard is not None, plan.build_by_id_step() is not None) == (is_guard, is_guard)
