"""A group leader's part in a snapshot: hold back writes, pin the state, and release the writes."""

from __future__ import annotations

import asyncio

from raftdoc.database.snapshots.pins import SnapshotPins
from raftdoc.errors import NotLeader, Unavailable
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.proposals import GroupWriteHold
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import PinnedSnapshotHolder, Request, SnapshotPin
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.transactions.locks import BUSY


class WriteHolds:
    def __init__(self, node: Node, pins: SnapshotPins) -> None:
        self._node = node
        self._pins = pins

    async def hold(self, request: Request, database: str, name: str, hold_ms: int, age_ms: int | None = None) -> None:
        """Hold back the group's new writes. Return once all earlier writes are applied and no locks remain.

        Writes resume after `hold_ms`, regardless of the snapshot's outcome. If `hold_ms` is 0, only check that this
        node could hold them. `age_ms` is how long the snapshot has been waited for. A rejected PREPARE reports it.
        With an age, the check also waits for the transactions that are prepared now, while other writes continue.

        Raises:
            NotLeader: another node leads the group.
            DeadlineExceeded: a transaction still has locks.
            Unavailable: the hold expired first.
        """
        replica = self._require_leader_replica(request.shard)
        if not hold_ms:
            await self._node.read_barrier(replica, request.deadline_ns)
            slow = set() if age_ms is None else set(database_machine(replica).transactions.locked)
            while self._node.is_hosting(replica) and not slow.isdisjoint(database_machine(replica).transactions.locked):
                await self._node.wait_applied(replica, Index(replica.machine.applied_index + 1), request.deadline_ns)
            return
        machine, core = database_machine(replica), replica.core
        hold = replica.proposals.hold = GroupWriteHold(name, core.term, Outcome(BUSY, data=age_ms))
        asyncio.get_running_loop().call_later(hold_ms * NS_PER_MS / NS_PER_S, self._release_hold, replica, hold)
        while machine.applied_index < core.last_index or machine.has_locks:
            await self._node.wait_applied(replica, Index(machine.applied_index + 1), request.deadline_ns)
            self._check_hold_intact(replica, hold)

    async def pin(
        self, request: Request, database: str, name: str, ticket_count: int, keep_ms: int
    ) -> PinnedSnapshotHolder:
        """Pin the group's state for `ticket_count` requests, and release its writes. All groups must have been held.

        Raises:
            NotLeader: another node leads the group, and may have accepted writes.
            Unavailable: the hold has expired.
        """
        replica = self._require_leader_replica(request.shard)
        hold = replica.proposals.hold
        if hold is None or hold.name != name:
            raise _hold_expired_error(replica.group)
        # Safety: if a quorum still follows this node, no other node can have accepted a write.
        await self._node.read_barrier(replica, request.deadline_ns)
        self._check_hold_intact(replica, hold)
        machine = database_machine(replica)
        for ticket in range(ticket_count):
            self._pins.pin_state(SnapshotPin(name, ticket), replica, keep_ms)
        self._release_hold(replica, hold)
        return PinnedSnapshotHolder(replica.group, self._node.node, machine.applied_index)

    async def release_pins(self, request: Request, database: str, name: str, ticket: int | None) -> None:
        """Release the states pinned for one request. If `ticket` is None, abort the whole snapshot and end its hold."""
        if ticket is not None:
            self._pins.release_pin(SnapshotPin(name, ticket))
            return
        self._pins.release_snapshot(name)
        for replica in self._node.replicas.values():
            hold = replica.proposals.hold
            if hold is not None and hold.name == name:
                self._release_hold(replica, hold)

    def _require_leader_replica(self, group: GroupId | None) -> Replica:
        assert group is not None
        replica = self._node.replicas.get(group)
        if replica is None or not replica.is_leader:
            raise NotLeader(group, None if replica is None else replica.core.leader)
        return replica

    def _check_hold_intact(self, replica: Replica, hold: GroupWriteHold) -> None:
        """Check that no write has been accepted since the hold began.

        Raises:
            NotLeader, Unavailable: a write may have been accepted.
        """
        if not self._node.is_hosting(replica) or not replica.is_leader or replica.core.term != hold.term:
            raise NotLeader(replica.group, replica.core.leader)
        if replica.proposals.hold is not hold:
            raise _hold_expired_error(replica.group)

    def _release_hold(self, replica: Replica, hold: GroupWriteHold) -> None:
        if replica.proposals.hold is hold:
            replica.proposals.release_hold(hold)
            if self._node.is_hosting(replica):
                self._node.schedule_replica(replica)


def _hold_expired_error(group: GroupId) -> Unavailable:
    return Unavailable(f"the writes of group {group} could not be held long enough", retry_after_ms=100)
