"""Emulates the unique index of GridFS chunks with a check before each insert.

A sharded chunks collection lacks that index if it was created below cluster version 3.

A driver stores a file's chunks before the file document. So only a check on the chunks can reject the id of an existing
file early enough. The check is a read before the write, so two concurrent uploads can both pass it.

An unsharded database needs the check too, because restoring sharded chunks into one group keeps their non-unique index.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS, GRIDFS_INDEXES
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import find_first_page, find_request_status
from raftdoc.document import encode_json
from raftdoc.document.document import can_be_id
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.retries import build_keyed_request
from raftdoc.read_sets.id_lists import split_id_lists
from raftdoc.routing.outcomes import mark_errors_not_applied
from raftdoc.routing.requests import Request

IDS_PER_QUERY: Final = 100


async def find_duplicate_chunks(
    database: Database, command: MongoCommand, documents: Sequence[Any], items: Mapping[int, BulkItem], first: int
) -> dict[int, RaftdocError]:
    """Find files that already have a chunk with the number of a new chunk.

    Return an error for each new chunk of those files, keyed by position.

    `items` are the `documents` that passed validation. `first` is the position of the first document in the command.
    Like a unique index, the check does not require the read privilege.
    """
    index = await _find_non_unique_index(database, command)
    if index is None:
        return {}
    files: dict[bytes, list[int]] = {}
    for position in items:
        chunk = documents[position]
        if "files_id" in chunk and isinstance(chunk.get("n"), int) and can_be_id(id := bson_to_json(chunk["files_id"])):
            files.setdefault(encode_json(id), []).append(position)
    taken = []
    for file in await _find_files_with_chunks(database, command, [*files]):
        # Drivers store chunks in order, so checking the first ones is enough to detect an earlier upload.
        own = next(split_id_lists((encode_json(items[position].id) for position in files[file]), IDS_PER_QUERY))
        numbers = {position: int(documents[position]["n"]) for position in files[file][: len(own)]}
        wanted = {
            "files_id": {"$eq": orjson.loads(file)},
            "n": {"$in": [*numbers.values()]},
            # Exclude the command's own chunks, which a retry would find.
            "_id": {"$nin": [*map(orjson.loads, own)]},
        }
        if key := await _find_first_chunk_key(database, command, wanted):
            taken.append(next((position for position, n in numbers.items() if n == key["n"]), files[file][0]))
    request = build_keyed_request(command, b"".join([item.step[2] for item in items.values()]), first)
    refused: dict[int, RaftdocError] = {}
    for position in await _recall_or_store_duplicates(database, request, command.database, taken):
        key = {name: bson_to_json(documents[position][name]) for name in GRIDFS_INDEXES[CHUNKS]}
        error = DuplicateKey("the file has this chunk already", index=index, key=encode_json(key).decode())
        refused |= dict.fromkeys(files[encode_json(key["files_id"])], error)
    return refused


async def _recall_or_store_duplicates(database: Database, request: Request, name: str, taken: list[int]) -> list[int]:
    """Return the duplicate positions found by a write's first attempt. On the first attempt, store `taken`.

    A retry gets the first attempt's response only if it writes the same chunks, regardless of what has been stored
    since.
    """
    if request.idempotency is None:
        return taken
    key = request.idempotency._replace(key=f"{request.idempotency.key}/chunks")
    request = request._replace(idempotency=key)
    with mark_errors_not_applied():
        done = await database.commit_transaction(request, name, [], [], bytes_max=0, answer=orjson.dumps(taken))
    request_status = await find_request_status(database, request, name, key.key) if done.replayed else None
    return taken if request_status is None else list(orjson.loads(request_status.outcome.data["answer"]))


async def _find_files_with_chunks(database: Database, command: MongoCommand, files: list[bytes]) -> list[bytes]:
    """Return the JSON ids of the files that may already have chunks.

    The ids are checked in groups, because a restore sends too many to query each one.
    """
    left = []
    for some in split_id_lists(files, IDS_PER_QUERY):
        if len(some) == 1 or await _find_first_chunk_key(
            database, command, {"files_id": {"$in": [*map(orjson.loads, some)]}}
        ):
            left += some
    return left


async def _find_first_chunk_key(
    database: Database, command: MongoCommand, filter: dict[str, Any]
) -> dict[str, Any] | None:
    """Return `files_id` and `n` of a matching chunk, or None if no chunk matches."""
    # Yield, because a leader serves short reads without suspending, and one insert can need thousands of them.
    await asyncio.sleep(0)
    body = {"filter": filter, "projection": {"_id": 0, "files_id": 1, "n": 1}, "limit": 1}
    found, _ = await find_first_page(
        database, database.build_internal_request(command.request), command.database, CHUNKS, body
    )
    return found[0] if found else None


async def _find_non_unique_index(database: Database, command: MongoCommand) -> str | None:
    """Return the name of the non-unique index on the chunks, or None if the check should be skipped.

    A unique index makes the check unnecessary, and without any index it would scan all chunks.
    """
    request = database.build_internal_request(command.request)
    try:
        statuses = await database.list_indexes(request, command.database, CHUNKS)
    except NotFound:
        return None
    indexes = [status.info.definition for status in statuses]
    return next(
        (each.name for each in indexes if dict(each.fields) == GRIDFS_INDEXES[CHUNKS] and not each.unique), None
    )
