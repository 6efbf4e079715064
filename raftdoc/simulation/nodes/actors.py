"""The interface of the world for its actors: clients, feed readers, operators and the liveness checker."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Protocol

from raftdoc.ids import GroupId, NodeId
from raftdoc.simulation.history import HistoryRecorder, RaftPosition
from raftdoc.simulation.nodes.acknowledged import AcknowledgedWrites
from raftdoc.simulation.nodes.event_loop import VirtualLoop
from raftdoc.simulation.nodes.gateway import (
    ClientGateway,
)
from raftdoc.simulation.nodes.ledger import ChangeLedger
from raftdoc.simulation.nodes.plan import NodeRunPlan
from raftdoc.simulation.nodes.process import SimulatedMachine, SimulatedProcess


class ActorWorld(Protocol):
    """`World` implements this. The actors cannot import it, because it creates them."""

    plan: NodeRunPlan
    loop: VirtualLoop
    gateway: ClientGateway
    machines: dict[NodeId, SimulatedMachine]
    processes: dict[NodeId, SimulatedProcess]
    recorder: HistoryRecorder
    decided: dict[str, RaftPosition]
    """The log position where the command of an idempotency key was first applied."""
    acknowledged: AcknowledgedWrites
    ledger: ChangeLedger
    is_calm: bool

    def addresses(self) -> list[NodeId]:
        """Return the nodes that clients can connect to."""

    def add_machine(self, like: SimulatedMachine | None = None) -> SimulatedMachine:
        """Return a new machine, on which nothing runs yet. It has the region and zone of `like`."""

    def admit(self, machine: SimulatedMachine) -> None:
        """Start a machine that the cluster has accepted as a member."""

    def stop(self, process: SimulatedProcess, down_ns: int | None) -> None:
        """Stop a process cleanly, and restart it after `down_ns`."""

    def expiring_ids(self) -> list[str]:
        """Return the documents that a TTL index has to delete, and that no client has found missing yet."""

    def shard_groups(self) -> tuple[GroupId, ...]: ...

    def ledger_of(self, group: GroupId) -> ChangeLedger: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...

    def increment_counter(self, name: str) -> None: ...

    def trace_event(self, kind: str, sender: str, peer: str, text: str) -> None: ...
