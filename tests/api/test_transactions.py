"""POST /v1/dbs/{db}/txn: the request body, the response, and errors with their JSON pointers."""

from __future__ import annotations

import asyncio
from itertools import count, product
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.transaction_snapshots import TransactionSnapshots
from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.routing.router import Router
from raftdoc.statemachine.commands import Op, op_of
from tests.database.world import InProcessCluster

from .conftest import SMALL, Api
from .observed import ObservedDatabase
from .wire import WireResponse

TXN = "/v1/dbs/shop/txn"
STOCK = "/v1/dbs/shop/collections/stock/docs"
TAKE = {"collection": "stock", "update": {"_id": "ink", "update": {"$inc": {"qty": -3}}}}
ORDER = {"collection": "orders", "insert": {"_id": "o1", "sku": "ink"}}


@pytest_asyncio.fixture
async def stock(shop: Api) -> Api:
    await shop("PUT", f"{STOCK}/ink", {"qty": 5})
    return shop


async def commit(api: Api, *checks: Any, writes: Any = (TAKE, ORDER), **headers: str) -> WireResponse:
    return await api("POST", TXN, {"checks": list(checks), "writes": list(writes)}, **headers)


async def quantity(api: Api) -> int:
    return int((await api("GET", f"{STOCK}/ink")).json()["qty"])


async def test_the_response_has_a_result_for_each_write(stock: Api) -> None:
    tag = (await stock("GET", f"{STOCK}/ink"))["ETag"]
    answer = await commit(
        stock,
        {"collection": "stock", "id": "ink", "etag": tag},
        {"collection": "orders", "id": "o1", "absent": True},
        {"collection": "stock", "id": "ink", "filter": {"qty": {"$gte": 3}}},
    )
    taken, ordered = answer.json()["results"]
    assert (answer.status, taken["status"], ordered["status"]) == (200, 200, 201)
    assert taken["etag"] == (await stock("GET", f"{STOCK}/ink"))["ETag"]
    assert await quantity(stock) == 2


async def test_a_conflict_lists_the_failed_checks_and_applies_nothing(stock: Api) -> None:
    answer = await commit(
        stock,
        {"collection": "stock", "id": "ink", "etag": '"1"'},
        {"collection": "stock", "id": "ink", "filter": {}},
        {"collection": "stock", "id": "ink", "absent": True},
    )
    problem = answer.json()
    assert (answer.status, problem["code"], problem["outcome"]) == (409, "transaction_conflict", "not_applied")
    assert [error["pointer"] for error in problem["errors"]] == ["/checks/0", "/checks/2"]
    assert await quantity(stock) == 5


async def test_a_retried_insert_without_an_id_gets_the_same_generated_id(stock: Api) -> None:
    new = {"collection": "orders", "insert": {"sku": "ink"}}
    first, again = [await commit(stock, writes=[TAKE, new], Idempotency_Key="k1") for _ in range(2)]
    assert first.json() == again.json()
    assert again["Idempotency-Replayed"] == "true"
    assert await quantity(stock) == 2


@pytest.mark.usual_cases(7)
@pytest.mark.parametrize(
    ("body", "code", "pointer"),
    [
        ({}, "invalid_request", None),
        ({"writes": []}, "invalid_request", None),
        ({"writes": {}}, "invalid_request", "/writes"),
        ({"writes": [TAKE], "check": []}, "unknown_option", "/check"),
        ({"writes": {"a": 1}}, "invalid_request", "/writes"),
        ({"writes": [TAKE, 1]}, "invalid_request", "/writes/1"),
        ({"writes": [{"insert": {}}]}, "invalid_request", "/writes/0/collection"),
        ({"writes": [{"collection": "a$b", "insert": {}}]}, "invalid_name", "/writes/0/collection"),
        ({"writes": [{"collection": "c"}]}, "invalid_request", "/writes/0"),
        ({"writes": [{"collection": "c", "insert": {}, "delete": {"_id": 1}}]}, "invalid_request", "/writes/0"),
        ({"writes": [{"collection": "c", "insert": 1}]}, "invalid_request", "/writes/0/insert"),
        ({"writes": [{"collection": "c", "delete": {}}]}, "invalid_request", "/writes/0/delete/_id"),
        (
            {"writes": [{"collection": "c", "update": {"_id": 1, "update": {"$nope": 1}}}]},
            "invalid_query",
            "/writes/0/update/update/$nope",
        ),
        ({"checks": [1]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "id": 1}]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "absent": True}]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "id": 1, "absent": True, "filter": {}}]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "id": 1, "absent": False}]}, "invalid_request", "/checks/0/absent"),
        ({"checks": [{"collection": "c", "id": 1, "etag": 5}]}, "invalid_request", "/checks/0/etag"),
        ({"checks": [{"collection": "c", "id": 1, "etag": "5"}]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "id": [], "absent": True}]}, "invalid_id", "/checks/0"),
        ({"checks": [{"collection": "c", "since": 5}]}, "invalid_request", "/checks/0/since"),
        ({"checks": [{"collection": "c", "since": "x"}]}, "invalid_request", "/checks/0"),
        ({"checks": [{"collection": "c", "since": "1:5", "id": 1}]}, "invalid_request", "/checks/0/id"),
        ({"checks": [{"collection": "c", "since": "1:5", "filter": 1}]}, "invalid_query", "/checks/0/filter"),
        ({"checks": [{"collection": "c", "id": 1, "where": {}}]}, "unknown_option", "/checks/0/where"),
        ({"checks": [{"collection": "c", "id": 1, "filter": {"a": {"$no": 1}}}]}, "invalid_query", "/checks/0/filter"),
        (
            {"checks": [{"collection": "c", "id": 1, "filter": {"a": {"$regex": "x"}}}]},
            "invalid_query",
            "/checks/0/filter",
        ),
        ({"checks": [{"collection": "c", "id": 1, "filter": {"$expr": True}}]}, "invalid_query", "/checks/0/filter"),
    ],
)
async def test_an_invalid_transaction_body_is_rejected_with_a_json_pointer(
    stock: Api, body: Any, code: str, pointer: Any
) -> None:
    answer = await stock("POST", TXN, body)
    problem = answer.json()
    assert (problem["code"], problem["outcome"]) == (code, "not_applied")
    assert problem["errors"][0]["pointer"].startswith(pointer) if pointer else "errors" not in problem


async def test_a_transaction_body_has_the_size_limit_of_an_atomic_bulk(stock: Api) -> None:
    text = "x" * (SMALL.document_bytes_max - 100)
    large = {"collection": "orders", "insert": {"text": text}}
    assert (await commit(stock, writes=[large])).status == 200
    answer = await commit(stock, writes=[large] * 3)
    assert (answer.status, answer.json()["limit"]) == (413, SMALL.transaction_bytes_max)


async def test_idempotency_key_lookup_returns_the_outcome_of_a_transaction(stock: Api) -> None:
    wrong = {"collection": "stock", "id": "ink", "etag": '"1"'}
    assert (await commit(stock, wrong, Idempotency_Key="k1")).status == 409
    assert (await commit(stock, wrong, Idempotency_Key="k1"))["Idempotency-Replayed"] == "true"
    told = (await stock("GET", "/v1/dbs/shop/requests/k1")).json()
    assert (told["outcome"], told["code"], told["status"]) == ("not_applied", "transaction_conflict", 409)


@pytest.mark.parametrize("command", ["query", "count", "distinct", "aggregate", "explain", "get-many"])
@pytest.mark.parametrize(
    ("pending", "pointer"),
    [
        ({}, "/pending"),
        ([TAKE, {"collection": "stock"}], "/pending/1"),
        ([{"collection": "stock", "insert": {"qty": 1}}], "/pending/0/insert/_id"),
    ],
)
async def test_pending_writes_of_a_read_are_validated(stock: Api, command: str, pending: Any, pointer: str) -> None:
    body = {"distinct": {"field": "a"}, "aggregate": {"pipeline": []}, "get-many": {"ids": []}}.get(command, {})
    answer = await stock("POST", f"/v1/dbs/shop/collections/stock/{command}", {**body, "pending": pending})
    assert (answer.status, answer.json()["errors"][0]["pointer"]) == (400, pointer)


async def test_a_cursor_continues_only_with_the_same_pending_writes(stock: Api) -> None:
    for number in range(3):
        await stock("PUT", f"{STOCK}/{number}", {})
    query = "/v1/dbs/shop/collections/stock/query"
    cursor = (await stock("POST", query, {"limit": 1, "pending": [TAKE]})).json()["cursor"]
    assert (await stock("POST", query, {"limit": 1, "pending": [TAKE], "cursor": cursor})).status == 200
    assert (await stock("POST", query, {"limit": 1, "cursor": cursor})).json()["code"] == "invalid_cursor"


async def test_pending_inserts_keep_their_position_when_another_client_inserts(shop: Api) -> None:
    jobs = "/v1/dbs/shop/collections/jobs"
    await shop("PUT", jobs, {"insertion_order": True})
    body = {"limit": 1, "pending": [{"collection": "jobs", "insert": {"_id": id}} for id in "ba"]}
    first = (await shop("POST", f"{jobs}/query", body)).json()
    await shop("PUT", f"{jobs}/docs/other", {})
    second = (await shop("POST", f"{jobs}/query", body | {"cursor": first["cursor"]})).json()
    assert first["documents"] + second["documents"] == [{"_id": "b"}, {"_id": "a"}]


async def test_a_read_check_keeps_the_part_of_its_filter_that_apply_can_evaluate(
    stock: Api, database: ObservedDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That part may limit the check to the shards that the read used. The token has no index for other shards."""
    asked: list[Any] = []
    do = database.commit_transaction

    def record_checks(request: Any, database: str, checks: Any, writes: Any, **others: Any) -> Any:
        asked.extend(checks)
        return do(request, database, checks, writes, **others)

    monkeypatch.setattr(database, "commit_transaction", record_checks)
    filter = {"_id": "ink", "name": {"$regex": "^I"}}
    # Only the change log shows that no matching document has changed.
    await stock("PATCH", "/v1/dbs/shop", {"changes": {"old": True}})
    since = (await stock("GET", f"{STOCK}/ink"))["Raftdoc-Index"]
    assert (await commit(stock, {"collection": "stock", "filter": filter, "since": since})).status == 200
    ((_, _, (_, judged, _)),) = asked
    assert orjson.loads(judged) == {"$and": [{"_id": "ink"}]}


@pytest.mark.parametrize("checks", [False, 0, "", {}])
async def test_checks_of_the_wrong_type_are_rejected_not_ignored(stock: Api, checks: object) -> None:
    answer = await stock("POST", TXN, {"checks": checks, "writes": [TAKE]})
    assert (answer.status, await quantity(stock)) == (400, 5)


async def test_a_snapshot_moves_forward_only_while_the_checks_hold(stock: Api) -> None:
    first = await stock("GET", f"{STOCK}/ink", prefer="snapshot")
    at, read = first["Raftdoc-Snapshot"], {"collection": "stock", "id": "ink", "etag": first["ETag"]}
    await stock("PUT", f"{STOCK}/pen", {"qty": 1})
    later = [await stock("GET", f"{STOCK}/{id}", prefer=f'snapshot="{at}"') for id in ("ink", "nib", "pen")]
    assert [each["Raftdoc-Snapshot"] for each in later] == [at, at, "changed"]
    assert (await stock("POST", "/v1/dbs/shop/snapshots", {"checks": [read]})).json() == {
        "at": later[2]["Raftdoc-Index"]
    }
    await stock("PUT", f"{STOCK}/ink", {"qty": 0})
    for checks, status in (([read], 409), ([{"collection": "stock"}], 400), (1, 400)):
        assert (await stock("POST", "/v1/dbs/shop/snapshots", {"checks": checks})).status == status
    for token in ("1:99999", "99:1", "1:1,2:2"):
        assert (await stock("GET", f"{STOCK}/pen", prefer=f'snapshot="{token}"'))["Raftdoc-Snapshot"] == "changed"


@pytest.mark.parametrize("has_other_write", [False, True])
async def test_query_that_saw_an_unfinished_commit_does_not_hold_in_an_earlier_snapshot(
    shop: Api, monkeypatch: pytest.MonkeyPatch, has_other_write: bool
) -> None:
    accounts, ids = "/v1/dbs/wide/collections/accounts", "abcdefgh"
    await shop("PUT", "/v1/dbs/wide", {"parts": 4})
    for id in ids:
        await shop("PUT", f"{accounts}/docs/{id}", {"n": 0})
    at = (await shop("POST", "/v1/dbs/wide/snapshots", {})).json()["at"]

    async def query(filter: Any) -> tuple[int, str]:
        found = await shop("POST", f"{accounts}/query", {"filter": filter}, prefer=f'read-set, snapshot="{at}"')
        return len(found.json()["documents"]), found["Raftdoc-Snapshot"]

    monkeypatch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
    writes = [{"collection": "accounts", "replace": {"_id": id, "document": {"n": 1}}} for id in ids]
    assert (await shop("POST", "/v1/dbs/wide/txn", {"writes": writes})).status == 200
    # Only a commit that is decided after the query has read the shards is still unfinished in its snapshot.
    monkeypatch.setattr(DocumentReads, "_may_miss_committed_writes", lambda *_: False)
    if has_other_write:
        await shop("PUT", "/v1/dbs/wide/collections/other/docs/a", {})
    assert await query({"n": 1}) == (len(ids), "changed")
    assert await query({"n": 2}) == (0, at)


ACCOUNTS = "/v1/dbs/wide/collections/accounts"


async def overtake_snapshots(world: InProcessCluster, shop: Api, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Store an account with n = 0, and increment n right after each of the next `count` snapshots."""
    await shop("PUT", "/v1/dbs/wide", {"parts": 4})
    await shop("PUT", f"{ACCOUNTS}/docs/a", {"n": 0})
    await shop("POST", "/v1/dbs/wide/snapshots", {})
    numbers, take = [*range(1, count + 1)], TransactionSnapshots.take_from_local_shards

    async def take_then_write(*arguments: Any) -> Any:
        snapshot = await take(*arguments)
        if numbers:
            document = orjson.dumps({"_id": "a", "n": numbers.pop(0)})
            await world.database("n1").put_document(
                world.request(), "wide", "accounts", "a", document, if_match=None, if_none_match=False
            )
        return snapshot

    monkeypatch.setattr(TransactionSnapshots, "take_from_local_shards", take_then_write)


async def test_first_query_that_a_write_overtakes_reads_its_snapshot(
    world: InProcessCluster, shop: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await overtake_snapshots(world, shop, monkeypatch, 2)
    found = await shop("POST", f"{ACCOUNTS}/query", {}, prefer="read-set, snapshot")
    again = await shop("POST", f"{ACCOUNTS}/query", {"at": found["Raftdoc-Snapshot"]})
    assert found.json()["documents"] == again.json()["documents"] == [{"_id": "a", "n": 0}]
    write = {"collection": "accounts", "replace": {"_id": "b", "document": {}}}
    checks = [{**each, "since": found["Raftdoc-Index"]} for each in found.json()["read_set"]]
    commit = await shop("POST", "/v1/dbs/wide/txn", {"checks": checks, "writes": [write]})
    assert (commit.status, commit.json()["code"]) == (409, "transaction_conflict")


@pytest.mark.parametrize("write_count", [1, 2])
async def test_first_get_that_a_write_overtakes_gets_a_later_snapshot(
    world: InProcessCluster, shop: Api, monkeypatch: pytest.MonkeyPatch, write_count: int
) -> None:
    await overtake_snapshots(world, shop, monkeypatch, write_count)
    found = await shop("GET", f"{ACCOUNTS}/docs/a", prefer="snapshot")
    assert found.json() == {"_id": "a", "n": 1}
    again = await shop("POST", f"{ACCOUNTS}/query", {"at": found["Raftdoc-Snapshot"]})
    assert again.json()["documents"] == [found.json()]


@pytest.mark.parametrize("has_token", [False, True])
async def test_snapshot_in_the_middle_of_a_rename_does_not_stall_a_query(
    world: InProcessCluster, shop: Api, connect: Any, monkeypatch: pytest.MonkeyPatch, has_token: bool
) -> None:
    collections, ids = "/v1/dbs/wide/collections", "abcdefghijkl"
    await shop("PUT", "/v1/dbs/wide", {"parts": 4})
    for name, id in product(["old", "new"], ids):
        await shop("PUT", f"{collections}/{name}/docs/{id}", {"from": name})
    await shop("POST", "/v1/dbs/wide/snapshots", {})
    shards, write = world.database("n1").record_of("wide").parts, Router.write
    is_delayed, may_finish, align_numbers = asyncio.Event(), asyncio.Event(), count()

    async def delay_last_round(router: Router, group: int, command: bytes, *arguments: Any, **options: Any) -> Any:
        if op_of(command) == Op.ALIGN and next(align_numbers) >= 2 * len(shards) and group in shards[2:]:
            is_delayed.set()
            await may_finish.wait()
        return await write(router, group, command, *arguments, **options)

    monkeypatch.setattr(Router, "write", delay_last_round)
    body = orjson.dumps({"to": "old", "drop_target": True})
    renaming = asyncio.ensure_future(
        (await connect()).call("POST", f"{collections}/new/rename", body, Content_Type="application/json")
    )
    await is_delayed.wait()
    await shop("GET", "/v1/dbs/wide")
    at = {"at": (await shop("POST", "/v1/dbs/wide/snapshots", {})).json()["at"]} if has_token else {}
    asyncio.get_running_loop().call_later(0.2, may_finish.set)
    found = await shop("POST", f"{collections}/old/query", at, prefer="read-set, snapshot")
    if has_token:
        assert (found.status, found.json()["code"]) == (410, "compacted")
    else:
        assert [each["from"] for each in found.json()["documents"]] == ["new"] * len(ids)
    assert (await renaming).status < 300


async def test_pending_duplicate_of_a_value_in_another_shard_fails_the_read(shop: Api) -> None:
    users = "/v1/dbs/wide/collections/users"
    await shop("PUT", "/v1/dbs/wide", {"parts": 4})
    await shop("PUT", users, {})
    assert (await shop("POST", f"{users}/indexes", {"fields": {"email": 1}, "unique": True})).json()["state"] == "ready"
    await shop("PUT", f"{users}/docs/ada", {"email": "taken"})
    for id in "abcd":
        pending = [{"collection": "users", "insert": {"_id": id, "email": "taken"}}]
        answer = await shop("POST", f"{users}/query", {"filter": {"_id": id}, "pending": pending})
        assert (answer.status, answer.json().get("code")) == (409, "duplicate_key")


async def test_pending_write_duplicates_only_the_values_of_its_snapshot_in_other_shards(shop: Api) -> None:
    users = "/v1/dbs/wide/collections/users"
    await shop("PUT", "/v1/dbs/wide", {"parts": 4})
    await shop("PUT", users, {})
    assert (await shop("POST", f"{users}/indexes", {"fields": {"email": 1}, "unique": True})).json()["state"] == "ready"
    await shop("PUT", f"{users}/docs/ada", {"email": "then"})
    at = (await shop("POST", "/v1/dbs/wide/snapshots", {})).json()["at"]
    await shop("PUT", f"{users}/docs/ada", {"email": "now"})
    release = {"collection": "users", "delete": {"_id": "ada"}}
    for id in "abcd":
        for earlier, email, status in (([], "then", 409), ([], "now", 200), ([release], "then", 200)):
            pending = [*earlier, {"collection": "users", "insert": {"_id": id, "email": email}}]
            answer = await shop("POST", f"{users}/query", {"filter": {"_id": id}, "pending": pending, "at": at})
            assert answer.status == status, answer.json()
