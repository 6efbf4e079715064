"""Finds the names in a command that a node of an earlier release cannot ask for, or cannot apply."""

from __future__ import annotations

from collections.abc import Iterator

import msgpack
import orjson

from raftdoc.document.names import is_plain_name
from raftdoc.statemachine.commands.ops import DEFINING_OPS, TRANSACTION_OPS, WRITING_OPS, Command, Op


def has_later_names(command: bytes) -> bool:
    """Return whether a command may create a database, a collection or an index whose name is not plain."""
    return not all(map(is_plain_name, _names(msgpack.unpackb(command, strict_map_key=False))))


def _names(command: Command) -> Iterator[str]:
    op = command[0]
    if op == Op.FENCED:
        yield from _names(msgpack.unpackb(command[4], strict_map_key=False))
    elif op == Op.GUARDED:
        yield from _names(command[4])
    elif op in TRANSACTION_OPS:
        yield from command[3]
    elif op in (Op.RENAME_COLLECTION, Op.RENAME_DATABASE):
        yield command[4]
    elif op in WRITING_OPS or op in DEFINING_OPS or op in (Op.CREATE_DATABASE, Op.TAKE_LEASE):
        yield command[3]
    if op == Op.CREATE_INDEX and (name := orjson.loads(command[4]).get("name")) is not None:
        yield name
