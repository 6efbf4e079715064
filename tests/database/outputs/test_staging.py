"""Before cluster version 5, a large `$out` into its own source keeps the old documents or the result if it fails."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.database.outputs.lease import OutputLease
from raftdoc.database.outputs.outputs import PipelineOutputWriter
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.store import find_first_page
from raftdoc.errors import (
    AccessDenied,
    DeadlineExceeded,
    DuplicateKey,
    InvalidName,
    OutcomeUnknown,
    SchemaViolation,
    TooLarge,
    UnfinishedOutput,
)
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import cluster_with_stepwise_out, shrink_out_steps, write

OUT = {"$out": "stock"}
OLD = [{"_id": number, "sku": sku} for number, sku in enumerate("abcdef")]
NEW = [{"_id": number + 3, "sku": sku.upper()} for number, sku in enumerate("abcdef")]

each_key = pytest.mark.parametrize("key", [None, "k"], ids=["without a key", "with a key"])
rewrite = partial(write, source="stock")


@pytest_asyncio.fixture(params=[{}, {"parts": 2}], ids=["whole", "parts"])
async def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with cluster_with_stepwise_out() as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", request.param)
        await database.create_collection(world.request(), "shop", "stock", {"whole": True})
        await database.create_index(world.request(), "shop", "stock", {"fields": {"sku": 1}, "unique": True})
        await write(world, OUT, OLD)
        shrink_out_steps(monkeypatch, 4)
        yield world


async def read_all_collections(world: InProcessCluster) -> dict[str, list[dict[str, Any]]]:
    """Return the documents of every collection, by collection name."""
    database = world.database("n1")
    names = [info.name for info in await database.list_collections(world.request(), "shop")]
    return {name: (await find_first_page(database, world.request(), "shop", name, {}))[0] for name in names}


async def reset(world: InProcessCluster) -> None:
    for name in (await read_all_collections(world)).keys() - {"stock"}:
        await world.database("n1").drop_collection(world.request(), "shop", name)
    await write(world, OUT, OLD)


def as_bob(world: InProcessCluster, key: str | None = None, of: str | None = None) -> Request:
    rights = Rights("bob", [Grant("shop", "stock", {Verb.READ: {"of": of}, Verb.WRITE: {"of": of}})])
    return replace(world.request(key=key), caller=Caller(Identity("bob", "password"), rights, 0))


class InterruptedStore:
    """Wraps a database, and calls `happen` at point number `at`. There is a point before and after each write."""

    def __init__(self, world: InProcessCluster, at: int, happen: Callable[[], Awaitable[Any]]) -> None:
        self._database = world.database("n1")
        self._left = at
        self._happen = happen

    @property
    def has_happened(self) -> bool:
        return self._left < 0

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._database, name)

        async def interrupted(*arguments: Any, **options: Any) -> Any:
            await self._pass_point()
            result = await method(*arguments, **options)
            await self._pass_point()
            return result

        return interrupted if name in ("write_bulk", "commit_transaction", "drop_collection") else method

    async def _pass_point(self) -> None:
        self._left -= 1
        if self._left == -1:
            await self._happen()


class Killed(Exception):
    """Simulates a crash, because no code in the node catches this exception."""


async def kill() -> None:
    raise Killed


async def end_lease(world: InProcessCluster, key: str) -> None:
    """Release the lease that a dead node still holds."""
    lease = OutputLease(world.database("n1"), world.request(key=key), "shop", "stock")
    await lease.acquire()
    await lease.release()


async def lose_response() -> None:
    raise DeadlineExceeded("the answer was lost", outcome="unknown")


async def error_of(attempt: Awaitable[Any]) -> Any:
    try:
        await attempt
    except (Killed, DeadlineExceeded, OutcomeUnknown) as error:
        return error
    return None


@each_key
async def test_an_out_that_succeeds_leaves_no_staging_collection(world: InProcessCluster, key: str | None) -> None:
    await rewrite(world, OUT, NEW, request=as_bob(world, key))
    assert await read_all_collections(world) == {"stock": NEW}


@pytest.mark.usual_cases(1)
@each_key
async def test_failed_out_either_changed_nothing_or_names_the_staging_collection(
    world: InProcessCluster, key: str | None
) -> None:
    outcomes = set()
    for at in count():
        store = InterruptedStore(world, at, lose_response)
        error = await error_of(rewrite(world, OUT, NEW, key=key and f"{key}{at}", store=store))
        if not store.has_happened:
            break
        found = await read_all_collections(world)
        if error is None or error.outcome == "applied":
            assert found["stock"] == NEW
        elif error.outcome == "not_applied":
            assert found == {"stock": OLD}
            assert "saved" not in error.detail
        else:
            (name,) = found.keys() - {"stock"}
            assert found[name] == NEW
            assert f"saved in {name}: if that still exists" in error.detail
        outcomes.add(error and error.outcome)
        await reset(world)
    assert outcomes >= {"not_applied", "unknown"}


@pytest.mark.extended
async def test_retry_after_a_node_crash_succeeds_or_names_the_staging_collection(world: InProcessCluster) -> None:
    mixed_count = 0
    for at in count():
        store = InterruptedStore(world, at, kill)
        await error_of(rewrite(world, OUT, NEW, key=f"k{at}", store=store))
        if not store.has_happened:
            break
        before = (await read_all_collections(world))["stock"]
        error = await error_of(rewrite(world, OUT, NEW if before == OLD else [], key=f"k{at}"))
        found = await read_all_collections(world)
        if error is None:
            assert found == {"stock": NEW}
        else:
            (name,) = found.keys() - {"stock"}
            assert found == {"stock": before, name: NEW}
            assert name in error.detail
            mixed_count += before not in (OLD, NEW)
        await end_lease(world, f"k{at}")
        await reset(world)
    assert mixed_count


@pytest.mark.extended
async def test_two_concurrent_attempts_leave_one_result_and_no_staging_collection(world: InProcessCluster) -> None:
    other = [each | {"second": True} for each in NEW]

    async def retry(key: str) -> None:
        await error_of(rewrite(world, OUT, other, key=key))

    for at in count():
        store = InterruptedStore(world, at, partial(retry, f"k{at}"))
        await rewrite(world, OUT, NEW, key=f"k{at}", store=store)
        if not store.has_happened:
            break
        assert await read_all_collections(world) in ({"stock": NEW}, {"stock": other})
        await reset(world)


@each_key
async def test_out_with_a_unique_value_of_another_user_changes_nothing(
    world: InProcessCluster, key: str | None
) -> None:
    old = [*OLD, {"_id": 99, "sku": "D", "of": "ada"}]
    await write(world, OUT, old)
    with pytest.raises(DuplicateKey) as refused:
        await rewrite(world, OUT, NEW, request=as_bob(world, key))
    assert refused.value.outcome == "not_applied"
    assert await read_all_collections(world) == {"stock": old}


@each_key
async def test_out_with_a_document_that_the_caller_may_not_write_changes_nothing(
    world: InProcessCluster, key: str | None
) -> None:
    with pytest.raises(AccessDenied) as refused:
        await rewrite(world, OUT, [*NEW, {"_id": 99, "of": "ada"}], request=as_bob(world, key))
    assert refused.value.outcome == "not_applied"
    assert await read_all_collections(world) == {"stock": OLD}


async def test_out_is_rejected_if_the_target_name_is_too_long_for_the_staging_suffix(world: InProcessCluster) -> None:
    name = "n" * 245
    await write(world, {"$out": name}, OLD)
    with pytest.raises(InvalidName, match="with a shorter name"):
        await write(world, {"$out": name}, NEW, source=name)
    assert await read_all_collections(world) == {"stock": OLD, name: OLD}


async def test_schema_validation_in_time_slices_checks_every_document(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.legacy.VALIDATION_SLICE_NS", 0)
    await world.database("n1").set_collection_options(
        world.request(), "shop", "stock", {"schema": {"required": ["sku"]}}
    )
    for bad in NEW:
        with pytest.raises(SchemaViolation):
            await rewrite(world, OUT, [{"_id": each["_id"]} if each is bad else each for each in NEW])
        assert await read_all_collections(world) == {"stock": OLD}


@pytest.mark.parametrize(("pattern", "is_granted"), [("stock", True), ("*k", True), ("stock.*", False), ("*1", False)])
def test_a_staging_collection_has_the_grants_of_its_target(pattern: str, is_granted: bool) -> None:
    rights, name = (
        Rights("bob", [Grant("shop", pattern, {Verb.READ: None})]),
        StagingName("stock", 6, UNRESTRICTED_SCOPE).format_name(1),
    )
    for each in (name, StagingName(name, 6, UNRESTRICTED_SCOPE).format_name(1)):
        assert rights.is_allowed(Verb.READ, "shop", each) == rights.can_see("shop", each) == is_granted


async def run_interrupted_out(world: InProcessCluster, request: Request) -> str:
    """Interrupt an `$out` so that the target has both old and new documents. Return the staging collection's name."""
    with pytest.raises(DeadlineExceeded):
        await rewrite(world, OUT, NEW, request=request, store=InterruptedStore(world, 5, lose_response))
    found = await read_all_collections(world)
    assert found.pop("stock") not in (OLD, NEW)
    (name,) = found
    return name


async def copy(world: InProcessCluster, source: str, request: Request, *, store: Any = None) -> None:
    """Run a pipeline that consists only of the `$out`. As in the gateway, a missing source counts as empty."""

    async def pipeline() -> list[bytes]:
        return list(map(orjson.dumps, (await find_first_page(world.database("n1"), request, "shop", source, {}))[0]))

    _, output = split_output_stage([OUT], "shop", source)
    assert output is not None
    await PipelineOutputWriter(store or world.database("n1")).write(
        request, output, pipeline, new_id=str, bytes_max=MIB
    )


@each_key
async def test_out_into_its_source_is_rejected_while_an_earlier_out_is_unfinished(
    world: InProcessCluster, key: str | None
) -> None:
    name = await run_interrupted_out(world, world.request())
    before = await read_all_collections(world)
    for request in (world.request(key=key), as_bob(world, key)):
        with pytest.raises(UnfinishedOutput, match=name):
            await copy(world, "stock", request)
    assert await read_all_collections(world) == before
    await copy(world, name, world.request())
    await copy(world, "stock", world.request(key=key))
    assert await read_all_collections(world) == {"stock": NEW}


async def test_unfinished_out_can_be_finished_only_with_the_same_rights_and_blocks_no_tenant(
    world: InProcessCluster,
) -> None:
    name, own = await run_interrupted_out(world, as_bob(world)), {"_id": 99, "of": "ada"}
    await rewrite(world, OUT, [own], request=as_bob(world, of="ada"))
    for source in (name, "stock"):
        with pytest.raises(UnfinishedOutput):
            await copy(world, source, world.request())
    await copy(world, name, as_bob(world))
    assert await read_all_collections(world) == {"stock": [*NEW, own]}


async def test_tenant_cannot_write_to_a_staging_collection_created_with_other_rights(world: InProcessCluster) -> None:
    """An extra document would hide an unfinished `$out`. A forged result would replace every tenant's documents."""
    broken = await run_interrupted_out(world, world.request())
    before = await read_all_collections(world)
    for name in (broken, StagingName("stock", 1, UNRESTRICTED_SCOPE).format_name(1)):
        with pytest.raises(AccessDenied, match="other rights"):
            await world.database("n1").create_documents(as_bob(world), "shop", name, [(99, b'{"_id":99}')], atomic=True)
    assert {name: found for name, found in (await read_all_collections(world)).items() if found} == before


async def test_empty_staging_collection_does_not_count_as_an_unfinished_out(world: InProcessCluster) -> None:
    """In a sharded database, even a rejected write creates an empty collection."""
    await world.database("n1").create_collection(
        world.request(), "shop", StagingName("stock", 0, UNRESTRICTED_SCOPE).format_name(1), {}
    )
    await copy(world, "stock", world.request())
    assert (await read_all_collections(world))["stock"] == OLD


async def test_incomplete_staged_result_cannot_replace_the_target(world: InProcessCluster) -> None:
    name = await run_interrupted_out(world, world.request())
    with pytest.raises(UnfinishedOutput, match="5 of the 6"):
        await write(world, OUT, NEW[1:], source=name)
    await copy(world, name, world.request())
    with pytest.raises(UnfinishedOutput, match="0 of the 6"):
        await copy(world, name, world.request())
    assert await read_all_collections(world) == {"stock": NEW}


@pytest.mark.usual_cases(1)
async def test_recovery_from_the_staging_collection_can_be_retried_after_any_failure(world: InProcessCluster) -> None:
    for at in count():
        name, store = await run_interrupted_out(world, world.request()), InterruptedStore(world, at, lose_response)
        await error_of(copy(world, name, world.request(key=f"k{at}"), store=store))
        await copy(world, name, world.request(key=f"k{at}"))
        assert await read_all_collections(world) == {"stock": NEW}
        if not store.has_happened:
            break
        await reset(world)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("step_bytes", [MIB, 1], ids=["small documents", "larger than a transaction"])
async def test_retry_does_not_rerun_the_pipeline_on_a_manually_recovered_result(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, step_bytes: int
) -> None:
    """The node dies as soon as the staged result is complete."""
    monkeypatch.setattr("raftdoc.database.outputs.staging.ATOMIC_BATCH_BYTES_MAX", step_bytes)
    for at in count():
        await error_of(rewrite(world, OUT, NEW, key=f"k{at}", store=InterruptedStore(world, at, kill)))
        await end_lease(world, f"k{at}")
        if whole := [name for name, found in (await read_all_collections(world)).items() if found == NEW]:
            break
        await reset(world)
    await copy(world, whole[0], world.request())
    with pytest.raises(OutcomeUnknown):
        await rewrite(world, OUT, [each | {"twice": True} for each in NEW], key=f"k{at}")
    assert await read_all_collections(world) == {"stock": NEW}


async def test_concurrent_outs_do_not_mistake_each_other_for_unfinished_ones(world: InProcessCluster) -> None:
    await asyncio.gather(*[copy(world, "stock", world.request()) for _ in range(3)])
    assert await read_all_collections(world) == {"stock": OLD}


async def test_rejected_retry_does_not_release_the_lease_of_the_running_attempt(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.lease.LEASE_MS", 600_000)
    is_reading, has_written, retries = asyncio.Event(), asyncio.Event(), list[asyncio.Task[Any]]()
    _, output = split_output_stage([OUT], "shop", "stock")
    assert output is not None

    async def slow_pipeline() -> list[bytes]:
        is_reading.set()
        await has_written.wait()
        return []

    async def pipeline() -> list[bytes]:
        retries.append(asyncio.create_task(attempt(world.database("n1"), slow_pipeline)))
        await is_reading.wait()
        return list(map(orjson.dumps, NEW))

    async def attempt(store: Any, run: Callable[[], Awaitable[list[bytes]]]) -> None:
        await PipelineOutputWriter(store).write(world.request(key="k"), output, run, new_id=str, bytes_max=MIB)

    async def meanwhile() -> None:
        has_written.set()
        with pytest.raises(OutcomeUnknown):
            await retries[0]
        with pytest.raises((DeadlineExceeded, UnfinishedOutput)):
            await copy(world, "stock", world.request(timeout_ms=100))

    await attempt(InterruptedStore(world, 9, meanwhile), pipeline)
    assert await read_all_collections(world) == {"stock": NEW}
    await copy(world, "stock", world.request())


async def test_out_is_rejected_if_its_staged_result_would_be_too_large_to_read_back(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.staging.LIST_BYTES_MAX", 100)
    # The limit applies only while the cluster is at an older feature level.
    monkeypatch.setattr(
        "raftdoc.database.outputs.staging.Feature", SimpleNamespace(RETAINED_RESULTS=CLUSTER_VERSION_MAX + 1)
    )
    with pytest.raises(TooLarge):
        await rewrite(world, OUT, [{"sku": sku} for sku in "ABCDEF"])
    assert await read_all_collections(world) == {"stock": OLD}


class DelayedStore:
    """Wraps a database. Transactions with writes get no response, and are committed only by calling `arrive`."""

    def __init__(self, world: InProcessCluster) -> None:
        self._database = world.database("n1")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    async def commit_transaction(self, *arguments: Any, **options: Any) -> Any:
        commit = partial(self._database.commit_transaction, *arguments, **options)
        if arguments[-1]:
            self.arrive = commit
            await lose_response()
        return await commit()


async def test_delayed_last_staged_document_has_no_effect_after_a_not_applied_error(world: InProcessCluster) -> None:
    store = DelayedStore(world)
    error = await error_of(rewrite(world, OUT, NEW[:1], key="k", store=store))
    assert error.outcome == "not_applied"
    await store.arrive()
    await rewrite(world, OUT, NEW[:1], key="k")
    assert await read_all_collections(world) == {"stock": NEW[:1]}


@pytest.mark.usual_cases(1)
async def test_error_does_not_report_a_result_as_saved_while_its_last_document_is_missing(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.staging.ATOMIC_BATCH_BYTES_MAX", 1)
    details = []
    for at in count():
        for store in (InterruptedStore(world, at, lose_response), None):
            error = await error_of(rewrite(world, OUT, NEW, key=f"k{at}", store=store))
            found = await read_all_collections(world)
            target = found.pop("stock")
            if any(len(saved) < len(NEW) for saved in found.values()):
                assert target == OLD
                details.append(error.detail)
        if NEW in found.values():
            break
        await reset(world)
    assert details
    for detail in details:
        assert "was saved" not in detail
        assert "with all 6 documents" in detail


class PartitionedStore(DelayedStore):
    """Wraps a database. Loses the first transaction with writes, and fails every call after that."""

    is_cut_off = False

    def __init__(self, world: InProcessCluster, meanwhile: Callable[[], Awaitable[Any]]) -> None:
        super().__init__(world)
        self._meanwhile = meanwhile

    def __getattr__(self, name: str) -> Any:
        is_lost = self.is_cut_off and name not in ("now_ns", "build_internal_request")
        return (lambda *_, **__: lose_response()) if is_lost else super().__getattr__(name)

    async def commit_transaction(self, *arguments: Any, **options: Any) -> Any:
        if arguments[-1]:
            self.is_cut_off = True
            await self._meanwhile()
            await lose_response()
        return await super().commit_transaction(*arguments, **options)


async def test_partitioned_attempt_does_not_claim_that_the_target_is_unchanged(world: InProcessCluster) -> None:
    def retry() -> Awaitable[Any]:
        return error_of(rewrite(world, OUT, NEW, key="k", store=InterruptedStore(world, 13, kill)))

    error = await error_of(rewrite(world, OUT, NEW, key="k", store=PartitionedStore(world, retry)))
    found = await read_all_collections(world)
    assert found.pop("stock") != OLD
    assert [len(saved) for name, saved in found.items() if name in error.detail] == [len(NEW) - 1]
    assert "has not changed" not in error.detail
    assert "with the same key" in error.detail
