"""The round-trip time to each peer, measured by the Pings that nodes exchange anyway.

The estimate is the minimum of the recent samples, as in TCP BBR. A busy or paused process only ever makes a sample
longer, so an average would measure the load of the two nodes rather than the distance between them.

Flow-control windows are sized for one data centre, and grow with the round trip only for peers in other regions. So a
cluster in one region behaves the same, however overloaded it is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Final

from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S, PEER_SILENCE_MS_MAX
from raftdoc.raft.quorum import majority
from raftdoc.telemetry.metrics import Gauge, MetricFamily

SAMPLES_MAX: Final = 24
"""The Pings of about three seconds: one of them usually finds both nodes idle, and a slower route shows soon."""
NEARBY_NS_MAX: Final = 2 * NS_PER_MS
"""Round trips within a data centre are shorter than this."""
WINDOW_NS: Final = 10 * NS_PER_MS
"""A window of the usual size holds roughly this much work, so each such part of a round trip needs one more window."""
WINDOW_FACTOR_MAX: Final = 8
"""Eight windows of a bulk's chunks fill the leader's window of appends, INFLIGHT_BYTES_MAX."""


def window_factor(round_trip_ns: int) -> int:
    """Return by how much to multiply a window, so that the sender is not idle during a round trip between regions."""
    return min(WINDOW_FACTOR_MAX, 1 + -(-round_trip_ns // WINDOW_NS))


class RoundTrips:
    def __init__(self, me: NodeId, gauges: MetricFamily[Gauge]) -> None:
        self._me = me
        self.remote: frozenset[NodeId] = frozenset()
        """The peers in other regions."""
        self._gauges = gauges
        self._samples_ns: dict[NodeId, deque[int]] = {}
        self.by_peer_ns: dict[NodeId, int] = {}
        """The estimate for each peer that has responded since its link last broke."""

    def record(self, peer: NodeId, sample_ns: int) -> None:
        """Add a sample. One that spans a jump of the clock or a hung process is ignored."""
        if not 0 <= sample_ns <= PEER_SILENCE_MS_MAX * NS_PER_MS:
            return
        samples_ns = self._samples_ns.setdefault(peer, deque(maxlen=SAMPLES_MAX))
        samples_ns.append(sample_ns)
        self.by_peer_ns[peer] = estimate_ns = min(samples_ns)
        self._gauges.bind(peer=peer).value = estimate_ns / NS_PER_S

    def was_last_within(self, peer: NodeId, duration_ns: int) -> bool:
        """Return whether a peer has a sample, and the latest one is shorter than a duration."""
        return peer in self._samples_ns and self._samples_ns[peer][-1] < duration_ns

    def forget_peer(self, peer: NodeId) -> None:
        self._samples_ns.pop(peer, None)
        self.by_peer_ns.pop(peer, None)
        self._gauges.drop(peer=peer)

    def across_regions_ns(self, peer: NodeId | None) -> int:
        """Return the round-trip time to a peer in another region, and 0 for any other node."""
        return max(1, self.by_peer_ns.get(peer, 0)) if peer is not None and peer in self.remote else 0

    def to_quorum_ns(self, voters: Collection[NodeId]) -> int:
        """Return the round-trip time to the nearest quorum of connected voters, or 0 if that is in this region."""
        if not self.remote:
            return 0
        times_ns = sorted(
            self.across_regions_ns(node) for node in voters if node == self._me or node in self.by_peer_ns
        )
        return max(times_ns[: majority(len(voters))], default=0)
