"""Operators on one value: `$inc $mul $min $max $bit $currentDate`.

A result has the wider of the two types, in the order int, long, double, decimal. An int that overflows becomes a long.
A long that overflows is an error, and is never rounded. Without `Feature.EXTENDED_TYPES`, a small long is stored as an
int, and a result that is NaN or an infinite double is an error.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from decimal import Context, Decimal
from operator import gt, lt
from typing import Final, TypeAlias

from raftdoc.document.json_writer import encode_json
from raftdoc.document.order import sort_key
from raftdoc.document.path import MISSING, ValueOrMissing
from raftdoc.document.tagged import (
    DECIMAL_DIGITS_MAX,
    DECIMAL_EXPONENT_MAX,
    INT32_MAX,
    INT32_MIN,
    UINT32_MAX,
    date_ms_of,
    double_value,
    long_value,
    tag_of,
    timestamp_from_ms,
    timestamp_of,
    timestamp_value,
)
from raftdoc.document.types import FORMS_BY_TAG, NUMBER_TAGS
from raftdoc.document.value import JsonValue
from raftdoc.errors import UpdateRefused, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.levels import Feature
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.primitives.type_tags import DECIMAL_TAG, TIMESTAMP_TAG
from raftdoc.query.updates.context import UpdateAction, UpdateContext
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.query.values.numbers import is_long

Number: TypeAlias = "int | float | Decimal"

TIMESTAMP_TYPE_SPEC: Final = {"$type": "timestamp"}
"""An argument of `$currentDate`. Older releases do not support it, so such an update does not run at apply time."""

_BITWISE_OPERATIONS: Final[dict[str, Callable[[int, int], int]]] = {
    "and": lambda left, right: left & right,
    "or": lambda left, right: left | right,
    "xor": lambda left, right: left ^ right,
}


def is_identical(left: ValueOrMissing, right: ValueOrMissing) -> bool:
    """Return whether two values are stored as the same bytes. 1 and 1.0 are not."""
    if type(left) is not type(right):
        return False
    if isinstance(left, dict | list | float):
        return encode_json(left) == encode_json(right)
    return left == right


def keep_old_if_identical(old: ValueOrMissing, new: JsonValue) -> ValueOrMissing:
    """Return new, or the old object if both are stored as the same bytes."""
    return old if is_identical(old, new) else new


def as_number(value: ValueOrMissing) -> Number | None:
    """Return a value as a number, or None if it is not one."""
    if isinstance(value, bool):
        return None
    if isinstance(value, int | float):
        return value
    if isinstance(value, dict) and (tag := tag_of(value) or "") in NUMBER_TAGS:
        number: Number = FORMS_BY_TAG[tag].read(value)
        return number
    return None


def parse_arithmetic(operator: str, argument: JsonValue, pointer: str) -> UpdateAction:
    """Return the change for `$inc` or `$mul`.

    Raises:
        InvalidQuery: the argument is not a number.
    """
    operand = as_number(argument)
    if operand is None:
        raise invalid_query_error(
            f"{operator} needs a number, not {format_for_message(argument)}", pointer, TYPE_MISMATCH
        )
    is_sum, has_long = operator == "$inc", is_long(argument)
    step = argument if is_sum and type(argument) is int and not has_long else 0

    def apply_arithmetic(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        if step and type(value) is int and INT32_MIN <= value <= INT32_MAX:
            # Fast path for `$inc` with two int32 values. A sum beyond 32 bits needs no type tag, because a plain
            # integer of that size is read back as a long.
            return value + step
        if value is MISSING and is_sum:
            return argument
        number = 0 if value is MISSING else as_number(value)
        if number is None:
            detail = f"{operator} needs a number, and another value stands there"
            raise UpdateRefused(detail, pointer=pointer, mongo_code=TYPE_MISMATCH)
        result = _add_or_multiply(number, operand, application.level, is_sum=is_sum)
        was_long = is_long(value)
        # An equal result of the same type is a no-op: for example, zero times negative zero changes nothing.
        is_same = type(result) is type(number) and result == number and value is not MISSING
        if is_same and (was_long or not has_long or type(result) is not int):
            return value
        return keep_old_if_identical(
            value, _to_stored_number(result, pointer, application.level, is_wide=was_long or has_long)
        )

    return apply_arithmetic


def _add_or_multiply(left: Number, right: Number, level: int, *, is_sum: bool) -> Number:
    if isinstance(left, Decimal) or isinstance(right, Decimal):
        context = _decimal_context()
        pair = _to_decimal(left, level), _to_decimal(right, level)
        return context.add(*pair) if is_sum else context.multiply(*pair)
    return left + right if is_sum else left * right


def _decimal_context() -> Context:
    # A new context each time, because a context keeps flags, and modules must not have state.
    return Context(prec=DECIMAL_DIGITS_MAX, Emin=-6143, Emax=DECIMAL_EXPONENT_MAX, clamp=1, traps=[])


def _to_decimal(number: Number, level: int) -> Decimal:
    if not isinstance(number, float) or not math.isfinite(number):
        return Decimal(number)
    if level < Feature.EXTENDED_TYPES:
        return Decimal(repr(number))
    # As in MongoDB, a double is converted with exactly 15 significant digits, including trailing zeros.
    return Decimal(f"{number:.14e}" if number else number)


def _to_stored_number(number: Number, pointer: str, level: int, *, is_wide: bool) -> JsonValue:
    """Return a result as it is stored.

    Raises:
        UpdateRefused: the result cannot be stored.
    """
    has_all = level >= Feature.EXTENDED_TYPES
    if isinstance(number, int):
        if INTEGER_MIN <= number <= INTEGER_MAX:
            return long_value(number) if is_wide and has_all else number
    elif isinstance(number, float):
        if has_all or math.isfinite(number):
            return double_value(number)
    elif has_all or not number.is_nan():
        return {DECIMAL_TAG: "NaN" if number.is_nan() else str(number)}
    raise UpdateRefused("the result is no number that can be stored", pointer=pointer, mongo_code=BAD_VALUE)


def parse_min_max(
    operator: str,
    argument: JsonValue,
    pointer: str,
    check: Callable[[JsonValue, str], None],
    collation: Collation | None,
) -> UpdateAction:
    """Return the change for `$min` or `$max`, using the total order of values. `check` rejects values that cannot be
    stored.
    """
    key_of = with_collation(collation, sort_key)
    passes = lt if operator == "$min" else gt

    def apply_min_max(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        if value is MISSING or passes(key_of(argument), key_of(value)):
            check(argument, pointer)
            return argument
        return value

    return apply_min_max


def parse_bit(argument: JsonValue, pointer: str) -> UpdateAction:
    """Return the change for `$bit`.

    Raises:
        InvalidQuery: the argument does not have the form {"and": 5}.
    """
    if not isinstance(argument, dict) or not argument:
        raise invalid_query_error(
            f'$bit needs an object such as {{"and": 5}}, not {format_for_message(argument)}', pointer, BAD_VALUE
        )
    steps: list[tuple[Callable[[int, int], int], int]] = []
    for name, given in argument.items():
        operand = as_number(given)
        if name not in _BITWISE_OPERATIONS:
            raise invalid_query_error(f"$bit can do and, or, xor, not {format_for_message(name)}", pointer, BAD_VALUE)
        if not isinstance(operand, int):
            raise invalid_query_error(
                f"{name} of $bit needs an integer, not {format_for_message(given)}", pointer, BAD_VALUE
            )
        steps.append((_BITWISE_OPERATIONS[name], operand))
    has_long = any(map(is_long, argument.values()))

    def apply_bit(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        number = 0 if value is MISSING else as_number(value)
        if not isinstance(number, int):
            detail = "$bit needs an integer, and another value stands there"
            raise UpdateRefused(detail, pointer=pointer, mongo_code=BAD_VALUE)
        for step, operand in steps:
            number = step(number, operand)
        return keep_old_if_identical(
            value, _to_stored_number(number, pointer, application.level, is_wide=has_long or is_long(value))
        )

    return apply_bit


def parse_current_date(argument: JsonValue, pointer: str) -> UpdateAction:
    """Return the change for `$currentDate`. The time is that of the log entry.

    Raises:
        InvalidQuery: the argument is not true, false, {"$type": "date"} or {"$type": "timestamp"}.
    """
    if argument == TIMESTAMP_TYPE_SPEC:
        return _next_timestamp
    is_date = isinstance(argument, bool) or argument == {"$type": "date"}
    if not is_date:
        detail = (
            f'$currentDate needs true, {{"$type": "date"}} or {{"$type": "timestamp"}}, '
            f"not {format_for_message(argument)}"
        )
        raise invalid_query_error(detail, pointer, BAD_VALUE)

    def apply_current_date(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        return keep_old_if_identical(value, application.context.now)

    return apply_current_date


def _next_timestamp(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
    """Return the current time as a timestamp. Within the same second, it is greater than the timestamp it replaces."""
    now = application.context.now
    assert isinstance(now, dict), type(now)
    seconds, counter = timestamp_of(timestamp_from_ms(date_ms_of(now)))
    if isinstance(value, dict) and tag_of(value) == TIMESTAMP_TAG:
        old_seconds, old_counter = timestamp_of(value)
        if old_seconds == seconds and counter <= old_counter < UINT32_MAX:
            counter = old_counter + 1
    return timestamp_value(seconds, counter)
