"""Chooses how a query reads. Every index gives at most one plan, and the documents themselves give one. The cheapest
wins.

Rules that make a plan correct, not only fast:
1. If any document had an array on a field's path, only one condition gives its bounds, because another element may
   match the next condition. For the same reason, two fields below the same array are never bounded together.
2. A sparse or partial index is used only if the filter implies that the index has all matching documents.
3. An index gives an order only by fields without arrays. An array sorts by its least or greatest element, but each of
   its elements has an entry.
4. An index with arrays never replaces reading the documents.
5. Documents with equal sort keys come in the order of their ids, whatever is read. Entries with the same key are in
   this order. For a range of keys, all entries have to be read first, but not all documents. Then it may be cheaper to
   read the documents in order.
"""

from __future__ import annotations

from dataclasses import replace
from heapq import nsmallest
from itertools import product
from typing import Final, NamedTuple

from raftdoc.document.path import Path
from raftdoc.errors import InvalidQuery, shown
from raftdoc.query.filters.filter import Filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.bounds import Condition, Conjunction, conjunction_of, conjunction_with_branches, width
from raftdoc.query.plans.implication import Implication
from raftdoc.query.plans.intervals import EVERYTHING, Interval, Intervals, intersection
from raftdoc.query.plans.paths_read import paths_of
from raftdoc.query.plans.plan import KeyRange, Plan, SortKind
from raftdoc.query.reader import Estimates
from raftdoc.query.sort import Sort

RANGES_MAX: Final = 4096
"""The maximal number of ranges in a plan for an index. If there would be more, fewer fields restrict it."""
RANGES_ESTIMATED_MAX: Final = 4
BRANCHES_ESTIMATED_MAX: Final = 64
"""The ranges of an `$or` often differ in size. So more of them are estimated, as long as they are small."""
LARGE_RANGE_KEYS: Final = 256
CONDITIONS_MAX: Final = 16
"""The maximal number of conditions on one path whose intervals are intersected."""
COST_OF_KEY: Final = 0.3
"""The cost of reading an index entry. Reading and testing a document in order costs 1."""
COST_OF_FETCH: Final = 4.0
COST_OF_SORT: Final = 0.5
COST_OF_ID: Final = 0.6
"""The cost of sorting the id of an entry."""
COST_OF_GROUP: Final = 1.0
"""The cost of checking whether other entries have the same key."""
MATCHED_SHARE: Final = 0.1
"""The share of documents that match a filter, if there is no better estimate."""

ID_PATH: Final[Path] = ("_id",)


class Wanted(NamedTuple):
    """The properties of a query that matter for the plan."""

    filter: Filter
    sort: Sort | None = None
    row_count: int | None = None
    """The number of rows after which reading may stop. None: all rows are needed."""
    paths: tuple[Path, ...] | None = None
    """The paths that are read from each row besides the filter. None: the whole document."""
    hint: str | None = None
    hint_pointer: str = "/hint"
    is_ordered: bool = True
    """Whether the order matters. Without a sort, it is that of the ids."""
    uses_branches: bool = True
    """Whether an `$or` gives ranges."""


def candidates(wanted: Wanted, reader: Estimates) -> list[Plan]:
    """Return every correct plan for the query, the cheapest first. Equal ones are in the order of their names.

    Raises:
        InvalidQuery: the hint names no index, or one that cannot answer the query.
    """
    planner = _Planner(wanted, reader)
    plans = planner.with_costs([planner.by_id(), *planner.by_indexes()])
    if wanted.hint is not None:
        plans = [plan for plan in plans if plan.name == wanted.hint]
        if not plans:
            raise InvalidQuery(
                f"there is no ready index {shown(wanted.hint)} that can answer this query",
                pointer=wanted.hint_pointer,
                mongo_code=2,
            )
    return sorted(plans, key=lambda plan: (plan.cost, plan.name))


class _Field(NamedTuple):
    path: Path
    is_descending: bool
    is_multikey: bool


class _Planner:
    def __init__(self, wanted: Wanted, reader: Estimates) -> None:
        self._wanted = wanted
        self._reader = reader
        self._conjunction: Conjunction = (
            conjunction_with_branches(wanted.filter) if wanted.uses_branches else conjunction_of(wanted.filter.root)
        )
        self._paths = paths_of(wanted.filter.root)
        self._known_bounds: dict[tuple[Path, bool], tuple[Intervals, list[Condition]]] = {}
        self._known_ranges: dict[_Field, tuple[KeyRange, ...]] = {}
        """The ranges for indexes that are bounded by their first field. Many may begin with the same one."""
        self._implication: Implication | None = None
        """Made when the first sparse or partial index is examined."""

    def by_id(self) -> Plan:
        """Return the plan that reads the documents in the order of their ids."""
        field = _Field(ID_PATH, False, False)
        intervals, used = self._bounds(field)
        ranges: tuple[KeyRange, ...] = tuple([found.range(is_descending=False) for found in intervals])
        is_bounded = intervals != (EVERYTHING,)
        if not is_bounded:
            ranges = ((b"", None),)
        estimate = self._estimate(None, ranges, used)
        sort, reverse, _ = self._order([field], _points(intervals))
        if sort == "ids":
            sort = "none"
        is_exact = self._is_exact(used) or self._wanted.filter.is_everything
        return Plan(None, ranges, is_bounded, reverse, sort, False, is_exact, estimate, 0.0)

    def by_indexes(self) -> list[Plan]:
        """Return a plan for each index that can answer the query and is useful."""
        plans = [self._by_index(index) for index in self._reader.indexes if self._has_all(index)]
        return [plan for plan in plans if plan is not None]

    def _by_index(self, index: IndexDefinition) -> Plan | None:
        fields = [
            _Field(tuple(path.split(".")), direction < 0, is_multikey)
            for (path, direction), is_multikey in zip(index.fields, index.multikey_paths, strict=True)
        ]
        bounds, used = self._index_bounds(fields)
        point_count = 0
        while point_count < len(bounds) and _points(bounds[point_count]):
            point_count += 1
        sort, reverse, group = self._order(fields, point_count)
        is_covered = group != 0 and self._is_covered(index, fields)
        gives_order = self._wanted.sort is not None and sort != "memory" and group != 0
        is_useful = bool(bounds) or gives_order or is_covered or self._wanted.hint == index.name
        if not is_useful:
            return None
        ranges = self._ranges(fields, bounds)
        is_exact = self._wanted.filter.is_everything or (not index.is_multikey and self._is_exact(used))
        estimate = self._estimate(index, ranges, used)
        return Plan(index, ranges, bool(bounds), reverse, sort, is_covered, is_exact, estimate, 0.0, group, point_count)

    def with_costs(self, plans: list[Plan]) -> list[Plan]:
        """Return the plans with their costs. The narrowest plan limits the number of documents that can match."""
        matches = min(plan.estimated_keys for plan in plans)
        return [replace(plan, cost=self._cost(plan, matches)) for plan in plans]

    def _cost(self, plan: Plan, matches: int) -> float:
        keys = float(plan.estimated_keys)
        if plan.sort != "memory" and self._wanted.row_count is not None and keys:
            share = 1.0
            if not plan.is_exact:
                share_max = 1.0 if self._is_next_page(plan) else MATCHED_SHARE
                share = max(min(share_max, matches / keys), 1 / keys)
            keys = min(keys, self._wanted.row_count / share)
        if plan.group == 0:
            return plan.estimated_keys * (COST_OF_KEY + COST_OF_ID) + keys * COST_OF_FETCH
        cost = keys * _cost_per_key(plan)
        if plan.group is not None:
            cost += keys * COST_OF_GROUP
        return cost + plan.estimated_keys * COST_OF_SORT if plan.sort == "memory" else cost

    def _is_next_page(self, plan: Plan) -> bool:
        """Return whether the filter seems only to say where in the order of an index a page begins.

        That is `a > x or (a == x and _id > y)`. Nearly all entries in its ranges match. A wrong guess costs only time.
        """
        sort = self._wanted.sort
        if plan.index is None or sort is None or self._paths is None:
            return False
        fixed = [tuple(path.split(".")) for path, _ in plan.index.fields[: plan.point_count]]
        ordered = [field.path for field in sort.fields if field.path not in fixed]
        return {*fixed, *ordered}.issuperset(self._paths) and any(
            each.is_of_branches and each.path in ordered[:1] for each in self._conjunction.conditions
        )

    def _has_all(self, index: IndexDefinition) -> bool:
        """Return whether the index has every document that the filter matches."""
        if not index.sparse and index.partial_root is None:
            return True
        if self._implication is None:
            self._implication = Implication(self._wanted.filter.root, self._conjunction)
        return self._implication.stays_in(index)

    def _index_bounds(self, fields: list[_Field]) -> tuple[list[Intervals], list[Condition]]:
        """Return the intervals of the first fields, up to the last that restricts the keys, and the conditions used.

        They make at most RANGES_MAX ranges. The filter tests the conditions that are not used.
        """
        bounds: list[Intervals] = []
        used: list[Condition] = []
        arrays: set[str] = set()
        count = 1
        for field in fields:
            if field.is_multikey and field.path[0] in arrays:
                break
            intervals, conditions = self._bounds(field)
            count *= len(intervals)
            if intervals == (EVERYTHING,) or (bounds and count > RANGES_MAX):
                break
            if count > RANGES_MAX:
                bounds.append((Interval(intervals[0].low, intervals[-1].high),))
                break
            bounds.append(intervals)
            used += conditions
            if field.is_multikey:
                arrays.add(field.path[0])
            if not _are_points(intervals):
                break
        return bounds, used

    def _bounds(self, field: _Field) -> tuple[Intervals, list[Condition]]:
        """Return the intervals for the values of a field, and the conditions that give them."""
        key = field.path, field.is_multikey
        if key not in self._known_bounds:
            self._known_bounds[key] = self._new_bounds(field)
        return self._known_bounds[key]

    def _new_bounds(self, field: _Field) -> tuple[Intervals, list[Condition]]:
        conditions = [condition for condition in self._conjunction.conditions if condition.path == field.path]
        if not conditions:
            return (EVERYTHING,), []
        if field.is_multikey:
            # The width is only a guess, so an `$or` displaces no range that the filter states itself.
            stated = [each for each in conditions if not each.is_of_branches and each.intervals != (EVERYTHING,)]
            best = min(stated or conditions, key=width)
            return best.intervals, [best]
        if len(conditions) > CONDITIONS_MAX:
            # The filter tests the other conditions.
            conditions = nsmallest(CONDITIONS_MAX, conditions, key=width)
        intervals: Intervals = (EVERYTHING,)
        for condition in conditions:
            intervals = intersection(intervals, condition.intervals)
        return intervals, conditions

    def _ranges(self, fields: list[_Field], bounds: list[Intervals]) -> tuple[KeyRange, ...]:
        if len(bounds) != 1:
            return _ranges(fields, bounds)
        if fields[0] not in self._known_ranges:
            self._known_ranges[fields[0]] = _ranges(fields, bounds)
        return self._known_ranges[fields[0]]

    def _is_exact(self, used: list[Condition]) -> bool:
        conditions = self._conjunction.conditions
        return self._conjunction.is_whole and len(used) == len(conditions) and all(c.is_exact for c in used)

    def _order(self, fields: list[_Field], point_count: int) -> tuple[SortKind, bool, int | None]:
        """Return how the requested order is made, whether the keys are read backwards for it, and `Plan.group`.

        A field of which only one value is read does not matter for the order, wherever it is in the sort.
        """
        if not self._wanted.is_ordered:
            return "none", False, None
        one_key = point_count == len(fields)
        sort = self._wanted.sort
        if sort is None or not sort.fields:
            return ("none", False, None) if one_key else ("ids", False, 0)
        fixed = {field.path for field in fields[:point_count] if not field.is_multikey}
        rest = [field for field in sort.fields if field.path not in fixed]
        ids_descend = None
        ends_with_id = len(sort.fields) > 1 and bool(rest) and rest[-1].path == ID_PATH
        if ends_with_id and all(field.path != ID_PATH for field in fields):
            # Entries with equal whole keys are in the order of ids, as every order requires.
            ids_descend = rest.pop().is_descending
        following = fields[point_count:] if fixed else fields
        if not rest and ids_descend:
            return ("index", True, None) if one_key else ("memory", False, None)
        if not rest:
            return ("index", False, None) if one_key else ("ids", False, 0)
        if len(rest) > len(following) or (point_count and not fixed):
            return "memory", False, None
        flips = set()
        for asked, field in zip(rest, following, strict=False):
            if asked.path != field.path or field.is_multikey:
                return "memory", False, None
            flips.add(asked.is_descending != field.is_descending)
        if len(flips) > 1:
            return "memory", False, None
        reverse, group = flips.pop(), len(fields) - len(following) + len(rest)
        if ids_descend:
            # The ids are only descending if whole keys are read backwards.
            return ("index", True, None) if reverse and group == len(fields) else ("memory", False, None)
        if group < len(fields):
            return "ids", reverse, group
        return "index", reverse, group if reverse else None

    def _is_covered(self, index: IndexDefinition, fields: list[_Field]) -> bool:
        """Return whether the entries have everything that the query needs: whole fields at the top, without arrays."""
        paths = self._wanted.paths
        if paths is None or self._paths is None or index.is_multikey:
            return False
        known = {field.path for field in fields if len(field.path) == 1} | {ID_PATH}
        sorted_by = () if self._wanted.sort is None else [field.path for field in self._wanted.sort.fields]
        return known.issuperset(paths) and known.issuperset(self._paths) and known.issuperset(sorted_by)

    def _estimate(self, index: IndexDefinition | None, ranges: tuple[KeyRange, ...], used: list[Condition]) -> int:
        most = BRANCHES_ESTIMATED_MAX if any(each.is_of_branches for each in used) else RANGES_ESTIMATED_MAX
        keys_left = RANGES_ESTIMATED_MAX * LARGE_RANGE_KEYS
        counts: list[int] = []
        for start, stop in ranges[:most]:
            counts.append(self._reader.estimate(index, start, stop))
            keys_left -= min(counts[-1], LARGE_RANGE_KEYS)
            if keys_left <= 0:
                break
        return sum(counts) * len(ranges) // max(len(counts), 1)


def _cost_per_key(plan: Plan) -> float:
    if plan.index is None:
        return 1.0
    return COST_OF_KEY if plan.is_covered else COST_OF_KEY + COST_OF_FETCH


def _points(intervals: Intervals) -> int:
    """Return 1 if exactly one value is read."""
    return int(len(intervals) == 1 and intervals[0].is_point)


def _are_points(intervals: Intervals) -> bool:
    return all(interval.is_point for interval in intervals)


def _ranges(fields: list[_Field], bounds: list[Intervals]) -> tuple[KeyRange, ...]:
    """Return the ranges of whole value keys: points of the first fields, then one that may be wider."""
    if not bounds:
        return ((b"", None),)
    per_field = [
        [interval.range(is_descending=field.is_descending) for interval in intervals]
        for field, intervals in zip(fields, bounds, strict=False)
    ]
    found: list[KeyRange] = []
    for parts in product(*per_field):
        # The range of a point begins with the key of its value. All fields but the last one are points.
        prefix = b"".join([start for start, _ in parts[:-1]])
        start, stop = parts[-1]
        found.append((prefix + start, prefix + stop))
    return tuple(sorted(found, key=lambda bounds: bounds[0]))
