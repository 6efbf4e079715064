"""Finds a document that has a key in an index that is not unique, for the option `prepare_unique`.

Such an index has the id in the key of an entry, so this takes a scan: of the engine, and of the changes of the slice.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from itertools import islice

from raftdoc.statemachine.effort import INDEX_ENTRY
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.staging import ChangedKeys, Staged
from raftdoc.storage.keyspace import prefix_stop


def holder_of(staged: Staged, index: CollectionIndex, value_key: bytes) -> bytes | None:
    """Return the lowest id key of the documents that have a value key. None: no document has it."""
    staged.spend(INDEX_ENTRY)
    start, changes = index.prefix + value_key, staged.changes
    stop = prefix_stop(start)
    changed = _changed_keys(staged, index.prefix)
    found = [key for key in changed[bisect_left(changed, start) : bisect_left(changed, stop)] if changes[key]]
    found += islice((key for key, _ in staged.engine.scan(start, stop) if key not in changes), 1)
    return min(found)[len(start) :] if found else None


def _changed_keys(staged: Staged, prefix: bytes) -> list[bytes]:
    """Return the keys with a prefix that the slice has written or deleted, in order."""
    changes, known = staged.changes, staged.changed_keys.get(prefix)
    if known is None or known.changes is not changes:
        keys = sorted([key for key in changes if key.startswith(prefix)])
    else:
        keys = known.keys
        # Invariant: changes only get more keys, at their end. A roll-back replaces them as a whole.
        for key in islice(reversed(changes), len(changes) - known.seen_count):
            if key.startswith(prefix):
                insort(keys, key)
    staged.changed_keys[prefix] = ChangedKeys(changes, len(changes), keys)
    return keys
