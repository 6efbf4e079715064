"""Access rules by example: `when`, the narrow verbs and lookups. `test_rules_model` checks their combinations."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient
from pymongo.errors import OperationFailure

from raftdoc.access.grants import parse_grants
from raftdoc.access.lookups import Lookup
from raftdoc.access.rights import Rights
from raftdoc.database.lookups import read_lookup_result
from raftdoc.gateway.accounts.privileges import add_grants, grants_to_privileges, remove_grants
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import NodeId
from raftdoc.limits import LOOKUP_MATCHES_MAX
from raftdoc.routing.requests import Request
from raftdoc.telemetry.metrics import Registry
from tests.auth.conftest import PASSWORD, SendHttpRequest
from tests.auth.provider import Provider
from tests.database.resharding.shop import ShopFixture
from tests.database.world import InProcessCluster
from tests.gateway.users import admin_request

SHOP = "/v1/dbs/shop"
ORDERS = f"{SHOP}/collections/orders"
OWN = {"customer": "$user.name"}
PLACED = OWN | {"status": "placed"}
CUSTOMER = {
    "read": {"filter": OWN},
    "create": {"filter": PLACED, "fields": ["customer", "status", "items"], "now": ["at"]},
    "update": {"filter": PLACED, "after": {"status": "cancelled"}, "fields": ["status"]},
}
STAFF = {"database": "shop", "when": {"$user.claims.roles": "staff"}, "verbs": ["read", "write"]}
PROVIDER = Provider()
MEMBERS = f"{SHOP}/collections/members"
LOOKUP = {"from": "members", "field": "team", "filter": {"user": "$user.name"}}
OF_TEAM = {"team": {"$inLookup": LOOKUP}}
EVE = PROVIDER.token("eve")


def grant(verbs: Any, collection: str = "orders", **more: Any) -> dict[str, Any]:
    return {"database": "shop", "collection": collection, "verbs": verbs, **more}


async def admit(ask: SendHttpRequest, *grants: Any) -> None:
    saved = await ask("PUT", "/v1/roles/member", {"grants": grants}, by="ada")
    assert saved.status < 300, saved.body
    assert (await ask("PUT", "/v1/issuers/web", PROVIDER.fixed_settings("member"), by="ada")).status < 300


async def index_users(ask: SendHttpRequest, collection_path: str) -> None:
    index = await ask("POST", f"{collection_path}/indexes", {"name": "user", "fields": {"user": 1}}, by="ada")
    while index.json()["state"] == "building":
        await asyncio.sleep(0)
        index = await ask("GET", f"{collection_path}/indexes/user", by="ada")


async def update(ask: SendHttpRequest, id: str, change: Any, by: str = EVE, **options: Any) -> tuple[int, str]:
    response = await ask("POST", f"{ORDERS}/update", {"filter": {"_id": id}, "update": change, **options}, by=by)
    return response.status, response.json().get("detail", "")


async def test_a_customer_places_and_cancels_an_order_and_only_staff_sets_its_total(locked: SendHttpRequest) -> None:
    await admit(locked, grant(CUSTOMER), STAFF)
    order, stamp = {"customer": "web:eve", "status": "placed", "items": [1]}, {"$currentDate": {"at": True}}
    for change, reason in (
        (
            {"$set": order | {"total": 0}, **stamp},
            "may not create this document: the grant does not cover the field 'total'",
        ),
        ({"$set": order | {"at": {"$date": "2001-01-01T00:00:00Z"}}}, "'at' must be the time of the write"),
        ({"$set": order | {"customer": ["web:eve", "web:bob"]}, **stamp}, "$all"),
        ({"$set": order | {"status": "paid"}, **stamp}, "does not match"),
    ):
        status, detail = await update(locked, "a", change, upsert=True)
        assert (status, reason in detail) == (403, True), detail
    assert await update(locked, "a", {"$set": order, **stamp}, upsert=True) == (200, "")
    assert await update(locked, "b", [{"$set": order | {"at": "$$NOW"}}], upsert=True) == (200, "")
    assert await update(locked, "a", {"$set": {"total": 1}}, PROVIDER.token("sam", roles=["staff"])) == (200, "")
    for change in ({"status": "paid"}, {"status": "cancelled", "total": True}):
        assert (await update(locked, "a", {"$set": change}))[0] == 403
    assert await update(locked, "a", {"$set": {"status": "cancelled"}}) == (200, "")
    assert "may not update" in (await update(locked, "a", {"$set": {"status": "placed"}}))[1]
    assert "may not delete" in (await locked("DELETE", f"{ORDERS}/docs/b", by=EVE)).json()["detail"]


@pytest.mark.extended
@pytest.mark.parametrize("node_count", [2])
async def test_the_time_of_a_write_passes_on_every_node_across_shards(locked: SendHttpRequest) -> None:
    await admit(locked, grant({"read": {}, "create": {"now": ["at"]}}, database="wide"))
    await locked("PUT", "/v1/dbs/wide", {"parts": 2}, by="ada")
    orders = "/v1/dbs/wide/collections/orders"
    await locked("POST", f"{orders}/indexes", {"name": "n", "fields": {"n": 1}, "unique": True}, by="ada")
    for n in range(0, 40, 10):
        changes = [{"$set": {"n": n + k}, "$currentDate": {"at": True}} for k in range(6)]
        steps = [{"_id": n + k, "update": changes[k], "upsert": True} for k in (3, 4, 5)]
        requests: list[tuple[str, Any]] = [
            (f"{orders}/update", {"filter": {"_id": n}, "update": changes[0], "upsert": True}),
            (f"{orders}/update", {"filter": {"n": n + 1}, "update": changes[1], "upsert": True}),
            (f"{orders}/update", {"filter": {}, "update": [{"$set": {"n": n + 2, "at": "$$NOW"}}], "upsert": True}),
            ("/v1/dbs/wide/txn", {"writes": [{"collection": "orders", "update": step} for step in steps]}),
        ]
        for path, body in requests:
            response = await locked("POST", path, body, on=f"n{1 + n // 20}", by=EVE)
            assert response.status == 200, (body, response.body)
    assert (await locked("POST", f"{orders}/count", {}, by=EVE)).json()["count"] == 24


@pytest.mark.parametrize("others", [{}, {"delete": {"filter": {"n": 1}}}])
async def test_an_update_by_filter_searches_the_shards_under_its_own_verb(locked: SendHttpRequest, others: Any) -> None:
    await admit(locked, grant({"read": {}, "update": {"filter": OWN}} | others, database="wide"))
    await locked("PUT", "/v1/dbs/wide", {"parts": 2}, by="ada")
    orders = "/v1/dbs/wide/collections/orders"
    for n, customer in enumerate(["web:eve", "web:bob"]):
        await locked("PUT", f"{orders}/docs/{n}", {"customer": customer, "n": n}, by="ada")
    response = await locked("POST", f"{orders}/update", {"filter": {}, "update": {"$inc": {"n": 5}}}, by=EVE)
    assert response.json().get("modified") == 1, response.body
    assert (await locked("GET", f"{orders}/docs/0", by=EVE)).json()["n"] == 5


@pytest.mark.parametrize(
    ("claim", "wanted", "applies"),
    [
        ("a", "a", True),
        (["b", "a"], "a", True),
        ("ab", "a", False),
        (None, False, False),
        (1, True, False),
        ([1.0], 1, True),
    ],
)
def test_when_needs_an_equal_claim_or_an_array_with_it(claim: Any, wanted: Any, applies: bool) -> None:
    grants = parse_grants([grant(["read"], when={"$user.claims.a": wanted})])
    assert Rights("web:eve", grants, claims={"$user.claims.a": claim}).can_see("shop") == applies
    assert not Rights("bob", grants).can_see("shop")


async def test_a_signed_url_keeps_the_claims_of_when(locked: SendHttpRequest) -> None:
    await admit(locked, STAFF)
    body = {"name": "a.txt", "method": "GET"}
    signed = await locked("POST", f"{SHOP}/signed-urls", body, by=PROVIDER.token("sam", roles=["staff"]))
    assert (await locked("GET", signed.json()["path"])).code == "file_not_found"


async def test_a_forbidden_write_is_denied_only_if_the_document_is_readable(locked: SendHttpRequest) -> None:
    await admit(locked, grant({"read": {"filter": {"customer": "bob"}}, "write": {"filter": OWN}}))
    await locked("PUT", f"{ORDERS}/docs/2", {"customer": "sam"}, by="ada")
    for id, missing, matched in (("1", 403, 403), ("2", 404, 200)):
        assert (await locked("DELETE", f"{ORDERS}/docs/{id}", by=EVE)).status == missing
        patch = await locked(
            "PATCH", f"{ORDERS}/docs/{id}", {"n": 1}, by=EVE, Content_Type="application/merge-patch+json"
        )
        assert patch.status == missing
        for change in ({"$set": {"n": 1}}, {"$unset": {"n": 1}}):
            assert (await update(locked, id, change))[0] == matched


async def test_narrow_verbs_do_not_allow_replacing_a_collection(locked: SendHttpRequest) -> None:
    await admit(
        locked, grant(["read", "create", "update", "delete", "schema"]), grant(["read", "write", "schema"], "own")
    )
    await locked("PUT", f"{SHOP}/collections/own/docs/1", {}, by=EVE)
    requests: list[tuple[str, Any]] = [
        ("own/aggregate", {"pipeline": [{"$out": "orders"}]}),
        ("own/rename", {"to": "orders"}),
        (f"orders.out-1-{'0' * 16}/docs", {}),
    ]
    for path, body in requests:
        assert (await locked("POST", f"{SHOP}/collections/{path}", body, by=EVE)).status == 403, path


async def test_a_token_with_roles_needs_a_rule_of_both_its_roles_and_its_user(locked: SendHttpRequest) -> None:
    await admit(locked, grant({"update": {"fields": ["a", "b"]}}))
    user = {"password": PASSWORD, "grants": [grant({"update": {"fields": ["b", "c"]}})]}
    await locked("PUT", "/v1/users/bob", user, by="ada")
    token = (await locked("PUT", "/v1/tokens/t", {"user": "bob", "roles": ["member"]}, by="ada")).json()["token"]
    assert [(await update(locked, "1", {"$set": {name: 1}}, token))[0] for name in "abc"] == [403, 200, 403]


async def admit_teams(ask: SendHttpRequest, *teams: Any) -> None:
    """Let `web:eve` and `bob` use the orders of their teams, and put both into these teams."""
    await admit(
        ask, grant({verb: {"filter": OF_TEAM} for verb in ("read", "create")}), grant(["read", "write"], "notes")
    )
    await ask("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["member"]}, by="ada")
    await ask("PUT", MEMBERS, {}, by="ada")
    await index_users(ask, MEMBERS)
    for number, team in enumerate(teams):
        await join(ask, number, team)


async def join(ask: SendHttpRequest, number: int, team: Any) -> None:
    for path, body in ((MEMBERS, {"user": ["web:eve", "bob"], "team": team}), (ORDERS, {"team": team})):
        assert (await ask("PUT", f"{path}/docs/t{number}", body, by="ada")).status < 300


async def put(world: InProcessCluster, collection: str, id: str, **fields: Any) -> None:
    """Write without HTTP, whose connection a waiting request may occupy."""
    await ShopFixture(world).put(id, collection, admin_request(world), **fields)


async def list_orders(ask: SendHttpRequest) -> Any:
    body = (await ask("POST", f"{ORDERS}/query", {}, by=EVE)).json()
    return body.get("detail") or [order["_id"] for order in body["documents"]]


async def test_only_keys_count_as_values_and_none_is_a_variable(locked: SendHttpRequest) -> None:
    keys = ["$user.name", 1.5, {"$oid": "0" * 24}, {"$numberLong": "7"}]
    others = [None, True, [None, ["a"]], {"a": 1}, {"$regularExpression": {"pattern": "", "options": ""}}]
    await admit_teams(locked, *keys, *others)
    assert await list_orders(locked) == ["t0", "t1", "t2", "t3"]


async def test_a_lookup_grants_the_elements_of_an_array(locked: SendHttpRequest) -> None:
    await admit_teams(locked, "red", "blue")
    await locked("DELETE", f"{MEMBERS}/docs/t1", by="ada")
    for teams, orders in ((["red", "blue"], ["t0", "t1"]), (["blue"], ["t1"]), ([], [])):
        await locked("PUT", f"{MEMBERS}/docs/t0", {"user": "web:eve", "team": teams}, by="ada")
        assert await list_orders(locked) == orders


@pytest.mark.parametrize("sends_rights", [False, True])
async def test_a_query_is_checked_for_the_documents_of_a_lost_membership(
    locked: SendHttpRequest, sends_rights: bool
) -> None:
    await admit_teams(locked, "red", "blue")

    async def commit_after(*changes: tuple[Any, ...]) -> int:
        read = await locked("POST", f"{ORDERS}/query", {}, by=EVE, Prefer="read-set")
        for change in changes:
            assert (await locked(*change, by="ada")).status < 300
        checks = [{"collection": "orders", "filter": {}, "since": read["Raftdoc-Index"]}]
        body = {"checks": checks, "writes": [{"collection": "notes", "insert": {}}]}
        headers = {"Prefer": f"rights={read['Raftdoc-Rights']}"} if sends_rights else {}
        return (await locked("POST", f"{SHOP}/txn", body, by=EVE, **headers)).status

    await locked("PUT", f"{SHOP}/collections/notes", {}, by="ada")
    assert await commit_after() == 200
    assert await commit_after(("PUT", f"{ORDERS}/docs/hidden", {"team": "green"})) == (200 if sends_rights else 409)
    assert await commit_after(("DELETE", f"{MEMBERS}/docs/t1"), ("DELETE", f"{ORDERS}/docs/t1")) == 409


@pytest.mark.parametrize("options", [{"multi": True}, {"sort": {"n": 1}}, {"collation": {"locale": "en"}}])
async def test_the_read_set_of_a_dry_run_hides_the_values_of_a_lookup(locked: SendHttpRequest, options: Any) -> None:
    await admit_teams(locked, "red", "secret")
    await admit(locked, grant({verb: {"filter": OF_TEAM} for verb in ("read", "write")}))
    read = await locked("POST", f"{ORDERS}/dry-run", {"filter": {}, "update": {"$inc": {"n": 1}}} | options, by=EVE)
    assert b"secret" not in read.body
    checks = [each | {"since": read["Raftdoc-Index"]} for each in read.json()["read_set"]]
    body, prefer = {"checks": checks, "writes": read.json()["writes"]}, f"rights={read['Raftdoc-Rights']}"
    assert [(await locked("POST", f"{SHOP}/txn", body, by=EVE, Prefer=prefer)).status for _ in range(2)] == [200, 409]


async def test_the_filter_of_a_dry_run_can_be_checked_although_a_write_filter_names_one_shard(
    locked: SendHttpRequest,
) -> None:
    """A client checks its own filter instead of the read set after an error, or if there are several pages."""
    await locked("PUT", "/v1/dbs/wide", {"parts": 4}, by="ada")
    await locked("PUT", orders := "/v1/dbs/wide/collections/orders", {"shard_key": "team"}, by="ada")
    await locked("PUT", f"{orders}/docs/a", {"team": "red"}, by="ada")
    await admit(locked, grant({"read": {}, "write": {"filter": {"team": "red"}}}, database="wide"))
    read = await locked("POST", f"{orders}/dry-run", {"filter": {}, "update": {"$inc": {"n": 1}}}, by=EVE)
    checks = [{"collection": "orders", "filter": {}, "since": read["Raftdoc-Index"]}]
    committed = await locked("POST", "/v1/dbs/wide/txn", {"checks": checks, "writes": read.json()["writes"]}, by=EVE)
    assert committed.status == 200


def test_the_path_of_a_lookup_crosses_arrays_and_its_values_are_limited() -> None:
    lookup = Lookup("shop", "profiles", "teams.id", b"")
    assert read_lookup_result(lookup, [b'{"teams":[{"id":"a"},{"id":["b","a"]},[{"id":"c"}],"d"]}']) == b'["a","b"]'
    crowded = b'{"teams":{"id":%a}}' % [*range(LOOKUP_MATCHES_MAX + 1)]
    assert "grants nothing: it finds over 500 values" in str(read_lookup_result(lookup, [crowded]))


async def test_a_lookup_that_fails_grants_nothing_and_the_errors_say_why(locked: SendHttpRequest) -> None:
    await admit(locked, grant({"read": {"filter": OF_TEAM}}))
    assert await list_orders(locked) == []
    await join(locked, 0, "a")
    assert "no index serves its filter" in await list_orders(locked)
    await admit_teams(locked, "a")
    crowd = [{"collection": "members", "insert": {"user": "web:eve"}}] * (LOOKUP_MATCHES_MAX - 1)
    assert (await locked("POST", f"{SHOP}/txn", {"writes": crowd}, by="ada")).status == 200
    assert await list_orders(locked) == ["t0"]
    await join(locked, 1, "b")
    live = await locked(
        "POST", f"{SHOP}/live", {"queries": {"q": {"collection": "orders"}}}, by=EVE, Accept="application/json"
    )
    created = await locked("POST", f"{ORDERS}/docs", {"team": "a"}, by=EVE)
    for detail in (await list_orders(locked), live.json()["errors"]["q"]["detail"], created.json()["detail"]):
        assert "the lookup of team in shop.members grants nothing: it matches over 500" in detail


async def test_a_cached_result_does_not_return_with_the_contents_of_its_source(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user joins between the reads of the source's last change and of its documents, and then leaves."""
    await admit_teams(locked)
    binder = world.database("n1").lookups
    run = binder._run

    async def join_and_run(request: Request, lookup: Lookup) -> Any:
        monkeypatch.undo()
        await put(world, "members", "t", user="web:eve", team=1)
        return await run(request, lookup)

    await locked("PUT", f"{ORDERS}/docs/t", {"team": 1}, by="ada")
    monkeypatch.setattr(binder, "_run", join_and_run)
    assert await list_orders(locked) == ["t"]
    await locked("DELETE", f"{MEMBERS}/docs/t", by="ada")
    assert await list_orders(locked) == []


async def test_a_feed_ends_before_it_shows_a_write_that_follows_a_removal(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await admit_teams(locked, "a")
    page = await locked("GET", f"{ORDERS}/changes?snapshot=true", by=EVE, Accept="application/json")
    database = world.database("n1")

    async def remove_and_follow(request: Request, *arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await put(world, "members", "t0")
        await put(world, "orders", "secret", team="a")
        return await database.follow_feed(request, *arguments, **options)

    for media in ("application/json", "application/x-ndjson"):
        await join(locked, 0, "a")
        monkeypatch.setattr(database, "follow_feed", remove_and_follow)
        ended = await locked("GET", f"{ORDERS}/changes?since={page.json()['token']}", by=EVE, Accept=media)
        assert ended.code == "access_denied"


class TestDrivers:
    @pytest_asyncio.fixture
    async def bob(self, world: InProcessCluster, locked: SendHttpRequest) -> AsyncIterator[Any]:
        await admit_teams(locked, "a")
        fail = world.members[NodeId("n1")].fatal.append
        gateway = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), fail)
        await gateway.start("127.0.0.1", 0)
        async with AsyncMongoClient[Any]("127.0.0.1", gateway.port, username="bob", password=PASSWORD) as client:
            yield client
        await gateway.close(drain_s=5)

    async def test_a_transaction_keeps_its_values_and_conflicts_if_it_loses_one(
        self, bob: Any, locked: SendHttpRequest
    ) -> None:
        async with bob.start_session() as session:
            await session.start_transaction()
            await bob.shop.notes.insert_one({}, session=session)
            await locked("PUT", f"{MEMBERS}/docs/new", {"user": "bob", "team": "b"}, by="ada")
            await bob.shop.orders.insert_one({"team": "a"}, session=session)
            await locked("DELETE", f"{MEMBERS}/docs/t0", by="ada")
            with pytest.raises(OperationFailure) as raised:
                await session.commit_transaction()
        assert raised.value.has_error_label("TransientTransactionError")

    @pytest.mark.parametrize("scope", ["collection", "cluster"])
    async def test_a_change_stream_ends_at_a_removal(self, bob: Any, locked: SendHttpRequest, scope: str) -> None:
        async with await (bob if scope == "cluster" else bob.shop.orders).watch() as stream:
            await locked("PUT", f"{ORDERS}/docs/open", {"team": "a"}, by="ada")
            assert (await anext(stream))["documentKey"] == {"_id": "open"}
            waiting = asyncio.ensure_future(anext(stream))
            await locked("DELETE", f"{MEMBERS}/docs/t0", by="ada")
            await locked("PUT", f"{ORDERS}/docs/secret", {"team": "a"}, by="ada")
            with pytest.raises(OperationFailure, match="has changed"):
                await waiting


def reading(filter: Any, **more: Any) -> dict[str, Any]:
    return grant({"read": {"filter": filter}}, **more)


def looking_up(**changes: Any) -> dict[str, Any]:
    return reading({"a": {"$inLookup": LOOKUP | changes}})


IN_FILTER = "/verbs/read/filter"
REJECTED: list[tuple[Any, str]] = [
    ({"verbs": ["monitor"], "when": {"$user.claims.a": 1}}, "/when"),
    (grant(["read"], when={}), "/when"),
    (grant(["read"], when={"roles": "a"}), "/when/roles"),
    (grant(["read"], when={"$user.claims.a": ["a"]}), "/when/$user.claims.a"),
    (grant(["read"], when={"$user.claims.a": "$user.name"}), "/when/$user.claims.a"),
    (grant(["create"], "orders*"), "/collection"),
    (grant(["delete"], "fs.files"), "/collection"),
    (grant({"write": {"fields": ["a"]}}), "/verbs/write/fields"),
    (grant({"create": {"after": {}}}), "/verbs/create/after"),
    (grant({"create": {"fields": "a"}}), "/verbs/create/fields"),
    (grant({"create": {"fields": ["a.b"]}}), "/verbs/create/fields/0"),
    (grant({"update": {"now": ["_id"]}}), "/verbs/update/now/0"),
    (grant({"update": {"after": {"a": {"$gt": "$$NOW"}}}}), "/verbs/update/after/a/$gt"),
    (grant({"update": {"after": {"a": {"$regex": "b"}}}}), "/verbs/update/after"),
    (reading(OF_TEAM, database="shop*"), "/database"),
    (reading({"$nor": [OF_TEAM]}), f"{IN_FILTER}/$nor/0/team/$inLookup"),
    (reading({"a": {"$not": OF_TEAM["team"]}}), f"{IN_FILTER}/a/$not/$inLookup"),
    (reading({"a": {"$elemMatch": OF_TEAM}}), f"{IN_FILTER}/a/$elemMatch/team/$inLookup"),
    (reading({"a": {"$inLookup": LOOKUP, "$in": []}}), f"{IN_FILTER}/a/$inLookup"),
    (reading({"a": {"$inLookup": "members"}}), f"{IN_FILTER}/a/$inLookup"),
    (looking_up(limit=1), f"{IN_FILTER}/a/$inLookup"),
    (looking_up(field="$user.name"), f"{IN_FILTER}/a/$inLookup/field"),
    (looking_up(**{"from": "$user.name"}), f"{IN_FILTER}/a/$inLookup/from"),
    (looking_up(filter=OF_TEAM), f"{IN_FILTER}/a/$inLookup/filter/team/$inLookup"),
    (looking_up(filter={"a": {"$regex": "b"}}), f"{IN_FILTER}/a/$inLookup/filter"),
    (looking_up(filter={"a": {"$ne": "$team"}}), f"{IN_FILTER}/a/$inLookup/filter/a/$ne"),
    (reading({name: {"$inLookup": LOOKUP | {"field": name}} for name in "abcdefghi"}), f"{IN_FILTER}/i/$inLookup"),
]


async def test_a_role_that_cannot_be_enforced_is_rejected_with_a_pointer(locked: SendHttpRequest) -> None:
    for rejected, pointer in REJECTED:
        response = await locked("PUT", "/v1/roles/member", {"grants": [rejected]}, by="ada")
        assert (response.status, response.json()["errors"][0]["pointer"]) == (400, f"/grants/0{pointer}")


def test_a_drivers_privileges_neither_drop_nor_extend_the_limits_of_a_grant() -> None:
    own = parse_grants([grant(["read"], when=STAFF["when"]), grant({"update": {"fields": []}})])
    assert [[*each][2:] for each in grants_to_privileges(own)] == [["when"], ["fields"]]
    first, second = add_grants(own, parse_grants([grant(["schema"])]))
    assert (first, second.to_json()["verbs"]) == (own[0], {"update": {"fields": []}, "schema": {}})
    assert remove_grants(own, parse_grants([grant(["write"])])) == own[:1]
