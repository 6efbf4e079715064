"""A user who takes all that it can of a node's resource leaves some for the others, and gets it back on release."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import pytest
from aiohttp import encode_basic_auth
from bson import Binary

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.issuers import ANONYMOUS_ISSUER, VISITOR_NAME, issuer_of
from raftdoc.access.rights import Rights
from raftdoc.access.roles import BUILT_IN_ROLES
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.errors import OverBudget, QueryOverBudget
from raftdoc.gateway.reads.cursors import CursorBatch, CursorRegistry
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.primitives.shared_budget import add_reserve
from raftdoc.query.context import QueryBudget
from raftdoc.query.reads.paging import RemainingRows
from raftdoc.query.spool import Spool
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.idempotency.records import IdempotencyLimits
from raftdoc.storage.spill import DiskSpillStore
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ADMINISTRATOR_CONNECTIONS, GUESTS_MAX
from tests.api.wire import Wire
from tests.database.world import InProcessCluster
from tests.gateway.wire import WireClient

from .conftest import PASSWORD, SendHttpRequest
from .provider import Provider

LIMIT = 16
SHARES = {"bob": LIMIT, "eve": 2, "ada": 1}
"""What each user gets, one after the other: the limit, half of the reserve, and half of the rest."""
EXTERNAL_SHARES = {"anonymous:192.0.2.1": 12, "anonymous:192.0.2.2": 1, "web:eve": 1, "web:kim": 0, "ada": 3}
"""The users of issuers share a lower limit and its reserve, so that any number of them leave the local users theirs."""

Release = Callable[[], object]


def caller_of(user: str) -> Caller:
    """Return a local user, the user of an issuer, or for `anonymous:ADDRESS`, a visitor."""
    issuer = issuer_of(user)
    identity = Identity(user, "jwt" if issuer else "password")
    if issuer == ANONYMOUS_ISSUER:
        identity = Identity(VISITOR_NAME, "anonymous", token=user.partition(":")[2])
    return Caller(identity, Rights(identity.user, BUILT_IN_ROLES["root"]), 0, issuer=issuer)


def command_of(user: str, size: int = 1, **body: Any) -> MongoCommand:
    return MongoCommand(
        {"find": "orders", "$db": "shop", **body}, ConnectionSession(1, caller=caller_of(user)), 0, size
    )


async def check_shares(
    take: Callable[[str], Awaitable[Release]], error: type[Exception] = OverBudget, shares: dict[str, int] = SHARES
) -> None:
    for _ in range(2):
        releases = []
        for user, share in shares.items():
            releases += [await take(user) for _ in range(share)]
            with pytest.raises(error):
                await take(user)
        for release in releases:
            if isinstance(result := release(), Awaitable):
                await result


@pytest.mark.parametrize("limit", ["CURSORS_MAX", "HELD_BYTES_MAX"])
async def test_cursors(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(f"raftdoc.gateway.reads.cursors.{limit}", LIMIT)
    cursors = CursorRegistry(int, Random(1), TransactionRegistry(int))

    async def fetch(_: MongoCommand, __: int | None) -> CursorBatch:
        return CursorBatch([], is_last=False)

    async def take(user: str) -> Release:
        response = await cursors.open(command_of(user), "shop.orders", fetch, None)
        return partial(cursors.kill, command_of(user), [response["cursor"]["id"]])

    await check_shares(take)


@pytest.mark.parametrize(
    "limit",
    ["gateway.transactions.open_transactions.TRANSACTIONS_MAX", "database.interactive.transaction.HELD_BYTES_MAX"],
)
async def test_transactions(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(f"raftdoc.{limit}", LIMIT)
    transactions = TransactionRegistry(int)

    async def take(user: str) -> Release:
        lsid = {"id": Binary.from_uuid(uuid4())}
        command = command_of(user, lsid=lsid, txnNumber=1, autocommit=False, startTransaction=True)
        transactions.defer_to_commit(transactions.get_or_begin(command, "shop"), lambda _: {}, command)
        return partial(transactions.abort, command)

    await check_shares(take)


async def test_retained_results(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.database.reads.results.RESULTS_MAX", LIMIT)
    database = world.database("n1")

    async def take(user: str) -> Release:
        budget = QueryBudget()
        with database.open_spill(user) as budget.spill:
            rows = RemainingRows(Spool(budget))
        return partial(
            database.results.close, database.results.add_rows(Request(0, RequestReport(), caller=caller_of(user)), rows)
        )

    await check_shares(take)
    await check_shares(take, shares=EXTERNAL_SHARES)


async def test_temporary_files(tmp_path: Path) -> None:
    store = DiskSpillStore(tmp_path, bytes_max=LIMIT, reserve_bytes=0, memory_bytes=0)

    async def take(user: str) -> Release:
        file = store.create(user)
        file.append(b"x")
        return file.close

    await check_shares(take, QueryOverBudget)
    await check_shares(take, QueryOverBudget, EXTERNAL_SHARES)


async def test_uploads(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.database.files.upload.FILE_UPLOADS_MAX", LIMIT)

    async def take(user: str) -> Release:
        request, started = world.request(), asyncio.get_running_loop().create_future()
        request = request._replace(caller=caller_of(user))

        async def stall() -> AsyncIterator[bytes]:
            started.set_result(None)
            yield await asyncio.Future[bytes]()

        upload = asyncio.ensure_future(world.database("n1").files.write(request, "shop", "a", stall(), media_type=""))
        (first,), _ = await asyncio.wait([started, upload], return_when=asyncio.FIRST_COMPLETED)
        first.result()
        return lambda: upload.cancel() and asyncio.wait([upload])

    await check_shares(take)
    await check_shares(take, shares=EXTERNAL_SHARES)


@pytest.mark.parametrize("protocol", ["http", "mongo"])
async def test_connections(locked: SendHttpRequest, world: InProcessCluster, protocol: str) -> None:
    for user in ("bob", "eve"):
        await locked("PUT", f"/v1/users/{user}", {"password": PASSWORD, "roles": ["read"]}, by="ada")
    database, on_fatal = world.database("n1"), world.members["n1"].fatal.append
    server = (
        HttpServer(database, HttpSettings(connections_max=LIMIT), Registry(), on_fatal)
        if protocol == "http"
        else GatewayServer(database, GatewaySettings(connections_max=LIMIT), Registry(), Random(1), on_fatal)
    )
    await server.start("127.0.0.1", 0)

    async def log_in(user: str) -> bool:
        wire = await (Wire if protocol == "http" else WireClient).open(server.port)
        stack.push_async_callback(wire.close)
        if isinstance(wire, Wire):
            response = await wire.call("GET", "/v1/me", None, Authorization=encode_basic_auth(user, PASSWORD))
            return response.status == 200 or (response.code, response["Connection"]) != (
                "too_many_connections",
                "close",
            )
        payload = f"\0{user}\0{PASSWORD}".encode()
        return bool((await wire.command("admin", saslStart=1, mechanism="PLAIN", payload=payload))["ok"])

    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.close, drain_s=1)
        assert [await log_in("bob") for _ in range(LIMIT + 1)] == [True] * LIMIT + [False]
        assert await log_in("ada")


async def test_pool_above_its_share_loses_only_the_new_connection_before_its_handshake(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    """PyMongo clears its pool after any failure that follows the response to its hello."""
    for user in ("bob", "eve"):
        await locked("PUT", f"/v1/users/{user}", {"password": PASSWORD, "roles": ["read"]}, by="ada")
    settings, on_fatal = GatewaySettings(connections_max=4), world.members["n1"].fatal.append
    server = GatewayServer(world.database("n1"), settings, Registry(), Random(1), on_fatal)
    await server.start("127.0.0.1", 0)

    async def connect() -> WireClient:
        wire = await WireClient.open(server.port)
        stack.push_async_callback(wire.close)
        return wire

    async def greet(user: str) -> object:
        login = {"saslStart": 1, "mechanism": "SCRAM-SHA-256", "payload": f"n,,n={user},r=nonce".encode()}
        return (await (await connect()).command("admin", hello=1, speculativeAuthenticate=login))["ok"]

    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.close, drain_s=1)
        for _ in range(4):
            payload = f"\0bob\0{PASSWORD}".encode()
            assert (await (await connect()).command("admin", saslStart=1, mechanism="PLAIN", payload=payload))["ok"]
        with pytest.raises(asyncio.IncompleteReadError):
            await greet("bob")
        # A stranger cannot tell an administrator from another user, or from an unknown name.
        assert [await greet(user) for user in ("ada", "eve", "nobody") * 3] == [1] * 9


async def test_administrator_logs_in_with_a_driver_although_the_reserve_is_full(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read"]}, by="ada")
    settings, on_fatal = GatewaySettings(connections_max=4), world.members["n1"].fatal.append
    server = GatewayServer(world.database("n1"), settings, Registry(), Random(1), on_fatal)
    await server.start("127.0.0.1", 0)

    async def connect() -> WireClient:
        wire = await WireClient.open(server.port)
        stack.push_async_callback(wire.close)
        assert (await wire.command("admin", ping=1))["ok"]
        return wire

    async def log_in(wire: WireClient, user: str) -> bool:
        payload = f"\0{user}\0{PASSWORD}".encode()
        return bool((await wire.command("admin", saslStart=1, mechanism="PLAIN", payload=payload))["ok"])

    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.close, drain_s=1)
        for _ in range(add_reserve(4)):
            await connect()
        assert await log_in(first := await connect(), "ada")
        assert not await log_in(await connect(), "bob")
        more = [await log_in(await connect(), "ada") for _ in range(ADMINISTRATOR_CONNECTIONS)]
        assert more == [True] * (ADMINISTRATOR_CONNECTIONS - 1) + [False]
        for _ in range(GUESTS_MAX):
            await connect()
        assert (await first.command(find="orders"))["ok"]


async def test_operator_gets_through_over_http_although_the_same_user_has_all_connections(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    settings, on_fatal = HttpSettings(connections_max=4), world.members["n1"].fatal.append
    server = HttpServer(world.database("n1"), settings, Registry(), on_fatal)
    await server.start("127.0.0.1", 0)

    async def get(path: str) -> int:
        wire = await Wire.open(server.port)
        stack.push_async_callback(wire.close)
        return (await wire.call("GET", path, None, Authorization=encode_basic_auth("ada", PASSWORD))).status

    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.close, drain_s=1)
        assert [await get("/v1/dbs") for _ in range(4)] == [200] * 4
        assert [await get(path) for path in ("/metrics", "/v1/cluster", "/v1/me")] == [200] * 3
        assert await get("/v1/dbs") in (429, 503)


@pytest.mark.parametrize("path", ["collections/orders/docs/{}", "files/{}"])
async def test_idempotency_keys(locked: SendHttpRequest, world: InProcessCluster, path: str) -> None:
    await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["write"]}, by="ada")
    machine = world.node("n1").replicas[world.database("n1").record_of("shop").group].machine
    machine._state.requests._bounds = IdempotencyLimits(0, kept_bytes=500)

    async def write(user: str, number: int) -> int:
        key = f"{user}{number}"
        return (await locked("PUT", f"/v1/dbs/shop/{path.format(key)}", {}, by=user, Idempotency_Key=key)).status

    assert [await write("bob", number) for number in range(12)][-1] == 507
    assert await write("ada", 0) == 201


async def test_idempotency_keys_of_an_issuers_users(locked: SendHttpRequest, world: InProcessCluster) -> None:
    provider = Provider()
    await locked("PUT", "/v1/issuers/web", provider.fixed_settings("write"), by="ada")
    machine = world.node("n1").replicas[world.database("n1").record_of("shop").group].machine
    machine._state.requests._bounds = IdempotencyLimits(0, kept_bytes=2000)

    async def write(by: str) -> int:
        return (await locked("PUT", "/v1/dbs/shop/collections/c/docs/1", {}, by=by, Idempotency_Key=uuid4().hex)).status

    assert [await write(provider.token("eve")) for _ in range(25)][-1] == 507
    assert await write(provider.token("bob")) == 200
    assert [await write(provider.token(f"user {number}")) for number in range(10)][-1] == 507
    assert [await write("ada") for _ in range(2)] == [200, 200]
