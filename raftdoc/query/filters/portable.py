"""Decides which filters are portable, meaning safe to run at apply time on every replica: only comparisons and logic.

Different library versions could evaluate a regex, a collation, an expression or a JSON Schema differently. A filter or
update that uses one is evaluated on the node that received the request, and apply checks the document's revision
instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, assert_never

from raftdoc.document.json_writer import encode_json
from raftdoc.document.value import JsonValue
from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.query.filters.ast import (
    All,
    Always,
    And,
    ArraySize,
    BitTest,
    CollatedComparison,
    Compare,
    DocumentNode,
    ElemMatch,
    Exists,
    FilterNode,
    In,
    InRegion,
    Mod,
    Nor,
    Not,
    Or,
    Regex,
    TypeIs,
)
from raftdoc.query.filters.equalities import implied_equalities
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.operators import is_operator_object
from raftdoc.query.filters.shapes import try_parse_by_shape
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS, SHORT_QUERY_LIMITS, is_within_size_limits
from raftdoc.query.values.regex import is_pattern

_EQUALITY_OPERATORS: Final = frozenset({"$eq", "$in", "$all"})
TRIED_CONDITIONS_MAX: Final = 16
"""If a filter is too large for apply, only this many of its conditions are considered. The rest are dropped without
being measured.
"""


def is_portable(node: FilterNode) -> bool:
    """Return whether a filter consists of comparisons and logic only."""
    if isinstance(node, DocumentNode | Regex | CollatedComparison | InRegion):
        return False
    if isinstance(node, BitTest):
        # At apply time, these positions map to the sign bit, even for binary values.
        return not node.far_positions
    if isinstance(node, Always | Compare | In | Exists | TypeIs | ArraySize | Mod):
        return True
    if isinstance(node, Not | ElemMatch):
        return is_portable(node.child)
    if isinstance(node, And | Or | Nor | All):
        return all(is_portable(child) for child in node.children)
    assert_never(node)


def extract_portable_conditions(filter: JsonValue) -> JsonValue:
    """Return the conditions of a filter that every replica evaluates identically, or None if there are none. A document
    that matches the filter also matches the result. Conditions that would make the result too large for apply are
    dropped.
    """
    filter = normalize_filter(filter)
    if filter and is_within_size_limits(filter, SHORT_QUERY_LIMITS) and _is_portable_spec(filter):
        return filter
    conditions = _fit_to_size_limit(list(islice(_iter_conjuncts(filter), SHORT_QUERY_LIMITS.part_count)))
    judged: list[JsonValue] = [condition for condition in conditions if _is_portable_spec(condition)]
    implied: list[JsonValue] = [
        {path: {"$in": values}}
        for condition in conditions
        for path, values in implied_equalities(condition.get("$expr")).items()
        # An expression compares a pattern as a value, but `$in` would run it.
        if len(values) <= FILTER_VALUES_MAX and not any(map(is_pattern, values))
    ]
    if implied and is_within_size_limits({"$and": judged + implied}, PORTABLE_QUERY_LIMITS):
        judged += implied
    return {"$and": judged} if judged else None


def _is_portable_spec(filter: JsonValue) -> bool:
    return is_portable((try_parse_by_shape(filter) or parse_filter(filter, may_search=True)).root)


def _fit_to_size_limit(conditions: list[dict[str, Any]]) -> list[dict[str, JsonValue]]:
    """Return as many conditions as fit within apply's size limit, preferring conditions on
    `_id` (see `_iter_conjuncts`).
    """
    if is_within_size_limits({"$and": [*conditions]}, SHORT_QUERY_LIMITS):
        return conditions
    by_id = [_deduplicate_id_list(each) for each in conditions if "_id" in each]
    kept: list[dict[str, JsonValue]] = []
    for condition in [*by_id, *[each for each in conditions if "_id" not in each]][:TRIED_CONDITIONS_MAX]:
        if is_within_size_limits({"$and": [*kept, condition]}, SHORT_QUERY_LIMITS):
            kept.append(condition)
    return kept


def _deduplicate_id_list(condition: dict[str, Any]) -> dict[str, JsonValue]:
    """Remove duplicates from an `$in` on `_id`. If the list is still too long, it covers every part, so it may be
    dropped.
    """
    match condition:
        case {"_id": {"$in": [*ids]}}:
            distinct: dict[bytes, JsonValue] = {}
            for id in ids:
                distinct[encode_json(id)] = id
                if len(distinct) > FILTER_VALUES_MAX:
                    return condition
            return {"_id": {"$in": [*distinct.values()]}}
    return condition


def _iter_conjuncts(filter: Any) -> Iterator[dict[str, JsonValue]]:
    """Yield the conditions that all have to hold."""
    for name, value in filter.items():
        if name == "$and":
            for part in value:
                yield from _iter_conjuncts(part)
        elif name[:1] != "$" and is_operator_object(value) and value.keys() & _EQUALITY_OPERATORS:
            # On `_id` or a shard key, these operators determined which shards the query was sent to. So they must be
            # kept even if a regex on the same field is dropped.
            for operator in sorted(value.keys() & _EQUALITY_OPERATORS):
                operand = value[operator]
                if operator == "$all":
                    # Safety: an empty list would match nothing.
                    operand = [each for each in operand if not is_pattern(each)] or operand
                yield {name: {operator: operand}}
            if rest := {
                operator: value[operator] for operator in value if operator not in {*_EQUALITY_OPERATORS, "$comment"}
            }:
                yield {name: rest}
        else:
            yield {name: value}
