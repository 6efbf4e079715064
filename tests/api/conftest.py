"""Fixtures: a real HttpServer on a one-node database, and a client that validates against OpenAPI."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol

import orjson
import pytest
import pytest_asyncio
import uvloop

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.database.database import Database
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.database.world import InProcessCluster
from tests.support.certificates import Certificates

from .contract import Contract
from .observed import ObservedDatabase
from .wire import Wire, WireResponse

JSON = "application/json"
SMALL = HttpSettings(
    document_bytes_max=64 * 1024,
    bulk_bytes_max=1 << 20,
    bulk_documents_max=1000,
    atomic_bytes_max=128 * 1024,
    transaction_bytes_max=128 * 1024,
    linger_s_max=5,
)


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run the tests on uvloop, as nodes do.

    `--long` also runs them on the asyncio loop, whose transports close connections differently. The timers of
    uvloop ignore a patched clock, so the mark `patches_clock` selects only the asyncio loop.
    """
    if item.get_closest_marker("patches_clock"):
        return {"asyncio": asyncio.new_event_loop}
    if config.getoption("--long"):
        return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return {"uvloop": uvloop.new_event_loop}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        yield world


@pytest.fixture
def database(world: InProcessCluster) -> ObservedDatabase:
    return ObservedDatabase(world.database("n1"))


class FatalErrors(list[BaseException]):
    """The exceptions that were passed to the server's `on_fatal` callback."""


@pytest.fixture
def fatalities() -> FatalErrors:
    return FatalErrors()


@pytest.fixture
def settings() -> HttpSettings:
    return SMALL


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    certificates.node("n1")
    certificates.issue_client_cert("ada")
    return certificates


@pytest.fixture
def has_tls() -> bool:
    """Whether the server and its clients use HTTPS. A module can override this to test both modes."""
    return False


@pytest.fixture
def tls(has_tls: bool, request: pytest.FixtureRequest) -> ssl.SSLContext | None:
    """The server's TLS context for incoming connections, or None for plain HTTP."""
    return request.getfixturevalue("certificates").server_tls(takes_clients=True) if has_tls else None


@pytest.fixture
def client_tls(has_tls: bool, request: pytest.FixtureRequest) -> ssl.SSLContext | None:
    return request.getfixturevalue("certificates").client_tls() if has_tls else None


@pytest_asyncio.fixture
async def server(
    database: ObservedDatabase,
    settings: HttpSettings,
    registry: Registry,
    fatalities: FatalErrors,
    tls: ssl.SSLContext | None,
) -> AsyncIterator[HttpServer]:
    server = HttpServer(database, settings, registry, fatalities.append, ClientTls(tls))
    await server.start("127.0.0.1", 0)
    yield server
    await server.close(drain_s=5)
    assert not server.dispatcher.waiting, "a request was left behind"


@pytest_asyncio.fixture
async def connect(
    server: HttpServer, client_tls: ssl.SSLContext | None
) -> AsyncIterator[Callable[[], Awaitable[Wire]]]:
    """Yield a function that opens a new connection. All connections are closed at teardown."""
    wires: list[Wire] = []

    async def open_wire() -> Wire:
        wires.append(await Wire.open(server.port, client_tls))
        return wires[-1]

    yield open_wire
    for wire in wires:
        await wire.close()


@pytest_asyncio.fixture
async def wire(connect: Callable[[], Awaitable[Wire]]) -> Wire:
    return await connect()


class Api(Protocol):
    async def __call__(self, method: str, target: str, body: Any = None, /, **headers: str) -> WireResponse: ...


@pytest.fixture(scope="session")
def contract() -> Contract:
    from raftdoc.api.openapi import describe_api

    return Contract(orjson.loads(orjson.dumps(describe_api())))


def make_checked_api(connect: Callable[[], Awaitable[Wire]], contract: Contract) -> Api:
    """Return a client function that validates each request and response against the OpenAPI description.

    Usage: `await api("PUT", "/v1/dbs/shop", {...}, Header_Name="value")`.

    A body that is not bytes is sent as JSON, with the matching Content-Type. The client reconnects after the server
    closes the connection.
    """
    open_wires: list[Wire] = []

    async def call(method: str, target: str, body: Any = None, /, **headers: str) -> WireResponse:
        if body is not None and not isinstance(body, bytes):
            body = orjson.dumps(body)
            headers.setdefault("Content_Type", JSON)
        if not open_wires:
            open_wires.append(await connect())
        answer = await open_wires[0].call(method, target, body, **headers)
        if "Connection" in answer and answer["Connection"] == "close":
            open_wires.clear()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        contract.check(method, target, body, named, answer)
        return answer

    return call


@pytest.fixture
def api(connect: Callable[[], Awaitable[Wire]], contract: Contract) -> Api:
    return make_checked_api(connect, contract)


@asynccontextmanager
async def serve_node(node: Database, contract: Contract) -> AsyncIterator[Api]:
    """Start an HTTP server for a node of a cluster that the test created, and yield a client for it."""
    server = HttpServer(node, SMALL, Registry(), [].append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    try:
        yield make_checked_api(lambda: asyncio.sleep(0, wire), contract)
    finally:
        await wire.close()
        await server.close(drain_s=5)


@pytest_asyncio.fixture
async def shop(api: Api) -> Api:
    """Create the database `shop` with an empty collection `orders`, and return the client."""
    assert (await api("PUT", "/v1/dbs/shop", {})).status == 201
    assert (await api("PUT", "/v1/dbs/shop/collections/orders", {})).status == 201
    return api
