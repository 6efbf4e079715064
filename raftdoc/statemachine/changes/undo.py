"""The undo log: the old versions of the documents that a shard has recently changed, for snapshot reads.

Unlike the change log, it is only in memory, costs no write, and is always on in the groups of a sharded database. It is
not part of the replicated state, so each replica may retain a different amount.

A record is `(index, collection, id key, old stored value or None, position in the insertion order, transaction)`. Two
more kinds use the same form:

- With an empty id key, the collection itself was CREATED, REMOVED (dropped or renamed), or has ARRIVED by a rename.
- The collection TRANSACTIONS has a "document" for each cross-shard transaction while it is *open*: prepared in a shard,
  or committed and not yet forgotten in the primary shard.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import Compacted
from raftdoc.ids import Index

UndoRecord: TypeAlias = tuple[Index, str, bytes, bytes | None, int, bytes | None]
"""One record of the undo log. It is a plain tuple for speed, because apply builds one for each write.

If a cross-shard transaction wrote the document, the last field starts with that transaction's id.
"""

CREATED: Final = None
REMOVED: Final = b""
ARRIVED: Final = b"arrived"
TRANSACTIONS: Final = ""
TRANSACTION_ID_BYTES: Final = 16
RECORD_OVERHEAD_BYTES: Final = 200
INLINE_RECORDS_MAX: Final = 2000
"""The limit on records to scan on the event loop, which takes about a millisecond. Longer scans run in a thread."""

_INDEX: Final = itemgetter(0)
_END_OFFSET: Final = attrgetter("end_offset")


class _Batch(NamedTuple):
    """Describes a batch of log entries that were applied together."""

    last_index: Index
    end_offset: int
    """The total size of all records ever appended, up to and including this batch."""
    prepared: Sequence[bytes]
    """The transactions that were in the prepared state at the end of this batch."""


class UndoLog:
    """The undo records of one replica. There can be hundreds of thousands, so lookups use binary search."""

    __slots__ = ("_batches", "_collection_records", "_records", "_start_offset", "byte_count", "first_index")

    def __init__(self, applied_index: Index) -> None:
        self._records: list[UndoRecord] = []
        self._collection_records: list[UndoRecord] = []
        """The records that are about a whole collection."""
        self._batches: list[_Batch] = []
        self.first_index = applied_index
        """The earliest log index to which the state can be rewound."""
        self._start_offset = self.byte_count = 0

    def append(self, applied_index: Index, records: Sequence[UndoRecord] | None, prepared: Iterable[bytes]) -> None:
        """Add the records of the entries just applied. `records` is None if those entries cannot be undone."""
        if records is None:
            if self._batches:
                self.trim(applied_index, 0)
            self.first_index = applied_index
        elif records:
            self._records += records
            for record in records:
                self.byte_count += len(record[3] or b"") + RECORD_OVERHEAD_BYTES
                if not record[2]:
                    self._collection_records.append(record)
            self._batches.append(_Batch(applied_index, self._start_offset + self.byte_count, tuple(prepared)))

    def trim(self, index: Index, bytes_max: int) -> None:
        """Drop the records up to `index`, and then the oldest ones until the log fits in `bytes_max`."""
        count, end_offset = bisect_right(self._batches, index, key=_INDEX), self._start_offset + self.byte_count
        if self.byte_count > bytes_max:
            count = max(count, bisect_left(self._batches, end_offset - bytes_max, key=_END_OFFSET) + 1)
        if count:
            self.first_index, self._start_offset, _ = self._batches[count - 1]
            self.byte_count = end_offset - self._start_offset
            for items in (self._batches, self._records, self._collection_records):
                del items[: bisect_right(items, self.first_index, key=_INDEX)]

    def list_after(self, index: Index, count_max: int | None = None) -> list[UndoRecord]:
        """Return the records of the entries after `index`, in order, or the first `count_max` of them.

        Raises:
            Compacted: some of these records have been trimmed. The other methods do not check for that.
        """
        if index < self.first_index:
            raise Compacted(index, self.first_index, "the snapshot has expired: this node no longer has its documents")
        start = bisect_right(self._records, index, key=_INDEX)
        return self._records[start : None if count_max is None else start + count_max]

    def list_collection_records(self, index: Index) -> list[UndoRecord]:
        """Return the records after `index` that describe a whole collection, not a document."""
        return self._collection_records[bisect_right(self._collection_records, index, key=_INDEX) :]

    def count_bytes_after(self, index: Index) -> int:
        """Return the size in bytes of the records after `index`, rounded up to whole batches."""
        count = bisect_right(self._batches, index, key=_INDEX)
        return self.byte_count - (self._batches[count - 1].end_offset - self._start_offset if count else 0)

    def find_prepared(self, index: Index, prepared_now: Iterable[bytes]) -> set[bytes]:
        """Return the transactions that were prepared but unfinished at `index`.

        Do not call this in the primary shard, whose records track committed transactions instead of prepared ones.
        """
        if (position := bisect_right(self._batches, index, key=_INDEX)) == len(self._batches):
            return set(prepared_now)
        batch = self._batches[position]
        start, stop = (bisect_right(self._records, each, key=_INDEX) for each in (index, batch.last_index))
        return find_open_transactions(self._records[start:stop], batch.prepared)


def find_open_transactions(records: Sequence[UndoRecord], open_after: Iterable[bytes]) -> set[bytes]:
    """Return the cross-shard transactions that were open before `records`, given those open after the records."""
    found = set(open_after)
    for _, collection, id, old, _, _ in reversed(records):
        if collection == TRANSACTIONS:
            (found.discard if old is None else found.add)(id)
    return found


def transaction_of(record: UndoRecord) -> bytes:
    """Return the id of the cross-shard transaction that has written a document, or an empty string."""
    return (record[5] or b"")[:TRANSACTION_ID_BYTES]
