"""Converts values between BSON and JSON.

Types that JSON lacks are represented as tagged scalars (see `document.tagged`).

Every accepted value round-trips unchanged. A type that JSON documents cannot hold is rejected with an error that names
it, and is never converted to another type.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from types import MappingProxyType
from typing import Any, Final

from bson.binary import Binary
from bson.code import Code
from bson.datetime_ms import DatetimeMS
from bson.decimal128 import Decimal128
from bson.int64 import Int64
from bson.max_key import MaxKey
from bson.min_key import MinKey
from bson.objectid import ObjectId
from bson.regex import Regex
from bson.timestamp import Timestamp

from raftdoc.document import JsonValue, encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import (
    DECIMAL_EXPONENT_MIN,
    binary_of,
    binary_value,
    check_min_or_max_key,
    code_of,
    date_ms_of,
    decimal_of,
    double_of,
    double_value,
    long_of,
    long_value,
    object_id_of,
    regex_of,
    regex_value,
    timestamp_of,
    timestamp_value,
)
from raftdoc.errors import InvalidDocument, InvalidName, escape_pointer_token, format_for_message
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
    TAGS,
    TIMESTAMP_TAG,
)
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.filters.normal import is_ordinary_scalar
from raftdoc.query.filters.spellings import ScalarTypes

ESCAPED_NUL: Final = b"\\u0000"
"""The NUL character as it is escaped in JSON."""

DEPTH_MAX: Final = 200
"""The maximum nesting depth of a value in a command, as in MongoDB. Later stages may therefore recurse."""

_PASS_THROUGH_TYPES: Final = frozenset({str, int, bool, type(None)})
"""The types that have the same Python representation for BSON and JSON."""

_SHORT_LIST_MAX: Final = 4
"""A list up to this length is converted element by element: checking for a uniform type would save nothing."""
_PLAIN_DECIMAL: Final = re.compile(r"(-?)([0-9]{1,17})(?:\.([0-9]{1,17}))?")
"""A decimal whose digits all fit into decimal128."""

_EPOCH: Final = datetime(1970, 1, 1)
_DATETIME_RANGE_MS: Final = range(-(1 << 45), 1 << 47)
"""Dates from the year 855 to 6429, which Python's `datetime` can represent."""

_REGEX_OPTIONS: Final = ((2, "i"), (4, "l"), (8, "m"), (16, "s"), (32, "u"), (64, "x"))
"""The `re` flag and the letter of each option that the codec preserves. Queries reject `l`."""


def bson_to_json(value: Any, levels_left: int = DEPTH_MAX) -> Any:
    """Convert a BSON value to a JSON value.

    Raises:
        InvalidDocument: a type cannot be stored, or the nesting is too deep. The error has a pointer to the value.
        InvalidName: a field has the name of a tag, so its object would be read back as another type.
    """
    made: Any
    fields: Iterable[tuple[Any, Any]]
    if type(value) is dict:
        fields = value.items()
    elif type(value) is list:
        if len(value) > _SHORT_LIST_MAX and levels_left and (made := _convert_uniform_list(value)) is not None:
            return made
        fields = enumerate(value)
    else:
        return value if type(value) in _PASS_THROUGH_TYPES else JSON_CONVERTERS_BY_TYPE[type(value)](value)
    if not levels_left:
        raise InvalidDocument(f"more than {DEPTH_MAX} levels", pointer="")
    made = value.copy()
    try:
        for step, member in fields:
            if step in TAGS:
                raise InvalidName(f"the field name {step!r} is reserved", pointer="")
            if type(member) not in _PASS_THROUGH_TYPES:
                convert = JSON_CONVERTERS_BY_TYPE.get(type(member))
                made[step] = bson_to_json(member, levels_left - 1) if convert is None else convert(member)
    except (InvalidDocument, InvalidName) as error:
        error.pointer = f"/{escape_pointer_token(str(step))}{error.pointer or ''}"
        raise
    return made


def _convert_uniform_list(values: list[Any]) -> list[Any] | None:
    """Fast path: convert a list that needs no per-element type dispatch, such as the ids of an `$in`.

    Return None if the fast path does not apply.
    """
    kinds = set(map(type, values))
    if kinds <= _PASS_THROUGH_TYPES:
        return values.copy()
    if len(kinds) == 1 and (write := JSON_CONVERTERS_BY_TYPE.get(kinds.pop())) is not None:
        # The caller's slow path raises the error again, with a pointer to the element.
        with suppress(InvalidDocument):
            return [*map(write, values)]
    return None


def _date_to_json(value: DatetimeMS) -> JsonValue:
    ms = int(value)
    if ms not in _DATETIME_RANGE_MS:
        return tagged_date(ms, "")
    return {
        DATE_TAG: (_EPOCH + timedelta(0, 0, 0, ms)).isoformat("T", "milliseconds" if ms % 1000 else "seconds") + "Z"
    }


def _code_to_json(value: Code) -> JsonValue:
    if value.scope is not None:
        raise InvalidDocument("JavaScript code with a scope cannot be stored", pointer="")
    return {CODE_TAG: str(value)}


def _binary_to_json(value: bytes) -> JsonValue:
    return binary_value(value, getattr(value, "subtype", 0))


def _regex_to_json(value: Regex[str]) -> JsonValue:
    options = "".join(letter for flag, letter in _REGEX_OPTIONS if value.flags & flag)
    return regex_value(value.pattern, options)


JSON_CONVERTERS_BY_TYPE: Final[Mapping[type, Callable[[Any], JsonValue]]] = MappingProxyType(
    {
        float: double_value,
        Int64: lambda value: long_value(int(value)),
        ObjectId: lambda value: {OBJECT_ID_TAG: value.binary.hex()},
        DatetimeMS: _date_to_json,
        bytes: _binary_to_json,
        Binary: _binary_to_json,
        Decimal128: lambda value: {DECIMAL_TAG: str(value)},
        Regex: _regex_to_json,
        Timestamp: lambda value: timestamp_value(value.time, value.inc),
        Code: _code_to_json,
        MinKey: lambda _: {MIN_KEY_TAG: 1},
        MaxKey: lambda _: {MAX_KEY_TAG: 1},
    }
)
"""Maps each BSON type to the function that converts its values to JSON."""


def _convert_ordinary_scalar(value: Any) -> JsonValue:
    if type(value) in _ALWAYS_ORDINARY_TYPES:
        return JSON_CONVERTERS_BY_TYPE[type(value)](value)
    made = bson_to_json(value) if type(value) in (float, Decimal128, str, int, bool) else None
    return made if is_ordinary_scalar(made) else None


_ALWAYS_ORDINARY_TYPES: Final = frozenset({Int64, ObjectId, DatetimeMS, bytes, Binary, Timestamp})
BSON_SCALARS: Final = ScalarTypes(frozenset({str, int, bool}), _convert_ordinary_scalar)


def json_to_bson(value: Any) -> Any:
    """Convert a JSON value to a BSON value.

    Raises:
        InvalidDocument: an expression produced an object whose key is a tag, but whose value is invalid for that tag.
    """
    if type(value) is dict:
        if len(value) == 1:
            (name,) = value
            read = BSON_CONVERTERS_BY_TAG.get(name)
            if read is not None:
                return read(value)
        return {
            name: member if type(member) is not dict and type(member) is not list else json_to_bson(member)
            for name, member in value.items()
        }
    if type(value) is list:
        return [
            element if type(element) is not dict and type(element) is not list else json_to_bson(element)
            for element in value
        ]
    return value


def decode_to_bson_values(text: bytes) -> Any:
    """Decode a stored JSON document into BSON values.

    Raises:
        InvalidDocument: a field name contains NUL. Only HTTP clients can write such a name.
    """
    value = decode_json(text)
    if ESCAPED_NUL in text and (name := next(_iter_names_with_nul(value), None)) is not None:
        which = f"the document with the _id {encode_json(value['_id']).decode()}" if "_id" in value else "a document"
        raise InvalidDocument(
            f"{which} cannot be written as BSON: the field name {format_for_message(name)} has a NUL "
            "character. Project the fields that you need, or change the document over HTTP"
        )
    return json_to_bson(value) if b'{"$' in text else value


def _iter_names_with_nul(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from (name for name in value if "\0" in name)
        value = [*value.values()]
    if isinstance(value, list):
        for member in value:
            yield from _iter_names_with_nul(member)


def _binary_to_bson(value: dict[str, Any]) -> bytes:
    subtype, data = binary_of(value)
    return Binary(data, subtype)


def encode_plain_decimal(text: str) -> bytes | None:
    """Return the decimal128 of a short decimal without an exponent, or None for any other text.

    This is several times as fast as `Decimal128(text)`. Source: IEEE 754-2008, the binary encoding of decimal128.
    """
    if (plain := _PLAIN_DECIMAL.fullmatch(text)) is None:
        return None
    sign, whole, fraction = plain.groups("")
    bits = len(sign) << 127 | (-DECIMAL_EXPONENT_MIN - len(fraction)) << 113 | int(whole + fraction)
    return bits.to_bytes(16, "little")


def _decimal_to_bson(value: dict[str, Any]) -> Decimal128:
    if type(text := value[DECIMAL_TAG]) is str:
        if bits := encode_plain_decimal(text):
            return Decimal128.from_bid(bits)
        with suppress(ArithmeticError, ValueError):
            return Decimal128(text)
    # `decimal_of` raises the proper error. It comes last, because its check is slower than the conversion.
    return Decimal128(decimal_of(value))


def _min_max_key_to_bson(value: dict[str, Any]) -> MinKey | MaxKey:
    check_min_or_max_key(value)
    return MinKey() if MIN_KEY_TAG in value else MaxKey()


BSON_CONVERTERS_BY_TAG: Final[Mapping[str, Callable[[dict[str, Any]], Any]]] = MappingProxyType(
    {
        OBJECT_ID_TAG: lambda value: ObjectId(object_id_of(value)),
        DATE_TAG: lambda value: DatetimeMS(date_ms_of(value)),
        BINARY_TAG: _binary_to_bson,
        DECIMAL_TAG: _decimal_to_bson,
        LONG_TAG: lambda value: Int64(long_of(value)),
        DOUBLE_TAG: double_of,
        TIMESTAMP_TAG: lambda value: Timestamp(*timestamp_of(value)),
        REGEX_TAG: lambda value: Regex(*regex_of(value)),
        CODE_TAG: lambda value: Code(code_of(value)),
        MIN_KEY_TAG: _min_max_key_to_bson,
        MAX_KEY_TAG: _min_max_key_to_bson,
    }
)
"""Maps each tag to the function that converts its tagged scalars to BSON values."""
