"""Reads indexes: ranges of entries, the running builds, and the next step of each build.

    pairs, finished_count = read_stored_entries(index, snapshot, [(start, stop)], 100, None, False)
    for entry in parse_entries(index, pairs):
        entry.id_key, decode_values(entry.value_key, entry.exact)

Bounds sort like value keys (`query.indexes.keys`): each is a whole value key, or the key of its first few fields. To
include the upper bound `key` in a range, pass `after(key)` as stop. Only value keys that start with `key` lie between
`key` and `after(key)`.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Any, NamedTuple

from raftdoc.document.types import KEY_STRING
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.intervals import prefix_successor
from raftdoc.query.plans.key_fields import clip_range, leading_field_keys
from raftdoc.query.reader import IndexEntry
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.indexes.estimate import estimate_entry_count
from raftdoc.statemachine.indexes.records import BEYOND_ALL_KEYS, LENGTH_MASK, CollectionIndex, cohort_of
from raftdoc.storage.engine import Engine, EngineSnapshot, KeyRanges, RangesRead
from raftdoc.storage.keyspace import prefix_stop


class IndexRef(NamedTuple):
    """Identifies an index in commands. A recreated index with the same name has a different id."""

    collection: str
    collection_id: int
    index_id: int


class IndexBuild(NamedTuple):
    """An index that is being built, and the position of its build."""

    ref: IndexRef
    built_to: bytes


class IndexView:
    """Reads the entries of one index."""

    __slots__ = ("_index", "definition")

    def __init__(self, index: CollectionIndex) -> None:
        self._index = index
        self.definition: IndexDefinition = index.definition

    @property
    def prefix(self) -> bytes:
        """The prefix of the keys of the index's entries."""
        return self._index.prefix

    @property
    def entry_count(self) -> int:
        """The exact number of entries, as of the last apply."""
        return self._index.entry_count

    def read_first_entries(
        self, snapshot: EngineSnapshot, bounds: tuple[bytes, bytes | None], field_count: int, count: int
    ) -> list[IndexEntry]:
        """Return the first entry of each combination of values in the leading fields, at most `count`."""
        offset = len(self._index.prefix)

        def next_start(key: bytes) -> bytes:
            if field_count == 1 and key[offset] == KEY_STRING:
                # Fast path: the key of a string ends with its only zero byte.
                return key[: key.index(0, offset)] + b"\1"
            return prefix_successor(leading_field_keys(key, field_count, offset))

        return parse_entries(self._index, snapshot.skip_scan(*self._key_range(*bounds), count, next_start))

    def estimate_count(self, engine: Engine, start: bytes = b"", stop: bytes | None = None) -> int:
        """Return the number of entries with start <= value key < stop. Small numbers are exact, others estimated."""
        if not start and stop is None:
            return self.entry_count
        first, end = self._key_range(start, stop)
        return min(estimate_entry_count(self._index, engine, first, end), self.entry_count)

    def _key_range(self, start: bytes, stop: bytes | None) -> tuple[bytes, bytes]:
        prefix = self._index.prefix
        return prefix + start, prefix_stop(prefix) if stop is None else prefix + stop


def read_stored_entries(
    index: CollectionIndex,
    snapshot: EngineSnapshot,
    ranges: KeyRanges,
    count: int,
    after: tuple[bytes, bytes] | None,
    reverse: bool,
) -> RangesRead:
    """Return up to `count` undecoded entries in `ranges`, and how many of the ranges are exhausted.

    If `after` is given, the read continues after the entry with that value key and id key.
    """
    if after is not None:
        place = index.encode_entry(*after, b"")[0].removeprefix(index.prefix)
        ranges = [clip_range(bounds, place if reverse else place + b"\0", reverse) for bounds in ranges]
    return snapshot.read_ranges(index.prefix, ranges, count, reverse)


def get_entries(index: CollectionIndex, snapshot: EngineSnapshot, ranges: KeyRanges) -> list[IndexEntry]:
    """Look up entries of a unique index. Each range must cover exactly one complete key."""
    prefix = index.prefix
    keys = [prefix + start for start, _ in ranges]
    return parse_entries(index, filter(itemgetter(1), zip(keys, snapshot.get_many(keys), strict=True)))


def parse_entries(index: CollectionIndex, pairs: Iterable[tuple[bytes, Any]]) -> list[IndexEntry]:
    """Like calling `parse_entry` for each pair. Its code is inlined here, because a query may read a whole range."""
    length, new, entries = len(index.prefix), tuple.__new__, []
    if index.definition.unique:
        for key, value in pairs:
            split = 2 + (value[0] << 8 | value[1])
            entries.append(new(IndexEntry, (key[length:], value[2:split], value[split:])))
    else:
        for key, value in pairs:
            split = -((len(key) - length - (value[0] << 8 | value[1])) & LENGTH_MASK)
            entries.append(new(IndexEntry, (key[length:split], key[split:], value[2:])))
    return entries


def parse_id_keys(index: IndexDefinition, length: int, pairs: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Return only the id keys of stored entries, which is twice as fast as `parse_entries`.

    `length` is the length of the index's key prefix.
    """
    if index.unique:
        return [value[2 : 2 + (value[0] << 8 | value[1])] for _, value in pairs]
    return [key[-((len(key) - length - (value[0] << 8 | value[1])) & LENGTH_MASK) :] for key, value in pairs]


def list_running_builds(collections: Iterable[Collection]) -> list[IndexBuild]:
    """Return the running builds."""
    return [
        IndexBuild(IndexRef(collection.name, collection.id, index.definition.id), index.built_to)
        for collection in collections
        for index in collection.indexes
        if index.built_to is not None and not _is_waiting_for_cohort(index, collection)
    ]


def _is_waiting_for_cohort(index: CollectionIndex, collection: Collection) -> bool:
    """Return whether a build has indexed all documents, but another build in its cohort has not."""
    return index.built_to == BEYOND_ALL_KEYS and any(
        each.built_to != BEYOND_ALL_KEYS for each in cohort_of(index, collection.indexes)
    )


def scale_step_documents(collection: Collection | None, ref: IndexRef, documents_max: int) -> int:
    """Return how many documents (at least one) produce about `documents_max` entries in an index being built."""
    for index in collection.indexes if collection is not None and collection.id == ref.collection_id else ():
        if index.definition.id == ref.index_id and index.entry_count > index.documents_done > 0:
            return max(1, documents_max * index.documents_done // index.entry_count)
    return documents_max
