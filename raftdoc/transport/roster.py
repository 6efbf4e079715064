"""Knows the current epoch of each peer.

A peer that restarts has a new boot id, and replaces its earlier epoch. If an earlier epoch appears again, two processes
run under one id. The same is true if another epoch appears while the first is still connected. The second one is
refused, and the first continues undisturbed: the second may be a copy that has forgotten what the first acknowledged.
The links of a process that has ended break at once, and those of a machine without power after PEER_SILENCE_MS_MAX.
If a process hangs, its machine keeps them. They are broken off after PEER_QUIET_LOOKS_MAX, if a second one waits.
"""

from __future__ import annotations

from collections import deque

from raftdoc.ids import BootId, NodeId
from raftdoc.transport.handshake import DUPLICATE_NODE, predecessor_of, successor_of
from raftdoc.transport.transport import Peer, Refusal

EARLIER_EPOCHS_MAX = 8


class Roster:
    def __init__(self) -> None:
        self._present: dict[NodeId, Peer] = {}
        self._earlier: dict[NodeId, deque[BootId]] = {}

    def boot_id(self, node: NodeId) -> BootId | None:
        """Return the newest known epoch of the peer."""
        peer = self._present.get(node)
        return None if peer is None else peer.boot_id

    def wire_version(self, node: NodeId) -> int | None:
        """Return the wire version agreed on with the newest known epoch of the peer."""
        peer = self._present.get(node)
        return None if peer is None else peer.wire_version

    def check(self, peer: Peer, *, is_linked: bool) -> Refusal | None:
        """Return why peer cannot be who it claims to be. `is_linked`: the current epoch under its id has links."""
        if peer.boot_id in self._earlier.get(peer.node, ()):
            return Refusal(DUPLICATE_NODE, successor_of(peer.node))
        present = self._present.get(peer.node)
        if not is_linked or present is None or present.boot_id == peer.boot_id:
            return None
        if present.store_id == peer.store_id:
            return Refusal(DUPLICATE_NODE, predecessor_of(peer.node))
        detail = (
            f"node {peer.node} is already connected from another data directory (store {present.store_id}, this "
            f"one is {peer.store_id}); only one may run under one id"
        )
        return Refusal(DUPLICATE_NODE, detail)

    def learn(self, peer: Peer) -> None:
        """Make peer the current epoch of its node."""
        present = self._present.get(peer.node)
        self._present[peer.node] = peer
        if present is not None and present.boot_id != peer.boot_id:
            self._earlier.setdefault(peer.node, deque(maxlen=EARLIER_EPOCHS_MAX)).append(present.boot_id)
