"""A simulated operator who performs a rolling upgrade while everything else is running.

Each older node is restarted with the newer release. Some of them are rolled back once. The operator then finishes the
upgrade, and retries that request because it is rejected while any node is not ready. An older node stops at any command
that it does not support, and at a directory with a newer format. So any feature that is used too early is
detected.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import NS_PER_MS
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.gateway import (
    CALL_ERRORS,
)
from raftdoc.simulation.nodes.process import SimulatedMachine

TIMEOUT_MS: Final = 3000
RETRY_INTERVAL_S: Final = 0.2
ROLLBACK_PROBABILITY: Final = 0.3


class UpgradeOperator:
    def __init__(self, world: ActorWorld, random: Random) -> None:
        self._world = world
        self._random = random

    async def run(self) -> None:
        """Upgrade the older nodes one by one, then finish the upgrade."""
        older = [machine for machine in self._world.machines.values() if machine.level_max < CLUSTER_VERSION_MAX]
        if not older:
            return
        for machine in older:
            level = machine.level_max
            await self._restart(machine, CLUSTER_VERSION_MAX)
            if self._random.random() < ROLLBACK_PROBABILITY:
                self._world.increment_counter("downgrades")
                await self._restart(machine, level)
                await self._restart(machine, CLUSTER_VERSION_MAX)
        await self._finish_upgrade()
        self._world.increment_counter("upgrades")

    async def _restart(self, machine: SimulatedMachine, level: int) -> None:
        """Restart a machine with the release for `level`. If its process is paused, wait until it resumes."""
        await asyncio.sleep(self._random.uniform(0.5, 3) * RETRY_INTERVAL_S)
        machine.level_max = level
        while (process := self._world.processes.get(machine.id)) is not None and process.level_max != level:
            if not process.is_paused:
                self._world.stop(process, self._random.randrange(5, 500) * NS_PER_MS)
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _finish_upgrade(self) -> None:
        """Retry the request to finish the upgrade until it succeeds."""
        while True:
            await asyncio.sleep(RETRY_INTERVAL_S)
            via = self._random.choice(self._world.addresses())
            with suppress(*CALL_ERRORS):
                await self._world.gateway.request(via, lambda on, request: on.finish_upgrade(request), TIMEOUT_MS)
                return
