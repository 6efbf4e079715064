"""Computes the inverse of one write from the current documents. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftdoc.client.values import Document
from raftdoc.document import encode_json
from raftdoc.document.differences import compare_fields
from raftdoc.document.path import is_object


class SelectedChange(NamedTuple):
    key: bytes
    """Identifies the document within the database."""
    collection: str
    id: Any
    old: Document | None
    new: Document | None
    touched: Sequence[Sequence[str]]
    """The paths changed by later writes that are not being undone. The empty path means the whole document."""
    is_matched: bool
    """False if the change does not match the selection itself, but is part of an atomic write that does."""


class SelectedWrite(NamedTuple):
    id: str
    is_atomic: bool
    changes: list[SelectedChange]
    """The write's changes, newest first."""


class UndoConflict(NamedTuple):
    collection: str
    id: Any
    reason: str


class Inverse(NamedTuple):
    steps: list[tuple[SelectedChange, Document | None, Document | None]]
    """Each change to revert, with the document before and after reverting it."""
    conflicts: list[UndoConflict]


def invert(write: SelectedWrite, present: Mapping[bytes, Document | None], *, overwrites: bool) -> Inverse:
    """Return the steps that revert a write, and the conflicts with later writes.

    If an atomic write has a conflict, return no steps, unless `overwrites` allows overwriting the later writes.
    """
    inverse, documents = Inverse([], []), dict[bytes, Document | None]()
    for change in write.changes:
        before = documents.get(change.key, present[change.key])
        after, reasons = _revert_change(change, before, overwrites=overwrites)
        reasons += [] if change.is_matched else ["it is not selected, but other changes of its transaction are"]
        inverse.conflicts.extend(UndoConflict(change.collection, change.id, reason) for reason in reasons)
        if encode_json(after) != encode_json(before):
            inverse.steps.append((change, before, after))
            documents[change.key] = after
    return inverse._replace(steps=[]) if inverse.conflicts and write.is_atomic and not overwrites else inverse


def _revert_change(
    change: SelectedChange, present: Document | None, *, overwrites: bool
) -> tuple[Document | None, list[str]]:
    """Return the document with `change` reverted, and the reason for each conflict."""
    old, new = change.old, change.new
    if old is None:
        if present is None or new is None or not (change.touched or any(compare_fields(new, present))):
            return None, []
        reason = "it was changed after its insert"
    elif new is None:
        if present is None and not change.touched:
            return old, []
        reason = "its id was used again"
    elif present is None:
        reason = "it was deleted since"
    elif not change.touched and encode_json(present) == encode_json(new):
        # Return the whole old document, which also restores the order of its fields.
        return old, []
    else:
        changed, reasons = [*change.touched, *[field["path"] for field in compare_fields(new, present)]], []
        for field in compare_fields(old, new):
            path = field["path"]
            if is_changed := any(_overlap(path, other) for other in changed):
                reasons.append(f"{'.'.join(path)} was changed again")
            if overwrites or not is_changed:
                present = _copy_field(old, present, path)
        return present, reasons
    return old if overwrites else present, [reason]


def _overlap(one: Sequence[str], other: Sequence[str]) -> bool:
    """Return whether one path is a prefix of the other."""
    return all(a == b for a, b in zip(one, other, strict=False))


def _copy_field(source: Document, target: Document, path: Sequence[str]) -> Document:
    """Return `target` with the field at `path` copied from `source`, or removed if `source` lacks it."""
    name, *rest = path
    if name not in source:
        return {each: value for each, value in target.items() if each != name}
    is_nested = rest and is_object(target.get(name))
    return target | {name: _copy_field(source[name], target[name], rest) if is_nested else source[name]}
