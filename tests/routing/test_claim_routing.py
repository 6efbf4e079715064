"""Claims of unique keys are routed only by a record that has the database's shards."""

from __future__ import annotations

import pytest

from raftdoc.routing.claims import ClaimRetryNeeded
from tests.database.world import InProcessCluster


async def test_claim_waits_until_the_node_knows_that_its_database_was_split() -> None:
    """The primary shard can require claims before this node's catalog has the shards."""
    async with InProcessCluster(1) as world:
        database, request = world.database("n1"), world.request()
        _, undivided = await database.create_database(request, "shop", {})
        shards = database.components.router.claim_shard_access(undivided.group, request.deadline_ns)
        with pytest.raises(ClaimRetryNeeded):
            shards.locate(7)
