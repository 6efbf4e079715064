"""Turns a draft back into an earlier state, by undoing the logged changes since.

So any replica can answer a read of a snapshot, and no node has to keep anything for one. The work grows with the
changes between the snapshot and the draft. Only documents go back: indexes and options stay as the draft has them.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final, TypeAlias

from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.limits import MIB
from raftdoc.statemachine.changes.log import decode_change
from raftdoc.statemachine.changes.retention import ChangeLog, end_of
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.writes import delete_document, write_document
from raftdoc.statemachine.effort import DOCUMENT
from raftdoc.storage.keyspace import KeyKind, change_position

Wanted: TypeAlias = Mapping[str, Container[bytes] | None]
"""The collections that will be read, each with the id keys of the documents; None: any of them."""

CHANGES_MAX: Final = 200_000
"""The changes of a group since a snapshot, in all collections. To pass them takes about a second."""
UNDONE_MAX: Final = 50_000
UNDONE_BYTES_MAX: Final = 64 * MIB
"""The documents that one read may put back, and their size."""
ANY_REVISION: Final = 1
"""The log does not have the revision of an old document, and a query returns none."""
SWAPS: Final = ("drop_collection", "rename_collection")


def rewind(target: DatabaseSlice, log: ChangeLog | None, index: Index, wanted: Wanted) -> None:
    """Give some documents the state that they had after an entry. `log` is that of the state of the slice.

    Raises:
        Compacted: that state cannot be made any more.
    """
    staged = target.staged
    if index == staged.progress.applied_index:
        return
    if log is None or log.first_old is None or log.first_old > end_of(index):
        first = staged.progress.applied_index if log is None else (log.first_old or 0) >> REVISION_ORDINAL_BITS
        raise Compacted(index, first, "the snapshot is older than the documents that the change log keeps")
    documents = [
        (collection, id_key, old)
        for (name, id_key), old in _old_documents(target, index, wanted).items()
        if (collection := target.collection(name)) is not None
    ]
    # All go first: one may have taken the unique value that another one had.
    for collection, id_key, old in documents:
        keeps_place = old is not None and collection.order is not None
        if not keeps_place and (stored := staged.get(collection.prefix + id_key)) is not None:
            delete_document(target, collection, id_key, stored, ANY_REVISION)
    for collection, id_key, old in documents:
        if old is not None:
            # An index that is newer than the document, and cannot take it, fails in the draft and is not read.
            write_document(
                target, collection, id_key, old, staged.get(collection.prefix + id_key), decided=ANY_REVISION
            )


def _old_documents(target: DatabaseSlice, index: Index, wanted: Wanted) -> dict[tuple[str, bytes], bytes | None]:
    """Return each wanted document that has changed since an entry, as it was then. None: it did not exist."""
    staged, found, byte_count = target.staged, dict[tuple[str, bytes], bytes | None](), 0
    if staged.progress.change_position <= end_of(index):
        return found
    start, (_, stop) = staged.keys.change(end_of(index) + 1), staged.keys.kind_range(KeyKind.CHANGE)
    for count, (key, value) in enumerate(staged.engine.scan(start, stop), 1):
        staged.spend(DOCUMENT)
        change, _ = decode_change(change_position(key), value)
        if change.operation in SWAPS and (name := next(filter(change.is_of, wanted), None)) is not None:
            raise _gone(index, f"the collection {name} was dropped or renamed since the snapshot")
        keys = wanted.get(change.collection, ())
        if (
            change.id_key
            and (keys is None or change.id_key in keys)
            and (change.collection, change.id_key) not in found
        ):
            found[change.collection, change.id_key] = change.old
            byte_count += change.byte_count
        if change.operation == "delete" and found.get((change.collection, change.id_key)) is not None:
            collection = target.collection(change.collection)
            if collection is not None and collection.order is not None:
                # The log does not have its place in the order of the inserts.
                raise _gone(index, f"the capped collection {change.collection} has deleted documents of the snapshot")
        if count > CHANGES_MAX or len(found) > UNDONE_MAX or byte_count > UNDONE_BYTES_MAX:
            bounds = f"{CHANGES_MAX} changes, {UNDONE_MAX} documents that are read, or {UNDONE_BYTES_MAX // MIB} MiB"
            raise _gone(index, f"too much has changed since the snapshot: more than {bounds}")
    return found


def _gone(index: Index, detail: str) -> Compacted:
    return Compacted(index, index + 1, detail)
