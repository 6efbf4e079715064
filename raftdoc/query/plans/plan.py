"""A plan: the ranges to read, their order, and what remains to be done with the result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

from raftdoc.document import decode_key
from raftdoc.document.path import Path
from raftdoc.errors import StateCorrupt
from raftdoc.primitives.records import Record
from raftdoc.query.filters.filter import Residual
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.bounds import PathCondition
from raftdoc.query.plans.conjuncts import Conjuncts
from raftdoc.query.plans.key_filter import KeyFilter
from raftdoc.query.plans.orders import ID_FIELDS, IndexField, ScanOrder, get_index_fields
from raftdoc.query.sort import Sort

SortKind = Literal["none", "index", "ids", "memory"]
""""none": no sort is needed. "index": the scan order provides it. "ids": likewise, but ties must be sorted by id.
"memory": the rows are sorted in memory.
"""

EXPLAIN_RANGES_MAX: Final = 20
EXPLAIN_KEY_BYTES_MAX: Final = 200
"""The maximum length of a range bound in `explain`. There may be many bounds, with values of any size."""


class Plan(Record):
    """One way to read the documents of a query. Only the planner changes a plan, when it adds the estimates."""

    index: IndexDefinition | None
    """The index, or None if the documents are read directly in id order, or if the plan has branches."""
    ranges: Sequence[KeyRange]
    """In ascending order, without overlap. They are ranges of value keys, or of id keys if there is no index."""
    is_bounded: bool
    """Whether the ranges exclude anything."""
    reverse: bool
    sort: SortKind
    is_covered: bool
    """Whether the index contains everything that the query needs."""
    is_exact: bool
    """Whether the ranges contain exactly the matching documents."""
    estimated_keys: int = 0
    cost: float = 0.0
    """The approximate cost, in documents read and tested. It is only for comparisons."""
    order: ScanOrder | None = None
    """How the entries are put in order, or None if they are used in scan order."""
    run_count: int = 1
    """The number of runs to merge. There are several if the ranges differ in the fields that
    `order` treats as fixed.
    """
    bounded_count: int = 1
    """The number of leading fields that restrict the ranges, if the plan is bounded."""
    are_points: bool = False
    """Whether each range is one whole key."""
    key_filter: KeyFilter | None = None
    needs_predicate: bool = True
    """Whether documents must still be tested, because the ranges and the key filter let non-matching ones through."""
    needs_id: bool = True
    """Whether the rows of a covered plan must have their `_id`."""
    values_field: int | None = None
    """For `distinct`, the position of the index field that supplies the values."""
    branches: tuple[Plan, ...] = ()
    """The plans for the branches of an `$or`. They share one order, in which they are merged."""
    residual: Residual | None = None
    """The part of the filter that the ranges do not decide, or None if the whole filter is tested.

    It is valid only for the filter that the plan was chosen for.
    """
    searched_paths: tuple[Path, ...] = ()
    """If the index computes its keys: the paths whose conditions narrow the ranges."""
    insertions: Literal["forward", "backward"] | None = None
    """The direction, if documents are returned in insertion order: see `insertion_order`."""
    presorted: Sort | None = None
    """A prefix of the sort by which the rows already arrive ordered. It lets an in-memory sort stop early."""
    bounding_conditions: Sequence[Sequence[PathCondition]] = ()
    """For each bounded field, the conditions from which its ranges were computed: see `cache`."""
    undecided: Conjuncts = ()
    """The conjuncts that the ranges do not decide, from which `cache` derives `residual`."""

    @property
    def name(self) -> str:
        return self.index_name or ID_INDEX_NAME

    @property
    def index_name(self) -> str | None:
        """The name of the index, or of the first index among the branches."""
        if self.index is not None:
            return self.index.name
        for branch in self.branches:
            if branch.index is not None:
                return branch.index.name
        return None

    @property
    def fields(self) -> tuple[IndexField, ...]:
        """The fields of its keys. A plan with branches has none of its own."""
        return ID_FIELDS if self.index is None else get_index_fields(self.index)

    @property
    def has_one_entry_per_document(self) -> bool:
        """Whether each document appears at most once in the ranges. An array has one entry per distinct element."""
        return self.index is None or not self.index.is_multikey or (self.are_points and len(self.ranges) == 1)

    @property
    def has_unique_points(self) -> bool:
        """Whether each range has at most one document."""
        return self.are_points and (self.index is None or self.index.unique)

    @property
    def is_in_key_order(self) -> bool:
        """Whether one scan of the ranges gives the promised order, without a merge or a sort of ties."""
        return self.order is not None and self.order.groups == "read" and self.run_count == 1 and not self.branches

    @property
    def is_primary_scan(self) -> bool:
        """Whether the documents themselves are read."""
        return self.index is None and not self.branches

    @property
    def is_full_scan(self) -> bool:
        """Whether all documents of the collection are read."""
        return self.index is None and not self.is_bounded

    @property
    def needs_full_id_sort(self) -> bool:
        """Whether all entries of an index have to be read before the first document is known."""
        return (self.order is not None and self.order.needs_full_sort) or any(
            each.needs_full_id_sort for each in self.branches
        )

    def with_ranges(self, ranges: Sequence[KeyRange]) -> Plan:
        return self._replace(ranges=ranges)

    def describe(self) -> dict[str, Any]:
        """Return the plan in the form of `explain`."""
        shown = [_describe_range(bounds) for bounds in self.ranges[:EXPLAIN_RANGES_MAX]] if self.is_bounded else []
        stage = ("count" if self.is_exact else "covered") if self.is_covered else "fetch"
        access = "scan" if self.is_full_scan else "ids" if self.index_name is None else "index"
        described = {
            "access": access,
            "index": None if self.is_full_scan else self.name,
            "direction": self.insertions or ("backward" if self.reverse else "forward"),
            "range_count": sum(len(each.ranges) for each in self.branches or (self,)),
            "ranges": shown,
            "sort": self.sort,
            "documents": stage,
            "filter_is_in_ranges": self.is_exact,
            "filters_keys": any(each.key_filter is not None for each in self.branches or (self,)),
            "estimated_keys": self.estimated_keys,
            "cost": round(self.cost, 1),
        }
        if self.branches:
            described["branches"] = [branch.describe() for branch in self.branches[:EXPLAIN_RANGES_MAX]]
        return described


def _describe_range(bounds: KeyRange) -> dict[str, Any]:
    start, stop = bounds
    return {"from": format_key(start), "below": None if stop is None else format_key(stop)}


def format_key(key: bytes) -> str:
    """Format a key for display: its complete values, then the rest in hex. A trailing `...` marks truncation."""
    if len(key) > EXPLAIN_KEY_BYTES_MAX:
        return f"{format_key(key[:EXPLAIN_KEY_BYTES_MAX])}..."
    parts: list[str] = []
    offset = 0
    while offset < len(key):
        try:
            value, offset = decode_key(key, offset)
        except (StateCorrupt, UnicodeDecodeError):
            return " ".join([*parts, f"0x{key[offset:].hex()}"])
        parts.append(repr(value))
    return " ".join(parts)
