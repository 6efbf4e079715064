"""Databases come into being with the first write to them, as clients of MongoDB expect."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.outcomes import not_applied
from raftdoc.errors import NotFound
from raftdoc.gateway.command import Command

T = TypeVar("T")


async def in_database(database: Database, command: Command, write: Callable[[], Awaitable[T]], *, name: str = "") -> T:
    """Do a write, and make its database first if there is none: `name`, or that of the command.

    Raises:
        AccessDenied: the caller may not make one.
    """
    try:
        return await write()
    except NotFound as error:
        if error.what != "database":
            raise
    caller = command.request.caller
    if caller is not None:
        caller.rights.require(Verb.SCHEMA, name or command.database)
    with not_applied():
        await database.create_database(command.step(), name or command.database, {})
    return await write()
