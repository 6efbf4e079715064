"""Grants with a row filter: the user sees a collection as if it contained only the matching documents."""

from __future__ import annotations

import asyncio
import re
from base64 import urlsafe_b64decode
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import encode_basic_auth

from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.api.server import HttpServer
from raftdoc.database.outputs import replacing
from raftdoc.database.outputs.outputs import PipelineOutputWriter
from raftdoc.query.reads import by_index
from raftdoc.query.reads.prepared import READ_KINDS
from tests.api.wire import Wire, request_bytes

from .conftest import PASSWORD, SendHttpRequest

ORDERS = "/v1/dbs/shop/collections/orders"
DOCS = ORDERS + "/docs"
OWN = {"filter": {"customer": "$user.name"}}
DURATION = re.compile(rb'"time_ms":[\d.]+')


@pytest_asyncio.fixture
async def bobs(locked: SendHttpRequest) -> SendHttpRequest:
    """Create orders 1 to 4, and the user `bob`, who may read and write only his own orders, 1 and 3."""
    grants = [{"database": "shop", "collection": "orders", "verbs": {"read": OWN, "write": OWN}}]
    grants.append({"database": "shop", "collection": "notes", "verbs": ["read", "write"]})
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    for number, customer in enumerate(("bob", "eve", "bob", "eve"), 1):
        document = {"customer": customer, "qty": number, "tags": [customer]}
        assert (await locked("PUT", f"{DOCS}/{number}", document, by="ada")).status in (200, 201)
    assert (await locked("PUT", "/v1/dbs/shop/collections/notes/docs/1", {"order": "2"}, by="ada")).status == 201
    return locked


def document_ids(answer: Any) -> list[str]:
    return [document["_id"] for document in answer.json()["documents"]]


async def build_index(ask: SendHttpRequest, index: dict[str, Any]) -> Any:
    """Create an index on `orders`, wait for the build to finish, and return the index's description."""
    told = (await ask("POST", ORDERS + "/indexes", index, by="ada")).json()
    while told["state"] == "building":
        await asyncio.sleep(0.01)
        told = (await ask("GET", f"{ORDERS}/indexes/{index['name']}", by="ada")).json()
    return told


@pytest.mark.parametrize("user", ["ada", "bob", ""], ids=["all_rows", "row_filter", "anonymous"])
async def test_fast_path_for_common_headers_responds_like_the_general_path(bobs: SendHttpRequest, user: str) -> None:
    """An X-Request-Id changes no result, but sends a request down the general path."""
    ids = [f"{DOCS}/{id}" for id in ("1", "2", "9", "1?unknown=1")]
    requests: list[tuple[str, str, Any]] = [("GET", path, None) for path in (*ids, DOCS, "/v1/dbs", "/v1/me")]
    requests += [("PATCH", path, {"$max": {"qty": 0}}) for path in ids]
    requests += [("POST", ORDERS + "/query", {"filter": filter_}) for filter_ in ({}, {"qty": 2}, {"$unknown": 1})]
    for (method, path, body), accept in product(requests, ("*/*", "image/png")):
        fast = await bobs(method, path, body, by=user, Accept=accept)
        general = await bobs(method, path, body, by=user, Accept=accept, X_Request_Id=fast["X-Request-Id"])
        assert general.status == fast.status, (method, path)
        assert DURATION.sub(b"", general.body) == DURATION.sub(b"", fast.body), (method, path)
        assert [name for name, _ in general.headers] == [name for name, _ in fast.headers], (method, path)


def test_rights_distinguish_true_from_1_in_a_filter() -> None:
    one, true = [Rights("bob", [Grant("shop", "*", {Verb.READ: {"public": value}})]) for value in (1, True)]
    assert one.is_same_as(one)
    assert not one.is_same_as(true)


async def test_another_users_document_is_404(bobs: SendHttpRequest) -> None:
    statuses = [(await bobs("GET", f"{DOCS}/{number}", by="bob")).status for number in (1, 2, 3, 4, 5)]
    assert statuses == [200, 404, 200, 404, 404]


READS: dict[str, tuple[str, dict[str, Any], Any]] = {
    "find": ("query", {"filter": {"qty": {"$gt": 0}}}, ["1", "3"]),
    "count": ("count", {}, 2),
    "distinct": ("distinct", {"field": "customer"}, ["bob"]),
    "aggregate": ("aggregate", {"pipeline": [{"$group": {"_id": "$customer"}}]}, ["bob"]),
    "explain": ("explain", {"filter": {}}, 2),
    "get_many": ("get-many", {"ids": ["4", "3", "2", "1"]}, ["3", "1"]),
}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("kind", sorted(READ_KINDS))
async def test_no_read_returns_another_users_document(bobs: SendHttpRequest, kind: str) -> None:
    """Every new kind of read must be added to this test."""
    if kind == "violations":
        schema = {"properties": {"qty": {"type": "string"}}}
        settings = {"schema": schema, "on_violation": "warn"}
        assert (await bobs("PATCH", ORDERS, settings, by="ada")).status == 200
        broken = (await bobs("GET", ORDERS + "/violations", by="bob")).json()["violations"]
        assert [each["_id"] for each in broken] == ["1", "3"]
        return
    path, body, expected = READS[kind]
    answer = (await bobs("POST", f"{ORDERS}/{path}", body, by="bob")).json()
    found = answer.get("count", answer.get("values", answer.get("returned")))
    assert (found if found is not None else [each["_id"] for each in answer["documents"]]) == expected


async def test_an_indexed_count_excludes_hidden_documents(bobs: SendHttpRequest) -> None:
    assert (await bobs("POST", ORDERS + "/indexes", {"fields": {"qty": 1}}, by="ada")).status in (200, 201, 202)
    for filter_, count in (({"qty": {"$gte": 1}}, 2), ({"qty": 2}, 0), ({"qty": 3}, 1)):
        assert (await bobs("POST", ORDERS + "/count", {"filter": filter_}, by="bob")).json()["count"] == count


async def test_query_stats_do_not_leak_hidden_documents(bobs: SendHttpRequest) -> None:
    """An index scan reads all entries for a value, including those of documents that the user may not see."""
    assert (await build_index(bobs, {"name": "qty", "fields": {"qty": 1}}))["state"] == "ready"
    for kind in ("query", "count", "explain"):
        told = []
        for guess in (2, 5):
            asked = {"filter": {"qty": guess}, "hint": "qty"}
            answer = (await bobs("POST", f"{ORDERS}/{kind}", asked, by="bob")).json()
            assert answer["stats"].pop("time_ms") > 0
            told.append(answer)
        assert told[0] == told[1]
    refused = await bobs("POST", ORDERS + "/query", {"filter": {"qty": 2}, "max_docs_examined": 1}, by="bob")
    assert (refused.status, refused.code) == (403, "access_denied")


@pytest.mark.parametrize("is_by_index", [True, False])
async def test_a_join_returns_only_readable_documents(
    bobs: SendHttpRequest, monkeypatch: pytest.MonkeyPatch, *, is_by_index: bool
) -> None:
    monkeypatch.setattr(by_index.IndexedJoinFinder, "prefers_full_scan", not is_by_index)
    lookup = {"$lookup": {"from": "orders", "localField": "order", "foreignField": "_id", "as": "orders"}}
    union = {"$unionWith": {"coll": "orders", "pipeline": [{"$match": {"_id": "2"}}] if is_by_index else []}}
    search = {"from": "orders", "startWith": ["1", "2"], "connectFromField": "x", "connectToField": "_id", "as": "o"}
    pipelines: list[list[Any]] = [[lookup], [union, {"$match": {"customer": "eve"}}], [{"$graphLookup": search}]]
    answers = [
        (await bobs("POST", "/v1/dbs/shop/collections/notes/aggregate", {"pipeline": pipeline}, by="bob")).json()
        for pipeline in pipelines
    ]
    assert answers[0]["documents"][0]["orders"] == []
    assert answers[1]["documents"] == []
    assert [order["_id"] for order in answers[2]["documents"][0]["o"]] == ["1"]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", "/docs/2", {"customer": "bob"}, 403),
        ("PUT", "/docs/1", {"customer": "eve"}, 403),
        ("PUT", "/docs/1", {"customer": "bob", "qty": 9}, 200),
        ("PUT", "/docs/9", {"customer": "eve"}, 403),
        ("DELETE", "/docs/2", None, 404),
        ("POST", "/update", {"filter": {"_id": "2"}, "update": {"$set": {"qty": 0}}}, 200),
        ("POST", "/find-and-modify", {"filter": {"customer": "eve"}, "update": {"$set": {"qty": 0}}}, 200),
        ("POST", "/docs", {"_id": "9", "customer": "eve"}, 403),
    ],
)
async def test_a_write_must_match_the_row_filter_before_and_after_the_change(
    bobs: SendHttpRequest, method: str, path: str, body: dict[str, Any] | None, status: int
) -> None:
    before = {number: (await bobs("GET", f"{DOCS}/{number}", by="ada")).body for number in (2, 4)}
    answer = await bobs(method, ORDERS + path, body, by="bob")
    assert answer.status == status, answer.body
    assert {number: (await bobs("GET", f"{DOCS}/{number}", by="ada")).body for number in (2, 4)} == before
    assert (await bobs("GET", f"{DOCS}/9", by="ada")).status == 404


async def test_bulk_insert_rejects_forbidden_documents_with_the_reason(bobs: SendHttpRequest) -> None:
    lines = {"_id": "9", "customer": "eve"}
    answer = await bobs("POST", ORDERS + "/docs", lines, by="bob", Content_Type="application/x-ndjson")
    error = answer.json()["error"]
    assert (answer.status, error["code"], "index" in error) == (207, "access_denied", False)
    assert error["detail"].startswith("the user may not write this document")


async def test_grants_that_are_too_large_together_fail_both_reads_and_writes(locked: SendHttpRequest) -> None:
    """Each filter on its own is small enough to be granted."""
    roles = ["north", "south", "west"]
    for first, role in enumerate(roles):
        own = {"filter": {"qty": {"$in": list(range(first, first + 3000))}}}
        grants = [{"database": "shop", "verbs": {"read": own, "write": own}}]
        assert (await locked("PUT", f"/v1/roles/{role}", {"grants": grants}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": roles}, by="ada")).status == 201
    read = await locked("POST", ORDERS + "/query", {}, by="bob")
    written = await locked("PUT", f"{DOCS}/9", {"qty": 1}, by="bob")
    assert [(answer.status, answer.code) for answer in (read, written)] == [(400, "invalid_query")] * 2


@pytest.mark.parametrize(("count", "status"), [(1023, 201), (1024, 400)])
async def test_a_grant_has_the_same_tagged_value_limit_as_a_command(
    locked: SendHttpRequest, count: int, status: int
) -> None:
    listed = {"filter": {"a": {"$in": [{"$numberDecimal": str(number)} for number in range(count)]}}}
    grants = [{"database": "shop", "verbs": {"read": listed}}]
    assert (await locked("PUT", "/v1/roles/clerk", {"grants": grants}, by="ada")).status == status


async def test_a_multi_update_changes_only_the_users_own_documents(bobs: SendHttpRequest) -> None:
    update = {"filter": {}, "update": {"$set": {"seen": True}}, "multi": True}
    changed = (await bobs("POST", ORDERS + "/update", update, by="bob")).json()
    assert (changed["matched"], changed["modified"]) == (2, 2)
    given_away = {"filter": {}, "update": {"$set": {"customer": "eve"}}, "multi": True}
    refused = await bobs("POST", ORDERS + "/update", given_away, by="bob")
    assert (refused.status, refused.code) == (403, "access_denied")
    assert (await bobs("POST", ORDERS + "/count", {"filter": {"customer": "bob"}}, by="ada")).json()["count"] == 2


async def test_an_upsert_takes_a_field_from_the_grant_only_if_its_filter_lacks_it(bobs: SendHttpRequest) -> None:
    async def upsert(path: str, filter: dict[str, Any], **members: Any) -> int:
        body = {"filter": filter, "update": {"$set": {"seen": True, **members}}, "upsert": True}
        return (await bobs("POST", ORDERS + path, body, by="bob")).status

    assert await upsert("/update", {"qty": 5}, customer="bob") == 200
    assert await upsert("/update", {"_id": "6", "qty": 6, "customer": "bob"}) == 200
    assert await upsert("/find-and-modify", {"_id": "7"}, qty=7, customer="bob") == 200
    assert await upsert("/update", {"qty": 8}) == 200
    for filter in ({"qty": 9, "customer": "eve"}, {"_id": "2", "customer": "bob"}):
        assert await upsert("/update", filter) == 403
    assert await upsert("/update", {"$and": [{"qty": 9}, {"qty": 10}]}) == 400
    seen = (await bobs("POST", ORDERS + "/query", {"filter": {"seen": True}}, by="ada")).json()["documents"]
    assert sorted((each["qty"], each["customer"]) for each in seen) == [(qty, "bob") for qty in (5, 6, 7, 8)]


async def test_an_update_by_filter_does_not_leak_hidden_documents(bobs: SendHttpRequest) -> None:
    """A user who may write a document but not read it must address it by its id."""
    grants = [{"database": "shop", "collection": "orders", "verbs": {"read": OWN, "write": {}}}]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    seen = {"$set": {"seen": True}}
    guesses: tuple[dict[str, Any], ...] = ({"qty": 2}, {"_id": "2", "qty": 2}, {"_id": {"$gte": "4"}})
    for guess, is_many in ((guess, is_many) for guess in guesses for is_many in (False, True)):
        told = (
            await bobs("POST", ORDERS + "/update", {"filter": guess, "update": seen, "multi": is_many}, by="bob")
        ).json()
        assert told["matched"] == 0, (guess, is_many)
    assert (await bobs("POST", ORDERS + "/delete", {"filter": {"qty": 2}}, by="bob")).json()["deleted"] == 0
    assert (await bobs("POST", ORDERS + "/update", {"filter": {"_id": "2"}, "update": seen}, by="bob")).json()[
        "matched"
    ] == 1


SOME = {"filter": {"customer": "nobody"}}


@pytest.mark.parametrize(("read", "status"), [({}, 403), ({"read": SOME}, 404)])
async def test_write_conditions_do_not_leak_unreadable_documents(
    bobs: SendHttpRequest, read: dict[str, Any], status: int
) -> None:
    """The updates are no-ops, so a user could probe for values without changing any data."""
    verbs = {**read, "write": {}}
    grants = [{"database": "shop", "collection": "orders", "verbs": verbs}]
    grants.append({"database": "shop", "collection": "notes", "verbs": {"read": {}}})
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    nothing = {"$unset": {"nothing": ""}}
    told: dict[int, list[Any]] = {}
    for guess in (2, 5):
        line = {"_id": "2", "filter": {"qty": guess}, "update": nothing}
        write, test = {"collection": "orders", "update": line}, [{"op": "test", "path": "/qty", "value": guess}]
        gone = {"filter": {"_id": "2", "qty": guess}, "update": nothing}
        notes = "/v1/dbs/shop/collections/notes/query"
        answers = [
            await bobs("POST", ORDERS + "/bulk", {"update": line}, by="bob", Content_Type="application/x-ndjson"),
            await bobs("POST", "/v1/dbs/shop/batch", write, by="bob", Content_Type="application/x-ndjson"),
            await bobs("POST", "/v1/dbs/shop/txn", {"writes": [write]}, by="bob"),
            await bobs("POST", notes, {"filter": {}, "pending": [write]}, by="bob"),
            await bobs("PATCH", f"{DOCS}/2", test, by="bob", Content_Type="application/json-patch+json"),
            await bobs("POST", ORDERS + "/update", gone, by="bob"),
        ]
        told[guess] = [(answer.status, answer.json().get("status"), answer.json().get("matched")) for answer in answers]
    assert told[2] == told[5]
    assert [answer[0] for answer in told[2][2:5]] == [status] * 3
    without = {"_id": "2", "update": {"$set": {"seen": True}}}
    answer = await bobs("POST", ORDERS + "/bulk", {"update": without}, by="bob", Content_Type="application/x-ndjson")
    assert (answer.status, answer.json()["modified"]) == (200, True)


@pytest.mark.parametrize(("read", "status"), [({}, 403), ({"read": SOME}, 404)])
async def test_array_filters_do_not_leak_unreadable_documents(
    bobs: SendHttpRequest, read: dict[str, Any], status: int
) -> None:
    """Unguarded, a correct guess would fail (a string has no fields) and a wrong one would match nothing."""
    grants = [{"database": "shop", "collection": "orders", "verbs": {**read, "write": {}}}]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    told = {}
    for guess in ("eve", "ann"):
        change = {"update": {"$set": {"tags.$[tag].seen": True}}, "array_filters": [{"tag": guess}]}
        write = {"collection": "orders", "update": {"_id": "2", **change}}
        answers = [
            await bobs("POST", ORDERS + "/update", {"filter": {"_id": "2"}, **change}, by="bob"),
            await bobs("POST", "/v1/dbs/shop/batch", write, by="bob", Content_Type="application/x-ndjson"),
            await bobs("POST", "/v1/dbs/shop/txn", {"writes": [write]}, by="bob"),
        ]
        told[guess] = [(answer.status, answer.json().get("status"), answer.json().get("matched")) for answer in answers]
    assert told["eve"] == told["ann"]
    assert told["eve"][2][0] == status


async def test_a_transaction_cannot_check_or_write_another_users_document(bobs: SendHttpRequest) -> None:
    writes = [{"collection": "orders", "update": {"_id": "2", "update": {"$set": {"qty": 0}}}}]
    assert (await bobs("POST", "/v1/dbs/shop/txn", {"writes": writes}, by="bob")).status == 404
    writes = [{"collection": "orders", "insert": {"_id": "5", "customer": "bob"}}]
    check = {"collection": "orders", "id": "2", "filter": {"customer": "eve"}}
    refused = await bobs("POST", "/v1/dbs/shop/txn", {"checks": [check], "writes": writes}, by="bob")
    assert (refused.status, refused.code) == (409, "transaction_conflict")
    assert (await bobs("POST", "/v1/dbs/shop/txn", {"writes": writes}, by="bob")).status == 200


async def test_pending_writes_cannot_reveal_another_users_document(bobs: SendHttpRequest) -> None:
    stolen = [{"collection": "orders", "update": {"_id": "2", "update": {"$set": {"customer": "bob"}}}}]
    answer = await bobs("POST", ORDERS + "/query", {"filter": {}, "pending": stolen}, by="bob")
    assert answer.status == 404


async def test_a_feed_reports_only_the_users_own_documents(bobs: SendHttpRequest) -> None:
    answer = await bobs("GET", ORDERS + "/changes?snapshot=true", by="bob", Accept="application/json")
    told = [change.get("_id") for change in answer.json()["changes"] if change["op"] == "insert"]
    assert told == ["1", "3"]
    refused = await bobs("GET", "/v1/dbs/shop/changes", by="bob", Accept="application/json")
    assert refused.status == 403


async def test_a_snapshot_reports_only_deletions_of_the_users_own_documents(bobs: SendHttpRequest) -> None:
    await bobs("PUT", f"{DOCS}/5", {"customer": "bob"}, by="ada")
    answer = await bobs("GET", ORDERS + "/changes?snapshot=true", by="bob", Accept="application/json")
    token = answer.json()["changes"][0]["token"]
    for number in (2, 3):
        await bobs("PUT", f"{DOCS}/{number}", {"customer": "kim"}, by="ada")
    for number in (2, 3, 4, 5):
        await bobs("DELETE", f"{DOCS}/{number}", by="ada")
    answer = await bobs("GET", f"{ORDERS}/changes?since={token}", by="bob", Accept="application/json")
    told = [(change["op"], change.get("_id"), change.get("document")) for change in answer.json()["changes"]]
    assert told == [("leave", "3", None), ("delete", "5", None), ("ready", None, None)]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("before", [OWN, {}])
@pytest.mark.parametrize("after", [OWN, {}, {"filter": {"customer": "eve"}}])
async def test_a_feed_token_is_rejected_after_the_row_filter_changes(
    bobs: SendHttpRequest, before: Any, after: Any
) -> None:
    async def poll(by: str, since: str) -> Any:
        return await bobs("GET", f"{ORDERS}/changes?{since}", by=by, Accept="application/json")

    async def grant(**verbs: Any) -> None:
        grants = [{"database": "shop", "collection": "orders", "verbs": verbs}]
        assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200

    await grant(read=before)
    tokens = {by: (await poll(by, "snapshot=true")).json()["token"] for by in ("bob", "ada")}
    await bobs("PUT", f"{DOCS}/5", {"customer": "bob"}, by="ada")
    # Both readers get the same event, and the node caches its encoded line for the next reader.
    for by in ("ada", "bob"):
        tokens[by] = (await poll(by, f"since={tokens[by]}")).json()["changes"][0]["token"]
    await grant(read=after, write={})
    await bobs("PUT", f"{DOCS}/1", {"customer": "eve"}, by="ada")
    assert (await poll("bob", f"since={tokens['bob']}")).status == (200 if before == after else 403)


async def test_a_feed_token_survives_reordered_or_duplicated_row_filters(bobs: SendHttpRequest) -> None:
    async def poll(since: str, *values: int) -> Any:
        grants = [{"database": "shop", "verbs": {"read": {"filter": {"qty": value}}}} for value in values]
        assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
        return await bobs("GET", f"{ORDERS}/changes?{since}", by="bob", Accept="application/json")

    for before, after, status in (((1, 2), (2, 1), 200), ((1,), (1, 1), 200), ((1,), (1, True), 403)):
        token = (await poll("snapshot=true", *before)).json()["token"]
        await bobs("POST", DOCS, {"qty": 1}, by="ada")
        assert (await poll(f"since={token}", *after)).status == status


async def test_each_reader_can_resume_from_the_token_event_of_an_idle_feed(
    bobs: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The node caches the token line for the next reader. Keep it from expiring on a slow machine.
    monkeypatch.setattr("raftdoc.api.routes.feeds.IDLE_LINE_AGE_NS_MAX", 1 << 62)
    server, tokens = await serve("n1"), []
    for by in ("bob", "ada", "bob"):
        wire, login = await Wire.open(server.port), encode_basic_auth(by, PASSWORD)
        await wire.send(request_bytes("GET", f"{ORDERS}/changes", Accept="text/event-stream", Authorization=login))
        await wire.read_until(b"event: token\nid: ")
        tokens.append((by, (await wire.read_until(b"\n")).decode().strip()))
        await wire.close()
    await bobs("PUT", f"{DOCS}/5", {"customer": "bob"}, by="ada")
    for by, token in tokens:
        answer = await bobs("GET", f"{ORDERS}/changes?since={token}", by=by, Accept="application/json")
        assert answer.status == 200, answer.body
        assert [change["_id"] for change in answer.json()["changes"]] == ["5"]


async def test_only_deterministic_filters_can_be_granted(locked: SendHttpRequest) -> None:
    for filter_ in ({"a": {"$regex": "x"}}, {"$expr": {"$eq": [1, 1]}}, {"$nothing": 1}):
        grants = [{"database": "shop", "verbs": {"read": {"filter": filter_}}}]
        refused = await locked("PUT", "/v1/roles/clerk", {"grants": grants}, by="ada")
        assert refused.status == 400
        assert refused.json()["errors"][0]["pointer"].startswith("/grants/0/verbs/read/filter")


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("stage", "status"),
    [
        ({"$out": "elsewhere"}, 403),
        ({"$out": {"db": "bank", "coll": "notes"}}, 403),
        ({"$merge": {"into": "orders", "whenMatched": "replace"}}, 409),
        ({"$merge": {"into": "orders", "whenNotMatched": "discard"}}, 200),
        ({"$out": "orders"}, 403),
    ],
)
async def test_a_pipeline_writes_only_what_its_sender_may_write(
    bobs: SendHttpRequest, stage: dict[str, Any], status: int
) -> None:
    before = {number: (await bobs("GET", f"{DOCS}/{number}", by="ada")).body for number in (2, 4)}
    stolen = {"$replaceWith": {"_id": "$order", "customer": "bob"}}
    body = {"pipeline": [stolen, stage]}
    answer = await bobs("POST", "/v1/dbs/shop/collections/notes/aggregate", body, by="bob")
    assert answer.status == status, answer.body
    assert {number: (await bobs("GET", f"{DOCS}/{number}", by="ada")).body for number in (2, 4)} == before


async def test_a_merge_expression_does_not_leak_hidden_documents(bobs: SendHttpRequest) -> None:
    """An expression that fails only for certain values would reveal them."""
    grants = [
        {"database": "shop", "collection": "orders", "verbs": ["write"]},
        {"database": "shop", "collection": "notes", "verbs": ["read"]},
    ]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    change = [{"$set": {"n": {"$divide": [1, {"$subtract": ["$qty", 2]}]}}}]
    for matched, status in ((change, 403), ("merge", 200)):
        stages = [{"$project": {"_id": "$order"}}, {"$merge": {"into": "orders", "whenMatched": matched}}]
        answer = await bobs("POST", "/v1/dbs/shop/collections/notes/aggregate", {"pipeline": stages}, by="bob")
        assert answer.status == status, answer.body


async def test_out_replaces_writable_documents_and_keeps_read_only_ones(bobs: SendHttpRequest) -> None:
    grants = [
        {"database": "shop", "collection": "orders", "verbs": {"read": {}, "write": OWN}},
        {"database": "shop", "collection": "notes", "verbs": ["read"]},
    ]
    assert (await bobs("PUT", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    body = {"pipeline": [{"$project": {"_id": "new", "customer": {"$literal": "bob"}}}, {"$out": "orders"}]}
    answer = await bobs("POST", "/v1/dbs/shop/collections/notes/aggregate", body, by="bob")
    assert answer.status == 200, answer.body
    assert document_ids(await bobs("GET", DOCS, by="ada")) == ["2", "4", "new"]


@pytest.mark.parametrize(
    ("write", "status"),
    [({}, 403), ({"filter": {"qty": {"$lt": 4}}}, 403), ({"filter": {"tags": {"$all": ["bob"]}}}, 200)],
)
async def test_out_into_its_source_deletes_nothing_that_it_could_not_read(
    bobs: SendHttpRequest, write: Any, status: int
) -> None:
    grants = [{"database": "shop", "collection": "orders", "verbs": {"read": OWN, "write": write}}]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    body = {"pipeline": [{"$set": {"paid": True}}, {"$out": "orders"}]}
    answer = await bobs("POST", ORDERS + "/aggregate", body, by="bob")
    assert document_ids(await bobs("GET", DOCS, by="ada")) == ["1", "2", "3", "4"]
    assert answer.status == status, answer.body
    paid = await bobs("POST", ORDERS + "/query", {"filter": {"paid": True}}, by="ada")
    assert document_ids(paid) == (["1", "3"] if status == 200 else [])


@pytest.mark.extended
@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize(("before", "after"), [("eve", "bob"), ("bob", "eve")])
async def test_out_into_its_source_keeps_a_document_whose_owner_changes_concurrently(
    bobs: SendHttpRequest, monkeypatch: pytest.MonkeyPatch, before: str, after: str
) -> None:
    async def set_owner(customer: str) -> None:
        assert (await bobs("PUT", DOCS + "/2", {"customer": customer, "qty": 2}, by="ada", on="n2")).status == 200

    async def write(self: PipelineOutputWriter, request: Any, output: Any, pipeline: Any, **options: Any) -> Any:
        async def run_while_hidden(step: Any) -> Any:
            await set_owner("eve")
            documents = await pipeline(step)
            await set_owner(after)
            return documents

        return await original(self, request, output, run_while_hidden, **options)

    original = PipelineOutputWriter.write
    monkeypatch.setattr(PipelineOutputWriter, "write", write)
    # The later attempts hold back the writes of `set_owner`, which makes each of them slow.
    monkeypatch.setattr(replacing, "CONFLICTS_MAX", replacing.CONFLICTS_BEFORE_HOLD + 2)
    verbs = {"read": OWN, "write": {"filter": {"qty": {"$lt": 4}}}}
    grants = [{"database": "shop", "collection": "orders", "verbs": verbs}]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    await set_owner(before)
    answer = await bobs("POST", ORDERS + "/aggregate", {"pipeline": [{"$out": "orders"}]}, by="bob")
    assert document_ids(await bobs("GET", DOCS, by="ada")) == ["1", "2", "3", "4"]
    # If the document is visible again, each run of the pipeline has conflicted with the change of its owner.
    assert answer.status == (409 if after == "bob" else 403)


async def test_cursors_and_tokens_do_not_leak_ids_or_values(bobs: SendHttpRequest) -> None:
    """A listing, query or feed may stop at a document that its reader is not allowed to see."""
    settings = {"schema": {"properties": {"secret": {"type": "number"}}}, "on_violation": "warn"}
    assert (await bobs("PATCH", ORDERS, settings, by="ada")).status == 200
    for id in ("hidden-1", "hidden-2"):
        document = {"customer": "bob", "secret": "seventeen"}
        assert (await bobs("PUT", f"{DOCS}/{id}", document, by="ada")).status == 201
        assert (await bobs("PUT", f"/v1/dbs/shop/files/{id}", {}, by="ada")).status == 201
    pages = [
        await bobs("POST", ORDERS + "/query", {"sort": {"secret": -1}, "limit": 1}, by="bob"),
        await bobs("GET", f"{DOCS}?limit=5", by="ada"),
        await bobs("GET", ORDERS + "/violations?limit=1", by="bob"),
        await bobs("GET", "/v1/dbs/shop/files?limit=1", by="ada"),
    ]
    feed = await bobs("GET", ORDERS + "/changes?snapshot=true", by="bob", Accept="application/json")
    tokens = [page.json()["cursor"] for page in pages] + [change["token"] for change in feed.json()["changes"]]
    assert len(tokens) == 9
    told = [urlsafe_b64decode(token + "===") for token in tokens]
    assert [raw for raw in told if b"hidden" in raw or b"seventeen" in raw] == []


@pytest.mark.parametrize("write", [None, OWN])
async def test_a_rename_requires_write_access_to_the_target_collection(bobs: SendHttpRequest, write: Any) -> None:
    everything = {"read": {}, "write": {}, "schema": {}}
    orders = {"read": {}, "schema": {}} | ({} if write is None else {"write": write})
    grants = [
        {"database": "shop", "collection": name, "verbs": verbs}
        for name, verbs in (("orders", orders), ("notes", everything), ("old", everything))
    ]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    notes = "/v1/dbs/shop/collections/notes/rename"
    refused = await bobs("POST", notes, {"to": "orders", "drop_target": True}, by="bob")
    assert (refused.status, "write" in refused.json()["detail"]) == (403, True)
    assert (await bobs("POST", notes, {"to": "old"}, by="bob")).status == 200


async def test_a_rename_distinguishes_true_from_1_in_row_filters(bobs: SendHttpRequest) -> None:
    grants = [
        {
            "database": "shop",
            "collection": name,
            "verbs": {"read": {}, "schema": {}, "write": {"filter": {"open": value}}},
        }
        for name, value in (("orders", True), ("notes", 1), ("old", True))
    ]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    assert (await bobs("POST", ORDERS + "/rename", {"to": "notes", "drop_target": True}, by="bob")).status == 403
    assert (await bobs("POST", ORDERS + "/rename", {"to": "old"}, by="bob")).status == 200


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("verbs", "status"),
    [
        ({"shop": ["schema"], "bank": ["read", "write", "schema"]}, 403),
        ({"shop": {"read": OWN, "write": {}, "schema": {}}, "bank": ["read", "write", "schema"]}, 403),
        ({"shop": ["read", "write", "schema"], "bank": ["read", "schema"]}, 403),
        ({"shop": ["read", "write", "schema"], "bank": ["read", "write"]}, 403),
        ({"shop": ["read", "schema"], "bank": ["write", "schema"]}, 200),
    ],
)
async def test_renaming_a_database_cannot_escalate_privileges(bobs: SendHttpRequest, verbs: Any, status: int) -> None:
    grants = [{"database": database, "verbs": each} for database, each in verbs.items()]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    assert (await bobs("POST", "/v1/dbs/shop/rename", {"to": "bank"}, by="bob")).status == status


async def test_an_index_build_error_is_shown_only_to_users_with_full_read_access(bobs: SendHttpRequest) -> None:
    """The failure message contains a document's id and values."""
    grants = {"noter": ("shop", "notes", ["read"]), "stranger": ("bank", "*", ["read"])}
    for name, (database, collection, verbs) in grants.items():
        grant = {"database": database, "collection": collection, "verbs": verbs}
        user = {"password": PASSWORD, "grants": [grant]}
        assert (await bobs("PUT", f"/v1/users/{name}", user, by="ada")).status == 201
    for number in (5, 6):
        assert (await bobs("PUT", f"{DOCS}/{number}", {"card": "4711"}, by="ada")).status == 201
    index = {"name": "cards", "fields": {"card": 1}, "unique": True, "partial": {"card": {"$exists": True}}}
    told = await build_index(bobs, index)
    operation = f"/v1/operations/{told['operation']}"
    assert "4711" in told["failure"]
    assert "4711" in (await bobs("GET", operation, by="ada")).json()["detail"]
    for path in (ORDERS + "/indexes/cards", ORDERS + "/indexes", operation):
        answer = await bobs("GET", path, by="bob")
        assert (answer.status, b"failed" in answer.body, b"4711" in answer.body) == (200, True, False)
    assert [(await bobs("GET", operation, by=name)).status for name in ("noter", "stranger")] == [404, 404]


async def test_a_duplicate_key_error_does_not_leak_a_hidden_documents_id(bobs: SendHttpRequest) -> None:
    index = {"name": "cards", "fields": {"card": 1}, "unique": True, "sparse": True}
    assert (await build_index(bobs, index))["state"] == "ready"
    for id, customer, is_told in (("of-eve", "eve", False), ("of-bob", "bob", True)):
        assert (await bobs("PUT", f"{DOCS}/{id}", {"customer": customer, "card": id[3:]}, by="ada")).status == 201
        new = {"_id": "new", "customer": "bob", "card": id[3:]}
        for path, body in (("/docs", new), ("/update", {"filter": {"_id": "1"}, "update": {"$set": {"card": id[3:]}}})):
            refused = await bobs("POST", ORDERS + path, body, by="bob")
            assert (refused.status, refused.code, id.encode() in refused.body) == (409, "duplicate_key", is_told)


async def test_an_index_entry_count_is_hidden_without_read_access(bobs: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "orders", "verbs": ["schema"]}, {"verbs": ["monitor"]}]
    assert (await bobs("PATCH", "/v1/users/bob", {"grants": grants}, by="ada")).status == 200
    assert (await build_index(bobs, {"name": "two", "fields": {"x": 1}, "partial": {"qty": 2}}))["entry_count"] == 1
    assert (await bobs("GET", ORDERS + "/indexes/two", by="bob")).json()["entry_count"] is None
    (index,) = (await bobs("GET", "/v1/diagnostics/indexes", by="bob")).json()["indexes"]
    assert (index["name"], index["entry_count"], index["bytes"]) == ("two", None, None)


async def test_a_collection_digest_requires_full_read_access(bobs: SendHttpRequest) -> None:
    """A user who knows all but one value of a document could guess values until the digest matches."""
    told = {by: (await bobs("GET", "/v1/dbs/shop/collections", by=by)).json()["collections"] for by in ("ada", "bob")}
    assert {each["name"]: each["digest"] is None for each in told["ada"]} == {"notes": False, "orders": False}
    assert {each["name"]: each["digest"] is None for each in told["bob"]} == {"notes": False, "orders": True}
    assert (await bobs("GET", ORDERS, by="bob")).json()["digest"] is None


async def test_a_feed_does_not_name_collections_hidden_from_its_reader(bobs: SendHttpRequest) -> None:
    notes = "/v1/dbs/shop/collections/notes"
    for name, path in (("of-orders", ORDERS), ("of-notes", notes)):
        grant = {"database": "shop", "collection": path.rpartition("/")[2], "verbs": ["read"]}
        assert (
            await bobs("PUT", f"/v1/users/{name}", {"password": PASSWORD, "grants": [grant]}, by="ada")
        ).status == 201
    tokens = {}
    for name, path in (("of-orders", ORDERS), ("of-notes", notes), ("ada", ORDERS)):
        feed = await bobs("GET", f"{path}/changes?snapshot=true", by=name, Accept="application/json")
        tokens[name] = path, feed.json()["token"]
    assert (await bobs("POST", ORDERS + "/rename", {"to": "notes", "drop_target": True}, by="ada")).status == 200
    told = {}
    for name, (path, token) in tokens.items():
        feed = await bobs("GET", f"{path}/changes?since={token}", by=name, Accept="application/json")
        told[name] = [
            (change.get("collection"), change.get("to"))
            for change in feed.json()["changes"]
            if change["op"] == "rename"
        ]
    assert told == {"of-orders": [("orders", None)], "of-notes": [(None, "notes")], "ada": [("orders", "notes")]}


async def test_errors_do_not_quote_documents_to_a_write_only_user(locked: SendHttpRequest) -> None:
    """The error hides the id of the document that holds a unique value, and the result of the update."""
    grants = [{"database": "shop", "collection": "orders", "verbs": ["write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    for id, qty in (("secret", 41), ("other", 42)):
        assert (await locked("PUT", f"{DOCS}/{id}", {"mail": id, "qty": qty}, by="ada")).status in (200, 201)
    assert (await build_index(locked, {"name": "mail", "fields": {"mail": 1}, "unique": True}))["state"] == "ready"
    schema = {"properties": {"qty": {"maximum": 50}}}
    assert (await locked("PATCH", ORDERS, {"schema": schema}, by="ada")).status == 200
    more, taken = {"$inc": {"qty": 900}}, {"$set": {"mail": "secret"}}
    for change, code, quoted in ((more, "schema_violation", b"942"), (taken, "duplicate_key", b'\\"secret\\"')):
        line = {"update": {"_id": "other", "update": change}}
        requests: list[tuple[str, str, Any, str]] = [
            ("PATCH", f"{DOCS}/other", change, "application/vnd.raftdoc.update+json"),
            ("POST", f"{ORDERS}/update", {"filter": {"_id": "other"}, "update": change}, "application/json"),
            ("POST", f"{ORDERS}/bulk", line, "application/x-ndjson"),
            ("POST", "/v1/dbs/shop/txn", {"writes": [{"collection": "orders", **line}]}, "application/json"),
        ]
        for method, path, body, media in requests:
            for user in ("ada", "bob"):
                answer = await locked(method, path, body, by=user, Content_Type=media)
                assert code.encode() in answer.body, (path, answer.body)
                assert (quoted in answer.body) == (user == "ada"), (path, user, answer.body)


async def test_a_write_only_user_gets_schema_errors_for_the_document_it_sends(locked: SendHttpRequest) -> None:
    grants = [{"database": "shop", "collection": "orders", "verbs": ["write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    assert (await locked("PUT", f"{DOCS}/1", {"qty": 1}, by="ada")).status in (200, 201)
    schema = {"properties": {"qty": {"maximum": 50}}}
    assert (await locked("PATCH", ORDERS, {"schema": schema}, by="ada")).status == 200
    for method, path, body in (("PUT", f"{DOCS}/2", {"qty": 942}), ("POST", DOCS, {"_id": "2", "qty": 942})):
        for user in ("ada", "bob"):
            refusal = (await locked(method, path, body, by=user)).json()
            assert refusal["code"] == "schema_violation", (method, user, refusal)
            assert [error["pointer"] for error in refusal["errors"]] == ["/qty"], (method, user, refusal)


TEAM = [{"user": "bob"}, {"user": "eve"}]
EVE = {"closed": None, "team.user": "eve"}


@pytest_asyncio.fixture
async def shared(locked: SendHttpRequest) -> SendHttpRequest:
    """Create order 1, which `bob` may read and write because he is in its `team` array."""
    member = {"filter": {"team": {"$elemMatch": {"user": "$user.name"}}}}
    grants = [{"database": "shop", "verbs": {"read": member, "write": member}}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    assert (await locked("PUT", f"{DOCS}/1", {"team": TEAM}, by="ada")).status in (200, 201)
    return locked


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("way", ["update", "many", "find-and-modify", "txn"])
@pytest.mark.parametrize(
    ("filter_", "team"),
    [(EVE, [TEAM[0], {"user": "eve", "paid": True}]), ({"closed": None}, TEAM)],
    ids=["element", "no element"],
)
async def test_a_row_filter_does_not_affect_a_positional_update(
    shared: SendHttpRequest, way: str, filter_: dict[str, Any], team: list[Any]
) -> None:
    asked = {"filter": filter_, "update": {"$set": {"team.$.paid": True}}}
    requests: dict[str, tuple[str, Any]] = {
        "update": (f"{ORDERS}/update", asked),
        "many": (f"{ORDERS}/update", {**asked, "multi": True}),
        "find-and-modify": (f"{ORDERS}/find-and-modify", asked),
        "txn": ("/v1/dbs/shop/txn", {"writes": [{"collection": "orders", "update": {"_id": "1", **asked}}]}),
    }
    answer = await shared("POST", *requests[way], by="bob")
    assert (await shared("GET", f"{DOCS}/1", by="ada")).json()["team"] == team, answer.body
    assert (answer.status == 200) == (team != TEAM)


async def test_a_row_filter_does_not_affect_a_positional_projection(shared: SendHttpRequest) -> None:
    asked, shown = {"filter": EVE, "projection": {"team.$": 1}}, {"_id": "1", "team": [{"user": "eve"}]}
    assert (await shared("POST", f"{ORDERS}/query", asked, by="bob")).json()["documents"] == [shown]
    changed = await shared("POST", f"{ORDERS}/find-and-modify", {**asked, "update": {"$inc": {"qty": 1}}}, by="bob")
    assert changed.json()["document"] == shown
    assert (await shared("POST", f"{ORDERS}/query", {**asked, "filter": {}}, by="bob")).code == "invalid_query"


async def test_user_name_is_the_only_variable_allowed_in_a_grant(locked: SendHttpRequest) -> None:
    """Any other variable would be compared as a plain string, so `$ne` would match every document."""
    for filter, place in (
        ({"customer": "$user.id"}, "/customer"),
        ({"$or": [{"barred": {"$ne": "$username"}}]}, "/$or/0/barred/$ne"),
        ({"home": "homes/$user.name"}, "/home"),
        ({"members.of-$user.name": True}, "/members.of-$user.name"),
    ):
        grants = [{"database": "shop", "verbs": {"read": {"filter": filter}}}]
        answer = await locked("PUT", "/v1/roles/own", {"grants": grants}, by="ada")
        assert answer.status == 400
        assert answer.json()["errors"][0]["pointer"] == f"/grants/0/verbs/read/filter{place}"
    grants = [{"database": "shop", "verbs": {"read": {"filter": {"tag": {"$in": ["$user.name", "$5"]}}}}}]
    assert (await locked("PUT", "/v1/roles/own", {"grants": grants}, by="ada")).status == 201


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_transaction_does_not_overwrite_a_hidden_document_it_sees_as_missing(
    locked: SendHttpRequest, options: Any
) -> None:
    orders = "/v1/dbs/mall/collections/orders"
    grants = [{"database": "mall", "verbs": {"read": OWN, "write": {}}}]
    await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")
    await locked("PUT", "/v1/dbs/mall", options, by="ada")
    for name in ("bob", "eve"):
        await locked("PUT", f"{orders}/docs/{name}", {"customer": name, "n": 1}, by="ada")

    def put(id: str, **document: Any) -> dict[str, Any]:
        return {"collection": "orders", "replace": {"_id": id, "document": document, "upsert": True}}

    async def commit(check: dict[str, Any], *writes: Any, **headers: str) -> Any:
        body = {"checks": [{"collection": "orders", **check}], "writes": writes}
        return await locked("POST", "/v1/dbs/mall/txn", body, by="bob", **headers)

    async def read_stored(id: str) -> Any:
        return (await locked("GET", f"{orders}/docs/{id}", by="ada")).json()

    async def build_query_check() -> dict[str, Any]:
        return {"filter": {}, "since": (await locked("POST", f"{orders}/query", {}, by="bob"))["Raftdoc-Index"]}

    # A database rejects its first query check, and starts to record its changes at that point.
    await commit(await build_query_check())
    query = await build_query_check()
    update = {"collection": "orders", "update": {"_id": "eve", "update": {"$set": {"n": 2}}, "upsert": True}}
    for check in ({"id": "eve", "absent": True}, query):
        for kind, write in (("replace", put("eve", customer="bob")), ("update", update)):
            told = (await commit(check, write)).json()
            assert told.get("code") == "duplicate_key"
            assert told["errors"][0]["pointer"] == f"/writes/0/{kind}"
    assert await read_stored("eve") == {"_id": "eve", "customer": "eve", "n": 1}

    assert (await commit(query, put("bob", customer="bob", n=1.0), put("empty"))).status == 200
    assert type((await read_stored("bob"))["n"]) is float
    assert await read_stored("empty") == {"_id": "empty"}
    # A document that the transaction's own write has hidden blocks neither its next write nor its retry.
    for _ in range(2):
        done = await commit({"id": "new", "absent": True}, put("new", n=1), put("new", n=2), Idempotency_Key="once")
        assert done.status == 200
    assert (await commit({"id": "other", "absent": True}, put("eve"))).status == 200


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("wide", [{}, {"filter": {"team": {"$in": ["a", "b"]}}}])
async def test_a_transaction_conflicts_with_a_change_that_was_hidden_after_its_read(
    locked: SendHttpRequest, wide: Any, has_snapshot: bool, options: Any
) -> None:
    ward, own, on_call = "/v1/dbs/ward", {"filter": {"team": "b"}}, {"on": True}
    await locked("PUT", ward, options, by="ada")

    async def set_rights(read: Any) -> None:
        grants = [{"database": "ward", "verbs": {"read": read, "write": own}}]
        assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status < 300

    async def put(team: str, *, is_on: bool) -> None:
        await locked("PUT", f"{ward}/collections/doctors/docs/{team}", {"team": team, "on": is_on}, by="ada")

    async def read() -> str:
        at = {"at": (await locked("POST", f"{ward}/snapshots", by="bob")).json()["at"]} if has_snapshot else {}
        found = await locked("POST", f"{ward}/collections/doctors/query", {"filter": on_call, **at}, by="bob")
        assert found.status == 200, found.body
        return at.get("at") or found["Raftdoc-Index"]

    async def commit(since: str) -> int:
        checks = [{"collection": "doctors", "filter": on_call, "since": since}]
        writes = [{"collection": "doctors", "insert": {"team": "b"}}]
        return (await locked("POST", f"{ward}/txn", {"checks": checks, "writes": writes}, by="bob")).status

    await locked("PATCH", ward, {"changes": {"old": True}}, by="ada")
    await put("a", is_on=True)
    await set_rights(wide)
    since = await read()
    await set_rights(own)
    await put("a", is_on=False)
    assert await commit(since) == 409
    # The next run has never seen the document.
    since = await read()
    await put("a", is_on=True)
    assert await commit(since) == 200
