"""Decides what may run inside apply on every replica: comparisons and logic, and nothing that a library decides.

Another version of a library could evaluate a pattern, a collation, an expression or a JSON Schema differently. A filter
or an update that has one is evaluated on the node that received the request, and apply checks the revision instead.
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
    Bits,
    Collated,
    Compare,
    ElemMatch,
    Exists,
    ExprMatch,
    In,
    InRegion,
    Mod,
    Near,
    Nearest,
    Node,
    Nor,
    Not,
    Or,
    Regex,
    SchemaMatch,
    Size,
    Text,
    TypeIs,
)
from raftdoc.query.filters.equalities import equalities
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import PORTABLE, SHORT, fits
from raftdoc.query.values.regex import is_pattern

_NAMING: Final = frozenset({"$eq", "$in", "$all"})
TRIED_CONDITIONS_MAX: Final = 16
"""This many conditions of a filter that is too long for apply are examined. The others are left out unmeasured."""


def is_portable(node: Node) -> bool:
    """Return whether a filter consists of comparisons and logic only."""
    if isinstance(node, Regex | ExprMatch | SchemaMatch | Collated | Text | Nearest | InRegion | Near):
        return False
    if isinstance(node, Bits):
        # Apply takes the last bit of a number for these, also in binary data.
        return not node.far_positions
    if isinstance(node, Always | Compare | In | Exists | TypeIs | Size | Mod):
        return True
    if isinstance(node, Not | ElemMatch):
        return is_portable(node.child)
    if isinstance(node, And | Or | Nor | All):
        return all(is_portable(child) for child in node.children)
    assert_never(node)


def portable_part(filter: JsonValue) -> JsonValue:
    """Return the conditions of a filter that every replica evaluates alike: a document that matches the filter matches
    them too. None: it has no such conditions. Conditions that would make the result too long for apply are left out."""
    if filter and fits(filter, SHORT) and _is_portable_spec(filter):
        return filter
    conditions = _short(list(islice(_conditions(filter), SHORT.part_count)))
    judged: list[JsonValue] = [condition for condition in conditions if _is_portable_spec(condition)]
    implied: list[JsonValue] = [
        {path: {"$in": values}}
        for condition in conditions
        for path, values in equalities(condition.get("$expr")).items()
        # An expression compares a pattern as a value, but `$in` would run it.
        if len(values) <= FILTER_VALUES_MAX and not any(map(is_pattern, values))
    ]
    if implied and fits({"$and": judged + implied}, PORTABLE):
        judged += implied
    return {"$and": judged} if judged else None


def _is_portable_spec(filter: JsonValue) -> bool:
    return is_portable(parse_filter(filter, may_search=True).root)


def _short(conditions: list[dict[str, Any]]) -> list[dict[str, JsonValue]]:
    """Return as many conditions as apply takes together. Those of the id come first: see `_conditions`."""
    if fits({"$and": [*conditions]}, SHORT):
        return conditions
    by_id = [_without_repeats(each) for each in conditions if "_id" in each]
    kept: list[dict[str, JsonValue]] = []
    for condition in [*by_id, *[each for each in conditions if "_id" not in each]][:TRIED_CONDITIONS_MAX]:
        if fits({"$and": [*kept, condition]}, SHORT):
            kept.append(condition)
    return kept


def _without_repeats(condition: dict[str, Any]) -> dict[str, JsonValue]:
    """Return a condition on the id. If its list is still too long, it names every part, and so may be left out."""
    match condition:
        case {"_id": {"$in": [*ids]}}:
            distinct: dict[bytes, JsonValue] = {}
            for id in ids:
                distinct[encode_json(id)] = id
                if len(distinct) > FILTER_VALUES_MAX:
                    return condition
            return {"_id": {"$in": [*distinct.values()]}}
    return condition


def _conditions(filter: Any) -> Iterator[dict[str, JsonValue]]:
    """Yield the conditions that all have to hold."""
    for name, value in filter.items():
        if name == "$and":
            for part in value:
                yield from _conditions(part)
        elif name == "_id" and isinstance(value, dict) and value.keys() & _NAMING:
            # These operators have chosen the shards that a query asked, so they must stay when a pattern beside them is
            # dropped.
            for operator in sorted(value.keys() & _NAMING):
                operand = value[operator]
                if operator == "$all":
                    # Safety: an empty list would match nothing.
                    operand = [each for each in operand if not is_pattern(each)] or operand
                yield {name: {operator: operand}}
            if rest := {operator: value[operator] for operator in value if operator not in {*_NAMING, "$comment"}}:
                yield {name: rest}
        else:
            yield {name: value}
