"""Shorthands for requests to the keyed collection `tickets` of the database `desk`."""

from __future__ import annotations

from typing import Any

import orjson

from raftdoc.database.store import find_first_page, get_document_or_none
from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.results import FilterUpdateResult
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster

KEYED: dict[str, object] = {"shard_key": "tenant"}


def ticket(id: Any, tenant: Any, **fields: Any) -> bytes:
    return orjson.dumps({"_id": id, "tenant": tenant, **fields})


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

    async def get(self, id: Any) -> dict[str, Any] | None:
        stored = await get_document_or_none(self.store, *self.target, id)
        return None if stored is None else dict(orjson.loads(stored.body))

    async def find(self, filter: Any, **body: Any) -> list[dict[str, Any]]:
        return (await find_first_page(self.store, *self.target, {"filter": filter, "limit": 1000, **body}))[0]

    async def options(self) -> dict[str, Any]:
        return (await self.store.collection_info(*self.target)).options
