"""Records: lightweight classes for objects that are built for every request. Wraps msgspec.

Each dataclass or named tuple has its own constructor in Python, which is rarely in the CPU cache when a request
arrives. A request builds dozens of such objects. A record is built and copied in C.

    class Page(Record):
        rows: list[bytes] = factory(list)
        is_last: bool = False

    page._replace(is_last=True)

`dataclasses.replace` does not accept a record. Keep using named tuples for values that are sent between nodes,
because msgpack encodes a tuple but not a record.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, TypeVar

import msgspec

T = TypeVar("T")


class _Replaceable:
    __slots__ = ()

    if TYPE_CHECKING:

        def _replace(self, **changes: Any) -> Self: ...

    else:
        _replace = msgspec.Struct.__replace__


class Record(_Replaceable, msgspec.Struct):
    """A record whose fields can be assigned."""


class FrozenRecord(_Replaceable, msgspec.Struct, frozen=True):
    """An immutable record. Its subclasses repeat `frozen=True` for the type checker."""


def factory(create: Callable[[], T]) -> T:
    """Declare a field whose default is created anew for each record."""
    return msgspec.field(default_factory=create)
