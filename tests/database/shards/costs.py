"""Counts the RPCs and the log entries that a driver's commands cause in a sharded database."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Any, NamedTuple

from raftdoc.gateway.connection import GatewayConnection
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import GroupId, NodeId
from raftdoc.routing.dispatcher import Handler
from raftdoc.routing.requests import Request
from raftdoc.telemetry.metrics import Registry
from tests.database.test_call_budgets import SESSION, LoopbackTransport
from tests.database.world import InProcessCluster
from tests.gateway.wire import body_section, decode_response, op_msg

SHARD_COUNTS = [4, 16, 64]


class Cost(NamedTuple):
    rpcs: dict[str, int]
    """The handlers that ran, by the name of their RPC. A local call counts too, because it may be remote elsewhere."""
    shard_entries: int = 0
    primary_entries: int = 0


class MeteredDatabase:
    """The database `shop`, through a driver's connection to each node."""

    def __init__(self, world: InProcessCluster) -> None:
        self.world = world
        self.record = world.processes[NodeId("n1")].directory.catalog.databases["shop"]
        self.groups_asked: set[GroupId | None] = set()
        """The groups that have run a handler during the last `measure`."""
        self._rpcs = Counter[str]()
        self._connections: dict[str, LoopbackTransport] = {}
        for id, process in world.processes.items():
            gateway = GatewayServer(
                process.database, GatewaySettings(), Registry(), Random(id), world.members[id].fatal.append
            )
            self._connections[id] = LoopbackTransport(GatewayConnection(gateway, 1))
            dispatcher = process.database.components.dispatcher
            for handlers in (dispatcher._here, dispatcher._for_peers):
                handlers.update({name: partial(self._count, name, each) for name, each in handlers.items()})

    def _count(self, name: str, handler: Handler, request: Request, *arguments: Any) -> Any:
        self._rpcs[name] += 1
        self.groups_asked.add(request.shard)
        return handler(request, *arguments)

    async def send(self, database: str = "shop", on: str = "n1", /, **command: Any) -> dict[str, Any]:
        message = op_msg(body_section({**command, "lsid": command.get("lsid", SESSION), "$db": database}))
        # The body follows the header, the flags and the kind of the section.
        return decode_response((await self._connections[on].exchange(message))[21:])

    async def run(self, database: str = "shop", on: str = "n1", /, **command: Any) -> Any:
        """Send a command that must succeed. Return its documents if it has a cursor, and otherwise its response."""
        response = await self.send(database, on, **command)
        assert response["ok"], response
        assert "writeErrors" not in response, response
        return response["cursor"]["firstBatch"] if "cursor" in response else response

    async def measure(self, act: Callable[[], Awaitable[object]], warm_up_count: int = 1) -> Cost:
        """Return the cost of `act`, once it has filled the caches."""
        for _ in range(warm_up_count):
            await act()
        self._rpcs.clear()
        self.groups_asked.clear()
        before = self._list_last_indexes()
        await act()
        primary, *shards = [after - start for start, after in zip(before, self._list_last_indexes(), strict=True)]
        return Cost(dict(self._rpcs), sum(shards), primary)

    def _list_last_indexes(self) -> list[int]:
        nodes = [process.node for process in self.world.processes.values()]
        return [
            max(node.replicas[group].machine.applied_index for node in nodes if group in node.replicas)
            for group in (self.record.group, *self.record.parts)
        ]


@asynccontextmanager
async def metered_database(
    shard_count: int, collections: dict[str, dict[str, Any]], node_count: int = 1, **options: Any
) -> AsyncIterator[MeteredDatabase]:
    """Create a cluster with the database `shop`, which has collections with these options."""
    async with InProcessCluster(node_count, **options) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": shard_count})
        for name, its_options in collections.items():
            await database.create_collection(world.request(), "shop", name, its_options)
        yield MeteredDatabase(world)
