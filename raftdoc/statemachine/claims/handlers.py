"""Handlers for TAKE_CLAIMS and REVOKE in a shard, and for FAIL_INDEX in the primary shard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from raftdoc.document.shard_hash import hash_of_place
from raftdoc.limits import ENTRY_WORK_BYTES_MAX
from raftdoc.statemachine.claims.keys import compute_value_keys, estimate_keys_effort
from raftdoc.statemachine.claims.local import list_local_indexes
from raftdoc.statemachine.claims.table import NO_TICKET, ClaimEntry, ClaimTable
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.commands.claims import ClaimTableRef, ClaimUpdate, KeyPossession, ListedClaim
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import INDEX_ENTRY_EFFORT
from raftdoc.statemachine.indexes.holders import find_unique_key_holder
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, MOVED, distribution_of
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.statemachine.transactions.locks import DEADLINE_BYTES, DEPART, decode_prepared, lock_of
from raftdoc.statemachine.transactions.prepare import is_ended_or_expired, record_ended
from raftdoc.storage.keyspace import KeyKind

DOCUMENTS_PER_KEY_MAX: Final = 1000
"""The maximum number of documents that may share a key in an index with `prepare_unique`. Limited because a claim is
read and written as a whole.
"""


def take_claims(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service = target.staged, target.service
    collection, index, table = _find_claim_table(
        target, ClaimTableRef(command.collection, command.collection_id, command.table_id)
    )
    takes = [ClaimUpdate(*take) for take in command.takes]
    stored_keys = [take.key for take in takes if take.value_key is None]
    if service is None or not all(service.serves_document(key, DEFAULT_DISTRIBUTION) for key in stored_keys):
        raise _build_moved_error(staged)
    if collection.bindings is not None and any(take[1] is not None and not take[4:] for take in command.takes):
        # The proposer's replica has the collection as it was before a split.
        raise _build_moved_error(staged)
    staged.charge_effort(INDEX_ENTRY_EFFORT * len(command.takes))
    near, refused = distribution_of(collection.options).near, []
    for position, take in enumerate(takes):
        if take.value_key is None:
            in_the_way = _apply_claim_update(staged, table, command.ticket, take, is_shared=command.is_shared)
        else:
            holder = find_unique_key_holder(staged.get, index, take.value_key) if index.definition.unique else None
            is_free = holder is None or (holder, NO_TICKET) in (*take.cleared, *take.beside)
            in_the_way = [] if is_free else [(holder, NO_TICKET, hash_of_place(service.first_place))]
        if in_the_way:
            refused.append((position, tuple([ListedClaim.from_entry(entry, near)[:] for entry in in_the_way])))
    return Outcome(OK, data=tuple(refused), time_ms=staged.time_ms)


def add_copied_claims(target: DatabaseSlice, ref: ClaimTableRef, holdings: Sequence[Sequence[Any]]) -> None:
    """Add claims for copied documents, which already have their keys. This shard must own the claims.

    Each holding is a claim key and an id key, followed by the document's place if the collection has a shard key.
    """
    collection, index, table = _find_claim_table(target, ref)
    if index in list_local_indexes(target.staged, collection):
        return
    staged, keys = target.staged, [table.prefix + key for key, *_ in holdings]
    staged.charge_effort(INDEX_ENTRY_EFFORT * len(keys))
    for (key, owner, *place), stored_key, stored in zip(holdings, keys, staged.get_many(keys), strict=True):
        if place:
            # An id may have been copied under two values. Entries are removed by id and ticket, so those must differ.
            ticket, take = place[0].to_bytes(len(NO_TICKET)), ClaimUpdate(key, owner, (), (), hash_of_place(place[0]))
            _apply_claim_update(staged, table, ticket, take, is_shared=True)
        elif stored is None and stored_key not in staged.changes:
            table.put(staged, key, (), [(owner, NO_TICKET)])
        else:
            _apply_claim_update(staged, table, NO_TICKET, ClaimUpdate(key, owner), is_shared=True)


def _apply_claim_update(
    staged: StagedWrites, table: ClaimTable, ticket: bytes, take: ClaimUpdate, *, is_shared: bool
) -> list[ClaimEntry]:
    """Apply a Take to its claim and return [], or leave the claim unchanged and return the conflicts."""
    old = table.get(staged, take.key)
    staged.charge_effort(len(old))
    cleared = frozenset(take.cleared)
    new = [entry for entry in old if entry[:2] not in cleared]
    own = (take.owner, ticket) if take.owner_hash is None else (take.owner, ticket, take.owner_hash)
    if take.owner is not None and own not in new:
        if not is_shared:
            # Entries with the same ticket do not conflict: the proposer is responsible for them.
            in_the_way = [entry for entry in new if entry[1] != ticket and entry[:2] not in take.beside]
            if in_the_way:
                return in_the_way
        elif len(new) >= DOCUMENTS_PER_KEY_MAX and any(ticket[:DEADLINE_BYTES]):
            return new
        new.append(own)
    table.put(staged, take.key, old, new)
    return []


def revoke_claims(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service = target.staged, target.service
    collection, index, table = _find_claim_table(
        target, ClaimTableRef(command.collection, command.collection_id, command.table_id)
    )
    distribution = distribution_of(collection.options)
    # With a shard key, the entries name their shard themselves.
    owners = [] if distribution.shard_key else [owner for _, owner, _ in command.entries]
    if service is None or not all(service.serves_document(owner, distribution) for owner in owners):
        raise _build_moved_error(staged)
    known: dict[bytes, tuple[set[bytes], set[bytes]]] = {}
    tenures = bytearray()
    for key, owner, ticket in command.entries:
        if owner not in known:
            if staged.entry_work_bytes >= ENTRY_WORK_BYTES_MAX:
                tenures.append(KeyPossession.NOT_ASKED)
                continue
            known[owner] = _document_claim_keys(staged, collection, index, table, owner)
        # Safety: a write with this ticket may still be in flight. End the ticket so that the write can no longer give
        # the document the key.
        if not is_ended_or_expired(target, ticket):
            record_ended(target, ticket, is_committed=False)
        has, will_have = [key in keys for keys in known[owner]]
        tenures.append(
            KeyPossession.IN_DOUBT if has != will_have else KeyPossession.HAS if has else KeyPossession.LACKS
        )
    return Outcome(OK, data=bytes(tenures), time_ms=staged.time_ms)


def _document_claim_keys(
    staged: StagedWrites, collection: Collection, index: CollectionIndex, table: ClaimTable, id_key: bytes
) -> tuple[set[bytes], set[bytes]]:
    """Return a document's current claim keys, and its claim keys if a prepared transaction commits."""

    def compute_claim_keys(body: bytes | None) -> set[bytes]:
        text = body or b""
        staged.work_bytes += len(text)
        staged.charge_effort(estimate_keys_effort(text))
        return {*map(table.claim_key_of, compute_value_keys(index.maker, body))}

    stored = staged.get(collection.prefix + id_key)
    now = compute_claim_keys(stored and stored[DOCUMENT_HEADER.size :])
    lock = lock_of(staged, (collection.name, id_key)) if staged.progress.prepared_count else None
    if lock is not None and lock.operation == DEPART:
        # Safety: the document is moving to another shard, and the reservations of its keys do not name that shard yet.
        # So report all its old and new keys as present now and absent after the commit. The caller then treats each key
        # as in doubt until the transaction is decided.
        record = staged.get(staged.keys.transaction_key(KeyKind.PREPARED, lock.holders[0])) or b""
        staged.work_bytes += len(record)
        writes = [each for each in decode_prepared(record).earlier if each[2:4] == (collection.name, id_key)]
        return now | compute_claim_keys(writes[-1].document), set()
    return now, now if lock is None or not lock.revision else compute_claim_keys(lock.document)


def fail_index(target: DatabaseSlice, command: Command) -> Outcome:
    collection = target.collection(command.collection)
    if collection is not None and collection.id == command.collection_id:
        for index in collection.indexes:
            if index.definition.id == command.table_id and index.definition.state != "failed":
                target.fail_index(collection, index, command.failure)
                return Outcome(OK, time_ms=target.staged.time_ms)
    return Outcome("index_not_found", time_ms=target.staged.time_ms)


def _find_claim_table(target: DatabaseSlice, ref: ClaimTableRef) -> tuple[Collection, CollectionIndex, ClaimTable]:
    """Return the collection, index and claim table for `ref`. Raise RetryableConflict if the shard lacks the index."""
    collection = target.collection(ref.collection)
    if collection is not None and collection.id == ref.collection_id:
        for index in collection.indexes:
            if index.claims is not None and index.claims.id == ref.table_id:
                return collection, index, index.claims
    raise _build_moved_error(target.staged)


def _build_moved_error(staged: StagedWrites) -> RetryableConflict:
    return RetryableConflict(Outcome(MOVED, time_ms=staged.time_ms))
