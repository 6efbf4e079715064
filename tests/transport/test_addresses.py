"""Peers that are addressed by host name, with several addresses, or with DNS that is slow or down."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.platform import resolver
from raftdoc.transport.host_names import HostNames
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.tcp import TcpTransport
from raftdoc.transport.transport import Lane, parse_address

from .worlds import N1, N2, Endpoint, tcp_transport, wait_until

HASTY = TcpSettings(handshake_timeout_ms=50, backoff_ms_min=1, backoff_ms_max=2)
SILENT, REFUSING = "127.0.0.2", "127.0.0.3"


class Network:
    """A fake network that resolves the name db2, and never completes a connection to `SILENT`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.addresses = ["127.0.0.1"]
        self.lookup_count = self.error_code = 0
        self.answers = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._connect = loop.create_connection
        monkeypatch.setattr(resolver, "look_up", self._look_up)
        monkeypatch.setattr(loop, "create_connection", self._dial)

    async def _look_up(self, host: str) -> list[str]:
        assert host == "db2"
        self.lookup_count += 1
        await self.answers.wait()
        if self.error_code:
            raise socket.gaierror(self.error_code, "no address")
        return self.addresses

    async def _dial(self, factory: Any, host: str, port: int) -> Any:
        if host == SILENT:
            await asyncio.Event().wait()
        if host == REFUSING:
            raise ConnectionRefusedError
        return await self._connect(factory, host, port)


@pytest_asyncio.fixture
async def dialler() -> AsyncIterator[tuple[TcpTransport, str]]:
    """Yield the transport of n1, and the address of n2 in the form of a host name."""
    n1, n2 = tcp_transport(N1, settings=HASTY), tcp_transport(N2)
    for node, transport in ((N1, n1), (N2, n2)):
        Endpoint(node, transport)
        await transport.start()
    yield n1, f"db2:{parse_address(n2.address)[1]}"
    await n1.close()
    await n2.close()


@pytest.mark.parametrize("first", [SILENT, REFUSING])
async def test_a_peer_is_reached_at_its_second_address(
    dialler: tuple[TcpTransport, str], monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    n1, address = dialler
    network = Network(monkeypatch)
    network.addresses.insert(0, first)
    network.answers.set()
    n1.set_peers({N2: address})
    await wait_until(lambda: n1.connected(N2))


async def test_slow_dns_lookup_is_reported_and_its_result_serves_a_later_dial(
    dialler: tuple[TcpTransport, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, address = dialler
    network = Network(monkeypatch)
    n1.set_peers({N2: address})
    await wait_until(lambda: n1._metrics.dials_failed.value >= 2 * len(Lane))
    assert n1.fault(N2) == "the name db2 was not resolved within 50 ms"
    assert network.lookup_count == 1
    network.answers.set()
    await wait_until(lambda: n1.connected(N2))


@pytest.mark.parametrize("error_code", [0, socket.EAI_AGAIN, socket.EAI_NONAME], ids=["hangs", "fails", "lacks name"])
async def test_a_peer_is_reached_at_its_last_address_while_dns_is_down(
    dialler: tuple[TcpTransport, str], monkeypatch: pytest.MonkeyPatch, error_code: int
) -> None:
    n1, address = dialler
    network = Network(monkeypatch)
    network.answers.set()
    n1.set_peers({N2: address})
    await wait_until(lambda: n1.connected(N2))
    network.error_code = error_code
    if not error_code:
        network.answers.clear()
    n1.set_peers({})
    n1.set_peers({N2: address})
    await wait_until(lambda: n1.connected(N2))


async def test_a_late_result_of_dns_replaces_the_last_address(
    dialler: tuple[TcpTransport, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, address = dialler
    network = Network(monkeypatch)
    n1._names.resolver_of("db2").known = [REFUSING]
    n1.set_peers({N2: address})
    await wait_until(lambda: n1._metrics.dials_failed.value >= len(Lane))
    network.answers.set()
    await wait_until(lambda: n1.connected(N2))
    assert n1._names.known_addresses() == {"db2": ["127.0.0.1"]}


@pytest.mark.parametrize(("error_code", "expected"), [(0, "db2"), (socket.EAI_AGAIN, REFUSING)])
async def test_a_node_listens_on_its_last_address_only_while_dns_is_down(
    monkeypatch: pytest.MonkeyPatch, error_code: int, expected: str
) -> None:
    network = Network(monkeypatch)
    network.error_code = error_code
    network.answers.set()
    assert await HostNames({"db2": [REFUSING]}).choose_listen_host("db2") == expected


async def test_a_silent_address_is_avoided_even_if_dns_rotates_its_results(
    dialler: tuple[TcpTransport, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, address = dialler
    network = Network(monkeypatch)
    network.addresses.append(SILENT)

    async def rotate(host: str) -> list[str]:
        network.addresses.reverse()
        return list(network.addresses)

    monkeypatch.setattr(resolver, "look_up", rotate)
    n1._add(N2, Lane.BULK, address)
    await wait_until(lambda: n1._senders[N2, Lane.BULK].is_up)
