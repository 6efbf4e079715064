"""Helpers shared by the index kinds: the partial filter test, and reading fields that must not contain arrays."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from raftdoc.document import JsonValue
from raftdoc.document.path import MISSING, Path
from raftdoc.errors import QueryOverBudget
from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.partial_filters import parse_partial_filter
from raftdoc.query.indexes.work import TESTS_PER_STEP, IndexingBudget, not_indexable_error
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.query.values.collation import Collation


class PartialIndexSpec(Protocol):
    """The attributes of an `IndexDefinition` that determine which documents the index contains."""

    @property
    def name(self) -> str: ...

    @property
    def partial(self) -> dict[str, JsonValue] | None: ...

    @property
    def collation(self) -> Collation | None: ...


class PartialIndexFilter:
    """Decides which documents belong in a partial index. Not thread-safe, because its filter has a `MatchBudget`."""

    __slots__ = ("_filter", "_name")

    def __init__(self, name: str, partial: Filter) -> None:
        self._name = name
        self._filter = partial

    @classmethod
    def for_index(cls, index: PartialIndexSpec) -> PartialIndexFilter | None:
        """Return the membership test of an index, or None if the index is not partial."""
        return (
            None
            if index.partial is None
            else cls(index.name, parse_partial_filter(index.partial, "", SHORT_QUERY_LIMITS, index.collation))
        )

    def includes(self, document: dict[str, JsonValue], work: IndexingBudget) -> bool:
        """Return whether a document belongs in the index. This also calls `work.begin_index` for the index.

        Raises:
            NotIndexable: the filter takes too many tests.
        """
        work.begin_index()
        try:
            is_meant, tests = self._filter.match_with_cost(document)
        except QueryOverBudget as error:
            raise not_indexable_error(self._name, f"its partial filter: {error.detail}") from None
        if tests:
            work.spend(tests // TESTS_PER_STEP, self._name)
        return is_meant


class ArrayNotAllowedRule(NamedTuple):
    """The error message and code for a field that must not contain an array."""

    words: str
    mongo_code: int


def extract_non_array_values(
    document: dict[str, JsonValue], paths: Sequence[Path], name: str, rule: ArrayNotAllowedRule
) -> list[Any]:
    """Return the value at each path, or MISSING, for the index with this name.

    Raises:
        NotIndexable: a path has an array.
    """
    values = []
    for path in paths:
        value: Any = document
        for member in path:
            value = value.get(member, MISSING) if type(value) is dict else MISSING
            if type(value) is list:
                detail = f"{'.'.join(path)} has an array on its path, which {rule.words}"
                raise not_indexable_error(name, detail, rule.mongo_code)
        values.append(value)
    return values
