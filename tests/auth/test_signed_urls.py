"""A signed URL does one thing to one file, for a limited time, with no more than its signer's current rights."""

from __future__ import annotations

import gzip
import json
import logging
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from raftdoc.api.protocol.signed_urls import choose_expiry
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from raftdoc.telemetry.metrics import Registry
from tests.api.wire import Wire
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest
from .provider import Provider

FILES = "/v1/dbs/shop/files"
SIGN = "/v1/dbs/shop/signed-urls"
NAME = "ink/100% å+?#.json"
PATH = f"{FILES}/ink/100%25%20%C3%A5%2B%3F%23.json"
CONTENT = "blue ink"
"""The content of the file, which is sent as JSON."""

Serve = Callable[[str], Awaitable[HttpServer]]


@pytest_asyncio.fixture
async def shop(locked: SendHttpRequest) -> SendHttpRequest:
    """`locked`, with one file and the user `bob`, who may write it."""
    await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["write@shop"]}, by="ada")
    assert (await locked("PUT", PATH, CONTENT, by="bob")).status == 201
    return locked


@pytest_asyncio.fixture
async def wire(serve: Serve) -> AsyncIterator[Wire]:
    """A connection for bodies that are not JSON."""
    wire = await Wire.open((await serve("n1")).port)
    yield wire
    await wire.close()


async def sign(ask: SendHttpRequest, by: str = "bob", **terms: Any) -> str:
    response = await ask("POST", SIGN, {"name": NAME, **terms}, by=by)
    assert response.status == 200, response
    path: str = response.json()["path"]
    return path


def grant_files(condition: object, field: str = "filename") -> dict[str, Any]:
    """Return the change that restricts a user to the files that match a condition on one field."""
    only = {"filter": {field: condition}}
    chunks = {"database": "shop", "collection": "fs.chunks", "verbs": ["read", "write"]}
    files = {"database": "shop", "collection": "fs.files", "verbs": {"read": only, "write": only}}
    return {"roles": [], "grants": [files, chunks]}


async def test_a_row_filter_on_the_folder_gives_each_user_their_own_files(shop: SendHttpRequest) -> None:
    await shop("PATCH", "/v1/users/bob", grant_files("$user.name", "metadata.folder"), by="ada")
    names = ("bob/a", "bob/a/b", "bob", "bobby/a", "ada/bob/a")
    statuses = [(await shop("PUT", f"{FILES}/{name}", CONTENT, by="bob")).status for name in names]
    assert statuses == [201, 201, 403, 403, 403]
    assert [(await shop("GET", path, by="bob")).status for path in (f"{FILES}/bob/a", PATH)] == [200, 404]


@pytest.mark.parametrize("node_count", [3])
async def test_urls_work_without_credentials_on_every_node(shop: SendHttpRequest) -> None:
    download, upload = await sign(shop), await sign(shop, method="PUT")
    for node in ("n1", "n2", "n3"):
        assert (await shop("PUT", upload, node, on=node)).status == 200
        assert (await shop("GET", download, on=node)).json() == node
    assert (await shop("GET", download, Range="bytes=1-2")).body == b"n3"
    assert (await shop("HEAD", download)).status == 200


async def test_a_signature_is_useless_for_any_other_request(shop: SendHttpRequest) -> None:
    await shop("PUT", "/v1/dbs/bank", {}, by="ada")
    download, upload = await sign(shop, "ada"), await sign(shop, "ada", method="PUT")
    query = download.removeprefix(PATH)
    signature = query.partition("=")[2]
    attempts = [
        ("PUT", download, 403),
        ("GET", upload, 403),
        ("GET", f"{FILES}/other{query}", 403),
        ("GET", f"{PATH}/more{query}", 403),
        ("GET", download.replace("/shop/", "/bank/"), 403),
        ("GET", download[:-1], 403),
        ("GET", f"{PATH}?signature=", 403),
        ("DELETE", upload, 400),
        ("GET", FILES + query, 400),
        ("POST", SIGN + query, 400),
    ]
    for method, target, status in attempts:
        assert (await shop(method, target, {} if method in ("PUT", "POST") else None)).status == status, target
    assert (await shop("GET", PATH, Authorization=f"Bearer {signature}")).status == 401
    assert (await shop("GET", f"{FILES}?cursor={signature}", by="ada")).code == "invalid_cursor"
    assert b"ada" not in urlsafe_b64decode(signature + "==")
    assert (await shop("GET", download)).json() == CONTENT


async def test_the_next_request_on_a_connection_does_not_inherit_the_signer(shop: SendHttpRequest) -> None:
    assert (await shop("GET", await sign(shop))).status == 200
    assert (await shop("GET", PATH)).status == 401


@pytest.mark.parametrize(
    ("credential", "revocation"),
    [
        ("password", ("DELETE", "/v1/users/bob", None)),
        ("password", ("PATCH", "/v1/users/bob", {"password": "another horse"})),
        ("password", ("PATCH", "/v1/users/bob", {"roles": []})),
        ("session", ("PATCH", "/v1/users/bob", {"password": "another horse"})),
        ("token", ("DELETE", "/v1/tokens/app", None)),
    ],
)
async def test_a_url_is_revoked_with_its_signer(
    shop: SendHttpRequest, credential: str, revocation: tuple[str, str, Any]
) -> None:
    session = (await shop("POST", "/v1/login", by="bob")).json()["session"]
    token = (await shop("PUT", "/v1/tokens/app", {}, by="bob")).json()["token"]
    by = {"password": "bob", "session": session, "token": token}[credential]
    download, upload = await sign(shop, by), await sign(shop, by, method="PUT")
    assert (await shop("GET", download)).status == 200
    assert (await shop(*revocation, by="ada")).status < 300
    # A 401 would make a browser prompt for a password. Other credentials do not rescue the URL.
    assert (await shop("GET", download, by="ada")).status == 403
    assert (await shop("PUT", upload, "red ink")).status == 403


async def test_a_new_user_of_the_same_name_does_not_revive_a_url(shop: SendHttpRequest) -> None:
    download = await sign(shop)
    await shop("DELETE", "/v1/users/bob", by="ada")
    await shop("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["write@shop"]}, by="ada")
    assert (await shop("GET", download)).status == 403


async def test_the_current_row_filter_of_the_signer_applies(shop: SendHttpRequest) -> None:
    download, upload = await sign(shop), await sign(shop, method="PUT")
    await shop("PATCH", "/v1/users/bob", grant_files("other"), by="ada")
    assert (await shop("GET", download)).status == 404
    assert (await shop("PUT", upload, "red ink")).status == 403
    await shop("PATCH", "/v1/users/bob", grant_files(NAME), by="ada")
    assert (await shop("GET", download)).json() == CONTENT


async def trust_provider(ask: SendHttpRequest, filename: object) -> Provider:
    """Add the issuer `web`, whose users have the role `member` with the rights of `grant_files`."""
    provider = Provider()
    await ask("PUT", "/v1/roles/member", {"grants": grant_files(filename)["grants"]}, by="ada")
    assert (await ask("PUT", "/v1/issuers/web", provider.fixed_settings("member"), by="ada")).status == 201
    return provider


@pytest.mark.parametrize("node_count", [4])
async def test_the_url_of_an_issuers_user_has_the_claims_and_the_expiry_of_its_token(shop: SendHttpRequest) -> None:
    provider = await trust_provider(shop, {"$in": "$user.claims.app.files"})
    claims = provider.claims("alice", app={"files": [NAME]}, unused="x" * 5000)
    alice, eve = provider.keys[0].sign(claims), provider.token("eve", app={"files": ["other"]})
    signed = (await shop("POST", SIGN, {"name": NAME, "expires_in": "7d"}, by=alice)).json()
    assert signed["expires_ms"] == (await shop("GET", "/v1/me", by=alice)).json()["expires_ms"]
    assert len(signed["path"]) < 400
    upload, hidden = await sign(shop, alice, method="PUT"), await sign(shop, eve)
    for node in ("n1", "n2", "n3", "n4"):
        assert (await shop("PUT", upload, node, on=node)).status == 200
        assert (await shop("GET", signed["path"], on=node)).json() == node
        assert (await shop("GET", hidden, on=node)).status == 404
    await shop("DELETE", "/v1/issuers/web", by="ada")
    assert (await shop("GET", signed["path"])).status == 403


async def test_url_outlasts_its_token_up_to_the_issuers_limit_until_a_ban(shop):
    provider = await trust_provider(shop, NAME)
    await shop("PUT", "/v1/issuers/web", provider.fixed_settings("member", signed_urls_for="1d"), by="ada")
    token = provider.token("alice")
    token_ms = (await shop("GET", "/v1/me", by=token)).json()["expires_ms"]
    signed = (await shop("POST", SIGN, {"name": NAME, "expires_in": "7d"}, by=token)).json()
    assert 20 <= (signed["expires_ms"] - token_ms) / 3_600_000 < 24
    assert (await shop("GET", signed["path"])).status == 200
    await shop("PUT", "/v1/issuers/web/bans/alice", by="ada")
    assert (await shop("GET", signed["path"])).status == 403


async def test_url_is_stable_and_cacheable_until_its_file_is_replaced(shop):
    # The middle one shares its period with one of the others.
    paths = [(await shop("POST", SIGN, {"names": ["missing", NAME]}, by="bob")).json()["paths"][1] for _ in range(3)]
    assert len(set(paths)) < 3
    assert (await shop("GET", paths[-1]))["Cache-Control"].startswith("private, max-age=")
    await shop("PUT", PATH, "red ink", by="bob")
    assert await sign(shop) not in paths
    response = await shop("GET", paths[-1])
    assert (response.json(), response["Cache-Control"]) == ("red ink", "no-cache")


@pytest.mark.parametrize("now_ms", [0, 1, 899_999, 123_456_789])
def test_expiry_is_rounded_up_but_not_beyond_the_limit(now_ms):
    assert 0 <= choose_expiry(now_ms, 9000, 900, 10**6) - now_ms - 9000 < 900
    assert 4500 < choose_expiry(now_ms, 9000, 900, 5000) - now_ms <= 5000


async def test_a_claim_that_a_url_has_dropped_grants_nothing_under_a_negation(shop: SendHttpRequest) -> None:
    provider = await trust_provider(shop, NAME)
    download = await sign(shop, provider.token("alice", banned=[NAME]))
    assert (await shop("GET", download)).status == 200
    narrower = {"grants": grant_files({"$nin": "$user.claims.banned"})["grants"]}
    await shop("PUT", "/v1/roles/member", narrower, by="ada")
    assert (await shop("GET", download)).status == 404


async def test_a_url_that_no_node_would_accept_is_not_signed(shop: SendHttpRequest) -> None:
    provider = await trust_provider(shop, "$user.claims.file")
    token = provider.token("alice", file="x" * 5000)
    assert (await shop("POST", SIGN, {"name": "å" * 500}, by=token)).status == 413


async def test_the_url_of_a_visitor_ends_with_its_grants(shop: SendHttpRequest) -> None:
    await shop("PUT", "/v1/issuers/anonymous", {"roles": ["read@shop"]}, by="ada")
    download = await sign(shop, "")
    assert (await shop("GET", download)).status == 200
    await shop("PUT", "/v1/issuers/anonymous", {"roles": ["read@bank"]}, by="ada")
    assert (await shop("GET", download)).status == 403


async def test_a_read_only_token_signs_no_upload(shop: SendHttpRequest) -> None:
    token = (await shop("PUT", "/v1/tokens/app", {"roles": ["read@shop"]}, by="bob")).json()["token"]
    assert (await shop("POST", SIGN, {"name": NAME, "method": "PUT"}, by=token)).status == 403


async def test_the_cluster_secret_signs_no_url(shop: SendHttpRequest, world: InProcessCluster) -> None:
    secret = world.database("n1").access.create_cluster_token(60_000)
    assert "cannot sign" in (await shop("POST", SIGN, {"name": NAME}, by=secret)).json()["detail"]


async def test_a_url_expires_at_its_time_or_with_its_credential(
    shop: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = (await shop("POST", "/v1/login", by="bob")).json()
    capped = await shop("POST", SIGN, {"name": NAME, "expires_in": "7d"}, by=session["session"])
    assert capped.json()["expires_ms"] == session["expires_ms"]
    signed = (await shop("POST", SIGN, {"name": NAME}, by="bob")).json()
    for early_ms, status in ((1, 200), (0, 403)):
        monkeypatch.setattr(world.database("n1"), "wall_ms", lambda ms=signed["expires_ms"] - early_ms: ms)
        assert (await shop("GET", signed["path"])).status == status


async def test_a_url_of_an_open_cluster_keeps_its_bounds_and_ends_with_the_first_user(ask: SendHttpRequest) -> None:
    await ask("PUT", "/v1/dbs/shop", {})
    upload = await sign(ask, "", method="PUT", bytes_max=5)
    assert [(await ask("PUT", upload, content)).status for content in ("ink", "inks")] == [201, 413]
    await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    assert (await ask("PUT", upload, "ink")).status == 403


@pytest.mark.parametrize("framing", ["length", "chunks", "gzip"])
async def test_an_upload_above_the_signed_size_stores_nothing(shop: SendHttpRequest, wire: Wire, framing: str) -> None:
    upload, body = await sign(shop, method="PUT", bytes_max=100), bytes(101)
    if framing == "chunks":
        head = f"PUT {upload} HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
        await wire.send(head + b"65\r\n" + body + b"\r\n0\r\n\r\n")
        response = await wire.read_response("PUT")
    elif framing == "gzip":
        response = await wire.call("PUT", upload, gzip.compress(body), Content_Encoding="gzip")
    else:
        response = await wire.call("PUT", upload, body)
    assert (response.status, response.json()["limit"]) == (413, 100)
    assert (await shop("GET", PATH, by="bob")).json() == CONTENT


async def test_an_upload_is_stored_with_the_signed_type(shop: SendHttpRequest, wire: Wire) -> None:
    upload = await sign(shop, method="PUT", content_type="image/png")
    for headers in ({}, {"Content_Type": "IMAGE/png; a=b, text/html"}):
        assert (await wire.call("PUT", upload, b"png", **headers)).json()["content_type"] == "image/png"
    assert (await wire.call("PUT", upload, b"<p>", Content_Type="text/html")).status == 415


async def test_an_upload_is_retried_safely_with_a_renewed_url(shop: SendHttpRequest) -> None:
    for expires_in in ("1m", "2m"):
        upload = await sign(shop, method="PUT", expires_in=expires_in)
        response = await shop("PUT", upload, "red ink", Idempotency_Key="once")
    assert response["Idempotency-Replayed"] == "true"


async def test_a_url_counts_toward_the_quota_of_its_signer(shop: SendHttpRequest) -> None:
    download = await sign(shop)
    await shop("PATCH", "/v1/users/bob", {"quota": {"requests_per_s": 1}}, by="ada")
    assert 429 in [(await shop("GET", download)).status for _ in range(10)]


async def test_errors_do_not_reveal_the_signer(shop: SendHttpRequest) -> None:
    download = await sign(shop)
    for change, status in (({"quota": {"requests_per_s": 1}}, 429), ({"roles": []}, 403)):
        await shop("PATCH", "/v1/users/bob", change, by="ada")
        responses = [await shop("GET", download) for _ in range(10)]
        assert status in [response.status for response in responses]
        assert not any(b"bob" in response.body for response in responses)


async def test_bad_terms_are_rejected_by_name(shop: SendHttpRequest) -> None:
    bad: list[dict[str, Any]] = [
        {"name": 1},
        {"name": "a/../b"},
        {"method": "DELETE"},
        {"expires_in": "8d"},
        {"expires_in": 60},
        {"bytes_max": 1},
        {"bytes_max": -1, "method": "PUT"},
        {"bytes_max": True, "method": "PUT"},
        {"content_type": "image/*", "method": "PUT"},
        {"content_type": "a/b\r\nX: y", "method": "PUT"},
        {"size": 1},
    ]
    for terms in bad:
        response = await shop("POST", SIGN, {"name": NAME, **terms}, by="bob")
        assert (response.status, next(iter(terms)) in response.json()["detail"]) == (400, True), response
    assert (await shop("POST", "/v1/dbs/none/signed-urls", {"name": NAME}, by="ada")).status == 404


async def test_a_signature_is_not_logged(
    shop: SendHttpRequest, world: InProcessCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    download, file = await sign(shop), tmp_path / "audit.jsonl"
    caplog.set_level(logging.DEBUG, "raftdoc")
    world.database("n1").diagnostics.slow.after_ns = 0
    settings = HttpSettings(audit_file=file, audit=frozenset({"read", "write"}))
    server = HttpServer(world.database("n1"), settings, Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    for method, target in (("GET", download), ("GET", download + "a"), ("DELETE", download)):
        await wire.call(method, target)
    await wire.close()
    await server.close(drain_s=1)
    audit, slow = file.read_text(encoding="utf-8"), (await shop("GET", "/v1/diagnostics/slow", by="ada")).body.decode()
    assert json.loads(audit.splitlines()[0]).items() >= {"user": "bob", "signed_url": True}.items()
    for output, marker in ((audit, "get_file"), (slow, "get_file"), (caplog.text, "delete_file")):
        assert marker in output
        assert download[-20:] not in output


@pytest.mark.usefixtures("shop")
async def test_the_python_client_returns_a_url_for_any_http_client(serve: Serve) -> None:
    node = f"http://127.0.0.1:{(await serve('n1')).port}"
    client = AsyncClient([node], ClientOptions(discover=False), user="bob", password=PASSWORD)
    async with client, aiohttp.ClientSession(raise_for_status=True) as stranger:
        database = client.database("shop")
        upload = await database.signed_url(NAME, method="PUT", expires_in="1m", bytes_max=3, content_type="a/b")
        await stranger.put(upload, data=b"ink", headers={"Content-Type": "a/b"})
        assert await (await stranger.get(await database.signed_url(NAME))).read() == b"ink"
