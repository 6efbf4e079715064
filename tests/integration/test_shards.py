"""A sharded database on real nodes: created, written while a node dies, read from every node, and dropped."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.integration.processes import FAST, Cluster, wait_until
from tests.integration.test_failover import Writers, list_document_ids, read_etags

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

SHARD_COUNT = 4


@pytest.mark.long
async def test_writes_to_all_shards_survive_a_node_failure(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        first = cluster.nodes[0]
        await cluster.create_database("shop", parts=SHARD_COUNT)
        writers = Writers(cluster, 8)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(writers.run())
            await writers.wait_for_writes(300)
            first.kill()
            await writers.wait_for_writes(900)
            writers.stop()
        first.start()
        await cluster.wait_until_ready()
        for node in cluster.nodes:
            # A write that was applied twice despite its idempotency key would have changed the document's revision.
            assert await read_etags(cluster, node, writers.acknowledged) == writers.acknowledged, node.id
            assert await list_document_ids(cluster, node) == set(writers.acknowledged), node.id
        status, shop, _ = await cluster.request(first, "GET", "/v1/dbs/shop")
        counts = [part["document_count"] for part in shop["parts"]]
        assert (sum(counts), min(counts) > 0) == (len(writers.acknowledged), True)
        status, _, _ = await cluster.request(first, "DELETE", "/v1/dbs/shop")
        assert status == 204

        async def is_gone() -> bool:
            _, shown, _ = await cluster.request(first, "GET", "/v1/cluster")
            return [group["id"] for group in shown["groups"]] == [0]

        await wait_until("all groups are gone", is_gone)
