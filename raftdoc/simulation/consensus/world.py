"""One simulated cluster: an event heap of (time, sequence, event), and the components that run on it.

A run starts with a fault phase, in which every invariant is checked after every step (safety). A calm phase follows, in
which a leader must be elected, writes must succeed, and all replicas must converge (liveness).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappop, heappush
from random import Random
from typing import Any, Final

import msgpack

from raftdoc.ids import Index, NodeId
from raftdoc.raft import Configuration, PersistTask, Ready, Role
from raftdoc.raft.invariants import InvariantChecker, require
from raftdoc.raft.messages import Entry, EntryKind, Message
from raftdoc.simulation.consensus.clients import Client
from raftdoc.simulation.consensus.clock import SimulatedClock
from raftdoc.simulation.consensus.disk import GROUP, Disk
from raftdoc.simulation.consensus.drawing import TraceEvent
from raftdoc.simulation.consensus.host import SimulatedHost
from raftdoc.simulation.consensus.nemesis import Nemesis
from raftdoc.simulation.consensus.network import Network
from raftdoc.simulation.consensus.plan import MS, ConsensusRunPlan, plan_for_seed
from raftdoc.simulation.consensus.streams import SnapshotStreams
from raftdoc.simulation.history import HistoryRecorder, RaftPosition
from raftdoc.statemachine.commands.ops import command_from_array
from raftdoc.statemachine.outcome import OK, Outcome

ELECTION_DEADLINE_TIMEOUTS: Final = 10
"""After the faults stop, a leader must be elected within this many election timeouts (invariant I16)."""
FINAL_READ_ROUNDS_MAX: Final = 20
"""The maximum number of rounds of final reads, which allows for clients that give up after one attempt."""
CONVERGENCE_DEADLINE_TIMEOUTS: Final = 40
"""The time limit for the replicas to converge, in election timeouts. It is generous because the simulation uses small
windows and long delays.
"""
LEADER_LOSS_GRACE_NS: Final = 200 * MS
"""The time beyond an election timeout that a quiescent follower may take to notice that its leader is lost."""
STEPS_MAX: Final = 400_000
ROLE_NUMBERS: Final = {role: number for number, role in enumerate(Role)}


class ConsensusWorld:
    """A simulated cluster. All randomness comes from `seed`. Nothing reads a real clock or iterates a string set."""

    def __init__(
        self, seed: int, *, suppressed: frozenset[int] = frozenset(), plan: ConsensusRunPlan | None = None
    ) -> None:
        random = Random(seed)
        self.plan = plan = plan or plan_for_seed(seed, random)
        self.now_ns = 0
        self.steps = 0
        self.counts: Counter[str] = Counter()
        self.hash = seed
        self.trace: list[TraceEvent] | None = None
        self.is_calm = False
        self.loses_answers = False
        self.recorder = HistoryRecorder()
        self.decided: dict[str, RaftPosition] = {}
        self.effects: dict[str, list[RaftPosition]] = {}
        """The log positions where each idempotency key's write took effect."""
        self._digests: dict[int, dict[str, str]] = {}
        self._applied_index = 0
        """The highest index that any node has applied."""
        self._orphaned_ns: Counter[NodeId] = Counter()
        """How long each node has had a quiescent replica whose leader is lost."""
        self._sequence = 0
        self._events: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._random = Random(random.getrandbits(62))
        self.network = Network(plan, Random(random.getrandbits(62)), self.schedule, self._deliver)
        names = [NodeId(f"n{number}") for number in range(1, plan.voter_count + plan.spare_count + 1)]
        configuration = Configuration(tuple(names[: plan.voter_count]))
        self.hosts = {name: self._create_host(number, name, configuration, random) for number, name in enumerate(names)}
        self.invariants = InvariantChecker(self.hosts)
        self.clients = [
            Client(self, number, Random(random.getrandbits(62)), self.recorder) for number in range(plan.client_count)
        ]
        self.streams = SnapshotStreams(self, Random(random.getrandbits(62)))
        self.nemesis = Nemesis(self, seed, suppressed)

    def _create_host(self, number: int, name: NodeId, configuration: Configuration, random: Random) -> SimulatedHost:
        rate = 1 + random.choice((0.0, 0.5, 1.0)) * self.plan.clock_rate_error
        clock = SimulatedClock(lambda: self.now_ns, offset_ns=random.randrange(1, 10_000) * MS, rate=rate)
        mine = configuration if name in configuration.voters else Configuration(())
        return SimulatedHost(self, number, name, Disk(self.plan.segment_bytes, mine), clock)

    # Running ----------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run to the end.

        Raises:
            InvariantBroken: an invariant was violated. Exceptions from the code under test also propagate.
        """
        for host in self.hosts.values():
            self._start(host)
        for client in self.clients:
            self.schedule(self.random_duration_ns(self.plan.think_ns), client.start_next_operation)
        self.schedule(self.plan.fault_interval_ns, self.nemesis.run_next_decision)
        self._run_until(self.plan.duration_ns, lambda: False)
        down = self._heal()
        self._check_recovery(down)

    def _run_until(self, deadline_ns: int, is_done: Callable[[], bool]) -> None:
        events = self._events
        while events and events[0][0] <= deadline_ns:
            self.now_ns, _, act, arguments = heappop(events)
            self.steps += 1
            act(*arguments)
            if is_done():
                return
        require(self.steps < STEPS_MAX, "I15: events without end", self.steps)

    def _check_recovery(self, down: list[SimulatedHost]) -> None:
        """Check liveness (I16) while the nodes in `down` are still stopped, then start them and check convergence."""
        timeout_ns = self.plan.election_timeout_ns
        goal = self._applied_index + 1
        self._run_until(self.now_ns + ELECTION_DEADLINE_TIMEOUTS * timeout_ns, self._has_leader)
        require(self._has_leader(), "I16: no leader after the faults stopped", *self._describe_hosts())
        deadline_ns = self.now_ns + CONVERGENCE_DEADLINE_TIMEOUTS * timeout_ns
        self._run_until(deadline_ns, lambda: self._applied_index >= goal)
        require(
            self._applied_index >= goal, "I16: nothing is written after the faults stopped", *self._describe_hosts()
        )
        for host in down:
            self._start(host)
        for client in self.clients:
            client.is_stopped = True
        self._run_until(self.now_ns + CONVERGENCE_DEADLINE_TIMEOUTS * timeout_ns, self._has_converged)
        require(self._has_converged(), "I16: not the same everywhere", *self._describe_hosts())
        self._read_final_values()

    def _read_final_values(self) -> None:
        """Let clients read the final value of every key."""
        keys = [f"k{number}" for number in range(self.plan.key_count)]
        clients = self.clients[: self.plan.key_count]
        while keys:
            wanted = self.counts["ok_get"] + min(len(clients), len(keys))
            for _ in range(FINAL_READ_ROUNDS_MAX):
                self._run_read_round(clients, keys)
                if self.counts["ok_get"] >= wanted:
                    break
            require(
                self.counts["ok_get"] >= wanted, "I16: reads fail after the faults stopped", *self._describe_hosts()
            )
            keys = keys[len(clients) :]

    def _run_read_round(self, clients: list[Client], keys: list[str]) -> None:
        """Make each client read one key, with its usual number of attempts."""
        for client, key in zip(clients, keys, strict=False):
            client.read(key, "linearizable")
        self._run_until(self.now_ns + self.plan.election_timeout_ns * 10, self._has_converged)
        require(self._has_converged(), "I16: reads are not answered", *self._describe_hosts())

    def _has_leader(self) -> bool:
        return any(host.is_leader for host in self.hosts.values())

    def _has_converged(self) -> bool:
        """Return whether all clients are idle, and all members have applied every entry and have equal digests."""
        highest = self.invariants.highest_committed
        if any(not client.is_idle for client in self.clients) or self._applied_index < highest:
            return False
        inside = self._members()
        if not inside or not all(host.is_up and host.core.commit_index == highest for host in inside):
            return False
        digests = [host.machine.digest() for host in inside if host.machine.applied_index == highest]
        return len(digests) == len(inside) and all(digest == digests[0] for digest in digests)

    def _members(self) -> list[SimulatedHost]:
        """Return the members of the group, or nothing while its configuration is changing."""
        leaders = [host for host in self.hosts.values() if host.is_leader]
        if len(leaders) != 1:
            return []
        configuration = leaders[0].core.configuration
        if configuration.is_joint() or not configuration.is_voter(leaders[0].node):
            return []
        inside = [host for node, host in self.hosts.items() if node in configuration.members()]
        return inside if all(host.core.configuration == configuration for host in inside) else []

    def _describe_hosts(self) -> list[tuple[object, ...]]:
        return [
            (host.node, host.core.role.value, host.core.term, host.core.commit_index, host.core.last_index)
            for host in self.hosts.values()
        ]

    # Called by hosts, clients and the nemesis -------------------------------------------------------

    def schedule(self, delay_ns: int, act: Callable[..., None], *arguments: Any) -> None:
        """Schedule an event after a delay."""
        self._sequence += 1
        heappush(self._events, (self.now_ns + delay_ns, self._sequence, act, arguments))

    def random_duration_ns(self, mean_ns: int) -> int:
        """Return a random duration around a mean."""
        return int(mean_ns * (0.5 + self._random.random())) if mean_ns else 0

    def count(self, name: str) -> None:
        self.counts[name] += 1

    def trace_event(self, kind: str, sender: str, peer: str, text: str) -> None:
        """Add an event to the trace, if tracing is enabled."""
        if self.trace is not None:
            self.trace.append((self.now_ns, kind, sender, peer, text))

    def send(self, host: SimulatedHost, peer: NodeId, message: Message) -> None:
        self.invariants.on_message_sent(host.node, peer, message)
        is_sent = self.network.send(host.node, peer, message)
        if self.trace is not None:
            self.trace_event("send" if is_sent else "lose", host.node, peer, repr(message))

    def send_liveness(self, host: SimulatedHost) -> None:
        for peer, other in self.hosts.items():
            if other is not host:
                self.network.send_node_message(
                    host.node, peer, partial(other.on_liveness_message, host.node, host.boot_id)
                )

    def check_quiescence(self, host: SimulatedHost) -> None:
        """Check that a follower does not stay quiescent without its leader (I16). Requests would hide such a bug."""
        leader = host.core.leader if host.core.is_quiescent and not host.is_leader else None
        self.counts["quiescent_ticks"] += leader is not None
        is_lost = leader is not None and (not self.hosts[leader].is_reachable or self.network.is_cut(leader, host.node))
        self._orphaned_ns[host.node] = self._orphaned_ns[host.node] + self.plan.tick_ns if is_lost else 0
        allowed_ns = self.plan.election_timeout_ns + self.plan.delay_tail_ns + LEADER_LOSS_GRACE_NS
        require(self._orphaned_ns[host.node] < allowed_ns, "I16: quiescent without its leader", host.node, leader)

    def on_persist_task(self, host: SimulatedHost, task: PersistTask) -> None:
        self.invariants.on_persist_task(host.node, task)
        if self.trace is not None:
            self.trace_event("persist", host.node, "", repr(task))

    def on_step(self, host: SimulatedHost) -> None:
        """Check a node after a call into its core, and add its new state to the hash of the run."""
        self.invariants.on_step(host.node)
        core = host.core
        state = self.now_ns, host.number, core.term, core.last_index, core.commit_index, ROLE_NUMBERS[core.role]
        # Hash only integers, whose hashes are the same in every process regardless of PYTHONHASHSEED.
        self.hash = hash((self.hash, *state))

    def on_ready(self, host: SimulatedHost, ready: Ready) -> None:
        if ready.truncated_from is not None:
            self.counts["truncations"] += 1
        if ready.membership is not None:
            self.counts["configurations"] += 1
            self.counts["joint"] += ready.membership.configuration.is_joint()
            self.trace_event("members", host.node, "", repr(ready.membership.configuration))
        for peer in ready.snapshots:
            self.streams.begin(host, peer)
        if ready.failed_reads:
            self.counts["failed_reads"] += len(ready.failed_reads)
        if ready.role is not None:
            if ready.role.role is Role.LEADER:
                self.counts["elections"] += 1
                self.nemesis.on_leader_elected(host)
            self.trace_event("role", host.node, "", f"{ready.role.role.value} in term {ready.role.term}")

    def on_applied(self, host: SimulatedHost, entries: Sequence[Entry], outcomes: list[list[Outcome]]) -> None:
        """Check that applied entries are the same on every node, and record where each write took effect."""
        for entry, results in zip(entries, outcomes, strict=True):
            self.invariants.on_entry_applied(host.node, entry)
            if entry.index > self._applied_index:
                self._applied_index = entry.index
                if results:
                    self._record_write_effects(host, entry, results)
        self._check_digest(host)

    def on_snapshot_installed(self, host: SimulatedHost) -> None:
        """Check that a newly installed state equals the state that other nodes had at this index."""
        self.count("installed")
        self._check_digest(host)

    def _check_digest(self, host: SimulatedHost) -> None:
        last, digest = host.machine.applied_index, host.machine.digest()
        known = self._digests.setdefault(last, digest)
        require(known == digest, "I5: replicas differ", host.node, last, known, digest)

    def broadcast_min_match_index(self, host: SimulatedHost, index: Index) -> None:
        for other in self.hosts.values():
            if other is not host:
                self.schedule(self.random_duration_ns(self.plan.delay_ns), self._deliver_min_match_index, other, index)

    def on_write_failed(self, host: SimulatedHost, *, loses_power: bool) -> None:
        """Crash a node during a write, because its disk failed or its machine lost power."""
        self.count("disk_failures")
        self.crash(host, self._random.randrange(20, 500) * MS, loses_power=loses_power)

    def crash(self, host: SimulatedHost, down_ns: int, *, loses_power: bool = True) -> None:
        """Crash a node, and start it again after a while."""
        self.count("crashes")
        self.trace_event("crash", host.node, "", "")
        host.stop(self._random, loses_power=loses_power)
        self.schedule(down_ns, self._restart, host)

    def wake(self, host: SimulatedHost, boot: int) -> None:
        """Wake a suspended machine."""
        if host.boot == boot and host.clock_model.is_frozen:
            host.clock_model.thaw()
            host.paused_until_ns = 0
            self.count("suspicions")
            host.report_clock_jump()

    # Internals --------------------------------------------------------------------------------------

    def _deliver(self, sender: NodeId, peer: NodeId, message: Message) -> None:
        self.hosts[peer].deliver(sender, message)

    def _deliver_min_match_index(self, host: SimulatedHost, index: Index) -> None:
        if host.is_reachable:
            host.replica.matched_everywhere = max(host.replica.matched_everywhere, index)

    def _start(self, host: SimulatedHost) -> None:
        host.start(self._random)
        self.trace_event("start", host.node, "", f"life {host.boot}")
        self.invariants.on_node_restarted(host.node)

    def _restart(self, host: SimulatedHost) -> None:
        if not host.is_up and not host.is_kept_down:
            self._start(host)

    def _record_write_effects(self, host: SimulatedHost, entry: Entry, results: list[Outcome]) -> None:
        assert entry.kind == EntryKind.COMMANDS
        commands = map(command_from_array, msgpack.unpackb(entry.payload))
        for ordinal, (command, outcome) in enumerate(zip(commands, results, strict=True)):
            key = command.request[0]
            if outcome.replayed or outcome.code in {"key_expired", "key_ahead", "key_reused"}:
                continue
            position = RaftPosition(GROUP, entry.index, entry.term, host.node, ordinal)
            self.decided.setdefault(key, position)
            if outcome.code == OK:
                self.effects.setdefault(key, []).append(position)

    def _heal(self) -> list[SimulatedHost]:
        """End all faults. Return the nodes that stay down for a while."""
        self.is_calm = self.network.is_calm = True
        self.loses_answers = False
        self.network.heal()
        hosts = list(self.hosts.values())
        # After a membership change, the nodes left down could form a majority, so leave none down.
        may_be_down = self.plan.is_minority_left_down and not self.counts["changes"]
        down = self._random.sample(hosts[: self.plan.voter_count], (self.plan.voter_count - 1) // 2 * may_be_down)
        for host in hosts:
            self.wake(host, host.boot)
            host.paused_until_ns = host.slow_disk_until_ns = host.slow_apply_until_ns = 0
            host.crash_on_write = False
            host.disk_model.heal()
            if host in down:
                host.is_kept_down = True
                if host.is_up:
                    host.stop(self._random, loses_power=True)
            elif not host.is_up:
                self._start(host)
        return down
