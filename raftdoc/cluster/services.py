"""The objects of the lower layers that most components of `cluster` and `database` depend on."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from random import Random
from typing import Any

from raftdoc.node.background_tasks import BackgroundTasks
from raftdoc.node.node import Node
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import SpawnTask
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.retries import RoutingRetries
from raftdoc.routing.router import Router
from raftdoc.telemetry.metrics import Registry


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeServices:
    """Each node has one instance, which is the first argument of a component's constructor.

    The constructor copies the services that the component uses, so it still lists the component's dependencies. Do not
    add components here: passing those explicitly keeps their dependencies free of cycles.
    """

    node: Node
    directory: ClusterDirectory
    leaders: LeaderTracker
    router: Router
    placements: PlacementResolver
    retries: RoutingRetries
    dispatcher: RpcDispatcher
    background_tasks: BackgroundTasks
    start_task: SpawnTask
    """See `DetachedTasks.start`."""
    registry: Registry
    random: Random


class DetachedTasks:
    """Owns the tasks that no caller awaits, and cancels them when the node stops."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopped = False

    async def run(self) -> None:
        """Wait until cancelled, and then cancel all tasks."""
        try:
            await asyncio.Event().wait()
        finally:
            self._is_stopped = True
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task, unless the node is stopping. Other nodes complete any work that it leaves undone."""
        if self._is_stopped:
            work.close()
            return
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            # Re-raise an unexpected error, so that the event loop reports it.
            task.result()
