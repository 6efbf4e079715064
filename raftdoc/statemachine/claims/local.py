"""Checks a unique index that contains the shard key. Such an index is *local*: it needs no cross-shard reservations.

Documents with equal keys have the same value of the shard key, so one shard has them all, and its index finds the
duplicates among stored documents. Two more rules cover the documents that are not stored yet:

1. A write waits while a prepared transaction is about to give its key to another document.
2. A document arrives from another shard only if its keys are free. Otherwise the move is aborted, and starts again.

These rules keep the index unique. But a write that moves a document is evaluated in the old shard, which must report a
duplicate key error itself. So the sender first asks the new shard whether the key is free (TAKE_CLAIMS), and attaches
the result to the command. The new shard only looks the key up and reserves nothing, so the result is valid for one
attempt.

Each shard starts to use these rules when it reaches cluster version 7. It need not wait for the others, because they
cannot store keys with its shard key values. Reservations left over from earlier versions must not be read.
"""

from __future__ import annotations

from collections.abc import Collection as Many
from collections.abc import Iterable, Mapping

from raftdoc.levels import Feature
from raftdoc.statemachine.claims.keys import compute_value_keys, estimate_keys_effort, fresh_key_maker
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.indexes.holders import find_unique_key_holder
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.statemachine.transactions.locks import lock_of


def list_local_indexes(staged: StagedWrites, collection: Collection) -> list[CollectionIndex]:
    """Return the unique indexes that contain the shard key, which this shard can check without the other shards."""
    if staged.progress.feature_level < Feature.LOCAL_UNIQUE_KEYS:
        return []
    return [index for index in collection.indexes if index.claims is not None and collection.is_index_local(index)]


def check_new_keys(
    target: DatabaseSlice, name: str, index: CollectionIndex, id_key: bytes, value_keys: Many[bytes], *, waits: bool
) -> int | None:
    """Check a document's new keys in a unique index that contains the shard key.

    If the document is moving to another shard, return its new shard key hash, because that shard must check the keys.
    Otherwise return None.

    Raises:
        RetryableConflict: `waits` is set, and a prepared transaction gives one of the keys to another document.
    """
    staged, place = target.staged, target.strays.get((name, id_key)) if target.strays else None
    if place is not None and target.service is not None and not target.service.serves_place(place):
        return place
    for transaction in staged.prepared if waits else ():
        holders = _map_prepared_keys(staged, transaction, name, index)
        if any(holders.get(value_key, id_key) != id_key for value_key in value_keys):
            raise RetryableConflict(Outcome(LOCKED, data={"transaction": transaction}, time_ms=staged.time_ms))
    return None


def can_keys_arrive(target: DatabaseSlice, transaction: bytes, name: str, bodies: Iterable[bytes]) -> bool:
    """Return whether documents can move into this shard without violating a unique index that has the shard key."""
    staged, collection, bodies = target.staged, target.collection(name), [*bodies]
    for index in () if collection is None else list_local_indexes(staged, collection):
        keys = [value_key for body in bodies for value_key in _compute_keys(staged, index, body)]
        prepared = [_map_prepared_keys(staged, each, name, index).keys() for each in staged.prepared]
        if len({*keys}) < len(keys) or not all(each.isdisjoint(keys) for each in prepared):
            return False
        for holder in filter(None, [find_unique_key_holder(staged.get, index, value_key) for value_key in keys]):
            # A stored document with one of the keys is no conflict if this transaction rewrites it. The keys of its new
            # version were already checked above, as part of `prepared`.
            lock = lock_of(staged, (name, holder))
            if lock is None or not lock.revision or transaction not in lock.holders:
                return False
    return True


def _map_prepared_keys(
    staged: StagedWrites, transaction: bytes, name: str, index: CollectionIndex
) -> Mapping[bytes, bytes]:
    """Map each key that a prepared transaction will store in an index to the id key of its document."""
    locked = staged.prepared[transaction]
    if (holders := locked.cache.unique_keys.get(index.prefix)) is None:
        staged.check_effort_budget(DOCUMENT_EFFORT * len(locked.documents))
        locks = [(document[1], lock_of(staged, document)) for document in locked.documents if document[0] == name]
        holders = locked.cache.unique_keys[index.prefix] = {
            value_key: id_key
            for id_key, lock in locks
            if lock is not None and lock.document is not None
            for value_key in _compute_keys(staged, index, lock.document)
        }
    return holders


def _compute_keys(staged: StagedWrites, index: CollectionIndex, body: bytes) -> Many[bytes]:
    staged.charge_effort(estimate_keys_effort(body))
    return () if index.definition.state == "failed" else compute_value_keys(fresh_key_maker(index), body)
