"""Real nodes: who follows a collection hears of every write once, whichever node dies."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.client.client import AsyncClient
from raftdoc.testing import LocalCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.extended
async def test_a_watch_misses_nothing_and_repeats_nothing_while_each_node_is_killed() -> None:
    with LocalCluster(nodes=3) as cluster:
        async with AsyncClient(cluster.urls) as client:
            orders = (await client.create_database("shop")).collection("orders").with_options(timeout_s=60)
            heard: list[object] = []
            written: list[object] = []
            is_ready = asyncio.Event()

            async def follow() -> None:
                async for change in orders.watch(snapshot=True):
                    if change.operation == "ready":
                        is_ready.set()
                    else:
                        heard.append((change.operation, change.id))
                    if change.id == "last":
                        return

            async def write(*ids: str) -> None:
                for id in ids:
                    await orders.put(id, {"n": len(written)})
                    written.append(("insert", id))

            await write("first")
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(follow())
                # Documents that are there already come in the order of their ids, not in that of the writes.
                await is_ready.wait()
                # The node that the feed comes from is one of them.
                for node in cluster.nodes:
                    await write(*[f"before-{node}-{number}" for number in range(50)])
                    await asyncio.to_thread(cluster.kill, node)
                    await write(*[f"without-{node}-{number}" for number in range(50)])
                    await asyncio.to_thread(cluster.start, node)
                await write("last")
            assert heard == written
