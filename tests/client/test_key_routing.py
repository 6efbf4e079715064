"""The client sends a request that names one value of a shard key to the leader of its shard."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from raftdoc.client.topology import Topology
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster


@pytest.mark.extended
async def test_only_the_first_request_for_a_value_takes_a_hop(monkeypatch: pytest.MonkeyPatch) -> None:
    served: list[tuple[str | None, str | None]] = []
    note = Topology.note

    def record(topology: Any, node: Any, database: Any, head: Any, *more: Any) -> None:
        served.append((head.get_header("Raftdoc-Node"), head.get_header("Raftdoc-Leader")))
        note(topology, node, database, head, *more)

    monkeypatch.setattr(Topology, "note", record)
    async with InProcessCluster(3) as world, AsyncExitStack() as stack:
        await world.database("n1").create_database(world.request(), "desk", {"parts": 3})
        urls = []
        for name, member in world.members.items():
            server = HttpServer(world.database(name), HttpSettings(), Registry(), member.fatal.append)
            await server.start("127.0.0.1", 0)
            stack.push_async_callback(server.close, drain_s=5)
            urls.append(f"http://127.0.0.1:{server.port}")
        client = await stack.enter_async_context(AsyncClient(urls, options=ClientOptions(discover=False)))
        tickets = await client.database("desk").create_collection("tickets", {"shard_key": "größe"})
        values = [{"größe": value} for value in (*"abcdef", 1, 2.5)]
        for each in values * 2:
            await tickets.insert_one(each)
        served.clear()
        for each in values:
            await tickets.insert_one(each)
        for each in values:
            await tickets.find_one(each)
        for each in values:
            await tickets.update_one(each, {"$inc": {"n": 1}})
        for each in values:
            await tickets.aggregate([{"$match": each}])
    assert all(node == leader for node, leader in served), served
    assert len({*served}) > 1
