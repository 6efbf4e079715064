"""Operators on arrays as sets: order and repetition do not count, and 1 equals 1.0."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import partial
from typing import Final

from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.charges import VALUES_COMPARED_PER_STEP, charge_comparison
from raftdoc.query.expressions.operands import (
    collation_aware_operator,
    compile_operands,
    context_aware_operator,
    is_nullish,
    unary_operator,
)
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    UNCHARGED_SIZE_MAX,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.order import checked_bulk_sort_key, identity_key, is_truthy


def _as_set(
    collation: Collation | None, array: list[Value], context: EvaluationContext, pointer: str
) -> dict[Hashable, Value]:
    """Return the distinct elements by key, keeping the first occurrence of each, in array order."""
    if len(array) > UNCHARGED_SIZE_MAX:
        context.charge(len(array) // VALUES_COMPARED_PER_STEP, pointer)
    members: dict[Hashable, Value] = {}
    key_of = with_collation(collation, identity_key)
    for element in array:
        if type(element) is list or type(element) is dict:
            charge_comparison(element, context, pointer)
        members.setdefault(key_of(element), element)
    return members


def _require_array(array: Value, pointer: str, mongo_code: int) -> list[Value]:
    if isinstance(array, list):
        return array
    raise wrong_type_error("a set", "an array", array, pointer, mongo_code)


def _sort_set_elements(collation: Collation | None, members: Mapping[Hashable, Value]) -> list[Value]:
    return sorted(members.values(), key=with_collation(collation, checked_bulk_sort_key))


def _set_union(collation: Collation | None, arrays: list[Value], context: EvaluationContext, pointer: str) -> Value:
    joined: list[Value] = []
    for array in arrays:
        if is_nullish(array):
            return None
        joined += _require_array(array, pointer, 17043)
    return _sort_set_elements(collation, _as_set(collation, joined, context, pointer))


def _set_intersection(
    collation: Collation | None, arrays: list[Value], context: EvaluationContext, pointer: str
) -> Value:
    common: dict[Hashable, Value] | None = None
    for array in arrays:
        if is_nullish(array):
            return None
        members = _as_set(collation, _require_array(array, pointer, 17047), context, pointer)
        common = members if common is None else {key: value for key, value in common.items() if key in members}
    return _sort_set_elements(collation, common or {})


def _set_difference(
    collation: Collation | None, values: list[Value], context: EvaluationContext, pointer: str
) -> Value:
    left, right = values
    if is_nullish(left) or is_nullish(right):
        return None
    gone = _as_set(collation, _require_array(right, pointer, 17049), context, pointer) if isinstance(left, list) else {}
    members = _as_set(collation, _require_array(left, pointer, 17048), context, pointer)
    return [value for key, value in members.items() if key not in gone]


def _build_set_equals(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    codes = compile_operands(spec, scope, pointer)
    if len(codes) < 2:
        raise invalid_query_error(f"$setEquals needs at least two operands, not {len(codes)}", pointer, 17045)
    for code in codes:
        if code.is_constant:
            _require_array(code.constant, pointer, 5887502)
    runs, collation = [code.run for code in codes], scope.reading.collation

    def run(frame: Frame) -> Value:
        context = frame[CONTEXT_SLOT]
        sets = [
            _as_set(collation, _require_array(run_operand(frame), pointer, 17044), context, pointer)
            for run_operand in runs
        ]
        first, *others = [members.keys() for members in sets]
        return all(first == other for other in others)

    return fold_constants(run, codes, scope)


def _is_subset(collation: Collation | None, values: list[Value], context: EvaluationContext, pointer: str) -> Value:
    left, right = values
    members = _as_set(collation, _require_array(left, pointer, 17046), context, pointer)
    return members.keys() <= _as_set(collation, _require_array(right, pointer, 17042), context, pointer).keys()


def _all_elements_true(array: Value, pointer: str) -> Value:
    return all(map(is_truthy, _require_array(array, pointer, 17040)))


def _any_element_true(array: Value, pointer: str) -> Value:
    return any(map(is_truthy, _require_array(array, pointer, 17041)))


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$setUnion": collation_aware_operator(
        lambda collation: context_aware_operator(partial(_set_union, collation), is_commutative=True)
    ),
    "$setIntersection": collation_aware_operator(
        lambda collation: context_aware_operator(partial(_set_intersection, collation), is_commutative=True)
    ),
    "$setDifference": collation_aware_operator(
        lambda collation: context_aware_operator(partial(_set_difference, collation), 2, 2)
    ),
    "$setEquals": _build_set_equals,
    "$setIsSubset": collation_aware_operator(
        lambda collation: context_aware_operator(partial(_is_subset, collation), 2, 2)
    ),
    "$allElementsTrue": unary_operator(_all_elements_true),
    "$anyElementTrue": unary_operator(_any_element_true),
}
