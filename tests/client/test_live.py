"""The client rebuilds results from edits, reconnects with whole results, and tells when a state has its own writes."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing, closing
from typing import Any

import pytest

from raftdoc import AsyncClient, Client, LiveState
from raftdoc.client import errors
from raftdoc.client.options import Session
from tests.benchmarks.measure_live import find_serving_nodes
from tests.client.scripted import Received, ScriptedServer, run_servers
from tests.support.forked import QUICK_FAILOVER, ForkedCluster

HEAD = b"HTTP/1.1 200 OK\r\nRaftdoc-Node: n1\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
A, B = {"_id": "a"}, {"_id": "b"}
QUERIES = {"q": {"collection": "c"}}


def event(name: str, **data: Any) -> bytes:
    text = f":\n\nevent: {name}\ndata: {json.dumps(data)}\n\n".encode()
    return b"%x\r\n%b\r\n" % (len(text), text)


def problem(status: int, code: str) -> dict[str, Any]:
    return {"status": status, "code": code, "detail": code, "retryable": status == 503, "outcome": "not_applied"}


async def test_results_are_rebuilt_from_edits_across_reconnections_until_an_error_is_final() -> None:
    steps: asyncio.Queue[bytes] = asyncio.Queue()

    async def serve(_: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(HEAD)
        while b"event: problem" not in (step := await steps.get()):
            writer.write(step)
        writer.write(step + b"0\r\n\r\n")

    async with run_servers(ScriptedServer(serve)) as urls, AsyncClient(urls) as client:
        states = aiter(client.database("d").live(QUERIES))

        async def read(*events: bytes) -> LiveState:
            for each in events:
                steps.put_nowait(each)
            return await anext(states)

        first = await read(event("state", index="1:5", results={"q": [B]}))
        first["q"][0]["changed"] = "by the program"
        heartbeat = event("state", index="1:6", results={})
        assert await read(heartbeat, event("state", index="1:7", results={"q": [A, [0, 1]]})) == {"q": [A, B]}
        failed = await read(event("state", index="1:8", results={}, errors={"q": problem(403, "access_denied")}))
        with pytest.raises(errors.AccessDenied):
            failed["q"]
        again = await read(
            event("problem", **problem(503, "draining")), event("state", index="1:9", results={"q": [A]})
        )
        assert (again, again.changed, again.errors) == ({"q": [A]}, {"q"}, {})
        with pytest.raises(errors.LoginRequired):
            await read(event("problem", **problem(401, "login_required")))


@pytest.mark.parametrize(
    ("written", "snapshot", "is_included"),
    [
        ("5:9", "5:9", True),
        ("5:9", "5:8", False),
        ("5:9,7:3,0:40", "5:9,6:1,7:3", True),
        ("5:9,7:3", "5:10,6:1,7:2", False),
        ("6:99", "5:1,8:1,9:1", True),
        ("8:1", "5:1,6:99,7:99", False),
    ],
)
def test_a_snapshot_includes_a_write_by_its_indexes_also_across_a_split(
    written: str, snapshot: str, is_included: bool
) -> None:
    session = Session()
    session.note(written, "d")
    session.note("77:1", "other")
    assert session.is_included_in(snapshot, "d") is is_included


@pytest.mark.processes
async def test_live_queries_continue_after_their_node_is_killed() -> None:
    with ForkedCluster(nodes=3, settings=QUICK_FAILOVER) as cluster:
        async with AsyncClient(cluster.urls) as client:
            shop = (await client.create_database("shop")).with_options(session=client.session())
            queries = {"newest": {"collection": "orders", "sort": [("n", -1)], "limit": 1}}
            async with aclosing(aiter(shop.live(queries))) as states:
                assert await anext(states) == {"newest": []}
                (serving,) = await asyncio.to_thread(find_serving_nodes, cluster)
                cluster.kill(serving)
                await shop["orders"].put("a", {"n": 1})
                await shop["carts"].put("a", {})
                while not (state := await anext(states)).has_own_writes:
                    continue
                assert state == {"newest": [A | {"n": 1}]}
        with Client(cluster.urls) as client, closing(client.database("shop").live(queries)) as states:
            assert await asyncio.to_thread(next, states) == state
