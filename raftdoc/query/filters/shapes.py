"""Prepares the filter of a request: it is parsed once per *shape*, which is the filter without its values.

    {"room": "r1", "at": {"$lt": 5}}    has the shape    {"room": 0, "at": {"$lt": 0}}    and the values "r1" and 5

The shape is parsed into a tree, which is cached. Each request then inserts its own values into a copy of that tree. The
values are the regular expressions, and the literals that do not affect parsing. A short `$expr` stays in the shape.

If earlier filters were written with exactly the same structure (the same *spelling*), a generated function picks out
the values, and the shape need not even be extracted: see `spellings`.

A filter with a search operator or a long list bypasses the cache. An invalid filter is parsed again in full, so that
its error message does not depend on the cache.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document.json_writer import encode_json, encode_json_trimmed
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.primitives.type_tags import TAGS
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.ast import All, And, Compare, ElemMatch, FilterNode, In, Nor, Not, Or, Regex
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.filters.filter import BoundFilter, Filter, Residual, parse_filter
from raftdoc.query.filters.normal import (
    COMPARISONS,
    LOGICAL_OPERATORS,
    SCALAR_TYPES,
    is_ordinary_scalar,
    normalize_filter,
)
from raftdoc.query.filters.operators import is_value_elem_match, parse_regex
from raftdoc.query.filters.spellings import JSON_SCALARS, ScalarTypes, Spelling, UnsupportedSpelling, find_group
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, get_slot, is_small_when_parsed
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.regex import PATTERN_TAG

MEMBERS_MAX: Final = 64
"""The most fields, branches or listed values in one place."""
VALUES_MAX: Final = 256
DEPTH_MAX: Final = 4
"""With these bounds, a filter that is too large for a shape is recognized early."""
BRIEF_CONDITIONS_MAX: Final = 24
BRIEF_VALUES_BYTES_MAX: Final = 1000
"""Up to these sizes, a filter without patterns and expressions is brief: see `plans.inline_cost`."""

_CONSTANT_OPERATORS: Final = frozenset({"$exists", "$type", "$size", "$mod"})
"""The operand of these is part of the shape."""
_OPERATORS: Final = COMPARISONS | {"$in"}
"""The most common operators.

An object with one of these keys is a condition, so there is no need to check whether it is a tagged scalar such as
`{"$date": ...}`.
"""
_EXPRESSION_OPERATORS: Final = COMPARISONS | (TAGS - {PATTERN_TAG}) | {
    "$and", "$or", "$not", "$in", "$literal", "$cond", "$ifNull", "$size", "$add", "$subtract", "$multiply", "$divide"
}  # fmt: skip


class _NoShape(Exception):
    """The filter has an operand that is neither a value nor part of a shape, or is too large."""


class ShapedFilter(Filter):
    """A cached filter template, plus the values of one request. Each value is a scalar or a list of scalars.

    The syntax tree is built only on first use. It is often not needed, because a cached plan (`plans.cache`) computes
    its index ranges directly from `values`.
    """

    __slots__ = ("_root", "_template", "shape", "values")

    # These attributes have the same values in every `ShapedFilter`, so they are set on the class.
    _fault = text = spatial = None
    is_at_apply = is_match_all = uses_expressions = has_vector_search = False

    def __init__(self, template: Filter, shape: Hashable, values: list[Any], spec: JsonValue, is_brief: bool) -> None:
        self._template, self._fields, self._idle = template, template._fields, []
        self._root: FilterNode | None = None
        self.spec, self.is_brief, self.condition_count = spec, is_brief, template.condition_count
        self.shape = shape
        """This filter's key in the plan cache.

        Two filters have the same key if they differ only in their values, and their `$in` lists have similar lengths.
        """
        self.values = values
        """The operands of the filter's conditions, in tree order. The list of an `$in` is stored as a tuple."""

    @property
    def root(self) -> FilterNode:  # type: ignore[override]  # only `Filter.__init__` assigns it
        if self._root is None:
            self._root = _bind_values(self._template.root, iter(self.values))
        return self._root

    @property
    def _position_root(self) -> FilterNode:  # type: ignore[override]  # as above
        node: Any = self.root
        shape: Any = self._template.root
        while shape is not self._template.unrestricted_root:
            node, shape = node.children[-1], shape.children[-1]
        return node  # type: ignore[no-any-return]

    def bind_stored(self, context: EvaluationContext | None, residual: Residual | None = None) -> BoundFilter:
        template = None if residual is None else residual.selector
        return BoundFilter(self, residual, context, True, None if template is None else template.bind(self.values))

    def restrict_to(self, outer: Filter | None) -> Filter:
        if type(outer) is not ShapedFilter:
            return super().restrict_to(outer)
        # `outer` is a user's row filter. Build the cache key from the keys of both filters, which omit the values. Then
        # users whose row filters differ only in their values share one cached plan.
        slot = get_slot(shape := (outer.shape, "restricts", self.shape))
        template = slot.entry = slot.entry or self._template.restrict_to(outer._template)
        return ShapedFilter(template, shape, outer.values + self.values, None, False)


class _Template(NamedTuple):
    filter: Filter
    text: bytes
    """The filter without its values, as JSON. Cache keys use this one object, so that Python hashes it only once."""
    is_deferrable: bool
    """Whether a request may postpone building the filter's syntax tree until first use (see `defer`).

    That is allowed only if inserting the request's values into the tree cannot fail.
    """
    has_lists: bool

    def defer(self, values: list[Any], spec: JsonValue) -> ShapedFilter:
        """Return a filter that combines this template with `values`, and builds its syntax tree only on first use.

        `values` must pass `_are_ordinary`. `spec` is the whole filter, including the values, in normal form.

        Raises:
            InvalidQuery, orjson.JSONEncodeError: the values are too large.
        """
        filter, text, _, has_lists = self
        # Skip the size check if the values are short, because only long values can make the filter exceed the limits.
        if not (is_small := len(encode_json(values)) <= BRIEF_VALUES_BYTES_MAX):
            check_spec_size(spec, "")
        shape = (text, *[len(each).bit_length() for each in values if type(each) is tuple]) if has_lists else text
        return ShapedFilter(filter, shape, values, spec, filter.is_brief and is_small)


def prepare_filter(spec: JsonValue, collation: Collation | None = None, pointer: str = "/filter") -> Filter:
    """Return the filter of a request, in normal form.

    Raises:
        InvalidQuery: it is not valid. The pointer refers to `spec` as it is written.
    """
    if (filter := try_prepare_by_shape(spec, collation, pointer)) is None:
        normal = normalize_filter(spec)
        try:
            filter = _parse_whole(normal, collation, pointer)
        except InvalidQuery:
            if normal is not spec:
                _parse_whole(spec, collation, pointer)
            raise
        filter.spec = normal
    return filter


def try_prepare_by_shape(
    spec: JsonValue, collation: Collation | None, pointer: str, is_stored: bool = True
) -> Filter | None:
    """Like `prepare_filter`, but return None if the filter cannot use the cache of parsed filters.

    `is_stored` means that the filter tests stored documents, not documents that a pipeline has computed.
    """
    if collation is None and (known := try_bind_spelling(spec, pointer, JSON_SCALARS)) is not None:
        return known[1]
    filter = try_parse_by_shape(normal := normalize_filter(spec, is_stored), collation, pointer)
    if type(filter) is ShapedFilter and type(spec) is dict and (group := find_group(spec, pointer)).count_miss():
        with suppress(UnsupportedSpelling):
            spelling, values = Spelling(spec, MEMBERS_MAX), list[Any]()
            numbered = normalize_filter(spelling.numbered, is_stored)
            template = _find_template(_extract_values(normal, [], DEPTH_MAX), pointer)
            group.add(spelling.compile(numbered, _extract_values(numbered, values, DEPTH_MAX), values, template.defer))
    return filter


def try_bind_spelling(spec: Any, pointer: str, scalars: ScalarTypes) -> tuple[JsonValue, ShapedFilter] | None:
    """Fast path of `prepare_filter`: extract the values with a function generated for an earlier, similar filter.

    The module `spellings` generates these functions. The request must have no collation. `spec` may hold JSON or BSON
    values, and `scalars` says how to convert them. Return the pair (filter as JSON, prepared filter), or None if the
    fast path does not apply.
    """
    plain, convert = scalars
    try:
        for bind in find_group(spec, pointer).binders if type(spec) is dict else ():
            known: tuple[JsonValue, ShapedFilter] | None = bind(spec, plain, convert)
            if known is not None:
                return known
    except (InvalidQuery, orjson.JSONEncodeError):
        # The values are too large. The caller falls back to the general path, which reports the error.
        return None
    return None


def _parse_whole(spec: JsonValue, collation: Collation | None, pointer: str) -> Filter:
    return parse_filter(spec, pointer, reading=SpecParseState(collation), may_search=True).validate_for_request()


def try_parse_by_shape(spec: JsonValue, collation: Collation | None = None, pointer: str = "/filter") -> Filter | None:
    """Return what `parse_filter` returns for a request, or None if the filter has no shape."""
    values: list[Any] = []
    try:
        prepared = _find_template(_extract_values(spec, values, DEPTH_MAX), pointer)
        template, text, is_deferrable, _ = prepared
        if is_deferrable and collation is None and _are_ordinary(values):
            return prepared.defer(values, spec)
        is_small = len(encode_json(values)) <= BRIEF_VALUES_BYTES_MAX
        # Only long values, or several patterns together, can exceed the size limits.
        if not is_small or text.count(b'"$regex"') > 1:
            check_spec_size(spec, "")
        if template.uses_expressions and collation is not None:
            return None
        root = _bind_values(template.root, iter(values))
    except (_NoShape, InvalidQuery, orjson.JSONEncodeError):
        return None
    bound: Filter = template.with_values(root if collation is None else apply_collation(root, collation), spec)
    bound.is_brief = template.is_brief and is_small
    return bound


def _find_template(shape: dict[str, Any], pointer: str) -> _Template:
    if len(text := encode_json_trimmed(shape)) > SHAPE_BYTES_MAX:
        raise _NoShape
    slot = get_slot("filter", text, pointer)
    template: _Template = slot.entry or _parse_template(shape, text, pointer)
    slot.entry = template
    return template


def _parse_template(shape: dict[str, Any], text: bytes, pointer: str) -> _Template:
    filter = parse_filter(shape, pointer).validate_for_request()
    is_plain = not filter.uses_expressions and b'"$regex"' not in text
    filter.is_brief = is_plain and filter.condition_count <= BRIEF_CONDITIONS_MAX
    return _Template(filter, text, is_plain and not filter.is_match_all and filter.fields is not None, b"[]" in text)


def _are_ordinary(values: list[Any]) -> bool:
    """Return whether each value is a non-null scalar, or a tuple of such scalars. They must already be validated."""
    for value in values:
        if type(value) is tuple:
            if None in value:
                return False
        elif type(value) not in SCALAR_TYPES and (type(value) is not dict or tag_of(value) is None):
            return False
    return True


def _extract_values(spec: Any, values: list[Any], depth_left: int) -> dict[str, Any]:
    """Return the shape of a filter, and append its values in the order in which the parser visits them."""
    if type(spec) is not dict or len(spec) > MEMBERS_MAX or len(values) > VALUES_MAX or not depth_left:
        raise _NoShape
    shape: dict[str, Any] = {}
    for name, operand in spec.items():
        if type(operand) in SCALAR_TYPES and name[:1] != "$":
            values.append(operand)
            shape[name] = 0
        elif name == "$expr" and is_small_when_parsed(encode_json(operand), _EXPRESSION_OPERATORS):
            shape[name] = operand
        elif name[:1] == "$":
            if name not in LOGICAL_OPERATORS or type(operand) is not list or len(operand) > MEMBERS_MAX:
                raise _NoShape
            shape[name] = [_extract_values(branch, values, depth_left - 1) for branch in operand]
        elif (type(operand) is not dict or _OPERATORS.isdisjoint(operand)) and _is_value(operand, depth_left):
            values.append(operand)
            shape[name] = 0
        else:
            shape[name] = None if operand is None else _extract_operator_values(operand, values, depth_left)
    return shape


def _extract_operator_values(operators: Any, values: list[Any], depth_left: int) -> dict[str, Any]:
    if type(operators) is not dict or not operators or not depth_left:
        raise _NoShape
    shape: dict[str, Any] = {}
    for name, operand in operators.items():
        if name in COMPARISONS and (type(operand) in SCALAR_TYPES or _is_value(operand, depth_left)):
            values.append(operand)
            shape[name] = 0
        elif name in ("$in", "$nin") and type(operand) is list and len(operand) <= MEMBERS_MAX:
            if not SCALAR_TYPES.issuperset(map(type, operand)) and not all(
                each is None or is_ordinary_scalar(each) for each in operand
            ):
                raise _NoShape
            values.append(tuple(operand))
            shape[name] = []
        elif name == "$all" and type(operand) is list and _is_value(operand, depth_left):
            values += operand
            shape[name] = [0] * len(operand)
        elif name == "$regex" or (name == PATTERN_TAG and len(operators) == 1):
            values.append(operators if name == "$regex" else {"$regex": operators})
            shape["$regex"] = "."
        elif name == "$elemMatch" and type(operand) is dict and not is_value_elem_match(operand):
            shape[name] = _extract_values(operand, values, depth_left - 1)
        elif name in ("$not", "$elemMatch"):
            shape[name] = _extract_operator_values(operand, values, depth_left - 1)
        elif name in _CONSTANT_OPERATORS or (name in COMPARISONS and operand is None):
            shape[name] = operand
        elif name != "$options" or "$regex" not in operators:
            raise _NoShape
    return shape


def _is_value(operand: Any, depth_left: int) -> bool:
    """Return whether an operand is an ordinary scalar, or a short array or object of values without operators."""
    if is_ordinary_scalar(operand):
        return True
    if type(operand) not in (list, dict) or len(operand) > MEMBERS_MAX or not depth_left:
        return False
    if type(operand) is list:
        return all(_is_value(each, depth_left - 1) for each in operand)
    return all(name[:1] != "$" and _is_value(each, depth_left - 1) for name, each in operand.items())


def _bind_values(node: FilterNode, values: Iterator[Any]) -> FilterNode:
    if type(node) is Compare:
        return node if node.value is None else Compare(node.path, node.op, next(values))
    if type(node) is And or type(node) is Or or type(node) is Nor:
        return type(node)(tuple([_bind_values(child, values) for child in node.children]))
    if type(node) is In:
        return In(node.path, next(values))
    if type(node) is Regex:
        bound = parse_regex(node.path, next(values), "")
        if bound.pattern.backtracker is not None:
            # It may fail for a document, and only the full parse knows the pointer for that error.
            raise _NoShape
        return bound
    if type(node) is All:
        return All(node.path, tuple([_bind_values(child, values) for child in node.children]))
    if type(node) is ElemMatch:
        return ElemMatch(node.path, _bind_values(node.child, values), node.is_value)
    return Not(_bind_values(node.child, values)) if type(node) is Not else node
