"""How a cycle of the node's main loop schedules work among groups when its time budget is short."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.errors import NotHosted, NotLeader
from raftdoc.ids import CATALOG_GROUP, Index, NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.node import Node
from raftdoc.node.proposals import Proposal
from raftdoc.node.replica import Replica
from raftdoc.statemachine import commands
from raftdoc.statemachine.outcome import Outcome
from tests.database.world import InProcessCluster, SteadyClock

STEP_NS = 3 * NS_PER_MS
NEVER_NS = 1 << 62


class FastForwardClock(SteadyClock):
    """A clock that advances by more than the time budget of an apply slice on every reading."""

    def __init__(self) -> None:
        super().__init__()
        self._true_ns, self._ahead_ns = self.now_ns, 0
        self.now_ns = self._read_and_advance

    def _read_and_advance(self) -> int:
        self._ahead_ns += STEP_NS
        return self._true_ns() + self._ahead_ns


def propose(
    world: InProcessCluster, replica: Replica, id: str, byte_count: int, *, is_patient: bool = False
) -> asyncio.Future[Outcome]:
    waiter: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
    document = b'{"_id":"%b","pad":"%b"}' % (id.encode(), b"x" * byte_count)
    command = commands.put("orders", id, document)
    world.node("n1").propose(replica, Proposal(command, waiter, NEVER_NS), is_patient=is_patient)
    return waiter


async def create_database(world: InProcessCluster, name: str) -> Replica:
    """Create a database and return its replica."""
    await world.database("n1").create_database(world.request(timeout_ms=NEVER_NS // NS_PER_MS), name, {})
    replica = world.processes[NodeId("n1")].directory.database_replica(name)
    assert replica is not None
    return replica


def has_lease(world: InProcessCluster) -> bool:
    nodes = [world.node(id) for id in world.ids]
    return any(node.replicas[CATALOG_GROUP].core.is_lease_valid(node.clock.now_ns()) for node in nodes)


async def test_lease_does_not_count_a_peer_until_it_reports_its_vote_refusal_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer may have restarted with a shorter election timeout, and could soon vote for another leader."""
    async with InProcessCluster(2) as world:
        await world.stop(NodeId("n2"))
        with monkeypatch.context() as silence:
            silence.setattr(Node, "ping", lambda node, peers: None)
            await world.start(NodeId("n2"))
            await world.wait_until("the lease of before is over", lambda: not has_lease(world))
            # Without a lease, the leader confirms the read with the other node.
            await world.router("n1").read_barrier(CATALOG_GROUP, NEVER_NS)
            assert not has_lease(world)
        await world.wait_until("there is a lease", lambda: has_lease(world))


async def test_no_group_is_starved_of_apply_time_when_the_budget_is_exceeded() -> None:
    async with InProcessCluster(count=1, clock=FastForwardClock()) as world:
        replicas = [await create_database(world, name) for name in ("a", "b", "c")]
        long = [propose(world, replica, f"d{number}", 100_000) for replica in replicas[:2] for number in range(60)]
        await propose(world, replicas[2], "d", 10)
        assert not all(waiter.done() for waiter in long)
        await asyncio.gather(*long)


@pytest.mark.parametrize("byte_count", [1000, 10_000])
async def test_a_short_entry_does_not_wait_for_the_longer_ones_of_all_other_groups(byte_count: int) -> None:
    async with InProcessCluster(count=1, clock=FastForwardClock()) as world:
        *busy, last = [await create_database(world, name) for name in "abcdefghijklmnop"]
        long = [propose(world, replica, "d", byte_count) for replica in busy]
        await propose(world, last, "d", 10)
        assert sum(waiter.done() for waiter in long) < len(long) / 2
        await asyncio.gather(*long)


async def test_patient_command_starts_no_cycle_and_is_batched_with_the_next_proposal() -> None:
    async with InProcessCluster(count=1) as world:
        replica = await create_database(world, "a")
        cycle_count = world.node("n1").metrics.cycles.value
        patient = propose(world, replica, "p", 10, is_patient=True)
        assert world.node("n1").metrics.cycles.value == cycle_count
        other = propose(world, replica, "o", 10)
        assert (await patient).revision >> 20 == (await other).revision >> 20


async def test_patient_command_is_proposed_in_a_cycle_started_by_another_group() -> None:
    async with InProcessCluster(count=1) as world:
        replica, elsewhere = await create_database(world, "a"), await create_database(world, "b")
        last_index = replica.core.log.last_index
        patient = propose(world, replica, "p", 10, is_patient=True)
        other = propose(world, elsewhere, "o", 10)
        await asyncio.sleep(0)
        assert (replica.core.log.last_index, replica.proposals.queued) == (last_index + 1, [])
        await asyncio.gather(patient, other)


async def test_lone_patient_command_is_proposed_on_the_next_tick() -> None:
    async with InProcessCluster(count=1) as world:
        replica = await create_database(world, "a")
        assert (await propose(world, replica, "p", 10, is_patient=True)).is_ok


async def test_patient_command_fails_when_its_replica_is_removed() -> None:
    async with InProcessCluster(count=1) as world:
        replica = await create_database(world, "a")
        patient = propose(world, replica, "p", 10, is_patient=True)
        world.node("n1").remove_replica(replica.group, NotHosted(replica.group, ()), is_gone=True)
        with pytest.raises(NotLeader):
            await patient


@pytest.mark.parametrize("is_patient", [False, True])
async def test_proposal_to_a_removed_replica_is_rejected(*, is_patient: bool) -> None:
    async with InProcessCluster(count=1) as world:
        replica = await create_database(world, "a")
        world.node("n1").remove_replica(replica.group, NotLeader(replica.group, None), is_gone=True)
        with pytest.raises(NotLeader):
            propose(world, replica, "p", 10, is_patient=is_patient)


async def test_waiting_for_an_index_on_a_removed_replica_is_rejected() -> None:
    async with InProcessCluster(count=1) as world:
        replica, node = await create_database(world, "a"), world.node("n1")
        node.remove_replica(replica.group, NotLeader(replica.group, None), is_gone=True)
        with pytest.raises(NotHosted):
            node.wait_applied(replica, Index(replica.machine.applied_index + 1), node.clock.now_ns())
