"""Replaces what files have and documents cannot have.

These are NaN, infinite doubles, and names that begin with `$`. A type of MongoDB that raftdoc lacks, such as
`{"$regex": "^a"}`, is an object with such a name, so all of its content is kept.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftdoc.document import parse_json
from raftdoc.document.document import encode_value
from raftdoc.errors import InvalidName, shown
from raftdoc.tools.transfer.files.extended_json import TYPE_NAMES

NULL_FOR_NAN: Final = "NaN cannot be stored, so it was read as null"
DECIMAL_FOR_INFINITY: Final = "an infinite double cannot be stored, so it was read as an infinite decimal"
RENAMED: Final = "a name cannot begin with $, so such names were read with _ in front ($ref as _$ref)"
_STRING_OR_NO_NUMBER: Final = re.compile(
    rb'(-?\bInfinity\b|\bNaN\b)|\{\s*"\$numberDouble"\s*:\s*"(-?Infinity|NaN)"\s*\}'
    rb'|\{\s*"\$numberDecimal"\s*:\s*"(NaN)"\s*\}|"(?:[^"\\]|\\.)*+"',
    re.DOTALL,
)


def with_storable_numbers(text: bytes) -> tuple[bytes, list[str]]:
    """Return a JSON text without NaN and infinite doubles, as Python or mongoexport write them, and what was done."""
    if b"NaN" not in text and b"Infinity" not in text:
        return text, []
    done: set[str] = set()

    def substitute(found: re.Match[bytes]) -> bytes:
        word = found[1] or found[2] or found[3]
        if word is None:
            return found[0]
        done.add(NULL_FOR_NAN if word == b"NaN" else DECIMAL_FOR_INFINITY)
        return b"null" if word == b"NaN" else b'{"$numberDecimal":"%s"}' % word

    return _STRING_OR_NO_NUMBER.sub(substitute, text), sorted(done)


def without_dollars(text: bytes) -> bytes:
    """Return a JSON text in which `_` stands before each name that begins with `$`, unless that names a type.

    Raises:
        InvalidName: an object has the new name already.
    """
    return encode_value(_renamed(parse_json(text)))


def _renamed(value: Any) -> Any:
    if isinstance(value, list):
        return [_renamed(element) for element in value]
    if not isinstance(value, dict) or not TYPE_NAMES.isdisjoint(value):
        return value
    for name in value:
        if name.startswith("$") and f"_{name}" in value:
            raise InvalidName(f"a name cannot begin with $, and {shown(f'_{name}')} is taken: rename {shown(name)}")
    return {f"_{name}" if name.startswith("$") else name: _renamed(member) for name, member in value.items()}
