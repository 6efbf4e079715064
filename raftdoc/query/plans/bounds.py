"""Turns a filter into intervals for its paths: the ranges of an index that have to be read.

Only the conjunction at the top of a filter is used. The intervals of a condition contain the key of at least one entry
of each matching document. They may contain other keys, because the filter tests every document again. Different
elements of an array may match the conditions on one path. The planner decides whether their intervals may be
intersected, because it knows where arrays are. Here, only conditions that `$elemMatch` binds to one plain value are
intersected. An `$or` in that conjunction restricts the paths that all its branches restrict.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftdoc.document.path import Path, is_index
from raftdoc.document.value import JsonValue
from raftdoc.query.filters.ast import All, And, Compare, ElemMatch, Exists, ExprMatch, In, Node, Not, Or, Regex, TypeIs
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.intervals import (
    EMPTY_ARRAY,
    EVERYTHING,
    NULL,
    Interval,
    Intervals,
    above,
    around,
    beginning,
    below,
    contains,
    intersection,
    point,
    union,
)

_TYPE_TAGS: Final = {
    "null": b"\x10",
    "double": b"\x20",
    "int": b"\x20",
    "long": b"\x20",
    "decimal": b"\x20",
    "number": b"\x20",
    "string": b"\x30",
    "object": b"\x40",
    "binData": b"\x60",
    "objectId": b"\x68",
    "bool": b"\x70",
    "date": b"\x78",
}
_PREFIX: Final = re.compile(r"(?:\^|\\A)([^\x00-\x1f#$()*+.?\[\\\]^`{|}\x7f\U00010000-\U0010ffff]+)")
LISTS_MAX: Final = 8
SHORT_LIST: Final = 8
"""After this many conditions, a longer list is left to the filter, because each of its values would have to be
encoded."""
_AFTER_OPTIONAL: Final = ("*", "?", "{", "(?", r"\Q", r"\E")
"""The character before these may be missing: a quantifier also reaches over a comment, flags or an empty quotation."""


class Condition(NamedTuple):
    path: Path
    intervals: Intervals
    is_exact: bool
    """If there is no array on the path, the intervals contain exactly the matching values."""
    implies_presence: bool
    """Only documents with a value at the path match it."""
    is_of_branches: bool = False
    """It follows from an `$or`."""


class Conjunction(NamedTuple):
    conditions: tuple[Condition, ...]
    is_whole: bool
    """Whether the conditions are equivalent to the whole filter."""


def conjunction_of(root: Node) -> Conjunction:
    """Return the conditions of a filter."""
    conditions: list[Condition] = []
    is_whole = _collect(root, conditions)
    return Conjunction(tuple(conditions), is_whole)


def conjunction_with_branches(filter: Filter) -> Conjunction:
    """Return the conditions of a filter, and then those that follow from its first LISTS_MAX `$or`s.

    The `$or` of a user's grants does not count. It can be long, and a brief query is planned on the loop.
    """
    plain = conjunction_of(filter.root)
    common = [condition for node in islice(_ors(filter.own), LISTS_MAX) for condition in _common(node)]
    return Conjunction((*plain.conditions, *common), plain.is_whole)


def width(condition: Condition) -> tuple[bool, bool, int]:
    """Return a key that sorts the conditions first that probably match few values."""
    intervals = condition.intervals
    return intervals == (EVERYTHING,), not all(interval.is_point for interval in intervals), len(intervals)


def _ors(node: Node) -> Iterator[Or]:
    if isinstance(node, Or):
        yield node
    elif isinstance(node, And):
        for child in node.children:
            yield from _ors(child)


def _common(node: Or) -> Iterator[Condition]:
    """Yield a condition for each path that all branches restrict."""
    by_path: dict[Path, list[Condition]] = {}
    for child in node.children:
        # Safety: different elements may meet the conditions on one path, so only the narrowest one counts.
        own = {each.path: each for each in sorted(conjunction_of(child).conditions, key=width, reverse=True)}
        for path, condition in own.items():
            by_path.setdefault(path, []).append(condition)
    for path, found in by_path.items():
        if len(found) == len(node.children):
            intervals = union([interval for each in found for interval in each.intervals])
            yield Condition(path, intervals, False, all(each.implies_presence for each in found), is_of_branches=True)


def _collect(node: Node, conditions: list[Condition]) -> bool:
    """Add the conditions of a node. Return whether they are equivalent to it."""
    if isinstance(node, And):
        # Every child adds its conditions, whatever the result of the one before it.
        wholes = [_collect(child, conditions) for child in node.children]
        return all(wholes)
    if isinstance(node, All | ExprMatch):
        for child in node.children if isinstance(node, All) else node.implied:
            _collect(child, conditions)
        return False
    if isinstance(node, ElemMatch) and not node.is_value:
        below_it = conjunction_of(node.child)
        # A number may be a place in an element that is an array itself. Indexes do not enter such elements.
        conditions += [
            Condition(node.path + inner.path, inner.intervals, False, inner.implies_presence)
            for inner in below_it.conditions
            if not is_index(inner.path[0])
        ]
        return False
    if isinstance(node, In) and len(node.values) > SHORT_LIST and len(conditions) >= LISTS_MAX:
        return False
    condition = _condition(node)
    if condition is not None:
        conditions.append(condition)
    return condition is not None and condition.is_exact


def _condition(node: Node) -> Condition | None:
    match node:
        case Compare(path):
            intervals = _compared(node, is_element=False)
            is_exact = not isinstance(node.value, list)
            return Condition(path, intervals, is_exact, not contains(intervals, (NULL,)))
        case In(path, values):
            intervals = union([interval for value in values for interval in _equal(value, is_element=False)])
            is_exact = not any(isinstance(value, list) for value in values)
            return Condition(path, intervals, is_exact, not contains(intervals, (NULL,)))
        case Exists(path):
            return Condition(path, (EVERYTHING,), False, True)
        case Not(Exists(path)):
            return Condition(path, (NULL,), False, False)
        case TypeIs(path, aliases) if aliases <= _TYPE_TAGS.keys():
            return Condition(path, union([around(_TYPE_TAGS[alias]) for alias in sorted(aliases)]), False, True)
        case Regex(path):
            return Condition(path, (_matched(node),), False, True)
        case ElemMatch(path, child, True):
            return Condition(path, _element_intervals(child), False, True)
    return None


def _element_intervals(child: Node) -> Intervals:
    """Return the intervals for one element that matches the whole child."""
    intervals: Intervals = (EVERYTHING,)
    for part in child.children if isinstance(child, And) else (child,):
        if isinstance(part, Compare):
            intervals = intersection(intervals, _compared(part, is_element=True))
        elif isinstance(part, In):
            wanted = union([interval for value in part.values for interval in _equal(value, is_element=True)])
            intervals = intersection(intervals, wanted)
    return intervals


def _compared(node: Compare, *, is_element: bool) -> Intervals:
    value, op = node.value, node.op
    if op == "$eq":
        return _equal(value, is_element=is_element)
    if value is None:
        # Null is neither greater nor less than null.
        return (NULL,) if op in ("$gte", "$lte") else ()
    if isinstance(value, list):
        # The condition compares a whole array, but the index only has its elements.
        return (EVERYTHING,)
    if op in ("$gt", "$gte"):
        return (above(value, is_inclusive=op == "$gte"),)
    return (below(value, is_inclusive=op == "$lte"),)


def _equal(value: JsonValue, *, is_element: bool) -> Intervals:
    if not isinstance(value, list) or is_element:
        return (point(value),)
    # The index has the array as a whole under its first element, but an array within an array under its own key.
    return union([point(value[0]) if value else EMPTY_ARRAY, point(value)])


def _matched(node: Regex) -> Interval:
    source = node.pattern.source
    prefix = _PREFIX.match(source)
    if prefix is None or "|" in source or set(node.pattern.options) & set("imx"):
        return around(b"\x30")
    text = prefix[1]
    if source.startswith(_AFTER_OPTIONAL, prefix.end()):
        text = text[:-1]
    return beginning(b"\x30" + text.encode())
