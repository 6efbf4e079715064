"""The approximate time to apply something, in microseconds of a usual core. It is counted before the work is done.

An entry is applied completely, and everything else waits while the loop of a node applies it. So the loop begins an
entry with a small allowance. When that is used up, it raises `TakesLong` and drops its results, and a thread beside the
loop computes the entry again. The numbers only decide where the work is done, so replicas may count differently.
"""

from __future__ import annotations

from typing import Final

from raftdoc.limits import DOCUMENT_BYTES_MAX, MIB
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange

ENDLESS: Final = 1 << 62
"""The allowance in a thread."""

DOCUMENT: Final = 3
"""Storing a document, besides its bytes."""
CHANGE: Final = 2
"""Writing it to the change log."""
BYTES_PER_US: Final = 20
"""Decoding, changing and encoding a stored document, in bytes per microsecond."""
READ_BYTES_PER_US: Final = 400
"""Reading a stored value, or decoding an entry of the log."""
TESTS_PER_US: Final = 4
"""Conditions or operators on one element of an array, per microsecond."""
PARSED_VALUE: Final = 5
"""Parsing one more condition of a filter, or one more value of its lists."""
PARSED_UPDATE: Final = 20
"""Parsing the update or the filter of one line of a bulk, besides its members."""
VALIDATION: Final = 20
"""Checking an ordinary document against a schema."""
RULE_STEP: Final = 2
"""Checking one more value against a schema, if a document has many."""
INDEX_ENTRY: Final = 5
"""Making and storing an entry of an index."""
BATCHED_ENTRY: Final = 3
"""The same for one of many that are made together, besides one for each of its fields."""
PARSED_BYTES_PER_US: Final = 100
"""Decoding a stored document for its indexes, in bytes per microsecond."""
INDEX_STEPS_PER_US: Final = 2
"""Fields of an index on one element of an array, per microsecond."""

COUNTED_BYTES_MAX: Final = 1 * MIB
"""A longer document takes long in any case, and so would counting its elements."""

_ARRAY: Final = ord("[")


class TakesLong(Exception):
    """An entry would block the loop for too long. Nothing of it was done. This error never leaves the node."""


def effort_of_parsing(*conditions: bytes | None) -> int:
    """Return the effort to parse conditions, which are given as JSON."""
    return PARSED_VALUE * sum([text.count(b",") for text in conditions if text])


def effort_of_updates(count: int, texts: bytes) -> int:
    """Return the effort to parse `count` updates of a bulk. `texts` contains their JSON."""
    return count * PARSED_UPDATE + texts.count(b'":') * PARSED_VALUE if count else 0


def elements_in(document: bytes) -> int:
    """Return about how many elements the arrays of a document have at most."""
    if _ARRAY not in document:
        return 0
    return (document.count(b",") if len(document) <= COUNTED_BYTES_MAX else len(document) // 2) + 1


def effort_of_change(change: EncodedChange, stored: bytes) -> int:
    """Return the effort of a change to a stored document."""
    kind, body, array_filters, guard = change
    effort = len(stored) // BYTES_PER_US
    if kind == ChangeKind.JSON_PATCH:
        # Each copy can double the document.
        copy_count = min(body.count(b'"copy"'), DOCUMENT_BYTES_MAX.bit_length())
        effort += min((len(stored) + len(body)) * ((1 << copy_count) - 1), DOCUMENT_BYTES_MAX) // BYTES_PER_US
    if b"[" not in stored or len(stored) > COUNTED_BYTES_MAX:
        return effort
    shard_count = sum(text.count(b":") + text.count(b",") for text in (body, array_filters or b"", guard or b""))
    return effort + shard_count * stored.count(b",") // TESTS_PER_US
