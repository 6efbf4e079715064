"""A multi-step request never mixes two databases or collections that hold the same name one after the other."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.catalog.janitor import Janitor
from raftdoc.database.files import garbage_collector
from raftdoc.database.files.layout import CHUNK_BYTES, CHUNKS, UPKEEP
from raftdoc.database.files.upload import CHUNKS_IN_FLIGHT_MAX, _Upload
from raftdoc.database.files.versions import FileVersions, build_deletion_note
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.replacing import OutStageExecutor
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.outputs.staging import StagingCollection
from raftdoc.database.outputs.target import OutTarget
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import find_first_page, find_first_page_raw, get_document_or_none
from raftdoc.database.transactions import intent_resolver
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.database.updates import many_documents
from raftdoc.database.updates.cross_shard import CrossShardUpdate
from raftdoc.database.updates.search import UpdateTargetSearch
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.errors import DeadlineExceeded, NoLeader, NotFound, PreconditionFailed, RaftdocError
from raftdoc.limits import MIB
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

OLD, NEW = [1, 2, 3, 4], [101, 102, 103, 104, 105]
with_and_without_parts = pytest.mark.parametrize("world", [{}, {"parts": 3}], indirect=True, ids=["one", "three"])


@pytest_asyncio.fixture
async def world(request: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr(many_documents, "CHUNK_LIMITS", many_documents.CHUNK_LIMITS._replace(documents=2))
    async with InProcessCluster(1) as world:
        for name in ("shop", "twin"):
            await world.database("n1").create_database(world.request(), name, getattr(request, "param", {}))
        for name, collection, values in (("shop", "c", OLD), ("shop", "twin", NEW), ("twin", "c", NEW)):
            items = [(n % 100, orjson.dumps({"_id": n % 100, "n": n})) for n in values]
            await world.database("n1").create_documents(world.request(), name, collection, items, atomic=False)
        yield world


@pytest.fixture
def after(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that schedules an action after the given call of a method. Calls are numbered from 1."""

    def schedule(owner: Any, name: str, number: int, happen: Callable[[], Awaitable[None]]) -> None:
        method, calls = getattr(owner, name), count(1)

        async def call(*arguments: Any, **options: Any) -> Any:
            result = await method(*arguments, **options)
            if next(calls) == number:
                await happen()
            return result

        monkeypatch.setattr(owner, name, call)

    return schedule


async def swap_databases(world: InProcessCluster) -> None:
    for name, to in (("shop", "away"), ("twin", "shop"), ("away", "twin")):
        await world.database("n1").rename_database(world.request(), name, to)


async def replace_collection(world: InProcessCluster) -> None:
    await world.database("n1").rename_collection(world.request(), "shop", "twin", "c", drop_target=True)


async def read_n_values(world: InProcessCluster, database: str = "shop", collection: str = "c") -> list[int]:
    return [
        each["n"]
        for each in (await find_first_page(world.database("n1"), world.request(), database, collection, {}))[0]
    ]


async def change_documents(world: InProcessCluster, key: str | None = None, **wanted: Any) -> FilterUpdateResult:
    return await world.database("n1").change_documents(world.request(key=key), "shop", "c", UpdateSpec(**wanted))


@pytest.mark.parametrize("swap", [swap_databases, replace_collection])
async def test_partly_done_delete_stops_when_its_collection_is_swapped(
    world: InProcessCluster, after: Any, swap: Any
) -> None:
    after(UpdateTargetSearch, "build_steps", 2, partial(swap, world))
    with pytest.raises(NotFound) as ended:
        await change_documents(world, filter={}, is_delete=True, multi=True)
    assert ended.value.detail.endswith("2 documents were already changed")
    assert await read_n_values(world) == NEW


async def test_retried_delete_does_not_resume_in_a_replacement_collection(world: InProcessCluster, after: Any) -> None:
    after(many_documents.MultiUpdate, "_send_chunk", 1, partial(replace_collection, world))
    for _ in range(2):
        with pytest.raises(NotFound) as ended:
            await change_documents(world, "k", filter={}, is_delete=True, multi=True)
        assert ended.value.detail.endswith("2 documents were already changed")
    assert await read_n_values(world) == NEW


@pytest.mark.parametrize("swap", [swap_databases, replace_collection])
@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize(
    ("step", "filter", "left"),
    [
        ("_find_ids", {"_id": {"$in": [1, 5]}}, NEW[1:4]),
        ("_find_ids", {"n": {"$in": [4, 101]}}, NEW[1:]),
        ("build_steps", {}, []),
    ],
)
async def test_delete_that_has_changed_nothing_restarts_in_the_swapped_in_collection(
    world: InProcessCluster, after: Any, swap: Any, is_atomic: bool, step: str, filter: Any, left: list[int]
) -> None:
    after(UpdateTargetSearch, step, 1, partial(swap, world))
    for _ in range(2):
        changed = await change_documents(world, "k", filter=filter, is_delete=True, multi=True, atomic=is_atomic)
        assert (changed.modified, await read_n_values(world)) == (len(NEW) - len(left), left)


@with_and_without_parts
async def test_upsert_does_not_insert_into_a_database_that_it_has_not_searched(
    world: InProcessCluster, after: Any
) -> None:
    after(UpdateTargetSearch, "confirm_first", 1, partial(swap_databases, world))
    after(CrossShardUpdate, "_search_shards", 1, partial(swap_databases, world))
    await change_documents(world, filter={"n": 101}, update={"$setOnInsert": {"_id": 9}}, upsert=True)
    assert await read_n_values(world) == NEW


@pytest.mark.parametrize(("step", "multi"), [("_find_ids", True), ("build_steps", True), ("build_steps", False)])
async def test_update_restarts_if_a_sharded_database_takes_over_the_name(
    world: InProcessCluster, after: Any, step: str, multi: bool
) -> None:
    database = world.database("n1")
    await database.drop_database(world.request(), "twin")
    await database.create_database(world.request(), "twin", {"parts": 3})
    await database.create_document(world.request(), "twin", "c", 1, b'{"_id":1}')
    after(UpdateTargetSearch, step, 1, partial(swap_databases, world))
    assert (await change_documents(world, filter={}, update={"$inc": {"n": 1}}, multi=multi)).modified == 1


@with_and_without_parts
async def test_request_bound_to_a_database_cannot_read_another_with_the_same_name(world: InProcessCluster) -> None:
    database, request = world.database("n1"), world.request()
    request = request._replace(bound_to=database.record_of("shop"))
    assert await get_document_or_none(database, request, "twin", "c", 1)
    await swap_databases(world)
    with pytest.raises(NotFound):
        await find_first_page(database, request, "shop", "c", {})
    with pytest.raises(NotFound):
        await get_document_or_none(database, request, "shop", "c", 1)


async def write_output(
    world: InProcessCluster, stage: dict[str, str], then: Any = None, source: str = "c", key: str | None = None
) -> None:
    database, (_, output), runs = world.database("n1"), split_output_stage([stage], "shop", source), count()
    assert output is not None

    async def pipeline(_: object) -> list[bytes]:
        texts, _ = await find_first_page_raw(database, world.request(), "shop", source, {})
        if then is not None and not next(runs):
            await then(world)
        return texts

    await database.outputs.write(world.request(key=key), output, pipeline, new_id=str, bytes_max=MIB)


@with_and_without_parts
@pytest.mark.parametrize(("stage", "target"), [("$merge", "c"), ("$merge", "report"), ("$out", "report")])
async def test_a_pipeline_writes_to_the_database_that_it_has_read(
    world: InProcessCluster, stage: str, target: str
) -> None:
    await write_output(world, {stage: target}, then=swap_databases)
    assert await read_n_values(world, collection=target) == NEW


@with_and_without_parts
async def test_partly_done_merge_stops_when_its_database_is_swapped(
    world: InProcessCluster, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 2)
    after(OutputProgress, "commit_step", 1, partial(swap_databases, world))
    with pytest.raises(NotFound) as ended:
        await write_output(world, {"$merge": "report"})
    assert "2 writes were already done" in ended.value.detail
    assert not await read_n_values(world, collection="report")


@with_and_without_parts
async def test_out_does_not_drop_the_saved_result_of_a_swapped_in_database(world: InProcessCluster, after: Any) -> None:
    saved = "c.out-1-000000009c61be27"
    for name in ("shop", "twin"):
        await world.database("n1").create_document(world.request(), name, saved, 1, b'{"_id":1,"n":7}')
    after(OutStageExecutor, "_replace", 1, partial(swap_databases, world))
    await write_output(world, {"$out": "c"}, source=saved)
    assert (await read_n_values(world, "twin"), await read_n_values(world)) == ([7], NEW)
    assert await read_n_values(world, collection=saved) == [7]


async def test_merge_that_starts_while_its_database_is_renamed_away_writes_nothing(
    world: InProcessCluster, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, (_, output) = world.database("n1"), split_output_stage([{"$merge": "report"}], "shop")
    assert output is not None

    async def pipeline(_: object) -> list[bytes]:
        await database.rename_database(world.request(), "away", "shop")
        return [orjson.dumps({"_id": n, "n": n}) for n in OLD]

    monkeypatch.setattr("raftdoc.database.outputs.outputs.MERGE_STEP_DOCUMENTS_MAX", 2)
    after(OutputProgress, "commit_step", 1, partial(swap_databases, world))
    await database.rename_database(world.request(), "shop", "away")
    with pytest.raises(NotFound):
        await database.outputs.write(world.request(), output, pipeline, new_id=str, bytes_max=MIB)
    assert await read_n_values(world, "shop", "report") == await read_n_values(world, "twin", "report") == []


@with_and_without_parts
async def test_upload_fails_if_a_swap_would_put_chunks_in_another_database(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send(upload: _Upload, n: int, data: bytes) -> None:
        if n in (CHUNKS_IN_FLIGHT_MAX, CHUNKS_IN_FLIGHT_MAX + 1):
            await swap_databases(world)
        await upload._store_chunk(n, data)

    async def pieces() -> AsyncIterator[bytes]:
        yield bytes((CHUNKS_IN_FLIGHT_MAX + 2) * CHUNK_BYTES)

    monkeypatch.setattr(_Upload, "_start_chunk_write", send)
    with pytest.raises(NotFound, match="shop"):
        await world.database("n1").files.write(world.request(), "shop", "film", pieces(), media_type="video/mp4")


@with_and_without_parts
async def test_garbage_collector_does_not_delete_chunks_of_a_swapped_in_database(
    world: InProcessCluster, after: Any
) -> None:
    file, create = {"$oid": "1" * 24}, world.database("n1").create_document
    await create(world.request(), "twin", CHUNKS, 1, orjson.dumps({"_id": 1, "files_id": file, "n": 0}))
    await create(world.request(), "shop", UPKEEP, file, build_deletion_note(file, file, 0))
    # The second read is the one that finds that the file was deleted.
    after(garbage_collector, "get_document_or_none", 2, partial(swap_databases, world))
    with pytest.raises(NotFound):
        await world.processes[world.ids[0]].file_keeper.collect_garbage("shop")
    assert await read_n_values(world, collection=CHUNKS) == [0]


@pytest.mark.parametrize("world", [{"parts": 3}], indirect=True)
async def test_transaction_aborted_by_a_rename_releases_its_own_locks(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def raise_not_found(*arguments: Any) -> None:
        raise NotFound("database", "shop")

    async def decide(self: TwoPhaseCoordinator, id: bytes, work: Any, *arguments: Any, **options: Any) -> Any:
        assert any(machine.has_locks for machine in machines)
        return await real(self, id, work._replace(ask=raise_not_found), *arguments, **options)

    real = TwoPhaseCoordinator._record_decision
    machines = [world.node("n1").replicas[shard].machine for shard in world.database("n1").record_of("shop").parts]
    monkeypatch.setattr(TwoPhaseCoordinator, "_record_decision", decide)
    monkeypatch.setattr(intent_resolver, "ABANDONED_AFTER_MS", 10**9)
    items = [(n, orjson.dumps({"_id": n, "n": n})) for n in NEW]
    with pytest.raises(NotFound):
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=True)
    await world.wait_until("no locks", lambda: not any(machine.has_locks for machine in machines))
    assert await read_n_values(world) == OLD


@pytest.mark.parametrize("world", [{"parts": 3}], indirect=True)
async def test_collection_drop_reaches_the_shards_of_its_own_database_despite_a_swap(
    world: InProcessCluster, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def do_nothing(*_: Any) -> None:
        """Disable the janitor, which would otherwise hide the bug after a moment."""

    monkeypatch.setattr(Janitor, "_finish_partial_changes", do_nothing)
    after(PrimaryShard, "drop_or_rename", 1, partial(swap_databases, world))
    await world.database("n1").drop_collection(world.request(), "shop", "c")
    assert (await read_n_values(world, "twin"), await read_n_values(world)) == ([], NEW)


@with_and_without_parts
async def test_out_checks_for_a_saved_result_only_in_its_own_database(world: InProcessCluster, after: Any) -> None:
    await world.database("n1").create_document(world.request(), "shop", "c.out-1-000000009c61be27", 1, b'{"_id":1}')
    after(OutputDocuments, "sort_documents", 1, partial(swap_databases, world))
    after(StagingCollection, "check_source", 1, partial(swap_databases, world))
    # Success would mean that the half-written collection was treated as complete.
    with pytest.raises(NotFound):
        await write_output(world, {"$out": "c"})


@with_and_without_parts
async def test_out_is_not_validated_against_the_schema_of_a_swapped_in_database(
    world: InProcessCluster, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.replacing.ATOMIC_STEPS_MAX", 1)
    schema = {"properties": {"n": {"minimum": NEW[0]}}}
    await world.database("n1").create_collection(world.request(), "twin", "twin", {"schema": schema})
    after(OutTarget, "get_info", 1, partial(swap_databases, world))
    with pytest.raises(NotFound):
        await write_output(world, {"$out": "twin"})


@pytest.mark.parametrize("world", [{"parts": 3}], indirect=True)
async def test_upsert_reports_no_id_conflict_from_a_database_that_it_has_not_searched(
    world: InProcessCluster, after: Any
) -> None:
    after(CrossShardUpdate, "_search_shards", 1, partial(swap_databases, world))
    assert (
        await change_documents(world, filter={"n": 101}, update={"$setOnInsert": {"_id": 5}}, upsert=True)
    ).matched == 1


@pytest.mark.parametrize("world", [{"parts": 3}], indirect=True)
@pytest.mark.parametrize("has_collection", [True, False])
async def test_idempotency_key_is_not_claimed_with_the_collection_of_a_swapped_out_database(
    world: InProcessCluster, after: Any, has_collection: bool
) -> None:
    await world.database("n1").drop_collection(world.request(), "shop", "c")
    if has_collection:
        await world.database("n1").create_collection(world.request(), "shop", "c", {})
    after(PrimaryShard, "refresh_collection", 1, partial(swap_databases, world))
    if not has_collection:
        # The collection is missing only in the first database, so the second must not store that result.
        with pytest.raises(NotFound):
            await change_documents(world, "k", filter={}, update={"$inc": {"n": 1}}, multi=True)
    for _ in range(2):
        assert (await change_documents(world, "k", filter={}, update={"$inc": {"n": 1}}, multi=True)).modified == len(
            NEW
        )
    assert await read_n_values(world) == [n + 1 for n in NEW]


@with_and_without_parts
@pytest.mark.parametrize("is_by_driver", [True, False])
async def test_small_upload_checks_its_precondition_in_the_database_that_it_writes_to(
    world: InProcessCluster, after: Any, is_by_driver: bool
) -> None:
    async def pieces(data: bytes) -> AsyncIterator[bytes]:
        yield data

    def reject_if_exists(present: object) -> None:
        if present is not None:
            raise PreconditionFailed("the file exists")

    files = world.database("n1").files
    kept = await files.write(world.request(), "twin", "note", pieces(b"kept"), media_type="text/plain")
    if is_by_driver:
        # Files that a driver wrote have no entry in `UPKEEP`.
        await world.database("n1").drop_collection(world.request(), "twin", UPKEEP)
    after(FileVersions, "ensure_collections", 1, partial(swap_databases, world))
    with pytest.raises(PreconditionFailed):
        await files.write(
            world.request(), "shop", "note", pieces(b"new"), media_type="text/csv", condition=reject_if_exists
        )
    assert await files.get(world.request(), "shop", "note") == kept.file


@with_and_without_parts
async def test_file_delete_searches_for_chunks_only_in_its_own_database(world: InProcessCluster, after: Any) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"kept"

    files = world.database("n1").files
    kept = await files.write(world.request(), "shop", "note", pieces(), media_type="text/plain")
    after(FileVersions, "_revision_of", 1, partial(swap_databases, world))
    # If the delete continued at this point, it would delete the file and leak its chunks permanently.
    after(FileVersions, "_find_any_chunk_id", 1, partial(swap_databases, world))
    with pytest.raises(NotFound):
        await files.delete(world.request(), "shop", "note")
    assert await files.get(world.request(), "twin", "note") == kept.file


def swap_after_a_repeated_commit(
    world: InProcessCluster, patch: pytest.MonkeyPatch, failure: type[RaftdocError] | None
) -> None:
    """Send the next commit twice, as the router does after a lost response, and then swap the databases.

    If `failure` is given, later lookups of an idempotency key raise it.
    """

    async def fail(*_: Any) -> None:
        assert failure is not None
        raise failure("planted")

    async def commit_twice(*arguments: Any, **options: Any) -> Any:
        patch.setattr(database, "commit_transaction", commit)
        await commit(*arguments, **options)
        await let_pass(0.05)
        replayed = await commit(*arguments, **options)
        await swap_databases(world)
        if failure is not None:
            patch.setattr(database, "get_request_status", fail)
        return replayed

    database = world.database("n1")
    commit = database.commit_transaction
    patch.setattr(database, "commit_transaction", commit_twice)


@with_and_without_parts
@pytest.mark.parametrize("failure", [None, DeadlineExceeded, NoLeader])
async def test_file_delete_reports_applied_if_its_commit_was_resent_before_a_swap(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, failure: type[RaftdocError] | None
) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"text"

    files = world.database("n1").files
    await files.write(world.request(), "shop", "note", pieces(), media_type="text/plain")
    kept = await files.write(world.request(), "twin", "note", pieces(), media_type="text/plain")
    swap_after_a_repeated_commit(world, monkeypatch, failure)
    with pytest.raises(RaftdocError) as ended:
        await files.delete(world.request(), "shop", "note", key=world.request(key="k").idempotency)
    assert ended.value.outcome == "applied"
    assert await files.get(world.request(), "shop", "note") == kept.file


@with_and_without_parts
@pytest.mark.parametrize("failure", [None, DeadlineExceeded])
@pytest.mark.parametrize("stage", ["$merge", "$out"])
async def test_pipeline_reports_an_unknown_outcome_if_a_commit_was_resent_before_a_swap(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, stage: str, failure: type[RaftdocError] | None
) -> None:
    swap_after_a_repeated_commit(world, monkeypatch, failure)
    with pytest.raises(RaftdocError) as ended:
        await write_output(world, {stage: "twin"}, key="k")
    assert (await read_n_values(world, "twin", "twin"))[: len(OLD)] == OLD
    assert ended.value.outcome == "unknown"
    assert await read_n_values(world, "shop", "twin") == []
