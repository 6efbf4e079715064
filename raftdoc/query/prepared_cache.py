"""The one cache of everything that is prepared for the *shape* of a statement, which is the statement without the
values that it compares with.

    filters.shapes      a parsed filter
    reads.frames        the rest of a parsed request: its sort, projection, collation and stages
    updates.shapes      the paths of an update
    plans.cache         a plan, for one collection on one node

A request looks up its parts, binds its values, and runs. The parts are cached separately, because writes, joins and row
filters combine them in other ways than a find does. An entry depends only on its key, and on no right of any request,
so users can share it. Errors are never cached.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from functools import lru_cache
from typing import Any, Final

ENTRIES_MAX: Final = 2048
"""Programs have tens of shapes, each with three entries of a few KiB."""
SHAPE_BYTES_MAX: Final = 2048
"""A larger shape is not cached. It rarely repeats, and preparing it is a small part of its work."""
SHAPE_PARTS_MAX: Final = 128
"""The most nested objects and path components in a cached shape. Each takes up to 1 KiB, far more than its name."""
_OPERATOR_NAME: Final = re.compile(rb'"(\$[^"]*)":')


def is_small_when_parsed(text: bytes, operators: frozenset[str]) -> bool:
    """Return whether JSON has few parts and only these operators. Others may compile a regex or compute a constant."""
    has_few_parts = len(text) <= SHAPE_BYTES_MAX and text.count(b".") + text.count(b"{") <= SHAPE_PARTS_MAX
    return has_few_parts and operators.issuperset(map(bytes.decode, _OPERATOR_NAME.findall(text)))


class CacheSlot:
    """The place of one entry. Threads share it without a lock: a race only prepares a shape twice."""

    __slots__ = ("entry",)

    def __init__(self) -> None:
        self.entry: Any = None


@lru_cache(ENTRIES_MAX)
def get_slot(*_key: Hashable) -> CacheSlot:
    """Return the slot of a key. It is empty if the key is new or has been evicted."""
    return CacheSlot()
