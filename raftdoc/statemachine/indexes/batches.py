"""Adds, replaces or removes the index entries of many documents, three times as fast as one by one.

These are fast paths for documents that are all indexable. They store the same bytes as `indexes.maintenance`, and
account for the same work. If any document might be rejected, they change nothing and return False, and the caller falls
back to `indexes.maintenance`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Set
from itertools import compress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document.bulky_fields import BULKY_VALUE_BYTES, shorten_document
from raftdoc.document.members import decode_fields
from raftdoc.errors import NotIndexable
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.limits import INDEX_SHARE_MAX, INDEX_STEP_BYTES_MAX, INDEX_WORK_MAX
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.statemachine.claims.ledger import ClaimLedger
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.effort import (
    BATCHED_ENTRY_EFFORT,
    INDEX_ENTRY_EFFORT,
    INDEX_STEPS_PER_US,
    PARSED_BYTES_PER_US,
    READ_BYTES_PER_US,
    estimate_element_count,
)
from raftdoc.statemachine.indexes.compiled import compute_entries
from raftdoc.statemachine.indexes.maintenance import can_skip_indexes, indexed_fields
from raftdoc.statemachine.indexes.records import EXPONENT_MARKER, CollectionIndex, parse_entry
from raftdoc.statemachine.indexes.room import batch_charge_bytes, has_index_budget
from raftdoc.statemachine.staging import StagedWrites, digest_of_all

BATCH_BYTES_MAX: Final = 2 * INDEX_STEP_BYTES_MAX
"""The maximum total size of the documents decoded in one batch. It has headroom because writes can enlarge a build step
after the leader has chosen it.
"""
NARROW_BYTES_DIVISOR: Final = 6
"""A long build step may have this many times INDEX_STEP_BYTES_MAX in documents that are not wide.

The byte limit bounds the memory of a step's entries. That memory grows with the square of a document's size, because
the entry of each array element repeats the other fields. So small documents can have a higher limit.
"""


class _DecodedDocuments(NamedTuple):
    bodies: list[bytes]
    """The documents as normalised JSON. Fields that no index reads may be left out."""
    decoded: list[dict[str, Any]]
    """The parsed documents, with at least the fields that the indexes read."""


class EntryBatch(NamedTuple):
    """The entries of a batch of documents in one index, in stored form."""

    of: CollectionIndex
    entries: dict[bytes, bytes]
    room_bytes: int
    """The size charged for these entries against the budget in `indexes.room`."""
    multikey_paths: tuple[bool, ...]


def try_build_batch(
    staged: StagedWrites,
    index: CollectionIndex,
    id_keys: list[bytes],
    bodies: list[bytes],
    ledger: ClaimLedger | None = None,
    claimed: Container[bytes] = (),
) -> bool:
    """Add one build step's documents to an index. Documents in `claimed` already have their claims."""
    batch = compute_step_batch(staged, index, id_keys, bodies)
    if batch is None or not _are_keys_free(staged, batch, ledger):
        return False
    _record_claims(batch, id_keys, ledger, claimed)
    _store_entries(staged, batch)
    return True


def compute_step_batch(
    staged: StagedWrites, index: CollectionIndex, id_keys: list[bytes], bodies: list[bytes]
) -> EntryBatch | None:
    """Return the index entries for the documents of one index build step, or None if the index may reject one."""
    if index.definition.is_locally_built and index.can_ignore_write(b"".join(bodies)):
        bodies = []
    documents = _decode_documents(staged, [index], bodies, NARROW_BYTES_DIVISOR * BATCH_BYTES_MAX)
    return None if documents is None else _compute_batch(staged, index, id_keys, documents)


def try_add_batch(
    staged: StagedWrites,
    collection: Collection,
    id_keys: list[bytes],
    bodies: list[bytes],
    ledger: ClaimLedger | None = None,
) -> bool:
    """Add new documents to all indexes of their collection."""
    batches = _compute_batches(staged, _find_maintained_indexes(collection, bodies), id_keys, bodies)
    if batches is None or not all(_are_keys_free(staged, batch, ledger) for batch in batches):
        return False
    for batch in batches:
        _record_claims(batch, id_keys, ledger)
        _add_entries(staged, collection, batch)
    return True


def try_remove_batch(staged: StagedWrites, collection: Collection, id_keys: list[bytes], bodies: list[bytes]) -> bool:
    """Remove distinct documents from all indexes of their collection."""
    batches = _compute_batches(staged, _find_maintained_indexes(collection, bodies), id_keys, bodies)
    if batches is None or any(map(_may_have_unsigned_exponents, batches)):
        return False
    for batch in batches:
        _remove_entries(staged, batch)
    return True


def try_replace_batch(
    staged: StagedWrites,
    collection: Collection,
    id_keys: list[bytes],
    old_bodies: list[bytes],
    bodies: list[bytes],
    written_fields: Set[str] | None,
) -> bool:
    """Update all indexes for new versions of distinct documents, in a collection without claims.

    The versions differ only in the top-level `written_fields`, unless that is None.
    """
    indexes = _find_maintained_indexes(collection, bodies)
    if not indexes or not bodies:
        return indexes is not None
    affected = [index for index in indexes if _may_be_affected(index, written_fields)]
    skipped = [index for index in indexes if not _may_be_affected(index, written_fields)]
    # Safety: the general path counts unchanged indexes towards a document's limits too, and may reject it for them.
    if skipped and not can_skip_indexes(skipped, bodies):
        return False
    before = _compute_batches(staged, affected, id_keys, old_bodies)
    after = None if before is None else _compute_batches(staged, affected, id_keys, bodies, shares_used=1)
    if before is None or after is None:
        return False
    removed = [_subtract_batch(staged, *pair) for pair in zip(before, after, strict=True)]
    added = [_subtract_batch(staged, *pair) for pair in zip(after, before, strict=True)]
    if not has_index_budget(staged, sum([batch.room_bytes for batch in removed + added])):
        return False
    if any(map(_may_have_unsigned_exponents, removed)) or not all(_are_keys_free(staged, each, None) for each in added):
        return False
    for batch in removed:
        _remove_entries(staged, batch)
    for batch in added:
        _add_entries(staged, collection, batch)
    return True


def _may_be_affected(index: CollectionIndex, written_fields: Set[str] | None) -> bool:
    fields = index.maker.source_fields
    return fields is None or written_fields is None or not fields.isdisjoint(written_fields)


def _subtract_batch(staged: StagedWrites, batch: EntryBatch, other: EntryBatch) -> EntryBatch:
    """Return the entries of a batch that the other one does not have, with the same key and value."""
    index, shared = batch.of, other.entries
    entries = {key: value for key, value in batch.entries.items() if shared.get(key) != value}
    owners = {key: parse_entry(index, key, value).id_key for key, value in entries.items()} if batch.room_bytes else {}
    counts = Counter(owners.values())
    several = {key: entries[key] for key, id_key in owners.items() if counts[id_key] > 1}
    return batch._replace(entries=entries, room_bytes=batch_charge_bytes(staged, index, several))


def _may_have_unsigned_exponents(batch: EntryBatch) -> bool:
    """Return whether the entries have a number with an exponent, which the first release stored in another form."""
    return EXPONENT_MARKER in b"".join(batch.entries.values())


def _add_entries(staged: StagedWrites, collection: Collection, batch: EntryBatch) -> None:
    staged.work_keys += len(batch.entries)
    if _store_entries(staged, batch):
        collection.is_described_anew = True


def _remove_entries(staged: StagedWrites, batch: EntryBatch) -> None:
    staged.work_keys += len(batch.entries)
    staged.index_bytes += batch.room_bytes
    batch.of.remove_encoded_entries(staged.changes, batch.entries)


def _record_claims(
    batch: EntryBatch, id_keys: list[bytes], ledger: ClaimLedger | None, claimed: Container[bytes] = ()
) -> None:
    if ledger is not None and (table := batch.of.claims) is not None:
        positions = {id_key: at for at, id_key in enumerate(id_keys)}
        entries = [parse_entry(batch.of, key, value) for key, value in batch.entries.items()]
        # Safety: the ledger must see the documents in the order of their writes.
        for value_key, id_key, _ in sorted(entries, key=lambda entry: positions[entry.id_key]):
            if id_key not in claimed:
                ledger.record_key_changes(table, id_key, (), (value_key,), is_shared=False)


def _are_keys_free(staged: StagedWrites, batch: EntryBatch, ledger: ClaimLedger | None) -> bool:
    if ledger is not None and ledger.has_remote_duplicate:
        return False
    definition = batch.of.definition
    return staged.are_keys_free([*batch.entries]) if definition.unique else not definition.prepare_unique


def _store_entries(staged: StagedWrites, batch: EntryBatch) -> bool:
    """Store entries. Return whether the index has arrays on a new path."""
    staged.index_bytes += batch.room_bytes
    batch.of.add_encoded_entries(staged.changes, batch.entries, digest_of_all(batch.entries, batch.entries.values()))
    return batch.of.record_multikey_paths(batch.multikey_paths)


def _find_maintained_indexes(collection: Collection, bodies: list[bytes]) -> list[CollectionIndex] | None:
    """Return the indexes that have to examine these documents, or None if an index is incomplete."""
    indexes = [index for index in collection.indexes if index.definition.state != "failed"]
    if any(index.built_to is not None or index.definition.is_suspended or index.left_out for index in indexes):
        return None
    if any(index.definition.is_locally_built for index in indexes):
        joined = b"".join(bodies)
        indexes = [index for index in indexes if not index.can_ignore_write(joined)]
    return indexes


def _compute_batches(
    staged: StagedWrites,
    indexes: list[CollectionIndex] | None,
    id_keys: list[bytes],
    bodies: list[bytes],
    *,
    shares_used: int = 0,
) -> list[EntryBatch] | None:
    """Return the documents' entries for each index, or None if `indexes` is None or a limit may be hit."""
    if not indexes:
        return None if indexes is None else []
    documents = _decode_documents(staged, indexes, bodies, BATCH_BYTES_MAX)
    if documents is None:
        return None
    # Each index stays within its own share of a document's work budget, so the total can be exceeded only if many
    # indexes use a share.
    shares_left = INDEX_WORK_MAX // max(INDEX_SHARE_MAX, *map(len, bodies)) - shares_used
    batches, room_bytes = [], 0
    for index in indexes:
        batch = _compute_batch(staged, index, id_keys, documents)
        if batch is None:
            return None
        room_bytes += batch.room_bytes
        shares_left -= index.maker.source_fields is None or True in batch.multikey_paths
        if shares_left < 0 or not has_index_budget(staged, room_bytes):
            return None
        batches.append(batch)
    return batches


def _decode_documents(
    staged: StagedWrites, indexes: list[CollectionIndex], bodies: list[bytes], bytes_max: int
) -> _DecodedDocuments | None:
    names, byte_count = indexed_fields(indexes), sum(map(len, bodies))
    if names is not None and byte_count > min(BULKY_VALUE_BYTES * len(bodies), bytes_max):
        staged.charge_effort(byte_count // READ_BYTES_PER_US)
        bodies = [shorten_document(body, names) for body in bodies]
        byte_count = sum(map(len, bodies))
    if byte_count > bytes_max:
        return None
    staged.charge_effort(byte_count // PARSED_BYTES_PER_US)
    decoded = [*map(orjson.loads, bodies)] if names is None else decode_fields(bodies, names)
    return _DecodedDocuments(bodies, decoded)


def _compute_batch(
    staged: StagedWrites, index: CollectionIndex, id_keys: list[bytes], documents: _DecodedDocuments
) -> EntryBatch | None:
    """Return the documents' entries for one index, or None if the index may reject a document."""
    field_count = len(index.definition.fields)
    effort = BATCHED_ENTRY_EFFORT + field_count
    made, left = compute_entries(index, id_keys, documents.decoded, lambda count: staged.charge_effort(count * effort))
    bodies = [documents.bodies[at] for at in left]
    step_count = field_count * estimate_element_count(b"".join(bodies))
    staged.charge_effort(INDEX_ENTRY_EFFORT * len(bodies) + step_count // INDEX_STEPS_PER_US)
    for at, body in zip(left, bodies, strict=True):
        # A document that is within the old cluster versions' per-index limits is also within the combined limit for all
        # indexes.
        work = IndexingBudget(len(body), CLUSTER_VERSION_MIN, staged.charge_effort)
        try:
            exacts, multikey_paths = index.maker.build_entries(documents.decoded[at], work)
        except NotIndexable:
            return None
        made.add(dict([index.encode_entry(value_key, id_keys[at], exact) for value_key, exact in exacts.items()]))
        made.multikey_fields.update(compress(range(field_count), multikey_paths))
    entries = made.several | made.single if made.several else made.single
    if len(entries) < made.count:
        return None
    multikey_paths = tuple([number in made.multikey_fields for number in range(field_count)])
    return EntryBatch(index, entries, batch_charge_bytes(staged, index, made.several), multikey_paths)
