"""Chooses the path to a peer whose direct link is suspect. Pure.

A path is named by its first hop: the peer itself, or a relay. In every round of Pings, the node sends a numbered probe
along a few paths, and the peer echoes each probe along the same path. A path is usable unless its echoes lag far behind
those of another path. Paths are compared with each other and not with a timeout, so a peer that is paused or overloaded
keeps its path, and a very slow link is bypassed like a cut one.

Time is counted in rounds, so a pause of this node counts against no path.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.wire.messages import LinkProbe

LAG_ROUNDS: Final = 5
"""How far a usable path may lag, and how long a path must stay unusable before it is replaced.

Half a second exceeds a TCP retransmission. A change of path fails the requests in flight, so it must not be hasty.
"""
RETURN_ROUNDS: Final = 20
"""How long the direct link must be usable before it replaces a working relay. This damps a flapping link."""
RECENT_ROUNDS: Final = 10
"""A probe, an echo or an envelope describes the current state of a link for this many rounds."""


class LinkStatus(NamedTuple):
    """The state of the direct link to a peer, for the health report."""

    peer: NodeId
    relay: NodeId | None
    is_heard: bool
    """Whether the direction from the peer to this node works."""
    round_trip_ms: float | None
    """None if the link does not work in both directions."""


class Detour:
    def __init__(self, peer: NodeId) -> None:
        self.peer = peer
        self.hop: NodeId | None = peer
        """The path in use. None after it has lost messages, until the next path is chosen and the peer is reset."""
        self.clock_offset_ns = 0
        """How far the peer's clock is ahead of this node's clock, to within a round trip."""
        self._echoed: dict[NodeId, int] = {}
        """For each path, the latest round whose probe was echoed."""
        self._age_rounds = 0
        self._unwanted_rounds = 0
        """For how many consecutive rounds another path has been preferable to `hop`."""
        self._heard_round = self._measured_round = -RECENT_ROUNDS
        self._round_trip_ns = 0
        self._envelope_round: int | None = None
        """When the latest message from the peer arrived through a relay."""

    def select_probed_hops(self, relays: Sequence[NodeId]) -> list[NodeId]:
        """Return the paths to probe in this round: direct, current, best, and the next of `relays` in rotation."""
        rotating = relays[self._age_rounds % len(relays)] if relays else None
        self._age_rounds += 1
        return [hop for hop in dict.fromkeys((self.peer, self.hop, self._best_hop(), rotating)) if hop is not None]

    def record_direct_probe(self, this_round: int) -> None:
        self._heard_round = this_round

    def record_envelope(self, this_round: int) -> None:
        self._envelope_round = this_round

    def on_direct_link_down(self) -> None:
        """Abandon the direct link if the peer may be using a relay, where it cannot notice that responses are lost."""
        if self.hop == self.peer and self._envelope_round is not None:
            self.hop = None

    def record_echo(self, hop: NodeId, echo: LinkProbe, this_round: int, now_ns: int) -> None:
        if hop == self.peer:
            self._measured_round, self._round_trip_ns = this_round, now_ns - echo.sent_ns
        if echo.echoed_ns is not None and echo.round >= max(self._echoed.values(), default=0):
            # Keep an offset that fits this echo. A delayed echo has wide bounds, and would make later requests expire.
            lowest_ns, highest_ns = echo.echoed_ns - now_ns, echo.echoed_ns - echo.sent_ns
            if not lowest_ns <= self.clock_offset_ns <= highest_ns:
                self.clock_offset_ns = lowest_ns
        self._echoed[hop] = max(echo.round, self._echoed.get(hop, 0))

    def forget_path(self, hop: NodeId) -> None:
        self._echoed.pop(hop, None)

    def is_usable(self, hop: NodeId | None) -> bool:
        return hop in self._echoed and self._echoed[hop] >= max(self._echoed.values()) - LAG_ROUNDS

    def choose_hop(self) -> NodeId | None:
        """Return the path to use from now on. Call this once per round."""
        wanted = next(filter(self.is_usable, (self.peer, self.hop, self._best_hop())), self.hop)
        self._unwanted_rounds = 0 if wanted == self.hop else self._unwanted_rounds + 1
        if self._unwanted_rounds < (RETURN_ROUNDS if self.is_usable(self.hop) else LAG_ROUNDS):
            return self.hop
        self._unwanted_rounds = 0
        return wanted

    def is_finished(self, this_round: int) -> bool:
        """Return whether both ends use the direct link and it responds promptly, so that it needs no more probes."""
        is_prompt = self._echoed.get(self.peer, -inf) >= this_round - LAG_ROUNDS
        is_peer_relaying = self._envelope_round is not None and this_round - self._envelope_round < RECENT_ROUNDS
        return self.hop == self.peer and is_prompt and not is_peer_relaying

    def status(self, this_round: int) -> LinkStatus:
        is_heard = this_round - self._heard_round < RECENT_ROUNDS
        trip_ms = self._round_trip_ns / NS_PER_MS if this_round - self._measured_round < RECENT_ROUNDS else None
        return LinkStatus(self.peer, None if self.hop == self.peer else self.hop, is_heard, trip_ms)

    def _best_hop(self) -> NodeId | None:
        return max(self._echoed, key=self._echoed.__getitem__, default=None)
