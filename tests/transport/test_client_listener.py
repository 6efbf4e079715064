"""The listener that accepts client connections."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from errno import EAFNOSUPPORT, EMFILE
from typing import Any

import pytest
import uvloop

from raftdoc.errors import OverBudget
from raftdoc.limits import CLIENT_PROBE_IDLE_S
from raftdoc.telemetry.metrics import Counter
from raftdoc.transport import acceptor
from raftdoc.transport.client_listener import ClientConnection, ClientListener, ClientTls

from .conftest import PeerCertificates
from .worlds import DEADLINE_S, N1


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="the system has its own times")
@pytest.mark.parametrize("has_tls", [False, True])
async def test_client_connections_have_tcp_keepalive_and_no_delay(
    certificates: PeerCertificates, has_tls: bool
) -> None:
    options: asyncio.Future[tuple[int, int, bool]] = asyncio.get_running_loop().create_future()

    class KeepaliveProbe(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            get = transport.get_extra_info("socket").getsockopt
            options.set_result(
                (
                    get(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                    get(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
                    bool(get(socket.IPPROTO_TCP, socket.TCP_NODELAY)),
                )
            )
            transport.close()

    entrance: ClientListener[ClientConnection] = ClientListener(
        lambda _: KeepaliveProbe(),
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
    assert found == (1, CLIENT_PROBE_IDLE_S, True)


@pytest.mark.parametrize("turn_count", range(8))
async def test_shutdown_does_not_wait_for_a_late_client_without_tls(
    certificates: PeerCertificates, turn_count: int
) -> None:
    class TrackedConnection(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.close = self.abort = transport.close
            entrance.on_opened(self)

        def connection_lost(self, exc: Exception | None) -> None:
            entrance.on_lost(self)

    entrance: ClientListener[ClientConnection] = ClientListener(
        lambda _: TrackedConnection(),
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


async def record_accept_iterations(count: int, tls: ClientTls, connections_max: int = 100) -> list[int]:
    """Connect `count` clients, and return the event loop iteration in which each one is accepted."""
    turns: list[int] = []
    turn = 0

    class IterationRecorder(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            turns.append(turn)
            transport.close()

    entrance: ClientListener[ClientConnection] = ClientListener(
        lambda _: IterationRecorder(),
        tls,
        without_tls=lambda: OverBudget("no TLS"),
        connections_max=connections_max,
        linger_s=1,
        failures=Counter(),
    )
    await entrance.open("127.0.0.1", 0)
    with ExitStack() as stack:
        for _ in range(count):
            client = stack.enter_context(socket.socket())
            client.connect(("127.0.0.1", entrance.port))
            client.send(b"GET")
        async with asyncio.timeout(DEADLINE_S):
            while len(turns) < count:
                turn += 1
                await asyncio.sleep(0)
        await entrance.close()
    return turns


@pytest.mark.parametrize("has_tls", [False, True])
def test_several_waiting_clients_are_accepted_per_loop_iteration(certificates: PeerCertificates, has_tls: bool) -> None:
    tls = ClientTls(certificates.tls(N1).accepting if has_tls else None)
    assert len(set(uvloop.run(record_accept_iterations(50, tls)))) < 10


def test_burst_over_the_connection_limit_is_accepted_so_it_can_be_refused() -> None:
    assert len(uvloop.run(record_accept_iterations(20, ClientTls(), connections_max=2))) == 20


def test_a_burst_takes_the_last_descriptors_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "is_reserved", lambda _: True)
    assert len(set(uvloop.run(record_accept_iterations(20, ClientTls())))) == 20


async def test_throttled_backlog_is_accepted_one_by_one_and_is_short_until_it_is_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    accepted: asyncio.Queue[None] = asyncio.Queue()
    backlogs: list[int] = []

    async def close(connection: socket.socket) -> None:
        connection.close()
        accepted.put_nowait(None)

    allowances = iter([False, False, True])
    gate = acceptor.Acceptor(close, arriving_max=8, at_once_max=8, count_connection=lambda: next(allowances))
    await gate.open("127.0.0.1", 0, backlog=500)
    monkeypatch.setattr(acceptor, "THROTTLED_S_MAX", 0)
    monkeypatch.setattr(socket.socket, "listen", lambda _, backlog: backlogs.append(backlog))
    with ExitStack() as stack:
        for client in [socket.create_connection(gate.sockets[0].getsockname()) for _ in range(3)]:
            stack.enter_context(client)
            await accepted.get()
    await gate.close()
    assert backlogs == [acceptor.THROTTLED_BACKLOG, acceptor.THROTTLED_BACKLOG, 500]


async def test_client_refused_for_lack_of_descriptors_is_not_served_when_one_frees_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def greet(connection: socket.socket) -> None:
        with connection:
            connection.send(b"hello")

    def raise_emfile(_: socket.socket) -> None:
        raise OSError(EMFILE, "too many open files")

    loop, gate = asyncio.get_running_loop(), acceptor.Acceptor(greet, arriving_max=4)
    await gate.open("127.0.0.1", 0, backlog=4)
    address = gate.sockets[0].getsockname()
    with socket.create_connection(address) as old:
        old.setblocking(False)
        with monkeypatch.context() as patch:
            patch.setattr(socket.socket, "accept", raise_emfile)
            gate.drop_pending(5)
        heard = [await loop.sock_recv(old, 5)]
    with socket.create_connection(address) as new:
        new.setblocking(False)
        heard.append(await loop.sock_recv(new, 5))
    await gate.close()
    assert heard == [b"", b"hello"]


def test_an_address_of_a_family_that_the_system_lacks_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    infos = [(socket.AF_INET6, 0, 0, "", ("::1", 0, 0, 0)), (socket.AF_INET, 0, 0, "", ("127.0.0.1", 0))]
    create_server = socket.create_server

    def without_ipv6(address: Any, **options: Any) -> socket.socket:
        if options["family"] == socket.AF_INET6:
            raise OSError(EAFNOSUPPORT, "no IPv6")
        return create_server(address, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: infos)
    monkeypatch.setattr(socket, "create_server", without_ipv6)
    assert asyncio.run(record_accept_iterations(1, ClientTls()))
    infos.pop()
    with pytest.raises(OSError, match="no IPv6"):
        asyncio.run(record_accept_iterations(1, ClientTls()))


def test_a_link_local_address_keeps_its_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    number, name = socket.if_nameindex()[0]
    addresses: list[object] = []

    def record_and_fail_bind(address: object, **_: object) -> socket.socket:
        addresses.append(address)
        raise OSError("not bound")

    monkeypatch.setattr(socket, "create_server", record_and_fail_bind)
    with pytest.raises(OSError, match="not bound"):
        uvloop.run(acceptor.Acceptor(lambda _: asyncio.sleep(0), arriving_max=1).open(f"fe80::1%{name}", 0, backlog=1))
    assert addresses == [("fe80::1", 0, 0, number)]


def test_a_star_stands_for_all_addresses_of_both_families() -> None:
    assert {address[0] for _, address in acceptor.list_listen_addresses("*", 1)} == {"0.0.0.0", "::"}
