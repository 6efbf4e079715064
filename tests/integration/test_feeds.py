"""On real nodes, a change feed delivers every write exactly once, whichever node dies."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.client.client import AsyncClient
from tests.support.forked import QUICK_FAILOVER, ForkedCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.long
async def test_a_watch_misses_nothing_and_repeats_nothing_while_each_node_is_killed() -> None:
    with ForkedCluster(nodes=3, settings=QUICK_FAILOVER) as cluster:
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
                # Wait for the end of the snapshot, which delivers existing documents in id order instead of write
                # order.
                await is_ready.wait()
                # Killing every node in turn includes the node that serves the feed.
                for node in cluster.nodes:
                    await write(*[f"before-{node}-{number}" for number in range(50)])
                    await asyncio.to_thread(cluster.kill, node)
                    await write(*[f"without-{node}-{number}" for number in range(50)])
                    await asyncio.to_thread(cluster.start, node)
                await write("last")
            assert heard == written
