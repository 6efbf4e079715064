"""Dotted paths into documents, such as `a.b.0`, and how they traverse arrays.

A path has three interpretations, as in MongoDB:

    values_at            filters: fans out over arrays; a number is tried both as an index and as a name
    get_path             updates and patches: a single position; a number is an index if it is applied to an array
    evaluate_field_path  expressions: fans out over arrays into one array; a number is only a name

    document = {"a": [{"b": 1}, {"b": [2, 3]}, {}, 4]}
    values_at(document, ("a", "b"))             1, 2, 3, [2, 3], MISSING
    get_path(document, ("a", "1", "b"))         [2, 3]
    evaluate_field_path(document, ("a", "b"))   [1, [2, 3]]

A tagged scalar counts as a scalar: paths do not descend into it.

Source: the element iterator of MongoDB's matcher, as shown by recorded test cases.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final, TypeAlias

from raftdoc.document.field_names import is_operator_name
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.primitives.type_tags import TAGS

PATH_DEPTH_MAX: Final = 200
"""The maximum number of components in a path."""


class MissingType(Enum):
    """The type of MISSING, so that a type checker can distinguish it from every value."""

    MISSING = "missing"

    def __repr__(self) -> str:
        return "MISSING"


MISSING: Final = MissingType.MISSING
"""Marks an absent field, which is different from null."""

Path: TypeAlias = tuple[str, ...]
ValueOrMissing: TypeAlias = "JsonValue | MissingType"


def parse_path(text: str, pointer: str) -> Path:
    """Parse a field path of a projection, sort, expression or index into its components.

    Raises:
        InvalidQuery: the path is empty or too deep, contains a NUL, or has a component that is empty or an operator.
    """
    if not text:
        raise InvalidQuery("a field path cannot be empty", pointer=pointer, mongo_code=40352)
    if text.endswith("."):
        raise InvalidQuery(
            f"the field path {format_for_message(text)} ends with '.'", pointer=pointer, mongo_code=40353
        )
    if "\0" in text:
        raise InvalidQuery("a field path cannot contain a NUL character", pointer=pointer, mongo_code=16411)
    path = split_path(text, pointer)
    for name in path:
        if not name:
            raise InvalidQuery(
                f"the field path {format_for_message(text)} has an empty name", pointer=pointer, mongo_code=15998
            )
        if is_operator_name(name):
            raise InvalidQuery(
                f"the name {format_for_message(name)} cannot begin with '$'", pointer=pointer, mongo_code=16410
            )
    return path


def split_path(text: str, pointer: str) -> Path:
    """Split a filter path into its components. Unlike in `parse_path`, components may be empty.

    Raises:
        InvalidQuery: the path is too deep.
    """
    path = tuple(text.split("."))
    if len(path) > PATH_DEPTH_MAX:
        raise InvalidQuery(
            f"a field path can have at most {PATH_DEPTH_MAX} components, not {len(path)}",
            pointer=pointer,
            mongo_code=15,
        )
    return path


def is_array_index(name: str) -> bool:
    """Return whether a component can be the position of an array element: digits without a leading zero."""
    return name.isascii() and name.isdecimal() and (name == "0" or name[0] != "0")


def is_object(value: ValueOrMissing) -> bool:
    """Return whether a value is an object. Tagged scalars do not count as objects."""
    return isinstance(value, dict) and (len(value) != 1 or tag_of(value) is None)


def values_at(
    document: dict[str, JsonValue],
    path: Path,
    *,
    expand_leaf: bool = True,
    spend: Callable[[int], None] | None = None,
) -> list[ValueOrMissing]:
    """Return the values that a filter compares at `path`, in document order.

    An array at the end of the path yields its elements and then itself, or only itself if `expand_leaf` is False. Each
    object that lacks the rest of the path yields MISSING. The list is empty if the path runs into arrays that contain
    no objects. `spend` is called with an array's length before its elements are visited.
    """
    reached: list[ValueOrMissing] = []
    _collect_values(document, (path, expand_leaf, spend, reached, set()), 0)
    return reached


_SearchState: TypeAlias = "tuple[Path, bool, Callable[[int], None] | None, list[ValueOrMissing], set[tuple[int, int]]]"
"""The state of a search: (path, `expand_leaf`, `spend`, the values found, the visited (array id, depth) pairs).

Numeric components are tried both as index and as name, so the number of routes to an array can grow exponentially. All
routes reach the same values, so each array is visited only once per depth.
"""


def _collect_values(document: JsonValue, search: _SearchState, depth: int) -> None:
    path, expands, spend, reached, _ = search
    value: ValueOrMissing = document
    for position in range(depth, len(path)):
        if isinstance(value, dict):
            name = path[position]
            value = MISSING if name in TAGS else value.get(name, MISSING)
        elif isinstance(value, list):
            _collect_from_array(value, search, position)
            return
        else:
            reached.append(MISSING)
            return
    if expands and isinstance(value, list):
        if spend is not None:
            spend(len(value))
        reached.extend(value)
    reached.append(value)


def _collect_from_array(array: list[JsonValue], search: _SearchState, depth: int) -> None:
    """Follow path[depth:] into an array: into each object element, and into the element at the index, if numeric."""
    path, _, spend, reached, seen = search
    if (id(array), depth) in seen:
        return
    seen.add((id(array), depth))
    if spend is not None:
        spend(len(array))
    name = path[depth]
    offset = int(name) if is_array_index(name) and len(name) < 10 else -1
    is_last = depth + 1 == len(path)
    for position, element in enumerate(array):
        if type(element) is dict and (len(element) != 1 or tag_of(element) is None):
            _collect_values(element, search, depth)
        if position != offset:
            continue
        if is_last:
            reached.append(element)
        elif isinstance(element, list):
            _collect_from_array(element, search, depth + 1)
        elif is_object(element):
            _collect_values(element, search, depth + 1)


def elements_at(document: dict[str, JsonValue], path: Path) -> list[JsonValue]:
    """Like `values_at`, but omit missing values, and replace an array at the end of the path with its elements."""
    values: list[JsonValue] = []
    for reached in values_at(document, path, expand_leaf=False):
        if isinstance(reached, list):
            values += reached
        elif reached is not MISSING:
            values.append(reached)
    return values


def get_path(document: JsonValue, path: Path) -> ValueOrMissing:
    """Return the value at exactly this position, using names in objects and indexes in arrays, without fan-out."""
    value: JsonValue = document
    for name in path:
        if isinstance(value, dict):
            if name not in value or tag_of(value) is not None:
                return MISSING
            value = value[name]
        elif isinstance(value, list) and is_array_index(name) and len(name) < 10 and int(name) < len(value):
            value = value[int(name)]
        else:
            return MISSING
    return value


def evaluate_field_path(value: JsonValue, path: Path) -> ValueOrMissing:
    """Evaluate a field path expression such as `"$a.b"`. Through an array, it maps over the object elements."""
    for depth, name in enumerate(path):
        if isinstance(value, dict):
            if name not in value or name in TAGS:
                return MISSING
            value = value[name]
        elif isinstance(value, list):
            rest = path[depth:]
            found = [evaluate_field_path(element, rest) for element in value if is_object(element)]
            return [inner for inner in found if inner is not MISSING]
        else:
            return MISSING
    return value
