"""The format of an index entry: a value key that preserves the order, and the exact values where the key loses them.

A value key consists of the keys of all fields' values, in the direction of each field (`document.key`). A missing field
counts as null, as in the total order. An empty array sorts before null, with a first byte of its own:

    0x08   empty array                            descending 0xf7

Equal values have the same key, so a key alone does not distinguish 1 from 1.0, or null from missing. If that matters,
the entry also has the values themselves (`exact`): a JSON array with `[value]` for each field, and `[]` for a missing
one.

This is a format on disk. It can be extended, but nothing in it ever changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import orjson

from raftdoc.document import decode_key
from raftdoc.document.json_writer import encode_json, encode_json_trimmed
from raftdoc.document.key import ascending_key
from raftdoc.document.path import MISSING

EMPTY_ARRAY_KEY: Final = b"\x08"
EMPTY_ARRAY_KEY_DESCENDING: Final = b"\xf7"


class _EmptyArray:
    """The value of a field whose array has no element."""


EMPTY_ARRAY: Final = _EmptyArray()
_NULL_KEY: Final = ascending_key(None)
LOSSLESS_KEY_TYPES: Final = frozenset({str, int, bool, type(None)})
"""The types whose values a key represents exactly."""


def ascending_field_key(value: Any) -> bytes:
    """Return the index key of a value in an ascending field. MISSING counts as null."""
    if value is MISSING:
        return _NULL_KEY
    return EMPTY_ARRAY_KEY if value is EMPTY_ARRAY else ascending_key(value)


def decode_values(value_key: bytes, exact: bytes) -> list[Any]:
    """Return the values of an entry: each is a JSON value or MISSING.

    Raises:
        StateCorrupt: the bytes are not an entry.
    """
    if exact:
        return [parts[0] if parts else MISSING for parts in orjson.loads(exact)]
    values: list[Any] = []
    offset = 0
    while offset < len(value_key):
        value, offset = decode_key(value_key, offset)
        values.append(value)
    return values


def encode_exact_values(values: Sequence[Any]) -> bytes:
    """Return the `exact` part of an entry. It is empty if the key decodes to exactly these values."""
    for value in values:
        if type(value) not in LOSSLESS_KEY_TYPES and (type(value) is not float or value.is_integer()):
            return encode_json_trimmed([*map(_wrap_exact_value, values)])
    return b""


def needs_exact_value(value: Any) -> bool:
    """Return whether the index entry must store the value beside its key, as for 1.0, which has the same key as 1."""
    return value.is_integer() if type(value) is float else type(value) not in LOSSLESS_KEY_TYPES


def encode_exact_value(value: Any) -> bytes:
    """Return `encode_exact_values` for an index with a single field."""
    if type(value) in LOSSLESS_KEY_TYPES or (type(value) is float and not value.is_integer()):
        return b""
    return encode_json((_wrap_exact_value(value),))


def _wrap_exact_value(value: Any) -> list[Any]:
    if value is MISSING:
        return []
    return [[]] if value is EMPTY_ARRAY else [value]
