"""An in-memory document reader without indexes, for tests of the query executor."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.validation.rules import CollectionRules
from raftdoc.storage.engine import KeyValueBatch, group_into_batches


class ListReader:
    """See `raftdoc.query.reader.DocumentReader`."""

    indexes: tuple[IndexDefinition, ...] = ()
    row_filter: Filter | None = None
    epoch = 0
    insertion_order = None

    def __init__(self, bodies: dict[bytes, bytes], rules: CollectionRules | None = None) -> None:
        self._bodies = bodies
        self._keys = sorted(bodies)
        self.rules = rules
        self.row_filter = None

    @property
    def document_count(self) -> int:
        return len(self._bodies)

    @property
    def document_bytes(self) -> int:
        return sum(map(len, self._bodies.values()))

    def get(self, id_key: bytes) -> bytes | None:
        return self._bodies.get(id_key)

    def get_first(self, id_keys: list[bytes]) -> list[bytes | None]:
        return [*map(self.get, id_keys[:3])]

    def iter_batches(self, bytes_min: int, start: bytes = b"", stop: bytes | None = None) -> Iterator[KeyValueBatch]:
        return group_into_batches(self.scan(start, stop), bytes_min)

    def find_uncached(self, id_keys: object) -> None:
        return None

    def scan(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        end = len(self._keys) if stop is None else bisect_left(self._keys, stop)
        places = range(bisect_left(self._keys, start), end)
        return (
            (self._keys[place], self._bodies[self._keys[place]]) for place in (reversed(places) if reverse else places)
        )

    def read_keys(self, index: IndexDefinition | None, start: bytes, stop: bytes | None, count: int) -> list[bytes]:
        return [key for key, _ in self.scan(start, stop)][:count]

    def estimate(self, index: IndexDefinition | None, start: bytes, stop: bytes | None) -> int:
        return len(list(self.scan(start, stop)))
