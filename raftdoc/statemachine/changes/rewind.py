"""Rewinds a private, temporary copy of a group's state by undoing changes from the change log or the undo log.

This lets any replica serve a snapshot read, without any node keeping state for the snapshot. The cost grows with the
number of changes since the snapshot. Only documents are rewound: indexes and options keep their current state.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.limits import MIB
from raftdoc.statemachine.changes.log import decode_change
from raftdoc.statemachine.changes.retention import ChangeLog, entry_end_position
from raftdoc.statemachine.changes.undo import CREATED, REMOVED, UndoRecord, transaction_of
from raftdoc.statemachine.collection import DOCUMENT_HEADER
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.writes import delete_document, write_document
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.storage.keyspace import KeyKind, parse_change_position

WantedDocuments: TypeAlias = Mapping[str, Collection[bytes] | None]
"""The collections that will be read, each with the id keys of the documents to be read, or None for all documents."""

SCANNED_CHANGES_MAX: Final = 200_000
"""The maximum number of changes in the group since a snapshot, across all collections. Scanning this many takes about a
second.
"""
REWOUND_DOCUMENTS_MAX: Final = 50_000
REWOUND_BYTES_MAX: Final = 64 * MIB
"""The maximum number and total size of the documents that one read may rewind."""
PLACEHOLDER_REVISION: Final = 1
"""A placeholder revision for rewound documents. The log does not store old revisions, and
queries do not return them.
"""
DROP_OR_RENAME: Final = ("drop_collection", "rename_collection")


class OldDocument(NamedTuple):
    body: bytes | None
    """None if the document did not exist."""
    sequence_number: int
    """Its position in the insertion order, if the collection keeps one."""


OldDocuments: TypeAlias = dict[tuple[str, bytes], OldDocument]
"""The old versions of documents, by collection and id key."""


def rewind(target: DatabaseSlice, log: ChangeLog | None, index: Index, wanted: WantedDocuments) -> None:
    """Restore the wanted documents to their state after entry `index`. `log` is the slice's change log.

    Raises:
        Compacted: that state can no longer be reconstructed.
    """
    staged = target.staged
    if index == staged.progress.applied_index:
        return
    if log is None or log.first_old is None or log.first_old > entry_end_position(index):
        first = staged.progress.applied_index if log is None else (log.first_old or 0) >> REVISION_ORDINAL_BITS
        raise Compacted(index, first, "the snapshot is older than the documents that the change log keeps")
    restore_documents(target, _find_old_documents(target, index, wanted))


def select_old_documents(
    records: Iterable[UndoRecord], wanted: WantedDocuments, kept: Container[bytes]
) -> OldDocuments:
    """Return the wanted documents as they were before `records`. Writes of the `kept` transactions are not undone.

    Raises:
        Compacted: a wanted collection was dropped or renamed.
    """
    found: OldDocuments = {}
    created: set[str] = set()
    for record in records:
        index, name, id_key, old, number, _ = record
        if name not in wanted or (name, id_key) in found:
            continue
        if not id_key:
            if old is CREATED:
                created.add(name)
            elif old != REMOVED or name not in created:
                raise _build_compacted_error(index, f"the collection {name} was dropped or renamed since the snapshot")
            continue
        # Don't undo the writes of the `kept` transactions. These transactions locked their documents before the
        # snapshot. So no other write to those documents lies between the snapshot and a kept write.
        if ((keys := wanted[name]) is None or id_key in keys) and transaction_of(record) not in kept:
            found[name, id_key] = OldDocument(old and old[DOCUMENT_HEADER.size :], number)
    return found


def restore_documents(target: DatabaseSlice, found: OldDocuments) -> None:
    """Replace documents with their old versions."""
    staged = target.staged
    staged.check_effort_budget(DOCUMENT_EFFORT * len(found))
    documents = [
        (collection, id_key, old, number)
        for (name, id_key), (old, number) in found.items()
        if (collection := target.collection(name)) is not None
    ]
    # Delete all documents before rewriting any: one may now hold a unique key that another held earlier.
    for collection, id_key, _, _ in documents:
        if (stored := staged.get(collection.prefix + id_key)) is not None:
            delete_document(target, collection, id_key, stored, PLACEHOLDER_REVISION)
    # As in a restore, a capped collection must not evict the documents that are put back.
    target.is_restoring = True
    for collection, id_key, old, number in documents:
        if old is not None:
            # If a newer index cannot index the old document, the index is marked failed in the draft and is not used.
            write_document(target, collection, id_key, old, None, decided=PLACEHOLDER_REVISION)
            if collection.order is not None:
                collection.order.move(staged, id_key, number)
                collection.order.evicted = min(collection.order.evicted, max(number - 1, 0))
    target.is_restoring = False


def _find_old_documents(target: DatabaseSlice, index: Index, wanted: WantedDocuments) -> OldDocuments:
    """Return the old version of each wanted document changed since entry `index`."""
    staged, found, byte_count = target.staged, dict[tuple[str, bytes], OldDocument](), 0
    if staged.progress.change_position <= entry_end_position(index):
        return found
    start, (_, stop) = staged.keys.change_key(entry_end_position(index) + 1), staged.keys.kind_range(KeyKind.CHANGE)
    for count, (key, value) in enumerate(staged.engine.scan(start, stop), 1):
        staged.charge_effort(DOCUMENT_EFFORT)
        change, _ = decode_change(parse_change_position(key), value)
        if (
            change.operation in DROP_OR_RENAME
            and (name := next(filter(change.is_in_collection, wanted), None)) is not None
        ):
            raise _build_compacted_error(index, f"the collection {name} was dropped or renamed since the snapshot")
        keys = wanted.get(change.collection, ())
        if (
            change.id_key
            and not change.feeds
            and (keys is None or change.id_key in keys)
            and (change.collection, change.id_key) not in found
        ):
            found[change.collection, change.id_key] = OldDocument(
                None if change.is_arrival else change.old, change.order
            )
            byte_count += change.byte_count
            is_unplaced = change.old is not None and not change.order
            if is_unplaced and (collection := target.collection(change.collection)) and collection.is_capped:
                # Below cluster version 5, the log lacks the document's position in the insertion order.
                raise _build_compacted_error(
                    index, f"the capped collection {change.collection} has deleted documents of the snapshot"
                )
        if count > SCANNED_CHANGES_MAX or len(found) > REWOUND_DOCUMENTS_MAX or byte_count > REWOUND_BYTES_MAX:
            bounds = (
                f"{SCANNED_CHANGES_MAX} changes, {REWOUND_DOCUMENTS_MAX} documents that are read, "
                f"or {REWOUND_BYTES_MAX // MIB} MiB"
            )
            raise _build_compacted_error(index, f"too much has changed since the snapshot: more than {bounds}")
    return found


def _build_compacted_error(index: Index, detail: str) -> Compacted:
    return Compacted(index, index + 1, detail)
