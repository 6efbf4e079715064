"""`$fill`: replaces null and missing values. `method` outputs run as window operators, and
`value` outputs as a `$set`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from raftdoc.document.path import Path, evaluate_field_path, is_object, parse_path
from raftdoc.errors import escape_pointer_token
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.operands import is_nullish
from raftdoc.query.expressions.scope import NOT_CONSTANT, Frame, Value
from raftdoc.query.sort import Sort
from raftdoc.query.stages.fields import FieldExpressionTree, SetStage
from raftdoc.query.stages.members import check_stage_fields, get_typed_field, is_string, parse_partition_paths
from raftdoc.query.stages.stage import Document, DocumentStream, StageParseContext
from raftdoc.query.stages.windows.bounds import Window
from raftdoc.query.stages.windows.operators import WindowOutput
from raftdoc.query.stages.windows.sequential import carry_forward, interpolate_gaps
from raftdoc.query.stages.windows.stage import SetWindowFields, check_output_paths, parse_sort_by
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error

_METHODS: Final = {"locf": carry_forward, "linear": interpolate_gaps}


@dataclass(frozen=True, slots=True)
class Fill:
    methods: SetWindowFields
    values: SetStage

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        # As in MongoDB, a stage with only `value` outputs does not sort.
        return self.values.run(self.methods.run(documents, context) if self.methods.outputs else documents, context)


def build_fill(spec: Value, pointer: str, setting: StageParseContext) -> Fill:
    """Parse `$fill`: an object with output, and optionally a partition and sortBy. Raises InvalidQuery if it is
    invalid.
    """
    optional = "partitionBy", "partitionByFields", "sortBy"
    spec = check_stage_fields("$fill", spec, pointer, required=("output",), optional=optional)
    sort, partition_by = parse_sort_by(spec, pointer, setting.collation), _parse_partition_by(spec, pointer, setting)
    if not get_typed_field(spec, "output", pointer, is_object, "an object"):
        raise invalid_query_error("output needs at least one field", f"{pointer}/output", 6050203)
    outputs, values = [], FieldExpressionTree()
    for name, member in spec["output"].items():
        below = f"{pointer}/output/{escape_pointer_token(name)}"
        path = parse_path(name, below)
        if not is_object(member):
            raise wrong_type_error("an output", "an object with value or method", member, below, 6050200)
        # Unlike the other members, a value may be null.
        has_value = "value" in member
        has_method = "method" in check_stage_fields("an output", member, below, optional=("value", "method"))
        if has_value and has_method:
            raise invalid_query_error("an output can have either value or method", below, 6050201)
        if has_value:
            values.put(
                path,
                _build_if_null_expression(path, setting.compile_expression(member["value"], f"{below}/value")),
                below,
            )
        elif has_method:
            outputs.append((path, _parse_fill_method(member, path, sort, below)))
    check_output_paths(outputs)
    return Fill(SetWindowFields(partition_by, sort, tuple(outputs), pointer), SetStage(values.compile()))


def _parse_partition_by(spec: dict[str, Value], pointer: str, setting: StageParseContext) -> Expression | None:
    if "partitionBy" in spec and "partitionByFields" in spec:
        raise invalid_query_error("$fill can have either partitionBy or partitionByFields", pointer, 6050204)
    if "partitionBy" in spec:
        get_typed_field(
            spec, "partitionBy", pointer, lambda each: is_string(each) or is_object(each), "a path or an object"
        )
        return setting.compile_expression(spec["partitionBy"], f"{pointer}/partitionBy")
    paths = parse_partition_paths(spec, pointer)
    fields = {str(place): "$" + ".".join(path) for place, path in enumerate(paths)}
    return setting.compile_expression(fields, f"{pointer}/partitionByFields") if fields else None


def _parse_fill_method(spec: dict[str, Value], path: Path, sort: Sort, pointer: str) -> WindowOutput:
    method = get_typed_field(spec, "method", pointer, is_string, "a string")
    if method not in _METHODS:
        raise wrong_value_error("method", '"locf" or "linear"', method, f"{pointer}/method", 6050202)
    if method == "linear" and len(sort.fields) != 1:
        raise invalid_query_error("a linear fill needs a sortBy with exactly one field", f"{pointer}/method", 605001)
    operand = Expression(lambda frame: evaluate_field_path(frame[0], path), NOT_CONSTANT, [])
    return WindowOutput(operand, _METHODS[method], Window(), pointer)


def _build_if_null_expression(path: Path, replacement: Expression) -> Expression:
    def run(frame: Frame) -> Value:
        value = evaluate_field_path(frame[0], path)
        return replacement.run(frame) if is_nullish(value) else value

    return replacement._replace(run=run, constant=NOT_CONSTANT)
