"""The conformance suite for every `Transport`: the delivery contract of `raftdoc.transport.transport`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from raftdoc.errors import InvalidSettings
from raftdoc.ids import BootId, GroupId, Index, NodeId, Term
from raftdoc.raft.messages import AppendEntries, Entry, HeartbeatResponse
from raftdoc.transport.transport import Lane
from raftdoc.wire.codec import SUPPORTED_VERSIONS, Versions
from raftdoc.wire.messages import WIRE_VERSION_MIN, ForwardRequest, VersionCall

from .conftest import PeerCertificates
from .worlds import N1, N2, N3, MemoryPeerNetwork, PeerNetwork, TcpPeerNetwork, ping, wait_all_connected, wait_until


@pytest_asyncio.fixture(params=["memory", "tcp", "tls"])
async def world(request: pytest.FixtureRequest, certificates: PeerCertificates) -> AsyncIterator[PeerNetwork]:
    made: PeerNetwork = MemoryPeerNetwork()
    if request.param != "memory":
        made = TcpPeerNetwork(tls=certificates.tls) if request.param == "tls" else TcpPeerNetwork()
    yield made
    await made.close()


async def test_frame_arrives_intact_with_its_sender_and_item_order(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    entries = (Entry(Index(8), Term(2), 1, 1_700_000_000_000, b"\x00payload" * 2_000),)
    items = [
        (GroupId(4), AppendEntries(Term(2), Index(7), Term(1), Index(6), entries, 123, 4, BootId(1))),
        (GroupId(0), HeartbeatResponse(Term(2), 99, 3, BootId(1))),
        (GroupId(4), ForwardRequest(1, GroupId(4), (b"\x01", b"\x02"), 1_000)),
    ]
    a.transport.send(N2, Lane.BULK, items)
    await wait_until(lambda: b.frames)
    assert b.frames == [(N1, items)]
    assert a.frames == []


async def test_one_send_is_one_call_of_the_receiver(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    for number in range(50):
        a.transport.send(N2, Lane.HEARTBEAT, [ping(number), ping(number)])
    await wait_until(lambda: len(b.frames) >= 50)
    assert sorted(b.ping_numbers(N1)) == sorted([*range(50), *range(50)])
    assert [len(items) for _, items in b.frames] == [2] * 50


async def test_both_lanes_deliver_in_both_directions(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    for lane in Lane:
        a.send(N2, 10 + lane, lane)
        b.send(N1, 20 + lane, lane)
    await wait_until(lambda: len(a.frames) + len(b.frames) == 4)
    assert sorted(b.ping_numbers(N1)) == [10, 11]
    assert sorted(a.ping_numbers(N2)) == [20, 21]


@pytest.mark.usual_cases(1)
async def test_frame_is_delivered_only_to_its_recipient(world: PeerNetwork) -> None:
    ends = [await world.start(node) for node in (N1, N2, N3)]
    await wait_all_connected(ends)
    ends[0].send(N3, 1)
    ends[1].send(N3, 2)
    await wait_until(lambda: len(ends[2].frames) == 2)
    assert ends[0].frames == ends[1].frames == []
    assert (ends[2].ping_numbers(N1), ends[2].ping_numbers(N2)) == ([1], [2])


async def test_frame_to_an_unknown_peer_or_self_is_dropped_silently(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    a.send(NodeId("n9"), 1)
    a.send(N1, 2)
    await wait_all_connected([a, b])
    a.send(N2, 3)
    await wait_until(lambda: b.frames)
    assert b.ping_numbers(N1) == [3]
    assert a.frames == []
    assert not a.is_connected(NodeId("n9"))


@pytest.mark.usual_cases(2)
async def test_one_way_partition_blocks_only_that_direction(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    world.cut_one_way(N1, N2)
    await wait_until(lambda: not a.is_connected(N2))
    a.send(N2, 1)
    b.send(N1, 2)
    await wait_until(lambda: a.ping_numbers(N2) == [2])
    assert b.is_connected(N1)
    world.heal()
    await wait_all_connected([a, b])
    a.send(N2, 3)
    await wait_until(lambda: 3 in b.ping_numbers(N1))
    assert b.ping_numbers(N1) == [3]


async def test_a_broken_link_is_reported(world: PeerNetwork) -> None:
    ends = [await world.start(node) for node in (N1, N2, N3)]
    await wait_all_connected(ends)
    for end in ends:
        end.reports.clear()
    await world.stop(N2)
    await wait_until(lambda: N2 in ends[0].reports and N2 in ends[2].reports)
    await wait_until(lambda: not ends[0].is_connected(N2))
    assert set(ends[0].reports) | set(ends[2].reports) == {N2}
    assert ends[0].is_connected(N3)


async def test_a_peer_that_was_never_there_is_reported(world: PeerNetwork) -> None:
    a = await world.start(N1)
    await world.start(N2)
    await world.stop(N2)
    await wait_until(lambda: N2 in a.reports)
    b = await world.start(N3)
    await wait_until(lambda: N2 in b.reports)
    assert not b.is_connected(N2)


async def test_restarted_peer_is_identified_by_its_new_boot_id(world: PeerNetwork) -> None:
    a, b = await world.start(N1, boot=100), await world.start(N2, boot=200)
    assert a.transport.peer_boot_id(NodeId("n9")) is None
    await wait_all_connected([a, b])
    assert (a.transport.peer_boot_id(N2), b.transport.peer_boot_id(N1)) == (200, 100)
    await world.stop(N2)
    await wait_until(lambda: not a.is_connected(N2))
    b = await world.start(N2, boot=201)
    await wait_all_connected([a, b])
    assert (a.transport.peer_boot_id(N2), b.transport.peer_boot_id(N1)) == (201, 100)
    a.send(N2, 1)
    b.send(N1, 2)
    await wait_until(lambda: b.frames and a.frames)
    assert (b.ping_numbers(N1), a.ping_numbers(N2)) == ([1], [2])


@pytest.mark.usual_cases(1)
async def test_nothing_is_delivered_after_close(world: PeerNetwork) -> None:
    ends = [await world.start(node) for node in (N1, N2, N3)]
    await wait_all_connected(ends)
    await world.stop(N2)
    reports, frames = list(ends[1].reports), list(ends[1].frames)
    ends[0].send(N2, 1)
    ends[1].send(N1, 2)
    ends[0].send(N3, 3)
    await wait_until(lambda: ends[2].frames)
    assert (ends[1].reports, ends[1].frames) == (reports, frames)
    assert not ends[1].is_connected(N1)
    assert 2 not in ends[0].ping_numbers(N2)


@pytest.mark.usual_cases(1)
async def test_removed_peer_is_disconnected_and_receives_nothing(world: PeerNetwork) -> None:
    ends = [await world.start(node) for node in (N1, N2, N3)]
    await wait_all_connected(ends)
    ends[0].transport.set_peers(
        {N3: "127.0.0.1:1"} if isinstance(world, MemoryPeerNetwork) else {N3: world.address(N3)}
    )  # type: ignore[attr-defined]
    assert not ends[0].is_connected(N2)
    ends[0].send(N2, 1)
    ends[0].send(N3, 2)
    await wait_until(lambda: ends[2].ping_numbers(N1) == [2])
    assert ends[1].ping_numbers(N1) == []


@pytest.mark.parametrize("address", ["", "n2", "n2:", ":80", "n2:http", "n2:70000", "::1:80", "n2:-1"])
async def test_invalid_peer_address_is_rejected_and_changes_nothing(world: PeerNetwork, address: str) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    with pytest.raises(InvalidSettings, match="host:port"):
        a.transport.set_peers({N3: address})
    assert a.is_connected(N2)


async def test_healthy_and_unknown_peers_have_no_refusal(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    assert a.transport.refusal(N2) is None
    assert a.transport.refusal(NodeId("n9")) is None


@pytest.mark.parametrize("older", [N1, N2])
async def test_mixed_version_nodes_use_the_older_wire_version(world: PeerNetwork, older: NodeId) -> None:
    versions = {N1: SUPPORTED_VERSIONS, N2: SUPPORTED_VERSIONS, older: Versions(WIRE_VERSION_MIN, WIRE_VERSION_MIN)}
    a, b = await world.start(N1, versions=versions[N1]), await world.start(N2, versions=versions[N2])
    await wait_all_connected([a, b])
    assert a.transport.wire_version(N2) == b.transport.wire_version(N1) == WIRE_VERSION_MIN
    a.transport.send(N2, Lane.BULK, [ping(1), ping(2)])
    b.transport.send(N1, Lane.BULK, [ping(3)])
    await wait_until(lambda: a.frames and b.frames)
    assert (a.frames, b.frames) == ([(N2, [ping(3)])], [(N1, [ping(1), ping(2)])])


async def test_upgraded_node_uses_the_newer_wire_version_after_its_restart(world: PeerNetwork) -> None:
    a, b = await world.start(N1, versions=Versions(WIRE_VERSION_MIN, WIRE_VERSION_MIN)), await world.start(N2)
    assert b.transport.wire_version(NodeId("n9")) is None
    await wait_all_connected([a, b])
    await world.stop(N1)
    await wait_until(lambda: not b.is_connected(N1))
    a = await world.start(N1, 2)
    await wait_all_connected([a, b])
    await wait_until(lambda: b.transport.wire_version(N1) == SUPPORTED_VERSIONS.highest)
    items = [(GroupId(0), VersionCall(1, 0))]
    b.transport.send(N1, Lane.BULK, items)
    await wait_until(lambda: a.frames)
    assert a.frames == [(N2, items)]


async def test_peer_without_a_link_can_be_admitted_by_its_identity(world: PeerNetwork) -> None:
    a, b = await world.start(N1), await world.start(N2)
    await wait_all_connected([a, b])
    earlier = b.transport.identity
    world.cut_one_way(N1, N2)
    world.cut_one_way(N2, N1)
    await b.transport.close()
    await wait_until(lambda: not a.is_connected(N2))
    later = (await world.start(N2, 2)).transport.identity
    await wait_until(lambda: a.transport.admit(later) is None)
    assert a.transport.admit(earlier) is not None
    assert a.transport.peer_boot_id(N2) == later.boot_id != earlier.boot_id
