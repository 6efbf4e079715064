"""Which messages and decisions must wait for the disk: rules P1-P11 of docs/internals/consensus.md."""

from __future__ import annotations

import pytest

from raftdoc.ids import Index, Term
from raftdoc.raft import Role
from raftdoc.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    HardState,
    HeartbeatResponse,
    VoteRequest,
    VoteResponse,
)
from raftdoc.raft.ready import LogMark

from .lone import HEARTBEAT_MS, N1, N2, N3, SingleCore, entries, entry


def test_p1_vote_is_granted_only_after_it_is_durable() -> None:
    node = SingleCore()
    node.vote_request_from(N2, 1)
    assert node.core.vote == N2
    assert node.take_sent(VoteResponse) == []
    node.persist()
    assert [response.granted for response in node.take_sent(VoteResponse)] == [True]
    assert (node.disk.hard_state.term, node.disk.hard_state.vote) == (1, N2)


def test_p1_vote_is_persisted_even_if_its_term_is_already_durable() -> None:
    node = SingleCore(hard_state=HardState(Term(1)))
    node.vote_request_from(N2, 1)
    assert node.take_sent(VoteResponse) == []
    node.persist()
    node.restart()
    assert node.core.vote == N2


def test_p1_append_is_acknowledged_only_after_it_is_durable() -> None:
    node = SingleCore()
    node.append_from(N2, 1)
    node.persist()
    node.append_from(N2, 1, entries(1, 1, 1))
    assert node.take_sent(AppendResponse) == []
    node.persist()
    assert [response.match_index for response in node.take_sent(AppendResponse)] == [2]


def test_p1_duplicate_append_is_not_acknowledged_before_the_original_is_durable() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.append_from(N2, 1, entries(1, 1))
    assert node.take_sent(AppendResponse) == []
    node.persist(1)
    assert [response.match_index for response in node.take_sent(AppendResponse)] == [1]
    node.persist()
    assert [response.match_index for response in node.take_sent(AppendResponse)] == [1]


def test_p1_already_durable_append_is_acknowledged_immediately() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.persist()
    node.sent.clear()
    node.append_from(N2, 1, entries(1, 1))
    assert [response.match_index for response in node.take_sent(AppendResponse)] == [1]


def test_p1_heartbeat_of_a_new_term_is_answered_only_after_the_term_is_durable() -> None:
    node = SingleCore()
    node.append_from(N2, 3)
    assert node.take_sent(HeartbeatResponse) == []
    node.persist()
    assert len(node.take_sent(HeartbeatResponse)) == 1
    node.append_from(N2, 3)
    assert len(node.take_sent(HeartbeatResponse)) == 1


def test_p1_no_message_reveals_a_term_that_is_not_yet_durable() -> None:
    node = SingleCore()
    node.vote_request_from(N2, 5)
    # These requests are rejected before the vote and term are durable. Sending the rejections would reveal the term.
    node.vote_request_from(N3, 5)
    node.vote_request_from(N3, 5, pre=True)
    node.append_from(N3, 4)
    assert node.sent == []
    node.persist()
    assert len(node.sent) == 4


def test_p2_own_vote_counts_only_after_its_fsync() -> None:
    node = SingleCore()
    node.time_out()
    node.vote_from(N2, pre=True)
    assert node.role is Role.CANDIDATE
    node.vote_from(N2)
    assert node.role is Role.CANDIDATE
    node.persist()
    assert node.is_leader


def test_p2_leaders_own_log_counts_only_after_its_fsync() -> None:
    node = SingleCore().elect()
    _, index = node.propose()
    node.ack_from(N2, index)
    assert node.core.commit_index == index - 1
    node.persist()
    assert node.core.commit_index == index


def test_p2_quorum_of_followers_commits_without_the_leaders_disk() -> None:
    node = SingleCore().elect()
    _, index = node.propose()
    node.ack_from(N2, index)
    node.ack_from(N3, index)
    assert node.core.commit_index == index


def test_p2_single_voter_never_commits_before_its_fsync() -> None:
    node = SingleCore(voters=(N1,))
    node.tick(3000)
    assert node.role is Role.CANDIDATE
    node.persist()
    assert node.is_leader
    assert node.core.commit_index == 0
    node.persist()
    assert node.core.commit_index == 1
    node.propose()
    assert node.core.commit_index == 1


def test_p3_vote_request_waits_until_term_and_own_vote_are_durable() -> None:
    node = SingleCore()
    node.time_out()
    node.sent.clear()
    node.vote_from(N2, pre=True)
    assert node.take_sent(VoteRequest) == []
    node.persist()
    assert (node.disk.hard_state.term, node.disk.hard_state.vote) == (1, N1)
    assert [request.term for request in node.take_sent(VoteRequest)] == [1, 1]


def test_p3_vote_request_waits_for_the_log_that_it_advertises() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.persist()
    node.append_from(N2, 1, entries(2, 1, 1), prev=(1, 1))
    node.tick(3000)
    assert node.role is Role.PRE_CANDIDATE
    assert node.take_sent(VoteRequest) == []
    node.persist()
    assert [request.last_index for request in node.take_sent(VoteRequest)] == [3, 3]


def test_p4_append_is_sent_before_the_leaders_own_fsync() -> None:
    node = SingleCore().elect()
    node.propose()
    assert len(node.take_sent(AppendEntries)) == 2
    assert len(node.disk.pending) == 1


def test_p5_new_term_is_persisted_in_the_same_task_as_its_first_entry() -> None:
    node = SingleCore()
    node.append_from(N2, 4, entries(1, 4))
    task = node.disk.pending[0].task
    assert task.hard_state is not None
    assert task.hard_state.term == 4
    assert task.entries == entries(1, 4)


def test_p6_truncation_and_its_replacement_entries_are_one_persist_task() -> None:
    node = SingleCore(log=entries(1, 1, 1, 1))
    node.append_from(N2, 2, entries(2, 2), prev=(1, 1))
    (pending,) = node.disk.pending
    assert pending.task.truncate_from == 2
    assert pending.task.entries == entries(2, 2)
    node.persist()
    assert node.disk.entries == [entry(1, 1), entry(2, 2)]


def test_p7_committed_entry_is_applied_only_when_locally_durable() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1), commit=1)
    assert node.core.commit_index == 1
    assert node.applied == []
    node.persist()
    assert node.applied == list(entries(1, 1))


def test_p7_leader_applies_what_followers_committed_only_after_its_own_fsync() -> None:
    node = SingleCore().elect()
    node.applied.clear()
    _, index = node.propose()
    node.ack_from(N2, index)
    node.ack_from(N3, index)
    assert node.core.commit_index == index
    assert node.applied == []
    node.persist()
    assert [applied.index for applied in node.applied] == [index]


def slow_follower(count: int, entry_bytes: int = 1 << 18, **changes: object) -> tuple[SingleCore, list[Entry]]:
    """Return a follower that never reports entries as applied, and the entries that it emitted for applying."""
    node = SingleCore(**changes)  # type: ignore[arg-type]
    handed: list[Entry] = []
    for index in range(1, count + 1):
        new = (entry(index, 1, b"x" * entry_bytes),)
        node.core.step(N2, node.heartbeat(1, new=new, prev=(index - 1, min(index - 1, 1)), commit=index), node.now_ns)
        while node.core.has_ready():
            ready = node.core.take_ready()
            if ready.persist is not None:
                node.disk.submit(ready.persist, node.now_ns)
                node.core.on_persisted(node.disk.complete().mark, node.now_ns)
            handed += ready.entries
    assert node.core.commit_index == node.core.durable_index == count
    return node, handed


def test_entries_emitted_for_applying_are_bounded_while_none_are_applied() -> None:
    node, handed = slow_follower(40)
    assert sum(len(entry.payload) for entry in handed) <= 1 << 21
    while handed[-1].index < 40:
        node.core.on_applied(handed[-1].index, node.now_ns)
        assert node.core.has_ready()
        handed += node.core.take_ready().entries
    assert [entry.index for entry in handed] == list(range(1, 41))


def test_small_entries_are_emitted_although_earlier_ones_are_unapplied() -> None:
    _, handed = slow_follower(40, entry_bytes=1000)
    assert len(handed) == 40


def test_committed_durable_entries_are_evicted_from_memory_even_if_unapplied() -> None:
    node, _ = slow_follower(40, cache_bytes_max=1 << 20)
    assert node.core.log.cached_bytes <= (1 << 20) + (1 << 18) + 64


def test_p9_failed_fsync_ends_leadership_and_stops_all_messages() -> None:
    node = SingleCore().elect()
    _, index = node.propose()
    node.read(7)
    assert node.lease_valid
    node.sent.clear()
    node.core.on_persist_failed()
    node.take()
    assert not node.is_leader
    assert not node.lease_valid
    node.ack_from(N2, index)
    node.ack_from(N3, index)
    node.append_from(N2, 9, entries(1, 9))
    node.tick(10_000)
    assert node.core.commit_index == index - 1
    assert node.sent == []


def test_p9_queued_messages_are_not_sent_after_a_failed_fsync() -> None:
    node = SingleCore()
    node.core.step(N2, VoteRequest(Term(1), Index(0), Term(0), Index(0), Term(0), False, False, 7), node.now_ns)  # type: ignore[arg-type]
    node.core.on_persist_failed()
    node.take()
    assert node.sent == []
    assert not node.disk.pending


def test_p9_pending_reads_fail_after_a_failed_fsync() -> None:
    node = SingleCore(leases_enabled=False).elect()
    node.read(7)
    node.core.on_persist_failed()
    node.take()
    assert node.failed_reads == [7]


def test_p11_persisted_commit_index_is_clamped_to_the_last_log_index() -> None:
    node = SingleCore(log=entries(1, 1, 1), hard_state=HardState(Term(1), None, Index(9)))
    assert node.core.commit_index == 2


def test_p11_restored_commit_index_is_at_least_the_applied_index() -> None:
    node = SingleCore(log=entries(1, 1, 1), hard_state=HardState(Term(1), None, Index(0)))
    node.restart(applied_index=2)
    assert node.core.commit_index == 2


def test_each_pipelined_persist_task_makes_only_its_own_entries_durable() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.append_from(N2, 1, entries(2, 1), prev=(1, 1))
    assert len(node.disk.pending) == 2
    node.persist(1)
    assert node.core.durable_index == 1
    node.persist(1)
    assert node.core.durable_index == 2


def test_out_of_order_persist_completion_fails_an_assertion() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.append_from(N2, 1, entries(2, 1), prev=(1, 1))
    with pytest.raises(AssertionError):
        node.core.on_persisted(LogMark(Term(1), Index(2)), node.now_ns)


def test_persist_completion_for_a_replaced_suffix_does_not_advance_durable_index() -> None:
    """The ABA race: entry 2 of term 1 is still being written when term 2 replaces it."""
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1))
    node.persist()
    node.append_from(N2, 1, entries(2, 1), prev=(1, 1))
    node.append_from(N3, 2, entries(2, 2), prev=(1, 1), commit=2)
    node.sent.clear()
    node.persist(1)
    assert node.core.durable_index == 1
    assert [response.match_index for response in node.take_sent(AppendResponse)] == [2]
    # The acknowledgement is valid for term 1. Entry 2 of term 2 is committed but not locally durable, so it is not
    # applied.
    assert [applied.term for applied in node.applied] == [1]
    node.persist(1)
    assert node.core.durable_index == 2
    assert [applied.term for applied in node.applied] == [1, 2]


def test_entries_persisted_in_an_older_term_become_durable_with_the_new_terms_task() -> None:
    """A term change writes a hard state whose mark covers the surviving log, so `durable_index` cannot stall."""
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1, 1))
    node.vote_request_from(N3, 2, last=(2, 1), forced=True)
    node.persist(1)
    assert node.core.durable_index == 0
    node.persist()
    assert node.core.durable_index == 2


def test_new_term_keeps_entries_whose_write_is_in_flight() -> None:
    node = SingleCore()
    node.append_from(N2, 1, entries(1, 1, 1))
    node.append_from(N3, 2, entries(3, 2), prev=(2, 1))
    assert [len(pending.task.entries) for pending in node.disk.pending] == [2, 1]
    node.persist()
    assert node.core.durable_index == 3


def test_crash_between_the_term_and_its_entries_keeps_the_term_and_the_vote() -> None:
    node = SingleCore()
    node.vote_request_from(N2, 3)
    node.append_from(N2, 3, entries(1, 3))
    node.restart(kept_count=1)
    assert (node.core.term, node.core.vote, node.core.last_index) == (3, N2, 0)
    node.tick(2100)
    node.vote_request_from(N3, 3)
    node.persist()
    assert [response.granted for response in node.take_sent(VoteResponse)] == [False]


def test_no_op_of_a_term_is_the_leaders_first_entry() -> None:
    node = SingleCore().elect()
    assert [(applied.kind, applied.payload) for applied in node.applied] == [(EntryKind.NOOP, b"")]
    assert node.core.term_start_index == 1


def test_leader_that_waits_for_its_disk_still_sends_heartbeats() -> None:
    node = SingleCore().elect()
    node.propose()
    node.sent.clear()
    node.tick(HEARTBEAT_MS)
    assert len(node.take_sent(AppendEntries)) == 2


def test_leader_counts_its_own_entries_only_as_each_persist_task_completes() -> None:
    node = SingleCore().elect()
    _, first = node.propose()
    _, second = node.propose()
    node.ack_from(N2, second)
    node.persist(1)
    assert node.core.commit_index == first


def test_hard_state_task_does_not_mark_a_later_replaced_suffix_as_durable() -> None:
    node = SingleCore(log=entries(1, 1, 1, 1))
    node.append_from(N2, 2)
    node.append_from(N2, 2, entries(2, 2), prev=(1, 1))
    assert [pending.task.mark for pending in node.disk.pending] == [LogMark(2, 3), LogMark(2, 2)]
    node.persist(1)
    assert node.core.durable_index == 1
