"""The table of value types: for each type its name, its rank in the order, its key and its tagged form.

To add a type:
1. Give it a tag in `raftdoc.tags`, and a reader and a writer in `tagged`.
2. Add its row to `TYPES`. A row that exists, such as `long`, can gain a tagged form.
3. Run `tests/document/test_types.py`. It names each table of a dependency (BSON, Python, Arrow) that lacks the type.

Key bytes are an on-disk format. Documents with a new tag need a new cluster version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.number_key import SIGN_BIT, decode_number, encode_number
from raftdoc.document.tagged import (
    binary_of,
    binary_value,
    date_ms_of,
    date_value,
    decimal_of,
    object_id_of,
    object_id_value,
    tag_of,
)
from raftdoc.document.value import JsonValue
from raftdoc.tags import BINARY_TAG, DATE_TAG, DECIMAL_TAG, OBJECT_ID_TAG

RANK_NULL: Final = 1
RANK_NUMBER: Final = 2
RANK_STRING: Final = 3
RANK_OBJECT: Final = 4
RANK_ARRAY: Final = 5
RANK_BINARY: Final = 6
RANK_OBJECT_ID: Final = 7
RANK_BOOLEAN: Final = 8
RANK_DATE: Final = 9

KEY_NULL: Final = 0x10
KEY_NUMBER: Final = 0x20
KEY_STRING: Final = 0x30
KEY_OBJECT: Final = 0x40
KEY_ARRAY: Final = 0x50
KEY_BINARY: Final = 0x60
KEY_OBJECT_ID: Final = 0x68
KEY_BOOLEAN: Final = 0x70
KEY_DATE: Final = 0x78

_UNSIGNED: Final = Struct(">Q")

Tagged: TypeAlias = dict[str, JsonValue]


class TaggedForm(NamedTuple):
    """How a type that JSON lacks is validated, compared and encoded."""

    tag: str
    read: Callable[[Tagged], Any]
    """Validates a value and returns its content. Raises InvalidDocument, as `sort_key` and `encode` do."""
    sort_key: Callable[[Tagged], tuple[Any, ...]]
    """Returns the rank, followed by what orders the values of that rank."""
    encode: Callable[[Tagged], bytes]
    """Returns the key without its first byte."""
    decode: Callable[[bytes, int], tuple[JsonValue, int]]
    """Returns the value whose key continues at an offset, and the offset after the key."""


class ValueType(NamedTuple):
    name: str
    """MongoDB's alias of the type, as `$type` takes it."""
    number: int
    """The number of the type in BSON."""
    rank: int
    """Values compare by rank first. Types with the same rank compare by value, and have the same key byte."""
    key_byte: int
    """The first byte of an ascending key. It is below 0x80, and rises with the rank."""
    key_length: int | None = None
    """The length of every key, with its first byte. None: it varies."""
    tagged: TaggedForm | None = None
    """None: JSON has the type."""


def _binary_sort_key(value: Tagged) -> tuple[Any, ...]:
    subtype, data = binary_of(value)
    return RANK_BINARY, len(data), subtype, data


def _encode_binary(value: Tagged) -> bytes:
    subtype, data = binary_of(value)
    return len(data).to_bytes(4, "big") + bytes((subtype,)) + data


def _decode_binary(data: bytes, offset: int) -> tuple[JsonValue, int]:
    size = int.from_bytes(_exactly(data, offset, 4), "big")
    return binary_value(_exactly(data, offset + 5, size), data[offset + 4]), offset + 5 + size


def _exactly(data: bytes, offset: int, size: int) -> bytes:
    piece = data[offset : offset + size]
    if len(piece) != size:
        raise ValueError("cut short")
    return piece


_BINARY: Final = TaggedForm(BINARY_TAG, binary_of, _binary_sort_key, _encode_binary, _decode_binary)
_DATE: Final = TaggedForm(
    DATE_TAG,
    date_ms_of,
    sort_key=lambda value: (RANK_DATE, date_ms_of(value)),
    encode=lambda value: _UNSIGNED.pack(date_ms_of(value) + SIGN_BIT),
    decode=lambda data, offset: (date_value(_UNSIGNED.unpack_from(data, offset)[0] - SIGN_BIT), offset + 8),
)
_DECIMAL: Final = TaggedForm(
    DECIMAL_TAG,
    decimal_of,
    sort_key=lambda value: (RANK_NUMBER, decimal_of(value)),
    encode=lambda value: encode_number(decimal_of(value)),
    decode=decode_number,
)
_OBJECT_ID: Final = TaggedForm(
    OBJECT_ID_TAG,
    object_id_of,
    sort_key=lambda value: (RANK_OBJECT_ID, object_id_of(value)),
    encode=object_id_of,
    decode=lambda data, offset: (object_id_value(_exactly(data, offset, 12)), offset + 12),
)

TYPES: Final = (
    ValueType("null", 10, RANK_NULL, KEY_NULL, 1),
    ValueType("int", 16, RANK_NUMBER, KEY_NUMBER),
    ValueType("long", 18, RANK_NUMBER, KEY_NUMBER),
    ValueType("double", 1, RANK_NUMBER, KEY_NUMBER),
    ValueType("decimal", 19, RANK_NUMBER, KEY_NUMBER, tagged=_DECIMAL),
    ValueType("string", 2, RANK_STRING, KEY_STRING),
    ValueType("object", 3, RANK_OBJECT, KEY_OBJECT),
    ValueType("array", 4, RANK_ARRAY, KEY_ARRAY),
    ValueType("binData", 5, RANK_BINARY, KEY_BINARY, tagged=_BINARY),
    ValueType("objectId", 7, RANK_OBJECT_ID, KEY_OBJECT_ID, 13, _OBJECT_ID),
    ValueType("bool", 8, RANK_BOOLEAN, KEY_BOOLEAN, 2),
    ValueType("date", 9, RANK_DATE, KEY_DATE, 9, _DATE),
)
"""Every type that a document can hold, in the order of values."""

TYPES_BY_TAG: Final[Mapping[str, ValueType]] = {each.tagged.tag: each for each in TYPES if each.tagged}
FORMS_BY_TAG: Final[Mapping[str, TaggedForm]] = {each.tagged.tag: each.tagged for each in TYPES if each.tagged}
NUMBER_TAGS: Final = frozenset(tag for tag, each in TYPES_BY_TAG.items() if each.rank == RANK_NUMBER)


def check_tagged(value: Tagged) -> None:
    """Validate the content of a tagged scalar.

    Raises:
        InvalidDocument: the content does not fit the tag.
    """
    tag = tag_of(value)
    assert tag is not None, value
    FORMS_BY_TAG[tag].read(value)
