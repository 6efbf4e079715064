"""Compacts a bulk write's outcome for its idempotency record, where 14 bytes per item would be too much.

The created documents have consecutive revisions, so it is enough to store the first revision, the item count and the
positions of the failed items. Revisions have gaps only in a capped collection, where evictions also use revisions. For
a rejected document, the name of the index is stored, but not the conflicting key.
"""

from __future__ import annotations

from enum import IntEnum
from itertools import pairwise
from typing import Any, TypeAlias

from raftdoc.statemachine.outcome import OK

ItemResult: TypeAlias = tuple[str, int] | tuple[str, int, str]
"""The result code, the revision of the created document or 0, and optionally the index or validation rule that rejected
it.
"""


class OutcomeFormat(IntEnum):
    PLAIN = 0
    MANY = 1
    """All failed items have the same code, and none names an index."""
    MIXED = 2
    GAPS = 3
    """The fields of MIXED, plus the differences between consecutive revisions."""


def compact_data(data: Any) -> tuple[Any, ...]:
    """Return an outcome's data in stored form: a format tag and its fields.

    If `data` is a tuple, its elements must be of type `ItemResult`.
    """
    if not isinstance(data, tuple):
        return int(OutcomeFormat.PLAIN), data
    failures: dict[tuple[str, ...], list[int]] = {}
    for position, (code, _, *index) in enumerate(data):
        if code != OK:
            failures.setdefault((code, *index), []).append(position)
    revisions = [result[1] for result in data if result[0] == OK]
    first = revisions[0] if revisions else 0
    if revisions != list(range(first, first + len(revisions))):
        steps = [later - earlier for earlier, later in pairwise(revisions)]
        return int(OutcomeFormat.GAPS), len(data), first, tuple(failures.items()), steps
    if len(failures) > 1 or any(len(failure) > 1 for failure in failures):
        return int(OutcomeFormat.MIXED), len(data), first, tuple(failures.items())
    (((failure,), failed),) = failures.items() or [(("",), [])]
    return int(OutcomeFormat.MANY), len(data), first, failure, failed


def expand_data(shape: int, *stored: Any) -> Any:
    """Reverse `compact_data`."""
    if shape == OutcomeFormat.PLAIN:
        return stored[0]
    count, revision, *rest = stored
    failures = (((rest[0],), rest[1]),) if shape == OutcomeFormat.MANY else rest[0]
    steps = iter(rest[1] if shape == OutcomeFormat.GAPS else ())
    failed = {position: (code, 0, *index) for (code, *index), positions in failures for position in positions}
    results: list[ItemResult] = []
    for position in range(count):
        result = failed.get(position)
        if result is None:
            result = (OK, revision)
            revision += next(steps, 1)
        results.append(result)
    return tuple(results)
