"""A watch resumes after the last change that was read, however its stream ended."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, TypeVar

import pytest

from raftdoc.client import errors
from raftdoc.client.blocking import Client, Database, Portal
from raftdoc.client.blocking_handles import _close_async_generator, _next_or_none
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from raftdoc.client.watch import HEARTBEAT_TIMEOUT_S, AsyncWatch, Change
from raftdoc.testing import LocalCluster
from tests.client.scripted import Received, ScriptedServer, http_response, problem_response, run_servers

HEAD = (
    b"HTTP/1.1 200 OK\r\nRaftdoc-Node: n1\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
)
END = b"0\r\n\r\n"
T = TypeVar("T")


def http_chunk(*lines: dict[str, Any] | str) -> bytes:
    """Return an HTTP chunk. Dicts become complete lines, and a string is sent as is, as a partial line."""
    text = "".join(line if isinstance(line, str) else json.dumps(line) + "\n" for line in lines).encode()
    return b"%x\r\n%b\r\n" % (len(text), text)


def insert_event(number: int) -> dict[str, Any]:
    document = {"_id": str(number), "n": number}
    return {"op": "insert", "collection": "c", "_id": str(number), "document": document, "token": f"t{number}"}


class ScriptedFeed:
    """Send the next scripted response to each request. A part that is None aborts the connection."""

    def __init__(self, *answers: list[bytes | None]) -> None:
        self.answers = list(answers)
        self.asked: list[str] = []

    async def __call__(self, request: Received, writer: asyncio.StreamWriter) -> None:
        self.asked.append(request.path.partition("/changes")[2])
        for part in self.answers.pop(0):
            if part is None:
                await writer.drain()
                writer.transport.abort()
                return
            writer.write(part)


async def read_changes(script: ScriptedFeed, count: int, watch: Callable[[Any], AsyncWatch[Any]]) -> list[Change[Any]]:
    """Return the first `count` changes of a watch."""
    changes: list[Change[Any]] = []
    async with run_servers(ScriptedServer(script)) as urls, AsyncClient(urls) as client:
        async for change in watch(client.database("d").collection("c")):
            changes.append(change)
            if len(changes) == count:
                break
    return changes


async def test_a_broken_stream_resumes_after_the_last_complete_change() -> None:
    script = ScriptedFeed(
        [HEAD, http_chunk({"op": "token", "token": "t0"}), http_chunk(insert_event(1), '{"op":"ins'), None],
        [None],
        [HEAD, http_chunk(insert_event(2)), END],
        [HEAD, http_chunk({"op": "token", "token": "t9"}), END],
        [HEAD, http_chunk(insert_event(10))],
    )
    changes = await read_changes(script, 3, lambda docs: docs.watch())
    assert [change.document for change in changes] == [insert_event(number)["document"] for number in (1, 2, 10)]
    assert [change.token for change in changes] == ["t1", "t2", "t10"]
    assert script.asked == ["", "?since=t1", "?since=t1", "?since=t2", "?since=t9"]


async def test_a_watch_continues_at_a_node_that_has_joined_during_its_stream() -> None:
    async def serve_until_replaced(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(HEAD + http_chunk(insert_event(1)))
        old.members = [{"id": "n2", "http": new.url}]
        while not writer.is_closing() and all(node.url != new.url for node in client._topology._nodes):
            await asyncio.sleep(0.02)
            writer.write(http_chunk({"op": "token", "token": "t1"}))
        old.refuse = lambda _: problem_response(503, "not_ready", retryable=True)
        writer.write(END)

    script = ScriptedFeed([HEAD, http_chunk(insert_event(2))])
    old, new = ScriptedServer(serve_until_replaced), ScriptedServer(script, node="n2")
    async with (
        run_servers(old, new),
        AsyncClient([old.url], ClientOptions(topology_interval_s=0.01)) as client,
        aclosing(aiter(client.database("d").watch())) as changes,
    ):
        assert [(await asyncio.wait_for(anext(changes), 10)).id for _ in range(2)] == ["1", "2"]
    assert script.asked == ["?since=t1"]


@pytest.mark.parametrize(("outage_s", "count"), [(0, 2), (3600, 0)])
async def test_each_long_outage_of_a_watch_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, outage_s: int, count: int
) -> None:
    monkeypatch.setattr("raftdoc.client.reconnection.OUTAGE_WARNING_S", outage_s)
    script = ScriptedFeed(
        [HEAD, http_chunk(insert_event(1)), None],
        [HEAD, http_chunk('{"op":"ins'), None],
        [HEAD, http_chunk(insert_event(2)), None],
        [HEAD, http_chunk(insert_event(3))],
    )
    await read_changes(script, 3, lambda docs: docs.watch())
    assert caplog.text.count("cannot continue, and keeps trying") == count


async def test_watch_options_are_resent_on_every_reconnect() -> None:
    script = ScriptedFeed([HEAD, http_chunk(insert_event(1)), END], [HEAD, http_chunk({"op": "ready", "token": "t2"})])
    changes = await read_changes(
        script, 2, lambda docs: docs.watch({"n": {"$gt": 0}}, snapshot=True, resume_after="t0")
    )
    assert [change.operation for change in changes] == ["insert", "ready"]
    rest = "&snapshot=true&filter=%7B%22n%22%3A%7B%22%24gt%22%3A0%7D%7D"
    assert script.asked == [f"?since=t0{rest}", f"?since=t1{rest}"]


@pytest.mark.parametrize(
    "end",
    [
        [problem_response(410, "compacted")],
        [
            HEAD,
            http_chunk({"$error": {"status": 410, "code": "compacted", "detail": "gone", "outcome": "not_applied"}}),
            END,
        ],
    ],
)
async def test_a_gap_in_the_feed_raises_an_error(end: list[bytes | None]) -> None:
    script = ScriptedFeed([HEAD, http_chunk(insert_event(1)), END], end)
    with pytest.raises(errors.InvalidRequest) as caught:
        await read_changes(script, 2, lambda docs: docs.watch())
    assert caught.value.code == "compacted"


@pytest.mark.parametrize(("token", "asked"), [(None, ""), ("t0", "?since=t0")])
async def test_a_watch_disconnected_before_its_first_line_restarts(token: str | None, asked: str) -> None:
    script = ScriptedFeed([HEAD, None], [HEAD, http_chunk('{"op":"tok'), None], [HEAD, http_chunk(insert_event(1))])
    (change,) = await read_changes(script, 1, lambda docs: docs.watch(resume_after=token))
    assert change.token == "t1"
    assert script.asked == [asked] * 3


async def test_a_watch_that_never_gets_a_first_line_ends_after_its_timeout() -> None:
    script = ScriptedFeed(*[[HEAD, None] for _ in range(1000)])
    with pytest.raises(errors.RaftdocError):
        await read_changes(script, 1, lambda docs: docs.with_options(timeout_s=0.2).watch())
    assert script.answers


async def test_a_watch_on_an_unreachable_cluster_raises_unreachable() -> None:
    async with AsyncClient(["http://127.0.0.1:1"]) as client:
        with pytest.raises(errors.Unreachable):
            await anext(aiter(client.database("d").with_options(timeout_s=0.2).watch()))


async def test_a_watch_ends_when_its_client_is_closed() -> None:
    is_closed = asyncio.Event()

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(HEAD + http_chunk(insert_event(1)))
        await is_closed.wait()
        writer.write(http_chunk(insert_event(2)))

    async with run_servers(ScriptedServer(respond)) as urls:
        async with AsyncClient(urls) as client:
            watch = client["d"]["c"].watch()
            changes = aiter(watch)
            await anext(changes)
        is_closed.set()
        with pytest.raises(errors.InvalidUse, match="the client is closed"):
            await anext(changes)
    assert watch.token == "t1"


async def test_a_closed_client_does_not_wait_for_the_next_line_of_a_watch() -> None:
    async with run_servers(ScriptedServer(ScriptedFeed([HEAD, http_chunk(insert_event(1))]))) as urls:
        async with AsyncClient(urls) as client:
            changes = aiter(client["d"]["c"].watch())
            await anext(changes)
        with pytest.raises(errors.InvalidUse, match="the client is closed"):
            await asyncio.wait_for(anext(changes), HEARTBEAT_TIMEOUT_S - 1)


@pytest.mark.parametrize("end", [END, None], ids=["ended", "broken"])
async def test_watches_do_not_share_the_connection_pool_of_other_calls(end: bytes | None) -> None:
    feeds = ScriptedFeed(
        [HEAD, http_chunk(insert_event(1)), end],
        [HEAD, http_chunk(insert_event(2))],
        [HEAD, http_chunk(insert_event(3))],
    )
    used: set[asyncio.StreamWriter] = set()

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if "/changes" in request.path:
            await feeds(request, writer)
        else:
            used.add(writer)
            writer.write(http_response(200, b'{"_id":"a"}', fields='ETag: "1"\r\n'))

    async with (
        run_servers(ScriptedServer(respond)) as urls,
        AsyncClient(urls, ClientOptions(connections_max=1)) as client,
    ):
        docs = client["d"]["c"]
        async with aclosing(aiter(docs.watch())) as one:
            assert [(await anext(one)).token for _ in range(2)] == ["t1", "t2"]
            async with aclosing(aiter(docs.watch())) as other:
                assert (await anext(other)).token == "t3"
                assert list(await asyncio.gather(docs.get("a"), docs.get("a"))) == [{"_id": "a"}] * 2
    assert len(used) == 1


async def test_the_blocking_client_supports_watch() -> None:
    script = ScriptedFeed([HEAD, http_chunk(insert_event(1)), END], [HEAD, http_chunk(insert_event(2))])

    def read_first_two_tokens(urls: list[str]) -> list[str | None]:
        tokens = []
        with Client(urls) as client:
            watch = client.database("d").collection("c").watch()
            for change in watch:
                assert watch.token == change.token
                tokens.append(change.token)
                if len(tokens) == 2:
                    break
        return tokens

    async with run_servers(ScriptedServer(script)) as urls:
        assert await asyncio.to_thread(read_first_two_tokens, urls) == ["t1", "t2"]


@pytest.mark.parametrize(("interrupted", "token"), [(1, "t0"), (2, "t1")])
async def test_after_ctrl_c_a_watch_resumes_at_the_first_undelivered_change(interrupted: int, token: str) -> None:
    class InterruptingPortal(Portal):
        """Raises KeyboardInterrupt after a change has arrived, but before it is handed to the caller."""

        count = 0

        def run(self, awaitable: Awaitable[T]) -> T:
            result = super().run(awaitable)
            self.count += 1
            # The first call opens the feed.
            if self.count == 1 + interrupted:
                raise KeyboardInterrupt
            return result

    def watch_until_interrupted(urls: list[str]) -> str | None:
        with Client(urls) as client:
            client._portal = InterruptingPortal()
            watch = client["d"]["c"].watch()
            with pytest.raises(KeyboardInterrupt):
                for _ in watch:
                    pass
            return watch.token

    quiet = {"op": "token", "token": "t0"}
    async with run_servers(
        ScriptedServer(ScriptedFeed([HEAD, http_chunk(quiet, insert_event(1), insert_event(2)), END]))
    ) as urls:
        assert await asyncio.to_thread(watch_until_interrupted, urls) == token


async def test_a_stream_can_be_closed_while_a_cancelled_read_is_still_unwinding() -> None:
    """Otherwise Ctrl-C would raise a different error, and `raftdoc watch` would not print its resume hint."""

    async def stream() -> AsyncIterator[int]:
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            # Cleanup takes several loop iterations, as it does for a hedged call.
            await asyncio.sleep(0)
            await asyncio.sleep(0)

    items = stream()
    assert await _next_or_none(items) == 1
    read = asyncio.create_task(_next_or_none(items))
    await asyncio.sleep(0)
    read.cancel()
    await _close_async_generator(items)
    with pytest.raises(asyncio.CancelledError):
        await read
    assert await _next_or_none(items) is None


@pytest.mark.parametrize("arguments", [{"snapshot": 1}, {"resume_after": 7}, {"filter": [1]}])
async def test_invalid_watch_arguments_are_rejected_before_anything_is_sent(arguments: dict[str, Any]) -> None:
    async with AsyncClient(["http://127.0.0.1:1"]) as client:
        with pytest.raises(errors.InvalidUse):
            client.database("d").collection("c").watch(**arguments)


async def test_the_topology_is_refreshed_after_a_node_closes_a_watch_connection() -> None:
    script = ScriptedFeed([HEAD, http_chunk(insert_event(1)), END], [HEAD, http_chunk(insert_event(2))])
    server = ScriptedServer(script)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        async with aclosing(aiter(client["d"]["c"].watch())) as changes:
            await anext(changes)
            asked_count = server.cluster_asked_count
            await server.abort_connections()
            await anext(changes)
        assert server.cluster_asked_count > asked_count


async def test_a_token_that_does_not_fit_in_the_url_is_sent_as_a_header() -> None:
    token, requests = "t" * 3000, []
    script = ScriptedFeed(
        [HEAD, http_chunk({**insert_event(1), "token": token}), END], [HEAD, http_chunk(insert_event(2)), END]
    )

    async def serve(request: Received, writer: asyncio.StreamWriter) -> None:
        requests.append(request)
        await script(request, writer)

    async with run_servers(ScriptedServer(serve)) as urls, AsyncClient(urls) as client:
        async for change in client["d"]["c"].watch({"note": "x" * 8000}):
            if change.id == "2":
                break
    first, second = requests
    assert (second.path, second.fields.get("last-event-id")) == (first.path, token)


async def test_session_reads_are_at_least_as_fresh_as_changes_seen_by_its_watch() -> None:
    found: list[bytes | None] = [http_response(200, b'{"_id":"1"}')]
    server = ScriptedServer(ScriptedFeed([HEAD, http_chunk(insert_event(1))], found, found, found, found))
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        mine = client.with_options(session=client.session(), consistency="stale", max_staleness_ms=200)
        docs = mine["d"]["c"]
        async with aclosing(aiter(docs.watch())) as changes:
            await anext(changes)
            await docs.get("1")
        await docs.with_options(consistency="snapshot", max_staleness_ms=None).get("1")
        await docs.with_options(session=client.session()).get("1")
        await mine["other"]["c"].get("1")
    asked = [request.fields for request in server.received[1:]]
    assert [fields.get("raftdoc-consistency") for fields in asked] == [None, "snapshot", "stale", "stale"]
    assert "raftdoc-max-staleness" not in asked[0]


@pytest.mark.processes
@pytest.mark.one_node
def test_a_watch_reports_the_write_that_follows_it(raftdoc_cluster: LocalCluster, raftdoc_database: Database) -> None:
    async def watch_and_write() -> list[Any]:
        async with AsyncClient(raftdoc_cluster.urls) as client:
            jobs = client[raftdoc_database.name]["jobs"]
            own = jobs.watch()
            await jobs.put("own", {})
            awaited = await jobs.watch()
            raftdoc_database["jobs"].put("other", {})
            async with aclosing(aiter(own)) as first, aclosing(aiter(awaited)) as second:
                return [(await anext(first)).id, (await anext(second)).id]

    watches = raftdoc_database.watch(), raftdoc_database["jobs"].watch()
    assert all(watch.token for watch in watches)
    assert asyncio.run(watch_and_write()) == ["own", "other"]
    assert [next(iter(watch)).id for watch in watches] == ["own", "own"]


async def test_watch_that_cannot_open_delays_no_write_to_another_database() -> None:
    is_written = asyncio.Event()

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.method == "GET":
            await is_written.wait()
        writer.write(http_response(200, b"{}"))

    async with run_servers(ScriptedServer(respond)) as urls, AsyncClient(urls, timeout_s=5) as client:
        client["stuck"]["c"].watch()
        started_s = asyncio.get_running_loop().time()
        assert await client["other"]["c"].delete("a")
        is_written.set()
        assert asyncio.get_running_loop().time() - started_s < 1


@pytest.mark.one_node
def test_watch_with_until_ends_there_and_its_token_continues(raftdoc_database: Database) -> None:
    jobs = raftdoc_database["jobs"]
    token = jobs.watch().token
    for ids in (["a", "b"], [], ["c"]):
        for id in ids:
            jobs.put(id, {})
        until = raftdoc_database.snapshot()
        raftdoc_database["other"].put("later", {})
        changes = jobs.watch(resume_after=token, until=until)
        assert [change.id for change in changes] == ids
        token = changes.token
    assert list(raftdoc_database.watch(until=until)) == []
    with pytest.raises(errors.InvalidUse, match="until must be"):
        jobs.watch(until="")
