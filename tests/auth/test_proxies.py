"""Behind a proxy: the client's address comes only from trusted proxies, and `ready_port` follows readiness."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson
import pytest
from aiohttp import encode_basic_auth

from raftdoc.api import server as server_module
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.auth.login_backoff import FAILURES_BEFORE_BACKOFF
from raftdoc.http.proxies import find_forwarded_address
from raftdoc.server.setting_values import parse_networks
from raftdoc.telemetry.metrics import Registry
from tests.api.wire import Wire
from tests.database.world import InProcessCluster
from tests.deploy.deployment import DEPLOY

from .conftest import PASSWORD, SendHttpRequest

CLIENT, OTHER_CLIENT = "192.0.2.1", "192.0.2.2"


@asynccontextmanager
async def connect(world: InProcessCluster, **settings: Any) -> AsyncIterator[tuple[HttpServer, Wire]]:
    server = HttpServer(world.database("n1"), HttpSettings(**settings), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    try:
        yield server, wire
    finally:
        await wire.close()
        await server.close(drain_s=1)


@pytest.mark.parametrize(
    ("peer", "forwarded_for", "expected"),
    [
        ("10.0.0.1", CLIENT, CLIENT),
        ("10.0.0.1", f"127.0.0.1, {OTHER_CLIENT}, {CLIENT},10.0.0.2", CLIENT),
        ("10.0.0.1", f"nonsense, {CLIENT}:4711", CLIENT),
        ("10.0.0.1", f"::ffff:{CLIENT}", CLIENT),
        ("fd00::1%eth0", "[2001:DB8::1]:4711", "2001:db8::1"),
        ("10.0.0.1", "2001:db8::1%made up", "2001:db8::1"),
        ("10.0.0.1", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
        ("10.0.0.1", f"{CLIENT}, unknown, 10.0.0.2", "10.0.0.2"),
        ("10.0.0.1", f"{CLIENT},", "10.0.0.1"),
        (OTHER_CLIENT, f"{CLIENT}, 10.0.0.1", ""),
        ("", CLIENT, ""),
    ],
)
def test_client_is_the_rightmost_untrusted_address(peer: str, forwarded_for: str, expected: str) -> None:
    assert find_forwarded_address(peer, forwarded_for, parse_networks("10.0.0.0/24, fd00::1")) == expected


@pytest.mark.parametrize(
    ("trusted", "status", "address"), [("127.0.0.1", 200, OTHER_CLIENT), ("10.0.0.1", 429, "127.0.0.1")]
)
async def test_logins_and_the_audit_log_see_the_forwarded_address_only_from_a_trusted_proxy(
    locked: SendHttpRequest, world: InProcessCluster, tmp_path: Path, trusted: str, status: int, address: str
) -> None:
    async def log_in(client: str, password: str) -> int:
        headers = {"Authorization": encode_basic_auth("ada", password), "X_Forwarded_For": client}
        return (await wire.call("POST", "/v1/login", None, **headers)).status

    async with connect(world, trusted_proxies=parse_networks(trusted), audit_file=tmp_path / "audit") as (_, wire):
        for guess in range(FAILURES_BEFORE_BACKOFF):
            assert await log_in(OTHER_CLIENT, f"guess {guess}") == 401
        assert await log_in(CLIENT, PASSWORD) == status
    assert orjson.loads((tmp_path / "audit").read_bytes().splitlines()[0])["address"] == address


async def test_a_forwarded_client_is_never_local(world: InProcessCluster) -> None:
    async with connect(world, trusted_proxies=parse_networks("127.0.0.1"), is_exposed=True) as (_, wire):
        assert (await wire.call("GET", "/v1/dbs", None)).status == 200
        for client in (CLIENT, "127.0.0.1", "::1", "unknown"):
            assert (await wire.call("GET", "/v1/dbs", None, X_Forwarded_For=client)).status == 403


async def test_ready_port_listens_only_while_the_node_is_ready_and_keeps_its_connections(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "READY_POLL_S", 0)
    is_ready = asyncio.Event()
    async with connect(world) as (server, _):
        task = asyncio.create_task(server.listen_while_ready("127.0.0.1", 0, is_ready.is_set, is_shared=False))
        for _ in range(2):
            is_ready.set()
            await world.wait_until("the port opens", lambda: len(server.sockets) == 2)
            wire = await Wire.open(port := server.sockets[1].getsockname()[1])
            is_ready.clear()
            await world.wait_until("the port closes", lambda: len(server.sockets) == 1)
            with pytest.raises(ConnectionRefusedError):
                await Wire.open(port)
            assert (await wire.call("GET", "/livez", None)).status == 200
            await wire.close()
        task.cancel()
        await asyncio.wait([task])


async def test_ready_port_that_is_in_use_is_an_error(world: InProcessCluster) -> None:
    async with connect(world) as (server, _):
        with pytest.raises(OSError, match="in use"):
            await server.listen_while_ready("127.0.0.1", server.port, lambda: True, is_shared=False)


def test_nginx_example_prefers_the_ready_ports_and_overwrites_the_forwarded_address() -> None:
    config = (DEPLOY / "nginx/nginx.conf").read_text()
    (ready_port,) = re.findall(r"--ready-port (\d+)", config)
    servers = re.findall(r"^ +server \S+:(\d+) max_fails=0( backup)?;", config, re.MULTILINE)
    assert servers == [(ready_port, "")] * 3 + [("8101", " backup")] * 3
    assert "proxy_set_header X-Forwarded-For $remote_addr;" in config
