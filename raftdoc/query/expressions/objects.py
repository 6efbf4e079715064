"""Operators on objects and their fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftdoc.document.bson_size import bson_size
from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import format_for_message
from raftdoc.query.accumulators.ends import merge_objects
from raftdoc.query.expressions.compile import check_not_type_tag, compile_operand
from raftdoc.query.expressions.operands import (
    check_named_arguments,
    check_operand_count,
    compile_operands,
    is_nullish,
    variadic_operator,
)
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    ROOT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
)
from raftdoc.query.metadata import METADATA_FIELD, METADATA_NAMES
from raftdoc.query.values.extent import check_value_size
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.type_names import type_name

_VALUES_MEASURED_PER_STEP: Final = 2
"""The members and elements that `$bsonSize` measures in one step."""


def _merge_object_operands(objects: list[Value], pointer: str) -> Value:
    if len(objects) == 1 and isinstance(objects[0], list):
        return merge_objects(objects[0], pointer)
    return merge_objects(objects, pointer)


def _build_get_field(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if isinstance(spec, dict) and ("field" in spec or "input" in spec or next(iter(spec), "")[:1] != "$"):
        check_named_arguments(spec, pointer, names={"field": 3041702, "input": 3041703}, not_object=0, unknown=3041701)
        run_input = compile_operand(spec["input"], scope, f"{pointer}/input").run
        field, below = spec["field"], f"{pointer}/field"
    else:
        field, below = spec, pointer
        run_input = compile_operand("$$CURRENT", scope, pointer).run
    name_code = compile_operand(field, scope, below)
    if name_code.is_constant and not isinstance(name_code.constant, str):
        raise wrong_type_error("a field name", "a string", name_code.constant, below, 3041704)

    def run(frame: Frame) -> Value:
        name, value = name_code.run(frame), run_input(frame)
        if not isinstance(name, str):
            raise wrong_type_error("a field name", "a string", name, below, 3041704)
        if is_object(value):
            return value.get(name, MISSING)
        return None if is_nullish(value) and value is not MISSING else MISSING

    return CompiledExpression(run)


def _parse_constant_field_name(spec: Value, scope: ExpressionScope, pointer: str) -> str:
    """Return the field name of `$setField`: a string, or an expression that is the same for every document."""
    if isinstance(spec, str):
        if spec[:1] == "$":
            raise invalid_query_error(
                'a field name that begins with "$" must be given as {"$literal": ...}', pointer, 4161108
            )
        name: Value = spec
    else:
        code = compile_operand(spec, scope, pointer)
        is_literal = isinstance(spec, dict) and ("$literal" in spec or "$const" in spec)
        if (is_object(spec) or isinstance(spec, list)) and spec and not is_literal:
            raise invalid_query_error("a field name cannot be an expression here", pointer, 4161106)
        name = code.constant
    if not isinstance(name, str):
        raise wrong_type_error("a field name", "a string", name, pointer, 4161107)
    if "\0" in name:
        raise invalid_query_error("a field name cannot contain a NUL character", pointer, 9534700)
    return name


def _build_set_field(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"field": 4161102, "value": 4161103, "input": 4161109}
    check_named_arguments(spec, pointer, names=names, not_object=4161100, unknown=4161101)
    return _compile_field_setter(spec, spec["value"], scope, pointer)


def _build_unset_field(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"field": 4161102, "input": 4161109}
    check_named_arguments(spec, pointer, names=names, not_object=4161100, unknown=4161101)
    return _compile_field_setter(spec, "$$REMOVE", scope, pointer)


def _compile_field_setter(
    spec: dict[str, Value], value: Value, scope: ExpressionScope, pointer: str
) -> CompiledExpression:
    source = compile_operand(spec["input"], scope, f"{pointer}/input")
    run_value = compile_operand(value, scope, f"{pointer}/value").run
    name = _parse_constant_field_name(spec["field"], scope, f"{pointer}/field")
    if value != "$$REMOVE":
        check_not_type_tag(name, f"{pointer}/field")
    if source.is_constant:
        _check_object_or_nullish(source.constant, pointer)

    def run(frame: Frame) -> Value:
        given = source.run(frame)
        if _check_object_or_nullish(given, pointer):
            return None
        made, member = dict(given), run_value(frame)
        if member is MISSING:
            made.pop(name, None)
        else:
            made[name] = member
        return made

    return CompiledExpression(run)


def _check_object_or_nullish(value: Value, pointer: str) -> bool:
    """Return whether the input is null or missing. Raise InvalidQuery if it is any other non-object."""
    if is_nullish(value):
        return True
    if not is_object(value):
        raise wrong_type_error("input", "an object", value, f"{pointer}/input", 4161105)
    return False


def _build_bson_size(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    check_operand_count(spec, 1, 1, pointer)
    (operand,) = compile_operands(spec, scope, pointer)

    def run(frame: Frame) -> Value:
        value = operand.run(frame)
        if is_nullish(value):
            return None
        if not is_object(value):
            raise invalid_query_error(f"$bsonSize needs an object, not {type_name(value)}", pointer, 31393)
        frame[CONTEXT_SLOT].charge(check_value_size(value, pointer) // _VALUES_MEASURED_PER_STEP, pointer)
        return bson_size(value)

    return CompiledExpression(run)


def _build_meta(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not isinstance(spec, str):
        raise invalid_query_error(f"$meta needs a string, not {type_name(spec)}", pointer, 17307)
    if spec not in METADATA_NAMES:
        raise invalid_query_error(f"there is no metadata {format_for_message(spec)}", pointer, 17308)
    scope.reading.record_metadata_use(spec, pointer)
    scope.size.reads_root = True
    return CompiledExpression(lambda frame: frame[ROOT_SLOT].get(METADATA_FIELD, {}).get(spec, MISSING))


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$mergeObjects": variadic_operator(_merge_object_operands),
    "$getField": _build_get_field,
    "$setField": _build_set_field,
    "$unsetField": _build_unset_field,
    "$bsonSize": _build_bson_size,
    "$meta": _build_meta,
}
