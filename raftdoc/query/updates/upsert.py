"""The document from which an upsert starts: the values that the filter requires.

{"a": 1, "b.c": {"$eq": 2}, "d": {"$gt": 3}}      {"a": 1, "b": {"c": 2}}
"""

from __future__ import annotations

from typing import Final

from raftdoc.document.field_names import RESERVED_TYPE_NAMES
from raftdoc.document.order import sort_key
from raftdoc.document.path import Path
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.query.filters.ast import All, And, CollatedComparison, Compare, ExprMatch, FilterNode, In, Or
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.updates.tree import DOLLAR_PREFIXED_FIELD_CODE

NOT_SINGLE_VALUE_CODE: Final = 54
NOT_EXACT_ID_CODE: Final = 111


def _required_values(node: FilterNode, granted: FilterNode | None, *, id_only: bool) -> dict[Path, JsonValue]:
    """Return the value that each path must have in every matching document. With `id_only`, consider only paths within
    `_id`.

    Raises:
        InvalidQuery: a path, or a part of it, has two values.
    """
    found: dict[Path, JsonValue] = {}
    above: set[Path] = set()
    """Every proper prefix of a path in `found`."""
    own = _collect_equalities(node)
    implied = [child for each in iter_conjuncts(node) if isinstance(each, ExprMatch) for child in each.implied]
    # The grants and `$expr` only supply the paths that have no value yet.
    defaults = _collect_equalities(And((*([] if granted is None else [granted]), *implied)))
    for position, (path, value) in enumerate(own + defaults):
        if id_only and path[0] != "_id":
            continue
        beginnings = [path[:length] for length in range(1, len(path))]
        if path in found or path in above or any(beginning in found for beginning in beginnings):
            if position >= len(own):
                continue
            detail = f"the filter has two values for {'.'.join(path)!r}: the document to insert cannot be made from it"
            raise InvalidQuery(detail, pointer="/filter", mongo_code=NOT_SINGLE_VALUE_CODE)
        found[path] = value
        above.update(beginnings)
    return found


def _collect_equalities(node: FilterNode) -> list[tuple[Path, JsonValue]]:
    if isinstance(node, CollatedComparison):
        return _collect_equalities(node.written)
    if isinstance(node, Compare):
        return [(node.path, node.value)] if node.op == "$eq" else []
    if isinstance(node, In):
        return [(node.path, node.values[0])] if len(set(map(sort_key, node.values))) == 1 else []
    if isinstance(node, And | All):
        return [pair for child in node.children for pair in _collect_equalities(child)]
    if isinstance(node, Or) and len(node.children) == 1:
        return _collect_equalities(node.children[0])
    return []


def build_upsert_document(
    node: FilterNode, *, id_only: bool, granted: FilterNode | None = None
) -> dict[str, JsonValue]:
    """Return the new document before the update is applied. For a replacement, it has at most the `_id`.

    `granted` is the filter as narrowed by the user's grants. Its values are used for paths that have no value yet.

    Raises:
        InvalidQuery: the filter has two values for one path, or a replacement would have only a part of its `_id`.
    """
    document: dict[str, JsonValue] = {}
    found = _required_values(node, granted, id_only=id_only)
    for path in sorted(found, key=lambda path: path[0] != "_id"):
        if id_only and len(path) > 1:
            detail = f"the filter has {'.'.join(path)!r}, but a document that is to be inserted needs its whole _id"
            raise InvalidQuery(detail, pointer="/filter", mongo_code=NOT_EXACT_ID_CODE)
        if not RESERVED_TYPE_NAMES.isdisjoint(path):
            detail = f"the filter has {'.'.join(path)!r}, and a document cannot have the name of a type of value"
            raise InvalidQuery(detail, pointer="/filter", mongo_code=DOLLAR_PREFIXED_FIELD_CODE)
        target = document
        for name in path[:-1]:
            inner = target.setdefault(name, {})
            assert isinstance(inner, dict), path
            target = inner
        target[path[-1]] = found[path]
    return document
