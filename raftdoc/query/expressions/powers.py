"""Powers, roots and logarithms. If an operand is null or missing, the result is null."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Final

from raftdoc.document.tagged import INT32_MAX, double_value
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.query.expressions.arithmetic import numeric_operator, require_numeric_operand
from raftdoc.query.expressions.compile import compile_operand
from raftdoc.query.expressions.operands import binary_operator, is_nullish
from raftdoc.query.expressions.scope import CompiledExpression, ExpressionScope, OperatorBuilder, Value, fold_constants
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import (
    DECIMAL128,
    Number,
    add,
    as_comparable,
    as_decimal,
    as_float,
    divide,
    integer_value,
    is_decimal,
    is_integer,
    is_long,
    is_nan,
    is_number,
    is_zero,
    multiply,
    tagged_decimal,
    untag_number,
)
from raftdoc.query.values.type_names import type_name

_FULL_PRECISION_ZERO: Final = Decimal("0E-6176")
"""MongoDB adds this zero to the result of a decimal power, which pads the result to 34 digits."""
_OVERFLOW_EXPONENT: Final = 64
"""For this exponent and above, even a power of 2 overflows a long."""


def _power(base: Value, exponent: Value, pointer: str) -> Value:
    if type(exponent) is int and 0 <= exponent < _OVERFLOW_EXPONENT:
        if type(base) is float:
            return double_value(_double_power(base, exponent))
        if type(base) is int and 0 <= base <= INT32_MAX and (power := base**exponent) <= INTEGER_MAX:
            return power
    if is_nullish(base) or is_nullish(exponent):
        return None
    if not is_number(base):
        raise wrong_type_error("the base", "a number", base, pointer, 28762)
    if not is_number(exponent):
        raise wrong_type_error("the exponent", "a number", exponent, pointer, 28763)
    is_of_decimals = is_decimal(base) or is_decimal(exponent)
    if is_zero(base) and (as_decimal(exponent).is_signed() if is_of_decimals else as_float(exponent) < 0):
        raise invalid_query_error("zero cannot be raised to a negative power", pointer, 28764)
    if is_of_decimals:
        return tagged_decimal(
            DECIMAL128.add(_decimal_power(as_decimal(base), as_decimal(exponent)), _FULL_PRECISION_ZERO)
        )
    if is_integer(base) and is_integer(exponent):
        whole = _integer_power(untag_number(base), untag_number(exponent))
        if whole is not None:
            return integer_value(whole, is_wide=is_long(base) or is_long(exponent))
    return double_value(_double_power(as_float(base), as_float(exponent)))


def _integer_power(base: int, exponent: int) -> int | None:
    """Return the power, or None if it is not an integer that fits in a long."""
    if abs(base) < 2 and exponent:
        # Only whether the exponent is even matters.
        exponent = 2 + exponent % 2
    if not 0 <= exponent < _OVERFLOW_EXPONENT:
        return None
    power: int = base**exponent
    return power if INTEGER_MIN <= power <= INTEGER_MAX else None


def _double_power(base: float, exponent: float) -> float:
    try:
        return math.pow(base, exponent)
    except OverflowError:
        return math.copysign(math.inf, base) if exponent % 2 == 1 else math.inf
    except ValueError:
        return math.nan


def _decimal_power(base: Decimal, exponent: Decimal) -> Decimal:
    # IEEE 754 defines these cases, but Python's decimal module does not.
    if not exponent or base == 1:
        return Decimal(1)
    if exponent.is_infinite() and not base.is_nan():
        size = base.copy_abs()
        return Decimal(1 if size == 1 else 0 if (size > 1) == exponent.is_signed() else "Infinity")
    if base.is_infinite() and exponent != exponent.to_integral_value():
        base = base.copy_abs()
    return DECIMAL128.power(base, exponent)


def _exponential(value: Number, pointer: str) -> Value:
    if is_decimal(value):
        return tagged_decimal(DECIMAL128.exp(as_decimal(value)))
    try:
        return double_value(math.exp(as_float(value)))
    except OverflowError:
        return double_value(math.inf)


def _logarithm_operator(
    of_double: Callable[[float], float], of_decimal: Callable[[Decimal], Decimal], mongo_code: int
) -> OperatorBuilder:
    def logarithm(value: Number, pointer: str) -> Value:
        if type(value) is not dict and value > 0:
            return of_double(value)
        if is_nan(value):
            return double_value(math.nan)
        _check_positive(value, pointer, mongo_code)
        if is_decimal(value):
            return tagged_decimal(of_decimal(as_decimal(value)))
        return double_value(of_double(as_float(value)))

    return numeric_operator(logarithm)


def _check_positive(value: Number, pointer: str, mongo_code: int) -> None:
    if not is_nan(value) and as_comparable(value) <= 0:
        raise invalid_query_error(
            f"the number must be above 0 to have a logarithm, not {untag_number(value)}", pointer, mongo_code
        )


def _log(value: Value, base: Value, pointer: str) -> Value:
    if is_nullish(value) or is_nullish(base):
        return None
    if not is_number(value):
        raise invalid_query_error(f"$log needs numbers, not {type_name(value)}", pointer, 28756)
    if not is_number(base):
        raise wrong_type_error("the base", "a number", base, pointer, 28757)
    _check_positive(value, pointer, 28758)
    if not is_nan(base) and (as_comparable(base) <= 0 or as_comparable(base) == 1):
        raise invalid_query_error(f"the base must be above 0 and not 1; it is {untag_number(base)}", pointer, 28759)
    if is_nan(value) or is_nan(base):
        return double_value(math.nan)
    if is_decimal(value) or is_decimal(base):
        return tagged_decimal(DECIMAL128.divide(DECIMAL128.ln(as_decimal(value)), DECIMAL128.ln(as_decimal(base))))
    return double_value(math.log(as_float(value)) / math.log(as_float(base)))


def _square_root(value: Number, pointer: str) -> Value:
    if type(value) is not dict and value >= 0:
        return math.sqrt(value)
    if not is_nan(value) and as_comparable(value) < 0:
        raise invalid_query_error("the square root of a negative number does not exist", pointer, 28714)
    if is_decimal(value):
        return tagged_decimal(DECIMAL128.sqrt(as_decimal(value)))
    return double_value(math.sqrt(as_float(value)))


def _sigmoid(value: Number, pointer: str) -> Value:
    return divide(1, add(1, _exponential(multiply(value, -1), pointer)))


def _build_sigmoid(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    """Build `$sigmoid`, the only unary operator that does not accept its operand wrapped in an array."""
    operand = compile_operand(spec, scope, pointer)
    apply, run_operand = require_numeric_operand(_sigmoid, TYPE_MISMATCH), operand.run
    return fold_constants(lambda frame: apply(run_operand(frame), pointer), [operand], scope)


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$pow": binary_operator(_power),
    "$exp": numeric_operator(_exponential),
    "$ln": _logarithm_operator(math.log, DECIMAL128.ln, 28766),
    "$log": binary_operator(_log),
    "$log10": _logarithm_operator(math.log10, DECIMAL128.log10, 28761),
    "$sqrt": numeric_operator(_square_root),
    "$sigmoid": _build_sigmoid,
}
