"""The gateway has the same users, logins and permissions as the HTTP API."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import bson
import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient, InsertOne, UpdateOne
from pymongo.errors import BulkWriteError, ClientBulkWriteException, OperationFailure

from raftdoc.access.grants import Grant, Verb
from raftdoc.auth.audit import AuditLog
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.errors import LoginRequired, LoginSlowed
from raftdoc.gateway.connection import GatewayConnection
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.database.world import InProcessCluster
from tests.support.certificates import Certificates

from .users import PASSWORD, add_user, admin_request
from .wire import WireClient

Connect = Callable[..., Awaitable[Any]]


@pytest_asyncio.fixture
async def connect(gateway: GatewayServer) -> AsyncIterator[Connect]:
    """Yield a function that opens a client for a given user."""
    clients = []

    async def connect(user: str, password: str = PASSWORD, **options: Any) -> Any:
        clients.append(AsyncMongoClient("127.0.0.1", gateway.port, username=user, password=password, **options))
        return clients[-1]

    yield connect
    for client in clients:
        await client.close()


async def test_a_user_logs_in_with_a_password(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    client = await connect("ada")
    await client.shop.orders.insert_one({"_id": 1})
    assert await client.shop.orders.find_one({}) == {"_id": 1}
    told = await client.admin.command("connectionStatus")
    assert told["authInfo"]["authenticatedUsers"] == [{"user": "ada", "db": "admin"}]
    assert told["authInfo"]["authenticatedUserRoles"] == [{"role": "root", "db": "admin"}]


@pytest.mark.parametrize("leases", [False])
async def test_connection_outlives_the_grace_period_when_leaders_have_no_leases(
    world: InProcessCluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_user(world, "ada", "root")
    client = await connect("ada")
    await client.shop.orders.insert_one({"_id": 1})
    monkeypatch.setattr(world.database("n1").access, "_grace_ms", -1)
    assert await client.shop.orders.find_one({}) == {"_id": 1}


async def test_hello_fails_on_a_node_that_cannot_authenticate_users(
    world: InProcessCluster, gateway: GatewayServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This makes drivers avoid a node whose disk is full or that is partitioned.

    Drivers do not retry a write if the login fails.
    """
    await add_user(world, "ada", "root")
    wire = await WireClient.open(gateway.port)
    assert (await wire.command("admin", hello=1))["ok"]
    monkeypatch.setattr(world.database("n1").access, "_grace_ms", -1)
    refused = await wire.command("admin", hello=1)
    await wire.close()
    assert not refused["ok"]


@pytest.mark.parametrize(("user", "password"), [("ada", "wrong horse"), ("eve", PASSWORD)])
async def test_wrong_user_or_password_is_rejected(
    world: InProcessCluster, connect: Connect, user: str, password: str
) -> None:
    await add_user(world, "ada", "root")
    with pytest.raises(OperationFailure) as refused:
        await (await connect(user, password)).shop.orders.find_one({})
    assert refused.value.code == 18


async def test_concurrently_started_logins_are_also_throttled(world: InProcessCluster) -> None:
    await add_user(world, "ada", "root")
    gate = world.database("n1").access
    keys = gate.get_scram_keys("ada", "192.0.2.1")

    def guess() -> None:
        for _ in range(100):
            with suppress(LoginRequired):
                gate.finish_login("ada", keys, "192.0.2.1", is_right=False)

    with pytest.raises(LoginSlowed):
        guess()


async def test_a_user_has_the_same_rights_as_over_http(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.orders.insert_one({"_id": 1})
    await add_user(world, "bob", "read@shop")
    bob = await connect("bob")
    assert await bob.shop.orders.find_one({}) == {"_id": 1}
    assert await bob.list_database_names() == ["shop"]
    refusals = (
        bob.shop.orders.insert_one({}),
        bob.shop.orders.update_one({}, {"$set": {"a": 1}}),
        bob.shop.orders.find_one_and_delete({}),
        bob.shop.drop_collection("orders"),
        bob.drop_database("shop"),
        bob.bank.accounts.find_one({}),
        bob.admin.command("serverStatus"),
    )
    for refusal in refusals:
        with pytest.raises(OperationFailure) as refused:
            await refusal
        assert refused.value.code == 13


async def test_a_right_to_a_collection_does_not_cover_its_database(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.orders.insert_one({"_id": 1})
    await add_user(world, "bob", grants=(Grant("shop", "drafts", {Verb.SCHEMA: None}),))
    bob = await connect("bob")
    for value in (1, "drafts"):
        with pytest.raises(OperationFailure) as refused:
            await bob.shop.command({"dropDatabase": value})
        assert refused.value.code == 13
    assert await (await connect("ada")).shop.orders.find_one({}) == {"_id": 1}


async def test_rename_cannot_bypass_the_read_permission_of_a_collection(
    world: InProcessCluster, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    ada = await connect("ada")
    await ada.shop.orders.insert_one({"_id": 1})
    own = Grant("shop", "own*", {Verb.SCHEMA: None, Verb.READ: None})
    for verbs, refusal in (
        ({}, "define"),
        ({Verb.SCHEMA: None}, "read"),
        ({Verb.SCHEMA: None, Verb.READ: {"a": 1}}, "some"),
    ):
        await add_user(world, "bob", grants=(own, Grant("shop", "orders", verbs or {Verb.READ: None})))
        with pytest.raises(OperationFailure, match=refusal) as refused:
            await (await connect("bob")).shop.orders.rename("own")
        assert refused.value.code == 13
    await add_user(world, "bob", grants=(own, Grant("shop", "orders", own.verbs)))
    bob = await connect("bob")
    with pytest.raises(OperationFailure, match="define"):
        await bob.shop.orders.rename("other")
    await bob.shop.orders.rename("own")
    assert await ada.shop.own.find_one({}) == {"_id": 1}


async def test_a_user_who_may_read_a_collection_may_have_its_queries_explained(
    world: InProcessCluster, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    for name in ("orders", "notes"):
        await (await connect("ada")).shop[name].insert_many([{"_id": 1, "a": 1}, {"_id": 2, "a": 2}])
    await add_user(world, "bob", grants=(Grant("shop", "orders", {Verb.READ: {"a": 1}}),))
    bob = await connect("bob")
    # The execution statistics would leak the contents of the hidden document.
    explained = await bob.shop.orders.find({"a": 2}).explain()
    assert explained["executionStats"] == {"executionSuccess": True, "nReturned": 0}
    assert (await bob.shop.orders.find({}).explain())["executionStats"]["nReturned"] == 1
    for hint in (None, {"b": 1}):
        with pytest.raises(OperationFailure) as refused:
            await bob.shop.notes.find({}, hint=hint).explain()
        assert refused.value.code == 13


async def test_revoked_rights_take_effect_immediately(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "write@shop")
    await (await connect("ada")).shop.orders.insert_one({"_id": 1})
    bob = await connect("bob")
    await bob.shop.orders.insert_one({"_id": 2})
    await add_user(world, "bob", "read@shop", password=None)
    with pytest.raises(OperationFailure):
        await bob.shop.orders.insert_one({"_id": 3})
    await world.database("n1").accounts.drop_user(admin_request(world), "bob")
    with pytest.raises(OperationFailure):
        await bob.shop.orders.find_one({})


async def test_open_cursor_fails_after_read_permission_is_revoked(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.orders.insert_many([{"_id": number} for number in range(4)])
    await add_user(world, "bob", "read@shop")
    bob = (await connect("bob")).shop.orders
    cursor = await bob.aggregate([{"$match": {}}], batchSize=1)
    await cursor.next()
    await add_user(world, "bob", "read@bank", password=None)
    with pytest.raises(OperationFailure) as refused:
        await cursor.to_list()
    assert refused.value.code == 13


async def test_logged_in_user_can_use_transactions_and_change_streams(
    world: InProcessCluster, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.orders.insert_one({"_id": 1})
    await add_user(world, "bob", "write@shop")
    bob = await connect("bob")
    async with await bob.shop.orders.watch() as stream:
        async with bob.start_session() as session, await session.start_transaction():
            found = await bob.shop.orders.find_one({}, session=session)
            await bob.shop.copies.insert_one(found, session=session)
            await bob.shop.orders.delete_one({}, session=session)
        assert (await stream.next())["operationType"] == "delete"
    await bob.shop.copies.aggregate([{"$out": "orders"}])
    assert await bob.shop.orders.find({}).to_list() == [{"_id": 1}]


async def test_change_stream_reports_documents_entering_and_leaving_a_read_filter(
    world: InProcessCluster, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    orders = (await connect("ada")).shop.orders
    await orders.insert_one({"_id": 1, "owner": "eve"})
    await add_user(world, "bob", grants=(Grant("shop", "orders", {Verb.READ: {"owner": "$user.name"}}),))
    bob = (await connect("bob")).shop.orders
    async with await bob.watch(full_document_before_change="whenAvailable") as stream:
        for owner in ("ada", "bob", "eve"):
            await orders.update_one({"_id": 1}, {"$set": {"owner": owner}})
        come, gone = await stream.next(), await stream.next()
    assert (come["operationType"], come["fullDocument"]) == ("insert", {"_id": 1, "owner": "bob"})
    assert (gone["operationType"], gone["fullDocumentBeforeChange"]) == ("delete", {"_id": 1, "owner": "bob"})
    assert "fullDocumentBeforeChange" not in come
    assert "fullDocument" not in gone


async def test_write_rejected_by_a_grant_does_not_hide_the_other_applied_writes(
    world: InProcessCluster, connect: Connect
) -> None:
    """An application assumes that a rejected command had no effect, and may resend it."""
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.create_collection("orders")
    own = Grant("shop", "orders", {Verb.READ: None, Verb.WRITE: {"owner": "bob"}})
    await add_user(world, "bob", "write@new", grants=(own,))
    bob = await connect("bob")
    owners = list(enumerate(["bob", "eve", "bob"]))
    for count, writes in (
        ("nInserted", [InsertOne({"_id": id, "owner": owner}) for id, owner in owners]),
        ("nModified", [UpdateOne({"_id": 0}, {"$inc": {"n": 1}, "$set": {"owner": owner}}) for _, owner in owners]),
        ("nModified", [UpdateOne({}, {"$inc": {"n": 1}, "$set": {"owner": owner}}) for _, owner in owners]),
    ):
        with pytest.raises(BulkWriteError) as refused:
            await bob.shop.orders.bulk_write(writes, ordered=False)
        told = refused.value.details
        assert (told[count], [(each["index"], each["code"]) for each in told["writeErrors"]]) == (2, [(1, 13)])
    # bob may not create the second database.
    with pytest.raises(ClientBulkWriteException) as ended:
        await bob.bulk_write([InsertOne({"owner": "bob"}, namespace=name) for name in ("shop.orders", "new.orders")])
    assert ended.value.partial_result is not None
    assert ended.value.partial_result.inserted_count == 1
    assert [(each["idx"], each["code"]) for each in ended.value.write_errors or ()] == [(1, 13)]


async def test_user_cannot_end_a_transaction_in_a_database_without_permission(
    world: InProcessCluster, gateway: GatewayServer
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "write@bank")
    ada, bob = await WireClient.open(gateway.port), await WireClient.open(gateway.port)
    for name, wire in (("ada", ada), ("bob", bob)):
        payload = f"\0{name}\0{PASSWORD}".encode()
        assert (await wire.command("$external", saslStart=1, mechanism="PLAIN", payload=payload))["done"]
    named = {"lsid": {"id": bson.Binary(bytes(16), 4)}, "txnNumber": bson.Int64(1), "autocommit": False}
    begun = await ada.command(insert="orders", documents=[{}], startTransaction=True, **named)
    commit = {"commitTransaction": 1, "recoveryToken": begun["recoveryToken"], **named}
    assert (await bob.command("admin", **commit))["code"] == 13
    assert (await ada.command("admin", **commit))["ok"] == 1
    for wire in (ada, bob):
        await wire.close()


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_commit_is_not_reported_as_aborted_to_a_user_who_lost_database_access(
    world: InProcessCluster, gateway: GatewayServer, is_renamed: bool
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "root")
    wire, payload = await WireClient.open(gateway.port), f"\0bob\0{PASSWORD}".encode()
    assert (await wire.command("$external", saslStart=1, mechanism="PLAIN", payload=payload))["done"]
    named = {"lsid": {"id": bson.Binary(bytes(16), 4)}, "txnNumber": bson.Int64(1), "autocommit": False}
    begun = await wire.command(insert="orders", documents=[{}], startTransaction=True, **named)
    commit = {"commitTransaction": 1, "recoveryToken": begun["recoveryToken"], **named}
    assert (await wire.command("admin", **commit))["ok"] == 1
    await wire.close()
    if is_renamed:
        database = world.database("n1")
        await database.rename_database(database.build_internal_request(world.request()), "shop", "secret")
    await add_user(world, "bob", "write@shop" if is_renamed else "write@bank", password=None)
    other = GatewayServer(
        world.database("n1"), GatewaySettings(), Registry(), Random(2), world.members["n1"].fatal.append
    )
    await other.start("127.0.0.1", 0)
    wire = await WireClient.open(other.port)
    assert (await wire.command("$external", saslStart=1, mechanism="PLAIN", payload=payload))["done"]
    told = await wire.command("admin", **commit)
    await wire.close()
    await other.close(drain_s=5)
    assert (told["code"], told.get("errorLabels", [])) == (13, [])
    assert "secret" not in told["errmsg"]


async def test_a_program_logs_in_with_a_token(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    accounts = world.database("n1").accounts
    token, _ = await accounts.add_token(admin_request(world), "web", "ada", roles=("read",), expires_ms=None)
    client = await connect("ada", token, authMechanism="PLAIN")
    assert await client.shop.orders.find_one({}) is None
    with pytest.raises(OperationFailure) as refused:
        await client.shop.orders.insert_one({})
    assert refused.value.code == 13
    for user, secret in (("eve", token), ("ada", token[:-1]), ("ada", "wrong horse")):
        with pytest.raises(OperationFailure) as refused:
            await (await connect(user, secret, authMechanism="PLAIN")).shop.orders.find_one({})
        assert refused.value.code == 18


async def test_login_fails_on_a_cluster_without_users(connect: Connect) -> None:
    with pytest.raises(OperationFailure, match="no users"):
        await (await connect("ada")).shop.orders.find_one({})


async def test_tls_client_certificate_logs_a_user_in(
    world: InProcessCluster, certificates: Certificates, tmp_path: Path
) -> None:
    await add_user(world, "ada", "root")
    ada = certificates.issue_client_cert("ada")
    both = tmp_path / "ada.pem"
    both.write_bytes(Path(f"{ada}.crt").read_bytes() + Path(f"{ada}.key").read_bytes())
    audit = AuditLog(tmp_path / "audit", frozenset({"write"}))
    tls = ClientTls(clients=certificates.server_tls(takes_clients=True))
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, tls, audit)
    await server.start("127.0.0.1", 0)
    options = {"tls": True, "tlsCAFile": str(certificates.ca), "serverSelectionTimeoutMS": 5000}
    async with AsyncMongoClient(
        "127.0.0.1", server.port, authMechanism="MONGODB-X509", tlsCertificateKeyFile=str(both), **options
    ) as client:
        await client.shop.orders.insert_one({"_id": 1, "name": "ink"})
        await client.shop.orders.find_one({})
    for user, how in (("eve", "SCRAM-SHA-256"), ("ada", "SCRAM-SHA-256"), ("ada", "PLAIN")):
        async with AsyncMongoClient(
            "127.0.0.1", server.port, username=user, password="a guess", authMechanism=how, **options
        ) as client:
            with pytest.raises(OperationFailure):
                await client.shop.orders.find_one({})
    await server.close(drain_s=5)
    await audit.close()
    text = (tmp_path / "audit").read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    assert [(line["user"], line["certificate"], line["operation"], line["status"]) for line in lines] == [
        ("ada", "ada", "insert", 0),
        *[(None, None, "login", 18)] * 3,
    ]
    assert [line["tried"] for line in lines[1:]] == [None, "ada", "ada"]
    assert "ink" not in text
    assert "guess" not in text


async def test_audit_log_records_a_write_rejected_by_a_grant(world: InProcessCluster, tmp_path: Path) -> None:
    await add_user(world, "ada", "root")
    await world.database("n1").create_database(admin_request(world), "shop", {})
    await add_user(world, "bob", grants=(Grant("shop", "orders", {Verb.WRITE: {"owner": "bob"}}),))
    audit = AuditLog(tmp_path / "audit", frozenset({"write"}))
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, audit=audit)
    await server.start("127.0.0.1", 0)
    async with AsyncMongoClient("127.0.0.1", server.port, username="bob", password=PASSWORD) as bob:
        await bob.shop.orders.insert_one({"owner": "bob"})
        with pytest.raises(OperationFailure):
            await bob.shop.orders.insert_one({})
        with pytest.raises(OperationFailure):
            await bob.bulk_write([InsertOne({}, namespace="shop.orders")])
        ops = [{"insert": 0, "document": {"owner": owner}} for owner in ("bob", "eve")]
        await bob.admin.command("bulkWrite", ops=ops, nsInfo=[{"ns": "shop.orders"}], cursor={"batchSize": 1})
    await server.close(drain_s=5)
    await audit.close()
    lines = [json.loads(line) for line in (tmp_path / "audit").read_text().splitlines()]
    assert [line["status"] for line in lines if line.get("collection")] == [0, 13, 13, 13]


async def test_audit_log_records_bulk_write_targets_and_who_cancels_a_request(
    world: InProcessCluster, tmp_path: Path
) -> None:
    audit = AuditLog(tmp_path / "audit", frozenset({"write"}))
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, audit=audit)
    await server.start("127.0.0.1", 0)
    async with AsyncMongoClient("127.0.0.1", server.port, serverSelectionTimeoutMS=5000) as client:
        places = ("shop.orders", "bank.accounts")
        await client.bulk_write([InsertOne({"_id": 1}, namespace=place) for place in places])
        await client.admin.command("killOp", op="n1-1")
    await server.close(drain_s=5)
    await audit.close()
    lines = [json.loads(line) for line in (tmp_path / "audit").read_text().splitlines()]
    assert [(line["operation"], line["database"], line["collection"]) for line in lines] == [
        ("bulkWrite", "shop", "orders"),
        ("bulkWrite", "bank", "accounts"),
        ("killOp", "admin", None),
    ]


async def test_anonymous_read_is_rejected_if_the_first_user_is_created_while_it_waits(
    world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"n": 1})
    run_query = QueryRunner.run_steps

    async def add_user_then_query(*arguments: Any, **options: Any) -> Any:
        # A fast path gets its task at such a pause.
        await asyncio.sleep(0)
        await add_user(world, "ada", "root")
        return await run_query(*arguments, **options)

    monkeypatch.setattr(QueryRunner, "run_steps", add_user_then_query)
    with pytest.raises(OperationFailure, match="was locked since"):
        await orders.find_one({"n": 1})


@pytest.mark.parametrize(
    ("address", "is_exposed", "is_answered"),
    [("192.0.2.9", True, False), ("192.0.2.1", True, True), ("::1", True, True), ("192.0.2.9", False, True)],
)
async def test_exposed_port_serves_only_local_clients_until_a_user_exists(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, address: str, *, is_exposed: bool, is_answered: bool
) -> None:
    """The connection really uses loopback. Its transport only reports `address` and 192.0.2.1 as its ends."""
    connection_made = GatewayConnection.connection_made

    def connect_with_fake_addresses(connection: GatewayConnection, transport: asyncio.BaseTransport) -> None:
        told = {"peername": (address, 50_000), "sockname": ("192.0.2.1", 27017)}
        connection_made(connection, FakeAddressTransport(transport, told))

    monkeypatch.setattr(GatewayConnection, "connection_made", connect_with_fake_addresses)
    settings = GatewaySettings(is_exposed=is_exposed)
    server = GatewayServer(world.database("n1"), settings, Registry(), Random(1), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    wire = await WireClient.open(server.port)
    try:
        assert (await wire.command("admin", hello=1))["ok"]
        for answer in [await wire.command(insert="orders", documents=[{}]), await wire.command(find="orders")]:
            assert answer["ok"] == is_answered
            assert is_answered or (answer["code"], "raftdoc user add" in answer["errmsg"]) == (13, True)
    finally:
        await wire.close()
        await server.close(drain_s=5)


class FakeAddressTransport:
    """Transport wrapper that reports fake addresses."""

    def __init__(self, transport: asyncio.BaseTransport, told: dict[str, Any]) -> None:
        self._transport = transport
        self._told = told

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._told.get(name) or self._transport.get_extra_info(name, default)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


async def test_audit_log_records_the_targets_of_merge_and_rename(world: InProcessCluster, tmp_path: Path) -> None:
    audit = AuditLog(tmp_path / "audit", frozenset({"write"}))
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, audit=audit)
    await server.start("127.0.0.1", 0)
    async with AsyncMongoClient("127.0.0.1", server.port, serverSelectionTimeoutMS=5000) as client:
        await client.shop.orders.insert_one({})
        await client.shop.orders.aggregate([{"$merge": "copy"}])
        await client.shop.copy.rename("orders", dropTarget=True)
    await server.close(drain_s=5)
    await audit.close()
    lines = [json.loads(line) for line in (tmp_path / "audit").read_text().splitlines()]
    assert [(line["operation"], line["database"], line["collection"], line.get("to")) for line in lines] == [
        ("insert", "shop", "orders", None),
        ("aggregate", "shop", "orders", "shop.copy"),
        ("renameCollection", "shop", "copy", "shop.orders"),
    ]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("value", ["staging", "", 0, None])
async def test_drop_database_rejects_a_value_other_than_1(
    world: InProcessCluster, connect: Connect, value: object
) -> None:
    await add_user(world, "ada", "root")
    shop = (await connect("ada")).shop
    await shop.orders.insert_one({"_id": 1})
    with pytest.raises(OperationFailure, match="must be 1"):
        await shop.command({"dropDatabase": value})
    assert await shop.orders.find_one({}) == {"_id": 1}
    assert (await shop.command({"dropDatabase": 1.0}))["ok"] == 1
    assert not await shop.list_collection_names()


async def test_a_missing_right_does_not_look_like_a_missing_collection(
    world: InProcessCluster, connect: Connect
) -> None:
    """`mongodump` and `mongoexport` treat an empty list as success. The error does not reveal what exists."""
    await add_user(world, "ada", "root")
    ada = await connect("ada")
    for collection in (ada.shop.orders, ada.shop.notes, ada.bank.accounts):
        await collection.insert_one({})
    await add_user(world, "bob", grants=(Grant("shop", "orders*", {Verb.READ: None}),))
    bob = await connect("bob")
    for place in ("bank", "absent", "bank.accounts", "shop.notes", "shop.absent"):
        database, _, name = place.partition(".")
        with pytest.raises(OperationFailure, match=f"^bob has no right in {place},") as refused:
            await bob[database].list_collections(filter={"name": name} if name else {})
        assert refused.value.code == 13
    for filter in ({}, {"name": "orders"}, {"name": {"$regex": "s$"}}):
        assert await bob.shop.list_collection_names(filter=filter) == ["orders"]
    assert await bob.shop.list_collection_names(filter={"name": "orders2"}) == []


async def test_a_driver_logs_in_again_after_the_password_was_set(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    orders = (await connect("ada")).shop.orders
    await orders.insert_one({"_id": 1})
    await add_user(world, "ada", "root")
    await orders.update_one({}, {"$inc": {"n": 1}})
    assert await orders.find_one({}) == {"_id": 1, "n": 1}
    await add_user(world, "ada", "root", password=PASSWORD.upper())
    with pytest.raises(OperationFailure) as refused:
        await orders.find_one({})
    assert refused.value.code == 18


async def test_connection_of_a_dropped_user_is_closed_without_running_its_command(
    world: InProcessCluster, gateway: GatewayServer, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "owner")
    wire = await WireClient.open(gateway.port)
    try:
        assert (await wire.command(find="orders"))["code"] == 13
        assert (await wire.command(saslStart=1, mechanism="PLAIN", payload=f"\0bob\0{PASSWORD}"))["done"]
        await world.database("n1").accounts.drop_user(admin_request(world), "bob")
        with pytest.raises(asyncio.IncompleteReadError):
            await wire.command(insert="orders", documents=[{}])
    finally:
        await wire.close()
    assert await (await connect("ada")).shop.orders.find_one({}) is None


async def test_certificate_cannot_log_in_as_another_user(
    world: InProcessCluster, certificates: Certificates, tmp_path: Path
) -> None:
    await add_user(world, "ada", "root")
    await add_user(world, "bob", "read")
    ada, both = certificates.issue_client_cert("ada"), tmp_path / "ada.pem"
    both.write_bytes(Path(f"{ada}.crt").read_bytes() + Path(f"{ada}.key").read_bytes())
    tls = ClientTls(clients=certificates.server_tls(takes_clients=True))
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, tls)
    await server.start("127.0.0.1", 0)
    options: dict[str, Any] = {
        "authMechanism": "MONGODB-X509",
        "tlsCAFile": str(certificates.ca),
        "tlsCertificateKeyFile": str(both),
    }

    async def read_as(user: str) -> None:
        async with AsyncMongoClient("127.0.0.1", server.port, username=user, **options) as client:
            await client.shop.orders.find_one({})

    try:
        for user in ("ada", "CN=ada", "O=Shop, cn=ada,C=UK", "CN=ada+UID=7"):
            await read_as(user)
        for user in ("bob", "CN=bob,O=ada", "CN=adam", r"CN=ada\+x"):
            with pytest.raises(OperationFailure, match="the certificate names 'ada'") as refused:
                await read_as(user)
            assert refused.value.code == 18
    finally:
        await server.close(drain_s=5)


async def test_upsert_skips_a_document_that_its_user_may_only_read(world: InProcessCluster, connect: Connect) -> None:
    await add_user(world, "ada", "root")
    shop = (await connect("ada")).shop
    await add_user(world, "bob", grants=(Grant("shop", "*", {Verb.READ: None, Verb.WRITE: {"owner": "bob"}}),))
    bob = (await connect("bob")).shop
    await shop.items.create_index("sku", unique=True)
    for collection in (shop.ratings, shop.items):
        await collection.insert_one({"_id": 1, "sku": "ink", "owner": "eve"})
    update = {"$set": {"stars": 5}}
    await bob.ratings.update_one({"sku": "ink"}, update, upsert=True)
    assert await bob.ratings.distinct("owner", {"sku": "ink"}) == ["bob", "eve"]
    for filter, code in (({"sku": "ink"}, 11000), ({"_id": 1}, 13)):
        with pytest.raises(OperationFailure) as refused:
            await bob.items.update_one(filter, update, upsert=True)
        assert refused.value.code == code


async def test_change_stream_cannot_resume_after_the_grant_filter_changed(
    world: InProcessCluster, connect: Connect
) -> None:
    await add_user(world, "ada", "root")
    await (await connect("ada")).shop.orders.insert_one({"_id": 1, "team": 2})
    await add_user(world, "bob", grants=(Grant("shop", "orders", {Verb.READ: {"team": 1}}),))
    bob = (await connect("bob")).shop.orders
    async with await bob.watch() as stream:
        token = stream.resume_token
    await (await bob.watch(resume_after=token)).close()
    await add_user(world, "bob", password=None, grants=(Grant("shop", "orders", {Verb.READ: {"team": 2}}),))
    with pytest.raises(OperationFailure, match="what you may read has changed") as refused:
        await bob.watch(resume_after=token)
    assert refused.value.code == 13
