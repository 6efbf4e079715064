"""The estimate of the round-trip time to each peer."""

from __future__ import annotations

from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.round_trips import SAMPLES_MAX, WINDOW_FACTOR_MAX, RoundTrips, window_factor
from raftdoc.telemetry.metrics import Registry

ME, PEER = NodeId("n1"), NodeId("n2")


def record(trips: RoundTrips, *samples_ms: int) -> float | None:
    for sample_ms in samples_ms:
        trips.record(PEER, sample_ms * NS_PER_MS)
    return trips.by_peer_ns[PEER] / NS_PER_MS if PEER in trips.by_peer_ns else None


def test_estimate_ignores_pauses_and_follows_a_slower_route() -> None:
    trips = RoundTrips(ME, NodeMetrics(Registry()).round_trips)
    assert record(trips, -5, 60_000) is None
    assert record(trips, 31, 400, 30, 90) == 30
    assert record(trips, *[80] * SAMPLES_MAX) == 80


def test_estimate_and_its_metric_are_dropped_when_the_link_breaks() -> None:
    registry = Registry()
    trips = RoundTrips(ME, NodeMetrics(registry).round_trips)
    record(trips, 30)
    assert 'raftdoc_peer_round_trip_seconds{peer="n2"} 0.03' in registry.format_exposition()
    trips.forget_peer(PEER)
    assert record(trips) is None
    assert 'peer="n2"' not in registry.format_exposition()


def test_windows_grow_only_with_the_distance_to_the_nearest_quorum_in_other_regions() -> None:
    trips, far = RoundTrips(ME, NodeMetrics(Registry()).round_trips), NodeId("n3")
    trips.record(PEER, 30 * NS_PER_MS)
    trips.record(far, 300 * NS_PER_MS)

    def factor(*remote: NodeId) -> int:
        trips.remote = frozenset(remote)
        return window_factor(trips.to_quorum_ns([far, PEER, ME]))

    assert [factor(), factor(far), factor(PEER, far)] == [1, 1, 4]
    trips.forget_peer(PEER)
    assert factor(PEER, far) == WINDOW_FACTOR_MAX
