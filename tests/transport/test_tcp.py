"""Tests specific to the TCP transport: queues, slow and silent peers, large frames, backoff, closing."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import resource
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio

from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.limits import PEER_QUEUE_RESERVE_FACTOR
from raftdoc.raft.messages import AppendEntries, BootId, Entry
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.handshake import NONCE_BYTES, DiallerHandshake, LocalIdentity
from raftdoc.transport.links import OutboundLink
from raftdoc.transport.metrics import TransportMetrics
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.tcp import TcpTransport
from raftdoc.transport.transport import Lane, parse_address
from raftdoc.wire.codec import Item, Versions, decode_messages
from raftdoc.wire.messages import (
    WIRE_VERSION_MIN,
    ClockReading,
    DatabaseCall,
    ForwardRequest,
    ForwardResponse,
    ResponsePiece,
)

from .conftest import PeerCertificates
from .strangers import NonReadingPeer, RawPeer, make_local_identity
from .worlds import N1, N2, N3, SECRET, Endpoint, TcpPeerNetwork, ping, tcp_transport, wait_all_connected, wait_until

QUEUE_BYTES_MAX = 200_000
PATIENT_MS = 600_000
"""Timeout that keeps a link to a non-reading peer open. A loaded machine needs seconds to fill the send queue."""


def make_bulk_items(number: int, size: int) -> list[Item]:
    """Return the items for a frame of about `size` bytes."""
    entry = Entry(Index(number), Term(1), 1, 0, bytes(size))
    return [(GroupId(1), AppendEntries(Term(1), Index(0), Term(0), Index(0), (entry,), number, 0, BootId(1)))]


def make_forward_request(number: int, size: int) -> Item:
    return GroupId(1), ForwardRequest(number, GroupId(1), (bytes(size),), 1000)


def make_forward_response(number: int, size: int) -> Item:
    return GroupId(1), ForwardResponse(number, ((0, (bytes(size),)),))


def make_database_call(number: int, size: int) -> Item:
    return GroupId(1), DatabaseCall(number, bytes(size), 1000)


def make_response_chunk(number: int, size: int) -> Item:
    return GroupId(1), ResponsePiece(number, 0, size, bytes(size))


BOTH_WAYS = pytest.mark.parametrize("world", ["tcp", "tls"], indirect=True)


@pytest_asyncio.fixture
async def world(request: pytest.FixtureRequest, certificates: PeerCertificates) -> AsyncIterator[TcpPeerNetwork]:
    has_tls = getattr(request, "param", "tcp") == "tls"
    made = TcpPeerNetwork(tls=certificates.tls) if has_tls else TcpPeerNetwork()
    yield made
    await made.close()


class DiallingNode:
    """A single node whose peer n2 is a fake server that the test controls."""

    def __init__(self, address: str, settings: TcpSettings, random: Random | None = None) -> None:
        self.registry = Registry()
        self.transport = TcpTransport(
            LocalIdentity(
                make_local_identity(N1, 1).cluster, N1, make_local_identity(N1, 1).store_id, BootId(1), SECRET
            ),
            listen="127.0.0.1:0",
            admit=lambda _: None,
            random=random or Random(1),
            metrics=TransportMetrics(self.registry),
            settings=settings,
        )
        self.end = Endpoint(N1, self.transport)
        self.transport.set_peers({N2: address})

    def metric_value(self, sample: str) -> float:
        lines = self.registry.format_exposition().splitlines()
        return float(next(line.rpartition(" ")[2] for line in lines if line.startswith(f"{sample} ")))


@asynccontextmanager
async def non_reading_server() -> AsyncIterator[tuple[str, list[NonReadingPeer]]]:
    """Run a server that completes each handshake and then stops reading.

    Yield its address and a list to which each accepted connection is appended.
    """
    peers: list[NonReadingPeer] = []

    def make() -> NonReadingPeer:
        peers.append(NonReadingPeer(make_local_identity(N2, 1)))
        return peers[-1]

    server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", peers
    finally:
        server.close()
        for peer in peers:
            if peer.transport is not None and not peer.is_lost:
                peer.transport.abort()
        await wait_until(lambda: all(peer.is_lost for peer in peers))


# Queues -----------------------------------------------------------------------------------------------


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("frames_max", "size"), [(10_000, 10_000), (5, 10_000), (5, 300_000)])
async def test_queue_to_a_peer_that_does_not_read_stays_bounded(frames_max: int, size: int) -> None:
    settings = TcpSettings(
        queue_frames_max=frames_max,
        queue_bytes_max={Lane.HEARTBEAT: 1_000, Lane.BULK: QUEUE_BYTES_MAX},
        write_buffer_bytes_max=50_000,
        silence_ms_max=PATIENT_MS,
    )
    async with non_reading_server() as (address, peers):
        caller = DiallingNode(address, settings)
        await caller.transport.start()
        await wait_until(lambda: caller.transport.connected(N2))
        dropped = 'raftdoc_peer_dropped_frames_total{reason="queue_full"}'
        sent = 0
        while caller.metric_value(dropped) < 20:
            sent += 1
            caller.transport.send(N2, Lane.BULK, make_bulk_items(sent, size))
            assert caller.metric_value("raftdoc_peer_queued_bytes") <= max(QUEUE_BYTES_MAX, size + 100)
            await asyncio.sleep(0)
        for peer in peers:
            peer.listen()
        sent_frames = 'raftdoc_peer_sent_frames_total{lane="bulk"}'
        await wait_until(lambda: caller.metric_value(sent_frames) + caller.metric_value(dropped) == sent)
        await wait_until(lambda: sum(len(peer.frames) for peer in peers) == caller.metric_value(sent_frames))
        assert caller.metric_value("raftdoc_peer_queued_bytes") == 0
        # The frames that were not dropped arrive once each, in the order in which they were sent.
        numbers = [items[0][1].sent_ns for peer in peers for items in map(_items, peer.frames)]
        assert numbers == sorted(set(numbers))
        await caller.transport.close()


def _items(frame: object) -> list[Item]:
    return decode_messages(frame.body)  # type: ignore[attr-defined]


@pytest_asyncio.fixture
async def narrow() -> AsyncIterator[TcpPeerNetwork]:
    limits = {Lane.HEARTBEAT: QUEUE_BYTES_MAX, Lane.BULK: QUEUE_BYTES_MAX}
    made = TcpPeerNetwork(TcpSettings(queue_bytes_max=limits, write_buffer_bytes_max=50_000, frame_bytes_max=100_000))
    yield made
    await made.close()


async def _start_with_full_queue(world: TcpPeerNetwork) -> tuple[Endpoint, Endpoint]:
    """Start two nodes, and fill the bulk queue of the first.

    Until the next `await`, that queue cannot take another 10,000 bytes.
    """
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    while not world.metric_value(N1, 'raftdoc_peer_dropped_frames_total{reason="queue_full"}'):
        a.transport.send(N2, Lane.BULK, make_bulk_items(0, 10_000))
    a.reports.clear()
    b.reports.clear()
    return a, b


async def _drain_bulk_lane(world: TcpPeerNetwork, a: Endpoint, b: Endpoint) -> list[Item]:
    """Wait for the bulk lane to drain, and return the received items other than `AppendEntries`."""
    await wait_until(lambda: a.is_connected(N2) and not world.metric_value(N1, "raftdoc_peer_queued_bytes"))
    a.send(N2, 1, Lane.BULK)
    await wait_until(lambda: b.frames and b.frames[-1][1] == [ping(1)])
    return [item for _, items in b.frames[:-1] for item in items if type(item[1]) is not AppendEntries]


@pytest.mark.usual_cases(1)
async def test_full_queue_keeps_messages_that_are_never_retransmitted(narrow: TcpPeerNetwork) -> None:
    a, b = await _start_with_full_queue(narrow)
    items = [
        make(1, 20_000)
        for make in (make_forward_request, make_forward_response, make_database_call, make_response_chunk)
    ]
    clock = GroupId(0), ClockReading(1)
    a.transport.send(N2, Lane.BULK, [clock, *make_bulk_items(1, 10_000), *items[:2]])
    a.transport.send(N2, Lane.BULK, items[2:])
    assert await _drain_bulk_lane(narrow, a, b) == [clock, *items]
    assert a.reports == b.reports == []


@pytest.mark.parametrize(("count", "size"), [(1, 200_000), (40, 50_000)], ids=["too_large", "too_many"])
async def test_message_that_is_never_retransmitted_is_lost_only_with_its_link(
    narrow: TcpPeerNetwork, count: int, size: int
) -> None:
    a, b = await _start_with_full_queue(narrow)
    for number in range(count):
        a.transport.send(N2, Lane.BULK, [make_forward_response(number, size)])
        assert narrow.metric_value(N1, "raftdoc_peer_queued_bytes") <= PEER_QUEUE_RESERVE_FACTOR * QUEUE_BYTES_MAX
    assert not a.is_connected(N2)
    await wait_until(lambda: N2 in a.reports and N1 in b.reports)
    await wait_until(lambda: a.is_connected(N2))


@pytest.mark.parametrize("world", ["tls"], indirect=True)
async def test_aborted_link_is_reported_even_if_its_replacement_connects_first(world: TcpPeerNetwork) -> None:
    """With TLS the peer reads the old link until EOF, and must not mistake the abort for a link renewal."""
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    old = b.transport._listener._admitted[N1, Lane.BULK]._transport
    old.pause_reading()
    a.reports.clear()
    b.reports.clear()
    a.transport._senders[N2, Lane.BULK].abort()
    await wait_until(lambda: a.reports and a.is_connected(N2))
    old.resume_reading()
    await wait_until(lambda: N1 in b.reports)


async def test_response_is_queued_until_the_return_link_is_dialled(narrow: TcpPeerNetwork) -> None:
    """After a disconnect, the peer may reconnect first and send new requests before the return link is up."""
    a, b = await narrow.start(N1), await narrow.start(N2)
    await wait_all_connected([a, b])
    answers = [make_forward_response(2, 1), make_response_chunk(3, 1)]

    def respond_without_link(peer: NodeId) -> None:
        assert not a.is_connected(peer)
        a.transport.send(peer, Lane.BULK, [ping(2), make_forward_request(4, 1), *answers])

    a.transport.set_receiver(lambda *_: None, respond_without_link)
    # An oversized message closes the link.
    a.transport.send(N2, Lane.BULK, [make_forward_response(1, 200_000)])
    assert await _drain_bulk_lane(narrow, a, b) == answers


async def _send_request(asker: Endpoint, asked: Endpoint, request: Item) -> None:
    asker.transport.send(asked.node, Lane.BULK, [request])
    await wait_until(lambda: (asker.node, [request]) in asked.frames)
    asker.reports.clear()


@BOTH_WAYS
@pytest.mark.parametrize(
    ("ask", "answer"), [(make_forward_request, make_forward_response), (make_database_call, make_response_chunk)]
)
async def test_requester_sees_a_disconnect_if_a_failed_dial_loses_its_response(
    world: TcpPeerNetwork, ask: Callable[[int, int], Item], answer: Callable[[int, int], Item]
) -> None:
    """Model a partition that has just healed: the request link is up, but the return link was dialled too early."""
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    world.cut_one_way(N2, N1)
    await wait_until(lambda: world.metric_value(N2, "raftdoc_peer_dial_failures_total") >= 4)
    await wait_until(lambda: not a.transport._listener.is_linked(N2))
    await _send_request(a, b, ask(1, 1))
    b.transport.send(N1, Lane.BULK, [answer(1, 1)])
    await wait_until(lambda: N2 in a.reports)
    world.heal()
    await wait_all_connected([a, b])


@BOTH_WAYS
@pytest.mark.parametrize("lane", Lane)
async def test_requester_sees_a_disconnect_that_only_the_responder_detected(
    world: TcpPeerNetwork, lane: Lane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The responder cancels the reads of a peer that it reports as lost, and may have responded on a dead link."""
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    await _send_request(a, b, make_database_call(1, 1))
    monkeypatch.setattr(a.transport, "left", lambda _: None)
    b.transport._senders[N1, lane].abort()
    await wait_until(lambda: N2 in a.reports)
    await wait_all_connected([a, b])


class RequestingNode:
    """A node that responds to every request, and tracks its own until they get a response or a link breaks."""

    def __init__(self, end: Endpoint, peer: NodeId) -> None:
        self.transport, self.peer = end.transport, peer
        self.waiting: set[int] = set()
        self.answered_since_break = 0
        self._numbers = itertools.count()
        end.transport.set_receiver(self._receive, self._on_link_lost)
        end.transport._listener._receiver = self._receive

    def send_request(self) -> None:
        if self.transport.connected(self.peer):
            self.waiting.add(number := next(self._numbers))
            self.transport.send(self.peer, Lane.BULK, [make_forward_request(number, 1)])

    def _receive(self, peer: NodeId, items: list[Item]) -> None:
        for _, message in items:
            if type(message) is ForwardRequest:
                self.transport.send(peer, Lane.BULK, [make_forward_response(message.request_id, 1)])
            else:
                self.waiting.discard(message.request_id)
                self.answered_since_break += 1

    def _on_link_lost(self, _: NodeId) -> None:
        self.waiting.clear()
        self.answered_since_break = 0


@pytest.mark.usual_cases(1)
@BOTH_WAYS
async def test_mutual_requesters_stabilize_after_a_partition_with_no_request_left_pending(
    world: TcpPeerNetwork,
) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    askers = [RequestingNode(a, N2), RequestingNode(b, N1)]

    def request_and_count_responses() -> int:
        for asker in askers:
            asker.send_request()
        return min(asker.answered_since_break for asker in askers)

    await wait_until(request_and_count_responses)
    world.cut_one_way(N2, N1)
    await wait_until(
        lambda: not request_and_count_responses() and world.metric_value(N2, "raftdoc_peer_dial_failures_total") >= 6
    )
    world.heal()
    await wait_until(lambda: request_and_count_responses() > 300)
    await wait_until(lambda: not any(asker.waiting for asker in askers))


async def test_peer_without_pending_requests_keeps_its_links_when_the_return_link_breaks(world: TcpPeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    await _send_request(a, b, make_bulk_items(1, 1)[0])
    links = dict(b.transport._listener._admitted)
    world.cut_one_way(N2, N1)
    await wait_until(lambda: world.metric_value(N2, "raftdoc_peer_dial_failures_total") >= 4)
    assert b.transport._listener._admitted == links


async def test_a_full_bulk_lane_does_not_stop_heartbeats() -> None:
    async with non_reading_server() as (address, peers):
        caller = DiallingNode(address, TcpSettings(write_buffer_bytes_max=50_000, silence_ms_max=PATIENT_MS))
        await caller.transport.start()
        await wait_until(lambda: caller.transport.connected(N2))
        while not caller.metric_value("raftdoc_peer_queued_bytes"):
            caller.transport.send(N2, Lane.BULK, make_bulk_items(1, 100_000))
            await asyncio.sleep(0)
        heartbeats = 'raftdoc_peer_sent_frames_total{lane="heartbeat"}'
        caller.transport.send(N2, Lane.HEARTBEAT, [ping(1)])
        assert caller.metric_value(heartbeats) == 1
        for peer in peers:
            peer.listen()
        await wait_until(lambda: any(_items(frame) == [ping(1)] for peer in peers for frame in peer.frames))
        await caller.transport.close()


async def test_link_to_a_peer_that_reads_nothing_is_aborted_after_a_timeout() -> None:
    settings = TcpSettings(write_buffer_bytes_max=50_000, silence_ms_max=100, backoff_ms_max=20)
    async with non_reading_server() as (address, peers):
        caller = DiallingNode(address, settings)
        await caller.transport.start()
        await wait_until(lambda: caller.transport.connected(N2))
        while not caller.metric_value("raftdoc_peer_queued_bytes"):
            caller.transport.send(N2, Lane.BULK, make_bulk_items(1, 100_000))
            await asyncio.sleep(0)
        await wait_until(lambda: caller.end.reports == [N2])
        assert caller.metric_value("raftdoc_peer_queued_bytes") == 0
        # Only the bulk lane is dialled again. The heartbeat lane never broke.
        await wait_until(lambda: len(peers) == 3 and caller.transport.connected(N2))
        await caller.transport.close()


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("has_tls", [False, True], ids=["tcp", "tls"])
async def test_slow_peer_keeps_its_link_while_it_reads_bytes(certificates: PeerCertificates, has_tls: bool) -> None:
    """The stall check must see progress during a large frame.

    The TLS layer does not count bytes that it has passed to the socket transport, so its buffer size stays constant
    while the frame is sent.
    """
    settings = TcpSettings(silence_ms_max=PATIENT_MS)
    world = TcpPeerNetwork(settings, certificates.tls) if has_tls else TcpPeerNetwork(settings)
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    link = a.transport._senders[N2, Lane.BULK]._link
    inbound = b.transport._listener._admitted[N1, Lane.BULK]
    inbound._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 100_000)

    def is_aborted_as_stalled() -> bool:
        link._cancel_stall()
        link._check_stall()
        return not link.is_open

    try:
        a.transport.send(N2, Lane.BULK, make_bulk_items(1, 30_000_000))
        a.transport.send(N2, Lane.BULK, make_bulk_items(2, 2_000_000))
        while len(inbound._decoder._buffer) < 8_000_000:  # noqa: ASYNC110  # The test looks at every turn of the loop.
            await asyncio.sleep(0)
        inbound._transport.pause_reading()
        assert link.is_paused
        assert not is_aborted_as_stalled()
        await wait_until(is_aborted_as_stalled)
    finally:
        await world.close()


async def test_frames_are_queued_before_the_first_link_but_not_during_a_reconnect(world: TcpPeerNetwork) -> None:
    b = await world.start(N2)
    a = tcp_transport(N1)
    end = Endpoint(N1, a)
    a.set_peers({N2: world.address(N2)})
    end.send(N2, 1)
    await a.start()
    end.send(N2, 2)
    await wait_until(lambda: b.ping_numbers(N1) == [1, 2])
    await world.stop(N2)
    await wait_until(lambda: not end.is_connected(N2))
    end.send(N2, 3)
    again = await world.start(N2, boot=2)
    await wait_until(lambda: end.is_connected(N2))
    end.send(N2, 4)
    await wait_until(lambda: again.frames)
    assert again.ping_numbers(N1) == [4]
    await a.close()


async def test_frames_without_a_link_are_counted(world: TcpPeerNetwork) -> None:
    a = await world.start(N1)
    await world.start(N2)
    await world.stop(N2)
    await wait_until(lambda: a.reports)
    dropped = 'raftdoc_peer_dropped_frames_total{reason="no_link"}'
    before = world.metric_value(N1, dropped)
    for lane in Lane:
        a.send(NodeId("n9"), 1, lane)
    await wait_until(lambda: world.metric_value(N1, "raftdoc_peer_dial_failures_total") >= 2)
    a.send(N2, 1)
    assert world.metric_value(N1, dropped) == before + 3


# Frames -----------------------------------------------------------------------------------------------


@pytest.mark.usual_cases(1)
@BOTH_WAYS
async def test_large_frames_arrive_intact(world: TcpPeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    sent = [make_bulk_items(number, 5_000_000) for number in range(3)]
    for items in sent:
        a.transport.send(N2, Lane.BULK, items)
    await wait_until(lambda: len(b.frames) == 3)
    assert [items for _, items in b.frames] == sent


async def test_items_too_large_for_one_frame_go_in_several() -> None:
    world = TcpPeerNetwork(TcpSettings(frame_bytes_max=1_000))
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    items = [item for number in range(10) for item in make_bulk_items(number, 300)]
    a.transport.send(N2, Lane.BULK, items)
    await wait_until(lambda: sum(len(items) for _, items in b.frames) == 10)
    assert [item for _, part in b.frames for item in part] == items
    assert len(b.frames) > 3
    a.transport.send(N2, Lane.BULK, make_bulk_items(11, 2_000))
    assert world.metric_value(N1, 'raftdoc_peer_dropped_frames_total{reason="too_large"}') == 1
    assert a.is_connected(N2)
    await world.close()


@BOTH_WAYS
async def test_frames_and_bytes_are_counted_at_both_ends(world: TcpPeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    a.transport.send(N2, Lane.BULK, make_bulk_items(1, 1_000))
    a.send(N2, 1)
    await wait_until(lambda: len(b.frames) == 2)
    for lane in Lane:
        label = f'{{lane="{lane.name.lower()}"}}'
        assert world.metric_value(N1, f"raftdoc_peer_sent_frames_total{label}") == 1
        assert world.metric_value(N2, f"raftdoc_peer_received_frames_total{label}") == 1
        assert world.metric_value(N1, f"raftdoc_peer_sent_bytes_total{label}") == world.metric_value(
            N2, f"raftdoc_peer_received_bytes_total{label}"
        )
    assert world.metric_value(N1, 'raftdoc_peer_connected{peer="n2"}') == 1


# Dialling ---------------------------------------------------------------------------------------------


async def test_dial_to_a_silent_port_times_out_and_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    caller = DiallingNode(address, TcpSettings(handshake_timeout_ms=20, backoff_ms_max=20, first_meeting_ms=0))
    await caller.transport.start()
    await wait_until(lambda: caller.metric_value("raftdoc_peer_dial_failures_total") >= 6)
    assert set(caller.end.reports) == {N2}
    assert len(caller.end.reports) <= len(Lane)
    assert len([line for line in caplog.messages if f"no handshake with {address} within 20 ms" in line]) == 1
    await caller.transport.close()
    server.close()


NO_HOST = "x." * 130 + "invalid"
"""A host name that is too long for a DNS query, so resolving it fails without network traffic."""


@pytest.mark.parametrize(
    "address",
    [f"{NO_HOST}:80", "a..b:80", "127.0.0.1:0", "[::1]:0"],
    ids=["an unknown name", "no name", "no port", "no port of IPv6"],
)
async def test_unreachable_address_is_dialled_again(address: str) -> None:
    caller = DiallingNode(address, TcpSettings(backoff_ms_min=1, backoff_ms_max=2))
    await caller.transport.start()
    await wait_until(lambda: caller.metric_value("raftdoc_peer_dial_failures_total") >= 4)
    assert not caller.transport.connected(N2)
    await caller.transport.close()


class LongBackoffRandom(Random):
    """A `Random` that makes the first part of each backoff zero, and the second part last for hours."""

    def __init__(self) -> None:
        super().__init__()
        self._rolls: Counter[asyncio.Task[object] | None] = Counter()

    def uniform(self, a: float, b: float) -> float:
        self._rolls[asyncio.current_task()] += 1
        return 0 if self._rolls[asyncio.current_task()] % 2 else 1e9


async def test_incoming_connection_from_a_peer_ends_the_dial_backoff(world: TcpPeerNetwork) -> None:
    b = await world.start(N2)
    address = world.address(N2)
    await world.stop(N2)
    caller = DiallingNode(address, TcpSettings(backoff_ms_min=1, backoff_ms_max=1_000), LongBackoffRandom())
    await caller.transport.start()
    await wait_until(lambda: caller.metric_value("raftdoc_peer_dial_failures_total") >= 4)
    b = await world.start(N2, boot=2)
    b.transport.set_peers({N1: caller.transport.address})
    await wait_until(lambda: caller.transport.connected(N2))
    await caller.transport.close()


async def test_a_moved_peer_is_dialled_at_its_new_address(world: TcpPeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    moved = tcp_transport(N2, 2)
    end = Endpoint(N2, moved)
    moved.set_peers({N1: world.address(N1)})
    await world.stop(N2)
    await moved.start()
    a.transport.set_peers({N2: moved.address})
    await wait_until(lambda: a.is_connected(N2) and end.is_connected(N1))
    a.send(N2, 1)
    await wait_until(lambda: end.ping_numbers(N1) == [1])
    assert a.transport.peer_boot_id(N2) == 2
    await moved.close()


async def test_each_reason_why_a_peer_is_gone_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    world = TcpPeerNetwork(TcpSettings(backoff_ms_min=1, backoff_ms_max=10))
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    assert len([line for line in caplog.messages if line.startswith("peer connected peer=n2")]) == 1
    caplog.clear()
    await world.stop(N2)
    await wait_until(lambda: world.metric_value(N1, "raftdoc_peer_dial_failures_total") >= 12)
    lines = [line for line in caplog.messages if line.startswith("peer not connected peer=n2")]
    # First the links break, then the dials fail. Each step can have two reasons, and each reason is logged once.
    assert len(set(lines)) == len(lines) <= 4, lines
    assert world.metric_value(N1, 'raftdoc_peer_connected{peer="n2"}') == 0
    await world.close()


@pytest.mark.parametrize(("first_meeting_ms", "is_told"), [(60_000, False), (0, True)])
async def test_absent_peer_is_not_logged_during_the_startup_grace_period(
    caplog: pytest.LogCaptureFixture, first_meeting_ms: int, is_told: bool
) -> None:
    caller = DiallingNode(
        "127.0.0.1:0", TcpSettings(backoff_ms_min=1, backoff_ms_max=2, first_meeting_ms=first_meeting_ms)
    )
    await caller.transport.start()
    await wait_until(lambda: caller.metric_value("raftdoc_peer_dial_failures_total") >= 4)
    await caller.transport.close()
    assert any(line.startswith("peer not connected peer=n2") for line in caplog.messages) == is_told


# Closing ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_tls", [False, True], ids=["tcp", "tls"])
async def test_pending_frames_are_flushed_before_the_links_close(certificates: PeerCertificates, has_tls: bool) -> None:
    settings = TcpSettings(close_timeout_ms=PATIENT_MS, silence_ms_max=PATIENT_MS)
    world = TcpPeerNetwork(settings, certificates.tls) if has_tls else TcpPeerNetwork(settings)
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    a.transport.send(N2, Lane.BULK, make_bulk_items(7, 3_000_000))
    await world.stop(N1)
    await wait_until(lambda: b.frames)
    assert b.frames == [(N1, make_bulk_items(7, 3_000_000))]
    await world.close()


def open_sockets() -> set[str]:
    """Return the sockets that this process has open. Other descriptors of event loops are left out."""
    paths = Path("/proc/self/fd").iterdir()
    return {target for path in paths if (target := os.path.realpath(path)).rpartition("/")[2].startswith("socket:")}


async def test_close_leaves_neither_tasks_nor_sockets() -> None:
    before = open_sockets()
    world = TcpPeerNetwork()
    ends = [await world.start(node) for node in (N1, N2, N3)]
    stranger = await RawPeer.dial(world.address(N1))
    await wait_all_connected(ends)
    await world.close()
    await stranger.wait_closed()
    await wait_until(lambda: len(asyncio.all_tasks()) == 1)
    await wait_until(lambda: open_sockets() == before)


async def test_a_port_that_is_taken_is_an_error_of_start(world: TcpPeerNetwork) -> None:
    await world.start(N1)
    second = tcp_transport(N2, listen=world.address(N1))
    Endpoint(N2, second)
    with pytest.raises(OSError, match="in use"):
        await second.start()
    await second.close()


@contextmanager
def limit_free_descriptors(count: int) -> Iterator[None]:
    """Lower the descriptor limit to `count` descriptors above the highest one in use."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(path.name) for path in Path("/proc/self/fd").iterdir())
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1 + count, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def dial_for_ever(address: str, held: list[RawPeer]) -> None:
    while True:
        held.append(await RawPeer.dial(address))


async def test_links_continue_while_no_descriptor_is_free(
    world: TcpPeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    with limit_free_descriptors(0):
        held: list[RawPeer] = []
        with pytest.raises(OSError, match="Too many open files"):
            await dial_for_ever(world.address(N1), held)
        a.send(N2, 1)
        await wait_until(lambda: b.ping_numbers(N1) == [1])
    for stranger in held:
        stranger.close()
    stranger = await RawPeer.dial(world.address(N1))
    stranger.write(b"GET / HTTP/1.1\r\n\r\n")
    assert (await stranger.read_refusal()).code == "malformed"
    assert a.is_connected(N2)


async def test_frames_queued_while_dialling_an_older_node_use_its_wire_version() -> None:
    world = TcpPeerNetwork()
    try:
        a = await world.start(N1)
        b = await world.start(N2, versions=Versions(WIRE_VERSION_MIN, WIRE_VERSION_MIN))
        number = 0
        while not b.frames:
            number += 1
            a.send(N2, number)
            await asyncio.sleep(0)
        assert world.metric_value(N2, 'raftdoc_peer_refusals_total{code="malformed"}') == 0
        assert a.reports == []
    finally:
        await world.close()


async def test_a_link_that_is_aborted_while_it_is_dialled_never_opens() -> None:
    handshake = DiallerHandshake(make_local_identity(N1, 1), N2, Lane.BULK, bytes(NONCE_BYTES))
    link = OutboundLink(handshake, TcpSettings(), admit=lambda _: None, on_writable=lambda: None)
    async with non_reading_server() as (address, peers):
        link.abort("not needed")
        await asyncio.get_running_loop().create_connection(lambda: link, *parse_address(address))
        await wait_until(lambda: link.lost.done() and bool(peers))
    assert link.reason == "not needed"
    assert link.peer is None
