"""Decides whether a sparse or partial index contains every document that a filter matches.
When in doubt, assumes not.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from raftdoc.document.path import Path
from raftdoc.query.filters.ast import Always, And, Compare, Exists, FilterNode, In, Or, TypeIs
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.bounds import Conjunction, PathCondition, conjunction_of, intervals_for_types
from raftdoc.query.plans.intervals import contains

COMPARISONS_MAX: Final = 50_000
"""The maximum number of condition comparisons while planning one query. Beyond it, no implication is assumed."""


class ImplicationChecker:
    """Tests what a filter implies. One instance serves all indexes while a query is planned."""

    def __init__(self, root: FilterNode, conjunction: Conjunction | None = None) -> None:
        """`conjunction` defaults to the conditions of `root`."""
        self._parts: dict[Any, list[FilterNode]] = defaultdict(list)
        """The conjuncts by path. Those without a path are under the key None."""
        self._conditions: dict[Path, list[PathCondition]] = defaultdict(list)
        self._left = COMPARISONS_MAX
        for part in root.children if isinstance(root, And) else (root,):
            self._parts[_path_of(part)].append(part)
        for condition in (conjunction or conjunction_of(root)).conditions:
            self._conditions[condition.path].append(condition)

    def implies_index_membership(self, index: IndexDefinition) -> bool:
        """Return whether the index has every document that the filter matches."""
        if index.sparse:
            paths = [tuple(path.split(".")) for path, _ in index.fields]
            if not self.implies_any_path_exists(set(paths)) and not self._has_identical_conjunct(
                Or(tuple(map(Exists, paths)))
            ):
                return False
        return index.partial_root is None or self.implies_filter(index.partial_root)

    def implies_any_path_exists(self, paths: set[Path]) -> bool:
        """Return whether the filter requires that a document has one of the paths."""
        return any(condition.implies_presence for path in paths for condition in self._conditions.get(path, ()))

    def implies_filter(self, wanted: FilterNode) -> bool:
        """Return whether `wanted` matches every document that the filter matches."""
        if wanted == Always(True) or self._has_identical_conjunct(wanted):
            return True
        if isinstance(wanted, And):
            return all(self.implies_filter(child) for child in wanted.children)
        if isinstance(wanted, Or):
            return any(self.implies_filter(child) for child in wanted.children)
        if isinstance(wanted, Exists):
            return self.implies_any_path_exists({wanted.path})
        return isinstance(wanted, Compare | In | TypeIs) and self._is_implied_by_intervals(wanted)

    def _has_identical_conjunct(self, wanted: FilterNode) -> bool:
        parts = self._parts.get(_path_of(wanted), ())
        if not self._try_charge_comparisons(len(parts)):
            return False
        # Also compare the reprs, because in Python 1 equals True and dict equality ignores the order of fields.
        return any(wanted == part and repr(wanted) == repr(part) for part in parts)

    def _is_implied_by_intervals(self, wanted: Compare | In | TypeIs) -> bool:
        conditions = self._conditions.get(wanted.path, ())
        if not conditions or not self._try_charge_comparisons(len(conditions)):
            return False
        if isinstance(wanted, TypeIs):
            allowed = intervals_for_types(wanted)
        else:
            (limit,) = conjunction_of(wanted).conditions
            allowed = limit.intervals if limit.is_exact else None
        return allowed is not None and any(
            condition.is_exact and bool(condition.intervals) and contains(allowed, condition.intervals)
            for condition in conditions
            if condition.with_arrays != "wrong"
        )

    def _try_charge_comparisons(self, count: int) -> bool:
        self._left -= count
        return self._left >= 0


def _path_of(node: FilterNode) -> Path | None:
    path: Path | None = getattr(node, "path", None)
    return path
