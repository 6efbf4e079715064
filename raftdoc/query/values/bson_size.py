"""The size of a value in BSON, computed without encoding it."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.tagged import binary_of, code_of, regex_of
from raftdoc.query.values.type_names import type_name

_FIXED_BYTES: Final = {
    "null": 0,
    "bool": 1,
    "int": 4,
    "long": 8,
    "double": 8,
    "date": 8,
    "objectId": 12,
    "decimal": 16,
    "timestamp": 8,
    "minKey": 0,
    "maxKey": 0,
}
_FRAME_BYTES: Final = 5
"""A length of four bytes, and a final zero or a subtype."""
_MEMBER_BYTES: Final = 2
"""The type of a member, and the zero after its name."""


def bson_size(value: Any) -> int:
    """Return the bytes of a value in BSON, without its type and name. The value must have passed `check_extent`."""
    kind = type_name(value)
    if kind == "string":
        return _FRAME_BYTES + len(value.encode())
    if kind == "javascript":
        return _FRAME_BYTES + len(code_of(value).encode())
    if kind == "regex":
        return sum([len(text.encode()) + 1 for text in regex_of(value)])
    if kind == "binData":
        subtype, data = binary_of(value)
        # The old binary subtype repeats its length.
        return _FRAME_BYTES + len(data) + (4 if subtype == 2 else 0)
    if kind not in ("object", "array"):
        return _FIXED_BYTES[kind]
    members = value.items() if kind == "object" else enumerate(value)
    return _FRAME_BYTES + sum([_MEMBER_BYTES + len(str(name).encode()) + bson_size(each) for name, each in members])
