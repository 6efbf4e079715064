"""The paths of an update as one tree, and its application to a document.

    {"$set": {"a.b": 1, "a.c.$[x]": 2}}          a ─ b: leaf
                                                   └ c ─ $[x]: leaf

A single tree detects paths that change the same location, and lets every object and array on the way be copied only
once. Unchanged parts are not copied: the same object is returned. Names are visited in sorted order, with numeric names
first and ordered by value. So the order of new fields does not depend on how the update was written.

The behavior follows test cases recorded from MongoDB.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial, reduce
from typing import Final, TypeAlias

from raftdoc.document.document import encode_value
from raftdoc.document.path import MISSING, Path, ValueOrMissing, is_array_index, is_object
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, UpdateRefused
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.levels import Feature
from raftdoc.query.updates.context import PADDING_MAX, UpdateContext

PATH_NOT_VIABLE_CODE: Final = 28
PATH_CONFLICT_CODE: Final = 40
DOLLAR_PREFIXED_FIELD_CODE: Final = 52
EMPTY_FIELD_NAME_CODE: Final = 56

POSITIONAL: Final = "$"
ALL_POSITIONAL: Final = "$[]"


class MissingPathEffect(Enum):
    """The effect of an operator on a location without a value."""

    CREATES = "creates"
    EXPECTS = "expects"
    """No effect, but the path must be viable: it must not run through a scalar."""
    LENIENT = "lenient"
    """No effect, and never an error."""


@dataclass(frozen=True, slots=True)
class UpdateLeaf:
    operator: str
    pointer: str
    slot: int
    """The position of its action in `UpdateContext.actions`. The tree has no operands, so requests share it."""
    effect: MissingPathEffect = MissingPathEffect.CREATES
    source: Path | None = None
    """The source path, if this leaf is the target of a `$rename`."""

    def is_active(self, application: UpdateContext) -> bool:
        if self.operator == "$setOnInsert":
            return application.is_insert
        return self.source is None or self._has_source(application.root)

    def _has_source(self, root: dict[str, JsonValue]) -> bool:
        """Return whether `$rename` has a value to move.

        Raises:
            UpdateRefused: the source is an element of an array, or below a scalar.
        """
        assert self.source is not None
        value: ValueOrMissing = root
        for name in self.source:
            if isinstance(value, list):
                raise UpdateRefused("the source of $rename is in an array", pointer=self.pointer, mongo_code=BAD_VALUE)
            if not is_object(value):
                raise _path_not_viable_error(self, self.source, value)
            assert isinstance(value, dict)
            value = value.get(name, MISSING)
            if value is MISSING:
                return False
        return True


@dataclass(slots=True)
class ObjectNode:
    """A tree node whose children are field names or array indexes."""

    children: dict[str, Node] = field(default_factory=dict)
    positional: Node | None = None
    ordered: list[tuple[str, Node]] | None = None
    """The sorted children, cached once the tree is complete. Always None if the node has a `positional`."""


@dataclass(slots=True)
class ArrayNode:
    """A tree node whose children are array filter identifiers. `$[]` has the empty identifier."""

    children: dict[str, Node] = field(default_factory=dict)


Node: TypeAlias = UpdateLeaf | ObjectNode | ArrayNode


# Building -----------------------------------------------------------------------------------------


def add_leaf(root: ObjectNode, path: Path, leaf: UpdateLeaf) -> None:
    """Add a leaf to the tree.

    Raises:
        InvalidQuery: another path changes the same location.
    """
    node: ObjectNode | ArrayNode = root
    for depth, name in enumerate(path):
        is_last = depth + 1 == len(path)
        fresh: Node = leaf if is_last else _create_inner_node(path[depth + 1])
        present = _get_child(node, name)
        if present is None:
            _set_child(node, name, fresh)
            present = fresh
        elif is_last or type(present) is not type(fresh):
            shown, at = ".".join(path), ".".join(path[: depth + 1])
            detail = f"updating {shown!r} conflicts with another update at {at!r}"
            raise InvalidQuery(detail, pointer=leaf.pointer, mongo_code=PATH_CONFLICT_CODE)
        if isinstance(present, UpdateLeaf):
            return
        node = present


def is_array_placeholder(name: str) -> bool:
    """Return whether a component of a path is `$[]` or `$[identifier]`."""
    return name.startswith("$[")


def _create_inner_node(next_name: str) -> ObjectNode | ArrayNode:
    return ArrayNode() if is_array_placeholder(next_name) else ObjectNode()


def _get_child(node: ObjectNode | ArrayNode, name: str) -> Node | None:
    if isinstance(node, ArrayNode):
        return node.children.get(name[2:-1])
    return node.positional if name == POSITIONAL else node.children.get(name)


def _set_child(node: ObjectNode | ArrayNode, name: str, child: Node) -> None:
    if isinstance(node, ArrayNode):
        node.children[name[2:-1]] = child
    elif name == POSITIONAL:
        node.positional = child
    else:
        node.children[name] = child


def _merge_nodes(left: Node, right: Node, path: Path) -> Node:
    """Return one node for two that refer to the same element."""
    if isinstance(left, ObjectNode) and isinstance(right, ObjectNode):
        children = _merge_children(left.children, right.children, path)
        positional = left.positional or right.positional
        if left.positional is not None and right.positional is not None:
            positional = _merge_nodes(left.positional, right.positional, (*path, POSITIONAL))
        return ObjectNode(children, positional)
    if isinstance(left, ArrayNode) and isinstance(right, ArrayNode):
        return ArrayNode(_merge_children(left.children, right.children, path))
    leaf = first_leaf(left)
    raise UpdateRefused(f"two updates meet at {'.'.join(path)!r}", pointer=leaf.pointer, mongo_code=PATH_CONFLICT_CODE)


def _merge_children(left: dict[str, Node], right: dict[str, Node], path: Path) -> dict[str, Node]:
    merged = dict(left)
    for name, node in right.items():
        merged[name] = _merge_nodes(merged[name], node, (*path, name)) if name in merged else node
    return merged


def leaves(node: Node) -> list[UpdateLeaf]:
    """Return all leaves below a node."""
    if isinstance(node, UpdateLeaf):
        return [node]
    below = [leaf for child in node.children.values() for leaf in leaves(child)]
    if isinstance(node, ObjectNode) and node.positional is not None:
        below += leaves(node.positional)
    return below


def first_leaf(node: Node) -> UpdateLeaf:
    return leaves(node)[0]


def _cost_per_element(node: Node, weights: Sequence[int]) -> int:
    """Return the amount of work for each element that a node refers to."""
    if isinstance(node, UpdateLeaf):
        return weights[node.slot]
    below = sum([_cost_per_element(child, weights) for child in node.children.values()])
    if isinstance(node, ObjectNode) and node.positional is not None:
        below += _cost_per_element(node.positional, weights)
    return 1 + below


# Applying -----------------------------------------------------------------------------------------


def apply_node(node: Node, value: ValueOrMissing, path: Path, application: UpdateContext) -> ValueOrMissing:
    """Return the new value for the value at `path`, or the same object if nothing changes.

    Raises:
        UpdateRefused: an operator is not possible here.
    """
    if isinstance(node, UpdateLeaf):
        return application.actions[node.slot](value, application) if node.is_active(application) else value
    if isinstance(node, ArrayNode):
        return _apply_to_elements(node, value, path, application)
    if isinstance(value, list):
        return _apply_to_list(node, value, path, application)
    if value is MISSING or is_object(value):
        return apply_to_fields(node, value, path, application)
    return _skip_unreachable_paths(node, value, path, application)


def _resolve_children(node: ObjectNode, path: Path, application: UpdateContext) -> list[tuple[str, Node]]:
    if node.positional is not None:
        index = _resolve_positional(node.positional, path, application)
        return _sort_children(_merge_children(node.children, {str(index): node.positional}, path), application)
    if node.ordered is None:
        node.ordered = _sort_children(node.children, application)
    return node.ordered


def _sort_children(children: dict[str, Node], application: UpdateContext) -> list[tuple[str, Node]]:
    order = field_order_key if application.level >= Feature.NUMERIC_FIELD_ORDER else _replay_field_order_key
    return [(name, children[name]) for name in sorted(children, key=order)]


def _resolve_positional(node: Node, path: Path, application: UpdateContext) -> int:
    """Return the position for `$`.

    Raises:
        UpdateRefused: the filter matched no element.
    """
    pointer = first_leaf(node).pointer
    index = application.matched_position(path, pointer)
    if index is None:
        detail = f"the filter matched no element of {'.'.join(path)!r}, which $ stands for"
        raise UpdateRefused(detail, pointer=pointer, mongo_code=BAD_VALUE)
    return index


def field_order_key(name: str) -> tuple[int, int, str, str]:
    """Return the key of the order in which an update adds new members."""
    if not name.isascii() or not name.isdigit():
        return 1, 0, name, name
    # Compare numbers by length and then as strings, because int() rejects a number with thousands of digits.
    digits = name.lstrip("0")
    return 0, len(digits), digits, name


def _replay_field_order_key(name: str) -> tuple[int, int, str]:
    """Return the older order, in which only names that can be positions in an array counted as numbers."""
    return (0, int(name), name) if is_array_index(name) and len(name) < 10 else (1, 0, name)


def apply_to_fields(node: ObjectNode, value: ValueOrMissing, path: Path, application: UpdateContext) -> ValueOrMissing:
    """Like `apply_node`, for a value that is an object or MISSING."""
    members: dict[str, JsonValue] = value if isinstance(value, dict) else {}
    changed: dict[str, JsonValue] | None = None
    for name, child in node.ordered or _resolve_children(node, path, application):
        old: ValueOrMissing = members.get(name, MISSING)
        if type(child) is not UpdateLeaf:
            new = apply_node(child, old, (*path, name), application)
        elif child.is_active(application):
            new = application.actions[child.slot](old, application)
        else:
            continue
        if new is old:
            continue
        if changed is None:
            changed = dict(members)
        if new is MISSING:
            del changed[name]
        else:
            changed[name] = new
    return value if changed is None else changed


def _apply_to_list(node: ObjectNode, value: list[JsonValue], path: Path, application: UpdateContext) -> ValueOrMissing:
    changed: list[JsonValue] | None = None
    for name, child in _resolve_children(node, path, application):
        if not is_array_index(name) or len(name) > 9:
            _skip_unreachable_paths(child, value, (*path, name), application)
            continue
        _check_no_rename(child, application)
        array, index = value if changed is None else changed, int(name)
        old: ValueOrMissing = array[index] if index < len(array) else MISSING
        new = apply_node(child, old, (*path, name), application)
        if old is not MISSING:
            new = _missing_to_null(new)
        if new is old:
            continue
        if changed is None:
            changed = list(value)
        if index >= len(changed):
            _pad_with_nulls(changed, index, first_leaf(child), application)
            changed.append(None)
        changed[index] = _missing_to_null(new)
    return value if changed is None else changed


def _missing_to_null(new: ValueOrMissing) -> JsonValue:
    """Return the value to store in an array. A removed element leaves a null in its place."""
    return None if new is MISSING else new


def _pad_with_nulls(array: list[JsonValue], length: int, leaf: UpdateLeaf, application: UpdateContext) -> None:
    application.padding_left -= length - len(array)
    if application.padding_left < 0:
        detail = f"an update puts at most {PADDING_MAX} nulls before new elements"
        raise UpdateRefused(detail, pointer=leaf.pointer, mongo_code=BAD_VALUE)
    array.extend([None] * (length - len(array)))


def _check_no_rename(node: Node, application: UpdateContext) -> None:
    for leaf in leaves(node):
        if leaf.operator == "$rename" and leaf.source is not None and leaf.is_active(application):
            raise UpdateRefused("the target of $rename is in an array", pointer=leaf.pointer, mongo_code=BAD_VALUE)


def _apply_to_elements(
    node: ArrayNode, value: ValueOrMissing, path: Path, application: UpdateContext
) -> ValueOrMissing:
    active = next((leaf for leaf in leaves(node) if leaf.is_active(application)), None)
    if active is None:
        return value
    if not isinstance(value, list):
        what = "there is nothing" if value is MISSING else "there is no array"
        detail = f"{what} at {'.'.join(path)!r}, whose elements are to be updated"
        raise UpdateRefused(detail, pointer=active.pointer, mongo_code=BAD_VALUE)
    return _apply_to_each(_ElementUpdateSelector(node, path, application, active.pointer), value)


def _apply_to_each(meant: _ElementUpdateSelector, array: list[JsonValue]) -> list[JsonValue]:
    application, bytes_made = meant.application, meant.application.bytes_made
    application.charge(len(array) * meant.test_count, meant.pointer)
    changed: list[JsonValue] | None = None
    for index, element in enumerate(array):
        child = meant.select_node(element)
        if child is None:
            continue
        new = _missing_to_null(apply_node(child, element, (*meant.path, str(index)), application))
        if new is not element:
            # This size already includes any changes to arrays nested within the element.
            bytes_made += len(encode_value(new))
            application.record_added_bytes(bytes_made)
            changed = list(array) if changed is None else changed
            changed[index] = new
    return array if changed is None else changed


class _ElementUpdateSelector:
    """Selects the subtree for each array element: the merged changes of all identifiers that match it."""

    __slots__ = ("_has_filters", "_known", "_names", "_node", "application", "path", "pointer", "test_count")

    def __init__(self, node: ArrayNode, path: Path, application: UpdateContext, pointer: str) -> None:
        self.path = path
        self.application = application
        self.pointer = pointer
        self.test_count = sum(application.array_filters[name].condition_count for name in node.children if name)
        """The number of tests for each element."""
        self._node = node
        self._names = tuple(sorted(node.children))
        self._has_filters = any(self._names)
        self._known: dict[tuple[str, ...], tuple[Node, int]] = {}

    def select_node(self, element: JsonValue) -> Node | None:
        """Return the node for an element, or None if no identifier matches, and charge for its work."""
        application, pointer = self.application, self.pointer
        matching = self._names
        if self._has_filters:
            filters = application.array_filters
            matching = tuple(
                [name for name in matching if not name or application.matches({name: element}, filters[name], pointer)]
            )
        if not matching:
            return None
        known = self._known.get(matching)
        if known is None:
            child = reduce(partial(_merge_nodes, path=self.path), [self._node.children[name] for name in matching])
            _check_no_rename(child, self.application)
            known = self._known[matching] = child, _cost_per_element(child, self.application.weights)
        self.application.charge(known[1], self.pointer)
        return known[0]


def _skip_unreachable_paths(
    node: Node, value: ValueOrMissing, path: Path, application: UpdateContext
) -> ValueOrMissing:
    """Return the value unchanged, because the paths below the node cannot be reached in it.

    Raises:
        UpdateRefused: an operator below the node needs its path to be reachable.
    """
    if isinstance(node, ObjectNode) and node.positional is not None:
        _resolve_positional(node.positional, path, application)
    for leaf in leaves(node):
        if leaf.effect is not MissingPathEffect.LENIENT and leaf.is_active(application):
            raise _path_not_viable_error(leaf, path, value)
    return value


def _path_not_viable_error(leaf: UpdateLeaf, path: Path, value: ValueOrMissing) -> UpdateRefused:
    what = "an array" if isinstance(value, list) else "a scalar"
    detail = f"{leaf.operator} cannot reach through {'.'.join(path)!r}, where {what} stands"
    return UpdateRefused(detail, pointer=leaf.pointer, mongo_code=PATH_NOT_VIABLE_CODE)
