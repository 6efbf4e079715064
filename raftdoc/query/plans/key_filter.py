"""Evaluates conditions on index keys, so that non-matching documents need not be fetched.

Only fields without arrays are used, because only their complete values appear in every entry of a document.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import cached_property
from operator import itemgetter
from typing import Any

from raftdoc.document import decode_key
from raftdoc.document.path import MISSING, Path
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.filters.ast import And, Compare, FilterNode, In, Nor, Not, Or, Regex
from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.plans.bounds import PathCondition
from raftdoc.query.plans.intervals import prefix_successor
from raftdoc.query.plans.key_fields import field_end
from raftdoc.query.plans.orders import ID_PATH, IndexField
from raftdoc.query.plans.paths_read import paths_read_by
from raftdoc.query.reader import IndexEntry

_RANGE_START = itemgetter(0)


class KeyFilter(FrozenRecord, frozen=True):
    fields: tuple[IndexField, ...]
    ranges: tuple[Sequence[tuple[bytes, bytes]] | None, ...]
    """For each leading field, the ranges in which its key must lie, or None for any key."""
    node: FilterNode | None
    """An additional condition on the decoded field values."""
    conditions: Sequence[Sequence[PathCondition]] = ()
    """For each field in `ranges`, the conditions from which its ranges were computed.

    The plan cache (`cache`) uses them to recompute the ranges for a query with other values.
    """


def can_evaluate_on_index(fields: tuple[IndexField, ...], node: FilterNode) -> bool:
    """Return whether an entry of an index has all that a node reads."""
    paths = paths_read_by(node)
    if paths is None:
        return False
    known = [field.path for field in fields if not field.is_multikey and not _is_ancestor_path(ID_PATH, field.path)]
    others = [path for path in paths if not any(path[: len(field)] == field for field in known)]
    # The key of an id does not distinguish 1 from 1.0.
    return not others or (all(path[:1] == ID_PATH for path in others) and _is_decided_by_key(node))


def _is_decided_by_key(node: FilterNode) -> bool:
    """Return whether a node gives one result for all values that have the same key."""
    if isinstance(node, And | Or | Nor):
        return all(map(_is_decided_by_key, node.children))
    return _is_decided_by_key(node.child) if isinstance(node, Not) else isinstance(node, Compare | In | Regex)


class KeyFilterEvaluator:
    """Runs a KeyFilter."""

    def __init__(self, key_filter: KeyFilter) -> None:
        self._fields, self._ranges, node = key_filter.fields, key_filter.ranges, key_filter.node
        self._matches: Callable[[Any], bool] | None = None if node is None else Filter(node).bind(None)
        self._reads_id = node is not None and any(path[:1] == ID_PATH for path in paths_read_by(node) or ())
        self._is_by_key = node is None or (_is_decided_by_key(node) and not self._reads_id)
        """Whether all entries with one value key get the same verdict."""

    @cached_property
    def _paths(self) -> list[tuple[int, Path]]:
        """The position and the path of each index field that goes into the partial document built from an entry."""
        plain = [field.path for field in self._fields if not field.is_multikey]
        return [
            (position, field.path)
            for position, field in enumerate(self._fields)
            if not field.is_multikey and not any(_is_ancestor_path(other, field.path) for other in plain)
        ]

    def passes(self, entry: IndexEntry) -> bool:
        if self._ranges and self._find_out_of_range_field(entry.value_key) is not None:
            return False
        return self._matches is None or self._matches(self._build_partial_document(entry))

    def next_seek_key(self, refused: IndexEntry, *, reverse: bool) -> bytes | None:
        """Return the next key at which entries can pass after a rejected one: a start, or a stop in a reverse scan.
        None if unknown.
        """
        key = refused.value_key
        outside = self._find_out_of_range_field(key)
        if outside is None:
            return (key if reverse else prefix_successor(key)) if self._is_by_key else None
        prefix, ranges, position = outside
        if reverse:
            return prefix + ranges[position - 1][1] if position else prefix
        return prefix + ranges[position][0] if position < len(ranges) else prefix_successor(prefix)

    def _find_out_of_range_field(self, key: bytes) -> tuple[bytes, Sequence[tuple[bytes, bytes]], int] | None:
        """Find the first field outside its ranges. Return the key prefix before it, its ranges, and the index of the
        next range.
        """
        start = 0
        for ranges in self._ranges:
            stop = field_end(key, start)
            if ranges is not None:
                own = key[start:stop]
                position = bisect_right(ranges, own, key=_RANGE_START)
                if not position or own >= ranges[position - 1][1]:
                    return key[:start], ranges, position
            start = stop
        return None

    def _build_partial_document(self, entry: IndexEntry) -> dict[str, Any]:
        """Build a partial document from the field values of an entry."""
        values = decode_values(entry.value_key, entry.exact)
        document: dict[str, Any] = {}
        for position, path in self._paths:
            if values[position] is not MISSING:
                parent = document
                for name in path[:-1]:
                    parent = parent.setdefault(name, {})
                parent[path[-1]] = values[position]
        if self._reads_id and not any(path == ID_PATH for _, path in self._paths):
            document["_id"] = decode_key(entry.id_key)[0]
        return document


def _is_ancestor_path(parent: Path, path: Path) -> bool:
    return len(parent) < len(path) and path[: len(parent)] == parent
