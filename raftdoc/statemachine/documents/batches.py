"""Inserts, updates or deletes the documents of a bulk write together, three times as fast as one by one.

These are fast paths for bulk writes in which no item is rejected. They store the same bytes as `documents.writes`, and
account for the same work. For any other bulk write they change nothing and return None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import compress, repeat
from operator import ne
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import RaftdocError
from raftdoc.levels import Feature
from raftdoc.limits import APPLY_FETCH_KEYS, MIB
from raftdoc.statemachine.changes.log import DELETE, INSERT, UPDATE, DocumentWrite, Operation
from raftdoc.statemachine.collection import DOCUMENT_FORMAT, DOCUMENT_HEADER, Collection, revision_of, strip_headers
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.shard_keys import has_valid_shard_keys
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import NO_CHANGE, StepFlag, StepKind, StepResult, WriteStep
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.indexes.batches import BATCH_BYTES_MAX, try_add_batch, try_remove_batch, try_replace_batch
from raftdoc.statemachine.indexes.room import has_index_budget
from raftdoc.statemachine.outcome import OK
from raftdoc.statemachine.staging import StagedWrites, digest_of_all

BATCH_DOCUMENTS_MIN: Final = 4
"""With fewer documents than this, writing them one by one is faster."""
BATCH_WORK_BYTES_MAX: Final = MIB
"""The most that a batch of updates or deletes reads or writes. It is below the work limit of every command."""

_LoggedWrite: TypeAlias = tuple[Operation, bytes, int, bytes | None, bytes | None, int]
"""A write for the change log: (operation, id key, revision, new document, old stored value, sequence number)."""


class _Targets(NamedTuple):
    """The stored documents that a batch changes, as parallel lists."""

    id_keys: list[bytes]
    keys: list[bytes]
    stored: list[bytes]
    bodies: list[bytes]


def try_apply_batch(
    target: DatabaseSlice, name: str, steps: Sequence[WriteStep], get_change: Callable[[int], ParsedChange]
) -> list[StepResult] | None:
    """Apply steps that are all inserts, all updates or all deletes, and return their results.

    Return None and change nothing if the steps must be applied one by one. `get_change(i)` returns the command's parsed
    update or filter at position `i`.
    """
    kinds = {step[0] for step in steps}
    collection = target.collection(name) if len(kinds) == 1 else None
    if collection is None or not _can_batch(target, collection, len(steps)):
        return None
    if StepKind.DELETE in kinds:
        return _try_delete_batch(target, collection, steps, get_change)
    if StepKind.UPDATE in kinds or StepKind.UPDATED in kinds:
        return _try_update_batch(target, collection, steps, get_change)
    if StepKind.INSERT not in kinds:
        return None
    documents = [step[2] for step in steps]
    revisions = try_create_batch(target, collection, [step[1] for step in steps], documents)
    if revisions is None:
        return None
    target.staged.work_bytes += sum(map(len, documents))
    created = int(StepFlag.CREATED)
    return [StepResult(OK, created, revision) for revision in revisions]


def try_create_batch(
    target: DatabaseSlice, collection: Collection, id_keys: list[bytes], documents: list[bytes]
) -> range | None:
    """Insert documents (normalised JSON) and return their revisions, or None if the fast path does not apply."""
    staged, count, byte_count = target.staged, len(documents), sum(map(len, documents))
    if not _can_batch(target, collection, count) or collection.rules is not None or byte_count > BATCH_BYTES_MAX:
        return None
    staged.check_effort_budget(DOCUMENT_EFFORT * count)
    if collection.shard_key and not has_valid_shard_keys(target, collection, zip(id_keys, repeat(None), documents)):
        return None
    keys = [collection.prefix + id_key for id_key in id_keys]
    if not staged.are_keys_free(keys) or not try_add_batch(staged, collection, id_keys, documents, target.ledger):
        return None
    revisions = _allocate_revisions(staged, count)
    values = _add_headers(staged, revisions, documents)
    staged.changes.update(zip(keys, values, strict=True))
    collection.add_many_to_totals(count, byte_count, digest_of_all(keys, values))
    numbers = [0] * count if collection.order is None else collection.order.add_many(staged, id_keys)
    target.record_undo_batch(collection.name, id_keys, [None] * count, numbers)
    _log_writes(target, collection, zip(repeat(INSERT), id_keys, revisions, documents, repeat(None), numbers))
    return revisions


def _try_update_batch(
    target: DatabaseSlice, collection: Collection, steps: Sequence[WriteStep], get_change: Callable[[int], ParsedChange]
) -> list[StepResult] | None:
    """Apply steps that all run the same change, or that all store a precomputed result."""
    staged, is_precomputed = target.staged, steps[0][0] == StepKind.UPDATED
    is_supported = staged.progress.feature_level >= Feature.LARGE_INDEX_KEYS
    if not is_supported or collection.rules is not None or target.ledger is not None:
        return None
    old = _read_targets(staged, collection, steps) if is_precomputed or len({step[3] for step in steps}) == 1 else None
    if old is None:
        return None
    read_bytes = sum(map(len, old.stored))
    if is_precomputed:
        documents, written_fields = [step[3] for step in steps], None
        operations: Iterable[Operation] = (step[4] if step[4:] else UPDATE for step in steps)
    else:
        try:
            change = get_change(steps[0][3])
        except RaftdocError:
            return None
        growth_bytes_max = min(BATCH_BYTES_MAX, BATCH_WORK_BYTES_MAX - read_bytes)
        documents = change.try_apply_to_all(old.bodies, staged.charge_effort, growth_bytes_max) or []
        written_fields, operations = change.written_fields, map(change.operation_for, documents)
    if not documents:
        return None
    if collection.shard_key and not has_valid_shard_keys(
        target, collection, zip(old.id_keys, old.stored, documents, strict=True)
    ):
        return None
    work_bytes = sum(map(max, map(len, old.stored), map(len, documents)))
    is_changed = [*map(ne, documents, old.bodies)]
    changed, documents = _Targets(*[[*compress(each, is_changed)] for each in old]), [*compress(documents, is_changed)]
    staged.check_effort_budget(DOCUMENT_EFFORT * len(documents))
    if work_bytes > BATCH_WORK_BYTES_MAX or not try_replace_batch(
        staged, collection, changed.id_keys, changed.bodies, documents, written_fields
    ):
        return None
    staged.work_bytes += work_bytes
    revisions, modified = (
        iter(_replace_documents(target, collection, changed, documents, compress(operations, is_changed))),
        int(StepFlag.MODIFIED),
    )
    return [
        StepResult(OK, modified, next(revisions)) if has_changed else StepResult(OK, 0, revision_of(stored))
        for has_changed, stored in zip(is_changed, old.stored, strict=True)
    ]


def _replace_documents(
    target: DatabaseSlice,
    collection: Collection,
    old: _Targets,
    documents: list[bytes],
    operations: Iterable[Operation],
) -> range:
    """Store new versions of documents whose index entries are up to date, and return their revisions."""
    staged = target.staged
    revisions = _allocate_revisions(staged, len(documents))
    values = _add_headers(staged, revisions, documents)
    staged.changes.update(zip(old.keys, values, strict=True))
    growth_bytes = sum(map(len, documents)) - sum(map(len, old.bodies))
    collection.add_many_to_totals(
        0, growth_bytes, digest_of_all(old.keys, values) - digest_of_all(old.keys, old.stored)
    )
    numbers, order = [0] * len(documents), collection.order
    if order is not None and (target.writer is not None or target.undo is not None):
        numbers = [order.sequence_number_of(staged, id_key) for id_key in old.id_keys]
    target.record_undo_batch(collection.name, old.id_keys, old.stored, numbers)
    _log_writes(
        target, collection, zip(operations, old.id_keys, revisions, documents, old.stored, numbers, strict=True)
    )
    return revisions


def _try_delete_batch(
    target: DatabaseSlice, collection: Collection, steps: Sequence[WriteStep], get_change: Callable[[int], ParsedChange]
) -> list[StepResult] | None:
    """Apply a batch of deletes. They must all have the same filter, or no filter."""
    staged, count, (guard, *others) = target.staged, len(steps), {step[3] for step in steps}
    is_supported = guard == NO_CHANGE or staged.progress.feature_level >= Feature.PREPARED_BATCHES
    old = _read_targets(staged, collection, steps) if is_supported and not others else None
    try:
        if old is None or (guard != NO_CHANGE and not all(map(get_change(guard).matches_json, old.bodies))):
            return None
    except RaftdocError:
        return None
    if not try_remove_batch(staged, collection, old.id_keys, old.bodies):
        return None
    id_keys, keys, stored, bodies = old
    revisions = _allocate_revisions(staged, count)
    staged.work_bytes += sum(map(len, stored))
    staged.changes.update(dict.fromkeys(keys))
    collection.add_many_to_totals(-count, -sum(map(len, bodies)), -digest_of_all(keys, stored))
    order = collection.order
    numbers = [0] * count if order is None else [order.remove(staged, id_key) for id_key in id_keys]
    target.record_undo_batch(collection.name, id_keys, stored, numbers)
    _log_writes(target, collection, zip(repeat(DELETE), id_keys, revisions, repeat(None), stored, numbers))
    return [StepResult(OK, int(StepFlag.MODIFIED))] * count


def _log_writes(target: DatabaseSlice, collection: Collection, writes: Iterable[_LoggedWrite]) -> None:
    """Add writes to the change log, and to `target.written` if a transaction is being prepared."""
    writer, written = target.writer, target.written
    if writer is None and written is None:
        return
    for operation, id_key, revision, document, stored, number in writes:
        if written is not None:
            written.append(DocumentWrite(revision, operation, collection.name, id_key, document))
        if writer is not None:
            writer.add(target.staged, operation, collection, id_key, revision, document, stored, number)


def _can_batch(target: DatabaseSlice, collection: Collection, count: int) -> bool:
    if collection.is_capped or collection.is_view:
        return False
    # `written` is set while a command is prepared for a two-phase commit. Don't batch such a command if it also has a
    # `ledger`, which tracks the keys of unique indexes that span shards, because the shard's vote must then report the
    # unique keys of each step separately.
    may_prepare = target.ledger is None and target.staged.progress.feature_level >= Feature.PREPARED_BATCHES
    if target.written is not None and not may_prepare:
        return False
    return count >= BATCH_DOCUMENTS_MIN and target.guards is None and has_index_budget(target.staged)


def _read_targets(staged: StagedWrites, collection: Collection, steps: Sequence[WriteStep]) -> _Targets | None:
    """Read the documents of updates or deletes.

    Return None unless they are distinct, exist, have their expected revisions, and fit into one batch.
    """
    id_keys = [step[1] for step in steps]
    is_too_large = len(steps) * collection.document_bytes > BATCH_WORK_BYTES_MAX * collection.document_count
    if is_too_large or len(set(id_keys)) < len(steps):
        return None
    keys = [collection.prefix + id_key for id_key in id_keys]
    stored: list[bytes] = []
    for start in range(0, len(keys), APPLY_FETCH_KEYS):
        stored += filter(None, staged.get_many(keys[start : start + APPLY_FETCH_KEYS]))
        if sum(map(len, stored)) > BATCH_WORK_BYTES_MAX:
            return None
    if len(stored) < len(keys):
        return None
    if any(step[2] not in (None, revision_of(value)) for step, value in zip(steps, stored, strict=True)):
        return None
    return _Targets(id_keys, keys, stored, strip_headers(stored))


def _add_headers(staged: StagedWrites, revisions: range, documents: list[bytes]) -> list[bytes]:
    header, time_ms = DOCUMENT_HEADER.pack, staged.time_ms
    return [header(revision, time_ms, DOCUMENT_FORMAT) + documents[at] for at, revision in enumerate(revisions)]


def _allocate_revisions(staged: StagedWrites, count: int) -> range:
    """Account for `count` document changes, and return their revisions."""
    staged.charge_effort(DOCUMENT_EFFORT * count)
    staged.work_keys += count
    first = staged.allocate_revisions(count)
    return range(first, first + count)
