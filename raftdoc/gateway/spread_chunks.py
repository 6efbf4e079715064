"""A check in the place of the unique index of GridFS, which chunks cannot have if they are spread over parts.

A driver stores the chunks of a file before its document. So only the chunks can refuse the id of an existing file in
time. The check is a read before the write: two uploads at the same moment can both pass it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS, OWN_INDEXES
from raftdoc.database.store import find
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import encode_json
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError
from raftdoc.gateway.command import Command
from raftdoc.gateway.values import json_of

IDS_PER_QUERY: Final = 100


async def taken_chunks(
    database: Database, command: Command, documents: Sequence[Any], items: Mapping[int, BulkItem]
) -> dict[int, RaftdocError]:
    """Return errors, by position, for the new chunks of each file that has one of their numbers already.

    `items` are those of `documents` that can be stored. Like an index, the check needs no right to read.
    """
    index = await _plain_index(database, command)
    if index is None:
        return {}
    files: dict[bytes, list[int]] = {}
    for position in items:
        if "files_id" in documents[position] and isinstance(documents[position].get("n"), int):
            files.setdefault(encode_json(json_of(documents[position]["files_id"])), []).append(position)
    refused: dict[int, RaftdocError] = {}
    for file in await _maybe_stored(database, command, [*files]):
        # Drivers store the chunks in their order, so the first ones meet those of an earlier upload.
        first = files[file][:IDS_PER_QUERY]
        wanted = {
            "files_id": {"$eq": orjson.loads(file)},
            "n": {"$in": [int(documents[position]["n"]) for position in first]},
            # A command that is sent again finds its own chunks.
            "_id": {"$nin": [items[position].id for position in first]},
        }
        if key := await _first_key(database, command, wanted):
            error = DuplicateKey("the file has this chunk already", index=index, key=encode_json(key).decode())
            refused |= dict.fromkeys(files[file], error)
    return refused


async def _maybe_stored(database: Database, command: Command, files: list[bytes]) -> list[bytes]:
    """Return the ids, as JSON, of the files that may have chunks. A restore sends too many to ask for each."""
    left = []
    for start in range(0, len(files), IDS_PER_QUERY):
        some = files[start : start + IDS_PER_QUERY]
        if len(some) == 1 or await _first_key(database, command, {"files_id": {"$in": [*map(orjson.loads, some)]}}):
            left += some
    return left


async def _first_key(database: Database, command: Command, filter: dict[str, Any]) -> dict[str, Any] | None:
    """Return `files_id` and `n` of a matching chunk, or None if no chunk matches."""
    body = {"filter": filter, "projection": {"_id": 0, "files_id": 1, "n": 1}, "limit": 1}
    found, _ = await find(database, database.own_request(command.request.deadline_ns), command.database, CHUNKS, body)
    return found[0] if found else None


async def _plain_index(database: Database, command: Command) -> str | None:
    """Return the name of the index of the chunks. None: it is unique, or without it the check would read all chunks."""
    request = database.own_request(command.request.deadline_ns)
    try:
        statuses = await database.list_indexes(request, command.database, CHUNKS)
    except NotFound:
        return None
    indexes = [status.info.definition for status in statuses]
    return next((each.name for each in indexes if dict(each.fields) == OWN_INDEXES[CHUNKS] and not each.unique), None)
