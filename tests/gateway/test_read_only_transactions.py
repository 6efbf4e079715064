"""A transaction reads one state until its first write, so one that only reads never runs twice."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, TypeAlias

import pytest
import pytest_asyncio

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.database.reads.earlier_states import STATES_MAX
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

from .test_serial_order import CollectionCall, run_step

pytestmark = pytest.mark.usefixtures("serializable")

ACCOUNTS = range(6)
Step: TypeAlias = "CollectionCall | Callable[[], Awaitable[object]]"
Transact: TypeAlias = Callable[[list[Step]], Awaitable[list[list[Any]]]]
sharded_too = pytest.mark.parametrize("parts", [1, 3])


@pytest.fixture
def parts() -> int:
    return 1


@pytest_asyncio.fixture
async def own(world: InProcessCluster, parts: int) -> AsyncIterator[AsyncClient]:
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    async with AsyncClient([f"http://127.0.0.1:{server.port}"]) as own:
        bank = await own.create_database("bank", {"parts": parts})
        await bank["accounts"].insert_many([{"_id": id, "n": 0} for id in ACCOUNTS])
        yield own
    await server.close(drain_s=5)


@pytest.fixture
def busy_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shards never stand still, so a snapshot has to hold back their writes."""
    monkeypatch.setattr("raftdoc.database.snapshots.standstill.LOCAL_ATTEMPTS_MAX", 0)


async def run_steps(transaction: Callable[[Any], Awaitable[object]], steps: list[Step]) -> list[list[Any]]:
    """Run steps in a transaction, and return the results of the calls in each run.

    A step that is not a `CollectionCall` is another client's work, and happens only in the first run.
    """
    runs: list[list[Any]] = []

    async def body(database: Any, **session: Any) -> None:
        runs.append(seen := [])
        for step in steps:
            if isinstance(step, CollectionCall):
                seen.append(await run_step(database, step, **session))
            elif len(runs) == 1:
                await step()

    await transaction(body)
    return runs


@pytest.fixture(params=["client", "driver"])
def transact(request: Any, own: AsyncClient, client: Any) -> Transact:
    async def with_driver(body: Any) -> None:
        async with client.start_session() as session:
            await session.with_transaction(lambda session: body(client.bank, session=session))

    return partial(run_steps, own["bank"].transaction if request.param == "client" else with_driver)


def get(id: int) -> CollectionCall:
    return CollectionCall("accounts", "get", [id], {})


def add(id: int) -> CollectionCall:
    return CollectionCall("accounts", "update_one", [{"_id": id}, {"$inc": {"n": 1}}], {})


def change(own: AsyncClient, *ids: int) -> Callable[[], Awaitable[object]]:
    """Return another client's transaction, which adds 1 to some accounts and creates the missing ones."""
    updates = [{"_id": id, "update": {"$inc": {"n": 1}}, "upsert": True} for id in ids]
    return lambda: own["bank"].commit([{"collection": "accounts", "update": update} for update in updates])


def has_change_log(world: InProcessCluster) -> bool:
    machines = [replica.machine for id in world.ids for replica in world.node(id).replicas.values()]
    return any(isinstance(machine, DatabaseMachine) and machine.change_log is not None for machine in machines)


def random_read(random: Random) -> CollectionCall:
    id, by_id = random.randrange(len(ACCOUNTS) + 2), [("_id", 1)]
    reads = [
        CollectionCall("accounts", "find", [{"_id": {"$gte": id}}], {"sort": by_id}),
        CollectionCall("accounts", "find", [{}], {"sort": [("n", 1), *by_id]}),
        CollectionCall("accounts", "find_one", [{"n": 0}, {"_id": 1}], {"sort": by_id}),
        CollectionCall("accounts", "count_documents", [{"n": {"$gt": 0}}], {}),
        CollectionCall("accounts", "aggregate", [[{"$group": {"_id": 1, "n": {"$sum": "$n"}}}]], {}),
    ]
    return random.choice([*reads, *[get(id)] * len(reads)])


@sharded_too
async def test_read_only_transaction_sees_one_state_in_its_first_run(own: AsyncClient, transact: Transact) -> None:
    for seed in range(12):
        random, steps, states = Random(seed), list[Step](), []
        reads = [random_read(random) for _ in range(4)]

        async def record_state(reads: list[CollectionCall] = reads, states: list[Any] = states) -> None:
            states.append([await run_step(own["bank"], read) for read in reads])

        await own["bank"]["accounts"].delete_many({"_id": {"$gte": len(ACCOUNTS)}})
        await own["bank"]["accounts"].update_many({}, {"$set": {"n": 0}})
        for read in reads:
            steps += [record_state, read, change(own, *random.sample(range(len(ACCOUNTS) + 2), random.randint(1, 2)))]
        (seen,) = await transact(steps)
        assert seen in states, (seed, reads)


@sharded_too
@pytest.mark.parametrize("sort", ["_id", "n"])
@pytest.mark.parametrize("is_driver", [False, True], ids=["client", "driver"])
async def test_later_pages_agree_with_the_reads_between_them(
    own: AsyncClient, client: Any, monkeypatch: pytest.MonkeyPatch, sort: str, is_driver: bool
) -> None:
    monkeypatch.setattr("raftdoc.client.cursor.PAGE_DOCUMENTS_MAX", 2)
    seen = []

    async def audit(database: Any, **session: Any) -> None:
        options = {"batch_size": 2, **session} if session else {}
        async for account in database["accounts"].find({}, sort=[(sort, 1)], **options):
            await own["bank"]["accounts"].update_one({"_id": 5}, {"$inc": {"n": 1}})
            seen.append((account["n"], (await run_step(database, get(5), **session))["n"]))

    async with client.start_session() as session:
        driven = partial(session.with_transaction, lambda session: audit(client.bank, session=session))
        await (driven() if is_driver else own["bank"].transaction(audit))
    assert seen == [(0, 0)] * len(ACCOUNTS)


@sharded_too
async def test_reads_by_id_see_a_snapshot_without_the_change_log(
    world: InProcessCluster, own: AsyncClient, transact: Transact
) -> None:
    runs = await transact([get(0), change(own, 1), get(1), get(8), change(own, 0, 2, 9), get(2), get(9)])
    assert runs == [[{"_id": 0, "n": 0}, {"_id": 1, "n": 1}, None, {"_id": 2, "n": 0}, None]]
    assert not has_change_log(world)


@sharded_too
async def test_snapshot_moves_forward_while_the_reads_are_valid(
    world: InProcessCluster, own: AsyncClient, transact: Transact, parts: int
) -> None:
    assert len(await transact([get(0), *[get(8)] * (parts == 1), change(own, 1), get(1), add(1)])) == 1
    assert await own["bank"]["accounts"].get(1) == {"_id": 1, "n": 2}
    assert not has_change_log(world)


@pytest.mark.parametrize("parts", [3])
async def test_snapshot_has_all_of_a_commit_that_its_shards_have_not_finished(
    own: AsyncClient, transact: Transact, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
        await change(own, *ACCOUNTS)()
    (seen,) = await transact([get(0), change(own, *ACCOUNTS), *map(get, ACCOUNTS)])
    assert {account["n"] for account in seen} == {1}


@pytest.mark.parametrize("parts", [3])
async def test_reader_that_begins_like_a_writer_commits_in_its_first_run(
    world: InProcessCluster, own: AsyncClient, transact: Transact
) -> None:
    assert len(await transact([get(0), get(1), get(2), add(0), add(3)])) == 1
    assert await transact([get(1), change(own, 1, 2), get(2)]) == [[{"_id": 1, "n": 0}, {"_id": 2, "n": 0}]]
    assert not has_change_log(world)


@pytest.mark.parametrize("parts", [3])
@pytest.mark.usefixtures("busy_shards")
async def test_busy_shards_are_read_by_id_without_the_change_log_until_a_reader_conflicts(
    world: InProcessCluster, own: AsyncClient, transact: Transact
) -> None:
    assert len(await transact([get(0), get(1)])) == len(await transact([get(0), get(1), add(0)])) == 1
    assert not has_change_log(world)
    audit = [get(0), change(own, 0, 1), get(1)]
    assert [len(await transact(audit)) for _ in range(2)] == [2, 2]


@pytest.mark.parametrize("parts", [3])
@pytest.mark.usefixtures("busy_shards")
async def test_client_reader_commits_in_its_second_run_although_a_snapshot_has_failed(
    world: InProcessCluster, own: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    count, runs = CollectionCall("accounts", "count_documents", [{"n": 0}], {}), []
    await run_steps(own["bank"].transaction, [count])
    monkeypatch.setattr(world.database("n1").transaction_snapshots, "refresh", lambda *_: asyncio.sleep(0, ()))

    async def audit(txn: Any) -> None:
        runs.append(await run_step(txn, count))
        await change(own, len(runs))()
        await run_step(txn, count)

    await own["bank"].transaction(audit)
    assert len(runs) == 2


async def test_transaction_that_has_read_a_frozen_snapshot_cannot_write(
    world: InProcessCluster, own: AsyncClient, transact: Transact
) -> None:
    # The missing document, whose insert froze the snapshot, is missing again at the commit.
    steps = [get(8), change(own, 8, 1), get(1), lambda: own["bank"]["accounts"].delete(8), add(2)]
    assert [run[1]["n"] for run in await transact(steps)] == [0, 1]
    assert not has_change_log(world)


async def test_snapshot_without_the_change_log_outlasts_many_later_ones(own: AsyncClient, transact: Transact) -> None:
    async def write_often() -> None:
        for _ in range(STATES_MAX + 1):
            await transact([get(1), add(1)])

    assert await transact([get(0), change(own, 0), write_often, get(1)]) == [[{"_id": 0, "n": 0}, {"_id": 1, "n": 0}]]


async def test_rerun_turns_on_the_change_log_if_the_cached_snapshot_was_lost(
    world: InProcessCluster, own: AsyncClient, transact: Transact
) -> None:
    async def lose_states() -> None:
        world.database("n1").components.queries.earlier_states.close()

    assert len(await transact([get(0), change(own, 0, 1), lose_states, get(1)])) == 2
    assert has_change_log(world)
    assert len(await transact([get(0), change(own, 0, 1), lose_states, get(1)])) == 1


async def test_read_only_transaction_with_a_key_stores_its_result_in_the_first_run(own: AsyncClient) -> None:
    seen = []

    async def read(txn: Any) -> int:
        seen.append((await txn["accounts"].get(0))["n"])
        await own["bank"]["accounts"].update_many({}, {"$inc": {"n": 1}})
        return int(seen[-1] + (await txn["accounts"].get(1))["n"])

    named = own["bank"].with_options(idempotency_key="audit")
    assert [await named.transaction(read), await named.transaction(read), seen] == [0, 0, [0]]


@sharded_too
@pytest.mark.parametrize("writes", [False, True])
async def test_moves_of_a_snapshot_check_a_linear_number_of_reads(
    world: InProcessCluster, own: AsyncClient, transact: Transact, monkeypatch: pytest.MonkeyPatch, writes: bool
) -> None:
    monkeypatch.setattr("raftdoc.read_sets.refresh_budget.FREE_REFRESH_CHECKS", 0)
    snapshots, ids, counts = world.database("n1").transaction_snapshots, range(10, 34), []
    refresh = snapshots.refresh
    monkeypatch.setattr(snapshots, "refresh", lambda *each: counts.append(len(each[2])) or refresh(*each))
    await own["bank"]["accounts"].insert_many([{"_id": id, "n": 0} for id in ids])
    runs = await transact([*(step for id in ids for step in (change(own, id), get(id))), *[add(0)] * writes])
    assert len(runs) == 1 + writes
    assert 0 < sum(counts) <= 4 * len(ids)
