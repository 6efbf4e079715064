"""Applies a statement to the documents that it has found, giving their new versions and its result. No I/O.

A driver's transaction buffers the new versions on the node. For a transaction over HTTP, they are returned to the
client, which adds them to the transaction's writes.

A write outside a transaction does not need the statement's result before it commits. It proposes either the update
itself, or the new version from `UpdatePlan.compute_effect` on condition that the document is unchanged. It then builds
its result from the command's outcome, as a retry would.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import TypeAlias

from raftdoc.database.statements.plan import DocumentEffect, UpdatePlan
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.errors import TooLarge
from raftdoc.statemachine.documents.update_steps import ReturnDocument

ComputedStatement: TypeAlias = tuple[FilterUpdateResult, list[DocumentEffect]]
"""The result of a statement, and its effects on documents. Effects that change nothing are left out."""


def compute_statement(
    plan: UpdatePlan, found: Sequence[bytes], bytes_max: int
) -> Generator[None, None, ComputedStatement]:
    """Apply a statement to the documents that it has found, or upsert if there are none. Yield at pause points.

    Raises:
        InvalidRequest: the update or the projection cannot be applied to a document.
        TooLarge: the changed documents have more than `bytes_max` bytes.
    """
    result, byte_count = FilterUpdateResult(len(found)), 0
    effects: list[DocumentEffect] = []
    targets: Sequence[bytes | None] = [None] if plan.spec.upsert and not found else found
    for position, before in enumerate(targets):
        if position:
            plan.count_and_should_yield()
            yield None
        effect = plan.compute_effect(before)
        if effect.after != before:
            effects.append(effect)
            if (byte_count := byte_count + len(effect.after or b"")) > bytes_max:
                raise TooLarge("a transaction", limit=bytes_max)
        if before is None:
            result.upserted_id = effect.id
        if plan.spec.answer is not ReturnDocument.NONE and (shown := plan.build_returned_document(effect)) != b"null":
            result.document = shown
    result.modified = len(effects) if found else 0
    return result, effects
