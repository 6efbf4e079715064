"""The help desk of `tests/benchmarks/compare_scale.py` on an in-process cluster, and a meter for the cluster's work."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from random import Random
from typing import Any, NamedTuple

import pytest
from bson import ObjectId
from pymongo import AsyncMongoClient

from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.raft.messages import AppendEntries, AppendResponse, ReadIndexRequest, ReadIndexResponse
from raftdoc.storage.memory import MemoryEngine
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.memory import MemoryHub
from raftdoc.wire.messages import (
    ClockRequest,
    DatabaseCall,
    ForwardRequest,
    ForwardResponse,
    HolderForwardRequest,
    ResponsePiece,
)
from tests.database.serial_model.loopback import HOST
from tests.database.world import InProcessCluster

DATABASE = "desk"
TICKETS = 6
"""Per tenant. Two thirds are open, and the others are queued."""
REQUEST_MESSAGES = (
    *(AppendResponse, ReadIndexRequest, ReadIndexResponse),
    *(ForwardRequest, HolderForwardRequest, ForwardResponse, DatabaseCall, ResponsePiece),
)
"""The messages that requests cause, besides appends with entries. The others are periodic."""


class HelpDesk:
    """The application. Each request takes a driver's database, which decides the receiving node, and a tenant."""

    def __init__(self, drivers: dict[NodeId, Any], tenant_count: int) -> None:
        self.databases = {node: driver[DATABASE] for node, driver in drivers.items()}
        self.tenants = [f"tenant{number}" for number in range(tenant_count)]
        self._numbers = count(1000)
        self._random = Random(1)
        self._ticket_ids: dict[str, ObjectId] = {}

    async def fill(self, *, has_shard_key: bool) -> None:
        db = next(iter(self.databases.values()))
        for name in ("tickets", "comments", "counters", "days") if has_shard_key else ():
            await db.client.admin.command("shardCollection", f"{DATABASE}.{name}", key={"tenant": "hashed"})
        await db.tickets.create_index([("tenant", 1), ("number", 1)], unique=True)
        await db.tickets.create_index([("tenant", 1), ("state", 1), ("at", -1)])
        await db.comments.create_index([("tenant", 1), ("ticket", 1)])
        await db.counters.create_index("tenant", unique=True)
        await db.days.create_index([("tenant", 1), ("day", 1)], unique=True)
        await db.users.create_index("email", unique=True)
        states = ("open", "open", "queued")
        tickets = [self._ticket(tenant, n, states[n % 3]) for tenant in self.tenants for n in range(TICKETS)]
        self._ticket_ids = {ticket["tenant"]: ticket["_id"] for ticket in tickets}
        rows = {
            "tickets": tickets,
            "comments": [self._comment(tenant, id) for tenant, id in self._ticket_ids.items()],
            "counters": [self._document(tenant, next=TICKETS) for tenant in self.tenants],
            "users": [self._document(tenant, email=f"ada@{tenant}.example") for tenant in self.tenants],
        }
        for name, documents in rows.items():
            await db[name].insert_many(documents, ordered=False)

    def _document(self, tenant: str, **fields: Any) -> dict[str, Any]:
        # The driver's own ids would differ from run to run, and so would their home shards.
        return {"_id": ObjectId(self._random.randbytes(12)), "tenant": tenant, **fields}

    def _ticket(self, tenant: str, number: int, state: str) -> dict[str, Any]:
        return self._document(tenant, number=number, state=state, at=number)

    def _comment(self, tenant: str, ticket: ObjectId | None) -> dict[str, Any]:
        return self._document(tenant, ticket=ticket)

    async def page(self, db: Any, tenant: str) -> None:
        assert len(await db.tickets.find({"tenant": tenant, "state": "open"}).sort("at", -1).limit(3).to_list()) == 3

    async def get(self, db: Any, tenant: str) -> None:
        assert await db.tickets.find_one({"tenant": tenant, "_id": self._ticket_ids[tenant]})

    async def get_by_id_alone(self, db: Any, tenant: str) -> None:
        assert await db.tickets.find_one({"_id": self._ticket_ids[tenant]})

    async def count(self, db: Any, tenant: str) -> None:
        assert await db.tickets.count_documents({"tenant": tenant, "state": "open"}) == TICKETS * 2 // 3

    async def get_by_unique_email(self, db: Any, tenant: str) -> None:
        assert await db.users.find_one({"email": f"ada@{tenant}.example"})

    async def insert(self, db: Any, tenant: str) -> None:
        await db.comments.insert_one(self._comment(tenant, None))

    async def update(self, db: Any, tenant: str) -> None:
        ticket = {"tenant": tenant, "_id": self._ticket_ids[tenant]}
        assert (await db.tickets.update_one(ticket, {"$inc": {"views": 1}})).modified_count

    async def upsert(self, db: Any, tenant: str) -> None:
        day = {"tenant": tenant, "day": next(self._numbers)}
        assert (await db.days.update_one(day, {"$inc": {"n": 1}}, upsert=True)).upserted_id

    async def claim(self, db: Any, tenant: str) -> None:
        queued, requeue = {"tenant": tenant, "state": "queued"}, {"$set": {"at": next(self._numbers)}}
        assert await db.tickets.find_one_and_update(queued, requeue, sort=[("at", 1)])

    async def transaction(self, db: Any, tenant: str) -> None:
        async def split_ticket(session: Any) -> None:
            comments = db.comments.find({"tenant": tenant, "ticket": self._ticket_ids[tenant]}, session=session)
            assert await comments.to_list()
            counter = await db.counters.find_one_and_update({"tenant": tenant}, {"$inc": {"next": 1}}, session=session)
            await db.tickets.insert_one(ticket := self._ticket(tenant, counter["next"], "closed"), session=session)
            await db.comments.insert_one(self._comment(tenant, ticket["_id"]), session=session)

        async with db.client.start_session() as session:
            await session.with_transaction(split_ticket)


@asynccontextmanager
async def open_help_desk(world: InProcessCluster, shard_count: int, tenant_count: int) -> AsyncIterator[HelpDesk]:
    """Connect a driver to each node, and fill the database. This needs a `LoopbackLoop`."""
    async with AsyncExitStack() as stack:
        drivers = {}
        for port, node in enumerate(world.ids, 1):
            on_fatal = world.members[node].fatal.append
            gateway = GatewayServer(world.database(node), GatewaySettings(), Registry(), Random(port), on_fatal)
            await gateway.start(HOST, port)
            stack.push_async_callback(gateway.close, drain_s=5)
            drivers[node] = await stack.enter_async_context(AsyncMongoClient(HOST, port, directConnection=True))
        options = {"parts": shard_count} if shard_count > 1 else {}
        await world.database("n1").create_database(world.request(), DATABASE, options)
        desk = HelpDesk(drivers, tenant_count)
        await desk.fill(has_shard_key=shard_count > 1)
        yield desk


class Cost(NamedTuple):
    entries: int
    messages: int
    """Between nodes. An RPC has two."""
    rpcs: int
    engine_writes: int


class WorkMeter:
    """Counts the work of the whole cluster since the last `reset`."""

    def __init__(self, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self._world = world
        self.reset()
        deliver, write = MemoryHub.schedule_delivery, MemoryEngine.write

        def count_frame(hub: MemoryHub, sender: Any, receiver: NodeId, items: list[Any]) -> None:
            for group, message in items:
                if type(message) is ClockRequest:
                    self.clock_requests[receiver] += 1
                if type(message) in REQUEST_MESSAGES or (type(message) is AppendEntries and message.entries):
                    self._messages[type(message)] += 1
                    # An RPC that is about a node is addressed to the catalog.
                    if group != CATALOG_GROUP or type(message) not in (DatabaseCall, ResponsePiece):
                        self.groups.add(group)
            deliver(hub, sender, receiver, items)

        def count_write(engine: MemoryEngine, changes: Any) -> None:
            self._write_count += 1
            write(engine, changes)

        monkeypatch.setattr(MemoryHub, "schedule_delivery", count_frame)
        monkeypatch.setattr(MemoryEngine, "write", count_write)

    def reset(self) -> None:
        self.groups: set[GroupId] = set()
        """The groups that the counted messages were about."""
        self.clock_requests = Counter[NodeId]()
        """By receiver. These are not part of a `Cost`, because their number depends on the size of the cluster."""
        self._messages = Counter[type]()
        self._write_count = 0
        self._earlier_entry_count = self._count_entries()

    def read(self) -> Cost:
        entry_count = self._count_entries() - self._earlier_entry_count
        return Cost(entry_count, self._messages.total(), self._messages[DatabaseCall], self._write_count)

    def _count_entries(self) -> int:
        last_indexes = Counter[GroupId]()
        for process in self._world.processes.values():
            last_indexes |= Counter({group: each.core.last_index for group, each in process.node.replicas.items()})
        return last_indexes.total()
