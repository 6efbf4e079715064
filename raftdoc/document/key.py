"""Order-preserving keys: bytes whose memcmp order is the order of the values.

Keys are self-delimiting, so they can be concatenated, even mixing ascending and descending ones:

    MinKey     0x04
    null       0x10
    number     0x20  8 bytes: the largest double that is not above it, made sortable; zeros for NaN
                     0x00 if it equals that double | 0x01 exponent and digits of the exact value
    string     0x30  UTF-8, 0x00 written as 0x01 0x01 and 0x01 as 0x01 0x02, then 0x00
    object     0x40  per field: tag of the value, name like a string, rest of the value; then 0x00
    array      0x50  the elements; then 0x00
    binary     0x60  length 4 bytes, subtype 1 byte, the bytes
    object id  0x68  12 bytes
    boolean    0x70  0x00 | 0x01
    date       0x78  milliseconds since 1970, 8 bytes, made sortable
    timestamp  0x7a  seconds 4 bytes, counter 4 bytes
    regex      0x7b  pattern and options, each like a string
    code       0x7c  like a string
    MaxKey     0x7e

A descending key is the ascending key with every bit inverted. All tags are below 0x80, so the first byte reveals the
direction. Values that compare equal have the same key: 1, 1.0, the long 1 and the decimal 1.00 are the same id.

This is an on-disk format: it can be extended, but existing encodings must never change.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import repeat
from math import copysign
from operator import itemgetter
from typing import Any, Final

from raftdoc.document.number_key import BYTE_INVERSION_TABLE, SIGN_BIT, decode_number, encode_number
from raftdoc.document.tagged import date_ms_of, long_of, object_id_of, tag_of, try_parse_utc_dates_ms
from raftdoc.document.text_key import decode_text, encode_text
from raftdoc.document.types import KEY_DATE, KEY_NUMBER, KEY_STRING, VALUE_TYPES
from raftdoc.document.value import JsonValue
from raftdoc.errors import StateCorrupt
from raftdoc.primitives.type_tags import DATE_TAG, LONG_TAG, OBJECT_ID_TAG

__all__ = ["BYTE_INVERSION_TABLE", "ascending_key", "ascending_keys", "decode_key", "encode_key"]

END_MARKER: Final = 0x00

NUMBER_KEY = struct.Struct(">BdB")
DATE_KEY = struct.Struct(">BQ")
_OBJECT_ID_KEY = struct.Struct("13s")
_OBJECT_ID_DIGITS: Final = 24
_DOUBLE_EXACT_MAX: Final = 1 << 53
"""Every integer up to this value is exactly representable as a double."""
_DOUBLE_EXACT_MIN: Final = -_DOUBLE_EXACT_MAX
_ENCODERS: Final = {
    each.tagged.tag: (bytes([each.key_byte]), each.tagged.encode) for each in VALUE_TYPES if each.tagged
}
_DECODERS: Final = {each.key_byte: each.tagged.decode for each in VALUE_TYPES if each.tagged}


def encode_key(value: JsonValue, *, descending: bool = False) -> bytes:
    """Return the key of a value.

    Raises:
        InvalidDocument: a tagged scalar has content that does not fit its tag.
    """
    key = ascending_key(value)
    return key.translate(BYTE_INVERSION_TABLE) if descending else key


def ascending_key(value: JsonValue) -> bytes:
    """Return the ascending key of a value. It suits `map` and other hot loops, and raises like `encode_key`.

    Common scalars take a fast path that produces the same bytes as `_encode_tag_and_body`.
    """
    if type(value) is str:
        if "\0" not in value and "\1" not in value:
            return b"\x30" + value.encode() + b"\x00"
    elif type(value) is int or type(value) is float:
        if 0 < value <= _DOUBLE_EXACT_MAX:
            # Negating a positive double just sets its sign bit, which is the sortable encoding.
            return NUMBER_KEY.pack(KEY_NUMBER, -value, 0x00)
        if _DOUBLE_EXACT_MIN <= value < 0:
            return NUMBER_KEY.pack(KEY_NUMBER ^ 0xFF, value, 0xFF).translate(BYTE_INVERSION_TABLE)
        if value == 0:
            return NUMBER_KEY.pack(KEY_NUMBER, -0.0, 0x00)
    elif type(value) is dict and len(value) == 1:
        if DATE_TAG in value:
            return DATE_KEY.pack(KEY_DATE, date_ms_of(value) + SIGN_BIT)
        if OBJECT_ID_TAG in value:
            return b"\x68" + object_id_of(value)
        if LONG_TAG in value:
            return ascending_key(long_of(value))
    tag, rest = _encode_tag_and_body(value)
    return tag + rest


def ascending_keys(values: Sequence[Any]) -> list[bytes]:
    """Return the ascending keys of many values. Raises like `encode_key`.

    There are fast paths for a list of only strings, only ObjectIds, only dates or only numbers that are not negative.
    """
    kinds, keys = {*map(type, values)}, None
    if kinds == {str}:
        keys = _try_encode_strings(values)
    elif kinds == {dict}:
        keys = try_encode_object_ids(values) or _encode_date_keys(try_parse_utc_dates_ms(values))
    elif kinds and kinds <= {int, float} and min(values) >= 0 and max(values) <= _DOUBLE_EXACT_MAX:
        keys = [*map(NUMBER_KEY.pack, repeat(KEY_NUMBER), map(copysign, values, repeat(-1.0)), repeat(0x00))]
    return keys or [*map(ascending_key, values)]


def _try_encode_strings(values: Sequence[str]) -> list[bytes] | None:
    if "\0" in (text := "".join(values)) or "\1" in text:
        return None
    # No string needs an escape, so the byte 0x01 can separate the keys.
    return (b"\x30%b\x00" % "\x00\x01\x30".join(values).encode()).split(b"\x01")


def try_encode_object_ids(values: Sequence[Any]) -> list[bytes] | None:
    """Return the ascending sort key of each value, or None unless all values are valid ObjectIds."""
    try:
        texts = [*map(itemgetter(OBJECT_ID_TAG), values)]
        keys = bytes.fromhex("68" + "68".join(texts))
    except (KeyError, TypeError, ValueError):
        return None
    if sum(map(len, values)) > len(values):
        return None
    # `fromhex` skips white space, so check the length of the result too.
    if {*map(len, texts)} != {_OBJECT_ID_DIGITS} or len(keys) != _OBJECT_ID_KEY.size * len(texts):
        return None
    return [*map(itemgetter(0), _OBJECT_ID_KEY.iter_unpack(keys))]


def _encode_date_keys(dates_ms: list[int] | None) -> list[bytes] | None:
    pack = DATE_KEY.pack
    return None if dates_ms is None else [pack(KEY_DATE, date_ms + SIGN_BIT) for date_ms in dates_ms]


def decode_key(data: bytes, offset: int = 0) -> tuple[JsonValue, int]:
    """Decode the key that begins at `offset`. Return its value and the offset after it.

    A number is returned in the simplest type that holds it: int, else float, else decimal.

    Raises:
        StateCorrupt: there is no valid key at `offset`.
    """
    try:
        tag = data[offset]
        if tag == KEY_STRING:
            return decode_text(data, offset + 1)
        if tag == KEY_NUMBER:
            return decode_number(data, offset + 1)
        if tag < 0x80:
            return _decode_value(tag, data, offset + 1)
        return _decode_value(tag ^ 0xFF, data.translate(BYTE_INVERSION_TABLE), offset + 1)
    except (IndexError, ValueError, struct.error) as error:
        raise StateCorrupt(f"not a key at offset {offset} of {len(data)} bytes") from error


def _encode_tag_and_body(value: JsonValue) -> tuple[bytes, bytes]:
    """Return the tag byte of a value's key, and the remaining bytes."""
    if isinstance(value, str):
        return b"\x30", encode_text(value)
    if isinstance(value, bool):
        return b"\x70", b"\x01" if value else b"\x00"
    if isinstance(value, int | float):
        return b"\x20", encode_number(value)
    if value is None:
        return b"\x10", b""
    if isinstance(value, list):
        return b"\x50", b"".join([part for element in value for part in _encode_tag_and_body(element)]) + b"\x00"
    tag = tag_of(value)
    if tag is None:
        return b"\x40", _encode_object(value)
    key_byte, encode = _ENCODERS[tag]
    return key_byte, encode(value)


def _encode_object(value: dict[str, JsonValue]) -> bytes:
    parts: list[bytes] = []
    for name, member in value.items():
        tag, rest = _encode_tag_and_body(member)
        parts += (tag, encode_text(name), rest)
    return b"".join(parts) + b"\x00"


def _decode_value(tag: int, data: bytes, offset: int) -> tuple[JsonValue, int]:
    match tag:
        case 0x30:
            return decode_text(data, offset)
        case 0x20:
            return decode_number(data, offset)
        case 0x70:
            return data[offset] == 1, offset + 1
        case 0x10:
            return None, offset
        case 0x50:
            return _decode_array(data, offset)
        case 0x40:
            return _decode_object(data, offset)
    decode = _DECODERS.get(tag)
    if decode is None:
        raise ValueError(f"no tag {tag:#04x}")
    return decode(data, offset)


def _decode_array(data: bytes, offset: int) -> tuple[JsonValue, int]:
    elements: list[JsonValue] = []
    while data[offset] != END_MARKER:
        element, offset = _decode_value(data[offset], data, offset + 1)
        elements.append(element)
    return elements, offset + 1


def _decode_object(data: bytes, offset: int) -> tuple[JsonValue, int]:
    fields: dict[str, JsonValue] = {}
    while data[offset] != END_MARKER:
        tag = data[offset]
        name, offset = decode_text(data, offset + 1)
        fields[name], offset = _decode_value(tag, data, offset)
    return fields, offset + 1
