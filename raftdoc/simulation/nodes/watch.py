"""Checks the invariants of every node after every cycle, and records what was applied."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Protocol

import msgpack

from raftdoc.ids import CATALOG_GROUP, GroupId, Incarnation, Index, NodeId, Term
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.raft.invariants import require
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.routing.fingerprints import NO_FINGERPRINT
from raftdoc.simulation.history import RaftPosition
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.ledger import GROUP
from raftdoc.simulation.nodes.placement_monitor import PlacementMonitor
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.commands.authors import UNATTRIBUTED
from raftdoc.statemachine.commands.ops import Command, command_from_array, decode
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import find_differing_names, recompute_digest
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.shards.bindings import UNBOUND
from raftdoc.statemachine.shards.redistribution import UNSEARCHED
from raftdoc.statemachine.shards.service import MOVED, is_key_registration
from raftdoc.statemachine.transactions.prepare import ABORTED
from raftdoc.storage.keyspace import GroupKeys

NON_FINAL_CODES = frozenset(
    (UNATTRIBUTED, "key_expired", "key_ahead", "key_reused", MOVED, LOCKED, ABORTED, UNSEARCHED, UNBOUND)
)


class MonitoredWorld(ActorWorld, Protocol):
    """The world's interface for `InvariantMonitor`. It extends the interface for actors."""

    counts: Counter[str]

    def on_crash_point(self, process: SimulatedProcess, point: str) -> None: ...


class InvariantMonitor:
    """The invariant checks of one world."""

    def __init__(self, world: MonitoredWorld) -> None:
        self._world = world
        self.hash = 0
        self.applied_count = 0
        """The number of entries, each counted when the first node applies it."""
        self.decided: dict[str, RaftPosition] = {}
        self.effects: dict[str, list[RaftPosition]] = {}
        """The log positions where each idempotency key's write took effect."""
        self.node_keys: set[str] = set()
        """The idempotency keys that nodes have generated for requests without one."""
        self._leaders: dict[tuple[GroupId, Term], NodeId] = {}
        self._entries: dict[tuple[GroupId, Index], tuple[Term, bytes]] = {}
        self._pieces: dict[GroupId, list[bytes]] = {}
        self._digests: dict[tuple[GroupId, Index], dict[str, str]] = {}
        self._applied: dict[GroupId, Index] = {}
        """The highest index that any node has applied."""
        self._incarnations: dict[tuple[NodeId, GroupId], Incarnation] = {}
        self._placements = PlacementMonitor(world.machines, world.counts) if world.plan.localities else None

    # Called by processes ----------------------------------------------------------------------------

    def on_cycle_end(self, process: SimulatedProcess) -> None:
        """Check a node after its cycle, and add its new state to the hash of the run."""
        now_ns, number = self._world.loop.now_ns, process.machine.number
        folded: list[int] = [self.hash, now_ns, number]
        require(not process.snapshots.metrics.differing.value, "I5: a snapshot lacks a part of its state", process.id)
        for group, replica in process.node.replicas.items():
            core, machine = replica.core, replica.machine
            folded += group, core.term, core.last_index, core.commit_index, machine.applied_index
            # Until the log record of an install is durable, the old state is still in effect.
            floor = 0 if process.is_installing(group) else core.log.compacted_index
            indexes = floor, machine.applied_index, core.commit_index, core.last_index
            require(indexes == tuple(sorted(indexes)), "I9: indexes out of order", process.id, group, indexes)
            self._detect_snapshot_install(process, replica)
            self._check_staleness(process, replica)
            if replica.is_parked:
                self._check_quiescent(process, replica)
            if replica.is_leader:
                self._check_leader(process, replica)
        # Hash only integers, whose hashes are the same in every process regardless of PYTHONHASHSEED.
        self.hash = hash(tuple(folded))

    def on_applied(
        self,
        process: SimulatedProcess,
        group: GroupId,
        machine: StateMachine,
        entries: Sequence[Entry],
        outcomes: list[list[Outcome]],
    ) -> None:
        """Check that the entries that a state machine has applied are the same on every node."""
        for entry, results in zip(entries, outcomes, strict=True):
            known = self._entries.setdefault((group, entry.index), (entry.term, entry.payload))
            require(known == (entry.term, entry.payload), "I6: what was applied has changed", group, entry.index)
            if entry.index > self._applied.get(group, 0):
                self._applied[group] = entry.index
                self.applied_count += 1
                if group == GROUP and self._world.plan.reader_count:
                    self._world.ledger.apply(entry)
                if group not in (CATALOG_GROUP, GROUP) and self._world.plan.shard_reader_count:
                    self._world.ledger_of(group).apply(entry)
                if results and group != CATALOG_GROUP:
                    self._record_effects(process.id, group, entry, results)
        self._check_digest(process, group, machine)
        if self._placements is not None and isinstance(machine, CatalogMachine):
            self._placements.observe_catalog(machine)

    # Called by the world ----------------------------------------------------------------------------

    def groups(self) -> list[GroupId]:
        """Return the groups that any node hosts."""
        return list(dict.fromkeys(group for one in self._world.processes.values() for group in one.node.replicas))

    def index_states(self) -> list[str]:
        """Return the states of all indexes, one replica after another."""
        found: list[str] = []
        for process in self._world.processes.values():
            for replica in process.node.replicas.values():
                machine = replica.machine
                if isinstance(machine, DatabaseMachine):
                    names = [collection.name for collection in machine.collections()]
                    found += [index.state for name in names for index in machine.indexes(name)]
        return found

    def check_stored_digests(self) -> None:
        """Check that the stored data of every database replica matches its digest.

        Raises:
            InvariantBroken: a replica's data does not match.
        """
        for process in self._world.processes.values():
            for group, replica in process.node.replicas.items():
                if group != CATALOG_GROUP:
                    keys = GroupKeys(group, replica.incarnation)
                    found = find_differing_names(
                        recompute_digest(process.machine.disk.engine, keys), replica.machine.digest()
                    )
                    require(not found, "I5: what is stored differs from its digest", process.id, group, *found)

    def is_settled(self) -> bool:
        """Return whether all nodes have all entries, no replica is moving, and no node has pending work."""
        world = self._world
        living = [machine for machine in world.machines.values() if not machine.is_removed]
        if any(
            machine.id not in world.processes or world.processes[machine.id].describe_pending_work()
            for machine in living
        ):
            return False
        return self._is_catalog_settled() and all(self._has_converged(group) for group in self.groups())

    def are_transactions_finished(self) -> bool:
        """Return whether no replica is waiting for the decision on a transaction."""
        machines = [
            each.machine for process in self._world.processes.values() for each in process.node.replicas.values()
        ]
        return not any(
            isinstance(machine, DatabaseMachine) and machine.transactions.list_prepared() for machine in machines
        )

    def describe_states(self) -> list[object]:
        """Return every node's view of every group, for debugging."""
        found: list[object] = []
        for process in self._world.processes.values():
            for group, replica in process.node.replicas.items():
                core = replica.core
                indexes = replica.machine.applied_index, core.commit_index, core.last_index
                state = process.id, int(group), core.role.value, core.term, *indexes, core.configuration
                found.append(state)
            found += process.describe_pending_work()
        return found

    # Internals --------------------------------------------------------------------------------------

    def _detect_snapshot_install(self, process: SimulatedProcess, replica: Replica) -> None:
        key = process.id, replica.group
        before = self._incarnations.get(key)
        if before != replica.incarnation:
            self._incarnations[key] = replica.incarnation
            if before is not None:
                self._world.increment_counter("installed")
                self._world.on_crash_point(process, "install")
                self._check_digest(process, replica.group, replica.machine)

    def _check_staleness(self, process: SimulatedProcess, replica: Replica) -> None:
        """Check the staleness that a read would report now. Clients would rarely hit the moment when it is wrong."""
        staleness_ms = process.node.staleness.staleness_ms(replica, process.machine.clock.peek_ns())
        if staleness_ms is not None:
            applied_index = replica.machine.applied_index
            self._world.acknowledged.check_staleness(
                replica.group, applied_index, self._world.loop.now_ns, staleness_ms
            )

    def _check_quiescent(self, process: SimulatedProcess, replica: Replica) -> None:
        self._world.counts["quiescent_cycles"] += 1
        is_idle = replica.core.can_skip_ticks and not replica.has_waiters and not replica.to_apply
        require(is_idle, "a replica with work gets no ticks", process.id, replica.group)
        # Check this directly: requests would wake the follower, and hide that it has not noticed its leader's death.
        leader = replica.core.leader
        if replica.core.is_quiescent and leader != process.id:
            is_live = leader in process.node.quiescent.liveness.live
            require(is_live, "I16: quiescent without its leader", process.id, replica.group)

    def _check_leader(self, process: SimulatedProcess, replica: Replica) -> None:
        group, core = replica.group, replica.core
        leader = self._leaders.get((group, core.term))
        if leader is None:
            self._leaders[group, core.term] = process.id
            self._world.increment_counter("elections")
            self._world.trace_event("leads", process.id, "", f"group {group} in term {core.term}")
        else:
            require(leader == process.id, "I1: two leaders in one term", group, core.term, leader, process.id)
        if self._placements is not None:
            self._placements.observe_leader(replica)
        if core.is_lease_valid(process.machine.clock.peek_ns()):
            self._world.counts["leases"] += 1
            for other in self._world.processes.values():
                rival = other.node.replicas.get(group)
                if other is not process and rival is not None and rival.is_leader:
                    is_valid = rival.core.is_lease_valid(other.machine.clock.peek_ns())
                    require(not is_valid, "I10: two leases at a time", group, process.id, other.id)

    def _check_digest(self, process: SimulatedProcess, group: GroupId, machine: StateMachine) -> None:
        last, digest = machine.applied_index, machine.digest()
        known = self._digests.setdefault((group, last), digest)
        require(known == digest, "I5: states differ", process.id, group, last, known, digest)

    def _record_effects(self, node: NodeId, group: GroupId, entry: Entry, results: list[Outcome]) -> None:
        assert entry.kind == EntryKind.COMMANDS
        commands = self._decode_commands(group, entry)
        for ordinal, (command, outcome) in enumerate(zip(commands, results, strict=True)):
            if (
                command.request is None
                or outcome.replayed
                or outcome.code in NON_FINAL_CODES
                or is_key_registration(outcome.data)
            ):
                continue
            position = RaftPosition(group, entry.index, entry.term, node, ordinal)
            key, fingerprint, *_ = command.request
            if fingerprint == NO_FINGERPRINT:
                self.node_keys.add(key)
            self.decided.setdefault(key, position)
            if outcome.code == OK:
                self.effects.setdefault(key, []).append(position)

    def _decode_commands(self, group: GroupId, entry: Entry) -> list[Command]:
        """Return the commands of a group's next entry. For an ASSEMBLE, return the reassembled command."""
        commands = [command_from_array(array) for array in msgpack.unpackb(entry.payload)]
        first = commands[0]
        if first.op == Op.PIECE:
            self._pieces.setdefault(group, [])[first.number :] = [first.content]
        elif first.op == Op.ASSEMBLE:
            self._world.increment_counter("assembled")
            return [decode(b"".join(self._pieces.pop(group)))]
        return commands

    def _is_catalog_settled(self) -> bool:
        """Return whether no node is joining or leaving, and no group is moving."""
        world = self._world
        for process in world.processes.values():
            if not process.is_serving:
                return False
            catalog = process.directory.catalog
            states = {node: record.state for node, record in catalog.nodes.items()}
            if any(state not in ("member", "removed", "draining") for state in states.values()):
                return False
            if states.get(process.id) == "removed":
                return False
            if any(record.state != "open" for record in catalog.databases.values()):
                return False
            if any(record.wanted for record in catalog.groups.values()):
                return False
        return True

    def _has_converged(self, group: GroupId) -> bool:
        """Return whether all replicas of a group are equal, and match a committed, non-joint configuration."""
        hosts = {
            one.id: one.node.replicas[group] for one in self._world.processes.values() if group in one.node.replicas
        }
        leaders = [replica for replica in hosts.values() if replica.is_leader]
        if len(leaders) != 1:
            return False
        core = leaders[0].core
        if core.configuration.is_joint() or not core.is_configuration_committed:
            return False
        inside = [hosts[node] for node in core.configuration.members() if node in hosts]
        if len(inside) != len(hosts) or len(inside) != len(list(core.configuration.members())):
            return False
        first = inside[0].machine
        return all(
            replica.core.commit_index == core.last_index == replica.machine.applied_index
            and replica.machine.digest() == first.digest()
            for replica in inside
        )
