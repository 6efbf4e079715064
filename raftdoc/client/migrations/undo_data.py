"""The `undo` field of a migration's record, which `raftdoc migrate --undo` needs to revert the migration.

The database's change log retains the old versions of the documents that a migration changes. It does not store a
collection's old options and indexes (its *definition*), so the record stores each definition that a migration changes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import orjson

from raftdoc.client.call import build_path
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import Refused, missing_is_answer
from raftdoc.client.index_build import definition_of
from raftdoc.client.values import Document
from raftdoc.limits import LABEL_CHARACTERS_MAX, MIB

DEFINITIONS_BYTES_MAX: Final = MIB
"""The size limit for the saved options and indexes of collections, which must fit in the migration's record.

A migration that exceeds the limit cannot be undone.
"""


def build_label(id: str) -> str:
    return f"migration {id}"[:LABEL_CHARACTERS_MAX]


async def place_hold(database: AsyncDatabase) -> Document | None:
    """Ask the database to retain the changes of migrations for a week, so that they can be undone.

    Return the database's description of this retention (the *hold*), or None if it rejects the request.
    """
    try:
        info = (await database._change({"changes": {"hold": True}}, database=database.name)).json_object()
    except Refused as error:
        if error.retryable:
            raise
        # The cluster version is below 7, or the user may not change the database. The migration still runs, but cannot
        # be undone.
        return None
    hold: Document | None = info.get("hold")
    return hold


async def read_definition(database: AsyncDatabase, name: str) -> Document | None:
    """Return the options and indexes of a collection, or None if it does not exist."""
    with missing_is_answer("collection_not_found"):
        path = build_path("dbs", database.name, "collections", name)
        info = (await database._caller.call("GET", path, database._options, database=database.name)).json_object()
        indexes = [] if "view_on" in info["options"] else await database[name].indexes()
        by_name = {each["name"]: definition_of(each) for each in indexes if each["state"] != "failed"}
        return {"created_ms": info["created_ms"], "options": info["options"], "indexes": by_name}
    return None


class DefinitionRecorder:
    """Saves the options and indexes of each collection that a migration alters, so that an undo can restore them.

    They are added to the migration's `record` as JSON strings, because they can have field names that begin with `$`,
    which a stored document cannot.
    """

    def __init__(self, database: AsyncDatabase, record: Document, store: Callable[[], Awaitable[None]]) -> None:
        self._database, self._record, self._store = database, record, store

    async def save_before(self, name: str) -> None:
        """Save a collection's options and indexes, unless they are already saved. Call this before changing them."""
        if "undo" in self._record and name not in (before := orjson.loads(self._record["undo"]["before"])):
            await self._add("before", before, [name])
            await self._store()

    async def add_after(self, side: str = "after") -> None:
        """Save the current options and indexes of the altered collections, so that an undo can detect later changes.

        `side` is the key to store them under: `after` if the migration has finished, or `at_failure` if it has failed.
        """
        if "undo" in self._record:
            await self._add(side, {}, [*orjson.loads(self._record["undo"]["before"])])

    async def _add(self, side: str, definitions: Document, names: list[str]) -> None:
        try:
            text = orjson.dumps(definitions | {name: await read_definition(self._database, name) for name in names})
        except Refused as error:
            if error.retryable:
                raise
            # The user may not read the definition, or the name is invalid. Let the migration continue without an undo.
            del self._record["undo"]
            return
        self._record["undo"][side] = text.decode()
        if len(text) > DEFINITIONS_BYTES_MAX:
            del self._record["undo"]
