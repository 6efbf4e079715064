"""Collections that were renamed within a backup: which name belongs to what, before and after. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Rename(NamedTuple):
    position: int
    """In the history of the database."""
    time_ms: int
    collection: str
    to: str


def named_before(names: Mapping[str, T], renames: Sequence[Rename]) -> dict[str, T]:
    """Return what had which name before some renames, from what has it after them.

    What was created since then, under a name that had become free, is left out.
    """
    found = dict(names)
    for rename in reversed(renames):
        found.pop(rename.collection, None)
        if rename.to in found:
            found[rename.collection] = found.pop(rename.to)
    return found
