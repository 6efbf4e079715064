"""Builds validation functions, called checks, from the annotations of the message classes.

A check takes the value that msgpack decoded from a peer's bytes, and returns it as the annotated type or raises
WireError. Only a few types are supported: int and its NewTypes, bool, str and its NewTypes, bytes, a union with None,
`tuple[X, ...]`, `tuple[X, Y]`, NamedTuple, and Any. `True` is not an int here. A NewType over int counts or identifies
something, so it must not be negative. A plain int may be any int that msgpack supports.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import itemgetter
from types import NoneType, UnionType
from typing import Any, Final, NewType, TypeAlias, Union, get_args, get_origin, get_type_hints

from raftdoc.ids import GroupId
from raftdoc.wire.frames import WireError

Check: TypeAlias = Callable[[Any], Any]

GROUP_STOP: Final = 1 << 32
"""A group id takes four bytes in every storage key."""
LEAVES: Final = (int, bool, str, bytes)


def check_of(annotation: Any) -> Check:
    """Return the check for one of the types listed above."""
    if annotation is Any:
        return _accept_any
    if annotation is GroupId:
        return check_group
    origin = get_origin(annotation)
    if origin is Union or origin is UnionType:
        return _optional_check(annotation)
    if origin is tuple:
        return _array_check(get_args(annotation))
    if hasattr(annotation, "_fields"):
        return _message_check(annotation)
    return _leaf_check(_leaf_type(annotation), is_number=_is_number(annotation))


def check_group(value: Any) -> GroupId:
    """Validate a group id and return it."""
    if type(value) is not int or not 0 <= value < GROUP_STOP:
        raise WireError(f"{describe(value)} is no group")
    return GroupId(value)


def _leaf_type(annotation: Any) -> type:
    cls = annotation.__supertype__ if isinstance(annotation, NewType) else annotation
    assert isinstance(cls, type), annotation
    assert cls in LEAVES, annotation
    return cls


def _is_number(annotation: Any) -> bool:
    return isinstance(annotation, NewType) and annotation.__supertype__ is int


def _accept_any(value: Any) -> Any:
    return value


def _leaf_check(cls: type, *, is_number: bool) -> Check:
    def check(value: Any) -> Any:
        if type(value) is not cls:
            raise WireError(f"{describe(value)} where {cls.__name__} belongs")
        return value

    def check_number(value: Any) -> Any:
        if type(value) is not int or value < 0:
            raise WireError(f"{describe(value)} where a number from 0 belongs")
        return value

    return check_number if is_number else check


def _optional_check(annotation: Any) -> Check:
    inner = [part for part in get_args(annotation) if part is not NoneType]
    assert len(inner) == 1, annotation
    check_inner = check_of(inner[0])

    def check(value: Any) -> Any:
        return None if value is None else check_inner(value)

    return check


def _array_check(parts: tuple[Any, ...]) -> Check:
    if parts[-1] is Ellipsis:
        return _variable_array_check(parts[0])
    return _fieldwise_check(tuple, parts, "array")


def _variable_array_check(part: Any) -> Check:
    """Build the check for an array of any length. Arrays of leaves, or of number tuples, are checked in bulk."""
    check_element, is_plain = check_of(part), _bulk_validator(part)

    def check(value: Any) -> Any:
        if type(value) is not tuple:
            raise WireError(f"{describe(value)} where an array belongs")
        if not value or is_plain(value):
            return value
        return tuple([check_element(element) for element in value])

    return check


def _bulk_validator(part: Any) -> Callable[[tuple[Any, ...]], bool]:
    """Return a fast predicate that is True if a non-empty array of this element type needs no per-element check."""
    if part is Any:
        return lambda value: True
    if _is_number(part):
        stop = GROUP_STOP if part is GroupId else None
        return lambda value: _are_numbers(value, stop)
    if _is_leaf(part):
        types = {_leaf_type(part)}
        return lambda value: set(map(type, value)) == types
    parts = get_args(part) if get_origin(part) is tuple else ()
    # A negative plain int fails this predicate, but is then accepted by the per-element check.
    if not parts or not all(each is int or _is_number(each) for each in parts):
        return lambda value: False
    stops = [GROUP_STOP if each is GroupId else None for each in parts]

    def is_plain(value: tuple[Any, ...]) -> bool:
        if set(map(type, value)) != {tuple} or set(map(len, value)) != {len(stops)}:
            return False
        return all(map(_are_numbers, zip(*value, strict=True), stops))

    return is_plain


def _are_numbers(value: tuple[Any, ...], stop: int | None) -> bool:
    return set(map(type, value)) == {int} and min(value) >= 0 and (stop is None or max(value) < stop)


def _fieldwise_check(make: Callable[[list[Any]], Any], parts: tuple[Any, ...], name: str) -> Check:
    """Build a check that validates each field separately."""
    checks = [check_of(part) for part in parts]

    def check(value: Any) -> Any:
        if type(value) is not tuple or len(value) != len(checks):
            raise WireError(f"{describe(value)} where {name} of {len(checks)} fields belongs")
        return make([check_field(field) for check_field, field in zip(checks, value, strict=True)])

    return check


def _message_check(cls: Any) -> Check:
    """Build the check for a NamedTuple: all types in bulk, then all signs in bulk, then the nested fields one by one.

    If that fails, each field is checked separately. This slow path accepts None where it is allowed, and finds out what
    is wrong.
    """
    hints = get_type_hints(cls)
    parts = tuple(hints[field] for field in cls._fields)
    slow = _fieldwise_check(cls._make, parts, cls.__name__)
    types = tuple(_type_of(part) for part in parts)
    numbers = [position for position, part in enumerate(parts) if _is_number(part)]
    # With a single position, `itemgetter` would not return a tuple.
    pick = itemgetter(*numbers or [0], *numbers[:1])
    nested = [(position, check_of(part)) for position, part in enumerate(parts) if not _is_leaf(part)]
    # Unlike `_make`, this runs no Python code. The comparison of the types checks the length.
    make = partial(tuple.__new__, cls)

    def check(value: Any) -> Any:
        if type(value) is not tuple or tuple(map(type, value)) != types or (numbers and min(pick(value)) < 0):
            return slow(value)
        if not nested:
            return make(value)
        fields = list(value)
        for position, check_field in nested:
            fields[position] = check_field(fields[position])
        return make(fields)

    return check


def _is_leaf(part: Any) -> bool:
    """Return whether checking the type and the sign is enough for this annotation."""
    return part is not GroupId and (part in LEAVES or isinstance(part, NewType))


def _type_of(part: Any) -> type | None:
    """Return the type that msgpack gives this field, or None if it can vary, which forces the slow path."""
    if _is_leaf(part) or part is GroupId:
        return _leaf_type(part)
    return tuple if get_origin(part) is tuple or hasattr(part, "_fields") else None


def describe(value: Any) -> str:
    """Briefly describe a value received from another node."""
    if type(value) is int:
        return str(value)
    return f"array of {len(value)}" if type(value) is tuple else type(value).__name__
