"""Conversions between binary values and strings or numbers, for `$convert`."""

from __future__ import annotations

import base64
import binascii
import re
import struct
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftdoc.document.path import MISSING
from raftdoc.document.tagged import binary_of, binary_value, decode_base64
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import CONVERSION_FAILURE
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import as_exact_integer, is_long, is_number

_LEGACY_BINARY_SUBTYPE: Final = 2
UUID_SUBTYPE: Final = 4
BASE_FORMATS: Final = {2: "b", 8: "o", 10: "d", 16: "X"}
"""The bases in which an integer can be formatted, each with its `format` type letter."""
_STRING_FORMATS: Final = frozenset({"base64", "base64url", "hex", "utf8", "uuid", "auto"})
_VALID_SUBTYPES: Final = frozenset({*range(10), *range(128, 256)})
_UUID = re.compile(r"[0-9a-fA-F]{8}-(?:[0-9a-fA-F]{4}-){3}[0-9a-fA-F]{12}")
_BASE64URL = re.compile(r"[A-Za-z0-9_-]*={0,2}")


class ConvertOptions(NamedTuple):
    """The options of `$convert` for binary values and for integers written as strings."""

    text: str | None = None
    is_big: bool = False
    subtype: int = 0
    base: int | None = None

    @staticmethod
    def from_arguments(members: Mapping[str, Any], subtype: Any, pointer: str) -> ConvertOptions:
        """Return the form that `format`, `byteOrder`, `base` and `to.subtype` specify.

        Raises:
            InvalidQuery: one of them is not valid.
        """
        text, order = members.get("format"), members.get("byteOrder")
        base = _parse_base(members.get("base"), f"{pointer}/base")
        if text is not None and text is not MISSING:
            if not isinstance(text, str):
                raise wrong_type_error("format", "a string", text, f"{pointer}/format", 4341114)
            if text not in _STRING_FORMATS:
                raise invalid_query_error(
                    f"there is no format {format_for_message(text)}", f"{pointer}/format", 4341125
                )
        if order is not None and order is not MISSING:
            if not isinstance(order, str):
                raise wrong_type_error("byteOrder", "a string", order, f"{pointer}/byteOrder", 9130001)
            if order not in ("little", "big"):
                raise wrong_value_error("byteOrder", "little or big", order, f"{pointer}/byteOrder", 9130002)
        number = 0 if subtype is MISSING else _parse_subtype(subtype, f"{pointer}/to/subtype")
        return ConvertOptions(text if isinstance(text, str) else None, order == "big", number, base)


def _parse_base(value: Any, pointer: str) -> int | None:
    if value is None or value is MISSING:
        return None
    whole = as_exact_integer(value)
    if whole is None or is_long(whole):
        raise invalid_query_error("base must be a whole number", pointer, 3501300)
    if whole not in BASE_FORMATS:
        raise invalid_query_error(f"base must be 2, 8, 10 or 16, not {whole}", pointer, 3501301)
    return whole


def _parse_subtype(value: Any, pointer: str) -> int:
    whole = as_exact_integer(value)
    if whole is None or is_long(whole):
        raise invalid_query_error(
            "the subtype must be a whole number", pointer, 4341106 if is_number(value) else 4341108
        )
    if whole not in _VALID_SUBTYPES:
        raise invalid_query_error(f"there is no binary subtype {whole}", pointer, 4341107)
    return whole


def _build_conversion_error(detail: str, pointer: str) -> InvalidQuery:
    return invalid_query_error(detail, pointer, CONVERSION_FAILURE)


def _require_string_format(form: ConvertOptions, pointer: str) -> str:
    if form.text is None:
        raise invalid_query_error("the conversion of a binary value needs a format", pointer, 4341115)
    return form.text


def string_to_binary(text: str, form: ConvertOptions, pointer: str) -> dict[str, Any]:
    """Decode a string into a binary value, using the requested format.

    Raises:
        InvalidQuery: the format is missing or unknown, or the string is not valid in that format.
    """
    name = _require_string_format(form, pointer)
    if (name == "uuid") != (form.subtype == UUID_SUBTYPE) or name == "auto":
        raise _build_conversion_error(
            f"the format {name} does not make a binary value of subtype {form.subtype}", pointer
        )
    try:
        return binary_value(_decode_string(text, name), form.subtype)
    except (binascii.Error, ValueError):
        raise _build_conversion_error(f"the text is not valid {name}", pointer) from None


def _decode_string(text: str, name: str) -> bytes:
    if name == "base64":
        return decode_base64(text)
    if name == "base64url":
        if _BASE64URL.fullmatch(text) is None:
            raise ValueError(text)
        return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    if name == "hex":
        return binascii.unhexlify(text)
    if name == "utf8":
        return text.encode()
    if _UUID.fullmatch(text) is None:
        raise ValueError(text)
    return bytes.fromhex(text.replace("-", ""))


def binary_subtype_and_bytes(value: dict[str, Any]) -> tuple[int, bytes]:
    """Return the subtype and the bytes as operators see them. In the legacy subtype 2, the
    bytes have a length prefix.
    """
    subtype, data = binary_of(value)
    return subtype, len(data).to_bytes(4, "little") + data if subtype == _LEGACY_BINARY_SUBTYPE else data


def binary_to_string(value: dict[str, Any], form: ConvertOptions, pointer: str) -> str:
    """Return a binary value as text.

    Raises:
        InvalidQuery: the format is missing or unknown, or cannot represent the value.
    """
    subtype, data = binary_subtype_and_bytes(value)
    name = _require_string_format(form, pointer)
    if name == "auto":
        name = "uuid" if subtype == UUID_SUBTYPE and len(data) == 16 else "base64"
    if name == "uuid":
        if subtype != UUID_SUBTYPE or len(data) != 16:
            raise _build_conversion_error("the binary value is not a UUID", pointer)
        text = data.hex()
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))
    if name == "hex":
        return data.hex().upper()
    if name == "utf8":
        try:
            return data.decode()
        except UnicodeDecodeError:
            raise _build_conversion_error("the binary value is not valid UTF-8", pointer) from None
    encode = base64.b64encode if name == "base64" else base64.urlsafe_b64encode
    text = encode(data).decode()
    return text if name == "base64" else text.rstrip("=")


def number_to_binary(value: Any, kind: str, form: ConvertOptions, pointer: str) -> dict[str, Any]:
    """Return the bytes of a number: 4 for an int, 8 for a long or a double."""
    order = ">" if form.is_big else "<"
    code = {"int": "i", "long": "q", "double": "d"}[kind]
    return binary_value(struct.pack(order + code, value), form.subtype)


def binary_to_number(value: dict[str, Any], target: str, form: ConvertOptions, pointer: str) -> int | float:
    """Return the number in the bytes of a binary value.

    Raises:
        InvalidQuery: the number of bytes is wrong.
    """
    _, data = binary_subtype_and_bytes(value)
    if target == "double" and len(data) in (4, 8):
        code = "f" if len(data) == 4 else "d"
        return float(struct.unpack((">" if form.is_big else "<") + code, data)[0])
    if target != "double" and len(data) in ((1, 2, 4) if target == "int" else (1, 2, 4, 8)):
        return int.from_bytes(data, "big" if form.is_big else "little", signed=True)
    raise _build_conversion_error(f"a binary value of {len(data)} bytes cannot be converted to {target}", pointer)
