"""Generates ObjectIds for documents that have no `_id`. The ids increase in insertion order.

    seconds (32 bits) | microseconds (20) | random (27) | position in the command (17)

Applications sort and expire documents by the seconds field. MongoDB's own ids need no microseconds to stay ordered,
because MongoDB has only one node that writes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from os import urandom
from typing import Final, TypeAlias

from raftdoc.database.database import Database
from raftdoc.document import DocumentId
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.gateway.request.retries import build_keyed_request, statement_key
from raftdoc.primitives.type_tags import OBJECT_ID_TAG

IdGenerator: TypeAlias = Callable[[int], DocumentId]
"""Returns the id for a position in a command."""

OBJECT_ID_BYTES: Final = 12
_RANDOM_BITS: Final = 27
_POSITION_BITS: Final = 17


def generate_time_based_id() -> DocumentId:
    """Return a new id based on the current time.

    A single-document upsert may use a different id in each attempt, because its stored outcome contains the id of the
    first attempt.
    """
    return _id_at_position(_generate_first_id(), 0)


def derive_object_id(command: MongoCommand, position: int) -> DocumentId:
    """Return an id derived from the session, so that a retry gets the same id without a cluster round trip.

    These ids are not ordered.

    The commands of a transaction share one `txnNumber` and are not retried individually, so they get time-based ids.
    """
    key = _retry_key(command, position)
    if key is None:
        return generate_time_based_id()
    return {OBJECT_ID_TAG: blake2b(key.encode(), digest_size=OBJECT_ID_BYTES).hexdigest()}


async def create_id_generator(database: Database, command: MongoCommand) -> IdGenerator:
    """Return a function that assigns increasing ids to the documents of a command.

    Safety: a retry must use the same ids, because a document's id determines which shard stores the outcome of its
    write. So for a retryable command, the first id is stored in the database before any document is written.
    """
    if _retry_key(command, 0) is None:
        return partial(_id_at_position, _generate_first_id())

    async def store_first_id() -> str:
        request = build_keyed_request(command, b"")
        assert request.idempotency is not None
        request = request._replace(idempotency=request.idempotency._replace(key=f"{request.idempotency.key}:ids"))
        return await database.get_or_store_value(request, command.database, f"{_generate_first_id():x}")

    return partial(_id_at_position, int(await write_creating_database(database, command, store_first_id), 16))


def _retry_key(command: MongoCommand, position: int) -> str | None:
    return None if command.is_in_transaction else statement_key(command, position)


def _generate_first_id() -> int:
    seconds, microseconds = divmod(time.time_ns() // 1000, 1_000_000)
    chance = int.from_bytes(urandom(4)) >> 32 - _RANDOM_BITS
    return ((seconds << 20 | microseconds) << _RANDOM_BITS | chance) << _POSITION_BITS


def _id_at_position(first: int, position: int) -> DocumentId:
    return {OBJECT_ID_TAG: f"{first + position:024x}"}
