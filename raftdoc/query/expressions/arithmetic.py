"""The basic arithmetic operators, and rounding. If an operand is null or missing, the result is null."""

from __future__ import annotations

import decimal
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Final

from raftdoc.document.tagged import INT32_MAX, date_ms_of, double_value
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.query.expressions.calendar import add_ms, is_date
from raftdoc.query.expressions.operands import (
    binary_operator,
    bounded_arity_operator,
    compile_operands,
    is_nullish,
    unary_operator,
    variadic_operator,
)
from raftdoc.query.expressions.scope import (
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values import numbers
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import (
    DECIMAL128,
    integer_value,
    is_decimal,
    is_long,
    is_number,
    is_zero,
    tagged_decimal,
    untag_number,
)
from raftdoc.query.values.type_names import type_name

NOT_NUMERIC: Final = 28765
_PLAIN_NUMBER_TYPES: Final = (int, float)
_MOD_BY_ZERO: Final = 16610
ROUND_PLACE_MIN: Final = -20
ROUND_PLACE_MAX: Final = 100


def _add(values: list[Value], pointer: str) -> Value:
    for position, value in enumerate(values):
        if not is_number(value):
            return _add_date(values[:position], values[position:], pointer)
    return numbers.reduce_numbers(numbers.add, 0, values)


def _add_date(terms: list[Value], others: list[Value], pointer: str) -> Value:
    """Add the leading numbers `terms` to the remaining operands `others`, the first of which is not a number."""
    date = None
    for value in others:
        if is_nullish(value):
            return None
        if is_date(value):
            if date is not None:
                raise invalid_query_error("only one of the values to be added can be a date", pointer, 16612)
            # Adding to a date parses and formats it, so skip adding zero if more operands follow.
            is_first = not terms and len(others) > 1
            date = value if is_first else add_ms(value, numbers.reduce_numbers(numbers.add, 0, terms), pointer)
        elif date is not None and is_number(value):
            date = add_ms(date, value, pointer)
        else:
            raise invalid_query_error(
                f"only numbers and dates can be added, not {type_name(value)}", pointer, TYPE_MISMATCH
            )
    return date


def _build_add(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not isinstance(spec, list) or len(spec) != 2:
        return variadic_operator(_add)(spec, scope, pointer)
    left, right = compile_operands(spec, scope, pointer)
    run_left, run_right = left.run, right.run

    def run(frame: Frame) -> Value:
        first, second = run_left(frame), run_right(frame)
        if type(first) is int and type(second) is int:
            total = first + second
            # Fast path. The result needs a long tag only if it fits in 32 bits and an operand does not.
            if (0 <= first <= INT32_MAX and 0 <= second <= INT32_MAX) or INT32_MAX < total <= INTEGER_MAX:
                return total
            return numbers.add(first, second)
        if type(first) in _PLAIN_NUMBER_TYPES and type(second) in _PLAIN_NUMBER_TYPES:
            # A sum starts from 0, so the sum of two negative zeros is positive zero.
            return numbers.add(first + 0, second)
        return _add([first, second], pointer)

    return fold_constants(run, [left, right], scope)


def _subtract(left: Value, right: Value, pointer: str) -> Value:
    if type(left) in _PLAIN_NUMBER_TYPES and type(right) in _PLAIN_NUMBER_TYPES:
        return numbers.subtract(left, right)
    if is_nullish(left) or is_nullish(right):
        return None
    if is_number(left) and is_number(right):
        return numbers.subtract(left, right)
    if is_date(left):
        if is_date(right):
            return integer_value(date_ms_of(left) - date_ms_of(right), is_wide=True)
        if is_number(right):
            return add_ms(left, numbers.multiply(right, -1), pointer)
    raise invalid_query_error(f"cannot subtract {type_name(right)} from {type_name(left)}", pointer, TYPE_MISMATCH)


def _multiply(values: list[Value], pointer: str) -> Value:
    for value in values:
        if is_nullish(value):
            return None
        if not is_number(value):
            raise invalid_query_error(f"only numbers can be multiplied, not {type_name(value)}", pointer, TYPE_MISMATCH)
    return numbers.multiply(*values) if len(values) == 2 else numbers.reduce_numbers(numbers.multiply, 1, values)


def _build_divide(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    by_zero = 4848401 if scope.is_group else BAD_VALUE

    def divide(left: Value, right: Value, pointer: str) -> Value:
        if is_number(left) and is_number(right):
            if is_zero(right):
                raise invalid_query_error("division by zero", pointer, by_zero)
            return numbers.divide(left, right)
        if is_nullish(left) or is_nullish(right):
            return None
        raise invalid_query_error(f"cannot divide {type_name(left)} by {type_name(right)}", pointer, TYPE_MISMATCH)

    return binary_operator(divide)(spec, scope, pointer)


def _build_mod(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    by_zero = 4848403 if scope.is_group else _MOD_BY_ZERO

    def remainder(left: Value, right: Value, pointer: str) -> Value:
        if type(left) is int and type(right) is int and 0 <= left <= INT32_MAX and 0 < right <= INT32_MAX:
            return left % right
        if is_number(left) and is_number(right):
            if is_zero(right):
                is_of_decimals = by_zero == _MOD_BY_ZERO and (is_decimal(left) or is_decimal(right))
                raise invalid_query_error(
                    "remainder of a division by zero", pointer, 5733415 if is_of_decimals else by_zero
                )
            return numbers.remainder(left, right)
        if is_nullish(left) or is_nullish(right):
            return None
        raise invalid_query_error(f"cannot divide {type_name(left)} by {type_name(right)}", pointer, 16611)

    return binary_operator(remainder)(spec, scope, pointer)


def numeric_operator(function: Callable[[Value, str], Value]) -> OperatorBuilder:
    """Return the builder for an operator that takes one number."""
    return unary_operator(require_numeric_operand(function, NOT_NUMERIC))


def require_numeric_operand(function: Callable[[Value, str], Value], mongo_code: int) -> Callable[[Value, str], Value]:
    """Wrap a numeric function so that null or missing gives null, and any other non-number raises `mongo_code`."""

    def run_checked(value: Value, pointer: str) -> Value:
        if is_number(value):
            return function(value, pointer)
        if is_nullish(value):
            return None
        raise invalid_query_error(f"this operator needs a number, not {type_name(value)}", pointer, mongo_code)

    return run_checked


def _absolute(value: Value, pointer: str) -> Value:
    if type(value) is not dict and value != INTEGER_MIN:
        return abs(value)
    number = untag_number(value)
    if type(number) is float:
        return double_value(abs(number))
    if type(number) is not int:
        return tagged_decimal(number.copy_abs())
    if number == INTEGER_MIN:
        raise invalid_query_error(f"the absolute value of {number} is outside the range of 64 bits", pointer, 28680)
    return integer_value(abs(number), is_wide=is_long(value))


def _make_round_to_integer(rounding: str) -> Callable[[Value, str], Value]:
    def round_to_integer(value: Value, pointer: str) -> Value:
        if is_decimal(value):
            # As in MongoDB, the result is NaN if it needs more than 34 digits without an exponent.
            return tagged_decimal(untag_number(value).quantize(Decimal(1), rounding, DECIMAL128))
        return numbers.round_at(value, 0, rounding)

    return round_to_integer


def _make_round_to_place(rounding: str) -> Callable[[list[Value], str], Value]:
    def round_to_place(values: list[Value], pointer: str) -> Value:
        value = values[0]
        place = values[1] if len(values) > 1 else 0
        if is_nullish(value):
            return None
        if not is_number(value):
            raise invalid_query_error(f"only a number can be rounded, not {type_name(value)}", pointer, 51081)
        if is_nullish(place):
            return None
        result = numbers.round_at(value, _check_round_place(place, pointer), rounding)
        if result is None:
            raise invalid_query_error("the rounded number is outside the range of 64 bits", pointer, 51080)
        return result

    return round_to_place


def _check_round_place(place: Value, pointer: str) -> int:
    if type(place) is int and ROUND_PLACE_MIN <= place <= ROUND_PLACE_MAX:
        return place
    if not is_number(place):
        raise wrong_type_error("the place", "a number", place, pointer, 16004)
    if numbers.as_long(place) is None:
        raise invalid_query_error("the place is outside the range of 64 bits", pointer, 31109)
    whole = numbers.as_exact_integer(place)
    if whole is None or is_long(whole):
        raise invalid_query_error(
            f"the place must be a whole number of 32 bits, not {untag_number(place)}", pointer, 51082
        )
    if not ROUND_PLACE_MIN <= whole <= ROUND_PLACE_MAX:
        raise invalid_query_error(
            f"the place must be from {ROUND_PLACE_MIN} to {ROUND_PLACE_MAX}, not {whole}", pointer, 51083
        )
    return whole


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$add": _build_add,
    "$subtract": binary_operator(_subtract),
    "$multiply": variadic_operator(_multiply),
    "$divide": _build_divide,
    "$mod": _build_mod,
    "$abs": numeric_operator(_absolute),
    "$ceil": numeric_operator(_make_round_to_integer(decimal.ROUND_CEILING)),
    "$floor": numeric_operator(_make_round_to_integer(decimal.ROUND_FLOOR)),
    "$round": bounded_arity_operator(_make_round_to_place(decimal.ROUND_HALF_EVEN), 1, 2),
    "$trunc": bounded_arity_operator(_make_round_to_place(decimal.ROUND_DOWN), 1, 2),
}
