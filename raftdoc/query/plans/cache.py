"""Caches the chosen plan by the shape of a query, so that the same query with other values need not be planned again.

The *shape* is everything that `access` looks at except the keys of the intervals: the structure of the conjuncts, the
flags of their conditions, the sort and the needed paths. A *template* is a plan without its ranges. It records which
conditions bounded each field, and computes the ranges from the corresponding conditions of a later query. So the plan
that it gives is one that the planner would have considered too, and returns the same rows.

Whether it is also a good plan is certain only if it reads nothing but the result. Any other template is used *on
trial*: if the query does much more work than the one that was planned, `replan_if_misjudged` runs it again from the
start with a new plan, and the shape is not cached any more.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Sequence
from contextlib import closing
from dataclasses import fields
from functools import reduce
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from raftdoc.query.context import QueryBudget
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.bounds import PathCondition
from raftdoc.query.plans.conjuncts import Conjuncts
from raftdoc.query.plans.intervals import append_field_ranges, are_points, intersection, intervals_to_ranges
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader

T = TypeVar("T")

CACHED_SHAPES_MAX: Final = 1024
"""Programs have tens of shapes, and a template takes about 2 KiB."""
CONDITIONS_MAX: Final = 32
INTERVALS_MAX: Final = 64
"""With more conditions, or more intervals in one, shapes rarely repeat and planning is a small part of the work."""
TRIAL_WORK_MAX: Final = 4000
"""A plan that has examined more keys and documents is not cached for trials, because planning adds little to that."""
TRIAL_WORK_FACTOR: Final = 4
TRIAL_WORK_SLACK: Final = 400
"""A trial may examine TRIAL_WORK_FACTOR times what the planned query did, plus this. It is the cost of planning."""

KEY_CHARS_MAX: Final = 8192

_PLAN_FIELDS: Final = [field.name for field in fields(Plan)]
_FIELDS_AFTER_RANGES: Final = attrgetter(
    *_PLAN_FIELDS[_PLAN_FIELDS.index("ranges") + 1 : _PLAN_FIELDS.index("branches")]
)
"""Returns the fields of a plan between `ranges` and `branches`. Only the estimates among them depend on the values."""


class _FieldTemplate(NamedTuple):
    """How to compute the ranges of one field of an index."""

    positions: tuple[int, ...]
    """The positions of the bounding conditions among all conditions of the filter."""
    is_descending: bool
    interval_count: int
    are_points: bool
    """The order in which entries are read, and whether they are merged, depends on this and on `interval_count`."""


class _PlanTemplate(NamedTuple):
    definition: IndexDefinition | None
    """The index of the plan."""
    fields: tuple[_FieldTemplate, ...]
    unbounded_ranges: Sequence[KeyRange]
    """The ranges if no field is bounded."""
    attributes: tuple[Any, ...]
    branches: tuple[_PlanTemplate, ...]


class _CacheEntry(NamedTuple):
    indexes: tuple[IndexDefinition, ...]
    """The indexes among which the plan was chosen. A definition changes when a field gets its first array."""
    template: _PlanTemplate | None
    """None if the shape cannot be cached, or if its template has failed a trial."""
    work_max: int | None = None
    """How many keys and documents a trial may examine, or None if the template needs no trial."""


PlanCache: TypeAlias = dict[Hashable, _CacheEntry]
"""The entries of a node by shape. Threads share it without a lock: a race only costs an extra planning."""


class QueryShape(NamedTuple):
    key: Hashable
    conditions: list[PathCondition]
    """All conditions of the filter, including those in branches, in an order that the key determines."""
    indexes: tuple[IndexDefinition, ...]
    allows_trial: bool


class PlanReuse:
    """One request's use of the cache."""

    __slots__ = ("_allows_trials", "_cache", "_candidate", "_trial")

    def __init__(self, cache: PlanCache, *, allows_trials: bool) -> None:
        """Trials are only for requests that run in `replan_if_misjudged`."""
        self._cache = cache
        self._allows_trials = allows_trials
        self._trial: tuple[QueryShape, int] | None = None
        """The shape whose template is on trial, and its `work_max`."""
        self._candidate: tuple[QueryShape, Plan] | None = None
        """A newly chosen plan. It is cached at the end of the request, when its work is known."""

    def shape_of(self, wanted: PlanRequirements, conjuncts: Conjuncts, reader: DocumentReader) -> QueryShape | None:
        """Return the shape of a query, or None if it is too large to cache."""
        conditions: list[PathCondition] = []
        structure = _describe_conjuncts(conjuncts, conditions)
        if structure is None:
            return None
        size_class = None if wanted.row_count is None else wanted.row_count.bit_length()
        flags = wanted.is_ordered, wanted.is_distinct, wanted.has_text_ids, wanted.needs_origins
        key = reader.epoch, structure, size_class, wanted.sort, wanted.paths, wanted.hint, flags
        # An expression may fail for a document that only one of two plans examines.
        allows_trial = self._allows_trials and not wanted.is_join and not wanted.filter.uses_expressions
        return QueryShape(key, conditions, reader.indexes, allows_trial)

    def find_plan(self, shape: QueryShape) -> Plan | None:
        """Return the cached plan for a query, or None if the query must be planned."""
        entry = self._cache.get(shape.key)
        if entry is None or entry.template is None or entry.indexes != shape.indexes:
            return None
        if entry.work_max is not None and not shape.allows_trial:
            return None
        plan = _instantiate(entry.template, shape.conditions)
        if plan is not None and shape.allows_trial:
            self._candidate, self._trial = None, None if entry.work_max is None else (shape, entry.work_max)
        return plan

    def offer_plan(self, shape: QueryShape, plan: Plan, *, is_ideal: bool) -> None:
        """Offer a newly chosen plan. `is_ideal` means that it reads only the result, whatever the values are."""
        if shape.allows_trial:
            self._candidate = self._trial = None
        entry = self._cache.get(shape.key)
        if entry is not None and entry.template is None and entry.indexes == shape.indexes:
            return
        if is_ideal:
            self._store(shape, _build_template(plan, shape.conditions))
        elif shape.allows_trial:
            self._candidate = shape, plan

    def replan_if_misjudged(
        self, start: Callable[[], Generator[T | None, None, None]], budget: QueryBudget
    ) -> Generator[T | None, None, None]:
        """Yield the steps of a read, and start it again if a cached plan fails its trial.

        The read must have no effect but its result, which is its first step that is not None.
        """
        while True:
            with closing(start()) as steps:
                for step in steps:
                    if step is not None:
                        if self._candidate is not None:
                            self._store_candidate(*self._candidate, budget)
                    elif self._trial is not None and _count_work(budget) > self._trial[1]:
                        break
                    yield step
                else:
                    return
            self._store(self._trial[0], None)
            self._allows_trials, self._trial, budget.costs = False, None, None

    def _store_candidate(self, shape: QueryShape, plan: Plan, budget: QueryBudget) -> None:
        # Another plan may have run, such as the winner of a race.
        if budget.costs is not None and budget.costs.plan is plan and (work := _count_work(budget)) <= TRIAL_WORK_MAX:
            self._store(shape, _build_template(plan, shape.conditions), TRIAL_WORK_FACTOR * work + TRIAL_WORK_SLACK)

    def _store(self, shape: QueryShape, template: _PlanTemplate | None, work_max: int | None = None) -> None:
        if len(repr(shape.key)) > KEY_CHARS_MAX:
            return
        if len(self._cache) >= CACHED_SHAPES_MAX:
            self._cache.clear()
        self._cache[shape.key] = _CacheEntry(shape.indexes, template, work_max)


def _count_work(budget: QueryBudget) -> int:
    return 0 if budget.costs is None else budget.costs.keys_examined + budget.costs.documents_examined


def _describe_conjuncts(conjuncts: Conjuncts, conditions: list[PathCondition]) -> Hashable | None:
    """Return the structure of the conjuncts and append their conditions, or return None if there are too many."""
    parts: list[object] = []
    for node, (own, is_whole), branches in conjuncts:
        parts += type(node), is_whole, len(own), len(branches)
        for path, intervals, is_exact, implies_presence, with_arrays, is_of_branches, element in own:
            if (count := len(intervals)) > INTERVALS_MAX:
                return None
            # Two fields below one array may be bounded together only by the conditions of one `$elemMatch`.
            siblings = None if element is None else tuple([each.element is element for each in own])
            parts += path, count, is_exact, implies_presence, with_arrays, is_of_branches, siblings
        conditions += own
        if len(conditions) > CONDITIONS_MAX or len(conjuncts) + len(branches) > CONDITIONS_MAX:
            return None
        for branch in branches:
            if (inner := _describe_conjuncts(branch, conditions)) is None:
                return None
            parts.append(inner)
    return tuple(parts)


def _build_template(plan: Plan, conditions: list[PathCondition]) -> _PlanTemplate | None:
    """Return the template of a plan, or None if more than its ranges depends on the values of the query."""
    index = plan.index
    if plan.key_filter is not None or (index is not None and not _is_usable_for_any_values(index)):
        return None
    branches = [each for branch in plan.branches if (each := _build_template(branch, conditions)) is not None]
    if len(branches) < len(plan.branches):
        return None
    positions = {id(condition): position for position, condition in enumerate(conditions)}
    bounded = []
    for field, bounding in zip(plan.fields, plan.bounding_conditions, strict=False):
        intervals = reduce(intersection, [each.intervals for each in bounding])
        own = tuple([positions[id(each)] for each in bounding])
        bounded.append(_FieldTemplate(own, field.is_descending, len(intervals), are_points(intervals)))
    ranges = () if bounded else plan.ranges
    return _PlanTemplate(index, tuple(bounded), ranges, _FIELDS_AFTER_RANGES(plan), tuple(branches))


def _is_usable_for_any_values(index: IndexDefinition) -> bool:
    """Return whether the flags of the conditions alone decide how an index can be used: see the rules of `access`."""
    if index.partial_root is not None or index.collation is not None or not index.kind.keys_are_values:
        return False
    return not (index.sparse and index.is_multikey)


def _instantiate(template: _PlanTemplate, conditions: list[PathCondition]) -> Plan | None:
    """Return the plan for the conditions of a query, or None if their intervals are of another form."""
    ranges: Sequence[Any] = template.unbounded_ranges
    for number, (positions, is_descending, interval_count, were_points) in enumerate(template.fields):
        intervals = conditions[positions[0]].intervals
        for position in positions[1:]:
            intervals = intersection(intervals, conditions[position].intervals)
        if len(intervals) != interval_count or are_points(intervals) != were_points:
            return None
        own = intervals_to_ranges(intervals, is_descending=is_descending)
        ranges = append_field_ranges(ranges, own) if number else own
    branches = []
    for branch in template.branches:
        if (plan := _instantiate(branch, conditions)) is None:
            return None
        branches.append(plan)
    return Plan(template.definition, ranges, *template.attributes, tuple(branches))  # type: ignore[call-arg]  # see the getter
