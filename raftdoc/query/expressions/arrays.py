"""Operators on arrays that bind no variable."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors.mongo_codes import EXCEEDED_MEMORY_LIMIT
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.charges import charge_array_scan, charge_comparison
from raftdoc.query.expressions.collated import collate_operands
from raftdoc.query.expressions.compile import check_not_type_tag
from raftdoc.query.expressions.operands import (
    binary_operator,
    bounded_arity_operator,
    check_operand_count,
    compile_operands,
    context_aware_operator,
    is_nullish,
    unary_operator,
    variadic_operator,
)
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    ELEMENTS_PER_STEP,
    UNCHARGED_SIZE_MAX,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer, is_number
from raftdoc.query.values.order import identity_key
from raftdoc.query.values.type_names import INT32_MAX, INT32_MIN, type_name

ARRAY_LENGTH_MAX: Final = 1_000_000
"""The maximum length of an array that an operator builds by concatenation or from a numeric range."""


def require_int32(value: Value, pointer: str, *, not_number: int, not_whole: int) -> int:
    """Return the value as an integer that fits in 32 bits.

    Raises:
        InvalidQuery: the value is not such a number.
    """
    if type(value) is int and INT32_MIN <= value <= INT32_MAX:
        return value
    if not is_number(value):
        raise invalid_query_error(f"this operator needs a whole number, not {type_name(value)}", pointer, not_number)
    whole = as_exact_integer(value)
    if whole is None or not INT32_MIN <= whole <= INT32_MAX:
        raise invalid_query_error(f"this operator needs a whole number of 32 bits, not {value}", pointer, not_whole)
    return whole


def _array_elem_at(array: Value, position: Value, pointer: str) -> Value:
    if is_nullish(array) or is_nullish(position):
        return None
    if not isinstance(array, list):
        raise invalid_query_error(f"$arrayElemAt needs an array, not {type_name(array)}", pointer, 28689)
    whole = require_int32(position, pointer, not_number=28690, not_whole=28691)
    return array[whole] if -len(array) <= whole < len(array) else MISSING


def array_end_operator(position: int) -> OperatorBuilder:
    """Return the builder of `$first` (position 0) or `$last` (position -1)."""

    def get_end_element(array: Value, pointer: str) -> Value:
        if is_nullish(array):
            return None
        if not isinstance(array, list):
            raise invalid_query_error(f"this operator needs an array, not {type_name(array)}", pointer, 28689)
        return array[position] if array else MISSING

    return unary_operator(get_end_element)


def _array_to_object(array: Value, pointer: str) -> Value:
    if is_nullish(array):
        return None
    if not isinstance(array, list):
        raise invalid_query_error(f"$arrayToObject needs an array, not {type_name(array)}", pointer, 40386)
    if not array:
        return {}
    pairs = _parse_array_pairs(array, pointer) if isinstance(array[0], list) else _parse_object_pairs(array, pointer)
    made = {}
    for name, value in pairs:
        if "\0" in name:
            raise invalid_query_error("a field name cannot contain a NUL character", pointer, 4940401)
        check_not_type_tag(name, pointer)
        made[name] = value
    return made


def _parse_array_pairs(array: list[Value], pointer: str) -> list[tuple[str, Value]]:
    for pair in array:
        if not isinstance(pair, list):
            raise invalid_query_error("all elements must be arrays, or all must be objects", pointer, 40396)
        if len(pair) != 2:
            raise invalid_query_error(f"a pair must be an array of two elements, not {len(pair)}", pointer, 40397)
        if not isinstance(pair[0], str):
            raise wrong_type_error("the name in a pair", "a string", pair[0], pointer, 40395)
    return [(name, value) for name, value in array]


def _parse_object_pairs(array: list[Value], pointer: str) -> list[tuple[str, Value]]:
    for position, pair in enumerate(array):
        if not is_object(pair):
            raise invalid_query_error(
                "an element must be a pair, not " + type_name(pair), pointer, 40391 if position else 40398
            )
        if len(pair) != 2:
            raise invalid_query_error("a pair must be an object with exactly the members k and v", pointer, 40392)
        if "k" not in pair or "v" not in pair:
            raise invalid_query_error("a pair must be an object with exactly the members k and v", pointer, 40393)
        if not isinstance(pair["k"], str):
            raise wrong_type_error("k", "a string", pair["k"], pointer, 40394)
    return [(pair["k"], pair["v"]) for pair in array]


def _object_to_array(value: Value, pointer: str) -> Value:
    if is_nullish(value):
        return None
    if not is_object(value):
        raise invalid_query_error(f"$objectToArray needs an object, not {type_name(value)}", pointer, 40390)
    return [{"k": name, "v": member} for name, member in value.items()]


def _concat_arrays(arrays: list[Value], pointer: str) -> Value:
    joined: list[Value] = []
    for array in arrays:
        if is_nullish(array):
            return None
        if not isinstance(array, list):
            raise invalid_query_error(f"only arrays can be joined, not {type_name(array)}", pointer, 28664)
        joined += array
        if len(joined) > ARRAY_LENGTH_MAX:
            raise invalid_query_error(
                f"a joined array can have at most {ARRAY_LENGTH_MAX} elements", pointer, EXCEEDED_MEMORY_LIMIT
            )
    return joined


def _build_in(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    check_operand_count(spec, 2, 2, pointer)
    sought, among = collate_operands(compile_operands(spec, scope, pointer), scope, pointer)
    if isinstance(among.constant, list):
        run_sought, keys = sought.run, {identity_key(element) for element in among.constant}
        return fold_constants(lambda frame: identity_key(run_sought(frame)) in keys, [sought], scope)
    run_one, run_array = sought.run, among.run

    def run(frame: Frame) -> Value:
        value, array = run_one(frame), run_array(frame)
        if not isinstance(array, list):
            raise wrong_type_error("the second operand of $in", "an array", array, pointer, 40081)
        return _find_element_index(value, array, range(len(array)), frame[CONTEXT_SLOT], pointer) >= 0

    return fold_constants(run, [sought, among], scope)


def _find_element_index(
    sought: Value, array: list[Value], positions: range, context: EvaluationContext, pointer: str
) -> int:
    """Return the index of the first element equal to `sought`, or -1."""
    charge_array_scan(array, context, pointer)
    charge_comparison(sought, context, pointer)
    key = identity_key(sought)
    for position in positions:
        element = array[position]
        charge_comparison(element, context, pointer)
        if identity_key(element) == key:
            return position
    return -1


def _build_index_of_array(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    check_operand_count(spec, 2, 4, pointer)
    codes = compile_operands(spec, scope, pointer)
    codes[:2] = collate_operands(codes[:2], scope, pointer)
    runs = [code.run for code in codes]

    def run(frame: Frame) -> Value:
        return _index_of_array([run_operand(frame) for run_operand in runs], frame[CONTEXT_SLOT], pointer)

    return fold_constants(run, codes, scope)


def _index_of_array(values: list[Value], context: EvaluationContext, pointer: str) -> Value:
    array = values[0]
    if is_nullish(array):
        return None
    if not isinstance(array, list):
        raise wrong_type_error("the first operand of $indexOfArray", "an array", array, pointer, 40090)
    start = _require_array_index(values[2], pointer) if len(values) > 2 else 0
    stop = _require_array_index(values[3], pointer) if len(values) > 3 else len(array)
    return _find_element_index(values[1], array, range(start, min(stop, len(array))), context, pointer)


def _require_array_index(value: Value, pointer: str) -> int:
    whole = require_int32(value, pointer, not_number=9711600, not_whole=9711600)
    if whole < 0:
        raise invalid_query_error(f"a position in an array cannot be negative; it is {whole}", pointer, 9711601)
    return whole


def _range(values: list[Value], context: EvaluationContext, pointer: str) -> Value:
    start = require_int32(values[0], pointer, not_number=34443, not_whole=34444)
    stop = require_int32(values[1], pointer, not_number=34445, not_whole=34446)
    step = require_int32(values[2], pointer, not_number=34447, not_whole=34448) if len(values) > 2 else 1
    if step == 0:
        raise invalid_query_error("the step of $range cannot be 0", pointer, 34449)
    numbers = range(start, stop, step)
    if len(numbers) > ARRAY_LENGTH_MAX:
        raise invalid_query_error(f"$range can make at most {ARRAY_LENGTH_MAX} numbers", pointer, EXCEEDED_MEMORY_LIMIT)
    if len(numbers) > UNCHARGED_SIZE_MAX:
        context.charge(len(numbers) // ELEMENTS_PER_STEP, pointer)
    return list(numbers)


def _reverse_array(array: Value, pointer: str) -> Value:
    if is_nullish(array):
        return None
    if not isinstance(array, list):
        raise invalid_query_error(f"$reverseArray needs an array, not {type_name(array)}", pointer, 34435)
    return array[::-1]


def _size(array: Value, pointer: str) -> Value:
    if not isinstance(array, list):
        raise invalid_query_error(f"$size needs an array, not {type_name(array)}", pointer, 17124)
    return len(array)


def _slice(values: list[Value], pointer: str) -> Value:
    if is_nullish(values[0]) or is_nullish(values[1]):
        return None
    array = values[0]
    if not isinstance(array, list):
        raise invalid_query_error(f"$slice needs an array, not {type_name(array)}", pointer, 28724)
    first = require_int32(values[1], pointer, not_number=28725, not_whole=28726)
    if len(values) == 2:
        return array[:first] if first >= 0 else array[first:]
    if is_nullish(values[2]):
        return None
    count = require_int32(values[2], pointer, not_number=28727, not_whole=28728)
    if count <= 0:
        raise invalid_query_error(f"the count of $slice must be above 0, not {count}", pointer, 28729)
    start = first if first >= 0 else max(0, len(array) + first)
    return array[start : start + count]


def _is_array(value: Value, pointer: str) -> bool:
    return isinstance(value, list)


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$arrayElemAt": binary_operator(_array_elem_at),
    "$arrayToObject": unary_operator(_array_to_object),
    "$objectToArray": unary_operator(_object_to_array),
    "$concatArrays": variadic_operator(_concat_arrays),
    "$in": _build_in,
    "$indexOfArray": _build_index_of_array,
    "$range": context_aware_operator(_range, 2, 3),
    "$reverseArray": unary_operator(_reverse_array),
    "$size": unary_operator(_size),
    "$slice": bounded_arity_operator(_slice, 2, 3),
    "$isArray": unary_operator(_is_array),
}
