"""Applies a collection's default collation to requests that do not specify a collation.

Most collections have no default, so a request is sent unchanged unless this node knows of one. If the replica that
serves the request has a default, it rejects the request with `DefaultCollation`, and the request is retried with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.errors import DefaultCollation, NotFound
from raftdoc.query.values.collation import specification_of
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request

T = TypeVar("T")


class DefaultCollations:
    def __init__(self, services: NodeServices) -> None:
        self._directory = services.directory
        self._dispatcher = services.dispatcher

    def has_default(self, database: str, collection: str) -> bool | None:
        """Return whether a collection has a default collation, or None if no local replica has the collection."""
        directory = self._directory
        replica = directory.database_replica(database)
        if replica is None and (record := directory.database_record(database)) is not None:
            replica = directory.find_any_replica((record.group, *record.parts))
        return None if replica is None else database_machine(replica).has_collation(collection)

    async def get_default(self, request: Request, database: str, collection: str) -> dict[str, Any] | None:
        """Return the default collation of a collection, or None if it has none or does not exist."""
        return (
            None
            if self.has_default(database, collection) is False
            else await self._fetch_default(request, database, collection)
        )

    async def _fetch_default(self, request: Request, database: str, collection: str) -> dict[str, Any] | None:
        step = self._dispatcher.internal_subrequest(request)._replace(
            consistency=request.consistency, min_index=request.min_index
        )
        with suppress(NotFound):
            for info in await self._dispatcher.dispatch(rpcs.COLLECTIONS, step, database, collection):
                collation: dict[str, Any] | None = info.options.get("collation")
                return collation
        return None

    async def run_with_default(
        self, request: Request, database: str, collection: str, send: Callable[[dict[str, Any] | None], Awaitable[T]]
    ) -> T:
        """Run a request that specifies no collation. `send` receives the collation to add, or None."""
        if not self.has_default(database, collection):
            with suppress(DefaultCollation):
                return await send(None)
        # A restore compares ids exactly as they are stored, so it ignores the default collation.
        collation = None if request.attempt is not None else await self._fetch_default(request, database, collection)
        return await send(collation or specification_of(None))

    def with_binary_collation(self, body: dict[str, Any]) -> dict[str, Any]:
        """Return the body of an internal query, set to compare by code point regardless of the collection's default."""
        return {"collation": specification_of(None), **body}
