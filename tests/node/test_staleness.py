"""The staleness that a stale read reports is never less than its true staleness."""

from __future__ import annotations

from raftdoc.ids import Index, NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.staleness import StalenessTracker
from raftdoc.wire.messages import Ping, Pong
from tests.raft.lone import N2, N3, SingleCore

from .replicas import GROUP, make_replica

SENT_NS, HEARD_NS, NOW_NS = 10 * NS_PER_MS, 200 * NS_PER_MS, 300 * NS_PER_MS


def test_staleness_is_measured_from_when_the_ping_was_sent() -> None:
    staleness, replica = StalenessTracker(), make_replica(SingleCore())
    staleness.on_pong(N2, Pong(SENT_NS, 0, ((GROUP, replica.machine.applied_index),)), HEARD_NS, HEARD_NS)
    assert staleness.staleness_ms(replica, NOW_NS) == (NOW_NS - SENT_NS) // NS_PER_MS + 1


def test_staleness_is_unknown_until_the_leaders_commit_index_is_applied() -> None:
    staleness, replica = StalenessTracker(), make_replica(SingleCore())
    staleness.on_pong(N2, Pong(SENT_NS, 0, ((GROUP, Index(5)),)), HEARD_NS, HEARD_NS)
    assert staleness.staleness_ms(replica, NOW_NS) is None


def test_leader_reports_its_commit_index_only_while_it_holds_a_lease() -> None:
    staleness, node = StalenessTracker(), SingleCore().elect()
    replica, ping = make_replica(node), Ping(SENT_NS, 0, ())
    node.core.on_clock_suspect(node.now_ns)
    node.take()
    assert staleness.on_ping(N2, ping, [replica], node.now_ns, 0).commits == ()
    node.heartbeat_response_from(N2, sent_ns=node.now_ns, read_round=1)
    assert staleness.on_ping(N2, ping, [replica], node.now_ns, 0).commits == ((GROUP, node.core.commit_index),)


def test_suspect_clock_discards_staleness_measured_before_the_jump() -> None:
    staleness, replica = StalenessTracker(), make_replica(SingleCore())

    def receive_pong(sent_ns: int, now_ns: int) -> None:
        staleness.on_pong(N2, Pong(sent_ns, 0, ((GROUP, replica.machine.applied_index),)), now_ns, now_ns)

    receive_pong(HEARD_NS, HEARD_NS)
    assert staleness.staleness_ms(replica, NOW_NS) is not None
    staleness.on_clock_suspect(None, 0)
    assert staleness.staleness_ms(replica, SENT_NS) is None
    receive_pong(HEARD_NS, SENT_NS)
    assert staleness.staleness_ms(replica, SENT_NS) is None
    receive_pong(SENT_NS, SENT_NS)
    assert staleness.staleness_ms(replica, SENT_NS) == 1


def test_wall_clock_jump_shows_as_skew_before_the_next_ping() -> None:
    staleness, right_ms = StalenessTracker(), 1_000_000
    staleness.on_pong(N2, Pong(NOW_NS, right_ms, ()), NOW_NS, NOW_NS)
    assert staleness.wall_skew_ms(NOW_NS, right_ms + 60_000) == 0, "nobody knows whose clock is wrong"
    staleness.on_pong(N3, Pong(NOW_NS, right_ms + 5, ()), NOW_NS, NOW_NS)
    assert staleness.wall_skew_ms(NOW_NS, right_ms + 2) == 0
    assert staleness.wall_skew_ms(NOW_NS + 7 * NS_PER_MS, right_ms + 60_012) == 60_000
    assert staleness.wall_skew_ms(NOW_NS, right_ms - 60_000) == -60_000


def test_the_clock_of_a_node_counts_once_however_many_processes_it_has() -> None:
    staleness, right_ms, wrong_ms = StalenessTracker(NodeId("n1~2")), 1_000_000, 1_060_000
    for peer, wall_ms in (("n1", wrong_ms), ("n1~3", wrong_ms), ("n2", right_ms), ("n3", right_ms)):
        staleness.on_pong(NodeId(peer), Pong(NOW_NS, wall_ms, ()), NOW_NS, NOW_NS)
    skews_ms = [staleness.wall_skew_ms(NOW_NS, wrong_ms, peer) for peer in (None, NodeId("n1"), NodeId("n2~2"))]
    assert skews_ms == [60_000, 60_000, 0]


def test_node_identifies_the_peer_whose_wall_clock_is_wrong() -> None:
    staleness, right_ms = StalenessTracker(), 1_000_000
    staleness.on_pong(N2, Pong(NOW_NS, right_ms, ()), NOW_NS, NOW_NS)
    staleness.on_pong(N3, Pong(NOW_NS, right_ms + 3_600_000, ()), NOW_NS, NOW_NS)
    skews_ms = [staleness.wall_skew_ms(NOW_NS, right_ms, peer) for peer in (None, N2, N3, NodeId("n4"))]
    assert skews_ms == [0, 0, 3_600_000, 0]


def test_local_pause_does_not_change_which_peers_count_as_silent() -> None:
    staleness = StalenessTracker()

    def exchange_pings(from_ms: int, to_ms: int, *answering: NodeId) -> None:
        for now_ns in range(from_ms * NS_PER_MS, to_ms * NS_PER_MS, 100 * NS_PER_MS):
            staleness.build_ping((), now_ns, 0)
            for peer in answering:
                staleness.on_pong(peer, Pong(now_ns, 0, ()), now_ns, now_ns)

    exchange_pings(0, 100, N2, N3)
    exchange_pings(100, 3000, N2)
    assert staleness.silent_peers() == set()
    exchange_pings(3000, 3200, N2)
    assert staleness.silent_peers() == {N3}
    exchange_pings(60_000, 62_000)
    assert staleness.silent_peers() == {N3}
    exchange_pings(62_000, 63_000)
    assert staleness.silent_peers() == {N2, N3}


def test_pongs_delayed_by_a_local_hang_do_not_count_as_clock_skew() -> None:
    staleness, right_ms, hung_ms = StalenessTracker(), 1_000_000, 25_000
    woken_ns = NOW_NS + hung_ms * NS_PER_MS
    for now_ns in (NOW_NS, woken_ns):
        for peer in (N2, N3):
            staleness.on_pong(peer, Pong(NOW_NS, right_ms, ()), now_ns, now_ns)
    assert staleness.wall_skew_ms(woken_ns, right_ms + hung_ms) == 0


def test_clock_of_a_disconnected_peer_only_breaks_ties() -> None:
    staleness, right_ms, wrong_ms = StalenessTracker(), 1_000_000, 1_060_000
    for peer in (N2, N3):
        staleness.on_pong(peer, Pong(NOW_NS, right_ms, ()), NOW_NS, NOW_NS)
    staleness.forget_peer(N3)
    assert staleness.wall_skew_ms(NOW_NS, wrong_ms) == 60_000
    staleness.on_pong(N2, Pong(NOW_NS, wrong_ms, ()), NOW_NS, NOW_NS)
    assert staleness.wall_skew_ms(NOW_NS, wrong_ms) == 0
    staleness.forget_peer(N2)
    assert staleness.wall_skew_ms(NOW_NS, 0) == 0


def test_two_against_two_tie_treats_the_clocks_that_are_ahead_as_skewed() -> None:
    staleness, right_ms, wrong_ms = StalenessTracker(), 1_000_000, 1_060_000
    for peer, wall_ms in ((N2, right_ms), (N3, right_ms), (NodeId("n4"), wrong_ms)):
        staleness.on_pong(peer, Pong(NOW_NS, wall_ms, ()), NOW_NS, NOW_NS)
    assert staleness.wall_skew_ms(NOW_NS, wrong_ms) == 60_000
