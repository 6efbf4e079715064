"""Fault injection, as a numbered sequence of random decisions.

Each decision is seeded by its own number, so omitting one does not change the others. Shrinking depends on that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Final, Protocol

from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.raft.quorum import has_quorum
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.members import MembershipChanger
from raftdoc.simulation.nodes.network import Network
from raftdoc.simulation.nodes.placement_operator import PlacementOperator
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import SimulatedProcess

DECISION_SEED_MULTIPLIER: Final = 1_000_003
TARGET_LEADER_PROBABILITY: Final = 0.6
HEAL_PROBABILITY: Final = 0.4
POWER_LOSS_PROBABILITY: Final = 0.7
CUT_BEFORE_RESUME_NS: Final = 200 * MS
PERMANENT_FAULT_NS: Final = 3_600_000 * MS
PERMANENT_FAULT_DECISIONS: Final = 4
PERMANENT_FAULT_DELAYS_S: Final = (0.01, 0.3, 1.5)


class NodeNemesisWorld(ActorWorld, Protocol):
    """The world's interface for `Nemesis`. It extends the interface for actors."""

    network: Network
    members: MembershipChanger
    placements: PlacementOperator

    def crash(self, process: SimulatedProcess, down_ns: int, *, is_noticed: bool, loses_power: bool = True) -> None: ...

    def pause(self, process: SimulatedProcess, duration_ns: int) -> None: ...

    def transfer_leadership(self, process: SimulatedProcess, group: GroupId, target: NodeId | None) -> None: ...


class Nemesis:
    """Injects the faults of one world. The decisions whose numbers are in `suppressed` do nothing."""

    def __init__(self, world: NodeNemesisWorld, seed: int, suppressed: frozenset[int]) -> None:
        self._world = world
        self._seed = seed
        self._suppressed = suppressed
        self.decision_count = 0
        self.excused: set[NodeId] = set()
        """The nodes with a lasting fault. They are not required to serve, and do not count towards a quorum."""
        self._cut_links: list[set[NodeId]] = []
        """The two ends of each link that is cut for good."""
        self._has_wrong_clock = False

    def run_next_decision(self) -> None:
        """Carry out the next decision, and schedule another one."""
        world = self._world
        if world.is_calm:
            return
        number, random = self._next_decision()
        world.loop.call_later_ns(int(world.plan.fault_interval_ns * (0.5 + random.random())), self.run_next_decision)
        mends = random.random() < HEAL_PROBABILITY
        if number in self._suppressed:
            return
        if mends:
            world.network.heal()
            world.gateway.loses_answers = False
        if world.plan.faults:
            self._inject_fault(random.choice(world.plan.faults), random)

    async def inject_permanent_faults(self) -> None:
        """Break a minority of each group until the world heals. May also skew one wall clock, and crash nodes."""
        for _ in range(PERMANENT_FAULT_DECISIONS):
            number, random = self._next_decision()
            await asyncio.sleep(random.random() * random.choice(PERMANENT_FAULT_DELAYS_S))
            target = self._choose_target(random)
            if number in self._suppressed or target is None or target.is_paused:
                continue
            if not self._has_wrong_clock and random.random() < 0.3:
                self._apply_fault("wrong_clock", target, random)
            elif target.id not in self.excused and self._can_tolerate_loss_of(target.id):
                fault = random.choice(self._world.plan.lasting_faults)
                if fault != "cut_from_one":
                    self.excused.add(target.id)
                self._apply_fault(fault, target, random)
            elif random.random() < 0.3:
                self._apply_fault(random.choice(("crash", "transfer")), target, random)

    def _can_tolerate_loss_of(self, node: NodeId) -> bool:
        """Return whether every group would still have a quorum, and every cut link a relay, without `node`."""
        sound = [other for other in self._world.machines if other != node and other not in self.excused]
        if not self._has_relays(self._cut_links, {node, *self.excused}):
            return False
        replicas = [replica for one in self._world.processes.values() for replica in one.node.replicas.values()]
        return bool(replicas) and all(has_quorum(replica.core.configuration, sound) for replica in replicas)

    def _has_relays(self, cut: list[set[NodeId]], broken: set[NodeId]) -> bool:
        """Return whether the ends of each cut link have working links to a third node that is not broken."""
        relays = [node for node in self._world.addresses() if node not in broken]
        return all(
            any(all(relay != end and {relay, end} not in cut for end in ends) for relay in relays) for ends in cut
        )

    def _next_decision(self) -> tuple[int, Random]:
        """Return the next decision's number and its own random generator, so that omitting it changes no other."""
        number = self.decision_count
        self.decision_count += 1
        return number, Random(self._seed * DECISION_SEED_MULTIPLIER + number)

    def _inject_fault(self, name: str, random: Random) -> None:
        target = self._choose_target(random)
        if target is None or (target.is_paused and not name.startswith("crash")):
            return
        self._apply_fault(name, target, random)

    def _apply_fault(self, name: str, target: SimulatedProcess, random: Random) -> None:
        act: Callable[[SimulatedProcess, Random], None] = getattr(self, f"_{name}")
        self._world.trace_event("fault", "nemesis", target.id, name)
        self._world.increment_counter(f"fault_{name}")
        act(target, random)

    def _choose_target(self, random: Random) -> SimulatedProcess | None:
        processes = list(self._world.processes.values())
        leaders = [process for process in processes if process.leader_replicas()]
        if leaders and random.random() < TARGET_LEADER_PROBABILITY:
            return random.choice(leaders)
        return random.choice(processes) if processes else None

    # Network ----------------------------------------------------------------------------------------

    def _isolate_leader(self, process: SimulatedProcess, random: Random) -> None:
        """Cut a node off from its peers, and let both sides notice. Its clients still reach it."""
        self._world.network.isolate(process.id, self._world.machines)

    def _partition(self, process: SimulatedProcess, random: Random) -> None:
        """Silently partition the nodes into two random sides."""
        side = {node for node in self._world.machines if random.random() < 0.5}
        links = [(one, other) for one in self._world.machines for other in self._world.machines if one != other]
        self._world.network.blackhole_links(link for link in links if (link[0] in side) != (link[1] in side))

    def _one_way(self, process: SimulatedProcess, random: Random) -> None:
        """Cut the link to a random peer in one direction."""
        peer = random.choice(list(self._world.machines))
        if peer != process.id:
            self._cut([random.choice(((process.id, peer), (peer, process.id)))], random)

    def _cut(self, links: list[tuple[NodeId, NodeId]], random: Random) -> None:
        """Cut the (sender, receiver) links, either visibly or silently."""
        if random.random() < 0.5:
            for link in links:
                self._world.network.hub.cut_one_way(*link)
        else:
            self._world.network.blackhole_links(links)

    def _silence(self, process: SimulatedProcess, random: Random) -> None:
        """Cut a node off silently, so that the others notice only through a timeout."""
        for peer in self._world.machines:
            self._world.network.blackhole_links([(process.id, peer), (peer, process.id)])

    def _break_link(self, process: SimulatedProcess, random: Random) -> None:
        """Break a node's connections briefly. Messages in flight are lost, and both ends are notified."""
        self._world.network.isolate(process.id, self._world.machines)
        self._world.loop.call_later_ns(random.randrange(1, 50) * MS, self._world.network.heal)

    def _miss_catalog(self, process: SimulatedProcess, random: Random) -> None:
        """Cut a node off from the catalog's leader only. It keeps working in groups that other nodes lead."""
        for leader in self._world.processes.values():
            if leader is not process and any(replica.group == CATALOG_GROUP for replica in leader.leader_replicas()):
                self._cut([(leader.id, process.id), (process.id, leader.id)], random)

    def _lose_answers(self, process: SimulatedProcess, random: Random) -> None:
        """Start dropping some responses to clients, until the network heals."""
        self._world.gateway.loses_answers = True

    # Processes --------------------------------------------------------------------------------------

    def _crash(self, process: SimulatedProcess, random: Random) -> None:
        """Crash a node, and restart it after a random delay."""
        self._world.crash(process, random.randrange(20, 1500) * MS, is_noticed=random.random() < 0.5)

    def _crash_on_write(self, process: SimulatedProcess, random: Random) -> None:
        """Crash right after the next bytes are written to the file."""
        process.machine.disk.crashes_on.add("write")

    def _crash_on_flush(self, process: SimulatedProcess, random: Random) -> None:
        """Crash after a flush, while the log is being compacted."""
        process.machine.disk.crashes_on.add("flush")

    def _crash_on_install(self, process: SimulatedProcess, random: Random) -> None:
        """Crash the next node that installs a snapshot, right after the install."""
        for machine in self._world.machines.values():
            machine.disk.crashes_on.add("install")

    def _crash_twice(self, process: SimulatedProcess, random: Random) -> None:
        """Crash, and crash again while the node is still starting."""
        self._world.crash(process, random.randrange(5, 60) * MS, is_noticed=True)
        self._world.loop.call_later_ns(random.randrange(60, 300) * MS, self._crash_again, process.id)

    def _crash_again(self, node: NodeId) -> None:
        process = self._world.processes.get(node)
        if process is not None and not self._world.is_calm:
            self._world.crash(process, 50 * MS, is_noticed=False)

    def _crash_all(self, process: SimulatedProcess, random: Random) -> None:
        """Crash every running node at the same time."""
        for one in list(self._world.processes.values()):
            self._world.crash(one, random.randrange(20, 600) * MS, is_noticed=random.random() < 0.5)

    def _restart(self, process: SimulatedProcess, random: Random) -> None:
        """Stop a process cleanly, and start it again."""
        self._world.stop(process, random.randrange(5, 500) * MS)

    def _pause(self, process: SimulatedProcess, random: Random) -> None:
        """Pause a node for a random time, as a long garbage collection or SIGSTOP would."""
        self._world.pause(process, random.randrange(20, 2500) * MS)

    def _long_pause(self, process: SimulatedProcess, random: Random) -> None:
        """Pause a node for longer than an `$out` lease, unless another node is already paused."""
        if not any(one.is_paused for one in self._world.processes.values()):
            self._world.pause(process, random.randrange(8_000, 12_000) * MS)

    def _sleep_apart(self, process: SimulatedProcess, random: Random) -> None:
        """Pause a leader until another is elected, and cut off one of the other nodes just before it resumes.

        If the node that is cut off is the new leader, the third node is left with the old leader, and with writes that
        it does not yet know to be committed.
        """
        world = self._world
        leader = next((one for one in world.processes.values() if one.leader_replicas() and not one.is_paused), process)
        others = [one for one in world.processes.values() if one is not leader]
        if not others:
            return
        other, asleep_ns = random.choice(others), random.randrange(2, 4) * world.plan.election_timeout_ms * MS
        world.network.heal()
        world.network.blackhole_links([(leader.id, other.id), (other.id, leader.id)])
        world.pause(leader, asleep_ns)
        world.loop.call_later_ns(asleep_ns - CUT_BEFORE_RESUME_NS, self._cut_unless_calm, self._silence, other, random)

    def _suspend(self, process: SimulatedProcess, random: Random) -> None:
        """Suspend the whole machine."""
        asleep_ns = random.randrange(20, 2500) * MS
        process.machine.clock.suspend(asleep_ns)
        self._world.pause(process, asleep_ns)

    def _set_wall(self, process: SimulatedProcess, random: Random) -> None:
        """Shift the wall clock, either slightly or by more than is tolerated for a leader."""
        process.machine.clock.set_wall_offset(random.choice((1, -1)) * random.choice((10, 500, 30_000)) * MS)

    def _transfer(self, process: SimulatedProcess, random: Random) -> None:
        """Transfer the leadership of one of a node's groups, to a random node or to one of its choice."""
        target = random.choice([None, *self._world.machines])
        groups = [replica.group for replica in process.leader_replicas()]
        if groups:
            self._world.transfer_leadership(process, random.choice(groups), target)

    def _transfer_and_cut(self, process: SimulatedProcess, random: Random) -> None:
        """Isolate the leader just after a transfer has told its target to campaign."""
        self._transfer(process, random)
        cut = random.choice((self._isolate_leader, self._silence))
        self._world.loop.call_later_ns(
            random.randrange(4 * self._world.plan.delay_ns), self._cut_unless_calm, cut, process, random
        )

    def _cut_unless_calm(
        self, cut: Callable[[SimulatedProcess, Random], None], process: SimulatedProcess, random: Random
    ) -> None:
        if not self._world.is_calm:
            cut(process, random)

    # Disks ------------------------------------------------------------------------------------------

    def _stall_disk(self, process: SimulatedProcess, random: Random) -> None:
        """Make a node's disk slow for a random time."""
        process.machine.disk.slow_until_ns = self._world.loop.now_ns + random.randrange(50, 2000) * MS

    def _fill_disk(self, process: SimulatedProcess, random: Random) -> None:
        """Fill a node's disk, or free it if this fault has already filled it."""
        disk = process.machine.disk
        disk.set_full(not disk.has_full_disk_fault)

    def _fail_disk(self, process: SimulatedProcess, random: Random) -> None:
        """Make the next write fail, which stops the node. The bytes may or may not be on disk (invariant P9).

        The machine often loses power soon after the node restarts. That reveals whether recovery wrongly treated any of
        those bytes as durable.
        """
        process.machine.disk.fail()
        if random.random() < POWER_LOSS_PROBABILITY:
            self._world.loop.call_later_ns(random.randrange(100, 600) * MS, self._crash_again, process.id)

    def _busy_engine(self, process: SimulatedProcess, random: Random) -> None:
        """Make the storage engine reject its next few writes as busy."""
        process.machine.disk.engine.busy_writes = random.randrange(1, 6)

    # Lasting faults ---------------------------------------------------------------------------------

    def _dead(self, process: SimulatedProcess, random: Random) -> None:
        """Crash a node, and keep it down."""
        self._world.crash(process, PERMANENT_FAULT_NS, is_noticed=random.random() < 0.5)

    def _paused(self, process: SimulatedProcess, random: Random) -> None:
        """Pause a node indefinitely."""
        self._world.pause(process, PERMANENT_FAULT_NS)

    def _deaf(self, process: SimulatedProcess, random: Random) -> None:
        """Cut all incoming links of a node. It can still send."""
        self._cut([(peer, process.id) for peer in self._world.machines], random)

    def _mute(self, process: SimulatedProcess, random: Random) -> None:
        """Cut all outgoing links of a node. It can still receive."""
        self._cut([(process.id, peer) for peer in self._world.machines], random)

    def _cut_from_one(self, process: SimulatedProcess, random: Random) -> None:
        """Cut one link in one direction or both, if a third node can relay. Both ends must keep serving."""
        peer = random.choice([node for node in self._world.addresses() if node != process.id])
        if self._has_relays([*self._cut_links, {process.id, peer}], self.excused):
            self._cut_links.append({process.id, peer})
            self._cut(random.sample([(process.id, peer), (peer, process.id)], random.choice((1, 2))), random)

    def _full(self, process: SimulatedProcess, random: Random) -> None:
        """Fill a node's disk, and leave it full."""
        process.machine.disk.set_full(True)

    def _hung(self, process: SimulatedProcess, random: Random) -> None:
        """Make a node's disk hang, so that its writes never complete."""
        process.machine.disk.is_hung = True

    def _wrong_clock(self, process: SimulatedProcess, random: Random) -> None:
        """Skew a wall clock by less than five minutes, beyond which a leader may reject idempotency keys."""
        self._has_wrong_clock = True
        process.machine.clock.set_wall_offset(random.choice((1, -1)) * random.choice((15_000, 200_000)) * MS)

    # Regions ----------------------------------------------------------------------------------------

    def _processes_in_region_of(self, process: SimulatedProcess) -> list[SimulatedProcess]:
        return [one for one in self._world.processes.values() if one.machine.region == process.machine.region]

    def _lose_region(self, process: SimulatedProcess, random: Random) -> None:
        """Crash all nodes of a region at once, often for longer than an election takes."""
        down_ns, is_noticed = random.randrange(200, 4000) * MS, random.random() < 0.5
        for one in self._processes_in_region_of(process):
            self._world.crash(one, down_ns + random.randrange(300) * MS, is_noticed=is_noticed)

    def _isolate_region(self, process: SimulatedProcess, random: Random) -> None:
        """Cut a region off from the others. Its nodes still reach each other, and their clients."""
        machines, region = self._world.machines.values(), process.machine.region
        self._cut(
            [(a.id, b.id) for a in machines for b in machines if (a.region == region) != (b.region == region)], random
        )

    def _slow_region(self, process: SimulatedProcess, random: Random) -> None:
        """Delay the links of a region. The longest delay makes a round trip outlast an election timeout."""
        self._world.network.slow_down_region(process.machine.region, random.choice((50, 150, 600)) * MS)

    def _dead_region(self, process: SimulatedProcess, random: Random) -> None:
        """Crash a node and the rest of its region, as far as the groups tolerate it, and keep them down."""
        for one in self._processes_in_region_of(process):
            if one is process or self._can_tolerate_loss_of(one.id):
                self.excused.add(one.id)
                self._dead(one, random)

    def _change_placement(self, process: SimulatedProcess, random: Random) -> None:
        """Change a database's replica count, regions, leader region and read replicas."""
        if process.is_serving:
            self._world.placements.change_placement(process, random)

    def _drain(self, process: SimulatedProcess, random: Random) -> None:
        """Drain a node, or undo its drain. A drain may leave too few nodes for a placement."""
        if process.is_serving and (record := process.directory.nodes().get(process.id)) and record.state != "joining":
            self._world.placements.drain(process, process.id, undo=record.state == "draining")

    def _replace_in_region(self, process: SimulatedProcess, random: Random) -> None:
        """Replace a node with a new one in the same zone."""
        self._world.members.replace_node_in_region(process.id)

    # Membership -------------------------------------------------------------------------------------

    def _join(self, process: SimulatedProcess, random: Random) -> None:
        """Add a new node to the cluster."""
        self._world.members.add_node()

    def _leave(self, process: SimulatedProcess, random: Random) -> None:
        """Remove a random node from the cluster."""
        self._world.members.remove_random_node(random)

    def _leave_and_join(self, process: SimulatedProcess, random: Random) -> None:
        """Replace a node with a new one."""
        self._world.members.replace_node(process.id)
