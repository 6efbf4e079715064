"""Conversions from one type to another: `$convert` and its short forms; `$type`, `$subtype`, `$isNumber`."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Final

from raftdoc.document.path import MISSING, is_object
from raftdoc.document.tagged import binary_of, date_ms_of, double_value, long_value
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import CONVERSION_FAILURE, FAILED_TO_PARSE
from raftdoc.primitives.type_tags import OBJECT_ID_TAG
from raftdoc.query.expressions.binaries import (
    BASE_FORMATS,
    UUID_SUBTYPE,
    ConvertOptions,
    binary_to_number,
    number_to_binary,
    string_to_binary,
)
from raftdoc.query.expressions.calendar import extract_time_ms, is_date, tagged_date
from raftdoc.query.expressions.date_text import parse_date
from raftdoc.query.expressions.operands import compile_named_arguments, compile_operands, is_nullish, unary_operator
from raftdoc.query.expressions.scope import (
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.expressions.texts import (
    parse_decimal,
    parse_double,
    parse_integer,
    parse_json_value,
    scalar_to_string,
)
from raftdoc.query.expressions.vectors import VECTOR_SUBTYPE, array_as_vector, vector_as_array
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.query.values.numbers import (
    as_decimal,
    as_exact_integer,
    as_float,
    is_decimal,
    is_finite,
    is_long,
    is_number,
    is_zero,
    tagged_decimal,
    truncate_to_long,
    untag_number,
)
from raftdoc.query.values.order import is_truthy
from raftdoc.query.values.type_names import INT32_MAX, INT32_MIN, TYPE_NUMBERS, type_name

_WRONG_OPERAND_COUNT: Final = 50723
_DEFAULT_CONVERT_OPTIONS: Final = ConvertOptions()


def build_conversion_error(value: Value, target: str, pointer: str) -> InvalidQuery:
    """Return the error for a value that cannot be converted to the target type."""
    return invalid_query_error(f"{type_name(value)} cannot be converted to {target} here", pointer, CONVERSION_FAILURE)


def _to_double(value: Value, form: ConvertOptions, pointer: str) -> Value:
    number: float | None = None
    if isinstance(value, bool) or is_number(value):
        number = as_float(value)
        if is_decimal(value) and is_finite(value) and (math.isinf(number) or (not number and not is_zero(value))):
            number = None
    elif isinstance(value, str):
        number = parse_double(value) if form.base is None else parse_integer(value, form.base)
    elif is_date(value):
        number = date_ms_of(value)
    elif type_name(value) == "binData":
        number = binary_to_number(value, "double", form, pointer)
    if number is None:
        raise build_conversion_error(value, "double", pointer)
    return double_value(float(number))


def _to_int(value: Value, form: ConvertOptions, pointer: str) -> Value:
    whole = _to_integer(value, "int", form, pointer)
    if not INT32_MIN <= whole <= INT32_MAX:
        raise build_conversion_error(value, "int", pointer)
    return whole


def _to_long(value: Value, form: ConvertOptions, pointer: str) -> Value:
    return long_value(date_ms_of(value) if is_date(value) else _to_integer(value, "long", form, pointer))


def _to_integer(value: Value, target: str, form: ConvertOptions, pointer: str) -> int:
    whole = None
    if isinstance(value, bool) or is_number(value):
        whole = truncate_to_long(value)
    elif isinstance(value, str):
        whole = parse_integer(value, form.base or 10)
    elif type_name(value) == "binData":
        whole = int(binary_to_number(value, target, form, pointer))
    if whole is None:
        raise build_conversion_error(value, target, pointer)
    return whole


def _to_decimal(value: Value, form: ConvertOptions, pointer: str) -> Value:
    number: Decimal | int | None = None
    if isinstance(value, bool) or is_number(value):
        number = as_decimal(value)
    elif isinstance(value, str):
        number = parse_decimal(value) if form.base is None else parse_integer(value, form.base)
    elif is_date(value):
        number = date_ms_of(value)
    if number is None:
        raise build_conversion_error(value, "decimal", pointer)
    return tagged_decimal(Decimal(number))


def _to_bool(value: Value, form: ConvertOptions, pointer: str) -> Value:
    return is_truthy(value)


def _to_string(value: Value, form: ConvertOptions, pointer: str) -> Value:
    if form.base is None or not is_number(value):
        text = scalar_to_string(value, form, pointer)
        if text is None:
            raise build_conversion_error(value, "string", pointer)
        return text
    whole = as_exact_integer(value)
    if whole is None or (is_long(whole) and not is_long(value)):
        raise invalid_query_error(
            "only a long, or a whole number of 32 bits, can be written in a base", pointer, CONVERSION_FAILURE
        )
    return format(whole, BASE_FORMATS[form.base])


def _to_date(value: Value, form: ConvertOptions, pointer: str) -> Value:
    if is_date(value):
        return value
    if type_name(value) in ("long", "double", "decimal"):
        ms = truncate_to_long(value)
    else:
        ms = parse_date(value) if isinstance(value, str) else extract_time_ms(value)
    if ms is None:
        raise build_conversion_error(value, "date", pointer)
    return tagged_date(ms, pointer)


def _to_array(value: Value, form: ConvertOptions, pointer: str) -> Value:
    if type_name(value) == "binData":
        return vector_as_array(value, pointer, is_big=form.is_big)
    return _from_json(value, "array", pointer)


def _to_object(value: Value, form: ConvertOptions, pointer: str) -> Value:
    return _from_json(value, "object", pointer)


def _from_json(value: Value, target: str, pointer: str) -> Value:
    parsed = parse_json_value(value, pointer) if isinstance(value, str) else None
    if type_name(parsed) != target:
        raise build_conversion_error(value, target, pointer)
    return parsed


def _to_object_id(value: Value, form: ConvertOptions, pointer: str) -> Value:
    if type_name(value) == "objectId":
        return value
    if isinstance(value, str) and re.fullmatch(r"[0-9a-fA-F]{24}", value):
        return {OBJECT_ID_TAG: value.lower()}
    raise build_conversion_error(value, "objectId", pointer)


def _to_binary(value: Value, form: ConvertOptions, pointer: str) -> Value:
    kind = type_name(value)
    if isinstance(value, str):
        return string_to_binary(value, form, pointer)
    if kind in ("int", "long", "double"):
        return number_to_binary(untag_number(value), kind, form, pointer)
    if kind == "array" and form.subtype == VECTOR_SUBTYPE:
        return array_as_vector(value, pointer, is_big=form.is_big)
    if kind == "binData" and binary_of(value)[0] == (form.subtype or 0):
        return value
    raise build_conversion_error(value, "binData", pointer)


ConvertFunction = Callable[[Value, ConvertOptions, str], Value]

_CONVERTERS: Final[Mapping[str, ConvertFunction]] = {
    "double": _to_double,
    "int": _to_int,
    "long": _to_long,
    "decimal": _to_decimal,
    "bool": _to_bool,
    "string": _to_string,
    "date": _to_date,
    "objectId": _to_object_id,
    "binData": _to_binary,
    "array": _to_array,
    "object": _to_object,
}


def convert(value: Value, target: str, form: ConvertOptions, pointer: str) -> Value:
    """Return a value in another type. Null stays null.

    Raises:
        InvalidQuery: the value cannot be converted to that type (error code 241).
    """
    if is_nullish(value):
        return None
    converter = _CONVERTERS.get(target)
    if converter is None:
        raise build_conversion_error(value, target, pointer)
    return converter(value, form, pointer)


def _shorthand_operator(target: str, form: ConvertOptions = _DEFAULT_CONVERT_OPTIONS) -> OperatorBuilder:
    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        if isinstance(spec, list) and len(spec) != 1:
            raise invalid_query_error(
                f"this operator needs exactly one operand, not {len(spec)}", pointer, _WRONG_OPERAND_COUNT
            )
        (operand,) = compile_operands(spec, scope, pointer)
        return fold_constants(lambda frame: convert(operand.run(frame), target, form, pointer), [operand], scope)

    return build


_OPTION_ARGUMENTS: Final = ("format", "byteOrder", "base")
_CONVERT_ARGUMENTS: Final = {
    "input": FAILED_TO_PARSE,
    "to": FAILED_TO_PARSE,
    "onError": None,
    "onNull": None,
    **dict.fromkeys(_OPTION_ARGUMENTS),
}


def _build_convert(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    codes = compile_named_arguments(
        spec, scope, pointer, names=_CONVERT_ARGUMENTS, not_object=FAILED_TO_PARSE, unknown=FAILED_TO_PARSE
    )
    runs = {name: code.run for name, code in codes.items()}

    def run(frame: Frame) -> Value:
        target, subtype = _parse_target_type(runs["to"](frame), pointer)
        value = runs["input"](frame)
        if is_nullish(value):
            return runs["onNull"](frame) if "onNull" in runs else None
        if target is None:
            return None
        form = ConvertOptions.from_arguments(
            {name: runs[name](frame) for name in _OPTION_ARGUMENTS if name in runs}, subtype, pointer
        )
        try:
            return convert(value, target, form, pointer)
        except InvalidQuery as error:
            if "onError" not in runs or error.mongo_code != CONVERSION_FAILURE:
                raise
            return runs["onError"](frame)

    return fold_constants(run, list(codes.values()), scope)


def _parse_target_type(wanted: Value, pointer: str) -> tuple[str | None, Value]:
    """Return the type name in `to` (None if `to` is null) and the subtype."""
    below = f"{pointer}/to"
    subtype: Value = MISSING
    if is_nullish(wanted):
        return None, subtype
    if is_object(wanted):
        subtype, wanted = wanted.get("subtype", MISSING), wanted.get("type")
    if isinstance(wanted, str):
        if wanted != "missing" and wanted not in TYPE_NUMBERS.values():
            raise invalid_query_error(f"there is no type {format_for_message(wanted)}", below, 2)
        return wanted, subtype
    number = as_exact_integer(wanted)
    if number == 0:
        return "missing", subtype
    if number is None or number not in TYPE_NUMBERS:
        raise invalid_query_error("a type must be the name or the number of a type", below, FAILED_TO_PARSE)
    return TYPE_NUMBERS[number], subtype


def _subtype(value: Value, pointer: str) -> Value:
    if is_nullish(value):
        return None
    if type_name(value) != "binData":
        raise invalid_query_error(f"$subtype needs a binary value, not {type_name(value)}", pointer, 10389300)
    return binary_of(value)[0]


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$convert": _build_convert,
    "$toDouble": _shorthand_operator("double"),
    "$toInt": _shorthand_operator("int"),
    "$toLong": _shorthand_operator("long"),
    "$toDecimal": _shorthand_operator("decimal"),
    "$toBool": _shorthand_operator("bool"),
    "$toString": _shorthand_operator("string", ConvertOptions("auto")),
    "$toDate": _shorthand_operator("date"),
    "$toObjectId": _shorthand_operator("objectId"),
    "$toUUID": _shorthand_operator("binData", ConvertOptions("uuid", subtype=UUID_SUBTYPE)),
    "$toArray": _shorthand_operator("array"),
    "$toObject": _shorthand_operator("object"),
    "$type": unary_operator(lambda value, _: type_name(value)),
    "$subtype": unary_operator(_subtype),
    "$isNumber": unary_operator(lambda value, _: is_number(value)),
}
