"""Stores and removes single documents, maintaining indexes, totals and revisions.

`documents.batches` has the fast paths for many documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftdoc.levels import Feature
from raftdoc.limits import ENTRY_WORK_BYTES_MAX
from raftdoc.statemachine.capped.order import OrderIndex
from raftdoc.statemachine.changes.log import DELETE, INSERT, REPLACE, DocumentWrite, Operation
from raftdoc.statemachine.collection import DOCUMENT_FORMAT, DOCUMENT_HEADER, Collection
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.guards import WriteGuards
from raftdoc.statemachine.documents.results import ItemResult
from raftdoc.statemachine.documents.shard_keys import check_id_not_elsewhere, check_shard_key
from raftdoc.statemachine.documents.time_series import sort_meta_fields
from raftdoc.statemachine.documents.validation import build_view_write_error, check_document
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.indexes.maintenance import update_indexes
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, CommandRejected, RetryableConflict
from raftdoc.statemachine.staging import digest_of

DUPLICATE_ID: Final = "duplicate_key", 0
EVICTING_ORDINAL_MAX: Final = 1 << 16
"""Once an entry has changed this many documents, each insert evicts at most one, because an entry has a limited number
of revisions.
"""


def check_work_budget(target: DatabaseSlice) -> None:
    """Check that the entry's work budget allows changing one more stored document.

    The budget exists because every replica holds an entry's changes in memory, and does so again when it replays the
    entry after a restart.

    Raises:
        RetryableConflict: the entry has used up its budget. The router sends the command again.
    """
    staged = target.staged
    if staged.entry_work_bytes >= ENTRY_WORK_BYTES_MAX:
        raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))


def write_document(
    target: DatabaseSlice,
    collection: Collection,
    id_key: bytes,
    document: bytes,
    old: bytes | None,
    operation: Operation = REPLACE,
    decided: int = 0,
) -> int:
    """Store a document (normalised JSON), replacing the stored value `old`. Return the new revision.

    If `old` exists, the change log records the write as `operation`: REPLACE or UPDATE. A non-zero `decided` is the
    revision of a write that an earlier entry already decided. Such a write can no longer be rejected.

    Raises:
        CommandRejected: the schema, the shard key, an index or a row filter rejects the write. Nothing was changed.
    """
    staged, key = target.staged, collection.prefix + id_key
    staged.charge_effort(DOCUMENT_EFFORT)
    staged.work_keys += 1
    if collection.rules is not None and not decided:
        document = sort_meta_fields(target, collection, document)
    if target.guards is not None:
        _check_permitted(target, target.guards, collection, id_key, old, document)
    if collection.shard_key is not None and not decided:
        check_shard_key(target, collection, id_key, old, document)
    violations = staged.violations
    if collection.rules is not None and not decided:
        validates = target.guards is None or target.guards.validates
        body, times_ms = old and old[DOCUMENT_HEADER.size :], _list_earlier_times(target)
        check_document(staged, collection, document, body, validates=validates, earlier_times_ms=times_ms)
    elif collection.is_view:
        raise build_view_write_error(staged, collection.name)
    if collection.indexes:
        try:
            update_indexes(target, collection, id_key, old, document, is_decided=decided != 0)
        except CommandRejected:
            # Report a validation warning only for a document that is actually stored.
            staged.violations = violations
            raise
    revision = decided or staged.allocate_revisions()
    value = DOCUMENT_HEADER.pack(revision, staged.time_ms, DOCUMENT_FORMAT) + document
    collection.count_change(key, old, value)
    staged.changes[key] = value
    operation = INSERT if old is None else operation
    if target.written is not None:
        target.written.append(DocumentWrite(revision, operation, collection.name, id_key, document))
    number, order = 0, collection.order
    if order is not None:
        number = order.add(staged, id_key) if old is None else order.sequence_number_of(staged, id_key)
    if target.undo is not None:
        target.record_undo(collection.name, id_key, old, number)
    if target.writer is not None:
        target.writer.add(staged, operation, collection, id_key, revision, document, old, number)
    if order is not None and order.is_capped and old is None and not target.is_restoring:
        _evict_or_defer(target, collection, order, len(document))
    return revision


def _evict_or_defer(target: DatabaseSlice, collection: Collection, order: OrderIndex, inserted_bytes: int) -> None:
    if target.pending_evictions is None:
        evict_over_cap(target, collection, order, inserted_bytes)
    else:
        target.pending_evictions.append((collection, order, inserted_bytes))


def _check_permitted(
    target: DatabaseSlice, guards: WriteGuards, collection: Collection, id_key: bytes, old: bytes | None, new: bytes
) -> None:
    if old is None and not target.is_draft:
        # Report a duplicate id before denying access, as an unsharded collection does.
        check_id_not_elsewhere(target, collection.name, id_key)
    guards.check_write(collection.name, old, new, _list_earlier_times(target))


def _list_earlier_times(target: DatabaseSlice) -> list[int]:
    """Return the times, other than the entry's, that the current command may have stored as the time of its write."""
    if target.staged.progress.feature_level < Feature.GUARD_TERMS:
        return []
    guarded = () if target.guards is None else target.guards.times_ms
    return [*filter(None, (target.permits.now_ms, *guarded, *target.pending_times_ms))]


def evict_over_cap(target: DatabaseSlice, collection: Collection, order: OrderIndex, inserted_bytes: int) -> None:
    """Evict the oldest documents of a capped collection after an insert, until the rest fit.

    An insert normally frees at least its own size. If the cap was lowered a lot, the remaining evictions are spread
    over later inserts.
    """
    staged, guards = target.staged, target.guards
    # The cap applies to the whole collection, so ignore the sender's row filters.
    target.guards = None
    owed_bytes, is_first = inserted_bytes, True
    while order.is_exceeded(collection.document_count, collection.document_bytes):
        has_room = owed_bytes > 0 or staged.entry_work_bytes < ENTRY_WORK_BYTES_MAX
        if not is_first and not (has_room and staged.ordinal < EVICTING_ORDINAL_MAX):
            break
        id_key = order.pop_oldest(staged)
        old = staged.get(collection.prefix + id_key)
        assert old is not None, (collection.name, id_key)
        delete_document(target, collection, id_key, old)
        staged.work_bytes += 0 if owed_bytes > 0 else len(old)
        owed_bytes, is_first = owed_bytes - (len(old) - DOCUMENT_HEADER.size), False
    target.guards = guards


def create_fast_path(target: DatabaseSlice, collection: Collection, items: Sequence[bytes]) -> tuple[ItemResult, ...]:
    """Create many documents (id key, document, id key, ...) in half the time that `write_document` takes.

    Requires a collection that `stores_only_documents`, no row filters and no change log. Most bulk writes qualify.
    """
    staged, changes, prefix = target.staged, target.staged.changes, collection.prefix
    keys = [prefix + id_key for id_key in items[::2]]
    staged.charge_effort(DOCUMENT_EFFORT * len(keys))
    stored = zip(keys, staged.engine.get_many(keys), strict=True)
    taken = {key for key, value in stored if changes.get(key, value) is not None}
    revision = first = staged.allocate_revisions(0)
    results: list[ItemResult] = []
    digest = byte_count = 0
    for key, document in zip(keys, items[1::2], strict=True):
        if key in taken:
            results.append(DUPLICATE_ID)
            continue
        taken.add(key)
        changes[key] = value = DOCUMENT_HEADER.pack(revision, staged.time_ms, DOCUMENT_FORMAT) + document
        digest += digest_of(key, value)
        byte_count += len(document)
        results.append((OK, revision))
        revision += 1
    count = revision - first
    staged.allocate_revisions(count)
    if target.undo is not None:
        created = [id_key for id_key, result in zip(items[::2], results, strict=True) if result is not DUPLICATE_ID]
        target.record_undo_batch(collection.name, created, [None] * count, [0] * count)
    staged.work_keys += count
    collection.add_many_to_totals(count, byte_count, digest)
    return tuple(results)


def delete_document(target: DatabaseSlice, collection: Collection, id_key: bytes, old: bytes, decided: int = 0) -> int:
    """Delete the stored document `old` and return the deletion's revision. For `decided`, see `write_document`."""
    staged, key = target.staged, collection.prefix + id_key
    staged.charge_effort(DOCUMENT_EFFORT)
    staged.work_keys += 1
    if target.guards is not None:
        target.guards.check_write(collection.name, old, None)
    if collection.indexes:
        update_indexes(target, collection, id_key, old, None)
    number = 0 if collection.order is None else collection.order.remove(staged, id_key)
    collection.count_change(key, old, None)
    staged.changes[key] = None
    # A deletion is a change of the document like any other, and uses a revision.
    revision = decided or staged.allocate_revisions()
    if target.undo is not None:
        target.record_undo(collection.name, id_key, old, number)
    if target.written is not None:
        target.written.append(DocumentWrite(revision, DELETE, collection.name, id_key, None))
    if target.writer is not None:
        # A snapshot read needs the number to put the document back.
        if number and collection.is_capped and staged.progress.feature_level < Feature.CAPPED_SNAPSHOTS:
            number = 0
        target.writer.add(staged, DELETE, collection, id_key, revision, None, old, number)
    return revision
