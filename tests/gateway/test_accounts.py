"""Drivers can manage users and roles, with the same permissions, checks and audit records as over HTTP."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import Grant, Verb
from raftdoc.access.roles import BUILT_IN_ROLES
from raftdoc.auth.accounts import UserChange
from raftdoc.auth.audit import AuditLog
from raftdoc.errors import UpgradeUnfinished
from raftdoc.gateway.accounts.privileges import grants_to_privileges, privileges_to_grants, remove_grants
from raftdoc.gateway.accounts.role_names import DATABASE_ROLES, to_mongo_role_name
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.routing.requests import Request
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

from .users import PASSWORD, add_user, admin_request
from .wire import WireClient

SECRET = "battery staple"
READ_ORDERS = {"resource": {"db": "shop", "collection": "orders"}, "actions": ["find"]}
COMMANDS: list[dict[str, Any]] = [
    {"createUser": "eve", "pwd": SECRET, "roles": []},
    {"updateUser": "ada", "pwd": SECRET},
    {"updateUser": "bob", "roles": ["root"]},
    {"grantRolesToUser": "bob", "roles": ["root"]},
    {"revokeRolesFromUser": "ada", "roles": ["root"]},
    {"dropUser": "ada"},
    {"usersInfo": 1},
    {"createRole": "clerk", "privileges": [], "roles": []},
    {"updateRole": "clerk", "privileges": []},
    {"grantPrivilegesToRole": "clerk", "privileges": [READ_ORDERS]},
    {"revokePrivilegesFromRole": "clerk", "privileges": [READ_ORDERS]},
    {"grantRolesToRole": "clerk", "roles": ["root"]},
    {"revokeRolesFromRole": "clerk", "roles": ["root"]},
    {"dropRole": "clerk"},
    {"rolesInfo": 1},
]


async def log_in(gateway: GatewayServer, user: str, password: str = PASSWORD) -> WireClient:
    wire = await WireClient.open(gateway.port)
    payload = f"\0{user}\0{password}".encode()
    assert (await wire.command("$external", saslStart=1, mechanism="PLAIN", payload=payload))["done"]
    return wire


@pytest_asyncio.fixture
async def ada(world: InProcessCluster, gateway: GatewayServer) -> AsyncIterator[WireClient]:
    await add_user(world, "ada", "root")
    wire = await log_in(gateway, "ada")
    yield wire
    await wire.close()


async def roles_of(world: InProcessCluster, user: str) -> tuple[str, ...]:
    return tuple((await world.database("n1").accounts.get_user(admin_request(world), user)).roles)


async def test_the_first_user_must_be_root_and_locks_the_cluster(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    assert (await wire.command("shop", createUser="app", pwd=SECRET, roles=["readWrite"]))["code"] == 20
    assert (await wire.command("admin", createUser="ada", pwd=SECRET, roles=["root"]))["ok"]
    assert {(await wire.command("admin", **command))["code"] for command in COMMANDS} == {13}
    await wire.close()


async def test_a_new_user_logs_in_and_has_the_rights_of_its_roles(gateway: GatewayServer, ada: WireClient) -> None:
    assert (await ada.command("shop", createUser="app", pwd=SECRET, roles=["readWrite", "dbAdmin"]))["ok"]
    assert (await ada.command("bank", createUser="app", pwd=PASSWORD, roles=["read"]))["code"] == 51003
    app = await log_in(gateway, "app", SECRET)
    assert (await app.command("shop", createIndexes="orders", indexes=[{"key": {"a": 1}, "name": "a"}]))["ok"]
    assert (await app.command("bank", find="accounts"))["code"] == 13
    await app.close()
    (shown,) = (await ada.command("shop", usersInfo=1))["users"]
    assert (shown["user"], shown["roles"]) == (
        "app",
        [{"role": role, "db": "shop"} for role in ("readWrite", "dbAdmin")],
    )
    assert (await ada.command("shop", dropUser="app"))["ok"]
    assert (await ada.command("shop", usersInfo="app"))["users"] == []
    assert (await ada.command("shop", dropUser="app"))["code"] == 11


async def test_built_in_roles_allow_only_the_commands_that_mongodb_allows_them(
    world: InProcessCluster, gateway: GatewayServer, ada: WireClient
) -> None:
    writers = {"readWrite", "readWriteAnyDatabase", "dbOwner"}
    administrators = {"dbAdmin", "dbAdminAnyDatabase", "dbOwner"}
    bypass, insert = {"bypassDocumentValidation": True}, {"insert": "orders", "documents": [{"total": 1}]}
    out = {"aggregate": "orders", "pipeline": [{"$out": "totals"}], "cursor": {}}
    bulk = {"bulkWrite": 1, "ops": [{"insert": 0, "document": {}}], "nsInfo": [{"ns": "shop.orders"}]}
    allowed: list[tuple[str, dict[str, Any], set[str]]] = [
        ("shop", {"create": "orders", "validator": {"total": 1}}, writers | administrators),
        ("shop", {"createIndexes": "orders", "indexes": [{"key": {"a": 1}, "name": "a"}]}, writers | administrators),
        ("shop", insert, writers),
        ("shop", out, writers),
        ("shop", insert | bypass, {"dbOwner"}),
        ("shop", out | bypass, {"dbOwner"}),
        ("admin", bulk | bypass, {"dbOwner"}),
        ("shop", {"collMod": "orders", "validator": {}}, administrators),
        ("shop", {"planCacheClear": "orders"}, administrators),
        ("shop", {"validate": "orders"}, {"dbOwner"}),
        ("admin", {"enableSharding": "shop"}, {"dbOwner"}),
        ("admin", {"renameCollection": "shop.totals", "to": "shop.sums", "dropTarget": True}, writers),
        ("shop", {"dropIndexes": "orders", "index": "*"}, writers | administrators),
        ("shop", {"drop": "orders"}, writers | administrators),
        ("admin", {"currentOp": 1}, {"clusterMonitor"}),
        ("admin", {"balancerStop": 1}, set()),
        ("shop", {"dropDatabase": 1}, administrators),
    ]
    await add_user(world, "app")
    app = await log_in(gateway, "app")
    for role in sorted({*writers, *administrators, "read", "readAnyDatabase", "backup", "clusterMonitor"}):
        named = {"role": role, "db": "shop" if role in DATABASE_ROLES else "admin"}
        assert (await ada.command("admin", updateUser="app", roles=[named]))["ok"]
        for database, command, roles in allowed:
            assert (await app.command(database, **command)).get("code") == (None if role in roles else 13), role
    await app.close()


async def test_read_write_moves_documents_that_are_older_than_their_validator(
    world: InProcessCluster, gateway: GatewayServer, ada: WireClient
) -> None:
    await ada.command("shop", insert="orders", documents=[{"total": -1}])
    await ada.command("shop", collMod="orders", validator={"total": 1})
    await add_user(world, "app", "readWrite@*")
    app = await log_in(gateway, "app")
    assert (await app.command("admin", renameCollection="shop.orders", to="archive.orders"))["ok"]
    assert (await app.command("archive", insert="orders", documents=[{"total": -2}]))["writeErrors"][0]["code"] == 121
    assert (await app.command("archive", count="orders"))["n"] == 1
    await app.close()


async def test_no_mongodb_role_name_grants_more_than_it_implies(world: InProcessCluster, ada: WireClient) -> None:
    await add_user(world, "bob", password=None)
    for database, role, own in [("admin", "read", "read@admin"), ("shop", "owner", "owner@shop")]:
        assert (await ada.command("admin", updateUser="bob", roles=[{"role": role, "db": database}]))["ok"]
        assert await roles_of(world, "bob") == (own,)
    for database, role in [
        ("shop", "root"),
        ("shop", "monitor"),
        ("admin", "userAdminAnyDatabase"),
        ("admin", "owner@bank"),
        ("*", "read"),
    ]:
        answer = await ada.command("admin", updateUser="bob", roles=[{"role": role, "db": database}])
        assert answer["code"] in (2, 31), role


def test_a_displayed_role_name_maps_back_to_the_same_role() -> None:
    kinds = ("read", "write", "owner", "readWrite", "dbAdmin")
    of_databases = [f"{kind}@{database}" for kind in kinds for database in ("a", "a*", "*")]
    for own in [*BUILT_IN_ROLES, *of_databases, "a", "a.b.c", "admin.a", "a.read"]:
        assert to_mongo_role_name(own).to_cluster_name() == own


@pytest.mark.parametrize(
    ("own", "revoked"), [("owner@shop", "readWrite"), ("owner", "readWriteAnyDatabase"), ("backup", "backup")]
)
async def test_revoking_a_role_fails_if_the_larger_role_of_an_earlier_release_would_stay(
    world: InProcessCluster, ada: WireClient, own: str, revoked: str
) -> None:
    await add_user(world, "bob", own, password=None)
    await world.database("n1").accounts.set_role(admin_request(world), "clerk", (), roles=(own,))
    roles = [{"role": revoked, "db": "shop" if "@" in own else "admin"}]
    for command in ({"revokeRolesFromUser": "bob"}, {"revokeRolesFromRole": "clerk"}):
        assert to_mongo_role_name(own).role in (await ada.command("admin", **command, roles=roles))["errmsg"]


async def test_user_commands_find_a_user_only_in_its_own_database(world: InProcessCluster, ada: WireClient) -> None:
    async def list_users(database: str, asked: object = 1) -> list[str]:
        return [user["_id"] for user in (await ada.command(database, usersInfo=asked))["users"]]

    await ada.command("shop", createUser="app", pwd=SECRET, roles=[{"role": "read", "db": "staging"}])
    # A user of the HTTP API, or of an earlier release, has no database of its own.
    await add_user(world, "bob", "read@shop")
    for database, name in [("staging", "app"), ("admin", "app"), ("staging", "bob")]:
        for command in ("updateUser", "grantRolesToUser", "revokeRolesFromUser"):
            assert (await ada.command(database, **{command: name}, roles=["read"]))["code"] == 11
        assert (await ada.command(database, dropUser=name))["code"] == 11
        assert await list_users(database, name) == []
    assert await list_users("staging") == []
    assert await list_users("shop") == ["shop.app", "shop.bob"]
    assert await list_users("staging", {"forAllDBs": True}) == ["admin.ada", "shop.app", "admin.bob"]
    assert (await ada.command("shop", updateUser="app", pwd=PASSWORD))["ok"]
    for name in ("app", "bob"):
        assert (await ada.command("shop", dropUser=name))["ok"]


async def test_nothing_that_a_node_of_version_6_cannot_read_is_stored() -> None:
    async with InProcessCluster(1, old=["n1"], old_level=6) as world:
        await add_user(world, "ada", "root")
        accounts, grants = world.database("n1").accounts, (Grant("shop", "*", {Verb.DEFINE: None}),)
        changes: list[Callable[[Request], Awaitable[object]]] = [
            partial(accounts.set_user, name="ada", change=UserChange(database="shop"), must_exist=True),
            partial(accounts.set_user, name="bob", change=UserChange(roles=("readWrite@shop",)), must_exist=False),
            partial(accounts.change_roles, name="ada", granted=["dbAdmin@*"]),
            partial(accounts.set_role, name="clerk", grants=(), roles=("readWrite@*",)),
            partial(accounts.set_role, name="clerk", grants=grants),
            partial(accounts.add_token, name="web", user="ada", roles=["readWrite@shop"], expires_ms=None),
        ]
        for change in changes:
            with pytest.raises(UpgradeUnfinished):
                await change(admin_request(world))


def test_the_parts_of_schema_are_granted_and_revoked_separately() -> None:
    def grants(*actions: str) -> tuple[Grant, ...]:
        return privileges_to_grants([{**READ_ORDERS, "actions": [*actions]}])

    define = grants("createCollection", "dropCollection", "createIndex", "dropIndex")
    alter, schema = grants("collMod", "dropDatabase"), (Grant("shop", "orders", {Verb.SCHEMA: None}),)
    assert [[*each[0].verbs] for each in (define, alter)] == [[Verb.DEFINE], [Verb.ALTER]]
    assert (remove_grants(schema, define), remove_grants(schema, alter)) == (alter, define)
    assert remove_grants(schema, privileges_to_grants(grants_to_privileges(schema))) == ()


async def test_concurrent_grants_and_revocations_are_all_applied(
    world: InProcessCluster, gateway: GatewayServer, ada: WireClient
) -> None:
    await add_user(world, "bob", "read@a", "read@b", password=None)
    other = await log_in(gateway, "ada")
    await asyncio.gather(
        ada.command("b", grantRolesToUser="bob", roles=[{"role": "read", "db": "c"}]),
        other.command("a", revokeRolesFromUser="bob", roles=["read"]),
    )
    await other.close()
    assert await roles_of(world, "bob") == ("read@b", "read@c")
    assert (await ada.command("b", revokeRolesFromUser="bob", roles=["raed"]))["code"] == 31
    assert (await ada.command("admin", revokeRolesFromUser="ada", roles=["root"]))["code"] == 20
    many = [{"role": "read", "db": f"d{number}"} for number in range(99)]
    assert "at most 100 roles" in (await ada.command("admin", grantRolesToUser="bob", roles=many))["errmsg"]


async def test_a_non_admin_user_can_change_only_their_own_password(
    world: InProcessCluster, gateway: GatewayServer, ada: WireClient
) -> None:
    await add_user(world, "bob", "owner", "monitor")
    accounts = world.database("n1").accounts
    token, _ = await accounts.add_token(admin_request(world), "web", "bob", roles=None, expires_ms=None)
    bob, program = await log_in(gateway, "bob"), await log_in(gateway, "bob", str(token))
    assert {(await bob.command("admin", **command))["code"] for command in COMMANDS} == {13}
    assert (await program.command("admin", updateUser="bob", pwd=SECRET))["code"] == 13
    assert (await bob.command("admin", updateUser="bob", pwd=SECRET))["ok"]
    for wire in (bob, program, await log_in(gateway, "bob", SECRET)):
        await wire.close()


async def test_a_custom_role_belongs_to_its_database(world: InProcessCluster, ada: WireClient) -> None:
    assert (await ada.command("shop", updateRole="clerk", privileges=[]))["code"] == 31
    assert (await ada.command("shop", createRole="clerk", privileges=[], roles=[]))["ok"]
    assert (await ada.command("shop", createRole="clerk", privileges=[], roles=[]))["code"] == 51002
    assert (await ada.command("shop", updateRole="clerk", privileges=[READ_ORDERS]))["ok"]
    (shown,) = (await ada.command("shop", rolesInfo=1, showPrivileges=True))["roles"]
    assert (shown["role"], shown["db"], shown["privileges"]) == ("clerk", "shop", [READ_ORDERS])
    await ada.command("shop", createUser="bob", pwd=SECRET, roles=[])
    assert (await ada.command("shop", grantRolesToUser="bob", roles=[{"role": "clerk", "db": "bank"}]))["code"] == 31
    assert (await ada.command("shop", grantRolesToUser="bob", roles=["clerk"]))["ok"]
    (bob,) = (await ada.command("shop", usersInfo="bob", showPrivileges=True))["users"]
    assert bob["inheritedPrivileges"] == [READ_ORDERS]
    assert (await ada.command("shop", dropRole="clerk"))["code"] == 20


@pytest.mark.parametrize(
    "privilege",
    [
        {**READ_ORDERS, "actions": ["find", "insert"]},
        {**READ_ORDERS, "actions": ["listIndexes"]},
        {**READ_ORDERS, "resource": {"db": "shop", "collection": "o*"}},
        *grants_to_privileges([Grant("shop", "orders", {Verb.READ: {"owner": "$user.name"}})]),
    ],
)
def test_a_privilege_is_rejected_if_its_grant_would_allow_more(privilege: dict[str, Any]) -> None:
    with pytest.raises(CommandRefused):
        privileges_to_grants([privilege])


async def test_changes_are_audited_and_no_record_has_the_password(
    world: InProcessCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    await add_user(world, "ada", "root")
    database, audit = world.database("n1"), AuditLog(tmp_path / "audit", frozenset())
    database.diagnostics.slow.after_ns = 0
    server = GatewayServer(database, GatewaySettings(), Registry(), Random(1), [].append, audit=audit)
    await server.start("127.0.0.1", 0)
    ada = await log_in(server, "ada")
    creating = asyncio.ensure_future(ada.command("shop", createUser="carol", pwd=SECRET, roles=[]))
    running: list[Any] = []
    while not creating.done():
        running += database.diagnostics.activity.list_local_requests(admin_request(world))
        await asyncio.sleep(0)
    assert "createUser" in str(running)
    refused = await ada.command("shop", updateUser="carol", pwd=[SECRET])
    await ada.command("shop", usersInfo="carol")
    await ada.close()
    await server.close(drain_s=5)
    await audit.close()
    lines = [*map(json.loads, (tmp_path / "audit").read_text().splitlines())]
    noted = [(line["user"], line["operation"], line["account"], line["status"]) for line in lines]
    assert noted == [("ada", "createUser", "carol", 0), ("ada", "updateUser", "carol", 14)]
    diagnostics = str((running, database.diagnostics.slow.list_local_requests(admin_request(world)), caplog.text))
    assert SECRET not in str((lines, refused, diagnostics))
    assert "carol" not in diagnostics


async def test_the_error_for_a_non_root_first_user_mentions_mongo_unenforced_users(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    answer = await wire.command("shop", createUser="bob", pwd=PASSWORD, roles=["read"])
    assert answer["code"] == 20
    assert "mongo_unenforced_users" in answer["errmsg"]
    await wire.close()


async def test_concurrent_grants_and_revocations_of_privileges_are_all_applied(
    gateway: GatewayServer, ada: WireClient
) -> None:
    def reading(collection: str) -> dict[str, Any]:
        return {"resource": {"db": "shop", "collection": collection}, "actions": ["find"]}

    assert (await ada.command("shop", grantPrivilegesToRole="clerk", privileges=[READ_ORDERS]))["code"] == 31
    writing = {**READ_ORDERS, "actions": ["insert", "update", "remove"]}
    await ada.command("shop", createRole="clerk", privileges=[READ_ORDERS, reading("secrets")], roles=[])
    changes = [
        {"grantPrivilegesToRole": "clerk", "privileges": [reading("items")]},
        {"revokePrivilegesFromRole": "clerk", "privileges": [reading("secrets")]},
        {"grantPrivilegesToRole": "clerk", "privileges": [writing]},
    ]
    wires = [await log_in(gateway, "ada") for _ in changes]
    answers = await asyncio.gather(*[wire.command("shop", **each) for wire, each in zip(wires, changes, strict=True)])
    assert [answer["ok"] for answer in answers] == [1, 1, 1]
    (role,) = (await ada.command("shop", rolesInfo="clerk", showPrivileges=True))["roles"]
    assert role["privileges"] == [{**READ_ORDERS, "actions": ["find", "insert", "update", "remove"]}, reading("items")]
    for wire in wires:
        await wire.close()


async def test_a_role_inherits_the_privileges_of_other_roles(gateway: GatewayServer, ada: WireClient) -> None:
    for name, privileges, roles in [("clerk", [READ_ORDERS], []), ("senior", [], ["clerk"]), ("chief", [], ["senior"])]:
        assert (await ada.command("shop", createRole=name, privileges=privileges, roles=roles))["ok"]
    await ada.command("shop", createUser="bob", pwd=PASSWORD, roles=["chief"])
    bob = await log_in(gateway, "bob")
    senior, clerk = ({"role": name, "db": "shop"} for name in ("senior", "clerk"))
    (role,) = (await ada.command("shop", rolesInfo="chief", showPrivileges=True))["roles"]
    assert (role["roles"], role["inheritedRoles"]) == ([senior], [senior, clerk])
    assert (role["privileges"], role["inheritedPrivileges"]) == ([], [READ_ORDERS])
    (user,) = (await ada.command("shop", usersInfo="bob", showPrivileges=True))["users"]
    assert (user["inheritedRoles"][1:], user["inheritedPrivileges"]) == ([senior, clerk], [READ_ORDERS])
    steps: list[tuple[dict[str, Any], int | None, bool]] = [
        ({"grantRolesToRole": "clerk", "roles": ["chief"]}, 49, True),
        ({"updateRole": "clerk", "privileges": [], "roles": ["clerk"]}, 49, True),
        ({"grantRolesToRole": "chief", "roles": ["clrek"]}, 31, True),
        ({"revokeRolesFromRole": "senior", "roles": ["clrek"]}, 31, True),
        ({"dropRole": "clerk"}, 20, True),
        ({"updateRole": "senior", "privileges": []}, None, True),
        ({"revokePrivilegesFromRole": "senior", "privileges": [READ_ORDERS]}, None, True),
        ({"revokeRolesFromRole": "senior", "roles": ["clerk"]}, None, False),
        ({"grantRolesToRole": "senior", "roles": ["clerk"]}, None, True),
        ({"updateRole": "clerk", "roles": []}, None, True),
        ({"updateRole": "clerk", "privileges": []}, None, False),
        ({"updateRole": "senior", "roles": ["read"]}, None, True),
        ({"updateRole": "senior", "privileges": [], "roles": []}, None, False),
        ({"dropRole": "clerk"}, None, False),
    ]
    for command, code, may_read in steps:
        assert (await ada.command("shop", **command)).get("code") == code, command
        assert (await bob.command("shop", find="orders")).get("code") == (None if may_read else 13), command
    await bob.close()


async def test_concurrent_changes_of_inherited_roles_are_all_applied(world: InProcessCluster) -> None:
    accounts = world.database("n1").accounts
    await accounts.set_role(world.request(), "clerk", (), roles=("read@a",))
    await asyncio.gather(
        accounts.change_inherited_roles(world.request(), "clerk", revoked=["read@a"]),
        accounts.change_grants(world.request(), "clerk", lambda _: privileges_to_grants([READ_ORDERS])),
        accounts.change_inherited_roles(world.request(), "clerk", granted=["read@b"]),
    )
    role = await accounts.get_role(world.request(), "clerk")
    assert role.roles == ("read@b",)
    assert b"orders" in role.grants_json
