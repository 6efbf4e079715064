"""Lookups: conditions of row filters whose values come from another collection.

    {"room": {"$inLookup": {"from": "members", "field": "room", "filter": {"user": "$user.name"}}}}

A lookup depends on the caller, but not on the document that is tested. So it runs once, before a request, and its
values are *bound* to the request's rights (`database.lookups`). From there on it is an ordinary `$in`.

Invariant: a lookup is never negated. So fewer values grant less, and a lookup that is not bound grants nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from raftdoc.errors import InvalidRequest, escape_pointer_token

LOOKUP_OPERATOR: Final = "$inLookup"

LookupResult: TypeAlias = bytes | str
"""The values as a sorted JSON array, or a message that says why the lookup grants nothing."""


class Lookup(NamedTuple):
    database: str
    source: str
    field: str
    packed_filter: bytes
    """The filter as msgpack, with the caller's name and claims."""


Bindings: TypeAlias = Mapping[Lookup, LookupResult]


def includes_values(bindings: Bindings, earlier: Bindings) -> bool:
    """Return whether each lookup still has all of the values that it had earlier."""

    def to_set(result: LookupResult) -> set[str]:
        return set() if isinstance(result, str) else {*map(repr, orjson.loads(result))}

    changed = [(bindings.get(lookup, b"[]"), old) for lookup, old in earlier.items() if bindings.get(lookup) != old]
    return all(to_set(new) >= to_set(old) for new, old in changed)


def replace_lookups(filter: dict[str, Any], get_values: Callable[[Any], list[Any] | None]) -> dict[str, Any] | None:
    """Return a filter with `$in` for each lookup that is in a valid place. `get_values` gets the lookup's operand.

    If it returns None, the condition is false. Return None if that makes the whole filter false.
    """
    replaced: dict[str, Any] = {}
    is_false = False
    for name, operand in filter.items():
        replaced[name] = operand
        if name in ("$and", "$or") and isinstance(operand, list) and {*map(type, operand)} == {dict}:
            branches = [replace_lookups(each, get_values) for each in operand]
            replaced[name] = [each for each in branches if each is not None]
            is_false |= not replaced[name] or (name == "$and" and None in branches)
        elif isinstance(operand, dict) and operand.keys() == {LOOKUP_OPERATOR} and not name.startswith("$"):
            replaced[name] = {"$in": (values := get_values(operand[LOOKUP_OPERATOR]))}
            is_false |= values is None
    return None if is_false else replaced


def iter_lookups(value: object, pointer: str = "") -> Iterator[tuple[Any, str]]:
    """Yield the operand of each lookup anywhere in a filter, with its JSON pointer."""
    for name, member in value.items() if isinstance(value, dict) else enumerate(value if type(value) is list else ()):
        if name == LOOKUP_OPERATOR:
            yield member, f"{pointer}/{name}"
        elif isinstance(member, dict | list):
            yield from iter_lookups(member, f"{pointer}/{escape_pointer_token(str(name))}")


def split_off_lookups(filter: dict[str, Any], pointer: str) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield a filter with placeholders for its lookups, and then their own filters, each with its JSON pointer.

    Raises:
        InvalidRequest: a lookup is malformed, or is in a place where fewer values could grant more.
    """
    parts = [(replace_lookups(filter, lambda _: [""]) or {}, pointer)]
    for operand, own_pointer in iter_lookups(filter, pointer):
        match operand:
            case {"from": str(), "field": str(), "filter": dict(own), **rest} if not rest:
                parts.append((own, f"{own_pointer}/filter"))
            case _:
                detail = f'{LOOKUP_OPERATOR} must be {{"from": COLLECTION, "field": PATH, "filter": FILTER}}'
                raise InvalidRequest(detail, pointer=own_pointer)
    for part, part_pointer in parts:
        for _, misplaced in iter_lookups(part, part_pointer):
            detail = "must be the only operator of a field, under $and or $or at most, and not inside another lookup"
            raise InvalidRequest(f"{LOOKUP_OPERATOR} {detail}", pointer=misplaced)
        yield part, part_pointer
