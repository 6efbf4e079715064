"""`$dateAdd`, `$dateSubtract`, `$dateDiff` and `$dateTrunc`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from raftdoc.document.path import is_object
from raftdoc.document.tagged import long_value
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.query.expressions.calendar import (
    MS_PER_DAY,
    MS_PER_HOUR,
    MS_PER_MINUTE,
    MS_PER_SECOND,
    WEEKDAY_NAMES,
    DateFields,
    civil_from_days,
    date_fields_to_ms,
    days_from_civil,
    ms_to_date_fields,
    tagged_date,
)
from raftdoc.query.expressions.dates import DURATION_OVERFLOW, parse_timezone_argument, require_date_ms
from raftdoc.query.expressions.operands import is_nullish, named_arguments_operator
from raftdoc.query.expressions.scope import (
    CompiledExpression,
    ExpressionScope,
    OperatorBuilder,
    Value,
    compile_constant,
)
from raftdoc.query.expressions.zones import Zone
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import as_exact_integer

_MONTHS_PER_UNIT: Final = {"month": 1, "quarter": 3, "year": 12}
MS_PER_FIXED_UNIT: Final = {
    "millisecond": 1,
    "second": MS_PER_SECOND,
    "minute": MS_PER_MINUTE,
    "hour": MS_PER_HOUR,
    "day": MS_PER_DAY,
    "week": 7 * MS_PER_DAY,
}
_DAY_BASED_UNITS: Final = ("day", "week")
"""Like months, these units follow local time, so a day can have 23 or 25 hours. Shorter units are elapsed time."""
_REFERENCE_DAY: Final = days_from_civil(2000, 1, 1)
"""The origin from which the bins of `$dateTrunc` are counted. It is a Saturday."""
_MONTH_MS: Final = 2_629_746_000
"""The mean length of a month: a twelfth of the mean Gregorian year."""
_SPAN_MS_MAX: Final = 1 << 64
_BIN_DAYS_MAX: Final = 100_000_000_000
"""The largest `binSize` in days or longer units."""
_UNIT_NOT_STRING: Final = 5439013
_DATE_OVERFLOW: Final = 5166406


def parse_time_unit(value: Value, pointer: str, not_text: int) -> str:
    """Validate and return the `unit` field of the operator at `pointer`.

    Raises:
        InvalidQuery: it is not a unit of time.
    """
    if not isinstance(value, str):
        raise wrong_type_error("unit", "a string", value, f"{pointer}/unit", not_text)
    if value not in _MONTHS_PER_UNIT and value not in MS_PER_FIXED_UNIT:
        raise invalid_query_error(f"there is no unit {format_for_message(value)}", f"{pointer}/unit", FAILED_TO_PARSE)
    return value


def _add_months(ms: int, months: int) -> int:
    """Return a date moved by months. If the month does not have the day, the result is its last day."""
    at = ms_to_date_fields(ms)
    first = days_from_civil(at.year, at.month + months, 1)
    year, month, _ = civil_from_days(first)
    length = days_from_civil(year, month + 1, 1) - first
    return date_fields_to_ms(at._replace(year=year, month=month, day=min(at.day, length)))


def add_units(ms: int, unit: str, amount: int, zone: Zone) -> int:
    """Add `amount` units to a date. If the resulting local time is ambiguous, the date keeps its UTC offset."""
    if unit not in _MONTHS_PER_UNIT and unit not in _DAY_BASED_UNITS:
        return ms + amount * MS_PER_FIXED_UNIT[unit]
    offset_ms = zone.offset_ms_at(ms)
    if unit in _MONTHS_PER_UNIT:
        local_ms = _add_months(ms + offset_ms, amount * _MONTHS_PER_UNIT[unit])
    else:
        local_ms = ms + offset_ms + amount * MS_PER_FIXED_UNIT[unit]
    return local_ms - offset_ms if zone.offset_ms_at(local_ms - offset_ms) == offset_ms else zone.utc_ms(local_ms)


def _check_span(count: int, unit: str, pointer: str) -> None:
    if abs(count) * (MS_PER_FIXED_UNIT.get(unit) or _MONTHS_PER_UNIT[unit] * _MONTH_MS) > _SPAN_MS_MAX:
        raise invalid_query_error(f"{count} units lead beyond the dates that can be stored", pointer, 5976500)


def _date_add_operator(sign: int) -> OperatorBuilder:
    def add(members: dict[str, Value], pointer: str) -> Value:
        if is_nullish(members["startDate"]) or is_nullish(members["unit"]):
            return None
        unit = parse_time_unit(members["unit"], pointer, _UNIT_NOT_STRING)
        zone = None if is_nullish(members["amount"]) else parse_timezone_argument(members, pointer)
        if zone is None:
            return None
        ms = require_date_ms(members["startDate"], f"{pointer}/startDate", 5166403)
        amount = as_exact_integer(members["amount"])
        if amount is None:
            raise invalid_query_error("amount must be a whole number", f"{pointer}/amount", 5166405)
        if sign * amount > INTEGER_MAX:
            raise invalid_query_error(
                f"{amount} cannot be subtracted: 64 bits cannot hold its opposite", f"{pointer}/amount", 6045000
            )
        _check_span(amount, unit, f"{pointer}/amount")
        overflow = DURATION_OVERFLOW if unit == "millisecond" else _DATE_OVERFLOW
        return tagged_date(add_units(ms, unit, sign * amount, zone), pointer, overflow)

    names = {"startDate": 5166402, "unit": 5166402, "amount": 5166402, "timezone": None}
    return named_arguments_operator(add, names=names, not_object=5166400, unknown=5166401)


def _parse_start_of_week(members: Mapping[str, Value], pointer: str) -> int:
    """Return the day on which weeks begin, 0 for Monday."""
    value = members.get("startOfWeek", "sunday")
    below = f"{pointer}/startOfWeek"
    if not isinstance(value, str):
        raise wrong_type_error("startOfWeek", "a string", value, below, 5439015)
    names = [name for name in WEEKDAY_NAMES if value.lower() in (name, name[:3])]
    if not names:
        raise wrong_value_error("startOfWeek", "a day of the week", value, below, 5439016)
    return WEEKDAY_NAMES.index(names[0])


def _units_since_origin(ms: int, unit: str, weekday: int) -> int:
    """Return the number of units from a fixed origin to a date. Only the difference of two results is meaningful."""
    if unit in _MONTHS_PER_UNIT:
        at = ms_to_date_fields(ms)
        return (at.year * 12 + at.month - 1) // _MONTHS_PER_UNIT[unit]
    if unit == "week":
        # 1970-01-01 was a Thursday.
        return (ms // MS_PER_DAY + 3 - weekday) // 7
    return ms // MS_PER_FIXED_UNIT[unit]


def _parse_calendar_arguments(members: Mapping[str, Value], pointer: str) -> tuple[str, int, Zone] | None:
    """Return the unit, the first day of the week and the time zone, or None if a required one is null or missing."""
    if is_nullish(members["unit"]):
        return None
    unit = parse_time_unit(members["unit"], pointer, _UNIT_NOT_STRING)
    if unit == "week" and is_nullish(members.get("startOfWeek", "")):
        return None
    weekday = _parse_start_of_week(members, pointer) if unit == "week" else 0
    zone = parse_timezone_argument(members, pointer)
    return None if zone is None else (unit, weekday, zone)


def _add_start_of_week_check(build_named: OperatorBuilder) -> OperatorBuilder:
    """Add a parse-time check of a literal `startOfWeek`. Unless all operands are constant, MongoDB checks it even if
    the unit does not use it.
    """

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        code = build_named(spec, scope, pointer)
        start = spec.get("startOfWeek", "$")
        if code.is_constant or not scope.folds or is_object(start) or str(start).startswith("$"):
            return code
        if start is None:
            return compile_constant(None)
        _parse_start_of_week(spec, pointer)
        return code

    return build


def _date_diff(members: dict[str, Value], pointer: str) -> Value:
    if is_nullish(members["startDate"]) or is_nullish(members["endDate"]):
        return None
    if (calendar := _parse_calendar_arguments(members, pointer)) is None:
        return None
    unit, weekday, zone = calendar
    start = require_date_ms(members["startDate"], f"{pointer}/startDate", 5166307)
    end = require_date_ms(members["endDate"], f"{pointer}/endDate", 5166307)
    start_offset_ms, end_offset_ms = zone.offset_ms_at(start), zone.offset_ms_at(end)
    count = _units_since_origin(end + end_offset_ms, unit, weekday) - _units_since_origin(
        start + start_offset_ms, unit, weekday
    )
    if unit not in _MONTHS_PER_UNIT and unit not in _DAY_BASED_UNITS:
        # Don't count whole units that were skipped by a change of the UTC offset.
        count -= int((end_offset_ms - start_offset_ms) / MS_PER_FIXED_UNIT[unit])
    if not INTEGER_MIN <= count <= INTEGER_MAX:
        raise invalid_query_error("the difference is outside the range of 64 bits", pointer, 5166308)
    return long_value(count)


def _date_trunc(members: dict[str, Value], pointer: str) -> Value:
    if is_nullish(members["date"]) or is_nullish(members.get("binSize", 1)):
        return None
    below = f"{pointer}/binSize"
    size = _parse_bin_size(members.get("binSize", 1), below)
    if (calendar := _parse_calendar_arguments(members, pointer)) is None:
        return None
    unit, weekday, zone = calendar
    ms = require_date_ms(members["date"], f"{pointer}/date", 5166307)
    is_elapsed = unit not in _MONTHS_PER_UNIT and unit not in _DAY_BASED_UNITS
    if size > (INTEGER_MAX // MS_PER_FIXED_UNIT[unit] if is_elapsed else _BIN_DAYS_MAX):
        raise invalid_query_error(
            f"binSize is too large for this unit: {size}", below, 5439002 if is_elapsed else 5439006
        )
    return tagged_date(_bin_start(ms, unit, size, weekday, zone), pointer, 5439000 if is_elapsed else _DATE_OVERFLOW)


def _parse_bin_size(value: Value, pointer: str) -> int:
    whole = as_exact_integer(value)
    if whole is None:
        raise invalid_query_error("binSize must be a whole number", pointer, 5439017)
    if whole < 1:
        raise invalid_query_error(f"binSize must be above 0, not {whole}", pointer, 5439018)
    return whole


def _bin_start(ms: int, unit: str, size: int, weekday: int, zone: Zone) -> int:
    if unit in _MONTHS_PER_UNIT or unit in _DAY_BASED_UNITS:
        return _bin_start_of_day(zone.local_ms(ms) // MS_PER_DAY, unit, size, weekday, zone)
    return ms - (ms - zone.utc_ms(_REFERENCE_DAY * MS_PER_DAY)) % (size * MS_PER_FIXED_UNIT[unit])


@lru_cache(maxsize=4096)
def _bin_start_of_day(day: int, unit: str, size: int, weekday: int, zone: Zone) -> int:
    """Return the start of the bin that contains a local day. Cached, because many dates fall on few distinct days."""
    return zone.utc_ms(_local_bin_start(day * MS_PER_DAY, unit, size, weekday))


def _local_bin_start(ms: int, unit: str, size: int, weekday: int) -> int:
    if unit in _MONTHS_PER_UNIT:
        at = ms_to_date_fields(ms)
        step = size * _MONTHS_PER_UNIT[unit]
        months = (at.year - 2000) * 12 + at.month - 1
        return date_fields_to_ms(DateFields(2000, 1 + months - months % step, 1, 0, 0, 0, 0))
    reference = _REFERENCE_DAY
    if unit == "week":
        # Move to the first start of a week at or after the reference day.
        reference += (weekday - (reference + 3)) % 7
    step = size * MS_PER_FIXED_UNIT[unit]
    return ms - (ms - reference * MS_PER_DAY) % step


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$dateAdd": _date_add_operator(1),
    "$dateSubtract": _date_add_operator(-1),
    "$dateDiff": _add_start_of_week_check(
        named_arguments_operator(
            _date_diff,
            names={"startDate": 5166303, "endDate": 5166304, "unit": 5166305, "timezone": None, "startOfWeek": None},
            not_object=5166301,
            unknown=5166302,
        )
    ),
    "$dateTrunc": _add_start_of_week_check(
        named_arguments_operator(
            _date_trunc,
            names={"date": 5439009, "unit": 5439010, "timezone": None, "binSize": None, "startOfWeek": None},
            not_object=5439007,
            unknown=5439008,
        )
    ),
}
