"""Mutants of the Raft core. Each one changes the core in one place, and the tests must catch it.

`python -m tests.raft.mutants [SEEDS] [WORDS]` runs random simulations against every mutant (or only those whose name
contains WORDS), and prints a table of the results.
"""

from __future__ import annotations

import sys
import time

from .edge_mutants import EDGE_MUTANTS
from .membership_mutants import MEMBERSHIP_MUTANTS
from .planting import Mutant, directed_test_catches, seed_that_catches

M = Mutant
CORE_MUTANTS = (
    # The lease
    M(
        "a lease without the clock check",
        "lease",
        "return now_ns < self.until_ns and not self.is_off",
        "return self.until_ns > 0 and not self.is_off",
        "test_lease:test_lease_expires_by_the_clock_without_any_tick",
        first_seed=46,
    ),
    M(
        "a lease from the time of the reply",
        "leader",
        "self.lease.on_ack(peer, sent_ns, read_round)",
        "self.lease.on_ack(peer, now_ns, read_round)",
        "test_lease:test_lease_counts_from_the_send_time_that_a_quorum_acknowledged",
        first_seed=46,
    ),
    M(
        "a lease kept after a transfer (L1)",
        "transfer",
        "self._lease.is_off = True",
        "self._lease.is_off = self._lease.is_off",
        "test_lease:test_l1_lease_is_revoked_before_timeout_now_is_sent",
        first_seed=1,
    ),
    M(
        "a forced campaign that stays forced (L1)",
        "election",
        "pre=True, forced=False)",
        "pre=True, forced=True)",
        "test_lease:test_l1_only_the_first_campaign_after_timeout_now_is_forced",
    ),
    M(
        "no vote refusal after boot (L3)",
        "state",
        "elif self.settings.refuse_votes_after_boot:",
        "elif now_ns < 0:",
        "test_lease:test_l3_restarted_follower_refuses_votes_for_an_election_timeout",
    ),
    M(
        "no vote refusal while a leader is heard",
        "state",
        "or now_ns < self.heard_ns + self.settings.election_timeout_ns",
        "",
        "test_lease:test_follower_refuses_votes_for_an_election_timeout_after_a_heartbeat",
        first_seed=97,
    ),
    M(
        "a lease kept by a clock that slept (L4)",
        "core",
        "self._leader.on_clock_suspect(now_ns)",
        "pass",
        "test_lease:test_l4_leader_clock_jump_revokes_the_lease_until_a_new_heartbeat_round",
        first_seed=3,
    ),
    M(
        "no new promise by a clock that jumped (L4)",
        "core",
        "self._state.restart_vote_promise(now_ns)",
        "pass",
        "test_lease:test_l4_follower_clock_jump_restarts_its_vote_refusal_period",
    ),
    M(
        "a leader that votes inside its own lease (L6)",
        "election",
        "or self._leads_by_lease(now_ns)",
        "",
        "test_lease:test_l6_leader_does_not_vote_inside_its_own_lease",
    ),
    M(
        "a lease with a stalled disk (L8)",
        "lease",
        " and not self._state.is_disk_stalled",
        "",
        "test_lease:test_l8_stalled_disk_ends_the_lease_and_the_heartbeats",
    ),
    M(
        "entries sent with a stalled disk (L8)",
        "replication",
        "        if state.is_disk_stalled:\n            return\n        progress.is_held = False",
        "        progress.is_held = False",
        "test_lease:test_l8_stalled_leader_sends_no_entries_that_would_delay_an_election",
    ),
    # Entries held back from some peers
    M(
        "what is held back stays so",
        "leader",
        "        if self._replication.is_holding:\n            self._replication.send_held_entries(now_ns)\n",
        "",
        "test_quorum_first:test_lone_entry_goes_to_the_quickest_peer_and_to_the_other_at_the_next_tick",
    ),
    M(
        "what is held back forgotten while the disk stalls",
        "replication",
        "self.is_holding = self._state.is_disk_stalled",
        "self.is_holding = False",
        "test_quorum_first:test_held_entries_are_not_sent_while_the_disk_is_stalled",
    ),
    M(
        "waiting for a peer that does not answer",
        "quorum_first",
        "if not (progress[peer].is_idle and progress[peer].next_index == entry.index):",
        "if False:",
        "test_quorum_first:test_entry_is_not_held_back_if_the_fast_peer_has_unacknowledged_entries",
    ),
    # Votes and terms
    M(
        "a vote that is not persisted",
        "state",
        "self._hard_state.term != self.term or self._hard_state.vote != self.vote",
        "self._hard_state.term != self.term",
        "test_persistence:test_p1_vote_is_persisted_even_if_its_term_is_already_durable",
        first_seed=6,
    ),
    M(
        "a vote granted before it is durable (P1)",
        "election",
        "state.send_when_durable(sender, response)  # P1",
        "state.send(sender, response)",
        "test_persistence:test_p1_vote_is_granted_only_after_it_is_durable",
        first_seed=0,
    ),
    M(
        "a term spoken of before it is durable (P1)",
        "state",
        "        if self.is_hard_state_durable:\n            self._messages",
        "        if self.term:\n            self._messages",
        "test_persistence:test_p1_heartbeat_of_a_new_term_is_answered_only_after_the_term_is_durable",
        first_seed=4,
    ),
    M(
        "the own vote counted before its fsync (P2)",
        "election",
        "        self._start_vote_round(Role.CANDIDATE)\n",
        "        self._start_vote_round(Role.CANDIDATE)\n        self._votes.add(state.settings.node)\n",
        "test_persistence:test_p2_own_vote_counts_only_after_its_fsync",
        first_seed=2,
    ),
    M(
        "a vote request before persist (P3)",
        "election",
        "state.send_when_durable(peer, request)",
        "state.send(peer, request)",
        "test_persistence:test_p3_vote_request_waits_until_term_and_own_vote_are_durable",
        first_seed=0,
    ),
    M(
        "two votes in a term",
        "election",
        "is_free = state.vote is None or state.vote == sender",
        "is_free = sender != state.settings.node",
        "test_elections:test_3_6_1_one_vote_per_term",
        first_seed=3,
    ),
    M(
        "a vote for a log that is behind",
        "state",
        "return (last_term, last_index) >= (self.log.last_term, self.log.last_index)",
        "return last_index >= 0",
        "test_elections:test_3_6_1_vote_goes_only_to_a_log_that_is_up_to_date",
        first_seed=11,
    ),
    # Log and commit
    M(
        "the commit of an older term by counting",
        "leader",
        "if index <= state.commit_index or index < self.term_start_index:",
        "if index <= state.commit_index:",
        "test_replication:test_3_6_2_entry_of_an_older_term_is_never_committed_by_counting",
        first_seed=7,
    ),
    M(
        "the leader's own log counted before its fsync (P2)",
        "leader",
        "self._match_indexes[state.settings.node] = state.durable_index",
        "self._match_indexes[state.settings.node] = state.log.last_index",
        "test_persistence:test_leader_counts_its_own_entries_only_as_each_persist_task_completes",
        first_seed=9,
    ),
    M(
        "an append acknowledged before its fsync (P1)",
        "follower",
        "if last <= state.durable_index and state.is_hard_state_durable:",
        "if last <= state.log.last_index and state.is_hard_state_durable:",
        "test_persistence:test_p1_append_is_acknowledged_only_after_it_is_durable",
        first_seed=0,
    ),
    M(
        "apply before it is durable here (P7)",
        "state",
        "return min(self.commit_index, self.durable_index)",
        "return self.commit_index",
        "test_persistence:test_p7_committed_entry_is_applied_only_when_locally_durable",
        first_seed=1,
    ),
    M(
        "messages after a failed fsync (P9)",
        "state",
        "        if self.has_failed:\n            self._drop_pending_work()\n",
        "",
        "test_persistence:test_p9_queued_messages_are_not_sent_after_a_failed_fsync",
    ),
    M(
        "a commit index of the disk that is not clamped (P11)",
        "state",
        "min(restored.hard_state.commit, restored.last_index)",
        "restored.hard_state.commit",
        "test_persistence:test_p11_persisted_commit_index_is_clamped_to_the_last_log_index",
    ),
    M(
        "no truncation of a conflict",
        "follower",
        "if log.term_at(entry.index) == entry.term:",
        "if log.term_at(entry.index) <= entry.term:",
        "test_replication:test_conflict_truncates_the_log_and_reports_the_first_truncated_index",
        first_seed=3,
    ),
    M(
        "truncation of matching entries",
        "follower",
        "if log.term_at(entry.index) == entry.term:",
        "if log.term_at(entry.index) > entry.term:",
        "test_replication:test_entries_that_match_are_never_truncated",
        first_seed=11,
    ),
    M(
        "a completion that vouches for a replaced suffix (ABA)",
        "state",
        "task.safe_index = min(task.safe_index, kept)\n        if index",
        "task.safe_index = max(task.safe_index, kept)\n        if index",
        "test_persistence:test_hard_state_task_does_not_mark_a_later_replaced_suffix_as_durable",
    ),
    M(
        "a commit that is not clamped to what was verified",
        "follower",
        "state.advance_commit_index(min(message.commit_index, last))",
        "state.advance_commit_index(min(message.commit_index, state.log.last_index))",
        "test_replication:test_append_commits_only_up_to_its_last_entry",
    ),
    M(
        "a read index that commits an entry of another term",
        "follower",
        "if state.log.matches(index, state.term):",
        "if index <= state.log.last_index:",
        "test_reads:test_read_index_does_not_commit_the_entry_of_an_earlier_leader",
    ),
    M(
        "a commit index in a vote that is not compared",
        "election",
        "and self._state.log.matches(index, term)",
        "and index <= self._state.log.last_index",
        "test_elections:test_commit_index_in_a_vote_counts_only_where_the_terms_agree",
        first_seed=125,
    ),
    M(
        "a quorum off by one",
        "quorum",
        "return count // 2 + 1",
        "return (count + 1) // 2",
        "test_replication:test_3_6_2_majority_of_four_is_three",
        first_seed=11,
    ),
    # Reads
    M(
        "ReadIndex on a round in flight",
        "reads",
        "        self._waiting.append(asker)\n",
        "        (self._askers if self._confirmed < self._replication.round else self._waiting).append(asker)\n",
        "test_reads:test_6_4_read_does_not_join_a_round_already_in_flight",
    ),
    M(
        "ReadIndex before the no-op",
        "reads",
        " or state.commit_index < self._term_start_index:",
        ":",
        "test_reads:test_6_4_new_leader_waits_for_its_no_op",
        first_seed=4,
    ),
    M(
        "a lease read before the no-op",
        "leader",
        "return self.lease.is_valid(now_ns) and self._has_committed_in_term()",
        "return self.lease.is_valid(now_ns)",
        "test_lease:test_lease_needs_a_committed_entry_of_its_own_term",
    ),
    M(
        "a read answered without a round",
        "reads",
        "if progress.acked_round >= number}",
        "if progress.acked_round >= 0}",
        "test_reads:test_6_4_read_is_answered_when_a_quorum_confirms_its_round",
    ),
    M(
        "a refusal of an older term that echoes its round",
        "follower",
        "message._replace(prev_index=NO_INDEX, sent_ns=0, read_round=0)",
        "message",
        "test_regressions:test_rejection_of_an_older_terms_append_does_not_echo_its_round_or_send_time",
    ),
    M(
        "a stale reply of an earlier life accepted",
        "core",
        "if message.boot_id != state.settings.boot_id:",
        "if message.boot_id < 0:",
        "test_reads:test_read_index_response_with_a_stale_boot_id_is_dropped",
    ),
)
MUTANTS = (*CORE_MUTANTS, *MEMBERSHIP_MUTANTS, *EDGE_MUTANTS)


def main(seeds: int, words: str) -> None:
    """Print a table: mutant, whether its directed test catches it, first seed that catches it, seconds."""
    for mutant in MUTANTS:
        if words not in mutant.name:
            continue
        start = time.process_time()
        seed = seed_that_catches(mutant, range(seeds))
        seconds = time.process_time() - start
        caught = directed_test_catches(mutant)
        print(f"| {mutant.name} | {'yes' if caught else 'NO'} | {seed} | {seconds:.1f} |", flush=True)  # noqa: T201


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 2000, " ".join(sys.argv[2:]))
