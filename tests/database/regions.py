"""A cluster in several regions, whose links between regions are delayed in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import orjson

from raftdoc.ids import GroupId, NodeId
from raftdoc.placement import parse_policy, parse_policy_change
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import GroupRecord
from raftdoc.transport.memory import MemoryHub, MemoryTransport
from tests.database.world import InProcessCluster

ROUND_TRIP_S = 0.04
"""Between any two regions. The election timeout of these clusters leaves no room for more."""


class RegionalCluster(InProcessCluster):
    """The nodes n1 to n3 are in `eu`, and have the votes of the database `shop`."""

    def __init__(self, others: Sequence[str], **options: Any) -> None:
        super().__init__(3 + len(others), localities=["eu", "eu", "eu", *others], **options)
        self.hub = MemoryHub(self._schedule)

    def _schedule(self, callback: Callable[..., object], *arguments: Any) -> None:
        loop = asyncio.get_running_loop()
        ends = [each.node for each in arguments[:2] if isinstance(each, MemoryTransport)]
        if len({self.members[node].region for node in ends}) > 1:
            loop.call_later(ROUND_TRIP_S / 2, callback, *arguments)
        else:
            loop.call_soon(callback, *arguments)

    async def create_shop(self, read_replicas: dict[str, int], **options: object) -> None:
        """Create the database, and wait until its read replicas serve."""
        policy = parse_policy({"regions": ["eu"], "read_replicas": read_replicas})
        await self.database("n1").create_database(self.request(), "shop", options, policy)
        await self.wait_for_read_replicas(sum(read_replicas.values()))

    async def change_placement(self, **fields: object) -> None:
        await self.database("n1").change_placement(self.request(), "shop", parse_policy_change(fields))

    def records(self) -> list[GroupRecord]:
        """Return the records of the primary shard and of the current shards."""
        catalog = self.processes[NodeId("n1")].directory.catalog
        database = catalog.databases["shop"]
        return [catalog.groups[group] for group in (database.group, *database.parts)]

    @property
    def group(self) -> GroupId:
        return self.records()[0].group

    def serves(self, node: NodeId, group: GroupId) -> bool:
        return node in self.processes and self.processes[node].directory.group_replica(group) is not None

    async def wait_for_read_replicas(self, count: int, *, but: str = "", timeout_s: float = 20) -> None:
        """Wait until no group moves, and each has this many serving read replicas, none of them on the node `but`."""

        def is_placed(record: GroupRecord) -> bool:
            serving = [node for node in record.read_replicas if self.serves(node, record.group)]
            return not record.wanted and len(serving) == len(record.read_replicas) == count and but not in serving

        await self.wait_until("the read replicas serve", lambda: all(map(is_placed, self.records())), timeout_s)

    async def wait_for_quiescence(self, nodes: Sequence[str]) -> None:
        await self.wait_until(
            "the group is quiescent", lambda: all(self.node(id).replicas[self.group].core.is_quiescent for id in nodes)
        )

    async def put(self, id: str, value: int = 0, *, on: str = "n1", padding: int = 0) -> Request:
        request, body = self.request(), b'{"_id":"%s","v":%d,"p":"%s"}' % (id.encode(), value, b"x" * padding)
        await self.database(on).put_document(request, "shop", "orders", id, body, if_match=None, if_none_match=False)
        return request

    async def get(self, id: str, *, on: str, **terms: Any) -> tuple[int | None, float]:
        """Return the value of a document, and the virtual time that the read took."""
        loop = asyncio.get_running_loop()
        started_s, request = loop.time(), self.request()._replace(**terms)
        found = await maybe_await(self.database(on).get_document(request, "shop", "orders", id))
        return None if found is None else orjson.loads(found.body)["v"], loop.time() - started_s
