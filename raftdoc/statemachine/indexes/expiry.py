"""Finds the documents that have expired by a TTL index, without reading the indexes of idle collections."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any

from raftdoc.document.key import decode_key
from raftdoc.document.tagged import date_ms_of
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.indexes.handlers import DATE_KEY_PREFIX, DATE_KEY_PREFIX_DESCENDING, expired_range
from raftdoc.statemachine.indexes.reads import IndexRef
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import prefix_stop


class ExpirySchedule:
    """Tracks when the next document of each collection expires.

    A collection is checked at each call of `find_expired_indexes` while it is written or has expired documents. After
    that, it is scheduled for the expiry of its oldest entry, and costs nothing until that time or its next change.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._changed: set[str] = set()
        """The collections that have changed since the last call of `find_expired_indexes`."""
        self._active: set[str] = set()
        """The collections that the last call of `find_expired_indexes` checked, because they changed or were due."""
        self._due_ms: dict[str, int] = {}
        self._earliest_ms: float = inf
        """No time in `_due_ms` is earlier than this."""

    def on_collection_changed(self, name: str, collection: Collection | None) -> None:
        """Record that a collection has changed. `collection` is None if it no longer exists."""
        self._due_ms.pop(name, None)
        if collection is not None and _ttl_indexes(collection):
            self._changed.add(name)
        else:
            self._changed.discard(name)
            self._active.discard(name)

    def find_expired_indexes(self, collections: Mapping[str, Collection], time_ms: int) -> list[IndexRef]:
        """Return the TTL indexes that have an expired document at `time_ms`."""
        for name in sorted(self._active - self._changed):
            self._schedule(collections[name])
        self._active, self._changed = self._changed, set()
        if time_ms >= self._earliest_ms:
            self._active.update([name for name, due_ms in self._due_ms.items() if due_ms <= time_ms])
            self._due_ms = {name: due_ms for name, due_ms in self._due_ms.items() if due_ms > time_ms}
            self._earliest_ms = min(self._due_ms.values(), default=inf)
        return [
            IndexRef(name, collections[name].id, index.definition.id)
            for name in sorted(self._active)
            for index in _ttl_indexes(collections[name])
            if any(self._engine.scan(*expired_range(index, time_ms)))
        ]

    def find_earliest_ms(self, collections: Mapping[str, Collection]) -> int | None:
        """Return the earliest expiry time of any document, or None if no document has one."""
        unscheduled = [ms for name in self._active | self._changed for ms in self._read_due_times(collections[name])]
        return min([*self._due_ms.values(), *unscheduled], default=None)

    def _schedule(self, collection: Collection) -> None:
        if times_ms := self._read_due_times(collection):
            self._due_ms[collection.name] = min(times_ms)
            self._earliest_ms = min(self._earliest_ms, *times_ms)

    def _read_due_times(self, collection: Collection) -> list[int]:
        times_ms = [_first_expiry_ms(self._engine, index) for index in _ttl_indexes(collection)]
        return [each for each in times_ms if each is not None]


def find_next_expired(
    engine: Engine, collection: Collection | None, ref: IndexRef, time_ms: int, after: bytes
) -> bytes:
    """Return the first entry from `after` on that has expired at time_ms, or b"" if no entry has."""
    for index in collection.indexes if collection is not None and collection.id == ref.collection_id else ():
        if index.definition.id == ref.index_id and index.definition.expire_after_s is not None:
            start, stop = expired_range(index, time_ms)
            found = next(iter(engine.scan(max(start, index.prefix + after), stop)), None)
            return b"" if found is None else found[0][len(index.prefix) :]
    return b""


def _ttl_indexes(collection: Collection) -> list[CollectionIndex]:
    return [
        index
        for index in collection.indexes
        if index.definition.expire_after_s is not None and index.definition.state == "ready"
    ]


def _first_expiry_ms(engine: Engine, index: CollectionIndex) -> int | None:
    """Return when the oldest date in a TTL index expires, or None if the index has no date."""
    definition = index.definition
    assert definition.expire_after_s is not None, definition
    is_descending = definition.fields[0][1] == -1
    dates = index.prefix + (DATE_KEY_PREFIX_DESCENDING if is_descending else DATE_KEY_PREFIX)
    oldest = next(iter(engine.scan(dates, prefix_stop(dates), reverse=is_descending)), None)
    if oldest is None:
        return None
    date: Any = decode_key(oldest[0], len(index.prefix))[0]
    return date_ms_of(date) + definition.expire_after_s * 1000
