"""Intervals for a comparison in `$expr` of a field with a value that is the same for all documents.

    {"$eq": ["$sku", "ink"]}        {"$lt": ["$at", "$$since"]}        {"$in": ["$_id", "$$ids"]}

An expression compares values of all types with each other, takes an array as a whole, and distinguishes null from
missing.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from raftdoc.document import encode_key
from raftdoc.document.order import rank_of
from raftdoc.document.path import MISSING, Path
from raftdoc.document.tagged import tag_of
from raftdoc.document.types import RANK_MIN_KEY
from raftdoc.errors import InvalidQuery
from raftdoc.primitives.type_tags import DATE_TAG, OBJECT_ID_TAG
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import evaluate, parse_expression
from raftdoc.query.expressions.fields_read import find_fields_read, is_field_path
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.equalities import is_scalar
from raftdoc.query.plans.bounds import PathCondition
from raftdoc.query.plans.intervals import FULL_INTERVAL, Interval, IntervalEdge, point_intervals
from raftdoc.query.values.collation import Collation, contains_string

_SWAPPED_OPERATORS: Final = {"$eq": "$eq", "$gt": "$lt", "$gte": "$lte", "$lt": "$gt", "$lte": "$gte"}
"""Maps each operator to its equivalent with swapped operands."""
_UNKNOWN_VALUE: Final = object()


def condition_from_expression(
    spec: Any, context: EvaluationContext | None, collation: Collation | None
) -> PathCondition | None:
    """Return the condition of a valid expression. Without a context, variables have no known value."""
    if not isinstance(spec, dict) or len(spec) != 1:
        return None
    ((op, operands),) = spec.items()
    if (op not in _SWAPPED_OPERATORS and op != "$in") or not isinstance(operands, list) or len(operands) != 2:
        return None
    field, operand = operands
    if op in _SWAPPED_OPERATORS and not is_field_path(field):
        field, operand, op = operand, field, _SWAPPED_OPERATORS[op]
    if not is_field_path(field):
        return None
    path, value = tuple(field[1:].split(".")), _evaluate_constant_operand(operand, context, collation)
    if collation is not None and contains_string(value):
        return None
    if op == "$in":
        return _membership_condition(path, value) if isinstance(value, list) else None
    return _membership_condition(path, [value]) if op == "$eq" else _inequality_condition(path, op, value)


def _evaluate_constant_operand(operand: Any, context: EvaluationContext | None, collation: Collation | None) -> Any:
    if not isinstance(operand, dict | list | str):
        return operand
    # Fast paths: a join plans its pipeline for each document, and parsing costs more than the rest of planning.
    if isinstance(operand, dict) and tag_of(operand) in (DATE_TAG, OBJECT_ID_TAG):
        return operand
    if isinstance(operand, str) and operand[:2] == "$$" and context is not None and operand[2:] in context.variables:
        return context.variables[operand[2:]]
    if find_fields_read(operand) == set():
        # Ignore errors here: the filter raises the same error if it is evaluated for any document.
        with suppress(InvalidQuery):
            variables = () if context is None else context.variables
            expression = parse_expression(operand, "", variables=variables, reading=SpecParseState(collation))
            if expression.is_constant:
                return expression.constant
            if context is not None:
                return evaluate(expression, {}, context)
    return _UNKNOWN_VALUE


def _membership_condition(path: Path, values: list[Any]) -> PathCondition | None:
    # Only scalars qualify: a path through arrays yields an array that is not in the document.
    if not all(value is MISSING or (value is not _UNKNOWN_VALUE and is_scalar(value)) for value in values):
        return None
    values = [None if value is MISSING else value for value in values]
    has_null = any(value is None for value in values)
    return PathCondition(path, point_intervals(values), not has_null, not has_null)


def _inequality_condition(path: Path, op: str, value: Any) -> PathCondition | None:
    if value is None or value is MISSING or value is _UNKNOWN_VALUE or not is_scalar(value):
        return None
    if rank_of(value) == RANK_MIN_KEY:
        # A missing field compares above MinKey, and an index may have no entry for it.
        return None
    edge = IntervalEdge(encode_key(value), op in ("$gt", "$lte"))
    is_above = op in ("$gt", "$gte")
    interval = Interval(edge, FULL_INTERVAL.high) if is_above else Interval(FULL_INTERVAL.low, edge)
    return PathCondition(path, (interval,), True, is_above and len(path) == 1, "wrong")
