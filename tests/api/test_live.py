"""Live queries over HTTP: the format of their events, and the errors that prevent or end a stream."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import orjson
import pytest

from raftdoc.api.routes.live import PIECE_BYTES
from raftdoc.api.server import HttpServer
from raftdoc.database.live import streams
from raftdoc.limits import LIVE_QUERIES_MAX

from .conftest import Api
from .requests import wait_until
from .wire import Wire, request_bytes

LIVE, DOCS = "/v1/dbs/shop/live", "/v1/dbs/shop/collections/orders/docs"
ALL = {"all": {"collection": "orders"}}
Connect = Callable[[], Awaitable[Wire]]


async def open_stream(connect: Connect, queries: dict[str, Any]) -> Wire:
    wire = await connect()
    await wire.send(request_bytes("POST", LIVE, orjson.dumps({"queries": queries}), content_type="application/json"))
    head = await wire.read_until(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 "), head
    assert b"Content-Type: text/event-stream\r\nX-Accel-Buffering: no\r\n" in head
    return wire


async def read_pieces(wire: Wire) -> list[bytes]:
    """Return the chunks of the next event that is not a heartbeat."""
    pieces: list[bytes] = []
    while not pieces or not pieces[-1].endswith(b"\n\n"):
        piece = (await wire.read_exactly(int(await wire.read_until(b"\r\n"), 16) + 2))[:-2]
        pieces += [] if piece == b":\n\n" or piece.endswith(b'"results":{}}\n\n') else [piece]
    return pieces


async def read_event(wire: Wire) -> tuple[str, Any]:
    event, data = b"".join(await read_pieces(wire)).decode().removesuffix("\n\n").split("\n")
    return event.removeprefix("event: "), orjson.loads(data.removeprefix("data: "))


async def test_a_stream_sends_whole_results_and_then_their_edits(shop: Api, connect: Connect) -> None:
    await shop("PUT", f"{DOCS}/b", {"text": "two\nlines"})
    wire = await open_stream(connect, {'all "of"\nthem': ALL["all"], "none": {"collection": "carts"}, "bad": 7})
    event, state = await read_event(wire)
    assert (event, state["results"]) == ("state", {'all "of"\nthem': [{"_id": "b", "text": "two\nlines"}], "none": []})
    assert {name: problem["code"] for name, problem in state["errors"].items()} == {"bad": "invalid_request"}
    written = await shop("PUT", f"{DOCS}/a", {})
    assert await read_event(wire) == (
        "state",
        {"index": written["Raftdoc-Index"], "results": {'all "of"\nthem': [{"_id": "a"}, [0, 1]]}},
    )


async def test_a_client_that_accepts_json_gets_the_first_state_alone(shop: Api) -> None:
    await shop("PUT", f"{DOCS}/a", {})
    answer = await shop("POST", LIVE, {"queries": ALL | {"bad": {"collection": ""}}}, Accept="application/json")
    state = answer.json()
    assert (state["index"], state["results"]) == (answer["Raftdoc-Index"], {"all": [{"_id": "a"}]})
    assert state["errors"]["bad"]["code"] == "invalid_name"


async def test_a_result_that_has_its_known_tag_is_not_sent_again(shop: Api) -> None:
    await shop("PUT", f"{DOCS}/a", {})
    queries = ALL | {"a": {"collection": "orders", "filter": {"_id": "a"}}, "bad": {"collection": ""}}
    first = (await shop("POST", LIVE, {"queries": queries}, Accept="application/json", Prefer="tags")).json()
    await shop("PUT", f"{DOCS}/b", {})
    second = (await shop("POST", LIVE, {"queries": queries, "tags": first["tags"]}, Accept="application/json")).json()
    assert second["results"] == {"all": [{"_id": "a"}, {"_id": "b"}], "a": [[0, 1]]}
    assert {name: tag == first["tags"][name] for name, tag in second["tags"].items()} == {"all": False, "a": True}


async def test_a_large_state_is_written_in_pieces(shop: Api, connect: Connect) -> None:
    for number in range(8):
        await shop("PUT", f"{DOCS}/{number}", {"text": "x" * (PIECE_BYTES // 2)})
    pieces = await read_pieces(await open_stream(connect, ALL))
    assert max(map(len, pieces)) < 2 * PIECE_BYTES
    assert len(orjson.loads(b"".join(pieces).partition(b"data: ")[2])["results"]["all"]) == 8


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        (LIVE, {}, 400),
        (LIVE, {"queries": {}}, 400),
        (LIVE, {"queries": [ALL]}, 400),
        (LIVE, {"queries": ALL, "tags": {"all": 7}}, 400),
        (LIVE, {"queries": ALL, "since": "now"}, 400),
        (LIVE, {"queries": {str(n): ALL["all"] for n in range(LIVE_QUERIES_MAX + 1)}}, 413),
        ("/v1/dbs/missing/live", {"queries": ALL}, 404),
    ],
)
async def test_a_stream_that_cannot_begin_gets_an_error_status(shop: Api, path: str, body: Any, status: int) -> None:
    assert (await shop("POST", path, body)).status == status


async def test_a_stopping_node_ends_a_stream_with_a_retryable_problem(
    shop: Api, connect: Connect, server: HttpServer
) -> None:
    wire = await open_stream(connect, ALL)
    await read_event(wire)
    draining = asyncio.ensure_future(server.drain(5))
    event, problem = await read_event(wire)
    await wire.close()
    await draining
    assert (event, problem["code"], problem["retryable"]) == ("problem", "draining", True)


async def test_a_client_that_disconnects_frees_its_queries(
    shop: Api, connect: Connect, world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A close looks like a half-close until the node writes.
    monkeypatch.setattr(streams, "HEARTBEAT_NS", streams.HEARTBEAT_NS // 40)
    wire = await open_stream(connect, ALL)
    await read_event(wire)
    metrics = world.processes["n1"].registry.format_exposition
    assert "raftdoc_live_streams 1\n" in metrics()
    await wire.close()
    await wait_until(lambda: "raftdoc_live_streams 0\n" in metrics() and "raftdoc_live_bytes 0\n" in metrics())
