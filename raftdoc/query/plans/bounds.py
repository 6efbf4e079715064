"""Turns the conditions of a filter into intervals for their paths: the ranges of an index that have to be read.

The intervals of a condition contain the key of at least one entry of each matching document. They may contain other
keys too, in which case the filter must test each document. The conditions on one path may be matched by different array
elements, so the planner, which knows where arrays are, decides whether their intervals may be intersected. This module
intersects only conditions that `$elemMatch` binds to one plain value.
"""

from __future__ import annotations

import re
from functools import reduce
from typing import Final, Literal, NamedTuple

from raftdoc.document.key import ascending_key
from raftdoc.document.order import rank_of
from raftdoc.document.path import Path, is_array_index
from raftdoc.document.tagged import regex_value
from raftdoc.document.text_key import encode_text
from raftdoc.document.types import KEY_NUMBER, RANK_ARRAY, RANK_MAX_KEY, RANK_MIN_KEY, VALUE_TYPES
from raftdoc.document.value import JsonValue
from raftdoc.query.filters.ast import (
    All,
    And,
    Compare,
    ElemMatch,
    Exists,
    ExprMatch,
    FilterNode,
    In,
    Not,
    Regex,
    TypeIs,
)
from raftdoc.query.plans.intervals import (
    EMPTY_ARRAY_INTERVAL,
    FULL_INTERVAL,
    NAN_INTERVAL,
    NULL_INTERVAL,
    Interval,
    Intervals,
    PointIntervals,
    are_points,
    complement,
    contains,
    inequality_interval,
    intersection,
    interval_around_key,
    merge_intervals,
    point_interval,
    point_intervals,
    prefix_interval,
)

_TYPE_KEY_PREFIXES: Final = {"number": bytes([KEY_NUMBER])} | {
    each.name: bytes([each.key_byte]) for each in VALUE_TYPES if each.rank != RANK_ARRAY
}
"""The first byte of the keys of each type. An index has the elements of an array, not the array."""
_KEY_PROVABLE_TYPES: Final = frozenset(
    {"number", "string", "binData", "objectId", "bool", "date", "timestamp", "regex"}
)
"""The types for which the first byte of a key proves the type."""
_REGEX_PREFIX_PATTERN: Final = re.compile(r"(?:\^|\\A)([^\x00-\x1f#$()*+.?\[\\\]^`{|}\x7f\U00010000-\U0010ffff]+)")
_OPTIONAL_QUANTIFIER_TOKENS: Final = ("*", "?", "{", "(?", r"\Q", r"\E")
"""These tokens can make the preceding character optional: a quantifier also applies across a comment, flags or an empty
quotation.
"""
CASELESS_RANGES_MAX: Final = 32
"""Five letters leave few other strings in the ranges, and each range costs a seek."""
_NON_ASCII_CASES: Final = {"k": "\N{KELVIN SIGN}", "s": "\N{LATIN SMALL LETTER LONG S}"}
"""The only other characters that equal an ASCII letter under Unicode's simple case folding."""


class PathCondition(NamedTuple):
    path: Path
    intervals: Intervals
    is_exact: bool
    """If there is no array on the path, the intervals contain exactly the matching values."""
    implies_presence: bool
    """Only documents with a value at the path match it."""
    with_arrays: Literal["exact", "wider", "wrong"] = "wider"
    """How the intervals behave if the path has arrays. "exact": exactly the matching documents have an entry in them.
    "wider": other documents may have one too. "wrong": a matching document may have none.
    """
    is_of_branches: bool = False
    """Whether the condition was derived from an `$or`."""
    element: ElemMatch | None = None
    """The `$elemMatch` that binds this condition to a field of a single array element, if any."""


class Conjunction(NamedTuple):
    conditions: tuple[PathCondition, ...]
    is_whole: bool
    """Whether the conditions are equivalent to the whole filter."""


UNKNOWN_CONJUNCTION: Final = Conjunction((), False)


def conjunction_of(root: FilterNode) -> Conjunction:
    """Return the conditions that hold for every document that a filter matches, with arrays or without."""
    conditions: list[PathCondition] = []
    is_whole = _collect_conditions(root, conditions)
    return Conjunction(tuple(conditions), is_whole)


def negation_of(node: FilterNode) -> Conjunction:
    """Return the condition for the documents that a node does not match, if the node restricts only one path."""
    if isinstance(node, Exists):
        return conjunction_of(Not(node))
    if isinstance(node, TypeIs) and node.is_array_test:
        # It holds for all entries of an index that has no arrays on this path.
        return Conjunction((PathCondition(node.path, (FULL_INTERVAL,), True, False),), True)
    conditions, is_whole = conjunction_of(node)
    if not is_whole or len({each.path for each in conditions}) != 1:
        return UNKNOWN_CONJUNCTION
    first, *others = conditions
    matched = reduce(intersection, [each.intervals for each in conditions])
    # If the node is exact for arrays, no element of a non-matching document matches, so all its entries lie outside the
    # intervals.
    holds_for_arrays = not others and first.with_arrays == "exact"
    # A missing field equals null, so excluding null implies presence. That fails for a longer path, which may hit an
    # empty array.
    implies_presence = len(first.path) == 1 and contains(matched, (NULL_INTERVAL,))
    negated = PathCondition(
        first.path, complement(matched), True, implies_presence, "wider" if holds_for_arrays else "wrong"
    )
    return Conjunction((negated,), True)


def plain_intervals(node: Compare | In) -> Intervals:
    """Return the intervals of a comparison with ordinary scalars: see `normal.is_ordinary_scalar`."""
    if isinstance(node, In) or node.op == "$eq":
        return PointIntervals(node.index_keys if isinstance(node, In) else [ascending_key(node.value)])
    return (inequality_interval(node.op, node.value),)


def selectivity_sort_key(condition: PathCondition) -> tuple[bool, bool, int]:
    """Return a key that sorts the conditions first that probably match few values."""
    intervals = condition.intervals
    return intervals == (FULL_INTERVAL,), not are_points(intervals), len(intervals)


def intervals_for_types(node: TypeIs) -> Intervals | None:
    """Return intervals whose values all have one of the node's types, or None if keys cannot prove any of them."""
    known = node.aliases & _KEY_PROVABLE_TYPES
    return merge_intervals([interval_around_key(_TYPE_KEY_PREFIXES[alias]) for alias in known]) if known else None


def _collect_conditions(node: FilterNode, conditions: list[PathCondition]) -> bool:
    """Add the conditions of a node. Return whether they are equivalent to it."""
    if isinstance(node, (And, All)):
        # No short-circuit: every child must add its conditions.
        wholes = [_collect_conditions(child, conditions) for child in node.children]
        return all(wholes)
    if isinstance(node, ExprMatch):
        for child in node.implied:
            _collect_conditions(child, conditions)
        return False
    if isinstance(node, ElemMatch) and not node.is_value:
        below_it = conjunction_of(node.child)
        # A number may be a position in an element that is an array itself. Indexes do not enter such elements.
        conditions += [
            _elem_match_condition(node, inner) for inner in below_it.conditions if not is_array_index(inner.path[0])
        ]
        return False
    condition = _node_to_condition(node)
    if condition is not None:
        conditions.append(condition)
    return condition is not None and condition.is_exact


def _elem_match_condition(node: ElemMatch, inner: PathCondition) -> PathCondition:
    # A longer path may lead through another array, whose elements the node does not bind.
    is_member = len(inner.path) == 1 and not any(map(is_array_index, node.path))
    element = node if is_member else None
    return PathCondition(node.path + inner.path, inner.intervals, False, inner.implies_presence, element=element)


def _node_to_condition(node: FilterNode) -> PathCondition | None:
    match node:
        case Compare(path, "$eq", value) if value is not None and not isinstance(value, list):
            return _exact_condition(path, PointIntervals([ascending_key(value)]), has_null=False)
        case Compare(path, op, value):
            intervals = _comparison_intervals(node, is_element=False)
            has_null = value is None and op in ("$eq", "$gte", "$lte")
            if isinstance(value, list) or (op != "$eq" and _is_min_or_max_key(value)):
                return PathCondition(path, intervals, False, not contains(intervals, (NULL_INTERVAL,)))
            return _exact_condition(path, intervals, has_null=has_null)
        case In(path, values):
            kinds = set(map(type, values))
            if list not in kinds:
                return _exact_condition(path, PointIntervals(node.index_keys), has_null=type(None) in kinds)
            intervals = merge_intervals(
                [interval for value in values for interval in _equality_intervals(value, is_element=False)]
            )
            return PathCondition(path, intervals, False, not contains(intervals, (NULL_INTERVAL,)))
        case Exists(path):
            return PathCondition(path, (FULL_INTERVAL,), False, True)
        case Not(Exists(path)):
            return PathCondition(path, (NULL_INTERVAL,), False, False)
        case TypeIs(path, aliases) if aliases <= _TYPE_KEY_PREFIXES.keys():
            return PathCondition(
                path,
                merge_intervals([interval_around_key(_TYPE_KEY_PREFIXES[alias]) for alias in sorted(aliases)]),
                False,
                True,
            )
        case Regex(path, pattern):
            strings = _regex_prefix_interval(node)
            if pattern.prefix is not None and strings.low.key == _TYPE_KEY_PREFIXES["string"] + pattern.prefix.encode():
                same_regex = point_interval(regex_value(pattern.source, "".join(sorted(set(pattern.options)))))
                return _exact_condition(path, (strings, same_regex), has_null=False)
            return PathCondition(path, (strings, _stored_regex_interval(node)), False, True)
        case ElemMatch(path, child, True):
            return PathCondition(path, _element_intervals(child), False, True)
    return None


def _exact_condition(path: Path, intervals: Intervals, *, has_null: bool) -> PathCondition:
    # With arrays, null and numeric path components are not exact: an index stores null for an element without the path,
    # and interprets numbers as array indexes differently from a filter.
    is_same_with_arrays = not has_null and not any(map(is_array_index, path))
    return PathCondition(path, intervals, True, not has_null, "exact" if is_same_with_arrays else "wider")


def _element_intervals(child: FilterNode) -> Intervals:
    """Return the intervals for one element that matches the whole child."""
    intervals: Intervals = (FULL_INTERVAL,)
    for part in child.children if isinstance(child, And) else (child,):
        if isinstance(part, Compare):
            intervals = intersection(intervals, _comparison_intervals(part, is_element=True))
        elif isinstance(part, In):
            wanted = merge_intervals(
                [interval for value in part.values for interval in _equality_intervals(value, is_element=True)]
            )
            intervals = intersection(intervals, wanted)
    return intervals


def _comparison_intervals(node: Compare, *, is_element: bool) -> Intervals:
    value, op = node.value, node.op
    if op == "$eq":
        return _equality_intervals(value, is_element=is_element)
    if value is None or (isinstance(value, dict) and point_interval(value) == NAN_INTERVAL):
        # Nothing is greater or less than these.
        return (point_interval(value),) if op in ("$gte", "$lte") else ()
    if _is_min_or_max_key(value) and (rank_of(value) == RANK_MIN_KEY) == (op in ("$gt", "$gte")):
        # An array that has only MinKey is itself greater than MinKey.
        return (FULL_INTERVAL,)
    if _is_min_or_max_key(value):
        return (point_interval(value),) if op in ("$gte", "$lte") else ()
    if isinstance(value, list):
        # The condition compares a whole array, but the index only has its elements.
        return (FULL_INTERVAL,)
    return plain_intervals(node)


def _is_min_or_max_key(value: JsonValue) -> bool:
    return rank_of(value) in (RANK_MIN_KEY, RANK_MAX_KEY)


def _equality_intervals(value: JsonValue, *, is_element: bool) -> Intervals:
    if not isinstance(value, list) or is_element:
        return point_intervals([value])
    # An array is found under its first element, but an array nested in another array is indexed under its own key.
    return merge_intervals([point_interval(value[0]) if value else EMPTY_ARRAY_INTERVAL, point_interval(value)])


def _stored_regex_interval(node: Regex) -> Interval:
    """Return the interval of stored regexes with the same source. The filter compares their options."""
    return prefix_interval(_TYPE_KEY_PREFIXES["regex"] + encode_text(node.pattern.source))


def _regex_prefix_interval(node: Regex) -> Interval:
    text = "" if "i" in node.pattern.options else required_prefix(node)
    return prefix_interval(b"\x30" + text.encode()) if text else interval_around_key(b"\x30")


def required_prefix(node: Regex) -> str:
    """Return literal text with which every match begins, if case is not ignored. It may be empty."""
    source = node.pattern.source
    prefix = _REGEX_PREFIX_PATTERN.match(source)
    if prefix is None or "|" in source or set(node.pattern.options) & set("mx"):
        return ""
    return prefix[1][:-1] if source.startswith(_OPTIONAL_QUANTIFIER_TOKENS, prefix.end()) else prefix[1]


def caseless_prefix_conjunction(node: Regex) -> Conjunction:
    """Return the condition of a case-insensitive regex, with a range for each spelling of its first ASCII letters."""
    spellings = [""]
    for character in required_prefix(node) if node.pattern.backtracker is None else "":
        cases = {character.lower(), character.upper(), *_NON_ASCII_CASES.get(character.lower(), "")}
        if not character.isascii() or len(spellings) * len(cases) > CASELESS_RANGES_MAX:
            break
        spellings = [before + case for before in spellings for case in sorted(cases)]
    if spellings == [""]:
        return conjunction_of(node)
    intervals = [prefix_interval(b"\x30" + text.encode()) for text in spellings]
    return Conjunction((PathCondition(node.path, (*intervals, _stored_regex_interval(node)), False, True),), False)
