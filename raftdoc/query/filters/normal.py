"""Rewrites a filter into its normal form, so that later steps need not know the other spellings.

    {"$and": [{"a": {"$eq": 1}}, {"b": {"$in": [2]}}], "$comment": "x"}    {"a": 1, "b": 2}
    {"$expr": {"$eq": ["$a", {"$literal": 1}]}}                            {"a": {"$eq": 1, "$not": {"$type": "array"}}}

The normal form matches the same documents, and an upsert starts from the same document. Conditions keep their order,
because an earlier one may guard an expression that would fail. An invalid filter stays invalid, but the place of its
error may move, so errors must be reported from the original.

Only the node that receives a request normalizes. Apply evaluates a filter as it is in the log.
"""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.types import check_tagged
from raftdoc.errors import InvalidDocument
from raftdoc.primitives.type_tags import BINARY_TAG, DATE_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG, TIMESTAMP_TAG

SCALAR_TYPES: Final = frozenset({str, int, float, bool})
LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
COMPARISONS: Final = frozenset({"$eq", "$ne", "$gt", "$gte", "$lt", "$lte"})
DEPTH_MAX: Final = 16
BRANCHES_MAX: Final = 256
"""A filter with deeper or longer logic is left as it is, so that the parser applies its limits to the original."""

_ORDINARY_TAGS: Final = frozenset({OBJECT_ID_TAG, DATE_TAG, LONG_TAG, BINARY_TAG, DECIMAL_TAG, TIMESTAMP_TAG})
_MERGED_OPERATORS: Final = COMPARISONS | {"$in", "$nin", "$exists"}

_Condition = tuple[str, Any]
"""One field of a filter: its name and its operand."""


class _TooLarge(Exception):
    """The filter exceeds DEPTH_MAX or BRANCHES_MAX."""


def normalize_filter(spec: Any, is_stored: bool = True) -> Any:
    """Return the normal form of a filter, which need not be valid. The argument is not changed.

    `is_stored` means that it tests stored documents. The `_id` of one that a pipeline has computed may be an array.
    """
    if type(spec) is not dict or len(spec) > BRANCHES_MAX:
        return spec
    for name, operand in spec.items():
        if name[:1] == "$" or (type(operand) is dict and _simplify_operators(operand) is not operand):
            try:
                return _normalize(spec, DEPTH_MAX, is_stored)
            except _TooLarge:
                break
    return spec


def is_ordinary_scalar(value: Any) -> bool:
    """Return whether a value is a valid scalar that comparisons and indexes treat like any other value of its type.

    Null, NaN, MinKey, MaxKey and regexes are not.
    """
    if type(value) is not dict:
        return type(value) in SCALAR_TYPES
    if len(value) != 1 or _ORDINARY_TAGS.isdisjoint(value):
        return False
    try:
        check_tagged(value)
    except InvalidDocument:
        return False
    return DECIMAL_TAG not in value or value[DECIMAL_TAG] != "NaN"


def _normalize(spec: dict[str, Any], depth_left: int, is_stored: bool) -> dict[str, Any]:
    if dict not in map(type, spec.values()) and "$" not in "".join(spec):
        return spec
    conditions: list[_Condition] = []
    _collect_conditions(spec, conditions, depth_left, is_stored)
    if "$expr" in dict(conditions):
        conditions = _translate_expressions(conditions, depth_left, is_stored)
    normal: dict[str, Any] = {}
    for name, operand in conditions:
        if name not in normal:
            normal[name] = operand
        elif _can_merge(name, normal[name], operand):
            normal[name] = normal[name] | operand
        else:
            return {"$and": [{name: operand} for name, operand in conditions]}
    return normal


def _can_merge(name: str, first: Any, second: Any) -> bool:
    """Return whether two conditions on a field can share one object of operators."""
    # Below an array, merging would change which condition determines the positional `$`.
    if type(first) is not dict or type(second) is not dict or not first or not second or "." in name or name[:1] == "$":
        return False
    return first.keys().isdisjoint(second) and _MERGED_OPERATORS.issuperset(first | second)


def _collect_conditions(spec: dict[str, Any], conditions: list[_Condition], depth_left: int, is_stored: bool) -> None:
    """Append the conditions that all have to hold."""
    for name, operand in spec.items():
        if name[:1] != "$":
            conditions.append((name, _simplify_operators(operand) if type(operand) is dict else operand))
        elif name in LOGICAL_OPERATORS and type(operand) is list and {*map(type, operand)} == {dict}:
            if not depth_left or len(operand) > BRANCHES_MAX:
                raise _TooLarge
            if name == "$and" or (name == "$or" and len(operand) == 1):
                for branch in operand:
                    _collect_conditions(branch, conditions, depth_left - 1, is_stored)
            else:
                conditions.append((name, [_normalize(branch, depth_left - 1, is_stored) for branch in operand]))
        elif name != "$comment":
            conditions.append((name, operand))


def _simplify_operators(operators: dict[str, Any]) -> Any:
    if len(operators) == 1:
        if "$eq" in operators:
            value = operators["$eq"]
            return value if value is None or is_ordinary_scalar(value) else operators
        if type(listed := operators.get("$in")) is list and len(listed) == 1 and is_ordinary_scalar(listed[0]):
            return listed[0]
    elif "$comment" in operators and _MERGED_OPERATORS.issuperset(operators.keys() - {"$comment"}):
        return _simplify_operators({name: each for name, each in operators.items() if name != "$comment"})
    return operators


def _translate_expressions(conditions: list[_Condition], depth_left: int, is_stored: bool) -> list[_Condition]:
    """Replace each `$expr` by plain conditions, if it has them and no other condition is on their fields.

    A second equality on a field, or within it, would make an upsert fail, which an expression does not.
    """
    taken = {name.partition(".")[0] for name, _ in conditions}
    translated: list[_Condition] = []
    for name, operand in conditions:
        plain = _translate_expression(operand, depth_left, is_stored) if name == "$expr" else None
        if plain and len(fields := dict(plain)) == len(plain) and taken.isdisjoint(fields):
            taken.update(fields)
            translated += plain
        else:
            translated.append((name, operand))
    return translated


def _translate_expression(expression: Any, depth_left: int, is_stored: bool) -> list[_Condition] | None:
    """Return the plain conditions that mean the same as an expression, or None if there are none.

    Only equalities of top-level fields qualify. An inequality also compares values of different types, and a longer
    path may lead through arrays.
    """
    if type(expression) is not dict or len(expression) != 1:
        return None
    ((operator, operands),) = expression.items()
    if type(operands) is not list or len(operands) > BRANCHES_MAX:
        return None
    if operator == "$and" and depth_left:
        conditions: list[_Condition] = []
        for operand in operands:
            if (plain := _translate_expression(operand, depth_left - 1, is_stored)) is None:
                return None
            conditions += plain
        return conditions
    if operator not in ("$eq", "$in") or len(operands) != 2:
        return None
    field, operand = operands[::-1] if operator == "$eq" and not _is_top_level_field(operands[0]) else operands
    listed = [operand] if operator == "$eq" else operand
    if not _is_top_level_field(field) or type(listed) is not list or not 0 < len(listed) <= BRANCHES_MAX:
        return None
    values = [*map(_literal_of, listed)]
    if None in values:
        return None
    operators = {"$eq": values[0]} if len(values) == 1 else {"$in": values}
    # A plain condition also matches the elements of an array. A stored id is never one.
    if is_stored and field == "$_id":
        return [("_id", _simplify_operators(operators))]
    return [(field[1:], operators | {"$not": {"$type": "array"}})]


def _is_top_level_field(operand: Any) -> bool:
    return type(operand) is str and operand[:1] == "$" and operand[1:].replace("-", "_").isidentifier()


def _literal_of(operand: Any) -> Any:
    """Return the value of an expression that is an ordinary scalar, or else None."""
    if type(operand) is dict and operand.keys() == {"$literal"}:
        operand = operand["$literal"]
    elif type(operand) is str and operand[:1] == "$":
        return None
    return operand if is_ordinary_scalar(operand) else None
