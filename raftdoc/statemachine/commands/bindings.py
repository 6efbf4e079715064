"""Encoders for the commands of collections with a shard key. See `statemachine.shards.bindings`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

import msgpack

from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.inspection import request_of
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, Op

Places: TypeAlias = Mapping[bytes, int | None]
"""A place for each of some id keys, or None for an id without one."""


class Route(NamedTuple):
    """How a request has chosen its shard for a collection with a shard key."""

    collection: str
    shard_key: str
    bindings: Places
    """What the ids' homes have reported. They hold for `collection_id`, in the layout of those homes."""
    collection_id: int = 0
    """0 if no home was asked."""
    place: int | None = None
    """The place of the only value that the request's filter allows, if it was routed by that."""


def wrap_with_routes(command: bytes, routes: Sequence[Route]) -> bytes:
    """Wrap a command with its routes. Outcome: that of the inner command; moved."""
    encoded: bytes = msgpack.packb((Op.ROUTED.number, command[LEVEL_OFFSET], request_of(command), routes, command))
    return encoded


def bind(collection: str, shard_key: str, places: Places) -> bytes:
    """Bind each unbound id to its place, in the ids' home. An id without a place is only looked up.

    Outcome: ok, data = [collection id, [the binding of each id, or nil]]; moved; locked.
    """
    return encode(Op.BIND, None, collection, shard_key, places)
