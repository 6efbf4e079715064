"""The claims of a token as variables of row filters: `{"team": {"$in": "$user.claims.teams"}}`.

Safety: whoever holds a token may have chosen its claims. So only a string, number or boolean is ever inserted into a
filter, or an array of these as the operand of `$in`, `$nin` or `$all`. A claim with any other value counts as missing.

A condition on a missing claim is *unknown*, as a comparison with NULL is in SQL, and a filter grants only the documents
for which it is true. Filters have no such third value. So an unknown condition is taken as false where a match would
grant access (`is_positive`), and as true under a negation. The functions below return None for such a condition, and
simplify the filter around it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

from raftdoc.limits import INTEGER_MAX
from raftdoc.primitives.type_tags import TAGS

USER_NAME_VARIABLE: Final = "$user.name"
CLAIM_PREFIX: Final = "$user.claims."
NO_DOCUMENTS: Final[dict[str, Any]] = {"_id": {"$in": []}}

_REFERENCE: Final = re.compile(r"\$\$?[A-Za-z_]")
"""Begins a variable such as `$$NOW`, or a field path. Earlier releases stored grants with these."""
_CLAIM_VARIABLE: Final = re.compile(r"\$user\.claims\.[^\s.](\S*[^\s.])?")
_COMPARISONS: Final = frozenset({"$eq", "$ne", "$gt", "$gte", "$lt", "$lte"})
_LIST_OPERATORS: Final = frozenset({"$in", "$nin", "$all"})
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
_NEGATIONS: Final = frozenset({"$nor", "$not", "$nin"})
_NOT_FIELD_OPERATORS: Final = TAGS | _LOGICAL_OPERATORS | {"$ref", "$id", "$db"}

_Conditions: TypeAlias = "dict[str, Any] | None"
"""The fields of a filter, or the operators of one field. None if they are unknown."""


def iter_claim_variables(filter: object) -> Iterator[str]:
    """Yield the claim variables that occur in a filter."""
    if isinstance(filter, dict | list):
        for value in filter.values() if isinstance(filter, dict) else filter:
            yield from iter_claim_variables(value)
    elif isinstance(filter, str) and is_claim_variable(filter):
        yield filter


def is_claim_variable(text: str) -> bool:
    return _CLAIM_VARIABLE.fullmatch(text) is not None


def look_up_claim(claims: object, variable: str) -> Any:
    """Return the value of a claim variable, or None if the claim is missing or cannot be used in a filter.

    A dot leads into a nested object, but names such as `https://example.com/teams` contain dots too. So at each level,
    the longest name that exists is taken.
    """
    value, parts = claims, variable.removeprefix(CLAIM_PREFIX).split(".")
    while parts:
        fields = value if isinstance(value, dict) else {}
        length = next((n for n in range(len(parts), 0, -1) if ".".join(parts[:n]) in fields), 0)
        if not length:
            return None
        value, parts = fields[".".join(parts[:length])], parts[length:]
    return value if all(map(is_scalar, value if isinstance(value, list) else [value])) else None


def is_scalar(value: object) -> bool:
    # A larger integer has been rounded by the parser, so it could equal the id of another user.
    return isinstance(value, str) or (isinstance(value, int | float) and abs(value) <= INTEGER_MAX)


def has_claims(values: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Return whether each claim equals its wanted value, or is an array that contains it."""

    def has_claim(value: Any, expected: Any) -> bool:
        items = value if isinstance(value, list) else [value]
        # In Python, 1 equals True.
        return any(item == expected and isinstance(item, bool) == isinstance(expected, bool) for item in items)

    return all(has_claim(values.get(variable), expected) for variable, expected in wanted.items())


def bind_claims(filter: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    """Return a filter with each variable replaced by its value. `values` holds results of `look_up_claim`."""

    def get_value(variable: str, is_list: bool) -> Any:
        value = values.get(variable)
        if isinstance(value, list):
            return value if is_list else None
        # Some providers send a list of one as its only element.
        return [value] if is_list and value is not None else value

    bound = _Binder(get_value).bind(filter, is_positive=True)
    return NO_DOCUMENTS if bound is None else bound


def bind_placeholders(filter: dict[str, Any]) -> dict[str, Any]:
    """Return a filter with arbitrary values for its variables, for validation. A misplaced variable stays as it is."""

    def get_value(variable: str, is_list: bool) -> Any:
        return ([""] if is_list else "") if _is_user_variable(variable) else variable

    bound = _Binder(get_value).bind(filter, is_positive=True)
    assert bound is not None, filter
    return bound


class _Binder:
    """Replaces variables. Whatever is not a valid filter is left as it is, for the parser to reject."""

    def __init__(self, get_value: Callable[[str, bool], Any]) -> None:
        """`get_value(variable, is_list)` returns None if the variable has no value of the required form."""
        self._get_value = get_value

    def bind(self, conditions: dict[str, Any], *, is_positive: bool) -> _Conditions:
        """Bind a filter, or the operators of a field. Both are conjunctions."""
        if not conditions:
            return conditions
        parts = [self._bind_one(name, operand, is_positive=is_positive) for name, operand in conditions.items()]
        if None in parts:
            # A comment is no condition, and must not be all that remains.
            parts = [part for part in parts if part is None or "$comment" not in part]
        known = _drop_unknown(parts, needs_all=is_positive)
        return known and {name: operand for part in known for name, operand in part.items()}

    def _bind_one(self, name: str, operand: Any, *, is_positive: bool) -> _Conditions:
        is_positive ^= name in _NEGATIONS
        is_field = not name.startswith("$")
        bound: Any
        if name in _LOGICAL_OPERATORS | _LIST_OPERATORS and isinstance(operand, list) and operand:
            bound = self._bind_list(name, operand, is_positive=is_positive)
        elif isinstance(operand, dict) and (name in ("$not", "$elemMatch") or (is_field and _has_operators(operand))):
            bound = self.bind(operand, is_positive=is_positive)
        elif (is_field or name in _COMPARISONS) and _is_variable(
            operand, must_equal=is_positive and (is_field or name == "$eq")
        ):
            bound = self._get_value(operand, False)
        elif _is_variable(operand, must_equal=False) and operand != USER_NAME_VARIABLE and name in _LIST_OPERATORS:
            bound = self._get_value(operand, True)
        else:
            return {name: operand}
        return None if bound is None else {name: bound}

    def _bind_list(self, name: str, items: list[Any], *, is_positive: bool) -> list[Any] | None:
        """Bind the branches of a logical operator, or the values of a list operator."""

        def bind_item(item: Any) -> list[Any] | None:
            if isinstance(item, dict) and (name in _LOGICAL_OPERATORS or (name == "$all" and "$elemMatch" in item)):
                bound = self.bind(item, is_positive=is_positive)
            elif _is_variable(item, must_equal=is_positive) and name in _LIST_OPERATORS:
                bound = self._get_value(item, False)
            else:
                return [item]
            return None if bound is None else [bound]

        is_conjunction = name in ("$and", "$all")
        known = _drop_unknown([*map(bind_item, items)], needs_all=is_conjunction == is_positive)
        return known and [item for (item,) in known]


def _drop_unknown(parts: Sequence[Any], *, needs_all: bool) -> Any:
    """Return the known parts of a conjunction or disjunction, or None if the unknown parts decide it."""
    known = [part for part in parts if part is not None]
    return None if not known or (needs_all and len(known) < len(parts)) else known


def _is_user_variable(text: str) -> bool:
    # `$user.name` is still in a filter only if the caller is a visitor, who has no name.
    return text == USER_NAME_VARIABLE or is_claim_variable(text)


def _is_variable(value: object, *, must_equal: bool) -> bool:
    """Return whether an operand stands for another value. `must_equal` means that only an equal value is granted.

    Safety: any other comparison with a literal `$author` or `$$NOW` would grant nearly everything, so these count as
    missing. In an equality, a string such as `$pageview` is harmless, and may be meant literally.
    """
    if not isinstance(value, str) or _REFERENCE.match(value) is None:
        return False
    return not must_equal or value.startswith("$$") or _is_user_variable(value)


def _has_operators(value: dict[str, Any]) -> bool:
    first = next(iter(value), "")
    return first.startswith("$") and first not in _NOT_FIELD_OPERATORS
