"""Generates the access paths for a set of conjuncts: by id, or through one index. No costs are estimated here.

Rules that a plan must follow to be correct:
1. If any document had an array on a field's path, only one condition may bound the field, because a different element
   may match the next condition. For the same reason, two fields below the same array are never bounded together,
   unless one `$elemMatch` binds both to one element.
2. A sparse or partial index is used only if the filter implies that the index contains all matching documents. A sparse
   or positional index may lack the entry of an element without the field, so null gives no bounds below an array.
3. The key of a field with arrays never substitutes for the document: it neither filters entries nor covers a query. The
   same holds for a kind with computed keys.
4. An index bounds and sorts strings only under its own collation. Collation keys cannot cover a query or supply values.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from heapq import nsmallest
from math import prod
from typing import Final, NamedTuple

from raftdoc.document.path import Path, is_array_index
from raftdoc.query.filters.ast import Always, And, ElemMatch, FilterNode
from raftdoc.query.filters.collated import translate_for_collated_index
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.query.indexes.searches import RANGES_MAX, KeyRange
from raftdoc.query.plans.bounds import Conjunction, PathCondition, selectivity_sort_key
from raftdoc.query.plans.conjuncts import Conjunct, Conjuncts, collate_conjuncts, conditions_of
from raftdoc.query.plans.implication import ImplicationChecker
from raftdoc.query.plans.intervals import (
    FULL_INTERVAL,
    NULL_INTERVAL,
    Intervals,
    append_field_ranges,
    are_points,
    contains,
    intersection,
    intervals_to_ranges,
)
from raftdoc.query.plans.key_filter import KeyFilter, can_evaluate_on_index
from raftdoc.query.plans.orders import (
    ID_FIELDS,
    ID_PATH,
    IndexField,
    ScanOrder,
    find_scan_order,
    get_index_fields,
    sort_fields_with_id,
)
from raftdoc.query.plans.plan import Plan, SortKind
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.plans.restrictions import CONDITIONS_MAX, FilterRestrictions
from raftdoc.query.values.collation import Collation

MERGED_RUNS_MAX: Final = 4096
"""The maximum number of ranges that are merged to produce a sort order."""
EQUALITY_CHOICES_MAX: Final = 4
"""The maximum number of equalities on one array that each get a plan. Only estimates can tell which is the most
selective.
"""

_ALL_KEYS: Final[Sequence[KeyRange]] = ((b"", None),)


class _FieldBounds(NamedTuple):
    """The bounds of one field that the filter restricts."""

    intervals: Intervals
    are_points: bool
    conditions: list[PathCondition]
    """The conditions whose intervals were intersected."""
    decided: list[PathCondition]
    """The conditions that hold for every entry in the intervals."""
    element: ElemMatch | None
    """See `PathCondition.element`."""


class AccessPaths:
    """The plans for a request, or for one branch of its `$or`."""

    def __init__(
        self, requirements: PlanRequirements, conjuncts: Conjuncts, choice: int = 0, collation: Collation | None = None
    ) -> None:
        """`choice` is the number of narrower conditions on an array field to skip when choosing its bounds.

        If `collation` is given, the conjuncts have been translated for indexes with that collation.
        """
        self._collation = collation
        self._folded: dict[Collation, AccessPaths] = {}
        self._others: dict[int, AccessPaths] = {}
        self._requirements = requirements
        self._choice = choice
        self._conjuncts = conjuncts
        self._keys = sort_fields_with_id(() if requirements.sort is None else requirements.sort.fields)
        self._by_path: dict[Path, list[PathCondition]] = {}
        for condition in conditions_of(conjuncts):
            self._by_path.setdefault(condition.path, []).append(condition)
        self._known_bounds: dict[tuple[Path, bool, bool, int], _FieldBounds | None] = {}
        self._known_ranges: dict[tuple[int, bool], Sequence[tuple[bytes, bytes]]] = {}
        """Cached, because many indexes may share a field."""
        self._implication: ImplicationChecker | None = None
        """Created lazily for the first sparse or partial index."""
        self._restrictions: FilterRestrictions | None = None
        """Created lazily for the first index with computed keys."""

    def build_plans(self, indexes: Sequence[IndexDefinition]) -> list[Plan]:
        """Return the plan by id and the plans of every usable, useful index. With a hint,
        return only the hinted plans.
        """
        hint = self._requirements.hint
        plans = [self.plan_by_id()] if hint in (None, ID_INDEX_NAME) else []
        for index in indexes:
            if hint in (None, index.name):
                plans += (
                    self if index.collation is None else self._for_collation(index.collation)
                )._plan_each_equality_choice(index)
        return plans

    def _plan_each_equality_choice(self, index: IndexDefinition) -> list[Plan]:
        plans, others = self.plan_by_index(index), self._others
        for choice in range(1, self._choice_count(index)):
            if choice not in others:
                others[choice] = AccessPaths(self._requirements, self._conjuncts, choice, self._collation)
            plans += others[choice].plan_by_index(index)
        return plans

    def _for_collation(self, collation: Collation) -> AccessPaths:
        """Return the access paths of the indexes with a collation."""
        if collation not in self._folded:
            conjuncts = collate_conjuncts(self._conjuncts, collation)
            self._folded[collation] = AccessPaths(self._requirements, conjuncts, self._choice, collation)
        return self._folded[collation]

    def _choice_count(self, index: IndexDefinition) -> int:
        """Return the number of equalities that could each bound the index's first multikey field."""
        if not index.is_multikey or not self._requirements.uses_branches or not index.kind.keys_are_values:
            return 1
        path = next(field.path for field in get_index_fields(index) if field.is_multikey)
        conditions = self._by_path.get(path, [])[:CONDITIONS_MAX]
        return min(
            EQUALITY_CHOICES_MAX, sum([len(each.intervals) == 1 and are_points(each.intervals) for each in conditions])
        )

    def plan_by_id(self) -> Plan:
        """Return the plan that reads the documents in the order of their ids."""
        (field,) = ID_FIELDS
        bounds = self._field_bounds(field)
        undecided = self._remaining_conjuncts([] if bounds is None else bounds.decided)
        order = None
        if self._requirements.is_ordered and len(self._keys) == 1 and self._can_use_index_order():
            order = find_scan_order(ID_FIELDS, 0, self._keys, is_unique=True)
        return Plan(
            None,
            _ALL_KEYS if bounds is None else self._field_ranges(field, bounds),
            bounds is not None,
            order is not None and order.reverse,
            self._sort_kind(order),
            False,
            not undecided,
            order=order,
            are_points=bounds is not None and bounds.are_points,
            needs_predicate=bool(undecided),
            undecided=undecided,
            bounding_conditions=() if bounds is None else [bounds.conditions],
        )

    def plan_by_index(self, index: IndexDefinition) -> list[Plan]:
        """Return the plans of an index. There are two if the order can come either from
        merging ranges or from sorting.
        """
        if index.collation is not None and self._collation is None:
            return self._for_collation(index.collation).plan_by_index(index)
        if not index.kind.keys_are_values:
            return self._plan_computed_key_index(index)
        requirements, fields = self._requirements, get_index_fields(index)
        is_chosen = requirements.hint is not None or index.sparse or index.partial_root is not None
        may_help = (
            is_chosen or fields[0].path in self._by_path or (requirements.paths and requirements.paths != (ID_PATH,))
        )
        if not may_help and not (
            requirements.is_ordered and len(self._keys) > 1 and fields[0].path == self._keys[0].path
        ):
            return []
        if not self._has_all_needed_documents(index):
            return []
        bounds = self._leading_field_bounds(fields, may_lack_nulls=index.may_lack_nulls)
        decided = [condition for each in bounds for condition in each.decided]
        undecided = self._remaining_conjuncts(decided)
        key_filter, needs_predicate = (
            self._build_key_filter(fields, len(bounds), decided) if undecided else (None, False)
        )
        values_field = None if needs_predicate else self._distinct_field_position(fields)
        ranges = self._build_key_ranges(fields, bounds)
        plans = []
        for order, run_count in self._candidate_orders(index, fields, bounds):
            is_covered = not needs_predicate and self._is_covered(fields, order)
            gives_order = order is not None and not order.needs_full_sort
            is_narrower = bool(bounds) or is_chosen or fields[0].path in self._by_path
            if is_narrower or gives_order or is_covered or values_field is not None:
                plan = Plan(
                    index,
                    ranges,
                    bool(bounds),
                    order is not None and order.reverse,
                    self._sort_kind(order),
                    is_covered,
                    not undecided,
                    order=order,
                    run_count=run_count,
                    bounded_count=len(bounds),
                    are_points=len(bounds) == len(fields) and bounds[-1].are_points,
                    key_filter=key_filter,
                    needs_predicate=needs_predicate,
                    needs_id=ID_PATH in self._paths_needed(),
                    values_field=values_field,
                    bounding_conditions=[each.conditions for each in bounds],
                    undecided=undecided,
                )
                plans.append(plan)
        return plans

    def _plan_computed_key_index(self, index: IndexDefinition) -> list[Plan]:
        """Return the plans of an index with computed keys. Such an index only narrows the search; it decides no
        condition.
        """
        if self._restrictions is None:
            self._restrictions = FilterRestrictions(self._conjuncts, is_hinted=self._requirements.hint is not None)
        searches = index.kind.plan_searches(index, self._restrictions)
        if not searches or not self._has_all_needed_documents(index):
            return []
        order = (
            find_scan_order(get_index_fields(index), 0, self._keys, is_unique=False)
            if self._can_use_index_order()
            else None
        )
        reverse, sort = order is not None and order.reverse, self._sort_kind(order)
        return [
            Plan(index, ranges, bool(paths), reverse, sort, False, False, order=order, searched_paths=paths)
            for ranges, paths in searches
        ]

    def _has_all_needed_documents(self, index: IndexDefinition) -> bool:
        """Return whether the index has every document that the request needs."""
        requirements = self._requirements
        if (
            index.sparse
            and requirements.is_distinct
            and any((each.path,) == requirements.paths for each in get_index_fields(index))
        ):
            # For `distinct`, a document without the field contributes no value, so a sparse index is enough.
            index = index._replace(sparse=False)
        if not index.sparse and index.partial_root is None:
            return True
        if index.collation is not None and index.partial_root is not None:
            index = index._replace(
                partial_root=translate_for_collated_index(index.partial_root, index.collation) or Always(False)
            )
        if self._implication is None:
            nodes = And(tuple([each.node for each in self._conjuncts if each.node is not None]))
            self._implication = ImplicationChecker(nodes, Conjunction(tuple(conditions_of(self._conjuncts)), False))
        return self._implication.implies_index_membership(index)

    # Ranges ---------------------------------------------------------------------------------------

    def _leading_field_bounds(self, fields: tuple[IndexField, ...], *, may_lack_nulls: bool) -> list[_FieldBounds]:
        """Return the bounds of the leading fields that form the ranges: equality fields, then
        at most one range field.
        """
        found: list[_FieldBounds] = []
        arrays: dict[str, ElemMatch | None] = {}
        count = 1
        for field in fields:
            element = arrays.get(field.path[0]) if field.is_multikey and self._requirements.uses_branches else None
            if field.is_multikey and field.path[0] in arrays and element is None:
                break
            bounds = self._field_bounds(field, element, may_lack_nulls=may_lack_nulls)
            if bounds is None:
                break
            length = len(bounds.intervals)
            if count > 1 and length > 1 and count * length > RANGES_MAX:
                break
            count *= length
            found.append(bounds)
            if field.is_multikey:
                arrays[field.path[0]] = bounds.element
            if not bounds.are_points:
                break
        return found

    def _field_bounds(
        self, field: IndexField, element: ElemMatch | None = None, *, may_lack_nulls: bool = False
    ) -> _FieldBounds | None:
        """Return the bounds of a field, optionally only from one `$elemMatch`. Return None
        if the field is unbounded.
        """
        if field.path not in self._by_path:
            return None
        lacks_nulls = may_lack_nulls and field.is_multikey and len(field.path) > 1
        key = field.path, field.is_multikey, lacks_nulls, id(element)
        if key not in self._known_bounds:
            conditions = self._by_path[field.path]
            if element is not None:
                conditions = [each for each in conditions if each.element is element]
            if lacks_nulls:
                conditions = [each for each in conditions if not contains(each.intervals, (NULL_INTERVAL,))]
            self._known_bounds[key] = _bounds_from_conditions(conditions, self._choice, is_multikey=field.is_multikey)
        return self._known_bounds[key]

    def _field_ranges(self, field: IndexField, bounds: _FieldBounds) -> Sequence[tuple[bytes, bytes]]:
        key = id(bounds), field.is_descending
        if key not in self._known_ranges:
            self._known_ranges[key] = intervals_to_ranges(bounds.intervals, is_descending=field.is_descending)
        return self._known_ranges[key]

    def _build_key_ranges(self, fields: tuple[IndexField, ...], bounds: list[_FieldBounds]) -> Sequence[KeyRange]:
        """Return the ranges of whole value keys."""
        if not bounds:
            return _ALL_KEYS
        ranges = self._field_ranges(fields[0], bounds[0])
        for field, each in zip(fields[1:], bounds[1:], strict=False):
            ranges = append_field_ranges(ranges, self._field_ranges(field, each))
        return ranges

    # The residual filter --------------------------------------------------------------------------

    def _remaining_conjuncts(self, decided: list[PathCondition]) -> list[Conjunct]:
        """Return the conjuncts that have to be tested, if some conditions are known to hold."""
        known = set(map(id, decided))
        return [
            each
            for each in self._conjuncts
            if not each.conjunction.is_whole or not known.issuperset(map(id, each.conjunction.conditions))
        ]

    def _build_key_filter(
        self, fields: tuple[IndexField, ...], ranged: int, decided: list[PathCondition]
    ) -> tuple[KeyFilter | None, bool]:
        """Return the filter on keys, given that the first `ranged` fields form the ranges, and whether documents must
        be tested too.
        """
        bounds: list[_FieldBounds | None] = [None] * ranged
        bounds += [None if field.is_multikey else self._field_bounds(field) for field in fields[ranged:]]
        while bounds and bounds[-1] is None:
            bounds.pop()
        ranges = tuple([each and self._field_ranges(field, each) for field, each in zip(fields, bounds, strict=False)])
        conditions = [() if each is None else each.conditions for each in bounds]
        decided = decided + [condition for each in filter(None, bounds) for condition in each.decided]
        left = self._remaining_conjuncts(decided)
        nodes: list[FilterNode] = [
            each.node for each in left if each.node is not None and can_evaluate_on_index(fields, each.node)
        ]
        node = None if not nodes else nodes[0] if len(nodes) == 1 else And(tuple(nodes))
        return KeyFilter(fields, ranges, node, conditions) if ranges or nodes else None, len(nodes) < len(left)

    # Order and values -----------------------------------------------------------------------------

    def _can_use_index_order(self) -> bool:
        """Return whether an order is needed, and the keys compare strings as it does."""
        requirements, sort = self._requirements, self._requirements.sort
        if sort is None or not requirements.is_ordered:
            return requirements.is_ordered
        if sort.collation is not None and sort.has_id and requirements.has_text_ids:
            return False
        return sort.collation == self._collation or len(self._keys) == 1

    def _candidate_orders(
        self, index: IndexDefinition, fields: tuple[IndexField, ...], bounds: list[_FieldBounds]
    ) -> list[tuple[ScanOrder | None, int]]:
        """Return the ways to order the entries, each with the number of runs that are merged for it."""
        if not self._can_use_index_order():
            return [(None, 1)]
        counts = [len(each.intervals) for each in bounds if each.are_points]
        fixed = next((position for position, count in enumerate(counts) if count != 1), len(counts))
        order = find_scan_order(fields, fixed, self._keys, is_unique=index.unique)
        if (order is None or order.needs_full_sort) and 1 < prod(counts) <= MERGED_RUNS_MAX:
            merged = find_scan_order(fields, len(counts), self._keys, is_unique=index.unique)
            if merged is not None and not merged.needs_full_sort:
                return [(order, 1), (merged, prod(counts))]
        return [(order, 1)]

    def _sort_kind(self, order: ScanOrder | None) -> SortKind:
        if order is None:
            return "memory" if self._requirements.is_ordered else "none"
        if order.groups == "sort":
            return "ids"
        return "none" if self._requirements.sort is None else "index"

    def _paths_needed(self) -> tuple[Path, ...]:
        sort = self._requirements.sort
        return *(self._requirements.paths or ()), *(() if sort is None else [field.path for field in sort.fields])

    def _is_covered(self, fields: tuple[IndexField, ...], order: ScanOrder | None) -> bool:
        """Return whether the entries contain everything that the query needs. Only whole top-level fields qualify."""
        if self._requirements.paths is None:
            return False
        known = {ID_PATH}
        # When entries have to be sorted, only their ids are retained.
        if (order is None or not order.needs_full_sort) and self._collation is None:
            known |= {field.path for field in fields if len(field.path) == 1 and not field.is_multikey}
        return known.issuperset(self._paths_needed())

    def _distinct_field_position(self, fields: tuple[IndexField, ...]) -> int | None:
        """For `distinct`, return the position of the index field whose keys supply the values, or None."""
        if not self._requirements.is_distinct or self._requirements.needs_origins or self._collation is not None:
            return None
        for position, field in enumerate(fields):
            if (field.path,) != self._requirements.paths:
                continue
            # A condition on an array selects only some entries of a document, but `distinct` needs all of its elements.
            is_selected = any(each.is_multikey and each.path in self._by_path for each in fields)
            return None if field.is_multikey and (is_selected or any(map(is_array_index, field.path))) else position
        return None


def _bounds_from_conditions(conditions: list[PathCondition], choice: int, *, is_multikey: bool) -> _FieldBounds | None:
    if is_multikey:
        conditions = [each for each in conditions if each.with_arrays != "wrong"]
        # `selectivity_sort_key` is only a heuristic, so prefer conditions stated directly over those derived from an
        # `$or`.
        stated = [each for each in conditions if not each.is_of_branches and each.intervals != (FULL_INTERVAL,)]
        conditions = nsmallest(1 + choice, stated or conditions, key=selectivity_sort_key)[-1:]
    elif len(conditions) > CONDITIONS_MAX:
        # The filter tests the other conditions.
        conditions = nsmallest(CONDITIONS_MAX, conditions, key=selectivity_sort_key)
    intervals = reduce(intersection, [each.intervals for each in conditions] or [(FULL_INTERVAL,)])
    if intervals == (FULL_INTERVAL,):
        return None
    decided = [each for each in conditions if each.is_exact and (not is_multikey or each.with_arrays == "exact")]
    return _FieldBounds(intervals, are_points(intervals), conditions, decided, conditions[0].element)
