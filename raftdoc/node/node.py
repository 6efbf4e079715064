"""A node's replicas, and the queues through which events and requests reach its next cycle.

`cycle` drains these queues. The public attributes are the state that it shares with `peer_messages` and `ticker`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from random import Random
from typing import Any, Final, Protocol

from raftdoc.errors import DiskFailed, Draining, NoLeader, NotHosted, NotLeader, OverBudget, RaftdocError
from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, Index, NodeId
from raftdoc.levels import SERVED_VERSION_MIN
from raftdoc.limits import (
    HEARTBEAT_INTERVAL_MS,
    NS_PER_MS,
    QUIESCE_AFTER_MS,
    READ_QUEUE_MAX,
    WALL_CLOCK_SKEW_MS_MAX,
)
from raftdoc.node.admission import RequestAdmission, check_admission
from raftdoc.node.applying import PeerApplyTracker
from raftdoc.node.clock import Clock
from raftdoc.node.cluster_clock import ClusterClock
from raftdoc.node.cycle_scheduler import CycleScheduler
from raftdoc.node.digests import DigestChecker
from raftdoc.node.disk_reserve import DiskReserve
from raftdoc.node.executors import Executors
from raftdoc.node.fairness import FairScheduler
from raftdoc.node.forwarding import CommandForwarder
from raftdoc.node.health import HealthMonitor
from raftdoc.node.heartbeats import try_record_late_ack
from raftdoc.node.loads import LoadTracker
from raftdoc.node.log_writer import LogWriteTicket, Persister
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.outbox import Outbox
from raftdoc.node.proposals import Proposal
from raftdoc.node.quiescent_groups import QuiescentGroups
from raftdoc.node.reads import ReadWaiter
from raftdoc.node.relays import SUSPECT_AFTER_NS, Relays
from raftdoc.node.replica import Replica
from raftdoc.node.round_trips import RoundTrips
from raftdoc.node.snapshot_stream import SnapshotHost
from raftdoc.node.staleness import SPARSE_PING_ROUNDS, StalenessTracker
from raftdoc.node.tenants import CpuLedger
from raftdoc.node.unknown_groups import UnknownGroupBuffer
from raftdoc.node.usage import UsageSampler
from raftdoc.raft.messages import HardState
from raftdoc.statemachine.commands import check_proposable
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.telemetry.tracing import Tracer
from raftdoc.transport.transport import Transport
from raftdoc.wire.messages import (
    CommitNotifyRequest,
    FullyReplicatedIndex,
    NodeHeartbeat,
    Saturated,
    VotePromise,
)


class PeerEventListener(Protocol):
    """A component that lives as long as the node and waits for responses from peers."""

    @property
    def has_pending_responses(self) -> bool:
        """Whether a peer is waiting for a response from this component."""

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Handle a broken link to a peer. Messages in flight may have been lost."""

    def on_peer_hung(self, peer: NodeId) -> None:
        """Handle a hung peer. Its links are up, so nothing is lost, but a response may never arrive."""


class Node:
    """Hosts the replicas of this process. Every method must be called on the event loop."""

    is_read_only = False
    """Whether the writes of clients are rejected, because this node's data is a temporary overlay."""
    tracer: Tracer | None = None
    """None if this node does not export traces."""
    is_calling: Callable[[NodeId], bool] | None = None
    """Returns whether an RPC other than a long poll waits for a peer. The RPC client sets this."""
    flushes_wanted = 0
    """The number of forced flushes still to run, whether or not one is due. They allow the log to be truncated."""

    def __init__(
        self,
        *,
        node: NodeId,
        clock: Clock,
        log: SharedLog,
        transport: Transport,
        metrics: NodeMetrics,
        random: Random,
        election_timeout_ms: int,
        on_fatal: Callable[[BaseException], None],
        quiesce_after_ms: int = QUIESCE_AFTER_MS,
    ) -> None:
        self.node = node
        self.clock, self.cluster_clock = clock, ClusterClock(clock, election_timeout_ms * NS_PER_MS)
        self.replicas: dict[GroupId, Replica] = {}
        self.staleness = StalenessTracker(node)
        self.round_trips = RoundTrips(node, metrics.round_trips)
        self.election_timeout_ns = election_timeout_ms * NS_PER_MS
        self.quiescent = QuiescentGroups(
            self.replicas, self.election_timeout_ns, quiesce_after_ms, self.schedule_replica
        )
        self.applying = PeerApplyTracker(self.staleness, election_timeout_ms)
        self.loads, self.tenants = LoadTracker(), CpuLedger(clock.cpu_ns)
        self.usage = UsageSampler(self.tenants, clock.now_ns)
        self.metrics, self.admission = metrics, RequestAdmission(self.tenants, clock.now_ns, metrics)
        self.health = HealthMonitor(clock, log, election_timeout_ms)
        self.reserve = DiskReserve(node, self.health, self.loads, self.is_peer_responsive)
        self.level = SERVED_VERSION_MIN
        """The cluster version, according to the local catalog."""
        self.access_index = Index(0)
        """The catalog index of the latest known access change that may have revoked a right."""
        self.renamed_at: Final[dict[GroupId, Index]] = {}
        """For the groups of renamed databases, the catalog index of the rename."""
        self._pinged_catalog_index = Index(0)
        self._now_ns = clock.now_ns
        self._log, self.transport = log, transport
        self.relays = Relays(
            transport, clock.now_ns, send=self.send, receive=self.receive, on_unreachable=self.on_peer_unreachable
        )
        self.outbox = Outbox(transport, self.relays, self.cluster_clock)
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        self.executors = Executors(self._loop, metrics.prefetched_keys)
        self.fairness = FairScheduler(self.tenants, self._loop)
        self._cycles = CycleScheduler(self.run_cycle, self._may_postpone_cycle, clock.cpu_ns)
        self.is_draining = self.is_closed = self.is_tick_due = False
        self.inbox: list[tuple[NodeId, list[tuple[GroupId, Any]]]] = []
        self.durable: list[LogWriteTicket] = []
        self.records: list[LogRecord] = []
        self.touched: dict[GroupId, Replica] = {}
        """The replicas that the next cycle visits."""
        self.patient: dict[GroupId, Replica] = {}
        """The replicas with proposals that start no cycle."""
        self.unknown_groups = UnknownGroupBuffer()
        self.digests = DigestChecker(node)
        self.forwarding = CommandForwarder(random.getrandbits(62))
        self.read_context = random.getrandbits(32)
        self.promise = VotePromise(election_timeout_ms)
        self.promises_ms: dict[NodeId, int] = {}
        """Each peer's latest vote promise: how long it refuses votes after hearing from a leader."""
        self.boot_ids: dict[NodeId, BootId | None] = {}
        """The latest known boot id of each peer."""
        self.handlers: dict[type, Callable[[NodeId, GroupId, Any], None]] = {**self.relays.handlers}
        self._peer_listeners: list[PeerEventListener] = []
        self._close_callbacks: list[Callable[[], None]] = []
        transport.set_receiver(self.receive, self.relays.on_link_broken)

    # Inputs from other components -----------------------------------------------------------------

    def start(self, persister: Persister, snapshots: SnapshotHost, execute_cycle: Callable[[], bool]) -> None:
        """Attach the parts that are built on top of the node. Call this before anything schedules a cycle."""
        self._persister, self.snapshots, self._execute_cycle = persister, snapshots, execute_cycle

    def register_handler(self, kind: type, handler: Callable[[NodeId, GroupId, Any], None]) -> None:
        """Register a handler for a message type that the node does not handle itself.

        The handler runs within the cycle, and must not block.
        """
        self.handlers[kind] = handler

    def add_peer_listener(self, listener: PeerEventListener) -> None:
        """Register a component to be notified of broken links and hung peers."""
        self._peer_listeners.append(listener)

    def call_on_close(self, callback: Callable[[], None]) -> None:
        """Register a function that fails waiting requests or releases state, once the node runs no more cycles."""
        self._close_callbacks.append(callback)

    def fail(self, error: BaseException) -> None:
        """Stop the node because of a fatal error."""
        self._on_fatal(error)

    def receive(self, peer: NodeId, items: list[tuple[GroupId, Any]]) -> None:
        """Queue a frame received from a peer."""
        self.inbox.append((peer, items))
        self.tenants.has_light_work = True
        if not self._cycles.is_scheduled and not try_record_late_ack(self.replicas, peer, items, self._now_ns):
            self.schedule_cycle()

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Handle a broken path to a peer: its link, or its relay."""
        now_ns = self._now_ns()
        self.forwarding.on_peer_unreachable(peer)
        for listener in self._peer_listeners:
            listener.on_peer_unreachable(peer)
        self.staleness.forget_peer(peer)
        self.round_trips.forget_peer(peer)
        self.applying.forget_peer(peer)
        self.loads.discard_report(peer)
        # Parked replicas have no entries in flight, so they need not be notified.
        for replica in self.awake_replicas.values():
            replica.core.on_unreachable(peer, now_ns)
            self.schedule_replica(replica)

    def set_remote_peers(self, peers: frozenset[NodeId]) -> None:
        """Record which peers are in other regions."""
        if peers != self.round_trips.remote:
            self.round_trips.remote = peers
            self.transport.set_remote_peers(peers)
            for replica in self.replicas.values():
                replica.core.set_remote_peers(peers)

    def is_peer_connected(self, peer: NodeId) -> bool:
        """Return whether there is a path to a peer, direct or through a relay."""
        return self.transport.connected(peer) or peer in self.relays.routes

    def is_peer_responsive(self, peer: NodeId) -> bool:
        """Return whether a peer is connected and not hung."""
        is_connected = self.transport.connected(peer) or peer in self.relays.routes
        return is_connected and peer not in self.staleness.silent_peers()

    def is_peer_lost(self, peer: NodeId) -> bool:
        """Return whether a peer has been unreachable for several seconds, or has never been reached."""
        if self.staleness.has_responded(peer):
            return peer in self.staleness.silent_peers()
        return not self.is_peer_responsive(peer)

    def has_other_leader(self, group: GroupId, peer: NodeId) -> bool:
        """Return whether a group is known to have a leader other than this peer."""
        replica = self.replicas.get(group)
        if replica is not None and replica.core.leader is not None:
            return replica.core.leader != peer
        return bool(
            self.staleness.reported_leader(group, but=(peer,)) or self.loads.reported_leader(group, but=(peer,))
        )

    def on_frames_persisted(self, tickets: list[LogWriteTicket]) -> None:
        """Queue the tickets that the log writer has made durable."""
        self.durable.extend(tickets)
        self.tenants.has_light_work = True
        self.schedule_cycle()

    def on_log_write_failed(self, error: OSError) -> None:
        """Stop the node, because a failed write or fsync is never retried (P9)."""
        for replica in self.replicas.values():
            replica.core.on_persist_failed()
        self._on_fatal(
            DiskFailed(f"writing the log failed: {error}; the outcome of writes that were not acknowledged is unknown")
        )

    def tick(self) -> None:
        self.is_tick_due = True
        self.schedule_cycle()

    def schedule_replica(self, replica: Replica) -> None:
        """Schedule the replica for the next cycle, which collects its Ready."""
        self.touched[replica.group] = replica
        self.schedule_cycle()

    def schedule_cycle(self) -> None:
        if not self._cycles.is_scheduled and not self.is_closed:
            self._cycles.schedule()

    def _may_postpone_cycle(self) -> bool:
        # Don't postpone while a heavy tenant has a backlog, because `fairness` then decides the order of the work.
        return self.admission.saturated_ticks > 0 and not self.is_tick_due and not self.fairness.backlogs

    @property
    def awake_replicas(self) -> Mapping[GroupId, Replica]:
        """The replicas that are not parked. Per-tick work only visits these."""
        return self.quiescent.awake

    @property
    def has_pending_responses(self) -> bool:
        """Whether a client or a peer still waits for this node, or a response has not been sent yet."""
        return (
            self._cycles.is_scheduled
            or any(replica.proposals.waiting_count for replica in self.awake_replicas.values())
            or any(listener.has_pending_responses for listener in self._peer_listeners)
        )

    # Requests from the database layer -------------------------------------------------------------

    def propose(self, replica: Replica, proposal: Proposal, *, is_patient: bool = False) -> None:
        """Queue a command on the leader's replica. Its waiter receives the Outcome once it is applied on this node.

        With `is_patient`, the proposal does not trigger a cycle. It joins the next cycle that proposes anything, or the
        next tick.

        Raises:
            NotLeader, OverBudget, Draining, DiskFull, UpgradeUnfinished, TooLarge: nothing was proposed.
        """
        check_proposable(proposal.command, self.level)
        if not self.is_hosting(replica):
            raise NotLeader(replica.group, None)
        check_admission(replica, is_draining=self.is_draining)
        if is_patient:
            replica.proposals.add(proposal, is_urgent=False)
            self.patient[replica.group] = replica
            replica.due_ns = 0
            if replica.is_parked:
                self.schedule_replica(replica)
        else:
            replica.proposals.add(proposal)
            self.schedule_replica(replica)

    def propose_locally(
        self, replica: Replica, command: bytes, deadline_ns: int, *, is_patient: bool = False
    ) -> asyncio.Future[Outcome]:
        """Propose a command on this node, and return its future outcome: see `propose`.

        The command is never sent to another leader, and never sent again.
        """
        waiter: asyncio.Future[Outcome] = self._loop.create_future()
        self.propose(replica, Proposal(command, waiter, deadline_ns), is_patient=is_patient)
        return waiter

    def forward(self, peer: NodeId, group: GroupId, proposal: Proposal) -> None:
        """Send a command to the leader of its group. The waiter receives the result as with `propose`.

        Raises:
            NoLeader: there is no link to the leader, or the leader is hung. Nothing was sent.
            OverBudget: too many commands are waiting for leaders on other nodes.
            UpgradeUnfinished: the command needs a higher cluster version.
        """
        check_proposable(proposal.command, self.level)
        if not self.transport.connected(peer) and peer not in self.relays.routes:
            raise NoLeader(f"this node is not connected to {peer}, the leader of group {group}", retry_after_ms=200)
        if peer in self.staleness.silent_peers():
            raise NoLeader(f"{peer}, the leader of group {group}, does not answer", retry_after_ms=200)
        self.forwarding.add(peer, group, proposal)
        self.schedule_cycle()

    def read_barrier(self, replica: Replica, deadline_ns: int) -> asyncio.Future[None]:
        """Return a future that completes once this node's state can serve a linearizable read that arrives now.

        Raises:
            OverBudget: too many reads are waiting.
            Draining: this node has stopped.
            NotLeader: the replica has left this node.
        """
        if self.is_closed:
            raise Draining("this node has stopped")
        if not self.is_hosting(replica):
            raise NotLeader(replica.group, None)
        if replica.reads.waiting_count >= READ_QUEUE_MAX:
            raise OverBudget("too many reads wait for confirmation", retry_after_ms=200)
        # Safety: read the commit index before checking the lease. A pause between the two then only makes the lease
        # check fail. In the opposite order, it could let a stale commit index through.
        commit_index = replica.core.commit_index
        if replica.core.is_lease_valid(self._now_ns()):
            return self.wait_applied(replica, commit_index, deadline_ns)
        future: asyncio.Future[None] = self._loop.create_future()
        replica.reads.enqueue(ReadWaiter(future, deadline_ns))
        self.schedule_replica(replica)
        return future

    def wait_applied(self, replica: Replica, index: Index, deadline_ns: int) -> asyncio.Future[None]:
        """Return a future that completes once `index` is applied on this node.

        Raises:
            Draining: this node has stopped.
            NotHosted: the replica has left this node, so the future would neither complete nor time out.
        """
        if self.is_closed:
            raise Draining("this node has stopped")
        if not self.is_hosting(replica):
            raise NotHosted(replica.group, ())
        future: asyncio.Future[None] = self._loop.create_future()
        if replica.machine.applied_index >= index:
            future.set_result(None)
        else:
            replica.reads.wait_applied(index, ReadWaiter(future, deadline_ns))
            self.schedule_replica(replica)
        return future

    def wake_group(self, replica: Replica) -> None:
        """Wake a quiescent group, directly or by sending a request to its leader."""
        leader = replica.core.leader
        if leader == self.node:
            replica.core.wake(self._now_ns())
            self.schedule_replica(replica)
        elif leader is not None:
            self.send(leader, replica.group, CommitNotifyRequest(0))

    def prioritize_campaign(self, group: GroupId) -> None:
        """Let a leaderless group campaign before the others, because a request is waiting for it."""
        if group in self.quiescent.leaderless:
            self.quiescent.unpark(self.replicas[group], self._now_ns())

    def add_replica(self, replica: Replica, record: LogRecord | None) -> None:
        """Start hosting a replica. For a new replica, `record` is written with the next cycle's log frame."""
        assert replica.group not in self.replicas, replica.group
        self.replicas[replica.group] = replica
        self.quiescent.add(replica)
        replica.core.set_remote_peers(self.round_trips.remote)
        for peer, for_ms in self.promises_ms.items():
            replica.core.on_vote_promise(peer, for_ms * NS_PER_MS)
        if self.health.is_disk_full:
            # The other replicas were notified when the disk became full.
            replica.core.on_disk_full(True, self._now_ns())
        if record is not None:
            self.records.append(record)
        for peer, message in self.unknown_groups.take(replica.group):
            self.receive(peer, [(replica.group, message)])
        self.schedule_replica(replica)

    def set_read_replicas(self, replica: Replica, nodes: frozenset[NodeId]) -> None:
        """Record which learners of a replica's group are permanent."""
        if nodes != replica.core.read_replicas:
            replica.core.set_read_replicas(nodes, self._now_ns())
            self.quiescent.update_liveness(replica, self._now_ns())
            if replica.is_parked and not replica.core.can_skip_ticks:
                self.quiescent.unpark(replica, self._now_ns())
            self.schedule_replica(replica)

    def remove_replica(self, group: GroupId, error: RaftdocError, *, is_gone: bool) -> None:
        """Stop hosting a replica and leave a tombstone in the log.

        Unless the whole group is deleted, the log retains this replica's term and vote, because another replica of the
        group may be created on this node later.
        """
        replica = self.replicas.pop(group)
        self.touched.pop(group, None)
        self.patient.pop(group, None)
        self.quiescent.remove(group)
        replica.close(error)
        self.digests.forget_group(group)
        self.staleness.forget_group(group)
        self.snapshots.drop_group(group)
        promised = None if is_gone else HardState(replica.core.term, replica.core.vote)
        self.records.append(LogRecord(group, tombstone=True, hard_state=promised))
        self.schedule_cycle()

    def is_hosting(self, replica: Replica) -> bool:
        """Return whether this replica is still hosted.

        Its group may have left, and come back as a different replica.
        """
        return self.replicas.get(replica.group) is replica

    def queue_log_record(self, record: LogRecord) -> None:
        """Write a record to the log with the next cycle's frame."""
        self.records.append(record)
        self.schedule_cycle()

    def relocate_old_entries(self, bytes_max: int) -> None:
        """Rewrite the live entries of the log's oldest segment at the head, if lagging groups prevent its deletion."""
        # When the node is stopping, a flush can finish after the log writer has been closed.
        pending = None if self.is_closed else self._log.relocate(bytes_max)
        if pending is not None and self._persister.submit(ticket := LogWriteTicket(pending, [], self._now_ns())):
            self.on_frames_persisted([ticket])

    def send(self, peer: NodeId, group: GroupId, message: Any) -> None:
        """Send a node-level message with the next cycle."""
        self.outbox.put(peer, group, message)
        self.schedule_cycle()

    def broadcast_match_index(self, leader: Replica) -> None:
        """Send a group's members the highest index that all of them have, so that they can truncate their logs."""
        leader.matched_everywhere = leader.core.min_match_index()
        message = FullyReplicatedIndex(leader.matched_everywhere)
        for peer in sorted(leader.core.configuration.members() - {self.node}):
            self.send(peer, leader.group, message)

    def time_ms(self) -> int:
        """Return the wall-clock time, or the peers' time if this node's clock is too skewed to lead.

        Log time never goes back, and it expires keys and transactions. So it must not come from a clock that has just
        been set to a wrong time.
        """
        wall_ms = self.clock.wall_ms()
        skew_ms = self.staleness.wall_skew_ms(self._now_ns(), wall_ms)
        return wall_ms - skew_ms if abs(skew_ms) > WALL_CLOCK_SKEW_MS_MAX else wall_ms

    def entry_time_ms(self) -> int:
        """Return the timestamp that a new entry would get now."""
        return self.staleness.entry_time_ms(self._now_ns(), self.clock.raw_ns(), self.clock.wall_ms())

    def time_lower_bound_ms(self) -> int:
        """Return a time that is certainly not in the future, even if only two clocks are known and one is wrong."""
        wall_ms = self.clock.wall_ms()
        majority_ms = self.staleness.majority_wall_ms(self._now_ns(), wall_ms)
        time_ms = majority_ms if abs(wall_ms - majority_ms) > WALL_CLOCK_SKEW_MS_MAX else wall_ms
        return self.staleness.correct_for_suspend(self.clock.raw_ns(), time_ms)

    def wall_skew_ms(self) -> int:
        """Return how far the wall clock is ahead of the median of all nodes."""
        return self.staleness.wall_skew_ms(self._now_ns(), self.clock.wall_ms())

    def clock_spread_ms(self) -> int:
        """Return an upper bound on the difference between leaders' clocks, as far as this node can measure it."""
        return min(self.staleness.clock_spread_ms(self._now_ns(), self.clock.wall_ms()), 2 * WALL_CLOCK_SKEW_MS_MAX)

    def can_lead(self, node: NodeId) -> bool:
        """Return whether a node is fit to lead, judging by what this node knows of its clock and disk."""
        peer = None if node == self.node else node
        skew_ms = self.staleness.wall_skew_ms(self._now_ns(), self.clock.wall_ms(), peer)
        return abs(skew_ms) <= WALL_CLOCK_SKEW_MS_MAX and self.loads.free_bytes(node) != 0

    def report_loads(self, peers: Collection[NodeId]) -> None:
        """Measure the load of the local replicas, and report it to the peers."""
        # Report a disk that accepts no writes as having no free space.
        free_bytes = 0 if self.health.is_disk_full or self.health.is_disk_hung else max(1, self._log.usable_bytes)
        linked = [peer for peer in peers if self.is_peer_connected(peer)]
        if self.quiescent.check_and_reset_idle() and self.loads.is_report_current(linked, free_bytes, self._now_ns()):
            return
        replicas = [replica for replica in self.replicas.values() if replica.group != CATALOG_GROUP]
        reported = self.loads.measure(self.node, replicas, free_bytes, self._now_ns(), linked)
        for peer in peers:
            self.send(peer, CATALOG_GROUP, reported)

    def ping(self, peers: Collection[NodeId]) -> None:
        """Send a round of Pings, which ask how fresh the local state is, and the vote promise that leases rely on."""
        ping = self.staleness.build_ping(self.quiescent.pinged.next_round(), self._now_ns(), self.clock.wall_ms())
        self.applying.on_ping_sent(ping)
        suspects, trips_ns = self.staleness.peers_silent_for(SUSPECT_AFTER_NS), self.round_trips.by_peer_ns
        lost = self.staleness.peers_silent_for(self.election_timeout_ns)
        has_failure = bool(lost)
        for peer in peers:
            if is_connected := self.is_peer_connected(peer):
                self.staleness.expect_pong(peer)
            if not is_connected or trips_ns.get(peer, 0) > SUSPECT_AFTER_NS:
                suspects.add(peer)
            has_failure |= not is_connected
        # After a failure, the Pongs of all peers name the new leaders.
        for peer in peers if has_failure else self._select_peers_to_ping(peers):
            self.send(peer, CATALOG_GROUP, self.promise)
            self.send(peer, CATALOG_GROUP, ping)
            self.send(peer, CATALOG_GROUP, NodeHeartbeat(self.health.is_disk_stalled))
            if self.admission.saturated_ticks:
                self.send(peer, CATALOG_GROUP, Saturated())
        self.relays.run_round(peers, suspects, trips_ns)
        # A lost region closes no connections. Its requests can move on as soon as another leader may be elected.
        for peer in sorted(self.staleness.silent_peers() | (self.round_trips.remote & lost)):
            self.forwarding.on_peer_hung(peer, self.has_other_leader)
            for listener in self._peer_listeners:
                listener.on_peer_hung(peer)

    def _select_peers_to_ping(self, peers: Collection[NodeId]) -> Collection[NodeId]:
        """Omit the peers that share no database group with this node, if they have responded recently and quickly.

        Otherwise the idle cost of a cluster would grow with the square of its size. Silence still counts from a peer's
        last response, so a failure is noticed no later.
        """
        catalog = self.replicas.get(CATALOG_GROUP)
        if catalog is None or self.round_trips.remote:
            return peers
        # A leader rejects this node's writes until a Ping has reported the latest change of access.
        if self._pinged_catalog_index != catalog.machine.applied_index:
            self._pinged_catalog_index = catalog.machine.applied_index
            return peers
        staleness, hosted = self.staleness, self.replicas.keys()
        rest_ns = (SPARSE_PING_ROUNDS - 1) * HEARTBEAT_INTERVAL_MS * NS_PER_MS
        due = staleness.peers_silent_for(rest_ns)
        return [
            peer
            for peer in peers
            if peer in due
            or not self.round_trips.was_last_within(peer, rest_ns)
            or staleness.shares_database_group(peer, hosted)
        ]

    def close(self) -> None:
        """Stop running cycles, and fail all waiting requests."""
        self.is_closed = True
        error = Draining("this node is stopping")
        for replica in self.replicas.values():
            replica.close(error)
        self.snapshots.close()
        self.forwarding.close(error)
        for callback in self._close_callbacks:
            callback()
        self.executors.close()
        self.fairness.close()

    def run_cycle(self) -> bool:
        """Run a cycle now. Return whether work is left that did not fit into the cycle."""
        if self.is_closed:
            return False
        try:
            return self._execute_cycle()
        except Exception as error:  # noqa: BLE001  # Edge: a replica in an unknown state must not go on.
            self.is_closed = True
            self._on_fatal(error)
            return False
