"""Sequences: several writes in one request, each of which behaves as if it had been sent alone."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from raftdoc.api.routes import sequences

from .conftest import Api

SEQUENCE, DOCS = "/v1/sequence", "/v1/dbs/shop/collections/orders/docs"


@pytest.fixture(autouse=True)
def no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequences, "START_NS_MAX", 1 << 62)


def put(id: str, **headers: str) -> dict[str, Any]:
    headers = {"Content-Type": "application/json", "Idempotency-Key": id} | headers
    return {"method": "PUT", "path": f"{DOCS}/{id}", "headers": headers, "body": "{}"}


async def stored_ids(shop: Api) -> list[str]:
    return [document["_id"] for document in (await shop("GET", DOCS)).json().get("documents", [])]


async def test_a_sequence_stops_after_the_first_write_that_fails(shop: Api) -> None:
    writes = [put("a"), {"method": "DELETE", "path": f"{DOCS}/a"}, put("b"), put("c", **{"If-Match": '"1"'}), put("d")]
    responses = (await shop("POST", SEQUENCE, {"writes": writes})).json()["responses"]
    assert [response["status"] for response in responses] == [201, 204, 201, 412]
    assert orjson.loads(responses[3]["body"])["code"] == "precondition_failed"
    assert await stored_ids(shop) == ["b"]


async def test_a_write_is_the_same_request_alone_and_in_a_sequence(shop: Api) -> None:
    alone = await shop("PUT", f"{DOCS}/a", {}, Idempotency_Key="a")
    first, second = (await shop("POST", SEQUENCE, {"writes": [put("a"), put("b")]})).json()["responses"]
    assert (first["headers"]["Idempotency-Replayed"], first["headers"]["ETag"]) == ("true", alone["ETag"])
    again = await shop("PUT", f"{DOCS}/b", {}, Idempotency_Key="b")
    assert (again["Idempotency-Replayed"], again.json()) == ("true", orjson.loads(second["body"]))


@pytest.mark.parametrize("limit", ["START_NS_MAX", "RESPONSE_BYTES_MAX"])
async def test_a_sequence_ends_early_at_its_limits(shop: Api, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(sequences, limit, -1)
    assert len((await shop("POST", SEQUENCE, {"writes": [put("a"), put("b")]})).json()["responses"]) == 1
    assert await stored_ids(shop) == ["a"]


@pytest.mark.parametrize(
    "invalid",
    [
        7,
        put("b") | {"method": "GET"},
        put("b") | {"path": SEQUENCE},
        put("b") | {"path": "/v1/dbs/shop/live"},
        put("b") | {"path": f"{DOCS}/é"},
        put("b") | {"body": {}},
        put("b") | {"timeout": 1},
        put("b", Authorization="Bearer other"),
        put("b", **{"If-Match": '"1"\r\nAuthorization: Bearer other'}),
        put("b", **{"If-Match": "1" * 100_000}),
    ],
)
async def test_an_invalid_sequence_applies_nothing(shop: Api, invalid: Any) -> None:
    answer = await shop("POST", SEQUENCE, {"writes": [put("a"), invalid]})
    assert (answer.status in (400, 431), answer.json()["outcome"], await stored_ids(shop)) == (True, "not_applied", [])


async def test_a_write_without_a_response_makes_the_outcome_unknown(shop: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequences._Collector, "respond", lambda collector, *_: collector.abort())
    answer = await shop("POST", SEQUENCE, {"writes": [put("a"), put("b")]})
    assert (answer.status, answer.json()["outcome"], await stored_ids(shop)) == (503, "unknown", ["a"])


async def test_a_sequence_has_a_bounded_length_and_no_key(shop: Api) -> None:
    assert (await shop("POST", SEQUENCE, {"writes": [put("a")] * (sequences.WRITES_MAX + 1)})).status == 413
    assert (await shop("POST", SEQUENCE, {"writes": [put("a")]}, Idempotency_Key="k")).status == 400
