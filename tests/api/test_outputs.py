"""`$out` and `$merge` over HTTP: a pipeline writes its results to a collection exactly once."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.database import Database
from raftdoc.database.outputs.switching import CollectionSwitch

from .conftest import Api
from .wire import Wire, WireResponse

SALES, REPORT = "/v1/dbs/shop/collections/sales", "/v1/dbs/shop/collections/report"
TOTALS = [{"$group": {"_id": "$sku", "qty": {"$sum": "$qty"}}}]
ADD = [{"$set": {"qty": {"$add": ["$qty", "$$new.qty"]}}}]


@pytest_asyncio.fixture
async def sales(shop: Api) -> Api:
    for number in range(6):
        await shop("PUT", f"{SALES}/docs/{number}", {"sku": "ab"[number % 2], "qty": number})
    return shop


async def run(api: Api, *stages: dict[str, Any], **headers: str) -> WireResponse:
    return await api("POST", f"{SALES}/aggregate", {"pipeline": stages}, **headers)


async def read_report(api: Api) -> list[Any]:
    return list((await api("GET", f"{REPORT}/docs")).json()["documents"])


async def test_out_replaces_a_collection(sales: Api) -> None:
    await sales("PUT", f"{REPORT}/docs/old", {})
    answer = await run(sales, *TOTALS, {"$out": "report"})
    assert (answer.status, answer.json()["documents"]) == (200, [])
    assert await read_report(sales) == [{"_id": "a", "qty": 6}, {"_id": "b", "qty": 9}]


async def test_out_generates_ids_for_documents_without_one(sales: Api) -> None:
    await run(sales, *TOTALS, {"$project": {"_id": 0}}, {"$out": "report"})
    assert sorted(document["qty"] for document in await read_report(sales)) == [6, 9]


async def test_out_with_no_results_leaves_an_empty_collection(sales: Api) -> None:
    assert (await run(sales, {"$match": {"qty": 99}}, {"$out": "report"})).status == 200
    assert await read_report(sales) == []


@pytest.mark.parametrize("stage", [{"$merge": {"into": "report", "whenMatched": ADD}}, {"$out": "report"}])
async def test_retried_output_pipeline_is_not_applied_twice(sales: Api, stage: dict[str, Any]) -> None:
    await sales("PUT", f"{REPORT}/docs/a", {"qty": 1})
    first = await run(sales, *TOTALS, stage, Idempotency_Key="totals-1")
    after = await read_report(sales)
    await sales("PUT", f"{SALES}/docs/0", {"sku": "a", "qty": 100})
    again = await run(sales, *TOTALS, stage, Idempotency_Key="totals-1")
    assert (first.status, again.status, again["Idempotency-Replayed"]) == (200, 200, "true")
    assert await read_report(sales) == after
    other = await run(sales, stage, Idempotency_Key="totals-1")
    assert (other.status, other.code) == (422, "key_reused")


@pytest.mark.parametrize(
    ("stage", "code", "pointer"),
    [
        ({"$out": 5}, "invalid_query", "/pipeline/0/$out"),
        ({"$out": "a$b"}, "invalid_query", "/pipeline/0/$out"),
        ({"$merge": {"into": "report", "when_matched": "fail"}}, "unknown_option", "/pipeline/0/$merge/when_matched"),
        ({"$merge": {"into": "report", "whenMatched": "add"}}, "invalid_query", "/pipeline/0/$merge/whenMatched"),
        ({"$merge": {"into": "report", "on": "sku"}}, "invalid_query", "/pipeline/0/$merge/on"),
        ({"$merge": {"into": "report", "whenNotMatched": "fail"}}, "update_refused", "/pipeline/0/$merge"),
    ],
)
async def test_invalid_output_stage_is_rejected_with_a_pointer(
    sales: Api, stage: dict[str, Any], code: str, pointer: str
) -> None:
    answer = await run(sales, stage)
    assert (answer.code, answer.json()["errors"][0]["pointer"], answer.json()["outcome"]) == (
        code,
        pointer,
        "not_applied",
    )


async def test_out_with_duplicate_ids_returns_duplicate_key(sales: Api) -> None:
    answer = await run(sales, {"$project": {"_id": "same"}}, {"$out": "report"})
    assert (answer.status, answer.code) == (409, "duplicate_key")


async def test_out_must_be_the_last_stage(sales: Api) -> None:
    answer = await run(sales, {"$out": "report"}, {"$limit": 1})
    assert (answer.status, answer.json()["errors"][0]["pointer"]) == (400, "/pipeline/0/$out")


async def test_explain_writes_nothing(sales: Api) -> None:
    answer = await sales("POST", f"{SALES}/explain", {"pipeline": [{"$match": {"qty": 1}}, {"$out": "report"}]})
    assert (answer.status, answer.json()["returned"]) == (200, 1)
    assert (await sales("GET", REPORT)).status == 404


async def test_read_only_pipeline_rejects_an_idempotency_key(sales: Api) -> None:
    assert (await run(sales, *TOTALS, Idempotency_Key="k")).status == 400


async def test_multi_step_out_and_its_concurrent_retry_create_no_duplicates(
    sales: Api, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both attempts read the old documents before either one writes, and the new documents have no ids."""
    replace_slowly, both = CollectionSwitch.run, asyncio.Barrier(2)

    async def replace_after_barrier(*arguments: Any, **options: Any) -> None:
        await both.wait()
        await replace_slowly(*arguments, **options)

    monkeypatch.setattr("raftdoc.database.outputs.replacing.ATOMIC_STEPS_MAX", 1)
    monkeypatch.setattr(CollectionSwitch, "run", replace_after_barrier)
    stages = {"$sort": {"qty": 1}}, {"$project": {"_id": 0}}, {"$out": "report"}
    body, headers = orjson.dumps({"pipeline": stages}), {"Idempotency_Key": "k", "Content_Type": "application/json"}
    attempts = [call("POST", f"{SALES}/aggregate", body, **headers) for call in (sales, wire.call)]
    answers = await asyncio.gather(*attempts)
    assert [answer.status for answer in answers] == [200, 200]
    assert [document["qty"] for document in await read_report(sales)] == list(range(6))


async def test_outcome_lookup_reports_a_partial_merge_as_unfinished(sales: Api) -> None:
    """After a 404 the caller would resend the request under a new key, and part of it would be applied twice."""
    lookup = "/v1/dbs/shop/requests/k"
    stages = [{"$set": {"_id": "$sku"}}, {"$merge": {"into": "report", "whenMatched": "fail"}}]
    assert (await sales("GET", lookup)).status == 404
    assert (await run(sales, *stages, Idempotency_Key="k")).json()["outcome"] == "unknown"
    answer = await sales("GET", lookup)
    assert answer.status == 200
    told = answer.json()
    assert (told["key"], told["outcome"], told["state"], told["answer"]) == ("k", "unknown", "unfinished", None)


@pytest.mark.parametrize("stage", ["$out", "$merge"])
async def test_output_pipeline_rejects_a_precondition_header(sales: Api, stage: str) -> None:
    await sales("PUT", f"{REPORT}/docs/a", {"qty": 1})
    answer = await run(sales, *TOTALS, {stage: "report"}, If_None_Match="*")
    assert await read_report(sales) == [{"_id": "a", "qty": 1}]
    assert (answer.status, answer.code) == (400, "unknown_option")


@pytest.mark.parametrize("stage", ["$out", "$merge"])
async def test_output_pipeline_reads_linearizably_even_if_stale_is_requested(
    sales: Api, stage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_query, levels = Database.run_query, set()

    def record_consistency(node: Database, request: Any, *arguments: Any, **options: Any) -> Any:
        levels.add(request.consistency)
        return run_query(node, request, *arguments, **options)

    monkeypatch.setattr(Database, "run_query", record_consistency)
    assert (await run(sales, {stage: "sales"}, Raftdoc_Consistency="stale")).status == 200
    assert levels == {"linearizable"}


@pytest.mark.parametrize("target", ["sales", "report"])
async def test_error_in_an_earlier_stage_is_not_attributed_to_the_out_stage(sales: Api, target: str) -> None:
    divide = {"$set": {"share": {"$divide": [1, "$qty"]}}}
    read, written = (await run(sales, divide)).json(), (await run(sales, divide, {"$out": target})).json()
    assert (written["code"], written["errors"]) == (read["code"], read["errors"])


async def test_merge_let_cannot_shadow_the_variable_new(sales: Api) -> None:
    answer = await run(sales, {"$merge": {"into": "report", "let": {"new": "$qty"}, "whenMatched": ADD}})
    assert (answer.status, answer.json()["errors"][0]["pointer"]) == (400, "/pipeline/0/$merge/let/new")
