"""The leader of one term: proposals, commit, heartbeats, and the lease and reads that depend on heartbeats.

Source: dissertation 3.6.2 (commit), 6.2 (check-quorum), 6.4 (reads).
"""

from __future__ import annotations

from collections import deque

from raftdoc.ids import Index, NodeId, Term
from raftdoc.raft.lease import Lease
from raftdoc.raft.membership import CatchUpStatus, MembershipChange, encode_configuration
from raftdoc.raft.messages import AppendResponse, Entry, EntryKind, HeartbeatResponse, ReadIndexRequest
from raftdoc.raft.progress import Progress, ProgressState
from raftdoc.raft.quiescence import Quiescence
from raftdoc.raft.quorum import has_quorum, quorum_value
from raftdoc.raft.reads import LeaderReads, ReadIndexWaiter, complete_read, reject_read
from raftdoc.raft.ready import Rejection, RejectReason
from raftdoc.raft.reconfiguration import Reconfiguration
from raftdoc.raft.replication import Replication
from raftdoc.raft.settings import Configuration
from raftdoc.raft.state import RaftState
from raftdoc.raft.transfer import LeadershipTransfer

STALLED_CHECKS_MAX = 8
"""The quorum checks (two per election timeout) for which broken links may block commits
before the leader steps down.
"""


class Leader:
    """Created when the node wins an election, and discarded when it steps down."""

    __slots__ = (
        "_last_time_ms",
        "_match_indexes",
        "_next_heartbeat_ns",
        "_progress",
        "_quorum_deadline_ns",
        "_reconfiguration",
        "_replication",
        "_stalled_at",
        "_stalled_checks",
        "_state",
        "_uncommitted",
        "_uncommitted_bytes",
        "lease",
        "quiescence",
        "reads",
        "term_start_index",
        "transfer",
    )

    def __init__(self, state: RaftState, now_ns: int) -> None:
        self._state = state
        log, settings = state.log, state.settings
        self.term_start_index = Index(log.last_index + 1)
        self._replication = Replication(state, now_ns)
        self._progress = self._replication.progress
        self._match_indexes: dict[NodeId, int] = {settings.node: state.durable_index}
        """The last durable index of each node. The leader, too, counts only what it has synced (P2)."""
        self.lease = Lease(state)
        self.reads = LeaderReads(state, self._replication, self.term_start_index)
        self.transfer = LeadershipTransfer(state, self._progress, self.lease)
        self.quiescence = Quiescence(state, self._replication)
        self._reconfiguration = Reconfiguration(
            state, self._replication, self.lease, self.transfer, self._append_configuration, now_ns
        )
        self._uncommitted: deque[tuple[Index, int]] = deque()
        self._uncommitted_bytes = 0
        self._charge_inherited_entries()
        self._last_time_ms = log.last_time_ms()
        self._next_heartbeat_ns = now_ns + settings.heartbeat_interval_ns
        self._quorum_deadline_ns = now_ns + settings.election_timeout_ns
        self._stalled_at = state.commit_index
        self._stalled_checks = 0
        """The number of quorum checks in a row that have found entries waiting after the commit index `_stalled_at`."""
        self._append(EntryKind.NOOP, b"", self._last_time_ms, now_ns)

    # Calls from the host --------------------------------------------------------------------------

    def propose(self, payload: bytes, time_ms: int, now_ns: int) -> tuple[Term, Index] | Rejection:
        state = self._state
        has_no_space = state.is_disk_full and not state.may_use_reserve
        if self.transfer.target is not None or has_no_space or state.is_disk_stalled:
            return self._build_rejection()
        budget = state.settings.uncommitted_bytes_max
        if self._uncommitted_bytes and self._uncommitted_bytes + len(payload) > budget:
            return Rejection(RejectReason.OVER_BUDGET, state.settings.node)
        return state.term, self._append(EntryKind.COMMANDS, payload, time_ms, now_ns)

    def change_membership(self, change: MembershipChange, now_ns: int) -> tuple[Term, Index] | Rejection:
        state = self._state
        if self.transfer.target is not None or state.is_disk_full or state.is_disk_stalled:
            return self._build_rejection()
        if not self._has_committed_in_term():
            return Rejection(RejectReason.NOT_READY, state.settings.node)
        reason = self._reconfiguration.rejection_reason(change, now_ns)
        if reason is not None:
            return Rejection(reason, state.settings.node)
        return state.term, self._reconfiguration.begin(change, now_ns)

    def catch_up_status(self, node: NodeId) -> CatchUpStatus:
        return self._reconfiguration.catch_up_status(node)

    def request_read_index(self, asker: ReadIndexWaiter, now_ns: int) -> None:
        """Confirm a read by the lease, or else by the next ReadIndex round. Both need a
        committed entry of this term.
        """
        if self.reads.count >= self._state.settings.read_queue_max:
            reject_read(self._state, asker)
        elif self.is_lease_valid(now_ns):
            complete_read(self._state, asker, self._state.commit_index)
        else:
            self.reads.enqueue(asker, now_ns)

    def is_lease_valid(self, now_ns: int) -> bool:
        return self.lease.is_valid(now_ns) and self._has_committed_in_term()

    def tick(self, now_ns: int) -> None:
        if now_ns >= self._quorum_deadline_ns and not self._check_quorum(now_ns):
            return
        if (
            self._state.is_disk_full
            and not self._state.has_handed_over
            and self.transfer.can_successor_serve_reads(now_ns)
        ):
            self._state.has_handed_over = True
            self.transfer.begin(None, now_ns)
        if self._replication.is_holding:
            self._replication.send_held_entries(now_ns)
        if now_ns >= self._next_heartbeat_ns:
            self._schedule_heartbeat(now_ns)
            # The heartbeats wake the peers that are quiescent already.
            self._state.is_quiescing = False
            self._replication.on_heartbeat_due(now_ns)
            if self.reads.count:
                self.reads.expire(now_ns)
            self._reconfiguration.tick(now_ns)
            if self._reconfiguration.is_busy and self._has_committed_in_term():
                self._reconfiguration.advance(now_ns)

    def quiesce(self, now_ns: int) -> None:
        """Send `Quiesce` instead of the heartbeats that are due, unless the group has pending work."""
        if now_ns >= self._next_heartbeat_ns and self._is_idle() and self.quiescence.are_peers_idle(now_ns):
            self._schedule_heartbeat(now_ns)
            self.quiescence.broadcast_quiesce(now_ns)

    def resume(self, now_ns: int) -> None:
        """Restart the timers after quiescence. Live peers count as active for check-quorum, but not for the lease."""
        self._next_heartbeat_ns = now_ns
        if self._state.is_quiescent:
            self._quorum_deadline_ns = now_ns + self._state.settings.election_timeout_ns
            for peer in self._state.live & self._progress.keys():
                self._progress[peer].heard_ns = now_ns

    def next_tick_due_ns(self) -> int:
        """Return the time of the next tick that has work to do."""
        if self._replication.is_holding or (self._state.is_disk_full and not self._state.has_handed_over):
            return 0
        due_ns = min(self._next_heartbeat_ns, self._quorum_deadline_ns)
        return due_ns if self.transfer.target is None else min(due_ns, self.transfer.deadline_ns)

    def close(self) -> None:
        self.reads.close()

    # Responses from peers -------------------------------------------------------------------------

    def on_append_response(self, sender: NodeId, message: AppendResponse, now_ns: int) -> None:
        progress = self._progress.get(sender)
        # Safety: ignore responses from before the peer was removed and added again. It may have lost those entries.
        if progress is None or not progress.is_current_response(message.sent_ns):
            return
        self._record_peer_response(sender, progress, message.sent_ns, message.read_round, now_ns)
        if message.success:
            if progress.state is ProgressState.SNAPSHOT:
                self._replication.try_leave_snapshot_state(progress, message.match_index)
            progress.update_round_trip_time(now_ns, message.sent_ns)
            if progress.advance_match_index(message.match_index, now_ns):
                self._match_indexes[sender] = message.match_index
                if self._reconfiguration.has_learners:
                    self._reconfiguration.on_matched(sender, message.match_index, now_ns)
                if message.match_index > self._state.commit_index:
                    self._advance_commit(now_ns)
                elif progress.awaits_until_ns > now_ns and message.match_index > progress.told_index:
                    # The peer has just stored entries that are already committed, and does not know that yet.
                    self._replication.send_heartbeat(sender, progress, now_ns)
            if self.transfer.target is not None:
                self.transfer.on_matched(sender)
        elif not self._replication.backtrack(progress, message):
            return
        elif progress.match_index < self._match_indexes.get(sender, 0):
            self._match_indexes[sender] = progress.match_index
        if progress.needs_entries(self._state.log.last_index):
            self._replication.send_missing_entries(sender, progress, now_ns)

    def try_defer_ack(self, sender: NodeId, message: AppendResponse, now_ns: int) -> bool:
        """Return whether an acknowledgement changes nothing urgent, so that it may be handled in the next cycle.

        The round trip is recorded now, so that the deferral does not make the peer look slow.
        """
        progress = self._progress.get(sender)
        if (
            progress is None
            or not message.success
            or message.match_index > self._state.commit_index
            or message.read_round > progress.acked_round
            or progress.needs_entries(self._state.log.last_index)
            or self.transfer.target is not None
            or self._reconfiguration.is_busy
            or progress.awaits_until_ns > now_ns
        ):
            return False
        if progress.is_current_response(message.sent_ns):
            progress.update_round_trip_time(now_ns, message.sent_ns)
        return True

    def on_heartbeat_response(self, sender: NodeId, message: HeartbeatResponse, now_ns: int) -> None:
        progress = self._progress.get(sender)
        if progress is None or self.try_fast_heartbeat_response(sender, message, now_ns):
            return
        self._record_peer_response(sender, progress, message.sent_ns, message.read_round, now_ns)
        if progress.state is ProgressState.PROBE:
            progress.expire_lost_probe(message.sent_ns, self._state.settings.heartbeat_interval_ns)
        self._replication.send_missing_entries(sender, progress, now_ns)

    def try_fast_heartbeat_response(self, sender: NodeId, message: HeartbeatResponse, now_ns: int) -> bool:
        """Fast path for a response that confirms no read round and triggers no append. Return whether it applied."""
        progress = self._progress.get(sender)
        if progress is None or progress.state is not ProgressState.REPLICATE:
            return False
        if message.read_round > progress.acked_round or progress.needs_entries(self._state.log.last_index):
            return False
        self._record_peer_response(sender, progress, message.sent_ns, message.read_round, now_ns)
        return True

    def on_read_request(self, sender: NodeId, message: ReadIndexRequest, now_ns: int) -> None:
        """Handle a follower's ReadIndex request. Also send the commit index if the follower's is out of date."""
        self.request_read_index(ReadIndexWaiter(sender, message.context, message.boot_id, now_ns), now_ns)
        progress = self._progress.get(sender)
        if progress is not None and progress.commit_index < self._state.commit_index:
            if progress.is_held:
                self._replication.send_missing_entries(sender, progress, now_ns)
            if progress.commit_index < self._state.commit_index:
                self._replication.send_heartbeat(sender, progress, now_ns)

    def can_serve_read_immediately(self, sender: NodeId, now_ns: int, *, commits_read_index: bool) -> bool:
        """Return whether a follower's ReadIndex request can be answered without any other message.

        The leader's lease must be valid, and the follower must already have been sent the commit index or, with
        `commits_read_index`, the entries up to it.
        """
        progress = self._progress.get(sender)
        if progress is None:
            return False
        sent_index = progress.next_index - 1 if commits_read_index else progress.commit_index
        return sent_index >= self._state.commit_index and self.is_lease_valid(now_ns)

    def push_commits_until(self, sender: NodeId, until_ns: int, now_ns: int) -> None:
        """Send the commit index to a peer now, and after each commit until `until_ns`."""
        progress = self._progress.get(sender)
        if progress is not None:
            progress.awaits_until_ns = until_ns
            self._replication.send_commit_index(now_ns)

    def on_unreachable(self, peer: NodeId) -> None:
        """Treat the messages in flight to a peer as lost."""
        progress = self._progress.get(peer)
        if progress is not None:
            progress.mark_in_flight_lost()

    def on_snapshot_status(self, peer: NodeId, *, ok: bool, now_ns: int) -> None:
        """Handle the end of a snapshot transfer to a peer."""
        progress = self._progress.get(peer)
        if progress is not None:
            self._replication.on_snapshot_finished(progress, ok=ok, now_ns=now_ns)

    def on_clock_suspect(self, now_ns: int) -> None:
        """L4: suspend the lease until a quorum acknowledges a new round, and restart all timers on the new clock.

        The clock may have jumped in either direction, so only the round number, not the send time, distinguishes
        messages sent before the jump from those sent after it.
        """
        self._replication.round += 1
        self.lease.on_clock_suspect(self._replication.round, now_ns)
        self._reconfiguration.on_clock_suspect(now_ns)
        self.transfer.on_clock_suspect(now_ns)
        self.reads.on_clock_suspect(now_ns)
        self._next_heartbeat_ns = now_ns
        self._quorum_deadline_ns = now_ns + self._state.settings.election_timeout_ns
        for progress in self._progress.values():
            progress.heard_ns = progress.moved_ns = now_ns
            progress.since_ns = progress.born_ns = progress.timed_ns = progress.awaits_until_ns = 0
        # A leader that is a quorum by itself gets no response that would complete this round, so complete it now.
        self.reads.confirm(now_ns)

    def on_persisted(self, now_ns: int) -> None:
        """Count the leader's own log towards the quorum, now that it is durable up to durable_index (P2)."""
        state = self._state
        self._match_indexes[state.settings.node] = state.durable_index
        if state.durable_index > state.commit_index:
            self._advance_commit(now_ns)

    # Internals ------------------------------------------------------------------------------------

    def _schedule_heartbeat(self, now_ns: int) -> None:
        # All groups of a node send heartbeats at the same instants, so that their messages are batched.
        interval_ns = self._state.settings.heartbeat_interval_ns
        self._next_heartbeat_ns = now_ns - now_ns % interval_ns + interval_ns

    def _is_idle(self) -> bool:
        state = self._state
        if state.is_disk_stalled or (state.is_disk_full and not state.has_handed_over):
            return False
        is_busy = self.reads.count or self._reconfiguration.is_busy or self.transfer.target is not None
        return not is_busy and state.commit_index == state.durable_index == state.log.last_index

    def _append(self, kind: EntryKind, payload: bytes, time_ms: int, now_ns: int) -> Index:
        state = self._state
        # Log time never goes back, whatever the leader's clock does.
        self._last_time_ms = max(self._last_time_ms, time_ms)
        entry = Entry(Index(state.log.last_index + 1), state.term, kind, self._last_time_ms, payload)
        state.append(entry)
        if kind is EntryKind.CONFIGURATION:
            self._reconfiguration.on_configuration_appended(now_ns)
        is_lone = not self._uncommitted
        self._uncommitted.append((entry.index, len(payload)))
        self._uncommitted_bytes += len(payload)
        self._replication.send_entry(entry, now_ns, is_lone=is_lone)
        return entry.index

    def _append_configuration(self, configuration: Configuration, now_ns: int) -> Index:
        """Append a configuration, which takes effect immediately. It has the log time of the previous entry."""
        payload = encode_configuration(configuration)
        index = self._append(EntryKind.CONFIGURATION, payload, self._last_time_ms, now_ns)
        # Rebuild the match indexes: a node that is added again starts at 0, whatever it had before its removal.
        known = {peer: progress.match_index for peer, progress in self._progress.items()}
        self._match_indexes = {**known, self._state.settings.node: self._state.durable_index}
        # Under the new configuration, pending reads may already have a quorum.
        self.reads.confirm(now_ns)
        return index

    def _build_rejection(self) -> Rejection:
        """Return why nothing can be appended now, although this node leads."""
        state = self._state
        reason = RejectReason.DISK if state.is_disk_full else RejectReason.DISK_STALLED
        if self.transfer.target is not None:
            reason = RejectReason.TRANSFERRING
        return Rejection(reason, state.settings.node)

    def _charge_inherited_entries(self) -> None:
        """Charge the uncommitted entries of earlier leaders to the uncommitted-bytes budget, until it is exhausted."""
        state, budget = self._state, self._state.settings.uncommitted_bytes_max
        first, last = Index(state.commit_index + 1), state.log.last_index
        while first <= last and self._uncommitted_bytes <= budget:
            for entry in state.log.entries(first, last, state.settings.append_bytes_max):
                self._uncommitted.append((entry.index, len(entry.payload)))
                self._uncommitted_bytes += len(entry.payload)
                first = Index(entry.index + 1)

    def _record_peer_response(
        self, peer: NodeId, progress: Progress, sent_ns: int, read_round: int, now_ns: int
    ) -> None:
        progress.heard_ns = now_ns
        self.lease.on_ack(peer, sent_ns, read_round)
        if read_round > progress.acked_round:
            progress.acked_round = read_round
            self.reads.confirm(now_ns)

    def _check_quorum(self, now_ns: int) -> bool:
        """Step down if no quorum has responded for an election timeout. Return whether this node still leads."""
        state = self._state
        timeout_ns = state.settings.election_timeout_ns
        self._quorum_deadline_ns = now_ns + timeout_ns // 2
        heard = [peer for peer, progress in self._progress.items() if now_ns - progress.heard_ns < timeout_ns]
        if has_quorum(state.configuration, [*heard, state.settings.node]):
            if not self._is_replication_stalled(heard):
                return True
            state.gave_way_at = state.commit_index
        state.become_follower(state.term, None)
        return False

    def _is_replication_stalled(self, heard: list[NodeId]) -> bool:
        """Count one quorum check, and return whether heartbeats reach a quorum while entries have long failed to.

        This happens on links that drop only large packets. Elapsed time alone cannot distinguish that from a slow link,
        a long snapshot or full follower disks, where another leader would do no better. So the check also requires that
        the connections have broken.
        """
        state = self._state
        commit_index = state.commit_index
        if commit_index != self._stalled_at or commit_index == state.log.last_index:
            self._stalled_at, self._stalled_checks = commit_index, 0
            return False
        self._stalled_checks += 1
        if self._stalled_checks <= STALLED_CHECKS_MAX:
            return False
        reached = [peer for peer in heard if not self._progress[peer].is_cut_off(commit_index)]
        return not has_quorum(state.configuration, [*reached, state.settings.node])

    def _advance_commit(self, now_ns: int) -> None:
        """Commit the highest index that is durable on a quorum, if that entry is of this term (dissertation 3.6.2)."""
        state = self._state
        index = Index(quorum_value(state.configuration, self._match_indexes))
        if index <= state.commit_index or index < self.term_start_index:
            return
        had_own = self._has_committed_in_term()
        state.advance_commit_index(index)
        uncommitted = self._uncommitted
        while uncommitted and uncommitted[0][0] <= index:
            self._uncommitted_bytes -= uncommitted.popleft()[1]
        if self._replication.is_awaited and not uncommitted:
            # With uncommitted entries left, a later message carries the commit index anyway.
            self._replication.send_commit_index(now_ns)
        if not had_own:
            self.reads.start_next_round(now_ns)
        if self._reconfiguration.is_busy:
            self._reconfiguration.advance(now_ns)

    def _has_committed_in_term(self) -> bool:
        return self._state.commit_index >= self.term_start_index

    # Views ----------------------------------------------------------------------------------------

    def min_match_index(self) -> Index:
        """Return the highest index that every member has durably stored."""
        members = self._state.configuration.members()
        return Index(min(self._match_indexes.get(node, 0) for node in members))

    def match_indexes(self) -> list[tuple[NodeId, Index]]:
        return [(peer, progress.match_index) for peer, progress in self._progress.items()]
