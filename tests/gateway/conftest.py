"""Fixtures: a real in-process node behind the MongoDB gateway, and a PyMongo client connected to it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient

from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.node.wait_table import Hold
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.support.certificates import Certificates


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    certificates = Certificates(tmp_path / "certificates")
    certificates.node()
    return certificates


@pytest.fixture
def leases() -> bool:
    """Whether leaders serve reads under a lease (the `reads` setting)."""
    return True


@pytest.fixture(autouse=True)
def impatient_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many tests await a plain write to a document that their open transaction has written. It would stall."""
    delays_command = Hold.delays_command
    monkeypatch.setattr(Hold, "delays_command", lambda hold, ticket: not hold.is_open and delays_command(hold, ticket))


@pytest.fixture
def serializable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every gateway that the test starts has `mongo_isolation = "serializable"`."""
    monkeypatch.setitem(GatewaySettings.__init__.__kwdefaults__, "mongo_isolation", "serializable")


@pytest_asyncio.fixture
async def world(leases: bool) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1, leases=leases) as world:
        yield world


@pytest_asyncio.fixture
async def gateway(world: InProcessCluster) -> AsyncIterator[GatewayServer]:
    server = GatewayServer(
        world.database("n1"), GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append
    )
    await server.start("127.0.0.1", 0)
    yield server
    await server.close(drain_s=5)


@pytest_asyncio.fixture
async def client(gateway: GatewayServer) -> AsyncIterator[Any]:
    async with AsyncMongoClient("127.0.0.1", gateway.port, serverSelectionTimeoutMS=10_000) as client:
        yield client


@pytest_asyncio.fixture
async def orders(client: Any) -> Any:
    """The collection `shop.orders`. Neither the collection nor its database exists yet."""
    return client.shop.orders
