"""Starts an operation again after a routing error, which means that this node's view of the data's location was stale.

    error                          cause                                            recovery
    NotFound (database)            another database has taken the name              refresh the catalog, once
    Resharded, Moved (unsharded)   the database has been split                      wait for the new shards
    NotFound, OnePartOnly,         a split finished while the operation ran         none: the new shards are known
      KeyExpired
    Moved (sharded)                the collection is distributed in another way     learn its distribution
    Moved (collection missing)     this is the first write to the collection        create the collection

`run` handles the first three rows, and repeats the whole operation. `database.writes.owners` handles the last two rows.
Neither repeats anything that may have had an effect. The failure of a node is not a routing error, and is handled
elsewhere: `router` resends a command, and `dispatcher` tries another node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, Final, ParamSpec, TypeAlias, TypeVar

from raftdoc.errors import KeyExpired, Moved, NotFound, OnePartOnly, RaftdocError, Resharded
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord

P = ParamSpec("P")
T = TypeVar("T")
Operation: TypeAlias = Callable[Concatenate[Request, str, P], Awaitable[T]]
"""Takes a request, the name of a database, and further arguments."""

ROUTING_ERRORS: Final = (NotFound, Resharded, Moved, OnePartOnly, KeyExpired)


class RoutingRetries:
    def __init__(self, directory: ClusterDirectory, placements: PlacementResolver) -> None:
        self._directory = directory
        self._placements = placements

    def run(
        self, operation: Operation[P, T], request: Request, database: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]:
        """Run an operation, and repeat it if its database was split, or was replaced by another with the same name."""
        return self._repeat(operation, request, database, args, kwargs, binds=False)

    def run_bound(
        self, operation: Operation[P, T], request: Request, database: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]:
        """Like `run`, but fail if the name `database` comes to refer to another database between the operation's steps.

        Safety: the operation must not continue in the new database, which lacks the idempotency records of the earlier
        steps.
        """
        return self._repeat(operation, request, database, args, kwargs, binds=request.bound_to is None)

    async def _repeat(
        self,
        operation: Callable[..., Awaitable[T]],
        request: Request,
        database: str,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        *,
        binds: bool,
    ) -> T:
        # Only the node that routes the whole request can start it again.
        is_whole, was_replaced = request.shard is None and not request.is_forwarded, False
        while True:
            known = self._directory.database_record(database)
            try:
                if binds:
                    record = known or await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
                    request = request._replace(bound_to=record)
                return await operation(request, database, *args, **kwargs)
            except ROUTING_ERRORS as error:
                if not is_whole:
                    raise
                request = request.extended_for_size(request.report.extended_for_bytes)
                if not was_replaced and await self._was_replaced(request, database, known, error):
                    was_replaced = True
                elif not await self._was_split(request, database, known, error):
                    raise

    async def recover(self, request: Request, database: str, known: DatabaseRecord | None, error: RaftdocError) -> bool:
        """Recover from the error of an attempt made outside the loop. Return whether the operation may be repeated.

        `known` is the record with which the attempt was routed, or None if this node did not know the database.
        """
        is_replaced = await self._was_replaced(request, database, known, error)
        return is_replaced or await self._was_split(request, database, known, error)

    async def _was_replaced(
        self, request: Request, database: str, known: DatabaseRecord | None, error: RaftdocError
    ) -> bool:
        """Return whether an attempt failed without effect because another database has taken the name.

        Raises:
            NotFound: no database has the name now.
        """
        is_gone = isinstance(error, NotFound) and error.what == "database"
        if known is None or not is_gone or error.outcome != "not_applied":
            return False
        # This node may have been disconnected while the database was dropped and recreated.
        newer = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
        return known.group not in newer.groups

    async def _was_split(
        self, request: Request, database: str, known: DatabaseRecord | None, error: RaftdocError
    ) -> bool:
        """Return whether an attempt failed without effect because of a split. If so, wait for the new shards."""
        # Safety: the key has to be looked up again in the retired shards, so leave the retry to the outer loop.
        is_bound = request.layout is not None and request.idempotency is not None
        if error.outcome != "not_applied" or is_bound or (isinstance(error, NotFound) and error.what != "database"):
            return False
        if isinstance(error, Resharded) or (isinstance(error, Moved) and known is not None and not known.parts):
            await self._placements.wait_for_split_record(database, known, request.deadline_ns)
            return True
        now = self._directory.database_record(database)
        return known is not None and now is not None and now.group == known.group and now.layout > known.layout
