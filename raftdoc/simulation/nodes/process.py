"""One boot of one node: the components that the server uses, without HTTP, TCP, RocksDB and threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import Context
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol, TypeAlias

from raftdoc.cluster.descriptions import JoiningNode
from raftdoc.cluster.factory import RaftTuning, StateMachineFactory
from raftdoc.cluster.releases import Release
from raftdoc.database.assembly import NodeAssembly
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.errors import FormatTooNew
from raftdoc.ids import CATALOG_GROUP, BootId, ClusterId, GroupId, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSIONS
from raftdoc.limits import APPLY_ACCESS_CHANGES_MAX, APPLY_CHANGES_MAX, NS_PER_MS
from raftdoc.node.log_writer import Persister
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.node.snapshot_receiver import SnapshotReceiveStage
from raftdoc.node.snapshot_stream import SnapshotHost
from raftdoc.raft.invariants import require
from raftdoc.raft.messages import Entry
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.simulation.nodes.clock import MachineClock
from raftdoc.simulation.nodes.copies import ROWS_PER_STEP, FakeSearchLibrary
from raftdoc.simulation.nodes.disk import Disk, SimulatedWriter
from raftdoc.simulation.nodes.event_loop import VirtualLoop
from raftdoc.simulation.nodes.network import Network
from raftdoc.simulation.nodes.plan import NodeRunPlan
from raftdoc.statemachine.catalog.machine import CatalogMachine, NodeRecord
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.data_directory import SERVED_FORMAT_MIN
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.segments import SegmentStore
from raftdoc.transport.handshake import REMOVED, removed_detail
from raftdoc.transport.transport import Refusal

CLUSTER: Final = ClusterId("simulated")
REPLICAS: Final = 3
SHUTDOWN_DELAY_S: Final = 0.1
AppliedCallback: TypeAlias = Callable[[GroupId, StateMachine, Sequence[Entry], list[list[Outcome]]], None]
"""Called after each apply, with the applied entries and the outcomes of their commands."""


INLINE_EFFORT_MAX: Final = 40
"""A budget so low that many entries are computed off the event loop, which changes the order of events."""


class SimulatedMachine:
    """A machine: the state that survives the restarts of one node."""

    def __init__(self, number: int, id: NodeId, disk: Disk, clock: MachineClock, random: Random) -> None:
        self.number = number
        self.id = id
        self.disk = disk
        self.clock = clock
        self.random = random
        self.region = self.zone = ""
        self.is_removed = False
        """Whether the cluster has removed the node. Its process then exits, and is not restarted."""
        self.segments: Path | None = None
        """The directory for the node's search indexes, or None if the plan has no search index."""
        self.format = SERVED_FORMAT_MIN
        self.level_max = CLUSTER_VERSION_MAX
        """The highest cluster version that the next process started on this machine supports."""
        self.promised_ms = 0
        """How long the vote promises of its earlier processes may still hold, as `DataDirectory` records it."""

    def upgrade_format(self, format: int) -> None:
        """Raise the data directory's format, as `DataDirectory` does."""
        self.format = format

    def join_request(self) -> JoiningNode:
        """Return the request with which this machine joins the cluster."""
        return JoiningNode(
            self.id, StoreId(f"store-{self.id}"), CLUSTER, f"http://{self.id}", f"{self.id}:1", self.id, self.level_max
        )._replace(region=self.region, zone=self.zone)


class ProcessObserver(Protocol):
    """The methods of the world that a process calls."""

    plan: NodeRunPlan
    loop: VirtualLoop
    network: Network

    def refuses_connection(self, receiver: NodeId, sender: NodeId) -> bool:
        """Return whether `receiver` refuses connections from `sender`."""

    def on_cycle_end(self, process: SimulatedProcess) -> None:
        """Called at the end of each cycle of the node."""

    def on_applied(
        self,
        process: SimulatedProcess,
        group: GroupId,
        machine: StateMachine,
        entries: Sequence[Entry],
        outcomes: list[list[Outcome]],
    ) -> None: ...

    def on_crash_point(self, process: SimulatedProcess, point: str) -> None:
        """Called after the process has written, flushed or installed something."""

    def on_fatal_error(self, process: SimulatedProcess, error: BaseException) -> None:
        """Called when the process cannot continue."""


class ObservedNode(Node):
    """The production Node, extended to report after every cycle."""

    def __init__(self, watcher: ProcessObserver, process: SimulatedProcess, **parts: Any) -> None:
        super().__init__(**parts)
        self._watcher = watcher
        self._process = process

    def start(self, persister: Persister, snapshots: SnapshotHost, execute_cycle: Callable[[], bool]) -> None:
        def execute_and_report() -> bool:
            has_work_left = execute_cycle()
            self._watcher.on_cycle_end(self._process)
            return has_work_left

        super().start(persister, snapshots, execute_and_report)


class SimulatedProcess:
    """A node's process. All its tasks, timers and callbacks inherit its context: see `event_loop.CURRENT_OWNER`."""

    def __init__(
        self,
        watcher: ProcessObserver,
        machine: SimulatedMachine,
        context: Context,
        *,
        founders: tuple[NodeId, ...],
        addresses: dict[NodeId, str],
    ) -> None:
        self.is_dead = False
        self.level_max = machine.level_max
        self.is_crashed = False
        """The process has crashed. Its unfinished work is not an error."""
        self.is_serving = False
        """Whether the process hosts the catalog and accepts clients."""
        self.is_paused = False
        self.held: list[Any] = []
        self.machine = machine
        self.id = machine.id
        self.context = context
        self.calls: dict[asyncio.Future[Any], None] = {}
        """The client calls that are waiting for a response from this process."""
        self.serving: dict[asyncio.Task[Any], None] = {}
        """The server-side tasks for these calls."""
        self.mongo: Any = None
        """The gateway's dispatcher, once a driver has sent a command."""
        self.main: asyncio.Task[None]
        self._watcher = watcher
        self._founders = founders
        self._addresses = addresses

    def build(self) -> None:
        """Build every component, within the context."""
        plan, machine, watcher = self._watcher.plan, self.machine, self._watcher
        random, disk = Random(machine.random.getrandbits(62)), machine.disk
        boot_id = BootId(random.getrandbits(62))
        self.log = disk.open_log()
        # An older release would refuse to open a directory with a newer format.
        require(machine.format <= CLUSTER_VERSIONS[self.level_max].disk_format, "an older node was shut out", self.id)
        self.transport = watcher.network.create_transport(
            self.id, boot_id, self.context, CLUSTER_VERSIONS[self.level_max].wire_version
        )
        self.transport.on_stranger = self._dial_unknown_peer
        self.transport.refused_by = self._handshake_refusal
        disk.engine.on_flushed = lambda: watcher.on_crash_point(self, "flush")
        platform = Platform(
            boot_id=boot_id,
            random=random,
            clock=machine.clock,
            log=self.log,
            engine=disk.engine,
            transport=self.transport,
            store=machine,
            make_persister=self._make_writer,
            on_fatal=self._on_fatal_error,
            on_bug=self._on_fatal_error,
            reaches=_is_always_reachable,
            release=Release(CLUSTER_VERSIONS[self.level_max].release, self.level_max),
            segments=None if machine.segments is None else SegmentStore(machine.segments),
            libraries={"text": FakeSearchLibrary},
            make_node=partial(ObservedNode, watcher, self),
            make_machine=observed_machine_factory(
                lambda *applied: watcher.on_applied(self, *applied), level_max=self.level_max
            ),
        )
        joining = machine.join_request()
        earlier_ms = machine.promised_ms
        timeout_ms = random.choice(plan.timeouts_ms) if plan.timeouts_ms else plan.election_timeout_ms
        machine.promised_ms = max(timeout_ms, earlier_ms)
        if earlier_ms > timeout_ms:
            watcher.loop.call_later(earlier_ms / 1000, setattr, machine, "promised_ms", timeout_ms)
        settings = NodeSettings(
            cluster_id=CLUSTER,
            me=NodeRecord(
                self.id,
                joining.store_id,
                joining.http,
                joining.peer,
                joining.host,
                region=joining.region,
                zone=joining.zone,
            ),
            peers=self._addresses,
            tuning=RaftTuning(
                heartbeat_interval_ms=plan.heartbeat_interval_ms,
                election_timeout_ms=timeout_ms,
                leases_enabled=plan.leases_enabled,
                cache_bytes_max=plan.cache_bytes_max,
                piece_bytes=plan.piece_bytes,
                earlier_timeout_ms=earlier_ms,
                quiesce_after_ms=plan.quiesce_after_ms,
            ),
            flush_bytes=plan.flush_bytes,
            replica_count=REPLICAS,
            search_step_rows=ROWS_PER_STEP,
        )
        self._assembly = NodeAssembly(platform, settings)
        self.node = self._assembly.node
        self.directory = self._assembly.directory
        self.database = self._assembly.database
        self.snapshots = self._assembly.snapshots

    async def start(self) -> None:
        """Host the groups of the log, connect to the others, and run the background tasks."""
        self._assembly.recover_replicas()
        await self._assembly.connect()
        if CATALOG_GROUP not in self.node.replicas:
            self._assembly.create_catalog(self._founders)
        self._assembly.reconciler.run()
        self.is_serving = True
        async with asyncio.TaskGroup() as tasks:
            for worker in self._assembly.workers:
                tasks.create_task(worker.run())

    async def stop(self) -> None:
        """Shut the process down cleanly."""
        self.node.is_draining = True
        ending = [self.main, *self.serving]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)
        await self._assembly.close()
        # Let the cancelled tasks finish. A real process waits for their thread here.
        await asyncio.sleep(SHUTDOWN_DELAY_S)

    def fail_waiting_calls(self) -> None:
        """Fail all waiting calls, at the end of the run."""
        self._assembly.halt()

    def leader_replicas(self) -> list[Replica]:
        return [replica for replica in self.node.replicas.values() if replica.is_leader]

    def describe_pending_work(self) -> list[str]:
        """Return descriptions of the work that this process is still waiting for."""
        found = [] if self._writer.is_idle else ["writes of the log"]
        for group, replica in self.node.replicas.items():
            if replica.proposals.waiting_count or replica.proposals.in_flight_bytes:
                found.append(f"proposals of group {group}")
            if replica.reads.waiting_count:
                found.append(f"reads of group {group}")
        snapshots = self.snapshots
        if snapshots.sender.streams or snapshots.receiver.streams:
            found.append("snapshots")
        return found

    def is_installing(self, group: GroupId) -> bool:
        """Return whether a snapshot is about to replace the state of a group."""
        stream = self.snapshots.receiver.streams.get(group)
        return stream is not None and stream.stage is SnapshotReceiveStage.INSTALLING

    def _make_writer(self, node: Node) -> SimulatedWriter:
        self._writer = SimulatedWriter(
            self.machine.disk,
            self.log,
            self._watcher.loop,
            on_done=node.on_frames_persisted,
            on_failed=node.on_log_write_failed,
            on_written=lambda: self._watcher.on_crash_point(self, "write"),
        )
        return self._writer

    def _handshake_refusal(self, peer: NodeId) -> Refusal | None:
        """Return the refusal that a handshake with the peer would have produced, or None."""
        is_refused = self.transport.connected(peer) and self._watcher.refuses_connection(peer, self.id)
        return Refusal(REMOVED, removed_detail(self.id)) if is_refused else None

    def new_request(self, deadline_ms: int) -> Request:
        return Request(self.machine.clock.peek_ns() + deadline_ms * NS_PER_MS, RequestReport())

    def refuses(self, peer: NodeId) -> bool:
        """Return whether this node refuses a peer, because it knows that the peer was removed."""
        return self.directory.is_removed(peer)

    def _dial_unknown_peer(self, peer: NodeId) -> None:
        """Dial a peer that this node does not know yet, because the peer was added while this node was down."""
        if self.directory.record_announced_address(peer, f"{peer}:1"):
            self._watcher.loop.call_soon(self._assembly.reconciler.update_peer_addresses)

    def _on_fatal_error(self, error: BaseException) -> None:
        self._watcher.on_fatal_error(self, error)


def first_error(error: BaseException) -> BaseException:
    """Return the first error of an exception group, however deeply it is nested."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def _is_always_reachable(address: str) -> bool:
    return True


class ObservedDatabaseMachine(DatabaseMachine):
    """State machines that report to the world what they applied.

    The machines of a simulated older release stop at a command whose level they do not support, as the real release
    would.
    """

    def __init__(self, engine: Engine, keys: GroupKeys, on_applied: AppliedCallback, level_max: int) -> None:
        super().__init__(engine, keys, changes_max=APPLY_CHANGES_MAX, effort_max=INLINE_EFFORT_MAX)
        self._on_applied = on_applied
        self._group = keys.group
        self._level_max = level_max

    def apply(self, entries: Sequence[Entry], effort_max: int = UNLIMITED_EFFORT) -> list[list[Outcome]]:
        outcomes = super().apply(entries, effort_max)
        _check_level_supported(self.cluster_version, self._level_max)
        self._on_applied(self._group, self, entries[: len(outcomes)], outcomes)
        return outcomes


class ObservedCatalogMachine(CatalogMachine):
    def __init__(self, engine: Engine, keys: GroupKeys, on_applied: AppliedCallback, level_max: int) -> None:
        super().__init__(engine, keys, access_changes_max=APPLY_ACCESS_CHANGES_MAX)
        self._on_applied = on_applied
        self._level_max = level_max

    def apply(self, entries: Sequence[Entry], effort_max: int = UNLIMITED_EFFORT) -> list[list[Outcome]]:
        outcomes = super().apply(entries, effort_max)
        _check_level_supported(self.level, self._level_max)
        self._on_applied(CATALOG_GROUP, self, entries[: len(outcomes)], outcomes)
        return outcomes


def _check_level_supported(level: int, level_max: int) -> None:
    if level > level_max:
        raise FormatTooNew(f"a command of level {level} was proposed while a node knows {level_max}")


def observed_machine_factory(on_applied: AppliedCallback, *, level_max: int) -> StateMachineFactory:
    """Return a factory for the state machines of one process."""

    def make(engine: Engine, keys: GroupKeys) -> StateMachine:
        kind = ObservedCatalogMachine if keys.group == CATALOG_GROUP else ObservedDatabaseMachine
        return kind(engine, keys, on_applied, level_max)

    return make
