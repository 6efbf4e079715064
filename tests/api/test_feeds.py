"""Feeds over HTTP: three forms, tokens, ends."""

from __future__ import annotations

import asyncio
import gc
import re
import weakref
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

import orjson
import pytest

from raftdoc.api.connection import LONG_PIECE_BYTES
from raftdoc.api.resources.feeds import PIECE_BYTES
from raftdoc.api.server import HttpServer
from raftdoc.database.changes.batches import Event, FeedBatch
from raftdoc.database.changes.feeds import SILENT_MS_MAX
from raftdoc.database.changes.scope import Subject
from raftdoc.database.changes.token import Reached
from raftdoc.errors import Compacted, NoLeader, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS

from .conftest import Api
from .fake_backend import FakeBackend
from .wire import Wire, request_bytes

CHANGES = "/v1/dbs/shop/collections/orders/changes"
EVENTS, NDJSON, JSON = "text/event-stream", "application/x-ndjson", "application/json"
Connect = Callable[[], Awaitable[Wire]]


class Stream:
    """What a feed sends, piece by piece."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self.media = ""

    async def begin(self, target: str = CHANGES, **fields: str) -> Stream:
        await self._wire.send(request_bytes("GET", target, **fields))
        head = await self._wire.until(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 "), head
        self.media = next(line for line in head.decode().split("\r\n") if line.startswith("Content-Type"))[14:]
        return self

    async def piece(self) -> bytes:
        """Return the next piece; empty: the answer is over."""
        size = int(await self._wire.until(b"\r\n"), 16)
        return (await self._wire.exactly(size + 2))[:-2]

    async def lines(self) -> list[Any]:
        return [orjson.loads(line) for line in (await self.piece()).splitlines()]

    async def close(self) -> None:
        await self._wire.close()


@pytest.fixture
def stream(connect: Connect) -> Callable[..., Awaitable[Stream]]:
    async def begin(target: str = CHANGES, **fields: str) -> Stream:
        return await Stream(await connect()).begin(target, **fields)

    return begin


async def test_curl_sees_events_at_once_and_each_with_its_token(stream: Any, backend: FakeBackend) -> None:
    feed = await stream(Accept="*/*")
    assert feed.media == EVENTS
    first = (await feed.piece()).decode()
    assert first.startswith("event: token\nid: ")
    backend.feeds.tell("insert", "42", b'{"_id":"42","qty":3}')
    name, id, data, *end = (await feed.piece()).decode().split("\n")
    token = id.removeprefix("id: ")
    assert (name, end) == ("event: insert", ["", ""])
    assert orjson.loads(data.removeprefix("data: ")) == {
        "op": "insert",
        "at": "0:1",
        "collection": "orders",
        "_id": "42",
        "etag": '"3e"',
        "time_ms": 7,
        "document": {"_id": "42", "qty": 3},
        "token": token,
    }


async def test_a_browser_that_comes_back_goes_on_where_it_was(stream: Any, backend: FakeBackend) -> None:
    backend.feeds.tell("insert", "a", b"{}")
    backend.feeds.tell("delete", "b")
    feed = await stream(CHANGES + "?since=start", Accept=NDJSON)
    first, _ = await feed.lines()
    again = await stream(CHANGES + "?since=start", Accept=NDJSON, Last_Event_ID=first["token"])
    assert [line["_id"] for line in await again.lines()] == ["b"]
    elsewhere = await stream(f"{CHANGES}?since={first['token']}", Accept=NDJSON)
    assert [line["_id"] for line in await elsewhere.lines()] == ["b"]


async def test_a_feed_that_comes_back_is_not_taken_back_to_where_others_were(stream: Any, backend: FakeBackend) -> None:
    other = await stream(Accept=NDJSON)
    assert [line["at"] for line in await other.lines()] == ["0:0"]
    backend.feeds.tell("insert", "a", b"{}")
    (told,) = await (await stream(CHANGES + "?since=start", Accept=NDJSON)).lines()
    again = await stream(f"{CHANGES}?since={told['token']}", Accept=NDJSON)
    assert [line["at"] for line in await again.lines()] == ["0:1"]


async def test_a_poll_answers_with_one_batch_and_goes_on_behind_it(shop: Api, backend: FakeBackend) -> None:
    backend.feeds.tell("insert", "a", b"{}")
    batch = (await shop("GET", CHANGES + "?since=start", Accept=JSON)).json()
    assert [change["_id"] for change in batch["changes"]] == ["a"]
    polling = asyncio.ensure_future(shop("GET", f"{CHANGES}?since={batch['token']}", Accept=JSON))
    backend.feeds.tell("insert", "b", b"{}")
    assert [change["_id"] for change in (await polling).json()["changes"]] == ["b"]
    empty = await shop("GET", CHANGES, Accept=JSON, Raftdoc_Timeout="20ms")
    assert (empty.status, empty.json()["changes"]) == (200, [])


async def test_a_poll_from_now_misses_nothing_if_another_replica_takes_its_wait_over(
    shop: Api, backend: FakeBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow = backend.follow

    async def taken_over(*arguments: Any, wait_ms: int) -> FeedBatch:
        if wait_ms:
            backend.feeds.tell("insert", "a", b"{}")
        return await follow(*arguments, wait_ms=0)

    monkeypatch.setattr(backend, "follow", taken_over)
    assert [change["_id"] for change in (await shop("GET", CHANGES, Accept=JSON)).json()["changes"]] == ["a"]


async def test_a_long_poll_does_not_spend_all_its_time_on_one_replica(
    shop: Api, backend: FakeBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow, waits_ms = backend.follow, []

    async def silent(*arguments: Any, wait_ms: int) -> FeedBatch:
        waits_ms.append(wait_ms)
        backend.ahead_ns += wait_ms * NS_PER_MS
        return await follow(*arguments, wait_ms=0)

    monkeypatch.setattr(backend, "follow", silent)
    assert (await shop("GET", CHANGES, Accept=JSON, Raftdoc_Timeout="60s")).json()["changes"] == []
    assert max(waits_ms) < SILENT_MS_MAX < sum(waits_ms)


async def test_a_server_that_stops_answers_a_poll_that_waits_on_another_node(
    connect: Connect, backend: FakeBackend, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow, waits = backend.follow, asyncio.Event()

    async def elsewhere(*arguments: Any, wait_ms: int) -> FeedBatch:
        if wait_ms:
            waits.set()
            await asyncio.Event().wait()
        return await follow(*arguments, wait_ms=0)

    monkeypatch.setattr(backend, "follow", elsewhere)
    wire = await connect()
    polling = asyncio.ensure_future(wire.call("GET", CHANGES, None, Accept=JSON))
    await waits.wait()
    stopping = asyncio.ensure_future(server.close(drain_s=5))
    answer = await polling
    await wire.close()
    await stopping
    assert (answer.status, answer.json()["changes"]) == (200, [])


async def test_a_feed_names_the_groups_whose_changes_come_later(stream: Any, shop: Api, backend: FakeBackend) -> None:
    feed = await stream(Accept=NDJSON)
    await feed.lines()
    backend.feeds.missing = (GroupId(7), GroupId(9))
    backend.feeds.tell("insert", "a", b"{}")
    change, token = await feed.lines()
    assert (change["op"], token["op"], token["waits_for"]) == ("insert", "token", [7, 9])
    polled = await shop("GET", CHANGES + "?since=start", Accept=JSON)
    assert polled.json()["waits_for"] == [7, 9]


async def test_a_busy_feed_says_once_that_it_waits_no_more(stream: Any, backend: FakeBackend) -> None:
    feed = await stream(Accept=NDJSON)
    await feed.lines()
    told = []
    for missing in (GroupId(7),), (), ():
        backend.feeds.missing = missing
        backend.feeds.tell("insert", "a", b"{}")
        told.append([(line["op"], line.get("waits_for")) for line in await feed.lines()])
    assert told == [[("insert", None), ("token", [7])], [("insert", None), ("token", None)], [("insert", None)]]


async def test_a_feed_asks_for_what_the_request_says(stream: Any, backend: FakeBackend) -> None:
    filter = quote('{"qty":{"$gt":1}}')
    await stream(f"{CHANGES}?snapshot=true&filter={filter}")
    await stream("/v1/dbs/shop/changes")
    assert backend.feeds.asked[0] == ("shop", Subject("orders", {"qty": {"$gt": 1}}), "documents")
    assert ("shop", Subject(), "now") in backend.feeds.asked


async def test_tokens_within_a_snapshot_are_those_of_the_feed_that_is_told(shop: Api, backend: FakeBackend) -> None:
    """Though another feed was told the same."""
    backend.feeds.events = [
        Event("insert", Reached(9, ("orders", b"a")), "orders", b'"a"', 62, 7, b"{}"),
        Event("ready", Reached(9)),
    ]
    for target in (CHANGES, "/v1/dbs/shop/changes"):
        batch = (await shop("GET", target + "?snapshot=true", Accept=JSON)).json()
        token = batch["changes"][0]["token"]
        assert (await shop("GET", f"{target}?since={token}", Accept=JSON, Raftdoc_Timeout="20ms")).status == 200


async def test_a_token_is_of_the_life_that_is_told_though_an_earlier_one_told_the_same(
    shop: Api, backend: FakeBackend
) -> None:
    """Of an empty database, `ready` is all there is, and it stands where it stood before."""
    backend.feeds.events = [Event("ready", Reached(1))]
    for backend.feeds.epoch in (b"first", b"second"):
        (ready,) = (await shop("GET", CHANGES + "?snapshot=true", Accept=JSON)).json()["changes"]
        again = await shop("GET", f"{CHANGES}?since={ready['token']}", Accept=JSON, Raftdoc_Timeout="20ms")
        assert again.status == 200


@pytest.mark.parametrize("accept", [EVENTS, NDJSON])
async def test_a_feed_that_cannot_go_on_says_why_and_ends(stream: Any, backend: FakeBackend, accept: str) -> None:
    feed = await stream(Accept=accept)
    await feed.piece()
    backend.feeds.fail(Compacted(3, 9, "no longer kept"))
    last = (await feed.piece()).decode()
    if accept == EVENTS:
        assert last.startswith("event: problem\ndata: ")
        assert orjson.loads(last.splitlines()[1].removeprefix("data: "))["code"] == "compacted"
    else:
        problem = orjson.loads(last)["$error"]
        assert (problem["code"], problem["status"], problem["first"]) == ("compacted", 410, 9)
    assert await feed.piece() == b""


async def test_a_browser_comes_back_after_what_will_pass(shop: Api, backend: FakeBackend) -> None:
    """An EventSource gives up for ever at a status other than 200. Others are told by the status."""
    met: tuple[tuple[RaftdocError, int], ...]
    met = (NoLeader("an election is under way"), 200), (Compacted(3, 9, "no longer kept"), 410)
    for error, status in met:
        backend.feeds.refusal = error
        answer = await shop("GET", CHANGES, Accept=EVENTS)
        assert (answer.status, answer.body.startswith(b"event: problem\ndata: {")) == (status, status == 200)
        assert (await shop("GET", CHANGES, Accept=NDJSON)).code == error.code


async def test_a_feed_that_is_cancelled_says_so_and_its_reader_does_not_come_back(
    stream: Any, server: HttpServer, backend: FakeBackend
) -> None:
    feed = await stream(Accept=NDJSON)
    await feed.piece()
    while len(backend.feeds.asked) < 2:  # noqa: ASYNC110  # what is waited for is not told by an event
        await asyncio.sleep(0)
    ((doing, can_cancel),) = server.dispatcher.underway.doing()
    assert (doing.operation, can_cancel) == ("follow_collection", True)
    assert server.dispatcher.underway.cancel(doing.started_ns)
    problem = orjson.loads(await feed.piece())["$error"]
    assert (problem["code"], problem["retryable"]) == ("cancelled", False)
    assert await feed.piece() == b""


@pytest.mark.parametrize("accept", [EVENTS, NDJSON])
async def test_a_proxy_is_told_to_hand_changes_on_at_once(shop: Api, accept: str) -> None:
    """By default nginx waits until it has some KiB."""
    assert (await shop("HEAD", CHANGES, Accept=accept))["X-Accel-Buffering"] == "no"


@pytest.mark.parametrize("media", [EVENTS, NDJSON, JSON])
async def test_a_large_batch_is_written_in_pieces(stream: Any, backend: FakeBackend, media: str) -> None:
    for id in "abcde":
        backend.feeds.tell("insert", id, orjson.dumps({"text": id * (PIECE_BYTES // 2)}))
    feed = await stream(CHANGES + "?since=start", Accept=media)
    pieces = [await feed.piece() for _ in range(3)]
    assert [b"".join(re.findall(rb'"_id":"(.)"', piece)) for piece in pieces] == [b"ab", b"cd", b"e"]
    if media == JSON:
        answer = orjson.loads(b"".join(pieces) + await feed.piece())
        assert (answer["token"], await feed.piece()) == (answer["changes"][4]["token"], b"")
    await feed.close()


async def test_the_head_of_a_feed_has_an_end(shop: Api) -> None:
    answer = await shop("HEAD", CHANGES)
    assert (answer.status, answer["Content-Type"], answer.body) == (200, EVENTS, b"")


async def test_a_server_that_stops_ends_feeds_whole(stream: Any, server: HttpServer) -> None:
    feeds = [await stream(), await stream(Accept=NDJSON)]
    for feed in feeds:
        await feed.piece()
    stopping = asyncio.ensure_future(server.close(drain_s=5))
    for feed in feeds:
        assert await feed.piece() == b""
        await feed.close()
    await stopping


async def test_who_goes_away_leaves_nothing_behind(connect: Connect, server: HttpServer, backend: FakeBackend) -> None:
    wire = await connect()
    await (await Stream(wire).begin()).piece()
    gone = asyncio.Event()
    (watched,) = [weakref.ref(task, lambda _: gone.set()) for task in server.dispatcher.waiting]
    # What it has read would wait for the collector of circles, which seldom looks at what is old.
    gc.disable()
    try:
        wire.abort()
        async with asyncio.timeout(30):
            await gone.wait()
        assert watched() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("query", "status", "code", "pointer"),
    [
        ("since=x", 400, "invalid_cursor", "/since"),
        ("since=", 400, "invalid_cursor", "/since"),
        ("since=now", 200, "", ""),
        ("snapshot=yes", 400, "invalid_request", None),
        ("snapshot=true&since=start", 400, "invalid_request", None),
        ("filter={", 400, "malformed_json", "/filter"),
        ("filter=" + quote('{"a":{"$regex":"x"}}'), 400, "invalid_query", "/filter"),
        ("limit=3", 400, "unknown_option", None),
    ],
)
async def test_what_a_feed_cannot_do_is_refused(
    shop: Api, query: str, status: int, code: str, pointer: str | None
) -> None:
    answer = await shop("GET", f"{CHANGES}?{query}", Accept=JSON, Raftdoc_Timeout="50ms")
    assert answer.status == status, answer
    if status == 400:
        assert answer.code == code
        assert answer.json().get("errors", [{}])[0].get("pointer") == pointer


async def test_tokens_of_other_databases_and_lives_and_changed_ones_are_refused(
    shop: Api, backend: FakeBackend
) -> None:
    token = (await shop("GET", CHANGES, Accept=JSON, Raftdoc_Timeout="20ms")).json()["token"]
    for target in (f"/v1/dbs/other/changes?since={token}", f"{CHANGES}?since={token[:-4]}AAAA"):
        answer = await shop("GET", target, Accept=JSON)
        assert (answer.status, answer.code) == (400, "invalid_cursor")
    backend.feeds.epoch = b"next life"
    answer = await shop("GET", f"{CHANGES}?since={token}", Accept=JSON)
    assert (answer.status, answer.code) == (410, "database_replaced")


async def test_other_requests_run_between_the_batches_of_a_feed_that_catches_up(
    stream: Any, backend: FakeBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow, events = backend.feeds.follow, list[str]()

    async def with_backlog(*arguments: Any, **options: Any) -> FeedBatch:
        if events.count("batch") < 3:
            events.append("batch")
            asyncio.get_running_loop().call_soon(events.append, "other")
            backend.feeds.tell("insert", "a", b'{"text":"%b"}' % (b"x" * LONG_PIECE_BYTES))
        return await follow(*arguments, **options)

    monkeypatch.setattr(backend, "follow", with_backlog)
    feed = await stream(CHANGES + "?since=start", Accept=NDJSON)
    assert [line["at"] for _ in range(3) for line in await feed.lines()] == ["0:1", "0:2", "0:3"]
    assert events == ["batch", "other"] * 3
