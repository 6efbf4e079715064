"""Encoders for the commands of collections with a shard key. See `statemachine.shards.bindings`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgpack

from raftdoc.levels import Feature
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.inspection import request_of
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, Op

Places: TypeAlias = Mapping[bytes, int | None]
"""A place for each of some id keys, or None for an id without one."""


class Permit(NamedTuple):
    """A binding in the form that a command carries. Below cluster version 7, only the place is encoded."""

    place: int
    ballot: int = 0
    home: int = 0
    seen: int = 0
    """`Binding.seen` for a write that names only the id, without the shard key. Otherwise 0."""
    target: int | None = None
    """The place to which the document may move."""


class Binding(NamedTuple):
    """Records which shard has the document with a given id, if such a document exists."""

    place: int
    """Identifies the shard. The document's shard key may hash to any place of that shard."""
    ballot: int = 0
    """The home shard's revision when it last granted the binding."""
    target: int | None = None
    """The place that the document is moving to, or has just moved to."""
    formers: Sequence[Sequence[int]] = ()
    """The id's earlier places in other shards, each with the log time at which that shard released the id."""
    vacant_ms: int = 0
    """The log time at which the shard confirmed that there is no document, or 0 if the binding was granted since."""
    home: int = 0
    """Not stored: the group that reports the binding. 0 below cluster version 7."""
    seen: int = 0
    """Not stored: the home's revision when it reported the binding. Above `ballot`, and at most any later ballot."""

    def to_permit(self, *, is_by_id: bool = False) -> Permit | int:
        return (
            Permit(self.place, self.ballot, self.home, self.seen * is_by_id, self.target) if self.home else self.place
        )


def parse_permit(encoded: Any) -> Permit | None:
    return None if encoded is None else Permit(encoded) if type(encoded) is int else Permit(*encoded)


def parse_binding(encoded: Any) -> Binding | None:
    return None if encoded is None else Binding(encoded) if type(encoded) is int else Binding(*encoded)


class ShardPosition(NamedTuple):
    """A point in the history of a shard."""

    number: int
    """The position of the shard in its layout."""
    log_index: int
    revision: int
    """An upper bound on the revisions of the shard's writes up to this point."""


class Route(NamedTuple):
    """How a request has chosen its shard for a collection with a shard key."""

    collection: str
    shard_key: str
    bindings: Mapping[bytes, Any]
    """The encoded `Permit` of each id, or None if it is unbound. Valid only for `collection_id` and one layout."""
    collection_id: int = 0
    """0 if no home was asked."""
    place: int | None = None
    """The place of the only value that the request's filter allows, if it was routed by that."""


def wrap_with_routes(command: bytes, routes: Sequence[Route]) -> bytes:
    """Wrap a command with its routes. Outcome: that of the inner command; moved."""
    encoded: bytes = msgpack.packb((Op.ROUTED.number, command[LEVEL_OFFSET], request_of(command), routes, command))
    return encoded


def bind(collection: str, shard_key: str, places: Places) -> bytes:
    """Bind each unbound id to its place, and renew existing bindings unless a different place is wanted.

    Outcome: ok, data = [collection id, [the binding of each id, or nil]]; moved; locked.
    """
    return encode(Op.BIND, None, collection, shard_key, places)


def revoke_ids(
    route: Route, floors: Mapping[int, int], id_keys: Sequence[bytes] = (), follows: Sequence[ShardPosition] = ()
) -> bytes:
    """Make a shard reject permits below each home's ballot in `floors`, and order later writes after `follows`.

    Outcome: ok, data = `RevocationResult`; moved; locked (a prepared transaction decides whether a document exists).
    """
    return encode(Op.REVOKE_IDS, None, route, [*floors.items()], id_keys, follows, needs=Feature.FREE_IDS)


class RevocationResult(NamedTuple):
    are_stored: Sequence[bool]
    """Whether the shard has the document of each id."""
    log_index: int
    revision: int
    has_records: bool
    """Whether the group retains any idempotency record."""
    horizon_ms: int


def rebind(route: Route, changes: Sequence[tuple[bytes, int, Binding | None]], horizon_ms: int = 0) -> bytes:
    """Replace or remove each binding that still has the expected ballot, and raise the home's idempotency horizon.

    Outcome: as for `bind`, with nil for a binding that was removed or had another ballot.
    """
    return encode(Op.REBIND, None, route, changes, horizon_ms, needs=Feature.FREE_IDS)


def wrap_with_move(command: bytes, transaction: bytes) -> bytes:
    """Let a command move documents to other shards. Outcome: that of the inner command; departing."""
    encoded: bytes = msgpack.packb((Op.MOVE.number, Feature.FREE_IDS, request_of(command), transaction, command))
    return encoded
