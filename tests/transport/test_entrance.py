"""Where clients come in."""

from __future__ import annotations

import asyncio
import socket

import pytest

from raftdoc.errors import OverBudget
from raftdoc.limits import CLIENT_PROBE_IDLE_S
from raftdoc.telemetry.metrics import Counter
from raftdoc.transport.entrance import ClientTls, Entrance, Guest

from .conftest import PeerCertificates
from .worlds import DEADLINE_S, N1


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="the system has its own times")
@pytest.mark.parametrize("has_tls", [False, True])
async def test_the_system_finds_out_if_the_machine_of_an_idle_client_has_vanished(
    certificates: PeerCertificates, has_tls: bool
) -> None:
    options: asyncio.Future[tuple[int, int]] = asyncio.get_running_loop().create_future()

    class Looking(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            get = transport.get_extra_info("socket").getsockopt
            options.set_result(
                (get(socket.SOL_SOCKET, socket.SO_KEEPALIVE), get(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))
            )
            transport.close()

    entrance: Entrance[Guest] = Entrance(
        lambda _: Looking(),
        ClientTls(certificates.tls(N1).accepting if has_tls else None),
        without_tls=lambda: OverBudget("no TLS"),
        connections_max=1,
        linger_s=1,
        failures=Counter(),
    )
    await entrance.open("127.0.0.1", 0)
    _, writer = await asyncio.open_connection("127.0.0.1", entrance.port)
    writer.write(b"x")
    found = await options
    writer.close()
    await entrance.close()
    await entrance.wait_closed()
    assert found == (1, CLIENT_PROBE_IDLE_S)


@pytest.mark.parametrize("turn_count", range(8))
async def test_a_client_without_tls_that_arrives_at_the_end_is_not_waited_for_in_vain(
    certificates: PeerCertificates, turn_count: int
) -> None:
    class Arriving(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.close = self.abort = transport.close
            entrance.opened(self)

        def connection_lost(self, exc: Exception | None) -> None:
            entrance.lost(self)

    entrance: Entrance[Guest] = Entrance(
        lambda _: Arriving(),
        ClientTls(certificates.tls(N1).accepting),
        without_tls=lambda: OverBudget("no TLS"),
        connections_max=1,
        linger_s=1,
        failures=Counter(),
    )
    await entrance.open("127.0.0.1", 0)
    with socket.create_connection(("127.0.0.1", entrance.port)) as client:
        client.send(b"GET")
        for _ in range(turn_count):
            await asyncio.sleep(0)
        await entrance.close()
        async with asyncio.timeout(DEADLINE_S):
            await entrance.end_connections(drain_s=0)
    assert not entrance.connections
