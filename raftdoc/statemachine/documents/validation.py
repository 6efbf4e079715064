"""Validates every written document against its collection's schema, during apply."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftdoc.errors import InvalidDocument, IsView
from raftdoc.query.validation.rules import VALIDATION_MODERATE, VALIDATION_OFF
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.effort import UPDATE_BYTES_PER_US, VALIDATE_VALUE_EFFORT, VALIDATION_EFFORT
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected
from raftdoc.statemachine.staging import StagedWrites

VIOLATION_TEXT_MAX: Final = 200
"""The maximum length of a violation's description, which is stored with the outcome."""


def build_view_write_error(staged: StagedWrites, name: str) -> CommandRejected:
    """Return the error for a command that would add documents or indexes to a view."""
    return CommandRejected(Outcome(IsView.code, data={"detail": IsView.for_name(name).detail}, time_ms=staged.time_ms))


def check_document(
    staged: StagedWrites,
    collection: Collection,
    document: bytes,
    old: bytes | None = None,
    *,
    validates: bool = True,
    earlier_times_ms: Sequence[int] = (),
) -> None:
    """Validate a document that is about to replace the body `old`. In warning mode, only record a violation.

    `$$NOW` is the time of the entry, or one of `earlier_times_ms` if the document is valid only with that.

    Raises:
        CommandRejected: the document violates the schema. Nothing was changed.
    """
    rules, level = collection.rules, staged.progress.feature_level
    assert rules is not None, collection.name
    staged.charge_effort(VALIDATION_EFFORT + len(document) // UPDATE_BYTES_PER_US + rules.compile_time_us)
    if rules.is_time_field_missing(document):
        detail = f"a document of a time series must have a date in {rules.time_field}"[:VIOLATION_TEXT_MAX]
        raise CommandRejected(Outcome(InvalidDocument.code, data={"detail": detail}, time_ms=staged.time_ms))
    if rules.validation == VALIDATION_OFF or not validates:
        return
    if rules.needs_collation_tables(level) and not collection.has_collation_tables:
        detail = "the validator needs the collation, which is suspended until `raftdoc cluster rebuild-collations`"
        raise CommandRejected(Outcome(InvalidDocument.code, data={"detail": detail}, time_ms=staged.time_ms))
    fault_of = partial(
        rules.find_violation,
        now_ms=staged.time_ms,
        report=lambda steps: staged.charge_effort(steps * VALIDATE_VALUE_EFFORT),
        level=level,
    )
    fault = fault_of(document)
    if fault is not None and any(fault_of(document, now_ms=now_ms) is None for now_ms in earlier_times_ms):
        return
    if fault is None or (rules.validation == VALIDATION_MODERATE and old is not None and fault_of(old) is not None):
        return
    if rules.is_warning:
        staged.record_violation(fault.message[:VIOLATION_TEXT_MAX])
        return
    reason = {"detail": fault.message[:VIOLATION_TEXT_MAX]}
    for name, pointer in (("pointer", fault.pointer), ("rule", fault.rule)):
        if len(pointer) <= VIOLATION_TEXT_MAX:
            reason[name] = pointer
    raise CommandRejected(Outcome("schema_violation", data=reason, time_ms=staged.time_ms))
