"""The consensus core of one group on one node. Dispatches events to the handlers of the roles.

Pure and synchronous. The contract with the host is in the package's docstring.
"""

from __future__ import annotations

from collections.abc import Container
from typing import assert_never

from raftdoc.ids import Incarnation, Index, NodeId, Term
from raftdoc.raft.election import Election
from raftdoc.raft.follower import Follower
from raftdoc.raft.installation import SnapshotInstaller
from raftdoc.raft.leader import Leader
from raftdoc.raft.log import EntryReader, LogView
from raftdoc.raft.membership import CatchUpStatus, MembershipChange
from raftdoc.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    HeartbeatResponse,
    Message,
    Quiesce,
    QuiesceAck,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftdoc.raft.quiescence import as_heartbeat, campaign_delay_ns, should_wake_on, try_quiesce_follower
from raftdoc.raft.reads import FollowerReads, ReadIndexWaiter, reject_read
from raftdoc.raft.ready import LogMark, Ready, Rejection, RejectReason, Role
from raftdoc.raft.settings import Configuration, RaftSettings, Random, RestoredRaftState
from raftdoc.raft.snapshots import SnapshotMeta, SnapshotOffer, SnapshotVerdict
from raftdoc.raft.state import STEP_DOWN_BACKOFF_TIMEOUTS, RaftState

NEVER_DUE_NS = 1 << 62
Response = VoteResponse | AppendResponse | HeartbeatResponse | ReadIndexResponse | QuiesceAck


class Raft:
    """One replica's Raft state machine. `now_ns` is the host's monotonic clock, read anew before each call."""

    __slots__ = ("_election", "_follower", "_follower_reads", "_installation", "_leader", "_state")

    def __init__(
        self, settings: RaftSettings, restored: RestoredRaftState, storage: EntryReader, random: Random, now_ns: int
    ) -> None:
        state = RaftState(settings, restored, storage, random, now_ns)
        self._state = state
        self._leader: Leader | None = None
        self._election = Election(state, self._become_leader, self._adopt_commit_index, self._is_leader_with_lease)
        self._follower = Follower(state)
        self._follower_reads = FollowerReads(state)
        self._installation = SnapshotInstaller(state)

    # Events ---------------------------------------------------------------------------------------

    def step(self, sender: NodeId, message: Message, now_ns: int) -> None:
        """Handle a message from a peer."""
        state = self._state
        if state.has_failed:
            return
        kind = type(message)
        if state.is_quiescing and should_wake_on(state, sender, message):
            self._wake_for_message(message, now_ns)
        if kind is AppendEntries:
            self._on_append(sender, message, now_ns)  # type: ignore[arg-type]
        elif kind is VoteRequest:
            self._election.on_request(sender, message, now_ns)  # type: ignore[arg-type]
        elif kind is TimeoutNow or kind is ReadIndexRequest:
            self._on_read_or_timeout_now(sender, message, now_ns)  # type: ignore[arg-type]
        elif kind is Quiesce:
            self._on_quiesce(sender, message, now_ns)  # type: ignore[arg-type]
        else:
            self._on_response(sender, message, now_ns)  # type: ignore[arg-type]
        self._clean_up_after_role_change(now_ns)

    def try_fast_heartbeat(self, sender: NodeId, term: Term, commit_index: Index, now_ns: int) -> bool:
        """Fast path for a heartbeat that only resets the election timer. Return whether it applied.

        If so, the caller may send a HeartbeatResponse immediately, and Ready stays empty. Otherwise nothing has
        changed, and the caller must pass the message to `step`.
        """
        return self._follower.try_fast_heartbeat(sender, term, commit_index, now_ns)

    def try_fast_heartbeat_response(self, sender: NodeId, response: HeartbeatResponse, now_ns: int) -> bool:
        """Fast path for a heartbeat response that only shows that the peer is alive. Return whether it applied.

        If so, Ready stays empty. Otherwise nothing has changed, and the caller must pass the message to `step`.
        """
        state, leader = self._state, self._leader
        if leader is None or state.has_failed or response.term != state.term:
            return False
        return response.boot_id == state.settings.boot_id and leader.try_fast_heartbeat_response(
            sender, response, now_ns
        )

    def tick(self, now_ns: int, *, may_campaign: bool = True) -> None:
        """Run the timers: elections, heartbeats, check-quorum, and the deadline of a leadership transfer.

        With `may_campaign` false, the replica still campaigns on request, and a leader stays leader.
        """
        if self._state.has_failed or self._state.is_quiescent:
            return
        leader = self._leader
        if leader is None:
            self._follower_reads.expire(now_ns)
            if may_campaign:
                self._election.tick(now_ns)
        else:
            leader.tick(now_ns)
            if self._state.role is Role.LEADER and leader.transfer.has_expired(now_ns):
                # L1: the failed transfer revoked this term's lease. Campaign for a new term to get a lease again.
                self._state.become_follower(self._state.term, None)
                self._election.campaign_forced(now_ns)
        self._clean_up_after_role_change(now_ns)

    def propose(self, payload: bytes, time_ms: int, now_ns: int) -> tuple[Term, Index] | Rejection:
        """Append one entry of commands. Return its term and index, or the reason for rejecting it.

        The entry's log time is time_ms, or the previous entry's log time if that is later.
        """
        if self._leader is None:
            return Rejection(RejectReason.NOT_LEADER, self._state.leader)
        if self._state.is_quiescing:
            self.wake(now_ns)
        return self._leader.propose(payload, time_ms, now_ns)

    def request_read_index(self, context: int, now_ns: int) -> None:
        """Request a read index. The result comes in Ready.reads or Ready.failed_reads, unless a message is lost."""
        if self._state.is_quiescing:
            self.wake(now_ns)
        if self._leader is not None:
            self._leader.request_read_index(
                ReadIndexWaiter(None, context, self._state.settings.boot_id, now_ns), now_ns
            )
        else:
            self._follower_reads.send_request(context, now_ns)

    def try_defer_ack(self, sender: NodeId, message: AppendResponse, now_ns: int) -> bool:
        """Record the time of an acknowledgement that cannot advance the commit index. Return
        True if `step` may wait.
        """
        leader, state = self._leader, self._state
        is_current = message.term == state.term and message.boot_id == state.settings.boot_id
        return is_current and leader is not None and leader.try_defer_ack(sender, message, now_ns)

    def try_fast_read_request(
        self, sender: NodeId, message: ReadIndexRequest, now_ns: int, *, commits_read_index: bool = False
    ) -> ReadIndexResponse | None:
        """Fast path: return the response to a follower's ReadIndex request, or None if it must go through `step`.

        `commits_read_index` means that the follower takes the returned index as its commit index, so the leader need
        not send it a heartbeat for that.
        """
        leader, state = self._leader, self._state
        if leader is None or message.term != state.term:
            return None
        if not leader.can_serve_read_immediately(sender, now_ns, commits_read_index=commits_read_index):
            return None
        if state.is_quiescing:
            # The follower has woken up for its read, so the leader must wake up and send heartbeats.
            return None
        return ReadIndexResponse(state.term, message.context, state.commit_index, message.boot_id)

    def try_fast_read_response(self, message: ReadIndexResponse) -> Index | None:
        """Fast path: return the index that this node's read must wait for, or None if the response needs `step`."""
        state = self._state
        is_current = message.term == state.term and message.boot_id == state.settings.boot_id
        if not (is_current and 0 < message.read_index <= state.commit_index):
            return None
        return message.read_index if self._follower_reads.remove_pending(message.context) else None

    def push_commits_until(self, peer: NodeId, until_ns: int, now_ns: int) -> None:
        """Until `until_ns`, send each new commit index to the peer immediately, because a reader there waits for it."""
        if self._leader is not None:
            self.wake(now_ns)
            self._leader.push_commits_until(peer, until_ns, now_ns)

    def is_lease_valid(self, now_ns: int) -> bool:
        """Return whether this node may answer a linearizable read now, if it has applied all that it committed."""
        leader = self._leader
        return leader is not None and leader.is_lease_valid(now_ns)

    def transfer_leadership(
        self, target: NodeId | None, now_ns: int, unfit: Container[NodeId] = ()
    ) -> Rejection | None:
        """Begin a leadership transfer. Without a target, pick the live voter with the longest log, avoiding `unfit`.

        Proposals are rejected until the transfer ends. If it has not succeeded within W, this node campaigns for a new
        term.
        """
        if self._leader is None:
            return Rejection(RejectReason.NOT_LEADER, self._state.leader)
        self.wake(now_ns)
        return self._leader.transfer.begin(target, now_ns, unfit)

    def try_transfer_leadership(self, unfit: Container[NodeId], now_ns: int) -> None:
        """Begin a transfer if a live voter is replicating entries and is not in `unfit`. Otherwise stay leader."""
        if self._leader is not None:
            self._leader.transfer.try_begin(unfit, now_ns)
            if self._leader.transfer.target is not None:
                self.wake(now_ns)

    def change_membership(self, change: MembershipChange, now_ns: int) -> tuple[Term, Index] | Rejection:
        """Begin a membership change. Return the term and index of its first entry, or the reason for rejecting it.

        The remaining steps are automatic, also under a new leader. Ready.membership reports when the final
        configuration is committed.
        """
        if self._leader is None:
            return Rejection(RejectReason.NOT_LEADER, self._state.leader)
        self.wake(now_ns)
        return self._leader.change_membership(change, now_ns)

    def catch_up_status(self, node: NodeId) -> CatchUpStatus:
        """Return whether a learner has caught up enough to become a voter."""
        return CatchUpStatus.UNKNOWN if self._leader is None else self._leader.catch_up_status(node)

    def on_snapshot_status(self, peer: NodeId, ok: bool, now_ns: int) -> None:
        """Report whether the peer has installed the snapshot that Ready.snapshots requested for it."""
        if self._leader is not None:
            self._leader.on_snapshot_status(peer, ok=ok, now_ns=now_ns)

    def on_snapshot_offer(self, sender: NodeId, offer: SnapshotOffer, now_ns: int) -> SnapshotVerdict:
        """Decide whether to accept the snapshot that a leader offers."""
        self.wake(now_ns)
        verdict = self._installation.on_offer(sender, offer, now_ns)
        self._clean_up_after_role_change(now_ns)
        return verdict

    def install_snapshot(self, meta: SnapshotMeta, incarnation: Incarnation, now_ns: int) -> bool:
        """Switch to a snapshot that is complete and durable in `incarnation`. Return False if it is obsolete.

        Ready.installed reports when the switch is durable.
        """
        is_wanted = self._installation.install(meta, incarnation)
        self._clean_up_after_role_change(now_ns)
        return is_wanted

    def campaign(self, now_ns: int) -> None:
        """Campaign now, if allowed, instead of waiting for the timeout."""
        if self._leader is None:
            self.wake(now_ns)
            self._election.campaign(now_ns)
            self._clean_up_after_role_change(now_ns)

    def quiesce(self, now_ns: int) -> None:
        """Let an idle group that this node leads become quiescent. Call before each tick while the group is idle."""
        if self._leader is not None and not self._state.is_quiescent:
            self._leader.quiesce(now_ns)

    def wake(self, now_ns: int) -> None:
        """End quiescence. A leader wakes its followers on its next tick; a follower restarts its election timer."""
        state = self._state
        if not state.is_quiescing:
            return
        if self._leader is not None:
            self._leader.resume(now_ns)
        elif state.is_quiescent:
            state.reset_election_deadline(now_ns)
        state.is_quiescing = state.is_quiescent = False

    def on_liveness(self, live: frozenset[NodeId], now_ns: int) -> None:
        """Record the peers that were heard from within about W. Check `should_wake` afterwards."""
        state = self._state
        state.live = live
        if self._leader is not None or not state.is_quiescing:
            return
        if state.leader in live:
            # The leader is back and nothing happened meanwhile. A short outage must not cause thousands of elections.
            state.is_quiescent = True
        else:
            self._on_leader_lost(now_ns)

    def set_remote_peers(self, peers: frozenset[NodeId]) -> None:
        """Record which peers are in other regions. This affects only latency, never safety."""
        self._state.remote = peers

    def set_read_replicas(self, nodes: frozenset[NodeId], now_ns: int) -> None:
        """Record which learners are permanent. Unlike other learners, they let the group become quiescent."""
        self._state.read_replicas = nodes
        if self._leader is not None:
            self.wake(now_ns)

    def on_peer_restart(self, peer: NodeId, now_ns: int) -> None:
        """Record that a peer has restarted. Check `should_wake` afterwards."""
        if self._leader is not None:
            self._leader.quiescence.on_peer_restart(peer)
        elif self._state.leader == peer:
            self._on_leader_lost(now_ns)
            self.wake(now_ns)

    def on_persisted(self, mark: LogMark, now_ns: int) -> None:
        """Report that the oldest outstanding persist task is durable.

        Tasks must complete in the order in which they were handed out. An AssertionError means a bug in the host.
        """
        if self._state.has_failed:
            return
        self._state.on_persisted(mark)
        if self._leader is not None:
            self._leader.on_persisted(now_ns)
        else:
            self._election.on_persisted(now_ns)
        self._clean_up_after_role_change(now_ns)

    def on_persist_failed(self) -> None:
        """Stop permanently, because the contents of the disk are unknown after a failed write (P9)."""
        state = self._state
        state.has_failed = True
        if self._leader is not None:
            state.become_follower(state.term, None)
            self._close_leader()

    def on_applied(self, index: Index, now_ns: int) -> None:
        """Report that the entries up to index are applied to the state machine."""
        state = self._state
        assert state.applied_index <= index <= state.emitted_index, (state.applied_index, index, state.emitted_index)
        state.applied_index = index

    def on_disk_stalled(self, stalled: bool, now_ns: int) -> None:
        """L8: while the disk is stalled, a leader sends nothing to its followers and has no lease."""
        self._state.is_disk_stalled = stalled

    def on_disk_full(self, full: bool, now_ns: int) -> None:
        """With a full disk, reject proposals and entries, but keep voting.

        A leader tries one transfer, when a live quorum has the whole log. If no other node can lead, it stays leader
        and serves reads until there is space.
        """
        self._state.is_disk_full = full
        self._state.has_handed_over = self._state.may_use_reserve = False

    def use_disk_reserve(self, is_allowed: bool) -> None:
        """Allow or forbid proposals and entries while the disk is full. The host decides which commands to propose."""
        self._state.may_use_reserve = is_allowed

    def on_clock_suspect(self, now_ns: int) -> None:
        """L4: a leader has no lease until a quorum has acknowledged a round sent from now on.

        A follower refuses votes for another W: its clock may have jumped past a promise that a leader's lease depends
        on.
        """
        if self._leader is not None:
            self._leader.on_clock_suspect(now_ns)
        else:
            self._state.restart_vote_promise(now_ns)
            self._follower_reads.on_clock_suspect(now_ns)

    def on_vote_promise(self, peer: NodeId, promise_ns: int) -> None:
        """L9: record how long a peer refuses votes after hearing from a leader. Applies from its next response."""
        shorter_ns = self._state.shorter_promises_ns
        if promise_ns < self._state.settings.election_timeout_ns:
            shorter_ns[peer] = promise_ns
        else:
            shorter_ns.pop(peer, None)

    def on_unreachable(self, peer: NodeId, now_ns: int) -> None:
        if self._leader is not None:
            self._leader.on_unreachable(peer)

    def compact(self, index: Index) -> None:
        """Discard the log up to and including index, which must be durably applied."""
        assert index <= self._state.applied_index, (index, self._state.applied_index)
        self._state.log.compact(index)
        self._state.configurations.compact(index)

    def shrink_log_cache(self, bytes_max: int) -> None:
        """Shrink the in-memory log cache to bytes_max. Entries that are not both committed and durable stay."""
        state = self._state
        state.log.shrink(state.last_applicable_index(), bytes_max)

    def may_compact(self, now_ns: int) -> bool:
        """Return whether the log may be compacted now.

        Safety: a node that has just become the only voter may still owe its former leader a promise not to vote. Until
        that expires, the log must keep the earlier configuration, because a node that was always alone campaigns
        immediately after a restart (L3).
        """
        state = self._state
        return state.configuration.all_voters() != (state.settings.node,) or not state.should_refuse_votes(now_ns)

    def next_tick_due_ns(self) -> int:
        """Return the time before which a tick would do nothing. Later events may make it earlier."""
        state, leader = self._state, self._leader
        if state.has_failed or state.is_quiescent:
            return NEVER_DUE_NS
        if leader is not None:
            # A leader that has stepped down needs a tick to clean up its leader state.
            return leader.next_tick_due_ns() if state.role is Role.LEADER else 0
        return 0 if self._follower_reads.has_pending_requests else state.election_deadline_ns

    def campaign_deadline_ns(self) -> int:
        """Return when this node will campaign if it hears from no leader until then."""
        is_calm = self._leader is not None or self._state.has_failed or self._state.is_quiescent
        return NEVER_DUE_NS if is_calm else self._state.election_deadline_ns

    def is_campaign_overdue(self, now_ns: int) -> bool:
        """Return whether the campaign has been postponed for long enough that another node could have won."""
        return (
            now_ns - self.campaign_deadline_ns()
            >= STEP_DOWN_BACKOFF_TIMEOUTS * self._state.settings.election_timeout_ns
        )

    def has_ready(self) -> bool:
        return self._state.has_ready()

    def take_ready(self) -> Ready:
        """Return the pending work. Each item is returned only once."""
        return self._state.take_ready()

    # Views ----------------------------------------------------------------------------------------

    @property
    def node(self) -> NodeId:
        return self._state.settings.node

    @property
    def role(self) -> Role:
        return self._state.role

    @property
    def is_quiescent(self) -> bool:
        return self._state.is_quiescent

    @property
    def is_leaderless(self) -> bool:
        """Whether this node neither leads nor knows a leader on a live node."""
        return self._leader is None and self._state.leader not in self._state.live

    @property
    def can_skip_ticks(self) -> bool:
        """Whether the group `is_quiescent` or `is_leaderless`.

        Inlined, because the host checks it after every event.
        """
        state = self._state
        return state.is_quiescent or (self._leader is None and state.leader not in state.live)

    @property
    def should_wake(self) -> bool:
        """Whether the host must call `wake` soon (Q5). With many groups, it may spread the calls over time."""
        return self._state.is_quiescent and self._leader is not None and not self._leader.quiescence.is_complete()

    @property
    def term(self) -> Term:
        return self._state.term

    @property
    def vote(self) -> NodeId | None:
        return self._state.vote

    @property
    def leader(self) -> NodeId | None:
        return self._state.leader

    @property
    def commit_index(self) -> Index:
        return self._state.commit_index

    @property
    def applied_index(self) -> Index:
        return self._state.applied_index

    @property
    def durable_index(self) -> Index:
        return self._state.durable_index

    @property
    def last_index(self) -> Index:
        return self._state.log.last_index

    def is_blocked_by_full_disk(self, index: Index) -> bool:
        """Return whether the log ends before index and cannot grow because the disk is full."""
        return self._state.is_disk_full and not self._state.may_use_reserve and index > self._state.log.last_index

    @property
    def log(self) -> LogView:
        return self._state.log

    @property
    def is_installing(self) -> bool:
        """Whether the log has been reset to a snapshot, but Ready.installed has not been handed out yet."""
        return self._state.installing is not None

    @property
    def configuration(self) -> Configuration:
        return self._state.configuration

    @property
    def read_replicas(self) -> frozenset[NodeId]:
        return self._state.read_replicas

    @property
    def has_applied_membership(self) -> bool:
        """Whether this node is a member, and its state includes every entry from before it became one."""
        state = self._state
        applied = state.configurations.configuration_at(state.applied_index)
        node = state.settings.node
        return state.installing is None and node in state.configuration.members() and node in applied.members()

    @property
    def is_configuration_committed(self) -> bool:
        """Return whether this node knows that the configuration in force is committed."""
        return self._state.is_configuration_committed

    def configuration_at(self, index: Index) -> Configuration:
        """Return the configuration in force at index, which must not be below the compaction point.

        Store it in a snapshot at that index, and in the record that compacts the log up to that index.
        """
        return self._state.configurations.configuration_at(index)

    def first_uncommitted_entry(self) -> Entry | None:
        """Return the first entry that is not committed, if there is one and it is in memory."""
        return self._state.log.get_cached(Index(self._state.commit_index + 1))

    @property
    def term_start_index(self) -> Index:
        """The index of the no-op that began this node's term as leader, or 0 if it is not the leader."""
        return Index(0) if self._leader is None else self._leader.term_start_index

    @property
    def lease_until_ns(self) -> int:
        return 0 if self._leader is None else self._leader.lease.until_ns

    def min_match_index(self) -> Index:
        """Return the highest index that every member has durably stored, or 0 if this node is not the leader."""
        return Index(0) if self._leader is None else self._leader.min_match_index()

    def match_indexes(self) -> list[tuple[NodeId, Index]]:
        """Return each peer's match index, or an empty list if this node is not the leader."""
        return [] if self._leader is None else self._leader.match_indexes()

    # Internals ------------------------------------------------------------------------------------

    def _on_append(self, sender: NodeId, message: AppendEntries, now_ns: int) -> None:
        state = self._state
        if message.term < state.term:
            self._follower.reject_stale_term(sender, message)
            return
        if not message.entries and self._follower.try_fast_heartbeat(
            sender, message.term, message.commit_index, now_ns
        ):
            state.send(sender, HeartbeatResponse(message.term, message.sent_ns, message.read_round, message.boot_id))
            return
        assert message.term > state.term or self._leader is None, (sender, message.term, "two leaders in one term")
        self._follower.on_append(sender, message, now_ns)

    def _on_quiesce(self, sender: NodeId, message: Quiesce, now_ns: int) -> None:
        self._on_append(sender, as_heartbeat(message), now_ns)
        if not self._follower_reads.has_pending_requests:
            try_quiesce_follower(self._state, sender, message)

    def _wake_for_message(self, message: Message, now_ns: int) -> None:
        state = self._state
        if self._leader is not None and isinstance(message, VoteRequest):
            # Q4: the quiescent leader's lease has expired, but it still has its followers. It must not vote itself out.
            state.refuse_votes_until_ns = max(state.refuse_votes_until_ns, now_ns + state.settings.election_timeout_ns)
        self.wake(now_ns)

    def _on_leader_lost(self, now_ns: int) -> None:
        """Q3: start the election timer of a quiescent follower."""
        state = self._state
        if state.is_quiescent:
            state.is_quiescent = False
            state.election_deadline_ns = now_ns + campaign_delay_ns(state)

    def _on_read_or_timeout_now(self, sender: NodeId, message: TimeoutNow | ReadIndexRequest, now_ns: int) -> None:
        state = self._state
        if message.term > state.term:
            state.become_follower(message.term, None)
            self._clean_up_after_role_change(now_ns)
        if isinstance(message, ReadIndexRequest):
            if self._leader is not None:
                self._leader.on_read_request(sender, message, now_ns)
            else:
                reject_read(state, ReadIndexWaiter(sender, message.context, message.boot_id, now_ns))
        elif message.term == state.term and state.leader == sender:
            self._election.campaign_forced(now_ns)

    def _on_response(self, sender: NodeId, message: Response, now_ns: int) -> None:
        state = self._state
        if message.boot_id != state.settings.boot_id:
            return  # The response is to an earlier run of this node.
        if message.term > state.term and not _is_pre_vote(message):
            state.become_follower(message.term, None)
            return
        leader = self._leader
        match message:
            case AppendResponse():
                if leader is not None and message.term == state.term:
                    leader.on_append_response(sender, message, now_ns)
            case HeartbeatResponse():
                if leader is not None and message.term == state.term:
                    leader.on_heartbeat_response(sender, message, now_ns)
            case VoteResponse():
                self._election.on_response(sender, message, now_ns)
            case ReadIndexResponse():
                if message.term == state.term:
                    self._follower.on_read_index(sender, message.read_index)
                    self._follower_reads.on_response(message)
            case QuiesceAck():
                if leader is not None and message.term == state.term:
                    leader.quiescence.on_quiesce_ack(sender, message)
            case _:
                assert_never(message)

    def _become_leader(self, now_ns: int) -> None:
        state = self._state
        state.set_role(Role.LEADER, state.settings.node)
        self._leader = Leader(state, now_ns)

    def _adopt_commit_index(self, index: Index) -> None:
        """Adopt a commit index learned from a vote message."""
        if self._leader is None:
            self._state.advance_commit_index(index)

    def _is_leader_with_lease(self, now_ns: int) -> bool:
        """L6: a leader refuses votes during its own lease, and also while quiescent, when it needs no lease."""
        if self._leader is not None and self._state.is_quiescing:
            return True
        return self._leader is not None and self._leader.lease.is_unexpired(now_ns)

    def _clean_up_after_role_change(self, now_ns: int) -> None:
        """Clean up after a change of role or leader: fail the reads that were waiting for the former leader."""
        state = self._state
        if self._leader is not None and state.role is not Role.LEADER:
            self._close_leader()
            state.reset_election_deadline(now_ns)
        self._follower_reads.fail_if_leader_changed()

    def _close_leader(self) -> None:
        if self._leader is not None:
            self._leader.close()
            self._leader = None
            self._state.clear_snapshot_requests()


def _is_pre_vote(message: Response) -> bool:
    """Return whether the message grants a pre-vote. Its term is only the proposed one, so it must not be adopted."""
    return isinstance(message, VoteResponse) and message.pre and message.granted
