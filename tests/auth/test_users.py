"""Users, roles and tokens: what they authorize, and what changing them revokes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from aiohttp import encode_basic_auth

from raftdoc.access.caller import Caller
from raftdoc.access.passwords import PasswordKeys
from raftdoc.api.server import HttpServer
from raftdoc.auth.authenticator import Credential
from raftdoc.database.files.layout import CHUNK_BYTES
from raftdoc.errors import LoginRequired
from raftdoc.ids import ClusterId, Index, Term
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine import commands
from raftdoc.tools.recovery.stopped_node import describe_entry
from tests.api.wire import Wire
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest


async def add_user(ask: SendHttpRequest, name: str, *roles: str) -> None:
    assert (await ask("PUT", f"/v1/users/{name}", {"password": PASSWORD, "roles": roles}, by="ada")).status == 201


async def test_a_cluster_without_users_is_open(ask: SendHttpRequest) -> None:
    assert (await ask("PUT", "/v1/dbs/shop", {})).status == 201
    assert (await ask("GET", "/v1/me")).json() == {
        "locked": False,
        "user": None,
        "credential": None,
        "expires_ms": None,
        "grants": None,
    }


async def test_an_open_cluster_ignores_credentials(ask: SendHttpRequest) -> None:
    assert (await ask("GET", "/v1/dbs", by="whoever")).status == 200


async def test_creating_a_token_on_an_open_cluster_asks_for_a_user_first(ask: SendHttpRequest) -> None:
    refused = await ask("PUT", "/v1/tokens/ci", {})
    assert refused.status == 400
    assert refused.json()["detail"].endswith("create a user first")


async def test_the_first_user_locks_the_cluster(locked: SendHttpRequest) -> None:
    refused = await locked("GET", "/v1/dbs/shop/collections/orders/docs/1")
    assert refused.status == 401
    assert refused["WWW-Authenticate"].startswith("Basic")
    assert (await locked("GET", "/v1/dbs/shop/collections/orders/docs/1", by="ada")).status == 200
    assert (await locked("GET", "/livez")).status == 200
    assert (await locked("GET", "/readyz")).status == 200


async def test_the_first_user_must_be_an_administrator(ask: SendHttpRequest) -> None:
    for settings in ({"password": PASSWORD, "roles": ["read"]}, {"roles": ["root"]}):
        refused = await ask("PUT", "/v1/users/ada", settings)
        assert (refused.status, refused.code) == (409, "last_administrator")
    assert (await ask("GET", "/v1/me")).json()["locked"] is False


async def test_exceeding_the_token_limit_reports_limit_reached(
    locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.catalog.access_handlers.TOKENS_MAX", 0)
    refused = await locked("PUT", "/v1/tokens/ci", {}, by="ada")
    assert (refused.status, refused.code) == (409, "limit_reached")
    assert refused.json()["detail"] == "a cluster can have at most 10000 tokens"


async def test_at_the_token_limit_a_new_token_evicts_the_earliest_expired_one(
    world: InProcessCluster, locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.catalog.access_handlers.TOKENS_MAX", 3)
    database = world.database("n1")
    for name, expires_ms in (("a", 2), ("b", 1), ("c", None)):
        request = database.build_internal_request(world.request())
        await database.accounts.add_token(request, name, "ada", roles=None, expires_ms=expires_ms)
    for name, status, left in (("d", 201, "acd"), ("e", 201, "cde"), ("f", 409, "cde")):
        assert (await locked("PUT", f"/v1/tokens/{name}", {}, by="ada")).status == status
        tokens = (await locked("GET", "/v1/tokens", by="ada")).json()["tokens"]
        assert [token["name"] for token in tokens] == list(left)


async def test_users_who_take_all_the_tokens_they_can_leave_some_for_the_next_user(
    locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.catalog.access_handlers.TOKENS_MAX", 16)
    for user, count in (("bob", 16), ("eve", 2), ("joe", 1)):
        await add_user(locked, user, "read@shop")
        statuses = [(await locked("PUT", f"/v1/tokens/{user}{n}", {}, by=user)).status for n in range(count + 1)]
        assert statuses == [201] * count + [409]


async def test_a_user_above_its_share_replaces_only_its_own_expired_token(
    world: InProcessCluster, locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.catalog.access_handlers.TOKENS_MAX", 8)
    await add_user(locked, "bob", "read@shop")
    database = world.database("n1")
    for name, user, expires_ms in (*[(f"b{n}", "bob", None) for n in range(8)], ("a", "ada", 2)):
        request = database.build_internal_request(world.request())
        await database.accounts.add_token(request, name, user, roles=None, expires_ms=expires_ms)
    assert (await locked("PUT", "/v1/tokens/more", {}, by="bob")).status == 409
    assert (await locked("PUT", "/v1/tokens/more", {}, by="ada")).status == 201


@pytest.mark.parametrize(("kind", "name"), [("user", "bob"), ("role", "clerk")])
async def test_a_create_only_put_does_not_overwrite_an_existing_user_or_role(
    locked: SendHttpRequest, kind: str, name: str
) -> None:
    path = f"/v1/{kind}s/{name}"
    reads, writes = ({"grants": [{"database": "shop", "verbs": [verb]}]} for verb in ("read", "write"))
    assert (await locked("PUT", path, reads, by="ada", If_None_Match="*")).status == 201
    before = (await locked("GET", path, by="ada")).json()
    refused = await locked("PUT", path, writes, by="ada", If_None_Match="*")
    assert (refused.status, refused.code) == (412, "precondition_failed")
    assert refused.json()["detail"] == f"there is a {kind} {name} already"
    assert (await locked("PUT", path, writes, by="ada", If_None_Match='"1"')).status == 400
    assert (await locked("GET", path, by="ada")).json() == before
    assert (await locked("PUT", path, writes, by="ada")).status == 200


async def test_the_last_administrator_cannot_be_deleted_or_demoted(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read"]}, by="ada")).status == 201
    for method, body in (("DELETE", None), ("PATCH", {"roles": ["read"]})):
        refused = await locked(method, "/v1/users/ada", body, by="ada")
        assert (refused.status, refused.code) == (409, "last_administrator")
    assert (await locked("PATCH", "/v1/users/bob", {"roles": ["root"]}, by="ada")).status == 200
    assert (await locked("DELETE", "/v1/users/ada", by="bob")).status == 200
    assert (await locked("GET", "/v1/users", by="ada")).status == 401


async def test_a_database_role_applies_only_to_its_database(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/dbs/bank", {}, by="ada")).status == 201
    assert (
        await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read@shop"]}, by="ada")
    ).status == 201
    docs = "/v1/dbs/shop/collections/orders/docs"
    assert (await locked("GET", f"{docs}/1", by="bob")).status == 200
    refused = await locked("PUT", f"{docs}/1", {}, by="bob")
    assert (refused.status, refused.code) == (403, "access_denied")
    assert refused.json()["detail"] == "bob needs the right write in shop.orders for this"
    unknown = [await locked("GET", f"/v1/dbs/{name}", by="bob") for name in ("bank", "nothing")]
    assert [answer.status for answer in unknown] == [403, 403]
    assert [database["name"] for database in (await locked("GET", "/v1/dbs", by="bob")).json()["databases"]] == ["shop"]


async def test_a_wrong_user_and_a_wrong_password_look_alike(locked: SendHttpRequest) -> None:
    answers = [
        await locked("GET", "/v1/dbs", by="nobody"),
        await locked("GET", "/v1/dbs", Authorization="Basic YWRhOng="),
    ]
    assert {answer.status for answer in answers} == {401}
    assert len({answer.json()["detail"] for answer in answers}) == 1


async def test_a_token_is_shown_once_and_is_invalid_after_deletion(locked: SendHttpRequest) -> None:
    made = await locked("PUT", "/v1/tokens/ci", {}, by="ada")
    assert made.status == 201
    token = made.json()["token"]
    assert (await locked("GET", "/v1/me", by=token)).json()["user"] == "ada"
    assert token not in str((await locked("GET", "/v1/tokens", by="ada")).json())
    assert (await locked("DELETE", "/v1/tokens/ci", by="ada")).status == 200
    assert (await locked("GET", "/v1/me", by=token)).status == 401


async def test_a_token_may_do_less_than_its_user_but_never_more(locked: SendHttpRequest) -> None:
    assert (
        await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read@shop"]}, by="ada")
    ).status == 201
    narrow = (await locked("PUT", "/v1/tokens/narrow", {"roles": ["read@shop"]}, by="ada")).json()["token"]
    wide = (await locked("PUT", "/v1/tokens/wide", {"roles": ["root"]}, by="bob")).json()["token"]
    doc = "/v1/dbs/shop/collections/orders/docs/1"
    assert (await locked("GET", doc, by=narrow)).status == 200
    assert (await locked("PUT", doc, {}, by=narrow)).status == 403
    assert (await locked("GET", doc, by=wide)).status == 200
    assert (await locked("PUT", doc, {}, by=wide)).status == 403
    assert (await locked("GET", "/v1/users", by=wide)).status == 403
    assert (await locked("PUT", "/v1/tokens/more", {}, by=narrow)).status == 403


async def test_a_restricted_token_cannot_delete_other_tokens(locked: SendHttpRequest) -> None:
    assert (
        await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["write@shop"]}, by="ada")
    ).status == 201
    whole = (await locked("PUT", "/v1/tokens/whole", {}, by="bob")).json()["token"]
    narrow = (await locked("PUT", "/v1/tokens/narrow", {"roles": ["read@shop"]}, by="bob")).json()["token"]
    assert (await locked("DELETE", "/v1/tokens/whole", by=narrow)).status == 403
    assert (await locked("GET", "/v1/me", by=whole)).status == 200
    assert (await locked("DELETE", "/v1/tokens/narrow", by=narrow)).status == 200
    assert (await locked("DELETE", "/v1/tokens/whole", by="bob")).status == 200


async def test_a_new_password_invalidates_the_old_one_and_its_sessions(locked: SendHttpRequest) -> None:
    session = (await locked("POST", "/v1/login", by="ada")).json()["session"]
    assert (await locked("GET", "/v1/me", by=session)).json()["credential"] == "session"
    assert (await locked("PATCH", "/v1/users/ada", {"password": "another one"}, by="ada")).status == 200
    assert (await locked("GET", "/v1/me", by="ada")).status == 401
    assert (await locked("GET", "/v1/me", by=session)).status == 401


async def test_a_regular_user_can_change_only_their_own_password(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD}, by="ada")).status == 201
    assert (await locked("PATCH", "/v1/users/bob", {"roles": ["root"]}, by="bob")).status == 403
    assert (await locked("PATCH", "/v1/users/ada", {"password": "taken over"}, by="bob")).status == 403
    token = (await locked("PUT", "/v1/tokens/mine", {}, by="bob")).json()["token"]
    assert (await locked("PATCH", "/v1/users/bob", {"password": "by a thief"}, by=token)).status == 403
    assert (await locked("PATCH", "/v1/users/bob", {"password": "my own new"}, by="bob")).status == 200


async def test_a_change_to_a_custom_role_applies_to_its_users(locked: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "ord*", "verbs": ["read"]}]
    assert (await locked("PUT", "/v1/roles/clerk", {"grants": grants}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["clerk"]}, by="ada")).status == 201
    doc = "/v1/dbs/shop/collections/orders/docs/1"
    assert (await locked("PUT", doc, {}, by="bob")).status == 403
    grants[0]["verbs"] = ["read", "write"]
    assert (await locked("PUT", "/v1/roles/clerk", {"grants": grants}, by="ada")).status == 200
    assert (await locked("PUT", doc, {}, by="bob")).status == 200
    assert (await locked("PUT", "/v1/dbs/shop/collections/stock/docs/1", {}, by="bob")).status == 403
    refused = await locked("DELETE", "/v1/roles/clerk", by="ada")
    assert (refused.status, refused.code) == (409, "role_in_use")


async def test_failed_logins_are_throttled_without_affecting_other_users(locked: SendHttpRequest) -> None:
    statuses = [(await locked("GET", "/v1/me", by="bob")).status for _ in range(8)]
    assert statuses[0] == 401
    assert statuses[-1] == 429
    assert (await locked("GET", "/v1/me", by="ada")).status == 200


async def test_the_error_for_a_malformed_credential_does_not_echo_it(locked: SendHttpRequest) -> None:
    for value in ("Basic secret", "Digest secret", "Bearer secret", "secret"):
        refused = await locked("GET", "/v1/me", Authorization=value)
        assert refused.status == 401
        assert "secret" not in refused.json()["detail"]


async def test_a_pipeline_joins_only_what_its_caller_may_read(locked: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "orders", "verbs": ["read", "write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/dbs/shop/collections/secrets/docs/1", {}, by="ada")).status == 201
    aggregate = "/v1/dbs/shop/collections/orders/aggregate"
    for name in ("secrets", "nothing"):
        lookup = {"$lookup": {"from": name, "localField": "_id", "foreignField": "_id", "as": "found"}}
        search = {"from": name, "startWith": "1", "connectFromField": "x", "connectToField": "_id", "as": "found"}
        for stages in ([lookup], [{"$facet": {"a": [lookup]}}], [{"$unionWith": name}], [{"$graphLookup": search}]):
            refused = await locked("POST", aggregate, {"pipeline": stages}, by="bob")
            assert (refused.status, refused.code) == (403, "access_denied"), stages


async def test_a_transaction_needs_rights_on_every_collection_it_writes(locked: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "orders", "verbs": ["read", "write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    own = {"collection": "orders", "insert": {"_id": "2"}}
    other = {"collection": "stock", "insert": {"_id": "2"}}
    assert (await locked("POST", "/v1/dbs/shop/txn", {"writes": [own, other]}, by="bob")).status == 403
    assert (await locked("POST", "/v1/dbs/shop/txn", {"writes": [own]}, by="bob")).status == 200


def test_inspect_shows_no_secrets_from_log_entries() -> None:
    keys = PasswordKeys(b"salt" * 4, 15_000, b"stored key", b"server key")
    batch = [
        commands.set_user("ada", keys=keys, roles=["root"], grants=None, must_exist=False),
        commands.add_token("ci", "ada", b"its hash", roles=None, expires_ms=None),
        commands.initialise(ClusterId("shop"), b"cursor" * 5 + b"xx"),
    ]
    shown = describe_entry(Entry(Index(1), Term(1), EntryKind.COMMANDS, 0, commands.encode_batch(batch)))
    assert "ada" in shown
    assert not [secret for secret in ("stored", "server", "hash", "cursor") if secret in shown]


async def test_a_batch_needs_rights_for_each_of_its_lines(locked: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "notes", "verbs": ["read", "write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    lines = ({"collection": "orders", "get": "1"}, {"collection": "orders", "insert": {"_id": "2"}})
    for line in lines:
        answer = await locked("POST", "/v1/dbs/shop/batch", line, by="bob", Content_Type="application/x-ndjson")
        assert (answer.status, answer.json()["status"], b"customer" in answer.body) == (200, 403, False)


async def test_a_write_outcome_is_visible_only_to_its_sender_and_full_readers(locked: SendHttpRequest) -> None:
    orders = "/v1/dbs/shop/collections/orders"
    writes = {"database": "shop", "collection": "orders", "verbs": ["read", "write"]}
    for name in ("bob", "eve"):
        user = {"password": PASSWORD, "grants": [writes]}
        assert (await locked("PUT", f"/v1/users/{name}", user, by="ada")).status == 201
    update = {"filter": {}, "update": {"$set": {"seen": True}}, "multi": True}
    changed = (await locked("POST", f"{orders}/update", update, by="bob", Idempotency_Key="k")).json()
    assert (await locked("PUT", "/v1/dbs/bank", {}, by="ada", Idempotency_Key="k")).status == 201
    for path, statuses in (
        ("/v1/dbs/shop/requests/k", {"bob": 200, "eve": 404, "ada": 200}),
        (f"/v1/operations/{changed['operation']}", {"bob": 200, "eve": 404, "ada": 200}),
        ("/v1/requests/k", {"bob": 404, "eve": 404, "ada": 200}),
    ):
        assert {name: (await locked("GET", path, by=name)).status for name in statuses} == statuses


async def test_another_users_idempotency_key_is_rejected_before_any_write(locked: SendHttpRequest) -> None:
    """This also holds for writes that start by looking up the progress recorded under their key."""
    await add_user(locked, "bob", "write@shop")
    await add_user(locked, "eve", "write@shop")
    assert (await locked("PUT", "/v1/dbs/shop/files/a", {}, by="bob", Idempotency_Key="k")).status == 201
    stages = {"pipeline": [{"$merge": "copy"}]}
    for method, path, body in (
        ("PUT", "/v1/dbs/shop/files/b", {}),
        ("POST", "/v1/dbs/shop/collections/orders/aggregate", stages),
    ):
        refused = await locked(method, path, body, by="eve", Idempotency_Key="k")
        assert (refused.status, refused.code, refused.json()["outcome"]) == (422, "key_reused", "not_applied")
    collections = (await locked("GET", "/v1/dbs/shop/collections", by="eve")).json()["collections"]
    assert "copy" not in [info["name"] for info in collections]
    assert (await locked("GET", "/v1/dbs/shop/files/b", by="eve")).status == 404


async def test_me_shows_the_grants_of_both_a_token_and_its_user(locked: SendHttpRequest) -> None:
    await add_user(locked, "bob", "read@shop")
    token = (await locked("PUT", "/v1/tokens/more", {"roles": ["write@shop"]}, by="bob")).json()["token"]
    told = (await locked("GET", "/v1/me", by=token)).json()
    verbs = {name: [grant["verbs"] for grant in told[name]] for name in ("grants", "within")}
    assert verbs == {"grants": [["read", "write"]], "within": [["read"]]}


@pytest.mark.parametrize("role", ["write@shop", "root"])
async def test_a_token_cannot_create_a_token_that_outlives_it(locked: SendHttpRequest, role: str) -> None:
    await add_user(locked, "bob", role)
    made = (await locked("PUT", "/v1/tokens/short", {"ttl_ms": 60_000}, by="bob")).json()
    for ttl_ms in (None, 120_000):
        refused = await locked("PUT", "/v1/tokens/long", {"ttl_ms": ttl_ms}, by=made["token"])
        assert (refused.status, refused.code) == (403, "access_denied")
    for name, body in (("other", {}), ("usual", {"ttl_ms": 90 * 24 * 3600 * 1000})):
        other = (await locked("PUT", f"/v1/tokens/{name}", body, by=made["token"])).json()
        assert other["expires_ms"] == made["expires_ms"]
    endless = (await locked("PUT", "/v1/tokens/endless", {"ttl_ms": None}, by="bob")).json()
    assert (await locked("PUT", "/v1/tokens/more", {"ttl_ms": None}, by=endless["token"])).status == 201


async def test_the_monitor_role_does_not_see_database_names(locked: SendHttpRequest) -> None:
    await add_user(locked, "bob", "monitor")
    for path in ("/v1/cluster", "/v1/cluster/groups"):
        for name, database in (("bob", None), ("ada", "shop")):
            groups = (await locked("GET", path, by=name)).json()["groups"]
            assert [group["database"] for group in groups] == [None, database]


async def test_a_streaming_read_stops_when_its_caller_is_revoked(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    """A file or a long listing can take hours to send."""
    await add_user(locked, "bob", "read@shop")
    content = {"n": "x" * 3 * CHUNK_BYTES}
    assert (await locked("PUT", "/v1/dbs/shop/files/a", content, by="ada")).status == 201
    database, request = world.database("n1"), world.request()
    admitted = database.access.authenticate(Credential("bob", PASSWORD), "", request.deadline_ns)
    request = request._replace(caller=admitted if isinstance(admitted, Caller) else await admitted)
    pieces = database.files.read(request, "shop", await database.files.get(request, "shop", "a"))
    assert len(await anext(pieces)) == CHUNK_BYTES
    # The next chunk may already have been prefetched.
    assert (await locked("DELETE", "/v1/users/bob", by="ada")).status == 200
    with pytest.raises(LoginRequired):
        assert [len(piece) async for piece in pieces] == [CHUNK_BYTES]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("body", [None, b"", b"\n"])
async def test_a_put_without_a_body_does_not_remove_a_users_rights(
    locked: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]], body: bytes | None
) -> None:
    await locked("PUT", "/v1/users/bob", {"roles": ["read"]}, by="ada")
    wire = await Wire.open((await serve("n1")).port)
    ada = encode_basic_auth("ada", PASSWORD)
    refused = await wire.call("PUT", "/v1/users/bob", body, Authorization=ada, Content_Type="application/json")
    await wire.close()
    assert (refused.status, (await locked("GET", "/v1/users/bob", by="ada")).json()["roles"]) == (400, ["read"])
    await locked("PUT", "/v1/users/bob", {}, by="ada")
    assert (await locked("GET", "/v1/users/bob", by="ada")).json()["roles"] == []


async def test_the_error_for_an_invalid_token_ttl_states_both_bounds(locked: SendHttpRequest) -> None:
    refused = await locked("PUT", "/v1/tokens/long", {"ttl_ms": 10**13}, by="ada")
    assert "from 1000 to 3153600000000 (100 years)" in refused.json()["detail"]
