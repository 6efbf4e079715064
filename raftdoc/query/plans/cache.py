"""Caches the chosen plan by the shape of a query, so that the same query with other values need not be planned again.

The *shape* is a query without its values: the structure of its conditions (including the caller's row filter), its
sort, and the paths that it reads. A *template* is a plan without the ranges of its index and of its key filter. It
records which conditions bounded each index field, and computes the ranges from the corresponding conditions of a later
query. With a partial or a collated index, or a key filter that decodes keys, the values affect more than the ranges.
Then only the choice of the index is cached, and the plan is built again. Either way, the cache returns only plans that
the planner would have considered.

A condition is *plain* if it compares a field with a scalar, or with a list of scalars. If all conditions are plain, the
cache entry is found and filled in without building the filter's syntax tree.

A cached plan is known to be good only if it reads nothing but the result. Any other plan is used *on trial*: if the
query does much more work than the one that was planned, `replan_if_misjudged` runs it again from the start with a new
plan, and the shape is not cached any more. A join or a write of many documents cannot be restarted, so it uses such a
plan only after checking that the plan's ranges have few entries.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from itertools import chain, takewhile
from operator import attrgetter
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key, ascending_keys
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.context import QueryBudget
from raftdoc.query.filters.ast import CollatedComparison, Compare, Exists, FilterNode, In, Not, Or, TypeIs
from raftdoc.query.filters.fields import fields_of_filter, iter_conjuncts
from raftdoc.query.filters.filter import Filter, Residual
from raftdoc.query.filters.normal import SCALAR_TYPES, is_ordinary_scalar
from raftdoc.query.filters.selector import SelectorTemplate
from raftdoc.query.filters.shapes import ShapedFilter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.access import AccessPaths
from raftdoc.query.plans.bounds import PathCondition, plain_intervals
from raftdoc.query.plans.conjuncts import Conjunct, Conjuncts, analyze_conjunct
from raftdoc.query.plans.intervals import (
    PointIntervals,
    append_field_ranges,
    are_points,
    inequality_edges,
    intersection,
    intervals_to_ranges,
    key_range,
    prefix_successor,
)
from raftdoc.query.plans.key_filter import KeyFilter
from raftdoc.query.plans.orders import IndexField
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, get_slot
from raftdoc.query.reader import DocumentReader

T = TypeVar("T")

CONDITIONS_MAX: Final = 32
INTERVALS_MAX: Final = 64
"""With more conditions, or more intervals in one, shapes rarely repeat and planning is a small part of the work."""
TRIAL_WORK_MAX: Final = 4000
"""A plan that has examined more keys and documents is not cached for trials, because planning adds little to that."""
TRIAL_WORK_FACTOR: Final = 4
TRIAL_WORK_SLACK: Final = 400
"""A trial may examine TRIAL_WORK_FACTOR times what the planned query did, plus this. It is the cost of planning."""
UNTRIED_KEYS_MAX: Final = 128
"""Without a trial, a plan may have this many entries in its ranges. No other plan could save more than it costs."""
KEY_CHARS_MAX: Final = 4 * SHAPE_BYTES_MAX

_INEQUALITIES: Final = frozenset({"$gt", "$gte", "$lt", "$lte"})
_LIST: Final = ("$in",)
_EQUALITY: Final = ("$eq",)
_PATH_OF: Final = attrgetter("path")
_FRAME_OF: Final = attrgetter("sort", "paths", "hint", "is_ordered", "is_distinct", "has_text_ids", "needs_origins")
"""Extracts the `PlanRequirements` that go into the plan cache's key unchanged: not the filter or the row count."""

_Sources: TypeAlias = dict[int, tuple[int, int | None]]
PlanChooser: TypeAlias = Callable[[PlanRequirements, Conjuncts, DocumentReader], tuple[list[Plan], bool]]
"""Returns plans, the best first, and whether that one is the best for any values."""


class Tally(Protocol):
    value: int | float


@dataclass(frozen=True, slots=True, eq=False)
class PlanCache:
    """Identifies the plans of one node in `prepared_cache`, and counts how often a query has found one there."""

    hits: Tally
    misses: Tally


class QueryShape:
    """The conjuncts of a query's filter, which are analyzed only as far as necessary."""

    __slots__ = ("_analyses", "_granted_count", "is_plain", "leaves", "nodes", "structure", "wanted")

    def __init__(self, wanted: PlanRequirements) -> None:
        self.wanted = wanted
        root, own = wanted.filter.root, wanted.filter.unrestricted_root
        self.nodes = iter_conjuncts(root)
        self._granted_count = 0 if own is root else len(self.nodes) - len(iter_conjuncts(own))
        self._analyses: dict[int, Conjuncts] = {}
        self.leaves: list[Any] = []
        """The plain comparisons and lists that `describe` has found, also in the branches of an `$or`."""
        self.is_plain = True
        """True if every condition compares a field with a scalar or a list, so that `leaves` determines the ranges.

        False if any condition needed the full analysis into conjuncts.
        """
        self.structure = self.describe()

    def describe(self) -> tuple[object, ...] | None:
        """Return the structure of the filter, or None if it is too large to cache."""
        if len(self.nodes) > CONDITIONS_MAX:
            return None
        parts: list[object] = [self._granted_count]
        for position, whole in enumerate(self.nodes):
            node: Any = whole.child if type(whole) is Not else whole
            if (form := _describe_plain(node)) is not None:
                parts += node is whole, node.path, form
                self.leaves.append(node)
            elif branches := self._list_plain_branches(position):
                parts.append(tuple([tuple([(leaf.path, _describe_plain(leaf)) for leaf in each]) for each in branches]))
                self.leaves += chain.from_iterable(branches)
            elif type(node) is Exists or type(node) is TypeIs or (type(node) is Compare and node.value is None):
                parts += node is whole, node.path, (getattr(node, "op", None), getattr(node, "aliases", None))
            elif (structure := _describe_conjuncts(self._analyze(position), [])) is not None:
                parts.append(structure)
                self.is_plain = False
            else:
                return None
        return tuple(parts)

    def _list_plain_branches(self, position: int) -> list[Sequence[Any]]:
        """Return the conjuncts of each branch, if a node is an `$or` whose analysis does not depend on its values."""
        node = self.nodes[position]
        if type(node) is not Or or position < self._granted_count or len(node.children) > CONDITIONS_MAX:
            return []
        branches: list[Sequence[Any]] = [*map(iter_conjuncts, node.children)]
        leaves = [*chain.from_iterable(branches)]
        if not all(branches) or len(leaves) > CONDITIONS_MAX or None in map(_describe_plain, leaves):
            return []
        # Branches with the same paths may be factored: see `build_disjunction`.
        return branches if len({tuple(map(_PATH_OF, branch)) for branch in branches}) > 1 else []

    def map_sources(self) -> _Sources:
        """Return the source of each condition, by its `id`: see `_FieldTemplate`."""
        sources: _Sources = {}
        leaf = 0
        for position, node in enumerate(self.nodes):
            conditions = self.list_conditions(position)
            sources |= {id(condition): (position, number) for number, condition in enumerate(conditions)}
            is_leaf = _describe_plain(node.child if type(node) is Not else node) is not None
            count = 1 if is_leaf else sum(map(len, self._list_plain_branches(position)))
            if count and type(node) is not Not:
                # Each leaf has one condition. These follow the conditions that an `$or` derives from all branches.
                sources |= {id(each): (at, None) for at, each in enumerate(conditions[-count:], leaf)}
            leaf += count
        return sources

    def find_undecided(self, plan: Plan) -> tuple[int, ...]:
        """Return the positions of the nodes that the ranges of a plan do not decide."""
        left = {id(conjunct) for part in plan.branches or (plan,) for conjunct in part.undecided}
        return tuple([at for at in range(len(self.nodes)) if not left.isdisjoint(map(id, _walk(self._analyze(at))))])

    def list_conjuncts(self) -> Conjuncts:
        return [conjunct for position in range(len(self.nodes)) for conjunct in self._analyze(position)]

    def list_conditions(self, position: int) -> list[PathCondition]:
        """Return the conditions of one node, including those in branches, in an order that the shape determines."""
        return [condition for each in _walk(self._analyze(position)) for condition in each.conjunction.conditions]

    def _analyze(self, position: int) -> Conjuncts:
        if position not in self._analyses:
            is_granted = position < self._granted_count
            self._analyses[position] = analyze_conjunct(self.nodes[position], self.wanted.context, is_granted)
        return self._analyses[position]


class _FieldTemplate(FrozenRecord, frozen=True):
    """How to compute the ranges of one field of an index."""

    sources: tuple[tuple[int, int | None], ...]
    """For each bounding condition, the position of its node, and its position among the conditions of that node. For a
    plain comparison or list, they are its position among the leaves, and None.
    """
    is_descending: bool
    interval_count: int
    are_points: bool
    """The order in which entries are read, and whether they are merged, depends on this and on `interval_count`."""
    operators: tuple[str, ...]
    """The operators of the conditions on this field: one `$in`, one `$eq`, or only inequalities.

    Empty if the conditions are of any other form. Their values alone then do not determine the ranges.
    """

    def bind(self, values: Sequence[Any], shape: QueryShape | None) -> Sequence[tuple[bytes, bytes]] | None:
        """Return the ranges for the conditions of a query, or None if their intervals are of another form."""
        sources, is_descending, operators = self.sources, self.is_descending, self.operators
        if operators in (_LIST, _EQUALITY):
            operand = values[sources[0][0]]
            keys = sorted(set(ascending_keys(operand))) if operators == _LIST else [ascending_key(operand)]
            # A plan for a longer `$in` list also works for a shorter one. It only overestimates how many sorted ranges
            # it must merge.
            is_alike = 0 < len(keys) <= self.interval_count
            return intervals_to_ranges(PointIntervals(keys), is_descending=is_descending) if is_alike else None
        if operators:
            start, stop = b"", b"\xff"
            for at, operator in enumerate(operators):
                low, high = key_range(inequality_edges(operator, values[sources[at][0]]), is_descending)
                start, stop = max(start, low), min(stop, high)
            return [(start, stop)] if start < stop else None
        assert shape is not None, self
        intervals: Any = None
        for position, number in sources:
            own = (
                plain_intervals(shape.leaves[position])
                if number is None
                else shape.list_conditions(position)[number][1]
            )
            intervals = own if intervals is None else intersection(intervals, own)
        is_alike = len(intervals) == self.interval_count and are_points(intervals) == self.are_points
        return intervals_to_ranges(intervals, is_descending=is_descending) if is_alike else None


class _PlanTemplate(FrozenRecord, frozen=True):
    plan: Plan
    """The plan without the parts that depend on filter values. Its ranges are kept only if no field is bounded."""
    equalities: tuple[tuple[int, bool], ...]
    """For each leading field that a plain equality fixes, the position of that leaf, and whether the field descends."""
    fields: tuple[_FieldTemplate, ...]
    """The bounded fields after these."""
    filtered: tuple[_FieldTemplate | None, ...]
    """One template for each field of the plan's key filter, or None for a field that the key filter does not test."""
    branches: tuple[_PlanTemplate, ...]

    @property
    def needs_only_values(self) -> bool:
        """Whether the filter's values suffice to compute the index ranges, without an analysis of its conditions."""
        fields = filter(None, self.fields + self.filtered)
        return all(each.operators for each in fields) and all(each.needs_only_values for each in self.branches)

    def bind(self, values: Sequence[Any], shape: QueryShape | None) -> Plan | None:
        """Return the plan with its ranges computed from `values`, the operands of a filter's conditions.

        Return None if the resulting ranges do not fit this template.
        """
        prefix = b""
        for position, is_descending in self.equalities:
            key = ascending_key(values[position])
            prefix += key.translate(BYTE_INVERSION_TABLE) if is_descending else key
        ranges: Any = None
        for field in self.fields:
            if not (field_ranges := field.bind(values, shape)):
                return None
            if ranges or prefix:
                field_ranges = append_field_ranges(ranges or [(prefix, prefix)], field_ranges)
            ranges = field_ranges
        plan = self.plan._replace(
            ranges=ranges or (prefix and [(prefix, prefix_successor(prefix))]) or self.plan.ranges
        )
        if self.filtered:
            allowed = tuple([None if field is None else field.bind(values, shape) or () for field in self.filtered])
            if () in allowed:
                return None
            plan.key_filter = KeyFilter(plan.fields, allowed, None)
        for template in self.branches:
            if (branch := template.bind(values, shape)) is None:
                return None
            plan.branches += (branch,)
        return plan


class _IndexChoice(FrozenRecord, frozen=True):
    """The index of a plan that has no template, and what distinguishes that plan from the others of the index."""

    definition: IndexDefinition
    variant: tuple[object, ...]

    def bind(self, _values: Sequence[Any], shape: QueryShape | None) -> Plan | None:
        """Return the corresponding plan for a query, or None if the index cannot serve its values in the same way."""
        assert shape is not None, self
        plans = AccessPaths(shape.wanted, shape.list_conjuncts()).plan_by_index(self.definition)
        return next((plan for plan in plans if _variant_of(plan) == self.variant), None)


_variant_of: Final = attrgetter("is_bounded", "bounded_count", "is_exact", "are_points", "order", "searched_paths")


class CacheEntry(Record):
    key: tuple[object, ...]
    indexes: tuple[IndexDefinition, ...]
    """The indexes among which the plan was chosen. A definition changes when a field gets its first array."""
    template: _PlanTemplate | _IndexChoice | None = None
    """None if the shape cannot be cached, or if its template has failed a trial."""
    work_max: int | None = None
    """How many keys and documents a trial may examine, or None if the template needs no trial."""


class PlanReuse(Record):
    """One request's use of the cache."""

    cache: PlanCache
    allows_trials: bool
    """Whether a cached plan may be tried, and abandoned if it does too much work.

    If True, the request must run inside `replan_if_misjudged`, which restarts it with a new plan.
    """
    only_looks: bool = False
    """If True, always run the planner, and consult the cache only to set `is_prepared`."""
    is_prepared: bool = False
    """Whether the cache had the plan for the request's own collection."""
    _trial: CacheEntry | None = None
    _candidate: tuple[CacheEntry, Plan] | None = None
    """A newly chosen plan. It is cached at the end of the request, when its work is known."""

    def find_plans(self, wanted: PlanRequirements, reader: DocumentReader, choose: PlanChooser) -> list[Plan]:
        """Return the cached plan for a query, or else the plans from `choose`, of which the first is then cached."""
        filter, row_count = wanted.filter, wanted.row_count
        # An expression may fail for a document that only one of two plans examines.
        allows_trial = self.allows_trials and not wanted.is_join and not filter.uses_expressions
        # The part of the cache key that does not describe the filter.
        frame = self.cache, reader.epoch, row_count and row_count.bit_length(), allows_trial, _FRAME_OF(wanted)
        entry = plan = shape = None
        if type(filter) is ShapedFilter:
            entry, plan = _bind_entry((filter.shape, frame), reader, filter.values, None)
        if plan is None:
            shape = QueryShape(wanted)
            if shape.structure is not None and (entry is None or entry.template is not None):
                values = [leaf.value if type(leaf) is Compare else leaf.values for leaf in shape.leaves]
                entry, plan = _bind_entry((shape.structure, frame), reader, values, shape)
        if not allows_trial and plan is not None and entry is not None and entry.work_max is not None:
            plan = plan if _has_few_entries(plan, reader) else None
        if not wanted.is_join:
            self.is_prepared = plan is not None
        if self.only_looks:
            return choose(wanted, (shape or QueryShape(wanted)).list_conjuncts(), reader)[0]
        if allows_trial:
            self._candidate, self._trial = None, None if plan is None else entry
        if plan is not None:
            self.cache.hits.value += 1
            return [plan]
        self.cache.misses.value += 1
        shape = shape or QueryShape(wanted)
        plans, is_ideal = choose(wanted, shape.list_conjuncts(), reader)
        if shape.structure is not None and (entry is None or entry.template is not None):
            self._offer(_build_entry(plans[0], shape, frame, reader), plans[0], filter, is_ideal, allows_trial)
        return plans

    def _offer(self, entry: CacheEntry, plan: Plan, filter: Filter, is_ideal: bool, allows_trial: bool) -> None:
        """Cache a newly chosen plan now, later or not at all.

        A plan that is the best for any filter values (`is_ideal`) is cached immediately. If the request could restart
        after a bad plan (`allows_trial`), any other plan is cached when the request ends and the plan's cost is known.
        If the request could not restart, such a plan is cached only if it reads few keys.
        """
        if is_ideal:
            _store(entry)
        elif allows_trial:
            self._candidate = entry, plan
        elif not filter.uses_expressions and plan.estimated_keys <= UNTRIED_KEYS_MAX:
            _store(entry._replace(work_max=0))

    def forbid_trials(self) -> None:
        """Call this before a request runs several queries, because a trial judges the work of the whole request."""
        self.allows_trials = False

    def replan_if_misjudged(
        self, start: Callable[[], Generator[T | None, None, None]], budget: QueryBudget
    ) -> Generator[T | None, None, None]:
        """Yield the steps of a read, and start it again if a cached plan fails its trial.

        The read must have no effect but its result, which is its first step that is not None.
        """
        while True:
            steps = start()
            try:
                for step in steps:
                    trial = self._trial
                    if step is not None:
                        if self._candidate is not None:
                            _store_candidate(*self._candidate, budget)
                    elif trial is not None and trial.work_max is not None and _count_work(budget) > trial.work_max:
                        break
                    yield step
                else:
                    return
            finally:
                steps.close()
            _store(CacheEntry(trial.key, trial.indexes))
            self.allows_trials, self._trial, budget.costs = False, None, None


def _bind_entry(
    key: tuple[object, ...], reader: DocumentReader, values: Sequence[Any], shape: QueryShape | None
) -> tuple[CacheEntry | None, Plan | None]:
    """Return the cache entry for `key` and its plan for `values`. Ignore an entry if the indexes have changed."""
    entry: CacheEntry | None = get_slot(hash(key)).entry
    if entry is None or entry.key != key or entry.indexes != reader.indexes:
        return None, None
    return entry, None if entry.template is None else entry.template.bind(values, shape)


def _build_entry(plan: Plan, shape: QueryShape, frame: object, reader: DocumentReader) -> CacheEntry:
    filter = shape.wanted.filter
    structure: object = shape.structure
    template = _build_template(plan, shape, shape.map_sources())
    if template is None:
        return CacheEntry((structure, frame), reader.indexes, _choice_of(plan))
    undecided = shape.find_undecided(plan)
    residual = template.plan.residual = Residual(undecided) if undecided else None
    if isinstance(filter, ShapedFilter) and shape.is_plain and template.needs_only_values:
        assert len(shape.leaves) == len(filter.values), filter.shape
        structure = filter.shape
        if residual is not None:
            left = residual.select_from(filter.root)
            residual.selector, residual.fields = SelectorTemplate.try_build(left, shape.leaves), fields_of_filter(left)
    return CacheEntry((structure, frame), reader.indexes, template)


def _store_candidate(entry: CacheEntry, plan: Plan, budget: QueryBudget) -> None:
    # Another plan may have run, such as the winner of a race.
    if budget.costs is not None and budget.costs.plan is plan and (work := _count_work(budget)) <= TRIAL_WORK_MAX:
        _store(entry._replace(work_max=TRIAL_WORK_FACTOR * work + TRIAL_WORK_SLACK))


def _store(entry: CacheEntry) -> None:
    # The slot is found by the hash, so that a lookup does not retain a long key.
    if len(repr(entry.key)) <= KEY_CHARS_MAX:
        get_slot(hash(entry.key)).entry = entry


def _count_work(budget: QueryBudget) -> int:
    return 0 if budget.costs is None else budget.costs.keys_examined + budget.costs.documents_examined


def _has_few_entries(plan: Plan, reader: DocumentReader) -> bool:
    left = UNTRIED_KEYS_MAX
    for part in plan.branches or (plan,):
        for start, stop in () if part.has_unique_points else part.ranges:
            left -= len(reader.read_keys(part.index, start, stop, left + 1))
            if left < 0:
                return False
    return True


def _describe_plain(node: FilterNode) -> str | int | None:
    """Return the operator of a comparison with an ordinary scalar, the number of such scalars in a list, or else None.

    The conditions of these nodes differ between queries only in their keys.
    """
    if type(node) is Compare:
        return node.op if type(node.value) in SCALAR_TYPES or is_ordinary_scalar(node.value) else None
    if type(node) is not In or len(node.values) > INTERVALS_MAX:
        return None
    is_plain = SCALAR_TYPES.issuperset(map(type, node.values)) or all(map(is_ordinary_scalar, node.values))
    return len(node.index_keys) if is_plain else None


def _describe_conjuncts(conjuncts: Conjuncts, conditions: list[PathCondition]) -> tuple[object, ...] | None:
    """Return the structure of the conjuncts and append their conditions, or return None if there are too many."""
    parts: list[object] = []
    for node, (own, is_whole), branches in conjuncts:
        parts += type(node), is_whole, len(own), len(branches)
        if type(node) is CollatedComparison:
            parts += node.path, node.collation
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


def _walk(conjuncts: Conjuncts) -> Iterator[Conjunct]:
    """Yield each conjunct, followed by the conjuncts of its branches."""
    for conjunct in conjuncts:
        yield conjunct
        for branch in conjunct.branches:
            yield from _walk(branch)


def _build_template(plan: Plan, shape: QueryShape, sources: _Sources) -> _PlanTemplate | None:
    """Return the template of a plan, or None if more than its ranges depends on the values of the query."""
    index, key_filter = plan.index, plan.key_filter
    decodes_keys = key_filter is not None and key_filter.node is not None
    if decodes_keys or (index is not None and not is_usable_for_any_values(index)):
        return None
    branches = [each for branch in plan.branches if (each := _build_template(branch, shape, sources)) is not None]
    if len(branches) < len(plan.branches):
        return None
    build_field = partial(_build_field_template, shape, sources)
    bounded = [*map(build_field, plan.fields, plan.bounding_conditions)]
    fixed = [*takewhile(lambda field: field.operators == _EQUALITY, bounded)]
    equalities = tuple([(field.sources[0][0], field.is_descending) for field in fixed])
    tested = zip(plan.fields, () if key_filter is None else key_filter.conditions, strict=False)
    filtered = tuple([build_field(field, conditions) if conditions else None for field, conditions in tested])
    ranges = () if plan.bounding_conditions else plan.ranges
    bare = plan._replace(
        ranges=ranges, key_filter=None, branches=(), residual=None, bounding_conditions=(), undecided=()
    )
    return _PlanTemplate(bare, equalities, tuple(bounded[len(fixed) :]), filtered, tuple(branches))


def _build_field_template(
    shape: QueryShape, sources: _Sources, field: IndexField, conditions: Sequence[PathCondition]
) -> _FieldTemplate:
    own = tuple([sources[id(each)] for each in conditions])
    own = tuple([(at, number) for at, number in own if number is None or not _is_array_guard(shape.nodes[at])]) or own
    forms = tuple([_describe_plain(shape.leaves[at]) if number is None else None for at, number in own])
    intervals = reduce(intersection, [each.intervals for each in conditions])
    count, are_values = len(intervals), are_points(intervals)
    is_compared = forms == _EQUALITY or (not are_values and _INEQUALITIES.issuperset(forms))
    is_list = count > 0 and len(forms) == 1 and type(forms[0]) is int
    operators = tuple(map(str, forms)) if is_compared else _LIST if is_list else ()
    return _FieldTemplate(own, field.is_descending, count, are_values, operators)


def _is_array_guard(node: FilterNode) -> bool:
    """Return whether a node tests that a field is not an array. Each comparison of a `$expr` comes with such a test.

    The test narrows no index range. Safety: recognize it by its node type, not by the fact that it allows all keys. A
    condition such as `$not: {$gt: true}` allows all keys too, but with a different operand it would narrow the range.
    """
    return type(node) is Not and type(node.child) is TypeIs and node.child.is_array_test


def _choice_of(plan: Plan) -> _IndexChoice | None:
    return None if plan.index is None else _IndexChoice(plan.index, _variant_of(plan))


def is_usable_for_any_values(index: IndexDefinition) -> bool:
    """Return whether the flags of the conditions alone decide how an index can be used: see the rules of `access`."""
    if index.partial_root is not None or index.collation is not None or not index.kind.keys_are_values:
        return False
    return not (index.may_lack_nulls and index.is_multikey)
