"""A check that replaces the unique index of GridFS chunks, which a sharded collection lacks if it was made below
cluster version 3.

A driver stores the chunks of a file before its document. So only the chunks can refuse the id of an existing file in
time. The check is a read before the write: two uploads at the same moment can both pass it.

An unsharded database needs the check too: a restore into one group keeps the plain index of sharded chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS, OWN_INDEXES
from raftdoc.database.store import find, status_of_request
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import encode_json
from raftdoc.document.document import can_be_id
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError, UpgradeUnfinished
from raftdoc.gateway.codec.values import json_of
from raftdoc.gateway.request.command import Command
from raftdoc.gateway.request.retries import keyed_request
from raftdoc.read_sets.id_lists import id_lists
from raftdoc.routing.outcomes import not_applied
from raftdoc.routing.requests import Request

IDS_PER_QUERY: Final = 100


async def taken_chunks(
    database: Database, command: Command, documents: Sequence[Any], items: Mapping[int, BulkItem], first: int
) -> dict[int, RaftdocError]:
    """Return errors, by position, for the new chunks of each file that has one of their numbers already.

    `items` are those of `documents` that can be stored. `first` is the position of the first document in the command.
    Like an index, the check needs no right to read.
    """
    index = await _plain_index(database, command)
    if index is None:
        return {}
    files: dict[bytes, list[int]] = {}
    for position in items:
        chunk = documents[position]
        if "files_id" in chunk and isinstance(chunk.get("n"), int) and can_be_id(id := json_of(chunk["files_id"])):
            files.setdefault(encode_json(id), []).append(position)
    taken = []
    for file in await _maybe_stored(database, command, [*files]):
        # Drivers store the chunks in their order, so the first ones meet those of an earlier upload.
        own = next(id_lists((encode_json(items[position].id) for position in files[file]), IDS_PER_QUERY))
        numbers = {position: int(documents[position]["n"]) for position in files[file][: len(own)]}
        wanted = {
            "files_id": {"$eq": orjson.loads(file)},
            "n": {"$in": [*numbers.values()]},
            # A command that is sent again finds its own chunks.
            "_id": {"$nin": [*map(orjson.loads, own)]},
        }
        if key := await _first_key(database, command, wanted):
            taken.append(next((position for position, n in numbers.items() if n == key["n"]), files[file][0]))
    request = keyed_request(command, b"".join([item.step[2] for item in items.values()]), first)
    refused: dict[int, RaftdocError] = {}
    for position in await _of_first_attempt(database, request, command.database, taken):
        key = {name: json_of(documents[position][name]) for name in OWN_INDEXES[CHUNKS]}
        error = DuplicateKey("the file has this chunk already", index=index, key=encode_json(key).decode())
        refused |= dict.fromkeys(files[encode_json(key["files_id"])], error)
    return refused


async def _of_first_attempt(database: Database, request: Request, name: str, taken: list[int]) -> list[int]:
    """Return the positions that the first attempt at a write has found taken. If this is the first, store `taken`.

    A retry gets the first answer only if it writes the same chunks, whatever is stored by then.
    """
    if request.idempotency is None:
        return taken
    key = request.idempotency = request.idempotency._replace(key=f"{request.idempotency.key}/chunks")
    try:
        with not_applied():
            done = await database.commit_transaction(request, name, [], [], bytes_max=0, answer=orjson.dumps(taken))
    except UpgradeUnfinished:
        # Cluster version 1 has no transactions, and uploads must work there too.
        return taken
    request_status = await status_of_request(database, request, name, key.key) if done.replayed else None
    return taken if request_status is None else list(orjson.loads(request_status.outcome.data["answer"]))


async def _maybe_stored(database: Database, command: Command, files: list[bytes]) -> list[bytes]:
    """Return the ids, as JSON, of the files that may have chunks. A restore sends too many to ask for each."""
    left = []
    for some in id_lists(files, IDS_PER_QUERY):
        if len(some) == 1 or await _first_key(database, command, {"files_id": {"$in": [*map(orjson.loads, some)]}}):
            left += some
    return left


async def _first_key(database: Database, command: Command, filter: dict[str, Any]) -> dict[str, Any] | None:
    """Return `files_id` and `n` of a matching chunk, or None if no chunk matches."""
    # A leader answers short reads without a pause, and one insert can need thousands of them.
    await asyncio.sleep(0)
    body = {"filter": filter, "projection": {"_id": 0, "files_id": 1, "n": 1}, "limit": 1}
    found, _ = await find(database, database.own_step(command.request), command.database, CHUNKS, body)
    return found[0] if found else None


async def _plain_index(database: Database, command: Command) -> str | None:
    """Return the name of the index of the chunks. None: it is unique, or without it the check would read all chunks."""
    request = database.own_step(command.request)
    try:
        statuses = await database.list_indexes(request, command.database, CHUNKS)
    except NotFound:
        return None
    indexes = [status.info.definition for status in statuses]
    return next((each.name for each in indexes if dict(each.fields) == OWN_INDEXES[CHUNKS] and not each.unique), None)
