"""The insertion order of a collection. Each insert gets the next sequence number; updates keep it.

The order is stored as the index with the id 0, so snapshots, digests and the sweep after a drop treat it like any
index. A document has two entries:

    prefix | "n" | number (8 B) | id key   ->   nothing
    prefix | "i" | id key                  ->   number (8 B)
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Final

from raftdoc.statemachine.effort import INDEX_ENTRY_EFFORT
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, StagedWrites, digest_of, digest_of_all
from raftdoc.storage.engine import Engine, EngineSnapshot, UncachedKeys, find_uncached
from raftdoc.storage.keyspace import prefix_stop

ORDER_INDEX_ID: Final = 0
ORDER_NAME: Final = "$natural"
"""The name under which the order appears in the state digest."""
ORDER_TOTALS: Final = Struct(f">QQ{DIGEST_BYTES}s")
"""The stored form of `OrderIndex.last`, `OrderIndex.evicted` and `OrderIndex.digest`."""
ENTRIES_PER_DOCUMENT: Final = 2
SEQUENCE_NUMBER_MAX: Final = (1 << 53) - 1
SET_ORDER_DOCUMENTS_MAX: Final = 1000
"""The maximum number of documents in one SET_ORDER command."""
LOOK_AHEAD_MAX: Final = 1024

_SEQUENCE_NUMBER: Final = Struct(">Q")


def range_before(number: int) -> tuple[bytes, bytes]:
    """Return the (start, stop) key range of the inserts before a sequence number, without the order's prefix."""
    return b"n", b"n" + _SEQUENCE_NUMBER.pack(number)


@dataclass(slots=True)
class OrderIndex:
    prefix: bytes
    bytes_max: int | None
    """The cap, or None if the collection is not capped."""
    documents_max: int | None
    last: int = 0
    """The sequence number of the newest insert."""
    evicted: int = 0
    """The sequence number of the most recently evicted document. All remaining documents have higher numbers."""
    digest: int = 0
    _oldest: list[bytes] = field(default_factory=list)
    """Prefetched keys of the oldest documents, oldest last. Cached because each lookup scans all of the slice's
    changes.
    """
    _look_ahead: int = 1

    def copy(self) -> OrderIndex:
        return OrderIndex(self.prefix, self.bytes_max, self.documents_max, self.last, self.evicted, self.digest)

    @property
    def is_capped(self) -> bool:
        return self.bytes_max is not None

    def is_exceeded(self, document_count: int, byte_count: int) -> bool:
        """Return whether this number and size of documents exceed the cap. A single document never does."""
        if self.bytes_max is None:
            return False
        is_too_many = self.documents_max is not None and document_count > self.documents_max
        return document_count > 1 and (is_too_many or byte_count > self.bytes_max)

    def sequence_number_of(self, reader: StagedWrites | EngineSnapshot, id_key: bytes) -> int:
        """Return the sequence number of a stored document."""
        stored = reader.get(self.prefix + b"i" + id_key)
        assert stored is not None, id_key
        return int.from_bytes(stored, "big")

    def add(self, staged: StagedWrites, id_key: bytes, number: int = 0) -> int:
        """Assign a sequence number to a document (by default the next one) and return it."""
        if number:
            self._oldest.clear()
        number = number or self.last + 1
        self.last = max(self.last, number)
        for key, value in self._build_entries(staged, id_key, number):
            staged.changes[key] = value
            self.digest = (self.digest + digest_of(key, value)) & DIGEST_MASK
        return number

    def add_many(self, staged: StagedWrites, id_keys: Sequence[bytes]) -> range:
        """Fast path of `add` for new documents. Return their sequence numbers."""
        staged.charge_effort(ENTRIES_PER_DOCUMENT * INDEX_ENTRY_EFFORT * len(id_keys))
        numbers = range(self.last + 1, self.last + 1 + len(id_keys))
        packed = [*map(_SEQUENCE_NUMBER.pack, numbers)]
        by_number, by_id = self.prefix + b"n", self.prefix + b"i"
        keys = [by_number + number + id_key for number, id_key in zip(packed, id_keys, strict=True)]
        keys += [by_id + id_key for id_key in id_keys]
        values = [b""] * len(id_keys) + packed
        staged.changes.update(zip(keys, values, strict=True))
        self.digest = (self.digest + digest_of_all(keys, values)) & DIGEST_MASK
        self.last += len(id_keys)
        return numbers

    def remove(self, staged: StagedWrites, id_key: bytes) -> int:
        """Remove a document from the order, and return the sequence number that it had."""
        number = self.sequence_number_of(staged, id_key)
        for key, value in self._build_entries(staged, id_key, number):
            staged.changes[key] = None
            self.digest = (self.digest - digest_of(key, value)) & DIGEST_MASK
        return number

    def move(self, staged: StagedWrites, id_key: bytes, number: int) -> None:
        """Give a stored document another sequence number."""
        self.remove(staged, id_key)
        self.add(staged, id_key, number)

    def pop_oldest(self, staged: StagedWrites) -> bytes:
        """Return the id key of the oldest document. The caller has to delete it."""
        while True:
            if not self._oldest:
                self._look_ahead = min(2 * self._look_ahead, LOOK_AHEAD_MAX)
                self._oldest = staged.first_keys(*self.range_after(self.evicted), self._look_ahead)[::-1]
            key = self._oldest.pop()
            if staged.get(key) is not None:
                self.evicted, id_key = self.parse_key(key)
                return id_key

    def range_after(self, number: int) -> tuple[bytes, bytes]:
        """Return the (start, stop) key range of the inserts after sequence number `number`."""
        numbers = self.prefix + b"n"
        return numbers + _SEQUENCE_NUMBER.pack(number + 1), prefix_stop(numbers)

    def parse_key(self, key: bytes) -> tuple[int, bytes]:
        """Return the sequence number and the id key encoded in a key from `range_after`."""
        start = len(self.prefix) + 1
        return _SEQUENCE_NUMBER.unpack_from(key, start)[0], key[start + _SEQUENCE_NUMBER.size :]

    def encode_totals(self) -> bytes:
        return ORDER_TOTALS.pack(self.last, self.evicted, self.digest.to_bytes(DIGEST_BYTES, "big"))

    def load_totals(self, stored: bytes) -> None:
        self.last, self.evicted, digest = ORDER_TOTALS.unpack(stored)
        self.digest = int.from_bytes(digest, "big")

    def _build_entries(self, staged: StagedWrites, id_key: bytes, number: int) -> tuple[tuple[bytes, bytes], ...]:
        staged.charge_effort(ENTRIES_PER_DOCUMENT * INDEX_ENTRY_EFFORT)
        packed = _SEQUENCE_NUMBER.pack(number)
        return (self.prefix + b"n" + packed + id_key, b""), (self.prefix + b"i" + id_key, packed)


class OrderIndexReader:
    """See `query.reader.InsertionOrder`."""

    __slots__ = ("_engine", "_order", "_snapshot", "evicted_sequence_number", "is_capped", "last_sequence_number")

    def __init__(self, order: OrderIndex, engine: Engine, snapshot: EngineSnapshot) -> None:
        self._engine = engine
        self._order = order
        self._snapshot = snapshot
        self.is_capped = order.is_capped
        self.last_sequence_number = order.last
        self.evicted_sequence_number = order.evicted

    def sequence_number_of(self, id_key: bytes) -> int:
        return self._order.sequence_number_of(self._snapshot, id_key)

    def find_uncached(self, id_keys: Iterable[bytes]) -> UncachedKeys | None:
        if not self._engine.misses.should_probe():
            return None
        return find_uncached(self._engine, [self._order.prefix + b"i" + id_key for id_key in id_keys])

    def scan(self, after: int | None, *, reverse: bool) -> Iterator[tuple[int, bytes]]:
        order = self._order
        # Start after the evicted documents: a scan from the first key would have to skip all the deleted entries.
        start, stop = order.range_after(
            self.evicted_sequence_number if reverse or after is None else max(after, self.evicted_sequence_number)
        )
        if reverse and after is not None:
            stop = max(start, order.range_after(after - 1)[0])
        return (order.parse_key(key) for key, _ in self._snapshot.scan(start, stop, reverse=reverse))
