"""Computes what an update changed in a document, for the `updateDescription` of a change event."""

from __future__ import annotations

from typing import Any, NamedTuple

from raftdoc.document import encode_json
from raftdoc.document.path import is_object
from raftdoc.query.updates.tree import member_order


class Difference(NamedTuple):
    updated: dict[str, Any]
    """New values by their paths."""
    removed: list[str]


def difference(before: dict[str, Any], after: dict[str, Any], path: str = "") -> Difference:
    """Return the difference between two documents. A changed array is reported as a whole."""
    found = Difference({}, [])
    for name, value in after.items():
        member_path = path + name
        if name not in before:
            found.updated[member_path] = value
            continue
        old = before[name]
        if is_object(old) and is_object(value) and _can_paths_tell(old, value):
            below = difference(old, value, f"{member_path}.")
            found.updated.update(below.updated)
            found.removed.extend(below.removed)
        elif encode_json(old) != encode_json(value):
            # For Python, [1] equals [true].
            found.updated[member_path] = value
    found.removed.extend([path + name for name in before if name not in after])
    return found


def _can_paths_tell(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Return whether a reader that sets and removes the changed members by their paths gets the new object.

    A path cannot have a name that is empty or has a dot. It cannot move a member either, and objects whose members have
    another order are not equal. One `$set` adds new members in the order of their names.
    """
    kept = [name for name in before if name in after]
    if [*after] != kept + sorted(after.keys() - before.keys(), key=member_order):
        return False
    return all(
        name in before and name in after and encode_json(before[name]) == encode_json(after[name])
        for name in before.keys() | after.keys()
        if not name or "." in name
    )
