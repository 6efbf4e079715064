"""Applies the commands that write documents."""

from __future__ import annotations

from typing import Final

from raftdoc.statemachine.changes.hold import is_held_author
from raftdoc.statemachine.collection import Collection, revision_of
from raftdoc.statemachine.commands.ops import Command, command_from_array
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.atomic_limit import TOO_MANY_KEYS, atomic_keys_max, key_count_min
from raftdoc.statemachine.documents.batches import try_create_batch
from raftdoc.statemachine.documents.guards import is_collection_guard, parse_guards
from raftdoc.statemachine.documents.results import ItemResult
from raftdoc.statemachine.documents.validation import build_view_write_error
from raftdoc.statemachine.documents.writes import (
    DUPLICATE_ID,
    check_work_budget,
    create_fast_path,
    delete_document,
    write_document,
)
from raftdoc.statemachine.indexes.room import check_index_budget, has_insert_budget
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import CommandRejected

INDEX_BUDGET_EXCEEDED: Final = (
    "limit_reached",
    0,
    "the documents before it made too many entries of indexes: send fewer at a time",
)


def put(target: DatabaseSlice, command: Command) -> Outcome:
    check_index_budget(target.staged)
    collection = target.collection(command.collection) or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", 0, False, False, None, target.staged.time_ms)
    old = target.staged.get(collection.prefix + command.id_key)
    _charge_old_document(target, old)
    revision = write_document(target, collection, command.id_key, command.document, old)
    return Outcome(OK, revision, old is None, False, None, target.staged.time_ms)


def put_if(target: DatabaseSlice, command: Command) -> Outcome:
    check_index_budget(target.staged)
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection)
    old = None if collection is None else target.staged.get(collection.prefix + command.id_key)
    if revision_of(old) != command.expected_revision:
        return Outcome("precondition_failed", time_ms=time_ms)
    collection = collection or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    _charge_old_document(target, old)
    revision = write_document(target, collection, command.id_key, command.document, old)
    return Outcome(OK, revision, old is None, time_ms=time_ms)


def create(target: DatabaseSlice, command: Command) -> Outcome:
    document = command.document
    check_index_budget(target.staged)
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection) or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    if target.staged.get(collection.prefix + command.id_key) is not None:
        return Outcome("duplicate_key", time_ms=time_ms)
    revision = write_document(target, collection, command.id_key, document, None)
    return Outcome(OK, revision, True, False, command.generated_id, time_ms)


def create_many(target: DatabaseSlice, command: Command) -> Outcome:
    items = command.items
    check_index_budget(target.staged)
    time_ms = target.staged.time_ms
    if not items:
        return Outcome(OK, data=(), time_ms=time_ms)
    if command.is_atomic:
        target.staged.is_atomic = True
        existing = _find_first_duplicate(target, command.collection, items[::2])
        if existing is not None:
            return Outcome("duplicate_key", data=existing, time_ms=time_ms)
    collection = target.collection(command.collection) or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    if command.is_atomic and not (collection.stores_only_documents and target.guards is None):
        return _create_all(target, collection, items, level=command.level)
    if collection.stores_only_documents and target.guards is None and target.writer is None:
        return Outcome(OK, created=True, data=create_fast_path(target, collection, items), time_ms=time_ms)
    revisions = try_create_batch(target, collection, [*items[::2]], [*items[1::2]])
    if revisions is not None:
        return Outcome(OK, created=True, data=tuple([(OK, revision) for revision in revisions]), time_ms=time_ms)
    pairs = zip(items[::2], items[1::2], strict=True)
    results = tuple([_create_one(target, collection, id_key, document) for id_key, document in pairs])
    return Outcome(OK, created=True, data=results, time_ms=time_ms)


def _create_all(target: DatabaseSlice, collection: Collection, items: tuple[bytes, ...], *, level: int) -> Outcome:
    """Create documents whose ids are free. Create none if validation, an index or a row filter rejects any."""
    ready = [index.definition for index in collection.indexes if index.definition.state == "ready"]
    if key_count_min(len(items) // 2, ready) > atomic_keys_max(level):
        data = {**(TOO_MANY_KEYS.reason or {}), "position": 0}
        return Outcome(TOO_MANY_KEYS.code, data=data, time_ms=target.staged.time_ms)
    savepoint = target.savepoint()
    results = []
    keys_before = target.staged.work_keys
    for position in range(0, len(items), 2):
        try:
            results.append((OK, write_document(target, collection, items[position], items[position + 1], None)))
        except CommandRejected as refusal:
            target.roll_back(savepoint)
            outcome = refusal.outcome
            return outcome._replace(data={**outcome.data, "position": position // 2})
        if target.staged.work_keys - keys_before > atomic_keys_max(level):
            target.roll_back(savepoint)
            data = {**(TOO_MANY_KEYS.reason or {}), "position": position // 2}
            return Outcome(TOO_MANY_KEYS.code, data=data, time_ms=target.staged.time_ms)
    return Outcome(OK, created=True, data=tuple(results), time_ms=target.staged.time_ms)


def delete(target: DatabaseSlice, command: Command) -> Outcome:
    check_index_budget(target.staged)
    staged = target.staged
    collection = target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=staged.time_ms)
    if collection.is_view:
        raise build_view_write_error(staged, command.collection)
    old = staged.get(collection.prefix + command.id_key)
    if target.guards is not None and target.guards.is_hidden(command.collection, old):
        old = None
    if command.expected_revision is not None and revision_of(old) != command.expected_revision:
        return Outcome("precondition_failed", time_ms=staged.time_ms)
    if old is None:
        return Outcome("document_not_found", time_ms=staged.time_ms)
    _charge_old_document(target, old)
    delete_document(target, collection, command.id_key, old)
    return Outcome(OK, time_ms=staged.time_ms)


def _charge_old_document(target: DatabaseSlice, old: bytes | None) -> None:
    """Charge a replaced or deleted document to the work budget, if the change log keeps old documents.

    Raises the same errors as `check_work_budget`.
    """
    writer = target.writer
    if old is not None and writer and (writer.keeps_old or (writer.has_hold and is_held_author(target.staged.author))):
        check_work_budget(target)
        target.staged.work_bytes += len(old)


def _create_one(target: DatabaseSlice, collection: Collection, id_key: bytes, document: bytes) -> ItemResult:
    if target.staged.get(collection.prefix + id_key) is not None:
        return "duplicate_key", 0
    if not has_insert_budget(target.staged):
        return INDEX_BUDGET_EXCEEDED
    try:
        return OK, write_document(target, collection, id_key, document, None)
    except CommandRejected as refusal:
        data = refusal.outcome.data or {}
        if refusal.outcome.code == DUPLICATE_ID[0] and "index" not in data:
            return DUPLICATE_ID
        return refusal.outcome.code, 0, data.get("index", data["detail"])


def _find_first_duplicate(target: DatabaseSlice, name: str, id_keys: tuple[bytes, ...]) -> int | None:
    """Return the position of the first id that is taken by a stored document, or by an earlier one in the list."""
    collection = target.collection(name)
    seen: set[bytes] = set()
    for position, id_key in enumerate(id_keys):
        if id_key in seen:
            return position
        if collection is not None and target.staged.get(collection.prefix + id_key) is not None:
            return position
        seen.add(id_key)
    return None


def apply_guarded(target: DatabaseSlice, command: Command) -> Outcome:
    """Apply the inner command, subject to the user's row filters."""
    guards, inner = command.guards, command_from_array(command.inner)._replace(level=command.level, request=None)
    missing = [name for name, _ in guards if is_collection_guard(name) and target.collection(name) is None]
    savepoint = target.savepoint() if missing else None
    try:
        target.guards = parse_guards(target.staged, guards)
        outcome = target.handlers[inner.op](target, inner)
    except CommandRejected as refusal:
        outcome = refusal.outcome
    finally:
        target.guards = None
    # The handlers create a missing collection before they validate a document. Roll back only if a collection was
    # created and no document was written. In other cases a check may have enabled the change log, which must stay
    # enabled for the next attempt.
    if (
        savepoint is not None
        and target.staged.ordinal == savepoint.ordinal
        and any(target.collection(name) is not None for name in missing)
    ):
        target.roll_back(savepoint)
    return outcome
