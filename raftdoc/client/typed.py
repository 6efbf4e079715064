"""Encodes Python values that JSON has no type for, and decodes them again.

A datetime, bytes, a Decimal, a UUID, an ObjectId or a compiled pattern is encoded as an object with one or two fields
whose names begin with `$`. Documents cannot otherwise have such field names.
"""

from __future__ import annotations

import base64
import datetime
import decimal
import math
import re
import sys
import uuid
from binascii import a2b_base64
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, Final, TypeGuard

import orjson

from raftdoc.client.errors import InvalidUse
from raftdoc.primitives.type_tags import (
    BINARY_TAG,
    CODE_TAG,
    DATE_TAG,
    DECIMAL_TAG,
    DOUBLE_TAG,
    LONG_TAG,
    MAX_KEY_TAG,
    MIN_KEY_TAG,
    OBJECT_ID_TAG,
    REGEX_TAG,
    TIMESTAMP_TAG,
)

EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
SCALAR_TYPES: Final = frozenset({str, int, float, bool, type(None)})
_MICROSECOND: Final = datetime.timedelta(microseconds=1)
_OBJECT_ID_MARKER: Final = 7
UUID_SUBTYPE: Final = "04"
UUID_PATTERN: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
PATTERN_FLAGS: Final = {re.IGNORECASE: "i", re.MULTILINE: "m", re.DOTALL: "s", re.VERBOSE: "x"}
LITERAL_PATTERN_OPERATORS: Final = frozenset({"$in", "$nin", "$all", "$regex"})
LITERAL_VALUE_KEYS: Final = frozenset({"update", "replacement", "$eq", "$literal"})
"""Under these keys, a pattern is a literal value. Elsewhere it is sent as `$regex`."""
REGEX_EXPRESSION_OPERATORS: Final = frozenset({"$regexMatch", "$regexFind", "$regexFindAll"})


class Long(int):
    """An integer that is stored with 64 bits, however small it is. MongoDB's drivers read it as an int64."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"Long({int(self)})"

    def __str__(self) -> str:
        return str(int(self))


class BinaryUUID(uuid.UUID):
    """A UUID that is stored as binary data even without `typed`: it was read from binary data, or is in a model."""

    __slots__ = ()


class Seconds(decimal.Decimal):
    """A `timedelta` in its stored form: seconds as a decimal, which is exact and which pydantic reads as a duration."""

    __slots__ = ()


def duration_to_seconds(duration: datetime.timedelta) -> Seconds:
    whole, fraction = divmod(abs(count := duration // _MICROSECOND), 1_000_000)
    return Seconds(f"{'-' * (count < 0)}{whole}.{fraction:06}".rstrip("0").rstrip("."))


def seconds_to_duration(seconds: decimal.Decimal | float) -> datetime.timedelta:
    from fractions import Fraction

    # Multiply as a Fraction, because Decimal arithmetic would round to the precision of the caller's decimal context.
    return round(Fraction(seconds) * 1_000_000) * _MICROSECOND


def is_object_id(value: object) -> bool:
    """Return whether `value` is pymongo's `ObjectId` class or an instance of it, without importing pymongo."""
    return getattr(value, "_type_marker", None) == _OBJECT_ID_MARKER


def encode_number(number: float) -> dict[str, Any] | float:
    """Return the JSON form of a number. A Long, NaN and the infinities become tagged objects."""
    if isinstance(number, Long):
        return {LONG_TAG: str(number)}
    if isinstance(number, int) or math.isfinite(number):
        return number
    return {DOUBLE_TAG: "NaN" if math.isnan(number) else "Infinity" if number > 0 else "-Infinity"}


def encode_tagged(value: object) -> Any:
    """Return the JSON form of a value that orjson cannot serialize itself.

    Raises:
        TypeError: the value has no JSON form; the message names its type.
    """
    if isinstance(value, datetime.date):
        return _encode_datetime(value if isinstance(value, datetime.datetime) else midnight_of(value))
    if isinstance(value, decimal.Decimal):
        # Bypass a subclass's `__str__`, which may round.
        return {DECIMAL_TAG: "NaN" if value.is_nan() else decimal.Decimal.__str__(value)}
    if isinstance(value, bytes | bytearray):
        # pymongo's Binary is bytes with a `subtype` attribute. By default, pymongo returns UUIDs as Binary.
        return _encode_binary(value, f"{getattr(value, 'subtype', 0):02x}")
    if isinstance(value, uuid.UUID):
        return encode_uuid(value) if isinstance(value, BinaryUUID) else uuid_to_string(value)
    if isinstance(value, re.Pattern):
        return _encode_pattern(value)
    if is_numpy(value):
        return _encode_numpy(value)
    if is_object_id(value):
        return {OBJECT_ID_TAG: str(value)}
    raise TypeError(f"{type(value).__name__} has no JSON type")


def midnight_of(day: datetime.date) -> datetime.datetime:
    """Return midnight UTC of a day, which is how a `date` is stored in a document."""
    return datetime.datetime.combine(day, datetime.time(), datetime.UTC)


def _encode_datetime(moment: datetime.datetime) -> dict[str, str] | None:
    if moment != moment:  # noqa: PLR0124  # NaT of pandas
        return None
    if (offset := moment.utcoffset()) is None:
        raise TypeError(f"{moment!r} has no time zone: give it one, as in datetime.now(UTC)")
    if offset:
        # Converting to UTC overflows for the first and last hours of Python's date range.
        with suppress(OverflowError):
            moment = moment.astimezone(datetime.UTC)
    return {DATE_TAG: moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")}


def is_frame(value: object) -> bool:
    """Return whether a value is a table. Cursors have the same interface, but are excluded: they yield documents."""
    if type(value).__module__.startswith("raftdoc."):
        return False
    return hasattr(type(value), "__arrow_c_stream__") or is_pandas(value)


def is_pandas(value: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(value, pandas.DataFrame)


def is_numpy(value: object) -> bool:
    """Return whether a value is a numpy scalar or a plain numpy array."""
    return type(value).__module__ == "numpy" and hasattr(value, "dtype") and hasattr(value, "tolist")


def is_object_array(value: Any) -> bool:
    """Return whether a value is a numpy array of Python objects, as pandas makes of decimals or mixed types."""
    return is_numpy(value) and value.dtype.kind == "O"


def _encode_numpy(value: Any) -> Any:
    kind = value.dtype.kind
    if kind == "M":
        return _encode_epoch_ms(value.astype("datetime64[ms]").astype("int64").tolist())
    # Python has no type for a long double, so `tolist` would return it as it is.
    if kind not in "biufSUT" or (kind == "f" and value.dtype.itemsize > 8):
        raise TypeError(f"{type(value).__name__} has no JSON type: its dtype is {value.dtype}")
    return value.tolist() if kind in "SUT" else _tag_non_finite(value.tolist())


def _encode_epoch_ms(ms: Any) -> Any:
    """Convert Unix milliseconds, or nested lists of them, to tagged dates. The lowest int64
    is NaT, and becomes None.
    """
    if type(ms) is list:
        return [*map(_encode_epoch_ms, ms)]
    try:
        return None if ms == -(2**63) else encode_tagged(EPOCH + datetime.timedelta(milliseconds=ms))
    except OverflowError:
        return {DATE_TAG: {LONG_TAG: str(ms)}}


def _tag_non_finite(value: Any) -> Any:
    """Tag NaN and infinities in a number or in nested lists of numbers. orjson would write them as null."""
    if type(value) is list:
        is_plain = bool(value) and type(value[0]) is not list and all(map(math.isfinite, value))
        return value if is_plain else [*map(_tag_non_finite, value)]
    return encode_number(value) if type(value) is float else value


def _encode_binary(value: bytes | bytearray, subtype: str) -> dict[str, Any]:
    return {BINARY_TAG: {"base64": base64.b64encode(value).decode(), "subType": subtype}}


def _encode_pattern(pattern: re.Pattern[Any]) -> dict[str, Any]:
    if not isinstance(pattern.pattern, str):
        raise TypeError(f"{pattern!r} is a pattern for bytes, but documents have text")
    flags = pattern.flags & ~re.UNICODE
    options = "".join([letter for flag, letter in PATTERN_FLAGS.items() if flags & flag])
    if flags & ~sum(PATTERN_FLAGS):
        raise TypeError(f"{pattern!r} has a flag that the cluster does not know; there are I, M, S and X")
    return {"$regex": pattern.pattern, "$options": options} if options else {"$regex": pattern.pattern}


def with_literal_patterns(value: Any, *, parent: str = "", is_listed: bool = False, is_stored: bool = False) -> Any:
    """Encode patterns as `$regularExpression` literals wherever `$regex` is not valid, such as inside `$in`.

    With `is_stored`, every pattern is a literal, as in a document.
    """
    if isinstance(value, re.Pattern) and (is_listed or is_stored):
        return {"$regularExpression": {"pattern": value.pattern, "options": _encode_pattern(value).get("$options", "")}}
    if isinstance(value, dict):
        return {
            name: with_literal_patterns(
                member,
                parent=name,
                is_listed=name in LITERAL_PATTERN_OPERATORS or parent in REGEX_EXPRESSION_OPERATORS,
                is_stored=is_stored or name in LITERAL_VALUE_KEYS,
            )
            for name, member in value.items()
        }
    if isinstance(value, list | tuple):
        return [with_literal_patterns(element, is_listed=is_listed, is_stored=is_stored) for element in value]
    return value


def encode_uuid(value: uuid.UUID) -> dict[str, Any]:
    return _encode_binary(value.bytes, UUID_SUBTYPE)


def uuid_to_string(value: uuid.UUID) -> str:
    # Bypass the `__str__` of a subclass, such as asyncpg's.
    return str(uuid.UUID(int=value.int))


def to_binary_uuid(value: uuid.UUID) -> BinaryUUID:
    return BinaryUUID(int=value.int)


def require_single_values(mapping: Any) -> Any:
    """Return a mapping, unless it is a MultiDict of which a document would keep only some values.

    Raises:
        InvalidUse: a name has several values.
    """
    for method in () if type(mapping) is dict else ("getlist", "get_list", "getall"):
        get_values = getattr(type(mapping), method, None)
        if get_values and (names := [name for name in mapping if len(get_values(mapping, name)) > 1]):
            raise InvalidUse(f"the field {names[0]!r:.60} has several values: pass a dict with one value or a list")
    return mapping


def is_enum_written_as_value(value: object) -> TypeGuard[Enum]:
    """Return whether this is a member of an Enum that orjson writes as its `value`."""
    return isinstance(value, Enum) and not isinstance(value, str | int)


def decode_typed(value: Any) -> Any:
    """Decode the tagged objects in a JSON value to datetimes, bytes, Decimals, UUIDs, floats and Longs.

    Values that Python cannot represent (a date before the year 1, other binary subtypes) are left tagged.
    """
    return _decode_tags(value, DECODERS_BY_TAG)


def decode_longs_and_uuids(value: Any) -> Any:
    """Decode only the Longs and the UUIDs in a JSON value."""
    # Searching the JSON is several times faster than visiting the values.
    text = orjson.dumps(value)
    return _decode_tags(value, _UNTYPED_DECODERS) if b'"$numberLong"' in text or b'"subType":"04"' in text else value


def untag_longs(value: Any) -> Any:
    """Replace the tagged Longs in a JSON value with plain integers."""
    return _decode_tags(value, {**_NO_DECODERS, LONG_TAG: int})


def _decode_tags(value: Any, decoders: Mapping[str, Callable[[Any], Any]]) -> Any:
    if not isinstance(value, dict):
        if isinstance(value, list):
            return [each if type(each) in SCALAR_TYPES else _decode_tags(each, decoders) for each in value]
        return value
    if len(value) == 1:
        (name,) = value
        if name in decoders:
            try:
                found = decoders[name](value[name])
            except (ValueError, TypeError, KeyError, ArithmeticError):
                return value
            return value if found is None else found
    decoded = dict(value)
    for name, each in value.items():
        if type(each) not in SCALAR_TYPES:
            decoded[name] = _decode_tags(each, decoders)
    return decoded


def _read_binary(member: Any) -> bytes | uuid.UUID | None:
    data = a2b_base64(member["base64"], strict_mode=True)
    match member["subType"]:
        case "00":
            return data
        case "04":
            return uuid.UUID(bytes=data)
    return None


def _read_binary_uuid(member: Any) -> BinaryUUID | None:
    return to_binary_uuid(value) if isinstance(value := _read_binary(member), uuid.UUID) else None


def _read_date(member: Any) -> datetime.datetime:
    if isinstance(member, dict):
        return EPOCH + datetime.timedelta(milliseconds=int(member["$numberLong"]))
    return datetime.datetime.fromisoformat(member)


DECODERS_BY_TAG: Final[Mapping[str, Callable[[Any], Any]]] = {
    DATE_TAG: _read_date,
    BINARY_TAG: _read_binary,
    DECIMAL_TAG: decimal.Decimal,
    DOUBLE_TAG: float,
    LONG_TAG: Long,
    # Python has no types for these. A regex is not compiled: it might not compile, and would be sent back as a query
    # condition.
    **dict.fromkeys((CODE_TAG, MAX_KEY_TAG, MIN_KEY_TAG, OBJECT_ID_TAG, REGEX_TAG, TIMESTAMP_TAG), lambda _: None),
}
"""Maps each tag to the function that decodes its content. If the function returns None, the value is left tagged."""
_NO_DECODERS: Final[Mapping[str, Callable[[Any], Any]]] = dict.fromkeys(DECODERS_BY_TAG, lambda _: None)
_UNTYPED_DECODERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    **_NO_DECODERS,
    LONG_TAG: Long,
    BINARY_TAG: _read_binary_uuid,
}
