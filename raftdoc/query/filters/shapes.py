"""Parses a filter once per *shape*, which is the filter without the values that it compares with.

    {"room": "r1", "at": {"$lt": 5}}    has the shape    {"room": 0, "at": {"$lt": 0}}    and the values "r1" and 5

The ordinary parser parses the shape, and each request puts its own values into a copy of the tree. This covers only
comparisons with ordinary scalars, which the parser accepts and treats alike whatever they are.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

import orjson

from raftdoc.document.json_writer import encode_json_trimmed
from raftdoc.document.tagged import date_ms_of, object_id_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidDocument, InvalidQuery
from raftdoc.primitives.type_tags import DATE_TAG, OBJECT_ID_TAG
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.ast import And, Compare, FilterNode, In, Nor, Not, Or
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.values.collation import Collation

CACHED_SHAPES_MAX: Final = 512
SHAPE_BYTES_MAX: Final = 1024
MEMBERS_MAX: Final = 64
"""The most fields, branches or listed values in one place. It keeps a cached filter far below the size limits."""
VALUES_MAX: Final = 64
DEPTH_MAX: Final = 3

_SCALAR_TYPES: Final = frozenset({str, int, float, bool})
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
_COMPARISONS: Final = frozenset({"$eq", "$ne", "$gt", "$gte", "$lt", "$lte"})


class _NotCacheable(Exception):
    """The filter has something other than simple comparisons, or is too large."""


def prepare_filter(spec: JsonValue, collation: Collation | None = None, pointer: str = "/filter") -> Filter:
    """Return the filter of a request, in normal form.

    Raises:
        InvalidQuery: it is not valid. The pointer refers to `spec` as it is written.
    """
    normal = normalize_filter(spec)
    if collation is None and (known := try_parse_by_shape(normal)) is not None:
        return known
    try:
        return parse_filter(normal, pointer, reading=SpecParseState(collation), may_search=True).validate_for_request()
    except InvalidQuery:
        if normal is spec:
            raise
    return parse_filter(spec, pointer, reading=SpecParseState(collation), may_search=True).validate_for_request()


def try_parse_by_shape(spec: JsonValue) -> Filter | None:
    """Return what `parse_filter` returns without a collation, or None if the filter needs that parser."""
    values: list[Any] = []
    try:
        text = encode_json_trimmed(_extract_values(spec, values, DEPTH_MAX))
    except (_NotCacheable, InvalidDocument, orjson.JSONEncodeError):
        return None
    template = _parse_shape(text) if len(text) <= SHAPE_BYTES_MAX else None
    return None if template is None else template.with_values(_insert_values(template.root, iter(values)))


@lru_cache(CACHED_SHAPES_MAX)
def _parse_shape(text: bytes) -> Filter | None:
    try:
        return parse_filter(orjson.loads(text)).validate_for_request()
    except InvalidQuery:
        # Leave the error to the full parse, which knows its pointer.
        return None


def _extract_values(spec: Any, values: list[Any], depth_left: int) -> dict[str, Any]:
    """Return the shape of a filter, and append its values in the order in which the parser visits them."""
    if type(spec) is not dict or len(spec) > MEMBERS_MAX or len(values) > VALUES_MAX:
        raise _NotCacheable
    shape: dict[str, Any] = {}
    for name, operand in spec.items():
        if name[:1] == "$":
            if (
                name not in _LOGICAL_OPERATORS
                or type(operand) is not list
                or len(operand) > MEMBERS_MAX
                or not depth_left
            ):
                raise _NotCacheable
            shape[name] = [_extract_values(branch, values, depth_left - 1) for branch in operand]
        elif type(operand) in _SCALAR_TYPES or _is_date_or_object_id(operand):
            values.append(operand)
            shape[name] = 0
        else:
            shape[name] = None if operand is None else _extract_operator_values(operand, values)
    return shape


def _extract_operator_values(operators: Any, values: list[Any]) -> dict[str, Any]:
    if type(operators) is not dict or not operators:
        raise _NotCacheable
    shape: dict[str, Any] = {}
    for name, operand in operators.items():
        if (name in _COMPARISONS and operand is None) or (name == "$exists" and type(operand) is bool):
            shape[name] = operand
        elif name == "$type" and type(operand) is list and len(operand) <= MEMBERS_MAX:
            if {*map(type, operand)} != {str}:
                raise _NotCacheable
            shape[name] = operand
        elif name in _COMPARISONS and (type(operand) in _SCALAR_TYPES or _is_date_or_object_id(operand)):
            values.append(operand)
            shape[name] = 0
        elif name in ("$in", "$nin") and type(operand) is list and len(operand) <= MEMBERS_MAX:
            if not _SCALAR_TYPES.issuperset(map(type, operand)) and not all(map(_is_date_or_object_id, operand)):
                raise _NotCacheable
            values.append(tuple(operand))
            shape[name] = []
        else:
            raise _NotCacheable
    return shape


def _is_date_or_object_id(value: Any) -> bool:
    """Raises InvalidDocument if the value has such a tag, but is not valid."""
    if type(value) is not dict or len(value) != 1:
        return False
    if OBJECT_ID_TAG in value:
        object_id_of(value)
    elif DATE_TAG in value:
        date_ms_of(value)
    else:
        return False
    return True


def _insert_values(node: FilterNode, values: Iterator[Any]) -> FilterNode:
    if type(node) is Compare:
        return node if node.value is None else Compare(node.path, node.op, next(values))
    if type(node) is And or type(node) is Or or type(node) is Nor:
        return type(node)(tuple([_insert_values(child, values) for child in node.children]))
    if type(node) is In:
        return In(node.path, next(values))
    return Not(_insert_values(node.child, values)) if type(node) is Not else node
