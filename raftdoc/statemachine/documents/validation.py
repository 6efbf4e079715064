"""Validates documents against the schema of their collection, inside apply. Every written document comes here."""

from __future__ import annotations

from typing import Final

from raftdoc.query.validation.rules import CollectionRules
from raftdoc.statemachine.effort import BYTES_PER_US, RULE_STEP, VALIDATION
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import Refused
from raftdoc.statemachine.staging import Staged

TEXT_MAX: Final = 200
"""The number of characters in the description of a violation. It is remembered with the outcome."""
HAS_SCHEMA: Final = b'"schema":'


def rules_of(options: bytes) -> CollectionRules | None:
    """Return the schema in the options of a collection. None: it has no schema."""
    return CollectionRules(options) if HAS_SCHEMA in options else None


def check_document(staged: Staged, rules: CollectionRules, document: bytes) -> None:
    """Check a document before it is stored. Note a violation that does not prevent that.

    Raises:
        Refused: the document violates the schema. Nothing was changed.
    """
    staged.spend(VALIDATION + len(document) // BYTES_PER_US + rules.preparation_us)
    fault = rules.fault(document, lambda steps: staged.spend(steps * RULE_STEP))
    if fault is None:
        return
    if rules.is_warning:
        staged.note_violation(fault.text[:TEXT_MAX])
        return
    reason = {"detail": fault.text[:TEXT_MAX]}
    for name, pointer in (("pointer", fault.pointer), ("rule", fault.rule)):
        if len(pointer) <= TEXT_MAX:
            reason[name] = pointer
    raise Refused(Outcome("schema_violation", data=reason, time_ms=staged.time_ms))
