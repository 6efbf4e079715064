"""An in-process Transport, for tests of the layers above and for simulation.

Every message passes through the codec, so a receiver gets exactly what TCP would have delivered. Nothing happens
spontaneously: the hub schedules every delivery and notification through the `call_soon` that it was given, which
decides their time and order. The same calls in the same order have the same results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raftdoc.ids import BootId, NodeId, StoreId
from raftdoc.transport.handshake import DUPLICATE_NODE, superseded_detail
from raftdoc.transport.transport import Lane, Peer, Receiver, Refusal, Unreachable, parse_address
from raftdoc.wire.codec import Item, decode_messages, encode_messages, messages_supported_by
from raftdoc.wire.messages import WIRE_VERSION_MAX

CallSoon = Callable[..., object]
"""`call_soon(callback, *args)`, as on an event loop."""


class MemoryHub:
    """The simulated network between the transports that it creates. A link is one direction between two nodes."""

    def __init__(self, call_soon: CallSoon) -> None:
        self._call_soon = call_soon
        self._nodes: dict[NodeId, MemoryTransport] = {}
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._up: set[tuple[NodeId, NodeId]] = set()
        """The links that are currently up, as (sender, receiver)."""
        self.delivered_count = 0
        self.dropped_count = 0

    def transport(self, node: NodeId, boot_id: BootId, version_max: int = WIRE_VERSION_MAX) -> MemoryTransport:
        """Create the transport for a new run of a node that supports wire versions up to `version_max`.

        Its `start` connects it.
        """
        return MemoryTransport(self, node, boot_id, version_max)

    def cut(self, a: NodeId, b: NodeId) -> None:
        """Cut both directions. Messages in flight are lost."""
        self._cuts |= {(a, b), (b, a)}
        self.update_links()

    def cut_one_way(self, sender: NodeId, receiver: NodeId) -> None:
        """Cut one direction. Messages in flight are lost."""
        self._cuts.add((sender, receiver))
        self.update_links()

    def heal(self) -> None:
        """Repair all links."""
        self._cuts.clear()
        self.update_links()

    def is_up(self, sender: NodeId, receiver: NodeId) -> bool:
        return (sender, receiver) in self._up

    def join(self, transport: MemoryTransport) -> None:
        """Connect a transport. This disconnects any earlier run of the same node."""
        self.leave(transport.node)
        self._nodes[transport.node] = transport
        self.update_links()
        for peer in transport.peers:
            if not self.is_up(transport.node, peer):
                self._call_soon(transport.unreachable, peer)

    def leave(self, node: NodeId) -> None:
        """Disconnect a node's current transport."""
        if self._nodes.pop(node, None) is not None:
            self.update_links()

    def current_transport(self, node: NodeId) -> MemoryTransport | None:
        return self._nodes.get(node)

    def schedule_delivery(self, sender: MemoryTransport, receiver: NodeId, items: list[Item]) -> None:
        """Deliver a frame later, unless its link is cut by then."""
        if self.is_up(sender.node, receiver) and self._nodes.get(sender.node) is sender:
            version = min(sender.version_max, self._nodes[receiver].version_max)
            if items := messages_supported_by(version, items):
                self._call_soon(self._deliver, sender, self._nodes[receiver], encode_messages(items, version), version)
        else:
            self.dropped_count += 1

    def update_links(self) -> None:
        """Bring links up or down after nodes, peers or cuts have changed. Notify both ends of each link that broke."""
        up = {
            (sender.node, peer)
            for sender in self._nodes.values()
            for peer in sender.peers
            if peer in self._nodes and (sender.node, peer) not in self._cuts
        }
        broken, self._up = self._up - up, up
        for sender_id, receiver_id in sorted(up):
            sender, receiver = self._nodes[sender_id], self._nodes[receiver_id]
            sender.record_peer(receiver)
            receiver.record_peer(sender)
        for node, peer in sorted({pair for link in broken for pair in (link, link[::-1])}):
            transport = self._nodes.get(node)
            if transport is not None:
                self._call_soon(transport.unreachable, peer)

    def _deliver(self, sender: MemoryTransport, receiver: MemoryTransport, body: bytes, version: int) -> None:
        is_same = self._nodes.get(sender.node) is sender and self._nodes.get(receiver.node) is receiver
        if is_same and self.is_up(sender.node, receiver.node):
            self.delivered_count += 1
            receiver.receive(sender.node, decode_messages(body, version))
        else:
            self.dropped_count += 1


class MemoryTransport:
    """The transport of one run of one node. See Transport for the contract. Addresses are only checked for syntax."""

    def __init__(self, hub: MemoryHub, node: NodeId, boot_id: BootId, version_max: int) -> None:
        self.node = node
        self.boot_id = boot_id
        self.version_max = version_max
        self.peers: frozenset[NodeId] = frozenset()
        self._met: dict[NodeId, tuple[BootId, int]] = {}
        """The boot id and wire version of each peer's latest run."""
        self._hub = hub
        self._receiver: Receiver | None = None
        self._on_unreachable: Unreachable | None = None
        self._is_closed = False
        self.on_stranger: Callable[[NodeId], None] | None = None
        """Called for each sender that is not in `peers`.

        In a real handshake, such a node would announce its address.
        """
        self.refused_by: Callable[[NodeId], Refusal | None] = _never_refused
        """Returns why a peer refuses this node, as a real handshake would report."""

    @property
    def identity(self) -> Peer:
        return Peer(self.node, StoreId(f"store-{self.node}"), self.boot_id, wire_version=self.version_max)

    def admit(self, peer: Peer) -> Refusal | None:
        other = self._hub.current_transport(peer.node)
        if other is None or other.boot_id != peer.boot_id:
            return Refusal(DUPLICATE_NODE, superseded_detail(peer.node))
        self.record_peer(other)
        self._report_stranger(peer.node)
        return None

    def send(self, peer: NodeId, lane: Lane, items: list[Item]) -> None:
        assert lane in tuple(Lane), lane
        self._hub.schedule_delivery(self, peer, items)

    def set_receiver(self, receiver: Receiver, on_unreachable: Unreachable) -> None:
        self._receiver = receiver
        self._on_unreachable = on_unreachable

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        for address in peers.values():
            parse_address(address)
        self.peers = frozenset(peers) - {self.node}
        self._hub.update_links()

    def set_remote_peers(self, peers: frozenset[NodeId]) -> None:
        """Do nothing, because there is no bandwidth to save."""

    async def start(self) -> None:
        assert self._receiver is not None, "set_receiver comes before start"
        self._hub.join(self)

    async def close(self) -> None:
        self._is_closed = True
        if self._hub.current_transport(self.node) is self:
            self._hub.leave(self.node)

    def connected(self, peer: NodeId) -> bool:
        return self._hub.current_transport(self.node) is self and self._hub.is_up(self.node, peer)

    def peer_boot_id(self, peer: NodeId) -> BootId | None:
        met = self._met.get(peer)
        return None if met is None else met[0]

    def wire_version(self, peer: NodeId) -> int | None:
        met = self._met.get(peer)
        return None if met is None else met[1]

    def refusal(self, peer: NodeId) -> Refusal | None:
        return self.refused_by(peer)

    # Called by the hub -------------------------------------------------------------------------------

    def record_peer(self, other: MemoryTransport) -> None:
        self._met[other.node] = other.boot_id, min(self.version_max, other.version_max)

    def receive(self, sender: NodeId, items: list[Item]) -> None:
        assert self._receiver is not None
        self._report_stranger(sender)
        self._receiver(sender, items)

    def unreachable(self, peer: NodeId) -> None:
        if not self._is_closed and self._on_unreachable is not None:
            self._on_unreachable(peer)

    def _report_stranger(self, sender: NodeId) -> None:
        if sender not in self.peers and self.on_stranger is not None:
            self.on_stranger(sender)


def _never_refused(peer: NodeId) -> Refusal | None:
    return None
