"""Encodes the commands that keep the groups of a sharded database in step: see `statemachine.shards`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from raftdoc.document.shard_hash import HashRange
from raftdoc.ids import Index
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.ops import (
    Op,
)
from raftdoc.statemachine.outcome import Idempotency

Described: TypeAlias = tuple[int, int, bytes, Sequence[bytes], bool, *tuple[str, ...]]
"""A collection as home has it: its id, the time of its creation in ms, its options, the specifications of its indexes,
whether it is closed, and the names of its `requested` indexes: see `service`."""


def serve(span: HashRange | None) -> bytes:
    """Have a new group serve a part of a database, or without `span` be the home of a database with parts.

    Outcome: ok, also if it does so already; conflict (it serves something else, or has collections).
    """
    places = (None, None) if span is None else (span.lo, span.hi - 1)
    return encode(Op.SERVE, None, *places)


def align(as_of: Index, collections: Sequence[tuple[str, Described | None]], epoch: int = 0) -> bytes:
    """Make collections of a part like those of home, as they were at an index of home. None: home does not have it.

    `epoch` is what home adds to its revisions. An index of a later life counts as later.

    Outcome: ok; outdated (the part has already been made like home at a later index).
    """
    return encode(Op.ALIGN, None, as_of, tuple(collections), *((epoch,) if epoch else ()))


def settle(as_of: Index, names: Sequence[str]) -> bytes:
    """Record in home that these collections are alike in every part, as they were at an index. Outcome: ok."""
    return encode(Op.SETTLE, None, as_of, tuple(names))


def claim(collection_id: int, idempotency: Idempotency) -> bytes:
    """Have home remember a caller's own key for a write that another group will do, and thereby also remember. So the
    key is refused for every other request, wherever its documents are.

    In a part: have it remember that home decides about a transaction with this key.

    Outcome: ok, data = {"claimed": the id of the collection when the key was claimed}; or the refusal of the key.
    """
    return encode(Op.CLAIM, idempotency, collection_id)
