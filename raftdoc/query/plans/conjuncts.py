"""A filter as the planner sees it: conjuncts that all have to hold, each with the intervals that follow from it.

An `$or` is one conjunct. It restricts the paths that all its branches restrict, and each branch has conjuncts of its
own, for a plan that reads the branches one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.path import Path
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.ast import And, Compare, ExprMatch, FilterNode, In, Nor, Not, Or, Regex
from raftdoc.query.filters.collated import translate_for_collated_index
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.bounds import (
    UNKNOWN_CONJUNCTION,
    Conjunction,
    PathCondition,
    caseless_prefix_conjunction,
    conjunction_of,
    negation_of,
    selectivity_sort_key,
)
from raftdoc.query.plans.expr_bounds import condition_from_expression
from raftdoc.query.plans.intervals import union_interval_sets
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.order import flood_resistant_key

SIMPLE_IN_VALUES_MAX: Final = 4096
"""The longest `$in` list for which `simple_conjuncts` computes intervals."""


class Conjunct(NamedTuple):
    node: FilterNode | None
    """The node that tests the conjunct. None if it is part of a `$expr`, or cannot be tested
    on the keys of an index.
    """
    conjunction: Conjunction
    branches: tuple[Conjuncts, ...] = ()
    """The branches, if it is an `$or`."""


Conjuncts: TypeAlias = Sequence[Conjunct]


def conjuncts_of(filter: Filter, context: EvaluationContext | None = None) -> Conjuncts:
    """Return the conjuncts of a filter. `context` has the values of the variables in `$expr`."""
    nodes = iter_conjuncts(filter.root)
    granted_count = len(nodes) - len(iter_conjuncts(filter.unrestricted_root))
    return [each for at, node in enumerate(nodes) for each in analyze_conjunct(node, context, at < granted_count)]


def analyze_conjunct(node: FilterNode, context: EvaluationContext | None, is_granted: bool) -> Conjuncts:
    """Return the conjuncts of one of the nodes that all have to match.

    Conditions added by the user's grants get only a simple analysis: they can be long, and a brief query is planned on
    the event loop.
    """
    return [Conjunct(node, conjunction_of(node))] if is_granted else _node_conjuncts(node, context)


def simple_conjuncts(filter: Filter) -> Conjuncts:
    """Return the conjuncts with only the intervals that are fast to derive from any filter."""
    return [
        Conjunct(node, conjunction_of(node) if _has_simple_intervals(node) else UNKNOWN_CONJUNCTION)
        for node in iter_conjuncts(filter.root)
    ]


def collate_conjuncts(conjuncts: Conjuncts, collation: Collation) -> Conjuncts:
    """Translate the conjuncts for an index with a collation, whose strings are collation keys."""
    made: list[Conjunct] = []
    for conjunct in conjuncts:
        node = None if conjunct.node is None else translate_for_collated_index(conjunct.node, collation)
        made += [Conjunct(None, UNKNOWN_CONJUNCTION)] if node is None else _node_conjuncts(node, None)
    return made


def conditions_of(conjuncts: Conjuncts) -> list[PathCondition]:
    """Return the conditions of all conjuncts."""
    return [condition for conjunct in conjuncts for condition in conjunct.conjunction.conditions]


def build_disjunction(roots: Sequence[FilterNode]) -> FilterNode:
    """Return the disjunction of filters. If they differ in only one value, use `$in`, which is planned only once."""
    rows = [[*iter_conjuncts(root)] or [root] for root in roots]
    if len(set(map(len, rows))) > 1:
        return Or(tuple(roots))
    lists: list[FilterNode] = []
    for column in zip(*rows, strict=True):
        equalities = [node for node in column if isinstance(node, Compare) and node.op == "$eq"]
        if len(equalities) < len(column) or len({node.path for node in equalities}) > 1:
            return Or(tuple(roots))
        values = tuple({flood_resistant_key(node.value): node.value for node in equalities}.values())
        lists.append(In(equalities[0].path, values) if len(values) > 1 else equalities[0])
    if sum([isinstance(each, In) for each in lists]) > 1:
        return Or(tuple(roots))
    return lists[0] if len(lists) == 1 else And(tuple(lists))


def _has_simple_intervals(node: FilterNode) -> bool:
    return len(node.values) <= SIMPLE_IN_VALUES_MAX if isinstance(node, In) else not isinstance(node, ExprMatch)


def _node_conjuncts(root: FilterNode, context: EvaluationContext | None) -> list[Conjunct]:
    conjuncts: list[Conjunct] = []
    for node in iter_conjuncts(root):
        if isinstance(node, Or) and isinstance(factored := build_disjunction(node.children), And):
            # A list of compound keys. The `$or` adds no condition, but may imply a partial index.
            conjuncts += [*_node_conjuncts(factored, context), Conjunct(node, Conjunction((), True))]
        elif isinstance(node, Or):
            conjuncts.append(_build_or_conjunct(node, [_node_conjuncts(child, context) for child in node.children]))
        elif isinstance(node, Not):
            conjuncts.append(Conjunct(node, negation_of(node.child)))
        elif isinstance(node, Nor):
            conjuncts += [Conjunct(Not(child), negation_of(child)) for child in node.children]
        elif isinstance(node, ExprMatch):
            conjuncts += _expression_conjuncts(node.spec, context, node.collation)
        elif isinstance(node, Regex) and "i" in node.pattern.options:
            conjuncts.append(Conjunct(node, caseless_prefix_conjunction(node)))
        else:
            conjuncts.append(Conjunct(node, conjunction_of(node)))
    return conjuncts


def _expression_conjuncts(spec: Any, context: EvaluationContext | None, collation: Collation | None) -> list[Conjunct]:
    match spec:
        case {"$and": [*operands]}:
            return [conjunct for operand in operands for conjunct in _expression_conjuncts(operand, context, collation)]
        case {"$or": [_, *_] as operands}:
            return [
                _build_or_conjunct(None, [_expression_conjuncts(operand, context, collation) for operand in operands])
            ]
    condition = condition_from_expression(spec, context, collation)
    return [Conjunct(None, UNKNOWN_CONJUNCTION if condition is None else Conjunction((condition,), condition.is_exact))]


def _build_or_conjunct(node: FilterNode | None, branches: list[list[Conjunct]]) -> Conjunct:
    """Return the conjunct of an `$or`, with a condition for each path that all branches restrict."""
    by_path: dict[Path, list[PathCondition]] = {}
    is_whole = True
    for branch in branches:
        conditions = conditions_of(branch)
        is_whole &= len(conditions) == 1 and all(conjunct.conjunction.is_whole for conjunct in branch)
        # Safety: different array elements may satisfy the conditions on one path, so use only the narrowest one.
        for path, condition in {
            each.path: each for each in sorted(conditions, key=selectivity_sort_key, reverse=True)
        }.items():
            by_path.setdefault(path, []).append(condition)
    is_whole &= len(by_path) == 1
    common = [_union_conditions(found, is_exact=is_whole) for found in by_path.values() if len(found) == len(branches)]
    return Conjunct(node, Conjunction(tuple(common), is_whole), tuple(branches))


def _union_conditions(conditions: list[PathCondition], *, is_exact: bool) -> PathCondition:
    return PathCondition(
        conditions[0].path,
        union_interval_sets([each.intervals for each in conditions]),
        is_exact,
        all(each.implies_presence for each in conditions),
        "wrong" if any(each.with_arrays == "wrong" for each in conditions) else "wider",
        is_of_branches=True,
    )
