"""Fixtures: real nodes in one process, each with an HTTP server, because authentication spans nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Protocol

import orjson
import pytest
import pytest_asyncio
from aiohttp import encode_basic_auth

from raftdoc.api.openapi import describe_api
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.telemetry.metrics import Registry
from tests.api.contract import Contract
from tests.api.wire import Wire, WireResponse
from tests.database.world import InProcessCluster

PASSWORD = "correct horse"


class SendHttpRequest(Protocol):
    async def __call__(
        self, method: str, path: str, body: Any = None, /, *, on: str = "n1", by: str = "", **headers: str
    ) -> WireResponse: ...


@pytest.fixture(scope="session")
def contract() -> Contract:
    return Contract(orjson.loads(orjson.dumps(describe_api())))


@pytest.fixture
def node_count() -> int:
    return 1


@pytest.fixture
def leases() -> bool:
    """Whether leaders serve reads under a lease (the `reads` setting)."""
    return True


@pytest_asyncio.fixture
async def world(node_count: int, leases: bool) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(node_count, leases=leases) as world:
        yield world


@pytest_asyncio.fixture
async def serve(world: InProcessCluster) -> AsyncIterator[Callable[[str], Awaitable[HttpServer]]]:
    """Yield a function that starts an HTTP server for a node."""
    servers: list[HttpServer] = []

    async def start(node: str) -> HttpServer:
        server = HttpServer(world.database(node), HttpSettings(), Registry(), world.members[node].fatal.append)
        await server.start("127.0.0.1", 0)
        servers.append(server)
        return server

    yield start
    for server in servers:
        await server.close(drain_s=1)


@pytest_asyncio.fixture
async def ask(serve: Callable[[str], Awaitable[HttpServer]], contract: Contract) -> AsyncIterator[SendHttpRequest]:
    """Yield a function that sends a request to the node `on` as the user `by`.

    Usage: `await ask("GET", "/v1/me", on="n2", by="ada")`. Every test user has the same password.

    `by` may also be a secret, such as a token. Requests and responses are validated against the OpenAPI description.
    """
    wires: dict[str, Wire] = {}

    async def send_request(
        method: str, path: str, body: Any = None, /, *, on: str = "n1", by: str = "", **headers: str
    ) -> WireResponse:
        if on not in wires:
            wires[on] = await Wire.open((await serve(on)).port)
        if by:
            is_secret = (by.startswith("rd") and by[3:4] == "_") or by.startswith("eyJ")
            headers["Authorization"] = f"Bearer {by}" if is_secret else encode_basic_auth(by, PASSWORD)
        data = None if body is None else orjson.dumps(body)
        if data is not None:
            headers.setdefault("Content_Type", "application/json")
        answer = await wires[on].call(method, path, data, **headers)
        if "Connection" in answer and answer["Connection"] == "close":
            await wires.pop(on).close()
        contract.check(method, path, data, {name.replace("_", "-"): value for name, value in headers.items()}, answer)
        return answer

    yield send_request
    for wire in wires.values():
        await wire.close()


@pytest_asyncio.fixture
async def locked(ask: SendHttpRequest) -> SendHttpRequest:
    """`ask` for a cluster that requires login, with the administrator `ada` and one document in `shop.orders`."""
    assert (await ask("PUT", "/v1/dbs/shop", {})).status == 201
    assert (await ask("PUT", "/v1/dbs/shop/collections/orders/docs/1", {"customer": "bob"})).status == 201
    assert (await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})).status == 201
    return ask
