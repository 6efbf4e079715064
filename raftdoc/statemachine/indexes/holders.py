"""Finds a document that has a given index key, even in an index that is not unique yet.

Transactions use this to detect duplicate keys before they commit, and so do indexes with the option `prepare_unique`.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from itertools import islice

from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.effort import INDEX_ENTRY_EFFORT
from raftdoc.statemachine.indexes.records import CollectionIndex, parse_entry
from raftdoc.statemachine.staging import ChangedKeys, StagedWrites
from raftdoc.storage.engine import EngineReads
from raftdoc.storage.keyspace import prefix_stop


def find_index_key_holder(engine: EngineReads, collection: Collection, name: str, value_key: bytes) -> bytes | None:
    """Return the id key of a document that has a key in the named index, or None if there is no such entry."""
    index = collection.find_index(name)
    if index is None:
        return None
    if index.definition.unique:
        return find_unique_key_holder(engine.get, index, value_key)
    start = index.prefix + value_key
    return next((parse_entry(index, *pair).id_key for pair in engine.scan(start, prefix_stop(start))), None)


def find_unique_key_holder(
    get: Callable[[bytes], bytes | None], index: CollectionIndex, value_key: bytes
) -> bytes | None:
    """Return the id key of the document that has a key in a unique index, or None. `get` reads an engine key."""
    entry = None if index.definition.state == "failed" else get(key := index.prefix + value_key)
    return None if entry is None else parse_entry(index, key, entry).id_key


def find_key_holder(staged: StagedWrites, index: CollectionIndex, value_key: bytes) -> bytes | None:
    """Return the lowest id key among the documents that have a value key, or None if there are none.

    The entry keys of a non-unique index include the document id, so this scans both the engine and the pending writes.
    """
    staged.charge_effort(INDEX_ENTRY_EFFORT)
    start, changes = index.prefix + value_key, staged.changes
    stop = prefix_stop(start)
    changed = _changed_keys(staged, index.prefix)
    found = [key for key in changed[bisect_left(changed, start) : bisect_left(changed, stop)] if changes[key]]
    found += islice((key for key, _ in staged.engine.scan(start, stop) if key not in changes), 1)
    return min(found)[len(start) :] if found else None


def _changed_keys(staged: StagedWrites, prefix: bytes) -> list[bytes]:
    """Return the keys with a prefix that the slice has written or deleted, in order."""
    changes, known = staged.changes, staged.changed_keys.get(prefix)
    if known is None or known.changes is not changes:
        keys = sorted([key for key in changes if key.startswith(prefix)])
    else:
        keys = known.keys
        # Invariant: new keys are only ever appended to `changes`. A rollback replaces the whole dict.
        for key in islice(reversed(changes), len(changes) - known.seen_count):
            if key.startswith(prefix):
                insort(keys, key)
    staged.changed_keys[prefix] = ChangedKeys(changes, len(changes), keys)
    return keys
