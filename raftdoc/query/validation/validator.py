"""A validator: a filter that every document of a collection has to match.

Each replica evaluates the validator when it applies a write. So it may contain only what all replicas evaluate
identically: no randomness, no time zones, no Unicode tables, no platform-dependent rounding, and only the regular
expressions that a schema may use. The behavior of the operators listed here must not change without a new cluster
version. The collection's default collation is allowed: its id index pins one ICU version for all replicas.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any, Final

from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, InvalidRequest
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.filters.ast import ExprMatch, InRegion
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.query.validation.patterns import compile_schema_pattern
from raftdoc.query.values.regex import Pattern

ALLOWED_EXPR_OPERATORS: Final = frozenset(
    {
        "$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$cmp", "$and", "$or", "$not", "$cond", "$ifNull", "$switch",
        "$let", "$literal", "$type", "$isArray", "$isNumber", "$getField",
        "$add", "$subtract", "$multiply", "$divide", "$mod", "$abs", "$ceil", "$floor", "$sum", "$avg", "$min", "$max",
        "$size", "$in", "$arrayElemAt", "$first", "$last", "$slice", "$indexOfArray", "$concatArrays", "$map",
        "$filter", "$objectToArray", "$allElementsTrue", "$anyElementTrue",
        "$setEquals", "$setIsSubset", "$setUnion", "$setIntersection", "$setDifference",
        "$concat", "$strLenBytes", "$strLenCP", "$substrCP", "$indexOfCP", "$split",
    }
)  # fmt: skip
"""The operators that `$expr` may use in a validator."""
PATTERN_OPTIONS: Final = frozenset("ims")


def compile_validator(spec: JsonValue, pointer: str) -> Filter:
    """Return the filter of a validator.

    Raises:
        InvalidQuery: it is not a filter, or replicas could decide it differently.
    """
    parsed = parse_filter(spec, pointer, limits=SHORT_QUERY_LIMITS).validate_for_request()
    for part in _iter_restricted_nodes(parsed.root):
        if isinstance(part, Pattern):
            _check_pattern(part, pointer)
        elif isinstance(part, InRegion):
            detail = "a validator cannot test shapes, because replicas could round differently"
            raise InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)
        elif name := next((each for each in _iter_operators(part.spec) if each not in ALLOWED_EXPR_OPERATORS), None):
            detail = f"a validator cannot use {name}, because replicas could compute it differently"
            raise InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)
    return parsed


def _iter_restricted_nodes(node: Any) -> Iterator[Pattern | ExprMatch | InRegion]:
    """Yield the patterns, expressions and regions anywhere in a parsed filter, also in a schema."""
    left = [node]
    while left:
        each = left.pop()
        if isinstance(each, Pattern | ExprMatch | InRegion):
            yield each
        elif is_dataclass(each):
            left += [getattr(each, field.name) for field in fields(each)]
        elif isinstance(each, tuple | dict):
            left += each.values() if isinstance(each, dict) else each


def _iter_operators(spec: JsonValue) -> Iterator[str]:
    if isinstance(spec, list):
        for element in spec:
            yield from _iter_operators(element)
    elif isinstance(spec, dict) and tag_of(spec) is None:
        for name, operand in spec.items():
            if name.startswith("$"):
                yield name
            if name != "$literal":
                yield from _iter_operators(operand)


def _check_pattern(pattern: Pattern, pointer: str) -> None:
    try:
        compile_schema_pattern(pattern.source, pointer)
    except InvalidRequest as error:
        raise InvalidQuery(error.detail, pointer=pointer, mongo_code=BAD_VALUE) from None
    is_folded_by_table = "i" in pattern.options and not pattern.source.isascii()
    if pattern.backtracker is not None or is_folded_by_table or not PATTERN_OPTIONS.issuperset(pattern.options):
        detail = "a pattern in a validator can only have the options m and s, and i if it is ASCII"
        raise InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)
