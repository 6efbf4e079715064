"""Keeps `_id` unique, and lets an id alone find its document, in a collection that is placed by a shard key.

A document is stored in the shard of its value's *place* (`document.shard_hash`). An id's *home* is the shard that would
have it without a key. The home stores a *binding* from the id to a place. BIND writes it, and the first writer wins.

    INDEX key                                   value
    collection id | BINDINGS_ID | id key        place (4 B)

1. A binding never changes while its shard serves, even if the document is deleted. So all versions of an id are in one
   shard's log, and whatever a home has reported stays true. Only a split removes the bindings of deleted documents.
2. A shard creates a document only at the place of its binding (`documents.shard_keys`).
3. A shard treats an id as absent only if the id is bound to one of its places, or it is the home of the unbound id, or
   the request has a filter on one of its values. Otherwise it returns `moved`.
4. Each command carries a `Route`: the shard key that its proposer has assumed, and the bindings that it knows. If the
   shard needs one more, it returns UNBOUND, and the router obtains it. Bindings hold for one collection id. They also
   hold for one layout only, so a proposer sends them only to the shards of the layout that it got them from.
5. All attempts of a request meet one idempotency record. A home records "not found" for an unbound id, so a proposer
   that finds the id bound also asks whether the home knows its key (`database.writes.locator`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import encode_shard_value
from raftdoc.statemachine.collection import BINDINGS_ID, BindingTotals, Collection
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.documents.update_steps import StepKind, WriteStep, creates_document
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, ShardRole, distribution_of
from raftdoc.statemachine.staging import DIGEST_MASK, StagedWrites, digest_of
from raftdoc.storage.engine import EngineReads
from raftdoc.storage.keyspace import GroupKeys

UNBOUND: Final = "unbound"
"""The outcome code for a command that lacks bindings. It is not recorded. Its data is the fields of a BIND."""
PLACE_BYTES: Final = 4


class IdUse(NamedTuple):
    """What the steps of a request may do with one id."""

    place: int | None = None
    """The place of the first valid document that they may create, or None if there is none."""
    is_insert_only: bool = False
    """Whether they only insert. They then go to `place` whatever the binding is, so their shard needs no lookup."""


def list_id_uses(shard_key: str, steps: Iterable[WriteStep], checked: Iterable[bytes] = ()) -> dict[bytes, IdUse]:
    """Return the use of each id key that is written or `checked`. Proposers and shards must agree on this."""
    uses = dict.fromkeys(checked, IdUse())
    for step in steps:
        place, is_insert_only = uses.get(step[1]) or (None, True)
        if place is None and creates_document(step):
            place = _find_created_place(step, shard_key)
        uses[step[1]] = IdUse(place, is_insert_only and step[0] == StepKind.INSERT)
    return uses


def _find_created_place(step: WriteStep, shard_key: str) -> int | None:
    body = step[2 if step[0] == StepKind.INSERT else 3 if step[0] == StepKind.REPLACE else 4]
    fields = decode_named_fields(body, {shard_key})
    # The base of an upsert must name the value, because the result of its update is not known yet.
    if step[0] == StepKind.UPDATE and shard_key not in fields:
        return None
    value = encode_shard_value(fields.get(shard_key))
    return None if value is None else place_of(value)


def read_binding(reads: EngineReads | StagedWrites, keys: GroupKeys, collection_id: int, id_key: bytes) -> int | None:
    """Return the place to which this shard has bound an id, or None."""
    stored = reads.get(keys.index_prefix(collection_id, BINDINGS_ID) + id_key)
    return None if stored is None else int.from_bytes(stored)


def store_binding(staged: StagedWrites, collection: Collection, id_key: bytes, place: int | None) -> None:
    """Store or remove a binding. Only a shard that a split is filling may change an existing one."""
    assert collection.bindings is not None, collection.name
    key = staged.keys.index_prefix(collection.id, BINDINGS_ID) + id_key
    old, new = staged.get(key), None if place is None else place.to_bytes(PLACE_BYTES)
    if old != new:
        staged.changes[key] = new
        count, digest = collection.bindings
        digest += (digest_of(key, new) if new else 0) - (digest_of(key, old) if old else 0)
        collection.bindings = BindingTotals(count + bool(new) - bool(old), digest & DIGEST_MASK)


def is_route_current(route: Route, service: ShardRole, collection: Collection | None) -> bool:
    """Return whether a route is for this collection and its shard key, and a value in it belongs to this shard."""
    return (
        collection is not None
        and distribution_of(collection.options).shard_key == route.shard_key
        and route.collection_id in (0, collection.id)
        and (route.place is None or service.serves_place(route.place))
    )


def is_surely_absent(service: ShardRole, id_key: bytes, stored: int | None, route: Route | None) -> bool:
    """Return whether a request may treat an id that this shard lacks as absent. `stored` is this shard's binding."""
    if route is not None and route.place is not None:
        return True
    bound = stored if stored is not None or route is None else route.bindings.get(id_key)
    return service.serves_document(id_key, DEFAULT_DISTRIBUTION) if bound is None else service.serves_place(bound)


def merge_routes(known: Mapping[str, Route], routes: Iterable[Sequence[Any]]) -> dict[str, Route]:
    """Return the routes by collection, with the fields of more routes added."""
    merged = dict(known)
    for route in map(Route._make, routes):
        if (other := merged.get(route.collection)) is not None:
            # An id that one of them has found unbound may have been bound since.
            bound = {key: place for key, place in other.bindings.items() if place is not None}
            place = other.place if route.place is None else route.place
            merged[route.collection] = route._replace(
                bindings={**other.bindings, **route.bindings, **bound}, place=place
            )
        else:
            merged[route.collection] = route
    return merged
