"""Numbers and their arithmetic, as in MongoDB. A result has the wider type of its operands:

    int < long < double < decimal

An int that overflows becomes a long, and a long a double. If a double is combined with a decimal, it is first rounded
to 15 digits. NaN and the infinities follow IEEE 754. Operands and results have the forms of `document.tagged`, so a
float is always finite, and a plain integer beyond 32 bits is a long.
"""

from __future__ import annotations

import decimal
import math
import operator
from collections.abc import Callable, Sequence
from decimal import Decimal
from functools import reduce, total_ordering
from typing import Any, Final, TypeAlias

from raftdoc.document.tagged import INT32_MAX, INT32_MIN, decimal_of, double_of, double_value, long_of
from raftdoc.document.types import NUMBER_TAGS
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.primitives.type_tags import DECIMAL_TAG, LONG_TAG

Number: TypeAlias = Any
"""int, float, or a tagged long, double or decimal."""


DECIMAL128: Final = decimal.Context(prec=34, rounding=decimal.ROUND_HALF_EVEN, Emin=-6143, Emax=6144, clamp=1, traps=[])
_FIFTEEN_DIGIT_CONTEXT: Final = decimal.Context(prec=15, rounding=decimal.ROUND_HALF_EVEN, traps=[])
_EXACT_CONTEXT: Final = decimal.Context(prec=13_000, traps=[])
"""Enough for the whole quotient of any two decimals."""


@total_ordering
class _OrderedNaN:
    """NaN in the order of values: it equals itself, and is less than every number."""

    def __lt__(self, other: object) -> bool:
        return other is not self


_NAN: Final = _OrderedNaN()

# Types --------------------------------------------------------------------------------------------


def is_number(value: Any) -> bool:
    """Return whether a value is a number; a boolean is not."""
    kind = type(value)
    return kind is int or kind is float or (kind is dict and len(value) == 1 and not NUMBER_TAGS.isdisjoint(value))


def is_decimal(value: Any) -> bool:
    """Return whether a value is a tagged decimal."""
    return type(value) is dict and len(value) == 1 and DECIMAL_TAG in value


def is_long(value: Any) -> bool:
    """Return whether a value is a long, in either form."""
    if type(value) is int:
        return not INT32_MIN <= value <= INT32_MAX
    return type(value) is dict and len(value) == 1 and LONG_TAG in value


def is_integer(value: Any) -> bool:
    """Return whether a value is an int or a long."""
    return type(value) is int or is_long(value)


def is_nan(value: Number) -> bool:
    """Return whether a number is NaN."""
    return type(value) is dict and as_comparable(value) is _NAN


def is_finite(value: Number) -> bool:
    """Return whether a number is neither NaN nor infinite."""
    return type(value) is not dict or Decimal(untag_number(value)).is_finite()


def is_zero(value: Number) -> bool:
    """Return whether a number is zero."""
    return not (value if type(value) is not dict else untag_number(value))


# Conversions --------------------------------------------------------------------------------------


def untag_number(value: Number) -> Any:
    """Return a number as an int, a float or a Decimal."""
    if type(value) is not dict:
        return value
    return decimal_of(value) if DECIMAL_TAG in value else long_of(value) if LONG_TAG in value else double_of(value)


def as_comparable(value: Number) -> Any:
    """Return a number in a form that Python compares exactly with the others. NaN is the least one."""
    if type(value) is not dict:
        return value
    number = untag_number(value)
    return _NAN if math.isnan(number) else number


def as_float(value: Number) -> float:
    """Return a number as a double, which may be NaN or infinite."""
    return float(value if type(value) is not dict else untag_number(value))


def as_decimal(value: Number) -> Decimal:
    """Return a number as the decimal that arithmetic uses for it."""
    number = untag_number(value)
    return double_as_decimal(number) if type(number) is float else Decimal(number)


def double_as_decimal(value: float) -> Decimal:
    """Return a double as a decimal of 15 digits."""
    exact = _FIFTEEN_DIGIT_CONTEXT.create_decimal(value)
    if not exact or not exact.is_finite():
        return exact
    return exact.quantize(Decimal((0, (1,), exact.adjusted() - 14)), context=_FIFTEEN_DIGIT_CONTEXT)


def as_exact_integer(value: Any) -> int | None:
    """Return a whole number of any type that a long can hold as an int, or None for any other value."""
    if type(value) is int:
        return value if INTEGER_MIN <= value <= INTEGER_MAX else None
    whole = truncate_to_long(value) if is_number(value) else None
    return whole if whole is not None and whole == untag_number(value) else None


def truncate_to_long(value: Number) -> int | None:
    """Return a number without its fraction, or None if a long cannot hold that."""
    return int(untag_number(value)) if INTEGER_MIN - 1 < as_comparable(value) < INTEGER_MAX + 1 else None


def as_long(value: Number) -> int | None:
    """Convert a number as MongoDB does for an index or a count: a double is truncated, and a decimal is rounded.

    Return None for a double outside the range of longs. An out-of-range or NaN decimal gives the minimum long.
    """
    if not is_decimal(value):
        return truncate_to_long(value)
    whole = truncate_to_long(tagged_decimal(DECIMAL128.to_integral_value(decimal_of(value))))
    return INTEGER_MIN if whole is None else whole


def clamp_to_long(value: Number) -> int:
    """Like `as_long`, but clamp out-of-range numbers to the range of longs, and return 0 for NaN."""
    if is_nan(value):
        return 0
    whole = as_long(min(max(value, INTEGER_MIN, key=as_comparable), INTEGER_MAX, key=as_comparable))
    assert whole is not None, value
    return whole


def tagged_decimal(value: Decimal) -> Number:
    """Return a decimal as a tagged scalar, rounded to decimal128."""
    return {DECIMAL_TAG: "NaN" if value.is_nan() else str(DECIMAL128.create_decimal(value))}


def integer_value(number: int, *, is_wide: bool) -> Number:
    """Return an integer in the narrowest type that can hold it, but at least as a long if it `is_wide`."""
    if INT32_MIN <= number <= INT32_MAX:
        return {LONG_TAG: str(number)} if is_wide else number
    return number if INTEGER_MIN <= number <= INTEGER_MAX else float(number)


# Arithmetic ---------------------------------------------------------------------------------------


def _build_operation(
    of_plain: Callable[[Any, Any], Any], of_decimals: Callable[[Decimal, Decimal], Decimal]
) -> Callable[[Number, Number], Number]:
    """Return an operation of two numbers. `of_plain` gives an int for ints, and a float otherwise."""

    def apply_to_tagged(left: Number, right: Number) -> Number:
        if is_decimal(left) or is_decimal(right):
            return tagged_decimal(of_decimals(as_decimal(left), as_decimal(right)))
        first, second = untag_number(left), untag_number(right)
        result = of_plain(first, second)
        if type(result) is float:
            return double_value(result)
        if INTEGER_MIN <= result <= INTEGER_MAX:
            return integer_value(result, is_wide=is_long(left) or is_long(right))
        return of_plain(float(first), float(second))

    def apply_operation(left: Number, right: Number) -> Number:
        if type(left) is dict or type(right) is dict:
            return apply_to_tagged(left, right)
        result = of_plain(left, right)
        if type(result) is float:
            return result if math.isfinite(result) else double_value(result)
        if INT32_MIN <= left <= INT32_MAX and INT32_MIN <= right <= INT32_MAX:
            return result
        return (
            integer_value(result, is_wide=True)
            if INTEGER_MIN <= result <= INTEGER_MAX
            else apply_to_tagged(left, right)
        )

    return apply_operation


def _plain_remainder(left: float, right: float) -> float:
    if type(left) is int and type(right) is int:
        rest = abs(left) % abs(right)
        return -rest if left < 0 else rest
    return math.nan if math.isinf(left) else math.fmod(left, right)


add: Final = _build_operation(operator.add, DECIMAL128.add)
subtract: Final = _build_operation(operator.sub, DECIMAL128.subtract)
multiply: Final = _build_operation(operator.mul, DECIMAL128.multiply)
divide: Final = _build_operation(lambda left, right: float(left) / right, DECIMAL128.divide)
"""Division. The quotient is a double or a decimal. The divisor must not be zero."""
remainder: Final = _build_operation(_plain_remainder, _EXACT_CONTEXT.remainder)
"""The remainder has the sign of the dividend. The divisor must not be zero."""


def reduce_numbers(operation: Callable[[Number, Number], Number], first: int, values: Sequence[Number]) -> Number:
    """Reduce `values` with an operation, starting from `first`. If all operands are ints, only the final result decides
    whether it is a long.
    """
    result: Number = reduce(operation, values, first)
    if type(result) is dict and LONG_TAG in result and not any(map(is_long, values)):
        return long_of(result)
    return result


def round_at(value: Number, place: int, rounding: str) -> Number | None:
    """Round a number to `place` decimal places, keeping its type. Return None if an integer result does not fit in a
    long.
    """
    number = untag_number(value)
    if type(number) is int:
        whole = number if place >= 0 else _round_integer(number, place, rounding)
        return integer_value(whole, is_wide=is_long(value)) if INTEGER_MIN <= whole <= INTEGER_MAX else None
    exact, is_double = Decimal(number), type(number) is float
    if not exact.is_finite() or (is_double and _decimal_exponent(exact) >= -place):
        return value
    if not is_double and exact:
        # A decimal is padded with zeros up to the place, as far as its precision allows.
        place = min(place, DECIMAL128.prec - 1 - exact.adjusted())
    rounded = exact.quantize(Decimal((0, (1,), -place)), rounding, _EXACT_CONTEXT)
    return math.copysign(float(rounded), number) if is_double else tagged_decimal(rounded)


def _decimal_exponent(exact: Decimal) -> int:
    exponent = exact.as_tuple().exponent
    assert isinstance(exponent, int), exponent
    return exponent


def _round_integer(value: int, place: int, rounding: str) -> int:
    unit: int = 10**-place
    down, rest = divmod(abs(value), unit)
    if rounding == decimal.ROUND_HALF_EVEN and (2 * rest > unit or (2 * rest == unit and down % 2)):
        down += 1
    return -down * unit if value < 0 else down * unit
