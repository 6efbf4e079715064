"""Shorthands for requests to the keyed collection `tickets` of the database `desk`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import count
from typing import Any

import orjson
import pytest

from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.interactive.pending_values import check_pending_values
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem, encode_items
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import get_document_or_none
from raftdoc.document import id_key
from raftdoc.errors import Moved, RaftdocError
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents.update_steps import (
    BulkMode,
    ChangeKind,
    delete_step,
    encode_change,
    insert_step,
    update_step,
)
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION
from raftdoc.statemachine.transactions.checks import revision_check
from tests.database.world import InProcessCluster

KEYED: dict[str, object] = {"shard_key": "tenant"}
INCREMENT: Any = {"$inc": {"n": 1}}


def ticket(id: Any, tenant: Any, **fields: Any) -> bytes:
    return orjson.dumps({"_id": id, "tenant": tenant, **fields})


def insert_item(id: Any, tenant: Any, **fields: Any) -> BulkItem:
    return BulkItem(id, insert_step(id, ticket(id, tenant, **fields)), None, 100)


def increment_item(id: Any) -> BulkItem:
    return BulkItem(id, update_step(id_key(id)), encode_change(ChangeKind.UPDATE, INCREMENT), 100)


def delete_item(id: Any) -> BulkItem:
    return BulkItem(id, delete_step(id_key(id)), None, 100)


def absence_check(id: Any) -> TransactionCheck:
    return TransactionCheck("tickets", id, revision_check(id_key(id), 0))


def find_values(shard_count: int, shard: int) -> Iterator[str]:
    """Yield strings whose home is this shard if they are ids, and whose place is if they are values of the key."""
    return (text for n in count() if DEFAULT_DISTRIBUTION.shard_of(id_key(text := f"v{n}"), shard_count) == shard)


def with_fresh_key(world: InProcessCluster) -> Callable[[], Request]:
    """Return a function that builds each attempt of one request with a generated idempotency key."""
    key = world.database(next(iter(world.processes))).components.router.new_idempotency_key(CATALOG_GROUP)
    return lambda: world.request(timeout_ms=30_000)._replace(idempotency=key, is_key_fresh=True)


def pause_after(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, act: Callable[[], Awaitable[object]]) -> None:
    """Run `act` once, when the next call of a method has finished."""
    method = getattr(owner, name)

    async def call_then_act(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, name, method)
        result = await method(*arguments, **options)
        await act()
        return result

    monkeypatch.setattr(owner, name, call_then_act)


class Desk:
    """The requests of a client of one node. Without a `request`, they have no idempotency key."""

    def __init__(self, world: InProcessCluster, on: str = "n1", request: Request | None = None) -> None:
        self.world, self.store, self._request = world, world.database(on), request

    @property
    def target(self) -> tuple[Request, str, str]:
        return self._request or self.world.request(timeout_ms=30_000), "desk", "tickets"

    async def create(self, parts: int = 1, options: dict[str, object] = KEYED) -> Desk:
        await self.store.create_database(self.target[0], "desk", {"parts": parts} if parts > 1 else {})
        await self.store.create_collection(*self.target, options)
        return self

    async def insert(self, id: Any, tenant: Any, **fields: Any) -> None:
        await self.store.create_document(*self.target, id, ticket(id, tenant, **fields))

    async def put(self, id: Any, tenant: Any, **fields: Any) -> None:
        body = ticket(id, tenant, **fields)
        await self.store.put_document(*self.target, id, body, if_match=None, if_none_match=False)

    async def insert_many(self, tenants: dict[Any, Any], **fields: Any) -> list[str]:
        items = [(id, ticket(id, tenant, **fields)) for id, tenant in tenants.items()]
        return [each.code for each in await self.store.create_documents(*self.target, items, atomic=False)]

    async def delete(self, id: Any) -> None:
        await self.store.delete_document(*self.target, id, if_match=None)

    async def change(self, filter: Any, update: Any = None, **spec: Any) -> FilterUpdateResult:
        wanted = UpdateSpec(filter=filter, update=update, is_delete=update is None, **spec)
        return await self.store.change_documents(*self.target, wanted)

    async def commit(self, *writes: BulkItem, checks: Sequence[TransactionCheck] = ()) -> list[str]:
        request, database, collection = self.target
        named = [TransactionWrite(collection, item) for item in writes]
        done = await self.store.commit_transaction(request, database, checks, named, bytes_max=DOCUMENT_BYTES_MAX)
        return [each.code for each in done.results]

    async def bulk(self, *writes: BulkItem, mode: BulkMode = BulkMode.UNORDERED) -> list[str]:
        done = await self.store.write_bulk(*self.target, writes, mode=mode, bytes_max=DOCUMENT_BYTES_MAX)
        return [each.code for each in done.results]

    async def get(self, id: Any) -> dict[str, Any] | None:
        stored = await get_document_or_none(self.store, *self.target, id)
        return None if stored is None else dict(orjson.loads(stored.body))

    async def find(self, filter: Any, **body: Any) -> list[dict[str, Any]]:
        work = PreparedRead.from_request(parse_find({"filter": filter, "limit": 1000, **body}), make_find_work)
        return [*map(orjson.loads, (await self.store.run_query(*self.target, work, max_time_ms=None)).documents)]

    async def find_with_pending(self, writes: Sequence[BulkItem], filter: Any) -> list[dict[str, Any]]:
        """Return what a transaction finds after these writes."""
        steps, changes = encode_items(writes)
        pending = commands.transaction([], [("tickets", step) for step in steps], changes)
        await check_pending_values(self.store, *self.target[:2], pending)
        # A transaction has tried its writes before it reads. The first query does that, in all shards.
        for each in ({}, filter):
            work = PreparedRead.from_request(parse_find({"filter": each, "sort": {"_id": 1}}), make_find_work)
            work = work._replace(value=work.value._replace(pending=pending))
            page = await self.store.run_query(*self.target, work, max_time_ms=None)
        return [*map(orjson.loads, page.documents)]

    def count_bindings(self) -> int:
        machines = [database_machine(each) for each in self.world.node("n1").replicas.values() if each.group]
        return sum([each.probe_ids(route, ())[2] for each in machines for route in each.list_bound_collections()])

    def forget_key(self) -> None:
        """Make the node assume that the collection is placed by id, as it does after a restart."""
        self.store.components.placements.update_distribution("desk", "tickets", Moved())

    async def options(self) -> dict[str, Any]:
        return (await self.store.collection_info(*self.target)).options


async def run_step(step: Callable[[Desk], Awaitable[object]], desk: Desk) -> object:
    """Return the result of a step without its revisions and times, or the code of its error."""
    try:
        result = await step(desk)
    except RaftdocError as error:
        return error.code
    if isinstance(result, FilterUpdateResult):
        errors = [(each.id, each.error.code) for each in result.errors]
        return result.matched, result.modified, result.upserted_id, result.document, result.refused, errors
    return result


class FeedMirror:
    """A reader of the feed of `tickets`, which begins now."""

    def __init__(self, desk: Desk, filter: Any, collection: str | None) -> None:
        self._desk, self._scope = desk, FeedScope(FeedScopeParameters(collection, filter, with_old=True))
        self._since: Any = "now"

    @classmethod
    async def open(cls, desk: Desk, filter: Any = None, collection: str | None = "tickets") -> FeedMirror:
        await desk.store.components.change_settings.enable(desk.target[0], "desk", old=True, keep_ms=None)
        await (mirror := cls(desk, filter, collection)).read_events()
        return mirror

    async def read_events(self) -> dict[bytes, list[tuple[Any, ...]]]:
        """Return the operation, the document and the old document of each new event, by id."""
        events: dict[bytes, list[tuple[Any, ...]]] = {}
        while True:
            found = await self._desk.store.follow_feed(
                self._desk.target[0], "desk", self._scope, self._since, wait_ms=200
            )
            self._since = encode_token(found.epoch, self._scope.name, found.batch.reached)
            for each in found.batch.events:
                events.setdefault(each.id, []).append((each.operation, each.document, each.old))
            if not found.batch.events and not found.is_before(found.ends):
                return events


def check_digests(world: InProcessCluster) -> None:
    for replica in world.node("n1").replicas.values():
        if replica.group and (machine := database_machine(replica)).is_serving:
            assert machine.digest() == recompute_digest(world.members["n1"].engine, machine.transactions.keys)
