"""The interface from which the executor reads: one collection in one snapshot.

A reader is deliberately not a context manager: the code that opened the snapshot closes it after the last slice.

`statemachine.reader` implements it over an engine's snapshot. Id keys are defined in `document.key`, and value keys in
`query.indexes.keys`. A stop of None means no upper bound.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.search_indexes.columns import ColumnsView
from raftdoc.query.search_indexes.view import SearchIndexView
from raftdoc.query.validation.rules import CollectionRules


class IndexEntry(NamedTuple):
    """One entry of an index. `exact` is as in `query.indexes.keys.decode_values`."""

    value_key: bytes
    id_key: bytes
    exact: bytes


class PlannerStatistics(Protocol):
    """The statistics by which the planner chooses a plan."""

    @property
    def indexes(self) -> tuple[IndexDefinition, ...]:
        """The indexes that are ready, and not hidden."""
        ...

    def estimate(self, index: IndexDefinition | None, start: bytes, stop: bytes | None) -> int:
        """Return the approximate number of index entries in a range, or the number of documents if `index` is None."""
        ...


class InsertionOrder(Protocol):
    """The insertion order of a collection. Each insert has an increasing sequence number."""

    @property
    def is_capped(self) -> bool:
        """Whether inserts evict the oldest documents."""
        ...

    @property
    def last_sequence_number(self) -> int:
        """The number of the newest insert."""
        ...

    @property
    def evicted_sequence_number(self) -> int:
        """The sequence number of the newest document that was evicted to stay within the cap."""
        ...

    def sequence_number_of(self, id_key: bytes) -> int:
        """Return the number of a stored document."""
        ...

    def find_uncached(self, id_keys: Iterable[bytes]) -> object | None:
        """Like `DocumentReader.find_uncached`, for `sequence_number_of`."""
        ...

    def scan(self, after: int | None, *, reverse: bool) -> Iterator[tuple[int, bytes]]:
        """Yield (sequence number, id key) of the documents after `after` in scan direction, or of all documents if it
        is None.
        """
        ...


class DocumentReader(PlannerStatistics, Protocol):
    @property
    def document_count(self) -> int:
        """The exact number of documents in the snapshot."""
        ...

    @property
    def document_bytes(self) -> int:
        """The size of all documents in the snapshot."""
        ...

    @property
    def epoch(self) -> int:
        """A 32-bit number that distinguishes successive collections with the same name, or 0 if unknown."""
        ...

    @property
    def version(self) -> tuple[int, int, int]:
        """The collection's id and the digest of its documents, and the log time of the snapshot."""
        ...

    @property
    def row_filter(self) -> Filter | None:
        """The filter that limits which documents this request can see, or None if it sees all."""
        ...

    @property
    def rules(self) -> CollectionRules | None:
        """The schema and the other options of the collection, or None if it has none."""
        ...

    @property
    def insertion_order(self) -> InsertionOrder | None:
        """The insertion order, or None if the collection keeps none."""
        ...

    def search_index_view(self, index: IndexDefinition) -> SearchIndexView:
        """Return the snapshot's view of a derived index."""
        ...

    def columns_view(self) -> ColumnsView:
        """Return the snapshot's view of the columns."""
        ...

    def iter_batches(
        self, bytes_min: int, start: bytes = b"", stop: bytes | None = None
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yield the id keys and the normal JSON of the documents in a range, in batches of about `bytes_min` bytes."""
        ...

    def iter_versions(self, id_keys: Iterable[bytes]) -> Iterator[tuple[bytes, int, bytes | None]]:
        """Yield (id key, revision, normal JSON) for ascending ids. The JSON is None if there is no such document."""
        ...

    def get(self, id_key: bytes) -> bytes | None:
        """Return the normal JSON of a document."""
        ...

    def get_first(self, id_keys: Sequence[bytes]) -> list[bytes | None]:
        """Return `get` for the first few of the ids, at least one. It is faster, and reads fewer if they are large."""
        ...

    def find_uncached(self, id_keys: Iterable[bytes]) -> object | None:
        """Return a value for `QueryBudget.uncached` if `get` would wait for a slow disk for some of the ids."""
        ...

    def scan(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield (id key, normal JSON) for start <= id key < stop, in order."""
        ...

    def read_keys(self, index: IndexDefinition | None, start: bytes, stop: bytes | None, count: int) -> list[bytes]:
        """Return the first keys of a range, at most `count`: id keys, or keys that begin with the value key.

        This is the fastest way to iterate over entries. To continue, use the last key plus a zero byte as the new
        start.
        """
        ...

    def read_entries(
        self,
        index: IndexDefinition,
        ranges: Sequence[tuple[bytes, bytes | None]],
        count: int,
        after: tuple[bytes, bytes] | None,
        reverse: bool,
    ) -> tuple[list[IndexEntry], int]:
        """Return the first `count` entries in `ranges` of value keys, and how many of the ranges are exhausted.

        The ranges must be in reading order. The read starts after the entry `after`, a value key and an id key.
        """
        ...

    def read_id_keys(
        self, index: IndexDefinition, ranges: Sequence[tuple[bytes, bytes | None]], count: int, reverse: bool
    ) -> tuple[list[bytes], int, bytes]:
        """Like `read_entries`, but return only the id keys, which is faster.

        Also return the key of the last entry as `read_keys` does, or b"" if there is no entry.
        """
        ...

    def get_entries(self, index: IndexDefinition, ranges: Sequence[tuple[bytes, bytes | None]]) -> list[IndexEntry]:
        """Look up the entries of a unique index. Each range must cover exactly one complete key."""
        ...

    def read_first_entries(
        self, index: IndexDefinition, bounds: tuple[bytes, bytes | None], field_count: int, count: int
    ) -> list[IndexEntry]:
        """Return the first entry of each combination of values in the leading fields, at most `count`."""
        ...
