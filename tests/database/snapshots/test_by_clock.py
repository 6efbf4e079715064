"""Default queries and transactions read all shards at one time on the cluster clock, and hold back no write."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing, nullcontext, suppress
from itertools import count
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads import earlier_states, pinned_snapshots, queries
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.snapshots import by_clock, retention
from raftdoc.database.snapshots.by_clock import ClockSnapshots
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import Compacted, RaftdocError
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import MIB, NS_PER_MS
from raftdoc.node import peer_messages
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.changes.undo import RECORD_OVERHEAD_BYTES
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.wire.messages import ClockReading, ClockRequest
from tests.database.test_quotas import elapse
from tests.database.world import InProcessCluster, SteadyClock

from .test_snapshots import ACCOUNTS, START, query_accounts, transfer

TOTAL = START * len(ACCOUNTS)
SHARD_COUNT = 4
JOIN = [{"$lookup": {"from": "accounts", "localField": "_id", "foreignField": "_id", "as": "again"}}]


class ClockAhead(SteadyClock):
    def wall_ms(self) -> int:
        return super().wall_ms() + 2000


async def open_bank(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "bank", {"parts": SHARD_COUNT})
    await insert(world, ACCOUNTS)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        await open_bank(world)
        yield world


async def insert(world: InProcessCluster, ids: list[str], node: str = "n1") -> None:
    items = [(id, orjson.dumps({"_id": id, "sum": START})) for id in ids]
    await world.database(node).create_documents(world.request(), "bank", "accounts", items, atomic=False)


async def delete_together(world: InProcessCluster, ids: list[str]) -> None:
    writes = [TransactionWrite("accounts", BulkItem(id, update_steps.delete_step(id_key(id)), None, 0)) for id in ids]
    await world.database("n1").commit_transaction(world.request(), "bank", [], writes, bytes_max=MIB)


async def read(world: InProcessCluster, node: str, at: Any = (), **body: Any) -> dict[str, int]:
    page = await query_accounts(world, node, "find", {"limit": 1000, **body}, world.request()._replace(at=at))
    return {each["_id"]: each["sum"] for each in map(orjson.loads, page.documents)}


async def begin(world: InProcessCluster, node: str) -> Any:
    """Return a transaction's snapshot, which has read only the first account."""
    snapshot = await world.database(node).clock_snapshots.begin(world.request(), "bank")
    await read(world, node, snapshot, filter={"_id": ACCOUNTS[0]})
    return snapshot


def shard_with(world: InProcessCluster, id: str) -> GroupId:
    return world.database("n1").record_of("bank").parts[shard_of(hash_of(id_key(id)), SHARD_COUNT)]


def leader_of(world: InProcessCluster, group: GroupId) -> NodeId | None:
    replicas = {id: world.node(id).replicas.get(group) for id in world.processes}
    return next((id for id, each in replicas.items() if each and each.is_leader), None)


async def make_transfers(world: InProcessCluster, node: str, count: int = 6, seed: int = 0) -> None:
    random = Random(seed)
    for _ in range(count):
        await transfer(world, node, random)


@pytest.mark.parametrize("has_leases", [True, False])
async def test_default_query_sees_whole_transfers_whatever_the_wall_clocks_say(has_leases: bool) -> None:
    async with InProcessCluster(4, leases=has_leases) as world:
        await world.stop(NodeId("n4"))
        await world.start(NodeId("n4"), ClockAhead())
        await open_bank(world)
        work = asyncio.gather(*[make_transfers(world, id, 10, seed) for seed, id in enumerate(world.ids)])
        seen = set()
        while not work.done():
            for accounts in await asyncio.gather(*[read(world, id) for id in world.ids]):
                assert sum(accounts.values()) == TOTAL
                seen.add(tuple(accounts.values()))
        await work
        assert len(seen) > 2
        assert not any(each.database.components.snapshots.taken_count for each in world.processes.values())


async def test_default_query_sees_a_commit_that_no_shard_has_finished(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
    await make_transfers(world, "n1", 1)
    assert sorted((await read(world, "n2")).values())[:: len(ACCOUNTS) - 1] == [START - 7, START + 7]


@pytest.mark.parametrize("is_finished_later", [False, True])
async def test_snapshot_has_a_commit_that_was_only_prepared_at_its_time(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_finished_later: bool
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
        await delete_together(world, ACCOUNTS[1:])
    snapshots = {id: await begin(world, id) for id in world.ids}
    if is_finished_later:
        await insert(world, ACCOUNTS[1:])
    for id, snapshot in snapshots.items():
        with closing(snapshot):
            assert await read(world, id, snapshot) == {ACCOUNTS[0]: START}


async def test_snapshot_lacks_a_transaction_that_was_decided_after_its_time(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    decide, snapshots = TwoPhaseCoordinator._record_decision, {}

    async def begin_then_decide(*arguments: Any, **options: Any) -> Any:
        snapshots.update({id: await begin(world, id) for id in world.ids})
        return await decide(*arguments, **options)

    monkeypatch.setattr(TwoPhaseCoordinator, "_record_decision", begin_then_decide)
    await delete_together(world, [id for id in ACCOUNTS if shard_with(world, id) != shard_with(world, ACCOUNTS[0])])
    for id, snapshot in snapshots.items():
        with closing(snapshot):
            assert await read(world, id, snapshot) == dict.fromkeys(ACCOUNTS, START)
    assert snapshots


async def test_query_agrees_on_one_time_with_shards_that_respond_one_after_another(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    find_cuts = ClockSnapshots._find_cuts

    async def delete_in_between(self: ClockSnapshots, request: Any, name: str, groups: Any, time: int | None) -> Any:
        cuts = await find_cuts(self, request, name, groups[:1], time)
        if time is None:
            await delete_together(world, ACCOUNTS)
        return cuts | await find_cuts(self, request, name, groups[1:], time)

    monkeypatch.setattr(ClockSnapshots, "_find_cuts", delete_in_between)
    assert await read(world, "n2") == {}


async def test_time_of_a_snapshot_precedes_what_its_first_replica_had_not_applied(world: InProcessCluster) -> None:
    group = shard_with(world, ACCOUNTS[0])
    follower = next(id for id in world.ids if group in world.node(id).replicas and id != leader_of(world, group))
    with closing(await begin(world, follower)) as snapshot:
        await delete_together(world, ACCOUNTS)
        # As if the response to its read barrier had taken this long.
        snapshot.time = world.node(follower).cluster_clock.now()
        assert await read(world, follower, snapshot) == dict.fromkeys(ACCOUNTS, START)


def choose_late_shard(world: InProcessCluster) -> tuple[NodeId, NodeId, str]:
    """Return the leader of the first account, another leader, and one of that leader's accounts."""
    leaders = {id: leader_of(world, shard_with(world, id)) for id in ACCOUNTS}
    return next((leaders[ACCOUNTS[0]], leader, id) for id, leader in leaders.items() if leader != leaders[ACCOUNTS[0]])


def drop_clock_requests(world: InProcessCluster, node: NodeId, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(world.node(node).handlers, ClockRequest, lambda *_: None)


async def delete_ahead(world: InProcessCluster, leader: NodeId, id: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Delete an account on its leader, whose clock is ahead of all others."""
    # Frames no longer bring the clocks together, as if the link were slower than the client.
    monkeypatch.setattr(peer_messages, "ClockReading", type(None))
    for each in world.ids:
        monkeypatch.setitem(world.node(each).handlers, ClockReading, lambda *_: None)
    # `observe` would count this as a jump, after which the leader serves no earlier time anyway.
    world.node(leader).cluster_clock._offset_ns += 50 * NS_PER_MS
    await world.database(leader).delete_document(world.request(), "bank", "accounts", id, if_match=None)


async def test_second_shard_has_what_its_leader_acknowledged_with_a_clock_that_is_ahead(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, leader, id = choose_late_shard(world)
    await delete_ahead(world, leader, id, monkeypatch)
    with closing(await begin(world, node)) as snapshot:
        assert await read(world, node, snapshot, filter={"_id": id}) == {}


@pytest.mark.parametrize("is_written", [False, True])
async def test_leader_that_withholds_its_clock_costs_a_snapshot_only_if_it_has_committed_since(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_written: bool
) -> None:
    node, leader, id = choose_late_shard(world)
    drop_clock_requests(world, leader, monkeypatch)
    # After this round, the node no longer waits for that leader.
    (await begin(world, node)).close()
    if is_written:
        await delete_ahead(world, leader, id, monkeypatch)
    with closing(await begin(world, node)) as snapshot, pytest.raises(Compacted) if is_written else nullcontext():
        assert await read(world, node, snapshot, filter={"_id": id}) == {id: START}


async def test_transactions_wait_once_for_a_silent_node_and_again_after_it_has_responded(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, leader, _ = choose_late_shard(world)
    snapshots, now_ns = world.database(node).clock_snapshots, world.node(node).clock.now_ns

    async def is_delayed(timeout_ms: int = 5000) -> bool:
        request, started_ns = world.request(timeout_ms=timeout_ms), now_ns()
        await snapshots.begin(request, "bank")
        assert now_ns() < request.deadline_ns
        return now_ns() - started_ns > 20 * NS_PER_MS

    with monkeypatch.context() as patch:
        drop_clock_requests(world, leader, patch)
        assert [await is_delayed(60), await is_delayed(), await is_delayed()] == [True, True, False]
    assert not await is_delayed()
    await elapse(0.1)
    assert leader in (await snapshots.begin(world.request(), "bank")).begun_by


async def test_transactions_share_only_a_round_that_is_not_sent_yet(world: InProcessCluster) -> None:
    def start() -> asyncio.Task[Any]:
        return asyncio.create_task(world.database("n1").clock_snapshots.begin(world.request(), "bank"))

    first, second = start(), start()
    await asyncio.sleep(0)
    late = start()
    assert (await first).begun_by is (await second).begun_by is not (await late).begun_by


async def test_snapshot_undoes_every_kind_of_write(world: InProcessCluster) -> None:
    random, database, snapshots = Random(1), world.database("n1"), []
    for number in range(8):
        node, before = world.ids[number % 4], await read(world, "n1")
        snapshots.append((node, await begin(world, node), before))
        await insert(world, [f"new-{number}-{each}" for each in range(random.choice((1, 80)))])
        if number == 3:
            await database.create_index(world.request(), "bank", "accounts", {"fields": {"sum": 1}})
        change = update_steps.encode_change(update_steps.ChangeKind.UPDATE, {"$inc": {"sum": 1}})
        ids = random.sample(sorted(before.keys() - ACCOUNTS), len(before.keys() - ACCOUNTS) // 2)
        items = [
            BulkItem(id, update_steps.update_step(id_key(id)), change, 0)
            if number % 2
            else BulkItem(id, update_steps.delete_step(id_key(id)), None, 0)
            for id in ids
        ]
        if items:
            await database.write_bulk(
                world.request(), "bank", "accounts", items, mode=BulkMode.UNORDERED, bytes_max=MIB
            )
        await make_transfers(world, node, 2, number)
    for node, snapshot, before in snapshots:
        with closing(snapshot):
            assert await read(world, node, snapshot) == before
            rich = {id: amount for id, amount in before.items() if amount > START}
            assert await read(world, node, snapshot, filter={"sum": {"$gt": START}}) == rich


async def test_snapshot_outlasts_a_transfer_of_leadership(world: InProcessCluster) -> None:
    snapshots = {id: await begin(world, id) for id in world.ids}
    await make_transfers(world, "n1", 12)
    for group in world.database("n1").record_of("bank").parts:
        old = leader_of(world, group)
        await world.database("n1").components.membership.transfer_leadership(group, None)
        await world.wait_until("a new leader", lambda group=group, old=old: leader_of(world, group) not in (None, old))
    await make_transfers(world, "n2", 12)
    for id, snapshot in snapshots.items():
        with closing(snapshot):
            assert await read(world, id, snapshot) == dict.fromkeys(ACCOUNTS, START)


@pytest.mark.parametrize("is_written", [False, True])
async def test_lost_leader_costs_a_snapshot_only_if_it_has_committed_since(
    world: InProcessCluster, is_written: bool
) -> None:
    # The followers learn of the last commits with a heartbeat.
    await elapse(1)
    first = shard_with(world, ACCOUNTS[0])
    lost = next(leader_of(world, shard_with(world, id)) for id in ACCOUNTS if shard_with(world, id) != first)
    node = next(id for id in world.ids if id != lost)
    with closing(await begin(world, node)) as snapshot:
        if is_written:
            await insert(world, [f"new-{number}" for number in range(20)])
        await world.kill(lost)
        with pytest.raises(Compacted) if is_written else nullcontext():
            assert await read(world, node, snapshot) == dict.fromkeys(ACCOUNTS, START)
    assert len(await read(world, node)) == len(ACCOUNTS) + 20 * is_written


async def test_snapshot_of_one_shard_needs_no_other_group(world: InProcessCluster) -> None:
    _, killed = await world.break_shard_quorums("bank")
    node, served = next(id for id in world.ids if id not in killed), 0
    for id in ACCOUNTS:
        with closing(await world.database(node).clock_snapshots.begin(world.request(), "bank")) as snapshot:
            results = []
            for at in ((), snapshot):
                request = world.request(timeout_ms=1500)._replace(at=at)
                with suppress(RaftdocError):
                    results.append(await query_accounts(world, node, "find", {"filter": {"_id": id}}, request))
            assert len(results) in (0, 2)
            served += bool(results)
    assert 0 < served < len(ACCOUNTS)


async def test_long_join_keeps_its_states_while_the_undo_logs_are_trimmed(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    supply, join_count = ShardedQueries._supply_join_documents, 0
    monkeypatch.setattr(retention, "UNDO_BYTES_MAX", 0)

    async def supply_late(*arguments: Any) -> None:
        nonlocal join_count
        join_count += 1
        await elapse(1)
        await make_transfers(world, "n2")
        await elapse(15)
        await supply(*arguments)

    monkeypatch.setattr(ShardedQueries, "_supply_join_documents", supply_late)
    page = await query_accounts(world, "n1", "aggregate", {"pipeline": JOIN}, world.request(timeout_ms=60_000))
    assert [each["again"][0]["sum"] for each in map(orjson.loads, page.documents)] == [START] * len(ACCOUNTS)
    assert join_count == 1


async def test_long_join_reads_a_collection_that_was_replaced_meanwhile(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    supply, database, versions = ShardedQueries._supply_join_documents, world.database("n1"), count()

    async def replace_rates() -> None:
        version = next(versions)
        items = [(id, orjson.dumps({"_id": id, "version": version})) for id in ACCOUNTS]
        await database.create_documents(world.request(), "bank", "next", items, atomic=False)
        await database.rename_collection(world.request(), "bank", "next", "rates", drop_target=True)

    async def supply_late(*arguments: Any) -> None:
        await elapse(1)
        await replace_rates()
        await supply(*arguments)

    await replace_rates()
    monkeypatch.setattr(ShardedQueries, "_supply_join_documents", supply_late)
    pipeline = [{"$lookup": {"from": "rates", "localField": "sum", "foreignField": "sum", "as": "none"}}]
    pipeline += [{"$lookup": {**JOIN[0]["$lookup"], "from": "rates"}}]
    page = await query_accounts(world, "n1", "aggregate", {"pipeline": pipeline}, world.request())
    assert [each["again"][0]["version"] for each in map(orjson.loads, page.documents)] == [0] * len(ACCOUNTS)


async def test_long_scan_keeps_the_states_of_the_shards_that_it_has_not_reached(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_reader, last, opened = QueryRunner.open_snapshot_reader, shard_with(world, ACCOUNTS[0]), []
    monkeypatch.setattr(retention, "UNDO_BYTES_MAX", 0)

    async def open_late(self: QueryRunner, request: Any, *arguments: Any, **options: Any) -> Any:
        if request.shard == last:
            opened.append(request.at)
            await elapse(1)
            await insert(world, [f"new-{len(opened)}-{number}" for number in range(20)])
            await elapse(1)
        return await open_reader(self, request, *arguments, **options)

    monkeypatch.setattr(QueryRunner, "open_snapshot_reader", open_late)
    assert await read(world, "n1") == dict.fromkeys(ACCOUNTS, START)
    assert len(opened) == 1


async def test_cursor_of_a_rewound_page_identifies_its_collection(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cover = ClockSnapshots.cover

    async def cover_then_write(*arguments: Any) -> None:
        await cover(*arguments)
        await insert(world, [f"new-{number}" for number in range(20)])

    with monkeypatch.context() as patch:
        patch.setattr(ClockSnapshots, "cover", cover_then_write)
        rewound = await query_accounts(world, "n1", "find", {"limit": 2}, world.request())
    assert rewound.after == (await query_accounts(world, "n1", "find", {"limit": 2}, world.request())).after


async def test_states_that_are_pinned_late_retain_a_bounded_amount_of_undo_records(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    bytes_max = 10_000
    for module in (pinned_snapshots, earlier_states):
        monkeypatch.setattr(module, "PINNED_UNDO_BYTES_MAX", bytes_max)
    snapshots = []
    for number, node in enumerate(world.ids * 3):
        snapshots.append((node, await begin(world, node), len(ACCOUNTS) + 20 * number))
        await insert(world, [f"new-{number}-{each}" for each in range(20)])
    for node, snapshot, size in snapshots:
        assert len(await read(world, node, snapshot)) == size
    for node in world.ids:
        pinned = [state for id, snapshot, _ in snapshots if id == node for state in snapshot.states.values()]
        cache = world.database(node).components.queries.earlier_states
        for states in (pinned, [each.pinned for own in cache._states.values() for each in own]):
            assert sum(len(each.list_undo_records(each.index)) for each in states) * RECORD_OVERHEAD_BYTES <= bytes_max
    for _, snapshot, _ in snapshots:
        snapshot.close()


async def test_late_read_of_a_busy_shard_scans_its_undo_records_in_a_thread(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_in_thread, in_threads = QueryRunner.run_in_thread, set()

    def record_work(self: QueryRunner, work: Any, *arguments: Any) -> Any:
        in_threads.add(getattr(work, "func", work).__name__)
        return run_in_thread(self, work, *arguments)

    monkeypatch.setattr(QueryRunner, "run_in_thread", record_work)
    for module in (by_clock, pinned_snapshots, queries):
        monkeypatch.setattr(module, "INLINE_RECORDS_MAX", -1)
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
        await delete_together(world, ACCOUNTS[1::2])
    with closing(await begin(world, "n1")) as snapshot:
        await delete_together(world, ACCOUNTS[::2])
        await insert(world, ACCOUNTS)
        await make_transfers(world, "n2")
        assert await read(world, "n1", snapshot) == dict.fromkeys(ACCOUNTS[::2], START)
        request, snapshots = world.request()._replace(at=snapshot), world.database("n1").clock_snapshots
        for id in ACCOUNTS:
            if state := await snapshots.open_state(request, "bank", shard_with(world, id), "accounts", [id_key(id)]):
                assert bool(state.get("accounts", id_key(id), snapshot.commits)) == (id in ACCOUNTS[::2])
    assert in_threads >= {"select_old_documents", "find_open_transactions", "index_undo_records"}


async def test_shards_forget_their_recent_past(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await make_transfers(world, "n1")
    replicas = [each for id in world.ids for each in world.node(id).replicas.values() if each.commit_times]
    assert any(database_machine(each).undo_log.byte_count for each in replicas)
    monkeypatch.setattr(retention, "RETENTION_NS", 0)
    await elapse(1)
    assert {(len(each.commit_times), database_machine(each).undo_log.byte_count) for each in replicas} == {(1, 0)}


async def test_transaction_takes_no_snapshot_by_the_clock_before_the_upgrade_is_finished() -> None:
    async with InProcessCluster(3, old=["n3"]) as world:
        await open_bank(world)
        assert await world.database("n1").clock_snapshots.begin(world.request(), "bank") is None
        assert await read(world, "n1") == dict.fromkeys(ACCOUNTS, START)
