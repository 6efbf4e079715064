"""The follower's handling of appends and heartbeats.

Source: dissertation 3.5, 5.3 (fast backtracking).
"""

from __future__ import annotations

from raftdoc.errors import HistoryDiffers
from raftdoc.ids import NO_INDEX, NO_TERM, Index, NodeId, Term
from raftdoc.raft.messages import AppendEntries, AppendResponse, Entry, HeartbeatResponse
from raftdoc.raft.ready import Role
from raftdoc.raft.state import RaftState


class Follower:
    __slots__ = ("_read_index", "_read_term", "_state")

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._read_term, self._read_index = NO_TERM, NO_INDEX
        """The latest read index that was beyond the end of this log, and the term in which the leader sent it.

        When the entry at that index arrives, the commit index advances to it.
        """

    def on_append(self, sender: NodeId, message: AppendEntries, now_ns: int) -> None:
        """Handle a heartbeat or entries from the leader of the current term."""
        state = self._state
        state.become_follower(message.term, sender)
        # The promise to refuse votes counts from `now_ns`, which was read after the frame arrived.
        state.heard_ns = now_ns
        state.reset_election_deadline(now_ns)
        if not message.entries:
            self._on_heartbeat(sender, message)
        elif not state.is_disk_full or state.may_use_reserve or _has_no_payload(message.entries):
            self._on_entries(sender, message)
        # With a full disk, accept only no-ops, so that a leader can be elected and serve reads. Other entries get no
        # response, because a rejection would trigger the next probe immediately.

    def try_fast_heartbeat(self, sender: NodeId, term: Term, commit_index: Index, now_ns: int) -> bool:
        """Fast path for a heartbeat that only resets the election timer. Return whether it applied.

        Safety: it applies only when `on_append` would do nothing else, and would respond immediately with the current
        term, which is durable.
        """
        state = self._state
        if state.leader != sender or state.term != term or state.role is not Role.FOLLOWER or state.has_failed:
            return False
        if commit_index > state.commit_index or not state.is_hard_state_durable:
            return False
        if state.is_quiescing:
            return False
        state.heard_ns = now_ns
        state.reset_election_deadline(now_ns)
        return True

    def on_read_index(self, sender: NodeId, index: Index) -> None:
        """Advance the commit index to `index`, the commit index that the leader has reported in a ReadIndex response.

        Safety: the local entry at that index must be of the current term, which proves that the logs match up to it
        (Raft thesis, 3.5). If the entry has not arrived yet, the append that delivers it advances the commit index.
        """
        state = self._state
        if state.leader != sender or index <= state.commit_index:
            return
        if state.log.matches(index, state.term):
            state.advance_commit_index(index)
        else:
            self._read_term, self._read_index = state.term, index

    def _on_heartbeat(self, sender: NodeId, message: AppendEntries) -> None:
        """Acknowledge the heartbeat, and advance the commit index as far as the logs are known to match."""
        state = self._state
        self._check_committed(sender, message.prev_index, message.prev_term)
        if state.log.matches(message.prev_index, message.prev_term):
            state.advance_commit_index(min(message.commit_index, message.prev_index))
        response = HeartbeatResponse(
            term=state.term, sent_ns=message.sent_ns, read_round=message.read_round, boot_id=message.boot_id
        )
        state.send_when_term_durable(sender, response)

    def _on_entries(self, sender: NodeId, message: AppendEntries) -> None:
        state = self._state
        prev_index, prev_term, entries = message.prev_index, message.prev_term, message.entries
        if entries[0].index != prev_index + 1 or entries[-1].index != prev_index + len(entries):
            return  # Malformed: a leader sends only consecutive entries.
        if prev_index < state.commit_index:
            # Committed entries are the same in every leader's log. Skip them, since they may be compacted here.
            skipped = entries[min(len(entries), state.commit_index - prev_index) - 1]
            self._check_committed(sender, skipped.index, skipped.term)
            entries = tuple(entry for entry in entries if entry.index > state.commit_index)
            prev_index = min(state.commit_index, message.entries[-1].index)
            if entries:
                prev_term = state.log.term_at(prev_index)
        if entries and not state.log.matches(prev_index, prev_term):
            self._reject_append(sender, message)
            return
        self._append(entries)
        last = entries[-1].index if entries else prev_index
        state.advance_commit_index(min(message.commit_index, last))
        if self._read_term == state.term and self._read_index > state.commit_index:
            state.advance_commit_index(min(self._read_index, last))
        self._acknowledge(sender, message, last)

    def _check_committed(self, leader: NodeId, index: Index, term: Term) -> None:
        """Stop the node if the leader's entry at index differs from an entry that is committed here.

        Raft never causes this, but an operator can, by starting a node from an old copy of its data that lacks its
        votes and acknowledged entries. This log may then be the only one that still has acknowledged writes.

        Raises:
            HistoryDiffers: the two logs cannot both be right.
        """
        state, log = self._state, self._state.log
        if log.compacted_index <= index <= state.commit_index and log.term_at(index) != term:
            raise HistoryDiffers(
                f"entry {index} of group {state.settings.group} is committed here in term {log.term_at(index)}, and "
                f"node {leader}, which leads now, has another one of term {term}. Acknowledged writes are missing "
                "there, and may be in this directory only: keep it"
            )

    def _append(self, entries: tuple[Entry, ...]) -> None:
        """Truncate conflicting entries and append missing ones. Matching entries stay: they may be acknowledged."""
        state, log = self._state, self._state.log
        for position, entry in enumerate(entries):
            if entry.index <= log.last_index:
                if log.term_at(entry.index) == entry.term:
                    continue
                state.truncate(entry.index)
            for new in entries[position:]:
                state.append(new)
            return

    def _acknowledge(self, sender: NodeId, message: AppendEntries, last: Index) -> None:
        state = self._state
        response = self._build_append_response(message, match_index=last, success=True)
        if last <= state.durable_index and state.is_hard_state_durable:
            state.send(sender, response)
        else:
            # P1: acknowledge only after the entries are durable.
            state.send_when_durable(sender, response)

    def _reject_append(self, sender: NodeId, message: AppendEntries) -> None:
        """Reject an append, with the last index at which the logs may match, so that the leader skips whole terms.

        Entries with a term above prev_term cannot match, and committed entries always match.
        """
        state, log = self._state, self._state.log
        index = max(log.find_conflict_by_term(message.prev_index, message.prev_term), state.commit_index)
        response = self._build_append_response(
            message, success=False, conflict_index=index, conflict_term=log.term_at(index)
        )
        state.send_when_term_durable(sender, response)

    def reject_stale_term(self, sender: NodeId, message: AppendEntries) -> None:
        """Send the current term to a deposed leader. This also unblocks a candidate whose term is above the leader's.

        Safety: the response carries the current term, which the sender may also lead by now. So it must not echo the
        old message's send time or read round, which would count as acknowledgements in this term.
        """
        blank = message._replace(prev_index=NO_INDEX, sent_ns=0, read_round=0)
        self._state.send_when_term_durable(sender, self._build_append_response(blank, success=False))

    def _build_append_response(
        self,
        message: AppendEntries,
        *,
        success: bool,
        match_index: Index = NO_INDEX,
        conflict_term: Term = NO_TERM,
        conflict_index: Index = NO_INDEX,
    ) -> AppendResponse:
        state = self._state
        return AppendResponse(
            term=state.term,
            success=success,
            match_index=match_index,
            prev_index=message.prev_index,
            conflict_term=conflict_term,
            conflict_index=conflict_index,
            last_index=state.log.last_index,
            sent_ns=message.sent_ns,
            read_round=message.read_round,
            boot_id=message.boot_id,
        )


def _has_no_payload(entries: tuple[Entry, ...]) -> bool:
    return not any(entry.payload for entry in entries)
