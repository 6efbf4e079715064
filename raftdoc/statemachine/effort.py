"""Effort: the estimated time to apply something, in microseconds on a typical core.

Effort is charged before the work is done.

An entry is applied without interruption, which blocks the node's event loop. So apply starts each entry on the event
loop with a small budget. If the budget runs out, apply raises `EffortExceeded` and discards its results, and a worker
thread computes the entry again. Effort only decides where the work runs, so replicas need not agree on it.
"""

from __future__ import annotations

from typing import Final

from raftdoc.document.bulky_fields import SplitDocument
from raftdoc.limits import DOCUMENT_BYTES_MAX, MIB
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange

UNLIMITED_EFFORT: Final = 1 << 62
"""An unlimited budget, used in worker threads."""

DOCUMENT_EFFORT: Final = 3
"""The fixed cost of storing a document, excluding its bytes."""
CHANGE_LOG_EFFORT: Final = 2
"""The cost of writing one change to the change log."""
UPDATE_BYTES_PER_US: Final = 20
"""Decoding, changing and encoding a stored document, in bytes per microsecond."""
READ_BYTES_PER_US: Final = 400
"""Reading a stored value or decoding a log entry, in bytes per microsecond."""
TESTS_PER_US: Final = 4
"""Evaluations of a condition or operator on one array element, per microsecond."""
PARSE_VALUE_EFFORT: Final = 5
"""The cost of parsing each additional condition of a filter, or each additional value in its lists."""
PARSE_UPDATE_EFFORT: Final = 20
"""The fixed cost of parsing the update or filter of one bulk item, excluding its fields."""
VALIDATION_EFFORT: Final = 20
"""The cost of validating a typical document against a schema."""
VALIDATE_VALUE_EFFORT: Final = 2
"""The cost of validating each additional value, in a document that has many."""
INDEX_ENTRY_EFFORT: Final = 5
"""The cost of building and storing one index entry."""
BATCHED_ENTRY_EFFORT: Final = 3
"""The cost of one index entry built in a batch. Each of its fields adds 1."""
STORED_ENTRY_EFFORT: Final = 2
"""The cost of storing an index entry that the leader has computed, or of looking up its key."""
PARSED_BYTES_PER_US: Final = 100
"""Decoding a stored document for its indexes, in bytes per microsecond."""
INDEX_STEPS_PER_US: Final = 2
"""Evaluations of one index field on one array element, per microsecond."""

COUNTED_BYTES_MAX: Final = 1 * MIB
"""Elements are not counted in documents larger than this. Such a document is slow anyway, and so is counting."""

_ARRAY_START: Final = ord("[")


class EffortExceeded(Exception):
    """An entry would block the event loop for too long, and was not applied. Never sent to clients or peers."""


def effort_of_parsing(*conditions: bytes | None) -> int:
    """Return the effort to parse conditions, which are given as JSON."""
    return PARSE_VALUE_EFFORT * sum([text.count(b",") for text in conditions if text])


def effort_of_updates(count: int, texts: bytes) -> int:
    """Return the effort to parse `count` updates of a bulk. `texts` contains their JSON."""
    return count * PARSE_UPDATE_EFFORT + texts.count(b'":') * PARSE_VALUE_EFFORT if count else 0


def estimate_element_count(document: bytes) -> int:
    """Return a rough upper bound on the total number of array elements in a document."""
    if _ARRAY_START not in document:
        return 0
    return (document.count(b",") if len(document) <= COUNTED_BYTES_MAX else len(document) // 2) + 1


def effort_of_change(change: EncodedChange, stored: bytes) -> int:
    """Return the effort of a change to a stored document."""
    kind, body, array_filters, guard = change
    effort = len(stored) // UPDATE_BYTES_PER_US
    if kind == ChangeKind.JSON_PATCH:
        # Each copy can double the document.
        copy_count = min(body.count(b'"copy"'), DOCUMENT_BYTES_MAX.bit_length())
        effort += min((len(stored) + len(body)) * ((1 << copy_count) - 1), DOCUMENT_BYTES_MAX) // UPDATE_BYTES_PER_US
    if _ARRAY_START not in stored or len(stored) > COUNTED_BYTES_MAX:
        return effort
    texts = body + (array_filters or b"") + (guard or b"")
    part_count = texts.count(b":") + texts.count(b",")  # roughly, of operators and conditions
    return effort + part_count * stored.count(b",") // TESTS_PER_US


def effort_of_splice(change: EncodedChange, stored: bytes, split: SplitDocument) -> int:
    """Return the effort of a change that only copies the bulky fields of a stored document."""
    return len(stored) // READ_BYTES_PER_US + effort_of_change(change, split.rest)
