"""What takes the place of things that files have and documents cannot have: NaN, and names that begin with `$`."""

from __future__ import annotations

import re
from typing import Any, Final

from raftdoc.document import parse_json
from raftdoc.document.document import encode_value
from raftdoc.errors import InvalidName, shown
from raftdoc.tools.transfer.files.extended_json import TYPE_NAMES

NULL_FOR_NAN: Final = "NaN cannot be stored, so it was read as null"
RENAMED: Final = "a name cannot begin with $, so such names were read with _ in front ($ref as _$ref)"
_STRING_OR_NAN: Final = re.compile(
    rb'(\bNaN\b|\{\s*"\$number(?:Double|Decimal)"\s*:\s*"NaN"\s*\})|"(?:[^"\\]|\\.)*+"', re.DOTALL
)


def without_nan(text: bytes) -> bytes:
    """Return a JSON text with null for each NaN, as Python or mongoexport write it."""
    return _STRING_OR_NAN.sub(lambda found: b"null" if found[1] else found[0], text) if b"NaN" in text else text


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
