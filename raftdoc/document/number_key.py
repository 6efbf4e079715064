"""Encodes the part of a number's key after the tag byte. Integers, doubles and decimals share one order; see `key`."""

from __future__ import annotations

import math
import struct
from decimal import Decimal
from typing import Final

from raftdoc.document.value import JsonValue
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.primitives.type_tags import DECIMAL_TAG, DOUBLE_TAG

BYTE_INVERSION_TABLE: Final = bytes(255 - byte for byte in range(256))
"""For `bytes.translate`: turns an ascending key into the descending one, and back."""

SIGN_BIT: Final = 1 << 63

NAN_KEY: Final = bytes(9)
"""All NaNs are equal, and below all other numbers."""

_EXACT_DOUBLE_MARKER: Final = b"\x00"
_ABOVE_DOUBLE_MARKER: Final = b"\x01"
_DOUBLE_STRUCT = struct.Struct(">d")
_UINT64_STRUCT = struct.Struct(">Q")
_ALL_BITS: Final = (1 << 64) - 1
_EXPONENT_BIAS: Final = 1 << 15
_DIGIT_PAIR_TABLE: Final = bytes(10 * (byte >> 4) + (byte & 15) + 1 for byte in range(256))
"""Maps two decimal digits that were read as hexadecimal to their value plus one."""


def encode_number(value: float | Decimal) -> bytes:
    """Return the key of a number. Equal numbers have the same key, whatever their types."""
    # Adding 0.0 turns -0.0 into 0.0, so that both zeros have the same key.
    floor = float(value) + 0.0
    if math.isnan(floor):
        return NAN_KEY
    # Each comparison of a float with a Decimal would convert the float again.
    nearest = Decimal.from_float(floor) if type(value) is Decimal else floor
    if nearest > value:
        floor = math.nextafter(floor, -math.inf)
    (bits,) = _UINT64_STRUCT.unpack(_DOUBLE_STRUCT.pack(floor))
    head = _UINT64_STRUCT.pack(bits ^ _ALL_BITS if bits & SIGN_BIT else bits | SIGN_BIT)
    if nearest == value:
        return head + _EXACT_DOUBLE_MARKER
    return head + _ABOVE_DOUBLE_MARKER + _encode_digits(Decimal(value))


def _encode_digits(value: Decimal) -> bytes:
    """Encode a number that no double equals: its exponent, then one byte per digit pair (plus one), then 0."""
    text = f"{value:e}".partition("e")[0].replace(".", "").strip("-0")
    pairs = bytes.fromhex(text + "0" * (len(text) % 2)).translate(_DIGIT_PAIR_TABLE)
    data = (value.adjusted() + _EXPONENT_BIAS).to_bytes(2, "big") + pairs + b"\x00"
    return data.translate(BYTE_INVERSION_TABLE) if value.is_signed() else data


def decode_number(data: bytes, offset: int) -> tuple[JsonValue, int]:
    """Decode the number at `offset` as an int, else a float, else a decimal. Also return the offset after it."""
    if data[offset] < 0x80:
        (floor,) = _DOUBLE_STRUCT.unpack(data[offset : offset + 8].translate(BYTE_INVERSION_TABLE))
    else:
        floor = -_DOUBLE_STRUCT.unpack_from(data, offset)[0]
    if data[offset + 8]:
        return _decode_digits(data, offset + 9, is_negative=floor < 0)
    if floor.is_integer():
        whole = int(floor)
        return (whole if INTEGER_MIN <= whole <= INTEGER_MAX else floor), offset + 9
    if math.isnan(floor):
        return {DOUBLE_TAG: "NaN"}, offset + 9
    if math.isinf(floor):
        return {DECIMAL_TAG: "Infinity" if floor > 0 else "-Infinity"}, offset + 9
    return floor, offset + 9


def _decode_digits(data: bytes, offset: int, *, is_negative: bool) -> tuple[JsonValue, int]:
    end = 0xFF if is_negative else 0x00
    stop = data.index(end, offset + 2)
    content = data[offset:stop].translate(BYTE_INVERSION_TABLE) if is_negative else data[offset:stop]
    exponent = int.from_bytes(content[:2], "big") - _EXPONENT_BIAS
    digits = "".join(f"{pair - 1:02d}" for pair in content[2:])
    number = Decimal((int(is_negative), tuple(map(int, digits.rstrip("0"))), exponent + 1 - len(digits.rstrip("0"))))
    if exponent < 20 and number == int(number) and INTEGER_MIN <= number <= INTEGER_MAX:
        return int(number), stop + 1
    return {DECIMAL_TAG: str(number)}, stop + 1
