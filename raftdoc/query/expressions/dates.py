"""Operators that split dates into parts, build them from parts, and convert them from and to strings."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.document.path import is_object
from raftdoc.document.tagged import long_value, timestamp_of
from raftdoc.errors.mongo_codes import CONVERSION_FAILURE
from raftdoc.query.expressions.calendar import (
    MS_PER_DAY,
    DateFields,
    date_fields_to_ms,
    day_of_year,
    days_from_civil,
    days_from_iso_week,
    extract_time_ms,
    iso_week,
    iso_weekday,
    ms_to_date_fields,
    tagged_date,
    week_of_year,
)
from raftdoc.query.expressions.compile import compile_operand
from raftdoc.query.expressions.date_text import format_date, parse_by_format, parse_date
from raftdoc.query.expressions.operands import (
    compile_named_arguments,
    is_nullish,
    named_arguments_operator,
    unary_operator,
)
from raftdoc.query.expressions.scope import (
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.expressions.zones import UTC, Zone, parse_zone
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer
from raftdoc.query.values.type_names import type_name

NOT_A_DATE: Final = 16006
DURATION_OVERFLOW: Final = 159

_DATE_PART_GETTERS: Final[Mapping[str, Callable[[int], Value]]] = {
    "$year": lambda ms: ms_to_date_fields(ms).year,
    "$month": lambda ms: ms_to_date_fields(ms).month,
    "$dayOfMonth": lambda ms: ms_to_date_fields(ms).day,
    "$hour": lambda ms: ms_to_date_fields(ms).hour,
    "$minute": lambda ms: ms_to_date_fields(ms).minute,
    "$second": lambda ms: ms_to_date_fields(ms).second,
    "$millisecond": lambda ms: ms_to_date_fields(ms).millisecond,
    "$dayOfYear": day_of_year,
    "$dayOfWeek": lambda ms: iso_weekday(ms) % 7 + 1,
    "$isoDayOfWeek": iso_weekday,
    "$week": week_of_year,
    "$isoWeek": lambda ms: iso_week(ms)[1],
    "$isoWeekYear": lambda ms: long_value(iso_week(ms)[0]),
}


def require_date_ms(value: Value, pointer: str, mongo_code: int = NOT_A_DATE) -> int:
    """Return the milliseconds of a date, a timestamp or an object id.

    Raises:
        InvalidQuery: it has another type.
    """
    ms = extract_time_ms(value)
    if ms is None:
        raise invalid_query_error(f"this operator needs a date, not {type_name(value)}", pointer, mongo_code)
    return ms


def parse_timezone_argument(members: Mapping[str, Value], pointer: str) -> Zone | None:
    """Return the zone in the `timezone` field: UTC if the field is absent, and None if it is null.

    Raises:
        InvalidQuery: the value is not a time zone.
    """
    if "timezone" not in members:
        return UTC
    zone = members["timezone"]
    if is_nullish(zone):
        return None
    if not isinstance(zone, str):
        raise wrong_type_error("timezone", "a string", zone, f"{pointer}/timezone", 40517)
    return parse_zone(zone, f"{pointer}/timezone")


def _date_part_operator(component_of: Callable[[int], Value]) -> OperatorBuilder:
    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        codes = _compile_date_and_zone(spec, scope, pointer)
        runs = [(name, code.run) for name, code in codes.items()]

        def run(frame: Frame) -> Value:
            members = {name: run_member(frame) for name, run_member in runs}
            if is_nullish(members["date"]):
                return None
            ms, zone = require_date_ms(members["date"], pointer), parse_timezone_argument(members, pointer)
            return None if zone is None else component_of(zone.local_ms(ms))

        return fold_constants(run, list(codes.values()), scope)

    return build


def _compile_date_and_zone(spec: Value, scope: ExpressionScope, pointer: str) -> dict[str, CompiledExpression]:
    if isinstance(spec, list):
        if len(spec) != 1:
            raise invalid_query_error(f"this operator needs exactly one operand, not {len(spec)}", pointer, 40536)
        return {"date": compile_operand(spec[0], scope, f"{pointer}/0")}
    if not is_object(spec) or not spec or next(iter(spec))[:1] == "$":
        return {"date": compile_operand(spec, scope, pointer)}
    names = {"date": 40539, "timezone": None}
    return compile_named_arguments(spec, scope, pointer, names=names, not_object=40535, unknown=40535)


def _date_to_parts(members: dict[str, Value], pointer: str) -> Value:
    is_iso, zone = members.get("iso8601", False), parse_timezone_argument(members, pointer)
    if zone is None or is_nullish(is_iso):
        return None
    if not isinstance(is_iso, bool):
        raise wrong_type_error("iso8601", "true or false", is_iso, f"{pointer}/iso8601", 40521)
    if is_nullish(members["date"]):
        return None
    ms = zone.local_ms(require_date_ms(members["date"], pointer))
    at, (week_year, week) = ms_to_date_fields(ms), iso_week(ms)
    clock = {"hour": at.hour, "minute": at.minute, "second": at.second, "millisecond": at.millisecond}
    if is_iso:
        return {"isoWeekYear": week_year, "isoWeek": week, "isoDayOfWeek": iso_weekday(ms), **clock}
    return {"year": at.year, "month": at.month, "day": at.day, **clock}


_TIME_PART_NAMES: Final = ("hour", "minute", "second", "millisecond")
_CIVIL_PART_NAMES: Final = ("year", "month", "day")
_ISO_PART_NAMES: Final = ("isoWeekYear", "isoWeek", "isoDayOfWeek")
_PART_NAMES: Final = dict.fromkeys((*_CIVIL_PART_NAMES, *_ISO_PART_NAMES, *_TIME_PART_NAMES, "timezone"))
_PART_MAGNITUDE_MAX: Final = 32_768


def _build_date_from_parts(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    codes = compile_named_arguments(spec, scope, pointer, names=_PART_NAMES, not_object=40519, unknown=40518)
    if "year" not in codes and "isoWeekYear" not in codes:
        raise invalid_query_error("a date needs year or isoWeekYear", pointer, 40516)
    if "year" in codes and any(name in codes for name in _ISO_PART_NAMES):
        raise invalid_query_error("year cannot be combined with the parts of an ISO week", pointer, 40489)
    if "isoWeekYear" in codes and any(name in codes for name in _CIVIL_PART_NAMES):
        raise invalid_query_error("isoWeekYear cannot be combined with year, month or day", pointer, 40525)
    runs = [(name, code.run) for name, code in codes.items()]

    def run(frame: Frame) -> Value:
        members = {name: run_member(frame) for name, run_member in runs}
        clock = _read_date_parts(members, _TIME_PART_NAMES, pointer)
        zone = None if clock is None else parse_timezone_argument(members, pointer)
        day = (
            None
            if zone is None
            else _read_date_parts(members, _CIVIL_PART_NAMES if "year" in members else _ISO_PART_NAMES, pointer)
        )
        if clock is None or zone is None or day is None:
            return None
        days = days_from_civil(*day) if "year" in members else days_from_iso_week(*day)
        ms = zone.utc_ms(days * MS_PER_DAY + date_fields_to_ms(DateFields(1970, 1, 1, *clock)))
        return tagged_date(ms, pointer, DURATION_OVERFLOW)

    return fold_constants(run, list(codes.values()), scope)


def _read_date_parts(members: Mapping[str, Value], names: tuple[str, ...], pointer: str) -> list[int] | None:
    """Return the parts of a day or of a time of day, or None if one is null."""
    parts = []
    for name in names:
        value, below = members.get(name, 0 if name in _TIME_PART_NAMES else 1), f"{pointer}/{name}"
        if is_nullish(value):
            return None
        part = as_exact_integer(value)
        if part is None:
            raise invalid_query_error("a part of a date must be a whole number", below, 40515)
        if name in ("year", "isoWeekYear"):
            if not 1 <= part <= 9999:
                raise invalid_query_error(
                    f"a year must be from 1 to 9999, not {part}", below, 40523 if name == "year" else 31095
                )
        elif not -_PART_MAGNITUDE_MAX <= part < _PART_MAGNITUDE_MAX and name not in ("second", "millisecond"):
            raise invalid_query_error(
                f"{name} must be from {-_PART_MAGNITUDE_MAX} to {_PART_MAGNITUDE_MAX - 1}, not {part}", below, 31034
            )
        parts.append(part)
    return parts


def _build_date_from_string(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"dateString": 40542, "format": None, "timezone": None, "onError": None, "onNull": None}
    codes = compile_named_arguments(spec, scope, pointer, names=names, not_object=40540, unknown=40541)
    lazy = {name: codes.pop(name).run for name in ("onError", "onNull") if name in codes}
    runs = [(name, code.run) for name, code in codes.items()]

    def run(frame: Frame) -> Value:
        members = {name: run_member(frame) for name, run_member in runs}
        pattern, text = members.get("format"), members["dateString"]
        if not is_nullish(pattern) and not isinstance(pattern, str):
            raise wrong_type_error("format", "a string", pattern, f"{pointer}/format", 40684)
        zone = parse_timezone_argument(members, pointer) if "timezone" in members else None
        if is_nullish(text):
            return lazy["onNull"](frame) if "onNull" in lazy else None
        if isinstance(text, str) and (is_nullish(members.get("timezone", "")) or is_nullish(members.get("format", ""))):
            return None
        ms = _parse_date_string(text, pattern, zone, pointer)
        if ms is not None:
            return tagged_date(ms, pointer)
        if "onError" in lazy:
            return lazy["onError"](frame)
        raise invalid_query_error(
            "the text is not a date in the given format", f"{pointer}/dateString", CONVERSION_FAILURE
        )

    return CompiledExpression(run)


def _parse_date_string(text: Value, pattern: str | None, zone: Zone | None, pointer: str) -> int | None:
    if not isinstance(text, str):
        return None
    # As in MongoDB, a zone in the string may override `timezone` only if `timezone` is UTC.
    zone = None if zone == UTC else zone
    if isinstance(pattern, str):
        return parse_by_format(text, pattern, zone, f"{pointer}/format")
    return parse_date(text, zone)


_ISO_FORMAT: Final = "%Y-%m-%dT%H:%M:%S.%L"
"""The default `format`. A "Z" is appended for dates in UTC."""


def _build_date_to_string(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"date": 18628, "format": None, "timezone": None, "onNull": None}
    codes = compile_named_arguments(spec, scope, pointer, names=names, not_object=18629, unknown=18534)
    on_null = codes.pop("onNull").run if "onNull" in codes else None
    runs = [(name, code.run) for name, code in codes.items()]

    def run(frame: Frame) -> Value:
        members = {name: run_member(frame) for name, run_member in runs}
        pattern = members.get("format", _ISO_FORMAT)
        if not is_nullish(pattern) and not isinstance(pattern, str):
            raise wrong_type_error("format", "a string", pattern, f"{pointer}/format", 18533)
        zone = parse_timezone_argument(members, pointer)
        if "format" not in members and zone == UTC:
            pattern += "Z"
        if is_nullish(members["date"]):
            return on_null(frame) if on_null is not None else None
        if zone is None or is_nullish(pattern):
            return None
        ms = require_date_ms(members["date"], pointer)
        return format_date(ms, pattern, zone.offset_ms_at(ms), f"{pointer}/format")

    return CompiledExpression(run)


def _timestamp_part_operator(position: int, mongo_code: int) -> OperatorBuilder:
    def extract_part(value: Value, pointer: str) -> Value:
        if is_nullish(value):
            return None
        if type_name(value) != "timestamp":
            raise invalid_query_error(f"this operator needs a timestamp, not {type_name(value)}", pointer, mongo_code)
        return long_value(timestamp_of(value)[position])

    return unary_operator(extract_part)


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    **{name: _date_part_operator(component_of) for name, component_of in _DATE_PART_GETTERS.items()},
    "$dateToParts": named_arguments_operator(
        _date_to_parts,
        names={"date": 40522, "timezone": None, "iso8601": None},
        not_object=40524,
        unknown=40520,
    ),
    "$dateFromParts": _build_date_from_parts,
    "$dateFromString": _build_date_from_string,
    "$dateToString": _build_date_to_string,
    "$tsSecond": _timestamp_part_operator(0, 5687301),
    "$tsIncrement": _timestamp_part_operator(1, 5687302),
}
