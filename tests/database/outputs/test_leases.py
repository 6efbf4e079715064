"""`$out` requests to one collection are serialized by a lease. One that stalls loses the lease and reports it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.outputs.lease import OutputLease
from raftdoc.database.outputs.progress import OutputResult
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.store import find_first_page
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.errors import Cancelled, Conflict, DeadlineExceeded, NotFound, SchemaViolation
from raftdoc.limits import MIB, NS_PER_MS
from raftdoc.routing.cancellation import Cancellation
from raftdoc.statemachine.commands import raise_lease_epoch
from tests.database.world import DayOffsetClock, InProcessCluster
from tests.database.writing_outputs import CommitHookDatabase, WriteHookDatabase, shrink_out_steps, write

OUT = {"$out": "report"}
LONG_MS = 60_000


@pytest_asyncio.fixture(params=[{}, {"parts": 2}], ids=["whole", "parts"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", request.param)
        await write(world, OUT, make_documents("abcdef"))
        yield world


@pytest.fixture(params=[100, 1], ids=["at once", "in steps"])
def steps(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_out_steps(monkeypatch, request.param)
    # These tests stall a single write. It stands for a paused process, which does not renew its lease either.
    monkeypatch.setattr(OutputLease, "renew_during", lambda _, work: work)


def make_documents(ids: str) -> list[dict[str, Any]]:
    return [{"_id": id, "of": ids} for id in ids]


async def read_report(world: InProcessCluster, node: str = "n1") -> list[dict[str, Any]]:
    return (await find_first_page(world.database(node), world.request(), "shop", "report", {}))[0]


def set_lease(monkeypatch: pytest.MonkeyPatch, lease_ms: int) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.lease.LEASE_MS", lease_ms)


@pytest.mark.usual_cases(1)
@pytest.mark.usefixtures("steps")
@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("results", [("abc", "def", "cdx"), ("abcdefx", "abcdefy", "abcdefz")])
async def test_outs_at_the_same_time_leave_one_result(
    world: InProcessCluster, results: tuple[str, ...], has_keys: bool
) -> None:
    async with asyncio.TaskGroup() as group:
        for node, ids in zip(world.ids, results, strict=True):
            request = world.request(key=ids if has_keys else None, timeout_ms=LONG_MS)
            group.create_task(write(world, OUT, make_documents(ids), store=world.database(node), request=request))
    assert await read_report(world) in map(make_documents, results)


async def test_many_concurrent_outs_all_succeed() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")

        async def delay() -> None:
            end_ns = database.now_ns() + 20 * NS_PER_MS
            await world.wait_until("the step has taken its virtual time", lambda: database.now_ns() >= end_ns)

        outs = [write(world, OUT, make_documents("a"), store=WriteHookDatabase(database, 0, delay)) for _ in range(40)]
        assert await asyncio.gather(*outs, return_exceptions=True) == [OutputResult()] * 40


async def test_a_pipeline_that_reads_its_target_keeps_the_lease_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    set_lease(monkeypatch, 200)
    _, output = split_output_stage([OUT], "shop", "report")
    assert output is not None

    async with InProcessCluster(1) as world:
        await world.create("shop")
        await write(world, OUT, [{"_id": "a", "n": 0}])
        database = world.database("n1")

        async def add(_: object) -> list[bytes]:
            (old,), end_ns = await read_report(world), database.now_ns() + 1000 * NS_PER_MS
            await world.wait_until("the pipeline has taken its virtual time", lambda: database.now_ns() >= end_ns)
            return [orjson.dumps(old | {"n": old["n"] + 1})]

        requests = [world.request(timeout_ms=LONG_MS) for _ in range(2)]
        await asyncio.gather(*[database.outputs.write(r, output, add, new_id=str, bytes_max=MIB) for r in requests])
        assert await read_report(world) == [{"_id": "a", "n": 2}]


async def test_out_keeps_its_lease_when_the_leader_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    set_lease(monkeypatch, LONG_MS)
    async with InProcessCluster(3) as world:
        await world.create("shop")
        leader = await world.wait_for_leader()
        first, second = (node for node in world.ids if node != leader)

        async def meanwhile() -> None:
            await world.kill(leader)
            await write(world, {"$out": "other"}, make_documents("x"), store=world.database(second), key="other")
            with pytest.raises(DeadlineExceeded) as late:
                await write(
                    world, OUT, make_documents("x"), store=world.database(second), request=world.request(timeout_ms=500)
                )
            assert late.value.outcome == "not_applied"

        store = WriteHookDatabase(world.database(first), 0, meanwhile)
        await write(world, OUT, make_documents("a"), store=store, request=world.request(key="k", timeout_ms=LONG_MS))
        assert await read_report(world, second) == make_documents("a")


@pytest.mark.usefixtures("steps")
@pytest.mark.parametrize("key", [None, "k"])
async def test_an_out_that_was_passed_while_it_stalled_writes_nothing_more(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    set_lease(monkeypatch, 20)
    store = WriteHookDatabase(world.database("n1"), 0, lambda: write(world, OUT, make_documents("abcdefx")))
    with pytest.raises(Conflict, match="went ahead") as lost:
        await write(world, OUT, make_documents("abcdefy"), store=store, key=key)
    assert await read_report(world) == make_documents("abcdefx")
    assert lost.value.outcome == "unknown"


async def simulate_crash() -> None:
    raise asyncio.CancelledError


@pytest.mark.usual_cases(1)
@pytest.mark.usefixtures("steps")
async def test_the_retry_of_an_out_that_was_passed_begins_again(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_lease(monkeypatch, 20)
    store = WriteHookDatabase(world.database("n1"), 0, lambda: write(world, OUT, make_documents("abcdefx")))
    with pytest.raises(Conflict):
        await write(
            world, OUT, make_documents("abcdefy"), store=store, request=world.request(key="k", timeout_ms=LONG_MS)
        )
    await write(world, OUT, make_documents("abcdefy"), key="k")
    assert await read_report(world) == make_documents("abcdefy")


async def test_retry_of_an_out_that_already_released_its_lease_does_not_conflict(world: InProcessCluster) -> None:
    with pytest.raises(asyncio.CancelledError):
        await write(
            world, OUT, make_documents("a"), key="k", store=CommitHookDatabase(world.database("n1"), 1, simulate_crash)
        )
    await write(world, OUT, make_documents("b"))
    await write(world, OUT, make_documents("a"), key="k")
    assert await read_report(world) == make_documents("b")


async def test_out_that_stalls_after_its_last_step_succeeds(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_lease(monkeypatch, 20)
    store = CommitHookDatabase(world.database("n1"), 0, lambda: write(world, OUT, make_documents("b")), is_done=True)
    await write(world, OUT, make_documents("a"), store=store, key="k")
    assert await read_report(world) == make_documents("b")


@pytest.mark.parametrize("world", [{"parts": 2}], indirect=True)
async def test_prepared_step_cannot_commit_after_its_out_lost_the_lease(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_lease(monkeypatch, 20)
    decide = TwoPhaseCoordinator._record_decision

    async def decide_late(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(TwoPhaseCoordinator, "_record_decision", decide)
        await write(world, OUT, make_documents("x"))
        return await decide(*arguments, **options)

    await write(world, OUT, [])
    monkeypatch.setattr(TwoPhaseCoordinator, "_record_decision", decide_late)
    with pytest.raises(Conflict):
        await write(world, OUT, make_documents("abcdef"), key="k")
    assert await read_report(world) == make_documents("x")


@pytest.mark.parametrize("world", [{"parts": 2}], indirect=True)
async def test_out_succeeds_if_a_shard_has_a_higher_lease_epoch_than_the_primary_shard(world: InProcessCluster) -> None:
    request = world.request()
    lease = OutputLease(world.database("n1"), request, "shop", "report")
    record = await lease._placements.fetch_record("shop", deadline_ns=request.deadline_ns)
    await lease._write_command(record.parts[0], raise_lease_epoch("report", 1000), request.deadline_ns)
    await write(world, OUT, make_documents("uvwxyz"))
    assert await read_report(world) == make_documents("uvwxyz")


async def test_lease_of_a_dead_request_expires_even_if_log_time_stands_still(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_lease(monkeypatch, 100)
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.create("shop")
        clock.days = 2
        await OutputLease(world.database("n1"), world.request(), "shop", "report").acquire()
        clock.days = 0
        await write(world, OUT, make_documents("a"))
        assert await read_report(world) == make_documents("a")


async def test_retry_does_not_wait_for_the_lease_of_its_own_dead_attempt(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_lease(monkeypatch, LONG_MS)
    await OutputLease(world.database("n2"), world.request(key="k"), "shop", "report").acquire()
    await write(world, OUT, make_documents("a"), key="k")
    await write(world, OUT, make_documents("b"))
    assert await read_report(world) == make_documents("b")


async def test_stalled_out_whose_retry_finished_is_replayed_despite_a_later_out(world: InProcessCluster) -> None:
    async def meanwhile() -> None:
        await write(world, OUT, make_documents("a"), key="k")
        await write(world, OUT, make_documents("b"))

    assert (
        await write(
            world, OUT, make_documents("a"), key="k", store=WriteHookDatabase(world.database("n1"), 0, meanwhile)
        )
    ).replayed
    assert await read_report(world) == make_documents("b")


async def test_rejected_out_releases_its_lease(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    set_lease(monkeypatch, LONG_MS)
    await world.database("n1").set_collection_options(
        world.request(), "shop", "report", {"schema": {"required": ["of"]}}
    )
    with pytest.raises(SchemaViolation):
        await write(world, OUT, [{}])
    await write(world, OUT, make_documents("a"))
    assert await read_report(world) == make_documents("a")


async def test_out_waiting_for_the_lease_can_be_cancelled(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_lease(monkeypatch, LONG_MS)
    await OutputLease(world.database("n2"), world.request(), "shop", "report").acquire()
    request = world.request()._replace(cancellation=Cancellation())
    request.cancellation.cancel()
    with pytest.raises(Cancelled):
        await write(world, OUT, make_documents("a"), request=request)


@pytest.mark.usefixtures("steps")
async def test_an_epoch_does_not_count_in_the_next_database_of_the_name(world: InProcessCluster) -> None:
    database = world.database("n1")

    async def meanwhile() -> None:
        await database.drop_database(world.request(), "shop")
        await world.create("shop")
        for _ in range(2):
            await write(world, OUT, make_documents("x"))

    with pytest.raises(NotFound):
        await write(world, OUT, make_documents("abcdefy"), store=WriteHookDatabase(database, 0, meanwhile))
    assert await read_report(world) == make_documents("x")
