"""Checks that once the faults stop, every background operation finishes in bounded time under load (I17).

Operations are found in the replicated state and in the engines, not through the tasks that drive them. So an operation
that its driver has dropped is still seen. Each operation has its own deadline, because under a continuing workload
there may never be a moment when none is running.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.node.replica import Replica
from raftdoc.raft.invariants import require
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.placement_monitor import find_placement_errors
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.database_slice import load_dropped_ranges
from raftdoc.storage.keyspace import GroupKeys, group_range, parse_head

SPLIT: Final = "split"
INDEX_BUILD: Final = "index_build"
MOVE: Final = "move"
EXPIRY: Final = "expiry"
DROP: Final = "drop"
TRANSACTION: Final = "transaction"
PLACEMENT: Final = "placement"
LEADER_RETURN: Final = "leader_return"


class BackgroundOperation(NamedTuple):
    kind: str
    subject: str
    """Identifies the operation among those of its kind."""


class LivenessChecker:
    def __init__(self, world: ActorWorld) -> None:
        self._world = world
        self._first_seen_ns: dict[BackgroundOperation, int] = {}
        """The unfinished operations, each with the time of the poll that first found it."""

    def poll(self) -> None:
        """Update the set of unfinished operations. Call this only after the faults have stopped.

        Raises:
            InvariantBroken: an operation is past its deadline.
        """
        now_ns, before = self._world.loop.now_ns, self._first_seen_ns
        self._first_seen_ns = {operation: before.get(operation, now_ns) for operation in self._unfinished_operations()}
        for operation in before:
            if operation not in self._first_seen_ns:
                self._world.increment_counter(f"finished_{operation.kind}")
        since_ns = now_ns - self._world.plan.finish_within_ns
        overdue = [f"{kind} ({subject})" for (kind, subject), ns in self._first_seen_ns.items() if ns < since_ns]
        require(not overdue, "I17: operations do not finish under load:", *overdue)

    def has_operations_older_than(self, time_ns: int) -> bool:
        """Return whether an operation that was found at or before this time is still unfinished."""
        return any(seen_ns <= time_ns for seen_ns in self._first_seen_ns.values())

    def completed_split_count(self) -> int:
        return sum(record.layout for record in self._latest_catalog().databases.values())

    def drained_nodes(self) -> list[NodeId]:
        return [id for id, node in self._latest_catalog().nodes.items() if node.state == "draining"]

    def is_everything_placed(self) -> bool:
        """Return whether all groups follow their policies, and no node has keys of a replica that it has lost."""
        processes = self._world.processes.values()
        return not any(self._misplaced_groups()) and not any(any(_removed_replicas(one)) for one in processes)

    def _misplaced_groups(self) -> Iterator[BackgroundOperation]:
        """Yield the groups whose replicas or leader are not where their policy wants them."""
        catalog, machines = self._latest_catalog(), self._world.machines
        for _, replica in self._most_advanced_replicas():
            owner = catalog.owner_of(replica.group)
            # The groups that a split fills, or has retired, need not follow a change of the policy.
            if replica.group != CATALOG_GROUP and (owner is None or replica.group not in (owner.group, *owner.parts)):
                continue
            for error in find_placement_errors(catalog, replica, machines):
                yield BackgroundOperation(PLACEMENT, f"group {replica.group}: {error}")
            home, leader = "" if owner is None else catalog.policy_of(owner).leader_region, replica.core.leader
            if home and (leader is None or machines[leader].region != home):
                yield BackgroundOperation(LEADER_RETURN, f"group {replica.group} to {home}")

    def _unfinished_operations(self) -> Iterator[BackgroundOperation]:
        if self._world.plan.localities:
            yield from self._misplaced_groups()
        yield from _catalog_operations(self._latest_catalog())
        for process, replica in self._most_advanced_replicas():
            yield from _group_operations(process, replica)
        for process in self._world.processes.values():
            yield from _removed_replicas(process)
        for id in self._world.expiring_ids():
            yield BackgroundOperation(EXPIRY, f"document {id}")

    def _latest_catalog(self) -> CatalogMachine:
        catalogs = [process.directory.catalog for process in self._world.processes.values() if process.is_serving]
        return max(catalogs, key=lambda catalog: catalog.applied_index)

    def _most_advanced_replicas(self) -> list[tuple[SimulatedProcess, Replica]]:
        """Return the most advanced replica of each group. Using the leader would hide operations during an election."""
        hosted = [(one, replica) for one in self._world.processes.values() for replica in one.node.replicas.values()]
        hosted.sort(key=lambda pair: pair[1].machine.applied_index)
        return list({replica.group: (process, replica) for process, replica in hosted}.values())


def _catalog_operations(catalog: CatalogMachine) -> Iterator[BackgroundOperation]:
    for name, database in catalog.databases.items():
        if database.resharding.split is not None:
            yield BackgroundOperation(SPLIT, f"{name} into the groups {database.resharding.split.parts}")
        if database.state == "closing":
            yield BackgroundOperation(DROP, f"database {name} in group {database.group}")
    for group, record in catalog.groups.items():
        if record.wanted:
            yield BackgroundOperation(MOVE, f"group {group}")
    for id, node in catalog.nodes.items():
        if node.state in ("joining", "leaving"):
            yield BackgroundOperation(MOVE, f"{node.state} node {id}")


def _group_operations(process: SimulatedProcess, replica: Replica) -> Iterator[BackgroundOperation]:
    machine, group = replica.machine, replica.group
    if not isinstance(machine, DatabaseMachine):
        return
    for collection in machine.collections():
        for index in machine.indexes(collection.name):
            if index.state == "building":
                yield BackgroundOperation(INDEX_BUILD, f"{collection.name}.{index.name} #{index.id} in group {group}")
    for name in load_dropped_ranges(process.machine.disk.engine, GroupKeys(group, replica.incarnation)):
        yield BackgroundOperation(DROP, f"{name} in group {group}")
    for name in machine.alignment.staging_collections():
        yield BackgroundOperation(DROP, f"staging collection {name} in group {group}")
    for id in (*machine.transactions.list_prepared(), *(id for id, _ in machine.transactions.list_committed())):
        yield BackgroundOperation(TRANSACTION, f"{id.hex()} in group {group}")


def _removed_replicas(process: SimulatedProcess) -> Iterator[BackgroundOperation]:
    """Yield the groups that still have keys in a node's engine although the node no longer hosts them."""
    start, stop = group_range(CATALOG_GROUP)[1], b"\xff"
    while first := next(process.machine.disk.engine.scan(start, stop), None):
        group = parse_head(first[0]).group
        if group not in process.node.replicas:
            yield BackgroundOperation(DROP, f"replica of group {group} on {process.id}")
        start = group_range(group)[1]
