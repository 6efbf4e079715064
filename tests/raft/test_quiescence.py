"""Quiescence: when a group stops its heartbeats, what wakes it, and that lease safety is unaffected."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftdoc.ids import BootId, Index, NodeId, Term
from raftdoc.raft import NEVER_DUE_NS, Role
from raftdoc.raft.messages import AppendEntries, Quiesce, QuiesceAck, ReadIndexRequest, VoteRequest, VoteResponse

from .lone import HEARTBEAT_MS, MS, N1, N2, N3, N4, W_MS, SingleCore, entries
from .test_snapshots import THREE, streaming_leader

BOTH = frozenset((N2, N3))
LONG_MS = 100 * W_MS


def offer_quiesce(lone: SingleCore) -> list[Quiesce]:
    """Advance one heartbeat interval, mark the group as idle, and return the `Quiesce` messages sent."""
    lone.now_ms += HEARTBEAT_MS
    lone.core.quiesce(lone.now_ns)
    lone.tick()
    return lone.take_sent(Quiesce)


def acknowledge_quiesce(lone: SingleCore, offered: Quiesce, *peers: str) -> None:
    for peer in peers:
        lone.step(peer, QuiesceAck(offered.term, offered.attempt, offered.boot_id))  # type: ignore[arg-type]


def idle_leader(**changes: object) -> SingleCore:
    lone = SingleCore(**changes).elect()  # type: ignore[arg-type]
    lone.core.on_liveness(BOTH, lone.now_ns)
    return lone


def quiescent_leader() -> SingleCore:
    lone = idle_leader()
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N2, N3)
    assert lone.core.is_quiescent
    return lone


def follower_after_quiesce(last_index: int = 2, live: frozenset[str] = BOTH, group: int = 1) -> SingleCore:
    """Return a follower of n2 that has two entries and has just received `Quiesce`."""
    lone = SingleCore(log=entries(1, 1, 1), group=group)
    lone.core.on_liveness(live, lone.now_ns)  # type: ignore[arg-type]
    lone.step(N2, Quiesce(Term(1), Index(last_index), Term(1), 1, 5, 0, BootId(7)))
    return lone


def grants_vote(lone: SingleCore, peer: str = N3, *, forced: bool = False) -> bool:
    lone.vote_request_from(peer, lone.core.term + 1, last=(9, 9), pre=not forced, forced=forced)  # type: ignore[arg-type]
    lone.persist()
    return lone.take_sent(VoteResponse)[-1].granted


def test_a_leader_is_quiescent_when_every_live_peer_has_answered() -> None:
    lone = idle_leader()
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N2)
    assert not lone.core.is_quiescent
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N3)
    lone.tick(LONG_MS)
    assert (lone.core.next_tick_due_ns(), lone.is_leader, lone.sent) == (NEVER_DUE_NS, True, [])


def test_quiesce_acknowledgement_from_before_a_wake_is_ignored() -> None:
    lone = idle_leader()
    first = offer_quiesce(lone)[0]
    lone.tick(HEARTBEAT_MS)
    offer_quiesce(lone)
    acknowledge_quiesce(lone, first, N2, N3)
    assert not lone.core.is_quiescent


@pytest.mark.parametrize(
    "hinder",
    [
        lambda lone: lone.propose(),
        lambda lone: (lone.propose(), lone.persist(), lone.ack_from(N2, lone.core.last_index)),
        lambda lone: lone.transfer(N2),
        lambda lone: lone.core.push_commits_until(N2, lone.now_ns + W_MS * MS, lone.now_ns),
        lambda lone: lone.core.on_disk_full(True, lone.now_ns),
        lambda lone: lone.core.on_disk_stalled(True, lone.now_ns),
        lambda lone: lone.core.on_liveness(frozenset(), lone.now_ns),
    ],
    ids=["uncommitted", "a live peer lags", "transfer", "feed", "full", "stalled", "no live quorum"],
)
def test_a_group_with_something_left_to_do_stays_awake(hinder: Callable[[SingleCore], object]) -> None:
    lone = idle_leader()
    hinder(lone)
    assert not offer_quiesce(lone)


def test_a_group_stays_awake_until_a_snapshot_stream_ends_even_if_its_receiver_is_not_live() -> None:
    lone = streaming_leader()
    lone.core.on_liveness(frozenset([N2]), lone.now_ns)
    assert not offer_quiesce(lone)
    lone.report_snapshot_status(N3, ok=False)
    assert offer_quiesce(lone)


def test_a_group_with_a_learner_stays_awake() -> None:
    assert not offer_quiesce(idle_leader(learners=(N4,)))


def test_a_read_replica_is_waited_for_only_while_it_is_live() -> None:
    lone = idle_leader(learners=(N4,))
    lone.core.set_read_replicas(frozenset([N4]), lone.now_ns)
    lone.core.on_unreachable(N4, lone.now_ns)
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N2, N3)
    assert lone.core.is_quiescent
    lone.core.on_liveness(BOTH | {N4}, lone.now_ns)
    assert lone.core.should_wake


@pytest.mark.parametrize("work", ["entries", "feed"])
@pytest.mark.parametrize("live", [(), (N3,), (N4,)])
def test_pending_work_of_a_read_replica_keeps_the_group_awake_only_while_it_is_live(
    work: str, live: tuple[NodeId, ...]
) -> None:
    lone = idle_leader(voters=(N1, N2), learners=(N3, N4))
    lone.core.set_read_replicas(frozenset([N3, N4]), lone.now_ns)
    lone.core.on_liveness(frozenset([N2, *live]), lone.now_ns)
    lone.propose()
    lone.persist()
    lone.ack_from(N2, lone.core.last_index)
    if work == "feed":
        for peer in (N3, N4):
            lone.ack_from(peer, lone.core.last_index)
            lone.core.push_commits_until(peer, lone.now_ns + W_MS * MS, lone.now_ns)
    assert bool(offer_quiesce(lone)) == (not live)


def test_a_leader_wakes_when_its_read_replica_is_to_become_a_voter() -> None:
    lone = idle_leader(learners=(N4,))
    lone.core.set_read_replicas(frozenset([N4]), lone.now_ns)
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N2, N3)
    lone.core.set_read_replicas(frozenset(), lone.now_ns)
    assert not lone.core.is_quiescent
    assert not offer_quiesce(lone)


def test_q7_a_read_replica_without_a_leader_wakes_the_leader() -> None:
    reader = SingleCore(voters=(N2, N3, N4), learners=(N1,))
    reader.core.set_read_replicas(frozenset([N1]), reader.now_ns)
    reader.core.on_liveness(BOTH, reader.now_ns)
    reader.tick(2 * W_MS)
    assert [(peer, type(message)) for peer, message in reader.sent] == [(N2, ReadIndexRequest), (N3, ReadIndexRequest)]
    leader = quiescent_leader()
    leader.step(N4, reader.take_sent(ReadIndexRequest)[0])
    assert not leader.core.is_quiescent


@pytest.mark.parametrize("reason", ["full", "stalled", "not a read replica"])
def test_q7_only_a_read_replica_with_a_working_disk_wakes_the_leader(reason: str) -> None:
    reader = SingleCore(voters=(N2, N3), learners=(N1, N4))
    reader.core.set_read_replicas(frozenset([N4 if reason == "not a read replica" else N1]), reader.now_ns)
    reader.core.on_liveness(BOTH, reader.now_ns)
    reader.core.on_disk_full(reason == "full", reader.now_ns)
    reader.core.on_disk_stalled(reason == "stalled", reader.now_ns)
    reader.tick(2 * W_MS)
    assert not reader.take_sent(ReadIndexRequest)


def test_quiescent_leaders_lease_expires_and_a_read_then_needs_a_heartbeat_round() -> None:
    lone = quiescent_leader()
    lone.tick(W_MS)
    assert not lone.lease_valid
    lone.read(1)
    assert (lone.lease_valid, lone.reads) == (False, [])
    lone.heartbeat_response_from(N2, sent_ns=lone.now_ns, read_round=1)
    assert lone.reads == [(1, lone.core.commit_index)]


def test_a_leader_that_wakes_gives_its_peers_one_timeout_to_answer() -> None:
    lone = quiescent_leader()
    lone.tick(LONG_MS)
    lone.propose()
    lone.tick(W_MS - 1)
    assert lone.is_leader
    lone.tick(1)
    assert not lone.is_leader


def test_follower_read_wakes_a_quiescent_leader_even_if_its_lease_is_valid() -> None:
    lone = quiescent_leader()
    assert lone.lease_valid
    assert lone.core.try_fast_read_request(N2, ReadIndexRequest(lone.core.term, 1, BootId(7)), lone.now_ns) is None


def test_q4_a_candidate_wakes_the_leader_and_is_refused() -> None:
    lone = quiescent_leader()
    lone.tick(LONG_MS)
    assert not grants_vote(lone)
    lone.tick()
    assert len(lone.take_sent(AppendEntries)) == 2


def test_q4_candidate_that_is_not_live_is_refused_without_waking_the_leader() -> None:
    lone = quiescent_leader()
    lone.core.on_liveness(frozenset([N2]), lone.now_ns)
    lone.tick(LONG_MS)
    assert not grants_vote(lone)
    assert lone.core.is_quiescent


def test_q5_a_leader_wakes_for_a_lost_quorum_and_for_a_peer_that_is_not_quiescent() -> None:
    lone = quiescent_leader()
    for live, should_wake in (({N2}, False), (set(), True), (BOTH, False)):
        lone.core.on_liveness(frozenset(live), lone.now_ns)
        assert lone.core.should_wake is should_wake
    lone.core.on_peer_restart(N3, lone.now_ns)
    assert lone.core.should_wake


def test_q5_a_dead_peer_that_lags_is_caught_up_when_it_is_back() -> None:
    lone = idle_leader()
    lone.core.on_liveness(frozenset([N2]), lone.now_ns)
    lone.propose()
    lone.persist()
    lone.ack_from(N2, lone.core.last_index)
    acknowledge_quiesce(lone, offer_quiesce(lone)[0], N2)
    assert (lone.core.is_quiescent, lone.core.should_wake) == (True, False)
    lone.core.on_liveness(BOTH, lone.now_ns)
    assert lone.core.should_wake


def test_quiescent_follower_neither_campaigns_nor_votes_unless_the_vote_is_forced() -> None:
    lone = follower_after_quiesce()
    assert (len(lone.take_sent(QuiesceAck)), lone.core.commit_index) == (1, 2)
    lone.tick(LONG_MS)
    assert not lone.take_sent(VoteRequest)
    assert not grants_vote(lone)
    assert grants_vote(lone, forced=True)
    assert not lone.core.is_quiescent


@pytest.mark.parametrize(
    "lone",
    [
        lambda: follower_after_quiesce(1),
        lambda: follower_after_quiesce(3),
        lambda: follower_after_quiesce(live=frozenset([N3])),
    ],
)
def test_follower_does_not_quiesce_if_its_log_differs_or_its_leader_is_dead(lone: Callable[[], SingleCore]) -> None:
    assert not lone().take_sent(QuiesceAck)


def test_q2_a_heartbeat_wakes_a_follower() -> None:
    lone = follower_after_quiesce()
    assert not lone.core.try_fast_heartbeat(N2, Term(1), Index(2), lone.now_ns)
    lone.append_from(N2, 1, prev=(2, 1), commit=2)
    lone.time_out()
    assert lone.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("has_restarted", [False, True])
def test_q3_follower_that_loses_its_leader_waits_an_election_timeout_to_campaign(has_restarted: bool) -> None:
    lone = follower_after_quiesce()
    if has_restarted:
        lone.core.on_peer_restart(N2, lone.now_ns)
        lone.core.on_liveness(BOTH, lone.now_ns)
    else:
        lone.core.on_liveness(frozenset([N3]), lone.now_ns)
    lone.now_ms += W_MS - 1
    assert not grants_vote(lone)
    lone.now_ms += 1
    assert grants_vote(lone)
    lone.tick()
    assert lone.role is Role.PRE_CANDIDATE


def test_q3_follower_campaigns_are_staggered_by_group() -> None:
    delays_ms = []
    for group in (2, 3):
        lone = follower_after_quiesce(group=group)
        lone.core.on_liveness(frozenset([N3]), lone.now_ns)
        delays_ms.append((lone.core.campaign_deadline_ns() - lone.now_ns) // MS)
    first_ms, second_ms = delays_ms
    assert 0 < first_ms < second_ms - W_MS // 3
    assert second_ms <= W_MS


def test_q3_a_follower_is_quiescent_again_if_its_leader_is_back_in_time() -> None:
    lone = follower_after_quiesce()
    lone.core.on_liveness(frozenset([N3]), lone.now_ns)
    lone.core.on_liveness(BOTH, lone.now_ns)
    assert lone.core.is_quiescent


def test_a_peer_that_lags_gets_a_heartbeat_instead_of_quiesce() -> None:
    lone = idle_leader()
    lone.core.on_liveness(frozenset([N2]), lone.now_ns)
    lone.propose()
    lone.persist()
    lone.ack_from(N2, lone.core.last_index)
    lone.sent.clear()
    lone.now_ms += HEARTBEAT_MS
    lone.core.quiesce(lone.now_ns)
    lone.tick()
    assert [(peer, type(message)) for peer, message in lone.sent] == [(N2, Quiesce), (N3, AppendEntries)]


def test_a_group_without_peers_is_quiescent_immediately() -> None:
    lone = SingleCore(voters=(N1,))
    lone.time_out()
    lone.persist()
    lone.persist()
    offer_quiesce(lone)
    assert lone.core.is_quiescent


def test_late_quiesce_acknowledgement_does_not_change_the_leaders_state() -> None:
    lone = idle_leader()
    offered = offer_quiesce(lone)[0]
    acknowledge_quiesce(lone, offered, N2, N3)
    lone.core.on_peer_restart(N3, lone.now_ns)
    acknowledge_quiesce(lone, offered, N2)
    assert lone.core.is_quiescent
    lone.core.wake(lone.now_ns)
    acknowledge_quiesce(lone, offered, N2, N3)
    assert not lone.core.is_quiescent


def test_a_follower_is_not_quiescent_before_its_log_and_its_term_are_durable() -> None:
    for term, appended in ((2, ()), (1, entries(3, 1))):
        lone = SingleCore(log=entries(1, 1, 1))
        lone.core.on_liveness(BOTH, lone.now_ns)
        lone.step(N2, AppendEntries(Term(term), Index(2), Term(1), Index(2), appended, 5, 0, BootId(7)))
        message = Quiesce(Term(term), Index(2 + len(appended)), Term(1), 1, 5, 0, BootId(7))
        lone.step(N2, message)
        assert not lone.core.is_quiescent
        lone.persist()
        lone.step(N2, message._replace(term=Term(term - 1)))
        assert not lone.core.is_quiescent
        lone.step(N2, message)
        assert lone.core.is_quiescent


def test_a_follower_is_not_quiescent_while_it_installs_a_snapshot() -> None:
    lone = SingleCore(log=entries(1, 1))
    lone.core.on_liveness(BOTH, lone.now_ns)
    lone.offer_snapshot(N2, 1, (7, 1))
    assert lone.install_snapshot(1, (7, 1), THREE)
    message = Quiesce(Term(1), Index(7), Term(1), 1, 5, 0, BootId(7))
    lone.step(N2, message)
    assert not lone.core.is_quiescent
    lone.persist()
    lone.step(N2, message)
    assert lone.core.is_quiescent


def test_the_answers_to_an_earlier_attempt_are_forgotten_after_a_wake() -> None:
    lone = quiescent_leader()
    lone.core.wake(lone.now_ns)
    offer_quiesce(lone)
    assert not lone.core.is_quiescent


def test_any_message_but_a_vote_request_wakes_the_leader_even_if_its_sender_is_not_live() -> None:
    lone = quiescent_leader()
    lone.core.on_liveness(frozenset([N2]), lone.now_ns)
    lone.ack_from(N3, lone.core.last_index)
    assert not lone.core.is_quiescent
