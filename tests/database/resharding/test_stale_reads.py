"""A replica that has missed a split never answers a stale read."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.database.store import find_first_page, get_document_or_none
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.node import peer_messages
from raftdoc.node.node import Node
from raftdoc.routing.requests import Request
from tests.database.resharding.shop import NAME, ShopFixture
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


@pytest.mark.parametrize("missed", ["new shards", "primary shard"])
async def test_a_replica_that_missed_a_split_forwards_stale_reads_or_fails(
    monkeypatch: pytest.MonkeyPatch, missed: str
) -> None:
    async with InProcessCluster() as world:
        shop = ShopFixture(world)
        ids = await shop.create(1, 20)
        primary, step = shop.record.group, peer_messages._step_replica
        leaders = {world.node("n1").replicas[group].core.leader for group in (CATALOG_GROUP, primary)}
        behind = NodeId(min(set(world.ids) - leaders))
        shop.node = min(leaders)
        await let_pass(1)

        def lose_entries(node: Node, peer: NodeId, group: int, message: Any, now_ns: int) -> None:
            is_missed = group == primary if missed == "primary shard" else group > primary
            if node.node != behind or not is_missed:
                step(node, peer, group, message, now_ns)

        def stale_request() -> Request:
            return world.request(timeout_ms=1000)._replace(consistency="stale")

        monkeypatch.setattr(peer_messages, "_step_replica", lose_entries)
        await shop.split(3)
        await let_pass(1)
        database = world.database(behind)
        assert len((await find_first_page(database, stale_request(), NAME, "orders", {}))[0]) == len(ids)
        assert await get_document_or_none(database, stale_request(), NAME, "orders", ids[0]) is not None
        assert [each.document_count for each in await database.list_collections(stale_request(), NAME)] == [len(ids)]

        for other in set(world.ids) - {behind}:
            world.hub.cut(behind, other)
        with pytest.raises(TRANSIENT_ERRORS):
            await database.list_collections(stale_request(), NAME)
