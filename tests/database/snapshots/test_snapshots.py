"""Tests for point-in-time reads across all shards, on in-process nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database import rpcs
from raftdoc.database.snapshots import holds
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.snapshots.holds import WriteHolds
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import DeadlineExceeded, NoLeader, NotLeader, Unavailable
from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.limits import MIB
from raftdoc.node.proposals import GroupWriteHold
from raftdoc.node.replica import Replica
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.requests import ConsistentSnapshot, PinnedSnapshotHolder, Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.service import MOVED
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count

ACCOUNTS = [f"account-{number}" for number in range(12)]
START = 100


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 4})
        items = [(name, orjson.dumps({"_id": name, "sum": START})) for name in ACCOUNTS]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=False)
        yield world


def snapshot_request(world: InProcessCluster) -> Request:
    return world.request(timeout_ms=60_000)._replace(consistency="snapshot")


async def query_accounts(
    world: InProcessCluster, node: str, kind: str, body: dict[str, Any], request: Request | None = None
) -> Any:
    parse, make = READ_KINDS[kind]
    asked = PreparedRead.from_request(parse(body), make)
    run = world.database(node).run_query
    return await run(request or snapshot_request(world), "bank", "accounts", asked, max_time_ms=None)


async def transfer(world: InProcessCluster, node: str, random: Random) -> None:
    source, target = random.sample(ACCOUNTS, 2)
    writes = [
        TransactionWrite(
            "accounts",
            BulkItem(
                name,
                update_steps.update_step(id_key(name)),
                update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"sum": amount}}),
                0,
            ),
        )
        for name, amount in ((source, -7), (target, 7))
    ]
    await world.database(node).commit_transaction(world.request(timeout_ms=60_000), "bank", [], writes, bytes_max=MIB)


def pin_count(world: InProcessCluster) -> int:
    return sum(len(process.database.components.snapshots.pins) for process in world.processes.values())


def is_held(world: InProcessCluster) -> bool:
    return any(
        replica.proposals.hold is not None
        for process in world.processes.values()
        for replica in process.node.replicas.values()
    )


@pytest.mark.extended
async def test_snapshot_sum_of_all_accounts_is_constant_during_concurrent_transfers(world: InProcessCluster) -> None:
    is_over = False

    async def move(client: int) -> int:
        random, count = Random(client), 0
        while not is_over:
            await transfer(world, f"n{client % 4 + 1}", random)
            count += 1
        return count

    movers = [asyncio.ensure_future(move(client)) for client in range(6)]
    total = {"pipeline": [{"$group": {"_id": None, "sum": {"$sum": "$sum"}}}]}
    for number in range(scale_example_count(20)):
        node = f"n{number % 4 + 1}"
        if number % 2:
            (body,) = (await query_accounts(world, node, "aggregate", total)).documents
            assert orjson.loads(body)["sum"] == START * len(ACCOUNTS)
        else:
            found = await query_accounts(world, node, "find", {})
            assert sum(orjson.loads(body)["sum"] for body in found.documents) == START * len(ACCOUNTS)
    is_over = True
    assert sum(await asyncio.gather(*movers)) > 0
    await world.wait_until("nothing is kept any more", lambda: not pin_count(world) and not is_held(world))


async def test_collections_are_reported_from_one_snapshot(world: InProcessCluster) -> None:
    """So a feed reader can compare its copy with the digest. `Raftdoc-Index` gives the position to read up to."""
    request = snapshot_request(world)
    (first,) = await world.database("n2").list_collections(request, "bank")
    record = world.processes[NodeId("n1")].directory.database_record("bank")
    assert record is not None
    assert [group for group, _ in request.report.indexes] == sorted((record.group, *record.parts))
    (again,) = await world.database("n3").list_collections(world.request(), "bank")
    assert (first.document_count, first.digest) == (len(ACCOUNTS), again.digest)


async def test_the_sizes_of_shards_are_reported_from_one_snapshot(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = world.database("n1")
    before, take = await database.database_info(world.request(), "bank"), database.components.snapshots.take

    async def take_and_delete(request: Request, name: str) -> Any:
        cut = await take(request, name)
        await database.delete_document(world.request(), name, "accounts", ACCOUNTS[0], if_match=None)
        return cut

    monkeypatch.setattr(database.components.snapshots, "take", take_and_delete)
    told = await database.database_info(snapshot_request(world), "bank")
    after = await database.database_info(world.request(), "bank")
    counts = [[shard.document_count for shard in info.parts] for info in (before, told, after)]
    assert counts[0] == counts[1] != counts[2]


async def test_retried_snapshot_read_reports_only_the_indexes_of_its_last_attempt(world: InProcessCluster) -> None:
    """This holds even if the first snapshot's pinned states were lost after some of them had been read."""
    request, tried, group = snapshot_request(world), list[Request](), GroupId(999)

    async def act(asked: Request) -> int:
        tried.append(asked)
        asked.report.indexes = ((group, Index(len(tried))),)
        if len(tried) == 1:
            raise NoLeader("what was kept is lost")
        return len(tried)

    assert (
        await world.processes[NodeId("n1")].database.components.snapshots.run_with_snapshot(request, "bank", act) == 2
    )
    assert (dict(request.report.indexes)[group], dict(request.report.oldest)[group]) == (2, 2)


async def test_snapshot_collection_list_waits_until_a_drop_has_reached_all_shards(
    world: InProcessCluster,
) -> None:
    """Otherwise a feed that ends at the snapshot would report the drop, and the next feed earlier writes."""
    groups = world.processes[NodeId("n1")].directory.catalog.databases["bank"]
    drop, deadline_ns = commands.drop_collection("accounts"), world.request(timeout_ms=60_000).deadline_ns
    while (await world.router("n1").write(groups.group, drop, deadline_ns, has_key=True)).code == MOVED:
        # The shards have to close the collection first.
        await world.database("n1").components.primary.propagate_to_shards(
            world.database("n1").record_of("bank"), deadline_ns
        )
    assert await world.database("n2").list_collections(snapshot_request(world), "bank") == []
    for group in groups.parts:
        replicas = [process.node.replicas.get(group) for process in world.processes.values()]
        machines = [database_machine(replica) for replica in replicas if replica is not None]
        assert not max(machines, key=lambda machine: machine.applied_index).has_collection("accounts")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("pipeline", [[], [{"$unionWith": "new"}]], ids=["read", "joined"])
async def test_snapshot_read_finds_documents_of_a_collection_that_one_shard_still_lacks(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, pipeline: list[Any]
) -> None:
    may_settle, settle, take = asyncio.Event(), PrimaryShard.propagate_to_shards, SnapshotCoordinator.take

    async def settle_later(home: PrimaryShard, record: Any, deadline_ns: int) -> None:
        await may_settle.wait()
        await settle(home, record, deadline_ns)

    async def take_before_it_is_settled(
        cuts: SnapshotCoordinator, request: Request, database: str
    ) -> ConsistentSnapshot:
        cut = await take(cuts, request, database)
        may_settle.set()
        return cut

    monkeypatch.setattr(PrimaryShard, "propagate_to_shards", settle_later)
    monkeypatch.setattr(SnapshotCoordinator, "take", take_before_it_is_settled)
    groups, router = world.processes[NodeId("n1")].directory.catalog.databases["bank"], world.router("n1")
    deadline_ns, database = world.request(timeout_ms=60_000).deadline_ns, world.database("n1")
    await router.write(groups.group, commands.create_collection("new"), deadline_ns, has_key=True)
    unsettled = await database.components.primary._dispatcher.dispatch_to_group(
        groups.group, rpcs.UNPROPAGATED_COLLECTIONS, world.request(), "bank"
    )
    shard = groups.parts[shard_of(hash_of(id_key("a")), len(groups.parts))]
    await router.write(shard, commands.align_collections(*unsettled), deadline_ns, has_key=True)
    await database.put_document(world.request(), "bank", "new", "a", b'{"_id":"a"}', if_match=None, if_none_match=False)

    parse, make = READ_KINDS["aggregate"]
    asked = PreparedRead.from_request(parse({"pipeline": pipeline}), make)
    found = await database.run_query(
        snapshot_request(world), "bank", "accounts" if pipeline else "new", asked, max_time_ms=None
    )
    assert b'{"_id":"a"}' in found.documents


async def test_snapshot_covers_one_database_even_if_another_takes_its_name_meanwhile(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the response would combine the collections of one database with the documents of the other."""
    database, directory = world.database("n1"), world.processes[NodeId("n1")].directory
    await database.create_database(world.request(), "other", {"parts": 2})
    await database.create_documents(world.request(), "other", "visits", [("v", b'{"_id":"v"}')], atomic=False)
    try_, renames = SnapshotCoordinator._attempt_snapshot, list[tuple[str, str]]()

    def group(directory: ClusterDirectory) -> GroupId | None:
        record = directory.database_record("bank")
        return None if record is None else record.group

    async def try_after_renames(cuts: SnapshotCoordinator, *arguments: Any) -> None:
        while renames:
            await database.rename_database(world.request(), *renames.pop(0))
        nodes = [process.directory for process in world.processes.values()]
        await world.wait_until("all nodes know", lambda: {*map(group, nodes)} == {group(directory)})
        await try_(cuts, *arguments)

    monkeypatch.setattr(SnapshotCoordinator, "_attempt_snapshot", try_after_renames)
    renames += [("bank", "old"), ("other", "bank")]
    found = await database.list_collections(snapshot_request(world), "bank")
    assert [(info.name, info.document_count) for info in found] == [("visits", 1)]
    renames += [("bank", "other"), ("old", "bank")]
    assert len((await query_accounts(world, "n1", "find", {})).documents) == len(ACCOUNTS)


async def test_sharded_snapshot_read_works_on_every_node_for_an_unsharded_database(world: InProcessCluster) -> None:
    """This happens if the name belonged to a sharded database when the request arrived."""
    await world.database("n1").create_database(world.request(), "one", {})
    await world.database("n1").create_documents(world.request(), "one", "visits", [("v", b'{"_id":"v"}')], atomic=False)
    for node in world.ids:
        found = await world.database(node).components.metadata.list_collections(snapshot_request(world), "one")
        assert [(info.name, info.document_count) for info in found] == [("visits", 1)]


async def test_requests_that_wait_at_the_same_time_share_a_snapshot(world: InProcessCluster) -> None:
    await asyncio.gather(
        *[query_accounts(world, f"n{number % 4 + 1}", "count", {"filter": {}}) for number in range(40)]
    )
    requests = [snapshot_request(world) for _ in range(40)]
    await asyncio.gather(
        *[query_accounts(world, f"n{number % 4 + 1}", "find", {}, request) for number, request in enumerate(requests)]
    )
    cuts = [process.database.components.snapshots.taken_count for process in world.processes.values()]
    assert 0 < sum(cuts) < 12


async def test_cancelled_snapshot_request_does_not_affect_other_waiting_requests(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # One event per snapshot.
    begun, may_go_on = ([asyncio.Event() for _ in range(3)] for _ in range(2))

    async def pin_nothing_when_allowed(self: SnapshotCoordinator, *_: Any) -> tuple[PinnedSnapshotHolder, ...]:
        """Take an empty snapshot, which never fails. The test only checks which requests share a snapshot."""
        begun[self.taken_count].set()
        await may_go_on[self.taken_count].wait()
        return ()

    monkeypatch.setattr(SnapshotCoordinator, "_pin_all", pin_nothing_when_allowed)
    primary = world.processes[NodeId("n1")].directory.catalog.databases["bank"].group
    replicas = {process: process.node.replicas.get(primary) for process in world.processes.values()}
    (cuts,) = [
        process.database.components.snapshots for process, replica in replicas.items() if replica and replica.is_leader
    ]

    async def take(count: int) -> list[asyncio.Task[Any]]:
        """Start `count` requests on the leader of the primary shard, and return once they are queued."""
        before = waiting_count(world)
        asking = [asyncio.create_task(cuts.take(snapshot_request(world), "bank")) for _ in range(count)]
        await world.wait_until("they wait", lambda: waiting_count(world) == before + count)
        return asking

    first = await take(1)
    await world.wait_until("the first is taken", begun[0].is_set)
    second = await take(2)
    may_go_on[0].set()
    await asyncio.gather(*first)
    # The two requests in `second` share the next snapshot. Before it completes, more requests arrive and one of the two
    # is cancelled.
    await world.wait_until("the second is taken", begun[1].is_set)
    third = await take(2)
    second[1].cancel()
    await world.wait_until("it is gone", lambda: waiting_count(world) == 3)
    for gate in may_go_on:
        gate.set()
    found = await asyncio.gather(second[0], *third)
    assert len({each.pin.snapshot for each in found}) == 2


def waiting_count(world: InProcessCluster) -> int:
    """Return the number of requests that are waiting for a snapshot."""
    lines = [
        line for process in world.processes.values() for line in process.database.components.snapshots._lines.values()
    ]
    return sum(len(line.waiting) for line in lines)


async def test_snapshot_reads_work_after_a_node_is_killed(world: InProcessCluster) -> None:
    before = [orjson.loads(body) for body in (await query_accounts(world, "n1", "find", {})).documents]
    await world.kill(NodeId("n2"))
    for node in ("n1", "n3", "n4"):
        assert [orjson.loads(body) for body in (await query_accounts(world, node, "find", {})).documents] == before


async def test_leader_with_an_expired_lease_pins_no_state(world: InProcessCluster) -> None:
    """A new leader may have accepted writes since the hold began."""
    record = world.processes[NodeId("n1")].directory.database_record("bank")
    assert record is not None
    group = record.parts[0]
    leader = next(process for process in world.processes.values() if process.node.replicas[group].is_leader)
    own = leader.database.components.snapshots.holds
    asked = world.request(timeout_ms=100).for_shard(group)
    await own.hold(asked, "bank", "cut", 250)
    with pytest.raises(Unavailable, match="could not be held"):
        await own.pin(asked, "bank", "another cut", 1, 1000)
    for other in world.ids:
        if other != leader.node.node:
            world.hub.cut(leader.node.node, other)
    replica = leader.node.replicas[group]
    await world.wait_until("the lease is over", lambda: not replica.core.is_lease_valid(leader.node.clock.now_ns()))
    with pytest.raises((Unavailable, DeadlineExceeded)):
        await own.pin(world.request(timeout_ms=100).for_shard(group), "bank", "cut", 1, 1000)
    assert not len(leader.database.components.snapshots.pins)
    world.hub.heal()
    await world.wait_until("writes go on by themselves", lambda: not is_held(world))


async def test_pin_fails_if_the_hold_ends_during_the_read_barrier() -> None:
    """Writes may have been accepted since then. Without leases, the barrier takes a round of messages."""
    async with InProcessCluster(3, leases=False) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 2})
        await world.database("n1").list_collections(snapshot_request(world), "bank")
        await world.wait_until("nothing is kept any more", lambda: not pin_count(world))
        group = world.processes[NodeId("n1")].directory.catalog.databases["bank"].parts[0]
        leader = next(process for process in world.processes.values() if process.node.replicas[group].is_leader)
        own, proposals = leader.database.components.snapshots.holds, leader.node.replicas[group].proposals
        asked = world.request().for_shard(group)
        await own.hold(asked, "bank", "cut", 60_000)
        pinning = asyncio.ensure_future(own.pin(asked, "bank", "cut", 1, 1000))
        await asyncio.sleep(0)
        assert not pinning.done()
        assert proposals.hold is not None
        proposals.release_hold(proposals.hold)
        with pytest.raises(Unavailable, match="could not be held"):
            await pinning
        assert not pin_count(world)


async def test_writes_are_not_held_repeatedly_while_one_shard_has_no_leader(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = world.processes[NodeId("n1")].directory.database_record("bank")
    assert record is not None
    lost, led, held = record.parts[0], WriteHolds._require_leader_replica, []

    def led_unless_lost(self: WriteHolds, group: GroupId | None) -> Replica:
        if group == lost:
            raise NotLeader(lost, None)
        return led(self, group)

    def make_and_record_hold(cut: str, term: Term, vote: Outcome) -> GroupWriteHold:
        held.append(cut)
        return GroupWriteHold(cut, term, vote)

    monkeypatch.setattr(WriteHolds, "_require_leader_replica", led_unless_lost)
    monkeypatch.setattr(holds, "GroupWriteHold", make_and_record_hold)
    request = snapshot_request(world)._replace(deadline_ns=world.request(timeout_ms=1500).deadline_ns)
    with pytest.raises((Unavailable, DeadlineExceeded)):
        await query_accounts(world, "n1", "count", {"filter": {}}, request)
    assert len(set(held)) == 1


@pytest.mark.parametrize("consistency", ["linearizable", "snapshot"])
async def test_unsharded_database_serves_snapshot_reads_without_taking_a_snapshot(
    world: InProcessCluster, consistency: Any
) -> None:
    await world.database("n1").create_database(world.request(), "one", {})
    body = orjson.dumps({"_id": "a"})
    put = world.database("n1").put_document
    await put(world.request(), "one", "accounts", "a", body, if_match=None, if_none_match=False)
    request = world.request()._replace(consistency=consistency)
    parse, make = READ_KINDS["find"]
    asked = PreparedRead.from_request(parse({}), make)
    found = await world.database("n4").run_query(request, "one", "accounts", asked, max_time_ms=None)
    assert found.documents == [body]
    assert not any(process.database.components.snapshots.taken_count for process in world.processes.values())
