"""Keeps `_id` unique across shards, and finds a document by its id alone, in a collection with a shard key.

A *place* is the hash of a shard key value, and determines the shard that stores the document. An id's *home* is the
shard that the id itself hashes to. The home stores a *binding*, which maps the id to a place and so to a shard.

    INDEX key                                   value
    collection id | BINDINGS_ID | id key        place (4 B) | ballot (8 B) | msgpack of the other fields, if any is set

A *permit* is a copy of a binding that a command carries, as proof that the receiving shard may create the document. A
binding has a version number, its *ballot*, which rises whenever the home grants a permit. For each home, every shard
stores a *floor*, the lowest ballot that it accepts. A permit with a lower ballot is *void*. As in Paxos, raising one
number thus revokes a permit that may still be in flight, without a clock and without a record for the id. Raising the
floor also voids the permits of other ids, which are simply requested again.

1. A shard creates a document, or records that an id has none, only with a valid permit. A home needs no permit for an
   unbound id, nor does a request that filters on one shard key value. A command without a permit returns UNBOUND, and
   the router obtains the permit. A home that creates the document of an unbound id binds it in the same command.
2. A binding is replaced only after its shard has voided its ballot and has confirmed that the document is absent
   (REVOKE_IDS), and only if it has not been granted since (REBIND). `routing.bindings` runs these steps.
3. Before a document moves, its binding gets a `target`. Such a binding grants no permit, except to the move, and a read
   tries its place and then its target. The move voids its own ballot. Afterwards, step 2 settles the binding.
4. Before a shard gets an id from another one, it *follows* that shard: its revisions become higher, and it logs a
   marker at which feeds wait. So the ETags of an id never repeat, a split knows the newest version, and events are in
   order.
5. All attempts of a request find the same idempotency record. A binding lists the id's earlier shards (`formers`), and
   a request by id looks its key up in them and in the home (`database.writes.locator`). An attempt that was routed by
   an earlier binding is rejected even if the document has returned, because `Permit.seen` is below the floor.
6. A permit is valid for only one collection id, and only until the next split.

`database.shards.sweeper` removes the bindings that have no document. Below cluster version 7, a binding is only a
place, and never changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import encode_shard_value, find_shard_value
from raftdoc.levels import Feature
from raftdoc.statemachine.collection import BINDINGS_ID, BindingTotals, Collection
from raftdoc.statemachine.commands.bindings import Binding, Permit, Route, parse_permit
from raftdoc.statemachine.documents.update_steps import StepKind, WriteStep, creates_document
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, ShardRole, distribution_of
from raftdoc.statemachine.staging import DIGEST_MASK, StagedWrites, digest_of
from raftdoc.storage.engine import EngineReads
from raftdoc.storage.keyspace import GroupKeys

UNBOUND: Final = "unbound"
"""The outcome code for a command that lacks bindings. It is not recorded. Its data is the fields of a BIND."""
MOVING: Final = "moving"
"""The outcome code for a command that would move documents to other shards, before their bindings announce the move.

The outcome is not recorded under the idempotency key. Its data is a hash that identifies this shard, and a list of
[collection, shard key, id key, hash of the new shard key value].
"""
PLACE_BYTES: Final = 4
BALLOT_END: Final = PLACE_BYTES + 8
FLOORS_META_NAME: Final = "floors"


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
    fields = decode_named_fields(body, {name := shard_key.partition(".")[0]})
    # The base of an upsert must name the value, because the result of its update is not known yet.
    if step[0] == StepKind.UPDATE and name not in fields:
        return None
    value = encode_shard_value(find_shard_value(fields, shard_key))
    return None if value is None else place_of(value)


def read_binding(
    reads: EngineReads | StagedWrites, keys: GroupKeys, collection_id: int, id_key: bytes
) -> Binding | None:
    """Return this shard's stored record of which shard has the document with an id, or None."""
    stored = reads.get(keys.index_prefix(collection_id, BINDINGS_ID) + id_key)
    return None if stored is None else decode_binding(stored)


def decode_binding(stored: bytes) -> Binding:
    rest = msgpack.unpackb(stored[BALLOT_END:], use_list=False) if len(stored) > BALLOT_END else ()
    return Binding(int.from_bytes(stored[:PLACE_BYTES]), int.from_bytes(stored[PLACE_BYTES:BALLOT_END]), *rest)


def _encode_binding(binding: Binding) -> bytes:
    place, ballot, target, formers, vacant_ms, *_ = binding
    rest = msgpack.packb((target, formers, vacant_ms)) if target is not None or formers or vacant_ms else b""
    return place.to_bytes(PLACE_BYTES) + (ballot.to_bytes(BALLOT_END - PLACE_BYTES) + rest if ballot or rest else b"")


def report_binding(binding: Binding | None, home: int, seen: int, level: int) -> Binding | int | None:
    """Return a binding for a response, with the reporting shard (`home`) and its current revision (`seen`) added.

    Below cluster version 7, return only `place`, the hash that identifies the document's shard.
    """
    if binding is None or level < Feature.FREE_IDS:
        return None if binding is None else binding.place
    return Binding(*binding[:-2], home, seen)


def read_floors(staged: StagedWrites) -> dict[int, int]:
    """Return the lowest binding version (ballot) that this shard still accepts, by the shard that issues it."""
    stored = staged.get_repeatedly(staged.keys.meta_key(FLOORS_META_NAME))
    return {} if stored is None else dict(msgpack.unpackb(stored))


def raise_floors(staged: StagedWrites, floors: Iterable[Sequence[int]]) -> None:
    known = read_floors(staged)
    for home, floor in floors:
        known[home] = max(known.get(home, 0), floor)
    if known:
        staged.put_meta(staged.keys.meta_key(FLOORS_META_NAME), msgpack.packb(sorted(known.items())))


def is_void(permit: Permit, floors: Mapping[int, int]) -> bool:
    # `floors` maps each shard that issues permits (`home`) to the lowest binding version (`ballot`) that is still
    # valid. A permit from cluster version 6 does not name its issuer, so that permit is void as soon as `floors` has
    # any entry.
    return permit.ballot < floors.get(permit.home, 0) if permit.home else bool(floors)


def store_binding(
    staged: StagedWrites, collection: Collection, id_key: bytes, binding: Binding | None, *, is_new: bool = False
) -> None:
    """Store an id's binding, or remove it if None, and update the collection's count and digest of bindings.

    `is_new` means that the caller has just found the id unbound, which saves reading the engine again.
    """
    assert collection.bindings is not None, collection.name
    key = staged.keys.index_prefix(collection.id, BINDINGS_ID) + id_key
    old, new = None if is_new else staged.get(key), binding and _encode_binding(binding)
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


def is_surely_absent(service: ShardRole, id_key: bytes, stored: Binding | None, route: Route | None) -> bool:
    """Return whether a request may treat an id that this shard lacks as absent. `stored` is this shard's binding."""
    if route is not None and route.place is not None:
        return True
    bound = stored if stored is not None or route is None else parse_permit(route.bindings.get(id_key))
    if bound is None:
        return service.serves_document(id_key, DEFAULT_DISTRIBUTION)
    return service.serves_place(bound.place) and bound.target is None


def merge_routes(known: Mapping[str, Route], routes: Iterable[Sequence[Any]]) -> dict[str, Route]:
    """Return the routes by collection, with the fields of more routes added."""
    merged = dict(known)
    for route in map(Route._make, routes):
        if (other := merged.get(route.collection)) is not None:
            # The later route's bindings override the earlier route's, with one exception. A binding that is a plain int
            # comes from cluster version 6, where bindings never change. Keep such a binding even if the later route
            # reports the id as unbound.
            bound = {
                key: place
                for key, place in other.bindings.items()
                if type(place) is int and route.bindings.get(key) is None
            }
            place = other.place if route.place is None else route.place
            merged[route.collection] = route._replace(
                bindings={**other.bindings, **route.bindings, **bound}, place=place
            )
        else:
            merged[route.collection] = route
    return merged
