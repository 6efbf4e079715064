"""Nodes that share no database group exchange few Pings, and still learn in time what they need from each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, PEER_SILENCE_MS_MAX
from raftdoc.node.staleness import SPARSE_PING_ROUNDS
from raftdoc.placement import parse_policy
from raftdoc.wire.messages import Ping
from tests.database.virtual_time import let_pass
from tests.node.in_cluster.test_cut_links import FaultyCluster

ROUND_S = HEARTBEAT_INTERVAL_MS / 1000


@asynccontextmanager
async def cluster_with_outsider() -> AsyncIterator[tuple[FaultyCluster, NodeId, NodeId, NodeId]]:
    """Yield a cluster, two hosts of its only database, and a node without a replica."""
    async with FaultyCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        await let_pass(1)
        hosts = [id for id in world.ids if len(world.node(id).replicas) > 1]
        yield world, hosts[0], hosts[1], next(id for id in world.ids if id not in hosts)


async def test_only_peers_with_a_shared_group_get_every_ping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster_with_outsider() as (world, host, neighbour, outsider):
        node, counts, round_count = world.node(host), Counter[NodeId | None](), 4 * SPARSE_PING_ROUNDS
        send = node.send

        def count_and_send(peer: NodeId, group: Any, message: Any) -> None:
            counts[peer] += type(message) is Ping
            send(peer, group, message)

        monkeypatch.setattr(node, "send", count_and_send)
        await let_pass(round_count * ROUND_S)
        assert counts[neighbour] >= round_count - 1
        assert 0 < counts[outsider] <= round_count // 2
        assert not node.relays.list_suspect_links()


async def test_every_peer_learns_within_one_round_that_a_catalog_entry_was_applied() -> None:
    async with cluster_with_outsider() as (world, host, _, outsider):
        for number in range(SPARSE_PING_ROUNDS):
            machine = world.node(outsider).replicas[CATALOG_GROUP].machine
            await world.database(outsider).create_database(
                world.request(), f"d{number}", {}, parse_policy({"replicas": 1})
            )
            index = machine.applied_index
            await let_pass(1.4 * ROUND_S)
            assert world.node(host).staleness.applied_index(outsider, CATALOG_GROUP) >= index


async def test_peer_without_a_shared_group_counts_as_silent_as_early_as_any_other() -> None:
    async with cluster_with_outsider() as (world, host, _, outsider):
        world.cut([link for id in world.ids for link in ((id, outsider), (outsider, id))], is_silent=True)
        await let_pass(PEER_SILENCE_MS_MAX / 1000 + 2 * ROUND_S)
        assert world.node(host).staleness.silent_peers() == {outsider}
