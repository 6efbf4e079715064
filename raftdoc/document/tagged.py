"""Reads and writes tagged scalars: the values for which JSON has no type, in the form of Extended JSON v2.

    {"$date": "2024-05-01T12:00:00Z"}   or {"$date": {"$numberLong": "1714564800000"}}   milliseconds since 1970
    {"$oid": "65f0c0ffee65f0c0ffee65f0"}                                                  12 bytes in hex
    {"$binary": {"base64": "aGk=", "subType": "00"}}
    {"$numberDecimal": "19.99"}                                                           decimal128
    {"$numberLong": "5"}                                                                  an int64 that fits 32 bits
    {"$numberDouble": "NaN"}            or "Infinity", "-Infinity"
    {"$timestamp": {"t": 1714564800, "i": 1}}                                             seconds, and a counter
    {"$regularExpression": {"pattern": "^a", "options": "i"}}
    {"$code": "function () {}"}                                                           never run
    {"$minKey": 1}   {"$maxKey": 1}                                                       below and above all values

Tagged scalars are stored as they were written, but compared by value: a date by its millisecond regardless of its time
zone, and a decimal numerically with all other numbers. Sub-millisecond digits are ignored in comparisons.

In documents, all other longs and doubles are plain numbers (`number_forms`). A query may still write them with tags.
"""

from __future__ import annotations

import binascii
import math
import re
from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidDocument
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.primitives.type_tags import (
    BINARY_TAG,
    CODE_TAG,
    DATE_TAG,
    DECIMAL_TAG,
    DOUBLE_TAG,
    LONG_TAG,
    OBJECT_ID_TAG,
    REGEX_TAG,
    TAGS,
    TIMESTAMP_TAG,
)

INT32_MIN: Final = -(1 << 31)
INT32_MAX: Final = (1 << 31) - 1
UINT32_MAX: Final = (1 << 32) - 1
REGEX_OPTIONS: Final = "ilmsux"
"""The options that a stored regular expression can have, in the order of BSON."""

DECIMAL_CHARS_MAX: Final = 128
DECIMAL_DIGITS_MAX: Final = 34
DECIMAL_EXPONENT_MIN: Final = -6176
"""The minimum exponent of the last digit."""
DECIMAL_EXPONENT_MAX: Final = 6144
"""The maximum exponent of the first digit."""

_DECIMAL_PATTERN = re.compile(r"[+-]?(?:(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]{1,6})?|Infinity)|NaN")
OBJECT_ID_DIGITS: Final = 24
_SUBTYPE_PATTERN = re.compile(r"[0-9a-fA-F]{1,2}")
_LONG_PATTERN = re.compile(r"-?[0-9]{1,19}")
_DATE_PATTERN = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)T(\d\d):(\d\d)(?::(\d\d)(?:\.(\d{1,9}))?)?(?:Z|([+-])(\d\d):?(\d\d)?)", re.ASCII
)
UTC_TIME_PATTERN: Final = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}T(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{3})?Z"
)
"""The format in which drivers and this server write dates. Every Python version parses it the same way."""
_UTC_TIME_LIST_PATTERN = re.compile(f"(?:{UTC_TIME_PATTERN.pattern} )*+")
_EPOCH_DAY: Final = date(1970, 1, 1).toordinal()
UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = timedelta(milliseconds=1)
_parse_iso_datetime: Final = datetime.fromisoformat
_DATE_FORMAT_DESCRIPTION: Final = 'an ISO 8601 time with a zone, or {"$numberLong": "milliseconds since 1970"}'


def tag_of(value: dict[str, JsonValue]) -> str | None:
    """Return the tag of a tagged scalar, or None for an ordinary object."""
    if len(value) != 1:
        return None
    (name,) = value
    return name if name in TAGS else None


def are_all_tagged(values: list[Any]) -> bool:
    """Return whether a list has only tagged scalars, and at least one. No Python code runs per value."""
    return (
        {*map(type, values)} == {dict} and {*map(len, values)} == {1} and TAGS.issuperset(chain.from_iterable(values))
    )


def decimal_of(value: dict[str, JsonValue]) -> Decimal:
    """Validate a `$numberDecimal`, and return its number exactly as written."""
    text = value[DECIMAL_TAG]
    if not isinstance(text, str) or len(text) > DECIMAL_CHARS_MAX or _DECIMAL_PATTERN.fullmatch(text) is None:
        raise _invalid_tag_error(DECIMAL_TAG, f"a string of at most {DECIMAL_CHARS_MAX} characters that holds a number")
    number = Decimal(text)
    may_not_fit = len(text) > DECIMAL_DIGITS_MAX or "E" in text or "e" in text
    if may_not_fit and number and number.is_finite() and not _fits_decimal128(number):
        raise _invalid_tag_error(
            DECIMAL_TAG, f"within decimal128: {DECIMAL_DIGITS_MAX} digits, exponents -6176 to 6144"
        )
    return number


def _fits_decimal128(number: Decimal) -> bool:
    _, digits, exponent = number.as_tuple()
    assert isinstance(exponent, int), exponent
    significant = "".join(map(str, digits)).lstrip("0")
    stripped = significant.rstrip("0")
    last = exponent + len(significant) - len(stripped)
    return (
        len(stripped) <= DECIMAL_DIGITS_MAX
        and last >= DECIMAL_EXPONENT_MIN
        and last + len(stripped) - 1 <= DECIMAL_EXPONENT_MAX
    )


def long_of(value: dict[str, JsonValue]) -> int:
    """Validate a `$numberLong`, and return its integer."""
    number = _parse_tagged_long(value)
    if number is None or not INTEGER_MIN <= number <= INTEGER_MAX:
        raise _invalid_tag_error(LONG_TAG, "a string that holds an integer of at most 64 bits")
    return number


def double_of(value: dict[str, JsonValue]) -> float:
    """Validate a `$numberDouble`, and return its value, which may be NaN or infinite."""
    text = value[DOUBLE_TAG]
    if isinstance(text, str) and len(text) <= DECIMAL_CHARS_MAX and _DECIMAL_PATTERN.fullmatch(text):
        number = float(text)
        if not math.isinf(number) or text.endswith("Infinity"):
            return number
    raise _invalid_tag_error(DOUBLE_TAG, 'a string that holds a double, "NaN", "Infinity" or "-Infinity"')


def tagged_number_of(value: dict[str, JsonValue]) -> int | float | Decimal:
    """Convert a tagged long, double or decimal to a value that Python compares exactly with all numbers.

    NaN is always returned as a float, because comparing with a `Decimal` NaN raises an exception.
    """
    if LONG_TAG in value:
        return long_of(value)
    if DOUBLE_TAG in value:
        return double_of(value)
    number = decimal_of(value)
    return math.nan if number.is_nan() else number


def timestamp_of(value: dict[str, JsonValue]) -> tuple[int, int]:
    """Validate a `$timestamp`, and return its Unix seconds and its counter."""
    content = value[TIMESTAMP_TAG]
    if isinstance(content, dict) and content.keys() == {"t", "i"}:
        seconds, counter = content["t"], content["i"]
        if type(seconds) is int and type(counter) is int and 0 <= seconds <= UINT32_MAX and 0 <= counter <= UINT32_MAX:
            return seconds, counter
    raise _invalid_tag_error(TIMESTAMP_TAG, f'an object of the integers "t" and "i", from 0 to {UINT32_MAX}')


def regex_of(value: dict[str, JsonValue]) -> tuple[str, str]:
    """Validate a regular expression, and return its pattern and sorted options. The pattern is not compiled."""
    content = value[REGEX_TAG]
    if isinstance(content, dict) and content.keys() == {"pattern", "options"}:
        pattern, options = content["pattern"], content["options"]
        if isinstance(pattern, str) and isinstance(options, str):
            if "\0" in pattern or options.strip(REGEX_OPTIONS):
                raise _invalid_tag_error(REGEX_TAG, f"given a pattern without NUL, and options among {REGEX_OPTIONS!r}")
            return pattern, "".join(sorted(set(options)))
    raise _invalid_tag_error(REGEX_TAG, 'an object of the strings "pattern" and "options"')


def code_of(value: dict[str, JsonValue]) -> str:
    """Validate a `$code`, and return its source text."""
    text = value[CODE_TAG]
    if not isinstance(text, str):
        raise _invalid_tag_error(CODE_TAG, "a string")
    return text


def check_min_or_max_key(value: dict[str, JsonValue]) -> None:
    """Validate MinKey or MaxKey."""
    ((tag, content),) = value.items()
    if type(content) is not int or content != 1:
        raise _invalid_tag_error(tag, "1")


def object_id_of(value: dict[str, JsonValue]) -> bytes:
    """Validate an `$oid`, and return its 12 bytes."""
    text = value[OBJECT_ID_TAG]
    try:
        if isinstance(text, str) and len(text) == OBJECT_ID_DIGITS:
            return binascii.unhexlify(text)
    except ValueError:
        pass
    raise _invalid_tag_error(OBJECT_ID_TAG, "a string of 24 hexadecimal digits")


def try_parse_object_ids(values: Sequence[Any]) -> list[bytes] | None:
    """Apply `object_id_of` to many values in a third of the time. Return None unless all are valid ObjectIds."""
    try:
        texts = [*map(itemgetter(OBJECT_ID_TAG), values)]
        if sum(map(len, values)) == len(values) and {*map(type, texts), *map(len, texts)} == {str, OBJECT_ID_DIGITS}:
            return [*map(binascii.unhexlify, texts)]
    except (TypeError, KeyError, ValueError):
        pass
    return None


def binary_of(value: dict[str, JsonValue]) -> tuple[int, bytes]:
    """Validate a `$binary`, and return its subtype and bytes."""
    content = value[BINARY_TAG]
    if not isinstance(content, dict) or content.keys() != {"base64", "subType"}:
        raise _invalid_tag_error(BINARY_TAG, 'an object of "base64" and "subType"')
    encoded, subtype = content["base64"], content["subType"]
    if not isinstance(subtype, str) or _SUBTYPE_PATTERN.fullmatch(subtype) is None:
        raise _invalid_tag_error(BINARY_TAG, "given a subType of one or two hexadecimal digits")
    if not isinstance(encoded, str) or not encoded.isascii():
        raise _invalid_tag_error(BINARY_TAG, "given standard base64")
    try:
        return int(subtype, 16), decode_base64(encoded)
    except binascii.Error:
        raise _invalid_tag_error(BINARY_TAG, "given standard base64") from None


def decode_base64(text: str) -> bytes:
    """Decode standard base64, with the same result in every Python version.

    Padding after a complete group is accepted. Python 3.13 rejects it, but nodes running 3.11 have stored such values.

    Raises:
        ValueError: the text is not valid.
    """
    bare = text.rstrip("=")
    return binascii.a2b_base64(bare if bare and len(bare) % 4 == 0 else text, strict_mode=True)


def date_ms_of(value: dict[str, JsonValue]) -> int:
    """Validate a `$date`, and return it as Unix milliseconds (an int64)."""
    content = value[DATE_TAG]
    if type(content) is str and UTC_TIME_PATTERN.fullmatch(content):
        try:
            return (_parse_iso_datetime(content) - UNIX_EPOCH) // MILLISECOND
        except ValueError:
            raise _invalid_tag_error(DATE_TAG, _DATE_FORMAT_DESCRIPTION) from None
    milliseconds = _parse_date_ms(content) if isinstance(content, str) else _parse_tagged_long(content)
    if milliseconds is None or not INTEGER_MIN <= milliseconds <= INTEGER_MAX:
        raise _invalid_tag_error(DATE_TAG, _DATE_FORMAT_DESCRIPTION)
    return milliseconds


def try_parse_utc_dates_ms(values: Sequence[Any]) -> list[int] | None:
    """Apply `date_ms_of` to many values in half the time.

    Return None unless all are valid dates in `UTC_TIME_PATTERN` form.
    """
    texts = _try_extract_utc_times(values)
    return None if texts is None else try_parse_utc_times_ms(texts)


def _try_extract_utc_times(values: Sequence[Any]) -> list[str] | None:
    try:
        texts = [value[DATE_TAG] for value in values]
        is_valid = sum(map(len, values)) == len(values) and _UTC_TIME_LIST_PATTERN.fullmatch(" ".join(texts) + " ")
    except (KeyError, TypeError):
        return None
    return texts if is_valid else None


def try_parse_utc_times_ms(texts: list[str]) -> list[int] | None:
    """Return the Unix milliseconds of texts that match `UTC_TIME_PATTERN`, or None if a day does not exist."""
    try:
        return [(time - UNIX_EPOCH) // MILLISECOND for time in map(_parse_iso_datetime, texts)]
    except ValueError:
        return None


def date_value(ms: int) -> dict[str, JsonValue]:
    """Build a tagged date from Unix milliseconds (an int64)."""
    return {DATE_TAG: {LONG_TAG: str(ms)}}


def long_value(number: int) -> JsonValue:
    """Return an int64 in its stored form. It is tagged only if it would otherwise be mistaken for an int32."""
    return {LONG_TAG: str(number)} if INT32_MIN <= number <= INT32_MAX else number


def double_value(number: float) -> JsonValue:
    """Return a double in its stored form. It is tagged only if it is NaN or infinite."""
    if math.isfinite(number):
        return number
    return {DOUBLE_TAG: "NaN" if math.isnan(number) else "Infinity" if number > 0 else "-Infinity"}


def timestamp_value(seconds: int, counter: int) -> dict[str, JsonValue]:
    """Build a tagged timestamp from two unsigned 32-bit integers."""
    return {TIMESTAMP_TAG: {"t": seconds, "i": counter}}


def timestamp_from_ms(ms: int, position: int = 0) -> dict[str, JsonValue]:
    """Build a timestamp for a Unix time in ms. Its counter orders by millisecond, then by `position` (below 1e6)."""
    seconds, fraction_ms = divmod(ms, 1000)
    return timestamp_value(seconds, fraction_ms * 1_000_000 + position + 1)


def regex_value(pattern: str, options: str) -> dict[str, JsonValue]:
    """Build a tagged regular expression."""
    return {REGEX_TAG: {"pattern": pattern, "options": options}}


def object_id_value(data: bytes) -> dict[str, JsonValue]:
    """Build a tagged ObjectId from its 12 bytes."""
    return {OBJECT_ID_TAG: data.hex()}


def binary_value(data: bytes, subtype: int) -> dict[str, JsonValue]:
    """Build a tagged binary value."""
    return {BINARY_TAG: {"base64": binascii.b2a_base64(data, newline=False).decode(), "subType": f"{subtype:02x}"}}


def _parse_tagged_long(content: JsonValue) -> int | None:
    text = content.get(LONG_TAG) if isinstance(content, dict) and len(content) == 1 else None
    return int(text) if isinstance(text, str) and _LONG_PATTERN.fullmatch(text) else None


def _parse_date_ms(text: str) -> int | None:
    match = _DATE_PATTERN.fullmatch(text)
    if match is None:
        return None
    year, month, day, hour, minute, second = (int(part or 0) for part in match.groups()[:6])
    fraction_ms = int((match[7] or "").ljust(3, "0")[:3])
    zone_minutes = int(match[9] or 0) * 60 + int(match[10] or 0)
    if hour > 23 or minute > 59 or second > 59 or int(match[10] or 0) > 59 or zone_minutes >= 24 * 60:
        return None
    try:
        days = date(year, month, day).toordinal() - _EPOCH_DAY
    except ValueError:
        return None
    minutes = (days * 24 + hour) * 60 + minute - (zone_minutes if match[8] != "-" else -zone_minutes)
    return (minutes * 60 + second) * 1000 + fraction_ms


def _invalid_tag_error(tag: str, expected: str) -> InvalidDocument:
    return InvalidDocument(f"the value of {tag} must be {expected}")
