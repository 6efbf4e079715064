"""A refused connection gets the reason, is logged once, and does not affect other connections."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from dataclasses import replace

import msgpack
import pytest
import pytest_asyncio

from raftdoc.ids import BootId, ClusterId, NodeId, StoreId
from raftdoc.limits import FRAME_BYTES_MAX
from raftdoc.transport.handshake import encode_refusal
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.transport import Lane, Refusal
from raftdoc.wire.codec import encode_handshake
from raftdoc.wire.frames import HEADER, FrameKind, encode_frame
from raftdoc.wire.messages import WIRE_VERSION_MAX, Hello, Welcome

from .strangers import RawPeer
from .worlds import N1, N2, N3, Endpoint, TcpPeerNetwork, tcp_transport, wait_all_connected, wait_until

NOT_IN = Refusal("not_admitted", "n3 is known with another store")
QUICK = TcpSettings(backoff_ms_min=1, backoff_ms_max=2)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[TcpPeerNetwork]:
    made = TcpPeerNetwork(QUICK)
    yield made
    await made.close()


async def start_connected_pair(world: TcpPeerNetwork) -> tuple[Endpoint, Endpoint]:
    """Start and connect two nodes, whose links must survive whatever the test does."""
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    return a, b


async def assert_unharmed(a: Endpoint, b: Endpoint) -> None:
    """Assert that both nodes still exchange messages, and that none of their links has broken."""
    assert a.is_connected(b.node)
    assert b.is_connected(a.node)
    a.send(b.node, 77)
    b.send(a.node, 78)
    await wait_until(lambda: 77 in b.ping_numbers(a.node) and 78 in a.ping_numbers(b.node))
    assert a.reports == b.reports == []


def refusal_lines(caplog: pytest.LogCaptureFixture, code: str) -> list[str]:
    return [line for line in caplog.messages if line.startswith("connection refused") and f"code={code} " in line]


@pytest.mark.parametrize(
    ("node", "changes", "code", "words"),
    [
        ("n3", {"cluster": "c9"}, "wrong_cluster", "node n3 belongs to cluster c9"),
        ("n3", {"secret": b"guessed"}, "wrong_secret", "do not have the same cluster secret"),
        ("n1", {}, "own_id", "both ends say that they are node n1"),
        ("n2", {"store": "another"}, "duplicate_node", "connected from another data directory"),
        ("n3", {"store": "wiped"}, "not_admitted", "n3 is known with another store"),
    ],
)
async def test_foreign_node_is_refused_with_the_reason(
    world: TcpPeerNetwork, caplog: pytest.LogCaptureFixture, node: str, changes: dict[str, str], code: str, words: str
) -> None:
    caplog.set_level(logging.INFO)
    a = await world.start(N1, admit=lambda peer: NOT_IN if peer.store_id == "wiped" else None)
    b = await world.start(N2)
    await wait_all_connected([a, b])
    target = N1 if node != "n1" else N2
    intruder = tcp_transport(NodeId(node), 9, settings=QUICK, **changes)  # type: ignore[arg-type]
    end = Endpoint(NodeId(node), intruder)
    # The intruder dials n1's address. If its own id is n1, it lists that address as n2's, because a node never dials
    # itself.
    intruder.set_peers({target: world.address(N1)})
    await intruder.start()
    refusals = f'raftdoc_peer_refusals_total{{code="{code}"}}'
    await wait_until(lambda: world.metric_value(N1, refusals) >= 6)
    end.send(target, 1)
    await intruder.close()
    (line,) = [line for line in caplog.messages if line.startswith("peer not connected") and code in line]
    assert words in line
    assert set(end.reports) == {target}
    assert len(end.reports) <= len(Lane)
    assert len(refusal_lines(caplog, code)) == 1
    assert a.ping_numbers(NodeId(node)) == []
    await assert_unharmed(a, b)


async def test_refused_transport_exposes_the_refusal_reason(world: TcpPeerNetwork) -> None:
    await start_connected_pair(world)
    intruder = tcp_transport(N3, settings=QUICK, cluster="c9")
    Endpoint(N3, intruder)
    intruder.set_peers({N1: world.address(N1)})
    await intruder.start()
    await wait_until(lambda: intruder.refusal(N1) is not None)
    refusal = intruder.refusal(N1)
    assert refusal == Refusal("wrong_cluster", "node n3 belongs to cluster c9, this one to c1")
    await intruder.close()


async def test_wrong_address_is_detected_by_the_node_that_listens_there(world: TcpPeerNetwork) -> None:
    a, b = await start_connected_pair(world)
    caller = tcp_transport(N3, settings=QUICK)
    end = Endpoint(N3, caller)
    caller.set_peers({N1: world.address(N2), N2: world.address(N2)})
    await caller.start()
    await wait_until(lambda: end.is_connected(N2) and caller.refusal(N1) is not None)
    refusal = caller.refusal(N1)
    assert refusal is not None
    assert refusal == Refusal("other_node", "this is node n2; the caller expected n1 at this address")
    await caller.close()
    await wait_until(lambda: b.reports == [N3])
    b.reports.clear()
    await assert_unharmed(a, b)


async def test_admit_callback_also_applies_to_outgoing_connections(world: TcpPeerNetwork) -> None:
    a = await world.start(N1, admit=lambda peer: Refusal("not_admitted", "not this one") if peer.node == N2 else None)
    await world.start(N2)
    await wait_until(lambda: a.transport.refusal(N2) is not None)
    assert a.transport.refusal(N2) == Refusal("not_admitted", "not this one")
    assert not a.is_connected(N2)


GARBAGE = {
    "http": b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n",
    "tls": bytes.fromhex("16030100f8010000f40303") + b"\x5a" * 60,
    "zeros": b"\x00" * 64,
    "huge frame": HEADER.pack(FRAME_BYTES_MAX, FrameKind.HANDSHAKE, 0),
    "messages first": encode_frame(FrameKind.MESSAGES, b"\x92\x01\x90"),
    "no msgpack": encode_frame(FrameKind.HANDSHAKE, b"\xc1"),
    "nested": encode_frame(FrameKind.HANDSHAKE, b"\x91" * 4_000),
    "welcome first": encode_frame(FrameKind.HANDSHAKE, encode_handshake(Welcome(b"m" * 32))),
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE)
async def test_garbage_on_the_port_is_refused_and_logged_once(
    world: TcpPeerNetwork, caplog: pytest.LogCaptureFixture, garbage: bytes
) -> None:
    code = "tls_off" if garbage is GARBAGE["tls"] else "malformed"
    a, b = await start_connected_pair(world)
    for _ in range(3):
        stranger = await RawPeer.dial(world.address(N1))
        stranger.write(garbage)
        assert (await stranger.read_refusal()).code == code
    assert len(refusal_lines(caplog, code)) == 1
    assert world.metric_value(N1, f'raftdoc_peer_refusals_total{{code="{code}"}}') == 3
    await assert_unharmed(a, b)


async def test_unauthenticated_node_names_do_not_flood_the_log(
    world: TcpPeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    await start_connected_pair(world)
    for number in range(3):
        stranger = await RawPeer.dial(world.address(N1))
        hello = Hello(ClusterId("c9"), NodeId(f"x{number}"), StoreId("s"), BootId(1), N1, "", Lane.BULK, b"n" * 32)
        stranger.write_handshake(encode_handshake(hello))
        assert (await stranger.read_refusal()).code == "wrong_cluster"
    assert len(refusal_lines(caplog, "wrong_cluster")) == 1


async def test_incompatible_wire_version_is_refused_with_both_ranges(world: TcpPeerNetwork) -> None:
    a, b = await start_connected_pair(world)
    stranger = await RawPeer.dial(world.address(N1))
    stranger.write_handshake(bytes(msgpack.packb(["raftdoc", 8, 9, 1, ["of", "another", "form"]])))
    told = (
        "no wire version in common: 8 to 9 against 6 to 7 here; the node with the lower versions runs a release "
        "that is too old for this cluster"
    )
    assert await stranger.read_refusal() == Refusal("wire_version", told)
    await assert_unharmed(a, b)


async def test_silent_caller_is_refused_after_the_handshake_timeout(world: TcpPeerNetwork) -> None:
    world = TcpPeerNetwork(TcpSettings(handshake_timeout_ms=20))
    try:
        await world.start(N1)
        stranger = await RawPeer.dial(world.address(N1))
        assert await stranger.read_refusal() == Refusal("too_slow", "no handshake within 20 ms")
    finally:
        await world.close()


async def test_stalled_handshakes_do_not_lock_out_real_peers() -> None:
    world = TcpPeerNetwork(TcpSettings(handshakes_max=3))
    try:
        a = await world.start(N1)
        strangers = [await RawPeer.dial(world.address(N1)) for _ in range(5)]
        assert (await strangers[0].read_refusal()).code == "too_many"
        assert (await strangers[1].read_refusal()).code == "too_many"
        b = await world.start(N2)
        await wait_all_connected([a, b])
        for stranger in strangers[2:]:
            stranger.close()
    finally:
        await world.close()


@pytest.mark.parametrize(
    "data",
    [
        HEADER.pack(FRAME_BYTES_MAX + 1, FrameKind.MESSAGES, 0),
        encode_frame(FrameKind.MESSAGES, b"\xc1"),
        encode_frame(FrameKind.MESSAGES, b"\x92%c\x91\x93\x00\xcd\x03\xe7\x90" % WIRE_VERSION_MAX),
        encode_frame(FrameKind.MESSAGES, b"\x92\x01\x90"),
        encode_frame(FrameKind.HANDSHAKE, encode_handshake(Welcome(b"m"))),
        b"\x00\x00\x00\x04\x02" + b"\x00" * 8 + b"body",
    ],
    ids=["oversized", "no msgpack", "unknown number", "other version", "handshake again", "checksum"],
)
async def test_a_peer_that_sends_nonsense_loses_that_link_only(world: TcpPeerNetwork, data: bytes) -> None:
    a, b = await start_connected_pair(world)
    bulk = await RawPeer.join(world.address(N1), N3, N1, lane=Lane.BULK)
    small = await RawPeer.join(world.address(N1), N3, N1, lane=Lane.HEARTBEAT)
    bulk.write_ping(1)
    await wait_until(lambda: a.ping_numbers(N3) == [1])
    bulk.write(data)
    assert (await bulk.read_refusal()).code == "malformed"
    small.write_ping(2)
    await wait_until(lambda: a.ping_numbers(N3) == [1, 2] and a.reports == [N3])
    small.close()
    await wait_until(lambda: a.reports == [N3, N3])
    a.reports.clear()
    await assert_unharmed(a, b)


async def test_a_link_that_ends_with_a_refusal_is_logged_with_it(
    world: TcpPeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    a, _ = await start_connected_pair(world)
    stranger = await RawPeer.join(world.address(N1), N3, N1)
    stranger.write_handshake(encode_refusal(Refusal("not_admitted", "on second thought")))
    await wait_until(lambda: a.reports == [N3])
    stranger.close()
    (line,) = refusal_lines(caplog, "not_admitted")
    assert "by=the caller" in line
    assert "on second thought" in line


# Restarts and duplicates of a node --------------------------------------------------------------------


async def test_restarted_node_is_admitted_once_its_earlier_links_are_closed(world: TcpPeerNetwork) -> None:
    a, b = await start_connected_pair(world)
    first = await RawPeer.join(world.address(N1), N3, N1, boot=1)
    with pytest.raises(ConnectionRefusedError, match="another process runs as node n3, and is connected"):
        await RawPeer.join(world.address(N1), N3, N1, boot=2, lane=Lane.HEARTBEAT)
    first.write_ping(0)
    await wait_until(lambda: a.ping_numbers(N3) == [0])
    a.frames.clear()
    first.close()
    await wait_until(lambda: a.reports == [N3])
    second = await RawPeer.join(world.address(N1), N3, N1, boot=2, lane=Lane.HEARTBEAT)
    assert a.transport.peer_boot_id(N3) == 2
    with pytest.raises(ConnectionRefusedError, match="another process has started as node n3"):
        await RawPeer.join(world.address(N1), N3, N1, boot=1)
    second.write_ping(1)
    await wait_until(lambda: a.ping_numbers(N3) == [1])
    second.close()
    await wait_until(lambda: a.reports == [N3, N3])
    a.reports.clear()
    await assert_unharmed(a, b)


async def test_a_process_that_hangs_keeps_its_successor_out_for_a_while_only() -> None:
    world = TcpPeerNetwork(replace(QUICK, look_interval_ms=0, quiet_looks_max=3))
    a, b = await start_connected_pair(world)
    hung = await RawPeer.join(world.address(N1), N3, N1, boot=1, lane=Lane.HEARTBEAT)

    async def assert_refused_repeatedly(looks: int) -> None:
        for _ in range(looks):
            with pytest.raises(ConnectionRefusedError, match="another process runs as node n3, and is connected"):
                await RawPeer.join(world.address(N1), N3, N1, boot=2)

    await assert_refused_repeatedly(3)
    hung.write_ping(0)
    await wait_until(lambda: a.ping_numbers(N3) == [0])
    await assert_refused_repeatedly(3)
    second = await RawPeer.join(world.address(N1), N3, N1, boot=2)
    await hung.wait_closed()
    await wait_until(lambda: a.reports == [N3])
    with pytest.raises(ConnectionRefusedError, match="another process has started as node n3"):
        await RawPeer.join(world.address(N1), N3, N1, boot=1)
    second.write_ping(1)
    await wait_until(lambda: a.ping_numbers(N3) == [0, 1])
    second.close()
    await wait_until(lambda: a.reports == [N3, N3])
    a.reports.clear()
    await assert_unharmed(a, b)
    await world.close()


async def test_two_data_directories_under_one_id_do_not_alternate(world: TcpPeerNetwork) -> None:
    a, _ = await start_connected_pair(world)
    first = await RawPeer.join(world.address(N1), N3, N1, boot=1, store="first")
    with pytest.raises(ConnectionRefusedError, match="connected from another data directory"):
        await RawPeer.join(world.address(N1), N3, N1, boot=2, store="second")
    first.write_ping(1)
    await wait_until(lambda: a.ping_numbers(N3) == [1])
    first.close()
    await wait_until(lambda: a.reports == [N3])
    second = await RawPeer.join(world.address(N1), N3, N1, boot=2, store="second")
    assert a.transport.peer_boot_id(N3) == 2
    second.close()


async def test_a_peer_that_dials_a_lane_again_replaces_the_link(world: TcpPeerNetwork) -> None:
    a, _ = await start_connected_pair(world)
    first = await RawPeer.join(world.address(N1), N3, N1)
    second = await RawPeer.join(world.address(N1), N3, N1)
    await first.wait_closed()
    second.write_ping(1)
    await wait_until(lambda: a.ping_numbers(N3) == [1])
    second.close()
