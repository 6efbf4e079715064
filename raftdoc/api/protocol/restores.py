"""The header `Raftdoc-Restore`: `yes`, or the attempt at a restore that must have the database."""

from __future__ import annotations

import re
from typing import Final

from raftdoc.errors import InvalidRequest
from raftdoc.statemachine.catalog.records import NO_ATTEMPT

ATTEMPT_FORM: Final = re.compile(f"{NO_ATTEMPT}|[0-9a-f]{{16}}")
FENCED_OPERATIONS: Final = frozenset(
    {
        *("set_database", "rename_database", "delete_database", "note_restore"),
        *("create_collection", "set_collection", "rename_collection", "delete_collection"),
        *("create_index", "delete_index", "create_documents", "write_bulk", "set_order"),
    }
)
"""The writes of a restore. Other operations may send commands that would not name the attempt."""


def read_attempt(value: bytes, operation: str) -> str | None:
    """Return the attempt that the header names; None for `yes`.

    Raises:
        InvalidRequest: the value is not valid for this operation.
    """
    text = value.decode("latin-1")
    if text == "yes":
        return None
    if operation not in FENCED_OPERATIONS:
        raise InvalidRequest(f"Raftdoc-Restore must be yes, not {text[:60]}")
    if not ATTEMPT_FORM.fullmatch(text):
        raise InvalidRequest(f"Raftdoc-Restore must be yes, {NO_ATTEMPT} or 16 hexadecimal digits, not {text[:60]}")
    return text
