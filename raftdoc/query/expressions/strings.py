"""String operators. Case conversion covers only ASCII. Positions count code points (CP) or UTF-8 bytes."""

from __future__ import annotations

import string
from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.document.tagged import code_of, date_ms_of, timestamp_of
from raftdoc.errors.mongo_codes import EXCEEDED_MEMORY_LIMIT
from raftdoc.query.expressions.arrays import require_int32
from raftdoc.query.expressions.binaries import binary_subtype_and_bytes
from raftdoc.query.expressions.calendar import MONTH_NAMES, MS_PER_SECOND, is_date, ms_to_date_fields
from raftdoc.query.expressions.operands import (
    binary_operator,
    bounded_arity_operator,
    check_operand_count,
    compile_named_arguments,
    compile_operands,
    is_nullish,
    named_arguments_operator,
    unary_operator,
    variadic_operator,
)
from raftdoc.query.expressions.regexes import RegexMatchResult, make_match_finder
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.expressions.texts import date_to_string, number_to_string
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_float, as_long, is_number
from raftdoc.query.values.regex import is_pattern
from raftdoc.query.values.type_names import type_name

STRING_BYTES_MAX: Final = 16 << 20
UNCHARGED_CHARS_MAX: Final = 32
TRIM_CHARS_MAX: Final = 1000
"""The maximum number of distinct characters in the `chars` of a trim."""
_TO_LOWER: Final = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_TO_UPPER: Final = str.maketrans(string.ascii_lowercase, string.ascii_uppercase)
_WHITE_SPACE: Final = "\0\t\n\v\f\r \u00a0\u1680" + "".join(map(chr, range(0x2000, 0x200B)))


def coerce_to_string(value: Value, pointer: str) -> str:
    """Return a value as text, for operators that also accept numbers, times and code. Null and missing are empty.

    Raises:
        InvalidQuery: it has another type.
    """
    if isinstance(value, str):
        return value
    if is_nullish(value):
        return ""
    if is_number(value):
        # Doubles get only six digits here, unlike in `$toString`, because this conversion is implicit.
        return f"{as_float(value):g}" if type_name(value) == "double" else number_to_string(value)
    if is_date(value):
        return date_to_string(date_ms_of(value), pointer)
    if type_name(value) == "timestamp":
        seconds, counter = timestamp_of(value)
        at = ms_to_date_fields(seconds * MS_PER_SECOND)
        return f"{MONTH_NAMES[at.month - 1][:3]} {at.day:2} {at.hour:02}:{at.minute:02}:{at.second:02}:{counter}"
    if type_name(value) == "javascript":
        return code_of(value)
    raise invalid_query_error(f"{type_name(value)} cannot be converted to a string", pointer, 16007)


def _check_length(length: int, pointer: str) -> None:
    """Check the length of a string before building it."""
    if length > STRING_BYTES_MAX:
        raise invalid_query_error(
            f"a string can have at most {STRING_BYTES_MAX} characters", pointer, EXCEEDED_MEMORY_LIMIT
        )


def _concat(values: list[Value], pointer: str) -> Value:
    for value in values:
        if is_nullish(value):
            return None
        if not isinstance(value, str):
            raise invalid_query_error(f"only strings can be joined, not {type_name(value)}", pointer, 16702)
    _check_length(sum(map(len, values)), pointer)
    return "".join(values)


def _build_split(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    check_operand_count(spec, 2, 2, pointer)
    text_code, separator_code = compile_operands(spec, scope, pointer)
    find_matches = make_match_finder(separator_code, scope, pointer)

    def run(frame: Frame) -> Value:
        text, separator = text_code.run(frame), separator_code.run(frame)
        if is_nullish(text) or is_nullish(separator):
            return None
        if not isinstance(text, str):
            raise invalid_query_error(f"only a string can be split, not {type_name(text)}", pointer, 40085)
        if isinstance(separator, str):
            if not separator:
                raise invalid_query_error("the separator cannot be empty", pointer, 40087)
            return text.split(separator)
        if not is_pattern(separator):
            raise wrong_type_error("the separator", "a string or a regular expression", separator, pointer, 10503900)
        return _split_at_matches(text, find_matches(text, separator, frame[CONTEXT_SLOT], -1), has_captures=True)

    return (
        CompiledExpression(run)
        if is_pattern(separator_code.constant)
        else fold_constants(run, [text_code, separator_code], scope)
    )


def _split_at_matches(text: str, matches: list[RegexMatchResult], *, has_captures: bool) -> list[str]:
    """Split a string at the matches. If `has_captures` is set, also include the captured groups."""
    parts, start = [], 0
    for match in matches:
        parts.append(text[start : match["idx"]])
        if has_captures:
            parts += [capture or "" for capture in match["captures"]]
        start = match["idx"] + len(match["match"])
    return [*parts, text[start:]]


def _index_of_operator(not_text: int, not_part: int, *, is_bytes: bool) -> OperatorBuilder:
    def index_of(values: list[Value], pointer: str) -> Value:
        text, part = values[0], values[1]
        if is_nullish(text):
            return None
        if not isinstance(text, str):
            raise wrong_type_error("the first operand", "a string", text, pointer, not_text)
        if not isinstance(part, str):
            raise wrong_type_error("the text to look for", "a string", part, pointer, not_part)
        start = _require_string_index(values[2], pointer) if len(values) > 2 else 0
        stop = _require_string_index(values[3], pointer) if len(values) > 3 else None
        return (
            _find_bytes(text.encode(), part.encode(), start, stop)
            if is_bytes
            else _find_code_points(text, part, start, stop)
        )

    return bounded_arity_operator(index_of, 2, 4)


def _find_bytes(text: bytes, part: bytes, start: int, stop: int | None) -> int:
    last = len(text) if stop is None else min(stop, len(text))
    # A search for an empty text finds nothing after the end.
    return -1 if start > last else text.find(part, start, last)


def _find_code_points(text: str, part: str, start: int, stop: int | None) -> int:
    """Return the index of `part` between start and stop. Unlike in `_find_bytes`, the match may extend past stop."""
    position = text.find(part, start)
    last = len(text) if stop is None else min(stop, len(text))
    empty_at_start = not text and not part and not start
    return position if position < last or empty_at_start else -1


def _require_string_index(value: Value, pointer: str) -> int:
    whole = require_int32(value, pointer, not_number=40096, not_whole=40096)
    if whole < 0:
        raise invalid_query_error(f"a position in a string cannot be negative; it is {whole}", pointer, 40097)
    return whole


def _substr_bytes(value: Value, start: Value, length: Value, pointer: str) -> Value:
    text = coerce_to_string(value, pointer)
    if not is_number(start):
        raise wrong_type_error("the start", "a number", start, pointer, 16034)
    if not is_number(length):
        raise wrong_type_error("the length", "a number", length, pointer, 16035)
    first, count = _require_int64(start, pointer), _require_int64(length, pointer)
    if first < 0:
        raise invalid_query_error(f"the start cannot be negative; it is {first}", pointer, 50752)
    encoded = text.encode()
    if first >= len(encoded):
        return ""
    last = len(encoded) if count < 0 else min(first + count, len(encoded))
    if _is_continuation_byte(encoded, first):
        raise invalid_query_error("the start is in the middle of a character", pointer, 28656)
    if _is_continuation_byte(encoded, last):
        raise invalid_query_error("the end is in the middle of a character", pointer, 28657)
    return encoded[first:last].decode()


def _require_int64(value: Value, pointer: str) -> int:
    whole = as_long(value)
    if whole is None:
        raise invalid_query_error("the number is outside the range of 64 bits", pointer, 31109)
    return whole


def _is_continuation_byte(encoded: bytes, position: int) -> bool:
    return position < len(encoded) and encoded[position] & 0xC0 == 0x80


def _substr_cp(value: Value, start: Value, length: Value, pointer: str) -> Value:
    text = coerce_to_string(value, pointer)
    if not is_number(start):
        raise wrong_type_error("the start", "a number", start, pointer, 34450)
    first = require_int32(start, pointer, not_number=34450, not_whole=34451)
    if not is_number(length):
        raise wrong_type_error("the length", "a number", length, pointer, 34452)
    count = require_int32(length, pointer, not_number=34452, not_whole=34453)
    if count < 0:
        raise invalid_query_error(f"the length cannot be negative; it is {count}", pointer, 34454)
    if first < 0:
        raise invalid_query_error(f"the start cannot be negative; it is {first}", pointer, 34455)
    return text[first : first + count]


def _ternary_operator(function: Callable[[Value, Value, Value, str], Value]) -> OperatorBuilder:
    return bounded_arity_operator(lambda values, pointer: function(values[0], values[1], values[2], pointer), 3, 3)


def _str_len_cp(value: Value, pointer: str) -> Value:
    if not isinstance(value, str):
        raise invalid_query_error(f"$strLenCP needs a string, not {type_name(value)}", pointer, 34471)
    return len(value)


def _str_len_bytes(value: Value, pointer: str) -> Value:
    if not isinstance(value, str):
        raise invalid_query_error(f"$strLenBytes needs a string, not {type_name(value)}", pointer, 34473)
    return len(value.encode())


def _strcasecmp(left: Value, right: Value, pointer: str) -> Value:
    first = coerce_to_string(left, pointer).translate(_TO_UPPER)
    second = coerce_to_string(right, pointer).translate(_TO_UPPER)
    return (first > second) - (first < second)


def _trim_operator(strip: Callable[[str, str], str]) -> OperatorBuilder:
    def trim(members: dict[str, Value], pointer: str) -> Value:
        text, chars = members["input"], members.get("chars", _WHITE_SPACE)
        if is_nullish(text):
            return None
        if not isinstance(text, str):
            raise wrong_type_error("input", "a string", text, pointer, 50699)
        if is_nullish(chars):
            return None
        if not isinstance(chars, str):
            raise wrong_type_error("chars", "a string", chars, pointer, 50700)
        # For an empty set of characters, Python strips white space, but MongoDB strips nothing.
        if len(chars) > UNCHARGED_CHARS_MAX:
            chars = _deduplicate_chars(chars, pointer)
        return strip(text, chars) if chars else text

    return named_arguments_operator(trim, names={"input": 50695, "chars": None}, not_object=50696, unknown=50694)


def _deduplicate_chars(chars: str, pointer: str) -> str:
    """Remove duplicate characters, because stripping compares each character of the input with all of them."""
    different = "".join(dict.fromkeys(chars))
    if len(different) > TRIM_CHARS_MAX:
        raise invalid_query_error(
            f"chars can have at most {TRIM_CHARS_MAX} different characters, not {len(different)}",
            f"{pointer}/chars",
            EXCEEDED_MEMORY_LIMIT,
        )
    return different


def _replace_operator(count: int) -> OperatorBuilder:
    names = {"input": 51749, "find": 51748, "replacement": 51747}

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        members = compile_named_arguments(spec, scope, pointer, names=names, not_object=51751, unknown=51750)
        codes = [members[name] for name in names]
        find_matches = make_match_finder(members["find"], scope, pointer)

        def run(frame: Frame) -> Value:
            text, old, new = [code.run(frame) for code in codes]
            for name, value, mongo_code in (
                ("input", text, 10503904),
                ("find", old, 10503901),
                ("replacement", new, 10503902),
            ):
                if not (isinstance(value, str) or is_nullish(value) or (name == "find" and is_pattern(value))):
                    raise wrong_type_error(name, "a string", value, f"{pointer}/{name}", mongo_code)
            if is_nullish(text) or is_nullish(old) or is_nullish(new):
                return None
            if isinstance(old, str):
                times = text.count(old) if count < 0 else int(old in text)
                _check_length(len(text) + times * (len(new) - len(old)), pointer)
                return text.replace(old, new, count)
            parts = _split_at_matches(text, find_matches(text, old, frame[CONTEXT_SLOT], count), has_captures=False)
            _check_length(sum(map(len, parts)) + (len(parts) - 1) * len(new), pointer)
            return new.join(parts)

        return CompiledExpression(run) if is_pattern(members["find"].constant) else fold_constants(run, codes, scope)

    return build


def _binary_size(value: Value, pointer: str) -> Value:
    if is_nullish(value):
        return None
    if isinstance(value, str):
        return len(value.encode())
    if type_name(value) != "binData":
        raise invalid_query_error(
            f"$binarySize needs a string or a binary value, not {type_name(value)}", pointer, 51276
        )
    return len(binary_subtype_and_bytes(value)[1])


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$concat": variadic_operator(_concat),
    "$split": _build_split,
    "$indexOfBytes": _index_of_operator(40091, 40092, is_bytes=True),
    "$indexOfCP": _index_of_operator(40093, 40094, is_bytes=False),
    "$substr": _ternary_operator(_substr_bytes),
    "$substrBytes": _ternary_operator(_substr_bytes),
    "$substrCP": _ternary_operator(_substr_cp),
    "$strLenCP": unary_operator(_str_len_cp),
    "$strLenBytes": unary_operator(_str_len_bytes),
    "$binarySize": unary_operator(_binary_size),
    "$toLower": unary_operator(lambda value, pointer: coerce_to_string(value, pointer).translate(_TO_LOWER)),
    "$toUpper": unary_operator(lambda value, pointer: coerce_to_string(value, pointer).translate(_TO_UPPER)),
    "$strcasecmp": binary_operator(_strcasecmp),
    "$trim": _trim_operator(str.strip),
    "$ltrim": _trim_operator(str.lstrip),
    "$rtrim": _trim_operator(str.rstrip),
    "$replaceOne": _replace_operator(1),
    "$replaceAll": _replace_operator(-1),
}
