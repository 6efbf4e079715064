"""On any bad input, the server returns a 4xx error or closes the connection, and keeps serving."""

from __future__ import annotations

import base64
import gzip
import json
import random
from collections.abc import Iterator
from typing import Any

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.limits import QUERY_PARTS_MAX, QUERY_VALUES_MAX
from tests.support import external_data
from tests.support.long import sample_cases

from .conftest import Api
from .wire import Wire, request_bytes

DOCS = "/v1/dbs/shop/collections/orders/docs"
DUPLICATE_NAMES = "y_object_duplicated_key"
"""Name prefix of the test cases that are valid JSON but that raftdoc rejects: duplicate keys in an object."""
SEEDS = sample_cases(range(6), every=3)
PIECES = [
    b"GET ", b"PUT ", b"POST ", b"/", b"/v1/dbs/shop", b"/collections/orders/docs", b"/1", b"?limit=1", b"%", b"%2F",
    b" HTTP/1.1\r\n", b"\r\n", b"\r\n\r\n", b"Host: t\r\n", b"Content-Length: 2\r\n", b"Content-Length: 999999\r\n",
    b"Transfer-Encoding: chunked\r\n", b"Content-Type: application/json\r\n", b"Content-Type: application/x-ndjson\r\n",
    b"If-Match: \"1\"\r\n", b"Idempotency-Key: k\r\n", b"Raftdoc-Timeout: 50ms\r\n", b"Expect: 100-continue\r\n",
    b"Connection: close\r\n", b"Connection: Upgrade\r\nUpgrade: websocket\r\n", b"{}", b"{\"_id\":1}\n", b"2\r\n{}\r\n",
    b"0\r\n\r\n", b"\x00", b"\xff\xfe", b"[" * 200,
]  # fmt: skip


def generate_mutated_requests(seed: int) -> Iterator[bytes]:
    """Yield slightly corrupted requests, and random sequences of request fragments."""
    chance = random.Random(seed)
    valid = [
        request_bytes("PUT", f"{DOCS}/1", b'{"n":1}', Content_Type="application/json", Idempotency_Key="k"),
        request_bytes("GET", f"{DOCS}?limit=3", Accept="application/x-ndjson", Raftdoc_Timeout="50ms"),
        request_bytes("POST", DOCS, b'{"_id":1}\n{"_id":2}\n', Content_Type="application/x-ndjson"),
    ]
    for _ in range(60):
        data = bytearray(chance.choice(valid))
        for _ in range(chance.randint(1, 4)):
            at = chance.randrange(len(data))
            data[at : at + chance.randint(0, 3)] = chance.randbytes(chance.randint(0, 3))
        yield bytes(data)
        yield b"".join(chance.choices(PIECES, k=chance.randint(1, 14)))


@pytest.mark.parametrize("seed", SEEDS)
async def test_mutated_requests_never_break_the_server(
    shop: Api, server: HttpServer, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine this process can stall. The pause detector would then return 503 to a half-closed client.
    monkeypatch.setattr(server.pause_detector, "may_have_waited", lambda came_ns: False)
    for data in generate_mutated_requests(seed):
        wire = await Wire.open(server.port)
        await wire.send(data)
        wire.half_close()
        try:
            answers = await wire.read_until_closed()
        except ConnectionResetError:
            answers = b""
        await wire.close()
        assert b"HTTP/1.1 5" not in answers.replace(b"HTTP/1.1 504", b""), data
    assert (await shop("GET", "/livez")).status == 200


def parsing_cases() -> Iterator[tuple[str, str, bytes]]:
    """Yield (name, expectation, text)."""
    with gzip.open(external_data.find_or_skip("json_parsing.jsonl.gz"), "rt") as lines:
        for case in map(json.loads, lines):
            repeat = case.get("repeat") or {"base64": case["base64"], "times": 1}
            yield case["name"], case["expect"], base64.b64decode(repeat["base64"]) * repeat["times"]


async def test_json_conformance_cases_are_accepted_or_rejected_as_expected(shop: Api) -> None:
    allowed = {"accept": {200, 201}, "reject": {400, 413}, "either": {200, 201, 400, 422}}
    for name, expectation, text in parsing_cases():
        answer = await shop("PUT", f"{DOCS}/1", b'{"value":' + text + b"}", Content_Type="application/json")
        is_refused = name.startswith(DUPLICATE_NAMES)
        assert answer.status in allowed["reject" if is_refused else expectation], (name, answer)


MANY = dict.fromkeys(map(str, range(QUERY_PARTS_MAX + 1)), 1)


def nested(depth: int) -> dict[str, Any]:
    filter: dict[str, Any] = {"a": 1}
    for _ in range(depth):
        filter = {"$and": [filter]}
    return filter


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("target", "body", "pointer"),
    [
        ("query", {"filter": {"a": {"$all": [1] * 5000}}}, "/filter/a/$all"),
        ("query", {"filter": {"a": {"$in": [1] * (QUERY_VALUES_MAX + 1)}}}, "/filter"),
        ("query", {"filter": {"$or": [{"a": 1}] * len(MANY)}}, "/filter"),
        ("query", {"filter": {"t": {"$regex": "(?=b)" + "(" * 30 + "a" + ")+" * 30}}}, "/filter/t/$regex"),
        ("query", {"filter": {"t": {"$regex": "((a{100}){100}){100}"}}}, "/filter/t/$regex"),
        ("query", {"filter": {"$where": "while (true) {}"}}, "/filter/$where"),
        ("query", {"filter": {"a": 1}, "cursor": "of-another-query"}, "/cursor"),
        ("query", {"filter": {"$expr": {"$range": [0, 2_000_000_000]}}}, "/filter/$expr/$range"),
        ("aggregate", {"pipeline": [{"$set": MANY}]}, "/pipeline"),
        ("aggregate", {"pipeline": [{"$limit": 1}] * 1001}, "/pipeline"),
        ("update", {"filter": {}, "update": {"$set": MANY}}, "/update"),
        ("update", {"filter": {}, "update": {"$set": {"a": 1, "a.b": 2}}}, "/update/$set/a.b"),
        ("update", {"filter": {}, "update": {"$set": {"a": 1}, "$inc": {"a": 1}}}, "/update/$inc/a"),
    ],
)
async def test_abusive_query_is_rejected_with_a_pointer_and_the_server_stays_up(
    shop: Api, target: str, body: Any, pointer: str
) -> None:
    answer = await shop("POST", f"/v1/dbs/shop/collections/orders/{target}", body)
    assert (answer.status, answer.json()["errors"][0]["pointer"]) == (400, pointer)
    assert (await shop("GET", "/livez")).status == 200


@pytest.mark.parametrize(("depth", "status"), [(45, 200), (60, 400)])
async def test_nested_filter_is_rejected_only_beyond_the_depth_limit(shop: Api, depth: int, status: int) -> None:
    answer = await shop("POST", "/v1/dbs/shop/collections/orders/query", {"filter": nested(depth)})
    assert answer.status == status
    assert (await shop("GET", "/livez")).status == 200
