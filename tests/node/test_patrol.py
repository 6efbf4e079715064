"""Which parked replicas periodic tasks visit, and what peers learn about parked replicas from pings."""

from __future__ import annotations

from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS
from raftdoc.node.patrol import QUIESCENT_PER_ROUND, ReplicaSweep
from raftdoc.node.quiescent_groups import PeerLiveness
from raftdoc.node.staleness import PING_COVERAGE_NS, StalenessTracker
from raftdoc.wire.messages import Ping
from tests.raft.lone import N2, SingleCore

from .replicas import make_replica

W_NS, TICK_NS = 1000 * NS_PER_MS, 25 * NS_PER_MS


def test_round_has_awake_and_kept_replicas_plus_a_rotating_share_of_the_rest() -> None:
    lone = SingleCore()
    replicas = {GroupId(number): make_replica(lone, GroupId(number)) for number in range(3 * QUIESCENT_PER_ROUND)}
    awake, kept = replicas[GroupId(1)], replicas[GroupId(2)]
    patrol = ReplicaSweep(replicas, {awake.group: awake}, QUIESCENT_PER_ROUND)
    patrol.include_in_next_round(kept)
    first, second, third = patrol.next_round(), patrol.next_round(), patrol.next_round()
    assert (len(first), len(second)) == (QUIESCENT_PER_ROUND + 2, QUIESCENT_PER_ROUND + 1)
    assert (kept in first, kept in second, awake in second) == (True, False, True)
    assert {*first, *second, *third} == {*replicas.values()}


def test_patrol_visits_every_replica_of_a_small_node_despite_a_low_quota() -> None:
    lone = SingleCore()
    replicas = {GroupId(number): make_replica(lone, GroupId(number)) for number in range(QUIESCENT_PER_ROUND)}
    patrol = ReplicaSweep(replicas, {}, 3)
    assert len(patrol.next_round()) == QUIESCENT_PER_ROUND
    replicas[GroupId(1000)] = make_replica(lone, GroupId(1000))
    assert len(patrol.next_round()) == 3


def test_applied_indexes_from_partial_pings_accumulate_until_they_expire() -> None:
    staleness = StalenessTracker()

    def ping(first: int, count: int, now_ns: int) -> None:
        applied = tuple((GroupId(group), Index(7)) for group in range(first, first + count))
        staleness.on_ping(N2, Ping(0, 0, applied), [], now_ns, 0)

    ping(0, QUIESCENT_PER_ROUND, 0)
    ping(1000, QUIESCENT_PER_ROUND, PING_COVERAGE_NS + 1)
    assert staleness.applied_index(N2, GroupId(0)) == 7
    ping(1000, QUIESCENT_PER_ROUND, 2 * PING_COVERAGE_NS)
    ping(2000, QUIESCENT_PER_ROUND, 4 * PING_COVERAGE_NS)
    assert [staleness.applied_index(N2, GroupId(group)) for group in (0, 1000)] == [None, 7]
    ping(0, 1, 4 * PING_COVERAGE_NS)
    assert [staleness.applied_index(N2, GroupId(group)) for group in (0, 1000)] == [7, None]


def test_peer_liveness_timeout_counts_only_time_in_which_this_node_ran() -> None:
    liveness = PeerLiveness(W_NS)
    liveness.record_message(N2)
    assert liveness.update_live_peers(0)
    assert not liveness.update_live_peers(100 * W_NS)
    changes = [liveness.update_live_peers(now_ns) for now_ns in range(100 * W_NS, 101 * W_NS, TICK_NS)]
    assert (changes.count(True), liveness.live) == (1, frozenset())


def test_clock_that_jumps_back_does_not_restart_the_liveness_timeout() -> None:
    liveness = PeerLiveness(W_NS)
    liveness.record_message(N2)
    for now_ns in range(10 * W_NS, 11 * W_NS, TICK_NS):
        liveness.update_live_peers(now_ns)
    assert not liveness.update_live_peers(0)
    assert liveness.update_live_peers(TICK_NS)
