"""Users of an identity provider: their tokens, their keys and their rights."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.auth.authenticator import Credential
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from raftdoc.database.quotas.traffic import BUCKETS_BEFORE_EVICTION, Tenant, TrafficLimiter
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.requests import Request
from raftdoc.server.backups.access_records import AccessRecordsEncoder
from raftdoc.telemetry.metrics import Registry
from raftdoc.tools.backup.access import store_access
from raftdoc.tools.backup.restore_users import restore_users
from raftdoc.tools.backup.target import Folder
from tests.api.wire import Wire, request_bytes
from tests.auth.conftest import PASSWORD, SendHttpRequest
from tests.auth.provider import AUDIENCE, Provider, make_key, serve_provider
from tests.database.world import DayOffsetClock, InProcessCluster

Serve = Callable[[str], Awaitable[HttpServer]]

TASKS = "/v1/dbs/shop/collections/tasks"
OWN_OR_TEAM = {"filter": {"$or": [{"owner": "$user.claims.sub"}, {"team": {"$in": "$user.claims.teams"}}]}}
MEMBER = {"grants": [{"database": "shop", "collection": "tasks", "verbs": {"read": OWN_OR_TEAM, "write": OWN_OR_TEAM}}]}


@pytest_asyncio.fixture
async def provider(locked: SendHttpRequest) -> AsyncIterator[Provider]:
    """A provider that the cluster trusts as the issuer `web`, whose users have the role `member`."""
    async with serve_provider() as provider:
        assert (await locked("PUT", "/v1/roles/member", MEMBER, by="ada")).status == 201
        created = await locked("PUT", "/v1/issuers/web", provider.settings("member"), by="ada")
        assert (created.status, created.json()) == (201, {"created": True, "pending": []})
        yield provider


@asynccontextmanager
async def connect_with(world: InProcessCluster, settings: HttpSettings) -> AsyncIterator[Wire]:
    """Yield a connection to another HTTP server of n1."""
    server = HttpServer(world.database("n1"), settings, Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    try:
        yield wire
    finally:
        await wire.close()
        await server.close(drain_s=1)


async def list_ids(ask: SendHttpRequest, token: str, on: str = "n1") -> list[str]:
    found = await ask("POST", f"{TASKS}/query", {}, by=token, on=on)
    assert found.status == 200, found.json()
    return [document["_id"] for document in found.json()["documents"]]


@pytest.mark.parametrize("node_count", [4])
async def test_claims_filter_reads_and_writes_on_every_node(locked: SendHttpRequest, provider: Provider) -> None:
    for id, task in {"a": {"owner": "alice"}, "b": {"team": "red"}, "c": {"team": "blue"}, "d": {}}.items():
        assert (await locked("PUT", f"{TASKS}/docs/{id}", task, by="ada")).status == 201
    for node in ("n1", "n2", "n3", "n4"):
        alice = provider.token("alice", teams=["red"])
        assert await list_ids(locked, alice, node) == ["a", "b"]
        assert await list_ids(locked, provider.token("alice"), node) == ["a"]
        assert await list_ids(locked, provider.token("bob", teams="red"), node) == ["b"]
        assert await list_ids(locked, provider.token("bob", teams={"red": 1}), node) == []
        assert (await locked("PUT", f"{TASKS}/docs/b", {"team": "red"}, by=alice, on=node)).status == 200
        assert (await locked("PUT", f"{TASKS}/docs/b", {"team": "blue"}, by=alice, on=node)).status == 403
        assert (await locked("GET", f"{TASKS}/docs/c", by=alice, on=node)).status == 404
    assert provider.fetch_count == 1


@pytest.mark.parametrize(
    ("settings", "accepted", "rejected"),
    [
        ({}, {"groups": [f"{number:036}" for number in range(200)]}, {"aud": "account", "azp": AUDIENCE}),
        ({}, {"aud": None, "azp": AUDIENCE}, {"aud": None, "azp": "other"}),
        ({}, {"aud": None, "client_id": AUDIENCE}, {"aud": None}),
        ({"issuer": ["https://a.invalid", "a.invalid"]}, {"iss": "a.invalid"}, {"iss": "b.invalid"}),
        ({}, {"sts": "active"}, {"sts": "pending"}),
        ({}, {"aud": [AUDIENCE, "b"], "client_id": AUDIENCE}, {"aud": [AUDIENCE, "b"], "client_id": "b"}),
    ],
    ids=["200 groups", "Clerk", "Cognito", "Google", "pending session", "RFC 9068"],
)
async def test_tokens_of_real_providers_are_accepted(locked, provider, settings, accepted, rejected):
    body = provider.settings("member", jwks_uri=f"{provider.url}/keys", **settings)
    assert (await locked("PUT", "/v1/issuers/web", body, by="ada")).json() == {"created": False, "pending": []}
    assert (await locked("GET", "/v1/me", by=provider.token(**accepted))).json()["user"] == "web:alice"
    assert (await locked("GET", "/v1/me", by=provider.token(**rejected))).status == 401


async def test_tenants_have_separate_users_and_keys(locked, provider):
    template, scoped = "https://a.invalid/{tenantid}/v2.0", make_key("scoped")
    url = partial(template.replace, "{tenantid}")
    keys = [provider.keys[0].to_jwk() | {"issuer": template}, *(scoped.to_jwk() | {"issuer": url(n)} for n in "12")]
    body = provider.settings("member", issuer=[template, url("5")], jwks={"keys": keys})
    await locked("PUT", "/v1/issuers/web", body, by="ada")

    async def list_users(tenants, key=None):
        tokens = [provider.token("alice", key, iss=url(tenant), tid=tenant) for tenant in tenants]
        return [(await locked("GET", "/v1/me", by=token)).json().get("user") for token in tokens]

    assert await list_users(["1", "3", "5", "1:a"]) == ["web:1:alice", "web:3:alice", "web:alice", None]
    assert await list_users("1235", scoped) == ["web:1:alice", "web:2:alice", None, None]
    assert (await locked("GET", "/v1/me", by=provider.token(iss=url("1"), tid="2"))).status == 401
    for ban, users in (("1:alice", [None, "web:2:alice"]), ("alice", [None, None])):
        await locked("PUT", f"/v1/issuers/web/bans/{ban}", by="ada")
        assert await list_users("12") == users


async def test_listed_tenants_share_the_keys_that_discovery_finds_for_the_first(locked, provider, monkeypatch):
    keys = [provider.keys[0].to_jwk() | {"issuer": provider.url}]
    monkeypatch.setattr(provider, "jwks", lambda: {"keys": keys})
    await locked("PUT", "/v1/issuers/web", provider.settings("member", issuer=[provider.url, "b"]), by="ada")
    assert (await locked("GET", "/v1/me", by=provider.token(iss="b"))).json()["user"] == "web:alice"


@pytest.mark.parametrize("of_key", ["EdDSA", "Ed25519"])
async def test_ed25519_is_another_name_of_eddsa(locked, provider, of_key):
    key = make_key("curve", "EdDSA")
    body = provider.settings("member", jwks={"keys": [key.to_jwk() | {"alg": of_key}]})
    await locked("PUT", "/v1/issuers/web", body, by="ada")
    forger = make_key("forger", "EdDSA")._replace(id="curve")
    for name in ("EdDSA", "Ed25519"):
        for signer, status in ((key, 200), (forger, 401)):
            assert (await locked("GET", "/v1/me", by=signer.sign(provider.claims(), alg=name))).status == status


async def test_removed_tenant_loses_its_verified_tokens(locked, provider):
    token = provider.token(iss="b")
    for urls, status in (([provider.url, "b"], 200), ([provider.url], 401)):
        await locked("PUT", "/v1/issuers/web", provider.settings("member", issuer=urls), by="ada")
        assert (await locked("GET", "/v1/me", by=token)).status == status


async def test_keys_of_an_earlier_jwks_uri_are_dropped_even_if_the_new_one_is_down(locked, provider):
    token = provider.token()
    for name, status in (("old", 200), ("new", 503)):
        await locked("PUT", "/v1/issuers/web", provider.settings("member", jwks_uri=f"{provider.url}/{name}"), by="ada")
        assert (await locked("GET", "/v1/me", by=token)).status == status
        provider.is_down = True


async def test_ban_during_a_fetch_does_not_keep_a_withdrawn_key(locked, provider, world):
    token, fetch_count = provider.token(), provider.fetch_count
    provider.keys = []
    provider.may_respond.clear()
    keys = world.database("n1").issuer_keys
    fetching = asyncio.create_task(keys.fetch_now("web", world.request().deadline_ns))
    await world.wait_until("the fetch has begun", lambda: provider.fetch_count > fetch_count)
    await locked("PUT", "/v1/issuers/web/bans/eve", by="ada")
    provider.may_respond.set()
    await fetching
    assert (await locked("GET", "/v1/me", by=token)).status != 200


async def test_provider_without_a_usable_key_is_reported(locked, provider):
    provider.keys = []
    changed = await locked("PUT", "/v1/issuers/web", provider.settings("member"), by="ada")
    assert "no usable key" in changed.json()["keys_error"]


@pytest.mark.parametrize("node_count", [3])
async def test_ban_stops_one_user_on_every_node_and_outlasts_new_settings(locked, provider):
    eve, ban = provider.token("auth0|e/ve"), "/v1/issuers/web/bans/auth0%7Ce%2Fve"

    async def list_statuses(token):
        return {(await locked("GET", "/v1/me", by=token, on=node)).status for node in ("n1", "n2", "n3")}

    assert await list_statuses(eve) == {200}
    assert [(await locked("PUT", ban, by="ada")).status for _ in range(2)] == [201, 200]
    await locked("PUT", "/v1/issuers/web", provider.settings("member"), by="ada")
    assert (await list_statuses(eve), await list_statuses(provider.token())) == ({401}, {200})
    assert (await locked("GET", "/v1/issuers/web", by="ada")).json()["banned"] == ["auth0|e/ve"]
    assert (await locked("DELETE", ban, by=provider.token())).status == 403
    await locked("DELETE", ban, by="ada")
    assert await list_statuses(eve) == {200}


# Tokens ---------------------------------------------------------------------------------------------


async def test_a_bad_token_is_a_401_that_names_the_cause(locked: SendHttpRequest, provider: Provider) -> None:
    key, now_s = provider.keys[0], int(time.time())
    header, claims, signature = provider.token().split(".")
    causes = {
        provider.token("alice", make_key("other")._replace(id=key.id)): "signature is wrong",
        f"{header}.{provider.token('bob').split('.')[1]}.{signature}": "signature is wrong",
        f"{header}.{claims}.": "signature is wrong",
        provider.token("alice", make_key("other")): "unknown key 'other'",
        key.sign(provider.claims(), alg="none"): "algorithm 'none'",
        key.sign(provider.claims(), alg="HS256"): "algorithm 'HS256'",
        key.sign(provider.claims(), alg=["ES256"]): "algorithm",
        key.sign(provider.claims(), alg="RS256"): "algorithm RS256 is not that of the issuer's key",
        key.sign(provider.claims(), typ="logout+jwt"): "type",
        key.sign(provider.claims(), crit=["b64"]): "crit",
        key.sign(provider.claims(), kid=1): "kid",
        provider.token(iss=provider.url + "/"): "issuer",
        provider.token(iss=None): "issuer",
        provider.token(aud="other"): "audience",
        provider.token(aud=[]): "audience",
        provider.token(aud=[AUDIENCE, "other"]): "azp",
        provider.token(aud=[AUDIENCE, "other"], azp="other"): "(azp or client_id) 'other'",
        provider.token(aud=[AUDIENCE, "other"], azp=[AUDIENCE]): "azp",
        provider.token(aud=["one", "other"], azp=AUDIENCE): "audience",
        provider.token(events={"http://schemas.openid.net/event/backchannel-logout": {}}): "logout",
        provider.token(aud=None): "audience",
        provider.token(exp=now_s - 60): "expired",
        provider.token(exp=None): "exp",
        provider.token(exp=str(now_s + 60)): "exp",
        provider.token(exp=1e300): "exp",
        provider.token(nbf=now_s + 600): "not valid yet",
        provider.token(iat=now_s + 600): "not valid yet",
        **{provider.token(sub): "subject" for sub in (None, "", 7, "a\nb", "a" * 256)},
        f"{header}.{claims}": "not a signed JWT",
        f"{header}.W10.{signature}": "not a signed JWT",
        f"{header}.A.{signature}": "not a signed JWT",
    }
    for token, cause in causes.items():
        response = await locked("GET", "/v1/me", by=token)
        assert (response.status, response.code) == (401, "login_required"), cause
        assert cause in response.json()["detail"]
        # Basic would make a browser show its own login dialog.
        assert response["WWW-Authenticate"] == 'Bearer realm="raftdoc", error="invalid_token"'
    for token in (
        provider.token(aud=["other", AUDIENCE], azp=AUDIENCE, nbf=now_s + 5),
        provider.token(aud=[AUDIENCE], azp="page", events={"concert": 2}),
        key.sign(provider.claims(), kid=None),
    ):
        assert (await locked("GET", "/v1/me", by=token)).status == 200


async def test_fixed_keys_of_every_type_are_accepted_without_a_provider(locked: SendHttpRequest) -> None:
    provider = Provider("not a URL")
    provider.keys = [make_key(algorithm, algorithm) for algorithm in ("RS256", "ES256", "ES384", "ES512", "EdDSA")]
    assert (await locked("PUT", "/v1/issuers/web", provider.fixed_settings("read"), by="ada")).status == 201
    for key in (*provider.keys, provider.keys[0]._replace(algorithm="PS512")):
        assert (await locked("GET", "/v1/me", by=provider.token("alice", key))).status == 200, key.algorithm


async def test_a_token_is_verified_once_even_if_access_changes(
    locked: SendHttpRequest, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = provider.token()
    assert (await locked("GET", "/v1/me", by=token)).status == 200
    monkeypatch.delattr("raftdoc.auth.token_verifier.find_signing_key")
    assert (await locked("PUT", "/v1/roles/member", {"grants": []}, by="ada")).status == 200
    assert (await locked("GET", "/v1/me", by=token)).json()["grants"] == []


async def test_a_page_of_an_allowed_origin_can_send_a_token_and_read_the_401(
    world: InProcessCluster, provider: Provider
) -> None:
    page = "https://app.example.com"
    settings = HttpSettings(cors_origins=frozenset({page}))
    async with connect_with(world, settings) as wire:
        assert "Authorization" in (await wire.call("OPTIONS", "/v1/me", Origin=page))["Access-Control-Allow-Headers"]
        for token, status in ((provider.token(), 200), (provider.token(exp=1), 401)):
            response = await wire.call("GET", "/v1/me", Origin=page, Authorization=f"Bearer {token}")
            assert (response.status, response["Access-Control-Allow-Origin"]) == (status, page)


# Users ----------------------------------------------------------------------------------------------


async def test_users_with_the_same_subject_are_different_users(locked: SendHttpRequest, provider: Provider) -> None:
    own = {"filter": {"owner": "$user.name"}}
    await locked(
        "PUT", "/v1/roles/member", {"grants": [{"database": "shop", "verbs": {"read": own, "write": own}}]}, by="ada"
    )
    assert (await locked("PUT", "/v1/issuers/app", provider.settings("member", audience="app"), by="ada")).status == 201
    web, app = provider.token("ada"), provider.token("ada", aud="app")
    me = (await locked("GET", "/v1/me", by=web)).json()
    assert (me["user"], me["credential"], me["issuer"], me["claims"]["sub"]) == ("web:ada", "jwt", "web", "ada")
    for by, status in ((web, 201), (app, 422), ("ada", 422)):
        assert (
            await locked("PUT", f"{TASKS}/docs/a", {"owner": "web:ada"}, by=by, Idempotency_Key="k")
        ).status == status
    assert (await list_ids(locked, web), await list_ids(locked, app)) == (["a"], [])
    assert (await locked("PUT", "/v1/users/web:ada", {}, by="ada")).status == 400
    assert [user["name"] for user in (await locked("GET", "/v1/users", by="ada")).json()["users"]] == ["ada"]
    assert {each["user"] for each in (await locked("GET", "/v1/diagnostics/usage", by="ada")).json()["users"]} >= {
        "web:",
        "app:",
    }


async def test_users_of_an_issuer_get_no_credential_and_never_admin(
    locked: SendHttpRequest, provider: Provider
) -> None:
    assert (await locked("PUT", "/v1/issuers/web", provider.settings("root"), by="ada")).status == 409
    assert (await locked("PUT", "/v1/roles/member", {"grants": [], "roles": ["root"]}, by="ada")).status == 200
    token = provider.token("ada")
    assert (await locked("GET", "/v1/dbs/shop/collections/orders/docs/1", by=token)).status == 200
    for method, path, body in (
        ("GET", "/v1/users", None),
        ("DELETE", "/v1/issuers/web", None),
        ("POST", "/v1/login", None),
        ("PUT", "/v1/tokens/t", {}),
        ("PUT", "/v1/tokens/t", {"user": "ada"}),
        ("DELETE", "/v1/tokens/t", None),
        ("PATCH", "/v1/users/ada", {"password": PASSWORD}),
    ):
        assert (await locked(method, path, body, by=token)).status == 403, (method, path)


async def test_users_of_an_issuer_see_only_the_public_urls_unless_they_may_monitor(
    locked: SendHttpRequest, provider: Provider
) -> None:
    await locked("PUT", "/v1/issuers/anonymous", {"roles": ["member"]}, by="ada")
    for token in (provider.token(), ""):
        cluster = (await locked("GET", "/v1/cluster", by=token)).json()
        assert ([[*member] for member in cluster["members"]], cluster["groups"]) == ([["id", "http"]], [])
        shop = (await locked("GET", "/v1/dbs/shop", by=token)).json()
        assert (shop["replicas"], "changes" in shop) == ([], False)
        assert (await locked("GET", "/v1/dbs", by=token)).json()["databases"] == [shop]
        for path in ("/v1/cluster/placement", "/v1/operations/join-n1"):
            assert (await locked("GET", path, by=token)).status in (401, 403, 404), path
    await locked("PUT", "/v1/issuers/web", provider.settings("member", "monitor"), by="ada")
    groups = (await locked("GET", "/v1/cluster", by=provider.token())).json()["groups"]
    assert [group["database"] for group in groups] == [None, "shop"]


@pytest.mark.parametrize(("asked", "granted_s"), [("600s", 10), ("3s", 3)])
async def test_users_of_an_issuer_can_only_shorten_the_timeout(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster, asked: str, granted_s: int
) -> None:
    database, timeouts_s = world.database("n1"), []
    list_databases = database.list_databases

    async def record_timeout(request: Request) -> Any:
        timeouts_s.append(round((request.deadline_ns - database.now_ns()) / NS_PER_S))
        return await list_databases(request)

    database.list_databases = record_timeout  # type: ignore[method-assign]
    await locked("PUT", "/v1/issuers/anonymous", {"roles": ["member"]}, by="ada")
    for caller in (provider.token(), "", "ada"):
        assert (await locked("GET", "/v1/dbs", by=caller, Raftdoc_Timeout=asked)).status == 200
    assert timeouts_s == [granted_s, granted_s, int(asked[:-1])]


async def test_a_user_without_the_claims_of_a_filter_can_read_and_write_nothing(
    locked: SendHttpRequest, provider: Provider
) -> None:
    others = {"filter": {"team": {"$ne": "$user.claims.team"}}}
    grant = {"database": "shop", "verbs": {"read": others, "write": others}}
    await locked("PUT", "/v1/roles/member", {"grants": [grant]}, by="ada")
    assert (await locked("PUT", f"{TASKS}/docs/a", {}, by=provider.token(team="red"))).status == 201
    upsert = {"filter": {"n": 1}, "update": {"$set": {"m": 1}}, "upsert": True}
    for token in (provider.token(), provider.token(team={"$regularExpression": {"pattern": "x", "options": ""}})):
        assert await list_ids(locked, token) == []
        assert (await locked("PUT", f"{TASKS}/docs/b", {}, by=token)).status == 403
        assert (await locked("POST", f"{TASKS}/update", upsert, by=token)).status == 403
        assert (await locked("DELETE", f"{TASKS}/docs/a", by=token)).status == 404


async def test_visitors_are_admitted_only_while_the_anonymous_issuer_exists(
    locked: SendHttpRequest, provider: Provider
) -> None:
    readable = {"filter": {"$or": [{"public": True}, {"owner": {"$ne": "$user.name"}}]}}
    await locked("PUT", "/v1/roles/public", {"grants": [{"database": "shop", "verbs": {"read": readable}}]}, by="ada")
    for id, task in {"a": {"public": True}, "b": {"owner": "ada"}}.items():
        await locked("PUT", f"{TASKS}/docs/{id}", task, by="ada")
    assert (await locked("GET", f"{TASKS}/docs/a")).status == 401
    assert (await locked("PUT", "/v1/issuers/anonymous", {"roles": ["public"]}, by="ada")).status == 201
    assert await list_ids(locked, "") == ["a"]
    assert (await locked("GET", "/v1/me")).json()["user"] == "anonymous:visitor"
    assert (await locked("GET", "/v1/me", Raftdoc_Page="1")).status == 401
    assert (await locked("PUT", f"{TASKS}/docs/c", {})).status == 401
    assert (await locked("GET", f"{TASKS}/docs/a", by=provider.token(exp=1))).status == 401
    assert (await locked("GET", f"{TASKS}/docs/a", by=provider.token(iss=""))).status == 401
    assert (await locked("DELETE", "/v1/issuers/anonymous", by="ada")).status == 200
    assert (await locked("GET", f"{TASKS}/docs/a")).status == 401


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("cause", ["expiry", "deletion", "audience", "roles", "key"])
async def test_a_feed_ends_when_its_token_is_no_longer_accepted(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster, serve: Serve, cause: str
) -> None:
    await world.stop(NodeId("n3"))
    await world.start(NodeId("n3"), clock := DayOffsetClock())
    await locked("PUT", f"{TASKS}/docs/first", {"owner": "alice"}, by="ada", on="n3")
    wire = await Wire.open((await serve("n3")).port)
    headers = {"Authorization": f"Bearer {provider.token()}", "Accept": "text/event-stream"}
    await wire.send(request_bytes("GET", f"{TASKS}/changes", **headers))
    await wire.read_until(b"event: token")
    # Neither of these changes concerns the feed.
    await locked("PUT", "/v1/issuers/web", provider.settings("member", "monitor", quota=None), by="ada")
    await locked("PUT", f"{TASKS}/docs/before", {"owner": "alice"}, by="ada")
    await wire.read_until(b'"before"')
    if cause == "expiry":
        clock.days = 1
    elif cause == "deletion":
        await locked("DELETE", "/v1/issuers/web", by="ada")
    else:
        provider.keys = [make_key("second")] if cause == "key" else provider.keys
        change = {"audience": {"audience": "other"}, "roles": {"roles": []}}.get(cause, {})
        await locked("PUT", "/v1/issuers/web", provider.settings("member") | change, by="ada")
    await locked("PUT", f"{TASKS}/docs/after", {"owner": "alice"}, by="ada")
    rest = await wire.read_until(b"\r\n0\r\n\r\n")
    await wire.close()
    assert b'"after"' not in rest
    assert (b"access_denied" if cause == "roles" else b"login_required") in rest


# Keys -----------------------------------------------------------------------------------------------


async def test_a_new_key_is_fetched_once_and_the_removed_key_stops_working(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster
) -> None:
    old = provider.token()
    assert (await locked("GET", "/v1/me", by=old)).status == 200
    provider.keys = [make_key("second")]
    gate, deadline_ns = world.database("n1").access, world.request().deadline_ns
    logins: list[Any] = [gate.authenticate(Credential(secret=provider.token(sub)), "", deadline_ns) for sub in "abc"]
    assert [caller.name for caller in await asyncio.gather(*logins)] == ["web:a", "web:b", "web:c"]
    assert provider.fetch_count == 2
    assert (await locked("GET", "/v1/me", by=old)).status == 401
    assert (await locked("GET", "/v1/issuers/web", by="ada")).json()["key_ids"] == ["second"]


async def test_unknown_key_ids_cannot_flood_the_provider(
    locked: SendHttpRequest, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.auth.issuer_keys.FETCH_PAUSE_NS", 1 << 60)
    for number in range(20):
        token = provider.keys[0].sign(provider.claims(), kid=str(number), jku=f"{provider.url}/keys")
        assert (await locked("GET", "/v1/me", by=token)).status == 401
    assert provider.fetch_count == 2


@pytest.mark.parametrize("node_count", [3])
async def test_stored_keys_outlast_the_provider_and_a_restart_but_not_their_removal(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider.is_down, token = True, provider.token()
    changed = await locked("PUT", "/v1/issuers/web", provider.settings("member", "monitor"), by="ada")
    assert "status 503" in changed.json()["keys_error"]
    monkeypatch.setattr("raftdoc.auth.issuer_keys.REFRESH_INTERVAL_S", 0.01)
    await world.stop(NodeId("n3"))
    restarted = await world.start(NodeId("n3"))
    await world.wait_until("its fetches have failed", lambda: provider.fetch_count > 3)
    for node in ("n2", "n3"):
        assert (await locked("GET", "/v1/me", by=token, on=node)).status == 200
    provider.is_down, provider.keys = False, [make_key("second")]
    catalog = restarted.directory.catalog
    await world.wait_until("it has the new key", lambda: catalog.access.issuers["web"].keys[0].id == "second")
    assert (await locked("GET", "/v1/me", by=token, on="n3")).status == 401


@pytest.mark.parametrize(
    ("metadata", "reason"),
    [
        ({"issuer": "https://other.invalid"}, "calls itself"),
        ({"jwks_uri": "http://keys.invalid"}, "must be an https URL"),
        ({"jwks_uri": None}, "must be an https URL"),
        ({"padding": "x" * 300_000}, "more than"),
        (None, "did not respond"),
    ],
    ids=["issuer", "http", "no_keys", "size", "time"],
)
async def test_a_bad_provider_is_reported_and_its_tokens_get_a_503(
    locked: SendHttpRequest, metadata: dict[str, Any] | None, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_provider() as provider:
        provider.metadata = metadata or {}
        if metadata is None:
            monkeypatch.setattr("raftdoc.auth.issuer_keys.FETCH_TIMEOUT_S", 0.01)
            provider.may_respond.clear()
        assert reason in (await locked("PUT", "/v1/issuers/web", provider.settings(), by="ada")).json()["keys_error"]
        assert (await locked("GET", "/v1/me", by=provider.token())).status == 503


# Administration -------------------------------------------------------------------------------------


async def test_invalid_settings_are_rejected_and_change_nothing(locked: SendHttpRequest, provider: Provider) -> None:
    before, jwk = (await locked("GET", "/v1/issuers", by="ada")).json(), provider.keys[0].to_jwk()
    invalid: dict[str, list[Any]] = {
        "issuer": [
            None,
            1,
            "http://login.invalid",
            "login.invalid",
            "https://a@login.invalid",
            "https://[",
            "https://a?b",
        ],
        "audience": [None, "", [], [1]],
        "roles": [None, "member"],
        "quota": [1, {"bytes": 1}],
        "user_quota": [{"connections": 0}],
        "jwks": [
            [jwk],
            {"keys": []},
            *(
                {"keys": [jwk | each]}
                for each in ({"d": "AA"}, {"x": "AA"}, {"x": 1}, {"alg": "ES384"}, {"use": "enc"})
            ),
            {"keys": [{"kty": "oct", "k": "c2VjcmV0"}]},
            {"keys": [{"kty": "RSA", "e": "AQAB", "n": "_" * 128}]},
        ],
    }
    for field, values in invalid.items():
        for value in values:
            response = await locked("PUT", "/v1/issuers/web", provider.settings() | {field: value}, by="ada")
            assert (response.status, response.json()["errors"][0]["pointer"].split("/")[1]) == (400, field), (
                response.body
            )
    for name, settings, status in (
        ("a:b", provider.settings(), 400),
        ("anonymous", provider.settings(), 400),
        ("web", provider.settings("missing"), 404),
        ("twin", provider.settings(), 409),
    ):
        assert (await locked("PUT", f"/v1/issuers/{name}", settings, by="ada")).status == status
    assert (await locked("PUT", "/v1/issuers/web", provider.settings(), by="ada", If_None_Match="*")).status == 412
    assert (await locked("DELETE", "/v1/roles/member", by="ada")).code == "role_in_use"
    assert (await locked("DELETE", "/v1/issuers/twin", by="ada")).code == "issuer_not_found"
    assert (await locked("GET", "/v1/issuers", by="ada")).json() == before


async def test_an_open_cluster_rejects_issuers(ask: SendHttpRequest) -> None:
    response = await ask("PUT", "/v1/issuers/anonymous", {"roles": ["read"]})
    assert (response.status, "administrator" in response.json()["detail"]) == (409, True)


async def test_issuers_are_restored_with_the_users(
    provider: Provider, world: InProcessCluster, serve: Serve, tmp_path: Path
) -> None:
    url = f"http://127.0.0.1:{(await serve('n1')).port}"

    def connect() -> AsyncClient:
        return AsyncClient([url], ClientOptions(discover=False), user="ada", password=PASSWORD)

    async with connect() as ada:
        await ada.create_issuer("anonymous", roles=["read@news"], user_quota={"connections": None})
        await ada.create_issuer("own", issuer="own", audience="a", roles=["member"], jwks=provider.jwks())
        await ada.ban_user("web", "eve")
        before = await ada.issuers()
        access = world.processes[NodeId("n1")].directory.catalog.access
        store_access(Folder(tmp_path), orjson.loads(AccessRecordsEncoder(has_keys=True).encode(access, {})), 1)
        for issuer in before:
            await ada.drop_issuer(issuer["name"])
        await ada.drop_role("member")
        await restore_users(connect, Folder(tmp_path), None, str(tmp_path))
        for issuer in before:
            assert await ada.issuer(issuer["name"]) | {"created_ms": 0} == issuer | {"created_ms": 0}
        await ada.ban_user("web", "mallory")
        await restore_users(connect, Folder(tmp_path), None, str(tmp_path))
        assert (await ada.issuer("web"))["banned"] == ["eve", "mallory"]


# Quotas ---------------------------------------------------------------------------------------------


@pytest.fixture
def traffic(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> TrafficLimiter:
    """The limiter of n1. Its clock stands still in the future, so that no bucket is refilled."""
    traffic, now_ns = world.database("n1").traffic, world.node("n1").clock.now_ns() + 3600 * NS_PER_S
    monkeypatch.setattr(traffic, "_now_ns", lambda: now_ns)
    return traffic


@pytest.mark.usefixtures("traffic")
async def test_rates_limit_each_user_and_all_users_together(locked: SendHttpRequest, provider: Provider) -> None:
    settings = provider.settings("member", quota={"requests_per_s": 5}, user_quota={"requests_per_s": 3})
    await locked("PUT", "/v1/issuers/web", settings, by="ada")
    for sub, count, tenant in (("alice", 3, "user web:alice"), ("bob", 2, "issuer web")):
        token = provider.token(sub)
        responses = [await locked("GET", "/v1/cluster", by=token) for _ in range(count + 1)]
        assert [response.status for response in responses] == [200] * count + [429]
        assert tenant in responses[-1].json()["detail"]
    assert (await locked("GET", "/v1/dbs", by="ada")).status == 200


@pytest.mark.usefixtures("traffic")
async def test_the_rate_of_visitors_is_counted_by_address(locked: SendHttpRequest, world: InProcessCluster) -> None:
    await locked("PUT", "/v1/issuers/anonymous", {"roles": [], "user_quota": {"requests_per_s": 1}}, by="ada")
    settings = HttpSettings(trusted_proxies=(ip_network("127.0.0.1"),))
    statuses = {"192.0.2.1": 200, "::ffff:192.0.2.1": 429, "192.0.2.2": 200, "2001:db8::1": 200, "2001:db8::2": 429}
    async with connect_with(world, settings) as wire:
        for address, status in statuses.items():
            assert (await wire.call("GET", "/v1/me", X_Forwarded_For=address)).status == status, address


async def test_connections_are_limited_for_each_user_and_for_all_users_together(
    locked: SendHttpRequest, provider: Provider, serve: Serve
) -> None:
    settings = provider.settings("member", quota={"connections": 3}, user_quota={"connections": 2})
    await locked("PUT", "/v1/issuers/web", settings, by="ada")
    port = (await serve("n1")).port
    async with AsyncExitStack() as stack:
        for sub, status in (("alice", 200), ("alice", 200), ("alice", 429), ("bob", 200), ("kim", 429)):
            wire = await Wire.open(port)
            stack.push_async_callback(wire.close)
            assert (await wire.call("GET", "/v1/me", Authorization=f"Bearer {provider.token(sub)}")).status == status


async def test_memory_does_not_grow_with_the_number_of_users(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.auth.token_verifier.VERIFIED_TOKENS_MAX", 10)
    database, now_ns = world.database("n1"), world.node("n1").clock.now_ns()
    for number in range(30):
        task = {"owner": str(number)}
        assert (await locked("PUT", f"{TASKS}/docs/{number}", task, by=provider.token(str(number)))).status == 201
    assert len(database.access._verifier._verified) == 10
    assert {*database.tenants.by_name["shop"].accounts} <= {"", "ada", "web:"}
    caller, traffic = next(iter(database.access._verifier._verified.values())), database.traffic
    monkeypatch.setattr(traffic, "_now_ns", lambda: now_ns)
    for number in range(3 * BUCKETS_BEFORE_EVICTION):
        now_ns += 10 * NS_PER_MS
        user = replace(caller, identity=caller.identity._replace(user=f"web:{number}"))
        assert traffic.admit("", user, 101)[1] is not None
    await world.wait_until("the full buckets are evicted", lambda: len(traffic._buckets) <= BUCKETS_BEFORE_EVICTION)
    assert [tenant for tenant, _ in traffic.list_throttled()] == [("issuer", "web")]


async def test_a_proxys_connection_counts_for_its_latest_user(
    locked: SendHttpRequest, provider: Provider, serve: Serve
) -> None:
    await locked("PUT", "/v1/issuers/web", provider.settings("member", user_quota={"connections": 1}), by="ada")
    tokens = {sub: provider.token(sub) for sub in ("alice", "bob")}
    for sub in ("alice", "bob", "alice", "bob"):
        assert (await locked("GET", "/v1/me", by=tokens[sub])).status == 200
    wire = await Wire.open((await serve("n1")).port)
    for sub, status in (("alice", 200), ("bob", 429)):
        assert (await wire.call("GET", "/v1/me", Authorization=f"Bearer {tokens[sub]}")).status == status
    await wire.close()


@pytest.mark.parametrize("node_count", [3])
async def test_the_quota_of_an_issuer_holds_over_all_nodes(
    locked: SendHttpRequest, provider: Provider, world: InProcessCluster, traffic: TrafficLimiter
) -> None:
    settings = provider.settings("member", quota={"requests_per_s": 100, "connections": 1})
    await locked("PUT", "/v1/issuers/web", settings, by="ada")
    token = provider.token()
    for _ in range(3):
        assert (await locked("GET", "/v1/me", by=token, on="n2")).status == 200
    await world.wait_until(
        "n1 has all reports", lambda: (bucket := traffic._buckets.get(Tenant("issuer", "web"))) and bucket.tokens == 97
    )
    assert (await locked("GET", "/v1/me", by=provider.token("bob"))).code == "too_many_connections"
