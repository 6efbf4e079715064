"""ReadIndex (dissertation 6.4) and leadership transfer (3.10)."""

from __future__ import annotations

from raftdoc.ids import BootId, GroupId, Incarnation, Index, Term
from raftdoc.node.health import HealthVerdict
from raftdoc.node.replica import Replica
from raftdoc.raft import Rejection, RejectReason, Role
from raftdoc.raft.messages import AppendEntries, ReadIndexRequest, ReadIndexResponse, TimeoutNow
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.memory import MemoryEngine

from .lone import HEARTBEAT_MS, N1, N2, N3, N4, N5, W_MS, SingleCore, entries


def leader(**changes: object) -> SingleCore:
    """Return a leader without leases, which has committed its no-op."""
    return SingleCore(leases_enabled=False, **changes).elect()  # type: ignore[arg-type]


def sent_read_rounds(node: SingleCore) -> list[int]:
    """Return the ReadIndex round of each AppendEntries that was sent, one per peer."""
    return [message.read_round for message in node.take_sent(AppendEntries)]


# ReadIndex ------------------------------------------------------------------------------------------


def test_6_4_read_is_answered_when_a_quorum_confirms_its_round() -> None:
    node = leader()
    node.read(7)
    assert sent_read_rounds(node) == [1, 1]
    assert node.reads == []
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]


def test_6_4_read_index_is_the_commit_index_at_the_start_of_the_round() -> None:
    node = leader()
    node.read(7)
    _, index = node.propose()
    node.persist()
    node.ack_from(N3, index)
    assert node.core.commit_index == index
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, index - 1)]


def test_6_4_read_index_covers_everything_committed_before_the_read() -> None:
    node = leader()
    _, index = node.propose()
    node.persist()
    node.ack_from(N3, index)
    node.read(7)
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, index)]


def test_6_4_read_does_not_join_a_round_already_in_flight() -> None:
    node = leader()
    node.read(7)
    node.sent.clear()
    node.read(8)
    assert sent_read_rounds(node) == []
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]
    assert sent_read_rounds(node) == [2, 2]
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]
    node.heartbeat_response_from(N3, read_round=2)
    assert node.reads == [(7, 1), (8, 1)]


def test_6_4_one_round_confirms_all_waiting_reads() -> None:
    node = leader()
    node.read(7)
    for context in (8, 9, 10):
        node.read(context)
    node.heartbeat_response_from(N2, read_round=1)
    node.heartbeat_response_from(N2, read_round=2)
    assert [context for context, _ in node.reads] == [7, 8, 9, 10]


def test_6_4_lost_round_is_confirmed_by_a_later_heartbeat() -> None:
    node = leader()
    node.read(7)
    node.sent.clear()
    node.tick(HEARTBEAT_MS)
    assert sent_read_rounds(node) == [1, 1]
    node.heartbeat_response_from(N3, read_round=1)
    assert node.reads == [(7, 1)]


def test_6_4_append_response_also_confirms_a_round() -> None:
    node = leader()
    node.read(7)
    node.propose()
    node.ack_from(N2, 2, read_round=1)
    assert node.reads == [(7, 1)]


def test_6_4_new_leader_waits_for_its_no_op() -> None:
    node = SingleCore(leases_enabled=False).elect(with_own=False)
    node.read(7)
    node.heartbeat_response_from(N2)
    assert node.reads == []
    node.persist()
    node.ack_from(N2, 1)
    assert node.reads == []
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]


def test_6_4_round_started_by_a_clock_jump_confirms_no_reads_before_the_no_op() -> None:
    """Found by seed 64: the round that renews the lease was mistaken for a round that confirms reads."""
    node = SingleCore(leases_enabled=False).elect(with_own=False)
    node.read(7)
    node.core.on_clock_suspect(node.now_ns)
    node.tick()
    node.heartbeat_response_from(N2, read_round=1)
    node.heartbeat_response_from(N3, read_round=2)
    assert node.reads == []
    node.persist()
    node.ack_from(N2, 1, read_round=1)
    node.heartbeat_response_from(N2, read_round=2)
    assert node.reads == [(7, 1)]


def test_6_4_lease_read_uses_the_commit_index_not_the_applied_index() -> None:
    node = SingleCore(leases_enabled=True).elect()
    _, index = node.propose()
    for peer in (N2, N3):
        node.ack_from(peer, index, sent_ns=node.now_ns)
    assert node.core.applied_index < index == node.core.commit_index
    assert node.lease_valid
    node.step(N2, ReadIndexRequest(node.core.term, 5, BootId(4)))
    assert [response.read_index for response in node.take_sent(ReadIndexResponse)] == [index]


def test_6_4_round_in_a_group_of_five_needs_two_distinct_peers() -> None:
    node = leader(voters=(N1, N2, N3, N4, N5))
    node.read(7)
    node.heartbeat_response_from(N2, read_round=1)
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == []
    node.heartbeat_response_from(N3, read_round=1)
    assert node.reads == [(7, 1)]


def test_read_waiting_for_the_no_op_fails_after_an_election_timeout() -> None:
    """A leader can hear from a quorum forever without committing an entry of its term, so reads must time out."""
    node = SingleCore(leases_enabled=False).elect(with_own=False)
    node.read(7)
    for number in range(W_MS // HEARTBEAT_MS):
        assert node.failed_reads == []
        node.tick(HEARTBEAT_MS)
        node.heartbeat_response_from(N2)
        node.read(8 + number)
    assert node.is_leader
    assert node.failed_reads == [7]


def test_read_in_an_unconfirmed_round_fails_after_an_election_timeout() -> None:
    node = leader()
    node.read(7)
    for _ in range(W_MS // HEARTBEAT_MS):
        node.tick(HEARTBEAT_MS)
        node.heartbeat_response_from(N2)
    assert node.is_leader
    assert node.failed_reads == [7]
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == []


def test_6_4_learner_response_does_not_confirm_a_read() -> None:
    node = leader(learners=(N4,))
    node.read(7)
    node.heartbeat_response_from(N4, read_round=1)
    assert node.reads == []


def test_6_4_single_voter_confirms_reads_by_itself() -> None:
    node = SingleCore(voters=(N1,), leases_enabled=False).elect(with_own=False)
    node.persist()
    node.read(7)
    assert node.reads == [(7, 1)]


def test_6_4_response_with_a_stale_boot_id_does_not_confirm_a_read() -> None:
    node = leader()
    node.read(7)
    node.heartbeat_response_from(N2, read_round=1, boot_id=99)
    assert node.reads == []


def test_partitioned_old_leader_answers_no_read_and_fails_all_when_it_steps_down() -> None:
    node = leader()
    node.read(7)
    node.read(8)
    for _ in range(15):
        node.tick(HEARTBEAT_MS)
    assert node.reads == []
    assert node.failed_reads == [7, 8]


def test_reads_fail_when_the_term_changes() -> None:
    node = leader()
    node.read(7)
    node.append_from(N2, 2)
    assert node.failed_reads == [7]


def test_read_queue_of_the_leader_is_bounded() -> None:
    node = leader(read_queue_max=3)
    for context in range(5):
        node.read(context)
    assert node.failed_reads == [3, 4]


def test_read_with_a_valid_lease_is_answered_immediately() -> None:
    node = SingleCore().elect()
    node.read(7)
    assert node.reads == [(7, 1)]
    assert node.sent == []


def test_read_falls_back_to_a_read_index_round_after_the_lease_expires() -> None:
    node = SingleCore().elect()
    node.now_ms += W_MS
    node.read(7)
    assert node.reads == []
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]


# Reads on a follower --------------------------------------------------------------------------------


def read_index_request(context: int, term: int = 1) -> ReadIndexRequest:
    return ReadIndexRequest(Term(term), context, BootId(7))


def follower(**changes: object) -> SingleCore:
    node = SingleCore(**changes)  # type: ignore[arg-type]
    node.append_from(N2, 1)
    node.persist()
    node.sent.clear()
    return node


def test_follower_read_uses_the_read_index_from_its_leader() -> None:
    node = follower()
    node.read(7)
    assert node.sent == [(N2, ReadIndexRequest(Term(1), 7, BootId(1)))]
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(5), BootId(1)))
    assert node.reads == [(7, 5)]


def test_leader_answers_a_followers_read_index_request_after_a_round() -> None:
    node = leader()
    node.step(N3, read_index_request(7))
    node.heartbeat_response_from(N2, read_round=1)
    assert [message for message in node.take_sent_to(N3) if isinstance(message, ReadIndexResponse)] == [
        ReadIndexResponse(Term(1), 7, Index(1), BootId(7))
    ]


def test_leader_with_a_lease_answers_a_read_index_request_immediately() -> None:
    node = SingleCore().elect()
    node.step(N3, read_index_request(7))
    response, heartbeat = node.take_sent_to(N3)
    assert response == ReadIndexResponse(Term(1), 7, Index(1), BootId(7))
    assert isinstance(heartbeat, AppendEntries)
    assert heartbeat.commit_index == 1


def test_read_index_response_repeats_the_commit_index_only_after_a_link_failure() -> None:
    node = SingleCore().elect()
    kinds = []
    for context in range(4):
        if context == 2:
            node.core.on_unreachable(N3, node.now_ns)
        node.sent.clear()
        node.step(N3, read_index_request(context))
        kinds.append([type(message) for message in node.take_sent_to(N3)])
    answer = [ReadIndexResponse]
    assert kinds == [[*answer, AppendEntries], answer, [*answer, AppendEntries], answer]


def test_read_index_fast_path_gives_the_same_response_as_step() -> None:
    node = SingleCore().elect()
    assert node.core.try_fast_read_request(N3, read_index_request(1), node.now_ns) is None, (
        "it has to be told what is committed"
    )
    node.step(N3, read_index_request(1))
    node.sent.clear()
    answer = node.core.try_fast_read_request(N3, read_index_request(2), node.now_ns)
    node.step(N3, read_index_request(2))
    assert node.take_sent_to(N3) == [answer]
    assert node.core.try_fast_read_request(N3, read_index_request(3, term=2), node.now_ns) is None
    node.now_ms += 2 * W_MS
    assert node.core.try_fast_read_request(N3, read_index_request(3), node.now_ns) is None, "there is no lease any more"
    asking = follower()
    asking.append_from(N2, 1, entries(1, 1), commit=1)
    asking.read(7)
    boots_and_indexes = (2, 1), (1, 0), (1, 2), (1, 1), (1, 1)
    answers = [ReadIndexResponse(Term(1), 7, Index(index), BootId(boot)) for boot, index in boots_and_indexes]
    assert [asking.core.try_fast_read_response(each) for each in answers] == [None, None, None, 1, None]


def test_follower_that_commits_its_read_index_is_sent_no_heartbeat() -> None:
    node = SingleCore().elect()
    node.sent.clear()
    answer = node.core.try_fast_read_request(N3, read_index_request(1), node.now_ns, commits_read_index=True)
    node.take()
    assert (answer, node.sent) == (ReadIndexResponse(Term(1), 1, Index(1), BootId(7)), [])


def test_follower_commits_up_to_its_read_index() -> None:
    node = follower()
    node.append_from(N2, 1, entries(1, 1, 1, 1))
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(2), BootId(1)))
    assert node.core.commit_index == 2


def test_read_index_does_not_commit_the_entry_of_an_earlier_leader() -> None:
    node = follower()
    node.append_from(N2, 1, entries(1, 1, 1))
    node.append_from(N3, 2)
    node.step(N3, ReadIndexResponse(Term(2), 7, Index(2), BootId(1)))
    assert node.core.commit_index == 0


def test_read_index_that_overtakes_its_entries_commits_them_as_they_arrive() -> None:
    node = follower()
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(2), BootId(1)))
    node.append_from(N2, 1, entries(1, 1))
    assert node.core.commit_index == 1
    node.append_from(N2, 1, entries(2, 1, 1), prev=(1, 1))
    assert node.core.commit_index == 2


def test_follower_without_a_leader_fails_the_read_immediately() -> None:
    node = SingleCore()
    node.read(7)
    assert node.failed_reads == [7]


def test_follower_rejects_a_read_index_request() -> None:
    node = follower()
    node.step(N3, read_index_request(7))
    assert node.take_sent(ReadIndexResponse) == [ReadIndexResponse(Term(1), 7, Index(0), BootId(7))]


def test_rejected_read_index_request_fails_the_read() -> None:
    node = follower()
    node.read(7)
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(0), BootId(1)))
    assert node.failed_reads == [7]


def test_read_index_request_expires_if_its_response_is_lost() -> None:
    node = follower(read_queue_max=2)
    node.read(7)
    node.read(8)
    for _ in range(12):
        node.append_from(N2, 1)
        node.tick(HEARTBEAT_MS)
    assert node.failed_reads == [7, 8]
    node.read(9)
    assert node.failed_reads == [7, 8]
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(5), BootId(1)))
    assert node.reads == []


def test_read_expires_on_a_follower_that_may_not_campaign() -> None:
    """A skewed wall clock stops the node from campaigning, but its pending reads must still time out."""
    node = follower()
    machine = CatalogMachine(MemoryEngine(), GroupKeys(GroupId(1), Incarnation(1)))
    replica = Replica(GroupId(1), Incarnation(1), node.core, machine)
    skewed = HealthVerdict(is_clock_suspect=False, is_wall_clock_skewed=True, stall_changed=None, full_changed=None)
    node.read(7)
    for _ in range(30):
        node.now_ms += HEARTBEAT_MS
        replica.tick(skewed, node.now_ns)
        node.take()
    assert node.failed_reads == [7]
    assert node.role is Role.FOLLOWER


def test_follower_reads_fail_when_the_leader_changes() -> None:
    node = follower()
    node.read(7)
    node.append_from(N3, 2)
    assert node.failed_reads == [7]


def test_follower_reads_fail_when_the_same_leader_starts_a_new_term() -> None:
    node = follower()
    node.read(7)
    node.append_from(N2, 2)
    assert node.failed_reads == [7]


def test_read_index_response_with_a_stale_boot_id_is_dropped() -> None:
    node = follower()
    node.read(7)
    node.step(N2, ReadIndexResponse(Term(1), 7, Index(5), BootId(99)))
    assert node.reads == []


# 3.10 Transfer --------------------------------------------------------------------------------------


def test_3_10_up_to_date_target_gets_timeout_now_immediately() -> None:
    node = SingleCore().elect()
    assert node.transfer(N3) is None
    assert [(peer, type(message)) for peer, message in node.sent] == [(N3, TimeoutNow)]


def test_3_10_lagging_target_gets_timeout_now_once_it_has_caught_up() -> None:
    node = SingleCore().elect()
    node.propose()
    node.transfer(N3)
    assert node.take_sent(TimeoutNow) == []
    node.heartbeat_response_from(N3)
    node.ack_from(N2, 2)
    assert node.take_sent(TimeoutNow) == []
    node.ack_from(N3, 2)
    assert len(node.take_sent(TimeoutNow)) == 1
    node.ack_from(N3, 2)
    assert node.take_sent(TimeoutNow) == []


def test_3_10_no_proposals_while_transferring() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    assert node.propose() == Rejection(RejectReason.TRANSFERRING, N1)


def test_3_10_target_campaigns_without_a_pre_vote() -> None:
    node = follower()
    node.step(N2, TimeoutNow(Term(1), BootId(7)))
    assert (node.role, node.core.term) == (Role.CANDIDATE, 2)


def test_3_10_transfer_to_a_learner_non_member_or_self_is_rejected() -> None:
    node = SingleCore(learners=(N4,)).elect()
    for target in (N4, N5, N1):
        assert node.transfer(target) == Rejection(RejectReason.NO_TARGET, N1)
    assert node.lease_valid
    assert isinstance(node.propose(), tuple)


def test_3_10_second_transfer_is_rejected_while_one_is_in_progress() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    assert node.transfer(N2) == Rejection(RejectReason.TRANSFERRING, N1)


def test_3_10_only_a_leader_can_transfer() -> None:
    assert follower().transfer(N3) == Rejection(RejectReason.NOT_LEADER, N2)


def test_3_10_transfer_without_a_target_picks_the_most_up_to_date_live_voter() -> None:
    node = SingleCore(voters=(N1, N2, N3, N4, N5)).elect()
    _, index = node.propose()
    node.persist()
    node.ack_from(N5, index)
    node.now_ms += 900
    for peer in (N2, N3, N4):
        node.heartbeat_response_from(peer, sent_ns=node.now_ns)
    node.ack_from(N3, index)
    node.now_ms += 200
    node.transfer(None)
    # n5 is equally up to date, but has been silent for longer than the election timeout.
    assert [peer for peer, message in node.sent if isinstance(message, TimeoutNow)] == [N3]


def test_3_10_leader_campaigns_in_a_new_term_when_its_transfer_times_out() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    node.tick(W_MS - HEARTBEAT_MS)
    node.heartbeat_response_from(N2)
    node.tick(HEARTBEAT_MS)
    assert (node.role, node.core.term) == (Role.CANDIDATE, 2)


def test_3_10_transfer_timeout_without_a_quorum_does_not_raise_the_term() -> None:
    """A leader without a quorum steps down. A forced campaign would only disrupt the nodes it cannot reach."""
    node = SingleCore().elect()
    node.transfer(N3)
    node.tick(W_MS)
    assert (node.role, node.core.term) == (Role.FOLLOWER, 1)


def test_3_10_reads_use_read_index_rounds_during_a_transfer() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    node.read(7)
    assert node.reads == []
    node.heartbeat_response_from(N2, read_round=1)
    assert node.reads == [(7, 1)]


def test_3_10_reads_fail_when_the_target_takes_over() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    node.read(7)
    node.vote_request_from(N3, 2, last=(1, 1), forced=True)
    assert node.failed_reads == [7]


def test_3_10_timeout_now_is_ignored_by_a_learner_or_a_node_with_a_full_disk() -> None:
    full = follower()
    full.core.on_disk_full(True, full.now_ns)
    learner = follower(voters=(N2, N3), learners=(N1,))
    for node in (full, learner):
        node.step(N2, TimeoutNow(Term(1), BootId(7)))
        assert node.role is Role.FOLLOWER


def test_3_10_deadline_counts_from_the_beginning_of_the_transfer() -> None:
    node = SingleCore().elect()
    node.transfer(N3)
    for _ in range(9):
        node.tick(HEARTBEAT_MS)
        node.heartbeat_response_from(N2, sent_ns=node.now_ns)
        node.heartbeat_response_from(N3, sent_ns=node.now_ns)
    assert node.is_leader
    node.tick(HEARTBEAT_MS)
    assert not node.is_leader
