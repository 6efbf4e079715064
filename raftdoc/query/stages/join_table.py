"""A hash table of the joined collection's documents, keyed by their values at a path."""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterable, Iterator, Sequence
from itertools import chain, repeat
from typing import Final

from raftdoc.document.key import ascending_key, try_encode_object_ids
from raftdoc.document.path import MISSING, Path, values_at
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.primitives.type_tags import OBJECT_ID_TAG, TAGS
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import Value
from raftdoc.query.sort import parse_sort
from raftdoc.query.sorter import Sorter
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    Document,
    DocumentStream,
    StageMemoryMeter,
    with_periodic_pauses,
)
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.order import identity_key

_ID_SORT_STAGE: Final = SortStage(parse_sort({"_id": 1}, ""), "/pipeline")
_SELF_KEYED_TYPES: Final = frozenset({int, float, str})
_FREED_PER_PAUSE: Final = 4 * DOCUMENTS_PER_PAUSE


def read_column(documents: list[Document], path: Path) -> list[Value] | None:
    """Return the value at a path of each document, with null for a missing one. No Python code runs per document.

    Return None if a value is an array, or if the path leads through a value that is not an object.
    """
    column: list[Value] = documents
    kinds: set[type] = {dict}
    for name in path:
        if kinds != {dict} or name in TAGS:
            return None
        column = [*map(dict.get, column, repeat(name))]
        kinds = {*map(type, column)}
    return None if list in kinds else column


def compute_keys(values: Sequence[Value], collation: Collation | None) -> Sequence[Hashable]:
    """Return the hash table key of each value. Two keys are equal if and only if their values are equal."""
    if collation is not None:
        return [*map(with_collation(collation, _compute_key), values)]
    if _SELF_KEYED_TYPES.issuperset(map(type, values)):
        return values
    return try_encode_object_ids(values) or [*map(_compute_key, values)]


def _compute_key(value: Value) -> Hashable:
    is_object_id = type(value) is dict and len(value) == 1 and OBJECT_ID_TAG in value
    return ascending_key(value) if is_object_id else identity_key(value)


def _foreign_keys(document: Document, path: Path, collation: Collation | None) -> set[Hashable]:
    """Return the keys under which a document of the other collection is found, as by a filter for equality."""
    return {*compute_keys([None if value is MISSING else value for value in values_at(document, path)], collation)}


def filter_by_values(
    documents: Iterable[Document | None], path: Path, values: Sequence[Value], collation: Collation | None
) -> DocumentStream:
    """Return the documents that have one of the values at a path, and the pauses."""
    keys = {*compute_keys(values, collation)}
    return (document for document in documents if document is None or keys & _foreign_keys(document, path, collation))


def sort_by_id(documents: Iterable[Document | None], context: EvaluationContext) -> Iterable[Document | None]:
    """Return stored documents in `_id` order, with pauses."""
    if type(documents) is list and len(documents) < 2:
        return documents
    return _ID_SORT_STAGE.run(documents, context)


class JoinHashTable:
    def __init__(self, path: Path, pointer: str, context: EvaluationContext, collation: Collation | None) -> None:
        self._path = path
        self._pointer = pointer
        self._context = context
        self._collation = collation
        self._documents: list[Document] = []
        self._positions: dict[Hashable, list[int]] = {}
        self.may_have_arrays = False
        """Whether the joined field of any document may be an array. The table then matches the array's elements, which
        an `$expr` equality does not.
        """

    def fill(
        self, documents: DocumentStream, meter: StageMemoryMeter, count_max: int | None = None
    ) -> Generator[None, None, bool]:
        """Add documents until the meter is full or there are more than `count_max`. Return whether all documents fit.

        Raises:
            QueryOverBudget: they exceed the limit of the meter.
        """
        has_more = True
        while has_more:
            chunk: list[Document] = []
            byte_count = 0
            for document in documents:
                if document is None:
                    break
                chunk.append(document)
                byte_count += estimate_json_bytes(document)
                if byte_count >= SCAN_SLICE_BYTES or len(chunk) >= DOCUMENTS_PER_PAUSE:
                    break
            else:
                has_more = False
            if chunk:
                meter.charge_and_retain_all(chunk, byte_count)
                self._add(chunk)
                if meter.is_full or (count_max is not None and len(self._documents) > count_max):
                    yield from self.clear()
                    return False
            if has_more:
                yield
        return True

    def _add(self, documents: list[Document]) -> None:
        start, path, collation = len(self._documents), self._path, self._collation
        self._documents += documents
        pairs: Iterable[tuple[int, Hashable]]
        if (column := read_column(documents, path)) is not None:
            pairs = enumerate(compute_keys(column, collation), start)
        else:
            self.may_have_arrays = True
            pairs = [
                (at, key) for at, each in enumerate(documents, start) for key in _foreign_keys(each, path, collation)
            ]
        get_list = self._positions.setdefault
        for position, key in pairs:
            get_list(key, []).append(position)

    def clear(self) -> Iterator[None]:
        """Free all but the last few documents and keys, in steps with pause points in between."""
        documents, positions = self._documents, self._positions
        while len(documents) > _FREED_PER_PAUSE or len(positions) > _FREED_PER_PAUSE:
            del documents[-_FREED_PER_PAUSE:]
            left = _FREED_PER_PAUSE
            while positions and left > 0:
                key, listed = positions.popitem()
                if (left := left - len(listed)) < 0:
                    del listed[-left:]
                    positions[key] = listed
            yield

    def find(self, keys: Sequence[Hashable]) -> Iterable[Document | None]:
        """Return the documents with any of the keys, once each and in table order, as a list if they are few."""
        if len(keys) == 1:
            positions = self._positions.get(keys[0], ())
            if len(positions) <= DOCUMENTS_PER_PAUSE:
                return [*map(self._documents.__getitem__, positions)]
            return with_periodic_pauses(map(self._documents.__getitem__, positions), self._context)
        if len(keys) <= DOCUMENTS_PER_PAUSE:
            lists = [*filter(None, map(self._positions.get, keys))]
            if sum(map(len, lists)) <= DOCUMENTS_PER_PAUSE:
                return [*map(self._documents.__getitem__, sorted({*chain.from_iterable(lists)}))]
        return self._find_with_pauses(keys)

    def _find_with_pauses(self, keys: Sequence[Hashable]) -> DocumentStream:
        found: set[int] = set()
        sorter = Sorter(None, self._pointer)
        for count, position in enumerate(self._iter_positions(keys), 1):
            if position is not None and position not in found:
                found.add(position)
                sorter.add(position.to_bytes(8, "big"), self._documents[position], 0)
            if not count % DOCUMENTS_PER_PAUSE:
                yield None
        yield from with_periodic_pauses((document for _, document in sorter.rows()), self._context)

    def _iter_positions(self, keys: Sequence[Hashable]) -> Iterator[int | None]:
        """Yield the document positions for each distinct key, and a None per key, so that the caller can pause."""
        seen: set[Hashable] = set()
        for key in keys:
            if key not in seen:
                seen.add(key)
                yield from self._positions.get(key, ())
            yield None
