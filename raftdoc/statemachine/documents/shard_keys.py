"""Checks that each written document has a valid shard key value, and that the value hashes to this shard.

A document whose new value hashes to another shard is called a *stray*. `transactions.moves` moves it to that shard.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftdoc.document import decode_id_key, format_id
from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import DuplicateKey, InvalidDocument, InvalidRequest, UpdateRefused
from raftdoc.levels import Feature
from raftdoc.limits import DOCUMENT_ID_BYTES_MAX
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.commands.bindings import parse_permit
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import PARSED_BYTES_PER_US
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected, RetryableConflict
from raftdoc.statemachine.shards.bindings import MOVING, read_binding
from raftdoc.statemachine.shards.service import ShardRole

IMMUTABLE_FIELD: Final = 66
SHARD_KEY_NOT_FOUND: Final = 61
"""MongoDB's error codes."""
TAKEN_ID_DETAIL: Final = "a document with another value of the shard key has this _id"
RESERVED_ID_DETAIL: Final = "the _id is reserved for another value of the shard key"
UPSERT_WITHOUT_VALUE_DETAIL: Final = "the filter of an upsert must name one value of the shard key {}"


def check_shard_key(
    target: DatabaseSlice, collection: Collection, id_key: bytes, old: bytes | None, document: bytes
) -> None:
    """Check a document that is about to replace the stored value `old`, in a collection with a shard key.

    Raises:
        CommandRejected: the shard key value is invalid, or another shard has a document with the same id.
        RetryableConflict: the shard key value belongs to another shard, and the command cannot move documents.
    """
    field, staged, service = collection.shard_key, target.staged, target.service
    assert field is not None, collection.name
    if staged.progress.feature_level < Feature.FREE_IDS:
        _check_fixed_value(target, collection, field, id_key, old, document)
        return
    staged.charge_effort(len(document) // PARSED_BYTES_PER_US)
    if (value := read_shard_value(document, field)) is None:
        name = format_id(decode_id_key(id_key))
        raise _build_rejection(target, InvalidDocument.code, f"in document {name}, {_describe_valid_values(field)}")
    if collection.bindings is None or service is None or target.is_draft:
        return
    if old is None:
        check_id_not_elsewhere(target, collection.name, id_key)
    if not service.serves_place(place := place_of(value)):
        if target.strays is None:
            raise build_moving_error(target, [(collection.name, field, id_key, place)])
        target.strays[collection.name, id_key] = place
    elif target.strays and (collection.name, id_key) in target.strays:
        target.strays[collection.name, id_key] = place


def check_id_not_elsewhere(target: DatabaseSlice, name: str, id_key: bytes) -> None:
    """Raise CommandRejected if the proposer has found the id of a new document in another shard."""
    route, staged, service = target.routes.get(name), target.staged, target.service
    if route is None or service is None or staged.progress.feature_level < Feature.FREE_IDS:
        return
    permit = parse_permit(route.bindings.get(id_key))
    if permit is not None and not service.serves_place(permit.place):
        # TAKEN_ID_DETAIL tells the proposer not to retry an upsert that was routed by its shard key. Such an upsert
        # searches only this shard, so a retry would again miss the document with this id in the other shard.
        data = None if route.place is None else {"detail": TAKEN_ID_DETAIL}
        raise CommandRejected(Outcome(DuplicateKey.code, data=data, time_ms=staged.time_ms))


def build_moving_error(target: DatabaseSlice, strays: Iterable[tuple[str, str, bytes, int]]) -> RetryableConflict:
    assert target.service is not None
    data = target.service.first_place, tuple(strays)
    return RetryableConflict(Outcome(MOVING, data=data, time_ms=target.staged.time_ms))


def _describe_valid_values(field: str) -> str:
    return (
        f"the shard key {field} must be valid as an _id: no array or regular expression, and at most "
        f"{DOCUMENT_ID_BYTES_MAX} bytes"
    )


def _check_fixed_value(
    target: DatabaseSlice, collection: Collection, field: str, id_key: bytes, old: bytes | None, document: bytes
) -> None:
    """Check a document's shard key below cluster version 7, where the value under a given id can never change."""
    target.staged.charge_effort((len(document) + len(old or b"")) // PARSED_BYTES_PER_US)
    value = read_shard_value(document, field)
    # A document from before the collection had its key may have an invalid value, which has to be replaced.
    before = None if old is None else read_shard_value(old[DOCUMENT_HEADER.size :], field)
    if value is not None and before not in (None, value):
        raise _build_change_rejection(target, field)
    if value is None:
        raise _build_rejection(target, InvalidDocument.code, _describe_valid_values(field))
    if old is None and collection.bindings is not None and target.service is not None:
        _check_place(target, target.service, collection, id_key, place_of(value))


def _check_place(target: DatabaseSlice, service: ShardRole, collection: Collection, id_key: bytes, place: int) -> None:
    route, field = target.routes.get(collection.name), collection.shard_key
    if route is not None and route.place not in (None, place):
        # An upsert has replaced the value that its filter names.
        raise _build_change_rejection(target, field)
    bound = None if route is None else route.bindings.get(id_key)
    if bound is None:
        bound = read_binding(target.staged, target.staged.keys, collection.id, id_key)
    bound = bound[0] if isinstance(bound, tuple) else bound
    if bound is None and not target.is_draft:
        detail = UPSERT_WITHOUT_VALUE_DETAIL.format(field)
        raise _build_rejection(target, InvalidRequest.code, detail, mongo_code=SHARD_KEY_NOT_FOUND)
    if bound not in (None, place) or not service.serves_place(place):
        raise _build_rejection(target, DuplicateKey.code, RESERVED_ID_DETAIL)


def has_valid_shard_keys(
    target: DatabaseSlice, collection: Collection, writes: Iterable[tuple[bytes, bytes | None, bytes]]
) -> bool:
    """Return whether `check_shard_key` accepts each (id key, stored value, new document)."""
    try:
        for write in writes:
            check_shard_key(target, collection, *write)
    except CommandRejected:
        return False
    return True


def _build_change_rejection(target: DatabaseSlice, field: str | None) -> CommandRejected:
    detail = f"the shard key {field} cannot be changed: insert the document under a new _id"
    return _build_rejection(target, UpdateRefused.code, detail, mongo_code=IMMUTABLE_FIELD)


def _build_rejection(target: DatabaseSlice, code: str, detail: str, **more: Any) -> CommandRejected:
    return CommandRejected(Outcome(code, data={"detail": detail, **more}, time_ms=target.staged.time_ms))
