"""The guarantees of relaying: no loops, no expired requests, no unadmitted senders, and no unreported losses."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.clock import SystemClock
from raftdoc.node.cluster_clock import ClusterClock
from raftdoc.node.detours import LAG_ROUNDS, RETURN_ROUNDS
from raftdoc.node.outbox import Outbox
from raftdoc.node.relays import NEVER_WRAPPED, Relays
from raftdoc.transport.handshake import NOT_ADMITTED
from raftdoc.transport.memory import MemoryHub
from raftdoc.transport.transport import Refusal
from raftdoc.wire.codec import Item, encode_messages
from raftdoc.wire.messages import (
    CallCancelled,
    DatabaseCall,
    Envelope,
    ForwardRequest,
    GroupCall,
    HolderForwardRequest,
    LinkReset,
    ResponsePieceAck,
    TracedForwardRequest,
)

A, B, RELAY = NODES = NodeId("a"), NodeId("b"), NodeId("relay")
CALL = DatabaseCall(1, b"", 1000)


class Member:
    """The parts of a node that relay. The clocks of the members are hours apart."""

    def __init__(self, network: Network, id: NodeId, boot_id: int) -> None:
        self.peers = [node for node in NODES if node != id]
        self.received: list[Any] = []
        self.unreachable: list[NodeId] = []
        self.held: list[tuple[NodeId, list[Item]]] | None = None
        """The frames that wait while the member is paused."""
        self.clock_offset_ns = NODES.index(id) * 3600 * NS_PER_S
        self.transport = network.hub.transport(id, BootId(boot_id))
        self.relays = Relays(
            self.transport,
            lambda: network.now_ns + self.clock_offset_ns,
            send=self.send,
            receive=self.receive,
            on_unreachable=self.unreachable.append,
        )
        self._outbox = Outbox(self.transport, self.relays, ClusterClock(SystemClock(), NS_PER_S))
        self.transport.set_receiver(self.receive, self.relays.on_link_broken)
        self.transport.set_peers(dict.fromkeys(self.peers, "host:1"))
        network.hub.join(self.transport)

    def send(self, peer: NodeId, group: GroupId, message: Any) -> None:
        self._outbox.put(peer, group, message)
        self._outbox.send()

    def receive(self, peer: NodeId, items: list[Item]) -> None:
        if self.held is not None:
            self.held.append((peer, items))
            return
        for group, message in items:
            if type(message) in NEVER_WRAPPED:
                self.relays.handlers[type(message)](peer, group, message)
            else:
                self.received.append(message)

    def resume(self) -> None:
        held, self.held = self.held or [], None
        for frame in held:
            self.receive(*frame)


class Network:
    """Three members, of which `a` and `b` have no link."""

    def __init__(self) -> None:
        self.now_ns = 0
        self._calls: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self.hub = MemoryHub(lambda callback, *arguments: self._calls.append((callback, arguments)))
        self.hub.cut(A, B)
        self.a, self.b, self.relay = (Member(self, id, 1) for id in NODES)

    def settle(self) -> None:
        while self._calls:
            callback, arguments = self._calls.popleft()
            callback(*arguments)

    def run_rounds(self, count: int = LAG_ROUNDS + 2) -> None:
        for _ in range(count):
            self.settle()
            for member in (self.a, self.b, self.relay):
                suspects = {peer for peer in member.peers if not member.transport.connected(peer)}
                member.relays.run_round(member.peers, suspects, {})
        self.settle()

    def hold_in_relay(self, message: Any, duration_ms: int, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.relay.held = []
        self.a.send(B, CATALOG_GROUP, message)
        self.settle()
        self.now_ns += duration_ms * NS_PER_MS
        held, self.relay.held = self.relay.held, None
        meanwhile()
        self.b.received.clear()
        self.relay.held = held
        self.relay.resume()
        self.settle()


@pytest.fixture
def network() -> Network:
    network = Network()
    network.run_rounds()
    assert (network.a.relays.routes, network.b.relays.routes) == ({B: RELAY}, {A: RELAY})
    for member in (network.a, network.b):
        assert member.received == [LinkReset()]
        member.received.clear()
        member.unreachable.clear()
    return network


REQUESTS: list[Callable[[int], Any]] = [
    lambda ms: DatabaseCall(1, b"", ms),
    lambda ms: ForwardRequest(1, CATALOG_GROUP, (), ms),
    lambda ms: TracedForwardRequest(ForwardRequest(1, CATALOG_GROUP, (), ms), ()),
    lambda ms: HolderForwardRequest(ForwardRequest(1, CATALOG_GROUP, (), ms), (), "ticket"),
]


@pytest.mark.parametrize("build", REQUESTS)
def test_time_in_a_relay_counts_against_the_timeout(network: Network, build: Callable[[int], Any]) -> None:
    network.hold_in_relay(build(1000), 300)
    assert network.b.received == [build(700)]
    network.hold_in_relay(build(1000), 1000)
    assert network.b.received == []


def test_request_without_a_timeout_expires_in_a_paused_relay(network: Network) -> None:
    network.hold_in_relay(GroupCall(1, 0, (), (), None), 4000)
    assert network.b.received == []


@pytest.mark.parametrize("message", [ResponsePieceAck(1, 4, False), CallCancelled(1)])
def test_message_that_is_never_resent_survives_a_paused_relay(network: Network, message: Any) -> None:
    network.hold_in_relay(message, 4000)
    assert network.b.received == [message]


def test_pause_of_the_source_does_not_shorten_later_timeouts(network: Network) -> None:
    network.a.held = []
    network.run_rounds(1)
    network.now_ns += 4 * NS_PER_S
    network.a.resume()
    network.hold_in_relay(CALL, 0)
    assert network.b.received == [CALL]


@pytest.mark.parametrize("step_s", [-60, 60])
def test_transit_time_is_correct_after_a_jump_of_the_targets_clock(network: Network, step_s: int) -> None:
    network.b.clock_offset_ns += step_s * NS_PER_S
    network.run_rounds(1)
    network.hold_in_relay(CALL, 300)
    assert network.b.received == [CALL._replace(timeout_ms=700)]


@pytest.mark.parametrize("restarted", ["a", "b"])
def test_message_does_not_cross_a_restart_of_either_end(network: Network, restarted: str) -> None:
    def restart() -> None:
        setattr(network, restarted, Member(network, NodeId(restarted), 2))
        network.run_rounds()

    network.hold_in_relay(CALL, 0, restart)
    assert network.b.received == []
    network.hold_in_relay(CALL, 0)
    assert network.b.received == [CALL]


def test_removed_node_is_not_heard_through_a_relay(network: Network) -> None:
    network.b.peers.remove(A)
    network.run_rounds(1)
    network.hold_in_relay(CALL, 0)
    assert network.b.received == []


def test_relay_does_not_bypass_a_refusal(network: Network) -> None:
    network.b.transport.refused_by = {A: Refusal(NOT_ADMITTED, "")}.get
    network.run_rounds()
    network.hold_in_relay(CALL, 0)
    assert (network.b.received, network.b.relays.routes) == ([], {})


def test_message_is_relayed_at_most_once(network: Network) -> None:
    envelope = Envelope(NodeId("far"), B, BootId(1), BootId(1), 0, True, b"")
    before = network.hub.delivered_count
    network.a.send(RELAY, CATALOG_GROUP, envelope)
    network.settle()
    assert network.hub.delivered_count - before == 2, "only the envelope and the report of its failure"


@pytest.mark.parametrize(
    "body", [b"\xc1", encode_messages([(CATALOG_GROUP, Envelope(A, RELAY, BootId(1), BootId(1), 0, True, b""))])]
)
def test_damaged_or_nested_envelope_is_dropped(network: Network, body: bytes) -> None:
    before = network.hub.delivered_count
    network.a.send(RELAY, CATALOG_GROUP, Envelope(A, B, BootId(1), BootId(1), 0, True, body))
    network.settle()
    assert (network.b.received, network.hub.delivered_count - before) == ([], 2)


@pytest.mark.parametrize("end", [A, B])
def test_brief_break_of_either_hop_is_reported_at_both_ends(network: Network, end: NodeId) -> None:
    network.hub.cut(end, RELAY)
    network.hub.heal()
    network.hub.cut(A, B)
    network.settle()
    assert B in network.a.unreachable
    assert A in network.b.unreachable
    network.run_rounds()
    assert network.a.received == network.b.received == [LinkReset()]


def test_return_to_the_direct_link_fails_no_request(network: Network) -> None:
    network.hub.heal()
    network.run_rounds(RETURN_ROUNDS - 1)
    assert network.a.relays.routes
    network.run_rounds(3)
    assert (network.a.relays.routes, network.a.unreachable, network.b.received) == ({}, [], [])


def test_flapping_link_fails_no_relayed_request(network: Network) -> None:
    for _ in range(5):
        network.hub.heal()
        network.run_rounds(RETURN_ROUNDS // 2)
        network.hub.cut(A, B)
        network.run_rounds(1)
    assert network.a.unreachable == network.b.unreachable == []


@pytest.mark.parametrize("is_call_first", [True, False])
def test_source_is_reset_if_the_direct_response_to_its_relayed_call_may_be_lost(
    network: Network, is_call_first: bool
) -> None:
    network.hub.heal()
    for _ in range(RETURN_ROUNDS + 2):
        network.b.relays.run_round(network.b.peers, set(), {})
        network.settle()
    assert (network.a.relays.routes, network.b.relays.routes) == ({B: RELAY}, {})
    if is_call_first:
        network.hold_in_relay(CALL, 0)
        network.run_rounds(3)
    network.hub.cut(A, B)
    network.settle()
    if not is_call_first:
        network.a.unreachable.clear()
        network.hold_in_relay(CALL, 0)
    network.hub.heal()
    network.run_rounds()
    assert B in network.a.unreachable or LinkReset() in network.a.received


def test_paused_peer_keeps_its_relay(network: Network) -> None:
    network.b.held = []
    network.run_rounds(50)
    network.b.resume()
    network.run_rounds()
    assert (network.a.relays.routes, network.a.unreachable) == ({B: RELAY}, [])
