"""The undo log: the old versions of what a shard has recently changed. It lets a snapshot read the recent past.

Unlike the change log, it is only in memory, costs no write, and is always on in the groups of a sharded database. It is
not part of the replicated state, so each replica may retain a different amount.

A record is `(index, collection, id key, old stored value or None, position in the insertion order, transaction)`. Two
more kinds use the same form:

- With an empty id key, the collection itself was CREATED, REMOVED (dropped or renamed), or has ARRIVED by a rename.
- The collection TRANSACTIONS has a "document" for each cross-shard transaction while it is *open*: prepared in a shard,
  or committed and not yet forgotten in the primary shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import Compacted
from raftdoc.ids import Index

UndoRecord: TypeAlias = tuple[Index, str, bytes, bytes | None, int, bytes | None]
"""A plain tuple, because apply builds one for each write. The last field starts with the id of the cross-shard
transaction that has written the document, if one has.
"""

CREATED: Final = None
REMOVED: Final = b""
ARRIVED: Final = b"arrived"
TRANSACTIONS: Final = ""
TRANSACTION_ID_BYTES: Final = 16
RECORD_OVERHEAD_BYTES: Final = 200


class _Batch(NamedTuple):
    last_index: Index
    records: Sequence[UndoRecord]
    byte_count: int


class UndoLog:
    __slots__ = ("_batches", "byte_count", "first_index")

    def __init__(self, applied_index: Index) -> None:
        self._batches: deque[_Batch] = deque()
        self.first_index = applied_index
        """The earliest entry whose state can be restored."""
        self.byte_count = 0

    def append(self, applied_index: Index, records: Sequence[UndoRecord] | None) -> None:
        """Add the records of the entries that were just applied. None means that these cannot be undone."""
        if records is None:
            if self._batches:
                self.trim(applied_index, 0)
            self.first_index = applied_index
        elif records:
            byte_count = count_undo_bytes(records)
            self._batches.append(_Batch(applied_index, records, byte_count))
            self.byte_count += byte_count

    def trim(self, index: Index, bytes_max: int) -> None:
        """Drop the records up to an entry, and more until the rest fits in `bytes_max`."""
        while self._batches and (self._batches[0].last_index <= index or self.byte_count > bytes_max):
            self.first_index, _, byte_count = self._batches.popleft()
            self.byte_count -= byte_count

    def list_after(self, index: Index) -> list[UndoRecord]:
        """Return the records of the entries after `index`, in order.

        Raises:
            Compacted: some of them are gone.
        """
        if index < self.first_index:
            raise Compacted(index, self.first_index, "the snapshot has expired: this node no longer has its documents")
        batches = []
        for batch in reversed(self._batches):
            if batch.last_index <= index:
                break
            batches.append(batch.records)
        return [record for records in reversed(batches) for record in records if record[0] > index]


def count_undo_bytes(records: Sequence[UndoRecord]) -> int:
    return sum([len(record[3] or b"") for record in records]) + RECORD_OVERHEAD_BYTES * len(records)


def find_open_transactions(records: Sequence[UndoRecord], open_after: Iterable[bytes]) -> set[bytes]:
    """Return the transactions that were open before these records, given those that are open after them."""
    found = set(open_after)
    for _, collection, id, old, _, _ in reversed(records):
        if collection == TRANSACTIONS:
            (found.discard if old is None else found.add)(id)
    return found


def transaction_of(record: UndoRecord) -> bytes:
    """Return the id of the cross-shard transaction that has written a document, or an empty string."""
    return (record[5] or b"")[:TRANSACTION_ID_BYTES]
