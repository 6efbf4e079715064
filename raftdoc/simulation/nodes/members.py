"""Adds and removes nodes while everything else is running. Node ids are never reused."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Final

from raftdoc.cluster.descriptions import JoiningNode
from raftdoc.errors import LimitReached, MembershipRefused
from raftdoc.ids import NodeId
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.gateway import (
    CALL_ERRORS,
    DatabaseAction,
)
from raftdoc.simulation.nodes.process import SimulatedMachine

JOINS_MAX: Final = 2
TIMEOUT_MS: Final = 3000
RETRY_INTERVAL_S: Final = 0.3


class MembershipChanger:
    def __init__(self, world: ActorWorld, random: Random, founder_count: int) -> None:
        self._world = world
        self._random = random
        self._founder_count = founder_count
        self._joins_left = JOINS_MAX
        self._replaced: set[NodeId] = set()
        self.is_joining = False

    def add_node(self) -> None:
        """Make a new machine request to join until it gets a response, and start it if it is accepted."""
        if self._joins_left and not self.is_joining:
            self._joins_left -= 1
            self.is_joining = True
            self._world.spawn(self._join(self._world.add_machine()))

    def remove_random_node(self, random: Random) -> None:
        """Request the removal of a random node, if there are more nodes than the cluster started with."""
        machines = [machine for machine in self._world.machines.values() if not machine.is_removed]
        if len(machines) > self._founder_count:
            self._world.spawn(self._remove(random.choice(machines).id))

    def replace_node(self, node: NodeId) -> None:
        """Start removing a node, and make a new machine join while that node is leaving."""
        if self._joins_left:
            self._world.spawn(self._remove(node, is_replaced=True))

    def replace_node_in_region(self, node: NodeId) -> None:
        """Add a node in the zone of another, and then remove the other. So no region ever has fewer nodes."""
        if self._joins_left and not self.is_joining and node not in self._replaced:
            self._joins_left -= 1
            self.is_joining = True
            self._replaced.add(node)
            self._world.spawn(self._join_and_remove(self._world.add_machine(self._world.machines[node]), node))

    async def _join_and_remove(self, machine: SimulatedMachine, node: NodeId) -> None:
        await self._join(machine)
        # A removal is rejected while the new node is still joining.
        while machine.id in self._world.machines and not self._world.is_calm:
            if await self._try_remove(node):
                return
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _join(self, machine: SimulatedMachine) -> None:
        joining = machine.join_request()
        try:
            while not await self._try_join(joining):  # noqa: ASYNC110
                await asyncio.sleep(RETRY_INTERVAL_S)
        except (MembershipRefused, LimitReached):
            self._world.increment_counter("joins_refused")
        else:
            self._world.increment_counter("joins")
            self._world.admit(machine)
        finally:
            self.is_joining = False

    async def _try_join(self, joining: JoiningNode) -> bool:
        """Send one join request. Return False if no node responded."""
        try:
            await self._call_random_node(lambda on, request: on.add_member(request, joining))
        except (MembershipRefused, LimitReached):
            raise
        except CALL_ERRORS:
            return False
        return True

    async def _remove(self, node: NodeId, *, is_replaced: bool = False) -> None:
        if await self._try_remove(node) and is_replaced:
            self.add_node()

    async def _try_remove(self, node: NodeId) -> bool:
        try:
            await self._call_random_node(lambda on, request: on.remove_member(request, node))
        except CALL_ERRORS:
            self._world.increment_counter("removes_failed")
            return False
        self._world.increment_counter("removes")
        return True

    async def _call_random_node(self, act: DatabaseAction) -> None:
        await self._world.gateway.request(self._random.choice(self._world.addresses()), act, TIMEOUT_MS)
