"""Looks collections up, and creates a database on its first write and a collection if it needs options."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.database import Database
from raftdoc.database.store import ensure_collection
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.protocol.failures import DATABASE_DROP_PENDING, CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.routing.outcomes import mark_errors_not_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import CollectionInfo

T = TypeVar("T")


async def write_creating_database(
    database: Database, command: MongoCommand, write: Callable[[], Awaitable[T]], *, name: str = ""
) -> T:
    """Run a write. If its database does not exist, create the database and run the write again.

    The database is `name`, or the command's database by default.

    Raises:
        AccessDenied: the caller may not create the database.
        CommandRefused: the database is being dropped.
    """
    try:
        return await write()
    except NotFound as error:
        # Safety: retry only if nothing was written. If the database was renamed midway, a second run's response would
        # hide the first run's writes.
        if error.what != "database" or error.outcome != "not_applied":
            raise
    command.require_right(Verb.DEFINE, database=name)
    options: dict[str, object] = {"parts": command.shard_count} if command.shard_count > 1 else {}
    try:
        with mark_errors_not_applied():
            await database.create_database(command.build_step_request(), name or command.database, options)
    except Conflict as conflict:
        if conflict.code != Conflict.code:
            raise
        return await _retry_after_conflict(conflict, write)
    return await write()


def write_creating_collection(
    database: Database, command: MongoCommand, collection: str, write: Callable[[], Awaitable[T]]
) -> Awaitable[T]:
    """Like `write_creating_database`, for a write that may insert the first document of a collection."""
    if not is_ordered_by_default(command, collection):
        return write_creating_database(database, command, write)

    async def create_and_write() -> T:
        await ensure_ordered_collection(database, command.build_step_request(), command.database, collection)
        return await write()

    return write_creating_database(database, command, create_and_write)


async def find_collection(database: Database, request: Request, name: str, collection: str) -> CollectionInfo | None:
    """Return a collection or a view of the database `name`, or None if either does not exist."""
    with suppress(NotFound):
        return next(iter(await database.list_collections(request, name, collection)), None)
    return None


def is_ordered_by_default(command: MongoCommand, collection: str) -> bool:
    """Return whether a collection that the command creates gets an insertion order without asking for one."""
    # The chunks of files have to be spread over the shards, and are always read with a sort.
    return command.orders_new_collections and collection not in FILE_COLLECTIONS


async def ensure_ordered_collection(database: Database, request: Request, name: str, collection: str) -> None:
    """Create a missing collection with an insertion order. Its first document would create it without options.

    Raises:
        AccessDenied: the caller may not write to the collection.
        NotFound: the database does not exist.
    """
    grant_filter_of(request, Verb.WRITE, name, collection)
    with mark_errors_not_applied():
        # Read linearizably: a lagging replica may still have a collection that has just been dropped.
        if not await database.list_collections(request, name, collection):
            await ensure_collection(database, request, name, collection, {"insertion_order": True})


async def _retry_after_conflict(conflict: Conflict, write: Callable[[], Awaitable[T]]) -> T:
    """Retry a write after the creation of its database failed with a conflict.

    Either another client created the database with different options, and the write succeeds, or the database is being
    dropped.
    """
    try:
        return await write()
    except NotFound as error:
        if error.what != "database" or error.outcome != "not_applied":
            raise
        raise CommandRefused(conflict.detail, DATABASE_DROP_PENDING) from error
