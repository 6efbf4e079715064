"""Fault injection, as a numbered sequence of random decisions.

Each decision is seeded by its own number, so omitting one does not change the others. Shrinking depends on that.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final, Protocol

from raftdoc.ids import NodeId
from raftdoc.raft import CatchUpStatus, MembershipChange, Rejection, Role
from raftdoc.simulation.consensus.host import HostWorld, SimulatedHost
from raftdoc.simulation.consensus.plan import MS
from raftdoc.simulation.consensus.streams import SnapshotStreams

DECISION_SEED_MULTIPLIER: Final = 1_000_003
TARGET_LEADER_PROBABILITY: Final = 0.6
HEAL_PROBABILITY: Final = 0.4
POWER_LOSS_PROBABILITY: Final = 0.7


class ConsensusNemesisWorld(HostWorld, Protocol):
    """The world's interface for `Nemesis`. It extends the interface for hosts."""

    streams: SnapshotStreams

    def crash(self, host: SimulatedHost, down_ns: int, *, loses_power: bool = True) -> None: ...

    def wake(self, host: SimulatedHost, boot: int) -> None: ...


class Nemesis:
    """Injects the faults of one world. The decisions whose numbers are in `suppressed` do nothing."""

    def __init__(self, world: ConsensusNemesisWorld, seed: int, suppressed: frozenset[int]) -> None:
        self._world = world
        self._seed = seed
        self._suppressed = suppressed
        self.decision_count = 0
        self._deposed: SimulatedHost | None = None
        """A former leader that was left with a minority. The next leader will be connected only to it."""

    def run_next_decision(self) -> None:
        """Carry out the next decision, and schedule another one."""
        world = self._world
        if world.is_calm:
            return
        number = self.decision_count
        self.decision_count += 1
        # Each decision has its own random numbers, so leaving one out changes no other.
        random = Random(self._seed * DECISION_SEED_MULTIPLIER + number)
        world.schedule(int(world.plan.fault_interval_ns * (0.5 + random.random())), self.run_next_decision)
        mends = random.random() < HEAL_PROBABILITY
        if number in self._suppressed:
            return
        if mends:
            world.network.heal()
            world.loses_answers = False
        if world.plan.faults:
            self._inject_fault(random.choice(world.plan.faults), random)

    def _inject_fault(self, name: str, random: Random) -> None:
        target = self._choose_target(name, random)
        if target.is_up and (self._world.now_ns >= target.paused_until_ns or name.startswith("crash")):
            act: Callable[[SimulatedHost, Random], None] = getattr(self, f"_{name}")
            self._world.trace_event("fault", "nemesis", target.node, name)
            self._world.count(f"fault_{name}")
            act(target, random)

    def _choose_target(self, name: str, random: Random) -> SimulatedHost:
        hosts = list(self._world.hosts.values())
        anyone = random.choice(hosts)
        leaders = [host for host in hosts if host.is_leader]
        share = 0.9 if name.startswith(("transfer", "change", "old_answers")) else TARGET_LEADER_PROBABILITY
        return random.choice(leaders) if random.random() < share and leaders else anyone

    # Network ----------------------------------------------------------------------------------------

    def _isolate_leader(self, host: SimulatedHost, random: Random) -> None:
        """Cut a node off from its peers. Its clients still reach it."""
        self._world.network.isolate(host.node, self._world.hosts)

    def _partition(self, host: SimulatedHost, random: Random) -> None:
        """Partition the nodes into two random sides."""
        self._split({node for node in self._world.hosts if random.random() < 0.5})

    def _minority(self, host: SimulatedHost, random: Random) -> None:
        """Leave a leader with one peer, then connect it only to the next leader (Raft dissertation, figure 3.7)."""
        others = [one for one in self._world.hosts.values() if one is not host]
        if others:
            self._split({host.node, random.choice(others).node})
            self._deposed = host
            if random.random() < 0.5:
                wait_ns = int(self._world.plan.election_timeout_ns * (1 + 2 * random.random()))
                self._world.schedule(wait_ns, self._pair_with_next_leader, host, random)

    def _pair_with_next_leader(self, host: SimulatedHost, random: Random) -> None:
        leaders = [one for one in self._world.hosts.values() if one.is_leader and one is not host]
        if leaders and not self._world.is_calm:
            self._split({host.node, random.choice(leaders).node})

    def on_leader_elected(self, host: SimulatedHost) -> None:
        """Connect a new leader only to the previous leader, before it has sent any message in its term.

        Entries that the new leader overwrites there may still be committed later, through the peer that the previous
        leader was left with.
        """
        deposed, self._deposed = self._deposed, None
        if deposed is not None and deposed is not host and not self._world.is_calm:
            self._split({host.node, deposed.node})

    def _split(self, side: set[NodeId]) -> None:
        """Partition the network into `side` and the remaining nodes."""
        nodes = list(self._world.hosts)
        self._world.network.heal()
        self._world.network.cut((one, other) for one in nodes for other in nodes if (one in side) != (other in side))

    def _one_way(self, host: SimulatedHost, random: Random) -> None:
        """Cut the link to a random peer in one direction."""
        peer = random.choice(list(self._world.hosts))
        self._world.network.cut([random.choice(((host.node, peer), (peer, host.node)))])

    def _bounce_others(self, host: SimulatedHost, random: Random) -> None:
        """Cut one node off from the leader so it may campaign, then restart the others or make their clocks jump.

        The leader is not restarted. This tests the lease invariants L3 and L4.
        """
        others = [one for one in self._world.hosts.values() if one is not host]
        if not others:
            return
        deaf = random.choice(others)
        self._world.network.isolate(host.node, [deaf.node])
        wait_ns = random.randrange(1, 3 * self._world.plan.election_timeout_ns)
        self._world.schedule(wait_ns, self._restart_or_jump_others, host, deaf, random)

    def _restart_or_jump_others(self, leader: SimulatedHost, deaf: SimulatedHost, random: Random) -> None:
        world = self._world
        if world.is_calm:
            return
        world.network.isolate(leader.node, world.hosts)
        is_leap = random.random() < 0.5
        for one in world.hosts.values():
            if not one.is_up or one is leader or one is deaf:
                continue
            if is_leap and world.now_ns >= one.paused_until_ns:
                self._jump_clock(one, random)
            else:
                world.crash(one, random.randrange(5, 40) * MS)

    def _unreachable(self, host: SimulatedHost, random: Random) -> None:
        """Report a random peer as unreachable, without cutting the link."""
        host.core.on_unreachable(random.choice(list(self._world.hosts)), host.clock())
        host.process_core_output()

    def _old_messages(self, host: SimulatedHost, random: Random) -> None:
        """Redeliver some old messages."""
        self._world.network.replay_old_messages(random, random.randrange(1, 20))

    def _old_answers(self, host: SimulatedHost, random: Random) -> None:
        """Redeliver to a leader some responses that it received as leader of an earlier term."""
        self._world.network.replay_old_responses(random, random.randrange(1, 20), host.node, host.core.term)

    def _lose_answers(self, host: SimulatedHost, random: Random) -> None:
        """Start dropping some responses to clients, until the network heals."""
        self._world.loses_answers = True

    # Processes --------------------------------------------------------------------------------------

    def _crash(self, host: SimulatedHost, random: Random) -> None:
        """Crash a node, and restart it after a random delay."""
        self._world.crash(host, random.randrange(20, 1000) * MS)

    def _crash_on_write(self, host: SimulatedHost, random: Random) -> None:
        """Crash right after the next vote or entries are written to the file."""
        host.crash_on_write = True

    def _crash_twice(self, host: SimulatedHost, random: Random) -> None:
        """Crash, and crash again while the node is still starting."""
        self._world.crash(host, random.randrange(5, 60) * MS)
        self._world.schedule(random.randrange(60, 300) * MS, self._crash_again, host)

    def _crash_again(self, host: SimulatedHost) -> None:
        if host.is_up and not self._world.is_calm:
            self._world.crash(host, 50 * MS)

    def _crash_all(self, host: SimulatedHost, random: Random) -> None:
        """Crash every running node at the same time."""
        for one in self._world.hosts.values():
            if one.is_up:
                self._world.crash(one, random.randrange(20, 600) * MS)

    def _pause(self, host: SimulatedHost, random: Random) -> None:
        """Pause a node for a random time, as a long garbage collection or SIGSTOP would."""
        host.paused_until_ns = self._world.now_ns + random.randrange(20, 1200) * MS

    def _slow_apply(self, host: SimulatedHost, random: Random) -> None:
        """Make a node apply committed entries slowly for a random time."""
        host.slow_apply_until_ns = self._world.now_ns + random.randrange(50, 1500) * MS

    def _transfer(self, host: SimulatedHost, random: Random) -> None:
        """Request a leadership transfer, to a random node or to one of the leader's choice."""
        target = random.choice([None, None, *self._world.hosts])
        if host.core.role is Role.LEADER:
            self._world.count("transfers")
        host.core.transfer_leadership(target, host.clock())
        host.process_core_output()

    def _transfer_and_cut(self, host: SimulatedHost, random: Random) -> None:
        """Isolate the leader or partition the group, just after a transfer has told its target to campaign."""
        self._transfer(host, random)
        cut = random.choice((self._isolate_leader, self._partition))
        self._world.schedule(random.randrange(2 * self._world.plan.delay_ns), self._cut_unless_calm, cut, host, random)

    def _cut_unless_calm(
        self, cut: Callable[[SimulatedHost, Random], None], host: SimulatedHost, random: Random
    ) -> None:
        if not self._world.is_calm:
            cut(host, random)

    # Disks ------------------------------------------------------------------------------------------

    def _stall_disk(self, host: SimulatedHost, random: Random) -> None:
        """Make a node's disk slow for a random time."""
        host.slow_disk_until_ns = self._world.now_ns + random.randrange(50, 1500) * MS

    def _fill_disk(self, host: SimulatedHost, random: Random) -> None:
        """Fill a node's disk, or free it if this fault has already filled it."""
        host.disk_model.set_full(not host.disk_model.has_full_disk_fault)

    def _fail_disk(self, host: SimulatedHost, random: Random) -> None:
        """Make the next write fail, which stops the node. The bytes may or may not be on disk (invariant P9).

        The machine often loses power soon after the node restarts. That reveals whether recovery wrongly treated any of
        those bytes as durable.
        """
        host.disk_model.files.fail_writes()
        if random.random() < POWER_LOSS_PROBABILITY:
            self._world.schedule(random.randrange(50, 600) * MS, self._crash_again, host)

    def _busy_engine(self, host: SimulatedHost, random: Random) -> None:
        """Make the storage engine reject its next few writes as busy."""
        host.disk_model.engine.busy_writes = random.randrange(1, 6)

    def _flush(self, host: SimulatedHost, random: Random) -> None:
        """Make all nodes flush, and compact the entries that all members are known to have."""
        for one in self._world.hosts.values():
            if one.is_reachable:
                one.flush()

    def _flush_alone(self, host: SimulatedHost, random: Random) -> None:
        """Compact log entries that other nodes may still lack."""
        host.flush(is_alone=True)

    def _old_snapshot(self, host: SimulatedHost, random: Random) -> None:
        """Redeliver an old snapshot to a node."""
        self._world.streams.replay_old_snapshot(host, random)

    # Membership -------------------------------------------------------------------------------------

    def _change(self, host: SimulatedHost, random: Random) -> None:
        """Request a random membership: some current voters, some caught-up learners as voters, and any learners."""
        core, nodes = host.core, list(self._world.hosts)
        voters = [node for node in core.configuration.voters if random.random() < 0.8]
        fit = [node for node in nodes if core.catch_up_status(node) is CatchUpStatus.CAUGHT_UP]
        voters += [node for node in fit if node not in voters and random.random() < 0.7]
        learners = [node for node in nodes if node not in voters and random.random() < 0.5]
        result = core.change_membership(MembershipChange(tuple(voters), tuple(learners)), host.clock())
        self._world.count(f"refused_{result.reason.value}" if isinstance(result, Rejection) else "changes")
        host.process_core_output()

    def _change_twice(self, host: SimulatedHost, random: Random) -> None:
        """Request two membership changes in quick succession."""
        self._change(host, random)
        self._world.schedule(
            random.randrange(4 * self._world.plan.delay_ns), self._change_membership_again, host, random
        )

    def _change_membership_again(self, host: SimulatedHost, random: Random) -> None:
        if host.is_reachable and not self._world.is_calm:
            self._change(host, random)

    def _change_and_cut(self, host: SimulatedHost, random: Random) -> None:
        """Isolate the leader or partition the group, just after a configuration entry has been sent."""
        self._change(host, random)
        cut = random.choice((self._isolate_leader, self._partition))
        self._world.schedule(random.randrange(4 * self._world.plan.delay_ns), self._cut_unless_calm, cut, host, random)

    # Clocks -----------------------------------------------------------------------------------------

    def _jump_clock(self, host: SimulatedHost, random: Random) -> None:
        """Make the clock jump, and have the host's watchdog notice it (invariant L4)."""
        host.clock_model.jump(random.randrange(-1000, 2000) * MS)
        self._world.count("suspicions")
        host.report_clock_jump()

    def _freeze_clock(self, host: SimulatedHost, random: Random) -> None:
        """Suspend the machine and its clock. On resume, the watchdog notices before anything else (invariant L4)."""
        asleep_ns = random.randrange(20, 1200) * MS
        host.paused_until_ns = self._world.now_ns + asleep_ns
        host.clock_model.freeze()
        self._world.schedule(asleep_ns, self._world.wake, host, host.boot)
