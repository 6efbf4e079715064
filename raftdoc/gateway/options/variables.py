"""Substitutes a command's `let` variables, which are constants, before its query is parsed.

    {"find": "stock", "filter": {"$expr": {"$gt": ["$qty", "$$least"]}}, "let": {"least": 5}}

Only expressions can refer to variables: in a filter that means the contents of `$expr`, and in an update it means a
pipeline. A name bound inside an expression shadows the command's variable of the same name.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any, Final

from raftdoc.database.outputs.spec import NEW_DOCUMENT_VARIABLE
from raftdoc.document.path import MISSING, evaluate_field_path, parse_path
from raftdoc.errors import escape_pointer_token
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import tagged_now
from raftdoc.query.expressions.compile import check_outer_variable_name
from raftdoc.query.expressions.expression import compile_in_scope, evaluate, new_scope
from raftdoc.query.values.regex import PATTERN_TAG

LET_READS_FIELD_ERROR_CODE: Final = 4890500
"""MongoDB's error code for a `let` variable that reads a field of a document."""
_FILTER_FIELDS: Final = {"$vectorSearch": "filter", "$geoNear": "query"}
"""Maps a stage to its field that holds a filter. The stage's other fields hold expressions."""
_NESTED_PIPELINE_FIELDS: Final = {"$lookup": "pipeline", "$unionWith": "pipeline", "$merge": "whenMatched"}
"""Maps each stage that contains a nested pipeline to the field that holds it."""
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})


class LetVariables:
    def __init__(self, let: Any, context: EvaluationContext) -> None:
        """Evaluate the variables.

        Raises:
            InvalidQuery, CommandRefused: a variable is not constant, or has an invalid name.
        """
        if not isinstance(let, dict):
            raise CommandRefused("let must be an object", TYPE_MISMATCH)
        # A command evaluates its variables on the event loop.
        context.budget.on_loop = True
        self._values: dict[str, Any] = {}
        for name, spec in let.items():
            pointer = f"/let/{escape_pointer_token(name)}"
            scope = new_scope()
            expression = compile_in_scope(scope, spec, pointer)
            if scope.size.reads_root:
                detail = f"the variable {name} of let cannot read a field: put a text that begins with $ into $literal"
                raise CommandRefused(detail, LET_READS_FIELD_ERROR_CODE)
            self._values[check_outer_variable_name(name, pointer)] = evaluate(expression, {}, context)

    def with_constants(self, constants: Any) -> LetVariables:
        """Return these variables extended with a statement's constants, which are values, not expressions."""
        if constants is None:
            return self
        if not isinstance(constants, dict):
            raise CommandRefused("the constants of a statement must be an object", TYPE_MISMATCH)
        merged = copy(self)
        merged._values = self._values | {
            check_outer_variable_name(name, f"/c/{escape_pointer_token(name)}"): constants[name] for name in constants
        }
        return merged

    def with_now(self, now_ms: int) -> LetVariables:
        """Return these variables extended with `$$NOW`."""
        merged = copy(self)
        merged._values = self._values | {"NOW": tagged_now(now_ms)}
        return merged

    def substitute_in_filter(self, filter: Any) -> Any:
        """Substitute the variables in a filter."""
        return _substitute_in_filter(filter, self._values) if self._values else filter

    def substitute_in_projection(self, projection: Any) -> Any:
        """Substitute the variables in a projection."""
        return _substitute_in_expression(projection, self._values) if self._values else projection

    def substitute_in_pipeline(self, pipeline: Any) -> Any:
        """Substitute the variables in a pipeline."""
        return _substitute_in_pipeline(pipeline, self._values) if self._values else pipeline


def has_expr_operator(filter: Any) -> bool:
    """Return whether a filter contains `$expr`. The filter does not have to be valid."""
    if not isinstance(filter, dict):
        return False
    for name in filter.keys() & _LOGICAL_OPERATORS:
        if isinstance(filter[name], list) and any(map(has_expr_operator, filter[name])):
            return True
    return "$expr" in filter


def _substitute_in_filter(filter: Any, values: Mapping[str, Any]) -> Any:
    if not isinstance(filter, dict):
        return filter
    made = {}
    for name, condition in filter.items():
        if name == "$expr":
            made[name] = _substitute_in_expression(condition, values)
        elif name in _LOGICAL_OPERATORS and isinstance(condition, list):
            made[name] = [_substitute_in_filter(each, values) for each in condition]
        else:
            made[name] = condition
    return made


def _substitute_in_pipeline(pipeline: Any, values: Mapping[str, Any]) -> Any:
    if not isinstance(pipeline, list):
        return pipeline
    return [
        {name: _substitute_in_stage(name, spec, values) for name, spec in stage.items()}
        if isinstance(stage, dict)
        else stage
        for stage in pipeline
    ]


def _substitute_in_fusion(spec: Any, values: Mapping[str, Any]) -> Any:
    match spec:
        case {"input": {"pipelines": dict(pipelines)} as given}:
            made = {name: _substitute_in_pipeline(each, values) for name, each in pipelines.items()}
            return {**spec, "input": {**given, "pipelines": made}}
    return spec


def _substitute_in_stage(name: str, spec: Any, values: Mapping[str, Any]) -> Any:
    if name == "$match":
        return _substitute_in_filter(spec, values)
    if name == "$facet" and isinstance(spec, dict):
        return {branch: _substitute_in_pipeline(pipeline, values) for branch, pipeline in spec.items()}
    if name in _FILTER_FIELDS and isinstance(spec, dict):
        return {
            part: (_substitute_in_filter if part == _FILTER_FIELDS[name] else _substitute_in_expression)(each, values)
            for part, each in spec.items()
        }
    if name == "$rankFusion":
        return _substitute_in_fusion(spec, values)
    if name == "$graphLookup" and isinstance(spec, dict):
        substitute = {"startWith": _substitute_in_expression, "restrictSearchWithMatch": _substitute_in_filter}
        return {part: substitute[part](each, values) if part in substitute else each for part, each in spec.items()}
    if name in _NESTED_PIPELINE_FIELDS and isinstance(spec, dict):
        member = _NESTED_PIPELINE_FIELDS[name]
        let = spec.get("let")
        own: dict[str, Any] = let if isinstance(let, dict) else {}
        if name == "$merge":
            # `$merge` binds this name implicitly, without a `let`.
            own = own | {NEW_DOCUMENT_VARIABLE: None}
        made = {other: _substitute_in_expression(value, values) for other, value in spec.items() if other != member}
        return made | (
            {member: _substitute_in_pipeline(spec[member], _omit_names(values, own))} if member in spec else {}
        )
    return _substitute_in_expression(spec, values)


def _substitute_in_expression(spec: Any, values: Mapping[str, Any]) -> Any:
    if isinstance(spec, str):
        return _resolve_variable(spec, values) if spec.startswith("$$") else spec
    if isinstance(spec, list):
        return [_substitute_in_expression(each, values) for each in spec]
    if not isinstance(spec, dict):
        return spec
    return {name: _substitute_in_operator(name, argument, values) for name, argument in spec.items()}


def _substitute_in_operator(name: str, argument: Any, values: Mapping[str, Any]) -> Any:
    """Substitute within the argument of an operator. Names that the operator binds take precedence."""
    if name in ("$literal", "$const", "$elemMatch", PATTERN_TAG):
        return argument
    if not isinstance(argument, dict):
        return _substitute_in_expression(argument, values)
    if name == "$let":
        bound = argument.get("vars")
        inner = _omit_names(values, bound if isinstance(bound, dict) else {})
        return {
            part: _substitute_in_expression(value, inner if part == "in" else values)
            for part, value in argument.items()
        }
    if name in ("$map", "$filter"):
        inner = _omit_names(values, {str(argument.get("as", "this")): None})
        return {
            part: _substitute_in_expression(value, inner if part in ("in", "cond") else values)
            for part, value in argument.items()
        }
    if name == "$reduce":
        inner = _omit_names(values, {"this": None, "value": None})
        return {
            part: _substitute_in_expression(value, inner if part == "in" else values)
            for part, value in argument.items()
        }
    return _substitute_in_expression(argument, values)


def _omit_names(values: Mapping[str, Any], names: Mapping[Any, Any]) -> Mapping[str, Any]:
    return {name: value for name, value in values.items() if name not in names}


def _resolve_variable(reference: str, values: Mapping[str, Any]) -> Any:
    """Return the value of `$$name` or `$$name.path`; other names are left as they are."""
    name, _, path = reference[2:].partition(".")
    if name not in values:
        return reference
    value = values[name]
    if path and value is not MISSING:
        value = evaluate_field_path(value, parse_path(path, "/let"))
    return "$$REMOVE" if value is MISSING else {"$literal": value}
