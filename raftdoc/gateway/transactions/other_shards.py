"""Finds the duplicate keys that a write's trial run misses in a sharded database: those in other shards.

The commit would reject them anyway, but clients expect the error from the statement that causes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftdoc.database.database import Database
from raftdoc.errors import DuplicateKey
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.transactions.unique_values import UniqueValueDelta, split_unique_value
from raftdoc.gateway.transactions.write_set import BufferedWrite, WriteSet


class Duplicate(NamedTuple):
    position: int
    error: DuplicateKey
    value: bytes
    stored_holder: bytes | None
    """The id key of the document that has the value, or None if the transaction has given it the value."""


def list_spanning_indexes(database: Database, command: MongoCommand, written: WriteSet) -> set[str]:
    """Return the unique indexes in which documents of different shards can be duplicates."""
    # Documents that are equal in an index on the shard key share a shard, unless a collation makes them equal.
    shard_key = database.shard_key_of(command.database, written.collection)
    indexes = written.unique.indexes.values() if written.unique else ()
    return {index.name for index in indexes if index.collation is not None or shard_key not in dict(index.fields)}


async def find_first_duplicate(
    database: Database,
    command: MongoCommand,
    written: WriteSet,
    writes: Sequence[BufferedWrite],
    moves: Sequence[UniqueValueDelta],
) -> Duplicate | None:
    """Return the first write that duplicates another document's unique value."""
    if written.unique is None:
        return None
    spanning = list_spanning_indexes(database, command, written)
    moves = [
        move._replace(taken=[each for each in move.taken if split_unique_value(each)[0] in spanning]) for move in moves
    ]
    if not (values := [value for move in moves for value in move.taken]):
        return None
    stored = await database.precommit_checks.find_key_holders(
        command.request, command.database, written.collection, [*map(split_unique_value, values)]
    )
    if stored is None:
        return None
    holders = {
        value: written.find_unique_value_owner(value, holder) for value, holder in zip(values, stored, strict=True)
    }
    for position, (write, move) in enumerate(zip(writes, moves, strict=True)):
        holders |= {value: None for value in move.given_up if holders.get(value) == write.key}
        for value in move.taken:
            if (holder := holders[value]) is not None and holder != write.key:
                assert write.after is not None, write.key
                error = written.unique.build_duplicate_error(value, write.after)
                return Duplicate(position, error, value, holder if holder == stored[values.index(value)] else None)
            holders[value] = write.key
    return None
