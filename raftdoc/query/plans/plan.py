"""A plan: the ranges to read, their order, and what remains to be done with the result."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from raftdoc.document import decode_key
from raftdoc.errors import StateCorrupt
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition

KeyRange: TypeAlias = tuple[bytes, bytes | None]
"""The keys with start <= key < stop. None: to the end."""

SortKind = Literal["none", "index", "ids", "memory"]
"""Not needed; given by the order of reading; the same, but with equal documents sorted by id; or sorted in memory."""

SHOWN_RANGES_MAX = 20
SHOWN_KEY_BYTES_MAX = 200
"""The maximal length of one end of a range when it is shown. There may be many, with values of any size."""


@dataclass(frozen=True, slots=True)
class Plan:
    index: IndexDefinition | None
    """The index. None: the documents themselves are read, in the order of their ids."""
    ranges: tuple[KeyRange, ...]
    """In ascending order, without overlap. They are ranges of value keys, or of id keys if there is no index."""
    is_bounded: bool
    """Whether the ranges exclude anything."""
    reverse: bool
    sort: SortKind
    is_covered: bool
    """Whether the index contains everything that the query needs."""
    is_exact: bool
    """Whether the ranges contain exactly the matching documents, so that the filter need not run."""
    estimated_keys: int
    cost: float
    """The approximate cost, in documents read and tested. It is only for comparisons."""
    group: int | None = None
    """Documents that are equal in this many first fields have to be sorted by their ids, or read in that order.

    None: the plan already reads in the requested order. 0: the order of reading has no meaning.
    """
    point_count: int = 0
    """Only one value is read of this many first fields of the index."""

    @property
    def name(self) -> str:
        return ID_INDEX_NAME if self.index is None else self.index.name

    @property
    def index_name(self) -> str | None:
        return None if self.index is None else self.index.name

    @property
    def is_full_scan(self) -> bool:
        """Whether all documents of the collection are read."""
        return self.index is None and not self.is_bounded

    def describe(self) -> dict[str, Any]:
        """Return the plan in the form of `explain`."""
        shown = [_shown(bounds) for bounds in self.ranges[:SHOWN_RANGES_MAX]] if self.is_bounded else []
        stage = ("count" if self.is_exact else "covered") if self.is_covered else "fetch"
        access = "scan" if self.is_full_scan else "ids" if self.index is None else "index"
        return {
            "access": access,
            "index": None if self.is_full_scan else self.name,
            "direction": "backward" if self.reverse else "forward",
            "range_count": len(self.ranges),
            "ranges": shown,
            "sort": self.sort,
            "documents": stage,
            "filter_is_in_ranges": self.is_exact,
            "estimated_keys": self.estimated_keys,
            "cost": round(self.cost, 1),
        }


def _shown(bounds: KeyRange) -> dict[str, Any]:
    start, stop = bounds
    return {"from": shown_key(start), "below": None if stop is None else shown_key(stop)}


def shown_key(key: bytes) -> str:
    """Return a key in readable form: its whole values, then the rest in hex. `...` marks that it was cut."""
    if len(key) > SHOWN_KEY_BYTES_MAX:
        return f"{shown_key(key[:SHOWN_KEY_BYTES_MAX])}..."
    parts: list[str] = []
    offset = 0
    while offset < len(key):
        try:
            value, offset = decode_key(key, offset)
        except (StateCorrupt, UnicodeDecodeError):
            return " ".join([*parts, f"0x{key[offset:].hex()}"])
        parts.append(repr(value))
    return " ".join(parts)
