"""Moves a document to another shard when a write changes its shard key, as part of a two-phase commit.

A command always runs in the shard that currently stores its documents, and so has the same result as in an unsharded
database. If a document's new shard key value belongs to another shard, the command is prepared instead of applied, and
its vote lists the document as a *departure*. The coordinator then asks the new shard to lock the document (an
*arrival*), and the primary shard decides whether to commit. The new shard validates nothing again, because the old
shard has checked the collection's rules, the caller's rights and the unique indexes.

Any write command can be prepared in this way, by wrapping it in a MOVE. When the move commits, the old shard records
the outcome under the command's idempotency key. So neither the sender nor a retry needs to know about the move.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.statemachine.changes.log import DocumentWrite
from raftdoc.statemachine.claims.keys import compute_claims
from raftdoc.statemachine.claims.local import can_keys_arrive
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.commands.bindings import parse_permit
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.shard_keys import build_moving_error
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.shards.bindings import is_void, raise_floors, read_floors
from raftdoc.statemachine.transactions.locks import BUSY, DocumentRef, check_can_arrive, read_stored_document

DEPARTING: Final = "departing"
"""The outcome code of a MOVE command that was prepared because it moves documents to other shards.

The outcome is not recorded under the idempotency key. Its data is the shard's two-phase commit vote, whose field
`outcome` has the result of the wrapped write.
"""
DEPARTURES: Final = "departures"
"""The field of a shard's two-phase commit vote that lists the documents that move to other shards, if there are any.

Its value is (log index, session, author, list of `Departure`).
"""


class Departure(NamedTuple):
    collection: str
    collection_id: int
    shard_key: str
    id_key: bytes
    place: int
    old: bytes | None
    writes: Sequence[Sequence[Any]]
    """The fields of each `DocumentWrite` to the document, in order. The last write has the final document."""
    claims: Sequence[Sequence[Any]]
    """A (`ClaimTableRef` fields, key) pair for each of the document's keys in a unique index that spans shards."""


def list_leaving(target: DatabaseSlice, strays: Iterable[DocumentRef]) -> dict[DocumentRef, int]:
    """Return the documents in `strays` that must move to another shard, each with the hash of its final shard key."""
    leaving = {}
    for name, id_key in strays:
        collection, stored = target.collection(name), read_stored_document(target, (name, id_key))
        if collection and collection.shard_key and stored and target.service:
            place = place_of(read_shard_value(stored[DOCUMENT_HEADER.size :], collection.shard_key) or b"")
            if not target.service.serves_place(place):
                leaving[name, id_key] = place
    return leaving


def find_departures(
    target: DatabaseSlice, leaving: Mapping[DocumentRef, int], written: Sequence[DocumentWrite]
) -> list[Departure]:
    """Return a `Departure` for each document that moves to another shard.

    Also revoke this shard's permission to create documents with these ids. Call this after the writes to the documents
    have been rolled back.

    Raises:
        RetryableConflict: an id's binding does not name the destination yet, or a unique index is being built. Nothing
            was changed.
    """
    if not leaving:
        return []
    writes: dict[DocumentRef, list[DocumentWrite]] = {document: [] for document in leaving}
    for write in written:
        writes.get((write.collection, write.id_key), []).append(write)
    departures, unannounced, voided, floors = [], [], [], read_floors(target.staged)
    for (name, id_key), place in leaving.items():
        collection, own = target.collection(name), writes[name, id_key]
        assert collection is not None, name
        assert collection.shard_key is not None, name
        body = own[-1].document or b""
        if any(each.claims and each.definition.state == "building" for each in collection.indexes):
            # Safety: wait for the index build. The document could arrive in a range that the new shard's build has
            # already passed, and so escape the uniqueness check.
            raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))
        route = target.routes.get(name)
        permit = parse_permit(route and route.bindings.get(id_key))
        if permit is None or permit.target != place or is_void(permit, floors):
            unannounced.append((name, collection.shard_key, id_key, place))
            continue
        voided.append((permit.home, permit.ballot + 1))
        stored, claims = read_stored_document(target, (name, id_key)), _list_claims(collection, id_key, body)
        old = stored and stored[DOCUMENT_HEADER.size :]
        departures.append(Departure(name, collection.id, collection.shard_key, id_key, place, old, own, claims))
    if unannounced:
        raise build_moving_error(target, unannounced)
    # Safety: revoke the permits, which allow this shard to create documents with these ids. Otherwise a delayed insert
    # could create a duplicate here after the document has left.
    raise_floors(target.staged, voided)
    return departures


def check_arrivals(target: DatabaseSlice, id: bytes, arrivals: Sequence[Departure]) -> None:
    """Raise RetryableConflict unless this shard can lock the documents that the transaction `id` moves here."""
    bodies: dict[str, list[bytes]] = {}
    for arrival in arrivals:
        bodies.setdefault(arrival.collection, []).append(body := DocumentWrite(*arrival.writes[-1]).document or b"")
        _check_arrival(target, id, arrival, body)
    if not all(can_keys_arrive(target, id, name, own) for name, own in bodies.items()):
        raise RetryableConflict(Outcome(BUSY, time_ms=target.staged.time_ms))


def _check_arrival(target: DatabaseSlice, id: bytes, arrival: Departure, body: bytes) -> None:
    name, id_key, service = arrival.collection, arrival.id_key, target.service
    collection = target.collection(name)
    assert service is not None, name
    check_can_arrive(target, id, (name, id_key), body)
    if (
        collection is None
        or collection.id != arrival.collection_id
        or service.is_closed(name)
        or read_stored_document(target, (name, id_key)) is not None
        or any((key, id_key) not in target.permits.granted for _, key in _list_claims(collection, id_key, body))
    ):
        raise RetryableConflict(Outcome(BUSY, time_ms=target.staged.time_ms))


def _list_claims(collection: Collection, id_key: bytes, body: bytes) -> list[tuple[Any, bytes]]:
    claims = compute_claims(collection, [(id_key, body)])
    return [(table, key) for table, holdings in claims.items() for key, _ in holdings]
