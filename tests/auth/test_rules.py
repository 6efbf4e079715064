"""Access rules by example: `when` and the narrow verbs. `test_rules_model` checks their combinations."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import parse_grants
from raftdoc.access.rights import Rights
from raftdoc.gateway.accounts.privileges import add_grants, grants_to_privileges, remove_grants
from tests.auth.conftest import PASSWORD, SendHttpRequest
from tests.auth.provider import Provider
from tests.database.world import InProcessCluster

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
EVE = PROVIDER.token("eve")


def grant(verbs: Any, collection: str = "orders", **more: Any) -> dict[str, Any]:
    return {"database": "shop", "collection": collection, "verbs": verbs, **more}


async def admit(ask: SendHttpRequest, *grants: Any) -> None:
    saved = await ask("PUT", "/v1/roles/member", {"grants": grants}, by="ada")
    assert saved.status < 300, saved.body
    assert (await ask("PUT", "/v1/issuers/web", PROVIDER.fixed_settings("member"), by="ada")).status < 300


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
        assert (await update(locked, id, {"$set": {"n": 1}}))[0] == matched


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


class TestBeforeTheUpgradeIsFinished:
    @pytest_asyncio.fixture
    async def world(self) -> AsyncIterator[InProcessCluster]:
        async with InProcessCluster(1, old=["n1"], old_level=5) as world:
            yield world

    async def test_new_syntax_is_rejected_and_a_forbidden_write_finds_nothing(self, locked: SendHttpRequest) -> None:
        for new in (STAFF, grant(["create"])):
            assert (await locked("PUT", "/v1/roles/a", {"grants": [new]}, by="ada")).code == "upgrade_unfinished"
        await admit(locked, grant({"read": {}, "write": {"filter": OWN}}))
        assert (await locked("DELETE", f"{ORDERS}/docs/1", by=EVE)).status == 404
        assert await update(locked, "1", {"$set": {"n": 1}}) == (200, "")
