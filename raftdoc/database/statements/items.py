"""Writes that name their document by id: the items of a bulk or of a transaction, and their results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, NamedTuple, TypeVar

from raftdoc.auth.permissions import add_row_filter_if_conditional, may_read_own_writes
from raftdoc.document import DocumentId, id_key
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import (
    EncodedChange,
    StepKind,
    StepResult,
    WriteStep,
    delete_step,
    insert_step,
)
from raftdoc.statemachine.outcome import OK, Outcome

R = TypeVar("R", Outcome, StepResult)


class BulkItem(NamedTuple):
    id: DocumentId
    step: WriteStep
    """If the step refers to a change, the position of that change is 0."""
    change: EncodedChange | None
    byte_count: int

    @classmethod
    def for_insert(cls, id: DocumentId, document: bytes) -> BulkItem:
        return cls(id, insert_step(id, document), None, len(document))

    @classmethod
    def for_delete(cls, id: DocumentId, revision: int | None = None) -> BulkItem:
        return cls(id, delete_step(id_key(id), expected=revision), None, 0)


class BulkResult(NamedTuple, Generic[R]):
    results: list[R]
    """The result of each item. An ordered bulk has no results for the items after the one at which it stopped."""
    replayed: bool = False
    time_ms: int = 0

    @property
    def is_ok(self) -> bool:
        return all(result.code == OK for result in self.results)


def restrict_items_to_rights(
    request: Request, database: str, collection: str, items: Sequence[BulkItem]
) -> Sequence[BulkItem]:
    """Return the operations restricted to the rights of the request's caller.

    Raises:
        AccessDenied: an operation has conditions on a document's contents, and the caller may not read any documents.
    """
    # The state machine already hides what the caller may not write. Copying that filter into each operation would only
    # add parsing work.
    if may_read_own_writes(request, database, collection):
        return items
    return [
        item
        if item.change is None
        else item._replace(change=add_row_filter_if_conditional(request, database, collection, item.change))
        for item in items
    ]


def encode_items(
    chunk: Sequence[BulkItem], *, shares_changes: bool = False
) -> tuple[list[WriteStep], list[EncodedChange]]:
    """Return the write steps of a command, and the list of changes to which the steps refer by position.

    With `shares_changes`, consecutive steps with equal changes refer to one list entry, so that they can be applied as
    a batch. Don't use this for the uncommitted writes that accompany a read. Each of their changes is later restricted
    to the caller's rights separately, and so needs its own entry.
    """
    steps: list[WriteStep] = []
    changes: list[EncodedChange] = []
    for item in chunk:
        step = item.step
        if item.change is not None:
            assert step[0] in (StepKind.UPDATE, StepKind.DELETE), step
            if not (shares_changes and changes and changes[-1] == item.change):
                changes.append(item.change)
            step = (*step[:3], len(changes) - 1, *step[4:])
        steps.append(step)
    return steps, changes
