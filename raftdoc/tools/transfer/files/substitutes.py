"""Replaces what files have and documents cannot have.

These are the words NaN and Infinity, which are not JSON, and names that begin with `$`.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftdoc.document import parse_json
from raftdoc.document.document import encode_value
from raftdoc.errors import InvalidName, shown
from raftdoc.tools.transfer.files.extended_json import TYPE_NAMES

RENAMED: Final = "a name cannot begin with $, so such names were read with _ in front ($ref as _$ref)"
_STRING_OR_NO_NUMBER: Final = re.compile(rb'(-?\bInfinity\b|\bNaN\b)|"(?:[^"\\]|\\.)*+"', re.DOTALL)


def with_tagged_doubles(text: bytes) -> bytes:
    """Return a JSON text in which NaN and the infinities, as Python writes them, have their tags."""
    if b"NaN" not in text and b"Infinity" not in text:
        return text
    return _STRING_OR_NO_NUMBER.sub(lambda found: b'{"$numberDouble":"%s"}' % found[1] if found[1] else found[0], text)


def without_dollars(text: bytes) -> bytes:
    """Return a JSON text in which `_` stands before each name that begins with `$`, unless that names a type.

    Raises:
        InvalidName: an object has the new name already.
    """
    return encode_value(_renamed(parse_json(text)))


def _renamed(value: Any) -> Any:
    if isinstance(value, list):
        return [_renamed(element) for element in value]
    if not isinstance(value, dict) or not (TYPE_NAMES.isdisjoint(value) or "$scope" in value):
        return value
    for name in value:
        if name.startswith("$") and f"_{name}" in value:
            raise InvalidName(f"a name cannot begin with $, and {shown(f'_{name}')} is taken: rename {shown(name)}")
    return {f"_{name}" if name.startswith("$") else name: _renamed(member) for name, member in value.items()}
