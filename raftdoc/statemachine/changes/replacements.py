"""Logs the switch of a large `$out` for the feeds of its target.

The switch drops the target and renames a staging collection. A feed of the whole database has received the documents
under the staging name, so it gets these two changes. A feed of the target alone has not. Instead of the two changes, it
gets one for each document, which SWEEP logs in bounded steps by comparing the dropped documents with the current ones.
The dropped documents are deleted only after that.

Clients can write meanwhile. A step logs each document as it is at that point of the log, so it undoes none of their
writes in a reader's copy.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from typing import Final

from raftdoc.access.staging import is_temporary_staging
from raftdoc.levels import Feature
from raftdoc.limits import MIB
from raftdoc.statemachine.changes.log import DELETE, FOR_COLLECTION_FEEDS, FOR_DATABASE_FEEDS, INSERT, REPLACE
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, revision_of
from raftdoc.statemachine.database_slice import DROPPED_PREFIX, REPLACED_MARK, DatabaseSlice, dropped_documents_name
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, READ_BYTES_PER_US
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.storage.keyspace import prefix_stop

STEP_BYTES_MAX: Final = MIB
"""A step ends with the document that reaches this size, because other writes wait for it."""


def rename_over(target: DatabaseSlice, collection: Collection, name: str) -> None:
    """Rename a collection, and drop the one that has the new name."""
    old, level = target.collection(name), target.staged.progress.feature_level
    is_switch = is_temporary_staging(collection.name) and level >= Feature.ATOMIC_OUTPUTS
    # Safety: for a collection with a shard key, the feeds of the replaced collection get a drop and a rename instead of
    # one change per document. The old and the new document with the same id may be in different shards, so a feed could
    # otherwise receive the id's `delete` after its `insert`.
    is_switch &= target.service is None or collection.bindings is None
    feeds = FOR_DATABASE_FEEDS if is_switch and target.writer is not None and target.log is not None else 0
    if old is not None:
        target.drop_collection(old, feeds)
    target.rename_collection(collection, name, feeds)
    if feeds:
        old_id = 0 if old is None else old.id
        if dropped_documents_name(old_id) in target.dropped:
            target.set_dropped(dropped_documents_name(old_id), None)
        target.set_dropped(f"{dropped_documents_name(old_id)}{REPLACED_MARK}{name}", b"")


def log_replaced_documents(target: DatabaseSlice, count_max: int) -> bool:
    """Log the next documents of a switch. Return False if no switch has any left."""
    pending = min((name for name in target.dropped if REPLACED_MARK in name), default=None)
    if pending is None:
        return False
    old_id, name = pending.removeprefix(DROPPED_PREFIX).split(REPLACED_MARK, 1)
    staged, writer, collection, start = target.staged, target.writer, target.collection(name), target.dropped[pending]
    old_prefix, bytes_left = staged.keys.document_prefix(int(old_id)), STEP_BYTES_MAX
    if writer is not None and collection is not None:
        for id_key, _ in groupby(merge(*[_iter_ids(staged, each, start) for each in (old_prefix, collection.prefix)])):
            old, new = staged.get(old_prefix + id_key), staged.get(collection.prefix + id_key)
            if old is None and new is None:
                continue
            byte_count = len(old or b"") + len(new or b"")
            staged.charge_effort(DOCUMENT_EFFORT + byte_count // READ_BYTES_PER_US)
            # The old document may have been written after the new one was staged, and revisions must not go back.
            revision = revision_of(new) if revision_of(new) > revision_of(old) else staged.allocate_revisions()
            operation = (DELETE if new is None else INSERT if old is None else REPLACE) | FOR_COLLECTION_FEEDS
            order = collection.order.sequence_number_of(staged, id_key) if new and collection.order else 0
            writer.add(staged, operation, collection, id_key, revision, new and new[DOCUMENT_HEADER.size :], old, order)
            staged.work_bytes += byte_count
            count_max, bytes_left = count_max - 1, bytes_left - byte_count
            if count_max <= 0 or bytes_left <= 0:
                target.set_dropped(pending, id_key + b"\0")
                return True
    target.set_dropped(pending, None)
    target.set_dropped(dropped_documents_name(int(old_id)), b"")
    return True


def _iter_ids(staged: StagedWrites, prefix: bytes, start: bytes) -> Iterator[bytes]:
    """Yield the id keys from `start` on, in order. Those that this slice has written may be repeated or deleted."""
    first, stop = prefix + start, prefix_stop(prefix)
    written = sorted([key for key in staged.changes if first <= key < stop])
    return (key[len(prefix) :] for key in merge(written, (key for key, _ in staged.engine.scan(first, stop))))
