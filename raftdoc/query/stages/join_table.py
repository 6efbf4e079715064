"""A hash table of the joined collection's documents, keyed by their values at a path."""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from raftdoc.document.path import MISSING, Path, values_at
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
from raftdoc.query.values.order import identity_key

_ID_SORT_STAGE: Final = SortStage(parse_sort({"_id": 1}, ""), "/pipeline")


def foreign_keys(document: Document, path: Path, key_of: Callable[[Value], Hashable]) -> set[Hashable]:
    """Return the keys under which a document of the other collection is found, as by a filter for equality."""
    return {key_of(None if value is MISSING else value) for value in values_at(document, path)}


def filter_by_values(
    documents: Iterable[Document | None], path: Path, values: list[Value], collation: Collation | None
) -> DocumentStream:
    """Return the documents that have one of the values at a path, and the pauses."""
    key_of = with_collation(collation, identity_key)
    keys = set(map(key_of, values))
    return (document for document in documents if document is None or keys & foreign_keys(document, path, key_of))


def sort_by_id(documents: Iterable[Document | None], context: EvaluationContext) -> Iterable[Document | None]:
    """Return stored documents in `_id` order, with pauses."""
    if type(documents) is list and len(documents) < 2:
        return documents
    return _ID_SORT_STAGE.run(documents, context)


class JoinHashTable:
    def __init__(self, path: Path, pointer: str, context: EvaluationContext, collation: Collation | None) -> None:
        self._key_of = with_collation(collation, identity_key)
        self._path = path
        self._pointer = pointer
        self._context = context
        self._entries: dict[Hashable, list[tuple[int, Document]]] = {}
        self.document_count = 0

    def fill(
        self, documents: DocumentStream, meter: StageMemoryMeter, count_max: int | None = None
    ) -> Generator[None, None, bool]:
        """Add documents until the meter is full or there are more than `count_max`. Return whether all documents fit.

        Raises:
            QueryOverBudget: they exceed the limit of the meter.
        """
        for document in documents:
            if document is None:
                yield
                continue
            meter.charge_and_retain(document)
            for key in foreign_keys(document, self._path, self._key_of):
                self._entries.setdefault(key, []).append((self.document_count, document))
            self.document_count += 1
            if meter.is_full or (count_max is not None and self.document_count > count_max):
                yield from self.clear()
                return False
        return True

    def clear(self) -> Iterator[None]:
        """Free the documents in steps."""
        count = 0
        while self._entries:
            _, entries = self._entries.popitem()
            while entries:
                entries.pop()
                count += 1
                if not count % (4 * DOCUMENTS_PER_PAUSE):
                    yield

    def find(self, values: list[Value]) -> Iterable[Document | None]:
        """Return the documents for any of the values, each once and in their order."""
        if len(values) == 1:
            entries = self._entries.get(self._key_of(values[0]), ())
            return (
                [document for _, document in entries]
                if len(entries) <= DOCUMENTS_PER_PAUSE
                else self._find_with_pauses(values)
            )
        if len(values) > DOCUMENTS_PER_PAUSE:
            return self._find_with_pauses(values)
        lists = [self._entries.get(key, ()) for key in {self._key_of(value) for value in values}]
        if sum(map(len, lists)) > DOCUMENTS_PER_PAUSE:
            return self._find_with_pauses(values)
        found = dict(chain.from_iterable(lists))
        return [found[ordinal] for ordinal in sorted(found)]

    def _find_with_pauses(self, values: list[Value]) -> DocumentStream:
        """Like `find`, but with pauses, for large results."""
        found: dict[int, Document] = {}
        for entries in self._iter_match_batches(values):
            if entries is None:
                yield None
            else:
                found.update(entries)
        sorter = Sorter(None, self._pointer)
        for position, ordinal in enumerate(found, 1):
            sorter.add(ordinal.to_bytes(8, "big"), found[ordinal], 0)
            if not position % DOCUMENTS_PER_PAUSE:
                yield None
        yield from with_periodic_pauses((document for _, document in sorter.rows()), self._context)

    def _iter_match_batches(self, values: list[Value]) -> Iterator[Sequence[tuple[int, Document]] | None]:
        """Yield the table's documents for each different value, in batches, with pauses."""
        asked: set[Hashable] = set()
        for position, value in enumerate(values, 1):
            key = self._key_of(value)
            if key not in asked:
                asked.add(key)
                entries = self._entries.get(key, ())
                yield entries[:DOCUMENTS_PER_PAUSE]
                for start in range(DOCUMENTS_PER_PAUSE, len(entries), DOCUMENTS_PER_PAUSE):
                    yield None
                    yield entries[start : start + DOCUMENTS_PER_PAUSE]
            if not position % DOCUMENTS_PER_PAUSE:
                yield None
