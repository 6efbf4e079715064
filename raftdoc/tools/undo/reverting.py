"""Computes the inverse of one write from the current documents. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence, Set
from itertools import islice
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
    """The field paths of this document that were changed by later writes which the undo leaves in place.

    The empty path means the whole document.
    """
    is_matched: bool
    """False if the change does not match the selection itself, but is part of an atomic write that does."""


class SelectedWrite(NamedTuple):
    id: str
    is_atomic: bool
    changes: list[SelectedChange]
    """The write's changes, newest first."""

    def keep(self, conflicts: list[UndoConflict]) -> Inverse:
        """Return an `Inverse` with no steps, which leaves this write in place because of `conflicts`."""
        return Inverse([], conflicts, len(self.changes) if self.is_atomic else 0)


class UndoConflict(NamedTuple):
    collection: str
    id: Any
    reason: str


class Inverse(NamedTuple):
    steps: list[tuple[SelectedChange, Document | None, Document | None]]
    """Each change to revert, with the document before and after reverting it."""
    conflicts: list[UndoConflict]
    kept_count: int = 0
    """The number of changes that stay in place because the write is atomic and has a conflict. Otherwise 0."""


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
    return write.keep(inverse.conflicts) if inverse.conflicts and write.is_atomic and not overwrites else inverse


def order_by_unique_values(changes: Sequence[tuple[bytes, Set[bytes], Set[bytes]]]) -> list[int]:
    """Return the indexes of `changes` in an order in which each unique value is released before it is taken again.

    Each change is a tuple: the document's key, its unique index values before the change, and its unique index values
    after the change. The changes of one document keep their relative order. If `changes` is already in a valid order,
    that order is returned.
    """
    pending, held = dict[bytes, deque[int]](), set[bytes]()
    for index, (key, old, _) in enumerate(changes):
        if key not in pending:
            held |= old
        pending.setdefault(key, deque()).append(index)
    order, waiting = list[int](), dict[bytes, list[int]]()
    for newest in range(len(changes)):
        ready = [newest]
        while ready:
            key, old, new = changes[index := ready.pop()]
            if index > newest or not pending[key] or pending[key][0] != index:
                continue
            if blocking := (new - old) & held:
                waiting.setdefault(min(blocking), []).append(index)
                continue
            order.append(pending[key].popleft())
            held -= old
            held |= new
            ready += islice(pending[key], 1)
            ready += [each for value in sorted(old - new) for each in waiting.pop(value, ())]
    return order + sorted([index for indexes in pending.values() for index in indexes])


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
