"""Chooses how a query reads. `access` and `unions` make the plans, `costs` prices them, and the cheapest wins.

Estimating a large range takes as long as running a small query. So the choice is made in up to three steps:
1. A plan that reads nothing but the result is chosen without estimates.
2. Entries are counted up to a small limit. If the cheapest plan stays below it, better estimates would change nothing.
3. The large ranges are estimated.

A query of a known shape skips all three: see `cache`.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.access import AccessPaths
from raftdoc.query.plans.cache import PlanReuse, is_usable_for_any_values
from raftdoc.query.plans.conjuncts import Conjuncts, conjuncts_of, simple_conjuncts
from raftdoc.query.plans.costs import LARGE_RANGE_KEYS, RangeEstimator, estimate_key_count, set_costs
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.plans.unions import iter_union_plans
from raftdoc.query.reader import DocumentReader, PlannerStatistics

NO_PLAN: Final = 291
"""MongoDB's error code."""
CHEAP_RUN_COUNT_MAX: Final = 16
"""Starting this many runs is cheap, whatever the size of the result."""


def rank_all_plans(requirements: PlanRequirements, reader: PlannerStatistics) -> list[Plan]:
    """Return every correct plan with its cost, best first. Ties are ordered by name.

    Raises:
        InvalidQuery: the hint names no index, or one that cannot answer the query.
    """
    conjuncts = (
        conjuncts_of(requirements.filter, requirements.context)
        if requirements.uses_branches
        else simple_conjuncts(requirements.filter)
    )
    plans = _generate_plans(requirements, conjuncts, reader)
    ideal = _find_ideal_plan(plans, requirements)
    plans = _rank_by_cost(plans, requirements, conjuncts, reader, reader.estimate)
    return sorted(plans, key=lambda plan: plan is not ideal)


def find_best_plans(requirements: PlanRequirements, reader: DocumentReader) -> list[Plan]:
    """Return the best plan of `rank_all_plans`, using as few estimates as possible, followed by any other plans that
    were costed.

    Raises as `rank_all_plans` does.
    """
    assert requirements.uses_branches
    reuse: PlanReuse | None = None if requirements.context is None else requirements.context.budget.plans
    if reuse is not None:
        return reuse.find_plans(requirements, reader, _choose_plans)
    return _choose_plans(requirements, conjuncts_of(requirements.filter, requirements.context), reader)[0]


def _choose_plans(
    requirements: PlanRequirements, conjuncts: Conjuncts, reader: DocumentReader
) -> tuple[list[Plan], bool]:
    plans = _generate_plans(requirements, conjuncts, reader)
    if (ideal := _find_ideal_plan(plans, requirements)) is not None:
        return [ideal], True
    if len(plans) == 1 and not any(each.branches for each in conjuncts):
        return plans, all(map(is_usable_for_any_values, reader.indexes))
    counted = _rank_by_cost(plans, requirements, conjuncts, reader, partial(_count_entries_capped, reader))
    if counted[0].estimated_keys < LARGE_RANGE_KEYS:
        return counted, False
    return _rank_by_cost(plans, requirements, conjuncts, reader, reader.estimate), False


def _generate_plans(requirements: PlanRequirements, conjuncts: Conjuncts, reader: PlannerStatistics) -> list[Plan]:
    plans = AccessPaths(requirements, conjuncts).build_plans(reader.indexes)
    if not plans:
        is_of_kind = any(each.name == requirements.hint and not each.kind.keys_are_values for each in reader.indexes)
        raise InvalidQuery(
            f"there is no ready index {format_for_message(requirements.hint)} that can answer this query",
            pointer="/hint",
            mongo_code=NO_PLAN if is_of_kind else 2,
        )
    return plans


def _rank_by_cost(
    plans: list[Plan],
    requirements: PlanRequirements,
    conjuncts: Conjuncts,
    reader: PlannerStatistics,
    estimate: RangeEstimator,
) -> list[Plan]:
    before = None
    for plan in plans:
        # Plans of one index may differ only in their order.
        is_same = before is not None and before.index is plan.index and before.ranges is plan.ranges
        plan.estimated_keys = before.estimated_keys if before and is_same else estimate_key_count(plan, estimate)
        before = plan
    if requirements.hint is None:
        plans = [*plans, *iter_union_plans(requirements, conjuncts, reader.indexes, estimate)]
    set_costs(plans, requirements, conjuncts)
    return sorted(plans, key=lambda plan: (plan.cost, plan.name))


def _count_entries_capped(
    reader: DocumentReader, index: IndexDefinition | None, start: bytes, stop: bytes | None
) -> int:
    """Count the entries in a range, stopping at LARGE_RANGE_KEYS. The unbounded range is estimated instead."""
    if not start and stop is None:
        return reader.estimate(index, start, stop)
    return len(reader.read_keys(index, start, stop, LARGE_RANGE_KEYS))


def _find_ideal_plan(plans: list[Plan], requirements: PlanRequirements) -> Plan | None:
    """Return a plan whose work is proportional to the result size for any data, or None."""
    found = [plan for plan in plans if _reads_only_results(plan, requirements)]
    return min(found, key=_preference_key) if len(found) > 1 else next(iter(found), None)


def _reads_only_results(plan: Plan, requirements: PlanRequirements) -> bool:
    index = plan.index
    if plan.has_unique_points and len(plan.ranges) <= 1:
        return True
    if not plan.is_exact or plan.run_count > CHEAP_RUN_COUNT_MAX:
        return False
    if requirements.is_ordered:
        return plan.order is not None and plan.order.groups != "sort"
    # An index with arrays may have many entries for each document.
    return plan.values_field is not None or index is None or not index.is_multikey or plan.are_points


def _preference_key(plan: Plan) -> tuple[object, ...]:
    is_single = plan.has_unique_points and len(plan.ranges) <= 1
    return (
        not is_single,
        plan.values_field is None,
        plan.values_field or 0,
        not plan.is_covered,
        0 if plan.index is None else len(plan.index.fields),
        plan.name,
    )
