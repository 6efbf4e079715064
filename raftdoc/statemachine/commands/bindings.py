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
    """The copy of an id's `Binding` that a command carries, which allows a shard to create the id's document.

    Below cluster version 7, only `place` is encoded.
    """

    place: int
    ballot: int = 0
    home: int = 0
    seen: int = 0
    """The revision of `home`, the shard that stores the binding, at the time when the binding was read.

    Set only for a write by id alone. 0 if the write names the shard key.
    """
    target: int | None = None
    """A shard key hash that identifies the shard to which the document may move."""


class Binding(NamedTuple):
    """Records which shard has the document with a given id, if such a document exists.

    It is stored in the id's *home*: the shard that the id hashes to.
    """

    place: int
    """A shard key hash that identifies the document's shard.

    The document's current shard key value may have a different hash, which belongs to the same shard.
    """
    ballot: int = 0
    """The binding's version: the home shard's revision when that shard last issued or renewed the binding."""
    target: int | None = None
    """A shard key hash that identifies the shard to which the document is moving, or has just moved."""
    formers: Sequence[Sequence[int]] = ()
    """The shards that the id was bound to earlier, each as (shard key hash, log time when the id left that shard)."""
    vacant_ms: int = 0
    """The log time at which the document was confirmed to be absent. 0 if the binding has been renewed since."""
    home: int = 0
    """The shard that stores the binding, or 0 below cluster version 7. Set only in responses."""
    seen: int = 0
    """The revision of the shard `home` at the time when this binding was read. Set only in responses.

    This revision is greater than `ballot`, and no greater than the ballot of any later version of the binding.
    """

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
    """The shard's index in the list of the database's shards."""
    log_index: int
    revision: int
    """An upper bound on the revisions of the shard's writes up to this point."""


class Route(NamedTuple):
    """How a request has chosen its shard for a collection with a shard key."""

    collection: str
    shard_key: str
    bindings: Mapping[bytes, Any]
    """For each id key, the encoded `Permit` that lets the chosen shard create a document with that id.

    The value is None for an id that has not been assigned to a shard.

    The permits become invalid if the collection is recreated or the database is split.
    """
    collection_id: int = 0
    """0 if no home was asked."""
    place: int | None = None
    """The place of the only value that the request's filter allows, if it was routed by that."""


def wrap_with_routes(command: bytes, routes: Sequence[Route]) -> bytes:
    """Wrap a command with its routes. Outcome: that of the inner command; moved."""
    encoded: bytes = msgpack.packb((Op.ROUTED.number, command[LEVEL_OFFSET], request_of(command), routes, command))
    return encoded


def bind(collection: str, shard_key: str, places: Places) -> bytes:
    """Record which shard is to store each id. `places` maps each id key to a shard key hash, which selects the shard.

    This command never points an existing binding to another shard. It only gives the binding a new version (ballot).
    Even that is skipped if `places` has a different hash for the id, or if the document is moving.

    Outcome: ok, data = [collection id, [the binding of each id, or nil]]; moved; locked.
    """
    return encode(Op.BIND, None, collection, shard_key, places)


def revoke_ids(
    route: Route, floors: Mapping[int, int], id_keys: Sequence[bytes] = (), follows: Sequence[ShardPosition] = ()
) -> bytes:
    """Make a shard reject the commands that carry outdated bindings, and report which of `id_keys` it stores.

    `floors` maps each shard that issues bindings to the lowest binding version (ballot) that stays valid. The shard's
    later writes are ordered after `follows`, which are positions in the logs of other shards.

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
    """Replace or remove id bindings by compare-and-set. Each change is (id key, expected version, binding or None).

    From then on, the shard also rejects an idempotency key that is older than `horizon_ms` and has no record, because
    the key may have been used and its record evicted.

    Outcome: as for `bind`, with nil for a binding that was removed or had another version.
    """
    return encode(Op.REBIND, None, route, changes, horizon_ms, needs=Feature.FREE_IDS)


def wrap_with_move(command: bytes, transaction: bytes) -> bytes:
    """Wrap a command so that it may move documents to other shards, as the cross-shard transaction `transaction`.

    Outcome: that of the inner command; departing (the move is prepared, and the sender must commit it).
    """
    encoded: bytes = msgpack.packb((Op.MOVE.number, Feature.FREE_IDS, request_of(command), transaction, command))
    return encoded
