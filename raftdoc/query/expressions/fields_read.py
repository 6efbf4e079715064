"""The members of a document that an expression reads, derived from its specification alone."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.tagged import tag_of

_UNKNOWN: Final = frozenset({"$rand", "$createUUID", "$createObjectId", "$getField", "$meta"})
"""Operators that draw by chance, or read the document without a field path."""
_DOCUMENT: Final = frozenset({"$$ROOT", "$$CURRENT"})
_TAKE_ANY: Final = frozenset({"$and", "$or", "$not", "$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$ifNull", "$type"})
"""Operators that have a result for all operands."""


def fields_read(spec: Any) -> set[str] | None:
    """Return the names at the top of a document on which the value of a valid expression depends.

    None: it may depend on the whole document, or on chance.
    """
    names: set[str] = set()
    left = [spec]
    while left:
        node = left.pop()
        if isinstance(node, list):
            left += node
        elif isinstance(node, dict):
            if not _UNKNOWN.isdisjoint(node):
                return None
            left += [member for name, member in node.items() if name != "$literal"]
        elif isinstance(node, str) and node.startswith("$"):
            first = node.partition(".")[0]
            if first in _DOCUMENT:
                return None
            if not first.startswith("$$"):
                names.add(first[1:])
    return names


def only_compares(spec: Any) -> bool:
    """Return whether a valid expression has only operators that take any value, so that it raises no error."""
    if isinstance(spec, list):
        return all(map(only_compares, spec))
    if not isinstance(spec, dict) or "$literal" in spec or tag_of(spec) is not None:
        return True
    return spec.keys() <= _TAKE_ANY and only_compares([*spec.values()])


def is_field_path(spec: Any) -> bool:
    """Return whether an expression is the path of a field, such as `"$a.b"`."""
    return isinstance(spec, str) and spec.startswith("$") and not spec.startswith("$$")
