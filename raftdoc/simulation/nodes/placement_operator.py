"""A simulated operator who changes placements, and drains and replaces nodes, in a cluster with regions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from random import Random
from typing import Final

from raftdoc.database.database import Database
from raftdoc.errors import InvalidRequest
from raftdoc.ids import NodeId
from raftdoc.placement import PlacementPolicy
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.gateway import (
    CALL_ERRORS,
    DatabaseAction,
)
from raftdoc.simulation.nodes.process import SimulatedProcess

TIMEOUT_MS: Final = 1500
CHANGE_RETRIES: Final = 3
REPLICA_COUNTS: Final = (1, 3, 3, 4, 5, 5)
"""Repeated in proportion to their weight."""


class PlacementOperator:
    """Sends requests, and may give up on them. The checks read the catalog to see which ones took effect."""

    def __init__(self, world: ActorWorld) -> None:
        self._world = world
        self.pending_count = 0

    def change_placement(self, via: SimulatedProcess, random: Random) -> None:
        """Give a random database a random policy, whether or not it has reached its last one."""
        names = sorted(via.directory.catalog.databases)
        if not names:
            return
        name, plan = random.choice(names), self._world.plan
        node_counts = Counter(region for region, _ in plan.localities)
        change = (random.choice(plan.policies) if plan.policies else random_policy(random, node_counts))._asdict()
        nodes = [via.id, *random.choices(self._world.addresses(), k=CHANGE_RETRIES)]
        self._send(nodes, "placements_changed", lambda on, request: on.change_placement(request, name, change))

    def drain(self, via: SimulatedProcess, node: NodeId, *, undo: bool) -> None:
        async def drain_unless_leaving(on: Database, request: Request) -> None:
            try:
                await on.drain_member(request, node, undo=undo)
            except InvalidRequest:
                # The node's replacement runs concurrently, and may have started its removal.
                if (await on.get_member(request, node)).state not in ("leaving", "removed"):
                    raise

        self._send([via.id], "drains_undone" if undo else "drains", drain_unless_leaving)

    def _send(self, nodes: list[NodeId], counter: str, act: DatabaseAction) -> None:
        self.pending_count += 1
        self._world.spawn(self._try_each_node(nodes, counter, act))

    async def _try_each_node(self, nodes: list[NodeId], counter: str, act: DatabaseAction) -> None:
        for node in nodes:
            if await self._try_call(node, act):
                self._world.increment_counter(counter)
                break
        self.pending_count -= 1

    async def _try_call(self, via: NodeId, act: DatabaseAction) -> bool:
        try:
            await self._world.gateway.request(via, act, TIMEOUT_MS)
        except InvalidRequest:
            # The founders can meet every policy that is sent, and a node leaves only after its successor has joined.
            raise
        except CALL_ERRORS:
            return False
        return True


def random_policy(random: Random, node_counts: Mapping[str, int]) -> PlacementPolicy:
    """Return a policy that regions with these numbers of nodes can meet."""
    regions = random.sample(list(node_counts), min(len(node_counts), random.choice((1, 2, 3, 3, 4))))
    home = random.choice(["", *regions, *regions])
    # Leave a node for a voter in each of the voters' regions.
    readers = {
        region: 1 for region, count in node_counts.items() if count > (region in regions) and random.random() < 0.3
    }
    capacity = sum(node_counts[region] - readers.get(region, 0) for region in regions)
    is_limited = len(regions) < len(node_counts) or random.random() < 0.5
    return PlacementPolicy(
        random.choice([count for count in REPLICA_COUNTS if count <= capacity]),
        tuple(regions) if is_limited else (),
        home,
        tuple(sorted(readers.items())),
    )
