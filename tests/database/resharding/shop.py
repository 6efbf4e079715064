"""A database for the tests to split, with shorthand methods for using it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import orjson

from raftdoc.database.database import Database
from raftdoc.database.resharding.copying import SplitCopier
from raftdoc.database.resharding.obstacles import SplitMetrics
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import find_first_page, get_document_or_none
from raftdoc.document import id_key
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from raftdoc.statemachine.resharding import retiring
from raftdoc.storage.keyspace import GroupKeys
from tests.database.world import InProcessCluster

NAME = "shop"


def encode_document(id: str, **members: Any) -> bytes:
    return orjson.dumps({"_id": id, **members})


def increment_item(id: str) -> BulkItem:
    return BulkItem(
        id, update_steps.update_step(id_key(id)), update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}), 20
    )


class ShopFixture:
    def __init__(self, world: InProcessCluster) -> None:
        self.world = world
        self.node = "n1"

    @property
    def database(self) -> Database:
        return self.world.database(self.node)

    @property
    def record(self) -> DatabaseRecord:
        record = self.database.record_of(NAME)
        assert record is not None
        return record

    @property
    def split_metrics(self) -> SplitMetrics:
        return self.database.components.split_coordinator.metrics

    def request(self, key: str | None = None, *, is_fresh: bool = False) -> Request:
        return self.world.request(timeout_ms=30_000, key=key)._replace(is_key_fresh=is_fresh)

    async def create(self, parts: int, count: int = 0) -> list[str]:
        """Create the database with a number of orders, and return their ids."""
        await self.database.create_database(self.request(), NAME, {"parts": parts})
        return await self.insert_orders(count)

    async def insert_orders(self, count: int) -> list[str]:
        """Insert a number of orders, and return their ids."""
        ids = [f"o{number:04d}" for number in range(count)]
        if ids:
            items = [(id, encode_document(id, n=0)) for id in ids]
            await self.database.create_documents(self.request(), NAME, "orders", items, atomic=False)
        return ids

    async def put(self, id: str, collection: str = "orders", request: Request | None = None, **members: Any) -> Outcome:
        return await self.database.put_document(
            request or self.request(),
            NAME,
            collection,
            id,
            encode_document(id, **members),
            if_match=None,
            if_none_match=False,
        )

    async def get(self, id: str, collection: str = "orders") -> StoredDocument | None:
        return await get_document_or_none(self.database, self.request(), NAME, collection, id)

    async def find(self, collection: str = "orders", **query: Any) -> list[dict[str, Any]]:
        return (await find_first_page(self.database, self.request(), NAME, collection, {"limit": 10_000, **query}))[0]

    async def begin_split(self, parts: object) -> None:
        await self.database.set_shard_count(self.request(), NAME, parts)

    async def wait_for_split_end(self) -> None:
        """Wait until no node sees a split in progress."""
        for _ in range(6000):
            records = [process.database.record_of(NAME) for process in self.world.processes.values()]
            if all(record is not None and record.resharding.split is None for record in records):
                return
            await asyncio.sleep(0.01)
        raise AssertionError(self.record.resharding)

    async def split(self, parts: int) -> None:
        await self.begin_split(parts)
        await self.wait_for_split_end()
        assert len(self.record.parts) == parts, self.record.resharding

    async def wait_until_archived(self) -> None:
        """Wait until every node knows that the primary shard has the records of all retired shards."""

        def is_archived_everywhere() -> bool:
            records = [process.database.record_of(NAME) for process in self.world.processes.values()]
            return all(layout.is_archived for each in records for layout in each.resharding.layouts if layout.parts)

        await self.world.wait_until("the records are archived", is_archived_everywhere, timeout_s=30)

    async def wait_until_swept(self) -> None:
        """Wait until the retired shards have removed their documents, and so propose no more sweeps."""
        shards = [shard for layout in self.record.resharding.layouts for shard in layout.parts]
        replicas = [process.node.replicas.get(shard) for process in self.world.processes.values() for shard in shards]
        machines = [replica.machine for replica in replicas if replica is not None]
        await self.world.wait_until("all is swept", lambda: not any(machine.needs_sweep(0) for machine in machines))


def check_digests(world: InProcessCluster) -> None:
    for id, process in world.processes.items():
        for group, replica in process.node.replicas.items():
            stored = recompute_digest(world.members[id].engine, GroupKeys(group, replica.incarnation))
            assert stored == replica.machine.digest(), (id, group)


def record_frozen_rejections(monkeypatch: Any) -> list[Outcome]:
    """Return a list that collects the outcome of every command that a frozen group rejects from now on."""
    refusals, undecided = [], retiring.RetryableConflict
    monkeypatch.setattr(
        retiring, "RetryableConflict", lambda outcome: (refusals.append(outcome), undecided(outcome))[1]
    )
    return refusals


class CoordinatorGate:
    """Blocks the split coordinator before a method of its `SplitCopier`, until the test opens the gate."""

    def __init__(self, monkeypatch: Any, method: str, *, skipped_calls: int = 0) -> None:
        calls = count()
        self.reached, self._open = asyncio.Event(), asyncio.Event()
        original: Callable[..., Awaitable[Any]] = getattr(SplitCopier, method)

        async def wait(*arguments: Any) -> Any:
            if next(calls) >= skipped_calls:
                self.reached.set()
                await self._open.wait()
            return await original(*arguments)

        monkeypatch.setattr(SplitCopier, method, wait)

    def open(self) -> None:
        self._open.set()
