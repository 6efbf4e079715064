"""Decides what may run inside apply on every replica: comparisons and logic, and nothing that a library decides.

Another version of a library could evaluate a regular expression, an expression or a JSON Schema differently. A filter
or an update that has one is evaluated on the node that received the request, and apply checks the revision instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, assert_never

from raftdoc.document.value import JsonValue
from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.query.filters.ast import (
    All,
    Always,
    And,
    Bits,
    Compare,
    ElemMatch,
    Exists,
    ExprMatch,
    In,
    Mod,
    Node,
    Nor,
    Not,
    Or,
    Regex,
    SchemaMatch,
    Size,
    TypeIs,
)
from raftdoc.query.filters.equalities import equalities
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import fits
from raftdoc.query.values.regex import is_pattern

_NAMING: Final = frozenset({"$eq", "$in", "$all"})


def is_portable(node: Node) -> bool:
    """Return whether a filter consists of comparisons and logic only."""
    if isinstance(node, Regex | ExprMatch | SchemaMatch):
        return False
    if isinstance(node, Always | Compare | In | Exists | TypeIs | Size | Mod | Bits):
        return True
    if isinstance(node, Not | ElemMatch):
        return is_portable(node.child)
    if isinstance(node, And | Or | Nor | All):
        return all(is_portable(child) for child in node.children)
    assert_never(node)


def portable_part(filter: JsonValue) -> JsonValue:
    """Return the conditions of a filter that every replica evaluates alike: a document that matches the filter matches
    them too. None: it has no such conditions."""
    if filter and is_portable(parse_filter(filter).root):
        return filter
    conditions = list(_conditions(filter))
    judged: list[JsonValue] = [condition for condition in conditions if is_portable(parse_filter(condition).root)]
    implied: list[JsonValue] = [
        {path: {"$in": values}}
        for condition in conditions
        for path, values in equalities(condition.get("$expr")).items()
        if len(values) <= FILTER_VALUES_MAX
    ]
    if implied and fits({"$and": judged + implied}, for_apply=True):
        judged += implied
    return {"$and": judged} if judged else None


def _conditions(filter: Any) -> Iterator[dict[str, JsonValue]]:
    """Yield the conditions that all have to hold."""
    for name, value in filter.items():
        if name == "$and":
            for part in value:
                yield from _conditions(part)
        elif name == "_id" and isinstance(value, dict) and value.keys() & _NAMING:
            # These operators have chosen the parts that a query asked, so they must not go with a pattern beside them.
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
