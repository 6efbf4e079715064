"""The node's main loop. One pass, called a *turn*, drives many replicas with a single fsync.

Every event is queued for the next turn: messages, proposals, reads, completed writes and ticks. A turn takes all queued
events, steps every affected replica, and then does each of these things once:

    1. messages from peers         -> core.step
    2. completed log writes        -> core.on_persisted, and the messages that waited for them
    3. a tick, when one is due     -> core.tick, deadlines, the clock watchdog, a stalled disk
    4. proposals and reads         -> core.propose, core.read: one entry and one read context per group
    5. every Ready                 -> one frame per peer, and one log frame for the log writer
    6. apply, in slices            -> waiting calls get their results; a leader's next entry is computed in advance

The groups of a heavy tenant skip the proposals and apply. They get those in a turn that `fairness` starts for them.

No `await` stands between reading and writing replica state: the turn is the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple, Protocol

from raftdoc.errors import DiskFailed, Draining, NoLeader, NotHosted, NotLeader, OverBudget, RaftdocError
from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, Index, NodeId
from raftdoc.levels import CLUSTER_VERSION_MIN, Feature
from raftdoc.limits import (
    APPLY_SLICE_MS,
    NS_PER_MS,
    NS_PER_US,
    QUIESCE_AFTER_MS,
    READ_QUEUE_MAX,
    WALL_CLOCK_SKEW_MS_MAX,
)
from raftdoc.node.admission import check_admission
from raftdoc.node.applying import PeerApplyTracker
from raftdoc.node.campaigns import select_postponed_groups
from raftdoc.node.clock import Clock
from raftdoc.node.digests import DigestChecker
from raftdoc.node.disk_reserve import DiskReserve
from raftdoc.node.executors import Executors
from raftdoc.node.fairness import ROUND_NS, FairScheduler
from raftdoc.node.forwarding import CommandForwarder, IncomingForward
from raftdoc.node.health import HealthMonitor
from raftdoc.node.heartbeats import split_heartbeat_responses, try_heartbeats_fast_path, try_record_late_ack
from raftdoc.node.heavy_turns import HEAVY_EFFORT_US_MAX, HeavyTurns
from raftdoc.node.loads import LoadTracker
from raftdoc.node.log_writer import LogWriteTicket, Persister, build_persist_record
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.outbox import Outbox
from raftdoc.node.proposals import Proposal
from raftdoc.node.quiescent_groups import QuiescentGroups
from raftdoc.node.reads import ReadWaiter
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.node.round_trips import RoundTrips
from raftdoc.node.snapshot_stream import SnapshotHost
from raftdoc.node.staleness import StalenessTracker
from raftdoc.node.tenants import LOG_COST_NS_PER_BYTE, CpuLedger
from raftdoc.node.unknown_groups import UnknownGroupBuffer
from raftdoc.node.usage import UsageSampler
from raftdoc.raft import LogMark, Ready, RoleChange
from raftdoc.raft.messages import HardState, Message, ReadIndexRequest, ReadIndexResponse, VoteRequest
from raftdoc.raft.quorum import has_quorum
from raftdoc.statemachine.commands import check_proposable
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.engine import UncachedKeys
from raftdoc.storage.log.log import LogRecord, SharedLog, log_record
from raftdoc.telemetry.tracing import Span, Tracer
from raftdoc.transport.transport import Transport
from raftdoc.wire.messages import (
    MESSAGE_VERSIONS,
    CommitNotifyRequest,
    ForwardRequest,
    ForwardResponse,
    FullyReplicatedIndex,
    HeartbeatBatch,
    HeartbeatResponseBatch,
    NodeHeartbeat,
    Ping,
    Pong,
    QuiescentIndexes,
    ReplicaLoads,
    StateDigest,
    TracedForwardRequest,
    VotePromise,
)

COMMIT_REPORTING_MS_MAX = 10_000
"""The longest that one CommitNotifyRequest request makes a leader report its commits to that peer immediately."""

SHORT_ENTRY_BYTES_MAX = 2048
"""In each turn, one replica may apply ahead of the others that are waiting, if its next entry is at most this large."""


class PostPersistWork(NamedTuple):
    """The work to do for one group once a log frame is durable."""

    replica: Replica
    mark: LogMark
    messages: list[tuple[NodeId, Message]]


class PeerEventListener(Protocol):
    """A component that lives as long as the node and waits for responses from peers."""

    @property
    def has_pending_responses(self) -> bool:
        """Whether a peer is waiting for a response from this component."""

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Handle a broken link to a peer. Messages in flight may have been lost."""

    def on_peer_hung(self, peer: NodeId) -> None:
        """Handle a hung peer. Its links are up, so nothing is lost, but a response may never arrive."""

    def close(self) -> None:
        """Fail all waiting requests, because the node runs no more turns."""


class Node:
    """Hosts the replicas of this process. Every method must be called on the event loop."""

    is_read_only = False
    """Whether the writes of clients are rejected, because this node's data is a temporary overlay."""
    tracer: Tracer | None = None
    """None if this node does not export traces."""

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
        on_applied: Callable[[Replica], None],
        quiesce_after_ms: int = QUIESCE_AFTER_MS,
    ) -> None:
        self.node = node
        self.clock = clock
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
        self.metrics = metrics
        self.health = HealthMonitor(clock, log, election_timeout_ms)
        self._reserve = DiskReserve(node, self.health, self.loads, self.is_peer_responsive)
        self.is_draining = False
        self.level = CLUSTER_VERSION_MIN
        """The cluster version, according to the local catalog."""
        self.access_index = Index(0)
        """The catalog index of the latest known access change that may have revoked a right."""
        self.flushes_wanted = 0
        """The number of forced flushes still to run, whether or not one is due. They allow the log to be truncated."""
        self.renamed_at: dict[GroupId, Index] = {}
        """For the groups of renamed databases, the catalog index of the rename."""
        self._now_ns = clock.now_ns
        self._log, self._transport = log, transport
        self._persister: Persister | None = None
        self._outbox = Outbox(transport)
        self._on_fatal, self._on_applied = on_fatal, on_applied
        self._loop = asyncio.get_running_loop()
        self.executors = Executors(self._loop, metrics.prefetched_keys)
        self.fairness = FairScheduler(self.tenants, self._loop)
        self._is_scheduled = self._is_closed = self._is_tick_due = False
        self._inbox: list[tuple[NodeId, list[tuple[GroupId, Any]]]] = []
        self._durable: list[LogWriteTicket] = []
        self._unknown_groups = UnknownGroupBuffer()
        self._touched: dict[GroupId, Replica] = {}
        self._patient: dict[GroupId, Replica] = {}
        self._heavy = HeavyTurns(self.tenants, self._run_turn_guarded)
        self._records: list[LogRecord] = []
        self._digests = DigestChecker(node)
        self._forwarding = CommandForwarder(random.getrandbits(62))
        self._context = random.getrandbits(32)
        self._promise = VotePromise(election_timeout_ms)
        self._promises_ms: dict[NodeId, int] = {}
        """Each peer's latest vote promise: how long it refuses votes after hearing from a leader."""
        self._epochs: dict[NodeId, BootId | None] = {}
        """The latest known boot id of each peer."""
        self._services: dict[type, Callable[[NodeId, GroupId, Any], None]] = {
            VotePromise: self._on_vote_promise,
            NodeHeartbeat: self._on_alive,
            QuiescentIndexes: self._on_quiescent_indexes,
        }
        self._companions: list[PeerEventListener] = []
        self.snapshots: SnapshotHost | None = None
        transport.set_receiver(self.receive, self.on_peer_unreachable)

    # Inputs from other components -----------------------------------------------------------------

    def start(self, persister: Persister) -> None:
        self._persister = persister

    def register_handler(self, kind: type, handler: Callable[[NodeId, GroupId, Any], None]) -> None:
        """Register a handler for a message type that the node does not handle itself.

        The handler runs within the turn, and must not block.
        """
        self._services[kind] = handler

    def add_peer_listener(self, companion: PeerEventListener) -> None:
        """Register a companion to be notified of broken links, hung peers and shutdown."""
        self._companions.append(companion)

    def fail(self, error: BaseException) -> None:
        """Stop the node because of a fatal error."""
        self._on_fatal(error)

    def enable_snapshots(self, snapshots: SnapshotHost) -> None:
        """Enable snapshots. Without them, a follower that needs entries older than the log can never catch up."""
        self.snapshots = snapshots

    def receive(self, peer: NodeId, items: list[tuple[GroupId, Any]]) -> None:
        """Queue a frame received from a peer."""
        self._inbox.append((peer, items))
        self.tenants.has_light_work = True
        if not try_record_late_ack(self.replicas, peer, items, self._now_ns):
            self.schedule_turn()

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Handle a broken link to a peer."""
        now_ns = self._now_ns()
        self._forwarding.on_peer_unreachable(peer)
        for companion in self._companions:
            companion.on_peer_unreachable(peer)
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
            self._transport.set_remote_peers(peers)
            for replica in self.replicas.values():
                replica.core.set_remote_peers(peers)

    def is_peer_responsive(self, peer: NodeId) -> bool:
        """Return whether a peer is connected and not hung."""
        return self._transport.connected(peer) and peer not in self.staleness.silent_peers()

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
        self._durable.extend(tickets)
        self.tenants.has_light_work = True
        self.schedule_turn()

    def on_log_write_failed(self, error: OSError) -> None:
        """Stop the node, because a failed write or fsync is never retried (P9)."""
        for replica in self.replicas.values():
            replica.core.on_persist_failed()
        self._on_fatal(
            DiskFailed(f"writing the log failed: {error}; the outcome of writes that were not acknowledged is unknown")
        )

    def tick(self) -> None:
        self._is_tick_due = True
        self.schedule_turn()

    def schedule_replica(self, replica: Replica) -> None:
        """Schedule the replica for the next turn, which collects its Ready."""
        self._touched[replica.group] = replica
        self.schedule_turn()

    def schedule_turn(self) -> None:
        if not self._is_scheduled and not self._is_closed:
            self._is_scheduled = True
            self._loop.call_soon(self._run_turn_guarded)

    @property
    def awake_replicas(self) -> Mapping[GroupId, Replica]:
        """The replicas that are not parked. Per-tick work only visits these."""
        return self.quiescent.awake

    @property
    def has_pending_responses(self) -> bool:
        """Whether a client or a peer still waits for this node, or a response has not been sent yet."""
        return (
            self._is_scheduled
            or any(replica.proposals.waiting_count for replica in self.awake_replicas.values())
            or any(companion.has_pending_responses for companion in self._companions)
        )

    # Requests from the database layer -------------------------------------------------------------

    def propose(self, replica: Replica, proposal: Proposal, *, is_patient: bool = False) -> None:
        """Queue a command on the leader's replica. Its waiter receives the Outcome once it is applied on this node.

        With `is_patient`, the proposal does not trigger a turn. It joins the next turn that proposes anything, or the
        next tick.

        Raises:
            NotLeader, OverBudget, Draining, DiskFull, UpgradeUnfinished, TooLarge: nothing was proposed.
        """
        check_proposable(proposal.command, self.level)
        if not self.is_hosting(replica):
            raise NotLeader(replica.group, None)
        check_admission(replica, is_draining=self.is_draining)
        if is_patient:
            replica.proposals.add_non_urgent(proposal)
            self._patient[replica.group] = replica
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
        if not self._transport.connected(peer):
            raise NoLeader(f"this node is not connected to {peer}, the leader of group {group}", retry_after_ms=200)
        if peer in self.staleness.silent_peers():
            raise NoLeader(f"{peer}, the leader of group {group}, does not answer", retry_after_ms=200)
        self._forwarding.add(peer, group, proposal)
        self.schedule_turn()

    def read_barrier(self, replica: Replica, deadline_ns: int) -> asyncio.Future[None]:
        """Return a future that completes once this node's state can serve a linearizable read that arrives now.

        Raises:
            OverBudget: too many reads are waiting.
            Draining: this node has stopped.
            NotLeader: the replica has left this node.
        """
        if self._is_closed:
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
        if self._is_closed:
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
        """Start hosting a replica. For a new replica, `record` is written with the next turn's log frame."""
        assert replica.group not in self.replicas, replica.group
        self.replicas[replica.group] = replica
        self.quiescent.add(replica)
        replica.core.set_remote_peers(self.round_trips.remote)
        for peer, for_ms in self._promises_ms.items():
            replica.core.on_vote_promise(peer, for_ms * NS_PER_MS)
        if self.health.is_disk_full:
            # The other replicas were notified when the disk became full.
            replica.core.on_disk_full(True, self._now_ns())
        if record is not None:
            self._records.append(record)
        for peer, message in self._unknown_groups.take(replica.group):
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
        self._touched.pop(group, None)
        self._patient.pop(group, None)
        self.quiescent.remove(group)
        replica.close(error)
        self._digests.forget_group(group)
        self.staleness.forget_group(group)
        if self.snapshots is not None:
            self.snapshots.drop_group(group)
        promised = None if is_gone else HardState(replica.core.term, replica.core.vote)
        self._records.append(log_record(group, tombstone=True, hard_state=promised))
        self.schedule_turn()

    def is_hosting(self, replica: Replica) -> bool:
        """Return whether this replica is still hosted.

        Its group may have left, and come back as a different replica.
        """
        return self.replicas.get(replica.group) is replica

    def queue_log_record(self, record: LogRecord) -> None:
        """Write a record to the log with the next turn's frame."""
        self._records.append(record)
        self.schedule_turn()

    def relocate_old_entries(self, bytes_max: int) -> None:
        """Rewrite the live entries of the log's oldest segment at the head, if lagging groups prevent its deletion."""
        assert self._persister is not None
        # When the node is stopping, a flush can finish after the log writer has been closed.
        pending = None if self._is_closed else self._log.relocate(bytes_max)
        if pending is not None and self._persister.submit(ticket := LogWriteTicket(pending, [], self._now_ns())):
            self.on_frames_persisted([ticket])

    def send(self, peer: NodeId, group: GroupId, message: Any) -> None:
        """Send a node-level message with the next turn."""
        self._outbox.put(peer, group, message)
        self.schedule_turn()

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
        """Return the timestamp for new entries, which is never later than the wall clock.

        Safety: the peers' clocks are tracked relative to a local clock. If the local clock jumps, they appear to be
        ahead until their next Pong.
        """
        return self.staleness.correct_for_suspend(self.clock.raw_ns(), min(self.time_ms(), self.clock.wall_ms()))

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
        linked = [peer for peer in peers if self._transport.connected(peer)]
        if self.quiescent.check_and_reset_idle() and self.loads.is_report_current(linked, free_bytes, self._now_ns()):
            return
        replicas = [replica for replica in self.replicas.values() if replica.group != CATALOG_GROUP]
        reported = self.loads.measure(self.node, replicas, free_bytes, self._now_ns(), linked)
        if self.level >= Feature.LOAD_REPORTS:
            for peer in peers:
                self.send(peer, CATALOG_GROUP, reported)

    def ping(self, peers: Iterable[NodeId]) -> None:
        """Send each peer a Ping and the vote promise that its leases rely on.

        The Ping asks how fresh the local state is.
        """
        ping = self.staleness.build_ping(self.quiescent.pinged.next_round(), self._now_ns(), self.clock.wall_ms())
        self.applying.on_ping_sent(ping)
        for peer in peers:
            if self._transport.connected(peer):
                self.staleness.expect_pong(peer)
            self.send(peer, CATALOG_GROUP, self._promise)
            self.send(peer, CATALOG_GROUP, ping)
            if self.level >= Feature.QUIESCENCE:
                self.send(peer, CATALOG_GROUP, NodeHeartbeat(self.health.is_disk_stalled))
        # A lost region closes no connections. Its requests can move on as soon as another leader may be elected.
        cut_off = self.round_trips.remote & self.staleness.peers_silent_for(self.election_timeout_ns)
        for peer in sorted(self.staleness.silent_peers() | cut_off):
            self._forwarding.on_peer_hung(peer, self.has_other_leader)
            for companion in self._companions:
                companion.on_peer_hung(peer)

    def close(self) -> None:
        """Stop running turns, and fail all waiting requests."""
        self._is_closed = True
        error = Draining("this node is stopping")
        for replica in self.replicas.values():
            replica.close(error)
        if self.snapshots is not None:
            self.snapshots.close()
        self._forwarding.close(error)
        for companion in self._companions:
            companion.close()
        self.executors.close()
        self.fairness.close()

    # The turn -------------------------------------------------------------------------------------

    def _run_turn_guarded(self) -> None:
        self._is_scheduled = False
        if self._is_closed:
            return
        try:
            self._execute_turn()
        except Exception as error:  # noqa: BLE001  # Edge: a replica in an unknown state must not go on.
            self._is_closed = True
            self._on_fatal(error)

    def _execute_turn(self) -> None:
        now_ns = self._now_ns()
        self.metrics.turns.value += 1
        if self._inbox:
            inbox, self._inbox = self._inbox, []
            for peer, items in inbox:
                self._handle_frame(peer, items, now_ns)
        if self._durable:
            self._process_durable_frames(now_ns)
        if self._is_tick_due:
            self._process_tick(now_ns)
        for peer, group, forward in self._forwarding.take_messages(now_ns, self.level):
            self._outbox.put(peer, group, forward)
        if self._patient and any(replica.proposals.is_due for replica in self._touched.values()):
            self._piggyback_non_urgent()
        touched = [replica for replica in self._touched.values() if self.is_hosting(replica)]
        self._touched = {}
        has_heavy = bool(self.fairness.backlogs)
        for replica in touched:
            if replica.proposals.is_due and not (has_heavy and self._heavy.is_heavy(replica)):
                self._propose_queued(replica, now_ns)
            if replica.reads.asking:
                self._context += 1
                replica.request_read_index(self._context, now_ns)
        self._send_and_persist(touched, now_ns)
        if has_heavy:
            touched = self._defer_heavy(touched, now_ns)
        self._apply_committed(touched, now_ns, APPLY_SLICE_MS * NS_PER_MS, UNLIMITED_EFFORT)
        if self._heavy.granted is not None:
            self._serve_deferred(self._heavy.take_granted())
        if self.snapshots is not None and self.snapshots.run_turn(now_ns):
            self.schedule_turn()

    def _defer_heavy(self, replicas: list[Replica], now_ns: int) -> list[Replica]:
        """Set aside the replicas that must wait for the turn of a heavy tenant, and return the others."""
        others = []
        for replica in replicas:
            if self._heavy.try_defer(replica, now_ns):
                self._reschedule(replica, now_ns, has_more=False)
            else:
                others.append(replica)
        return others

    def _serve_deferred(self, deferred: Iterable[Replica]) -> None:
        """Propose and apply a limited amount for the replicas of one heavy tenant."""
        now_ns = self._now_ns()
        replicas = [replica for replica in deferred if self.is_hosting(replica)]
        bytes_left = self._heavy.proposal_bytes_max
        proposed: list[Replica] = []
        for replica in replicas:
            if replica.proposals.is_due and bytes_left > 0:
                before = replica.proposals.in_flight_bytes
                self._propose_queued(replica, now_ns, bytes_left)
                bytes_left -= replica.proposals.in_flight_bytes - before
                proposed.append(replica)
        ticket = self._send_and_persist(replicas, now_ns)
        if ticket is not None and proposed:
            self._heavy.on_frame_submitted(ticket)
        self._apply_committed(replicas, now_ns, ROUND_NS // 2, HEAVY_EFFORT_US_MAX)
        self._move_to_back(proposed)

    def _propose_queued(self, replica: Replica, now_ns: int, bytes_max: int | None = None) -> None:
        time_ms = self.entry_time_ms()
        is_early = self.clock.wall_ms() - time_ms > WALL_CLOCK_SKEW_MS_MAX
        if is_early and self.staleness.is_suspend_unconfirmed(now_ns, self.clock.raw_ns()):
            # The clock has jumped. If the machine really was suspended, the earlier timestamp would make new
            # idempotency keys fail (`key_ahead`). Wait for the peers' clocks, and retry on the next tick.
            replica.proposals.is_due = False
        else:
            if self.health.is_disk_full or self.loads.full:
                self._reserve.reject_if_out_of_space(replica, self.level)
            replica.proposals.round_trip_ns = self.round_trips.to_quorum_ns(replica.core.configuration.voters)
            served_us = replica.served_us
            replica.propose(time_ms, now_ns, self.level, bytes_max)
            if (tenant := self.tenants.by_group.get(replica.group)) is not None:
                tenant.charge((replica.served_us - served_us) * NS_PER_US)

    def _piggyback_non_urgent(self) -> None:
        """Add the non-urgent proposals to this turn, which writes a log frame and sends messages anyway."""
        patient, self._patient = self._patient, {}
        for replica in patient.values():
            replica.proposals.is_due = bool(replica.proposals.queued)
        self._touched.update(patient)

    def _handle_frame(self, peer: NodeId, items: list[tuple[GroupId, Any]], now_ns: int) -> None:
        boot_id = self._transport.peer_boot_id(peer)
        if peer not in self._epochs or self._epochs[peer] != boot_id:
            self._epochs[peer] = boot_id
            self._on_peer_restarted(peer)
            self.quiescent.on_peer_restarted(peer, now_ns)
        for group, message in items:
            kind = type(message)
            if kind is ForwardRequest:
                self._propose_forwarded(peer, message, now_ns)
            elif kind is ForwardResponse:
                self._forwarding.on_response(message)
            elif kind is Ping:
                self._on_ping(peer, message, now_ns)
            elif kind is Pong:
                self.staleness.on_pong(peer, message, now_ns, self.clock.raw_ns())
                self.round_trips.record(peer, now_ns - message.sent_ns)
            elif kind is ReplicaLoads:
                self.loads.record_report(peer, message)
                self._transfer_leadership_if_full(peer, now_ns)
            elif kind is HeartbeatBatch:
                self._on_heartbeats(peer, message, now_ns)
            elif kind is HeartbeatResponseBatch:
                self._on_heartbeat_responses(peer, message, now_ns)
            elif kind is TracedForwardRequest:
                parents = [] if self.tracer is None else [*map(self.tracer.resume, message.parents)]
                self._propose_forwarded(peer, message.request, now_ns, parents)
            elif kind in self._services:
                self._services[kind](peer, group, message)
            else:
                self._step_replica(peer, group, message, now_ns)

    def _on_ping(self, peer: NodeId, ping: Ping, now_ns: int) -> None:
        pong = self.staleness.on_ping(peer, ping, self.awake_replicas.values(), now_ns, self.clock.wall_ms())
        if self.renamed_at:
            pong = pong._replace(commits=self._omit_missed_renames(peer, pong.commits))
        self._outbox.put(peer, CATALOG_GROUP, pong)
        self.applying.on_ping_received(peer, self.awake_replicas.values(), now_ns)
        self.quiescent.wake_lagging_replicas(peer, ping.applied, now_ns)
        # Within one region, it is cheaper to wake a group for the rare read that needs its age.
        is_wanted = self.level >= Feature.QUIESCENT_INDEXES and bool(self.round_trips.remote)
        if is_wanted and (ends := self._omit_missed_renames(peer, self.quiescent.list_last_indexes(ping.applied))):
            self._outbox.put(peer, CATALOG_GROUP, QuiescentIndexes(ping.sent_ns, ends))

    def _omit_missed_renames(
        self, peer: NodeId, indexes: Iterable[tuple[GroupId, Index]]
    ) -> tuple[tuple[GroupId, Index], ...]:
        """Omit the groups that a peer may know under an old name, so that it cannot take its replicas for fresh."""
        return tuple([each for each in indexes if not self._may_have_missed_rename(peer, each[0])])

    def _on_quiescent_indexes(self, peer: NodeId, _group: GroupId, report: QuiescentIndexes) -> None:
        self.staleness.on_quiescent_indexes(peer, report, self.replicas, self._now_ns())

    def _transfer_leadership_if_full(self, peer: NodeId, now_ns: int) -> None:
        """If this node's disk is full, transfer the groups it leads to a peer that has free space and is caught up.

        A core transfers leadership only once, because it does not know which nodes have space, and it may have been
        reelected since. If a quorum is full, this node keeps leading and rejects writes: under the peer, they would
        wait and fill its log. A peer with a wrong clock is acceptable, because it accepts writes, and hands over to a
        better node if there is one.
        """
        if not self.health.is_disk_full or not self.loads.free_bytes(peer):
            return
        for group, replica in self.replicas.items():
            core = replica.core
            if not replica.is_leader or (self.staleness.applied_index(peer, group) or 0) < core.commit_index:
                continue
            roomy = [node for node in core.configuration.voters if node != self.node and self.loads.free_bytes(node)]
            if has_quorum(core.configuration, roomy):
                core.transfer_leadership(peer, now_ns)
                self._touched[group] = replica

    def _on_heartbeats(self, peer: NodeId, message: HeartbeatBatch, now_ns: int) -> None:
        """Answer the heartbeats that take the fast path, and step the core for the others."""
        answer, news = try_heartbeats_fast_path(self.replicas, peer, message, now_ns)
        if answer is not None:
            self._outbox.put(peer, CATALOG_GROUP, answer)
        for group, beat in news:
            self._step_replica(peer, group, beat, now_ns)

    def _on_heartbeat_responses(self, peer: NodeId, message: HeartbeatResponseBatch, now_ns: int) -> None:
        """Offer each heartbeat response to its core's fast path, and step the core if that does not apply."""
        for group, response in split_heartbeat_responses(message):
            replica = self.replicas.get(group)
            if replica is None or not replica.core.try_fast_heartbeat_response(peer, response, now_ns):
                self._step_replica(peer, group, response, now_ns)

    def _step_replica(self, peer: NodeId, group: GroupId, message: Any, now_ns: int) -> None:
        replica = self.replicas.get(group)
        if replica is None:
            self._unknown_groups.add(peer, group, message)
            return
        if self.health.is_disk_full:
            self._reserve.update(replica, self.level)
        kind = type(message)
        if kind is FullyReplicatedIndex:
            replica.matched_everywhere = max(replica.matched_everywhere, message.index)
            return
        if kind is CommitNotifyRequest:
            for_ms = min(message.for_ms, COMMIT_REPORTING_MS_MAX)
            replica.core.push_commits_until(peer, now_ns + for_ms * NS_PER_MS, now_ns)
            self._touched[group] = replica
            return
        if kind is StateDigest:
            self._digests.record_peer_digest(peer, group, message, replica.core.configuration.voters)
            return
        if kind is VoteRequest and self._may_have_missed_rename(peer, group):
            return  # Refuse the vote: as leader, the peer would serve its own clients under the old name.
        if kind is ReadIndexRequest:
            replica.used_ns = now_ns
            if self._may_have_missed_rename(peer, group):
                refusal = ReadIndexResponse(message.term, message.context, Index(0), message.boot_id)
                self._outbox.put(peer, group, refusal)
                return
            answer = replica.core.try_fast_read_request(peer, message, now_ns)
            if answer is not None:
                self._outbox.put(peer, group, answer)
                return
        elif kind is ReadIndexResponse:
            index = replica.core.try_fast_read_response(message)
            if index is not None and replica.confirm_reads(message.context, index):
                return
        replica.core.step(peer, message, now_ns)
        self._touched[group] = replica

    def _propose_forwarded(
        self, peer: NodeId, request: ForwardRequest, now_ns: int, parents: Sequence[Span | None] = ()
    ) -> None:
        """Propose the commands that a peer has forwarded."""
        served = IncomingForward(peer, request, self.send)
        if (self.staleness.applied_index(peer, CATALOG_GROUP) or 0) < self.access_index:
            # The peer may have authenticated a user whose access has since been revoked. It retries once it has caught
            # up.
            served.reject_all(NoLeader(f"node {peer} does not know the newest change of access yet"))
            return
        if self._may_have_missed_rename(peer, request.group):
            served.reject_all(NoLeader(f"node {peer} does not know yet that the database was renamed"))
            return
        replica = self.replicas.get(request.group)
        if served.propose(replica, now_ns, is_draining=self.is_draining, parents=parents):
            self._touched[request.group] = self.replicas[request.group]

    def _may_have_missed_rename(self, peer: NodeId, group: GroupId) -> bool:
        """Return whether a peer may have missed the rename of a group's database.

        That matters because another database may now have the old name.
        """
        index = self.renamed_at.get(group)
        return index is not None and (self.staleness.applied_index(peer, CATALOG_GROUP) or 0) < index

    def _on_peer_restarted(self, peer: NodeId) -> None:
        """Stop leases from relying on a restarted peer until it has sent its vote promise.

        Release 0.1.0 sends no promise, and is assumed to have this node's election timeout.
        """
        sends_promises = (self._transport.wire_version(peer) or 0) >= MESSAGE_VERSIONS[VotePromise]
        self._on_vote_promise(peer, CATALOG_GROUP, VotePromise(0) if sends_promises else self._promise)

    def _on_vote_promise(self, peer: NodeId, _group: GroupId, promise: VotePromise) -> None:
        """Limit the leases that rely on a peer to the duration of its vote promise.

        Promises can differ, because operators change the election timeout one node at a time.
        """
        if self._promises_ms.get(peer) != promise.for_ms:
            self._promises_ms[peer] = promise.for_ms
            for replica in self.replicas.values():
                replica.core.on_vote_promise(peer, promise.for_ms * NS_PER_MS)

    def _on_alive(self, peer: NodeId, _group: GroupId, alive: NodeHeartbeat) -> None:
        # Require two-way contact: a peer that cannot hear this node would never confirm quiescence, and would keep all
        # its groups awake.
        if not alive.is_disk_stalled and self.is_peer_responsive(peer):
            self.quiescent.liveness.record_message(peer)

    def _process_durable_frames(self, now_ns: int) -> None:
        tickets, self._durable = self._durable, []
        for done in tickets:
            self._acknowledge_durable_frame(done, now_ns)
            # Safety: a removed replica must not displace a later replica of the same group in `_touched`.
            waiting = [*[note.replica for note in done.notes], *self._heavy.on_frame_durable(done)]
            self._touched.update((replica.group, replica) for replica in waiting if self.is_hosting(replica))

    def _acknowledge_durable_frame(self, ticket: LogWriteTicket, now_ns: int) -> None:
        """Report a durable frame to the log and the cores, and queue the messages that waited for it."""
        self._log.durable(ticket.pending)
        for note in ticket.notes:
            replica: Replica = note.replica
            if self.is_hosting(replica):
                replica.core.on_persisted(note.mark, now_ns)
                self._outbox.put_all(replica.group, note.messages)

    def _process_tick(self, now_ns: int) -> None:
        self._is_tick_due = False
        self.fairness.tick()
        self.usage.tick(self.round_trips)
        assert self._persister is not None
        if self.health.state_refuses_since_ns is not None and not any(
            each.is_busy for each in self.awake_replicas.values()
        ):
            # The replica whose write the engine rejected has been removed, or is receiving a snapshot.
            self.health.state_refuses_since_ns = None
        verdict = self.health.check(now_ns, self._persister.oldest_submitted_ns(), self.wall_skew_ms())
        verdict = verdict._replace(is_stopping=self.is_draining)
        hands_over = verdict.is_stopping or verdict.is_wall_clock_skewed or verdict.is_state_hung
        if hands_over:
            voters = {node for replica in self.awake_replicas.values() for node in replica.core.configuration.voters}
            verdict = verdict._replace(unfit=frozenset(node for node in voters if not self.can_lead(node)))
        self._forwarding.fail_expired(now_ns)
        if verdict.is_clock_suspect:
            self.staleness.on_clock_suspect()
        self.quiescent.tick(verdict, self.loads.full, now_ns, is_unfit=hands_over or self.health.is_disk_full)
        concerns_all, may_quiesce = (
            verdict.affects_all_replicas,
            self.level >= Feature.QUIESCENCE and not verdict.has_events,
        )
        due = [replica for replica in self.awake_replicas.values() if replica.due_ns <= now_ns or concerns_all]
        later = select_postponed_groups(due, now_ns)
        for replica in due:
            if replica.group not in later or replica.due_ns == 0 or concerns_all:
                own = verdict
                if hands_over:
                    behind = (
                        self._find_voters_not_ahead(replica)
                        if verdict.is_state_hung
                        else self.applying.find_lagging_voters(replica)
                    )
                    own = verdict._replace(unfit=verdict.unfit | behind)
                if may_quiesce and replica.is_leader:
                    self.quiescent.quiesce_if_idle(replica, now_ns)
                replica.tick(own, now_ns, may_campaign=replica.group not in later)
                # The core's remaining work is collected, and its next due time set, at the end of this turn.
                self._touched[replica.group] = replica
        if self.snapshots is not None:
            self.snapshots.tick(now_ns)

    def _find_voters_not_ahead(self, replica: Replica) -> set[NodeId]:
        """Return the voters that have applied no more than this node.

        Their engines may be hung too, for example under a load that overwhelms all nodes. Transferring to them would
        only pass leadership around in circles.
        """
        reported, own = self.staleness.applied_index, replica.machine.applied_index
        return {node for node in replica.core.configuration.voters if (reported(node, replica.group) or 0) <= own}

    def _send_and_persist(self, touched: Iterable[Replica], now_ns: int) -> LogWriteTicket | None:
        """Send the messages and submit the log frame. If the write completes inline, also send what waited for it.

        Return the frame's ticket if it is not durable yet.
        """
        assert self._persister is not None
        while True:
            records, notes = self._collect_ready(touched)
            # Send before writing, so that the peers write to their disks in parallel with this node.
            self._outbox.send()
            if not records:
                return None
            ticket = LogWriteTicket(self._log.append(records), notes, now_ns)
            if not self._persister.submit(ticket):
                return ticket
            now_ns = self._now_ns()
            self._acknowledge_durable_frame(ticket, now_ns)

    def _collect_ready(self, touched: Iterable[Replica]) -> tuple[list[LogRecord], list[PostPersistWork]]:
        """Collect every Ready. Return the records for one shared log frame, and put the messages into the outbox."""
        records, self._records = self._records, []
        notes: list[PostPersistWork] = []
        roles: list[tuple[GroupId, RoleChange]] = []
        for replica in touched:
            if not (replica.core.has_ready() and self.is_hosting(replica)):
                continue
            ready = replica.core.take_ready()
            self._outbox.put_all(replica.group, ready.messages)
            if self.snapshots is not None and (ready.snapshots or ready.installed is not None):
                self._handle_ready_snapshots(self.snapshots, replica, ready)
            replica.handle_ready(ready)
            if ready.role is not None and ready.role != replica.logged_role:
                replica.logged_role = ready.role
                roles.append((replica.group, ready.role))
            task = ready.persist
            if task is not None:
                if task.entries and (uncached := replica.machine.find_uncached_for_entries(task.entries)):
                    self._prefetch_for_entries(replica, task.entries[0].index, uncached)
                records.append(build_persist_record(replica.group, task))
                notes.append(PostPersistWork(replica, task.mark, task.messages_after))
        if roles:
            self.metrics.record_role_changes(roles)
        return records, notes

    def _handle_ready_snapshots(self, snapshots: SnapshotHost, replica: Replica, ready: Ready) -> None:
        """Start the requested snapshots, and activate an installed snapshot before the entries after it are handled."""
        if ready.snapshots:
            snapshots.queue_snapshots(replica, ready.snapshots)
        if ready.installed is not None:
            snapshots.activate_installed(replica, ready.installed)
            self._on_applied(replica)

    def _prefetch_for_entries(self, replica: Replica, first: Index, uncached: UncachedKeys) -> None:
        """Load what newly appended entries will read, while they are replicated. Their apply waits for that."""
        replica.prefetching.append(first)
        self.executors.prefetch(uncached).add_done_callback(partial(self._on_prefetched, replica, first))

    def _on_prefetched(self, replica: Replica, first: Index, future: asyncio.Future[None]) -> None:
        replica.prefetching.remove(first)
        error = None if future.cancelled() else future.exception()
        if self._is_closed:
            return
        if error is not None:
            self.fail(error)
        elif self.is_hosting(replica):
            self.schedule_replica(replica)

    def _compute_entry_in_thread(self, replica: Replica) -> None:
        """Compute the effects of a replica's next entry in a thread, because it would block the event loop too long."""
        self.metrics.entries_beside.value += 1
        machine = replica.machine
        tenant = self.tenants.by_group.get(replica.group)
        future = self.executors.run_apply(tenant, machine.compute_next_entry, replica.to_apply[0])
        future.add_done_callback(partial(self._on_entry_computed, replica, machine))

    def _on_entry_computed(self, replica: Replica, machine: StateMachine, future: asyncio.Future[None]) -> None:
        if future.cancelled() or self._is_closed:
            return
        error = future.exception()
        if not self.is_hosting(replica) or replica.machine is not machine:
            # A snapshot has replaced that state, or the replica was removed, so the result is not needed.
            return
        if error is not None:
            self._is_closed = True
            self._on_fatal(error)
            return
        replica.is_working_out = False
        self.schedule_replica(replica)

    def _apply_committed(self, touched: Iterable[Replica], now_ns: int, budget_ns: int, effort_max: int) -> None:
        """Apply at least one slice, and more until the time budget is used up. The next turn continues."""
        until_ns = self._now_ns() + budget_ns
        served: list[Replica] = []
        short: list[Replica] = []
        for replica in touched:
            if not self.is_hosting(replica):
                continue  # Removed by a catalog entry that was applied earlier in this loop.
            has_more = replica.should_apply_now(now_ns)
            if has_more and (not served or self._now_ns() < until_ns + budget_ns):
                served.append(replica)
                has_more = self._apply_slices(replica, until_ns, now_ns, effort_max)
            elif has_more and len(replica.to_apply[0].payload) <= SHORT_ENTRY_BYTES_MAX:
                short.append(replica)
            self._reschedule(replica, now_ns, has_more=has_more or replica.proposals.is_due)
        if short:
            # One request can give a long slice to each of 64 shards. A small write must not wait for all of them.
            shortest = min(short, key=lambda each: len(each.to_apply[0].payload))
            self._apply_slices(shortest, until_ns, now_ns, effort_max)
            served.append(shortest)
        if self._touched:
            self._move_to_back(served)
        for replica in touched:
            if self._now_ns() >= until_ns:
                return
            replica.speculate_next_entry()

    def _reschedule(self, replica: Replica, now_ns: int, *, has_more: bool) -> None:
        """Decide when a replica gets its next turn and its next tick."""
        if has_more or replica.core.has_ready() or replica.reads.asking:
            self.schedule_replica(replica)
        replica.reschedule_tick()
        if replica.is_parked or replica.core.can_skip_ticks:
            self._update_parking(replica, now_ns)

    def _move_to_back(self, served: list[Replica]) -> None:
        """Let the replicas that were not served in this turn come first in the next one."""
        for replica in served:
            again = self._touched.pop(replica.group, None)
            if again is not None:
                self._touched[replica.group] = again

    def _update_parking(self, replica: Replica, now_ns: int) -> None:
        """Park or unpark a replica. The log of a group that has become quiescent can be truncated."""
        # A follower can become quiescent before its own catalog has reached the required cluster version.
        may_park = self.level >= Feature.QUIESCENCE or replica.is_parked or replica.core.is_quiescent
        if may_park and self.quiescent.update_parking(replica, now_ns):
            self.staleness.on_quiescent(replica)
            if replica.is_leader:
                self.broadcast_match_index(replica)

    def _apply_slices(self, replica: Replica, until_ns: int, now_ns: int, effort_max: int) -> bool:
        """Apply at least one slice of a replica; return whether it has more to do now."""
        before, before_bytes = replica.applied_entries, replica.applied_bytes
        tenants = self.tenants
        started_ns = tenants.cpu_ns()
        has_more = replica.apply_until(until_ns, now_ns, self._now_ns, effort_max)
        if (tenant := tenants.by_group.get(replica.group)) is not None:
            tenant.charge(tenants.cpu_ns() - started_ns + (replica.applied_bytes - before_bytes) * LOG_COST_NS_PER_BYTE)
        if replica.applied_entries != before:
            self.metrics.applied_entries.value += replica.applied_entries - before
            self.metrics.applied_bytes.value += replica.applied_bytes - before_bytes
            self._digests.broadcast_new_digest(replica, self._outbox.put)
            self._on_applied(replica)
            self.health.state_refuses_since_ns = None
        elif replica.is_busy and self.health.state_refuses_since_ns is None:
            self.health.state_refuses_since_ns = now_ns
        if replica.is_working_out:
            self._compute_entry_in_thread(replica)
        return has_more
