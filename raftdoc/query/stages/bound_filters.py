"""Substitutes the variables of a join into its filters, so that they can be evaluated outside the join."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.path import MISSING
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import evaluate, parse_expression

_BINDING_OPERATORS: Final = frozenset({"$let", "$map", "$filter", "$reduce"})
"""Operators that may shadow a variable."""


def bind_filter_variables(filter: Any, context: EvaluationContext) -> Any:
    """Return the filter with the variables in its expressions replaced by their values."""
    made = dict(filter)
    for name in filter.keys() & {"$and", "$or", "$nor"}:
        made[name] = [bind_filter_variables(each, context) for each in filter[name]]
    if "$expr" in filter:
        made["$expr"] = substitute_variables(filter["$expr"], context)
    return made


def substitute_variables(spec: Any, context: EvaluationContext) -> Any:
    """Return the expression with its variables replaced by their values."""
    if isinstance(spec, list):
        return [substitute_variables(each, context) for each in spec]
    if isinstance(spec, dict) and "$literal" not in spec and _BINDING_OPERATORS.isdisjoint(spec):
        return {name: substitute_variables(member, context) for name, member in spec.items()}
    if isinstance(spec, str) and spec.startswith("$$") and spec[2:].partition(".")[0] in context.variables:
        value = (
            evaluate(parse_expression(spec, "", variables=context.variables), {}, context)
            if "." in spec
            else context.variables[spec[2:]]
        )
        return "$$REMOVE" if value is MISSING else {"$literal": value}
    return spec
